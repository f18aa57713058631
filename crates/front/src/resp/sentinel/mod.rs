//! Every node acts as a Redis Sentinel (<https://redis.io/docs/latest/develop/reference/sentinel-clients/>).
//!
//! Nodes send each other a report, and each chooses the master from the reports by the same rule. The choice needs no
//! consensus: every node serves every key, so two clients with different masters still see the same data.

mod monitor;
mod report;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::PeerRefusal;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::redis::sentinel_events::is_master_name;
use raftcache_core::types::NodeId;
use raftcache_core::types::limits::{SENTINEL_NAME_BYTES_MAX, SENTINEL_NAMES_MAX};
use serde::{Deserialize, Serialize};

pub use self::monitor::SentinelMonitor;
use self::report::Fitness;
pub(super) use self::report::SentinelReport;
use super::shared::Resp;

/// A node that has not repeated its report for this long is paused or cut off.
const REPORT_LASTS: Duration = Duration::from_secs(2);

/// The answers to Sentinel clients: section `sentinel`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SentinelOptions {
    /// The names that `SENTINEL MASTERS` lists. redis-py looks for its name there. The other subcommands take any name.
    /// Allowed: names with commas between them.
    pub master_names: String,
}

impl Default for SentinelOptions {
    fn default() -> Self {
        SentinelOptions { master_names: "mymaster".to_owned() }
    }
}

/// One node's view. Its locks are parking_lot's: held briefly, never across an await.
#[derive(Debug, Default)]
pub struct Sentinel {
    pub(super) listed_names: Vec<Bytes>,
    /// The other names that clients have asked for, the latest last.
    asked_names: Mutex<VecDeque<Bytes>>,
    /// This node's own is among them.
    reports: Mutex<BTreeMap<NodeId, (SentinelReport, Instant)>>,
    /// Host and port of the last announced master, and of those that clients were given since.
    named_masters: Mutex<BTreeSet<String>>,
    /// A client has sent `SENTINEL` to some node.
    is_used: AtomicBool,
    /// The members that this node has chosen as master while `is_used`. A client may stay with any of them.
    chosen_nodes: Mutex<BTreeSet<NodeId>>,
    /// Some node has chosen this one, so Sentinel clients may be connected.
    was_master: AtomicBool,
}

impl Sentinel {
    pub fn new(options: &SentinelOptions) -> Self {
        let names = options.master_names.split(',').map(str::trim).filter(|name| !name.is_empty());
        let listed_names = names.map(|name| Bytes::from(name.to_owned())).collect();
        Sentinel { listed_names, ..Sentinel::default() }
    }

    /// Serves a peer's `FrameKind::Sentinel`.
    ///
    /// # Errors
    /// The frame is malformed.
    pub fn receive(&self, from: NodeId, frame: &[u8]) -> Result<Bytes, PeerRefusal> {
        let malformed = || PeerRefusal("malformed Sentinel report".to_owned());
        self.record(from, SentinelReport::decode(frame).ok_or_else(malformed)?);
        Ok(Bytes::new())
    }

    fn record(&self, node: NodeId, report: SentinelReport) {
        self.is_used.fetch_or(report.is_used, Ordering::Relaxed);
        self.was_master.fetch_or(report.has_named_receiver, Ordering::Relaxed);
        self.reports.lock().insert(node, (report, now()));
    }

    /// This node's report as `receiver` gets it.
    fn report_for(&self, receiver: NodeId, report: &SentinelReport) -> SentinelReport {
        let has_named_receiver = self.chosen_nodes.lock().contains(&receiver);
        SentinelReport { has_named_receiver, ..report.clone() }
    }

    /// Remembers the name in a client's command and the master in its reply, for `+switch-master`.
    pub(super) fn on_command(
        &self,
        name: Option<&Bytes>,
        master: Option<(NodeId, &SentinelReport)>,
    ) {
        if let Some((node, report)) = master {
            self.chosen_nodes.lock().insert(node);
            self.named_masters.lock().insert(report.host_and_port());
        }
        self.is_used.store(true, Ordering::Relaxed);
        let Some(name) = name.filter(|name| is_master_name(name)) else { return };
        if name.len() > SENTINEL_NAME_BYTES_MAX || self.listed_names.contains(name) {
            return;
        }
        let mut names = self.asked_names.lock();
        names.retain(|other| other != name);
        if names.len() == SENTINEL_NAMES_MAX {
            names.pop_front();
        }
        names.push_back(Bytes::copy_from_slice(name));
    }
}

/// The reports of this node and of the members that it hears from.
pub(super) fn live_reports(resp: &Resp) -> BTreeMap<NodeId, SentinelReport> {
    let table = resp.front.table();
    let mut reports = resp.sentinel.reports.lock();
    reports.retain(|node, (_, at)| *node == resp.node || now() < *at + REPORT_LASTS);
    let is_live =
        |node: NodeId| table.nodes.contains_key(&node) && resp.front.service.is_connected(node);
    let live = reports.iter().filter(|(node, _)| is_live(**node));
    live.map(|(node, (report, _))| (*node, report.clone())).collect()
}

/// The master that node `own` names. Without a quorum it names none, so that its clients ask another node.
///
/// Preferred leaders count, not current ones: many clients reconnect at each switch, and elections should cause none.
pub(super) fn choose_master(
    own: NodeId,
    reports: &BTreeMap<NodeId, SentinelReport>,
    table: &RoutingTable,
) -> Option<NodeId> {
    if reports.get(&own)?.fitness == Fitness::NoQuorum {
        return None;
    }
    reports.keys().copied().max_by_key(|node| {
        let leaders =
            table.active_shards().filter_map(|shard| table.shards[&shard].replicas.first());
        let led = leaders.filter(|leader| leader.node == *node).count();
        let stays = !table.draining.contains(node) && !table.maintenance.contains(node);
        (reports[node].fitness, stays, led, Reverse(*node))
    })
}

#[cfg(test)]
mod tests {
    use super::Fitness::{NoQuorum, NotReady, Ready};
    use super::*;

    #[test]
    fn the_master_is_the_fittest_node_that_stays() {
        let master = |all: [Fitness; 3], draining: &[u64]| {
            let report = |fitness| SentinelReport {
                fitness,
                is_used: true,
                has_named_receiver: false,
                host: String::new(),
                port: 1,
            };
            let reports = (1..).map(NodeId).zip(all.map(report)).collect();
            let draining = draining.iter().copied().map(NodeId).collect();
            let table = RoutingTable { draining, ..RoutingTable::default() };
            choose_master(NodeId(3), &reports, &table).map(|node| node.0)
        };
        assert_eq!(master([Ready; 3], &[]), Some(1));
        assert_eq!(master([Ready; 3], &[1]), Some(2));
        assert_eq!(master([NoQuorum, NotReady, Ready], &[3]), Some(3));
        assert_eq!(master([NoQuorum, NotReady, NotReady], &[]), Some(2));
        assert_eq!(master([Ready, Ready, NoQuorum], &[]), None);
    }

    #[test]
    fn only_the_latest_names_are_kept() {
        let sentinel = Sentinel::new(&SentinelOptions { master_names: "a, b,".to_owned() });
        assert_eq!(sentinel.listed_names, ["a", "b"]);
        let others = ["a".to_owned(), "7".to_owned(), "x".repeat(SENTINEL_NAME_BYTES_MAX + 1)];
        for name in (0..=SENTINEL_NAMES_MAX).map(|n| n.to_string()).chain(others) {
            sentinel.on_command(Some(&Bytes::from(name)), None);
        }
        let names = sentinel.asked_names.lock();
        assert_eq!(names.len(), SENTINEL_NAMES_MAX);
        assert_eq!(names[0], "1");
    }

    #[test]
    fn only_a_node_that_was_named_expects_sentinel_clients() {
        let (asked, host) = (Sentinel::default(), String::new());
        let report = SentinelReport {
            fitness: Ready,
            is_used: true,
            has_named_receiver: false,
            host,
            port: 1,
        };
        asked.on_command(None, Some((NodeId(2), &report)));
        for (node, was_master) in [(2, true), (3, false)] {
            let peer = Sentinel::default();
            peer.receive(NodeId(1), &asked.report_for(NodeId(node), &report).encode()).unwrap();
            peer.receive(NodeId(4), &report.encode()).unwrap();
            assert!(peer.is_used.load(Ordering::Relaxed));
            assert_eq!(peer.was_master.load(Ordering::Relaxed), was_master, "node {node}");
        }
    }
}
