//! Runs the passes that copy the data and the logs of all local replicas to new allocations (docs/adr/0008).
//!
//! The allocator puts the copies into the holes of a few pages, so the others become free.
//!
//! The log's entries lie between the values, and one of 20 KB keeps a page of 512 KiB. So they are copied even if they
//! are shared. Other shared blocks stay: those of a snapshot, a reply, the change feed or a copied collection.
//! Remembered replies, the inner nodes of the indexes and the keys of tiered values do not move either.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftcache_base::metrics::heap;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task;
use raftcache_core::collection::Relocator;
use raftcache_core::shard::machine::RelocateCursor;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::fragmentation::{Fragmentation, HeapUsage};
use crate::host::Host;

/// Bytes that are copied at a time. The shard and the worker wait meanwhile.
const STEP_BYTES: usize = 256 * 1024;
/// Between two steps, unless the pass is urgent.
const PAUSE: Duration = Duration::from_millis(1);

/// Does nothing in a program that does not count its allocations.
pub(super) struct Defragmenter {
    host: Arc<Host>,
    cancel: CancellationToken,
    fragmentation: Fragmentation,
    /// The usage before the last pass that copied, until a sample after it.
    before: Option<HeapUsage>,
    running: Option<JoinHandle<Option<Option<()>>>>,
    is_urgent: Arc<AtomicBool>,
}

impl Defragmenter {
    pub(super) fn new(host: &Arc<Host>, limit: u64, cancel: &CancellationToken) -> Self {
        Defragmenter {
            host: Arc::clone(host),
            cancel: cancel.clone(),
            fragmentation: Fragmentation::new(limit, now()),
            before: None,
            running: None,
            is_urgent: Arc::default(),
        }
    }

    /// Begins a pass if one is due. Returns the resident bytes that a pass may free.
    pub(super) fn observe(&mut self, resident_bytes: u64, is_short: bool) -> u64 {
        let Some(allocated_bytes) = heap::allocated_bytes() else { return 0 };
        let waste_bytes = resident_bytes.saturating_sub(allocated_bytes);
        let (usage, defrag) =
            (HeapUsage { allocated_bytes, waste_bytes }, &self.host.metrics.defrag);
        defrag.fragmented.set(waste_bytes.cast_signed());
        if self.running.is_some() {
            self.is_urgent.fetch_or(is_short || defrag.is_requested(), Ordering::Relaxed);
            return self.fragmentation.movable_bytes(usage);
        }
        if let Some(before) = self.before.take() {
            self.fragmentation.on_pass_ended(before, usage, now());
            tracing::debug!(?before, after = ?usage, "defragmented");
        }
        let is_due = self.fragmentation.observe(usage, is_short, now());
        if is_due || defrag.is_requested() {
            let copies = is_due || usage.is_worth_a_request();
            self.is_urgent.store(defrag.begin_pass() || is_short, Ordering::Relaxed);
            let pass = pass(Arc::clone(&self.host), copies, Arc::clone(&self.is_urgent));
            let pass = self.cancel.clone().run_until_cancelled_owned(pass);
            self.before = copies.then_some(usage);
            self.running = Some(task::spawn("defragmenter", pass));
        }
        self.fragmentation.movable_bytes(usage)
    }

    pub(super) async fn join_if_ended(&mut self) {
        if self.running.as_ref().is_some_and(JoinHandle::is_finished) {
            self.join().await;
        }
    }

    /// A pass that has panicked counts as tried, so the guard goes on to evict.
    pub(super) async fn join(&mut self) {
        let Some(running) = self.running.take() else { return };
        if let Err(error) = running.await {
            tracing::debug!(%error, "a pass of the defragmenter was cut off");
        }
        self.host.metrics.defrag.end_pass(self.before.is_some());
    }
}

/// Where a replica's next step starts.
#[derive(Clone, Copy)]
enum Cursor {
    Log(u64),
    Data(RelocateCursor),
}

/// The replicas take turns, because their data shares pages: one after the other, they would free these only at the end.
/// A pass that `copies` nothing still returns the free pages.
async fn pass(host: Arc<Host>, copies: bool, is_urgent: Arc<AtomicBool>) {
    let groups = host.registry.all().into_iter().filter(|_| copies);
    let mut cursors = Vec::from_iter(groups.map(|(id, _)| (id, Cursor::Log(u64::MAX))));
    while !cursors.is_empty() {
        for (id, cursor) in std::mem::take(&mut cursors) {
            // Asked for each step, so that the pass keeps no removed replica alive.
            let Some(group) = host.registry.get(id) else { continue };
            let (replica, mut step) = (group.replica(), Relocator::new(STEP_BYTES));
            let next = match cursor {
                Cursor::Log(end) => {
                    let next = replica.relocate_log(end, &mut step);
                    Some(next.map_or(Cursor::Data(RelocateCursor::FIRST), Cursor::Log))
                }
                Cursor::Data(from) => {
                    replica.machine_free().await;
                    let next = replica.with_machine_mut(|data| data.relocate(from, &mut step));
                    next.map(Cursor::Data)
                }
            };
            host.metrics.defrag.totals.lock().counts += step.counts;
            cursors.extend(next.map(|next| (id, next)));
            match is_urgent.load(Ordering::Relaxed) {
                true => tokio::task::yield_now().await,
                false => tokio::time::sleep(PAUSE).await,
            }
        }
    }
    // Off the worker first, because the system takes long for many pages. Only the worker can release its own.
    if let Err(error) = task::spawn_blocking(heap::release_free_pages).await {
        tracing::debug!(%error, "free pages were not returned");
    }
    heap::release_free_pages();
}
