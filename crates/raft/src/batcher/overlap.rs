//! Decides when queued writes get their entry: after the group's entries in flight, and with the node's next beat.

use raftcache_base::runtime::clock::Instant;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::limits::BATCH_WRITES_MAX;

use super::Batcher;
use crate::round_pacer::NextRound;
use crate::safeguards::RaftSafeguards as _;

/// When a new write could start an entry. After `AfterAnswer`, new writes stay in the channel.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    pub(super) next_round: NextRound,
    /// Set if the backlog waits for the node's beat: the latest end of that wait.
    pub(super) beat_due: Option<Instant>,
}

impl From<NextRound> for Pace {
    fn from(next_round: NextRound) -> Self {
        Pace { next_round, beat_due: None }
    }
}

impl Batcher {
    /// Clears `is_paced` once the backlog may be proposed.
    pub(super) async fn pace(&mut self) -> Pace {
        // `Turns` decides for holds and records, and lets no newer write pass a hold.
        if self.turns.is_active {
            self.pacer.rule.suspend();
            self.is_paced = false;
        }
        if self.in_flight.is_empty() {
            self.is_paced = false;
            let waits = if self.backlog.is_empty() { None } else { self.join_beat().await };
            return waits.unwrap_or_else(|| NextRound::Now.into());
        }
        self.is_paced &= !self.backlog.is_empty();
        let passes_scripts = is_disabled(Safeguard::WaitingScriptStopsEntries);
        if !self.is_paced && !self.backlog.is_empty() && !passes_scripts {
            // The backlog exceeded an entry, or waits for those in flight.
            return NextRound::AfterAnswer.into();
        }
        let next = self.pacer.next_round(self.in_flight.len(), self.proposed_at);
        if !self.is_paced || next != NextRound::Now {
            return next.into();
        }
        if let Some(waits) = self.join_beat().await {
            return waits;
        }
        if passes_scripts {
            self.backlog.make_contiguous().sort_by_key(|unit| unit.has_scripts);
            self.is_paced = false;
            return next.into();
        }
        // A script waits for all entries in flight, so even the writes before it start no further one.
        self.is_paced = self.backlog.iter().any(|unit| unit.has_scripts);
        if self.is_paced {
            self.pacer.rule.suspend();
        }
        NextRound::AfterAnswer.into()
    }

    /// Returns `None` when it has gathered the writes for the node's next beat. Otherwise the backlog waits for that beat.
    async fn join_beat(&mut self) -> Option<Pace> {
        // Scripts and holds take their time before they are proposed, so they would miss the beat's flush anyway.
        let is_plain = !self.turns.is_active && self.backlog.iter().all(|unit| !unit.has_scripts);
        if is_plain
            && self.replica.is_leader()
            && let Some(wait) = self.member.wait(&self.pacer)
        {
            self.is_paced = true;
            return Some(Pace { next_round: wait.next_round, beat_due: Some(wait.ends) });
        }
        self.member.gather().await;
        while self.backlog.len() < BATCH_WRITES_MAX
            && let Ok(next) = self.rx.try_recv()
        {
            self.backlog.push_back(next);
        }
        self.await_handover().await;
        None
    }
}
