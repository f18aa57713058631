//! Full clusters whose policy and limits change under faults and moves. Replicas stay equal (INV-3), and `noeviction`
//! keeps every acknowledged key. So does the default policy with the kept keys.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::random::Random;
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::EvictionPolicy;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::dataset::{Dataset, FAST_WRITERS, usage};
use super::operator::Operator;
use super::{SHARDS, plan, try_seeds};
use crate::book::Book;
use crate::cluster::Cluster;
use crate::nemesis::Nemesis;
use crate::plan::Plan;
use crate::run::{heals, in_virtual_time, started};

/// Virtual time in which a change must succeed, faults included.
const TIMEOUT: Duration = Duration::from_secs(240);
const MIB: u64 = 1 << 20;

fn draw<T: Copy>(random: &mut Random, among: &[T]) -> T {
    among[random.bits() as usize % among.len()]
}

/// Repeats the change at one node after the other until it succeeds.
pub(super) async fn set(cluster: &Cluster, change: EvictionChange) -> Result<(), String> {
    let until = now() + TIMEOUT;
    for id in cluster.ids().into_iter().cycle().take_while(|_| now() < until) {
        sleep(Duration::from_millis(100)).await;
        let Some(life) = cluster.life(id) else { continue };
        let order = life.service.change_eviction(change, now() + Duration::from_secs(5));
        tokio::select! {
            biased;
            () = life.dead.cancelled() => {}
            answer = life.process.task("order", Box::pin(order)) => if answer.is_ok() { return Ok(()) },
        }
    }
    Err(format!("liveness: {change:?} was not applied in {TIMEOUT:?}"))
}

/// The faults of the seed beside `work`, while shards come and go, the limits change, and the policy is drawn `among`
/// these. Cancels `stop` after the last fault, and ends with the comparison of the replicas.
async fn change_under_faults(
    (cluster, book, dataset): (&Arc<Cluster>, &Arc<Book>, &Dataset),
    among: &[EvictionPolicy],
    stop: &CancellationToken,
    work: LocalBoxFuture<'_, ()>,
) -> Result<(), String> {
    let mut operator = Operator::new(cluster, book, dataset.tag_slots());
    operator.forces = true;
    let faults = async {
        Nemesis::new(Arc::clone(cluster), Arc::clone(book)).run().await;
        stop.cancel();
    };
    let moves = async {
        while !stop.is_cancelled() {
            let step = operator.choose(SHARDS);
            operator.perform(step).await?;
            sleep(Duration::from_millis(500)).await;
        }
        Ok::<(), String>(())
    };
    let (mut random, mut drawn) =
        (Random::new(cluster.plan.seed ^ 0xc4a6), vec![cluster.plan.eviction]);
    let changes = async {
        while !stop.is_cancelled() {
            sleep(Duration::from_millis(random.bits() % 3_000)).await;
            let policy = Some(draw(&mut random, among));
            let entries_max = Some(draw(&mut random, &[0, 0, dataset.len() as u64 / 2]));
            let shard_bytes = Some(draw(&mut random, &[MIB, MIB, MIB + 123_457]));
            set(cluster, EvictionChange { policy, entries_max, shard_bytes, ..Default::default() })
                .await?;
            drawn.extend(policy);
        }
        Ok::<(), String>(())
    };
    let ((), moved, changed, ()) =
        tokio::join!(Box::pin(faults), Box::pin(moves), Box::pin(changes), work);
    moved.and(changed)?;
    println!("seed {}: {operator}; {drawn:?}", cluster.plan.seed);
    // The check of liveness writes to every shard.
    set(
        cluster,
        EvictionChange {
            policy: None,
            entries_max: Some(0),
            shard_bytes: Some(16 * MIB),
            ..Default::default()
        },
    )
    .await?;
    heals(cluster, book).await.into_iter().for_each(|problem| book.violated(problem));
    if cluster.digest_mismatches() > 0 {
        return Err("INV-3: a replica differed from its leader".to_owned());
    }
    for (node, group) in cluster.groups() {
        let applied = group.replica().with_machine(Machine::eviction);
        if Some(&applied.policy) != drawn.last() || applied.entries_max != 0 {
            return Err(format!("n{node} has {applied:?} after {drawn:?}"));
        }
    }
    Ok(())
}

/// An empty cluster with a drawn policy, and more keys than it can hold.
async fn prepare(seed: u64) -> Result<(Arc<Cluster>, Arc<Book>, Dataset), String> {
    let eviction = draw(&mut Random::new(seed ^ 0xe71c), &EvictionPolicy::ALL);
    let (cluster, book) = (started(Plan { eviction, ..plan(seed) }).await?, Book::new());
    let mut dataset = Dataset::new(&cluster, &book, 160);
    dataset.has_deadlines = true;
    Ok((cluster, book, dataset))
}

fn evictions(cluster: &Cluster) -> u64 {
    cluster.replicas().iter().map(|replica| replica.evictions).sum()
}

async fn any_policy(seed: u64) -> Result<Vec<String>, String> {
    let ((cluster, book, dataset), stop) = (prepare(seed).await?, CancellationToken::new());
    dataset.offer(Duration::ZERO, &stop).await;
    let (policy, evicted) = (cluster.plan.eviction, evictions(&cluster));
    if (evicted == 0) != (policy == EvictionPolicy::NoEviction) {
        return Err(format!("{policy} evicted {evicted} keys; {}", usage(&cluster)));
    }
    let work = Box::pin(dataset.churn(&stop));
    Box::pin(change_under_faults((&cluster, &book, &dataset), &EvictionPolicy::ALL, &stop, work))
        .await?;
    Ok(book.close(&cluster.plan).0)
}

/// No key is written again after its acknowledgement: that would hide an eviction.
async fn no_eviction(seed: u64) -> Result<Vec<String>, String> {
    let ((cluster, book, dataset), stop) = (prepare(seed).await?, CancellationToken::new());
    let policy = EvictionPolicy::NoEviction;
    set(&cluster, EvictionChange { policy: Some(policy), ..EvictionChange::default() }).await?;
    dataset.offer(Duration::ZERO, &stop).await;
    let is_full = |machine: &Machine| 100 * machine.bytes() > 98 * machine.bytes_max();
    if !cluster.groups().iter().any(|(_, group)| group.replica().with_machine(is_full)) {
        return Err(format!("no shard is full; {}", usage(&cluster)));
    }
    let work = Box::pin(async {
        while !stop.is_cancelled() {
            dataset.offer(Duration::from_millis(500), &stop).await;
            sleep(Duration::from_millis(500)).await;
        }
    });
    Box::pin(change_under_faults((&cluster, &book, &dataset), &[policy], &stop, work)).await?;
    dataset.verify("moves and lower limits under noeviction").await?;
    Ok(book.close(&cluster.plan).0)
}

/// A full cache gets kept keys, of which one hash tag has more than twice the average quota.
async fn kept_keys(seed: u64) -> Result<Vec<String>, String> {
    let (cluster, book) = (started(plan(seed)).await?, Book::new());
    let (pages, stop) = (Dataset::new(&cluster, &book, 160), CancellationToken::new());
    pages.offer(Duration::ZERO, &stop).await;
    let names =
        (0..330).map(|n| if n % 11 == 0 { format!("job-{n}") } else { format!("{{jobs}}{n}") });
    let keys = (vec!["{jobs}".to_owned()], names.map(Into::into).collect());
    let mut jobs = Dataset::of_keys(&cluster, &book, keys, 7 * 1024);
    (jobs.is_kept, jobs.has_deadlines) = (true, true);
    jobs.offer(Duration::ZERO, &stop).await;
    let leaders = cluster.replicas().into_iter().filter(|of| of.role == "leader");
    let kept_bytes: u64 = leaders.map(|of| of.kept_bytes).sum();
    if kept_bytes < jobs.len() as u64 * 7 * 1024 {
        return Err(format!("kept keys were refused beside cache entries; {}", usage(&cluster)));
    }
    let (work, among) = (Box::pin(pages.churn(&stop)), [EvictionPolicy::VolatileCacheLru]);
    Box::pin(change_under_faults((&cluster, &book, &jobs), &among, &stop, work)).await?;
    jobs.verify("moves and lower limits beside cache entries").await?;
    Ok(book.close(&cluster.plan).0)
}

#[test]
fn kept_keys_take_the_room_of_cache_entries_and_stay() {
    try_seeds(kept_keys);
}

#[test]
fn replicas_stay_equal_while_the_policy_changes() {
    try_seeds(any_policy);
}

#[test]
fn noeviction_keeps_every_acknowledged_key() {
    try_seeds(no_eviction);
}

#[test]
fn a_larger_cache_holds_more_and_a_smaller_one_evicts_without_writes() {
    let resize = async {
        let (cluster, book) = (started(plan(1)).await?, Book::new());
        let (dataset, keep) = (Dataset::new(&cluster, &book, 130), EvictionChange::default());
        set(&cluster, EvictionChange { shard_bytes: Some(2 * MIB), ..keep }).await?;
        dataset.insert(0..dataset.len(), FAST_WRITERS).await?;
        dataset.verify("the cache grew").await?;
        set(&cluster, EvictionChange { shard_bytes: Some(MIB), ..keep }).await?;
        let shards = || cluster.replicas().into_iter().filter(|of| of.group.shard().is_some());
        sleep(Duration::from_secs(30)).await;
        let bytes = shards().map(|of| of.bytes).sum::<u64>() / cluster.plan.replicas;
        assert!((5 * MIB..=6 * MIB).contains(&bytes), "{}", usage(&cluster));
        set(&cluster, EvictionChange { entries_max: Some(63), ..keep }).await?;
        let table = cluster.table().unwrap();
        for of in shards().filter(|of| of.role == "leader") {
            let slots = table.owned_by(of.group.shard().unwrap()).len();
            assert_eq!(of.keys, (63 * slots / table.slots.len()) as u64);
        }
        Ok::<(), String>(())
    };
    assert_eq!(in_virtual_time(1, Box::pin(resize)), (Ok(()), Vec::new()));
}
