//! The recent command rate: `instantaneous_ops_per_sec` of `INFO`.

use std::sync::atomic::{AtomicU64, Ordering};

/// Length of one sample, milliseconds.
const SAMPLE_MS: u64 = 100;
/// Samples that count. Redis takes the average of as many.
const SAMPLES: u64 = 16;
/// Bits of a sample that are its count; those above are its number.
const COUNT_BITS: u32 = 32;

/// Samples in a ring. Each word has the number of its sample and the count, so that one store begins the
/// next.
#[derive(Debug, Default)]
pub(in crate::resp) struct Rate {
    samples: [AtomicU64; SAMPLES as usize],
}

impl Rate {
    /// Counts commands that arrived `at_ms` after the start.
    pub(in crate::resp) fn add(&self, commands: usize, at_ms: u64) {
        let number = at_ms / SAMPLE_MS;
        let count = u64::try_from(commands).unwrap_or(u64::MAX).min(u64::from(u32::MAX));
        let sample = &self.samples[(number % SAMPLES) as usize];
        let more = |old: u64| {
            let counted = if old >> COUNT_BITS == number { old & u64::from(u32::MAX) } else { 0 };
            Some(number << COUNT_BITS | (counted + count).min(u64::from(u32::MAX)))
        };
        // Cannot fail: there is always a next value.
        let _ = sample.try_update(Ordering::Relaxed, Ordering::Relaxed, more);
    }

    pub(in crate::resp) fn reset(&self) {
        self.samples.iter().for_each(|sample| sample.store(0, Ordering::Relaxed));
    }

    /// Commands a second over the last whole samples.
    pub(in crate::resp) fn per_second(&self, at_ms: u64) -> u64 {
        let present = at_ms / SAMPLE_MS;
        // The present one is not whole, and has taken the place of the oldest.
        let whole = (SAMPLES - 1).min(present);
        if whole == 0 {
            return 0;
        }
        let numbers = present - whole..present;
        let samples = self.samples.iter().map(|sample| sample.load(Ordering::Relaxed));
        let counted = samples.filter(|sample| numbers.contains(&(sample >> COUNT_BITS)));
        let commands: u64 = counted.map(|sample| sample & u64::from(u32::MAX)).sum();
        commands * 1_000 / (whole * SAMPLE_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_came_lately_counts() {
        let rate = Rate::default();
        assert_eq!(rate.per_second(0), 0);
        // 50 in each tenth of a second.
        for at_ms in (0..10_000).step_by(20) {
            rate.add(10, at_ms);
        }
        assert_eq!(rate.per_second(10_000), 500);
        assert_eq!(rate.per_second(10_800), 500 * 7 / 15, "silence since");
        assert_eq!(rate.per_second(12_000), 0);
        rate.add(300, 12_050);
        assert_eq!(rate.per_second(12_050), 0, "the present sample is not whole");
        assert_eq!(rate.per_second(12_150), 200);
    }

    #[test]
    fn a_young_node_counts_what_there_is() {
        let rate = Rate::default();
        rate.add(30, 10);
        assert_eq!(rate.per_second(150), 300);
    }
}
