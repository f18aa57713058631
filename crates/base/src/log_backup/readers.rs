//! A node's view of the backups that follow its cluster. It is kept in memory only: each backup reports every second.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_core::types::{RoutingEpoch, ShardId};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::cut::{FlushCut, ShardLog};
use crate::runtime::clock::{Instant, now};

/// The logs are kept this long for a backup that is silent, so that it can restart.
const SILENCE_MAX: Duration = Duration::from_secs(120);
const READERS_MAX: usize = 16;
const FLUSHES_MAX: usize = 256;
const LAG_WARNING: Duration = Duration::from_secs(60);
/// The lag is forgotten once `RaftcacheBackupOld` has taken over.
const LAG_MAX: Duration = Duration::from_secs(27 * 60 * 60);

/// The JSON of `BackupProgressRequest`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ProgressReport {
    /// Tells one backup from another.
    pub reader: u64,
    /// The last stored index of each shard. `None` if the backup follows no more.
    pub stored: Option<BTreeMap<ShardId, u64>>,
    /// The age of the newest cut that can be restored.
    pub lag_ms: Option<u64>,
    /// `ProgressPage::last_flush` of this node's previous answer.
    pub last_flush: u64,
    /// Whether the answer may wait for a flush.
    pub waits: bool,
}

/// The JSON of `BackupProgressResponse`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProgressPage {
    /// The gRPC addresses of all nodes.
    pub addrs: Vec<String>,
    pub logs: Vec<LocalLog>,
    /// Changes with the libraries of functions.
    pub libraries: RoutingEpoch,
    /// The flushes that this node has run since the report's `last_flush`.
    pub flushes: Vec<FlushCut>,
    pub last_flush: u64,
}

/// A replica of the answering node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LocalLog {
    pub log: ShardLog,
    pub leads: bool,
}

#[derive(Debug, Default)]
pub struct BackupReaders {
    /// parking_lot: held for moments.
    state: Mutex<ReadersState>,
    flushed: Notify,
}

#[derive(Debug, Default)]
struct ReadersState {
    /// Each with the time of its last report.
    stored: BTreeMap<u64, (Instant, BTreeMap<ShardId, u64>)>,
    /// The least lag that was reported, and when.
    lag: Option<(Duration, Instant)>,
    /// Each with a random id, oldest first.
    flushes: VecDeque<(u64, FlushCut)>,
}

impl BackupReaders {
    pub fn on_report(&self, report: ProgressReport) {
        let (mut state, at) = (self.state.lock(), now());
        state.stored.retain(|id, (heard, _)| *id != report.reader && at - *heard < SILENCE_MAX);
        state.stored.extend(report.stored.map(|stored| (report.reader, (at, stored))));
        let stalest = state.stored.iter().min_by_key(|(_, (heard, _))| *heard).map(|(id, _)| *id);
        if let Some(id) = stalest.filter(|_| state.stored.len() > READERS_MAX) {
            state.stored.remove(&id);
        }
        if let Some(lag) = report.lag_ms.map(Duration::from_millis)
            && state.lag.is_none_or(|(least, heard)| lag < least.saturating_add(at - heard))
        {
            state.lag = Some((lag, at));
        }
    }

    /// The last index of the shard that all backups have stored. `None` if no backup follows.
    pub fn stored_index(&self, shard: ShardId) -> Option<u64> {
        let state = self.state.lock();
        let heard = state.stored.values().filter(|(heard, _)| heard.elapsed() < SILENCE_MAX);
        heard.map(|(_, stored)| stored.get(&shard).copied().unwrap_or(0)).min()
    }

    pub fn is_followed(&self) -> bool {
        self.stored_index(ShardId::default()).is_some()
    }

    /// The age of the newest cut that some backup can restore.
    pub fn lag(&self) -> Option<Duration> {
        let (lag, heard) = self.state.lock().lag?;
        Some(lag.saturating_add(heard.elapsed())).filter(|lag| *lag < LAG_MAX)
    }

    /// Describes a lag at which `RaftcacheBackupLags` would fire.
    pub fn lag_warning(&self) -> Option<String> {
        let minutes = self.lag().filter(|lag| *lag > LAG_WARNING)?.as_secs() / 60;
        Some(format!("the newest time that can be restored is over {minutes} min old"))
    }

    pub fn on_flush(&self, flush: FlushCut) {
        let mut state = self.state.lock();
        if state.flushes.len() == FLUSHES_MAX {
            state.flushes.pop_front();
        }
        state.flushes.push_back((rand::random(), flush));
        self.flushed.notify_waiters();
    }

    /// The flushes after the one with this id, or all if it is unknown; and the id of the last. Waits up to `patience`
    /// for one, because they are lost with this process.
    pub async fn flushes_after(&self, id: u64, patience: Duration) -> (Vec<FlushCut>, u64) {
        let flushed = self.flushed.notified();
        let is_current = self.state.lock().flushes.back().is_none_or(|(last, _)| *last == id);
        if is_current && timeout(patience, flushed).await.is_err() {
            return (Vec::new(), id);
        }
        let flushes = &self.state.lock().flushes;
        let first = flushes.iter().position(|(known, _)| *known == id).map_or(0, |at| at + 1);
        let newer = flushes.range(first..).map(|(_, flush)| flush.clone());
        (newer.collect(), flushes.back().map_or(id, |(last, _)| *last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_backup::Cut;

    fn report(reader: u64, index: Option<u64>, lag_ms: u64) -> ProgressReport {
        let stored = index.map(|index| BTreeMap::from([(ShardId(0), index)]));
        ProgressReport { reader, stored, lag_ms: Some(lag_ms), ..ProgressReport::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn logs_are_kept_for_the_slowest_backup_until_it_leaves_or_falls_silent() {
        let readers = BackupReaders::default();
        readers.on_report(report(1, Some(9), 1_000));
        readers.on_report(report(2, Some(5), 7_000));
        assert_eq!([0, 1].map(|shard| readers.stored_index(ShardId(shard))), [Some(5), Some(0)]);
        readers.on_report(report(2, None, 7_000));
        assert_eq!(readers.stored_index(ShardId(0)), Some(9));
        assert_eq!(readers.lag_warning(), None);
        tokio::time::advance(SILENCE_MAX).await;
        assert!(readers.lag_warning().unwrap().ends_with("over 2 min old"));
        assert!(!readers.is_followed());
        assert_eq!(readers.lag(), Some(SILENCE_MAX + Duration::from_secs(1)));
        tokio::time::advance(LAG_MAX).await;
        assert_eq!(readers.lag(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flush_is_reported_at_once_and_only_once() {
        let (readers, began, patience) = (BackupReaders::default(), now(), Duration::from_secs(1));
        let flush = FlushCut::new(None, false, Cut { unix_ms: 1, shards: Vec::new() });
        let flushing = async { readers.on_flush(flush.clone()) };
        let ((found, id), ()) = tokio::join!(biased; readers.flushes_after(0, patience), flushing);
        assert_eq!((found, now()), (vec![flush], began));
        assert_eq!(readers.flushes_after(id, patience).await, (Vec::new(), id));
    }
}
