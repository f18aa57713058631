//! The controller of a service without a cluster around it.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use raftcache_base::auth::{KnownUsers, UserChange};
use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::defaults::Choices;
use raftcache_core::cluster::follow_config::FollowOrder;
use raftcache_core::cluster::machine::alarms::{AckAlarms, Alarm};
use raftcache_core::cluster::machine::{LoadScript, Order};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::libraries::LibraryEdit;
use raftcache_core::types::script::ScriptSha;
use raftcache_core::types::{Error, NodeId, Reason, ReplicaId, RoutingEpoch, ShardId};

use crate::control::cluster_control::{ClusterControl, ControllerContents, ScriptLookup};
use crate::control::source_dialer::SourceDialer;
use crate::control::survivor_cache::Survivor;

/// Refuses every call with `NotReady`.
pub(crate) struct NoController;

impl ClusterControl for NoController {
    fn report_lost(
        &self,
        _replicas: Vec<ReplicaId>,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn contents(
        &self,
        _stale_ok: bool,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<ControllerContents, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn current_table(&self, _deadline: Instant) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn edit_libraries(
        &self,
        _edit: LibraryEdit,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<RoutingEpoch>, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn change_follow(
        &self,
        _order: FollowOrder,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<(), Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn follow_secret(
        &self,
        _epoch: RoutingEpoch,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<Bytes, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn dialer(&self) -> Result<&dyn SourceDialer, Error> {
        Err(Reason::NotReady.into())
    }

    fn users(&self) -> Arc<KnownUsers> {
        Arc::default()
    }

    fn change_users(
        &self,
        _change: UserChange,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<usize, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn acknowledge(
        &self,
        _which: AckAlarms,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<Alarm>, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn order(
        &self,
        _order: Order,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn recover(
        &self,
        _gone: BTreeSet<NodeId>,
        _accept_data_loss: bool,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn finish_upgrade(
        &self,
        _defaults: Option<Choices>,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn survivor(
        &self,
        _shard: ShardId,
        _replica: Option<ReplicaId>,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<Survivor, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn load_script(
        &self,
        _load: LoadScript,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<RoutingEpoch, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn find_script(
        &self,
        _sha: ScriptSha,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<ScriptLookup, Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }

    fn flush_scripts(&self, _deadline: Instant) -> BoxFuture<'_, Result<(), Error>> {
        std::future::ready(Err(Reason::NotReady.into())).boxed()
    }
}
