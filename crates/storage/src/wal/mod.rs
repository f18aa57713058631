//! The write-ahead log of a node: one for all groups, so that one flush serves them all.
//!
//! `engine_wal.rs` queues each change for one thread (`flusher.rs`). That thread turns the changes into records
//! (`log_state.rs`, `store_record.rs`), writes them to the `engine`, flushes once, and notes how far it has flushed
//! (`flush_mark.rs`). Another thread frees the space of obsolete records (`reclaimer.rs`). Opening a log replays its
//! records (`log_image.rs`), and `wal_slot.rs` lets the node reopen a failed one.
//!
//! `sim_wal.rs` simulates a disk that crashes.

pub mod engine_wal;
pub(crate) mod flush_mark;
pub(crate) mod flusher;
mod log_image;
pub(crate) mod log_state;
mod reclaimer;
#[cfg(any(test, feature = "testing"))]
pub mod sim_wal;
pub(crate) mod store_record;
pub mod wal_slot;

use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftcache_core::types::{LogKey, wire};

/// Why a log could not be written or read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    #[error("write-ahead log: {0}")]
    Io(Arc<std::io::Error>),
    /// A record fails its checksum, is out of place, or is missing: the log must be set aside and the replica
    /// rejoin under a new id. An old id must never get an empty log.
    #[error("write-ahead log of replica {log} is damaged: {detail}")]
    Damaged { log: LogKey, detail: String },
    /// The whole store is damaged: every log in it must be set aside, as for `Damaged`.
    #[error("write-ahead log in {path} is damaged: {detail}")]
    DamagedStore {
        /// Directory of the store.
        path: PathBuf,
        detail: String,
    },
    /// A newer build wrote the record `name`. Not damage: nothing may be set aside.
    #[error("write-ahead log: {name}: {newer}")]
    Newer { name: String, newer: wire::Newer },
    /// Another engine wrote the directory. Not damage: the operator chose the wrong one.
    #[error(
        "write-ahead log in {path} was written by engine {found}, not by {asked}: set wal.engine to \
         {found}, or give the node an empty node.data_dir"
    )]
    OtherEngine {
        /// Directory of the store.
        path: PathBuf,
        found: &'static str,
        /// The configured engine.
        asked: &'static str,
    },
    /// A bug in the caller: the change does not continue its log, or the log was not opened exactly once. Nothing
    /// was written, and the other logs are unaffected. A visitor also ends a scan with this.
    #[error("write-ahead log refused: {detail}")]
    Refused { detail: String },
    #[error("write-ahead log is closed")]
    Closed,
}

impl Error {
    /// True if what is on disk cannot be trusted: set it aside and rejoin under new replica ids.
    pub fn is_damage(&self) -> bool {
        match self {
            Error::Damaged { .. } | Error::DamagedStore { .. } => true,
            Error::Io(_)
            | Error::Newer { .. }
            | Error::OtherEngine { .. }
            | Error::Refused { .. }
            | Error::Closed => false,
        }
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        Error::Io(Arc::new(error))
    }
}

/// One Raft entry as bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogRecord {
    /// Term of the entry's leader.
    pub term: u64,
    pub index: u64,
    /// First byte of the encoded entry: its kind.
    pub tag: u8,
    /// The rest of the entry. Kept apart from the tag, so that a batch's bytes are not copied.
    pub payload: Bytes,
}

/// One change of one log. Changes of one log take effect in the order submitted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WalOp {
    /// Append entries; the first continues the log without a gap.
    Append(Vec<LogRecord>),
    /// Remove entries after `index` (exclusive); `None` removes all.
    TruncateAfter(Option<u64>),
    /// Remove entries up to and including `index`; `marker` is the encoded log id, returned at open.
    Purge {
        /// Last index removed.
        index: u64,
        /// Encoded log id of that entry.
        marker: Bytes,
    },
    /// Replace the vote.
    Vote(Bytes),
    /// Replace the committed log id; need not be flushed on its own.
    Committed(Bytes),
}

/// When a change is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlushMode {
    /// After the flush that made it durable (`wal`).
    Always,
    /// After it was handed to the kernel, so that a killed process keeps it; the flush to the
    /// device follows within this time (`wal-async`).
    Every(Duration),
}

/// Called once, when the operation and everything submitted before it for that log is durable
/// (as the engine defines it), or when it failed. May be called from any thread.
pub type FlushCallback = Box<dyn FnOnce(Result<(), Error>) + Send>;

/// The contents of a log when it was opened.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Recovered {
    /// True if nothing was ever written under this key.
    pub fresh: bool,
    pub vote: Option<Bytes>,
    /// Last committed marker.
    pub committed: Option<Bytes>,
    /// Last purge: index and marker.
    pub purged: Option<(u64, Bytes)>,
    /// Entries after the purge, contiguous.
    pub records: Vec<LogRecord>,
}

/// Whether `Wal::scan` acts as `Wal::open` or as `Wal::read`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogAccess {
    Open,
    Read,
}

/// Takes the entries of a scan. Its error ends the scan, and the log stays unopened.
pub type VisitRecord<'a> = &'a mut (dyn FnMut(LogRecord) -> Result<(), Error> + Send);

/// The result of `Wal::scan`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScannedLog {
    /// Has no records.
    pub marks: Recovered,
    /// Index of the last entry, or of the purge if there is none.
    pub last_index: Option<u64>,
}

/// A write-ahead log engine. One per node; cheap to share.
pub trait Wal: Send + Sync + Debug + 'static {
    /// Reads the whole log of `key`. Called before any `submit`, and again only after `release`.
    fn open(&self, key: LogKey) -> Result<Recovered, Error>;

    /// Reads the log of a replica that has stopped, and changes nothing. May be called again.
    fn read(&self, key: LogKey) -> Result<Recovered, Error>;

    /// Reads a log that may not fit in memory. `visit` gets the entries in the order written, possibly with some that
    /// were truncated or purged later. An entry replaces the earlier ones from its index on.
    ///
    /// The default suits an engine that holds its logs in memory.
    fn scan(
        &self,
        key: LogKey,
        access: LogAccess,
        visit: VisitRecord<'_>,
    ) -> Result<ScannedLog, Error> {
        let mut marks = self.read(key)?;
        let records = std::mem::take(&mut marks.records);
        let purged = marks.purged.as_ref().map(|(index, _)| *index);
        let last_index = records.last().map(|record| record.index).or(purged);
        records.into_iter().try_for_each(visit)?;
        if access == LogAccess::Open {
            self.open(key)?;
        }
        Ok(ScannedLog { marks, last_index })
    }

    /// Queues a change. Never blocks on the device; `done` is called after the flush (group commit
    /// over all logs of the node). After an error every later submit of that log fails too.
    fn submit(&self, key: LogKey, op: WalOp, done: FlushCallback);

    /// Calls `done` once the acknowledged changes of a log are on the device, also under `FlushMode::Every`.
    ///
    /// The default suits an engine that acknowledges no change before its flush.
    fn flush(&self, _key: LogKey, done: FlushCallback) {
        done(Ok(()));
    }

    /// Ends the use of a log whose replica has stopped. Calls `done` when its queued changes are written, and it may be
    /// opened again.
    fn release(&self, key: LogKey, done: FlushCallback);

    /// Forgets a log whose replica was removed.
    fn remove(&self, key: LogKey) -> Result<(), Error>;

    /// Starts to give the space of purged records back, although the files are small. The disk has `free_bytes`.
    /// Call it repeatedly while the disk is nearly full.
    fn shrink(&self, free_bytes: u64) {
        let _ = free_bytes;
    }

    /// True once after the reclaim of files has met damage. Any log may hold a record that its next `open` would refuse.
    fn take_damage(&self) -> bool {
        false
    }

    /// All logs present.
    fn keys(&self) -> Result<Vec<LogKey>, Error>;

    /// Flushes what is queued and stops. Later submits fail with `Error::Closed`.
    fn close(&self) -> Result<(), Error>;
}
