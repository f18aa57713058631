//! Admission control: bounds the requests in flight (INV-8), and drains them for a graceful stop.
//!
//! The limits are count, bytes and delay. On an overloaded node, requests wait for a processor before admission sees
//! them. Front ends therefore pass the arrival time, and the wait until admission is treated as queue delay
//! (`time::queue_delay`).
//!
//! Redis clients are not refused by these limits. They wait earlier, in `batch_queue`. `execute::protocol_turns` shares an
//! overloaded node between them and the others.

pub(crate) mod batch_queue;
pub(crate) mod rate_limit;
pub(crate) mod shedder;

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::{Histogram, IntCounter};
use raftcache_base::byte_budget::{ByteBudget, ReservedBytes};
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::section;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::text::units::{size, time};
use raftcache_core::types::error::RETRY_AFTER;
use raftcache_core::types::limits::{
    ADMISSION_DELAY_IN_FLIGHT_MIN, MESSAGE_BYTES_MAX, ORDINARY_ENTRY_STEPS_MAX,
};
use raftcache_core::types::{Error, Reason, Resource};
use raftcache_raft::delay::{self, DelayWatch};
use raftcache_raft::metrics::RaftMetrics;
use tokio::sync::Notify;

use crate::safeguards::ServiceSafeguards as _;

/// An operation then costs 100 ns, so rounding to nanoseconds changes a rate by at most 1 %.
const RATE_MAX: u32 = 10_000_000;

section! {
    /// Limits of the requests in flight, and of their rate: section `admission`.
    #[derive(Copy)]
    pub struct AdmissionLimits {
        /// Requests in progress, including those that peers have forwarded. The pipelines of Redis clients count apart, and
        /// [wait](docs/operate/shed-load.md#redis-clients-wait) at a quarter of this limit and of the next.
        requests_max: usize = 64 * 1024, 1..=1 << 20;
        /// Size of their keys and values. The last request can exceed the limit. Capped at 1/8 of `memory.process_max`.
        #[serde(with = "size")]
        requests_size_max: usize = 256 << 20, 1..=1 << 40;
        /// Target wait for a CPU. It works like `raft.queue_delay_target`.
        #[serde(with = "time")]
        delay_target: Duration = time::ms(20), time::ms(1)..=time::secs(60);
        /// [Operations per second](docs/operate/shed-load.md#limit-the-rate) of all clients of this node. 0 means no
        /// limit.
        rate: u32 = 0, 0..=RATE_MAX;
        /// Operations that may come at once under that rate. 0 means those of one second.
        burst: u32 = 0, 0..=RATE_MAX;
        /// As `admission.rate`, for each user.
        user_rate: u32 = 0, 0..=RATE_MAX;
        /// As `admission.burst`, for each user.
        user_burst: u32 = 0, 0..=RATE_MAX;
        /// As `admission.rate`, for each IP address.
        address_rate: u32 = 0, 0..=RATE_MAX;
        /// As `admission.burst`, for each IP address.
        address_burst: u32 = 0, 0..=RATE_MAX;
        /// Percent of the available CPU time above which the node
        /// [sheds requests](docs/operate/shed-load.md#shed-by-cpu). 0 means never.
        cpu_threshold: u8 = 0, 0..=99;
        /// Shedding begins when the average over this time is above the threshold.
        #[serde(with = "time")]
        cpu_window: Duration = time::secs(10), time::secs(1)..=time::secs(600);
    }
}

/// Counts the requests in flight and refuses those past a limit, at once.
#[derive(Debug)]
pub struct Admission {
    limits: AdmissionLimits,
    /// Invariant: the sum of the weights of the live permits (and of requests being refused).
    in_flight: AtomicUsize,
    /// The live permits of callers that wait. They count only for `drain`.
    unlimited_in_flight: AtomicUsize,
    /// The bytes of the live permits.
    budget: ByteBudget,
    /// parking_lot: held for a few instructions, never across an await.
    delay: Mutex<DelayWatch>,
    /// A copy of `delay.is_above_target()`. While it is false, a prompt request has no effect on `delay`.
    is_delayed: AtomicBool,
    waited_seconds: Histogram,
    stopping: AtomicBool,
    /// The process's memory limit while it is exceeded, else 0.
    memory_max: AtomicU64,
    idle: Notify,
    refused: IntCounter,
    refused_bytes: IntCounter,
    refused_delay: IntCounter,
    refused_stopping: IntCounter,
    refused_memory: IntCounter,
}

/// Counts admitted requests as in flight until dropped.
#[derive(Debug)]
#[must_use]
pub struct Permit<'a> {
    admission: &'a Admission,
    counter: &'a AtomicUsize,
    weight: usize,
    reserved: ReservedBytes<&'a ByteBudget>,
}

impl Admission {
    /// Requests are refused for their delay once all have waited too long for `interval`.
    pub fn new(limits: AdmissionLimits, interval: Duration, metrics: &Metrics) -> Self {
        assert!(limits.requests_max > 0, "a node that admits nothing serves nobody");
        let refused = |limit| metrics.refused.with_label_values(&[limit]);
        let waited = metrics.of::<RaftMetrics>().queue_delay.with_label_values(&["admission"]);
        let what = Resource::AdmissionDelay;
        let delay = delay::limits(limits.delay_target, interval);
        Admission {
            limits,
            in_flight: AtomicUsize::new(0),
            unlimited_in_flight: AtomicUsize::new(0),
            budget: metrics.budgets.named("requests", limits.requests_size_max),
            delay: Mutex::new(DelayWatch::new(delay, what, waited.clone())),
            is_delayed: AtomicBool::new(false),
            waited_seconds: waited,
            stopping: AtomicBool::new(false),
            memory_max: AtomicU64::new(0),
            idle: Notify::new(),
            refused: refused("requests"),
            refused_bytes: refused("request_bytes"),
            refused_delay: refused("admission_delay"),
            refused_stopping: refused("stopping"),
            refused_memory: refused("memory"),
        }
    }

    /// Like `admit`, and also checks the delay since `arrived`.
    pub fn admit_arrived(
        &self,
        weight: usize,
        bytes: usize,
        arrived: Instant,
    ) -> Result<Permit<'_>, Error> {
        // A large request counts against the spare memory, and must not shut out the small ones. Its delay is its own.
        if weight > ORDINARY_ENTRY_STEPS_MAX || bytes > MESSAGE_BYTES_MAX {
            return self.admit(weight.min(ORDINARY_ENTRY_STEPS_MAX), bytes.min(MESSAGE_BYTES_MAX));
        }
        let permit = self.admit(weight, bytes)?;
        let waited = now().saturating_duration_since(arrived);
        if waited >= self.limits.delay_target || self.is_delayed.load(Ordering::Relaxed) {
            self.check_delay(arrived)?;
        } else {
            self.waited_seconds.observe(waited.as_secs_f64());
        }
        Ok(permit)
    }

    #[cold]
    fn check_delay(&self, arrived: Instant) -> Result<(), Error> {
        let mut delay = self.delay.lock();
        if self.in_flight.load(Ordering::Relaxed) < ADMISSION_DELAY_IN_FLIGHT_MIN {
            delay.idle();
        }
        let verdict = delay.take(arrived, now(), 1);
        self.is_delayed.store(delay.is_above_target(), Ordering::Relaxed);
        verdict.inspect_err(|_| self.refused_delay.inc())
    }

    /// Admits `weight` requests of `bytes` in total, or fails at once with `ResourceExhausted` or `Stopping`.
    pub fn admit(&self, weight: usize, bytes: usize) -> Result<Permit<'_>, Error> {
        let (mut permit, before) = self.count(&self.in_flight, weight)?;
        let bytes_before = permit.reserved.grow(bytes);
        if before.saturating_add(weight) > self.limits.requests_max {
            self.refused.inc();
            return Err(Error::exhausted(Resource::Requests, self.limits.requests_max));
        }
        if !self.budget.allows(bytes_before) {
            self.refused_bytes.inc();
            return Err(Error::exhausted(Resource::RequestBytes, self.budget.limit()));
        }
        Ok(permit)
    }

    /// Admits a request that another queue bounds, or fails with `Stopping`. The request takes nothing that a peer's frame
    /// needs: nodes that are full of waiting clients must still serve each other (INV-10).
    pub fn admit_unlimited(&self) -> Result<Permit<'_>, Error> {
        let counter = match is_disabled(Safeguard::SeparatePermits) {
            true => &self.in_flight,
            false => &self.unlimited_in_flight,
        };
        Ok(self.count(counter, 1)?.0)
    }

    /// Also returns the counter's previous value.
    #[inline]
    fn count<'a>(
        &'a self,
        counter: &'a AtomicUsize,
        weight: usize,
    ) -> Result<(Permit<'a>, usize), Error> {
        // Count first, look at the flag after: `stop` sets the flag first and counts after, so
        // one of the two sees the other and `drain` misses nobody.
        let before = counter.fetch_add(weight, Ordering::SeqCst);
        let reserved = ReservedBytes::new(&self.budget);
        let permit = Permit { admission: self, counter, weight, reserved };
        if self.stopping.load(Ordering::SeqCst) {
            self.refused_stopping.inc();
            return Err(Error::from(Reason::Stopping).retry_after(RETRY_AFTER));
        }
        Ok((permit, before))
    }

    /// Pass the memory limit while the process exceeds it, else `None`.
    pub fn set_memory_exceeded(&self, limit: Option<u64>) {
        self.memory_max.store(limit.unwrap_or(0), Ordering::Relaxed);
    }

    pub fn is_memory_exceeded(&self) -> bool {
        self.memory_max.load(Ordering::Relaxed) > 0
    }

    /// Admits a write that may increase memory use.
    ///
    /// # Errors
    /// `ResourceExhausted` while the process exceeds its memory limit.
    pub fn admit_growth(&self) -> Result<(), Error> {
        match self.memory_max.load(Ordering::Relaxed) {
            0 => Ok(()),
            limit => {
                self.refused_memory.inc();
                Err(Error::exhausted(
                    Resource::Memory,
                    usize::try_from(limit).unwrap_or(usize::MAX),
                ))
            }
        }
    }

    /// Refuses everything new with `Stopping` from now on.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::SeqCst);
    }

    /// True after `stop`.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::SeqCst) + self.unlimited_in_flight.load(Ordering::SeqCst)
    }

    /// Waits until no request is in flight. Call `stop` first, or it may never be so.
    pub async fn drain(&self) {
        loop {
            let idle = self.idle.notified();
            tokio::pin!(idle);
            idle.as_mut().enable();
            if self.in_flight() == 0 {
                return;
            }
            idle.await;
        }
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let admission = self.admission;
        let before = self.counter.fetch_sub(self.weight, Ordering::SeqCst);
        assert!(before >= self.weight, "a permit was given back twice");
        if before == self.weight && admission.is_stopping() {
            admission.idle.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(100);

    fn limits(requests_max: usize) -> AdmissionLimits {
        AdmissionLimits { requests_max, ..AdmissionLimits::default() }
    }

    #[test]
    fn past_so_many_bytes_a_caller_is_refused_whatever_its_number() {
        let metrics = Metrics::new();
        let limits = AdmissionLimits { requests_size_max: 1_000, ..AdmissionLimits::default() };
        let admission = Admission::new(limits, INTERVAL, &metrics);
        let first = admission.admit(1, 800).unwrap();
        let crossing = admission.admit(1, 800).unwrap();
        let error = admission.admit(1, 1).unwrap_err();
        let reason = Reason::ResourceExhausted { what: Resource::RequestBytes, limit: 1_000 };
        assert_eq!(error.reason, reason);
        assert!(error.retry_after.is_some());
        drop(first);
        let _fits = admission.admit(1, 1).unwrap();
        drop(crossing);
        assert_eq!(admission.budget.used(), 1, "a refusal holds nothing");
        assert_eq!(metrics.refused.with_label_values(&["request_bytes"]).get(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_all_wait_for_a_turn_are_refused_until_they_do_not() {
        let metrics = Metrics::new();
        let admission = Admission::new(AdmissionLimits::default(), INTERVAL, &metrics);
        let busy: Vec<_> =
            (0..ADMISSION_DELAY_IN_FLIGHT_MIN).map(|_| admission.admit(1, 1).unwrap()).collect();
        let late = 3 * AdmissionLimits::default().delay_target;
        let refused = async |admission: &Admission| {
            let arrived = now();
            tokio::time::sleep(late).await;
            admission.admit_arrived(1, 1, arrived).is_err()
        };
        assert!(!refused(&admission).await, "one late request is no overload");
        assert!(!refused(&admission).await);
        assert!(refused(&admission).await, "late for an interval");
        let error = {
            let arrived = now();
            tokio::time::sleep(late).await;
            admission.admit_arrived(1, 1, arrived).unwrap_err()
        };
        assert!(error.retry_after.is_some());
        assert_eq!(error.outcome(), raftcache_core::types::Outcome::Rejected);
        drop(admission.admit_arrived(1, 1, now()).unwrap());
        tokio::time::sleep(INTERVAL).await;
        drop(admission.admit_arrived(1, 1, now()).unwrap());
        assert!(!refused(&admission).await, "one at once, and nobody refused meanwhile, end it");
        drop(busy);
        for _ in 0..10 {
            assert!(!refused(&admission).await, "few requests are no overload");
        }
        let label = ["admission_delay"];
        assert_eq!(metrics.refused.with_label_values(&label).get(), 2);
    }

    #[test]
    fn a_large_request_leaves_room_for_small_ones() {
        let admission = Admission::new(AdmissionLimits::default(), INTERVAL, &Metrics::new());
        let _large = admission.admit_arrived(1 << 20, 1 << 30, now()).unwrap();
        let _small = admission.admit_arrived(1, 1, now()).unwrap();
    }

    #[test]
    fn above_its_memory_the_process_takes_nothing_that_stays() {
        let metrics = Metrics::new();
        let admission = Admission::new(limits(3), INTERVAL, &metrics);
        admission.admit_growth().unwrap();
        admission.set_memory_exceeded(Some(7));
        let error = admission.admit_growth().unwrap_err();
        assert_eq!(error.reason, Reason::ResourceExhausted { what: Resource::Memory, limit: 7 });
        assert_eq!(error.outcome(), raftcache_core::types::Outcome::Rejected);
        let _reads = admission.admit(1, 0).expect("what is read is served");
        admission.set_memory_exceeded(None);
        admission.admit_growth().unwrap();
        assert_eq!(metrics.refused.with_label_values(&["memory"]).get(), 1);
    }

    #[test]
    fn past_the_limit_a_caller_is_refused_at_once_and_told_when_to_retry() {
        let metrics = Metrics::new();
        let admission = Admission::new(limits(3), INTERVAL, &metrics);
        let held = admission.admit(2, 0).unwrap();
        let error = admission.admit(2, 0).unwrap_err();
        assert_eq!(error.reason, Reason::ResourceExhausted { what: Resource::Requests, limit: 3 });
        assert!(error.retry_after.is_some());
        assert_eq!(admission.in_flight(), 2, "a refusal holds nothing");
        let last = admission.admit(1, 0).unwrap();
        drop((held, last));
        assert_eq!(admission.in_flight(), 0);
        assert_eq!(metrics.refused.with_label_values(&["requests"]).get(), 1);
    }

    #[tokio::test]
    async fn drain_ends_with_the_last_permit_and_nothing_new_comes_in() {
        let admission = Admission::new(limits(8), INTERVAL, &Metrics::new());
        let (first, second) = (admission.admit(1, 0).unwrap(), admission.admit(1, 0).unwrap());
        admission.stop();
        assert_eq!(admission.admit(1, 0).unwrap_err().reason, Reason::Stopping);
        let mut drained = Box::pin(admission.drain());
        assert!(futures_util::poll!(drained.as_mut()).is_pending());
        drop(first);
        assert!(futures_util::poll!(drained.as_mut()).is_pending());
        drop(second);
        drained.await;
    }
}
