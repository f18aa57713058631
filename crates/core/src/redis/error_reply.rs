//! Service errors as Redis error replies: a prefix, then the text.
//!
//! An error that Redis has keeps Redis's text. Otherwise the prefix says what a client may do. `UNKNOWN` means that
//! the command may have taken effect; any other prefix means that it has not (INV-5). See
//! `docs/reference/redis.md`.

use crate::types::RespValue;
pub use crate::types::error::NOT_INTEGER;
use crate::types::error::RedisText;
use crate::types::{Error, ErrorKind, ErrorText, FollowedSource, Reason, Resource};

/// The error reply for a failed operation.
pub fn error_reply(error: &Error) -> RespValue {
    let reason = &error.reason;
    RespValue::Error(match reason.info().redis {
        RedisText::Prefix(code) => {
            let code = shortage_code(reason).unwrap_or(code);
            ErrorText::with_code(code, &one_line(reason), kind_of(error))
        }
        RedisText::Exact(text) => ErrorText::new(text, kind_of(error)),
    })
}

/// Redis's code for a lack of memory or of disk space (INV-10).
fn shortage_code(reason: &Reason) -> Option<&'static str> {
    let Reason::ResourceExhausted { what, .. } = reason else { return None };
    match what {
        Resource::Memory | Resource::SpareMemory | Resource::Tier => Some("OOM"),
        Resource::DiskSpace | Resource::LogWithoutSnapshot => Some("MISCONF"),
        _ => None,
    }
}

/// The error reply for a command that failed after `done` of its steps took effect. Its outcome is unknown then,
/// even if the failed step was rejected (INV-5).
pub fn partial_error_reply(error: &Error, done: usize) -> RespValue {
    if done == 0 {
        return error_reply(error);
    }
    let text = format!("UNKNOWN {done} of the keys were changed; {}", one_line(&error.reason));
    RespValue::Error(ErrorText::new(text, kind_of(error)))
}

fn kind_of(error: &Error) -> ErrorKind {
    match error.reason {
        Reason::OutOfMemory => ErrorKind::OutOfMemory,
        Reason::Internal { .. } => ErrorKind::Internal,
        _ => match error.likely_limit() {
            Some(setting) => ErrorKind::Limit(setting),
            None if error.retryable() => ErrorKind::Retryable,
            None => ErrorKind::Other,
        },
    }
}

fn one_line(reason: &Reason) -> String {
    let text = match reason {
        Reason::ReadOnly { source_addrs } => {
            let place = match FollowedSource::split_name(source_addrs) {
                (_, Some(redis)) => format!("its source at {redis}"),
                (grpc, None) => {
                    format!("the Redis port of its source, which serves gRPC at {grpc}")
                }
            };
            format!("this cluster is a read-only follower; write to {place}")
        }
        other => other.to_string(),
    };
    text.replace(['\r', '\n'], " ")
}

#[cfg(test)]
mod tests {
    use crate::types::Outcome;

    use super::*;

    /// INV-5: the code word is `UNKNOWN` exactly if the outcome is.
    #[test]
    fn the_code_word_tells_the_outcome() {
        let two_lines = Reason::Lost { detail: "a\r\nb".to_owned() };
        for reason in Reason::examples().into_iter().chain([two_lines]) {
            let error = Error::from(reason);
            let RespValue::Error(text) = error_reply(&error) else { panic!("an error") };
            let unknown = error.outcome() == Outcome::Unknown;
            assert_eq!(text.starts_with("UNKNOWN "), unknown, "{text}");
            assert!(!text.contains(['\r', '\n']), "{text}");
        }
    }

    #[test]
    fn a_part_that_took_effect_makes_the_whole_unknown() {
        let error = Error::from(Reason::Stopping);
        assert_eq!(
            partial_error_reply(&error, 0),
            RespValue::error("TRYAGAIN the node is stopping")
        );
        let text = "UNKNOWN 2 of the keys were changed; the node is stopping";
        assert_eq!(partial_error_reply(&error, 2), RespValue::error(text));
    }
}
