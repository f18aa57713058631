//! The snapshot handle that openraft passes around, and the look-up of the file behind it.

use std::io;
use std::sync::Arc;

use openraft::storage::Snapshot;
use raftcache_base::runtime::watch;
use raftcache_core::types::LogKey;
use raftcache_storage::snapshot::files::{SnapshotFile, SnapshotFiles, SnapshotWriter};

use crate::apply::state_machine::StateMachine;
use crate::snapshot::meta::stored_meta;
use crate::types::{LogId, SnapshotMeta, TypeConfig};

/// openraft's snapshot of such a machine.
pub type SnapshotOf<M> = openraft::alias::SnapshotOf<TypeConfig, SnapshotData<M>>;

/// A snapshot on its way in or out. All is boxed: every command within openraft is as large as this, and is copied
/// several times for each entry.
pub enum SnapshotData<M: StateMachine> {
    /// On disk, to be sent or restored from.
    File(Box<SnapshotFile>),
    /// No file: the build failed, or is deferred until a follower needs it.
    Nothing,
    /// Being written on demand.
    Building(Box<OnDemandBuild>),
    /// Received and checked, to be installed.
    Received {
        /// Sealed, not yet published file.
        writer: Box<SnapshotWriter>,
        /// The machine restored from the file.
        machine: Box<M>,
    },
    /// A snapshot that was received and checked. It is loaded only after the old machine is dropped.
    Verified { writer: Box<SnapshotWriter>, file: Box<SnapshotFile> },
}

/// A snapshot build that was started for a follower. Clones wait for the same build.
#[derive(Clone, Debug)]
pub struct OnDemandBuild {
    pub(crate) meta: SnapshotMeta,
    /// Whether the file is there, once that is known.
    pub(crate) written: watch::Receiver<Option<bool>>,
}

impl OnDemandBuild {
    /// Waits until the build has ended.
    ///
    /// # Errors
    /// If no file was written.
    pub async fn written(mut self) -> Result<(), io::Error> {
        match self.written.wait_for(Option::is_some).await.map(|written| *written) {
            Ok(Some(true)) => Ok(()),
            Ok(_) | Err(_) => Err(io::Error::other("no snapshot could be written")),
        }
    }

    /// Whether another request can reuse this build: it is under way, or its file is intact and covers the log purged up
    /// to `promised`. An unreachable follower causes one request after another.
    pub(crate) fn serves(&self, promised: Option<LogId>, is_damaged: bool) -> bool {
        match *self.written.borrow() {
            None => true,
            Some(written) => written && !is_damaged && self.meta.last_log_id >= promised,
        }
    }
}

/// The current snapshot file with the metadata stored in it.
async fn current_file(
    files: &Arc<SnapshotFiles>,
    key: LogKey,
) -> Result<Option<(SnapshotMeta, SnapshotFile)>, io::Error> {
    let look = Arc::clone(files);
    let Some(file) = files.offload(move || look.current(key)).await? else {
        return Ok(None);
    };
    Ok(Some((stored_meta(key, &file)?, file)))
}

/// The current snapshot in openraft's form.
pub async fn current_snapshot<M: StateMachine>(
    files: &Arc<SnapshotFiles>,
    key: LogKey,
) -> Result<Option<SnapshotOf<M>>, io::Error> {
    let Some((meta, file)) = current_file(files, key).await? else { return Ok(None) };
    Ok(Some(Snapshot { meta, snapshot: SnapshotData::File(Box::new(file)) }))
}

/// The metadata and file of a snapshot. Waits for an on-demand build, and may then return a newer snapshot.
pub(crate) async fn stored_file<M: StateMachine>(
    files: &Arc<SnapshotFiles>,
    key: LogKey,
    snapshot: SnapshotOf<M>,
) -> Result<(SnapshotMeta, SnapshotFile), io::Error> {
    let build = match snapshot.snapshot {
        SnapshotData::File(file) => return Ok((snapshot.meta, *file)),
        SnapshotData::Building(build) => build,
        SnapshotData::Received { .. } | SnapshotData::Verified { .. } | SnapshotData::Nothing => {
            return Err(io::Error::other("only stored snapshots are sent"));
        }
    };
    build.written().await?;
    current_file(files, key).await?.ok_or_else(|| io::Error::other("the snapshot is gone"))
}

/// Log id of the snapshot on the disk.
pub async fn snapshot_on_disk(
    files: &Arc<SnapshotFiles>,
    key: LogKey,
) -> Result<Option<LogId>, io::Error> {
    Ok(current_file(files, key).await?.and_then(|(meta, _)| meta.last_log_id))
}
