//! The service's calls for operators.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use raftcache_admin_model::{
    ImportCheck, MissingNode, NodeStatus, PresentKeys, ShardRecovery, ShardUsage,
};
use raftcache_base::log_backup::{BackupReaders, Cut, LocalLog, ShardLog};
use raftcache_base::metrics::time_ledger::TimeReport;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::defaults::Choices;
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::follow_config::FollowOrder;
use raftcache_core::cluster::machine::Order;
use raftcache_core::cluster::machine::alarms::{AckAlarms, Alarm};
use raftcache_core::cluster::table::{LinearizableReads, RoutingTable};
use raftcache_core::shard::machine::ExportedEntry;
use raftcache_core::types::commands::{HeldLock, ListLocks};
use raftcache_core::types::{Error, Level, NodeId, Reason, ReplicaId, ShardId, Version};
use raftcache_raft::replica::Chunks;

use crate::admin::admin_api::Admin;
use crate::admin::import::{Import, Imported};
use crate::admin::import_keys::{ImportBatch, ImportEffect};
use crate::admin::memory_census::MemoryReport;
use crate::admin::shard_recovery::RecoverShard;
use crate::admin::start_following::StartFollowing;
use crate::api::Configure;
use crate::api::eviction_forecast::EvictionChanged;
use crate::control::cluster_control::ControllerContents;
use crate::dispatch::dispatcher::Dispatcher;
use crate::execute::Service;
use crate::follow::{self, Replication};
use crate::hot_keys::HotView;
use crate::routing::breakers::Breakers;
use crate::routing::local_group::LocalGroup;
use crate::routing::status::StatusSource;

#[async_trait]
impl<G: LocalGroup> Admin for Service<G> {
    async fn acknowledge(&self, which: AckAlarms, deadline: Instant) -> Result<Vec<Alarm>, Error> {
        self.inner.confirm_users(now(), deadline).await?;
        self.inner.control.acknowledge(which, deadline).await
    }

    async fn order(&self, order: Order, deadline: Instant) -> Result<Arc<RoutingTable>, Error> {
        self.inner.confirm_users(now(), deadline).await?;
        self.inner.control.order(order, deadline).await
    }

    async fn recover(
        &self,
        gone: BTreeSet<NodeId>,
        accept_data_loss: bool,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        self.inner.control.recover(gone, accept_data_loss, deadline).await
    }

    async fn finish_upgrade(
        &self,
        defaults: Option<Choices>,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        self.inner.confirm_users(now(), deadline).await?;
        self.inner.control.finish_upgrade(defaults, deadline).await
    }

    async fn recover_shard(
        &self,
        recover: RecoverShard,
        deadline: Instant,
    ) -> Result<ShardRecovery, Error> {
        self.inner.confirm_users(now(), deadline).await?;
        self.inner.recover_shard(recover, deadline).await
    }

    async fn read_survivor(
        &self,
        shard: ShardId,
        replica: ReplicaId,
        keys: PresentKeys,
        deadline: Instant,
    ) -> Result<Vec<ExportedEntry>, Error> {
        self.inner.confirm_users(now(), deadline).await?;
        self.inner.read_survivor(shard, replica, keys, deadline).await
    }

    async fn begin_backup(&self, deadline: Instant) -> Result<u64, Error> {
        self.inner.wait_until_serving(deadline).await?;
        self.inner.cut(true, deadline).await.map(|(backup, _)| backup)
    }

    async fn back_up(
        &self,
        shard: ShardId,
        backup: Option<u64>,
        deadline: Instant,
    ) -> Result<Chunks, Error> {
        self.inner.wait_until_serving(deadline).await?;
        self.inner.back_up(shard, backup, deadline).await
    }

    async fn cut(&self, snapshots: bool, deadline: Instant) -> Result<(u64, Cut), Error> {
        self.inner.wait_for_floor(deadline).await?;
        // A plain cut shows no data, and must not need the controller.
        if snapshots {
            self.inner.confirm_users(now(), deadline).await?;
        }
        self.inner.cut(snapshots, deadline).await
    }

    fn backup_readers(&self) -> Arc<BackupReaders> {
        Arc::clone(&self.inner.metrics.backup_readers)
    }

    fn local_logs(&self) -> Vec<LocalLog> {
        self.inner.local_logs().map(|(log, _)| log).collect()
    }

    async fn log_chunks(
        &self,
        log: ShardLog,
        after: Option<u64>,
        deadline: Instant,
    ) -> Result<Chunks, Error> {
        self.inner.wait_until_serving(deadline).await?;
        self.inner.log_chunks(log, after)
    }

    async fn controller_contents(
        &self,
        stale_ok: bool,
        deadline: Instant,
    ) -> Result<ControllerContents, Error> {
        self.inner.wait_until_serving(deadline).await?;
        self.inner.control.contents(stale_ok, deadline).await
    }

    async fn raise_versions(&self, above: Version, deadline: Instant) -> Result<Version, Error> {
        self.inner.wait_until_serving(deadline).await?;
        self.inner.raise_versions(above, deadline).await
    }

    async fn import(&self, import: Import, deadline: Instant) -> Result<Imported, Error> {
        self.inner.wait_until_serving(deadline).await?;
        match import.request_id.filter(|_| !import.entries.is_empty()) {
            Some(id) => Box::pin(self.inner.import_once(import, id, deadline)).await,
            None => Ok(self.inner.import(import, deadline).await),
        }
    }

    async fn import_keys(
        &self,
        batch: ImportBatch,
        deadline: Instant,
    ) -> Result<Vec<Result<ImportEffect, Error>>, Error> {
        self.inner.import_keys(batch, deadline).await
    }

    async fn usage(&self) -> ShardUsage {
        self.inner.usage().await
    }

    async fn check_import(&self, slot_bytes: &[u64], slot_keys: &[u64]) -> ImportCheck {
        self.inner.check_import(slot_bytes, slot_keys).await
    }

    async fn exist(&self, keys: &[Bytes], deadline: Instant) -> Result<Vec<bool>, Error> {
        self.inner.wait_until_serving(deadline).await?;
        self.inner.exist(keys, deadline).await
    }

    async fn remove_shard(
        &self,
        shard: ShardId,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        self.inner.confirm_users(now(), deadline).await?;
        self.inner.remove_shard(shard, deadline).await
    }

    fn replicate(&self, request: Bytes) -> Result<Replication, Error> {
        if !self.inner.dispatcher.router.reaches_floor() {
            return Err(Reason::NotReady.into());
        }
        follow::replicate(Arc::new(self.clone()), request)
    }

    async fn start_following(&self, start: StartFollowing, deadline: Instant) -> Result<(), Error> {
        self.inner.wait_until_serving(deadline).await?;
        self.inner.start_following(start, deadline).await
    }

    async fn change_follow(&self, order: FollowOrder, deadline: Instant) -> Result<(), Error> {
        self.inner.wait_until_serving(deadline).await?;
        let promotes = matches!(order, FollowOrder::Promote);
        self.inner.control.change_follow(order, deadline).await?;
        if promotes { self.inner.raise_versions_of_promoted(deadline).await } else { Ok(()) }
    }

    async fn list_locks(
        &self,
        list: &ListLocks,
        deadline: Instant,
    ) -> Result<Vec<HeldLock>, Error> {
        self.inner.wait_until_serving(deadline).await?;
        self.inner.list_locks(list, deadline).await
    }

    async fn break_lock(
        &self,
        lock: HeldLock,
        grace_ms: u64,
        deadline: Instant,
    ) -> Result<bool, Error> {
        self.inner.break_lock(lock, grace_ms, deadline).await
    }

    fn hot_view(&self) -> Arc<HotView> {
        self.inner.hot_keys.view()
    }

    async fn top_time(&self) -> (TimeReport, Vec<MissingNode>) {
        self.inner.top_time().await
    }

    async fn top_memory(&self) -> (MemoryReport, Vec<MissingNode>) {
        self.inner.top_memory().await
    }

    fn breakers(&self) -> Breakers {
        let Dispatcher { node, router, status, mitigator, .. } = &*self.inner.dispatcher;
        let (table, at) = (router.table(), now());
        let peers = table.nodes.keys().filter(|peer| *peer != node);
        let peers = peers.map(|peer| router.breakers.show(*peer, router.is_connected(*peer), at));
        Breakers {
            cluster: router.cluster_breaker(status.as_ref()),
            peers: peers.collect(),
            keys: mitigator.key_breakers(),
        }
    }

    fn status_source(&self) -> &dyn StatusSource {
        self.inner.dispatcher.status.as_ref()
    }

    async fn peer_status(&self, node: NodeId, deadline: Instant) -> Result<NodeStatus, String> {
        self.inner.dispatcher.router.peer_status(node, deadline).await
    }

    async fn peer_status_with_counters(
        &self,
        node: NodeId,
        deadline: Instant,
    ) -> Result<NodeStatus, String> {
        self.inner.dispatcher.router.peer_report(node, NodeStatus::WITH_COUNTERS, deadline).await
    }
}

#[async_trait]
impl<G: LocalGroup> Configure for Service<G> {
    fn linearizable_reads(&self) -> LinearizableReads {
        self.inner.dispatcher.router.reads()
    }

    fn set_linearizable_reads(&self, reads: LinearizableReads) {
        self.inner.dispatcher.router.set_reads(reads);
    }

    async fn change_eviction(
        &self,
        change: EvictionChange,
        deadline: Instant,
    ) -> Result<EvictionChanged, Error> {
        self.inner.wait_for_floor(deadline).await?;
        let (checked, usage) =
            tokio::join!(self.inner.check_tiers(change, deadline), self.inner.usage());
        checked?;
        let table = self.order(Order::SetEviction(change), deadline).await?;
        Ok(EvictionChanged::logged(table, &usage))
    }

    async fn set_setting(&self, order: Order, until: Instant) -> Result<(), Error> {
        self.inner.wait_for_floor(until).await?;
        if matches!(order, Order::SetOnMajorityLoss(_)) {
            self.inner.wait_for_level(Level::WAITING_BY_DEFAULT, until).await?;
        }
        self.order(order, until).await.map(drop)
    }
}
