//! How far a node has joined its cluster.

use raftcache_core::types::RoutingEpoch;

/// How far this node has joined its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JoinState {
    /// The cluster is not formed, or not found.
    Forming { waiting_for: String },
    /// The cluster is known; this node is not registered yet.
    Joining { waiting_for: String },
    /// Registered: tables from this epoch on describe this incarnation of the node.
    Registered { epoch: RoutingEpoch },
    /// The cluster knows this node with another store, whose logs are gone. The node only forwards requests until it
    /// may replace that store.
    StoreLost {
        /// The registered store id.
        known: u128,
        /// Why the store cannot be replaced yet, and what would allow it.
        why: String,
    },
    /// An operator has to act.
    Failed { problem: String },
    /// The node can never join its cluster with this configuration. The process exits.
    Refused { problem: String },
}

impl JoinState {
    pub fn is_registered(&self) -> bool {
        matches!(self, JoinState::Registered { .. })
    }

    /// Whether no later event can change the state.
    pub(crate) fn is_final(&self) -> bool {
        matches!(self, JoinState::Failed { .. } | JoinState::Refused { .. })
    }
}
