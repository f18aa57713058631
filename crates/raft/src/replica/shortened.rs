//! A replica whose log is shorter than what it acknowledged: its data directory was restored from an old copy, or its
//! disk lost flushed writes.
//!
//! A write that it acknowledged may exist in one other log only. If it voted, it could help to elect a leader that
//! never heard of that write; if it led, it would be that leader. So from the moment it finds out, by the first append
//! of a leader that remembers, it takes part in nothing any more: it refuses votes, transfers and snapshots, does not
//! campaign, and answers appends with a flag that says so. Its node stops it and remembers that (`node/host/lost.rs`).

use std::sync::atomic::Ordering;

use raftcache_base::transport::PeerRefusal;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::testing::probe::{Probe, reached};

use super::{Replica, StateMachine};
use crate::replication::lost_replicas::{LostReplica, WHAT_SHORTENED};
use crate::safeguards::RaftSafeguards as _;
use crate::types::{LogId, Vote};

impl<M: StateMachine> Replica<M> {
    /// True once this replica found its log shorter than what it acknowledged.
    pub fn is_shortened(&self) -> bool {
        self.inner.shortened.load(Ordering::Acquire)
    }

    /// Refuses a frame if this replica's log is shortened.
    pub(super) fn check_not_shortened(&self) -> Result<(), PeerRefusal> {
        if self.is_shortened() {
            return Err(PeerRefusal(WHAT_SHORTENED.to_owned()));
        }
        Ok(())
    }

    /// Whether this replica's log lacks the entry that it acknowledged, according to the leader with this vote. Checked
    /// before the append is handled.
    pub(super) fn lacks(&self, vote: &Vote, acknowledged: Option<LogId>) -> bool {
        let inner = &self.inner;
        if is_disabled(Safeguard::ShortenedLog) {
            return false;
        }
        if self.is_shortened() {
            return true;
        }
        let Some(acknowledged) = acknowledged else { return false };
        // An install truncates the log before the machine holds those entries. So `installs` is checked before and
        // after the log, and the machine last.
        let excused = inner.receiver.installs()
            || inner.log.holds(acknowledged)
            || inner.log.votes_above(vote)
            || inner.receiver.installs();
        let applied = inner.machine.applied();
        if excused || applied.is_some_and(|applied| applied.index >= acknowledged.index) {
            return false;
        }
        reached(Probe::ShortLogFound);
        inner.shortened.store(true, Ordering::Release);
        self.update_campaigning();
        let why = format!(
            "{WHAT_SHORTENED} (last entry {}, acknowledged {acknowledged})",
            inner.log.last_index()
        );
        inner.lost.report(inner.key, LostReplica { node: inner.node, why });
        true
    }
}
