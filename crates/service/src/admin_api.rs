//! The service's interface for operators.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use raftcache_base::diagnostics::finding::Finding;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::follow_config::FollowOrder;
use raftcache_core::cluster::machine::Order;
use raftcache_core::cluster::machine::alarms::{AckAlarms, Alarm};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{Error, NodeId, Reason, ShardId, Version};
use raftcache_raft::replica::Chunks;

use crate::api::{Execute, NodeStatus, Verified};
use crate::breakers::Breakers;
use crate::follow::{Replication, StartFollowing};
use crate::hot_keys::HotView;
use crate::import::{Import, Imported};
use crate::shard_recovery::{RecoverShard, ShardRecovery};
use crate::usage::{ImportCheck, ShardUsage};

/// Administration: alarms, orders, recovery, backup and import. The gRPC and HTTP servers offer it; RESP does not.
///
/// The defaults refuse or answer nothing, so that a fake implements only the calls that its test makes.
pub trait Admin: Execute {
    /// Acknowledges alarms at the controller's leader; returns those that are still active. `table` lists the active
    /// alarms.
    fn acknowledge(
        &self,
        which: AckAlarms,
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<Alarm>, Error>> + Send {
        let _ = (which, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Submits an operator's order to the controller's leader; returns the resulting routing table.
    fn order(
        &self,
        order: Order,
        deadline: Instant,
    ) -> impl Future<Output = Result<Arc<RoutingTable>, Error>> + Send {
        let _ = (order, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Forces a new controller on this node, because the disks of the nodes in `gone` are lost.
    fn recover(
        &self,
        gone: BTreeSet<NodeId>,
        accept_data_loss: bool,
        deadline: Instant,
    ) -> impl Future<Output = Result<Arc<RoutingTable>, Error>> + Send {
        let _ = (gone, accept_data_loss, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Raises the cluster to the highest level of this build. The table shows the shards that have yet to follow.
    fn finish_upgrade(
        &self,
        deadline: Instant,
    ) -> impl Future<Output = Result<Arc<RoutingTable>, Error>> + Send {
        let _ = deadline;
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Restores a shard's absent keys from a replica that was set aside on this node. A shard that waits for an
    /// operator first restarts empty.
    fn recover_shard(
        &self,
        recover: RecoverShard,
        deadline: Instant,
    ) -> impl Future<Output = Result<ShardRecovery, Error>> + Send {
        let _ = (recover, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Streams a snapshot of a shard that this node leads. It includes every write acknowledged before the call.
    fn back_up(
        &self,
        shard: ShardId,
        deadline: Instant,
    ) -> impl Future<Output = Result<Chunks, Error>> + Send {
        let _ = (shard, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Makes all future versions higher than `above`, and than any version that its cluster may have issued. Returns
    /// the new lower bound.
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

    /// The shards' usage, from all nodes that reply within a second.
    fn usage(&self) -> impl Future<Output = ShardUsage> + Send {
        std::future::ready(ShardUsage::default())
    }

    /// Whether so many logical bytes and keys, by slot, can be imported without evicting.
    fn check_import(
        &self,
        slot_bytes: &[u64],
        slot_keys: &[u64],
    ) -> impl Future<Output = ImportCheck> + Send {
        let _ = (slot_bytes, slot_keys);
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

    /// Orders the removal of a shard, unless the other shards lack the capacity for its keys.
    fn remove_shard(
        &self,
        shard: ShardId,
        deadline: Instant,
    ) -> impl Future<Output = Result<Arc<RoutingTable>, Error>> + Send {
        let _ = (shard, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Streams the feed that a shard of a follower cluster asks for, in `follow::link_format`.
    fn replicate(&self, request: Bytes) -> Result<Replication, Error> {
        let _ = request;
        Err(Reason::NotReady.into())
    }

    /// Makes this cluster a follower, if the source answers. Returns once every shard refuses writes.
    fn start_following(
        &self,
        start: StartFollowing,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), Error>> + Send {
        let _ = (start, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// Stops or promotes a follower. Returns once every shard has logged that.
    fn change_follow(
        &self,
        order: FollowOrder,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), Error>> + Send {
        let _ = (order, deadline);
        std::future::ready(Err(Reason::NotReady.into()))
    }

    /// The cluster's hot keys, as this node last merged them.
    fn hot_view(&self) -> Arc<HotView> {
        Arc::default()
    }

    /// This node's circuit breakers.
    fn breakers(&self) -> Breakers {
        Breakers::default()
    }

    /// Runs the checks of `raftcache doctor` on this machine.
    fn examine(&self) -> impl Future<Output = Vec<Finding>> + Send {
        std::future::ready(Vec::new())
    }

    /// Verifies the memory of the local replicas; returns one result for each.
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

    /// As `peer_status`, with the node's counters if its build has them.
    fn peer_status_with_counters(
        &self,
        node: NodeId,
        deadline: Instant,
    ) -> impl Future<Output = Result<NodeStatus, String>> + Send {
        self.peer_status(node, deadline)
    }
}
