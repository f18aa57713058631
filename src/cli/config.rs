//! `raftcache config`: validates configuration files.

use std::path::PathBuf;
use std::process::ExitCode;

use crate::config;

/// Exit code for a configuration with which no node would start.
const EXIT_INVALID: u8 = 2;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Validate a file together with the RAFTCACHE_* variables. Prints OK, or all problems with exit code 2.
    Check {
        /// TOML file; see docs/reference/configuration.md for the keys
        file: PathBuf,
    },
}

pub fn run(command: Command) -> ExitCode {
    let Command::Check { file } = command;
    let loaded = config::load_for_process(Some(file), Vec::new());
    match loaded.and_then(|loaded| loaded.config.load_security().map(|_| loaded)) {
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
