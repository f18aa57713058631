//! A node's waiters, its wait list, and the task that carries notices between them and other nodes. The task runs only
//! while there are waiters.

mod locks;
pub(super) mod renewals;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use prometheus::{HistogramVec, IntCounter, IntGauge};
use raftcache_base::auth::KnownUsers;
use raftcache_base::byte_budget::ReservedBytes;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task;
use raftcache_base::transport::{FrameKind, PeerRefusal, SharedTransport};
use raftcache_core::codec::wait_frames::{self, CheckAnswer};
use raftcache_core::redis::blocking_command::{idle_query, readiness_query, seen_query};
use raftcache_core::types::limits::{WAIT_CHECKS_IN_FLIGHT_MAX, WAITERS_MAX, WAITING_BYTES_MAX};
use raftcache_core::types::waiting::{Awaited, CheckBarrier, KeyReadiness, WaitCheck, WaitNotice};
use raftcache_core::types::{
    Consistency, Error, GroupId, Level, NodeId, Reason, Resource, ShardId,
};
use raftcache_raft::key_watches::{ChangedKeys, KeyWatch};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::{sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use self::renewals::{RENEWAL_INTERVAL, ShardPlaces, Vacancies};
use super::wait_list::{QueueName, WAKE_ALL, WaitList};
use crate::metrics::ServiceMetrics;
use crate::routing::shard_access::ShardAccess;

/// The deadline of one check, and of one frame of notices.
pub(super) const FRAME_TIMEOUT: Duration = Duration::from_secs(2);
const EXPIRY_INTERVAL: Duration = Duration::from_millis(300);
// One timer serves both.
const _: () = assert!(RENEWAL_INTERVAL.as_millis().is_multiple_of(EXPIRY_INTERVAL.as_millis()));
/// Log time may lag by so much. A key that expired this early in a wait may have expired before it.
const MISSED_MARGIN: Duration = Duration::from_millis(250);
/// Longer than any outage that a wait outlasts. Beyond it, the drift of two clocks would use up the margin.
const MISSED_HORIZON: Duration = Duration::from_secs(60);
/// A check takes one more permit for each so many bytes of keys.
const PERMIT_BYTES: usize = 2048;

/// The blocking commands of one node, and the queues for the keys that it leads.
pub struct Waiters {
    node: NodeId,
    pub(super) shards: Arc<dyn ShardAccess>,
    transport: SharedTransport,
    users: Arc<KnownUsers>,
    changed: Arc<ChangedKeys>,
    // parking_lot: never held across an await, or while the machine's lock is taken.
    state: Mutex<WaitersState>,
    has_notices: Notify,
    /// Ends the waits of this node's clients.
    pub(super) stopping: CancellationToken,
    /// Ends the task.
    stopped: CancellationToken,
    started: Instant,
    pub(super) blocked: IntGauge,
    pub(super) refused: IntCounter,
    pub(super) lock_waits: HistogramVec,
}

struct WaitersState {
    last_number: u64,
    own: BTreeMap<u64, OwnWaiter>,
    vacancies: Vacancies,
    /// The `Authenticator::version` at the last renewal.
    users_version: u64,
    /// Invariant: the sum over `own` and `vacancies`.
    own_bytes: ReservedBytes,
    list: WaitList<KeyWatch>,
    /// Not yet sent; at most `WAITERS_MAX` for each node.
    notices: BTreeMap<NodeId, Vec<(WaitNotice, u64)>>,
    /// Bounds the checks at each peer, so that they leave room in its queue for Raft.
    check_permits: BTreeMap<NodeId, Arc<Semaphore>>,
    task: Option<JoinHandle<Option<()>>>,
}

struct OwnWaiter {
    wakeup: Arc<Wakeup>,
    bytes: usize,
    /// The nodes at which it may have places.
    listed_at: BTreeSet<NodeId>,
    began: Instant,
    /// The places that the node renews. Empty while the waiter checks for itself.
    rests_at: Vec<ShardPlaces>,
    /// The waiter whose places it has inherited, until renewals have found all its keys empty.
    predecessor: Option<u64>,
}

impl WaitersState {
    fn permits_at(&mut self, node: NodeId) -> Arc<Semaphore> {
        let new = || Arc::new(Semaphore::new(WAIT_CHECKS_IN_FLIGHT_MAX));
        Arc::clone(self.check_permits.entry(node).or_insert_with(new))
    }
}

/// The last notice for a waiter.
#[derive(Default)]
pub(super) struct Wakeup {
    // parking_lot: held for a swap.
    notice: Mutex<Option<WaitNotice>>,
    arrived: Notify,
    /// Cancelled by `WaitNotice::Missed`, which no later notice replaces.
    pub(super) missed: CancellationToken,
    /// Renewals have found the keys of inherited places empty. Setting it wakes nobody.
    pub(super) was_empty: AtomicBool,
}

impl Wakeup {
    pub(super) fn take(&self) -> Option<WaitNotice> {
        self.notice.lock().take()
    }

    pub(super) async fn next(&self) -> WaitNotice {
        loop {
            match self.take() {
                Some(notice) => return notice,
                None => self.arrived.notified().await,
            }
        }
    }
}

/// The side of the client's node.
impl Waiters {
    /// `seed` differs at each start, so that a leader does not take a new waiter for one of the last start.
    pub(crate) fn new(
        node: NodeId,
        shards: Arc<dyn ShardAccess>,
        transport: &SharedTransport,
        users: &Arc<KnownUsers>,
        seed: u128,
        metrics: &Metrics,
    ) -> Arc<Self> {
        Arc::new_cyclic(|waiters: &Weak<Self>| Waiters {
            node,
            shards,
            transport: Arc::clone(transport),
            users: Arc::clone(users),
            changed: Arc::new(ChangedKeys::new(Weak::<Self>::clone(waiters))),
            state: Mutex::new(WaitersState {
                last_number: (seed ^ seed >> 64) as u64 >> 1,
                own: BTreeMap::new(),
                vacancies: Vacancies::default(),
                users_version: users.auth().version(),
                own_bytes: metrics.budgets.named("blocked", WAITING_BYTES_MAX).reservation(),
                list: WaitList::new(&metrics.budgets.named("wait_list", WAITING_BYTES_MAX)),
                notices: BTreeMap::new(),
                check_permits: BTreeMap::new(),
                task: None,
            }),
            has_notices: Notify::new(),
            stopping: CancellationToken::new(),
            stopped: CancellationToken::new(),
            started: now(),
            blocked: metrics.of::<ServiceMetrics>().blocked_clients.clone(),
            refused: metrics.refused.with_label_values(&["blocked_clients"]),
            lock_waits: metrics.of::<ServiceMetrics>().lock_waits.clone(),
        })
    }

    /// Ends all waits of this node's clients with `Stopping`. Pops that have begun are finished.
    pub fn stop(&self) {
        self.stopping.cancel();
    }

    pub(crate) async fn shutdown(&self) {
        self.stop();
        self.stopped.cancel();
        let task = self.state.lock().task.take();
        // A panic has been logged by the task's guard.
        futures_util::future::join_all(task).await;
    }

    /// Admits a command of so many bytes, until `remove`.
    pub(super) fn add(self: &Arc<Self>, bytes: usize) -> Result<(u64, Arc<Wakeup>), Error> {
        let state = &mut *self.state.lock();
        if state.own.len() >= WAITERS_MAX {
            return Err(Error::exhausted(Resource::BlockedClients, WAITERS_MAX));
        }
        if !state.own_bytes.try_grow(bytes) {
            let limit = state.own_bytes.budget().limit();
            return Err(Error::exhausted(Resource::BlockedBytes, limit));
        }
        let wakeup = Arc::<Wakeup>::default();
        state.last_number += 1;
        let waiter = OwnWaiter {
            wakeup: Arc::clone(&wakeup),
            bytes,
            listed_at: BTreeSet::new(),
            began: now(),
            rests_at: Vec::new(),
            predecessor: None,
        };
        state.own.insert(state.last_number, waiter);
        self.start_task(state);
        Ok((state.last_number, wakeup))
    }

    /// Gives up a waiter's places. Its next check takes them again.
    pub(super) fn leave(&self, number: u64) {
        let state = &mut *self.state.lock();
        self.end_rest(state, number);
        let nodes = state.own.get_mut(&number).map(|own| std::mem::take(&mut own.listed_at));
        for node in nodes.unwrap_or_default() {
            self.send(state, node, WaitNotice::Leave, number);
        }
    }

    pub(super) fn remove(&self, number: u64) {
        self.leave(number);
        let state = &mut *self.state.lock();
        state.own_bytes.shrink(state.own.remove(&number).map_or(0, |own| own.bytes));
    }

    /// Checks keys at their shard's leader, and returns that node too. Follows one hint; the waiter retries all else.
    pub(super) async fn check(
        self: &Arc<Self>,
        shard: ShardId,
        check: WaitCheck,
        failures: u32,
        deadline: Instant,
    ) -> Result<(NodeId, Vec<KeyReadiness>), Error> {
        let group = GroupId::of_shard(shard);
        let table = self.shards.routing_table();
        if !table.reaches_floor() {
            return Err(Reason::NotReady.into());
        }
        if check.awaited == Awaited::Lock {
            table.level.allows(Level::LOCK_WAITS)?;
        }
        table.check_open(shard)?;
        let mut node =
            self.shards.seek_leader(shard, failures).ok_or(Reason::NoLeader { group })?;
        for _ in 0..2 {
            let answer = timeout_at(deadline, self.check_at(node, group, &check, deadline)).await;
            let answer = answer.unwrap_or_else(|_| Err(Reason::NoLeader { group }.into()));
            self.shards.learn(group, node, answer.as_ref().err());
            match answer {
                Err(Error { reason: Reason::NotLeader { leader: Some(hint), .. }, .. }) => {
                    node = hint
                }
                answer => return answer.map(|keys| (node, keys)),
            }
        }
        Err(Reason::NoLeader { group }.into())
    }

    async fn check_at(
        self: &Arc<Self>,
        node: NodeId,
        group: GroupId,
        check: &WaitCheck,
        deadline: Instant,
    ) -> CheckAnswer {
        let permits = {
            let state = &mut *self.state.lock();
            self.end_rest(state, check.waiter);
            if let Some(own) = state.own.get_mut(&check.waiter) {
                own.listed_at.insert(node);
            }
            // A `Leave` that is still queued would remove the places that this check takes.
            if let Some(queued) = state.notices.get_mut(&node) {
                queued.retain(|notice| *notice != (WaitNotice::Leave, check.waiter));
            }
            state.permits_at(node)
        };
        let _permit = permits.acquire_many(permits_of(check)).await.expect("it is never closed");
        if node == self.node {
            return self.serve(node, group, check.clone(), deadline).await;
        }
        let failed = |detail: String| Error::from(Reason::ReadFailed { detail });
        let frame = wait_frames::encode_check(check);
        let answer = self.transport.call(node, group, FrameKind::WaitCheck, frame, deadline).await;
        let answer = answer.map_err(|error| failed(error.to_string()))?;
        let keys =
            wait_frames::decode_answer(answer).map_err(|error| failed(error.to_string()))??;
        if keys.len() != check.keys.len() {
            return Err(failed(format!("{node} answered for another number of keys")));
        }
        Ok(keys)
    }
}

/// Bounds the bytes in flight to a node as well as the frames. The longest checks travel alone.
pub(super) fn permits_of(check: &WaitCheck) -> u32 {
    let bytes: usize = check.keys.iter().map(|wanted| wanted.key.len()).sum();
    let names =
        check.reader.as_ref().map_or(0, |reader| reader.group.len() + reader.consumer.len());
    (1 + (bytes + names) / PERMIT_BYTES).min(WAIT_CHECKS_IN_FLIGHT_MAX) as u32
}

/// A waiter has missed the elements of a key that expired less than this time ago.
fn missed_window(waited: Duration) -> Duration {
    waited.saturating_sub(MISSED_MARGIN).min(MISSED_HORIZON)
}

/// The side of the leader, and the notices in both directions.
impl Waiters {
    /// Serves a peer's `WaitCheck`, `WaitRenewals` or `WaitNotices`.
    ///
    /// # Errors
    /// Only if the frame cannot be decoded.
    pub fn handle(
        self: Arc<Self>,
        from: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        Box::pin(async move {
            let refusal =
                |error: raftcache_core::types::wire::Error| PeerRefusal(error.to_string());
            if kind == FrameKind::WaitCheck {
                let check = wait_frames::decode_check(payload).map_err(refusal)?;
                let answer = self.serve(from, group, check, now() + FRAME_TIMEOUT).await;
                return Ok(wait_frames::encode_answer(&answer));
            }
            if kind == FrameKind::WaitRenewals {
                let renewals = wait_frames::decode_renewals(payload).map_err(refusal)?;
                let verdicts = self.serve_renewals((from, group), &renewals, now() + FRAME_TIMEOUT);
                return Ok(wait_frames::encode_verdicts(&verdicts.await));
            }
            let notices = wait_frames::decode_notices(payload).map_err(refusal)?;
            let state = &mut *self.state.lock();
            notices
                .into_iter()
                .for_each(|(notice, waiter)| self.receive(state, from, notice, waiter));
            Ok(Bytes::new())
        })
    }

    /// Lists the waiter and then reads its keys, so that every later change wakes it.
    async fn serve(
        self: &Arc<Self>,
        from: NodeId,
        group: GroupId,
        mut check: WaitCheck,
        deadline: Instant,
    ) -> CheckAnswer {
        // The keys are kept, and must not hold on to a read buffer.
        check.keys.iter_mut().for_each(|wanted| wanted.key = Bytes::copy_from_slice(&wanted.key));
        if let Some(reader) = &mut check.reader {
            reader.group = Bytes::copy_from_slice(&reader.group);
        }
        let (awaited, pops) = (check.awaited, check.awaited != Awaited::Stream);
        let (arrived, mut watches, mut queries) = (now(), Vec::new(), Vec::new());
        let names =
            Vec::from_iter(check.keys.iter().map(|wanted| QueueName::of(&check, &wanted.key)));
        for name in &names {
            watches.push(self.shards.watch(group, self.node, &name.key, &self.changed)?);
            queries.push(readiness_query(awaited, &name.key, &name.consumer_group));
        }
        if let Some(reader) = &check.reader {
            queries.extend(names.iter().map(|name| seen_query(&name.key, reader)));
            queries.extend(names.iter().filter_map(|name| idle_query(&name.key, reader)));
        }
        {
            let state = &mut *self.state.lock();
            self.start_task(state);
            state.list.enter((from, group), &check, watches, self.now_us())?;
        }
        if let (Some(owner), [name]) = (&check.lock_owner, &names[..]) {
            return self.check_lock((from, check.waiter), (name, group), owner, deadline).await;
        }
        let read = |consistency| self.shards.read_available(group, &queries, consistency, deadline);
        // INV-9: without a later barrier, the first read must wait for a batch that has locked a key.
        let first = match check.mode.barrier {
            CheckBarrier::Never => Consistency::Unconfirmed,
            CheckBarrier::IfFirstIsEmpty | CheckBarrier::IfAllAreEmpty => Consistency::Stale,
        };
        let mut available = if pops { read(first).await? } else { Vec::new() };
        // INV-1: a `$` becomes part of the reply.
        if !pops || check.mode.barrier.is_needed(&available) {
            available = read(Consistency::Linearizable).await?;
        }
        let seen = available.split_off(names.len());
        let are_empty = available.iter().all(|count| count.unwrap_or(0) == 0);
        if pops && are_empty && self.has_missed(group, &check, arrived) {
            self.send(&mut self.state.lock(), from, WaitNotice::Missed, check.waiter);
        }
        let (list, id) = (&mut self.state.lock().list, (from, check.waiter));
        let keys = names.iter().zip(available).enumerate().map(|(at, (name, available))| {
            let has_turn = !pops || list.take_turn(id, name, available.unwrap_or(0));
            if !has_turn {
                list.miss_turn(id, name).iter().for_each(|key| self.changed.add(key));
            }
            // Idle entries have no queue, because each consumer has its own limit.
            let idle = seen.get(names.len() + at).copied().flatten().unwrap_or(0);
            KeyReadiness {
                available: available.map(|count| count + idle),
                has_turn: has_turn || idle > 0,
                is_unseen: seen.get(at) == Some(&Some(0)),
                holder: None,
            }
        });
        Ok(keys.collect())
    }

    /// Whether one of the waiter's keys has expired with elements since its wait began.
    fn has_missed(&self, group: GroupId, check: &WaitCheck, arrived: Instant) -> bool {
        let Some(local) = self.shards.shard_group(group) else { return false };
        let window = missed_window(Duration::from_micros(check.age_us) + (now() - arrived));
        let mut expiries =
            check.keys.iter().filter_map(|wanted| local.since_expiry(&wanted.key, check.awaited));
        expiries.any(|since| since < window)
    }

    fn now_us(&self) -> i64 {
        i64::try_from(now().saturating_duration_since(self.started).as_micros()).unwrap_or(i64::MAX)
    }

    fn send(&self, state: &mut WaitersState, to: NodeId, notice: WaitNotice, waiter: u64) {
        if to == self.node {
            return self.receive(state, to, notice, waiter);
        }
        let queued = state.notices.entry(to).or_default();
        if queued.len() < WAITERS_MAX {
            queued.push((notice, waiter));
            self.has_notices.notify_one();
        }
    }

    fn receive(&self, state: &mut WaitersState, from: NodeId, notice: WaitNotice, waiter: u64) {
        if notice == WaitNotice::Leave {
            state.list.leave((from, waiter)).iter().for_each(|key| self.changed.add(key));
        } else if let Some(OwnWaiter { wakeup, rests_at, .. }) = state.own.get_mut(&waiter) {
            if notice == WaitNotice::Missed {
                return wakeup.missed.cancel();
            }
            rests_at.clear();
            *wakeup.notice.lock() = Some(notice);
            wakeup.arrived.notify_one();
        } else if !state.vacancies.is_empty() {
            state.vacancies.is_urgent = true;
            self.has_notices.notify_one();
        }
    }

    fn start_task(self: &Arc<Self>, state: &mut WaitersState) {
        if state.task.as_ref().is_none_or(JoinHandle::is_finished) {
            state.task = Some(task::spawn("waiters", Arc::clone(self).run()));
        }
    }

    /// One frame of notices is in flight to each node, and the next one takes all that were queued meanwhile.
    async fn run(self: Arc<Self>) {
        let (mut frames, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
        let (mut renewals, mut renewed) = (FuturesUnordered::new(), now());
        let mut expiry = renewed + EXPIRY_INTERVAL;
        loop {
            self.report_expired_locks();
            let reports = self.changed.take();
            // First, or a push that is already applied would wake a second waiter.
            for ((key, awaited), elements) in reports.queued {
                self.wake_early(
                    &QueueName { key, awaited, consumer_group: Bytes::new() },
                    elements,
                );
            }
            for key in reports.changed {
                self.wake(&key).await;
                tokio::task::coop::consume_budget().await;
            }
            for batch in self.urgent_renewals() {
                renewals.push(self.renew(batch));
            }
            for (to, frame) in self.take_frames(&mut busy) {
                let (kind, deadline) = (FrameKind::WaitNotices, now() + FRAME_TIMEOUT);
                let call = self.transport.call(to, GroupId::CONTROLLER, kind, frame, deadline);
                frames.push(call.map(move |sent| (to, sent)));
            }
            tokio::select! {
                biased;
                () = self.stopped.cancelled() => return,
                Some((to, sent)) = frames.next() => {
                    busy.remove(&to);
                    if let Err(error) = sent {
                        tracing::debug!(%error, "notices for waiters were lost");
                    }
                }
                Some(()) = renewals.next() => {}
                () = sleep_until(expiry) => {
                    let at = now();
                    expiry = at + EXPIRY_INTERVAL;
                    if at >= renewed + RENEWAL_INTERVAL {
                        renewed = at;
                        for batch in self.due_renewals() {
                            renewals.push(self.renew(batch));
                        }
                    }
                    if self.expire(busy.is_empty()) {
                        return;
                    }
                }
                () = self.lock_expiry() => {}
                () = self.changed.added.notified() => {}
                () = self.has_notices.notified() => {}
            }
        }
    }

    /// Encodes the notices for the nodes that are not `busy`, which they are from now on.
    fn take_frames(&self, busy: &mut BTreeSet<NodeId>) -> Vec<(NodeId, Bytes)> {
        let mut frames = Vec::new();
        self.state.lock().notices.retain(|to, notices| {
            if !notices.is_empty() && busy.insert(*to) {
                frames.push((*to, wait_frames::encode_notices(&std::mem::take(notices))));
            }
            !notices.is_empty()
        });
        frames
    }

    /// Drops silent waiters. Returns true if the task has no work left, and must end.
    fn expire(&self, may_end: bool) -> bool {
        let state = &mut *self.state.lock();
        state.list.expire(self.now_us()).iter().for_each(|key| self.changed.add(key));
        let has_own = !state.own.is_empty() || !state.vacancies.is_empty();
        let ends = may_end && !has_own && state.list.is_empty() && state.notices.is_empty();
        if ends {
            state.task = None;
            state.check_permits.clear();
        }
        ends
    }

    /// Wakes waiters for queued pushes, so that their pops join the same entry or the next. The leader never pops for a
    /// waiter: it would feed the clients of a dead node until their places expire.
    fn wake_early(&self, name: &QueueName, elements: usize) {
        let state = &mut *self.state.lock();
        for (node, waiter) in state.list.wake_early(name, elements as u128) {
            self.send(state, node, WaitNotice::Turn, waiter);
        }
    }

    /// Wakes the waiters that have their turn at a key, or all if it is no longer served here.
    async fn wake(&self, key: &Bytes) {
        let queues = self.state.lock().list.queues_of(key);
        for (name, group) in queues {
            if name.awaited == Awaited::Lock {
                self.wake_for_lock(&name, group).await;
                continue;
            }
            let query = [readiness_query(name.awaited, key, &name.consumer_group)];
            let deadline = now() + FRAME_TIMEOUT;
            let read =
                self.shards.read_available(group, &query, Consistency::Stale, deadline).await;
            let (notice, available) = match read.map(|mut all| all.pop().flatten()) {
                // The consumer group is gone, and each of its waiters gets the error.
                Ok(None) if name.awaited == Awaited::ConsumerGroup => (WaitNotice::Turn, WAKE_ALL),
                Ok(available) => (WaitNotice::Turn, available.unwrap_or(0)),
                Err(_) => (WaitNotice::CheckAgain, WAKE_ALL),
            };
            let state = &mut *self.state.lock();
            for (node, waiter) in state.list.wake(&name, available) {
                self.send(state, node, notice, waiter);
            }
        }
    }
}
