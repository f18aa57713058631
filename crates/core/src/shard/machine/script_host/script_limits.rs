//! A limit that Redis does not have ends a script, and drops its writes. No script expects such an error, and half of a
//! job's move would stay.

use bytes::Bytes;

use super::{ScriptRun, stopped};
use crate::redis::{TOO_LONG, is_too_long_for_redis};
use crate::shard::machine::step_runner::AtLimit;
use crate::shard::machine::{Machine, ScriptShell};
use crate::types::commands::fields::GivenLimits;
use crate::types::commands::{ScriptSettings, StopCause};
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{Level, Refusal, Reply, RequestLimits, RespValue, TransactionStep};

/// Fits the settings of the node that took the request to the shard, whose level may still be lower.
pub(super) fn within_shard(mut settings: ScriptSettings, overlay: &Machine) -> ScriptSettings {
    // This setting does not travel with a script.
    settings.limits.request_max = RequestLimits::CEILING.request_bytes;
    // That node has resolved the defaults.
    settings.limits.given = GivenLimits::of(|_| true);
    settings.limits = settings.limits.within(overlay.budget_limits());
    settings
}

impl Machine {
    /// As `step`, on the overlay of scripts.
    ///
    /// # Errors
    /// The script must end.
    pub(super) fn script_step(
        &mut self,
        step: &TransactionStep,
        version: u64,
        reply_bytes: &mut usize,
    ) -> Result<Reply, Refusal> {
        let limits = self.budget_limits();
        match self.atomic_step(step, version, reply_bytes) {
            Reply::Refused(refusal) if AtLimit::Refuse.stops_at(0, step, &refusal) => {
                Err(match refusal {
                    Refusal::TooMuchWork { .. } => stopped(StopCause::Work, limits.work_bytes),
                    Refusal::ReplyTooLarge { .. } => {
                        stopped(StopCause::ReplySize, limits.reply_bytes)
                    }
                    Refusal::TooLarge { bytes_max, .. }
                        if step.is_edit() && self.level >= Level::THREE =>
                    {
                        stopped(StopCause::ValueSize, bytes_max as usize)
                    }
                    other => other,
                })
            }
            reply => self.unless_too_large(reply),
        }
    }

    /// At level 2, a string that is too long is an error of its command.
    pub(super) fn unless_too_large(&self, reply: Reply) -> Result<Reply, Refusal> {
        match reply {
            Reply::Refused(refusal @ Refusal::TooLarge { .. }) if self.level >= Level::THREE => {
                Err(refusal)
            }
            reply => Ok(reply),
        }
    }
}

impl<S: ScriptShell> ScriptRun<'_, S> {
    /// From level 3 on, ends the script if an edit would have made a string too long.
    pub(super) fn unless_too_long(
        &self,
        args: &[Bytes],
        reply: RespValue,
    ) -> Result<RespValue, Refusal> {
        let is_too_long = matches!(&reply, RespValue::Error(text) if text.starts_with(TOO_LONG));
        match is_too_long
            && !is_too_long_for_redis(args)
            && self.overlay.machine.level >= Level::THREE
        {
            true => Err(stopped(StopCause::ValueSize, self.settings.limits.value_max)),
            false => Ok(reply),
        }
    }

    /// From level 3 on, ends the script before the command's own check would give it an error.
    pub(super) fn check_argument_sizes(&self, args: &[Bytes]) -> Result<(), Refusal> {
        if self.overlay.machine.level < Level::THREE {
            return Ok(());
        }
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
