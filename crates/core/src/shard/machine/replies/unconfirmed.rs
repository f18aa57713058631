//! A pop under a marked request id is recorded until its node confirms it, or a `PutBack` takes it back
//! (docs/adr/0068-unconfirmed-pops.md).

use crate::shard::machine::Machine;
use crate::shard::replies::unconfirmed_pops::UnconfirmedPop;
use crate::types::commands::{ConfirmPops, PutBack};
use crate::types::limits::UNCONFIRMED_POPS_BYTES_MAX;
use crate::types::{IdempotencyKey, Origin, Refusal, Reply};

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

    pub(in crate::shard::machine) fn confirm_pops(&mut self, confirm: &ConfirmPops) -> Reply {
        let mut reply = Reply::Done;
        for &(id, slot) in &confirm.pops {
            // A cross-shard pop can be answered before this shard has finished its batch.
            let is_prepared = self
                .all_prepared()
                .flat_map(|prepare| prepare.body.replies())
                .any(|one| one.id.id == id);
            if !self.ownership.owned().contains(slot) {
                reply = Reply::Refused(self.not_owner());
            } else if is_prepared {
                reply = Reply::Refused(Refusal::SlotLocked);
            } else {
                self.popped.unconfirmed.confirm(id, slot);
            }
        }
        reply
    }

    /// The unconfirmed pops of the slots that the shard owns.
    pub fn unconfirmed_pops(&self) -> Vec<UnconfirmedPop> {
        self.popped.unconfirmed.of_slots(self.ownership.owned()).cloned().collect()
    }
}
