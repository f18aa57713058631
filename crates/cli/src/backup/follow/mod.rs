//! `raftcache backup follow`: takes bases, and stores the changes after each (docs/adr/0027-backups.md).
//!
//! This file takes the bases, and `followed_base` says when the next is due. An `archiver` stores the changes of one base:
//! `cluster_reader` gets them from the nodes, and `segment_writer` writes them. It starts before its base, so that the logs
//! need not last while that is copied.
//!
//! A gap, a damaged or missing file, or a time that goes back by over 5 s makes a new base due. No cut is stored after
//! the command has been away for two minutes, or after S3 has failed for five. The cuts of its absence are also lost if
//! the node that took them restarts, or once a new shard gets slots.

mod archiver;
mod cluster_reader;
mod followed_base;
mod segment_writer;

use std::io;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, bail};
use raftcache_base::log_backup::Cut;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_client::pb;
use raftcache_core::text::units::{size, time};

use self::archiver::{Archiver, NOT_CURRENT};
use self::cluster_reader::Gap;
use self::followed_base::FollowedBase;
use self::segment_writer::{SegmentWriter, check_free_space};
use super::changes::{Base, Changes, FOLDER, exact_utc};
use super::connections::Connections;
use super::create::{copy_whole, finish};
use super::directory::BackupDirectory;
use super::manifest::BASE_FILE;
use super::series::{BackupSeries, Retention};
use super::shard_copier::CopyMode;
use super::store::{Location, StoreLock};
use crate::cluster_clock;
use crate::connection::target::{Admin, Target, json};
use crate::exit::{self, Error};
use crate::interrupt::{self, unless_interrupted};
use crate::poll::poll_until;
use crate::progress::Progress;

const BASE_INTERVAL_MAX: Duration = Duration::from_secs(24 * 60 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// After this time without a new cut, another cluster at the same addresses is the replacement.
const STALL_MAX: Duration = Duration::from_secs(20);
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

struct Follower<'a> {
    target: &'a Target,
    location: &'a Location,
    connections: Connections<'a>,
    series: BackupSeries,
    base_interval: Duration,
    current: Option<FollowedBase>,
    /// The changes of the newest base cannot be continued.
    has_gap: bool,
    /// The time of the newest cut that this run has stored, or 0.
    stored_ms: u64,
    /// When that has changed, or the last search for a replacement.
    stalled_at: Instant,
    /// After the last failure.
    pause: Duration,
    progress: Progress<'static>,
}

/// Follows the cluster until a signal, and retries whatever a retry can overcome.
///
/// # Errors
/// If no node answers at the start, or a right is missing then. If another run uses the
/// directory, or it is removed.
pub async fn run_follow(
    target: &Target,
    location: &Location,
    FollowOptions { retain }: FollowOptions,
) -> anyhow::Result<ExitCode> {
    let series = BackupSeries::open(location, Retention::Time(retain))?;
    let connections = Connections::discover(target).await?;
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
        stored_ms: 0,
        stalled_at: now(),
        pause: Duration::ZERO,
        progress: Progress::on_stderr(),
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
        } else if follower.is_fatal(&error) {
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

impl Follower<'_> {
    /// A refusal after a success may be temporary, as when a clock is wrong or a token is being renewed.
    fn is_fatal(&self, error: &anyhow::Error) -> bool {
        exit::code(error) == exit::USAGE && self.stored_ms == 0
            || error.is::<io::Error>()
            || self.location.directory().is_some_and(|dir| dir.try_exists().is_ok_and(|is| !is))
    }

    /// Turns to a new cluster that has taken the addresses of one that no longer answers.
    async fn find_replacement(&mut self) {
        if self.stalled_at.elapsed() < STALL_MAX {
            return;
        }
        self.stalled_at = now();
        // The archiver reports a cluster that does not answer.
        let Ok(found) = Connections::discover(self.target).await else { return };
        let (old, new) = (self.connections.cluster_id(), found.cluster_id());
        if old != new {
            eprintln!("warning: cluster {new} has replaced {old}, so a new base follows");
            self.replace_base(None);
            self.connections = found;
        }
    }

    fn replace_base(&mut self, next: Option<FollowedBase>) {
        if let Some(replaced) = std::mem::replace(&mut self.current, next) {
            replaced.archiver.state.is_abandoned.store(true, Ordering::Relaxed);
        }
    }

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
        self.series.reconnect()?;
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
        let location = directory.location();
        let base = match FollowedBase::resume(&self.connections, directory) {
            Err(error) if !error.is::<Error>() => {
                eprintln!("warning: cannot continue {location}, so a new base follows: {error:#}");
                return Ok(None);
            }
            continued => continued?,
        };
        self.progress
            .show(0, format!("continuing {location}"))
            .context("cannot write the progress")?;
        Ok(Some(base))
    }

    async fn wait_until_due(&mut self) -> anyhow::Result<()> {
        let mut shown_at: Option<Instant> = None;
        poll_until(POLL_INTERVAL, async |_| {
            let state = self.current.as_ref().map(|base| &base.archiver.state);
            let stored_ms = state.map_or(0, |state| state.stored_ms.load(Ordering::Relaxed));
            if stored_ms > 0 && stored_ms != self.stored_ms {
                (self.stored_ms, self.stalled_at) = (stored_ms, now());
            }
            if let Some(mut ended) = self.current.take_if(|base| base.archiver.has_ended()) {
                ended.archiver.stop()?;
            }
            self.find_replacement().await;
            let Some(base) = &mut self.current else { return Ok(Some(())) };
            base.check(&mut self.progress)?;
            if stored_ms > 0 && shown_at.is_none_or(|at| at.elapsed() > PROGRESS_INTERVAL) {
                shown_at = Some(now());
                let bytes =
                    size::print_rounded(base.archiver.state.total_bytes.load(Ordering::Relaxed));
                self.progress.show(
                    0,
                    format!("stored up to {}, {bytes} of changes", exact_utc(stored_ms)),
                )?;
            }
            Ok(base.is_due(self.base_interval).then_some(()))
        })
        .await
    }

    async fn take_base(&mut self) -> anyhow::Result<()> {
        let call =
            async |mut admin: Admin, request: tonic::Request<_>| admin.backup_cut(request).await;
        let request = pb::BackupCutRequest { snapshots: false };
        let first = async { Ok(self.connections.order(request, "cut", call).await?) };
        let base = Base { id: rand::random(), cut: json(&unless_interrupted(first).await?.json)? };
        let newest = self.newest_base()?;
        let mut directory =
            self.series.begin(self.connections.cluster_id(), cluster_clock::now_ms())?;
        newest.inspect(|newest| directory.order_after(newest.manifest()));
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
        directory.end(cluster_clock::now_ms())?;
        self.has_gap = false;
        self.replace_base(Some(FollowedBase::new(archiver, &directory, lock)));
        let shown = finish(self.target, &self.connections, &directory, Some(&self.series)).await;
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
        let writer = SegmentWriter::begin(store, &base)?;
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
            bail!(Error::Unavailable(NOT_CURRENT.to_owned()));
        };
        base.archiver.stop()?;
        if !base.archiver.state.is_restorable.load(Ordering::Relaxed) {
            bail!(Error::Unavailable(
                "stopped before a new base had replaced the damaged one".to_owned()
            ));
        }
        let stored_ms = base.archiver.state.stored_ms.load(Ordering::Relaxed);
        if stored_ms > 0 {
            eprintln!("stored up to {}", exact_utc(stored_ms));
        }
        Ok(ExitCode::SUCCESS)
    }
}
