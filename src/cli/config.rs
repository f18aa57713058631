//! `raftcache config`: looks at configuration files.

use std::path::PathBuf;
use std::process::ExitCode;

use crate::config;

/// Exit code for a configuration with which no node would start.
const EXIT_INVALID: u8 = 2;

/// What to do with a configuration.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Read a file as `serve` would, RAFTCACHE_* variables included, and start nothing: says OK, or
    /// everything that is wrong with exit code 2.
    Check {
        /// TOML file; see docs/reference/configuration.md for the keys
        file: PathBuf,
    },
}

/// Does it.
pub fn run(command: Command) -> ExitCode {
    let Command::Check { file } = command;
    match config::load_for_process(Some(file), Vec::new()) {
        Ok(loaded) => {
            for warning in &loaded.warnings {
                eprintln!("warning: {warning}");
            }
            println!("OK");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(EXIT_INVALID)
        }
    }
}
