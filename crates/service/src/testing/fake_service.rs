//! The base of the test doubles that stand in for the service behind a front end.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use raftcache_admin_model::{MissingNode, PresentKeys};
use raftcache_base::auth::{Authenticator, UserChange};
use raftcache_base::log_backup::{BackupReaders, Cut, LocalLog, ShardLog};
use raftcache_base::metrics::time_ledger::TimeReport;
use raftcache_base::pubsub::Broker;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::trace::Tracer;
use raftcache_core::cluster::defaults::Choices;
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::follow_config::FollowOrder;
use raftcache_core::cluster::machine::Order;
use raftcache_core::cluster::machine::alarms::{AckAlarms, Alarm};
use raftcache_core::cluster::table::{LinearizableReads, RoutingTable};
use raftcache_core::shard::machine::ExportedEntry;
use raftcache_core::types::commands::{HeldLock, ListLocks};
use raftcache_core::types::libraries::{self, Libraries, LibraryChange};
use raftcache_core::types::script::{BusyFunction, ScriptSha, ScriptSource};
use raftcache_core::types::{
    Error, Level, NodeId, Reason, ReplicaId, RequestId, RequestLimits, ShardId, Slot, Version,
};
use raftcache_raft::replica::Chunks;

use crate::admin::import_keys::{ImportBatch, ImportEffect};
use crate::admin::start_following::StartFollowing;
use crate::blocking::Waiters;
use crate::control::cluster_control::ControllerContents;
use crate::feed::{FeedWatch, WatchOptions};
use crate::follow::Replication;
use crate::hot_keys::HotView;
use crate::key_census::KeyStatistics;
use crate::routing::breakers::Breakers;
use crate::routing::status::StatusSource;
use crate::{
    AccessControl, Admin, ClusterView, Configure, EvictionChanged, Execute, Import, ImportCheck,
    Imported, LibraryStore, Messaging, NodeStatus, Permit, RecoverShard, Request, Response,
    Scripting, ShardRecovery, ShardUsage, Shedder,
};

/// Makes a test double an [`Execute`] and an [`Admin`] without users or limits. Calls that are not listed here fail
/// with `NotReady`, or return nothing.
pub trait FakeService: Send + Sync + 'static {
    fn execute(&self, request: Request) -> impl Future<Output = Result<Response, Error>> + Send;

    fn status(&self) -> NodeStatus;

    fn table(&self) -> Arc<RoutingTable>;

    fn leader(&self, _shard: ShardId) -> Option<NodeId> {
        None
    }

    fn is_connected(&self, _node: NodeId) -> bool {
        true
    }

    fn watch(
        &self,
        _options: WatchOptions,
        _arrived: Instant,
        _deadline: Instant,
    ) -> impl Future<Output = Result<FeedWatch, Error>> + Send {
        ready(Err(Reason::NotReady.into()))
    }

    fn find_script(
        &self,
        _sha: ScriptSha,
        _deadline: Instant,
    ) -> impl Future<Output = Result<Option<ScriptSource>, Error>> + Send {
        ready(Err(Reason::NotReady.into()))
    }

    fn peer_status(
        &self,
        node: NodeId,
        _deadline: Instant,
    ) -> impl Future<Output = Result<NodeStatus, String>> + Send {
        ready(Err(format!("there is no connection to {node}")))
    }
}

impl<T: FakeService> Execute for T {
    fn execute(&self, request: Request) -> BoxFuture<'_, Result<Response, Error>> {
        Box::pin(FakeService::execute(self, request))
    }

    fn acknowledge_reply(&self, _: RequestId, _: Slot, _: usize) {}

    fn tracer(&self) -> Arc<Tracer> {
        Tracer::for_tests()
    }

    fn shedder(&self) -> Option<Arc<Shedder>> {
        None
    }

    fn waiters(&self) -> Option<Arc<Waiters>> {
        None
    }
}

impl<T: FakeService> ClusterView for T {
    fn status(&self) -> NodeStatus {
        FakeService::status(self)
    }

    fn key_statistics(&self) -> BoxFuture<'_, KeyStatistics> {
        Box::pin(ready(KeyStatistics::default()))
    }

    fn used_bytes(&self) -> u64 {
        FakeService::status(self).replicas.iter().map(|replica| replica.bytes).sum()
    }

    fn is_ready(&self) -> bool {
        FakeService::status(self).ready
    }

    fn table(&self) -> Arc<RoutingTable> {
        FakeService::table(self)
    }

    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        FakeService::leader(self, shard)
    }

    fn has_quorum(&self, _: ShardId) -> bool {
        true
    }

    fn is_connected(&self, node: NodeId) -> bool {
        FakeService::is_connected(self, node)
    }

    fn level(&self) -> Level {
        FakeService::table(self).level
    }

    fn request_limits(&self) -> RequestLimits {
        FakeService::table(self).request_limits()
    }
}

#[async_trait]
impl<T: FakeService> AccessControl for T {
    fn auth(&self) -> &Authenticator {
        Authenticator::without_users()
    }

    fn has_current_users(&self) -> bool {
        true
    }

    fn check_users_version(&self, _: u64) -> Result<(), Error> {
        Ok(())
    }

    async fn change_users(&self, _: UserChange, _: Instant) -> Result<usize, Error> {
        Err(Reason::NotReady.into())
    }
}

#[async_trait]
impl<T: FakeService> Messaging for T {
    fn broker(&self) -> Option<&Arc<Broker>> {
        None
    }

    async fn admit_pubsub(
        &self,
        _: Option<usize>,
        _: Instant,
        _: Instant,
    ) -> Result<Permit<'_>, Error> {
        Err(Reason::NotReady.into())
    }

    async fn watch(
        &self,
        options: WatchOptions,
        arrived: Instant,
        deadline: Instant,
    ) -> Result<FeedWatch, Error> {
        FakeService::watch(self, options, arrived, deadline).await
    }
}

#[async_trait]
impl<T: FakeService> Scripting for T {
    fn cached_script(&self, _: &ScriptSha) -> Option<ScriptSource> {
        None
    }

    fn has_loaded_script(&self, _: &ScriptSha) -> bool {
        false
    }

    fn cache_script(&self, _: &ScriptSource) {}

    async fn load_script(&self, _: ScriptSource, _: Instant) -> Result<(), Error> {
        Err(Reason::NotReady.into())
    }

    async fn find_script(
        &self,
        sha: ScriptSha,
        deadline: Instant,
    ) -> Result<Option<ScriptSource>, Error> {
        FakeService::find_script(self, sha, deadline).await
    }

    async fn flush_scripts(&self, _: Instant) -> Result<(), Error> {
        Err(Reason::NotReady.into())
    }
}

#[async_trait]
impl<T: FakeService> LibraryStore for T {
    async fn libraries(&self, _: Instant) -> Result<Arc<Libraries>, Error> {
        Err(Reason::NotReady.into())
    }

    async fn change_libraries(
        &self,
        _: LibraryChange,
        _: Instant,
    ) -> Result<Result<(), libraries::Error>, Error> {
        Err(Reason::NotReady.into())
    }

    async fn function_stats(
        &self,
        _: Instant,
    ) -> Result<(Arc<Libraries>, Option<BusyFunction>), Error> {
        Err(Reason::NotReady.into())
    }
}

#[async_trait]
impl<T: FakeService> Configure for T {
    fn linearizable_reads(&self) -> LinearizableReads {
        LinearizableReads::Quorum
    }

    fn set_linearizable_reads(&self, _: LinearizableReads) {}

    async fn change_eviction(
        &self,
        _: EvictionChange,
        _: Instant,
    ) -> Result<EvictionChanged, Error> {
        Err(Reason::NotReady.into())
    }

    async fn set_setting(&self, _: Order, _: Instant) -> Result<(), Error> {
        Err(Reason::NotReady.into())
    }
}

#[async_trait]
impl<T: FakeService> Admin for T {
    async fn acknowledge(&self, _: AckAlarms, _: Instant) -> Result<Vec<Alarm>, Error> {
        Err(Reason::NotReady.into())
    }

    async fn order(&self, _: Order, _: Instant) -> Result<Arc<RoutingTable>, Error> {
        Err(Reason::NotReady.into())
    }

    async fn recover(
        &self,
        _: BTreeSet<NodeId>,
        _: bool,
        _: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        Err(Reason::NotReady.into())
    }

    async fn finish_upgrade(
        &self,
        _: Option<Choices>,
        _: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        Err(Reason::NotReady.into())
    }

    async fn recover_shard(&self, _: RecoverShard, _: Instant) -> Result<ShardRecovery, Error> {
        Err(Reason::NotReady.into())
    }

    async fn read_survivor(
        &self,
        _: ShardId,
        _: ReplicaId,
        _: PresentKeys,
        _: Instant,
    ) -> Result<Vec<ExportedEntry>, Error> {
        Err(Reason::NotReady.into())
    }

    async fn begin_backup(&self, _: Instant) -> Result<u64, Error> {
        Err(Reason::NotReady.into())
    }

    async fn back_up(&self, _: ShardId, _: Option<u64>, _: Instant) -> Result<Chunks, Error> {
        Err(Reason::NotReady.into())
    }

    async fn cut(&self, _: bool, _: Instant) -> Result<(u64, Cut), Error> {
        Err(Reason::NotReady.into())
    }

    fn backup_readers(&self) -> Arc<BackupReaders> {
        Arc::default()
    }

    fn local_logs(&self) -> Vec<LocalLog> {
        Vec::new()
    }

    async fn log_chunks(&self, _: ShardLog, _: Option<u64>, _: Instant) -> Result<Chunks, Error> {
        Err(Reason::NotReady.into())
    }

    async fn controller_contents(&self, _: bool, _: Instant) -> Result<ControllerContents, Error> {
        Err(Reason::NotReady.into())
    }

    async fn raise_versions(&self, _: Version, _: Instant) -> Result<Version, Error> {
        Err(Reason::NotReady.into())
    }

    async fn import_keys(
        &self,
        _: ImportBatch,
        _: Instant,
    ) -> Result<Vec<Result<ImportEffect, Error>>, Error> {
        Err(Reason::NotReady.into())
    }

    async fn import(&self, _: Import, _: Instant) -> Result<Imported, Error> {
        Err(Reason::NotReady.into())
    }

    async fn usage(&self) -> ShardUsage {
        ShardUsage::default()
    }

    async fn check_import(&self, _: &[u64], _: &[u64]) -> ImportCheck {
        ImportCheck::default()
    }

    async fn exist(&self, _: &[Bytes], _: Instant) -> Result<Vec<bool>, Error> {
        Err(Reason::NotReady.into())
    }

    async fn remove_shard(&self, _: ShardId, _: Instant) -> Result<Arc<RoutingTable>, Error> {
        Err(Reason::NotReady.into())
    }

    fn replicate(&self, _: Bytes) -> Result<Replication, Error> {
        Err(Reason::NotReady.into())
    }

    async fn start_following(&self, _: StartFollowing, _: Instant) -> Result<(), Error> {
        Err(Reason::NotReady.into())
    }

    async fn change_follow(&self, _: FollowOrder, _: Instant) -> Result<(), Error> {
        Err(Reason::NotReady.into())
    }

    async fn list_locks(&self, _: &ListLocks, _: Instant) -> Result<Vec<HeldLock>, Error> {
        Ok(Vec::new())
    }

    async fn break_lock(&self, _: HeldLock, _: u64, _: Instant) -> Result<bool, Error> {
        Err(Reason::NotReady.into())
    }

    fn hot_view(&self) -> Arc<HotView> {
        Arc::default()
    }

    async fn top_time(&self) -> (TimeReport, Vec<MissingNode>) {
        Default::default()
    }

    async fn top_memory(&self) -> (crate::MemoryReport, Vec<MissingNode>) {
        Default::default()
    }

    fn breakers(&self) -> Breakers {
        Breakers::default()
    }

    fn status_source(&self) -> &dyn StatusSource {
        &super::NoStatus
    }

    async fn peer_status(&self, node: NodeId, deadline: Instant) -> Result<NodeStatus, String> {
        FakeService::peer_status(self, node, deadline).await
    }

    async fn peer_status_with_counters(
        &self,
        node: NodeId,
        deadline: Instant,
    ) -> Result<NodeStatus, String> {
        FakeService::peer_status(self, node, deadline).await
    }
}
