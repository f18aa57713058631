//! A request that may meet a limit first runs on a copy of its keys. So it can be refused as a whole, and no command needs
//! a second implementation that predicts its reply or its size.

use bytes::Bytes;

use crate::collection::CollectionRef;
use crate::redis::command_table::call_row;
use crate::shard::keyspace::LARGE_BYTES;
use crate::shard::machine::Machine;
use crate::shard::machine::capacity::evict::Footprint;
use crate::shard::machine::overlay::Overlay;
use crate::types::limits::{
    FLOAT_BYTES_MAX, ORDINARY_ENTRY_STEPS_MAX, SHORT_KEY_BYTES_MAX, TRANSACTION_REPLY_BYTES_MAX,
    TRANSACTION_WORK_BYTES_MAX,
};
use crate::types::{Call, CallEffect, Command, Query, Refusal, TransactionStep};

/// Neither a change of form nor the work of one step makes more than this of a stored byte.
const MARGIN: u64 = 256;
/// So many values that are not large take at most half of a reply.
const FEW_STEPS: usize = TRANSACTION_REPLY_BYTES_MAX / LARGE_BYTES / 2;
/// Longest reply of a bounded call, including its errors.
const BOUNDED_REPLY_BYTES: usize = 256;
/// In no form does an element with a number count more than this, besides twice its bytes.
const ELEMENT_OVERHEAD_BYTES: u64 = 160;
/// In no form does the entry of an empty collection count more than this, besides its key.
const COLLECTION_OVERHEAD_BYTES: u64 = 1024;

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
            || (self.replies_surely_fit(steps, 0) && self.allocations_surely_fit(steps))
    }

    /// Whether the strings that the steps return fit beside `call_bytes` of other replies.
    fn replies_surely_fit(&self, steps: &[TransactionStep], call_bytes: usize) -> bool {
        if steps.iter().all(|step| step.returned_key().is_none()) {
            return call_bytes <= self.budget_limits().reply_bytes;
        }
        let skips_lookups = steps.len() <= FEW_STEPS && self.keyspace.large() == 0;
        let held = |key: &Bytes| if skips_lookups { LARGE_BYTES } else { self.string_bytes(key) };
        // Any key may hold the longest value that was stored so far, with everything that was appended.
        let (mut longest, mut appended, mut total) = (FLOAT_BYTES_MAX, 0, call_bytes);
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

    /// Whether steps with calls meet no limit.
    pub(in crate::shard::machine) fn calls_surely_fit(&self, steps: &[TransactionStep]) -> bool {
        self.bounded_steps_fit(steps) || self.is_far_from_limits(steps)
    }

    /// Whether all steps are bounded, and fit. A step stops its transaction only for one of these reasons:
    ///
    /// - Work, memory or an unknown wall time of a call: `Row::bounded` excludes them.
    /// - The memory of a typed step: those accepted here are never charged.
    /// - A key that is too long, or the size of the replies: both are checked here.
    /// - The size of a collection: the largest must have room for what all calls add. No step moves data between keys
    ///   or takes a lock, and eviction comes last, so that room does not shrink.
    fn bounded_steps_fit(&self, steps: &[TransactionStep]) -> bool {
        if steps.len() > ORDINARY_ENTRY_STEPS_MAX {
            return false;
        }
        let mut largest = 0;
        let mut added = 0;
        for step in steps {
            match step {
                TransactionStep::Write(Command::Call(call)) if self.is_bounded(call) => {
                    largest = largest.max(self.collection_bytes_in_any_form(&call.keys[0]));
                    let bytes: usize = call.args.iter().map(Bytes::len).sum();
                    added += elements_bytes_max(call.args.len(), bytes);
                }
                TransactionStep::Read(Query::Call(call)) if self.is_bounded(call) => {}
                TransactionStep::Read(Query::Get(_) | Query::Inspect(_) | Query::Length(_))
                | TransactionStep::Write(
                    Command::Set(_)
                    | Command::Delete(_)
                    | Command::Expire(_)
                    | Command::Increment(_),
                ) => {}
                _ => return false,
            }
        }
        largest + added <= self.collection_bytes_max()
            && self.replies_surely_fit(steps, steps.len() * BOUNDED_REPLY_BYTES)
    }

    fn is_bounded(&self, call: &Call) -> bool {
        call_row(call.id).and_then(|row| row.bounded_from).is_some_and(|from| from <= self.level)
            && matches!(&call.keys[..], [key] if key.len() <= SHORT_KEY_BYTES_MAX)
    }

    /// Upper bound of the logical bytes of the key's collection, or of an empty one, also after it becomes a tree.
    fn collection_bytes_in_any_form(&self, key: &[u8]) -> u64 {
        let held = match self.live_entry(key).and_then(|entry| entry.collection()) {
            Some(small @ CollectionRef::Small(packed)) => {
                elements_bytes_max(small.len(), packed.len())
            }
            Some(large) => large.logical_bytes(),
            None => 0,
        };
        COLLECTION_OVERHEAD_BYTES + key.len() as u64 + held
    }

    /// Whether steps with calls return no stored data and use little, as `HSET` with `EXPIRE` on a small hash does.
    fn is_far_from_limits(&self, steps: &[TransactionStep]) -> bool {
        let bytes_of = |step: &TransactionStep| {
            let stores = step.call().is_some_and(|call| {
                matches!(call.effect, CallEffect::Stores | CallEffect::Loads | CallEffect::Writes)
            });
            let held: u64 =
                step.keys().filter_map(|key| self.entry(key)).map(|entry| entry.bytes()).sum();
            let added = step.write().map_or(0, |command| self.growth_of(command, 0));
            // From level 5 on, a call is charged for decompression while it runs.
            let inflated = match step.write() {
                _ if !self.level.has_edited_strings() => 0,
                Some(Command::Set(set)) => (set.value.plain_len() - set.value.data.len()) as u64,
                _ => step.keys().map(|key| self.saved_bytes(key)).sum(),
            };
            (!stores && !step.returns_data()).then_some(held + added + inflated)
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

/// Upper bound of the logical size of so many elements with `bytes` together, in a collection of any type and form.
fn elements_bytes_max(elements: usize, bytes: usize) -> u64 {
    elements as u64 * ELEMENT_OVERHEAD_BYTES + 2 * bytes as u64
}
