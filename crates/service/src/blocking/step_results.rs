//! What the result of a waiter's pop or read means.

use raftcache_core::redis::call::call_errors;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::types::{
    Answer, Error, ErrorKind, LimitSetting, Outcome, Reply, RespValue, ShardAnswer,
};

use crate::request::Response;

/// Whether a pop failed, and surely had no effect (INV-5).
pub(super) fn is_refused(result: &Result<RespValue, Error>) -> bool {
    match result {
        Ok(reply) => matches!(reply, RespValue::Error(_)),
        Err(error) => error.outcome() == Outcome::Rejected,
    }
}

/// Whether a pop was refused for the size of its reply, of its work, or of what it would store.
pub(super) fn is_too_large(result: &Result<RespValue, Error>) -> bool {
    use LimitSetting::{Maxmemory, ProcessMemory, Request, Value};
    let is_of_size = |reply: &RespValue| {
        let RespValue::Error(text) = reply else { return false };
        matches!(
            text.kind(),
            ErrorKind::OutOfMemory | ErrorKind::Limit(Request | ProcessMemory | Value | Maxmemory)
        )
    };
    match result {
        Ok(reply) => is_of_size(reply),
        Err(error) => error.outcome() == Outcome::Rejected && is_of_size(&error_reply(error)),
    }
}

/// The reply of a pop, or the joined replies of the reads of streams.
pub(super) fn reply_of(response: Response) -> Result<RespValue, Error> {
    let unpack = |answer| match answer {
        ShardAnswer::Written(Reply::Resp(packed))
        | ShardAnswer::Read { answer: Answer::Resp(packed, _), .. } => {
            Ok(call_errors::unpack(&packed))
        }
        _ => Err(ShardAnswer::mismatch()),
    };
    let Response::Multi(reads) = response else { return unpack(response.into_shard()?) };
    let mut streams = Vec::new();
    for read in reads {
        match unpack(read?)? {
            RespValue::NestedMap(stream) => streams.extend(stream),
            RespValue::Null | RespValue::NullArray => {}
            error => return Ok(error),
        }
    }
    Ok(if streams.is_empty() { RespValue::NullArray } else { RespValue::NestedMap(streams) })
}
