//! The task that batches operations for one peer into frames.
//!
//! A **lane** queues operations that may share a frame: one group, and either writes or reads of one consistency.
//! Each lane has a few frames in flight; operations that arrive meanwhile form the next batch. A stuck lane (a group
//! without a quorum) blocks no other. Operations that waited too long in it are refused instead of sent
//! (`time::queue_delay`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use prometheus::{Histogram, IntCounter};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::interruptions::Interruptions;
use raftcache_base::runtime::{heavy, watch};
use raftcache_base::trace::{FrameTimes, RunShares};
use raftcache_base::transport::{self, FrameKind, SharedTransport};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::forward::{Confirmation, Deferred, Operations, Request, Response};
use raftcache_core::codec::forward_timing::{RunTimes, ServedTimes};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::text::units::time::millis;
use raftcache_core::types::limits::{BATCH_WRITES_MAX, LARGE_FORWARD_BYTES};
use raftcache_core::types::{
    Consistency, Error, GroupId, NodeId, OperationKind, Reason, Resource, RoutingEpoch,
    ShardAnswer, ShardId, wire,
};
use raftcache_raft::delay::DelayWatch;
use raftcache_raft::settings::RaftSettings;
use tokio::sync::mpsc;
use tracing::Instrument;

use super::payload::{Outgoing, Payload, decode_frame, is_cold, keep_unknown, lost};
use crate::request::reply_sizes::Reservation;
use crate::retries::attempts::lacks_space;
use crate::routing::breakers::PeerBreakers;
use crate::routing::busy_shards::BusyShards;
use crate::safeguards::ServiceSafeguards as _;
use crate::service_options::ForwardLimits;

/// What the forwarding tasks share.
pub(crate) struct Links {
    pub(crate) node: NodeId,
    pub(crate) transport: SharedTransport,
    pub(crate) table: watch::Receiver<Arc<RoutingTable>>,
    pub(crate) forwarded: IntCounter,
    /// Called with the epoch of every answer.
    pub(crate) learn_epoch: Box<dyn Fn(RoutingEpoch) + Send + Sync>,
    /// `LocalGroup::confirmation` of this node's replica.
    pub(crate) confirmation: Box<dyn Fn(GroupId) -> Option<Confirmation> + Send + Sync>,
    pub(crate) breakers: Arc<PeerBreakers>,
    pub(crate) busy: Arc<BusyShards>,
    pub(crate) interruptions: Arc<Interruptions>,
    /// Number of the last frame.
    pub(crate) batches: AtomicU64,
    pub(crate) limits: ForwardLimits,
    pub(crate) raft: RaftSettings,
    /// Seconds operations waited to be sent.
    pub(crate) waited_seconds: Histogram,
}

impl Links {
    /// The routing epoch of a frame. A client's operation for a closed shard was routed by an older table.
    /// Its frame gets an epoch from before the closure, so the peer refuses it.
    pub(super) fn epoch(
        &self,
        group: GroupId,
        reaches_closed: impl FnOnce() -> bool,
    ) -> RoutingEpoch {
        let table = self.table.borrow();
        match table.closed_since(group) {
            Some(since) if !reaches_closed() => RoutingEpoch(since.0.saturating_sub(1)),
            _ => table.epoch,
        }
    }

    /// The confirmation for a frame of the lane. INV-1: take it after the frame's last read, and for that frame only.
    fn confirmation_for(&self, (group, consistency, _): LaneId) -> Option<Confirmation> {
        if consistency?.any_replica() {
            return None;
        }
        (self.confirmation)(group)
    }
}

impl std::fmt::Debug for Links {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Links").field("node", &self.node).finish_non_exhaustive()
    }
}

/// The group, `ShardOp::consistency`, and the kind.
type LaneId = (GroupId, Option<Consistency>, LaneKind);

/// Slow operations have their own lanes, so that they block no others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LaneKind {
    Usual,
    /// Reads of long values. Each holds a reservation, so the reply budget bounds the lane.
    Long,
    /// Reads of large collections. Their replies are built in turn, and may be far longer than their reservations.
    Calls,
    /// Reads that wait for the peer's disk. Each belongs to a running request, so admission bounds the lane.
    Cold,
    /// Large requests, and reads of large values, one at a time. Their wait is no sign of overload.
    Large,
}

impl LaneKind {
    /// The lane of an operation whose answer is known to be long.
    fn of_long(outgoing: &Outgoing) -> Self {
        let bytes = outgoing.reservation.as_ref().map_or(0, Reservation::bytes);
        if bytes > LARGE_FORWARD_BYTES {
            LaneKind::Large
        } else if bytes > ANSWERS_FREE_BYTES && outgoing.reads_by_call() {
            LaneKind::Calls
        } else {
            LaneKind::Long
        }
    }
}

#[derive(Debug)]
struct Lane {
    queued: VecDeque<Outgoing>,
    in_flight: usize,
    delay: DelayWatch,
    /// Recent average answer size, to estimate how many answers fit a frame.
    answer_bytes: usize,
}

/// Bytes of values that a response may carry without a reservation: lengths are unknown until the peer has read them.
/// An operation with a longer value is resent with a reservation.
pub(super) const ANSWERS_FREE_BYTES: usize = 256 * 1024;
/// Bytes of values that a frame is to answer, not counting the one that crosses the line.
const ANSWERS_BYTES_MAX: usize = 512 * 1024;
/// Bytes of long values requested from a peer at once, beyond one frame per lane. In transit they take several times
/// their size, in connection buffers and frames.
const LONG_IN_FLIGHT_BYTES_MAX: usize = 2 * 1024 * 1024;

impl Lane {
    fn new(links: &Links) -> Self {
        let delay = DelayWatch::new(
            links.raft.delay(),
            Resource::ForwardDelay,
            links.waited_seconds.clone(),
        );
        Lane { queued: VecDeque::new(), in_flight: 0, delay, answer_bytes: 0 }
    }
}

struct CompletedFrame {
    lane: LaneId,
    /// Bytes reserved for the frame's values.
    long_bytes: usize,
    sent: Vec<Outgoing>,
    sent_at: Instant,
    answer: FrameResult,
}

pub(super) type FrameResult = Result<Result<Response, wire::Error>, transport::Error>;

/// The lanes to one peer.
pub(super) struct Lanes {
    to: NodeId,
    links: Arc<Links>,
    incoming: mpsc::Receiver<Outgoing>,
    lanes: BTreeMap<LaneId, Lane>,
    in_flight: FuturesUnordered<BoxFuture<'static, CompletedFrame>>,
    /// Invariant: the sum of `long_bytes` over `in_flight`.
    long_bytes: usize,
    /// Lanes that wait until fewer long values are on their way.
    held_back: BTreeSet<LaneId>,
}

impl Lanes {
    pub(super) fn new(to: NodeId, links: Arc<Links>, incoming: mpsc::Receiver<Outgoing>) -> Self {
        let (lanes, in_flight) = (BTreeMap::new(), FuturesUnordered::new());
        let (long_bytes, held_back) = (0, BTreeSet::new());
        Lanes { to, links, incoming, lanes, in_flight, long_bytes, held_back }
    }

    /// Runs until its queue is closed.
    pub(super) async fn run(mut self) {
        let mut received = Vec::with_capacity(BATCH_WRITES_MAX);
        loop {
            tokio::select! {
                biased;
                Some(completed) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    let lane = completed.lane;
                    self.long_bytes -= completed.long_bytes;
                    self.complete(completed);
                    self.send_frames(lane);
                    for lane in std::mem::take(&mut self.held_back) {
                        self.send_frames(lane);
                    }
                }
                count = self.incoming.recv_many(&mut received, BATCH_WRITES_MAX) => {
                    if count == 0 || self.incoming.is_closed() {
                        return;
                    }
                    let touched: BTreeSet<LaneId> =
                        received.drain(..).map(|outgoing| self.accept(outgoing)).collect();
                    touched.into_iter().for_each(|lane| self.send_frames(lane));
                }
            }
        }
    }

    fn accept(&mut self, outgoing: Outgoing) -> LaneId {
        // `SCRIPT KILL` takes the second lane: the first is full of the writes that wait for the script.
        let is_kill = matches!(&outgoing.payload, Payload::One(one) if one.kind() == OperationKind::KillScript);
        let kind = match (outgoing.is_cold, is_kill || outgoing.is_long()) {
            (true, _) => LaneKind::Cold,
            _ if outgoing.is_large => LaneKind::Large,
            (false, true) => LaneKind::of_long(&outgoing),
            (false, false) => LaneKind::Usual,
        };
        let id = (outgoing.group, outgoing.payload.consistency(), kind);
        let (links, queue_max) = (&self.links, self.links.limits.queue_operations_max);
        let lane = self.lanes.entry(id).or_insert_with(|| Lane::new(links));
        if outgoing.reservation.is_some() {
            // It continues reads that have passed the queue's limits.
            lane.queued.push_back(outgoing);
        } else if lane.queued.len() >= queue_max {
            refuse(outgoing, Error::exhausted(Resource::ForwardQueue, queue_max));
        } else if lane.queued.len() >= lane.delay.capacity() {
            lane.delay.refused();
            refuse(outgoing, lane.delay.refusal());
        } else {
            lane.queued.push_back(outgoing);
        }
        id
    }

    /// Sends frames of a lane while it has something queued and may have more in flight.
    fn send_frames(&mut self, id: LaneId) {
        let Some(lane) = self.lanes.get_mut(&id) else { return };
        if id.1.is_none() {
            return_stalled(lane, &self.links.interruptions);
        }
        let in_flight_max =
            if id.2 == LaneKind::Large { 1 } else { self.links.raft.batches_in_flight };
        while lane.in_flight < in_flight_max {
            let next_is_long = lane.queued.front().is_some_and(|next| next.reservation.is_some());
            if next_is_long && lane.in_flight > 0 && self.long_bytes >= LONG_IN_FLIGHT_BYTES_MAX {
                self.held_back.insert(id);
                break;
            }
            let sent = take_frame(lane, &self.links.raft, self.links.busy.busy_until(id.0));
            if sent.is_empty() {
                break;
            }
            lane.in_flight += 1;
            let long = sent
                .iter()
                .filter_map(|outgoing| outgoing.reservation.as_ref())
                .map(Reservation::bytes);
            let long_bytes = long.fold(0, usize::saturating_add);
            self.long_bytes += long_bytes;
            self.in_flight.push(send(&self.links, self.to, id, (sent, long_bytes)));
        }
        if lane.in_flight == 0 && lane.queued.is_empty() {
            self.lanes.remove(&id);
        }
    }

    /// Delivers the answers of a frame and requeues the deferred operations: a read is repeated; a write then starts,
    /// or gets its remembered reply.
    fn complete(&mut self, completed: CompletedFrame) {
        let CompletedFrame { lane: id, sent, sent_at, answer, .. } = completed;
        let Some(shard) = sent.first().map(|outgoing| outgoing.shard) else { return };
        // A slow disk or a large request must not open the breaker for the others.
        if id.2 < LaneKind::Cold && !matches!(answer, Err(transport::Error::Unreachable { .. })) {
            let is_answered = !matches!(answer, Err(transport::Error::NoAnswer { .. }));
            if is_answered || self.links.busy.busy_until(id.0) < Some(sent_at) {
                self.links.breakers.record(self.to, is_answered);
            }
        }
        let mut times = FrameTimes { sent: sent_at, served: ServedTimes::default(), ran_ns: 0 };
        let (asked, mut ran) = (operation_count(&sent), RunTimes::default());
        let answers = self.answers(id, shard, asked, answer, (&mut times.served, &mut ran));
        let lane =
            self.lanes.get_mut(&id).expect("a lane lives while one of its frames is in flight");
        lane.in_flight -= 1;
        let (answers, deferred) = match answers {
            Ok(answers) => answers,
            Err(error) => return fail_frame(lane, sent, &error, times),
        };
        let count = answers.len() + deferred.bytes.len();
        let total_bytes: usize = answers.iter().map(ShardAnswer::payload_bytes).sum();
        let total_bytes =
            deferred.bytes.iter().fold(total_bytes as u64, |sum, bytes| sum.saturating_add(*bytes));
        let average = usize::try_from(total_bytes).unwrap_or(usize::MAX) / count.max(1);
        lane.answer_bytes = average.max(lane.answer_bytes - lane.answer_bytes / 8);
        let again = deliver(sent, answers, deferred, times, &RunShares::new(ran, asked));
        // Writes keep their order, and a short read that stood behind a long one goes first.
        let (slow, first): (Vec<_>, Vec<_>) = again.into_iter().partition(|outgoing| {
            outgoing.is_long() && !outgoing.is_write() || outgoing.is_cold && id.2 != LaneKind::Cold
        });
        first.into_iter().rev().for_each(|outgoing| lane.queued.push_front(outgoing));
        for outgoing in slow {
            let kind = if outgoing.is_cold { LaneKind::Cold } else { LaneKind::of_long(&outgoing) };
            let id = (id.0, id.1, kind);
            let lane = self.lanes.entry(id).or_insert_with(|| Lane::new(&self.links));
            lane.queued.push_back(outgoing);
            self.held_back.insert(id);
        }
    }

    /// Decodes a response: the answers to a prefix of the operations, and the deferred rest.
    fn answers(
        &self,
        (_, consistency, _): LaneId,
        shard: ShardId,
        asked: usize,
        answer: FrameResult,
        (served, ran): (&mut ServedTimes, &mut RunTimes),
    ) -> Result<(Vec<ShardAnswer>, Deferred), Error> {
        let decoded = answer.map_err(|error| match error {
            transport::Error::Unreachable { .. } | transport::Error::Refused { .. } => {
                tracing::debug!(to = %self.to, %error, "not delivered");
                Error::from(Reason::NoLeader { group: GroupId::of_shard(shard) })
            }
            transport::Error::NoAnswer { .. } => lost(consistency, error.to_string()),
        })?;
        let response = decoded.map_err(|error| lost(consistency, error.to_string()))?;
        (self.links.learn_epoch)(response.epoch);
        (*served, *ran) = (response.times.unwrap_or_default(), response.ran.unwrap_or_default());
        let (answers, deferred) = response.results.into_answers()?;
        let fits = |answer: &ShardAnswer| match answer {
            ShardAnswer::Written(_) => consistency.is_none(),
            ShardAnswer::Read { .. } => consistency.is_some(),
            ShardAnswer::Fill(_) => false,
        };
        match answers.len() + deferred.bytes.len() == asked && answers.iter().all(fits) {
            true => Ok((answers, deferred)),
            false => Err(lost(consistency, "an odd answer".to_owned())),
        }
    }
}

/// Returns the writes that were queued before a stall. Their callers check that the clients are still there, and retry.
fn return_stalled(lane: &mut Lane, node: &Interruptions) {
    let is_late = |first: &mut Outgoing| {
        node.has_stalled(first.queued_at, now()) && !is_disabled(Safeguard::QueuesReturnAfterStall)
    };
    while let Some(outgoing) = lane.queued.pop_front_if(is_late) {
        return_unsent(outgoing);
    }
}

fn return_unsent(outgoing: Outgoing) {
    let error = keep_unknown(&outgoing, Reason::DeadlineBeforePropose.into());
    outgoing.answer(Err(error), None);
}

/// Fails the operations of a frame. A full leader refuses a frame before it is proposed, so the writes that add no data
/// are resent.
fn fail_frame(lane: &mut Lane, sent: Vec<Outgoing>, error: &Error, times: FrameTimes) {
    let refuses_growth = lacks_space(&error.reason) && sent.iter().any(Outgoing::may_increase_size);
    let mut resent = Vec::new();
    for outgoing in sent {
        if refuses_growth && !outgoing.may_increase_size() {
            resent.push(Outgoing { avoids_growth: true, ..outgoing });
        } else {
            let error = keep_unknown(&outgoing, error.clone());
            outgoing.answer(Err(error), Some(times));
        }
    }
    resent.into_iter().rev().for_each(|outgoing| lane.queued.push_front(outgoing));
}

fn operation_count(sent: &[Outgoing]) -> usize {
    sent.iter().map(|outgoing| outgoing.payload.count()).sum()
}

/// Hands the answers to the first operations to their callers. Returns the operations to resend.
fn deliver(
    sent: Vec<Outgoing>,
    answers: Vec<ShardAnswer>,
    deferred: Deferred,
    mut times: FrameTimes,
    shares: &RunShares,
) -> Vec<Outgoing> {
    let (answered, mut answers) = (answers.len(), answers.into_iter());
    let (mut again, mut position) = (Vec::new(), 0_usize);
    for outgoing in sent {
        let count = outgoing.payload.count();
        times.ran_ns = shares.total_ns(position..position + count);
        if matches!(outgoing.payload, Payload::Reads { .. }) {
            let own =
                position.saturating_sub(answered)..(position + count).saturating_sub(answered);
            outgoing.answer_reads(&mut answers, &deferred.bytes[own], times);
        } else if let Some(answer) = answers.next() {
            match is_cold(&answer) && !outgoing.is_cold {
                true => again.push(Outgoing { is_cold: true, ..outgoing }),
                false => outgoing.answer_with(answer, times),
            }
        } else {
            let at = position - answered;
            again.extend(outgoing.defer(deferred.bytes[at], (at as u64) < deferred.done));
        }
        position += count;
    }
    again
}

/// Dequeues the operations of one frame. Drops abandoned ones, and refuses those that waited too long. The wait
/// before `busy_until` was for long work, and is no overload.
fn take_frame(
    lane: &mut Lane,
    limits: &RaftSettings,
    busy_until: Option<Instant>,
) -> Vec<Outgoing> {
    let (mut taken, mut positions, mut bytes) = (Vec::new(), 0, 0);
    let (mut known, mut guessed) = (0_usize, 0_usize);
    while let Some(next) = lane.queued.front() {
        let next_positions = next.positions();
        let guess = lane.answer_bytes.saturating_mul(next.payload.count());
        // A unit that is large by itself goes alone.
        let full = positions + next_positions > limits.batch_operations_max
            || bytes >= limits.batch_size_max
            || known >= ANSWERS_BYTES_MAX
            || guessed.saturating_add(guess - lane.answer_bytes) >= ANSWERS_FREE_BYTES;
        let ends_before = |first: &Outgoing| {
            full || first.is_large || first.avoids_growth && next.may_increase_size()
        };
        if taken.first().is_some_and(ends_before) {
            break;
        }
        let Some(outgoing) = lane.queued.pop_front() else { break };
        // A caller that went away before anything was sent takes its operation along.
        if outgoing.reply.is_closed() {
            continue;
        }
        if outgoing.is_write()
            && outgoing.budget.connection().is_some_and(|of| of.client.has_left_by_now())
        {
            return_unsent(outgoing);
            continue;
        }
        let waits_since = busy_until.map_or(outgoing.queued_at, |at| at.max(outgoing.queued_at));
        // A resent operation waited for a response, not in the queue.
        if !outgoing.claim.is_sent()
            && outgoing.reservation.is_none()
            && !outgoing.is_large
            && let Err(error) = lane.delay.take(waits_since, now(), 1)
        {
            refuse(outgoing, error);
            continue;
        }
        if outgoing.claim.send() {
            positions += next_positions;
            bytes += outgoing.held.bytes;
            match &outgoing.reservation {
                Some(reservation) => known = known.saturating_add(reservation.bytes()),
                // Values this long are deferred anyway, so one frame fetches all their lengths.
                None if lane.answer_bytes >= ANSWERS_FREE_BYTES && !outgoing.is_write() => {}
                None => guessed = guessed.saturating_add(guess),
            }
            taken.push(outgoing);
        }
    }
    if lane.queued.is_empty() {
        lane.delay.emptied();
    }
    taken
}

/// Fails an operation that will not be sent, unless its caller has abandoned it.
fn refuse(outgoing: Outgoing, error: Error) {
    if outgoing.claim.give_up() {
        outgoing.answer(Err(error), None);
    }
}

fn send(
    links: &Arc<Links>,
    to: NodeId,
    lane: LaneId,
    (mut sent, long_bytes): (Vec<Outgoing>, usize),
) -> BoxFuture<'static, CompletedFrame> {
    let deadline = sent.iter().map(|outgoing| outgoing.deadline).max().unwrap_or_else(now);
    let batch = links.batches.fetch_add(1, Ordering::Relaxed);
    let reaches_closed = || sent.iter().all(|outgoing| outgoing.reaches_closed);
    let (sent_at, epoch) = (now(), links.epoch(lane.0, reaches_closed));
    let count = operation_count(&sent);
    let operations = match lane.1 {
        None => Operations::Writes(Vec::with_capacity(count)),
        Some(consistency) => Operations::Reads { consistency, queries: Vec::with_capacity(count) },
    };
    let spans = sent.iter().filter_map(|outgoing| outgoing.span.as_deref().copied());
    let request = Request {
        epoch,
        batch,
        deadline_ms: left_ms(sent_at, deadline),
        reply_budget_bytes: ANSWERS_FREE_BYTES.saturating_add(long_bytes) as u64,
        operations,
        traces: sent.iter().map(|outgoing| outgoing.trace).filter(|id| *id != 0).collect(),
        timing: Some(spans.collect()),
        waits_for_disk: lane.2 == LaneKind::Cold,
        confirmation: links.confirmation_for(lane),
    };
    links.forwarded.inc_by(count as u64);
    let span = tracing::debug_span!(
        "forward", origin = %links.node, %to, group = %lane.0, batch, operations = count
    );
    if lane.2 == LaneKind::Large {
        let transport = Arc::clone(&links.transport);
        let call = async move {
            let (frame, sent) = heavy::run(move || (encode(request, &mut sent), sent)).await;
            let call = transport.call(to, lane.0, FrameKind::Forward, frame, deadline);
            CompletedFrame { lane, long_bytes, sent, sent_at, answer: response_of(call).await }
        };
        return call.instrument(span).boxed();
    }
    // Queued here, before the future is polled, so frames leave in the order they were made.
    let call = {
        let _entered = span.enter();
        links.transport.call(to, lane.0, FrameKind::Forward, encode(request, &mut sent), deadline)
    };
    Box::pin(
        async move {
            CompletedFrame { lane, long_bytes, sent, sent_at, answer: response_of(call).await }
        }
        .instrument(span),
    )
}

/// Adds the operations to `request`. That copies every step of a transaction.
fn encode(mut request: Request, sent: &mut [Outgoing]) -> Bytes {
    sent.iter_mut().for_each(|outgoing| outgoing.payload.add_to(&mut request.operations));
    request.encode()
}

pub(super) async fn response_of(
    call: BoxFuture<'static, Result<Bytes, transport::Error>>,
) -> FrameResult {
    let frame = call.await?;
    Ok(decode_frame(frame, Response::decode).await)
}

pub(super) fn left_ms(at: Instant, deadline: Instant) -> u64 {
    millis(deadline.saturating_duration_since(at))
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::claim::Claim;

    #[test]
    fn one_side_decides_and_a_sent_operation_may_be_sent_again() {
        let claim = Claim::default();
        assert!(claim.send());
        assert!(claim.send(), "a read that did not fit the answer goes again");
        assert!(!claim.give_up(), "too late to say that nothing was sent");
        let claim = Claim::default();
        assert!(claim.give_up());
        assert!(!claim.send());
    }
}
