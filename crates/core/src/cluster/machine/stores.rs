//! Which data directory (store) belongs to a node id, and what happens when it is lost.
//!
//! A new directory under a known node id has none of the logs of that node's replicas. It replaces the old one
//! automatically if no group loses its majority by that. This is safe even if the old node is alive: its replicas are
//! replaced like any others, through their groups' logs. A process counts as the same node if it has the old node's
//! address, or if the old node has been silent for a long time. Two nodes that were given the same id must not keep
//! replacing each other.

use std::collections::BTreeSet;

use super::replacements::{Majority, has_majority};
use super::{ClusterMachine, ClusterReply};
use crate::cluster::table::{NO_STORE, NodeInfo, RoutingTable, ShardPlacement};
use crate::types::ids::names;
use crate::types::limits::RETIRED_STORES_MAX;
use crate::types::{GroupId, NodeId, ReplicaId};

/// Shards that a message names.
const NAMED_MAX: usize = 32;

/// What is lost if all replicas on a node lose their logs.
enum Loss {
    /// The controller's majority.
    Controller,
    /// All data of these shards.
    Shards(String),
}

impl ClusterMachine {
    /// The store that `info.store_id` replaces, if the node had another one.
    ///
    /// # Errors
    /// The reply to send if the replacement is not allowed.
    pub(super) fn replaced_store(
        &self,
        node: NodeId,
        info: &NodeInfo,
    ) -> Result<Option<u128>, ClusterReply> {
        let id = node.0;
        if self.state.retired_stores.contains(&info.store_id) {
            return Err(ClusterReply::StoreRetired);
        }
        let Some(known) = self.store_of(node).filter(|known| *known != info.store_id) else {
            return Ok(None);
        };
        let table = &self.state.table;
        let same_place = |old: &NodeInfo| old.peer_addr == info.peer_addr;
        let is_same = table.nodes.get(&node).is_some_and(same_place) || table.gone.contains(&node);
        let why = match table.loss_of(node) {
            _ if !is_same => format!(
                "if the old one is gone for good, and node {id} does not run elsewhere: raftcache node replace {id}"
            ),
            Some(Loss::Controller) => {
                "it cannot take the place of the old one, because the controller would lose its majority".to_owned()
            }
            Some(Loss::Shards(shards)) => format!(
                "no majority of {shards} is left without the old one; if it is gone for good, give up their data: \
                 raftcache node replace {id} --accept-data-loss"
            ),
            None => return Ok(Some(known)),
        };
        Err(ClusterReply::StoreConflict { known, why })
    }

    /// Retires a node's store, and marks its replicas as lost. The node may then register with another store.
    /// Idempotent.
    pub(super) fn retire_store(&mut self, node: NodeId, store_id: u128) {
        let Some(known) = self.store_of(node).filter(|known| *known == store_id) else { return };
        let state = &mut self.state;
        state.retired_stores.push_back(known);
        if state.retired_stores.len() > RETIRED_STORES_MAX {
            state.retired_stores.pop_front();
        }
        // The node stays registered, so that others cannot fill the registry meanwhile.
        state.incarnations.insert(node, 0);
        if let Some(info) = state.table.nodes.get_mut(&node) {
            info.store_id = NO_STORE;
            state.table.silent.insert(node);
        }
        let lost = state.table.all_on(node);
        self.abandon_replicas(&lost);
    }

    /// Whether an operator may give up this store of a node.
    pub(super) fn may_replace(
        &self,
        node: NodeId,
        store_id: u128,
        accept_data_loss: bool,
    ) -> Result<(), String> {
        let (id, table) = (node.0, &self.state.table);
        match self.store_of(node) {
            None if !self.state.incarnations.contains_key(&node) => {
                return Err(format!("the cluster has no node {id}"));
            }
            Some(known) if known == store_id => {}
            Some(_) if store_id == NO_STORE => {
                return Err(format!("{id} is not known yet to the node that was asked; ask again"));
            }
            // The store is already retired.
            None | Some(_) => return Ok(()),
        }
        match table.loss_of(node) {
            None => Ok(()),
            Some(Loss::Controller) => {
                Err(format!("{id} cannot be replaced: the controller would lose its majority"))
            }
            Some(Loss::Shards(_)) if accept_data_loss => Ok(()),
            Some(Loss::Shards(shards)) => Err(format!(
                "{id} cannot be replaced without loss: no majority of {shards} would be left, and they would start \
                 again empty; accept_data_loss allows it"
            )),
        }
    }

    /// The store of a node, unless it is retired. A founder's store is known before it registers: its replica may
    /// already have voted.
    fn store_of(&self, node: NodeId) -> Option<u128> {
        if let Some(info) = self.state.table.nodes.get(&node) {
            return Some(info.store_id).filter(|store| *store != NO_STORE);
        }
        let founder = self.state.settings.founders.iter().find(|founder| founder.node == node)?;
        let is_replaced = !self.state.table.controller.contains(&founder.placement())
            || self.state.retired_stores.contains(&founder.store_id);
        (!is_replaced).then_some(founder.store_id)
    }
}

impl RoutingTable {
    /// Shards whose majority is lost or doubtful if all replicas on these nodes lose their logs.
    pub fn lost_with(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<GroupId> {
        let mut lost = self.lost.clone();
        lost.extend(nodes.iter().flat_map(|node| self.all_on(*node)));
        let loses = |placement: &ShardPlacement| {
            placement.all().any(|placed| nodes.contains(&placed.node))
                && placement.majority(&lost) != Majority::Held
        };
        let shards = self.shards.iter().filter(|(_, placement)| loses(placement));
        shards.map(|(shard, _)| GroupId::of_shard(*shard)).collect()
    }

    fn loss_of(&self, node: NodeId) -> Option<Loss> {
        let mut lost = self.lost.clone();
        lost.extend(self.all_on(node));
        let controller: BTreeSet<ReplicaId> = self.controller.iter().map(|r| r.replica).collect();
        let next = self.controller_group().afterwards().map(|r| r.replica).collect();
        // A forced new controller lacks a majority until it has filled its other replicas.
        let counts = self.controller_group().all();
        let mut counts = counts.filter(|placed| !self.lost.contains(&placed.replica));
        if counts.any(|placed| placed.node == node)
            && ![controller, next].iter().all(|voters| has_majority(voters, &lost))
        {
            return Some(Loss::Controller);
        }
        let shards = self.lost_with(&BTreeSet::from([node]));
        match shards.len() {
            0 => None,
            1..=NAMED_MAX => Some(Loss::Shards(names(&shards))),
            many => Some(Loss::Shards(format!("{many} shards"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::ClusterCommand;
    use super::super::tests::{Cluster, register, register_new};
    use super::*;
    use crate::cluster::machine::tests::moves::change;
    use crate::cluster::machine::{NodeChange, ReportSilent};
    use crate::types::Generation;

    fn replace(node: u64, accept_data_loss: bool) -> ClusterCommand {
        let store_id = u128::from(node) * 11;
        change(node, NodeChange::Replace { store_id, accept_data_loss })
    }

    fn refused(cluster: &mut Cluster, command: ClusterCommand) -> String {
        let before = cluster.machine.table();
        let reply = cluster.apply(command);
        assert!(!matches!(reply, ClusterReply::Done { .. }), "{reply:?}");
        assert_eq!(cluster.machine.table(), before);
        format!("{reply:?}")
    }

    #[test]
    fn a_new_directory_takes_the_place_of_the_old_one_which_never_comes_back() {
        let mut cluster = Cluster::formed(3, 4);
        let before = cluster.machine.table();
        for _ in 0..2 {
            cluster.done(register_new(2, 0));
            let table = cluster.machine.table();
            assert_eq!(table.nodes[&NodeId(2)].store_id, 1_000);
            assert_eq!(table.lost, before.all_on(NodeId(2)).into_iter().collect());
            assert!(table.silent.is_empty());
            let all = table.shards.values().map(|s| s.replacing.as_ref().unwrap());
            assert!(all.chain(&table.controller_replacing).all(|r| r.joins.node == NodeId(2)));
            assert!(table.shards.values().all(|s| s.generation == Generation(1)));
        }
        let text = refused(&mut cluster, register(2, 9));
        assert_eq!(text, "StoreRetired");
        // An order that was given before the new one came, and arrives late or again.
        let table = cluster.machine.table();
        cluster.done(replace(2, true));
        assert_eq!(cluster.machine.table(), table);
        // Until the first is healed, a second one would cost the data.
        let text = refused(&mut cluster, register_new(3, 1));
        assert!(text.contains("StoreConflict") && text.contains("lose its majority"), "{text}");
    }

    #[test]
    fn another_address_is_another_node_until_the_old_one_is_gone() {
        let elsewhere = |node| {
            let ClusterCommand::RegisterNode(mut register) = register_new(node, 5) else {
                panic!()
            };
            register.info.peer_addr = "elsewhere:7000".to_owned();
            ClusterCommand::RegisterNode(register)
        };
        let mut cluster = Cluster::formed(3, 4);
        let text = refused(&mut cluster, elsewhere(3));
        assert!(text.contains("raftcache node replace 3"), "{text}");
        let table = cluster.machine.table();
        let replica = table.controller.iter().find(|r| r.node == NodeId(3)).unwrap().replica;
        let silent = ReportSilent { group: GroupId::CONTROLLER, replica };
        cluster.done(ClusterCommand::ReportSilent(silent));
        cluster.done(elsewhere(3));

        let mut cluster = Cluster::formed(3, 4);
        let before = cluster.machine.table().all_on(NodeId(3)).into_iter().collect();
        for _ in 0..2 {
            cluster.done(replace(3, false));
            let table = cluster.machine.table();
            assert_eq!(table.lost, before);
            assert!(!table.takes_replicas(NodeId(3)), "nobody is there");
        }
        cluster.done(change(3, NodeChange::Join));
        assert!(!cluster.machine.table().takes_replicas(NodeId(3)), "nobody is there yet");
        cluster.done(elsewhere(3));
        assert!(cluster.machine.table().takes_replicas(NodeId(3)));
    }

    #[test]
    fn data_is_given_up_only_if_that_is_said() {
        let mut cluster = Cluster::formed(5, 5);
        assert!(refused(&mut cluster, replace(9, true)).contains("no node 9"));
        cluster.done(replace(1, false));
        let text = refused(&mut cluster, replace(2, false));
        assert!(text.contains("accept_data_loss") && text.contains("shard"), "{text}");
        let text = refused(&mut cluster, register_new(2, 0));
        assert!(text.contains("--accept-data-loss"), "{text}");
        cluster.done(replace(2, true));
        let text = refused(&mut cluster, replace(3, true));
        assert!(text.contains("the controller would lose its majority"), "{text}");
    }
}
