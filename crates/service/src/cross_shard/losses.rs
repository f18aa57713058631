//! Which retries may have lost their remembered reply with a majority of its shard. The other shards have kept the
//! writes, so such a request must not run again (INV-6).
//!
//! A request whose id states no age may be such a retry. So its outcome is `Unknown` for ten minutes after the loss of
//! its anchor. A caller avoids that by marking its first attempts.

use std::collections::BTreeMap;
use std::time::Duration;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{Generation, RoutingEpoch, ShardId, Slot, SlotSet};

use crate::safeguards::ServiceSafeguards as _;

/// The last loss of each shard. It outlives the shard, whose slots move on.
#[derive(Default)]
pub(super) struct AnchorLosses(BTreeMap<ShardId, AnchorLoss>);

struct AnchorLoss {
    /// The generation that began empty.
    generation: Generation,
    /// Includes the slots of the shard's earlier losses.
    slots: SlotSet,
    /// Upper bounds of when the generation began.
    epoch: RoutingEpoch,
    at: Instant,
}

impl AnchorLosses {
    pub(super) fn on_table(&mut self, table: &RoutingTable, at: Instant) {
        for (shard, placement) in &table.shards {
            let (generation, known) = (placement.generation, self.0.get(shard));
            if generation > known.map_or(Generation(1), |known| known.generation) {
                let mut slots = placement.genesis.slots.clone();
                if let Some(known) = known {
                    slots.insert_all(&known.slots);
                }
                self.0.insert(*shard, AnchorLoss { generation, slots, epoch: table.epoch, at });
            }
        }
    }

    /// Log time is the age of a generation. It dates a loss that happened before this node started.
    pub(super) fn on_log_time(&mut self, of: (ShardId, Generation), log_time_ms: u64, at: Instant) {
        if let Some(loss) = self.0.get_mut(&of.0).filter(|loss| loss.generation == of.1)
            && let Some(began) = at.checked_sub(Duration::from_millis(log_time_ms))
        {
            loss.at = loss.at.min(began);
        }
    }

    /// Whether `anchor` may have been lost after a first attempt, which was made under at least `first_epoch` and at most
    /// `age_ms_max` before `at`.
    pub(super) fn may_follow(
        &self,
        anchor: Slot,
        (first_epoch, age_ms_max): (RoutingEpoch, u64),
        at: Instant,
    ) -> bool {
        let follows = |loss: &AnchorLoss| {
            loss.slots.contains(anchor)
                && first_epoch < loss.epoch
                && at - loss.at <= Duration::from_millis(age_ms_max)
        };
        self.0.values().any(follows) && !is_disabled(Safeguard::AnchorLossUnknown)
    }
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::clock::now;
    use raftcache_core::cluster::table::ShardPlacement;

    use super::*;

    #[test]
    fn only_a_retry_from_before_the_loss_of_its_anchor_is_in_doubt() {
        let (mut losses, at) = (AnchorLosses::default(), now() + Duration::from_secs(60));
        let mut table = RoutingTable { epoch: RoutingEpoch(9), ..RoutingTable::default() };
        for (shard, generation) in [(0, 1), (1, 2)] {
            let mut placement = ShardPlacement::new(Generation(generation), 0, 0, Vec::new());
            placement.genesis.slots.insert(Slot(shard));
            table.shards.insert(ShardId(shard), placement);
        }
        losses.on_table(&table, at);
        table.epoch = RoutingEpoch(10);
        losses.on_table(&table, at);
        let before = (RoutingEpoch(8), 1_000);
        assert!(losses.may_follow(Slot(1), before, at));
        assert!(!losses.may_follow(Slot(0), before, at));
        assert!(!losses.may_follow(Slot(1), (RoutingEpoch(9), 1_000), at));
        losses.on_log_time((ShardId(1), Generation(1)), 2_000, at);
        assert!(losses.may_follow(Slot(1), before, at), "the old generation dates nothing");
        losses.on_log_time((ShardId(1), Generation(2)), 2_000, at);
        assert!(!losses.may_follow(Slot(1), before, at));
    }
}
