//! `raftcache store export`: turns stopped data directories of format 3 into a backup.
//!
//! Format 3 has its own log entries, snapshots and rules of apply. This folder holds all of them, and they must never
//! follow a change of today's. Only the containers are shared with `storage`: log stores, snapshot files and the lists
//! of replicas have the same bytes in both formats.
//!
//! For each group the export does what an election would do. It needs a majority of the replicas, takes the one with
//! the highest last log id, and applies its whole log. That log holds every acknowledged write. Its uncommitted tail
//! holds only writes whose outcome was unknown, and the next leader could have committed them.

mod apply;
mod backup_part;
mod cluster_state;
mod data_dir;
mod log_entry;
mod request_memory;
mod shard_snapshot;
mod shard_state;

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_core::text::units::size;
use raftcache_core::types::{GroupId, LogKey, ReplicaId, ShardId};
use serde::Serialize;

use self::cluster_state::{OldCluster, OldShard};
use self::data_dir::{OldDirectory, OldReplica};
use self::shard_state::ShardState;
use crate::backup::directory::BackupDirectory;
use crate::exit::Error;

/// The result of `raftcache store export`, also as JSON.
#[derive(Debug, Default, Serialize)]
pub struct Exported {
    shards: usize,
    /// Keys that were alive at the last log entry of their shard.
    keys: u64,
    /// Their logical bytes.
    bytes: u64,
    /// Locks are left out, because `backup restore` never restores them.
    locks: u64,
}

impl Exported {
    pub fn write(&self, out: &mut impl Write) -> std::io::Result<()> {
        let size = size::print_rounded(self.bytes);
        writeln!(out, "exported {} keys of {} shards, {size}", self.keys, self.shards)?;
        if self.locks > 0 {
            writeln!(out, "{} locks are not exported", self.locks)?;
        }
        Ok(())
    }
}

fn usage(text: String) -> anyhow::Error {
    Error::Usage(text).into()
}

/// Writes the keys of the cluster in `data_dirs` as a backup to `to`.
///
/// # Errors
/// If the directories cannot prove that they hold every acknowledged write. The backup then stays unfinished, and
/// `backup restore` refuses it.
pub fn export(data_dirs: &[PathBuf], to: &Path) -> anyhow::Result<Exported> {
    check_target(data_dirs, to)?;
    let mut directories: Vec<OldDirectory> = Vec::new();
    for path in data_dirs {
        let directory = OldDirectory::open(path)?;
        if let Some(twin) = directories.iter().find(|other| other.store_id == directory.store_id) {
            let (first, second) = (twin.path.display(), path.display());
            return Err(usage(format!("--data-dir: {first} and {second} are the same directory")));
        }
        directories.push(directory);
    }
    let cluster = read_cluster(&directories)?;
    for (shard, placed) in &cluster.shards {
        let name = format!("shard {}", shard.0);
        let voters = cluster.voters(*shard, placed);
        check_majority(&directories, &name, &voters, placed.replicas.len())?;
    }
    let now_ms = SystemClock.wall_ms();
    let mut backup = BackupDirectory::begin(to, &format!("{:032x}", cluster.id), now_ms)?;
    let mut exported = Exported { shards: cluster.shards.len(), ..Exported::default() };
    for (shard, placed) in &cluster.shards {
        let unfinished =
            || format!("shard {}: the backup in {} is unfinished", shard.0, to.display());
        let state = read_shard(&directories, &cluster, *shard, placed).with_context(unfinished)?;
        let counts = backup_part::write(&mut backup, *shard, state).with_context(unfinished)?;
        exported.keys += counts.keys;
        exported.bytes += counts.bytes;
        exported.locks += counts.locks;
    }
    ensure!(backup.missing().is_empty(), "the shards do not cover all slots");
    backup.end(SystemClock.wall_ms())?;
    Ok(exported)
}

/// `BackupDirectory::begin` refuses other files, but would resume an unfinished backup.
fn check_target(data_dirs: &[PathBuf], to: &Path) -> anyhow::Result<()> {
    if to.join("backup.json").exists() {
        return Err(usage(format!("--to: {} is not empty: it holds a backup", to.display())));
    }
    let absolute = std::path::absolute(to).map_err(|error| usage(format!("--to: {error}")))?;
    let existing = absolute.ancestors().find_map(|path| path.canonicalize().ok());
    let holds_target = |dir: &&PathBuf| {
        dir.canonicalize().is_ok_and(|dir| existing.as_ref().is_some_and(|to| to.starts_with(dir)))
    };
    match data_dirs.iter().find(holds_target) {
        Some(dir) => Err(usage(format!("--to: {} is inside {}", to.display(), dir.display()))),
        None => Ok(()),
    }
}

/// The controller's state, once it is known that all directories belong to it and hold a majority of its replicas.
fn read_cluster(directories: &[OldDirectory]) -> anyhow::Result<OldCluster> {
    let key = |node| LogKey { group: GroupId::CONTROLLER, replica: ReplicaId(node) };
    let keys: Vec<LogKey> = directories.iter().map(|directory| key(directory.node)).collect();
    let Some((source, replica)) = most_recent(directories, &keys)? else {
        return Err(usage(format!("no directory holds a replica of the controller: {ADD_MORE}")));
    };
    let path = source.path.display();
    let cluster = OldCluster::replay(replica).with_context(|| source.damaged())?;
    if cluster.shards.is_empty() {
        return Err(usage(format!(
            "{path} knows no shards: the cluster never formed, or {ADD_MORE}"
        )));
    }
    let is_foreign = |dir: &&OldDirectory| cluster.store_of(dir.node) != Some(dir.store_id);
    if let Some(foreign) = directories.iter().find(is_foreign) {
        let foreign = foreign.path.display();
        return Err(usage(format!("{foreign} does not belong to the cluster of {path}")));
    }
    let voters: Vec<LogKey> = cluster.founders.keys().copied().map(key).collect();
    check_majority(directories, "the controller", &voters, voters.len())?;
    Ok(cluster)
}

const ADD_MORE: &str = "add the directories of the other nodes to --data-dir";

/// Every acknowledged write is in a majority of the logs, so every majority holds it.
fn check_majority(
    directories: &[OldDirectory],
    name: &str,
    voters: &[LogKey],
    replicas: usize,
) -> anyhow::Result<()> {
    let is_held = |key: &&LogKey| directories.iter().any(|directory| directory.holds(**key));
    let (found, needed) = (voters.iter().filter(is_held).count(), replicas / 2 + 1);
    if found < needed {
        return Err(usage(format!(
            "the directories hold {found} of the {replicas} replicas of {name}, but a majority is \
             {needed}: {ADD_MORE}"
        )));
    }
    Ok(())
}

/// The replica among `keys` that is the most up to date (section 5.4.1 of the Raft paper).
fn most_recent<'a>(
    directories: &'a [OldDirectory],
    keys: &[LogKey],
) -> anyhow::Result<Option<(&'a OldDirectory, OldReplica)>> {
    let mut best: Option<(&OldDirectory, OldReplica)> = None;
    for directory in directories {
        for key in keys.iter().filter(|key| directory.holds(**key)) {
            let replica = directory.read(*key).with_context(|| directory.damaged())?;
            if best.as_ref().is_none_or(|(_, best)| replica.last > best.last) {
                best = Some((directory, replica));
            }
        }
    }
    Ok(best)
}

fn read_shard(
    directories: &[OldDirectory],
    cluster: &OldCluster,
    shard: ShardId,
    placed: &OldShard,
) -> anyhow::Result<ShardState> {
    let best = most_recent(directories, &cluster.voters(shard, placed))?;
    let (source, replica) = best.context("no directory holds a replica")?;
    let empty = ShardState::new(placed, cluster.slots_of(shard));
    replay_shard(empty, replica).with_context(|| source.damaged())
}

fn replay_shard(mut state: ShardState, replica: OldReplica) -> anyhow::Result<ShardState> {
    if let Some(file) = replica.snapshot {
        shard_snapshot::load(&mut state, file).context("snapshot")?;
    }
    for (index, payload) in replica.commands {
        let batch = log_entry::decode(payload).with_context(|| format!("log entry {index}"))?;
        state.apply(index, &batch);
    }
    state.last_index = replica.last.map_or(0, |(_, index)| index);
    Ok(state)
}
