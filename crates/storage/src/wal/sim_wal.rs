//! A log engine for virtual-time tests: a disk in memory that crashes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::task::spawn;
use raftcache_core::types::LogKey;

use crate::wal::log_image::LogImage;
use crate::wal::{Error, FlushCallback, Recovered, Wal, WalOp};

/// How often a slow flush checks whether it may end.
const SLOWDOWN_STEP: Duration = Duration::from_millis(10);

/// One node's disk: outlives the node's crashes.
#[derive(Debug)]
pub struct SimDisk {
    /// Held briefly, never across an await.
    state: Mutex<DiskState>,
}

struct UnflushedOp {
    key: LogKey,
    op: WalOp,
    /// `None` once called.
    done: Option<FlushCallback>,
}

struct DiskState {
    durable: BTreeMap<LogKey, LogImage>,
    pending: VecDeque<UnflushedOp>,
    /// Counts the users of the disk: handles of an earlier one are dead.
    epoch: u64,
    flushing: bool,
    broken: bool,
    /// While set, the device fails with this error; survives crashes.
    failing: Option<std::io::ErrorKind>,
    /// Added to each flush; survives crashes.
    slowdown: Duration,
    skip_fsync: bool,
    keep_unflushed: bool,
    random: u64,
    flushes: u64,
    flushes_of_entries: u64,
}

impl std::fmt::Debug for DiskState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("State")
            .field("epoch", &self.epoch)
            .field("pending", &self.pending.len())
            .finish_non_exhaustive()
    }
}

/// splitmix64 (Steele, Lea, Flood 2014): small, and the same on every platform.
pub(crate) fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// A copy of a disk's durable contents.
#[derive(Clone, Debug)]
pub struct DiskCopy(BTreeMap<LogKey, LogImage>);

impl SimDisk {
    /// An empty disk; `seed` decides what a crash leaves.
    pub fn new(seed: u64) -> Arc<Self> {
        let state = DiskState {
            durable: BTreeMap::new(),
            pending: VecDeque::new(),
            epoch: 0,
            flushing: false,
            broken: false,
            failing: None,
            slowdown: Duration::ZERO,
            skip_fsync: false,
            keep_unflushed: true,
            random: seed,
            flushes: 0,
            flushes_of_entries: 0,
        };
        Arc::new(SimDisk { state: Mutex::new(state) })
    }

    /// The node loses power. Flushed changes survive, and a seeded prefix of the unflushed ones may, as on a real
    /// disk (see `keep_unflushed`). Its handles are dead: changes not yet acknowledged fail with `Closed`, as do
    /// all later calls.
    pub fn crash(&self) {
        let dropped = {
            let mut state = self.state.lock();
            state.epoch += 1;
            state.flushing = false;
            state.broken = false;
            let mut dropped = Vec::new();
            let keep = state.kept_by_crash();
            for (position, mut pending) in
                std::mem::take(&mut state.pending).into_iter().enumerate()
            {
                dropped.extend(pending.done.take());
                if position < keep {
                    state.make_durable(pending.key, pending.op);
                } else if position == keep
                    && state.keep_unflushed
                    && let WalOp::Append(mut records) = pending.op
                {
                    // Torn in the middle of a write: a prefix of its entries got there.
                    let count = next_random(&mut state.random) as usize % (records.len() + 1);
                    records.truncate(count);
                    state.make_durable(pending.key, WalOp::Append(records));
                }
            }
            dropped
        };
        for done in dropped {
            done(Err(Error::Closed));
        }
    }

    /// Crashes the disk and erases it.
    pub fn wipe(&self) {
        self.crash();
        self.state.lock().durable.clear();
    }

    /// Copies the durable contents, like a backup of a stopped node.
    pub fn copy(&self) -> DiskCopy {
        DiskCopy(self.state.lock().durable.clone())
    }

    /// Crashes the disk and replaces its contents with `copy`.
    pub fn restore(&self, copy: DiskCopy) {
        self.crash();
        self.state.lock().durable = copy.0;
    }

    /// Test only: acknowledge before the flush, so that a checker can be shown to go red.
    pub fn set_skip_fsync(&self, skip: bool) {
        self.state.lock().skip_fsync = skip;
    }

    /// Whether a crash may keep a prefix of what was not flushed (default: yes).
    pub fn set_keep_unflushed(&self, keep: bool) {
        self.state.lock().keep_unflushed = keep;
    }

    /// Makes every operation fail until the next crash.
    pub fn set_broken(&self) {
        self.state.lock().broken = true;
    }

    /// Makes every change fail with this error, also after a crash, until it is set to `None`. A failed change is
    /// not written.
    pub fn set_failing(&self, failing: Option<std::io::ErrorKind>) {
        self.state.lock().failing = failing;
    }

    /// Makes each flush take so much longer, also a running one. With `Duration::MAX` the disk hangs.
    pub fn set_slowdown(&self, slowdown: Duration) {
        self.state.lock().slowdown = slowdown;
    }

    /// Whether a crash could lose a change.
    pub fn has_unflushed(&self) -> bool {
        !self.state.lock().pending.is_empty()
    }

    /// Flushes so far.
    pub fn flushes(&self) -> u64 {
        self.state.lock().flushes
    }

    /// Counts the flushes that had entries. A real log flushes no commit index by itself.
    pub fn flushes_of_entries(&self) -> u64 {
        self.state.lock().flushes_of_entries
    }
}

fn refused() -> Error {
    std::io::Error::other("simulated device failure").into()
}

impl DiskState {
    /// The injected error, if any.
    fn refusal(&self) -> Option<Error> {
        match self.failing {
            Some(kind) => Some(std::io::Error::from(kind).into()),
            None => self.broken.then(refused),
        }
    }

    fn kept_by_crash(&mut self) -> usize {
        if !self.keep_unflushed || next_random(&mut self.random).is_multiple_of(2) {
            return 0;
        }
        next_random(&mut self.random) as usize % (self.pending.len() + 1)
    }

    fn make_durable(&mut self, key: LogKey, op: WalOp) {
        self.durable
            .entry(key)
            .or_default()
            .apply(op)
            .unwrap_or_else(|detail| panic!("log of {key}: {detail}"));
    }

    /// Ends a flush of the oldest `count` changes.
    fn flush(&mut self, count: usize) -> Vec<FlushCallback> {
        self.flushes += 1;
        // `remove` may have taken some of them out.
        let count = count.min(self.pending.len());
        let flushed: Vec<UnflushedOp> = self.pending.drain(..count).collect();
        let has_entries = flushed.iter().any(|it| matches!(it.op, WalOp::Append(_)));
        self.flushes_of_entries += u64::from(has_entries);
        let mut due = Vec::new();
        for mut pending in flushed {
            due.extend(pending.done.take());
            self.make_durable(pending.key, pending.op);
        }
        due
    }
}

/// One node's use of a `SimDisk`, from its start to its crash or close.
#[derive(Debug)]
pub struct SimWal {
    disk: Arc<SimDisk>,
    epoch: u64,
    flush_delay: Duration,
}

impl SimWal {
    /// Starts a new use of `disk`; an earlier one that was not closed ends as by a crash. Each
    /// flush takes `flush_delay` of tokio's time and serves everything queued when it began.
    pub fn new(disk: Arc<SimDisk>, flush_delay: Duration) -> Arc<Self> {
        disk.crash();
        let epoch = disk.state.lock().epoch;
        Arc::new(SimWal { disk, epoch, flush_delay })
    }

    /// Like `new`, but fails while the device does (see `SimDisk::set_failing`).
    pub fn open_on(disk: &Arc<SimDisk>, flush_delay: Duration) -> Result<Arc<Self>, Error> {
        if let Some(kind) = disk.state.lock().failing {
            return Err(std::io::Error::from(kind).into());
        }
        Ok(SimWal::new(Arc::clone(disk), flush_delay))
    }

    fn alive(&self, state: &DiskState) -> Result<(), Error> {
        match (state.epoch == self.epoch, state.refusal()) {
            (false, _) => Err(Error::Closed),
            (true, Some(refusal)) => Err(refusal),
            (true, None) => Ok(()),
        }
    }

    fn start_flushing(&self) {
        let (disk, epoch, delay) = (Arc::clone(&self.disk), self.epoch, self.flush_delay);
        spawn("sim-wal-flush", async move {
            loop {
                let count = {
                    let mut state = disk.state.lock();
                    if state.epoch != epoch {
                        return;
                    }
                    if state.pending.is_empty() {
                        state.flushing = false;
                        return;
                    }
                    state.pending.len()
                };
                tokio::time::sleep(delay).await;
                let mut added = Duration::ZERO;
                while added < disk.state.lock().slowdown {
                    tokio::time::sleep(SLOWDOWN_STEP).await;
                    added += SLOWDOWN_STEP;
                }
                let (due, result) = {
                    let mut state = disk.state.lock();
                    if state.epoch != epoch {
                        return;
                    }
                    if let Some(refusal) = state.refusal() {
                        state.flushing = false;
                        let pending = std::mem::take(&mut state.pending);
                        let due = pending.into_iter().filter_map(|p| p.done).collect();
                        // The failure is permanent, as `Wal` requires: later changes would leave a gap.
                        state.broken = true;
                        (due, Err(refusal))
                    } else {
                        (state.flush(count), Ok(()))
                    }
                };
                for done in due {
                    done(result.clone());
                }
                if result.is_err() {
                    return;
                }
            }
        });
    }
}

impl Wal for SimWal {
    fn open(&self, key: LogKey) -> Result<Recovered, Error> {
        let state = self.disk.state.lock();
        self.alive(&state)?;
        Ok(match state.durable.get(&key) {
            Some(image) => image.clone().into_recovered(),
            None => Recovered { fresh: true, ..Recovered::default() },
        })
    }

    fn read(&self, key: LogKey) -> Result<Recovered, Error> {
        self.open(key)
    }

    fn submit(&self, key: LogKey, op: WalOp, done: FlushCallback) {
        let mut done = Some(done);
        let (early, start) = {
            let mut state = self.disk.state.lock();
            match self.alive(&state) {
                Err(error) => (Some(Err(error)), false),
                Ok(()) => {
                    let early = state.skip_fsync.then_some(Ok(()));
                    let later = if early.is_some() { None } else { done.take() };
                    state.pending.push_back(UnflushedOp { key, op, done: later });
                    (early, !std::mem::replace(&mut state.flushing, true))
                }
            }
        };
        if start {
            self.start_flushing();
        }
        if let (Some(result), Some(done)) = (early, done) {
            done(result);
        }
    }

    fn release(&self, key: LogKey, done: FlushCallback) {
        let mut state = self.disk.state.lock();
        let alive = self.alive(&state);
        let last = state.pending.iter_mut().rfind(|pending| pending.key == key);
        let Some(last) = last.filter(|_| alive.is_ok()) else {
            drop(state);
            return done(alive);
        };
        let before = last.done.take();
        last.done = Some(Box::new(move |result| {
            if let Some(before) = before {
                before(result.clone());
            }
            done(result);
        }));
    }

    fn remove(&self, key: LogKey) -> Result<(), Error> {
        let due: Vec<FlushCallback> = {
            let mut state = self.disk.state.lock();
            self.alive(&state)?;
            // The log's queued changes are dropped too.
            let (gone, rest): (VecDeque<_>, _) =
                std::mem::take(&mut state.pending).into_iter().partition(|p| p.key == key);
            state.pending = rest;
            state.durable.remove(&key);
            gone.into_iter().filter_map(|p| p.done).collect()
        };
        for done in due {
            done(Err(Error::Closed));
        }
        Ok(())
    }

    fn keys(&self) -> Result<Vec<LogKey>, Error> {
        let state = self.disk.state.lock();
        self.alive(&state)?;
        Ok(state.durable.keys().copied().collect())
    }

    fn close(&self) -> Result<(), Error> {
        let due = {
            let mut state = self.disk.state.lock();
            if state.epoch != self.epoch {
                return Ok(());
            }
            self.alive(&state)?;
            let count = state.pending.len();
            let due = if count > 0 { state.flush(count) } else { Vec::new() };
            state.epoch += 1;
            state.flushing = false;
            due
        };
        for done in due {
            done(Ok(()));
        }
        Ok(())
    }
}
