//! Sets up mimalloc so that resident memory follows what the process holds. Part of the program, not of the library.

#![expect(unsafe_code, reason = "docs/adr/0017-allocator.md")]

use std::time::Duration;
use std::{io, thread};

use libmimalloc_sys::{mi_collect, mi_option_set_default, mi_option_t, mi_thread_init};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay` in `mimalloc.h` of mimalloc 3; the crate has no name for it.
const PURGE_DELAY: mi_option_t = 15;
/// Delay before freed memory returns to the system. Until then it adds to the memory that the budgets allow (INV-8).
const PURGE_DELAY_MS: i64 = 10;
/// mimalloc checks that delay only while the process allocates much. An idle process purges at this interval.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);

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
    thread::Builder::new().name("allocator".to_owned()).spawn(purge_for_ever).map(drop)
}

fn purge_for_ever() {
    loop {
        thread::sleep(PURGE_INTERVAL);
        // SAFETY: any thread may make both calls at any time. The second does nothing on a thread without the first.
        unsafe {
            mi_thread_init();
            mi_collect(true);
        }
    }
}
