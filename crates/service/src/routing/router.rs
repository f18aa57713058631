//! From a key to the replica that can serve it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use raftcache_admin_model::NodeStatus;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::watch;
use raftcache_base::transport::{FrameKind, SharedTransport};
use raftcache_core::cluster::table::{LinearizableReads, RoutingTable};
use raftcache_core::types::{
    Error, GroupId, Level, NodeId, Reason, RequestLimits, RoutingEpoch, ShardId, Slot,
};
use tokio::time::sleep_until;

use crate::routing::breakers::PeerBreakers;
use crate::routing::local_group::LocalGroup;
use crate::routing::own_reads::OwnReads;
use crate::routing::registry::Registry;

/// How long a leaderless local replica is trusted before other replicas are tried: it may itself be partitioned.
const LEADERLESS_MS_MAX: u64 = 250;

/// How the shard of an operation is found. The owner of a slot may change while it is under way.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Route {
    Slot(Slot),
    Shard(ShardId),
}

/// This node's view of where shards and their leaders are.
pub(crate) struct Router<G> {
    pub(super) node: NodeId,
    registry: Registry<G>,
    /// Knows which peers are connected.
    pub(crate) transport: SharedTransport,
    table: watch::Receiver<Arc<RoutingTable>>,
    /// Highest epoch seen in any reply; the task that fetches the table watches it.
    epoch_seen: Arc<watch::Sender<RoutingEpoch>>,
    /// Leaders that no local replica knows, learned from answers.
    // parking_lot: a look-up in a map, never across an await.
    leaders: RwLock<BTreeMap<GroupId, NodeId>>,
    pub(crate) breakers: Arc<PeerBreakers>,
    own_reads: OwnReads,
}

/// A key's group, at the time of the look-up.
pub(crate) struct Located<G> {
    pub(crate) shard: ShardId,
    pub(crate) group: GroupId,
    /// This node's replica, if it has one.
    pub(crate) local: Option<G>,
    /// The leader that this replica knows.
    pub(crate) leader: Option<NodeId>,
    /// The shard serves no client until its recovery ends.
    pub(crate) is_closed: bool,
    /// The baseline for `Router::changed`.
    pub(crate) seen: RoutingVersion,
}

/// The versions of the routing table and the registry at a look-up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoutingVersion {
    epoch: RoutingEpoch,
    registry: u64,
}

/// Where to send an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Target {
    /// The replica of this node.
    Local,
    /// The replica of another node.
    Remote(NodeId),
    /// No known replica can serve the operation.
    Nowhere,
}

impl<G: LocalGroup> Located<G> {
    /// True if the local replica has lacked a quorum for too long.
    pub(crate) fn has_lost_quorum(&self) -> bool {
        self.local.as_ref().and_then(LocalGroup::lost_quorum).is_some()
    }
}

impl<G: LocalGroup> Router<G> {
    pub(crate) fn new(
        node: NodeId,
        registry: Registry<G>,
        transport: SharedTransport,
        table: watch::Receiver<Arc<RoutingTable>>,
        epoch_seen: Arc<watch::Sender<RoutingEpoch>>,
        reads: Option<LinearizableReads>,
    ) -> Arc<Self> {
        let (leaders, breakers) = Default::default();
        let own_reads = OwnReads::new(reads);
        let router =
            Router { node, registry, transport, table, epoch_seen, leaders, breakers, own_reads };
        Arc::new(router)
    }

    pub(crate) fn registry(&self) -> &Registry<G> {
        &self.registry
    }

    pub(crate) fn table(&self) -> Arc<RoutingTable> {
        Arc::clone(&self.table.borrow())
    }

    /// See `RoutingTable::reaches_floor`.
    pub(crate) fn reaches_floor(&self) -> bool {
        self.table.borrow().reaches_floor()
    }

    /// How leaders confirm the linearizable reads that begin at this node.
    pub(crate) fn reads(&self) -> LinearizableReads {
        self.own_reads.unwrap_or(self.table.borrow().formed.reads)
    }

    pub(crate) fn set_reads(&self, reads: LinearizableReads) {
        self.own_reads.set(reads);
    }

    /// `reads` and the cluster's level, under one lock.
    pub(crate) fn reads_and_level(&self) -> (LinearizableReads, Level) {
        let table = self.table.borrow();
        (self.own_reads.unwrap_or(table.formed.reads), table.level)
    }

    pub(crate) fn request_limits(&self) -> RequestLimits {
        self.table.borrow().request_limits()
    }

    pub(crate) fn epoch(&self) -> RoutingEpoch {
        self.table.borrow().epoch
    }

    pub(crate) fn is_closed(&self, shard: ShardId) -> bool {
        self.table.borrow().closed.contains_key(&shard)
    }

    /// Finds the group that serves a slot or a shard. If there is none yet, returns the baseline for `changed`.
    pub(crate) fn locate(&self, route: Route) -> Result<Located<G>, RoutingVersion> {
        let (owner, is_closed, epoch) = {
            let table = self.table.borrow();
            let owner = match route {
                Route::Slot(slot) => table.owner(slot),
                Route::Shard(shard) => table.shards.contains_key(&shard).then_some(shard),
            };
            (owner, owner.is_some_and(|shard| table.closed.contains_key(&shard)), table.epoch)
        };
        let Some(shard) = owner else {
            return Err(RoutingVersion { epoch, registry: self.registry.change() });
        };
        let group = GroupId::of_shard(shard);
        let (local, registry) = self.registry.get_with_change(group);
        let leader = local.as_ref().and_then(LocalGroup::leader);
        Ok(Located {
            shard,
            group,
            local,
            leader,
            is_closed,
            seen: RoutingVersion { epoch, registry },
        })
    }

    /// The current baseline for `changed`.
    pub(crate) fn seen(&self) -> RoutingVersion {
        RoutingVersion { epoch: self.epoch(), registry: self.registry.change() }
    }

    /// The group's leader according to the local replica, else as learned from replies.
    pub(crate) fn leader(&self, group: GroupId) -> Option<NodeId> {
        match self.registry.get(group) {
            Some(local) => local.leader().or_else(|| self.relayed_leader(group)),
            // The cache may still name this node, from the time when it had a replica.
            None => self.leaders.read().get(&group).copied().filter(|node| *node != self.node),
        }
    }

    /// A leader that the local replica cannot hear, because only a third node connects the two.
    fn relayed_leader(&self, group: GroupId) -> Option<NodeId> {
        let known = self.leaders.read().get(&group).copied();
        known.filter(|node| self.transport.is_relayed(*node))
    }

    /// Chooses the target of a leader-only operation. `avoid` is a node that just failed without a hint; `turn`
    /// rotates through the replicas if the leader is unknown; `doubt_local` tries others although the local replica
    /// knows no leader.
    pub(crate) fn to_leader(
        &self,
        at: &Located<G>,
        avoid: Option<NodeId>,
        turn: u32,
        doubt_local: bool,
    ) -> Target {
        let believed = match &at.local {
            Some(_) => at.leader.or_else(|| self.relayed_leader(at.group)),
            // No local replica will learn of the next leader, so skip a cached leader that is disconnected.
            None => {
                let known = self.leaders.read().get(&at.group).copied();
                known.filter(|node| self.is_connected(*node))
            }
        };
        match believed {
            Some(node) if node == self.node && at.local.is_some() => return Target::Local,
            Some(node) if node != self.node && Some(node) != avoid => return Target::Remote(node),
            None if self.is_alone(at) => return Target::Nowhere,
            None if at.local.is_some() && !doubt_local && !at.has_lost_quorum() => {
                return Target::Nowhere;
            }
            _ => {}
        }
        self.any_remote(at, avoid, turn).map_or(Target::Nowhere, Target::Remote)
    }

    /// Asks another node for its status, over the peer connection.
    pub(crate) async fn peer_status(
        &self,
        node: NodeId,
        deadline: Instant,
    ) -> Result<NodeStatus, String> {
        self.peer_report(node, b"".as_slice(), deadline).await
    }

    /// Sends a status frame, whose `payload` selects the JSON of the answer.
    pub(crate) async fn peer_report<T: serde::de::DeserializeOwned>(
        &self,
        node: NodeId,
        payload: impl Into<Bytes>,
        deadline: Instant,
    ) -> Result<T, String> {
        let call = self.transport.call(
            node,
            GroupId::CONTROLLER,
            FrameKind::Status,
            payload.into(),
            deadline,
        );
        let answer = call.await.map_err(|error| error.to_string())?;
        serde_json::from_slice(&answer).map_err(|error| format!("{node} sent no status: {error}"))
    }

    /// True if this is the node itself, or one that is connected.
    pub(crate) fn is_connected(&self, node: NodeId) -> bool {
        node == self.node || self.transport.is_connected(node)
    }

    /// True if this node's replica has lost its quorum and no other node that holds one is connected.
    fn is_alone(&self, at: &Located<G>) -> bool {
        at.has_lost_quorum() && self.connected(at.group) == 0
    }

    /// Other nodes with a replica that are connected.
    fn connected(&self, group: GroupId) -> usize {
        let table = self.table.borrow();
        let replicas = table.placement(group).map_or(&[][..], |placed| &placed.replicas);
        let others = replicas.iter().map(|replica| replica.node).filter(|node| *node != self.node);
        others.filter(|node| self.transport.is_connected(*node)).count()
    }

    /// Chooses the target of an operation that any replica may serve.
    pub(crate) fn to_any(&self, at: &Located<G>, avoid: Option<NodeId>, turn: u32) -> Target {
        if at.local.is_some() && avoid != Some(self.node) {
            return Target::Local;
        }
        let Some(usual) = self.any_remote(at, avoid, turn) else { return Target::Nowhere };
        // Retries go to all replicas in turn: the one with an open breaker may be the only one that serves.
        if turn > 0 || self.breakers.allows(usual) {
            return Target::Remote(usual);
        }
        let turns = (1..).take(self.connected(at.group));
        let mut others = turns.filter_map(|turn| self.any_remote(at, avoid, turn));
        Target::Remote(others.find(|node| self.breakers.allows(*node)).unwrap_or(usual))
    }

    /// The node a hint points at.
    pub(crate) fn to_hint(&self, at: &Located<G>, hint: NodeId) -> Target {
        match (hint == self.node, &at.local) {
            (false, _) => Target::Remote(hint),
            (true, Some(_)) => Target::Local,
            (true, None) => Target::Nowhere,
        }
    }

    /// Another node with a replica: not `avoid`, unless it is the only one, and one that is connected
    /// if there is any.
    fn any_remote(&self, at: &Located<G>, avoid: Option<NodeId>, turn: u32) -> Option<NodeId> {
        let some_connected = self.connected(at.group) > 0;
        let table = self.table.borrow();
        let nodes = || {
            let replicas = table.placement(at.group).map_or(&[][..], |placed| &placed.replicas);
            let others = replicas.iter().map(|replica| replica.node).filter(|n| *n != self.node);
            others.filter(|node| !some_connected || self.transport.is_connected(*node))
        };
        let others = nodes().filter(|node| Some(*node) != avoid).count();
        if others == 0 {
            return nodes().next();
        }
        // Each node begins elsewhere, so that they do not all ask the same replica.
        let turn = self.node.0.wrapping_add(turn.into()) % others as u64;
        nodes().filter(|node| Some(*node) != avoid).nth(usize::try_from(turn).ok()?)
    }

    /// Caches a group's leader.
    pub(crate) fn learn_leader(&self, group: GroupId, leader: NodeId) {
        // The common case changes nothing and takes no exclusive lock.
        if self.leaders.read().get(&group) != Some(&leader) {
            self.leaders.write().insert(group, leader);
        }
    }

    /// Drops the cached leader if it is `node`.
    pub(crate) fn forget_leader(&self, group: GroupId, node: NodeId) {
        if self.leaders.read().get(&group) == Some(&node) {
            self.leaders.write().remove(&group);
        }
    }

    /// Records the epoch of a reply.
    pub(crate) fn learn_epoch(&self, epoch: RoutingEpoch) {
        if epoch <= *self.epoch_seen.borrow() {
            return;
        }
        self.epoch_seen.send_if_modified(|seen| {
            let newer = epoch > *seen;
            *seen = epoch.max(*seen);
            newer
        });
    }

    /// Waits until the table, this node's groups or the leader as believed here change, at most
    /// until `until`. True if something changed. `believed` is what the local replica said.
    pub(crate) async fn changed(
        &self,
        at: Option<&Located<G>>,
        believed: Option<NodeId>,
        seen: RoutingVersion,
        until: Instant,
    ) -> bool {
        let mut tables = self.table.clone();
        let table_changed = async {
            // The sender lives as long as the node. At its end only the timer is left.
            if tables.wait_for(|table| table.epoch != seen.epoch).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let leader_changed = async {
            match at.and_then(|at| at.local.as_ref()) {
                Some(local) => local.leader_changed(believed).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = table_changed => true,
            () = self.registry.changed(seen.registry) => true,
            _ = leader_changed => true,
            () = sleep_until(until) => false,
        }
    }

    /// The first routing table that meets a condition. Fails with `NotReady` at the deadline.
    pub(crate) async fn wait_for_table(
        &self,
        is_met: &(dyn Fn(&RoutingTable) -> bool + Sync),
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        loop {
            let (seen, table) = (self.seen(), self.table());
            if is_met(&table) {
                return Ok(table);
            }
            if now() >= deadline {
                return Err(Reason::NotReady.into());
            }
            self.changed(None, None, seen, deadline).await;
        }
    }

    /// Until when to trust a local replica that knows no leader.
    pub(crate) fn leaderless_until(&self) -> Instant {
        now() + Duration::from_millis(LEADERLESS_MS_MAX)
    }
}
