//! The newest effects of one replica, bounded in bytes (INV-8).
//!
//! Effects are appended to a segment, and the oldest segment is dropped as a whole. Keys and short values are copied into
//! the segment's buffer, so a small effect needs no allocation.
//!
//! Long values must not push out the effects of readers that do not need them. So a segment ages in steps: it loses the
//! whole values that have a delta, then all attachments, and only then its rows.
//!
//! Nobody can read while an entry is applied. So the rows of a large entry, such as one `DEL` of many keys, get an overdraft.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::collection::{Large, StringValue};
use crate::feed::{
    Content, Detail, EffectKind, KeyEffect, Point, RecordBody, ValueDelta, ValueType,
};
use crate::redis::cause::Cause;
use crate::shard::PACKED_BYTES_MAX;
use crate::shard::keyspace::{EntryRef, ValueBytes, position_of};
use crate::types::limits::{FEED_INLINE_TREE_BYTES_MAX, TRANSFER_PAGE_BYTES};
use crate::types::{Deadline, SLOTS, Value, ValueKind, Version};

const SEGMENT_BYTES: usize = 64 * 1024;
/// A small ring has smaller segments, so that dropping one keeps most effects.
const SEGMENTS_MIN: usize = 8;
/// Segments without attachments keep one part in this many of a full ring.
const BARE_SHARE: usize = 8;
/// Segments without attachments and those without whole values together keep one part in this many of a full ring.
const AGED_SHARE: usize = 2;
/// An entry whose rows are smaller gets no overdraft.
const OVERDRAFT_BYTES_MIN: usize = 1024 * 1024;
/// The largest overdraft, as a multiple of the ring's size.
const OVERDRAFT_FACTOR: usize = 3;
/// Readers have so much log time for the rows of a large entry.
const OVERDRAFT_MS: u64 = 60_000;

/// The fixed-size fields of a `KeyEffect`.
#[derive(Clone, Copy, Debug)]
pub struct EffectHeader {
    pub version: Version,
    pub deadline: Deadline,
    pub scan_position: u32,
    pub kind: EffectKind,
    pub cause: Cause,
    pub is_new: bool,
    value_type: ValueType,
    value_kind: ValueKind,
    is_kept: bool,
    /// A string that only follower clusters get, in pages.
    is_paged: bool,
    /// The ring has dropped the attachment.
    is_stripped: bool,
}

impl EffectHeader {
    /// The entry as a listing shows it.
    pub fn of(entry: &EntryRef<'_>, wall_offset_ms: Option<i64>) -> Self {
        EffectHeader {
            version: Version(entry.version),
            deadline: match entry.tree().is_some_and(Large::has_side) {
                true => Deadline::with_offset(entry.deadline_ms, wall_offset_ms),
                false => Deadline::new(entry.deadline_ms, wall_offset_ms),
            },
            scan_position: position_of(entry),
            kind: EffectKind::Set,
            cause: Cause::SET,
            is_new: false,
            value_type: match entry.collection() {
                Some(value) => ValueType::Collection(value.collection_type()),
                None if entry.is_lock() => ValueType::Lock,
                None => ValueType::String,
            },
            value_kind: entry.kind,
            is_kept: entry.is_kept_string,
            is_paged: entry.is_paged() && entry.value_len() as u64 > FEED_INLINE_TREE_BYTES_MAX,
            is_stripped: false,
        }
    }

    /// Whether the effect has content at this detail.
    pub fn has_content(&self, detail: Detail) -> bool {
        self.kind == EffectKind::Set
            && match self.value_type {
                ValueType::String if self.is_paged => detail.replicates(),
                ValueType::String => detail >= Detail::Values,
                ValueType::Lock => false,
                ValueType::Collection(_) => detail.replicates(),
            }
    }
}

/// Content that is kept outside a segment's buffer.
#[derive(Debug)]
pub enum Attachment {
    /// A handle on a long string or a packed collection.
    Shared(StringValue),
    /// A clone of a short tree. Only a read encodes its pages.
    InlineTree(Large),
    /// A patch, or the digest of a pinned tree.
    Content(Content),
    /// An edited value. `whole` serves the readers that take no deltas, until its segment ages.
    Edited { delta: ValueDelta, whole: Option<StringValue> },
}

impl Attachment {
    /// An entry's stored value, as bytes to copy or as an attachment. The value must be in memory, and the attachment
    /// keeps it there: a read of the ring never waits for the disk.
    pub fn of<'a>(entry: &EntryRef<'a>) -> (&'a [u8], Option<Self>) {
        let attachment = match entry.tree() {
            None if entry.is_edited() => Attachment::Shared(entry.string_value()),
            None => match entry.stored_bytes() {
                ValueBytes::Borrowed(short) if short.len() <= PACKED_BYTES_MAX => {
                    return (short, None);
                }
                ValueBytes::Borrowed(_) => {
                    Attachment::Shared(StringValue::Flat(entry.stored_value().into_stored()))
                }
                ValueBytes::Shared(tiered) => Attachment::Shared(StringValue::Flat(tiered)),
            },
            Some(tree) if tree.logical_bytes() <= FEED_INLINE_TREE_BYTES_MAX => {
                Attachment::InlineTree(tree.clone())
            }
            Some(tree) => Attachment::Content(Content::Tree {
                digest: tree.digest(),
                logical_bytes: tree.logical_bytes(),
            }),
        };
        (&[], Some(attachment))
    }

    fn bytes(&self, key: &[u8]) -> usize {
        size_of::<Self>()
            + match self {
                // The value's allocation begins with the key.
                Attachment::Shared(value) => key.len() + value.len(),
                Attachment::InlineTree(tree) => tree.logical_bytes() as usize,
                Attachment::Content(content) => content.inline_bytes(),
                Attachment::Edited { delta, whole } => {
                    delta.edits.len() + whole.as_ref().map_or(0, |value| key.len() + value.len())
                }
            }
    }
}

/// A borrowed `KeyEffect`.
#[derive(Clone, Copy, Debug)]
pub struct EffectRef<'a> {
    pub header: &'a EffectHeader,
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub attachment: Option<&'a Attachment>,
}

impl EffectRef<'_> {
    /// Whether the ring still has the content for this detail.
    pub fn is_readable(self, detail: Detail) -> bool {
        let is_kept = match self.attachment {
            Some(Attachment::Edited { whole: None, .. }) => detail == Detail::Deltas,
            _ => !self.header.is_stripped,
        };
        is_kept || !self.header.has_content(detail)
    }

    /// Copies the key and a short value, so that a watcher's queue keeps no segment alive.
    pub fn to_effect(self, detail: Detail) -> KeyEffect {
        let EffectHeader {
            version,
            deadline,
            scan_position,
            kind,
            cause,
            is_new,
            value_type,
            value_kind,
            ..
        } = *self.header;
        let flat = |data| match value_type {
            ValueType::String => Content::String(Value { data, kind: value_kind }),
            ValueType::Lock | ValueType::Collection(_) => Content::Small(data),
        };
        let content = match self.attachment {
            _ if !self.header.has_content(detail) => Content::None,
            None => flat(Bytes::copy_from_slice(self.value)),
            Some(Attachment::Shared(value)) => flat(value.clone().into_bytes()),
            Some(Attachment::InlineTree(tree)) => match tree.clone().into_string() {
                Some(string) if detail < Detail::Deltas => flat(string.copy(0..string.len())),
                _ => Content::Patch(tree.pages(TRANSFER_PAGE_BYTES).collect()),
            },
            Some(Attachment::Content(content)) => content.clone(),
            Some(Attachment::Edited { whole: Some(value), .. }) if detail < Detail::Deltas => {
                flat(value.clone().into_bytes())
            }
            Some(Attachment::Edited { delta, .. }) => Content::Delta(Box::new(delta.clone())),
        };
        let key = Bytes::copy_from_slice(self.key);
        KeyEffect {
            kind,
            key,
            scan_position,
            version,
            value_type,
            deadline,
            is_new,
            is_kept: self.header.is_kept && kind == EffectKind::Set,
            cause,
            content,
        }
    }
}

/// A record as the ring returns it.
#[derive(Clone, Copy, Debug)]
pub enum Recorded<'a> {
    Key(EffectRef<'a>),
    /// A flush, or the end of a migration.
    Slots(&'a RecordBody),
}

#[derive(Debug)]
enum RingRow {
    /// The key begins at `offset` in the segment's buffer, and the value follows it.
    Key {
        header: EffectHeader,
        offset: u16,
        key_len: u16,
        value_len: u16,
        attachment: Option<Box<Attachment>>,
    },
    Slots(Box<RecordBody>),
}

#[derive(Debug)]
struct RingSegment {
    /// Invariant: not empty, and ordered by point.
    rows: Vec<(Point, RingRow)>,
    buffer: Vec<u8>,
    bytes: usize,
    has_attachments: bool,
}

impl RingSegment {
    fn view<'a>(&'a self, row: &'a RingRow) -> Recorded<'a> {
        match row {
            RingRow::Key { header, offset, key_len, value_len, attachment } => {
                let (key, rest) =
                    self.buffer[usize::from(*offset)..].split_at(usize::from(*key_len));
                let (value, attachment) = (&rest[..usize::from(*value_len)], attachment.as_deref());
                Recorded::Key(EffectRef { header, key, value, attachment })
            }
            RingRow::Slots(body) => Recorded::Slots(body),
        }
    }

    fn last_point(&self) -> Point {
        self.rows.last().expect("a segment is opened for a row").0
    }

    fn shrink(&mut self) {
        self.rows.shrink_to_fit();
        self.buffer.shrink_to_fit();
    }

    /// Drops the content that no reader at this detail needs.
    fn stripped_to(mut self, detail: Detail) -> Self {
        self.shrink();
        if !self.has_attachments {
            return self;
        }
        for (_, row) in &mut self.rows {
            let RingRow::Key { header, offset, key_len, attachment, .. } = row else { continue };
            let Some(held) = attachment.as_deref_mut() else { continue };
            let key = &self.buffer[usize::from(*offset)..][..usize::from(*key_len)];
            self.bytes -= held.bytes(key);
            if let Attachment::Edited { whole, .. } = held {
                *whole = None;
            }
            if header.has_content(detail) {
                self.bytes += held.bytes(key);
            } else {
                (*attachment, header.is_stripped) = (None, true);
            }
        }
        self
    }
}

/// Consecutive segments, the oldest first.
#[derive(Debug, Default)]
struct SegmentQueue {
    segments: VecDeque<RingSegment>,
    /// Invariant: the sum over the segments.
    bytes: usize,
}

impl SegmentQueue {
    fn push(&mut self, segment: RingSegment) {
        self.bytes += segment.bytes;
        self.segments.push_back(segment);
    }

    fn pop(&mut self) -> RingSegment {
        let oldest = self.segments.pop_front().expect("the queue has bytes");
        self.bytes -= oldest.bytes;
        oldest
    }
}

/// Room beyond a ring's size, for the rows of one large entry.
#[derive(Debug)]
struct RingOverdraft {
    bytes: usize,
    index: u64,
    /// Log time; `None` until the entry has ended.
    deadline_ms: Option<u64>,
}

/// The records from a floor on.
#[derive(Debug)]
pub struct EffectRing {
    /// The oldest segments, without attachments.
    bare: SegmentQueue,
    /// The next ones, without the whole values that have a delta.
    aged: SegmentQueue,
    recent: SegmentQueue,
    /// Invariant: only grows, and no record at or after it was dropped.
    floor: Point,
    /// Invariant: with the overdraft, at least `bytes()`.
    bytes_max: usize,
    /// The index of the newest entry, and the size of its rows without attachments.
    newest_entry: (u64, usize),
    /// Only the first counts. Invariant: each is newer and smaller than the one before.
    overdrafts: Vec<RingOverdraft>,
}

impl EffectRing {
    pub fn new(floor: Point, bytes_max: usize) -> Self {
        let (bare, aged, recent) = Default::default();
        EffectRing {
            bare,
            aged,
            recent,
            floor,
            bytes_max,
            newest_entry: (0, 0),
            overdrafts: Vec::new(),
        }
    }

    pub fn floor(&self) -> Point {
        self.floor
    }

    pub fn raise_floor(&mut self, floor: Point) {
        self.floor = self.floor.max(floor);
    }

    pub fn bytes(&self) -> usize {
        self.bare.bytes + self.aged.bytes + self.recent.bytes
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    pub fn set_bytes_max(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
        self.trim();
    }

    /// Ends the overdrafts whose entries are dropped or old. Call it between entries.
    pub fn expire_overdrafts(&mut self, log_time_ms: u64) {
        if self.overdrafts.is_empty() {
            return;
        }
        let floor = self.floor;
        self.overdrafts.retain_mut(|overdraft| {
            let deadline_ms = *overdraft.deadline_ms.get_or_insert(log_time_ms + OVERDRAFT_MS);
            overdraft.index >= floor.index && log_time_ms < deadline_ms
        });
        self.trim();
    }

    /// Counts a row of the entry at `index`.
    fn count_row(&mut self, index: u64, bytes: usize) {
        let before = if self.newest_entry.0 == index { self.newest_entry.1 } else { 0 };
        let bytes = before + bytes;
        self.newest_entry = (index, bytes);
        if bytes >= OVERDRAFT_BYTES_MIN {
            self.overdrafts.retain(|older| older.bytes > bytes);
            self.overdrafts.push(RingOverdraft { bytes, index, deadline_ms: None });
        }
    }

    fn overdraft_bytes(&self) -> usize {
        let bytes_max = self.bytes_max.saturating_mul(OVERDRAFT_FACTOR);
        self.overdrafts.first().map_or(0, |overdraft| overdraft.bytes.min(bytes_max))
    }

    pub fn push_key(
        &mut self,
        point: Point,
        header: EffectHeader,
        key: &[u8],
        (value, attachment): (&[u8], Option<Attachment>),
    ) {
        let attached = attachment.as_ref().map_or(0, |attachment| attachment.bytes(key));
        let short = |len: usize| {
            u16::try_from(len).expect("keys, copied values and open segments are short")
        };
        self.count_row(point.index, size_of::<(Point, RingRow)>() + key.len() + value.len());
        self.push(point, key.len() + value.len() + attached, |buffer| {
            let (offset, key_len, value_len) =
                (short(buffer.len()), short(key.len()), short(value.len()));
            buffer.extend_from_slice(key);
            buffer.extend_from_slice(value);
            RingRow::Key {
                header,
                offset,
                key_len,
                value_len,
                attachment: attachment.map(Box::new),
            }
        });
    }

    pub fn push_slots(&mut self, point: Point, body: RecordBody) {
        let bytes = size_of::<RecordBody>() + usize::from(SLOTS) / 8;
        self.push(point, bytes, |_| RingRow::Slots(Box::new(body)));
    }

    fn push(&mut self, point: Point, bytes: usize, write: impl FnOnce(&mut Vec<u8>) -> RingRow) {
        let bytes = bytes + size_of::<(Point, RingRow)>();
        let segment = self.open_segment();
        let row = write(&mut segment.buffer);
        segment.has_attachments |= matches!(row, RingRow::Key { attachment: Some(_), .. });
        segment.rows.push((point, row));
        segment.bytes += bytes;
        self.recent.bytes += bytes;
        self.trim();
    }

    fn open_segment(&mut self) -> &mut RingSegment {
        let full_bytes = SEGMENT_BYTES.min(self.bytes_max / SEGMENTS_MIN);
        if self.recent.segments.back().is_none_or(|last| last.bytes >= full_bytes) {
            // The new segment will probably resemble the full one.
            let (rows, buffer) = self.recent.segments.back_mut().map_or((0, 0), |full| {
                full.shrink();
                (full.rows.len(), full.buffer.len())
            });
            let (rows, buffer) = (Vec::with_capacity(rows), Vec::with_capacity(buffer));
            let bytes = size_of::<RingSegment>();
            self.recent.push(RingSegment { rows, buffer, bytes, has_attachments: false });
        }
        self.recent.segments.back_mut().expect("it was just opened")
    }

    fn trim(&mut self) {
        let overdraft = self.overdraft_bytes();
        while self.bytes().saturating_sub(overdraft) > self.bytes_max {
            if self.bare.bytes > self.bytes_max / BARE_SHARE + overdraft {
                // The last group may continue in the next segment. Nobody may read that part alone.
                let last = self.bare.pop().last_point();
                self.raise_floor(Point { group: last.group + 1, ..last });
            } else if self.bare.bytes + self.aged.bytes > self.bytes_max / AGED_SHARE + overdraft {
                self.bare.push(self.aged.pop().stripped_to(Detail::Keys));
            } else {
                self.aged.push(self.recent.pop().stripped_to(Detail::Deltas));
            }
        }
    }

    /// The records at and after a point, which must not be below the floor.
    pub fn records_from(&self, from: Point) -> impl Iterator<Item = (Point, Recorded<'_>)> {
        assert!(from >= self.floor, "a read has no gap");
        let queues = [&self.bare.segments, &self.aged.segments, &self.recent.segments];
        let segments = queues.into_iter().flat_map(move |queue| {
            queue.range(queue.partition_point(|segment| segment.last_point() < from)..)
        });
        segments.flat_map(move |segment| {
            let first = segment.rows.partition_point(|(point, _)| *point < from);
            segment.rows[first..].iter().map(|(point, row)| (*point, segment.view(row)))
        })
    }
}
