//! A pop under a marked request id is recorded until its node confirms it, or a `PutBack` takes it back
//! (docs/adr/0023-blocking.md).

use crate::shard::machine::Machine;
use crate::shard::replies::unconfirmed_pops::UnconfirmedPop;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::commands::{ConfirmPops, PutBack};
use crate::types::limits::{AGE_STEP_MS_MAX, UNCONFIRMED_POPS_BYTES_MAX};
use crate::types::{IdempotencyKey, Origin, Refusal, Reply, RequestId, Slot};

impl Machine {
    #[inline]
    pub(in crate::shard::machine) fn awaits_confirmation(&self, id: &IdempotencyKey) -> bool {
        id.id.needs_confirmation()
            && id.origin == Origin::Node
            && self.level.has_pop_confirmations()
    }

    #[inline]
    pub(in crate::shard::machine) fn admit_unconfirmed(
        &self,
        id: &IdempotencyKey,
    ) -> Result<(), Refusal> {
        let is_full = self.awaits_confirmation(id)
            && self.popped.unconfirmed.bytes()
                > self.eviction().budget.scale(UNCONFIRMED_POPS_BYTES_MAX);
        if is_full { Err(Refusal::PopRepliesFull) } else { Ok(()) }
    }

    /// Records the put-backs of the request whose first write had `version`, for the keys that it popped from.
    pub(in crate::shard::machine) fn record_unconfirmed(
        &mut self,
        put_backs: Vec<PutBack>,
        version: u64,
    ) {
        for put_back in put_backs {
            let is_popped =
                self.popped.get(&put_back.key).is_some_and(|key| key.last_version >= version);
            if is_popped && !put_back.pops.is_empty() {
                self.popped.unconfirmed.insert(UnconfirmedPop { version, put_back });
            }
        }
    }

    /// Keeps the replies of unconfirmed pops from becoming overdue: they have the only copy of the elements. Called when the
    /// group's age has grown from `before_ms`.
    #[inline]
    pub(in crate::shard::machine) fn hold_unconfirmed(&mut self, before_ms: u64) {
        if self.popped.unconfirmed.bytes() > 0
            && before_ms / AGE_STEP_MS_MAX != self.retries.age_ms() / AGE_STEP_MS_MAX
            && self.level.has_held_pop_replies()
            && !is_disabled(Safeguard::HeldPopReplies)
        {
            for pop in self.popped.unconfirmed.iter() {
                // The next turn is less than two steps away, here or at the next owner of the slot.
                self.retries.extend_pin(&pop.put_back.pop_id(), 3 * AGE_STEP_MS_MAX);
            }
        }
    }

    pub(in crate::shard::machine) fn confirm_pops(&mut self, confirm: &ConfirmPops) -> Reply {
        let mut reply = Reply::Done;
        for &(id, slot) in &confirm.pops {
            match self.check_pop_records(id, slot) {
                Ok(()) => self.popped.unconfirmed.confirm(id, slot),
                Err(refusal) => reply = Reply::Refused(refusal),
            }
        }
        reply
    }

    /// Checks that this shard has all records of an answered request in the slot.
    fn check_pop_records(&self, id: RequestId, slot: Slot) -> Result<(), Refusal> {
        // A cross-shard pop can be answered before this shard has finished its batch.
        let mut prepared = self.all_prepared().flat_map(|prepare| prepare.body.replies());
        if !self.ownership.owned().contains(slot) {
            Err(self.not_owner())
        } else if prepared.any(|one| one.id.id == id) {
            Err(Refusal::SlotLocked)
        } else {
            Ok(())
        }
    }

    /// The number of keys in the slot with unconfirmed pops of an answered request. `None` if this shard cannot tell.
    pub fn count_unconfirmed(&self, id: RequestId, slot: Slot) -> Option<usize> {
        self.check_pop_records(id, slot).ok().map(|()| self.popped.unconfirmed.count(id, slot))
    }

    /// The unconfirmed pops of the slots that the shard owns.
    pub fn unconfirmed_pops(&self) -> Vec<UnconfirmedPop> {
        self.popped.unconfirmed.of_slots(self.ownership.owned()).cloned().collect()
    }
}
