//! The changes that `backup follow` stores beside a base, and the times that they can restore
//! (docs/adr/0027-backups.md).
//!
//! `segment` is their format. [`Changes`] finds the cut of a [`RestoreTime`], and `replay` turns it into a backup.

mod replay;
mod restore_time;
pub(super) mod segment;

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use raftcache_base::log_backup::{Cut, FlushCut};
use serde::{Deserialize, Serialize};

pub(super) use self::replay::{Replayed, check_logs, replay};
pub use self::restore_time::RestoreTime;
pub(super) use self::restore_time::exact_utc;
use self::segment::{OpenedSegment, Segment, SegmentHeader, SegmentName};
use super::directory::{BackupDirectory, is_ignored};
use super::list::BackupState;
use super::manifest::BASE_FILE;
use super::store::{BackupStore, LOCK, Location};
use super::verify::only_damage;
use crate::exit::Error;

/// The folder of the segments, in the base's directory.
pub(super) const FOLDER: &str = "changes";
/// Two cuts that are further apart have times between them that cannot be restored.
pub(super) const CUT_DISTANCE_MS_MAX: u64 = 5_000;
/// A cut that is further before the wanted time gets a warning.
const CUT_DISTANCE_MS_USUAL: u64 = 2_000;
/// The changes of a base end within this time after the next base is complete.
const OVERLAP_MS_MAX: u64 = 60_000;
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
    /// See `StoreListing::sizes`.
    sizes: BTreeMap<String, u64>,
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
        let listing = store.names()?;
        let segments = SegmentName::list(&listing);
        Ok(Some(Changes { directory, base, store, segments, sizes: listing.sizes }))
    }

    /// The finished bases at a location and directly below it, the newest first; and an error for one whose manifest is
    /// lost.
    pub fn bases(
        location: &Location,
    ) -> anyhow::Result<(Vec<BackupDirectory>, Option<anyhow::Error>)> {
        let (root, mut bases, mut damage) = (location.store()?, Vec::new(), None);
        let names = root.names()?.directories.into_iter().filter(|name| !is_ignored(name));
        for store in names.map(|name| root.child(&name)).chain([Arc::clone(&root)]) {
            let problem = match BackupState::of(&store)? {
                Some(BackupState::Complete(manifest) | BackupState::Damaged(manifest, _))
                    if manifest.is_base() =>
                {
                    bases.push(BackupDirectory::with_manifest(store, manifest));
                    continue;
                }
                Some(BackupState::Unreadable(problem)) => problem,
                Some(_) | None => continue,
            };
            // The directory of another user cannot be listed either.
            if store.list().is_ok_and(|names| names.files.contains(BASE_FILE)) {
                damage = Some(anyhow!("{}: {problem}", store.location()));
            }
        }
        bases.sort_by_key(|base| std::cmp::Reverse(base.manifest().order()));
        Ok((bases, damage))
    }

    /// The base and the cut that give the state at a time.
    ///
    /// # Errors
    /// If no base can restore it; the error names a damaged file, or else lists the times that can.
    pub fn find(location: &Location, time: RestoreTime) -> anyhow::Result<(Changes, RestorePoint)> {
        let (bases, mut damage) = Changes::bases(location)?;
        let Some(unix_ms) = time.unix_ms() else {
            // An older base must not stand in for a damaged one.
            damage.map_or(Ok(()), Err)?;
            return Changes::find_latest(location, bases);
        };
        let mut ranges = Vec::new();
        for base in bases {
            let found = Changes::of_base(base).and_then(|changes| {
                ranges.extend(changes.ranges());
                Ok(changes.point(unix_ms)?.map(|point| (changes, point)))
            });
            match found {
                Ok(Some((changes, point))) => {
                    warn_of_distance(point.cut.unix_ms, unix_ms);
                    return Ok((changes, point));
                }
                Ok(None) => {}
                Err(error) => damage = damage.or(Some(error)),
            }
        }
        damage.map_or(Ok(()), Err)?;
        ensure!(!ranges.is_empty(), no_base(location));
        let (time, ranges) = (exact_utc(unix_ms), TimeRange::text(ranges));
        bail!(Error::Usage(format!(
            "{time} cannot be restored from {location}; these times can:{ranges}"
        )))
    }

    fn find_latest(
        location: &Location,
        bases: Vec<BackupDirectory>,
    ) -> anyhow::Result<(Changes, RestorePoint)> {
        let mut bases = bases.into_iter();
        let newest = bases.next().ok_or_else(|| no_base(location))?;
        let cluster_id = &newest.manifest().cluster_id;
        // An empty replacement cluster must not stand in for the lost one.
        if let Some(other) =
            bases.as_slice().iter().find(|base| base.manifest().cluster_id != *cluster_id)
        {
            let (newest, other) = (newest.location(), other.location());
            bail!(Error::Usage(format!(
                "{newest} and {other} are of different clusters: give a time, or one of them"
            )));
        }
        let mut changes = Changes::of_base(newest)?;
        changes.check_none_missing()?;
        changes.warn_of_losses(None)?;
        // The changes of the base before go on while the newest is taken. Its damage does not matter otherwise.
        if let Some(Ok(before)) = bases.next().map(Changes::of_base).map(only_damage).transpose()? {
            before.warn_of_losses(Some(&changes.base))?;
            // A later end is that of a clock that was ahead.
            let ended_ms = changes.directory.manifest().ended_unix_ms.unwrap_or_default();
            if (changes.end_ms() + 1..ended_ms + OVERLAP_MS_MAX).contains(&before.end_ms()) {
                changes = before;
            }
        }
        let point = changes.point(changes.end_ms())?.expect("the end of a range is in it");
        Ok((changes, point))
    }

    /// INV-7: the newest state lacks the keys of a shard that restarted empty. A loss after the last stored cut shows only
    /// in the `next` base. A replay reports damage.
    fn warn_of_losses(&self, next: Option<&Base>) -> anyhow::Result<()> {
        let flushes = only_damage(self.flushes())?.unwrap_or_default().into_iter();
        let listed = flushes.map(|(flush, _)| flush).filter(|flush| !flush.lost.is_empty());
        let mut losses = Vec::from_iter(listed);
        if let Some(next) = next.filter(|_| losses.is_empty()) {
            let last = Cut { unix_ms: self.end_ms(), ..self.base.cut.clone() };
            losses.extend(FlushCut::of_loss(&last, &next.cut));
        }
        for loss in losses {
            let (scope, time) = (loss.scope(), exact_utc(loss.cut.unix_ms));
            eprintln!("warning: {scope}; to restore the keys from before, use --until {time}");
        }
        Ok(())
    }

    pub fn of_base(base: BackupDirectory) -> anyhow::Result<Self> {
        Changes::of(base)?.context("it is no base")
    }

    fn end_ms(&self) -> u64 {
        self.ranges().last().expect("the base is a range").to_unix_ms
    }

    /// The number of the first segment that is missing, and how many come before it. Every base has segment 0.
    pub fn first_missing(&self) -> Option<(u64, usize)> {
        let mut next = 0;
        for (at, name) in self.segments.iter().enumerate() {
            if name.number > next {
                return Some((next, at));
            }
            next = name.number + 1;
        }
        self.segments.is_empty().then_some((0, 0))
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
        self.flushes_up_to(u64::MAX)
    }

    /// Skips a damaged segment that follows one with a cut after `unix_ms`.
    fn flushes_up_to(&self, unix_ms: u64) -> anyhow::Result<Vec<(FlushCut, usize)>> {
        let mut flushes = Vec::new();
        let needed =
            self.usable().iter().position(|name| name.last_ms > unix_ms).unwrap_or(usize::MAX);
        let (places, names): (Vec<usize>, Vec<SegmentName>) =
            self.usable().iter().copied().enumerate().filter(|(_, name)| name.has_flush).unzip();
        for (at, segment) in places.into_iter().zip(self.open_all(&names)) {
            let header = match only_damage(segment.header())? {
                Err(_) if at > needed => continue,
                header => header?,
            };
            for flush in header.flushes {
                if flush.cut.follows(&self.base.cut) {
                    flushes.push((flush, at + 1));
                } else if !flush.lost.is_empty() {
                    // The base was taken between that cut and the loss.
                    flushes.push((FlushCut { cut: self.base.cut.clone(), ..flush }, at + 1));
                }
            }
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

    /// The last cut up to a time; `None` if the time is in no range.
    fn point(&self, unix_ms: u64) -> anyhow::Result<Option<RestorePoint>> {
        if unix_ms < self.base.cut.unix_ms {
            return Ok(None);
        }
        if unix_ms > self.end_ms() {
            self.check_none_missing()?;
        }
        let (ranges, flushes) = (self.ranges(), self.flushes_up_to(unix_ms)?);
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
                .filter(|cut| cut.follows(&self.base.cut));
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

    /// Opens segments in this order. A remote store reads a bounded part of them ahead.
    pub fn open_all<'a>(
        &'a self,
        names: &'a [SegmentName],
    ) -> impl Iterator<Item = OpenedSegment<'a>> {
        let files = names.iter().map(|name| {
            let name = name.to_string();
            let size = self.sizes.get(&name).copied();
            (name, size)
        });
        let (store, base) = (&self.store, self.base.id);
        let opened = names.iter().zip(store.open_all(files.collect()));
        opened.map(move |(&name, file)| OpenedSegment { store, base, name, file })
    }

    fn open<'a>(&'a self, name: &'a SegmentName) -> OpenedSegment<'a> {
        self.open_all(std::slice::from_ref(name)).next().expect("each name has a result")
    }

    pub fn header(&self, name: &SegmentName) -> anyhow::Result<SegmentHeader> {
        self.open(name).header()
    }

    pub fn read(&self, name: &SegmentName) -> anyhow::Result<Segment> {
        self.open(name).read()
    }
}

fn warn_of_distance(cut_ms: u64, wanted_ms: u64) {
    if wanted_ms - cut_ms > CUT_DISTANCE_MS_USUAL {
        let (cut, wanted) = (exact_utc(cut_ms), exact_utc(wanted_ms));
        eprintln!(
            "warning: no instant is stored between {cut} and {wanted}, so the writes of that time are left out"
        );
    }
}

fn no_base(location: &Location) -> Error {
    Error::Usage(format!("{location} has no base of raftcache backup follow"))
}

/// Removes the segments of a backup, the last first: the rest stays usable if this is interrupted.
pub(super) fn remove_segments(backup: &Arc<dyn BackupStore>) -> anyhow::Result<()> {
    let store = backup.child(FOLDER);
    let names = store.names()?.files.into_iter().rev();
    let names = Vec::from_iter(names.filter(|name| SegmentName::is_ours(name) || name == LOCK));
    for (name, removed) in names.iter().zip(store.remove_all(names.clone())) {
        removed.map_err(|error| store.failure("remove", name, &error))?;
    }
    store.remove_if_empty().map_err(|error| store.failure("remove", "", &error))
}
