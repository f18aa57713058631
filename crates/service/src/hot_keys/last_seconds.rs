//! The requests of each node in each of the last seconds, for the policies that react at once. Pure.
//!
//! A `LoadReport` is an average, and up to a period old. So each node also reads its counters when a peer asks, and that
//! peer takes the differences. All nodes' rates then cover the same second.

use std::collections::BTreeMap;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::types::NodeId;
use serde::{Deserialize, Serialize};

const SECONDS_MAX: usize = 4;

/// Counts the requests of one node's clients. The node's report ends with its totals, and a `HotView` has rates per second.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RequestCounts {
    pub operations: u64,
    /// The writes caused by requests that went to the coordinator.
    pub spanning: u64,
}

pub type CountsByNode = BTreeMap<NodeId, RequestCounts>;

#[derive(Default)]
pub(super) struct LastSeconds {
    totals: Option<(CountsByNode, Instant)>,
    /// Newest first.
    rates: Vec<CountsByNode>,
}

impl LastSeconds {
    /// Ends a second, and returns the rates. `totals` is `None` if a node gave none. That ends the series, and so does a
    /// node that has joined or restarted.
    pub(super) fn push(&mut self, totals: Option<CountsByNode>, now: Instant) -> Vec<CountsByNode> {
        let earlier = self.totals.take();
        let newest = totals.as_ref().zip(earlier).and_then(|(totals, (earlier, began))| {
            let seconds = (now - began).as_secs_f64().max(1e-3);
            let rate = |total: u64, before| {
                Some((total.checked_sub(before)? as f64 / seconds).round() as u64)
            };
            let of_node = |(node, total): (&NodeId, &RequestCounts)| {
                let before = earlier.get(node)?;
                let operations = rate(total.operations, before.operations)?;
                let spanning = rate(total.spanning, before.spanning)?;
                Some((*node, RequestCounts { operations, spanning }))
            };
            totals.iter().map(of_node).collect::<Option<CountsByNode>>()
        });
        self.totals = totals.map(|totals| (totals, now));
        match newest {
            Some(newest) => self.rates.insert(0, newest),
            None => self.rates.clear(),
        }
        self.rates.truncate(SECONDS_MAX);
        self.rates.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raftcache_base::runtime::clock::now;

    use super::*;

    #[test]
    fn a_silent_or_restarted_node_ends_the_series() {
        let (mut seconds, mut time) = (LastSeconds::default(), now());
        let mut push = |total: Option<u64>| {
            time += Duration::from_secs(2);
            let counts = |total| RequestCounts { operations: 10 * total, spanning: total };
            let rates = seconds.push(total.map(|total| [(NodeId(1), counts(total))].into()), time);
            assert!(rates.iter().all(|of| of[&NodeId(1)] == counts(of[&NodeId(1)].spanning)));
            Vec::from_iter(rates.iter().map(|of| of[&NodeId(1)].spanning))
        };
        assert!(push(Some(100)).is_empty());
        assert_eq!(push(Some(102)), [1]);
        assert_eq!(push(Some(110)), [4, 1]);
        assert_eq!([110; 3].map(|total| push(Some(total)))[2], [0, 0, 0, 4]);
        assert!(push(Some(6)).is_empty());
        assert_eq!(push(Some(10)), [2]);
        assert!(push(None).is_empty());
        assert!(push(Some(20)).is_empty());
    }
}
