//! Transactions and scripts over several shards are strictly serializable (INV-9), under the faults of the seeds. After
//! the faults, no slot stays locked.

mod bulk_steps;
mod closed_shards;
mod cuts;
pub mod dead_shard;
pub mod instants;
mod layouts;
pub mod requests;
mod rules;
pub mod stage;
mod swaps;
mod transfers;
mod workloads;

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::now;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::EvictionPolicy;
use raftcache_core::types::request::ShardSpan;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::requests::transaction;
use self::workloads::{FORMS, Workloads};
use crate::book::Book;
use crate::client::Client;
use crate::cluster::Cluster;
use crate::nemesis::Nemesis;
use crate::plan::{Bug, Plan};
use crate::run::{
    first_seeds, formed, heals, in_virtual_time, started, try_all, with_seeded_sizes,
};

/// Virtual time in which a cluster that is ready must free its locks, and then answer all last reads.
const RECOVERY: Duration = Duration::from_secs(15);
/// Clients send their operations at multiples of this time, with some jitter, so that few operations meet often.
const PERIOD_MS: u64 = 300;

/// Every fourth seed has five nodes, so that the coordinator lacks some replicas.
fn plan(seed: u64) -> Plan {
    let plan = Plan { shards: 6 - (seed % 3) as u16, ..Plan::new(seed, Bug::None) };
    Plan { nodes: if seed.is_multiple_of(4) { 5 } else { plan.nodes }, ..plan }
}

/// Waits until no replica has a prepared batch.
async fn unlocked(cluster: &Cluster) -> Result<(), String> {
    let until = now() + RECOVERY;
    for (node, group) in cluster.groups() {
        let (replica, key) = (group.replica(), group.replica().key());
        let runs = || cluster.groups().iter().any(|(_, other)| other.replica().key() == key);
        while runs() && replica.try_with_machine(|it| it.prepared().is_some()) != Some(false) {
            if now() >= until {
                return Err(format!("liveness: slots of {key:?} stay locked at n{node}"));
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}

/// Writes 1/16 MiB of keys that `VolatileLru` may evict. Their outcome is not checked.
async fn add_ballast(client: &mut Client) {
    let value = "x".repeat(16 * 1024);
    let sets = [(); 4].map(|()| format!("set ballast-{} {value} ex 9999", client.below(1 << 20)));
    Box::pin(client.execute(transaction(&sets.join("; ")), None)).await;
}

async fn work(workloads: &Workloads, mut client: Client, stop: &CancellationToken) {
    let book = Arc::clone(&client.book);
    while !stop.is_cancelled() {
        sleep(Duration::from_millis(PERIOD_MS - book.now_ms() % PERIOD_MS + client.below(30)))
            .await;
        let _at_work = book.rest.read().await;
        if client.cluster.plan.eviction == EvictionPolicy::VolatileLru && client.below(5) == 0 {
            add_ballast(&mut client).await;
        } else {
            Box::pin(workloads.step(&mut client)).await;
        }
    }
}

async fn under_faults(plan: Plan, workloads: &Workloads) -> Vec<String> {
    Box::pin(work_under_faults(started(plan).await.unwrap(), workloads)).await
}

async fn work_under_faults(cluster: Arc<Cluster>, workloads: &Workloads) -> Vec<String> {
    let book = Book::new();
    let client = |id| {
        let mut client = Client::new(id, Arc::clone(&cluster), Arc::clone(&book));
        client.shard_span = ShardSpan::Whole;
        client
    };
    let (mut reader, stop) = (client(110), CancellationToken::new());
    if cluster.plan.eviction == EvictionPolicy::VolatileLru {
        for _ in 0..24 * cluster.plan.shards {
            add_ballast(&mut reader).await;
        }
        assert!(cluster.replicas().iter().any(|it| it.evictions > 0), "no shard is full");
    }
    let faults = async {
        Nemesis::new(Arc::clone(&cluster), Arc::clone(&book)).run().await;
        stop.cancel();
    };
    tokio::join!(
        Box::pin(faults),
        Box::pin(layouts::alternate(&cluster, &stop)),
        join_all((111..119).map(|id| work(workloads, client(id), &stop)))
    );
    cluster.network.set_drop_probability(0.0);
    let mut violations = Vec::from_iter(formed(&cluster).await.err());
    violations.extend(unlocked(&cluster).await.err());
    violations.extend(Box::pin(heals(&cluster, &book)).await);
    let until = now() + RECOVERY;
    while Box::pin(workloads.read_all(&mut reader)).await.is_none() {
        if now() >= until {
            violations.push("liveness: the last reads fail".to_owned());
            break;
        }
        sleep(Duration::from_millis(100)).await;
    }
    if cluster.digest_mismatches() > 0 {
        violations.push("INV-3: a replica differed from its leader".to_owned());
    }
    [violations, workloads.violations(), book.close(&cluster.plan).0].concat()
}

/// For a long run. Of 13 seeds, two run transactions on spread slots, and two on slots that gather and spread. Returns the
/// failure, with the command that repeats it.
pub fn failure_of_seed(seed: u64) -> Option<String> {
    let (test, gathers) = match seed % 13 {
        0 | 1 => ("transactions_are_strictly_serializable", false),
        2 | 3 => ("transactions_are_serializable_while_slots_gather", true),
        _ => return None,
    };
    let run = async {
        match gathers {
            true => {
                work_under_faults(layouts::gathering_cluster(seed).await, &Workloads::new()).await
            }
            false => under_faults(plan(seed), &Workloads::new()).await,
        }
    };
    let (violations, panics) =
        with_seeded_sizes(seed, AssertUnwindSafe(Box::pin(run)).catch_unwind());
    let violations = [violations.unwrap_or_default(), panics].concat();
    (!violations.is_empty()).then(|| {
        let replay = format!("SEED={seed} cargo test --workspace --test simulation {test}");
        format!("seed {seed} violates:\n{}\nreplay: {replay}", violations.join("\n"))
    })
}

#[test]
fn transactions_are_strictly_serializable() {
    let (seeds, answered) = (first_seeds("CROSS_SEEDS", 8), Mutex::new(BTreeSet::new()));
    try_all(&seeds, |seed| {
        let workloads = Workloads::new();
        let outcome = with_seeded_sizes(seed, Box::pin(under_faults(plan(seed), &workloads)));
        answered.lock().extend(workloads.answered.into_inner());
        outcome
    });
    let answered = answered.into_inner();
    assert!(
        answered.len() == 3 * FORMS.len() + 1 || seeds.len() == 1,
        "only {answered:?} succeeded"
    );
}

/// In this seed, a hold waits for the opening entry of a leader that hands over. A batcher that spins stops virtual time.
#[test]
fn a_hold_during_a_hand_over_lets_time_pass() {
    assert_eq!(failure_of_seed(7_000_009), None);
}

#[test]
fn full_shards_keep_transactions_whole() {
    try_all(&first_seeds("CROSS_SEEDS", 2), |seed| {
        let plan = Plan { eviction: EvictionPolicy::VolatileLru, shards: 3, ..plan(seed) };
        let (plan, workloads) = (Plan { durable: true, reshards: false, ..plan }, Workloads::new());
        in_virtual_time(seed, Box::pin(under_faults(plan, &workloads)))
    });
}

#[test]
fn without_waiting_reads_a_history_has_no_order() {
    let _disabled = disable(Safeguard::LockedReadsWait);
    let seed = (1..=20).find(|seed| {
        let workloads = Workloads::new();
        let (violations, _) =
            in_virtual_time(*seed, Box::pin(under_faults(plan(*seed), &workloads)));
        violations.iter().any(|violation| violation.starts_with("INV-9"))
    });
    println!("LockedReadsWait is seen with seed {}", seed.expect("it stays unseen"));
}
