use std::cell::Cell;
use std::future::ready;

use raftcache_core::cluster::table::{ReplicaPlacement, ShardPlacement};
use raftcache_core::types::Generation;

use super::*;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// One shard, whose replicas have the ids of their nodes.
fn table() -> RoutingTable {
    let replicas = NODES.map(|node| ReplicaPlacement { replica: ReplicaId(node.0), node });
    let placement = ShardPlacement::new(Generation(1), 1 << 20, 7, replicas.to_vec());
    RoutingTable { shards: [(ShardId(0), placement)].into(), ..RoutingTable::default() }
}

/// A report whose replica has applied one entry for each key.
fn report(replica: u64, keys: u64) -> KeyReport {
    let replica = ReplicaKeys {
        shard: Some(ShardId(0)),
        replica: ReplicaId(replica),
        applied_index: keys,
        databases: vec![(0, KeyCount { keys, ..KeyCount::default() })],
    };
    KeyReport { replicas: vec![replica], key_events: KeyEvents::default() }
}

#[tokio::test(start_paused = true)]
async fn the_newest_placed_replica_counts_and_a_dead_shard_keeps_its_keys() {
    let (census, table) = (KeyCensus::default(), table());
    for (answers, keys) in [
        ([Some((1, 5)), Some((2, 7)), Some((3, 6))], 7),
        ([Some((1, 8)), None, Some((99, 50))], 8),
        ([None; 3], 8),
    ] {
        let ask = |node: NodeId, _| {
            ready(answers[node.0 as usize - 1].map(|(replica, keys)| report(replica, keys)))
        };
        assert_eq!(census.count(&table, NODES.to_vec(), ask).await.databases[&0].keys, keys);
    }
}

#[tokio::test(start_paused = true)]
async fn a_hundred_callers_share_two_rounds_and_one_wait_for_a_hung_peer() {
    let (census, table, calls, began) = (KeyCensus::default(), table(), Cell::new(0), now());
    let ask = |node: NodeId, deadline| {
        calls.set(calls.get() + 1);
        async move {
            if node == NodeId(3) {
                tokio::time::sleep_until(deadline).await;
                return None;
            }
            Some(report(node.0, 1))
        }
    };
    join_all((0..100).map(|_| census.count(&table, NODES.to_vec(), ask))).await;
    assert_eq!((calls.take(), now() - began), (3 + 2, PEER_TIMEOUT));
    tokio::time::advance(SKIPPED_FOR).await;
    census.count(&table, NODES.to_vec(), ask).await;
    assert_eq!(calls.get(), 3);
}

#[test]
fn events_keep_growing_when_a_node_restarts() {
    let mut known = KnownKeys::default();
    for (node, count) in [(1, 10), (2, 100), (1, 12), (2, 3)] {
        known.add_events(NodeId(node), [count; 5]);
    }
    assert_eq!(known.events, [115; 5]);
}

#[test]
fn the_average_ttl_is_weighted_by_the_keys_that_have_one() {
    let mut count = KeyCount { keys: 10, keys_with_ttl: 2, ttl_average_ms: 1_000 };
    count.add(KeyCount { keys: 5, keys_with_ttl: 1, ttl_average_ms: 4_000 });
    assert_eq!(count, KeyCount { keys: 15, keys_with_ttl: 3, ttl_average_ms: 2_000 });
}
