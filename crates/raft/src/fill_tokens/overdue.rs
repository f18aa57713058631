//! Tokens whose time has passed. They keep no other caller waiting, but still fill their key while it is unchanged.

use std::collections::BTreeMap;

use raftcache_base::byte_budget::ReservedBytes;
use raftcache_core::types::{Slot, SlotSet};

/// The memory of a token in both maps.
const TOKEN_BYTES: usize = 96;

#[derive(Debug)]
pub(super) struct OverdueTokens {
    /// By the hash of the key and the token: the key's slot, and the place in `order`.
    tokens: BTreeMap<(u32, u64), (Slot, u64)>,
    /// Oldest first. Invariant: it has the keys of `tokens`.
    order: BTreeMap<u64, (u32, u64)>,
    reserved: ReservedBytes,
}

impl OverdueTokens {
    pub(super) fn new(reserved: ReservedBytes) -> Self {
        OverdueTokens { tokens: BTreeMap::new(), order: BTreeMap::new(), reserved }
    }

    pub(super) fn len(&self) -> usize {
        self.tokens.len()
    }

    pub(super) fn contains(&self, hash: u32, token: u64) -> bool {
        self.tokens.contains_key(&(hash, token))
    }

    /// Forgets the oldest token beyond `tokens_max` (INV-8).
    pub(super) fn insert(&mut self, (hash, slot): (u32, Slot), token: u64, tokens_max: usize) {
        self.remove(hash, token);
        let place = self.order.last_key_value().map_or(0, |(last, _)| last + 1);
        self.tokens.insert((hash, token), (slot, place));
        self.order.insert(place, (hash, token));
        self.reserved.grow(TOKEN_BYTES);
        while self.len() > tokens_max
            && let Some((_, &(hash, token))) = self.order.first_key_value()
        {
            self.remove(hash, token);
        }
    }

    pub(super) fn remove(&mut self, hash: u32, token: u64) {
        if let Some((_, place)) = self.tokens.remove(&(hash, token)) {
            self.order.remove(&place);
            self.reserved.shrink(TOKEN_BYTES);
        }
    }

    pub(super) fn remove_hash(&mut self, hash: u32) {
        while let Some((&(_, token), _)) = self.tokens.range((hash, 0)..=(hash, u64::MAX)).next() {
            self.remove(hash, token);
        }
    }

    pub(super) fn hashes_in(&self, slots: &SlotSet) -> impl Iterator<Item = u32> {
        let in_slots = self.tokens.iter().filter(|(_, (slot, _))| slots.contains(*slot));
        in_slots.map(|((hash, _), _)| *hash)
    }

    pub(super) fn clear(&mut self) {
        self.tokens.clear();
        self.order.clear();
        self.reserved.resize(0);
    }
}
