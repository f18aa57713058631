//! One shard on three nodes, and a fourth node without a replica. The feed's frames have their own network, so a test can
//! cut Raft alone.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::watch;
use raftcache_base::transport::sim::SimNetwork;
use raftcache_base::transport::{FrameKind, Handler, PeerRefusal};
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::limits::FEED_LEASE_MS;
use raftcache_core::types::{Expiry, GroupId, NodeId, ReplicaId};
use raftcache_raft::settings::RaftSettings;
use raftcache_raft::shard_group::ShardGroup;
use raftcache_raft::testing::kit::{Cluster, GROUP, put, set};

use super::*;
use crate::feed::FeedHub;
use crate::testing::standalone;
use crate::tests::fake::table;
use crate::{Registry, Service, ServiceParts};

struct FeedHandler(Arc<FeedHub>);

impl Handler for FeedHandler {
    fn handle(
        &self,
        _: NodeId,
        group: GroupId,
        _: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        Box::pin(Arc::clone(&self.0).handle(group, payload))
    }
}

async fn start() -> (Cluster, BTreeMap<NodeId, Service<ShardGroup>>) {
    let cluster = Cluster::start(RaftSettings::default(), 16 << 20).await;
    cluster.leader(&[]).await;
    let mut table = table(1, &[1, 2, 3]);
    for placed in table.shards.values_mut().flat_map(|shard| &mut shard.replicas) {
        placed.replica = ReplicaId(placed.node.0);
    }
    let (network, (_, table)) = (SimNetwork::new(1), watch::channel(Arc::new(table)));
    let mut services = BTreeMap::new();
    for node in (1..=4).map(NodeId) {
        let registry = Registry::default();
        if let Some(group) = cluster.groups.get(&node) {
            registry.insert(GROUP, group.clone());
        }
        let parts = standalone(node, registry, table.clone(), Metrics::new());
        let service = Service::new(ServiceParts { transport: network.transport(node), ..parts });
        network.register(node, Arc::new(FeedHandler(service.feed_hub())));
        services.insert(node, service);
    }
    (cluster, services)
}

/// etcd#15271 and #17247: a partitioned replica neither repeats nor withholds events.
#[tokio::test(start_paused = true)]
async fn watches_at_all_nodes_continue_when_the_leader_is_cut_off() {
    let (cluster, services) = start().await;
    let (filter, mut watches) = (prefix("k", Detail::Values), Vec::new());
    for service in services.values() {
        watches.push(open(service, filter.clone(), WatchStart::Now).await);
    }
    let (old, leader) = cluster.leader(&[]).await;
    put(&leader, "k", "1").await.unwrap();
    cluster.isolate(old);
    let (_, leader) = cluster.leader(&[old]).await;
    put(&leader, "k", "2").await.unwrap();
    for watch in &mut watches {
        assert_eq!(drain(watch).await, ["set k=1", "set k=2"]);
    }
    let mut resumed = open(&services[&old], filter, WatchStart::Cursor(watches[3].cursor())).await;
    put(&leader, "k", "3").await.unwrap();
    assert_eq!(drain(&mut resumed).await, ["set k=3"]);
}

#[tokio::test(start_paused = true)]
async fn a_shard_without_a_quorum_shows_no_progress() {
    let (cluster, services) = start().await;
    let service = &services[&cluster.leader(&[]).await.0];
    let mut watch = open(service, Filter::default(), WatchStart::Now).await;
    cluster.network.partition(&[&[NodeId(1)], &[NodeId(2)], &[NodeId(3)]]);
    assert!(timeout_at(soon(), drain(&mut watch)).await.is_err());
    let options = WatchOptions::new(Filter::default(), WatchStart::Now);
    assert!(service.watch(options, now(), soon()).await.err().unwrap().retryable());
    cluster.network.heal();
    put(&cluster.leader(&[]).await.1, "k", "1").await.unwrap();
    assert_eq!(drain(&mut watch).await, ["set k"]);
}

fn ending_on_outage(start: WatchStart) -> WatchOptions {
    WatchOptions { ends_on_outage: true, ..WatchOptions::new(Filter::default(), start) }
}

/// The reason that ends the watch, and the whole seconds until then.
async fn end_of(watch: &mut FeedWatch) -> (&'static str, u64) {
    let began = now();
    loop {
        let update = timeout_at(began + Duration::from_secs(60), watch.next()).await;
        if let Err(error) = update.expect("the watch ends") {
            assert!(error.retryable(), "{error}");
            return (error.reason.name(), (now() - began).as_secs());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_ends_the_watches_of_clients_and_a_failover_does_not() {
    let (cluster, services) = start().await;
    let mut watches = Vec::new();
    for service in services.values() {
        let watch = service.watch(ending_on_outage(WatchStart::Now), now(), soon());
        watches.push(watch.await.unwrap());
    }
    let (old, _) = cluster.leader(&[]).await;
    cluster.isolate(old);
    put(&cluster.leader(&[old]).await.1, "k", "1").await.unwrap();
    for watch in &mut watches {
        assert_eq!(drain(watch).await, ["set k"]);
    }

    cluster.network.partition(&[&[NodeId(1)], &[NodeId(2)], &[NodeId(3)]]);
    let ends = futures_util::future::join_all(watches.iter_mut().map(end_of)).await;
    assert!(ends[..3].iter().all(|end| matches!(end, ("no_quorum", ..4))), "{ends:?}");
    // This node has no replica, and still reaches all of them.
    assert_eq!(ends[3], ("no_leader", 10));
    let (service, deadline) = (&services[&NodeId(1)], now() + Duration::from_secs(60));
    let refused = service.watch(ending_on_outage(WatchStart::Now), now(), deadline).await;
    assert_eq!(refused.err().unwrap().reason.name(), "no_quorum");
    assert!(deadline - now() > Duration::from_secs(58));

    cluster.network.heal();
    put(&cluster.leader(&[]).await.1, "l", "1").await.unwrap();
    let resumed = ending_on_outage(WatchStart::Cursor(watches[0].cursor()));
    assert_eq!(drain(&mut service.watch(resumed, now(), soon()).await.unwrap()).await, ["set l"]);
}

#[tokio::test(start_paused = true)]
async fn followers_serve_records_that_the_leader_lacks() {
    let (cluster, services) = start().await;
    let (node, leader) = cluster.leader(&[]).await;
    let cursor = open(&services[&node], Filter::default(), WatchStart::Now).await.cursor();
    put(&leader, "k", &"v".repeat(64 << 10)).await.unwrap();
    cluster.wait_equal().await;
    leader.resize_ring(1024);
    put(&leader, "l", "1").await.unwrap();
    let mut watch = open(&services[&node], Filter::default(), WatchStart::Cursor(cursor)).await;
    assert_eq!(drain(&mut watch).await, ["set k", "set l"]);
}

#[tokio::test(start_paused = true)]
async fn an_idle_shard_reports_many_expiries_within_a_second() {
    let (cluster, services) = start().await;
    let (_, leader) = cluster.leader(&[]).await;
    for batch in 0..8 {
        let write = |number| set(&format!("{batch}:{number}"), "", Expiry::AfterMs(2_000));
        leader.write((0..1_000).map(write).collect(), soon()).await.unwrap();
    }
    let (deadline, mut expired) = (now() + Duration::from_secs(3), 0);
    let mut watch = open(&services[&NodeId(2)], Filter::default(), WatchStart::Now).await;
    while expired < 8_000 {
        let update = timeout_at(deadline, watch.next()).await.expect("in virtual time");
        if let WatchUpdate::Changes(events) = update.unwrap() {
            assert!(events.iter().all(|event| describe(event).unwrap().starts_with("expire ")));
            expired += events.len();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_shard_records_only_while_it_is_watched() {
    let (cluster, services) = start().await;
    let (node, leader) = cluster.leader(&[]).await;
    let is_recording = || leader.replica().with_machine(Machine::is_recording);
    assert!(!is_recording());
    let mut watch = open(&services[&node], Filter::default(), WatchStart::Now).await;
    let beyond_lease = Duration::from_millis(FEED_LEASE_MS + 5_000);
    tokio::time::sleep(beyond_lease).await;
    put(&leader, "k", "1").await.unwrap();
    assert_eq!(drain(&mut watch).await, ["set k"]);
    drop(watch);
    tokio::time::sleep(beyond_lease).await;
    assert!(!is_recording());
}

#[tokio::test(start_paused = true)]
async fn a_cursor_of_an_idle_shard_resumes_at_any_node_after_a_failover() {
    let (cluster, services) = start().await;
    let (old, _) = cluster.leader(&[]).await;
    let cursor = open(&services[&old], Filter::default(), WatchStart::Now).await.cursor();
    tokio::time::sleep(Duration::from_secs(30)).await;
    cluster.isolate(old);
    put(&cluster.leader(&[old]).await.1, "k", "1").await.unwrap();
    for service in services.values() {
        let mut watch = open(service, Filter::default(), WatchStart::Cursor(cursor.clone())).await;
        assert_eq!(drain(&mut watch).await, ["set k"]);
    }
}
