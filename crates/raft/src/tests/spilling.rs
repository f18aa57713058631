//! Reads, writes and disk faults in a group with cold values.

use std::io::ErrorKind;

use bytes::Bytes;
use raftcache_base::runtime::clock::now;
use raftcache_core::types::Resource;
use raftcache_core::types::*;
use raftcache_storage::metrics::StorageMetrics;
use raftcache_storage::sim_files::ScratchFaults;

use super::lua_scripts::eval;
use crate::shard_group::ShardGroup;
use crate::testing::kit::{get, put, soon};
use crate::testing::spilling::*;

async fn check(group: &ShardGroup, keys: std::ops::Range<usize>, consistency: Consistency) {
    for key in keys.map(|n| n.to_string()) {
        assert!(get(group, &key, consistency).await.unwrap().unwrap() == value_of(&key), "{key}");
    }
}

fn append(key: &'static str) -> Vec<Write> {
    let value = Value { data: "!".into(), kind: ValueKind::Text };
    vec![Command::Append(Append { key: key.into(), value, new_ttl_ms: None }).into()]
}

#[tokio::test(start_paused = true)]
async fn reads_fills_scripts_apply_and_replay_load_cold_values() {
    let (mut cluster, node, leader) = filled(true).await;
    let ask = GetOrFill::new("1".into());
    let answer = leader.get_or_fill(&ask, soon()).await.unwrap();
    assert!(matches!(answer, FillAnswer::Hit(found) if found.value.data == value_of("1")));
    let script = eval("return redis.call('SET', KEYS[1], redis.call('GET', KEYS[1]) .. '!')");
    leader.write(vec![script], soon()).await.unwrap();
    leader.write(append("0"), soon()).await.unwrap();
    check(&leader, 1..KEYS, Consistency::Quorum).await;
    check(&leader, 1..KEYS, Consistency::Lease).await;
    settle(&cluster).await;
    cluster.crash(node).await;
    cluster.start_node(node, true).await.unwrap();
    cluster.leader(&[]).await;
    settle(&cluster).await;
    for group in cluster.groups.values() {
        check(group, 1..KEYS, Consistency::Stale).await;
        for key in ["a", "0"] {
            let found = get(group, key, Consistency::Stale).await.unwrap().unwrap();
            assert!(found == value_of(key) + "!", "{key}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_read_promotes_and_neither_scans_nor_writes_undo_it() {
    let (cluster, _, leader) = filled(false).await;
    for keys in [0..8, 0..8, 8..80, 8..80] {
        check(&leader, keys, Consistency::Lease).await;
    }
    for key in (KEYS..2 * KEYS).map(|n| n.to_string()) {
        put(&leader, &key, &value_of(&key)).await.unwrap();
    }
    settle(&cluster).await;
    let reads = cluster.metrics.of::<StorageMetrics>().tier.reads.get();
    check(&leader, 0..8, Consistency::Lease).await;
    assert_eq!(cluster.metrics.of::<StorageMetrics>().tier.reads.get(), reads);
    assert_eq!(cluster.metrics.of::<StorageMetrics>().tier.promotions.get(), 8);
}

/// INV-1: the slow read keeps the value that it found, although that is overwritten meanwhile.
#[tokio::test(start_paused = true)]
async fn a_slow_disk_delays_only_the_callers_that_need_it() {
    let (cluster, node, leader) = filled(false).await;
    slow_down(&cluster, node);
    let began = now();
    let others = async {
        check(&leader, 99..KEYS, Consistency::Quorum).await;
        put(&leader, "1", "new").await.unwrap();
        assert_eq!(get(&leader, "1", Consistency::Quorum).await, Ok(Some(Bytes::from("new"))));
        assert!(began.elapsed() < LATENCY);
    };
    let (read, write) =
        (check(&leader, 1..2, Consistency::Quorum), leader.write(append("0"), soon()));
    tokio::join!(biased; write, read, others).0.unwrap();
    assert!(began.elapsed() >= LATENCY);
    settle(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_with_a_slow_disk_applies_no_faster_than_it_spills() {
    let (cluster, node, leader) = filled(false).await;
    let follower = cluster.others(node)[0];
    slow_down(&cluster, follower);
    for key in (KEYS..KEYS + 40).map(|n| n.to_string()) {
        put(&leader, &key, &value_of(&key)).await.unwrap();
        assert!(cluster.residencies[&follower].bytes() < BUDGET * 3 / 2, "INV-8");
    }
    settle(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_full_disk_refuses_growth_and_hands_over() {
    let (cluster, node, leader) = filled(false).await;
    let faults = ScratchFaults { writes: Some(ErrorKind::StorageFull), ..ScratchFaults::default() };
    cluster.nodes[&node].files.set_scratch_faults(faults);
    let mut keys = KEYS;
    let error = loop {
        assert!(keys < KEYS + 8, "INV-8");
        match put(&leader, &keys.to_string(), &value_of(&keys.to_string())).await {
            Ok(()) => keys += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(error.reason, Reason::ResourceExhausted { what: Resource::Tier, limit: BUDGET });
    check(&leader, 0..keys, Consistency::Quorum).await;
    let delete = Command::Delete(Delete { key: "a".into(), condition: Condition::Always });
    leader.write(vec![delete.into()], soon()).await.unwrap();
    leader.replica().see_tier_pressure();
    leader.replica().step_aside(&[].into(), soon()).await;
    put(&cluster.leader(&[node]).await.1, "a", &value_of("a")).await.unwrap();
    cluster.nodes[&node].files.set_scratch_faults(ScratchFaults::default());
    settle(&cluster).await;
    leader.replica().see_tier_pressure();
    assert!(!leader.replica().is_reluctant());
}

#[tokio::test(start_paused = true)]
async fn a_failed_read_stops_the_replica_and_is_never_a_miss() {
    for (wal, in_apply) in [(false, false), (false, true), (true, false), (true, true)] {
        let (cluster, node, leader) = filled(wal).await;
        let failing = if in_apply { cluster.others(node)[0] } else { node };
        let faults = ScratchFaults { reads: Some(ErrorKind::Other), ..ScratchFaults::default() };
        cluster.nodes[&failing].files.set_scratch_faults(faults);
        if in_apply {
            leader.write(append("a"), soon()).await.unwrap();
        } else {
            assert_eq!(get(&leader, "0", Consistency::Quorum).await, Err(Reason::Stopping.into()));
        }
        let group = &cluster.groups[&failing];
        cluster.until("it stops", |_| group.replica().progress().role == "stopped").await;
        assert_eq!(get(group, "99", Consistency::Stale).await, Err(Reason::Stopping.into()));
        let is_lost = cluster.lost.subscribe().borrow().contains_key(&group.replica().key());
        assert_eq!(is_lost, !wal, "a durable replica keeps its log");
        check(&cluster.leader(&[failing]).await.1, 0..KEYS, Consistency::Quorum).await;
    }
}
