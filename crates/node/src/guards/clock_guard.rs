//! Compares the node's clocks with those of its peers. While they deviate from a majority, the node warns and
//! is reluctant to lead. Log time stays correct either way (`time::log_time`).

use std::sync::Arc;
use std::time::Duration;

use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::time::log_time::Deviation;
use raftcache_raft::safeguards::RaftSafeguards as _;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::host::Host;
use crate::metrics::NodeMetrics;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive polls that must agree, so that a clock near the threshold does not flap.
const POLLS: u32 = 3;
/// Consecutive polls before wall time counts as unknown: no node knows it just after a cluster starts.
const POLLS_WITHOUT_WALL: u32 = 10;

/// A flag that changes only after several consecutive observations.
#[derive(Debug, Default)]
struct Debounced {
    value: bool,
    contrary_polls: u32,
}

impl Debounced {
    /// Records one observation; true if the flag changed.
    fn observe(&mut self, seen: bool, polls: u32) -> bool {
        self.contrary_polls = if seen == self.value { 0 } else { self.contrary_polls + 1 };
        let changes = self.contrary_polls >= polls;
        if changes {
            (self.value, self.contrary_polls) = (seen, 0);
        }
        changes
    }
}

/// Describes a deviation for operators.
pub(crate) fn describe(deviation: Deviation) -> String {
    match deviation {
        Deviation::Wall { ahead_ms } => {
            let side = if ahead_ms < 0 { "behind" } else { "ahead of" };
            format!("its wall clock is {} ms {side} that of a majority", ahead_ms.unsigned_abs())
        }
        Deviation::Rate { faster_ppm } => {
            let side = if faster_ppm < 0 { "slower" } else { "faster" };
            let ppm = faster_ppm.unsigned_abs();
            format!("its clock runs {ppm} millionths {side} than those of a majority")
        }
    }
}

/// Runs until cancelled.
pub(crate) async fn run(host: Arc<Host>, cancel: CancellationToken) {
    let (mut wrong, mut unknown) = (Debounced::default(), Debounced::default());
    while cancel.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_some() {
        let deviation = host.cluster_clock.deviation();
        let deviation = deviation.filter(|_| !is_disabled(Safeguard::MajorityClock));
        if wrong.observe(deviation.is_some(), POLLS) {
            match deviation {
                Some(deviation) => {
                    let why = describe(deviation);
                    tracing::warn!(
                        why,
                        "this node's clock is wrong: it hands its leaderships over"
                    );
                }
                None => tracing::info!("this node's clock is right again"),
            }
        }
        // A node whose clock rate is off knows no wall time either, and has warned already.
        let no_wall = host.cluster_clock.wall_us().is_none() && deviation.is_none();
        if unknown.observe(no_wall && host.is_registered(), POLLS_WITHOUT_WALL) {
            match unknown.value {
                true => tracing::warn!(
                    "no majority of the nodes' wall clocks agrees: expiries given as a time of day are refused"
                ),
                false => tracing::info!("a majority of the nodes' wall clocks agrees"),
            }
        }
        host.metrics.of::<NodeMetrics>().clock_wrong.set(wrong.value.into());
        host.metrics.of::<NodeMetrics>().wall_time_unknown.set(unknown.value.into());
        for (_, group) in host.registry.all() {
            group.replica().set_clock_wrong(wrong.value);
        }
        if let Some(replica) = host.controller_replica() {
            replica.set_clock_wrong(wrong.value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_flickers_is_not_believed() {
        let mut flag = Debounced::default();
        let polls = [true, true, false, true, true, true, false, true, false, false, false];
        let changes = polls.map(|seen| flag.observe(seen, 3));
        assert_eq!(changes.iter().filter(|changes| **changes).count(), 2);
        assert!(changes[5] && changes[10] && !flag.value);
    }

    #[test]
    fn a_deviation_is_told_in_words() {
        let wall = describe(Deviation::Wall { ahead_ms: -1_500 });
        assert_eq!(wall, "its wall clock is 1500 ms behind that of a majority");
        let rate = describe(Deviation::Rate { faster_ppm: 12_000 });
        assert_eq!(rate, "its clock runs 12000 millionths faster than those of a majority");
    }
}
