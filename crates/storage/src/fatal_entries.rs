//! Finds the log entries in which a node dies, so that it can start without their replicas.
//!
//! A killed process writes nothing, so the node *marks* an entry in a small file before it applies the entry. That costs
//! two writes to the page cache. So it marks only after a crash, and only the entries that can have caused it. It marks
//! one entry at a time over all shards, so that a death has one suspect.
//!
//! An entry is *fatal* once the node has died in it twice, or has panicked in it. The node then *holds* the replica: it
//! does not start it. A hold changes no data, and it ends by itself, because the deaths may have had another cause.
//!
//! The file is never synced. If it is lost or unreadable, the node only dies twice more.

use std::fs::File;
use std::io::{self, Read as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::LogKey;
use raftcache_core::types::wire::{self, get_bytes, get_u8, get_varint, put_bytes, put_varint};

use crate::identity::{seal, unseal};
use crate::key_codec::{get_key, put_key};

const FILE: &str = "applying";
const FORMAT: u8 = 1;
/// Longest file, bytes: more than `SUSPECTS_MAX` take.
const BYTES_MAX: u64 = 64 * 1024;
const SUSPECTS_MAX: usize = 1024;
/// One death may be an operator's `kill -9`.
const FATAL_DEATHS: u8 = 2;
/// After a crash, so many entries before the commit index are marked. Apply rarely lags further.
const MARKED_BEFORE_COMMIT: u64 = 1024;
/// So many entries after the end of the log are marked: the last ones before the crash may not have reached the disk.
const MARKED_AFTER_LOG: u64 = 64;
/// The first hold lasts so long. Each further death doubles it, up to `HOLD_MAX`.
const HOLD_MIN: Duration = Duration::from_secs(5 * 60);
const HOLD_MAX: Duration = Duration::from_secs(60 * 60);

/// An entry in the log of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MarkedEntry {
    pub key: LogKey,
    pub index: u64,
    /// The log reaches at least this index.
    pub last_index: u64,
}

impl MarkedEntry {
    fn is_same(&self, other: &MarkedEntry) -> bool {
        (self.key, self.index) == (other.key, other.index)
    }

    fn shard(&self) -> Option<u16> {
        self.key.group.shard().map(|shard| shard.0)
    }
}

/// An entry in which the node has died, and which it has not applied since.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Suspect {
    entry: MarkedEntry,
    deaths: u8,
    /// Set while the replica is held. A restart begins the time anew.
    held_since: Option<Instant>,
}

impl Suspect {
    fn hold_time(&self) -> Duration {
        let doublings = self.deaths.saturating_sub(FATAL_DEATHS).min(16);
        HOLD_MAX.min(HOLD_MIN * (1 << doublings))
    }
}

/// The contents of the file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Marks {
    /// The replicas that are replaying their logs. The file only says whether there is one.
    replaying: usize,
    applying: Option<MarkedEntry>,
    /// The oldest first.
    suspects: Vec<Suspect>,
}

impl Marks {
    /// Records a failure in `entry` that counts as at least `deaths_min` deaths.
    fn on_death(&mut self, entry: MarkedEntry, deaths_min: u8) -> Suspect {
        let known = self.suspects.iter().position(|suspect| suspect.entry.is_same(&entry));
        let earlier = known.map_or(0, |at| self.suspects.remove(at).deaths);
        let deaths = earlier.saturating_add(1).max(deaths_min);
        let suspect = Suspect { entry, deaths, held_since: (deaths >= FATAL_DEATHS).then(now) };
        if self.suspects.len() >= SUSPECTS_MAX {
            self.suspects.remove(0);
        }
        self.suspects.push(suspect);
        suspect
    }

    /// Takes over the marks of the previous process.
    fn on_restart(&mut self) {
        self.replaying = 0;
        let Some(entry) = self.applying.take() else {
            // An operator may have added memory. After a death in an entry the holds stay, or two fatal entries would
            // take turns for ever.
            self.suspects.iter_mut().for_each(|suspect| suspect.held_since = None);
            return;
        };
        let Suspect { deaths, held_since, .. } = self.on_death(entry, 1);
        let shard = entry.shard();
        let replica = entry.key.replica.0;
        let index = entry.index;
        let action = "check for an out-of-memory kill, and see RaftcacheFatalEntry in the runbook";
        if held_since.is_some() {
            tracing::error!(
                shard,
                replica,
                index,
                deaths,
                action,
                "the node died again in this log entry; it runs without the replica"
            );
        } else {
            tracing::warn!(
                shard,
                replica,
                index,
                action,
                "the node died in this log entry; it tries once more"
            );
        }
    }

    /// The bytes after the record are those of an earlier, longer one.
    fn encode(&self) -> BytesMut {
        let put_entry = |out: &mut BytesMut, entry: &MarkedEntry| {
            put_key(out, entry.key);
            put_varint(out, entry.index);
            put_varint(out, entry.last_index);
        };
        let mut body = BytesMut::new();
        body.put_slice(&[FORMAT, (self.replaying > 0).into(), self.applying.is_some().into()]);
        if let Some(entry) = &self.applying {
            put_entry(&mut body, entry);
        }
        for suspect in &self.suspects {
            put_entry(&mut body, &suspect.entry);
            body.put_slice(&[suspect.deaths, suspect.held_since.is_some().into()]);
        }
        let mut out = BytesMut::new();
        put_bytes(&mut out, &seal(&body));
        out
    }

    fn decode(mut bytes: Bytes) -> Result<Self, wire::Error> {
        let get_flag = |input: &mut Bytes| get_u8(input, "flag").map(|flag| flag != 0);
        let get_entry = |input: &mut Bytes| -> Result<MarkedEntry, wire::Error> {
            Ok(MarkedEntry {
                key: get_key(input)?,
                index: get_varint(input, "index")?,
                last_index: get_varint(input, "last index")?,
            })
        };
        let input = &mut unseal(get_bytes(&mut bytes, "marks")?.into())?;
        wire::check_format("the file", get_u8(input, "format")?, FORMAT..=FORMAT)?;
        let mut marks = Marks { replaying: get_flag(input)?.into(), ..Marks::default() };
        if get_flag(input)? {
            marks.applying = Some(get_entry(input)?);
        }
        while !input.is_empty() {
            marks.suspects.push(Suspect {
                entry: get_entry(input)?,
                deaths: get_u8(input, "deaths")?,
                held_since: get_flag(input)?.then(now),
            });
        }
        Ok(marks)
    }
}

/// The marks and the fatal entries of one data directory.
#[derive(Debug)]
pub struct FatalEntries {
    /// Opened for each write: an open file would keep an operator from remounting a full disk read-only.
    path: PathBuf,
    /// Held for one write to the page cache.
    marks: Mutex<Marks>,
    /// A tokio lock: held while an entry is marked.
    turn: Arc<tokio::sync::Mutex<()>>,
    has_crashed: bool,
    /// The previous process ended during a replay, so any entry can be the cause.
    has_crashed_in_replay: bool,
    has_write_failed: AtomicBool,
}

impl FatalEntries {
    /// Reads the marks in the data directory `dir`, and logs the entry in which the previous process died. `has_crashed`
    /// says that it did not shut down. Blocks on the device.
    ///
    /// # Errors
    /// The file cannot be opened or read.
    pub fn open(dir: &Path, has_crashed: bool) -> io::Result<Arc<Self>> {
        let path = dir.join(FILE);
        let file =
            File::options().read(true).write(true).create(true).truncate(false).open(&path)?;
        let mut bytes = Vec::new();
        file.take(BYTES_MAX).read_to_end(&mut bytes)?;
        // A new file is empty, and a power loss may leave anything.
        let mut marks = Marks::decode(bytes.into()).unwrap_or_default();
        let entries = FatalEntries {
            path,
            marks: Mutex::default(),
            turn: Arc::default(),
            has_crashed,
            has_crashed_in_replay: marks.replaying > 0,
            has_write_failed: AtomicBool::new(false),
        };
        marks.on_restart();
        entries.update(|saved| *saved = marks);
        Ok(Arc::new(entries))
    }

    /// Changes the marks and writes them. A failed write must not stop a replica, so it is only logged, once.
    fn update(&self, change: impl FnOnce(&mut Marks)) {
        let mut marks = self.marks.lock();
        change(&mut marks);
        let file = File::options().write(true).open(&self.path);
        if let Err(error) = file.and_then(|file| file.write_all_at(&marks.encode(), 0))
            && !self.has_write_failed.swap(true, Ordering::Relaxed)
        {
            warn_unmarked(&error);
        }
    }

    /// Whether the previous process ended while a replica loaded its snapshot or replayed its log.
    pub fn has_crashed_in_replay(&self) -> bool {
        self.has_crashed_in_replay
    }

    /// The entries at which replicas are held, including replicas that have left their groups since.
    pub fn held(&self) -> Vec<MarkedEntry> {
        let marks = self.marks.lock();
        let held = marks.suspects.iter().filter(|suspect| suspect.held_since.is_some());
        held.map(|suspect| suspect.entry).collect()
    }

    /// Whether the replica must not start now. Ends a hold that is `delay` past its time.
    pub fn check_hold(&self, key: LogKey, delay: Duration) -> bool {
        let due_at = |suspect: &Suspect| {
            let since = suspect.held_since.filter(|_| suspect.entry.key == key)?;
            Some(since + suspect.hold_time() + delay)
        };
        let Some(due) = self.marks.lock().suspects.iter().filter_map(due_at).max() else {
            return false;
        };
        if now() < due {
            return true;
        }
        tracing::info!(replica = %key, "trying the fatal log entry again");
        self.update(|marks| {
            let own = marks.suspects.iter_mut().filter(|suspect| suspect.entry.key == key);
            own.for_each(|suspect| suspect.held_since = None);
        });
        false
    }

    /// The entries at which a replica is held, in ascending order. A recovery skips only these, so that it too tries an
    /// entry again after a restart.
    pub fn indexes(&self, key: LogKey) -> Vec<u64> {
        let marks = self.marks.lock();
        let own = marks.suspects.iter().filter(|suspect| suspect.entry.key == key);
        let fatal = own.filter(|suspect| suspect.held_since.is_some());
        let mut indexes = Vec::from_iter(fatal.map(|suspect| suspect.entry.index));
        indexes.sort_unstable();
        indexes
    }

    /// The marker of a replica that starts with these indexes.
    pub fn marker(self: &Arc<Self>, key: LogKey, committed: u64, last_index: u64) -> EntryMarker {
        let tail = match self.has_crashed_in_replay {
            true => Some(0),
            false => self.has_crashed.then(|| committed.saturating_sub(MARKED_BEFORE_COMMIT)),
        };
        let marks = self.marks.lock();
        let own = marks.suspects.iter().filter(|suspect| suspect.entry.key == key);
        let first = own.map(|suspect| suspect.entry.index).chain(tail).min();
        // A new replica has caused no crash.
        let first = first.filter(|_| last_index > 0);
        let indexes = first.map_or(0..0, |first| first..last_index + 1 + MARKED_AFTER_LOG);
        EntryMarker { entries: Arc::clone(self), key, indexes, last_index }
    }

    /// The marker of a set-aside replica that is read for a recovery. It covers every entry.
    pub fn recovery_marker(self: &Arc<Self>, key: LogKey) -> EntryMarker {
        EntryMarker { entries: Arc::clone(self), key, indexes: 0..u64::MAX, last_index: 0 }
    }
}

/// Logs that the file of the marks is unusable.
pub fn warn_unmarked(error: &io::Error) {
    tracing::warn!(%error, "cannot mark log entries; the node would not find a fatal one");
}

/// The entry that the node of the data directory `dir` is applying, if it has marked one.
#[cfg(any(test, feature = "testing"))]
pub fn marked_entry(dir: &Path) -> Option<MarkedEntry> {
    Marks::decode(std::fs::read(dir.join(FILE)).ok()?.into()).ok()?.applying
}

/// Marks the entries of one replica. Cheap to clone.
#[derive(Clone, Debug)]
pub struct EntryMarker {
    entries: Arc<FatalEntries>,
    key: LogKey,
    indexes: Range<u64>,
    last_index: u64,
}

impl EntryMarker {
    fn entry(&self, index: u64) -> MarkedEntry {
        MarkedEntry { key: self.key, index, last_index: self.last_index.max(index) }
    }

    /// Whether the entry needs a mark.
    #[inline]
    pub fn covers(&self, index: u64) -> bool {
        self.indexes.contains(&index)
    }

    pub fn is_fatal(&self, index: u64) -> bool {
        self.entries.indexes(self.key).contains(&index)
    }

    /// Waits until no other entry is marked, and marks this one.
    pub async fn mark(&self, index: u64) -> EntryMark {
        let turn = Arc::clone(&self.entries.turn).lock_owned().await;
        self.entries.update(|marks| marks.applying = Some(self.entry(index)));
        EntryMark { marker: self.clone(), index, is_applied: false, _turn: turn }
    }

    /// The replica begins to replay its log.
    pub fn on_replay_begun(&self) {
        self.entries.update(|marks| marks.replaying += 1);
    }

    /// The replay has ended, with or without an error, at the index `applied`.
    pub fn on_replay_ended(&self, applied: u64) {
        self.entries.update(|marks| {
            marks.replaying = marks.replaying.saturating_sub(1);
            // A snapshot may have covered a suspect.
            marks.suspects.retain(|it| it.entry.key != self.key || it.entry.index > applied);
        });
    }

    /// Apply has panicked in this entry. No other cause is possible, so the entry is fatal at once.
    #[cold]
    pub fn on_panic(&self, index: u64) {
        let entry = self.entry(index);
        if self.entries.held().iter().any(|held| held.is_same(&entry)) {
            return;
        }
        self.entries.update(|marks| _ = marks.on_death(entry, FATAL_DEATHS));
        tracing::error!(
            shard = entry.shard(),
            replica = entry.key.replica.0,
            index,
            action = "see RaftcacheFatalEntry in the runbook",
            "apply panicked in this log entry; the node runs without the replica"
        );
    }
}

/// An entry is marked until this is dropped.
#[derive(Debug)]
#[must_use]
pub struct EntryMark {
    marker: EntryMarker,
    index: u64,
    is_applied: bool,
    _turn: tokio::sync::OwnedMutexGuard<()>,
}

impl EntryMark {
    /// The entry is applied, so it did not cause the earlier deaths.
    pub fn on_applied(mut self) {
        self.is_applied = true;
    }
}

impl Drop for EntryMark {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.marker.on_panic(self.index);
        }
        let entry = self.marker.entry(self.index);
        self.marker.entries.update(|marks| {
            marks.applying = None;
            marks.suspects.retain(|suspect| !(self.is_applied && suspect.entry.is_same(&entry)));
        });
    }
}

#[cfg(test)]
mod tests;
