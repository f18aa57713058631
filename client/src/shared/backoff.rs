//! Pauses between attempts.

use std::time::Duration;

/// Doublings after which a pause no longer grows, whatever its longest is.
const DOUBLINGS_MAX: u32 = 16;

/// Pauses that double from a first to a longest one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    taken: u32,
}

impl Backoff {
    /// A backoff that starts at `first`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Backoff { first, longest, taken: 0 }
    }

    /// How many pauses were taken.
    pub fn taken(&self) -> u32 {
        self.taken
    }

    /// The next pause.
    pub fn pause(&mut self) -> Duration {
        let doubled = self.first.saturating_mul(1 << self.taken.min(DOUBLINGS_MAX));
        self.taken = self.taken.saturating_add(1);
        doubled.min(self.longest)
    }

    /// The next pause, half of it certain and half drawn, so that those who failed together come back
    /// apart ("equal jitter": Brooker, "Exponential Backoff And Jitter", AWS, 2015). `random` is of 0 to 1.
    pub fn spread(&mut self, random: f64) -> Duration {
        self.pause().mul_f64(0.5 + random / 2.0)
    }

    /// The next pause is the first one again.
    pub fn reset(&mut self) {
        self.taken = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn pauses_double_up_to_the_longest() {
        let mut backoff = Backoff::new(ms(50), ms(1_000));
        let pauses: Vec<Duration> = (0..7).map(|_| backoff.pause()).collect();
        assert_eq!(pauses, [50, 100, 200, 400, 800, 1_000, 1_000].map(ms));
        backoff.reset();
        assert_eq!((backoff.taken(), backoff.pause()), (0, ms(50)));
        let mut endless = Backoff::new(ms(1), Duration::MAX);
        for _ in 0..100 {
            endless.pause();
        }
        assert_eq!(endless.pause(), ms(1 << DOUBLINGS_MAX));
    }

    #[test]
    fn half_of_a_pause_is_drawn() {
        let mut backoff = Backoff::new(ms(100), ms(100));
        assert_eq!([0.0, 0.5, 1.0].map(|random| backoff.spread(random)), [50, 75, 100].map(ms));
    }
}
