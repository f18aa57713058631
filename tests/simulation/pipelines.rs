//! Pipelines with large replies at every node, beside a writer: no read shows an older state than the one before it (INV-1).

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_core::cluster::hot_key_config::Mitigation;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::{Get, GetRange, Query, ShardAnswer, TransactionStep};
use raftcache_service::safeguards::ServiceSafeguards as _;
use raftcache_service::{Multi, Operation, Response};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::book::Book;
use crate::cluster::Cluster;
use crate::disks::{ask, put};
use crate::mitigation::started_with;
use crate::plan::Plan;
use crate::run::{
    beside_faults, first_seeds, in_virtual_time, started, try_all, with_seeded_sizes,
};

const SHORT: &str = "{p}short";
const LONG: &str = "{p}long";
/// Two such values fit a frame without a reservation.
const LONG_BYTES: usize = 100_000;

/// Ten reads of the long value, each between two of the short one. Only the short ones can be shared as a hot key.
fn pipeline() -> Operation {
    let long = Query::GetRange(GetRange { key: LONG.into(), start: 0, end: -1 });
    let queries = [Query::Get(Get { key: SHORT.into() }), long];
    let steps = queries.into_iter().cycle().take(21).map(TransactionStep::Read).collect();
    Operation::Multi(Multi { steps, ..Multi::default() })
}

/// The versions of the states that the reads of a pipeline have seen. Failed reads are left out.
async fn states(cluster: &Cluster, id: u64) -> Vec<u64> {
    if cluster.life(id).is_none() {
        return Vec::new();
    }
    let Ok(Response::Multi(results)) = ask(cluster, id, pipeline()).await else {
        return Vec::new();
    };
    let state = |answer| match answer {
        ShardAnswer::Read { freshness, .. } => freshness.version.0,
        other => panic!("{other:?}"),
    };
    results.into_iter().flatten().map(state).collect()
}

/// Sends a pipeline to each node, while all nodes write.
async fn round(cluster: &Cluster) -> Vec<Vec<u64>> {
    let is_done = Cell::new(false);
    let write = async |id| {
        while !is_done.get()
            && cluster.life(id).is_some()
            && put(cluster, id, SHORT, "v").await.is_ok()
        {
            sleep(Duration::from_millis(1)).await;
        }
    };
    let read = async {
        sleep(Duration::from_millis(5)).await;
        join_all((1..=cluster.plan.nodes).map(|id| states(cluster, id))).await
    };
    // A pipeline at a node that is cut off lasts for seconds.
    let stop_writing = async {
        sleep(Duration::from_millis(60)).await;
        is_done.set(true);
    };
    tokio::join!(read, join_all((1..=cluster.plan.nodes).map(&write)), stop_writing).0
}

fn violations_in(pipelines: &[Vec<u64>]) -> Vec<String> {
    let is_split = |states: &Vec<u64>| states.first() != states.last();
    let wrong = pipelines.iter().filter(|states| !states.is_sorted());
    let violations =
        Vec::from_iter(wrong.map(|states| format!("INV-1: a pipeline read {states:?}")));
    assert!(
        !violations.is_empty() || pipelines.iter().any(is_split),
        "no write fell into a pipeline"
    );
    violations
}

async fn under_faults(seed: u64) -> Vec<String> {
    let plan = Plan::of_collections(seed);
    let plan = Plan { nodes: plan.nodes.max(3), snapshot_log_size: 1 << 20, ..plan };
    let (cluster, book) = (started(plan).await.unwrap(), Book::new());
    // With tiny sizes, this value takes hundreds of parts, which lost and reordered frames delay past its deadline.
    cluster.network.set_drop_probability(0.0);
    cluster.network.set_reordering(false);
    put(&cluster, 1, LONG, &"v".repeat(LONG_BYTES)).await.unwrap();
    cluster.network.set_drop_probability(cluster.plan.drop_probability);
    cluster.network.set_reordering(cluster.plan.reorder);
    let work = async |stop: &CancellationToken| {
        let mut seen = Vec::new();
        while !stop.is_cancelled() {
            let at_work = book.rest.read().await;
            seen.extend(Box::pin(round(&cluster)).await);
            drop(at_work);
            sleep(Duration::from_secs(1)).await;
        }
        seen
    };
    let (violations, seen) = beside_faults(&cluster, &book, work).await;
    [violations, violations_in(&seen)].concat()
}

#[test]
fn reads_keep_their_order_under_faults() {
    try_all(&first_seeds("PIPELINE_SEEDS", 3), |seed| {
        with_seeded_sizes(seed, Box::pin(under_faults(seed)))
    });
}

fn in_a_healthy_cluster(strategy: Option<Mitigation>) -> Vec<String> {
    let run = async {
        let cluster = match strategy {
            Some(strategy) => started_with(Plan::steady(2, 1), strategy).await,
            None => started(Plan::steady(2, 1)).await.unwrap(),
        };
        put(&cluster, 1, LONG, &"v".repeat(LONG_BYTES)).await.unwrap();
        let mut seen = Vec::new();
        for _ in 0..20 {
            seen.extend(Box::pin(round(&cluster)).await);
            sleep(Duration::from_millis(500)).await;
        }
        assert!(seen.iter().all(|states| states.len() == 21));
        assert_eq!(cluster.mitigations("coalesce") > 0, strategy.is_some());
        violations_in(&seen)
    };
    let (violations, panics) = in_virtual_time(2, Box::pin(run));
    assert!(panics.is_empty(), "{panics:?}");
    violations
}

#[test]
fn a_hot_key_is_read_again_behind_a_newer_state() {
    assert_eq!(in_a_healthy_cluster(Some(Mitigation::ReplicateAndCoalesce)), [""; 0]);
}

#[test]
fn without_ordered_rounds_a_pipeline_goes_back_in_time() {
    assert_eq!(in_a_healthy_cluster(None), [""; 0]);
    let _out = disable(Safeguard::ReadsInOrder);
    assert!(!in_a_healthy_cluster(None).is_empty());
}
