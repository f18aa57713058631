//! Watches the node's clocks against those of its peers. While a majority says that they are wrong, the node
//! says so and would rather lead nothing; log time is right all the same (`core::log_time`).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_core::testing::mutant::{Safeguard, taken_out};
use raftcache_core::time::log_time::Deviation;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::host::Host;
use crate::runtime::clock::now;

/// How often is looked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Looks that must say the same before it is believed: a clock that is nearly off does not flicker.
const POLLS: u32 = 3;
/// The same before the time of day counts as not known: when a cluster starts, nobody knows it at first.
const POLLS_WITHOUT_WALL: u32 = 10;
/// Longest that handing leaderships over may take.
const HAND_OVER: Duration = Duration::from_secs(2);

/// Something that is believed once it was seen several times in a row.
#[derive(Debug, Default)]
struct Steady {
    believed: bool,
    against: u32,
}

impl Steady {
    /// One more look; true if that changes what is believed.
    fn look(&mut self, seen: bool, looks: u32) -> bool {
        self.against = if seen == self.believed { 0 } else { self.against + 1 };
        let changes = self.against >= looks;
        if changes {
            (self.believed, self.against) = (seen, 0);
        }
        changes
    }
}

/// What is wrong, as people read it.
pub(super) fn told(deviation: Deviation) -> String {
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
pub(super) async fn run(host: Arc<Host>, cancel: CancellationToken) {
    let (mut wrong, mut unknown) = (Steady::default(), Steady::default());
    while cancel.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_some() {
        let deviation = host.cluster_clock.deviation();
        let deviation = deviation.filter(|_| !taken_out(Safeguard::MajorityClock));
        if wrong.look(deviation.is_some(), POLLS) {
            match deviation {
                Some(deviation) => {
                    let why = told(deviation);
                    tracing::warn!(
                        why,
                        "this node's clock is wrong: it hands its leaderships over"
                    );
                }
                None => tracing::info!("this node's clock is right again"),
            }
        }
        // A node whose own rate is off knows no wall either: that is told already.
        let no_wall = host.cluster_clock.wall_us().is_none() && deviation.is_none();
        if unknown.look(no_wall && host.is_registered(), POLLS_WITHOUT_WALL) {
            match unknown.believed {
                true => tracing::warn!(
                    "no majority of the nodes' wall clocks agrees: ends given as a time of day are refused"
                ),
                false => tracing::info!("a majority of the nodes' wall clocks agrees"),
            }
        }
        host.metrics.clock_wrong.set(wrong.believed.into());
        host.metrics.wall_time_unknown.set(unknown.believed.into());
        let deadline = now() + HAND_OVER;
        let groups = host.registry.all();
        let see =
            groups.iter().map(|(_, group)| group.replica().see_clock(wrong.believed, deadline));
        if cancel.run_until_cancelled(join_all(see)).await.is_none() {
            return;
        }
        if let Some(replica) = host.controller_replica() {
            replica.see_clock(wrong.believed, deadline).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_flickers_is_not_believed() {
        let mut steady = Steady::default();
        let looks = [true, true, false, true, true, true, false, true, false, false, false];
        let changes = looks.map(|seen| steady.look(seen, 3));
        assert_eq!(changes.iter().filter(|changes| **changes).count(), 2);
        assert!(changes[5] && changes[10] && !steady.believed);
    }

    #[test]
    fn a_deviation_is_told_in_words() {
        let wall = told(Deviation::Wall { ahead_ms: -1_500 });
        assert_eq!(wall, "its wall clock is 1500 ms behind that of a majority");
        let rate = told(Deviation::Rate { faster_ppm: 12_000 });
        assert_eq!(rate, "its clock runs 12000 millionths faster than those of a majority");
    }
}
