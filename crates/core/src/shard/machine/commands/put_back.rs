//! `PutBack`: returns the elements in the remembered reply of a pop to their key, or releases a waiter's lock
//! (docs/adr/0023-blocking.md).

use crate::redis::pops::{finishes_if_abandoned, inverse_of, step_replies};
use crate::shard::keyspace::NEVER;
use crate::shard::machine::Machine;
use crate::shard::replies::session::Slots;
use crate::shard::replies::stored_reply::StoredReply;
use crate::types::commands::PutBack;
use crate::types::slot::slot_of;
use crate::types::{Call, CallEffect, Refusal, Reply, RespValue};

impl Machine {
    /// Called before a call writes. A pop takes from the first of its keys that exists.
    #[inline]
    pub(in crate::shard::machine) fn note_pop(&mut self, call: &Call, version: u64) {
        if call.effect == CallEffect::Pops
            && self.level.has_put_backs()
            && !finishes_if_abandoned(call)
            && let Some(key) = call.keys.iter().find(|key| self.live_entry(key).is_some())
        {
            self.popped.on_pop(key, version);
        }
    }

    pub(super) fn put_back(&mut self, put_back: &PutBack) -> Reply {
        if let Some(refusal) = self.check_key(&put_back.key) {
            return Reply::Refused(refusal);
        }
        // The pop's node and any leader may send it, and only the first acts.
        if self.awaits_confirmation(&put_back.pop_id()) && !self.popped.unconfirmed.remove(put_back)
        {
            return Reply::NotFound;
        }
        let (version, reply) = match self.retries.reply(&put_back.pop_id()) {
            Some(StoredReply::Popped(popped)) => (popped.0, popped.1.clone()),
            Some(StoredReply::Large(large)) => match large.pop_version {
                None => return Reply::NotFound,
                // A transaction has a put-back for each key, and most need not decode its reply.
                Some(_) if self.popped.get(&put_back.key).is_none() => {
                    return Reply::ConditionFailed { current: None };
                }
                Some(version) => (version, large.to_reply()),
            },
            Some(&StoredReply::Whole(Reply::Locked { token, .. })) => {
                return self.revoke_lock(&put_back.key, token);
            }
            Some(StoredReply::Whole(Reply::Refused(Refusal::SessionExpired))) => {
                return Reply::Refused(Refusal::SessionExpired);
            }
            _ => return Reply::NotFound,
        };
        // The steps of a cross-shard request have no consecutive versions.
        let versions_per_step = u64::from(!matches!(reply, Reply::Spanning { .. }));
        let replies = step_replies(&reply);
        let mut outcome = Reply::NotFound;
        // The last pop first, so that a list regains its order.
        for pop in put_back.pops.iter().rev() {
            let Some(Reply::Resp(packed)) = replies.get(pop.index) else { continue };
            let Some(inverse) = inverse_of(*pop, &put_back.key, packed.unpack()) else { continue };
            if !self.undo_pop(inverse, version.saturating_add(versions_per_step * pop.index as u64))
            {
                return Reply::ConditionFailed { current: None };
            }
            outcome = Reply::Done;
        }
        outcome
    }

    /// Runs the inverse of the pop with this version, unless its key was deleted since or would have expired (INV-4).
    fn undo_pop(&mut self, mut inverse: Call, pop_version: u64) -> bool {
        let exists = self.find_alive(&inverse.keys[0]).is_some();
        let Some(popped) = self.popped.get(&inverse.keys[0]) else { return false };
        let ttl_ms = popped.deadline_ms.saturating_sub(self.log_time_ms);
        if popped.first_version > pop_version || (!exists && ttl_ms == 0) || self.is_follower() {
            return false;
        }
        inverse.new_ttl_ms = (popped.deadline_ms != NEVER).then_some(ttl_ms);
        let version = self.extra_version();
        // An error means that the key has another type.
        matches!(self.call(&inverse, version), Reply::Resp(reply) if matches!(reply.unpack(), RespValue::Integer(_)))
    }

    /// Remembers a reply for a pop that has none, so that a late copy does not run. Called after the reply of the
    /// `PutBack` is remembered: sessions must be used in the order of their versions.
    #[cold]
    pub(in crate::shard::machine) fn fence_pop(&mut self, put_back: &PutBack) {
        let (id, slots) = (put_back.pop_id(), Slots::One(slot_of(&put_back.key)));
        if self.retries.is_new(&id, &slots) {
            let version = self.extra_version();
            self.retries.remember(&id, slots, &Reply::NotFound, version);
        }
    }
}
