//! A node's view of the backups that follow its cluster. It is kept in memory only: each backup reports every second.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_core::types::{RoutingEpoch, ShardId};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::cut::{Cut, FlushCut, ShardLog};
use crate::runtime::clock::{Instant, now};

/// The logs are kept this long for a backup that is silent, so that it can restart.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// The most bytes of all its logs that a node keeps for backups.
pub const UNSTORED_BYTES_MAX: u64 = 256 << 20;
/// A replica tells its unstored bytes each second. After this time it has left the node.
const UNSTORED_AGE_MAX: Duration = Duration::from_secs(10);
/// Enough for `SILENCE_MAX`, also if another backup asks for cuts meanwhile.
const KEPT_CUTS_MAX: usize = 256;
/// The shards in all cuts of one page, which is then below 2 MiB.
const PAGE_SHARDS_MAX: usize = 16 * 1024;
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
    /// The time of the last cut in this node's previous answers.
    #[serde(default)]
    pub last_cut_ms: u64,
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
    /// The cuts that this node has taken since the report's `last_cut_ms`.
    #[serde(default)]
    pub cuts: Vec<Cut>,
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
    reported: Notify,
}

#[derive(Debug)]
struct BackupReader {
    heard: Instant,
    stored: BTreeMap<ShardId, u64>,
    /// It needs more than `UNSTORED_BYTES_MAX`, so nothing is kept for it until it has stored more.
    is_overrun: bool,
}

impl BackupReader {
    fn keeps_logs(&self) -> bool {
        !self.is_overrun && self.heard.elapsed() < SILENCE_MAX
    }
}

#[derive(Debug, Default)]
struct ReadersState {
    readers: BTreeMap<u64, BackupReader>,
    /// The bytes that each replica keeps for them, and when it said so.
    unstored: BTreeMap<ShardId, (u64, Instant)>,
    /// Oldest first.
    cuts: VecDeque<Cut>,
    /// The least lag that was reported, and when.
    lag: Option<(Duration, Instant)>,
    /// Each with a random id, oldest first.
    flushes: VecDeque<(u64, FlushCut)>,
}

impl BackupReaders {
    pub fn on_report(&self, report: ProgressReport) {
        let (mut state, at) = (self.state.lock(), now());
        let readers = &mut state.readers;
        readers.retain(|_, reader| at - reader.heard < SILENCE_MAX);
        let before = readers.remove(&report.reader);
        if let Some(stored) = report.stored {
            let is_overrun = before.is_some_and(|it| it.is_overrun && it.stored == stored);
            readers.insert(report.reader, BackupReader { heard: at, stored, is_overrun });
            self.reported.notify_waiters();
        }
        let stalest = readers.iter().min_by_key(|(_, reader)| reader.heard).map(|(id, _)| *id);
        if let Some(id) = stalest.filter(|_| readers.len() > READERS_MAX) {
            readers.remove(&id);
        }
        if let Some(lag) = report.lag_ms.map(Duration::from_millis)
            && state.lag.is_none_or(|(least, heard)| lag < least.saturating_add(at - heard))
        {
            state.lag = Some((lag, at));
        }
    }

    /// The last index of the shard that all backups have stored. `None` if its log is kept for none.
    pub fn stored_index(&self, shard: ShardId) -> Option<u64> {
        let state = self.state.lock();
        let readers = state.readers.values().filter(|reader| reader.keeps_logs());
        readers.map(|reader| reader.stored.get(&shard).copied().unwrap_or(0)).min()
    }

    /// Counts the bytes of a log after `stored_index`. If all logs together exceed the limit, the slowest backup loses its
    /// entries in all of them, because one gap needs a new base anyway.
    pub fn on_unstored(&self, shard: ShardId, bytes: u64) {
        let state = &mut *self.state.lock();
        state.unstored.retain(|_, (_, at)| at.elapsed() < UNSTORED_AGE_MAX);
        state.unstored.insert(shard, (bytes, now()));
        if state.unstored.values().map(|(bytes, _)| bytes).sum::<u64>() <= UNSTORED_BYTES_MAX {
            return;
        }
        state.unstored.clear();
        let readers = state.readers.values_mut().filter(|reader| reader.keeps_logs());
        let progress = |reader: &&mut BackupReader| {
            reader.stored.values().copied().map(u128::from).sum::<u128>()
        };
        if let Some(slowest) = readers.min_by_key(progress) {
            slowest.is_overrun = true;
        }
    }

    pub fn is_followed(&self) -> bool {
        self.state.lock().readers.values().any(|reader| reader.heard.elapsed() < SILENCE_MAX)
    }

    pub async fn wait_until_followed(&self) {
        loop {
            let reported = self.reported.notified();
            if self.is_followed() {
                return;
            }
            reported.await;
        }
    }

    /// Keeps a cut for a backup that is away, or that is killed before it has stored it.
    pub fn keep_cut(&self, cut: Cut) {
        let cuts = &mut self.state.lock().cuts;
        // The clock may have gone back.
        cuts.retain(|older| older.unix_ms < cut.unix_ms);
        if cuts.len() == KEPT_CUTS_MAX {
            cuts.pop_front();
        }
        cuts.push_back(cut);
    }

    /// The first of the kept cuts after a time.
    pub fn cuts_after(&self, unix_ms: u64) -> Vec<Cut> {
        let (state, mut shards) = (self.state.lock(), 0);
        let newer = state.cuts.iter().filter(|cut| cut.unix_ms > unix_ms).take_while(|cut| {
            shards += cut.shards.len();
            shards <= PAGE_SHARDS_MAX
        });
        newer.cloned().collect()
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
    async fn the_logs_share_one_limit_which_only_the_slowest_backup_overruns() {
        let (readers, half) = (BackupReaders::default(), UNSTORED_BYTES_MAX / 2);
        readers.on_report(report(1, Some(9), 0));
        readers.on_report(report(2, Some(5), 0));
        readers.on_unstored(ShardId(7), half);
        tokio::time::advance(UNSTORED_AGE_MAX).await;
        [0, 1, 1].into_iter().for_each(|shard| readers.on_unstored(ShardId(shard), half));
        assert_eq!(readers.stored_index(ShardId(0)), Some(5));
        readers.on_unstored(ShardId(2), 1);
        for (index, kept_after) in [(5, 9), (6, 6)] {
            readers.on_report(report(2, Some(index), 0));
            assert_eq!(readers.stored_index(ShardId(0)), Some(kept_after));
        }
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
