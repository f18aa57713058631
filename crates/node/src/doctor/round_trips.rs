//! Whether most operations of a node's clients wait for a round trip to another node, on a link where that counts.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_base::diagnostics::finding::Finding;
use raftcache_base::metrics::percent_of;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{GroupId, NodeId};
use raftcache_raft::metrics::RaftMetrics;
use raftcache_service::metrics::ServiceMetrics;
use tokio::time::sleep_until;

use crate::host::Host;

/// The check counts operations during so many probes, which take a second.
const PROBES: u32 = 5;
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// With fewer operations in a second, a node has no clients worth advice.
const OPERATIONS_MIN: u64 = 20;
/// From this round trip on, the link takes longer than the work of an operation.
const SLOW_LINK: Duration = Duration::from_micros(300);

const MOVE_CLIENTS: &str = "Send all clients to one node, with Sentinel or deploy/haproxy.cfg. See \"Send clients to the master\" in the manual.";
const USE_LEASES: &str = "If no machine is ever suspended, set cluster.linearizable_reads = \"lease\" on every node. The manual states the risk.";

#[derive(Clone, Copy, Debug)]
struct OperationCounts {
    all: u64,
    forwarded: u64,
    /// Reads for which a leader on this node asked a majority.
    confirmed: u64,
}

impl OperationCounts {
    fn of(host: &Host) -> Self {
        OperationCounts {
            all: host.hot_keys.get().map_or(0, |hot_keys| hot_keys.operations()),
            forwarded: host.metrics.of::<ServiceMetrics>().forwarded.get(),
            confirmed: host.metrics.of::<RaftMetrics>().barrier_reads.get_sample_sum() as u64,
        }
    }

    fn since(self, earlier: Self) -> Self {
        OperationCounts {
            all: self.all.saturating_sub(earlier.all),
            forwarded: self.forwarded.saturating_sub(earlier.forwarded),
            confirmed: self.confirmed.saturating_sub(earlier.confirmed),
        }
    }
}

/// Watches a node with clients for a second. `None` if it has too few, or no peer answers.
pub(crate) async fn examine(host: &Host, table: &RoutingTable) -> Option<Finding> {
    let view = host.hot_keys.get()?.view();
    if view.nodes.get(&host.node)?.spans.operations < OPERATIONS_MIN {
        return None;
    }
    let before = OperationCounts::of(host);
    let mut round_trips: Vec<Duration> = Vec::new();
    for _ in 0..PROBES {
        let next = now() + PROBE_INTERVAL;
        let mut probes = Vec::new();
        for &peer in table.nodes.keys() {
            if peer != host.node {
                probes.push(probe(host, peer));
            }
        }
        let answers = join_all(probes).await;
        round_trips.extend(answers.into_iter().flatten());
        sleep_until(next).await;
    }
    // The fastest probe has waited least for the CPU. A confirmation needs only the nearest peers.
    judge(OperationCounts::of(host).since(before), round_trips.into_iter().min()?)
}

async fn probe(host: &Host, peer: NodeId) -> Option<Duration> {
    let (sent, group) = (now(), GroupId::CONTROLLER);
    let call =
        host.transport.call(peer, group, FrameKind::Clock, Bytes::new(), sent + PROBE_INTERVAL);
    call.await.ok().map(|_| sent.elapsed())
}

fn judge(counts: OperationCounts, round_trip: Duration) -> Option<Finding> {
    if counts.all < OPERATIONS_MIN {
        return None;
    }
    // Retries and the reads of other nodes' clients count too.
    let forwarded = percent_of(counts.forwarded, counts.all);
    let confirmed = percent_of(counts.confirmed, counts.all).min(100 - forwarded);
    let round_trip_ms = round_trip.as_secs_f64() * 1e3;
    let message = format!(
        "{forwarded} % of the operations are forwarded, and {confirmed} % are reads that a majority confirms; the \
         nearest node answers in {round_trip_ms:.2} ms"
    );
    // Of two shares that make up most operations, at least one is above a quarter.
    let remedies = [(forwarded, MOVE_CLIENTS), (confirmed, USE_LEASES)];
    let remedies = remedies.into_iter().filter(|(percent, _)| *percent > 25).map(|(_, it)| it);
    let is_costly = forwarded + confirmed > 50 && round_trip >= SLOW_LINK;
    Some(
        Finding::ok("round trips", message).warn_if(is_costly, &Vec::from_iter(remedies).join(" ")),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_operations_on_a_slow_link_get_their_remedy() {
        let action = |forwarded, confirmed, round_trip_us| {
            let counts = OperationCounts { all: 200, forwarded, confirmed };
            judge(counts, Duration::from_micros(round_trip_us)).unwrap().action
        };
        assert_eq!(action(300, 200, 300).as_deref(), Some(MOVE_CLIENTS));
        assert_eq!(action(0, 180, 1_000).as_deref(), Some(USE_LEASES));
        assert_eq!(action(130, 60, 1_000), Some(format!("{MOVE_CLIENTS} {USE_LEASES}")));
        assert_eq!(action(200, 0, 299), None);
        assert_eq!(action(50, 50, 1_000), None);
        let few = OperationCounts { all: 19, forwarded: 19, confirmed: 0 };
        assert!(judge(few, SLOW_LINK).is_none());
    }
}
