//! Takes a request of the feed to a replica, local or remote, and serves it there.

use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_base::transport::{FrameKind, SharedTransport};
use raftcache_core::codec::feed_frames::{self, FeedAnswer, FeedCall, FeedReadMode};
use raftcache_core::feed::{
    Detail, FeedRead, FeedReply, FeedRequest, ReadFrom, TreeReply, TreeRequest,
};
use raftcache_core::types::{Error, FeedMode, GroupId, NodeId, Reason, ShardAnswer};
use tokio::time::timeout;

use crate::routing::feed_replica::FeedReplica;
use crate::routing::shard_access::ShardAccess;
use crate::routing::status::StatusSource;

/// The deadline of one call to one replica.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest wait for a new entry, after which a tail chooses its replica again.
pub(super) const POLL_TIMEOUT: Duration = Duration::from_millis(250);

/// A reply, and the node whose replica made it.
pub(super) type ServedReply = (FeedReply, NodeId);

/// The rings of all shards, as this node reaches them.
pub(super) struct ShardFeeds {
    pub(super) node: NodeId,
    pub(super) shards: Arc<dyn ShardAccess>,
    pub(super) transport: SharedTransport,
    pub(super) status: Arc<dyn StatusSource>,
}

impl ShardFeeds {
    /// This node's replica of the request's shard and generation.
    pub(super) fn local(&self, request: &FeedRequest) -> Option<Box<dyn FeedReplica>> {
        let table = self.shards.routing_table();
        let placement = table.shards.get(&request.shard)?;
        let replica = self.shards.feed_replica(GroupId::of_shard(request.shard))?;
        (placement.generation == request.generation && replica.belongs_to(placement))
            .then_some(replica)
    }

    /// Reads at the leader, after so many failures in a row. Follows one hint; the caller retries all else.
    pub(super) async fn read(
        &self,
        mode: FeedReadMode,
        request: &FeedRequest,
        failures: u32,
    ) -> Result<ServedReply, Error> {
        let group = GroupId::of_shard(request.shard);
        let sought = self.shards.seek_leader(request.shard, failures);
        let mut node = sought.ok_or(Reason::NoLeader { group })?;
        for _ in 0..2 {
            let reply = self.read_at(node, mode, request).await;
            self.shards.learn(group, node, reply.as_ref().err());
            match reply {
                Err(Error { reason: Reason::NotLeader { leader: Some(hint), .. }, .. }) => {
                    node = hint
                }
                Ok(FeedReply::TooOld) => return Ok(self.read_at_followers(request, node).await),
                reply => return Ok((reply?, node)),
            }
        }
        Err(Reason::NoLeader { group }.into())
    }

    /// A leader that has restarted lacks records that its followers may still hold.
    async fn read_at_followers(&self, request: &FeedRequest, leader: NodeId) -> ServedReply {
        let table = self.shards.routing_table();
        let replicas = table.shards.get(&request.shard).map_or(&[][..], |shard| &shard.replicas);
        for placed in replicas {
            if placed.node != leader
                && let Ok(FeedReply::Read(read)) =
                    self.read_at(placed.node, FeedReadMode::AnyReplica, request).await
                && request.from != ReadFrom::Point(read.next)
            {
                // The records are committed, but the head is not confirmed.
                return (FeedReply::Read(FeedRead { head: None, ..read }), placed.node);
            }
        }
        (FeedReply::TooOld, leader)
    }

    async fn read_at(
        &self,
        node: NodeId,
        mode: FeedReadMode,
        request: &FeedRequest,
    ) -> Result<FeedReply, Error> {
        let call = FeedCall::Read(mode, request.clone());
        match self.call(node, GroupId::of_shard(request.shard), call).await? {
            FeedAnswer::Read(reply) => Ok(reply),
            FeedAnswer::Tree(_) => Err(ShardAnswer::mismatch()),
        }
    }

    pub(super) async fn read_tree(
        &self,
        node: NodeId,
        group: GroupId,
        request: &TreeRequest,
    ) -> Result<TreeReply, Error> {
        match self.call(node, group, FeedCall::Tree(request.clone())).await? {
            FeedAnswer::Tree(reply) => Ok(reply),
            FeedAnswer::Read(_) => Err(ShardAnswer::mismatch()),
        }
    }

    async fn call(
        &self,
        node: NodeId,
        group: GroupId,
        call: FeedCall,
    ) -> Result<FeedAnswer, Error> {
        if node == self.node {
            return self.serve(group, call).await;
        }
        let failed = |detail: String| Error::from(Reason::ReadFailed { detail });
        let (frame, deadline) = (feed_frames::encode_call(&call), now() + CALL_TIMEOUT);
        let answer = self.transport.call(node, group, FrameKind::Feed, frame, deadline).await;
        let answer = answer.map_err(|error| failed(error.to_string()))?;
        feed_frames::decode_answer(answer).map_err(|error| failed(error.to_string()))?
    }

    /// Answers a call from the local replica.
    pub(super) async fn serve(&self, group: GroupId, call: FeedCall) -> Result<FeedAnswer, Error> {
        let absent = Reason::NotLeader { group, leader: None };
        let (mode, request) = match call {
            FeedCall::Read(mode, request) => (mode, request),
            FeedCall::Tree(request) => {
                let replica = self.shards.feed_replica(group).ok_or(absent)?;
                replica.wait_free().await;
                return replica.read_tree(&request).map(FeedAnswer::Tree);
            }
        };
        let replica = self.local(&request).ok_or(absent)?;
        if mode != FeedReadMode::AnyReplica {
            let recording = match request.filter.detail {
                Detail::Keys | Detail::Values => FeedMode::Changes,
                Detail::Replication | Detail::Deltas => FeedMode::Replication,
            };
            replica.prepare(recording, request.confirm, now() + CALL_TIMEOUT).await?;
        }
        if let (FeedReadMode::LongPoll, ReadFrom::Point(point)) = (mode, request.from) {
            // An idle shard answers with no records.
            let _ = timeout(POLL_TIMEOUT, replica.wait_applied(point)).await;
        }
        replica.wait_free().await;
        let reply = replica.read_feed(&request, &mut |_| true)?;
        let filled = timeout(CALL_TIMEOUT, replica.fill_listing(reply)).await;
        let late =
            |_| Reason::ReadFailed { detail: "the disk tier did not answer in time".to_owned() };
        filled.map_err(late)?.map(FeedAnswer::Read)
    }
}
