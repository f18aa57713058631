//! `Prepare`, `Inquire` and `Finish`: a shard's part in a cross-shard batch (INV-9, docs/adr/0019-cross-shard.md).

use std::sync::Arc;

use crate::shard::batch_state::{PreparedCommit, SwapProgress};
use crate::shard::machine::Machine;
use crate::shard::machine::long::requests::UNLIMITED;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::batch_commit::{CommitDecision, CommitId, CommitVote, NoCause};
use crate::types::commands::{CommitRecord, Prepare, PrepareBody, PreparedWrite};
use crate::types::slot::slot_of;
use crate::types::{Command, Lock, Renew, Reply, ShardId};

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
        record: &CommitRecord,
        index: Option<u64>,
    ) -> Reply {
        Reply::Vote(Box::new(match record {
            CommitRecord::Prepare(prepare) => self.prepare_batch(prepare, index),
            CommitRecord::Inquire { batch, lost } => {
                self.batches.ledger.record_losses(*batch, lost);
                self.vote_on(*batch)
            }
            CommitRecord::Finish { batch, decision } => self.finish_batch(*batch, *decision),
        }))
    }

    /// The vote without a log entry. Only `Committed` is final.
    pub fn vote_on(&self, batch: CommitId) -> CommitVote {
        match self.committing() == Some(batch) {
            true => CommitVote::Committing,
            false => self.batches.ledger.vote(batch),
        }
    }

    /// The answer to an `Inquire`, if it needs no log entry.
    pub fn unlogged_vote(&self, batch: CommitId, lost: &[ShardId]) -> Option<CommitVote> {
        self.batches.ledger.unlogged_vote(batch, lost).filter(|_| self.committing() != Some(batch))
    }

    /// The batch that is committed, and needs further `Finish` records to run all its writes.
    pub fn committing(&self) -> Option<CommitId> {
        let prepared = self.batches.prepared.first()?;
        prepared.progress.map(|_| prepared.prepare.batch)
    }

    fn prepare_batch(&mut self, prepare: &Arc<Prepare>, index: Option<u64>) -> CommitVote {
        let Prepare { batch, participants, body, .. } = &**prepare;
        let objection = match self.committing() {
            Some(own) if own == *batch => return CommitVote::Committing,
            Some(_) => Some(NoCause::OtherBatch),
            None if self.prepared().is_some() && !self.fits_beside(body) => {
                Some(NoCause::OtherBatch)
            }
            None => self.objection(body, index),
        };
        if let Err(vote) =
            self.batches.ledger.prepare(*batch, participants, &body.beside, objection)
        {
            return vote;
        }
        let bytes_max = self.collection_bytes_max();
        self.batches.prepared.push(PreparedCommit::new(
            Arc::clone(prepare),
            self.version,
            bytes_max,
        ));
        self.version = self.version.max(body.last_version);
        // An abort undoes neither: the clock may skip times, and the leader lowers an unused limit.
        if self.level.has_extended_prepares() {
            if body.script_time_us > 0 {
                self.script_clock.advance(body.script_time_us);
            }
            self.raise_limits(body.credit);
        }
        match participants.len() {
            0 | 1 => self.finish_batch(*batch, CommitDecision::Commit { witness: None }),
            _ => self.batches.ledger.vote(*batch),
        }
    }

    /// Whether the batch and the prepared ones can finish in any order.
    fn fits_beside(&self, body: &PrepareBody) -> bool {
        let meets_lock =
            self.locks_any(&body.slots) || body.replies().any(|reply| self.is_locked(reply.anchor));
        self.may_prepare()
            && !body.has_swap()
            && (!meets_lock || is_disabled(Safeguard::DisjointLocks))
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
                Command::SwapDatabases(_) => true,
                _ => {
                    command.key().is_some()
                        && command.keys().all(|key| body.slots.contains(slot_of(key)))
                }
            };
            is_covered
                && self.has_base_of(command)
                && (self.version + 1..=body.last_version).contains(version)
                && self.check_writable(std::slice::from_ref(command)).is_ok()
        };
        let owned = self.ownership.owned();
        owned.contains_all(&body.slots)
            && body.replies().all(|reply| owned.contains(reply.anchor))
            && body.last_version.saturating_sub(self.version) <= RESERVED_VERSIONS_MAX
            && body.writes().all(is_valid)
    }

    fn finish_batch(&mut self, batch: CommitId, decision: CommitDecision) -> CommitVote {
        if (self.committing() == Some(batch) || self.batches.ledger.finish(batch, decision))
            && let Some(mut prepared) = self.batches.take(batch)
            && (decision != CommitDecision::Abort || prepared.progress.is_some())
        {
            let writes = prepared.prepare.body.writes().map(|write| &write.command);
            let stored = self.spared_key(writes).cloned();
            let finished = self.evicting_others_after(stored.as_deref(), |machine| {
                prepared.progress =
                    machine.with_limits(UNLIMITED, |machine| machine.run_prepared(&prepared));
                if prepared.progress.is_none() {
                    return Some(prepared);
                }
                // Before the eviction, which must spare the locked keys.
                machine.batches.prepared.push(prepared);
                None
            });
            if let Some(prepared) = finished {
                self.remember_anchored(&prepared);
            }
        }
        self.vote_on(batch)
    }

    /// Runs the writes with the clock, the versions and the limit of their overlay, so that they do what the replies say.
    /// Returns where to continue, if a swap is unfinished. The writes behind a swap get later versions than its keys.
    fn run_prepared(&mut self, prepared: &PreparedCommit) -> Option<SwapProgress> {
        let body = &prepared.prepare.body;
        let outer = (self.log_time_ms, self.wall_offset_ms, self.budget.entry_work);
        let last_version = self.version;
        if !is_disabled(Safeguard::PreparedTime) {
            (self.log_time_ms, self.wall_offset_ms) = (body.log_time_ms, body.wall_offset_ms);
        }
        self.budget.shard_collection_bytes_max = Some(prepared.collection_bytes_max);
        self.batches.is_committing = !is_disabled(Safeguard::FinishNeverRefuses);
        let progress = match prepared.progress {
            Some(progress) => self
                .continue_swap(prepared)
                .or_else(|| self.run_until_swap(prepared, progress.write + 1, last_version)),
            None => {
                self.version = prepared.settled_version;
                self.run_until_swap(prepared, 0, last_version)
            }
        };
        self.batches.is_committing = false;
        self.budget.shard_collection_bytes_max = None;
        self.version = self.version.max(last_version);
        (self.log_time_ms, self.wall_offset_ms, self.budget.entry_work) = outer;
        progress
    }

    /// Runs the writes from index `first` on, and returns the start of the next swap.
    fn run_until_swap(
        &mut self,
        prepared: &PreparedCommit,
        first: usize,
        last_version: u64,
    ) -> Option<SwapProgress> {
        let requests = prepared.prepare.body.requests.iter();
        let writes = requests.flat_map(|request| request.writes.iter().enumerate());
        for (at, (in_request, write)) in writes.enumerate().skip(first) {
            if in_request == 0 || at == first {
                self.feed_group();
            }
            if let Command::SwapDatabases(swap) = write.command {
                // INV-4: an abandoned pop must not be put back among the other database's keys.
                for database in swap.databases() {
                    self.popped.remove_slots(&prepared.locked, Some(database));
                }
                let began_version = self.version.max(last_version);
                return Some(SwapProgress { write: at, position: 0, began_version });
            }
            self.version = write.version.max(self.version + 1);
            let longer = longer_lock(&write.command, prepared.guessed_ms);
            self.execute(longer.as_ref().unwrap_or(&write.command), self.version);
        }
        None
    }
}
