//! When the ages of requests may be lowered (`Machine::limit_retry_ages`): only while the machine shows exactly the
//! state that the next entry meets (INV-6).

use std::collections::VecDeque;

use raftcache_core::shard::machine::Machine;
use raftcache_core::types::Write;

use super::limit::Decision;
use super::{Batcher, QueuedUnit};

/// Holds back writes whose age may have to be lowered until every entry before them is applied. `replays` is the
/// applied index while entries of earlier terms are still to be applied.
pub(super) fn wait_if_needed(
    decision: Decision,
    machine: &Machine,
    backlog: &VecDeque<QueuedUnit>,
    in_flight: usize,
    replays: Option<u64>,
) -> Decision {
    let Decision::Propose(units) = decision else { return decision };
    let wait = match replays {
        Some(applied) => Decision::WaitForApply(applied),
        None if in_flight > 0 => Decision::Wait,
        None => return decision,
    };
    let writes = backlog.iter().take(units).flat_map(|unit| &unit.writes);
    if machine.has_retry_ages_to_limit(writes) { wait } else { decision }
}

impl Batcher {
    /// Lowers ages where that is safe. Otherwise they stay, and apply may refuse the request.
    pub(super) fn limit_retry_ages(&self, term: u64, writes: &mut [Write]) {
        if self.in_flight.is_empty() {
            self.replica.with_applied(|machine, applied_term, _| {
                if applied_term == term {
                    machine.limit_retry_ages(writes);
                }
            });
        }
    }
}

#[cfg(test)]
mod tests;
