//! Replacement of a lost replica by one with a new id, while its group has a majority. Moves (`moves`) use the same
//! steps.
//!
//! The controller records which replica joins and which leaves. The group's leader changes the voters step by step
//! (`cluster::membership`) and reports the end: Raft's membership is the truth, and the table follows it. Meanwhile the
//! group's log may hold the old voters, the new ones, or both, which matters if more replicas are lost (`majority`).

use std::collections::BTreeSet;

use super::{ClusterMachine, ClusterReply, SHARD_REPLICAS_MAX};
use crate::cluster::table::{Replacing, ReplicaPlacement, ShardPlacement};
use crate::types::{GroupId, ReplicaId, ShardId};

/// Voters that one report may name: both sets of them, one larger for a moment.
const VOTERS_REPORTED_MAX: usize = 2 * (SHARD_REPLICAS_MAX as usize + 1);

/// Before it starts a replacement, a leader asks whether it is still wanted: the leader's routing table may be stale.
/// Changes nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BeginReplacement {
    pub group: GroupId,
    /// The replica that is to join, which names the replacement.
    pub joins: ReplicaId,
}

/// A replacement has ended in its group's log. The leader may report this several times.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EndReplacement {
    pub group: GroupId,
    /// The replica that was to join, which names the replacement.
    pub joins: ReplicaId,
    /// True if the new replica votes and the old one has left; false if the replacement was rolled back.
    pub joined: bool,
}

/// The voters in a replica's log, reported while it is unclear whether its group has a majority.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReportVoters {
    pub shard: ShardId,
    /// The joining replica of the replacement that makes it unclear.
    pub joins: ReplicaId,
    /// The reporting replica.
    pub replica: ReplicaId,
    /// The voter sets of the newest configuration in its log; empty if the log is empty.
    pub voters: Vec<BTreeSet<ReplicaId>>,
}

/// Whether a group can still elect a leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Majority {
    /// Every configuration that the log may hold has a majority.
    Held,
    /// It depends on the configuration, which the replicas must report.
    Doubtful,
    /// No configuration that its log may hold has a majority any more.
    Lost,
}

pub(super) fn has_majority(voters: &BTreeSet<ReplicaId>, lost: &BTreeSet<ReplicaId>) -> bool {
    voters.difference(lost).count() > voters.len() / 2
}

impl ShardPlacement {
    /// Whether the group of this shard has a majority, if the logs of these replicas are gone.
    ///
    /// During a replacement the answer may depend on how far the group's log has got. The majority then counts as lost
    /// only once every surviving replica has reported its configuration, and none of these can elect a leader. A leader
    /// whose joint configuration is committed does not report: it needs no election, and may move to the new voters by
    /// itself.
    ///
    /// If the new replica has no log and the old voters have no majority, no other report is needed: the new replica
    /// votes only after it has caught up, and no entry that promotes it can be committed any more.
    pub fn majority(&self, lost: &BTreeSet<ReplicaId>) -> Majority {
        let old: BTreeSet<ReplicaId> = self.replicas.iter().map(|r| r.replica).collect();
        let Some(replacing) = &self.replacing else {
            return if has_majority(&old, lost) { Majority::Held } else { Majority::Lost };
        };
        let new: BTreeSet<ReplicaId> = self.group().afterwards().map(|r| r.replica).collect();
        match (has_majority(&old, lost), has_majority(&new, lost)) {
            (true, true) => return Majority::Held,
            (false, false) => return Majority::Lost,
            (true, false) | (false, true) => {}
        }
        let never_learned = replacing
            .joining()
            .iter()
            .any(|joins| replacing.found.get(&joins.replica).is_some_and(Vec::is_empty));
        if never_learned && !has_majority(&old, lost) {
            return Majority::Lost;
        }
        // The joint configuration commits only once a majority of the old voters has it. The leaving replica was
        // already lost, unless it moves; the surviving ones may report that they do not have it.
        let without = |replica: &ReplicaId| {
            let found = replacing.found.get(replica).filter(|_| !lost.contains(replica));
            found.is_some_and(|halves| {
                !halves.is_empty() && !halves.iter().any(|half| replacing.is_shown_by(half))
            })
        };
        let may_agree = |replica: &&ReplicaId| {
            (replacing.moves || **replica != replacing.leaves) && !without(replica)
        };
        let agreed = old.iter().filter(may_agree).count();
        if agreed <= old.len() / 2 && !has_majority(&old, lost) {
            return Majority::Lost;
        }
        let left = old.union(&new).filter(|replica| !lost.contains(replica));
        let cannot_elect = |replica: &ReplicaId| {
            let found = replacing.found.get(replica);
            found.is_some_and(|halves| {
                !halves.iter().all(|half| has_majority(half, lost)) || halves.is_empty()
            })
        };
        if left.into_iter().all(cannot_elect) { Majority::Lost } else { Majority::Doubtful }
    }
}

impl ClusterMachine {
    /// Begins to replace one lost replica of each shard that has a majority, on the node that lost it if that
    /// takes replicas.
    pub(super) fn heal(&mut self) {
        let table = &self.state.table;
        let unhealed = |placement: &ShardPlacement| {
            let stands = placement.replacing.is_none() && !placement.waits;
            let replicas = placement.replicas.iter().filter(|_| stands);
            let lost: Vec<ReplicaPlacement> =
                replicas.filter(|placed| table.lost.contains(&placed.replica)).copied().collect();
            // A replica whose node stays away does not block the others.
            let can_heal =
                |old: &&ReplicaPlacement| table.successor_node(placement, **old).is_some();
            lost.iter().find(can_heal).or(lost.first()).copied()
        };
        let lost: Vec<(ShardId, ReplicaPlacement)> =
            table.shards.iter().filter_map(|(id, shard)| Some((*id, unhealed(shard)?))).collect();
        for (shard, old) in lost {
            let table = &self.state.table;
            let node = table.successor_node(&table.shards[&shard], old).unwrap_or(old.node);
            let joins = self.state.replica_on(node);
            let placement = self.state.table.shards.get_mut(&shard).expect("it was found there");
            placement.replacing = Some(Replacing::new(joins, old.replica));
        }
    }

    /// `Invalid` if the replacement has ended or is being rolled back.
    pub(super) fn begin_replacement(&self, begin: &BeginReplacement) -> Option<ClusterReply> {
        let replacing = self.state.table.group(begin.group).and_then(|members| members.replacing);
        let stands = replacing
            .is_some_and(|now| now.joins.replica == begin.joins && !now.take_back)
            && !self.state.table.lost.contains(&begin.joins);
        let problem = || format!("joins: replica {} is not to join", begin.joins.0);
        (!stands).then(|| ClusterReply::Invalid { problem: problem() })
    }

    /// Changes nothing if the replacement has already ended.
    pub(super) fn end_replacement(&mut self, end: &EndReplacement) -> Option<ClusterReply> {
        let table = &mut self.state.table;
        let (placed, replacing, initialized) = match end.group.shard() {
            Some(shard) => {
                let placement = table.shards.get_mut(&shard)?;
                let ShardPlacement { replicas, replacing, initialized, .. } = placement;
                (replicas, replacing, Some(initialized))
            }
            None => (&mut table.controller, &mut table.controller_replacing, None),
        };
        let replacing = replacing.take_if(|now| now.joins.replica == end.joins)?;
        if replacing.resize.is_some() {
            self.end_resize(end, &replacing);
        } else if end.joined {
            let place = placed.iter_mut().find(|placed| placed.replica == replacing.leaves)?;
            let moved = place.node != replacing.joins.node;
            *place = replacing.joins;
            let is_controller = initialized.is_none();
            if let Some(initialized) = initialized {
                *initialized = true;
            }
            table.lost.remove(&replacing.leaves);
            // A shard's lost replica may hold the only copy of some keys, so its data stays; the controller has a
            // majority.
            if replacing.moves || is_controller {
                table.record_moved(replacing.leaves);
            }
            if moved && table.shards.values().all(|placement| placement.replacing.is_none()) {
                table.balance_leaders();
            }
        } else {
            // The new replica will never join; the leaving one gets another successor.
            table.lost.remove(&end.joins);
            table.record_moved(end.joins);
        }
        None
    }

    pub(super) fn report_voters(&mut self, report: ReportVoters) -> Option<ClusterReply> {
        let ReportVoters { shard, joins, replica, voters } = report;
        if voters.iter().map(BTreeSet::len).sum::<usize>() > VOTERS_REPORTED_MAX {
            let problem = format!("voters: more than {VOTERS_REPORTED_MAX}");
            return Some(ClusterReply::Invalid { problem });
        }
        let placement = self.state.table.shards.get_mut(&shard)?;
        let is_there = placement.all().any(|placed| placed.replica == replica);
        let replacing = placement.replacing.as_mut();
        let replacing = replacing.filter(|now| now.joins.replica == joins && is_there)?;
        replacing.found.insert(replica, voters);
        self.mark_lost(&[]);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::super::ClusterCommand;
    use super::super::tests::{Cluster, placed_on, register_lost};
    use super::*;
    use crate::cluster::table::RoutingTable;
    use crate::types::{Generation, NodeId};

    const SHARD: ShardId = ShardId(0);

    /// The shard of three, and its replica on that node.
    fn placed(table: &RoutingTable, node: u64) -> ReplicaId {
        let placement = &table.shards[&SHARD];
        placement.replicas.iter().find(|r| r.node == NodeId(node)).unwrap().replica
    }

    fn joins(cluster: &Cluster) -> ReplicaId {
        let table = cluster.machine.table();
        table.shards[&SHARD].replacing.as_ref().expect("a replacement").joins.replica
    }

    fn loses(cluster: &mut Cluster, node: u64, incarnation: u64) {
        let lost = placed_on(&cluster.machine.table(), node);
        cluster.done(register_lost(node, incarnation, &lost));
    }

    fn end(joins: ReplicaId, joined: bool) -> ClusterCommand {
        ClusterCommand::EndReplacement(EndReplacement {
            group: GroupId::of_shard(SHARD),
            joins,
            joined,
        })
    }

    fn says(cluster: &mut Cluster, replica: ReplicaId, voters: &[&[ReplicaId]]) {
        let voters = voters.iter().map(|half| half.iter().copied().collect()).collect();
        let report = ReportVoters { shard: SHARD, joins: joins(cluster), replica, voters };
        cluster.done(ClusterCommand::ReportVoters(report));
    }

    fn generation(cluster: &Cluster) -> Generation {
        cluster.machine.table().shards[&SHARD].generation
    }

    /// Three nodes in memory, started again one after the other.
    #[test]
    fn a_rolling_restart_ends_with_three_new_replicas_of_the_same_generation() {
        let mut cluster = Cluster::formed(3, 1);
        let first = cluster.machine.table();
        for node in 1..=3 {
            loses(&mut cluster, node, 2);
            let new = joins(&cluster);
            assert!(!placed_on(&first, node).contains(&new), "an id is never used twice");
            cluster.done(end(new, true));
            let table = cluster.machine.table();
            assert_eq!(placed(&table, node), new);
            assert!(table.lost.is_empty() && table.shards[&SHARD].replacing.is_none());
            // Said again, late.
            cluster.done(end(new, true));
            cluster.done(end(new, false));
            assert_eq!(cluster.machine.table(), table);
        }
        assert_eq!(generation(&cluster), Generation(1));
    }

    #[test]
    fn one_that_is_lost_while_it_joins_gets_another_id() {
        let mut cluster = Cluster::formed(3, 1);
        let old = placed(&cluster.machine.table(), 1);
        loses(&mut cluster, 1, 2);
        let first = joins(&cluster);
        cluster.done(register_lost(1, 3, &[old, first]));
        assert_eq!(joins(&cluster), first, "until the group's log is back to the old voters");
        assert!(cluster.machine.table().lost.contains(&first));
        cluster.done(end(first, false));
        assert_ne!(joins(&cluster), first);
        assert_eq!(placed(&cluster.machine.table(), 1), old);
        assert_eq!(generation(&cluster), Generation(1));
    }

    /// Three nodes in memory stop at once. Two come back, the third never does.
    #[test]
    fn two_that_come_back_empty_wait_for_no_third() {
        let mut cluster = Cluster::formed(3, 1);
        loses(&mut cluster, 1, 2);
        loses(&mut cluster, 2, 2);
        assert_eq!(generation(&cluster), Generation(1), "the first may vote again by now");
        let new = joins(&cluster);
        says(&mut cluster, new, &[]);
        assert_eq!(generation(&cluster), Generation(2));
    }

    /// Its node went for good as the new replica began to join: whoever is left knows that it never voted.
    #[test]
    fn nobody_waits_for_one_that_cannot_have_become_a_voter() {
        let mut cluster = Cluster::formed(3, 1);
        let table = cluster.machine.table();
        let old = [1, 2, 3].map(|node| placed(&table, node));
        loses(&mut cluster, 1, 2);
        let new = joins(&cluster);
        loses(&mut cluster, 2, 2);
        says(&mut cluster, old[2], &[&old, &[new, old[1], old[2]]]);
        assert_eq!(generation(&cluster), Generation(1), "it may have become one");
        says(&mut cluster, old[2], &[&old]);
        assert_eq!(generation(&cluster), Generation(2));
    }

    /// The second node restarts while the first one's replica joins. Whether data is lost depends on what the
    /// group's log says, not on the table.
    #[test]
    fn in_doubt_the_logs_say_whether_there_is_a_majority() {
        // How the last replica's log may stand, by the old and the new voters; and whether that is a loss.
        type Voters = fn([ReplicaId; 3], [ReplicaId; 3]) -> Vec<Vec<ReplicaId>>;
        let cases: [(Voters, bool); 3] = [
            (|old, _| vec![old.to_vec()], true),
            (|old, new| vec![old.to_vec(), new.to_vec()], true),
            (|_, new| vec![new.to_vec()], false),
        ];
        for (found, is_lost) in cases {
            let mut cluster = Cluster::formed(3, 1);
            let table = cluster.machine.table();
            let old = [1, 2, 3].map(|node| placed(&table, node));
            loses(&mut cluster, 1, 2);
            let new = [joins(&cluster), old[1], old[2]];
            loses(&mut cluster, 2, 2);
            assert_eq!(generation(&cluster), Generation(1), "in doubt");
            says(&mut cluster, new[0], &[&old]);
            assert_eq!(generation(&cluster), Generation(1), "one has not spoken");
            let voters = found(old, new);
            let voters: Vec<&[ReplicaId]> = voters.iter().map(Vec::as_slice).collect();
            says(&mut cluster, old[2], &voters);
            let expected = if is_lost { Generation(2) } else { Generation(1) };
            assert_eq!(generation(&cluster), expected, "{voters:?}");
            if !is_lost {
                // The leader of the new voters ends it, and the next one is replaced.
                cluster.done(end(new[0], true));
                let table = cluster.machine.table();
                let next = table.shards[&SHARD].replacing.as_ref().expect("the next one");
                assert_eq!((next.leaves, next.joins.node), (old[1], NodeId(2)));
            }
        }
    }
}
