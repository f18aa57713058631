//! The service's interface for operators.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use raftcache_admin_model::{
    ImportCheck, MissingNode, NodeStatus, PresentKeys, ShardRecovery, ShardUsage,
};
use raftcache_base::log_backup::{BackupReaders, Cut, LocalLog, ShardLog};
use raftcache_base::metrics::time_ledger::TimeReport;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::defaults::Choices;
use raftcache_core::cluster::follow_config::FollowOrder;
use raftcache_core::cluster::machine::Order;
use raftcache_core::cluster::machine::alarms::{AckAlarms, Alarm};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::machine::ExportedEntry;
use raftcache_core::types::commands::{HeldLock, ListLocks};
use raftcache_core::types::{Error, NodeId, ReplicaId, ShardId, Version};
use raftcache_raft::replica::Chunks;

use crate::admin::import::{Import, Imported};
use crate::admin::import_keys::{ImportBatch, ImportEffect};
use crate::admin::memory_census::MemoryReport;
use crate::admin::shard_recovery::RecoverShard;
use crate::admin::start_following::StartFollowing;
use crate::api::Execute;
use crate::control::cluster_control::ControllerContents;
use crate::follow::Replication;
use crate::hot_keys::HotView;
use crate::routing::breakers::Breakers;
use crate::routing::status::StatusSource;

/// Administration: alarms, orders, recovery, backup and import. The gRPC and HTTP servers offer it; RESP does not.
#[async_trait]
pub trait Admin: Execute {
    /// Acknowledges alarms at the controller's leader; returns those that are still active. `table` lists the active
    /// alarms.
    async fn acknowledge(&self, which: AckAlarms, deadline: Instant) -> Result<Vec<Alarm>, Error>;

    /// Submits an operator's order to the controller's leader; returns the resulting routing table.
    async fn order(&self, order: Order, deadline: Instant) -> Result<Arc<RoutingTable>, Error>;

    /// Forces a new controller on this node, because the disks of the nodes in `gone` are lost.
    async fn recover(
        &self,
        gone: BTreeSet<NodeId>,
        accept_data_loss: bool,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error>;

    /// Raises the cluster to the highest level of this build. The table shows the shards that have yet to follow.
    /// `defaults` are the settings that change with it; `None` if a node has not said which ones it names.
    async fn finish_upgrade(
        &self,
        defaults: Option<Choices>,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error>;

    /// Restores a shard's absent keys from a replica that was set aside on this node. A shard that waits for an
    /// operator first restarts empty.
    async fn recover_shard(
        &self,
        recover: RecoverShard,
        deadline: Instant,
    ) -> Result<ShardRecovery, Error>;

    /// The values that a set-aside replica has for keys which `recover_shard` has found present. Expired ones are left out.
    async fn read_survivor(
        &self,
        shard: ShardId,
        replica: ReplicaId,
        keys: PresentKeys,
        deadline: Instant,
    ) -> Result<Vec<ExportedEntry>, Error>;

    /// Has all leaders take snapshots of one instant. Returns the backup's id.
    async fn begin_backup(&self, deadline: Instant) -> Result<u64, Error>;

    /// Streams a snapshot of a shard that this node leads. It includes every write acknowledged before the call.
    /// With the id of a `backup`, it is the snapshot that this node took for it.
    async fn back_up(
        &self,
        shard: ShardId,
        backup: Option<u64>,
        deadline: Instant,
    ) -> Result<Chunks, Error>;

    /// Takes a cut. With `snapshots`, it also begins a backup of that instant, and returns its id; otherwise 0.
    async fn cut(&self, snapshots: bool, deadline: Instant) -> Result<(u64, Cut), Error>;

    /// The backups that follow the cluster, as this node knows them.
    fn backup_readers(&self) -> Arc<BackupReaders>;

    /// The shards' replicas on this node.
    fn local_logs(&self) -> Vec<LocalLog>;

    /// Streams the applied entries of a local replica after an index, or a snapshot and the entries after it.
    async fn log_chunks(
        &self,
        log: ShardLog,
        after: Option<u64>,
        deadline: Instant,
    ) -> Result<Chunks, Error>;

    /// Reads the settings and scripts linearizably, on the controller's leader. With `stale_ok`, any node answers.
    async fn controller_contents(
        &self,
        stale_ok: bool,
        deadline: Instant,
    ) -> Result<ControllerContents, Error>;

    /// Makes all future versions higher than `above`, and than those of its cluster and of earlier restores, within the
    /// limits of docs/operate/backup.md#restore-a-backup. Returns the new lower bound.
    async fn raise_versions(&self, above: Version, deadline: Instant) -> Result<Version, Error>;

    /// Writes exported entries as they were, each only if its key is absent.
    async fn import(&self, import: Import, deadline: Instant) -> Result<Imported, Error>;

    /// Writes a batch of `raftcache import`, with one result for each key.
    async fn import_keys(
        &self,
        batch: ImportBatch,
        deadline: Instant,
    ) -> Result<Vec<Result<ImportEffect, Error>>, Error>;

    /// The shards' usage, from all nodes that reply within a second.
    async fn usage(&self) -> ShardUsage;

    /// Whether so many logical bytes and keys, by slot, can be imported without evicting.
    async fn check_import(&self, slot_bytes: &[u64], slot_keys: &[u64]) -> ImportCheck;

    /// Whether each of these keys exists, whatever this node's `limits` are.
    async fn exist(&self, keys: &[Bytes], deadline: Instant) -> Result<Vec<bool>, Error>;

    /// Orders the removal of a shard, unless the other shards lack the capacity for its keys.
    async fn remove_shard(
        &self,
        shard: ShardId,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error>;

    /// Streams the feed that a shard of a follower cluster asks for, in `follow::link_format`.
    fn replicate(&self, request: Bytes) -> Result<Replication, Error>;

    /// Makes this cluster a follower, if the source answers. Returns once every shard refuses writes.
    async fn start_following(&self, start: StartFollowing, deadline: Instant) -> Result<(), Error>;

    /// Stops or promotes a follower. Returns once every shard has logged that.
    async fn change_follow(&self, order: FollowOrder, deadline: Instant) -> Result<(), Error>;

    /// One page of the held locks of all shards.
    async fn list_locks(&self, list: &ListLocks, deadline: Instant)
    -> Result<Vec<HeldLock>, Error>;

    /// Takes a lock from its holder, and keeps all others from it for `grace_ms`. False if that holder has lost it already.
    async fn break_lock(
        &self,
        lock: HeldLock,
        grace_ms: u64,
        deadline: Instant,
    ) -> Result<bool, Error>;

    /// The cluster's hot keys, as this node last merged them.
    fn hot_view(&self) -> Arc<HotView>;

    /// The commands, scripts and clients that took the time of all nodes that reply, and the other nodes.
    async fn top_time(&self) -> (TimeReport, Vec<MissingNode>);

    /// The largest keys and prefixes, from a walk of all keys, and the nodes that could not take part.
    async fn top_memory(&self) -> (MemoryReport, Vec<MissingNode>);

    /// This node's circuit breakers.
    fn breakers(&self) -> Breakers;

    /// The node's own view of itself: its ports, its role for load balancers, and the checks of its machine.
    fn status_source(&self) -> &dyn StatusSource;

    /// Asks another node for its status over the peer connection; the error says why it gave none.
    async fn peer_status(&self, node: NodeId, deadline: Instant) -> Result<NodeStatus, String>;

    /// Asks another node for its status, with its counters. The error says why it gave no status.
    async fn peer_status_with_counters(
        &self,
        node: NodeId,
        deadline: Instant,
    ) -> Result<NodeStatus, String>;
}

impl std::fmt::Debug for dyn Admin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Admin")
    }
}
