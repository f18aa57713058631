//! Lets cross-shard batches and a shard's own requests take turns.
//!
//! Writes to locked slots are parked, and follow `Finish` in its entry. The next hold waits for the requests that the
//! last batch delayed, but not for newer ones. So neither side starves.
//!
//! Nothing waits here for an overdue batch. Apply refuses the writes to its slots, and holds are granted beside it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::shard::machine::Machine;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::batch_commit::CommitId;
use raftcache_core::types::commands::CommitRecord;
use raftcache_core::types::{Command, Error, Resource, Write};

use super::inbox::{MESSAGES_MAX, WaitingHold};
use super::limit::{Decision, LimitGate};
use super::{EntryForm, QueuedUnit};
use crate::cross_shard::Response;
use crate::cross_shard::link::{BatchLink, LOCK_WAIT_MAX, LockedCommit};
use crate::safeguards::RaftSafeguards as _;

/// A repeated `Hold` of so many recent batches is refused.
const HELD_BATCHES_MAX: usize = 16;

pub(super) struct Turns {
    pub(super) link: Arc<BatchLink>,
    /// While this is false and no batch is prepared, the batcher skips this module.
    pub(super) is_active: bool,
    /// Units that wait for `Finish`. They still count as queued.
    parked: VecDeque<QueuedUnit>,
    holds: VecDeque<WaitingHold>,
    held_batches: VecDeque<CommitId>,
    /// The `Prepare` in flight, and how long its coordinator may be silent.
    preparing: Option<(CommitId, Duration)>,
    /// When the last hold or lock ended.
    released_at: Instant,
}

pub(super) fn record_of(unit: &QueuedUnit) -> Option<&CommitRecord> {
    match &unit.writes[..] {
        [Write { command: Command::CrossShard(record), .. }] => Some(&**record),
        _ => None,
    }
}

impl Turns {
    pub(super) fn new(link: Arc<BatchLink>) -> Self {
        Turns {
            link,
            is_active: false,
            parked: VecDeque::new(),
            holds: VecDeque::new(),
            held_batches: VecDeque::new(),
            preparing: None,
            released_at: now(),
        }
    }

    pub(super) fn add_hold(&mut self, hold: WaitingHold) {
        self.is_active = true;
        self.holds.retain(|hold| !hold.responder.is_closed());
        match self.holds.len() < MESSAGES_MAX {
            true => self.holds.push_back(hold),
            false => {
                hold.responder.respond(Err(Error::exhausted(Resource::ShardWrites, MESSAGES_MAX)))
            }
        }
    }

    pub(super) fn has_holds(&self) -> bool {
        !self.holds.is_empty()
    }

    /// Logical bytes that the batch of the next hold is expected to add.
    pub(super) fn next_growth(&self) -> u64 {
        self.holds.front().map_or(0, |hold| hold.request.growth)
    }

    /// A second hold of a batch would have an empty overlay and another stamp, perhaps at the same index.
    pub(super) fn next_hold(&mut self) -> Option<WaitingHold> {
        let hold = self.holds.pop_front()?;
        if self.held_batches.contains(&hold.request.batch) {
            hold.responder.respond(Ok(Response::Lapsed));
            return None;
        }
        self.refuse_further_holds(hold.request.batch);
        Some(hold)
    }

    pub(super) fn refuse_further_holds(&mut self, batch: CommitId) {
        self.held_batches.truncate(HELD_BATCHES_MAX - 1);
        self.held_batches.push_front(batch);
    }

    pub(super) fn on_released(&mut self, gate: &mut LimitGate) {
        self.released_at = now();
        gate.excuse_delay();
    }

    pub(super) fn on_preparing(&mut self, batch: CommitId, lapse: Duration) {
        (self.preparing, self.is_active) = (Some((batch, lapse)), true);
    }

    /// The replica does not lead. The caller refuses the backlog.
    pub(super) fn stand_by(&mut self, backlog: &mut VecDeque<QueuedUnit>, error: &Error) {
        self.unpark(backlog);
        self.holds.drain(..).for_each(|hold| hold.responder.respond(Err(error.clone())));
        self.link.locked.send_replace(Vec::new());
        (self.preparing, self.is_active) = (None, false);
    }

    /// Leaves in the backlog what may be proposed now. False while the locks of a `Prepare` in flight are unknown.
    pub(super) fn arrange(
        &mut self,
        machine: &Machine,
        backlog: &mut VecDeque<QueuedUnit>,
        gate: &mut LimitGate,
        in_flight: usize,
    ) -> bool {
        if self.preparing.is_some() && in_flight > 0 {
            return false;
        }
        self.publish_locks(machine, gate);
        let mut is_finishing = false;
        for prepare in machine.all_prepared() {
            // The newest batch decides: the others were overdue before its hold.
            is_finishing = false;
            for unit in backlog.iter_mut() {
                if matches!(record_of(unit), Some(CommitRecord::Finish { batch, .. }) if *batch == prepare.batch)
                {
                    is_finishing = !prepare.body.has_swap();
                    if prepare.body.is_long {
                        unit.form = EntryForm::Long;
                    }
                }
            }
        }
        let waits = self.link.waits_until(machine).is_some();
        if (is_finishing || !waits) && !self.parked.is_empty() {
            self.unpark(backlog);
            gate.excuse_delay();
        }
        if waits {
            // A script may use any slot, and runs before the other writes of its entry.
            let (parked, free): (VecDeque<_>, VecDeque<_>) = backlog.drain(..).partition(|unit| {
                let is_locked = |write: &Write| machine.locks_write(&write.command);
                unit.has_scripts || !is_finishing && unit.writes.iter().any(is_locked)
            });
            self.parked.extend(parked);
            *backlog = free;
        }
        true
    }

    fn publish_locks(&mut self, machine: &Machine, gate: &mut LimitGate) {
        let (proposed, is_committing) = (self.preparing.take(), machine.committing().is_some());
        let phases = || machine.all_prepared().map(|prepare| (prepare.batch, is_committing));
        if self.link.locked.borrow().iter().map(LockedCommit::phase).eq(phases()) {
            return;
        }
        let since = now();
        self.link.locked.send_modify(|locked| {
            locked.retain(|one| phases().any(|phase| phase == one.phase()));
            for prepare in machine.all_prepared().skip(locked.len()) {
                // The batch of an earlier leader is recovered at once.
                let own = proposed.filter(|(batch, _)| *batch == prepare.batch);
                locked.push(LockedCommit {
                    prepare: Arc::clone(prepare),
                    since,
                    silent: Vec::new(),
                    recover_at: since + own.map_or(Duration::ZERO, |(_, lapse)| lapse),
                    is_committing,
                });
            }
        });
        self.on_released(gate);
    }

    /// Returns the parked units to the backlog, behind its records and before newer units.
    fn unpark(&mut self, backlog: &mut VecDeque<QueuedUnit>) {
        let mut newer = backlog.split_off(backlog.iter().map_while(record_of).count());
        backlog.append(&mut self.parked);
        backlog.append(&mut newer);
    }

    /// Chooses between the next hold and `usual`, the decision for the arranged backlog.
    pub(super) fn choose(
        &mut self,
        usual: Decision,
        machine: &Machine,
        backlog: &VecDeque<QueuedUnit>,
        in_flight: usize,
    ) -> Decision {
        self.holds.retain(|hold| !hold.responder.is_closed());
        self.is_active = machine.prepared().is_some() || self.has_holds();
        let ignores_lock = self.has_holds() && is_disabled(Safeguard::NoHoldWhilePrepared);
        if machine.prepared().is_some() && !ignores_lock {
            if let Some(until) = self.link.waits_until(machine) {
                return at_most_until(usual, until);
            }
            if !machine.may_prepare() {
                self.holds.drain(..).for_each(|hold| hold.responder.respond(Ok(Response::Blocked)));
            }
            // The lock may have become overdue since `arrange`.
            if !self.parked.is_empty() {
                return at_most_until(usual, now());
            }
        }
        if !self.has_holds() {
            return usual;
        }
        let is_fair = !is_disabled(Safeguard::WaitersFirst);
        let readers_until = self.released_at + LOCK_WAIT_MAX;
        let has_waited = |unit: &QueuedUnit| is_fair && unit.queued_at <= self.released_at;
        match usual {
            Decision::Resize(_) => usual,
            Decision::Propose(units) if backlog.iter().take(units).any(has_waited) => usual,
            _ if is_fair && self.link.has_readers() && now() < readers_until => {
                at_most_until(usual, readers_until)
            }
            _ if in_flight > 0 => Decision::Wait,
            _ => Decision::Hold,
        }
    }
}

fn at_most_until(decision: Decision, until: Instant) -> Decision {
    match decision {
        Decision::Wait => Decision::WaitUntil(until),
        Decision::WaitUntil(other) => Decision::WaitUntil(other.min(until)),
        other => other,
    }
}
