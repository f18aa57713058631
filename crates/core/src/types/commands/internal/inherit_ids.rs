//! The request ids that a recovered shard takes over from its survivor (docs/adr/0006-remembered-replies.md).
//!
//! The slots of an open shard may migrate meanwhile. So the recovery sends the ids again until their receiver still
//! serves the slots afterwards.

use bytes::{BufMut, Bytes, BytesMut};

use crate::types::commands::body::CommandBody;
use crate::types::commands::fields::{get_bool, get_count};
use crate::types::limits::MIGRATION_PART_BYTES;
use crate::types::wire::{self, get_bytes, get_u128, get_varint, put_bytes, put_varint};
use crate::types::{Origin, RequestId};

const SESSION_BYTES_MAX: usize = 1 + 16 + 10;

/// These writes were applied in an earlier generation, so their retries get `SessionExpired` (INV-6). A repeat is harmless.
///
/// The reply is `Done`, or `ConditionFailed` if `caller_ids` is malformed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct InheritIds {
    /// The age of the survivor, which dates `caller_ids`.
    pub age_ms: u64,
    /// Encoded sections of `shard::replies::caller_ids`.
    pub caller_ids: Bytes,
    /// The first sequence of each session that the survivor has not reached. Invariant: at most `SESSIONS_MAX`.
    pub sessions: Vec<(Origin, RequestId)>,
}

impl InheritIds {
    pub const SESSIONS_MAX: usize = MIGRATION_PART_BYTES / 2 / SESSION_BYTES_MAX;
}

impl CommandBody for InheritIds {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn value_bytes(&self) -> usize {
        self.caller_ids.len() + self.sessions.len() * SESSION_BYTES_MAX
    }

    fn encode(&self, out: &mut BytesMut) {
        assert!(self.sessions.len() <= Self::SESSIONS_MAX, "inherited sessions are bounded");
        put_varint(out, self.age_ms);
        put_bytes(out, &self.caller_ids);
        put_varint(out, self.sessions.len() as u64);
        for (origin, id) in &self.sessions {
            out.put_u8((*origin == Origin::Caller).into());
            out.put_u128_le(id.session);
            put_varint(out, id.sequence);
        }
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        const WHAT: &str = "inherited ids";
        let age_ms = get_varint(input, WHAT)?;
        let caller_ids = get_bytes(input, WHAT)?;
        let mut sessions = Vec::new();
        for _ in 0..get_count(input, WHAT, Self::SESSIONS_MAX)? {
            let origin = if get_bool(input, WHAT)? { Origin::Caller } else { Origin::Node };
            let id =
                RequestId { session: get_u128(input, WHAT)?, sequence: get_varint(input, WHAT)? };
            sessions.push((origin, id));
        }
        Ok(InheritIds { age_ms, caller_ids, sessions })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Command;

    #[test]
    fn golden_bytes() {
        let sessions = vec![(Origin::Caller, RequestId { session: 2, sequence: 7 })];
        let ids = InheritIds { age_ms: 300, caller_ids: "ab".into(), sessions };
        let (command, mut out) = (Command::InheritIds(Box::new(ids)), BytesMut::new());
        command.encode(&mut out);
        assert_eq!(wire::hex(&out), "51ac0202616201010200000000000000000000000000000007");
        assert_eq!(Command::decode(&mut out.freeze()).unwrap(), command);
    }
}
