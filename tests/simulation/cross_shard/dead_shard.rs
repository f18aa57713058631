//! Two of five nodes die during a transaction, and one shard loses its quorum. The other shards keep their rate.

use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::types::{GroupId, Outcome, ShardId};
use raftcache_service::{Multi, Operation, Response};
use tokio::time::sleep;

use super::requests::{command, script, steps, transaction, values};
use super::stage::keys_of;
use super::unlocked;
use crate::cluster::Cluster;
use crate::disks::{ask, ask_extensible, until};
use crate::plan::Plan;
use crate::run::{formed, simulate};
use crate::sequences::redis_client::{RedisClient, is_error};

const ONE_WAY: Duration = Duration::from_millis(2);
const MEASURED: Duration = Duration::from_secs(4);
/// Between two requests of a client whose keys become unavailable.
const PAUSE: Duration = Duration::from_millis(100);
const EXTENSION_S: u16 = 55;
const INCREMENT: &str = "return {redis.call('INCR', KEYS[1]), redis.call('INCR', ARGV[1])}";

/// The pairs of nodes that hold the majority of exactly one shard, each with that shard.
pub fn outages(cluster: &Cluster) -> Vec<([u64; 2], ShardId)> {
    let (table, mut outages) = (cluster.table().unwrap(), Vec::new());
    for pair in (1..5).flat_map(|first| (first + 1..=5).map(move |second| [first, second])) {
        let dead = table.shards.iter().filter(|(_, placed)| {
            placed.replicas.iter().filter(|replica| pair.contains(&replica.node.0)).count() == 2
        });
        if let [(shard, _)] = Vec::from_iter(dead)[..] {
            outages.push((pair, *shard));
        }
    }
    outages
}

fn on_each(name: &str, keys: &[String]) -> Operation {
    transaction(&Vec::from_iter(keys.iter().map(|key| format!("{name} {key}"))).join("; "))
}

/// How often each of the `counted` operations succeeds, through all `nodes` and beside the `others`. None may fail.
async fn rates(
    cluster: &Cluster,
    nodes: &[u64],
    counted: &[Operation],
    others: &[Operation],
) -> Vec<u32> {
    let end = now() + MEASURED;
    let client = async |node: u64, operation: &Operation| {
        let mut count = 0;
        while now() < end {
            ask(cluster, node, operation.clone()).await.unwrap();
            count += 1;
        }
        count
    };
    let rate = async |operation: &Operation| -> u32 {
        join_all(nodes.iter().map(|node| client(*node, operation))).await.into_iter().sum()
    };
    let other = async |(operation, node): (&Operation, &u64)| {
        while now() < end {
            if let Err(error) = ask(cluster, *node, operation.clone()).await {
                assert!(cluster.running().len() < 5, "before the outage: {error}");
            }
            sleep(PAUSE).await;
        }
    };
    let others = join_all(others.iter().zip(nodes.iter().cycle()).map(other));
    tokio::join!(join_all(counted.iter().map(rate)), others).0
}

fn locked_shards(cluster: &Cluster) -> usize {
    cluster.groups().iter().filter(|(_, group)| !group.locked_batches().is_empty()).count()
}

/// Kills the nodes once all other shards of `keys` have prepared their increments.
async fn kill_during_commit(cluster: &Cluster, victims: [u64; 2], through: u64, keys: &[String]) {
    cluster.network.set_filter(Box::new(move |from, to, kind| {
        kind != FrameKind::Append || !(victims.contains(&from.0) || victims.contains(&to.0))
    }));
    let kill = async {
        until("the locks", || locked_shards(cluster) == keys.len() - 1).await;
        victims.into_iter().for_each(|node| cluster.crash(node));
        cluster.network.set_filter(Box::new(|_, _, _| true));
    };
    let groups = cluster.groups().into_iter().filter(|(node, _)| *node == through);
    let _busy = Vec::from_iter(groups.map(|(_, group)| group.replica().begin_long_work()));
    let began = now();
    let request = ask_extensible(cluster, through, on_each("incr", keys), EXTENSION_S);
    let (result, ()) = tokio::join!(request, kill);
    let waited_s = began.elapsed().as_secs();
    assert!(waited_s < u64::from(EXTENSION_S) / 2, "other work has prolonged a wait for a quorum");
    assert_eq!(result.unwrap_err().outcome(), Outcome::Unknown);
}

/// A sequence runs its first item, although its second must wait.
async fn runs_prefix(cluster: &Cluster, node: u64, free: &str, waiting: &str) {
    let steps = steps(&format!("incr {free}; incr {waiting}"));
    let sequence = Multi::sequence(steps, vec![1, 1]);
    let response = ask(cluster, node, Operation::Multi(sequence)).await;
    assert!(
        matches!(&response, Ok(Response::Multi(results)) if results.len() == 2),
        "{response:?}"
    );
}

/// A pipeline runs the commands of the other shards, although one of its slots is locked.
async fn fails_one_command(cluster: &Cluster, node: u64, free: &str, waiting: &str) {
    let lines = [free, waiting, free].map(|key| format!("SET {key} 1"));
    let replies = RedisClient::to(cluster, node).ask(&lines).await.unwrap().concat();
    assert!(replies[0] == "OK" && is_error(&replies[1]) && replies[2] == "OK", "{replies:?}");
}

async fn compare_rates(cluster: &Cluster, is_lowest: bool) {
    let (table, outages) = (cluster.table().unwrap(), outages(cluster));
    let outage = outages.iter().find(|(_, dead)| (*dead == ShardId(0)) == is_lowest);
    let (victims, dead) = *outage.unwrap_or_else(|| panic!("{outages:?}"));
    let leader = |shard: ShardId| table.shards[&shard].replicas[0].node.0;
    let is_led =
        |shard: &ShardId| cluster.leader_of(GroupId::of_shard(*shard)) == Some(leader(*shard));
    until("the preferred leaders", || table.shards.keys().all(is_led)).await;
    let nodes = Vec::from_iter((1..=5).filter(|node| !victims.contains(node)));
    let healthy = Vec::from_iter(table.shards.keys().copied().filter(|shard| *shard != dead));
    let prepared =
        Vec::from_iter(healthy.iter().copied().filter(|of| nodes.contains(&leader(*of))));
    let key = |shard: ShardId, number: usize| keys_of(cluster, shard).nth(number).unwrap();
    let locked = Vec::from_iter(prepared.iter().chain([&dead]).map(|shard| key(*shard, 0)));
    let free = Vec::from_iter(healthy.iter().map(|shard| key(*shard, 1)));
    let counted = [
        on_each("incr", &free),
        on_each("del", &[key(prepared[0], 2), key(prepared[1], 2)]),
        script("return redis.call('INCR', KEYS[1])", &[key(prepared[0], 3)], &[]),
    ];
    let mut others = Vec::new();
    for waiting in [key(prepared[0], 0), key(dead, 0)] {
        let neighbour = format!("{{{waiting}}}x");
        others.push(command(&format!("get {waiting}")));
        others.push(command(&format!("incr {neighbour}")));
        others.push(on_each("incr", &[key(prepared[1], 4), neighbour.clone()]));
        others.push(script(INCREMENT, &[key(prepared[1], 5)], &[neighbour]));
    }

    let before = Box::pin(rates(cluster, &nodes, &counted, &others)).await;
    Box::pin(kill_during_commit(cluster, victims, nodes[0], &locked)).await;
    let has_leader = |shard: &ShardId| cluster.leader_of(GroupId::of_shard(*shard)).is_some();
    until("the elections", || healthy.iter().all(has_leader)).await;
    let after = Box::pin(rates(cluster, &nodes, &counted, &others)).await;
    println!("without {dead:?} and nodes {victims:?}: {before:?} before, {after:?} after");
    assert_eq!(locked_shards(cluster), prepared.len(), "the transaction is still undecided");
    assert!(before.iter().zip(&after).all(|(before, after)| 10 * after >= 8 * before));
    for waiting in [key(prepared[0], 0), key(dead, 0)] {
        runs_prefix(cluster, nodes[0], &key(prepared[1], 6), &waiting).await;
        fails_one_command(cluster, nodes[0], &key(prepared[1], 7), &waiting).await;
    }

    for node in victims {
        Box::pin(cluster.start(node)).await;
    }
    formed(cluster).await.unwrap();
    unlocked(cluster).await.unwrap();
    let read = async |keys: &[String]| {
        values(&ask(cluster, 1, on_each("get", keys)).await.unwrap()).concat()
    };
    assert_eq!(read(&free).await, vec![i64::from(before[0] + after[0]); free.len()]);
    let decided = read(&locked).await;
    assert!(decided.iter().all(|value| *value == decided[0]), "INV-9: {decided:?}");
    assert_eq!(cluster.digest_mismatches(), 0);
}

fn play(shards: u16, is_lowest: bool) {
    let plan =
        Plan { nodes: 5, delay: ONE_WAY..ONE_WAY, reorder: false, ..Plan::steady(2, shards) };
    simulate(plan, async |cluster| Box::pin(compare_rates(&cluster, is_lowest)).await);
}

#[test]
fn the_other_shards_keep_their_rate() {
    play(6, false);
}

#[test]
fn the_other_shards_keep_their_rate_without_the_coordinators() {
    // A sixth shard would have the nodes of the lowest, and die with it.
    play(5, true);
}
