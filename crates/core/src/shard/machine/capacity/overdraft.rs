//! Lets a shard keep the keys that a move leaves above its part of a limit (docs/adr/0020-quotas.md).
//!
//! Apply computes the overdraft, because only apply knows the keys that a command meets. The leader lowers it when the
//! whole cache exceeds the limit.

use super::evict::Footprint;
use crate::shard::machine::Machine;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::commands::RoomCredit;
use crate::types::{Overdraft, SetEviction};

/// An overdrawn shard may grow by one part in this many. Without that, the next write would evict the moved keys.
const HEADROOM_SHARE: u64 = 4;

/// The overdraft that `held` needs above `part`, for a limit of at most `limit_max`. A `part` of 0 is no limit.
fn needed(held: u64, part: u64, limit_max: u64) -> u64 {
    if part == 0 || held <= part || is_disabled(Safeguard::MovedKeysKept) {
        return 0;
    }
    (held + held / HEADROOM_SHARE).min(limit_max).saturating_sub(part)
}

impl Machine {
    /// The overdraft under new settings. It raises no limit.
    pub(super) fn overdraft_under(&self, settings: SetEviction) -> Overdraft {
        let (held, limit, most) = (self.footprint(), self.footprint_max(), settings.overdraft);
        Overdraft {
            entries: needed(held.keys, settings.entries_max, limit.keys).min(most.entries),
            memory: needed(held.unspillable, settings.shard_memory, limit.unspillable)
                .min(most.memory),
        }
    }

    /// Makes room for migrated keys. The limits grow by at most their size, so that writers gain nothing from a move.
    pub(in crate::shard::machine) fn overdraw_for(&mut self, arriving: Footprint) {
        if !self.level.has_overdrafts() {
            return;
        }
        let (settings, held) = (self.eviction(), self.footprint().plus(arriving));
        let (limit, old) =
            (self.footprint_max().zip(arriving, u64::saturating_add), settings.overdraft);
        let overdraft = Overdraft {
            entries: needed(held.keys, settings.entries_max, limit.keys).max(old.entries),
            memory: needed(held.unspillable, settings.shard_memory, limit.unspillable)
                .max(old.memory),
        };
        self.order.configure(SetEviction { overdraft, ..settings });
    }

    /// Makes room for what a cross-shard batch moves here. The limit in bytes may exceed the quota until that follows.
    pub(in crate::shard::machine) fn raise_limits(&mut self, credit: RoomCredit) {
        self.bytes_max = self.bytes_max.saturating_add(credit.bytes);
        if credit.keys > 0 || credit.unspillable > 0 {
            let settings = self.eviction();
            let overdraft = Overdraft {
                entries: settings.overdraft.entries.saturating_add(credit.keys),
                memory: settings.overdraft.memory.saturating_add(credit.unspillable),
            };
            self.order.configure(SetEviction { overdraft, ..settings });
        }
    }

    /// Whether the shard has an overdraft on a limit whose part it fits again.
    pub fn has_unused_overdraft(&self) -> bool {
        let SetEviction { entries_max, shard_memory, overdraft, .. } = self.eviction();
        (overdraft.entries > 0 && self.keys() <= entries_max)
            || (overdraft.memory > 0 && self.unspillable_bytes() <= shard_memory)
    }
}
