//! `Prepare`, `Inquire` and `Finish`: a shard's part in a cross-shard batch (INV-9, docs/adr/0038-cross-shard.md).

use std::sync::Arc;

use crate::shard::batch_state::PreparedBatch;
use crate::shard::machine::Machine;
use crate::shard::machine::long_requests::UNLIMITED;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::batch_commit::{BatchDecision, BatchId, BatchVote, NoCause};
use crate::types::commands::{BatchRecord, Prepare, PrepareBody, PreparedWrite};
use crate::types::slot::slot_of;
use crate::types::{Command, Lock, Renew, Reply};

/// Far more than the steps of a batch.
const RESERVED_VERSIONS_MAX: u64 = 1 << 32;

/// No wall clock may release a lock, not even a prepared one. `None` for other commands.
fn longer_lock(command: &Command, guessed_ms: u64) -> Option<Command> {
    let longer = |ttl_ms: u64| (ttl_ms > 0).then_some(ttl_ms.saturating_add(guessed_ms));
    Some(match command {
        Command::Lock(lock) => Command::Lock(Lock { ttl_ms: longer(lock.ttl_ms)?, ..lock.clone() }),
        Command::Renew(renew) => {
            Command::Renew(Renew { ttl_ms: longer(renew.ttl_ms)?, ..renew.clone() })
        }
        _ => return None,
    })
}

impl Machine {
    /// `index` is that of the entry, if the record is its first write.
    #[inline(never)]
    pub(in crate::shard::machine) fn apply_record(
        &mut self,
        record: &BatchRecord,
        index: Option<u64>,
    ) -> Reply {
        Reply::Vote(Box::new(match record {
            BatchRecord::Prepare(prepare) => self.prepare_batch(prepare, index),
            BatchRecord::Inquire { batch, lost } => {
                self.batches.ledger.record_losses(*batch, lost);
                self.batches.ledger.vote(*batch)
            }
            BatchRecord::Finish { batch, decision } => self.finish_batch(*batch, *decision),
        }))
    }

    /// The vote without a log entry. Only `Committed` is final.
    pub fn vote_on(&self, batch: BatchId) -> BatchVote {
        self.batches.ledger.vote(batch)
    }

    fn prepare_batch(&mut self, prepare: &Arc<Prepare>, index: Option<u64>) -> BatchVote {
        let Prepare { batch, participants, body, .. } = &**prepare;
        let objection = self.objection(body, index);
        if let Err(vote) = self.batches.ledger.prepare(*batch, participants, objection) {
            return vote;
        }
        let bytes_max = self.collection_bytes_max();
        self.batches.prepared =
            Some(PreparedBatch::new(Arc::clone(prepare), self.version, bytes_max));
        self.version = self.version.max(body.last_version);
        match participants.len() {
            0 | 1 => self.finish_batch(*batch, BatchDecision::Commit { witness: None }),
            _ => self.batches.ledger.vote(*batch),
        }
    }

    /// Why the shard may differ from the state that the overlay had.
    fn objection(&self, body: &PrepareBody, index: Option<u64>) -> Option<NoCause> {
        if is_disabled(Safeguard::HeldIndex) {
            None
        } else if !index.is_some_and(|index| self.assembly.fills(body.after_index, index)) {
            Some(NoCause::Overtaken)
        } else if (body.log_time_ms, body.wall_offset_ms) != (self.log_time_ms, self.wall_offset_ms)
        {
            Some(NoCause::OtherStamp)
        } else {
            (!self.can_commit(body)).then_some(NoCause::Invalid)
        }
    }

    /// Whether the shard owns all that the batch locks, and the writes stay within the locks and the reserved versions.
    fn can_commit(&self, body: &PrepareBody) -> bool {
        let is_valid = |PreparedWrite { version, command }: &PreparedWrite| {
            let is_covered = match command {
                Command::Flush(flush) => {
                    body.slots.contains_all(&flush.slots) && self.may_flush(flush)
                }
                _ => {
                    command.key().is_some()
                        && command.keys().all(|key| body.slots.contains(slot_of(key)))
                }
            };
            is_covered
                && (self.version + 1..=body.last_version).contains(version)
                && self.check_writable(std::slice::from_ref(command)).is_ok()
        };
        let owned = self.ownership.owned();
        owned.contains_all(&body.slots)
            && body.replies().all(|reply| owned.contains(reply.anchor))
            && body.last_version.saturating_sub(self.version) <= RESERVED_VERSIONS_MAX
            && body.writes().all(is_valid)
    }

    fn finish_batch(&mut self, batch: BatchId, decision: BatchDecision) -> BatchVote {
        if self.batches.ledger.finish(batch, decision)
            && let Some(prepared) = self.batches.prepared.take()
            && decision != BatchDecision::Abort
        {
            self.evicting_after(|machine| {
                machine.with_limits(UNLIMITED, |machine| machine.run_prepared(&prepared));
            });
            self.remember_anchored(&prepared);
        }
        self.batches.ledger.vote(batch)
    }

    /// Runs the writes with the clock, the versions and the limit of their overlay, so that they do what the replies say.
    fn run_prepared(&mut self, prepared: &PreparedBatch) {
        let body = &prepared.prepare.body;
        let outer = (self.log_time_ms, self.wall_offset_ms, self.budget.entry_work);
        let last_version = std::mem::replace(&mut self.version, prepared.settled_version);
        if !is_disabled(Safeguard::PreparedTime) {
            (self.log_time_ms, self.wall_offset_ms) = (body.log_time_ms, body.wall_offset_ms);
        }
        self.budget.shard_collection_bytes_max = Some(prepared.collection_bytes_max);
        self.batches.is_committing = !is_disabled(Safeguard::FinishNeverRefuses);
        for request in body.requests.iter().filter(|request| !request.writes.is_empty()) {
            self.feed_group();
            for write in &request.writes {
                self.version = write.version.max(self.version + 1);
                let longer = longer_lock(&write.command, prepared.guessed_ms);
                self.execute(longer.as_ref().unwrap_or(&write.command), self.version);
            }
        }
        self.batches.is_committing = false;
        self.budget.shard_collection_bytes_max = None;
        self.version = self.version.max(last_version);
        (self.log_time_ms, self.wall_offset_ms, self.budget.entry_work) = outer;
    }
}
