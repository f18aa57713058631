//! Shards that come and go, and the slots that they give to each other.
//!
//! The table says where each slot is to be in the end (`target`). The leader of a shard that has slots to give takes some
//! of them over, a migration at a time, and this machine's log decides each: it is committed, or aborted, once and for
//! ever (docs/adr/0014-slot-migration.md).

use std::collections::{BTreeMap, BTreeSet};

use super::{ClusterMachine, ClusterReply};
use crate::cluster::placement::next_of;
use crate::cluster::ring;
use crate::cluster::table::{Migration, Phase, RoutingTable, ShardPlacement, owners_of_runs};
use crate::shard::machine::VERSION_EPOCH_MAX;
use crate::testing::probe::{Probe, reached};
use crate::types::limits::{MIGRATIONS_MAX, SHARDS_MAX};
use crate::types::{Generation, MigrationId, NodeId, ShardId, Slot, SlotSet};

/// The leader of a shard begins to give slots to another one. Said again, it changes nothing, and tells whether the
/// migration still stands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StartMigration {
    /// Who has the slots.
    pub from: ShardId,
    /// Who gets them.
    pub to: ShardId,
    /// What moves.
    pub slots: SlotSet,
    /// Random: by it the leader knows its migration in the table. Another one does not go on with it.
    pub driver: u64,
}

/// What becomes of a migration. The first such command counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DecideMigration {
    /// Which one.
    pub migration: MigrationId,
    /// The target has all there is, and the slots are its own from now on; else nothing changes hands.
    pub commit: bool,
}

/// A group has nothing left to do for a migration that is decided.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EndMigration {
    /// Which one.
    pub migration: MigrationId,
    /// The shard of the group: the source or the target.
    pub shard: ShardId,
}

/// What an operator wants of the shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeShards {
    /// New ones until there are so many. Each takes its share of the slots from all.
    Add {
        /// Shards in all.
        shards: u16,
    },
    /// This one gives its slots back to all and ends.
    Remove(ShardId),
    /// A new one takes half of the slots of this one.
    Split {
        /// Which one.
        shard: ShardId,
        /// Shards in all, with the new one: if there are so many, it was done.
        shards: u16,
    },
    /// Slots stay where they are now, and a shard that was to end stays as well.
    Stop,
}

fn invalid(problem: String) -> Option<ClusterReply> {
    Some(ClusterReply::Invalid { problem })
}

impl ClusterMachine {
    pub(super) fn change_shards(&mut self, change: ChangeShards) -> Option<ClusterReply> {
        if self.state.table.slots.is_empty() {
            return Some(ClusterReply::NotFormed);
        }
        match change {
            ChangeShards::Add { shards } => self.add_shards(shards),
            ChangeShards::Remove(shard) => self.remove_shard(shard),
            ChangeShards::Split { shard, shards } => self.split_shard(shard, shards),
            ChangeShards::Stop => {
                self.state.table.target.clear();
                let table = &mut self.state.table;
                table.shards.values_mut().for_each(|placement| placement.leaves = false);
                // What may have been committed is not given up before its target was asked.
                let doubtful = |id: &MigrationId| table.migrations[id].doubtful;
                let running: Vec<MigrationId> =
                    table.running().filter(|id| !doubtful(id)).collect();
                running.into_iter().for_each(|migration| self.abort(migration));
                None
            }
        }
    }

    fn add_shards(&mut self, shards: u16) -> Option<ClusterReply> {
        let known = self.state.table.shards.len();
        if usize::from(shards) <= known {
            return None;
        }
        if let Err(problem) = self.may_add(shards) {
            return invalid(problem);
        }
        for _ in known..usize::from(shards) {
            self.new_shard();
        }
        self.aim();
        None
    }

    /// Whether there may be so many shards.
    fn may_add(&self, shards: u16) -> Result<(), String> {
        let last = usize::from(self.state.next_shard) + usize::from(shards);
        if shards > SHARDS_MAX {
            return Err(format!("shards: {shards} is more than {SHARDS_MAX}"));
        }
        // Numbers are never given twice.
        if last - self.state.table.shards.len() > usize::from(u16::MAX) {
            return Err("shards: there are no numbers left".to_owned());
        }
        // A shard keeps the number of replicas that it begins with: with two, one restart takes its majority.
        let (nodes, needed) =
            (self.state.table.sites().len(), self.state.table.replicas_per_shard());
        if nodes < needed {
            return Err(format!(
                "shards: a new one needs {needed} nodes, and {nodes} take replicas now; see raftcache node list"
            ));
        }
        Ok(())
    }

    /// A shard that owns nothing yet.
    pub(super) fn new_shard(&mut self) -> ShardId {
        let shard = ShardId(self.state.next_shard);
        self.state.next_shard += 1;
        let table = &self.state.table;
        let (sites, held, formed) = (table.sites(), table.held(), table.formed);
        let mut nodes: Vec<NodeId> = Vec::new();
        while nodes.len() < usize::from(formed.replicas)
            && let Some(node) = next_of(&sites, &held, &nodes, None)
        {
            nodes.push(node);
        }
        let replicas = nodes.into_iter().map(|node| self.state.replica_on(node)).collect();
        let (generation, seed) = (Generation(1), self.state.hash_seed());
        let placement = ShardPlacement::new(generation, formed.bytes_max, seed, replicas);
        let table = &mut self.state.table;
        table.shards.insert(shard, placement);
        table.level_leaders();
        shard
    }

    fn remove_shard(&mut self, shard: ShardId) -> Option<ClusterReply> {
        let table = &mut self.state.table;
        let stay = table.shards.values().filter(|placement| !placement.leaves).count();
        let Some(placement) = table.shards.get_mut(&shard) else {
            // Removed before, or never there.
            return match shard.0 < self.state.next_shard {
                true => None,
                false => invalid(format!("shard: there is no shard {}", shard.0)),
            };
        };
        if placement.leaves {
            return None;
        }
        if stay == 1 {
            return invalid(format!("shard: {} is the last one", shard.0));
        }
        placement.leaves = true;
        self.aim();
        None
    }

    fn split_shard(&mut self, shard: ShardId, shards: u16) -> Option<ClusterReply> {
        let table = &self.state.table;
        if !table.shards.contains_key(&shard) {
            return invalid(format!("shard: there is no shard {}", shard.0));
        }
        if table.shards.len() >= usize::from(shards) {
            return None;
        }
        if let Err(problem) = self.may_add(shards) {
            return invalid(problem);
        }
        let new = self.new_shard();
        let table = &mut self.state.table;
        if table.target.is_empty() {
            table.target = table.slots.clone();
        }
        let own: Vec<&mut ShardId> =
            table.target.iter_mut().filter(|owner| **owner == shard).collect();
        let half = own.len() / 2;
        own.into_iter().skip(half).for_each(|owner| *owner = new);
        None
    }

    /// Where slots are to be with the shards there are, and those that are to go.
    fn aim(&mut self) {
        let table = &mut self.state.table;
        let stays =
            |(shard, placement): (&ShardId, &ShardPlacement)| (!placement.leaves).then_some(*shard);
        let shards: Vec<ShardId> = table.shards.iter().filter_map(stays).collect();
        let now = if table.target.is_empty() { &table.slots } else { &table.target };
        table.target = ring::rebalance(now, &shards);
    }

    /// What the groups do about it is said to each of them: see `service::backups`.
    pub(super) fn raise_versions(&mut self, epoch: u32) -> Option<ClusterReply> {
        // The others are left for generations that begin anew.
        let epoch_max = VERSION_EPOCH_MAX / 2;
        if epoch > epoch_max {
            return invalid(format!("versions: epoch {epoch}, at most {epoch_max}"));
        }
        for placement in self.state.table.shards.values_mut() {
            placement.version_epoch = placement.version_epoch.max(epoch);
        }
        None
    }

    pub(super) fn start_migration(&mut self, start: StartMigration) -> Option<ClusterReply> {
        let StartMigration { from, to, slots, driver } = start;
        let table = &mut self.state.table;
        if let Some(known) = table.migrations.values().find(|known| known.driver == driver) {
            let stands = known.phase == Phase::Running;
            return if stands { None } else { invalid("migration: it is over".to_owned()) };
        }
        let goes = |slot| table.owner(slot) == Some(from) && table.target_of(slot) == Some(to);
        if from == to || slots.is_empty() || !slots.iter().all(goes) {
            return invalid("slots: they are not to go there".to_owned());
        }
        if table.migrations.values().any(|known| known.slots.meets(&slots)) {
            return invalid("slots: some are on their way".to_owned());
        }
        if table.migrations.len() >= MIGRATIONS_MAX {
            return invalid(format!("migrations: there are {MIGRATIONS_MAX}, the most"));
        }
        if !table.may_migrate() {
            return invalid("migrations: others have to be decided first".to_owned());
        }
        let serves = |shard| table.shards.get(&shard).is_some_and(|placement| !placement.waits);
        if !serves(from) || !serves(to) {
            return invalid("shard: it waits for an operator".to_owned());
        }
        table.last_migration.0 += 1;
        let migration = Migration::new(from, to, slots, driver);
        table.migrations.insert(table.last_migration, migration);
        // Whatever version a key has that comes, a later generation of the target gives higher ones.
        let epoch = table.shards[&from].version_epoch;
        if let Some(target) = table.shards.get_mut(&to) {
            target.version_epoch = target.version_epoch.max(epoch);
        }
        None
    }

    /// Of a migration that is decided it changes nothing.
    pub(super) fn decide_migration(&mut self, decide: DecideMigration) -> Option<ClusterReply> {
        let DecideMigration { migration, commit } = decide;
        let table = &mut self.state.table;
        let Some(running) = table.migrations.get_mut(&migration) else {
            return invalid("migration: it is over".to_owned());
        };
        if running.phase != Phase::Running {
            let agrees = commit == (running.phase == Phase::Committed);
            return (!agrees).then_some(ClusterReply::Otherwise { epoch: table.epoch });
        }
        if !commit {
            self.abort(migration);
            return None;
        }
        running.phase = Phase::Committed;
        let (from, to) = (running.from, running.to);
        for slot in running.slots.iter() {
            table.slots[usize::from(slot.0)] = to;
        }
        // Again: what came to the source since it began may have had higher ones.
        let epoch = table.shards.get(&from).map_or(0, |placement| placement.version_epoch);
        if let Some(target) = table.shards.get_mut(&to) {
            target.version_epoch = target.version_epoch.max(epoch);
        }
        None
    }

    fn abort(&mut self, migration: MigrationId) {
        let known = self.state.table.migrations.get_mut(&migration);
        if let Some(known) = known.filter(|known| known.phase == Phase::Running) {
            known.phase = Phase::Aborted;
            reached(Probe::MigrationAborted);
        }
    }

    /// A group has lost what it had: what it was about to give or to get stays where it is.
    pub(super) fn abort_all_of(&mut self, shard: ShardId) {
        let of = |known: &Migration| known.from == shard || known.to == shard;
        let migrations = self.state.table.migrations.iter();
        let all: Vec<MigrationId> =
            migrations.filter(|(_, known)| of(known)).map(|(id, _)| *id).collect();
        all.into_iter().for_each(|migration| self.abort(migration));
    }

    pub(super) fn end_migration(&mut self, end: EndMigration) -> Option<ClusterReply> {
        let EndMigration { migration, shard } = end;
        let table = &mut self.state.table;
        let known = table.migrations.get_mut(&migration)?;
        if known.phase == Phase::Running {
            return invalid("migration: it is not decided".to_owned());
        }
        known.source_ended |= known.from == shard;
        known.target_ended |= known.to == shard;
        if known.source_ended && known.target_ended {
            table.migrations.remove(&migration);
        }
        None
    }

    /// Ends shards that gave all they had, and forgets where slots were to go once they are there.
    pub(super) fn settle_shards(&mut self) {
        let table = &mut self.state.table;
        if !table.migrations.is_empty() || table.slots.is_empty() {
            return;
        }
        if table.target == table.slots {
            table.target.clear();
        }
        let owners: BTreeSet<ShardId> = owners_of_runs(&table.slots).copied().collect();
        let is_over = |(shard, placement): (&ShardId, &ShardPlacement)| {
            (placement.leaves && !owners.contains(shard)).then_some(*shard)
        };
        let over: Vec<ShardId> = table.shards.iter().filter_map(is_over).collect();
        for shard in over {
            let Some(placement) = table.shards.remove(&shard) else { continue };
            for placed in placement.all() {
                table.lost.remove(&placed.replica);
                // Nobody needs what it holds: every key of it was given to others.
                table.note_moved(placed.replica);
            }
        }
    }
}

impl RoutingTable {
    /// How many slots each shard owns once all have moved. Shards that are being removed are left out.
    pub fn planned_slots(&self) -> BTreeMap<ShardId, usize> {
        let staying = self.shards.iter().filter(|(_, placement)| !placement.leaves);
        let mut planned: BTreeMap<ShardId, usize> = staying.map(|(shard, _)| (*shard, 0)).collect();
        let owners = if self.target.is_empty() { &self.slots } else { &self.target };
        for run in owners.chunk_by(|owner, next| owner == next) {
            planned.entry(run[0]).and_modify(|slots| *slots += run.len());
        }
        planned
    }

    /// Migrations that are not decided.
    fn running(&self) -> impl Iterator<Item = MigrationId> + '_ {
        let running = self.migrations.iter().filter(|(_, known)| known.phase == Phase::Running);
        running.map(|(id, _)| *id)
    }

    /// Slots that a shard is to give next, and to which one. Not to one that waits for an operator, or has not yet
    /// forgotten what it was to get.
    pub fn next_slots(&self, from: ShardId) -> Option<(ShardId, SlotSet)> {
        let moving = |slot| self.migrations.values().any(|known| known.slots.contains(slot));
        let clears = |to: ShardId| {
            let mut all = self.migrations.values();
            all.any(|known| known.to == to && known.phase == Phase::Aborted && !known.target_ended)
        };
        let takes = |to| !self.shards.get(&to).is_none_or(|shard| shard.waits) && !clears(to);
        let mut next: Option<(ShardId, SlotSet)> = None;
        for ((owner, to), slot) in self.slots.iter().zip(&self.target).zip((0..).map(Slot)) {
            if *owner != from || to == owner || moving(slot) {
                continue;
            }
            match &mut next {
                Some((known, slots)) if known == to => slots.insert(slot),
                Some(_) => {}
                None if takes(*to) => next = Some((*to, std::iter::once(slot).collect())),
                None => {}
            }
        }
        next
    }

    /// How many migrations may begin beside those that run: there is one for two nodes at a time, so that few keys wait for
    /// one at any moment, and clients have most of the processors.
    fn free_migrations(&self) -> usize {
        (self.nodes.len() / 2).max(1).saturating_sub(self.running().count())
    }

    /// Whether another migration may begin.
    pub fn may_migrate(&self) -> bool {
        self.free_migrations() > 0
    }

    /// How many other shards should begin a migration before this one does; `None` if it has no slots to give. They take
    /// turns: the controller would refuse most of those that ask at once.
    pub fn turns_before(&self, shard: ShardId) -> Option<usize> {
        let all = self.slots.iter().zip(&self.target).filter(|(owner, to)| owner != to);
        let owners: Vec<ShardId> = all.map(|(owner, _)| *owner).collect();
        let givers: BTreeSet<ShardId> = owners_of_runs(&owners).copied().collect();
        let at = givers.iter().position(|giver| *giver == shard)?;
        let next = usize::try_from(self.last_migration.0).unwrap_or(0) % givers.len();
        let turn = (at + givers.len() - next) % givers.len();
        Some((turn + 1).saturating_sub(self.free_migrations()))
    }
}

#[cfg(test)]
mod tests;
