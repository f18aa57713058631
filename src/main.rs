//! The `raftcache` program: sets up the allocator and runs the command line.

mod allocator;

use raftcache::Cli;

fn main() -> std::process::ExitCode {
    if let Err(error) = allocator::start() {
        eprintln!("warning: cannot start the thread that returns freed memory: {error}");
    }
    Cli::run()
}
