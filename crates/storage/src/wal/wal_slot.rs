//! A holder for a write-ahead log that may fail and be reopened.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::LogKey;

use crate::health::{Reporter, StorageHealth};
use crate::wal::{Error, FlushCallback, LogAccess, Recovered, ScannedLog, VisitRecord, Wal, WalOp};

/// Opens the engine on the existing files.
pub type OpenWal = Box<dyn Fn() -> Result<Arc<dyn Wal>, Error> + Send + Sync>;

/// When each unacknowledged change was submitted, oldest first. The engine's queue bounds it. Held for moments.
type SubmitTimes = Arc<Mutex<VecDeque<Instant>>>;

/// Counts a change as unacknowledged until dropped. An engine acknowledges changes in their order.
struct TimedChange(SubmitTimes);

impl TimedChange {
    fn begin(times: &SubmitTimes) -> Self {
        times.lock().push_back(now());
        TimedChange(Arc::clone(times))
    }
}

impl Drop for TimedChange {
    fn drop(&mut self) {
        self.0.lock().pop_front();
    }
}

/// Holds the open write-ahead log. Each reopening creates a new engine. A handle from before a failure stays dead,
/// so that no replica of an earlier storage epoch writes into a later one.
pub struct WalSlot {
    name: &'static str,
    open: OpenWal,
    /// `None` while closed. Locked while the engine is opened or closed, by blocking work only;
    /// nobody asks for a handle then.
    current: Mutex<Option<Arc<WatchedWal>>>,
    health: Arc<StorageHealth>,
    submitted: SubmitTimes,
}

impl fmt::Debug for WalSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WalSlot").field("name", &self.name).finish_non_exhaustive()
    }
}

impl WalSlot {
    /// A slot that holds `engine`, and reopens it with `open`. `name` is that of its directory.
    pub fn new(
        name: &'static str,
        engine: Arc<dyn Wal>,
        health: &Arc<StorageHealth>,
        open: OpenWal,
    ) -> Arc<Self> {
        let submitted = SubmitTimes::default();
        let first =
            WatchedWal { engine, reporter: health.reporter(), submitted: Arc::clone(&submitted) };
        let current = Mutex::new(Some(Arc::new(first)));
        Arc::new(WalSlot { name, open, current, health: Arc::clone(health), submitted })
    }

    /// How long the oldest unacknowledged change has waited. Never blocks on the device.
    pub fn longest_wait(&self) -> Duration {
        self.submitted.lock().front().map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Name of its directory.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// The engine of the current storage epoch; its failures are reported.
    ///
    /// # Errors
    /// `Closed` while the slot is closed.
    pub fn get(&self) -> Result<Arc<dyn Wal>, Error> {
        match self.current.lock().as_ref() {
            Some(engine) => Ok(Arc::clone(engine) as Arc<dyn Wal>),
            None => Err(Error::Closed),
        }
    }

    /// Closes the engine. Does nothing if it is already closed.
    ///
    /// # Errors
    /// Queued changes could not be flushed; the engine is closed all the same.
    pub fn close(&self) -> Result<(), Error> {
        let mut current = self.current.lock();
        // Locked until it is closed: two engines must not have the same files open.
        current.take().map_or(Ok(()), |engine| engine.close())
    }

    /// Reopens the engine in the current storage epoch.
    ///
    /// # Errors
    /// The engine's error. Damage does not set the store aside, because after a disk fault the cause may be a
    /// failing read. A restart of the process decides.
    pub fn reopen(&self) -> Result<(), Error> {
        let mut current = self.current.lock();
        assert!(current.is_none(), "a slot is opened when it is closed");
        let engine = (self.open)()?;
        let submitted = Arc::clone(&self.submitted);
        *current =
            Some(Arc::new(WatchedWal { engine, reporter: self.health.reporter(), submitted }));
        Ok(())
    }
}

/// An engine whose failures are reported, and whose changes are timed.
#[derive(Debug)]
struct WatchedWal {
    engine: Arc<dyn Wal>,
    reporter: Reporter,
    submitted: SubmitTimes,
}

impl WatchedWal {
    /// Reports a failure before it calls `done`.
    fn reporting(&self, done: FlushCallback, is_timed: bool) -> FlushCallback {
        let reporter = self.reporter.clone();
        let timed = is_timed.then(|| TimedChange::begin(&self.submitted));
        Box::new(move |result| {
            drop(timed);
            if let Err(error) = &result {
                report_failure(&reporter, error);
            }
            done(result);
        })
    }

    /// Reports read errors of the device. Damage is left to the replica: it is lost, and reopening the store would
    /// find the same damage.
    fn watched<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        result.inspect_err(|error| {
            if !error.is_damage() {
                report_failure(&self.reporter, error);
            }
        })
    }
}

/// Reports the errors that need a new storage epoch.
fn report_failure(reporter: &Reporter, error: &Error) {
    match error {
        Error::Io(io) => reporter.failed("log", error, io.kind()),
        Error::DamagedStore { .. } => reporter.failed("log", error, io::ErrorKind::InvalidData),
        // These concern one replica, the configuration or a late caller, not the disk.
        Error::Damaged { .. }
        | Error::Refused { .. }
        | Error::Newer { .. }
        | Error::OtherEngine { .. }
        | Error::Closed => {}
    }
}

impl Wal for WatchedWal {
    fn open(&self, key: LogKey) -> Result<Recovered, Error> {
        self.watched(self.engine.open(key))
    }

    fn read(&self, key: LogKey) -> Result<Recovered, Error> {
        self.watched(self.engine.read(key))
    }

    fn scan(
        &self,
        key: LogKey,
        access: LogAccess,
        visit: VisitRecord<'_>,
    ) -> Result<ScannedLog, Error> {
        self.watched(self.engine.scan(key, access, visit))
    }

    fn submit(&self, key: LogKey, op: WalOp, done: FlushCallback) {
        // A commit index lingers on purpose.
        let is_timed = !matches!(op, WalOp::Committed(_));
        self.engine.submit(key, op, self.reporting(done, is_timed));
    }

    fn flush(&self, key: LogKey, done: FlushCallback) {
        self.engine.flush(key, self.reporting(done, true));
    }

    fn release(&self, key: LogKey, done: FlushCallback) {
        self.engine.release(key, self.reporting(done, true));
    }

    fn remove(&self, key: LogKey) -> Result<(), Error> {
        self.engine.remove(key).inspect_err(|error| report_failure(&self.reporter, error))
    }

    fn shrink(&self, free_bytes: u64) {
        self.engine.shrink(free_bytes);
    }

    fn take_damage(&self) -> bool {
        self.engine.take_damage()
    }

    fn keys(&self) -> Result<Vec<LogKey>, Error> {
        self.watched(self.engine.keys())
    }

    fn close(&self) -> Result<(), Error> {
        self.engine.close()
    }
}
