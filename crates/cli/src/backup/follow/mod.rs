//! `raftcache backup follow`: takes bases, and stores the changes after each (docs/adr/0076-point-in-time-restore.md).
//!
//! This file decides when a base is due. An `archiver` stores the changes of one base: `cluster_reader` gets them from the
//! nodes, and `segment_writer` writes them. It starts before its base, so that the logs need not last while that is copied.

mod archiver;
mod cluster_reader;
mod segment_writer;

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use raftcache_base::log_backup::Cut;
use raftcache_base::runtime::clock::{Clock as _, Instant, SystemClock, now};
use raftcache_client::pb;
use raftcache_core::text::units::{size, time};
use raftcache_core::types::Level;

use self::archiver::Archiver;
use self::cluster_reader::Gap;
use self::segment_writer::{SegmentWriter, check_free_space};
use super::changes::segment::SegmentHeader;
use super::changes::{Base, Changes, FOLDER, exact_utc};
use super::connections::Connections;
use super::create::{copy_whole, finish};
use super::directory::{BackupDirectory, BackupManifest};
use super::manifest::BASE_FILE;
use super::series::{BackupSeries, Retention};
use super::shard_copier::CopyMode;
use super::store::{Location, StoreLock};
use crate::connection::target::{Admin, Target, json};
use crate::exit::{self, Error};
use crate::interrupt::{self, unless_interrupted};
use crate::poll::poll_until;
use crate::progress::Progress;

const BASE_INTERVAL_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// A base is also due when its changes exceed both this, and so many times its own size.
const CHANGES_BYTES_MIN: u64 = 1 << 30;
const CHANGES_PER_BASE: u64 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// The pause doubles with each failure, because a base loads the cluster. It is reset once changes have been stored
/// for twice the longest.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(500);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct FollowOptions {
    /// How far back a restore can go, at least. Older bases are pruned with their changes
    #[arg(long, value_name = "DURATION", default_value = "2d", value_parser = parse_retain)]
    retain: Duration,
}

fn parse_retain(text: &str) -> Result<Duration, String> {
    Some(time::parse(text)?)
        .filter(|time| time.as_secs() >= 2)
        .ok_or_else(|| "it must be at least 2s".to_owned())
}

/// The base whose changes are being stored.
struct FollowedBase {
    archiver: Archiver,
    manifest: BackupManifest,
    _lock: Option<StoreLock>,
}

struct Follower<'a, 'p, W> {
    target: &'a Target,
    location: &'a Location,
    connections: Connections<'a>,
    series: BackupSeries,
    base_interval: Duration,
    current: Option<FollowedBase>,
    /// The changes of the newest base cannot be continued.
    has_gap: bool,
    /// After the last failure.
    pause: Duration,
    progress: Progress<'p>,
    out: W,
}

/// Follows the cluster until a signal, and retries whatever a retry can overcome.
///
/// # Errors
/// If no node answers at the start, the cluster is below level 5, a right is missing, or another run uses the directory.
pub async fn run_follow(
    target: &Target,
    location: &Location,
    FollowOptions { retain }: FollowOptions,
    progress: Progress<'_>,
    out: impl Write,
) -> anyhow::Result<ExitCode> {
    let series = BackupSeries::open(location, Retention::Time(retain))?;
    let connections = Connections::discover(target).await?;
    connections
        .level()
        .allows(Level::CUTS)
        .map_err(|error| Error::Usage(format!("cannot follow: {error}")))?;
    interrupt::listen()?;
    let _lock = location.store()?.lock_directory()?;
    let base_interval = BASE_INTERVAL_MAX.min(retain / 2);
    let mut follower = Follower {
        target,
        location,
        connections,
        series,
        base_interval,
        current: None,
        has_gap: false,
        pause: Duration::ZERO,
        progress,
        out,
    };
    loop {
        let error = match Box::pin(follower.follow_base()).await {
            Ok(()) => continue,
            Err(_) if interrupt::check().is_err() => return follower.stop(),
            Err(error) => error,
        };
        if error.is::<Gap>() {
            eprintln!("warning: the changes have a gap, so a new base follows: {error}");
            follower.has_gap = true;
        } else if exit::code(&error) == exit::USAGE || error.is::<io::Error>() {
            return Err(error);
        } else {
            eprintln!("warning: retrying: {error:#}");
        }
        let pause = (2 * follower.pause).clamp(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX);
        follower.pause = pause;
        // The nodes keep the changes only for a while, so freed space ends the pause.
        let lacks_space =
            || location.directory().is_some_and(|dir| check_free_space(dir, 0).is_err());
        let (until, lacked_space) = (now() + pause, lacks_space());
        let pausing = poll_until(RETRY_PAUSE_MIN, async |_| {
            Ok((now() >= until || lacked_space && !lacks_space()).then_some(()))
        });
        if unless_interrupted(pausing).await.is_err() {
            return follower.stop();
        }
    }
}

impl<W: Write> Follower<'_, '_, W> {
    /// Follows the newest base until the next is due, and takes that.
    async fn follow_base(&mut self) -> anyhow::Result<()> {
        if self.current.is_none() {
            self.make_room(false).await?;
        }
        if self.current.is_none() && !self.has_gap {
            self.current = self.resume()?;
        }
        let began = now();
        let waited = unless_interrupted(self.wait_until_due()).await;
        if began.elapsed() > 2 * RETRY_PAUSE_MAX {
            self.pause = Duration::ZERO;
        }
        waited?;
        self.make_room(true).await?;
        self.take_base().await
    }

    fn newest_base(&self) -> anyhow::Result<Option<BackupDirectory>> {
        let mut bases = Changes::bases(self.location)?.0.into_iter();
        Ok(bases.find(|base| base.manifest().cluster_id == self.connections.cluster_id()))
    }

    /// Fails if a directory lacks space, even after the bases beyond the retention are pruned.
    async fn make_room(&mut self, for_base: bool) -> anyhow::Result<()> {
        let Some(dir) = self.location.directory() else { return Ok(()) };
        let Some(newest) = self.newest_base()? else { return check_free_space(dir, 0) };
        let bytes = if for_base { newest.manifest().bytes() } else { 0 };
        // The nodes that answer tell of lost majorities, after which nothing is pruned.
        if check_free_space(dir, bytes).is_err()
            && self.connections.routing().await.is_ok()
            && self.connections.report_losses() == 0
        {
            self.series.prune(&newest)?.pruned.iter().for_each(|base| eprintln!("pruned {base}"));
        }
        check_free_space(dir, bytes)
    }

    /// Continues the changes of the cluster's newest base, unless that is damaged.
    fn resume(&mut self) -> anyhow::Result<Option<FollowedBase>> {
        let Some(directory) = self.newest_base()? else { return Ok(None) };
        let (location, manifest) = (directory.location(), directory.manifest().clone());
        let (writer, lock) = match continue_changes(directory) {
            Err(error) if !error.is::<Error>() => {
                eprintln!("warning: cannot continue {location}, so a new base follows: {error:#}");
                return Ok(None);
            }
            continued => continued?,
        };
        let archiver = Archiver::start(&self.connections, writer)?;
        archiver.state.is_restorable.store(true, Ordering::Relaxed);
        self.progress
            .show(0, format!("continuing {location}"))
            .context("cannot write the progress")?;
        Ok(Some(FollowedBase { archiver, manifest, _lock: lock }))
    }

    async fn wait_until_due(&mut self) -> anyhow::Result<()> {
        let mut shown_at: Option<Instant> = None;
        poll_until(POLL_INTERVAL, async |_| {
            if let Some(mut ended) = self.current.take_if(|base| base.archiver.has_ended()) {
                ended.archiver.stop()?;
            }
            let Some(FollowedBase { archiver, manifest, .. }) = &self.current else {
                return Ok(Some(()));
            };
            let (bytes, stored_ms) = (
                archiver.state.total_bytes.load(Ordering::Relaxed),
                archiver.state.stored_ms.load(Ordering::Relaxed),
            );
            if stored_ms > 0 && shown_at.is_none_or(|at| at.elapsed() > PROGRESS_INTERVAL) {
                shown_at = Some(now());
                self.progress.show(
                    0,
                    format!(
                        "stored up to {}, {} of changes",
                        exact_utc(stored_ms),
                        size::print_rounded(bytes)
                    ),
                )?;
            }
            let age_ms = SystemClock.wall_ms().saturating_sub(manifest.begun_unix_ms);
            let is_due = age_ms >= time::millis(self.base_interval)
                || bytes > CHANGES_BYTES_MIN.max(CHANGES_PER_BASE * manifest.bytes());
            Ok(is_due.then_some(()))
        })
        .await
    }

    async fn take_base(&mut self) -> anyhow::Result<()> {
        let call =
            async |mut admin: Admin, request: tonic::Request<_>| admin.backup_cut(request).await;
        let first = async {
            Ok(self
                .connections
                .order(pb::BackupCutRequest { snapshots: false }, "cut", call)
                .await?)
        };
        let base = Base { id: rand::random(), cut: json(&unless_interrupted(first).await?.json)? };
        let mut directory =
            self.series.begin(self.connections.cluster_id(), SystemClock.wall_ms())?;
        let (archiver, lock) = match self.fill_base(&mut directory, base).await {
            Ok(started) => started,
            Err(error) => {
                let location = directory.location();
                return Err(match directory.discard() {
                    Ok(()) => error,
                    Err(_) => error.context(format!("the unfinished base {location} stays")),
                });
            }
        };
        directory.end(SystemClock.wall_ms())?;
        archiver.state.is_restorable.store(true, Ordering::Relaxed);
        self.has_gap = false;
        let next = FollowedBase { archiver, manifest: directory.manifest().clone(), _lock: lock };
        if let Some(replaced) = self.current.replace(next) {
            replaced.archiver.state.is_abandoned.store(true, Ordering::Relaxed);
        }
        let shown =
            finish(self.target, &self.connections, &directory, Some(&self.series), &mut self.out)
                .await;
        // A bare failure to write would end the command with exit code 0.
        shown.map_err(|error| Error::Unavailable(format!("{error:#}")).into())
    }

    /// Starts the changes at the cut of `base`, and then copies the shards at a later one.
    async fn fill_base(
        &mut self,
        directory: &mut BackupDirectory,
        base: Base,
    ) -> anyhow::Result<(Archiver, Option<StoreLock>)> {
        // From now on, pruning knows an unfinished base.
        directory.attach(BASE_FILE, &serde_json::to_vec(&base)?)?;
        let store = directory.store().child(FOLDER);
        let lock = store.lock_directory()?;
        let writer = SegmentWriter::new(
            store,
            SegmentHeader::after(base.id, &base.cut),
            base.cut.unix_ms..=base.cut.unix_ms,
        );
        let mut archiver = Archiver::start(&self.connections, writer)?;
        archiver.state.is_abandoned.store(true, Ordering::Relaxed);
        let cut = copy_whole(&mut self.connections, directory, CopyMode::Base, &mut self.progress)
            .await?;
        if archiver.has_ended() {
            // Not a `Gap`: the changes of the base before may be whole.
            archiver.stop().map_err(|error| Error::Unavailable(format!("{error:#}")))?;
        }
        let cut: Cut = cut.context("the node named no instant")?;
        let has_part = |log| {
            cut.shards.iter().any(|at| {
                at.log == log
                    && directory.manifest().parts.iter().any(|part| part.shard == log.shard)
            })
        };
        if let Some(at) = base.cut.shards.iter().find(|at| !has_part(at.log)) {
            bail!(Error::Unavailable(format!(
                "{} lost its slots while the base was taken",
                at.log
            )));
        }
        directory.attach(BASE_FILE, &serde_json::to_vec(&Base { cut, ..base })?)?;
        archiver.state.is_abandoned.store(false, Ordering::Relaxed);
        Ok((archiver, lock))
    }

    fn stop(mut self) -> anyhow::Result<ExitCode> {
        let Some(mut base) = self.current.take() else {
            let text = "stopped before the present was stored; raftcache backup list shows the times that are";
            bail!(Error::Unavailable(text.to_owned()));
        };
        base.archiver.stop()?;
        let stored_ms = base.archiver.state.stored_ms.load(Ordering::Relaxed);
        if stored_ms > 0 {
            eprintln!("stored up to {}", exact_utc(stored_ms));
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// The writer of the segment after the last, and the lock of its folder.
fn continue_changes(
    directory: BackupDirectory,
) -> anyhow::Result<(SegmentWriter, Option<StoreLock>)> {
    let (present, needed) = (directory.store().names()?.files, directory.manifest().file_names());
    ensure!(needed.is_subset(&present), "a file of the base is missing");
    let changes = Changes::of_base(directory)?;
    changes.check_none_missing()?;
    let lock = changes.store.lock_directory()?;
    let mut header = SegmentHeader::after(changes.base.id, &changes.base.cut);
    if let Some(last) = changes.segments.last() {
        header = changes.read(last)?.header;
        header.advance();
    }
    let last_ms =
        changes.segments.iter().map(|name| name.last_ms).fold(changes.base.cut.unix_ms, u64::max);
    Ok((SegmentWriter::new(changes.store, header, changes.base.cut.unix_ms..=last_ms), lock))
}
