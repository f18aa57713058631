//! Forwarded reads of a leader with a slow disk tier, under virtual time.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use raftcache_core::types::*;

use super::fake::{set, table};
use super::forwarded_reads::get_all;
use crate::metrics::Metrics;
use crate::raft::shard_group::ShardGroup;
use crate::raft::tests::kit::{Cluster, GROUP};
use crate::raft::tests::spilling::{LATENCY, filled, slow_down, value_of};
use crate::runtime::clock::now;
use crate::runtime::{task, watch};
use crate::service::testing::standalone;
use crate::service::*;
use crate::transport::sim::SimNetwork;
use crate::transport::{FrameKind, Handler, PeerRefusal};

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
async fn start(level: Level) -> (Cluster, NodeId, Service<ShardGroup>) {
    let (cluster, leader, group) = filled(false).await;
    let mut table = table(1, &[leader.0]);
    table.level = level;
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
    let (cluster, leader, origin) = start(Level::TWO).await;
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
async fn cold_values_that_overflow_a_frame_are_loaded_once_at_both_levels() {
    for level in [Level::ONE, Level::TWO] {
        let (cluster, leader, origin) = start(level).await;
        check(origin, 0..80).await;
        assert_eq!(cluster.metrics.tier.reads.get(), 80);
        assert_eq!(cluster.residencies[&leader].usage().backstop_loads(), 0);
    }
}
