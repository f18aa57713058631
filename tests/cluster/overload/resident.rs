//! An idle node is small, also after it held much, or values of other sizes.

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use super::watch::{memory, metric};
use crate::half_a_turn;

/// Without the program's code, whose size depends on the profile.
const IDLE_BYTES_MAX: u64 = 24 << 20;

fn largest(cluster: &mut ProcessCluster) -> u64 {
    (0..3).map(|at| memory(cluster, at, "RssAnon")).max().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn the_memory_of_keys_and_logs_returns_to_the_system() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "runtime.worker_threads=1"];
    let mut cluster =
        ProcessCluster::start(Shape { shards: 6, flags, ..Shape::new("memory") }).await;
    let client = redis::Client::open(format!("redis://{}", cluster.members[0].resp)).unwrap();
    let mut connection = client.get_connection().unwrap();
    let value = "v".repeat(64 << 10);
    for key in 0..600 {
        redis::cmd("SET").arg(key).arg(&value).exec(&mut connection).unwrap();
    }
    assert!(largest(&mut cluster) > IDLE_BYTES_MAX);
    redis::cmd("FLUSHALL").exec(&mut connection).unwrap();
    let small = async || Some(largest(&mut cluster)).filter(|bytes| *bytes <= IDLE_BYTES_MAX);
    until("every node is small again", FORMS, small).await;
}

/// Each round leaves a value in every page of its size, and together these pages exceed the process's limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn sizes_that_drift_evict_nothing_and_leave_no_memory_behind() {
    const ROUND_BYTES: usize = 36 << 20;
    const KEPT_EVERY: usize = 16;
    let _turn = half_a_turn().await;
    let flags =
        &["--set=runtime.worker_threads=2", "--set=memory.process_max=256MiB", "--maxmemory=64MiB"];
    let shape = Shape { nodes: 1, shards: 2, flags, ..Shape::new("memory") };
    let mut cluster = ProcessCluster::start(shape).await;
    let client = redis::Client::open(format!("redis://{}", cluster.members[0].resp)).unwrap();
    let mut connection = client.get_connection().unwrap();
    let mut kept = 0;
    for size in [7_000, 12_000, 16_000, 20_000, 24_000, 28_000, 32_000] {
        let (value, keys) = ("v".repeat(size), ROUND_BYTES / size / KEPT_EVERY);
        let key = |group: usize, member: usize| format!("{size}:{group}:{member}");
        for group in 0..keys {
            let mut writes = redis::pipe();
            for member in 0..KEPT_EVERY {
                match member % 2 == group % 2 {
                    true => writes.set(key(group, member), &value),
                    false => writes.hset(key(group, member), "field", &value),
                };
            }
            writes.exec(&mut connection).unwrap();
        }
        for group in 0..keys {
            let deleted = Vec::from_iter((1..KEPT_EVERY).map(|member| key(group, member)));
            redis::cmd("DEL").arg(deleted).exec(&mut connection).unwrap();
        }
        kept += keys;
        assert_eq!(redis::cmd("DBSIZE").query(&mut connection), Ok(kept), "after {size} bytes");
    }
    let data_bytes = metric(&cluster, 0, "raftcache_shard_bytes").await as u64;
    let bytes_max = IDLE_BYTES_MAX + 2 * data_bytes + (16 << 20);
    let small = async || (memory(&mut cluster, 0, "RssAnon") <= bytes_max).then_some(());
    until("the node is small again", FORMS, small).await;

    redis::cmd("MEMORY").arg("PURGE").exec(&mut connection).unwrap();
    assert!(metric(&cluster, 0, "raftcache_defrag_passes_total").await > 0.0);
    let info: redis::InfoDict = redis::cmd("INFO").query(&mut connection).unwrap();
    let field = |name| info.get::<u64>(name).unwrap();
    assert!((data_bytes..bytes_max).contains(&field("allocator_allocated")));
    assert!(field("active_defrag_key_hits") >= kept as u64);
    assert_eq!(field("evicted_keys"), 0);
}
