//! Predicts the cost of applying writes. A log entry is applied without a pause, and blocks the shard meanwhile.
//!
//! A few bytes in the log can be much work: a first append copies the value it appends to, and a replaced or
//! deleted value is freed. So the bytes that writes will touch are summed before the writes go into one entry. Small values
//! are not counted: their number is bounded. Calls on collections count their work as they run (`call_budget`).
//!
//! How much writes add to the shard is predicted here as well.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;

use super::call_budget::new_collection_bytes_max;
use super::record_growth;
use crate::redis::delivery_growth;
use crate::shard::keyspace::{LARGE_BYTES, logical_bytes};
use crate::shard::machine::Machine;
use crate::shard::machine::scripts::batch::expected_growth;
use crate::types::commands::tied_steps::is_among_tied;
use crate::types::limits::{COPIED_VALUE_BYTES_MAX, FLAT_VALUE_BYTES_MAX, FLOAT_BYTES_MAX};
use crate::types::{
    Call, CallEffect, Command, Condition, Fill, Query, Set, Transaction, TransactionStep, Write,
};

/// Most bytes that an entry holds beside the key and the value of its command: a counter's digits, the times of a
/// fill.
const EXTRA_BYTES_MAX: usize = 20;

/// What the growth of a write depends on among the writes before it.
#[derive(Debug, Default)]
pub struct EarlierGrowth {
    largest: u64,
    saved: u64,
    moved: u64,
    padded: BTreeMap<Bytes, usize>,
}

/// The running total of the bytes that a log entry's writes will touch.
#[derive(Debug, Default)]
pub(in crate::shard::machine) struct ApplyWork<'a> {
    /// Counts large values only.
    pub(in crate::shard::machine) bytes: usize,
    /// The value lengths after the writes so far, where they differ from the machine's. An upper bound where a
    /// write may be refused.
    made: BTreeMap<&'a Bytes, usize>,
    /// Whether a key holds an edited string after the writes so far, where that may differ from the machine's state.
    edited: BTreeMap<&'a Bytes, bool>,
    /// The keys that are counted as loaded from the tier.
    loaded: BTreeSet<&'a Bytes>,
    /// The key of the last step that may have decompressed its string, which the next step then finds plain.
    last_used: Option<&'a Bytes>,
    /// One of the writes so far sets a compressed value.
    pub(in crate::shard::machine) has_compressed: bool,
    /// Counts every value that a transaction reads: a replica may have to load or decompress it. Only for the leader's
    /// choice of an entry's writes, which is no rule of apply.
    counts_all_reads: bool,
    /// A lock at another key may refuse the current step.
    may_be_refused: bool,
}

impl<'a> ApplyWork<'a> {
    pub(in crate::shard::machine) fn touch(&mut self, value_bytes: usize) {
        if value_bytes > LARGE_BYTES {
            self.bytes = self.bytes.saturating_add(value_bytes);
        }
    }

    /// Counts a value that is copied or freed. A paged string is shared instead, and freed outside apply.
    pub(in crate::shard::machine) fn touch_flat(&mut self, value_bytes: usize) {
        if value_bytes <= FLAT_VALUE_BYTES_MAX {
            self.touch(value_bytes);
        }
    }

    /// Counts a value only if it is long enough to be paged.
    #[inline]
    pub(in crate::shard::machine) fn touch_paged(&mut self, value_bytes: usize) {
        if value_bytes > FLAT_VALUE_BYTES_MAX {
            self.touch(value_bytes);
        }
    }

    /// Records that a key's value length changes from `before` to `value_bytes`.
    fn make(&mut self, key: &'a Bytes, before: usize, value_bytes: usize) {
        // A value that was small and stays small need not be tracked; `grow` tracks those that grow.
        if before.max(value_bytes) > LARGE_BYTES || self.made.contains_key(key) {
            self.made.insert(key, value_bytes);
            self.edited.insert(key, false);
        }
    }

    /// Records the new length of a value that grew.
    pub(in crate::shard::machine) fn grow(&mut self, key: &'a Bytes, value_bytes: usize) {
        self.made.insert(key, value_bytes);
    }
}

/// Whether a command computes a plain string from the values of its keys.
fn stores_plain(command: &Command) -> bool {
    match command {
        Command::Append(_) | Command::SetRange(_) => true,
        Command::Call(call) => call.effect == CallEffect::Strings,
        _ => false,
    }
}

impl Machine {
    /// The bytes that compression saves of a key's value.
    pub(in crate::shard::machine) fn saved_bytes(&self, key: &[u8]) -> u64 {
        match self.keyspace.saved_bytes() {
            0 => 0,
            _ => self.live_entry(key).map_or(0, |entry| entry.saved_bytes() as u64),
        }
    }

    /// Adds a read of a whole flat value that the size of its reply does not bound. Apply counts it if it decompresses.
    fn add_whole_read(&self, key: &Bytes, work: &mut ApplyWork<'_>) {
        if work.counts_all_reads || self.may_be_compressed(key, work) {
            work.touch_flat(self.length(key, work));
        }
    }

    /// Adds a step that uses a part of a string, from level 5 on. Only the leader counts that a replica may have to load it.
    pub(in crate::shard::machine) fn add_use<'a>(&self, key: &'a Bytes, work: &mut ApplyWork<'a>) {
        work.last_used = Some(key);
        if work.counts_all_reads && self.keyspace.tier().is_some() && work.loaded.insert(key) {
            work.touch_flat(self.length(key, work));
        }
    }

    fn add_range_read<'a>(&self, key: &'a Bytes, work: &mut ApplyWork<'a>) {
        if !self.level.has_edited_strings() {
            return self.add_whole_read(key, work);
        }
        if work.last_used != Some(key) && self.may_be_compressed(key, work) {
            work.touch_flat(self.length(key, work));
        }
        self.add_use(key, work);
    }

    fn may_be_compressed(&self, key: &Bytes, work: &ApplyWork<'_>) -> bool {
        (work.has_compressed || self.keyspace.saved_bytes() > 0)
            && (work.made.contains_key(key) || self.saved_bytes(key) > 0)
    }

    /// Whether a key holds an edited string after the writes in `work`.
    pub(in crate::shard::machine) fn is_edited(&self, key: &Bytes, work: &ApplyWork<'_>) -> bool {
        let stored = || self.keyspace.large() > 0 && self.edited_len(key) > 0;
        self.level.has_edited_strings() && work.edited.get(key).copied().unwrap_or_else(stored)
    }

    /// False if a write of this length is surely refused.
    #[inline]
    pub(in crate::shard::machine) fn may_have_length(
        &self,
        key: &[u8],
        value_bytes: usize,
    ) -> bool {
        value_bytes <= FLAT_VALUE_BYTES_MAX || self.too_large(key, value_bytes).is_none()
    }

    /// Adds a write of `written` bytes that takes a string from one of the `lengths` to the other. It copies a flat string,
    /// and of a paged or an edited one the written and the added bytes.
    pub(in crate::shard::machine) fn add_edit<'a>(
        &self,
        key: &'a Bytes,
        lengths: Range<usize>,
        written: usize,
        work: &mut ApplyWork<'a>,
    ) {
        let is_edited = lengths.end <= FLAT_VALUE_BYTES_MAX && self.is_edited(key, work);
        let has_chunks = is_edited || lengths.start > FLAT_VALUE_BYTES_MAX;
        work.touch(if has_chunks { lengths.len().max(written) } else { lengths.end });
        if is_edited {
            self.add_use(key, work);
        } else if lengths.end > LARGE_BYTES {
            work.edited.insert(key, true);
        }
        if self.may_have_length(key, lengths.end) {
            work.grow(key, lengths.end);
        }
    }

    /// The part of a write's `growth_to` that earlier writes have counted in `padded`. Without it, a pipeline that builds
    /// a bitmap would ask for the bitmap's size once for each bit.
    #[inline(never)]
    fn repeated_padding(&self, command: &Command, padded: &mut BTreeMap<Bytes, usize>) -> u64 {
        let (key, length) = match command {
            _ if !self.level.has_range_accounting() => return 0,
            Command::SetRange(range) => (&range.key, range.offset),
            Command::Call(call) if call.keys.len() == 1 => (&call.keys[0], call.length_max as u64),
            _ => return 0,
        };
        let added = self.growth_to(Some(key), length);
        let counted = padded.entry(key.clone()).or_default();
        let repeated = added.min(*counted);
        *counted = added.max(*counted);
        repeated as u64
    }

    /// 0 unless the key holds a paged string.
    fn paged_len(&self, key: &[u8]) -> usize {
        self.live_entry(key).filter(|entry| entry.is_paged()).map_or(0, |entry| entry.value_len())
    }

    /// 0 unless the key holds an edited string.
    fn edited_len(&self, key: &[u8]) -> usize {
        self.live_entry(key).filter(|entry| entry.is_edited()).map_or(0, |entry| entry.value_len())
    }

    /// Upper bound of the zeros and other bytes that a write adds to reach `length`. A paged or an edited string is
    /// subtracted, or each edit would ask for its size again.
    fn growth_to(&self, key: Option<&Bytes>, length: u64) -> usize {
        match key {
            Some(key) if length > FLAT_VALUE_BYTES_MAX as u64 => {
                let length = length.min(self.request_limits().value_bytes as u64) as usize;
                length.saturating_sub(self.paged_len(key))
            }
            Some(key) if length > COPIED_VALUE_BYTES_MAX as u64 => {
                (length as usize).saturating_sub(self.edited_len(key))
            }
            _ => length as usize,
        }
    }

    /// How many of these units fit into `bytes_max` of work together. A first unit that exceeds it alone counts as
    /// fitting.
    pub fn units_within<'a>(
        &self,
        units: impl Iterator<Item = &'a [Write]>,
        bytes_max: usize,
    ) -> usize {
        let mut work = ApplyWork { counts_all_reads: true, ..ApplyWork::default() };
        let mut fit = 0;
        for unit in units {
            unit.iter().for_each(|write| self.add_work(&write.command, &mut work));
            if work.bytes > bytes_max {
                return fit.max(1);
            }
            fit += 1;
        }
        fit
    }

    /// Upper bound of the logical bytes that these writes add if they are applied now. Replaced values are not
    /// subtracted, and incoming slots are not counted. In a long entry, record maps can grow more (`record_growth`).
    pub fn growth(&self, writes: &[Write]) -> u64 {
        if self.is_follower() {
            return Self::replicated_growth(writes);
        }
        let mut earlier = EarlierGrowth::default();
        let mut add = |command: &Command| self.growth_after(command, &mut earlier);
        let of_write = |write: &Write| match &write.command {
            Command::Transaction(transaction) => {
                let of_step = |step: &TransactionStep| match step {
                    TransactionStep::Write(command) => add(command),
                    TransactionStep::Read(_) => 0,
                };
                transaction.steps.iter().map(of_step).sum()
            }
            command => add(command),
        };
        writes.iter().map(of_write).sum()
    }

    /// What one command or step adds to `growth`, outside a follower.
    #[inline]
    pub fn growth_after(&self, command: &Command, earlier: &mut EarlierGrowth) -> u64 {
        // A copy may be of a value that an earlier write makes.
        let mut bytes = self.growth_of(command, earlier.largest);
        // Likewise, a write may store an earlier one's compressed value plain.
        match command {
            Command::Set(Set { value, .. })
            | Command::GetSet(Set { value, .. })
            | Command::Fill(Fill { value, .. }) => {
                earlier.saved = earlier.saved.max((value.plain_len() - value.data.len()) as u64);
            }
            Command::Copy(copy) | Command::Rename(copy) => {
                earlier.saved = earlier.saved.max(self.saved_bytes(&copy.key));
                // An edit may build a renamed string again, which `growth_to` takes for present.
                earlier.moved += (self.paged_len(&copy.key) + self.edited_len(&copy.key)) as u64;
                earlier.padded.remove(&copy.key);
            }
            _ if stores_plain(command) => {
                bytes += earlier.saved + std::mem::take(&mut earlier.moved);
                // A copy of the result also has the bytes that `growth_to` has subtracted.
                let held = command.keys().next().map_or(0, |key| self.edited_len(key));
                earlier.largest = earlier.largest.max(bytes + held as u64);
                return bytes - self.repeated_padding(command, &mut earlier.padded);
            }
            _ => {}
        }
        earlier.largest = earlier.largest.max(bytes);
        bytes
    }

    pub(in crate::shard::machine) fn growth_of(&self, command: &Command, largest: u64) -> u64 {
        let inflation = match self.keyspace.saved_bytes() > 0 && stores_plain(command) {
            true => command.keys().map(|key| self.saved_bytes(key)).max().unwrap_or(0),
            false => 0,
        };
        let with = |more: usize| logical_bytes(command.payload_bytes() + more) + inflation;
        match command {
            Command::Copy(copy) => {
                let found = self.keyspace.find(self.keyspace.hash_of(&copy.key), &copy.key);
                with(0) + found.map_or(0, |id| self.keyspace.get(id).bytes()).max(largest)
            }
            Command::Rename(_) => with(0),
            Command::SetRange(range) => with(self.growth_to(Some(&range.key), range.offset)),
            Command::IncrementFloat(_) => with(FLOAT_BYTES_MAX),
            Command::PutBack(put_back) => {
                // An estimate: a sorted set stores each member twice.
                let reply = self.retries.reply(&put_back.pop_id());
                reply.map_or(0, |reply| with(EXTRA_BYTES_MAX + 2 * reply.bytes()))
            }
            Command::Migrate(_) => 0,
            Command::CrossShard(record) => record.body().map_or(0, |body| body.growth_bytes),
            Command::TransferValue(step) => self.growth_of_transfer(step),
            Command::RestorePiece(restore) => self.growth_of_piece(restore),
            Command::Call(call) => {
                let added = self.growth_to(call.keys.first(), call.length_max as u64);
                self.growth_of_call(call, with(added), largest)
            }
            Command::Script(script) => expected_growth(script),
            _ if command.may_increase_size() => with(EXTRA_BYTES_MAX),
            _ => 0,
        }
    }

    /// `entry_bytes` is the size of an entry that holds the call's keys and arguments.
    fn growth_of_call(&self, call: &Call, entry_bytes: u64, largest: u64) -> u64 {
        let entries = || call.keys.iter().filter_map(|key| self.live_entry(key));
        let of_new = |elements, bytes| entry_bytes + new_collection_bytes_max(elements, bytes);
        match call.effect {
            CallEffect::Reads
            | CallEffect::Dumps
            | CallEffect::Removes
            | CallEffect::Pops
            | CallEffect::Prunes => 0,
            CallEffect::Edits | CallEffect::Writes => record_growth::expected_growth(call),
            CallEffect::Loads if call.length_max == Call::LENGTH_CEILING => self.collection_share(),
            CallEffect::Loads => logical_bytes(call.keys[0].len() + call.length_max),
            CallEffect::Strings if call.keys.len() < 2 => entry_bytes,
            // One key may get the value of another.
            CallEffect::Strings => {
                let grown = |is_paged| if is_paged { largest } else { 0 };
                let copied = entries().map(|entry| entry.bytes() + grown(entry.is_paged())).max();
                entry_bytes + copied.map_or(0, |copied| copied.max(largest))
            }
            CallEffect::Adds | CallEffect::Moves => {
                let elements = call.args.len().max(1);
                let bytes = EXTRA_BYTES_MAX
                    + call.length_max
                    + call.args.iter().map(Bytes::len).sum::<usize>();
                match call.target().and_then(|key| self.live_entry(key)?.collection()) {
                    Some(held) => {
                        let after = held.bytes_after_max(elements, bytes);
                        logical_bytes(after.saturating_sub(held.logical_bytes()) as usize)
                    }
                    None => of_new(elements, bytes),
                }
            }
            CallEffect::Delivers => {
                let streams = entries().filter_map(|entry| entry.collection()?.stream());
                streams.map(|stream| logical_bytes(delivery_growth(call, stream) as usize)).sum()
            }
            CallEffect::Expires => {
                let held =
                    entries().find_map(|entry| entry.collection()?.hash()).unwrap_or_default();
                let bytes = call.args.iter().map(Bytes::len).sum();
                entry_bytes + held.growth_with_deadlines(call.args.len(), bytes)
            }
            CallEffect::Stores => {
                let sources =
                    call.keys.iter().skip(1).filter_map(|key| self.live_entry(key)?.collection());
                let (elements, bytes) = sources.fold((0, largest), |(elements, bytes), source| {
                    (elements + source.len(), bytes + source.logical_bytes())
                });
                of_new(elements, bytes as usize).min(self.collection_share())
            }
        }
    }

    /// Bytes of large values that a transaction will touch if it is applied now, at most.
    pub(in crate::shard::machine) fn work_of(&self, transaction: &Transaction) -> usize {
        let mut work = ApplyWork::default();
        self.add_steps(transaction, &mut work);
        work.bytes
    }

    pub(in crate::shard::machine) fn add_steps<'a>(
        &self,
        transaction: &'a Transaction,
        work: &mut ApplyWork<'a>,
    ) {
        for watch in &transaction.watches {
            if watch.condition.reads_value() {
                self.add_whole_read(&watch.key, work);
                work.touch_paged(self.length(&watch.key, work));
            }
        }
        let mut has_locks = self.has_locks();
        for (at, step) in transaction.steps.iter().enumerate() {
            match step {
                TransactionStep::Write(command) => {
                    has_locks |= matches!(command, Command::Lock(_));
                    work.may_be_refused = has_locks && is_among_tied(&transaction.steps, at);
                    self.add_work(command, work);
                    work.may_be_refused = false;
                }
                TransactionStep::Read(Query::Call(call)) => _ = self.work_of_reading(call, work),
                TransactionStep::Read(Query::GetRange(range)) => {
                    self.add_range_read(&range.key, work)
                }
                TransactionStep::Read(Query::Get(get)) if work.counts_all_reads => {
                    work.touch(self.length(&get.key, work));
                }
                TransactionStep::Read(_) => {}
            }
        }
    }

    /// Adds a write that replaces a value if the condition holds: it touches the old value.
    pub(in crate::shard::machine) fn add_put<'a>(
        &self,
        key: &'a Bytes,
        value_bytes: usize,
        condition: &Condition,
        work: &mut ApplyWork<'a>,
    ) {
        let before = self.length(key, work);
        if condition.reads_value() {
            work.touch(before)
        } else {
            work.touch_flat(before)
        }
        let surely = condition.always_holds() && !work.may_be_refused;
        if self.may_have_length(key, value_bytes) {
            work.make(key, before, if surely { value_bytes } else { value_bytes.max(before) });
        }
    }

    /// The length of a key's value after the writes in `work`.
    pub(in crate::shard::machine) fn length(&self, key: &Bytes, work: &ApplyWork<'_>) -> usize {
        match work.made.get(key) {
            Some(made) => *made,
            None if self.keyspace.large() == 0 => 0,
            None => {
                let found = self.keyspace.find(self.keyspace.hash_of(key), key);
                let entry = found.map(|id| self.keyspace.get(id));
                // An expired entry is reaped on look-up, whatever the write does.
                let alive = entry.filter(|entry| entry.is_alive(self.log_time_ms));
                alive.map_or(0, |entry| entry.value_len())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::machine::tests::{apply, at, config_at, put, write};
    use crate::types::{
        Append, CopyKey, Delete, Expire, ExpireCondition, Expiry, Level, SetRange, Value, ValueKind,
    };

    const MIB: usize = 1 << 20;

    fn value(len: usize) -> Value {
        Value { data: vec![b'v'; len].into(), kind: ValueKind::Bytes }
    }

    fn expire(key: &'static str) -> Vec<Write> {
        let (expiry, condition) = (Expiry::AfterMs(9), ExpireCondition::Always);
        vec![write(Command::Expire(Expire { key: key.into(), expiry, condition }))]
    }

    fn append(len: usize) -> Vec<Write> {
        vec![write(Command::Append(Append {
            key: "new".into(),
            value: value(len),
            new_ttl_ms: None,
        }))]
    }

    fn fit(machine: &Machine, units: &[Vec<Write>]) -> usize {
        machine.units_within(units.iter().map(|unit| &unit[..]), 16 * MIB)
    }

    fn set_range(key: &str, offset: usize, len: usize) -> Vec<Write> {
        let (key, offset) = (Bytes::from(key.to_owned()), offset as u64);
        vec![write(Command::SetRange(SetRange {
            key,
            offset,
            value: value(len),
            new_ttl_ms: None,
        }))]
    }

    #[test]
    fn only_the_first_edit_of_a_large_value_counts_it_whole_from_level_5() {
        let machines = [Level::FOUR, Level::MAX].map(|at| Machine::new(config_at(at, 100 << 20)));
        let fits = |units: &[Vec<Write>]| machines.each_ref().map(|machine| fit(machine, units));
        let last_byte = |key: &str| set_range(key, MIB - 1, 1);
        assert_eq!(fits(&vec![last_byte("r"); 100]), [16, 100]);
        let apart = Vec::from_iter((0..100).map(|number| last_byte(&format!("r{number}"))));
        assert_eq!(fits(&apart), [16, 16], "each is the first edit of its key");
        let long = vec![set_range("r", 0, 200_000); 100];
        assert_eq!(fits(&long), [16 * MIB / 200_000; 2], "the written bytes always count");
        let mut appends = vec![append(200_000)];
        appends.resize(1_000, append(1));
        assert_eq!(fits(&appends), [16 * MIB / 200_000, 1_000]);
        let [flat, edited] = fits(&vec![append(LARGE_BYTES - 1); 64]);
        assert!(flat < 64 && edited == 64, "{flat}, {edited}");
        let expiries = [vec![last_byte("r")], vec![expire("r"); 100]].concat();
        assert_eq!(fits(&expiries), [16, 101]);
    }

    #[test]
    fn what_touches_large_values_is_spread_over_entries() {
        check_spread_over_entries(Level::FOUR);
        check_spread_over_entries(Level::MAX);
    }

    fn check_spread_over_entries(level: Level) {
        let mut machine = Machine::new(config_at(level, 100 << 20));
        apply(&mut machine, &at(0, vec![put("small", "v")]));
        let small = vec![expire("small"); 1_000];
        assert_eq!(fit(&machine, &small), 1_000);
        apply(&mut machine, &at(0, vec![put("large", &"v".repeat(MIB))]));
        assert_eq!(fit(&machine, &vec![expire("large"); 100]), 16);
        assert_eq!(fit(&machine, &small), 1_000, "not all suffer for it");
        let copy = |to: &'static str| {
            let names =
                CopyKey { key: "large".into(), to: to.into(), condition: Condition::Always };
            vec![write(Command::Copy(names))]
        };
        assert_eq!(
            fit(&machine, &vec![copy("new"); 100]),
            8,
            "each replaces what the first one makes"
        );
        apply(&mut machine, &at(0, copy("there")));
        assert_eq!(
            fit(&machine, &vec![copy("there"); 100]),
            8,
            "what is replaced is touched as well"
        );
        // What is made is what is touched, under its own key alone.
        let grown = [vec![copy("fresh")], vec![expire("fresh"); 100]].concat();
        assert_eq!(fit(&machine, &grown), 16);
        let mut beside = vec![vec![put("big", &"v".repeat(MIB))]];
        beside.extend(vec![expire("small"); 1_000]);
        assert_eq!(fit(&machine, &beside), 1_001);
        let gone = Delete { key: "large".into(), condition: Condition::Always };
        let mut after = vec![vec![write(Command::Delete(gone))]];
        after.extend(vec![expire("large"); 100]);
        assert_eq!(fit(&machine, &after), 101);
        let unit: Vec<Write> = vec![expire("large"); 40].into_iter().flatten().collect();
        assert_eq!(fit(&machine, &[unit.clone(), unit]), 1, "a unit is never parted");
    }
}
