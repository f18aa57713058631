//! The task that gathers operations for one node into frames.
//!
//! A **lane** is what may share a frame: one group, and either writes or reads of one freshness.
//! Each lane has a few frames in flight; what comes meanwhile waits and leaves together. A lane
//! that is stuck (a group without a quorum) holds up no other. What waited too long in a lane that
//! stands is refused instead of sent (`core::queue_delay`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use prometheus::{Histogram, IntCounter};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::forward::{Left, Operations, Request, Response};
use raftcache_core::codec::log_record::write_bytes;
use raftcache_core::types::limits::BATCH_WRITES_MAX;
use raftcache_core::types::{
    Consistency, Error, GroupId, NodeId, Outcome, Reason, RoutingEpoch, Sent, ShardAnswer, ShardId,
    ShardOp, Write,
};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::raft::delay::DelayWatch;
use crate::raft::settings::RaftSettings;
use crate::reply_budget::ReplyBudget;
use crate::runtime::claim::Claim;
use crate::runtime::clock::{Instant, now};
use crate::runtime::watch;
use crate::service::service_options::ForwardLimits;
use crate::service::values::{Reservation, may_be_done};
use crate::transport::{self, FrameKind, SharedTransport};

/// One operation on its way.
#[derive(Debug)]
pub(super) struct Outgoing {
    pub(super) group: GroupId,
    pub(super) shard: ShardId,
    pub(super) operation: ShardOp,
    pub(super) queued_at: Instant,
    /// Its bytes, counted until it is answered.
    pub(super) held: Held,
    pub(super) deadline: Instant,
    /// 0 if nobody follows it.
    pub(super) trace: u128,
    pub(super) claim: Claim,
    /// It was served already, and its answer did not fit the frame.
    pub(super) served: bool,
    /// What its answer takes room of.
    pub(super) room: ReplyBudget,
    /// Room for a value that did not fit an earlier frame, as long as it was then.
    pub(super) ahead: Option<Reservation>,
    pub(super) reply: oneshot::Sender<Result<ShardAnswer, Error>>,
}

impl Outgoing {
    pub(super) fn is_write(&self) -> bool {
        matches!(self.operation, ShardOp::Write(_))
    }

    /// Whether its answer is known to be long.
    fn is_long(&self) -> bool {
        self.ahead.as_ref().is_some_and(|ahead| ahead.bytes() > SHORT_BYTES_MAX)
    }

    /// Positions it takes of those that a frame has.
    pub(super) fn positions(&self) -> usize {
        match &self.operation {
            ShardOp::Write(write) => write.command.positions(),
            ShardOp::Read { .. } | ShardOp::GetOrFill(_) => 1,
        }
    }

    /// It is served and goes again: a write may have been applied.
    pub(super) fn again(&mut self) {
        self.served = true;
        if let ShardOp::Write(Write { request_id: Some(idempotency_key), .. }) = &mut self.operation
            && idempotency_key.age_ms_max.is_none()
        {
            idempotency_key.age_ms_max =
                Sent::First.again_after(self.queued_at.elapsed()).age_ms_max();
        }
    }

    /// Hands on what the other node answered, if there is room for it. What has taken effect is answered in any
    /// case.
    fn answer_with(mut self, mut answer: ShardAnswer) {
        drop(self.ahead.take());
        let bytes = answer.payload_bytes();
        let taken = match &answer {
            ShardAnswer::Read { .. } => self.room.take(bytes),
            ShardAnswer::Written(_) | ShardAnswer::Fill(_) => {
                if bytes > 0 {
                    self.room.hold(bytes);
                }
                Ok(())
            }
        };
        if taken.is_ok() {
            answer.detach();
        }
        self.answer(taken.map(|()| answer));
    }

    /// There was no room in the frame for its answer of so many bytes: it goes again once there is room for it
    /// here. None if there is none, and its caller was told.
    fn left_out(mut self, bytes: u64, done: bool) -> Option<Self> {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        drop(self.ahead.take());
        if done {
            self.again();
        }
        // Who may have sent it before must not be told that it was rejected.
        if matches!(&self.operation, ShardOp::Write(write) if may_be_done(write)) {
            self.ahead = Some(Reservation::hold(&self.room, bytes));
            return Some(self);
        }
        match Reservation::take(&self.room, bytes) {
            Ok(ahead) => self.ahead = Some(ahead),
            Err(error) => {
                let error = honest(&self, error);
                self.answer(Err(error));
                return None;
            }
        }
        Some(self)
    }

    pub(super) fn answer(self, result: Result<ShardAnswer, Error>) {
        // A caller that went away needs no answer.
        drop(self.reply.send(result));
    }
}

/// Bytes of an operation in a frame, at most.
pub(super) fn frame_bytes(operation: &ShardOp) -> usize {
    match operation {
        ShardOp::Write(write) => write_bytes(write),
        ShardOp::Read { query, .. } => query.encoded_bytes(),
        ShardOp::GetOrFill(ask) => ask.encoded_bytes(),
    }
}

/// Bytes on their way to a node, given back when dropped.
#[derive(Debug)]
pub(super) struct Held {
    count: Arc<AtomicUsize>,
    pub(super) bytes: usize,
}

impl Held {
    pub(super) fn new(count: &Arc<AtomicUsize>, bytes: usize) -> Self {
        count.fetch_add(bytes, Ordering::Relaxed);
        Held { count: Arc::clone(count), bytes }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.count.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// What the forwarding tasks share.
pub(in crate::service) struct Links {
    pub(in crate::service) node: NodeId,
    pub(in crate::service) transport: SharedTransport,
    pub(in crate::service) table: watch::Receiver<Arc<RoutingTable>>,
    pub(in crate::service) forwarded: IntCounter,
    /// Called with the epoch of every answer.
    pub(in crate::service) learn_epoch: Box<dyn Fn(RoutingEpoch) + Send + Sync>,
    /// Number of the last frame.
    pub(in crate::service) batches: AtomicU64,
    pub(in crate::service) limits: ForwardLimits,
    pub(in crate::service) raft: RaftSettings,
    /// Seconds operations waited to be sent.
    pub(in crate::service) waited_seconds: Histogram,
}

impl std::fmt::Debug for Links {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Links").field("node", &self.node).finish_non_exhaustive()
    }
}

/// The group, `ShardOp::consistency`, and whether it is for reads whose values turned out long: no other read waits
/// behind those. Each of them holds room for its value, so the budget of replies bounds that lane.
type LaneId = (GroupId, Option<Consistency>, bool);

#[derive(Debug)]
struct Lane {
    queued: VecDeque<Outgoing>,
    in_flight: usize,
    delay: DelayWatch,
    /// Average of the answers of late, bytes: so many more are asked for at once as will likely fit.
    answer_bytes: usize,
}

/// Bytes of values that a frame may answer before anybody has taken room for them: nobody knows how long
/// values are before the other node has looked. What is longer goes again, with room.
pub(super) const ANSWERS_FREE_BYTES: usize = 256 * 1024;
/// An answer up to here is short: it waits for no long ones.
const SHORT_BYTES_MAX: usize = 16 * 1024;
/// Bytes of values that a frame is to answer, not counting the one that crosses the line.
const ANSWERS_BYTES_MAX: usize = 512 * 1024;
/// Bytes of long values that are asked of a node at once, beside one frame of each lane: on their way they take
/// several times their room, in the buffers of the connection and in the frames.
const LONG_IN_FLIGHT_BYTES_MAX: usize = 2 * 1024 * 1024;

/// What the delay of a lane is called in refusals.
const DELAY: &str = "milliseconds of queueing on the way to another node";

impl Lane {
    fn new(links: &Links) -> Self {
        let delay = DelayWatch::new(links.raft.delay(), DELAY, links.waited_seconds.clone());
        Lane { queued: VecDeque::new(), in_flight: 0, delay, answer_bytes: 0 }
    }
}

struct Landed {
    lane: LaneId,
    /// Of the values for which room was taken.
    long_bytes: usize,
    sent: Vec<Outgoing>,
    answer: Result<Bytes, transport::Error>,
}

/// The task of one node.
pub(super) struct Lanes {
    to: NodeId,
    links: Arc<Links>,
    incoming: mpsc::Receiver<Outgoing>,
    stop: CancellationToken,
    lanes: BTreeMap<LaneId, Lane>,
    flying: FuturesUnordered<BoxFuture<'static, Landed>>,
    /// Invariant: the sum of `long_bytes` over `flying`.
    long_bytes: usize,
    /// Lanes that wait until fewer long values are on their way.
    held_back: BTreeSet<LaneId>,
}

impl Lanes {
    pub(super) fn new(
        to: NodeId,
        links: Arc<Links>,
        incoming: mpsc::Receiver<Outgoing>,
        stop: CancellationToken,
    ) -> Self {
        let (lanes, flying) = (BTreeMap::new(), FuturesUnordered::new());
        let (long_bytes, held_back) = (0, BTreeSet::new());
        Lanes { to, links, incoming, stop, lanes, flying, long_bytes, held_back }
    }

    /// Runs until told to stop.
    pub(super) async fn run(mut self) {
        let mut received = Vec::with_capacity(BATCH_WRITES_MAX);
        loop {
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                Some(landed) = self.flying.next(), if !self.flying.is_empty() => {
                    let lane = landed.lane;
                    self.long_bytes -= landed.long_bytes;
                    self.land(landed);
                    self.launch(lane);
                    for lane in std::mem::take(&mut self.held_back) {
                        self.launch(lane);
                    }
                }
                count = self.incoming.recv_many(&mut received, BATCH_WRITES_MAX) => {
                    if count == 0 {
                        return;
                    }
                    let touched: BTreeSet<LaneId> =
                        received.drain(..).map(|outgoing| self.accept(outgoing)).collect();
                    touched.into_iter().for_each(|lane| self.launch(lane));
                }
            }
        }
    }

    fn accept(&mut self, outgoing: Outgoing) -> LaneId {
        let id = (outgoing.group, outgoing.operation.consistency(), false);
        let (links, queue_max) = (&self.links, self.links.limits.queue_operations_max);
        let lane = self.lanes.entry(id).or_insert_with(|| Lane::new(links));
        if lane.queued.len() >= queue_max {
            refuse(outgoing, Error::exhausted("forward queue", queue_max));
        } else if lane.queued.len() >= lane.delay.room() {
            lane.delay.refused();
            refuse(outgoing, lane.delay.refusal());
        } else {
            lane.queued.push_back(outgoing);
        }
        id
    }

    /// Sends frames of a lane while it has something queued and may have more in flight.
    fn launch(&mut self, id: LaneId) {
        let Some(lane) = self.lanes.get_mut(&id) else { return };
        while lane.in_flight < self.links.raft.batches_in_flight {
            let next_is_long = lane.queued.front().is_some_and(|next| next.ahead.is_some());
            if next_is_long && lane.in_flight > 0 && self.long_bytes >= LONG_IN_FLIGHT_BYTES_MAX {
                self.held_back.insert(id);
                break;
            }
            let sent = take_frame(lane, &self.links.raft);
            if sent.is_empty() {
                break;
            }
            lane.in_flight += 1;
            let long =
                sent.iter().filter_map(|outgoing| outgoing.ahead.as_ref()).map(Reservation::bytes);
            let long_bytes = long.fold(0, usize::saturating_add);
            self.long_bytes += long_bytes;
            self.flying.push(send(&self.links, self.to, id, (sent, long_bytes)));
        }
        if lane.in_flight == 0 && lane.queued.is_empty() {
            self.lanes.remove(&id);
        }
    }

    /// Hands the answers of a frame back. What was left out goes again: a read is read again, a write
    /// is begun then, or gets its remembered reply.
    fn land(&mut self, landed: Landed) {
        let Landed { lane: id, sent, answer, .. } = landed;
        let Some(shard) = sent.first().map(|outgoing| outgoing.shard) else { return };
        let answers = self.answers(id, shard, sent.len(), answer);
        let lane = self.lanes.get_mut(&id).expect("a lane lives while a frame of it flies");
        lane.in_flight -= 1;
        let mut sent = sent.into_iter();
        let (answers, left) = match answers {
            Ok(answers) => answers,
            Err(error) => {
                for outgoing in sent {
                    let error = honest(&outgoing, error.clone());
                    outgoing.answer(Err(error));
                }
                return;
            }
        };
        let count = answers.len() + left.bytes.len();
        let shown: usize = answers.iter().map(ShardAnswer::payload_bytes).sum();
        let shown = left.bytes.iter().fold(shown as u64, |sum, bytes| sum.saturating_add(*bytes));
        let average = usize::try_from(shown).unwrap_or(usize::MAX) / count.max(1);
        lane.answer_bytes = average.max(lane.answer_bytes - lane.answer_bytes / 8);
        // In this order: a zip asks its first side first, and must not take an operation for which there is
        // no answer.
        for (answer, outgoing) in answers.into_iter().zip(sent.by_ref()) {
            outgoing.answer_with(answer);
        }
        let again = sent.zip(left.bytes).enumerate();
        let again: Vec<Outgoing> = again
            .filter_map(|(at, (outgoing, bytes))| outgoing.left_out(bytes, (at as u64) < left.done))
            .collect();
        // Writes keep their order, and a short read that stood behind a long one goes first.
        let (long, first): (Vec<_>, Vec<_>) =
            again.into_iter().partition(|outgoing| outgoing.is_long() && !outgoing.is_write());
        first.into_iter().rev().for_each(|outgoing| lane.queued.push_front(outgoing));
        if !long.is_empty() {
            let id = (id.0, id.1, true);
            self.lanes.entry(id).or_insert_with(|| Lane::new(&self.links)).queued.extend(long);
            self.held_back.insert(id);
        }
    }

    /// The answers in a frame, one for each operation of a prefix of those asked, and what was left out.
    fn answers(
        &self,
        (_, consistency, _): LaneId,
        shard: ShardId,
        asked: usize,
        answer: Result<Bytes, transport::Error>,
    ) -> Result<(Vec<ShardAnswer>, Left), Error> {
        let bytes = answer.map_err(|error| match error {
            transport::Error::Unreachable { .. } | transport::Error::Refused { .. } => {
                tracing::debug!(to = %self.to, %error, "not delivered");
                Error::from(Reason::NoLeader { group: GroupId::of_shard(shard) })
            }
            transport::Error::NoAnswer { .. } => lost(consistency, error.to_string()),
        })?;
        let response =
            Response::decode(bytes).map_err(|error| lost(consistency, error.to_string()))?;
        (self.links.learn_epoch)(response.epoch);
        let (answers, left) = response.results.into_answers()?;
        let fits = |answer: &ShardAnswer| match answer {
            ShardAnswer::Written(_) => consistency.is_none(),
            ShardAnswer::Read { .. } => consistency.is_some(),
            ShardAnswer::Fill(_) => false,
        };
        match answers.len() + left.bytes.len() == asked && answers.iter().all(fits) {
            true => Ok((answers, left)),
            false => Err(lost(consistency, "an odd answer".to_owned())),
        }
    }
}

/// Takes what goes into one frame; what its caller gave up is dropped, what waited too long refused.
fn take_frame(lane: &mut Lane, limits: &RaftSettings) -> Vec<Outgoing> {
    let (mut taken, mut positions, mut bytes) = (Vec::new(), 0, 0);
    let (mut known, mut guessed) = (0_usize, 0_usize);
    while let Some(next) = lane.queued.front() {
        let next_positions = next.positions();
        // A unit that is large by itself goes alone.
        let full = positions + next_positions > limits.batch_operations_max
            || bytes >= limits.batch_size_max
            || known >= ANSWERS_BYTES_MAX
            || guessed >= ANSWERS_FREE_BYTES;
        if full && !taken.is_empty() {
            break;
        }
        let Some(outgoing) = lane.queued.pop_front() else { break };
        // A caller that went away before anything was sent takes its operation along.
        if outgoing.reply.is_closed() {
            continue;
        }
        // What did not fit the last answer has waited for it, not for its turn.
        if !outgoing.claim.is_sent()
            && let Err(error) = lane.delay.take(outgoing.queued_at, 1)
        {
            refuse(outgoing, error);
            continue;
        }
        if outgoing.claim.send() {
            positions += next_positions;
            bytes += outgoing.held.bytes;
            match &outgoing.ahead {
                Some(ahead) => known = known.saturating_add(ahead.bytes()),
                // What is that long is left out in any case: all learn their lengths by one frame.
                None if lane.answer_bytes >= ANSWERS_FREE_BYTES && !outgoing.is_write() => {}
                None => guessed = guessed.saturating_add(lane.answer_bytes),
            }
            taken.push(outgoing);
        }
    }
    if lane.queued.is_empty() {
        lane.delay.emptied();
    }
    taken
}

/// Answers what will not be sent, unless its caller has given it up.
fn refuse(outgoing: Outgoing, error: Error) {
    if outgoing.claim.give_up() {
        outgoing.answer(Err(error));
    }
}

fn send(
    links: &Arc<Links>,
    to: NodeId,
    lane: LaneId,
    (sent, long_bytes): (Vec<Outgoing>, usize),
) -> BoxFuture<'static, Landed> {
    let deadline = sent.iter().map(|outgoing| outgoing.deadline).max().unwrap_or_else(now);
    let batch = links.batches.fetch_add(1, Ordering::Relaxed);
    let request = Request {
        epoch: links.table.borrow().epoch,
        batch,
        deadline_ms: left_ms(deadline),
        room_bytes: ANSWERS_FREE_BYTES.saturating_add(long_bytes) as u64,
        operations: Operations::of(sent.iter().map(|outgoing| outgoing.operation.clone()))
            .expect("a frame has operations"),
        traces: sent.iter().map(|outgoing| outgoing.trace).filter(|id| *id != 0).collect(),
    };
    links.forwarded.inc_by(sent.len() as u64);
    let span = tracing::debug_span!(
        "forward", origin = %links.node, %to, group = %lane.0, batch, operations = sent.len()
    );
    // Queued here, before the future is polled, so frames leave in the order they were made.
    let call = {
        let _entered = span.enter();
        links.transport.call(to, lane.0, FrameKind::Forward, request.encode(), deadline)
    };
    Box::pin(async move { Landed { lane, long_bytes, sent, answer: call.await } }.instrument(span))
}

pub(super) fn left_ms(deadline: Instant) -> u64 {
    u64::try_from(deadline.saturating_duration_since(now()).as_millis()).unwrap_or(u64::MAX)
}

fn lost(consistency: Option<Consistency>, detail: String) -> Error {
    match consistency {
        None => Reason::Lost { detail }.into(),
        Some(_) => Reason::ReadFailed { detail }.into(),
    }
}

/// What a write that was served before is told when it is refused now: not that it was rejected
/// (INV-5). It has a request id, so it may be asked for again.
fn honest(outgoing: &Outgoing, error: Error) -> Error {
    if outgoing.served && outgoing.is_write() && error.outcome() == Outcome::Rejected {
        return lost(None, format!("served, and then refused its answer: {error}"));
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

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
