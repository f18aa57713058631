//! Keeps clients from a shard between its empty restart and the return of its keys.
//!
//! `shard recover` writes back only absent keys, so one early push would cost a queue its old jobs, and an early read
//! would miss a key that survived. The group of a closed shard runs as usual, and takes the controller's commands and
//! the recovered keys. A client's own node refuses its requests. A node with an older routing table does not, so the
//! shard's nodes refuse its frames.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::ClusterMachine;
use crate::cluster::follow_config::FollowPhase;
use crate::cluster::table::{
    OnMajorityLoss, Replacing, ReplicaPlacement, RoutingTable, ShardPlacement,
};
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::{Error, Generation, GroupId, NodeId, RoutingEpoch, ShardId, SlotSet};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClosedShard {
    /// The first epoch that shows the shard closed.
    pub since: RoutingEpoch,
    /// The replicas of the last generation that served clients. Any other that is set aside is outdated or partly filled.
    pub replicas: Vec<ReplicaPlacement>,
}

/// Encoded by postcard: append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RecoveryStep {
    /// Restarts a waiting shard empty, and closes it. From level 6 on it also empties a closed one.
    Begin,
    /// The keys are back, so the shard opens.
    End,
}

impl ClusterMachine {
    pub(super) fn step_recovery(&mut self, shard: ShardId, of: Generation, step: RecoveryStep) {
        let table = &mut self.state.table;
        let placement = table.shards.get(&shard).filter(|placement| placement.generation == of);
        match (step, placement.map(|placement| placement.waits)) {
            (RecoveryStep::Begin, Some(true)) => self.restart_closed(shard),
            (RecoveryStep::Begin, Some(false)) if table.empties_for_recovery(shard) => {
                self.restart_empty(shard);
            }
            (RecoveryStep::End, Some(false)) if table.closed.contains_key(&shard) => {
                table.closed.remove(&shard);
                // A second recovery would bring back the keys that clients have deleted since (INV-4).
                table.name_lost_generation(shard, Vec::new());
            }
            // A repeat, or the shard has lost its majority again.
            _ => {}
        }
    }

    /// Closes the shard even if all its replicas count as lost. They may still have the keys, as after a fatal entry or a
    /// power loss in `wal-async`, or a backup has them.
    pub(super) fn restart_closed(&mut self, shard: ShardId) {
        self.state.table.close(shard);
        self.restart_empty(shard);
    }

    /// Ends the first command of a forced controller, which has given up the nodes in `gone`.
    pub(super) fn settle_closed_shards(&mut self, gone: &BTreeSet<NodeId>) {
        let table = &mut self.state.table;
        if !table.level.has_closing_at_loss() {
            return table.open_without_survivors(gone);
        }
        // See `cluster::slot_owners`.
        let waiting = table.shards.iter().filter(|(_, placement)| placement.waits);
        for shard in Vec::from_iter(waiting.map(|(shard, _)| *shard)) {
            self.restart_closed(shard);
        }
    }
}

impl RoutingTable {
    /// Whether a shard that restarts empty is closed for its recovery. A follower cluster gets the keys from its source.
    pub fn closes_lost_shards(&self) -> bool {
        self.level.has_closed_shards()
            && self.formed.on_majority_loss == OnMajorityLoss::Wait
            && !self.has_source()
    }

    /// Whether the cluster is a follower, and no promotion has begun.
    pub fn has_source(&self) -> bool {
        matches!(self.follow.phase, FollowPhase::Following | FollowPhase::Stopped)
    }

    /// Whether `RecoveryStep::Begin` empties this closed shard.
    pub fn empties_for_recovery(&self, shard: ShardId) -> bool {
        self.level.has_closing_at_loss()
            && self.closed.contains_key(&shard)
            && !is_disabled(Safeguard::RecoveryBeginsEmpty)
    }

    /// Whether the shard gives no quota away, because its lost keys will need it.
    pub fn keeps_quota(&self, shard: ShardId) -> bool {
        match self.level.has_closing_at_loss() && !is_disabled(Safeguard::ClosedShardKeepsQuota) {
            true => self.awaits_recovery(shard),
            false => self.shards.get(&shard).is_some_and(|of| of.waits),
        }
    }

    /// The replicas from which the shard may get its lost keys. `None` if the table does not know them.
    pub fn recovery_sources(&self, shard: ShardId) -> Option<&[ReplicaPlacement]> {
        let closed = self.closed.get(&shard).map(|closed| &closed.replicas);
        closed.or(self.lost_generations.get(&shard)).map(Vec::as_slice)
    }

    /// Precedes every empty restart. The generation of a closed shard has served no client, so it is not named.
    pub(super) fn before_restart(&mut self, shard: ShardId) {
        if !self.closed.contains_key(&shard) {
            self.name_lost_generation(shard, self.fullest_replicas(&self.shards[&shard]));
        }
    }

    pub(super) fn name_lost_generation(&mut self, shard: ShardId, replicas: Vec<ReplicaPlacement>) {
        if self.level.has_closing_at_loss() && !is_disabled(Safeguard::LostGenerationNamed) {
            self.lost_generations.insert(shard, replicas);
        }
    }

    /// Precedes the empty restart of a shard whose replicas an operator has given up.
    pub(super) fn close_if_recoverable(&mut self, shard: ShardId) {
        let has_survivor = self.shards[&shard].all().any(|it| !self.lost.contains(&it.replica));
        if has_survivor || self.level.has_closing_at_loss() {
            self.close(shard);
        }
    }

    fn close(&mut self, shard: ShardId) {
        if self.closes_lost_shards() && !is_disabled(Safeguard::LostShardCloses) {
            self.close_if_it_has_slots(shard);
        }
    }

    pub(in crate::cluster) fn close_if_it_has_slots(&mut self, shard: ShardId) {
        if self.slots.contains(&shard) {
            // The epoch that `apply` gives to the changed table.
            let since = RoutingEpoch(self.epoch.0 + 1);
            let replicas = self.fullest_replicas(&self.shards[&shard]);
            self.closed.entry(shard).or_insert(ClosedShard { since, replicas });
        }
    }

    /// A joining replica may have only a part of the keys, so it is the last resort. A replica that was lost earlier is left
    /// out below level 6, and else comes last: it may be the only one that can be read.
    fn fullest_replicas(&self, placement: &ShardPlacement) -> Vec<ReplicaPlacement> {
        let healing = placement.replacing.as_ref().filter(|replacing| !replacing.moves);
        let leaving = healing.map_or(&[][..], Replacing::leaving);
        let is_lost = |placed: &ReplicaPlacement| self.lost.contains(&placed.replica);
        let mut replicas = placement.replicas.clone();
        replicas.retain(|placed| !(is_lost(placed) && leaving.contains(&placed.replica)));
        if replicas.iter().all(is_lost) {
            replicas.extend(placement.replacing.iter().flat_map(Replacing::joining));
        }
        if self.level.has_closing_at_loss() {
            let others = Vec::from_iter(placement.all().filter(|it| !replicas.contains(it)));
            replicas.extend(others);
        }
        replicas
    }

    /// Opens the shards that a forced controller has just closed for a replica on a node that it gave up later.
    fn open_without_survivors(&mut self, gone: &BTreeSet<NodeId>) {
        let epoch = self.epoch;
        let survives = |placed: &ReplicaPlacement| !gone.contains(&placed.node);
        self.closed.retain(|_, of| of.since <= epoch || of.replicas.iter().any(survives));
    }

    /// Whether the shard serves no client until an operator runs `shard recover`. No slot moves from it or to it.
    pub fn awaits_recovery(&self, shard: ShardId) -> bool {
        self.closed.contains_key(&shard) || self.shards.get(&shard).is_some_and(|of| of.waits)
    }

    pub(super) fn has_shard_to_recover(&self) -> bool {
        self.shards.keys().any(|shard| self.awaits_recovery(*shard))
    }

    /// Refuses a closed shard.
    ///
    /// # Errors
    /// `ShardClosed`.
    pub fn check_open(&self, shard: ShardId) -> Result<(), Error> {
        if self.closed.contains_key(&shard) {
            Err(Error::closed(GroupId::of_shard(shard)))
        } else {
            Ok(())
        }
    }

    /// Refuses a frame for a closed shard if its sender, whose table has `epoch`, does not know of that.
    ///
    /// # Errors
    /// `ShardClosed`.
    pub fn check_sender(&self, group: GroupId, epoch: RoutingEpoch) -> Result<(), Error> {
        let is_unaware = self.closed_since(group).is_some_and(|since| epoch < since);
        if is_unaware { Err(Error::closed(group)) } else { Ok(()) }
    }

    /// The first epoch that shows the group closed; `None` if it is open.
    pub fn closed_since(&self, group: GroupId) -> Option<RoutingEpoch> {
        Some(self.closed.get(&group.shard()?)?.since)
    }

    /// Refuses slots of a closed shard.
    ///
    /// # Errors
    /// `ShardClosed`.
    pub fn check_slots_open(&self, slots: &SlotSet) -> Result<(), Error> {
        let owner = self.closed.keys().find(|shard| self.owned_by(**shard).intersects(slots));
        owner.map_or(Ok(()), |shard| self.check_open(*shard))
    }

    /// Refuses what needs the keys of all shards, while one is closed.
    ///
    /// # Errors
    /// `ShardClosed`.
    pub fn check_all_open(&self) -> Result<(), Error> {
        self.closed.keys().next().map_or(Ok(()), |shard| self.check_open(*shard))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::moves::change;
    use super::super::tests::{Cluster, placed_on, report};
    use super::super::{ChangeShards, ClusterCommand, NodeChange, Order, Recover, ReportQuota};
    use super::*;
    use crate::cluster::table_record;
    use crate::testing::mutant::disable;
    use crate::types::Level;

    fn formed(on_loss: OnMajorityLoss, level: Level) -> Cluster {
        let mut cluster = Cluster::formed_for(3, 2, on_loss);
        cluster.machine.state.table.level = level;
        cluster.machine.state.table.shards.values_mut().for_each(|of| of.level = level);
        cluster
    }

    fn lose(cluster: &mut Cluster, nodes: &[u64]) {
        let table = cluster.machine.table();
        let replicas = nodes.iter().flat_map(|node| placed_on(&table, *node));
        cluster.done(report(1, 1, &Vec::from_iter(replicas)));
    }

    fn step(cluster: &mut Cluster, generation: u32, step: RecoveryStep) {
        let order = Order::Recovery(ShardId(0), Generation(generation), step);
        cluster.done(order.command(&cluster.machine.table()));
    }

    fn closed(cluster: &Cluster) -> Vec<u16> {
        cluster.machine.table().closed.keys().map(|shard| shard.0).collect()
    }

    #[test]
    fn a_recovery_opens_only_the_generation_that_it_filled() {
        let mut cluster = formed(OnMajorityLoss::Wait, Level::FIVE);
        lose(&mut cluster, &[1, 2]);
        for _ in 0..2 {
            step(&mut cluster, 1, RecoveryStep::Begin);
            assert_eq!(cluster.machine.table().shards[&ShardId(0)].generation, Generation(2));
            assert_eq!(closed(&cluster), [0]);
        }
        let table = RoutingTable::clone(&cluster.machine.table());
        let encoded = table_record::encode(&table, Some(&table));
        let first = table.closed.clone();
        assert_eq!(table_record::decode(&encoded, "table", |table| Some(table)), Ok(table));
        lose(&mut cluster, &[1, 2]);
        step(&mut cluster, 2, RecoveryStep::End);
        step(&mut cluster, 2, RecoveryStep::Begin);
        step(&mut cluster, 2, RecoveryStep::End);
        assert_eq!(cluster.machine.table().closed, first, "it still names the full replicas");
        step(&mut cluster, 3, RecoveryStep::End);
        assert_eq!(closed(&cluster), [0; 0]);
    }

    #[test]
    fn a_recovery_closes_a_shard_whose_replicas_have_all_stopped_but_not_that_of_a_follower() {
        for (phase, expected) in [(FollowPhase::None, &[0, 1][..]), (FollowPhase::Stopped, &[])] {
            for level in [Level::FIVE, Level::SIX] {
                let mut cluster = formed(OnMajorityLoss::Wait, level);
                cluster.machine.state.table.follow.phase = phase;
                lose(&mut cluster, &[1, 2, 3]);
                (0..2).for_each(|shard| {
                    let begin = Order::Recovery(ShardId(shard), Generation(1), RecoveryStep::Begin);
                    cluster.done(begin.command(&cluster.machine.table()));
                });
                assert_eq!(closed(&cluster), expected, "{phase:?} at {level}");
            }
        }
    }

    #[test]
    fn the_successor_of_a_lost_replica_is_the_last_resort() {
        for (lost, has_successor) in [(&[2][..], false), (&[2, 3], true)] {
            let mut cluster = formed(OnMajorityLoss::Wait, Level::FIVE);
            lose(&mut cluster, &[1]);
            let mut table = RoutingTable::clone(&cluster.machine.table());
            let replicas = Vec::from_iter(lost.iter().flat_map(|node| placed_on(&table, *node)));
            table.lost.extend(replicas);
            table.close(ShardId(0));
            let successor = table.shards[&ShardId(0)].replacing.as_ref().unwrap().joins;
            let listed = table.closed[&ShardId(0)].replicas.iter().find(|it| it.node == NodeId(1));
            assert_eq!(listed, has_successor.then_some(&successor));
        }
    }

    #[test]
    fn a_forced_controller_closes_a_shard_whose_nodes_are_all_gone_from_level_six() {
        for (level, expected) in [(Level::FIVE, &[][..]), (Level::SIX, &[0, 1])] {
            let table = formed(OnMajorityLoss::Wait, level).machine.table();
            let table = RoutingTable { level, ..table.recovered(NodeId(1), 0) };
            let recover = Recover { table, seed: 1, gone: [1, 2, 3].map(NodeId).into() };
            let mut forced = Cluster::default();
            forced.done(ClusterCommand::Recover(Box::new(recover)));
            assert_eq!(closed(&forced), expected, "{level}");
        }
    }

    /// `rule` holds, and fails without the safeguard.
    fn needs(safeguard: Safeguard, rule: impl Fn(Cluster) -> bool) {
        assert!(rule(formed(OnMajorityLoss::Wait, Level::SIX)));
        let _mutant = disable(safeguard);
        assert!(!rule(formed(OnMajorityLoss::Wait, Level::SIX)), "{safeguard:?}");
    }

    #[test]
    fn a_shard_closes_at_its_loss() {
        for nodes in [&[1, 2][..], &[1, 2, 3]] {
            needs(Safeguard::LostShardCloses, |mut cluster| {
                lose(&mut cluster, nodes);
                let table = cluster.machine.table();
                assert!(table.shards.values().all(|of| !of.waits && of.generation.0 == 2));
                closed(&cluster) == [0, 1]
            });
        }
    }

    #[test]
    fn a_recovery_empties_a_closed_shard_once_and_never_an_open_one() {
        needs(Safeguard::RecoveryBeginsEmpty, |mut cluster| {
            lose(&mut cluster, &[1, 2]);
            let first = cluster.machine.table().closed.clone();
            (0..2).for_each(|_| step(&mut cluster, 2, RecoveryStep::Begin));
            assert_eq!(cluster.machine.table().closed, first);
            step(&mut cluster, 3, RecoveryStep::End);
            step(&mut cluster, 3, RecoveryStep::Begin);
            cluster.machine.table().shards[&ShardId(0)].generation == Generation(3)
        });
    }

    #[test]
    fn after_two_losses_a_shard_that_opens_empty_names_the_replicas_that_served() {
        needs(Safeguard::LostGenerationNamed, |mut cluster| {
            let served = cluster.machine.table().shards[&ShardId(1)].replicas.clone();
            (0..2).for_each(|_| lose(&mut cluster, &[1, 2]));
            cluster.done(ClusterCommand::RestartShard(ShardId(1)));
            step(&mut cluster, 3, RecoveryStep::End);
            let table = RoutingTable::clone(&cluster.machine.table());
            let sources = [0, 1].map(|shard| table.recovery_sources(ShardId(shard)));
            let is_named = sources == [Some(&[][..]), Some(&served[..])];
            let encoded = table_record::encode(&table, Some(&table));
            assert_eq!(table_record::decode(&encoded, "table", |table| Some(table)), Ok(table));
            is_named
        });
    }

    #[test]
    fn an_open_shard_gets_no_quota_of_a_closed_one() {
        needs(Safeguard::ClosedShardKeepsQuota, |mut cluster| {
            lose(&mut cluster, &[1, 2]);
            step(&mut cluster, 2, RecoveryStep::End);
            let bytes_max = cluster.machine.table().shards[&ShardId(1)].quota.bytes_max;
            for (shard, wants, spare) in [(1, false, bytes_max / 2), (0, true, 0)] {
                let (shard, generation) = (ShardId(shard), Generation(2));
                let report = ReportQuota { shard, generation, bytes_max, wants, spare };
                cluster.done(ClusterCommand::ReportQuota(report));
            }
            cluster.machine.table().shards[&ShardId(1)].quota.bytes_max == bytes_max
        });
    }

    #[test]
    fn no_slot_leaves_a_closed_shard_until_an_operator_gives_up_its_keys() {
        let mut cluster = formed(OnMajorityLoss::Wait, Level::MAX);
        cluster.done(ClusterCommand::ChangeShards(ChangeShards::Remove(ShardId(0))));
        lose(&mut cluster, &[1, 2]);
        cluster.done(ClusterCommand::RestartShard(ShardId(1)));
        assert_eq!(cluster.machine.table().next_slots(ShardId(0)), None);
        cluster.done(ClusterCommand::RestartShard(ShardId(0)));
        let table = cluster.machine.table();
        assert_eq!(table.shards[&ShardId(0)].generation, Generation(2), "it opens as it is");
        assert!(table.closed.is_empty() && table.next_slots(ShardId(0)).is_some());
    }

    #[test]
    fn lost_disks_close_a_shard_only_if_it_waits_for_keys_that_survived() {
        use OnMajorityLoss::{Empty, Wait};
        for (on_loss, level, expected) in
            [(Wait, Level::MAX, &[0, 1][..]), (Wait, Level::FOUR, &[]), (Empty, Level::MAX, &[])]
        {
            let table = formed(on_loss, level).machine.table();
            let table = RoutingTable { level, ..table.recovered(NodeId(1), 0) };
            let recover = Recover { table, seed: 1, gone: [2, 3].map(NodeId).into() };
            let mut forced = Cluster::default();
            forced.done(ClusterCommand::Recover(Box::new(recover)));
            assert_eq!(closed(&forced), expected, "{on_loss:?} at {level}");
        }
        for (lost, expected) in [(&[2, 3][..], &[0, 1][..]), (&[1, 2], &[])] {
            let mut cluster = formed(Wait, Level::FIVE);
            lose(&mut cluster, lost);
            cluster.done(change(3, NodeChange::Replace { store_id: 33, accept_data_loss: true }));
            assert_eq!(closed(&cluster), expected, "without {lost:?} and 3");
        }
    }
}
