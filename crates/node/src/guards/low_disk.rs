//! Keeps a nearly full disk from filling up, and gives it the space of deleted keys back.
//!
//! A delete only adds to the log. Its space returns with the shard's next snapshot, which no write would start.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::types::{GroupId, LogKey, NodeId};
use raftcache_storage::disk::offload;
use raftcache_storage::health::{LowSpace, check_space};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::guards::peer_space;
use crate::host::Host;

/// The free space is read again before writers of this speed reach the reserve, within `POLL_MIN` and `POLL_MAX`.
const WRITTEN_BYTES_PER_MS_MAX: u64 = 1 << 20;
const POLL_MIN: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_secs(1);
const REPORT_EVERY: Duration = Duration::from_millis(50);
const RECLAIM_EVERY: Duration = Duration::from_millis(250);
/// A shorter log is not worth a snapshot.
const LOG_BYTES_MIN: u64 = 2 << 20;

/// Runs until cancelled.
pub(crate) async fn run(host: Arc<Host>, cancel: CancellationToken) {
    let both = async { tokio::join!(report_space(&host), reclaim(&host)) };
    if host.durable() && host.storage.reserve_bytes > 0 {
        cancel.run_until_cancelled(both).await;
    }
    cancel.cancelled().await;
}

async fn report_space(host: &Host) {
    let reserve = host.storage.reserve_bytes;
    loop {
        let storage = Arc::clone(&host.storage);
        // The storage guard logs a failure.
        let free = offload(&host.storage.disk, move || storage.free_bytes()).await.ok().flatten();
        let low = check_space(true, free, reserve);
        host.registry.all().iter().for_each(|(_, group)| group.replica().set_low_space(low));
        heed_followers(host, free);
        if let Some(low) = low.filter(|low| low.is_critical()) {
            tokio::join!(tell_peers(host, low), sleep(REPORT_EVERY));
            continue;
        }
        let safe_ms = free.unwrap_or(u64::MAX).saturating_sub(reserve) / WRITTEN_BYTES_PER_MS_MAX;
        let pause = Duration::from_millis(safe_ms).clamp(POLL_MIN, POLL_MAX);
        let _woken = timeout(pause, host.peer_space.worsened.notified()).await;
    }
}

async fn tell_peers(host: &Host, low: LowSpace) {
    let Some(table) = host.current_table() else {
        return;
    };
    let is_stalled = host.storage.health.stall().is_some();
    let frame =
        peer_space::encode(if is_stalled { LowSpace { free_bytes: 0, ..low } } else { low });
    let (kind, until, mut calls) = (FrameKind::LowSpace, now() + REPORT_EVERY, Vec::new());
    for peer in table.nodes.keys().filter(|node| **node != host.node) {
        calls.push(host.transport.call(*peer, GroupId::CONTROLLER, kind, frame.clone(), until));
    }
    // A report that is lost is repeated.
    join_all(calls).await;
}

fn heed_followers(host: &Host, own_free_bytes: Option<u64>) {
    let Some(table) = host.current_table() else { return };
    let reports = host.peer_space.critical();
    let is_available = |node: &NodeId| *node == host.node || host.transport.is_connected(*node);
    for (id, group) in host.registry.all() {
        let reserve = table.placement(id).filter(|_| !reports.is_empty()).and_then(|placement| {
            let nodes =
                Vec::from_iter(placement.replicas.iter().map(|of| of.node).filter(is_available));
            let critical =
                Vec::from_iter(nodes.iter().filter_map(|node| reports.get(node).copied()));
            peer_space::blocking_reserve(
                &critical,
                (nodes.len(), placement.replicas.len()),
                own_free_bytes,
            )
        });
        group.replica().set_followers_full(reserve);
    }
}

/// Compacts one replica at a time: each needs space for its new snapshot beside the old one.
async fn reclaim(host: &Host) {
    let mut health = host.storage.health.watch();
    // The logical bytes of each replica at its last compaction.
    let mut compacted: BTreeMap<LogKey, u64> = BTreeMap::new();
    loop {
        if health.borrow().low.is_none() {
            compacted.clear();
        }
        if health.wait_for(|health| health.low.is_some()).await.is_err() {
            return;
        }
        sleep(RECLAIM_EVERY).await;
        for (_, group) in host.registry.all() {
            let replica = group.replica();
            let bytes = replica.summary().stats.bytes;
            let has_shrunk =
                compacted.get(&replica.key()).is_none_or(|then| bytes < then - then / 16);
            let has_long_log = replica.progress().log_bytes > LOG_BYTES_MIN.max(bytes / 4);
            if (has_shrunk || has_long_log) && replica.compact_all().await {
                compacted.insert(replica.key(), bytes);
            }
        }
        let storage = Arc::clone(&host.storage);
        let shrink = move || {
            let low = check_space(true, storage.free_bytes().ok()?, storage.reserve_bytes)?;
            // A log that is closed waits for the storage guard.
            storage.shard_wal.as_ref()?.get().ok().map(|wal| wal.shrink(low.free_bytes))
        };
        offload(&host.storage.disk, shrink).await;
    }
}
