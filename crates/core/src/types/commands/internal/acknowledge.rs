//! The acknowledgement of the replies of pops (docs/adr/0006-remembered-replies.md).
//!
//! It is a command of its own, because a field would enlarge every write, and an idle sender would never send it. A
//! late copy of an acknowledged request gets `SessionExpired`, and does not run.

use bytes::{BufMut, Bytes, BytesMut};

use crate::types::commands::body::{CommandBody, OVERHEAD_BYTES};
use crate::types::commands::fields::{get_bool, get_count};
use crate::types::limits::ACKNOWLEDGED_IDS_MAX;
use crate::types::wire::{self, get_u64, get_varint, put_varint};
use crate::types::{Origin, RequestId};

/// These requests have their replies, and are not retried. Only pinned replies are affected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Acknowledge {
    /// Invariant: at most `ACKNOWLEDGED_IDS_MAX`.
    pub ids: Vec<(Origin, RequestId)>,
}

impl CommandBody for Acknowledge {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn encoded_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.ids.len() * (1 + 16 + 10)
    }

    fn encode(&self, out: &mut BytesMut) {
        assert!(self.ids.len() <= ACKNOWLEDGED_IDS_MAX, "acknowledged ids are bounded");
        put_varint(out, self.ids.len() as u64);
        for (origin, id) in &self.ids {
            out.put_u8((*origin == Origin::Caller).into());
            out.put_u128_le(id.session);
            put_varint(out, id.sequence);
        }
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        const WHAT: &str = "acknowledgement";
        let mut ids = Vec::new();
        for _ in 0..get_count(input, WHAT, ACKNOWLEDGED_IDS_MAX)? {
            let origin = if get_bool(input, WHAT)? { Origin::Caller } else { Origin::Node };
            let (low, high) = (get_u64(input, WHAT)?, get_u64(input, WHAT)?);
            let session = u128::from(high) << 64 | u128::from(low);
            ids.push((origin, RequestId { session, sequence: get_varint(input, WHAT)? }));
        }
        Ok(Acknowledge { ids })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let id = RequestId { session: 2 << 64 | 1, sequence: 300 };
        let (command, mut out) = (Acknowledge { ids: vec![(Origin::Caller, id)] }, BytesMut::new());
        command.encode(&mut out);
        assert_eq!(wire::hex(&out), "010101000000000000000200000000000000ac02");
        assert_eq!(Acknowledge::decode(&mut out.freeze()).unwrap(), command);
    }
}
