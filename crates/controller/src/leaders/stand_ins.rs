//! Keeps a *stand-in* with the plain clients: a leader that is not the preferred one (docs/adr/0018-leaders-and-clients.md).
//! Each node decides for its own leaderships, so this works without the controller. Pure.
//!
//! A stand-in moves only to the master, or to the preferred replica. That one never moves without the controller, and
//! the master changes only after a fault. So clients that alternate between nodes cannot pass a leader around.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::table::{ReplicaPlacement, RoutingTable};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{GroupId, LogKey, NodeId, ReplicaId};
use raftcache_service::hot_keys::HotView;

use crate::leaders::gathering::{OVERLOADED_PERCENT, are_clients_plain, main_node};
use crate::safeguards::ControllerSafeguards as _;

/// A pause of the clients releases no leader before this time.
const HOLD: Duration = Duration::from_secs(30);
/// A node passes a shard to the master at most once in this time. The transfer may have failed, or the nodes may name
/// different masters.
const MASTER_COOLDOWN: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct StandIns {
    master: Option<NodeId>,
    /// The last `main_node`, and when it was seen.
    main: Option<(NodeId, Instant)>,
    /// Leaders that were preferred while they led. If another is now, the controller has moved them on purpose.
    once_preferred: BTreeSet<LogKey>,
    cooling_until: BTreeMap<GroupId, Instant>,
}

impl StandIns {
    /// Notes where the clients are.
    pub(super) fn observe(
        &mut self,
        now: Instant,
        table: &RoutingTable,
        view: &HotView,
        master: Option<NodeId>,
    ) {
        let is_allowed = !table.balancing.keeps_leaders_spread;
        let are_plain = are_clients_plain(table, view);
        let attracts = |node: &NodeId| {
            let cpu_percent = view.nodes.get(node).map_or(0, |of| of.process.cpu_percent);
            is_allowed && are_plain && cpu_percent < OVERLOADED_PERCENT
        };
        self.master = master.filter(attracts);
        let main = main_node(view).filter(attracts).map(|node| (node, now));
        self.main = main.or(self.main).filter(|(_, seen)| now < *seen + HOLD);
        self.cooling_until.retain(|_, until| now < *until);
    }

    /// Notes which of this node's `leaders` are the preferred ones.
    pub(super) fn update(&mut self, table: &RoutingTable, leaders: &BTreeSet<LogKey>) {
        self.once_preferred.retain(|key| leaders.contains(key));
        let is_first = |key: &&LogKey| {
            let placement = key.group.shard().and_then(|shard| table.shards.get(&shard));
            placement.and_then(|of| of.replicas.first()).is_some_and(|it| it.replica == key.replica)
        };
        self.once_preferred.extend(leaders.iter().filter(is_first));
    }

    /// The replica that should lead instead of the preferred one, which may be the leader `key` itself. `unheard` are the
    /// members that do not answer it.
    pub(super) fn target(
        &self,
        table: &RoutingTable,
        key: LogKey,
        unheard: &[ReplicaId],
    ) -> Option<ReplicaId> {
        let shard = key.group.shard().filter(|shard| !table.is_empty_shard(*shard))?;
        let group = table.group(key.group)?;
        let first = group.placed.first().filter(|first| first.replica != key.replica)?;
        let may_lead = |placed: &&ReplicaPlacement| {
            table.takes_replicas(placed.node)
                && !table.lost.contains(&placed.replica)
                && !unheard.contains(&placed.replica)
                && !group.shrink_removes(placed.replica)
        };
        let replica_on = |node: NodeId| {
            let placed = group.placed.iter().find(|placed| placed.node == node);
            placed.filter(may_lead).map(|placed| placed.replica)
        };
        let main = self.main.map(|(node, _)| node).filter(|node| {
            (table.may_gather_leader(shard, first.node, *node)
                || is_disabled(Safeguard::ChosenLeaderReturns))
                && !self.once_preferred.contains(&key)
                && !is_disabled(Safeguard::LeaderStaysWithClients)
        });
        if main.and_then(replica_on) == Some(key.replica) {
            return Some(key.replica);
        }
        let is_away = unheard.contains(&first.replica)
            || table.lost.contains(&first.replica)
            || table.maintenance.contains(&first.node);
        let follows = (is_away || main == self.master) && !is_disabled(Safeguard::MasterLeads);
        self.master.filter(|_| follows).and_then(replica_on)
    }

    pub(super) fn is_cooling(&self, group: GroupId) -> bool {
        self.cooling_until.contains_key(&group) && !is_disabled(Safeguard::LeaderCooldown)
    }

    pub(super) fn on_transfer(&mut self, group: GroupId, now: Instant) {
        self.cooling_until.insert(group, now + MASTER_COOLDOWN);
    }
}
