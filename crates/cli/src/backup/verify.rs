//! `raftcache backup verify`, and the same check that `restore` makes before it writes: every part is intact, and every
//! slot is in exactly one part. Nothing here changes a file.

use std::collections::BTreeSet;
use std::io::{Write, stdout};
use std::process::ExitCode;

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use raftcache_admin_model::ImportNeeds;
use raftcache_core::shard::keyspace::EntryRef;
use raftcache_core::text::units::size;
use raftcache_core::types::database::split_stored_key;
use raftcache_core::types::limits::DRAIN_RESERVE_SHARE;
use raftcache_core::types::{Database, SlotSet, Version};
use raftcache_storage::snapshot::files;

use super::changes::{Changes, Replayed, RestoreTime, check_logs, replay};
use super::counts::KeyCounts;
use super::directory::{BackupDirectory, BackupManifest, BackupPart};
use super::part_batches::is_of_second_pass;
use super::store::Location;
use crate::cluster_clock;
use crate::exit::{Error, after_output};
use crate::interrupt::unless_interrupted;
use crate::progress::Progress;
use crate::render::{aligned, utc};

/// The contents of a verified backup.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// The key counts of all parts together.
    pub counts: KeyCounts,
    /// The space needed by the keys that a restore would write now.
    pub needs: ImportNeeds,
    /// The highest version that any shard had assigned.
    pub version: Version,
    /// Logical bytes of the largest collection or paged string that a restore would write.
    pub largest_collection_bytes: u64,
    /// Streams with consumer groups count here instead, because they may use the reserve.
    pub largest_queue_bytes: u64,
    /// The databases of the keys that a restore would write, and the longest of these keys.
    pub databases: BTreeSet<Database>,
    pub longest_key_bytes: usize,
    /// The databases with keys of the second pass.
    pub queue_databases: BTreeSet<Database>,
    /// The code of each library of functions.
    pub libraries: Vec<Bytes>,
}

impl Inventory {
    /// Verifies a whole backup, one part at a time.
    ///
    /// # Errors
    /// If a part is damaged, or a slot is not in exactly one part.
    pub async fn verify(
        directory: &BackupDirectory,
        progress: &mut Progress<'_>,
    ) -> anyhow::Result<Self> {
        let damaged = |error| anyhow!("nothing was restored, the backup is damaged: {error:#}");
        let (parts, mut inventory) = (&directory.manifest().parts, Inventory::default());
        inventory.libraries = only_damage(check_all_but_parts(directory))?.map_err(damaged)?;
        for (part, at) in parts.iter().zip(1..) {
            // The bar continues while `restore` writes the parts.
            let left = 2 * parts.len() + 1 - at;
            progress.show(left, format!("verifying part {at} of {}", parts.len()))?;
            only_damage(inventory.add_part(directory, part).await)?.map_err(damaged)?;
        }
        Ok(inventory)
    }

    /// Refuses a cluster whose shards are too small for a collection of the backup.
    pub(super) fn check_collections(&self, bytes_max: u64) -> Result<(), Error> {
        let sizes = [
            (self.largest_collection_bytes, bytes_max),
            (self.largest_queue_bytes, bytes_max + bytes_max / DRAIN_RESERVE_SHARE),
        ];
        let Some((bytes, bytes_max)) = sizes.into_iter().find(|(bytes, most)| bytes > most) else {
            return Ok(());
        };
        Err(Error::Usage(format!(
            "the backup has a value of {bytes} bytes, and the limit is {bytes_max}. Raise maxmemory \
             and any cluster.shard_memory_max, \
             or pass --allow-eviction to restore the other keys (not restored)"
        )))
    }

    /// Reads a part and adds it. Returns the counts of this part alone.
    async fn add_part(
        &mut self,
        directory: &BackupDirectory,
        part: &BackupPart,
    ) -> anyhow::Result<KeyCounts> {
        let (mut scanner, mut counts) = (directory.scan(part).await?, KeyCounts::default());
        let now_ms = scanner.clock().log_time_at(cluster_clock::now_ms());
        self.version = self.version.max(Version(scanner.header().version));
        while let Some((rest, entries)) = scanner.advance().await? {
            scanner = rest;
            let entries = entries.iter().map(|scanned| scanned.entry.view());
            self.needs.add_all(entries.clone(), &part.slots, now_ms);
            for entry in entries {
                counts.add(entry.shape(), entry.bytes());
                self.counts.add(entry.shape(), entry.bytes());
                if !entry.is_lock() && entry.is_alive(now_ms) {
                    self.add_restored(&entry);
                }
            }
        }
        Ok(counts)
    }

    fn add_restored(&mut self, entry: &EntryRef<'_>) {
        let (database, key) = split_stored_key(entry.key());
        self.databases.insert(database);
        self.queue_databases.extend(is_of_second_pass(entry).then_some(database));
        self.longest_key_bytes = self.longest_key_bytes.max(key.len());
        let stream = entry.collection().and_then(|collection| collection.stream());
        if stream.is_some_and(|stream| !stream.collection().side().is_empty()) {
            self.largest_queue_bytes = self.largest_queue_bytes.max(entry.bytes());
        } else if entry.is_collection() || entry.is_paged() {
            self.largest_collection_bytes = self.largest_collection_bytes.max(entry.bytes());
        }
    }
}

/// Fails if the store is unavailable or a newer build wrote the file, which is not damage. Any other result passes through.
pub(super) fn only_damage<T>(read: anyhow::Result<T>) -> Result<anyhow::Result<T>, Error> {
    let Err(error) = read else { return Ok(read) };
    if matches!(error.downcast_ref(), Some(files::Error::Newer { .. })) {
        return Err(Error::Usage(error.to_string()));
    }
    match error.downcast::<Error>() {
        Ok(failure) => Err(failure),
        Err(damage) => Ok(Err(damage)),
    }
}

/// Reads a new backup back from its store, with one chunk in memory.
pub(super) fn read_back(
    directory: &BackupDirectory,
    progress: &mut Progress<'_>,
) -> anyhow::Result<()> {
    check_all_but_parts(directory)?;
    let parts = &directory.manifest().parts;
    for (part, at) in parts.iter().zip(1..) {
        progress.show(0, format!("verifying part {at} of {}", parts.len()))?;
        directory.part_file(part)?.check()?;
    }
    Ok(())
}

/// Returns the code of each library.
fn check_all_but_parts(directory: &BackupDirectory) -> anyhow::Result<Vec<Bytes>> {
    check_coverage(directory.manifest())?;
    for name in directory.manifest().attachments.keys() {
        directory.attachment(name)?;
    }
    directory.libraries()
}

/// Checks that every slot is in exactly one part.
fn check_coverage(manifest: &BackupManifest) -> anyhow::Result<()> {
    let mut missing = SlotSet::all();
    for part in &manifest.parts {
        let is_first = missing.contains_all(&part.slots);
        ensure!(is_first, "backup.json lists slots of {} twice", part.name());
        missing.remove_all(&part.slots);
    }
    let Some(first) = missing.iter().next() else { return Ok(()) };
    Err(anyhow!("backup.json has no part for {} slots, the first is {}", missing.len(), first.0))
}

/// Reads all of a backup, and writes the state of each part. Exit code 1 if one is damaged or missing.
///
/// # Errors
/// If there is no finished backup, or a newer build wrote it.
pub async fn run_verify(
    dir: impl Into<Location>,
    out: &mut impl Write,
) -> anyhow::Result<ExitCode> {
    verify_directory(BackupDirectory::open(dir)?, out).await
}

/// Replays the changes up to a time, which proves that it can be restored, and writes the state of each shard then.
///
/// # Errors
/// If the time cannot be restored, or a file is damaged or missing.
pub async fn run_verify_until(dir: &Location, time: RestoreTime) -> anyhow::Result<ExitCode> {
    let (changes, point) = Changes::find(dir, time)?;
    let Replayed { directory, temporary: _temporary } =
        replay(&changes, &point, &mut Progress::on_stderr())?;
    unless_interrupted(verify_directory(directory, &mut stdout())).await
}

async fn verify_directory(
    directory: BackupDirectory,
    out: &mut impl Write,
) -> anyhow::Result<ExitCode> {
    let (mut rows, mut intact, mut inventory) = (Vec::new(), true, Inventory::default());
    for part in &directory.manifest().parts {
        let counts = only_damage(inventory.add_part(&directory, part).await)?;
        intact &= counts.is_ok();
        rows.push(row(part, counts));
    }
    let mut text = aligned(&["SHARD", "SLOTS", "KEYS", "SIZE", "TAKEN", ""], rows);
    match only_damage(check_all_but_parts(&directory))? {
        Ok(codes) if codes.is_empty() => {}
        Ok(codes) => text += &format!("{} libraries of functions: intact\n", codes.len()),
        Err(error) => {
            intact = false;
            text += &format!("DAMAGED: {error}\n");
        }
    }
    let checked = Changes::of(directory).and_then(|changes| {
        changes.map(|changes| Ok((changes.segments.len(), check_logs(&changes)?))).transpose()
    });
    match only_damage(checked)? {
        Ok(None) => {}
        Ok(Some((segments, bytes))) => {
            text +=
                &format!("{segments} segments of changes, {}: intact\n", size::print_rounded(bytes))
        }
        Err(error) => {
            intact = false;
            text += &format!("DAMAGED: {error:#}\n");
        }
    }
    after_output(out.write_all(text.as_bytes()).map_err(Into::into), intact)
}

fn row(part: &BackupPart, counts: anyhow::Result<KeyCounts>) -> Vec<String> {
    let (keys, bytes, state) = match counts {
        Ok(counts) => (counts.keys, counts.bytes, "intact".to_owned()),
        Err(error) => (part.keys, part.bytes, format!("DAMAGED: {error:#}")),
    };
    let (slots, size) = (part.slots.len().to_string(), size::print_rounded(bytes));
    vec![part.shard.0.to_string(), slots, keys.to_string(), size, utc(part.taken_unix_ms), state]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_collection_above_the_limit_is_refused_with_both_sizes() {
        let inventory = Inventory { largest_collection_bytes: 900, ..Inventory::default() };
        assert!(inventory.check_collections(900).is_ok());
        let refusal = inventory.check_collections(899).unwrap_err().to_string();
        assert!(refusal.contains("900 bytes, and the limit is 899"), "{refusal}");
    }
}
