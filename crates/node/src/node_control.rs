//! The service's access to the controller, to other clusters, and to the replicas that this node set aside.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use raftcache_base::auth::{KnownUsers, UserChange};
use raftcache_base::runtime::clock::Instant;
use raftcache_controller::{Controller, Remains};
use raftcache_core::cluster::defaults::Choices;
use raftcache_core::cluster::follow_config::FollowOrder;
use raftcache_core::cluster::machine::alarms::{AckAlarms, Alarm};
use raftcache_core::cluster::machine::{LoadScript, Order};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::libraries::LibraryEdit;
use raftcache_core::types::script::ScriptSha;
use raftcache_core::types::{Error, NodeId, ReplicaId, RoutingEpoch, ShardId};
use raftcache_service::follow::SourceDialer;
use raftcache_service::{ClusterControl, ControllerContents, ScriptLookup, Survivor};

use crate::host::{Host, owner_survey};

pub(crate) struct NodeControl {
    pub(crate) controller: Controller,
    pub(crate) host: Arc<Host>,
    pub(crate) dialer: Arc<dyn SourceDialer>,
}

impl ClusterControl for NodeControl {
    fn acknowledge(
        &self,
        which: AckAlarms,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<Alarm>, Error>> {
        self.controller.acknowledge(which, deadline).boxed()
    }

    fn order(
        &self,
        order: Order,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>> {
        self.controller.order(order, deadline).boxed()
    }

    fn recover(
        &self,
        gone: BTreeSet<NodeId>,
        accept_data_loss: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>> {
        Box::pin(async move {
            let owners = Box::pin(owner_survey::ask(&self.host, &gone));
            let remains = Remains { table_copy: self.host.table_of_lost_controller(), owners };
            self.controller.recover(&gone, accept_data_loss, remains, deadline).await
        })
    }

    fn finish_upgrade(
        &self,
        defaults: Option<Choices>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>> {
        self.controller.finish_upgrade(defaults, deadline).boxed()
    }

    fn report_lost(
        &self,
        replicas: Vec<ReplicaId>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>> {
        self.controller.report_lost(replicas, deadline).boxed()
    }

    fn survivor(
        &self,
        shard: ShardId,
        replica: Option<ReplicaId>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Survivor, Error>> {
        self.host.survivor(shard, replica, deadline).boxed()
    }

    fn load_script(
        &self,
        load: LoadScript,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<RoutingEpoch, Error>> {
        self.controller.load_script(load, deadline).boxed()
    }

    fn find_script(
        &self,
        sha: ScriptSha,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ScriptLookup, Error>> {
        self.controller.find_script(sha, deadline).boxed()
    }

    fn contents(
        &self,
        stale_ok: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ControllerContents, Error>> {
        self.controller.contents(stale_ok, deadline).boxed()
    }

    fn flush_scripts(&self, deadline: Instant) -> BoxFuture<'_, Result<(), Error>> {
        self.controller.flush_scripts(deadline).boxed()
    }

    fn current_table(&self, deadline: Instant) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>> {
        self.controller.read_table(deadline).boxed()
    }

    fn edit_libraries(
        &self,
        edit: LibraryEdit,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<RoutingEpoch>, Error>> {
        self.controller.edit_libraries(edit, deadline).boxed()
    }

    fn change_follow(
        &self,
        order: FollowOrder,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), Error>> {
        async move { self.controller.change_follow(order, deadline).await.map(drop) }.boxed()
    }

    fn follow_secret(
        &self,
        epoch: RoutingEpoch,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Bytes, Error>> {
        self.controller.follow_secret(epoch, deadline).boxed()
    }

    fn dialer(&self) -> Result<&dyn SourceDialer, Error> {
        Ok(&*self.dialer)
    }

    fn users(&self) -> Arc<KnownUsers> {
        Arc::clone(self.controller.users())
    }

    fn change_users(
        &self,
        change: UserChange,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<usize, Error>> {
        async move { self.controller.change_users(&change, deadline).await }.boxed()
    }
}
