//! Corrects the table of a forced controller by what the shards' replicas know of their slots.
//!
//! The lost controller may have started or decided migrations that no surviving table shows. A slot goes to the shard that has its
//! keys by the latest migration. If that shard does not simply serve it, or another does too, nobody can tell who had the last write.
//! Such a shard restarts closed, and `shard recover` brings its keys back from its replicas.
//!
//! Such a dispute is refused while silent nodes keep any shard from a majority of answers, because that shard may have
//! newer keys.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::slot_quotas::SourceBytes;
use super::table::{Migration, Phase, RoutingTable};
use crate::types::{GroupId, MigrationId, NodeId, ReplicaId, ShardId, Slot, SlotSet};

/// One replica's view of its slots. Encoded by postcard, from level 6 on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OwnerReport {
    pub shard: ShardId,
    pub replica: ReplicaId,
    pub applied_index: u64,
    pub owned: SlotSet,
    /// The slots that it owns or has fenced.
    pub held: SlotSet,
    /// The migrations that have yet to end here, with their slots, and whether this is their source.
    pub unfinished: Vec<(MigrationId, SlotSet, bool)>,
    /// The highest migration that has touched a slot here, by slot.
    pub last_migrations: BTreeMap<u16, MigrationId>,
}

impl OwnerReport {
    pub fn encode_all(reports: &[OwnerReport]) -> Vec<u8> {
        postcard::to_vec(reports).expect("plain data into a vector cannot fail")
    }

    /// `None` if the input is malformed.
    pub fn decode_all(input: &[u8]) -> Option<Vec<OwnerReport>> {
        postcard::from_bytes(input).ok()
    }
}

/// The report of each shard's replica that has applied most.
type Reports<'a> = BTreeMap<ShardId, &'a OwnerReport>;

impl RoutingTable {
    /// Adopts the owners that the replicas report, and marks the disputed shards as waiting, which makes the first command of the
    /// forced controller restart them. Returns those shards. `last_known` is the last migration of the surviving table.
    pub fn adopt_owners(
        &mut self,
        all: &[OwnerReport],
        last_known: MigrationId,
        gone: &BTreeSet<NodeId>,
    ) -> BTreeSet<ShardId> {
        let mut all = Vec::from_iter(all);
        all.retain(|report| self.placement_with(report.shard, report.replica).is_some());
        all.sort_by_key(|report| report.applied_index);
        let reports: Reports<'_> = all.into_iter().map(|report| (report.shard, report)).collect();
        let (mut disputed, mut moved) = (BTreeSet::new(), BTreeMap::<_, SlotSet>::new());
        let doubtful = self.doubtful_slots(&reports, last_known, gone);
        for slot in doubtful.iter() {
            let Some(listed) = self.owner(slot) else { continue };
            let holders = reports.values().filter(|report| report.held.contains(slot));
            let rank = |of: &&&OwnerReport| {
                (of.last_migrations.get(&slot.0).copied(), of.owned.contains(slot))
            };
            let Some(holder) = holders.max_by_key(rank) else {
                // A shard that gave no answer may have it. Otherwise its keys are in no known shard.
                disputed.extend(reports.contains_key(&listed).then_some(listed));
                continue;
            };
            let disagrees =
                |of: &&&OwnerReport| of.owned.contains(slot) != (of.shard == holder.shard);
            disputed.extend(reports.values().filter(disagrees).map(|report| report.shard));
            if holder.shard != listed {
                moved.entry((listed, holder.shard)).or_insert_with(SlotSet::empty).insert(slot);
            }
        }
        moved.into_iter().for_each(|(shards, slots)| self.reassign(shards, &slots));
        self.decide_unfinished(&reports, last_known, &doubtful);
        for shard in &disputed {
            if !self.has_source() {
                self.close_if_it_has_slots(*shard);
            }
            self.shards.entry(*shard).and_modify(|placement| placement.waits = true);
        }
        disputed
    }

    /// The `silent` nodes without which a shard has no majority of answers. Such a shard may own a disputed slot, with newer keys.
    pub fn needed_answers(
        &self,
        silent: &BTreeSet<NodeId>,
        gone: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let unheard = self.lost_with(&(silent | gone));
        let shards =
            self.shards.iter().filter(|(shard, _)| unheard.contains(&GroupId::of_shard(**shard)));
        let replicas = shards.flat_map(|(_, placement)| placement.all());
        let kept = replicas.filter(|placed| !self.lost.contains(&placed.replica));
        kept.map(|placed| placed.node).filter(|node| silent.contains(node)).collect()
    }

    /// The slots of unknown migrations, and of running ones whose source cannot ask the target, because either restarts.
    fn doubtful_slots(
        &self,
        reports: &Reports<'_>,
        last_known: MigrationId,
        gone: &BTreeSet<NodeId>,
    ) -> SlotSet {
        let touched = reports.values().flat_map(|report| &report.last_migrations);
        let mut slots: SlotSet =
            touched.filter(|(_, last)| **last > last_known).map(|(slot, _)| Slot(*slot)).collect();
        let lost = self.lost_with(gone);
        for known in self.migrations.values().filter(|known| known.phase == Phase::Running) {
            if [known.from, known.to].iter().any(|of| lost.contains(&GroupId::of_shard(*of))) {
                slots.insert_all(&known.slots);
            }
        }
        slots
    }

    fn reassign(&mut self, (from, to): (ShardId, ShardId), slots: &SlotSet) {
        slots.iter().for_each(|slot| self.slots[usize::from(slot.0)] = to);
        self.move_quota((from, to), slots.len(), SourceBytes::UNKNOWN);
        let epoch = self.shards[&from].version_epoch;
        self.shards.entry(to).and_modify(|of| of.version_epoch = of.version_epoch.max(epoch));
    }

    /// Gives the migrations of the `doubtful` slots the decision that fits their owners, so that the groups drop their leftovers.
    fn decide_unfinished(
        &mut self,
        reports: &Reports<'_>,
        last_known: MigrationId,
        doubtful: &SlotSet,
    ) {
        let owners = &self.slots;
        let owner = |slots: &SlotSet| owners.get(usize::from(slots.iter().next()?.0)).copied();
        for known in self.migrations.values_mut() {
            if known.phase == Phase::Running && known.slots.intersects(doubtful) {
                let has_stayed = owner(&known.slots) == Some(known.from);
                known.phase = if has_stayed { Phase::Aborted } else { Phase::Committed };
            }
        }
        for report in reports.values() {
            for (id, slots, is_source) in report.unfinished.iter().filter(|it| it.0 > last_known) {
                // A leftover in the owner itself makes that shard disputed, so it restarts.
                let Some(owner) = owner(slots).filter(|owner| *owner != report.shard) else {
                    continue;
                };
                let (from, to, phase) = match is_source {
                    true => (report.shard, owner, Phase::Committed),
                    false => (owner, report.shard, Phase::Aborted),
                };
                let (source_ended, target_ended) = (!is_source, *is_source);
                let migration = Migration::new(from, to, slots.clone(), 0);
                let migration = Migration { phase, source_ended, target_ended, ..migration };
                self.migrations.entry(*id).or_insert(migration);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::table::{NodeInfo, ReplicaPlacement, ShardPlacement};
    use crate::types::{Generation, Level, SLOTS};

    const MOVE: MigrationId = MigrationId(7);
    const SOURCE: ShardId = ShardId(0);
    const TARGET: ShardId = ShardId(1);

    /// Shard `n` has its only replica on node `n`. The source has all slots.
    fn table() -> RoutingTable {
        let placement = |n: u16| {
            let placed = ReplicaPlacement { replica: ReplicaId(n.into()), node: NodeId(n.into()) };
            (ShardId(n), ShardPlacement::new(Generation(1), 0, 0, vec![placed]))
        };
        RoutingTable {
            slots: vec![SOURCE; SLOTS.into()],
            shards: [0, 1].map(placement).into(),
            nodes: [0, 1].map(|n| (NodeId(n), NodeInfo::default())).into(),
            level: Level::SIX,
            ..RoutingTable::default()
        }
    }

    fn slots() -> SlotSet {
        SlotSet::range(Slot(0), Slot(9))
    }

    /// The source after so many of fence and drop, and the target after so many of begin, seal and own.
    fn reports(source_steps: u8, target_steps: u8) -> Vec<OwnerReport> {
        let report = |shard: ShardId, owns: bool, holds: bool, has_begun: bool, has_ended: bool| {
            let with = |has_slots: bool| {
                let all = SlotSet::all();
                let has =
                    |slot: &Slot| if slots().contains(*slot) { has_slots } else { shard == SOURCE };
                all.iter().filter(has).collect()
            };
            let unfinished = (has_begun && !has_ended).then(|| (MOVE, slots(), shard == SOURCE));
            OwnerReport {
                shard,
                replica: ReplicaId(shard.0.into()),
                applied_index: 1,
                owned: with(owns),
                held: with(holds),
                unfinished: Vec::from_iter(unfinished),
                last_migrations: slots()
                    .iter()
                    .filter(|_| has_begun)
                    .map(|it| (it.0, MOVE))
                    .collect(),
            }
        };
        let is_owned = target_steps == 3;
        let all = [
            report(SOURCE, source_steps == 0, source_steps < 2, source_steps > 0, false),
            report(TARGET, is_owned, is_owned, target_steps > 0, is_owned),
        ];
        OwnerReport::decode_all(&OwnerReport::encode_all(&all)).unwrap()
    }

    #[test]
    fn an_unseen_migration_leaves_one_owner_or_a_closed_shard() {
        for (steps, owner, disputed, decision) in [
            ((0, 0), SOURCE, None, None),
            ((0, 1), SOURCE, None, Some(Phase::Aborted)),
            ((1, 2), SOURCE, Some(SOURCE), Some(Phase::Aborted)),
            ((1, 3), TARGET, None, Some(Phase::Committed)),
            ((2, 3), TARGET, None, Some(Phase::Committed)),
            // Replicas that lag: two owners, and none.
            ((0, 3), TARGET, Some(SOURCE), None),
            ((2, 0), SOURCE, Some(SOURCE), None),
        ] {
            let (mut table, reports) = (table(), reports(steps.0, steps.1));
            let found = table.adopt_owners(&reports, MigrationId(0), &BTreeSet::new());
            assert_eq!(found, BTreeSet::from_iter(disputed), "{steps:?}");
            assert_eq!(BTreeSet::from_iter(table.closed.keys().copied()), found, "{steps:?}");
            assert_eq!(table.shards[&SOURCE].waits, disputed.is_some(), "{steps:?}");
            assert_eq!([9, 10].map(|n| table.owner(Slot(n))), [Some(owner), Some(SOURCE)]);
            assert_eq!(table.migrations.get(&MOVE).map(|it| it.phase), decision, "{steps:?}");
            assert!(table.is_consistent());
        }
    }

    #[test]
    fn a_dispute_needs_the_answer_of_a_target_that_is_not_gone() {
        let (none, target) = (BTreeSet::new(), BTreeSet::from([NodeId(1)]));
        for source_steps in [1, 2] {
            let (mut table, reports) = (table(), reports(source_steps, 3));
            assert!(!table.adopt_owners(&reports[..1], MigrationId(0), &none).is_empty());
            assert_eq!(table.needed_answers(&target, &none), target);
            assert_eq!(table.needed_answers(&none, &target), none);
            table.lost.insert(ReplicaId(1));
            assert_eq!(table.needed_answers(&target, &none), none);
        }
    }

    #[test]
    fn a_running_migration_is_decided_here_only_if_one_of_its_shards_restarts() {
        for (gone, owner, phase) in
            [(None, SOURCE, Phase::Running), (Some(NodeId(1)), TARGET, Phase::Committed)]
        {
            let mut table = table();
            table.migrations.insert(MOVE, Migration::new(SOURCE, TARGET, slots(), 1));
            assert!(
                table.adopt_owners(&reports(2, 3), MOVE, &BTreeSet::from_iter(gone)).is_empty()
            );
            assert_eq!((table.owner(Slot(0)), table.migrations[&MOVE].phase), (Some(owner), phase));
        }
    }
}
