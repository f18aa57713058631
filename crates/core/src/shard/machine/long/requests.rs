//! Which budget a request has (docs/adr/0015-large-requests.md).
//!
//! An ordinary entry has the limits of level 2. From level 3 on, a request that exceeds them is refused with `NeedsLong`
//! before it has any effect. The leader proposes it again in a long entry, which has the shard's request limits.

use crate::shard::machine::Machine;
use crate::shard::machine::budgets::work::ApplyWork;
use crate::testing::tiny;
use crate::types::limits::{BATCH_WORK_BYTES_MAX, ORDINARY_MEMORY_BYTES_MAX};
use crate::types::{Call, Command, Level, Refusal, RequestLimits};

/// For a call that apply must not refuse. Sums of work cannot overflow.
pub(in crate::shard::machine) const UNLIMITED: RequestLimits = RequestLimits {
    reply_bytes: usize::MAX / 4,
    work_bytes: usize::MAX / 4,
    memory_bytes: usize::MAX / 4,
    ..RequestLimits::CEILING
};

const TINY: RequestLimits =
    RequestLimits { reply_bytes: 64, work_bytes: 512, ..RequestLimits::SMALL };

impl Machine {
    /// The limits on the work, the memory and the reply of the current request.
    #[inline]
    pub fn budget_limits(&self) -> RequestLimits {
        self.budget.long_limits.unwrap_or_else(|| {
            let small = tiny::or(RequestLimits::SMALL, TINY.at(self.level));
            self.at_apply(RequestLimits { memory_bytes: ORDINARY_MEMORY_BYTES_MAX, ..small })
        })
    }

    /// Apply limits memory from level 4 on.
    #[inline]
    fn at_apply(&self, limits: RequestLimits) -> RequestLimits {
        match self.level.has_request_memory_limit() {
            true => limits,
            false => RequestLimits { memory_bytes: UNLIMITED.memory_bytes, ..limits },
        }
    }

    /// Whether a long entry is being applied.
    #[inline]
    pub fn is_long(&self) -> bool {
        self.budget.long_limits.is_some()
    }

    /// Runs `apply` under the shard's request limits.
    pub fn as_long<R>(&mut self, apply: impl FnOnce(&mut Self) -> R) -> R {
        self.with_limits(self.at_apply(self.long_limits()), apply)
    }

    /// Levels 1 and 2 keep their limits.
    pub(in crate::shard::machine) fn with_limits<R>(
        &mut self,
        limits: RequestLimits,
        apply: impl FnOnce(&mut Self) -> R,
    ) -> R {
        let limits = self.level.has_large_requests().then_some(limits);
        let outer = std::mem::replace(&mut self.budget.long_limits, limits);
        let result = apply(self);
        self.budget.long_limits = outer;
        result
    }

    /// Whether a request that exceeds its budget gets a second attempt.
    #[inline]
    pub(in crate::shard::machine) fn may_go_long(&self) -> bool {
        self.level.has_large_requests() && !self.is_long()
    }

    /// The refusal of a whole request, which must have had no effect.
    pub(in crate::shard::machine) fn or_needs_long(&self, refusal: Refusal) -> Refusal {
        if refusal.is_over_budget() && self.may_go_long() { Refusal::NeedsLong } else { refusal }
    }

    /// Refuses a write that is too large for the level or for an ordinary entry, where that is known before it runs.
    #[inline]
    pub(in crate::shard::machine) fn check_budget(&mut self, command: &Command) -> Option<Refusal> {
        match command {
            Command::Set(set) if !set.condition.reads_value() => None,
            _ => self.check_budget_of_any(command),
        }
    }

    #[inline(never)]
    fn check_budget_of_any(&mut self, command: &Command) -> Option<Refusal> {
        if !self.level.has_large_requests() {
            let refusal = Refusal::LevelTooLow { needed: Level::LARGE_REQUESTS, level: self.level };
            return command.has_large_shape().then_some(refusal);
        }
        if !self.is_long() && self.is_predicted_long(command) {
            return Some(Refusal::NeedsLong);
        }
        self.charge_alone(command).err()
    }

    fn is_predicted_long(&self, command: &Command) -> bool {
        let small = self.budget_limits();
        match command {
            // It checks itself, after its watches.
            Command::Transaction(_) => return false,
            Command::Migrate(_)
            | Command::RestorePiece(_)
            | Command::Replicate(_)
            | Command::TransferValue(_) => {
                return self.is_long_transfer(command);
            }
            Command::PutBack(put_back) => {
                let popped = self.retries.reply(&put_back.pop_id());
                return popped.is_some_and(|reply| reply.bytes() > small.reply_bytes);
            }
            Command::SetRange(_) => {}
            Command::Call(call) if call.length_max > small.value_bytes => {}
            _ if self.keyspace.large() == 0 && !tiny::is_enabled() => return false,
            _ => {}
        }
        let mut work = ApplyWork::default();
        self.add_work(command, &mut work);
        work.bytes > BATCH_WORK_BYTES_MAX
            || command.returned_key().is_some_and(|key| self.string_bytes(key) > small.reply_bytes)
    }

    /// Logical bytes of the keys of a call. A key counts as often as it is named.
    pub(in crate::shard::machine) fn held_bytes(&self, call: &Call) -> usize {
        let entries = call.keys.iter().filter_map(|key| self.live_entry(key));
        entries.map(|entry| entry.bytes() as usize + entry.saved_bytes()).sum()
    }

    /// The limits of a call outside the log. It may return its whole collection.
    pub(in crate::shard::machine) fn read_limits(&self, call: &Call) -> RequestLimits {
        let limits = self.long_limits();
        // A reply frames short elements with more bytes than a page does.
        let whole = self.held_bytes(call).saturating_mul(4).min(RequestLimits::CEILING.reply_bytes);
        let raised = RequestLimits::new(limits.value_bytes, limits.request_bytes.max(whole));
        let memory_bytes = raised.memory_bytes.max(limits.memory_bytes);
        RequestLimits { memory_bytes, ..raised }.at(self.level)
    }
}
