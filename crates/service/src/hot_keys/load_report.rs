//! The load of the busiest keys and prefixes. Nodes exchange it in postcard, so its types are a wire format.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::ShardId;
use serde::{Deserialize, Serialize};

use super::last_seconds::RequestCounts;
use super::node_load::NodeActivity;

/// Rates are averages over this many periods.
pub(super) const PERIODS: usize = 3;
/// Bounds each of a report's two rankings, so that long keys do not fill the links between nodes.
const RANKING_BYTES_MAX: usize = 32 * 1024;
/// A row without its name.
const ROW_BYTES_MAX: usize = 40;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum KeyAccess {
    Read,
    Write,
}

impl KeyAccess {
    pub const ALL: [KeyAccess; 2] = [KeyAccess::Read, KeyAccess::Write];

    pub fn name(self) -> &'static str {
        match self {
            KeyAccess::Read => "read",
            KeyAccess::Write => "write",
        }
    }
}

/// The reads or the writes of one key or prefix.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Subject {
    pub access: KeyAccess,
    pub is_prefix: bool,
    pub database: u8,
    /// The key or prefix as the client wrote it.
    pub name: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct KeyLoad {
    /// The number of samples behind the two estimates.
    pub samples: u64,
    pub requests: u64,
    pub bytes: u64,
}

impl KeyLoad {
    pub(super) fn add(&mut self, other: KeyLoad) {
        self.samples = self.samples.saturating_add(other.samples);
        self.requests = self.requests.saturating_add(other.requests);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

/// Holds counts for one period, and rates per second after `RecentLoad::push`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct LoadReport {
    /// All operations, sampled or not.
    pub(super) requests: u64,
    pub(super) rows: BTreeMap<Subject, KeyLoad>,
    /// Operations, estimated from the samples.
    pub(super) shards: BTreeMap<ShardId, u64>,
}

impl LoadReport {
    pub(super) fn add(&mut self, other: &LoadReport) {
        self.requests = self.requests.saturating_add(other.requests);
        for (subject, load) in &other.rows {
            self.rows.entry(subject.clone()).or_default().add(*load);
        }
        for (shard, requests) in &other.shards {
            let sum = self.shards.entry(*shard).or_default();
            *sum = sum.saturating_add(*requests);
        }
    }

    pub(super) fn encode(&self, node: &NodeActivity) -> Bytes {
        let mut out = postcard::to_vec(self).expect("numbers and bytes can be encoded");
        node.encode(&mut out);
        out.into()
    }

    /// Appends to an encoded report. Nodes of 0.1.5 neither send nor read the totals.
    pub(super) fn with_totals(encoded: &[u8], totals: RequestCounts) -> Bytes {
        [encoded, &postcard::to_vec(&totals).expect("numbers can be encoded")[..]].concat().into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<(Self, NodeActivity, Option<RequestCounts>)> {
        let (report, rest) = postcard::take_from_bytes(bytes).ok()?;
        let (node, rest) = NodeActivity::decode(rest)?;
        let totals = if rest.is_empty() { None } else { Some(postcard::from_bytes(rest).ok()?) };
        Some((report, node, totals))
    }
}

/// A node's last periods, with their lengths.
#[derive(Default)]
pub(super) struct RecentLoad(VecDeque<(LoadReport, Duration)>);

impl RecentLoad {
    /// Adds the counts of a period, and returns the node's rates.
    pub(super) fn push(&mut self, counts: LoadReport, length: Duration) -> LoadReport {
        self.0.truncate(PERIODS - 1);
        self.0.push_front((counts, length));
        let (mut sum, mut span_ms) = (LoadReport::default(), 0);
        for (counts, length) in &self.0 {
            sum.add(counts);
            span_ms += millis(*length);
        }
        let rate = |count: u64| (count as f64 * 1e3 / span_ms.max(1) as f64).round() as u64;
        // Most rows are cold keys that were sampled once.
        let mut rest: Vec<_> = sum.rows.into_iter().filter(|(_, load)| load.samples > 1).collect();
        let mut rows = BTreeMap::new();
        for by_bytes in [false, true] {
            rest.sort_by_key(|(_, load)| {
                Reverse(if by_bytes { load.bytes } else { load.requests })
            });
            let mut size = 0;
            let fitting = rest.iter().take_while(|(subject, _)| {
                size += subject.name.len() + ROW_BYTES_MAX;
                size <= RANKING_BYTES_MAX
            });
            let fitting = fitting.count();
            rows.extend(rest.drain(..fitting));
        }
        for load in rows.values_mut() {
            (load.requests, load.bytes) = (rate(load.requests), rate(load.bytes));
        }
        sum.shards.values_mut().for_each(|requests| *requests = rate(*requests));
        LoadReport { requests: rate(sum.requests), rows, shards: sum.shards }
    }
}
