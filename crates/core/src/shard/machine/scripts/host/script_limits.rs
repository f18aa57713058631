//! A limit that Redis does not have ends a script, and drops its writes. No script expects such an error, and half of a
//! job's move would stay.

use bytes::Bytes;

use super::{ScriptRun, stopped};
use crate::redis::is_too_long_for_redis;
use crate::types::commands::StopCause;
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{Error, LimitSetting, Refusal, Reply, RespValue, ShardAnswer};

/// Counts the replies of one command's steps, such as those of an `MGET`. The script holds them all at once.
pub(super) struct CallReplies {
    bytes: usize,
    script_bytes_max: usize,
    request_bytes_max: usize,
}

impl CallReplies {
    /// Returns the result of the step that has given `reply`.
    ///
    /// # Errors
    /// The replies exceed the memory of a request, or that of the script.
    pub(super) fn add(&mut self, reply: Reply) -> Result<Result<ShardAnswer, Error>, Refusal> {
        self.bytes += reply.payload_bytes();
        if self.bytes > self.request_bytes_max {
            return Err(stopped(StopCause::ReplySize, self.request_bytes_max));
        }
        if self.bytes > self.script_bytes_max {
            return Err(stopped(StopCause::Memory, self.script_bytes_max));
        }
        Ok(ShardAnswer::from(reply).into_result())
    }
}

impl ScriptRun<'_> {
    pub(super) fn call_replies(&self) -> CallReplies {
        CallReplies {
            bytes: 0,
            script_bytes_max: self.settings.limits.script_memory_max,
            request_bytes_max: self.budget.memory_bytes,
        }
    }

    /// Ends the script if `limits.value_max` has refused its command.
    pub(super) fn unless_too_long(
        &self,
        args: &[Bytes],
        reply: RespValue,
    ) -> Result<RespValue, Refusal> {
        let is_too_long = matches!(&reply, RespValue::Error(text) if text.exceeded_limit() == Some(LimitSetting::Value));
        match is_too_long && !is_too_long_for_redis(args) {
            true => Err(stopped(StopCause::ValueSize, self.settings.limits.string_max())),
            false => Ok(reply),
        }
    }

    /// Ends the script before the command's own check would give it an error.
    pub(super) fn check_argument_sizes(&self, args: &[Bytes]) -> Result<(), Refusal> {
        let value_max = self.settings.limits.value_max;
        // A shorter argument may be a key.
        if args.iter().any(|arg| arg.len() > value_max.max(KEY_BYTES_MAX)) {
            return Err(stopped(StopCause::ValueSize, value_max));
        }
        // No command counts more framing for an argument.
        let bytes: usize = args.iter().map(|arg| arg.len() + size_of::<u64>()).sum();
        match bytes > self.budget.request_bytes {
            true => Err(stopped(StopCause::WriteBytes, self.budget.request_bytes)),
            false => Ok(()),
        }
    }
}
