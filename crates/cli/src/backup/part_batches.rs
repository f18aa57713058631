//! The requests that restore one part: its keys that are still alive, in each pass the next to be evicted first.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use raftcache_base::runtime::task::spawn_blocking;
use raftcache_core::shard::keyspace::EntryRef;
use raftcache_core::shard::machine::{ExportClock, ExportLimits, ExportedEntry, ExportedForm};
use raftcache_core::shard::snapshot::restore::EntryDecoder;
use raftcache_core::types::{CollectionType, Database};

use super::directory::{BackupDirectory, PartScanner};
use super::record_sorter::{RECORD_OVERHEAD_BYTES, RecordSorter, SortLimits, SortedRecords};
use crate::cluster_clock;
use crate::exit::Error;

/// The entries of one request; a larger value goes alone.
const BATCH: ExportLimits = ExportLimits { writes_max: 512, bytes_max: 256 * 1024 };
/// One pass sorts 16 GiB.
pub(super) const SORT_LIMITS: SortLimits = SortLimits { run_bytes: 16 << 20, runs_max: 1024 };

/// Entries of one database and one form.
pub(super) type Entries = Vec<ExportedEntry>;

/// The entries of one request, or one `ExportedForm::Tree`.
#[derive(Default)]
pub(super) struct TickedBatch {
    pub entries: Entries,
    /// Of each entry. Within a part, a pass and a `request_kind`, they ascend.
    pub ticks: Vec<u64>,
}

/// Lists, sets, sorted sets and streams belong to the second pass, because their elements often name other keys.
#[derive(Clone, Copy)]
pub(super) enum RestorePass {
    /// Holds the keys of the second pass if they fit this memory.
    First {
        held_bytes_max: usize,
    },
    Second,
}

/// The second pass of a part, and its memory.
pub(super) struct HeldBatches {
    pub batches: PartBatches,
    pub bytes: usize,
}

pub(super) fn is_of_second_pass(entry: &EntryRef<'_>) -> bool {
    use CollectionType::{List, Set, SortedSet, Stream};
    let of = entry.collection().map(|value| value.collection_type());
    matches!(of, Some(List | Set | SortedSet | Stream))
}

/// Call `next_batch` until it returns `None`, then `next_tree`, and repeat both until `is_done`.
pub(super) struct PartBatches {
    records: SortedRecords,
    decoder: EntryDecoder,
    clock: ExportClock,
    /// Read, and in no batch yet.
    next: Option<ExportedEntry>,
    next_tick: u64,
    /// By `request_kind`.
    ready: BTreeMap<(Database, bool), TickedBatch>,
    /// Waits for `next_tree`, so that the requests in flight are counted first.
    error: Option<io::Error>,
    is_done: bool,
}

impl PartBatches {
    /// Reads and verifies the whole part.
    pub async fn sort(
        mut scanner: Box<PartScanner>,
        pass: RestorePass,
        limits: SortLimits,
        temp_dir: Option<PathBuf>,
    ) -> anyhow::Result<(Self, Option<HeldBatches>)> {
        let (clock, hash_seed) = (scanner.clock(), scanner.header().hash_seed);
        let (is_second, held_bytes_max) = match pass {
            RestorePass::First { held_bytes_max } => (false, held_bytes_max),
            RestorePass::Second => (true, 0),
        };
        let sort = move || {
            let mut sorter = RecordSorter::new(limits, temp_dir);
            let (mut held, mut bytes) = (Some(RecordSorter::new(limits, None)), 0);
            while let Some((rest, entries)) = scanner.advance_blocking()? {
                scanner = rest;
                let now_ms = clock.log_time_at(cluster_clock::now_ms());
                for scanned in &entries {
                    let entry = scanned.entry.view();
                    if entry.is_lock() || !entry.is_alive(now_ms) {
                        continue;
                    }
                    let sorter = if is_of_second_pass(&entry) == is_second {
                        Some(&mut sorter)
                    } else {
                        bytes += entry.bytes() as usize + RECORD_OVERHEAD_BYTES;
                        held.take_if(|_| bytes > held_bytes_max);
                        held.as_mut()
                    };
                    let Some(sorter) = sorter else { continue };
                    for record in scanned.records() {
                        sorter.push(scanned.tick(), record).map_err(temporary_error)?;
                    }
                }
            }
            let held = held.map(RecordSorter::finish).transpose().map_err(temporary_error)?;
            anyhow::Ok((sorter.finish().map_err(temporary_error)?, held, bytes))
        };
        let (records, held, bytes) = spawn_blocking(sort).await??;
        let batches = |records| PartBatches {
            records,
            decoder: EntryDecoder::new(hash_seed),
            clock,
            next: None,
            next_tick: 0,
            ready: BTreeMap::new(),
            error: None,
            is_done: false,
        };
        let held = held.map(|records| HeldBatches { batches: batches(records), bytes });
        Ok((batches(records), held))
    }

    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// `None` before a value that needs several requests, after an error, and at the end.
    pub fn next_batch(&mut self) -> Option<TickedBatch> {
        if self.ready.is_empty() && self.error.is_none() {
            self.error = self.read_batch().err();
        }
        self.ready.pop_first().map(|(_, batch)| batch)
    }

    /// The `ExportedForm::Tree` at which `next_batch` has stopped, unless it has expired.
    pub async fn next_tree(&mut self) -> Result<Option<TickedBatch>, Error> {
        self.error.take().map_or(Ok(()), Err).map_err(temporary_error)?;
        while self.decoder.needs_pages() && !self.is_done {
            self.read_record().map_err(temporary_error)?;
            // The value may have gigabytes, and the connections must answer pings meanwhile.
            tokio::task::yield_now().await;
        }
        let tree = self.next.take_if(|entry| is_tree(entry));
        Ok(tree.map(|entry| TickedBatch { entries: vec![entry], ticks: vec![self.next_tick] }))
    }

    fn read_batch(&mut self) -> io::Result<()> {
        let mut bytes = 0;
        for count in 0..BATCH.writes_max {
            while self.next.is_none() && !self.is_done && !self.decoder.needs_pages() {
                self.read_record()?;
            }
            bytes += self.next.as_ref().map_or(0, |entry| entry.key.len() + entry.value.data.len());
            let fits = count == 0 || bytes <= BATCH.bytes_max;
            let Some(entry) = self.next.take_if(|entry| fits && !is_tree(entry)) else { break };
            let batch = self.ready.entry(request_kind(&entry)).or_default();
            batch.entries.push(entry);
            batch.ticks.push(self.next_tick);
        }
        Ok(())
    }

    fn read_record(&mut self) -> io::Result<()> {
        let Some((tick, record)) = self.records.next().transpose()? else {
            self.is_done = true;
            return Ok(());
        };
        self.next_tick = tick;
        let entry = self.decoder.push(record).map_err(io::Error::other)?;
        let now_ms = self.clock.log_time_at(cluster_clock::now_ms());
        let alive = entry.filter(|entry| entry.view().is_alive(now_ms));
        self.next = alive.map(|entry| self.clock.export(entry.view()));
        Ok(())
    }
}

fn is_tree(entry: &ExportedEntry) -> bool {
    matches!(entry.form, ExportedForm::Tree(_))
}

/// The entry's database, and whether it is a plain string. The entries of a request agree in both.
pub(super) fn request_kind(entry: &ExportedEntry) -> (Database, bool) {
    (
        Database::of(&entry.key),
        entry.form == ExportedForm::String && !entry.value.kind.is_compressed(),
    )
}

/// Where to sort: in `preferred`, or else beside a local backup, because the container image has no `/tmp`. `None`, for
/// memory, if no part needs a file or neither directory has room.
pub(super) fn choose_temp_dir(
    preferred: &Path,
    backup: &BackupDirectory,
    limits: SortLimits,
) -> Option<PathBuf> {
    let large = backup.manifest().parts.iter().filter(|part| limits.spills(part.keys, part.bytes));
    let bytes = large.map(|part| part.bytes).max()?;
    let location = backup.location();
    let mut candidates = [preferred].into_iter().chain(location.directory());
    let chosen = candidates.find(|dir| has_room(dir, bytes));
    if chosen.is_none() {
        eprintln!(
            "warning: cannot write {bytes} bytes to {}, so each shard is sorted in memory; set TMPDIR to avoid that",
            preferred.display()
        );
    }
    chosen.map(Path::to_owned)
}

pub(super) fn has_room(dir: &Path, bytes: u64) -> bool {
    let disk = tempfile::tempfile_in(dir).and_then(|file| Ok(rustix::fs::fstatvfs(file)?));
    disk.is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) >= bytes)
}

pub(super) fn temporary_error(error: io::Error) -> Error {
    Error::Unavailable(format!(
        "cannot use a temporary file: {error}; set TMPDIR to a directory with room for the largest shard, and run it again"
    ))
}
