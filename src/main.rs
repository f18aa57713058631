//! The `raftcache` program: sets up the allocator and runs the command line.

use clap::Parser as _;
use libmimalloc_sys::{mi_option_set_default, mi_option_t};
use raftcache::cli::Cli;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay` in `mimalloc.h` of mimalloc 3; the crate has no name for it.
const PURGE_DELAY: mi_option_t = 15;
/// Delay before freed memory returns to the system. Until then it adds to the memory that the budgets allow (INV-8).
const PURGE_DELAY_MS: i64 = 10;

fn main() -> std::process::ExitCode {
    // SAFETY: the call sets one entry of mimalloc's option table, and no other thread runs yet. mimalloc ignores
    // unknown options.
    #[expect(unsafe_code, reason = "docs/adr/0017-allocator.md")]
    unsafe {
        mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MS);
    }
    Cli::parse().run()
}
