//! The service's interface to a local replica.

use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::codec::forward::Confirmation;
use raftcache_core::types::script::BusyFunction;
use raftcache_core::types::waiting::LockState;
use raftcache_core::types::{
    Answer, Consistency, Error, FillAnswer, Freshness, GetOrFill, NodeId, Query, Reason, Reply,
    Write,
};
use raftcache_raft::key_watches::{ChangedKeys, KeyWatch};
use raftcache_raft::long_work::LongWorkGuard;
use raftcache_raft::reads::late_answers::LateAnswers;
use raftcache_raft::replica::Chunks;
use raftcache_raft::shard_group::ShardGroup;

use crate::routing::feed_replica::FeedReplica;

/// A group's replica on this node. Clones are handles to the same replica.
pub trait LocalGroup: Clone + Send + Sync + 'static {
    /// Proposes writes, in order, as one unit. Ends by `deadline`. One reply for each write.
    fn write(
        &self,
        writes: Vec<Write>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<Reply>, Error>> + Send;

    /// Reads at a consistency. Ends by `deadline`. One answer for each query.
    fn read(
        &self,
        queries: &[Query],
        consistency: Consistency,
        deadline: Instant,
    ) -> impl Future<Output = Result<(Vec<Answer>, Freshness), Error>> + Send;

    /// Reads keys at a consistency, as `read` does, but leaves cold and compressed values to `late`.
    fn read_lazily(
        &self,
        queries: &[Query],
        consistency: Consistency,
        deadline: Instant,
        late: &mut LateAnswers,
    ) -> impl Future<Output = Result<(Vec<Answer>, Freshness), Error>> + Send {
        let _ = late;
        self.read(queries, consistency, deadline)
    }

    /// Reads keys as `read_lazily` does. `carried` is the `confirmation` of the node that forwarded the reads.
    fn read_carrying(
        &self,
        queries: &[Query],
        consistency: Consistency,
        carried: Option<&Confirmation>,
        deadline: Instant,
        late: &mut LateAnswers,
    ) -> impl Future<Output = Result<(Vec<Answer>, Freshness), Error>> + Send {
        let _ = carried;
        self.read_lazily(queries, consistency, deadline, late)
    }

    /// This replica's confirmation of its leader, valid for reads that began before the call.
    fn confirmation(&self) -> Option<Confirmation> {
        None
    }

    /// Reads a key, issues its fill token, or waits for the token's holder. Ends by `deadline`.
    fn get_or_fill(
        &self,
        ask: &GetOrFill,
        deadline: Instant,
    ) -> impl Future<Output = Result<FillAnswer, Error>> + Send;

    /// Streams a snapshot that includes every write acknowledged before the call. Leader only. Starts by `deadline`.
    fn snapshot(&self, deadline: Instant) -> impl Future<Output = Result<Chunks, Error>> + Send {
        let _ = deadline;
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// See `ShardGroup::backup_chunks`.
    fn backup_chunks(&self, backup: u64) -> Result<Chunks, Error> {
        let _ = backup;
        Err(Reason::NotReady.into())
    }

    /// Adds `key` to `changed` whenever this replica applies a change of it.
    fn watch_key(&self, key: &Bytes, changed: &Arc<ChangedKeys>) -> Result<KeyWatch, Error> {
        let _ = (key, changed);
        Err(Reason::NotReady.into())
    }

    /// See `ShardGroup::lock_state`.
    fn lock_state(
        &self,
        key: &Bytes,
        deadline: Instant,
    ) -> impl Future<Output = Result<LockState, Error>> + Send {
        let _ = (key, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Until the guard is dropped, the default deadlines of the group's callers are extended.
    fn begin_long_work(&self) -> Option<LongWorkGuard> {
        None
    }

    /// The replica's change feed; `None` if it serves none.
    fn into_feed_replica(self) -> Option<Box<dyn FeedReplica>> {
        None
    }

    /// The Raft group, which takes part in cross-shard batches.
    fn into_shard_group(self) -> Option<ShardGroup> {
        None
    }

    /// The error for callers if the group has lacked a quorum for too long to wait; nothing was proposed.
    fn lost_quorum(&self) -> Option<Error> {
        None
    }

    /// The leader known to this replica; `None` without a quorum.
    fn leader(&self) -> Option<NodeId>;

    /// Waits until the leading node, as believed here, is not `seen` any more.
    fn leader_changed(&self, seen: Option<NodeId>) -> impl Future<Output = Option<NodeId>> + Send;

    /// For `FUNCTION STATS`.
    fn busy_function(&self) -> Option<BusyFunction> {
        None
    }
}

impl LocalGroup for ShardGroup {
    fn busy_function(&self) -> Option<BusyFunction> {
        ShardGroup::busy_function(self)
    }

    fn write(
        &self,
        writes: Vec<Write>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<Reply>, Error>> {
        ShardGroup::write(self, writes, deadline)
    }

    fn read(
        &self,
        queries: &[Query],
        consistency: Consistency,
        deadline: Instant,
    ) -> impl Future<Output = Result<(Vec<Answer>, Freshness), Error>> {
        ShardGroup::read(self, queries, consistency, deadline)
    }

    fn read_lazily(
        &self,
        queries: &[Query],
        consistency: Consistency,
        deadline: Instant,
        late: &mut LateAnswers,
    ) -> impl Future<Output = Result<(Vec<Answer>, Freshness), Error>> {
        ShardGroup::read_lazily(self, queries, consistency, deadline, late)
    }

    fn read_carrying(
        &self,
        queries: &[Query],
        consistency: Consistency,
        carried: Option<&Confirmation>,
        deadline: Instant,
        late: &mut LateAnswers,
    ) -> impl Future<Output = Result<(Vec<Answer>, Freshness), Error>> {
        ShardGroup::read_carrying(self, queries, consistency, carried, deadline, late)
    }

    fn confirmation(&self) -> Option<Confirmation> {
        self.replica().confirmation()
    }

    async fn get_or_fill(&self, ask: &GetOrFill, deadline: Instant) -> Result<FillAnswer, Error> {
        ShardGroup::get_or_fill(self, ask, deadline).await
    }

    fn watch_key(&self, key: &Bytes, changed: &Arc<ChangedKeys>) -> Result<KeyWatch, Error> {
        Ok(ShardGroup::watch_key(self, key, changed))
    }

    async fn lock_state(&self, key: &Bytes, deadline: Instant) -> Result<LockState, Error> {
        ShardGroup::lock_state(self, key, deadline).await
    }

    fn into_feed_replica(self) -> Option<Box<dyn FeedReplica>> {
        Some(Box::new(self))
    }

    fn into_shard_group(self) -> Option<ShardGroup> {
        Some(self)
    }

    fn begin_long_work(&self) -> Option<LongWorkGuard> {
        Some(self.replica().begin_long_work())
    }

    fn backup_chunks(&self, backup: u64) -> Result<Chunks, Error> {
        ShardGroup::backup_chunks(self, backup)
    }

    async fn snapshot(&self, deadline: Instant) -> Result<Chunks, Error> {
        ShardGroup::snapshot(self, deadline).await
    }

    fn lost_quorum(&self) -> Option<Error> {
        ShardGroup::lost_quorum(self)
    }

    fn leader(&self) -> Option<NodeId> {
        ShardGroup::leader(self)
    }

    async fn leader_changed(&self, seen: Option<NodeId>) -> Option<NodeId> {
        ShardGroup::leader_changed(self, seen).await
    }
}
