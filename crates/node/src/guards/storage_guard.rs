//! Watches the node's disk: tells the replicas while space is low, stops the durable replicas when the disk fails,
//! and restarts them when it accepts writes again. A replica that cannot read a value from the tier restarts alone.
//!
//! That restart takes the crash recovery path: the logs are opened and checked, and the replicas recover under their
//! old ids and do not vote for one election time-out. See `docs/adr/0002-write-ahead-log.md`.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftcache_base::runtime::backoff::Backoff;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::LogKey;
use raftcache_storage::disk::offload;
use raftcache_storage::health::{LowSpace, TIER_STALL};
use raftcache_storage::wal::wal_slot::WalSlot;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::host::Host;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Polls between two measurements of disk usage.
const POLLS_PER_MEASUREMENT: u32 = 10;
/// Between attempts to use a failed disk.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// The backoff is not reset for a disk that fails again within this time.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(30);
const TIER_PAUSE_MIN: Duration = Duration::from_secs(1);
const TIER_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Longer than a restart takes to fill the tier again.
const TIER_PAUSE_RESET_AFTER: Duration = Duration::from_secs(3_600);

/// Slows the restarts that a failing tier causes. The data disk is healthy then, so nothing else delays them.
#[derive(Default)]
struct TierPauses {
    last: Option<(Instant, Duration)>,
}

impl TierPauses {
    fn after_failure(&mut self, at: Instant) -> Duration {
        let pause = match self.last {
            Some((last, pause)) if at < last + TIER_PAUSE_RESET_AFTER => {
                (pause * 2).clamp(TIER_PAUSE_MIN, TIER_PAUSE_MAX)
            }
            Some(_) | None => Duration::ZERO,
        };
        self.last = Some((at, pause));
        pause
    }
}

/// Runs until cancelled.
pub(crate) async fn run(host: Arc<Host>, cancel: CancellationToken) {
    let mut health = host.storage.health.watch();
    let mut polls = 0u32;
    let (mut backoff, mut healed): (Backoff, Option<Instant>) = (BACKOFF, None);
    let mut tier_pauses = TierPauses::default();
    let mut restarted = BTreeMap::new();
    loop {
        restart_unreadable(&host, &mut restarted).await;
        if let Some(stall) = host.storage.health.stall() {
            let pause = (stall.what == TIER_STALL).then(|| tier_pauses.after_failure(now()));
            if healed.is_none_or(|at| now() >= at + BACKOFF_RESET_AFTER) {
                backoff.reset();
            }
            if cancel.run_until_cancelled(restart(&host, pause, &mut backoff)).await.is_none() {
                return;
            }
            healed = Some(now());
        }
        replace_damaged_logs(&host);
        let measure = polls.is_multiple_of(POLLS_PER_MEASUREMENT);
        polls = polls.wrapping_add(1);
        report_pressure(&host, check_space(&host, measure).await);
        tokio::select! {
            biased;
            () = cancel.cancelled() => return,
            // The sender lives as long as the host.
            _ = health.wait_for(|health| health.stall.is_some()) => {}
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Restarts each replica that the tier has failed. A restart writes all its values anew, so a second failure is not
/// damage, but the disk's.
async fn restart_unreadable(host: &Host, restarted: &mut BTreeMap<LogKey, Instant>) {
    restarted.retain(|_, at| now() < *at + TIER_PAUSE_RESET_AFTER);
    for (_, group) in host.registry.all() {
        let Some(why) = group.replica().tier_failure() else { continue };
        let key = group.replica().key();
        if restarted.insert(key, now()).is_some() {
            // This kind says that the write-ahead log has lost nothing, also in `wal-async`.
            host.storage.health.reporter().failed(TIER_STALL, why, io::ErrorKind::StorageFull);
            return;
        }
        host.stop_for_restart(key).await;
    }
}

/// The replicas still have their state in memory. At their next start, a damaged record would cost them their logs.
fn replace_damaged_logs(host: &Host) {
    let is_damaged = |slot: &WalSlot| {
        let is_damaged = slot.get().is_ok_and(|wal| wal.take_damage());
        if is_damaged {
            let what = format!("{} is damaged: snapshots replace its logs", slot.name());
            host.storage.health.reporter().report_transient("log", &what);
        }
        is_damaged
    };
    if host.storage.shard_wal.as_deref().is_some_and(is_damaged) {
        host.registry.all().iter().for_each(|(_, group)| group.replica().replace_log());
    }
    if is_damaged(&host.storage.control_wal)
        && let Some(replica) = host.controller_replica()
    {
        replica.replace_log();
    }
}

/// Checks the free space; with `measure`, also updates the usage metrics.
async fn check_space(host: &Arc<Host>, measure: bool) -> Option<LowSpace> {
    let at = Arc::clone(host);
    let space = offload(&host.storage.disk, move || {
        let storage = &at.storage;
        let measured = match measure {
            true => storage.measure(&at.metrics, [&at.shard_files, &at.control_files]),
            false => Ok(()),
        };
        if let Err(error) = measured {
            tracing::warn!(%error, "cannot measure the disk usage of the logs");
        }
        io::Result::Ok((storage.free_bytes()?, storage.disk.size_bytes(&storage.data_dir)?))
    });
    let space = space.await;
    {
        let mut resources = host.metrics.resources.lock();
        (resources.disk_free_bytes, resources.disk_bytes) =
            *space.as_ref().unwrap_or(&(None, None));
    }
    match space {
        Ok((free, _)) => host.storage.health.see_disk_pressure(free, host.storage.reserve_bytes),
        Err(error) => {
            tracing::warn!(%error, "cannot tell how much space the disk has");
            None
        }
    }
}

/// Reports the disk pressure to the durable replicas. In-memory replicas depend only on the tier.
fn report_pressure(host: &Host, low: Option<LowSpace>) {
    let reserve = low.map(|low| low.reserve_bytes);
    for (_, group) in host.registry.all() {
        group.replica().see_disk_pressure(reserve.filter(|_| host.durable()));
        group.replica().see_tier_pressure();
    }
    if let Some(replica) = host.controller_replica() {
        replica.see_disk_pressure(reserve);
    }
}

/// Stops everything durable, waits until the disk can be used, and opens the logs again. The driver
/// and the controller then start the replicas.
async fn restart(host: &Arc<Host>, pause: Option<Duration>, backoff: &mut Backoff) {
    let storage = &host.storage;
    let stopped = if host.durable() { host.stop_all(false).await } else { 0 };
    let stopped = stopped + usize::from(host.control_storage.lock().is_some());
    host.stalled.store(stopped, Ordering::Relaxed);
    tracing::warn!(stopped, "durable replicas stopped until the disk can be used again");
    if let Some(pause) = pause {
        sleep(pause).await;
    }
    loop {
        sleep(backoff.pause()).await;
        let at = Arc::clone(host);
        let tried = offload(&storage.disk, move || {
            at.storage.close();
            at.storage.try_heal().and_then(|()| at.sweep().map_err(|error| error.to_string()))
        });
        match tried.await {
            Ok(()) => break,
            Err(why) => storage.health.update_stall_reason(why),
        }
        check_space(host, false).await;
    }
    host.stalled.store(0, Ordering::Relaxed);
    storage.health.mark_recovered();
}

impl Host {
    /// Removes half-written snapshots of replicas that do not run. Blocks on the device.
    fn sweep(&self) -> Result<(), raftcache_storage::snapshot::files::Error> {
        if self.durable() {
            self.shard_files.sweep()?;
        }
        self.control_files.sweep()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_grow_while_the_tier_keeps_failing() {
        let (mut pauses, start) = (TierPauses::default(), now());
        let seconds = [0, 5, 10, 15, 20, 25, 30, 35, 90, 150]
            .map(|minute| pauses.after_failure(start + Duration::from_secs(60 * minute)).as_secs());
        assert_eq!(seconds, [0, 1, 2, 4, 8, 16, 32, 60, 60, 0]);
    }
}
