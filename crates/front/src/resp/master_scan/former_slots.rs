//! The slots for which a client with an outdated list of masters may still come to this node.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::{NodeId, RoutingEpoch, ShardId, SlotSet};
use raftcache_service::Execute;

/// Longer than the periods at which libraries reload their slots.
pub(super) const RECENT: Duration = Duration::from_secs(120);

/// Counts the changes of the slots that a node leads.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(in crate::resp) struct SlotsVersion(u64);

struct Loss {
    at: Instant,
    /// The first version without these slots.
    version: SlotsVersion,
    slots: SlotSet,
}

#[derive(Default)]
pub(super) struct FormerSlots {
    /// The table and the shards that gave `led`.
    source: Option<(RoutingEpoch, BTreeSet<ShardId>)>,
    led: SlotSet,
    pub(super) version: SlotsVersion,
    /// The losses within `RECENT`. At most one for each change of a leader or the table.
    losses: VecDeque<Loss>,
    /// All values of `led` together.
    pub(super) since_start: SlotSet,
}

impl FormerSlots {
    /// Notes the slots that `node` leads.
    pub(super) fn observe(&mut self, service: &dyn Execute, node: NodeId) {
        self.losses.retain(|loss| now() < loss.at + RECENT);
        let table = service.table();
        let led = table.shards.keys().copied().filter(|shard| service.leader(*shard) == Some(node));
        let source = (table.epoch, BTreeSet::from_iter(led));
        if table.slots.is_empty() || self.source.as_ref() == Some(&source) {
            return;
        }
        if self.source.is_none() {
            // The node probably led these before its restart.
            self.led = table.owned_by_any(&table.preferred_on(node).collect());
        }
        let mut slots = std::mem::replace(&mut self.led, table.owned_by_any(&source.1));
        slots.remove_all(&self.led);
        self.since_start.insert_all(&slots);
        self.since_start.insert_all(&self.led);
        self.version.0 += 1;
        if !slots.is_empty() {
            self.losses.push_back(Loss { at: now(), version: self.version, slots });
        }
        self.source = Some(source);
    }

    /// The slots that the node has recently lost, and that it still led at version `seen` or later.
    pub(super) fn lost_since(&self, seen: SlotsVersion) -> SlotSet {
        let mut slots = SlotSet::empty();
        let unseen = self.losses.iter().filter(|loss| loss.version > seen);
        unseen.for_each(|loss| slots.insert_all(&loss.slots));
        slots
    }
}
