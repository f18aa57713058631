//! Clusters near their memory limit, with hash tags that are larger than the initial quota of a shard. While the cluster
//! has room, no fast writer, move of slots, drain or restore evicts a key (docs/adr/0020-quotas.md).

mod auto_splits;
mod dataset;
pub mod gathered;
mod operator;
mod overdrafts;
mod policies;
pub mod pressure;
mod renames;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use raftcache_base::runtime::random::Random;
use tokio_util::sync::CancellationToken;

use self::dataset::{Dataset, FAST_WRITERS, LOST, RESTORE};
use self::operator::{Operator, Step};
use crate::book::Book;
use crate::cluster::Cluster;
use crate::nemesis::Nemesis;
use crate::plan::{Bug, Plan};
use crate::run::{first_seeds, heals, in_virtual_time, started, try_all};

/// Or `CAPACITY_SEEDS`.
const SEEDS: u64 = 3;
const SHARDS: u16 = 6;

/// Every third seed has four nodes: replicas move only there. The operator changes the shards, not the nemesis.
fn plan(seed: u64) -> Plan {
    let plan = Plan::new(seed, Bug::None);
    Plan {
        nodes: if seed.is_multiple_of(3) { 4 } else { 3 },
        shards: SHARDS,
        durable: true,
        reshards: false,
        // Or every value would cause a snapshot.
        snapshot_log_size: plan.snapshot_log_size.max(512 * 1024),
        ..plan
    }
}

/// An empty cluster, and keys that will fill 65 to 72 % of its fullest node.
async fn prepare(seed: u64) -> Result<(Arc<Cluster>, Arc<Book>, Dataset), String> {
    let (cluster, book) = (started(plan(seed)).await?, Book::new());
    let percent = 65 + Random::new(seed ^ 0xf111).bits() % 8;
    let dataset = Dataset::new(&cluster, &book, percent);
    Ok((cluster, book, dataset))
}

/// Without faults, because data grows: a full shard that cannot reach the controller may evict.
async fn fill_and_move(dataset: &Dataset, operator: &mut Operator) -> Result<(), String> {
    let (early, all) = (dataset.len() * 9 / 10, dataset.len());
    dataset.insert(0..early, FAST_WRITERS).await?;
    dataset.verify("the fast writers").await?;
    let insert = Box::pin(dataset.insert(early..all, FAST_WRITERS));
    let (inserted, split) = tokio::join!(insert, Box::pin(operator.perform(Step::Split)));
    inserted.and(split)?;
    dataset.verify("a split beside fast writers").await?;
    for step in [Step::Add, Step::Remove, Step::Remove] {
        operator.perform(step).await?;
        dataset.verify(&format!("{step:?}")).await?;
    }
    if operator.can_drain() {
        for step in [Step::Drain, Step::Join] {
            operator.perform(step).await?;
            dataset.verify(&format!("{step:?}")).await?;
        }
    }
    operator.has_moved_a_tag()
}

/// The faults of the seed beside `writes`, while shards come and go. Cancels `stop` after the last fault.
async fn move_under_faults(
    cluster: &Arc<Cluster>,
    book: &Arc<Book>,
    operator: &mut Operator,
    stop: &CancellationToken,
    writes: LocalBoxFuture<'_, ()>,
) -> Result<(), String> {
    let faults = async {
        Nemesis::new(Arc::clone(cluster), Arc::clone(book)).run().await;
        stop.cancel();
    };
    let orders = async {
        while !stop.is_cancelled() {
            let step = operator.choose(SHARDS);
            operator.perform(step).await?;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        Ok::<(), String>(())
    };
    let ((), ordered, ()) = tokio::join!(Box::pin(faults), Box::pin(orders), writes);
    ordered?;
    heals(cluster, book).await.into_iter().for_each(|problem| book.violated(problem));
    Ok(())
}

/// The same while values are overwritten by others of the same size.
async fn overwrite_under_faults(
    cluster: &Arc<Cluster>,
    book: &Arc<Book>,
    dataset: &Dataset,
    operator: &mut Operator,
) -> Result<(), String> {
    let stop = CancellationToken::new();
    let writes = Box::pin(dataset.overwrite(&stop));
    Box::pin(move_under_faults(cluster, book, operator, &stop, writes)).await?;
    dataset.verify("moves under faults").await
}

/// Each removal either keeps every key or is refused. The keys do not fit into one shard, so one is refused.
async fn shrink_until_refused(dataset: &Dataset, operator: &mut Operator) -> Result<(), String> {
    loop {
        let accepted = operator.perform(Step::Remove).await?;
        dataset.verify(&format!("a removal that left {} shards", operator.shards())).await?;
        if !accepted {
            return Ok(());
        }
    }
}

async fn moves(seed: u64) -> Result<Vec<String>, String> {
    let (cluster, book, dataset) = prepare(seed).await?;
    let mut operator = Operator::new(&cluster, &book, dataset.tag_slots());
    Box::pin(fill_and_move(&dataset, &mut operator)).await?;
    Box::pin(overwrite_under_faults(&cluster, &book, &dataset, &mut operator)).await?;
    Box::pin(shrink_until_refused(&dataset, &mut operator)).await?;
    println!("seed {seed}: {} keys, {operator}, {} virtual s", dataset.len(), book.now_ms() / 1000);
    Ok(book.close(&cluster.plan).0)
}

async fn restore(seed: u64) -> Result<Vec<String>, String> {
    let (cluster, book, dataset) = prepare(seed).await?;
    dataset.insert(0..dataset.len(), RESTORE).await?;
    dataset.verify("the restore").await?;
    Ok(book.close(&cluster.plan).0)
}

fn try_seeds<F: Future<Output = Result<Vec<String>, String>>>(run: fn(u64) -> F) {
    try_all(&first_seeds("CAPACITY_SEEDS", SEEDS), |seed| {
        let (outcome, panics) = in_virtual_time(seed, Box::pin(run(seed)));
        (outcome.unwrap_or_else(|problem| vec![problem]), panics)
    });
}

#[test]
fn no_writer_or_move_evicts_while_there_is_room() {
    try_seeds(moves);
}

#[test]
fn no_restore_evicts_while_there_is_room() {
    try_seeds(restore);
}

/// Also shows that the check sees an eviction.
#[test]
fn a_cluster_that_is_full_takes_writes_and_evicts() {
    let overfill = async {
        let (cluster, book) = (started(plan(1)).await.unwrap(), Book::new());
        let dataset = Dataset::new(&cluster, &book, 110);
        dataset.insert(0..dataset.len(), FAST_WRITERS).await.unwrap();
        dataset.verify("too many writes").await
    };
    let (verified, panics) = in_virtual_time(1, Box::pin(overfill));
    assert!(panics.is_empty(), "{panics:?}");
    assert!(verified.as_ref().is_err_and(|problem| problem.contains(LOST)), "{verified:?}");
}
