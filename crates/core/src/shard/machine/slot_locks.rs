//! The locks of a prepared batch (INV-9). Until its `Finish`, nothing changes the keys of its slots or the rules that its
//! writes run under.
//!
//! Apply refuses such a change with `SlotLocked`. Reads ignore locks: the leader makes linearizable ones wait.

use std::sync::Arc;

use super::Machine;
use super::capacity::evict::Footprint;
use crate::shard::eviction::{Grade, Links};
use crate::shard::keyspace::EntryId;
use crate::shard::replies::session::Slots;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::batch_commit::{OverdueBatches, PREPARED_MAX, ShardMask};
use crate::types::commands::Prepare;
use crate::types::slot::slot_of;
use crate::types::{Command, MigrationStep, Query, Slot, SlotSet, Version};

/// Locked entries that one search for an expired entry or a victim passes over.
const SKIPS_MAX: usize = 64;
/// Without a victim, writes go on until the shard exceeds its limits by one part in this many.
const EXCESS_SHARE: u64 = 16;

impl Machine {
    /// The newest batch that waits for its `Finish`, or for the last one of its swap.
    #[inline]
    pub fn prepared(&self) -> Option<&Arc<Prepare>> {
        self.batches.prepared.last().map(|prepared| &prepared.prepare)
    }

    /// All batches that wait for their `Finish`, the oldest first.
    #[inline]
    pub fn all_prepared(&self) -> impl Iterator<Item = &Arc<Prepare>> {
        self.batches.prepared.iter().map(|prepared| &prepared.prepare)
    }

    /// Whether the shard can prepare one more batch, on slots that are not locked.
    pub fn may_prepare(&self) -> bool {
        self.prepared().is_none_or(|newest| {
            self.level.has_several_prepares()
                && self.batches.prepared.len() < PREPARED_MAX
                && !newest.body.has_swap()
        })
    }

    /// The prepared batches, as a hold reports them; `None` without any.
    pub fn overdue_batches(&self) -> Option<OverdueBatches> {
        self.prepared()?;
        let mut locked = SlotSet::empty();
        self.locked_sets().for_each(|slots| locked.insert_all(slots));
        let batches = self.all_prepared().map(|one| (one.batch, ShardMask::of(&one.participants)));
        Some(OverdueBatches { batches: batches.collect(), locked })
    }

    #[inline]
    fn locked_sets(&self) -> impl Iterator<Item = &SlotSet> {
        self.batches.prepared.iter().map(|prepared| &prepared.locked)
    }

    #[inline]
    pub fn is_locked(&self, slot: Slot) -> bool {
        self.locked_sets().any(|locked| locked.contains(slot))
    }

    pub(super) fn locks_any(&self, slots: &SlotSet) -> bool {
        self.locked_sets().any(|locked| locked.intersects(slots))
    }

    #[inline]
    pub(super) fn refuses_locked(&self, slot: Slot) -> bool {
        self.is_locked(slot) && !is_disabled(Safeguard::LockedWritesWait)
    }

    /// Whether a linearizable read must wait for a prepared batch.
    pub fn locks_query(&self, query: &Query) -> bool {
        match query {
            _ if self.prepared().is_none() || is_disabled(Safeguard::LockedReadsWait) => false,
            Query::Scan(scan) => self.locks_any(&scan.slots),
            Query::Size(size) => self.locks_any(&size.slots),
            Query::ListLocks(list) => self.locks_any(&list.slots),
            Query::LastChange(keys) => keys.slots().any(|slot| self.is_locked(slot)),
            _ => query.keys().any(|key| self.is_locked(slot_of(key))),
        }
    }

    /// Whether a write must wait for a prepared batch. A script may also meet a lock with an undeclared key.
    pub fn locks_write(&self, command: &Command) -> bool {
        match command {
            _ if self.prepared().is_none() => false,
            Command::Flush(flush) => self.locks_any(&flush.slots),
            // Of any slots: a fence would refuse a prepared flush.
            Command::Migrate(migrate) => {
                matches!(migrate.step, MigrationStep::Fence)
                    && self.ownership.slot_state(migrate.migration).is_none()
                    && !is_disabled(Safeguard::FenceWaits)
            }
            Command::SetLimit(limit) => limit.bytes_max < self.bytes_max,
            Command::SetLevel(set) => set.level > self.level,
            Command::SetEviction(_) | Command::SetRole(_) => true,
            // On a follower cluster batches only read, and its shards are not in step anyway.
            Command::CrossShard(_) | Command::Replicate(_) => false,
            _ if is_disabled(Safeguard::LockedWritesWait) => false,
            _ => {
                self.locked_sets().any(|locked| Slots::any_in(command, locked))
                    || (self.lacks_victims() && command.may_increase_size())
            }
        }
    }

    /// Whether locks may have kept a shard that evicts far above its limits (INV-8).
    pub(super) fn lacks_victims(&self) -> bool {
        let limit = self.footprint_max();
        let allowed = limit.zip(limit, |limit, _| limit.saturating_add(limit / EXCESS_SHARE));
        self.prepared().is_some() && !self.footprint().fits(allowed) && self.has_excess()
    }

    /// The last version below all later changes of this key, which may have reserved ones.
    pub fn version_for(&self, key: &[u8]) -> Version {
        let locking = self.batches.prepared.iter().find(|prepared| {
            prepared.locked.contains(slot_of(key)) && !is_disabled(Safeguard::MarkExcludesReserved)
        });
        locking.map_or(self.version(), |prepared| Version(prepared.settled_version))
    }

    /// What the prepared writes will add.
    #[inline]
    pub(super) fn prepared_growth(&self) -> Footprint {
        let of =
            |one: &Arc<Prepare>| Footprint::in_memory(one.body.growth_bytes, one.body.growth_keys);
        self.all_prepared().map(of).fold(Footprint::default(), Footprint::plus)
    }

    pub(super) fn is_entry_locked(&self, id: EntryId) -> bool {
        self.is_locked(slot_of(self.keyspace.get(id).key()))
            && !is_disabled(Safeguard::LockedKeysStay)
    }

    /// The next expired entry to remove. A locked one may have been alive when its batch ran.
    #[inline]
    pub(super) fn next_to_reap(&self) -> Option<EntryId> {
        let first = self.deadlines.first_due(self.log_time_ms)?;
        if self.prepared().is_none() { Some(first) } else { self.unlocked_due(self.log_time_ms) }
    }

    #[cold]
    pub(super) fn unlocked_due(&self, log_time_ms: u64) -> Option<EntryId> {
        // The expired keys of an overdue batch's slots would soon hide all others.
        let is_unused = |id: EntryId| {
            self.level.has_reaping_in_locked_slots()
                && !self.batches.prepared.iter().any(|one| one.uses(self.keyspace.get(id).key()))
        };
        self.deadlines
            .due(log_time_ms)
            .take(SKIPS_MAX)
            .find(|id| !self.is_entry_locked(*id) || is_unused(*id))
    }

    /// The policy's victim among the unlocked entries. Locked ones are queued again, so that the next search gets further.
    #[cold]
    pub(super) fn unlocked_victim(&mut self, spared: Option<EntryId>) -> Option<EntryId> {
        let mut skipped = None;
        for _ in 0..SKIPS_MAX {
            let id = self.next_victim(spared)?;
            if !self.is_entry_locked(id) {
                return Some(id);
            }
            if skipped.replace(id) == Some(id) {
                break;
            }
            self.requeue(id, Grade::of(self.keyspace.link(id).mark));
        }
        // A policy that goes by deadline or by rank names the same entries again.
        let mut nearest = self.deadlines.values().take(SKIPS_MAX);
        let spares_kept =
            self.spares_kept_keys() && !is_disabled(Safeguard::KeptKeysStayBesideBatches);
        let stays = |id| Some(id) == spared || (spares_kept && self.keyspace.is_kept(id));
        nearest.find(|id| !stays(*id) && !self.is_entry_locked(*id))
    }
}
