//! Quotas while slots gather and spread.

use super::sizes::offer;
use super::*;
use crate::cluster::eviction_config::EvictionChange;
use crate::cluster::slot_layout::{LayoutChange, LayoutReason};
use crate::codec::cluster_record::{decode_command, encode_command};
use crate::types::{SLOTS, Slot, SlotSet};

const MAXMEMORY: u64 = 96 << 20;
const HOME: ShardId = ShardId(0);
const SPREAD: Order = Order::ChangeLayout(LayoutChange::Spread(LayoutReason::Load));

fn quotas(cluster: &Cluster) -> Vec<u64> {
    cluster.machine.table().shards.values().map(|of| of.quota.bytes_max).collect()
}

/// Gives an order, and runs its migrations. After each, the quotas fit the node and hold their keys.
fn perform(cluster: &mut Cluster, order: Order, slot_bytes: fn(Slot) -> u64) {
    cluster.done(order.command(&cluster.machine.table()));
    let bytes_of = |slots: &SlotSet| slots.iter().map(slot_bytes).sum::<u64>();
    loop {
        let table = cluster.machine.table();
        let next = table.shards.keys().find_map(|from| Some((*from, table.next_slots(*from)?)));
        let Some((from, (to, among))) = next else { return };
        let slots: SlotSet = among.iter().take(2_000).collect();
        let moved = bytes_of(&slots);
        let bytes = SourceBytes { moved, kept: bytes_of(&table.owned_by(from)) - moved };
        cluster.done(ClusterCommand::StartMigration(StartMigration { from, to, slots, driver: 1 }));
        let migration = cluster.machine.table().last_migration;
        let commit = ClusterCommand::Reconfigure(Reconfigure::CommitSlots { migration, bytes });
        cluster.done(decode_command(encode_command(&commit)).unwrap());
        let table = cluster.machine.table();
        cluster.done(commit);
        assert!(cluster.machine.table() == table, "a repeat moves no quota");
        assert!(quotas(cluster).iter().sum::<u64>() <= table.eviction.maxmemory, "INV-8");
        for shard in [from, to] {
            assert!(table.usable_quota(shard) >= bytes_of(&table.owned_by(shard)), "{shard}");
            cluster.done(ClusterCommand::EndMigration(EndMigration { migration, shard }));
        }
    }
}

fn gathered() -> Cluster {
    let (mut cluster, level) = (Cluster::default(), Level::MAX);
    let eviction = EvictionConfig { maxmemory: MAXMEMORY, ..EvictionConfig::default() };
    cluster.done(ClusterCommand::Form(Form { level, eviction, ..form(3, 6, 3) }));
    for node in 1..=3 {
        let ClusterCommand::RegisterNode(old) = register(node, 1) else {
            panic!("no registration")
        };
        cluster.done(ClusterCommand::RegisterNode(RegisterNode { level, ..old }));
        cluster.done(offer(node, MAXMEMORY >> 20, 0));
    }
    perform(&mut cluster, Order::ChangeLayout(LayoutChange::Gather), |_| 5_000);
    assert_eq!(quotas(&cluster), [MAXMEMORY, 0, 0, 0, 0, 0]);
    cluster
}

fn assert_spread(cluster: &Cluster) {
    let table = cluster.machine.table();
    assert!(!table.quotas_follow_slots());
    let total = table.formed.bytes_max * table.shards.len() as u64;
    assert_eq!(quotas(cluster).iter().sum::<u64>(), total);
    for (shard, of) in &table.shards {
        let part = MAXMEMORY * table.slot_count(*shard) as u64 / u64::from(SLOTS);
        assert!(of.quota.bytes_max.abs_diff(part) <= table.quota_step(), "{:?}", quotas(cluster));
    }
}

#[test]
fn quotas_and_budgets_gather_and_return() {
    let mut cluster = gathered();
    let table = cluster.machine.table();
    assert!(table.active_shards().eq([HOME]));
    assert_eq!([HOME, ShardId(1)].map(|shard| table.local_shares(shard)), [6, 0]);
    assert_eq!(table.eviction_of(HOME).budget.scale(100), 600);
    let (replayed, _) =
        table.limits_for_replay(HOME, table.shards[&HOME].replicas[0].replica).unwrap();
    assert_eq!(replayed.budget.scale(100), 100, "INV-5: a replay refuses the same writes");
    perform(&mut cluster, SPREAD, |_| 5_000);
    assert_spread(&cluster);
    assert_eq!(cluster.machine.table().eviction_of(HOME).budget, replayed.budget);
}

#[test]
fn a_large_slot_takes_its_quota_out_of_a_full_cache() {
    let mut cluster = gathered();
    perform(&mut cluster, SPREAD, |slot| 2_048 + if slot.0 % 4_096 == 7 { 16 << 20 } else { 0 });
    assert_eq!(quotas(&cluster).iter().sum::<u64>(), MAXMEMORY);
}

#[test]
fn a_new_size_and_a_merge_leave_the_shard_its_whole_node() {
    let mut cluster = gathered();
    let half = EvictionChange { shard_bytes: Some(MAXMEMORY / 12), ..EvictionChange::default() };
    perform(&mut cluster, Order::SetEviction(half), |_| 0);
    assert_eq!(quotas(&cluster), [MAXMEMORY / 2, 0, 0, 0, 0, 0]);
    perform(&mut cluster, Order::ChangeLayout(LayoutChange::Merge), |_| 0);
    assert_eq!(quotas(&cluster), [MAXMEMORY / 2]);
    let table = cluster.machine.table();
    assert_eq!((table.eviction_of(HOME).budget.slots, table.local_shares(HOME)), (SLOTS, 6));
}

#[test]
fn an_operators_change_of_gathered_shards_divides_the_quota_by_slots() {
    let removals = [HOME, ShardId(3)].map(ChangeShards::Remove);
    for change in removals.into_iter().chain([ChangeShards::Add { shards: 7 }]) {
        let mut cluster = gathered();
        perform(&mut cluster, Order::ChangeShards(change), |_| 6_000);
        assert_spread(&cluster);
    }
}
