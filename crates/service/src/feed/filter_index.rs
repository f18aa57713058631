//! Finds the watches of a key, without a pass over all watches.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use raftcache_core::feed::KeyMatch;

type WatchIds = BTreeMap<Bytes, BTreeSet<u64>>;

/// Invariant: no set is empty.
#[derive(Default)]
pub(super) struct FilterIndex {
    keys: WatchIds,
    prefixes: WatchIds,
}

impl FilterIndex {
    pub(super) fn insert(&mut self, keys: &KeyMatch, id: u64) {
        let (map, text) = self.locate(keys);
        map.entry(text).or_default().insert(id);
    }

    pub(super) fn remove(&mut self, keys: &KeyMatch, id: u64) {
        let (map, text) = self.locate(keys);
        if map.get_mut(&text).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            map.remove(&text);
        }
    }

    fn locate(&mut self, keys: &KeyMatch) -> (&mut WatchIds, Bytes) {
        match keys {
            KeyMatch::Key(key) => (&mut self.keys, key.clone()),
            KeyMatch::Prefix(prefix) => (&mut self.prefixes, prefix.clone()),
            KeyMatch::All => (&mut self.prefixes, Bytes::new()),
        }
    }

    /// The watches that match a client's key, in any database. Allocates nothing.
    pub(super) fn find(&self, key: &[u8]) -> impl Iterator<Item = u64> {
        let by_prefix = std::iter::successors(self.longest_prefix(key), |(prefix, _)| {
            self.longest_prefix(prefix.split_last()?.1)
        });
        self.keys.get(key).into_iter().chain(by_prefix.map(|(_, ids)| ids)).flatten().copied()
    }

    fn longest_prefix(&self, mut key: &[u8]) -> Option<(&Bytes, &BTreeSet<u64>)> {
        loop {
            let up_to_key = (Bound::Unbounded, Bound::Included(key));
            let (nearest, ids) = self.prefixes.range::<[u8], _>(up_to_key).next_back()?;
            let common = nearest.iter().zip(key).take_while(|(a, b)| a == b).count();
            if common == nearest.len() {
                return Some((nearest, ids));
            }
            // A longer prefix of the key would sort after `nearest`.
            key = &key[..common];
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use raftcache_core::feed::Filter;

    use super::*;

    proptest::proptest! {
        #[test]
        fn finds_the_filters_that_match(
            watches in vec((0..5, "[ab]{0,4}", proptest::bool::ANY), 0..32),
            key in "[ab]{1,5}",
        ) {
            let (mut index, mut expected) = (FilterIndex::default(), Vec::new());
            for (id, (kind, text, is_removed)) in (0..).zip(watches) {
                let keys = match kind {
                    0 => KeyMatch::All,
                    1 => KeyMatch::Key(text.into()),
                    _ => KeyMatch::Prefix(text.into()),
                };
                index.insert(&keys, id);
                if is_removed {
                    index.remove(&keys, id);
                } else if (Filter { keys, ..Filter::default() }).matches(key.as_bytes()) {
                    expected.push(id);
                }
            }
            let mut found: Vec<u64> = index.find(key.as_bytes()).collect();
            found.sort_unstable();
            assert_eq!(found, expected);
        }
    }
}
