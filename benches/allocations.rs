//! What a Set allocates in a group of three replicas, all three together: `cargo bench --bench allocations`.
//!
//! One caller, one Set an entry, from the group's queue on (no sockets, no front end). Bytes that are
//! allocated are nearly all copies of the value, so the last column says how often it is copied. The figures hardly
//! change from run to run; heartbeats are in them.

#![allow(clippy::unwrap_used, reason = "shared with tests, whose helpers may panic")]

use std::alloc::System;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use raftcache_base::metrics::Metrics;
use raftcache_core::types::Expiry;
use raftcache_raft::testing::kit::{Cluster, Options};
use raftcache_raft::testing::workload::{set, within};
use raftcache_storage::engine::raft_engine_wal::RaftEngineWal;
use raftcache_storage::engine::sled_wal::SledWal;
use raftcache_storage::wal::{FlushMode, Wal};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const SETS: usize = 1_000;
const KEYS: usize = 100;
const GROUP_BYTES_MAX: u64 = 64 << 20;

fn wals(log: &str, dir: &Path) -> Vec<Arc<dyn Wal>> {
    let open = |replica: usize| -> Arc<dyn Wal> {
        let path = dir.join(replica.to_string());
        match log {
            "sled" => SledWal::open(&path, Metrics::new(), FlushMode::Always).unwrap(),
            _ => RaftEngineWal::open(&path, Metrics::new(), FlushMode::Always).unwrap(),
        }
    };
    if log == "none" { Vec::new() } else { (0..3).map(open).collect() }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    println!(
        "{:>12} {:>12} {:>14} {:>12} {:>8}",
        "log", "value bytes", "allocations", "bytes", "copies"
    );
    for log in ["none", "raft-engine", "sled"] {
        for value_bytes in [64, 64 * 1024] {
            let dir = tempfile::tempdir().unwrap();
            let options =
                Options { wals: wals(log, dir.path()), ..Options::bare(1, GROUP_BYTES_MAX) };
            let cluster = Cluster::with(options).await;
            let (_, leader) = cluster.leader(&[]).await;
            let value = Bytes::from(vec![b'v'; value_bytes]);
            let run = async |sets: usize| {
                for number in 0..sets {
                    let write =
                        set(format!("key-{:04}", number % KEYS), value.clone(), Expiry::Never);
                    leader.write(vec![write], within(10)).await.unwrap();
                }
            };
            // So that the keys are there, and buffers have grown.
            run(KEYS).await;
            let region = Region::new(ALLOCATOR);
            run(SETS).await;
            let change = region.change();
            let bytes = change.bytes_allocated as f64 / SETS as f64;
            println!(
                "{log:>12} {value_bytes:>12} {:>14.0} {bytes:>12.0} {:>8.1}",
                change.allocations as f64 / SETS as f64,
                bytes / value_bytes as f64,
            );
            cluster.shutdown().await;
        }
    }
}
