//! Real processes of the real binary, reached through the real front ends, killed for real.
//!
//! Each test has a whole cluster to itself. Those that measure it or saturate the machine run alone, the others two at a time.

#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

mod alarms;
mod backup;
mod backup_stall;
mod blocked;
mod clients;
mod closed_shards;
mod collection_transfers;
mod compression;
mod containers;
mod damaged_shards;
mod departed;
mod dev;
mod diagnose;
mod directories;
mod disk;
mod documents;
mod durability;
mod family_copies;
mod fatal_entries;
mod following;
mod formation;
mod full_cluster;
mod function_store;
mod gathered_slots;
mod health;
mod init;
mod kept_keys;
mod kill;
mod large_transfers;
mod live_import;
mod load;
mod locks;
mod logs;
mod move_steps;
mod moves;
mod nodes;
mod operator_tools;
mod orders;
mod otlp;
mod over_shards;
mod overload;
mod pages;
mod point_in_time;
mod pop_delivery;
mod pubsub;
mod quotas;
mod redis_export;
mod redis_import;
mod refusals;
mod released_levels;
mod replica_count;
mod replica_waits;
mod resp_cluster;
mod restore_differences;
mod restore_settings;
mod restored;
mod restored_versions;
mod rounds;
mod s3_backups;
mod script_limits;
mod script_store;
mod security;
mod smart_client;
mod spilled_values;
mod stop;
mod store_export;
mod top;
mod trace;
mod upgrade_defaults;
mod watches;

use std::fs::File;

use tokio::sync::{Semaphore, SemaphorePermit};

static TURN: Semaphore = Semaphore::const_new(2);

/// Held while a test runs.
type Turn = (SemaphorePermit<'static>, Option<File>);

/// Waits until no other test runs. A test that panicked before does not matter to the next.
async fn turn() -> Turn {
    (TURN.acquire_many(2).await.unwrap(), lock_across_processes(File::lock))
}

/// The same for a test that mostly waits, and measures nothing: another one may run beside it.
async fn half_a_turn() -> Turn {
    (TURN.acquire().await.unwrap(), lock_across_processes(File::lock_shared))
}

/// cargo-nextest runs each test in a process of its own, two of this binary at a time.
fn lock_across_processes(lock: fn(&File) -> std::io::Result<()>) -> Option<File> {
    std::env::var_os("NEXTEST")?;
    // File locks are not fair. This one keeps later tests from passing one that waits.
    let queue = File::open(raftcache_test_support::binary()).unwrap();
    queue.lock().unwrap();
    let binary = File::open(std::env::current_exe().unwrap()).unwrap();
    lock(&binary).unwrap();
    Some(binary)
}
