//! The memory of a source during an automatic split. It keeps its old limit, less the bytes that have moved. So its
//! free room stays the same, although its quota falls at once.

use std::sync::Arc;

use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{ClusterCommand, Reconfigure};
use raftcache_core::types::{Command, Error, SetLimit, ShardId, SlotSet};
use raftcache_raft::shard_group::ShardGroup;

use super::{Migrations, PART_TIMEOUT};
use crate::splits::overflow::{SLOT_KEYS_MAX, SLOT_SHARE};
use crate::timing::REPORT_TIMEOUT;

impl Migrations {
    /// Takes an oversized slot out of an automatic split, and returns whether `portion` was one. It is always alone.
    pub(super) async fn keep_large_slot(
        &self,
        portion: &SlotSet,
        group: &ShardGroup,
    ) -> Result<bool, Error> {
        let table = Arc::clone(&self.controller.table().borrow());
        let alone =
            portion.iter().next().filter(|_| table.balancing.is_splitting && portion.len() == 1);
        let Some(slot) = alone else { return Ok(false) };
        let bytes =
            group.replica().with_machine(|machine| machine.bytes_in(portion, SLOT_KEYS_MAX));
        if bytes.is_some_and(|bytes| bytes <= table.eviction.maxmemory / SLOT_SHARE) {
            return Ok(false);
        }
        let keep = ClusterCommand::Reconfigure(Reconfigure::KeepSlot(slot.0));
        self.controller.propose_for_table(keep, now() + REPORT_TIMEOUT).await?;
        tracing::info!(slot = slot.0, "the split leaves a large slot in its shard");
        Ok(true)
    }

    /// The most logical bytes of one migration.
    pub(super) fn portion_bytes_max(&self) -> u64 {
        let table = Arc::clone(&self.controller.table().borrow());
        let of_split =
            table.balancing.is_splitting.then_some(table.eviction.maxmemory / SLOT_SHARE);
        table.migration_bytes_max().min(of_split.unwrap_or(u64::MAX))
    }

    /// The bytes of slots that are about to be dropped; 0 outside an automatic split.
    pub(super) fn split_bytes(&self, slots: &SlotSet, group: &ShardGroup) -> u64 {
        if !self.controller.table().borrow().splits_with_early_quotas() {
            return 0;
        }
        group.replica().with_machine(|machine| machine.bytes_in(slots, SLOT_KEYS_MAX)).unwrap_or(0)
    }

    /// Lowers the limit by the dropped bytes. If a new leader misses this, the limit falls at the end of the split.
    pub(super) async fn give_up_bytes(
        &self,
        shard: ShardId,
        bytes: u64,
        group: &ShardGroup,
    ) -> Result<(), Error> {
        let quota = self.controller.table().borrow().usable_quota(shard);
        let (limit, least) = group.replica().with_machine(|machine| {
            let least = machine.bytes_max_least().max(machine.claimed_quota(0));
            (machine.bytes_max(), least.max(machine.bytes()))
        });
        let bytes_max = limit.saturating_sub(bytes).max(quota).max(least);
        if bytes_max >= limit {
            return Ok(());
        }
        self.propose_step_here(
            group,
            Command::SetLimit(SetLimit { bytes_max }),
            now() + PART_TIMEOUT,
        )
        .await
    }
}
