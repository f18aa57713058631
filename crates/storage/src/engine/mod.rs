//! The storage engine under the write-ahead log, implemented by `sled_wal` and `raft_engine_wal`.
//!
//! Every engine stores the same numbered, checksummed records (`store_record`), heads and manifests, so that
//! planning (`flusher`, `log_state`), replay and the checks at open (`engine_wal`) are shared.
//!
//! Four files complete raft-engine: `raft_engine_files.rs` validates its files, `raft_engine_directory.rs` maps logs
//! to its regions, `raft_engine_io.rs` lets it read past damage, and `raft_engine_zeros.rs` writes zeros ahead of its
//! log. `sled_files.rs` makes sled's flush durable.
//!
//! With durability `wal`, truncations are flushed at once, because the reclaimer may delete their files.

pub(crate) mod raft_engine_directory;
mod raft_engine_files;
mod raft_engine_io;
pub mod raft_engine_wal;
mod raft_engine_zeros;
mod sled_files;
pub mod sled_wal;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use raftcache_core::types::LogKey;

use crate::wal::Error;
pub use crate::wal::store_record::Numbered;

/// One change to an engine's contents. The changes of a batch are applied in order, atomically.
#[derive(Debug)]
pub enum Change {
    /// A new record. Numbers of one log follow each other without a gap.
    Record { log: LogKey, seq: u64, value: Numbered },
    /// Deletes the oldest records, and replaces the head that summarises them.
    Cut {
        log: LogKey,
        seqs: Range<u64>,
        /// Sealed bytes of the head.
        head: Vec<u8>,
    },
    /// Deletes a whole log.
    Remove { log: LogKey },
    /// The logs that this batch wrote, with the last record of each.
    Manifest {
        batch: u64,
        /// Manifests of earlier batches are deleted.
        keep_from: u64,
        value: Numbered,
    },
}

/// How far a batch must get before `Engine::write` returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteLevel {
    /// The engine's buffers.
    Buffer,
    /// The page cache: the batch survives a process crash.
    Kernel,
    /// The device: the batch and all earlier ones survive a power loss.
    Device,
}

/// A part of a log, as `Engine::read` yields it.
#[derive(Debug)]
pub enum LogPart<'a> {
    /// The head: comes first if there is one.
    Head(&'a [u8]),
    /// A record and its number; they come in ascending order.
    Record(u64, &'a [u8]),
}

/// A visitor of the parts of a log.
pub type Visit<'a> = &'a mut (dyn FnMut(LogPart<'_>) -> Result<(), Error> + Send);

/// When an engine's files are worth a call of `Engine::reclaim`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReclaimSizes {
    /// Bytes written between two calls.
    pub step_bytes: u64,
    /// Files of up to this many bytes in all are left alone.
    pub floor_bytes: u64,
}

/// A storage engine. It may panic on damage: all calls but the drop of a clone are guarded.
pub trait Engine: Send + Sync + Sized + 'static {
    /// The engine's name in `wal.engine`, and the name of its subdirectory.
    const NAME: &'static str;
    /// Sizes of its files.
    type Sizes: Default + Clone + Send + Sync + 'static;

    /// Opens or creates the store in the subdirectory `NAME` of `path`, which exists. Returns when
    /// the names of its files survive a power loss.
    fn open(path: &Path, sizes: &Self::Sizes) -> Result<Self, Error>;

    /// All manifests by the number of their batch, ascending.
    fn manifests(&self) -> Result<Vec<(u64, Vec<u8>)>, Error>;

    /// Called once after `open` with the logs that the manifests list and the number of each one's last record (0:
    /// removed), so that the engine can check its own metadata.
    fn expect(&self, logs: &BTreeMap<LogKey, u64>) -> Result<(), Error> {
        let _ = logs;
        Ok(())
    }

    /// Visits all parts of a log; none if the log does not exist. The visitor finds a damaged record by its checksum.
    fn read(&self, log: LogKey, visit: Visit<'_>) -> Result<(), Error>;

    /// The keys of all stored logs.
    fn logs(&self) -> Result<BTreeSet<LogKey>, Error>;

    /// Writes a batch, which may be empty. After an error the store is not written again.
    fn write(&self, changes: Vec<Change>, until: WriteLevel) -> Result<(), Error>;

    /// The sizes by which `reclaim` is scheduled; `None` if the engine reclaims space by itself.
    fn reclaim_sizes(&self) -> Option<ReclaimSizes> {
        None
    }

    /// Bytes of its files, without a system call. Used only with `reclaim_sizes`.
    fn used_bytes(&self) -> u64 {
        0
    }

    /// How many reads and rewrites have gone on past damaged bytes.
    fn damaged_reads(&self) -> u64 {
        0
    }

    /// Reclaims disk space by replacing every file. `write` waits meanwhile.
    fn rewrite_all(&self) {}

    /// Deletes the files that are no longer needed, and rewrites records that pin old ones. Runs on
    /// a thread of its own (`reclaimer`), at the same time as `write` and `read`.
    fn reclaim(&self) -> Result<(), Error> {
        Ok(())
    }
}
