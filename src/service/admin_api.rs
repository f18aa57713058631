//! The service's interface for operators.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use raftcache_core::cluster::machine::Order;
use raftcache_core::cluster::machine::alarms::{AckAlarms, Alarm};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{Error, NodeId, Reason, ShardId, Version};

use super::api::{Execute, NodeStatus, Verified};
use super::import::{Import, Imported};
use super::shard_recovery::{RecoverShard, ShardRecovery};
use super::usage::{ImportCheck, ShardUsage};
use crate::raft::replica::Chunks;
use crate::runtime::clock::Instant;

/// Administration: alarms, orders, recovery, backup and import. The gRPC and HTTP servers offer it; RESP does not.
///
/// The defaults refuse or answer nothing, so that a fake implements only the calls that its test makes.
pub trait Admin: Execute {
    /// Ends alarms, by whichever node leads the controller; answers those that are still active.
    /// Which are active is in `table`.
    fn acknowledge(
        &self,
        which: AckAlarms,
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<Alarm>, Error>> + Send {
        let _ = (which, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Does what an operator wants, by whichever node leads the controller; answers the table that says so.
    fn order(
        &self,
        order: Order,
        deadline: Instant,
    ) -> impl Future<Output = Result<Arc<RoutingTable>, Error>> + Send {
        let _ = (order, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Begins the controller anew on this node, because the disks of those nodes are gone.
    fn recover(
        &self,
        gone: BTreeSet<NodeId>,
        accept_data_loss: bool,
        deadline: Instant,
    ) -> impl Future<Output = Result<Arc<RoutingTable>, Error>> + Send {
        let _ = (gone, accept_data_loss, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Writes into a shard what a replica on this node held that was set aside: keys that are not there. A shard that
    /// waits for an operator begins again empty before.
    fn recover_shard(
        &self,
        recover: RecoverShard,
        deadline: Instant,
    ) -> impl Future<Output = Result<ShardRecovery, Error>> + Send {
        let _ = (recover, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// All that a shard holds which this node leads, and everything that was acknowledged before.
    fn back_up(
        &self,
        shard: ShardId,
        deadline: Instant,
    ) -> impl Future<Output = Result<Chunks, Error>> + Send {
        let _ = (shard, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Makes every version that is given from now on higher than that one, and than all that keys of a cluster may have
    /// had which gave that one; answers the one above which they are.
    fn raise_versions(
        &self,
        above: Version,
        deadline: Instant,
    ) -> impl Future<Output = Result<Version, Error>> + Send {
        let _ = (above, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Writes exported entries as they were, each only if its key is absent.
    fn import(
        &self,
        import: Import,
        deadline: Instant,
    ) -> impl Future<Output = Result<Imported, Error>> + Send {
        let _ = (import, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// What the shards hold, by all nodes that answer within a second.
    fn usage(&self) -> impl Future<Output = ShardUsage> + Send {
        std::future::ready(ShardUsage::default())
    }

    /// Whether keys of so many logical bytes, by slot, can be imported without evicting.
    fn check_import(&self, slot_bytes: &[u64]) -> impl Future<Output = ImportCheck> + Send {
        let _ = slot_bytes;
        std::future::ready(ImportCheck::default())
    }

    /// Whether each of these keys exists, whatever this node's `limits` are.
    fn exist(
        &self,
        keys: &[Bytes],
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<bool>, Error>> + Send {
        let _ = (keys, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Orders the removal of a shard, unless the other shards have no room for its keys.
    fn remove_shard(
        &self,
        shard: ShardId,
        deadline: Instant,
    ) -> impl Future<Output = Result<Arc<RoutingTable>, Error>> + Send {
        let _ = (shard, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Reads all memory of the replicas here and compares it with what was written; answers each.
    fn verify(&self) -> impl Future<Output = Vec<Verified>> + Send {
        std::future::ready(Vec::new())
    }

    /// Asks another node for its status over the peer connection; the error says why it gave none.
    fn peer_status(
        &self,
        node: NodeId,
        deadline: Instant,
    ) -> impl Future<Output = Result<NodeStatus, String>> + Send {
        let _ = deadline;
        std::future::ready(Err(format!("there is no connection to {node}")))
    }
}
