//! Decides which keys are hot, from the rates of the whole cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::hot_key_config::HotKeyConfig;
use raftcache_core::types::{Database, NodeId, ShardId};

use super::last_seconds::CountsByNode;
use super::load_report::{KeyAccess, KeyLoad, LoadReport, PERIODS, Subject};
use super::node_load::NodeActivity;
use super::sketch::RANKED_MAX;

/// Fewer samples may be chance.
const SAMPLES_MIN: u64 = 8;
/// Rows of the rankings that have no threshold.
const TOP_ROWS_MAX: usize = 16;
/// The part of the window that passes anyway: the averaged periods, the age of a peer's report, and the next update.
const LAG: Duration = Duration::from_secs(PERIODS as u64 + 2);

/// The cluster's load as one node sees it. Rates are per second, and each list has the busiest first.
#[derive(Clone, Debug, Default)]
pub struct HotView {
    pub requests: u64,
    /// The threshold in force.
    pub threshold: u64,
    pub hot: Vec<(Subject, KeyLoad)>,
    pub by_bytes: Vec<(Subject, KeyLoad)>,
    pub prefixes: Vec<(Subject, KeyLoad)>,
    pub shards: BTreeMap<ShardId, u64>,
    /// The requests of their clients are not counted.
    pub missing_nodes: Vec<NodeId>,
    /// Without the missing nodes.
    pub nodes: BTreeMap<NodeId, NodeActivity>,
    /// Up to four, the newest first. Each has all nodes.
    pub last_seconds: Vec<CountsByNode>,
}

/// The hot keys in stored form, for look-ups on the data path.
#[derive(Debug, Default)]
pub struct HotSet {
    pub config: HotKeyConfig,
    /// The threshold in force, in requests per second.
    pub threshold: u64,
    reads: BTreeSet<Bytes>,
    writes: BTreeSet<Bytes>,
}

impl HotSet {
    pub fn new(config: HotKeyConfig, reads: &[Bytes], writes: &[Bytes]) -> Self {
        let [reads, writes] = [reads, writes].map(|keys| keys.iter().cloned().collect());
        HotSet { config, threshold: config.threshold_requests_per_second.into(), reads, writes }
    }

    pub fn is_hot_for_reads(&self, key: &[u8]) -> bool {
        self.reads.contains(key)
    }

    pub fn is_hot_for_writes(&self, key: &[u8]) -> bool {
        self.writes.contains(key)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.is_hot_for_reads(key) || self.is_hot_for_writes(key)
    }

    pub fn is_empty(&self) -> bool {
        self.reads.is_empty() && self.writes.is_empty()
    }
}

impl HotView {
    pub(super) fn hot_set(&self, config: HotKeyConfig) -> HotSet {
        let stored =
            |key: &Subject| Some(Database::new(key.database)?.stored_key(key.name.clone().into()));
        let [reads, writes] = KeyAccess::ALL.map(|access| {
            let keys = self.hot.iter().map(|(key, _)| key);
            keys.filter(|key| key.access == access).filter_map(stored).collect()
        });
        HotSet { config, threshold: self.threshold, reads, writes }
    }
}

#[derive(Default)]
pub(super) struct HotList {
    /// When each listed key last reached the threshold.
    listed: BTreeMap<Subject, Instant>,
    /// The configured rate and share under which they were listed.
    thresholds: (u32, u32),
}

impl HotList {
    pub(super) fn update(
        &mut self,
        rates: &LoadReport,
        config: &HotKeyConfig,
        now: Instant,
    ) -> HotView {
        let thresholds @ (rate, percent) =
            (config.threshold_requests_per_second, config.threshold_percent);
        if std::mem::replace(&mut self.thresholds, thresholds) != thresholds {
            self.listed.clear();
        }
        let threshold = (rates.requests.saturating_mul(percent.into()) / 100).max(rate.into());
        let window = Duration::from_secs(config.detection_window_seconds.into());
        self.listed.retain(|_, reached| now - *reached + LAG < window);
        for (key, load) in &rates.rows {
            // At the lowest rates every request is a sample.
            let is_certain = load.samples >= SAMPLES_MIN.min(load.requests);
            if !key.is_prefix && load.requests >= threshold && is_certain {
                self.listed.insert(key.clone(), now);
            }
        }
        HotView {
            requests: rates.requests,
            threshold,
            hot: self.keep_busiest(rates),
            by_bytes: top(rates, false, |load| load.bytes),
            prefixes: top(rates, true, |load| load.requests),
            shards: rates.shards.clone(),
            ..HotView::default()
        }
    }

    /// Bounds the list (INV-8), and returns it.
    fn keep_busiest(&mut self, rates: &LoadReport) -> Vec<(Subject, KeyLoad)> {
        let row = |key: &Subject| (key.clone(), rates.rows.get(key).copied().unwrap_or_default());
        let mut rows: Vec<_> = self.listed.keys().map(row).collect();
        rows.sort_by_key(|(_, load)| Reverse(load.requests));
        let mut ranks = [0; 2];
        rows.retain(|(key, _)| {
            ranks[key.access as usize] += 1;
            let stays = ranks[key.access as usize] <= RANKED_MAX;
            if !stays {
                self.listed.remove(key);
            }
            stays
        });
        rows
    }
}

fn top(
    rates: &LoadReport,
    of_prefixes: bool,
    measure: fn(&KeyLoad) -> u64,
) -> Vec<(Subject, KeyLoad)> {
    let mut rows: Vec<_> = rates.rows.iter().collect();
    rows.retain(|(subject, load)| subject.is_prefix == of_prefixes && load.samples >= SAMPLES_MIN);
    rows.sort_by_key(|(_, load)| Reverse(measure(load)));
    rows.into_iter().take(TOP_ROWS_MAX).map(|(subject, load)| (subject.clone(), *load)).collect()
}
