//! Forcing a new controller after the old one has permanently lost its majority. It starts on one node, from the newest
//! surviving routing table.
//!
//! The lost controller may have made decisions that no survivor has seen. Their numbers must not be reused, so replica
//! ids, epochs and generations continue far above them. A node that still follows the old controller therefore accepts
//! the new table as soon as it sees it.

use std::collections::{BTreeMap, BTreeSet};

use super::{ClusterMachine, ClusterReply, ClusterState, FormationSettings, NODE_ID_MAX};
use crate::cluster::placement::{Sites, best_node};
use crate::cluster::table::{ReplicaPlacement, RoutingTable};
use crate::types::{MigrationId, NodeId, ReplicaId, RoutingEpoch};

/// Epochs and replica ids start at n * 2^48 for the n-th forced controller, far above those of any earlier one.
const LINEAGE_BITS: u32 = 48;
/// Each attempt starts at a random multiple of 2^24, so that two controllers forced at once by mistake do not assign
/// the same numbers.
const ATTEMPT_BITS: u32 = 24;
const _: () = assert!(NODE_ID_MAX < 1 << LINEAGE_BITS);
/// Generations that the lost controller may have started unseen by any survivor. Kept small: fencing tokens grow by
/// 2^50 with each, and are exact in JSON only up to 2^53.
const GENERATIONS_UNSEEN_MAX: u32 = 3;
/// Shards that the lost controller may have created unseen.
const SHARDS_UNSEEN_MAX: u16 = 1024;
/// Replicas that the new controller is to have.
const REPLICAS: usize = 3;

/// How many times a new controller had been forced when this id was assigned.
pub fn lineage_of(replica: ReplicaId) -> u64 {
    replica.0 >> LINEAGE_BITS
}

/// First command of a forced new controller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recover {
    /// The newest surviving table, as `RoutingTable::recovered` returned it.
    pub table: RoutingTable,
    /// Source of the hash seeds of groups that restart empty.
    pub seed: u64,
    /// Nodes whose data directories are gone for good. Shards without a majority on the others start again empty.
    pub gone: BTreeSet<NodeId>,
}

impl ClusterMachine {
    /// Applies only to a state machine that has not formed. A repeat changes nothing.
    pub(super) fn recover(&mut self, recover: Recover) -> Option<ClusterReply> {
        let Recover { mut table, seed, gone } = recover;
        let known = self.state.table.cluster_id;
        if known != 0 {
            let other = known != table.cluster_id || self.state.table.epoch < table.epoch;
            return other.then_some(ClusterReply::OtherCluster { cluster_id: known });
        }
        if table.cluster_id == 0 || !table.is_consistent() || !table.has_valid_placement() {
            let problem = "table: it is of no cluster".to_owned();
            return Some(ClusterReply::Invalid { problem });
        }
        if table.level.has_version_epoch_skips() {
            table.skip_unseen_version_epochs();
        }
        let generations = table.shards.values().map(|placement| placement.generation.0);
        let last_shard = table.shards.keys().last().map_or(0, |shard| shard.0);
        self.state = ClusterState {
            applied: self.state.applied,
            next_replica: table.highest_replica().0 + 1,
            next_shard: last_shard.saturating_add(SHARDS_UNSEEN_MAX),
            generations_from: generations.max().unwrap_or(0) + GENERATIONS_UNSEEN_MAX,
            // Each node reports its own incarnation when it registers.
            incarnations: table.nodes.keys().map(|node| (*node, 0)).collect(),
            settings: FormationSettings { founders: Vec::new(), seed },
            unix_ms: self.state.unix_ms,
            table,
            ..ClusterState::default()
        };
        // In one command: otherwise a shard would start to replace replicas between the losses.
        let known = |node: &NodeId| Some((*node, self.state.table.nodes.get(node)?.store_id));
        let stores: Vec<(NodeId, u128)> = gone.iter().filter_map(known).collect();
        for (node, store_id) in stores {
            self.retire_store(node, store_id);
        }
        self.settle_closed_shards(&gone);
        None
    }
}

impl RoutingTable {
    /// How many times a new controller has been forced in this cluster.
    pub fn lineage(&self) -> u64 {
        self.epoch.0 >> LINEAGE_BITS
    }

    /// Whether the table of an earlier `epoch` surely has the same libraries. That of another controller may not.
    pub fn had_libraries_at(&self, epoch: RoutingEpoch) -> bool {
        self.libraries.epoch <= epoch && epoch.0 >> ATTEMPT_BITS == self.epoch.0 >> ATTEMPT_BITS
    }

    /// The highest replica id that the table names.
    pub fn highest_replica(&self) -> ReplicaId {
        let groups = self.shards.values().flat_map(|placement| placement.all());
        let placed = groups.chain(self.controller_group().all()).map(|placed| placed.replica);
        let named = self.lost.iter().chain(&self.moved).copied();
        placed.chain(named).max().unwrap_or(ReplicaId(0))
    }

    /// INV-7: each unseen generation took an epoch, and an unseen migration may have carried it to any shard. The
    /// generation does not bound the epoch, because restores and migrations raise only the epoch.
    fn skip_unseen_version_epochs(&mut self) {
        let seen = self.shards.values().map(|placement| placement.version_epoch).max().unwrap_or(0);
        for placement in self.shards.values_mut() {
            placement.version_epoch = seen.saturating_add(GENERATIONS_UNSEEN_MAX);
        }
    }

    /// Every group has replicas, each on a node of its own.
    fn has_valid_placement(&self) -> bool {
        let is_well = |placed: &[ReplicaPlacement]| {
            let nodes: BTreeSet<NodeId> = placed.iter().map(|replica| replica.node).collect();
            !placed.is_empty() && nodes.len() == placed.len()
        };
        is_well(&self.controller) && self.shards.values().all(|shard| is_well(&shard.replicas))
    }

    /// The table with which a new controller starts on `node`, as its first replica. With enough nodes the controller
    /// gets two more replicas that are marked lost, so that the usual replacement fills them. `attempt` is random.
    pub fn recovered(&self, node: NodeId, attempt: u64) -> RoutingTable {
        let attempt = (attempt % (1 << (LINEAGE_BITS - ATTEMPT_BITS))) << ATTEMPT_BITS;
        let first = ((self.lineage() + 1) << LINEAGE_BITS) + attempt;
        let (all, likely) = (self.all_sites(), self.sites());
        let mut nodes = vec![node];
        while all.len() >= REPLICAS && nodes.len() < REPLICAS {
            let next = |sites: &Sites| best_node(sites, &BTreeMap::new(), &nodes, None);
            let Some(next) = next(&likely).or_else(|| next(&all)) else { break };
            nodes.push(next);
        }
        let places = (first..).map(ReplicaId).zip(nodes);
        let controller: Vec<ReplicaPlacement> =
            places.map(|(replica, node)| ReplicaPlacement { replica, node }).collect();
        let before: BTreeSet<ReplicaId> =
            self.controller_group().all().map(|placed| placed.replica).collect();
        let lost = self.lost.difference(&before).copied();
        let mut migrations = self.migrations.clone();
        migrations.values_mut().for_each(|migration| migration.doubtful = true);
        RoutingTable {
            epoch: RoutingEpoch(first),
            // Migrations that the lost controller started unseen have lower ids.
            last_migration: MigrationId(first),
            migrations,
            lost: lost.chain(controller.iter().skip(1).map(|placed| placed.replica)).collect(),
            controller,
            controller_replacing: None,
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Cluster, register, register_new};
    use super::super::{ChangeShards, ClusterCommand, EndReplacement};
    use super::*;
    use crate::cluster::table::ShardPlacement;
    use crate::types::Level;
    use crate::types::{Generation, GroupId};

    fn recover(table: &RoutingTable, node: u64, gone: &[u64]) -> Cluster {
        let table = table.recovered(NodeId(node), u64::MAX);
        let gone = gone.iter().copied().map(NodeId).collect();
        let mut cluster = Cluster::default();
        let command = ClusterCommand::Recover(Box::new(Recover { table, seed: 9, gone }));
        cluster.done(command.clone());
        let begun = cluster.machine.table();
        cluster.done(command);
        assert_eq!(cluster.machine.table(), begun, "said again");
        cluster
    }

    /// The disks of nodes 2 and 3 are gone, and with them two of the controller's replicas.
    #[test]
    fn it_gets_its_replicas_back_and_nothing_old_can_be_taken_for_new() {
        let old = Cluster::formed(3, 4).machine.table();
        let mut cluster = recover(&old, 1, &[2, 3]);
        let table = cluster.machine.table();
        assert!(table.epoch > RoutingEpoch(1 << 48) && table.lineage() == 1);
        assert_eq!(table.slots, old.slots);
        assert!(table.controller.iter().all(|placed| placed.replica.0 >= 1 << 48));
        // A shard without a majority begins anew, in a generation that nobody can have seen.
        assert!(table.shards.values().all(|shard| shard.generation == Generation(5)));
        assert!(table.controller_replacing.is_none(), "nobody is there yet");

        cluster.done(register(1, 1));
        for node in [2, 3] {
            cluster.done(register_new(node, 0));
            let table = cluster.machine.table();
            let replacing = table.controller_replacing.as_ref().expect("a place is empty");
            let (group, joins) = (GroupId::CONTROLLER, replacing.joins.replica);
            let end = EndReplacement { group, joins, joined: true };
            cluster.done(ClusterCommand::EndReplacement(end));
        }
        let table = cluster.machine.table();
        assert!(table.controller_replacing.is_none());
        assert!(table.controller.iter().all(|placed| !table.lost.contains(&placed.replica)));
        assert!(table.shards.values().all(|shard| shard.generation == Generation(5)));
    }

    /// INV-7. After a restore into epoch 7, the lost controller may have begun the epochs 8 to 10.
    #[test]
    fn from_level_two_a_new_generation_skips_the_version_epochs_of_unseen_ones() {
        for (level, restored, begun) in
            [(Level::TWO, 7, 11), (Level::TWO, 0, 4), (Level::ONE, 7, 8)]
        {
            let mut old = Cluster::formed(3, 2);
            old.done(ClusterCommand::RaiseVersions(restored));
            let survived = RoutingTable { level, ..RoutingTable::clone(&old.machine.table()) };
            for shard in recover(&survived, 1, &[2, 3]).machine.table().shards.values() {
                assert_eq!(shard.genesis.version_epoch, begun, "{level:?}, {restored}");
            }
        }
    }

    #[test]
    fn a_shard_that_was_added_after_one_loss_gets_its_alarm_at_the_next() {
        let mut cluster = recover(&Cluster::formed(3, 1).machine.table(), 1, &[]);
        cluster.done(ClusterCommand::ChangeShards(ChangeShards::Add { shards: 2 }));
        let table = recover(&cluster.machine.table(), 1, &[2, 3]).machine.table();
        let shards = Vec::from_iter(table.alarms.active().iter().map(|alarm| alarm.shard.0));
        assert_eq!(shards, [0, SHARDS_UNSEEN_MAX]);
    }

    #[test]
    fn shards_with_a_majority_go_on() {
        let old = Cluster::formed(5, 5).machine.table();
        let table = recover(&old, 5, &[1]).machine.table();
        let kept = |shard: &ShardPlacement| shard.generation == Generation(1);
        assert!(table.shards.values().all(kept));
        assert!(table.shards.values().filter(|shard| shard.replacing.is_some()).count() > 0);
    }

    #[test]
    fn a_cluster_of_two_begins_with_one_replica_and_a_second_time_goes_higher() {
        let old = Cluster::formed(2, 1).machine.table();
        let once = recover(&old, 2, &[]).machine.table();
        assert_eq!(once.controller.len(), 1);
        let twice = recover(&once, 1, &[]).machine.table();
        assert!(twice.lineage() == 2 && twice.controller[0].replica > once.highest_replica());
        let other = old.recovered(NodeId(1), 7).controller[0].replica;
        assert!(other.0.abs_diff(once.controller[0].replica.0) >= 1 << 24, "begun by mistake");
    }

    #[test]
    fn a_table_that_would_stop_the_machine_is_refused() {
        let table = Cluster::formed(3, 1).machine.table().recovered(NodeId(1), 0);
        let mut none = table.clone();
        none.shards.values_mut().for_each(|shard| shard.replicas.clear());
        let mut twice = table;
        twice.controller[1].node = NodeId(1);
        for table in [RoutingTable::default(), none, twice] {
            let recover = Recover { table, seed: 1, gone: BTreeSet::new() };
            let reply = Cluster::default().apply(ClusterCommand::Recover(Box::new(recover)));
            assert!(matches!(reply, ClusterReply::Invalid { .. }), "{reply:?}");
        }
    }
}
