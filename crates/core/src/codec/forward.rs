//! Frames of forwarded operations: a node's request to the node that leads a group, and the response.
//!
//! Tags and field order are append only; a golden-bytes test guards them. All numbers are LEB128
//! unless said otherwise. Input comes from a peer, so decoding returns errors and never panics.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::forward_error::{get_error, put_error};
use super::forward_timing::{RunTimes, ServedTimes, SpanContext, TIMING};
use super::log_record;
use crate::types::commands::fields::{get_key, put_key};
use crate::types::limits::BATCH_WRITES_MAX;
use crate::types::reply::reply_record::{
    get_answer, get_found, get_reply, put_answer, put_found, put_reply,
};
use crate::types::wire::{self, Error};
use crate::types::{
    Answer, Consistency, Error as Failure, FillAnswer, Freshness, Get, GetOrFill, Query, ReplicaId,
    Reply, RoutingEpoch, ShardAnswer, Version, Write,
};

/// First byte of both frames; another layout gets another number.
const FORMAT: u8 = 1;
/// Tag of the trace ids, which follow the operations if there are any.
const TRACES: u8 = 1;
/// Follows the timing if `Request::waits_for_disk` is set.
const WAITS_FOR_DISK: u8 = 3;
/// Tag of `Request::confirmation`, which comes last.
const CONFIRMATION: u8 = 4;

/// Operations of one group, as one unit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request {
    /// Routing epoch of the sender.
    pub epoch: RoutingEpoch,
    /// The sender's frame number, so that a batch can be traced across nodes.
    pub batch: u64,
    /// Milliseconds that the sender still waits. Relative, because the wall clocks of nodes differ.
    pub deadline_ms: u64,
    /// The sender's budget for values in the response, bytes. Operations that do not fit are deferred.
    pub reply_budget_bytes: u64,
    pub operations: Operations,
    /// Trace ids of the traced operations, in order; empty if none is traced.
    pub traces: Vec<u128>,
    /// Asks for `Response::times`, and lists the parent span of each sampled operation.
    pub timing: Option<Vec<SpanContext>>,
    /// The reads were answered `Cold` before. Only with `timing`.
    pub waits_for_disk: bool,
    /// Read from the sender's replica after all reads of the frame had arrived. Only with `timing`.
    pub confirmation: Option<Confirmation>,
}

/// The vote in the log of `voter`: it follows `leader` in `term`, and has voted for nobody since.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Confirmation {
    pub voter: ReplicaId,
    pub leader: ReplicaId,
    pub term: u64,
}

impl Confirmation {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(CONFIRMATION);
        for number in [self.voter.0, self.leader.0, self.term] {
            wire::put_varint(out, number);
        }
    }

    /// `None` if the input does not start with one.
    fn decode(input: &mut Bytes) -> Result<Option<Self>, Error> {
        if input.first() != Some(&CONFIRMATION) {
            return Ok(None);
        }
        input.advance(1);
        let mut next = || wire::get_varint(input, "forward.confirmation");
        Ok(Some(Confirmation {
            voter: ReplicaId(next()?),
            leader: ReplicaId(next()?),
            term: next()?,
        }))
    }
}

/// The operations of a frame. All have the same kind and consistency, because a frame fails as a whole, and a failed
/// write has another outcome than a failed read (INV-5).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Operations {
    /// Writes, in order.
    Writes(Vec<Write>),
    /// Reads of one consistency.
    Reads { consistency: Consistency, queries: Vec<Query> },
    /// May block until another caller's fill ends, so it has a frame to itself.
    GetOrFill(GetOrFill),
}

/// Answer to a `Request`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Response {
    /// Routing epoch of the answering node.
    pub epoch: RoutingEpoch,
    pub results: Results,
    /// Only if the request asked for them.
    pub times: Option<ServedTimes>,
    /// A node of 0.1.5 omits them while its cluster is below the floor.
    pub ran: Option<RunTimes>,
}

/// The results of a frame's operations.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Results {
    /// One reply for each of the first writes, in order.
    Writes {
        replies: Vec<Reply>,
        /// The remaining writes, whose values exceed the budget.
        deferred: Deferred,
    },
    /// One answer for each of the first queries, in order.
    Reads {
        answers: Vec<Answer>,
        freshness: Freshness,
        /// The remaining queries, whose values exceed the budget.
        deferred: Deferred,
    },
    /// The result of `GetOrFill`.
    Fill(Box<FillAnswer>),
    /// The value for `GetOrFill` has this many bytes and exceeds the budget.
    FillDeferred(u64),
    /// The group or the node failed the whole frame.
    Failed(Failure),
}

/// The trailing operations of a request that the response does not answer. The sender retries them once its reply
/// budget allows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Deferred {
    /// Bytes of values that each operation would return now.
    pub bytes: Vec<u64>,
    /// This many leading operations were applied, and their replies are remembered. The others were not started.
    pub done: u64,
}

impl Deferred {
    /// None of the operations was started.
    pub fn not_started(bytes: Vec<u64>) -> Self {
        Deferred { bytes, done: 0 }
    }

    fn encode(&self, out: &mut BytesMut) {
        wire::put_varint(out, self.bytes.len() as u64);
        if !self.bytes.is_empty() {
            self.bytes.iter().for_each(|bytes| wire::put_varint(out, *bytes));
            wire::put_varint(out, self.done);
        }
    }

    fn decode(input: &mut Bytes) -> Result<Self, Error> {
        const WHAT: &str = "forward.left";
        let bytes = get_list(input, WHAT, |input| wire::get_varint(input, WHAT))?;
        let done = if bytes.is_empty() { 0 } else { wire::get_varint(input, WHAT)? };
        match done > bytes.len() as u64 {
            true => Err(Error::Malformed { what: WHAT }),
            false => Ok(Deferred { bytes, done }),
        }
    }
}

impl Operations {
    pub fn len(&self) -> usize {
        match self {
            Operations::Writes(writes) => writes.len(),
            Operations::Reads { queries, .. } => queries.len(),
            Operations::GetOrFill(_) => 1,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Results {
    /// The answers, in the order of the operations, and the deferred rest.
    ///
    /// # Errors
    /// The error that failed the whole frame.
    pub fn into_answers(self) -> Result<(Vec<ShardAnswer>, Deferred), Failure> {
        match self {
            Results::Writes { replies, deferred } => {
                Ok((replies.into_iter().map(ShardAnswer::Written).collect(), deferred))
            }
            Results::Reads { answers, freshness, deferred } => {
                let read = |answer| ShardAnswer::Read { answer, freshness };
                Ok((answers.into_iter().map(read).collect(), deferred))
            }
            Results::Fill(fill_answer) => {
                Ok((vec![ShardAnswer::Fill(fill_answer)], Deferred::default()))
            }
            Results::FillDeferred(bytes) => Ok((Vec::new(), Deferred::not_started(vec![bytes]))),
            Results::Failed(error) => Err(error),
        }
    }

    /// About the encoded size.
    pub fn bytes_hint(&self) -> usize {
        let deferred = |deferred: &Deferred| 10 * deferred.bytes.len();
        match self {
            Results::Writes { replies, deferred: rest } => {
                replies.iter().map(reply_bytes).sum::<usize>() + deferred(rest)
            }
            Results::Reads { answers, deferred: rest, .. } => {
                answers.iter().map(answer_bytes).sum::<usize>() + deferred(rest)
            }
            Results::Fill(fill_answer) => fill_answer.payload_bytes() + 64,
            Results::FillDeferred(_) | Results::Failed(_) => 64,
        }
    }
}

impl Request {
    /// # Panics
    /// If there are more than `BATCH_WRITES_MAX` writes.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.bytes_hint());
        out.put_u8(FORMAT);
        wire::put_varint(&mut out, self.epoch.0);
        wire::put_varint(&mut out, self.batch);
        wire::put_varint(&mut out, self.deadline_ms);
        wire::put_varint(&mut out, self.reply_budget_bytes);
        match &self.operations {
            Operations::Writes(writes) => {
                out.put_u8(1);
                wire::put_bytes(&mut out, &log_record::encode_writes(writes));
            }
            Operations::Reads { consistency, queries } => {
                // Tag 2 is a shorter encoding for a frame that has only `Get`.
                let values = queries.iter().all(|query| matches!(query, Query::Get(_)));
                out.put_u8(if values { 2 } else { 3 });
                put_consistency(&mut out, *consistency);
                wire::put_varint(&mut out, queries.len() as u64);
                for query in queries {
                    match query {
                        Query::Get(Get { key }) if values => put_key(&mut out, key),
                        other => other.encode(&mut out),
                    }
                }
            }
            Operations::GetOrFill(ask) => ask.encode(&mut out),
        }
        if !self.traces.is_empty() {
            out.put_u8(TRACES);
            wire::put_varint(&mut out, self.traces.len() as u64);
            self.traces.iter().for_each(|id| out.put_u128_le(*id));
        }
        if let Some(spans) = &self.timing {
            out.put_u8(TIMING);
            wire::put_varint(&mut out, spans.len() as u64);
            spans.iter().for_each(|span| span.encode(&mut out));
            if self.waits_for_disk {
                out.put_u8(WAITS_FOR_DISK);
            }
            if let Some(confirmation) = &self.confirmation {
                confirmation.encode(&mut out);
            }
        }
        out.freeze()
    }

    /// Keys and values share the input's buffer.
    pub fn decode(mut input: Bytes) -> Result<Self, Error> {
        let input = &mut input;
        get_format(input)?;
        let epoch = RoutingEpoch(wire::get_varint(input, "forward.epoch")?);
        let batch = wire::get_varint(input, "forward.batch")?;
        let deadline_ms = wire::get_varint(input, "forward.deadline_ms")?;
        let reply_budget_bytes = wire::get_varint(input, "forward.room_bytes")?;
        let operations = match wire::get_u8(input, "forward.operations")? {
            1 => Operations::Writes(log_record::decode_writes(wire::get_bytes(
                input,
                "forward.writes",
            )?)?),
            tag @ (2 | 3) => {
                let consistency = get_consistency(input)?;
                let queries = get_list(input, "forward.queries", |input| match tag {
                    2 => Ok(Query::Get(Get { key: get_key(input)? })),
                    _ => Query::decode(input),
                })?;
                Operations::Reads { consistency, queries }
            }
            tag => Operations::GetOrFill(GetOrFill::decode(tag, input)?),
        };
        let traces = get_traces(input)?;
        let timing = match input.first() {
            Some(&TIMING) => {
                input.advance(1);
                Some(get_list(input, "forward.spans", SpanContext::decode)?)
            }
            _ => None,
        };
        let waits_for_disk = timing.is_some() && input.first() == Some(&WAITS_FOR_DISK);
        input.advance(waits_for_disk.into());
        let confirmation = if timing.is_some() { Confirmation::decode(input)? } else { None };
        wire::finish(input, "forward.request")?;
        Ok(Request {
            epoch,
            batch,
            deadline_ms,
            reply_budget_bytes,
            operations,
            traces,
            timing,
            waits_for_disk,
            confirmation,
        })
    }

    fn bytes_hint(&self) -> usize {
        let operations: usize = match &self.operations {
            Operations::Writes(writes) => writes.iter().map(log_record::write_bytes).sum(),
            Operations::Reads { queries, .. } => queries.iter().map(Query::encoded_bytes).sum(),
            Operations::GetOrFill(ask) => ask.encoded_bytes(),
        };
        32 + operations + 16 * self.traces.len()
    }
}

impl Response {
    pub fn encode(&self) -> Bytes {
        // Reserve the full size at once: growth by doubling takes twice the memory.
        let ran_bytes = self.ran.as_ref().map_or(0, |ran| 16 * (1 + ran.own_ns.len()));
        let bytes = 32 + ServedTimes::BYTES + ran_bytes + self.results.bytes_hint();
        let mut out = BytesMut::with_capacity(bytes);
        out.put_u8(FORMAT);
        wire::put_varint(&mut out, self.epoch.0);
        match &self.results {
            Results::Writes { replies, deferred } => {
                out.put_u8(1);
                wire::put_varint(&mut out, replies.len() as u64);
                for reply in replies {
                    put_reply(&mut out, reply);
                }
                deferred.encode(&mut out);
            }
            Results::Reads { answers, freshness, deferred } => {
                let values = answers.iter().all(|answer| matches!(answer, Answer::Value(_)));
                out.put_u8(if values { 2 } else { 4 });
                wire::put_varint(&mut out, freshness.term);
                wire::put_varint(&mut out, freshness.index);
                wire::put_varint(&mut out, freshness.age_ms);
                wire::put_varint(&mut out, freshness.version.0);
                wire::put_varint(&mut out, answers.len() as u64);
                for answer in answers {
                    match answer {
                        Answer::Value(found) if values => put_found(&mut out, found.as_ref()),
                        other => put_answer(&mut out, other),
                    }
                }
                deferred.encode(&mut out);
            }
            Results::Fill(fill_answer) => {
                out.put_u8(5);
                fill_answer.encode(&mut out);
            }
            Results::FillDeferred(bytes) => {
                out.put_u8(6);
                wire::put_varint(&mut out, *bytes);
            }
            Results::Failed(error) => {
                out.put_u8(3);
                put_error(&mut out, error);
            }
        }
        if let Some(times) = &self.times {
            times.encode(&mut out);
        }
        if let Some(ran) = &self.ran {
            ran.encode(&mut out);
        }
        out.freeze()
    }

    /// Values share the input's buffer.
    pub fn decode(mut input: Bytes) -> Result<Self, Error> {
        let input = &mut input;
        get_format(input)?;
        let epoch = RoutingEpoch(wire::get_varint(input, "forward.epoch")?);
        let results = match wire::get_u8(input, "forward.results")? {
            1 => Results::Writes {
                replies: get_list(input, "forward.replies", get_reply)?,
                deferred: Deferred::decode(input)?,
            },
            tag @ (2 | 4) => {
                let freshness = Freshness {
                    term: wire::get_varint(input, "forward.term")?,
                    index: wire::get_varint(input, "forward.index")?,
                    age_ms: wire::get_varint(input, "forward.age_ms")?,
                    version: Version(wire::get_varint(input, "forward.version")?),
                };
                let answers = get_list(input, "forward.found", |input| match tag {
                    2 => get_found(input).map(Answer::Value),
                    _ => get_answer(input),
                })?;
                Results::Reads { answers, freshness, deferred: Deferred::decode(input)? }
            }
            3 => Results::Failed(get_error(input)?),
            5 => Results::Fill(Box::new(FillAnswer::decode(input)?)),
            6 => Results::FillDeferred(wire::get_varint(input, "forward.fill_left")?),
            tag => return Err(Error::Tag { what: "forward.results", tag: tag.into() }),
        };
        let times = ServedTimes::decode(input);
        let ran = RunTimes::decode(input)?;
        wire::finish(input, "forward.response")?;
        Ok(Response { epoch, results, times, ran })
    }
}

/// Bytes one answer takes in a frame, at most.
pub fn answer_bytes(answer: &Answer) -> usize {
    let keys = match answer {
        Answer::Keys(keys) => keys.keys.len(),
        Answer::Value(_)
        | Answer::Meta(_)
        | Answer::Locks(_)
        | Answer::Size(_)
        | Answer::WrongKind
        | Answer::Deferred
        | Answer::Cold
        | Answer::Resp(..)
        | Answer::NotOwner(_) => 0,
    };
    answer.payload_bytes() + 5 * keys + 64
}

/// Bytes one reply takes in a frame, at most.
pub fn reply_bytes(reply: &Reply) -> usize {
    let steps = match reply {
        Reply::Transaction(replies) => replies.len(),
        _ => 0,
    };
    // Versions, tags and lengths of each.
    reply.payload_bytes() + 64 * (steps + 1)
}

fn get_format(input: &mut Bytes) -> Result<(), Error> {
    wire::check_format("forwarded frame", wire::get_u8(input, "forward.format")?, FORMAT..=FORMAT)
}

fn get_list<T>(
    input: &mut Bytes,
    what: &'static str,
    mut item: impl FnMut(&mut Bytes) -> Result<T, Error>,
) -> Result<Vec<T>, Error> {
    let len: usize = wire::get_narrow(input, what)?;
    // Refuse a length that the input cannot hold before reserving memory for it.
    if len > input.len() {
        return Err(Error::Short { what });
    }
    // A frame is one batch at most: more items than that cost memory before anyone admits them.
    if len > BATCH_WRITES_MAX {
        return Err(Error::Malformed { what });
    }
    (0..len).map(|_| item(input)).collect()
}

fn get_traces(input: &mut Bytes) -> Result<Vec<u128>, Error> {
    const WHAT: &str = "forward.traces";
    if matches!(input.first(), None | Some(&TIMING)) {
        return Ok(Vec::new());
    }
    match wire::get_u8(input, WHAT)? {
        TRACES => get_list(input, WHAT, |input| wire::get_u128(input, WHAT)),
        tag => Err(Error::Tag { what: WHAT, tag: tag.into() }),
    }
}

fn put_consistency(out: &mut BytesMut, consistency: Consistency) {
    match consistency {
        Consistency::Linearizable => out.put_u8(1),
        Consistency::Lease => out.put_u8(2),
        Consistency::Quorum => out.put_u8(5),
        Consistency::Bounded { staleness_ms_max } => {
            out.put_u8(3);
            wire::put_varint(out, staleness_ms_max);
        }
        Consistency::Stale => out.put_u8(4),
        Consistency::NoTouch => out.put_u8(6),
        Consistency::Unconfirmed => out.put_u8(7),
    }
}

fn get_consistency(input: &mut Bytes) -> Result<Consistency, Error> {
    const WHAT: &str = "forward.consistency";
    Ok(match wire::get_u8(input, WHAT)? {
        1 => Consistency::Linearizable,
        2 => Consistency::Lease,
        5 => Consistency::Quorum,
        3 => Consistency::Bounded { staleness_ms_max: wire::get_varint(input, WHAT)? },
        4 => Consistency::Stale,
        6 => Consistency::NoTouch,
        7 => Consistency::Unconfirmed,
        tag => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
    })
}

#[cfg(test)]
mod tests;
