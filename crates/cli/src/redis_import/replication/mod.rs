//! `raftcache import --follow`: a replica of each master of the source (docs/guide/live-migration.md, ADR 0028).
//!
//! ```text
//! supervisor, library_mirror       failovers, lag, the end; function libraries
//! replayer                         for each master: its snapshot, then its commands
//! replay_target, reread            writes to the cluster; reads from the source
//! replay_plan, volatile_keys       which writes are replayed, with which checks
//! source_command, command_stream   commands to writes; bytes to commands
//! receiver, master_link, spool     from the socket to temporary files, on a thread of their own
//! online_replica, master_watch     what is acknowledged; when the import disconnects for its master's sake
//! ```
//!
//! A write is not replayed, and its keys are read again, if:
//!
//! - it used a key that is not followed, or a key or field that has expired in the cluster;
//! - it created a Bloom filter, or loaded a chunk of one;
//! - raftcache lacks or refuses it, or it has more than 7,000 arguments or 16 MiB;
//! - Redis leaves its result open, as for `SORT` with a destination. `source_command` lists these.
//!
//! An unknown command without declared keys ends the import. A flush or `SWAPDB` splits its transaction. A cut link
//! continues from its offset if the master's backlog still covers it. Otherwise the import takes a new snapshot, and
//! deletes that master's keys before it loads it. Without Sentinels, it follows the failover of a single server once
//! the old master is a replica, or once the address leads to the new one.

pub(super) mod command_stream;
pub(super) mod followed_keys;
mod library_mirror;
mod master_link;
mod master_socket;
mod master_watch;
mod online_replica;
mod receiver;
mod replay_plan;
mod replay_target;
mod replayer;
mod reread;
pub(super) mod source_command;
mod spool;
mod supervisor;
mod volatile_keys;

use std::cell::{Cell, RefCell};
use std::io::{self, Write as _, stderr};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use futures_util::future::{join_all, select_all};
use indicatif::ProgressBar;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task::spawn_blocking;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use self::followed_keys::FollowedKeys;
use self::master_link::{MasterLink, ReplicationPoint};
use self::replay_target::ReplayTarget;
use self::source_command::SourceKeyRanges;
use self::supervisor::{ImportSupervisor, master_of};
use super::batch_writer::BatchWriter;
use super::key_reader::KeyReader;
use super::totals::ImportTotals;
use super::{ImportOptions, RETRY_PAUSE};
use crate::connection::target::Target;
use crate::exit::{self, Error, after_output};
use crate::progress::Progress;
use crate::redis_server::CLOCK_DIFFERENCE_MS_MAX;
use crate::redis_server::connection::{RedisConnection, array, bulk, bulks, command, integer};
use crate::redis_server::url::RedisServer;

/// How long either side may be away. A shard remembers a request id for twice as long.
const OUTAGE_MAX: Duration = Duration::from_secs(300);
/// The streams of two masters have no common order.
const SLOTS_MOVE: &str = "the source moves slots, which cannot be followed; \
    when that has ended, run the import again with --delete-existing";

fn is_unavailable(error: &anyhow::Error) -> bool {
    exit::code(error) == exit::UNAVAILABLE
}

/// The start of a run of failures.
#[derive(Default)]
struct Outage(Option<Instant>);

impl Outage {
    /// Returns the error's text, or the error once the run is too long.
    fn tolerate(&mut self, error: anyhow::Error) -> anyhow::Result<String> {
        match now() < *self.0.get_or_insert(now()) + OUTAGE_MAX {
            true => Ok(format!("{error:#}")),
            false => Err(error.context(format!("gave up after {} s", OUTAGE_MAX.as_secs()))),
        }
    }

    fn end(&mut self) {
        self.0 = None;
    }
}

#[derive(Default, Serialize)]
struct ReplayCounts {
    snapshots: u64,
    writes_replayed: u64,
    keys_reread: u64,
}

#[derive(Serialize)]
struct LiveImportTotals<'a> {
    /// A key counts for each snapshot, and each time that it is read again.
    #[serde(flatten)]
    copies: &'a ImportTotals,
    #[serde(flatten)]
    counts: ReplayCounts,
    partial_resyncs: u64,
    caught_up: bool,
}

impl LiveImportTotals<'_> {
    fn text(&self) -> String {
        let ReplayCounts { snapshots, writes_replayed, keys_reread } = self.counts;
        format!(
            "{}replayed {writes_replayed} writes, and read {keys_reread} keys again\n\
             {snapshots} snapshots, {} partial resyncs\n{} with the source\n",
            self.copies.text(),
            self.partial_resyncs,
            if self.caught_up { "caught up" } else { "NOT CAUGHT UP" }
        )
    }
}

/// What the supervisor and the replayers share.
struct LiveImport<'a> {
    source: &'a RedisServer,
    options: &'a ImportOptions,
    /// Both have an item for each master.
    links: Arc<[MasterLink]>,
    followed: Vec<FollowedKeys>,
    key_ranges: SourceKeyRanges,
    cluster: ReplayTarget,
    writer: tokio::sync::Mutex<BatchWriter>,
    libraries_changed: Cell<bool>,
    counts: RefCell<ReplayCounts>,
    bar: ProgressBar,
}

/// `--delete-existing` of an import that does not follow.
pub(super) async fn delete_existing(
    target: &Target,
    options: &ImportOptions,
    database: Option<u32>,
) -> anyhow::Result<()> {
    let cluster = ReplayTarget::connect(target, Default::default()).await?;
    cluster
        .clear(&FollowedKeys { pattern: options.pattern.clone(), database, slots: [].into() })
        .await?;
    if options.copies_functions {
        for name in cluster.libraries().await?.into_keys() {
            cluster.call(command!["FUNCTION", "DELETE", name]).await?;
        }
    }
    Ok(())
}

pub(super) async fn run(
    source: &RedisServer,
    target: &Target,
    options: &ImportOptions,
) -> anyhow::Result<ExitCode> {
    let mut import = Box::pin(LiveImport::connect(source, target, options)).await?;
    if !options.deletes_existing {
        Box::pin(import.check_that_empty()).await?;
    }
    let mut progress = Progress::on_stderr();
    if let Progress::Bar(bar) = &progress {
        import.bar = bar.clone();
    }
    let result = Box::pin(import.follow(&mut progress)).await;
    drop(progress);
    let copies = import.writer.into_inner().finish()?;
    let totals = LiveImportTotals {
        copies: &copies,
        counts: import.counts.take(),
        partial_resyncs: import.links.iter().map(|link| link.state.lock().partial_resyncs).sum(),
        caught_up: result.is_ok(),
    };
    let written = target.show(&totals, LiveImportTotals::text);
    result.context("the import is incomplete")?;
    after_output(written, totals.copies.is_complete())
}

/// Empty if the source refuses `COMMAND`. A command that raftcache lacks then ends the import.
async fn key_ranges(source: &mut RedisConnection) -> anyhow::Result<SourceKeyRanges> {
    let mut ranges = SourceKeyRanges::new();
    for row in array(&source.pipeline(&[command!["COMMAND"]]).await?[0]).unwrap_or_default() {
        if let [name, _, flags, first, last, step, ..] = array(row)?
            && !bulks(flags)?.iter().any(|flag| flag == "movablekeys")
        {
            ranges.insert(
                bulk(name)?.to_ascii_lowercase(),
                [integer(first)?, integer(last)?, integer(step)?],
            );
        }
    }
    Ok(ranges)
}

impl<'a> LiveImport<'a> {
    async fn connect(
        source: &'a RedisServer,
        target: &Target,
        options: &'a ImportOptions,
    ) -> anyhow::Result<Self> {
        let mut writer =
            BatchWriter::connect(target, &ImportOptions { replace: true, ..options.clone() })
                .await?;
        let masters = source.masters().await?;
        writer.rules.source_policy = source.policy(masters.keys()).await?;
        let cluster = ReplayTarget::connect(target, writer.rules.source_policy).await?;
        if cluster.has_default_ttl().await? {
            bail!(Error::Usage(
                "--follow needs cache.default_ttl = 0ms, or the source's keys would get that TTL"
                    .to_owned()
            ));
        }
        let (mut links, mut followed) = (Vec::new(), Vec::new());
        for (address, slots) in masters {
            let mut master = source.connect(&address, source.database.unwrap_or(0)).await?;
            let info = master.info("replication").await?;
            let clock_offset_ms = KeyReader::new(master, 0).await?.clock_offset_ms;
            let apart_ms = clock_offset_ms.unsigned_abs();
            ensure!(
                apart_ms <= CLOCK_DIFFERENCE_MS_MAX,
                Error::Usage(format!(
                    "the clocks of {address} and the cluster differ by {apart_ms} ms, at most {CLOCK_DIFFERENCE_MS_MAX}"
                ))
            );
            if let Some(master) = master_of(&info) {
                bail!(Error::Usage(format!(
                    "{address} is a replica, which may lag; follow its master {master}"
                )));
            }
            ReplicationPoint::of_info(&info)
                .map_err(|_| receiver::replication_refused(&address, "INFO shows no offset"))?;
            let link = MasterLink::default();
            link.state.lock().address = address;
            links.push(link);
            followed.push(FollowedKeys {
                pattern: options.pattern.clone(),
                database: source.database,
                slots,
            });
        }
        Ok(LiveImport {
            source,
            options,
            links: links.into(),
            followed,
            key_ranges: key_ranges(&mut source.connect(&source.address, 0).await?).await?,
            cluster,
            writer: writer.into(),
            libraries_changed: Cell::new(false),
            counts: RefCell::default(),
            bar: ProgressBar::hidden(),
        })
    }

    async fn check_that_empty(&self) -> anyhow::Result<()> {
        let refusal = |what: &str| {
            Error::Usage(format!(
                "the cluster has {what}, which --follow would delete; pass --delete-existing, or narrow the import"
            ))
        };
        let all = FollowedKeys { slots: [].into(), ..self.followed[0].clone() };
        let scan = self.cluster.scan(&all, async |keys| match keys.first() {
            Some(key) => bail!(refusal(&format!("keys in database {}", key.database))),
            None => Ok(()),
        });
        scan.await?;
        ensure!(
            !self.options.copies_functions || self.cluster.libraries().await?.is_empty(),
            refusal("function libraries")
        );
        Ok(())
    }

    fn note(&self, line: &str) -> anyhow::Result<()> {
        // Hides `BrokenPipe`, which would end the unfinished command with exit code 0.
        Ok(self.bar.suspend(|| writeln!(stderr(), "{line}")).map_err(io::Error::other)?)
    }

    async fn follow(&self, progress: &mut Progress<'_>) -> anyhow::Result<()> {
        let (end, stop) = (CancellationToken::new(), CancellationToken::new());
        let _stops_receivers = stop.clone().drop_guard();
        let (source, links) = (self.source.clone(), Arc::clone(&self.links));
        let is_cluster = !self.followed[0].slots.is_empty();
        let stopped = stop.clone();
        // Building a large value blocks this thread, and must not hold up the source.
        let mut receivers = spawn_blocking(move || {
            let all = join_all(links.iter().map(async |link| {
                let _stops_the_others = stopped.clone().drop_guard();
                Box::pin(receiver::receive(&source, link, is_cluster, &stopped)).await
            }));
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(all).into_iter().collect::<anyhow::Result<()>>()
        });
        let masters = self.links.iter().zip(&self.followed);
        let replayers = select_all(
            masters.map(|(link, followed)| Box::pin(replayer::replay(self, link, followed))),
        );
        let mut supervisor = ImportSupervisor::new(self);
        let result = tokio::select! {
            biased;
            aborted = self.await_signals(&end) => aborted,
            failed = &mut receivers => return failed?.and(Err(anyhow!("the receivers have ended"))),
            (failed, ..) = replayers => failed.map(|never| match never {}),
            result = supervisor.run(&end, progress) => result,
        };
        // A master may be waiting for an acknowledgement, so the receivers leave in good order.
        stop.cancel();
        if let Err(error) = receivers.await? {
            self.note(&format!("while disconnecting: {error:#}"))?;
        }
        result
    }

    /// The first signal asks for the end, and the second one aborts.
    async fn await_signals(&self, end: &CancellationToken) -> anyhow::Result<()> {
        let (mut interrupt, mut terminate) =
            (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        self.note("to end, stop the source's writers, then press Ctrl-C or send SIGTERM")?;
        let mut asked = None;
        loop {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            // A wrapper such as `timeout` or `sudo` can deliver one request twice.
            ensure!(
                now() < *asked.get_or_insert(now()) + RETRY_PAUSE,
                "aborted by a second signal"
            );
            end.cancel();
            self.note("ending once caught up; a second signal aborts")?;
        }
    }
}
