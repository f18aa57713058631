//! Room for the values that an operation answers, taken before anything of it is begun.
//!
//! What a read answers is known when it is found, and changes nothing if it is left out. A write that
//! answers a value is asked for its length first: what was applied must be answered. Where the value
//! changes between the look and the write, its reply is given and counted as it is.

use bytes::Bytes;
use raftcache_core::types::limits::TRANSACTION_REPLY_BYTES_MAX;
use raftcache_core::types::{
    Answer, Command, Consistency, Error, FillAnswer, Inspect, Origin, Query, Reason,
    TransactionStep, Write,
};

use super::local_group::LocalGroup;
use crate::reply_budget::ReplyBudget;
use crate::runtime::clock::Instant;

/// Bytes of the values that each write will answer, going by those that are there now.
pub(super) async fn lengths<G: LocalGroup>(
    local: &G,
    writes: &[Write],
    deadline: Instant,
) -> Vec<usize> {
    let inspect = |key: &Bytes| Query::Inspect(Inspect { key: key.clone() });
    let queries: Vec<Query> = writes.iter().flat_map(shown_keys).map(inspect).collect();
    if queries.is_empty() {
        return vec![0; writes.len()];
    }
    // Whoever cannot look cannot write either, and says why.
    let found = local.read(queries, Consistency::Stale, deadline).await;
    let found = found.map_or_else(|_| Vec::new(), |(answers, _)| answers);
    let mut lengths = found.into_iter().map(|answer| match answer {
        Answer::Meta(Some(meta)) => usize::try_from(meta.value_bytes).unwrap_or(usize::MAX),
        _ => 0,
    });
    let of_write =
        |write: &Write| -> usize { lengths.by_ref().take(shown_keys(write).count()).sum() };
    writes.iter().map(of_write).collect()
}

/// Whether a write answers the value of any key.
pub(super) fn shows_any(write: &Write) -> bool {
    shown_keys(write).next().is_some()
}

fn shown_keys(write: &Write) -> impl Iterator<Item = &Bytes> {
    let steps = match &write.command {
        Command::Transaction(transaction) => &transaction.steps[..],
        _ => &[],
    };
    write.command.shown_key().into_iter().chain(steps.iter().filter_map(TransactionStep::shown_key))
}

/// Whether a write may have been applied before: then it gets its first reply, whatever that weighs.
pub(super) fn may_be_done(write: &Write) -> bool {
    write.request_id.is_some_and(|idempotency_key| idempotency_key.age_ms_max.is_some())
}

/// A transaction would answer more than one may. What a caller named is begun all the same, and its steps
/// are refused one by one when it is applied: under its name it cannot be done in parts.
pub(super) fn too_long(write: &Write, bytes: usize) -> Option<Error> {
    let Command::Transaction(transaction) = &write.command else { return None };
    let named =
        write.request_id.is_some_and(|idempotency_key| idempotency_key.origin == Origin::Caller);
    let too_long = bytes > TRANSACTION_REPLY_BYTES_MAX && transaction.steps.len() > 1 && !named;
    too_long.then(|| {
        let bytes_max = TRANSACTION_REPLY_BYTES_MAX as u64;
        Reason::ReplyTooLarge { bytes: bytes as u64, bytes_max }.into()
    })
}

/// Room taken for the answer to an operation before it is known; given back when it is, or there is none.
#[derive(Debug)]
pub(super) struct Reservation {
    room: ReplyBudget,
    bytes: usize,
}

impl Reservation {
    /// For values of so many bytes.
    ///
    /// # Errors
    /// If there is no room: nothing must be begun.
    pub(super) fn take(room: &ReplyBudget, bytes: usize) -> Result<Self, Error> {
        if bytes > 0 {
            room.take(bytes)?;
        }
        Ok(Reservation { room: room.clone(), bytes })
    }

    /// The same where it must be given.
    pub(super) fn hold(room: &ReplyBudget, bytes: usize) -> Self {
        if bytes > 0 {
            room.hold(bytes);
        }
        Reservation { room: room.clone(), bytes }
    }

    /// Bytes that it is for.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// What was asked for has taken effect: its values have so many bytes, and must be given.
    pub(super) fn answered(self, bytes: usize) {
        if bytes > 0 {
            self.room.hold(bytes);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.room.give_back(self.bytes);
        }
    }
}

/// Takes room for what a read found. A part of a value is copied: it would keep the whole alive for as long as its
/// client does not take it.
///
/// # Errors
/// If there is no room.
pub(super) fn read(room: &ReplyBudget, mut answer: Answer, is_part: bool) -> Result<Answer, Error> {
    room.take(answer.payload_bytes())?;
    if is_part {
        answer.detach();
    }
    Ok(answer)
}

/// What a reader, or who is to fill a key, was found. One that got the right to fill must hear of it.
///
/// # Errors
/// If there is no room for the value: nothing has changed.
pub(super) fn fill_answer(room: &ReplyBudget, fill_answer: &FillAnswer) -> Result<(), Error> {
    let bytes = fill_answer.payload_bytes();
    match fill_answer {
        FillAnswer::Hit(_) | FillAnswer::Stale { .. } => room.take(bytes),
        FillAnswer::Fill { .. } | FillAnswer::Busy => {
            room.hold(bytes);
            Ok(())
        }
    }
}
