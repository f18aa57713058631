//! `raftcache backup create|verify|restore`: snapshots of all shards in a directory (docs/adr/0015-backups.md).

mod connections;
mod counts;
mod create;
pub mod directory;
mod fit;
mod part_values;
mod restore;
#[cfg(test)]
mod tests;
pub mod verify;

use std::io::{stderr, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

pub use counts::KeyCounts;
pub use create::run_create;
pub use restore::run_restore;
pub use verify::run_verify;

use crate::block_on;
use crate::progress::Progress;
use crate::target::{Target, TargetArgs};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Back up a running cluster to a directory, as one instant of all shards.
    Create {
        #[command(flatten)]
        args: Args,
        /// Copy each shard at its own time, and resume an unfinished backup. It may hold half a transaction
        #[arg(long)]
        per_shard: bool,
    },
    /// Verify a backup without changing it. Exit code 1 if a part is damaged or missing.
    Verify {
        /// Directory of the backup
        dir: PathBuf,
    },
    /// Restore a backup into a cluster with any number of shards. Existing keys are kept; deleted keys come back.
    ///
    /// Refused if the keys do not fit into the cluster.
    Restore {
        #[command(flatten)]
        args: Args,
        /// Restore even if the cluster must evict keys to make room
        #[arg(long)]
        allow_eviction: bool,
    },
}

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Directory of the backup
    dir: PathBuf,
    #[command(flatten)]
    target: TargetArgs,
}

pub fn run(command: Command) -> anyhow::Result<ExitCode> {
    let (mut out, mut err) = (stdout(), stderr());
    match command {
        Command::Create { args: Args { dir, target }, per_shard } => {
            let (target, progress) = (Target::try_from(target)?, Progress::new(&mut err));
            block_on(run_create(&target, &dir, per_shard, progress, &mut out))
        }
        Command::Verify { dir } => block_on(run_verify(&dir, &mut out)),
        Command::Restore { args: Args { dir, target }, allow_eviction } => {
            let (target, progress) = (Target::try_from(target)?, Progress::new(&mut err));
            block_on(run_restore(&target, &dir, allow_eviction, progress, &mut out))
        }
    }
}
