//! Builds a snapshot: walks the state machine in chunks, between applies, into a file.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use openraft::storage::{RaftSnapshotBuilder, Snapshot};
use prometheus::Histogram;
use raftcache_base::runtime::watch;
use raftcache_core::types::LogKey;
use raftcache_core::types::limits::SNAPSHOT_CHUNK_BYTES;
use raftcache_storage::health::{LowSpace, Reporter};
use raftcache_storage::snapshot::files::{SnapshotEpoch, SnapshotFiles};

use crate::apply::applied_machine::SharedMachine;
use crate::apply::deferred_drop::drop_elsewhere;
use crate::apply::state_machine::StateMachine;
use crate::snapshot::data::{SnapshotData, SnapshotOf, current_snapshot};
use crate::snapshot::kept::BackupState;
use crate::snapshot::meta::encode_meta;
use crate::snapshot::pace::WalkPace;
use crate::tier::cold_streams::fill;
use crate::tier::replica_tier::ReplicaTier;
use crate::types::{SnapshotMeta, TypeConfig};

/// Walks the machine in chunks, between applies, into a file.
pub struct SnapshotBuilder<M: StateMachine> {
    pub(crate) key: LogKey,
    pub(crate) life: SnapshotEpoch,
    pub(crate) builds: Arc<BuildStatus>,
    pub(crate) storage: Reporter,
    pub(crate) shared: SharedMachine<M>,
    pub(crate) files: Arc<SnapshotFiles>,
    pub(crate) tier: ReplicaTier,
    pub(crate) meta: SnapshotMeta,
    /// `AppliedMachine::installs` when the build began.
    pub(crate) installs: u64,
    pub(crate) installing: Arc<tokio::sync::Mutex<()>>,
    /// False for an on-demand store: the build writes no file and only lets openraft purge the log.
    pub(crate) walks: bool,
    pub(crate) pace: Arc<WalkPace>,
    /// Seconds for which each step holds the machine's lock.
    pub(crate) steps: Option<Histogram>,
}

impl<M: StateMachine> RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder<M> {
    type SnapshotData = SnapshotData<M>;

    /// Never fails: openraft would stop the replica for good, and all that is lost is one snapshot.
    /// The log stays, the compactor tries again.
    async fn build_snapshot(&mut self) -> Result<SnapshotOf<M>, io::Error> {
        if !self.walks {
            return Ok(Snapshot { meta: self.meta.clone(), snapshot: SnapshotData::Nothing });
        }
        // openraft ignores a snapshot that is not newer than its last.
        let none = || Snapshot { meta: SnapshotMeta::default(), snapshot: SnapshotData::Nothing };
        let built = self.build_or_report().await;
        self.builds.record(built.is_none());
        Ok(built.unwrap_or_else(none))
    }
}

impl<M: StateMachine> SnapshotBuilder<M> {
    pub(crate) async fn build_or_report(&self) -> Option<SnapshotOf<M>> {
        let save = self.storage.begin_save();
        let built = self.shared.between_long_entries(self.build()).await;
        let report = |error: &io::Error| {
            // A stopped replica says nothing about the disk.
            if error.kind() != io::ErrorKind::Interrupted {
                save.on_failed();
                self.storage
                    .report_transient("snapshot", &format!("snapshot of {}: {error}", self.key));
            }
        };
        built.inspect(|_| save.on_saved()).inspect_err(report).ok()
    }

    async fn build(&self) -> Result<SnapshotOf<M>, io::Error> {
        let result = self.walk().await;
        self.pace.on_end();
        let dropped = {
            let mut state = self.shared.write();
            if state.installs == self.installs {
                let _timed = self.steps.as_ref().map(Histogram::start_timer);
                state.machine.snapshot_end();
            }
            state.machine.take_garbage()
        };
        self.builds.backups.on_walk_ended();
        drop_elsewhere(&self.files, dropped);
        result?;
        self.builds.is_file_damaged.store(false, Ordering::Release);
        // The one just built, or the one that was installed meanwhile.
        let current = current_snapshot(&self.files, self.key).await?;
        current.ok_or_else(|| io::Error::other("the snapshot just written is gone"))
    }

    /// Snapshots can fill a nearly full disk between two of the node's own readings.
    async fn refresh_low_space(&self) -> io::Result<()> {
        if self.builds.low_space.lock().is_none() {
            return Ok(());
        }
        let files = Arc::clone(&self.files);
        let free_bytes = self.files.offload(move || files.free_bytes()).await?;
        if let Some((low, free_bytes)) = self.builds.low_space.lock().as_mut().zip(free_bytes) {
            low.free_bytes = low.free_bytes.min(free_bytes);
        }
        Ok(())
    }

    /// Writes and commits the file, unless a snapshot of the leader replaces the machine first: then that one is the
    /// newer, and the chunks are no state of the new machine.
    async fn walk(&self) -> Result<(), io::Error> {
        let (files, key, life) = (Arc::clone(&self.files), self.key, self.life);
        let mut writer = self.files.offload(move || files.begin(key, life, "built")).await?;
        #[cfg(test)]
        self.builds.simulate_slow_disk().await;
        let mut left_bytes = self.shared.read().machine.live_bytes();
        loop {
            self.refresh_low_space().await?;
            if !self.builds.has_space_for(left_bytes) {
                // The log would meet the full disk too, and stop the node.
                return Err(io::Error::new(io::ErrorKind::StorageFull, "it would fill the disk"));
            }
            let chunk = {
                let mut state = self.shared.write();
                if state.installs != self.installs {
                    break;
                }
                if self.pace.is_abandoned() {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "the disk is too slow"));
                }
                let _timed = self.steps.as_ref().map(Histogram::start_timer);
                state.machine.snapshot_chunk(SNAPSHOT_CHUNK_BYTES)
            };
            let Some(chunk) = chunk else { break };
            if self.tier.residency().is_some() && self.tier.stopped.is_cancelled() {
                // The walk may take minutes, and would keep the values of a stopped replica in the tier.
                return Err(io::Error::new(io::ErrorKind::Interrupted, "the replica has stopped"));
            }
            let chunk = fill(&self.tier, chunk).await?;
            self.pace.on_chunk(chunk.len() as u64);
            left_bytes = left_bytes.saturating_sub(chunk.len() as u64);
            writer =
                self.files.offload(move || writer.append_chunk(chunk).map(|()| writer)).await?;
            // The group goes on between two chunks.
            tokio::task::yield_now().await;
        }
        self.pace.on_end();
        let _not_installing = self.installing.lock().await;
        if self.shared.read().installs == self.installs {
            let meta = encode_meta(&self.meta);
            self.files.offload(move || writer.commit(meta)).await?;
        }
        Ok(())
    }
}

/// Whether a replica's snapshot builds fail. openraft never sees a failure.
#[derive(Debug, Default)]
pub struct BuildStatus {
    pub(crate) backups: BackupState,
    /// The write-ahead log may be damaged up to this index, so a snapshot must replace those entries.
    pub(crate) doubted_index: AtomicU64,
    /// Set until a build has replaced the current file.
    is_file_damaged: AtomicBool,
    failing: AtomicBool,
    failed: tokio::sync::Notify,
    /// Counts the failed builds, for backups.
    pub(crate) failures: watch::Sender<u64>,
    /// Held briefly. Set while the disk is nearly full.
    pub(crate) low_space: parking_lot::Mutex<Option<LowSpace>>,
    /// Asks the compactor to replace the whole log by a snapshot.
    pub(crate) compaction_wanted: tokio::sync::Notify,
    /// The wanted budget for which the compactor last found the log small enough. A machine can shrink at once, as by a flush.
    /// The bounds of its log then stay until it is compacted, or all writes would wait for that.
    pub(crate) compacted_for_budget: AtomicU64,
    /// The compactor has done that, or failed.
    pub(crate) compaction_ended: tokio::sync::Notify,
    /// How long a walk takes under virtual time.
    #[cfg(test)]
    pub(crate) simulated_walk: parking_lot::Mutex<Option<std::time::Duration>>,
}

impl BuildStatus {
    /// Whether the disk can take so many more bytes of a snapshot. A small one is always tried.
    pub(crate) fn has_space_for(&self, bytes: u64) -> bool {
        self.low_space
            .lock()
            .is_none_or(|low| bytes <= low.snapshot_bytes().max(SNAPSHOT_CHUNK_BYTES as u64))
    }

    /// Asks for a new file if `error` says that the current one is damaged.
    pub(crate) fn on_read_failed(&self, error: &io::Error) {
        if error.kind() == io::ErrorKind::InvalidData
            && !self.is_file_damaged.swap(true, Ordering::AcqRel)
        {
            tracing::error!(%error, "the snapshot is damaged: writing a new one");
        }
    }

    pub(crate) fn is_file_damaged(&self) -> bool {
        self.is_file_damaged.load(Ordering::Acquire)
    }

    /// True if the last build failed.
    pub fn failing(&self) -> bool {
        self.failing.load(Ordering::Acquire)
    }

    /// Waits until a build fails after this call, or has failed since the last such wait. For one waiter.
    pub async fn failed(&self) {
        self.failed.notified().await;
    }

    #[cfg(test)]
    async fn simulate_slow_disk(&self) {
        let walk = *self.simulated_walk.lock();
        if let Some(walk) = walk {
            tokio::time::sleep(walk).await;
        }
    }

    fn record(&self, failing: bool) {
        self.failing.store(failing, Ordering::Release);
        if failing {
            self.failed.notify_one();
            self.failures.send_modify(|count| *count += 1);
        }
    }
}
