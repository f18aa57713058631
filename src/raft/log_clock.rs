//! The clock of one replica of a group: the rules of `core::log_time` with what stands around them, which
//! are the node's clocks, the members, and what is applied.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use raftcache_core::testing::mutant::{Safeguard, taken_out};
use raftcache_core::time::log_time::{
    ClockSample, GroupClock, LeaderTime, Leading, Opening, Pace, Reading, RoundTrips, majority_of,
};
use raftcache_core::types::{ClockUpdate, ReplicaId};
use tokio::sync::Notify;

use super::frame_codec::{AnswerExtras, Told};
use super::types::TypeConfig;
use crate::transport::cluster_clock::ClusterClock;

/// Microseconds of a millisecond.
const MS: u64 = 1_000;
/// A reading goes on by the boot clock for so long before the majority is looked at again.
const READING_US: u64 = MS;
/// How long who waits for a stamp waits for an answer.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

type ServerMetrics =
    openraft::alias::WatchReceiverOf<TypeConfig, openraft::metrics::RaftServerMetrics<TypeConfig>>;

/// What the replica's machine has applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AppliedTime {
    /// Term of the last entry.
    pub term: u64,
    /// Log time, milliseconds.
    pub log_time_ms: u64,
    /// Wall time less log time, milliseconds, if that is known.
    pub wall_offset_ms: Option<i64>,
}

/// What an entry is stamped with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stamp {
    /// Of the leadership.
    pub term: u64,
    /// Log time, milliseconds.
    pub at_ms: u64,
    /// What else it says of time.
    pub news: ClockUpdate,
    /// The first entry of a term says what nobody counted: no other may be proposed before it is applied.
    pub opens: bool,
}

/// The last reading.
#[derive(Clone, Copy, Debug)]
struct Last {
    term: u64,
    at_us: u64,
    reading: Reading,
    /// The `off` to log, milliseconds, if it is another one than what is applied.
    new_wall_offset_ms: Option<i64>,
}

#[derive(Debug, Default)]
struct State {
    group: GroupClock,
    round_trips: BTreeMap<ReplicaId, RoundTrips>,
    last: Option<Last>,
}

impl State {
    /// How old the answers of a follower are, or of the nearest majority of `voters`.
    fn pace(&self, beat_us: u64, follower: Option<ReplicaId>, voters: usize) -> Pace {
        let nearest = || {
            let shortest = |known: &RoundTrips| known.shortest_us();
            let mut all: Vec<u64> = self.round_trips.values().filter_map(shortest).collect();
            all.sort_unstable();
            // Besides the leader itself.
            majority_of(voters).checked_sub(2).and_then(|at| all.get(at).copied())
        };
        let own = follower.and_then(|follower| self.round_trips.get(&follower)?.shortest_us());
        Pace { beat_us, round_trip_us: own.or_else(nearest).unwrap_or(0) }
    }
}

/// The clock of one replica.
pub struct LogClock {
    own: ReplicaId,
    beat_us: u64,
    cluster: Arc<ClusterClock>,
    applied: Box<dyn Fn() -> AppliedTime + Send + Sync>,
    /// Set once openraft runs.
    members: OnceLock<ServerMetrics>,
    /// Held for moments.
    state: Mutex<State>,
    /// A follower answered: perhaps the leader may stamp now.
    answered: Notify,
}

impl std::fmt::Debug for LogClock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogClock").field("state", &self.state.lock()).finish_non_exhaustive()
    }
}

impl LogClock {
    /// The clock of `own`, which sends a heartbeat every `heartbeat_ms` while it leads.
    pub fn new(
        own: ReplicaId,
        heartbeat_ms: u64,
        cluster: Arc<ClusterClock>,
        applied: Box<dyn Fn() -> AppliedTime + Send + Sync>,
    ) -> Self {
        LogClock {
            own,
            beat_us: heartbeat_ms.saturating_mul(MS),
            cluster,
            applied,
            members: OnceLock::new(),
            state: Mutex::default(),
            answered: Notify::new(),
        }
    }

    /// Lets it see who votes.
    pub fn set_members(&self, members: ServerMetrics) {
        // Set once, by the replica that owns this clock.
        let _ = self.members.set(members);
    }

    /// The node's boot clock, microseconds.
    pub fn boot_us(&self) -> u64 {
        self.cluster.boot_us()
    }

    /// True if a majority of the nodes says that this node's clocks are wrong.
    pub fn deviates(&self) -> bool {
        self.cluster.deviates()
    }

    /// Shows the voters of the effective membership: two sets while it changes, none before openraft runs.
    pub fn with_voters<T>(&self, look: impl FnOnce(&[BTreeSet<ReplicaId>]) -> T) -> T {
        let Some(members) = self.members.get() else { return look(&[]) };
        look(members.borrow_watched().membership_config.membership().get_joint_config())
    }

    /// Looks at the clock as the leader of `term`, with all that stands around it now.
    fn look(&self, term: u64) -> Option<Last> {
        let (applied, wall_us) = ((self.applied)(), self.cluster.wall_us());
        let halves = self.with_voters(<[_]>::to_vec);
        if applied.term != term {
            // The log may hold later times than what is applied.
            return None;
        }
        let mut state = self.state.lock();
        // Under the lock, so that it does not go back for the estimate.
        let boot_us = self.cluster.boot_us();
        // Ids are never used twice: what is gone stays gone.
        let votes = |id: &ReplicaId| halves.iter().any(|half| half.contains(id));
        state.round_trips.retain(|id, _| votes(id));
        let voters = halves.iter().map(BTreeSet::len).max().unwrap_or(0);
        let around = Leading {
            boot_us,
            own: self.own,
            halves: &halves,
            log_time_ms: applied.log_time_ms,
            wall_offset_ms: applied.wall_offset_ms,
            wall_us,
            pace: state.pace(self.beat_us, None, voters),
        };
        let reading = state.group.read(term, &around)?;
        // Asked for at each heartbeat: a wall that has gone elsewhere is believed after two seconds.
        let new_wall_offset = state.group.new_wall_offset(term, &around, &reading);
        let mut last = Last {
            term,
            at_us: boot_us,
            reading,
            new_wall_offset_ms: new_wall_offset.map(|new| new.wall_offset_ms),
        };
        if let Some(wall_offset_ms) =
            applied.wall_offset_ms.filter(|_| taken_out(Safeguard::MajorityClock))
        {
            // Only where a test wants to see what comes of the leader's own wall.
            let wall_ms = i64::try_from(self.cluster.own_wall_ms()).unwrap_or(i64::MAX);
            let own_ms = u64::try_from(wall_ms.saturating_sub(wall_offset_ms)).unwrap_or(0);
            last.reading.now_us = own_ms.saturating_mul(MS).max(reading.now_us);
            last.new_wall_offset_ms = None;
        }
        state.last = Some(last);
        Some(last)
    }

    /// Log time as the leader of `term` reads it; `None` if it must not stamp: too few voters answered in
    /// this term, or for too long.
    fn read(&self, term: u64) -> Option<Last> {
        let last = self.state.lock().last;
        let boot_us = self.cluster.boot_us();
        let stands =
            |last: &Last| last.term == term && boot_us.saturating_sub(last.at_us) < READING_US;
        let Some(mut last) = last.filter(stands) else { return self.look(term) };
        // A stamp from before a request arrived would begin its time to live early.
        last.reading.now_us += boot_us.saturating_sub(last.at_us);
        Some(last)
    }

    /// Log time now, milliseconds, for the leader of `term`; `None` as in `stamp`.
    pub fn now_ms(&self, term: u64) -> Option<u64> {
        self.read(term).map(|last| last.reading.now_us / MS)
    }

    /// What the leader of `term` stamps an entry with; `opened` says that one of this term is applied.
    /// `None` while it must not: too few voters answered in this term, or for too long; or a group begins, and
    /// its first entries would say that nobody knows the time of day, a moment before somebody does.
    pub fn stamp(&self, term: u64, opened: bool) -> Option<Stamp> {
        if self.cluster.may_know_soon() && (self.applied)().wall_offset_ms.is_none() {
            return None;
        }
        let Last { reading, new_wall_offset_ms, .. } = self.read(term)?;
        let Opening { wall_offset_unknown, counted_us } =
            if opened { Opening::default() } else { reading.opening };
        let counted_ms = counted_us.map(|us| us / MS);
        let news =
            ClockUpdate { wall_offset_unknown, wall_offset_ms: new_wall_offset_ms, counted_ms };
        let opens = wall_offset_unknown || counted_us.is_some();
        Some(Stamp { term, at_ms: reading.now_us / MS, news, opens })
    }

    /// An entry of `term` is applied that says what nobody counted.
    pub fn opened(&self, term: u64) {
        let mut state = self.state.lock();
        state.group.opened(term, self.cluster.boot_us());
    }

    /// Waits until it makes sense to ask for a stamp again.
    pub async fn changed(&self) {
        // Nobody tells when the first entry of a term is applied, and a group of one hears no answers.
        let _ = tokio::time::timeout(RETRY_INTERVAL, self.answered.notified()).await;
    }

    /// What an append of the leader of `term` tells a follower, if it may tell anything.
    pub fn tell(&self, term: u64, follower: ReplicaId) -> Option<Told> {
        let reading = self.read(term)?.reading;
        let band_us = self.state.lock().pace(self.beat_us, Some(follower), 0).band_to_send_us();
        reading.may_tell.then_some(Told { majority_us: reading.now_us, band_us })
    }

    /// An append of the leader of `term` told this, and arrived at `arrived_us` of the boot clock. `said_us` is when
    /// this replica gave the answer that the append echoes; `None` if that is not known.
    pub fn hear(&self, term: u64, told: Told, arrived_us: u64, said_us: Option<u64>) {
        let mut state = self.state.lock();
        let boot_us = self.cluster.boot_us();
        // It may have waited for the disk since.
        let time_us = told.majority_us.saturating_add(boot_us.saturating_sub(arrived_us));
        let age_us = said_us.map_or(u64::MAX, |said_us| arrived_us.saturating_sub(said_us));
        state.group.hear(boot_us, LeaderTime { term, time_us, band_us: told.band_us, age_us });
    }

    /// This replica's estimate of log time, microseconds, for the answer to an append.
    pub fn estimate_us(&self) -> Option<u64> {
        let state = self.state.lock();
        state.group.estimate_us(self.cluster.boot_us())
    }

    /// A follower answered an append that this replica sent at `asked_us` as the leader of `term`.
    pub fn answered(&self, term: u64, follower: ReplicaId, answer: &AnswerExtras, asked_us: u64) {
        let mut state = self.state.lock();
        let boot_us = self.cluster.boot_us();
        let round_trip_us = boot_us.saturating_sub(asked_us);
        state.round_trips.entry(follower).or_default().heard(round_trip_us);
        let sample = ClockSample {
            estimate_us: answer.estimate_us,
            life: answer.clock.life,
            elapsed_ms: answer.clock.ms,
            asked_us,
            answered_us: boot_us,
        };
        state.group.answered(term, follower, sample);
        drop(state);
        // All who wait, and the one who is about to.
        self.answered.notify_waiters();
        self.answered.notify_one();
    }
}
