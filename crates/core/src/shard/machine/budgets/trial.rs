//! A request that may meet a limit first runs on a copy of its keys. So it can be refused as a whole, and no command needs
//! a second implementation that predicts its reply or its size.

use bytes::Bytes;

use crate::shard::keyspace::LARGE_BYTES;
use crate::shard::machine::Machine;
use crate::shard::machine::capacity::evict::Footprint;
use crate::shard::machine::overlay::Overlay;
use crate::types::limits::{
    FLOAT_BYTES_MAX, ORDINARY_ENTRY_STEPS_MAX, TRANSACTION_REPLY_BYTES_MAX,
    TRANSACTION_WORK_BYTES_MAX,
};
use crate::types::{CallEffect, Command, Refusal, TransactionStep};

/// Neither a change of form nor the work of one step makes more than this of a stored byte.
const MARGIN: u64 = 256;
/// So many values that are not large take at most half of a reply.
const FEW_STEPS: usize = TRANSACTION_REPLY_BYTES_MAX / LARGE_BYTES / 2;

/// Whether a request fits beside the keys that the policy protects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::shard::machine) enum Fit {
    Certain,
    Uncertain,
}

impl Machine {
    /// Runs a request on a copy of `keys`. Returns the work of its calls, bytes.
    ///
    /// # Errors
    /// The refusal that `run` returns, or `OutOfMemory`. The log entry is charged with the work.
    #[inline(never)]
    pub(in crate::shard::machine) fn trial<'a>(
        &mut self,
        keys: impl Iterator<Item = &'a Bytes>,
        fit: Fit,
        run: impl FnOnce(&mut Machine) -> Option<Refusal>,
    ) -> Result<usize, Refusal> {
        let mut copy = Overlay::for_trial(self, keys);
        let verdict = match (run(&mut copy.machine), fit) {
            (Some(refusal), _) => Err(refusal),
            (None, Fit::Uncertain) => {
                self.protected_budget().charge(copy.changes(), false, Footprint::default())
            }
            (None, Fit::Certain) => Ok(()),
        };
        let work = copy.machine.budget.entry_work - self.budget.entry_work;
        verdict.map(|()| work).inspect_err(|_| self.budget.entry_work += work)
    }

    /// Whether steps without calls meet no limit, whatever their conditions decide.
    #[inline]
    pub(in crate::shard::machine) fn steps_surely_fit(&self, steps: &[TransactionStep]) -> bool {
        let is_plain = |step: &TransactionStep| {
            matches!(step, TransactionStep::Write(Command::Set(_)))
                || (step.returned_key().is_none() && !step.is_edit())
        };
        steps.iter().all(is_plain)
            || (self.replies_surely_fit(steps) && self.allocations_surely_fit(steps))
    }

    fn replies_surely_fit(&self, steps: &[TransactionStep]) -> bool {
        if steps.iter().all(|step| step.returned_key().is_none()) {
            return true;
        }
        let skips_lookups = steps.len() <= FEW_STEPS && self.keyspace.large() == 0;
        let held = |key: &Bytes| if skips_lookups { LARGE_BYTES } else { self.string_bytes(key) };
        // Any key may hold the longest value that was stored so far, with everything that was appended.
        let (mut longest, mut appended, mut total) = (FLOAT_BYTES_MAX, 0, 0);
        for step in steps {
            total += step.returned_key().map_or(0, |key| held(key).max(longest) + appended);
            match step.write() {
                Some(Command::Set(set) | Command::GetSet(set)) => {
                    longest = longest.max(set.value.plain_len());
                }
                Some(Command::Copy(copy) | Command::Rename(copy)) => {
                    longest = longest.max(held(&copy.key));
                }
                Some(Command::SetRange(range)) => {
                    let offset =
                        range.offset.min(self.request_limits().value_bytes as u64) as usize;
                    longest = longest.max(offset + range.value.data.len());
                }
                Some(Command::Append(append)) => appended += append.value.data.len(),
                Some(Command::IncrementFloat(_)) => total += FLOAT_BYTES_MAX,
                // The others store a number or the owner of a lock, at most.
                _ => {}
            }
        }
        total <= self.budget_limits().reply_bytes
    }

    /// Whether steps with calls return no stored data and use little, as `HSET` with `EXPIRE` on a small hash does.
    pub(in crate::shard::machine) fn is_far_from_limits(&self, steps: &[TransactionStep]) -> bool {
        let bytes_of = |step: &TransactionStep| {
            let stores = step
                .call()
                .is_some_and(|call| matches!(call.effect, CallEffect::Stores | CallEffect::Loads));
            let held: u64 =
                step.keys().filter_map(|key| self.entry(key)).map(|entry| entry.bytes()).sum();
            let added = step.write().map_or(0, |command| self.growth_of(command, 0));
            (!stores && !step.returns_data()).then_some(held + added)
        };
        let bytes_max =
            self.collection_bytes_max().min(TRANSACTION_WORK_BYTES_MAX as u64 / steps.len() as u64);
        self.wall_offset_ms.is_some()
            && self.budget_limits().work_bytes >= TRANSACTION_WORK_BYTES_MAX
            && steps.len() <= ORDINARY_ENTRY_STEPS_MAX
            && steps
                .iter()
                .map(bytes_of)
                .sum::<Option<u64>>()
                .is_some_and(|bytes| bytes <= bytes_max / MARGIN)
    }
}
