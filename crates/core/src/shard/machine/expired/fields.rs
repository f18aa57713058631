//! Reaps expired hash fields, and decides which reads wait for a tick (docs/adr/0007-eviction-and-expiry.md).
//!
//! Commands hide an expired field by log time, so no reply depends on when it is reaped (INV-4).
//!
//! Reaping is a write with a version, so watchers, migrations and followers need no rule of their own.

use crate::collection::{Collection, CollectionRef, Form, Large};
use crate::redis::call::TimeUse;
use crate::redis::cause::Cause;
use crate::redis::command_table::call_row;
use crate::shard::keyspace::EntryId;
use crate::shard::machine::{Due, Machine};
use crate::types::limits::WORK_LOOKUP_BYTES;
use crate::types::slot::slot_of;
use crate::types::{Call, CallEffect, Command, Write};

/// The work that any log entry spends on expired fields, and that a tick adds. Rules of level 3.
const ENTRY_WORK_BYTES: usize = 8 * 1024;
const TICK_WORK_BYTES: usize = 256 * 1024;
/// The work of one change of a hash. Its patch must fit into the change feed.
const CHANGE_WORK_BYTES: usize = 128 * 1024;
/// Keys of locked or leaving slots that one search passes over.
const FROZEN_KEYS_MAX: usize = 64;

fn work_of_field(field: &[u8]) -> usize {
    WORK_LOOKUP_BYTES + field.len()
}

/// The work that a command adds to its entry's, so that fields are reaped as fast as they get deadlines.
fn reaping_work(command: &Command) -> usize {
    match command {
        Command::Tick => TICK_WORK_BYTES,
        Command::ScriptResult(result) => result.writes.iter().map(reaping_work).sum(),
        Command::CrossShard(record) => record
            .body()
            .map_or(0, |body| body.writes().map(|write| reaping_work(&write.command)).sum()),
        _ => {
            let calls = command.calls().filter(|call| call.effect == CallEffect::Expires);
            calls.flat_map(|call| &call.args).map(|arg| work_of_field(arg)).sum()
        }
    }
}

impl Machine {
    /// Hash fields reaped since this replica started; not replicated.
    pub fn expired_fields(&self) -> u64 {
        self.expired_fields
    }

    /// Whether expired fields wait to be reaped. A follower leaves that to its source.
    #[inline]
    pub fn has_fields_to_reap(&self) -> bool {
        self.deadlines.hashes().first_ms() <= self.log_time_ms && !self.is_follower()
    }

    /// Reaping takes versions. So it runs behind the entry's scripts or `Prepare`, which were computed without it.
    #[cold]
    pub(in crate::shard::machine) fn reap_fields(&mut self, writes: &[Write]) {
        let added: usize = writes.iter().map(|write| reaping_work(&write.command)).sum();
        let mut work_left = ENTRY_WORK_BYTES + added;
        self.if_recording(|recorder| recorder.begin_group(false));
        self.feed_cause(Cause::HEXPIRED);
        while work_left > 0
            && let Some(id) = self.hash_to_reap(self.log_time_ms)
        {
            let work = self.reap_hash(id, work_left.min(CHANGE_WORK_BYTES));
            work_left = work_left.saturating_sub(work.max(WORK_LOOKUP_BYTES));
        }
    }

    /// Whether more fields have expired at `log_time_ms` than an entry with these writes reaps. An estimate: it takes the
    /// name of a field for as much work as its look-up.
    pub(super) fn has_field_backlog<'a>(
        &self,
        log_time_ms: u64,
        writes: impl Iterator<Item = &'a Write>,
    ) -> bool {
        if self.hash_to_reap(log_time_ms).is_none() {
            return false;
        }
        let added: usize = writes.map(|write| reaping_work(&write.command)).sum();
        let fields_max = (ENTRY_WORK_BYTES + added) / (2 * WORK_LOOKUP_BYTES);
        let mut fields = 0;
        self.deadlines.hashes().with_expired(log_time_ms).any(|id| {
            let deadlines = self.keyspace.get(id).field_deadlines();
            fields += deadlines.map_or(0, |of| of.expired_len(log_time_ms)).max(1);
            fields > fields_max
        })
    }

    /// The next hash whose expired fields an entry at `log_time_ms` would reap, outside a follower.
    pub(in crate::shard::machine) fn hash_to_reap(&self, log_time_ms: u64) -> Option<EntryId> {
        self.first_unfrozen(self.deadlines.hashes().with_expired(log_time_ms))
    }

    pub(super) fn first_unfrozen(&self, ids: impl Iterator<Item = EntryId>) -> Option<EntryId> {
        ids.take(FROZEN_KEYS_MAX).find(|id| {
            let slot = slot_of(self.keyspace.get(*id).key());
            self.ownership.owned().contains(slot) && !self.is_locked(slot)
        })
    }

    /// Returns the work, which the last field may take beyond `work_max`.
    fn reap_hash(&mut self, id: EntryId, work_max: usize) -> usize {
        let (seed, now_ms) = (self.keyspace.seed(), self.log_time_ms);
        if !self.keyspace.get(id).is_alive(now_ms) {
            self.remove_expired(id);
            return 0;
        }
        let (version, mut work, mut removed) = (self.extra_version(), 0, 0);
        self.change_unused_tree(id, |tree| {
            let mut value = Collection::from_form(Form::Large(tree), seed);
            // A live hash keeps a field, even if an imported side tree contradicts itself.
            let mut others = 1..value.view().len();
            removed = value.remove_expired_fields(now_ms, |field| {
                let may_remove = work < work_max && others.next().is_some();
                work += if may_remove { work_of_field(field) } else { 0 };
                may_remove
            });
            let Form::Large(tree) = value.into_form() else {
                unreachable!("a large collection stays large")
            };
            (tree, version)
        });
        self.expired_fields += removed as u64;
        work
    }

    /// Asks for a tick if a read of this value would differ by the leader's clock.
    #[inline]
    pub(in crate::shard::machine) fn check_inner_times(
        &self,
        tree: Option<&Large>,
        call: Option<&Call>,
        leader_now_ms: u64,
    ) -> Result<(), Due> {
        match tree
            .map(Large::view)
            .filter(|value| !value.side().is_empty() && leader_now_ms > self.log_time_ms)
        {
            Some(value) => {
                self.inner_due_ms(value, call, leader_now_ms).map_or(Ok(()), |ms| Err(Due(ms)))
            }
            None => Ok(()),
        }
    }

    #[inline(never)]
    fn inner_due_ms(
        &self,
        value: CollectionRef<'_>,
        call: Option<&Call>,
        leader_now_ms: u64,
    ) -> Option<u64> {
        let time_use = call.and_then(|call| call_row(call.id)).map(|row| row.time_use);
        let deadlines = value.field_deadlines()?;
        let is_due = |at_ms: &u64| (self.log_time_ms + 1..=leader_now_ms).contains(at_ms);
        let first_ms = deadlines.first_after(self.log_time_ms).filter(is_due)?;
        match call.filter(|_| time_use != Some(TimeUse::AllFields)) {
            Some(call) => call.args.iter().filter_map(|arg| deadlines.of(arg)).filter(is_due).max(),
            None => Some(first_ms),
        }
    }
}
