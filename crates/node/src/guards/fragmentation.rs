//! Decides when a node moves its data to free sparse pages (docs/adr/0008).
//!
//! *Waste* is resident memory beyond the live blocks. No pass frees all of it, so only the waste above what the last pass
//! has left counts as *movable*.
//!
//! Blocks that were never written count as live without being resident, and hide as much waste.

use std::time::Duration;

use raftcache_base::runtime::clock::Instant;

/// A pass copies all data. It is worth that for this fraction of the live blocks, and at least these bytes.
const ALLOCATED_DIVISOR: u64 = 8;
const MOVABLE_BYTES_MIN: u64 = 16 << 20;
/// While memory is short, this fraction of the limit is worth a pass too.
const LIMIT_DIVISOR: u64 = 64;
/// The waste must last this long, because the allocator returns free pages by itself within a second.
const WINDOW: Duration = Duration::from_secs(2);
/// Waste that a pass has left may be data that a snapshot shared. Each retry that frees little waits four times longer.
const RETRY_INTERVAL_MIN: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug)]
pub(super) struct HeapUsage {
    pub(super) allocated_bytes: u64,
    pub(super) waste_bytes: u64,
}

impl HeapUsage {
    /// Whether `MEMORY PURGE` should copy the data.
    pub(super) fn is_worth_a_request(self) -> bool {
        self.waste_bytes >= worthwhile_bytes(self) / 2
    }
}

#[derive(Debug)]
pub(super) struct Fragmentation {
    limit: u64,
    /// The waste that the last pass has left, or less if there was less for a whole window.
    left_bytes: u64,
    /// The least and the most waste of the current window.
    window: Option<(u64, u64)>,
    window_ends: Instant,
    retry_interval: Duration,
    retry_at: Instant,
}

impl Fragmentation {
    pub(super) fn new(limit: u64, at: Instant) -> Self {
        Fragmentation {
            limit,
            left_bytes: 0,
            window: None,
            window_ends: at + WINDOW,
            retry_interval: RETRY_INTERVAL_MIN,
            retry_at: at,
        }
    }

    /// What a pass may free. Nothing is evicted for it.
    pub(super) fn movable_bytes(&self, usage: HeapUsage) -> u64 {
        usage.waste_bytes.saturating_sub(self.left_bytes)
    }

    /// Takes a sample between two passes, and returns whether the next is due.
    pub(super) fn observe(&mut self, usage: HeapUsage, is_short: bool, at: Instant) -> bool {
        let (waste, worth) = (usage.waste_bytes, worthwhile_bytes(usage));
        if is_short && self.movable_bytes(usage) >= worth.min(self.limit / LIMIT_DIVISOR) {
            return true;
        }
        let (least, most) = self.window.unwrap_or((waste, waste));
        let (least, most) = (least.min(waste), most.max(waste));
        if at < self.window_ends {
            self.window = Some((least, most));
            return false;
        }
        (self.window, self.window_ends) = (None, at + WINDOW);
        self.left_bytes = self.left_bytes.min(most);
        least >= worth + if at < self.retry_at { self.left_bytes } else { 0 }
    }

    pub(super) fn on_pass_ended(&mut self, before: HeapUsage, after: HeapUsage, at: Instant) {
        // Deletes behind the pass have made waste that it has not tried to free.
        let deleted_bytes = before.allocated_bytes.saturating_sub(after.allocated_bytes);
        let left_bytes = after.waste_bytes.saturating_sub(deleted_bytes);
        (self.left_bytes, self.retry_interval) =
            match before.waste_bytes >= left_bytes + worthwhile_bytes(after) / 2 {
                true => (left_bytes, RETRY_INTERVAL_MIN),
                // The sample after a purge is the lowest of a waste that swings. Its next swing must not start a pass.
                false => (before.waste_bytes, (4 * self.retry_interval).min(RETRY_INTERVAL_MAX)),
            };
        (self.window, self.window_ends) = (None, at + WINDOW);
        self.retry_at = at + self.retry_interval;
    }
}

fn worthwhile_bytes(usage: HeapUsage) -> u64 {
    (usage.allocated_bytes / ALLOCATED_DIVISOR).max(MOVABLE_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::clock::now;

    use super::*;

    const TICK: Duration = Duration::from_millis(250);

    fn mib(allocated: u64, waste: u64) -> HeapUsage {
        HeapUsage { allocated_bytes: allocated << 20, waste_bytes: waste << 20 }
    }

    /// Counts the passes of an hour, none of which changes the usage.
    fn futile_passes(is_short: bool, usage_at: impl Fn(u32) -> HeapUsage) -> usize {
        let start = now();
        let mut fragmentation = Fragmentation::new(512 << 20, start);
        let due = (0..4 * 3600).filter(|tick| {
            let (usage, at) = (usage_at(*tick), start + *tick * TICK);
            let is_due = fragmentation.observe(usage, is_short, at);
            if is_due {
                fragmentation.on_pass_ended(usage, usage_at(tick + 1), at);
            }
            is_due
        });
        due.count()
    }

    #[test]
    fn little_or_passing_waste_costs_no_pass() {
        assert_eq!(futile_passes(false, |_| mib(5, 15)), 0);
        assert_eq!(futile_passes(false, |_| mib(400, 49)), 0);
        assert_eq!(futile_passes(false, |tick| mib(100, if tick % 4 == 0 { 5 } else { 90 })), 0);
    }

    #[test]
    fn waste_that_stays_is_tried_ever_more_rarely() {
        for is_short in [false, true] {
            assert_eq!(futile_passes(is_short, |_| mib(400, 60)), 5);
        }
        assert_eq!(futile_passes(true, |_| mib(450, 9)), 1);
        assert_eq!(futile_passes(true, |tick| mib(430, if tick % 2 == 0 { 20 } else { 10 })), 1);
    }

    #[test]
    fn waste_is_movable_until_a_pass_has_tried_it() {
        let mut at = now();
        let mut fragmentation = Fragmentation::new(512 << 20, at);
        assert!(fragmentation.observe(mib(150, 320), true, at));
        assert_eq!(fragmentation.movable_bytes(mib(150, 320)), 320 << 20);
        fragmentation.on_pass_ended(mib(150, 320), mib(50, 130), at);
        assert_eq!(fragmentation.movable_bytes(mib(50, 130)), 100 << 20, "deleted meanwhile");
        fragmentation.on_pass_ended(mib(50, 130), mib(50, 30), at);
        assert_eq!(fragmentation.movable_bytes(mib(440, 30)), 0);
        // New values fill the holes, and are deleted again.
        at += WINDOW;
        assert!(!fragmentation.observe(mib(75, 5), false, at));
        assert_eq!(fragmentation.movable_bytes(mib(50, 30)), 25 << 20);
    }
}
