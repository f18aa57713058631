//! Restores the keys of a shard that lost its majority from a replica that was set aside.
//!
//! The keys are imported (`import`) through the log of the group that serves the shard now. Keys written since the
//! loss are kept, and listed so that the caller can compare them. A closed shard opens when all its keys are back.
//! The request ids come before the keys, so that no retry finds a key without the id that wrote it (INV-6).

use std::collections::BTreeSet;
use std::iter::Peekable;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_admin_model::{
    ImportCheck, ImportNeeds, PresentKeys, ShardRecovery, ShardUsage, capacity_error,
};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::machine::{Order, RecoveryStep};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::machine::{ExportLimits, ExportedEntry, ExportedForm, Machine};
use raftcache_core::shard::pieces::PieceSource;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::limits::LOCKS_MAX;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Command, Consistency, Error, Generation, Lock, Query, Reason, ReplicaId, Reply, ShardAnswer,
    ShardId, Size, SlotSet,
};
use raftcache_storage::tier;
use xxhash_rust::xxh3::xxh3_64;

use crate::admin::import::{Import, Imported};
use crate::control::recovery_progress::{interrupted, source_replica};
use crate::control::survivor_cache::{Survivor, SurvivorState};
use crate::execute::Inner;
use crate::routing::local_group::LocalGroup;

/// A batch starts only if at least this much time is left, which is more than a batch takes.
const PORTION_TIME: Duration = Duration::from_secs(2);
/// Entries that are imported together.
const PORTION: ExportLimits = ExportLimits { writes_max: 1_024, bytes_max: 512 * 1024 };
/// A request ends after so many batches with present keys, which bounds its answer.
const PRESENT_BATCHES_MAX: usize = 32;
/// Commands with request ids that are in flight together.
const ID_COMMANDS_MAX: usize = 8;

/// The request of `Admin::recover_shard`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecoverShard {
    pub shard: ShardId,
    /// The replica to restore from; by default this node's replica of the lost generation.
    pub replica: Option<ReplicaId>,
    /// The cursor of the previous answer; 0 to start.
    pub next: u32,
    /// Restore the keys even if the cluster lacks the capacity.
    pub allow_eviction: bool,
}

impl<G: LocalGroup> Inner<G> {
    /// See `Admin::recover_shard`.
    pub(crate) async fn recover_shard(
        &self,
        recover: RecoverShard,
        deadline: Instant,
    ) -> Result<ShardRecovery, Error> {
        let RecoverShard { shard, replica, next, .. } = recover;
        let table = Box::pin(self.prepare_recovery(recover, deadline)).await?;
        let placement =
            table.shards.get(&shard).ok_or_else(|| refused("there is no more", shard))?;
        let closed = table.closed.get(&shard);
        let replica = source_replica(&table, shard, self.dispatcher.node, replica)?;
        if next > 0 && table.awaits_recovery(shard) {
            self.recoveries.check_continues(shard, placement, replica, next)?;
        }
        let mut survivor = self.control.survivor(shard, replica, deadline).await?;
        // Slots that had migrated by then live elsewhere, and their keys may have been deleted there.
        let lost = placement.genesis.slots.clone();
        let mut recovery = self.write_back(&survivor, (recover, lost), deadline).await;
        if let (Ok(portion), Some(_)) = (&mut recovery, closed) {
            // Only this recovery has written to a closed shard.
            portion.written += std::mem::take(&mut portion.present);
            portion.present_keys.clear();
        }
        if let (Ok(last), Some(state), Some(_)) = (&mut recovery, &survivor.state, closed)
            && last.next.is_none()
        {
            let lost = &placement.genesis.slots;
            match Box::pin(self.take_locks(shard, state, lost, deadline)).await {
                Ok(refused) => last.refused += refused,
                Err(error) => recovery = Err(error),
            }
        }
        let is_complete = recovery.as_ref().is_ok_and(|portion| match closed {
            Some(_) => self.recoveries.add(next, placement.generation, portion),
            None => portion.next.is_none(),
        });
        if is_complete {
            let closed_generation = closed.map(|_| placement.generation);
            recovery = self.end_recovery(shard, closed_generation, deadline).await.and(recovery);
        }
        if !recovery.as_ref().is_ok_and(|it| it.next.is_some() || !it.present_keys.is_empty()) {
            survivor.state = None;
            survivor.permit.free().await;
        }
        recovery.inspect_err(|error| {
            tracing::warn!(%error, shard = shard.0, next, "shard recovery did not finish");
        })
    }

    /// See `Admin::read_survivor`.
    pub(crate) async fn read_survivor(
        &self,
        shard: ShardId,
        replica: ReplicaId,
        PresentKeys { next, key_hashes }: PresentKeys,
        deadline: Instant,
    ) -> Result<Vec<ExportedEntry>, Error> {
        let survivor = self.control.survivor(shard, Some(replica), deadline).await?;
        let Some(SurvivorState { machine, log_time_ms }) = &survivor.state else {
            return Err(Reason::NotReady.into());
        };
        // Keys only expire, so the batch reaches at least as far as it did in the recovery.
        let mut places = (next..machine.places()).peekable();
        let mut entries =
            read_portion(machine, &mut places, *log_time_ms, survivor.set_aside_unix_ms).await?;
        let wanted = BTreeSet::from_iter(key_hashes);
        entries.retain(|entry| wanted.contains(&xxh3_64(&entry.key)));
        Ok(entries)
    }

    /// Before the first key, restarts a shard that has stopped, waits, or holds a part of another recovery. Returns the table after
    /// that.
    async fn prepare_recovery(
        &self,
        RecoverShard { shard, replica, next, .. }: RecoverShard,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        let mut table = match replica {
            None => Box::pin(self.give_up_stopped(shard, deadline)).await?,
            Some(_) => self.dispatcher.router.table(),
        };
        let placement = table.shards.get(&shard).ok_or_else(|| refused("there is no", shard))?;
        // Only now: a shard that has stopped in a migration blocks the raise until it is given up.
        if !table.reaches_floor() {
            let detail = "keys are recovered after the cluster has raised its level; if slots are moving, run \
                          raftcache migrations --cancel";
            return Err(Reason::UpgradeWaits { detail: detail.to_owned() }.into());
        }
        let begin = Order::Recovery(shard, placement.generation, RecoveryStep::Begin);
        if placement.waits && next == 0 {
            table = self.control.order(begin, deadline).await?;
        } else if placement.generation <= Generation(1) && !placement.waits {
            // Any set-aside replica is older than the shard's current state.
            return Err(refused("there was no loss of majority in", shard));
        } else if next == 0
            && table.empties_for_recovery(shard)
            && !self.can_begin_recovery(shard, placement.generation).await
        {
            // A request that names no survivor of this node must not empty the shard.
            let source = source_replica(&table, shard, self.dispatcher.node, replica)?;
            drop(self.control.survivor(shard, source, deadline).await?);
            // The keys that it has would take the place of the survivor's.
            table = self.control.order(begin, deadline).await?;
        }
        if table.has_source() {
            let problem = format!(
                "{} gets its keys from the source, because the cluster is a follower. If the source is gone, run \
                 raftcache follow promote first",
                shard.0
            );
            return Err(Reason::InvalidArgument { field: "shard", problem }.into());
        }
        Ok(table)
    }

    async fn can_begin_recovery(&self, shard: ShardId, generation: Generation) -> bool {
        let usage = self.usage().await;
        self.recoveries.can_begin(shard, generation, |limit| usage.held(limit).get(&shard).copied())
    }

    /// Takes the survivor's locks again for their owners, so that nobody else gets one before it expires. No client can have taken
    /// one in a closed shard. Returns how many did not fit.
    async fn take_locks(
        &self,
        shard: ShardId,
        SurvivorState { machine, log_time_ms }: &SurvivorState,
        lost: &SlotSet,
        deadline: Instant,
    ) -> Result<u64, Error> {
        // Their time to live counts from the start of this request, so none ends early.
        let held = machine.entries().filter(|entry| {
            entry.is_lock() && entry.is_alive(*log_time_ms) && lost.contains(slot_of(entry.key()))
        });
        let locks = Vec::from_iter(held.map(|entry| Lock {
            key: Bytes::copy_from_slice(entry.key()),
            owner: Bytes::copy_from_slice(&entry.stored_bytes()),
            ttl_ms: entry.deadline_ms - log_time_ms,
            locks_max: LOCKS_MAX.max(self.dispatcher.options.limits.locks_max),
        }));
        let mut refused = 0;
        for locks in locks.chunks(PORTION.writes_max) {
            let take = |lock: &Lock| {
                self.dispatcher.run_internal(shard, Command::Lock(lock.clone()), deadline)
            };
            for reply in join_all(Vec::from_iter(locks.iter().map(take))).await {
                refused += u64::from(!matches!(reply?, Reply::Locked { .. }));
            }
        }
        Ok(refused)
    }

    /// Gives the survivor's request ids to the shards that have its slots now. A later migration takes the ids along.
    async fn inherit_ids(
        &self,
        survivor: &Machine,
        lost: &SlotSet,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (dispatcher, mut left) = (&*self.dispatcher, lost.clone());
        loop {
            let (seen, table) = (dispatcher.router.seen(), dispatcher.router.table());
            let owner = left.iter().find_map(|slot| table.owner(slot));
            let Some(shard) = owner.filter(|_| table.level.has_caller_ids()) else { return Ok(()) };
            let slots = left.intersection(&table.owned_by(shard));
            let mut commands = survivor.ids_to_inherit(&slots).peekable();
            while commands.peek().is_some() {
                let send = |command| dispatcher.run_internal(shard, command, deadline);
                let sent = Vec::from_iter(commands.by_ref().take(ID_COMMANDS_MAX).map(send));
                for reply in join_all(sent).await {
                    if reply? != Reply::Done {
                        return Err(ShardAnswer::mismatch());
                    }
                }
            }
            // Slots that are fenced or gone by now may have left without the ids. None leave a closed shard.
            let query = Query::Size(Size::of(slots.clone()));
            if table.awaits_recovery(shard)
                || dispatcher
                    .serves_slots(shard, query, Consistency::Linearizable, deadline)
                    .await?
            {
                left.remove_all(&slots);
            } else {
                dispatcher.wait_for_migration(seen, deadline).await?;
            }
        }
    }

    /// Opens the generation that has got all keys, if it is closed. Fails if the shard has lost them again.
    async fn end_recovery(
        &self,
        shard: ShardId,
        closed: Option<Generation>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let table = match closed {
            Some(of) => {
                self.control.order(Order::Recovery(shard, of, RecoveryStep::End), deadline).await?
            }
            None => self.dispatcher.router.table(),
        };
        if table.awaits_recovery(shard) { Err(interrupted(shard)) } else { Ok(()) }
    }

    async fn write_back(
        &self,
        survivor: &Survivor,
        (RecoverShard { shard, next, allow_eviction, .. }, lost): (RecoverShard, SlotSet),
        deadline: Instant,
    ) -> Result<ShardRecovery, Error> {
        let mut recovery = ShardRecovery {
            shard,
            replica: survivor.replica,
            set_aside_unix_ms: survivor.set_aside_unix_ms,
            written: 0,
            present: 0,
            present_keys: Vec::new(),
            refused: 0,
            evicted: 0,
            undecided: survivor.state.as_ref().map_or(0, |state| undecided_writes(&state.machine)),
            missing_slots: survivor
                .state
                .as_ref()
                .map_or(0, |it| missing_slots(&it.machine, &lost)),
            skipped_entries: survivor.skipped_entries.clone(),
            next: Some(next),
        };
        let Some(state) = &survivor.state else { return Ok(recovery) };
        let read_at = now();
        let before = match next == 0 && !allow_eviction {
            true => self.check_capacity_for(state, &lost, deadline).await?,
            false => self.usage().await,
        };
        if next == 0 {
            Box::pin(self.inherit_ids(&state.machine, &lost, deadline)).await?;
        }
        // The last portion needs time to wait for a shard that refuses writes for a while.
        let reserve = PORTION_TIME.max(deadline.saturating_duration_since(read_at) / 3);
        let (machine, taken_ms) = (&state.machine, survivor.set_aside_unix_ms);
        let mut places = (next..machine.places()).peekable();
        while let Some(next) = recovery.next {
            let at_ms = state.log_time_ms + millis(now() - read_at);
            let mut entries = read_portion(machine, &mut places, at_ms, taken_ms).await?;
            entries.retain(|entry| lost.contains(slot_of(&entry.key)));
            let hashes = Vec::from_iter(entries.iter().map(|entry| xxh3_64(&entry.key)));
            let now_unix_ms = machine.wall_time_at(at_ms, taken_ms);
            let import = Import {
                entries,
                now_unix_ms,
                replaces: false,
                reaches_closed: true,
                request_id: None,
            };
            let Some(imported) = self.import_portion(import, reserve, deadline).await? else {
                break;
            };
            // Not retried here: after an unknown outcome, a second write could undo a client's delete.
            if let Some(error) = imported.unfinished_because {
                return Err(error);
            }
            recovery.written += imported.written;
            recovery.present += imported.present;
            recovery.refused += imported.refused + imported.incomplete.len() as u64;
            let key_hashes =
                Vec::from_iter(imported.present_at.iter().map(|at| hashes[*at as usize]));
            recovery
                .present_keys
                .extend((imported.present > 0).then_some(PresentKeys { next, key_hashes }));
            recovery.next = places.peek().copied();
            if now() + reserve > deadline || recovery.present_keys.len() == PRESENT_BATCHES_MAX {
                break;
            }
        }
        let mut evicted = self.usage().await.evicted_since(&before);
        // The other shards evict for the applications.
        let table = self.dispatcher.router.table();
        evicted.retain(|of, _| lost.iter().any(|slot| table.owner(slot) == Some(*of)));
        recovery.evicted = evicted.into_values().sum();
        Ok(recovery)
    }

    /// Imports a batch, or the pieces of a large collection. `None` if only `reserve` is left before the last piece.
    /// The shard keeps the earlier pieces, so the next call continues there.
    async fn import_portion(
        &self,
        import: Import,
        reserve: Duration,
        deadline: Instant,
    ) -> Result<Option<Imported>, Error> {
        let [entry @ ExportedEntry { form: ExportedForm::Tree(tree), .. }] = &import.entries[..]
        else {
            return Ok(Some(self.import(import, deadline).await));
        };
        let (mut pieces, mut number, began) = (PieceSource::new(tree.clone()), 0, now());
        loop {
            let entries = vec![entry.with_piece(pieces.piece(number)?)];
            let now_unix_ms = import.now_unix_ms + millis(now() - began);
            let imported = self.import(Import { entries, now_unix_ms, ..import }, deadline).await;
            let Some(&(_, needed)) = imported.incomplete.first() else { return Ok(Some(imported)) };
            // The first piece may only have found the place to continue.
            if number > 0 && now() + reserve > deadline {
                return Ok(None);
            }
            number = needed;
        }
    }

    /// Refuses a recovery that would evict. Returns the usage that it saw.
    async fn check_capacity_for(
        &self,
        survivor: &SurvivorState,
        lost: &SlotSet,
        deadline: Instant,
    ) -> Result<ShardUsage, Error> {
        let SurvivorState { machine, log_time_ms } = survivor;
        let mut needs = ImportNeeds::default();
        needs.add_all(machine.entries(), lost, *log_time_ms);
        let mut check = self.check_needs(&needs).await;
        if check.shortage.is_some() {
            // Keys written since the loss need no further capacity.
            let exist = |keys: Vec<Bytes>| async move { self.exist(&keys, deadline).await };
            needs = ImportNeeds::default();
            needs.add_absent(machine.entries(), lost, *log_time_ms, exist).await?;
            check = self.check_needs(&needs).await;
        }
        check.shortage.map_or(Ok(check.usage), |shortage| Err(capacity_error(&shortage)))
    }

    async fn check_needs(&self, needs: &ImportNeeds) -> ImportCheck {
        self.check_import(&needs.bytes, &needs.keys).await.with_unspillable(&needs.unspillable)
    }
}

async fn read_portion(
    machine: &Machine,
    places: &mut Peekable<Range<u32>>,
    at_ms: u64,
    taken_ms: u64,
) -> Result<Vec<ExportedEntry>, Error> {
    let exported = machine.export(places, at_ms, taken_ms, PORTION);
    let stored = tier::read_bulk(exported.cold()).await;
    let stored = stored.map_err(|error| Reason::StorageFailed { detail: error.to_string() })?;
    Ok(exported.fill(stored))
}

fn refused(what: &str, shard: ShardId) -> Error {
    Reason::InvalidArgument { field: "shard", problem: format!("{what} {shard}") }.into()
}

/// The slots among `lost` whose migration the survivor had not applied.
fn missing_slots(machine: &Machine, lost: &SlotSet) -> u64 {
    (lost.len() - lost.intersection(&machine.ownership().held()).len()) as u64
}

/// The writes of the prepared batches. The other participants may have aborted them, so they are never restored (INV-9).
fn undecided_writes(machine: &Machine) -> u64 {
    machine.all_prepared().map(|prepare| prepare.body.writes().count() as u64).sum()
}

#[cfg(test)]
mod tests {
    use raftcache_core::shard::machine::MachineConfig;
    use raftcache_core::types::batch_commit::{CommitDecision, CommitId, Participant};
    use raftcache_core::types::commands::{
        CommitRecord, Prepare, PrepareBody, PreparedRequest, PreparedWrite,
    };
    use raftcache_core::types::{Batch, Condition, Delete, Level, RoutingEpoch};

    use super::*;

    #[test]
    fn the_writes_of_a_batch_are_undecided_until_it_finishes() {
        let mut machine = Machine::new(MachineConfig {
            bytes_max: 1 << 20,
            hash_seed: 1,
            owned: SlotSet::all(),
            versions_from: 0,
            migrations_after: Default::default(),
            level: Level::MAX,
        });
        let command = Command::Delete(Delete { key: "k".into(), condition: Condition::Always });
        let writes = [1, 2].map(|version| PreparedWrite { version, command: command.clone() });
        let body = PrepareBody {
            last_version: 2,
            slots: SlotSet::all(),
            requests: vec![PreparedRequest { writes: writes.into(), reply: None }],
            ..PrepareBody::default()
        };
        let participants =
            [0, 1].map(|n| Participant { shard: ShardId(n), generation: Generation(1) }).into();
        let batch = CommitId::default();
        let prepare = Arc::new(Prepare { batch, participants, epoch: RoutingEpoch(1), body });
        let finish = CommitRecord::Finish { batch, decision: CommitDecision::Abort };
        for (index, record, undecided) in [(1, CommitRecord::Prepare(prepare), 2), (2, finish, 0)] {
            let entry = Batch { writes: vec![Command::from(record).into()], ..Batch::default() };
            machine.apply_at(index, &entry, &mut Vec::new());
            assert_eq!(undecided_writes(&machine), undecided);
        }
    }
}
