//! Reads that a leader answers in the caller's task, without a barrier: by its lease, or unconfirmed for a `WATCH`.
//!
//! Each returns `None` if something must be waited for, such as a due key or a locked slot. The read then takes the barrier.

use prometheus::IntCounter;
use raftcache_core::shard::machine::Machine;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::testing::probe::{Probe, reached};
use raftcache_core::types::{Answer, Freshness, Query};

use super::ShardGroup;
use crate::metrics::RaftMetrics;
use crate::reads::late_answers::LateAnswers;
use crate::safeguards::RaftSafeguards as _;

/// The series of `RaftMetrics::lease_reads`, which spares each read the look-up of its label.
#[derive(Debug)]
pub(super) struct LeaseCounters {
    served: IntCounter,
    fallbacks: IntCounter,
}

impl LeaseCounters {
    pub(super) fn new(metrics: &RaftMetrics) -> Self {
        let series = |result: &str| metrics.lease_reads.with_label_values(&[result]);
        LeaseCounters { served: series("served"), fallbacks: series("fallback") }
    }
}

impl ShardGroup {
    /// Reads by the lease, if there is one.
    #[inline]
    pub(super) fn read_leased(
        &self,
        queries: &[Query],
        late: &mut LateAnswers,
    ) -> Option<(Vec<Answer>, Freshness)> {
        let replica = &self.inner.replica;
        let term = replica.leader_term()?;
        let found = self.read_in_term(term, queries, late).filter(|(_, freshness)| {
            // The lease is checked after the read: the machine may have been paused before or since.
            let leased = replica.leased_term() == Some(term) && freshness.term == term;
            leased || is_disabled(Safeguard::LeaseAfterRead)
        });
        let (counters, count) = (&self.inner.lease_reads, queries.len() as u64);
        if found.is_some() {
            reached(Probe::LeaseRead);
            counters.served.inc_by(count);
        } else {
            counters.fallbacks.inc_by(count);
        }
        found
    }

    /// Shows every acknowledged write, unless this leader was deposed. An older state acts as an earlier `WATCH`: it
    /// hides no change from `EXEC`, but may abort a healthy transaction.
    pub(super) fn read_unconfirmed(
        &self,
        queries: &[Query],
        late: &mut LateAnswers,
    ) -> Option<(Vec<Answer>, Freshness)> {
        let Some(term) = self.inner.replica.leader_term() else {
            return is_disabled(Safeguard::WatchAtLeader).then(|| self.read_here(queries, late, 0));
        };
        // Without an entry of its own term, it may not have applied what its predecessor acknowledged.
        if self.inner.replica.applied_term() != term && !is_disabled(Safeguard::WatchOwnTerm) {
            return None;
        }
        self.read_in_term(term, queries, late)
    }

    #[inline]
    fn read_in_term(
        &self,
        term: u64,
        queries: &[Query],
        late: &mut LateAnswers,
    ) -> Option<(Vec<Answer>, Freshness)> {
        let replica = &self.inner.replica;
        let began_ms = replica.clock().now_ms(term)?;
        let announced = replica.announced_commit();
        let (answers, freshness) = self.read_machine(queries, late, began_ms).ok()?;
        if freshness.index < announced && replica.with_machine(Machine::is_recording) {
            return None;
        }
        Some((answers, freshness))
    }
}
