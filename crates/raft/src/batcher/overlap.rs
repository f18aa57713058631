//! Decides when writes that arrive while entries are in flight get their own entry.

use raftcache_core::testing::mutant::{Safeguard, is_disabled};

use super::Batcher;
use crate::round_pacer::NextRound;
use crate::safeguards::RaftSafeguards as _;

impl Batcher {
    /// Clears `is_paced` once the backlog may be proposed. Returns when a new write could start an entry; after
    /// `AfterAnswer`, new writes stay in the channel.
    pub(super) async fn pace(&mut self) -> NextRound {
        // `Turns` decides for holds and records, and lets no newer write pass a hold.
        if self.turns.is_active {
            self.pacer.rule.suspend();
            self.is_paced = false;
        }
        if self.in_flight.is_empty() {
            self.is_paced = false;
            if !self.backlog.is_empty() {
                self.gather().await;
            }
            return NextRound::Now;
        }
        self.is_paced &= !self.backlog.is_empty();
        let passes_scripts = is_disabled(Safeguard::WaitingScriptStopsEntries);
        if !self.is_paced && !self.backlog.is_empty() && !passes_scripts {
            // The backlog exceeded an entry, or waits for those in flight.
            return NextRound::AfterAnswer;
        }
        let next = self.pacer.next_round(self.in_flight.len(), self.proposed_at);
        if !self.is_paced || next != NextRound::Now {
            return next;
        }
        self.gather().await;
        if passes_scripts {
            self.backlog.make_contiguous().sort_by_key(|unit| unit.has_scripts);
            self.is_paced = false;
            return next;
        }
        // A script waits for all entries in flight, so even the writes before it start no further one.
        self.is_paced = self.backlog.iter().any(|unit| unit.has_scripts);
        if self.is_paced {
            self.pacer.rule.suspend();
        }
        NextRound::AfterAnswer
    }
}
