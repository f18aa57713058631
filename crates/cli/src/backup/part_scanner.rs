//! Streams the keys of one part, a chunk at a time, and checks the snapshot's digest at the end.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use raftcache_base::runtime::task::spawn_blocking;
use raftcache_core::shard::machine::ExportClock;
use raftcache_core::shard::snapshot::record::Header;
use raftcache_core::shard::snapshot::restore::{ScannedEntry, SnapshotScanner};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::wire;
use raftcache_storage::snapshot::files;

use super::key_filter::KeyFilter;
use super::manifest::{BackupPart, MANIFEST};
use super::part_file::PartFileReader;
use super::store::BackupStore;

#[derive(Debug)]
pub struct PartScanner {
    part: BackupPart,
    filter: KeyFilter,
    path: PathBuf,
    file: PartFileReader,
    /// Invariant: has read the header, once `open` has returned.
    scanner: SnapshotScanner,
    /// The entries that came with the header.
    first: Option<Vec<ScannedEntry>>,
}

/// The scanner of the remaining chunks, and the entries of one.
type ScanStep = Option<(Box<PartScanner>, Vec<ScannedEntry>)>;

impl PartScanner {
    /// Blocks.
    pub(super) fn open(
        store: Arc<dyn BackupStore>,
        part: BackupPart,
        filter: KeyFilter,
    ) -> anyhow::Result<Box<Self>> {
        let (name, path) = (part.name(), store.location().join(&part.file_name()));
        let (file, scanner) =
            (PartFileReader::open(store, part.clone())?, SnapshotScanner::default());
        let mut opened = Box::new(PartScanner { part, filter, path, file, scanner, first: None });
        opened.first = Some(opened.read_chunk()?.with_context(|| format!("{name} is empty"))?);
        opened.file.check_digest(opened.header().digest)?;
        let served = opened.header().ownership.owned().contains_all(&opened.part.slots);
        ensure!(served, "{name} lacks slots that {MANIFEST} lists for it");
        Ok(opened)
    }

    pub(super) fn header(&self) -> &Header {
        self.scanner.header().expect("open has read the first chunk")
    }

    pub fn clock(&self) -> ExportClock {
        let &Header { log_time_ms, wall_offset_ms, .. } = self.header();
        ExportClock { log_time_ms, wall_offset_ms, taken_ms: self.part.taken_unix_ms }
    }

    /// The next chunk's keys and locks that are in the part's slots, and were alive when it was taken. `None` after the
    /// last chunk, once the whole part is verified.
    ///
    /// # Errors
    /// If the file is damaged, or the store fails.
    pub async fn advance(self: Box<Self>) -> anyhow::Result<ScanStep> {
        spawn_blocking(move || self.advance_blocking()).await?
    }

    pub(super) fn advance_blocking(mut self: Box<Self>) -> anyhow::Result<ScanStep> {
        let entries = match self.first.take() {
            None => self.read_chunk()?,
            first => first,
        };
        let Some(mut entries) = entries else {
            let name = self.part.name();
            self.scanner.finish().with_context(|| format!("{name} is damaged"))?;
            return Ok(None);
        };
        let log_time_ms = self.header().log_time_ms;
        entries.retain(|scanned| {
            let entry = scanned.entry.view();
            entry.is_alive(log_time_ms)
                && self.part.slots.contains(slot_of(entry.key()))
                && self.filter.takes(entry.key())
        });
        Ok(Some((self, entries)))
    }

    fn read_chunk(&mut self) -> anyhow::Result<Option<Vec<ScannedEntry>>> {
        let Some(chunk) = self.file.next_chunk()? else { return Ok(None) };
        match self.scanner.push(chunk) {
            Err(wire::Error::Newer(newer)) => {
                Err(files::Error::Newer { path: self.path.clone(), newer }.into())
            }
            pushed => pushed.map(Some).with_context(|| format!("{} is damaged", self.part.name())),
        }
    }
}
