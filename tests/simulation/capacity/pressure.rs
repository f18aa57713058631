//! Clusters that are sized by `maxmemory`, on nodes whose processes run short of memory (docs/adr/0020-quotas.md).

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::random::Random;
use raftcache_core::cluster::sizing::NodeMemory;
use raftcache_core::types::{EvictionPolicy, Reason};
use raftcache_node::config::Config;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::dataset::{Dataset, FAST_WRITERS, usage};
use super::operator::Operator;
use super::{SHARDS, move_under_faults, plan, try_seeds};
use crate::book::Book;
use crate::cluster::Cluster;
use crate::disks::{put, until};
use crate::plan::Plan;
use crate::run::{simulate, started};

const MAXMEMORY: u64 = 9 << 20;
const PROCESS_MAX: u64 = 1 << 30;

thread_local! {
    /// The memory use of each node, in percent of `PROCESS_MAX`.
    static USED_PERCENT: [Cell<u64>; 5] = const { [const { Cell::new(0) }; 5] };
}

fn used_bytes(id: usize) -> u64 {
    USED_PERCENT.with(|all| all[id - 1].get()) * PROCESS_MAX / 100
}

fn set_used_percent(id: u64, percent: u64) {
    USED_PERCENT.with(|all| all[id as usize - 1].set(percent));
}

/// What the memory guard of a node reads. Without `maxmemory` it does not run.
pub fn memory_gauge(plan: &Plan, id: u64) -> fn() -> Option<u64> {
    match id {
        _ if plan.maxmemory == 0 => || None,
        1 => || Some(used_bytes(1)),
        2 => || Some(used_bytes(2)),
        3 => || Some(used_bytes(3)),
        4 => || Some(used_bytes(4)),
        _ => || Some(used_bytes(5)),
    }
}

/// The last founder has the smallest machine.
pub fn configure(config: &mut Config, plan: &Plan) {
    let maxmemory = plan.maxmemory * if config.node.id == plan.founders() { 1 } else { 2 };
    config.cluster.node_memory = NodeMemory { maxmemory, ..NodeMemory::default() };
    config.cluster.allows_gathering = plan.gathers.then_some(true);
    if let Some(bytes) = plan.split_size {
        config.cluster.shards = raftcache_controller::shard_count::AUTO;
        config.cluster.split_size = bytes;
    }
    config.cluster.split_after = Duration::from_secs(20);
    (config.cluster.shard_size_max, config.memory.process_max) = (0, PROCESS_MAX);
}

fn held_bytes(cluster: &Cluster, id: u64) -> u64 {
    let replicas = cluster.life(id).unwrap().service.status().replicas;
    replicas.iter().filter(|of| of.group.shard().is_some()).map(|of| of.bytes).sum()
}

fn is_pressed(cluster: &Cluster) -> bool {
    cluster.table().is_some_and(|table| table.memory.nodes.values().any(|of| of.pressure > 0))
}

/// One node's process grows almost to its limit, and shrinks again.
async fn press(id: u64) {
    for percent in [86, 91, 93, 95, 97, 99, 0] {
        set_used_percent(id, percent);
        sleep(Duration::from_millis(600)).await;
    }
}

/// Odd seeds overfill a cache. Even seeds have `noeviction`, and must keep every key.
async fn pressed(seed: u64) -> Result<Vec<String>, String> {
    let evicts = !seed.is_multiple_of(2);
    let (eviction, percent) =
        if evicts { (EvictionPolicy::Lru, 110) } else { (EvictionPolicy::NoEviction, 60) };
    let cluster = started(Plan { maxmemory: MAXMEMORY, eviction, ..plan(seed) }).await?;
    let (book, stop) = (Book::new(), CancellationToken::new());
    let small = Dataset::new(&cluster, &book, percent);
    let keys = ["large-a", "large-b"].map(Bytes::from).to_vec();
    let large = Dataset::of_keys(&cluster, &book, (Vec::new(), keys), 512 << 10);
    small.insert(0..small.len(), FAST_WRITERS).await?;
    press(1).await;
    until("the controller knows of the pressure", || is_pressed(&cluster)).await;
    let pressure = async {
        let mut random = Random::new(seed ^ 0x9e55);
        while !stop.is_cancelled() {
            press(1 + random.bits() % cluster.plan.nodes).await;
            large.offer(Duration::ZERO, &stop).await;
        }
    };
    let writes =
        async { if evicts { small.churn(&stop).await } else { small.overwrite(&stop).await } };
    let work = Box::pin(async {
        tokio::join!(Box::pin(pressure), Box::pin(writes));
    });
    let mut operator = Operator::new(&cluster, &book, small.tag_slots());
    operator.forces = true;
    Box::pin(move_under_faults(&cluster, &book, &mut operator, &stop, work)).await?;
    if cluster.digest_mismatches() > 0 {
        return Err("INV-3: a replica differed from its leader".to_owned());
    }
    if evicts {
        let total = || cluster.ids().into_iter().map(|id| held_bytes(&cluster, id)).sum::<u64>();
        until("INV-8: the keys fit", || total() <= MAXMEMORY * cluster.plan.nodes).await;
    } else {
        small.verify("pressure under noeviction").await?;
        large.verify("pressure under noeviction").await?;
    }
    Ok(book.close(&cluster.plan).0)
}

#[test]
fn under_faults_replicas_stay_equal_and_noeviction_keeps_its_keys() {
    try_seeds(pressed);
}

#[test]
fn a_node_above_its_limit_evicts_only_through_the_log_and_half_at_most() {
    simulate(Plan { maxmemory: MAXMEMORY, ..Plan::steady(1, SHARDS) }, async |cluster| {
        assert_eq!(cluster.table().unwrap().eviction.maxmemory, MAXMEMORY, "the smallest founder");
        for key in 0..300 {
            put(&cluster, 1, &key.to_string(), &"v".repeat(30_000)).await.unwrap();
        }
        cluster.isolate(2);
        set_used_percent(2, 101);
        sleep(Duration::from_secs(6)).await;
        assert!(held_bytes(&cluster, 2) > MAXMEMORY * 4 / 5, "{}", usage(&cluster));
        cluster.network.heal();
        let is_halved = || (1..=3).all(|id| held_bytes(&cluster, id) <= MAXMEMORY / 2);
        until("all nodes have evicted", is_halved).await;
        let error = put(&cluster, 2, "k", "v").await.unwrap_err();
        assert!(matches!(error.reason, Reason::ResourceExhausted { .. }), "{error}");
        set_used_percent(2, 0);
        sleep(Duration::from_secs(60)).await;
        until("the cuts are taken back", || !is_pressed(&cluster)).await;
        assert!(held_bytes(&cluster, 2) > MAXMEMORY * 2 / 5, "{}", usage(&cluster));
        put(&cluster, 2, "k", "v").await.unwrap();
    });
}

/// Each value is two to four steps of quota.
#[test]
fn large_values_in_a_full_cache_rarely_change_the_routing_table() {
    const VALUES: u64 = 50;
    simulate(Plan { maxmemory: MAXMEMORY, nodes: 1, ..Plan::steady(1, SHARDS) }, async |cluster| {
        let (mut random, mut epochs) = (Random::new(1), Vec::new());
        for round in ["fill", "full"] {
            for key in 0..VALUES {
                let value = "v".repeat((200_000 + random.bits() % 200_000) as usize);
                put(&cluster, 1, &format!("{round}{key}"), &value).await.unwrap();
                sleep(Duration::from_millis(100)).await;
            }
            epochs.push(cluster.table().unwrap().epoch.0);
        }
        println!("epochs {epochs:?}; {}", usage(&cluster));
        assert!(epochs[1] - epochs[0] <= 7 * VALUES);
        assert!(held_bytes(&cluster, 1) > MAXMEMORY * 3 / 4);
    });
}
