//! The cluster as one master with replicas and Sentinels, and the rule by which the master changes.
//!
//! Each node reports a *candidate*: the best node that it hears. It names the candidate as master once a majority reports
//! the same one. So a node that is being cut off does not call clients to itself.

use std::collections::BTreeMap;
use std::time::Duration;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::NodeId;

use super::report::{Fitness, HostPort, ReportDetails, SentinelReport, best_node};

/// A node that has missed four reports is down.
pub(in crate::resp) const DOWN_AFTER: Duration = Duration::from_secs(1);
/// A candidate becomes master after this long without agreement too.
pub(in crate::resp) const AGREEMENT_WAIT: Duration = Duration::from_secs(2);
/// A master that is up stays this long, because nodes become ready one after the other.
const HAND_OVER_WAIT: Duration = Duration::from_millis(500);
/// A node that hears a majority waits this long for an election. Some clients never return to a Sentinel that failed.
const ELECTION_WAIT: Duration = Duration::from_secs(5);
/// After a start, the node that should lead most shards has this long to become ready. A master lasts, so the first one
/// must not be the node that happens to be ready first.
const START_WAIT: Duration = Duration::from_secs(3);

/// A node's last report, with the time of its arrival.
pub(super) type Reports = BTreeMap<NodeId, (SentinelReport, Instant)>;

#[derive(Clone, Debug)]
pub(in crate::resp) struct MonitoredNode {
    pub(in crate::resp) id: NodeId,
    pub(in crate::resp) report: SentinelReport,
    pub(in crate::resp) heard_at: Instant,
    pub(in crate::resp) role_since: Instant,
    pub(in crate::resp) down_since: Option<Instant>,
    pub(in crate::resp) is_connected: bool,
    /// It was replaced as master, and has been down since.
    pub(super) is_failed_master: bool,
}

impl MonitoredNode {
    pub(in crate::resp) fn is_up(&self) -> bool {
        self.down_since.is_none()
    }

    fn is_heard(&self, at: Instant) -> bool {
        let lasts = if self.report.is_frequent() { DOWN_AFTER } else { 2 * DOWN_AFTER };
        self.is_connected && at < self.heard_at + lasts
    }

    fn details(&self) -> Option<&ReportDetails> {
        self.report.details.as_ref()
    }

    /// Only `listen.resp_sentinel` can have the role of a replica.
    pub(in crate::resp) fn has_data_port(&self) -> bool {
        self.details().is_some_and(|details| details.data_address.is_some())
    }

    /// Where Sentinel clients send their commands.
    pub(in crate::resp) fn address(&self) -> HostPort {
        let own = self.details().and_then(|details| details.data_address.clone());
        own.unwrap_or_else(|| (self.report.host.clone(), self.report.port))
    }

    /// The name that Sentinel gives a replica.
    pub(in crate::resp) fn replica_name(&self) -> String {
        match self.address() {
            (host, port) if host.contains(':') => format!("[{host}]:{port}"),
            (host, port) => format!("{host}:{port}"),
        }
    }

    pub(in crate::resp) fn sentinel_address(&self) -> Option<&HostPort> {
        self.details()?.sentinel_address.as_ref()
    }

    /// Empty if it is unknown.
    pub(in crate::resp) fn run_id(&self) -> &str {
        self.details().map_or("", |details| &details.run_id)
    }
}

/// The id of a node's Sentinel, which a restart keeps.
pub(in crate::resp) fn sentinel_id(node: NodeId) -> String {
    format!("{:040x}", node.0)
}

#[derive(Clone, Debug, Default)]
pub(in crate::resp) struct SentinelView {
    /// The members that this node has heard since its start, and itself. Invariant: the master is among them.
    pub(in crate::resp) nodes: BTreeMap<NodeId, MonitoredNode>,
    /// A majority of all members.
    pub(in crate::resp) quorum: usize,
    /// Grows with each change of master. 0 until there has been one.
    pub(in crate::resp) epoch: u64,
    master: Option<NodeId>,
    /// With the time since when it has been the best.
    candidate: Option<(NodeId, Instant)>,
    /// The end of `START_WAIT`, once the shards are placed.
    start_ends: Option<Instant>,
    no_quorum_since: Option<Instant>,
    decided_at: Option<Instant>,
    /// When this process last continued after a stall. The others' silence until then proves nothing.
    resumed_at: Option<Instant>,
    /// This node had a master, and has lost its quorum.
    pub(in crate::resp) is_cut_off: bool,
    /// Late reports cannot explain `is_cut_off`: the peer connections are down too, or no election has helped.
    pub(in crate::resp) is_cut_off_confirmed: bool,
}

impl SentinelView {
    pub(in crate::resp) fn master(&self) -> Option<&MonitoredNode> {
        self.nodes.get(&self.master?)
    }

    pub(super) fn candidate(&self) -> Option<NodeId> {
        self.candidate.map(|(node, _)| node)
    }

    /// A candidate has the role already, because another node may name it first.
    pub(in crate::resp) fn has_master_role(&self, own: NodeId) -> bool {
        let mut reported = self.up().filter_map(MonitoredNode::details);
        [self.master, self.candidate()].contains(&Some(own))
            || reported.any(|details| details.master == Some(own))
    }

    /// Whether a Sentinel still names the stopping node `own`, although another node is ready.
    pub(super) fn awaits_successor(&self, own: NodeId) -> bool {
        self.has_master_role(own)
            && self.up().any(|node| node.id != own && node.report.fitness == Fitness::Ready)
    }

    pub(in crate::resp) fn up(&self) -> impl Iterator<Item = &MonitoredNode> {
        self.nodes.values().filter(|node| node.is_up())
    }

    /// Also those that are down.
    pub(in crate::resp) fn replicas(&self) -> impl Iterator<Item = &MonitoredNode> {
        self.nodes.values().filter(|node| Some(node.id) != self.master && node.has_data_port())
    }

    /// Also those that are down.
    pub(in crate::resp) fn other_sentinels(
        &self,
        own: NodeId,
    ) -> impl Iterator<Item = (&MonitoredNode, &HostPort)> {
        let others = self.nodes.values().filter(move |node| node.id != own);
        others.filter_map(|node| Some((node, node.sentinel_address()?)))
    }

    /// Notes which members are up.
    pub(super) fn observe(
        &mut self,
        reports: Reports,
        table: &RoutingTable,
        is_connected: impl Fn(NodeId) -> bool,
        at: Instant,
    ) {
        for (id, (report, heard_at)) in reports {
            let known = self.nodes.get(&id);
            let node = MonitoredNode {
                id,
                report,
                heard_at,
                role_since: known.map_or(at, |node| node.role_since),
                down_since: known.and_then(|node| node.down_since),
                is_connected: true,
                is_failed_master: known.is_some_and(|node| node.is_failed_master),
            };
            self.nodes.insert(id, node);
        }
        self.nodes.retain(|id, _| table.nodes.contains_key(id) || Some(*id) == self.master);
        self.quorum = table.nodes.len() / 2 + 1;
        for node in self.nodes.values_mut() {
            node.is_connected = table.nodes.contains_key(&node.id) && is_connected(node.id);
            let is_down =
                !node.is_heard(at) || node.details().is_some_and(|details| details.is_cut_off);
            node.down_since = is_down.then_some(node.down_since.unwrap_or(at));
            node.is_failed_master &= is_down;
        }
    }

    /// Chooses the candidate and the master of node `own`.
    pub(super) fn decide(&mut self, own: NodeId, table: &RoutingTable, at: Instant) {
        let has_quorum =
            self.nodes.get(&own).is_some_and(|node| node.report.fitness != Fitness::NoQuorum);
        self.no_quorum_since = (!has_quorum).then_some(self.no_quorum_since.unwrap_or(at));
        let is_minority = self.up().count() < self.quorum;
        if self.decided_at.replace(at).is_none_or(|last| at >= last + DOWN_AFTER * 3 / 4) {
            self.resumed_at = Some(at);
        }
        // After a stall of this process, the reports and Raft's quorum are both out of date.
        let has_listened = self.resumed_at.is_some_and(|since| at >= since + DOWN_AFTER);
        let is_overdue = self.no_quorum_since.is_some_and(|since| at >= since + ELECTION_WAIT);
        let is_lost = is_overdue || (!has_quorum && is_minority);
        if (is_lost && (has_listened || self.master.is_none()))
            || (self.is_isolated(table, at) && (has_listened || self.is_cut_off))
        {
            (self.master, self.candidate, self.is_cut_off) = (None, None, self.epoch > 0);
            let connected = self.nodes.values().filter(|node| node.is_connected).count();
            self.is_cut_off_confirmed =
                self.is_cut_off && has_listened && (is_overdue || connected < self.quorum);
            return;
        }
        (self.is_cut_off, self.is_cut_off_confirmed) = (false, false);
        let best = self.choose_candidate(own, table, at);
        if best != self.candidate() {
            self.candidate = best.map(|node| (node, at));
        }
        if let Some((candidate, since)) = self.candidate
            && self.master != Some(candidate)
            && self.may_switch(own, candidate, at - since)
        {
            for node in self.nodes.values_mut() {
                if node.id == candidate || Some(node.id) == self.master {
                    (node.role_since, node.is_failed_master) = (at, !node.is_up());
                }
            }
            (self.master, self.epoch) = (Some(candidate), self.epoch.saturating_add(1));
        }
        let reported = self.up().filter_map(MonitoredNode::details);
        let agreeing = reported.filter(|it| it.master.is_some() && it.master == self.master);
        self.epoch = agreeing.map(|details| details.epoch).fold(self.epoch, u64::max);
    }

    fn choose_candidate(
        &mut self,
        own: NodeId,
        table: &RoutingTable,
        at: Instant,
    ) -> Option<NodeId> {
        // Until the shards are placed, no node serves, and nobody knows which one will lead.
        if table.slots.is_empty() {
            return None;
        }
        let named =
            |node: &MonitoredNode| if node.id == own { self.master } else { node.report.master() };
        let nodes = Vec::from_iter(self.up().map(|it| (it.id, it.report.fitness, named(it))));
        let is_starting = at < *self.start_ends.get_or_insert(at + START_WAIT);
        if is_starting {
            let leading =
                best_node(table.nodes.keys().map(|id| (*id, Fitness::Ready, None)), table);
            let heard = nodes.iter().find(|(id, ..)| Some(*id) == leading);
            let is_ready = heard.is_some_and(|(_, fitness, _)| *fitness == Fitness::Ready);
            let first = heard.map(|(id, ..)| *id);
            if !is_ready && nodes.iter().all(|(.., master)| master.is_none() || *master == first) {
                return first;
            }
            self.start_ends = Some(at);
        }
        best_node(nodes.into_iter(), table)
    }

    /// Whether this node hears no majority of the members, nor of any shard. Raft notices that up to a second later, and
    /// then fails the waiting commands, which no client retries at another node.
    fn is_isolated(&self, table: &RoutingTable, at: Instant) -> bool {
        // A node that is cut off counts too. Otherwise such nodes would wait for each other for ever.
        let hears = |id: NodeId| self.nodes.get(&id).is_some_and(|node| node.is_heard(at));
        let mut shards = table.active_shards().map(|shard| &table.shards[&shard].replicas);
        self.nodes.values().filter(|node| node.is_heard(at)).count() < self.quorum
            && shards.all(|all| 2 * all.iter().filter(|it| hears(it.node)).count() <= all.len())
    }

    fn may_switch(&self, own: NodeId, candidate: NodeId, waited: Duration) -> bool {
        // A node that keeps no view reports no candidate.
        let agrees = |node: &MonitoredNode| {
            node.id == own || node.details().is_none_or(|it| it.candidate == Some(candidate))
        };
        let is_agreed = agrees(&self.nodes[&candidate])
            && self.up().filter(|node| agrees(node)).count() >= self.quorum;
        let is_due = waited >= HAND_OVER_WAIT || !self.master().is_some_and(MonitoredNode::is_up);
        // A minority of the nodes may have all shards, but more likely it is about to lose its quorum.
        let wait = if self.up().count() < self.quorum { ELECTION_WAIT } else { AGREEMENT_WAIT };
        (is_agreed && is_due) || waited >= wait
    }
}

#[cfg(test)]
mod tests;
