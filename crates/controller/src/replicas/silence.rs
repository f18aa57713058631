//! Detects long-silent members of the groups that this node leads. Once reported, their nodes count as silent and their
//! replicas are replaced (`raftcache_core::cluster::machine::moves`). Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::machine::ReportSilent;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{LogKey, NodeId, ReplicaId};

use crate::leaders::balance::Leadership;

/// A shorter limit for a joining replica: it blocks all other changes of its shard, and has no data to lose yet.
const JOINING_SILENCE_MAX: Duration = Duration::from_secs(60);

/// Remembers since when members have not answered.
#[derive(Debug, Default)]
pub(crate) struct SilenceDetector {
    since: BTreeMap<(LogKey, ReplicaId), Instant>,
}

impl SilenceDetector {
    /// Reports for the members that have been silent for `after`, one replica for each node.
    pub(crate) fn due(
        &mut self,
        now: Instant,
        table: &RoutingTable,
        leading: &BTreeMap<LogKey, Leadership>,
        after: Duration,
    ) -> Vec<ReportSilent> {
        let is_silent = |key: &LogKey, id: &ReplicaId| {
            leading.get(key).is_some_and(|leadership| leadership.unheard.contains(id))
        };
        // Skip lost replicas, which never answer again. Skip nodes that are already reported: such a node may be back,
        // and its replicas start only after it has registered.
        let is_counted = |key: &LogKey, id: &ReplicaId| {
            let Some(group) = table.group(key.group) else { return false };
            let is_placed = group.placed.iter().any(|placed| placed.replica == *id);
            let reported = if is_placed { &table.gone } else { &table.silent };
            let placed = group.find(*id).filter(|_| !table.lost.contains(id));
            placed.is_some_and(|placed| {
                let stays = is_placed && table.maintenance.contains(&placed.node);
                !reported.contains(&placed.node) && !stays
            })
        };
        self.since.retain(|(key, id), _| is_silent(key, id) && is_counted(key, id));
        for (key, leadership) in leading {
            for id in leadership.unheard.iter().filter(|id| is_counted(key, id)) {
                self.since.entry((*key, *id)).or_insert(now);
            }
        }
        let mut due: BTreeMap<NodeId, ReportSilent> = BTreeMap::new();
        for ((key, id), since) in &self.since {
            let Some(group) = table.group(key.group) else { continue };
            let joins = group.joining().iter().any(|joins| joins.replica == *id);
            let after = if joins { after.min(JOINING_SILENCE_MAX) } else { after };
            if let Some(placed) = group.find(*id).filter(|_| now >= *since + after) {
                let report = ReportSilent { group: key.group, replica: *id };
                due.entry(placed.node).or_insert(report);
            }
        }
        due.into_values().collect()
    }

    /// Restarts all timers after a report: perhaps only this node cannot reach the members.
    pub(crate) fn reset(&mut self) {
        self.since.clear();
    }
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::clock;
    use raftcache_core::cluster::table::{Replacing, ReplicaPlacement, ShardPlacement};
    use raftcache_core::types::{Generation, GroupId, ShardId};

    use super::*;

    const AFTER: Duration = Duration::from_secs(300);

    fn placed(replica: u64, node: u64) -> ReplicaPlacement {
        ReplicaPlacement { replica: ReplicaId(replica), node: NodeId(node) }
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_is_reported_once_it_was_silent_for_long() {
        let replicas = vec![placed(11, 1), placed(12, 2), placed(13, 3)];
        let mut placement = ShardPlacement::new(Generation(1), 0, 0, replicas);
        placement.replacing = Some(Replacing::new(placed(14, 4), ReplicaId(13)));
        let mut table = RoutingTable {
            shards: BTreeMap::from([(ShardId(0), placement)]),
            ..RoutingTable::default()
        };
        let key = LogKey { group: GroupId::of_shard(ShardId(0)), replica: ReplicaId(11) };
        let unheard = |ids: &[u64]| {
            let unheard = ids.iter().copied().map(ReplicaId).collect();
            BTreeMap::from([(
                key,
                Leadership { term: 1, caught_up: Vec::new(), unheard, is_copying: false },
            )])
        };
        let report = |id| ReportSilent { group: key.group, replica: ReplicaId(id) };
        let (mut silence, start) = (SilenceDetector::default(), clock::now());
        let both = unheard(&[12, 14]);
        assert_eq!(silence.due(start, &table, &both, AFTER), []);
        assert_eq!(silence.due(start + JOINING_SILENCE_MAX, &table, &both, AFTER), [report(14)]);
        // What else is on that node is counted on.
        table.silent.extend([NodeId(4), NodeId(2)]);
        assert_eq!(silence.due(start + AFTER, &table, &both, AFTER), [report(12)]);
        assert_eq!(silence.due(start + AFTER, &table, &unheard(&[14]), AFTER), [], "it answered");
        assert_eq!(silence.due(start + AFTER, &table, &both, AFTER), []);
        silence.reset();
        let later = start + AFTER * 2;
        assert_eq!(silence.due(later, &table, &both, AFTER), [], "counted anew");

        // Back after a long time: its replicas start once it has registered, and those that are lost never do.
        table.gone.insert(NodeId(2));
        assert_eq!(silence.due(later + AFTER * 2, &table, &both, AFTER), []);
        table.gone.clear();
        table.silent.clear();
        table.maintenance.insert(NodeId(2));
        assert_eq!(silence.due(later + AFTER * 2, &table, &unheard(&[12]), AFTER), []);
        table.maintenance.clear();
        assert_eq!(silence.due(later + AFTER * 3, &table, &both, AFTER), [], "from now on");
        table.lost.insert(ReplicaId(12));
        assert_eq!(silence.due(later + AFTER * 5, &table, &both, AFTER), [report(14)]);
    }
}
