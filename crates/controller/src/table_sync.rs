//! Follows the routing table: the local replica's as it is applied, or a peer's.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::machine::lineage_of;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::{NodeId, RoutingEpoch};
use raftcache_raft::apply::cluster_machine::ClusterStateMachine;
use raftcache_raft::controller_group::ControllerGroup;
use tokio::time::{sleep, timeout};

use crate::formation::founders::Founders;
use crate::handle::Controller;
use crate::messages::{TableAnswer, TableRequest, encode};
use crate::timing::{BACKOFF, HELLO_TIMEOUT, POLL_INTERVAL};

/// How long a peer may hold a long poll for the table.
const TABLE_WAIT: Duration = Duration::from_secs(4);
/// How often a node checks that no other has a newer table.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// A node that has failed to fetch the table for this long is not ready.
const STALE_AFTER: Duration = Duration::from_secs(5);

impl Controller {
    /// Publishes tables: the local replica's as it applies them, else those of peers.
    pub(crate) async fn follow_table(&self) {
        tokio::join!(self.receive_tables(), self.check_table());
    }

    /// Why this node's table may be older than the cluster's, once that has lasted for a while.
    ///
    /// A controller without a quorum does not count: it publishes nothing, and its nodes either still answer or are not
    /// connected. So nodes that serve their shards stay ready without it.
    pub fn stale_table(&self) -> Option<String> {
        let (since, problem) = self.inner.fetch_failure.lock().clone()?;
        let (epoch, peer_epoch) = (self.epoch(), self.inner.peer_epoch.borrow().0);
        let is_led = self.replica().is_some_and(|replica| replica.leader().is_some());
        if since.elapsed() < STALE_AFTER || (is_led && peer_epoch <= epoch) {
            return None;
        }
        let newer = if peer_epoch > epoch {
            format!(", others have {}", peer_epoch.0)
        } else {
            String::new()
        };
        Some(format!(
            "cannot get the routing table for {} s (epoch {} here{newer}): {problem}",
            since.elapsed().as_secs(),
            epoch.0
        ))
    }

    fn epoch(&self) -> RoutingEpoch {
        self.inner.table.borrow().epoch
    }

    /// Gets each table as soon as it exists.
    async fn receive_tables(&self) {
        let mut replicas = self.inner.replica.subscribe();
        let mut join_state = self.join_state();
        let mut turn = 0;
        loop {
            let replica = replicas.borrow_and_update().clone();
            join_state.mark_unchanged();
            match replica {
                Some(replica) => tokio::select! {
                    biased;
                    _ = replicas.changed() => {}
                    () = self.follow(&replica) => {}
                },
                None => tokio::select! {
                    biased;
                    _ = replicas.changed() => {}
                    _ = join_state.changed() => {}
                    () = self.long_poll(&mut turn) => {}
                },
            }
        }
    }

    /// Long-polls a node with a controller replica, and stays with that node while it sends tables. Other nodes are
    /// tried only after many failures: two nodes that poll each other would get nothing.
    async fn long_poll(&self, turn: &mut usize) {
        let mut backoff = BACKOFF;
        loop {
            // Advance before the call, which may be cancelled.
            let asked = *turn;
            *turn += 1;
            if let Some(peer) = self.some_peer(asked)
                && let Ok(newer) = self.fetch(peer, TABLE_WAIT).await
            {
                backoff.reset();
                *turn = (asked + usize::from(!newer)) % self.controller_peers().len().max(1);
                if newer {
                    continue;
                }
            }
            sleep(backoff.pause()).await;
        }
    }

    async fn follow(&self, replica: &ControllerGroup) {
        let mut index = 0;
        loop {
            self.publish(replica.with_machine(ClusterStateMachine::table));
            let applied = replica.applied_past(index).await;
            if applied <= index {
                // The replica stopped.
                sleep(POLL_INTERVAL).await;
            }
            index = applied;
        }
    }

    /// Fetches tables that `receive_tables` misses: its peer may be partitioned, and the local replica may have left
    /// its group or lag far behind. Checks at once when a peer reports a newer epoch, and every `CHECK_EVERY`
    /// otherwise.
    async fn check_table(&self) {
        let mut peer_epochs = self.inner.peer_epoch.subscribe();
        let mut backoff = BACKOFF;
        for turn in 0..=usize::MAX {
            let (peer_epoch, source) = *peer_epochs.borrow_and_update();
            if peer_epoch > self.epoch() {
                // Usually the table is already on its way.
                sleep(backoff.pause()).await;
                if peer_epoch > self.epoch() {
                    self.ask_peers(peer_epoch, Some(source), turn).await;
                }
                if peer_epoch <= self.epoch() {
                    backoff.reset();
                }
            } else if timeout(CHECK_EVERY, peer_epochs.changed()).await.is_err() {
                // Ask every node in turn: the controller may have moved to nodes that this table does not list for it.
                let peers = self.known_peers();
                let any = turn.checked_rem(peers.len()).map(|at| peers[at]);
                self.ask_peers(self.epoch(), any, turn).await;
            }
        }
    }

    /// Asks peers one by one until this node has the table of epoch `wanted`, or there is probably no newer one.
    /// Records a failure if a connected peer that may have a newer table does not answer.
    async fn ask_peers(&self, wanted: RoutingEpoch, first: Option<NodeId>, turn: usize) {
        let mut replicas = self.controller_peers();
        let shift = turn.checked_rem(replicas.len()).unwrap_or(0);
        replicas.rotate_left(shift);
        let others = self.known_peers().into_iter().filter(|peer| !replicas.contains(peer));
        let rest = replicas.iter().copied().chain(others).filter(|peer| Some(*peer) != first);
        let first = first.filter(|peer| *peer != self.node());
        let (connected, unconnected): (Vec<NodeId>, Vec<NodeId>) =
            first.into_iter().chain(rest).partition(|peer| self.is_connected(*peer));
        let mut failed = false;
        for peer in connected.into_iter().chain(unconnected) {
            match self.fetch(peer, Duration::ZERO).await {
                // "Nothing newer" means little from a node without a controller replica: that node may be just as
                // stale.
                Ok(newer) if self.epoch() >= wanted && (newer || replicas.contains(&peer)) => {
                    failed = false;
                    break;
                }
                Err(problem) if self.is_connected(peer) => {
                    failed = true;
                    self.inner.fetch_failure.lock().get_or_insert((now(), problem));
                }
                Ok(_) | Err(_) => {}
            }
        }
        if !failed {
            *self.inner.fetch_failure.lock() = None;
        }
    }

    /// Other nodes with a replica of the controller.
    fn controller_peers(&self) -> Vec<NodeId> {
        let table = Arc::clone(&self.inner.table.borrow());
        let nodes = table.controller.iter().map(|placed| placed.node);
        nodes.filter(|node| *node != self.node()).collect()
    }

    /// All other nodes that this one knows of: from its table, as founders, or by their hello.
    pub(crate) fn known_peers(&self) -> Vec<NodeId> {
        let table = Arc::clone(&self.inner.table.borrow());
        let mut peers: BTreeSet<NodeId> = table.nodes.keys().copied().collect();
        peers.extend(self.inner.peer_addresses.lock().keys());
        if table.nodes.is_empty()
            && let Some(founders) = self.inner.formation.lock().settled()
        {
            peers.extend(founders.members().iter().map(|founder| founder.node));
        }
        peers.into_iter().filter(|node| *node != self.node()).collect()
    }

    /// Asks a peer for a newer table, waiting up to `wait`. Returns true if the local table advanced.
    pub(crate) async fn fetch(&self, peer: NodeId, wait: Duration) -> Result<bool, String> {
        let known = Arc::clone(&self.inner.table.borrow());
        let epoch = known.epoch;
        let request = encode(&TableRequest { epoch, wait_ms: millis(wait) });
        let until = now() + wait + HELLO_TIMEOUT;
        let call = self.call_peer(peer, FrameKind::Table, request, until);
        let answer = call.await.map_err(|error| error.to_string());
        let answer = answer.inspect_err(|error| tracing::debug!(error, "no table"))?;
        let answer = TableAnswer::decode(&answer).map_err(|refusal| refusal.to_string())?;
        let Some(mut table) = answer.newer else { return Ok(false) };
        if table.had_libraries_at(epoch) {
            table.libraries = Arc::clone(&known.libraries);
        }
        let ours = self.inner.formation.lock().settled().map(Founders::cluster_id);
        if !table.is_consistent() || Some(table.cluster_id) != ours {
            return Err(format!("{peer} sent a table that is not of this cluster"));
        }
        self.publish(Arc::new(table));
        Ok(self.epoch() > epoch)
    }

    fn publish(&self, table: Arc<RoutingTable>) {
        // Ignore the tables of an abandoned controller that came back.
        let is_abandoned = table.lineage() < lineage_of(self.inner.settings.last_replica);
        if !is_abandoned {
            // First, so that no request is routed by a table whose users are not in force.
            self.users().offer(&table.users);
        }
        let is_newer = self.inner.table.send_if_modified(|known| {
            let newer = table.epoch > known.epoch && !is_abandoned;
            if newer {
                *known = table;
            }
            newer
        });
        if is_newer {
            *self.inner.fetch_failure.lock() = None;
        }
    }

    /// Gives the transport the registered addresses.
    pub(crate) async fn update_addresses(&self) {
        let mut tables = self.table();
        loop {
            let table = Arc::clone(&tables.borrow_and_update());
            for (node, info) in table.nodes.iter().filter(|(node, _)| **node != self.node()) {
                self.inner.transport.set_address(*node, &info.peer_addr);
            }
            if tables.changed().await.is_err() {
                return;
            }
        }
    }
}
