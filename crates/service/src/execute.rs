//! The entry point of all front ends: runs an operation to its response.
//!
//! An operation on one key or shard runs as one shard request (`dispatch::dispatcher`): slot of the key -> routing
//! table -> the group's leader, local or remote -> answer. Failures are retried until the deadline, by the rules of
//! `retries::attempts`. An operation on several shards is split into shard requests (`dispatch::multi`,
//! `dispatch::fan_out`), or is one shard request at the coordinator (`cross_shard`).
//!
//! **Request ids.** A write that may have been proposed is retried only under a request id, so every forwarded write
//! has one: its caller's, else one from the node's pool (`request_ids`). Locally proposed writes get one too unless
//! `Options::local_ids` is off. The id costs about 24 bytes in the log and a remembered reply. In return, a leader
//! change during a proposal is a pause instead of a `Lost` for the client (a rolling restart moves every leadership
//! once).

mod admit;
mod library_store;
mod protocol_turns;
mod start_waits;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use raftcache_admin_model::{Fault, FaultKind, NodeStatus};
use raftcache_base::auth::{Authenticator, KnownUsers, UserChange};
use raftcache_base::metrics::Metrics;
use raftcache_base::pubsub::Broker;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::sampler::{self, Sampler};
use raftcache_base::runtime::watch;
use raftcache_base::trace::Tracer;
use raftcache_base::transport::cluster_clock::ClusterClock;
use raftcache_base::transport::{PeerRefusal, SharedTransport};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::commands::fields::{CacheSettings, Limits};
use raftcache_core::types::script::{ScriptSha, ScriptSource};
use raftcache_core::types::{
    Command, Error, GroupId, Level, NodeId, RequestId, RequestLimits, RoutingEpoch, ShardId,
    ShardOp, Slot, Write,
};
use raftcache_raft::metrics::RaftMetrics;

use self::protocol_turns::{ProtocolTurns, fetch_reports};
use crate::admission::batch_queue::BatchQueue;
use crate::admission::shedder::Shedder;
use crate::admission::{Admission, Permit};
use crate::api::{AccessControl, ClusterView, Execute, Messaging, Scripting};
use crate::blocking::Waiters;
use crate::control::cluster_control::ClusterControl;
use crate::control::recovery_progress::RecoveryProgress;
use crate::control::script_store::ScriptStore;
use crate::cross_shard::{Coordinator, ShardLeaders};
use crate::dispatch::abandoned_pops::AbandonedPops;
use crate::dispatch::acknowledger::Acknowledger;
use crate::dispatch::dispatcher::{Dispatcher, ShardRequest};
use crate::dispatch::forwarded::serve_frame;
use crate::dispatch::measure::Measures;
use crate::dispatch::pop_exchange::PopExchange;
use crate::dispatch::script_routing::prepare_scripts;
use crate::feed::{FeedHub, FeedWatch, WatchOptions};
use crate::forward::{Forwarder, Links};
use crate::hot_keys::mitigator::Mitigator;
use crate::hot_keys::{HotKeys, HotSet};
use crate::key_census::{KeyCensus, KeyReport, KeyStatistics};
use crate::metrics::ServiceMetrics;
use crate::replica_counts::ReplicaCounter;
use crate::request::check::{choose_read_mode, compress, stamp_and_check};
use crate::request::deadlines::split_request;
use crate::request::{Operation, Request, Response};
use crate::retries::request_ids::RequestIds;
use crate::routing::busy_shards::BusyShards;
use crate::routing::local_group::LocalGroup;
use crate::routing::registry::Registry;
use crate::routing::router::Router;
use crate::routing::status::{self, StatusSource};
use crate::service_options::Options;

/// The dependencies of a [`Service`].
pub struct ServiceParts<G> {
    pub node: NodeId,
    pub options: Options,
    /// The groups of this node; the caller keeps a clone and adds and removes groups.
    pub registry: Registry<G>,
    pub transport: SharedTransport,
    pub clock: Arc<ClusterClock>,
    /// The routing table this node holds.
    pub table: watch::Receiver<Arc<RoutingTable>>,
    /// Receives the highest epoch seen in any reply; the task that fetches the table watches it.
    pub epoch_seen: Arc<watch::Sender<RoutingEpoch>>,
    pub metrics: Arc<Metrics>,
    /// Replicas and readiness.
    pub status: Arc<dyn StatusSource>,
    pub control: Arc<dyn ClusterControl>,
    /// Drawn at random at each start of the node: no two starts may share request ids.
    pub session_seed: u128,
}

/// The service of a node. Clones are handles to the same one.
pub struct Service<G> {
    pub(crate) inner: Arc<Inner<G>>,
}

impl<G> Clone for Service<G> {
    fn clone(&self) -> Self {
        Service { inner: Arc::clone(&self.inner) }
    }
}

pub(crate) struct Inner<G> {
    admission: Admission,
    batch_queue: BatchQueue,
    turns: ProtocolTurns,
    shedder: Option<Arc<Shedder>>,
    pub(crate) dispatcher: Arc<Dispatcher<G>>,
    pub(crate) control: Arc<dyn ClusterControl>,
    pub(crate) hot_keys: Arc<HotKeys>,
    scripts: ScriptStore,
    broker: Arc<Broker>,
    waiters: Arc<Waiters>,
    feed: Arc<FeedHub>,
    replica_counter: ReplicaCounter,
    users: Arc<KnownUsers>,
    pub(crate) metrics: Arc<Metrics>,
    key_census: KeyCensus,
    pub(crate) recoveries: RecoveryProgress,
    /// Held during a backup, whose snapshot file takes disk space.
    pub(crate) backing_up: Arc<tokio::sync::Mutex<()>>,
    /// Held during the walk of a shard's keys, so that walks take at most one core.
    pub(crate) walking: tokio::sync::Mutex<()>,
}

fn forwarder_of<G: LocalGroup>(
    node: NodeId,
    router: &Arc<Router<G>>,
    table: &watch::Receiver<Arc<RoutingTable>>,
    busy: &Arc<BusyShards>,
    options: &Options,
    metrics: &Metrics,
) -> Forwarder {
    let (learner, replicas) = (Arc::clone(router), router.registry().clone());
    Forwarder::new(Links {
        node,
        transport: Arc::clone(&router.transport),
        table: table.clone(),
        forwarded: metrics.of::<ServiceMetrics>().forwarded.clone(),
        learn_epoch: Box::new(move |epoch| learner.learn_epoch(epoch)),
        confirmation: Box::new(move |group| replicas.get(group)?.confirmation()),
        breakers: Arc::clone(&router.breakers),
        busy: Arc::clone(busy),
        interruptions: Arc::clone(&metrics.interruptions),
        batches: AtomicU64::new(1),
        limits: options.forward,
        raft: options.raft.clone(),
        waited_seconds: metrics.of::<RaftMetrics>().queue_delay.with_label_values(&["forward"]),
    })
}

impl<G: LocalGroup> Service<G> {
    /// Needs no runtime until the first operation is executed.
    pub fn new(parts: ServiceParts<G>) -> Self {
        let ServiceParts { node, options, registry, transport, table, epoch_seen, metrics, .. } =
            parts;
        let (control, seed, raft) = (Arc::clone(&parts.control), parts.session_seed, &options.raft);
        let broker =
            Broker::new(node, &transport, &table, seed, options.pubsub_bytes_max, &metrics);
        let (wire, users, busy) = (Arc::clone(&transport), parts.control.users(), Arc::default());
        let router = Router::new(node, registry, wire, table.clone(), epoch_seen, options.reads);
        let status = Arc::clone(&parts.status);
        let feed =
            FeedHub::new(node, router.clone(), &transport, status, &table, options.feed, &metrics);
        let leaders = ShardLeaders::new(node, router.clone(), &transport, Arc::clone(&parts.clock));
        let forwarder = forwarder_of(node, &router, &table, &busy, &options, &metrics);
        let inner = Inner {
            waiters: Waiters::new(node, router.clone(), &transport, &users, seed, &metrics),
            replica_counter: ReplicaCounter::new(node, router.clone(), &transport),
            admission: Admission::new(options.admission, raft.queue_delay_interval, &metrics),
            batch_queue: BatchQueue::new(&options.admission, raft.queue_delay_target),
            turns: ProtocolTurns::new(raft.queue_delay_target, parts.clock, &metrics.read_gate),
            scripts: ScriptStore::new(&options.limits, table, control, &metrics),
            shedder: Shedder::new(&options.admission, &metrics).map(Arc::new),
            dispatcher: Arc::new_cyclic(|dispatcher| Dispatcher {
                baselines: Default::default(),
                spare: metrics.budgets.spare.clone(),
                node,
                router,
                forwarder,
                coordinator: Coordinator::new(leaders, &broker, seed, &metrics),
                coordinator_search: Default::default(),
                spanning_scripts: Default::default(),
                script_replies: Default::default(),
                busy,
                shortage: Default::default(),
                ids: RequestIds::new(seed),
                acknowledger: Acknowledger::new(dispatcher.clone()),
                abandoned: AbandonedPops::new(&metrics),
                pops: PopExchange::new(seed),
                measures: Measures::new(&metrics),
                mitigator: Mitigator::new(&metrics),
                tracer: Tracer::new(node, &options.tracing, options.slowlog, seed, &metrics),
                options,
                status: parts.status,
                scans: Default::default(),
                owned_slots: Default::default(),
            }),
            users,
            control: parts.control,
            hot_keys: HotKeys::new(node, &transport, seed, &metrics),
            broker,
            feed,
            metrics: Arc::clone(&metrics),
            key_census: KeyCensus::default(),
            recoveries: RecoveryProgress::default(),
            backing_up: Arc::default(),
            walking: tokio::sync::Mutex::default(),
        };
        Service { inner: Arc::new(inner) }
    }

    /// The groups of this node.
    pub fn registry(&self) -> &Registry<G> {
        self.inner.dispatcher.router.registry()
    }

    pub fn feed_hub(&self) -> Arc<FeedHub> {
        Arc::clone(&self.inner.feed)
    }

    pub fn hot_keys(&self) -> &Arc<HotKeys> {
        &self.inner.hot_keys
    }

    /// Admission control; its `stop` and `drain` implement a graceful stop.
    pub fn admission(&self) -> &Admission {
        &self.inner.admission
    }

    /// Serves a frame of operations forwarded by `from`. A failure of the group fails the whole frame.
    ///
    /// # Errors
    /// Only if the frame cannot be decoded; nothing was done then.
    pub async fn handle_forward(
        &self,
        from: NodeId,
        group: GroupId,
        payload: Bytes,
    ) -> Result<Bytes, PeerRefusal> {
        serve_frame(&self.inner.dispatcher, &self.inner.admission, from, group, payload).await
    }

    /// Answers a `FrameKind::Turns`.
    pub fn report_turns(&self) -> Bytes {
        Bytes::copy_from_slice(&[self.inner.turns.report()])
    }

    /// Shares an overload between the protocols, until dropped. A simulated node is never busy, so that a seed replays.
    pub async fn take_turns(&self, sampler: &Sampler, is_simulated: bool) {
        let Dispatcher { node, router, measures, .. } = &*self.inner.dispatcher;
        let fetch = || {
            let table = router.table();
            let is_asked = |peer: &NodeId| peer != node && table.level.has_turn_reports();
            fetch_reports(&router.transport, table.nodes.keys().copied().filter(is_asked).collect())
        };
        let mut busy = sampler::busy_time();
        let was_saturated = move |time: Duration| {
            let before = std::mem::replace(&mut busy, sampler::busy_time());
            let was_busy = !is_simulated && busy.saturating_sub(before) >= time / 2;
            measures.met_standing_queue.swap(false, Ordering::Relaxed) || was_busy
        };
        self.inner.turns.run(sampler, was_saturated, fetch).await;
    }

    /// Stops the forwarding tasks and awaits them. Drain first.
    pub async fn shutdown(&self) {
        self.inner.admission.stop();
        self.inner.waiters.shutdown().await;
        self.inner.feed.shutdown().await;
        self.inner.dispatcher.coordinator.shutdown().await;
        self.inner.dispatcher.abandoned.shutdown().await;
        self.inner.dispatcher.pops.shutdown().await;
        self.inner.dispatcher.acknowledger.shutdown().await;
        self.inner.dispatcher.forwarder.shutdown().await;
    }
}

impl<G: LocalGroup> Execute for Service<G> {
    fn execute(&self, request: Request) -> BoxFuture<'_, Result<Response, Error>> {
        Box::pin(self.inner.execute(request))
    }

    fn acknowledge_reply(&self, id: RequestId, slot: Slot, bytes: usize) {
        self.inner.dispatcher.acknowledger.on_receipt(&self.table(), id, slot, bytes);
    }

    fn tracer(&self) -> Arc<Tracer> {
        Arc::clone(&self.inner.dispatcher.tracer)
    }

    fn shedder(&self) -> Option<Arc<Shedder>> {
        self.inner.shedder.clone()
    }

    fn batch_queue(&self) -> Option<&BatchQueue> {
        Some(&self.inner.batch_queue)
    }

    fn busy_shards(&self) -> Arc<BusyShards> {
        Arc::clone(&self.inner.dispatcher.busy)
    }

    fn waiters(&self) -> Option<Arc<Waiters>> {
        Some(Arc::clone(&self.inner.waiters))
    }

    fn replica_counter(&self) -> Option<&ReplicaCounter> {
        Some(&self.inner.replica_counter)
    }
}

impl<G: LocalGroup> ClusterView for Service<G> {
    fn status(&self) -> NodeStatus {
        // A scrape reads the status first, so its gauges show a flush.
        self.inner.scripts.follow_table();
        let dispatcher = &self.inner.dispatcher;
        let mut status = status::assemble(
            dispatcher.node,
            self.inner.not_ready_because(),
            dispatcher.status.as_ref(),
        );
        status.linearizable_reads = dispatcher.router.reads();
        if self.inner.admission.is_memory_exceeded() {
            let why = "writes are refused: the process takes more than memory.process_max";
            status.refuses_writes.push(why.to_owned());
            status.faults.push(Fault::new(FaultKind::MemoryFull, why));
        }
        status.warnings.extend_from_slice(&status.refuses_writes);
        status.warnings.extend_from_slice(&status.transactions_blocked);
        status.advisories.extend(self.inner.metrics.oversized.warnings());
        status.advisories.extend(self.inner.metrics.waits.warning());
        if status.levels.upgrade_pending {
            let level = status.levels.level;
            status.advisories.push(format!(
                "all nodes are upgraded, and the cluster is still at {level}: run raftcache upgrade finish"
            ));
        }
        status.warnings.extend_from_slice(&status.advisories);
        status
    }

    fn key_statistics(&self) -> BoxFuture<'_, KeyStatistics> {
        let (inner, table) = (&*self.inner, self.table());
        let Dispatcher { node: own, router, status, .. } = &*inner.dispatcher;
        let nodes = table.nodes.keys().filter(|node| *node != own).chain([own]).copied().collect();
        let ask = move |node: NodeId, deadline: Instant| async move {
            if node == *own {
                Some(KeyReport::new(&status.replicas(), &inner.metrics))
            } else if router.is_connected(node) {
                router.peer_report(node, KeyReport::REQUEST, deadline).await.ok()
            } else {
                None
            }
        };
        Box::pin(async move { inner.key_census.count(&table, nodes, ask).await })
    }

    fn used_bytes(&self) -> u64 {
        let groups = self.registry().all().into_iter();
        groups.filter_map(|(_, group)| Some(group.into_shard_group()?.used_bytes())).sum()
    }

    fn is_ready(&self) -> bool {
        self.inner.not_ready_because().is_empty()
    }

    fn table(&self) -> Arc<RoutingTable> {
        self.inner.dispatcher.router.table()
    }

    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.inner.dispatcher.router.leader(GroupId::of_shard(shard))
    }

    fn has_quorum(&self, shard: ShardId) -> bool {
        self.inner.dispatcher.has_quorum(shard)
    }

    fn is_connected(&self, node: NodeId) -> bool {
        self.inner.dispatcher.router.is_connected(node)
    }

    fn level(&self) -> Level {
        self.inner.level()
    }

    fn request_limits(&self) -> RequestLimits {
        match self.inner.dispatcher.router.request_limits() {
            // The table has not reached the floor yet.
            RequestLimits::SMALL => RequestLimits::DEFAULT,
            large => large,
        }
    }
}

#[async_trait]
impl<G: LocalGroup> AccessControl for Service<G> {
    fn auth(&self) -> &Authenticator {
        self.inner.users.auth()
    }

    fn has_current_users(&self) -> bool {
        self.inner.users.is_confirmed() && self.inner.dispatcher.router.reaches_floor()
    }

    fn check_users_version(&self, checked: u64) -> Result<(), Error> {
        self.inner.users.check_version(checked)
    }

    async fn change_users(&self, change: UserChange, deadline: Instant) -> Result<usize, Error> {
        let _permit = self.inner.admission.admit_unlimited()?;
        self.inner.wait_until_serving(deadline).await?;
        self.inner.control.change_users(change, deadline).await
    }
}

#[async_trait]
impl<G: LocalGroup> Messaging for Service<G> {
    fn broker(&self) -> Option<&Arc<Broker>> {
        Some(&self.inner.broker)
    }

    async fn admit_pubsub(
        &self,
        bytes: Option<usize>,
        arrived: Instant,
        deadline: Instant,
    ) -> Result<Permit<'_>, Error> {
        self.inner.admit_keyless(bytes, arrived, deadline).await
    }

    async fn watch(
        &self,
        options: WatchOptions,
        arrived: Instant,
        deadline: Instant,
    ) -> Result<FeedWatch, Error> {
        let _permit = self.inner.admit_keyless(Some(0), arrived, deadline).await?;
        self.inner.dispatcher.placed(deadline).await?;
        FeedWatch::open(&self.inner.feed, options, deadline).await
    }
}

#[async_trait]
impl<G: LocalGroup> Scripting for Service<G> {
    fn cached_script(&self, sha: &ScriptSha) -> Option<ScriptSource> {
        self.inner.scripts.cached(sha)
    }

    fn has_loaded_script(&self, sha: &ScriptSha) -> bool {
        self.inner.scripts.has_loaded(sha)
    }

    fn cache_script(&self, source: &ScriptSource) {
        self.inner.scripts.cache(source);
    }

    async fn load_script(&self, source: ScriptSource, deadline: Instant) -> Result<(), Error> {
        let _permit = self.inner.admit_code(source.text.len())?;
        self.inner.wait_until_serving(deadline).await?;
        self.inner.scripts.load(source, deadline).await
    }

    async fn find_script(
        &self,
        sha: ScriptSha,
        deadline: Instant,
    ) -> Result<Option<ScriptSource>, Error> {
        let _permit = self.inner.admission.admit_unlimited()?;
        self.inner.wait_until_serving(deadline).await?;
        self.inner.scripts.find(sha, deadline).await
    }

    async fn flush_scripts(&self, deadline: Instant) -> Result<(), Error> {
        let _permit = self.inner.admission.admit_unlimited()?;
        self.inner.wait_until_serving(deadline).await?;
        self.inner.scripts.flush(deadline).await
    }
}

impl<G: LocalGroup> Inner<G> {
    fn not_ready_because(&self) -> Vec<String> {
        let Dispatcher { node, router, status, .. } = &*self.dispatcher;
        let (registry, stopping) = (router.registry(), self.admission.is_stopping());
        status::not_ready_because(*node, &router.table(), registry, stopping, status.as_ref())
    }

    fn level(&self) -> Level {
        let level = || self.dispatcher.router.table().level;
        if level() == Level::MAX {
            return Level::MAX;
        }
        // The table is read last: it may just have caught up.
        let possible = self.dispatcher.status.possible_level().unwrap_or_default().max(level());
        // A request below the floor waits for it, so no front end may refuse the request for its level.
        possible.max(Level::FLOOR)
    }

    fn execute(&self, mut request: Request) -> impl Future<Output = Result<Response, Error>> {
        prepare_scripts(request.span, &mut request.operation);
        let Options { limits, cache, .. } = &self.dispatcher.options;
        self.execute_with(request, (limits, cache), self.hot_keys.hot_set(), false)
    }

    /// Executes a request under these limits and defaults, and mitigates these hot keys.
    #[inline]
    pub(crate) async fn execute_with(
        &self,
        mut request: Request,
        (limits, cache): (&Limits, &CacheSettings),
        hot: Option<Arc<HotSet>>,
        reaches_closed: bool,
    ) -> Result<Response, Error> {
        let (_permit, bytes) = self.admit(&request)?;
        let mut turn = self.turns.enter(&request);
        if turn.may_wait() {
            let waited = Box::pin(turn.wait(&request)).await;
            waited.map_err(|error| self.dispatcher.measures.refused(error))?;
        }
        if !self.dispatcher.router.reaches_floor() {
            Box::pin(self.wait_for_floor(request.deadline)).await?;
        }
        let dispatcher = &self.dispatcher;
        let (reads, level) = dispatcher.router.reads_and_level();
        choose_read_mode(reads, &mut request.operation);
        let in_force = || dispatcher.router.request_limits();
        stamp_and_check(limits, cache, in_force, &mut request.operation)?;
        request.operation.mark_kept();
        // Before it is forwarded: an older build could not decode it.
        if level < Level::MAX {
            Box::pin(self.check_level(&mut request)).await?;
        }
        if self.admission.is_memory_exceeded() && request.operation.may_increase_size() {
            Box::pin(self.admit_growth(&mut request)).await?;
        }
        dispatcher.measures.asked(&request.operation);
        if self.users.is_confirmed() {
            self.users.check_arrival(request.arrived)?;
        } else {
            Box::pin(self.confirm_users(request.arrived, request.deadline)).await?;
        }
        let (mut operation, caller) =
            split_request(request, bytes, &dispatcher.options.limits, reaches_closed);
        let sampled = self.hot_keys.sampler.observe(&operation, caller.span);
        compress(cache, &mut operation);
        let result = match operation {
            Operation::Shard(ShardOp::Write(Write {
                command: Command::Script(script), ..
            })) if script.is_keyless => {
                Box::pin(dispatcher.keyless_script(script, caller)).await.map(Response::Shard)
            }
            Operation::Shard(operation) => {
                let spans = dispatcher.spans_shards(&operation);
                let shard_request = ShardRequest::new(operation, caller)?;
                let answer = dispatcher.run_mitigated(&shard_request, spans, hot.as_deref()).await;
                answer.map(Response::Shard)
            }
            // Boxed: every request would carry their size.
            Operation::Multi(op) => Box::pin(dispatcher.multi(op, caller, hot.as_deref())).await,
            Operation::Scan(scan) => Box::pin(dispatcher.scan(scan, caller)).await,
            Operation::Keys(keys) => Box::pin(dispatcher.keys(*keys, caller)).await,
            Operation::Size { scope, consistency } => {
                Box::pin(dispatcher.size(scope, consistency, caller)).await
            }
            Operation::KillScripts => Box::pin(dispatcher.kill_scripts(caller)).await,
            Operation::Flush { database, slots } => {
                Box::pin(dispatcher.flush(database, slots, caller)).await
            }
        };
        turn.on_end(result.as_ref().err());
        if let (Some(sampled), Ok(response)) = (sampled, &result) {
            sampled.answered(response);
        }
        result
    }
}
