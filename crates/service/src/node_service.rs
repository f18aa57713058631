//! The service over Raft groups, as the node and its controller hold it.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::sampler::Sampler;
use raftcache_base::transport::PeerRefusal;
use raftcache_core::types::{Command, Consistency, Error, GroupId, NodeId, Query, Reply, ShardId};
use raftcache_raft::shard_group::ShardGroup;

use crate::feed::FeedHub;
use crate::forward::spread;
use crate::hot_keys::HotKeys;
use crate::{Admin, Admission, Coordinator, Registry, Service, ServiceParts};

pub type SharedService = Arc<dyn NodeService>;

impl ServiceParts<ShardGroup> {
    /// Builds the service of a node. A generic or `async` function compiles in the crate that uses it; behind the trait
    /// object, the whole request path compiles here.
    pub fn build(self) -> SharedService {
        let service = Service::new(self);
        service.inner.dispatcher.start_pop_exchange();
        Arc::new(service)
    }
}

/// The calls that no front end makes. Most are described at the method of [`Service`] with their name.
#[async_trait]
pub trait NodeService: Admin {
    fn registry(&self) -> &Registry<ShardGroup>;

    fn feed_hub(&self) -> Arc<FeedHub>;

    fn hot_keys(&self) -> &Arc<HotKeys>;

    fn coordinator(&self) -> &Arc<Coordinator>;

    fn admission(&self) -> &Admission;

    fn report_busy_functions(&self) -> Bytes;

    fn report_turns(&self) -> Bytes;

    async fn take_turns(&self, sampler: &Sampler, is_simulated: bool);

    /// Runs an internal command at a shard's leader. Does not follow slots to another shard.
    async fn run_internal(
        &self,
        shard: ShardId,
        command: Command,
        deadline: Instant,
    ) -> Result<Reply, Error>;

    /// Whether a shard serves the slots of a query. Fails if the shard cannot be read now.
    async fn serves_slots(
        &self,
        shard: ShardId,
        query: Query,
        consistency: Consistency,
        deadline: Instant,
    ) -> Result<bool, Error>;

    fn handle_forward(
        &self,
        from: NodeId,
        group: GroupId,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>>;

    /// Serves a `FrameKind::Pops`.
    fn handle_pops(
        &self,
        group: GroupId,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>>;

    /// Answers the status frame of a peer that follows `TOP_TAG`.
    async fn serve_top(&self, question: &[u8]) -> Result<Bytes, PeerRefusal>;

    async fn shutdown(&self);
}

#[async_trait]
impl NodeService for Service<ShardGroup> {
    fn registry(&self) -> &Registry<ShardGroup> {
        Service::registry(self)
    }

    fn feed_hub(&self) -> Arc<FeedHub> {
        Service::feed_hub(self)
    }

    fn hot_keys(&self) -> &Arc<HotKeys> {
        Service::hot_keys(self)
    }

    fn coordinator(&self) -> &Arc<Coordinator> {
        &self.inner.dispatcher.coordinator
    }

    fn report_busy_functions(&self) -> Bytes {
        Service::report_busy_functions(self)
    }

    fn report_turns(&self) -> Bytes {
        Service::report_turns(self)
    }

    async fn take_turns(&self, sampler: &Sampler, is_simulated: bool) {
        Service::take_turns(self, sampler, is_simulated).await
    }

    fn admission(&self) -> &Admission {
        Service::admission(self)
    }

    async fn run_internal(
        &self,
        shard: ShardId,
        command: Command,
        deadline: Instant,
    ) -> Result<Reply, Error> {
        self.inner.dispatcher.run_internal(shard, command, deadline).await
    }

    async fn serves_slots(
        &self,
        shard: ShardId,
        query: Query,
        consistency: Consistency,
        deadline: Instant,
    ) -> Result<bool, Error> {
        self.inner.dispatcher.serves_slots(shard, query, consistency, deadline).await
    }

    fn handle_forward(
        &self,
        from: NodeId,
        group: GroupId,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        let service = self.clone();
        spread(
            payload.len(),
            Box::pin(async move { service.handle_forward(from, group, payload).await }),
        )
    }

    fn handle_pops(
        &self,
        group: GroupId,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        let dispatcher = Arc::clone(&self.inner.dispatcher);
        Box::pin(async move { dispatcher.serve_pops(group, &payload).await })
    }

    async fn serve_top(&self, question: &[u8]) -> Result<Bytes, PeerRefusal> {
        self.inner.serve_top(question).await
    }

    async fn shutdown(&self) {
        Service::shutdown(self).await
    }
}
