//! What a replica remembers for backups of one instant (`cross_shard::backup`).

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::watch;
use raftcache_core::types::Error;
use raftcache_storage::snapshot::files::SnapshotFile;
use tokio::sync::oneshot;
use tokio_util::sync::DropGuard;

/// An open file takes disk space even after a newer snapshot has replaced it (INV-8).
const KEPT_MAX: usize = 2;
/// Longer than the pause between two attempts of a backup.
const ANNOUNCED_FOR: Duration = Duration::from_secs(3);

/// A snapshot that waits for its reader.
pub(crate) struct KeptSnapshot {
    pub(crate) backup: u64,
    pub(crate) file: oneshot::Receiver<Result<SnapshotFile, Error>>,
    /// Ends the task that opens the file and expires it.
    pub(crate) task: DropGuard,
}

impl std::fmt::Debug for KeptSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "snapshot of backup {}", self.backup)
    }
}

/// Its locks are held for moments.
#[derive(Debug, Default)]
pub(crate) struct BackupState {
    /// The log index of the last walk that began.
    pub(crate) walk_index: watch::Sender<u64>,
    is_walking: AtomicBool,
    announced_until: Mutex<Option<Instant>>,
    kept: Mutex<VecDeque<KeptSnapshot>>,
}

impl BackupState {
    pub(crate) fn on_walk_begun(&self, index: u64) {
        self.is_walking.store(true, Ordering::Release);
        self.walk_index.send_replace(index);
    }

    pub(crate) fn on_walk_ended(&self) {
        self.is_walking.store(false, Ordering::Release);
    }

    /// Postpones compaction, because a machine has one walk. False if one is under way.
    pub(crate) fn announce(&self) -> bool {
        *self.announced_until.lock() = Some(now() + ANNOUNCED_FOR);
        !self.is_walking.load(Ordering::Acquire)
    }

    pub(crate) fn is_announced(&self) -> bool {
        self.announced_until.lock().is_some_and(|until| now() < until)
    }

    /// Returns the oldest snapshot, if there are too many.
    pub(crate) fn keep(&self, snapshot: KeptSnapshot) -> Option<KeptSnapshot> {
        let mut kept = self.kept.lock();
        kept.push_back(snapshot);
        if kept.len() > KEPT_MAX { kept.pop_front() } else { None }
    }

    pub(crate) fn take(&self, backup: u64) -> Option<KeptSnapshot> {
        let mut kept = self.kept.lock();
        let at = kept.iter().position(|snapshot| snapshot.backup == backup)?;
        kept.remove(at)
    }
}
