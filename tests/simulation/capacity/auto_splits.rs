//! Automatic shards in nearly full or busy caches (docs/adr/0016-shards.md).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::random::Random;
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::machine::{Order, TransferLeader};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{EvictionPolicy, GroupId, NodeId, ShardId};
use raftcache_service::hot_keys::ProcessLoad;
use raftcache_service::metrics::ServiceMetrics;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::dataset::{Dataset, FAST_WRITERS};
use super::{plan, try_seeds};
use crate::book::Book;
use crate::cluster::Cluster;
use crate::plan::Plan;
use crate::run::{Clients, formed, heals, simulate, started};

const MAXMEMORY: u64 = 8 << 20;
/// With its key, an entry takes about a thousandth of `MAXMEMORY`.
const VALUE_BYTES: u64 = 8_304;
/// Twice `cluster.split_after`: a split that was due would have begun.
const NO_SPLIT_WINDOW: Duration = Duration::from_secs(40);

fn automatic(plan: Plan, split_size: u64) -> Plan {
    Plan { shards: 1, maxmemory: MAXMEMORY, split_size: Some(split_size), ..plan }
}

fn dataset(
    cluster: &Arc<Cluster>,
    book: &Arc<Book>,
    count: usize,
    prefix: impl Fn(usize) -> String,
) -> Dataset {
    let keys = (0..count).map(|at| Bytes::from(format!("{}-{at}", prefix(at))));
    Dataset::of_keys(cluster, book, (Vec::new(), keys.collect()), VALUE_BYTES)
}

async fn table_where(
    cluster: &Cluster,
    holds: impl Fn(&RoutingTable) -> bool,
) -> Arc<RoutingTable> {
    let until = now() + Duration::from_secs(120);
    loop {
        let table = cluster.table().unwrap();
        if holds(&table) {
            return table;
        }
        assert!(now() < until, "liveness: {:?}, {:?}", table.balancing, table.shards);
        sleep(Duration::from_millis(2)).await;
    }
}

async fn split_into(cluster: &Cluster, shards: usize) -> Arc<RoutingTable> {
    table_where(cluster, |table| table.shards.len() >= shards && !table.balancing.is_splitting)
        .await
}

/// Writers take the cache from 90 to 96 % as the first split begins.
async fn split_by_size(seed: u64) -> Result<Vec<String>, String> {
    let eviction =
        if seed.is_multiple_of(3) { EvictionPolicy::NoEviction } else { EvictionPolicy::Lru };
    let plan = automatic(Plan { eviction, ..Plan::steady(seed, 1) }, MAXMEMORY / 3);
    let (cluster, book) = (started(plan).await?, Book::new());
    let (shard, node) = (ShardId(0), NodeId(3));
    let pin = Order::TransferLeader(TransferLeader { shard, node });
    let service = cluster.life(1).unwrap().service.clone();
    let first = service.order(pin, now() + Duration::from_secs(30)).await.unwrap();
    assert_eq!((first.shards.len(), first.shards[&shard].quota.bytes_max), (1, MAXMEMORY));

    let dataset = dataset(&cluster, &book, 960, |_| "plain".to_owned());
    dataset.insert(0..900, FAST_WRITERS).await?;
    table_where(&cluster, |table| table.balancing.is_splitting).await;
    dataset.insert(900..960, FAST_WRITERS).await?;
    split_into(&cluster, 3).await;
    sleep(NO_SPLIT_WINDOW).await;
    dataset.verify("two automatic splits").await?;

    let table = cluster.table().unwrap();
    assert_eq!(table.shards.len(), 3, "the splits end");
    assert!(table.shards.values().map(|of| of.quota.bytes_max).sum::<u64>() <= MAXMEMORY);
    assert!(table.shards[&shard].is_leader_pinned);
    assert_eq!(cluster.leader_of(GroupId::of_shard(shard)), Some(node.0));
    Ok(book.close(&cluster.plan).0)
}

#[test]
fn a_split_of_a_nearly_full_cache_adds_no_quota_and_evicts_nothing() {
    try_seeds(split_by_size);
}

/// The split stalls after one migration. Writers then offer the new shard its whole quota, which would take the nodes
/// to 1.3 times `MAXMEMORY`.
async fn overfill_a_split(cluster: Arc<Cluster>) {
    let node = NodeId(cluster.leader_of(GroupId::CONTROLLER).unwrap() % 3 + 1);
    let pin = Order::TransferLeader(TransferLeader { shard: ShardId(0), node });
    let service = cluster.life(1).unwrap().service.clone();
    service.order(pin, now() + Duration::from_secs(30)).await.unwrap();
    let book = Book::new();
    let old = dataset(&cluster, &book, 950, |_| "plain".to_owned());
    old.insert(0..950, FAST_WRITERS).await.unwrap();
    table_where(&cluster, |table| table.balancing.is_splitting).await;
    let table = table_where(&cluster, |table| table.slots.contains(&ShardId(1))).await;
    cluster.network.set_filter(Box::new(|_, _, kind| kind != FrameKind::Control));

    let keys = (0..).map(|at| Bytes::from(format!("new-{at}")));
    let moved = keys.filter(|key| table.owner(slot_of(key)) == Some(ShardId(1))).take(400);
    let new = Dataset::of_keys(&cluster, &book, (Vec::new(), moved.collect()), VALUE_BYTES);
    new.offer(Duration::from_secs(2), &CancellationToken::new()).await;
    assert!(cluster.table().unwrap().slots == table.slots, "the split stalls");
    let replicas = service.status().replicas;
    let held: u64 =
        replicas.iter().filter(|of| of.group.shard().is_some()).map(|of| of.bytes).sum();
    assert!((95..123).contains(&(100 * held / MAXMEMORY)), "a node holds {held} bytes");

    cluster.network.heal();
    split_into(&cluster, 2).await;
    if cluster.plan.eviction == EvictionPolicy::NoEviction {
        old.verify("an overfilled split").await.unwrap();
        new.verify("an overfilled split").await.unwrap();
    }
}

#[test]
fn a_new_shard_stops_growing_on_an_overfilled_node() {
    for eviction in [EvictionPolicy::Lru, EvictionPolicy::NoEviction] {
        let plan = Plan { eviction, ..Plan::steady(1, 1) };
        simulate(automatic(plan, MAXMEMORY / 4 * 3), overfill_a_split);
    }
}

/// Crashes or isolates a leader that a running migration needs. False if the split has ended.
async fn disturb_migration(cluster: &Cluster, random: &mut Random) -> bool {
    let table =
        table_where(cluster, |of| !of.migrations.is_empty() || !of.balancing.is_splitting).await;
    let Some(moving) = table.migrations.values().next_back() else { return false };
    sleep(Duration::from_millis(random.bits() % 100)).await;
    let groups =
        [GroupId::CONTROLLER, GroupId::of_shard(moving.from), GroupId::of_shard(moving.to)];
    let leader = cluster.leader_of(groups[random.bits() as usize % groups.len()]);
    let victim = leader.unwrap_or(1 + random.bits() % cluster.plan.nodes);
    if random.bits().is_multiple_of(2) {
        cluster.restart(&[victim]).await;
    } else {
        cluster.isolate(victim);
        sleep(Duration::from_millis(random.bits() % 2_000)).await;
        cluster.network.heal();
    }
    true
}

/// One shard leaves some of four or five nodes empty. The clients' transactions do not prevent this split.
async fn split_for_memory(seed: u64) -> Result<Vec<String>, String> {
    let plan = Plan { nodes: 4 + seed % 2, reshards: true, ..plan(seed) };
    let (cluster, book) = (started(automatic(plan, 4 << 30)).await?, Book::new());
    let dataset = dataset(&cluster, &book, 1_100, |_| "plain".to_owned());
    dataset.insert(0..690, FAST_WRITERS).await?;
    let clients = Clients::start(&cluster, &book);
    let disturb = async {
        table_where(&cluster, |table| table.balancing.is_splitting).await;
        let (mut random, mut faults) = (Random::new(seed), 0);
        while faults < 6 && disturb_migration(&cluster, &mut random).await {
            faults += 1;
        }
        assert!(faults > 0);
    };
    tokio::join!(Box::pin(dataset.insert(690..850, FAST_WRITERS)), Box::pin(disturb)).0?;
    split_into(&cluster, 2).await;
    clients.finish().await;
    heals(&cluster, &book).await.into_iter().for_each(|problem| book.violated(problem));
    dataset.insert(850..1_100, FAST_WRITERS).await?;
    dataset.verify("more keys than one node holds").await?;
    let table = cluster.table().unwrap();
    assert!(table.nodes.keys().all(|node| table.budget_of(*node) == MAXMEMORY));
    Ok(book.close(&cluster.plan).0)
}

#[test]
fn a_full_shard_splits_onto_empty_nodes_under_faults() {
    try_seeds(split_for_memory);
}

#[test]
fn large_slots_stay_and_a_missing_node_delays_the_split() {
    simulate(automatic(Plan::steady(1, 1), MAXMEMORY / 2), async |cluster| {
        let dataset = dataset(&cluster, &Book::new(), 840, |at| format!("{{t{}}}", at % 6));
        dataset.insert(0..840, FAST_WRITERS).await.unwrap();
        cluster.crash(2);
        sleep(NO_SPLIT_WINDOW).await;
        assert_eq!(cluster.table().unwrap().shards.len(), 1);
        cluster.start(2).await;
        formed(&cluster).await.unwrap();
        let table = split_into(&cluster, 2).await;
        dataset.verify("the split").await.unwrap();
        assert!(table.owned_by(ShardId(1)).len() > 7_000);
        let new = GroupId::of_shard(ShardId(1));
        assert!(cluster.replicas().iter().all(|of| of.group != new || of.keys == 0));
    });
}

/// Virtual time uses no CPU, so the test sets the leader's reading. The reports, the decision and the split are real.
#[test]
fn a_busy_leader_splits_until_each_node_can_lead() {
    simulate(automatic(Plan::steady(1, 1), 4 << 30), async |cluster| {
        let dataset = dataset(&cluster, &Book::new(), 50, |_| "plain".to_owned());
        dataset.insert(0..50, FAST_WRITERS).await.unwrap();
        let stays_at = async |shards: usize| {
            sleep(NO_SPLIT_WINDOW).await;
            assert_eq!(cluster.table().unwrap().shards.len(), shards);
        };
        stays_at(1).await;
        let leader = cluster.leader_of(GroupId::of_shard(ShardId(0))).unwrap();
        cluster.life(leader).unwrap().service.hot_keys().set_process_load(ProcessLoad {
            cores: 1,
            cpu_percent: 95,
            apply_percent: 0,
            has_routing_clients: true,
            has_auto_shards: true,
            ..ProcessLoad::default()
        });
        split_into(&cluster, 3).await;
        stays_at(3).await;
        let by_load = cluster.counted(|metrics| {
            metrics.of::<ServiceMetrics>().balance.splits.with_label_values(&["load"]).get()
        });
        assert_eq!(by_load, 2);
        dataset.verify("two splits by load").await.unwrap();
    });
}
