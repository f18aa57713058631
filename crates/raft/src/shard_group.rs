//! A shard's group on this node: batcher, read barrier, touches, fill tokens and log time around a replica.

mod cold_values;
mod early_aborts;
mod fills;
mod holder_counts;
mod immediate_reads;
mod leaving;
mod lock_waits;
mod locked_reads;
mod participant;
mod read_ticks;
mod recording;
mod script_writes;
mod unconfirmed_pops;
mod write_limit;

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use prometheus::IntCounter;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::task;
use raftcache_base::trace::measure_reads;
use raftcache_base::transport::{FrameKind, PeerRefusal};
use raftcache_core::codec::forward::Confirmation;
use raftcache_core::shard::keyspace::hash_key;
use raftcache_core::shard::machine::{Machine, MachineConfig};
use raftcache_core::testing::probe::{Probe, reached};
use raftcache_core::types::Level;
use raftcache_core::types::{
    Answer, Consistency, Error, Freshness, LogKey, NodeId, Query, Reason, Reply, SetEviction,
    ShardRole, Write,
};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::leaving::Leaving;
use self::leaving::Throttle;
use self::locked_reads::{ReadWait, refuse_locked, shown_version};
use self::unconfirmed_pops::PopWatch;
pub use self::unconfirmed_pops::{POP_CHECK_INTERVAL, PopState};
pub use self::write_limit::WriteLimit;
pub use crate::batcher::donors::Donor;
pub use crate::batcher::limit::{LimitPlan, QuotaLink};
use crate::batcher::{BatchQueue, Batcher};
use crate::fill_tokens::FillTokens;
use crate::key_watches::{ChangedKeys, KeyWatch, KeyWatches, ShardWatchers};
use crate::metrics::RaftMetrics;
use crate::reads::barrier::Barrier;
use crate::reads::late_answers::LateAnswers;
use crate::reads::touches::{ReadReports, Touches};
use crate::replica::{Chunks, Replica, ReplicaDeps, StartError};
use crate::scripts::context::ScriptControl;
use crate::scripts::runner::ScriptRunner;

/// Where a task of a group is to panic.
#[cfg(test)]
#[derive(Clone, Copy, Debug)]
pub(crate) enum PanicPoint {
    Propose,
    Answer,
    Barrier,
}

/// A shard's replica on this node, with its queues. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ShardGroup {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    replica: Replica<Machine>,
    queue: BatchQueue,
    quota: Arc<QuotaLink>,
    throttle: Throttle,
    /// Spares writes the machine's lock. Invariant: at most the group's level; 0 before the first write.
    seen_level: AtomicU8,
    script_control: Arc<ScriptControl>,
    barrier: Arc<Barrier>,
    touches: Arc<Touches>,
    read_reports: Arc<ReadReports>,
    fill_tokens: Arc<FillTokens>,
    key_watches: Arc<KeyWatches>,
    fill_counters: fills::FillCounters,
    carried_reads: IntCounter,
    lease_reads: immediate_reads::LeaseCounters,
    /// When the last tick was proposed. A tokio lock: held while the tick is applied, so that all
    /// reads that need one share it.
    ticked: Mutex<Option<Instant>>,
    /// A tokio lock: held while `RecordFeed` is applied, so that all readers share one entry.
    renewing: Mutex<()>,
    pops: PopWatch,
    cancel: CancellationToken,
    tasks: TaskTracker,
}

impl ShardGroup {
    /// Starts the replica and its queues (see `Replica::start`). Boxed, so that openraft compiles in this crate and not
    /// in the caller's.
    pub fn start(
        key: LogKey,
        node: NodeId,
        machine: MachineConfig,
        initial: (SetEviction, ShardRole),
        ran_before: bool,
        deps: ReplicaDeps,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::recover(key, node, machine, initial, ran_before, deps))
    }

    /// Gives this replica the queues, fills and log memory of so many shards (`RoutingTable::local_shares`).
    pub fn set_shares(&self, shares: usize) {
        self.inner.queue.shares.set(shares);
        self.inner.barrier.shares.set(shares);
        self.inner.fill_tokens.shares.set(shares);
        self.inner.replica.set_log_shares(shares);
    }

    async fn recover(
        key: LogKey,
        node: NodeId,
        machine: MachineConfig,
        (eviction, role): (SetEviction, ShardRole),
        ran_before: bool,
        deps: ReplicaDeps,
    ) -> Result<Self, StartError> {
        let (metrics, transport) = (Arc::clone(&deps.metrics), Arc::clone(&deps.transport));
        let fill_tokens = FillTokens::on_node(deps.settings.fills, &metrics);
        let (is_simulated, beat) = (deps.files.is_simulated(), deps.beat.clone());
        let mut machine = Machine::new(machine).with_eviction(eviction).with_role(role);
        machine.share_values(deps.long_work.shared_values());
        machine.set_feed_bytes_max(deps.settings.feed_ring_size);
        if let Some(residency) = &deps.residency {
            machine.set_tier(Arc::clone(residency.usage()));
        }
        let key_watches = Arc::<KeyWatches>::default();
        machine.watch(Arc::new(ShardWatchers(Arc::clone(&fill_tokens), Arc::clone(&key_watches))));
        // Boxed: about 20 kB.
        let replica = Box::pin(Replica::start(key, node, machine, ran_before, deps)).await?;
        let (touches, quota) = (Arc::<Touches>::default(), Arc::<QuotaLink>::default());
        let scripts = ScriptRunner::new(replica.clone(), is_simulated, &metrics);
        let script_control = scripts.control();
        let barrier = Arc::new(Barrier::new(replica.settings(), &metrics));
        let (reads, used) = (Arc::clone(&barrier), Arc::clone(&touches));
        let (queue, batcher) =
            Batcher::new(replica.clone(), scripts, reads, used, quota.clone(), beat, metrics.of());
        let (cancel, tasks) = (CancellationToken::new(), TaskTracker::new());
        let (stop, batched) = (cancel.clone(), replica.clone());
        tasks.spawn(task::inherited("batcher", async move {
            stop.run_until_cancelled(batched.between_long_entries(batcher.run())).await;
        }));
        let (stop, reads, served) = (cancel.clone(), Arc::clone(&barrier), replica.clone());
        let counted = Arc::clone(&metrics);
        tasks.spawn(task::inherited("read barrier", async move {
            let serve = || Arc::clone(&reads).run(served.clone(), Arc::clone(&counted));
            stop.run_until_cancelled(task::restarted("read barrier", serve)).await;
        }));
        let read_reports = Arc::new(ReadReports::default());
        let (stop, reports, read) = (cancel.clone(), Arc::clone(&read_reports), replica.clone());
        tasks.spawn(task::inherited("read reports", async move {
            let report = || read.between_long_entries(reports.run(&read, &transport));
            stop.run_until_cancelled(task::restarted("read reports", report)).await;
        }));
        let inner = Inner {
            replica,
            queue,
            quota,
            throttle: Throttle::default(),
            seen_level: AtomicU8::new(0),
            script_control,
            barrier,
            touches,
            read_reports,
            fill_tokens,
            key_watches,
            fill_counters: fills::FillCounters::new(metrics.of()),
            carried_reads: metrics.of::<RaftMetrics>().carried_reads.clone(),
            lease_reads: immediate_reads::LeaseCounters::new(metrics.of()),
            ticked: Mutex::default(),
            renewing: Mutex::default(),
            pops: PopWatch::new(metrics.of()),
            cancel,
            tasks,
        };
        Ok(ShardGroup { inner: Arc::new(inner) }.recovering_batches())
    }

    /// Panics of its tasks on request.
    #[cfg(test)]
    pub(crate) fn inject_panic(&self, at: PanicPoint) {
        match at {
            PanicPoint::Propose => self.inner.queue.inject_panic(1),
            PanicPoint::Answer => self.inner.queue.inject_panic(2),
            PanicPoint::Barrier => {
                self.inner.barrier.panic_next.store(true, Ordering::SeqCst);
            }
        }
    }

    /// Flips bits of a value in the memory of this replica, as a broken module does: for tests. False if the key is
    /// not there.
    #[cfg(any(test, feature = "testing"))]
    pub fn damage(&self, key: &[u8], bits: u8) -> bool {
        self.inner.replica.tamper(|machine| machine.damage(key, bits))
    }

    /// Serves a Raft frame of a peer. Boxed, so that the follower's path compiles in this crate.
    pub fn serve_frame(
        self,
        from: NodeId,
        kind: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        Box::pin(async move { self.replica().handle(from, kind, payload).await })
    }

    pub fn replica(&self) -> &Replica<Machine> {
        &self.inner.replica
    }

    /// Adds `key` to `changed` whenever this replica applies a change of it.
    pub fn watch_key(&self, key: &Bytes, changed: &Arc<ChangedKeys>) -> KeyWatch {
        self.inner.key_watches.watch(self.key_hash(key), key, changed)
    }

    fn key_hash(&self, key: &[u8]) -> u32 {
        hash_key(key, self.inner.replica.figure(Machine::hash_seed, |summary| summary.hash_seed))
    }

    /// Gives the batcher the shard's quota, and reports the shard's demand.
    pub fn quota(&self) -> &QuotaLink {
        &self.inner.quota
    }

    /// Proposes writes, in order, in one entry with whatever else is queued. Only on the leader,
    /// otherwise `NotLeader` with a hint. One reply for each write. Scripts run before the others, and a write that needs
    /// a long entry after them: steps that depend on their order belong in one transaction.
    #[inline]
    pub async fn write(
        &self,
        mut writes: Vec<Write>,
        deadline: Instant,
    ) -> Result<Vec<Reply>, Error> {
        if self.inner.throttle.is_on() {
            // Boxed: every write would carry its size.
            Box::pin(self.pass_throttle(&writes, deadline)).await?;
        }
        let _pinned = match self.inner.replica.tier().residency() {
            Some(tier) => Some(Box::pin(self.prepare_writes(tier, &mut writes, deadline)).await?),
            None => None,
        };
        if self.inner.replica.is_busy() && writes.iter().any(fills::is_fill) {
            self.machine_free(deadline).await.map_err(|_| Reason::DeadlineBeforePropose)?;
        }
        let term = self.check_leader()?;
        self.inner.replica.check_disk_pressure(&writes)?;
        self.order_locks(&mut writes);
        self.check_level(&writes)?;
        self.validate_fills(&mut writes, term);
        if writes.iter().any(early_aborts::is_watched) {
            // Boxed: every write would carry its size.
            return Box::pin(self.write_watched(writes, deadline)).await;
        }
        self.inner.key_watches.on_queued(&writes, |key| self.key_hash(key));
        let count = writes.len();
        let replies = match writes.iter().any(script_writes::is_for_leader) {
            false => self.inner.queue.write(writes, deadline).await?,
            // Boxed: every write would carry its size.
            true => Box::pin(self.write_with_scripts(writes, deadline)).await?,
        };
        assert_eq!(replies.len(), count, "one reply for each write");
        Ok(replies)
    }

    /// Keeps commands above the group's level out of its log, and below the floor those of clients. The cluster has their
    /// level, so the group's is about to be raised, and the caller retries.
    fn check_level(&self, writes: &[Write]) -> Result<(), Error> {
        let seen = Level(self.inner.seen_level.load(Ordering::Relaxed));
        if seen == Level::MAX {
            return Ok(());
        }
        let needed = |write: &Write| match write.command.kind().runs_below_floor() {
            true => write.command.level(),
            false => write.command.level().max(Level::FLOOR),
        };
        self.require_level(writes.iter().map(needed).max().unwrap_or_default())
    }

    fn require_level(&self, needed: Level) -> Result<(), Error> {
        if needed <= Level(self.inner.seen_level.load(Ordering::Relaxed)) {
            return Ok(());
        }
        let level = self.inner.replica.figure(Machine::level, |summary| summary.level);
        self.inner.seen_level.store(level.0, Ordering::Relaxed);
        if needed <= level {
            return Ok(());
        }
        let detail = format!("{} has not reached {needed}", self.inner.replica.key().group);
        Err(Reason::UpgradeWaits { detail }.into())
    }

    /// Waits for the end of a long entry. Boxed: every request would carry its size.
    fn machine_free(&self, deadline: Instant) -> BoxFuture<'_, Result<(), Error>> {
        let free = tokio::time::timeout_at(deadline, self.inner.replica.machine_free());
        Box::pin(async { free.await.map_err(|_| late()) })
    }

    /// The term in which this replica leads.
    fn check_leader(&self) -> Result<u64, Error> {
        let replica = &self.inner.replica;
        replica.leader_term().ok_or_else(|| match replica.leader() {
            None if replica.has_lost_quorum() => replica.no_quorum(),
            _ => replica.not_leader(),
        })
    }

    /// Reads keys at a consistency. Only `Bounded` and `Stale` are served by a follower.
    #[inline]
    pub async fn read(
        &self,
        queries: impl AsRef<[Query]>,
        consistency: Consistency,
        deadline: Instant,
    ) -> Result<(Vec<Answer>, Freshness), Error> {
        let mut late = LateAnswers::default();
        let mut found =
            self.read_lazily(queries.as_ref(), consistency, deadline, &mut late).await?;
        if !late.is_empty() {
            // Boxed: every read would carry its size.
            Box::pin(late.finish(&mut found.0, deadline)).await?;
        }
        Ok(found)
    }

    /// Reads keys at a consistency, as `read` does, but leaves cold and compressed values to `late`.
    pub fn read_lazily(
        &self,
        queries: &[Query],
        consistency: Consistency,
        deadline: Instant,
        late: &mut LateAnswers,
    ) -> impl Future<Output = Result<(Vec<Answer>, Freshness), Error>> {
        self.read_carrying(queries, consistency, None, deadline, late)
    }

    /// Reads keys as `read_lazily` does. `carried` is the `Replica::confirmation` that the reads' origin took after
    /// they began.
    #[inline]
    pub async fn read_carrying(
        &self,
        queries: &[Query],
        consistency: Consistency,
        carried: Option<&Confirmation>,
        deadline: Instant,
        late: &mut LateAnswers,
    ) -> Result<(Vec<Answer>, Freshness), Error> {
        let inner = &self.inner;
        if inner.replica.is_busy() {
            if !consistency.any_replica() {
                self.check_leader()?;
            }
            self.machine_free(deadline).await?;
        }
        let found = match consistency {
            Consistency::Linearizable | Consistency::Quorum | Consistency::NoTouch => {
                late.skips_touches = consistency == Consistency::NoTouch;
                self.read_at_leader(queries, carried, late, deadline).await?
            }
            Consistency::Lease | Consistency::Unconfirmed => {
                let immediate = match consistency {
                    Consistency::Lease => self.read_leased(queries, late),
                    _ => self.read_unconfirmed(queries, late),
                };
                match immediate {
                    Some(found) => found,
                    None => self.read_at_leader(queries, carried, late, deadline).await?,
                }
            }
            Consistency::Stale | Consistency::Bounded { .. } if self.would_sort(queries) => {
                return Err(catching_up());
            }
            Consistency::Stale => {
                inner.replica.check_running()?;
                if !inner.replica.votes() {
                    return Err(catching_up());
                }
                self.read_here(queries, late, inner.replica.age_ms().unwrap_or(u64::MAX))
            }
            Consistency::Bounded { staleness_ms_max } => {
                inner.replica.check_running()?;
                let age_ms = inner.replica.age_ms().unwrap_or(u64::MAX);
                if age_ms > staleness_ms_max {
                    reached(Probe::TooStale);
                    return Err(Reason::TooStale { age_ms, staleness_ms_max }.into());
                }
                self.read_here(queries, late, age_ms)
            }
        };
        // Checked after the read: a stopped replica may hold uncommitted entries (`Replica::leave_snapshot`).
        inner.replica.check_running()?;
        inner
            .replica
            .check_not_vacated(found.1.index)
            .map_err(|error| elsewhere(error, consistency))?;
        if !late.is_empty() {
            late.replica = Some(inner.replica.clone());
        }
        Ok(found)
    }

    /// The chunks of a snapshot that shows every write which was acknowledged before. Only on the leader. The first one
    /// may take long.
    ///
    /// # Errors
    /// If this replica does not lead, or no majority confirms that it does by `deadline`; each chunk, if the disk
    /// fails.
    pub async fn snapshot(&self, deadline: Instant) -> Result<Chunks, Error> {
        self.check_leader()?;
        self.inner.barrier.pass(deadline).await?;
        Ok(self.inner.replica.snapshot_chunks())
    }

    /// Whether the queries would make a replica that catches up sort its keys on the runtime.
    fn would_sort(&self, queries: &[Query]) -> bool {
        queries.iter().any(|query| matches!(query, Query::Scan(_) | Query::Size(_)))
            && self.inner.replica.try_with_machine(Machine::walk_takes_long) == Some(true)
    }

    /// Reads after a barrier. A key that is due by the leader's clock but not yet by log time is decided by a tick, so
    /// that no later leader can show it again (INV-4). A key is due if the clock had passed its deadline when the barrier
    /// ended: one tick is enough however many deadlines follow.
    #[inline]
    async fn read_at_leader(
        &self,
        queries: &[Query],
        carried: Option<&Confirmation>,
        late: &mut LateAnswers,
        deadline: Instant,
    ) -> Result<(Vec<Answer>, Freshness), Error> {
        self.check_leader()?;
        let mut passed_ms = None;
        match carried.is_some_and(|carried| self.inner.replica.is_confirmed_by(carried)) {
            true => self.inner.carried_reads.inc_by(queries.len() as u64),
            false => passed_ms = self.inner.barrier.pass(deadline).await?,
        }
        let began_ms = match passed_ms {
            Some(passed_ms) => passed_ms,
            None => self.log_time_ms(deadline).await?,
        };
        let mut _turn = None;
        loop {
            if self.inner.replica.is_busy() {
                self.machine_free(deadline).await?;
            }
            match self.read_machine(queries, late, began_ms) {
                Ok(found) => return Ok(found),
                // Boxed: every read would carry its size.
                Err(ReadWait::Tick(due_ms)) => Box::pin(self.tick(due_ms, deadline)).await?,
                Err(ReadWait::Unlock) => _turn = Some(self.wait_for_unlock(deadline).await?),
            }
        }
    }

    /// Reads the applied state. All linearizable and lease reads of queries end here.
    fn read_machine(
        &self,
        queries: &[Query],
        late: &mut LateAnswers,
        began_ms: u64,
    ) -> Result<(Vec<Answer>, Freshness), ReadWait> {
        let inner = &self.inner;
        inner.replica.with_applied(|machine, term, index| {
            let is_locked = machine.prepared().is_some()
                && queries.iter().any(|query| machine.locks_query(query));
            if is_locked && self.waits_for_locks(machine) {
                return Err(ReadWait::Unlock);
            }
            let touch = |keys: &[(u32, &[u8])]| {
                if !late.skips_touches {
                    self.touch(keys);
                }
            };
            let read = || {
                machine.read_all_lazily(
                    queries,
                    began_ms,
                    !late.skips_touches,
                    touch,
                    &mut late.list,
                )
            };
            let mut answers = measure_reads(queries, read)?;
            if is_locked {
                refuse_locked(machine, queries, &mut answers, late);
            }
            Ok((answers, Freshness { term, index, age_ms: 0, version: machine.version() }))
        })
    }

    /// The caller took `age_ms` before the read, so the state can only be fresher. A second sample could exceed the
    /// bound that the caller checked.
    fn read_here(
        &self,
        queries: &[Query],
        late: &mut LateAnswers,
        age_ms: u64,
    ) -> (Vec<Answer>, Freshness) {
        let (inner, leads) = (&self.inner, self.inner.replica.is_leader());
        let estimate_ms = inner.replica.clock().estimate_us().unwrap_or(0) / 1_000;
        inner.replica.with_applied(|machine, term, index| {
            let touch = |keys: &[(u32, &[u8])]| match leads {
                true => self.touch(keys),
                false => keys.iter().for_each(|(hash, key)| inner.read_reports.push(*hash, key)),
            };
            let read = || machine.read_all_lazily(queries, 0, true, touch, &mut late.list);
            let answers =
                machine.read_with_estimate(queries, estimate_ms, || measure_reads(queries, read));
            let freshness =
                Freshness { term, index, age_ms, version: shown_version(machine, queries) };
            let answers = answers.expect("nothing is due before the beginning of time");
            if !leads {
                inner.read_reports.uses.note(machine, queries, &answers);
            }
            (answers, freshness)
        })
    }

    fn touch(&self, keys: &[(u32, &[u8])]) {
        self.inner.touches.extend(keys.iter().map(|(hash, _)| *hash));
    }

    /// Stops queues and replica and awaits their tasks.
    pub async fn shutdown(&self) {
        self.inner.cancel.cancel();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
        self.inner.replica.shutdown().await;
    }

    /// Node that leads the group, as believed here.
    pub fn leader(&self) -> Option<NodeId> {
        self.inner.replica.leader().map(|leader| leader.node)
    }

    /// Logical bytes held. Never waits for a long entry.
    pub fn used_bytes(&self) -> u64 {
        self.inner.replica.figure(Machine::bytes, |summary| summary.stats.bytes)
    }

    /// The error for callers if the quorum is lost.
    pub fn lost_quorum(&self) -> Option<Error> {
        let replica = &self.inner.replica;
        replica.has_lost_quorum().then(|| replica.no_quorum())
    }

    /// Waits until the leading node, as believed here, is not `seen` any more.
    pub async fn leader_changed(&self, seen: Option<NodeId>) -> Option<NodeId> {
        let mut known = self.inner.replica.leader();
        // A new term under the same node is no change to those who route by node.
        while known.map(|leader| leader.node) == seen {
            known = self.inner.replica.leader_changed(known).await;
        }
        known.map(|leader| leader.node)
    }
}

fn late() -> Error {
    Reason::ReadFailed { detail: "deadline passed".to_owned() }.into()
}

/// Sends a read to another replica, which shows more.
fn catching_up() -> Error {
    Reason::TooStale { age_ms: u64::MAX, staleness_ms_max: u64::MAX }.into()
}

/// Sends a read that any replica may answer to another one.
#[cold]
fn elsewhere(error: Error, consistency: Consistency) -> Error {
    let staleness_ms_max = match consistency {
        Consistency::Stale => u64::MAX,
        Consistency::Bounded { staleness_ms_max } => staleness_ms_max,
        Consistency::Linearizable
        | Consistency::Quorum
        | Consistency::Lease
        | Consistency::Unconfirmed
        | Consistency::NoTouch => return error,
    };
    Reason::TooStale { age_ms: u64::MAX, staleness_ms_max }.into()
}
