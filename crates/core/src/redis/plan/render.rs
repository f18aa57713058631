//! Renders the results of steps as RESP replies.

use crate::types::RespValue;
use crate::types::{Answer, Error, Found, Meta, Outcome, PackedResp, Reply, ShardAnswer};

use super::Plan;
use crate::redis::call::call_errors;
use crate::redis::error_reply::{error_reply, partial_error_reply};

/// Renders an answer, or its error. `render` returns `None` for an answer of the wrong type, which is a bug in this
/// node.
pub fn answer<A>(
    result: Result<A, Error>,
    render: impl FnOnce(&A) -> Option<RespValue>,
) -> RespValue {
    match result {
        Ok(answer) => render(&answer).unwrap_or_else(|| error_reply(&ShardAnswer::mismatch())),
        Err(error) => error_reply(&error),
    }
}

/// The reply of a call.
pub fn resp(result: Result<ShardAnswer, Error>) -> RespValue {
    answer(result, |answer| packed(answer).map(call_errors::unpack))
}

/// The reply of a script. An error that the script returns has no kind, whatever its text.
pub fn script(result: Result<ShardAnswer, Error>) -> RespValue {
    answer(result, |answer| packed(answer).map(PackedResp::unpack))
}

fn packed(answer: &ShardAnswer) -> Option<&PackedResp> {
    match answer {
        ShardAnswer::Written(Reply::Resp(packed))
        | ShardAnswer::Read { answer: Answer::Resp(packed, _), .. } => Some(packed),
        _ => None,
    }
}

/// The reply of a `HELP` subcommand.
pub fn help(lines: &[&'static str]) -> Plan {
    Plan::Reply(RespValue::Array(lines.iter().map(|line| RespValue::Simple(line)).collect()))
}

/// The value read, or null.
pub fn value(result: Result<ShardAnswer, Error>) -> RespValue {
    match result {
        Ok(ShardAnswer::Read { answer: Answer::Value(found), .. }) => {
            found.map_or(RespValue::Null, |found| RespValue::Bulk(found.value.data))
        }
        other => answer(other, |_| None),
    }
}

/// A bulk string, or null.
pub fn bulk(found: Option<&Found>) -> RespValue {
    found.map_or(RespValue::Null, |found| RespValue::Bulk(found.value.data.clone()))
}

/// Renders a key's metadata; `render` gets `None` for a missing key.
pub fn meta(
    result: Result<ShardAnswer, Error>,
    render: impl FnOnce(Option<&Meta>) -> RespValue,
) -> RespValue {
    answer(result, |answer| match answer {
        ShardAnswer::Read { answer: Answer::Meta(meta), .. } => Some(render(meta.as_ref())),
        _ => None,
    })
}

/// Renders a key's metadata for a command on strings: `WRONGTYPE` for a collection. `render` gets `None` for a missing key.
pub fn string_meta(
    result: Result<ShardAnswer, Error>,
    render: impl FnOnce(Option<&Meta>) -> RespValue,
) -> RespValue {
    meta(result, |meta| match meta {
        Some(Meta { collection: Some(_), .. }) => crate::redis::call::wrong_type(),
        meta => render(meta),
    })
}

/// `OK` of a write that has no condition.
pub fn ok(result: Result<ShardAnswer, Error>) -> RespValue {
    answer(result, |answer| match answer {
        ShardAnswer::Written(Reply::Set { .. } | Reply::Done) => Some(RespValue::OK),
        _ => None,
    })
}

/// 1 if the write took effect, 0 if there was no such key or its condition did not hold.
pub fn took_effect(result: Result<ShardAnswer, Error>) -> RespValue {
    match effect(result) {
        Ok(took) => RespValue::Integer(i64::from(took)),
        Err(error) => error_reply(&error),
    }
}

/// The value's length after a write; 0 if the key is missing and nothing was written.
pub fn length(result: Result<ShardAnswer, Error>) -> RespValue {
    answer(result, |answer| match answer {
        ShardAnswer::Written(Reply::Length { value_bytes, .. }) => Some(integer(*value_bytes)),
        ShardAnswer::Written(Reply::NotFound) => Some(RespValue::Integer(0)),
        _ => None,
    })
}

/// A count as a RESP integer, saturating.
pub fn integer(count: u64) -> RespValue {
    RespValue::Integer(i64::try_from(count).unwrap_or(i64::MAX))
}

/// Whether a write took effect, or a read found its key.
///
/// # Errors
/// The operation's error; `Internal` for an answer of the wrong type.
pub fn effect(result: Result<ShardAnswer, Error>) -> Result<bool, Error> {
    match result? {
        ShardAnswer::Written(Reply::Set { .. } | Reply::Deleted { .. } | Reply::Expires { .. }) => {
            Ok(true)
        }
        ShardAnswer::Written(Reply::NotFound | Reply::ConditionFailed { .. }) => Ok(false),
        ShardAnswer::Read { answer: Answer::Meta(meta), .. } => Ok(meta.is_some()),
        _ => Err(ShardAnswer::mismatch()),
    }
}

/// Counts the writes that took effect. After a partial failure the error reports an unknown outcome.
pub fn count(results: &mut dyn Iterator<Item = Result<ShardAnswer, Error>>) -> RespValue {
    match tally(results) {
        Ok(took) => integer(took as u64),
        Err(error) => error,
    }
}

/// How many writes took effect.
///
/// # Errors
/// The first failure, as an error reply.
pub fn tally(
    results: &mut dyn Iterator<Item = Result<ShardAnswer, Error>>,
) -> Result<usize, RespValue> {
    let (mut took, mut first) = (0, None);
    for result in results {
        match effect(result) {
            Ok(effect) => took += usize::from(effect),
            Err(error) => first = Some(more_severe(first, error)),
        }
    }
    first.map_or(Ok(took), |error| Err(partial_error_reply(&error, took)))
}

/// Picks the error to report for several steps: the first with an unknown outcome, else the first (INV-5).
fn more_severe(first: Option<Error>, error: Error) -> Error {
    match first {
        Some(first) if first.outcome() == Outcome::Unknown => first,
        Some(first) if error.outcome() == Outcome::Rejected => first,
        Some(_) | None => error,
    }
}

/// How many reads found their key.
pub fn found(results: &mut dyn Iterator<Item = Result<ShardAnswer, Error>>) -> RespValue {
    let (mut found, mut first) = (0, None);
    for result in results {
        match effect(result) {
            Ok(is_there) => found += u64::from(is_there),
            Err(error) => first = Some(more_severe(first, error)),
        }
    }
    first.map_or_else(|| integer(found), |error| error_reply(&error))
}

/// The key's value before the write, or null.
pub fn previous_value(result: Result<ShardAnswer, Error>) -> RespValue {
    answer(result, |answer| match answer {
        ShardAnswer::Written(Reply::DeletedWithValue(found) | Reply::ExpiresWithValue(found)) => {
            Some(bulk(Some(found)))
        }
        ShardAnswer::Written(Reply::NotFound) => Some(RespValue::Null),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use crate::types::Reason;

    use super::*;

    #[test]
    fn what_may_have_been_applied_is_told_whichever_shard_fails_first() {
        let rejected = || Err(Error::from(Reason::Stopping));
        let unknown = || Err(Error::from(Reason::DeadlineAfterPropose));
        for results in [[rejected(), unknown()], [unknown(), rejected()]] {
            let reply = count(&mut results.into_iter());
            assert!(
                matches!(&reply, RespValue::Error(text) if text.starts_with("UNKNOWN")),
                "{reply:?}"
            );
        }
        let reply = count(&mut [rejected(), rejected()].into_iter());
        assert!(
            matches!(&reply, RespValue::Error(text) if !text.starts_with("UNKNOWN")),
            "{reply:?}"
        );
    }
}
