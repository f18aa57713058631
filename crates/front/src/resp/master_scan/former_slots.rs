//! The slots for which a client with an outdated list of masters may still come to this node.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::{NodeId, RoutingEpoch, SLOTS, ShardId, Slot, SlotSet};
use raftcache_service::Execute;

/// Longer than the periods at which libraries reload their slots. Meanwhile a client that scans every master for a hash
/// tag gets its keys twice.
const RECENT: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) struct FormerSlots {
    /// The table and the shards that gave `current`.
    source: Option<(RoutingEpoch, BTreeSet<ShardId>)>,
    current: SlotSet,
    /// The values that `current` had within `RECENT`, with their ends. At most one for each call of `observe`.
    earlier: VecDeque<(Instant, SlotSet)>,
    /// All values of `current` together.
    pub(super) since_start: SlotSet,
}

impl FormerSlots {
    /// Notes the slots that `node` leads. Those that it should lead count too: it probably led them before a restart.
    pub(super) fn observe(&mut self, service: &dyn Execute, node: NodeId) {
        self.earlier.retain(|(ended, _)| now() < *ended + RECENT);
        let table = service.table();
        let led = table.shards.keys().copied().filter(|shard| service.leader(*shard) == Some(node));
        let source = (table.epoch, BTreeSet::from_iter(led.chain(table.preferred_on(node))));
        if self.source.as_ref() == Some(&source) {
            return;
        }
        let is_own = |slot: &Slot| table.owner(*slot).is_some_and(|it| source.1.contains(&it));
        let slots: SlotSet = (0..SLOTS).map(Slot).filter(is_own).collect();
        self.since_start.insert_all(&slots);
        self.earlier.push_back((now(), std::mem::replace(&mut self.current, slots)));
        self.source = Some(source);
    }

    pub(super) fn is_recent(&self, slot: Slot) -> bool {
        self.current.contains(slot) || self.earlier.iter().any(|(_, slots)| slots.contains(slot))
    }
}
