//! Detects an overloaded queue and sheds load, by how long operations waited in it, not by how many there are.
//!
//! CoDel (Nichols and Jacobson 2012, RFC 8289) as servers use it (Maurer 2015, "Fail at Scale", ACM
//! Queue 13(8)). A queue that empties now and then, or whose operations are sometimes served soon,
//! only smooths bursts, however long it is. One in which every operation of an `interval` waited
//! for the `target` or longer stands: it adds delay and no throughput. Then
//! - an operation that has waited for more than twice the target is refused when it is taken, so
//!   that the time goes to callers that still wait;
//! - no more is let in than is served within one and a half targets at the present pace
//!   ([`QueueDelay::capacity`]), so that the rest is refused at once instead of late.
//!
//! The overload ends when the queue is short (an operation served sooner than the target, or none left) and nothing
//! was refused for an interval; then everything is admitted again. A short queue alone proves nothing while
//! operations are refused at admission: without the second condition the queue would swing between empty and far
//! too long. Pure: time is an argument, in microseconds of any monotonic clock.

/// Operations that may be queued at any service rate: so few are no overload.
const CAPACITY_MIN: u64 = 16;

/// CoDel's parameters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DelayLimits {
    /// The acceptable wait, microseconds.
    pub target_us: u64,
    /// How long waits must exceed the target before an operation is refused, microseconds.
    pub interval_us: u64,
}

impl DelayLimits {
    /// The wait after which an overloaded queue refuses an operation, microseconds.
    pub fn refused_us(&self) -> u64 {
        self.target_us.saturating_mul(2)
    }
}

/// The decision on a dequeued operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum QueueVerdict {
    Serve,
    /// It has waited too long in a standing queue.
    Refuse,
}

/// The overload state of one queue.
#[derive(Clone, Debug)]
pub struct QueueDelay {
    limits: DelayLimits,
    /// Since when every operation taken has waited for the target or longer.
    above_since_us: Option<u64>,
    /// Invariant: only with `above_since_us`.
    overloaded: bool,
    /// When an operation was last refused, or the overload began.
    refused_at_us: u64,
    /// Start of the current measurement of the service rate.
    window_from_us: u64,
    /// Operations served since.
    window_served: u64,
    /// The queue was empty meanwhile: the count measures the arrival rate, not the service rate.
    window_emptied: bool,
    /// Operations served within one and a half targets, as last measured.
    capacity: Option<u64>,
}

impl QueueDelay {
    pub fn new(limits: DelayLimits) -> Self {
        QueueDelay {
            limits,
            above_since_us: None,
            overloaded: false,
            refused_at_us: 0,
            window_from_us: 0,
            window_served: 0,
            window_emptied: false,
            capacity: None,
        }
    }

    /// `operations` were taken together at `now_us`, after `waited_us` in the queue.
    pub fn take(&mut self, now_us: u64, waited_us: u64, operations: usize) -> QueueVerdict {
        if waited_us < self.limits.target_us {
            self.on_short_queue(now_us);
        } else {
            match self.above_since_us {
                None => {
                    self.above_since_us = Some(now_us);
                    self.capacity = None;
                    self.measure_from(now_us);
                }
                Some(since_us) if !self.overloaded => {
                    let stood_us = now_us.saturating_sub(since_us);
                    if stood_us >= self.limits.interval_us {
                        self.overloaded = true;
                        self.refused_at_us = now_us;
                    }
                }
                Some(_) => {}
            }
        }
        if self.overloaded && waited_us > self.limits.refused_us() {
            self.refused(now_us);
            return QueueVerdict::Refuse;
        }
        self.measure(now_us, operations);
        assert!(!self.overloaded || self.above_since_us.is_some(), "overload has a beginning");
        QueueVerdict::Serve
    }

    /// Records that an operation was not admitted because the queue was at its [`QueueDelay::capacity`].
    pub fn refused(&mut self, now_us: u64) {
        self.refused_at_us = now_us;
    }

    /// Nothing is left in the queue.
    pub fn emptied(&mut self, now_us: u64) {
        self.window_emptied = true;
        self.on_short_queue(now_us);
    }

    /// Ends the overload: the load is so low that no operation waits for another.
    pub fn idle(&mut self) {
        self.above_since_us = None;
        self.overloaded = false;
    }

    /// True from a wait of the target or longer until the queue is short again.
    pub fn is_above_target(&self) -> bool {
        self.above_since_us.is_some()
    }

    /// True while there is a standing queue.
    pub fn overloaded(&self) -> bool {
        self.overloaded
    }

    /// Operations that may be in the queue; `usize::MAX` unless it is overloaded.
    pub fn capacity(&self) -> usize {
        match self.capacity {
            Some(capacity) if self.overloaded => usize::try_from(capacity).unwrap_or(usize::MAX),
            _ => usize::MAX,
        }
    }

    pub fn limits(&self) -> DelayLimits {
        self.limits
    }

    /// The queue is short.
    fn on_short_queue(&mut self, now_us: u64) {
        let quiet_us = now_us.saturating_sub(self.refused_at_us);
        if !self.overloaded || quiet_us >= self.limits.interval_us {
            self.idle();
        }
    }

    fn measure_from(&mut self, now_us: u64) {
        (self.window_from_us, self.window_served, self.window_emptied) = (now_us, 0, false);
    }

    /// Counts served operations, and measures the service rate once an interval.
    fn measure(&mut self, now_us: u64, operations: usize) {
        self.window_served = self.window_served.saturating_add(operations as u64);
        let took_us = now_us.saturating_sub(self.window_from_us);
        if took_us == 0 || took_us < self.limits.interval_us {
            return;
        }
        if self.window_emptied {
            self.measure_from(now_us);
            return;
        }
        let within_us = u128::from(self.limits.target_us) * 3 / 2;
        let capacity = u128::from(self.window_served) * within_us / u128::from(took_us);
        self.capacity = Some(u64::try_from(capacity).unwrap_or(u64::MAX).max(CAPACITY_MIN));
        self.measure_from(now_us);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MS: u64 = 1_000;
    const TARGET: u64 = 20 * MS;
    const INTERVAL: u64 = 100 * MS;

    fn limits() -> DelayLimits {
        DelayLimits { target_us: TARGET, interval_us: INTERVAL }
    }

    /// A server that serves one operation in `cost_us`, in front of it the queue under test.
    struct Server {
        queue: VecDeque<u64>,
        delay: QueueDelay,
        cost_us: u64,
        now_us: u64,
        served: Vec<(u64, u64)>,
        refused_late: u64,
        refused_early: u64,
        longest: usize,
    }

    impl Server {
        fn new(cost_us: u64) -> Self {
            Server {
                queue: VecDeque::new(),
                delay: QueueDelay::new(limits()),
                cost_us,
                now_us: 0,
                served: Vec::new(),
                refused_late: 0,
                refused_early: 0,
                longest: 0,
            }
        }

        /// Runs for `for_us`; one operation arrives every `every_us`.
        fn run(&mut self, for_us: u64, every_us: u64) {
            let end = self.now_us + for_us;
            let mut next_arrival = self.now_us;
            while self.now_us < end {
                while next_arrival <= self.now_us {
                    if self.queue.len() < self.delay.capacity() {
                        self.queue.push_back(next_arrival);
                    } else {
                        self.refused_early += 1;
                        self.delay.refused(self.now_us);
                    }
                    next_arrival += every_us;
                }
                self.longest = self.longest.max(self.queue.len());
                self.serve(next_arrival);
            }
        }

        /// One operation, or idle until the next arrival. A refusal costs next to nothing.
        fn serve(&mut self, next_arrival: u64) {
            let Some(queued) = self.queue.pop_front() else {
                self.delay.emptied(self.now_us);
                self.now_us = next_arrival;
                return;
            };
            let waited = self.now_us - queued;
            match self.delay.take(self.now_us, waited, 1) {
                QueueVerdict::Serve => {
                    self.served.push((self.now_us, waited));
                    self.now_us += self.cost_us;
                }
                QueueVerdict::Refuse => self.refused_late += 1,
            }
            if self.queue.is_empty() {
                self.delay.emptied(self.now_us);
            }
        }

        fn longest_wait(&self, from_us: u64) -> u64 {
            let late = self.served.iter().filter(|(at, _)| *at >= from_us);
            late.map(|(_, waited)| *waited).max().unwrap_or(0)
        }
    }

    #[test]
    fn at_ten_times_the_load_the_admitted_wait_near_the_target_and_goodput_stays() {
        // 1,000 a second are served, 10,000 a second come.
        let mut server = Server::new(MS);
        server.run(10_000 * MS, 100);
        let goodput = server.served.len() as f64 / 10_000.0;
        assert!(goodput > 0.99, "served {goodput} of what could be served");
        // The onset: nobody is refused before the queue has stood for an interval.
        let onset = server.longest_wait(0);
        assert!(onset <= INTERVAL + 2 * TARGET, "{onset} us");
        let steady = server.longest_wait(500 * MS);
        assert!(steady <= 2 * TARGET, "{steady} us");
        let early = server.refused_early as f64;
        let all = early + server.refused_late as f64;
        assert!(early / all > 0.95, "{early} of {all} were refused at once");
        assert!(server.longest < 1_500, "{} queued at most", server.longest);
    }

    #[test]
    fn without_it_the_queue_would_grow_without_end() {
        let mut server = Server::new(MS);
        server.delay = QueueDelay::new(DelayLimits { target_us: u64::MAX, interval_us: INTERVAL });
        server.run(2_000 * MS, 100);
        assert!(server.longest_wait(0) > 1_500 * MS);
    }

    #[test]
    fn after_the_overload_everything_is_let_in_at_once() {
        let mut server = Server::new(MS);
        server.run(2_000 * MS, 100);
        assert!(server.delay.overloaded());
        let (early, late) = (server.refused_early, server.refused_late);
        let over = server.now_us;
        // Half of what can be served.
        server.run(2_000 * MS, 2 * MS);
        let refused = server.refused_early - early + server.refused_late - late;
        assert!(refused <= 2 * TARGET / (2 * MS), "{refused} refused after the overload");
        assert!(!server.delay.overloaded());
        assert_eq!(server.delay.capacity(), usize::MAX);
        assert!(server.longest_wait(over + 2 * TARGET) < TARGET);
    }

    #[test]
    fn a_burst_is_smoothed_and_nobody_refused() {
        let mut server = Server::new(MS);
        for _ in 0..20 {
            // 60 at once, then silence: the last waits for 60 ms, three times the target.
            (0..60).for_each(|_| server.queue.push_back(server.now_us));
            server.run(200 * MS, 200 * MS);
        }
        assert_eq!((server.refused_early, server.refused_late), (0, 0));
        assert!(server.served.len() >= 20 * 60);
    }

    #[test]
    fn a_pause_of_the_server_is_no_overload() {
        let mut delay = QueueDelay::new(limits());
        // Everything waited for a second, for example for an election, and is then taken at once.
        for i in 0..10_000 {
            assert_eq!(delay.take(1_000 * MS + i, 1_000 * MS, 1), QueueVerdict::Serve);
        }
        delay.emptied(1_010 * MS);
        assert_eq!(delay.take(2_000 * MS, TARGET, 1), QueueVerdict::Serve);
        assert!(!delay.overloaded());
    }

    #[test]
    fn room_follows_the_pace() {
        let mut delay = QueueDelay::new(limits());
        // Batches of 50 every 10 ms: 5,000 a second, so 150 in one and a half targets.
        for i in 0..100u64 {
            let _ = delay.take(i * 10 * MS, TARGET + MS, 50);
        }
        assert!((140..=170).contains(&delay.capacity()), "{}", delay.capacity());
        // The server is now ten times slower.
        for i in 0..20u64 {
            let _ = delay.take((1_000 + i * 100) * MS, TARGET + MS, 50);
        }
        assert_eq!(delay.capacity(), CAPACITY_MIN as usize);
    }
}
