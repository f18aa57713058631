//! `raftcache store`: inspects or exports data directories.

use std::io::{Write, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Subcommand;
use raftcache_cli::{format3, render};
use raftcache_node::store_list::StoreList;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the directory's node, its replicas and the data that was set aside. Safe while the node runs.
    List {
        /// Data directory of a node
        #[arg(long, value_name = "DIR", default_value = "data")]
        data_dir: PathBuf,
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
    },
    /// Write a backup from the stopped data directories of a cluster of format 3. Changes nothing in them.
    ///
    /// The logs are copied to TMPDIR while the command runs. Load the result with `raftcache backup restore`.
    ///
    /// The backup has every acknowledged write, and may have writes whose outcome was unknown. A time to live keeps
    /// running while the cluster is stopped. Locks are left out, and keys get new, higher versions. The command needs
    /// memory for two copies of one shard and of its log.
    ///
    /// Exit code 1 if a directory is damaged, or may have lost writes in durability `wal-async`: leave it out if the
    /// others are a majority. Exit code 2 if a directory is in use, has another format, belongs to another cluster or
    /// ran in durability `memory`, if the directories are no majority, or if `--to` is not empty. Exit code 3 if TMPDIR
    /// or `--to` cannot be written. Delete an unfinished backup before you export again.
    Export {
        /// Data directories of the nodes. They must hold a majority of the controller and of every shard; a node that is behind counts
        #[arg(long, value_name = "DIR,...", value_delimiter = ',', required = true)]
        data_dir: Vec<PathBuf>,
        /// Directory of the backup; absent or empty
        #[arg(long, value_name = "DIR")]
        to: PathBuf,
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
    },
}

pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    let mut out = stdout().lock();
    match args.command {
        Command::List { data_dir, json: true } => write_json(&StoreList::read(&data_dir)?, out)?,
        Command::List { data_dir, json: false } => {
            StoreList::read(&data_dir)?.write(render::utc, &mut out)?
        }
        Command::Export { data_dir, to, json } => {
            crate::local_files::make_new_files_private();
            let exported = format3::export(&data_dir, &to)?;
            if json { write_json(&exported, out)? } else { exported.write(&mut out)? }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn write_json(result: &impl serde::Serialize, mut out: impl Write) -> anyhow::Result<()> {
    serde_json::to_writer(&mut out, result)?;
    Ok(writeln!(out)?)
}
