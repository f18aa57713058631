//! No client finds a key absent between the loss of its shard's majority and the end of the recovery.
//!
//! Every counter starts at `START` and only grows, so a lower answer came from the empty shard.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::table::OnMajorityLoss;
use raftcache_core::types::{Command, Consistency, Get, Increment, Query, Reason, ShardId};
use raftcache_service::{Operation, RecoverShard};
use tokio::time::sleep;

use super::RECOVERY;
use super::requests::{script, values};
use crate::cluster::Cluster;
use crate::disks::{ask, put, until};
use crate::plan::Plan;
use crate::run::simulate;

const START: i64 = 1_000;
const COUNTERS: u64 = 12;
const PAUSE: Duration = Duration::from_millis(5);

/// A read, a write, or a script that reads another shard.
fn operation(turn: u64) -> Operation {
    let name = |turn: u64| format!("counter{}", turn / 3 % COUNTERS);
    let key = name(turn).into();
    match turn % 3 {
        0 => Operation::read(Query::Get(Get { key }), Consistency::Linearizable),
        1 => Command::Increment(Increment { key, delta: 1, new_ttl_ms: None }).into(),
        _ => script("return redis.call('INCRBY', KEYS[2], 0)", &[turn, turn + 3].map(name), &[]),
    }
}

/// Runs an operation, and checks its answer. Returns whether a closed shard has refused it.
async fn is_refused(cluster: &Cluster, node: u64, turn: u64) -> bool {
    match ask(cluster, node, operation(turn)).await {
        Ok(response) => assert!(values(&response)[0][0] >= START, "{turn} at node {node}"),
        Err(error) => return matches!(error.reason, Reason::ShardClosed { .. }),
    }
    false
}

async fn use_counters(cluster: &Cluster, node: u64, first_turn: u64, refusals: &Cell<u32>) {
    for turn in first_turn..=u64::MAX {
        if cluster.life(node).is_some() && is_refused(cluster, node, turn).await {
            refusals.set(refusals.get() + 1);
        }
        sleep(PAUSE).await;
    }
}

/// Two replicas of shard 0 lose their logs. A node without a replica is cut off until the shard runs again, so it
/// comes back with a table in which the shard is open.
async fn lose_and_recover(cluster: &Cluster) {
    let table = cluster.table().unwrap();
    let nodes = Vec::from_iter(table.shards[&ShardId(0)].nodes().iter().map(|node| node.0));
    let outsider = (1..=cluster.plan.nodes).find(|node| !nodes.contains(node)).unwrap();
    cluster.isolate(outsider);
    for node in &nodes[1..] {
        cluster.crash(*node);
        cluster.lose_logs(*node);
    }
    for node in &nodes[1..] {
        Box::pin(cluster.start(*node)).await;
    }
    until("the shard restarts", || cluster.generations()[&ShardId(0)].0 > 1).await;
    // Time for an election.
    sleep(Duration::from_secs(5)).await;
    cluster.network.heal();
    join_all((0..3 * COUNTERS).map(|turn| is_refused(cluster, outsider, turn))).await;
    for (shard, closed) in &cluster.table().unwrap().closed {
        let survivor = closed.replicas.iter().find(|it| !nodes[1..].contains(&it.node.0)).unwrap();
        let service = cluster.life(survivor.node.0).unwrap().service.clone();
        let recover = RecoverShard { shard: *shard, replica: None, next: 0, allow_eviction: false };
        let done = service.recover_shard(recover, now() + RECOVERY).await.unwrap();
        assert!(done.written > 0 && (done.present, done.next) == (0, None), "{done:?}");
    }
    assert!(cluster.table().unwrap().closed.is_empty());
}

/// With logs on disk the cluster has its default, and else it names `wait`.
fn run(seed: u64, durable: bool) {
    let on_majority_loss = (!durable).then_some(OnMajorityLoss::Wait);
    let plan = Plan { nodes: 5, durable, on_majority_loss, ..Plan::steady(seed, 2) };
    simulate(plan, async |cluster| {
        for counter in 0..COUNTERS {
            put(&cluster, 1, &format!("counter{counter}"), &START.to_string()).await.unwrap();
        }
        // The survivor need not be of the majority that acknowledged.
        sleep(Duration::from_secs(1)).await;
        let refusals = Cell::new(0);
        let clients = (0..30).map(|n| use_counters(&cluster, 1 + n % 5, n * 7, &refusals));
        tokio::select! {
            biased;
            () = Box::pin(lose_and_recover(&cluster)) => {}
            _ = join_all(clients) => unreachable!("the clients never end"),
        }
        assert!(refusals.get() > 0, "seed {seed}");
    });
}

#[test]
fn no_client_reaches_a_shard_before_its_keys_are_back() {
    for seed in 1..=4 {
        run(seed, seed > 1);
    }
}
