//! Capacity checks for an operator's orders (docs/adr/0016-quotas.md). Each function returns `None` if the keys fit,
//! and otherwise a message with the figures.

use std::collections::BTreeMap;

use super::table::RoutingTable;
use crate::types::limits::QUOTA_FACTOR_MAX;
use crate::types::units::size::print_rounded;
use crate::types::{NodeId, ShardId};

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
    let stay = stay.count() as u64;
    let budget = stay * table.formed.bytes_max;
    // The controller refuses to remove the last one.
    (bytes > budget && stay > 0).then(|| {
        let (bytes, budget) = (print_rounded(bytes), print_rounded(budget));
        let each = print_rounded(table.formed.bytes_max);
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
    added.into_iter().find_map(|(shard, added)| {
        let most = table.eviction_of(shard).entries_max;
        let keys = held.get(&shard).unwrap_or(&most).saturating_add(added);
        (most > 0 && keys > most).then(|| {
            let figures = format!(
                "{shard} would have {keys} keys, and its part of the limit in entries is {most}"
            );
            with_silent(table, held, figures)
        })
    })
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
    let quota_max = QUOTA_FACTOR_MAX * table.formed.bytes_max;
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
