//! `core::capacity` on tables of the controller's machine.

use std::collections::BTreeMap;

use crate::cluster::capacity::{
    ShardMemoryUse, entries_shortage, import_shortage, removal_shortage, replica_shortage,
    tier_shortage,
};
use crate::cluster::machine::preview::Move;
use crate::cluster::machine::tests::Cluster;
use crate::cluster::machine::{ChangeShards, ClusterCommand};
use crate::cluster::table::RoutingTable;
use crate::types::{GroupId, Level, NodeId, SLOTS, ShardId};

const MIB: u64 = 1 << 20;

fn held(bytes: &[u64]) -> BTreeMap<ShardId, u64> {
    (0..).map(ShardId).zip(bytes.iter().copied()).collect()
}

/// So many bytes in the first slot of each shard.
fn slot_bytes(table: &RoutingTable, bytes: &[u64]) -> Vec<u64> {
    let mut slots = vec![0; usize::from(SLOTS)];
    for (shard, bytes) in held(bytes) {
        slots[table.slots.iter().position(|owner| *owner == shard).unwrap()] = bytes;
    }
    slots
}

#[test]
fn a_shard_may_go_if_the_others_hold_all_keys_together() {
    let mut cluster = Cluster::formed(3, 4);
    let table = cluster.machine.table();
    assert_eq!(removal_shortage(&table, &held(&[3 * MIB, 0, 0, 0]), ShardId(0)), None);
    let shortage = removal_shortage(&table, &held(&[3 * MIB, MIB, 0, 0]), ShardId(3));
    assert_eq!(shortage.unwrap(), "the keys take 4MiB, and the shards would have 3MiB (3 of 1MiB)");
    let silent = removal_shortage(&table, &held(&[MIB / 2]), ShardId(0)).unwrap();
    assert!(silent.ends_with("shards that did not answer count as full (3)"), "{silent}");

    cluster.done(ClusterCommand::ChangeShards(ChangeShards::Remove(ShardId(3))));
    let (table, keys) = (cluster.machine.table(), held(&[3 * MIB, 0, 0, 0]));
    assert_eq!(removal_shortage(&table, &keys, ShardId(3)), None, "ordered again");
    assert!(removal_shortage(&table, &keys, ShardId(2)).is_some(), "one leaves already");
}

#[test]
fn imported_keys_need_the_cluster_their_shard_and_its_nodes() {
    let table = Cluster::formed(3, 6).machine.table();
    let shortage =
        |now: &[u64], more: &[u64]| import_shortage(&table, &held(now), &slot_bytes(&table, more));
    let empty = [0; 6];
    assert_eq!(shortage(&empty, &[MIB; 6]), None, "a full cluster into an equal one");
    assert_eq!(shortage(&empty, &[4 * MIB, MIB]), None);
    assert_eq!(shortage(&[2 * MIB; 6], &[]), None, "nothing is written");
    for (now, more, text) in [
        (
            &[MIB / 2; 6],
            &[4 * MIB][..],
            "the keys take 7MiB, and the shards would have 6MiB (6 of 1MiB)",
        ),
        (&empty, &[5 * MIB], "the keys of shard 0 take 5MiB, and one shard can grow to 4MiB"),
        (&empty, &[3 * MIB, 3 * MIB], "the shards on node 1 need quotas of 7MiB, and it has 6MiB"),
    ] {
        assert_eq!(shortage(now, more).as_deref(), Some(text));
    }
}

#[test]
fn imported_keys_must_fit_the_limit_in_entries() {
    let mut table = RoutingTable::clone(&Cluster::formed(3, 1).machine.table());
    assert_eq!(entries_shortage(&table, &held(&[4]), &[u64::MAX; 2]), None, "no limit");
    table.eviction.entries_max = 10;
    assert_eq!(entries_shortage(&table, &held(&[4]), &[3, 3]), None);
    assert_eq!(entries_shortage(&table, &held(&[40]), &[0]), None, "nothing is added");
    assert!(entries_shortage(&table, &held(&[5]), &[3, 3]).is_some());
    assert!(entries_shortage(&table, &held(&[]), &[1]).is_some());
}

#[test]
fn imports_and_removals_must_fit_the_shard_memory() {
    let mut table = RoutingTable::clone(&Cluster::formed(3, 3).machine.table());
    assert_eq!(ShardMemoryUse::new(&table, held(&[])), None);
    (table.eviction.shard_memory, table.level) = (10, Level::TWO);
    let used = |bytes: &[u64]| ShardMemoryUse::new(&table, held(bytes)).unwrap();
    assert_eq!(used(&[4, 11, 0]).import_shortage(&slot_bytes(&table, &[6])), None);
    assert!(used(&[4]).import_shortage(&slot_bytes(&table, &[7])).is_some());
    assert_eq!(used(&[4, 6, 0]).removal_shortage(&table, ShardId(0)), None);
    assert!(used(&[4, 7, 0]).removal_shortage(&table, ShardId(0)).is_some());
    assert!(used(&[1, 1]).removal_shortage(&table, ShardId(0)).unwrap().contains("did not answer"));
}

#[test]
fn a_node_needs_a_tier_or_the_memory_for_its_shards() {
    let mut table = RoutingTable::clone(&Cluster::formed(3, 2).machine.table());
    table.nodes.values_mut().for_each(|node| node.weight = 16);
    let shortage = |mib, tier| tier_shortage(&table, NodeId(1), mib * MIB, tier);
    assert_eq!((shortage(4, None), shortage(100, Some(400 * MIB))), (None, None));
    assert!(shortage(5, None).unwrap().ends_with("set its tier.dir"));
    assert!(shortage(101, Some(400 * MIB)).unwrap().ends_with("tier.size_max is 400MiB"));
}

#[test]
fn overdrafts_count_against_the_whole_cache() {
    let mut table = RoutingTable::clone(&Cluster::formed(3, 3).machine.table());
    (table.eviction.shard_memory, table.eviction.entries_max, table.level) = (10, 30, Level::THREE);
    let used = |bytes: &[u64]| ShardMemoryUse::new(&table, held(bytes)).unwrap();
    assert_eq!(used(&[10, 10, 0]).removal_shortage(&table, ShardId(0)), None);
    assert!(used(&[10, 10, 1]).removal_shortage(&table, ShardId(0)).is_some());
    for (added, fits) in [(5, true), (6, false)] {
        let added = slot_bytes(&table, &[added]);
        assert_eq!(used(&[0, 25, 0]).import_shortage(&added).is_none(), fits);
        assert_eq!(entries_shortage(&table, &held(&[0, 25, 0]), &added).is_none(), fits);
    }
}

#[test]
fn a_node_must_hold_the_replicas_that_move_to_it() {
    let mut table = RoutingTable::clone(&Cluster::formed(4, 1).machine.table());
    table.nodes.values_mut().for_each(|node| node.weight = 16);
    let placed = table.shards[&ShardId(0)].nodes();
    let to = *table.nodes.keys().find(|node| !placed.contains(node)).unwrap();
    let moves = [Move { group: GroupId::of_shard(ShardId(0)), from: *placed.first().unwrap(), to }];
    let shortage = |node, mib: u64, tier| {
        replica_shortage(&table, &moves, (node, tier), [&held(&[mib * MIB]), &held(&[MIB])])
    };
    assert_eq!((shortage(to, 16, None), shortage(to, 40, Some(40 * MIB))), (None, None));
    assert!(shortage(to, 17, None).unwrap().ends_with("17MiB, but has about 16MiB of memory"));
    assert!(shortage(to, 41, Some(40 * MIB)).unwrap().ends_with("40MiB of disk tier"));
    assert_eq!(shortage(*placed.last().unwrap(), 99, None), None, "it gets nothing");
}
