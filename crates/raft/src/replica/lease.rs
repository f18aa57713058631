//! The leader's lease: whether a replica surely leads, by the clocks alone.
//!
//! A voter that heard of its leader votes for nobody else for a while: its promise. So a leader that a majority
//! acknowledged a moment ago is the only one, for three quarters of the shortest promise that any follower reported:
//! the rest is for clocks that run at unequal rates (Ongaro 2014, section 6.4.1). Anything that ends a promise early
//! ends the lease: a leader that hands over has none before it asks the other to take over, and none again in that
//! term; one that does not vote any more has none, because openraft hands over by itself then. A voter that restarted
//! has forgotten its promise and does not vote for longer than any lease (`RaftSettings::restart_guard`).
//!
//! A process cannot detect that its machine was paused with all its clocks. So the lease is checked after the read: a
//! value read before a pause was current when it was read.

use std::sync::atomic::Ordering;

use raftcache_core::testing::mutant::{Safeguard, is_disabled};

use super::{Replica, StateMachine};
use crate::settings;

/// No term is above it: there is no lease.
const ALL_TERMS: u64 = u64::MAX;

impl<M: StateMachine> Replica<M> {
    /// The term in which this replica leads, if nobody else can have been elected until now. A read before the call, of
    /// a machine whose last entry is of this term, shows every write acknowledged before the read.
    pub fn leased_term(&self) -> Option<u64> {
        let inner = &self.inner;
        if self.clock().deviates() {
            return None;
        }
        let term = self.own_vote()?.leader_id.term;
        let age = inner.context.quorum_age(term)?;
        let holds = age < settings::lease(inner.context.promise())
            && (inner.handed_over.load(Ordering::Acquire) < term
                || is_disabled(Safeguard::LeaseEnds))
            && self.votes();
        holds.then_some(term)
    }

    /// The leadership is about to be handed over.
    pub(super) fn end_lease(&self) {
        self.inner.handed_over.store(ALL_TERMS, Ordering::Release);
    }

    /// The transfer succeeded or timed out: later terms have a lease again. If this is never called, no term has one.
    pub(super) fn lease_ended(&self) {
        let term = self.inner.log.vote_term();
        self.inner.handed_over.store(term, Ordering::Release);
    }
}
