//! The replies that wait for the node's budget. Those of one class wait in order of arrival (INV-10).
//!
//! A failed attempt has measured its reply. The first in the queue waits until that many bytes fit, and gets them as a
//! *grant*. Its next attempt spends the grant, so no other reply can take the room.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use raftcache_core::types::{Error, Resource};

use super::{HeldReplyBytes, ReadingPace, ReplyBudget};
use crate::byte_budget::{BudgetClass, ReservedBytes};
use crate::runtime::backoff::Backoff;

/// The first in the queue polls, so that releasing a reply wakes nobody.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(16));

#[derive(Debug, Default)]
pub(super) struct ReplyGrant {
    /// The values that did not fit since the last wait.
    missing_bytes: AtomicUsize,
    /// Up to this size, the reply fits whatever others hold.
    granted_bytes: AtomicUsize,
    /// The part of the grant that no value uses yet. It counts against the connection and the node.
    unspent_bytes: AtomicUsize,
}

impl HeldReplyBytes {
    pub(super) fn on_missing(&self, bytes: usize) {
        self.grant.missing_bytes.fetch_add(bytes, Relaxed);
    }

    #[inline]
    pub(super) fn spend_grant(&self, bytes: usize) {
        let spend = |unspent: usize| (unspent > 0).then(|| unspent.saturating_sub(bytes));
        if let Ok(unspent) = self.grant.unspent_bytes.try_update(Relaxed, Relaxed, spend) {
            self.share.subtract(unspent.min(bytes));
        }
    }
}

impl ReplyBudget {
    /// Checks that `bytes` more fit, and moves the connection to the class of its new size. The reply held `own` before, and
    /// its connection `connection`. A reply that may wait does not overtake the queue.
    #[inline(never)]
    pub(super) fn enter_class(
        &self,
        held: &HeldReplyBytes,
        own: usize,
        connection: usize,
        bytes: usize,
    ) -> Result<(), Error> {
        if own.saturating_add(bytes) <= held.grant.granted_bytes.load(Relaxed) {
            held.spend_grant(bytes);
            return Ok(());
        }
        let all = &held.share.replies.all;
        let enter = |class: BudgetClass| -> Result<(), Error> {
            if self.is_waiting() && all.has_waiters(class) {
                return Err(Error::exhausted(Resource::ReplyBytes, all.limit()));
            }
            held.share.check(own, connection, bytes, || class)?;
            held.share.update_class(Some(class));
            Ok(())
        };
        let total = connection.saturating_add(bytes);
        match enter(self.class.unwrap_or_else(|| held.share.class_for(total))) {
            Err(_) if self.class.is_none() && *held.share.pace.lock() == ReadingPace::Quick => {
                enter(BudgetClass::QUICK_READERS)
            }
            entered => entered,
        }
    }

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
        let (share, all) = (&held.share, &held.share.replies.all);
        let held_by_waiters = &share.replies.demand.held_by_waiters;
        held.spend_grant(usize::MAX);
        let mut queued = ReservedBytes::new(held_by_waiters);
        queued.grow(share.load());
        let more = bytes.saturating_sub(held.load()).min(self.bytes_max);
        let total = || share.load().saturating_add(more);
        let class = share.class_for(total());
        let _first = all.queue(class).lock().await;

        // Waiters would wait for each other, so the first goes once little else is left to be sent.
        let is_nearly_alone =
            || all.used().saturating_sub(held_by_waiters.used()) <= all.limit() / 4;
        let mut backoff = BACKOFF;
        while !share.has_room(total(), class) && !is_nearly_alone() {
            share.replies.demand.on_unmet();
            tokio::time::sleep(backoff.pause()).await;
        }
        share.add(more);
        share.update_class(Some(class));
        held.grant.unspent_bytes.fetch_add(more, Relaxed);
        held.grant.granted_bytes.store(bytes, Relaxed);
        held.grant.missing_bytes.store(0, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_with;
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
        let unread = node.share().hold(4 * MIB);
        let first = budget();
        first.reserve(3 * MIB).unwrap_err();
        {
            let mut wait = pin!(first.wait_for(first.needed_bytes()));
            timeout(LONG, &mut wait).await.unwrap_err();
            budget().reserve(MIB).expect("another size does not wait behind it");
            let quick = node.share();
            quick.set_pace(ReadingPace::Quick);
            quick.budget(usize::MAX).queueing().reserve(3 * MIB).expect("nor does a quick reader");
            unread.resize(2 * MIB);
            budget().reserve(3 * MIB).expect_err("it would overtake");
            timeout(LONG, wait).await.unwrap();
        }
        budget().reserve(3 * MIB).expect_err("the room is granted");
        first.reserve(3 * MIB).unwrap();
        assert!(node.all.used() <= 8 * MIB);
        drop((first, unread));
        assert_eq!(node.all.used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_have_been_slow_leave_room_for_a_new_one_of_their_size() {
        let node = NodeReplyBudget::new(128 * MIB, 64 * MIB, &Metrics::new());
        let slow = || {
            let share = node.share();
            share.set_pace(ReadingPace::Slow);
            share.budget(usize::MAX).queueing()
        };
        let fitting = repeat_with(slow).take_while(|budget| budget.reserve(10 * MIB).is_ok());
        let (_crowd, waiter) = (Vec::from_iter(fitting), slow());
        assert!(!node.share().is_node_short());
        let mut wait = pin!(waiter.wait_for(10 * MIB));
        timeout(LONG, &mut wait).await.unwrap_err();
        assert!(node.share().is_node_short());
        node.share().budget(usize::MAX).queueing().reserve(10 * MIB).unwrap();
        slow().reserve(MIB).expect("a shorter reply does not wait with them");
    }

    #[tokio::test(start_paused = true)]
    async fn replies_that_hold_the_whole_budget_do_not_wait_for_each_other() {
        let node = NodeReplyBudget::new(8 * MIB, 8 * MIB, &Metrics::new());
        let budgets = [(); 2].map(|()| node.share().budget(usize::MAX).queueing());
        budgets.iter().for_each(|budget| budget.force_reserve(5 * MIB));
        let finish = async |budget: ReplyBudget| {
            budget.wait_for(7 * MIB).await;
            budget.reserve(MIB).unwrap();
        };
        timeout(LONG, futures_util::future::join_all(budgets.map(finish))).await.unwrap();
        assert_eq!(node.all.used(), 0);
    }
}
