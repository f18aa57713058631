//! Stores the changes of one base. It has its own thread, because taking a base blocks the command's.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use raftcache_base::log_backup::ProgressReport;
use raftcache_base::runtime::clock::{Instant, now};
use tokio::sync::mpsc;
use tokio::time::{sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::cluster_reader::{ClusterReader, Gap};
use super::segment_writer::{Arrival, SegmentWriter, WAITING_MAX};
use crate::backup::connections::Connections;
use crate::connection::target::Target;
use crate::exit::Error;

/// A segment is written this often. With the cuts of each second, the changes stay about five seconds behind.
const SEGMENT_INTERVAL: Duration = Duration::from_secs(4);
/// A flush is written sooner, but a flood of them must not become one of files.
const FLUSH_INTERVAL: Duration = Duration::from_millis(500);
/// How long a stop waits for a last cut.
const CLOSING_MAX: Duration = Duration::from_secs(10);
/// How long a segment is offered again to a remote store. The cuts of that time fit their queue.
const STORE_PATIENCE: Duration = Duration::from_secs(300);
const STORE_RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The command warns when it is this far behind, and then as often.
const WARN_INTERVAL: Duration = Duration::from_secs(30);
/// Chunks that wait while a segment is written. The nodes keep the rest.
const RECORDS_MAX: usize = 64;
pub(super) const NOT_CURRENT: &str =
    "stopped before the present was stored; raftcache backup list shows the times that are";

#[derive(Debug, Default)]
pub(super) struct ArchiveState {
    /// The base is complete, and no segment is known to be damaged. So the stored cuts can be restored.
    pub is_restorable: AtomicBool,
    /// No restart will continue these changes, so the nodes need not keep their logs.
    pub is_abandoned: AtomicBool,
    pub total_bytes: AtomicU64,
    /// The time of the newest stored cut.
    pub stored_ms: AtomicU64,
    stop: CancellationToken,
}

/// Stops when dropped.
pub(super) struct Archiver {
    pub state: Arc<ArchiveState>,
    thread: Option<JoinHandle<anyhow::Result<()>>>,
}

impl Archiver {
    pub fn start(connections: &Connections<'_>, writer: SegmentWriter) -> anyhow::Result<Self> {
        let (target, cluster_id) =
            (connections.whole_target(), connections.cluster_id().to_owned());
        let state = Arc::new(ArchiveState::default());
        let shared = Arc::clone(&state);
        let run = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.context("cannot start the runtime")?.block_on(Box::pin(archive(
                &target,
                &cluster_id,
                writer,
                &shared,
            )))
        };
        let thread = std::thread::Builder::new().name("archiver".to_owned()).spawn(run);
        Ok(Archiver {
            state,
            thread: Some(thread.map_err(|error| anyhow!("cannot start a thread: {error}"))?),
        })
    }

    pub fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Stores a last cut, and blocks until then.
    ///
    /// # Errors
    /// The reason why it has ended before, which may be a `Gap`; or that it got no last cut, unless it is abandoned.
    pub fn stop(&mut self) -> anyhow::Result<()> {
        self.state.stop.cancel();
        let Some(thread) = self.thread.take() else { return Ok(()) };
        thread.join().map_err(|_| anyhow!("the thread that stores the changes has panicked"))?
    }
}

impl Drop for Archiver {
    fn drop(&mut self) {
        if let Err(error) = self.stop() {
            eprintln!("warning: {error:#}");
        }
    }
}

async fn archive(
    target: &Target,
    cluster_id: &str,
    mut writer: SegmentWriter,
    state: &ArchiveState,
) -> anyhow::Result<()> {
    let connections = Connections::of_cluster(target, cluster_id.to_owned());
    let (records, cuts) = (mpsc::channel(RECORDS_MAX), mpsc::channel(WAITING_MAX));
    let mut arrivals = [records.1, cuts.1];
    let reader = ClusterReader::new(connections, records.0, cuts.0);
    let stored = writer.header.logs.clone();
    publish(&writer, &reader, state);
    let failed = CancellationToken::new();
    let write = async {
        let written = write_segments(&mut writer, &mut arrivals, &reader, state, &failed).await;
        failed.cancel();
        written
    };
    let read = async {
        let error = failed.run_until_cancelled(reader.run(&stored)).await;
        failed.cancel();
        error
    };
    // The writer always ends by itself, so that what was read before a failure is stored.
    let (written, failure) = tokio::join!(write, read);
    let result = failure.map_or(written, Err);
    if result.as_ref().is_err_and(anyhow::Error::is::<Gap>)
        || state.is_abandoned.load(Ordering::Relaxed)
    {
        reader.leave().await;
    }
    result
}

async fn write_segments(
    writer: &mut SegmentWriter,
    [records, cuts]: &mut [mpsc::Receiver<Arrival>; 2],
    reader: &ClusterReader<'_>,
    state: &ArchiveState,
    failed: &CancellationToken,
) -> anyhow::Result<()> {
    let (mut written_at, mut warned_at) = (now(), now());
    let mut stopped_at: Option<Instant> = None;
    loop {
        // The first cut is written at once, so that a start shows its success.
        let is_urgent = writer.has_flush()
            || state.stored_ms.load(Ordering::Relaxed) == 0 && writer.newest_cut.is_some();
        let due = written_at + if is_urgent { FLUSH_INTERVAL } else { SEGMENT_INTERVAL };
        tokio::select! {
            Some(record) = records.recv() => writer.add(record),
            Some(cut) = cuts.recv() => writer.add(cut),
            () = sleep_until(stopped_at.map_or(due, |at| due.min(at + CLOSING_MAX))) => {}
            () = failed.cancelled() => {}
            () = state.stop.cancelled(), if stopped_at.is_none() => {
                stopped_at = Some(now());
                reader.wants_cut.notify_one();
            }
        }
        let ends = failed.is_cancelled()
            || writer.gap.is_some()
            || stopped_at
                .is_some_and(|at| writer.newest_cut >= Some(at) || at.elapsed() >= CLOSING_MAX);
        if !(ends || writer.is_full() || now() >= due) {
            continue;
        }
        written_at = now();
        let stored_ms = write_patiently(writer, state).await?;
        if writer.newest_cut.is_some() {
            state.stored_ms.store(stored_ms, Ordering::Relaxed);
        }
        publish(writer, reader, state);
        if let Some(gap) = writer.gap.take() {
            return Err(gap.into());
        }
        if ends && writer.newest_cut < stopped_at && !state.is_abandoned.load(Ordering::Relaxed) {
            let problem = reader.problem.borrow();
            bail!(Error::Unavailable(format!("{NOT_CURRENT}; the last problem: {problem}")));
        }
        if ends {
            return Ok(());
        }
        if warned_at.max(writer.newest_cut.unwrap_or(warned_at)).elapsed() > WARN_INTERVAL {
            warned_at = now();
            eprintln!(
                "warning: no new time could be stored for {} s; the last problem: {}",
                WARN_INTERVAL.as_secs(),
                reader.problem.borrow()
            );
        }
    }
}

/// Outlasts a failure of a remote store that has worked, so that the cuts of that time are kept. A directory that is full
/// needs the command to prune.
async fn write_patiently(writer: &mut SegmentWriter, state: &ArchiveState) -> anyhow::Result<u64> {
    let (until, mut warned_at) = (now() + STORE_PATIENCE, None::<Instant>);
    let is_patient = writer.is_remote() && state.stored_ms.load(Ordering::Relaxed) > 0;
    loop {
        match writer.write().await {
            Err(error) if is_patient && now() < until && !state.stop.is_cancelled() => {
                if warned_at.is_none_or(|at| at.elapsed() > WARN_INTERVAL) {
                    warned_at = Some(now());
                    eprintln!("warning: retrying: {error:#}");
                }
                sleep(STORE_RETRY_PAUSE).await;
            }
            written => return written,
        }
    }
}

/// Call it only while all that the writer has is stored.
fn publish(writer: &SegmentWriter, reader: &ClusterReader<'_>, state: &ArchiveState) {
    let mut logs = writer.header.logs.clone();
    // The newest generation of a shard counts.
    logs.sort_by_key(|stored| stored.log);
    let stored = Some(logs.iter().map(|stored| (stored.log.shard, stored.end)).collect());
    let cut_at = writer.newest_cut.filter(|_| state.is_restorable.load(Ordering::Relaxed));
    let report = ProgressReport {
        reader: writer.header.base,
        stored,
        lag_ms: cut_at.map(|_| 0),
        ..ProgressReport::default()
    };
    reader.report.replace((report, cut_at.unwrap_or_else(now)));
    state.total_bytes.store(writer.header.total_bytes, Ordering::Relaxed);
}
