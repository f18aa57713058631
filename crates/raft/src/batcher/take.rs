//! Takes units off the backlog: into one entry, or to refuse them.

use std::sync::atomic::Ordering;

use raftcache_base::runtime::clock::now;
use raftcache_core::types::limits::BATCH_WORK_BYTES_MAX;
use raftcache_core::types::{Command, Error, Write};

use super::turns::record_of;
use super::{Batcher, Callers, EntryForm, QueuedUnit, is_tick};
use crate::replica::lost_in_stall;

/// The units of one entry.
pub(super) struct Taken {
    pub(super) writes: Vec<Write>,
    pub(super) bytes: usize,
    pub(super) callers: Callers,
    pub(super) has_scripts: bool,
    pub(super) form: EntryForm,
}

impl Batcher {
    /// Takes at most so many units off the backlog, until the entry is full, skipping those whose caller left and
    /// refusing those that waited too long.
    pub(super) fn take_batch(&mut self, mut allowed: usize) -> Taken {
        let (mut taken, mut bytes, mut callers) = (0, 0, Callers::default());
        let (mut has_scripts, mut form) = (false, EntryForm::Shared);
        let mut own_positions = 0;
        let max = self.replica.settings();
        let mut units_left = self.units_within_work();
        let units = units_left.min(allowed).min(max.batch_operations_max);
        let mut writes = Vec::with_capacity(units);
        callers.waiting.reserve(units);
        let at = now();
        while let Some(next) = self.backlog.front().filter(|_| allowed > 0) {
            let wide = taken + next.positions > max.batch_operations_max;
            let large = bytes + next.bytes > max.batch_size_max || units_left == 0;
            if !writes.is_empty() && (wide || large) {
                break;
            }
            let Some(next) = self.backlog.pop_front() else { break };
            (units_left, allowed) = (units_left.saturating_sub(1), allowed - 1);
            self.queued.fetch_sub(next.positions, Ordering::Relaxed);
            self.queued_bytes.fetch_sub(next.bytes, Ordering::Relaxed);
            let is_own =
                is_tick(&next.writes) || record_of(&next).is_some() || confirms_pops(&next.writes);
            let verdict = match is_own || next.form.has_assembly() {
                true => Ok(()),
                false => {
                    self.delay.take(self.gate.delayed_since(next.queued_at), at, next.positions)
                }
            };
            match verdict {
                Ok(()) if next.claim.send() => {
                    callers.waiting.push((next.writes.len(), next.reply));
                    if next.has_scripts {
                        has_scripts = true;
                        let deadlines = [callers.scripts_deadline, next.deadline];
                        callers.scripts_deadline = deadlines.into_iter().flatten().min();
                    }
                    form = next.form;
                    taken += next.positions;
                    own_positions += if is_own { next.positions } else { 0 };
                    writes.extend(next.writes);
                    bytes += next.bytes;
                    self.gate.on_taken(next.growth);
                }
                // Its caller gave it up.
                Ok(()) => {}
                Err(error) => refuse(next, error),
            }
        }
        self.metrics.logged_writes.inc_by((taken - own_positions) as u64);
        if self.refused_at_capacity.swap(false, Ordering::Relaxed) {
            self.delay.refused();
        }
        if self.backlog.is_empty() && self.rx.is_empty() {
            self.delay.emptied();
        }
        self.capacity.store(self.delay.capacity(), Ordering::Relaxed);
        Taken { writes, bytes, callers, has_scripts, form }
    }

    /// Refuses all queued units unless this replica leads. Entries in flight may never complete, and the units behind
    /// them were not proposed.
    pub(super) fn refuse_unless_leading(&mut self) {
        if self.replica.is_leader() {
            return;
        }
        if self.replica.is_stalled() {
            // Only the callers leave. Limits and scripts must still know of the entries.
            self.callers.iter_mut().for_each(|callers| callers.release(&lost_in_stall()));
        }
        while let Ok(next) = self.rx.try_recv() {
            self.backlog.push_back(next);
        }
        let error = match self.replica.has_lost_quorum() {
            true => self.replica.no_quorum(),
            false => self.replica.not_leader(),
        };
        self.refuse_all(&error);
    }

    /// Refuses the backlog, none of which was proposed.
    pub(super) fn refuse_all(&mut self, error: &Error) {
        self.turns.stand_by(&mut self.backlog, error);
        for next in self.backlog.drain(..) {
            self.queued.fetch_sub(next.positions, Ordering::Relaxed);
            self.queued_bytes.fetch_sub(next.bytes, Ordering::Relaxed);
            refuse(next, error.clone());
        }
        self.delay.emptied();
        self.capacity.store(self.delay.capacity(), Ordering::Relaxed);
    }

    /// How many units of the backlog may share an entry, by their forms and the work of applying it.
    fn units_within_work(&self) -> usize {
        let shared = self.backlog.iter().take_while(|unit| unit.form == EntryForm::Shared);
        let units = shared.map(|unit| &unit.writes[..]);
        self.replica.with_machine(|machine| machine.units_within(units, BATCH_WORK_BYTES_MAX))
    }
}

/// A confirmation is not shed: it makes room for further pops.
fn confirms_pops(writes: &[Write]) -> bool {
    matches!(writes, [Write { command: Command::ConfirmPops(_), .. }])
}

/// Rejects a unit that was not proposed, unless its caller gave it up.
fn refuse(unit: QueuedUnit, error: Error) {
    if unit.claim.give_up() {
        // The caller may be gone.
        drop(unit.reply.send(Err(error)));
    }
}
