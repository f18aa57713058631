//! Transactions with calls, whose work and replies are known only once they have run.
//!
//! No step may run behind one that met a limit: `DEL` would remove what a refused `LRANGE` did not return. So a pipeline
//! stops there, and its node sends the rest again. Any other transaction first runs on a copy of its keys, and is refused
//! as a whole.

use crate::shard::machine::Machine;
use crate::shard::machine::overlay::Overlay;
use crate::types::limits::TRANSACTION_WORK_BYTES_MAX;
use crate::types::{CallEffect, CallOrigin, Refusal, Reply, Transaction, TransactionStep};

/// Neither a change of form nor the work of one step makes more than this of a stored byte.
const MARGIN: u64 = 256;

impl Machine {
    /// Runs the steps of a transaction that has passed its checks.
    #[inline(never)]
    pub(super) fn transaction_with_calls(
        &mut self,
        transaction: &Transaction,
        version: u64,
    ) -> Reply {
        if self.budget.is_entry_full() {
            return Reply::Refused(Refusal::EntryFull);
        }
        let steps = &transaction.steps[..];
        let is_pipeline = steps
            .iter()
            .filter_map(TransactionStep::call)
            .all(|call| call.origin == CallOrigin::Pipeline);
        if !is_pipeline && steps.len() > 1 && !self.is_far_from_limits(steps) {
            let mut trial = Overlay::for_trial(self, transaction.keys());
            let (_, refusal) = trial.machine.steps_up_to_limit(steps, version, false);
            self.budget.entry_work = trial.machine.budget.entry_work;
            if let Some(refusal) = refusal {
                return Reply::Refused(refusal);
            }
        }
        let (mut replies, refusal) =
            self.evicting_after(|machine| machine.steps_up_to_limit(steps, version, is_pipeline));
        match refusal {
            None => {}
            Some(_) if is_pipeline => {
                replies.resize(steps.len(), Reply::Refused(Refusal::EntryFull))
            }
            Some(refusal) if replies.is_empty() => return Reply::Refused(refusal),
            Some(refusal) => replies.resize(steps.len(), Reply::Refused(refusal)),
        }
        Reply::Transaction(replies)
    }

    /// The replies of the steps before the first that meets a limit, and its refusal.
    fn steps_up_to_limit(
        &mut self,
        steps: &[TransactionStep],
        version: u64,
        is_pipeline: bool,
    ) -> (Vec<Reply>, Option<Refusal>) {
        let (mut replies, mut bytes) = (Vec::with_capacity(steps.len()), 0);
        self.budget.request_work = 0;
        for (step, version) in steps.iter().zip(version..) {
            let is_call = step.call().is_some();
            if is_pipeline && is_call && self.budget.is_entry_full() {
                return (replies, Some(Refusal::EntryFull));
            }
            match self.step(step, version, &mut bytes) {
                Reply::Refused(
                    refusal @ (Refusal::ReplyTooLarge { .. } | Refusal::TooMuchWork { .. }),
                ) => return (replies, Some(refusal)),
                Reply::Refused(refusal) if is_call && !is_pipeline => {
                    return (replies, Some(refusal));
                }
                reply => replies.push(reply),
            }
        }
        (replies, None)
    }

    /// Whether the steps return no stored data and use little, as `HSET` with `EXPIRE` on a small hash does.
    fn is_far_from_limits(&self, steps: &[TransactionStep]) -> bool {
        let bytes_of = |step: &TransactionStep| {
            let stores = step.call().is_some_and(|call| call.effect == CallEffect::Stores);
            let held: u64 =
                step.keys().filter_map(|key| self.entry(key)).map(|entry| entry.bytes()).sum();
            let added = step.write().map_or(0, |command| self.growth_of(command, 0));
            (!stores && !step.returns_data()).then_some(held + added)
        };
        let bytes_max =
            self.collection_bytes_max().min(TRANSACTION_WORK_BYTES_MAX as u64 / steps.len() as u64);
        self.wall_offset_ms.is_some()
            && steps
                .iter()
                .map(bytes_of)
                .sum::<Option<u64>>()
                .is_some_and(|bytes| bytes <= bytes_max / MARGIN)
    }
}
