//! How many node failures a cluster survives now, by the voters in its groups' logs and the connections between them.

use std::collections::BTreeMap;
use std::fmt;

use raftcache_core::types::{GroupId, NodeId};

use crate::{Cause, NodeStatus, ReplicaStatus, TableSummary};

/// The margin of the weakest group, the controller included.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FaultTolerance {
    /// How many more nodes may fail, whichever they are. `None` if a group has no quorum among the nodes that answered.
    pub failures: Option<usize>,
    /// The size of the smallest voter set.
    voters: usize,
    nodes: usize,
    /// A node that holds a replica did not answer.
    lacks_node: bool,
    /// A node reports a fault that stops replicas, so waiting does not help.
    has_fault: bool,
    /// A node, and a running peer to which it cannot connect.
    broken_link: Option<(NodeId, NodeId)>,
}

impl FaultTolerance {
    pub fn new<'a>(table: &TableSummary, statuses: impl Iterator<Item = &'a NodeStatus>) -> Self {
        let statuses = Vec::from_iter(statuses);
        let mut running: BTreeMap<GroupId, Vec<(&NodeStatus, &ReplicaStatus)>> = BTreeMap::new();
        for (node, replica) in
            statuses.iter().flat_map(|&node| node.replicas.iter().map(move |it| (node, it)))
        {
            if replica.has_quorum
                && ["leader", "follower", "candidate"].contains(&replica.role.as_str())
            {
                running.entry(replica.group).or_default().push((node, replica));
            }
        }
        let controller = table.nodes.iter().filter(|node| node.controller).count();
        let shards = table.shards.iter().map(|of| (GroupId::of_shard(of.shard), of.replicas.len()));
        let groups = shards.chain([(GroupId::CONTROLLER, controller)]);
        let sets = Vec::from_iter(groups.flat_map(|(group, placed)| {
            voter_sets(&running.remove(&group).unwrap_or_default(), placed)
        }));
        FaultTolerance {
            failures: sets
                .iter()
                .map(|(up, all)| failures_survived(up, all / 2 + 1))
                .min()
                .flatten(),
            voters: sets.iter().map(|(_, all)| *all).min().unwrap_or(0),
            nodes: table.nodes.len(),
            lacks_node: table.nodes.iter().any(|node| {
                (node.holds > 0 || node.controller)
                    && statuses.iter().all(|it| it.node != node.node)
            }),
            has_fault: statuses.iter().flat_map(|it| &it.faults).any(|it| it.kind.stops_replicas()),
            broken_link: statuses.iter().find_map(|from| {
                let to = statuses.iter().find(|to| from.peers_unreachable.contains(&to.node))?;
                Some((from.node, to.node))
            }),
        }
    }

    /// What to do about a broken link, or a margin below that of three or five replicas.
    pub fn remedy(&self) -> Option<String> {
        if let Some((NodeId(from), NodeId(to))) = self.broken_link {
            return Some(format!(
                "Node {from} cannot connect to node {to}. Unless one has just started, check advertise.peer of node {to}, DNS and the firewall."
            ));
        }
        let remedy = if self.failures < Some(self.voters.saturating_sub(1) / 2) {
            match self.lacks_node {
                true => "Start the missing nodes, and wait for their replicas.",
                false if self.has_fault => Cause::SEE_ABOVE,
                false if self.failures.is_none() => {
                    "No node is missing: wait for the replicas that start. If most nodes have lost their data \
                     directories, waiting does not help: see raftcache controller recover --help."
                }
                false => "No node is missing: wait for the replicas that start or catch up.",
            }
        } else if self.voters >= 3 {
            return None;
        } else if self.nodes >= 3 {
            "Run: raftcache replicas set 3"
        } else {
            "With three nodes, run: raftcache replicas set 3"
        };
        Some(remedy.to_owned())
    }
}

/// The nodes of the running voters, and the number of all voters, for each set of a group. The table's count, `placed`,
/// stands in if no replica reports its voters.
fn voter_sets<'a>(
    running: &[(&'a NodeStatus, &ReplicaStatus)],
    placed: usize,
) -> Vec<(Vec<&'a NodeStatus>, usize)> {
    let reporting = running.iter().map(|(_, of)| of).filter(|of| !of.voters.is_empty());
    let Some(newest) = reporting.max_by_key(|of| (of.term, of.last_index)) else {
        return vec![(running.iter().map(|(node, _)| *node).take(placed).collect(), placed)];
    };
    let sets = newest.voters.iter().map(|set| {
        let voters = running.iter().filter(|(_, of)| set.contains(&of.replica));
        (voters.map(|(node, _)| *node).collect(), set.len())
    });
    sets.collect()
}

/// How many of the voters `up` may fail, so that one of the rest still has connections to and from a quorum. It tries
/// every order of failures: a set has at most five voters.
fn failures_survived(up: &[&NodeStatus], quorum: usize) -> Option<usize> {
    let dials = |from: &NodeStatus, to: &NodeStatus| !from.peers_unreachable.contains(&to.node);
    let can_lead = |node: &&NodeStatus| {
        up.iter().filter(|peer| dials(node, peer) && dials(peer, node)).count() >= quorum
    };
    if !up.iter().any(can_lead) {
        return None;
    }
    let without = |at: usize| failures_survived(&[&up[..at], &up[at + 1..]].concat(), quorum);
    Some((0..up.len()).map(without).min().flatten().map_or(0, |further| further + 1))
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
