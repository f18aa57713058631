//! Delivers the messages of a batch to the leaders of its shards.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::transport::SharedTransport;
use raftcache_base::transport::cluster_clock::ClusterClock;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{Error, GroupId, NodeId, Reason, ShardId};
use raftcache_raft::cross_shard::{Message, Participants, Response, call};
use raftcache_raft::shard_group::ShardGroup;

use crate::routing::shard_access::ShardAccess;

/// Nodes that are asked in one search for a leader.
const SEARCHED_NODES_MAX: u32 = 5;

pub(crate) struct ShardLeaders {
    pub(crate) node: NodeId,
    pub(crate) shards: Arc<dyn ShardAccess>,
    pub(crate) transport: SharedTransport,
    clock: Arc<ClusterClock>,
}

impl ShardLeaders {
    pub(crate) fn new(
        node: NodeId,
        shards: Arc<dyn ShardAccess>,
        transport: &SharedTransport,
        clock: Arc<ClusterClock>,
    ) -> Self {
        ShardLeaders { node, shards, transport: Arc::clone(transport), clock }
    }

    pub(super) fn replica(&self, shard: ShardId) -> Option<ShardGroup> {
        self.shards.shard_group(GroupId::of_shard(shard))
    }

    /// Sends a message once.
    pub(super) async fn send_to(
        &self,
        node: NodeId,
        shard: ShardId,
        message: Message,
        deadline: Instant,
    ) -> Result<Response, Error> {
        let group = GroupId::of_shard(shard);
        if node != self.node {
            return call(&self.transport, node, group, &message, deadline).await;
        }
        let local = self.replica(shard).ok_or(Reason::NotLeader { group, leader: None })?;
        local.participate(message, deadline).await
    }

    /// Sends a repeatable message to the leader, and returns its node too. Waits for no election.
    pub(super) async fn search(
        &self,
        shard: ShardId,
        message: Message,
        deadline: Instant,
    ) -> Result<(NodeId, Response), Error> {
        let (group, mut hint, mut no_quorum) = (GroupId::of_shard(shard), None, None);
        for failures in 0..SEARCHED_NODES_MAX {
            let sought = hint.take().or_else(|| self.shards.seek_leader(shard, failures));
            let Some(node) = sought else { continue };
            let result = self.send_to(node, shard, message.clone(), deadline).await;
            self.shards.learn(group, node, result.as_ref().err());
            match result {
                Ok(response) => return Ok((node, response)),
                Err(error) => match error.reason {
                    Reason::NotLeader { leader, .. } => hint = leader,
                    Reason::NoQuorum { .. } => no_quorum = Some(error),
                    Reason::NoLeader { .. } | Reason::NotReady | Reason::Stopping => {}
                    _ => return Err(error),
                },
            }
        }
        let no_quorum = no_quorum.or_else(|| self.replica(shard)?.lost_quorum());
        Err(no_quorum.unwrap_or_else(|| Reason::NoLeader { group }.into()))
    }
}

impl Participants for ShardLeaders {
    fn send(
        &self,
        shard: ShardId,
        message: Message,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Response, Error>> {
        Box::pin(async move { Ok(self.search(shard, message, deadline).await?.1) })
    }

    fn wall_ms(&self) -> u64 {
        self.clock.corrected_wall_ms()
    }

    fn table(&self) -> Arc<RoutingTable> {
        self.shards.routing_table()
    }
}
