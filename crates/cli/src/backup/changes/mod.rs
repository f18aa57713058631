//! The changes that `backup follow` stores beside a base, and the times that they can restore
//! (docs/adr/0076-point-in-time-restore.md).
//!
//! `segment` is their format. [`Changes`] finds the cut of a [`RestoreTime`], and `replay` turns it into a backup.

mod replay;
mod restore_time;
pub(super) mod segment;

use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use raftcache_base::log_backup::{Cut, FlushCut};
use serde::{Deserialize, Serialize};

pub(super) use self::replay::{Replayed, check_logs, replay};
pub use self::restore_time::RestoreTime;
pub(super) use self::restore_time::exact_utc;
use self::segment::{Segment, SegmentHeader, SegmentName};
use super::directory::{BackupDirectory, is_ignored};
use super::list::BackupState;
use super::manifest::BASE_FILE;
use super::store::{BackupStore, LOCK, Location};
use crate::exit::Error;

/// The folder of the segments, in the base's directory.
pub(super) const FOLDER: &str = "changes";
/// Two cuts that are further apart have times between them that cannot be restored.
const CUT_DISTANCE_MS_MAX: u64 = 10_000;
/// The parts of one cluster client's flush come within this time. Each may wait a second for its cut.
const PARTIAL_FLUSHES_MS: u64 = 3_000;

/// The contents of `base.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Base {
    /// Also in each of its segments.
    pub id: u64,
    /// The instant of its snapshots.
    pub cut: Cut,
}

/// Times that can be restored, with both ends, in milliseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(super) struct TimeRange {
    pub from_unix_ms: u64,
    pub to_unix_ms: u64,
}

impl TimeRange {
    /// Joins those that overlap, and puts each on a new line.
    pub fn text(mut ranges: Vec<TimeRange>) -> String {
        ranges.sort_by_key(|range| range.from_unix_ms);
        ranges.dedup_by(|later, first| {
            let overlaps = later.from_unix_ms <= first.to_unix_ms;
            if overlaps {
                first.to_unix_ms = first.to_unix_ms.max(later.to_unix_ms);
            }
            overlaps
        });
        let line = |range: &TimeRange| {
            format!("\n  {} to {}", exact_utc(range.from_unix_ms), exact_utc(range.to_unix_ms))
        };
        ranges.iter().map(line).collect()
    }
}

/// A complete base and its segments.
#[derive(Debug)]
pub(super) struct Changes {
    pub directory: BackupDirectory,
    pub base: Base,
    pub store: Arc<dyn BackupStore>,
    /// In the order of their numbers.
    pub segments: Vec<SegmentName>,
}

/// A cut, and how many segments lead up to it.
#[derive(Debug)]
pub(super) struct RestorePoint {
    pub cut: Cut,
    pub segments: usize,
}

impl Changes {
    /// `None` if the backup is no base.
    pub fn of(directory: BackupDirectory) -> anyhow::Result<Option<Self>> {
        let location = directory.location();
        let json = directory.attachment(BASE_FILE).with_context(|| location.to_string())?;
        let Some(json) = json else { return Ok(None) };
        let base = serde_json::from_slice(&json)
            .with_context(|| format!("{location}: {BASE_FILE} is damaged"))?;
        let store = directory.store().child(FOLDER);
        Ok(Some(Changes { segments: SegmentName::list(&store)?, directory, base, store }))
    }

    /// The finished backups at a location and directly below it that are bases, the newest first. Warns of
    /// unreadable backups.
    pub fn bases(location: &Location) -> anyhow::Result<Vec<BackupDirectory>> {
        let (root, mut bases) = (location.store()?, Vec::new());
        let names = root.names()?.directories.into_iter().filter(|name| !is_ignored(name));
        for store in names.map(|name| root.child(&name)).chain([Arc::clone(&root)]) {
            match BackupState::of(&store)? {
                Some(BackupState::Complete(manifest) | BackupState::Damaged(manifest, _))
                    if manifest.is_base() =>
                {
                    bases.push(BackupDirectory::with_manifest(store, manifest));
                }
                Some(BackupState::Unreadable(problem)) => {
                    eprintln!("warning: {}: {problem}", store.location())
                }
                _ => {}
            }
        }
        bases.sort_by_key(|base| std::cmp::Reverse(base.manifest().begun_unix_ms));
        Ok(bases)
    }

    /// The base and the cut that give the state at a time.
    ///
    /// # Errors
    /// If no base can restore it; the error lists the times that can.
    pub fn find(location: &Location, time: RestoreTime) -> anyhow::Result<(Changes, RestorePoint)> {
        let (bases, mut ranges, mut damage) = (Changes::bases(location)?, Vec::new(), None);
        if let [first, others @ ..] = &bases[..]
            && let Some(other) =
                others.iter().find(|base| base.manifest().cluster_id != first.manifest().cluster_id)
        {
            let (first, other) = (first.location(), other.location());
            bail!(Error::Usage(format!(
                "{first} and {other} are of different clusters: give the location of one base"
            )));
        }
        for base in bases {
            let found = Changes::of(base).and_then(|changes| {
                let changes = changes.context("it is no base")?;
                ranges.extend(changes.ranges());
                Ok(changes.point(time)?.map(|point| (changes, point)))
            });
            match found {
                Ok(Some(found)) => return Ok(found),
                Ok(None) => {}
                // An older base must not stand in for the newest time.
                Err(error) if time == RestoreTime::Latest => return Err(error),
                Err(error) => damage = damage.or(Some(error)),
            }
        }
        damage.map_or(Ok(()), Err)?;
        ensure!(
            !ranges.is_empty(),
            Error::Usage(format!("{location} has no base of raftcache backup follow"))
        );
        let ranges = TimeRange::text(ranges);
        bail!(Error::Usage(format!(
            "{time} cannot be restored from {location}; these times can:{ranges}"
        )))
    }

    /// The number of the first segment that is missing, and how many come before it.
    pub fn first_missing(&self) -> Option<(u64, usize)> {
        let mut next = 0;
        for (at, name) in self.segments.iter().enumerate() {
            if name.number > next {
                return Some((next, at));
            }
            next = name.number + 1;
        }
        None
    }

    /// The segments before the first that is missing.
    fn usable(&self) -> &[SegmentName] {
        &self.segments[..self.first_missing().map_or(self.segments.len(), |(_, at)| at)]
    }

    pub fn check_none_missing(&self) -> anyhow::Result<()> {
        let Some((number, _)) = self.first_missing() else { return Ok(()) };
        bail!("{} is missing", self.store.location().join(&SegmentName::pattern(number)).display())
    }

    pub fn ranges(&self) -> Vec<TimeRange> {
        let base_ms = self.base.cut.unix_ms;
        let mut ranges = vec![TimeRange { from_unix_ms: base_ms, to_unix_ms: base_ms }];
        for &SegmentName { first_ms, last_ms, .. } in
            self.usable().iter().filter(|name| name.last_ms > base_ms)
        {
            match ranges.last_mut().filter(|last| first_ms <= last.to_unix_ms + CUT_DISTANCE_MS_MAX)
            {
                Some(last) => last.to_unix_ms = last.to_unix_ms.max(last_ms),
                None => ranges.push(TimeRange { from_unix_ms: first_ms, to_unix_ms: last_ms }),
            }
        }
        ranges
    }

    /// The flushes since the base, oldest first, each with the number of segments that lead up to it.
    pub fn flushes(&self) -> anyhow::Result<Vec<(FlushCut, usize)>> {
        let mut flushes = Vec::new();
        for (name, count) in self.usable().iter().zip(1..).filter(|(name, _)| name.has_flush) {
            let since = self
                .header(name)?
                .flushes
                .into_iter()
                .filter(|flush| self.follows_base(&flush.cut));
            flushes.extend(since.map(|flush| (flush, count)));
        }
        flushes.sort_by_key(|(flush, _)| {
            (flush.cut.unix_ms, flush.cut.shards.iter().map(|shard| shard.index).sum::<u64>())
        });
        // A command that restarts hears of them again.
        flushes.dedup_by(|later, first| later.0 == first.0);
        // Only the first part of a cluster client's flush has all keys before it.
        flushes.dedup_by(|(later, _), (first, _)| {
            later.is_partial
                && first.is_partial
                && later.database == first.database
                && later.cut.unix_ms - first.cut.unix_ms < PARTIAL_FLUSHES_MS
        });
        Ok(flushes)
    }

    fn follows_base(&self, cut: &Cut) -> bool {
        let base = &self.base.cut;
        cut.unix_ms >= base.unix_ms
            && cut
                .shards
                .iter()
                .all(|at| base.shards.iter().all(|of| of.log != at.log || of.index <= at.index))
    }

    /// The last cut up to a time; `None` if the time is in no range.
    fn point(&self, time: RestoreTime) -> anyhow::Result<Option<RestorePoint>> {
        let ranges = self.ranges();
        let end_ms = ranges.last().map_or(0, |range| range.to_unix_ms);
        let unix_ms = match time {
            RestoreTime::At(unix_ms) if unix_ms < self.base.cut.unix_ms => return Ok(None),
            RestoreTime::At(unix_ms) => unix_ms,
            RestoreTime::Latest => end_ms,
        };
        if time == RestoreTime::Latest || unix_ms > end_ms {
            self.check_none_missing()?;
        }
        let flushes = self.flushes()?;
        let is_listed =
            ranges.iter().any(|range| (range.from_unix_ms..=range.to_unix_ms).contains(&unix_ms))
                || flushes.iter().any(|(flush, _)| flush.cut.unix_ms == unix_ms);
        if !is_listed {
            return Ok(None);
        }
        let mut points = vec![RestorePoint { cut: self.base.cut.clone(), segments: 0 }];
        let before = |name: &SegmentName| (1..=unix_ms).contains(&name.first_ms);
        if let Some(at) = self.usable().iter().rposition(before) {
            let cuts = self
                .header(&self.segments[at])?
                .cuts
                .into_iter()
                .filter(|cut| self.follows_base(cut));
            points.extend(cuts.map(|cut| RestorePoint { cut, segments: at + 1 }));
        }
        // Last and in reverse: of the cuts of one millisecond, that before the first flush wins.
        let held = flushes.into_iter().rev().filter(|(flush, _)| !flush.cut.shards.is_empty());
        points.extend(held.map(|(flush, segments)| RestorePoint { cut: flush.cut, segments }));
        Ok(points
            .into_iter()
            .filter(|point| point.cut.unix_ms <= unix_ms)
            .max_by_key(|point| point.cut.unix_ms))
    }

    pub fn header(&self, name: &SegmentName) -> anyhow::Result<SegmentHeader> {
        segment::read_header(&self.store, name, self.base.id)
    }

    pub fn read(&self, name: &SegmentName) -> anyhow::Result<Segment> {
        segment::read(&self.store, name, self.base.id)
    }
}

/// Removes the segments of a backup, the last first: the rest stays usable if this is interrupted.
pub(super) fn remove_segments(backup: &Arc<dyn BackupStore>) -> anyhow::Result<()> {
    let store = backup.child(FOLDER);
    let names = store.names()?.files;
    for name in names.iter().rev().filter(|name| SegmentName::is_ours(name) || *name == LOCK) {
        store.remove(name).map_err(|error| store.failure("remove", name, &error))?;
    }
    store.remove_if_empty().map_err(|error| store.failure("remove", "", &error))
}
