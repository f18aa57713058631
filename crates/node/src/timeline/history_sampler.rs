//! Samples the counters of all nodes, so that a node's history outlives the node.

use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::metrics::counter_history::{ClusterSample, NodeReading};
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::ShardId;
use raftcache_front::metrics::status_counters;
use raftcache_service::{NodeStatus, SharedService};

use super::peers;
use crate::host::Host;

const INTERVAL: Duration = Duration::from_secs(10);
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run(host: &Host, service: &SharedService) {
    loop {
        tokio::time::sleep(peers::paced(host, INTERVAL)).await;
        let own = service.status().with_counters(Some(status_counters::read(&host.metrics)));
        let deadline = now() + PEER_TIMEOUT;
        let peers = peers::connected(host).into_iter();
        let calls = peers.map(|peer| service.peer_status_with_counters(peer, deadline));
        let answers = join_all(calls).await;
        // A node that does not answer leaves a gap in its chart.
        let statuses = Vec::from_iter(answers.into_iter().flatten().chain([own]));
        let reading = |of: NodeStatus| Some(NodeReading { node: of.node, counters: of.counters? });
        host.metrics.history.push(ClusterSample {
            time_unix_ms: host.clock.wall_ms(),
            cache_bytes: cache_bytes(&service.table(), &statuses),
            nodes: statuses.into_iter().filter_map(reading).collect(),
        });
    }
}

fn cache_bytes(table: &RoutingTable, statuses: &[NodeStatus]) -> Option<u64> {
    let replicas = statuses.iter().flat_map(|status| &status.replicas);
    let leaders = Vec::from_iter(replicas.filter(|replica| replica.role == "leader"));
    let bytes = |shard: &ShardId| {
        let of_shard = leaders.iter().filter(|leader| leader.group.shard() == Some(*shard));
        of_shard.max_by_key(|leader| leader.term).map(|leader| leader.bytes)
    };
    table.shards.keys().map(bytes).sum()
}
