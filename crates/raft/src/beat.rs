//! Lets the batchers of a node propose together (docs/adr/0003-batching.md).
//!
//! A *beat* is one entry of each group that has writes. Entries that are proposed in one turn of the scheduler share a
//! flush, and one message to each peer. The next beat begins when they are answered.
//!
//! The beat decides only when an entry is proposed, and every wait for it is bounded (INV-10).
//!
//! So a group without a quorum delays each other group only once. Scripts and cross-shard batches wait for no beat,
//! because they would miss its flush.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use crate::round_pacer::{NextRound, RoundPacer};
use crate::safeguards::RaftSafeguards as _;

/// Turns of the scheduler that a beat waits at most for writes that are about to be queued.
const GATHER_TURNS_MAX: usize = 4;
/// A group waits for another's entry at most so many of its own rounds, and not at all if the other's rounds are longer.
const WAIT_ROUNDS_MAX: u32 = 2;
/// Below the default of `raft.queue_delay_target`, because the wait counts as delay of the queue.
pub(crate) const WAIT_MAX: Duration = Duration::from_millis(20);
/// The newest round has one part in so many of a group's average.
const AVERAGED_ROUNDS: u32 = 4;

/// The beats of one node. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct WriteBeat(Arc<SharedBeat>);

#[derive(Debug, Default)]
struct SharedBeat {
    /// parking_lot: held for a look at the entries.
    state: Mutex<BeatState>,
    /// Counts the units that the node's groups have queued.
    queued: AtomicUsize,
    /// A beat has begun to gather, or an entry was answered.
    changed: Notify,
}

#[derive(Debug, Default)]
struct BeatState {
    /// Counts the beats that have begun to gather.
    newest: u64,
    /// Set while groups may join the newest beat.
    gathering: Option<Gathering>,
    /// Invariant: in the order of their proposals.
    in_flight: Vec<ProposedEntry>,
}

#[derive(Debug)]
struct Gathering {
    turn: usize,
    /// `SharedBeat::queued` when that turn began.
    queued: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ProposedEntry {
    beat: u64,
    at: Instant,
    /// The average round of its group.
    round: Duration,
}

impl WriteBeat {
    #[inline]
    pub(crate) fn on_queued(&self) {
        self.0.queued.fetch_add(1, Ordering::Relaxed);
    }

    /// Resolves at the first change after this call.
    pub(crate) fn changed(&self) -> Notified<'_> {
        self.0.changed.notified()
    }

    /// Joins the beat that gathers, or begins one. Returns its number and its turn.
    fn join(&self) -> (u64, usize) {
        let mut state = self.0.state.lock();
        if let Some(gathering) = &state.gathering {
            return (state.newest, gathering.turn);
        }
        state.newest += 1;
        state.gathering =
            Some(Gathering { turn: 0, queued: self.0.queued.load(Ordering::Relaxed) });
        if !state.in_flight.is_empty() {
            self.0.changed.notify_waiters();
        }
        (state.newest, 0)
    }

    /// The turn of `beat` that follows `turn`; `None` once it has gathered. The first group to ask decides for all, so
    /// none depends on another's task.
    fn next_turn(&self, beat: u64, turn: usize) -> Option<usize> {
        let mut state = self.0.state.lock();
        let is_newest = state.newest == beat;
        let gathering = state.gathering.as_mut().filter(|_| is_newest)?;
        if gathering.turn == turn {
            let queued = self.0.queued.load(Ordering::Relaxed);
            if queued == gathering.queued || turn + 1 == GATHER_TURNS_MAX {
                state.gathering = None;
                return None;
            }
            *gathering = Gathering { turn: turn + 1, queued };
        }
        Some(gathering.turn)
    }
}

/// A group's wait for the entries of other groups. Ask again when the beat has changed, or at one of these times.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BeatWait {
    pub(crate) next_round: NextRound,
    /// The latest end of the wait.
    pub(crate) ends: Instant,
}

/// One group's part in the beats of its node.
#[derive(Debug)]
pub(crate) struct BeatMember {
    pub(crate) beat: WriteBeat,
    /// The average time from a proposal to its answer.
    round: Duration,
    /// The newest beat when the group began to wait. It waits for no later one.
    awaited: Option<u64>,
}

impl BeatMember {
    pub(crate) fn new(beat: WriteBeat) -> Self {
        BeatMember { beat, round: Duration::ZERO, awaited: None }
    }

    pub(crate) fn on_round(&mut self, round: Duration) {
        self.round = (self.round * (AVERAGED_ROUNDS - 1) + round) / AVERAGED_ROUNDS;
    }

    /// `None` if the group may `gather` now.
    pub(crate) fn wait(&mut self, pacer: &RoundPacer) -> Option<BeatWait> {
        let state = self.beat.0.state.lock();
        let has_missed_one = self.awaited.is_some_and(|awaited| awaited < state.newest);
        if state.in_flight.is_empty() || state.gathering.is_some() || has_missed_one {
            return None;
        }
        let round_max = self.round * WAIT_ROUNDS_MAX;
        let wait_max = match is_disabled(Safeguard::BeatWaitEnds) {
            true => Duration::from_secs(3_600),
            false => round_max.min(WAIT_MAX),
        };
        let at = now();
        let awaited = state.in_flight.iter().filter(|entry| {
            at < entry.at + wait_max
                && (entry.round <= round_max || is_disabled(Safeguard::SlowGroupLeavesBeat))
        });
        let (mut beats, mut newest) = (0, None::<&ProposedEntry>);
        for entry in awaited {
            beats += usize::from(newest.is_none_or(|before| before.beat != entry.beat));
            newest = Some(entry);
        }
        let newest = newest?;
        let next_round = pacer.next_round(beats, newest.at);
        if next_round == NextRound::Now {
            return None;
        }
        self.awaited = Some(state.newest);
        Some(BeatWait { next_round, ends: newest.at + wait_max })
    }

    /// Yields to the tasks that are ready, for as long as that brings more writes to any group. On a busy node the
    /// entries carry more, and on an idle one this returns after one turn. All groups of a beat return in the same turn.
    pub(crate) async fn gather(&mut self) {
        self.awaited = None;
        let (beat, first) = self.beat.join();
        let mut next = Some(first);
        while let Some(turn) = next {
            tokio::task::yield_now().await;
            next = self.beat.next_turn(beat, turn);
        }
    }

    /// Makes the next beat wait for an entry that was proposed `at`.
    pub(crate) fn on_proposed(&self, at: Instant) -> EntryInBeat {
        let mut state = self.beat.0.state.lock();
        let entry = ProposedEntry { beat: state.newest, at, round: self.round };
        state.in_flight.push(entry);
        EntryInBeat { beat: self.beat.clone(), entry }
    }
}

/// Drop it when the entry is answered.
#[derive(Debug)]
pub(crate) struct EntryInBeat {
    beat: WriteBeat,
    entry: ProposedEntry,
}

impl EntryInBeat {
    /// Whether another entry of its beat is not answered yet.
    pub(crate) fn has_others(&self) -> bool {
        let state = self.beat.0.state.lock();
        state.in_flight.iter().filter(|entry| entry.beat == self.entry.beat).count() > 1
    }
}

impl Drop for EntryInBeat {
    fn drop(&mut self) {
        let mut state = self.beat.0.state.lock();
        if let Some(at) = state.in_flight.iter().position(|entry| *entry == self.entry) {
            state.in_flight.remove(at);
        }
        drop(state);
        self.beat.0.changed.notify_waiters();
    }
}
