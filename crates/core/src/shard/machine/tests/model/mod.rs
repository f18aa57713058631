//! What the machine should do, as simply as it can be said: a map, a list in order of recency, and
//! no index, slab, hint or shortcut. The oracle of the property tests.

mod commands;
mod locks;
pub(crate) mod random;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use crate::shard::keyspace::{Keyspace, logical_bytes};
use crate::shard::removals;
use crate::types::slot::slot_of;
use crate::types::slot_set::SlotSet;
use crate::types::{
    Batch, Command, Fingerprint, Flush, IdempotencyKey, Level, Origin, Refusal, Reply,
    RoutingEpoch, TransactionStep, Value, Watch, Write,
};

const BUCKETS: u32 = removals::BUCKETS as u32;

/// A cache entry of the model.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ModelEntry {
    pub value: Value,
    pub deadline_ms: u64,
    pub version: u64,
    pub lock: bool,
    pub filled: bool,
    /// The flag of a string.
    pub kept: bool,
}

impl ModelEntry {
    pub(crate) fn bytes(&self, key: &[u8]) -> u64 {
        let refill = if self.filled { 12 } else { 0 };
        logical_bytes(key.len() + self.value.data.len() + refill)
    }
}

#[derive(Clone)]
pub struct Model {
    level: Level,
    /// Set during a transaction that evicts only after its last step.
    evicts_later: bool,
    pub log_time_ms: u64,
    version: u64,
    pub(crate) wall_offset_ms: Option<i64>,
    pub bytes_max: u64,
    /// The limit that it began with.
    pub(crate) first_bytes_max: u64,
    pub(crate) owned: SlotSet,
    hashes: Rc<Keyspace>,
    pub entries: BTreeMap<Vec<u8>, ModelEntry>,
    /// The last version that removed a key of this part of the hashes.
    removed: BTreeMap<u32, u64>,
    /// The last flush.
    flushed: u64,
    /// The last version of each key that was removed, other than by a flush.
    removed_keys: BTreeMap<Vec<u8>, u64>,
    /// The highest version of any key before the last flush.
    flushed_version: u64,
    /// Keys that may be evicted, least recent first.
    pub order: Vec<Vec<u8>>,
    /// What each part of a request was answered. A log of a test is too short to forget anything.
    replies: BTreeMap<Name, Vec<(u16, Slots, Reply)>>,
    /// The first fingerprint under which a request was answered.
    fingerprints: BTreeMap<Name, Fingerprint>,
}

type Name = (Origin, u128, u64);
/// None are all of them.
type Slots = BTreeSet<u16>;

fn name(idempotency_key: &IdempotencyKey) -> Name {
    (idempotency_key.origin, idempotency_key.id.session, idempotency_key.id.sequence)
}

fn slots(command: &Command) -> Slots {
    let mut keys: Vec<_> = command.keys().collect();
    if let Command::Transaction(transaction) = command {
        keys.extend(transaction.watches.iter().map(|watch| &watch.key));
        keys.extend(transaction.steps.iter().filter_map(TransactionStep::key));
        keys.extend(transaction.steps.iter().flat_map(TransactionStep::other_keys));
    }
    keys.into_iter().map(|key| slot_of(key).0).collect()
}

impl Model {
    pub fn new(level: Level, bytes_max: u64, hash_seed: u64, owned: SlotSet) -> Self {
        Model {
            level,
            evicts_later: false,
            log_time_ms: 0,
            version: 0,
            wall_offset_ms: None,
            bytes_max,
            first_bytes_max: bytes_max,
            owned,
            hashes: Rc::new(Keyspace::new(hash_seed)),
            entries: BTreeMap::new(),
            removed: BTreeMap::new(),
            flushed: 0,
            removed_keys: BTreeMap::new(),
            flushed_version: 0,
            order: Vec::new(),
            replies: BTreeMap::new(),
            fingerprints: BTreeMap::new(),
        }
    }

    pub fn bytes(&self) -> u64 {
        self.entries.iter().map(|(k, e)| e.bytes(k)).sum()
    }

    pub(crate) fn lock_bytes(&self) -> u64 {
        self.entries.iter().filter(|(_, e)| e.lock).map(|(k, e)| e.bytes(k)).sum()
    }

    pub(crate) fn note(&mut self, key: &[u8], version: u64) {
        let last = self.removed.entry(self.hashes.hash_of(key) % BUCKETS).or_default();
        *last = version.max(*last);
    }

    /// The last change of a key that a fill must not undo, or a later one.
    pub(crate) fn last_change(&self, key: &[u8]) -> u64 {
        let removed = self.removed.get(&(self.hashes.hash_of(key) % BUCKETS)).copied();
        let written = self.entries.get(key).map_or(0, |e| e.version);
        written.max(removed.unwrap_or(0)).max(self.flushed)
    }

    /// Whether a key that must be absent may have been there since.
    pub(crate) fn changed_since_watch(&self, watch: &Watch) -> bool {
        let mark = self.hashes.hash_of(&watch.key) % BUCKETS;
        let removed = if self.level.has_removed_keys() {
            self.removed_keys.get(&watch.key[..]).copied().unwrap_or(0).max(self.flushed_version)
        } else {
            self.removed.get(&mark).copied().unwrap_or(0).max(self.flushed)
        };
        watch.since.is_some_and(|since| removed > since.0)
    }

    pub(crate) fn flush(&mut self, flush: &Flush, version: u64) -> Reply {
        if !self.owned.contains_all(&flush.slots) {
            return Reply::Refused(Refusal::NotOwner { epoch: RoutingEpoch(0) });
        }
        let versions = self.entries.values().map(|entry| &entry.version);
        self.flushed_version =
            versions.chain(self.removed_keys.values()).fold(self.flushed_version, |a, b| a.max(*b));
        self.entries.retain(|key, _| !flush.slots.contains(slot_of(key)));
        self.order.retain(|key| !flush.slots.contains(slot_of(key)));
        self.flushed = version;
        Reply::Done
    }

    pub fn alive(&self, key: &[u8]) -> Option<&ModelEntry> {
        self.entries.get(key).filter(|e| e.deadline_ms > self.log_time_ms)
    }

    /// Takes out what is due, at most so many.
    pub(crate) fn reap_due(&mut self, keys_max: u64) {
        for _ in 0..keys_max {
            match self.first_due() {
                Some(key) => self.forget(&key),
                None => break,
            }
        }
    }

    pub fn apply(&mut self, batch: &Batch) -> Vec<Reply> {
        let before_ms = self.log_time_ms;
        self.log_time_ms = before_ms.max(batch.stamp_ms);
        if let Some(counted_ms) = batch.clock.counted_ms {
            let guessed_ms = self.log_time_ms.saturating_sub(counted_ms.max(before_ms));
            let held = |e: &&mut ModelEntry| e.lock && e.deadline_ms > before_ms;
            self.entries.values_mut().filter(held).for_each(|e| e.deadline_ms += guessed_ms);
        }
        if batch.clock.wall_offset_unknown {
            self.wall_offset_ms = None;
        }
        self.wall_offset_ms = batch.clock.wall_offset_ms.or(self.wall_offset_ms);
        let positions = |write: &Write| match &write.command {
            Command::Transaction(transaction) => transaction.steps.len().max(1) as u64,
            _ => 1,
        };
        self.reap_due(32 + 2 * batch.writes.iter().map(positions).sum::<u64>());
        for touch in &batch.touches {
            let has = |key: &&Vec<u8>| self.hashes.hash_of(key) == *touch;
            let mut keys: Vec<_> = self.entries.keys().filter(has).cloned().collect();
            keys.retain(|key| self.alive(key).is_some_and(|e| !e.lock));
            keys.sort_by_key(|key| self.entries[key].version);
            keys.iter().for_each(|key| self.promote(key));
        }
        let mut replies = Vec::new();
        for write in &batch.writes {
            let version = self.version + 1;
            self.version += positions(write);
            replies.push(self.write(write, version));
        }
        replies
    }

    fn write(&mut self, write: &Write, version: u64) -> Reply {
        let Some(idempotency_key) = &write.request_id else {
            return self.execute(&write.command, version);
        };
        let fingerprint = idempotency_key.fingerprint.filter(|_| self.level.has_caller_ids());
        let first = self.fingerprints.get(&name(idempotency_key));
        if fingerprint.zip(first).is_some_and(|(given, first)| given != *first) {
            return Reply::Refused(Refusal::RequestIdReused);
        }
        let slots = slots(&write.command);
        let known = self.replies.get(&name(idempotency_key)).map_or(&[][..], |parts| &parts[..]);
        if let Some((_, _, reply)) =
            known.iter().find(|k| k.0 == idempotency_key.part && k.1 == slots)
        {
            return reply.clone();
        }
        let meet = |of: &Slots| of.is_empty() || slots.is_empty() || !of.is_disjoint(&slots);
        if known.iter().any(|known| known.0 == idempotency_key.part || meet(&known.1)) {
            return Reply::Refused(Refusal::SessionExpired);
        }
        let reply = self.execute(&write.command, version);
        if !matches!(&reply, Reply::Refused(refusal) if refusal.is_transient()) {
            self.fingerprints.extend(fingerprint.map(|given| (name(idempotency_key), given)));
            self.replies.entry(name(idempotency_key)).or_default().push((
                idempotency_key.part,
                slots,
                reply.clone(),
            ));
        }
        reply
    }

    pub(crate) fn evict_to_fit(&mut self, added: u64, spared: Option<&[u8]>) {
        if self.evicts_later || self.bytes() + added <= self.bytes_max {
            return;
        }
        while self.bytes() + added > self.bytes_max && self.evict_one(spared) {}
        for _ in 0..16 {
            if self.bytes() + added > self.bytes_max - self.bytes_max / 200 {
                self.evict_one(spared);
            }
        }
    }

    /// False if only locks and the spared key are left.
    pub(crate) fn evict_one(&mut self, spared: Option<&[u8]>) -> bool {
        let coldest = self.order.iter().find(|key| Some(&key[..]) != spared);
        let key = self.first_due().or_else(|| coldest.cloned());
        key.inspect(|key| self.forget(key)).is_some()
    }

    fn first_due(&self) -> Option<Vec<u8>> {
        let due = self.entries.iter().filter(|(_, e)| e.deadline_ms <= self.log_time_ms);
        due.min_by_key(|(k, e)| (e.deadline_ms, slot_of(k), e.version)).map(|(key, _)| key.clone())
    }

    pub(crate) fn promote(&mut self, key: &[u8]) {
        self.order.retain(|other| other != key);
        self.order.push(key.to_vec());
    }

    pub(crate) fn forget(&mut self, key: &[u8]) {
        if let Some(entry) = self.entries.remove(key) {
            self.note(key, entry.version);
            self.removed_keys.insert(key.to_vec(), entry.version);
        }
        self.order.retain(|other| other != key);
    }
}
