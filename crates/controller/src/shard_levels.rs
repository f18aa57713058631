//! Raises the groups that this node leads to the cluster's level.

use std::sync::Arc;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{ClusterCommand, ReportLevel};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::{Command, Error, SetLevel, ShardId, Write};
use raftcache_raft::shard_group::ShardGroup;
use raftcache_service::SharedService;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::handle::Controller;
use crate::migrations::led_shards;
use crate::timing::{POLL_INTERVAL, REPORT_TIMEOUT};

/// Runs until cancelled.
pub async fn run(controller: Controller, service: SharedService, cancel: CancellationToken) {
    let mut tables = controller.table();
    let work = async {
        loop {
            let table = Arc::clone(&tables.borrow_and_update());
            let raises = led_shards(&service).map(async |(shard, group)| {
                if let Err(error) = raise(&controller, &table, shard, &group).await {
                    tracing::debug!(shard = shard.0, %error, "cannot raise the level; will retry");
                }
            });
            join_all(raises).await;
            // A forced controller may have started from a table that did not show the upgrade.
            let may_have_forgotten =
                table.lineage() > 0 && table.level < controller.levels().level_max;
            let levels =
                led_shards(&service).map(|(_, group)| group.replica().with_machine(Machine::level));
            // Only to the level that an operator has ordered: the build may have a higher one.
            let reached = may_have_forgotten.then(|| levels.max()).flatten();
            if let Some(level) = reached.filter(|level| *level > table.level)
                && let Err(error) = controller.raise_cluster(level, now() + REPORT_TIMEOUT).await
            {
                tracing::info!(%error, "cannot finish the upgrade again; will retry");
                sleep(REPORT_TIMEOUT).await;
            }
            let has_work = may_have_forgotten || table.shards_below_level().next().is_some();
            tokio::select! {
                biased;
                changed = tables.changed() => if changed.is_err() { return },
                () = sleep(POLL_INTERVAL), if has_work => {}
            }
        }
    };
    cancel.run_until_cancelled(Box::pin(work)).await;
}

async fn raise(
    controller: &Controller,
    table: &RoutingTable,
    shard: ShardId,
    group: &ShardGroup,
) -> Result<(), Error> {
    let (level, replica) = (table.level, group.replica().key().replica);
    let Some(placement) = table.placement_with(shard, replica) else {
        return Ok(());
    };
    if placement.level < level {
        group
            .write(vec![Write::from(Command::SetLevel(SetLevel { level }))], now() + REPORT_TIMEOUT)
            .await?;
        let report = ReportLevel { shard, generation: placement.generation, level };
        controller
            .propose_for_epoch(ClusterCommand::ReportLevel(report), now() + REPORT_TIMEOUT)
            .await?;
    }
    Ok(())
}
