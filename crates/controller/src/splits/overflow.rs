//! Finds the nodes that writers have overfilled during an automatic split (docs/adr/0016-shards.md).
//!
//! A new shard has its quota before the old ones have shrunk, so the limits on a node exceed its budget meanwhile.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{NodeId, ShardId};
use raftcache_service::SharedService;
use tokio::time::sleep;

use crate::handle::Controller;
use crate::splits::policy::bytes_on;
use crate::timing::POLL_INTERVAL;

/// One migration of a split moves at most one part in this many of `maxmemory`, because a node holds it twice.
pub(crate) const SLOT_SHARE: u64 = 8;
/// A slot with more keys moves only by an operator's order, because it would pause its target.
pub(crate) const SLOT_KEYS_MAX: usize = 128 * 1024;

#[derive(Default)]
pub(crate) struct SplitOverflow {
    /// Held briefly, never across an await.
    nodes: Mutex<BTreeSet<NodeId>>,
}

impl SplitOverflow {
    /// Whether the shard must not grow, because it has a replica on such a node.
    pub(crate) fn affects(&self, table: &RoutingTable, shard: ShardId) -> bool {
        let nodes = self.nodes.lock();
        table.splits_with_early_quotas()
            && table.shards[&shard].all().any(|placed| nodes.contains(&placed.node))
    }

    /// Polls the usage of the shards during each split, until the node stops. Every node polls, because a follower
    /// needs its limit before its first write as leader.
    pub(crate) async fn watch(&self, controller: &Controller, service: &SharedService) {
        let mut tables = controller.table();
        loop {
            let table = Arc::clone(&tables.borrow_and_update());
            if table.splits_with_early_quotas() {
                self.measure(&table, service).await;
                sleep(POLL_INTERVAL).await;
                continue;
            }
            self.nodes.lock().clear();
            if tables.changed().await.is_err() {
                return;
            }
        }
    }

    async fn measure(&self, table: &RoutingTable, service: &SharedService) {
        let bytes = service.usage().await.bytes();
        // Keys that are counted twice must not make a cache with room evict.
        let moving_bytes = table.eviction.maxmemory / SLOT_SHARE;
        let overflows = |node: &NodeId| {
            bytes_on(table, &bytes, *node).saturating_sub(moving_bytes) > table.budget_of(*node)
        };
        let mut nodes = self.nodes.lock();
        // A shard that did not answer has not become empty.
        if table.shards.keys().all(|shard| bytes.contains_key(shard)) {
            nodes.clear();
        }
        nodes.extend(table.nodes.keys().copied().filter(overflows));
    }
}
