//! Restores the kind of a call's error. A shard packs and remembers a reply as text, and that text is a format.
//!
//! Only whole prefixes are matched. A call's error may quote the client, but never at its start. A script chooses its
//! whole reply, so that reply must never come here.

use crate::redis::TOO_LONG;
use crate::types::ErrorKind::{Limit, OutOfMemory};
use crate::types::LimitSetting::{Maxmemory, ProcessMemory, ReadsReplySize, Request, Value};
use crate::types::{ErrorKind, ErrorText, PackedResp, RespValue};

const PREFIXES: &[(&str, ErrorKind)] = &[
    (TOO_LONG, Limit(Value)),
    ("ERR value: the payload expands beyond the limit ", Limit(Value)),
    ("ERR value: the cache entry takes ", Limit(Maxmemory)),
    ("ERR reply: takes more than ", Limit(Request)),
    ("ERR reply: the node has memory for ", Limit(ProcessMemory)),
    ("ERR the replies of the transaction take ", Limit(ReadsReplySize)),
    ("ERR work: the command touches ", Limit(Request)),
    ("ERR large values: ", Limit(Request)),
    ("OOM command not allowed ", OutOfMemory),
];

/// Unpacks the reply of a call. An error gets its kind.
#[inline]
pub fn unpack(packed: &PackedResp) -> RespValue {
    match packed.unpack() {
        RespValue::Error(text) => with_kind(text),
        reply => reply,
    }
}

/// Whether the reply of a call says that it has exceeded a limit.
#[inline]
pub fn is_over_limit(packed: &PackedResp) -> bool {
    packed.is_error()
        && matches!(unpack(packed), RespValue::Error(text) if text.exceeded_limit().is_some())
}

#[cold]
fn with_kind(text: ErrorText) -> RespValue {
    let known = PREFIXES.iter().find(|(prefix, _)| text.starts_with(prefix));
    RespValue::Error(ErrorText::new(text, known.map_or(ErrorKind::Other, |(_, kind)| *kind)))
}

/// Whether a command's reply says that its key has another type, or lacks the consumer group.
pub(in crate::redis) fn is_wrong_type_or_no_group(text: &ErrorText) -> bool {
    text.starts_with("WRONGTYPE ") || text.starts_with("NOGROUP ")
}

/// Whether a node's error reply refuses a request for its size. For a caller that runs only its own scripts.
pub fn is_of_size(reply: &str) -> bool {
    const SUBJECTS: [&str; 7] =
        ["key", "value", "command", "reply", "work", "large values", "the script had no effect"];
    let subject = reply.strip_prefix("ERR ").and_then(|rest| rest.split_once(':'));
    subject.is_some_and(|(subject, _)| SUBJECTS.contains(&subject))
}
