//! The log of `wal` and `wal-async` durability, over a storage engine.
//!
//! One engine serves all groups, written and flushed by one thread (`flusher`). Each log is a sequence of records
//! numbered without a gap (`store_record`). If the newest file is damaged, both engines open without an error and
//! without data that they had flushed. So record numbers, checksums, the order of entries, the manifests of the
//! last batches and the flush mark are checked at open. A mismatch is reported as damage, never accepted as a
//! shorter log.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::{fmt, io};

use parking_lot::Mutex;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task;
use raftcache_core::types::LogKey;
use raftcache_core::types::limits::WAL_MANIFEST_FULL_EVERY;

use crate::engine::Engine;
use crate::engine::raft_engine_wal::RaftEngine;
use crate::engine::sled_wal::Sled;
use crate::wal::flush_mark::FlushMark;
use crate::wal::flusher::{Flusher, FlusherShared, Submission};
use crate::wal::log_state::Replay;
use crate::wal::reclaimer::Reclaimer;
use crate::wal::{
    Error, FlushCallback, FlushMode, LogAccess, Recovered, ScannedLog, VisitRecord, Wal, WalOp,
    store_record as record,
};

/// Subdirectories of all engines: a store holds one of them.
const ENGINES: [&str; 2] = [Sled::NAME, RaftEngine::NAME];

/// Write-ahead log of a node on the engine `E`.
pub struct EngineWal<E: Engine> {
    path: PathBuf,
    shared: Arc<FlusherShared>,
    /// The last record of each log according to the manifests; 0: removed.
    expected: Mutex<BTreeMap<LogKey, u64>>,
    /// `None` once closed. Held briefly, never across an await.
    running: Mutex<Option<OpenEngine<E>>>,
}

/// The parts that end with `close`.
struct OpenEngine<E> {
    engine: Arc<E>,
    flusher: JoinHandle<()>,
}

impl<E: Engine> fmt::Debug for EngineWal<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EngineWal")
            .field("engine", &E::NAME)
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

/// Runs `f` on a thread of its own. Engines assert on some kinds of damage, which must not take
/// the node down; and raft-engine caches the last block a thread read under a name that another
/// store, or the same one after a restart, may give to another block.
fn guarded<E: Engine, T: Send>(
    path: &Path,
    f: impl FnOnce() -> Result<T, Error> + Send,
) -> Result<T, Error> {
    std::thread::scope(|scope| {
        let name = "wal-reader".to_owned();
        let reader =
            std::thread::Builder::new().name(name).spawn_scoped(scope, task::inherit(f))?;
        reader.join().unwrap_or_else(|_| {
            let detail = format!("{} panicked while reading", E::NAME);
            Err(Error::DamagedStore { path: path.to_owned(), detail })
        })
    })
}

/// Creates the directory, and refuses one that another engine wrote.
fn claim_directory<E: Engine>(path: &Path) -> Result<(), Error> {
    let with_path = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
    std::fs::create_dir_all(path).map_err(with_path)?;
    for found in ENGINES.into_iter().filter(|name| *name != E::NAME) {
        if path.join(found).try_exists().map_err(with_path)? {
            return Err(Error::OtherEngine { path: path.to_owned(), found, asked: E::NAME });
        }
    }
    Ok(())
}

/// Reads the manifests. Returns the last record of each log (0: removed) and the number of the next batch.
fn read_manifests<E: Engine>(
    path: &Path,
    engine: &E,
) -> Result<(BTreeMap<LogKey, u64>, u64), Error> {
    let damaged = |detail: String| Error::DamagedStore { path: path.to_owned(), detail };
    let mut expected = BTreeMap::new();
    let mut next_batch = 1;
    let mut complete = true;
    for (number, (batch, value)) in engine.manifests()?.into_iter().enumerate() {
        if number == 0 {
            complete = batch == 1;
        } else if batch != next_batch {
            return Err(damaged(format!("manifest {batch} follows a missing one")));
        }
        let manifest = record::decode_manifest(&record::manifest_key(batch), &value)
            .map_err(|e| e.of_value(None, &format!("manifest {batch}"), damaged))?;
        if batch.is_multiple_of(WAL_MANIFEST_FULL_EVERY) {
            complete = true;
            expected.clear();
        }
        next_batch = batch + 1;
        expected.extend(manifest);
    }
    if !complete {
        return Err(damaged("the manifest of all logs is missing".to_owned()));
    }
    Ok((expected, next_batch))
}

/// Reads the flush mark: a store that ends before it has lost acknowledged writes.
fn open_mark(path: &Path, next_batch: u64) -> Result<FlushMark, Error> {
    let damaged = |detail: String| Error::DamagedStore { path: path.to_owned(), detail };
    let found = next_batch - 1;
    let mark = FlushMark::open(&path.join("flushed"), found == 0).map_err(|e| match e.kind() {
        io::ErrorKind::InvalidData => damaged(format!("{e} beside {found} batches")),
        kind => io::Error::new(kind, format!("{}: {e}", path.display())).into(),
    })?;
    if mark.batch() > found {
        let flushed = mark.batch();
        return Err(damaged(format!("ends at batch {found}, but batch {flushed} was flushed")));
    }
    Ok(mark)
}

/// Makes the names in `path`, and its own, survive a power loss.
fn sync_names(path: &Path) -> io::Result<()> {
    let parents = path.ancestors().take(2).filter(|p| !p.as_os_str().is_empty());
    for parent in parents {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

impl<E: Engine> EngineWal<E> {
    /// Opens or creates the store in the directory `path` and starts its flusher thread.
    ///
    /// # Errors
    /// `OtherEngine` if another engine wrote it; `Io` naming the path if it is in use by another
    /// process or cannot be read or written; `DamagedStore` if it is damaged (see `set_aside`).
    /// Blocks on the device.
    pub fn open(path: &Path, metrics: Arc<Metrics>, mode: FlushMode) -> Result<Arc<Self>, Error> {
        Self::open_with(path, metrics, mode, &E::Sizes::default())
    }

    /// Opens or creates the store (see `open`), with sizes of the engine's files other than its defaults.
    pub fn open_with(
        path: &Path,
        metrics: Arc<Metrics>,
        mode: FlushMode,
        sizes: &E::Sizes,
    ) -> Result<Arc<Self>, Error> {
        claim_directory::<E>(path)?;
        let (engine, expected, next_batch, mark) = guarded::<E, _>(path, || {
            let engine = E::open(path, sizes)?;
            let (expected, next_batch) = read_manifests(path, &engine)?;
            let mark = open_mark(path, next_batch)?;
            engine.expect(&expected)?;
            sync_names(path)?;
            Ok((Arc::new(engine), expected, next_batch, mark))
        })?;
        let shared = Arc::new(FlusherShared::new(path.to_owned(), metrics));
        let flusher = Flusher {
            shared: Arc::clone(&shared),
            engine: Arc::clone(&engine),
            reclaimer: Reclaimer::start(&engine, &shared)?,
            mode,
            mark,
            next_batch,
            last_seqs: expected.clone(),
            dirty: false,
            flush_by: None,
            purge_at: now(),
        };
        let flusher = task::inherit(|| flusher.run());
        let flusher = std::thread::Builder::new().name("wal-flusher".to_owned()).spawn(flusher)?;
        Ok(Arc::new(EngineWal {
            path: path.to_owned(),
            shared,
            expected: Mutex::new(expected),
            running: Mutex::new(Some(OpenEngine { engine, flusher })),
        }))
    }

    /// Blocks until the reclaim passes of all acknowledged batches have ended.
    #[cfg(test)]
    pub(crate) fn wait_reclaimed(&self) {
        self.shared.passes.wait_idle();
    }

    fn engine(&self) -> Result<Arc<E>, Error> {
        self.running.lock().as_ref().map(|r| Arc::clone(&r.engine)).ok_or(Error::Closed)
    }

    /// Returns the log and its last index.
    fn read_log(
        &self,
        key: LogKey,
        access: LogAccess,
        mut replay: Replay<'_>,
    ) -> Result<(Recovered, Option<u64>), Error> {
        let engine = self.engine()?;
        guarded::<E, _>(&self.path, || engine.read(key, &mut |stored| replay.visit(stored)))?;
        let (state, recovered) = replay.finish();
        let expected = self.expected.lock().get(&key).copied().unwrap_or(0);
        if state.last_seq() < expected {
            let detail = format!("ends at record {}, not at {expected}", state.last_seq());
            return Err(Error::Damaged { log: key, detail });
        }
        let last_index = state.last_index();
        if access == LogAccess::Open {
            let mut logs = self.shared.logs.lock();
            if logs.contains_key(&key) {
                let detail = format!("replica {key} was opened before by this process");
                return Err(Error::Refused { detail });
            }
            logs.insert(key, state);
        }
        Ok((recovered, last_index))
    }
}

impl<E: Engine> Wal for EngineWal<E> {
    fn open(&self, key: LogKey) -> Result<Recovered, Error> {
        self.read_log(key, LogAccess::Open, Replay::new(key)).map(|(log, _)| log)
    }

    fn read(&self, key: LogKey) -> Result<Recovered, Error> {
        self.read_log(key, LogAccess::Read, Replay::new(key)).map(|(log, _)| log)
    }

    fn scan(
        &self,
        key: LogKey,
        access: LogAccess,
        visit: VisitRecord<'_>,
    ) -> Result<ScannedLog, Error> {
        let (marks, last_index) = self.read_log(key, access, Replay::streaming(key, visit))?;
        Ok(ScannedLog { marks, last_index })
    }

    fn submit(&self, key: LogKey, op: WalOp, done: FlushCallback) {
        self.shared.push(Submission::Change { key, op, done });
    }

    fn flush(&self, key: LogKey, done: FlushCallback) {
        self.shared.push(Submission::Flush { key, done });
    }

    fn release(&self, key: LogKey, done: FlushCallback) {
        let shared = Arc::clone(&self.shared);
        let release = move |result: Result<(), Error>| {
            done(result.map(|()| drop(shared.logs.lock().remove(&key))));
        };
        self.flush(key, Box::new(release));
    }

    /// Blocks on the device, behind what is queued.
    fn remove(&self, key: LogKey) -> Result<(), Error> {
        let (sender, receiver) = mpsc::sync_channel(1);
        // The receiver waits below, so the send cannot fail while the result is needed.
        let done: FlushCallback = Box::new(move |result| drop(sender.send(result)));
        self.shared.push(Submission::Remove { key, done });
        receiver.recv().map_err(|_| Error::Closed)??;
        self.expected.lock().remove(&key);
        Ok(())
    }

    fn shrink(&self, free_bytes: u64) {
        self.shared.passes.request_shrink(free_bytes);
    }

    fn take_damage(&self) -> bool {
        self.shared.passes.take_damage()
    }

    fn keys(&self) -> Result<Vec<LogKey>, Error> {
        let engine = self.engine()?;
        let mut found = guarded::<E, _>(&self.path, || engine.logs())?;
        // A log that vanished is still listed, so that opening it reports the damage.
        let expected = self.expected.lock();
        found.extend(expected.iter().filter(|(_, seq)| **seq > 0).map(|(key, _)| *key));
        Ok(found.into_iter().collect())
    }

    /// Blocks on the device. Safe to call again.
    fn close(&self) -> Result<(), Error> {
        let Some(running) = self.running.lock().take() else { return self.shared.check() };
        self.shared.begin_close();
        if running.flusher.join().is_err() {
            let detail = "the flusher panicked".to_owned();
            return Err(Error::DamagedStore { path: self.path.clone(), detail });
        }
        let engine = running.engine;
        guarded::<E, _>(&self.path, || {
            drop(engine);
            Ok(())
        })?;
        self.shared.check()
    }
}

impl<E: Engine> Drop for EngineWal<E> {
    fn drop(&mut self) {
        if let Err(error) = self.close() {
            tracing::error!(%error, path = %self.path.display(), "closing the write-ahead log failed");
        }
    }
}
