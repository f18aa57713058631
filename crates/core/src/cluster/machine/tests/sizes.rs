//! `maxmemory`, the limits on requests, claims and pressure.

use super::*;
use crate::cluster::capacity::removal_shortage;
use crate::cluster::eviction_config::EvictionChange;
use crate::cluster::machine::tests::moves::settle;
use crate::cluster::quota_policy::{QuotaPool, claim_due};
use crate::cluster::sizing::{NodeMemory, QuotaClaim};
use crate::cluster::table::RoutingTable;
use crate::cluster::table_record;
use crate::codec::cluster_record::{decode_command, encode_command};
use crate::testing::mutant::{Safeguard, disable};
use crate::types::{EvictionPolicy, RequestLimits, SizeLimits};

const MIB: u64 = 1 << 20;

pub(super) fn offer(node: u64, maxmemory_mib: u64, pressure: u8) -> ClusterCommand {
    let (maxmemory, request_bytes) = (maxmemory_mib * MIB, (maxmemory_mib * MIB / 8) as u32);
    let memory = NodeMemory {
        process_max: 0,
        maxmemory,
        value_bytes: request_bytes,
        request_bytes,
        pressure,
    };
    let report = Reconfigure::NodeMemory { node: NodeId(node), incarnation: 1, memory };
    decode_command(encode_command(&ClusterCommand::Reconfigure(report))).unwrap()
}

fn join(cluster: &mut Cluster, node: u64, maxmemory_mib: u64) {
    let ClusterCommand::RegisterNode(old) = register(node, 1) else { panic!("no registration") };
    let level = cluster.machine.table().level.max(Level::THREE);
    cluster.done(ClusterCommand::RegisterNode(RegisterNode { level, ..old }));
    cluster.done(offer(node, maxmemory_mib, 0));
}

/// Six shards of 16 MiB, so that a step is 1 MiB.
fn founded(policy: EvictionPolicy) -> Cluster {
    let (mut cluster, level) = (Cluster::default(), policy.level().max(Level::THREE));
    let eviction = EvictionConfig { policy, maxmemory: 600 * MIB, ..EvictionConfig::default() };
    cluster.done(ClusterCommand::Form(Form { level, eviction, ..form(3, 6, 3) }));
    for (node, maxmemory_mib) in [(1, 600), (2, 300), (3, 96)] {
        join(&mut cluster, node, maxmemory_mib);
    }
    cluster
}

/// Every shard confirms its quota, and has `spare_mib` unused. A shard without any wants more.
fn confirm(cluster: &mut Cluster, spare_mib: u64) {
    for shard in (0..6).map(ShardId) {
        let (generation, wants, spare) = (Generation(1), spare_mib == 0, spare_mib * MIB + 1);
        cluster.done(ClusterCommand::ReportQuota(ReportQuota {
            shard,
            generation,
            bytes_max: 0,
            wants,
            spare,
        }));
        let held: u64 = cluster.machine.table().shards.values().map(|of| of.quota.held).sum();
        assert!(held <= 96 * MIB, "INV-8");
    }
}

fn claim(cluster: &mut Cluster, shard: u16, key_mib: u64, write_mib: u64) {
    let claim = QuotaClaim { key_bytes: key_mib * MIB, write_bytes: write_mib * MIB };
    let (shard, generation) = (ShardId(shard), Generation(1));
    cluster.done(ClusterCommand::Reconfigure(Reconfigure::Claim { shard, generation, claim }));
}

fn usable_mib(cluster: &Cluster, shard: u16) -> u64 {
    cluster.machine.table().usable_quota(ShardId(shard)) / MIB
}

#[test]
fn the_smallest_founder_decides_and_a_joining_node_lowers_only_the_requests() {
    let mut cluster = founded(EvictionPolicy::Lru);
    let first = cluster.machine.table().shards[&ShardId(0)].clone();
    let sizes = SizeLimits { node_bytes: 96 * MIB, value_bytes: 12 << 20, request_bytes: 12 << 20 };
    assert_eq!((first.bytes_max, first.genesis.eviction.sizes), (16 * MIB, sizes));
    join(&mut cluster, 4, 1);
    let table = cluster.machine.table();
    assert_eq!((table.eviction.maxmemory, table.formed.bytes_max), (96 * MIB, 16 * MIB));
    assert_eq!(table.request_limits().request_bytes, RequestLimits::SMALL.request_bytes);
    let stored = (table.eviction_of(ShardId(0)).sizes, table.request_limits().reply_bytes);
    assert_eq!(stored, (sizes, 12 << 20), "stored elements can still be popped");
    settle(&mut cluster);
    cluster.done(ClusterCommand::ChangeNode(ChangeNode {
        node: NodeId(4),
        change: NodeChange::Drain,
    }));
    settle(&mut cluster);
    assert_eq!(cluster.machine.table().request_limits().request_bytes, 12 << 20);
    cluster.done(offer(3, 192, 0));
    let table = cluster.machine.table();
    let step =
        table.next_eviction_step(table.eviction_of(ShardId(0)), first.genesis.eviction.into(), 0);
    assert_eq!(step.map(|step| step.sizes.request_bytes), Some(24 << 20));
}

#[test]
fn on_more_nodes_neither_a_larger_size_nor_a_new_shard_lowers_a_limit() {
    let mut cluster = founded(EvictionPolicy::Lru);
    (4..=6).for_each(|node| join(&mut cluster, node, 96));
    settle(&mut cluster);
    for shard_mib in [21, 32] {
        let change = EvictionChange { shard_bytes: Some(shard_mib * MIB), ..Default::default() };
        let command = Order::SetEviction(change).command(&cluster.machine.table());
        cluster.done(command);
        let eviction = cluster.machine.table().eviction;
        assert_eq!([eviction.maxmemory, eviction.sizes.node_bytes], [96 * MIB; 2]);
    }
    cluster.done(ClusterCommand::ChangeShards(ChangeShards::Add { shards: 7 }));
    assert_eq!(cluster.machine.table().formed.bytes_max, 6 * 32 * MIB / 7);
}

#[test]
fn an_upgraded_cluster_keeps_its_size_and_its_shards_get_the_limits_at_level_3() {
    let mut cluster = Cluster::formed(3, 6);
    for level in [Level::TWO, Level::THREE] {
        assert!(matches!(cluster.apply(offer(1, 96, 0)), ClusterReply::Invalid { .. }));
        assert_eq!(cluster.machine.table().eviction, EvictionConfig::default());
        let stores = cluster.machine.table().stores();
        cluster.done(ClusterCommand::SetLevel(SetClusterLevel::new(level, stores)));
    }
    (1..=3).for_each(|node| cluster.done(offer(node, 96, 0)));
    let (shard, generation) = (ShardId(0), Generation(1));
    assert_eq!(cluster.machine.table().eviction_of(shard).sizes, SizeLimits::NONE);
    cluster.done(ClusterCommand::ReportLevel(ReportLevel {
        shard,
        generation,
        level: Level::THREE,
    }));
    cluster.done(ClusterCommand::ChangeShards(ChangeShards::Add { shards: 8 }));
    let wanted = cluster.machine.table().eviction_of(shard);
    assert_eq!((wanted.shard_bytes, wanted.sizes.request_bytes), (MIB, 12 << 20));
}

#[test]
fn more_or_fewer_shards_share_the_same_memory() {
    let mut cluster = founded(EvictionPolicy::Lru);
    let held = (0..6).map(|shard| (ShardId(shard), 15 * MIB)).collect();
    assert_eq!(removal_shortage(&cluster.machine.table(), &held, ShardId(0)), None);
    cluster.done(ClusterCommand::ChangeShards(ChangeShards::Add { shards: 8 }));
    assert_eq!([0, 7].map(|shard| usable_mib(&cluster, shard)), [12, 12]);
    let too_many = cluster.apply(ClusterCommand::ChangeShards(ChangeShards::Add { shards: 97 }));
    assert!(matches!(too_many, ClusterReply::Invalid { .. }));
    for shard in [6, 7].map(ShardId) {
        cluster.done(ClusterCommand::ChangeShards(ChangeShards::Remove(shard)));
    }
    assert_eq!(usable_mib(&cluster, 0), 16);
}

#[test]
fn a_key_outranks_fairness_and_yields_only_to_a_newer_key() {
    let mut cluster = founded(EvictionPolicy::Lru);
    claim(&mut cluster, 0, 78, 0);
    for _ in 0..20 {
        confirm(&mut cluster, 0);
        assert!(usable_mib(&cluster, 0) >= 78);
    }
    assert_eq!(usable_mib(&cluster, 0), 81, "its small keys get an equal part of the rest");
    assert!(cluster.machine.table().shards.values().all(|of| of.quota.is_in_force()), "they rest");
    for (key_mib, left_mib) in [(10, 78), (30, 58)] {
        claim(&mut cluster, 1, key_mib, 0);
        (0..3).for_each(|_| confirm(&mut cluster, 0));
        assert_eq!([0, 1].map(|shard| usable_mib(&cluster, shard)), [left_mib, key_mib]);
    }
    let restored = ClusterMachine::decode_snapshot(&cluster.machine.encode_snapshot()).unwrap();
    assert_eq!(restored, cluster.machine);
}

#[test]
fn under_noeviction_a_write_gets_unused_quota_whole_and_no_other() {
    let mut cluster = founded(EvictionPolicy::NoEviction);
    confirm(&mut cluster, 4);
    claim(&mut cluster, 0, 50, 60);
    confirm(&mut cluster, 0);
    cluster.done(offer(1, 600, 8));
    assert_eq!([0, 1].map(|shard| usable_mib(&cluster, shard)), [36, 12]);
}

#[test]
fn pressure_lowers_quotas_by_half_at_most_and_spares_the_largest_key() {
    let mut cluster = founded(EvictionPolicy::Lru);
    claim(&mut cluster, 1, 10, 0);
    for (pressure, usable) in [(2, [14, 14]), (200, [8, 10]), (0, [16, 16])] {
        cluster.done(offer(1, 600, pressure));
        assert_eq!([0, 1].map(|shard| usable_mib(&cluster, shard)), usable);
        let prevents =
            |mib: u64| cluster.machine.table().pressure_prevents(&[(ShardId(0), mib << 20)].into());
        assert_eq!([8, 17].map(prevents), [false, pressure > 0], "a restore's reservation");
    }
}

/// A shard's leader reports so many MiB of kept keys and of its largest cache entry. The donors confirm.
fn keep(cluster: &mut Cluster, shard: u16, kept_mib: u64, entry_mib: u64) {
    let (table, kept) = (cluster.machine.table(), kept_mib * MIB);
    let claim = claim_due(&table, ShardId(shard), kept + (entry_mib + 1) * MIB, 0, kept).unwrap();
    cluster.done(decode_command(encode_command(&ClusterCommand::Reconfigure(claim))).unwrap());
    (0..4).for_each(|_| confirm(cluster, 0));
}

#[test]
fn kept_keys_take_the_quota_of_cache_entries_and_lose_none() {
    for is_guarded in [true, false] {
        let _off = (!is_guarded).then(|| disable(Safeguard::KeptQuotaStays));
        let mut cluster = founded(EvictionPolicy::VolatileCacheLru);
        keep(&mut cluster, 0, 0, 40);
        keep(&mut cluster, 1, 60, 0);
        assert!(usable_mib(&cluster, 1) >= 61, "the large cache entry gives way");
        keep(&mut cluster, 2, 50, 0);
        cluster.done(offer(1, 600, 8));
        assert_eq!(usable_mib(&cluster, 1) >= 61, is_guarded);
        let table = cluster.machine.table();
        let may_claim = QuotaPool::of(&table).may_claim(&table, ShardId(2));
        assert!(!is_guarded || (usable_mib(&cluster, 2) == 27 && !may_claim));
        let encoded = table_record::encode(&*table, Some(&table));
        let decoded: RoutingTable = table_record::decode(&encoded, "table", |of| Some(of)).unwrap();
        assert_eq!(decoded.memory, table.memory);
    }
}
