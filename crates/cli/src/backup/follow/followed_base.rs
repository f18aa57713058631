//! The base whose changes are being stored. It checks its files, and says when the next base is due.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::bail;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::text::units::time::millis;

use super::archiver::Archiver;
use super::segment_writer::SegmentWriter;
use crate::backup::changes::segment::SegmentName;
use crate::backup::changes::{Changes, check_logs};
use crate::backup::connections::Connections;
use crate::backup::directory::{BackupDirectory, BackupManifest};
use crate::backup::store::{Location, StoreLock};
use crate::backup::verify::{only_damage, read_back};
use crate::cluster_clock;
use crate::interrupt;
use crate::progress::Progress;

/// A base is also due when its changes exceed both this, and so many times its own size.
const CHANGES_BYTES_MIN: u64 = 1 << 30;
const CHANGES_PER_BASE: u64 = 4;
/// How often the names of the files are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);

pub(super) struct FollowedBase {
    pub archiver: Archiver,
    location: Location,
    manifest: BackupManifest,
    /// `None` until the files of an earlier run have been read.
    checked_at: Option<Instant>,
    _lock: Option<StoreLock>,
}

impl FollowedBase {
    /// For a complete base that has just been read back.
    pub fn new(archiver: Archiver, base: &BackupDirectory, lock: Option<StoreLock>) -> Self {
        archiver.state.is_restorable.store(true, Ordering::Relaxed);
        let (location, manifest) = (base.location(), base.manifest().clone());
        FollowedBase { archiver, location, manifest, checked_at: Some(now()), _lock: lock }
    }

    /// Continues the changes of an earlier run. `check` reads its files later, because the nodes do not wait long.
    pub fn resume(connections: &Connections<'_>, base: BackupDirectory) -> anyhow::Result<Self> {
        let changes = with_all_files(base)?;
        let writer = SegmentWriter::resume(&changes)?;
        let lock = changes.store.lock_directory()?;
        let base =
            FollowedBase::new(Archiver::start(connections, writer)?, &changes.directory, lock);
        Ok(FollowedBase { checked_at: None, ..base })
    }

    /// Makes the check that is due. No time after a damaged file can be restored, so that makes a new base due.
    pub fn check(&mut self, progress: &mut Progress<'_>) -> anyhow::Result<()> {
        if self.checked_at.is_some_and(|at| at.elapsed() < CHECK_INTERVAL) {
            return Ok(());
        }
        let base = BackupDirectory::with_manifest(self.location.store()?, self.manifest.clone());
        let checked = with_all_files(base).and_then(|changes| match self.checked_at {
            None => read_back(&changes.directory, progress)
                .and_then(|()| check_logs(&changes).map(drop)),
            Some(_) => Ok(()),
        });
        interrupt::check()?;
        if let Err(damage) = only_damage(checked)? {
            eprintln!("warning: {} is damaged, so a new base follows: {damage:#}", self.location);
            self.archiver.state.is_restorable.store(false, Ordering::Relaxed);
        }
        self.checked_at = Some(now());
        Ok(())
    }

    pub fn is_due(&self, interval: Duration) -> bool {
        let (state, manifest) = (&self.archiver.state, &self.manifest);
        let bytes_max = CHANGES_BYTES_MIN.max(CHANGES_PER_BASE * manifest.bytes());
        cluster_clock::now_ms().saturating_sub(manifest.begun_unix_ms) >= millis(interval)
            || state.total_bytes.load(Ordering::Relaxed) > bytes_max
            || !state.is_restorable.load(Ordering::Relaxed)
    }
}

/// The changes of a base, if no file is missing.
fn with_all_files(base: BackupDirectory) -> anyhow::Result<Changes> {
    if let Some(name) = base.manifest().file_names().difference(&base.store().names()?.files).next()
    {
        bail!("{name:?} is missing");
    }
    let mut changes = Changes::of_base(base)?;
    // A listing can miss a segment that is written meanwhile.
    if changes.first_missing().is_some() {
        let known = changes.segments.last().copied();
        changes.segments = SegmentName::list(&changes.store.names()?);
        changes.segments.retain(|name| Some(*name) <= known);
    }
    changes.check_none_missing().map(|()| changes)
}
