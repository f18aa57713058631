//! Sets up mimalloc so that resident memory follows what the process holds. Part of the program, not of the library.
//!
//! # Fragmentation
//!
//! Another allocator would not replace defragmentation. A C program with four threads filled 100 MiB four times, each
//! time with another size, and freed 15 of 16 new blocks. This is its anonymous memory in MiB, on Debian 12 with
//! mimalloc 3.3.2:
//!
//! | sizes | live | Debian's jemalloc | mimalloc | after copying each block once | with `page_max_reclaim` 2 too |
//! | --- | --- | --- | --- | --- | --- |
//! | 600 to 3,000 bytes | 22 | 181 | 358 | 141 | 31 |
//! | 12 to 28 KB | 23 | 32 | 315 | 113 | 39 |
//! | 100 to 300 KB | 20 | 24 | 282 | 39 | 39 |
//!
//! In a C loop, that option made allocating and freeing 10,000 small blocks at a time slower: 57 ns a block instead of
//! 18 to 29. Replacing random blocks became faster: about 290 ns instead of 550.

#![expect(unsafe_code, reason = "docs/adr/0008-memory-layout.md")]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{io, thread};

use mimalloc::MiMalloc;
use mimalloc::sys::{
    mi_collect, mi_option_page_max_reclaim, mi_option_purge_delay, mi_option_set_default,
    mi_thread_init,
};
use raftcache_base::metrics::heap;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Delay before freed memory returns to the system. Until then it adds to the memory that the budgets allow (INV-8).
const PURGE_DELAY_MS: i64 = 10;
/// mimalloc checks that delay only while the process allocates much. An idle process purges at this interval.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// Least time between two purges of one blocking thread.
const THREAD_PURGE_INTERVAL: Duration = Duration::from_millis(250);

/// A thread that frees a block takes its page back only while it has at most this many of that size. Without a limit it
/// owns all sparse pages, which no other thread can fill or release (docs/adr/0008-memory-layout.md).
const RECLAIMED_PAGES_MAX: i64 = 2;
/// mimalloc rounds up to a size class up to here.
const CLASS_BYTES_MAX: usize = 80 * 1024;
/// A thread adds its allocations to the process's count in portions of this size.
const UNCOUNTED_BYTES_MAX: usize = 64 * 1024;

/// mimalloc, which counts its live blocks only in debug builds, with a count in `heap::ALLOCATED_BYTES`.
struct CountingAllocator;

// SAFETY: each call goes to mimalloc unchanged, and `count` neither allocates nor panics.
unsafe impl GlobalAlloc for CountingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's promises are those that this call needs, here and below.
        counted(unsafe { MiMalloc.alloc(layout) }, block_bytes(layout.size()))
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        counted(unsafe { MiMalloc.alloc_zeroed(layout) }, block_bytes(layout.size()))
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let growth = block_bytes(size) - block_bytes(layout.size());
        counted(unsafe { MiMalloc.realloc(block, layout, size) }, growth)
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(-block_bytes(layout.size()));
        unsafe { MiMalloc.dealloc(block, layout) }
    }
}

/// Rounded as mimalloc does, with four classes for each power of two: no move frees the rounding.
#[inline(always)]
fn block_bytes(size: usize) -> isize {
    let last = size.saturating_sub(1);
    let spare =
        if size <= CLASS_BYTES_MAX { usize::MAX >> ((last | 64).leading_zeros() + 3) } else { 0 };
    ((last | spare) + 1).cast_signed()
}

/// What a thread has not added to the process's count yet.
struct Uncounted(Cell<isize>);

impl Drop for Uncounted {
    fn drop(&mut self) {
        heap::ALLOCATED_BYTES.fetch_add(self.0.get(), Ordering::Relaxed);
    }
}

#[inline(always)]
fn counted(block: *mut u8, bytes: isize) -> *mut u8 {
    if !block.is_null() {
        count(bytes);
    }
    block
}

#[inline(always)]
fn count(bytes: isize) {
    // `GlobalAlloc` promises that thread-local storage never calls the global allocator.
    thread_local!(static UNCOUNTED: Uncounted = const { Uncounted(Cell::new(0)) });
    let due = UNCOUNTED.try_with(|uncounted| {
        let sum = uncounted.0.get().wrapping_add(bytes);
        let kept = if sum.unsigned_abs() < UNCOUNTED_BYTES_MAX { sum } else { 0 };
        uncounted.0.set(kept);
        sum.wrapping_sub(kept)
    });
    // A thread that is ending has no storage.
    let due = due.unwrap_or(bytes);
    if due != 0 {
        heap::ALLOCATED_BYTES.fetch_add(due, Ordering::Relaxed);
    }
}

/// Call it first in `main`.
///
/// # Errors
/// No thread can be started.
pub fn start() -> io::Result<()> {
    // SAFETY: each call sets one entry of mimalloc's option table, and no other thread runs yet.
    unsafe {
        mi_option_set_default(mi_option_purge_delay, PURGE_DELAY_MS);
        mi_option_set_default(mi_option_page_max_reclaim, RECLAIMED_PAGES_MAX);
    }
    heap::PURGE.get_or_init(|| purge);
    task::AFTER_BLOCKING.get_or_init(|| purge_if_due);
    thread::Builder::new().name("allocator".to_owned()).spawn(purge_for_ever).map(drop)
}

fn purge_for_ever() {
    loop {
        thread::sleep(PURGE_INTERVAL);
        purge();
    }
}

/// Only the thread that owns a page can release it. tokio gives jobs to its idle blocking threads in turn, so after a
/// burst they stay alive, and allocate too little for mimalloc to purge them.
fn purge_if_due() {
    thread_local!(static PURGED: Cell<Option<Instant>> = const { Cell::new(None) });
    let at = now();
    if PURGED.get().is_none_or(|last| at >= last + THREAD_PURGE_INTERVAL) {
        PURGED.set(Some(at));
        purge();
    }
}

/// Releases the free pages of this thread, and returns all released pages to the system.
fn purge() {
    // SAFETY: any thread may make both calls at any time. The second does nothing on a thread without the first.
    unsafe {
        mi_thread_init();
        mi_collect(true);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Barrier};

    use futures_util::future::try_join_all;

    use super::*;

    const THREADS: usize = 16;

    fn resident_mib() -> usize {
        (heap::resident_bytes().unwrap() >> 20) as usize
    }

    async fn on_all_threads<T: Send + 'static>(work: fn() -> T) -> Vec<T> {
        let barriers = std::iter::repeat_n(Arc::new(Barrier::new(THREADS)), THREADS);
        let jobs = barriers.map(|all| task::spawn_blocking(move || (all.wait(), work()).1));
        try_join_all(jobs).await.unwrap()
    }

    #[test]
    fn blocks_count_as_mimalloc_rounds_them() {
        for size in (9..=CLASS_BYTES_MAX).step_by(7).chain([64, 65, 16_384, CLASS_BYTES_MAX]) {
            assert_eq!(block_bytes(size), mimalloc::good_size(size).cast_signed(), "{size}");
        }
    }

    /// INV-8.
    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    async fn blocking_threads_keep_no_memory_that_another_thread_has_freed() {
        start().unwrap();
        let before = resident_mib();
        let buffers = || Vec::from_iter((1..=16).map(|n| vec![1_u8; n * 30_000]));
        let held = on_all_threads(buffers).await;
        assert!(resident_mib() > before + 48);
        drop(held);
        let deadline = now() + Duration::from_secs(30);
        while resident_mib() > before + 16 {
            assert!(now() < deadline, "{} MiB stay resident", resident_mib() - before);
            on_all_threads(|| ()).await;
            tokio::time::sleep(THREAD_PURGE_INTERVAL).await;
        }
    }
}
