//! The command that takes back a pop whose reply reached nobody (docs/adr/0023-blocking.md).

use bytes::{BufMut, Bytes, BytesMut};

use crate::types::commands::body::{CommandBody, OVERHEAD_BYTES};
use crate::types::commands::fields::{get_bool, get_count, get_key, put_key};
use crate::types::limits::large_shape::STEPS_CEILING;
use crate::types::wire::{self, get_u64, get_varint, put_varint};
use crate::types::{IdempotencyKey, RequestId};

/// Returns to `key` the elements that a write under a node's request id has popped from it. If that write was not
/// applied, it never is. `PutBack` needs a request id of its own, which makes it apply once. If the write was a
/// revocable `Lock`, it releases the lock.
///
/// The reply is `Done`; `NotFound` if nothing was popped; `ConditionFailed` if the key was deleted since; or
/// `SessionExpired` if the pop's reply is forgotten.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PutBack {
    pub key: Bytes,
    pub id: RequestId,
    pub part: u16,
    /// The write's pops that name the key, in their order. Invariant: at most `RequestLimits::steps`.
    pub pops: Vec<PopStep>,
}

/// One pop of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PopStep {
    /// Its index in a transaction, else 0.
    pub index: usize,
    pub source: PopSource,
    /// Its reply begins with the key that it chose.
    pub names_key: bool,
}

/// Where a pop takes elements. The numbers are tags of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PopSource {
    ListHead = 0,
    ListTail = 1,
    Set = 2,
    SortedSet = 3,
}

impl PopSource {
    const BY_TAG: [Self; 4] = [Self::ListHead, Self::ListTail, Self::Set, Self::SortedSet];
}

impl PutBack {
    /// The idempotency key of the pop.
    pub fn pop_id(&self) -> IdempotencyKey {
        IdempotencyKey { part: self.part, ..self.id.into() }
    }

    /// Upper bound of the encoded size of these commands.
    pub fn total_bytes(put_backs: &[PutBack]) -> usize {
        put_backs.iter().map(CommandBody::encoded_bytes).sum()
    }

    /// Appends the command without its tag.
    pub(crate) fn put(&self, out: &mut BytesMut) {
        self.encode(out);
    }

    /// Reads what `put` wrote. The result does not keep the input alive.
    pub(crate) fn get(input: &mut Bytes) -> Result<Self, wire::Error> {
        let put_back = Self::decode(input)?;
        Ok(PutBack { key: Bytes::copy_from_slice(&put_back.key), ..put_back })
    }
}

impl CommandBody for PutBack {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn encoded_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.key.len() + size_of::<RequestId>() + self.pops.len() * (4 + 1 + 1)
    }

    fn encode(&self, out: &mut BytesMut) {
        assert!(self.pops.len() <= STEPS_CEILING, "steps are bounded");
        put_key(out, &self.key);
        out.put_u128_le(self.id.session);
        put_varint(out, self.id.sequence);
        put_varint(out, self.part.into());
        put_varint(out, self.pops.len() as u64);
        for pop in &self.pops {
            put_varint(out, pop.index as u64);
            out.put_slice(&[pop.source as u8, pop.names_key.into()]);
        }
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        const WHAT: &str = "put-back";
        let key = get_key(input)?;
        let (low, high) = (get_u64(input, WHAT)?, get_u64(input, WHAT)?);
        let session = u128::from(high) << 64 | u128::from(low);
        let id = RequestId { session, sequence: get_varint(input, WHAT)? };
        let (part, mut pops) = (get_count(input, WHAT, u16::MAX.into())? as u16, Vec::new());
        for _ in 0..get_count(input, WHAT, STEPS_CEILING)? {
            pops.push(PopStep {
                index: get_count(input, WHAT, STEPS_CEILING)?,
                source: PopSource::BY_TAG[get_count(input, WHAT, PopSource::BY_TAG.len() - 1)?],
                names_key: get_bool(input, WHAT)?,
            });
        }
        Ok(PutBack { key, id, part, pops })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Command;

    #[test]
    fn golden_bytes() {
        let id = RequestId { session: 2 << 64 | 1, sequence: 300 };
        let pops = vec![PopStep { index: 5, source: PopSource::SortedSet, names_key: true }];
        let command = Command::PutBack(Box::new(PutBack { key: "q".into(), id, part: 7, pops }));
        let mut out = BytesMut::new();
        command.encode(&mut out);
        assert_eq!(wire::hex(&out), "32017101000000000000000200000000000000ac020701050301");
        assert_eq!(Command::decode(&mut out.freeze()).unwrap(), command);
    }
}
