//! What the service asks of the controller, which stands above it. What the cluster is like stands in the routing
//! table.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use raftcache_core::cluster::machine::Order;
use raftcache_core::cluster::machine::alarms::{AckAlarms, Alarm};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{Error, NodeId, Reason, ReplicaId, ShardId};

use super::shard_recovery::Survivor;
use crate::runtime::clock::Instant;

/// Reaches the controller.
pub trait ClusterControl: Send + Sync + 'static {
    /// Ends alarms; answers those that are still active.
    ///
    /// # Errors
    /// `InvalidArgument` if an alarm never was; what the controller's group answers.
    fn acknowledge(
        &self,
        which: AckAlarms,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Vec<Alarm>, Error>>;

    /// Does what an operator wants; answers the table that says so.
    ///
    /// # Errors
    /// `InvalidArgument` if that cannot be; what the controller's group answers.
    fn order(
        &self,
        order: Order,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Arc<RoutingTable>, Error>>;

    /// Begins the controller anew on this node, because the disks of those nodes are gone; answers its table.
    ///
    /// # Errors
    /// `InvalidArgument` if it is not to be recovered, or not so.
    fn recover(
        &self,
        gone: BTreeSet<NodeId>,
        accept_data_loss: bool,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Arc<RoutingTable>, Error>>;

    /// What a replica of the shard held that was set aside on this node, the last one if none is named.
    ///
    /// # Errors
    /// `InvalidArgument` if there is none; `ResourceExhausted` while another one is read.
    fn survivor(
        &self,
        shard: ShardId,
        replica: Option<ReplicaId>,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Survivor, Error>>;
}

/// For a service without a cluster around it.
#[derive(Debug, Default, Clone, Copy)]
pub struct NoController;

impl ClusterControl for NoController {
    fn acknowledge(
        &self,
        _which: AckAlarms,
        _deadline: Instant,
    ) -> BoxFuture<'static, Result<Vec<Alarm>, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn order(
        &self,
        _order: Order,
        _deadline: Instant,
    ) -> BoxFuture<'static, Result<Arc<RoutingTable>, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn recover(
        &self,
        _gone: BTreeSet<NodeId>,
        _accept_data_loss: bool,
        _deadline: Instant,
    ) -> BoxFuture<'static, Result<Arc<RoutingTable>, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn survivor(
        &self,
        _shard: ShardId,
        _replica: Option<ReplicaId>,
        _deadline: Instant,
    ) -> BoxFuture<'static, Result<Survivor, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }
}
