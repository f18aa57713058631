//! Bounds the staleness of a follower's state, without synchronised clocks.
//!
//! A follower answers every append with its own clock `e`. The leader sends the newest `e` it has seen back with the
//! next append, together with the age `q` of its last quorum acknowledgement and the index it has itself applied after
//! it read `e`. When the follower has applied that index too, its state holds every write acknowledged before real time
//! `e - q`: this leader applies before it acknowledges, its own term's first entry comes after all that its
//! predecessors acknowledged, and no later leader can have acknowledged a write before the quorum round of age `q`
//! began.
//!
//! A replica that restarted begins another life: its clock begins again, and its answers from the life before say
//! nothing about its present state. So an echo names its life, and counts in that life alone.
//!
//! The age is counted by the follower's own clock. It is stretched by the rate of that clock against the leader's, as
//! measured on the appends, and by the drift that is allowed (`raftcache_core::time::clock_rate`).

use std::sync::Arc;

use parking_lot::Mutex;
use raftcache_base::transport::cluster_clock::ClusterClock;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::testing::probe::{Probe, reached};
use raftcache_core::time::clock_rate::{RateMeter, age_bound_ms};

use crate::formats::frame_codec::{AppendExtras, LifeClock};
use crate::runtime::random_u64;
use crate::safeguards::RaftSafeguards as _;

/// When an append arrived, by the follower's own clock, microseconds since its start.
#[derive(Clone, Copy, Debug)]
pub struct ArrivalTime(u64);

/// A follower's evidence of its freshness. Times are by its own clock, since its start.
#[derive(Debug, Default)]
struct FreshnessState {
    /// When the applied state was complete for the last time; milliseconds.
    fresh_as_of_ms: Option<u64>,
    /// An index not yet applied, and the time as of which the state is complete once it is, milliseconds.
    pending: Option<(u64, u64)>,
    /// Rate of the leader's clock against the own one.
    rate: RateMeter,
    /// Term of the leader whose clock is measured: a term has one.
    term: u64,
}

impl FreshnessState {
    /// A later term has another leader, and so another clock.
    fn enter(&mut self, term: u64) {
        if term > self.term {
            self.term = term;
            self.rate.begin();
        }
    }

    fn on_append(
        &mut self,
        term: u64,
        arrived: ArrivalTime,
        elapsed_us: u64,
        complete: Option<(u64, u64)>,
        applied_index: u64,
    ) {
        if term < self.term {
            // The append arrived before those of the later term and was handled after them.
            return;
        }
        self.enter(term);
        self.rate.record(arrived.0, elapsed_us);
        let Some((complete_index, as_of_ms)) = complete else { return };
        if applied_index >= complete_index {
            self.fresh_as_of_ms = self.fresh_as_of_ms.max(Some(as_of_ms));
            return;
        }
        // Keep the older one while it is unreached, or a busy follower would never be fresh.
        self.settle(applied_index);
        self.pending.get_or_insert((complete_index, as_of_ms));
    }

    /// Makes `pending` count once its index is applied.
    fn settle(&mut self, applied_index: u64) {
        if let Some((_, as_of_ms)) = self.pending.take_if(|(index, _)| applied_index >= *index) {
            self.fresh_as_of_ms = self.fresh_as_of_ms.max(Some(as_of_ms));
        }
    }

    fn age_ms(&mut self, own_us: u64, applied_index: u64) -> Option<u64> {
        self.settle(applied_index);
        let as_of_ms = self.fresh_as_of_ms?;
        let rate_ppm = self.rate.rate_ppm(own_us)?;
        // Rounded up: it is a bound.
        Some(age_bound_ms(own_us.div_ceil(1_000).saturating_sub(as_of_ms), rate_ppm))
    }
}

/// Freshness of one replica in one life.
#[derive(Debug)]
pub struct FreshnessTracker {
    /// Never 0.
    life: u64,
    /// Supplies the boot clock: the state of a suspended machine ages as well.
    clock: Arc<ClusterClock>,
    start_us: u64,
    /// Held for moments.
    state: Mutex<FreshnessState>,
}

impl FreshnessTracker {
    /// Starts a new life.
    pub fn new(clock: Arc<ClusterClock>) -> Self {
        let (life, start_us) = (random_u64().max(1), clock.boot_us());
        FreshnessTracker { life, clock, start_us, state: Mutex::default() }
    }

    fn own_us(&self) -> u64 {
        self.clock.boot_us().saturating_sub(self.start_us)
    }

    /// The node's boot clock, microseconds, when this replica answered with `clock`; `None` if that was in
    /// another life.
    pub fn echoed_us(&self, clock: LifeClock) -> Option<u64> {
        let echoed_us = self.start_us.saturating_add(clock.ms.saturating_mul(1_000));
        (clock.life == self.life).then_some(echoed_us)
    }

    /// Milliseconds since this replica started, by its own clock.
    pub fn now_ms(&self) -> u64 {
        self.own_us() / 1_000
    }

    /// This replica's clock, for the answer to an append.
    pub fn clock(&self) -> LifeClock {
        LifeClock { life: self.life, ms: self.now_ms() }
    }

    /// To be called when an append arrives, before it is handled: its handling takes time.
    pub fn arrived(&self) -> ArrivalTime {
        ArrivalTime(self.own_us())
    }

    /// An append of the leader of `term` was taken: with an echo of our clock, the leader's
    /// quorum age and the index whose state is complete.
    pub fn on_append(
        &self,
        term: u64,
        arrived: ArrivalTime,
        extras: &AppendExtras,
        applied_index: u64,
    ) {
        // An echo from an earlier life says nothing about this one.
        let own = extras.echo.life == self.life || is_disabled(Safeguard::EchoOfThisLife);
        if !own {
            reached(Probe::StaleEchoDropped);
        }
        let counts = own && extras.quorum_age_ms != u64::MAX;
        let as_of_ms = extras.echo.ms.checked_sub(extras.quorum_age_ms).filter(|_| counts);
        let complete = as_of_ms.map(|as_of_ms| (extras.complete_index, as_of_ms));
        self.state.lock().on_append(term, arrived, extras.elapsed_us, complete, applied_index);
    }

    /// This replica leads in `term`. A leader measures no rate, so the last one is not current from here on.
    pub fn leads(&self, term: u64) {
        self.state.lock().enter(term);
    }

    /// Upper bound of the age of the state at `applied_index`, milliseconds; `None` without enough appends to tell.
    pub fn age_ms(&self, applied_index: u64) -> Option<u64> {
        // The lock comes first: a clock read before it could be older than what it is compared with.
        let mut state = self.state.lock();
        // A leader whose clock went wrong hands over, and its last rate is from before it led.
        if self.clock.deviates() && !state.rate.is_current() && !is_disabled(Safeguard::CurrentRate)
        {
            return None;
        }
        state.age_ms(self.own_us(), applied_index)
    }
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::sim_clock::SimClock;

    use super::*;

    const TERM: u64 = 4;

    fn extras(echo: LifeClock, quorum_age_ms: u64, complete_index: u64) -> AppendExtras {
        AppendExtras { echo, quorum_age_ms, complete_index, ..AppendExtras::default() }
    }

    fn tracker() -> FreshnessTracker {
        FreshnessTracker::new(ClusterClock::new(SimClock::new(0)))
    }

    /// Lets two seconds of heartbeats pass that carry no echo, so that the rate is known.
    async fn measured(tracker: &FreshnessTracker) {
        for n in 0..20u64 {
            let extras = AppendExtras { elapsed_us: n * 100_000, ..AppendExtras::default() };
            tracker.on_append(TERM, tracker.arrived(), &extras, 0);
            tokio::time::advance(std::time::Duration::from_millis(100)).await;
        }
    }

    fn hear(tracker: &FreshnessTracker, extras: AppendExtras, applied_index: u64) {
        let arrived = tracker.arrived();
        tracker.on_append(
            TERM,
            arrived,
            &AppendExtras { elapsed_us: arrived.0, ..extras },
            applied_index,
        );
    }

    #[tokio::test(start_paused = true)]
    async fn age_counts_from_the_echo_and_the_quorum() {
        let tracker = tracker();
        assert_eq!(tracker.age_ms(0), None);
        measured(&tracker).await;
        let echo = tracker.clock();
        tokio::time::advance(std::time::Duration::from_millis(300)).await;
        hear(&tracker, extras(echo, 200, 5), 5);
        // 500 ms, and two thousandths of it for the drift of both clocks.
        assert_eq!(tracker.age_ms(5), Some(501));
        tokio::time::advance(std::time::Duration::from_millis(500)).await;
        assert_eq!(tracker.age_ms(5), Some(1_002));
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_not_applied_yet_counts_only_when_it_is() {
        let tracker = tracker();
        measured(&tracker).await;
        hear(&tracker, extras(tracker.clock(), 0, 9), 5);
        assert_eq!(tracker.age_ms(5), None);
        assert_eq!(tracker.age_ms(9), Some(0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_without_a_quorum_proves_nothing() {
        let tracker = tracker();
        measured(&tracker).await;
        hear(&tracker, extras(tracker.clock(), u64::MAX, 1), 1);
        assert_eq!(tracker.age_ms(1), None);
    }

    #[tokio::test(start_paused = true)]
    async fn an_echo_of_another_life_proves_nothing() {
        let tracker = tracker();
        measured(&tracker).await;
        let LifeClock { life, ms } = tracker.clock();
        for other in [0, life ^ 1] {
            hear(&tracker, extras(LifeClock { life: other, ms: ms + 60_000 }, 0, 1), 1);
            assert_eq!(tracker.age_ms(1), None, "life {other}");
        }
        hear(&tracker, extras(LifeClock { life, ms }, 0, 1), 1);
        assert_eq!(tracker.age_ms(1), Some(0));
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_measured_rate_no_age_is_known() {
        let tracker = tracker();
        hear(&tracker, extras(tracker.clock(), 0, 1), 1);
        assert_eq!(tracker.age_ms(1), None);
        measured(&tracker).await;
        hear(&tracker, extras(tracker.clock(), 0, 1), 1);
        assert_eq!(tracker.age_ms(1), Some(0));
        tokio::time::advance(std::time::Duration::from_millis(10_001)).await;
        assert_eq!(tracker.age_ms(1), None, "not measured for 10 s");
    }

    #[tokio::test(start_paused = true)]
    async fn a_rate_from_before_it_led_is_not_current() {
        let tracker = tracker();
        measured(&tracker).await;
        assert!(tracker.state.lock().rate.is_current());
        tracker.leads(TERM + 1);
        assert!(!tracker.state.lock().rate.is_current());
    }

    /// A follower whose clock counts `own_ppm` millionths of what the leader's does hears it for 5 s
    /// and then no more. Returns how old, in true milliseconds, what it serves as at most 1 s old is.
    fn oldest_served_as_a_second_old(own_ppm: u64) -> u64 {
        let own_us = |true_ms: u64| true_ms * own_ppm / 1_000;
        let mut state = FreshnessState::default();
        let mut echo_ms = None;
        let mut true_ms = 0;
        while true_ms <= 5_000 {
            let complete = echo_ms.map(|ms| (1, ms));
            state.on_append(TERM, ArrivalTime(own_us(true_ms)), true_ms * 1_000, complete, 1);
            echo_ms = Some(own_us(true_ms) / 1_000);
            true_ms += 100;
        }
        // The last echo was of the append before the last.
        let fresh_ms = true_ms - 200;
        while state.age_ms(own_us(true_ms), 1).expect("measured") <= 1_000 {
            true_ms += 1;
        }
        true_ms - 1 - fresh_ms
    }

    #[test]
    fn a_clock_of_any_rate_serves_nothing_older_than_the_bound() {
        for own_ppm in [500_000, 800_000, 999_000, 1_000_000, 1_001_000, 2_000_000] {
            let oldest = oldest_served_as_a_second_old(own_ppm);
            assert!(oldest <= 1_000, "{oldest} ms old at a rate of {own_ppm} millionths");
            let slack = if own_ppm > 1_001_000 { 510 } else { 10 };
            assert!(oldest + slack >= 1_000, "only {oldest} ms at {own_ppm} millionths");
        }
    }
}
