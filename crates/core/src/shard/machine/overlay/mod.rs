//! The private state that a leader's scripts and cross-shard batches run on.
//!
//! It is a second machine that starts empty, at the log time of the scripts' entry. A key is copied into it when a
//! script first uses it; the copy shares a large value. Commands then run through the same code as at apply, so the script
//! sees the replies that apply will compute.
//!
//! `request_steps.rs` runs the steps of one request here, and collects its writes for the log. `budget.rs` counts how
//! much of the log entry and of the shard those requests take. `uses.rs` keeps the shard's idle times true.

pub(super) mod budget;
mod loaded_keys;
pub(super) mod request_steps;
mod uses;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use self::loaded_keys::LoadedKeys;
use super::capacity::evict::Footprint;
use super::prefetch::GROUP;
use super::value_pins::ValuePins;
use super::{Machine, MachineConfig};
use crate::shard::keyspace::{Entry, EntryRef, logical_bytes};
use crate::shard::tiered::{PinnedValue, TieredValue};
use crate::types::commands::{StopCause, SwapDatabases};
use crate::types::database::client_key;
use crate::types::limits::{TOUCHES_PENDING_MAX, VERSION_IMPORTED_MAX};
use crate::types::slot::slot_of;
use crate::types::{
    Batch, Command, Database, Flush, FlushTarget, Keys, MigrationId, Postponed, Refusal,
    RoutingEpoch, Scan, SetEviction, SlotSet,
};

/// The overlay's versions are above all real ones. Only a watch sees them, as a change.
const VERSIONS_FROM: u64 = VERSION_IMPORTED_MAX + (1 << 48);

/// The shard under an overlay.
pub trait ShardSource {
    /// Reads the shard's applied state. If it changes meanwhile, apply refuses the results.
    fn with_machine<T>(&self, read: impl FnOnce(&Machine) -> T) -> T;

    /// Reads the stored bytes of a cold value, outside the machine's lock. With `None`, the script is run again later.
    fn load_value(&self, value: &TieredValue) -> Option<Bytes> {
        Some(value.read_record())
    }

    /// The overlay has read an idle time, which is true only at the leader.
    fn on_idle_time(&self) {}

    /// Sets `bytes` in all aside for an overlay whose request may allocate `bytes_max`, until the overlay is dropped. With
    /// false, the request runs again later.
    fn reserve_memory(&self, bytes: usize, bytes_max: usize) -> bool;
}

pub(super) struct Overlay {
    pub(super) machine: Machine,
    /// The routing epoch of the shard's last `SetEviction`.
    pub(super) epoch: RoutingEpoch,
    /// The keys that were looked up in the shard. The overlay alone knows their state now.
    loaded: LoadedKeys,
    /// Logical bytes of these keys.
    pub(super) loaded_bytes: u64,
    /// The entries of the keys that the current script writes, as it found them.
    undo: BTreeMap<Bytes, Option<Entry>>,
    /// Recency hints for the loaded keys.
    pub(super) touches: Vec<u32>,
    /// Whether a loaded key has a tiered value.
    has_tiered: bool,
    /// Whether the shard counts the uses of its keys.
    is_lfu: bool,
    /// The hashes of the used keys, if the shard may be a follower. Its leader gets them with the `Prepare`.
    pub(super) used: Option<BTreeSet<u32>>,
    /// Those that `take_touches` has not returned yet.
    newly_used: Vec<u32>,
    /// For each database that was swapped or flushed, the shard's database that has its unloaded keys, if any.
    origins: BTreeMap<Database, Option<Database>>,
    /// It has met an expired key or field of the shard, or has listed or counted keys.
    has_met_expiry: AtomicBool,
}

impl Overlay {
    /// An overlay on `shard` for an entry with the stamp and clock of `batch`.
    pub(super) fn new(shard: &Machine, batch: &Batch) -> Self {
        let mut machine = Machine::new(MachineConfig {
            // It never evicts, so this only bounds a value, by what the shard can store. Apply is not stricter.
            bytes_max: 2 * shard.storable_bytes(),
            hash_seed: shard.keyspace.seed(),
            owned: SlotSet::all(),
            versions_from: VERSIONS_FROM,
            migrations_after: MigrationId::default(),
            level: shard.level,
        });
        (machine.first_bytes_max, machine.evicts_later) = (shard.first_bytes_max, true);
        (machine.log_time_ms, machine.wall_offset_ms) = (shard.log_time_ms, shard.wall_offset_ms);
        machine.script_clock = shard.script_clock;
        machine.shared_values.clone_from(&shard.shared_values);
        let received = shard.uploads.incoming.iter().filter(|value| value.next.is_none());
        machine.uploads.incoming.extend(received.cloned());
        machine.budget.shard_collection_bytes_max = Some(shard.collection_bytes_max());
        let SetEviction { sizes, budget, .. } = shard.eviction();
        machine.order.configure(SetEviction { sizes, budget, ..SetEviction::default() });
        machine.advance_log_time(batch);
        // Scripts have their own thread, so they need no first attempt.
        machine.budget.long_limits = shard.may_go_long().then(|| shard.long_limits());
        Overlay {
            machine,
            epoch: shard.eviction().epoch,
            loaded: LoadedKeys::new(shard.keyspace.seed()),
            loaded_bytes: 0,
            undo: BTreeMap::new(),
            touches: Vec::new(),
            has_tiered: false,
            used: None,
            newly_used: Vec::new(),
            is_lfu: shard.eviction().policy.is_lfu(),
            origins: BTreeMap::new(),
            has_met_expiry: AtomicBool::new(false),
        }
    }

    /// A copy of these keys, on which apply tries a request first. Drop it before the real run, which would otherwise
    /// copy the pages that they share.
    pub(super) fn for_trial<'a>(shard: &Machine, keys: impl Iterator<Item = &'a Bytes>) -> Self {
        let mut trial = Overlay::new(shard, &Batch::default());
        // The budgets of locks and collections follow from these, and change when a step takes a lock.
        let SetEviction { shard_memory, sizes, budget, .. } = shard.eviction();
        trial.machine.order.configure(SetEviction {
            shard_memory,
            sizes,
            budget,
            ..SetEviction::default()
        });
        trial.machine.bytes_max = shard.bytes_max;
        trial.machine.budget.shard_collection_bytes_max = shard.budget.shard_collection_bytes_max;
        trial.machine.budget.entry_work = shard.budget.entry_work;
        trial.machine.budget.entry_memory = shard.budget.entry_memory;
        trial.machine.budget.long_limits = shard.budget.long_limits;
        trial.machine.budget.decompressed.clone_from(&shard.budget.decompressed);
        for key in keys {
            if let (Some(entry), None) = (shard.entry(key), trial.machine.entry(key)) {
                trial.machine.insert(&entry);
            }
            trial.before_write(key);
        }
        trial.machine.keyspace.count_locks_of(&shard.keyspace);
        trial
    }

    /// Copies a key from the shard, unless that was done.
    ///
    /// # Errors
    /// The shard does not serve the key's slot.
    pub(super) fn load(&mut self, source: &impl ShardSource, key: &Bytes) -> Result<(), Refusal> {
        if self.loaded.contains(key) {
            return Ok(());
        }
        let (entry, touch) = match self.origins.get(&Database::of(key)) {
            None => source.with_machine(|shard| shard.copy_for_overlay(key))?,
            Some(origin) => (self.copy_from(*origin, source, key)?, None),
        };
        self.loaded.insert(key.clone());
        self.loaded_bytes += logical_bytes(key.len());
        self.touches.extend(touch);
        if let Some(entry) = entry {
            self.has_tiered |= entry.view().tiered().is_some();
            self.note_expiry(&entry.view());
            // Also one that has expired: a watch must learn of its removal.
            self.machine.insert(&entry.view());
        }
        Ok(())
    }

    #[inline]
    fn note_expiry(&self, entry: &EntryRef<'_>) {
        let now_ms = self.machine.log_time_ms;
        if !entry.is_alive(now_ms) || entry.has_expired_field(now_ms) {
            self.has_met_expiry.store(true, Ordering::Relaxed);
        }
    }

    /// Whether its requests may have seen a key or a field as expired that is alive in `shard`.
    pub(super) fn shows_unlogged_expiry(&self, shard: &Machine) -> bool {
        self.has_met_expiry.load(Ordering::Relaxed) && shard.may_expire_by(self.machine.log_time_ms)
    }

    /// The shard's entry with the name of `key` in `origin`, as an entry of `key`.
    #[cold]
    fn copy_from(
        &self,
        origin: Option<Database>,
        source: &impl ShardSource,
        key: &Bytes,
    ) -> Result<Option<Entry>, Refusal> {
        let stored = same_name_in(origin.unwrap_or_default(), key);
        let (entry, _) = source.with_machine(|shard| shard.copy_for_overlay(&stored))?;
        let Some(entry) = entry.filter(|_| origin.is_some()) else { return Ok(None) };
        let pin = entry.view().tiered().map(TieredValue::pin);
        fill_pins(source, pin.as_slice())?;
        Ok(Some(entry.view().renamed(self.machine.keyspace.seed(), key, entry.version)))
    }

    /// The string of each key as the scripts see it, or this field of its hash; `None` if that is absent or the key has
    /// another type. It loads none of the keys, so a million look-ups leave the overlay empty.
    ///
    /// # Errors
    /// Fails as `load` and `pin_values` do, or if the values exceed one reply.
    pub(super) fn look_up(
        &mut self,
        source: &impl ShardSource,
        keys: &[Bytes],
        field: Option<&[u8]>,
    ) -> Result<Vec<Option<Bytes>>, Refusal> {
        let (mut values, mut found) =
            (Vec::with_capacity(keys.len()), Vec::<Option<Entry>>::with_capacity(GROUP));
        let (mut bytes, bytes_max) = (0, self.machine.budget_limits().reply_bytes);
        for group in keys.chunks(GROUP) {
            source.with_machine(|shard| {
                shard.prefetch(group.iter());
                group
                    .iter()
                    .try_for_each(|key| self.peek(shard, key).map(|entry| found.push(entry)))
            })?;
            // Outside the machine's lock: a value may be long, compressed or cold.
            for entry in found.drain(..) {
                let pin = entry
                    .as_ref()
                    .filter(|_| field.is_none())
                    .and_then(|entry| entry.view().tiered().map(TieredValue::pin));
                fill_pins(source, pin.as_slice())?;
                let value = entry.and_then(|entry| self.value_of(&entry.view(), field));
                bytes += value.as_ref().map_or(0, Bytes::len);
                if bytes > bytes_max {
                    return Err(Refusal::ScriptStopped {
                        cause: StopCause::ReplySize,
                        limit: bytes_max as u64,
                    });
                }
                values.push(value);
            }
        }
        Ok(values)
    }

    /// The live entry that `load` would give the key.
    fn peek(&mut self, shard: &Machine, key: &Bytes) -> Result<Option<Entry>, Refusal> {
        shard.check_script_slot(slot_of(key))?;
        let entry = match self.origins.get(&Database::of(key)) {
            _ if self.loaded.contains(key) => self.machine.entry(key),
            Some(origin) => origin.and_then(|origin| shard.entry(&same_name_in(origin, key))),
            None => {
                // The leader keeps no more.
                if self.touches.len() < TOUCHES_PENDING_MAX {
                    self.touches.extend(shard.wants_touch(key));
                }
                self.mark_used_in(shard, key);
                shard.entry(key)
            }
        };
        let entry = entry.inspect(|entry| self.note_expiry(entry));
        Ok(entry.filter(|entry| entry.is_alive(self.machine.log_time_ms)).map(EntryRef::to_entry))
    }

    fn value_of(&self, entry: &EntryRef<'_>, field: Option<&[u8]>) -> Option<Bytes> {
        let Some(field) = field else { return entry.is_string().then(|| entry.value()) };
        let hash = entry.collection()?.hash()?;
        hash.live_at(self.machine.log_time_ms).get(field).map(Bytes::copy_from_slice)
    }

    fn origin(&self, database: Database) -> Option<Database> {
        self.origins.get(&database).copied().unwrap_or(Some(database))
    }

    /// Pins and loads the values that `add` names among the loaded keys.
    ///
    /// # Errors
    /// The source cannot load one now.
    #[inline]
    pub(super) fn pin_values(
        &self,
        source: &impl ShardSource,
        add: impl FnOnce(&mut ValuePins<'_>),
    ) -> Result<Vec<PinnedValue>, Refusal> {
        if !self.has_tiered {
            return Ok(Vec::new());
        }
        let mut needed = ValuePins::new(&self.machine);
        add(&mut needed);
        needed.note_reads();
        fill_pins(source, &needed.pins)?;
        Ok(needed.pins)
    }

    /// One page of the keys as the scripts see them, and where the next page begins. It loads none of them.
    pub(super) fn scan(&self, source: &impl ShardSource, scan: &Scan) -> Keys {
        self.has_met_expiry.store(true, Ordering::Relaxed);
        let page_of = |machine: &Machine, scan: &Scan| {
            let page = machine.scan(scan, 0).expect("nothing is due before log time 0");
            (Vec::from_iter(page.positions.into_iter().zip(page.keys)), page.next)
        };
        let (mut found, shard_next) = source.with_machine(|shard| {
            let Some(origin) = self.origin(scan.database) else { return (Vec::new(), None) };
            let (mut found, next) = page_of(shard, &Scan { database: origin, ..scan.clone() });
            found.retain(|(_, key)| {
                !self.loaded.contains(&scan.database.stored_key(key.clone()))
                    && self.is_alive_in(shard, &origin.stored_key(key.clone()))
            });
            (found, next)
        });
        let last = shard_next.map_or(scan.last, |next| next - 1);
        let (own, own_next) = page_of(&self.machine, &Scan { last, ..scan.clone() });
        found.retain(|(position, _)| own_next.is_none_or(|next| *position < next));
        found.extend(own);
        let (positions, keys) = found.into_iter().unzip();
        Keys { keys, positions, next: own_next.or(shard_next) }
    }

    /// The live keys of a database as the scripts see them.
    pub(super) fn size(&self, source: &impl ShardSource, database: Database) -> u64 {
        self.has_met_expiry.store(true, Ordering::Relaxed);
        let log_time_ms = self.machine.log_time_ms;
        let own = self.machine.keys_alive_at(database, log_time_ms);
        let Some(origin) = self.origin(database) else { return own as u64 };
        let copied = self.loaded.iter().filter(|key| {
            Database::of(key) == database
                && source.with_machine(|shard| self.is_alive_in(shard, &same_name_in(origin, key)))
        });
        let in_shard = source.with_machine(|shard| shard.keys_alive_at(origin, log_time_ms));
        // Saturating: the shard may change under the scripts of a deposed leader.
        (in_shard.saturating_sub(copied.count()) + own) as u64
    }

    /// By the overlay's log time, which is ahead of the shard's.
    fn is_alive_in(&self, shard: &Machine, key: &[u8]) -> bool {
        shard.entry(key).is_some_and(|entry| entry.is_alive(self.machine.log_time_ms))
    }

    /// Returns the version of the flush. `roll_back` does not undo it. No watch may follow on this overlay: it would miss
    /// the flushed keys that were not loaded.
    pub(super) fn flush(&mut self, target: FlushTarget) -> u64 {
        match target {
            FlushTarget::Database(database) => self.origins.extend([(database, None)]),
            FlushTarget::All | FlushTarget::Unspecified => {
                self.origins.extend(Database::all().map(|database| (database, None)))
            }
        }
        let version = self.machine.extra_version();
        self.machine.execute(&Command::Flush(Flush { slots: SlotSet::all(), target }), version);
        drop(self.machine.take_garbage());
        version
    }

    /// Exchanges the loaded keys now, and the others when they are loaded. `roll_back` does not undo it.
    ///
    /// # Errors
    /// Fails as `load` and `pin_values` do.
    pub(super) fn swap(
        &mut self,
        source: &impl ShardSource,
        swap: SwapDatabases,
    ) -> Result<(), Refusal> {
        // The names of locks stay in their databases, so `origins` must not apply to them.
        let mut pairs: BTreeSet<[Bytes; 2]> = source.with_machine(|shard| {
            let locks = shard.deadlines.locks().map(|id| shard.keyspace.get(id).key());
            locks
                .filter(|key| shard.not_owned(key).is_none())
                .filter_map(|key| swap.pair_of(key))
                .collect()
        });
        pairs.extend(self.loaded.iter().filter_map(|key| swap.pair_of(key)));
        for pair in &pairs {
            for key in pair {
                self.load(source, key)?;
                self.before_write(key);
            }
            let _pins =
                self.pin_values(source, |pins| pair.iter().for_each(|key| pins.add_key(key)))?;
            self.machine.exchange(pair);
        }
        let [first, second] = swap.databases();
        self.origins.extend([(first, self.origin(second)), (second, self.origin(first))]);
        Ok(())
    }

    /// Whether the current script has written the key.
    pub(super) fn has_written(&self, key: &Bytes) -> bool {
        self.undo.contains_key(key)
    }

    /// Records the state of a loaded key before a write.
    pub(super) fn before_write(&mut self, key: &Bytes) {
        let current = || self.machine.entry(key).map(EntryRef::to_entry);
        self.undo.entry(key.clone()).or_insert_with(current);
    }

    /// Keeps the current script's writes.
    pub(super) fn commit(&mut self) {
        self.undo.clear();
    }

    /// The size of the keys that the current script writes, before and after.
    pub(super) fn footprints(&self) -> [Footprint; 2] {
        let of =
            |entry: Option<EntryRef<'_>>| entry.as_ref().map(Footprint::of).unwrap_or_default();
        self.changes().fold([Footprint::default(); 2], |[before, after], [old, new]| {
            [before.plus(of(old)), after.plus(of(new))]
        })
    }

    /// The entry of each key that the current script writes, before and after.
    pub(super) fn changes(&self) -> impl Iterator<Item = [Option<EntryRef<'_>>; 2]> {
        self.undo.iter().map(|(key, old)| [old.as_ref().map(Entry::view), self.machine.entry(key)])
    }

    /// Drops the current script's writes.
    pub(super) fn roll_back(&mut self) {
        while let Some((key, old)) = self.undo.pop_first() {
            self.machine.reset_key(&key, old.as_ref());
        }
        // INV-8: the next request has the whole limit on memory again.
        drop(self.machine.take_garbage());
    }
}

impl Machine {
    /// Whether an overlay with this stamp may show a key or a field as expired that is alive by log time. The stamp must then
    /// be logged before any reply, or a later leader could show the key again (INV-4).
    pub fn may_expire_by(&self, stamp_ms: u64) -> bool {
        self.log_time_ms < stamp_ms && self.next_deadline_ms().is_some_and(|ms| ms <= stamp_ms)
    }
}

fn fill_pins(source: &impl ShardSource, pins: &[PinnedValue]) -> Result<(), Refusal> {
    for pin in pins.iter().filter(|pin| !pin.is_loaded()) {
        pin.fill(source.load_value(pin.value()).ok_or(Refusal::Postponed(Postponed::ColdValue))?);
    }
    Ok(())
}

fn same_name_in(database: Database, stored: &Bytes) -> Bytes {
    database.stored_key(stored.slice_ref(client_key(stored)))
}
