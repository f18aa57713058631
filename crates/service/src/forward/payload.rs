//! What waits for a frame to a peer, and how its caller is answered.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::claim::Claim;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::heavy;
use raftcache_base::trace::FrameTimes;
use raftcache_core::codec::forward::Operations;
use raftcache_core::codec::forward_timing::SpanContext;
use raftcache_core::codec::log_record::write_bytes;
use raftcache_core::types::limits::LARGE_FORWARD_BYTES;
use raftcache_core::types::{
    Answer, Consistency, Error, GroupId, Outcome, Query, Reason, Sent, ShardAnswer, ShardId,
    ShardOp, Write,
};
use tokio::sync::oneshot;

use crate::request::StepResult;
use crate::request::reply_sizes::{Reservation, may_be_applied};

/// Answers up to this size never wait behind long ones.
const SHORT_BYTES_MAX: usize = 16 * 1024;

/// What one caller forwards.
#[derive(Debug)]
pub(super) enum Payload {
    /// Resent until its answer fits a frame. Never a `GetOrFill`.
    One(ShardOp),
    /// Sent once: `queries` move into the frame.
    Reads { consistency: Consistency, queries: Vec<Query>, count: usize },
}

/// The answer to a `Payload` of the same name.
#[derive(Debug)]
pub(super) enum Delivered {
    One(ShardAnswer),
    /// `results` end before the first read that was not answered. If the frame was full, `deferred` has the sizes of the others.
    Reads {
        results: Vec<StepResult>,
        deferred: Vec<u64>,
    },
    /// One of the reads needs the disk. All are to be sent again, so that they see one state.
    Cold,
}

impl Payload {
    /// `None` for a write.
    pub(super) fn consistency(&self) -> Option<Consistency> {
        match self {
            Payload::One(operation) => operation.consistency(),
            Payload::Reads { consistency, .. } => Some(*consistency),
        }
    }

    /// Its operations in a frame, each of which is answered or deferred.
    pub(super) fn count(&self) -> usize {
        match self {
            Payload::One(_) => 1,
            Payload::Reads { count, .. } => *count,
        }
    }

    pub(super) fn positions(&self) -> usize {
        match self {
            Payload::One(ShardOp::Write(write)) => write.command.positions(),
            reads => reads.count(),
        }
    }

    /// Its bytes in a frame, at most.
    pub(super) fn frame_bytes(&self) -> usize {
        match self {
            Payload::One(ShardOp::Write(write)) => write_bytes(write),
            Payload::One(ShardOp::Read { query, .. }) => query.encoded_bytes(),
            Payload::One(ShardOp::GetOrFill(ask)) => ask.encoded_bytes(),
            Payload::Reads { queries, .. } => queries.iter().map(Query::encoded_bytes).sum(),
        }
    }

    pub(super) fn add_to(&mut self, frame: &mut Operations) {
        match (self, frame) {
            (Payload::One(ShardOp::Write(write)), Operations::Writes(all)) => {
                all.push(write.clone())
            }
            (Payload::One(ShardOp::Read { query, .. }), Operations::Reads { queries, .. }) => {
                queries.push(query.clone())
            }
            (Payload::Reads { queries: own, .. }, Operations::Reads { queries, .. }) => {
                queries.append(own)
            }
            _ => unreachable!("a lane has only writes or only reads"),
        }
    }
}

/// A payload and its caller.
#[derive(Debug)]
pub(super) struct Outgoing {
    pub(super) group: GroupId,
    pub(super) shard: ShardId,
    pub(super) payload: Payload,
    pub(super) queued_at: Instant,
    /// Counts the operation's bytes until it is answered.
    pub(super) held: CounterGuard,
    pub(super) deadline: Instant,
    /// 0 if the request is not traced.
    pub(super) trace: u128,
    /// Set if the request is sampled. Boxed: every operation would carry its size.
    pub(super) span: Option<Box<SpanContext>>,
    pub(super) claim: Claim,
    /// The peer served the operation, but its answer did not fit the frame.
    pub(super) served: bool,
    /// It exceeds `LARGE_FORWARD_BYTES` or the positions of a frame, and travels alone.
    pub(super) is_large: bool,
    /// It needs a value from the peer's disk.
    pub(super) is_cold: bool,
    /// The peer's tier refused its frame because of other writes. It is resent without such writes.
    pub(super) avoids_growth: bool,
    /// See `Caller::reaches_closed`.
    pub(super) reaches_closed: bool,
    /// The budget that the answer is charged to.
    pub(super) budget: ReplyBudget,
    /// Reserved for a value that did not fit an earlier frame, at its length then.
    pub(super) reservation: Option<Reservation>,
    pub(super) reply: oneshot::Sender<(Result<Delivered, Error>, Option<FrameTimes>)>,
}

impl Outgoing {
    pub(super) fn is_write(&self) -> bool {
        self.payload.consistency().is_none()
    }

    /// Whether it travels as a write, but cannot write.
    fn only_reads(&self) -> bool {
        matches!(&self.payload, Payload::One(ShardOp::Write(write)) if write.command.only_reads())
    }

    pub(super) fn may_increase_size(&self) -> bool {
        matches!(&self.payload, Payload::One(ShardOp::Write(write)) if write.command.may_increase_size())
    }

    pub(super) fn reads_by_call(&self) -> bool {
        let is_call = |query: &Query| matches!(query, Query::Call(_));
        match &self.payload {
            Payload::One(ShardOp::Read { query, .. }) => is_call(query),
            Payload::Reads { queries, .. } => queries.iter().any(is_call),
            Payload::One(_) => false,
        }
    }

    /// Whether its answer is known to be long.
    pub(super) fn is_long(&self) -> bool {
        self.reservation.as_ref().is_some_and(|reservation| reservation.bytes() > SHORT_BYTES_MAX)
    }

    /// How many of a frame's positions the operation takes.
    pub(super) fn positions(&self) -> usize {
        self.payload.positions()
    }

    /// Marks the operation as served and to be resent: a write may have been applied.
    pub(super) fn mark_served(&mut self) {
        self.served = true;
        if let Payload::One(ShardOp::Write(Write { request_id: Some(idempotency_key), .. })) =
            &mut self.payload
            && idempotency_key.age_ms_max.is_none()
        {
            idempotency_key.age_ms_max =
                Sent::First.again_after(self.queued_at.elapsed()).age_ms_max();
        }
    }

    /// Delivers the peer's answer if it fits the reply budget. An operation that took effect is always answered.
    pub(super) fn answer_with(mut self, mut answer: ShardAnswer, times: FrameTimes) {
        drop(self.reservation.take());
        let bytes = answer.payload_bytes();
        let taken = match &answer {
            ShardAnswer::Read { .. } => self.budget.reserve(bytes),
            ShardAnswer::Written(_) if bytes > 0 && self.only_reads() => self.budget.reserve(bytes),
            ShardAnswer::Written(_) | ShardAnswer::Fill(_) => {
                if bytes > 0 {
                    self.budget.force_reserve(bytes);
                }
                Ok(())
            }
        };
        if taken.is_ok() {
            detach_unless_large(&mut answer, bytes);
        }
        self.answer(taken.map(|()| Delivered::One(answer)), Some(times));
    }

    /// Takes the answers to a `Payload::Reads`, as far as there are any, and delivers those that fit the reply budget.
    pub(super) fn answer_reads(
        mut self,
        answers: &mut std::vec::IntoIter<ShardAnswer>,
        deferred: &[u64],
        times: FrameTimes,
    ) {
        drop(self.reservation.take());
        let own = &answers.as_slice()[..self.payload.count().min(answers.len())];
        let is_unanswered = |answer: &ShardAnswer| {
            matches!(
                answer,
                ShardAnswer::Read {
                    answer: Answer::NotOwner(_) | Answer::Deferred | Answer::Cold,
                    ..
                }
            )
        };
        let served = own.iter().position(is_unanswered).unwrap_or(own.len());
        if own.get(served).is_some_and(is_cold) {
            answers.take(self.payload.count()).for_each(drop);
            return self.answer(Ok(Delivered::Cold), Some(times));
        }
        let all_fit = self.budget.reserve_all(own[..served].iter().map(ShardAnswer::payload_bytes));
        let charged = |mut answer: ShardAnswer| {
            let bytes = answer.payload_bytes();
            if !all_fit {
                self.budget.reserve(bytes)?;
            }
            detach_unless_large(&mut answer, bytes);
            answer.into_result()
        };
        let unused = own.len() - served;
        let results = answers.take(served).map(charged).collect();
        answers.take(unused).for_each(drop);
        let deferred = if unused == 0 { deferred.to_vec() } else { Vec::new() };
        self.answer(Ok(Delivered::Reads { results, deferred }), Some(times));
    }

    /// Prepares to resend an operation whose answer of `bytes` did not fit the frame, by reserving that much. If the
    /// budget refuses, fails the operation and returns `None`.
    pub(super) fn defer(mut self, bytes: u64, done: bool) -> Option<Self> {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        drop(self.reservation.take());
        if done {
            self.mark_served();
        }
        // A write that may have been applied must not be reported as rejected.
        if matches!(&self.payload, Payload::One(ShardOp::Write(write)) if may_be_applied(write)) {
            self.reservation = Some(Reservation::forced(&self.budget, bytes));
            return Some(self);
        }
        match Reservation::new(&self.budget, bytes) {
            Ok(reservation) => self.reservation = Some(reservation),
            Err(error) => {
                let error = keep_unknown(&self, error);
                self.answer(Err(error), None);
                return None;
            }
        }
        Some(self)
    }

    pub(super) fn answer(self, result: Result<Delivered, Error>, times: Option<FrameTimes>) {
        // A caller that went away needs no answer.
        drop(self.reply.send((result, times)));
    }
}

/// Adds to a shared counter until dropped.
#[derive(Debug)]
pub(super) struct CounterGuard {
    count: Arc<AtomicUsize>,
    pub(super) bytes: usize,
}

impl CounterGuard {
    pub(super) fn new(count: &Arc<AtomicUsize>, bytes: usize) -> Self {
        count.fetch_add(bytes, Ordering::Relaxed);
        CounterGuard { count: Arc::clone(count), bytes }
    }
}

impl Drop for CounterGuard {
    fn drop(&mut self) {
        self.count.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Copies an answer of `bytes` out of its frame. A large one is most of its frame, so a copy would free little.
#[inline]
pub(super) fn detach_unless_large(answer: &mut ShardAnswer, bytes: usize) {
    if bytes <= LARGE_FORWARD_BYTES {
        answer.detach();
    }
}

/// Decodes a frame, a large one outside the runtime.
pub(crate) async fn decode_frame<T: Send + 'static>(frame: Bytes, decode: fn(Bytes) -> T) -> T {
    heavy::run_if(frame.len() > LARGE_FORWARD_BYTES, move || decode(frame)).await
}

pub(super) fn is_cold(answer: &ShardAnswer) -> bool {
    matches!(answer, ShardAnswer::Read { answer: Answer::Cold, .. })
}

pub(super) fn lost(consistency: Option<Consistency>, detail: String) -> Error {
    match consistency {
        None => Reason::Lost { detail }.into(),
        Some(_) => Reason::ReadFailed { detail }.into(),
    }
}

/// Turns the rejection of an already served write into `Unknown` (INV-5). The write has a request id, so it can be
/// retried.
pub(super) fn keep_unknown(outgoing: &Outgoing, error: Error) -> Error {
    if outgoing.served && outgoing.is_write() && error.outcome() == Outcome::Rejected {
        return lost(None, format!("served, and then refused its answer: {error}"));
    }
    error
}
