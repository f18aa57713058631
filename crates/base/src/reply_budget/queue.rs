//! The replies that wait for the node's budget, in order of arrival (INV-10).
//!
//! A failed attempt has measured its reply. The first in the queue waits until that many bytes fit, and gets them as a
//! *grant*. Its next attempt spends the grant, so no other reply can take the room.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use raftcache_core::types::{Error, Resource};

use super::{ConnectionReplyBudget, HeldReplyBytes, ReplyBudget};
use crate::byte_budget::ReservedBytes;
use crate::runtime::backoff::Backoff;

/// The first in the queue polls, so that releasing a reply wakes nobody.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(16));
/// A few dozen connections with this much unread fill the default budget.
const LARGE_HOLDER_BYTES: usize = 8 << 20;

#[derive(Debug, Default)]
pub(super) struct ReplyGrant {
    /// The values that did not fit since the last wait.
    missing_bytes: AtomicUsize,
    /// Up to this size, the reply fits whatever others hold.
    granted_bytes: AtomicUsize,
    /// The part of the grant that no value uses yet. It counts against the node.
    unspent_bytes: AtomicUsize,
}

impl ConnectionReplyBudget {
    pub fn is_large_holder(&self) -> bool {
        self.load() >= LARGE_HOLDER_BYTES
    }

    /// Whether any reply of the node waits for the budget.
    pub fn has_waiters(&self) -> bool {
        self.replies.queue.held.used() > 0
    }
}

impl HeldReplyBytes {
    /// Checks that `bytes` more fit a reply that may wait. It does not overtake the queue.
    pub(super) fn check_in_order(
        &self,
        own: usize,
        connection: usize,
        node: usize,
        bytes: usize,
    ) -> Result<(), Error> {
        let replies = &self.share.replies;
        if own.saturating_add(bytes) <= self.grant.granted_bytes.load(Relaxed) {
            self.spend_grant(bytes);
            Ok(())
        } else if self.share.has_waiters() {
            Err(Error::exhausted(Resource::ReplyBytes, replies.all.limit()))
        } else {
            self.share.check(own, connection, node, bytes)
        }
    }

    pub(super) fn on_missing(&self, bytes: usize) {
        self.grant.missing_bytes.fetch_add(bytes, Relaxed);
    }

    #[inline]
    pub(super) fn spend_grant(&self, bytes: usize) {
        let spend = |unspent: usize| (unspent > 0).then(|| unspent.saturating_sub(bytes));
        if let Ok(unspent) = self.grant.unspent_bytes.try_update(Relaxed, Relaxed, spend) {
            self.share.replies.all.subtract(unspent.min(bytes));
        }
    }
}

impl ReplyBudget {
    /// The size that the reply would have had if all its values had fitted. It is at least twice a grant that was too
    /// small, so that a growing reply queues only a few times.
    pub fn needed_bytes(&self) -> usize {
        let Some(held) = &self.held else { return 0 };
        let measured = held.load() + held.grant.missing_bytes.load(Relaxed);
        // A forwarded value is measured with the overhead of its frame, and charged with that of a reply.
        (measured + measured / 16).max(2 * held.grant.granted_bytes.load(Relaxed))
    }

    /// Whether a value has not fitted since the last wait ended.
    pub fn has_missed(&self) -> bool {
        self.held.as_ref().is_some_and(|held| held.grant.missing_bytes.load(Relaxed) > 0)
    }

    /// Forgets the values that did not fit, before an attempt that measures them again.
    pub fn forget_missing(&self) {
        if let Some(held) = &self.held {
            held.grant.missing_bytes.store(0, Relaxed);
        }
    }

    /// Waits until the reply may grow to `bytes`. Cancel safe.
    pub async fn wait_for(&self, bytes: usize) {
        let Some(held) = &self.held else { return };
        let all = &held.share.replies.all;
        let queue = &held.share.replies.queue;
        held.spend_grant(usize::MAX);
        let mut queued = ReservedBytes::new(&queue.held);
        queued.grow(held.share.load().max(1));
        let _first = queue.first.lock().await;

        let more = bytes.saturating_sub(held.load()).min(self.bytes_max);
        // A reply that can never fit goes once little is left to be sent. The node then holds its limit and one reply.
        let is_nearly_alone = || all.used().saturating_sub(queue.held.used()) <= all.limit() / 4;
        let mut backoff = BACKOFF;
        while !all.allows(all.used().saturating_add(more)) && !is_nearly_alone() {
            tokio::time::sleep(backoff.pause()).await;
        }
        all.add(more);
        held.grant.unspent_bytes.fetch_add(more, Relaxed);
        held.grant.granted_bytes.store(bytes, Relaxed);
        held.grant.missing_bytes.store(0, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::time::timeout;

    use super::*;
    use crate::metrics::Metrics;
    use crate::reply_budget::NodeReplyBudget;

    const MIB: usize = 1 << 20;
    const LONG: Duration = Duration::from_secs(100);

    #[tokio::test(start_paused = true)]
    async fn a_reply_waits_in_order_and_keeps_its_room() {
        let node = NodeReplyBudget::new(8 * MIB, 8 * MIB, &Metrics::new());
        let budget = || node.share().budget(usize::MAX).queueing();
        let unread = node.share().hold(6 * MIB);
        let first = budget();
        first.reserve(4 * MIB).unwrap_err();
        {
            let mut wait = pin!(first.wait_for(first.needed_bytes()));
            timeout(LONG, &mut wait).await.unwrap_err();
            budget().reserve(MIB).expect_err("it would overtake");
            budget().reserve(1_000).expect("a small reply never waits");
            unread.resize(3 * MIB);
            timeout(LONG, wait).await.unwrap();
        }
        budget().reserve(2 * MIB).expect_err("the room is granted");
        first.reserve(4 * MIB).unwrap();
        assert!(node.all.used() <= 8 * MIB);
        drop((first, unread));
        assert_eq!(node.all.used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn replies_that_hold_the_whole_budget_do_not_wait_for_each_other() {
        let node = NodeReplyBudget::new(8 * MIB, 8 * MIB, &Metrics::new());
        let budgets = [(); 2].map(|()| node.share().budget(usize::MAX).queueing());
        budgets.iter().for_each(|budget| budget.reserve(3 * MIB).unwrap());
        let finish = async |budget: ReplyBudget| {
            budget.reserve(3 * MIB).unwrap_err();
            budget.wait_for(budget.needed_bytes()).await;
            budget.reserve(3 * MIB).unwrap();
        };
        timeout(LONG, futures_util::future::join_all(budgets.map(finish))).await.unwrap();
        assert_eq!(node.all.used(), 0);
    }
}
