//! Strings whose bytes may lie in the disk tier (docs/adr/0008).
//!
//! In a machine with a tier, every long string is a shared `TieredValue`. Its contents never change. Its residency
//! does, at any time and without the machine's lock, and no replicated state depends on that. So keyspaces, staged
//! migrations and the pre-images of snapshots all spill in the same way.
//!
//! Each spillable value counts a fixed size against the shard memory, so replicas with different memory evict alike.
//! Shards do not lend that memory to each other, because quota stands for disk space.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::collection::{PagedString, Relocator, StringValue};
use crate::types::{ValueKind, compression};

/// Stored bytes of the shortest string that may spill.
pub const SPILLED_BYTES_MIN: usize = 512;

const READS_MAX: u8 = 3;

/// The copy of a value's stored bytes in the tier. It is dropped with the last handle on the value.
pub trait ColdRecord: Any + Debug + Send + Sync {
    /// Reads the bytes of a value that was not loaded in advance.
    ///
    /// # Errors
    /// The record is unreadable. The machine has no right answer then, and unwinds to `catch_unreadable`.
    fn read_blocking(&self) -> Result<Bytes, String>;
}

/// The payload with which a failed blocking read unwinds.
struct UnreadableRecord(String);

/// Runs code that may block on the tier. Other panics pass through.
///
/// # Errors
/// A record is unreadable. `run` has stopped halfway, so a machine that it changed must not be used again.
pub fn catch_unreadable<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|payload| {
        match payload.downcast::<UnreadableRecord>() {
            Ok(unreadable) => unreadable.0,
            Err(other) => resume_unwind(other),
        }
    })
}

/// Totals over the tiered values of a node.
#[derive(Debug, Default)]
pub struct TierUsage {
    values: AtomicU64,
    stored_bytes: AtomicU64,
    resident_bytes: AtomicU64,
    backstop_loads: AtomicU64,
}

impl TierUsage {
    pub fn values(&self) -> u64 {
        self.values.load(Relaxed)
    }

    /// Bytes of all values, in memory or not.
    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes.load(Relaxed)
    }

    /// Bytes of the values that are not demoted.
    pub fn resident_bytes(&self) -> u64 {
        self.resident_bytes.load(Relaxed)
    }

    /// How often a machine blocked on a value that was not loaded in advance.
    pub fn backstop_loads(&self) -> u64 {
        self.backstop_loads.load(Relaxed)
    }
}

/// Nothing waits under the locks of this module.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("nothing panics under this lock")
}

#[derive(Debug)]
struct Presence {
    /// Boxed, because most values are cold. Invariant: present unless demoted.
    bytes: Option<Box<StringValue>>,
    /// Invariant: present if demoted.
    record: Option<Arc<dyn ColdRecord>>,
    pins: u32,
    is_demoted: bool,
    /// The bytes had changed in memory when the record was written, so the record's own checksum passes them.
    is_record_damaged: bool,
}

impl Presence {
    fn release_if_unused(&mut self) {
        if self.is_demoted && self.pins == 0 {
            self.bytes = None;
        }
    }
}

#[derive(Debug)]
struct SharedValue {
    head: Box<[u8]>,
    usage: Arc<TierUsage>,
    presence: Mutex<Presence>,
    stored_len: u32,
    plain_len: u32,
    stamp: AtomicU32,
    /// The checksum of the stored bytes at creation. More bits would make every value larger. Chunks have their own.
    checksum: u16,
    reads: AtomicU8,
}

fn checksum_of(stored: &[u8]) -> u16 {
    xxh3_64(stored) as u16
}

impl Drop for SharedValue {
    fn drop(&mut self) {
        self.usage.values.fetch_sub(1, Relaxed);
        self.usage.stored_bytes.fetch_sub(self.stored_len.into(), Relaxed);
        if !locked(&self.presence).is_demoted {
            self.usage.resident_bytes.fetch_sub(self.stored_len.into(), Relaxed);
        }
    }
}

/// A handle on a string that is in memory, in the tier, or in both.
#[derive(Clone, Debug)]
pub struct TieredValue(Arc<SharedValue>);

impl TieredValue {
    /// The data of its entry without the value: the key, and the first `Refill` of a filled entry.
    #[inline]
    pub(super) fn head(&self) -> &[u8] {
        &self.0.head
    }

    pub fn downgrade(&self) -> WeakValue {
        WeakValue(Arc::downgrade(&self.0))
    }

    #[inline]
    pub fn stored_len(&self) -> usize {
        self.0.stored_len as usize
    }

    #[inline]
    pub fn plain_len(&self) -> usize {
        self.0.plain_len as usize
    }

    fn presence(&self) -> MutexGuard<'_, Presence> {
        locked(&self.0.presence)
    }

    /// The stored bytes, if they are in memory. Joins the chunks of an edited string.
    pub fn resident(&self) -> Option<Bytes> {
        self.resident_value().map(StringValue::into_bytes)
    }

    pub(super) fn resident_value(&self) -> Option<StringValue> {
        self.presence().bytes.as_deref().cloned()
    }

    /// Moves the stored bytes to a new allocation, if they are in memory.
    pub(super) fn relocate(&self, step: &mut Relocator) {
        match self.presence().bytes.as_deref_mut() {
            Some(StringValue::Flat(stored)) => step.move_bytes(stored),
            Some(StringValue::Paged(string)) => string.relocate(step),
            None => step.charge(0),
        }
    }

    /// The chunks of an edited string that has stayed in memory.
    pub(super) fn paged(&self) -> Option<PagedString> {
        if let StringValue::Paged(string) = self.resident_value()? { Some(string) } else { None }
    }

    #[inline]
    pub(super) fn source(&self) -> ValueSource {
        match self.resident_value() {
            Some(StringValue::Flat(stored)) => ValueSource::Memory(stored),
            Some(StringValue::Paged(string)) => ValueSource::Paged(string),
            None => ValueSource::Cold(self.clone()),
        }
    }

    pub fn has_record(&self) -> bool {
        self.presence().record.is_some()
    }

    /// `None` if the value has no record of this type.
    pub fn record<R: ColdRecord>(&self) -> Option<Arc<R>> {
        let record: Arc<dyn ColdRecord> = self.presence().record.clone()?;
        (record as Arc<dyn Any + Send + Sync>).downcast().ok()
    }

    /// A value keeps its first record, so a second demotion writes nothing.
    pub fn set_record(&self, record: Arc<dyn ColdRecord>) {
        let is_damaged = self.resident_value().is_some_and(|stored| match stored {
            StringValue::Flat(stored) => checksum_of(&stored) != self.0.checksum,
            StringValue::Paged(string) => !string.is_intact(),
        });
        let mut presence = self.presence();
        if presence.record.is_none() {
            (presence.record, presence.is_record_damaged) = (Some(record), is_damaged);
        }
    }

    /// Whether faulty memory changed the value before it spilled.
    pub(super) fn is_record_damaged(&self) -> bool {
        self.presence().is_record_damaged
    }

    /// Frees the bytes, now or with the last pin. False if the value has no record.
    pub fn demote(&self) -> bool {
        let mut presence = self.presence();
        if presence.record.is_some() && !presence.is_demoted {
            presence.is_demoted = true;
            presence.release_if_unused();
            self.0.usage.resident_bytes.fetch_sub(self.0.stored_len.into(), Relaxed);
        }
        presence.is_demoted
    }

    /// Keeps the bytes of its record in memory. False if the value was not demoted.
    pub fn promote(&self, stored: Bytes) -> bool {
        let mut presence = self.filled(stored);
        let was_demoted = std::mem::take(&mut presence.is_demoted);
        if was_demoted {
            self.0.usage.resident_bytes.fetch_add(self.0.stored_len.into(), Relaxed);
        }
        was_demoted
    }

    fn filled(&self, stored: Bytes) -> MutexGuard<'_, Presence> {
        assert_eq!(stored.len(), self.stored_len(), "a record holds its value");
        let mut presence = self.presence();
        presence.bytes.get_or_insert_with(|| Box::new(StringValue::Flat(stored)));
        presence
    }

    /// Reads by clients since `set_reads`, up to 3. Concurrent reads may count as one.
    pub fn reads(&self) -> u8 {
        self.0.reads.load(Relaxed)
    }

    pub fn set_reads(&self, reads: u8) {
        self.0.reads.store(reads, Relaxed);
    }

    pub fn note_read(&self) {
        let reads = self.reads();
        if reads < READS_MAX {
            self.set_reads(reads + 1);
        }
    }

    /// A number that the node's promotion policy keeps with the value; 0 at first.
    pub fn stamp(&self) -> u32 {
        self.0.stamp.load(Relaxed)
    }

    pub fn set_stamp(&self, stamp: u32) {
        self.0.stamp.store(stamp, Relaxed);
    }

    pub fn pin(&self) -> PinnedValue {
        self.presence().pins += 1;
        PinnedValue(self.clone())
    }

    /// The stored bytes. The backstop: blocks on the tier if they are not in memory.
    pub(super) fn stored(&self) -> Bytes {
        self.resident().unwrap_or_else(|| {
            self.0.usage.backstop_loads.fetch_add(1, Relaxed);
            self.read_record()
        })
    }

    /// Reads the record of a cold value.
    ///
    /// # Errors
    /// The record is unreadable.
    pub fn read_blocking(&self) -> Result<Bytes, String> {
        let record = self.presence().record.clone().expect("a cold value has a record");
        record.read_blocking()
    }

    /// # Panics
    /// If the record is unreadable: see `catch_unreadable`.
    #[cold]
    pub(super) fn read_record(&self) -> Bytes {
        let stored = self
            .read_blocking()
            .unwrap_or_else(|error| resume_unwind(Box::new(UnreadableRecord(error))));
        assert_eq!(stored.len(), self.stored_len(), "a record holds its value");
        stored
    }
}

/// A handle that keeps neither bytes nor record alive.
#[derive(Clone, Debug)]
pub struct WeakValue(Weak<SharedValue>);

impl WeakValue {
    pub fn upgrade(&self) -> Option<TieredValue> {
        self.0.upgrade().map(TieredValue)
    }

    pub fn is_dropped(&self) -> bool {
        self.0.strong_count() == 0
    }
}

/// Keeps a value's bytes in memory once they are loaded.
#[derive(Debug)]
pub struct PinnedValue(TieredValue);

impl PinnedValue {
    pub fn value(&self) -> &TieredValue {
        &self.0
    }

    pub fn is_loaded(&self) -> bool {
        self.0.presence().bytes.is_some()
    }

    /// Supplies the bytes of the value's record, without promoting the value.
    pub fn fill(&self, stored: Bytes) {
        drop(self.0.filled(stored));
    }
}

impl Drop for PinnedValue {
    fn drop(&mut self) {
        let mut presence = self.0.presence();
        presence.pins -= 1;
        presence.release_if_unused();
    }
}

/// A value that can be loaded and decompressed outside the machine's lock.
#[derive(Clone, Debug)]
pub struct StoredValue {
    pub source: ValueSource,
    pub kind: ValueKind,
}

/// Where the stored bytes were when a `StoredValue` was taken.
#[derive(Clone, Debug)]
pub enum ValueSource {
    Memory(Bytes),
    Cold(TieredValue),
    Paged(PagedString),
}

impl StoredValue {
    /// The value to load and to pass to `fill`, if any.
    pub fn cold(&self) -> Option<&TieredValue> {
        match &self.source {
            ValueSource::Memory(_) | ValueSource::Paged(_) => None,
            ValueSource::Cold(value) => Some(value),
        }
    }

    pub fn fill(&mut self, stored: Bytes) {
        assert_eq!(stored.len(), self.stored_len(), "a record holds its value");
        self.source = ValueSource::Memory(stored);
    }

    /// Whether `into_plain` neither loads, decompresses nor joins.
    #[inline]
    pub(super) fn is_ready(&self) -> bool {
        matches!(self.source, ValueSource::Memory(_)) && !self.kind.is_compressed()
    }

    pub fn stored_len(&self) -> usize {
        match &self.source {
            ValueSource::Memory(stored) => stored.len(),
            ValueSource::Cold(value) => value.stored_len(),
            ValueSource::Paged(string) => string.len(),
        }
    }

    pub fn plain_len(&self) -> usize {
        match &self.source {
            ValueSource::Memory(stored) => compression::plain_len(self.kind, stored),
            ValueSource::Cold(value) => value.plain_len(),
            ValueSource::Paged(string) => string.len(),
        }
    }

    /// Blocks on the tier if the value is still cold.
    #[inline]
    pub fn into_stored(self) -> Bytes {
        match self.source {
            ValueSource::Memory(stored) => stored,
            ValueSource::Cold(value) => value.stored(),
            ValueSource::Paged(string) => string.copy(0..string.len()),
        }
    }

    /// The plain bytes that `into_range` reads.
    pub fn work_bytes(&self, range: &Range<usize>) -> usize {
        if matches!(self.source, ValueSource::Paged(_)) { range.len() } else { self.plain_len() }
    }

    /// A range of the plain bytes. A part is a copy: a slice would keep the whole value in memory.
    pub fn into_range(self, range: Range<usize>) -> Bytes {
        if let ValueSource::Paged(string) = &self.source {
            return string.copy(range);
        }
        let plain = self.into_plain();
        if range.len() < plain.len() { Bytes::copy_from_slice(&plain[range]) } else { plain }
    }

    /// The decompressed bytes. Blocks on the tier if the value is still cold: see `into_stored`.
    #[inline]
    pub fn into_plain(self) -> Bytes {
        let (kind, stored) = (self.kind, self.into_stored());
        match kind.is_compressed() {
            true => compression::plain(kind, &stored).into_owned().into(),
            false => stored,
        }
    }
}

/// The version and data hash of a staged filled entry, and its `Refill::soft_ms` on arrival.
pub(super) type ArrivingFill = (u64, u64, u64);

/// The tier's state in one machine; not replicated.
#[derive(Debug)]
pub(super) struct TierLink {
    usage: Arc<TierUsage>,
    /// The node learns of new values only between log entries. So a command finds in memory what earlier commands of
    /// its entry wrote.
    new_values: Mutex<Vec<WeakValue>>,
    arrival_hashes: Mutex<BTreeMap<ArrivingFill, u64>>,
}

impl TierLink {
    pub(super) fn new(usage: Arc<TierUsage>) -> Self {
        TierLink { usage, new_values: Mutex::default(), arrival_hashes: Mutex::default() }
    }

    /// Creates a resident value.
    pub(super) fn create(
        &self,
        head: Box<[u8]>,
        stored: StringValue,
        plain_len: usize,
    ) -> TieredValue {
        let [stored_len, plain_len] =
            [stored.len(), plain_len].map(|len| u32::try_from(len).expect("values are bounded"));
        self.usage.values.fetch_add(1, Relaxed);
        self.usage.stored_bytes.fetch_add(stored_len.into(), Relaxed);
        self.usage.resident_bytes.fetch_add(stored_len.into(), Relaxed);
        let checksum = if let StringValue::Flat(flat) = &stored { checksum_of(flat) } else { 0 };
        let bytes = Some(Box::new(stored));
        let value = TieredValue(Arc::new(SharedValue {
            head,
            usage: Arc::clone(&self.usage),
            presence: Mutex::new(Presence {
                bytes,
                record: None,
                pins: 0,
                is_demoted: false,
                is_record_damaged: false,
            }),
            stored_len,
            plain_len,
            stamp: AtomicU32::new(0),
            checksum,
            reads: AtomicU8::new(0),
        }));
        locked(&self.new_values).push(value.downgrade());
        value
    }

    pub(super) fn take_new_values(&self) -> Vec<WeakValue> {
        std::mem::take(&mut locked(&self.new_values))
    }

    /// Data hashes that are computed in advance, so that a migration's values need not all be in memory when it ends.
    pub(super) fn arrival_hashes(&self) -> MutexGuard<'_, BTreeMap<ArrivingFill, u64>> {
        locked(&self.arrival_hashes)
    }
}

/// For tests: a record that needs no disk.
#[cfg(any(test, feature = "testing"))]
#[derive(Debug)]
pub struct MemoryRecord(pub Bytes);

#[cfg(any(test, feature = "testing"))]
impl ColdRecord for MemoryRecord {
    fn read_blocking(&self) -> Result<Bytes, String> {
        Ok(self.0.clone())
    }
}

#[cfg(any(test, feature = "testing"))]
impl TieredValue {
    /// For tests: replaces the bytes in memory, as faulty memory would.
    #[cfg(test)]
    pub(super) fn damage(&self, stored: Bytes) {
        self.presence().bytes = Some(Box::new(StringValue::Flat(stored)));
    }

    /// For tests: demotes the value to a `MemoryRecord`.
    pub fn spill_to_memory(&self) {
        if let Some(stored) = self.resident() {
            self.set_record(Arc::new(MemoryRecord(stored)));
            self.demote();
        }
    }
}
