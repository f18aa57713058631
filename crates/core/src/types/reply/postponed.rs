//! Why a script or a cross-shard request has had no effect, and must run again.

use crate::types::ShardId;
use crate::types::commands::NeededTransfer;

/// The cause of `Refusal::Postponed`. Only the node that ran the request knows it: the log and the wire carry the bytes
/// of `Quota`, and a `ForeignKey` for `Coordinator`. All other causes are decoded as `Unspecified`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Postponed {
    /// The cause was not encoded, or apply has met another state than the script.
    #[default]
    Unspecified,
    /// The log entry or the batch is full.
    NextEntry,
    /// An earlier attempt has the same request id, and its reply counts.
    KnownId,
    /// The request adds this many logical bytes, which is more than its shard expected. Invariant: not 0.
    Quota(u64),
    /// Other scripts hold the node's memory for interpreters.
    ScriptMemory,
    /// Other requests hold the node's memory for large overlays.
    OverlayMemory,
    /// The tier cannot load a value now.
    ColdValue,
    /// The cluster has a level that the shard is about to get.
    Level,
    /// The node's routing table is too old to know the function.
    Function,
    /// The node cannot run a server command of the script now.
    ServerCommand,
    /// The script flushes or swaps a database, which only the coordinator can log.
    Coordinator,
    /// A shard must first receive a large value.
    Transfer(Box<NeededTransfer>),
    /// A held shard did not answer.
    Silent(ShardId),
    /// An overlay has missed a message, its answer does not fit the task, or the batch's pass is discarded for a guess.
    Broken,
}

impl Postponed {
    /// The label for metrics.
    pub fn name(&self) -> &'static str {
        match self {
            Postponed::Unspecified => "unspecified",
            Postponed::NextEntry => "next_entry",
            Postponed::KnownId => "known_id",
            Postponed::Quota(_) => "quota",
            Postponed::ScriptMemory => "script_memory",
            Postponed::OverlayMemory => "overlay_memory",
            Postponed::ColdValue => "cold_value",
            Postponed::Level => "level",
            Postponed::Function => "function",
            Postponed::ServerCommand => "server_command",
            Postponed::Coordinator => "coordinator",
            Postponed::Transfer(_) => "transfer",
            Postponed::Silent(_) => "silent_shard",
            Postponed::Broken => "broken_overlay",
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::types::reply::reply_record::{get_reply, put_reply};
    use crate::types::{Refusal, Reply};

    #[test]
    fn causes_have_the_bytes_of_released_levels() {
        let unspecified = || Refusal::Postponed(Postponed::Unspecified);
        for (cause, bytes, decoded) in [
            (Postponed::Unspecified, [37, 0], unspecified()),
            (Postponed::OverlayMemory, [37, 0], unspecified()),
            (Postponed::Silent(ShardId(3)), [37, 0], unspecified()),
            (Postponed::Quota(9), [37, 9], Refusal::Postponed(Postponed::Quota(9))),
            (Postponed::Coordinator, [38, 0], Refusal::ForeignKey { slot: 0 }),
        ] {
            let mut out = BytesMut::new();
            put_reply(&mut out, &Reply::Refused(Refusal::Postponed(cause)));
            assert_eq!(out[..], bytes);
            assert_eq!(get_reply(&mut out.freeze()).unwrap(), Reply::Refused(decoded));
        }
    }
}
