//! The keys of a cluster as of one instant, for `export` and `import --verify`.
//!
//! The snapshots go to a temporary directory first, so a slow reader holds nothing on the nodes, and a retry after a
//! leader change repeats no output. They are read as a stream: memory holds one batch, or one large value.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use raftcache_core::rdb::RdbClock;
use raftcache_core::shard::keyspace::{Entry, Keyspace, NEVER};
use raftcache_core::shard::snapshot_record::{Chunk, Header, Record, get_record};
use raftcache_core::text::glob;
use raftcache_core::types::SlotSet;
use raftcache_core::types::database::client_key;
use raftcache_core::types::slot::slot_of;
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

use crate::backup::directory::{BackupDirectory, BackupPart, PartFileReader};
use crate::backup::{Location, copy_cluster};
use crate::exit::Error;
use crate::progress::Progress;
use crate::target::Target;

/// A batch ends at either limit. The bytes are those after decompression.
const BATCH_KEYS: usize = 1_000;
const BATCH_BYTES: u64 = 4 << 20;

/// The keys that a command works on.
#[derive(Clone, Copy)]
pub struct KeySelection<'a> {
    pub pattern: &'a str,
    /// `None` for all.
    pub database: Option<u32>,
}

/// A key or lock that was alive in the snapshot.
pub struct SnapshotKey {
    pub entry: Entry,
    /// The instant of its shard's snapshot.
    pub clock: RdbClock,
}

impl SnapshotKey {
    pub fn name(&self) -> &[u8] {
        client_key(self.entry.view().key())
    }

    pub fn database(&self) -> u32 {
        self.entry.view().database().number().into()
    }

    /// Milliseconds since the Unix epoch.
    pub fn expire_at_ms(&self) -> Option<u64> {
        self.wall_ms(self.entry.deadline_ms)
    }

    /// Whether the key, or the last field of its hash, has expired at this time.
    pub fn is_expired_at(&self, wall_ms: u64) -> bool {
        self.wall_ms(self.entry.view().expires_ms()).is_some_and(|at_ms| at_ms <= wall_ms)
    }

    pub fn plain_bytes(&self) -> u64 {
        let entry = self.entry.view();
        entry.bytes() + entry.saved_bytes() as u64
    }

    fn wall_ms(&self, deadline_ms: u64) -> Option<u64> {
        let at_ms = self.clock.wall_ms.saturating_add(deadline_ms - self.clock.log_time_ms);
        // Redis would read a later time as a negative one.
        (deadline_ms != NEVER).then_some(at_ms.min(i64::MAX.cast_unsigned()))
    }
}

pub struct ClusterSnapshot {
    directory: BackupDirectory,
    /// The part that is being read, and its index.
    current: Option<PartKeys>,
    parts_done: usize,
    keys_read: u64,
    /// Removed at drop.
    _scratch: TempDir,
}

impl ClusterSnapshot {
    /// Copies all shards to a new directory in `parent`.
    pub async fn take(
        target: &Target,
        parent: &Path,
        progress: &mut Progress<'_>,
    ) -> anyhow::Result<Self> {
        let scratch = tempfile::Builder::new()
            .prefix("raftcache-snapshot-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent)
            .map_err(|error| Error::Usage(format!("--temp-dir: {error}")))?;
        let location = Location::from(scratch.path());
        let directory = Box::pin(copy_cluster(target, &location, progress)).await?;
        Ok(ClusterSnapshot {
            directory,
            current: None,
            parts_done: 0,
            keys_read: 0,
            _scratch: scratch,
        })
    }

    /// The code of each function library, by name.
    pub fn libraries(&self) -> anyhow::Result<BTreeMap<Bytes, Bytes>> {
        Ok(self
            .directory
            .libraries()?
            .into_iter()
            .map(|code| (library_name(&code), code))
            .collect())
    }

    /// The next keys, which may be none. `None` after the last.
    pub async fn next_batch(
        &mut self,
        selection: KeySelection<'_>,
        progress: &mut Progress<'_>,
    ) -> anyhow::Result<Option<Vec<SnapshotKey>>> {
        // The reads block, so a signal needs this turn.
        tokio::task::yield_now().await;
        let parts = &self.directory.manifest().parts;
        let Some(part) = parts.get(self.parts_done) else { return Ok(None) };
        let keys: u64 = parts.iter().map(|part| part.keys).sum();
        let tenths = (10 * self.keys_read / keys.max(1)).min(10);
        let left = keys.saturating_sub(self.keys_read) as usize;
        progress.show(left, format!("read {} % of {keys} keys", 10 * tenths))?;
        let damaged = || format!("cannot read the copy of shard {}", part.shard.0);
        let reader = match &mut self.current {
            Some(reader) => reader,
            none => none.insert(PartKeys::open(&self.directory, part).with_context(damaged)?),
        };
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < BATCH_KEYS && bytes < BATCH_BYTES {
            let Some(key) = reader.next_key(&part.slots).with_context(damaged)? else {
                (self.current, self.parts_done) = (None, self.parts_done + 1);
                break;
            };
            self.keys_read += 1;
            bytes += key.plain_bytes();
            if selection.database.is_none_or(|only| only == key.database())
                && glob::matches(selection.pattern.as_bytes(), key.name()).0
            {
                batch.push(key);
            }
        }
        Ok(Some(batch))
    }
}

/// The first line of a library is `#!lua name=NAME`, perhaps with quotes.
fn library_name(code: &[u8]) -> Bytes {
    let line = code.iter().copied().take_while(|byte| *byte != b'\n');
    let name = line.skip_while(|byte| *byte != b'=');
    name.filter(|byte| byte.is_ascii_alphanumeric() || *byte == b'_').collect()
}

/// Reads the entries of one snapshot in the order of its file.
struct PartKeys {
    file: PartFileReader,
    /// With the records that are still unread.
    chunk: Chunk,
    /// Stays empty: it only makes entries.
    keyspace: Keyspace,
    header: Header,
    clock: RdbClock,
    entries_read: u64,
}

impl PartKeys {
    fn open(directory: &BackupDirectory, part: &BackupPart) -> anyhow::Result<Self> {
        let mut file = directory.part_file(part)?;
        let mut chunk = Chunk::open(file.next_chunk()?.context("it is empty")?)?;
        let header = Header::decode(&mut chunk.records, chunk.level)?;
        let log_time_ms = header.log_time_ms;
        let wall_ms = header.wall_offset_ms.map(|ms| log_time_ms.saturating_add_signed(ms));
        let clock = RdbClock { log_time_ms, wall_ms: wall_ms.unwrap_or(part.taken_unix_ms) };
        let keyspace = Keyspace::new(header.hash_seed);
        Ok(PartKeys { file, chunk, keyspace, header, clock, entries_read: 0 })
    }

    fn next_record(&mut self) -> anyhow::Result<Option<Record>> {
        while self.chunk.records.is_empty() {
            if self.chunk.last {
                ensure!(self.entries_read == self.header.keys, "its count of keys is wrong");
                return Ok(None);
            }
            let next = Chunk::open(self.file.next_chunk()?.context("it is cut short")?)?;
            let is_next = (next.tag, next.sequence) == (self.chunk.tag, self.chunk.sequence + 1);
            ensure!(is_next, "a chunk is missing");
            self.chunk = next;
        }
        Ok(Some(get_record(&mut self.chunk.records)?))
    }

    fn next_key(&mut self, slots: &SlotSet) -> anyhow::Result<Option<SnapshotKey>> {
        let mut unfinished = None;
        while let Some(record) = self.next_record()? {
            let entry = match record {
                Record::Entry(record) => self.keyspace.make_from_record(&record),
                Record::Page(page) => {
                    let entry = page.apply(unfinished.take(), self.header.hash_seed)?;
                    if page.completed_bytes.is_none() {
                        unfinished = entry.into_tree();
                        continue;
                    }
                    entry
                }
                _ => continue,
            };
            self.entries_read += 1;
            let view = entry.view();
            if view.is_alive(self.clock.log_time_ms) && slots.contains(slot_of(view.key())) {
                return Ok(Some(SnapshotKey { entry, clock: self.clock }));
            }
        }
        Ok(None)
    }
}

/// Drops `work` at SIGINT or SIGTERM, which removes its temporary files.
pub async fn unless_interrupted<T>(
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    tokio::select! {
        result = work => result,
        _ = interrupt.recv() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
    }
}
