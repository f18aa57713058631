//! The growth of JSON documents and Bloom filters, which the arguments of a call do not bound (docs/adr/0020-quotas.md).
//!
//! In an ordinary entry a call may add its `expected_growth`, so quotas can rely on that. A call that adds more gets
//! `NeedsLong` before it writes. The leader then measures it on a copy of its keys, and asks for that quota. In the long
//! entry, a shard that protects its keys decides by a trial. Scripts and batches need none of this: their overlay
//! measures them. Asking for the worst case would make small edits of a large value wait for quota.
//!
//! The constants are rules of level 4.

use bytes::Bytes;

use crate::shard::keyspace::logical_bytes;
use crate::shard::machine::overlay::Overlay;
use crate::shard::machine::step_runner::{AtLimit, run_steps};
use crate::shard::machine::{Machine, declared_keys};
use crate::types::{Call, Command, Refusal, Write};

/// Expected for each key: a split page, or the change to the large form.
const KEY_GROWTH_BYTES: usize = 2 * 1024;
/// Up to this size, arguments are expected to take three times their bytes. Longer ones are worth measuring.
const TRIPLED_BYTES_MAX: usize = 256 * 1024;
/// Rewritten records free the old ones, unless an overlay shares those. This much is not charged, like the copied pages of
/// any other collection. So a script can make many small edits.
const FREE_REWRITE_BYTES: u64 = 16 * 1024;

fn argument_bytes(call: &Call) -> usize {
    call.args.iter().map(Bytes::len).sum()
}

fn expected_value_growth(call: &Call, arguments: usize) -> u64 {
    let of_arguments = arguments + 2 * arguments.min(TRIPLED_BYTES_MAX);
    (call.keys.len() * KEY_GROWTH_BYTES + of_arguments + call.length_max) as u64
}

/// Upper bound of the logical bytes that a call on record maps adds in an ordinary entry, whatever its keys hold.
pub(super) fn expected_growth(call: &Call) -> u64 {
    // Logical sizes are rounded up to 16 bytes.
    let of_entries: u64 = call.keys.iter().map(|key| logical_bytes(key.len() + 16)).sum();
    of_entries + expected_value_growth(call, argument_bytes(call))
}

/// Whether a long entry with this command may add more than `Machine::growth`.
pub(in crate::shard::machine) fn grows_records(command: &Command) -> bool {
    command.calls().any(|call| call.effect.grows_records())
}

/// The sums of what one call has reserved, in bytes.
#[derive(Clone, Copy)]
pub(in crate::shard::machine) struct RecordGrowth {
    arguments: u64,
    expected: u64,
    added: u64,
    written: u64,
}

impl RecordGrowth {
    pub(in crate::shard::machine) fn new(call: &Call) -> Self {
        let arguments = argument_bytes(call);
        let expected = expected_value_growth(call, arguments);
        RecordGrowth { arguments: arguments as u64, expected, added: 0, written: 0 }
    }

    /// Counts a value whose logical size goes from `held` to `after`.
    pub(in crate::shard::machine) fn add(&mut self, held: u64, after: u64, written: usize) {
        self.added = self.added.saturating_add(after.saturating_sub(held));
        self.written = self.written.saturating_add(written as u64);
    }

    /// The refusal becomes `NeedsLong`, or pauses a pipeline.
    pub(in crate::shard::machine) fn check_expected(&self) -> Result<(), Refusal> {
        let (bytes, bytes_max) = (self.added, self.expected);
        if bytes > bytes_max { Err(Refusal::TooMuchWork { bytes, bytes_max }) } else { Ok(()) }
    }

    /// The memory that the call allocates besides its arguments. It never falls.
    pub(in crate::shard::machine) fn memory_bytes(&self) -> usize {
        let allocated = self.added.max(self.written.saturating_sub(FREE_REWRITE_BYTES));
        usize::try_from(allocated.saturating_sub(self.arguments)).unwrap_or(usize::MAX)
    }
}

/// A copy of the collections that some writes use, to measure their growth outside the machine's lock.
#[derive(Debug)]
pub struct GrowthProbe {
    copy: Box<Machine>,
}

impl Machine {
    /// Whether the long entry of `writes` may add more to record maps than the shard has free.
    pub fn needs_growth_probe(&self, writes: &[Write]) -> bool {
        let growing = writes.iter().filter(|write| grows_records(&write.command));
        let bytes_max = |write: &Write| {
            (write.command.payload_bytes() + self.long_limits().memory_bytes) as u64
        };
        let room = self.bytes_max.saturating_sub(self.charged_bytes());
        !self.is_follower() && growing.map(bytes_max).sum::<u64>() > room
    }

    /// Strings count as absent, because they may be cold.
    pub fn growth_probe(&self, writes: &[Write]) -> GrowthProbe {
        let keys = writes.iter().flat_map(|write| declared_keys(&write.command));
        let collections =
            keys.filter(|key| self.entry(key).is_some_and(|entry| entry.is_collection()));
        let mut copy = Box::new(Overlay::for_trial(self, collections).machine);
        copy.budget.long_limits = Some(self.long_limits());
        GrowthProbe { copy }
    }
}

impl GrowthProbe {
    /// The logical bytes that the writes add if their watches hold. Each has the budget of a long entry.
    pub fn measure(self, writes: &[Write]) -> u64 {
        let mut copy = self.copy;
        let before = copy.bytes();
        (copy.budget.entry_work, copy.budget.entry_memory) = (0, 0);
        for Write { command, .. } in writes.iter().filter(|write| grows_records(&write.command)) {
            if copy.budget.is_entry_full() {
                break;
            }
            let Command::Transaction(transaction) = command else {
                let version = copy.extra_version();
                copy.execute(command, version);
                continue;
            };
            (copy.budget.request_work, copy.budget.request_memory) = (0, 0);
            if copy.work_of(transaction) > copy.budget_limits().work_bytes {
                continue;
            }
            run_steps(&transaction.steps, AtLimit::Pause, |step, reply_bytes| {
                let version = copy.extra_version();
                Ok(copy.step(step, version, reply_bytes))
            });
        }
        copy.bytes().saturating_sub(before)
    }
}
