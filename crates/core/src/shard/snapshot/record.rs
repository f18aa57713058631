//! The bytes of a snapshot. A chunk is
//!
//! ```text
//! magic u32 | format u8 | tag u64 | sequence u32 | last u8 | records | crc32c u32
//! ```
//!
//! little-endian. The tag is the hash of the header, the same in all chunks of one snapshot; the sequence counts from 0;
//! so a missing, swapped or foreign chunk is seen. The records of chunk 0 begin with the header. Append only.

use bytes::{Buf, BufMut, Bytes, BytesMut};

pub use super::header::Header;
use crate::collection::{Large, Pages, page_level, small_level, validate_small};
use crate::shard::assembly::{LoggedPart, RECORD_PART};
use crate::shard::batch_state::RECORD_BATCH_PIECE;
use crate::shard::eviction::EvictionRecord;
use crate::shard::keyspace::{Entry, EntryParts, EntryRef, Refill, Shape};
use crate::shard::migration::large_replies::{MigratingPiece, RECORD_MIGRATING_REPLY};
use crate::shard::migration::staging::Staging;
use crate::shard::recording::recording_lease::{FeedLease, RECORD_FEED_LEASE};
use crate::shard::removals::{Removals, get_removals};
use crate::shard::removed_keys::{RECORD_REMOVED_KEYS, level_of_body};
use crate::shard::replies::caller_ids::RECORD_CALLER_IDS;
use crate::shard::replies::popped_keys::{PoppedKey, RECORD_POPPED_KEY};
use crate::shard::replies::session::Session;
use crate::shard::replies::session_record::{get_session, put_session};
use crate::shard::replies::unconfirmed_pops::{RECORD_UNCONFIRMED_POP, UnconfirmedPop};
use crate::shard::unfilled::{Unfilled, ValueHoles};
use crate::shard::uploads::INCOMING_MARK;
use crate::types::commands::fields::{get_key, put_key};
use crate::types::wire::{
    Error, get_bytes, get_u8, get_u32, get_u64, get_varint, put_bytes, put_varint,
};
use crate::types::{Level, MigrationId, Origin, SetEviction, ValueKind, compression};

const MAGIC: u32 = u32::from_le_bytes(*b"RCSN");
/// Version of the layout at level 1.
const FORMAT_LEVEL_1: u8 = 6;
/// Version of the layout at `Level::MAX`. Each level has the next number.
pub const FORMAT: u8 = format_of(Level::MAX);
const FRAME_BYTES: usize = 4 + 1 + 8 + 4 + 1;
const CRC_BYTES: usize = 4;

const RECORD_ENTRY: u8 = 1;
const RECORD_SESSION: u8 = 2;
/// A lock: an entry without a mark.
const RECORD_LOCK: u8 = 3;
/// A filled entry: an entry followed by its `Refill`.
const RECORD_FILLED: u8 = 4;
const RECORD_REMOVALS: u8 = 5;
/// The staged data of a migration, without its entries and sessions.
const RECORD_STAGING: u8 = 6;
/// A staged cache entry or session: the migration's id, then the usual record.
const RECORD_STAGED: u8 = 7;
/// From level 2 on: the eviction policy, unless it is the default. Its ghosts follow, a page in each record.
const RECORD_EVICTION: u8 = 8;
const RECORD_GHOSTS: u8 = 9;
/// From level 2 on: an entry whose value is a small collection.
const RECORD_COLLECTION: u8 = 10;
/// An entry whose value is one page or patch of a large collection, then `PageRecord::completed_bytes`.
const RECORD_PAGE: u8 = 11;
/// Only in a migration: a key that no longer holds a large collection.
const RECORD_TREE_REMOVED: u8 = 12;
/// The next record is a page of an unfinished upload.
const RECORD_UPLOAD: u8 = 13;
/// In a snapshot, an item of `CopyState::export`. In a migration, a `MovedCursor`.
const RECORD_FOLLOWER: u8 = 20;
const RECORD_REPLY_PIECE: u8 = 35;
/// From level 5 on: an entry whose string is hashed in chunks.
const RECORD_EDITED: u8 = 50;
/// From level 6 on: set in the tag of the kind of a kept string.
const KEPT_FLAG: u8 = 0x80;

/// The version of the layout at a level.
pub const fn format_of(level: Level) -> u8 {
    FORMAT_LEVEL_1 + level.0 - 1
}

/// A chunk being written.
#[derive(Debug)]
pub struct ChunkWriter {
    out: BytesMut,
    /// Where the records begin, after frame and header.
    records_at: usize,
    holes: ValueHoles,
}

impl ChunkWriter {
    /// Begins chunk `sequence` of the snapshot `tag`; chunk 0 takes the header.
    pub fn new(tag: u64, sequence: u32, header: &Header) -> Self {
        let mut out = BytesMut::with_capacity(4096);
        out.put_u32_le(MAGIC);
        out.put_u8(format_of(header.level));
        out.put_u64_le(tag);
        out.put_u32_le(sequence);
        out.put_u8(0);
        if sequence == 0 {
            header.encode(&mut out);
        }
        ChunkWriter { records_at: out.len(), out, holes: ValueHoles::default() }
    }

    /// Bytes of records so far. Frame and header do not count: a chunk of any size makes progress.
    pub fn records_bytes(&self) -> usize {
        self.out.len() - self.records_at
    }

    /// Appends a cache entry and its mark in the eviction order (0 for a lock, which has none).
    pub fn entry(&mut self, entry: &EntryRef<'_>, mark: u64) {
        put_entry(&mut self.out, &mut self.holes, entry, mark);
    }

    /// Appends the staged data of a migration, without its entries and sessions.
    pub fn staging(&mut self, migration: MigrationId, staging: &Staging) {
        self.out.put_u8(RECORD_STAGING);
        put_varint(&mut self.out, migration.0);
        staging.encode(&mut self.out);
    }

    /// Marks the next entry or session as staged by this migration.
    pub fn staged(&mut self, migration: MigrationId) {
        self.out.put_u8(RECORD_STAGED);
        put_varint(&mut self.out, migration.0);
    }

    /// Marks the next page as one of an upload.
    pub fn upload(&mut self) {
        self.out.put_u8(RECORD_UPLOAD);
    }

    /// Appends an encoded record, such as an item of `TreeRecords`.
    pub fn page(&mut self, record: &[u8]) {
        self.out.put_slice(record);
    }

    pub fn eviction(&mut self, record: &EvictionRecord) {
        self.out.put_u8(RECORD_EVICTION);
        record.settings.numbers().into_iter().for_each(|number| put_varint(&mut self.out, number));
        put_varint(&mut self.out, record.target);
        record.ghosts_first.into_iter().for_each(|first| self.out.put_u32_le(first));
    }

    pub fn ghosts(&mut self, list: u8, hashes: &[u32]) {
        self.out.put_slice(&[RECORD_GHOSTS, list]);
        put_varint(&mut self.out, hashes.len() as u64);
        hashes.iter().for_each(|hash| self.out.put_u32_le(*hash));
    }

    pub fn removals(&mut self, removals: &Removals) {
        let out = &mut self.out;
        out.put_u8(RECORD_REMOVALS);
        let removed = removals.export();
        put_varint(out, removed.len() as u64);
        for (at, version) in removed {
            put_varint(out, at.into());
            put_varint(out, version);
        }
    }

    pub fn session(&mut self, origin: Origin, id: u128, session: &Session) {
        put_session_record(&mut self.out, origin, id, session);
    }

    pub fn reply_piece(&mut self, piece: &[u8]) {
        self.out.put_u8(RECORD_REPLY_PIECE);
        put_bytes(&mut self.out, piece);
    }

    /// Ends the chunk.
    pub fn seal(mut self, last: bool) -> Unfilled<Bytes> {
        self.out[FRAME_BYTES - 1] = u8::from(last);
        self.holes.in_buffer(self.out, |mut out| {
            let crc = crc32c::crc32c(&out);
            out.put_u32_le(crc);
            out.freeze()
        })
    }
}

/// Appends a cache entry as `ChunkWriter::entry` does.
///
/// # Panics
/// If it holds a large collection, which needs `TreeRecords`.
pub(in crate::shard) fn put_entry(
    out: &mut BytesMut,
    holes: &mut ValueHoles,
    entry: &EntryRef<'_>,
    mark: u64,
) {
    out.put_u8(match entry.shape() {
        Shape::Plain => RECORD_ENTRY,
        Shape::Lock => RECORD_LOCK,
        Shape::Filled => RECORD_FILLED,
        Shape::Collection => RECORD_COLLECTION,
        Shape::Edited => RECORD_EDITED,
        Shape::Tree => unreachable!("a large collection is written in pages"),
    });
    put_entry_head(out, entry, mark);
    holes.put_stored(out, entry);
    if let Some(refill) = entry.refill() {
        out.put_slice(&refill.to_bytes());
    }
}

fn put_entry_head(out: &mut BytesMut, entry: &EntryRef<'_>, mark: u64) {
    out.put_u8(entry.kind.tag() | if entry.is_kept_string { KEPT_FLAG } else { 0 });
    // `NEVER` is all ones, so a varint would not be shorter on average.
    out.put_u64_le(entry.deadline_ms);
    put_varint(out, entry.version);
    put_varint(out, mark);
    put_key(out, entry.key());
}

/// The records of an entry with a large collection, encoded on demand from a clone.
#[derive(Clone, Debug)]
pub struct TreeRecords {
    /// The fields that every record begins with.
    head: Bytes,
    entry_bytes: u64,
    pages: Pages,
}

impl TreeRecords {
    /// `pages` are those of the entry's collection, or patches that lead to it.
    pub fn new(entry: &EntryRef<'_>, mark: u64, pages: Pages) -> Self {
        let mut head = BytesMut::from(&[RECORD_PAGE][..]);
        put_entry_head(&mut head, entry, mark);
        TreeRecords { head: head.freeze(), entry_bytes: entry.bytes(), pages }
    }

    pub fn is_done(&self) -> bool {
        self.pages.is_done()
    }
}

impl Iterator for TreeRecords {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let page = self.pages.next()?;
        let mut out = BytesMut::with_capacity(self.head.len() + page.len() + 20);
        out.put_slice(&self.head);
        put_bytes(&mut out, &page);
        put_varint(&mut out, if self.is_done() { self.entry_bytes } else { 0 });
        Some(out.freeze())
    }
}

/// Encodes `Record::Follower`.
pub fn follower_record(item: &[u8]) -> Bytes {
    let mut out = BytesMut::from(&[RECORD_FOLLOWER][..]);
    put_bytes(&mut out, item);
    out.freeze()
}

/// Encodes `Record::TreeRemoved`.
pub fn tree_removed(key: &[u8]) -> Bytes {
    let mut out = BytesMut::from(&[RECORD_TREE_REMOVED][..]);
    put_key(&mut out, key);
    out.freeze()
}

/// Appends a session as `ChunkWriter::session` does.
pub fn put_session_record(out: &mut BytesMut, origin: Origin, id: u128, session: &Session) {
    out.put_u8(RECORD_SESSION);
    put_session(out, origin, id, session);
}

/// A chunk whose frame and checksum are valid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Chunk {
    /// The level of the group that wrote it.
    pub level: Level,
    /// Which snapshot it belongs to.
    pub tag: u64,
    /// Its number within the snapshot, from 0.
    pub sequence: u32,
    /// Whether it ends the snapshot.
    pub last: bool,
    /// The records, in chunk 0 after the header.
    pub records: Bytes,
}

impl Chunk {
    /// Checks the frame and the checksum.
    ///
    /// # Errors
    /// If the chunk was truncated or altered, or is no chunk.
    pub fn open(mut chunk: Bytes) -> Result<Self, Error> {
        if chunk.len() < FRAME_BYTES + CRC_BYTES {
            return Err(Error::Short { what: "snapshot chunk" });
        }
        let mut crc = chunk.split_off(chunk.len() - CRC_BYTES);
        if crc.get_u32_le() != crc32c::crc32c(&chunk) {
            return Err(Error::Malformed { what: "snapshot chunk checksum" });
        }
        if get_u32(&mut chunk, "snapshot magic")? != MAGIC {
            return Err(Error::Malformed { what: "snapshot magic" });
        }
        let format = get_u8(&mut chunk, "snapshot format")?;
        crate::types::wire::check_format("shard snapshot", format, FORMAT_LEVEL_1..=FORMAT)?;
        Ok(Chunk {
            level: Level(format - FORMAT_LEVEL_1 + 1),
            tag: get_u64(&mut chunk, "snapshot tag")?,
            sequence: get_u32(&mut chunk, "snapshot sequence")?,
            last: get_u8(&mut chunk, "snapshot last mark")? != 0,
            records: chunk,
        })
    }
}

/// One record of a snapshot.
#[derive(Debug)]
pub enum Record {
    Entry(EntryRecord),
    Session(Origin, u128, Session),
    /// Encoded `IdSection`s.
    CallerIds(Bytes),
    /// An item of `Session::large_pieces`.
    ReplyPiece(Bytes),
    /// Only in a migration, or staged.
    MigratingReply(MigratingPiece),
    Removals(Removals),
    /// The body of a record of `RemovedKeys::export`.
    RemovedKeys(Bytes),
    Eviction(EvictionRecord),
    /// The next hashes of ghost list 0 or 1.
    Ghosts(u8, Vec<u32>),
    /// The staged data of a migration; its entries and sessions follow.
    Staging(MigrationId, Box<Staging>),
    /// One of those entries or sessions.
    Staged(MigrationId, Box<Record>),
    Page(PageRecord),
    /// State that only a follower cluster has.
    Follower(Bytes),
    /// The key no longer holds a large collection.
    TreeRemoved(Bytes),
    /// A page of an unfinished upload.
    Upload(PageRecord),
    FeedLease(FeedLease),
    PoppedKey(PoppedKey),
    UnconfirmedPop(UnconfirmedPop),
    Part(LoggedPart),
    BatchPiece(Bytes),
}

impl Record {
    /// The lowest level that has this record.
    pub fn level(&self) -> Level {
        match self {
            Record::Entry(entry) | Record::Page(PageRecord { entry, .. }) if entry.is_kept => {
                Level::KEPT_KEYS
            }
            Record::Entry(entry) if entry.shape == Shape::Collection => small_level(&entry.value),
            Record::Entry(entry) if entry.shape == Shape::Edited => Level::EDITED_STRINGS,
            Record::Entry(entry) => entry.kind.level(),
            Record::Session(..) | Record::Removals(_) | Record::Staging(..) => Level::ONE,
            Record::Staged(_, record) => record.level(),
            Record::ReplyPiece(_) | Record::PoppedKey(_) | Record::Part(_) => Level::THREE,
            Record::BatchPiece(_) => Level::THREE,
            Record::CallerIds(_) => Level::CALLER_IDS,
            Record::MigratingReply(_) => Level::MIGRATING_REPLIES,
            Record::UnconfirmedPop(_) => Level::POP_CONFIRMATIONS,
            Record::RemovedKeys(body) => level_of_body(body),
            Record::Eviction(record) => record.settings.level(),
            Record::FeedLease(_)
            | Record::Ghosts(..)
            | Record::Follower(_)
            | Record::TreeRemoved(_) => Level::TWO,
            Record::Upload(page) if page.entry.mark == INCOMING_MARK => Level::VALUE_TRANSFERS,
            Record::Page(page) | Record::Upload(page) => page_level(&page.entry.value),
        }
    }
}

/// One page or patch of a large collection.
#[derive(Debug)]
pub struct PageRecord {
    /// Its value is the page.
    pub entry: EntryRecord,
    /// The last record of a collection has the logical bytes of the whole entry.
    pub completed_bytes: Option<u64>,
}

impl PageRecord {
    /// Applies the page to `base`, the result of the records before it.
    ///
    /// # Errors
    /// If the page is malformed, or completes another value than the sender's.
    pub fn apply(&self, base: Option<Large>, seed: u64) -> Result<Entry, Error> {
        let EntryParts { key, value: page, deadline_ms, version, is_kept, .. } = self.entry.parts();
        let mut tree = base.map_or_else(|| Large::for_page(page, seed), Ok)?;
        let is_last = tree.absorb(page)?;
        let entry = Entry::of_tree(seed, key, tree, deadline_ms, version).with_kept(is_kept);
        match self.completed_bytes == is_last.then(|| entry.view().bytes()) {
            true => Ok(entry),
            false => Err(Error::Malformed { what: "collection size" }),
        }
    }
}

/// A cache entry; key and value are slices of the chunk.
#[derive(Debug)]
pub struct EntryRecord {
    key: Bytes,
    value: Bytes,
    kind: ValueKind,
    deadline_ms: u64,
    version: u64,
    is_kept: bool,
    /// Mark in the eviction order; 0 for a lock.
    pub mark: u64,
    pub shape: Shape,
    /// The fill metadata, if the entry was written by a fill.
    pub refill: Option<Refill>,
}

impl EntryRecord {
    pub fn parts(&self) -> EntryParts<'_> {
        EntryParts {
            key: &self.key,
            value: &self.value,
            kind: self.kind,
            deadline_ms: self.deadline_ms,
            version: self.version,
            is_kept: self.is_kept,
        }
    }
}

/// Reads the next record.
///
/// # Errors
/// If the bytes are malformed.
pub fn get_record(input: &mut Bytes) -> Result<Record, Error> {
    match get_u8(input, "snapshot record")? {
        RECORD_ENTRY => get_entry(input, Shape::Plain).map(Record::Entry),
        RECORD_LOCK => get_entry(input, Shape::Lock).map(Record::Entry),
        RECORD_EDITED => get_entry(input, Shape::Edited).map(Record::Entry),
        RECORD_FILLED => {
            let mut entry = get_entry(input, Shape::Filled)?;
            if input.remaining() < Refill::BYTES {
                return Err(Error::Short { what: "refill" });
            }
            entry.refill = Refill::from_bytes(&input.split_to(Refill::BYTES));
            Ok(Record::Entry(entry))
        }
        RECORD_COLLECTION => {
            let entry = get_entry(input, Shape::Collection)?;
            validate_small(&entry.value).map(|_| Record::Entry(entry))
        }
        RECORD_PAGE => get_page(input).map(Record::Page),
        RECORD_FOLLOWER => get_bytes(input, "follower").map(Record::Follower),
        RECORD_REPLY_PIECE => get_bytes(input, "reply").map(Record::ReplyPiece),
        RECORD_MIGRATING_REPLY => MigratingPiece::decode(input).map(Record::MigratingReply),
        RECORD_CALLER_IDS => get_bytes(input, "caller ids").map(Record::CallerIds),
        RECORD_TREE_REMOVED => get_key(input).map(Record::TreeRemoved),
        RECORD_UPLOAD => match get_u8(input, "upload")? {
            RECORD_PAGE => get_page(input).map(Record::Upload),
            tag => Err(Error::Tag { what: "upload", tag: u64::from(tag) }),
        },
        RECORD_FEED_LEASE => FeedLease::decode(input).map(Record::FeedLease),
        RECORD_BATCH_PIECE => get_bytes(input, "batches").map(Record::BatchPiece),
        RECORD_PART => LoggedPart::decode(input).map(Record::Part),
        RECORD_POPPED_KEY => PoppedKey::decode(input).map(Record::PoppedKey),
        RECORD_UNCONFIRMED_POP => UnconfirmedPop::decode(input).map(Record::UnconfirmedPop),
        RECORD_REMOVALS => get_removals(input).map(Record::Removals),
        RECORD_REMOVED_KEYS => get_bytes(input, "removed keys").map(Record::RemovedKeys),
        RECORD_EVICTION => Ok(Record::Eviction(EvictionRecord {
            settings: SetEviction::read(input)?,
            target: get_varint(input, "eviction target")?,
            ghosts_first: [get_u32(input, "ghosts")?, get_u32(input, "ghosts")?],
        })),
        RECORD_GHOSTS => {
            let what = "ghosts";
            let list @ 0..=1 = get_u8(input, what)? else { return Err(Error::Malformed { what }) };
            let hashes = (0..get_varint(input, what)?).map(|_| get_u32(input, what));
            Ok(Record::Ghosts(list, hashes.collect::<Result<_, _>>()?))
        }
        RECORD_SESSION => {
            get_session(input).map(|(origin, id, session)| Record::Session(origin, id, session))
        }
        RECORD_STAGING => {
            let migration = MigrationId(get_varint(input, "migration")?);
            Ok(Record::Staging(migration, Box::new(Staging::decode(input)?)))
        }
        RECORD_STAGED => {
            let migration = MigrationId(get_varint(input, "migration")?);
            // Refuses nesting by its tag: input must not decide how deep the stack becomes.
            match input.first() {
                Some(&(RECORD_STAGING | RECORD_STAGED)) => Err(Error::Malformed { what: "staged" }),
                _ => Ok(Record::Staged(migration, Box::new(get_record(input)?))),
            }
        }
        tag => Err(Error::Tag { what: "snapshot record", tag: u64::from(tag) }),
    }
}

fn get_page(input: &mut Bytes) -> Result<PageRecord, Error> {
    let entry = get_entry(input, Shape::Tree)?;
    let bytes = get_varint(input, "collection size")?;
    Ok(PageRecord { entry, completed_bytes: (bytes > 0).then_some(bytes) })
}

fn get_entry(input: &mut Bytes, shape: Shape) -> Result<EntryRecord, Error> {
    let tag = get_u8(input, "value kind")?;
    let kind = ValueKind::from_tag(tag & !KEPT_FLAG)
        .ok_or(Error::Tag { what: "value kind", tag: u64::from(tag) })?;
    let entry = EntryRecord {
        kind,
        is_kept: tag & KEPT_FLAG != 0,
        deadline_ms: get_u64(input, "deadline")?,
        version: get_varint(input, "version")?,
        mark: get_varint(input, "eviction mark")?,
        key: get_key(input)?,
        value: get_bytes(input, "value")?,
        shape,
        refill: None,
    };
    match shape {
        Shape::Lock | Shape::Collection if entry.is_kept => {
            Err(Error::Malformed { what: "kept flag" })
        }
        _ if !kind.is_compressed() => Ok(entry),
        Shape::Plain | Shape::Filled => compression::header(&entry.value).map(|_| entry),
        _ => Err(Error::Tag { what: "value kind", tag: u64::from(tag) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::keyspace::Keyspace;
    use crate::shard::migration::ownership::Ownership;
    use crate::shard::replies::retry_memory::Ages;
    use crate::types::wire::hex;
    use crate::types::{Slot, SlotSet};

    fn header() -> Header {
        let (nodes_forgotten_ms, callers_forgotten_ms) = (9, 10);
        let ages = Ages {
            age_ms: 8,
            nodes_forgotten_ms,
            callers_forgotten_ms,
            inherited_forgotten_ms: [11, 12],
        };
        Header {
            level: Level::ONE,
            log_time_ms: 1,
            wall_offset_ms: Some(-2),
            script_time_us: 0,
            bytes_max: 2,
            hash_seed: 3,
            tick: 4,
            keys: 5,
            bytes: 6,
            sessions: 7,
            ages,
            digest: 13,
            version: 14,
            stagings: 15,
            first_bytes_max: 16,
            ownership: Ownership::new(SlotSet::from_iter([Slot(9)])).after(MigrationId(16)),
        }
    }

    /// These bytes belong to level 1.
    #[test]
    fn golden_bytes_of_a_header() {
        let writer = ChunkWriter::new(0x0102, 0, &header());
        let bytes = writer.seal(true).fill_blocking();
        let (head, ownership) = bytes.split_at(FRAME_BYTES + 16 * 8 + 9);
        let numbers: String =
            (1..=16).map(|number| format!("{number:02x}00000000000000")).collect();
        let golden =
            format!("5243534e 06 0201000000000000 00000000 01 {numbers} 01 feffffffffffffff");
        assert_eq!(hex(head), golden.replace(' ', ""));
        let ownership = &ownership[..ownership.len() - CRC_BYTES];
        assert_eq!(hex(ownership), "01090000100000", "slot 9, migration 16, and nothing else");
        let mut records = Chunk::open(bytes).expect("it was just written").records;
        assert_eq!(Header::decode(&mut records, Level::ONE), Ok(header()));
        assert!(records.is_empty());
    }

    /// These bytes belong to level 1. Sessions have a test of their own.
    #[test]
    fn golden_bytes_of_records() {
        let keyspace = Keyspace::new(0);
        let (kind, deadline_ms, version) = (ValueKind::Text, 5, 300);
        let parts =
            EntryParts { key: b"k", value: b"v", kind, deadline_ms, version, is_kept: false };
        let refill = Refill { soft_ms: 6, cost_ms: 7 };
        let mut removals = Removals::new();
        removals.note(3, 300);
        removals.note_all(4);
        let mut writer = ChunkWriter::new(0x0102, 1, &header());
        writer.entry(&keyspace.make(parts).view(), 8);
        writer.entry(&keyspace.make(parts).with_shape(Shape::Lock).view(), 0);
        let filled = keyspace.make_joined(parts, &[&refill.to_bytes()]).with_shape(Shape::Filled);
        writer.entry(&filled.view(), 8);
        writer.removals(&removals);
        let bytes = writer.seal(false).fill_blocking();
        let golden = "5243534e 06 0201000000000000 01000000 00 \
                      01 01 0500000000000000 ac02 08 016b 0176 \
                      03 01 0500000000000000 ac02 00 016b 0176 \
                      04 01 0500000000000000 ac02 08 016b 0176 0600000000000000 07000000 \
                      05 02 03 ac02 808001 04";
        assert_eq!(hex(&bytes[..bytes.len() - CRC_BYTES]), golden.replace(' ', ""));
        let mut records = Chunk::open(bytes).expect("it was just written").records;
        for expected in [(Shape::Plain, None), (Shape::Lock, None), (Shape::Filled, Some(refill))] {
            let Ok(Record::Entry(entry)) = get_record(&mut records) else { panic!("{expected:?}") };
            assert_eq!((entry.shape, entry.refill), expected);
            assert_eq!((entry.parts().key, entry.parts().value), (&b"k"[..], &b"v"[..]));
        }
        let Ok(Record::Removals(read)) = get_record(&mut records) else { panic!("removals") };
        assert_eq!(read, removals);
        assert!(records.is_empty());
    }
}
