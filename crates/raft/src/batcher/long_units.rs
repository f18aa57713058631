//! The caller's side of units that are too large for one entry, or exceed the budgets of an ordinary one
//! (docs/adr/0015-large-requests.md).
//!
//! Later units pass such a unit. That keeps the order of a pipeline: its steps for a shard are one write, and the next
//! is sent after the reply. Only the updates of a follower cluster are ordered and queued together.

use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::heavy;
use raftcache_base::trace;
use raftcache_core::codec::log_record::{encode_batch, write_bytes};
use raftcache_core::codec::part_record::{ShardEntry, needs_parts};
use raftcache_core::types::limits::{BATCH_WRITES_MAX, FRAME_BYTES_MAX};
use raftcache_core::types::{
    Batch, Command, Error, Level, Outcome, Postponed, Reason, Refusal, Reply, Resource, Write,
    positions,
};
use tokio::time::timeout_at;

use super::{BatchQueue, UnitResult};

/// Above every unit that levels 1 and 2 allow.
const UNPARTED_BYTES_MAX: usize = FRAME_BYTES_MAX / 2;

/// How a unit is logged. Only `Shared` units share an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EntryForm {
    Shared,
    /// An ordinary entry. The caller has reserved the assembly, which the results of its scripts may use.
    Reserved,
    Long,
    /// A long entry that has added so many logical bytes to a copy of its keys.
    Measured {
        growth: u64,
    },
    /// A tick that waits until the shard has quota for so many more logical bytes.
    Quota {
        growth: u64,
    },
    /// The caller has logged the commands as parts with this checksum.
    Run {
        checksum: u64,
        /// `Machine::growth` of the unit, which may take too long for the batcher.
        growth: u64,
    },
}

impl EntryForm {
    /// A shard has one such unit at a time, so the bounds of the queue do not apply to it.
    pub(super) fn has_assembly(self) -> bool {
        matches!(self, EntryForm::Reserved | EntryForm::Run { .. })
    }

    pub(super) fn is_long(self) -> bool {
        matches!(self, EntryForm::Long | EntryForm::Measured { .. } | EntryForm::Run { .. })
    }

    pub(super) fn encode(self, batch: &Batch) -> bytes::Bytes {
        match self {
            EntryForm::Shared | EntryForm::Reserved | EntryForm::Quota { .. } => {
                encode_batch(batch)
            }
            EntryForm::Long | EntryForm::Measured { .. } => {
                ShardEntry::Long(batch.clone()).encode()
            }
            EntryForm::Run { checksum, .. } => ShardEntry::run_of(batch, checksum).encode(),
        }
    }
}

pub(super) fn needs_long(reply: &Reply) -> bool {
    matches!(reply, Reply::Refused(Refusal::NeedsLong))
}

impl BatchQueue {
    /// Whether a unit of this size must go through `write_reserved`.
    #[inline]
    pub(super) fn needs_assembly(&self, writes: &[Write], bytes: usize, positions: usize) -> bool {
        needs_parts(bytes, positions)
            || matches!(writes, [Write { command: Command::Replicate(_), .. }, ..])
                && self.parts.is_reserved()
    }

    /// Enqueues writes with the shard's assembly reserved. Logs a large unit in parts, unless its scripts must run first.
    pub(crate) fn write_reserved(
        &self,
        writes: Vec<Write>,
        has_scripts: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, UnitResult> {
        Box::pin(async move {
            if writes.len() > BATCH_WRITES_MAX {
                return Err(Error::exhausted(Resource::ShardWrites, BATCH_WRITES_MAX));
            }
            let late = |_| Error::from(Reason::DeadlineBeforePropose);
            let _reserved = timeout_at(deadline, self.parts.reserve()).await.map_err(late)??;
            let limits = timeout_at(deadline, self.parts.limits()).await.map_err(late)?;
            let bytes: usize = writes.iter().map(write_bytes).sum();
            let count = positions(&writes);
            match limits {
                None if bytes > UNPARTED_BYTES_MAX || count > BATCH_WRITES_MAX => {
                    let detail = format!("a request of this size needs {}", Level::LARGE_REQUESTS);
                    Err(Reason::UpgradeWaits { detail }.into())
                }
                Some(limits) if !has_scripts && needs_parts(bytes, count) => {
                    let written = timeout_at(deadline, self.parts.write(writes, bytes, limits));
                    let (writes, parts) = written.await.map_err(late)??;
                    let growth =
                        timeout_at(deadline, self.parts.growth(&writes)).await.map_err(late)?;
                    let form = EntryForm::Run { checksum: parts.checksum, growth };
                    self.enqueue_long(writes, form, deadline).await
                }
                _ => self.enqueue(writes, has_scripts, EntryForm::Reserved, deadline).await,
            }
        })
    }

    /// Enqueues the writes of a long entry, after the work that needs no lock.
    async fn enqueue_long(
        &self,
        writes: Vec<Write>,
        form: EntryForm,
        deadline: Instant,
    ) -> UnitResult {
        let measured = timeout_at(deadline, self.parts.measure_growth(&writes)).await;
        let form = match (form, measured.map_err(|_| Reason::DeadlineBeforePropose)?) {
            (_, None) => form,
            (EntryForm::Run { checksum, growth }, Some(measured)) => {
                EntryForm::Run { checksum, growth: growth.max(measured) }
            }
            (_, Some(growth)) => EntryForm::Measured { growth },
        };
        let prebuilt = timeout_at(deadline, self.parts.prebuild(&writes)).await;
        let prebuilt = prebuilt.map_err(|_| Reason::DeadlineBeforePropose)?;
        let result = self.enqueue(writes, false, form, deadline).await;
        heavy::run_if(prebuilt.is_some(), move || drop(prebuilt)).await;
        result
    }

    /// Proposes the writes that got `NeedsLong` again, one after the other, and replaces their replies. `writes` are
    /// those of the log, so scripts are left to `ShardGroup::write_with_scripts`.
    pub(super) fn write_long(
        &self,
        writes: Vec<Write>,
        mut replies: Vec<Reply>,
        deadline: Instant,
    ) -> BoxFuture<'_, UnitResult> {
        Box::pin(async move {
            let has_others = writes.len() > 1;
            for (at, write) in writes.into_iter().enumerate() {
                if !needs_long(&replies[at]) || matches!(write.command, Command::ScriptResult(_)) {
                    continue;
                }
                let again = self.enqueue_long(vec![write], EntryForm::Long, deadline);
                replies[at] = match trace::at_positions(&[at], again).await {
                    Ok(mut again) => again.pop().expect("one reply for each write"),
                    // The others were applied, so the unit must not be rejected as a whole (INV-5).
                    Err(error) if has_others && error.outcome() == Outcome::Rejected => {
                        Reply::Refused(Refusal::Postponed(Postponed::Unspecified))
                    }
                    Err(error) => return Err(error),
                };
            }
            Ok(replies)
        })
    }
}
