//! The request ids that a shard of format 3 remembered. A log may hold a request twice, and the second must not be
//! applied. The replies themselves never change the keys, so they are not kept.

use std::collections::BTreeMap;

use lru::LruCache;

use super::log_entry::OldRequestId;

const SESSIONS_MAX: usize = 16 * 1024;
const SESSIONS_BYTES_MAX: usize = 8 * 1024 * 1024;
pub(super) const REQUESTS_MAX: usize = 128;
const IDLE_MS_MAX: u64 = 10 * 60 * 1_000;
/// Idle sessions that one log entry drops.
const EXPIRE_STEP: usize = 64;
/// Logical sizes of a session and of a remembered request.
const SESSION_BYTES: usize = 256;
const REQUEST_BYTES: usize = 72;

#[derive(Default)]
pub(super) struct OldSession {
    pub(super) used_age_ms: u64,
    pub(super) forgotten_below: u64,
    pub(super) forgotten_ms: u64,
    /// By sequence and part, the ascending slots of a request. An empty list means all slots.
    pub(super) requests: BTreeMap<(u64, u64), Vec<u16>>,
}

impl OldSession {
    fn bytes(&self) -> usize {
        let places =
            if self.requests.is_empty() { 0 } else { self.requests.len().next_power_of_two() };
        let slots: usize = self.requests.values().map(Vec::len).filter(|len| *len > 1).sum();
        SESSION_BYTES + places * REQUEST_BYTES + 2 * slots
    }

    fn remember(&mut self, id: &OldRequestId, slots: Vec<u16>) {
        while let Some(&(lowest, _)) = self.requests.keys().next() {
            let is_full = self.requests.len() >= REQUESTS_MAX && id.sequence >= lowest;
            if !is_full && lowest >= self.forgotten_below {
                break;
            }
            self.forgotten_below = self.forgotten_below.max(lowest.saturating_add(1));
            self.requests.pop_first();
        }
        if self.requests.len() >= REQUESTS_MAX || id.sequence < self.forgotten_below {
            self.forgotten_below = self.forgotten_below.max(id.sequence.saturating_add(1));
        } else {
            self.requests.insert((id.sequence, id.part), slots);
        }
    }
}

/// The sessions of nodes, or those of callers.
pub(super) struct RequestMemory {
    sessions: LruCache<u128, OldSession>,
    /// The highest age at which a dropped session was last used, plus 1.
    pub(super) forgotten_ms: u64,
    bytes: usize,
}

impl RequestMemory {
    pub(super) fn new() -> Self {
        RequestMemory { sessions: LruCache::unbounded(), forgotten_ms: 0, bytes: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Adds a session as the most recently used.
    pub(super) fn insert(&mut self, id: u128, session: OldSession) {
        self.bytes += session.bytes();
        self.bytes -= self.sessions.put(id, session).map_or(0, |old| old.bytes());
    }

    /// Whether the request was surely never applied. The lookup counts as a use of the session.
    pub(super) fn is_new(&mut self, id: &OldRequestId, slots: &[u16], age_ms: u64) -> bool {
        let born_ms = id.age_ms_max.map(|ms| age_ms.saturating_sub(ms));
        let born_before = |ms| born_ms.is_some_and(|born_ms| born_ms < ms);
        let Some(session) = self.sessions.get_mut(&id.session) else {
            return !born_before(self.forgotten_ms);
        };
        session.used_age_ms = age_ms;
        let overlaps = |known: &[u16]| {
            known.is_empty() || slots.is_empty() || slots.iter().any(|slot| known.contains(slot))
        };
        let mut parts = session.requests.range((id.sequence, 0)..=(id.sequence, u64::MAX));
        let is_known = parts.any(|((_, part), known)| *part == id.part || overlaps(known));
        !is_known && !born_before(session.forgotten_ms) && id.sequence >= session.forgotten_below
    }

    pub(super) fn remember(&mut self, id: &OldRequestId, slots: Vec<u16>, age_ms: u64) {
        let known = self.sessions.pop(&id.session);
        self.bytes -= known.as_ref().map_or(0, OldSession::bytes);
        let new = OldSession { forgotten_ms: self.forgotten_ms, ..OldSession::default() };
        let mut session = known.unwrap_or(new);
        session.used_age_ms = age_ms;
        session.remember(id, slots);
        self.insert(id.session, session);
    }

    /// Drops idle sessions, and those past the limits, after the writes of an entry.
    pub(super) fn trim(&mut self, age_ms: u64) {
        for _ in 0..EXPIRE_STEP {
            match self.sessions.peek_lru() {
                Some((_, oldest)) if oldest.used_age_ms.saturating_add(IDLE_MS_MAX) <= age_ms => {
                    self.drop_oldest();
                }
                _ => break,
            }
        }
        while self.sessions.len() > SESSIONS_MAX || self.bytes > SESSIONS_BYTES_MAX {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        if let Some((_, session)) = self.sessions.pop_lru() {
            self.forgotten_ms = self.forgotten_ms.max(session.used_age_ms.saturating_add(1));
            self.bytes -= session.bytes();
        }
    }
}
