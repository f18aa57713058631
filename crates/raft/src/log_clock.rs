//! A replica's log time: feeds `raftcache_core::time::log_time` with the node's clocks, the membership and the applied
//! state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use raftcache_base::transport::cluster_clock::ClusterClock;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::time::log_time::{
    ClockReading, ClockSample, GroupClock, HeartbeatPace, LeaderContext, LeaderTime, Opening,
    RoundTrips, majority_of,
};
use raftcache_core::types::{ClockUpdate, ReplicaId};
use tokio::sync::Notify;

use crate::formats::frame_codec::{AnswerExtras, LeaderLogTime};
use crate::safeguards::RaftSafeguards as _;
use crate::types::TypeConfig;

/// Microseconds of a millisecond.
const MS: u64 = 1_000;
/// A reading is extrapolated by the boot clock for this long before the majority's clock is computed again.
const READING_US: u64 = MS;
/// Longest wait for a follower's response before a stamp is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

type ServerMetrics =
    openraft::alias::WatchReceiverOf<TypeConfig, openraft::metrics::RaftServerMetrics<TypeConfig>>;

/// The term and time of the replica's applied state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AppliedTime {
    /// Term of the last entry.
    pub term: u64,
    /// Log time, milliseconds.
    pub log_time_ms: u64,
    /// Wall time less log time, milliseconds, if that is known.
    pub wall_offset_ms: Option<i64>,
}

/// The time fields of a log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stamp {
    pub term: u64,
    /// Log time, milliseconds.
    pub at_ms: u64,
    pub clock_update: ClockUpdate,
    /// The entry records time that no replica counted, or a step back. No other may be proposed before it is applied.
    pub opens: bool,
    /// See `ClockReading::steps_back`.
    pub steps_back: u64,
}

#[derive(Clone, Copy, Debug)]
struct LastReading {
    term: u64,
    at_us: u64,
    reading: ClockReading,
    /// The wall offset to log, milliseconds, if it differs from the applied one.
    new_wall_offset_ms: Option<i64>,
}

#[derive(Debug, Default)]
struct ClockState {
    group: GroupClock,
    round_trips: BTreeMap<ReplicaId, RoundTrips>,
    last: Option<LastReading>,
}

impl ClockState {
    /// How old the answers of a follower are, or of the nearest majority of `voters`.
    fn pace(&self, beat_us: u64, follower: Option<ReplicaId>, voters: usize) -> HeartbeatPace {
        let nearest = || {
            let shortest = |known: &RoundTrips| known.shortest_us();
            let mut all: Vec<u64> = self.round_trips.values().filter_map(shortest).collect();
            all.sort_unstable();
            // Besides the leader itself.
            majority_of(voters).checked_sub(2).and_then(|at| all.get(at).copied())
        };
        let own = follower.and_then(|follower| self.round_trips.get(&follower)?.shortest_us());
        HeartbeatPace { beat_us, round_trip_us: own.or_else(nearest).unwrap_or(0) }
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
    state: Mutex<ClockState>,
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

    /// Connects the clock to openraft's membership.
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
    pub fn with_voters<T>(&self, read: impl FnOnce(&[BTreeSet<ReplicaId>]) -> T) -> T {
        let Some(members) = self.members.get() else { return read(&[]) };
        read(members.borrow_watched().membership_config.membership().get_joint_config())
    }

    /// Takes a new reading as the leader of `term`.
    fn take_reading(&self, term: u64) -> Option<LastReading> {
        let (applied, wall_us) = ((self.applied)(), self.cluster.wall_us());
        let halves = self.with_voters(<[_]>::to_vec);
        // Reads need log time, so this check also hides these mutants.
        if applied.term != term
            && !is_disabled(Safeguard::CarriedOwnTerm)
            && !is_disabled(Safeguard::WatchOwnTerm)
        {
            // The log may hold later times than what is applied.
            return None;
        }
        let mut state = self.state.lock();
        // Under the lock, so that it does not go back for the estimate.
        let boot_us = self.cluster.boot_us();
        // Replica ids are never reused, so a removed voter does not come back.
        let votes = |id: &ReplicaId| halves.iter().any(|half| half.contains(id));
        state.round_trips.retain(|id, _| votes(id));
        let voters = halves.iter().map(BTreeSet::len).max().unwrap_or(0);
        let leading = LeaderContext {
            boot_us,
            own: self.own,
            halves: &halves,
            log_time_ms: applied.log_time_ms,
            wall_offset_ms: applied.wall_offset_ms,
            wall_us,
            pace: state.pace(self.beat_us, None, voters),
        };
        let reading = state.group.read(term, &leading)?;
        tracing::trace!(replica = %self.own, term, ?reading, "read log time");
        // Called at each heartbeat: a jump of the wall clock is accepted after two seconds.
        let new_wall_offset = state.group.new_wall_offset(term, &leading, &reading);
        let mut last = LastReading {
            term,
            at_us: boot_us,
            reading,
            new_wall_offset_ms: new_wall_offset.map(|new| new.wall_offset_ms),
        };
        if let Some(wall_offset_ms) =
            applied.wall_offset_ms.filter(|_| is_disabled(Safeguard::MajorityClock))
        {
            // A mutant for tests: stamps by the leader's own wall clock.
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
    fn read(&self, term: u64) -> Option<LastReading> {
        let last = self.state.lock().last;
        let boot_us = self.cluster.boot_us();
        let is_current = |last: &LastReading| {
            last.term == term && boot_us.saturating_sub(last.at_us) < READING_US
        };
        let Some(mut last) = last.filter(is_current) else { return self.take_reading(term) };
        // A stamp from before a request arrived would begin its time to live early.
        last.reading.now_us += boot_us.saturating_sub(last.at_us);
        Some(last)
    }

    /// Log time now, milliseconds, for the leader of `term`; `None` as in `stamp`.
    pub fn now_ms(&self, term: u64) -> Option<u64> {
        self.read(term).map(|last| last.reading.now_us / MS)
    }

    /// The stamp for an entry of the leader of `term`. `None` if too few voters answered in this term, or recently
    /// enough. Also `None` in a new group whose first entries would log an unknown wall time just before the cluster learns it.
    pub fn stamp(&self, term: u64) -> Option<Stamp> {
        if self.cluster.may_know_soon() && (self.applied)().wall_offset_ms.is_none() {
            return None;
        }
        let LastReading { reading, new_wall_offset_ms, .. } = self.read(term)?;
        let Opening { wall_offset_unknown, counted_us } = reading.opening;
        let counted_ms = counted_us.map(|us| us / MS);
        let clock_update =
            ClockUpdate { wall_offset_unknown, wall_offset_ms: new_wall_offset_ms, counted_ms };
        let opens = wall_offset_unknown || counted_us.is_some();
        let (at_ms, steps_back) = (reading.now_us / MS, reading.steps_back);
        Some(Stamp { term, at_ms, clock_update, opens, steps_back })
    }

    /// Records that the opening entry with this stamp is applied.
    pub fn opened(&self, stamp: Stamp) {
        let mut state = self.state.lock();
        state.group.opened(stamp.term, stamp.steps_back, self.cluster.boot_us());
        state.last = None;
    }

    /// Waits until it makes sense to ask for a stamp again.
    pub async fn changed(&self) {
        // With a time-out: nothing signals the apply of a term's first entry, and a group of one gets no responses.
        let _ = tokio::time::timeout(RETRY_INTERVAL, self.answered.notified()).await;
    }

    /// The log time for an append of the leader of `term`, if it may publish any.
    pub fn leader_log_time(&self, term: u64, follower: ReplicaId) -> Option<LeaderLogTime> {
        let reading = self.read(term).map(|last| last.reading);
        let state = self.state.lock();
        let pace = state.pace(self.beat_us, Some(follower), 0);
        let boot_us = self.cluster.boot_us();
        let (majority_us, band_us) =
            state.group.time_to_send(term, follower, boot_us, reading, pace)?;
        Some(LeaderLogTime { majority_us, band_us })
    }

    /// Takes the log time of an append of `term` that arrived at `arrived_us` of the boot clock. `echoed_us` is when
    /// this replica sent the response that the append echoes, if known.
    pub fn on_leader_log_time(
        &self,
        term: u64,
        log_time: LeaderLogTime,
        arrived_us: u64,
        echoed_us: Option<u64>,
    ) {
        let mut state = self.state.lock();
        let boot_us = self.cluster.boot_us();
        // It may have waited for the disk since.
        let time_us = log_time.majority_us.saturating_add(boot_us.saturating_sub(arrived_us));
        let age_us = echoed_us.map_or(u64::MAX, |echoed_us| arrived_us.saturating_sub(echoed_us));
        let leader = LeaderTime { term, time_us, band_us: log_time.band_us, age_us };
        state.group.on_leader_time(boot_us, leader);
        let estimate_us = state.group.estimate_us(boot_us);
        tracing::trace!(replica = %self.own, ?leader, estimate_us, "received log time");
    }

    /// This replica's estimate of log time, microseconds, for the answer to an append.
    pub fn estimate_us(&self) -> Option<u64> {
        let state = self.state.lock();
        state.group.estimate_us(self.cluster.boot_us())
    }

    /// A follower answered an append that this replica sent at `asked_us` as the leader of `term`.
    pub fn on_append_response(
        &self,
        term: u64,
        follower: ReplicaId,
        answer: &AnswerExtras,
        asked_us: u64,
    ) {
        let mut state = self.state.lock();
        let boot_us = self.cluster.boot_us();
        let round_trip_us = boot_us.saturating_sub(asked_us);
        state.round_trips.entry(follower).or_default().record(round_trip_us);
        let sample = ClockSample {
            estimate_us: answer.estimate_us,
            life: answer.clock.life,
            elapsed_ms: answer.clock.ms,
            asked_us,
            answered_us: boot_us,
        };
        state.group.answered(term, follower, sample);
        drop(state);
        // Wakes the present waiters, and one that is about to wait.
        self.answered.notify_waiters();
        self.answered.notify_one();
    }
}
