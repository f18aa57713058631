//! Lets quotas follow the slots, from the order to gather them until they are spread again
//! (docs/adr/0020-quotas.md). From level 4 on.
//!
//! The entry that commits a migration also moves quota from its source to its target. So the quotas keep their sum, and a
//! full cache needs no free memory. Invariant: meanwhile, a quota is 0 exactly if its shard owns no slot.
//!
//! The source reports the bytes, because one hash tag can hold most of a shard. Each shard may fill one step, however
//! few slots it has. So writers can take a full cache above its size by up to a step for each shard.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::table::{Quota, RoutingTable, owners_of_runs};
use crate::types::limits::SHARDS_DEFAULT;
use crate::types::{RoutingEpoch, SLOTS, ShardId};

/// The logical bytes of a migration's source, behind the fence.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SourceBytes {
    pub moved: u64,
    pub kept: u64,
}

impl SourceBytes {
    /// Divides the whole quota by slots.
    pub const UNKNOWN: Self = SourceBytes { moved: 0, kept: 0 };
}

/// `bytes * part / whole`, for a `part` of at most `whole`.
fn part_of(bytes: u64, part: u64, whole: u64) -> u64 {
    (u128::from(bytes) * u128::from(part) / u128::from(whole.max(1))) as u64
}

/// How many of so many equal `shards` have `slots` together; at least 1.
fn stands_for(slots: usize, shards: usize) -> usize {
    let all = usize::from(SLOTS);
    ((shards * slots + all / 2) / all).max(1)
}

impl RoutingTable {
    pub fn quotas_follow_slots(&self) -> bool {
        self.eviction.budget.quotas_follow_slots()
    }

    /// Whether slots are still to move with their quota.
    pub(super) fn moves_quotas(&self) -> bool {
        self.quotas_follow_slots() && !(self.target.is_empty() && self.migrations.is_empty())
    }

    /// Whether an automatic split runs whose new shards got their quotas before their slots.
    pub fn splits_with_early_quotas(&self) -> bool {
        self.balancing.is_splitting && !self.quotas_follow_slots()
    }

    /// Whether gathering has left a shard without slots and migrations. It is fast enough for each request.
    pub fn is_empty_shard(&self, shard: ShardId) -> bool {
        self.quotas_follow_slots()
            && self.shards.get(&shard).is_some_and(|of| of.quota.bytes_max == 0)
            && !self.migrations.values().any(|of| of.from == shard || of.to == shard)
    }

    /// All shards but the empty ones. A request waits for no other.
    pub fn active_shards(&self) -> impl Iterator<Item = ShardId> + Clone + '_ {
        self.shards.keys().copied().filter(|shard| !self.is_empty_shard(*shard))
    }

    /// Whether exactly one shard is active. It stops at the second, so each pipeline can ask.
    pub fn has_one_active_shard(&self) -> bool {
        self.active_shards().take(2).count() == 1
    }

    /// Whether both shards of a migration have logged the settings that its slots need.
    pub fn has_settings_to_migrate(&self, from: ShardId, to: ShardId) -> bool {
        let has_logged = |shard| {
            self.shards.get(&shard).is_some_and(|of| of.eviction_epoch >= self.settings_epoch())
        };
        !self.quotas_follow_slots() || (has_logged(from) && has_logged(to))
    }

    /// How many shards this one stands for in the budgets that are not replicated; 0 for an empty one.
    pub fn local_shares(&self, shard: ShardId) -> usize {
        match usize::from(self.eviction.budget.gathered_shards) {
            0 => 1,
            _ if self.is_empty_shard(shard) => 0,
            shards => stands_for(self.slot_count(shard), shards),
        }
    }

    /// For each shard with slots, how many of the default shards have as many; at least 1.
    pub fn slot_shares(&self) -> BTreeMap<ShardId, usize> {
        let mut counts = BTreeMap::<ShardId, usize>::new();
        for run in self.slots.chunk_by(PartialEq::eq) {
            *counts.entry(run[0]).or_default() += run.len();
        }
        counts.values_mut().for_each(|count| *count = stands_for(*count, SHARDS_DEFAULT.into()));
        counts
    }

    pub(super) fn slot_count(&self, shard: ShardId) -> usize {
        self.slots.iter().filter(|owner| **owner == shard).count()
    }

    pub(super) fn sole_owner(&self) -> Option<ShardId> {
        self.slots.first().copied().filter(|first| self.slots.iter().all(|owner| owner == first))
    }

    fn cache_bytes(&self) -> u64 {
        self.formed.bytes_max.saturating_mul(self.shards.len() as u64)
    }

    fn assigned_bytes(&self) -> u64 {
        self.shards.values().map(|of| of.quota.bytes_max).sum()
    }

    pub(super) fn let_quotas_follow_slots(&mut self) {
        self.eviction.budget.gathered_shards = self.shards.len() as u16;
        // The epoch that `apply` gives to the changed table.
        self.eviction.epoch = RoutingEpoch(self.epoch.0 + 1);
    }

    /// Gives the new owner of slots the quota of their keys, and their part of the source's unused quota.
    pub(super) fn move_quota(
        &mut self,
        (from, to): (ShardId, ShardId),
        moved_slots: usize,
        bytes: SourceBytes,
    ) {
        if !self.quotas_follow_slots() {
            return;
        }
        let kept_slots = self.slot_count(from);
        let Some(source) = self.shards.get_mut(&from).map(|of| &mut of.quota) else { return };
        let used = bytes.moved.saturating_add(bytes.kept);
        let moved = match source.bytes_max.checked_sub(used) {
            _ if kept_slots == 0 => source.bytes_max,
            Some(unused) => {
                bytes.moved + part_of(unused, moved_slots as u64, (moved_slots + kept_slots) as u64)
            }
            None => part_of(source.bytes_max, bytes.moved, used),
        };
        source.bytes_max -= moved;
        source.held -= moved;
        // A `spare` of 0 would say that the shard has not reported.
        source.spare = source.spare.min(source.bytes_max.saturating_sub(bytes.kept).max(1));
        // Its largest key may have moved. If not, it claims again.
        self.memory.claims.remove(&from);
        self.memory.kept.remove(&from);
        if let Some(target) = self.shards.get_mut(&to) {
            target.quota.bytes_max += moved;
            target.quota.held += moved;
        }
    }

    /// Divides a new size of the cache in the proportions of the old quotas.
    pub(super) fn scale_slot_quotas(&mut self) {
        self.match_quotas_to_owners();
        let (total, assigned) = (self.cache_bytes(), self.assigned_bytes());
        for of in self.shards.values_mut() {
            of.quota = Quota::new(part_of(total, of.quota.bytes_max, assigned));
        }
    }

    /// Restores the invariant of this module.
    fn match_quotas_to_owners(&mut self) {
        let owners: BTreeSet<ShardId> = owners_of_runs(&self.slots).copied().collect();
        for (shard, of) in &mut self.shards {
            if !owners.contains(shard) {
                of.quota = Quota { spare: of.quota.spare.min(1), ..Quota::new(0) };
                self.memory.claims.remove(shard);
                self.memory.kept.remove(shard);
            } else if of.quota.bytes_max == 0 {
                of.quota = Quota::new(1);
            }
        }
    }

    /// Follows every command.
    pub(super) fn settle_slot_quotas(&mut self) {
        if !self.quotas_follow_slots() || self.slots.is_empty() {
            return;
        }
        self.match_quotas_to_owners();
        let of_node = self.cache_bytes().min(self.eviction.sizes.node_bytes);
        if let Some(owner) = self.sole_owner().and_then(|shard| self.shards.get_mut(&shard)) {
            owner.quota = Quota { bytes_max: of_node, held: of_node, ..owner.quota };
        } else if !self.moves_quotas() && self.active_shards().count() == self.shards.len() {
            self.eviction.budget.gathered_shards = 0;
            self.round_quotas_to_steps();
        }
    }

    /// Shards lend whole steps. Each passes its remainder on to the next, so the sum stays.
    fn round_quotas_to_steps(&mut self) {
        let unassigned = self.cache_bytes().saturating_sub(self.assigned_bytes());
        let added = unassigned / self.shards.len() as u64;
        let [average, step, least] =
            [self.formed.bytes_max, self.quota_step(), self.quota_min()].map(i128::from);
        let mut remainder = 0;
        for of in self.shards.values_mut() {
            let exact = i128::from(of.quota.bytes_max + added) + remainder;
            let rounded = average + (exact - average + step / 2).div_euclid(step) * step;
            remainder = exact - rounded;
            of.quota = Quota::new(rounded.max(least) as u64);
        }
    }
}
