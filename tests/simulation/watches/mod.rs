//! Watches keep their six promises under the faults of the seeds, while slots move and snapshots are installed. The checker
//! is that of `raftcache-jepsen` for its workload `watch`.

mod etcd_bugs;
mod recorded;

use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use raftcache_core::testing::probe::{self, Probe};
use raftcache_jepsen::check::{Finding, watch_promises};
use raftcache_jepsen::workloads::watchers::{TAGS, hash_tag};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::recorded::{SimWatcher, WatchRun};
use crate::plan::Plan;
use crate::run::{beside_faults, first_seeds, started, try_all, with_seeded_sizes};
use crate::scripts::count_moves;

/// Or `WATCH_SEEDS`.
const SEEDS: u64 = 4;

async fn write(run: &WatchRun, id: u32, stop: &CancellationToken) {
    let mut client = run.client(id);
    while !stop.is_cancelled() {
        sleep(Duration::from_millis(1 + client.below(200))).await;
        let _at_work = run.book.rest.read().await;
        let tag = client.below(TAGS.into()) as u32;
        run.write(&mut client, tag).await;
    }
}

/// Every other watcher lists. The first two change their node only when it crashes.
async fn watch<'a>(run: &'a WatchRun, number: u32, stop: &CancellationToken) -> SimWatcher<'a> {
    let (mut dice, nodes) = (run.client(200 + number), run.cluster.plan.nodes);
    sleep(Duration::from_millis(dice.below(1 + 2_000 * u64::from(number)))).await;
    let mut watcher = run.watcher(number, 1 + dice.below(nodes), number % 2 == 1);
    while !stop.is_cancelled() {
        let longest_ms = if dice.below(4) == 0 { 20 } else { 1_500 };
        watcher.read_for(Duration::from_millis(1 + dice.below(longest_ms))).await;
        match dice.below(5) {
            _ if number < 2 => {}
            0 => watcher.move_on(),
            1 => watcher.move_to(1 + dice.below(nodes)),
            2 => sleep(Duration::from_millis(dice.below(2_000))).await,
            _ => watcher.save(),
        }
    }
    watcher
}

/// Gives what was violated, and how often a tag changed its shard.
async fn under_faults(plan: Plan) -> (Vec<String>, usize) {
    let run = WatchRun::new(started(plan).await.unwrap());
    let (mut violations, (_, mut watchers, moves)) =
        beside_faults(&run.cluster, &run.book, async |stop| {
            tokio::join!(
                join_all((103..106).map(|id| write(&run, id, stop))),
                join_all((0..6).map(|number| watch(&run, number, stop))),
                count_moves(&run.cluster, (0..TAGS).map(hash_tag), stop),
            )
        })
        .await;
    join_all(watchers.iter_mut().map(SimWatcher::catch_up)).await;
    run.write_all(&mut run.client(106)).await;
    join_all(watchers.iter_mut().map(SimWatcher::catch_up)).await;
    let history = run.history.take();
    println!("seed {}: {:?}", run.cluster.plan.seed, watch_promises::verify(&history));
    match watch_promises::check(&history) {
        Finding::Fine => {}
        Finding::GaveUp(why) => violations.push(why),
        Finding::Wrong(why, shown) => violations.push(format!("{why}: {:?}", history[shown[0]])),
    }
    if run.cluster.digest_mismatches() > 0 {
        violations.push("INV-3: a replica differed from its leader".to_owned());
    }
    (violations, moves)
}

#[test]
fn watches_keep_their_promises() {
    let (seeds, met) = (first_seeds("WATCH_SEEDS", SEEDS), Mutex::new([false; 2]));
    try_all(&seeds, |seed| {
        let ((violations, moves), panics) =
            with_seeded_sizes(seed, Box::pin(under_faults(Plan::of_collections(seed))));
        let reached = [moves > 0, probe::take().contains_key(&Probe::SnapshotInstalled)];
        met.lock().iter_mut().zip(reached).for_each(|(met, reached)| *met |= reached);
        (violations, panics)
    });
    let met = met.into_inner();
    assert!(met == [true; 2] || seeds.len() == 1, "a tag moved, a snapshot was installed: {met:?}");
}
