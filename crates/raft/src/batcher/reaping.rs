//! Proposes ticks before writes that need the room of expired keys or fields (docs/adr/0007-eviction-and-expiry.md).
//!
//! The writes wait only until they fit, and only for what had expired when they began to wait. So steady expiry cannot
//! starve them.

use raftcache_core::shard::machine::{Machine, RoomDemand};
use raftcache_core::types::{Command, Write};

use super::limit::Decision;
use super::{Batcher, QueuedUnit};

/// Ticks in an entry that writes wait for. Each reaps a bounded amount.
pub(super) const TICKS_PER_ENTRY: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Reaping {
    /// The log time at which the next writes began to wait.
    until_ms: Option<u64>,
    /// The last tick for these writes has reaped nothing.
    is_stalled: bool,
}

impl Reaping {
    pub(super) fn on_nothing_reaped(&mut self) {
        self.is_stalled = self.until_ms.is_some();
    }
}

/// The logical bytes that a unit adds, or takes off the limit.
fn room_of(unit: &QueuedUnit, machine: &Machine) -> u64 {
    match &unit.writes[..] {
        [Write { command: Command::SetLimit(limit), .. }] => {
            machine.bytes_max().saturating_sub(limit.bytes_max)
        }
        _ => unit.growth,
    }
}

impl Batcher {
    /// Replaces a decision that must wait for expired data to go.
    pub(super) fn reap_first(&mut self, decision: Decision) -> Decision {
        let units = match decision {
            Decision::Propose(units) => units,
            Decision::Hold => 0,
            Decision::WaitUntil(_) if self.gate.holds_back() => 1,
            _ if self.in_flight.is_empty() => {
                self.reaping = Reaping::default();
                return decision;
            }
            _ => return decision,
        };
        match self.wait_for_reaping(decision, units) {
            Some(instead) => instead,
            None => {
                self.reaping = Reaping::default();
                decision
            }
        }
    }

    /// `None` if nothing is to be reaped for the first `units` of the backlog, or for the next hold.
    fn wait_for_reaping(&mut self, decision: Decision, units: usize) -> Option<Decision> {
        let taken = self.backlog.iter().take(units);
        let is_for_hold = decision == Decision::Hold;
        let waits_for_quota = matches!(decision, Decision::WaitUntil(_));
        let (demand, roomless) = self.replica.with_machine(|machine| {
            machine.next_deadline_ms()?;
            let rooms = taken.clone().map(|unit| room_of(unit, machine));
            let own = if is_for_hold { self.turns.next_growth() } else { rooms.clone().sum() };
            let demand = RoomDemand {
                growth: own.saturating_add(self.gate.growth_in_flight()),
                is_decided_early: is_for_hold || taken.clone().any(|unit| unit.has_scripts),
            };
            let is_short = own > 0 && machine.may_need_reaping(demand);
            is_short.then(|| (demand, rooms.take_while(|room| *room == 0).count()))
        })?;
        let stamp = self.stamp().ok().flatten().filter(|_| !self.reaping.is_stalled)?;
        let until_ms = self.reaping.until_ms.unwrap_or(stamp.at_ms);
        let is_needed = self.replica.with_machine(|machine| match waits_for_quota {
            true => machine.has_expired(until_ms),
            false => machine.needs_reaping(demand, taken.map(|unit| &unit.writes[..]), until_ms),
        });
        if !is_needed {
            return None;
        }
        self.reaping.until_ms = Some(until_ms);
        Some(match roomless {
            1.. if !waits_for_quota => Decision::Propose(roomless),
            _ if self.in_flight.is_empty() => Decision::Reap,
            _ => Decision::Wait,
        })
    }
}
