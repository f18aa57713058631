//! Preferred leaders. A shard's preferred leader is its first replica in the routing table; the current leader
//! transfers leadership to it.

use super::{ClusterMachine, ClusterReply};
use crate::types::{NodeId, ShardId};

/// An operator wants this node to lead this shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TransferLeader {
    pub shard: ShardId,
    /// A node that holds a replica of it.
    pub node: NodeId,
}

impl ClusterMachine {
    /// The preference lasts until leaders are spread again, by an order or because replicas moved.
    pub(super) fn transfer_leader(&mut self, transfer: TransferLeader) -> Option<ClusterReply> {
        let TransferLeader { shard, node } = transfer;
        let table = &self.state.table;
        let refused = |problem: String| Some(ClusterReply::Invalid { problem });
        let Some(placement) = table.shards.get(&shard) else {
            return refused(format!("shard: there is no shard {}", shard.0));
        };
        let Some(at) = placement.replicas.iter().position(|placed| placed.node == node) else {
            return refused(format!("node: {} holds no replica of shard {}", node.0, shard.0));
        };
        if table.may_be_missing(&placement.replicas[at]) {
            let why = "its replica is lost, it does not answer, or it is in maintenance";
            return refused(format!("node: {} cannot lead shard {}: {why}", node.0, shard.0));
        }
        let placement = self.state.table.shards.get_mut(&shard)?;
        placement.replicas[..=at].rotate_right(1);
        None
    }

    pub(super) fn spread_leaders(&mut self) -> Option<ClusterReply> {
        if self.state.table.cluster_id == 0 {
            return Some(ClusterReply::NotFormed);
        }
        self.state.table.balance_leaders();
        None
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::Cluster;
    use super::super::{ClusterCommand, NodeChange};
    use super::*;
    use crate::cluster::machine::tests::moves::change;
    use crate::cluster::table::RoutingTable;

    fn first(table: &RoutingTable, shard: u16) -> NodeId {
        table.shards[&ShardId(shard)].replicas[0].node
    }

    fn transfer(shard: u16, node: u64) -> ClusterCommand {
        let (shard, node) = (ShardId(shard), NodeId(node));
        ClusterCommand::TransferLeader(TransferLeader { shard, node })
    }

    #[test]
    fn a_leader_is_chosen_until_they_are_spread_anew() {
        let mut cluster = Cluster::formed(3, 6);
        for shard in 0..6 {
            for _ in 0..2 {
                cluster.done(transfer(shard, 2));
                assert_eq!(first(&cluster.machine.table(), shard), NodeId(2));
            }
        }
        cluster.done(ClusterCommand::SpreadLeaders);
        let table = cluster.machine.table();
        let leads = |node| (0..6).filter(|shard| first(&table, *shard) == NodeId(node)).count();
        assert_eq!([leads(1), leads(2), leads(3)], [2, 2, 2]);
    }

    #[test]
    fn who_cannot_lead_is_refused() {
        let mut cluster = Cluster::formed(3, 1);
        cluster.done(change(2, NodeChange::Maintain));
        for (command, text) in [
            (transfer(1, 1), "shard: there is no shard 1"),
            (transfer(0, 9), "node: 9 holds no replica of shard 0"),
            (transfer(0, 2), "node: 2 cannot lead shard 0"),
        ] {
            let ClusterReply::Invalid { problem } = cluster.apply(command) else {
                panic!("{text}")
            };
            assert!(problem.starts_with(text), "{problem}");
        }
    }
}
