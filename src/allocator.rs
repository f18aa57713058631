//! Sets up mimalloc so that resident memory follows what the process holds. Part of the program, not of the library.

#![expect(unsafe_code, reason = "docs/adr/0017-allocator.md")]

use std::cell::Cell;
use std::time::Duration;
use std::{io, thread};

use libmimalloc_sys::{mi_collect, mi_option_set_default, mi_option_t, mi_thread_init};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay` in `mimalloc.h` of mimalloc 3; the crate has no name for it.
const PURGE_DELAY: mi_option_t = 15;
/// Delay before freed memory returns to the system. Until then it adds to the memory that the budgets allow (INV-8).
const PURGE_DELAY_MS: i64 = 10;
/// mimalloc checks that delay only while the process allocates much. An idle process purges at this interval.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// Least time between two purges of one blocking thread.
const THREAD_PURGE_INTERVAL: Duration = Duration::from_millis(250);

/// Runs before `main`, because Rust's runtime already allocates.
// SAFETY: the section holds pointers to C functions, and this one needs nothing of Rust's runtime.
#[cfg(target_os = "linux")]
#[unsafe(link_section = ".init_array")]
#[used]
static BEFORE_MAIN: extern "C" fn() = disable_huge_pages;

/// One live byte keeps a transparent huge page of 2 MiB resident, and the kernel fills purged ranges again to form one.
#[cfg(target_os = "linux")]
extern "C" fn disable_huge_pages() {
    let (on, unused): (libc::c_ulong, libc::c_ulong) = (1, 0);
    // SAFETY: the name is a C string, no other thread runs yet, and this `prctl` takes no pointer.
    unsafe {
        if libc::getenv(c"MIMALLOC_ALLOW_THP".as_ptr()).is_null() {
            // If a sandbox refuses the call, the process only takes more memory.
            libc::prctl(libc::PR_SET_THP_DISABLE, on, unused, unused, unused);
        }
    }
}

/// Call it first in `main`.
///
/// # Errors
/// No thread can be started.
pub fn start() -> io::Result<()> {
    // SAFETY: the call sets one entry of mimalloc's option table, and no other thread runs yet. mimalloc ignores
    // unknown options.
    unsafe { mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MS) };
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
#[cfg(target_os = "linux")]
mod tests {
    use std::sync::{Arc, Barrier};

    use futures_util::future::try_join_all;

    use super::*;

    const THREADS: usize = 16;

    fn resident_mib() -> usize {
        (raftcache_node::guards::memory_guard::resident_bytes().unwrap() >> 20) as usize
    }

    async fn on_all_threads<T: Send + 'static>(work: fn() -> T) -> Vec<T> {
        let barriers = std::iter::repeat_n(Arc::new(Barrier::new(THREADS)), THREADS);
        let jobs = barriers.map(|all| task::spawn_blocking(move || (all.wait(), work()).1));
        try_join_all(jobs).await.unwrap()
    }

    /// INV-8.
    #[tokio::test]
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
