//! Formation of a cluster from a list of seeds. This file is a pure state machine fed with hellos.
//!
//! One node decides, once: when every seed has answered in one round and none belongs to a cluster, the node with the
//! lowest id founds the cluster. It saves the list of founders and then announces it. Every other node waits for that
//! list, and saves it before it answers. A founder's replica is bound to its store, so every node with the list
//! recognises a founder that lost its disk.
//!
//! All nodes must be given the same seeds; that is what makes "the lowest" the same node for all.
//!
//! `hello.rs` exchanges the hellos, and `founders.rs` has the list. `join_state.rs` says how far a node has joined, and
//! `waiting.rs` explains to the operator what the node waits for.

pub mod founders;
pub(crate) mod hello;
pub(crate) mod join_state;
mod waiting;

use std::collections::BTreeMap;

use raftcache_core::cluster::machine::Founder;
use raftcache_core::types::NodeId;

use self::founders::Founders;
use crate::messages::Hello;

/// Why this node cannot take part; an operator has to act.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// Two nodes were given one id.
    #[error("node id {} is used by two nodes: this one, and the one at {address}", node.0)]
    DuplicateNode {
        node: NodeId,
        /// Peer address of the other node.
        address: String,
    },
    /// The seeds belong to different clusters.
    #[error("seeds belong to different clusters: {one:032x} and {other:032x}")]
    TwoClusters { one: u128, other: u128 },
    /// The node belongs to one cluster, and its seeds to another.
    #[error(
        "the data directory of {node} belongs to cluster {ours:032x}, but every seed that \
         answers belongs to another: {peer} at {address} to {theirs:032x}. Give the node the seeds of \
         its cluster, or an empty node.data_dir"
    )]
    OtherCluster {
        node: NodeId,
        ours: u128,
        /// A node behind a seed.
        peer: NodeId,
        /// Address of the seed.
        address: String,
        /// The cluster of that node.
        theirs: u128,
    },
}

/// What a node should do now.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FormationStep {
    /// Start another round.
    Wait(WaitReason),
    /// This node decides: save these founders, then `settle`.
    Found(Founders),
    /// This node received the founders: save them, then `settle`.
    Adopt(Founders),
    /// This node is a founder: run the controller's replica. The lowest founder initializes it.
    Run { initialize: bool },
    /// This node is not a founder: follow the controller.
    Follow,
    /// An operator has to act.
    Failed(Error),
}

/// What formation is waiting for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WaitReason {
    /// Addresses that have not answered in this round.
    Seeds(Vec<String>),
    /// More nodes must show up.
    Nodes { known: usize, expected: usize },
    /// All nodes are present. The given node has to found the cluster.
    Founder(NodeId),
    /// Two nodes claim one id. Both have failed, and one must be removed.
    Duplicate(NodeId),
}

/// Formation as one node sees it.
#[derive(Clone, Debug)]
pub struct Formation {
    me: Founder,
    seeds: Vec<String>,
    expected_nodes: usize,
    /// Answers of this round, by position of the seed.
    answers: BTreeMap<usize, Founder>,
    /// Seeds that last reported another cluster, by position: node and cluster id.
    foreign: BTreeMap<usize, (NodeId, u128)>,
    /// Nodes that sent a hello to this one, with their store ids.
    callers: BTreeMap<NodeId, u128>,
    /// Received from a peer, not saved yet.
    received: Option<Founders>,
    /// Saved. Invariant: set once, never changed.
    settled: Option<Founders>,
    failed: Option<Error>,
}

impl Formation {
    /// Starts formation, or resumes with the `saved` founders. `expected_nodes` includes this node.
    pub fn new(
        me: Founder,
        seeds: Vec<String>,
        expected_nodes: usize,
        saved: Option<Founders>,
    ) -> Self {
        Formation {
            me,
            seeds,
            expected_nodes,
            answers: BTreeMap::new(),
            foreign: BTreeMap::new(),
            callers: BTreeMap::new(),
            received: None,
            settled: saved,
            failed: None,
        }
    }

    /// Seeds that have not answered in this round, with their position.
    pub fn unanswered(&self) -> Vec<(usize, String)> {
        let missing =
            self.seeds.iter().enumerate().filter(|(at, _)| !self.answers.contains_key(at));
        missing.map(|(at, seed)| (at, seed.clone())).collect()
    }

    /// Begins a round: the answers of the last round may be stale.
    pub fn begin_round(&mut self) {
        self.answers.clear();
    }

    /// The founders, once they are saved.
    pub fn settled(&self) -> Option<&Founders> {
        self.settled.as_ref()
    }

    /// Records that a seed belongs to another cluster. The seed is asked again: an operator may fix it.
    pub fn on_foreign_seed(&mut self, seed: usize, peer: NodeId, cluster_id: u128) {
        self.answers.remove(&seed);
        self.foreign.insert(seed, (peer, cluster_id));
    }

    /// Seeds of other clusters: address, node and cluster.
    pub fn foreign_seeds(&self) -> Vec<(String, NodeId, u128)> {
        let seeds = self.foreign.iter().filter_map(|(at, (peer, cluster_id))| {
            Some((self.seeds.get(*at)?.clone(), *peer, *cluster_id))
        });
        seeds.collect()
    }

    /// An error if every seed except this node belongs to another cluster. A seed that does not answer may still be of
    /// this cluster.
    pub fn cluster_mismatch(&self) -> Option<Error> {
        let ours = self.settled.as_ref()?.cluster_id();
        let own = |at: usize| self.answers.get(&at).is_some_and(|seed| *seed == self.me);
        let is_ruled_out = |at: usize| own(at) || self.foreign.contains_key(&at);
        let (address, peer, theirs) = self.foreign_seeds().into_iter().next()?;
        let none = (0..self.seeds.len()).all(is_ruled_out);
        none.then_some(Error::OtherCluster { node: self.me.node, ours, peer, address, theirs })
    }

    /// Records a seed's answer to this node's hello.
    pub fn on_seed_answer(&mut self, seed: usize, hello: &Hello) {
        self.answers.insert(seed, founder_of(hello));
        self.foreign.remove(&seed);
        self.observe(hello);
    }

    /// Records a hello from a node that is not a seed, or that asked first.
    pub fn on_hello(&mut self, hello: &Hello) {
        if hello.node != self.me.node {
            self.callers.insert(hello.node, hello.info.store_id);
        }
        self.observe(hello);
    }

    fn observe(&mut self, hello: &Hello) {
        if self.settled.is_some() {
            // A node with saved founders never changes them. The newcomer detects the conflict and fails.
            return;
        }
        if hello.node == self.me.node && hello.info.store_id != self.me.store_id {
            let address = hello.info.peer_addr.clone();
            self.failed.get_or_insert(Error::DuplicateNode { node: hello.node, address });
        }
        let Some(founders) = &hello.founders else { return };
        match &self.received {
            None => self.received = Some(founders.clone()),
            Some(received) if received == founders => {}
            Some(received) => {
                let (one, other) = (received.cluster_id(), founders.cluster_id());
                self.failed.get_or_insert(Error::TwoClusters { one, other });
            }
        }
    }

    /// Records that the founders are saved.
    pub fn settle(&mut self, founders: Founders) {
        assert!(self.settled.is_none(), "a node belongs to one cluster");
        self.settled = Some(founders);
    }

    pub fn next_step(&self) -> FormationStep {
        if let Some(founders) = &self.settled {
            return self.role(founders);
        }
        if let Some(error) = &self.failed {
            return FormationStep::Failed(error.clone());
        }
        if let Some(received) = &self.received {
            return FormationStep::Adopt(received.clone());
        }
        let unanswered = self.unanswered();
        if !unanswered.is_empty() {
            let seeds = unanswered.into_iter().map(|(_, seed)| seed).collect();
            return FormationStep::Wait(WaitReason::Seeds(seeds));
        }
        match self.known() {
            Err(duplicate) => FormationStep::Wait(WaitReason::Duplicate(duplicate)),
            Ok(known) => self.decide(known),
        }
    }

    fn decide(&self, known: BTreeMap<NodeId, u128>) -> FormationStep {
        let (count, expected) = (known.len(), self.expected_nodes);
        // Only a seed founds, the lowest one: every node hears the same seeds, but not the same
        // callers, and two founders would make two clusters.
        let seeds = self.answers.values().map(|founder| founder.node).min();
        let lowest = seeds.unwrap_or(self.me.node);
        if count < expected {
            return FormationStep::Wait(WaitReason::Nodes { known: count, expected });
        }
        if lowest != self.me.node {
            return FormationStep::Wait(WaitReason::Founder(lowest));
        }
        let nodes = known.into_iter().map(|(node, store_id)| Founder { node, store_id });
        match Founders::of(nodes.collect()) {
            Some(founders) => FormationStep::Found(founders),
            None => FormationStep::Wait(WaitReason::Nodes { known: 0, expected }),
        }
    }

    fn role(&self, founders: &Founders) -> FormationStep {
        match founders.get(self.me.node) {
            None => FormationStep::Follow,
            // A new store lacks the log of the founder's replica, so that replica must never run on it.
            Some(founder) if founder.store_id != self.me.store_id => FormationStep::Follow,
            Some(_) => {
                let lowest = founders.members().first().map(|founder| founder.node);
                FormationStep::Run { initialize: lowest == Some(self.me.node) }
            }
        }
    }

    /// Nodes and their stores; an answer of this round outweighs an earlier call.
    fn known(&self) -> Result<BTreeMap<NodeId, u128>, NodeId> {
        let mut known = BTreeMap::from([(self.me.node, self.me.store_id)]);
        for founder in self.answers.values() {
            let before = known.insert(founder.node, founder.store_id);
            if before.is_some_and(|store_id| store_id != founder.store_id) {
                return Err(founder.node);
            }
        }
        // Each founder gets a replica of the controller, and only an operator can change their number. So that
        // number must not depend on which further nodes start early.
        for (node, store_id) in &self.callers {
            if known.len() < self.expected_nodes {
                known.entry(*node).or_insert(*store_id);
            }
        }
        Ok(known)
    }
}

fn founder_of(hello: &Hello) -> Founder {
    Founder { node: hello.node, store_id: hello.info.store_id }
}

#[cfg(test)]
mod tests;
