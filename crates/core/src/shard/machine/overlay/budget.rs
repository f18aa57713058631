//! What the requests on an overlay take of their log entry and of their shard.

use super::Overlay;
use crate::shard::machine::Machine;
use crate::shard::machine::capacity::evict::Footprint;
use crate::shard::machine::capacity::protected_keys::ProtectedBudget;
use crate::testing::tiny;
use crate::types::limits::{
    BATCH_BYTES_MAX, BATCH_WORK_BYTES_MAX, BATCH_WRITES_MAX, ENTRY_OVERHEAD_BYTES,
    ORDINARY_MEMORY_BYTES_MAX,
};
use crate::types::{Postponed, Refusal, RequestLimits};

#[derive(Clone)]
pub(in crate::shard::machine) struct OverlayBudget {
    protected: ProtectedBudget,
    /// What the shard held before the first request, and the protected logical bytes of that.
    first: Footprint,
    first_protected_bytes: u64,
    /// What the shard holds after the charged requests.
    pub(in crate::shard::machine) held: Footprint,
    /// The shard's limits with `credit`.
    pub(in crate::shard::machine) limit: Footprint,
    /// See `Machine::footprint_part`.
    pub(in crate::shard::machine) part: Footprint,
    /// Room that the charged requests free in other shards, and fill here.
    pub(in crate::shard::machine) credit: Footprint,
    /// From this log time on, the shard holds expired keys or fields.
    next_deadline_ms: Option<u64>,
    writes: usize,
    bytes: usize,
    work: usize,
    memory: usize,
}

impl OverlayBudget {
    pub(in crate::shard::machine) fn new(shard: &Machine) -> Self {
        let held = shard.charged_footprint();
        let protected = shard.protected_budget();
        OverlayBudget {
            first: held,
            first_protected_bytes: protected.used_bytes(),
            protected,
            held,
            limit: shard.footprint_max(),
            part: shard.footprint_part(),
            credit: Footprint::default(),
            next_deadline_ms: shard.next_deadline_ms(),
            writes: 0,
            bytes: 0,
            work: 0,
            memory: 0,
        }
    }

    /// Logical bytes that the charged requests add together: to all keys, to the protected ones, or to those that cannot
    /// spill, whichever is most. A `Prepare` reserves that much of each.
    pub(in crate::shard::machine) fn growth(&self) -> u64 {
        let added = self.held.saturating_sub(self.first);
        let protected = self.protected.used_bytes().saturating_sub(self.first_protected_bytes);
        added.bytes.max(added.unspillable).max(protected)
    }

    /// What the shard would hold after the current request.
    pub(in crate::shard::machine) fn held_after(&self, overlay: &Overlay) -> Footprint {
        let [before, after] = overlay.footprints();
        self.held.plus(after).saturating_sub(before)
    }

    /// Charges the net growth of the current request, less its `credit`. `drains` says that it took elements from
    /// another shard.
    ///
    /// # Errors
    /// `OutOfMemory` or `Postponed`. Before a request runs, its leader makes room for the `expected` growth: it reaps
    /// expired keys, and asks for quota. So a request is queued once more if it would evict by growing more than that, or
    /// be refused beside expired keys. It then expects `u64::MAX`.
    pub(in crate::shard::machine) fn charge_growth(
        &mut self,
        overlay: &Overlay,
        expected: u64,
        drains: bool,
        credit: Footprint,
    ) -> Result<(), Refusal> {
        let held = self.held_after(overlay);
        let limit = self.limit.zip(credit, u64::saturating_add);
        let growth = held.saturating_sub(self.held).saturating_sub(credit);
        if held.bytes > limit.bytes && growth.bytes > expected {
            return Err(Refusal::Postponed(Postponed::Quota(growth.bytes)));
        }
        if let Err(refusal) = self.protected.charge(overlay.changes(), drains, credit) {
            let now_ms = overlay.machine.log_time_ms;
            let may_reap =
                expected < u64::MAX && self.next_deadline_ms.is_some_and(|ms| ms <= now_ms);
            let growth =
                growth.bytes.max(growth.unspillable).max(growth.keys * ENTRY_OVERHEAD_BYTES);
            return Err(if may_reap && growth > 0 {
                Refusal::Postponed(Postponed::Quota(growth))
            } else {
                refusal
            });
        }
        (self.held, self.limit) = (held, limit);
        self.credit = self.credit.plus(credit);
        Ok(())
    }

    pub(in crate::shard::machine) fn charge_entry(
        &mut self,
        writes: usize,
        bytes: usize,
        work: usize,
    ) {
        self.writes += writes;
        self.bytes += bytes;
        self.work += work;
    }

    /// Counts the bytes that a request has allocated.
    pub(in crate::shard::machine) fn charge_memory(&mut self, bytes: usize) {
        self.memory += bytes;
    }

    pub(in crate::shard::machine) fn needs_long(&self) -> bool {
        self.writes > tiny::or(8 * BATCH_WRITES_MAX, 2)
            || self.bytes > RequestLimits::SMALL.request_bytes
            || self.memory > ORDINARY_MEMORY_BYTES_MAX
            || self.work >= BATCH_WORK_BYTES_MAX
    }

    pub(in crate::shard::machine) fn fills_entry(&self, overlay: &Overlay) -> bool {
        self.writes >= 4 * BATCH_WRITES_MAX
            || self.bytes >= BATCH_BYTES_MAX
            || self.memory > ORDINARY_MEMORY_BYTES_MAX
            || self.work.max(overlay.loaded_bytes as usize) >= BATCH_WORK_BYTES_MAX
    }
}
