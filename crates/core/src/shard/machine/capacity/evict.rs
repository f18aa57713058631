//! Keeps a shard within its limits: bytes, entries, and bytes that cannot spill to the disk tier.
//!
//! Protected keys or a lowered limit can leave a shard far above them. So a write must free only as much as it adds,
//! and the excess goes in bounded steps.

use bytes::Bytes;

use crate::redis::cause::Cause;
use crate::shard::eviction::EvictionStep;
use crate::shard::keyspace::{EntryId, EntryRef};
use crate::shard::machine::Machine;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::commands::RoomCredit;
use crate::types::{BudgetShare, Command, Reply, SetEviction, SizeLimits};

/// Entries evicted by one write beyond those it needs, on the way down to 99.5 % of the limit in bytes.
const EVICT_AHEAD_MAX: usize = 16;
/// Entries of an excess that a tick or a change of the settings evicts.
const EXCESS_STEP: usize = if cfg!(test) { 64 } else { 4096 };
const NEARLY_FULL_PERCENT: u64 = 85;

/// An amount in the units of all limits.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::shard::machine) struct Footprint {
    /// Logical bytes.
    pub(in crate::shard::machine) bytes: u64,
    /// Locks have a limit of their own, and do not count here.
    pub(in crate::shard::machine) keys: u64,
    /// The part of `bytes` that cannot spill.
    pub(in crate::shard::machine) unspillable: u64,
}

impl Footprint {
    #[inline]
    pub(in crate::shard::machine) fn of(entry: &EntryRef<'_>) -> Self {
        Footprint {
            bytes: entry.bytes(),
            keys: u64::from(!entry.is_lock()),
            unspillable: entry.unspillable_bytes(),
        }
    }

    /// The footprint of data that cannot spill; an upper bound for any other.
    pub(in crate::shard::machine) fn in_memory(bytes: u64, keys: u64) -> Self {
        Footprint { bytes, keys, unspillable: bytes }
    }

    /// Combines two amounts, unit by unit.
    #[inline]
    pub(in crate::shard::machine) fn zip(
        self,
        other: Self,
        with: impl Fn(u64, u64) -> u64,
    ) -> Self {
        Footprint {
            bytes: with(self.bytes, other.bytes),
            keys: with(self.keys, other.keys),
            unspillable: with(self.unspillable, other.unspillable),
        }
    }

    pub(in crate::shard::machine) fn saturating_sub(self, other: Self) -> Self {
        self.zip(other, u64::saturating_sub)
    }

    #[inline]
    pub(in crate::shard::machine) fn plus(self, other: Self) -> Self {
        self.zip(other, |a, b| a + b)
    }

    #[inline]
    pub(in crate::shard::machine) fn fits(self, limit: Self) -> bool {
        self.bytes <= limit.bytes
            && self.keys <= limit.keys
            && self.unspillable <= limit.unspillable
    }
}

impl From<RoomCredit> for Footprint {
    fn from(RoomCredit { bytes, keys, unspillable }: RoomCredit) -> Self {
        Footprint { bytes, keys, unspillable }
    }
}

impl From<Footprint> for RoomCredit {
    fn from(Footprint { bytes, keys, unspillable }: Footprint) -> Self {
        RoomCredit { bytes, keys, unspillable }
    }
}

impl Machine {
    /// Sets the policy and the limit in entries that a new group begins with. Level 1 has only the default.
    pub fn with_eviction(mut self, settings: SetEviction) -> Self {
        if self.level >= settings.policy.level() {
            let sizes =
                if self.level.has_large_requests() { settings.sizes } else { SizeLimits::NONE };
            let budget =
                if self.level.has_budget_shares() { settings.budget } else { BudgetShare::NONE };
            self.order.configure(SetEviction { sizes, budget, ..settings });
            self.apply_budget(budget);
        }
        self
    }

    fn apply_budget(&mut self, budget: BudgetShare) {
        self.retries.set_budget(budget);
        self.popped.set_budget(budget);
    }

    /// The part of `staged_bytes` that needs room within the limit. Gathered slots bring their own.
    pub(super) fn reserved_bytes(&self) -> u64 {
        let migrating = match self.eviction().budget.quotas_follow_slots() {
            true => 0,
            false => self.migrating_footprint().bytes,
        };
        migrating + self.uploads.bytes() + self.prepared_growth().bytes
    }

    /// The staged entries of incoming migrations, without those that the policy can evict on arrival. Keys do not count yet.
    fn migrating_footprint(&self) -> Footprint {
        let only_kept = self.spares_kept_keys() && !is_disabled(Safeguard::StagedCacheEntriesFree);
        let staged = self.stagings.values().map(|staging| {
            let (bytes, unspillable) = match only_kept {
                true => staging.kept_bytes(),
                false => (staging.bytes(), staging.unspillable_bytes()),
            };
            Footprint { bytes, keys: 0, unspillable }
        });
        staged.fold(Footprint::default(), Footprint::plus)
    }

    #[inline]
    pub fn eviction(&self) -> SetEviction {
        self.order.settings()
    }

    /// The entries that `entries_max` counts: all but the locks.
    pub fn keys(&self) -> u64 {
        self.order.keys()
    }

    /// The logical bytes that `shard_memory` counts.
    #[inline]
    pub fn unspillable_bytes(&self) -> u64 {
        self.keyspace.unspillable_bytes()
    }

    #[inline]
    pub(in crate::shard::machine) fn unspillable_max(&self) -> u64 {
        let bytes = self.order.settings().shard_memory;
        if bytes == 0 { u64::MAX } else { bytes }
    }

    /// The limit for locks and collections, which count fully against both limits in bytes.
    pub(in crate::shard::machine) fn memory_bytes_max(&self) -> u64 {
        self.bytes_max.min(self.unspillable_max())
    }

    /// The footprint of incoming migrations and uploads, whose keys do not count yet, and of the prepared batch.
    pub(in crate::shard::machine) fn staged_footprint(&self) -> Footprint {
        let migrating = self.migrating_footprint().unspillable;
        Footprint {
            bytes: self.reserved_bytes(),
            keys: self.prepared_growth().keys,
            unspillable: migrating + self.uploads.bytes() + self.prepared_growth().unspillable,
        }
    }

    pub(in crate::shard::machine) fn set_eviction(&mut self, settings: SetEviction) -> Reply {
        if settings.epoch >= self.eviction().epoch {
            if settings.shard_bytes > 0 {
                self.first_bytes_max = settings.shard_bytes;
            }
            // A leader's table may not show the shard's level yet.
            let budget = if settings.budget == BudgetShare::NONE {
                self.eviction().budget
            } else {
                settings.budget
            };
            let settings =
                SetEviction { overdraft: self.overdraft_under(settings), budget, ..settings };
            self.apply_budget(budget);
            self.garbage.histories.extend(self.order.configure(settings));
            self.evict_excess();
        }
        Reply::Done
    }

    #[inline]
    pub(in crate::shard::machine) fn footprint(&self) -> Footprint {
        Footprint {
            bytes: self.keyspace.bytes(),
            keys: self.order.keys(),
            unspillable: self.unspillable_bytes(),
        }
    }

    #[inline]
    pub(in crate::shard::machine) fn footprint_max(&self) -> Footprint {
        let SetEviction { entries_max: keys, overdraft, .. } = self.order.settings();
        Footprint {
            bytes: self.bytes_max,
            keys: if keys == 0 { u64::MAX } else { keys.saturating_add(overdraft.entries) },
            unspillable: self.unspillable_max().saturating_add(overdraft.memory),
        }
    }

    /// The limits without an overdraft.
    pub(in crate::shard::machine) fn footprint_part(&self) -> Footprint {
        let keys = self.order.settings().entries_max;
        let keys = if keys == 0 { u64::MAX } else { keys };
        Footprint { bytes: self.bytes_max, keys, unspillable: self.unspillable_max() }
    }

    /// Whether touches are worth more log: the shard is nearly full, or its policy counts reads.
    pub fn needs_touches(&self) -> bool {
        let (held, limit) = (self.footprint(), self.footprint_max());
        self.eviction().policy.is_lfu()
            || 100 * held.bytes > limit.bytes.saturating_mul(NEARLY_FULL_PERCENT)
            || 100 * held.keys > limit.keys.saturating_mul(NEARLY_FULL_PERCENT)
            || 100 * held.unspillable > limit.unspillable.saturating_mul(NEARLY_FULL_PERCENT)
    }

    /// Whether the shard is above a limit, and a tick would evict.
    pub fn has_excess(&self) -> bool {
        !self.footprint().fits(self.footprint_max()) && self.protected().keys < self.keys()
    }

    pub(in crate::shard::machine) fn evict_excess(&mut self) {
        // The next ticks reap these fields, and evict what is then left of the excess.
        if self.level.has_field_reaping_before_eviction()
            && self.hash_to_reap(self.log_time_ms).is_some()
        {
            return;
        }
        let first_tick = self.order.tick();
        for _ in 0..EXCESS_STEP {
            // Passing over a kept key is as much work as an eviction.
            let is_spent =
                self.spares_kept_keys() && self.order.tick() - first_tick >= EXCESS_STEP as u64;
            if is_spent || !(self.has_excess() && self.evict_one(None)) {
                break;
            }
        }
    }

    /// Makes room for a write that met the shard at `before`, and has `added` yet to store.
    #[inline]
    pub(in crate::shard::machine) fn evict_to_fit(
        &mut self,
        before: Footprint,
        added: Footprint,
        spared: Option<EntryId>,
    ) {
        if !self.footprint().plus(added).fits(self.footprint_max()) && !self.evicts_later {
            self.evict_for(before, added, spared);
        }
    }

    fn evict_for(&mut self, before: Footprint, added: Footprint, spared: Option<EntryId>) {
        self.stretch_limit(spared.map_or(added.bytes, |id| self.keyspace.get(id).bytes()));
        let limit = self.footprint_max();
        let needed = limit.zip(before, u64::max);
        let target = Footprint { bytes: limit.bytes - limit.bytes / 200, ..limit };
        let mut ahead = 0;
        while !self.footprint().plus(added).fits(target) && ahead < EVICT_AHEAD_MAX {
            ahead += usize::from(self.footprint().plus(added).fits(needed));
            if !self.evict_one(spared) {
                break;
            }
        }
        // Locks may fill a lowered `shard_memory`, and leave no room for the spared entry.
        let needed =
            if self.keys() > 1 { needed } else { Footprint { unspillable: u64::MAX, ..needed } };
        // A value that migrates here may be larger than the whole limit.
        assert!(
            self.footprint().plus(added).fits(needed)
                || self.keys() == 0
                || self.prepared().is_some()
                || self.is_follower()
                || self.eviction().policy.protects_keys(),
            "eviction keeps the limit"
        );
    }

    /// Runs `change` without eviction, and evicts afterwards: no key vanishes under a call or a script.
    pub(in crate::shard::machine) fn evicting_after<T>(
        &mut self,
        change: impl FnOnce(&mut Self) -> T,
    ) -> T {
        self.evicting_others_after(None, change)
    }

    /// The key that survives the eviction after an atomic request: the last one that it stores.
    #[inline]
    pub(in crate::shard::machine) fn spared_key<'a>(
        &self,
        writes: impl DoubleEndedIterator<Item = &'a Command>,
    ) -> Option<&'a Bytes> {
        if !self.level.has_eviction_after_transactions() {
            return None;
        }
        writes.rev().find_map(|write| match write {
            Command::Copy(copy) | Command::Rename(copy) => Some(&copy.to),
            Command::Call(call) if call.target().is_some() => call.target(),
            other => other.key().filter(|_| other.may_increase_size()),
        })
    }

    /// Runs `change`, then evicts. Keeps `spared` if it fits the shard.
    pub(in crate::shard::machine) fn evicting_others_after<T>(
        &mut self,
        spared: Option<&[u8]>,
        change: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let before = self.footprint();
        let outer =
            std::mem::replace(&mut self.evicts_later, !is_disabled(Safeguard::EvictAfterScripts));
        let result = change(self);
        self.evicts_later = outer;
        if !self.footprint().fits(self.footprint_max()) && !outer {
            let spared = spared.and_then(|key| self.keyspace.find(self.keyspace.hash_of(key), key));
            self.stretch_limit(spared.map_or(0, |id| self.keyspace.get(id).bytes()));
            let room = self.bytes_max.saturating_sub(self.keyspace.locks().1);
            let spared = spared.filter(|id| {
                let entry = self.keyspace.get(*id);
                entry.is_alive(self.log_time_ms) && !entry.is_lock() && entry.bytes() <= room
            });
            self.evict_for(before, Footprint::default(), spared);
        }
        result
    }

    /// Frees one entry other than `spared`: an expired one if there is any, else the policy's victim. False if all are
    /// protected or locked.
    pub(in crate::shard::machine) fn evict_one(&mut self, spared: Option<EntryId>) -> bool {
        if self.is_follower() {
            return false;
        }
        if let Some(id) = self.next_to_reap() {
            self.remove_expired(id);
            return true;
        }
        let victim = match self.prepared().is_some() {
            true => self.unlocked_victim(spared),
            false => self.next_victim(spared),
        };
        let Some(id) = victim else { return false };
        self.evictions += 1;
        self.remove_for(id, Some(Cause::EVICTED));
        true
    }

    #[inline]
    pub(in crate::shard::machine) fn next_victim(
        &mut self,
        spared: Option<EntryId>,
    ) -> Option<EntryId> {
        let mut requeues = 0;
        loop {
            match self.order.step(&self.keyspace, &self.deadlines, spared, requeues)? {
                EvictionStep::Requeue(id, grade) => self.requeue(id, grade),
                EvictionStep::Evict(id) => return Some(id),
            }
            requeues += 1;
        }
    }
}
