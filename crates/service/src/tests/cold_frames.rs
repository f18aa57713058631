//! Operations at a leader with a slow or full disk tier, under virtual time.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use raftcache_base::metrics::Metrics;
use raftcache_base::reply_budget::{NodeReplyBudget, is_over_budget};
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::{task, watch};
use raftcache_base::transport::sim::SimNetwork;
use raftcache_base::transport::{FrameKind, Handler, PeerRefusal};
use raftcache_core::types::Resource;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::*;
use raftcache_raft::shard_group::ShardGroup;
use raftcache_raft::testing::kit::{Cluster, GROUP, put};
use raftcache_raft::testing::spilling::{LATENCY, filled, slow_down, value_of};
use raftcache_storage::metrics::StorageMetrics;

use super::fake::{set, table};
use super::forwarded_reads::get_all;
use super::machine_fake::Pair;
use crate::testing::standalone;
use crate::*;

struct ForwardHandler(Service<ShardGroup>);

impl Handler for ForwardHandler {
    fn handle(
        &self,
        from: NodeId,
        group: GroupId,
        _: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        let service = self.0.clone();
        Box::pin(async move { service.handle_forward(from, group, payload).await })
    }
}

/// Returns the leader's node, and the service of a node without a replica.
async fn start() -> (Cluster, NodeId, Service<ShardGroup>) {
    let (cluster, leader, group) = filled(false).await;
    let mut table = table(1, &[leader.0]);
    table.shards.get_mut(&ShardId(0)).unwrap().replicas[0].replica = ReplicaId(leader.0);
    let (network, (_, table)) = (SimNetwork::new(1), watch::channel(Arc::new(table)));
    let [_, origin] = [leader, NodeId(4)].map(|node| {
        let registry = Registry::default();
        if node == leader {
            registry.insert(GROUP, group.clone());
        }
        let parts = standalone(node, registry, table.clone(), Metrics::new());
        let service = Service::new(ServiceParts { transport: network.transport(node), ..parts });
        network.register(node, Arc::new(ForwardHandler(service.clone())));
        service
    });
    (cluster, leader, origin)
}

async fn check(origin: Service<ShardGroup>, keys: Range<usize>) {
    let keys = Vec::from_iter(keys.map(|n| n.to_string()));
    let request = Request { operation: get_all(&keys), ..set("", 30_000) };
    let results = match origin.execute(request).await.unwrap() {
        Response::Multi(results) => results,
        one => vec![one.into_shard()],
    };
    assert_eq!(results.len(), keys.len());
    for (result, key) in results.into_iter().zip(keys) {
        let Ok(ShardAnswer::Read { answer, .. }) = result else { panic!("{key}: {result:?}") };
        assert!(answer.into_found().unwrap().value.data == value_of(&key), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn cold_reads_hold_up_neither_the_frame_nor_the_lane_of_hot_ones() {
    let (cluster, leader, origin) = start().await;
    slow_down(&cluster, leader);
    let read = |keys| task::spawn("read", check(origin.clone(), keys));
    let (began, mut cold) = (now(), vec![read(78..100)]);
    // More than a lane has frames in flight.
    for key in 0..12 {
        cold.push(read(key..key + 1));
        assert_eq!(read(99 - key % 2..100).await.unwrap(), Some(()));
    }
    assert!(began.elapsed() < LATENCY);
    assert!(join_all(cold).await.into_iter().all(|read| read.unwrap().is_some()));
    assert!(began.elapsed() >= LATENCY);
}

#[tokio::test(start_paused = true)]
async fn cold_values_that_overflow_a_frame_are_loaded_once() {
    let (cluster, leader, origin) = start().await;
    check(origin, 0..80).await;
    assert_eq!(cluster.metrics.of::<StorageMetrics>().tier.reads.get(), 80);
    assert_eq!(cluster.residencies[&leader].usage().backstop_loads(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_full_tier_refuses_only_the_writes_of_a_frame_that_add_data() {
    let (pair, leader) = (Pair::new(), usize::from(slot_of(b"k").0 % 2));
    let full = Reason::ResourceExhausted { what: Resource::Tier, limit: 1 };
    pair.groups[leader].state.lock().failures.push(full.clone());
    let delete = Command::Delete(Delete { key: "k".into(), condition: Condition::Always });
    let operations = [Operation::from(delete), set("k", 1_000).operation];
    let results = join_all(operations.map(|operation| pair.ask(1 - leader, operation))).await;
    assert!(results[0].is_ok(), "{results:?}");
    assert_eq!(results[1].as_ref().unwrap_err().reason, full);
    assert_eq!(pair.writes(), 1);
}

/// INV-8. The first round has 16 values.
#[tokio::test(start_paused = true)]
async fn a_long_local_read_stops_loading_when_its_reply_budget_is_used() {
    const BYTES: usize = 512 << 10;
    let (cluster, leader, group) = filled(false).await;
    put(&group, "long", &"x".repeat(BYTES)).await.unwrap();
    cluster.until("spilled", |all| all.residencies[&leader].bytes() < BYTES as u64).await;
    let mut table = table(1, &[leader.0]);
    table.shards.get_mut(&ShardId(0)).unwrap().replicas[0].replica = ReplicaId(leader.0);
    let (registry, (_sender, table)) = (Registry::default(), watch::channel(Arc::new(table)));
    registry.insert(GROUP, group);
    let service = Service::new(standalone(leader, registry, table, Metrics::new()));
    let share = NodeReplyBudget::new(usize::MAX, 1 << 30, &Metrics::new()).share();
    let loads = || {
        cluster.metrics.of::<StorageMetrics>().tier.reads.get()
            + cluster.metrics.of::<StorageMetrics>().tier.shared_reads.get()
    };
    let keys = vec!["long".to_owned(); 40];
    for (fitting, loads_max) in [(2, 16), (40, 40)] {
        let (before, budget) = (loads(), share.budget(fitting * BYTES + BYTES / 2));
        let request = Request { operation: get_all(&keys), budget, ..set("", 30_000) };
        let Response::Multi(results) = service.execute(request).await.unwrap() else {
            panic!("several were asked")
        };
        assert_eq!(results.len(), keys.len());
        assert!(results[..fitting].iter().all(|it| it.as_ref().unwrap().payload_bytes() == BYTES));
        assert!(results[fitting..].iter().all(|it| it.as_ref().is_err_and(is_over_budget)));
        assert!((1..=loads_max).contains(&(loads() - before)), "{}", loads() - before);
    }
}
