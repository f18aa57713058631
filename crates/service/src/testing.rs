//! Fakes that run a [`Service`](crate::Service) over real state machines, without Raft.

mod blocking_call;
mod fake_service;
mod no_controller;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Clock as _, Instant, SystemClock, now};
use raftcache_base::runtime::watch;
use raftcache_base::transport::cluster_clock::ClusterClock;
use raftcache_base::transport::{self, FrameKind, Transport};
use raftcache_core::cluster::table::{RoutingTable, ShardPlacement};
use raftcache_core::feed::{FeedReply, FeedRequest, Point, TreeReply, TreeRequest};
use raftcache_core::shard::machine::{Due, Machine, MachineConfig};
use raftcache_core::shard::unfilled::Unfilled;
use raftcache_core::types::Level;
use raftcache_core::types::waiting::LockState;
use raftcache_core::types::{
    Answer, Batch, ClockUpdate, Command, Consistency, Error, FeedMode, FillAnswer, Freshness, Get,
    GetOrFill, GroupId, NodeId, Query, Reason, RecordFeed, Refusal, Reply, RoutingEpoch, SlotSet,
    Write,
};
use raftcache_raft::key_watches::{ChangedKeys, KeyWatch, KeyWatches};

use crate::routing::feed_replica::FeedReplica;
use crate::{LocalGroup, Options, Registry, ReplicaStatus, ServiceParts, StatusSource};

pub use blocking_call::run_blocking;
pub use fake_service::FakeService;
pub(crate) use no_controller::NoController;

/// How a [`MachineGroup`] behaves.
#[derive(Clone, Debug)]
pub struct MachineGroupOptions {
    pub leader: NodeId,
    pub owned: SlotSet,
    pub bytes_max: u64,
    pub level: Level,
    /// Log time is the wall clock. Otherwise it is 1000 ms plus the log index, and the time of day is unknown.
    pub wall_clock: bool,
    /// Other tasks run before each read and write, as they do while Raft works.
    pub yields: bool,
    /// Writes are kept in [`MachineGroupState::writes`].
    pub records: bool,
    /// Another caller always holds the fill token, and nobody waits for it.
    pub fills_busy: bool,
}

impl Default for MachineGroupOptions {
    fn default() -> Self {
        MachineGroupOptions {
            leader: NodeId(1),
            owned: SlotSet::all(),
            bytes_max: 256 << 20,
            level: Level::MAX,
            wall_clock: true,
            yields: false,
            records: false,
            fills_busy: false,
        }
    }
}

/// A group of one replica that always leads and applies each write at once.
#[derive(Clone, Debug)]
pub struct MachineGroup {
    pub state: Arc<Mutex<MachineGroupState>>,
    leader: NodeId,
    yields: bool,
    fills_busy: bool,
    /// Wakes callers that wait for a fill or for the feed.
    written: Arc<watch::Sender<()>>,
    key_watches: Arc<KeyWatches>,
}

/// The state of a [`MachineGroup`], for tests to inspect and change.
#[derive(Debug)]
pub struct MachineGroupState {
    pub machine: Machine,
    /// Entries applied.
    pub index: u64,
    /// Calls of `LocalGroup::read` that were not stale.
    pub barriers: usize,
    /// Calls of `LocalGroup::read` that would wait for a locked key, but not for a barrier.
    pub unconfirmed_reads: usize,
    /// Writes that came through `LocalGroup::write` and were applied, if the group records them.
    pub writes: Vec<Write>,
    /// The next writes fail with these reasons, the last first.
    pub failures: Vec<Reason>,
    /// Calls of `get_or_fill`, in order.
    pub fill_requests: Vec<GetOrFill>,
    /// The group's one fill token while a caller holds it, else 0.
    fill_token: u64,
    wall_clock: bool,
    records: bool,
}

impl MachineGroup {
    pub fn new(options: MachineGroupOptions) -> Self {
        let MachineGroupOptions {
            leader,
            owned,
            bytes_max,
            level,
            wall_clock,
            yields,
            records,
            fills_busy,
        } = options;
        let mut machine = Machine::new(MachineConfig {
            bytes_max,
            hash_seed: 7,
            versions_from: 0,
            migrations_after: Default::default(),
            owned,
            level,
        });
        let key_watches = Arc::<KeyWatches>::default();
        machine.watch(key_watches.clone());
        let state = MachineGroupState {
            machine,
            index: 0,
            barriers: 0,
            unconfirmed_reads: 0,
            writes: Vec::new(),
            failures: Vec::new(),
            fill_requests: Vec::new(),
            fill_token: 0,
            wall_clock,
            records,
        };
        MachineGroup {
            state: Arc::new(Mutex::new(state)),
            leader,
            yields,
            fills_busy,
            written: Arc::default(),
            key_watches,
        }
    }
}

impl MachineGroupState {
    /// Applies the writes as one entry. A write beyond its budget gets a long entry afterwards, as at a real leader.
    pub fn apply(&mut self, mut writes: Vec<Write>) -> Vec<Reply> {
        for write in &mut writes {
            if let Command::Fill(fill) = &mut write.command {
                fill.since = (fill.token == self.fill_token).then_some(self.machine.version());
                self.fill_token = 0;
            }
        }
        self.index += 1;
        let (stamp_ms, wall_offset_ms) = match self.wall_clock {
            true => (SystemClock.wall_ms(), Some(0)),
            false => (1_000 + self.index, None),
        };
        let clock = ClockUpdate { wall_offset_ms, ..ClockUpdate::default() };
        let mut replies = Vec::new();
        let batch = Batch { stamp_ms, clock, touches: Vec::new(), writes };
        self.machine.apply_at(self.index, &batch, &mut replies);
        for (write, reply) in batch.writes.into_iter().zip(&mut replies) {
            if matches!(reply, Reply::Refused(Refusal::NeedsLong)) {
                self.index += 1;
                let index = self.index;
                let entry = Batch { stamp_ms, clock, touches: Vec::new(), writes: vec![write] };
                let mut long = Vec::new();
                self.machine.as_long(|machine| machine.apply_at(index, &entry, &mut long));
                *reply = long.remove(0);
            }
        }
        replies
    }

    /// Answers the queries, after an empty entry if a key is due to expire.
    fn read(&mut self, queries: &[Query]) -> Vec<Answer> {
        loop {
            let now_ms = if self.wall_clock { SystemClock.wall_ms() } else { 0 };
            match queries.iter().map(|query| self.machine.read(query, now_ms)).collect() {
                Ok(answers) => return answers,
                Err(Due(_)) => {
                    assert!(self.wall_clock, "a read at log time is never due");
                    self.apply(Vec::new());
                }
            }
        }
    }
}

impl LocalGroup for MachineGroup {
    async fn write(&self, mut writes: Vec<Write>, _: Instant) -> Result<Vec<Reply>, Error> {
        if self.yields {
            tokio::task::yield_now().await;
        }
        self.key_watches.order_locks(
            &mut writes,
            |key| self.state.lock().machine.hash_of(key),
            |key| self.state.lock().machine.lock_state(key, 0).ok(),
        );
        let mut state = self.state.lock();
        self.key_watches.on_queued(&writes, |key| state.machine.hash_of(key));
        if let Some(reason) = state.failures.pop() {
            return Err(reason.into());
        }
        if state.records {
            state.writes.extend_from_slice(&writes);
        }
        let replies = state.apply(writes);
        self.written.send_replace(());
        Ok(replies)
    }

    async fn read(
        &self,
        queries: &[Query],
        consistency: Consistency,
        _: Instant,
    ) -> Result<(Vec<Answer>, Freshness), Error> {
        if self.yields {
            tokio::task::yield_now().await;
        }
        let mut state = self.state.lock();
        state.barriers +=
            usize::from(!matches!(consistency, Consistency::Stale | Consistency::Unconfirmed));
        state.unconfirmed_reads += usize::from(consistency == Consistency::Unconfirmed);
        let answers = state.read(queries);
        let version = state.machine.version();
        Ok((answers, Freshness { term: 1, index: state.index, age_ms: 0, version }))
    }

    async fn get_or_fill(&self, ask: &GetOrFill, deadline: Instant) -> Result<FillAnswer, Error> {
        if self.fills_busy {
            return Ok(FillAnswer::Busy);
        }
        let until = deadline.min(now() + Duration::from_millis(ask.wait_ms));
        let mut written = self.written.subscribe();
        self.state.lock().fill_requests.push(ask.clone());
        loop {
            {
                let state = &mut *self.state.lock();
                let query = Query::Get(Get { key: ask.key.clone() });
                if let Some(Answer::Value(Some(found))) = state.read(&[query]).pop() {
                    return Ok(FillAnswer::Hit(found));
                }
                if state.fill_token == 0 {
                    state.fill_token = 77;
                    return Ok(FillAnswer::Fill { token: 77, token_ms: 10_000, found: None });
                }
            }
            tokio::select! { biased;
                changed = written.changed() => changed.expect("the group lives"),
                () = tokio::time::sleep_until(until) => return Ok(FillAnswer::Busy),
            }
        }
    }

    fn into_feed_replica(self) -> Option<Box<dyn FeedReplica>> {
        Some(Box::new(self))
    }

    fn watch_key(&self, key: &Bytes, changed: &Arc<ChangedKeys>) -> Result<KeyWatch, Error> {
        Ok(self.key_watches.watch(self.state.lock().machine.hash_of(key), key, changed))
    }

    async fn lock_state(&self, key: &Bytes, _: Instant) -> Result<LockState, Error> {
        let state = self.state.lock();
        state.machine.lock_state(key, if state.wall_clock { SystemClock.wall_ms() } else { 0 })
    }

    fn leader(&self) -> Option<NodeId> {
        Some(self.leader)
    }

    async fn leader_changed(&self, seen: Option<NodeId>) -> Option<NodeId> {
        match seen == self.leader() {
            true => std::future::pending().await,
            false => self.leader(),
        }
    }
}

impl FeedReplica for MachineGroup {
    fn belongs_to(&self, _: &ShardPlacement) -> bool {
        true
    }

    fn end(&self) -> Point {
        Point::after_entry(self.state.lock().index)
    }

    fn wait_applied(&self, point: Point) -> BoxFuture<'_, ()> {
        let mut written = self.written.subscribe();
        Box::pin(async move {
            while self.end() <= point {
                written.changed().await.expect("the group lives");
            }
        })
    }

    fn prepare(&self, mode: FeedMode, _: bool, _: Instant) -> BoxFuture<'_, Result<(), Error>> {
        let mut state = self.state.lock();
        let is_due = |due_ms| state.wall_clock && due_ms <= SystemClock.wall_ms();
        if state.machine.feed_lease_ms(mode) == 0 || state.machine.feed_due_ms().is_some_and(is_due)
        {
            state.apply(vec![Command::RecordFeed(RecordFeed::new(mode)).into()]);
        }
        Box::pin(std::future::ready(Ok(())))
    }

    fn read_feed(
        &self,
        request: &FeedRequest,
        is_wanted: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<Unfilled<FeedReply>, Error> {
        Ok(self.state.lock().machine.read_feed_where(request, is_wanted))
    }

    fn fill_listing(&self, reply: Unfilled<FeedReply>) -> BoxFuture<'_, Result<FeedReply, Error>> {
        Box::pin(std::future::ready(Ok(reply.fill_blocking())))
    }

    fn read_tree(&self, request: &TreeRequest) -> Result<TreeReply, Error> {
        Ok(self.state.lock().machine.read_tree(request))
    }
}

/// The parts of a service with default options and without peers or a controller.
pub fn standalone<G: LocalGroup>(
    node: NodeId,
    registry: Registry<G>,
    table: watch::Receiver<Arc<RoutingTable>>,
    metrics: Arc<Metrics>,
) -> ServiceParts<G> {
    ServiceParts {
        node,
        options: Options::default(),
        registry,
        transport: Arc::new(NoPeers),
        clock: ClusterClock::new(Arc::new(SystemClock)),
        table,
        epoch_seen: Arc::new(watch::Sender::new(RoutingEpoch(1))),
        metrics,
        status: Arc::new(NoStatus),
        control: Arc::new(NoController),
        session_seed: u128::from(node.0) << 64,
    }
}

#[derive(Debug)]
struct NoPeers;

impl Transport for NoPeers {
    fn call(
        &self,
        _: NodeId,
        _: GroupId,
        _: FrameKind,
        _: Bytes,
        _: Instant,
    ) -> BoxFuture<'static, Result<Bytes, transport::Error>> {
        unreachable!("every group is here")
    }

    fn is_connected(&self, _: NodeId) -> bool {
        false
    }

    fn set_address(&self, _: NodeId, _: &str) {}

    fn call_address(
        &self,
        _: &str,
        _: FrameKind,
        _: Bytes,
        _: Instant,
    ) -> BoxFuture<'static, Result<Bytes, transport::Error>> {
        unreachable!("every group is here")
    }
}

/// Reports no replica and no problem.
#[derive(Debug)]
pub struct NoStatus;

impl StatusSource for NoStatus {
    fn replicas(&self) -> Vec<ReplicaStatus> {
        Vec::new()
    }

    fn not_ready_because(&self) -> Vec<String> {
        Vec::new()
    }
}
