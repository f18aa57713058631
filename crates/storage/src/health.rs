//! The health of a node's disk: failures, low space and recovery.
//!
//! Storage is crash-only (`docs/adr/0002-write-ahead-log.md`): the first failure ends the current *storage
//! epoch*. Everything durable stops as if the process had crashed, and restarts in the next epoch, once the disk is
//! writable. Each user of the storage holds a `Reporter` of its epoch, so that late reports from an earlier epoch
//! are ignored.

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;

use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::watch;
use raftcache_core::text::units::size;

use crate::disk::{self, Disk};
use crate::identity::Identity;
use crate::metrics::StorageMetrics;
use crate::metrics::snapshot_saves::RunningSave;
use crate::snapshot::files::SnapshotFiles;
use crate::wal::wal_slot::WalSlot;

/// Against flapping, free space must exceed the reserve by `1 / HYSTERESIS` of it before a node leads again.
const HYSTERESIS: u64 = 4;

/// Free space is below the reserve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LowSpace {
    pub free_bytes: u64,
    pub reserve_bytes: u64,
}

/// See `LowSpace::usable_bytes`. A log file grows by 2 MiB at a time, and a node has two logs.
const FLOOR_BYTES_MAX: u64 = 4 << 20;
/// Free space with which a stalled node starts again, if its reserve is larger. It must run to accept deletes.
const RESTART_BYTES_MAX: u64 = 3 * FLOOR_BYTES_MAX;

impl LowSpace {
    /// Half of the reserve is used up: writes cannot wait for another leader.
    pub fn is_critical(self) -> bool {
        self.free_bytes < self.reserve_bytes / 2
    }

    /// The free space that deletes may take. The rest is kept for a flush.
    pub fn usable_bytes(self) -> u64 {
        self.free_bytes.saturating_sub(self.floor_bytes())
    }

    /// The free space that a snapshot may take. It may free nothing, so it leaves some for deletes.
    pub fn snapshot_bytes(self) -> u64 {
        self.usable_bytes().saturating_sub(self.floor_bytes())
    }

    fn floor_bytes(self) -> u64 {
        FLOOR_BYTES_MAX.min(self.reserve_bytes / 4)
    }
}

impl Display for LowSpace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let LowSpace { free_bytes, reserve_bytes } = self;
        let reserve = size::print(*reserve_bytes);
        write!(f, "{free_bytes} bytes left, less than wal.reserve ({reserve})")
    }
}

/// Decides whether space is low. `before` is the previous decision.
///
/// Low begins below the reserve and ends a quarter above it; a reserve of 0 is never low.
pub fn check_space(before: bool, free_bytes: Option<u64>, reserve_bytes: u64) -> Option<LowSpace> {
    let free_bytes = free_bytes?;
    let line = match before {
        true => reserve_bytes.saturating_add(reserve_bytes / HYSTERESIS),
        false => reserve_bytes,
    };
    (free_bytes < line).then_some(LowSpace { free_bytes, reserve_bytes })
}

/// `Stall::what` for the disk tier.
pub const TIER_STALL: &str = "tier";

/// Why the storage is stalled.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stall {
    /// What failed first, for example `log`.
    pub what: &'static str,
    /// The most recent error.
    pub why: String,
    /// Acknowledged writes may be lost although the logs look intact. This is only possible if writes are
    /// acknowledged before they are flushed. The replicas must then rejoin under new ids, which needs a restart of
    /// the process.
    pub lost: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Health {
    /// The storage epoch, from 0.
    pub epoch: u64,
    /// Set while the storage is stalled.
    pub stall: Option<Stall>,
    /// Set while there is less space than the reserve.
    pub low: Option<LowSpace>,
}

/// The health of a node's storage. One per node.
#[derive(Debug)]
pub struct StorageHealth {
    state: watch::Sender<Health>,
    metrics: Arc<Metrics>,
    /// Writes are acknowledged before they are flushed (`wal-async`).
    unflushed: bool,
}

/// Reports failures on behalf of one storage epoch. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Reporter {
    health: Arc<StorageHealth>,
    epoch: u64,
}

impl StorageHealth {
    /// Starts healthy. `unflushed`: writes are acknowledged before they are flushed.
    pub fn new(metrics: Arc<Metrics>, unflushed: bool) -> Arc<Self> {
        Arc::new(StorageHealth { state: watch::Sender::default(), metrics, unflushed })
    }

    /// Writes are acknowledged before they are flushed.
    pub fn unflushed(&self) -> bool {
        self.unflushed
    }

    /// Subscribes to the health state.
    pub fn watch(&self) -> watch::Receiver<Health> {
        self.state.subscribe()
    }

    /// The current stall, if any.
    pub fn stall(&self) -> Option<Stall> {
        self.state.borrow().stall.clone()
    }

    /// A reporter for the current epoch.
    pub fn reporter(self: &Arc<Self>) -> Reporter {
        Reporter { health: Arc::clone(self), epoch: self.state.borrow().epoch }
    }

    /// Starts the next epoch. The storage stays stalled until `mark_recovered`.
    pub fn next_epoch(&self) {
        self.state.send_modify(|health| health.epoch += 1);
    }

    /// Ends the stall: the disk is writable and the logs are open.
    pub fn mark_recovered(&self) {
        self.metrics.of::<StorageMetrics>().storage_stalled.set(0);
        self.state.send_if_modified(|health| health.stall.take().is_some());
        tracing::info!("the disk is writable again: starting the replicas");
    }

    /// Updates the reason of the stall, and logs it if it changed.
    pub fn update_stall_reason(&self, why: String) {
        self.state.send_if_modified(|health| match &mut health.stall {
            Some(stall) if stall.why != why => {
                tracing::warn!(why, "the disk still takes no writes");
                stall.why = why;
                true
            }
            Some(_) | None => false,
        });
    }

    /// Records the free space. Logs when it becomes low and when it is sufficient again.
    pub fn see_disk_pressure(
        &self,
        free_bytes: Option<u64>,
        reserve_bytes: u64,
    ) -> Option<LowSpace> {
        let free = free_bytes.map_or(i64::MAX, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX));
        self.metrics.of::<StorageMetrics>().storage_free_bytes.set(free);
        let mut low = None;
        self.state.send_if_modified(|health| {
            low = check_space(health.low.is_some(), free_bytes, reserve_bytes);
            let changed = health.low.is_some() != low.is_some();
            match &low {
                Some(low) if changed => {
                    tracing::warn!(%low, "the disk is nearly full: leaderships are handed over");
                }
                None if changed => tracing::info!("the disk has space again"),
                Some(_) | None => {}
            }
            health.low = low;
            changed
        });
        self.metrics.of::<StorageMetrics>().storage_low.set(i64::from(low.is_some()));
        low
    }
}

impl Reporter {
    /// A reporter that nobody observes, for tests that run replicas without a node.
    #[cfg(any(test, feature = "testing"))]
    pub fn unwatched(metrics: Arc<Metrics>) -> Self {
        StorageHealth::new(metrics, false).reporter()
    }

    /// Reports a failure that needs a new epoch. The first report of an epoch is logged and stops everything
    /// durable.
    pub fn failed(&self, what: &'static str, error: &(impl Display + ?Sized), kind: io::ErrorKind) {
        let health = &self.health;
        let lost = health.unflushed && !disk::is_rejected_write(kind);
        health.state.send_if_modified(|state| {
            if state.epoch != self.epoch || state.stall.is_some() {
                return false;
            }
            health.metrics.of::<StorageMetrics>().storage_errors.with_label_values(&[what]).inc();
            health.metrics.of::<StorageMetrics>().storage_stalled.set(1);
            tracing::error!(what, %error, "the disk failed: everything durable on this node stops");
            state.stall = Some(Stall { what, why: error.to_string(), lost });
            true
        });
    }

    /// Reports that a snapshot is being written.
    pub fn begin_save(&self) -> RunningSave<'_> {
        self.health.metrics.of::<StorageMetrics>().saves.begin()
    }

    /// Reports a failed write that can be retried later.
    pub fn report_transient(&self, what: &'static str, error: &(impl Display + ?Sized)) {
        self.health.metrics.of::<StorageMetrics>().storage_errors.with_label_values(&[what]).inc();
        tracing::warn!(what, %error, "the disk failed; tried again later");
    }

    /// True once this epoch has ended: the storage failed, or a later epoch has started.
    pub fn is_over(&self) -> bool {
        over(&self.health.state.borrow(), self.epoch)
    }

    /// Waits until `is_over`.
    pub async fn over(&self) {
        let mut state = self.health.watch();
        // Cannot fail: `self` keeps the sender alive.
        let _still_open = state.wait_for(|health| over(health, self.epoch)).await.is_ok();
    }
}

fn over(health: &Health, epoch: u64) -> bool {
    health.epoch != epoch || health.stall.is_some()
}

/// The on-disk state of a node. All calls except those of `health` block on the device.
#[derive(Debug)]
pub struct NodeStorage {
    /// The disk of the data directory.
    pub disk: Arc<dyn Disk>,
    pub data_dir: std::path::PathBuf,
    /// Space that must stay free; 0 disables the check.
    pub reserve_bytes: u64,
    /// Log of the controller's replica: always durable.
    pub control_wal: Arc<WalSlot>,
    /// Log of the shards' replicas; `None` in `memory` durability.
    pub shard_wal: Option<Arc<WalSlot>>,
    /// `None` in simulations, where the directory cannot be swapped for another.
    pub identity: Option<Arc<Identity>>,
    pub health: Arc<StorageHealth>,
    /// Limit on replicas that are set aside; beyond it the oldest are deleted.
    pub set_aside_replicas_max: usize,
}

impl NodeStorage {
    /// The controller's log, then the shards' log if there is one.
    pub fn slots(&self) -> impl Iterator<Item = &Arc<WalSlot>> {
        std::iter::once(&self.control_wal).chain(&self.shard_wal)
    }

    /// Closes the logs. Errors are only logged.
    pub fn close(&self) {
        for slot in self.slots() {
            if let Err(error) = slot.close() {
                tracing::debug!(%error, log = slot.name(), "closed after a failure");
            }
        }
    }

    /// Bytes left on the disk.
    ///
    /// # Errors
    /// The file system cannot be queried.
    pub fn free_bytes(&self) -> io::Result<Option<u64>> {
        self.disk.free_bytes(&self.data_dir)
    }

    /// Updates the disk usage gauges.
    ///
    /// # Errors
    /// A directory cannot be read.
    pub fn measure(&self, metrics: &Metrics, snapshots: [&SnapshotFiles; 2]) -> io::Result<()> {
        let mut logs = 0;
        for slot in self.slots() {
            logs += self.disk.used_bytes(&self.data_dir.join(slot.name()))?;
        }
        let mut files = 0;
        for snapshot in snapshots {
            files += snapshot.used_bytes()?;
        }
        let gauge = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        metrics.of::<StorageMetrics>().storage_log_bytes.set(gauge(logs));
        metrics.of::<StorageMetrics>().storage_snapshot_bytes.set(gauge(files));
        Ok(())
    }

    /// Reopens the logs in the next epoch, if the disk is writable.
    ///
    /// # Errors
    /// The reason as text: the disk is read-only, has too little space or holds another store, or a log
    /// cannot be opened.
    pub fn try_heal(&self) -> Result<(), String> {
        if self.health.stall().is_some_and(|stall| stall.lost) {
            return self.remember_loss();
        }
        if let Some(identity) = &self.identity {
            identity.check().map_err(|error| error.to_string())?;
        }
        disk::probe(self.disk.as_ref(), &self.data_dir).map_err(|error| error.to_string())?;
        let free = self.free_bytes().map_err(|error| error.to_string())?;
        let low = check_space(false, free, self.reserve_bytes);
        if let Some(low) = low.filter(|low| low.free_bytes < RESTART_BYTES_MAX) {
            return Err(low.to_string());
        }
        // The page cache may hold pages that never reached the device.
        self.drop_cached();
        self.health.next_epoch();
        for slot in self.slots() {
            if let Err(error) = slot.reopen() {
                self.close();
                return Err(error.to_string());
            }
        }
        Ok(())
    }

    fn drop_cached(&self) {
        for slot in self.slots() {
            let dir: &Path = &self.data_dir.join(slot.name());
            if let Err(error) = self.disk.drop_cached(dir) {
                // Some file systems do not support this; reads then return what was written.
                tracing::debug!(%error, log = slot.name(), "cached pages are not dropped");
            }
        }
    }

    /// Records that acknowledged writes may be lost. After a restart the node reports this to the cluster, and the
    /// replicas rejoin under new ids.
    fn remember_loss(&self) -> Result<(), String> {
        const RESTART: &str = "acknowledged writes that were not flushed may be lost: restart the \
            node, so that its replicas come back under new ids";
        if let Some(identity) = self.identity.as_ref().filter(|identity| !identity.loss_pending()) {
            identity
                .set_pending_loss()
                .map_err(|error| format!("{RESTART} (recording the loss failed: {error})"))?;
        }
        Err(RESTART.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_begins_below_the_reserve_and_ends_a_quarter_above_it() {
        let low = |before, free| check_space(before, Some(free), 100).is_some();
        assert!(!low(false, 100) && low(false, 99));
        assert!(low(true, 124) && !low(true, 125));
        assert_eq!(check_space(true, None, 100), None, "not known is not low");
        assert_eq!(check_space(true, Some(0), 0), None, "0 looks at nothing");
        let text = check_space(false, Some(7), 100).unwrap().to_string();
        assert_eq!(text, "7 bytes left, less than wal.reserve (100B)");
    }

    #[tokio::test]
    async fn only_the_first_failure_of_the_present_life_counts() {
        let metrics = Metrics::new();
        let health = StorageHealth::new(Arc::clone(&metrics), false);
        let (first, twin) = (health.reporter(), health.reporter());
        assert!(!first.is_over());
        first.failed("log", "no room", io::ErrorKind::StorageFull);
        twin.failed("log", "another", io::ErrorKind::StorageFull);
        assert_eq!(
            health.stall(),
            Some(Stall { what: "log", why: "no room".to_owned(), lost: false })
        );
        assert_eq!(
            metrics.of::<StorageMetrics>().storage_errors.with_label_values(&["log"]).get(),
            1
        );
        assert_eq!(metrics.of::<StorageMetrics>().storage_stalled.get(), 1);
        first.over().await;
        health.update_stall_reason("read-only".to_owned());
        assert_eq!(health.stall().unwrap().why, "read-only");
        health.next_epoch();
        health.mark_recovered();
        assert_eq!(
            (health.stall(), metrics.of::<StorageMetrics>().storage_stalled.get()),
            (None, 0)
        );
        assert!(first.is_over() && !health.reporter().is_over());
        first.failed("log", "late", io::ErrorKind::StorageFull);
        assert_eq!(health.stall(), None, "what an earlier life says late counts no more");
    }

    #[test]
    fn only_what_was_acknowledged_before_its_flush_can_be_lost() {
        for (unflushed, kind, lost) in [
            (false, io::ErrorKind::Other, false),
            (true, io::ErrorKind::StorageFull, false),
            (true, io::ErrorKind::Other, true),
        ] {
            let health = StorageHealth::new(Metrics::new(), unflushed);
            health.reporter().failed("log", "x", kind);
            assert_eq!(health.stall().unwrap().lost, lost, "{unflushed} {kind}");
        }
    }
}
