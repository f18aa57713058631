//! The value log of a node.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::log_limit::LogLimit;
use raftcache_base::runtime::task;
use raftcache_core::shard::tiered::ColdRecord;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::appender::{Appender, RecordLifetime, SegmentList};
use super::read_pool::ReadPool;
use super::segment::Segment;
use super::{Error, TierSettings, dead_space, on_disk};
use crate::disk::{Disk, offload};
use crate::metrics::tier_metrics::TierMetrics;

/// How long a failed write is reported if no other write follows, and the least time between two log lines.
const PROBLEM_TIME: Duration = Duration::from_secs(30);

/// Cheap to clone.
#[derive(Clone)]
pub struct ValueLog(Arc<ValueLogState>);

pub(super) struct ValueLogState {
    pub(super) list: Arc<SegmentList>,
    /// `None` once closed. tokio: held during a write.
    appender: Arc<tokio::sync::Mutex<Option<Appender>>>,
    /// The failure of the last append. Held briefly.
    problem: Mutex<Option<(Instant, Error)>>,
    log_limit: LogLimit<()>,
    cancel: CancellationToken,
    /// Held briefly.
    reclaimer: Mutex<Option<JoinHandle<Option<()>>>>,
}

impl ValueLogState {
    /// Runs `work` on a blocking thread. That thread holds the lock, so a cancelled caller interrupts no write.
    pub(super) async fn with_appender<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Appender) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let mut appender = Arc::clone(&self.appender).lock_owned().await;
        if self.cancel.is_cancelled() {
            return Err(Error::Stopped);
        }
        on_disk(&self.list.pool.disk, move || appender.as_mut().map(work).ok_or(Error::Stopped))
            .await
    }

    pub(super) fn write_problem(&self) -> Option<Error> {
        let (at, error) = self.problem.lock().clone()?;
        (now() < at + PROBLEM_TIME).then_some(error)
    }
}

impl ValueLog {
    /// Opens an empty log in `tier.dir`. It writes and reclaims until `cancel`.
    pub async fn open(
        disk: Arc<dyn Disk>,
        settings: &TierSettings,
        metrics: TierMetrics,
        cancel: CancellationToken,
    ) -> Result<Self, Error> {
        let pool = ReadPool::new(Arc::clone(&disk), metrics);
        let list = Arc::new(SegmentList::new(settings.clone(), pool));
        let shared = Arc::clone(&list);
        let appender = offload(&disk, move || Appender::open(shared)).await;
        let appender = appender.map_err(|error| Error::Open(error.to_string()))?;
        list.update_gauges();
        let state = Arc::new(ValueLogState {
            list,
            appender: Arc::new(tokio::sync::Mutex::new(Some(appender))),
            problem: Mutex::default(),
            log_limit: LogLimit::new(PROBLEM_TIME),
            cancel: cancel.child_token(),
            reclaimer: Mutex::default(),
        });
        let reclaimer = dead_space::run(Arc::downgrade(&state), state.cancel.clone());
        *state.reclaimer.lock() = Some(task::spawn("tier reclaimer", reclaimer));
        Ok(ValueLog(state))
    }

    /// Returns a record for each value, or only for the first ones if the disk fills or fails. Each call is padded to a
    /// block, so pass many values. Failures are logged here.
    ///
    /// # Errors
    /// No value was written.
    pub async fn append(&self, values: Vec<Bytes>) -> Result<Vec<Arc<dyn ColdRecord>>, Error> {
        self.append_as(values, RecordLifetime::Unknown).await
    }

    /// Appends values (see `append`) whose records are dropped soon and about in the order of their writes. The caller logs
    /// failures.
    pub async fn append_short_lived(
        &self,
        values: Vec<Bytes>,
    ) -> Result<Vec<Arc<dyn ColdRecord>>, Error> {
        self.append_as(values, RecordLifetime::Short).await
    }

    async fn append_as(
        &self,
        values: Vec<Bytes>,
        lifetime: RecordLifetime,
    ) -> Result<Vec<Arc<dyn ColdRecord>>, Error> {
        if values.is_empty() {
            return Ok(Vec::new());
        }
        let (state, mut records) = (&self.0, Vec::with_capacity(values.len()));
        let (result, records) = state
            .with_appender(move |appender| {
                (appender.append(&values, lifetime, &mut records), records)
            })
            .await?;
        let metrics = &state.list.pool.metrics;
        metrics.written_bytes.inc_by(records.iter().map(|record| record.bytes()).sum());
        state.list.update_gauges();
        *state.problem.lock() = result.clone().err().map(|error| (now(), error));
        if let Err(error) = result {
            metrics.write_errors.inc();
            if matches!(lifetime, RecordLifetime::Unknown) && state.log_limit.allows(()) {
                tracing::warn!(%error, "cannot move values to the tier; they stay in memory");
            }
            if records.is_empty() {
                return Err(error);
            }
        }
        Ok(records.into_iter().map(|record| record as Arc<dyn ColdRecord>).collect())
    }

    /// Why the last append failed, if it did so recently.
    pub fn write_problem(&self) -> Option<String> {
        self.0.write_problem().map(|error| error.to_string())
    }

    /// Size of the values whose records are still held.
    pub fn live_bytes(&self) -> u64 {
        self.0.list.sum(Segment::live_bytes)
    }

    pub fn file_bytes(&self) -> u64 {
        self.0.list.sum(Segment::file_bytes)
    }

    /// Deletes the files and releases the directory. Records that are still held stay readable.
    pub async fn close(&self) {
        self.0.cancel.cancel();
        let reclaimer = self.0.reclaimer.lock().take();
        if let Some(reclaimer) = reclaimer {
            // A panicked task has been logged by its guard.
            let _ = reclaimer.await;
        }
        let Some(appender) = self.0.appender.lock().await.take() else { return };
        let list = Arc::clone(&self.0.list);
        let remove = move || {
            let _holds_directory = appender;
            list.all().iter().try_for_each(|segment| list.remove(segment))
        };
        if let Err(error) = offload(&self.0.list.pool.disk, remove).await {
            tracing::warn!(%error, "cannot delete the files of the tier");
        }
    }
}

impl fmt::Debug for ValueLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ValueLog").field(&self.0.list.settings).finish()
    }
}
