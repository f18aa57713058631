//! A node's replica of the controller's group.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use raftcache_base::transport::{FrameKind, PeerRefusal};
use raftcache_core::types::{LogKey, NodeId};

use crate::apply::cluster_machine::ClusterStateMachine;
use crate::replica::{Replica, ReplicaDeps, StartError};

pub type ControllerGroup = Replica<ClusterStateMachine>;

impl ControllerGroup {
    /// Starts the replica (see `Replica::start`). Boxed, so that openraft compiles in this crate and not in the caller's.
    pub fn open(
        key: LogKey,
        node: NodeId,
        ran_before: bool,
        deps: ReplicaDeps,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Replica::start(key, node, ClusterStateMachine::default(), ran_before, deps))
    }

    /// Serves a Raft frame of a peer. Boxed, so that the follower's path compiles in this crate.
    pub fn serve_frame(
        self,
        from: NodeId,
        kind: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        Box::pin(async move { self.handle(from, kind, payload).await })
    }
}
