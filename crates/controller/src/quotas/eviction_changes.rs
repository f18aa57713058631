//! Carries a change of the eviction policy or the limits from an operator to the logs of all shards.

use std::sync::Arc;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, Order, Reconfigure};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::{Command, Error, Reason, SetEviction, ShardId};
use raftcache_raft::shard_group::ShardGroup;
use tokio::time::timeout_at;

use crate::handle::Controller;
use crate::propose::epoch_of;
use crate::shard_reconciler::log_command;
use crate::timing::REPORT_TIMEOUT;

impl Controller {
    /// Returns once every shard has applied the change.
    ///
    /// # Errors
    /// Fails as `order` does. After `DeadlineAfterPropose` the remaining shards still follow.
    pub(crate) async fn change_eviction(
        &self,
        change: EvictionChange,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        let mut tables = self.table();
        let command_for = |table: &RoutingTable| Order::SetEviction(change).command(table);
        let recorded = self.propose_from_table(&command_for, deadline).await?;
        let epoch = self.wait_for_table(recorded, deadline).await?.eviction.epoch;
        let applied = tables.wait_for(|table| table.shards_before_eviction(epoch).next().is_none());
        match timeout_at(deadline, applied).await {
            Ok(Ok(table)) => Ok(Arc::clone(&table)),
            Ok(Err(_)) | Err(_) => Err(Reason::DeadlineAfterPropose.into()),
        }
    }

    /// On a shard's leader: logs the settings that `table` wants for the shard, and reports that. Returns false if the
    /// table is outdated.
    pub(crate) async fn apply_eviction(
        &self,
        table: &RoutingTable,
        shard: ShardId,
        wanted: SetEviction,
        group: &ShardGroup,
    ) -> Result<bool, Error> {
        let placement = &table.shards[&shard];
        if !placement.level.has_eviction_settings() {
            return Ok(true);
        }
        // The entry that raised the cluster may have set a policy of the new level.
        if placement.level < table.level {
            return Ok(false);
        }
        let mut may_be_behind = table.lineage() > 0;
        loop {
            let read = |machine: &Machine| (machine.eviction(), machine.keys());
            let (applied, keys) = group.replica().with_machine(read);
            if applied.epoch > table.epoch || self.has_newer_eviction(table) {
                return Ok(false);
            }
            let Some(step) = table.next_eviction_step(wanted, applied, keys) else { break };
            if std::mem::take(&mut may_be_behind) {
                // A new leader may not have applied a change yet that the forced controller has forgotten.
                log_command(group, Command::Tick).await?;
                continue;
            }
            if self.restore_forgotten(table, applied).await? {
                return Ok(false);
            }
            log_command(group, Command::SetEviction(step)).await?;
            if group.replica().with_machine(Machine::eviction) == applied {
                return Err(Reason::NotReady.into());
            }
        }
        let (generation, epoch) = (placement.generation, table.settings_epoch());
        if placement.eviction_epoch < epoch {
            let report = Reconfigure::EvictionApplied { shard, generation, epoch };
            self.propose_for_table(ClusterCommand::Reconfigure(report), now() + REPORT_TIMEOUT)
                .await?;
            return Ok(false);
        }
        Ok(true)
    }

    /// Tells a forced controller of a change that only the shards remember. Returns true if `table` is outdated now.
    async fn restore_forgotten(
        &self,
        table: &RoutingTable,
        applied: SetEviction,
    ) -> Result<bool, Error> {
        // The nodes may no longer have the memory for the size.
        for applied in [
            applied,
            SetEviction { shard_bytes: 0, shard_memory: table.eviction.shard_memory, ..applied },
        ] {
            let Some(change) = table.forgotten_eviction(applied) else { return Ok(false) };
            let command = Order::SetEviction(change).command(table);
            match self.propose(&command, now() + REPORT_TIMEOUT).await? {
                ClusterReply::Invalid { problem } => {
                    tracing::info!(
                        problem,
                        "cannot restore a change that the controller has forgotten"
                    );
                }
                ClusterReply::AlreadyDecided { .. } => return Ok(true),
                reply => return epoch_of(reply).map(|_| true),
            }
        }
        Err(Reason::NotReady.into())
    }

    /// Whether the policy or a limit has changed since `table`.
    pub(crate) fn has_newer_eviction(&self, table: &RoutingTable) -> bool {
        self.inner.table.borrow().eviction != table.eviction
    }
}
