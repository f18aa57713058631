//! The counters of all nodes over the last hour, for the console's charts.

use std::collections::VecDeque;

use parking_lot::Mutex;
use raftcache_core::types::NodeId;
use serde::{Deserialize, Serialize};

use super::node_counters::NodeCounters;

const HISTORY_MS: u64 = 3_600_000;
/// Holds whatever the clock does. An hour of eight nodes has 2,888 readings, and larger clusters are sampled less often.
const READINGS_MAX: usize = 3_500;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeReading {
    pub node: NodeId,
    pub counters: NodeCounters,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterSample {
    pub time_unix_ms: u64,
    /// Logical bytes of one copy of all shards; `None` if a shard's leader did not answer.
    pub cache_bytes: Option<u64>,
    /// The nodes that answered.
    pub nodes: Vec<NodeReading>,
}

/// The history as it is sent to a peer or a browser.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HistoryPage {
    /// The sender's clock, by which the receiver converts the samples' times to its own.
    pub time_unix_ms: u64,
    pub samples: Vec<ClusterSample>,
}

/// Invariant: oldest first. parking_lot: never held across an await.
#[derive(Debug, Default)]
pub struct CounterHistory(Mutex<VecDeque<ClusterSample>>);

impl CounterHistory {
    pub fn push(&self, sample: ClusterSample) {
        let (mut samples, now_ms) = (self.0.lock(), sample.time_unix_ms);
        samples.push_back(sample);
        trim(&mut samples, now_ms);
    }

    /// Takes a peer's samples of the time before this node's first.
    pub fn prepend(&self, page: HistoryPage, now_ms: u64) {
        let mut samples = self.0.lock();
        for sample in page.samples.into_iter().rev() {
            let age_ms = page.time_unix_ms.saturating_sub(sample.time_unix_ms);
            let time_unix_ms = now_ms.saturating_sub(age_ms);
            if samples.front().is_none_or(|first| time_unix_ms < first.time_unix_ms) {
                samples.push_front(ClusterSample { time_unix_ms, ..sample });
            }
        }
        trim(&mut samples, now_ms);
    }

    pub fn page(&self, now_ms: u64) -> HistoryPage {
        HistoryPage { time_unix_ms: now_ms, samples: self.0.lock().iter().cloned().collect() }
    }
}

/// Also drops samples of the future, after the clock was set back.
fn trim(samples: &mut VecDeque<ClusterSample>, now_ms: u64) {
    let hour = now_ms.saturating_sub(HISTORY_MS)..=now_ms;
    samples.retain(|sample| hour.contains(&sample.time_unix_ms));
    while samples.iter().map(|sample| sample.nodes.len().max(1)).sum::<usize>() > READINGS_MAX {
        samples.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sampled(nodes: usize, times_s: impl IntoIterator<Item = u64>) -> CounterHistory {
        let history = CounterHistory::default();
        let reading = NodeReading { node: NodeId(1), counters: NodeCounters::default() };
        for time_s in times_s {
            let nodes = vec![reading.clone(); nodes];
            history.push(ClusterSample { time_unix_ms: time_s * 1000, cache_bytes: None, nodes });
        }
        history
    }

    fn times_s(history: &CounterHistory) -> Vec<u64> {
        history.page(0).samples.iter().map(|sample| sample.time_unix_ms / 1000).collect()
    }

    #[test]
    fn an_hour_is_kept_and_no_clock_breaks_the_order_or_the_bound() {
        let kept = times_s(&sampled(8, (0..=7200).step_by(10)));
        assert_eq!(kept, Vec::from_iter((3600..=7200).step_by(10)));
        assert_eq!(times_s(&sampled(1, [10, 20, 30, 15])), [10, 15]);
        assert_eq!(times_s(&sampled(100, [7; 99])).len(), READINGS_MAX / 100);
    }

    #[test]
    fn a_peer_with_another_clock_fills_the_time_before_the_start() {
        let history = sampled(1, [95]);
        history.prepend(sampled(1, [9_080, 9_090, 9_100]).page(9_100_000), 100_000);
        assert_eq!(times_s(&history), [80, 90, 95]);
    }
}
