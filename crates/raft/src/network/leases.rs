//! The promises that a leader requests with its appends, and the lease that they make.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::ReplicaId;
use tokio::sync::Notify;

use super::NetworkContext;
use crate::election::quorum::is_majority;
use crate::safeguards::RaftSafeguards as _;
use crate::settings::lease;

/// The promise on a link without delay. A failover under lease reads takes up to this long.
const PROMISE_BASE_MS: u32 = 100;
/// A lease counts from the send time of one heartbeat, and must last until the next is answered.
const PROMISE_ROUND_TRIPS: u64 = 3;

/// Whether a leader needs promises. No guarantee rests on these flags: only reported promises count.
#[derive(Debug, Default)]
pub(crate) struct LeaseDemand {
    /// The group has reached the floor, where an append states the promise that it wants.
    pub(crate) is_stated: AtomicBool,
    /// Lease reads arrived lately.
    pub(crate) is_active: AtomicBool,
    /// One arrived since the last renewal.
    has_read: AtomicBool,
    first_read: Notify,
}

impl LeaseDemand {
    pub(crate) fn on_read(&self) {
        if !self.has_read.load(Ordering::Relaxed) {
            self.has_read.store(true, Ordering::Relaxed);
            self.first_read.notify_one();
        }
    }

    /// Whether a lease read arrived since the last call.
    pub(crate) fn take_read(&self) -> bool {
        self.has_read.swap(false, Ordering::Relaxed)
    }

    /// Waits for a lease read. For one waiter.
    pub(crate) async fn next_read(&self) {
        while !self.take_read() {
            self.first_read.notified().await;
        }
    }

    /// See `AppendExtras::promise_ms`.
    pub(super) fn promise_ms(&self, follower: &FollowerLease) -> Option<u32> {
        let link_ms = PROMISE_ROUND_TRIPS * follower.round_trip_us.unwrap_or(0) / 1_000;
        let wanted_ms = PROMISE_BASE_MS.saturating_add(link_ms.try_into().unwrap_or(u32::MAX));
        let is_active = self.is_active.load(Ordering::Relaxed);
        self.is_stated.load(Ordering::Relaxed).then_some(if is_active { wanted_ms } else { 0 })
    }
}

/// One follower's part in the lease. Times are microseconds of the leader's boot clock.
#[derive(Debug, Default)]
pub(super) struct FollowerLease {
    /// The term, and until when its leader relies on the follower's promises.
    until: (u64, u64),
    /// Smoothed as TCP's is (RFC 6298).
    round_trip_us: Option<u64>,
}

impl FollowerLease {
    pub(super) fn on_acknowledged(
        &mut self,
        term: u64,
        sent_us: u64,
        now_us: u64,
        promise_ms: u32,
    ) {
        let took_us = now_us.saturating_sub(sent_us);
        self.round_trip_us = Some((7 * self.round_trip_us.unwrap_or(took_us) + took_us) / 8);
        let promise_ms = if is_disabled(Safeguard::LeaseByPromise) { u32::MAX } else { promise_ms };
        let lease_us = lease(Duration::from_millis(promise_ms.into())).as_micros();
        let lease_us = u64::try_from(lease_us).expect("a lease is shorter than a second");
        self.until = self.until.max((term, sent_us + lease_us));
    }
}

impl NetworkContext {
    /// Whether the leader of `term` can rely on the promises of a majority now.
    pub(crate) fn has_lease(&self, term: u64) -> bool {
        let (now_us, followers) = (self.clock.boot_us(), self.followers.lock());
        let is_bound = |id: &ReplicaId| {
            let until = followers.get(id).map(|follower| follower.lock().lease.until);
            *id == self.own || until.is_some_and(|(of, until_us)| of == term && now_us < until_us)
        };
        self.clock.with_voters(|halves| is_majority(halves, is_bound))
    }
}
