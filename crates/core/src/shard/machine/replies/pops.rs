//! A forgotten reply of a pop is a lost element. So a pop acts only if its reply can be pinned, and slots arrive only
//! if their pinned replies fit (docs/adr/0006-remembered-replies.md).

use crate::redis::pops::{is_pop, is_revocable};
use crate::shard::machine::Machine;
use crate::shard::migration::staging::StagedSession;
use crate::shard::replies::session::Slots;
use crate::shard::replies::session_record::join_fragments;
use crate::types::commands::Acknowledge;
use crate::types::limits::{POP_REPLIES_BYTES_MAX, REMEMBERED_BYTES_MAX};
use crate::types::{Command, IdempotencyKey, MigrationId, Origin, Refusal, Reply};

/// A writable socket takes a reply of this size at once. Part of the rules of apply.
const SOCKET_REPLY_BYTES_MAX: usize = 256 * 1024;

impl Machine {
    /// Admits a pop while the largest reply still fits, so that nobody has to predict its size.
    pub(in crate::shard::machine) fn admit_pop(&self, origin: Origin) -> Result<(), Refusal> {
        self.admit_pop_beside(origin, self.reserved_replies(origin).pinned_bytes)
    }

    pub(super) fn admit_pop_beside(&self, origin: Origin, reserved: usize) -> Result<(), Refusal> {
        let staged = self.stagings.values().map(|staging| pinned_bytes(staging.sessions(), origin));
        let bytes_max = self.eviction().budget.scale(POP_REPLIES_BYTES_MAX);
        let fits = self.retries.pins_fit(origin, reserved + staged.sum::<usize>(), bytes_max);
        if fits { Ok(()) } else { Err(Refusal::PopRepliesFull) }
    }

    /// Whether a pop's reply is better kept as a large one. It stays pinned until its client has read it, so it must leave
    /// as much room for other pops as it takes. The large replies keep half of their budget for long writes.
    #[inline]
    pub(in crate::shard::machine) fn would_hold_up_pops(
        &self,
        id: &IdempotencyKey,
        reply: &Reply,
    ) -> bool {
        self.awaits_confirmation(id)
            && self.level.has_held_pop_replies()
            && reply.payload_bytes() > SOCKET_REPLY_BYTES_MAX
            && self.admit_pop_beside(id.origin, 2 * reply.payload_bytes()).is_err()
            && self.admit_large_beside(id.origin, self.large_replies_bytes_max() / 2).is_ok()
    }

    /// Admits a script's reply and its writes on the overlay (for pops, `admit_pop`). `origin` is that of its request id.
    pub(in crate::shard::machine) fn admit_script(
        &self,
        origin: Option<Origin>,
        writes: &[Command],
        reply: &Reply,
    ) -> Result<(), Refusal> {
        self.check_writable(writes)?;
        if self.lacks_victims() && writes.iter().any(Command::may_increase_size) {
            return Err(Refusal::SlotLocked);
        }
        let Some(origin) = origin else { return Ok(()) };
        if self.is_large_reply(origin, reply) {
            self.admit_large_reply(origin)?;
        }
        if writes.iter().any(is_pop) { self.admit_pop(origin) } else { Ok(()) }
    }

    /// Remembers and pins the reply of an admitted pop.
    pub(in crate::shard::machine) fn remember_pop(
        &mut self,
        id: &IdempotencyKey,
        slots: Slots,
        (command, reply): (&Command, &Reply),
        version: u64,
    ) {
        match self.level.has_put_backs() && id.origin == Origin::Node && is_revocable(command) {
            true => self.retries.remember_pop(id, slots, (reply, version), version),
            false => self.retries.remember_pinned(id, slots, reply, version),
        }
    }

    /// Whether a migration can be sealed: `Own` cannot refuse. The replies of other incoming migrations count too.
    pub(in crate::shard::machine) fn staged_pop_replies_fit(&self, migration: MigrationId) -> bool {
        let fit = |origin| {
            let mut bytes = self.reserved_replies(origin).pinned_bytes;
            for (id, staging) in &self.stagings {
                let whole = staging.sessions().iter().filter(|(.., one)| one.fragment.is_empty());
                bytes += match join_fragments(staging.sessions()) {
                    Ok(joined) => pinned_bytes(whole.chain(&joined), origin),
                    Err(_) if *id == migration => return false,
                    // It is incomplete, and is checked at its own seal.
                    Err(_) => 0,
                };
            }
            self.retries.pins_fit(origin, bytes, self.eviction().budget.scale(REMEMBERED_BYTES_MAX))
        };
        fit(Origin::Node) && fit(Origin::Caller)
    }

    pub(in crate::shard::machine) fn acknowledge(&mut self, acknowledge: &Acknowledge) -> Reply {
        acknowledge.ids.iter().for_each(|(origin, id)| self.retries.acknowledge(*origin, *id));
        Reply::Done
    }
}

/// A fragment counts by its length.
fn pinned_bytes<'a>(staged: impl IntoIterator<Item = &'a StagedSession>, origin: Origin) -> usize {
    let own = staged.into_iter().filter(|(of, ..)| *of == origin);
    own.map(|(.., session)| session.pinned_bytes() + session.fragment.len()).sum()
}
