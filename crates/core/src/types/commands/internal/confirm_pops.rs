//! The confirmation that the replies of pops have left their node (docs/adr/0023-blocking.md).
//!
//! `Acknowledge` cannot confirm a pop: it waits for 64 KiB, and may get lost in a move. The request id says whether a
//! pop needs a confirmation. So no write grows, and shards need not know `pop-delivery`.

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use crate::types::commands::body::{CommandBody, OVERHEAD_BYTES};
use crate::types::commands::fields::get_count;
use crate::types::limits::ACKNOWLEDGED_IDS_MAX;
use crate::types::reply::reply_record::get_slot;
use crate::types::wire::{self, get_u128, get_varint, put_varint};
use crate::types::{RequestId, Slot};

/// The upper half of a node's session whose pops need a confirmation. The other sessions of nodes are random.
const SESSION_PREFIX: u128 = u64::from_be_bytes(*b"confirms") as u128;

impl RequestId {
    /// The id under which a node sends a pop that it will confirm.
    #[must_use]
    pub fn with_confirmation(self) -> RequestId {
        let session = SESSION_PREFIX << 64 | u128::from(xxh3_64(&self.session.to_le_bytes()));
        RequestId { session, ..self }
    }

    /// Whether this id of a node comes from `with_confirmation`.
    #[inline]
    pub fn needs_confirmation(self) -> bool {
        self.session >> 64 == SESSION_PREFIX
    }
}

/// The elements that these requests have popped from these slots stay popped.
///
/// The reply is `Done`, or a refusal if some of them must be sent again. The others take effect even then.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfirmPops {
    /// Invariant: at most `ACKNOWLEDGED_IDS_MAX`.
    pub pops: Vec<(RequestId, Slot)>,
}

impl CommandBody for ConfirmPops {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn encoded_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.pops.len() * (16 + 10 + 2)
    }

    fn encode(&self, out: &mut BytesMut) {
        assert!(self.pops.len() <= ACKNOWLEDGED_IDS_MAX, "confirmed pops are bounded");
        put_varint(out, self.pops.len() as u64);
        for (id, slot) in &self.pops {
            out.put_u128_le(id.session);
            put_varint(out, id.sequence);
            put_varint(out, slot.0.into());
        }
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        const WHAT: &str = "confirmation of pops";
        let mut pops = Vec::new();
        for _ in 0..get_count(input, WHAT, ACKNOWLEDGED_IDS_MAX)? {
            let id =
                RequestId { session: get_u128(input, WHAT)?, sequence: get_varint(input, WHAT)? };
            pops.push((id, get_slot(input)?));
        }
        Ok(ConfirmPops { pops })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Command;

    #[test]
    fn golden_bytes() {
        let id = RequestId { session: SESSION_PREFIX << 64 | 1, sequence: 300 };
        let command = Command::ConfirmPops(ConfirmPops { pops: vec![(id, Slot(7))] });
        let mut out = BytesMut::new();
        command.encode(&mut out);
        assert_eq!(wire::hex(&out), "50010100000000000000736d7269666e6f63ac0207");
        assert_eq!(Command::decode(&mut out.freeze()).unwrap(), command);
    }
}
