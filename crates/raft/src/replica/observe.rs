//! Read access to a replica: its machine, its leader, its progress, its staleness.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use openraft::async_runtime::WatchReceiver;
use raftcache_base::runtime::clock::now;
use raftcache_core::time::clock_rate::{EVEN_PPM, age_bound_ms};
use raftcache_core::types::{Error, NodeId, Reason, ReplicaId};

use super::disk_pressure::SpaceNeed;
use super::{Replica, StateMachine};
use crate::apply::applied_machine::OnPanic;
use crate::apply::summary::Summary;
use crate::log::compactor;
use crate::long_work::{LongWork, LongWorkGuard};
use crate::replication::copies::CopyProgress;
use crate::replication::send_rate::SendRate;
use crate::types::term_of;

/// Who leads a group, as this replica believes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leader {
    pub term: u64,
    pub replica: ReplicaId,
    pub node: NodeId,
}

/// A replica's role and log positions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Progress {
    /// "leader", "follower", "candidate", "learner" or "stopped".
    pub role: &'static str,
    pub term: u64,
    /// Last log index; 0 if the log is empty.
    pub last_index: u64,
    /// Committed index as known here.
    pub committed_index: u64,
    pub applied_index: u64,
    /// Index of the last snapshot.
    pub snapshot_index: u64,
    /// At a leader, the log entries that its slowest replica lacks.
    pub follower_lag: Option<u64>,
    /// Bytes of log kept in memory.
    pub log_bytes: u64,
}

impl<M: StateMachine> Replica<M> {
    /// Reads the machine as applied now. Keep it short: applies wait. It blocks during a long entry: see `machine_lock`.
    pub fn with_machine<T>(&self, look: impl FnOnce(&M) -> T) -> T {
        let _guard = OnPanic(|| self.suspect());
        look(&self.inner.machine.read().machine)
    }

    /// Reads the machine as applied now; `None` during a long entry. Keep `look` short: applies wait.
    pub fn try_with_machine<T>(&self, look: impl FnOnce(&M) -> T) -> Option<T> {
        let _guard = OnPanic(|| self.suspect());
        self.inner.machine.read_unless_busy().map(|state| look(&state.machine))
    }

    /// Whether this follower builds the values of a long entry, and applies nothing meanwhile.
    pub(crate) fn is_prebuilding(&self) -> bool {
        self.inner.machine.is_prebuilding.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Whether a long entry is being applied.
    #[inline]
    pub fn is_busy(&self) -> bool {
        self.inner.machine.is_busy()
    }

    /// Waits until no long entry is being applied. Use the machine before the next await.
    pub async fn machine_free(&self) {
        self.inner.machine.free().await;
    }

    /// Runs `work`, which may use the machine at any time: it is suspended during long entries.
    pub fn between_long_entries<F: Future>(&self, work: F) -> impl Future<Output = F::Output> {
        self.inner.machine.between_long_entries(work)
    }

    /// Until the guard is dropped, the default deadlines of this group's callers are extended.
    pub fn begin_long_work(&self) -> LongWorkGuard {
        self.long_work().begin(self.inner.key.group)
    }

    pub(crate) fn long_work(&self) -> &LongWork {
        &self.inner.long_work
    }

    /// Makes each long entry keep the machine busy for this long.
    #[cfg(any(test, feature = "testing"))]
    pub fn slow_long_entries(&self, ms: u64) {
        self.inner.machine.simulated_ms.store(ms, Ordering::Relaxed);
    }

    /// See `MachineLock::blocked_callers`.
    #[cfg(any(test, feature = "testing"))]
    pub fn blocked_callers(&self) -> u64 {
        self.inner.machine.blocked_callers()
    }

    /// This and the next three never wait for a long entry.
    pub fn summary(&self) -> Summary {
        let _guard = OnPanic(|| self.suspect());
        self.inner.machine.summary()
    }

    pub fn live_bytes(&self) -> u64 {
        self.inner.machine.live_bytes()
    }

    pub fn applied_index(&self) -> u64 {
        self.inner.machine.applied().map_or(0, |id| id.index)
    }

    pub(crate) fn applied_term(&self) -> u64 {
        self.inner.machine.applied().map_or(0, |id| term_of(&id))
    }

    pub(crate) fn figure<T>(
        &self,
        live: impl FnOnce(&M) -> T,
        published: impl FnOnce(&Summary) -> T,
    ) -> T {
        self.inner.machine.figure(|state| live(&state.machine), |summary, _| published(summary))
    }

    fn suspect(&self) {
        self.inner.is_suspect.store(true, Ordering::Relaxed);
    }

    /// Why the replica has stopped, if a restart from its own snapshot and log would repair it.
    pub fn tier_failure(&self) -> Option<&str> {
        self.inner.tier.failure()
    }

    /// True once after a panic in the machine: its memory should be verified.
    pub fn take_suspicion(&self) -> bool {
        self.inner.is_suspect.swap(false, Ordering::Relaxed)
    }

    /// `Stopping` once the replica was stopped, or is about to be: a replica that differs from its leader must serve no
    /// reads.
    pub fn check_running(&self) -> Result<(), Error> {
        if self.inner.cancel.is_cancelled() || self.is_shortened() {
            return Err(Reason::Stopping.into());
        }
        Ok(())
    }

    /// `NotReady` if a read at this applied index, or a later one, may have seen the empty machine that stands in while
    /// a snapshot is loaded. Ask after the read.
    #[inline]
    pub fn check_not_vacated(&self, index: u64) -> Result<(), Error> {
        if self.inner.machine.was_vacated(index) { Err(Reason::NotReady.into()) } else { Ok(()) }
    }

    /// The node's rate limit for snapshots and migrating slots.
    pub(crate) fn send_rate(&self) -> &SendRate {
        &self.inner.context.send_rate
    }

    /// Changes the machine's unreplicated state. Keep it short: applies wait.
    pub fn with_machine_mut<T>(&self, change: impl FnOnce(&mut M) -> T) -> T {
        let _guard = OnPanic(|| self.suspect());
        change(&mut self.inner.machine.write().machine)
    }

    /// Changes the replicated state without a log entry.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn tamper<T>(&self, change: impl FnOnce(&mut M) -> T) -> T {
        change(&mut self.inner.machine.write().machine)
    }

    /// Makes each later snapshot take so long under virtual time.
    #[cfg(test)]
    pub(crate) fn slow_down_snapshots(&self, walk: std::time::Duration) {
        *self.inner.builds.simulated_walk.lock() = Some(walk);
    }

    /// Reads the machine together with the term and index it is applied up to.
    pub fn with_applied<T>(&self, look: impl FnOnce(&M, u64, u64) -> T) -> T {
        let state = self.inner.machine.read();
        let (term, index) = state.applied.map_or((0, 0), |id| (term_of(&id), id.index));
        look(&state.machine, term, index)
    }

    /// Upper bound of the age in milliseconds of the machine's state, `None` if unknown.
    pub fn age_ms(&self) -> Option<u64> {
        let term = self.inner.leads_term.load(Ordering::Acquire);
        if term > 0 {
            // Without an entry of its own term it may not know what its predecessor acknowledged.
            let knows = self.applied_term() == term;
            let age_ms = self.inner.context.quorum_age_ms(term).filter(|_| knows);
            return age_ms.map(|age_ms| age_bound_ms(age_ms, EVEN_PPM));
        }
        self.inner.freshness.age_ms(self.applied_index())
    }

    /// Leader as believed now; none that has no quorum, as far as this replica can tell.
    pub fn leader(&self) -> Option<Leader> {
        self.inner.leader_view.borrow().leader
    }

    /// True if this replica leads, with a quorum, as believed now. Never enough for a read: see `confirm`.
    pub fn is_leader(&self) -> bool {
        self.leader_term().is_some()
    }

    /// The term in which this replica leads, as `is_leader` believes it.
    pub fn leader_term(&self) -> Option<u64> {
        self.leader().filter(|l| l.replica == self.inner.key.replica).map(|l| l.term)
    }

    /// Waits until the leader, as believed here, is not `seen` any more.
    pub async fn leader_changed(&self, seen: Option<Leader>) -> Option<Leader> {
        let mut watch = self.inner.leader_view.clone();
        // The borrow ends before the next await, or the future could not move between threads.
        let changed = watch.wait_for(|view| view.leader != seen).await.map(|view| view.leader);
        match changed {
            Ok(leader) => leader,
            // The replica stopped: nothing will change any more.
            Err(_) => std::future::pending().await,
        }
    }

    /// True during the restart guard: the replica neither votes nor takes over.
    pub fn in_restart_guard(&self) -> bool {
        self.inner.guard_until.is_some_and(|until| now() < until)
    }

    /// True while this replica may propose: its log is within the leader's bound (INV-8).
    pub fn log_has_capacity(&self) -> bool {
        self.inner.log.bytes() < self.log_bytes_max(SpaceNeed::Least)
            && !self.inner.log.exceeds_memory(compactor::LEADER_BUDGETS)
    }

    /// Waits until entries were dropped from the log since the last such wait.
    pub(crate) async fn log_shrunk(&self) {
        self.inner.log.shrunk().await;
    }

    /// The budget of which the log's bounds are multiples.
    pub(super) fn log_budget(&self) -> u64 {
        let (log, earlier) = (&self.inner.log, &self.inner.builds.compacted_for_budget);
        let wanted = log.wanted_budget(self.live_bytes()).max(earlier.load(Ordering::Relaxed));
        self.inner.settings.log_bytes().max(log.granted_budget(wanted))
    }

    /// Waits until more than `index` entries are applied; returns the applied index.
    pub async fn applied_past(&self, index: u64) -> u64 {
        let mut data = self.inner.raft.data_metrics();
        loop {
            let applied = self.applied_index();
            if applied > index {
                return applied;
            }
            if data.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// The voters by this replica's log: two sets while they change.
    pub fn voters(&self) -> Vec<BTreeSet<ReplicaId>> {
        self.clock().with_voters(<[_]>::to_vec)
    }

    /// The snapshots that this replica sends now.
    pub fn copies(&self) -> Vec<CopyProgress> {
        self.inner.context.copies.sending.lock().values().copied().collect()
    }

    pub fn progress(&self) -> Progress {
        let applied_index = self.applied_index();
        let leads = self.is_leader();
        let metrics = self.inner.raft.metrics();
        let seen = metrics.borrow_watched();
        let role = match (&seen.running_state, seen.state) {
            (Err(_), _) | (_, openraft::ServerState::Shutdown) => "stopped",
            (_, openraft::ServerState::Leader) if leads => "leader",
            // Without a quorum it is no leader in any report, whatever openraft calls it.
            (_, openraft::ServerState::Leader | openraft::ServerState::Follower) => "follower",
            (_, openraft::ServerState::Candidate) => "candidate",
            (_, openraft::ServerState::Learner) => "learner",
        };
        Progress {
            role,
            term: seen.current_term,
            // Not openraft's, which can lag behind the applied index.
            last_index: self.inner.log.last_index(),
            committed_index: seen.cluster_committed.map_or(0, |id| id.index),
            applied_index,
            snapshot_index: seen.snapshot.map_or(0, |id| id.index),
            follower_lag: seen.replication.as_ref().and_then(|all| {
                let slowest = all.values().map(|id| id.map_or(0, |id| id.index)).min()?;
                Some(seen.last_log_index?.saturating_sub(slowest))
            }),
            log_bytes: self.inner.log.bytes(),
        }
    }
}
