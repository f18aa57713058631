//! Finishes a decided migration in the logs of its source and its target.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::try_join_all;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::machine::{ClusterCommand, EndMigration};
use raftcache_core::cluster::table::{Migration, Phase, RoutingTable};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{
    Command, Consistency, Error, Migrate, MigrationId, MigrationStep, Query, RoutingEpoch, ShardId,
    Size,
};
use raftcache_raft::shard_group::ShardGroup;
use tokio::time::timeout_at;

use super::{Migrations, PART_TIMEOUT};
use crate::handle::internal;
use crate::safeguards::ControllerSafeguards as _;
use crate::timing::REPORT_TIMEOUT;

/// `Drop` steps that a source proposes together once it has no slots, and so no clients.
const EMPTIED_DROPS: usize = 8;

impl Migrations {
    /// Finishes a decided migration on the source. A commit is sent to the target at once, so that it need not wait for
    /// the routing table.
    pub(super) async fn end_source(
        &self,
        migration: MigrationId,
        entry: &Migration,
        (phase, epoch): (Phase, RoutingEpoch),
        group: &ShardGroup,
    ) -> Result<(), Error> {
        let slots = entry.slots.clone();
        let step =
            |step| Command::Migrate(Migrate { migration, slots: slots.clone(), epoch, step });
        if phase == Phase::Committed {
            if !entry.target_ended {
                self.propose_step(entry.to, step(MigrationStep::Own), now() + PART_TIMEOUT).await?;
            }
            let moved_bytes = self.split_bytes(&slots, group);
            let drop_some =
                || self.propose_step_here(group, step(MigrationStep::Drop), now() + PART_TIMEOUT);
            drop_some().await?;
            let is_emptied =
                || group.replica().with_machine(|machine| machine.ownership().owned().is_empty());
            while group.is_moving(migration) {
                let steps = if is_emptied() { EMPTIED_DROPS } else { 1 };
                try_join_all(Vec::from_iter((0..steps).map(|_| drop_some()))).await?;
            }
            self.give_up_bytes(entry.from, moved_bytes, group).await?;
            if is_emptied() && !is_disabled(Safeguard::RemovalWaits) {
                self.await_prepared_batches(epoch).await?;
            }
        } else {
            self.propose_step_here(group, step(MigrationStep::Unfence), now() + PART_TIMEOUT)
                .await?;
        }
        let end = EndMigration { migration, shard: entry.from };
        self.controller
            .propose_for_table(ClusterCommand::EndMigration(end), now() + REPORT_TIMEOUT)
            .await
            .map(drop)
    }

    /// Waits for the batches that were prepared before `epoch`, by reading all slots. The end of its last migration lets
    /// the controller remove a shard, which may be the only one that knows of a commit (INV-9).
    async fn await_prepared_batches(&self, epoch: RoutingEpoch) -> Result<(), Error> {
        let (mut tables, until) = (self.controller.table(), now() + REPORT_TIMEOUT);
        let mut table = self.controller.wait_for_table(epoch, until).await?;
        while !self.serves_all_slots(&table, until).await? {
            // The decision or the end of another migration follows.
            let newer = timeout_at(until, tables.wait_for(|newer| newer.epoch > table.epoch)).await;
            let Ok(Ok(newer)) = newer else { return Err(internal("slots are moving".to_owned())) };
            table = Arc::clone(&newer);
        }
        Ok(())
    }

    async fn serves_all_slots(&self, table: &RoutingTable, until: Instant) -> Result<bool, Error> {
        for shard in table.slots.iter().copied().collect::<BTreeSet<ShardId>>() {
            let query = Query::Size(Size::of(table.owned_by(shard)));
            if !self.service.serves_slots(shard, query, Consistency::Quorum, until).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Finishes decided migrations on the target.
    pub(super) async fn run_target(
        &self,
        table: &RoutingTable,
        shard: ShardId,
        group: &ShardGroup,
    ) -> Result<(), Error> {
        let due = |entry: &Migration| {
            entry.to == shard && entry.phase != Phase::Running && !entry.target_ended
        };
        for (migration, entry) in table.migrations.iter().filter(|(_, entry)| due(entry)) {
            let step = match entry.phase {
                Phase::Committed => MigrationStep::Own,
                Phase::Aborted | Phase::Running => MigrationStep::Discard,
            };
            let (migration, slots, epoch) = (*migration, entry.slots.clone(), table.epoch);
            let command = Command::Migrate(Migrate { migration, slots, epoch, step });
            self.propose_step_here(group, command, now() + PART_TIMEOUT).await?;
            let end = ClusterCommand::EndMigration(EndMigration { migration, shard });
            self.controller.propose_for_table(end, now() + REPORT_TIMEOUT).await?;
        }
        Ok(())
    }
}
