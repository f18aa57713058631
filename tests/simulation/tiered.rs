//! Compression and a tiny disk tier. Each node has another amount of memory, and replicas must stay equal (INV-3).

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::random::Random;
use raftcache_core::types::Error;
use raftcache_core::types::compression::Codec;
use raftcache_jepsen::spilling::large_value;
use raftcache_node::config::Config;
use raftcache_storage::metrics::StorageMetrics;
use raftcache_storage::sim_files::ScratchFaults;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::book::Book;
use crate::cluster::Cluster;
use crate::disks::{ask, get, put, until};
use crate::intent::atomic;
use crate::plan::{Bug, Plan};
use crate::run::{
    Clients, beside_faults, equal, first_seeds, heals, in_virtual_time, started, try_all,
};
use crate::scripts::redis_steps;

const DIR: &str = "/tier";
/// Keys that no client of the seed touches. They pass through snapshots, moves and reclaim while they are cold.
const IDLE_KEYS: i64 = 40;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Node 1 spills every value, node 2 most, and node 3 has memory for all.
pub fn configure(config: &mut Config, seed: u64) {
    let at = config.node.id - 1;
    config.cache.compression = [Codec::Lz4, Codec::Zstd][((seed + at) % 2) as usize];
    config.tier.dir = DIR.into();
    config.tier.size_max = 1 << 20;
    config.tier.memory_max = [1, 8 << 10, 64 << 20][(at % 3) as usize];
}

/// Asks the nodes in turn until one answers.
async fn answered<T>(cluster: &Cluster, request: impl AsyncFn(u64) -> Result<T, Error>) -> T {
    let (deadline, mut id) = (now() + TIMEOUT, 1);
    loop {
        match Box::pin(request(id)).await {
            Ok(answer) => return answer,
            Err(error) => assert!(now() < deadline, "liveness: {error}"),
        }
        id = id % cluster.plan.nodes + 1;
        sleep(Duration::from_millis(50)).await;
    }
}

async fn write(cluster: &Cluster, key: &str, number: i64) {
    let value = large_value(number);
    answered(cluster, async |id| put(cluster, id, key, &value).await).await;
}

/// A cluster whose idle keys are compressed, and on the disk of node 1.
async fn filled(plan: Plan) -> Arc<Cluster> {
    let cluster = started(Plan { tier: true, ..plan }).await.unwrap();
    for number in 0..IDLE_KEYS {
        write(&cluster, &format!("idle-{number}"), number).await;
    }
    equal(&cluster, &Book::new()).await.unwrap();
    for shard in cluster.replicas().iter().filter(|replica| replica.group.shard().is_some()) {
        let plain_bytes = shard.keys * large_value(0).len() as u64;
        assert!(shard.bytes <= plain_bytes / 2, "values are not compressed: {shard:?}");
    }
    let spilled = || cluster.counted(|metrics| metrics.of::<StorageMetrics>().tier.demotions.get());
    until("values are spilled", || spilled() >= IDLE_KEYS as u64 / 2).await;
    cluster
}

async fn read_idle_keys(cluster: &Cluster) {
    for number in 0..IDLE_KEYS {
        let key = format!("idle-{number}");
        let found = answered(cluster, async |id| get(cluster, id, &key).await).await;
        assert_eq!(found, Some(Bytes::from(large_value(number))), "{key}");
    }
}

/// Writes the first byte of each value again. So every replica reads its own copy, and the result enters its digest.
async fn rewrite_idle_keys(cluster: &Cluster) {
    for number in 0..IDLE_KEYS {
        let line = format!("setrange idle-{number} 0 {}", &large_value(number)[..1]);
        let operation = || atomic(redis_steps(&line), Vec::new());
        answered(cluster, async |id| ask(cluster, id, operation()).await).await;
    }
}

async fn check_replicas(cluster: &Cluster) {
    // Nodes publish their blocking reads once a second.
    sleep(Duration::from_secs(2)).await;
    equal(cluster, &Book::new()).await.unwrap();
    assert_eq!(cluster.digest_mismatches(), 0);
    assert_eq!(cluster.network.panics(), 0);
    assert!(
        cluster.counted(|metrics| metrics.of::<StorageMetrics>().tier.reads.get()) > 0,
        "the tier was never read"
    );
    assert_eq!(
        cluster.counted(|metrics| metrics.of::<StorageMetrics>().tier.blocking_reads.get()),
        0,
        "blocking reads"
    );
}

/// Only faults that cost no replica: the seed's own faults may take another one of the same shard.
async fn slow_and_full_tiers(cluster: &Cluster) {
    let mut random = Random::new(cluster.plan.seed ^ 0x71e4);
    for _ in 0..8 {
        let files = cluster.files(1 + random.bits() % cluster.plan.nodes);
        let writes = random.bits().is_multiple_of(3).then_some(ErrorKind::StorageFull);
        let latency = Duration::from_millis(random.bits() % 50);
        files.set_scratch_faults(ScratchFaults { writes, latency, reads: None });
        sleep(Duration::from_secs(1)).await;
        // A short delay stays, so that writes overtake reads of the disk.
        files.set_scratch_faults(ScratchFaults { latency: latency / 10, ..Default::default() });
    }
}

async fn under_faults(seed: u64) -> Vec<String> {
    let snapshot_log_size = if seed.is_multiple_of(3) { 8 << 20 } else { 32 << 10 };
    let cluster = filled(Plan { snapshot_log_size, ..Plan::new(seed, Bug::None) }).await;
    let book = Book::new();
    let era = book.era_number();
    let work = async |_: &CancellationToken| slow_and_full_tiers(&cluster).await;
    let (violations, ()) = beside_faults(&cluster, &book, work).await;
    if !violations.is_empty() {
        return violations;
    }
    // A new era begins where a `memory` cluster loses all keys.
    if book.era_number() == era {
        read_idle_keys(&cluster).await;
        rewrite_idle_keys(&cluster).await;
    }
    check_replicas(&cluster).await;
    Vec::new()
}

#[test]
fn unequal_memory_keeps_the_invariants_under_faults() {
    try_all(&first_seeds("TIER_SEEDS", 4), |seed| {
        in_virtual_time(seed, Box::pin(under_faults(seed)))
    });
}

#[derive(Clone, Copy, Debug)]
enum TierFault {
    Full,
    Unreadable,
    Flipped,
    Truncated,
}

async fn with_broken_tier(fault: TierFault, durable: bool) -> Vec<String> {
    let (cluster, book) = (filled(Plan { durable, ..Plan::steady(2, 3) }).await, Book::new());
    let (clients, files) = (Clients::start(&cluster, &book), cluster.files(1));
    let damage = |change: fn(&mut Vec<u8>)| {
        let segments = files.paths().into_iter().filter(|path| path.starts_with(DIR));
        segments.for_each(|path| files.corrupt(&path, change).unwrap());
    };
    let mut faults = ScratchFaults::default();
    match fault {
        TierFault::Full => faults.writes = Some(ErrorKind::StorageFull),
        TierFault::Unreadable => faults.reads = Some(ErrorKind::Other),
        TierFault::Flipped => {
            damage(|file| file.iter_mut().step_by(499).for_each(|byte| *byte ^= 4))
        }
        TierFault::Truncated => damage(|file| file.truncate(file.len() / 2)),
    }
    files.set_scratch_faults(faults);
    let errors = || {
        cluster.counted(|metrics| match fault {
            TierFault::Full => metrics.of::<StorageMetrics>().tier.write_errors.get(),
            _ => metrics.of::<StorageMetrics>().tier.read_errors.get(),
        })
    };
    let repair = async {
        until("the fault is met", || errors() > 0).await;
        sleep(Duration::from_secs(3)).await;
        files.set_scratch_faults(ScratchFaults::default());
    };
    let work = async {
        read_idle_keys(&cluster).await;
        rewrite_idle_keys(&cluster).await;
    };
    tokio::join!(repair, work);
    clients.finish().await;
    until("node 1 has all its replicas", || {
        let statuses = cluster.statuses();
        statuses.iter().all(|node| node.ready && node.replicas.len() == statuses[2].replicas.len())
    })
    .await;
    let mut violations = heals(&cluster, &book).await;
    violations.extend(book.close(&cluster.plan).0);
    rewrite_idle_keys(&cluster).await;
    read_idle_keys(&cluster).await;
    check_replicas(&cluster).await;
    violations
}

#[test]
fn a_broken_tier_gives_no_wrong_value_and_no_miss() {
    use TierFault::{Flipped, Full, Truncated, Unreadable};
    let cases =
        [(Full, true), (Unreadable, true), (Flipped, true), (Flipped, false), (Truncated, false)];
    try_all(&cases, |(fault, durable)| {
        in_virtual_time(2, Box::pin(with_broken_tier(fault, durable)))
    });
}

#[test]
fn idle_values_outlive_the_reclaim_of_their_segments() {
    let run = async {
        // Logs of this size would fill the tier.
        let cluster = filled(Plan { snapshot_log_size: 8 << 20, ..Plan::steady(2, 2) }).await;
        // More than twice the size of the tier. Each idle key is written again, so that it lies between dead values.
        for round in 0..IDLE_KEYS {
            write(&cluster, &format!("idle-{round}"), round).await;
            for number in 0..80 {
                write(&cluster, &format!("busy-{number}"), round).await;
            }
        }
        let relocated =
            || cluster.counted(|metrics| metrics.of::<StorageMetrics>().tier.relocated_bytes.get());
        until("values are relocated", || relocated() > 0).await;
        rewrite_idle_keys(&cluster).await;
        read_idle_keys(&cluster).await;
        check_replicas(&cluster).await;
        assert_eq!(
            cluster.counted(|metrics| metrics.of::<StorageMetrics>().tier.read_errors.get()),
            0
        );
    };
    let ((), panics) = in_virtual_time(2, Box::pin(run));
    assert!(panics.is_empty(), "{panics:?}");
}
