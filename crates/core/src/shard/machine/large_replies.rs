//! A large reply stays until it is acknowledged or overdue. Further ones wait for that, and so does the fence of its slots:
//! it is too large to migrate behind a fence (docs/adr/0006-remembered-replies.md).

use super::Machine;
use crate::redis::pops::{is_pop, is_revocable};
use crate::shard::large_reply::{LargeReply, is_large};
use crate::shard::session::Slots;
use crate::types::{CallEffect, Command, IdempotencyKey, Level, Origin, Refusal, Reply, SlotSet};

/// The large replies of one origin may take one part in this many of the limit on a reply, besides the newest.
const BUDGET_SHARE: usize = 8;

/// False only for commands whose reply is surely small. A put-back must not wait for the reply that it frees.
fn may_reply_large(command: &Command) -> bool {
    match command {
        Command::Set(_)
        | Command::Fill(_)
        | Command::Append(_)
        | Command::SetRange(_)
        | Command::RestorePiece(_)
        | Command::PutBack(_) => false,
        Command::Call(call) => !matches!(call.effect, CallEffect::Adds | CallEffect::Stores),
        _ => true,
    }
}

impl Machine {
    fn large_replies_bytes_max(&self) -> usize {
        self.request_limits().reply_bytes / BUDGET_SHARE
    }

    pub(super) fn is_large_reply(&self, origin: Origin, reply: &Reply) -> bool {
        self.level >= Level::THREE && is_large(origin, reply.payload_bytes())
    }

    /// Admits a write of a long entry, whose reply nobody has to predict.
    #[cold]
    pub(super) fn admit_long(&self, origin: Origin, command: &Command) -> Result<(), Refusal> {
        if may_reply_large(command) { self.admit_large_reply(origin) } else { Ok(()) }
    }

    pub(super) fn admit_large_reply(&self, origin: Origin) -> Result<(), Refusal> {
        let fits = self.retries.held_large_bytes(origin) <= self.large_replies_bytes_max();
        if fits { Ok(()) } else { Err(Refusal::PopRepliesFull) }
    }

    #[cold]
    pub(super) fn remember_large(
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

    /// Whether a large reply keeps these slots from being fenced.
    pub fn holds_large_reply(&self, slots: &SlotSet) -> bool {
        self.retries.holds_large_in(slots)
    }
}
