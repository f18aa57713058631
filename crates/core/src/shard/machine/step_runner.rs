//! The loop over the steps of a transaction: at apply, in a trial, and on the overlay of scripts.
//!
//! No write may run behind a step that met a limit: `DEL` would remove what a refused `GET` did not return.

use super::read::byte_range;
use super::{Due, Machine};
use crate::types::commands::tied_steps::leading_tied;
use crate::types::limits::FLAT_VALUE_BYTES_MAX;
use crate::types::{Query, Refusal, Reply, TransactionStep, UndoCause};

/// What happens to a transaction when a step meets a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AtLimit {
    /// The transaction has no effect.
    Refuse,
    /// The transaction has no effect, and no step runs behind one that has an `UndoCause`.
    Undo,
    /// The earlier steps stay, and the node sends the others again. For a pipeline with calls.
    Pause,
    /// So many first steps refuse the whole transaction; a later one fails alone. For a transaction without calls: all
    /// steps, in a long entry those up to its last write, and none at levels 1 and 2 or for a long `TransactionMode::Batch`.
    RefuseFirst(usize),
}

/// The replies of the steps that ran.
pub(super) struct StepsRun {
    pub(super) replies: Vec<Reply>,
    /// Why the next step did not run.
    pub(super) stopped: Option<Refusal>,
    /// Bytes of values in `replies`.
    pub(super) reply_bytes: usize,
}

impl AtLimit {
    /// Whether this refusal of step `at` ends its transaction. A call gives Redis's errors as replies, so any refusal
    /// of it is a limit.
    pub(super) fn stops_at(self, at: usize, step: &TransactionStep, refusal: &Refusal) -> bool {
        let is_shared_limit = refusal.is_over_budget();
        match self {
            AtLimit::Refuse | AtLimit::Undo => is_shared_limit || step.call().is_some(),
            AtLimit::Pause => is_shared_limit,
            AtLimit::RefuseFirst(count) => is_shared_limit && at < count,
        }
    }
}

/// Passes each step to `run` with the bytes of the replies so far, until one meets a limit or `run` fails.
#[inline]
pub(super) fn run_steps(
    steps: &[TransactionStep],
    at_limit: AtLimit,
    mut run: impl FnMut(&TransactionStep, &mut usize) -> Result<Reply, Refusal>,
) -> StepsRun {
    let (mut replies, mut reply_bytes) = (Vec::with_capacity(steps.len()), 0);
    for step in steps {
        let refusal = match run(step, &mut reply_bytes) {
            Ok(Reply::Refused(refusal)) if at_limit.stops_at(replies.len(), step, &refusal) => {
                refusal
            }
            Err(refusal) => refusal,
            Ok(reply) => {
                let is_last = at_limit == AtLimit::Undo && UndoCause::of(step, &reply).is_some();
                replies.push(reply);
                if is_last {
                    break;
                }
                continue;
            }
        };
        return StepsRun { replies, stopped: Some(refusal), reply_bytes };
    }
    StepsRun { replies, stopped: None, reply_bytes }
}

/// The reply of each tied step of a command that has a lock among its keys.
pub(super) const BESIDE_LOCK: Reply = Reply::Refused(Refusal::WrongKind);

/// Finds the tied steps that must not run, while a transaction runs step by step.
#[derive(Default)]
pub(super) struct LockCheck {
    /// The steps of a refused command that are still to come.
    refused: usize,
}

impl LockCheck {
    /// Whether the first of the remaining steps gets `BESIDE_LOCK`. `has_lock` sees each command before its first step.
    #[inline]
    pub(super) fn refuses(
        &mut self,
        remaining: &[TransactionStep],
        has_lock: impl FnOnce(&[TransactionStep]) -> Result<bool, Refusal>,
    ) -> Result<bool, Refusal> {
        if let Some(command) = leading_tied(remaining)
            && has_lock(command)?
        {
            self.refused = command.len();
        }
        let refuses = self.refused > 0;
        self.refused -= usize::from(refuses);
        Ok(refuses)
    }
}

impl Machine {
    /// Expired locks count until they are reaped.
    #[inline]
    pub(super) fn has_locks(&self) -> bool {
        self.keyspace.locks().0 > 0
    }

    pub(super) fn is_lock(&self, key: &[u8]) -> bool {
        self.has_locks() && self.live_entry(key).is_some_and(|entry| entry.is_lock())
    }

    /// Whether a key of these steps is a lock.
    pub(super) fn has_lock(&self, steps: &[TransactionStep]) -> bool {
        steps.iter().filter_map(TransactionStep::key).any(|key| self.is_lock(key))
    }

    /// Upper bound of the bytes of a string that a step returns.
    fn returned_bytes(&self, step: &TransactionStep) -> usize {
        let whole = step.returned_key().map_or(0, |key| self.string_bytes(key));
        match step {
            TransactionStep::Read(Query::GetRange(range)) if self.level.has_range_accounting() => {
                byte_range(whole, range.start, range.end).len()
            }
            _ => whole,
        }
    }

    /// Runs one `step`. From level 3 on, a call that would make a string too long gets a refusal, not an error reply.
    pub(super) fn atomic_step(
        &mut self,
        step: &TransactionStep,
        version: u64,
        bytes: &mut usize,
    ) -> Reply {
        self.budget.refuses_long_strings = self.level.has_atomic_size_refusals();
        let reply = self.step(step, version, bytes);
        self.budget.refuses_long_strings = false;
        reply
    }

    /// Runs one step, or refuses it if its reply or its allocation would exceed the transaction's limit.
    pub(super) fn step(
        &mut self,
        step: &TransactionStep,
        version: u64,
        bytes: &mut usize,
    ) -> Reply {
        if let Some(call) = step.call() {
            return self.call_step(call, step.write().is_some(), version, bytes);
        }
        let bytes_max = self.budget_limits().reply_bytes;
        let are_values_short = !self.level.has_paged_strings() || self.keyspace.large() == 0;
        let value_bytes = match are_values_short && *bytes + FLAT_VALUE_BYTES_MAX <= bytes_max {
            // Any value fits, which saves the look-up.
            true => 0,
            false => self.returned_bytes(step),
        };
        if value_bytes > 0 && *bytes + value_bytes > bytes_max {
            return Reply::Refused(Refusal::ReplyTooLarge {
                bytes: (*bytes + value_bytes) as u64,
                bytes_max: bytes_max as u64,
            });
        }
        if let TransactionStep::Read(Query::GetRange(range)) = step {
            self.keep_plain(&range.key);
        }
        let mut reply = match step {
            TransactionStep::Write(command) => match self.charge_step(command) {
                Ok(()) => self.execute(command, version),
                Err(refusal) => Reply::Refused(refusal),
            },
            TransactionStep::Read(query) => match self.read(query, 0) {
                Ok(answer) => Reply::Read(Box::new(answer)),
                Err(Due(_)) => unreachable!("nothing is due before log time 0"),
            },
        };
        if matches!(step, TransactionStep::Read(Query::GetRange(_))) {
            // A slice would keep the whole value alive for as long as the reply is remembered.
            reply.detach(usize::MAX);
        }
        *bytes += reply.payload_bytes();
        reply
    }
}
