//! Adding and removing shards, and migrating slots between them.
//!
//! `RoutingTable::target` has the desired owner of each slot. The leader of a shard with slots to give migrates them,
//! one migration at a time. The controller's log commits or aborts each migration, and that decision is final
//! (docs/adr/0017-slot-migration.md).

use std::collections::{BTreeMap, BTreeSet};

use super::{ClusterMachine, ClusterReply};
use crate::cluster::placement::best_node;
use crate::cluster::ring;
use crate::cluster::slot_quotas::SourceBytes;
use crate::cluster::table::{
    Genesis, Migration, Phase, RoutingTable, ShardPlacement, owners_of_runs,
};
use crate::testing::probe::{Probe, reached};
use crate::types::limits::{MIGRATIONS_MAX, SHARD_BYTES_MAX_FLOOR, SHARDS_MAX, VERSION_EPOCH_MAX};
use crate::types::{Generation, MigrationId, NodeId, ShardId, Slot, SlotSet};

/// The leader of a shard starts to migrate slots to another shard. A repeat changes nothing, and its reply says whether
/// the migration is still running.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StartMigration {
    pub from: ShardId,
    pub to: ShardId,
    pub slots: SlotSet,
    /// A random number by which the leader finds its migration in the table. Another leader does not resume it.
    pub driver: u64,
}

/// Commits or aborts a migration. The first decision is final.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DecideMigration {
    pub migration: MigrationId,
    /// True if the target has all data and owns the slots from now on; false leaves them with the source.
    pub commit: bool,
}

/// A group has nothing left to do for a migration that is decided.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EndMigration {
    pub migration: MigrationId,
    /// The shard of the group: the source or the target.
    pub shard: ShardId,
}

/// An operator's change to the set of shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeShards {
    /// Add shards up to this total. Each new shard takes its share of slots from all others.
    Add {
        /// Shards in all.
        shards: u16,
    },
    /// Migrate this shard's slots to all others, then delete the shard.
    Remove(ShardId),
    /// Add a shard that takes half of this shard's slots.
    Split {
        shard: ShardId,
        /// The total including the new shard. If it is already reached, the command is a repeat.
        shards: u16,
    },
    /// Leave all slots where they are now, and cancel pending removals of shards.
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
                self.state.table.cancel_layout_change();
                self.state.table.target.clear();
                self.state.table.balancing.is_splitting = false;
                let table = &mut self.state.table;
                table.shards.values_mut().for_each(|placement| placement.leaves = false);
                // A migration that may have been committed is not aborted before its target has been asked.
                let doubtful = |id: &MigrationId| table.migrations[id].doubtful;
                let running: Vec<MigrationId> =
                    table.running().filter(|id| !doubtful(id)).collect();
                running.into_iter().for_each(|migration| self.abort(migration));
                None
            }
        }
    }

    pub(super) fn add_shards(&mut self, shards: u16) -> Option<ClusterReply> {
        let known = self.state.table.shards.len();
        if usize::from(shards) <= known {
            return None;
        }
        if let Err(problem) = self.check_shard_count(shards) {
            return invalid(problem);
        }
        self.state.table.yield_to_operator();
        for _ in known..usize::from(shards) {
            self.new_shard();
        }
        self.update_target();
        None
    }

    /// Whether there may be so many shards.
    fn check_shard_count(&self, shards: u16) -> Result<(), String> {
        let last = usize::from(self.state.next_shard) + usize::from(shards);
        if shards > SHARDS_MAX {
            return Err(format!("shards: {shards} is more than {SHARDS_MAX}"));
        }
        // Shard ids are never reused.
        if last - self.state.table.shards.len() > usize::from(u16::MAX) {
            return Err("shards: there are no numbers left".to_owned());
        }
        // A shard must begin with all of its replicas: with two, one restart takes its majority.
        let (nodes, needed) =
            (self.state.table.sites().len(), self.state.table.replicas_per_shard());
        if nodes < needed {
            return Err(format!(
                "shards: a new one needs {needed} nodes, and {nodes} take replicas now; see raftcache node list"
            ));
        }
        let least =
            (usize::from(shards) * needed).div_ceil(nodes.max(1)) as u64 * SHARD_BYTES_MAX_FLOOR;
        if (1..least).contains(&self.state.table.eviction.maxmemory) {
            return Err(format!("shards: {shards} need a maxmemory of {}MiB", least >> 20));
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
            && let Some(node) = best_node(&sites, &held, &nodes, None)
        {
            nodes.push(node);
        }
        let replicas = nodes.into_iter().map(|node| self.state.replica_on(node)).collect();
        let (generation, seed) = (Generation(1), self.state.hash_seed());
        let placement = ShardPlacement::new(generation, formed.bytes_max, seed, replicas);
        let table = &mut self.state.table;
        let genesis = Genesis {
            level: table.level,
            eviction: table.first_eviction(0),
            role: table.follow.first_role(),
            ..Genesis::default()
        };
        table.shards.insert(shard, placement.with_genesis(genesis));
        table.balance_leaders();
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
        table.yield_to_operator();
        self.update_target();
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
        if let Err(problem) = self.check_shard_count(shards) {
            return invalid(problem);
        }
        self.state.table.yield_to_operator();
        let new = self.new_shard();
        let table = &mut self.state.table;
        if table.target.is_empty() {
            table.target = table.slots.clone();
        }
        let own: Vec<&mut ShardId> =
            table.target.iter_mut().filter(|owner| **owner == shard).collect();
        let half = own.len() / 2;
        own.into_iter().skip(half).for_each(|owner| *owner = new);
        table.balancing.is_splitting = false;
        None
    }

    /// Recomputes the target owner of each slot, for the shards that stay.
    fn update_target(&mut self) {
        let table = &mut self.state.table;
        let stays =
            |(shard, placement): (&ShardId, &ShardPlacement)| (!placement.leaves).then_some(*shard);
        let shards: Vec<ShardId> = table.shards.iter().filter_map(stays).collect();
        let now = if table.target.is_empty() { &table.slots } else { &table.target };
        table.target = ring::rebalance(now, &shards);
        table.balancing.is_splitting = false;
    }

    /// Only records the epoch; `service::admin::backups` sends `RaiseVersions` to each group.
    pub(super) fn raise_versions(&mut self, epoch: u32) -> Option<ClusterReply> {
        // The upper half is reserved for groups that restart empty.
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
        if table.migrations.values().any(|known| known.slots.intersects(&slots)) {
            return invalid("slots: some are on their way".to_owned());
        }
        if table.migrations.len() >= MIGRATIONS_MAX {
            return invalid(format!("migrations: there are {MIGRATIONS_MAX}, the most"));
        }
        if !table.may_migrate() {
            return invalid("migrations: others have to be decided first".to_owned());
        }
        let serves = |shard| table.shards.contains_key(&shard) && !table.awaits_recovery(shard);
        if !serves(from) || !serves(to) {
            return invalid("shard: it waits for an operator".to_owned());
        }
        // Neither group may change its level during the migration.
        if table.shards_below_level().any(|shard| shard == from || shard == to) {
            return invalid("shard: it has not reached the cluster's level".to_owned());
        }
        if table.shards_before_role().any(|shard| shard == from || shard == to) {
            return invalid("shard: it has not logged the cluster's role".to_owned());
        }
        table.last_migration.0 += 1;
        let migration = Migration::new(from, to, slots, driver);
        table.migrations.insert(table.last_migration, migration);
        // A later generation of the target must assign higher versions than any migrated key has.
        let epoch = table.shards[&from].version_epoch;
        if let Some(target) = table.shards.get_mut(&to) {
            target.version_epoch = target.version_epoch.max(epoch);
        }
        None
    }

    /// Changes nothing if the migration is already decided.
    pub(super) fn decide_migration(
        &mut self,
        decide: DecideMigration,
        bytes: SourceBytes,
    ) -> Option<ClusterReply> {
        let DecideMigration { migration, commit } = decide;
        let table = &mut self.state.table;
        let Some(running) = table.migrations.get_mut(&migration) else {
            return invalid("migration: it is over".to_owned());
        };
        if running.phase != Phase::Running {
            let agrees = commit == (running.phase == Phase::Committed);
            return (!agrees).then_some(ClusterReply::AlreadyDecided { epoch: table.epoch });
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
        let moved_slots = running.slots.len();
        table.move_quota((from, to), moved_slots, bytes);
        // Repeated here: the source may have received higher versions since the migration started.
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

    /// Aborts the running migrations from and to a shard that has lost its data.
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

    /// Deletes leaving shards that own no slots, and clears `target` once it is reached.
    pub(super) fn settle_shards(&mut self) {
        let table = &mut self.state.table;
        if !table.migrations.is_empty() || table.slots.is_empty() {
            return;
        }
        if table.target == table.slots {
            table.target.clear();
        }
        table.balancing.is_splitting &= !table.target.is_empty();
        table.layout.is_spreading &= !table.target.is_empty();
        let owners: BTreeSet<ShardId> = owners_of_runs(&table.slots).copied().collect();
        let is_over = |(shard, placement): (&ShardId, &ShardPlacement)| {
            (placement.leaves && !owners.contains(shard)).then_some(*shard)
        };
        let over: Vec<ShardId> = table.shards.iter().filter_map(is_over).collect();
        for shard in over {
            let Some(placement) = table.shards.remove(&shard) else { continue };
            table.closed.remove(&shard);
            table.lost_generations.remove(&shard);
            for placed in placement.all() {
                table.lost.remove(&placed.replica);
                // The replica's data is not needed: all of its keys have migrated.
                table.record_moved(placed.replica);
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

    /// The slots that a shard should migrate next, and their target. Skips a target that waits for an operator, or has
    /// not yet discarded an aborted migration.
    pub fn next_slots(&self, from: ShardId) -> Option<(ShardId, SlotSet)> {
        if self.closed.contains_key(&from) {
            return None;
        }
        let moving = |slot| self.migrations.values().any(|known| known.slots.contains(slot));
        let clears = |to: ShardId| {
            let mut all = self.migrations.values();
            all.any(|known| known.to == to && known.phase == Phase::Aborted && !known.target_ended)
        };
        let takes = |to| self.shards.contains_key(&to) && !self.awaits_recovery(to) && !clears(to);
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

    /// How many more migrations may start. The limit is one per two nodes, so that few keys are blocked at any moment
    /// and clients keep most of the CPU.
    fn free_migrations(&self) -> usize {
        (self.nodes.len() / 2).max(1).saturating_sub(self.running().count())
    }

    /// Whether another migration may begin.
    pub fn may_migrate(&self) -> bool {
        self.free_migrations() > 0
    }

    /// How many other shards should start a migration before this one; `None` if it has no slots to give. Shards take
    /// turns, because the controller would refuse most simultaneous requests.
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
