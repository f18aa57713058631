//! The keys of a cluster as of one instant, for `export` and `import --verify`.
//!
//! The snapshots go to a temporary directory first, so a slow reader holds nothing on the nodes, and a retry after a
//! leader change repeats no output. They are read as a stream: memory holds one batch, or one large value.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Context as _;
use bytes::Bytes;
use raftcache_core::rdb::RdbClock;
use raftcache_core::shard::keyspace::{Entry, NEVER};
use raftcache_core::shard::snapshot::restore::ScannedEntry;
use raftcache_core::text::glob;
use raftcache_core::types::database::client_key;
use tempfile::TempDir;

use crate::backup::directory::{BackupDirectory, PartScanner};
use crate::backup::{Location, copy_cluster};
use crate::connection::target::Target;
use crate::exit::Error;
use crate::progress::Progress;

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
    /// Shards with an unacknowledged alarm of a lost majority. Their earlier keys are missing.
    pub lost_shards: usize,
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
        let (directory, lost_shards) = Box::pin(copy_cluster(target, &location, progress)).await?;
        Ok(ClusterSnapshot {
            lost_shards,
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
        // The caller's writes may block, so a signal needs this turn.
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
            none => {
                none.insert(PartKeys::new(self.directory.scan(part).await.with_context(damaged)?))
            }
        };
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < BATCH_KEYS && bytes < BATCH_BYTES {
            let Some(key) = reader.next_key().await.with_context(damaged)? else {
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
pub fn library_name(code: &[u8]) -> Bytes {
    let line = code.iter().copied().take_while(|byte| *byte != b'\n');
    let name = line.skip_while(|byte| *byte != b'=');
    name.filter(|byte| byte.is_ascii_alphanumeric() || *byte == b'_').collect()
}

/// Reads the entries of one snapshot in the order of its file.
struct PartKeys {
    /// `None` after the last chunk.
    scanner: Option<Box<PartScanner>>,
    unread: std::vec::IntoIter<ScannedEntry>,
    clock: RdbClock,
}

impl PartKeys {
    fn new(scanner: Box<PartScanner>) -> Self {
        let log_time_ms = scanner.clock().log_time_ms;
        let clock = RdbClock { log_time_ms, wall_ms: scanner.clock().wall_time_at(log_time_ms) };
        PartKeys { scanner: Some(scanner), unread: Default::default(), clock }
    }

    async fn next_key(&mut self) -> anyhow::Result<Option<SnapshotKey>> {
        while self.unread.as_slice().is_empty()
            && let Some(scanner) = self.scanner.take()
            && let Some((rest, entries)) = scanner.advance().await?
        {
            (self.scanner, self.unread) = (Some(rest), entries.into_iter());
        }
        Ok(self
            .unread
            .next()
            .map(|scanned| SnapshotKey { entry: scanned.entry, clock: self.clock }))
    }
}
