//! `--keep N`: a directory in which each run creates a backup under a new name, and prunes old ones.

use std::cmp::Reverse;
use std::num::NonZeroUsize;
use std::sync::Arc;

use super::directory::{BackupDirectory, remove_backup};
use super::list::BackupState;
use super::manifest::{BackupManifest, MANIFEST};
use super::store::{BackupStore, Location};
use crate::exit::Error;
use crate::render::utc;

/// A generated name: the time, and a random number for runs of the same second. Each `0` is a hexadecimal digit.
const NAME_PATTERN: &str = "00000000T000000Z-00000000";

#[derive(Debug)]
pub(super) struct BackupSeries {
    store: Arc<dyn BackupStore>,
    keep: NonZeroUsize,
}

impl BackupSeries {
    pub(super) fn open(location: &Location, keep: NonZeroUsize) -> anyhow::Result<Self> {
        let store = location.store()?;
        if store.names()?.files.contains(MANIFEST) {
            let text = format!("{location} is a backup; --keep needs a directory for several");
            return Err(Error::Usage(text).into());
        }
        Ok(BackupSeries { store, keep })
    }

    /// Starts the next backup.
    pub(super) fn begin(&self, cluster_id: &str, unix_ms: u64) -> anyhow::Result<BackupDirectory> {
        let name =
            format!("{}-{:08x}", utc(unix_ms).replace(['-', ':'], ""), rand::random::<u32>());
        BackupDirectory::begin_in(self.store.child(&name), cluster_id, unix_ms)
    }

    /// Removes the cluster's finished backups beyond the `keep` complete ones that end with `verified`. Returns their
    /// locations. Only backups that began earlier count, so two concurrent runs never remove each other's.
    pub(super) fn prune(&self, verified: &BackupManifest) -> anyhow::Result<Vec<String>> {
        assert!(verified.ended_unix_ms.is_some(), "only a complete backup replaces others");
        let mut older = Vec::new();
        for name in self.store.names()?.directories.iter().filter(|name| is_generated(name)) {
            let store = self.store.child(name);
            let (manifest, is_complete) = match BackupState::of(&store)? {
                Some(BackupState::Complete(manifest)) => (manifest, true),
                // An interrupted removal leaves one.
                Some(BackupState::Damaged(manifest, _)) => (manifest, false),
                Some(BackupState::Unfinished(_) | BackupState::Unreadable(_)) | None => continue,
            };
            if manifest.cluster_id == verified.cluster_id
                && manifest.begun_unix_ms < verified.begun_unix_ms
            {
                older.push((manifest, is_complete, store));
            }
        }
        older.sort_by_key(|(manifest, ..)| Reverse(manifest.begun_unix_ms));
        let (mut kept, mut pruned) = (1, Vec::new());
        for (manifest, is_complete, store) in older {
            if kept < self.keep.get() {
                kept += usize::from(is_complete);
            } else {
                remove_backup(&store, &manifest)?;
                pruned.push(store.location().to_string());
            }
        }
        Ok(pruned)
    }
}

fn is_generated(name: &str) -> bool {
    let fits =
        |(found, wanted): (u8, u8)| found == wanted || wanted == b'0' && found.is_ascii_hexdigit();
    name.len() == NAME_PATTERN.len() && name.bytes().zip(NAME_PATTERN.bytes()).all(fits)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    fn series(dir: &Path, keep: usize) -> BackupSeries {
        BackupSeries::open(&dir.into(), keep.try_into().unwrap()).unwrap()
    }

    fn complete(series: &BackupSeries, cluster_id: &str, unix_ms: u64) -> BackupDirectory {
        let mut backup = series.begin(cluster_id, unix_ms).unwrap();
        backup.attach("data", b"data").unwrap();
        backup.end(unix_ms).unwrap();
        backup
    }

    #[test]
    fn only_older_finished_backups_of_the_cluster_with_generated_names_are_pruned() {
        let dir = tempfile::tempdir().unwrap();
        let series = series(dir.path(), 1);
        let [old, annotated, renamed, newer_build, new, concurrent] =
            [1, 2, 3, 4, 5, 6].map(|unix_ms| complete(&series, "ours", unix_ms));
        let (foreign, unfinished) =
            (complete(&series, "theirs", 1), series.begin("ours", 1).unwrap());
        let pinned = dir.path().join("before-upgrade");
        fs::rename(renamed.location().to_string(), &pinned).unwrap();
        std::os::unix::fs::symlink(&pinned, renamed.location().to_string()).unwrap();
        fs::write(annotated.location().join("notes"), "mine").unwrap();
        fs::write(newer_build.location().join(MANIFEST), r#"{"format": 200}"#).unwrap();
        let pruned = series.prune(new.manifest()).unwrap();
        assert_eq!(pruned, [&annotated, &old].map(|backup| backup.location().to_string()));
        assert!(!old.location().join("").exists() && annotated.location().join("notes").exists());
        for kept in [renamed, newer_build, new, concurrent, foreign, unfinished] {
            assert!(kept.location().join(MANIFEST).exists(), "{}", kept.location());
        }
    }

    #[test]
    fn a_backup_that_lacks_a_file_does_not_count() {
        let dir = tempfile::tempdir().unwrap();
        let series = series(dir.path(), 2);
        let [half_removed, _, damaged, new] =
            [1, 2, 3, 4].map(|unix_ms| complete(&series, "ours", unix_ms));
        for backup in [&half_removed, &damaged] {
            fs::remove_file(backup.location().join("data")).unwrap();
        }
        assert_eq!(series.prune(new.manifest()).unwrap(), [half_removed.location().to_string()]);
    }

    #[test]
    fn a_manifest_cannot_remove_a_file_outside_its_backup() {
        let dir = tempfile::tempdir().unwrap();
        let series = series(dir.path(), 1);
        let path = complete(&series, "ours", 1).location().join(MANIFEST);
        fs::write(&path, fs::read_to_string(&path).unwrap().replace("data", "../notes")).unwrap();
        fs::write(dir.path().join("notes"), "mine").unwrap();
        assert_eq!(series.prune(complete(&series, "ours", 2).manifest()).unwrap().len(), 1);
        assert!(dir.path().join("notes").exists());
    }
}
