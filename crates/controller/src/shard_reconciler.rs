//! Makes the shards that this node leads match the routing table: it logs a setting in the shard, then reports that to
//! the controller. `Quotas` does so for the eviction settings, which must be in force before it evicts.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{ClusterCommand, FollowCommand, ReportLevel, RoleReport};
use raftcache_core::cluster::table::{RoutingTable, ShardPlacement};
use raftcache_core::shard::machine::{Machine, version_epoch};
use raftcache_core::types::{Command, Error, Level, Reply, SetLevel, ShardId, Write};
use raftcache_raft::shard_group::ShardGroup;
use raftcache_service::{FinishOrder, LevelSetting, SharedService, node_statuses};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::handle::Controller;
use crate::timing::{POLL_INTERVAL, REPORT_TIMEOUT};

/// A setting of the cluster that each shard logs. Each has its own task, so that none waits for another's retries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShardSetting {
    /// See docs/adr/0011-levels.md.
    Level,
    /// See docs/adr/0025-change-feed.md.
    Role,
}

impl ShardSetting {
    /// Runs until cancelled.
    pub async fn reconcile(
        self,
        controller: Controller,
        service: SharedService,
        cancel: CancellationToken,
    ) {
        let mut tables = controller.table();
        let work = async {
            loop {
                let table = Arc::clone(&tables.borrow_and_update());
                let has_work = self.may_differ(&controller, &table);
                if has_work {
                    let updates =
                        led_shards(&service).map(|led| self.update(&controller, &table, led));
                    join_all(updates).await;
                }
                if self == ShardSetting::Level && may_have_forgotten_level(&controller, &table) {
                    restore_level(&controller, &table, &service).await;
                }
                tokio::select! {
                    biased;
                    changed = tables.changed() => if changed.is_err() { return },
                    () = sleep(POLL_INTERVAL), if has_work => {}
                }
            }
        };
        cancel.run_until_cancelled(Box::pin(work)).await;
    }

    /// Whether any shard may differ from the table.
    fn may_differ(self, controller: &Controller, table: &RoutingTable) -> bool {
        match self {
            ShardSetting::Level => {
                table.shards_below_level().next().is_some()
                    || may_have_forgotten_level(controller, table)
            }
            // A forced controller may have started from a table that did not show the last order.
            ShardSetting::Role => {
                table.follow.role.source.is_some()
                    || table.shards_before_role().next().is_some()
                    || table.lineage() > 0
            }
        }
    }

    async fn update(
        self,
        controller: &Controller,
        table: &RoutingTable,
        (shard, group): (ShardId, ShardGroup),
    ) {
        let Some(placement) = table.placement_with(shard, group.replica().key().replica) else {
            return;
        };
        let led = LedShard { controller, table, shard, placement, group: &group };
        let updated = match self {
            ShardSetting::Level => led.raise_level().await,
            ShardSetting::Role => led.set_role().await,
        };
        if let Err(error) = updated {
            tracing::debug!(shard = shard.0, setting = ?self, %error, "cannot update the shard; will retry");
        }
    }
}

/// Shards that are led from here.
pub(crate) fn led_shards(
    service: &SharedService,
) -> impl Iterator<Item = (ShardId, ShardGroup)> + use<> {
    let groups = service.registry().all().into_iter();
    let led_shards = groups.filter(|(_, group)| group.replica().is_leader());
    led_shards.filter_map(|(id, group)| Some((id.shard()?, group)))
}

pub(crate) async fn log_command(group: &ShardGroup, command: Command) -> Result<Vec<Reply>, Error> {
    group.write(vec![Write::from(command)], now() + REPORT_TIMEOUT).await
}

/// A shard that this node leads, with a replica that the table lists.
struct LedShard<'a> {
    controller: &'a Controller,
    table: &'a RoutingTable,
    shard: ShardId,
    placement: &'a ShardPlacement,
    group: &'a ShardGroup,
}

impl LedShard<'_> {
    async fn raise_level(self) -> Result<(), Error> {
        let LedShard { controller, table, shard, placement, group } = self;
        let level = table.level;
        if placement.level < level {
            // One level at a time: the first step tells `shard recover` which rules the entries before it had.
            group.replica().machine_free().await;
            let applied = group.replica().with_machine(Machine::level);
            for step in (applied.0 + 1..=level.0).map(Level) {
                log_command(group, Command::SetLevel(SetLevel { level: step })).await?;
            }
            let report = ReportLevel { shard, generation: placement.generation, level };
            controller
                .propose_for_epoch(ClusterCommand::ReportLevel(report), now() + REPORT_TIMEOUT)
                .await?;
        }
        Ok(())
    }

    async fn set_role(self) -> Result<(), Error> {
        let LedShard { controller, table, shard, placement, group } = self;
        let read = |machine: &Machine| RoleReport {
            shard,
            generation: placement.generation,
            role: machine.role().clone(),
            version_epoch: version_epoch(machine.version()),
            halted_slots: machine.halted_slots().len() as u16,
        };
        group.replica().machine_free().await;
        let applied = group.replica().with_machine(read);
        if !table.follow.role.is_newer_than(&applied.role) && !table.needs_report(&applied) {
            return Ok(());
        }
        // Also if the group has the role: a new leader must not report the state of an entry that it is replaying.
        let set = Command::SetRole(Box::new(table.follow.role.clone()));
        let replies = log_command(group, set).await?;
        group.replica().machine_free().await;
        let report = match replies[..] {
            [Reply::ConditionFailed { .. }] => FollowCommand::Declined(table.follow.role.epoch),
            _ => FollowCommand::Report(group.replica().with_machine(read)),
        };
        controller
            .propose_for_table(ClusterCommand::Follow(report), now() + REPORT_TIMEOUT)
            .await?;
        Ok(())
    }
}

/// A forced controller may have started from a table that did not show the upgrade.
fn may_have_forgotten_level(controller: &Controller, table: &RoutingTable) -> bool {
    table.lineage() > 0 && table.level < controller.levels().level_max
}

/// Raises the cluster to the level of its shards, which an operator has ordered. The build may have a higher one.
async fn restore_level(controller: &Controller, table: &RoutingTable, service: &SharedService) {
    let reached = led_shards(service).map(|(_, group)| group.replica().summary().level).max();
    let Some(level) = reached.filter(|level| *level > table.level) else { return };
    let deadline = now() + REPORT_TIMEOUT;
    let statuses = node_statuses(&**service, service.status(), deadline).await;
    // The table has also forgotten which defaults the upgrade took. The shards remember the eviction policy.
    let order = FinishOrder { keep: vec![LevelSetting::Eviction] };
    let changes = order.plan(table, level, &statuses).map(|plan| plan.changes);
    if let Err(error) = controller.raise_cluster(level, changes, &BTreeSet::new(), deadline).await {
        tracing::info!(%error, "cannot finish the upgrade again; will retry");
        sleep(REPORT_TIMEOUT).await;
    }
}
