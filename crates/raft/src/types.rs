//! openraft's type parameters, chosen once.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use openraft::impls::leader_id_std::LeaderId;
use openraft::vote::RaftLeaderId;
use raftcache_core::types::{NodeId, ReplicaId};

use crate::apply::state_machine::Applied;
use crate::runtime::SeededRuntime;

/// Payload of a normal entry: encoded once by the proposer, the same bytes in every log and frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Payload(pub Bytes);

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// A replica's record in a membership.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReplicaNode {
    /// Node the replica lives on; the transport knows its address.
    pub node: NodeId,
}

openraft::declare_raft_types!(
    /// One leader a term, as in the Raft paper: a log id is (term, index).
    pub TypeConfig:
        D = Payload,
        R = Applied,
        NodeId = ReplicaId,
        Node = ReplicaNode,
        Term = u64,
        LeaderId = LeaderId<Self::Term, Self::NodeId>,
        AsyncRuntime = SeededRuntime,
);

pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
pub type Entry = openraft::alias::EntryOf<TypeConfig>;
pub type Membership = openraft::Membership<ReplicaId, ReplicaNode>;
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// The members of a group in openraft's form.
pub fn replica_nodes(
    members: impl IntoIterator<Item = (ReplicaId, NodeId)>,
) -> BTreeMap<ReplicaId, ReplicaNode> {
    let mut nodes = BTreeMap::new();
    nodes.extend(members.into_iter().map(|(replica, node)| (replica, ReplicaNode { node })));
    nodes
}

/// The node of each voter and learner.
pub fn member_nodes(membership: &Membership) -> BTreeMap<ReplicaId, NodeId> {
    membership.nodes().map(|(replica, at)| (*replica, at.node)).collect()
}

pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId::new(term, ReplicaId(0)).to_committed(), index)
}

/// Id of the entry that names the first members of a group.
pub fn first_log_id() -> LogId {
    log_id(0, 0)
}

/// The vote under which a replica takes that entry from a candidate. Elections begin at term 1, and replica ids at 1.
pub fn vote_for_nobody() -> Vote {
    Vote::new_committed(0, ReplicaId(0))
}

pub fn term_of(id: &LogId) -> u64 {
    *id.leader_id
}
