//! Snapshot files: at most one current file for each log key, replaced as a whole.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_core::types::{LogKey, wire};
use xxhash_rust::xxh3::Xxh3;

use crate::disk::{Disk, FileReader};
use crate::snapshot::format::{self, End, Kind};
pub use crate::snapshot::writer::SnapshotWriter;

/// The slowest build that is waited for. All replicas of a node may read their cold values at once.
const BUILD_BYTES_PER_SECOND_MIN: u64 = 1024 * 1024;

/// The time that a wait for a snapshot allows for the size of the machine.
pub fn build_allowance(live_bytes: u64) -> Duration {
    Duration::from_secs(live_bytes / BUILD_BYTES_PER_SECOND_MIN)
}

/// Why a snapshot could not be written or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("snapshot file: {0}")]
    Io(#[from] io::Error),
    /// The file is damaged: discard it and fetch the state from the leader.
    #[error("snapshot file {path} is damaged: {detail}")]
    Damaged { path: PathBuf, detail: String },
    /// A newer build wrote the file. Not damage.
    #[error("snapshot file {path}: {newer}")]
    Newer { path: PathBuf, newer: wire::Newer },
    /// A chunk, or the meta, is longer than a file may hold.
    #[error("snapshot chunk of {bytes} bytes, more than {bytes_max}")]
    TooLarge { bytes: usize, bytes_max: usize },
    /// The replica stopped after it began the snapshot, so the snapshot is discarded.
    #[error("snapshot of replica {0}, which was stopped")]
    Stopped(LogKey),
}

/// Counts the starts of a replica in this process, to fence the snapshot writers of earlier starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SnapshotEpoch(u64);

/// The current epoch of each replica. Locked only by blocking work, for a lookup or a rename.
pub(crate) type SnapshotEpochs = Arc<Mutex<BTreeMap<LogKey, SnapshotEpoch>>>;

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Io(error) => error,
            unread @ (Error::Damaged { .. } | Error::Newer { .. }) => {
                io::Error::new(io::ErrorKind::InvalidData, unread)
            }
            large @ Error::TooLarge { .. } => io::Error::new(io::ErrorKind::InvalidInput, large),
            stopped @ Error::Stopped(_) => io::Error::new(io::ErrorKind::Interrupted, stopped),
        }
    }
}

/// The snapshot files of a node, in one directory. All calls block; see `disk::offload`.
#[derive(Debug)]
pub struct SnapshotFiles {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    sync: bool,
    /// Numbers temporary files, so that two writers of one key do not collide.
    temporaries: AtomicU64,
    epochs: SnapshotEpochs,
}

impl SnapshotFiles {
    /// Opens or creates the directory, and removes the temporary files of an earlier process.
    pub fn new(disk: Arc<dyn Disk>, dir: impl Into<PathBuf>) -> Result<Self, Error> {
        let files = SnapshotFiles::open_as_is(disk, dir);
        files.disk.create_dir(&files.dir)?;
        files.sweep()?;
        Ok(files)
    }

    /// Opens a directory and changes nothing in it: for one that may hold files of other programs.
    pub fn open_as_is(disk: Arc<dyn Disk>, dir: impl Into<PathBuf>) -> Self {
        let (temporaries, epochs) = (AtomicU64::new(0), SnapshotEpochs::default());
        SnapshotFiles { disk, dir: dir.into(), sync: true, temporaries, epochs }
    }

    /// Removes temporary files. Call it only while no replica writes here.
    pub fn sweep(&self) -> Result<(), Error> {
        for name in self.disk.list(&self.dir)? {
            if name.ends_with(".tmp") {
                self.disk.remove(&self.dir.join(name))?;
            }
        }
        Ok(())
    }

    /// Starts the replica's next epoch. Snapshots begun in earlier epochs can no longer be committed.
    pub fn next_epoch(&self, key: LogKey) -> SnapshotEpoch {
        let mut epochs = self.epochs.lock();
        let epoch = epochs.entry(key).or_default();
        epoch.0 += 1;
        *epoch
    }

    /// The replica's current epoch.
    pub fn epoch(&self, key: LogKey) -> SnapshotEpoch {
        self.epochs.lock().get(&key).copied().unwrap_or_default()
    }

    /// Bytes that the files take on the device.
    pub fn used_bytes(&self) -> io::Result<u64> {
        self.disk.used_bytes(&self.dir)
    }

    /// Bytes left on the disk.
    pub fn free_bytes(&self) -> io::Result<Option<u64>> {
        self.disk.free_bytes(&self.dir)
    }

    /// Does not wait for the device: for `memory` durability, whose replicas never come back from
    /// their files after a power loss.
    pub fn without_sync(mut self) -> Self {
        self.sync = false;
        self
    }

    /// The path of the current snapshot of `key`.
    pub fn path(&self, key: LogKey) -> PathBuf {
        self.dir.join(format!("{}.snap", key.file_stem()))
    }

    /// The file system it lives on, for `disk::offload`.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Whether the disk is simulated. All work must then stay in one thread.
    pub fn is_simulated(&self) -> bool {
        self.disk.simulated()
    }

    /// Runs blocking work on these files away from the runtime's workers (see `disk::offload`).
    pub async fn offload<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        crate::disk::offload(&self.disk, work).await
    }

    /// Starts a snapshot. The current one stays until `commit`; if two are written for one key at a time, the one
    /// committed last is current. The commit fails if the replica's epoch has changed.
    pub fn begin(
        &self,
        key: LogKey,
        epoch: SnapshotEpoch,
        name: &str,
    ) -> Result<SnapshotWriter, Error> {
        let number = self.temporaries.fetch_add(1, Ordering::Relaxed);
        let temporary = self.dir.join(format!("{}.{number}.tmp", key.file_stem()));
        SnapshotWriter::create(
            Arc::clone(&self.disk),
            key,
            name,
            (self.path(key), temporary),
            self.sync,
            (epoch, Arc::clone(&self.epochs)),
        )
    }

    /// The current snapshot, `None` if there is none. Its chunks are checked as they are read.
    pub fn current(&self, key: LogKey) -> Result<Option<SnapshotFile>, Error> {
        let path = self.path(key);
        match self.disk.open(&path) {
            Ok(file) => SnapshotFile::open(key, path, file).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads the current snapshot to its end, if there is one.
    ///
    /// # Errors
    /// `Damaged` if the file is corrupt; `Io` if it cannot be read.
    pub fn verify(&self, key: LogKey) -> Result<(), Error> {
        let Some(mut file) = self.current(key)? else { return Ok(()) };
        while file.next_chunk()?.is_some() {}
        Ok(())
    }

    /// Removes the current snapshot, if there is one, and ends the replica's epoch, so that a snapshot in progress
    /// cannot be committed.
    pub fn remove(&self, key: LogKey) -> Result<(), Error> {
        let mut epochs = self.epochs.lock();
        epochs.entry(key).or_default().0 += 1;
        let removed = self.disk.remove(&self.path(key));
        // Every replica needs this lock to start, so it is not held over the sync.
        drop(epochs);
        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            Err(_) => {}
            Ok(()) if self.sync => self.disk.sync_dir(&self.dir)?,
            Ok(()) => {}
        }
        Ok(())
    }

    /// Keys that have a snapshot.
    pub fn keys(&self) -> Result<Vec<LogKey>, Error> {
        let mut keys: Vec<LogKey> =
            self.disk.list(&self.dir)?.iter().filter_map(|name| parse_name(name)).collect();
        keys.sort();
        Ok(keys)
    }
}

/// Whether this is the name of a temporary file of `SnapshotFiles::begin`.
pub fn is_unfinished_snapshot(name: &str) -> bool {
    let parts = name.strip_suffix(".tmp").and_then(|name| name.split_once('.'));
    parts.is_some_and(|(stem, number)| parse_stem(stem).is_some() && number.parse::<u64>().is_ok())
}

fn parse_name(name: &str) -> Option<LogKey> {
    parse_stem(name.strip_suffix(".snap")?)
}

fn parse_stem(stem: &str) -> Option<LogKey> {
    let (group, replica) = stem.split_once('-')?;
    Some(LogKey {
        group: raftcache_core::types::GroupId(group.strip_prefix('g')?.parse().ok()?),
        replica: raftcache_core::types::ReplicaId(replica.strip_prefix('r')?.parse().ok()?),
    })
}

impl fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotFile")
            .field("path", &self.path)
            .field("name", &self.name)
            .field("len", &self.len)
            .finish_non_exhaustive()
    }
}

/// A snapshot being read. Stays readable while a newer one replaces it.
pub struct SnapshotFile {
    /// The snapshot's metadata, as given to `SnapshotWriter::commit`.
    pub meta: Bytes,
    /// The snapshot's name, as given to `SnapshotFiles::begin`.
    pub name: String,
    /// Bytes of all chunks.
    pub len: u64,
    path: PathBuf,
    file: Box<dyn FileReader>,
    end: End,
    end_offset: u64,
    offset: u64,
    chain: u32,
    chunks: u64,
    bytes: u64,
    hash: Xxh3,
    failed: bool,
}

impl SnapshotFile {
    /// Checks the header and the end of `file`. `path` is for messages.
    pub fn open(key: LogKey, path: PathBuf, mut file: Box<dyn FileReader>) -> Result<Self, Error> {
        let damaged = |detail: String| Error::Damaged { path: path.clone(), detail };
        let wire = |error: wire::Error| match error {
            wire::Error::Newer(newer) => Error::Newer { path: path.clone(), newer },
            error => damaged(error.to_string()),
        };
        let len = file.len()?;
        // The header comes first: its checksum covers the format, and a newer format may end differently.
        if len < (format::FRAME_HEAD_BYTES + format::MAGIC.len()) as u64 {
            return Err(damaged(format!("{len} bytes are too few")));
        }
        let (payload, chain) = read_frame(file.as_mut(), &path, Kind::Header, 0, len)?;
        let offset = (format::FRAME_HEAD_BYTES + payload.len()) as u64;
        let (found, name) = format::decode_header(payload).map_err(wire)?;
        let trailer_offset = len
            .checked_sub(format::TRAILER_BYTES as u64)
            .ok_or_else(|| damaged(format!("{len} bytes are too few")))?;
        let mut trailer = [0; format::TRAILER_BYTES];
        file.seek(trailer_offset)?;
        file.read_exact(&mut trailer)?;
        let end_offset = format::decode_trailer(trailer).map_err(wire)?;
        if end_offset < offset
            || end_offset.saturating_add(format::FRAME_HEAD_BYTES as u64) > trailer_offset
        {
            return Err(damaged("trailer points outside".to_owned()));
        }
        file.seek(end_offset)?;
        let left = trailer_offset - end_offset;
        let (payload, _) =
            read_frame(file.as_mut(), &path, Kind::End, format::end_seed(key), left)?;
        let used = (format::FRAME_HEAD_BYTES + payload.len()) as u64;
        if end_offset + used != trailer_offset {
            return Err(damaged("bytes between end and trailer".to_owned()));
        }
        let end = format::decode_end(payload).map_err(wire)?;
        file.seek(offset)?;
        if found != key {
            return Err(damaged(format!("belongs to {found}")));
        }
        Ok(SnapshotFile {
            meta: end.meta.clone(),
            name,
            len: end.bytes,
            path,
            file,
            end,
            end_offset,
            offset,
            chain,
            chunks: 0,
            bytes: 0,
            hash: Xxh3::new(),
            failed: false,
        })
    }

    /// The next chunk as it was written; `None` after the last, once all chunks are verified. After an error, every
    /// call fails.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, Error> {
        if self.failed {
            return Err(self.damaged("an earlier read failed".to_owned()));
        }
        let next = self.read_chunk();
        self.failed = next.is_err();
        next
    }

    fn damaged(&self, detail: String) -> Error {
        Error::Damaged { path: self.path.clone(), detail }
    }

    fn read_chunk(&mut self) -> Result<Option<Bytes>, Error> {
        if self.offset == self.end_offset {
            let seen = (self.chunks, self.bytes, self.chain, self.hash.digest());
            let recorded = (self.end.chunks, self.end.bytes, self.end.chain, self.end.hash);
            return if seen == recorded {
                Ok(None)
            } else {
                Err(self.damaged("chunks are not those that were written".to_owned()))
            };
        }
        let left = self.end_offset - self.offset;
        let (payload, chain) =
            read_frame(self.file.as_mut(), &self.path, Kind::Chunk, self.chain, left)?;
        self.chain = chain;
        self.offset += (format::FRAME_HEAD_BYTES + payload.len()) as u64;
        self.chunks += 1;
        self.bytes += payload.len() as u64;
        self.hash.update(&payload);
        Ok(Some(payload))
    }
}

/// Reads a frame of at most `left` bytes; returns its payload and checksum. `path` is for messages.
fn read_frame(
    file: &mut dyn FileReader,
    path: &Path,
    expected: Kind,
    before: u32,
    left: u64,
) -> Result<(Bytes, u32), Error> {
    let damaged = |detail: String| Error::Damaged { path: path.to_owned(), detail };
    let malformed = |error: wire::Error| damaged(error.to_string());
    let unreadable = |error: io::Error| match error.kind() {
        // The length was checked against the file's, so the file shrank under us.
        io::ErrorKind::UnexpectedEof => damaged("file ends early".to_owned()),
        _ => Error::Io(error),
    };
    let mut head = [0; format::FRAME_HEAD_BYTES];
    file.read_exact(&mut head).map_err(unreadable)?;
    let (kind, len, crc) = format::read_frame_head(head).map_err(malformed)?;
    if kind != expected {
        return Err(damaged(format!("{kind:?} where {expected:?} belongs")));
    }
    if (format::FRAME_HEAD_BYTES + len) as u64 > left {
        return Err(damaged("frame reaches past its part of the file".to_owned()));
    }
    let mut payload = vec![0; len];
    file.read_exact(&mut payload).map_err(unreadable)?;
    format::check_payload(kind, before, &payload, crc).map_err(malformed)?;
    Ok((payload.into(), crc))
}
