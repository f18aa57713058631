//! The identity of a data directory: its random store id, its start count, and how the last process stopped.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raftcache_core::types::wire::{get_bytes, get_u8, get_u64, put_bytes};
use raftcache_core::types::{Level, NodeId, wire};

use crate::directory_level::DirectoryLevel;
use crate::disk::{self, Disk};

/// Format version of a directory at level 1. Each level has the next number, so that an older build refuses to start.
const FORMAT_LEVEL_1: u8 = 17;
/// The highest format that this build reads.
const FORMAT: u8 = format_of(Level::MAX);
const FILE: &str = "identity";
/// Longest identity file, bytes.
const BYTES_MAX: u64 = 4096;

const fn format_of(level: Level) -> u8 {
    FORMAT_LEVEL_1 + level.0 - 1
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("data directory: {0}")]
    Io(#[from] io::Error),
    #[error("data directory {0} is in use by another process")]
    InUse(PathBuf),
    /// A file is damaged: set the directory aside and rejoin as a new store.
    #[error("{path} is damaged: {detail}")]
    Damaged { path: PathBuf, detail: String },
    /// A newer build wrote a file other than the identity.
    #[error("{path}: {newer}")]
    Newer { path: PathBuf, newer: wire::Newer },
    /// The directory belongs to another node.
    #[error(
        "data directory {dir} belongs to node {owner}, but this is node {node}: give each node a \
         node.data_dir of its own, and keep its node.id"
    )]
    OtherNode { dir: PathBuf, owner: u64, node: u64 },
    /// The directory's format is newer than this build, or older than level 1.
    #[error(
        "{path} has format {format}, but this build reads {FORMAT_LEVEL_1} to {FORMAT}: {}",
        remedy(*format)
    )]
    Format { path: PathBuf, format: u64 },
}

fn remedy(format: u64) -> &'static str {
    match format {
        3 => "stop all nodes, and move the keys with `raftcache store export`",
        _ if format > FORMAT.into() => "a newer build wrote it. Start that build",
        _ => "start the build that wrote it, or use an empty data directory",
    }
}

impl Error {
    /// The error for a file that does not decode.
    fn from_wire(path: &Path, error: wire::Error) -> Self {
        let path = path.to_owned();
        match error {
            wire::Error::Tag { what: "format", tag } => Error::Format { path, format: tag },
            error => Error::Damaged { path, detail: error.to_string() },
        }
    }
}

/// Reads and decodes a small file other than the identity; `None` if there is none.
pub(crate) fn load_small<T>(
    disk: &dyn Disk,
    path: &Path,
    bytes_max: u64,
    decode: fn(Vec<u8>) -> Result<T, wire::Error>,
) -> Result<Option<T>, Error> {
    disk::read_small(disk, path, bytes_max)?.map(decode).transpose().map_err(|error| match error {
        wire::Error::Newer(newer) => Error::Newer { path: path.to_owned(), newer },
        error => Error::Damaged { path: path.to_owned(), detail: error.to_string() },
    })
}

/// Prepends a checksum. The small files of a data directory all use this framing.
pub fn seal(body: &[u8]) -> Vec<u8> {
    let mut out = crc32c::crc32c(body).to_le_bytes().to_vec();
    out.extend_from_slice(body);
    out
}

/// Verifies and strips the checksum.
pub fn unseal(bytes: Vec<u8>) -> Result<Bytes, wire::Error> {
    let mut input = Bytes::from(bytes);
    let crc = wire::get_u32(&mut input, "checksum")?;
    if crc == crc32c::crc32c(&input) {
        Ok(input)
    } else {
        Err(wire::Error::Malformed { what: "checksum" })
    }
}

/// How the previous process left the directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PreviousRun {
    /// Boot id of the operating system at the time, if known.
    pub boot_id: Option<String>,
    /// The process shut down cleanly, with everything flushed.
    pub clean: bool,
    /// The process acknowledged writes before flushing them (`wal-async`).
    pub unflushed: bool,
    /// The process knew of lost writes, and had not yet recorded the affected replicas.
    pub loss_pending: bool,
}

impl PreviousRun {
    /// Whether the operating system may have crashed during that run and lost unflushed writes. An unknown boot id
    /// counts as a crash.
    pub fn lost_unflushed(&self, boot_id: Option<&str>) -> bool {
        !self.clean && (boot_id.is_none() || self.boot_id.as_deref() != boot_id)
    }
}

/// Boot id of the running Linux kernel; `None` elsewhere.
pub fn boot_id() -> Option<String> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(text.trim().to_owned())
}

/// The contents of the identity file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IdentityFile {
    /// The highest level of the records that the directory may hold.
    pub level: Level,
    /// Random id of the store.
    pub store_id: u128,
    /// The node that owns the directory.
    pub node: NodeId,
    /// Starts so far.
    pub starts: u64,
    /// How the last process left it.
    pub previous: PreviousRun,
}

/// The identity of a data directory in use.
#[derive(Debug)]
pub struct Identity {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// Random, drawn once. A different id means a different store, without the old logs.
    pub store_id: u128,
    node: NodeId,
    /// Starts of this store so far, this one included: 1 is the first.
    pub incarnation: u64,
    /// `None` at the first start.
    pub previous: Option<PreviousRun>,
    boot_id: Option<String>,
    /// Writes are acknowledged before they are flushed.
    unflushed: bool,
    /// Writes were lost, and `ReplicasStarted` does not yet list the affected replicas. Survives restarts until it
    /// does.
    loss_pending: AtomicBool,
    /// The level on disk. Changed only under `writing`.
    level: AtomicU8,
    /// Held while the file is written, never across an await.
    writing: Mutex<()>,
}

/// Bits of the state byte.
const CLEAN: u8 = 1;
const UNFLUSHED: u8 = 2;
const LOSS_PENDING: u8 = 4;

pub(crate) fn encode(
    level: Level,
    store_id: u128,
    node: NodeId,
    incarnation: u64,
    boot_id: Option<&str>,
    state: u8,
) -> Vec<u8> {
    let mut out = BytesMut::new();
    out.put_u8(format_of(level));
    out.put_u64_le((store_id >> 64) as u64);
    out.put_u64_le(store_id as u64);
    out.put_u64_le(node.0);
    out.put_u64_le(incarnation);
    out.put_u8(state);
    put_bytes(&mut out, boot_id.unwrap_or_default().as_bytes());
    seal(&out)
}

pub(crate) fn decode(bytes: Vec<u8>) -> Result<IdentityFile, wire::Error> {
    let mut input = unseal(bytes)?;
    let format = get_u8(&mut input, "format")?;
    if !(FORMAT_LEVEL_1..=FORMAT).contains(&format) {
        return Err(wire::Error::Tag { what: "format", tag: format.into() });
    }
    let high = get_u64(&mut input, "store id")?;
    let low = get_u64(&mut input, "store id")?;
    let node = NodeId(get_u64(&mut input, "node")?);
    let starts = get_u64(&mut input, "incarnation")?;
    let state = get_u8(&mut input, "state")?;
    let boot_id = String::from_utf8(get_bytes(&mut input, "boot id")?.into())
        .map_err(|_| wire::Error::Malformed { what: "boot id" })?;
    wire::finish(&input, "identity")?;
    let boot_id = Some(boot_id).filter(|id| !id.is_empty());
    let previous = PreviousRun {
        boot_id,
        clean: state & CLEAN != 0,
        unflushed: state & UNFLUSHED != 0,
        loss_pending: state & LOSS_PENDING != 0,
    };
    let level = Level(format - FORMAT_LEVEL_1 + 1);
    Ok(IdentityFile {
        level,
        store_id: u128::from(high) << 64 | u128::from(low),
        node,
        starts,
        previous,
    })
}

/// Reads the identity file of `dir` without changing anything; `None` if there is none.
///
/// # Errors
/// The file cannot be read, is damaged, or has another format version.
pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<IdentityFile>, Error> {
    let path = dir.join(FILE);
    match disk::read_small(disk, &path, BYTES_MAX)? {
        None => Ok(None),
        Some(bytes) => decode(bytes).map(Some).map_err(|e| Error::from_wire(&path, e)),
    }
}

/// Reads the identity file of `dir`, and checks that it belongs to `node`; `None` if there is none. Changes nothing.
///
/// # Errors
/// Fails as `read` does, or with `OtherNode` if the directory belongs to another node.
pub fn read_as(disk: &dyn Disk, dir: &Path, node: NodeId) -> Result<Option<IdentityFile>, Error> {
    let found = read(disk, dir)?;
    match found.as_ref().filter(|found| found.node != node) {
        Some(IdentityFile { node: owner, .. }) => {
            Err(Error::OtherNode { dir: dir.to_owned(), owner: owner.0, node: node.0 })
        }
        None => Ok(found),
    }
}

impl Identity {
    /// Takes `dir` into use for `node`: gets a store id from `draw` if there is none, counts the start, and clears
    /// the clean flag, durably. `boot_id` is that of the running system (see `boot_id`); `unflushed` says that
    /// writes will be acknowledged before they are flushed.
    pub fn start(
        disk: Arc<dyn Disk>,
        dir: &Path,
        node: NodeId,
        boot_id: Option<String>,
        unflushed: bool,
        draw: impl FnOnce() -> u128,
    ) -> Result<Self, Error> {
        disk.create_dir(dir)?;
        let path = dir.join(FILE);
        let (level, store_id, starts, previous) = match read_as(disk.as_ref(), dir, node)? {
            Some(found) => (found.level, found.store_id, found.starts, Some(found.previous)),
            // A new directory may join a cluster of any level.
            None => (Level::ONE, draw(), 0, None),
        };
        let incarnation = starts + 1;
        let lost = previous.as_ref().is_some_and(|p| {
            p.loss_pending || (p.unflushed && p.lost_unflushed(boot_id.as_deref()))
        });
        let loss_pending = AtomicBool::new(lost);
        let identity = Identity {
            disk,
            path,
            store_id,
            node,
            incarnation,
            previous,
            boot_id,
            unflushed,
            loss_pending,
            level: AtomicU8::new(level.0),
            writing: Mutex::new(()),
        };
        identity.write(false)?;
        Ok(identity)
    }

    fn write(&self, clean: bool) -> Result<(), Error> {
        self.write_at(Level::ONE, clean)
    }

    /// Writes the file, and raises its level to `least` if it is lower.
    fn write_at(&self, least: Level, clean: bool) -> Result<(), Error> {
        let _writing = self.writing.lock();
        let level = self.level().max(least);
        let mut state = if clean { CLEAN } else { 0 };
        if self.unflushed {
            state |= UNFLUSHED;
        }
        if self.loss_pending.load(Ordering::Acquire) {
            state |= LOSS_PENDING;
        }
        let boot_id = self.boot_id.as_deref();
        let bytes = encode(level, self.store_id, self.node, self.incarnation, boot_id, state);
        disk::replace(self.disk.as_ref(), &self.path, &bytes)?;
        self.level.store(level.0, Ordering::Release);
        Ok(())
    }

    /// Checks that the directory still holds this store. An unmounted or replaced file system must not be mistaken
    /// for an empty one.
    ///
    /// # Errors
    /// `Damaged` naming the file if it is gone, unreadable or of another store.
    pub fn check(&self) -> Result<(), Error> {
        let damaged = |detail: String| Error::Damaged { path: self.path.clone(), detail };
        let found = disk::read_small(self.disk.as_ref(), &self.path, BYTES_MAX)?
            .ok_or_else(|| damaged("it is gone".to_owned()))?;
        let store_id = decode(found).map_err(|e| Error::from_wire(&self.path, e))?.store_id;
        if store_id != self.store_id {
            return Err(damaged(format!("it belongs to store {store_id:032x}")));
        }
        Ok(())
    }

    /// Records a clean shutdown. Call it last, after every log is closed.
    pub fn mark_clean(&self) -> Result<(), Error> {
        self.write(true)
    }

    /// Whether any replica here may have lost acknowledged writes, and the loss is not yet recorded per replica.
    /// The loss may date from an earlier run.
    pub fn loss_pending(&self) -> bool {
        self.loss_pending.load(Ordering::Acquire)
    }

    /// Durably records that any replica here may have lost writes, until `clear_pending_loss`.
    pub fn set_pending_loss(&self) -> Result<(), Error> {
        let before = self.loss_pending.swap(true, Ordering::AcqRel);
        // Restores the flag if the write fails, so that the next attempt writes again.
        self.write(false).inspect_err(|_| self.loss_pending.store(before, Ordering::Release))
    }

    /// Call it once `ReplicasStarted` durably lists the affected replicas, and before another replica starts here.
    pub fn clear_pending_loss(&self) -> Result<(), Error> {
        if !self.loss_pending.swap(false, Ordering::AcqRel) {
            return Ok(());
        }
        self.write(false)
    }
}

impl DirectoryLevel for Identity {
    fn level(&self) -> Level {
        Level(self.level.load(Ordering::Acquire))
    }

    fn raise(self: Arc<Self>, to: Level) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            if to <= self.level() {
                return Ok(());
            }
            let disk = Arc::clone(&self.disk);
            disk::offload(&disk, move || self.write_at(to, false).map_err(io::Error::other)).await
        })
    }
}

/// Keeps a second process out of a data directory until it is dropped.
#[derive(Debug)]
pub struct DirLock {
    _file: File,
}

impl DirLock {
    /// Locks `dir`, creating it if needed. The kernel frees the lock when the process ends.
    pub fn acquire(dir: &Path) -> Result<Self, Error> {
        let with_path = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", dir.display()));
        std::fs::create_dir_all(dir).map_err(with_path)?;
        let path = dir.join("lock");
        if let Err(error) = File::options().write(true).create_new(true).open(&path)
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            return Err(with_path(error).into());
        }
        // Held open for reading: a file open for writing keeps a file system from becoming
        // read-only, which an operator may want after a fault.
        let file = File::open(&path).map_err(with_path)?;
        // Network file systems lock only what is open for writing.
        let (file, locked) = match file.try_lock() {
            Err(TryLockError::Error(_)) => {
                let file = File::options().write(true).open(&path).map_err(with_path)?;
                let locked = file.try_lock();
                (file, locked)
            }
            locked => (file, locked),
        };
        match locked {
            Ok(()) => Ok(DirLock { _file: file }),
            Err(TryLockError::WouldBlock) => Err(Error::InUse(dir.to_owned())),
            Err(TryLockError::Error(error)) => Err(with_path(error).into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::wire::hex;

    use super::*;

    /// These bytes belong to level 1.
    #[test]
    fn golden_bytes() {
        let (store_id, state) = (0x0102 << 64 | 0x0304, UNFLUSHED | LOSS_PENDING);
        let bytes = encode(Level::ONE, store_id, NodeId(300), 5, Some("id"), state);
        let golden = "c8c91380 11 0201000000000000 0403000000000000 2c01000000000000 \
                      0500000000000000 06 026964";
        assert_eq!(hex(&bytes), golden.replace(' ', ""));
        let boot_id = Some("id".to_owned());
        let previous = PreviousRun { boot_id, clean: false, unflushed: true, loss_pending: true };
        let found =
            IdentityFile { level: Level::ONE, store_id, node: NodeId(300), starts: 5, previous };
        assert_eq!(decode(bytes), Ok(found));
    }
}
