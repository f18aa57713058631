//! The hello exchange: what a node reports about itself, and what it learns from a peer's hello.

use std::sync::Arc;

use raftcache_base::runtime::clock::now;
use raftcache_base::transport::{FrameKind, PeerRefusal, other_cluster};
use raftcache_core::cluster::machine::NODES_MAX;
use raftcache_core::cluster::table::{NO_STORE, RoutingTable};
use raftcache_core::types::NodeId;

use crate::formation::founders::Founders;
use crate::handle::Controller;
use crate::messages::{Hello, decode, encode};
use crate::timing::HELLO_TIMEOUT;

impl Controller {
    /// This node's hello.
    pub(crate) fn hello(&self) -> Hello {
        // One after the other: no lock is held while another is taken.
        let founders = self.inner.formation.lock().settled().cloned();
        let table = Arc::clone(&self.inner.table.borrow());
        let (node, info) = (self.node(), self.inner.settings.info.clone());
        Hello { node, info, founders, epoch: table.epoch, peers: self.peers(&table) }
    }

    /// Peer addresses of the nodes in the routing table or, without a table, of the nodes that sent a hello.
    fn peers(&self, table: &RoutingTable) -> Vec<(NodeId, String)> {
        if table.nodes.is_empty() {
            return self.inner.peer_addresses.lock().clone().into_iter().collect();
        }
        table.nodes.iter().map(|(node, info)| (*node, info.peer_addr.clone())).collect()
    }

    /// Takes address and epoch from a hello, unless the cluster knows that node by another store:
    /// an impostor must not draw its traffic.
    pub(crate) fn learn(&self, hello: &Hello) {
        if hello.node == self.node() {
            return;
        }
        let table = Arc::clone(&self.inner.table.borrow());
        let known = table.nodes.get(&hello.node).map(|info| info.store_id).or_else(|| {
            let formation = self.inner.formation.lock();
            Some(formation.settled()?.get(hello.node)?.store_id)
        });
        if known.is_none_or(|store_id| store_id == hello.info.store_id) {
            self.inner.transport.set_address(hello.node, &hello.info.peer_addr);
            let mut peer_addresses = self.inner.peer_addresses.lock();
            if peer_addresses.len() < NODES_MAX || peer_addresses.contains_key(&hello.node) {
                peer_addresses.insert(hello.node, hello.info.peer_addr.clone());
            }
        }
        if table.nodes.is_empty() {
            let peer_addresses = self.inner.peer_addresses.lock();
            let others = hello.peers.iter().filter(|(node, _)| *node != self.node());
            for (node, address) in others.filter(|(node, _)| !peer_addresses.contains_key(node)) {
                self.inner.transport.set_address(*node, address);
            }
        }
        self.saw_epoch(hello.node, hello.epoch);
    }

    /// The sender's cluster id, if it differs from this node's.
    pub(crate) fn foreign_cluster(&self, hello: &Hello) -> Option<u128> {
        let theirs = hello.founders.as_ref()?;
        let formation = self.inner.formation.lock();
        let other = formation.settled().is_some_and(|ours| ours != theirs);
        other.then(|| theirs.cluster_id())
    }

    /// Logs a rate-limited warning about a node of another cluster.
    pub(crate) fn warn_foreign(&self, hello: &Hello, theirs: u128) {
        if self.inner.foreign_warnings.allows(hello.node) {
            let (address, ours) = (&hello.info.peer_addr, self.cluster_id());
            let reason = other_cluster(&hello.node.to_string(), theirs, ours);
            tracing::warn!(address, reason, "a node of another cluster is refused");
        }
    }

    /// Whether the node answers at its registered address and has this store.
    pub(crate) async fn runs_on(&self, node: NodeId, store_id: u128) -> bool {
        if node == self.node() {
            return self.inner.settings.info.store_id == store_id;
        }
        let address = self.inner.table.borrow().nodes.get(&node).map(|info| info.peer_addr.clone());
        let Some(address) = address else { return false };
        let (hello, until) = (encode(&self.hello()), now() + HELLO_TIMEOUT);
        let answer = self.inner.transport.call_address(&address, FrameKind::Hello, hello, until);
        let hello = answer.await.ok().and_then(|bytes| decode::<Hello>(&bytes, "hello").ok());
        hello.is_some_and(|hello| hello.node == node && hello.info.store_id == store_id)
    }

    pub(crate) fn known_store_id(&self, node: NodeId) -> u128 {
        let table = Arc::clone(&self.inner.table.borrow());
        if let Some(info) = table.nodes.get(&node) {
            return info.store_id;
        }
        let formation = self.inner.formation.lock();
        let founder = formation.settled().and_then(|founders| founders.get(node));
        founder.map_or(NO_STORE, |founder| founder.store_id)
    }
}

/// Refuses a hello with invalid founders or too many peers.
pub(crate) fn check_hello(hello: &Hello) -> Result<(), PeerRefusal> {
    if !hello.founders.as_ref().is_none_or(Founders::is_valid) {
        return Err(PeerRefusal("hello: founders are malformed".to_owned()));
    }
    match hello.peers.len() <= NODES_MAX {
        true => Ok(()),
        false => Err(PeerRefusal(format!("hello: more than {NODES_MAX} peers"))),
    }
}
