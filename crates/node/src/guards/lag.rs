//! A node's lag: how long its work waits for the disk or for a CPU (docs/adr/0004-reads-and-elections.md). Pure.
//!
//! A node judges itself by a median, and its peers by a mean. So one stall does not make a node slow, but keeps it from
//! counting as fast.

use std::collections::VecDeque;
use std::time::Duration;

use raftcache_admin_model::FaultKind;
use raftcache_base::runtime::interruptions::CLIENT_PATIENCE;
use raftcache_base::runtime::sampler;

const SAMPLE_INTERVAL: Duration = sampler::INTERVAL.saturating_mul(2);
/// Samples of 2 s, and of 10 s.
const RECENT_SAMPLES: usize = 20;
const KEPT_SAMPLES: usize = 100;
/// A late sample also stands for the missed ones, but not for all: a single pause is over when the node notices it.
const REPEATS_MAX: u128 = 4;
/// A shorter lag is not worth a transfer.
const LAG_MIN: Duration = Duration::from_millis(75);
/// Longer lags count as this one, so that a peer with a quarter of a second is never fast.
const LAG_MAX: Duration = Duration::from_secs(2);
const FASTER_BY: u32 = 8;
/// The disk of a node that leads no shard, and is not the master, may lag this much while it catches up.
const FOLLOWER_LAG_MIN: Duration = Duration::from_millis(500);
/// A peer that answers later is not fast.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// A process that gets this much of a CPU is late because of its load, which would follow the leaderships.
const BUSY_CPUS: f64 = 0.2;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LagSample {
    /// Age of the oldest unacknowledged write to a log.
    pub(super) disk: Duration,
    /// How late the sampler's timer fired, at worst, since the last sample.
    pub(super) timer: Duration,
    /// CPUs that the process has used since the last sample.
    pub(super) cpus: f64,
}

/// A lag that has held for most of the recent time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LastingLag {
    pub(super) time: Duration,
    /// For operators.
    pub(super) resource: &'static str,
    pub(super) kind: FaultKind,
}

impl LastingLag {
    pub(super) fn far_exceeds(self, peer_mean: Duration) -> bool {
        peer_mean < self.time / FASTER_BY
    }

    /// A starved node may lose its leaderships by elections, and still has their clients.
    pub(super) fn is_long_for_follower(self) -> bool {
        self.time >= FOLLOWER_LAG_MIN || self.stall() >= CLIENT_PATIENCE
    }

    /// On a starved node, each of the four steps of a call to a peer may wait for a stall.
    pub(super) fn answer_timeout(self) -> Duration {
        ANSWER_TIMEOUT + 4 * self.stall()
    }

    fn stall(self) -> Duration {
        if self.kind == FaultKind::CpuStarved { self.time } else { Duration::ZERO }
    }
}

/// The newest samples come first.
#[derive(Debug, Default)]
pub(super) struct LagHistory(VecDeque<LagSample>);

impl LagHistory {
    pub(super) fn record(&mut self, sample: LagSample) {
        let missed = sample.timer.as_millis() / SAMPLE_INTERVAL.as_millis();
        for _ in 0..REPEATS_MAX.min(1 + missed) {
            self.0.push_front(sample);
        }
        self.0.truncate(KEPT_SAMPLES);
    }

    pub(super) fn lasting(&self) -> Option<LastingLag> {
        let median = |resource, kind, lag: fn(&LagSample) -> Duration| {
            let mut lags = Vec::from_iter(self.0.iter().take(RECENT_SAMPLES).map(lag));
            lags.sort_unstable();
            let time = lags.into_iter().nth_back(RECENT_SAMPLES / 2)?.min(LAG_MAX);
            (time >= LAG_MIN).then_some(LastingLag { time, resource, kind })
        };
        // A write also ages while the process does not run.
        let disk = median("its disk", FaultKind::DiskSlow, |of| of.disk.saturating_sub(of.timer));
        let cpu = median("a CPU", FaultKind::CpuStarved, |of| {
            if of.cpus < BUSY_CPUS { of.timer } else { Duration::ZERO }
        });
        disk.into_iter().chain(cpu).max_by_key(|lag| lag.time)
    }

    /// The mean of the recent samples or of all, whichever is more.
    pub(super) fn mean(&self) -> Duration {
        let mean = |count: usize| {
            let lags = self.0.iter().take(count).map(|of| of.disk.max(of.timer).min(LAG_MAX));
            lags.sum::<Duration>() / count as u32
        };
        mean(RECENT_SAMPLES).max(mean(KEPT_SAMPLES))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_starved_node_allows_for_its_own_lag() {
        let time = Duration::from_millis(350);
        for (kind, is_starved) in [(FaultKind::CpuStarved, true), (FaultKind::DiskSlow, false)] {
            let lag = LastingLag { time, resource: "", kind };
            assert_eq!(lag.is_long_for_follower(), is_starved);
            assert_eq!(lag.answer_timeout() > 4 * time, is_starved);
        }
    }

    #[test]
    fn neither_two_pauses_nor_the_own_load_are_a_lasting_lag() {
        for (pauses, cpus, lasts) in [(2, 0.0, false), (3, 0.0, true), (40, 0.9, false)] {
            let pause = Duration::from_secs(60);
            let mut history = LagHistory::default();
            (0..pauses).for_each(|_| history.record(LagSample { disk: pause, timer: pause, cpus }));
            assert_eq!(history.lasting().is_some(), lasts, "{pauses} pauses");
            assert!(history.mean() > LAG_MAX / FASTER_BY, "no peer takes it for fast");
        }
    }
}
