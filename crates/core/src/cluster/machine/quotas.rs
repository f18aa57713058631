//! Quotas: how the shards on a node share its memory.
//!
//! All shards start with the same quota (`Formed::bytes_max`), and a node's budget is that much for each of its
//! replicas. A nearly full shard gets more if others can spare it. The controller sets the desired quota; the limit in
//! force is the one in the group's log, which its leader changes (`types::SetLimit`). A reduction frees memory only
//! once the leader has confirmed it, so the quotas on a node never exceed its budget, except while replicas move.
//! `cluster::quota_policy` has the leader's side (docs/adr/0020-quotas.md).

use std::collections::{BTreeMap, BTreeSet};

use super::{ClusterMachine, ClusterReply};
use crate::cluster::quota_policy::may_grow;
use crate::cluster::table::{RoutingTable, ShardPlacement};
use crate::types::{Generation, NodeId, ShardId};

/// Steps in the average quota.
pub const QUOTA_STEPS: u64 = 16;

/// The leader of a shard reports the limit in its log and the group's demand.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReportQuota {
    pub shard: ShardId,
    /// Generation of its group.
    pub generation: Generation,
    /// Limit in force, logical bytes.
    pub bytes_max: u64,
    /// The shard is nearly full.
    pub wants: bool,
    /// Logical bytes that the shard can spare.
    pub spare: u64,
}

pub(super) fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// Unassigned memory of each node, logical bytes; negative if the quotas exceed the node's budget.
#[derive(Clone)]
pub(super) struct FreeMemory(BTreeMap<NodeId, i64>);

impl FreeMemory {
    pub(super) fn has(&self, node: NodeId, bytes: u64) -> bool {
        self.0.get(&node).is_none_or(|free| *free >= signed(bytes))
    }

    pub(super) fn add(&mut self, nodes: &BTreeSet<NodeId>, bytes: i64) {
        for node in nodes {
            *self.0.entry(*node).or_default() += bytes;
        }
    }
}

impl ClusterMachine {
    /// Ignores a report from another generation.
    pub(super) fn report_quota(&mut self, report: ReportQuota) -> Option<ClusterReply> {
        let placement = self.state.table.shards.get_mut(&report.shard)?;
        if placement.generation != report.generation {
            return None;
        }
        let quota = &mut placement.quota;
        if report.bytes_max <= quota.bytes_max {
            quota.held = quota.bytes_max;
        }
        (quota.wants, quota.spare) = (report.wants, report.spare);
        None
    }

    /// Grants a step to each shard that wants one and whose nodes have it free, or reclaims it from other shards. The
    /// smallest quota goes first.
    pub(super) fn share_memory(&mut self) {
        let table = &mut self.state.table;
        if table.quotas_follow_slots() && table.sole_owner().is_some() {
            return;
        }
        table.reduce_quotas();
        let step = table.quota_step();
        if !table.wants_memory() && table.memory.claims.is_empty() {
            return;
        }
        let mut free = table.free(|shard| shard.quota.held);
        // The free memory once the leaders have confirmed all pending reductions.
        let soon = |shard: &ShardPlacement| match shard.waits {
            true => shard.quota.held,
            false => shard.quota.bytes_max,
        };
        let mut soon = table.free(soon);
        // Nodes whose memory a claim, or a shard with a smaller quota, is waiting for.
        let mut reserved = table.serve_claims(&mut free, &mut soon);
        let want = |(shard, placement): (&ShardId, &ShardPlacement)| {
            let quota = placement.quota;
            let may = quota.wants && quota.is_in_force() && may_grow(table, placement);
            may.then(|| (table.quota_beside_key(*shard), *shard))
        };
        let mut want: Vec<(u64, ShardId)> = table.shards.iter().filter_map(want).collect();
        want.sort_unstable();
        for (_, shard) in want {
            let nodes = table.shards[&shard].nodes();
            if !nodes.is_disjoint(&reserved) {
                continue;
            }
            if nodes.iter().all(|node| free.has(*node, step)) {
                table.grant(shard, step);
                free.add(&nodes, -signed(step));
                soon.add(&nodes, -signed(step));
            } else if table
                .reclaim_for(&nodes, &mut soon, |of, node, but| of.donor(shard, node, but))
            {
                reserved.extend(nodes);
            }
        }
    }
}

impl RoutingTable {
    /// The unit in which quotas change, logical bytes.
    pub fn quota_step(&self) -> u64 {
        (self.formed.bytes_max / QUOTA_STEPS).max(1)
    }

    /// The smallest quota: below level 3 the largest cache entry fits several times. From then on, the other shards
    /// leave room for the largest key.
    pub fn quota_min(&self) -> u64 {
        self.formed.bytes_max / if self.level.has_large_keys() { 8 } else { 4 }
    }

    pub fn quota_max(&self) -> u64 {
        self.eviction.sizes.quota_max(self.formed.bytes_max)
    }

    /// Whether a shard wants more than it has.
    pub fn wants_memory(&self) -> bool {
        self.shards.values().any(|placement| placement.quota.wants)
    }

    fn free(&self, bytes: impl Fn(&ShardPlacement) -> u64) -> FreeMemory {
        let mut free = FreeMemory(BTreeMap::new());
        for placement in self.shards.values() {
            free.add(&placement.nodes(), signed(self.formed.bytes_max) - signed(bytes(placement)));
        }
        free
    }

    /// Reduces the quotas on nodes that moves have taken over budget. Waits until all moves have finished: a node that
    /// is still receiving replicas has a small budget.
    fn reduce_quotas(&mut self) {
        let begin = self.formed.bytes_max;
        let moves = self.shards.values().any(|placement| placement.replacing.is_some())
            || self.moves_quotas();
        if moves || self.shards.values().all(|placement| placement.quota.bytes_max <= begin) {
            return;
        }
        let mut free = self.free(|shard| shard.quota.bytes_max);
        while let Some(node) = free.0.iter().find(|(_, free)| **free < 0).map(|(node, _)| *node) {
            // A node over budget has a shard above the initial quota. Only its largest key can keep it there.
            let Some(shard) = self.best_donor(node, begin, |_, _| true) else { return };
            self.reclaim_step(shard, &mut free);
        }
    }

    pub(super) fn grant(&mut self, shard: ShardId, bytes: u64) {
        if let Some(placement) = self.shards.get_mut(&shard) {
            let quota = &mut placement.quota;
            quota.bytes_max += bytes;
            // The shard reports again if this is not enough.
            (quota.held, quota.wants) = (quota.bytes_max, false);
        }
    }

    /// Takes a step from a shard. The memory is free once its leader has confirmed the smaller limit.
    fn reclaim_step(&mut self, shard: ShardId, soon: &mut FreeMemory) {
        let step = self.quota_step();
        if let Some(placement) = self.shards.get_mut(&shard) {
            let quota = &mut placement.quota;
            quota.bytes_max = quota.bytes_max.saturating_sub(step);
            quota.spare = quota.spare.saturating_sub(step);
            soon.add(&placement.nodes(), signed(step));
        }
    }

    /// Reclaims a step on each of a shard's nodes that lacks one. `choose` names a node's donor, other than the given
    /// ones. False if some node has none.
    pub(super) fn reclaim_for(
        &mut self,
        of: &BTreeSet<NodeId>,
        soon: &mut FreeMemory,
        choose: impl Fn(&Self, NodeId, &BTreeSet<ShardId>) -> Option<ShardId>,
    ) -> bool {
        let step = self.quota_step();
        let (mut donors, mut then) = (BTreeSet::new(), soon.clone());
        for node in of {
            if then.has(*node, step) {
                continue;
            }
            let Some(donor) = choose(self, *node, &donors) else { return false };
            then.add(&self.shards[&donor].nodes(), signed(step));
            donors.insert(donor);
        }
        donors.into_iter().for_each(|donor| self.reclaim_step(donor, soon));
        true
    }

    /// What fairness compares. Grants and donors must use the same measure, or a donor would get its step back.
    fn quota_beside_key(&self, shard: ShardId) -> u64 {
        self.shards[&shard].quota.bytes_max.saturating_sub(self.claim_of(shard).key_bytes)
    }

    /// The shard that gives memory on `node` to `to`. A donor that must evict keeps at least as much as `to` gets,
    /// beside their largest keys.
    fn donor(&self, to: ShardId, node: NodeId, but: &BTreeSet<ShardId>) -> Option<ShardId> {
        let step = self.quota_step();
        let keeps = self.quota_beside_key(to) + step;
        // Quotas that follow slots are unequal on purpose.
        let evicts = self.evicts_any_key() && !self.quotas_follow_slots();
        self.best_donor(node, keeps, |shard, placement| {
            let is_other = shard != to && !but.contains(&shard);
            // A shard that cannot evict would keep the memory, and the node would exceed its budget.
            let frees = (evicts && self.quota_beside_key(shard) >= keeps + step)
                || placement.quota.spare >= step;
            is_other && frees && !self.keeps_quota(shard) && placement.quota.is_in_force()
        })
    }

    /// The best donor on a node: the shard with the most to spare, or else the one with the largest quota, provided
    /// that it retains `keeps` bytes.
    fn best_donor(
        &self,
        node: NodeId,
        keeps: u64,
        may: impl Fn(ShardId, &ShardPlacement) -> bool,
    ) -> Option<ShardId> {
        let step = self.quota_step();
        let gives = |(shard, placement): (&ShardId, &ShardPlacement)| {
            let (quota, min) = (placement.quota, self.quota_floor(*shard));
            let spares = if quota.spare >= step { quota.spare } else { 0 };
            let least = if spares > 0 { min } else { keeps.max(min) };
            let can = quota.bytes_max >= least + step
                && placement.nodes().contains(&node)
                && may(*shard, placement);
            can.then_some((spares, quota.bytes_max, *shard))
        };
        self.shards.iter().filter_map(gives).max().map(|(_, _, shard)| shard)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::cluster::machine::ClusterCommand;
    use crate::cluster::machine::tests::Cluster;
    use crate::types::FollowedSource;

    fn quota(cluster: &Cluster, shard: u16) -> u64 {
        cluster.machine.table().shards[&ShardId(shard)].quota.bytes_max
    }

    /// The leader of a shard sets the limit that the table names, and tells what its group needs.
    fn report(cluster: &mut Cluster, shard: u16, wants: bool, spare: u64) {
        let (table, shard) = (cluster.machine.table(), ShardId(shard));
        let placement = &table.shards[&shard];
        let (generation, bytes_max) = (placement.generation, placement.quota.bytes_max);
        let report = ReportQuota { shard, generation, bytes_max, wants, spare };
        cluster.done(ClusterCommand::ReportQuota(report));
    }

    #[test]
    fn a_full_shard_gets_what_others_can_spare_once_they_have_given_it() {
        let mut cluster = Cluster::formed(3, 3);
        let (begin, step) = (quota(&cluster, 0), cluster.machine.table().quota_step());
        report(&mut cluster, 1, false, 3 * step);
        report(&mut cluster, 0, true, 0);
        assert_eq!((quota(&cluster, 0), quota(&cluster, 1)), (begin, begin - step), "asked for");
        report(&mut cluster, 0, true, 0);
        assert_eq!(quota(&cluster, 1), begin - step, "once");
        report(&mut cluster, 1, false, 2 * step);
        assert_eq!(quota(&cluster, 0), begin + step, "given");
        assert!(!cluster.machine.table().wants_memory(), "until it tells again");
    }

    #[test]
    fn a_late_report_of_another_generation_changes_nothing() {
        let mut cluster = Cluster::formed(3, 3);
        let before = cluster.machine.table();
        let (shard, generation) = (ShardId(0), Generation(9));
        let late = ReportQuota { shard, generation, bytes_max: 1, wants: true, spare: 0 };
        cluster.done(ClusterCommand::ReportQuota(late));
        assert_eq!(cluster.machine.table(), before);
    }

    #[test]
    fn if_all_are_full_they_become_equal_and_rest() {
        let mut cluster = Cluster::formed(3, 3);
        let (begin, step) = (quota(&cluster, 0), cluster.machine.table().quota_step());
        for _ in 0..40 {
            report(&mut cluster, 0, true, 0);
            for shard in [1, 2] {
                let spare = quota(&cluster, shard) / 2;
                report(&mut cluster, shard, false, spare);
            }
        }
        assert!(quota(&cluster, 0) > begin + 4 * step, "{}", quota(&cluster, 0));
        let mut last = Vec::new();
        for _ in 0..80 {
            (0..3).for_each(|shard| report(&mut cluster, shard, true, 0));
            last.push([0, 1, 2].map(|shard| quota(&cluster, shard)));
        }
        let end = last[last.len() - 1];
        assert!(end.iter().all(|quota| quota.abs_diff(begin) <= 2 * step), "{end:?}");
        assert!(last.iter().rev().take(20).all(|quotas| *quotas == end), "they rest");
    }

    /// INV-8.
    #[test]
    fn a_full_shard_of_a_follower_gives_no_memory() {
        let mut cluster = Cluster::formed(3, 3);
        let table = &mut cluster.machine.state.table;
        let (step, node) = (table.quota_step(), NodeId(1));
        let large = &mut table.shards.get_mut(&ShardId(0)).unwrap().quota;
        large.bytes_max += 4 * step;
        large.held = large.bytes_max;
        assert_eq!(table.donor(ShardId(1), node, &BTreeSet::new()), Some(ShardId(0)));
        table.follow.role.source = Some(FollowedSource { cluster_id: 9, name: "a:1".to_owned() });
        assert_eq!(table.donor(ShardId(1), node, &BTreeSet::new()), None);
    }

    proptest! {
        // Each case is thousands of commands.
        #![proptest_config(ProptestConfig::with_cases(48))]

        /// Where shards share some of their nodes only, nobody gives in vain, again and again.
        #[test]
        fn full_shards_rest_on_any_number_of_nodes(
            nodes in 3..6u64, shards in 2..9u16, first in 0..9u16, steps in 0..20usize
        ) {
            let mut cluster = Cluster::formed(nodes, shards);
            let step = cluster.machine.table().quota_step();
            // One has become large.
            for _ in 0..steps {
                report(&mut cluster, first % shards, true, 0);
                for shard in (0..shards).filter(|shard| *shard != first % shards) {
                    let spare = quota(&cluster, shard).saturating_sub(4 * step);
                    report(&mut cluster, shard, false, spare);
                }
            }
            let mut seen = Vec::new();
            for _ in 0..100 {
                (0..shards).for_each(|shard| report(&mut cluster, shard, true, 0));
                seen.push((0..shards).map(|shard| quota(&cluster, shard)).collect::<Vec<_>>());
            }
            prop_assert!(seen[80..].iter().all(|quotas| *quotas == seen[80]), "{:?}", &seen[80..]);
        }

        /// Whatever shards tell, in any order.
        #[test]
        fn no_node_promises_more_than_it_has(
            reports in proptest::collection::vec((0..6u16, any::<bool>(), 0..12u64), 0..200)
        ) {
            let mut cluster = Cluster::formed(5, 6);
            let step = cluster.machine.table().quota_step();
            for (shard, wants, steps) in reports {
                report(&mut cluster, shard, wants, steps * step);
                let table = cluster.machine.table();
                let free = table.free(|shard| shard.quota.held);
                prop_assert!(free.0.into_values().all(|free| free >= 0));
                let min = table.quota_min();
                prop_assert!(table.shards.values().all(|shard| shard.quota.bytes_max >= min));
            }
        }
    }
}
