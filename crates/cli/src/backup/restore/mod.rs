//! `raftcache backup restore`: verifies the backup, then imports its keys through the log. The cluster may therefore
//! have any number of shards.
//!
//! The `importer` writes each key only if it is absent. It passes the others to `present_keys`, which compares them, and
//! with `--merge` hands them to the `merger`. The `journal` keeps a repeated merge from adding elements twice, and a
//! `checkpoint` does that for an interrupted restore, and a request id for a request whose reply was lost.
//! If the shard has forgotten that reply, an absent queue counts as different. Nodes of 0.1.5 ignore the id.
//!
//! Lists, sets, sorted sets and streams are written last, so a running worker finds the job of each id that it pops.
//! Keys keep their deadlines, whatever `cache.default_ttl` and `limits.*` say. Nodes of 0.1.5 do not order the versions
//! of two restores of one backup.

mod checkpoint;
mod importer;
mod journal;
mod merger;
mod present_keys;
mod requests;
mod totals;

use std::process::ExitCode;

use anyhow::Context as _;
use raftcache_admin_model::ImportCheck;
use raftcache_client::pb;
use raftcache_client::shared::sessions::Sessions;
use raftcache_core::types::SlotSet;

use self::checkpoint::Checkpoints;
use self::importer::Importer;
use self::journal::WrittenQueues;
use self::merger::MergeEnd;
use self::present_keys::PresentKeys;
pub(super) use self::requests::request_in;
use self::requests::{ImportMode, accepts_restore};
use self::totals::Restored;
use super::changes::{Changes, Replayed, RestoreTime, replay};
use super::closed_shards::ClosedShards;
use super::connections::{Connections, NodeConnection};
use super::destination::Destination;
use super::directory::BackupDirectory;
use super::fit::{self, ExistingKeys};
use super::key_filter::KeyFilter;
use super::part_batches::{SORT_LIMITS, choose_temp_dir};
use super::reservation::with_reserved;
use super::restore_settings::{SettingKind, SettingsPlan};
use super::store::Location;
use super::verify::Inventory;
use crate::cluster_clock;
use crate::connection::target::{Target, refused};
use crate::existing_keys::{DifferenceArgs, DifferenceReport, KeyComparer};
use crate::exit::{Error, after_output};
use crate::interrupt::unless_interrupted;
use crate::progress::Progress;

#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// Restore this time from the directory of `backup follow`: one that `backup list` shows, "10m ago", or latest
    #[arg(long, value_name = "TIME")]
    until: Option<RestoreTime>,
    #[command(flatten)]
    filter: KeyFilter,
    #[command(flatten)]
    destination: Destination,
    /// Restore only the keys of the closed shards, which then open. The other shards stay as they are
    #[arg(long, conflicts_with_all = ["pattern", "exclude", "database", "to_database", "prefix", "merge"])]
    closed_only: bool,
    /// Overwrite the keys that exist. Keys that the backup lacks stay
    #[arg(long)]
    replace: bool,
    /// Join the lists, sets, sorted sets and hashes that exist. Old elements go to the left of a list, or with --merge=right
    /// to its right
    #[arg(long, value_name = "END", value_enum, num_args = 0..=1, require_equals = true,
          default_missing_value = "left", conflicts_with = "replace")]
    merge: Option<MergeEnd>,
    /// Show what would be written, replaced, merged and left, and change nothing
    #[arg(long, conflicts_with = "settings")]
    dry_run: bool,
    #[command(flatten)]
    differences: DifferenceArgs,
    /// Restore even if the cluster must evict keys to make room
    #[arg(long)]
    allow_eviction: bool,
    /// Restore the saved settings too: all, or some, as in --settings=policy,users
    #[arg(long, value_name = "NAME,...", value_enum, value_delimiter = ',', num_args = 0..=1,
          require_equals = true, default_missing_value = "all")]
    settings: Vec<SettingKind>,
}

/// Restores the absent keys from the backup in `dir` and writes the counts. Exit code 1 if a key is left different, or
/// if the cluster permanently refuses keys, or evicts without `allow_eviction`.
///
/// # Errors
/// If the cluster is a follower, or the backup is incomplete, damaged or too large; no key was written then. If the
/// import stalls; the command can then be repeated.
pub async fn run_restore(
    target: &Target,
    dir: &Location,
    args: RestoreArgs,
) -> anyhow::Result<ExitCode> {
    let mut progress = Progress::on_stderr();
    let Some(time) = args.until else {
        let directory = BackupDirectory::open(dir)?;
        if directory.manifest().is_base() {
            eprintln!(
                "warning: this restores only the base; --until latest adds the changes since"
            );
        }
        let connections = writable_cluster(target).await?;
        let work = Box::pin(restore(target, connections, directory, args, progress));
        return unless_interrupted(work).await;
    };
    // First, because "10m ago" counts from the cluster's time.
    let connections = writable_cluster(target).await?;
    let (changes, point) = Changes::find(dir, time)?;
    let Replayed { directory, temporary: _temporary } =
        replay(&changes, &point, &mut progress).context("nothing was restored")?;
    unless_interrupted(Box::pin(restore(target, connections, directory, args, progress))).await
}

async fn writable_cluster(target: &Target) -> anyhow::Result<Connections<'_>> {
    let connections = Connections::discover(target).await?;
    // A follower would take the settings, but refuse every key.
    if connections.is_follower() {
        let problem =
            "the cluster is a read-only follower; raftcache follow promote makes it writable";
        return Err(Error::Usage(format!("{problem} (nothing was restored)")).into());
    }
    cluster_clock::synchronize(target).await?;
    Ok(connections)
}

async fn restore(
    target: &Target,
    mut connections: Connections<'_>,
    directory: BackupDirectory,
    args: RestoreArgs,
    mut progress: Progress<'_>,
) -> anyhow::Result<ExitCode> {
    let RestoreArgs { ref destination, closed_only, replace, merge, dry_run, .. } = args;
    let fills_shards = args.filter.takes_all() && destination.is_in_place() && merge.is_none();
    let closed = ClosedShards::find(target, fills_shards, replace).await?;
    let closed_slots = match closed_only || !closed.is_empty() {
        true => closed.slots(&mut connections).await?,
        false => SlotSet::default(),
    };
    let filter = args.filter.clone().for_restore(closed_only.then(|| closed_slots.clone()));
    let directory = directory.filtered(filter);
    let temp_dir = choose_temp_dir(&std::env::temp_dir(), &directory, SORT_LIMITS);
    let present_keys = present_keys_of(target, &args, closed_slots)?;
    let inventory = Inventory::verify(&directory, &mut progress).await?;
    destination.check(&inventory)?;
    let checkpoints = read_checkpoints(target, &directory, &inventory, &present_keys, &args);
    let mut checkpoints = Box::pin(checkpoints).await?;
    let node = restoring_node(&connections).await?;
    let plan = SettingsPlan::new(&connections, &directory, &args.settings).await?;
    if let Some(plan) = &plan {
        plan.before_keys(&connections, &node, args.allow_eviction).await?;
    }
    let (before, reserved) =
        Box::pin(check_room(&node, &directory, &inventory, &mut checkpoints, &args)).await?;
    if !dry_run {
        // Without `--settings`, the first change to the cluster. Every check comes before it.
        let raise = target.request(pb::VersionsRaiseRequest { above: inventory.version.0 });
        node.admin().versions_raise(raise).await.map_err(|status| refused(&status, "restored"))?;
    }
    let until_unix_ms = args.until.map(|_| directory.manifest().begun_unix_ms);
    let locks = inventory.counts.locks;
    let mut importer = Importer {
        connections: &connections,
        node: node.clone(),
        mode: ImportMode { replace, reaches_closed: !closed.is_empty() },
        sessions: Sessions::default(),
        destination,
        present_keys,
        checkpoints: &mut checkpoints,
        progress,
        restored: Restored { until_unix_ms, dry_run, locks, ..Restored::default() },
    };
    let libraries = if destination.is_in_place() { &inventory.libraries[..] } else { &[] };
    let work = Box::pin(importer.import_all(&directory, libraries, temp_dir.as_deref()));
    match reserved.filter(|_| !dry_run) {
        Some(bytes) => {
            let recheck = async { fit::refuse_shortage(&fit::check(&node, bytes.clone()).await?) };
            with_reserved(&connections, bytes.clone(), recheck, work).await?;
        }
        None => work.await?,
    }
    let mut restored = importer.finish().await?;
    restored.expired = inventory.counts.keys.saturating_sub(restored.done());
    restored.evicted = count_evicted(&connections, &before, &closed, &args).await?;
    let is_complete =
        Box::pin(conclude(&connections, &mut restored, checkpoints, plan, closed, &args)).await?;
    after_output(target.show(&restored, Restored::text), is_complete && !restored.has_differences())
}

fn present_keys_of(
    target: &Target,
    args: &RestoreArgs,
    closed_slots: SlotSet,
) -> anyhow::Result<PresentKeys> {
    Ok(PresentKeys {
        comparer: KeyComparer::new(target).with_conflicts(args.merge.is_some()),
        report: DifferenceReport::new(&args.differences, "backup")?,
        written_queues: WrittenQueues::default(),
        closed_slots,
        merge: args.merge,
        replace: args.replace,
        is_dry_run: args.dry_run,
    })
}

async fn restoring_node(connections: &Connections<'_>) -> Result<NodeConnection, Error> {
    let node = connections.first(&connections.all_addrs(), accepts_restore).await;
    node.map_err(|problems| Error::Unavailable(format!("no node can restore ({problems})")))
}

async fn read_checkpoints(
    target: &Target,
    directory: &BackupDirectory,
    inventory: &Inventory,
    present_keys: &PresentKeys,
    args: &RestoreArgs,
) -> anyhow::Result<Checkpoints> {
    let RestoreArgs { filter, destination, replace, .. } = args;
    let flags = format!("{filter:?} {destination:?} {replace}");
    // No worker reaches a closed shard.
    let databases = inventory.queue_databases.iter().filter(|_| !args.closed_only);
    let databases = databases.map(|database| destination.database(*database)).collect();
    let is_writing = !args.dry_run && args.merge.is_none();
    let closed_slots = &present_keys.closed_slots;
    Checkpoints::read(target, directory.manifest(), &flags, databases, closed_slots, is_writing)
        .await
}

/// Refuses keys that do not fit. Returns the cluster's state, and the bytes of each slot if they must be reserved.
async fn check_room(
    node: &NodeConnection,
    directory: &BackupDirectory,
    inventory: &Inventory,
    checkpoints: &mut Checkpoints,
    args: &RestoreArgs,
) -> anyhow::Result<fit::CheckedNeeds> {
    let existing = match args.merge {
        Some(_) => ExistingKeys::Merged,
        None if args.replace => ExistingKeys::Replaced,
        None => ExistingKeys::Left,
    };
    if args.allow_eviction {
        let before = fit::check(node, Vec::new()).await?;
        return fit::refuse_shortage(&before).map(|()| (before, None));
    }
    let (destination, journals) = (&args.destination, checkpoints.new_keys());
    let (mut before, mut reserved) =
        fit::check_backup(node, directory, inventory, destination, existing, &journals).await?;
    if before.shortage.is_some() && !journals.is_empty() {
        (before, reserved) =
            fit::check_backup(node, directory, inventory, destination, existing, &[]).await?;
        if before.shortage.is_none() {
            checkpoints.stop_writing("the keys leave no room for it");
        }
    }
    inventory.check_collections(before.collection_bytes_max)?;
    fit::refuse_shortage(&before)?;
    Ok((before, reserved))
}

async fn count_evicted(
    connections: &Connections<'_>,
    before: &ImportCheck,
    closed: &ClosedShards,
    args: &RestoreArgs,
) -> anyhow::Result<u64> {
    if args.dry_run {
        return Ok(0);
    }
    let check = async |node: NodeConnection, _| {
        fit::check(&node, Vec::new()).await.map_err(|error| error.to_string())
    };
    let after = connections.first(&connections.all_addrs(), check).await.map_err(|problems| {
        Error::Unavailable(format!(
            "all keys were sent, but no node says whether any was evicted ({problems})"
        ))
    })?;
    let mut evicted = after.usage.evicted_since(&before.usage);
    evicted.retain(|shard, _| !args.closed_only || closed.contains(*shard));
    Ok(evicted.into_values().sum())
}

/// Removes the checkpoints, restores the remaining settings, and opens the closed shards. Returns whether nothing was lost.
async fn conclude(
    connections: &Connections<'_>,
    restored: &mut Restored,
    mut checkpoints: Checkpoints,
    plan: Option<SettingsPlan>,
    closed: ClosedShards,
    args: &RestoreArgs,
) -> anyhow::Result<bool> {
    // Before the settings, which may change the user's rights. A merge leaves them for its own repetition.
    if !args.dry_run && args.merge.is_none() {
        checkpoints.remove().await.with_context(|| restored.text() + "run it again")?;
    }
    let rest = async {
        if let Some(plan) = plan {
            let rest = plan.after_keys(connections).await;
            restored.settings =
                Some(rest.with_context(|| restored.text() + "stopped at the settings")?);
        }
        let is_complete = restored.is_complete(args.allow_eviction);
        if !args.dry_run {
            restored.opened =
                closed.open(connections, is_complete).await.with_context(|| restored.text())?;
        }
        anyhow::Ok(is_complete)
    };
    let concluded = rest.await;
    if concluded.is_err() {
        checkpoints.put_back().await;
    }
    concluded
}
