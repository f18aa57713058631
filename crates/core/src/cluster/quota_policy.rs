//! What the leader of a shard reports about its quota, and how much it gives up when it holds more than that
//! (docs/adr/0020-quotas.md).
//!
//! The controller moves quota only on these reports (`cluster::machine::quotas`). Nothing here is replicated, so the
//! rules may change between builds.

use std::collections::{BTreeMap, BTreeSet};

use super::machine::{Reconfigure, ReportQuota};
use super::sizing::QuotaClaim;
use super::table::{RoutingTable, ShardPlacement};
use crate::types::{NodeId, ShardId};

/// Added to every reported `spare`, so that 0 in the table means "not reported yet". The controller counts whole steps.
const REPORTED: u64 = 1;
/// Beside its kept keys, a shard has one part in this many of a step that no other shard takes.
const KEPT_MARGIN_SHARE: u64 = 4;

/// How much quota a shard can get without making another shard evict.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Supply {
    None,
    /// A step that another shard may need next. Only a shard whose writes wait for it asks.
    Scarce,
    /// A step that nobody will miss. A shard asks for it ahead of need.
    Plenty,
}

/// The unused memory of each node, by one routing table.
#[derive(Debug, Default)]
pub struct QuotaPool {
    nodes: BTreeMap<NodeId, NodePool>,
}

#[derive(Debug, Default)]
struct NodePool {
    /// Logical bytes that no quota has and no shard has asked for; negative if they exceed the node's budget.
    free: i128,
    /// The shards with the best offers, best first. Two, as a shard cannot take its own.
    offers: Vec<(Supply, ShardId)>,
    /// Shards with a step of quota that their kept keys do not need. Two at most, likewise.
    evicting: Vec<ShardId>,
}

/// What a shard offers. One that has not reported may be empty: it reports as soon as another one asks.
fn offer(table: &RoutingTable, shard: ShardId, placement: &ShardPlacement) -> Supply {
    let quota = placement.quota;
    let above_min = quota.bytes_max.saturating_sub(table.quota_floor(shard));
    let spare = if quota.spare == 0 && !quota.wants { above_min } else { quota.spare };
    match spare.min(above_min) / table.quota_step() {
        _ if table.keeps_quota(shard) => Supply::None,
        0 => Supply::None,
        1 => Supply::Scarce,
        _ => Supply::Plenty,
    }
}

impl QuotaPool {
    pub fn of(table: &RoutingTable) -> Self {
        let mut nodes: BTreeMap<NodeId, NodePool> = BTreeMap::new();
        for (shard, placement) in &table.shards {
            let claimed = placement.quota.bytes_max + asked_for(table, placement);
            let free = i128::from(table.formed.bytes_max) - i128::from(claimed);
            let offer = offer(table, *shard, placement);
            let least = table.quota_min().max(table.kept_quota(*shard));
            let evicts =
                !placement.waits && placement.quota.bytes_max >= least + table.quota_step();
            for node in placement.nodes() {
                let pool = nodes.entry(node).or_default();
                if evicts && pool.evicting.len() < 2 {
                    pool.evicting.push(*shard);
                }
                pool.free += free;
                pool.offers.push((offer, *shard));
                pool.offers.sort_unstable_by(|a, b| b.cmp(a));
                pool.offers.truncate(2);
            }
        }
        QuotaPool { nodes }
    }

    /// What `shard` can get: it needs the step on every one of its nodes.
    pub fn supply(&self, table: &RoutingTable, shard: ShardId) -> Supply {
        let Some(placement) = table.shards.get(&shard).filter(|of| may_grow(table, of)) else {
            return Supply::None;
        };
        let needed = i128::from(table.quota_step() - asked_for(table, placement));
        let on = |node: NodeId| match self.nodes.get(&node) {
            Some(pool) if pool.free >= needed => Supply::Plenty,
            Some(pool) => {
                let mut offers = pool.offers.iter().filter(|(_, of)| *of != shard);
                offers.next().map_or(Supply::None, |(offer, _)| *offer)
            }
            None => Supply::None,
        };
        placement.nodes().into_iter().map(on).min().unwrap_or(Supply::None)
    }

    /// Whether a claim for kept keys can raise the limit of `shard`, even if other shards must evict for it.
    pub fn may_claim(&self, table: &RoutingTable, shard: ShardId) -> bool {
        let Some(placement) = table.shards.get(&shard).filter(|_| table.spares_kept_keys()) else {
            return false;
        };
        let has_step = |node: &NodeId| {
            self.nodes.get(node).is_some_and(|pool| {
                pool.free >= i128::from(table.quota_step() - asked_for(table, placement))
                    || pool.evicting.iter().any(|other| *other != shard)
            })
        };
        let is_pressed = table.usable_quota(shard) < placement.quota.bytes_max;
        let is_alone = table.quotas_follow_slots() && table.sole_owner().is_some();
        is_pressed
            || (!is_alone && may_grow(table, placement) && placement.nodes().iter().all(has_step))
    }
}

/// The step that a shard waits for. Its donor must not take it for free memory, and ask for it back.
fn asked_for(table: &RoutingTable, placement: &ShardPlacement) -> u64 {
    if placement.quota.wants { table.quota_step() } else { 0 }
}

/// Whether a quota is below the largest one. A shard without any gets it only with slots.
pub fn may_grow(table: &RoutingTable, placement: &ShardPlacement) -> bool {
    let quota = placement.quota.bytes_max;
    (quota > 0 || !table.quotas_follow_slots()) && quota + table.quota_step() <= table.quota_max()
}

/// A shard's memory as its leader sees it, logical bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Demand {
    /// Bytes held, plus those of the writes that wait for quota.
    pub bytes: u64,
    /// Bytes that the shard does not serve yet: staged by migrations, or in large entries in flight.
    pub staged_bytes: u64,
    /// It has evicted since it last had a step free.
    pub evicts: bool,
    /// Its unused bytes do not swing with writes: its quota has just changed, or it is idle.
    pub is_steady: bool,
}

/// What the leader of `shard` has to report; `None` if the table shows it.
pub fn report_due(
    table: &RoutingTable,
    shard: ShardId,
    supply: Supply,
    demand: Demand,
) -> Option<ReportQuota> {
    let placement = table.shards.get(&shard)?;
    let (quota, step) = (placement.quota, table.quota_step());
    let is_short = demand.bytes + step > quota.bytes_max;
    // Without a supply the controller takes the step from a larger shard, which may have to evict for it.
    let asks = match supply {
        Supply::Plenty => true,
        Supply::Scarce => demand.evicts || demand.bytes > quota.bytes_max,
        Supply::None => demand.evicts && may_grow(table, placement),
    };
    let wants = is_short && asks;
    let keeps = (demand.bytes + demand.staged_bytes).max(table.quota_min());
    let unused = quota.bytes_max.saturating_sub(keeps);
    let (steps, shown) = (unused / step, quota.spare / step);
    let offers = match quota.spare {
        // A cluster in which no shard is nearly full reports nothing.
        0 => table.wants_memory(),
        _ if steps <= shown => steps < shown,
        _ => demand.is_steady || unused >= unused_to_offer(shown + 1, step),
    };
    // A smaller quota is confirmed at once: the limit follows as far as it can without evicting, and see `excess`.
    (wants != quota.wants || !quota.is_in_force() || offers).then_some(ReportQuota {
        shard,
        generation: placement.generation,
        bytes_max: quota.bytes_max,
        wants,
        spare: steps * step + REPORTED,
    })
}

/// The unused bytes from which a shard under writes offers `steps` steps. They include half a step more, so that a
/// shard at the border of a step does not report with every write.
fn unused_to_offer(steps: u64, step_bytes: u64) -> u64 {
    steps * step_bytes + step_bytes / 2
}

/// The logical bytes at or below which `report_due` makes a shard offer a further step; `None` if it has none to give.
pub fn next_offer_at(table: &RoutingTable, shard: ShardId) -> Option<u64> {
    let quota = table.shards.get(&shard).filter(|_| !table.keeps_quota(shard))?.quota;
    let step = table.quota_step();
    let keeps = table.quota_floor(shard).max(table.claim_of(shard).write_bytes);
    // With a step on offer already, the quota is missing on another node.
    let may_offer = quota.spare < step;
    let bytes = table.usable_quota(shard).checked_sub(unused_to_offer(1, step))?;
    (may_offer && bytes >= keeps).then_some(bytes)
}

/// What the leader of `shard` has to claim; `None` if the table shows it. Its keys need a quota of `key_bytes`, and its
/// waiting write one of `write_bytes`. The policy protects `kept_bytes` of these keys.
pub fn claim_due(
    table: &RoutingTable,
    shard: ShardId,
    key_bytes: u64,
    write_bytes: u64,
    kept_bytes: u64,
) -> Option<Reconfigure> {
    let placement = table.shards.get(&shard).filter(|of| of.level.has_large_keys())?;
    let (generation, step) = (placement.generation, table.quota_step());
    let above =
        |bytes: u64, least: u64| if bytes > least { bytes.next_multiple_of(step) } else { 0 };
    let claim = QuotaClaim {
        key_bytes: above(key_bytes, table.quota_min()),
        // A single step needs no claim.
        write_bytes: above(write_bytes, placement.quota.bytes_max + step),
    };
    let kept_bytes = match table.spares_kept_keys() {
        true => {
            above(kept_bytes + step / KEPT_MARGIN_SHARE, table.quota_min()).min(claim.key_bytes)
        }
        false => 0,
    };
    match kept_bytes {
        _ if (claim, kept_bytes) == (table.claim_of(shard), table.kept_quota(shard)) => None,
        0 => Some(Reconfigure::Claim { shard, generation, claim }),
        _ => Some(Reconfigure::KeptClaim { shard, generation, claim, kept_bytes }),
    }
}

/// A limit of the cache, of which each shard has a part.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CacheLimit {
    /// Logical bytes. A shard's part is its quota.
    Size,
    Entries,
    /// Logical bytes that cannot spill to the disk tier.
    ShardMemory,
}

impl CacheLimit {
    /// The limit of a cache of so many shards; 0 for none.
    pub fn of_cache(self, table: &RoutingTable, shards: usize) -> u64 {
        match self {
            CacheLimit::Size => table.formed.bytes_max.saturating_mul(shards as u64),
            CacheLimit::Entries => table.eviction.entries_max,
            CacheLimit::ShardMemory => table.eviction.shard_memory.saturating_mul(shards as u64),
        }
    }

    fn parts(self, table: &RoutingTable) -> BTreeMap<ShardId, u64> {
        let mut slots: BTreeMap<ShardId, usize> = BTreeMap::new();
        for run in table.slots.chunk_by(|owner, next| owner == next) {
            *slots.entry(run[0]).or_default() += run.len();
        }
        let part = |shard: &ShardId| match self {
            CacheLimit::Size => table.shards[shard].quota.bytes_max,
            CacheLimit::Entries => {
                table.eviction.share(slots.get(shard).copied().unwrap_or(0)).entries_max
            }
            CacheLimit::ShardMemory => table.eviction.shard_memory,
        };
        table.shards.keys().map(|shard| (*shard, part(shard))).collect()
    }
}

/// How much `shard` has to evict of what it holds above its part of `limit`. `held` has the amount of every shard that
/// answered, `evicting` the shards that evict.
///
/// Moves leave a shard above its part. It stays there as long as the cluster has room for all keys and no other shard
/// needs the memory.
pub fn excess(
    table: &RoutingTable,
    limit: CacheLimit,
    shard: ShardId,
    held: &BTreeMap<ShardId, u64>,
    evicting: &BTreeSet<ShardId>,
) -> u64 {
    let all: Vec<ShardId> = table.shards.keys().copied().collect();
    let (most, parts) = (limit.of_cache(table, all.len()), limit.parts(table));
    let Some(placement) = table.shards.get(&shard).filter(|_| most > 0) else { return 0 };
    let amount = |shard: &ShardId| held.get(shard).copied().unwrap_or(0);
    let above = |shard: &ShardId| amount(shard).saturating_sub(parts[shard]);
    // Each of these shards that is above its part gives up the same share of that.
    let share = |shards: &[ShardId], budget: u64| {
        let excess = shards.iter().map(amount).sum::<u64>().saturating_sub(budget);
        let all_above = shards.iter().map(above).sum::<u64>().max(1);
        let share = u128::from(above(&shard)) * u128::from(excess.min(all_above));
        share.div_ceil(all_above.into()) as u64
    };
    if limit == CacheLimit::Entries {
        // The parts are rounded down, and no node has a limit in entries.
        let fits = all.iter().map(amount).sum::<u64>() <= most;
        return if fits { 0 } else { share(&all, parts.values().sum()) };
    }
    let on_node = |node: NodeId| {
        let here = table.shards.iter().filter(|(_, of)| of.all().any(|placed| placed.node == node));
        let here: Vec<ShardId> = here.map(|(shard, _)| *shard).collect();
        let is_needed = here.iter().any(|other| *other != shard && evicting.contains(other));
        // Shards that evict stay a little below their quotas.
        let slack = if limit == CacheLimit::Size { table.quota_step() } else { 0 };
        if is_needed {
            share(&here, limit.of_cache(table, here.len()).saturating_sub(slack))
        } else {
            0
        }
    };
    placement.nodes().into_iter().map(on_node).fold(share(&all, most), u64::max)
}
