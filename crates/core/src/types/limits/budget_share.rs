//! A shard's part of the replicated budgets: locks, remembered replies and popped keys (docs/adr/0020-quotas.md).

use serde::{Deserialize, Serialize};

use crate::types::SLOTS;

/// A shard with all slots has each budget this many times. Part of the rules of apply.
pub const BUDGET_SHARES: usize = 6;
/// A shard with at most so many slots has each budget once. The ring gives none of six shards more.
const SLOTS_PER_SHARE: u16 = 2_868;

/// A shard reads it from its log, and not from its slots: a replay for `shard recover` does not know those.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BudgetShare {
    /// The slots whose budgets the shard has. 0 in the settings of the whole cache.
    pub slots: u16,
    /// The number of shards whose slots were gathered; 0 once the slots are spread again.
    pub gathered_shards: u16,
}

impl BudgetShare {
    /// All that levels 1 to 3 have.
    pub const NONE: Self = BudgetShare { slots: 0, gathered_shards: 0 };

    /// The part of a shard with so many slots.
    pub fn with_slots(self, slots: usize) -> Self {
        let slots = u16::try_from(slots).unwrap_or(SLOTS).clamp(SLOTS_PER_SHARE, SLOTS);
        BudgetShare { slots, ..self }
    }

    /// Whether the shard has more than one share.
    #[inline]
    pub fn is_enlarged(self) -> bool {
        self.slots > SLOTS_PER_SHARE
    }

    /// The shard's limit, for a budget of `one_share`.
    #[inline]
    pub fn scale(self, one_share: usize) -> usize {
        match self.is_enlarged() {
            true => {
                one_share * BUDGET_SHARES * usize::from(self.slots.min(SLOTS)) / usize::from(SLOTS)
            }
            false => one_share,
        }
    }

    /// The highest limit that the shard can have had, for a budget of `one_share`.
    #[inline]
    pub fn ceiling(self, one_share: usize) -> usize {
        if self == Self::NONE { one_share } else { one_share * BUDGET_SHARES }
    }

    /// Whether migrating slots take their memory with them (`cluster::slot_quotas`).
    #[inline]
    pub fn quotas_follow_slots(self) -> bool {
        self.gathered_shards > 0
    }
}
