//! The replicas that this node does not run because of a fatal log entry (`raftcache_storage::fatal_entries`).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task;
use raftcache_core::types::{GroupId, LogKey};
use raftcache_service::{FatalEntry, NodeStatus, SharedService};
use raftcache_storage::fatal_entries::{FatalEntries, MarkedEntry, warn_unmarked};
use raftcache_storage::health::NodeStorage;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::host::Host;

/// Nodes try a fatal entry again so far apart that the other shards keep their majorities.
const RETRY_SPACING: Duration = Duration::from_secs(60);
/// How often a node that holds a replica asks its peers, and how long it waits for them.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// `None` if the shards have no logs on a real disk. Blocks on the device.
pub(crate) fn open(storage: &NodeStorage) -> Option<Arc<FatalEntries>> {
    let identity = storage.identity.as_ref().filter(|_| !storage.disk.simulated())?;
    storage.shard_wal.as_ref()?;
    let has_crashed = identity.previous.as_ref().is_some_and(|previous| !previous.clean);
    // A full disk must not keep the node from starting.
    FatalEntries::open(&storage.data_dir, has_crashed).inspect_err(warn_unmarked).ok()
}

/// Starts the task that keeps `Host::held_in_minority` current, if the node can hold replicas.
pub(crate) fn spawn(
    host: &Arc<Host>,
    service: &SharedService,
    cancel: &CancellationToken,
) -> Option<JoinHandle<Option<()>>> {
    host.fatal_entries.as_ref()?;
    let (watch, cancel) = (watch_peers(Arc::clone(host), Arc::clone(service)), cancel.clone());
    Some(task::spawn("held replicas", async move {
        cancel.run_until_cancelled(Box::pin(watch)).await;
    }))
}

async fn watch_peers(host: Arc<Host>, service: SharedService) {
    loop {
        sleep(POLL_INTERVAL).await;
        let held = host.held_entries();
        let mut asks = Vec::new();
        if !held.is_empty() {
            let table = service.table();
            for peer in table.nodes.keys().filter(|node| **node != host.node) {
                asks.push(service.peer_status(*peer, now() + POLL_INTERVAL));
            }
        }
        let peers: Vec<NodeStatus> = join_all(asks).await.into_iter().flatten().collect();
        *host.held_in_minority.lock() = not_ready_because(&held, &peers);
    }
}

/// A node whose held replica the others do without is not ready, so that a rolling restart waits for it. If the whole
/// shard has stopped, its nodes stay ready for the other shards.
fn not_ready_because(held: &[FatalEntry], peers: &[NodeStatus]) -> Vec<String> {
    let is_served = |entry: &&FatalEntry| {
        let mut replicas = peers.iter().flat_map(|peer| &peer.replicas);
        replicas.any(|it| it.group == GroupId::of_shard(entry.shard) && it.has_quorum)
    };
    let reason = |entry: &FatalEntry| {
        format!("the replica of {} is stopped at log entry {}", entry.shard, entry.index)
    };
    held.iter().filter(is_served).map(reason).collect()
}

impl Host {
    /// Whether the replica must not start now. Ends a hold that is due.
    pub(crate) fn check_hold(&self, key: LogKey) -> bool {
        let Some(entries) = &self.fatal_entries else { return false };
        let table = self.current_table();
        let rank = table.map_or(0, |table| table.nodes.range(..self.node).count());
        entries.check_hold(key, RETRY_SPACING * u32::try_from(rank).unwrap_or(0))
    }

    /// The entries at which replicas have stopped that the routing table still places here.
    pub(crate) fn held_entries(&self) -> Vec<FatalEntry> {
        let (Some(entries), Some(table)) = (&self.fatal_entries, self.current_table()) else {
            return Vec::new();
        };
        let placed = |MarkedEntry { key, index, last_index }| {
            table.group(key.group)?.find(key.replica)?;
            Some(FatalEntry { shard: key.group.shard()?, replica: key.replica, index, last_index })
        };
        entries.held().into_iter().filter_map(placed).collect()
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::{ReplicaId, ShardId};
    use raftcache_service::ReplicaStatus;

    use super::*;

    #[test]
    fn a_node_is_not_ready_while_others_serve_the_shard_of_its_held_replica() {
        let held = [0, 1, 2].map(|shard| FatalEntry {
            shard: ShardId(shard),
            replica: ReplicaId(1),
            index: 50,
            last_index: 50,
        });
        let replica = |shard, has_quorum| ReplicaStatus {
            group: GroupId::of_shard(ShardId(shard)),
            has_quorum,
            ..ReplicaStatus::default()
        };
        let replicas = vec![replica(0, false), replica(1, true)];
        let reasons = not_ready_because(&held, &[NodeStatus { replicas, ..NodeStatus::default() }]);
        assert_eq!(reasons, ["the replica of shard 1 is stopped at log entry 50"]);
    }
}
