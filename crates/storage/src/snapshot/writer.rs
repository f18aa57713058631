//! Writing a snapshot file: under a temporary name until it is complete and synced.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_core::types::LogKey;

use crate::disk::{Disk, FileWriter};
use crate::snapshot::encoder::SnapshotEncoder;
use crate::snapshot::files::{Error, SnapshotEpoch, SnapshotEpochs, SnapshotFile};

/// Bytes after which a snapshot is synced. A flush of the write-ahead log queues at the device
/// behind a sync, and one sync of a whole shard holds it up for hundreds of milliseconds.
const SYNC_STEP_BYTES: u64 = 4 * 1024 * 1024;

/// Held while a snapshot is synced or a replaced one is freed, by blocking work only. Equal shards
/// write their snapshots at the same time; the log then still queues behind one step, not one each.
static DEVICE: Mutex<()> = Mutex::new(());

/// A snapshot being written. Dropped without `commit` it leaves nothing.
pub struct SnapshotWriter {
    disk: Arc<dyn Disk>,
    key: LogKey,
    path: PathBuf,
    temporary: PathBuf,
    sync: bool,
    /// The replica's epoch when the snapshot began. The commit fails in any later epoch.
    epoch: SnapshotEpoch,
    epochs: SnapshotEpochs,
    /// `None` once committed.
    file: Option<Box<dyn FileWriter>>,
    sealed: bool,
    encoder: SnapshotEncoder,
    /// Invariant: `synced_offset <= encoder.offset()`.
    synced_offset: u64,
}

impl SnapshotWriter {
    /// Begins `temporary`, which `publish` renames to `path`.
    pub(crate) fn create(
        disk: Arc<dyn Disk>,
        key: LogKey,
        name: &str,
        (path, temporary): (PathBuf, PathBuf),
        sync: bool,
        (epoch, epochs): (SnapshotEpoch, SnapshotEpochs),
    ) -> Result<Self, Error> {
        let file = disk.create(&temporary)?;
        let mut writer = SnapshotWriter {
            disk,
            key,
            path,
            temporary,
            sync,
            epoch,
            epochs,
            file: Some(file),
            sealed: false,
            encoder: SnapshotEncoder::new(key),
            synced_offset: 0,
        };
        let file = writer.file.as_mut().expect("only commit takes the file");
        writer.encoder.header(name, &mut |bytes| file.append(bytes))?;
        Ok(writer)
    }

    /// Adds a chunk. After an error the snapshot cannot be committed: drop it.
    pub fn append_chunk(&mut self, chunk: Bytes) -> Result<(), Error> {
        let file = self.file.as_mut().expect("only commit takes the file");
        self.encoder.chunk(&chunk, &mut |bytes| file.append(bytes))?;
        if self.encoder.offset() - self.synced_offset >= SYNC_STEP_BYTES {
            self.sync_written()?;
        }
        Ok(())
    }

    fn sync_written(&mut self) -> Result<(), Error> {
        if self.sync {
            let _device = DEVICE.lock();
            self.file.as_mut().expect("only commit takes the file").sync()?;
            self.synced_offset = self.encoder.offset();
        }
        Ok(())
    }

    /// Makes it the current snapshot of its key. When it returns it survives a power loss (unless
    /// the directory is `without_sync`).
    pub fn commit(mut self, meta: Bytes) -> Result<(), Error> {
        self.seal(meta)?;
        self.publish()
    }

    /// Writes the end frame and syncs the file. Afterwards the snapshot needs no more disk space, and only
    /// `publish` is left.
    pub fn seal(&mut self, meta: Bytes) -> Result<(), Error> {
        assert!(!self.sealed, "a snapshot ends once");
        let file = self.file.as_mut().expect("only commit takes the file");
        self.encoder.end(meta, &mut |bytes| file.append(bytes))?;
        self.sync_written()?;
        self.sealed = true;
        Ok(())
    }

    /// Reads the sealed file to its end, and opens it again.
    ///
    /// # Errors
    /// Fails as `SnapshotFiles::verify` does.
    pub fn open_verified(&self) -> Result<SnapshotFile, Error> {
        assert!(self.sealed, "only a whole snapshot is read");
        let path = &self.temporary;
        let open = || SnapshotFile::open(self.key, path.clone(), self.disk.open(path)?);
        let mut file = open()?;
        while file.next_chunk()?.is_some() {}
        open()
    }

    /// Makes the sealed file the current snapshot of its key.
    pub fn publish(mut self) -> Result<(), Error> {
        assert!(self.sealed, "only a whole snapshot becomes current");
        // Freeing a large file takes long. Held open, it is freed below and not in the rename, under
        // a lock that a starting replica needs. If it cannot be opened, the rename frees it.
        let replaced = self.disk.open(&self.path).ok();
        {
            // Locked over the rename, so that no epoch starts, and no file is removed, in between.
            let epochs = self.epochs.lock();
            if epochs.get(&self.key).copied().unwrap_or_default() != self.epoch {
                return Err(Error::Stopped(self.key));
            }
            self.disk.rename(&self.temporary, &self.path)?;
        }
        self.file = None;
        if self.sync {
            self.disk.sync_dir(self.path.parent().unwrap_or(Path::new(".")))?;
        }
        let _device = DEVICE.lock();
        drop(replaced);
        Ok(())
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        if self.file.take().is_some()
            && let Err(error) = self.disk.remove(&self.temporary)
        {
            // The next start removes it.
            tracing::warn!(%error, "unfinished snapshot not removed");
        }
    }
}

impl fmt::Debug for SnapshotWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotWriter").field("path", &self.temporary).finish_non_exhaustive()
    }
}
