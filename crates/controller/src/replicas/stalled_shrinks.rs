//! Detects a shrink to one replica that waits because this replica is silent. Once it is reported, the controller rolls
//! the shrink back and keeps another replica (docs/adr/0001-raft.md). Pure.
//!
//! The node then counts as silent, but its replicas do not move. The next shrink begins only after the leader has
//! reported the rollback. If the group has already committed the single voter, the first shrink ends as planned.

use std::collections::BTreeMap;
use std::time::Duration;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::machine::ReportSilent;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::LogKey;

use crate::leaders::balance::Leadership;

/// Far below `cluster.replace_after`, because keeping another replica copies no keys.
const SILENCE_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct StalledShrinks {
    /// The report of each stalled shrink, and the start of its silence.
    since: Vec<(ReportSilent, Instant)>,
}

impl StalledShrinks {
    /// The next report. It names the shrink: a report that named the replica would move all replicas off its node.
    pub(crate) fn due(
        &mut self,
        now: Instant,
        table: &RoutingTable,
        leading: &BTreeMap<LogKey, Leadership>,
    ) -> Option<ReportSilent> {
        let stalled = leading.iter().filter_map(|(key, leadership)| {
            let (id, stays) = table.group(key.group)?.shrink_to_one()?;
            let report = ReportSilent { group: key.group, replica: id };
            let known = self.since.iter().find(|(known, _)| *known == report);
            let since = known.map_or(now, |(_, since)| *since);
            leadership.unheard.contains(&stays.replica).then_some((report, since))
        });
        self.since = stalled.collect();
        self.since.iter().find(|(_, since)| now >= *since + SILENCE_MAX).map(|(report, _)| *report)
    }
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::clock;
    use raftcache_core::cluster::resize::Resize;
    use raftcache_core::cluster::table::{Replacing, ReplicaPlacement};
    use raftcache_core::types::{GroupId, NodeId, ReplicaId};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_unbroken_silence_of_the_staying_replica_is_reported() {
        let placed = |id| ReplicaPlacement { replica: ReplicaId(id), node: NodeId(id) };
        let resize = Some(Resize::Shrink(vec![ReplicaId(2), ReplicaId(3)]));
        let shrink = Replacing { resize, ..Replacing::new(placed(9), ReplicaId(9)) };
        let table = RoutingTable {
            controller: [1, 2, 3].map(placed).to_vec(),
            controller_replacing: Some(shrink),
            ..RoutingTable::default()
        };
        let key = LogKey { group: GroupId::CONTROLLER, replica: ReplicaId(2) };
        let (mut shrinks, start) = (StalledShrinks::default(), clock::now());
        for (seconds, silent) in [(0, 1), (4, 3), (10, 3), (11, 1), (15, 1), (16, 1)] {
            let unheard = vec![ReplicaId(silent)];
            let leading =
                [(key, Leadership { term: 1, caught_up: Vec::new(), unheard, is_copying: false })]
                    .into();
            let due = shrinks.due(start + Duration::from_secs(seconds), &table, &leading);
            assert_eq!(due.map(|report| report.replica.0), (seconds == 16).then_some(9));
        }
    }
}
