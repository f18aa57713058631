//! Paces the appends to followers that the majority does not need (docs/adr/0003).
//!
//! An append costs both nodes about the same however many entries it carries. This module decides only when a follower
//! gets its entries, never what is committed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::{GroupId, LogKey, NodeId, ReplicaId};
use tokio::sync::Notify;

use crate::election::quorum::is_majority;
use crate::log::store::LogStore;
use crate::log_clock::LogClock;
use crate::types::LogId;

/// A pause checks this often whether the follower is needed. If another one stalls, a write waits for two checks.
const CHECK_US: u64 = 5_000;
/// Longest time for which entries or a commit index are withheld.
const SHARD_LAG_US: u64 = 5 * CHECK_US;
/// Shorter, because the controller's followers publish the routing table.
const CONTROLLER_LAG_US: u64 = CHECK_US;
/// So many withheld entries end a pause.
const WITHHELD_MAX: u64 = 32;
/// One pause in so many is skipped. All followers then get the same entry at once, and the fastest serve the majority.
const CONTEST_EVERY: u64 = 8;

/// Paces a leader's appends to its spare followers, which the majority does not need.
pub(crate) struct FollowerPacing {
    own: ReplicaId,
    lag_us: u64,
    log: LogStore,
    clock: Arc<LogClock>,
    /// The newest entry that each voter acknowledged. Held for moments.
    matched: Mutex<BTreeMap<ReplicaId, LogId>>,
    /// The last term whose leadership was handed over.
    handed_over: AtomicU64,
    /// The node that waits for a commit index, and that index. A torn pair only costs a frame or a delay.
    urgent: (AtomicU64, AtomicU64),
    /// The highest index for which a client has awaited the spare followers.
    awaited: AtomicU64,
    hurried: Notify,
}

/// A time in which one follower gets no entries.
#[derive(Debug)]
pub(crate) struct AppendPause {
    pub(crate) check_at: Instant,
    /// The next pause is to be skipped: see `CONTEST_EVERY`.
    pub(crate) ends_in_contest: bool,
    until: Instant,
    /// Index that the follower has acknowledged.
    pub(crate) matched: u64,
    /// Index that must be committed at the next check.
    expected: u64,
}

impl FollowerPacing {
    pub(crate) fn new(key: LogKey, log: LogStore, clock: Arc<LogClock>) -> Self {
        let is_shard = key.group != GroupId::CONTROLLER;
        let lag_us = if is_shard { SHARD_LAG_US } else { CONTROLLER_LAG_US };
        let (matched, handed_over, urgent, awaited, hurried) = Default::default();
        FollowerPacing {
            own: key.replica,
            lag_us,
            log,
            clock,
            matched,
            handed_over,
            urgent,
            awaited,
            hurried,
        }
    }

    pub(crate) fn hurry(&self, node: NodeId, index: u64) {
        self.urgent.0.store(node.0, Ordering::SeqCst);
        self.urgent.1.store(index, Ordering::SeqCst);
        self.hurried.notify_waiters();
    }

    /// Ends the pauses of all followers that lack `index`.
    pub(crate) fn hurry_all(&self, index: u64) {
        if self.awaited.fetch_max(index, Ordering::SeqCst) < index {
            self.hurried.notify_waiters();
        }
    }

    /// Waits until `node` needs a commit index above `sent`, or an entry above `matched`. It misses the group's first
    /// hurry, so that a group without cross-shard batches and `WAIT` registers no waiter.
    pub(crate) async fn hurried(&self, node: NodeId, sent: u64, matched: u64) {
        while self.urgent.1.load(Ordering::SeqCst) > 0 || self.awaited.load(Ordering::SeqCst) > 0 {
            let hurried = self.hurried.notified();
            if self.awaited.load(Ordering::SeqCst) > matched
                || self.urgent.0.load(Ordering::SeqCst) == node.0
                    && self.urgent.1.load(Ordering::SeqCst) > sent
            {
                return;
            }
            hurried.await;
        }
        std::future::pending().await
    }

    pub(crate) fn lag_max(&self) -> Duration {
        Duration::from_micros(self.lag_us)
    }

    /// Records that `follower` acknowledged `last`. True if a majority had it before. The commit index alone does not
    /// show that: a busy leader reads several answers before openraft counts the first.
    pub(crate) fn on_matched(&self, follower: ReplicaId, last: LogId) -> bool {
        let is_committed = Some(last) <= self.log.committed();
        let is_flushed = self.log.timer().is_flushed(last.index);
        let mut matched = self.matched.lock();
        matched.insert(follower, last);
        self.clock.with_voters(|halves| {
            matched.retain(|id, _| halves.iter().any(|half| half.contains(id)));
            let holds = |id: &ReplicaId| match *id == self.own {
                true => is_flushed,
                false => *id != follower && matched.get(id) >= Some(&last),
            };
            is_committed || is_majority(halves, holds)
        })
    }

    /// Pauses end at their next check for the rest of `term`: the successor needs the whole log.
    pub(crate) fn on_hand_over(&self, term: u64) {
        self.handed_over.fetch_max(term, Ordering::Relaxed);
    }

    /// Begins a pause. Its times are multiples of the node's clock, so that all groups led here share the wake-up, the
    /// message and the follower's flush.
    pub(crate) fn pause(&self, matched: u64) -> AppendPause {
        let (at, boot_us) = (now(), self.clock.boot_us());
        let next = |step_us: u64| at + Duration::from_micros(step_us - boot_us % step_us);
        AppendPause {
            check_at: next(CHECK_US),
            ends_in_contest: (boot_us / self.lag_us).is_multiple_of(CONTEST_EVERY),
            until: next(self.lag_us),
            matched,
            // The first check may come at once.
            expected: 0,
        }
    }

    /// Call it at `check_at`. False if the pause is over.
    pub(crate) fn extend(&self, pause: &mut AppendPause) -> bool {
        let last = self.log.last_index();
        let is_needed = self.log.committed().is_none_or(|id| id.index < pause.expected)
            || last >= pause.matched + WITHHELD_MAX
            || self.handed_over.load(Ordering::Relaxed) >= self.log.vote_term();
        let at = now();
        while pause.check_at <= at.min(pause.until) {
            pause.check_at += Duration::from_micros(CHECK_US);
        }
        pause.expected = last;
        !is_needed && at < pause.until
    }
}
