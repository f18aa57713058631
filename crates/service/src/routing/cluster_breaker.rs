//! The cluster's circuit breaker (docs/adr/0022). It has no state and no timer: it follows from quorums and connections.

use raftcache_admin_model::{BreakerState, ClusterBreaker};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{GroupId, NodeId, ShardId};

use crate::routing::local_group::LocalGroup;
use crate::routing::router::Router;
use crate::routing::status::StatusSource;

impl<G: LocalGroup> Router<G> {
    pub(crate) fn cluster_breaker(&self, status: &dyn StatusSource) -> ClusterBreaker {
        let (table, out_of_reach) = (self.table(), status.out_of_reach());
        let lost = Vec::from_iter(table.active_shards().filter(|shard| {
            let group = GroupId::of_shard(*shard);
            match self.registry().get(group) {
                Some(local) => local.lost_quorum().is_some(),
                None => out_of_reach.contains(&group),
            }
        }));
        let cut_off = lost.iter().filter(|shard| self.minority(&table, **shard).is_some()).count();
        let shards = table.active_shards().count();
        let state = if cut_off > shards / 2 {
            BreakerState::Open
        } else if lost.len() > shards / 2 {
            BreakerState::HalfOpen
        } else {
            BreakerState::Closed
        };
        ClusterBreaker { state, shards, shards_without_quorum: lost }
    }

    /// If the breaker is open and this shard is one of the causes: the nodes that might still serve it.
    pub(crate) fn left_in_outage(
        &self,
        shard: ShardId,
        status: &dyn StatusSource,
    ) -> Option<Vec<NodeId>> {
        self.minority(&self.table(), shard).filter(|_| {
            let breaker = self.cluster_breaker(status);
            breaker.state == BreakerState::Open && breaker.shards_without_quorum.contains(&shard)
        })
    }

    /// The connected nodes of a shard, this one included, unless they are a majority.
    fn minority(&self, table: &RoutingTable, shard: ShardId) -> Option<Vec<NodeId>> {
        let replicas = &table.shards.get(&shard)?.replicas;
        let nodes = replicas.iter().map(|replica| replica.node);
        let connected = Vec::from_iter(nodes.filter(|node| self.is_connected(*node)));
        (connected.len() <= replicas.len() / 2).then_some(connected)
    }
}
