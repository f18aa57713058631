//! The keys and prefixes that the connections of one node track. As in Redis, a key's name counts in every database.
//!
//! A connection's commands are *in flight* from their dispatch until `settle`, when their replies are in the output. The
//! invalidation of a key that such a command reads is held until then: the reply may have the older value.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use lru::LruCache;
use raftcache_base::auth::{Authenticator, User};
use raftcache_base::byte_budget::{ByteBudget, ReservedBytes};
use raftcache_base::metrics::Metrics;
use raftcache_core::types::{Error, Resource};

use super::read_state::{KeyChange, ReadState};
use super::recent_changes::RecentChanges;
use super::{TrackingMode, TrackingOptions};
use crate::resp::clients::Client;

/// The map entries of a key or a prefix, for one connection.
const ENTRY_BYTES: usize = 272;
/// Beyond this many keys, `NOLOOP` suppresses nothing.
const OWN_WRITES_MAX: usize = 4096;

pub(in crate::resp) struct TrackingTable {
    /// By client id.
    trackers: BTreeMap<u64, Tracker>,
    /// Invariant: the inverse of `Tracker::keys`.
    readers: LruCache<Bytes, Vec<u64>>,
    /// By length, so that a key takes one look-up for each length. Invariant: no inner collection is empty.
    prefixes: BTreeMap<usize, BTreeMap<Bytes, BTreeSet<u64>>>,
    prefix_bytes: usize,
    own_writes: BTreeMap<Bytes, OwnWrites>,
    recent: RecentChanges,
    /// The memory reserved for the tracked keys and prefixes.
    reserved: ReservedBytes,
    /// The memory of the invalidations that wait for their connections.
    budget: ByteBudget,
}

struct Tracker {
    client: Arc<Client>,
    options: TrackingOptions,
    /// Its user at the last check.
    user: Option<Arc<User>>,
    keys: BTreeMap<Bytes, ReadState>,
    in_flight: CommandsInFlight,
}

#[derive(Default)]
struct CommandsInFlight {
    /// For each key that they read, whether its invalidation is held.
    reads: BTreeMap<Bytes, bool>,
    /// The last change of each key whose first read had no answer yet. A read that has seen it has seen the earlier ones.
    undecided: BTreeMap<Bytes, KeyChange>,
    /// The mark of `RecentChanges` before the first script, which may read any key.
    scripts_since: Option<u64>,
    /// Everything was invalidated meanwhile, and must be again after the replies.
    was_reset: bool,
    holds_any: bool,
    /// `holds_any` at the last `release_overdue`.
    is_overdue: bool,
}

/// `NOLOOP` for one key. The feed does not say who made a change, so one change is skipped for each write that surely made
/// one. If that skips the change of another client, the connection's own change follows it and is sent.
struct OwnWrites {
    tracker: u64,
    /// Such writes, less the skipped changes.
    balance: i64,
    is_in_flight: bool,
}

fn bytes_of<'a>(names: impl IntoIterator<Item = &'a Bytes>) -> usize {
    names.into_iter().map(|name| ENTRY_BYTES + name.len()).sum()
}

impl Tracker {
    fn is_broadcast(&self) -> bool {
        self.options.mode == TrackingMode::Broadcast
    }

    /// With other rules, the login may be void, or a cached key hidden.
    fn close_if_user_changed(&mut self, auth: &Authenticator) {
        let old = std::mem::replace(&mut self.user, self.client.current_user(auth));
        if old.as_ref().map(Arc::as_ptr) != self.user.as_ref().map(Arc::as_ptr)
            && old.as_deref().map(User::rules) != self.user.as_deref().map(User::rules)
        {
            self.client.closing.cancel();
        }
    }

    /// Whether the change of a tracked key must invalidate it now.
    fn is_outdated_by(&mut self, key: &[u8], change: KeyChange) -> bool {
        match self.keys.get_key_value(key) {
            Some((key, ReadState::Awaited)) => {
                self.in_flight.undecided.insert(key.clone(), change);
                self.in_flight.holds_any = true;
                false
            }
            found => found.is_none_or(|(_, state)| !state.has_seen(&change)),
        }
    }

    fn invalidate(&mut self, key: &[u8], budget: &ByteBudget) {
        match self.in_flight.reads.get_mut(key) {
            Some(is_held) => (*is_held, self.in_flight.holds_any) = (true, true),
            None => self.send(Some(key), budget),
        }
    }

    fn send(&self, key: Option<&[u8]>, budget: &ByteBudget) {
        match &self.options.redirect {
            None => self.client.invalidations.push(key, budget),
            Some(target) if target.closing.is_cancelled() => {
                self.client.report_broken_redirect(target.id);
            }
            Some(target) => target.invalidations.push(key, budget),
        }
    }
}

impl TrackingTable {
    pub(in crate::resp) fn new(pubsub_bytes_max: usize, metrics: &Metrics) -> Self {
        TrackingTable {
            trackers: BTreeMap::new(),
            readers: LruCache::unbounded(),
            prefixes: BTreeMap::new(),
            prefix_bytes: 0,
            own_writes: BTreeMap::new(),
            recent: RecentChanges::default(),
            reserved: metrics.budgets.named("tracking", pubsub_bytes_max / 2).reservation(),
            budget: metrics.budgets.named("invalidations", pubsub_bytes_max / 8),
        }
    }

    /// The budget of the invalidations that wait for their connections.
    pub(in crate::resp) fn invalidation_budget(&self) -> ByteBudget {
        self.budget.clone()
    }

    /// The numbers of connections, keys and prefixes.
    pub(in crate::resp) fn counts(&self) -> [usize; 3] {
        [self.trackers.len(), self.readers.len(), self.prefixes.values().map(BTreeMap::len).sum()]
    }

    /// Adds a connection, or changes its options. They include its earlier prefixes.
    pub(super) fn enable(
        &mut self,
        client: &Arc<Client>,
        options: &TrackingOptions,
    ) -> Result<(), Error> {
        let known = self.trackers.get(&client.id).map_or(0, |it| bytes_of(&it.options.prefixes));
        let more = bytes_of(&options.prefixes) - known;
        let bytes_max = self.reserved.budget().bytes_max() / 2;
        if self.prefix_bytes + more > bytes_max {
            let what = Resource::TrackedPrefixes;
            return Err(Error::exhausted(what, bytes_max));
        }
        self.prefix_bytes += more;
        self.reserved.grow(more);
        for prefix in &options.prefixes {
            let of_length = self.prefixes.entry(prefix.len()).or_default();
            of_length.entry(prefix.clone()).or_default().insert(client.id);
        }
        let tracker = self.trackers.entry(client.id).or_insert_with(|| Tracker {
            client: Arc::clone(client),
            options: TrackingOptions::default(),
            user: None,
            keys: BTreeMap::new(),
            in_flight: CommandsInFlight::default(),
        });
        tracker.options = options.clone();
        tracker.user = client.user();
        self.evict();
        Ok(())
    }

    pub(super) fn disable(&mut self, id: u64) {
        self.forget_keys(id);
        let Some(tracker) = self.trackers.remove(&id) else { return };
        for prefix in &tracker.options.prefixes {
            let of_length = self.prefixes.get_mut(&prefix.len()).expect("`enable` added it");
            let ids = of_length.get_mut(prefix).expect("`enable` added it");
            ids.remove(&id);
            if ids.is_empty() {
                of_length.remove(prefix);
            }
        }
        self.prefixes.retain(|_, of_length| !of_length.is_empty());
        let bytes = bytes_of(&tracker.options.prefixes);
        self.prefix_bytes -= bytes;
        self.reserved.shrink(bytes);
    }

    /// Call this before the read starts.
    pub(super) fn begin_read(&mut self, id: u64, key: &Bytes) {
        let Some(tracker) = self.trackers.get_mut(&id) else { return };
        tracker.in_flight.reads.entry(key.clone()).or_default();
        if tracker.is_broadcast() || tracker.keys.contains_key(key) {
            return;
        }
        // A copy, so that the key does not pin the connection's read buffer.
        let key = Bytes::copy_from_slice(key);
        self.reserved.grow(ENTRY_BYTES + key.len());
        self.readers.get_or_insert_mut(key.clone(), Vec::new).push(id);
        tracker.keys.insert(key, ReadState::Awaited);
        self.evict();
    }

    /// Call this for the answers of a key in order. Only the first counts.
    pub(super) fn end_read(&mut self, id: u64, key: &[u8], seen: ReadState) {
        let Some(tracker) = self.trackers.get_mut(&id) else { return };
        if let Some(state @ ReadState::Awaited) = tracker.keys.get_mut(key) {
            *state = seen;
        }
    }

    /// Whether the connection may have read the key since its last invalidation.
    pub(super) fn may_have_read(&self, id: u64, key: &[u8]) -> bool {
        self.trackers
            .get(&id)
            .is_some_and(|it| it.keys.contains_key(key) || it.in_flight.scripts_since.is_some())
    }

    /// Call this before a script starts.
    pub(super) fn begin_script(&mut self, id: u64) {
        let Some(tracker) = self.trackers.get_mut(&id) else { return };
        tracker.in_flight.scripts_since.get_or_insert(self.recent.mark());
    }

    /// Tracks the keys that a script has read, as if `begin_read` had preceded it. With `None`, everything is
    /// invalidated after the reply.
    pub(super) fn end_script<'a>(
        &mut self,
        id: u64,
        keys: Option<impl Iterator<Item = &'a Bytes>>,
        auth: &Authenticator,
    ) {
        let Some(Tracker { in_flight, .. }) = self.trackers.get(&id) else { return };
        let Some(mark) = in_flight.scripts_since else { return };
        let Some(keys) = keys else { return self.reset(id) };
        for key in Vec::from_iter(keys.filter(|key| !in_flight.reads.contains_key(*key))) {
            self.begin_read(id, key);
            self.end_read(id, key, ReadState::Unknown);
            if self.recent.has_changed(key, mark) {
                self.invalidate(key, auth, None, |other| other == id);
            }
        }
    }

    fn evict(&mut self) {
        while !self.reserved.budget().allows(self.reserved.bytes())
            && let Some(oldest) = self.readers.peek_lru().map(|(key, _)| key.clone())
        {
            self.invalidate_readers(&oldest, None, |_| true);
        }
    }

    /// Call this before a write under `NOLOOP` starts. If it returns true, `end_own_writes` must follow.
    pub(super) fn begin_own_write(&mut self, id: u64, key: &[u8]) -> bool {
        if self.own_writes.len() >= OWN_WRITES_MAX {
            return false;
        }
        let new = OwnWrites { tracker: id, balance: 0, is_in_flight: true };
        let own = self.own_writes.entry(Bytes::copy_from_slice(key)).or_insert(new);
        own.is_in_flight |= own.tracker == id;
        own.tracker == id
    }

    /// The connection's writes in flight have changed the key at least `changes` times.
    pub(super) fn end_own_writes(
        &mut self,
        id: u64,
        key: &[u8],
        changes: i64,
        auth: &Authenticator,
    ) {
        let Some(own) = self.own_writes.get_mut(key).filter(|own| own.tracker == id) else {
            return;
        };
        // After a reset, the changes may have passed uncounted.
        if self.trackers.get(&id).is_some_and(|it| !it.in_flight.was_reset) {
            own.balance += changes;
        }
        own.is_in_flight = false;
        let balance = own.balance;
        if balance <= 0 {
            self.own_writes.remove(key);
        }
        if balance < 0 {
            self.invalidate(key, auth, None, |other| other == id);
        }
    }

    /// Sends the invalidations that were held for the connection's replies.
    pub(super) fn settle(&mut self, id: u64) {
        self.decide_changes(id);
        let Some(tracker) = self.trackers.get_mut(&id) else { return };
        let CommandsInFlight { reads, was_reset, .. } = std::mem::take(&mut tracker.in_flight);
        if was_reset {
            return tracker.send(None, &self.budget);
        }
        for (key, _) in reads.iter().filter(|(_, is_held)| **is_held) {
            tracker.send(Some(key), &self.budget);
        }
    }

    /// Invalidates the keys that changed during their first read, unless that read has seen the change.
    fn decide_changes(&mut self, id: u64) {
        let Some(tracker) = self.trackers.get_mut(&id) else { return };
        for key in tracker.in_flight.reads.keys() {
            if let Some(state @ ReadState::Awaited) = tracker.keys.get_mut(key) {
                *state = ReadState::Unknown;
            }
        }
        let mut changes = std::mem::take(&mut tracker.in_flight.undecided);
        changes.retain(|key, change| tracker.is_outdated_by(key, *change));
        for key in changes.keys() {
            self.invalidate_readers(key, None, |other| other == id);
        }
    }

    /// The feed has reported a change of this key.
    pub(in crate::resp) fn on_change(
        &mut self,
        key: &[u8],
        change: KeyChange,
        auth: &Authenticator,
    ) {
        self.recent.record(key);
        let mut skipped = None;
        if let Some(own) = self.own_writes.get_mut(key) {
            own.balance -= 1;
            skipped = Some(own.tracker);
            if own.is_in_flight {
                self.trackers.entry(own.tracker).and_modify(|it| it.in_flight.holds_any = true);
            } else if own.balance == 0 {
                self.own_writes.remove(key);
            }
        }
        self.invalidate(key, auth, Some(change), |id| Some(id) != skipped);
    }

    fn invalidate(
        &mut self,
        key: &[u8],
        auth: &Authenticator,
        change: Option<KeyChange>,
        selects: impl Fn(u64) -> bool,
    ) {
        self.invalidate_readers(key, change, &selects);
        let lengths = self.prefixes.range(..=key.len());
        for id in lengths.filter_map(|(length, prefixes)| prefixes.get(&key[..*length])).flatten() {
            let tracker = self.trackers.get_mut(id).expect("`disable` removes the prefixes");
            if !tracker.client.may_read(auth, key) {
                // The periodic check misses an `AUTH`, and a right that returns within a tick.
                tracker.close_if_user_changed(auth);
            } else if selects(*id) {
                tracker.invalidate(key, &self.budget);
            }
        }
    }

    /// Invalidates a key for the selected connections that have read it before `change`. They no longer track it.
    pub(super) fn invalidate_readers(
        &mut self,
        key: &[u8],
        change: Option<KeyChange>,
        selects: impl Fn(u64) -> bool,
    ) {
        let Some(ids) = self.readers.peek_mut(key) else { return };
        ids.retain(|id| {
            let tracker = self.trackers.get_mut(id).expect("`disable` removes the keys");
            let is_outdated =
                selects(*id) && change.is_none_or(|change| tracker.is_outdated_by(key, change));
            if is_outdated {
                tracker.keys.remove(key);
                tracker.invalidate(key, &self.budget);
                self.reserved.shrink(ENTRY_BYTES + key.len());
            }
            !is_outdated
        });
        if ids.is_empty() {
            self.readers.pop(key);
        }
    }

    /// Invalidates everything for all connections.
    pub(in crate::resp) fn reset_all(&mut self) {
        self.readers.clear();
        for id in Vec::from_iter(self.trackers.keys().copied()) {
            self.reset(id);
        }
    }

    /// Resets the connections that have held an invalidation since the last call, because of a slow command.
    pub(in crate::resp) fn release_overdue(&mut self) {
        let mut overdue = Vec::new();
        for (id, Tracker { in_flight, .. }) in &mut self.trackers {
            overdue.extend(in_flight.is_overdue.then_some(*id));
            in_flight.is_overdue = in_flight.holds_any;
        }
        overdue.into_iter().for_each(|id| self.reset(id));
    }

    fn reset(&mut self, id: u64) {
        let was_writing = self.forget_keys(id);
        let Some(tracker) = self.trackers.get_mut(&id) else { return };
        let in_flight = &mut tracker.in_flight;
        in_flight.was_reset |=
            was_writing || !in_flight.reads.is_empty() || in_flight.scripts_since.is_some();
        // A pipeline may send some replies long before it settles.
        in_flight.holds_any = in_flight.was_reset;
        in_flight.is_overdue = false;
        tracker.send(None, &self.budget);
    }

    /// Returns whether the connection had a write in flight under `NOLOOP`.
    fn forget_keys(&mut self, id: u64) -> bool {
        let Some(tracker) = self.trackers.get_mut(&id) else { return false };
        self.reserved.shrink(bytes_of(tracker.keys.keys()));
        for key in std::mem::take(&mut tracker.keys).into_keys() {
            let Some(ids) = self.readers.peek_mut(&key) else { continue };
            ids.retain(|other| *other != id);
            if ids.is_empty() {
                self.readers.pop(&key);
            }
        }
        let mut was_writing = false;
        self.own_writes.retain(|_, own| {
            was_writing |= own.tracker == id && own.is_in_flight;
            own.tracker != id
        });
        was_writing
    }

    /// Closes the broadcasting connections whose user has changed.
    pub(in crate::resp) fn on_users_changed(&mut self, auth: &Authenticator) {
        for tracker in self.trackers.values_mut().filter(|it| it.is_broadcast()) {
            tracker.close_if_user_changed(auth);
        }
    }
}
