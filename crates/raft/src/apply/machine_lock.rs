//! The lock of a machine. It is held for one entry or one read, and never across an await.
//!
//! A long entry holds it for seconds, on a thread of its own. The machine is then *busy*, and no runtime thread may
//! block on the lock: that thread may be the only one, and sends the heartbeats. A caller has three choices:
//!
//! - read figures (`applied`, `figure`, `summary`), which never waits for a long entry;
//! - await `free`, and lock before its next await;
//! - run as a whole inside `between_long_entries`.
//!
//! The machine becomes busy on a runtime thread. So on a runtime with one thread, a task that found it free can lock
//! it. With more threads the task can lose that race, and then hands its worker's other tasks to a new thread.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use raftcache_base::runtime::heavy;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Notify;

use crate::apply::applied_machine::AppliedMachine;
use crate::apply::state_machine::StateMachine;
use crate::apply::summary::Summary;
use crate::types::LogId;

/// A thread that waits for the lock checks this often whether a long entry has taken it.
const RECHECK_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub struct MachineLock<M> {
    state: RwLock<AppliedMachine<M>>,
    /// Invariant: whether `published` is set.
    is_busy: AtomicBool,
    /// The state before the current long entry. Held for moments.
    published: Mutex<Option<(Option<LogId>, Summary)>>,
    /// Apply waits for `StateMachine::prebuild`, so the machine is readable but falls behind. Only a hint.
    pub(crate) is_prebuilding: AtomicBool,
    /// The machine has deferred its indexes, or builds them now (`state_store::catch_up`). Only a hint.
    pub(crate) lacks_indexes: AtomicBool,
    freed: Notify,
    /// Calls of `read` and `write` that found the machine busy.
    blocked: AtomicU64,
    /// One more than the applied index at the last `vacate`. Invariant: only grows.
    vacated_below: AtomicU64,
    /// The digest at that index.
    vacated_digest: AtomicU64,
    /// How long a long entry, or the load of a large snapshot, takes under virtual time.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) simulated_ms: AtomicU64,
}

/// The machine is busy until this is dropped.
struct BusyGuard<M>(Arc<MachineLock<M>>);

impl<M> Drop for BusyGuard<M> {
    fn drop(&mut self) {
        self.0.publish(None);
        self.0.freed.notify_waiters();
    }
}

impl<M> MachineLock<M> {
    pub(crate) fn new(state: AppliedMachine<M>) -> Self {
        MachineLock {
            state: RwLock::new(state),
            is_busy: AtomicBool::new(false),
            published: Mutex::default(),
            is_prebuilding: AtomicBool::new(false),
            lacks_indexes: AtomicBool::new(false),
            freed: Notify::new(),
            blocked: AtomicU64::new(0),
            vacated_below: AtomicU64::new(0),
            vacated_digest: AtomicU64::new(0),
            #[cfg(any(test, feature = "testing"))]
            simulated_ms: AtomicU64::new(0),
        }
    }

    pub(crate) fn into_inner(self) -> AppliedMachine<M> {
        self.state.into_inner()
    }

    fn publish(&self, figures: Option<(Option<LogId>, Summary)>) {
        let mut published = self.published.lock();
        self.is_busy.store(figures.is_some(), Ordering::SeqCst);
        *published = figures;
    }

    #[inline]
    pub fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::SeqCst)
    }

    /// `None` if the machine is busy.
    #[inline]
    pub fn read_unless_busy(&self) -> Option<RwLockReadGuard<'_, AppliedMachine<M>>> {
        while !self.is_busy() {
            if let Some(state) = self.state.try_read_for(RECHECK_INTERVAL) {
                return Some(state);
            }
        }
        None
    }

    #[inline]
    pub fn read(&self) -> RwLockReadGuard<'_, AppliedMachine<M>> {
        self.read_unless_busy().unwrap_or_else(|| self.block(|| self.state.read()))
    }

    #[inline]
    pub fn write(&self) -> RwLockWriteGuard<'_, AppliedMachine<M>> {
        while !self.is_busy() {
            if let Some(state) = self.state.try_write() {
                return state;
            }
            // Only a long entry can take the lock for long, and it is a writer. So wait for writers in steps, and for
            // readers without a break: a writer that gives up lets new readers in.
            if let Some(state) = self.state.try_upgradable_read_for(RECHECK_INTERVAL) {
                return parking_lot::RwLockUpgradableReadGuard::upgrade(state);
            }
        }
        self.block(|| self.state.write())
    }

    #[cold]
    fn block<G>(&self, lock: impl FnOnce() -> G) -> G {
        self.blocked.fetch_add(1, Ordering::Relaxed);
        match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
            Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(lock),
            _ => lock(),
        }
    }

    /// How often a thread had to block for a long entry. On a runtime with one thread, each time is a bug.
    pub fn blocked_callers(&self) -> u64 {
        self.blocked.load(Ordering::Relaxed)
    }

    /// Reads a figure from the machine, or from its summary and applied id while it is busy.
    #[inline]
    pub fn figure<T>(
        &self,
        live: impl FnOnce(&AppliedMachine<M>) -> T,
        published: impl FnOnce(&Summary, Option<LogId>) -> T,
    ) -> T {
        loop {
            if let Some(state) = self.read_unless_busy() {
                return live(&state);
            }
            if let Some((applied, summary)) = &*self.published.lock() {
                return published(summary, *applied);
            }
        }
    }

    #[inline]
    pub fn applied(&self) -> Option<LogId> {
        self.figure(|state| state.applied, |_, applied| applied)
    }

    /// Whether a read at this applied index may have seen a vacant machine (`snapshot::replace`). Ask after the read.
    #[inline]
    pub(crate) fn was_vacated(&self, index: u64) -> bool {
        index < self.vacated_below.load(Ordering::Acquire)
    }

    pub(crate) fn is_vacant(&self) -> bool {
        self.was_vacated(self.applied().map_or(0, |id| id.index))
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) async fn simulate_long_work(&self) {
        if let ms @ 1.. = self.simulated_ms.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(ms)).await;
        }
    }

    /// Waits until the machine is not busy.
    pub async fn free(&self) {
        while self.is_busy() {
            let freed = self.freed.notified();
            if self.is_busy() {
                freed.await;
            }
        }
    }

    /// Runs `work`, but does not poll it while the machine is busy. Its time-outs fire late then.
    pub fn between_long_entries<F: Future>(&self, work: F) -> impl Future<Output = F::Output> {
        let mut work = Box::pin(work);
        async move {
            loop {
                self.free().await;
                let until_busy = poll_fn(|context| match self.is_busy() {
                    true => Poll::Ready(None),
                    false => work.as_mut().poll(context).map(Some),
                });
                if let Some(output) = until_busy.await {
                    return output;
                }
            }
        }
    }
}

impl<M: StateMachine> MachineLock<M> {
    pub fn summary(&self) -> Summary {
        let live = |state: &AppliedMachine<M>| {
            let mut summary = state.machine.summary();
            if state.applied.is_some_and(|id| self.was_vacated(id.index)) {
                // Replicas are compared by applied index and digest (INV-3).
                summary.digest = self.vacated_digest.load(Ordering::Relaxed);
            }
            summary
        };
        self.figure(live, |summary, _| summary.clone())
    }

    /// Replaces the machine by a vacant one, and returns it. A snapshot of a higher index must follow. A stopped replica
    /// keeps its machine, which `Replica::leave_snapshot` saves.
    pub(crate) fn vacate(&self) -> Option<Box<M>> {
        let mut state = self.write();
        let index = state.applied.filter(|_| !state.stopped)?.index;
        let mut vacant = state.machine.vacant()?;
        self.vacated_digest.store(state.machine.digest(), Ordering::Relaxed);
        self.vacated_below.store(index + 1, Ordering::Release);
        vacant.take_over(&state.machine);
        vacant.skip_to(index);
        state.installs += 1;
        Some(Box::new(std::mem::replace(&mut state.machine, vacant)))
    }

    pub fn live_bytes(&self) -> u64 {
        self.figure(|state| state.machine.live_bytes(), |summary, _| summary.live_bytes)
    }

    /// Changes the machine outside the runtime. Only the task that applies entries may call it.
    pub(crate) async fn write_long<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut AppliedMachine<M>) -> T + Send + 'static,
    ) -> T {
        // The callers of earlier entries get their answers first, also between two long entries.
        tokio::task::yield_now().await;
        self.free().await;
        self.publish(Some((self.applied(), self.summary())));
        let (this, busy) = (Arc::clone(self), BusyGuard(Arc::clone(self)));
        #[cfg(any(test, feature = "testing"))]
        self.simulate_long_work().await;
        let work = move || {
            let mut state = this.state.write();
            // Dropped before the lock: once a reader has seen the entry, none may get the figures from before it.
            let _busy = busy;
            change(&mut state)
        };
        heavy::run(work).await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::apply::cluster_machine::ClusterStateMachine;
    use crate::types::{StoredMembership, log_id};

    /// The runtime has one thread, so any call that blocked would hang this test.
    #[tokio::test]
    async fn the_runtime_goes_on_during_a_long_entry() {
        heavy::use_threads();
        let (before, after) = (Some(log_id(1, 1)), Some(log_id(1, 2)));
        let lock = Arc::new(MachineLock::new(AppliedMachine {
            machine: ClusterStateMachine::default(),
            applied: before,
            membership: StoredMembership::default(),
            installs: 0,
            stopped: false,
        }));
        let (begin, begun) = tokio::sync::oneshot::channel();
        let (end, ended) = tokio::sync::oneshot::channel();
        let long = lock.write_long(move |state| {
            state.applied = after;
            begin.send(()).unwrap();
            ended.blocking_recv().unwrap()
        });
        let beside = async {
            begun.await.unwrap();
            assert_eq!(lock.applied(), before);
            assert!(lock.read_unless_busy().is_none());
            let mut read = Box::pin(lock.between_long_entries(async { lock.read().applied }));
            assert_eq!(read.as_mut().now_or_never(), None);
            end.send(()).unwrap();
            assert_eq!(read.await, after);
        };
        tokio::join!(biased; long, beside);
        assert_eq!((lock.applied(), lock.blocked_callers()), (after, 0));
    }
}
