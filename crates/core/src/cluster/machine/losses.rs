//! How the controller handles replicas whose logs are gone.
//!
//! The nodes of a new shard can fail before it has slots, which leaves no leader to report them. So the controller does
//! that after `cluster.replace_after`, and restarts the shard on other nodes. No migration starts meanwhile.

use std::collections::BTreeSet;

use super::replacements::Majority;
use super::{ClusterMachine, ClusterReply};
use crate::cluster::placement::best_node;
use crate::cluster::table::{Genesis, OnMajorityLoss, ShardPlacement};
use crate::testing::probe::{Probe, reached};
use crate::types::limits::LOST_REPORTED_MAX;
use crate::types::{Generation, NodeId, ReplicaId, ShardId};

/// A node reports lost replicas: its own, whose logs it cannot find, or another node's, which showed its leader a log
/// shorter than it had acknowledged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReportLost {
    /// The reporting node. It must be registered.
    pub node: NodeId,
    /// The node's restart count. A late report from an earlier incarnation is refused; the next one reports again.
    pub incarnation: u64,
    /// At most `LOST_REPORTED_MAX`. Replica ids are never reused, so a report never becomes false. A replica that is
    /// already lost, or no longer placed, is ignored.
    pub replicas: Vec<ReplicaId>,
}

impl ClusterMachine {
    pub(super) fn report_lost(&mut self, report: &ReportLost) -> Option<ClusterReply> {
        if self.state.table.cluster_id == 0 {
            return Some(ClusterReply::NotFormed);
        }
        match self.state.incarnations.get(&report.node) {
            None => {
                let problem = format!("node: {} is not registered", report.node.0);
                return Some(ClusterReply::Invalid { problem });
            }
            Some(known) if *known > report.incarnation => {
                return Some(ClusterReply::Superseded { incarnation: *known });
            }
            Some(_) => {}
        }
        if let Err(problem) = self.check_lost(&report.replicas) {
            return Some(ClusterReply::Invalid { problem });
        }
        self.mark_lost(&report.replicas);
        None
    }

    /// Refuses an id that was never assigned: a future replica would be lost from the start.
    pub(super) fn check_lost(&self, replicas: &[ReplicaId]) -> Result<(), String> {
        if replicas.len() > LOST_REPORTED_MAX {
            let count = replicas.len();
            return Err(format!("replicas: {count} are more than {LOST_REPORTED_MAX}"));
        }
        match replicas.iter().find(|replica| replica.0 >= self.state.next_replica) {
            Some(unknown) => Err(format!("replicas: {} was never given to a replica", unknown.0)),
            None => Ok(()),
        }
    }

    /// Replicas that the table places on a node, whether they ever ran or not.
    pub(super) fn placed_on(&self, node: NodeId) -> Vec<ReplicaId> {
        let all = self.state.table.shards.values().flat_map(|placement| &placement.replicas);
        all.filter(|replica| replica.node == node).map(|replica| replica.replica).collect()
    }

    /// Marks these replicas as lost. A shard that keeps a majority continues without them. Any other shard restarts
    /// empty in a new generation (INV-7), which `wait` closes. Below level 6 it waits for an operator to restart it.
    pub(super) fn mark_lost(&mut self, replicas: &[ReplicaId]) {
        for shard in self.without_majority(replicas) {
            match self.state.table.formed.on_majority_loss {
                OnMajorityLoss::Empty => self.restart_empty(shard),
                OnMajorityLoss::Wait if self.state.table.level.has_closing_at_loss() => {
                    self.restart_closed(shard);
                }
                OnMajorityLoss::Wait => self.wait(shard),
            }
        }
    }

    /// Like `mark_lost`, for replicas that an operator gave up: no shard waits for a second decision to restart.
    pub(super) fn abandon_replicas(&mut self, replicas: &[ReplicaId]) {
        for shard in self.without_majority(replicas) {
            self.state.table.close_if_recoverable(shard);
            self.restart_empty(shard);
        }
    }

    /// An operator lets a shard serve without its keys. One that waits starts empty, and a closed one opens as it is.
    pub(super) fn restart_shard(&mut self, shard: ShardId) -> Option<ClusterReply> {
        let invalid = |what: &str| {
            Some(ClusterReply::Invalid { problem: format!("shard: {what} {}", shard.0) })
        };
        let closed = self.state.table.closed.remove(&shard);
        match self.state.table.shards.get(&shard) {
            None => return invalid("there is no shard"),
            Some(placement) if placement.waits => self.restart_empty(shard),
            Some(_) if closed.is_some() => {}
            Some(_) => return invalid("nobody has to decide about"),
        }
        if let Some(closed) = closed {
            self.state.table.name_lost_generation(shard, closed.replicas);
        }
        None
    }

    /// Marks these replicas as lost, and returns the shards that have no majority. A shard that already waits is
    /// returned only if it had one of these replicas.
    fn without_majority(&mut self, replicas: &[ReplicaId]) -> Vec<ShardId> {
        let gone: BTreeSet<ReplicaId> = replicas.iter().copied().collect();
        let table = &mut self.state.table;
        let controller = table.controller_group().all().map(|placed| placed.replica);
        let controller: Vec<ReplicaId> = controller.filter(|id| gone.contains(id)).collect();
        table.lost.extend(controller);
        let mut without_majority = Vec::new();
        for (shard, placement) in &table.shards {
            let here = placement.all().map(|replica| replica.replica);
            let here: Vec<ReplicaId> = here.filter(|replica| gone.contains(replica)).collect();
            table.lost.extend(&here);
            match placement.majority(&table.lost) {
                Majority::Held => reached(Probe::MinorityLost),
                Majority::Lost if !placement.waits || !here.is_empty() => {
                    without_majority.push(*shard);
                }
                Majority::Lost | Majority::Doubtful => {}
            }
        }
        without_majority
    }

    fn wait(&mut self, shard: ShardId) {
        self.abort_all_of(shard);
        let table = &mut self.state.table;
        let Some(placement) = table.shards.get_mut(&shard) else { return };
        placement.waits = true;
        let generation = placement.generation;
        table.alarms.majority_lost(shard, (generation, generation), self.state.unix_ms);
    }

    /// Restarts the shard empty, with new replica ids. Replicas of unreachable nodes are placed on other nodes.
    pub(super) fn restart_empty(&mut self, shard: ShardId) {
        reached(Probe::NewGeneration);
        self.abort_all_of(shard);
        self.state.table.before_restart(shard);
        let table = &self.state.table;
        let placement = &table.shards[&shard];
        let mut nodes: Vec<NodeId> = placement.replicas.iter().map(|placed| placed.node).collect();
        for at in 0..nodes.len() {
            if !table.is_reachable(nodes[at])
                && let Some(other) = best_node(&table.sites(), &table.held(), &nodes, None)
            {
                nodes[at] = other;
            }
        }
        let previous = match table.eviction == Default::default() {
            true => Vec::new(),
            false => placement.lost_limits(ReplicaId(self.state.next_replica)),
        };
        let before = placement.generation;
        let generation = Generation(before.0.max(self.state.generations_from) + 1);
        let (bytes_max, leaves) = (table.formed.bytes_max, placement.leaves);
        let quota = placement.quota.of_next_generation(bytes_max);
        // Level 1 estimates the epochs of a lost controller from the generation. From level 2, `recover` skips them.
        let version_epoch = placement.version_epoch.max(generation.0.saturating_sub(2)) + 1;
        let old: Vec<ReplicaId> = placement.all().map(|placed| placed.replica).collect();
        let replicas = nodes.into_iter().map(|node| self.state.replica_on(node)).collect();
        let hash_seed = self.state.hash_seed();
        let table = &mut self.state.table;
        let (slots, migrations_after) = (table.owned_by(shard), table.last_migration);
        let (level, eviction) = (table.level, table.first_eviction(slots.len()));
        let role = table.follow.first_role();
        let genesis =
            Genesis { slots, version_epoch, migrations_after, level, eviction, previous, role };
        table.lost.retain(|replica| !old.contains(replica));
        table.alarms.majority_lost(shard, (before, generation), self.state.unix_ms);
        let placement = ShardPlacement::new(generation, bytes_max, hash_seed, replicas);
        table
            .shards
            .insert(shard, ShardPlacement { leaves, quota, ..placement.with_genesis(genesis) });
    }
}

#[cfg(test)]
mod tests {
    use super::super::ClusterCommand;
    use super::super::tests::{Cluster, placed_on, report};
    use super::*;
    use crate::cluster::machine::NodeChange;
    use crate::cluster::machine::tests::moves::change;
    use crate::cluster::table::RoutingTable;

    /// Shards that wait, and the generations of all.
    fn state(table: &RoutingTable) -> (Vec<u16>, Vec<u32>) {
        let waits = table.shards.iter().filter(|(_, placement)| placement.waits);
        let generations = table.shards.values().map(|placement| placement.generation.0);
        (waits.map(|(shard, _)| shard.0).collect(), generations.collect())
    }

    #[test]
    fn below_level_six_a_shard_waits_until_an_operator_decides() {
        let mut cluster = Cluster::formed_for(3, 2, OnMajorityLoss::Wait);
        cluster.machine.state.table.level = crate::types::Level::FIVE;
        let restart = |shard| ClusterCommand::RestartShard(ShardId(shard));
        let refused = cluster.apply(restart(0));
        assert!(matches!(refused, ClusterReply::Invalid { .. }), "it has a majority: {refused:?}");
        let first = cluster.machine.table();
        // At once: else the first begins to be replaced.
        cluster.done(report(1, 1, &[1, 2].map(|node| placed_on(&first, node)).concat()));
        let table = cluster.machine.table();
        assert_eq!(state(&table), (vec![0, 1], vec![1, 1]));
        let before = |table: &RoutingTable| table.shards[&ShardId(1)].clone();
        let alarm = table.alarms.active()[0].to_string();
        assert!(alarm.contains("raftcache shard recover 0"), "{alarm}");
        // Said again, or of another shard, it changes nothing.
        cluster.done(report(1, 1, &placed_on(&first, 1)));
        cluster.done(restart(0));
        let table = cluster.machine.table();
        assert_eq!(state(&table), (vec![1], vec![2, 1]));
        assert_eq!(before(&table).replicas, before(&first).replicas, "who survives stays");
        assert!(
            table.alarms.active().iter().any(|alarm| alarm.to_string().contains("began empty"))
        );
        let refused = cluster.apply(restart(0));
        assert!(matches!(refused, ClusterReply::Invalid { .. }), "{refused:?}");
        // Whoever gives up a node's data says so of the shards there.
        let replace = NodeChange::Replace { store_id: 33, accept_data_loss: true };
        cluster.done(change(3, replace));
        assert_eq!(state(&cluster.machine.table()).0, [0; 0]);
    }
}
