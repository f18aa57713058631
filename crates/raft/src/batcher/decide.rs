//! Decides the batcher's next action.

use super::limit::Decision;
use super::{Batcher, retry_horizon, script_entry};

impl Batcher {
    /// A replica that does not lead refuses its backlog in `propose_next`.
    pub(super) fn decide(&mut self) -> Decision {
        // With a steady backlog, the batcher's loop may never wait for messages.
        while !self.inbox.is_empty()
            && let Ok(delivery) = self.inbox.try_recv()
        {
            self.receive(*delivery);
        }
        let Some(term) = self.replica.leader_term() else {
            self.gate.stand_by();
            if self.turns.is_active {
                self.turns.stand_by(&mut self.backlog, &self.replica.not_leader());
            }
            return if self.backlog.is_empty() { Decision::Wait } else { Decision::Propose(0) };
        };
        // A hold must not pass writes that have waited in the channel.
        while self.turns.has_holds()
            && let Ok(next) = self.rx.try_recv()
        {
            self.backlog.push_back(next);
        }
        self.gate.prepare_check();
        let decision = self.replica.with_applied(|machine, applied_term, applied| {
            let replays = (applied_term != term).then_some(applied);
            let in_flight = self.in_flight.len();
            let has_batches = self.turns.is_active || machine.prepared().is_some();
            if has_batches {
                if replays.is_some() {
                    return Decision::WaitForApply(applied);
                }
                if !self.turns.arrange(machine, &mut self.backlog, &mut self.gate, in_flight) {
                    return Decision::Wait;
                }
            }
            let decision = self.gate.check(machine, replays, &mut self.backlog);
            let backlog = &self.backlog;
            let decision = script_entry::wait_if_needed(decision, backlog, in_flight, replays);
            let decision =
                retry_horizon::wait_if_needed(decision, machine, backlog, in_flight, replays);
            match has_batches {
                true => self.turns.choose(decision, machine, backlog, in_flight),
                false => decision,
            }
        });
        self.reap_first(decision)
    }
}
