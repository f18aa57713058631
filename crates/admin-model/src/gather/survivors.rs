//! What is left of a closed shard's replicas, and which of them a recovery takes.

use raftcache_core::types::{NodeId, ReplicaId, ShardId};
use serde::{Deserialize, Serialize};

use crate::{ClusterStatus, NodeStatus, ShardSummary};

/// A replica that a closed shard had at its loss, after its node has read it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SurvivorStatus {
    pub shard: ShardId,
    pub replica: ReplicaId,
    pub condition: SurvivorCondition,
    /// The term of the last entry of its log or snapshot; 0 if that is unknown.
    pub last_term: u64,
    /// The index of that entry.
    pub last_index: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SurvivorCondition {
    Intact,
    /// Its log is gone or damaged, or it was still being copied. It may lack any number of writes.
    Partial,
    /// Nothing is left of it.
    Missing,
    /// It cannot be read. A condition of a newer build counts as this one.
    #[serde(other)]
    Damaged,
}

/// The replica from which to recover a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChosenSurvivor {
    pub node: NodeId,
    /// `None` for a replica that still runs, in a shard that waits below level 6.
    pub replica: Option<ReplicaId>,
    /// See `SurvivorCondition::Partial`.
    pub is_partial: bool,
    /// The further log entries of a damaged replica.
    pub entries_behind: u64,
}

/// Why no replica can be chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoSurvivor {
    /// This node still reads its replica.
    Unchecked(NodeId),
    /// This node is down or has an older build, and may have the fullest replica.
    Unknown(NodeId),
    /// All are damaged or missing.
    NoneLeft,
}

impl ClusterStatus {
    /// The readable replica of a closed shard whose log reaches furthest, as Raft would elect it. With `on`, only that node counts.
    ///
    /// # Errors
    /// If there is none, or it is not known yet.
    pub fn fullest_survivor(
        &self,
        shard: &ShardSummary,
        on: Option<NodeId>,
    ) -> Result<ChosenSurvivor, NoSurvivor> {
        let counts = |node: NodeId| on.is_none_or(|on| on == node);
        let (mut checked, mut running) = (Vec::new(), Vec::new());
        for placed in shard.lost_replicas.iter().filter(|placed| counts(placed.node)) {
            let status = self.status_of(placed.node)?;
            if !status.levels.level_max.has_closing_at_loss() {
                return Err(NoSurvivor::Unknown(placed.node));
            }
            let found = status.survivors.iter().find(|it| it.replica == placed.replica);
            checked.push((placed.node, found.ok_or(NoSurvivor::Unchecked(placed.node))?));
        }
        for placed in shard.replicas.iter().filter(|it| shard.waits && counts(it.node)) {
            let own = self.status_of(placed.node)?.replicas.iter();
            let own = own.filter(|it| it.replica == placed.replica);
            running.extend(own.map(|it| (it.committed_index, it.last_index, placed.node)));
        }
        if let Some((.., node)) = running.into_iter().max().filter(|_| checked.is_empty()) {
            return Ok(ChosenSurvivor {
                node,
                replica: None,
                is_partial: false,
                entries_behind: 0,
            });
        }
        let is_intact = |it: &SurvivorStatus| it.condition == SurvivorCondition::Intact;
        let readable = checked
            .iter()
            .filter(|(_, it)| is_intact(it) || it.condition == SurvivorCondition::Partial);
        let (node, best) = readable
            .max_by_key(|(_, it)| (it.last_term, it.last_index, is_intact(it)))
            .ok_or(NoSurvivor::NoneLeft)?;
        let damaged = checked.iter().filter(|(_, it)| it.condition == SurvivorCondition::Damaged);
        let furthest = damaged.map(|(_, it)| it.last_index).max().unwrap_or(0);
        Ok(ChosenSurvivor {
            node: *node,
            replica: Some(best.replica),
            is_partial: !is_intact(best),
            entries_behind: furthest.saturating_sub(best.last_index),
        })
    }

    fn status_of(&self, node: NodeId) -> Result<&NodeStatus, NoSurvivor> {
        let report = self.nodes.iter().find(|report| report.node == node);
        report.and_then(|report| report.status.as_ref()).ok_or(NoSurvivor::Unknown(node))
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::cluster::table::{ReplicaPlacement, RoutingTable};
    use raftcache_core::types::{Generation, Level};

    use super::SurvivorCondition::{Damaged, Intact, Missing, Partial};
    use super::*;
    use crate::{NodeLevels, NodeReport, TableSummary};

    /// The condition, term and index of the replicas on the nodes from 1 on. `None` for a node that is down.
    fn choose(
        found: &[Option<(SurvivorCondition, u64, u64)>],
        on: Option<u64>,
    ) -> Result<(u64, bool, u64), NoSurvivor> {
        let (shard, levels) =
            (ShardId(0), NodeLevels { level_max: Level::SIX, ..Default::default() });
        let (mut nodes, mut lost_replicas) = (Vec::new(), Vec::new());
        for (found, id) in found.iter().zip(1..) {
            let (node, replica) = (NodeId(id), ReplicaId(id));
            let status = found.map(|(condition, last_term, last_index)| NodeStatus {
                survivors: vec![SurvivorStatus {
                    shard,
                    replica,
                    condition,
                    last_term,
                    last_index,
                }],
                levels,
                ..NodeStatus::default()
            });
            nodes.push(NodeReport { node, status, error: None });
            lost_replicas.push(ReplicaPlacement { replica, node });
        }
        let (generation, replicas) = (Generation(2), Vec::new());
        let summary = ShardSummary {
            shard,
            generation,
            slots: 1,
            replicas,
            closed: true,
            waits: false,
            lost_replicas,
        };
        let status = ClusterStatus::new(TableSummary::new(&RoutingTable::default()), nodes);
        let chosen = status.fullest_survivor(&summary, on.map(NodeId))?;
        Ok((chosen.node.0, chosen.is_partial, chosen.entries_behind))
    }

    #[test]
    fn the_readable_replica_with_the_newest_log_is_chosen() {
        let intact = Some((Intact, 2, 50));
        let others = [Some((Intact, 1, 60)), intact, Some((Damaged, 2, 53))];
        assert_eq!(choose(&others, None), Ok((2, false, 3)));
        assert_eq!(choose(&[intact, Some((Partial, 2, 50))], None), Ok((1, false, 0)));
        assert_eq!(choose(&[intact, Some((Partial, 2, 90))], None), Ok((2, true, 0)));
        let none = [Some((Damaged, 2, 50)), Some((Missing, 0, 0))];
        assert_eq!(choose(&none, None), Err(NoSurvivor::NoneLeft));
        assert_eq!(choose(&[intact, None], None), Err(NoSurvivor::Unknown(NodeId(2))));
        assert_eq!(choose(&[intact, None], Some(1)), Ok((1, false, 0)));
    }
}
