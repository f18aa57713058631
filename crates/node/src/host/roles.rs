//! The host's implementation of the controller's interfaces: run replicas, report leaderships.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::Instant;
use raftcache_controller::leaders::balance::Leadership;
use raftcache_controller::{ControllerHost, HostError, ReplicaHost};
use raftcache_core::cluster::membership::{MembershipStep, Replacement};
use raftcache_core::cluster::reconcile::StartReplica;
use raftcache_core::types::{Error, GroupId, LogKey, NodeId, Reason, ReplicaId};
use raftcache_raft::apply::state_machine::StateMachine;
use raftcache_raft::controller_group::ControllerGroup;
use raftcache_raft::replica::{Replica, StartError, members};
use raftcache_raft::replication::lost_replicas::LostReplica;
use raftcache_service::hot_keys::HotView;

use crate::host::{Host, disk_failed};

/// A follower that lacks no more entries than this may be handed the leadership.
const CAUGHT_UP_ENTRIES_MAX: u64 = 64;
/// Each start needs memory for sorting, besides that of its shard (INV-8).
const PARALLEL_STARTS_MAX: usize = 8;

impl ReplicaHost for Host {
    fn start_replica(&self, start: StartReplica) -> BoxFuture<'_, Result<(), HostError>> {
        Box::pin(async move { self.start(&start).await })
    }

    fn parallel_starts(&self) -> usize {
        // After a death in a replay, the next one must have a single suspect, and needs the least memory.
        let has_died = self.fatal_entries.as_ref().is_some_and(|it| it.has_crashed_in_replay());
        // A simulation must not depend on the machine.
        if has_died || self.shard_files.is_simulated() {
            return 1;
        }
        // Snapshots load on other threads, so a second core helps even one worker.
        let workers = tokio::runtime::Handle::current().metrics().num_workers();
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        workers.clamp(2, PARALLEL_STARTS_MAX).min(cores)
    }

    fn stop_replica(&self, key: LogKey) -> BoxFuture<'_, ()> {
        Box::pin(self.stop(key))
    }

    fn set_aside(&self, key: LogKey) -> BoxFuture<'_, Result<(), HostError>> {
        Box::pin(self.end_replica(key, true))
    }

    fn delete(&self, key: LogKey) -> BoxFuture<'_, Result<(), HostError>> {
        Box::pin(self.end_replica(key, false))
    }

    fn may_start(&self) -> bool {
        !self.durable() || self.storage.health.stall().is_none()
    }

    fn is_held(&self, key: LogKey) -> bool {
        self.check_hold(key)
    }

    fn present(&self) -> BoxFuture<'_, Result<BTreeSet<LogKey>, HostError>> {
        Box::pin(Host::present(self))
    }

    fn found_lost(&self) -> BTreeSet<LogKey> {
        self.shortened.subscribe().borrow().keys().copied().collect()
    }

    fn forget_lost(&self, key: LogKey) {
        self.shortened.forget(key);
    }

    fn running(&self) -> BTreeSet<LogKey> {
        self.registry.all().into_iter().map(|(_, group)| group.replica().key()).collect()
    }

    fn initialize(
        &self,
        key: LogKey,
        members: Vec<(ReplicaId, NodeId)>,
    ) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let group = self.running_group(key).ok_or(Reason::NotReady)?;
            group.replica().initialize(&members).await
        })
    }

    fn replace(
        &self,
        key: LogKey,
        replacement: Replacement,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<MembershipStep, members::Error>> {
        Box::pin(async move {
            if let Some(replica) = self.controller_replica().filter(|own| own.key() == key) {
                return replica.replace(&replacement, deadline).await;
            }
            let group = self.running_group(key).ok_or(members::Error::NotLeader)?;
            group.replica().replace(&replacement, deadline).await
        })
    }

    fn voters_found(&self, key: LogKey) -> BoxFuture<'_, Option<Vec<BTreeSet<ReplicaId>>>> {
        Box::pin(async move {
            let group = self.running_group(key)?;
            group.replica().voters_found().await
        })
    }

    fn stale_leader_max(&self) -> Duration {
        self.settings.no_quorum_after().max(self.settings.restart_guard())
    }

    fn leading(&self) -> BTreeMap<LogKey, Leadership> {
        let mut leading = BTreeMap::new();
        leading.extend(self.controller_replica().and_then(|replica| leadership(&replica)));
        leading.extend(self.registry.all().iter().filter_map(|(_, of)| leadership(of.replica())));
        leading
    }

    fn master(&self) -> Option<NodeId> {
        self.sentinel.followed_master()
    }

    fn hot_view(&self) -> Arc<HotView> {
        self.hot_keys.get().map(|hot_keys| hot_keys.view()).unwrap_or_default()
    }

    fn hand_over(
        &self,
        key: LogKey,
        to: ReplicaId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if let Some(replica) = self.controller_replica().filter(|own| own.key() == key) {
                return replica.hand_over_to(Some(to), deadline).await;
            }
            let Some(group) = self.running_group(key) else { return Ok(()) };
            group.replica().hand_over_to(Some(to), deadline).await
        })
    }
}

/// A replica's view of its group, if it is the leader.
fn leadership<M: StateMachine>(replica: &Replica<M>) -> Option<(LogKey, Leadership)> {
    let leader = replica.leader().filter(|_| replica.is_leader())?;
    let behind = replica.voters_behind().into_iter();
    let caught_up = behind.filter(|(_, lag)| *lag <= CAUGHT_UP_ENTRIES_MAX);
    let caught_up = caught_up.map(|(id, _)| id).collect();
    let unheard = replica.unheard();
    let is_copying = !replica.copies().is_empty();
    Some((replica.key(), Leadership { term: leader.term, caught_up, unheard, is_copying }))
}

impl ControllerHost for Host {
    fn last_replica(&self, founder: Option<ReplicaId>) -> BoxFuture<'_, Option<ReplicaId>> {
        Box::pin(self.last_controller(founder))
    }

    fn open(&self, replica: ReplicaId) -> BoxFuture<'_, Result<ControllerGroup, HostError>> {
        Box::pin(self.open_controller(replica))
    }

    fn disk_failed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let storage = self.control_storage.lock().clone();
            let failed = async {
                match storage {
                    Some(storage) => storage.over().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = failed => {}
                () = self.controller_shortened() => {}
            }
        })
    }

    fn close(&self) {
        *self.controller.lock() = None;
    }

    fn delete(&self, moved: BTreeSet<ReplicaId>) -> BoxFuture<'_, Result<(), HostError>> {
        Box::pin(self.delete_controller(moved))
    }
}

impl Host {
    async fn open_controller(&self, replica: ReplicaId) -> Result<ControllerGroup, HostError> {
        let mut health = self.storage.health.watch();
        // Cannot fail: the host keeps the sender alive.
        let _still_open = health.wait_for(|health| health.stall.is_none()).await.is_ok();
        let key = LogKey { group: GroupId::CONTROLLER, replica };
        if self.is_shortened(key) {
            return Err(HostError::LogLost(key));
        }
        let deps = self.deps(Some(&self.storage.control_wal), &self.control_files)?;
        let storage = deps.storage.clone();
        *self.control_storage.lock() = Some(storage.clone());
        // The same guard as for shards: a founder whose log is gone must not vote (INV-2).
        let ran = self.ran_before(key).await;
        let replica = ControllerGroup::open(key, self.node, ran, deps).await;
        let is_lost = |error: &StartError| match error {
            StartError::LogLost(_) => true,
            StartError::Wal(error) => error.is_damage() && !storage.is_over(),
            // It might be readable after a restart, but the other replicas hold the same state.
            StartError::Recovery(_) | StartError::SnapshotDamaged(_) => !storage.is_over(),
            StartError::Settings(_) | StartError::Panicked => false,
        };
        if let Err(error) = &replica
            && is_lost(error)
        {
            self.shortened.report(key, LostReplica { node: self.node, why: error.to_string() });
            return Err(HostError::LogLost(key));
        }
        let replica = replica.map_err(|error| match error {
            error if storage.is_over() => disk_failed(&error),
            error => Error::from(Reason::Internal { detail: error.to_string() }),
        })?;
        if let Err(error) = self.remember_started(key, &storage).await {
            replica.shutdown().await;
            return Err(error.into());
        }
        *self.controller.lock() = Some(replica.clone());
        Ok(replica)
    }
}
