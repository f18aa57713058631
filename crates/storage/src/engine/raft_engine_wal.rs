//! raft-engine 0.4.2 (of TiKV) as the engine of the write-ahead log.
//!
//! A log is a "region" of raft-engine and its records are the region's "entries", numbered as the records are; the
//! head is a value of the region. One more region holds the manifests and the directory of the logs. A batch is one
//! atomic raft-engine batch.
//!
//! Behaviour of raft-engine that this module depends on (from its sources, 0.4.2):
//! - At open it truncates the newest file at a broken batch, drops every file before a missing one, and only logs
//!   this. The flush mark, the record numbers and the manifests detect the loss (`engine_wal`).
//! - After every `kill -9` it logs the preallocated zeros as corruption. `telemetry` filters that line, and this
//!   module logs a batch that is really torn. The strict mode, `AbsoluteConsistency`, cannot be used, because it
//!   refuses those zeros.
//! - `Engine::sync` writes an empty batch, which returns before it syncs: `write` here never
//!   relies on it.
//! - It caches the last block that a thread read by file number, offset and length, regardless of the store. So
//!   each store is read and written on threads of its own.
//! - It trusts some bytes without a checksum, and a corrupt one can abort the process (`raft_engine_files`).
//! - It checks a block of records only when it reads or rewrites one of them, and then fails (`raft_engine_io`).
//! - A read fails if the file of its record is deleted between the look-up and the read.
//! - A failed sync panics: the flusher treats that as a failure of the store.
//! - The record of a deletion may be dropped before the last copy of what it deletes, so old records may come back
//!   after a restart: those below the head are skipped.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use parking_lot::Mutex;
use protobuf::well_known_types::BytesValue;
use raft_engine::{Command, Config, LogBatch, MessageExt, ReadableSize, RecoveryMode};
use raftcache_base::metrics::Metrics;
use raftcache_core::types::LogKey;
use rustix::io::Errno;

use crate::engine::raft_engine_directory::{self as directory, Directory, META};
use crate::engine::raft_engine_io::EngineFiles;
use crate::engine::{
    Change, Engine, LogPart, Numbered, ReclaimSizes, Visit, WriteLevel, raft_engine_files as files,
};
use crate::wal::engine_wal::EngineWal;
use crate::wal::{Error, FlushMode, Wal, store_record as record};

/// Key of a log's head.
const HEAD: &[u8] = b"head";
/// Key of a dummy value that forces a sync.
const SYNCED: &[u8] = b"synced";

/// Write-ahead log of a node on raft-engine.
pub type RaftEngineWal = EngineWal<RaftEngine>;

/// Opens the log as a trait object, so that the engine compiles in this crate and not in each caller's.
pub fn open_shared(
    path: &Path,
    metrics: Arc<Metrics>,
    mode: FlushMode,
) -> Result<Arc<dyn Wal>, Error> {
    Ok(RaftEngineWal::open(path, metrics, mode)?)
}

/// Sizes of raft-engine's files, bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sizes {
    /// Size at which a file is rotated.
    pub file_bytes: u64,
    /// Above this total, the oldest files are deleted after their live records are rewritten.
    pub purge_bytes: u64,
}

impl Default for Sizes {
    fn default() -> Self {
        Sizes { file_bytes: 16 << 20, purge_bytes: 128 << 20 }
    }
}

/// A record as raft-engine's entry: its number, then the sealed bytes.
#[derive(Debug)]
struct Records;

impl MessageExt for Records {
    type Entry = BytesValue;

    fn index(entry: &BytesValue) -> u64 {
        entry.value.first_chunk().copied().map_or(0, u64::from_le_bytes)
    }
}

/// Reads an entry whatever number it holds. raft-engine asserts that the number is the one that was asked for, so a
/// damaged one would panic. A record's checksum covers its number.
#[derive(Debug)]
struct AskedRecord;

thread_local! {
    /// The number of the entry that this thread reads.
    static ASKED: Cell<u64> = const { Cell::new(0) };
}

impl MessageExt for AskedRecord {
    type Entry = BytesValue;

    fn index(_: &BytesValue) -> u64 {
        ASKED.get()
    }
}

fn entry(value: Numbered) -> BytesValue {
    BytesValue { value: value.into_bytes(), ..BytesValue::default() }
}

/// One store of raft-engine.
pub struct RaftEngine {
    engine: raft_engine::Engine<EngineFiles>,
    file_system: Arc<EngineFiles>,
    path: PathBuf,
    sizes: Sizes,
    /// Changed by the flusher alone; held briefly.
    directory: Mutex<Directory>,
    /// Held during `reclaim`, and by a read that is repeated because of it.
    reclaiming: Mutex<()>,
    /// Held during `write` and `rewrite_all`, which would delete the file of a batch that is not indexed yet.
    writing: Mutex<()>,
}

impl fmt::Debug for RaftEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftEngine").field("path", &self.path).finish_non_exhaustive()
    }
}

/// The operating system's text for an error; raft-engine uses terse ones of its own, such as "nospace".
fn os_error_text(error: &io::Error) -> String {
    let errno = match error.kind() {
        io::ErrorKind::StorageFull => Errno::NOSPC,
        io::ErrorKind::QuotaExceeded => Errno::DQUOT,
        io::ErrorKind::ReadOnlyFilesystem => Errno::ROFS,
        io::ErrorKind::PermissionDenied => Errno::ACCESS,
        _ => return error.to_string(),
    };
    io::Error::from(errno).to_string()
}

/// Maps an error of raft-engine to an error of the store in `path`.
fn engine_error(path: &Path, error: raft_engine::Error) -> Error {
    let what = match &error {
        raft_engine::Error::Io(e) => os_error_text(e),
        other => other.to_string(),
    };
    let text = format!("{}: {what}", path.display());
    let io = |kind| Error::from(io::Error::new(kind, text.clone()));
    let damaged = || Error::DamagedStore { path: path.to_owned(), detail: error.to_string() };
    match &error {
        // raft-engine tried to truncate an older file, which it has open read-only: the end of that file is broken.
        raft_engine::Error::Io(e) if e.to_string() == "ftruncate" => damaged(),
        raft_engine::Error::Io(e) => io(e.kind()),
        raft_engine::Error::TryAgain(_) => io(io::ErrorKind::StorageFull),
        raft_engine::Error::InvalidArgument(_) | raft_engine::Error::Full => {
            io(io::ErrorKind::InvalidInput)
        }
        raft_engine::Error::Other(e) if e.to_string().contains("Failed to lock file") => {
            let text = format!("{}: in use by another process", path.display());
            io::Error::new(io::ErrorKind::WouldBlock, text).into()
        }
        raft_engine::Error::Corruption(_)
        | raft_engine::Error::Codec(_)
        | raft_engine::Error::Protobuf(_)
        | raft_engine::Error::EntryCompacted
        | raft_engine::Error::EntryNotFound
        | raft_engine::Error::Other(_) => damaged(),
    }
}

impl RaftEngine {
    fn error(&self, error: raft_engine::Error) -> Error {
        engine_error(&self.path, error)
    }

    fn damaged(&self, detail: String) -> Error {
        Error::DamagedStore { path: self.path.clone(), detail }
    }

    /// Adds one change to `batch`; true if the directory changed.
    fn add(
        &self,
        directory: &mut Directory,
        change: Change,
        batch: &mut LogBatch,
    ) -> Result<bool, Error> {
        let mut changed = false;
        match change {
            Change::Record { log, value, .. } => {
                let number = directory.get(log).unwrap_or_else(|| {
                    changed = true;
                    directory.add(log)
                });
                batch.add_entries::<Records>(number, &[entry(value)]).map_err(|e| self.error(e))?;
            }
            Change::Cut { log, seqs, head } => {
                let number = directory.get(log).expect("a log that is cut has records");
                batch.put(number, HEAD.to_vec(), head).map_err(|e| self.error(e))?;
                batch.add_command(number, Command::Compact { index: seqs.end });
            }
            Change::Remove { log } => {
                if let Some(number) = directory.remove(log) {
                    changed = true;
                    batch.add_command(number, Command::Clean);
                }
            }
            Change::Manifest { keep_from, value, .. } => {
                batch.add_entries::<Records>(META, &[entry(value)]).map_err(|e| self.error(e))?;
                batch.add_command(META, Command::Compact { index: keep_from });
            }
        }
        Ok(changed)
    }

    /// An entry whose framing is damaged is empty, which fails the record's checksum.
    fn read_entry(&self, region: u64, seq: u64) -> Result<Vec<u8>, Error> {
        ASKED.set(seq);
        match self.engine.get_entry::<AskedRecord>(region, seq) {
            Ok(Some(entry)) => Ok(entry.value),
            Ok(None) => Err(self.damaged(format!("region {region} has no entry {seq}"))),
            Err(raft_engine::Error::Protobuf(_)) => Ok(Vec::new()),
            Err(error) => Err(self.error(error)),
        }
    }

    /// Visits the entries of a region from number `from` on, without the numbers.
    fn entries(
        &self,
        region: u64,
        from: u64,
        mut visit: impl FnMut(u64, &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let span = (self.engine.first_index(region), self.engine.last_index(region));
        let (Some(first), Some(last)) = span else { return Ok(()) };
        for seq in from.max(first)..=last {
            let found = self.read_entry(region, seq).or_else(|_| {
                // The record may have been rewritten meanwhile.
                let _no_reclaim = self.reclaiming.lock();
                self.read_entry(region, seq)
            })?;
            visit(seq, found.get(8..).unwrap_or_default())?;
        }
        Ok(())
    }
}

/// Reads and syncs every file before the engine opens it. The engine would truncate an unreadable file as if it
/// were torn, and the unsynced writes of a killed process must be durable before they count.
fn read_and_sync(dir: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            let mut file = File::open(entry.path())?;
            io::copy(&mut file, &mut io::sink())?;
            file.sync_all()?;
        }
    }
    Ok(())
}

impl Engine for RaftEngine {
    const NAME: &'static str = "raft-engine";
    type Sizes = Sizes;

    fn open(path: &Path, sizes: &Sizes) -> Result<Self, Error> {
        let dir = path.join(Self::NAME);
        let Some(name) = dir.to_str() else {
            let text = format!("{}: raft-engine needs a path of UTF-8", dir.display());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text).into());
        };
        let torn = files::check(&dir)?
            .map_err(|detail| Error::DamagedStore { path: path.to_owned(), detail })?;
        for files::TornTail { path, at } in torn {
            // The flush mark detects whether acknowledged writes are missing.
            let file = path.display();
            tracing::info!(%file, at, "truncating a batch that was half written when the process ended");
        }
        read_and_sync(&dir)?;
        let config = Config {
            dir: name.to_owned(),
            recovery_mode: RecoveryMode::TolerateTailCorruption,
            recovery_threads: 2,
            // No checksum covers the compression flag (see `raft_engine_files`).
            batch_compression_threshold: ReadableSize(0),
            target_file_size: ReadableSize(sizes.file_bytes),
            purge_threshold: ReadableSize(sizes.purge_bytes),
            purge_rewrite_threshold: Some(ReadableSize(sizes.purge_bytes / 2)),
            // Frees space, and keeps stale batches out of new files.
            enable_log_recycle: false,
            ..Config::default()
        };
        let file_system = Arc::new(EngineFiles::new(path));
        let engine = raft_engine::Engine::open_with_file_system(config, Arc::clone(&file_system))
            .map_err(|e| engine_error(path, e))?;
        file_system.on_recovered();
        File::open(&dir)?.sync_all()?;
        let directory = match engine.get(META, directory::KEY) {
            None => Directory::default(),
            Some(value) => Directory::decode(&value).map_err(|e| {
                let damaged = |detail| Error::DamagedStore { path: path.to_owned(), detail };
                e.of_value(None, "directory of the logs", damaged)
            })?,
        };
        Ok(RaftEngine {
            engine,
            file_system,
            path: path.to_owned(),
            sizes: sizes.clone(),
            directory: Mutex::new(directory),
            reclaiming: Mutex::new(()),
            writing: Mutex::new(()),
        })
    }

    fn manifests(&self) -> Result<Vec<(u64, Vec<u8>)>, Error> {
        let mut found = Vec::new();
        self.entries(META, 1, |batch, value| {
            found.push((batch, value.to_vec()));
            Ok(())
        })?;
        Ok(found)
    }

    /// The directory and the manifests were written together: they name the same logs.
    fn expect(&self, logs: &BTreeMap<LogKey, u64>) -> Result<(), Error> {
        let directory = self.directory.lock();
        let is_listed = |log: &LogKey| logs.get(log).is_some_and(|seq| *seq > 0);
        let differs = |log: &LogKey| is_listed(log) != directory.get(*log).is_some();
        if let Some(log) = logs.keys().copied().chain(directory.logs()).filter(differs).min() {
            return Err(
                self.damaged(format!("the directory of the logs is wrong about replica {log}"))
            );
        }
        // A region that reappeared because its deletion record was dropped pins files: delete it again.
        let numbers: Vec<u64> = directory.numbers().collect();
        let mut batch = LogBatch::default();
        let stray = |region: &u64| *region != META && !numbers.contains(region);
        for region in self.engine.raft_groups().into_iter().filter(stray) {
            batch.add_command(region, Command::Clean);
        }
        self.engine.write(&mut batch, false).map_err(|e| self.error(e))?;
        Ok(())
    }

    fn read(&self, log: LogKey, visit: Visit<'_>) -> Result<(), Error> {
        let Some(region) = self.directory.lock().get(log) else { return Ok(()) };
        let mut first = 1;
        if let Some(value) = self.engine.get(region, HEAD) {
            let head = record::decode_head(&record::log_key(log), &value).map_err(|e| {
                e.of_value(Some(log), "head", |detail| Error::Damaged { log, detail })
            })?;
            first = head.first_seq;
            visit(LogPart::Head(&value))?;
        }
        self.entries(region, first, |seq, value| visit(LogPart::Record(seq, value)))
    }

    fn logs(&self) -> Result<BTreeSet<LogKey>, Error> {
        Ok(self.directory.lock().logs().collect())
    }

    fn write(&self, changes: Vec<Change>, until: WriteLevel) -> Result<(), Error> {
        let mut batch = LogBatch::default();
        let mut changed = false;
        {
            let mut directory = self.directory.lock();
            for change in changes {
                changed |= self.add(&mut directory, change, &mut batch)?;
            }
            if changed {
                batch
                    .put(META, directory::KEY.to_vec(), directory.encode())
                    .map_err(|e| self.error(e))?;
            }
        }
        let sync = until == WriteLevel::Device;
        if sync && batch.is_empty() {
            batch.put(META, SYNCED.to_vec(), Vec::new()).map_err(|e| self.error(e))?;
        }
        let _writing = self.writing.lock();
        self.engine.write(&mut batch, sync).map_err(|e| self.error(e))?;
        Ok(())
    }

    fn reclaim_sizes(&self) -> Option<ReclaimSizes> {
        let Sizes { file_bytes, purge_bytes } = self.sizes;
        Some(ReclaimSizes { step_bytes: file_bytes, floor_bytes: purge_bytes })
    }

    fn damaged_reads(&self) -> u64 {
        self.file_system.damaged_reads()
    }

    fn used_bytes(&self) -> u64 {
        self.engine.get_used_size() as u64
    }

    /// A pass of `reclaim` never frees the last few files. These calls panic on an error of the device.
    fn rewrite_all(&self) {
        let _alone = (self.reclaiming.lock(), self.writing.lock());
        self.engine.purge_manager().must_rewrite_rewrite_queue();
        self.engine.purge_manager().must_rewrite_append_queue(None, None);
    }

    /// raft-engine returns the logs that have many records in its oldest files, for the caller to
    /// shorten. Only a snapshot shortens a log here, so raft-engine rewrites those records itself in
    /// the tenth call in a row, which bounds the disk use.
    fn reclaim(&self) -> Result<(), Error> {
        let _reclaiming = self.reclaiming.lock();
        let held = self.engine.purge_expired_files().map_err(|e| self.error(e))?;
        if !held.is_empty() {
            tracing::debug!(logs = held.len(), "old files of the log are held by long logs");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::tests::wal_suite::{key, submit};
    use crate::wal::{LogRecord, WalOp};

    #[test]
    fn a_full_disk_is_told_in_the_words_of_the_system() {
        let full = io::Error::new(io::ErrorKind::StorageFull, "nospace");
        let error = engine_error(Path::new("/d"), raft_engine::Error::Io(full)).to_string();
        assert!(error.starts_with("write-ahead log: /d: No space left on device"), "{error}");
    }

    fn open(path: &Path) -> Arc<RaftEngineWal> {
        RaftEngineWal::open(path, Metrics::new(), FlushMode::Always).unwrap()
    }

    fn record(payload: &'static [u8]) -> LogRecord {
        LogRecord { term: 1, index: 0, tag: 1, payload: Bytes::from_static(payload) }
    }

    /// raft-engine caches the last block of a thread by its place, whichever store it is of.
    #[test]
    fn stores_read_on_one_thread_do_not_show_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let stores = [("a", b"one" as &[u8]), ("b", b"two"), ("c", b"six")];
        for (name, payload) in stores {
            let wal = open(&dir.path().join(name));
            wal.open(key(1, 1)).unwrap();
            let op = WalOp::Append(vec![record(payload)]);
            submit(wal.as_ref(), key(1, 1), op).blocking_recv().unwrap().unwrap();
        }
        let opened = stores.map(|(name, payload)| (open(&dir.path().join(name)), payload));
        for (wal, payload) in &opened {
            assert_eq!(wal.open(key(1, 1)).unwrap().records, [record(payload)]);
        }
    }

    /// `raft_engine::Engine::sync` does nothing: what was written before must be synced by a batch.
    #[test]
    fn a_sync_without_changes_writes_a_batch() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RaftEngine::open(dir.path(), &Sizes::default()).unwrap();
        engine.write(Vec::new(), WriteLevel::Kernel).unwrap();
        assert!(engine.engine.get(META, SYNCED).is_none());
        engine.write(Vec::new(), WriteLevel::Device).unwrap();
        assert!(engine.engine.get(META, SYNCED).is_some());
    }

    #[test]
    fn a_directory_in_use_or_not_usable_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("wal");
        let first = open(&path);
        let again = || RaftEngineWal::open(&path, Metrics::new(), FlushMode::Always);
        let error = again().unwrap_err();
        assert!(error.to_string().contains("in use by another process"), "{error}");
        assert!(error.to_string().contains(path.to_str().unwrap()) && !error.is_damage());
        first.close().unwrap();
        again().unwrap();
        let blocked = dir.path().join("file");
        std::fs::write(&blocked, b"").unwrap();
        let error = RaftEngineWal::open(&blocked, Metrics::new(), FlushMode::Always).unwrap_err();
        assert!(error.to_string().contains(blocked.to_str().unwrap()) && !error.is_damage());
    }

    /// A change of these bytes needs a new format of data directories (`identity`).
    #[test]
    fn golden_bytes_of_an_entry() {
        let value = record::encode_record(key(1, 1), 300, &[]);
        let sealed = value.sealed().to_vec();
        let entry = entry(value);
        assert_eq!(entry.value, [b"\x2c\x01\0\0\0\0\0\0", &sealed[..]].concat());
        assert_eq!(Records::index(&entry), 300);
    }

    /// A store without its mark could have lost any number of its last batches.
    #[test]
    fn a_missing_flush_mark_is_damage() {
        let dir = tempfile::tempdir().unwrap();
        let wal = open(dir.path());
        wal.open(key(1, 1)).unwrap();
        let op = WalOp::Append(vec![record(b"one")]);
        submit(wal.as_ref(), key(1, 1), op).blocking_recv().unwrap().unwrap();
        wal.close().unwrap();
        std::fs::remove_file(dir.path().join("flushed")).unwrap();
        for attempt in 1..=2 {
            let opened = RaftEngineWal::open(dir.path(), Metrics::new(), FlushMode::Always);
            let error = opened.expect_err("its last batches may be gone");
            let os_error_text = error.to_string();
            assert!(
                error.is_damage() && os_error_text.contains("flush mark"),
                "{attempt}: {error}"
            );
        }
    }
}
