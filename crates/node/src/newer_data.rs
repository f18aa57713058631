//! Refuses a data directory in which a newer build wrote anything. The checks run before the start is counted and
//! before anything is set aside.
//!
//! They report no other error. The code that later uses a file meets its damage or I/O error again, and handles it.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use raftcache_controller::{FoundersFile, FoundersStore};
use raftcache_core::codec::cluster_record;
use raftcache_core::types::wire;
use raftcache_raft::formats::stored_formats::{check_first_chunk, check_record};
use raftcache_storage::disk::Disk;
use raftcache_storage::identity;
use raftcache_storage::replicas_started::ReplicasStarted;
use raftcache_storage::shortened_replicas::ShortenedReplicas;
use raftcache_storage::snapshot::files::{self, SnapshotFiles};
use raftcache_storage::users_file;
use raftcache_storage::wal::{self, LogAccess, Wal};

/// Checks the small files and the snapshots of `dir`. Only reads.
pub(crate) fn check_files(disk: &Arc<dyn Disk>, dir: &Path) -> anyhow::Result<()> {
    let started = ReplicasStarted::read(Arc::clone(disk), dir).err();
    let shortened = ShortenedReplicas::open(Arc::clone(disk), dir).err();
    let mut errors =
        started.into_iter().chain(shortened).chain(users_file::load(disk.as_ref(), dir).err());
    if let Some(error) = errors.find(|error| matches!(error, identity::Error::Newer { .. })) {
        return Err(error.into());
    }
    if let Ok(Some(command)) = FoundersFile::new(dir).load_recovery() {
        wire::only_newer(cluster_record::decode_command(command))
            .with_context(|| dir.join("recovery").display().to_string())?;
    }
    for name in ["controller-snapshots", "snapshots"] {
        check_snapshots(&SnapshotFiles::open_as_is(Arc::clone(disk), dir.join(name)))?;
    }
    Ok(())
}

/// All chunks of a snapshot have one format, so the first is enough.
fn check_snapshots(files: &SnapshotFiles) -> anyhow::Result<()> {
    for key in files.keys().unwrap_or_default() {
        match files.current(key).and_then(|file| file.map_or(Ok(None), |mut f| f.next_chunk())) {
            Ok(Some(chunk)) => check_first_chunk(key, chunk)
                .with_context(|| format!("snapshot file {}", files.path(key).display()))?,
            Err(error @ files::Error::Newer { .. }) => return Err(error.into()),
            Ok(None) | Err(_) => {}
        }
    }
    Ok(())
}

/// Checks every record and entry of the log store in `path`. No log is held in memory.
pub(crate) fn check_store(
    path: &Path,
    opened: &Result<Arc<dyn Wal>, wal::Error>,
) -> anyhow::Result<()> {
    let refusal = || format!("cannot open {}", path.display());
    let store = match opened {
        Ok(store) => store,
        Err(error @ wal::Error::Newer { .. }) => return Err(error.clone()).with_context(refusal),
        Err(_) => return Ok(()),
    };
    for key in store.keys().unwrap_or_default() {
        let mut checked = Ok(());
        let scanned = store.scan(key, LogAccess::Read, &mut |record| {
            if checked.is_ok() {
                let index = record.index;
                checked = check_record(key, record)
                    .with_context(|| format!("{}: entry {index} of replica {key}", refusal()));
            }
            Ok(())
        });
        match scanned {
            Ok(_) => checked?,
            Err(error @ wal::Error::Newer { .. }) => return Err(error).with_context(refusal),
            Err(_) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
