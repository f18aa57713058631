//! `raftcache backup create`: copies the shards and the settings, reads them back, and prunes older backups.
//!
//! The cluster's clock dates the backup and decides which keys have expired, so this machine's clock may be wrong. Only
//! a backup of nodes of 0.1.5 is dated by this machine. The nodes send at `raft.snapshot_rate_max`.
//!
//! The manifest gets its end time only after every file has been read back. That check holds one chunk in memory. It
//! omits the digest of `verify`, which needs each collection whole, because the machine may also run a node.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::process::ExitCode;

use anyhow::Context as _;
use raftcache_base::log_backup::Cut;
use raftcache_core::text::units::size;
use serde::Serialize;

use super::connections::Connections;
use super::directory::{BackupDirectory, BackupManifest};
use super::save_settings;
use super::series::{BackupSeries, KEYS, KeptBackup, PruneReport, Retention};
use super::shard_copier::{CopyMode, copy_shards};
use super::store::Location;
use super::verify::read_back;
use crate::admin::shard_recovery::refuse_closed;
use crate::cluster_clock;
use crate::connection::target::Target;
use crate::interrupt::{self, unless_interrupted};
use crate::progress::Progress;

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct CreateOptions {
    /// Copy each shard at its own time, and resume an unfinished backup. It may hold half a transaction
    #[arg(long)]
    per_shard: bool,
    /// Create the backup under a new name below DIR, verify it, then prune this cluster's backups there to the newest N, except
    /// the last copy of the settings, users or scripts, and one with twice the keys of all newer ones
    #[arg(long, value_name = "N", value_parser = parse_keep)]
    keep: Option<NonZeroUsize>,
}

fn parse_keep(text: &str) -> Result<NonZeroUsize, &'static str> {
    text.parse().map_err(|_| "it must be a whole number, at least 1")
}

/// The result of `raftcache backup create`, also as JSON.
#[derive(Serialize)]
struct CreatedBackup<'a> {
    #[serde(flatten)]
    manifest: &'a BackupManifest,
    location: String,
    /// Only with `--keep`.
    #[serde(flatten)]
    pruned: Option<PruneReport>,
}

impl CreatedBackup<'_> {
    fn text(&self) -> String {
        let CreatedBackup { manifest, location, pruned } = self;
        let shards = BTreeSet::from_iter(manifest.parts.iter().map(|part| part.shard)).len();
        let size = size::print_rounded(manifest.bytes());
        let mut text = format!("{} keys of {shards} shards, {size}\n", manifest.keys());
        if let Some(PruneReport { pruned, kept }) = pruned {
            text += &format!("created {location}\n");
            pruned.iter().for_each(|location| text += &format!("pruned {location}\n"));
            for KeptBackup { location, last_copy_of } in kept {
                let (names, has_keys) = (last_copy_of.join(", "), last_copy_of.contains(&KEYS));
                let why = if has_keys { " (it has more than twice as many keys)" } else { "" };
                text += &format!("kept {location}: no newer backup holds the {names}{why}\n");
            }
        }
        text
    }
}

/// Backs up the cluster, reads the backup back, prunes older ones and writes a summary.
///
/// # Errors
/// If the location holds something else or cannot be written; if no node answers, or a shard has no leader for long; at a signal.
/// With `per_shard` and without `keep`, finished parts stay, and the next call resumes the backup.
pub async fn run_create(
    target: &Target,
    location: &Location,
    CreateOptions { per_shard, keep }: CreateOptions,
) -> anyhow::Result<ExitCode> {
    let mut progress = Progress::on_stderr();
    let series =
        keep.map(|keep| BackupSeries::open(location, Retention::Count(keep))).transpose()?;
    let mut connections = Connections::discover(target).await?;
    refuse_closed(&target.page().await?.table, "copied")?;
    let (cluster_id, unix_ms) = (connections.cluster_id(), cluster_clock::now_ms());
    // From here on, a signal must release the lock.
    interrupt::listen()?;
    let mut directory = match &series {
        Some(series) => series.begin(cluster_id, unix_ms)?,
        None => BackupDirectory::begin(location, cluster_id, unix_ms)?,
    };
    let mode = if per_shard { CopyMode::PerShard } else { CopyMode::Instant };
    if let Err(error) = copy_whole(&mut connections, &mut directory, mode, &mut progress).await {
        let location = directory.location();
        // The next run has another name, so failed ones would fill the store.
        if series.is_some() && directory.discard().is_err() {
            return Err(error.context(format!("the unfinished backup {location} stays")));
        }
        return Err(error);
    }
    drop(progress);
    directory.end(cluster_clock::now_ms())?;
    finish(target, &connections, &directory, series.as_ref()).await?;
    Ok(ExitCode::SUCCESS)
}

/// Copies the shards and the settings, and reads them back. Returns the cut of a base.
pub(super) async fn copy_whole(
    connections: &mut Connections<'_>,
    directory: &mut BackupDirectory,
    mode: CopyMode,
    progress: &mut Progress<'_>,
) -> anyhow::Result<Option<Cut>> {
    let cut =
        unless_interrupted(Box::pin(copy_shards(connections, directory, mode, progress))).await?;
    unless_interrupted(Box::pin(save_settings::save(connections, directory))).await?;
    read_back(directory, progress).map(|()| cut)
}

/// Reports a complete backup to the cluster, prunes older ones, and writes a summary.
pub(super) async fn finish(
    target: &Target,
    connections: &Connections<'_>,
    directory: &BackupDirectory,
    series: Option<&BackupSeries>,
) -> anyhow::Result<()> {
    let (manifest, location) = (directory.manifest(), directory.location().to_string());
    save_settings::report_complete(connections, manifest.begun_unix_ms).await;
    let lost_shards = connections.report_losses();
    let prune = |series: &BackupSeries| {
        // Older backups may hold the only copy of the lost keys.
        if lost_shards > 0 {
            eprintln!(
                "warning: a shard has lost its majority, so no backup is pruned until raftcache alarm ack"
            );
            return Ok(PruneReport::default());
        }
        series.prune(directory)
    };
    let pruned = series.map(prune).transpose();
    let pruned = pruned.with_context(|| format!("{location} is complete, but pruning failed"))?;
    target.show(&CreatedBackup { manifest, location, pruned }, CreatedBackup::text)
}

/// Copies the keys and libraries of one instant for a command that reads them. This does not count as a backup. Also
/// returns the number of shards that have lost their majority, each of which gets a warning.
///
/// # Errors
/// Fails as `run_create` does.
pub async fn copy_cluster(
    target: &Target,
    location: &Location,
    progress: &mut Progress<'_>,
) -> anyhow::Result<(BackupDirectory, usize)> {
    let mut connections = Connections::discover(target).await?;
    refuse_closed(&target.page().await?.table, "copied")?;
    let mut directory =
        BackupDirectory::begin(location, connections.cluster_id(), cluster_clock::now_ms())?;
    copy_shards(&mut connections, &mut directory, CopyMode::Export, progress).await?;
    directory.end(cluster_clock::now_ms())?;
    Ok((directory, connections.report_losses()))
}
