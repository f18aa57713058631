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
    ) -> BoxFuture<'static, Result<Vec<Alarm>, Error>> {
        let controller = self.controller.clone();
        async move { controller.acknowledge(which, deadline).await }.boxed()
    }

    fn order(
        &self,
        order: Order,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Arc<RoutingTable>, Error>> {
        let controller = self.controller.clone();
        async move { controller.order(order, deadline).await }.boxed()
    }

    fn recover(
        &self,
        gone: BTreeSet<NodeId>,
        accept_data_loss: bool,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Arc<RoutingTable>, Error>> {
        let (controller, host) = (self.controller.clone(), Arc::clone(&self.host));
        Box::pin(async move {
            let owners = Box::pin(owner_survey::ask(&host, &gone));
            let remains = Remains { table_copy: host.table_of_lost_controller(), owners };
            controller.recover(&gone, accept_data_loss, remains, deadline).await
        })
    }

    fn finish_upgrade(
        &self,
        defaults: Option<Choices>,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Arc<RoutingTable>, Error>> {
        let controller = self.controller.clone();
        async move { controller.finish_upgrade(defaults, deadline).await }.boxed()
    }

    fn report_lost(
        &self,
        replicas: Vec<ReplicaId>,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Arc<RoutingTable>, Error>> {
        let controller = self.controller.clone();
        async move { controller.report_lost(replicas, deadline).await }.boxed()
    }

    fn survivor(
        &self,
        shard: ShardId,
        replica: Option<ReplicaId>,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Survivor, Error>> {
        let host = Arc::clone(&self.host);
        async move { host.survivor(shard, replica, deadline).await }.boxed()
    }

    fn load_script(
        &self,
        load: LoadScript,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<RoutingEpoch, Error>> {
        let controller = self.controller.clone();
        async move { controller.load_script(load, deadline).await }.boxed()
    }

    fn find_script(
        &self,
        sha: ScriptSha,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<ScriptLookup, Error>> {
        let controller = self.controller.clone();
        async move { controller.find_script(sha, deadline).await }.boxed()
    }

    fn contents(
        &self,
        stale_ok: bool,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<ControllerContents, Error>> {
        let controller = self.controller.clone();
        async move { controller.contents(stale_ok, deadline).await }.boxed()
    }

    fn flush_scripts(&self, deadline: Instant) -> BoxFuture<'static, Result<(), Error>> {
        let controller = self.controller.clone();
        async move { controller.flush_scripts(deadline).await }.boxed()
    }

    fn current_table(
        &self,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Arc<RoutingTable>, Error>> {
        let controller = self.controller.clone();
        async move { controller.read_table(deadline).await }.boxed()
    }

    fn edit_libraries(
        &self,
        edit: LibraryEdit,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Option<RoutingEpoch>, Error>> {
        let controller = self.controller.clone();
        async move { controller.edit_libraries(edit, deadline).await }.boxed()
    }

    fn change_follow(
        &self,
        order: FollowOrder,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<(), Error>> {
        let controller = self.controller.clone();
        async move { controller.change_follow(order, deadline).await.map(drop) }.boxed()
    }

    fn follow_secret(
        &self,
        epoch: RoutingEpoch,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        let controller = self.controller.clone();
        async move { controller.follow_secret(epoch, deadline).await }.boxed()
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
    ) -> BoxFuture<'static, Result<usize, Error>> {
        let controller = self.controller.clone();
        async move { controller.change_users(&change, deadline).await }.boxed()
    }
}
