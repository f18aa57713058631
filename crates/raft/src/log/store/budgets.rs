//! How much memory and disk a log may take, given where its entries spill.

use std::sync::atomic::Ordering;

use super::LogStore;
use crate::log::spill::LogSpill;

impl LogStore {
    pub(crate) fn set_shares(&self, shares: usize) {
        if let Some(spill) = &self.shared.spill {
            spill.set_shares(shares);
        }
    }

    /// A log in memory alone writes no snapshots, so it needs no larger budget.
    pub(crate) fn set_slots_budget(&self, bytes: u64) {
        if self.is_durable() {
            self.shared.slots_budget.store(bytes, Ordering::Relaxed);
        }
    }

    /// The budget that the shard's slots and its `live` bytes ask for.
    pub(crate) fn wanted_budget(&self, live: u64) -> u64 {
        self.shared.slots_budget.load(Ordering::Relaxed).max(live / 2)
    }

    pub(crate) fn has_tier(&self) -> bool {
        self.shared.spill.is_some()
    }

    /// The part of a `wanted` budget for which the tier has room.
    pub(crate) fn granted_budget(&self, wanted: u64) -> u64 {
        let Some(spill) = &self.shared.spill else { return wanted };
        wanted.min(spill.budget_max(&self.shared.state.lock(), self.is_durable()))
    }

    /// Lowers `raft.snapshot_log_size` for a small tier. Logs that filled it would stop the writes, and so never grow
    /// to their next purge.
    pub(crate) fn base_budget(&self, configured: u64) -> u64 {
        self.shared.spill.as_ref().map_or(configured, |spill| configured.min(spill.capacity()))
    }

    /// True if entries take so many memory budgets, because the tier or the write-ahead log lags.
    pub(crate) fn exceeds_memory(&self, budgets: u64) -> bool {
        let Some(spill) = &self.shared.spill else { return false };
        let state = self.shared.state.lock();
        // The share shrinks without an append when another replica starts.
        spill.wake_if_due(&state);
        let resident =
            if spill.is_scratch() && spill.is_failing() { 0 } else { state.resident_bytes() };
        let held = resident.max(spill.unflushed_bytes.load(Ordering::Relaxed));
        held >= budgets * spill.memory_budget()
    }

    /// The memory budget, while the tier takes no writes.
    pub(crate) fn budget_without_tier(&self) -> Option<u64> {
        let spill = self.shared.spill.as_ref()?;
        (spill.is_failing() && !spill.is_scratch()).then(|| spill.memory_budget())
    }

    /// Whether entries cannot spill, or the node is short of memory.
    pub(crate) fn is_short_of_room(&self) -> bool {
        let is_short =
            |spill: &LogSpill| spill.is_failing() || spill.resident_bytes_max() < spill.share();
        self.shared.spill.as_ref().is_some_and(is_short)
    }

    fn scratch(&self) -> Option<&LogSpill> {
        self.shared.spill.as_ref().filter(|spill| spill.is_scratch())
    }

    /// The size from which a log in memory alone drops the entries that no running follower needs. It then spills only
    /// for a follower that lags.
    pub(crate) fn early_purge_bytes(&self) -> Option<u64> {
        self.scratch().filter(|_| !self.is_durable()).map(|spill| spill.resident_bytes_max() / 2)
    }

    /// The outdated data that this replica may hold while it builds or receives a snapshot: as much as its log. `None`
    /// with a tier, where that data spills.
    pub(crate) fn snapshot_memory_bytes(&self) -> Option<u64> {
        self.scratch().map(LogSpill::share)
    }

    /// Spills entries until dropped.
    pub(crate) async fn run_spiller(&self) {
        if let Some(spill) = &self.shared.spill {
            spill.run(&self.shared.state, &self.shared.shrank).await;
        }
    }
}
