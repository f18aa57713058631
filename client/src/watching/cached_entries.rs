//! The rules of the local cache. Time is an argument.

use bytes::Bytes;
use lru::LruCache;

use crate::answers::{Found, Value};
use crate::shared::clock::Instant;

/// Estimated memory of an entry beside its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 192;

#[derive(Debug)]
enum CachedEntry {
    /// Reads with this token are in flight, and no change has been reported since they began.
    Reading { token: u64 },
    /// `found.ttl` counts from `read_at`.
    Stored { found: Option<Found>, read_at: Instant },
}

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Lookup {
    Hit(Option<Found>),
    /// With a token if the result of a read that begins now may be stored.
    Miss(Option<u64>),
}

#[derive(Debug)]
pub(super) struct CachedEntries {
    entries: LruCache<Box<[u8]>, CachedEntry>,
    /// Invariant: the sum of `size` over the entries, at most `bytes_max`.
    bytes: usize,
    bytes_max: usize,
    last_token: u64,
    /// When the staleness bound runs out. `None` while no watch protects new entries.
    valid_until: Option<Instant>,
}

fn size(key: &[u8], entry: &CachedEntry) -> usize {
    let value_bytes = match entry {
        CachedEntry::Stored { found: Some(found), .. } => found.value.as_bytes().len(),
        _ => 0,
    };
    ENTRY_OVERHEAD_BYTES + key.len() + value_bytes
}

impl CachedEntries {
    pub(super) fn new(bytes_max: usize) -> Self {
        CachedEntries {
            entries: LruCache::unbounded(),
            bytes: 0,
            bytes_max,
            last_token: 0,
            valid_until: None,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_valid(&self, now: Instant) -> bool {
        self.valid_until.is_some_and(|until| now < until)
    }

    /// `None` drops all entries.
    pub(super) fn set_valid_until(&mut self, until: Option<Instant>) {
        self.valid_until = until;
        if until.is_none() {
            self.clear();
        }
    }

    pub(super) fn lookup(&mut self, key: &[u8], now: Instant) -> Lookup {
        if !self.is_valid(now) {
            return Lookup::Miss(None);
        }
        match self.entries.get(key) {
            Some(CachedEntry::Reading { token }) => return Lookup::Miss(Some(*token)),
            Some(CachedEntry::Stored { found: None, .. }) => return Lookup::Hit(None),
            Some(CachedEntry::Stored { found: Some(found), read_at }) => {
                let ttl = found.ttl.map(|ttl| ttl.saturating_sub(now - *read_at));
                if ttl.is_none_or(|ttl| !ttl.is_zero()) {
                    return Lookup::Hit(Some(Found { ttl, ..found.clone() }));
                }
            }
            None => {}
        }
        self.last_token += 1;
        self.insert(key, CachedEntry::Reading { token: self.last_token });
        Lookup::Miss(Some(self.last_token))
    }

    /// Stores the result of a read, unless the key was invalidated since its lookup.
    pub(super) fn store(
        &mut self,
        key: &[u8],
        token: u64,
        mut found: Option<Found>,
        read_at: Instant,
    ) {
        if !matches!(self.entries.peek(key), Some(CachedEntry::Reading { token: held }) if *held == token)
        {
            return;
        }
        if let Some(Found { value: Value::Bytes(bytes), .. }) = &mut found {
            // A slice would keep the connection's whole buffer alive.
            *bytes = Bytes::copy_from_slice(bytes);
        }
        self.insert(key, CachedEntry::Stored { found, read_at });
    }

    fn insert(&mut self, key: &[u8], entry: CachedEntry) {
        self.invalidate(key);
        let bytes = size(key, &entry);
        let Some(others_max) = self.bytes_max.checked_sub(bytes) else { return };
        while self.bytes > others_max
            && let Some((key, evicted)) = self.entries.pop_lru()
        {
            self.bytes -= size(&key, &evicted);
        }
        self.bytes += bytes;
        self.entries.put(key.into(), entry);
    }

    pub(super) fn invalidate(&mut self, key: &[u8]) {
        if let Some(entry) = self.entries.pop(key) {
            self.bytes -= size(key, &entry);
        }
    }

    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::shared::clock::now;

    const SECOND: Duration = Duration::from_secs(1);

    /// Has room for two small entries, and is valid for ten seconds.
    fn cache() -> (CachedEntries, Instant) {
        let (mut cache, start) = (CachedEntries::new(2 * ENTRY_OVERHEAD_BYTES + 10), now());
        cache.set_valid_until(Some(start + 10 * SECOND));
        (cache, start)
    }

    fn found(value: &str, ttl: Option<Duration>) -> Option<Found> {
        Some(Found { value: value.into(), version: 1, ttl })
    }

    #[track_caller]
    fn miss(cache: &mut CachedEntries, key: &[u8], at: Instant) -> u64 {
        let Lookup::Miss(Some(token)) = cache.lookup(key, at) else { panic!("no token") };
        token
    }

    fn fill(cache: &mut CachedEntries, key: &[u8], found: Option<Found>, at: Instant) {
        let token = miss(cache, key, at);
        cache.store(key, token, found, at);
    }

    #[test]
    fn a_read_that_a_change_or_a_gap_overtook_is_not_stored() {
        for is_gap in [false, true] {
            let (mut cache, start) = cache();
            let early = miss(&mut cache, b"k", start);
            if is_gap {
                cache.set_valid_until(None);
                assert_eq!(cache.lookup(b"k", start), Lookup::Miss(None));
                cache.set_valid_until(Some(start + SECOND));
            } else {
                cache.invalidate(b"k");
            }
            let late = miss(&mut cache, b"k", start);
            cache.store(b"k", early, found("old", None), start);
            assert_eq!(miss(&mut cache, b"k", start), late);
            cache.store(b"k", late, found("new", None), start);
            assert_eq!(cache.lookup(b"k", start), Lookup::Hit(found("new", None)));
        }
    }

    #[test]
    fn nothing_is_served_past_its_ttl_or_the_staleness_bound() {
        let (mut cache, start) = cache();
        fill(&mut cache, b"a", found("v", Some(3 * SECOND)), start);
        fill(&mut cache, b"b", None, start);
        assert_eq!(cache.lookup(b"a", start + SECOND), Lookup::Hit(found("v", Some(2 * SECOND))));
        miss(&mut cache, b"a", start + 3 * SECOND);
        assert_eq!(cache.lookup(b"b", start + 9 * SECOND), Lookup::Hit(None));
        assert_eq!(cache.lookup(b"b", start + 10 * SECOND), Lookup::Miss(None));
    }

    #[test]
    fn a_full_cache_evicts_the_least_recently_used_and_skips_a_huge_value() {
        let (mut cache, start) = cache();
        fill(&mut cache, b"a", None, start);
        fill(&mut cache, b"b", None, start);
        assert_eq!(cache.lookup(b"a", start), Lookup::Hit(None));
        fill(&mut cache, b"c", found(&"x".repeat(1_000), None), start);
        assert_eq!(cache.bytes(), ENTRY_OVERHEAD_BYTES + 1);
        assert_eq!(cache.lookup(b"a", start), Lookup::Hit(None));
    }
}
