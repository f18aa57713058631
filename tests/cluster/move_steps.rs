//! Processes are killed at each step of a migration, where a failpoint holds them. Atomic batches, locks, scans and
//! flushes go on through it, and in the end no slot is left fenced.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_client::{Batch, Client, Consistency, Locked, Outcome, ScanOptions};
use raftcache_core::testing::probe::Probe;
use raftcache_core::types::{GroupId, ShardId};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::{Process, until};
use tokio_util::sync::CancellationToken;

use crate::backup::connect;
use crate::half_a_turn;
use crate::moves::moving;
use crate::orders::raftcache;

const STEPS: [Probe; 5] = [
    Probe::SlotsStaged,
    Probe::SlotsFenced,
    Probe::SlotsSealed,
    Probe::SlotsCame,
    Probe::SlotsGone,
];
const KEYS: usize = 200;
/// Locks, and pairs of counters: so many that some are in the half of the slots that moves.
const TAGS: usize = 8;
const HELD: Duration = Duration::from_secs(600);

async fn leader(cluster: &ProcessCluster, group: GroupId) -> usize {
    until("the group has a leader", FORMS, async || {
        for at in cluster.up() {
            let replicas = cluster.status(at).await.status.replicas;
            if replicas.iter().any(|replica| replica.group == group && replica.role == "leader") {
                return Some(at);
            }
        }
        None
    })
    .await
}

/// Adds a shard, which takes half of the slots.
fn add_shard(cluster: &ProcessCluster) -> ShardId {
    raftcache(cluster, 0, &["shard", "add", "1"]);
    let listed = raftcache(cluster, 0, &["shard", "list"]);
    let numbers = listed.lines().filter_map(|row| row.split_whitespace().next()?.parse().ok());
    ShardId(numbers.max().unwrap())
}

/// Has `source` give its slots back, kills the leaders of `victims` at `step`, and starts them again.
async fn interrupt(
    cluster: &mut ProcessCluster,
    source: ShardId,
    step: Probe,
    victims: &[GroupId],
) {
    let leaders = join_all(victims.iter().map(|group| leader(cluster, *group))).await;
    let failpoint = cluster.dir.path().join(format!("{step:?}"));
    std::fs::write(&failpoint, "").unwrap();
    // Not waited for: the node may reach the failpoint before it answers.
    let order = ["shard", "remove", &source.0.to_string(), "--addr", &cluster.members[0].grpc];
    let _order = Process::start("order", cluster.dir.path(), &order);
    until("the step is reached", FORMS, async || {
        (failpoint.metadata().unwrap().len() > 0).then_some(())
    })
    .await;
    let leaders = BTreeSet::from_iter(leaders);
    leaders.iter().for_each(|at| cluster.kill(*at));
    std::fs::remove_file(failpoint).unwrap();
    leaders.iter().for_each(|at| cluster.launch(*at));
}

async fn settled(cluster: &mut ProcessCluster) {
    cluster.all_ready().await;
    until("one shard has all slots", FORMS, async || {
        let shards = || raftcache(cluster, 0, &["shard", "list"]).lines().count() - 1;
        (!moving(cluster).1 && shards() == 1).then_some(())
    })
    .await;
}

/// Increments two counters at once until told to stop. The client retries; each batch must count once (INV-6).
async fn count(client: &Client, tag: usize, stop: &CancellationToken) {
    let keys = [format!("{{{tag}}}a"), format!("{{{tag}}}b")];
    let (mut done, mut unknown) = (0, 0);
    while !stop.is_cancelled() {
        match client.atomic(Batch::new().increment(&keys[0], 1).increment(&keys[1], 1), &[]).await {
            Ok(_) => done += 1,
            Err(error) => unknown += i64::from(error.outcome == Outcome::Unknown),
        }
    }
    let mut sums = BTreeSet::new();
    for key in &keys {
        sums.insert(client.increment(key, 0).await.unwrap().value);
    }
    let counted = sums.iter().all(|sum| (done..=done + unknown).contains(sum));
    assert!(counted && sums.len() == 1, "{sums:?}: {done} done, {unknown} unknown");
}

async fn scanned(client: &Client) -> usize {
    let (mut scan, mut keys) = (client.scan(ScanOptions::default()), BTreeSet::new());
    while let Some(page) = until("a page", FORMS, async || scan.page().await.ok()).await {
        keys.extend(page.into_iter().filter(|key| key.starts_with(b"key ")));
    }
    keys.len()
}

/// Whether `owner` gets each of the locks.
async fn locks(client: &Client, case: usize, owner: &str) -> Vec<bool> {
    let asked = (0..TAGS).map(|tag| client.lock(format!("{{{tag}}}lock {case}"), owner, HELD));
    join_all(asked)
        .await
        .into_iter()
        .map(|got| matches!(got.unwrap(), Locked::Held { .. }))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slots_move_whichever_process_is_killed_at_whichever_step() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("wal") }).await;
    let client = connect(&cluster).await;
    for case in 0..4 * STEPS.len() {
        let shard = add_shard(&cluster);
        // The leader of the source drives the migration.
        let (source, target) = (GroupId::of_shard(shard), GroupId::of_shard(ShardId(0)));
        let victims: [&[GroupId]; 4] =
            [&[source], &[target], &[source, target], &[GroupId::CONTROLLER]];
        let (step, victims) = (STEPS[case % STEPS.len()], victims[case / STEPS.len()]);
        println!("{step:?}: the leaders of {victims:?}");
        client.flush().await.unwrap();
        let mut batch = Batch::new();
        (0..KEYS).for_each(|n| _ = batch.set(format!("key {n}"), "v"));
        client.batch(&batch).await.into_iter().for_each(|done| _ = done.unwrap());
        // Every step and every victim has cases of both kinds.
        if case % 3 == 0 {
            interrupt(&mut cluster, shard, step, victims).await;
            until("a flush", FORMS, async || client.flush().await.ok()).await;
            settled(&mut cluster).await;
            assert_eq!(client.size(Consistency::Linearizable).await.unwrap(), 0, "INV-4");
            continue;
        }
        assert_eq!(locks(&client, case, "first").await, [true; TAGS]);
        let stop = CancellationToken::new();
        tokio::join!(join_all((0..TAGS).map(|tag| count(&client, tag, &stop))), async {
            interrupt(&mut cluster, shard, step, victims).await;
            assert_eq!(scanned(&client).await, KEYS, "while slots move");
            settled(&mut cluster).await;
            stop.cancel();
        });
        assert_eq!(scanned(&client).await, KEYS, "INV-2");
        assert_eq!(locks(&client, case, "second").await, [false; TAGS]);
    }
    cluster.converged().await;
}
