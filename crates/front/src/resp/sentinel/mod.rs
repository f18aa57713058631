//! Every node acts as a Redis Sentinel (<https://redis.io/docs/latest/develop/reference/sentinel-clients/>).
//!
//! Nodes send each other a report, and each chooses the master from the reports by the same rule. The choice needs no
//! consensus: every node serves every key, so two clients with different masters still see the same data.
//!
//! `monitor.rs` sends the reports of `report.rs`. The plain port answers from them directly. For the Sentinel port,
//! `view.rs` turns them into a master with replicas, `events.rs` describes each change, and `announcer.rs` hands both to
//! the connections through `port_state.rs`.

pub(super) mod address_names;
mod announcer;
mod events;
mod monitor;
mod options;
mod port_state;
mod report;
pub(super) mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::PeerRefusal;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::redis::sentinel_events::is_master_name;
use raftcache_core::types::NodeId;
use raftcache_core::types::limits::{SENTINEL_NAME_BYTES_MAX, SENTINEL_NAMES_MAX};

pub(super) use self::events::{SentinelChange, SentinelEvent};
pub use self::monitor::SentinelMonitor;
pub use self::options::SentinelOptions;
use self::port_state::SentinelPortState;
use self::report::{Fitness, best_node};
pub(super) use self::report::{HostPort, SentinelReport};
use self::view::Reports;
use super::shared::Resp;

/// A node that has not repeated its report for this long is paused or cut off.
const REPORT_LASTS: Duration = Duration::from_secs(2);

/// One node's view. Its locks are parking_lot's: held briefly, never across an await.
#[derive(Debug, Default)]
pub struct Sentinel {
    pub(super) listed_names: Vec<Bytes>,
    /// The other names that clients have asked the plain port for, the latest last.
    asked_names: Mutex<VecDeque<Bytes>>,
    /// This node's own is among them.
    reports: Mutex<Reports>,
    /// Host and port of the last announced master, and of those that clients were given since.
    named_masters: Mutex<BTreeSet<String>>,
    /// A client has sent `SENTINEL` to some node.
    is_used: AtomicBool,
    /// The members that this node has chosen as master while `is_used`. A client may stay with any of them.
    chosen_nodes: Mutex<BTreeSet<NodeId>>,
    /// Some node has chosen this one, so Sentinel clients may be connected.
    was_master: AtomicBool,
    /// The master of the Sentinel port if the cluster has one, and otherwise of the plain port.
    master: Mutex<Option<NodeId>>,
    /// Clients may be sent to `master`: by a Sentinel, or by a load balancer that checks this node.
    is_followed: AtomicBool,
    /// This node is much slower than its peers (docs/adr/0004-reads-and-elections.md).
    is_slow: AtomicBool,
    pub(super) port: SentinelPortState,
}

impl Sentinel {
    pub fn new(options: &SentinelOptions) -> Self {
        // No name has a space (`is_master_name`), but one may have a semicolon.
        let names = options.master_names.split(',').flat_map(str::split_whitespace);
        let listed_names = names.map(|name| Bytes::from(name.to_owned())).collect();
        Sentinel { listed_names, ..Sentinel::default() }
    }

    /// The master, if clients may be sent to it. Leaders that stand in for others then move there.
    pub fn followed_master(&self) -> Option<NodeId> {
        let master = *self.master.lock();
        master.filter(|_| self.is_followed.load(Ordering::Relaxed))
    }

    /// A slow node leaves the role of master to a ready one, as it does with its leaderships.
    pub fn set_slow(&self, is_slow: bool) {
        if self.is_slow.swap(is_slow, Ordering::Relaxed) != is_slow {
            self.port.changed.notify_one();
        }
    }

    fn is_slow(&self) -> bool {
        self.is_slow.load(Ordering::Relaxed)
    }

    /// Whether this node, `own`, is slow, and every Sentinel names another master.
    pub(in crate::resp) fn is_slow_replica(&self, own: NodeId) -> bool {
        self.is_slow() && {
            let view = self.port.view();
            view.master().is_some() && !view.has_master_role(own)
        }
    }

    /// The master, for a load balancer. Anybody may ask, so this causes none of the closing that Sentinel clients need.
    pub fn on_master_check(&self) -> Option<NodeId> {
        self.is_followed.store(true, Ordering::Relaxed);
        *self.master.lock()
    }

    /// Publishes the choice of the Sentinel port if this node `has_view`, and otherwise `of_plain_port`.
    fn set_master(&self, has_view: bool, of_plain_port: Option<NodeId>) {
        let view = self.port.view();
        let master = if has_view { view.master().map(|master| master.id) } else { of_plain_port };
        *self.master.lock() = master;
        let has_clients = has_view || self.is_used.load(Ordering::Relaxed);
        self.is_followed.fetch_or(has_clients, Ordering::Relaxed);
    }

    /// Serves a peer's `FrameKind::Sentinel`.
    ///
    /// # Errors
    /// The frame is malformed.
    pub fn receive(&self, from: NodeId, frame: &[u8]) -> Result<Bytes, PeerRefusal> {
        let malformed = || PeerRefusal("malformed Sentinel report".to_owned());
        let report = SentinelReport::decode(frame).ok_or_else(malformed)?;
        for name in report.details.iter().flat_map(|details| &details.names) {
            self.port.learn_name(name);
        }
        let is_news = report.details.is_some()
            && self.reports.lock().get(&from).is_none_or(|(last, _)| *last != report);
        self.record(from, report);
        if is_news {
            self.port.changed.notify_one();
        }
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

/// The master that the plain port of `own` names. Without a quorum it names none, so that its clients ask another node.
pub(super) fn choose_master(
    own: NodeId,
    reports: &BTreeMap<NodeId, SentinelReport>,
    table: &RoutingTable,
) -> Option<NodeId> {
    if reports.get(&own)?.fitness == Fitness::NoQuorum {
        return None;
    }
    best_node(reports.iter().map(|(node, report)| (*node, report.fitness, report.master())), table)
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
                details: None,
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
        let sentinel = Sentinel::new(&SentinelOptions {
            master_names: "a, b c,".to_owned(),
            ..SentinelOptions::default()
        });
        assert_eq!(sentinel.listed_names, ["a", "b", "c"]);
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
            details: None,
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
