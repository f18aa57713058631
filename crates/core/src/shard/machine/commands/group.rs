//! Commands on a whole group: its limit, its level, its versions, and flush.
//!
//! Dropping 64 MiB of entries takes tens of milliseconds. So a flush only moves the entries aside, and the caller
//! drops them outside apply (`Machine::take_garbage`). A running snapshot continues in the entries that were moved
//! aside: with its pre-images, they are the state at the snapshot's point.

use std::sync::Arc;

use crate::collection::Large;
use crate::shard::eviction::EvictionHistory;
use crate::shard::expiry::Deadlines;
use crate::shard::keyspace::{EntryId, Keyspace, slot_position, slot_position_last};
use crate::shard::machine::Machine;
use crate::shard::migration::ownership::SlotState;
use crate::shard::migration::staging::Staging;
use crate::shard::recording::recorder::Unrecorded;
use crate::types::{
    Database, Flush, FlushTarget, RaiseVersions, Reply, SetLevel, SetLimit, SlotSet,
};

/// A smaller collection is freed faster than another thread is woken. Logical bytes.
const TREE_DROPPED_LATER_BYTES: u64 = 256 * 1024;

/// Data that is no longer needed and takes long to drop.
#[derive(Debug, Default)]
pub struct Garbage {
    sources: Vec<Keyspace>,
    deadlines: Vec<Deadlines>,
    pub(in crate::shard) trees: Vec<Large>,
    pub(in crate::shard::machine) histories: Vec<EvictionHistory>,
    pub(super) stagings: Vec<Arc<Staging>>,
}

impl Garbage {
    pub(in crate::shard) fn add_tree(&mut self, tree: Large) {
        if tree.logical_bytes() >= TREE_DROPPED_LATER_BYTES {
            self.trees.push(tree);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.sources.is_empty()
            && self.deadlines.is_empty()
            && self.trees.is_empty()
            && self.histories.is_empty()
            && self.stagings.is_empty()
    }
}

impl Machine {
    /// The clock, the limit, the sessions and the ticks of the eviction order stay. Locks are removed too: their
    /// tokens still grow, so a caller that checks them is safe. Staged data is not flushed.
    ///
    /// Refused while other slots are fenced: their entries would have to be kept key by key.
    pub(super) fn flush(&mut self, flush: &Flush, version: u64) -> Reply {
        if !self.may_flush(flush) {
            return Reply::Refused(self.not_owner());
        }
        self.record_flush(flush);
        self.removals.note_all(version);
        self.note_all_changed();
        let only = if let FlushTarget::Database(one) = flush.target { Some(one) } else { None };
        self.popped.remove_slots(&flush.slots, only);
        if let Some(watcher) = &self.watcher {
            watcher.all_changed();
        }
        if self.keyspace.is_empty() {
            return Reply::Done;
        }
        let database = match flush.target {
            FlushTarget::Database(database) if !self.keyspace.holds_only(database) => {
                Some(database)
            }
            FlushTarget::Database(_) | FlushTarget::All | FlushTarget::Unspecified => None,
        };
        if database.is_some() || !flush.slots.contains_all(self.ownership.owned()) {
            self.unrecorded(Unrecorded::Removals, |machine| {
                machine.flush_some(&flush.slots, database)
            });
            return Reply::Done;
        }
        if let Some(outgoing) = &mut self.outgoing {
            outgoing.restart();
        }
        let source = self.keyspace.take_entries();
        self.garbage.histories.push(self.order.clear());
        self.garbage.deadlines.push(std::mem::take(&mut self.deadlines));
        (self.content_digest, self.order_digest) = (0, 0);
        match self.walk.as_mut() {
            Some(walk) => self.garbage.sources.extend(walk.flushed(source)),
            None => self.garbage.sources.push(source),
        }
        Reply::Done
    }

    pub(in crate::shard::machine) fn may_flush(&self, flush: &Flush) -> bool {
        self.ownership.owned().contains_all(&flush.slots)
            && self.ownership.moves().all(|(_, slot_state)| slot_state != SlotState::Fenced)
            && (flush.target != FlushTarget::Unspecified
                || self.keyspace.holds_only(Database::ZERO))
    }

    /// Removes key by key, in linear time. It serves one database among several, and a flush of all shards that
    /// repeats for slots that migrated here meanwhile. It is one entry however long it takes: between steps, a client
    /// could rename a key into the part that is done (INV-4).
    fn flush_some(&mut self, slots: &SlotSet, database: Option<Database>) {
        for slot in slots.iter() {
            if database.is_some_and(|database| self.keyspace.totals(database).keys == 0) {
                break;
            }
            let places = self.keyspace.places(slot_position(slot), slot_position_last(slot));
            let ids: Vec<EntryId> = places
                .map(|(_, id)| id)
                .filter(|id| database.is_none_or(|one| self.keyspace.get(*id).database() == one))
                .collect();
            ids.into_iter().for_each(|id| self.remove(id));
        }
    }

    /// Evicts down to a smaller limit at once, in linear time. The limit does not shrink during an incoming
    /// migration: its locks were checked against the limit when the slots were sealed.
    pub(super) fn set_limit(&mut self, limit: &SetLimit) -> Reply {
        let least = if self.stagings.is_empty() { 0 } else { self.bytes_max };
        // An older excess may be of any size, so it is left to `evict_excess`.
        let excess =
            if self.has_excess() { self.bytes().saturating_sub(self.bytes_max) } else { 0 };
        self.bytes_max = limit.bytes_max.max(least);
        // Locks and protected keys stay: no more are accepted until they fit.
        while self.keyspace.bytes() > self.bytes_max.saturating_add(excess) && self.evict_one(None)
        {
        }
        Reply::Done
    }

    /// A level never goes down, so a repeat changes nothing.
    pub(super) fn set_level(&mut self, set: &SetLevel) -> Reply {
        self.level = self.level.max(set.level);
        Reply::Done
    }

    /// A version is never assigned twice, so a lower one changes nothing.
    pub(super) fn raise_versions(&mut self, raise: &RaiseVersions) -> Reply {
        self.version = self.version.max(raise.above.0);
        Reply::Done
    }

    /// Ends the walk, finished or not.
    pub fn snapshot_end(&mut self) {
        if let Some(walk) = self.walk.take() {
            self.garbage.sources.extend(walk.into_source());
        }
    }

    /// Takes the data that is left to drop. Call it after each apply, and drop the result off the write path.
    pub fn take_garbage(&mut self) -> Garbage {
        std::mem::take(&mut self.garbage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::machine::commands::tests::*;
    use crate::shard::snapshot::restore::MachineRestorer;
    use crate::types::Command;

    #[test]
    fn everything_goes_and_the_rest_stays() {
        let mut machine = machine();
        let empty = machine.digest();
        for n in 0..100 {
            run(&mut machine, put(&format!("k{n}"), "v"));
        }
        assert_eq!(run(&mut machine, Command::Flush(Flush::all())), Reply::Done);
        let stats = machine.stats();
        assert_eq!((stats.keys, stats.bytes, stats.log_time_ms), (0, 0, TIME_MS));
        assert_ne!(machine.digest(), empty, "the ticks of the order go on");
        assert!(!machine.take_garbage().is_empty());
        assert!(machine.take_garbage().is_empty());
        run(&mut machine, put("k1", "w"));
        assert_eq!(get(&machine, "k1").map(|f| f.value), Some(text("w")));
        assert_eq!(machine.keys_by_recency().count(), 1);
    }

    /// A snapshot that was begun before the flush is the state at its point, also when a second
    /// flush comes, and its walk ends with the memory given back.
    #[test]
    fn a_walk_goes_on_in_what_was_flushed() {
        let mut machine = machine();
        for n in 0..300 {
            run(&mut machine, put(&format!("k{n}"), "v"));
        }
        let digest = machine.digest();
        machine.snapshot_begin();
        let mut restorer = MachineRestorer::new();
        let mut push = |machine: &mut Machine| {
            let chunk = machine.snapshot_chunk(1_000);
            chunk
                .map(|chunk| restorer.push(chunk))
                .transpose()
                .expect("the chunk is sound")
                .is_some()
        };
        push(&mut machine);
        run(&mut machine, put("k299", "changed before the flush"));
        run(&mut machine, Command::Flush(Flush::all()));
        run(&mut machine, put("k5", "new"));
        push(&mut machine);
        run(&mut machine, Command::Flush(Flush::all()));
        run(&mut machine, put("k6", "newer"));
        while push(&mut machine) {}
        machine.snapshot_end();
        let restored = restorer.finish().expect("the snapshot is whole");
        assert_eq!(restored.digest(), digest);
        assert_eq!(restored.stats().keys, 300);
        assert_eq!(machine.stats().keys, 1);
        assert_eq!(machine.take_garbage().sources.len(), 2, "both are given back");
    }
}
