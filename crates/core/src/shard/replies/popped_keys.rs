//! The keys that were popped from and not deleted since. Only they take an element back (INV-4).
//!
//! The keyspace cannot tell: a pop removes the key that it empties, and a later `DEL` finds nothing.
//!
//! A waiter's new lock counts as popped under its token, until it is extended or removed.
//!
//! An extended lock is not put back, because its owner has called again and got the same token. After a release, that
//! owner and the next one would both hold the lock.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::shard::digest::fold;
use crate::shard::keyspace::NEVER;
use crate::shard::replies::unconfirmed_pops::UnconfirmedPops;
use crate::types::commands::fields::{get_key, put_key};
use crate::types::database::client_key;
use crate::types::limits::POPPED_KEYS_BYTES_MAX;
use crate::types::slot::slot_of;
use crate::types::wire::{Error, get_u64, get_varint, put_varint};
use crate::types::{BudgetShare, Database, SlotSet};

/// The tag in snapshots and migrations, from level 3 on.
pub const RECORD_POPPED_KEY: u8 = 30;
/// Counted for each key besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 192;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoppedKey {
    pub key: Bytes,
    /// The version of the first pop since the key was last deleted.
    pub first_version: u64,
    /// Invariant: at least `first_version`.
    pub last_version: u64,
    /// The key's deadline when it last lost its last element, in log time.
    pub deadline_ms: u64,
}

impl PoppedKey {
    pub fn to_record(&self) -> Bytes {
        let mut out = BytesMut::from(&[RECORD_POPPED_KEY][..]);
        put_key(&mut out, &self.key);
        put_varint(&mut out, self.first_version);
        put_varint(&mut out, self.last_version);
        out.put_u64_le(self.deadline_ms);
        out.freeze()
    }

    /// Reads a record after its tag.
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let what = "popped key";
        Ok(PoppedKey {
            // A slice would keep the chunk alive.
            key: Bytes::copy_from_slice(&get_key(input)?),
            first_version: get_varint(input, what)?,
            last_version: get_varint(input, what)?,
            deadline_ms: get_u64(input, what)?,
        })
    }

    fn bytes(&self) -> usize {
        KEY_OVERHEAD_BYTES + client_key(&self.key).len()
    }

    fn digest(&self) -> u64 {
        let key = xxh3_64_with_seed(client_key(&self.key), Database::of(&self.key).number().into());
        fold(&[key, self.first_version, self.last_version, self.deadline_ms])
    }
}

#[derive(Clone, Debug, Default)]
pub struct PoppedKeys {
    by_key: BTreeMap<Bytes, PoppedKey>,
    /// Invariant: the last version and the key of each of them.
    by_use: BTreeSet<(u64, Bytes)>,
    /// Invariant: the sum of their bytes, at most the `budget` of `POPPED_KEYS_BYTES_MAX`.
    bytes: usize,
    budget: BudgetShare,
    /// Invariant: the wrapping sum of their digests.
    digest: u64,
    /// They outlast the deletion of their keys, and then put nothing back.
    pub unconfirmed: UnconfirmedPops,
}

impl PoppedKeys {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    pub fn get(&self, key: &[u8]) -> Option<&PoppedKey> {
        self.by_key.get(key)
    }

    pub fn iter(&self) -> impl Iterator<Item = &PoppedKey> {
        self.by_key.values()
    }

    pub fn of_slots(&self, slots: &SlotSet) -> impl Iterator<Item = &PoppedKey> {
        self.iter().filter(move |popped| slots.contains(slot_of(&popped.key)))
    }

    pub fn on_pop(&mut self, key: &[u8], version: u64) {
        let popped = self.remove(key).unwrap_or_else(|| PoppedKey {
            key: Bytes::copy_from_slice(key),
            first_version: version,
            last_version: version,
            deadline_ms: NEVER,
        });
        self.insert(PoppedKey { last_version: popped.last_version.max(version), ..popped });
    }

    /// Past the limit, the least recently popped keys count as deleted.
    pub fn insert(&mut self, popped: PoppedKey) {
        self.remove(&popped.key);
        self.bytes += popped.bytes();
        self.digest = self.digest.wrapping_add(popped.digest());
        self.by_use.insert((popped.last_version, popped.key.clone()));
        self.by_key.insert(popped.key.clone(), popped);
        self.trim();
    }

    pub fn set_budget(&mut self, budget: BudgetShare) {
        self.budget = budget;
        self.trim();
    }

    fn trim(&mut self) {
        while self.bytes > self.budget.scale(POPPED_KEYS_BYTES_MAX)
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.remove(&oldest);
        }
    }

    #[inline]
    pub fn remove(&mut self, key: &[u8]) -> Option<PoppedKey> {
        let (key, popped) = self.by_key.remove_entry(key)?;
        self.by_use.remove(&(popped.last_version, key));
        self.bytes -= popped.bytes();
        self.digest = self.digest.wrapping_sub(popped.digest());
        Some(popped)
    }

    /// Removes the keys of these slots, in one database or in all.
    pub fn remove_slots(&mut self, slots: &SlotSet, database: Option<Database>) {
        for key in Vec::from_iter(self.of_slots(slots).map(|popped| popped.key.clone())) {
            if database.is_none_or(|database| Database::of(&key) == database) {
                self.remove(&key);
            }
        }
    }

    /// 0 without keys, as below level 3.
    pub fn digest(&self) -> u64 {
        self.digest.wrapping_add(self.unconfirmed.digest())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::wire::hex;

    #[test]
    fn the_least_recently_popped_keys_yield() {
        let mut keys = PoppedKeys::default();
        for n in 1..=10_000 {
            keys.on_pop(b"q", 2 * n);
            keys.on_pop(format!("reply-{n}").as_bytes(), 2 * n + 1);
        }
        assert!(keys.get(b"reply-1").is_none() && keys.get(b"reply-6000").is_some());
        assert_eq!(hex(&keys.get(b"q").unwrap().to_record()), "1e017102a09c01ffffffffffffffff");
        keys.remove_slots(&SlotSet::all(), None);
        assert_eq!((keys.bytes, keys.digest(), keys.by_use.len()), (0, 0, 0));
    }
}
