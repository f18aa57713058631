//! What the circuit breakers refuse, and what they must neither refuse nor delay.

use std::sync::Arc;
use std::time::Duration;

use raftcache_admin_model::BreakerState::{self, Closed, HalfOpen, Open};
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::hot_key_config::{HotKeyConfig, Mitigation};
use raftcache_core::types::*;
use tokio::time::{advance, sleep};

use super::fake::*;
use crate::hot_keys::HotSet;
use crate::{Admin, Execute};

const FIVE: [u64; 5] = [1, 2, 3, 4, 5];

fn disconnect(cluster: &Cluster, nodes: &[u64]) {
    *cluster.net.down.lock() = nodes.iter().copied().map(NodeId).collect();
}

fn cluster_state(cluster: &Cluster, node: u64) -> BreakerState {
    cluster.node(node).breakers().cluster.state
}

/// Gives a node two more shards, without slots, whose other replicas are gone.
fn open_cluster_breaker(cluster: &Cluster, node: u64) {
    let lost = Cluster::new(0, &[], None);
    lost.lose_quorum(&[node]);
    for shard in [ShardId(1), ShardId(2)] {
        let group = FakeGroup { node: NodeId(node), shard: Arc::clone(&lost.shard) };
        cluster.node(node).registry().insert(GroupId::of_shard(shard), group);
        cluster.tables[&NodeId(node)].send_modify(|known| {
            let placed = table(1, &[node, 8, 9]).shards[&SHARD].clone();
            Arc::make_mut(known).shards.insert(shard, placed);
        });
        assert_eq!(cluster_state(cluster, node), if shard.0 == 1 { Closed } else { Open });
    }
}

/// Opens a node's breaker for node 2, which must lead.
async fn open_peer_breaker(cluster: &Cluster, node: u64) {
    cluster.tables[&NodeId(node)].send_modify(|known| {
        Arc::make_mut(known).nodes.insert(NodeId(2), Default::default());
    });
    for _ in 0..5 {
        cluster.cut(2, Cut::LoseAnswer);
        // The deadline comes before the retry.
        cluster.node(node).execute(get("a", Consistency::Linearizable, 1)).await.unwrap_err();
    }
    assert_eq!(cluster.node(node).breakers().peers[0].state, Open);
}

/// How long a write takes if node 2 is elected after 700 ms.
async fn failover(cluster: &Cluster, node: u64) -> Duration {
    cluster.lead(None);
    let (began, service) = (now(), cluster.node(node));
    let elect = async {
        sleep(Duration::from_millis(700)).await;
        cluster.lose_quorum(&[]);
        cluster.lead(Some(2));
    };
    tokio::join!(service.execute(set("a", 5_000)), elect).0.unwrap();
    now() - began
}

#[tokio::test(start_paused = true)]
async fn open_breakers_do_not_lengthen_a_failover() {
    // With and without a replica.
    for node in [1, 4] {
        let [closed, open] = [(); 2].map(|()| Cluster::new(4, &[1, 2, 3], Some(2)));
        disconnect(&closed, &[3]);
        let usual = failover(&closed, node).await;
        open_cluster_breaker(&open, node);
        open_peer_breaker(&open, node).await;
        disconnect(&open, &[3]);
        assert_eq!(failover(&open, node).await, usual, "node {node}");
    }
}

#[tokio::test(start_paused = true)]
async fn open_breakers_refuse_nothing_that_a_healthy_shard_serves() {
    for node in [1, 4] {
        for consistency in [None, Some(Consistency::Linearizable), Some(Consistency::Stale)] {
            let cluster = Cluster::new(4, &[1, 2, 3], Some(2));
            open_cluster_breaker(&cluster, node);
            open_peer_breaker(&cluster, node).await;
            disconnect(&cluster, &[1, 3]);
            let began = now();
            let request = consistency.map_or(set("a", 500), |read| get("a", read, 500));
            cluster.node(node).execute(request).await.unwrap();
            assert_eq!(now(), began);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_hears_no_majority_still_finds_a_leader_that_does() {
    for (leader, other) in [(2, 3), (3, 2)] {
        let cluster = Cluster::new(3, &[1, 2, 3, 4, 5, 6], Some(leader));
        cluster.lose_quorum(&[1, other]);
        assert_eq!(cluster_state(&cluster, 1), Open);
        cluster.node(1).execute(set("a", 1)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_clusters_breaker_refuses_at_once_and_only_during_the_outage() {
    let cluster = Cluster::new(5, &FIVE, None);
    disconnect(&cluster, &[3, 4, 5]);
    cluster.lose_quorum(&[1, 2]);
    let began = now();
    let error = cluster.node(1).execute(set("a", 5_000)).await.unwrap_err();
    assert_eq!((error.reason.name(), error.outcome()), ("no_quorum", Outcome::Rejected));
    assert_eq!((cluster_state(&cluster, 1), now(), cluster.frames()), (Open, began, vec![2]));
    cluster.node(1).execute(get("a", Consistency::Stale, 500)).await.unwrap();
    disconnect(&cluster, &[]);
    assert_eq!(cluster_state(&cluster, 1), HalfOpen);
    assert_eq!(failover(&cluster, 1).await, Duration::from_millis(700));
    assert_eq!(cluster_state(&cluster, 1), Closed);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_replica_refuses_at_once_too() {
    let cluster = Cluster::new(4, &[1, 2, 3], None);
    cluster.lose_quorum(&[1]);
    cluster.status.out_of_reach.lock().insert(GROUP);
    let (node, began) = (cluster.node(4), now());
    for down in [&[1, 2, 3][..], &[2, 3]] {
        disconnect(&cluster, down);
        let error = node.execute(set("a", 5_000)).await.unwrap_err();
        assert_eq!((error.reason.name(), now()), ("no_quorum", began));
    }
    node.execute(get("a", Consistency::Stale, 500)).await.unwrap();
    disconnect(&cluster, &[]);
    assert_eq!(cluster_state(&cluster, 4), HalfOpen);
    failover(&cluster, 4).await;
}

/// INV-5.
#[tokio::test(start_paused = true)]
async fn an_open_breaker_never_rejects_a_write_that_may_be_applied() {
    let cluster = Cluster::new(2, &FIVE, None);
    cluster.lose_quorum(&[1, 2]);
    cluster.cut(2, Cut::LoseAnswer);
    assert_eq!(cluster_state(&cluster, 1), Open);
    let error = cluster.node(1).execute(set("a", 2_000)).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown);
}

#[tokio::test(start_paused = true)]
async fn reads_avoid_a_silent_peer_until_a_probe_is_answered() {
    let cluster = Cluster::new(4, &[1, 2, 3], Some(2));
    let (node, read) = (cluster.node(4), || get("a", Consistency::Stale, 500));
    open_peer_breaker(&cluster, 4).await;
    node.execute(read()).await.unwrap();
    assert_eq!(cluster.frames().pop(), Some(3));
    advance(Duration::from_secs(1)).await;
    assert_eq!(node.breakers().peers[0].state, HalfOpen);
    node.execute(read()).await.unwrap();
    assert_eq!(node.breakers().peers[0].state, Closed);
    disconnect(&cluster, &[2]);
    assert_eq!(node.breakers().peers[0].state, Open);
}

#[tokio::test(start_paused = true)]
async fn a_keys_breaker_is_its_limit() {
    let cluster = Cluster::new(1, &[1], Some(1));
    let node = cluster.node(1);
    let states = || Vec::from_iter(node.breakers().keys.iter().map(|key| (key.access, key.state)));
    let config = HotKeyConfig {
        mitigation_strategy: Mitigation::Limit,
        limit_requests_per_second: 10,
        ..HotKeyConfig::default()
    };
    node.hot_keys().publish(HotSet::new(config, &[], &["a".into()]));
    node.execute(set("a", 500)).await.unwrap();
    node.execute(set("a", 500)).await.unwrap();
    node.execute(set("a", 500)).await.unwrap_err();
    assert_eq!(states(), [("write", Open)]);
    advance(Duration::from_millis(150)).await;
    assert_eq!(states(), [("write", HalfOpen)]);
    advance(Duration::from_millis(50)).await;
    assert!(states().is_empty());
}
