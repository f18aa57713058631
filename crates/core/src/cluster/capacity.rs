//! Capacity checks for an operator's orders (docs/adr/0020-quotas.md). Each check returns `None` if the keys fit,
//! and otherwise a message with the figures.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::machine::preview::Move;
use super::table::RoutingTable;
use crate::text::units::size::print_rounded;
use crate::types::limits::DRAIN_RESERVE_SHARE;
use crate::types::{EvictionPolicy, NodeId, ShardId};

/// A node needs at least this many times its data as memory, for the logs and indexes.
const MEMORY_FACTOR_MIN: u64 = 2;
/// A disk tier needs this many times its data, for dead records and old log entries.
const TIER_FACTOR_MIN: u64 = 2;

/// Logical bytes of each shard. A shard that owns slots and is missing in `held` counts as full.
fn bytes_by_shard(table: &RoutingTable, held: &BTreeMap<ShardId, u64>) -> BTreeMap<ShardId, u64> {
    let of = |shard: &ShardId| match held.get(shard) {
        Some(bytes) => *bytes,
        None if table.slots.contains(shard) => table.shards[shard].quota.bytes_max,
        None => 0,
    };
    table.shards.keys().map(|shard| (*shard, of(shard))).collect()
}

/// Whether `bytes` fit the shards that stay.
fn cluster_shortage(table: &RoutingTable, bytes: u64, without: Option<ShardId>) -> Option<String> {
    let stay = table.shards.iter().filter(|(shard, of)| !of.leaves && Some(**shard) != without);
    let each = match without {
        Some(_) => table.shard_bytes_with(stay.clone().map(|(_, of)| of)),
        None => table.formed.bytes_max,
    };
    let stay = stay.count() as u64;
    let budget = stay * each;
    // The controller refuses to remove the last one.
    (bytes > budget && stay > 0).then(|| {
        let (bytes, budget) = (print_rounded(bytes), print_rounded(budget));
        let each = print_rounded(each);
        format!("the keys take {bytes}, and the shards would have {budget} ({stay} of {each})")
    })
}

/// Whether the other shards can hold the keys of `shard`. `held` has the logical bytes of each shard that answered.
pub fn removal_shortage(
    table: &RoutingTable,
    held: &BTreeMap<ShardId, u64>,
    shard: ShardId,
) -> Option<String> {
    table.shards.get(&shard)?;
    let shortage = cluster_shortage(table, bytes_by_shard(table, held).values().sum(), Some(shard));
    shortage.map(|figures| with_silent(table, held, figures))
}

/// Adds a note that the figures may be too high, because some shards did not answer.
fn with_silent(table: &RoutingTable, held: &BTreeMap<ShardId, u64>, figures: String) -> String {
    let is_silent = |shard: &&ShardId| !held.contains_key(shard) && table.slots.contains(shard);
    match table.shards.keys().filter(is_silent).count() {
        0 => figures,
        silent => format!("{figures}; shards that did not answer count as full ({silent})"),
    }
}

/// Whether keys with `slot_bytes` logical bytes per slot fit in addition to `held`. Unlike migrated keys, they must fit
/// their shards' quotas on every node.
pub fn import_shortage(
    table: &RoutingTable,
    held: &BTreeMap<ShardId, u64>,
    slot_bytes: &[u64],
) -> Option<String> {
    let shortage = quota_shortage(table, bytes_by_shard(table, held), slot_bytes);
    shortage.map(|figures| with_silent(table, held, figures))
}

/// The limits under which the shards take `slot_bytes` more logical bytes per slot. Quotas move in whole steps, so they
/// cannot fill a cache to its end. `None` if the quotas are enough, or the keys exceed the cache or a node.
pub fn restore_limits(
    table: &RoutingTable,
    held: &BTreeMap<ShardId, u64>,
    slot_bytes: &[u64],
) -> Option<BTreeMap<ShardId, u64>> {
    // While slots move, nobody knows which shard will get a key.
    if !table.target.is_empty() {
        return None;
    }
    let before = bytes_by_shard(table, held);
    let mut needs = before.clone();
    for (owner, bytes) in table.slots.iter().zip(slot_bytes) {
        needs.entry(*owner).and_modify(|need| *need = need.saturating_add(*bytes));
    }
    // Another policy would evict the keys in the reserve afterwards.
    let reserve = match table.eviction.policy {
        EvictionPolicy::NoEviction => table.formed.bytes_max.div_ceil(DRAIN_RESERVE_SHARE),
        _ => 0,
    };
    let fits = |node: &NodeId| {
        let here =
            table.shards.iter().filter(|(_, of)| of.all().any(|placed| placed.node == *node));
        let excess = |(shard, _): (&ShardId, _)| {
            i128::from(needs[shard]) - i128::from(table.formed.bytes_max + reserve)
        };
        here.map(excess).sum::<i128>() <= 0
    };
    if !table.nodes.keys().all(fits) {
        return None;
    }
    needs.retain(|shard, need| *need > before[shard]);
    if needs.values().any(|need| *need > table.quota_max() + reserve) {
        return None;
    }
    // For eviction ahead of need, and because a leader overestimates the writes in flight.
    needs.values_mut().for_each(|need| *need += table.quota_step() + *need / 64);
    needs.iter().any(|(shard, limit)| *limit > table.shards[shard].quota.bytes_max).then_some(needs)
}

/// Whether `slot_keys` more keys per slot fit each shard's part of the limit in entries. `held` has the keys of each
/// shard that answered; the others count as full.
pub fn entries_shortage(
    table: &RoutingTable,
    held: &BTreeMap<ShardId, u64>,
    slot_keys: &[u64],
) -> Option<String> {
    let mut added: BTreeMap<ShardId, u64> = BTreeMap::new();
    for (owner, keys) in table.slots.iter().zip(slot_keys).filter(|(_, keys)| **keys > 0) {
        let sum = added.entry(*owner).or_default();
        *sum = sum.saturating_add(*keys);
    }
    // An overdrawn shard would evict for keys that fit their own shards.
    let all =
        held.values().chain(added.values()).fold(0, |sum: u64, keys| sum.saturating_add(*keys));
    let most = table.eviction.entries_max;
    let of_cache = (most > 0 && all > most && !added.is_empty())
        .then(|| format!("the cache would have {all} keys, and the limit in entries is {most}"));
    let of_shard = added.into_iter().find_map(|(shard, added)| {
        let most = table.eviction_of(shard).entries_max;
        let keys = held.get(&shard).unwrap_or(&most).saturating_add(added);
        (most > 0 && keys > most).then(|| {
            let figures = format!(
                "{shard} would have {keys} keys, and its part of the limit in entries is {most}"
            );
            with_silent(table, held, figures)
        })
    });
    of_shard.or(of_cache)
}

fn quota_shortage(
    table: &RoutingTable,
    mut needs: BTreeMap<ShardId, u64>,
    slot_bytes: &[u64],
) -> Option<String> {
    let mut growing = Vec::new();
    for (owner, bytes) in table.slots.iter().zip(slot_bytes).filter(|(_, bytes)| **bytes > 0) {
        needs.entry(*owner).and_modify(|need| *need = need.saturating_add(*bytes));
        growing.push(*owner);
    }
    growing.sort_unstable();
    growing.dedup();
    let total = needs.values().fold(0, |sum: u64, need| sum.saturating_add(*need));
    if let Some(shortage) = cluster_shortage(table, total, None).filter(|_| !growing.is_empty()) {
        return Some(shortage);
    }
    growing.retain(|shard| needs[shard] > table.shards[shard].quota.bytes_max);
    let quota_max = table.quota_max();
    if let Some(shard) = growing.iter().find(|shard| needs[shard] > quota_max) {
        let (bytes, most) = (print_rounded(needs[shard]), print_rounded(quota_max));
        return Some(format!("the keys of {shard} take {bytes}, and one shard can grow to {most}"));
    }
    let on_node = |node: NodeId| {
        let here = table.shards.iter().filter(|(_, of)| of.all().any(|placed| placed.node == node));
        let quota = |(shard, _): (&ShardId, _)| {
            needs[shard].max(table.quota_min()).next_multiple_of(table.quota_step())
        };
        let (quotas, budget) =
            (here.map(quota).sum(), table.held_by(node) as u64 * table.formed.bytes_max);
        (quotas > budget).then(|| {
            let (quotas, budget) = (print_rounded(quotas), print_rounded(budget));
            format!("the shards on {node} need quotas of {quotas}, and it has {budget}")
        })
    };
    growing.iter().flat_map(|shard| table.shards[shard].nodes()).find_map(on_node)
}

fn memory_of(table: &RoutingTable, node: NodeId) -> Option<u64> {
    // A weight is the rounded memory limit in MiB, or 1 if that is unknown.
    let rounded = u64::from(table.nodes.get(&node).filter(|info| info.weight > 1)?.weight) << 20;
    Some(table.memory.nodes.get(&node).map_or(rounded, |exact| exact.process_max.max(rounded)))
}

/// Whether `node` can hold its replicas after `moves`. `held` has the logical bytes of each shard, and the part that
/// cannot spill. No reserve is asked for, because an operator cannot override this check.
pub fn replica_shortage(
    table: &RoutingTable,
    moves: &[Move],
    (node, tier_bytes): (NodeId, Option<u64>),
    held: [&BTreeMap<ShardId, u64>; 2],
) -> Option<String> {
    moves.iter().find(|moved| moved.to == node && moved.group.shard().is_some())?;
    let is_here = |shard: &ShardId| {
        let mut own = moves.iter().filter(|moved| moved.group.shard() == Some(*shard));
        match own.rfind(|moved| moved.to == node || moved.from == node) {
            Some(last) => last.to == node,
            None => table.shards.get(shard).is_some_and(|of| of.nodes().contains(&node)),
        }
    };
    let [bytes, unspillable] = held.map(|held| {
        held.iter().filter(|(shard, _)| is_here(shard)).map(|(_, bytes)| bytes).sum::<u64>()
    });
    let exceeds = |what: &str, data: u64, has: Option<u64>| {
        let [data, has] = [data, has.filter(|has| data > *has)?].map(print_rounded);
        Some(format!("{node} would hold {data}, but has about {has} of {what}"))
    };
    let in_memory = if tier_bytes.is_some() { unspillable } else { bytes };
    exceeds("memory", in_memory, memory_of(table, node))
        .or_else(|| exceeds("disk tier", bytes, tier_bytes))
}

/// Whether a node can keep `shard_bytes` of each of its replicas in memory.
pub fn memory_shortage(table: &RoutingTable, node: NodeId, shard_bytes: u64) -> Option<String> {
    let memory = memory_of(table, node)?;
    let data = shard_bytes.saturating_mul(table.held_by(node) as u64);
    let needs = data.saturating_mul(MEMORY_FACTOR_MIN);
    (needs > memory).then(|| {
        let [data, needs, has] = [data, needs, memory].map(print_rounded);
        format!("{node} would hold {data} and need {needs} of memory, but has about {has}")
    })
}

/// Whether a node can hold replicas of `shard_bytes`: in its tier of `tier_bytes`, or without one in memory.
pub fn tier_shortage(
    table: &RoutingTable,
    node: NodeId,
    shard_bytes: u64,
    tier_bytes: Option<u64>,
) -> Option<String> {
    let Some(tier_bytes) = tier_bytes else {
        return memory_shortage(table, node, shard_bytes)
            .map(|figures| format!("{figures}; set its tier.dir"));
    };
    let data = shard_bytes.saturating_mul(table.held_by(node) as u64);
    let needs = data.saturating_mul(TIER_FACTOR_MIN);
    (needs > tier_bytes).then(|| {
        let [data, needs, has] = [data, needs, tier_bytes].map(print_rounded);
        format!(
            "{node} would hold {data} and need a tier of {needs}, but its tier.size_max is {has}"
        )
    })
}

/// How much of `EvictionConfig::shard_memory` each shard uses.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardMemoryUse {
    /// Owner of each slot.
    slots: Vec<ShardId>,
    held: BTreeMap<ShardId, u64>,
    bytes_max: u64,
}

impl ShardMemoryUse {
    /// `held` has the unspillable bytes of each shard that answered; the others count as full. `None` without a limit.
    pub fn new(table: &RoutingTable, held: BTreeMap<ShardId, u64>) -> Option<Self> {
        let bytes_max = table.eviction.shard_memory;
        (bytes_max > 0).then(|| ShardMemoryUse { slots: table.slots.clone(), held, bytes_max })
    }

    fn held_by(&self, shard: ShardId) -> u64 {
        let unknown = || if self.slots.contains(&shard) { self.bytes_max } else { 0 };
        self.held.get(&shard).copied().unwrap_or_else(unknown)
    }

    fn shortage(&self, shard: ShardId, added: u64) -> Option<String> {
        let bytes = self.held_by(shard).saturating_add(added);
        (added > 0 && bytes > self.bytes_max).then(|| {
            let [bytes, most] = [bytes, self.bytes_max].map(print_rounded);
            format!(
                "{shard} could get {bytes} that cannot spill, and its limit is {most} (raftcache eviction set --shard-memory)"
            )
        })
    }

    /// Whether `slot_bytes` more unspillable bytes per slot fit.
    pub fn import_shortage(&self, slot_bytes: &[u64]) -> Option<String> {
        let mut added: BTreeMap<ShardId, u64> = BTreeMap::new();
        for (owner, bytes) in self.slots.iter().zip(slot_bytes) {
            *added.entry(*owner).or_default() += bytes;
        }
        let more = Some(added.values().sum::<u64>()).filter(|bytes| *bytes > 0)?;
        let all = more + added.keys().map(|shard| self.held_by(*shard)).sum::<u64>();
        let of_shard = added.iter().find_map(|(shard, added)| self.shortage(*shard, *added));
        of_shard.or_else(|| self.cache_shortage(all, added.len()))
    }

    fn cache_shortage(&self, bytes: u64, shards: usize) -> Option<String> {
        let most = self.bytes_max.saturating_mul(shards as u64);
        (bytes > most && shards > 0).then(|| {
            let [bytes, most] = [bytes, most].map(print_rounded);
            format!("{bytes} cannot spill, and the shards would have {most} of shard memory")
        })
    }

    /// Whether the shards that stay can take the keys of those that leave.
    pub fn removal_shortage(&self, table: &RoutingTable, shard: ShardId) -> Option<String> {
        let (leave, stay): (Vec<_>, Vec<_>) =
            table.shards.iter().partition(|(id, of)| of.leaves || **id == shard);
        let moved = leave.into_iter().map(|(id, _)| self.held_by(*id)).sum();
        let shortage = if table.level.has_overdrafts() {
            self.cache_shortage(table.shards.keys().map(|id| self.held_by(*id)).sum(), stay.len())
        } else {
            // Without an overdraft, each must fit them all: one slot may hold them.
            stay.into_iter().find_map(|(id, _)| self.shortage(*id, moved))
        };
        shortage.map(|figures| with_silent(table, &self.held, figures))
    }
}
