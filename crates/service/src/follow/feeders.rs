//! Keeps one feeder running for each shard that this node leads in a follower cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raftcache_admin_model::{FeederState, FeederStatus};
use raftcache_base::runtime::{task, watch};
use raftcache_core::cluster::follow_config::FollowConfig;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::{LogKey, NodeId, RoutingEpoch, ShardId, Slot};
use raftcache_raft::apply::summary::Summary;
use raftcache_raft::shard_group::ShardGroup;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::feeder::{Feeder, FeederReport};
use crate::control::cluster_control::ClusterControl;
use crate::metrics::follow_metrics::FollowMetrics;
use crate::routing::registry::Registry;

/// How often a follower's node looks which shards it leads.
const LEADERS_INTERVAL: Duration = Duration::from_millis(50);

pub struct Feeders {
    node: NodeId,
    registry: Registry<ShardGroup>,
    tables: watch::Receiver<Arc<RoutingTable>>,
    control: Arc<dyn ClusterControl>,
    metrics: FollowMetrics,
    /// Nothing awaits under this lock.
    led: Mutex<BTreeMap<ShardId, FedShard>>,
    tasks: TaskTracker,
}

struct FedShard {
    /// The replica, and the epoch at which its copy began.
    copy: (LogKey, RoutingEpoch),
    term: u64,
    role_epoch: RoutingEpoch,
    report: Arc<Mutex<FeederReport>>,
    _stop: DropGuard,
}

impl Feeders {
    pub fn new(
        node: NodeId,
        registry: Registry<ShardGroup>,
        tables: watch::Receiver<Arc<RoutingTable>>,
        control: Arc<dyn ClusterControl>,
        metrics: FollowMetrics,
    ) -> Self {
        Feeders {
            node,
            registry,
            tables,
            control,
            metrics,
            led: Mutex::default(),
            tasks: TaskTracker::new(),
        }
    }

    /// In a cluster that follows nothing, it only waits for the next routing table.
    pub fn run(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut tables = self.tables.clone();
            loop {
                let table = Arc::clone(&tables.borrow_and_update());
                if table.reaches_floor() {
                    self.reconcile(&table.follow);
                }
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => break,
                    Ok(()) = tables.changed() => {}
                    () = tokio::time::sleep(LEADERS_INTERVAL), if table.follow.role.source.is_some() => {}
                }
            }
            self.led.lock().clear();
            self.tasks.close();
            self.tasks.wait().await;
        })
    }

    /// The shards that this node leads, with their terms; none unless the cluster follows.
    fn led_groups(&self, config: &FollowConfig) -> Vec<(ShardId, u64, ShardGroup)> {
        let groups = config.role.source.iter().flat_map(|_| self.registry.all());
        groups
            .filter_map(|(id, group)| Some((id.shard()?, group.replica().leader_term()?, group)))
            .collect()
    }

    fn reconcile(&self, config: &FollowConfig) {
        let groups = self.led_groups(config);
        let mut led = self.led.lock();
        let mut before = std::mem::take(&mut *led);
        for (shard, term, group) in groups {
            let (copy, role_epoch) =
                ((group.replica().key(), config.role.since), config.role.epoch);
            let fed = match before.remove(&shard).filter(|fed| fed.copy == copy) {
                Some(fed) if (fed.term, fed.role_epoch) == (term, role_epoch) => fed,
                outdated => {
                    // The lag keeps counting over a stop.
                    let fresh = outdated.and_then(|fed| fed.report.lock().fresh.clone());
                    let report =
                        Arc::new(Mutex::new(FeederReport { fresh, ..FeederReport::default() }));
                    let _stop = self.spawn(shard, group, config, Arc::clone(&report));
                    FedShard { copy, term, role_epoch, report, _stop }
                }
            };
            led.insert(shard, fed);
        }
    }

    fn spawn(
        &self,
        shard: ShardId,
        group: ShardGroup,
        config: &FollowConfig,
        report: Arc<Mutex<FeederReport>>,
    ) -> DropGuard {
        let stop = CancellationToken::new();
        if config.role.is_fed {
            let (control, metrics, stop) =
                (Arc::clone(&self.control), self.metrics.clone(), stop.clone());
            let (node, tables) = (self.node, self.tables.clone());
            let feeder = Feeder {
                node,
                tables,
                shard,
                group,
                config: config.clone(),
                control,
                metrics,
                report,
            };
            self.tasks.spawn(task::inherited("feeder", async move {
                let run = || feeder.group.replica().between_long_entries(feeder.run());
                stop.run_until_cancelled(task::restarted("feeder", run)).await;
            }));
        }
        stop.drop_guard()
    }

    /// The feeder status of each shard that this node leads.
    pub fn status(&self) -> Vec<FeederStatus> {
        let table = Arc::clone(&self.tables.borrow());
        let groups = self.led_groups(&table.follow);
        groups.iter().map(|(shard, _, group)| self.shard_status(*shard, group, &table)).collect()
    }

    fn shard_status(
        &self,
        shard: ShardId,
        group: &ShardGroup,
        table: &RoutingTable,
    ) -> FeederStatus {
        let role = &table.follow.role;
        let is_current = |fed: &&FedShard| fed.copy == (group.replica().key(), role.since);
        let report =
            self.led.lock().get(&shard).filter(is_current).map(|fed| fed.report.lock().clone());
        let FeederReport { state, problem, fresh } = report.unwrap_or_default();
        let Summary { copying_slots, halted_slots, .. } = group.replica().summary();
        let state = match state {
            _ if halted_slots > 0 => FeederState::Halted,
            _ if !role.is_fed => FeederState::Stopped,
            FeederState::Streaming if copying_slots > 0 => FeederState::Copying,
            state => state,
        };
        let mut owned = table.slots.iter().zip(0..).filter(|(owner, _)| **owner == shard);
        let fresh = fresh.filter(|(slots, _)| {
            halted_slots == 0 && owned.all(|(_, slot)| slots.contains(Slot(slot)))
        });
        let lag_ms = fresh.map(|(_, as_of)| millis(as_of.elapsed()));
        FeederStatus {
            shard,
            node: Some(self.node),
            state,
            lag_ms,
            copying_slots,
            halted_slots,
            problem,
        }
    }
}
