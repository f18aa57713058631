//! `create --keep` and `follow`: a directory in which each backup gets a new name, and old ones are pruned.

use std::cmp::Reverse;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use raftcache_core::text::units::time::millis;
use serde::Serialize;

use super::changes::Changes;
use super::directory::BackupDirectory;
use super::list::BackupState;
use super::manifest::MANIFEST;
use super::save_settings::{SCRIPTS_FILE, SETTINGS_FILE, SettingsCopy};
use super::store::{BackupStore, Location};
use super::verify::only_damage;
use crate::cluster_clock;
use crate::exit::Error;
use crate::interrupt;
use crate::render::utc;

/// A generated name: the time, and a random number for runs of the same second. Each `0` is a hexadecimal digit.
const NAME_PATTERN: &str = "00000000T000000Z-00000000";

/// The contents that a complete backup may lack.
const OPTIONAL_CONTENTS: [&str; 3] = ["settings", "users", "scripts"];

/// Held by a backup with more than twice the keys of every newer one, as after a flush.
pub(super) const KEYS: &str = "keys";
const FLUSH: &str = "state before the last flush";

#[derive(Clone, Copy, Debug)]
pub(super) enum Retention {
    /// The newest backups of `create`.
    Count(NonZeroUsize),
    /// The bases of `follow` that restore this much of the past.
    Time(Duration),
}

/// The fate of the backups beyond the retention.
#[derive(Debug, Default, Serialize)]
pub(super) struct PruneReport {
    /// Their locations.
    pub pruned: Vec<String>,
    pub kept: Vec<KeptBackup>,
}

#[derive(PartialEq, Eq, Debug, Serialize)]
pub(super) struct KeptBackup {
    pub location: String,
    /// `KEYS`, `FLUSH` and the `OPTIONAL_CONTENTS`, as far as no newer complete backup holds.
    pub last_copy_of: Vec<&'static str>,
}

#[derive(Debug)]
pub(super) struct BackupSeries {
    store: Arc<dyn BackupStore>,
    retention: Retention,
}

impl BackupSeries {
    pub(super) fn open(location: &Location, retention: Retention) -> anyhow::Result<Self> {
        let store = location.store()?;
        if store.names()?.files.contains(MANIFEST) {
            let text =
                format!("{location} is a backup; --keep and follow need a directory for several");
            return Err(Error::Usage(text).into());
        }
        Ok(BackupSeries { store, retention })
    }

    /// A client of S3 sends nothing more after an outage.
    pub(super) fn reconnect(&mut self) -> anyhow::Result<()> {
        self.store = self.store.location().store()?;
        Ok(())
    }

    /// Starts the next backup.
    pub(super) fn begin(&self, cluster_id: &str, unix_ms: u64) -> anyhow::Result<BackupDirectory> {
        let name =
            format!("{}-{:08x}", utc(unix_ms).replace(['-', ':'], ""), rand::random::<u32>());
        BackupDirectory::begin_in(self.store.child(&name), cluster_id, unix_ms)
    }

    /// Removes the cluster's finished backups beyond the retention, except those that are the last copy of something.
    /// Only backups that began before `newest` count, so two concurrent runs never remove each other's. Bases and other
    /// backups never remove one another.
    pub(super) fn prune(&self, newest: &BackupDirectory) -> anyhow::Result<PruneReport> {
        let verified = newest.manifest();
        assert!(verified.ended_unix_ms.is_some(), "only a complete backup replaces others");
        let mut older = Vec::new();
        for name in self.store.names()?.directories.iter().filter(|name| is_generated(name)) {
            let store = self.store.child(name);
            let (manifest, is_complete) = match BackupState::of(&store)? {
                Some(BackupState::Complete(manifest)) => (manifest, true),
                // An interrupted removal leaves one.
                Some(BackupState::Damaged(manifest, _)) => (manifest, false),
                // A killed `follow` leaves one.
                Some(BackupState::Unfinished(manifest)) if manifest.is_base() => (manifest, false),
                Some(BackupState::Unfinished(_) | BackupState::Unreadable(_)) | None => continue,
            };
            if manifest.cluster_id == verified.cluster_id
                && manifest.is_base() == verified.is_base()
                && manifest.order() < verified.order()
            {
                older.push((manifest, is_complete, store));
            }
        }
        older.sort_by_key(|(manifest, ..)| Reverse(manifest.order()));
        let mut lacking = OPTIONAL_CONTENTS.to_vec();
        take_held(&mut lacking, newest, true)?;
        let (mut kept, mut report) = (1, PruneReport::default());
        let (mut keys_max, mut covered_from_ms, mut has_flush) =
            (verified.keys(), verified.begun_unix_ms, holds_flush(newest)?);
        for (manifest, is_complete, store) in older {
            let (keys, begun_ms) = (manifest.keys(), manifest.begun_unix_ms);
            let backup = BackupDirectory::with_manifest(store, manifest);
            let location = backup.location().to_string();
            let mut last_copy_of = take_held(&mut lacking, &backup, is_complete)?;
            let is_retained = match self.retention {
                Retention::Count(keep) => kept < keep.get(),
                Retention::Time(time) => {
                    cluster_clock::now_ms().saturating_sub(covered_from_ms) < millis(time)
                }
            };
            if is_complete {
                last_copy_of.extend((keys > keys_max.saturating_mul(2)).then_some(KEYS));
                if !has_flush && holds_flush(&backup)? {
                    has_flush = true;
                    last_copy_of.push(FLUSH);
                }
                (kept, covered_from_ms) = (kept + 1, begun_ms);
                if is_retained || !last_copy_of.is_empty() {
                    keys_max = keys_max.max(keys);
                }
            }
            if is_retained {
                continue;
            }
            if last_copy_of.is_empty() {
                interrupt::check()?;
                backup.discard()?;
                report.pruned.push(location);
            } else {
                report.kept.push(KeptBackup { location, last_copy_of });
            }
        }
        Ok(report)
    }
}

/// Whether it is a base whose changes list a flush. A damaged one does not count.
fn holds_flush(backup: &BackupDirectory) -> anyhow::Result<bool> {
    let base =
        BackupDirectory::with_manifest(Arc::clone(backup.store()), backup.manifest().clone());
    let flushes =
        Changes::of(base).and_then(|changes| changes.map(|changes| changes.flushes()).transpose());
    Ok(matches!(only_damage(flushes)?, Ok(Some(flushes)) if !flushes.is_empty()))
}

/// Returns the `lacking` contents that the backup may hold, and removes those that a restore could read from it.
fn take_held(
    lacking: &mut Vec<&'static str>,
    backup: &BackupDirectory,
    is_complete: bool,
) -> anyhow::Result<Vec<&'static str>> {
    if lacking.is_empty() {
        return Ok(Vec::new());
    }
    let settings = match SettingsCopy::of_backup(backup) {
        Ok(Some(copy)) => copy.settings,
        Ok(None) => return Ok(Vec::new()),
        // The store has failed.
        Err(error) if error.is::<Error>() => return Err(error),
        // An interrupted removal leaves such a backup.
        Err(_) if backup.has_lost(SETTINGS_FILE) || backup.has_lost(SCRIPTS_FILE) => {
            return Ok(Vec::new());
        }
        // The file may only be private.
        Err(_) => return Ok(lacking.clone()),
    };
    let all = OPTIONAL_CONTENTS.into_iter().zip([
        true,
        settings.users.is_some(),
        settings.scripts.is_some(),
    ]);
    let held = Vec::from_iter(
        all.filter(|(name, is_held)| *is_held && lacking.contains(name)).map(|(name, _)| name),
    );
    if is_complete {
        lacking.retain(|name| !held.contains(name));
    }
    Ok(held)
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

    use raftcache_core::types::{ShardId, SlotSet, Version};

    use super::*;
    use crate::backup::directory::BackupPart;
    use crate::backup::tests::machine;

    fn series(dir: &Path, keep: usize) -> BackupSeries {
        BackupSeries::open(&dir.into(), Retention::Count(keep.try_into().unwrap())).unwrap()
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
        let pruned = series.prune(&new).unwrap().pruned;
        assert_eq!(pruned, [&annotated, &old].map(|backup| backup.location().to_string()));
        assert!(!old.location().join("").exists() && annotated.location().join("notes").exists());
        for kept in [renamed, newer_build, new, concurrent, foreign, unfinished] {
            assert!(kept.location().join(MANIFEST).exists(), "{}", kept.location());
        }
    }

    #[test]
    fn backups_of_a_flushed_cache_spare_the_last_full_one_until_it_has_refilled() {
        let dir = tempfile::tempdir().unwrap();
        let series = series(dir.path(), 2);
        let with_keys = |(unix_ms, keys): (u64, u64)| {
            let mut backup = complete(&series, "ours", unix_ms);
            let (number, mut writer) = backup.begin_part(ShardId(0)).unwrap();
            let mut machine = machine(SlotSet::all());
            machine.snapshot_begin();
            writer.append_chunk(machine.snapshot_chunk(1 << 20).unwrap()).unwrap();
            let (shard, slots, version) = (ShardId(0), SlotSet::all(), Version(0));
            let part = BackupPart {
                shard,
                number,
                slots,
                taken_unix_ms: 0,
                keys,
                bytes: 0,
                version,
                digest: 0,
            };
            backup.add(part, writer).unwrap();
            backup
        };
        let [older, good, _, flushed] = [(1, 1_100), (2, 1_000), (3, 0), (4, 499)].map(with_keys);
        let (report, location) = (series.prune(&flushed).unwrap(), good.location().to_string());
        assert_eq!(report.pruned, [older.location().to_string()]);
        assert_eq!(
            report.kept,
            [KeptBackup { location: location.clone(), last_copy_of: vec![KEYS] }]
        );
        assert!(series.prune(&with_keys((5, 500))).unwrap().pruned.contains(&location));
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
        assert_eq!(series.prune(&new).unwrap().pruned, [half_removed.location().to_string()]);
    }

    #[test]
    fn a_backup_whose_settings_are_gone_is_no_last_copy() {
        let dir = tempfile::tempdir().unwrap();
        let series = series(dir.path(), 1);
        let mut half_removed = complete(&series, "ours", 1);
        half_removed.attach(SETTINGS_FILE, b"{}").unwrap();
        fs::remove_file(half_removed.location().join(SETTINGS_FILE)).unwrap();
        let report = series.prune(&complete(&series, "ours", 2)).unwrap();
        assert_eq!((report.pruned.len(), report.kept.len()), (1, 0));
    }

    #[test]
    fn the_last_copy_of_the_settings_users_or_scripts_stays() {
        const ALL: &str = r#"{"users": {}, "scripts": 0}"#;
        let dir = tempfile::tempdir().unwrap();
        let series = series(dir.path(), 1);
        let with_settings = |(unix_ms, json): (u64, &str)| {
            let mut backup = complete(&series, "ours", unix_ms);
            backup.attach(SETTINGS_FILE, json.as_bytes()).unwrap();
            backup
        };
        let [oldest, users, changed, damaged, scripts, settings] =
            [(1, ALL), (2, ALL), (3, ALL), (4, ALL), (5, r#"{"scripts": 0}"#), (6, "{}")]
                .map(with_settings);
        fs::write(changed.location().join(SETTINGS_FILE), "{}").unwrap();
        fs::remove_file(damaged.location().join("data")).unwrap();
        let report = series.prune(&complete(&series, "ours", 7)).unwrap();
        assert_eq!(report.pruned, [oldest.location().to_string()]);
        let kept = [
            (settings, "settings"),
            (scripts, "scripts"),
            (damaged, "users"),
            (changed, "users"),
            (users, "users"),
        ];
        let kept = kept.map(|(backup, name)| KeptBackup {
            location: backup.location().to_string(),
            last_copy_of: vec![name],
        });
        assert_eq!(report.kept, kept);
        let report = series.prune(&with_settings((8, ALL))).unwrap();
        assert_eq!((report.pruned.len(), report.kept.len()), (6, 0));
    }

    #[test]
    fn a_manifest_cannot_remove_a_file_outside_its_backup() {
        let dir = tempfile::tempdir().unwrap();
        let series = series(dir.path(), 1);
        let path = complete(&series, "ours", 1).location().join(MANIFEST);
        fs::write(&path, fs::read_to_string(&path).unwrap().replace("data", "../notes")).unwrap();
        fs::write(dir.path().join("notes"), "mine").unwrap();
        assert_eq!(series.prune(&complete(&series, "ours", 2)).unwrap().pruned.len(), 1);
        assert!(dir.path().join("notes").exists());
    }
}
