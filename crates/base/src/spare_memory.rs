//! The memory that a node keeps for large requests and replies. They reserve it before they buffer (INV-8).
//!
//! New reservations wait in the queue of their [`BudgetClass`], and hold nothing meanwhile. A reservation that grows does
//! hold memory, so two of them could wait for each other. Therefore one at a time may take more than its class has room for,
//! and one slow sender beside it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use raftcache_core::types::limits::MESSAGE_BYTES_MAX;
use raftcache_core::types::{Error, Resource};
use tokio::sync::Notify;
use tokio::time::{timeout, timeout_at};

use crate::byte_budget::{BudgetClass, ByteBudget, ClassBytes};
use crate::runtime::clock::{Instant, now};

/// Longest wait, whatever the caller's deadline.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// One node's spare memory, which large requests and replies reserve. Cheap to clone. The default has no limit.
#[derive(Clone, Debug, Default)]
pub struct LargeRequestMemory(Arc<LargeRequestPool>);

#[derive(Debug, Default)]
struct LargeRequestPool {
    budget: ByteBudget,
    /// What the process may still take, as last measured.
    free_bytes: AtomicUsize,
    /// A live reservation has grown past the limit. The second is for slow senders, which may keep it for long.
    is_overdrawn: [AtomicBool; 2],
    released: Notify,
    /// Grows whenever a holder releases memory, or has received more of its request.
    progress: AtomicUsize,
}

/// Reserved bytes; released on drop.
#[derive(Debug)]
#[must_use]
pub struct LargeRequestReservation {
    pool: Arc<LargeRequestPool>,
    reserved: ClassBytes,
    overdraws: bool,
}

impl LargeRequestMemory {
    pub(crate) fn new(budget: ByteBudget) -> Self {
        LargeRequestMemory(Arc::new(LargeRequestPool { budget, ..LargeRequestPool::default() }))
    }

    /// `Budgets::limit_spare` also reports the limit as a metric.
    pub(crate) fn set_limit(&self, bytes_max: usize) {
        self.0.budget.set_bytes_max(bytes_max);
        self.0.released.notify_waiters();
    }

    pub(crate) fn budget(&self) -> &ByteBudget {
        &self.0.budget
    }

    pub fn used_bytes(&self) -> usize {
        self.0.budget.used()
    }

    /// Also wakes the waiting reservations, because other budgets may have returned memory to the pool.
    pub(crate) fn set_free_bytes(&self, bytes: usize) {
        self.0.free_bytes.store(bytes, SeqCst);
        self.0.released.notify_waiters();
    }

    /// The most that one request may use now: the limit, or the process's free memory if that is more.
    pub fn largest_bytes(&self) -> usize {
        self.0.budget.bytes_max().max(self.0.free_bytes.load(SeqCst))
    }

    /// Waits until `bytes` fit, or half of the limit is free: a reply must not wait for its own request.
    ///
    /// # Errors
    /// `ResourceExhausted` at the deadline, or after 10 s.
    pub async fn reserve(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<LargeRequestReservation, Error> {
        let mut reservation = self.reservation(class_of_work(bytes));
        reservation.grow(bytes, deadline).await?;
        Ok(reservation)
    }

    /// Reserves `bytes` without waiting.
    ///
    /// # Errors
    /// `ResourceExhausted` if the bytes do not fit, or others wait.
    pub fn try_reserve(&self, bytes: usize) -> Result<LargeRequestReservation, Error> {
        let mut reservation = self.reservation(class_of_work(bytes));
        reservation.try_grow(bytes)?;
        Ok(reservation)
    }

    /// Counts bytes that are in memory already, without checking the limit.
    pub fn hold(&self, bytes: usize) -> LargeRequestReservation {
        let mut reservation = self.reservation(BudgetClass::NODE);
        reservation.reserved.resize(bytes);
        reservation
    }

    /// Creates an empty reservation, for a request that its client has yet to send.
    pub fn reservation(&self, class: BudgetClass) -> LargeRequestReservation {
        let reserved = ClassBytes::new(&self.0.budget, class);
        LargeRequestReservation { pool: Arc::clone(&self.0), reserved, overdraws: false }
    }
}

/// The node's own work shares no class with senders, which reserve only above `MESSAGE_BYTES_MAX`.
fn class_of_work(bytes: usize) -> BudgetClass {
    if bytes > MESSAGE_BYTES_MAX { BudgetClass::NODE } else { BudgetClass::of_size(bytes) }
}

impl LargeRequestPool {
    fn exhausted(&self) -> Error {
        Error::exhausted(Resource::SpareMemory, self.budget.limit())
    }
}

impl LargeRequestReservation {
    pub fn bytes(&self) -> usize {
        self.reserved.bytes()
    }

    /// Whether it has taken more than its class has room for.
    pub fn overdraws(&self) -> bool {
        self.overdraws
    }

    /// Reserves `more` bytes. Cancel safe.
    ///
    /// # Errors
    /// `ResourceExhausted` at the deadline, or after 10 s. The reservation is unchanged.
    pub async fn grow(&mut self, more: usize, deadline: Instant) -> Result<(), Error> {
        if self.try_grow(more).is_ok() {
            return Ok(());
        }
        // Boxed, so that the futures of callers stay small.
        let waited =
            Box::pin(timeout_at(deadline.min(now() + WAIT_MAX), self.wait_for(more))).await;
        waited.map_err(|_| self.pool.exhausted())
    }

    /// Reserves `more` bytes, however long the queue is. False if no holder has made progress for `patience`. Cancel safe.
    pub async fn grow_in_turn(&mut self, more: usize, patience: Duration) -> bool {
        let pool = Arc::clone(&self.pool);
        let mut grown = pin!(self.wait_for(more));
        loop {
            let before = pool.progress.load(SeqCst);
            if timeout(patience, &mut grown).await.is_ok() {
                return true;
            }
            if pool.progress.load(SeqCst) == before {
                return false;
            }
        }
    }

    /// More of the request has arrived, so its memory will be released.
    pub fn on_progress(&self) {
        self.pool.progress.fetch_add(1, SeqCst);
    }

    /// Reserves `more` bytes without waiting.
    ///
    /// # Errors
    /// `ResourceExhausted` if the bytes do not fit, or if the reservation is empty and others wait.
    pub fn try_grow(&mut self, more: usize) -> Result<(), Error> {
        let is_next = self.bytes() > 0 || !self.pool.budget.has_waiters(self.reserved.class());
        if more == 0 || (is_next && self.take(more)) { Ok(()) } else { Err(self.pool.exhausted()) }
    }

    /// Releases all but `bytes`.
    pub fn shrink_to(&mut self, bytes: usize) {
        let freed = self.bytes().saturating_sub(bytes);
        if freed == 0 {
            return;
        }
        self.reserved.resize(bytes);
        self.on_progress();
        if self.bytes() == 0 && std::mem::take(&mut self.overdraws) {
            self.is_overdrawn().store(false, SeqCst);
        }
        self.pool.released.notify_waiters();
    }

    async fn wait_for(&mut self, more: usize) {
        let pool = Arc::clone(&self.pool);
        let queue = pool.budget.queue(self.reserved.class());
        let _first = if self.bytes() == 0 { Some(queue.lock().await) } else { None };
        loop {
            // Created before the check, so that it sees every later release.
            let released = pool.released.notified();
            if self.take(more) {
                return;
            }
            released.await;
        }
    }

    fn is_overdrawn(&self) -> &AtomicBool {
        &self.pool.is_overdrawn[usize::from(self.reserved.class() == BudgetClass::SLOW_CLIENTS)]
    }

    fn take(&mut self, more: usize) -> bool {
        if self.reserved.try_grow(more) {
            return true;
        }
        let budget = &self.pool.budget;
        let (of_class, of_all) = self.reserved.others();
        let may_overdraw = self.bytes() > 0
            || of_all <= budget.bytes_max() / 2
            || budget.may_exceed(of_class, of_all);
        if !may_overdraw || (!self.overdraws && self.is_overdrawn().swap(true, SeqCst)) {
            return false;
        }
        self.overdraws = true;
        self.reserved.resize(self.bytes() + more);
        true
    }
}

impl Drop for LargeRequestReservation {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use raftcache_core::types::{Outcome, Reason};

    use super::*;

    fn spare(bytes_max: usize) -> (LargeRequestMemory, Instant) {
        let spare = LargeRequestMemory::default();
        spare.set_limit(bytes_max);
        (spare, now() + 2 * WAIT_MAX)
    }

    #[tokio::test(start_paused = true)]
    async fn reservations_wait_in_order_and_give_up_in_time() {
        let (spare, deadline) = spare(100);
        let first = spare.try_reserve(60).unwrap();
        let mut oversized = Box::pin(spare.reserve(150, deadline));
        assert!(oversized.as_mut().now_or_never().is_none());
        assert!(spare.try_reserve(1).is_err(), "it would overtake");
        drop(first);
        let oversized = oversized.await.unwrap();
        let error = spare.reserve(1, deadline).await.unwrap_err();
        assert_eq!(
            error.reason,
            Reason::ResourceExhausted { what: Resource::SpareMemory, limit: 100 }
        );
        assert_eq!(error.outcome(), Outcome::Rejected);
        drop(oversized);
        assert_eq!(spare.used_bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_waits_for_as_long_as_a_holder_makes_progress() {
        let (spare, _) = spare(100);
        let (holder, mut waiter) = (spare.hold(90), spare.reservation(BudgetClass::NODE));
        let mut grown = pin!(waiter.grow_in_turn(90, WAIT_MAX));
        for _ in 0..20 {
            timeout(WAIT_MAX / 2, &mut grown).await.unwrap_err();
            holder.on_progress();
        }
        assert!(!grown.await);
    }

    #[tokio::test]
    async fn a_reply_does_not_wait_for_its_request() {
        let (spare, _) = spare(100);
        let _request = spare.try_reserve(33).unwrap();
        let _reply = spare.try_reserve(100).unwrap();
        assert!(spare.try_reserve(1).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn growing_reservations_do_not_wait_for_each_other() {
        let (spare, deadline) = spare(100);
        let (mut first, mut second) = (spare.hold(50), spare.hold(50));
        first.try_grow(10).unwrap();
        first.try_grow(10).unwrap();
        let mut waiting = Box::pin(second.grow(70, deadline));
        assert!(waiting.as_mut().now_or_never().is_none(), "only one exceeds the limit");
        drop(first);
        waiting.await.unwrap();
        assert_eq!(spare.used_bytes(), 120);
    }
}
