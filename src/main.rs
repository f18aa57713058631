//! Arguments -> configuration -> node.

use clap::Parser as _;
use libmimalloc_sys::{mi_option_set_default, mi_option_t};
use raftcache::cli::Cli;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay` in `mimalloc.h` of mimalloc 3; the crate has no name for it.
const PURGE_DELAY: mi_option_t = 15;
/// Milliseconds until freed memory goes back to the system. Until then it counts beside the budgets (INV-8).
const PURGE_DELAY_MS: i64 = 10;

fn main() -> std::process::ExitCode {
    // SAFETY: it changes one number of a table, and no other thread runs yet. An unknown number is passed over.
    #[expect(unsafe_code, reason = "docs/adr/0017-allocator.md")]
    unsafe {
        mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MS);
    }
    Cli::parse().run()
}
