//! A large reply stays until it is acknowledged or overdue, and further ones wait for that. From level 6 on, it migrates
//! with its slots (docs/adr/0006-remembered-replies.md).
//!
//! The overdue reply of a pop stays four more minutes, unless its space is needed.

use bytes::Bytes;

use crate::redis::pops::{is_pop, is_revocable};
use crate::shard::machine::Machine;
use crate::shard::migration::large_replies::EncodedReplies;
use crate::shard::replies::large_reply::{LargeReply, is_large};
use crate::shard::replies::session::Slots;
use crate::types::reply::STEP_REPLY_BYTES;
use crate::types::{
    CallEffect, Command, IdempotencyKey, Origin, Refusal, Reply, SlotSet, TransactionStep,
};

/// The large replies of one origin may take one part in this many of the limit on a reply, besides the newest.
const BUDGET_SHARE: usize = 8;
/// From level 6 on, unconfirmed pops have one part in this many beside that, because their clients may read slowly.
const UNREAD_SHARE: usize = 2;
/// A shard takes migrating large replies until it has this many times the limit on a reply. Those of both origins of one
/// source always fit a shard that has none.
const GATHERED_REPLIES_MAX: usize = 3;

/// Bounds a number or an error text in a reply.
const OUTCOME_BYTES_MAX: usize = 512;

/// An upper bound of the reply's size; `None` if it may hold stored data. A put-back must have a bound, or it would wait
/// for the reply that it frees.
fn reply_bytes_max(command: &Command) -> Option<usize> {
    match command {
        Command::Transaction(transaction) => {
            let of_step =
                |step: &TransactionStep| Some(STEP_REPLY_BYTES + reply_bytes_max(step.write()?)?);
            transaction.steps.iter().map(of_step).sum()
        }
        Command::Call(call) if call.effect.returns_data() => None,
        // `BITFIELD` has a number for every few arguments.
        Command::Call(call) if call.effect == CallEffect::Strings => {
            Some(OUTCOME_BYTES_MAX + call.args.len() * STEP_REPLY_BYTES)
        }
        Command::Call(call) if call.effect == CallEffect::Writes => {
            Some(OUTCOME_BYTES_MAX * (1 + call.args.len()))
        }
        Command::Call(_) | Command::IncrementFloat(_) => Some(OUTCOME_BYTES_MAX),
        other => other.returned_key().is_none().then_some(0),
    }
}

impl Machine {
    pub(super) fn large_replies_bytes_max(&self) -> usize {
        self.request_limits().reply_bytes / BUDGET_SHARE
    }

    pub(in crate::shard::machine) fn is_large_reply(&self, origin: Origin, reply: &Reply) -> bool {
        self.level.has_large_replies() && is_large(origin, reply.payload_bytes())
    }

    /// Admits a write of a long entry.
    #[cold]
    pub(in crate::shard::machine) fn admit_long(
        &self,
        origin: Origin,
        command: &Command,
    ) -> Result<(), Refusal> {
        let may_be_large = reply_bytes_max(command).is_none_or(|bytes| is_large(origin, bytes));
        if may_be_large { self.admit_large_reply(origin) } else { Ok(()) }
    }

    pub(super) fn admit_large_reply(&self, origin: Origin) -> Result<(), Refusal> {
        self.admit_large_beside(origin, self.reserved_replies(origin).large_bytes)
    }

    pub(super) fn admit_large_beside(
        &self,
        origin: Origin,
        reserved: usize,
    ) -> Result<(), Refusal> {
        let bytes_max = self.large_replies_bytes_max() as u64;
        let unread_bytes_max = match origin == Origin::Node && self.level.has_held_pop_replies() {
            true => self.request_limits().reply_bytes / UNREAD_SHARE,
            false => 0,
        };
        let held_bytes = self.retries.held_large_bytes(origin, unread_bytes_max);
        let fits = (held_bytes + reserved) as u64 <= bytes_max;
        if fits { Ok(()) } else { Err(Refusal::LargeRepliesFull { bytes_max }) }
    }

    #[cold]
    pub(in crate::shard::machine) fn remember_large(
        &mut self,
        id: &IdempotencyKey,
        slots: Slots,
        (command, reply): (&Command, &Reply),
        version: u64,
    ) {
        let pop_version = (id.origin == Origin::Node && is_revocable(command)).then_some(version);
        let large = LargeReply::new(reply, id.origin, is_pop(command), pop_version);
        let bytes_max = self.large_replies_bytes_max();
        self.retries.remember_large(id, slots, (large, bytes_max), version);
    }

    /// Whether the shard has a large reply. Only log entries make it expire.
    pub fn has_large_replies(&self) -> bool {
        self.retries.has_large()
    }

    /// Whether the caller ids take enough memory to be worth the log entries that make them expire.
    pub fn has_many_caller_ids(&self) -> bool {
        self.retries.caller_ids.bytes() > 1024 * 1024
    }

    /// Whether a large reply keeps these slots from being fenced, because it cannot migrate.
    pub(in crate::shard::machine) fn holds_large_reply(&self, slots: &SlotSet) -> bool {
        !self.level.has_migrating_replies() && self.retries.holds_large_in(slots)
    }

    /// The large replies that migrate with these slots.
    pub(in crate::shard::machine) fn migrating_replies(&self, slots: &SlotSet) -> EncodedReplies {
        match self.level.has_migrating_replies() {
            true => self.retries.large_in(slots),
            false => EncodedReplies::new(),
        }
    }

    /// Whether the shard may stage a further piece of a large reply (INV-8).
    pub(in crate::shard::machine) fn has_room_for_reply_piece(&self) -> bool {
        let own: usize = self.retries.large_in(&SlotSet::all()).values().map(Bytes::len).sum();
        let staged: usize = self.stagings.values().map(|staging| staging.replies.bytes()).sum();
        own + staged <= GATHERED_REPLIES_MAX * self.request_limits().reply_bytes
    }
}
