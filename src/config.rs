//! `raftcache config`: validates configuration files.

use std::path::PathBuf;
use std::process::ExitCode;

use raftcache_cli::exit;
use raftcache_node::{config, protected_mode};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Validate a file, the RAFTCACHE_* variables and the files that they name. Prints OK, or all problems with exit code 2.
    Check {
        /// TOML file; see docs/reference/configuration.md for the keys
        file: PathBuf,
    },
}

pub fn run(command: Command) -> ExitCode {
    let Command::Check { file } = command;
    let problems = match config::load_for_process(Some(file), Vec::new()) {
        Ok(loaded) => read_files(loaded),
        Err(error) => vec![error.to_string()],
    };
    if problems.is_empty() {
        println!("OK");
        return ExitCode::SUCCESS;
    }
    eprintln!("{}", problems.join("\n"));
    ExitCode::from(exit::USAGE)
}

/// Reads the files of the settings as a start does. Prints the warnings, and returns the problems.
fn read_files(loaded: config::Loaded) -> Vec<String> {
    let config::Loaded { config, mut warnings, .. } = loaded;
    let security = config.load_security().err();
    let ports = protected_mode::check(&config).map(|doubts| warnings.extend(doubts)).err();
    let users = config.auth.new_sources(&Default::default(), &mut warnings).err();
    for warning in warnings {
        eprintln!("warning: {warning}");
    }
    let invalid = security.iter().chain(&ports).map(ToString::to_string);
    invalid.chain(users.iter().map(ToString::to_string)).collect()
}
