//! The router as waiters, watches and the coordinator use it, without the type of its groups.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::table::{LinearizableReads, RoutingTable};
use raftcache_core::redis::blocking_command::available;
use raftcache_core::types::waiting::LockState;
use raftcache_core::types::{Answer, Consistency, Error, GroupId, NodeId, Query, Reason, ShardId};
use raftcache_raft::key_watches::{ChangedKeys, KeyWatch};
use raftcache_raft::shard_group::ShardGroup;

use crate::routing::feed_replica::FeedReplica;
use crate::routing::local_group::LocalGroup;
use crate::routing::router::{Route, Router, Target};
use crate::routing::status::{StatusSource, out_of_reach_error};

pub(crate) trait ShardAccess: Send + Sync {
    fn routing_table(&self) -> Arc<RoutingTable>;

    /// Where the leader is sought after so many failures in a row.
    fn seek_leader(&self, shard: ShardId, failures: u32) -> Option<NodeId>;

    /// Learns from a check at `node`.
    fn learn(&self, group: GroupId, node: NodeId, error: Option<&Error>);

    /// The error for a group that has no quorum, as this node sees it.
    fn lost_quorum(&self, group: GroupId, status: &dyn StatusSource) -> Option<Error>;

    /// Watches a key at the local replica, if that believes in `leader`.
    fn watch(
        &self,
        group: GroupId,
        leader: NodeId,
        key: &Bytes,
        changed: &Arc<ChangedKeys>,
    ) -> Result<KeyWatch, Error>;

    fn feed_replica(&self, group: GroupId) -> Option<Box<dyn FeedReplica>>;

    fn shard_group(&self, group: GroupId) -> Option<ShardGroup>;

    /// Reads a lock at the local replica, if that leads.
    fn lock_state<'a>(
        &'a self,
        group: GroupId,
        key: &'a Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<LockState, Error>>;

    /// Runs readiness queries at the local replica.
    fn read_available<'a>(
        &'a self,
        group: GroupId,
        queries: &'a [Query],
        consistency: Consistency,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Vec<Option<u128>>, Error>>;
}

impl<G: LocalGroup> ShardAccess for Router<G> {
    fn routing_table(&self) -> Arc<RoutingTable> {
        self.table()
    }

    fn seek_leader(&self, shard: ShardId, failures: u32) -> Option<NodeId> {
        let at = self.locate(Route::Shard(shard)).ok()?;
        match self.to_leader(&at, None, failures, failures > 0) {
            Target::Local => Some(self.node),
            Target::Remote(node) => Some(node),
            Target::Nowhere => None,
        }
    }

    fn learn(&self, group: GroupId, node: NodeId, error: Option<&Error>) {
        match error.map(|error| &error.reason) {
            None => self.learn_leader(group, node),
            Some(Reason::NotOwner { epoch }) => self.learn_epoch(*epoch),
            Some(_) => self.forget_leader(group, node),
        }
    }

    fn lost_quorum(&self, group: GroupId, status: &dyn StatusSource) -> Option<Error> {
        match self.registry().get(group) {
            Some(local) => local.lost_quorum(),
            None => status.out_of_reach().contains(&group).then(|| out_of_reach_error(group)),
        }
    }

    fn watch(
        &self,
        group: GroupId,
        leader: NodeId,
        key: &Bytes,
        changed: &Arc<ChangedKeys>,
    ) -> Result<KeyWatch, Error> {
        let local = self.registry().get(group).ok_or(Reason::NotLeader { group, leader: None })?;
        match local.leader() {
            Some(node) if node == leader => local.watch_key(key, changed),
            leader => Err(Reason::NotLeader { group, leader }.into()),
        }
    }

    fn feed_replica(&self, group: GroupId) -> Option<Box<dyn FeedReplica>> {
        self.registry().get(group)?.into_feed_replica()
    }

    fn shard_group(&self, group: GroupId) -> Option<ShardGroup> {
        self.registry().get(group)?.into_shard_group()
    }

    fn lock_state<'a>(
        &'a self,
        group: GroupId,
        key: &'a Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<LockState, Error>> {
        Box::pin(async move {
            let local =
                self.registry().get(group).ok_or(Reason::NotLeader { group, leader: None })?;
            local.lock_state(key, deadline).await
        })
    }

    fn read_available<'a>(
        &'a self,
        group: GroupId,
        queries: &'a [Query],
        mut consistency: Consistency,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Vec<Option<u128>>, Error>> {
        if consistency == Consistency::Linearizable && self.reads() != LinearizableReads::Quorum {
            consistency = Consistency::Lease;
        }
        Box::pin(async move {
            let local =
                self.registry().get(group).ok_or(Reason::NotLeader { group, leader: None })?;
            let mut all = Vec::with_capacity(queries.len());
            // Long entries of streams may take several reads. The first query of each is never deferred.
            while all.len() < queries.len() {
                let (answers, _) = local.read(&queries[all.len()..], consistency, deadline).await?;
                let answered =
                    answers.iter().take_while(|answer| **answer != Answer::Deferred).count();
                for answer in &answers[..answered.max(1)] {
                    all.push(available(answer)?);
                }
            }
            Ok(all)
        })
    }
}
