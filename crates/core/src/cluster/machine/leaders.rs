//! Preferred leaders. A shard's preferred leader is its first replica in the routing table; the current leader
//! transfers leadership to it.

use serde::{Deserialize, Serialize};

use super::{ClusterMachine, ClusterReply};
use crate::cluster::table::RoutingTable;
use crate::types::{NodeId, ShardId};

/// An operator wants this node to lead this shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TransferLeader {
    pub shard: ShardId,
    /// A node that holds a replica of it.
    pub node: NodeId,
}

/// Moves the leadership of `shard` off a busy node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaderShift {
    pub shard: ShardId,
    pub from: NodeId,
    pub to: NodeId,
    /// The shard whose leadership moves the other way.
    pub back: Option<ShardId>,
}

impl LeaderShift {
    /// The leadership transfers, each as (shard, old leader, new leader).
    pub fn transfers(self) -> impl Iterator<Item = (ShardId, NodeId, NodeId)> {
        let back = self.back.map(|shard| (shard, self.to, self.from));
        std::iter::once((self.shard, self.from, self.to)).chain(back)
    }

    /// False if it is outdated, overrides an operator, or makes the numbers of leaderships less even.
    pub fn is_allowed(self, table: &RoutingTable) -> bool {
        let is_possible =
            self.transfers().all(|(shard, from, to)| table.may_move_leader(shard, from, to));
        let leads = |node| table.preferred_on(node).count();
        is_possible && (self.back.is_some() || leads(self.from) > leads(self.to))
    }
}

impl RoutingTable {
    fn may_move_leader(&self, shard: ShardId, from: NodeId, to: NodeId) -> bool {
        let Some(of) = self.shards.get(&shard) else { return false };
        let [first, others @ ..] = &of.replicas[..] else { return false };
        first.node == from
            && !of.is_leader_pinned
            && self.takes_replicas(to)
            && others.iter().any(|placed| {
                placed.node == to
                    && !self.is_missing(placed)
                    && !of.group().shrink_removes(placed.replica)
            })
    }

    /// Whether a leader may move to its clients. False if the move is outdated, or overrides an operator.
    pub fn may_gather_leader(&self, shard: ShardId, from: NodeId, to: NodeId) -> bool {
        self.level.has_leader_gathering()
            && !self.balancing.keeps_leaders_spread
            && self.may_move_leader(shard, from, to)
    }

    /// The shards whose preferred leader is on `node`.
    pub fn preferred_on(&self, node: NodeId) -> impl Iterator<Item = ShardId> {
        self.shards
            .iter()
            .filter_map(move |(shard, of)| (of.replicas.first()?.node == node).then_some(*shard))
    }
}

impl ClusterMachine {
    pub(super) fn gather_leader(
        &mut self,
        shard: ShardId,
        from: NodeId,
        to: NodeId,
    ) -> Option<ClusterReply> {
        let table = &mut self.state.table;
        if !table.may_gather_leader(shard, from, to) {
            return Some(ClusterReply::AlreadyDecided { epoch: table.epoch });
        }
        table.shards.get_mut(&shard)?.prefer_as_leader(to);
        None
    }

    pub(super) fn shift_leaders(&mut self, shift: LeaderShift) -> Option<ClusterReply> {
        let table = &mut self.state.table;
        if !shift.is_allowed(table) {
            return Some(ClusterReply::AlreadyDecided { epoch: table.epoch });
        }
        for (shard, _, to) in shift.transfers() {
            table.shards.get_mut(&shard)?.prefer_as_leader(to);
        }
        None
    }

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
        if placement.group().shrink_removes(placement.replicas[at].replica) {
            let why = "its replica is being removed; see raftcache replicas show";
            return refused(format!("node: {} cannot lead shard {}: {why}", node.0, shard.0));
        }
        let placement = self.state.table.shards.get_mut(&shard)?;
        placement.replicas[..=at].rotate_right(1);
        placement.is_leader_pinned = self.state.table.level.has_leader_balancing();
        self.state.table.balancing.keeps_leaders_spread = false;
        None
    }

    pub(super) fn spread_leaders(&mut self) -> Option<ClusterReply> {
        if self.state.table.cluster_id == 0 {
            return Some(ClusterReply::NotFormed);
        }
        let table = &mut self.state.table;
        let before = table.shards.clone();
        table.balance_leaders();
        // Moving a pinned leader only takes back the operator's earlier order.
        let mut pairs = before.values().zip(table.shards.values());
        let undoes_gathering =
            pairs.any(|(old, new)| !old.is_leader_pinned && old.replicas != new.replicas);
        table.balancing.keeps_leaders_spread |=
            undoes_gathering && table.level.has_leader_gathering();
        None
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::Cluster;
    use super::super::{ClusterCommand, NodeChange, Reconfigure};
    use super::*;
    use crate::cluster::machine::tests::moves::change;
    use crate::cluster::table_record;
    use crate::codec::cluster_record::{decode_command, encode_command};
    use crate::types::Level;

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
    fn a_shift_applies_once_from_level_two_and_never_to_a_pinned_leader() {
        let mut cluster = Cluster::formed(3, 3);
        let leaders =
            |cluster: &Cluster| [0, 1].map(|shard| first(&cluster.machine.table(), shard));
        let [from, to] = leaders(&cluster);
        let shifts = |cluster: &mut Cluster, back| {
            let shift =
                Reconfigure::ShiftLeaders(LeaderShift { shard: ShardId(0), from, to, back });
            let command = decode_command(encode_command(&ClusterCommand::Reconfigure(shift)));
            matches!(cluster.apply(command.unwrap()), ClusterReply::Done { .. })
        };
        let (back, before) = (Some(ShardId(1)), cluster.machine.table());
        assert_eq!(before.level, Level::ONE);
        cluster.done(transfer(1, to.0));
        assert!(!shifts(&mut cluster, back));
        assert_eq!(cluster.machine.table(), before);

        cluster.machine.state.table.level = Level::TWO;
        cluster.machine.published = cluster.machine.state.table.clone().into();
        cluster.done(transfer(1, to.0));
        assert!(!shifts(&mut cluster, back), "pinned");
        let table = &cluster.machine.state.table;
        let bytes = table_record::encode(table, Some(table));
        let decoded = table_record::decode::<RoutingTable>(&bytes, "table", |table| Some(table));
        assert_eq!(&decoded.unwrap(), table);

        cluster.done(ClusterCommand::SpreadLeaders);
        assert!(!shifts(&mut cluster, None), "uneven numbers");
        assert!(shifts(&mut cluster, back));
        assert!(!shifts(&mut cluster, back), "a repeat");
        cluster.done(ClusterCommand::SpreadLeaders);
        assert_eq!(leaders(&cluster), [to, from]);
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
