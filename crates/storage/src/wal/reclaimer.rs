//! The thread that reclaims disk space from the write-ahead log, and the rule for when it runs.
//!
//! A pass deletes the oldest files, after it has rewritten the records that are still needed. That
//! can take seconds, so it runs beside the flusher. The flusher waits for it only when the files
//! have reached their bound (INV-8).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::{Condvar, Mutex, MutexGuard};
use raftcache_base::metrics::heap::release_free_pages;
use raftcache_base::runtime::task;
use raftcache_core::types::LogKey;

use crate::disk::{Disk as _, RealDisk};
use crate::engine::{Engine, LogPart, ReclaimSizes};
use crate::wal::Error;
use crate::wal::flusher::{FlusherShared, PURGE_INTERVAL, catch_panic};

/// Passes that the flusher waits for in a row. raft-engine rewrites a long log in the tenth.
const AWAITED_PASSES_MAX: usize = 10;
/// Space that the engine allocates ahead for a new file.
const NEW_FILE_BYTES: u64 = 2 << 20;
/// Most live bytes that are rewritten while the flusher waits.
const REWRITE_ALL_BYTES_MAX: u64 = 32 << 20;

/// Decides when a pass runs.
#[derive(Debug)]
struct Policy {
    sizes: ReclaimSizes,
    /// Bytes of records written since the last decision.
    written_bytes: u64,
    /// The most live bytes since the files were last within their target. The bound follows this,
    /// because a purge or a removal shrinks the logs at once and the files later.
    live_bytes_peak: u64,
}

impl Policy {
    /// All files count as live at first: the logs in them are not open yet.
    fn new(sizes: ReclaimSizes, used_bytes: u64) -> Self {
        Policy { sizes, written_bytes: 0, live_bytes_peak: used_bytes }
    }

    /// Counts a batch; true once for each `step_bytes`.
    fn is_step_complete(&mut self, written_bytes: u64) -> bool {
        self.written_bytes += written_bytes;
        let complete = self.written_bytes >= self.sizes.step_bytes;
        if complete {
            self.written_bytes = 0;
        }
        complete
    }

    /// True if a third of the files is garbage. An earlier pass would rewrite records that the
    /// next snapshot of their shard makes needless.
    fn is_pass_due(&mut self, used_bytes: u64, live_bytes: u64) -> bool {
        let due = used_bytes > self.sizes.floor_bytes.max(live_bytes + live_bytes / 2);
        self.live_bytes_peak = if due { self.live_bytes_peak.max(live_bytes) } else { live_bytes };
        due
    }

    /// Above this the flusher waits: the bound of docs/operate/deploy.md.
    fn used_bytes_max(&self) -> u64 {
        2 * self.sizes.floor_bytes + 3 * self.live_bytes_peak
    }
}

#[derive(Debug, Default)]
struct PassState {
    requested: bool,
    /// The free bytes of the disk, if the requested pass is for `Wal::shrink`.
    shrink: Option<u64>,
    running: bool,
    closing: bool,
    /// See `Wal::take_damage`.
    has_met_damage: bool,
}

/// The passes of one store. The lock is held briefly, never during a pass.
#[derive(Debug, Default)]
pub(crate) struct Passes {
    state: Mutex<PassState>,
    changed: Condvar,
}

impl Passes {
    fn update(&self, change: impl FnOnce(&mut PassState)) {
        change(&mut self.state.lock());
        self.changed.notify_all();
    }

    /// A pass that the flusher has requested goes first.
    pub(crate) fn request_shrink(&self, free_bytes: u64) {
        self.update(|state| {
            if !std::mem::replace(&mut state.requested, true) {
                state.shrink = Some(free_bytes);
            }
        });
    }

    pub(crate) fn take_damage(&self) -> bool {
        std::mem::take(&mut self.state.lock().has_met_damage)
    }

    /// Blocks until no pass is requested or running.
    pub(crate) fn wait_idle(&self) {
        self.changed.wait_while(&mut self.state.lock(), |state| state.requested || state.running);
    }

    /// Blocks until a pass is requested, and marks it as running. False when the store closes.
    fn begin_next(&self) -> bool {
        let mut state = self.state.lock();
        let is_idle = |state: &mut PassState| !state.requested && !state.closing;
        while self.changed.wait_while_for(&mut state, is_idle, PURGE_INTERVAL).timed_out() {
            MutexGuard::unlocked(&mut state, release_free_pages);
        }
        state.running = std::mem::take(&mut state.requested);
        state.running
    }
}

/// The flusher's handle of the thread. Dropping it waits for the passes that were requested.
pub(crate) struct Reclaimer<E> {
    engine: Arc<E>,
    shared: Arc<FlusherShared>,
    policy: Policy,
    /// The files were above their bound at the last decision.
    over_bound: bool,
    thread: Option<JoinHandle<()>>,
}

impl<E: Engine> Reclaimer<E> {
    /// Starts the thread; `None` for an engine that reclaims space by itself.
    pub(crate) fn start(engine: &Arc<E>, shared: &Arc<FlusherShared>) -> io::Result<Option<Self>> {
        let Some(sizes) = engine.reclaim_sizes() else { return Ok(None) };
        let (engine, shared) = (Arc::clone(engine), Arc::clone(shared));
        let work = {
            let (engine, shared) = (Arc::clone(&engine), Arc::clone(&shared));
            task::inherit(move || run(engine.as_ref(), &shared))
        };
        let thread = std::thread::Builder::new().name("wal-reclaimer".to_owned()).spawn(work)?;
        let policy = Policy::new(sizes, engine.used_bytes());
        Ok(Some(Reclaimer { engine, shared, policy, over_bound: false, thread: Some(thread) }))
    }

    /// Requests a pass if a written batch makes one due. Does not block.
    pub(crate) fn on_batch(&mut self, written_bytes: u64, removed_log: bool) {
        if !self.policy.is_step_complete(written_bytes) && !removed_log {
            return;
        }
        let used_bytes = self.engine.used_bytes();
        if self.policy.is_pass_due(used_bytes, self.shared.live_bytes()) || removed_log {
            self.shared.passes.update(|state| state.requested = true);
        }
        self.over_bound = used_bytes > self.policy.used_bytes_max();
    }

    /// Blocks while the files are above their bound: the disk is slower than the writers.
    pub(crate) fn wait_for_space(&mut self) {
        if !std::mem::take(&mut self.over_bound) {
            return;
        }
        let _timer = self.shared.metrics.reclaim_wait_seconds.start_timer();
        for _ in 0..AWAITED_PASSES_MAX {
            self.shared.passes.wait_idle();
            if self.engine.used_bytes() <= self.policy.used_bytes_max() {
                return;
            }
            self.shared.passes.update(|state| state.requested = true);
        }
    }
}

impl<E> Drop for Reclaimer<E> {
    fn drop(&mut self) {
        self.shared.passes.update(|state| state.closing = true);
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            self.shared.fail(&self.shared.damaged("the reclaimer panicked".to_owned()));
        }
    }
}

/// The sizes of the logs that are not open: those of replicas that are set aside, or have not started yet.
#[derive(Default)]
struct UnopenedLogs(BTreeMap<LogKey, u64>);

impl UnopenedLogs {
    /// Their bytes in all. Reads each log once.
    fn bytes<E: Engine>(&mut self, engine: &E, shared: &FlusherShared) -> Result<u64, Error> {
        let mut unopened = engine.logs()?;
        unopened.retain(|log| !shared.logs.lock().contains_key(log));
        self.0.retain(|log, _| unopened.remove(log));
        for log in unopened {
            let mut bytes = 0;
            engine.read(log, &mut |(LogPart::Head(part) | LogPart::Record(_, part))| {
                bytes += part.len() as u64;
                Ok(())
            })?;
            self.0.insert(log, bytes);
        }
        Ok(self.0.values().sum())
    }
}

/// A pass on a nearly full disk. It does nothing unless most of the files is garbage, and the rest fits the disk again.
fn shrink<E: Engine>(
    engine: &E,
    shared: &FlusherShared,
    unopened: &mut UnopenedLogs,
    free_bytes: u64,
) -> Result<(), Error> {
    let live_bytes = match unopened.bytes(engine, shared) {
        Ok(bytes) => bytes + shared.live_bytes(),
        // A log may be removed or cut during its read. The request is repeated while the disk is nearly full.
        Err(error) => {
            tracing::debug!(%error, "cannot measure a log that is not open");
            return Ok(());
        }
    };
    let fits = live_bytes + live_bytes / 2 + NEW_FILE_BYTES <= free_bytes;
    if !fits || RealDisk.used_bytes(&shared.path)? <= 2 * live_bytes + 4 * NEW_FILE_BYTES {
        return Ok(());
    }
    if live_bytes > REWRITE_ALL_BYTES_MAX {
        return engine.reclaim();
    }
    engine.rewrite_all();
    Ok(())
}

fn run<E: Engine>(engine: &E, shared: &FlusherShared) {
    let mut unopened = UnopenedLogs::default();
    while shared.passes.begin_next() {
        let free_bytes = shared.passes.state.lock().shrink.take();
        let damaged_reads = engine.damaged_reads();
        // A store that has failed is not written again.
        if shared.check().is_ok() {
            let _timer = shared.metrics.reclaim_seconds.start_timer();
            // A failure is recorded in `shared`, and the next change returns it.
            let _ = catch_panic::<E>(shared, || match free_bytes {
                Some(free_bytes) => shrink(engine, shared, &mut unopened, free_bytes),
                // A pass may rewrite every live record. If that fills the disk, nothing can free it.
                None if RealDisk
                    .free_bytes(&shared.path)?
                    .is_some_and(|free| free < shared.live_bytes()) =>
                {
                    Ok(())
                }
                None => engine.reclaim(),
            });
        }
        shared.passes.update(|state| {
            state.running = false;
            state.has_met_damage |= engine.damaged_reads() > damaged_reads;
        });
        release_free_pages();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(used_bytes: u64) -> Policy {
        Policy::new(ReclaimSizes { step_bytes: 16, floor_bytes: 128 }, used_bytes)
    }

    #[test]
    fn a_pass_is_due_above_the_floor_when_a_third_is_garbage() {
        let mut policy = policy(0);
        assert_eq!(
            [15, 1, 15, 40].map(|bytes| policy.is_step_complete(bytes)),
            [false, true, false, true]
        );
        assert!(!policy.is_pass_due(128, 0));
        assert!(policy.is_pass_due(129, 0));
        assert!(!policy.is_pass_due(600, 400));
        assert!(policy.is_pass_due(601, 400));
    }

    #[test]
    fn the_bound_shrinks_only_after_the_files_did() {
        let mut policy = policy(2000);
        assert!(policy.is_pass_due(2000, 10), "most logs are not open yet");
        assert_eq!(policy.used_bytes_max(), 256 + 3 * 2000);
        assert!(!policy.is_pass_due(1200, 1000));
        assert!(policy.is_pass_due(1200, 100), "a long log was removed");
        assert_eq!(policy.used_bytes_max(), 256 + 3 * 1000);
        assert!(!policy.is_pass_due(140, 100));
        assert_eq!(policy.used_bytes_max(), 256 + 3 * 100);
    }
}
