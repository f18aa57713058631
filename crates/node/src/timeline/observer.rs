//! Turns this node's view into events. Many nodes see the same change, so each rule names the node that records it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raftcache_base::metrics::event_log::{ClusterEvent, ClusterEventKind};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::ids::names;
use raftcache_core::types::{GroupId, NodeId};
use raftcache_raft::election::quorum::QuorumState;
use raftcache_raft::replica::Leader;

use super::{peers, table_events};
use crate::host::Host;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn record(host: &Host, kind: ClusterEventKind, message: &str) {
    host.metrics.events.record(ClusterEvent::new(kind, message, host.clock.wall_ms()));
}

pub(super) async fn run(host: &Host) {
    let Some(mut tables) = host.table.get().cloned() else { return };
    let mut seen = LastSeen::default();
    while !matches!(tokio::time::timeout(POLL_INTERVAL, tables.changed()).await, Ok(Err(_))) {
        let table = Arc::clone(&tables.borrow_and_update());
        seen.observe_leaders(host);
        // Earlier tables may come from the replay of the controller's log.
        if host.is_registered() {
            seen.observe_peers(host, &table);
            seen.observe_quorums(host);
            seen.observe_table(host, table);
        }
    }
}

#[derive(Default)]
struct LastSeen {
    table: Option<Arc<RoutingTable>>,
    leaders: BTreeMap<GroupId, Leader>,
    connected: BTreeSet<NodeId>,
    disconnected: BTreeSet<NodeId>,
    lacks_quorum: bool,
}

impl LastSeen {
    /// The winner records an election.
    fn observe_leaders(&mut self, host: &Host) {
        let mut won: BTreeMap<Option<NodeId>, BTreeSet<GroupId>> = BTreeMap::new();
        for (group, leader) in host.leaders() {
            let before = self.leaders.insert(group, leader);
            if leader.node == host.node && before != Some(leader) {
                let previous = before.map(|before| before.node).filter(|node| *node != host.node);
                won.entry(previous).or_default().insert(group);
            }
        }
        for (previous, groups) in won {
            let after = previous.map(|node| format!(", after {node}")).unwrap_or_default();
            let message = format!("{} became the leader of {}{after}", host.node, names(&groups));
            record(host, ClusterEventKind::Election, &message);
        }
    }

    /// The lowest of the nodes that stay connected records a lost peer. This needs no quorum.
    fn observe_peers(&mut self, host: &Host, table: &RoutingTable) {
        let connected = peers::connected(host);
        if connected.intersection(&self.connected).all(|peer| host.node < *peer) {
            let lost = self.connected.difference(&connected);
            for peer in lost.filter(|peer| table.nodes.contains_key(peer)) {
                self.disconnected.insert(*peer);
                let message = format!("{} lost its connection to {peer}", host.node);
                record(host, ClusterEventKind::Node, &message);
            }
        }
        for peer in self.disconnected.intersection(&connected) {
            record(host, ClusterEventKind::Node, &format!("{} reaches {peer} again", host.node));
        }
        self.disconnected
            .retain(|peer| !connected.contains(peer) && table.nodes.contains_key(peer));
        self.connected = connected;
    }

    fn observe_quorums(&mut self, host: &Host) {
        let lacks_quorum = host.quorums().iter().any(|(_, of)| of.state == QuorumState::Lost);
        if std::mem::replace(&mut self.lacks_quorum, lacks_quorum) != lacks_quorum {
            let state = match lacks_quorum {
                true => "has replicas without a quorum",
                false => "has a quorum for all its replicas again",
            };
            record(host, ClusterEventKind::Election, &format!("{} {state}", host.node));
        }
    }

    /// The controller's leader records changes. Every node records an alarm, under the alarm's id: it may be older than
    /// the start of all nodes.
    fn observe_table(&mut self, host: &Host, table: Arc<RoutingTable>) {
        let before = self.table.replace(Arc::clone(&table));
        if before.as_ref().is_some_and(|before| before.epoch == table.epoch) {
            return;
        }
        let known = before.as_ref().map_or(&[][..], |before| before.alarms.active());
        for alarm in table.alarms.active().iter().filter(|alarm| !known.contains(alarm)) {
            let message = format!("alarm {}: {alarm}", alarm.id);
            let event = ClusterEvent::new(ClusterEventKind::Alarm, &message, alarm.last_unix_ms);
            host.metrics.events.record(ClusterEvent { id: alarm.id, ..event });
        }
        if let Some(before) = before
            && host.controller_replica().is_some_and(|replica| replica.is_leader())
        {
            for (kind, message) in table_events::between(&before, &table) {
                record(host, kind, &message);
            }
        }
    }
}
