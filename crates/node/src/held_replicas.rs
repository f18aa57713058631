//! The replicas that this node does not run because of a fatal log entry (`raftcache_storage::fatal_entries`).

use std::sync::Arc;
use std::time::Duration;

use raftcache_core::types::LogKey;
use raftcache_service::FatalEntry;
use raftcache_storage::fatal_entries::{FatalEntries, MarkedEntry, warn_unmarked};
use raftcache_storage::health::NodeStorage;

use crate::host::Host;

/// Nodes try a fatal entry again so far apart that the other shards keep their majorities.
const RETRY_SPACING: Duration = Duration::from_secs(60);

/// `None` if the shards have no logs on a real disk. Blocks on the device.
pub(crate) fn open(storage: &NodeStorage) -> Option<Arc<FatalEntries>> {
    let identity = storage.identity.as_ref().filter(|_| !storage.disk.simulated())?;
    storage.shard_wal.as_ref()?;
    let has_crashed = identity.previous.as_ref().is_some_and(|previous| !previous.clean);
    // A full disk must not keep the node from starting.
    FatalEntries::open(&storage.data_dir, has_crashed).inspect_err(warn_unmarked).ok()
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
