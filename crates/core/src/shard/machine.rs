//! The state machine of a shard's group: it applies log entries and answers reads.
//!
//! Everything here is a function of the log alone: no clock, no random source, no memory pressure.
//! Two replicas that applied the same entries hold the same entries, order and sessions (INV-3).

mod budgets;
mod call_scope;
mod capacity;
mod commands;
mod cross_shard;
mod expired;
mod export;
mod feed_hooks;
mod feed_reads;
mod key_access;
mod last_changes;
mod long;
mod outgoing;
mod overlay;
mod prefetch;
mod read;
mod relocate;
mod replies;
mod scripts;
mod slot_locks;
mod step_runner;
mod store;
#[cfg(any(test, feature = "testing"))]
mod testing;
mod value_pins;
mod walk;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

pub use budgets::record_growth::GrowthProbe;
pub use budgets::work::EarlierGrowth;
pub use capacity::key_limits::entry_bytes_max;
pub use capacity::protected_keys::declared_keys;
pub use commands::{Garbage, decimal_sum};
pub use cross_shard::{
    CrossBatch, CrossOutcome, CrossRequest, CrossRun, HeldOverlay, HeldShards, OverlayAnswer,
    OverlayRequest, ReplyHistory, ShardEffects, TransferState, anchor, needs_all_shards,
    only_lists_keys,
};
pub use expired::room::RoomDemand;
pub use export::{ExportClock, ExportLimits, ExportedEntry, ExportedForm};
pub use long::prebuild::{Prebuilder, RestoreParts};
pub use outgoing::MigrationLag;
pub use overlay::ShardSource;
pub use read::late_answer::LateAnswer;
pub use read::refill::{Refillable, Refilled};
pub use read::{DatabaseStats, Due, MachineStats, byte_range};
pub use relocate::RelocateCursor;
pub use scripts::batch::{ScriptBatch, ScriptMessages, ScriptsRun};
pub use scripts::host::{NoServerReply, ScriptEnvironment, ScriptOutcome, ServerCall};
#[cfg(any(test, feature = "testing"))]
pub use testing::Lookup;

use self::budgets::call_budget::CallBudget;
use self::budgets::trial::Fit;
use self::feed_hooks::MachineFeed;
use self::replies::anchored::reply_of_one_shard;
use super::assembly::Assembly;
use super::batch_state::CommitState;
use super::digest::{of_entry, of_mark};
use super::eviction::{Links, VictimOrder};
use super::expiry::Deadlines;
use super::follower::CopyState;
use super::keyspace::{EntryId, EntryRef, Keyspace, NEVER, logical_bytes};
use super::migration::outgoing::OutgoingMigration;
use super::migration::ownership::Ownership;
use super::migration::staging::Staging;
use super::removals::Removals;
use super::removed_keys::RemovedKeys;
use super::replies::popped_keys::PoppedKeys;
use super::replies::retry_memory::RetryMemory;
use super::replies::session::{RetryStatus, Slots};
use super::script_clock::ScriptClock;
use super::shared_values::{LentValue, SharedValues};
use super::snapshot::SnapshotWalk;
use super::uploads::Uploads;
use super::watcher::SharedWatcher;
use crate::redis::pops::{is_pop, put_backs};
use crate::testing::probe::{Probe, reached};
use crate::types::commands::fields::value_digest;
use crate::types::database::client_key;
use crate::types::limits::{BATCH_WRITES_MAX, KEY_BYTES_MAX, VERSION_EPOCH_BITS};
use crate::types::slot::{Slot, slot_of};
use crate::types::slot_set::SlotSet;
use crate::types::{
    Batch, ClockUpdate, Command, Condition, Expiry, IdempotencyKey, Level, MigrationId, Refusal,
    Reply, Version, Write, positions, wire,
};

/// Expired entries that one log entry reaps, besides two for each of its writes: faster than they can be added, and
/// bounded.
const REAP_STEP: usize = 32;
/// Expired entries that a tick reaps; it carries nothing else.
const REAP_TICK: usize = 1_024;

/// The initial state of a machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MachineConfig {
    /// Limit of logical bytes.
    pub bytes_max: u64,
    /// Seed of the key hash, the same on all replicas.
    pub hash_seed: u64,
    /// Slots the group begins with.
    pub owned: SlotSet,
    /// Versions are above this one: see [`versions_from`].
    pub versions_from: u64,
    /// The group takes part in migrations after this one.
    pub migrations_after: MigrationId,
    /// The level that the group begins with.
    pub level: Level,
}

pub fn version_epoch(version: Version) -> u32 {
    (version.0 >> VERSION_EPOCH_BITS) as u32
}

/// The first version of an epoch. A group that had to start again empty begins the next epoch, above all versions
/// that it assigned or imported, so fencing tokens keep growing (INV-7). An epoch holds 2^50 writes, 35 years at a
/// million a second; the first eight stay exact in JSON.
pub fn versions_from(version_epoch: u32) -> u64 {
    u64::from(version_epoch) << VERSION_EPOCH_BITS
}

/// The parts of a machine that is restored from a snapshot.
#[derive(Debug)]
pub(super) struct RestoredParts {
    pub(super) first_bytes_max: u64,
    pub(super) keyspace: Keyspace,
    pub(super) order: VictimOrder,
    pub(super) retries: RetryMemory,
    pub(super) removals: Removals,
    pub(super) copy: CopyState,
    pub(super) ownership: Ownership,
    pub(super) stagings: BTreeMap<MigrationId, Staging>,
    pub(super) uploads: Uploads,
}

/// The state machine of a shard's group.
#[derive(Debug)]
pub struct Machine {
    /// The rules and formats in force. Invariant: only grows, by `SetLevel`.
    level: Level,
    bytes_max: u64,
    /// The group's initial limit, or `SetEviction::shard_bytes`. The largest value size follows from it.
    first_bytes_max: u64,
    ownership: Ownership,
    /// Data received for slots that are not served yet. Shared so that a snapshot is a list of pointers.
    stagings: BTreeMap<MigrationId, Arc<Staging>>,
    uploads: Uploads,
    /// The values that other shards receive from this one, each with its deadline in log time; not replicated.
    lent: Vec<(Arc<LentValue>, u64)>,
    shared_values: Option<Arc<SharedValues>>,
    /// The last version assigned. Invariant: only grows, and is above all versions of imported slots.
    version: u64,
    /// Invariant: only grows (INV-4).
    log_time_ms: u64,
    /// Wall time less log time, milliseconds; `None` while no majority of the nodes agrees on it.
    wall_offset_ms: Option<i64>,
    /// Invariant: 0 below level 4.
    pub(super) script_clock: ScriptClock,
    keyspace: Keyspace,
    deadlines: Deadlines,
    order: VictimOrder,
    retries: RetryMemory,
    removals: Removals,
    /// Invariant: empty below level 5.
    pub(super) removed_keys: RemovedKeys,
    pub(super) popped: PoppedKeys,
    pub(super) assembly: Assembly,
    pub(super) batches: CommitState,
    /// The role, and on a follower its position in the source's feed.
    copy: CopyState,
    /// Invariant: the wrapping sum of `of_entry` over all entries.
    content_digest: u64,
    /// Invariant: the wrapping sum of `of_mark` over all entries.
    order_digest: u64,
    walk: Option<SnapshotWalk>,
    /// Flushed data that has not been dropped yet; not replicated.
    garbage: Garbage,
    /// Buffers that are kept for their capacity.
    touched: Vec<EntryId>,
    joined: Vec<u8>,
    small_form: Vec<u8>,
    budget: CallBudget,
    distinct_counts: read::distinct_counts::DistinctCounts,
    /// While a call or the scripts of an entry are applied, the limit may be exceeded. False between commands.
    evicts_later: bool,
    /// The outgoing migration, if this replica leads and sends one; not replicated.
    outgoing: Option<Box<OutgoingMigration>>,
    /// Notified of changes; not replicated.
    watcher: Option<SharedWatcher>,
    feed: MachineFeed,
    changes: last_changes::ChangeIndexes,
    expired_queues: expired::queues::ExpiredQueues,
    evictions: u64,
    expirations: u64,
    expired_fields: u64,
    expired_messages: u64,
    touches: u64,
}

impl Machine {
    /// An empty machine at log time 0.
    pub fn new(config: MachineConfig) -> Self {
        let keyspace = Keyspace::new(config.hash_seed);
        let retries = RetryMemory::new(config.hash_seed).at_level(config.level);
        Machine {
            level: config.level,
            bytes_max: config.bytes_max,
            first_bytes_max: config.bytes_max,
            ownership: Ownership::new(config.owned).after(config.migrations_after),
            stagings: BTreeMap::new(),
            uploads: Uploads::default(),
            lent: Vec::new(),
            shared_values: None,
            version: config.versions_from,
            log_time_ms: 0,
            wall_offset_ms: None,
            script_clock: ScriptClock::default(),
            keyspace,
            deadlines: Deadlines::default(),
            order: VictimOrder::at_tick(0),
            retries,
            removals: Removals::new(),
            removed_keys: RemovedKeys::default(),
            popped: PoppedKeys::default(),
            assembly: Assembly::default(),
            batches: CommitState::default(),
            copy: CopyState::default(),
            content_digest: 0,
            order_digest: 0,
            walk: None,
            garbage: Garbage::default(),
            touched: Vec::new(),
            joined: Vec::new(),
            small_form: Vec::new(),
            budget: CallBudget::default(),
            distinct_counts: Default::default(),
            evicts_later: false,
            outgoing: None,
            watcher: None,
            feed: MachineFeed::new(),
            changes: Default::default(),
            expired_queues: Default::default(),
            evictions: 0,
            expirations: 0,
            expired_fields: 0,
            expired_messages: 0,
            touches: 0,
        }
    }

    /// For replaying a log without the group's initial slots: see `Ownership::guessed`.
    pub fn with_guessed_slots(self) -> Self {
        Machine { ownership: Ownership::guessed(), ..self }
    }

    /// Notifies `watcher` of every change from now on.
    pub fn watch(&mut self, watcher: SharedWatcher) {
        self.watcher = Some(watcher);
        self.track_changes();
    }

    /// Inherits the watcher of the machine that this one replaces, and notifies it that every key may have changed.
    pub fn take_over(&mut self, old: &Machine) {
        self.inherit_feed(old);
        self.shared_values.clone_from(&old.shared_values);
        if let Some(watcher) = &old.watcher {
            watcher.all_changed();
            self.watch(watcher.clone());
        }
    }

    /// Builds a machine from restored parts.
    ///
    /// # Errors
    /// If two entries have one version.
    pub(super) fn assemble(
        config: MachineConfig,
        (log_time_ms, wall_offset_ms): (u64, Option<i64>),
        parts: RestoredParts,
    ) -> Result<Self, wire::Error> {
        let RestoredParts {
            first_bytes_max,
            keyspace,
            order,
            retries,
            removals,
            copy,
            ownership,
            stagings,
            uploads,
        } = parts;
        let mut machine = Machine {
            first_bytes_max,
            log_time_ms,
            wall_offset_ms,
            retries: retries.at_level(config.level),
            removals,
            copy,
            ownership,
            uploads,
            ..Machine::new(config)
        };
        machine.stagings.extend(stagings.into_iter().map(|(id, staging)| (id, Arc::new(staging))));
        let mut versions: Vec<(u64, Slot)> = Vec::with_capacity(keyspace.len());
        for (id, entry) in keyspace.entries() {
            versions.push((entry.version, slot_of(entry.key())));
            machine.content_digest = machine.content_digest.wrapping_add(of_entry(&entry));
            if !entry.is_lock() {
                let mark = of_mark(entry.version, keyspace.link(id).mark);
                machine.order_digest = machine.order_digest.wrapping_add(mark);
            }
        }
        versions.sort_unstable();
        // Copied versions come from another cluster. Apply has refused those that would make an order ambiguous.
        if !machine.copy.is_used() && versions.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(wire::Error::Malformed { what: "snapshot versions" });
        }
        drop(versions);
        machine.deadlines = Deadlines::of(&keyspace);
        machine.keyspace = keyspace;
        machine.order = order;
        Ok(machine)
    }

    /// Applies an entry whose index is unknown, and which therefore has no results of scripts. See `apply_at`.
    pub fn apply(&mut self, batch: &Batch, replies: &mut Vec<Reply>) {
        self.apply_at(0, batch, replies);
    }

    /// Applies the log entry at `index`: clock, touches, scripts, writes, then trimming of sessions. Pushes one reply for each write.
    /// Each write gets the next version, and a transaction one for each step.
    ///
    /// # Panics
    /// If a batch that is not long has more than `BATCH_WRITES_MAX` writes, steps of transactions counted, which no
    /// encoder makes and no decoder lets through.
    pub fn apply_at(&mut self, index: u64, batch: &Batch, replies: &mut Vec<Reply>) {
        let positions = positions(&batch.writes);
        assert!(positions <= BATCH_WRITES_MAX || self.is_long(), "a batch is bounded at both ends");
        self.feed_entry(index);
        self.fit_caller_ids();
        self.advance_log_time(batch);
        self.reap(REAP_STEP + 2 * positions);
        self.uploads.expire(self.log_time_ms, &mut self.garbage.trees);
        if self.has_transfers() {
            self.expire_transfers();
        }
        if self.takes_touches() {
            batch.touches.iter().for_each(|hash| self.touch(*hash));
        }
        self.prefetch_writes(&batch.writes);
        replies.reserve(batch.writes.len());
        let scripts = self.apply_scripts(index, &batch.writes, replies);
        if scripts > 0 {
            self.note_ran(0..scripts);
        }
        if self.has_fields_to_reap() {
            self.reap_fields(&batch.writes);
        }
        if self.stream_to_reap(self.log_time_ms).is_some() {
            self.reap_messages(&batch.writes);
        }
        self.budget.entry_work = 0;
        self.budget.entry_memory = 0;
        let mut was_timed = false;
        for (at, write) in batch.writes.iter().enumerate().skip(scripts) {
            // Plain sets share their time, which spares each of them a look at the clock.
            let is_timed = batch.writes.len() > 1 && !matches!(write.command, Command::Set(_));
            if is_timed && !was_timed {
                self.note_ran(at..at);
            }
            let version = self.version + 1;
            self.version += write.command.positions() as u64;
            self.feed_group();
            replies.push(self.write(write, version));
            if is_timed {
                self.note_ran(at..at + 1);
            }
            was_timed = is_timed;
        }
        // After the writes: a retry among them is looked up before its reply can be dropped.
        self.retries.trim();
        self.budget.decompressed = None;
        self.compact();
        self.feed_applied(index);
    }

    /// See `Watcher::ran`.
    fn note_ran(&self, operations: Range<usize>) {
        if let Some(watcher) = &self.watcher {
            watcher.ran(operations);
        }
    }

    /// Advances log time and updates the wall offset.
    fn advance_log_time(&mut self, batch: &Batch) {
        let before_ms = self.log_time_ms;
        self.log_time_ms = before_ms.max(batch.stamp_ms);
        let age_before_ms = self.retries.age_ms();
        self.retries.advance_age(self.log_time_ms - before_ms);
        self.hold_unconfirmed(age_before_ms);
        if let Some(counted_ms) = batch.clock.counted_ms {
            let guessed_ms = self.log_time_ms.saturating_sub(before_ms.max(counted_ms));
            self.extend_locks(before_ms, guessed_ms);
        }
        self.wall_offset_ms = self.wall_offset_after(&batch.clock);
    }

    fn wall_offset_after(&self, clock: &ClockUpdate) -> Option<i64> {
        clock.wall_offset_ms.or(self.wall_offset_ms.filter(|_| !clock.wall_offset_unknown))
    }

    fn write(&mut self, write: &Write, version: u64) -> Reply {
        if self.level < Level::MAX && write.command.level() > self.level {
            let (needed, level) = (write.command.level(), self.level);
            return Reply::Refused(Refusal::LevelTooLow { needed, level });
        }
        // Steps are idempotent, so their replies are not remembered. The sessions that they use get later versions.
        let is_step = write.command.kind().is_step();
        let may_refuse = self.prepared().is_some()
            || (self.charges_staged() && !self.plainly_fits(&write.command));
        let Some(idempotency_key) = write.request_id.as_ref().filter(|_| !is_step) else {
            if let Some(refusal) = self.check_budget(&write.command) {
                return Reply::Refused(refusal);
            }
            return match may_refuse {
                true => self.execute_if_fits(write, version),
                false => self.execute(&write.command, version),
            };
        };
        let slots = Slots::of(&write.command);
        match self.retries.lookup(idempotency_key, &slots, version) {
            RetryStatus::Duplicate(reply) => {
                reached(Probe::RetryAnswered);
                return reply_of_one_shard(reply, &slots);
            }
            RetryStatus::Forgotten => {
                reached(Probe::ReplyForgotten);
                return Reply::Refused(Refusal::SessionExpired);
            }
            RetryStatus::Refused(refusal) => return Reply::Refused(refusal),
            RetryStatus::New => {}
        }
        if let Some(refusal) = self.check_budget(&write.command) {
            return Reply::Refused(refusal);
        }
        if self.is_long()
            && let Err(refusal) = self.admit_long(idempotency_key.origin, &write.command)
        {
            return Reply::Refused(refusal);
        }
        let pops = is_pop(&write.command);
        if pops
            && let Err(refusal) = self
                .admit_pop(idempotency_key.origin)
                .and_then(|()| self.admit_unconfirmed(idempotency_key))
        {
            return Reply::Refused(refusal);
        }
        // The most frequent writes do not compute their slots again.
        let is_owned = slots.as_slice().iter().all(|slot| self.ownership.owned().contains(*slot));
        let reply = match &write.command {
            _ if may_refuse => self.execute_if_fits(write, version),
            Command::Set(set) if is_owned => self.set_owned(set, version),
            Command::Transaction(steps) if is_owned => {
                self.transaction_owned(steps, version, Fit::Certain)
            }
            command => self.execute(command, version),
        };
        // A refusal that may pass later is not remembered. Nothing was applied, so a retry must run: after the slot
        // has arrived, at its new owner, or once it fits.
        let later = Refusal::is_transient;
        if !matches!(&reply, Reply::Refused(refusal) if later(refusal)) {
            self.remember(idempotency_key, slots, (&write.command, &reply), pops, version);
        }
        reply
    }

    #[inline(always)]
    fn remember(
        &mut self,
        id: &IdempotencyKey,
        slots: Slots,
        (command, reply): (&Command, &Reply),
        pops: bool,
        version: u64,
    ) {
        self.retries.remember_id(id, &slots, None);
        if self.is_long() && self.is_large_reply(id.origin, reply)
            || pops && self.would_hold_up_pops(id, reply)
        {
            self.remember_large(id, slots, (command, reply), version);
        } else if pops {
            self.remember_pop(id, slots, (command, reply), version);
        } else {
            self.retries.remember(id, slots, reply, version);
        }
        if pops && self.awaits_confirmation(id) {
            self.record_unconfirmed(put_backs(command, id.id, id.part), version);
        }
        if let Command::PutBack(put_back) = command {
            self.fence_pop(put_back);
        }
    }

    /// The group's level at the last applied entry.
    pub fn level(&self) -> Level {
        self.level
    }

    /// The last version assigned: every later write gets a higher one.
    pub fn version(&self) -> Version {
        Version(self.version)
    }

    /// Commands on strings refuse a key that holds a lock or a collection.
    fn wrong_kind(&self, found: Option<EntryId>) -> bool {
        found.is_some_and(|id| !self.keyspace.get(id).is_string())
    }

    /// Whether the key holds the wrong kind of value for a command that takes a value of any type under this condition.
    fn wrong_kind_for(&self, found: Option<EntryId>, condition: &Condition) -> bool {
        found.is_some_and(|id| is_wrong_kind_for(&self.keyspace.get(id), condition))
    }

    /// Checks the key of a command that changes or removes an existing entry. Such a command adds no bytes, so free
    /// capacity does not matter.
    fn check_key(&self, key: &[u8]) -> Option<Refusal> {
        let key_len = client_key(key).len();
        let (bytes, bytes_max) = (logical_bytes(key_len), self.largest_entry());
        let too_large = || Refusal::TooLarge { bytes, bytes_max };
        self.not_owned(key).or_else(|| (key_len > KEY_BYTES_MAX).then(too_large))
    }

    /// Checks the key and the size of a command that stores a value.
    fn check_put(&self, key: &[u8], value_len: usize) -> Option<Refusal> {
        self.not_owned(key).or_else(|| self.too_large(key, value_len))
    }

    /// The deadline, in log time, of a key that gets `expiry` and had the deadline `kept_ms`. An absolute time is
    /// refused while the wall offset is unknown.
    fn deadline(&self, expiry: Expiry, kept_ms: u64) -> Result<u64, Refusal> {
        Ok(match expiry {
            Expiry::Never => NEVER,
            Expiry::AfterMs(ttl_ms) => self.log_time_ms.saturating_add(ttl_ms),
            Expiry::AtMs(wall_ms) => {
                let wall_offset_ms = self.wall_offset_ms.ok_or(Refusal::NoWallTime)?;
                let log_ms = i128::from(wall_ms) - i128::from(wall_offset_ms);
                u64::try_from(log_ms.max(0)).unwrap_or(NEVER)
            }
            Expiry::Keep | Expiry::KeepOrAfterMs(_) => kept_ms,
        })
    }

    /// The deadline, in log time, of a key that a command creates implicitly.
    fn deadline_after(&self, ttl_ms: Option<u64>) -> u64 {
        ttl_ms.map_or(NEVER, |ttl_ms| self.log_time_ms.saturating_add(ttl_ms))
    }
}

/// A lock is no value, and only a string can be compared.
#[inline]
fn is_wrong_kind_for(entry: &EntryRef<'_>, condition: &Condition) -> bool {
    !entry.is_string() && (entry.is_lock() || condition.reads_value())
}

fn condition_holds(condition: &Condition, current: Option<EntryRef<'_>>) -> bool {
    // The lengths first: they need neither the disk nor decompression.
    let holds = |value: &[u8]| {
        current.is_some_and(|e| e.value_len() == value.len() && e.value_bytes() == value)
    };
    match condition {
        Condition::Always | Condition::WithPrevious => true,
        Condition::IfAbsent => current.is_none(),
        Condition::IfPresent => current.is_some(),
        Condition::IfVersion(version) => current.is_some_and(|e| e.version == version.0),
        Condition::IfValue(value) => holds(value),
        Condition::IfNotValue(value) => !holds(value),
        Condition::IfDigest(digest) => {
            current.is_some_and(|e| value_digest(&e.value_bytes()) == *digest)
        }
        Condition::IfNotDigest(digest) => {
            current.is_none_or(|e| value_digest(&e.value_bytes()) != *digest)
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
