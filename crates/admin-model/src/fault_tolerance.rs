//! How many node failures a cluster survives now, by the voters in its groups' logs.

use std::collections::BTreeMap;
use std::fmt;

use raftcache_core::types::GroupId;

use crate::{NodeStatus, ReplicaStatus, TableSummary};

/// The margin of the weakest group, the controller included.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FaultTolerance {
    /// How many more nodes may fail, whichever they are. `None` if a group has no quorum among the nodes that answered.
    pub failures: Option<usize>,
    /// The size of the smallest voter set.
    voters: usize,
    nodes: usize,
}

impl FaultTolerance {
    pub fn new<'a>(table: &TableSummary, statuses: impl Iterator<Item = &'a NodeStatus>) -> Self {
        let mut running: BTreeMap<GroupId, Vec<&ReplicaStatus>> = BTreeMap::new();
        for replica in statuses.flat_map(|status| &status.replicas) {
            if replica.has_quorum
                && ["leader", "follower", "candidate"].contains(&replica.role.as_str())
            {
                running.entry(replica.group).or_default().push(replica);
            }
        }
        let controller = table.nodes.iter().filter(|node| node.controller).count();
        let shards = table.shards.iter().map(|of| (GroupId::of_shard(of.shard), of.replicas.len()));
        let groups = shards.chain([(GroupId::CONTROLLER, controller)]);
        let sets = Vec::from_iter(groups.flat_map(|(group, placed)| {
            voter_sets(&running.remove(&group).unwrap_or_default(), placed)
        }));
        FaultTolerance {
            failures: sets.iter().map(|(up, all)| up.checked_sub(all / 2 + 1)).min().flatten(),
            voters: sets.iter().map(|(_, all)| *all).min().unwrap_or(0),
            nodes: table.nodes.len(),
        }
    }

    /// What raises the margin, unless it is as large as three or five replicas allow.
    pub fn remedy(&self) -> Option<&'static str> {
        if self.failures < Some(self.voters.saturating_sub(1) / 2) {
            Some("Start the missing nodes, and wait for their replicas.")
        } else if self.voters >= 3 {
            None
        } else if self.nodes >= 3 {
            Some("Run: raftcache replicas set 3")
        } else {
            Some("With three nodes, run: raftcache replicas set 3")
        }
    }
}

/// The running voters and all voters of each set of a group. The table's count, `placed`, stands in for older builds.
fn voter_sets(running: &[&ReplicaStatus], placed: usize) -> Vec<(usize, usize)> {
    let reporting = running.iter().filter(|of| !of.voters.is_empty());
    let Some(newest) = reporting.max_by_key(|of| (of.term, of.last_index)) else {
        return vec![(running.len().min(placed), placed)];
    };
    let sets = newest.voters.iter();
    sets.map(|set| (running.iter().filter(|of| set.contains(&of.replica)).count(), set.len()))
        .collect()
}

impl fmt::Display for FaultTolerance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.failures {
            None => {
                f.write_str("a shard or the controller has no quorum among the nodes that answered")
            }
            Some(0) => f.write_str("the cluster survives no node failure"),
            Some(1) => f.write_str("the cluster survives 1 node failure"),
            Some(failures) => write!(f, "the cluster survives {failures} node failures"),
        }
    }
}
