//! The serving side of forwarding: a frame of a peer's operations for a group of this node.
//!
//! One hop: what was forwarded here is never forwarded on. If this node does not lead, it says so,
//! with a hint, and the origin follows it.

use std::time::Duration;

use bytes::Bytes;
use raftcache_core::codec::forward::{
    Left, Operations, Request, Response, Results, answer_bytes, reply_bytes,
};
use raftcache_core::types::limits::{
    FRAME_BYTES_MAX, TRANSACTION_OPERATIONS_MAX, TRANSACTION_REPLY_BYTES_MAX,
};
use raftcache_core::types::{Error, FillAnswer, GroupId, NodeId, Reason, Reply, Write, reply};
use tracing::Instrument;

use super::admission::Admission;
use super::local_group::LocalGroup;
use super::shards::Shards;
use super::values;
use crate::runtime::clock::{Instant, now};
use crate::transport::PeerRefusal;

/// Longest time a peer may have us work on a frame.
const DEADLINE_MS_MAX: u64 = 60_000;
/// Bytes of values in one answer, whatever room the origin has: a frame takes more than that, because values
/// may have grown when their writes are applied.
const ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Largest result: a transaction's. The one step that answers no value counts as well.
const RESULT_BYTES_MAX: usize = TRANSACTION_REPLY_BYTES_MAX + 64 * (TRANSACTION_OPERATIONS_MAX + 1);
const _: () = assert!(RESULT_BYTES_MAX <= ANSWER_BYTES_MAX);
const _: () = assert!(ANSWER_BYTES_MAX + RESULT_BYTES_MAX < FRAME_BYTES_MAX);

/// Serves a frame of operations that the node `from` forwarded. The frame is one unit: what the group
/// fails, fails for all of it. Refuses only what it cannot read, and did nothing then.
pub(super) async fn serve_frame<G: LocalGroup>(
    shards: &Shards<G>,
    admission: &Admission,
    from: NodeId,
    group: GroupId,
    payload: Bytes,
) -> Result<Bytes, PeerRefusal> {
    let bytes = payload.len();
    let request = Request::decode(payload).map_err(|error| PeerRefusal(error.to_string()))?;
    shards.router.learn_epoch(request.epoch);
    let span = tracing::debug_span!(
        "serve_forward", origin = %from, %group, batch = request.batch,
        operations = request.operations.len(), traces = tracing::field::Empty
    );
    if !span.is_disabled() && !request.traces.is_empty() {
        span.record("traces", trace_ids(&request.traces));
    }
    let deadline = now() + Duration::from_millis(request.deadline_ms.min(DEADLINE_MS_MAX));
    let serving = async {
        let _permit = admission.admit(request.operations.len(), bytes)?;
        // What frees memory is served, and with it what came in the same frame.
        if let Operations::Writes(writes) = &request.operations
            && writes.iter().all(|write| write.command.may_add())
        {
            admission.admit_growth()?;
        }
        let room = usize::try_from(request.room_bytes).unwrap_or(usize::MAX).min(ANSWER_BYTES_MAX);
        let served = serve(shards, group, request.operations, (deadline, room)).await;
        tracing::debug!(error = served.as_ref().err().map(tracing::field::display), "served");
        served
    };
    let served: Result<Results, Error> = serving.instrument(span).await;
    let results = served.unwrap_or_else(Results::Failed);
    Ok(Response { epoch: shards.router.epoch(), results }.encode())
}

async fn serve<G: LocalGroup>(
    shards: &Shards<G>,
    group: GroupId,
    operations: Operations,
    (deadline, room): (Instant, usize),
) -> Result<Results, Error> {
    let Some(local) = shards.router.registry().get(group) else {
        tracing::debug!("no replica of the group runs here");
        if let Some(detail) = shards.status.storage_problem() {
            return Err(Reason::StorageFailed { detail }.into());
        }
        return Err(absent(shards, group).into());
    };
    if now() >= deadline {
        return Err(Reason::DeadlineBeforePropose.into());
    }
    match operations {
        Operations::Writes(writes) => serve_writes(shards, &local, writes, (deadline, room)).await,
        Operations::Reads { consistency, queries } => {
            let (mut answers, freshness) = local.read(queries, consistency, deadline).await?;
            let left = Left::not_begun(cut(&mut answers, answer_bytes, room));
            shards.measures.read(&answers);
            Ok(Results::Reads { answers, freshness, left })
        }
        Operations::Lease(ask) => {
            let fill_answer = local.get_or_fill(&ask, deadline).await?;
            // Who got the right to fill must hear of it.
            if let FillAnswer::Hit(found) | FillAnswer::Stale { found, .. } = &fill_answer
                && found.value.data.len() > room
            {
                return Ok(Results::FillLeft(found.value.data.len() as u64));
            }
            shards.measures.fill_answer(&fill_answer);
            Ok(Results::Fill(Box::new(fill_answer)))
        }
    }
}

/// Why no replica of the group runs here.
fn absent<G: LocalGroup>(shards: &Shards<G>, group: GroupId) -> Reason {
    let (node, table) = (shards.node, shards.router.table());
    let placed = table.placement(group).map_or(&[][..], |placed| &placed.replicas);
    match placed.iter().find(|replica| replica.node == node) {
        Some(own) => {
            let lost = shards.status.has_lost_store() || table.lost.contains(&own.replica);
            Reason::NoReplica { node, lost }
        }
        None => Reason::NotLeader { group, leader: None },
    }
}

/// Begins the first writes, as many as have replies for which the origin has room.
async fn serve_writes<G: LocalGroup>(
    shards: &Shards<G>,
    local: &G,
    writes: Vec<Write>,
    (deadline, room): (Instant, usize),
) -> Result<Results, Error> {
    let lengths = values::lengths(local, &writes, deadline).await;
    let mut asked: Vec<(Write, usize)> = writes.into_iter().zip(lengths).collect();
    let refused = asked.iter().position(|(write, length)| {
        !values::may_be_done(write) && values::too_long(write, *length).is_some()
    });
    if refused == Some(0) {
        // Alone: whoever comes behind it is asked for again.
        let left = asked.split_off(1).into_iter().map(|(_, length)| length as u64).collect();
        let bytes_max = TRANSACTION_REPLY_BYTES_MAX as u64;
        let refusal = reply::Refusal::ReplyTooLarge { bytes: asked[0].1 as u64, bytes_max };
        return Ok(Results::Writes {
            replies: vec![Reply::Refused(refusal)],
            left: Left::not_begun(left),
        });
    }
    let behind = refused.map_or_else(Vec::new, |at| asked.split_off(at));
    // What is longer than a result may be is refused when it is applied.
    let mut not_begun = cut(&mut asked, |(_, length)| (*length).min(RESULT_BYTES_MAX), room);
    not_begun.extend(behind.into_iter().map(|(_, length)| length as u64));
    if asked.is_empty() {
        return Ok(Results::Writes { replies: Vec::new(), left: Left::not_begun(not_begun) });
    }
    let begun: Vec<Write> = asked.into_iter().map(|(write, _)| write).collect();
    // Without an id it could not be asked for again.
    let repeatable = begun.iter().all(|write| write.request_id.is_some());
    let mut replies = local.write(begun, deadline).await?;
    shards.measures.wrote(&replies);
    let done = match repeatable {
        true => cut(&mut replies, reply_bytes, ANSWER_BYTES_MAX),
        false => Vec::new(),
    };
    let left = Left { done: done.len() as u64, bytes: [done, not_begun].concat() };
    Ok(Results::Writes { replies, left })
}

/// Keeps the first of `all`, as many as have room together, and tells the bytes of the others.
fn cut<T>(all: &mut Vec<T>, bytes_of: impl Fn(&T) -> usize, room: usize) -> Vec<u64> {
    let mut bytes = 0_usize;
    let fits = |one: &T| {
        bytes = bytes.saturating_add(bytes_of(one));
        bytes <= room
    };
    let fit = all.iter().map(fits).take_while(|fits| *fits).count();
    all.split_off(fit).iter().map(|one| bytes_of(one) as u64).collect()
}

/// Trace ids as `traceparent` writes them, separated by commas.
fn trace_ids(ids: &[u128]) -> String {
    let ids: Vec<String> = ids.iter().map(|id| format!("{id:032x}")).collect();
    ids.join(",")
}
