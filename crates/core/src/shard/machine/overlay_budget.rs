//! What the requests on an overlay take of their log entry and of their shard.

use super::Machine;
use super::overlay::Overlay;
use super::protected_keys::ProtectedBudget;
use crate::testing::tiny;
use crate::types::limits::{
    BATCH_BYTES_MAX, BATCH_WORK_BYTES_MAX, BATCH_WRITES_MAX, ORDINARY_MEMORY_BYTES_MAX,
};
use crate::types::{Refusal, RequestLimits};

#[derive(Clone)]
pub(super) struct OverlayBudget {
    protected: ProtectedBudget,
    /// Logical bytes that the shard could add without eviction, before the first request.
    free_bytes: u64,
    pub(super) growth: u64,
    writes: usize,
    bytes: usize,
    work: usize,
    memory: usize,
}

impl OverlayBudget {
    pub(super) fn new(shard: &Machine) -> Self {
        let free_bytes = shard.bytes_max.saturating_sub(shard.charged_bytes());
        let protected = shard.protected_budget();
        OverlayBudget { protected, free_bytes, growth: 0, writes: 0, bytes: 0, work: 0, memory: 0 }
    }

    /// Charges the changes of the current request. `drains` says that it took elements from another shard.
    ///
    /// # Errors
    /// `OutOfMemory` or `RunAgain`. A shard does not evict while the cluster has free memory: its leader asks for quota
    /// first, by the expected growth. So a request that would evict by growing more than that is queued once more.
    pub(super) fn charge_growth(
        &mut self,
        overlay: &Overlay,
        expected: u64,
        drains: bool,
    ) -> Result<(), Refusal> {
        let growth = overlay.growth();
        if self.growth + growth > self.free_bytes && growth > expected {
            return Err(Refusal::RunAgain { growth });
        }
        self.protected.charge(overlay.changes(), drains)?;
        self.growth += growth;
        Ok(())
    }

    pub(super) fn charge_entry(&mut self, writes: usize, bytes: usize, work: usize) {
        self.writes += writes;
        self.bytes += bytes;
        self.work += work;
    }

    /// Counts the bytes that a request has allocated.
    pub(super) fn charge_memory(&mut self, bytes: usize) {
        self.memory += bytes;
    }

    pub(super) fn needs_long(&self) -> bool {
        self.writes > tiny::or(8 * BATCH_WRITES_MAX, 2)
            || self.bytes > RequestLimits::SMALL.request_bytes
            || self.memory > ORDINARY_MEMORY_BYTES_MAX
            || self.work >= BATCH_WORK_BYTES_MAX
    }

    pub(super) fn fills_entry(&self, overlay: &Overlay) -> bool {
        self.writes >= 4 * BATCH_WRITES_MAX
            || self.bytes >= BATCH_BYTES_MAX
            || self.memory > ORDINARY_MEMORY_BYTES_MAX
            || self.work.max(overlay.loaded_bytes as usize) >= BATCH_WORK_BYTES_MAX
    }
}
