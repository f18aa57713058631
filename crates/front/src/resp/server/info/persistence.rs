//! `INFO persistence` and `LASTSAVE`. A snapshot saves a replica and shortens its log, so it counts both as a save of
//! the RDB file and as a rewrite of the append-only file. A node never forks.

use std::time::Duration;

use raftcache_base::metrics::process;
use raftcache_base::runtime::clock::now;
use raftcache_core::types::RespValue;
use raftcache_service::NodeStatus;
use raftcache_service::metrics::{SaveHistory, StorageMetrics};

use super::Fields;
use crate::resp::shared::Resp;

fn is_durable(resp: &Resp) -> bool {
    resp.durability().starts_with("wal")
}

/// In `memory` durability no snapshot outlives the process, so none is a save.
fn saves(resp: &Resp) -> SaveHistory {
    match is_durable(resp) {
        true => resp.metrics.of::<StorageMetrics>().saves.history(),
        false => SaveHistory::default(),
    }
}

/// As in Redis, the start of the process until the first save.
fn last_save_s(saves: &SaveHistory) -> u64 {
    saves.last_saved_ms.map_or(process::started() as u64, |ms| ms / 1_000)
}

/// `LASTSAVE`.
pub(in crate::resp) fn last_save(resp: &Resp) -> RespValue {
    RespValue::Integer(last_save_s(&saves(resp)).cast_signed())
}

pub(super) fn persistence(resp: &Resp, status: &NodeStatus) -> Fields {
    let (storage, saves) = (resp.metrics.of::<StorageMetrics>(), saves(resp));
    let seconds = |time: Option<Duration>| time.map_or(-1, |time| time.as_secs().cast_signed());
    let outcome = |is_ok: bool| if is_ok { "ok" } else { "err" };
    let running = saves.running.first().map(|began| now() - *began);
    let shards = status.replicas.iter().filter(|replica| replica.group.shard().is_some());
    let unsaved = shards.map(|replica| match is_durable(resp) {
        true => replica.applied_index.saturating_sub(replica.snapshot_index),
        false => replica.applied_index,
    });
    let mut fields = fields! {
        // ioredis sends no command while this is 1. A node that is not ready may still serve most keys,
        // and answers an error for the others.
        loading: u8::from(resp.front.table().slots.is_empty()),
        async_loading: 0,
        current_cow_peak: 0,
        current_cow_size: 0,
        current_cow_size_age: 0,
        current_fork_perc: "0.00",
        rdb_changes_since_last_save: unsaved.sum::<u64>(),
        rdb_bgsave_in_progress: u8::from(running.is_some()),
        rdb_last_save_time: last_save_s(&saves),
        rdb_last_bgsave_status: outcome(saves.failures == 0),
        rdb_last_bgsave_time_sec: seconds(saves.last_duration),
        rdb_current_bgsave_time_sec: seconds(running),
        rdb_saves: saves.saved,
        rdb_last_cow_size: 0,
        aof_enabled: u8::from(is_durable(resp)),
        aof_rewrite_in_progress: u8::from(running.is_some()),
        aof_rewrite_scheduled: 0,
        aof_last_rewrite_time_sec: seconds(saves.last_duration),
        aof_current_rewrite_time_sec: seconds(running),
        aof_last_bgrewrite_status: outcome(saves.failures == 0),
        aof_rewrites: saves.saved,
        aof_rewrites_consecutive_failures: saves.failures,
        aof_last_write_status: outcome(storage.storage_stalled.get() == 0),
        aof_last_cow_size: 0,
        module_fork_in_progress: 0,
        module_fork_last_cow_size: 0,
    };
    if is_durable(resp) {
        let snapshots = storage.storage_snapshot_bytes.get();
        fields.extend(fields! {
            aof_current_size: snapshots + storage.storage_log_bytes.get(),
            aof_base_size: snapshots,
            aof_pending_rewrite: 0,
        });
    }
    fields.extend(fields! { raftcache_durability: status.durability });
    fields
}
