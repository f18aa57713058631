//! Forwards operations to peers: one task per peer batches them into frames.

mod fill_call;
mod frame_task;
mod lanes;
mod payload;
mod to_coordinator;
mod unanswered_reads;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{MappedRwLockReadGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use raftcache_base::runtime::claim::Claim;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task::spawn;
use raftcache_base::runtime::timers::Timers;
use raftcache_base::trace::{self, FrameTimes, WaitKind};
use raftcache_base::transport;
use raftcache_core::codec::forward::{Operations, Request, Response, Results};
use raftcache_core::codec::forward_timing::ServedTimes;
use raftcache_core::types::limits::{BATCH_WRITES_MAX, LARGE_FORWARD_BYTES};
use raftcache_core::types::{
    Consistency, Error, FillAnswer, GetOrFill, GroupId, NodeId, Query, Reason, Resource,
    ShardAnswer, ShardId, ShardOp,
};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::fill_call::FillCall;
pub(crate) use self::frame_task::spread;
pub(crate) use self::lanes::Links;
use self::lanes::{ANSWERS_FREE_BYTES, Lanes, left_ms};
pub(crate) use self::payload::decode_frame;
use self::payload::{CounterGuard, Delivered, Outgoing, Payload, detach_unless_large};
pub(crate) use self::to_coordinator::coordinating_group;
pub(crate) use self::unanswered_reads::UnansweredReads;
use crate::request::reply_sizes::{self, Reservation};
use crate::request::{Caller, StepResult};

/// Sends operations to other nodes.
#[derive(Debug)]
pub(crate) struct Forwarder {
    links: Arc<Links>,
    stop: CancellationToken,
    timers: Timers,
    /// Callers that wait for a fill at other nodes.
    waiting: Arc<AtomicUsize>,
    /// For the requests at the coordinator.
    submitted: Semaphore,
    // parking_lot: never across an await. Callers share it; only the start of a task and `shutdown` write.
    peers: RwLock<BTreeMap<NodeId, Peer>>,
}

#[derive(Debug)]
struct Peer {
    queue: mpsc::Sender<Outgoing>,
    bytes: Arc<AtomicUsize>,
    task: JoinHandle<Option<()>>,
}

impl Forwarder {
    pub(crate) fn new(links: Links) -> Self {
        Forwarder {
            links: Arc::new(links),
            stop: CancellationToken::new(),
            timers: Timers::default(),
            waiting: Arc::default(),
            submitted: Semaphore::new(to_coordinator::PERMITS),
            peers: RwLock::default(),
        }
    }

    /// Forwards an operation to `to`. Returns by `deadline`. The transport's `NoAnswer` becomes `Lost` for a write
    /// and `ReadFailed` for a read; a frame that was surely not delivered gives `NoLeader`.
    pub(crate) async fn call(
        &self,
        to: NodeId,
        (group, shard): (GroupId, ShardId),
        operation: ShardOp,
        caller: &Caller,
    ) -> Result<ShardAnswer, Error> {
        if let ShardOp::GetOrFill(ask) = operation {
            // Boxed: every operation would carry its size.
            return Box::pin(self.call_alone(to, (group, shard), ask, caller)).await;
        }
        match self.send(to, (group, shard), Payload::One(operation), (false, None), caller).await? {
            Delivered::One(answer) => Ok(answer),
            Delivered::Reads { .. } | Delivered::Cold => Err(ShardAnswer::mismatch()),
        }
    }

    /// Forwards the first of the reads in one frame, and returns the results of those that it answers. Fails as `call` does.
    pub(crate) async fn read(
        &self,
        (to, shard): (NodeId, ShardId),
        queries: &[Query],
        unanswered: &mut UnansweredReads,
        consistency: Consistency,
        caller: &Caller,
    ) -> Result<Vec<StepResult>, Error> {
        let at = (GroupId::of_shard(shard), shard);
        loop {
            let (count, reservation) =
                match unanswered.has_sizes().then(|| unanswered.reserve(&caller.budget)) {
                    None => (queries.len(), None),
                    Some(Ok((count, reservation))) => (count, Some(reservation)),
                    Some(Err(error)) => {
                        unanswered.advance(1, &[]);
                        return Ok(vec![Err(error)]);
                    }
                };
            let reads = Payload::Reads { consistency, queries: queries[..count].to_vec(), count };
            match self.send(to, at, reads, (unanswered.is_cold, reservation), caller).await? {
                Delivered::Reads { results, deferred } => {
                    unanswered.advance(results.len(), &deferred);
                    return Ok(results);
                }
                Delivered::Cold if !unanswered.is_cold => unanswered.is_cold = true,
                Delivered::Cold | Delivered::One(_) => return Err(ShardAnswer::mismatch()),
            }
        }
    }

    async fn send(
        &self,
        to: NodeId,
        (group, shard): (GroupId, ShardId),
        payload: Payload,
        (is_cold, reservation): (bool, Option<Reservation>),
        caller: &Caller,
    ) -> Result<Delivered, Error> {
        let deadline = caller.deadline;
        let (reply, answer) = oneshot::channel();
        let claim = Claim::default();
        let write = payload.consistency().is_none();
        let (bytes, claimed) = (payload.frame_bytes(), claim.clone());
        let is_large = bytes > LARGE_FORWARD_BYTES || payload.positions() > BATCH_WRITES_MAX;
        let (queued_at, span) = (now(), trace::forward_span().map(Box::new));
        let span_id = span.as_ref().map_or(0, |span| span.span_id);
        let outgoing = |held| Outgoing {
            group,
            shard,
            payload,
            queued_at,
            held,
            deadline,
            trace: caller.trace,
            span,
            claim: claimed,
            served: false,
            is_large,
            is_cold,
            avoids_growth: false,
            reaches_closed: caller.reaches_closed,
            budget: caller.budget.clone(),
            reservation,
            reply,
        };
        // The front end has reserved the memory of a large operation, which must not displace small ones.
        self.queue(to, if bytes > LARGE_FORWARD_BYTES { 0 } else { bytes }, outgoing)?;
        let report =
            |frame| trace::report(queued_at, WaitKind::Forward { to, shard, span_id, frame });
        let untimed = match self.timers.timeout_at(deadline, answer).await {
            Ok(Ok((answer, Some(frame)))) => {
                trace::report_ran(frame.ran_ns);
                report(Some(frame));
                return answer;
            }
            Ok(Ok((answer, None))) => answer,
            Ok(Err(_)) if claim.give_up() => Err(Reason::Stopping.into()),
            Ok(Err(_)) if write => {
                Err(Reason::Lost { detail: "the node is stopping".to_owned() }.into())
            }
            Ok(Err(_)) => Err(Reason::Stopping.into()),
            Err(_) if claim.give_up() || !write => Err(Reason::DeadlineBeforePropose.into()),
            Err(_) => Err(Reason::DeadlineAfterPropose.into()),
        };
        report(claim.is_sent().then(|| FrameTimes {
            sent: queued_at,
            served: ServedTimes::default(),
            ran_ns: 0,
        }));
        untimed
    }

    /// The queue to a peer, whose task is started if none runs.
    fn peer(&self, to: NodeId) -> Result<MappedRwLockReadGuard<'_, Peer>, Error> {
        // A closed queue: its task panicked, which was logged and reported to its callers.
        let runs = |peer: &Peer| !peer.queue.is_closed();
        if let Ok(peer) = RwLockReadGuard::try_map(self.peers.read(), |peers| {
            peers.get(&to).filter(|peer| runs(peer))
        }) {
            return Ok(peer);
        }
        let mut peers = self.peers.write();
        if self.stop.is_cancelled() {
            return Err(Reason::Stopping.into());
        }
        if !peers.get(&to).is_some_and(runs) {
            let (queue, incoming) = mpsc::channel(self.links.limits.queue_operations_max);
            let lanes = Lanes::new(to, Arc::clone(&self.links), incoming);
            let task = spawn("forward", lanes.run());
            peers.insert(to, Peer { queue, bytes: Arc::default(), task });
        }
        Ok(RwLockReadGuard::map(RwLockWriteGuard::downgrade(peers), |peers| &peers[&to]))
    }

    fn queue(
        &self,
        to: NodeId,
        bytes: usize,
        outgoing: impl FnOnce(CounterGuard) -> Outgoing,
    ) -> Result<(), Error> {
        let (limits, peer) = (&self.links.limits, self.peer(to)?);
        if peer.bytes.load(Ordering::Relaxed) > limits.queue_size_max {
            return Err(Error::exhausted(Resource::ForwardBytes, limits.queue_size_max));
        }
        let held = CounterGuard::new(&peer.bytes, bytes);
        peer.queue.try_send(outgoing(held)).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => {
                Error::exhausted(Resource::ForwardQueue, limits.queue_operations_max)
            }
            mpsc::error::TrySendError::Closed(_) => Reason::Stopping.into(),
        })
    }

    /// Forwards a `GetOrFill` in a frame of its own, because it may wait and would block a shared frame. It changes
    /// no replicated state, so it fails like a read. A long value is requested again with a reservation.
    async fn call_alone(
        &self,
        to: NodeId,
        at: (GroupId, ShardId),
        ask: GetOrFill,
        caller: &Caller,
    ) -> Result<ShardAnswer, Error> {
        let mut reservation = Reservation::new(&caller.budget, 0)?;
        loop {
            let bytes_max = ANSWERS_FREE_BYTES + reservation.bytes();
            match self.call_within(to, at, ask.clone(), caller, bytes_max).await? {
                Ok(fill_answer) => {
                    drop(reservation);
                    reply_sizes::fill_answer(&caller.budget, &fill_answer)?;
                    let mut answer = ShardAnswer::Fill(fill_answer);
                    let bytes = answer.payload_bytes();
                    detach_unless_large(&mut answer, bytes);
                    return Ok(answer);
                }
                Err(bytes) => {
                    drop(reservation);
                    reservation = Reservation::new(&caller.budget, bytes)?;
                }
            }
        }
    }

    /// Sends one `GetOrFill`; the inner error is the length of a value that did not fit.
    async fn call_within(
        &self,
        to: NodeId,
        (group, shard): (GroupId, ShardId),
        ask: GetOrFill,
        caller: &Caller,
        bytes_max: usize,
    ) -> Result<Result<Box<FillAnswer>, usize>, Error> {
        let (links, deadline, trace) = (&self.links, caller.deadline, caller.trace);
        let waiting_max = links.limits.waiters_max;
        let place = CounterGuard::new(&self.waiting, 1);
        if self.waiting.load(Ordering::Relaxed) > waiting_max {
            return Err(Error::exhausted(Resource::ForwardWaiters, waiting_max));
        }
        let (sent, span, epoch) =
            (now(), trace::forward_span(), links.epoch(group, || caller.reaches_closed));
        let request = Request {
            epoch,
            batch: links.batches.fetch_add(1, Ordering::Relaxed),
            deadline_ms: left_ms(sent, deadline),
            reply_budget_bytes: bytes_max as u64,
            operations: Operations::GetOrFill(ask),
            traces: if trace == 0 { Vec::new() } else { vec![trace] },
            timing: Some(span.into_iter().collect()),
            waits_for_disk: false,
            confirmation: None,
        };
        links.forwarded.inc();
        let call = FillCall { links: Arc::clone(links), to, group, request, deadline };
        let answer = call.run(place, self.stop.clone()).await.ok_or(Reason::Stopping)?;
        let failed = |detail: String| Error::from(Reason::ReadFailed { detail });
        let bytes = answer.map_err(|error| match error {
            transport::Error::Unreachable { .. } | transport::Error::Refused { .. } => {
                Reason::NoLeader { group: GroupId::of_shard(shard) }.into()
            }
            transport::Error::NoAnswer { .. } => failed(error.to_string()),
        });
        let response = bytes
            .and_then(|bytes| Response::decode(bytes).map_err(|error| failed(error.to_string())));
        let served = response.as_ref().ok().and_then(|response| response.times).unwrap_or_default();
        let (span_id, frame) =
            (span.map_or(0, |span| span.span_id), Some(FrameTimes { sent, served, ran_ns: 0 }));
        trace::report(sent, WaitKind::Forward { to, shard, span_id, frame });
        let response = response?;
        (links.learn_epoch)(response.epoch);
        match response.results {
            Results::Fill(fill_answer) => Ok(Ok(fill_answer)),
            Results::FillDeferred(bytes) => Ok(Err(usize::try_from(bytes).unwrap_or(usize::MAX))),
            Results::Failed(error) => Err(error),
            Results::Writes { .. } | Results::Reads { .. } => {
                Err(failed("an odd answer".to_owned()))
            }
        }
    }

    /// Stops the tasks and awaits them. What is still queued or under way ends with `Stopping` or
    /// `Lost`: drain first.
    pub(crate) async fn shutdown(&self) {
        self.stop.cancel();
        let peers = std::mem::take(&mut *self.peers.write());
        for (node, peer) in peers {
            drop(peer.queue);
            if let Err(error) = peer.task.await {
                tracing::warn!(to = node.0, %error, "forwarding task did not end by itself");
            }
        }
    }
}
