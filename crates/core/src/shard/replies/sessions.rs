//! A bounded table of first replies by request id, so that a retried operation is applied once and gets the first
//! reply (INV-6). `retry_memory` holds two such tables.
//!
//! A session remembers its `SESSION_REPLIES_MAX` highest sequences. A sequence up to the highest one that it
//! dropped is refused as forgotten: it may have been applied. Whole sessions are dropped when unused for
//! `SESSION_IDLE_MS_MAX` of age, and the least recently used ones past `SESSIONS_MAX` or `SESSIONS_BYTES_MAX`. The
//! table keeps the highest age at which a dropped session was last used: a retry of an unknown session that may
//! have begun before that age is refused as forgotten as well.
//!
//! Replies that carry values are remembered up to `SESSION_REPLY_BYTES_MAX` bytes. Past that, the oldest of them in
//! any session is replaced by `SessionExpired`. A retry then learns that the write may have been applied, and it
//! was. The replies of pops are pinned, and have rules of their own (`pins`). So do large replies
//! (`sessions/large_replies.rs`). The bounds on the table grow with the shard's slots (`sessions/shares.rs`).

mod large_replies;
mod migration;
mod pins;
mod shares;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;

use bytes::BytesMut;
use lru::LruCache;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::session::{
    LISTED_SLOTS_MAX, REPLY_BYTES, RememberedReply, Retention, RetryStatus, SESSION_BYTES, Session,
    Slots,
};
use super::stored_reply::StoredReply;
use crate::shard::digest::fold;
use crate::testing::probe::{Probe, reached};
use crate::types::limits::{
    REMEMBERED_BYTES_MAX, SESSION_IDLE_MS_MAX, SESSION_REPLIES_MAX, SESSION_REPLY_BYTES_MAX,
    SESSIONS_BYTES_MAX, SESSIONS_MAX,
};
use crate::types::reply::reply_record::put_reply;
use crate::types::{BudgetShare, IdempotencyKey, Refusal, Reply};

/// Sessions dropped for idleness by one log entry.
const EXPIRE_STEP: usize = 64;
/// A larger buffer for encoding replies is freed after use.
const ENCODED_BYTES_KEPT: usize = 4096;
/// The upper half of a session that holds the long or pinned replies of one id with a fingerprint. It begins as the
/// sessions of `User::scope` do, so no caller can name one.
const OWN_SESSION_PREFIX: u128 = 0x9d3f_c175_6964_7321;

pub(super) fn own_session(hash: u64) -> u128 {
    OWN_SESSION_PREFIX << 64 | u128::from(hash)
}

pub(super) fn is_own_session(session: u128) -> bool {
    session >> 64 == OWN_SESSION_PREFIX
}

// Many sessions of the largest size fit.
const _: () = assert!(
    (SESSION_BYTES + SESSION_REPLIES_MAX * (REPLY_BYTES + 2 * LISTED_SLOTS_MAX)) * 8
        < SESSIONS_BYTES_MAX
);

/// The version and the group's age at which a write is applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteStamp {
    /// Version of the write, or of the first of its steps: no two writes have the same.
    pub version: u64,
    /// Age of the group, milliseconds.
    pub age_ms: u64,
}

/// A table of sessions.
pub struct Sessions {
    /// In order of use. Shared so that a snapshot is a list of pointers: a session in use is
    /// copied only while a snapshot holds it.
    sessions: LruCache<u128, Arc<Session>, SessionHashing>,
    /// The highest age at which a dropped session was last used, plus 1; 0 while none was dropped.
    forgotten_ms: u64,
    /// The `forgotten_ms` of the groups that slots migrated from. Unlike this table's, it also applies to a session that is
    /// known here: the source may have dropped its part of that session.
    inherited_forgotten_ms: u64,
    totals: Totals,
    /// The only session whose `Session::digest` may change; it need not exist. `totals` leaves that digest out, so a
    /// run of writes in one session never computes it.
    open: u128,
}

/// Sums over all sessions.
#[derive(Debug, Default)]
struct Totals {
    /// Multiplies the bounds.
    budget: BudgetShare,
    /// Wrapping sum of `Session::digest` over all sessions but the open one, and of `of_reply` over all replies.
    digest: u64,
    /// Sum of `Session::bytes` over all sessions.
    bytes: usize,
    /// Replies that carry values, in the order of eviction.
    heavy: BTreeMap<Retention, HeavyReply>,
    /// Invariant: the sum of `weight` over them, at most `REMEMBERED_BYTES_MAX`.
    heavy_bytes: usize,
    /// Invariant: that of the pinned ones. The rest is at most `SESSION_REPLY_BYTES_MAX`.
    pinned_bytes: usize,
    /// Invariant: the keys of the large replies in `heavy`.
    large: BTreeSet<Retention>,
    /// The buffer of `of_reply`, kept for its capacity.
    encoded: BytesMut,
}

/// Where a reply that carries values is, and what it adds to the sums.
#[derive(Debug)]
struct HeavyReply {
    session: u128,
    name: (u64, u16),
    digest: u64,
    weight: usize,
    is_large: bool,
}

impl HeavyReply {
    /// Its term in the digest, which covers the end of its pin.
    fn digest_under(&self, retention: Retention) -> u64 {
        retention.pinned_until_ms.map_or(self.digest, |until_ms| fold(&[self.digest, until_ms]))
    }
}

impl Totals {
    fn add(&mut self, id: u128, remembered: &RememberedReply, retention: Option<Retention>) {
        self.add_known(id, remembered, &remembered.reply.digested(), retention);
    }

    /// Adds a remembered reply to the sums, for a caller that still has the reply in full.
    fn add_known(
        &mut self,
        id: u128,
        remembered: &RememberedReply,
        reply: &Reply,
        retention: Option<Retention>,
    ) {
        let digest =
            of_reply(id, remembered, reply, retention.map(|one| one.version), &mut self.encoded);
        let Some(retention) = retention else {
            self.digest = self.digest.wrapping_add(digest);
            return;
        };
        let (name, weight) = (remembered.name(), remembered.reply.weight());
        let is_large = remembered.reply.large().is_some();
        self.insert_heavy(retention, HeavyReply { session: id, name, digest, weight, is_large });
    }

    fn insert_heavy(&mut self, retention: Retention, heavy: HeavyReply) {
        self.pinned_bytes += retention.pinned_until_ms.map_or(0, |_| heavy.weight);
        self.digest = self.digest.wrapping_add(heavy.digest_under(retention));
        self.heavy_bytes += heavy.weight;
        if heavy.is_large {
            self.large.insert(retention);
        }
        let other = self.heavy.insert(retention, heavy);
        assert!(other.is_none(), "a version is of one write");
    }

    fn remove_heavy(&mut self, retention: Retention) -> HeavyReply {
        let heavy = self.heavy.remove(&retention).expect("every heavy reply is kept here");
        self.digest = self.digest.wrapping_sub(heavy.digest_under(retention));
        self.heavy_bytes -= heavy.weight;
        self.pinned_bytes -= retention.pinned_until_ms.map_or(0, |_| heavy.weight);
        if heavy.is_large {
            self.large.remove(&retention);
        }
        heavy
    }

    fn subtract(&mut self, id: u128, remembered: &RememberedReply, retention: Option<Retention>) {
        if let Some(retention) = retention {
            self.remove_heavy(retention);
            return;
        }
        let reply = remembered.reply.to_reply();
        let digest = of_reply(id, remembered, &reply, None, &mut self.encoded);
        self.digest = self.digest.wrapping_sub(digest);
    }

    /// Whether the bounds hold with further replies of this weight, of which `pinned` is pinned.
    fn fits(&self, weight: usize, pinned: usize) -> bool {
        let (all, pinned) = (self.heavy_bytes + weight, self.pinned_bytes + pinned);
        // Replies that were pinned under a larger budget stay.
        all - pinned <= self.budget.scale(SESSION_REPLY_BYTES_MAX)
            && all <= self.budget.ceiling(REMEMBERED_BYTES_MAX)
    }
}

/// The status of a write by its session, and by the ages up to which sessions were dropped here and at earlier owners.
#[inline]
fn status(
    session: Option<&Session>,
    idempotency_key: &IdempotencyKey,
    slots: &Slots,
    age_ms: u64,
    (forgotten_ms, inherited_forgotten_ms): (u64, u64),
) -> RetryStatus {
    let born_ms = idempotency_key.age_ms_max.map(|ms| age_ms.saturating_sub(ms));
    let born_before = |then_ms: u64| born_ms.is_some_and(|born_ms| born_ms < then_ms);
    let seen = match session {
        Some(session) => {
            session.lookup(idempotency_key.id.sequence, idempotency_key.part, slots, born_ms)
        }
        None if born_before(forgotten_ms) => RetryStatus::Forgotten,
        None => RetryStatus::New,
    };
    match seen {
        RetryStatus::New if born_before(inherited_forgotten_ms) => RetryStatus::Forgotten,
        seen => seen,
    }
}

impl Sessions {
    /// `seed` is that of the group's key hash.
    pub fn new(seed: u64) -> Self {
        Sessions {
            sessions: LruCache::unbounded_with_hasher(SessionHashing(seed)),
            forgotten_ms: 0,
            inherited_forgotten_ms: 0,
            totals: Totals::default(),
            open: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// Logical bytes of sessions and replies, values included.
    pub fn bytes(&self) -> usize {
        self.totals.bytes + self.totals.heavy_bytes + self.large_bytes()
    }

    /// The highest age at which a dropped session was last used, plus 1; 0 while none was dropped.
    pub fn forgotten_ms(&self) -> u64 {
        self.forgotten_ms
    }

    /// The highest age at which a dropped session was last used, plus 1, in the groups that slots migrated from; 0 for none.
    pub fn inherited_forgotten_ms(&self) -> u64 {
        self.inherited_forgotten_ms
    }

    /// Hash of all state that decides a later reply: the replies, the forgotten ages, and the order of use.
    pub fn digest(&self) -> u64 {
        let sum = self.totals.digest.wrapping_add(self.digest_of(self.open));
        fold(&[sum, self.forgotten_ms, self.inherited_forgotten_ms])
    }

    fn digest_of(&self, id: u128) -> u64 {
        self.sessions.peek(&id).map_or(0, |session| session.digest(id))
    }

    /// Called before a session is added, changed or dropped.
    #[inline]
    fn open(&mut self, id: u128) {
        if self.open != id {
            let sum = self.totals.digest.wrapping_add(self.digest_of(self.open));
            (self.totals.digest, self.open) = (sum.wrapping_sub(self.digest_of(id)), id);
        }
    }

    /// Opens a session, which may be new, as the most recent one. The caller adds its bytes to the totals again.
    fn begin_change(&mut self, id: u128) -> (&mut Session, &mut Totals) {
        self.open(id);
        let session = self.sessions.get_or_insert_mut(id, || {
            let new = Session::new(self.forgotten_ms);
            self.totals.bytes += new.bytes();
            Arc::new(new)
        });
        self.totals.bytes -= session.bytes();
        (Arc::make_mut(session), &mut self.totals)
    }

    /// Whether its session says that this part of a request, about these slots, was or may have been applied.
    pub fn may_have_applied(&self, idempotency_key: &IdempotencyKey, slots: &Slots) -> bool {
        let session = self.sessions.peek(&idempotency_key.id.session);
        session.is_some_and(|remembered| {
            remembered.lookup(idempotency_key.id.sequence, idempotency_key.part, slots, None)
                != RetryStatus::New
        })
    }

    /// The lowest sequence for which a session has a reply.
    pub fn first_sequence(&self, session: u128) -> Option<u64> {
        Some(self.sessions.peek(&session)?.replies().next()?.sequence)
    }

    /// All sessions with their ids, the most recently used first.
    pub fn iter(&self) -> impl Iterator<Item = (u128, &Session)> {
        self.sessions.iter().map(|(id, session)| (*id, &**session))
    }

    /// Looks up a write by its idempotency key, and marks its session as used.
    pub fn lookup(
        &mut self,
        idempotency_key: &IdempotencyKey,
        slots: &Slots,
        now: WriteStamp,
    ) -> RetryStatus {
        let id = idempotency_key.id.session;
        let forgotten_ms = (self.forgotten_ms, self.inherited_forgotten_ms);
        self.open(id);
        let session = self.sessions.get_mut(&id).map(|session| {
            let session = Arc::make_mut(session);
            (session.used_version, session.used_age_ms) = (now.version, now.age_ms);
            &*session
        });
        status(session, idempotency_key, slots, now.age_ms, forgotten_ms)
    }

    /// Looks up a write by its idempotency key at this age of the group, and changes nothing.
    pub fn peek(
        &self,
        idempotency_key: &IdempotencyKey,
        slots: &Slots,
        age_ms: u64,
    ) -> RetryStatus {
        let session = self.sessions.peek(&idempotency_key.id.session).map(|session| &**session);
        status(
            session,
            idempotency_key,
            slots,
            age_ms,
            (self.forgotten_ms, self.inherited_forgotten_ms),
        )
    }

    /// Remembers the first reply to a write that `lookup` found new at `now`. The bounds on sessions may be
    /// exceeded until `trim`.
    pub fn remember(
        &mut self,
        idempotency_key: &IdempotencyKey,
        slots: Slots,
        reply: &Reply,
        now: WriteStamp,
    ) {
        self.remember_as(idempotency_key, slots, (reply, StoredReply::of(reply)), now);
    }

    /// The remembered reply to a write, whatever its slots.
    pub fn reply(&self, idempotency_key: &IdempotencyKey) -> Option<&StoredReply> {
        let IdempotencyKey { id, part, .. } = *idempotency_key;
        Some(&self.sessions.peek(&id.session)?.reply((id.sequence, part))?.reply)
    }

    /// Remembers the first reply to a write (see `remember`), given its stored form.
    pub fn remember_as(
        &mut self,
        idempotency_key: &IdempotencyKey,
        slots: Slots,
        (reply, stored): (&Reply, StoredReply),
        now: WriteStamp,
    ) {
        let (id, sequence) = (idempotency_key.id.session, idempotency_key.id.sequence);
        let (session, totals) = self.begin_change(id);
        (session.used_version, session.used_age_ms) = (now.version, now.age_ms);
        while let Some((dropped, retention)) = session.evict_for(sequence) {
            totals.subtract(id, &dropped, retention);
        }
        let remembered = RememberedReply {
            sequence,
            part: idempotency_key.part,
            slots: slots.into(),
            reply: stored,
        };
        let name = remembered.name();
        if session.remember(remembered, now.version) {
            let remembered = session.reply(name).expect("it was just remembered");
            totals.add_known(id, remembered, reply, session.retention(name));
        }
        totals.bytes += session.bytes();
        if totals.heavy_bytes > 0 {
            self.trim_heavy(now.age_ms);
        }
    }

    fn trim_heavy(&mut self, age_ms: u64) {
        // First, or the reply of an admitted pop could be evicted before it is pinned.
        if self.totals.heavy_bytes > self.limit(REMEMBERED_BYTES_MAX) {
            self.forget_overdue(age_ms);
        }
        while !self.totals.fits(0, 0) {
            let first = self.totals.heavy.keys().next().expect("bytes are those of heavy replies");
            self.forget_heavy(*first);
        }
    }

    /// Removes a reply without marking it as forgotten, and its session if that then says nothing.
    fn remove_reply(&mut self, id: u128, name: (u64, u16)) {
        self.open(id);
        let session = Arc::make_mut(self.sessions.peek_mut(&id).expect("it has this reply"));
        self.totals.bytes -= session.bytes();
        let (reply, retention) = session.remove(name).expect("it was just seen");
        self.totals.subtract(id, &reply, retention);
        if session.replies().len() == 0 && session.forgotten_below == 0 {
            self.sessions.pop(&id);
        } else {
            self.totals.bytes += session.bytes();
        }
    }

    /// Replaces a reply that carries values with a refusal. For an own session, the hash of its id does that.
    fn forget_heavy(&mut self, retention: Retention) {
        let HeavyReply { session: id, name, .. } = self.totals.heavy[&retention];
        if is_own_session(id) {
            return self.remove_reply(id, name);
        }
        let session = self.sessions.peek_mut(&id).expect("heavy replies are of sessions held");
        let session = Arc::make_mut(session);
        let forgotten = Reply::Refused(Refusal::SessionExpired);
        let old = session.replace_heavy(name, forgotten).expect("heavy replies are remembered");
        self.totals.subtract(id, &old, Some(retention));
        let new = session.reply(name).expect("it was just replaced");
        self.totals.add(id, new, None);
    }

    /// Drops sessions that were not used for long, a bounded number a call, and those past the bounds.
    /// Called after all writes of an entry: a retry in it is looked up first.
    pub fn trim(&mut self, age_ms: u64) {
        if !self.totals.large.is_empty() {
            self.expire_large(age_ms);
        }
        for _ in 0..EXPIRE_STEP {
            let idle = |session: &Session| {
                session.used_age_ms.saturating_add(SESSION_IDLE_MS_MAX) <= age_ms
            };
            match self.sessions.peek_lru() {
                Some((_, session)) if idle(session) => {
                    reached(Probe::SessionForgotten);
                    self.drop_oldest();
                }
                _ => break,
            }
        }
        while self.sessions.len() > self.limit(SESSIONS_MAX)
            || self.totals.bytes > self.limit(SESSIONS_BYTES_MAX)
        {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        let Some((&id, _)) = self.sessions.peek_lru() else { return };
        self.open(id);
        let session = self.sessions.pop(&id).expect("it was just seen");
        self.forgotten_ms = self.forgotten_ms.max(session.used_age_ms.saturating_add(1));
        for remembered in session.replies() {
            self.totals.subtract(id, remembered, session.retention(remembered.name()));
        }
        self.totals.bytes -= session.bytes();
    }

    /// The sessions as they are now, least recently used first.
    pub fn export(&self) -> Vec<(u128, Arc<Session>)> {
        let mut all: Vec<_> = self.sessions.iter().map(|(id, s)| (*id, Arc::clone(s))).collect();
        all.reverse();
        all
    }

    /// The first step of an import.
    pub fn import_forgotten_ms(&mut self, forgotten_ms: u64, inherited_forgotten_ms: u64) {
        (self.forgotten_ms, self.inherited_forgotten_ms) = (forgotten_ms, inherited_forgotten_ms);
    }

    /// Adds a session of a snapshot; called in the order of `export`. False if it exists already or breaks a bound.
    pub fn import(&mut self, id: u128, session: Session) -> bool {
        let versions = || session.replies().filter_map(|r| session.retention(r.name()));
        let distinct: BTreeSet<Retention> = versions().collect();
        let ordered = self
            .sessions
            .iter()
            .next()
            .is_none_or(|(_, newest)| newest.used_version < session.used_version);
        let valid = ordered
            && distinct.len() == versions().count()
            && !distinct.iter().any(|version| self.totals.heavy.contains_key(version))
            && self.totals.fits(session.weight(), session.pinned_bytes())
            && session.fragment.is_empty()
            && self.totals.bytes + session.bytes() <= self.limit(SESSIONS_BYTES_MAX)
            && self.sessions.len() < self.limit(SESSIONS_MAX)
            && !self.sessions.contains(&id);
        if !valid {
            return false;
        }
        for remembered in session.replies() {
            self.totals.add(id, remembered, session.retention(remembered.name()));
        }
        self.open(id);
        self.totals.bytes += session.bytes();
        self.sessions.put(id, Arc::new(session));
        true
    }
}

impl std::fmt::Debug for Sessions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Sessions({})", self.sessions.len())
    }
}

fn of_reply(
    id: u128,
    remembered: &RememberedReply,
    reply: &Reply,
    heavy: Option<u64>,
    encoded: &mut BytesMut,
) -> u64 {
    let (tag, a, b) = match reply {
        Reply::Set { version, created } => (1, version.0, u64::from(*created)),
        Reply::Deleted { version } => (2, version.0, 0),
        Reply::NotFound => (3, 0, 0),
        Reply::ConditionFailed { current: None } => (4, 0, 0),
        Reply::ConditionFailed { current: Some(version) } => (5, version.0, 0),
        Reply::Done => (6, 0, 0),
        Reply::Refused(Refusal::TooLarge { bytes, bytes_max }) => (7, *bytes, *bytes_max),
        Reply::Refused(Refusal::NotOwner { epoch }) => (8, epoch.0, 0),
        Reply::Refused(Refusal::SessionExpired) => (9, 0, 0),
        other => {
            encoded.clear();
            put_reply(encoded, other);
            let hash = xxh3_64(encoded);
            if encoded.capacity() > ENCODED_BYTES_KEPT {
                *encoded = BytesMut::new();
            }
            (10, hash, heavy.unwrap_or(0))
        }
    };
    fold(&[id as u64, (id >> 64) as u64, remembered.digest(), tag, a, b])
}

/// Hashes session ids, which clients choose, with the group's seed.
#[derive(Clone, Copy, Debug)]
struct SessionHashing(u64);

impl BuildHasher for SessionHashing {
    type Hasher = SessionHasher;

    fn build_hasher(&self) -> SessionHasher {
        SessionHasher(self.0)
    }
}

struct SessionHasher(u64);

impl Hasher for SessionHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, self.0);
    }
}

#[cfg(test)]
mod tests;
