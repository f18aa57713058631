//! Logs leader changes of this node's groups: the first at once, those within the next second in one line. A node
//! that starts or fails thus causes a few lines, not one per shard.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::ids::names;
use raftcache_core::types::{GroupId, NodeId};
use raftcache_raft::replica::Leader;

use crate::host::Host;

const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The leaders logged so far.
#[derive(Debug, Default)]
pub(crate) struct LeaderLog {
    logged: BTreeMap<GroupId, Leader>,
    last: Option<Instant>,
}

impl LeaderLog {
    /// Logs the changed leaders if a line is due.
    pub(crate) fn observe(&mut self, leaders: &BTreeMap<GroupId, Leader>) {
        if let Some(leaders) = self.changes(leaders) {
            tracing::info!(leaders, "new leaders");
        }
    }

    fn changes(&mut self, leaders: &BTreeMap<GroupId, Leader>) -> Option<String> {
        if self.last.is_some_and(|last| now() < last + LOG_INTERVAL) {
            return None;
        }
        let mut new: BTreeMap<NodeId, BTreeSet<GroupId>> = BTreeMap::new();
        for (group, leader) in leaders {
            // Also the same node again, in a later term.
            if self.logged.insert(*group, *leader) != Some(*leader) {
                new.entry(leader.node).or_default().insert(*group);
            }
        }
        if new.is_empty() {
            return None;
        }
        self.last = Some(now());
        let of_node = |(node, groups): (&NodeId, &BTreeSet<GroupId>)| {
            format!("{node} leads {}", names(groups))
        };
        Some(new.iter().map(of_node).collect::<Vec<_>>().join("; "))
    }
}

impl Host {
    /// The leader of each local group, where known.
    pub(crate) fn leaders(&self) -> BTreeMap<GroupId, Leader> {
        let controller = self.controller_replica().and_then(|replica| replica.leader());
        let controller = controller.map(|leader| (GroupId::CONTROLLER, leader));
        let groups = self.registry.all().into_iter();
        let shards = groups.filter_map(|(id, group)| Some((id, group.replica().leader()?)));
        controller.into_iter().chain(shards).collect()
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::{ReplicaId, ShardId};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn changes_are_told_once_and_those_of_one_second_together() {
        let leader = |term, node| Leader { term, replica: ReplicaId(node), node: NodeId(node) };
        let shard = |shard| GroupId::of_shard(ShardId(shard));
        let mut log = LeaderLog::default();
        let mut leaders = BTreeMap::new();
        assert_eq!(log.changes(&leaders), None);
        leaders.insert(shard(0), leader(1, 1));
        assert_eq!(log.changes(&leaders).as_deref(), Some("node 1 leads shard 0"));
        leaders.insert(shard(1), leader(1, 2));
        leaders.insert(GroupId::CONTROLLER, leader(1, 1));
        assert_eq!(log.changes(&leaders), None, "not another line at once");
        tokio::time::advance(LOG_INTERVAL).await;
        let both = "node 1 leads the controller; node 2 leads shard 1";
        assert_eq!(log.changes(&leaders).as_deref(), Some(both));
        tokio::time::advance(LOG_INTERVAL).await;
        assert_eq!(log.changes(&leaders), None, "nothing new");
        // Nobody leads for a moment, then the same node again.
        leaders.remove(&shard(0));
        assert_eq!(log.changes(&leaders), None);
        leaders.insert(shard(0), leader(2, 1));
        assert_eq!(log.changes(&leaders).as_deref(), Some("node 1 leads shard 0"));
    }
}
