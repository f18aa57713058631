//! Logs the cluster's role in the groups that this node leads, and reports their state (docs/adr/0032-follower.md).

use std::sync::Arc;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{ClusterCommand, FollowCommand, RoleReport};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::machine::{Machine, version_epoch};
use raftcache_core::types::{Command, Error, Level, Reply, ShardId, Write};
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
            // A forced controller may have started from a table that did not show the last order.
            let has_work = table.follow.role.source.is_some()
                || table.shards_before_role().next().is_some()
                || table.lineage() > 0;
            if has_work {
                let updates = led_shards(&service).map(async |(shard, group)| {
                    if let Err(error) = update(&controller, &table, shard, &group).await {
                        tracing::debug!(shard = shard.0, %error, "cannot set the role; will retry");
                    }
                });
                join_all(updates).await;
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

async fn update(
    controller: &Controller,
    table: &RoutingTable,
    shard: ShardId,
    group: &ShardGroup,
) -> Result<(), Error> {
    let replica = group.replica().key().replica;
    let placement = table.placement_with(shard, replica);
    let Some(placement) = placement.filter(|of| of.level >= Level::TWO) else {
        return Ok(());
    };
    let read = |machine: &Machine| RoleReport {
        shard,
        generation: placement.generation,
        role: machine.role().clone(),
        version_epoch: version_epoch(machine.version()),
        halted_slots: machine.halted_slots().len() as u16,
    };
    let applied = group.replica().with_machine(read);
    if !table.follow.role.is_newer_than(&applied.role) && !table.needs_report(&applied) {
        return Ok(());
    }
    // Also if the group has the role: a new leader must not report the state of an entry that it is replaying.
    let set = Write::from(Command::SetRole(Box::new(table.follow.role.clone())));
    let replies = group.write(vec![set], now() + REPORT_TIMEOUT).await?;
    let report = match replies[..] {
        [Reply::ConditionFailed { .. }] => FollowCommand::Declined(table.follow.role.epoch),
        _ => FollowCommand::Report(group.replica().with_machine(read)),
    };
    controller.propose_for_table(ClusterCommand::Follow(report), now() + REPORT_TIMEOUT).await?;
    Ok(())
}
