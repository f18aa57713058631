//! The leader's lease: whether a replica surely leads, by the clocks alone.
//!
//! A voter that acknowledges an append reports for how long it votes for nobody else: its promise. So a leader that a
//! majority acknowledged a moment ago is the only one, for three quarters of their promises from the send time:
//! the rest is for clocks that run at unequal rates (Ongaro 2014, section 6.4.1). Anything that ends a promise early
//! ends the lease: a leader that hands over has none before it asks the other to take over, and none again in that
//! term; one that does not vote any more has none, because openraft hands over by itself then. A voter that restarted
//! has forgotten its promise and does not vote for longer than any lease (`RaftSettings::restart_guard`).
//!
//! A promise delays an early election. So a leader requests promises only while lease reads arrive.
//!
//! A process cannot detect that its machine was paused with all its clocks. So the lease is checked after the read: a
//! value read before a pause was current when it was read.
//!
//! A closed connection shortens no promise, because it does not prove the leader dead. The time-outs can change node by
//! node, because each follower reports its promise.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use raftcache_core::testing::mutant::{Safeguard, is_disabled};

use super::{Inner, Replica, StateMachine};
use crate::election::heartbeat::Beat as _;
use crate::safeguards::RaftSafeguards as _;

/// No term is above it: there is no lease.
const ALL_TERMS: u64 = u64::MAX;
/// About half of the shortest lease.
const RENEWAL_INTERVAL_US: u64 = 40_000;
/// Renewals after the last lease read: one second.
const IDLE_RENEWALS: u32 = 25;

/// Sends extra heartbeats while lease reads arrive, because a lease on demand is shorter than `raft.heartbeat`.
pub(super) async fn renew_on_demand<M: StateMachine>(this: Weak<Inner<M>>) {
    let demand = this.upgrade().map(|inner| Arc::clone(&inner.context.lease_demand));
    let Some(demand) = demand else { return };
    loop {
        demand.next_read().await;
        demand.is_active.store(true, Ordering::Relaxed);
        let mut idle = 0;
        while idle < IDLE_RENEWALS {
            let Some(inner) = this.upgrade() else { return };
            if inner.leads() && demand.is_stated.load(Ordering::Relaxed) {
                inner.beat().await;
            }
            // At multiples of the node's clock, so that its groups share their messages.
            let wait_us = RENEWAL_INTERVAL_US - inner.context.clock.boot_us() % RENEWAL_INTERVAL_US;
            drop(inner);
            tokio::time::sleep(Duration::from_micros(wait_us)).await;
            idle = if demand.take_read() { 0 } else { idle + 1 };
        }
        demand.is_active.store(false, Ordering::Relaxed);
    }
}

impl<M: StateMachine> Replica<M> {
    /// The term in which this replica leads, if nobody else can have been elected until now. A read before the call, of
    /// a machine whose last entry is of this term, shows every write acknowledged before the read.
    ///
    /// The call also asks for a lease, so the first one after a pause finds none.
    pub fn leased_term(&self) -> Option<u64> {
        let inner = &self.inner;
        if self.clock().deviates() {
            return None;
        }
        let term = self.own_vote()?.leader_id.term;
        inner.context.lease_demand.on_read();
        let holds = inner.context.has_lease(term)
            && (inner.handed_over.load(Ordering::Acquire) < term
                || is_disabled(Safeguard::LeaseEnds))
            && self.votes();
        holds.then_some(term)
    }

    /// The leadership is about to be handed over.
    pub(super) fn end_lease(&self) {
        self.inner.handed_over.store(ALL_TERMS, Ordering::Release);
    }

    /// The transfer has begun in `term`: later terms have a lease again. If this is never called, no term has one.
    pub(super) fn lease_ended(&self, term: u64) {
        self.inner.handed_over.store(term, Ordering::Release);
    }
}
