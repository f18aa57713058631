//! The state that all watches of a node share. A shard's tail runs only while a watch reads that shard.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prometheus::IntCounter;
use raftcache_base::byte_budget::ByteBudget;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::{task, watch};
use raftcache_base::transport::{PeerRefusal, SharedTransport};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::feed_frames;
use raftcache_core::types::{Error, Generation, GroupId, NodeId, Resource, ShardId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::shard_feeds::ShardFeeds;
use super::tail::ShardTail;
use super::tail_state::WatchInterest;
use super::watch_options::FeedLimits;
use crate::metrics::ServiceMetrics;
use crate::metrics::feed_metrics::FeedMetrics;
use crate::routing::shard_access::ShardAccess;
use crate::routing::status::StatusSource;

/// A task that ends when this handle is dropped, or the hub stops.
pub(super) type FeedTask = AbortOnDropHandle<Option<Option<()>>>;
type Tails = BTreeMap<(ShardId, Generation), (Arc<ShardTail>, FeedTask)>;

/// The change feed of one node.
pub struct FeedHub {
    pub(super) feeds: Arc<ShardFeeds>,
    pub(super) table: watch::Receiver<Arc<RoutingTable>>,
    pub(super) budget: ByteBudget,
    pub(super) metrics: FeedMetrics,
    pub(super) stopping: CancellationToken,
    // parking_lot: never held across an await. Taken before a tail's state.
    tails: Mutex<Tails>,
    tasks: TaskTracker,
    watcher_permits: Arc<Semaphore>,
    watchers_max: usize,
    refused: IntCounter,
}

/// A watch's queue at a tail, until it is dropped.
pub(super) struct TailSubscription {
    pub(super) hub: Arc<FeedHub>,
    pub(super) tail: Arc<ShardTail>,
    pub(super) interest: Arc<WatchInterest>,
    pub(super) id: u64,
}

impl FeedHub {
    pub(crate) fn new(
        node: NodeId,
        shards: Arc<dyn ShardAccess>,
        transport: &SharedTransport,
        status: Arc<dyn StatusSource>,
        table: &watch::Receiver<Arc<RoutingTable>>,
        limits: FeedLimits,
        metrics: &Metrics,
    ) -> Arc<Self> {
        Arc::new(FeedHub {
            feeds: Arc::new(ShardFeeds { node, shards, transport: Arc::clone(transport), status }),
            table: table.clone(),
            budget: metrics.budgets.named("watches", limits.buffers_size_max),
            metrics: metrics.of::<ServiceMetrics>().feed.clone(),
            stopping: CancellationToken::new(),
            tails: Mutex::default(),
            tasks: TaskTracker::new(),
            watcher_permits: Arc::new(Semaphore::new(limits.watchers_max)),
            watchers_max: limits.watchers_max,
            refused: metrics.refused.with_label_values(&["watchers"]),
        })
    }

    /// Serves a peer's `FrameKind::Feed`.
    ///
    /// # Errors
    /// Only if the frame cannot be decoded.
    pub fn handle(
        self: Arc<Self>,
        group: GroupId,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        Box::pin(async move {
            let call = feed_frames::decode_call(payload)
                .map_err(|error| PeerRefusal(error.to_string()))?;
            Ok(feed_frames::encode_answer(&self.feeds.serve(group, call).await))
        })
    }

    /// Ends all watches of this node with `Stopping`. Peers are still served.
    pub fn stop(&self) {
        self.stopping.cancel();
    }

    pub(crate) async fn shutdown(&self) {
        self.stop();
        self.tasks.close();
        self.tasks.wait().await;
    }

    pub(super) fn admit(&self) -> Result<OwnedSemaphorePermit, Error> {
        Arc::clone(&self.watcher_permits).try_acquire_owned().map_err(|_| {
            self.refused.inc();
            Error::exhausted(Resource::Watchers, self.watchers_max)
        })
    }

    pub(super) fn spawn(
        &self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> FeedTask {
        // Boxed: each wrapper would hold a copy of it.
        let work = self.stopping.clone().run_until_cancelled_owned(Box::pin(work));
        AbortOnDropHandle::new(task::spawn(name, self.tasks.track_future(work)))
    }

    pub(super) fn subscribe(
        self: &Arc<Self>,
        shard: ShardId,
        generation: Generation,
        interest: &Arc<WatchInterest>,
    ) -> TailSubscription {
        let mut tails = self.tails.lock();
        let (tail, _) = tails.entry((shard, generation)).or_insert_with(|| {
            let tail = Arc::new(ShardTail::new(shard, generation, Arc::clone(&self.feeds)));
            let running = Arc::clone(&tail);
            let run = async move { task::restarted("feed tail", || running.run()).await };
            (tail, self.spawn("feed tail", run))
        });
        let id = tail.state.lock().subscribe(Arc::clone(interest), self.budget.reservation());
        TailSubscription {
            hub: Arc::clone(self),
            tail: Arc::clone(tail),
            interest: Arc::clone(interest),
            id,
        }
    }
}

impl Drop for TailSubscription {
    fn drop(&mut self) {
        let mut tails = self.hub.tails.lock();
        if self.tail.state.lock().unsubscribe(self.id) {
            tails.remove(&(self.tail.shard, self.tail.generation));
        }
    }
}
