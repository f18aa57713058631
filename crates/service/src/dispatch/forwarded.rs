//! The serving side of forwarding: runs a peer's frame of operations on a local group.
//!
//! One hop only: a node that is not the leader replies with a hint, and the origin follows it.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::heavy;
use raftcache_base::spare_memory::LargeRequestReservation;
use raftcache_base::trace::{self, StageTimes, Timeline};
use raftcache_base::transport::PeerRefusal;
use raftcache_core::codec::forward::{
    Confirmation, Deferred, Operations, Request, Response, Results, answer_bytes, reply_bytes,
};
use raftcache_core::types::limits::{
    FRAME_BYTES_MAX, LARGE_FORWARD_BYTES, ORDINARY_ENTRY_STEPS_MAX, TRANSACTION_REPLY_BYTES_MAX,
};
use raftcache_core::types::{
    Answer, Error, FillAnswer, GroupId, NodeId, Reason, Reply, RequestLimits, RoutingEpoch, Write,
    reply,
};
use raftcache_raft::long_work::LongWorkGuard;
use raftcache_raft::reads::late_answers::LateAnswers;
use tracing::Instrument;

use crate::admission::Admission;
use crate::dispatch::dispatcher::Dispatcher;
use crate::forward::{coordinating_group, decode_frame};
use crate::request::reply_sizes;
use crate::routing::local_group::LocalGroup;

/// Upper bound of a forwarded frame's deadline.
const DEADLINE_MS_MAX: u64 = 60_000;
/// Bytes of values in one response, unless one result needs more. The frame limit is higher, because values may grow
/// before their writes are applied.
const ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Largest result of an ordinary entry: a transaction's. The one step that answers no value counts as well.
const RESULT_BYTES_MAX: usize = TRANSACTION_REPLY_BYTES_MAX + 64 * (ORDINARY_ENTRY_STEPS_MAX + 1);
const _: () = assert!(RESULT_BYTES_MAX <= ANSWER_BYTES_MAX);
const _: () = assert!(ANSWER_BYTES_MAX + RESULT_BYTES_MAX < FRAME_BYTES_MAX);

/// Serves a frame of operations forwarded by `from`. A failure of the group fails the whole frame. Refuses only a
/// frame that cannot be decoded; nothing was done then.
pub(crate) async fn serve_frame<G: LocalGroup>(
    dispatcher: &Dispatcher<G>,
    admission: &Admission,
    from: NodeId,
    group: GroupId,
    payload: Bytes,
) -> Result<Bytes, PeerRefusal> {
    let (bytes, coordinating) = (payload.len(), coordinating_group(group));
    let group = coordinating.unwrap_or(group);
    // Counted without waiting: two nodes that forward to each other would wait for each other's reservations.
    let _held = (bytes > LARGE_FORWARD_BYTES).then(|| dispatcher.spare.hold(bytes));
    let request = decode_frame(payload, Request::decode).await;
    let request = request.map_err(|error| PeerRefusal(error.to_string()))?;
    dispatcher.router.learn_epoch(request.epoch);
    let span = tracing::debug_span!(
        "serve_forward", origin = %from, %group, batch = request.batch,
        operations = request.operations.len(), traces = tracing::field::Empty
    );
    if !span.is_disabled() && !request.traces.is_empty() {
        span.record("traces", trace_ids(&request.traces));
    }
    let received = now();
    let deadline = received + Duration::from_millis(request.deadline_ms.min(DEADLINE_MS_MAX));
    let skips_cold = request.timing.is_some() && !request.waits_for_disk;
    let serving = pin!(async {
        // Any frame must fit an idle node, or its origin would retry it for ever.
        let weight = request.operations.len().min(dispatcher.options.admission.requests_max);
        let _permit = admission.admit(weight, bytes.min(LARGE_FORWARD_BYTES))?;
        // A write that frees memory is served, and so is the rest of its frame.
        if let Operations::Writes(writes) = &request.operations
            && writes.iter().all(|write| write.command.may_increase_size())
        {
            admission.admit_growth()?;
        }
        if coordinating.is_some() {
            let submitted = submit(dispatcher, group, request.operations, request.epoch, deadline);
            return Box::pin(submitted).await;
        }
        dispatcher.router.table().check_sender(group, request.epoch)?;
        let limits = (deadline, answer_budget(request.reply_budget_bytes));
        let of_reads = (skips_cold, request.confirmation.as_ref());
        let served = serve(dispatcher, group, request.operations, received, of_reads, limits).await;
        tracing::debug!(error = served.as_ref().err().map(tracing::field::display), "served");
        served
    });
    let mut timeline = Timeline::default();
    let (served, own_ns): (Result<Results, Error>, _) =
        trace::own_times(pin!(timeline.follow(serving))).instrument(span).await;
    let ran = Some(trace::run_times(timeline.ran_ns, own_ns));
    let times = request.timing.map(|parents| {
        let (ended, last) = (now(), timeline.last.as_ref());
        let error = served.as_ref().err().map(|error| error.reason.name());
        dispatcher.tracer.end_frame(&parents, (received, ended), last, error);
        StageTimes::of_frame(received, ended, last)
    });
    let results = served.unwrap_or_else(Results::Failed);
    let bytes = results.bytes_hint();
    let response = Response { epoch: dispatcher.router.epoch(), results, times, ran };
    match bytes <= LARGE_FORWARD_BYTES {
        true => Ok(response.encode()),
        false => Ok(Box::pin(encode_large(dispatcher, group, response, bytes)).await),
    }
}

async fn encode_large<G: LocalGroup>(
    dispatcher: &Dispatcher<G>,
    group: GroupId,
    response: Response,
    bytes: usize,
) -> Bytes {
    let _reservation = dispatcher.spare.hold(bytes);
    let _working =
        dispatcher.router.registry().get(group).and_then(|local| local.begin_long_work());
    let frame = heavy::run(move || response.encode()).await;
    Bytes::from_owner(LargeResponse { frame, _reservation, _working })
}

/// Hands the one write of a frame to this node's coordinator.
async fn submit<G: LocalGroup>(
    dispatcher: &Dispatcher<G>,
    group: GroupId,
    operations: Operations,
    first_epoch: RoutingEpoch,
    deadline: Instant,
) -> Result<Results, Error> {
    if !dispatcher.router.reaches_floor() {
        return Err(absent(dispatcher, group).into());
    }
    let write = match operations {
        Operations::Writes(mut writes) if writes.len() == 1 => writes.remove(0),
        _ => {
            let problem = "the coordinator takes one write in a frame".to_owned();
            return Err(Reason::InvalidArgument { field: "operations", problem }.into());
        }
    };
    let reply = dispatcher.coordinator.submit(group, write, first_epoch, deadline).await?;
    Ok(Results::Writes { replies: vec![reply], deferred: Deferred::default() })
}

/// Counts against the node's spare memory, and as long work, until it is sent.
struct LargeResponse {
    frame: Bytes,
    _reservation: LargeRequestReservation,
    _working: Option<LongWorkGuard>,
}

impl AsRef<[u8]> for LargeResponse {
    fn as_ref(&self) -> &[u8] {
        &self.frame
    }
}

/// Bytes of values that a response may have. An origin reserves more than a frame only for one large result.
fn answer_budget(reserved_bytes: u64) -> usize {
    let reserved_bytes = usize::try_from(reserved_bytes).unwrap_or(usize::MAX);
    reserved_bytes.min(RequestLimits::CEILING.reply_bytes + ANSWER_BYTES_MAX)
}

async fn serve<G: LocalGroup>(
    dispatcher: &Dispatcher<G>,
    group: GroupId,
    operations: Operations,
    received: Instant,
    (skips_cold, carried): (bool, Option<&Confirmation>),
    (deadline, budget_bytes): (Instant, usize),
) -> Result<Results, Error> {
    let Some(local) = dispatcher.router.registry().get(group) else {
        tracing::debug!("no replica of the group runs here");
        if let Some(detail) = dispatcher.status.storage_problem() {
            return Err(Reason::StorageFailed { detail }.into());
        }
        return Err(absent(dispatcher, group).into());
    };
    // As at a starting node, so that the origin looks for another replica.
    if !dispatcher.router.reaches_floor() && !runs_below_floor(&operations) {
        return Err(absent(dispatcher, group).into());
    }
    if received >= deadline {
        return Err(Reason::DeadlineBeforePropose.into());
    }
    match operations {
        Operations::Writes(writes) => {
            serve_writes(dispatcher, &local, writes, (deadline, budget_bytes)).await
        }
        Operations::Reads { consistency, queries } => {
            let mut late = LateAnswers::default();
            let (mut answers, freshness) =
                local.read_carrying(&queries, consistency, carried, deadline, &mut late).await?;
            if skips_cold {
                // The frame has the reads of many clients.
                late.skip_cold(&mut answers);
            }
            let deferred = Deferred::not_started(match late.is_empty() {
                true => truncate_to_fit(&mut answers, answer_bytes, budget_bytes),
                false => {
                    Box::pin(finish_to_fit(&mut answers, late, (deadline, budget_bytes))).await?
                }
            });
            dispatcher.measures.read(&answers);
            Ok(Results::Reads { answers, freshness, deferred })
        }
        Operations::GetOrFill(ask) => {
            let fill_answer = local.get_or_fill(&ask, deadline).await?;
            // A caller that was issued the fill token must receive it.
            if let FillAnswer::Hit(found) | FillAnswer::Stale { found, .. } = &fill_answer
                && found.value.data.len() > budget_bytes
            {
                return Ok(Results::FillDeferred(found.value.data.len() as u64));
            }
            dispatcher.measures.fill_answer(&fill_answer);
            Ok(Results::Fill(Box::new(fill_answer)))
        }
    }
}

fn runs_below_floor(operations: &Operations) -> bool {
    match operations {
        Operations::Writes(writes) => {
            writes.iter().all(|write| write.command.kind().runs_below_floor())
        }
        Operations::Reads { queries, .. } => {
            queries.iter().all(|query| query.kind().runs_below_floor())
        }
        Operations::GetOrFill(_) => false,
    }
}

/// Keeps the first answers that fit the budget, and loads and decompresses only those. Returns the sizes of the rest.
async fn finish_to_fit(
    answers: &mut Vec<Answer>,
    late: LateAnswers,
    (deadline, budget_bytes): (Instant, usize),
) -> Result<Vec<u64>, Error> {
    let mut sizes = Vec::from_iter(answers.iter().map(|answer| answer_bytes(answer) as u64));
    late.reply_bytes().for_each(|(at, bytes)| sizes[at] += bytes as u64);
    let over_limit = sizes.split_off(late.first_over_limit().unwrap_or(sizes.len()));
    let over_budget = truncate_to_fit(&mut sizes, |bytes| *bytes as usize, budget_bytes);
    answers.truncate(sizes.len());
    late.finish(answers, deadline).await?;
    Ok([over_budget, over_limit].concat())
}

/// Why no replica of the group runs here.
fn absent<G: LocalGroup>(dispatcher: &Dispatcher<G>, group: GroupId) -> Reason {
    let (node, table) = (dispatcher.node, dispatcher.router.table());
    let placed = table.placement(group).map_or(&[][..], |placed| &placed.replicas);
    match placed.iter().find(|replica| replica.node == node) {
        Some(own) => {
            let lost = dispatcher.status.has_lost_store() || table.lost.contains(&own.replica);
            Reason::NoReplica { node, lost }
        }
        None => Reason::NotLeader { group, leader: None },
    }
}

/// Proposes the longest prefix of the writes whose replies fit the origin's budget.
async fn serve_writes<G: LocalGroup>(
    dispatcher: &Dispatcher<G>,
    local: &G,
    writes: Vec<Write>,
    (deadline, budget_bytes): (Instant, usize),
) -> Result<Results, Error> {
    let lengths = reply_sizes::lengths(local, &writes, deadline).await;
    let mut asked: Vec<(Write, usize)> = writes.into_iter().zip(lengths).collect();
    let bytes_max = dispatcher.router.request_limits().reply_bytes;
    let refused = asked.iter().position(|(write, length)| {
        !reply_sizes::may_be_applied(write)
            && reply_sizes::too_long(write, *length, bytes_max).is_some()
    });
    if refused == Some(0) {
        // Refuse only this write; the origin resends those behind it.
        let deferred = asked.split_off(1).into_iter().map(|(_, length)| length as u64).collect();
        let bytes_max = bytes_max as u64;
        let refusal = reply::Refusal::ReplyTooLarge { bytes: asked[0].1 as u64, bytes_max };
        return Ok(Results::Writes {
            replies: vec![Reply::Refused(refusal)],
            deferred: Deferred::not_started(deferred),
        });
    }
    let behind = refused.map_or_else(Vec::new, |at| asked.split_off(at));
    // A larger result is refused at apply, or sent whatever the budget.
    let mut not_started =
        truncate_to_fit(&mut asked, |(_, length)| (*length).min(RESULT_BYTES_MAX), budget_bytes);
    not_started.extend(behind.into_iter().map(|(_, length)| length as u64));
    if asked.is_empty() {
        return Ok(Results::Writes {
            replies: Vec::new(),
            deferred: Deferred::not_started(not_started),
        });
    }
    let begun: Vec<Write> = asked.into_iter().map(|(write, _)| write).collect();
    // A write without a request id cannot be resent.
    let repeatable =
        begun.iter().all(|write| write.request_id.is_some() || write.command.only_reads());
    let mut replies = local.write(begun, deadline).await?;
    dispatcher.measures.wrote(&replies);
    let sizes = replies.iter().map(reply_bytes);
    let (total, largest) =
        sizes.fold((0, 0), |(total, largest), bytes| (total + bytes, bytes.max(largest)));
    // A busy shard may forget a deferred reply before the origin asks again, so the frame is as large as a reply may be.
    let frame_bytes_max = bytes_max.max(ANSWER_BYTES_MAX);
    // A large reply is never deferred: no later frame would have room for it.
    let done = match repeatable && total > frame_bytes_max && largest <= RESULT_BYTES_MAX {
        true => truncate_to_fit(&mut replies, reply_bytes, frame_bytes_max),
        false => Vec::new(),
    };
    let deferred = Deferred { done: done.len() as u64, bytes: [done, not_started].concat() };
    Ok(Results::Writes { replies, deferred })
}

/// Keeps the longest prefix of `all` that fits `budget_bytes`; returns the sizes of the rest.
fn truncate_to_fit<T>(
    all: &mut Vec<T>,
    bytes_of: impl Fn(&T) -> usize,
    budget_bytes: usize,
) -> Vec<u64> {
    let mut bytes = 0_usize;
    let fits = |one: &T| {
        bytes = bytes.saturating_add(bytes_of(one));
        bytes <= budget_bytes
    };
    let fit = all.iter().map(fits).take_while(|fits| *fits).count();
    all.split_off(fit).iter().map(|one| bytes_of(one) as u64).collect()
}

/// Trace ids as `traceparent` writes them, separated by commas.
fn trace_ids(ids: &[u128]) -> String {
    let ids: Vec<String> = ids.iter().map(|id| format!("{id:032x}")).collect();
    ids.join(",")
}
