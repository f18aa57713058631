//! What the process has allocated, what it holds beyond that, and the passes that return it (docs/adr/0008).

use std::fs::read_to_string;
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use prometheus::{IntCounter, IntGauge};
use raftcache_core::collection::RelocationCounts;

use super::Section;
use crate::metric_set;
use crate::runtime::clock::{Instant, now};
use crate::runtime::watch;

/// The bytes of all live blocks, as the allocator rounds them. The program's allocator counts them.
pub static ALLOCATED_BYTES: AtomicIsize = AtomicIsize::new(0);

/// Returns the free pages of this thread, and those of no thread, to the system. The program sets it for its allocator.
pub static PURGE: OnceLock<fn()> = OnceLock::new();

/// No other thread can release the free pages of this one, and the blocks of one size keep up to 512 KiB
/// (docs/adr/0008-memory-layout.md).
pub fn release_free_pages() {
    if let Some(purge) = PURGE.get() {
        purge();
    }
}

/// `None` in a program with another allocator.
pub fn allocated_bytes() -> Option<u64> {
    PURGE.get().map(|_| ALLOCATED_BYTES.load(Ordering::Relaxed).max(0) as u64)
}

/// Resident bytes that the kernel cannot reclaim, so without mapped files.
pub fn resident_bytes() -> Option<u64> {
    parse_resident_bytes(&read_to_string("/proc/self/status").ok()?)
}

fn parse_resident_bytes(status: &str) -> Option<u64> {
    Some((status_field(status, "RssAnon:")? + status_field(status, "RssShmem:")?) * 1024)
}

/// The number after `name` in the text of `/proc/self/status`. Sizes are in KiB.
fn status_field(status: &str, name: &str) -> Option<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    value.split_whitespace().next()?.parse().ok()
}

/// What the passes have done since the start.
#[derive(Clone, Copy, Debug, Default)]
pub struct DefragTotals {
    pub counts: RelocationCounts,
    /// The duration of the finished passes.
    pub finished_ms: u64,
    /// When the current pass began.
    pub began: Option<Instant>,
}

impl DefragTotals {
    pub fn current_ms(&self) -> u64 {
        self.began.map_or(0, |began| (now() - began).as_millis() as u64)
    }
}

metric_set! {
    pub struct Defrag(r) {
        /// parking_lot: held for moments.
        pub totals: Arc<Mutex<DefragTotals>> = Arc::default();
        /// Whether somebody waits for a pass that has not begun.
        is_requested: Arc<AtomicBool> = Arc::default();
        /// The passes that have begun, and that have ended.
        progress: Arc<watch::Sender<(u64, u64)>> = Arc::new(watch::Sender::new((0, 0)));
        /// Memory that the process holds [beyond its live blocks](../operate/memory.md#fragmentation).
        #[metric(Section::Process, "bytes")]
        pub fragmented: IntGauge = r.gauge("memory_fragmented_bytes", "Memory beyond the live blocks");
        /// Finished passes that [moved the node's data](../operate/memory.md#fragmentation) to free memory.
        #[metric(Section::Process, "passes")]
        passes: IntCounter = r.counter("defrag_passes_total", "Passes that moved the data to free memory");
    }
}

impl Defrag {
    /// Asks for a pass. The future ends with the first pass that begins from now on.
    pub fn request(&self) -> impl Future<Output = ()> + use<> {
        let mut progress = self.progress.subscribe();
        let (begun, _) = *progress.borrow();
        self.is_requested.store(true, Ordering::SeqCst);
        async move {
            // An error means that the node is gone.
            let _ended = progress.wait_for(|(_, ended)| *ended > begun).await.is_ok();
        }
    }

    pub fn is_requested(&self) -> bool {
        self.is_requested.load(Ordering::SeqCst)
    }

    /// Returns whether the pass was requested.
    pub fn begin_pass(&self) -> bool {
        // Cleared first: a request that sees the new count must get another pass.
        let was_requested = self.is_requested.swap(false, Ordering::SeqCst);
        self.progress.send_modify(|(begun, _)| *begun += 1);
        self.totals.lock().began = Some(now());
        was_requested
    }

    /// A pass that only returns free pages `has_copied` nothing, and is not counted.
    pub fn end_pass(&self, has_copied: bool) {
        let mut totals = self.totals.lock();
        totals.finished_ms += totals.current_ms();
        totals.began = None;
        self.passes.inc_by(u64::from(has_copied));
        self.progress.send_modify(|(_, ended)| *ended += 1);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::metrics::Metrics;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    fn resident_bytes_are_read_from_the_kernel() {
        let status =
            "VmRSS:\t 900 kB\nRssAnon:\t     500 kB\nRssFile:\t 300 kB\nRssShmem:\t 100 kB\n";
        assert_eq!(parse_resident_bytes(status), Some(600 * 1024));
        assert_eq!(parse_resident_bytes("VmRSS: 1 kB"), None);
        let held = std::hint::black_box(vec![1_u8; 2 << 20]);
        assert!(resident_bytes().is_some_and(|bytes| bytes > held.len() as u64));
    }

    #[test]
    fn a_request_waits_for_a_whole_pass() {
        let metrics = Metrics::new();
        let defrag = &metrics.defrag;
        assert!(!defrag.begin_pass());
        let mut done = Box::pin(defrag.request());
        defrag.end_pass(true);
        assert_eq!(done.as_mut().now_or_never(), None);
        assert!(defrag.begin_pass() && !defrag.is_requested());
        defrag.end_pass(false);
        assert_eq!(done.now_or_never(), Some(()));
        assert_eq!(defrag.passes.get(), 1, "the second pass has moved nothing");
    }
}
