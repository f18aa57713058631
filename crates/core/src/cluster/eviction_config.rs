//! The cluster's eviction policy and limits, and each shard's part of them.
//!
//! The controller records a change (`machine::reconfigure`). Each shard's leader then logs `SetEviction` and reports it.

mod settings_encoding;

use serde::{Deserialize, Serialize};

use super::table::{RoutingTable, ShardPlacement};
use crate::types::{
    BudgetShare, EvictionPolicy, Level, NodeId, Overdraft, ReplicaId, RequestLimits, RoutingEpoch,
    SLOTS, SetEviction, ShardId, SizeLimits,
};

/// Largest limit in entries.
pub const ENTRIES_MAX: u64 = 1_000_000_000_000;
/// Largest average quota of a shard, logical bytes.
pub const SHARD_BYTES_MAX: u64 = 1 << 40;
/// Smallest `shard_memory` other than 0.
pub const SHARD_MEMORY_MIN: u64 = 256 * 1024;
/// Keys that one log entry may evict for a lower limit: the group does nothing else meanwhile.
const EVICTED_MAX: u64 = 4096;
/// Most `LostLimits` of a shard.
const LOST_LIMITS_MAX: usize = 8;

/// The settings of the whole cache, or in `Genesis` of one shard. The size is `Formed::bytes_max`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EvictionConfig {
    pub policy: EvictionPolicy,
    /// 0 for no limit.
    pub entries_max: u64,
    /// See `SetEviction::shard_memory`. Every shard has the same: it is not lent as a quota is.
    pub shard_memory: u64,
    /// The routing epoch of the last change, also of the size; 0 if there was none. Invariant: at most the table's.
    pub epoch: RoutingEpoch,
    /// The logical bytes of one node, from which the size follows when the shards change; 0 if the size is fixed.
    /// Invariant: 0 below level 3.
    pub maxmemory: u64,
    /// Derived by the controller. Invariant: `NONE` below level 3.
    pub sizes: SizeLimits,
    /// Derived by the controller. Invariant: `NONE` below level 4.
    pub budget: BudgetShare,
}

/// An operator's change. `None` keeps a setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "settings_encoding::ChangeRecord", into = "settings_encoding::ChangeRecord")]
pub struct EvictionChange {
    pub policy: Option<EvictionPolicy>,
    pub entries_max: Option<u64>,
    /// The average quota, logical bytes.
    pub shard_bytes: Option<u64>,
    pub shard_memory: Option<u64>,
    /// The `maxmemory` of which `shard_bytes` is a replica's part. Needs level 3.
    pub maxmemory: Option<u64>,
}

/// The limits that lost generations of a shard began with.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LostLimits {
    /// Their replicas have lower ids, and those of later generations do not.
    below: ReplicaId,
    /// With the limit in bytes; `None` once they are forgotten.
    limits: Option<(EvictionConfig, u64)>,
}

impl ShardPlacement {
    /// `Genesis::previous` of the next generation, whose replica ids begin at `next`.
    pub(super) fn lost_limits(&self, next: ReplicaId) -> Vec<LostLimits> {
        let mut all = self.genesis.previous.clone();
        let limits = Some((self.genesis.eviction, self.bytes_max));
        all.pop_if(|last| last.limits == limits);
        all.push(LostLimits { below: next, limits });
        if all.len() > LOST_LIMITS_MAX {
            all.remove(0);
            all[0].limits = None;
        }
        all
    }
}

impl EvictionConfig {
    /// A level without the policy evicts any key, so a cluster that shall protect keys must not form at it.
    pub fn may_form_at(self, level: Level) -> bool {
        level >= self.policy.level() || !self.policy.protects_keys()
    }

    /// Without the fields that `level` does not have.
    pub fn at(self, level: Level) -> Self {
        let budget = if level.has_budget_shares() { self.budget } else { BudgetShare::NONE };
        match level.has_node_sizes() {
            true => EvictionConfig { budget, ..self },
            false => EvictionConfig { maxmemory: 0, sizes: SizeLimits::NONE, budget, ..self },
        }
    }

    /// The logical bytes that a full shard of this size must keep in memory.
    pub fn memory_bytes_of(self, shard_bytes: u64) -> u64 {
        if self.shard_memory == 0 { shard_bytes } else { shard_bytes.min(self.shard_memory) }
    }

    /// The part of a shard with so many slots. One without slots has no limit, so that its first keys are not evicted.
    pub fn share(self, slots: usize) -> Self {
        let scaled = self.entries_max.saturating_mul(slots as u64);
        EvictionConfig { entries_max: (scaled / u64::from(SLOTS)).max(scaled.min(1)), ..self }
    }
}

impl From<EvictionConfig> for SetEviction {
    fn from(config: EvictionConfig) -> Self {
        let EvictionConfig { policy, entries_max, shard_memory, epoch, sizes, budget, .. } = config;
        SetEviction {
            budget,
            sizes,
            policy,
            entries_max,
            shard_memory,
            epoch,
            shard_bytes: 0,
            overdraft: Overdraft::NONE,
        }
    }
}

impl RoutingTable {
    /// The limits on one request. A reply has the shards' limit, because it may hold what a larger request has stored.
    #[inline]
    pub fn request_limits(&self) -> RequestLimits {
        let (value_bytes, request_bytes) = (self.memory.value_bytes, self.memory.request_bytes);
        let current = SizeLimits { node_bytes: 0, value_bytes, request_bytes }.request_limits();
        let reply_bytes = current.reply_bytes.max(self.eviction.sizes.request_bytes as usize);
        RequestLimits { reply_bytes, ..current }.at(self.level)
    }

    /// Every shard logs a `SetEviction` of at least this epoch. That also fences the code of older libraries.
    pub fn settings_epoch(&self) -> RoutingEpoch {
        self.eviction.epoch.max(self.libraries.epoch)
    }

    /// The settings with which a group of so many slots begins.
    pub(super) fn first_eviction(&self, slots: usize) -> EvictionConfig {
        let budget = self.eviction.budget.with_slots(slots);
        EvictionConfig { budget, ..self.eviction.share(slots) }.at(self.level)
    }

    /// The settings that `shard` shall have. Slots that move count for both of their shards.
    pub fn eviction_of(&self, shard: ShardId) -> SetEviction {
        let planned = self.slots_involving(shard, &self.target);
        // Writers would fill the entries of slots that have yet to gather.
        let slots =
            if self.quotas_follow_slots() { self.slots_involving(shard, &[]) } else { planned };
        let budget = self.eviction.budget.with_slots(planned);
        let level = self.shards.get(&shard).map_or(self.level, |of| of.level);
        let share =
            SetEviction::from(EvictionConfig { budget, ..self.eviction.share(slots) }.at(level));
        SetEviction { epoch: self.epoch, shard_bytes: self.formed.bytes_max, ..share }
    }

    /// Counts the slots that a shard owns, sends, receives, or has in `target`.
    fn slots_involving(&self, shard: ShardId, target: &[ShardId]) -> usize {
        if target.is_empty() && self.migrations.is_empty() {
            return self.slot_count(shard);
        }
        let has =
            |(slot, owner): (usize, &ShardId)| *owner == shard || target.get(slot) == Some(&shard);
        let mut involved: Vec<bool> = self.slots.iter().enumerate().map(has).collect();
        let moves = self.migrations.values().filter(|of| of.from == shard || of.to == shard);
        for slot in moves.flat_map(|of| of.slots.iter()) {
            if let Some(involved) = involved.get_mut(usize::from(slot.0)) {
                *involved = true;
            }
        }
        involved.into_iter().filter(|involved| *involved).count()
    }

    /// The next command for a shard of `keys` keys that has `applied` and shall have `wanted`; `None` if it is done, or
    /// has followed a newer table.
    pub fn next_eviction_step(
        &self,
        wanted: SetEviction,
        applied: SetEviction,
        keys: u64,
    ) -> Option<SetEviction> {
        // Equal settings of an older epoch are logged again: a later leader may still have a table from in between.
        let is_done = applied.epoch >= self.settings_epoch()
            && (applied.policy, applied.entries_max) == (wanted.policy, wanted.entries_max)
            && applied.shard_memory == wanted.shard_memory
            && [SizeLimits::NONE, applied.sizes].contains(&wanted.sizes)
            && [BudgetShare::NONE, applied.budget].contains(&wanted.budget)
            && applied.overdraft.entries <= wanted.overdraft.entries
            && applied.overdraft.memory <= wanted.overdraft.memory
            && [0, wanted.shard_bytes].contains(&applied.shard_bytes);
        if is_done || applied.epoch > wanted.epoch {
            return None;
        }
        // From the limit too: protected keys stay above it.
        let limit_of = |settings: SetEviction| match settings.entries_max {
            0 => u64::MAX,
            part => part.saturating_add(settings.overdraft.entries),
        };
        let least = keys.min(limit_of(applied)).saturating_sub(EVICTED_MAX);
        if least <= limit_of(wanted) {
            return Some(wanted);
        }
        let overdraft = Overdraft { entries: 0, ..wanted.overdraft };
        Some(SetEviction { entries_max: least, overdraft, ..wanted })
    }

    /// The change that a shard has `applied`, if a forced controller began with a table from before it. A shard knows
    /// only its part of the limit in entries, so that is left out.
    pub fn forgotten_eviction(&self, applied: SetEviction) -> Option<EvictionChange> {
        let is_later = self.eviction.epoch < applied.epoch && applied.epoch <= self.epoch;
        let is_other_size = ![0, self.formed.bytes_max].contains(&applied.shard_bytes);
        let change = EvictionChange {
            policy: (applied.policy != self.eviction.policy).then_some(applied.policy),
            entries_max: None,
            maxmemory: None,
            shard_bytes: is_other_size.then_some(applied.shard_bytes),
            shard_memory: Some(applied.shard_memory)
                .filter(|bytes| *bytes != self.eviction.shard_memory),
        };
        (self.lineage() > 0 && is_later && change != EvictionChange::default()).then_some(change)
    }

    /// The settings and the limit in bytes under which a replica's log is replayed from its start, so that it refuses
    /// the same writes again (INV-5). `None` if they are forgotten.
    pub fn limits_for_replay(
        &self,
        shard: ShardId,
        replica: ReplicaId,
    ) -> Option<(EvictionConfig, u64)> {
        let may_have_refused = self.eviction != EvictionConfig::default()
            || (self.lineage() > 0 && self.level.has_eviction_settings());
        if !may_have_refused {
            // Without a limit, replay evicts nothing that the replica may have kept.
            return Some((EvictionConfig::default(), u64::MAX));
        }
        let placement = self.shards.get(&shard)?;
        match placement.genesis.previous.iter().find(|lost| replica < lost.below) {
            Some(lost) => lost.limits,
            None => Some((placement.genesis.eviction, placement.bytes_max)),
        }
    }

    /// Most logical bytes that one migration should take. Protected keys or a smaller size can leave a shard with
    /// more than a target may stage.
    pub fn migration_bytes_max(&self) -> u64 {
        if self.quotas_follow_slots() {
            // A node holds these bytes twice, and no quota counts the copy.
            return self.quota_min();
        }
        let is_default = self.eviction.at(Level::TWO) == EvictionConfig::default();
        if is_default { u64::MAX } else { self.formed.bytes_max }
    }

    /// Shards that have not yet applied the change of `epoch`. An empty one applies it before it receives slots.
    pub fn shards_before_eviction(
        &self,
        epoch: RoutingEpoch,
    ) -> impl Iterator<Item = ShardId> + '_ {
        self.active_shards().filter(move |shard| self.shards[shard].eviction_epoch < epoch)
    }

    /// A node's `maxmemory`: the quotas of its replicas add up to no more.
    pub fn budget_of(&self, node: NodeId) -> u64 {
        self.formed.bytes_max.saturating_mul(self.held_by(node) as u64).max(self.eviction.maxmemory)
    }
}
