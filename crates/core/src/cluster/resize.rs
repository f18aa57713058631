//! A resize: the replacement that changes how many replicas a group has (docs/adr/0001-raft.md).
//!
//! Before a group shrinks, the voters that stay must have caught up. The controller must also confirm the change,
//! because the leader's routing table may be stale. The controller rolls a resize back if a future voter is lost,
//! silent or in maintenance, or if the count changes again.

use std::collections::BTreeSet;
use std::slice;

use serde::{Deserialize, Serialize};

use super::table::{GroupReplicas, Replacing, ReplicaPlacement, RoutingTable};
use crate::types::{GroupId, NodeId, ReplicaId};

/// All replicas join or leave in one joint change. A group of two voters in between would be lost with either of them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Resize {
    Grow(Vec<ReplicaPlacement>),
    Shrink(Vec<ReplicaId>),
}

impl Replacing {
    /// `id` is an unused replica id. No replica gets it, so a late report of another change never matches.
    pub(super) fn of_resize(id: ReplicaId, resize: Resize) -> Self {
        let nowhere = ReplicaPlacement { replica: id, node: NodeId(0) };
        Replacing { moves: true, resize: Some(resize), ..Replacing::new(nowhere, id) }
    }

    pub fn joining(&self) -> &[ReplicaPlacement] {
        match &self.resize {
            None => slice::from_ref(&self.joins),
            Some(Resize::Grow(joining)) => joining,
            Some(Resize::Shrink(_)) => &[],
        }
    }

    pub fn leaving(&self) -> &[ReplicaId] {
        match &self.resize {
            None => slice::from_ref(&self.leaves),
            Some(Resize::Grow(_)) => &[],
            Some(Resize::Shrink(leaving)) => leaving,
        }
    }

    /// Whether a voter set is one from after this change.
    pub(super) fn is_shown_by(&self, voters: &BTreeSet<ReplicaId>) -> bool {
        match self.joining().first() {
            Some(joins) => voters.contains(&joins.replica),
            None => !self.leaving().iter().any(|leaves| voters.contains(leaves)),
        }
    }
}

impl<'a> GroupReplicas<'a> {
    pub fn joining(self) -> &'a [ReplicaPlacement] {
        self.replacing.map_or(&[][..], Replacing::joining)
    }

    /// The placed replicas, and during a resize also those after it. The group may need a majority of each set.
    pub fn voter_sets(self) -> impl Iterator<Item = Vec<ReplicaPlacement>> {
        let is_resizing = self.replacing.is_some_and(|running| running.resize.is_some());
        let resized = is_resizing.then(|| self.afterwards().copied().collect());
        std::iter::once(self.placed.to_vec()).chain(resized)
    }

    /// Whether a running shrink removes this replica. That may happen even during a rollback, which can come too late.
    pub fn shrink_removes(self, replica: ReplicaId) -> bool {
        self.replacing
            .is_some_and(|running| running.resize.is_some() && running.leaving().contains(&replica))
    }

    /// The id of a running shrink to one replica, and that replica. `None` during a rollback.
    pub fn shrink_to_one(self) -> Option<(ReplicaId, ReplicaPlacement)> {
        let resize =
            self.replacing.filter(|running| running.resize.is_some() && !running.take_back)?;
        let mut staying = self.afterwards();
        let first = *staying.next()?;
        staying.next().is_none().then_some((resize.joins.replica, first))
    }

    /// The replicas once the running replacement has succeeded.
    pub fn afterwards(self) -> impl Iterator<Item = &'a ReplicaPlacement> {
        let leaving = self.replacing.map_or(&[][..], Replacing::leaving);
        self.all().filter(move |placed| !leaving.contains(&placed.replica))
    }
}

impl RoutingTable {
    /// Whether an operator has set the number of replicas. Until then, each group keeps the number that it began with.
    pub fn resizes_groups(&self) -> bool {
        self.replicas_epoch.0 > 0
    }

    /// The controller's group, then those of the shards.
    pub fn groups(&self) -> impl Iterator<Item = (GroupId, GroupReplicas<'_>)> {
        let shards = self.shards.iter().map(|(shard, of)| (GroupId::of_shard(*shard), of.group()));
        std::iter::once((GroupId::CONTROLLER, self.controller_group())).chain(shards)
    }

    /// The groups that have yet to reach the number of replicas that an operator has set.
    pub fn groups_to_resize(&self) -> impl Iterator<Item = (GroupId, GroupReplicas<'_>)> {
        self.groups().filter(|(_, group)| {
            let is_resizing = group.replacing.is_some_and(|running| running.resize.is_some());
            let differs = group.placed.len() != usize::from(self.formed.replicas);
            self.resizes_groups() && (differs || is_resizing)
        })
    }

    /// `None` if there is no such shard.
    pub(super) fn group_mut(
        &mut self,
        group: GroupId,
    ) -> Option<(&mut Vec<ReplicaPlacement>, &mut Option<Replacing>)> {
        match group.shard() {
            Some(shard) => {
                self.shards.get_mut(&shard).map(|of| (&mut of.replicas, &mut of.replacing))
            }
            None => Some((&mut self.controller, &mut self.controller_replacing)),
        }
    }
}
