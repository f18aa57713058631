//! `raftcache backup verify`, and the same check that `restore` makes before it writes: every part is intact, and every
//! slot is in exactly one part. Nothing here changes a file.

use std::io::Write;
use std::process::ExitCode;

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use raftcache_admin_model::ImportNeeds;
use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_core::shard::keyspace::EntryRef;
use raftcache_core::text::units::size;
use raftcache_core::types::database::key_level;
use raftcache_core::types::limits::DRAIN_RESERVE_SHARE;
use raftcache_core::types::{Database, Level, SlotSet, Version};
use raftcache_storage::snapshot::files;

use super::changes::{Changes, Replayed, RestoreTime, check_logs, replay};
use super::counts::KeyCounts;
use super::directory::{BackupDirectory, BackupManifest, BackupPart};
use super::store::Location;
use crate::exit::{Error, after_output};
use crate::interrupt::unless_interrupted;
use crate::progress::Progress;
use crate::render::{aligned, utc};

/// The contents of a verified backup.
#[derive(Clone, Debug)]
pub struct Inventory {
    /// The key counts of all parts together.
    pub counts: KeyCounts,
    /// The space needed by the keys that a restore would write now.
    pub needs: ImportNeeds,
    /// The highest version that any shard had assigned.
    pub version: Version,
    /// The highest database that a restore would write to.
    pub database_max: Database,
    /// The collections that a restore would write.
    pub collections: u64,
    /// Logical bytes of the largest of them, or of a larger paged string.
    pub largest_collection_bytes: u64,
    /// Streams with consumer groups count here instead, because they may use the reserve.
    pub largest_queue_bytes: u64,
    /// The compressed values that a restore would write.
    pub compressed: u64,
    /// The paged strings that a restore would write.
    pub paged: u64,
    /// The code of each library of functions.
    pub libraries: Vec<Bytes>,
    /// The values with a side tree (consumer groups or expiring fields) that a restore would write.
    pub with_side: u64,
    /// The JSON documents and Bloom filters that a restore would write.
    pub record_maps: u64,
    /// The keys that a restore would write and that are empty or above 4 KiB.
    pub extended_keys: u64,
}

impl Inventory {
    fn empty() -> Self {
        Inventory {
            counts: KeyCounts::default(),
            needs: ImportNeeds::default(),
            version: Version(0),
            database_max: Database::ZERO,
            collections: 0,
            largest_collection_bytes: 0,
            largest_queue_bytes: 0,
            compressed: 0,
            paged: 0,
            libraries: Vec::new(),
            with_side: 0,
            record_maps: 0,
            extended_keys: 0,
        }
    }

    /// Verifies a whole backup, one part at a time.
    ///
    /// # Errors
    /// If a part is damaged, or a slot is not in exactly one part.
    pub async fn verify(
        directory: &BackupDirectory,
        progress: &mut Progress<'_>,
    ) -> anyhow::Result<Self> {
        let damaged = |error| anyhow!("nothing was restored, the backup is damaged: {error:#}");
        let (parts, mut inventory) = (&directory.manifest().parts, Inventory::empty());
        inventory.libraries = only_damage(check_all_but_parts(directory))?.map_err(damaged)?;
        for (part, at) in parts.iter().zip(1..) {
            // The bar continues while `restore` writes the parts.
            let left = 2 * parts.len() + 1 - at;
            progress.show(left, format!("verifying part {at} of {}", parts.len()))?;
            only_damage(inventory.add_part(directory, part).await)?.map_err(damaged)?;
        }
        Ok(inventory)
    }

    /// Refuses a cluster whose level lacks a type, a key length or a database of the backup.
    pub(super) fn check_level(&self, level: Level) -> Result<(), Error> {
        for (count, what, needed) in [
            (self.collections, "collections", Level::COLLECTIONS),
            (self.compressed, "compressed values", Level::COMPRESSION),
            (self.libraries.len() as u64, "libraries of functions", Level::FUNCTIONS),
            (self.paged, "strings above 1 MiB", Level::PAGED_STRINGS),
            (self.with_side, "keys with consumer groups or expiring fields", Level::SIDE_TREES),
            (self.record_maps, "JSON documents or Bloom filters", Level::RECORD_MAPS),
            (self.extended_keys, "keys that are empty or above 4 KiB", Level::EXTENDED_KEYS),
        ] {
            if let (1.., Err(error)) = (count, level.allows(needed)) {
                return Err(Error::Usage(format!(
                    "the backup has {count} {what}: {error} (not restored)"
                )));
            }
        }
        let database = self.database_max;
        level.allows(database.level()).map_err(|error| {
            Error::Usage(format!(
                "the backup has keys in database {database}: {error} (not restored)"
            ))
        })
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
        let now_ms = scanner.clock().log_time_at(SystemClock.wall_ms());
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
        self.database_max = self.database_max.max(entry.database());
        self.extended_keys += u64::from(key_level(entry.key()) == Level::EXTENDED_KEYS);
        self.compressed += u64::from(entry.kind.is_compressed());
        self.paged += u64::from(entry.is_paged());
        self.with_side += u64::from(entry.tree().is_some_and(|tree| tree.has_side()));
        self.collections += u64::from(entry.is_collection());
        self.record_maps +=
            u64::from(entry.collection().is_some_and(|value| value.records().is_some()));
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
pub async fn run_verify_until(
    dir: &Location,
    time: RestoreTime,
    mut progress: Progress<'_>,
    out: &mut impl Write,
) -> anyhow::Result<ExitCode> {
    let (changes, point) = Changes::find(dir, time)?;
    let Replayed { directory, temporary: _temporary } = replay(&changes, &point, &mut progress)?;
    drop(progress);
    unless_interrupted(verify_directory(directory, out)).await
}

async fn verify_directory(
    directory: BackupDirectory,
    out: &mut impl Write,
) -> anyhow::Result<ExitCode> {
    let (mut rows, mut intact, mut inventory) = (Vec::new(), true, Inventory::empty());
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
    use raftcache_core::collection::{PagedString, STRING_CHUNK_BYTES};
    use raftcache_core::shard::keyspace::{Entry, NEVER};
    use raftcache_core::types::ValueKind;

    use super::*;

    #[test]
    fn an_empty_or_long_key_needs_level_four() {
        for (length, fits_level_three) in [(0, false), (4096, true), (4097, false)] {
            let value = PagedString::new(b"v", STRING_CHUNK_BYTES, 0).into_tree(ValueKind::Bytes);
            let entry = Entry::of_tree(0, &vec![b'k'; length], value, NEVER, 1);
            let mut inventory = Inventory::empty();
            inventory.add_restored(&entry.view());
            assert_eq!(inventory.check_level(Level::THREE).is_ok(), fits_level_three, "{length}");
            assert!(inventory.check_level(Level::FOUR).is_ok());
        }
    }

    #[test]
    fn a_collection_above_the_limit_is_refused_with_both_sizes() {
        let inventory = Inventory { largest_collection_bytes: 900, ..Inventory::empty() };
        assert!(inventory.check_collections(900).is_ok());
        let refusal = inventory.check_collections(899).unwrap_err().to_string();
        assert!(refusal.contains("900 bytes, and the limit is 899"), "{refusal}");
    }
}
