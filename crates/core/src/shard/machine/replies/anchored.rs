//! The reply of a cross-shard request is remembered by the shard of its anchor (INV-6). `Finish` cannot refuse, so its
//! room is decided on the overlay, and stays reserved while the batch is prepared.

use crate::shard::batch_state::PreparedCommit;
use crate::shard::machine::Machine;
use crate::shard::replies::large_reply::{LargeReply, is_large};
use crate::shard::replies::session::{RetryStatus, Slots};
use crate::shard::replies::stored_reply::weight_of;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::batch_commit::ShardMask;
use crate::types::commands::{AnchoredReply, PreparedRequest};
use crate::types::limits::TRANSACTION_REPLY_BYTES_MAX;
use crate::types::reply::STEP_REPLY_BYTES;
use crate::types::{CallEffect, Command, IdempotencyKey, Origin, Refusal, Reply};

/// What replies will take of the two budgets of their origin.
#[derive(Default)]
pub(in crate::shard::machine) struct ReservedReplies {
    pub(in crate::shard::machine) pinned_bytes: usize,
    pub(in crate::shard::machine) large_bytes: usize,
}

impl ReservedReplies {
    fn of<'a>(requests: impl Iterator<Item = &'a PreparedRequest>, origin: Origin) -> Self {
        let mut sum = ReservedReplies::default();
        let replies = requests.filter_map(|request| request.reply.as_ref());
        for anchored in replies.filter(|anchored| anchored.id.origin == origin) {
            let bytes = anchored.reply.payload_bytes();
            if is_large(origin, bytes) {
                sum.large_bytes += bytes.max(TRANSACTION_REPLY_BYTES_MAX);
                sum.pinned_bytes += weight_of(STEP_REPLY_BYTES);
            } else if anchored.is_pop {
                sum.pinned_bytes += weight_of(bytes);
            }
        }
        sum
    }
}

/// What a retry on a single shard gets. This shard cannot tell whether the others of a batch have committed, so it sends
/// such a retry to the coordinator.
#[cold]
pub(in crate::shard::machine) fn reply_of_one_shard(remembered: Reply, slots: &Slots) -> Reply {
    match remembered {
        Reply::Spanning { reply, .. } if is_disabled(Safeguard::RememberedShards) => *reply,
        Reply::Spanning { .. } => {
            let slot = slots.as_slice().first().map_or(0, |slot| slot.0);
            Reply::Refused(Refusal::ForeignKey { slot })
        }
        reply => reply,
    }
}

impl Machine {
    /// Looks up a request at the held shard of its anchor.
    pub fn batch_retry_status(&self, id: &IdempotencyKey, slots: &Slots) -> RetryStatus {
        self.retries.peek(&self.with_limited_age(*id, slots), slots)
    }

    /// Admits a reply behind the `earlier` requests of its batch, and beside the prepared batches.
    ///
    /// # Errors
    /// `PopRepliesFull` or `LargeRepliesFull`.
    pub fn admit_anchored(
        &self,
        anchored: &AnchoredReply,
        earlier: &[PreparedRequest],
    ) -> Result<(), Refusal> {
        let origin = anchored.id.origin;
        let reserved = || ReservedReplies::of(self.prepared_requests().chain(earlier), origin);
        if self.is_large_reply(origin, &anchored.reply) {
            self.admit_large_beside(origin, reserved().large_bytes)?;
        }
        if anchored.is_pop {
            self.admit_pop_beside(origin, reserved().pinned_bytes)?;
            self.admit_unconfirmed(&anchored.id)?;
        }
        Ok(())
    }

    #[inline]
    pub(super) fn reserved_replies(&self, origin: Origin) -> ReservedReplies {
        ReservedReplies::of(self.prepared_requests(), origin)
    }

    fn prepared_requests(&self) -> impl Iterator<Item = &PreparedRequest> {
        self.all_prepared().flat_map(|prepare| &prepare.body.requests)
    }

    /// The one version under which all pops of a committed request are put back. If the request deleted a key between two
    /// of its pops, it is below the second, so that the first stays deleted (INV-4).
    fn pop_version(&self, request: &PreparedRequest) -> u64 {
        let mut version = request.writes.last().map_or(0, |write| write.version);
        for write in &request.writes {
            if let Command::Call(call) = &write.command
                && call.effect == CallEffect::Pops
                && let Some(popped) = call.keys.first().and_then(|key| self.popped.get(key))
                && popped.first_version > write.version
            {
                version = version.min(popped.first_version - 1);
            }
        }
        version
    }

    pub(in crate::shard::machine) fn remember_anchored(&mut self, prepared: &PreparedCommit) {
        let shards = ShardMask::of(&prepared.prepare.participants);
        for request in &prepared.prepare.body.requests {
            let Some(anchored) = &request.reply else { continue };
            // Sessions must be used in the order of their versions, and other writes have passed the reserved ones.
            let version = match is_disabled(Safeguard::FreshReplyVersions) {
                true => prepared.prepare.body.last_version,
                false => self.extra_version(),
            };
            // The overlay has judged its age. But its session may have moved past it since.
            let id = IdempotencyKey { age_ms_max: None, ..anchored.id };
            let slots = Slots::from_slots(anchored.slots.iter().copied());
            if self.retries.lookup(&id, &slots, version) != RetryStatus::New {
                continue;
            }
            if let Some(first) = request.writes.first().filter(|_| self.awaits_confirmation(&id)) {
                self.record_unconfirmed(anchored.put_backs.clone(), first.version);
            }
            self.retries.remember_id(&id, &slots, Some(&prepared.prepare.body.slots));
            let mut reply = anchored.reply.clone();
            if !matches!(reply, Reply::Spanning { .. }) {
                reply = Reply::Spanning { shards, reply: Box::new(reply) };
            }
            let pop_version =
                (anchored.is_pop && id.origin == Origin::Node).then(|| self.pop_version(request));
            if self.is_large_reply(id.origin, &reply) {
                let large = LargeReply::new(&reply, id.origin, anchored.is_pop, pop_version);
                let bytes_max = self.large_replies_bytes_max();
                self.retries.remember_large(&id, slots, (large, bytes_max), version);
            } else {
                match pop_version {
                    Some(popped) => {
                        self.retries.remember_pop(&id, slots, (&reply, popped), version)
                    }
                    None if anchored.is_pop => {
                        self.retries.remember_pinned(&id, slots, &reply, version)
                    }
                    None => self.retries.remember(&id, slots, &reply, version),
                }
            }
        }
    }
}
