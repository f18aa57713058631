//! `raftcache backup create`, `verify` and `restore`: what the shards hold, in a directory (docs/adr/0023-backups.md).

mod connections;
mod counts;
mod create;
pub mod directory;
mod restore;
#[cfg(test)]
mod tests;
pub mod verify;

use std::io::{stderr, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

pub use counts::Counts;
pub use create::run_create;
pub use restore::run_restore;
pub use verify::run_verify;

use super::progress::Progress;
use super::target::{Target, TargetArgs};
use super::{block_on, exit};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Copy what the cluster holds into a directory, while it serves. Goes on with one that is not whole.
    Create(Args),
    /// Read a whole backup and compare it with what was written. Changes nothing. Exit code 1 if a part is damaged or missing.
    Verify {
        /// Directory of the backup
        dir: PathBuf,
    },
    /// Write the keys of a backup into a cluster, of any number of shards. Keys that exist stay as they are; deleted keys come back.
    Restore(Args),
}

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Directory of the backup
    dir: PathBuf,
    #[command(flatten)]
    target: TargetArgs,
}

pub(super) fn run(command: Command) -> anyhow::Result<ExitCode> {
    let (mut out, mut err) = (stdout(), stderr());
    match command {
        Command::Create(Args { dir, target }) => {
            let (target, progress) = (Target::from(target), Progress::new(&mut err));
            block_on(run_create(&target, &dir, progress, &mut out))
        }
        Command::Verify { dir } => block_on(run_verify(&dir, &mut out)),
        Command::Restore(Args { dir, target }) => {
            let (target, progress) = (Target::from(target), Progress::new(&mut err));
            block_on(run_restore(&target, &dir, progress, &mut out))
        }
    }
}

/// Shows progress. A closed pipe is a failure here: the work is not done, so the command must not exit with 0.
fn report(progress: &mut Progress<'_>, left: usize, text: String) -> anyhow::Result<()> {
    let shown = progress.show(left, text);
    Ok(shown.map_err(|error| exit::Error::Unavailable(format!("cannot show progress: {error}")))?)
}

/// The exit code of a command that has written its result. A closed pipe must not turn a bad result into exit code 0.
fn exit_code(written: anyhow::Result<()>, succeeded: bool) -> anyhow::Result<ExitCode> {
    match written {
        written if succeeded => written.map(|()| ExitCode::SUCCESS),
        Ok(()) => Ok(ExitCode::from(exit::NO)),
        Err(error) => Err(anyhow::anyhow!("cannot write the answer: {error:#}")),
    }
}
