//! The data that a group has received for incoming slots. It is invisible until the migration is committed: it is
//! kept beside the keyspace, out of reach of reads, eviction and expiry.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use super::large_replies::{MigratingPiece, StagedReplies};
use crate::collection::{Large, ValueClock};
use crate::shard::digest::{fold, of_entry};
use crate::shard::eviction::tick_of;
use crate::shard::follower::MovedCursor;
use crate::shard::keyspace::{Entry, EntryRef, Keyspace, NEVER, position_of};
use crate::shard::recording::recording_lease::FeedLease;
use crate::shard::removal_handover::RemovalHandover;
use crate::shard::removed_keys::decode_handover;
use crate::shard::replies::caller_ids::IdSection;
use crate::shard::replies::popped_keys::{PoppedKey, PoppedKeys};
use crate::shard::replies::session::Session;
use crate::shard::replies::unconfirmed_pops::UnconfirmedPop;
use crate::shard::snapshot::record::{Record, get_record};
use crate::types::wire::{Error, get_u8, get_u64, get_varint, put_varint};
use crate::types::{Level, Manifest, Origin, Part};

const WHAT: &str = "staging";

/// A staged cache entry, with the deadline and the mark that it had at the source.
#[derive(Clone, Debug)]
pub struct StagedEntry {
    pub entry: Entry,
    /// Its place in the eviction order of the source; 0 for a lock.
    pub mark: u64,
}

/// A staged session: its origin, its id, and its replies for the slots.
pub type StagedSession = (Origin, u128, Session);

/// The complete data of a migration.
pub struct SealedStaging {
    pub manifest: Manifest,
    /// Least recently used first.
    pub entries: Vec<StagedEntry>,
    pub sessions: Vec<StagedSession>,
    pub caller_ids: Vec<Bytes>,
    pub replies: StagedReplies,
    pub popped: PoppedKeys,
}

/// Converts a deadline from the source's log time to the target's: the time left at the manifest's log time counts from the seal.
/// An entry that had expired at the source is expired at the target.
pub fn to_target_time(then_ms: u64, manifest: &Manifest, sealed_ms: u64) -> u64 {
    match then_ms {
        NEVER => NEVER,
        then_ms if then_ms <= manifest.log_time_ms => 0,
        then_ms => sealed_ms.saturating_add(then_ms - manifest.log_time_ms).min(NEVER - 1),
    }
}

/// Converts the times of a sealed migration to the target's log time.
#[derive(Clone, Copy, Debug)]
pub struct ArrivalClock {
    pub manifest: Manifest,
    pub sealed_ms: u64,
    /// In a follower cluster, the source's wall offset less the target's.
    pub shift_ms: Option<i64>,
}

impl ArrivalClock {
    pub fn deadline_ms(&self, then_ms: u64) -> u64 {
        match self.shift_ms.filter(|_| then_ms != NEVER) {
            Some(shift_ms) => then_ms.saturating_add_signed(shift_ms),
            None => to_target_time(then_ms, &self.manifest, self.sealed_ms),
        }
    }

    /// Converts all times within a value to the target's log time.
    pub fn value_clock(&self, clock: ValueClock) -> ValueClock {
        match self.shift_ms {
            Some(shift_ms) => clock.delayed(shift_ms),
            None => clock.carried(self.manifest.log_time_ms, self.sealed_ms),
        }
    }

    /// The new `Refill::soft_ms` of an entry, if it changes. Callers see how long ago a value became stale, so that age
    /// is preserved.
    pub fn soft_ms(&self, entry: &EntryRef<'_>) -> Option<u64> {
        let then_ms = entry.refill()?.soft_ms;
        let soft_ms = match self.manifest.log_time_ms.checked_sub(then_ms) {
            Some(ago_ms) => self.sealed_ms.saturating_sub(ago_ms),
            None => self.deadline_ms(then_ms),
        };
        (soft_ms != then_ms).then_some(soft_ms)
    }
}

/// The staged data of one incoming migration.
#[derive(Clone, Debug, Default)]
pub struct Staging {
    /// Parts received so far.
    parts: u32,
    /// Only in a follower cluster.
    pub(in crate::shard) cursor: Option<MovedCursor>,
    pub(in crate::shard) popped: PoppedKeys,
    pub(in crate::shard) replies: StagedReplies,
    entries: BTreeMap<u32, Vec<StagedEntry>>,
    /// The entries with large collections, by key. Until the seal, one may lack pages or patches.
    trees: BTreeMap<Bytes, StagedEntry>,
    sessions: Vec<StagedSession>,
    /// The bodies of the records of caller ids.
    pub(in crate::shard) caller_ids: Vec<Bytes>,
    /// Invariant: how many entries there are, with the trees.
    keys: u64,
    /// Invariant: the sum of their logical bytes.
    bytes: u64,
    /// Invariant: that of the locks among them.
    lock_bytes: u64,
    /// Invariant: the sum of their `unspillable_bytes`.
    unspillable_bytes: u64,
    /// Invariant: the parts of `bytes` and `unspillable_bytes` that are kept.
    kept_bytes: (u64, u64),
    /// Invariant: the wrapping sum of `of_entry` over them.
    digest: u64,
    /// Hash of all parts received, in order.
    stream: u64,
    /// The source's manifest, and this group's log time at the seal.
    sealed: Option<(Manifest, u64)>,
}

/// The entries and sessions of one part.
#[derive(Debug, Default)]
pub struct DecodedPart {
    cursor: Option<MovedCursor>,
    /// The source's remaining lease, in one of the last parts.
    pub feed_lease: FeedLease,
    /// In one of the last parts.
    pub(in crate::shard) handover: Option<RemovalHandover>,
    /// Large collections after the part; `None` if removed. They are changed clones, so a refused part has no effect.
    trees: BTreeMap<Bytes, Option<StagedEntry>>,
    entries: Vec<(u32, StagedEntry)>,
    popped: Vec<PoppedKey>,
    unconfirmed: Vec<UnconfirmedPop>,
    pub(in crate::shard) replies: Vec<MigratingPiece>,
    sessions: Vec<StagedSession>,
    caller_ids: Vec<Bytes>,
}

/// Copies a valid record of caller ids, so that it keeps no other bytes alive.
fn checked_ids(body: &Bytes) -> Result<Bytes, Error> {
    IdSection::decode_all(body.clone()).map(|_| Bytes::copy_from_slice(body))
}

impl DecodedPart {
    /// Decodes the records of the next part of `staging`, hashing keys with the seed of `keyspace`.
    ///
    /// # Errors
    /// If they are malformed or above `level`, or an entry is not at one of the part's positions.
    pub fn new(
        keyspace: &Keyspace,
        level: Level,
        staging: &Staging,
        part: &Part,
    ) -> Result<Self, Error> {
        let malformed = || Error::Malformed { what: WHAT };
        let mut decoded = DecodedPart::default();
        let mut records = part.records.clone();
        while !records.is_empty() {
            match get_record(&mut records)? {
                record if record.level() > level => return Err(malformed()),
                Record::Follower(item) => decoded.cursor = Some(MovedCursor::decode(item)?),
                Record::Page(page) => {
                    let key = Bytes::copy_from_slice(page.entry.parts().key);
                    let base = decoded
                        .trees
                        .remove(&key)
                        .unwrap_or_else(|| staging.trees.get(&key).cloned());
                    let entry =
                        page.apply(base.and_then(|base| base.entry.into_tree()), keyspace.seed())?;
                    decoded.trees.insert(key, Some(StagedEntry { entry, mark: page.entry.mark }));
                }
                Record::FeedLease(lease) => decoded.feed_lease = lease,
                Record::RemovedKeys(body) => decoded.handover = Some(decode_handover(body)?.1),
                Record::PoppedKey(popped) => decoded.popped.push(popped),
                Record::UnconfirmedPop(pop) => decoded.unconfirmed.push(pop),
                Record::MigratingReply(piece) => decoded.replies.push(piece),
                Record::CallerIds(body) => decoded.caller_ids.push(checked_ids(&body)?),
                Record::TreeRemoved(key) => drop(decoded.trees.insert(key, None)),
                Record::Entry(record) => {
                    let entry = keyspace.make_from_record(&record);
                    let position = position_of(&entry.view());
                    let mut ranges = part.positions.iter();
                    if !ranges.any(|(first, last)| (*first..=*last).contains(&position)) {
                        return Err(malformed());
                    }
                    decoded.entries.push((position, StagedEntry { entry, mark: record.mark }));
                }
                Record::Session(origin, id, session) => {
                    decoded.sessions.push((origin, id, session))
                }
                _ => return Err(malformed()),
            }
        }
        Ok(decoded)
    }

    /// Logical bytes that the part adds to the large collections of `staging`.
    pub fn tree_growth(&self, staging: &Staging) -> u64 {
        let bytes = |staged: &StagedEntry| staged.entry.view().bytes();
        let before = self.trees.keys().filter_map(|key| staging.trees.get(key)).map(bytes).sum();
        self.trees.values().flatten().map(bytes).sum::<u64>().saturating_sub(before)
    }

    /// All but the large collections.
    pub fn entries(&self) -> impl Iterator<Item = EntryRef<'_>> {
        self.entries.iter().map(|(_, staged)| staged.entry.view())
    }
}

impl Staging {
    /// Number of the part that comes next.
    pub fn next_part(&self) -> u32 {
        self.parts
    }

    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// Logical bytes of the entries.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn unspillable_bytes(&self) -> u64 {
        self.unspillable_bytes
    }

    /// The parts of `bytes` and `unspillable_bytes` that are kept.
    pub fn kept_bytes(&self) -> (u64, u64) {
        self.kept_bytes
    }

    /// Logical bytes of the locks among them.
    pub fn lock_bytes(&self) -> u64 {
        self.lock_bytes
    }

    /// Applies a part. It replaces the entries at its positions, unless `Part::adds` is set.
    /// Replaced large collections go to `garbage`.
    pub fn apply_part(&mut self, part: &Part, decoded: DecodedPart, garbage: &mut Vec<Large>) {
        let ranges = part.positions.iter().filter(|(first, last)| !part.adds && first <= last);
        for (first, last) in ranges {
            let gone: Vec<u32> = self.entries.range(first..=last).map(|(at, _)| *at).collect();
            for at in gone {
                for staged in self.entries.remove(&at).unwrap_or_default() {
                    self.on_remove(&staged.entry.view());
                }
            }
        }
        decoded.entries.into_iter().for_each(|(position, staged)| self.add(position, staged));
        for (key, staged) in decoded.trees {
            garbage.extend(self.replace_tree(key, staged));
        }
        self.sessions.extend(decoded.sessions);
        self.caller_ids.extend(decoded.caller_ids);
        decoded.replies.into_iter().for_each(|piece| self.replies.add(piece));
        decoded.popped.into_iter().for_each(|popped| self.popped.insert(popped));
        decoded.unconfirmed.into_iter().for_each(|pop| self.popped.unconfirmed.insert(pop));
        self.stream = fold(&[self.stream, part.number.into(), xxh3_64(&part.records)]);
        self.cursor = decoded.cursor.or(self.cursor.take());
        self.parts += 1;
    }

    fn add(&mut self, position: u32, staged: StagedEntry) {
        self.on_insert(&staged.entry.view());
        self.entries.entry(position).or_default().push(staged);
    }

    /// Sets or removes the large collection of a key, and returns the previous one.
    pub fn replace_tree(&mut self, key: Bytes, staged: Option<StagedEntry>) -> Option<Large> {
        let old = match staged {
            Some(staged) => {
                self.on_insert(&staged.entry.view());
                self.trees.insert(key, staged)
            }
            None => self.trees.remove(&key),
        }?;
        self.on_remove(&old.entry.view());
        old.entry.into_tree()
    }

    /// Adds an entry to the totals and the digest. A `SnapshotScanner` calls it without storing the entry.
    pub(in crate::shard) fn on_insert(&mut self, entry: &EntryRef<'_>) {
        self.keys += 1;
        self.bytes += entry.bytes();
        self.unspillable_bytes += entry.unspillable_bytes();
        if entry.is_kept() {
            self.kept_bytes.0 += entry.bytes();
            self.kept_bytes.1 += entry.unspillable_bytes();
        }
        self.lock_bytes += if entry.is_lock() { entry.bytes() } else { 0 };
        self.digest = self.digest.wrapping_add(of_entry(entry));
    }

    fn on_remove(&mut self, entry: &EntryRef<'_>) {
        self.keys -= 1;
        self.bytes -= entry.bytes();
        self.unspillable_bytes -= entry.unspillable_bytes();
        if entry.is_kept() {
            self.kept_bytes.0 -= entry.bytes();
            self.kept_bytes.1 -= entry.unspillable_bytes();
        }
        self.lock_bytes -= if entry.is_lock() { entry.bytes() } else { 0 };
        self.digest = self.digest.wrapping_sub(of_entry(entry));
    }

    /// Seals the staging if it matches the source's manifest; `log_time_ms` is this group's.
    pub fn seal(&mut self, manifest: &Manifest, log_time_ms: u64) -> bool {
        let totals = (self.parts, self.keys, self.digest);
        if self.sealed.is_none()
            && totals == (manifest.parts, manifest.keys, manifest.digest)
            && self
                .trees
                .values()
                .filter_map(|staged| staged.entry.view().tree())
                .all(|tree| tree.view().is_storable())
        {
            self.sealed = Some((*manifest, log_time_ms));
        }
        self.sealed.is_some_and(|(sealed, _)| sealed == *manifest)
    }

    /// Extends the staged locks held at `before_ms` by time that no replica counted, as `Machine::extend_locks`
    /// does.
    pub fn extend_locks(&mut self, before_ms: u64, guessed_ms: u64) {
        let Some((manifest, sealed_ms)) = self.sealed else { return };
        for staged in
            self.entries.values_mut().flatten().filter(|staged| staged.entry.view().is_lock())
        {
            let deadline_ms = staged.entry.deadline_ms;
            if to_target_time(deadline_ms, &manifest, sealed_ms) > before_ms {
                self.digest = self.digest.wrapping_sub(of_entry(&staged.entry.view()));
                staged.entry =
                    staged.entry.clone().with_deadline(deadline_ms.saturating_add(guessed_ms));
                self.digest = self.digest.wrapping_add(of_entry(&staged.entry.view()));
            }
        }
    }

    /// For a target with this wall offset. `None` if it is not sealed.
    pub fn arrival_clock(&self, wall_offset_ms: Option<i64>) -> Option<ArrivalClock> {
        let (manifest, sealed_ms) = self.sealed?;
        let source_ms = self.cursor.as_ref().and_then(|moved| moved.wall_offset_ms);
        let shift_ms =
            source_ms.zip(wall_offset_ms).map(|(source, own)| source.saturating_sub(own));
        Some(ArrivalClock { manifest, sealed_ms, shift_ms })
    }

    /// The entry of a key at its position, unless it is a large collection.
    pub fn entry(&self, position: u32, key: &[u8]) -> Option<EntryRef<'_>> {
        let mut entries = self.entries.get(&position)?.iter().map(|staged| staged.entry.view());
        entries.find(|entry| entry.key() == key)
    }

    /// `None` if it is not sealed.
    pub fn into_sealed(self) -> Option<SealedStaging> {
        let mut entries: Vec<StagedEntry> =
            self.entries.into_values().flatten().chain(self.trees.into_values()).collect();
        // Locks have no mark: their versions tell them apart.
        entries.sort_by_key(|staged| (tick_of(staged.mark), staged.entry.version));
        let (manifest, _) = self.sealed?;
        let (sessions, replies, popped) = (self.sessions, self.replies, self.popped);
        let caller_ids = self.caller_ids;
        Some(SealedStaging { manifest, entries, sessions, caller_ids, replies, popped })
    }

    pub fn digest(&self) -> u64 {
        let (manifest, sealed_ms) = self.sealed.unzip();
        let sealed = manifest.map_or(0, |manifest| manifest.digest.wrapping_add(manifest.version));
        fold(&[self.parts.into(), self.digest, self.stream, sealed, sealed_ms.unwrap_or(0)])
    }

    /// The entries from a position on.
    pub fn entries_from(&self, position: u32) -> impl Iterator<Item = (u32, &Vec<StagedEntry>)> {
        self.entries.range(position..).map(|(position, staged)| (*position, staged))
    }

    /// The large collection with the next key; without a key, the first.
    pub fn tree_after(&self, key: Option<&Bytes>) -> Option<(&Bytes, &StagedEntry)> {
        self.trees
            .range::<Bytes, _>((key.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
            .next()
    }

    pub fn sessions(&self) -> &[StagedSession] {
        &self.sessions
    }

    /// Appends all but the entries and the sessions.
    pub fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.parts.into());
        out.put_u64_le(self.stream);
        out.put_u8(u8::from(self.sealed.is_some()));
        if let Some((manifest, sealed_ms)) = &self.sealed {
            manifest.encode(out);
            put_varint(out, *sealed_ms);
        }
    }

    /// Reads what `encode` wrote.
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let parts = get_varint(input, WHAT)?;
        let parts = u32::try_from(parts).map_err(|_| Error::Malformed { what: WHAT })?;
        let stream = get_u64(input, WHAT)?;
        let sealed = match get_u8(input, WHAT)? {
            0 => None,
            1 => Some((Manifest::decode(input)?, get_varint(input, WHAT)?)),
            tag => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
        };
        Ok(Staging { parts, stream, sealed, ..Staging::default() })
    }

    /// Adds an entry or a session of a snapshot.
    ///
    /// # Errors
    /// If it is neither.
    pub fn restore(&mut self, keyspace: &Keyspace, record: Record) -> Result<(), Error> {
        match record {
            Record::UnconfirmedPop(pop) => {
                self.popped.unconfirmed.insert(pop);
                Ok(())
            }
            Record::PoppedKey(popped) => {
                self.popped.insert(popped);
                Ok(())
            }
            Record::MigratingReply(piece) => {
                self.replies.add(piece);
                Ok(())
            }
            Record::CallerIds(body) => checked_ids(&body).map(|body| self.caller_ids.push(body)),
            Record::Follower(item) => {
                MovedCursor::decode(item).map(|moved| self.cursor = Some(moved))
            }
            Record::Entry(record) => {
                let entry = keyspace.make_from_record(&record);
                self.add(position_of(&entry.view()), StagedEntry { entry, mark: record.mark });
                Ok(())
            }
            Record::Session(origin, id, session) => {
                self.sessions.push((origin, id, session));
                Ok(())
            }
            _ => Err(Error::Malformed { what: WHAT }),
        }
    }
}
