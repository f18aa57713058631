//! Charges the values that an operation returns to its reply budget.
//!
//! A read is charged after the look-up: refusing it then changes nothing. A write that returns a value reserves the
//! value's length first, because an applied write must be answered. If the value changes in between, the reply is
//! returned and charged at its real size.

use bytes::Bytes;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::shard::machine::byte_range;
use raftcache_core::types::{
    Answer, Command, Consistency, Error, FillAnswer, GetRange, Inspect, Origin, Query, Reason,
    TransactionStep, Write,
};

use crate::routing::local_group::LocalGroup;
use crate::routing::registry::Registry;

/// Reserved for the reply of a script, whose size is unknown. A log entry holds few large replies, so the scripts
/// behind them find the budget exhausted.
const SCRIPT_REPLY_BYTES: usize = 256;
/// Reserved for the reply of a call that returns elements. Apply bounds the replies of a request and of a log entry.
const CALL_REPLY_BYTES: usize = 32;
/// Keys that are looked up under one hold of the machine's lock.
const LENGTHS_AT_ONCE: usize = 4_096;

/// Estimates the bytes that each write will return, from the current values.
pub(crate) async fn lengths<G: LocalGroup>(
    local: &G,
    writes: &[Write],
    deadline: Instant,
) -> Vec<usize> {
    let inspect = |(key, _): (&Bytes, _)| Query::Inspect(Inspect { key: key.clone() });
    let queries: Vec<Query> = writes.iter().flat_map(returned_keys).map(inspect).collect();
    if queries.is_empty() {
        return writes.iter().map(unknown_reply_bytes).collect();
    }
    let mut found = Vec::new();
    for round in queries.chunks(LENGTHS_AT_ONCE) {
        // If this read fails, the write fails too and reports why.
        let Ok((answers, _)) = local.read(round, Consistency::Stale, deadline).await else { break };
        if found.is_empty() {
            found = answers;
        } else {
            found.extend(answers);
            tokio::task::yield_now().await;
        }
    }
    let mut lengths = found.into_iter().map(|answer| match answer {
        Answer::Meta(Some(meta)) if meta.collection.is_none() => {
            usize::try_from(meta.value_bytes).unwrap_or(usize::MAX)
        }
        _ => 0,
    });
    let returned = |range: Option<&GetRange>, length: usize| match range {
        Some(range) => byte_range(length, range.start, range.end).len(),
        None => length,
    };
    let mut of_write = |write: &Write| -> usize {
        let keys = returned_keys(write).zip(&mut lengths);
        keys.map(|((_, range), length)| returned(range, length)).sum()
    };
    writes.iter().map(|write| of_write(write) + unknown_reply_bytes(write)).collect()
}

fn unknown_reply_bytes(write: &Write) -> usize {
    let calls = write.command.calls().filter(|call| call.effect.returns_data());
    SCRIPT_REPLY_BYTES * write.command.scripts().count() + CALL_REPLY_BYTES * calls.count()
}

/// The bytes to reserve for a write over several shards. Values on other nodes count as short. A retry gets its reply
/// whatever the budget.
pub(crate) async fn over_shards<G: LocalGroup>(
    groups: &Registry<G>,
    write: &Write,
    deadline: Instant,
) -> usize {
    if may_be_applied(write) {
        return 0;
    }
    let (unknown, keys) = (unknown_reply_bytes(write), returned_keys(write).count());
    let mut bytes = unknown + CALL_REPLY_BYTES * keys;
    if keys > 0 {
        for (_, local) in groups.all() {
            bytes += lengths(&local, std::slice::from_ref(write), deadline).await[0] - unknown;
        }
    }
    bytes
}

/// Whether a write returns the value of any key, elements, or the reply of a script.
pub(crate) fn returns_value(write: &Write) -> bool {
    returned_keys(write).next().is_some() || unknown_reply_bytes(write) > 0
}

/// Each with its query, if only a range is returned.
fn returned_keys(write: &Write) -> impl Iterator<Item = (&Bytes, Option<&GetRange>)> {
    let steps = match &write.command {
        Command::Transaction(transaction) => &transaction.steps[..],
        _ => &[],
    };
    let of_steps = steps.iter().filter_map(|step| match step {
        TransactionStep::Read(Query::GetRange(range)) => Some((&range.key, Some(range))),
        _ => Some((step.returned_key()?, None)),
    });
    write.command.returned_key().map(|key| (key, None)).into_iter().chain(of_steps)
}

/// Whether a write may have been applied before. It then gets its remembered reply, whatever the size.
pub(crate) fn may_be_applied(write: &Write) -> bool {
    write.request_id.is_some_and(|idempotency_key| idempotency_key.age_ms_max.is_some())
}

/// The error for a transaction whose keys hold more than it may return. This saves a log entry; apply decides on the real
/// replies. One with a caller's request id may be a retry, so it is always proposed.
pub(crate) fn too_long(write: &Write, bytes: usize, bytes_max: usize) -> Option<Error> {
    let Command::Transaction(transaction) = &write.command else { return None };
    let has_caller_id =
        write.request_id.is_some_and(|idempotency_key| idempotency_key.origin == Origin::Caller);
    let too_long = bytes > bytes_max && transaction.steps.len() > 1 && !has_caller_id;
    too_long.then(|| {
        let bytes_max = bytes_max as u64;
        Reason::ReplyTooLarge { bytes: bytes as u64, bytes_max }.into()
    })
}

/// Reply budget reserved for an answer that is not known yet; released on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: ReplyBudget,
    bytes: usize,
}

impl Reservation {
    /// Reserves `bytes`.
    ///
    /// # Errors
    /// The budget is exhausted; the operation must not start.
    pub(crate) fn new(budget: &ReplyBudget, bytes: usize) -> Result<Self, Error> {
        if bytes > 0 {
            budget.reserve(bytes)?;
        }
        Ok(Reservation { budget: budget.clone(), bytes })
    }

    /// Reserves `bytes` without checking the limits.
    pub(crate) fn forced(budget: &ReplyBudget, bytes: usize) -> Self {
        if bytes > 0 {
            budget.force_reserve(bytes);
        }
        Reservation { budget: budget.clone(), bytes }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Replaces the reservation by the real size of the answer, without checking the limits: the operation took
    /// effect.
    pub(crate) fn answered(self, bytes: usize) {
        written(&self.budget, bytes);
    }

    /// Replaces the reservation by the real size of the answer to a command that only reads.
    ///
    /// # Errors
    /// The answer exceeds the reservation, and the budget is exhausted. The command can run again.
    pub(crate) fn read(self, bytes: usize) -> Result<(), Error> {
        if bytes <= self.bytes {
            self.answered(bytes);
            return Ok(());
        }
        let budget = self.budget.clone();
        drop(self);
        budget.reserve(bytes)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.budget.release(self.bytes);
        }
    }
}

/// Charges the `bytes` of a write's reply, without checking the limits.
#[inline]
pub(crate) fn written(budget: &ReplyBudget, bytes: usize) {
    if bytes > 0 {
        budget.force_reserve(bytes);
    }
}

/// Charges a read's answer to the budget. A range of a value is copied, or it would keep the whole value alive until
/// the client reads it.
///
/// # Errors
/// The budget is exhausted.
pub(crate) fn read(
    budget: &ReplyBudget,
    mut answer: Answer,
    is_part: bool,
) -> Result<Answer, Error> {
    budget.reserve(answer.payload_bytes())?;
    if is_part {
        answer.detach();
    }
    Ok(answer)
}

/// Charges the answer of a `GetOrFill`. A caller that was issued the fill token always receives it.
///
/// # Errors
/// The value does not fit the budget; nothing has changed.
pub(crate) fn fill_answer(budget: &ReplyBudget, fill_answer: &FillAnswer) -> Result<(), Error> {
    let bytes = fill_answer.payload_bytes();
    match fill_answer {
        FillAnswer::Hit(_) | FillAnswer::Stale { .. } => budget.reserve(bytes),
        FillAnswer::Fill { .. } | FillAnswer::Busy | FillAnswer::Released => {
            budget.force_reserve(bytes);
            Ok(())
        }
    }
}
