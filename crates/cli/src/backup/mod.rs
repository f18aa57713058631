//! `raftcache backup create|follow|verify|restore|list`: snapshots of all shards in a directory or in S3 (docs/adr/0027-backups.md).

mod changes;
mod closed_shards;
mod connections;
mod counts;
mod create;
mod destination;
pub mod directory;
mod fit;
mod follow;
mod key_filter;
mod list;
mod manifest;
mod part_batches;
mod part_file;
mod part_scanner;
mod record_sorter;
mod reservation;
mod restore;
mod restore_settings;
mod save_settings;
mod series;
mod shard_copier;
mod store;
#[cfg(test)]
mod tests;
pub mod verify;

use std::io::stdout;
use std::process::ExitCode;

pub use changes::RestoreTime;
pub use counts::KeyCounts;
pub use create::{CreateOptions, copy_cluster, run_create};
pub use follow::{FollowOptions, run_follow};
pub use list::run_list;
pub use restore::{RestoreArgs, run_restore};
pub use store::Location;
pub use verify::{run_verify, run_verify_until};

use crate::block_on;
use crate::connection::target::TargetArgs;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Back up a running cluster to a directory or to S3, as one instant of all shards.
    Create {
        #[command(flatten)]
        args: Args,
        #[command(flatten)]
        options: CreateOptions,
    },
    /// Keep a backup and all changes since, a few seconds behind, so that `restore --until` can undo a mistake.
    ///
    /// It runs until Ctrl-C or SIGTERM, and a later run continues it.
    Follow {
        #[command(flatten)]
        args: Args,
        #[command(flatten)]
        options: FollowOptions,
    },
    /// List the backups in a directory or in S3, the oldest first, and the times that can be restored.
    List {
        /// Directory that holds the backups, or s3://BUCKET/PREFIX
        #[arg(value_hint = clap::ValueHint::DirPath)]
        dir: Location,
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
    },
    /// Verify a backup without changing it. Exit code 1 if a part is damaged or missing.
    Verify {
        /// Directory of the backup, or s3://BUCKET/PREFIX
        #[arg(value_hint = clap::ValueHint::DirPath)]
        dir: Location,
        /// Replay the changes of `backup follow` up to this time, as `restore --until` would
        #[arg(long, value_name = "TIME")]
        until: Option<RestoreTime>,
    },
    /// Restore a backup into a cluster with any number of shards. Existing keys are kept; deleted keys come back.
    ///
    /// Names the existing keys that differ from the backup's, and then exits with code 1. Refused if the keys do not fit into
    /// the cluster. Also names the settings and users that differ.
    Restore {
        #[command(flatten)]
        args: Args,
        #[command(flatten)]
        options: RestoreArgs,
    },
}

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Directory of the backup, or s3://BUCKET/PREFIX
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: Location,
    #[command(flatten)]
    target: TargetArgs,
}

pub fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Create { args, options } => {
            block_on(run_create(&args.target.try_into()?, &args.dir, options))
        }
        Command::List { dir, json } => block_on(async { run_list(&dir, json) }),
        Command::Follow { args, options } => {
            block_on(run_follow(&args.target.try_into()?, &args.dir, options))
        }
        Command::Verify { dir, until: None } => block_on(run_verify(&dir, &mut stdout())),
        Command::Verify { dir, until: Some(time) } => block_on(run_verify_until(&dir, time)),
        Command::Restore { args, options } => {
            block_on(run_restore(&args.target.try_into()?, &args.dir, options))
        }
    }
}
