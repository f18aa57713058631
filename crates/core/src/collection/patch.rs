//! A large value in bounded pages, for snapshots, migrations and backups. A format of level 2.
//!
//! A page is a list of edits. A whole value is the edits that build it from nothing, and a patch is the edits that
//! lead from an older clone to it. Neither depends on the receiver's seed or on the shape of its tree.
//!
//! | bytes | contents |
//! | --- | --- |
//! | 0 | type |
//! | 1 | flags: `FIRST`, `LAST`; from level 3 on `FRAGMENT`, `JOIN` |
//! | 2..10 | digest of the complete value |
//! | 10.. | for a stream its metadata as five varints, for a string (level 3) its `StringMeta`; then the edits, each a tag and its fields |

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;

use super::element::{Element, has_values, is_score, take_bytes, take_usize, take_varint};
use super::fragments::{FRAGMENT_BYTES, UNSPLIT_BYTES_MAX, put_fragment};
use super::large::{EMPTY_BYTES, Large, STRING_TAG, Trees};
use super::paged_string::StringMeta;
use super::stream::is_entry;
use super::stream_id::StreamMeta;
use super::summary::logical_bytes;
use super::tree::TreeCursor;
use crate::types::wire::{self, put_bytes, put_varint};
use crate::types::{CollectionType, Level};

const FIRST: u8 = 1;
const LAST: u8 = 2;
/// In place of edits, the page has a fragment of one encoded edit.
const FRAGMENT: u8 = 4;
/// The page is empty, and applies the edit in the fragments before it.
const JOIN: u8 = 8;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const INSERT: u8 = 3;
const REMOVE: u8 = 4;
const OVERWRITE: u8 = 5;

/// Bounds the time that a page takes in apply.
const EDITS_MAX: usize = 4096;
/// Bounds the time to make a page. A step compares two elements, or `STEP_BYTES` of long ones.
const STEPS_MAX: usize = 64 * 1024;
const STEP_BYTES: usize = 256;
/// A tag and two varints.
const EDIT_OVERHEAD_BYTES_MAX: usize = 21;

const MALFORMED: wire::Error = wire::Error::Malformed { what: "page of a collection" };

#[derive(Clone, Copy)]
enum Edit<'a> {
    /// For all types but lists.
    Put { key: &'a [u8], value: &'a [u8] },
    /// For types whose ranks depend on the seed.
    Delete { key: &'a [u8] },
    /// For lists.
    Insert { rank: usize, key: &'a [u8] },
    /// For lists and streams.
    Remove { rank: usize, count: usize },
    /// For strings: a part of one chunk, which may grow.
    Overwrite { rank: usize, offset: usize, bytes: &'a [u8] },
}

fn type_of_tag(tag: u8) -> Option<CollectionType> {
    if tag == STRING_TAG { Some(CollectionType::List) } else { CollectionType::from_tag(tag) }
}

/// The lowest level that has this page.
pub fn page_level(page: &[u8]) -> Level {
    let is_split = page.get(1).is_some_and(|flags| flags & (FRAGMENT | JOIN) != 0);
    if is_split || page.first() == Some(&STRING_TAG) { Level::THREE } else { Level::TWO }
}

/// Whether the page takes as long to absorb as a large element takes to copy.
pub fn joins_fragments(page: &[u8]) -> bool {
    page.get(1).is_some_and(|flags| flags & JOIN != 0)
}

fn is_seeded(collection_type: CollectionType) -> bool {
    !matches!(collection_type, CollectionType::List | CollectionType::Stream)
}

impl<'a> Edit<'a> {
    fn payload_bytes(self) -> usize {
        match self {
            Edit::Put { key, value } => key.len() + value.len(),
            Edit::Delete { key } | Edit::Insert { key, .. } => key.len(),
            Edit::Remove { .. } => 0,
            Edit::Overwrite { bytes, .. } => bytes.len(),
        }
    }

    /// An upper bound of the logical bytes that it adds; `None` if it is invalid for a value with these chunks, or without.
    fn growth(self, of: CollectionType, chunk_bytes: Option<usize>) -> Option<u64> {
        let len = self.payload_bytes();
        let within = |offset: usize, max| {
            (len > 0 && offset.saturating_add(len) <= max).then_some(max as u64)
        };
        match (self, chunk_bytes) {
            (Edit::Insert { .. }, Some(max)) => within(0, max),
            (Edit::Overwrite { offset, .. }, _) => within(offset, chunk_bytes?).map(|_| len as u64),
            (Edit::Put { .. } | Edit::Insert { .. }, _) => Some(logical_bytes(of, 1, len as u64)),
            (Edit::Delete { .. } | Edit::Remove { .. }, _) => Some(0),
        }
    }

    fn encode(self, of: CollectionType, out: &mut Vec<u8>) {
        match self {
            Edit::Put { key, value } => {
                out.push(PUT);
                put_bytes(out, key);
                if has_values(of) {
                    put_bytes(out, value);
                }
            }
            Edit::Delete { key } => {
                out.push(DELETE);
                put_bytes(out, key);
            }
            Edit::Insert { rank, key } => {
                out.push(INSERT);
                put_varint(out, rank as u64);
                put_bytes(out, key);
            }
            Edit::Remove { rank, count } => {
                out.push(REMOVE);
                put_varint(out, rank as u64);
                put_varint(out, count as u64);
            }
            Edit::Overwrite { rank, offset, bytes } => {
                out.push(OVERWRITE);
                put_varint(out, rank as u64);
                put_varint(out, offset as u64);
                put_bytes(out, bytes);
            }
        }
    }

    /// Appends the fragment at `offset` of the encoded edit, and returns its length.
    fn encode_fragment(self, of: CollectionType, offset: usize, out: &mut Vec<u8>) -> usize {
        let (mut head, mut value_head) = (Vec::new(), Vec::new());
        let (key, value) = match self {
            Edit::Put { key, value } => {
                head.push(PUT);
                if has_values(of) {
                    put_varint(&mut value_head, value.len() as u64);
                }
                (key, value)
            }
            Edit::Delete { key } => {
                head.push(DELETE);
                (key, &[][..])
            }
            Edit::Insert { rank, key } => {
                head.push(INSERT);
                put_varint(&mut head, rank as u64);
                (key, &[][..])
            }
            Edit::Remove { .. } | Edit::Overwrite { .. } => unreachable!("these fit a page"),
        };
        put_varint(&mut head, key.len() as u64);
        put_fragment(out, &[&head[..], key, &value_head[..], value], offset)
    }

    fn decode(of: CollectionType, input: &mut &'a [u8]) -> Option<Self> {
        match *input.split_off_first()? {
            PUT => {
                let key = take_bytes(input)?;
                let value = if has_values(of) { take_bytes(input)? } else { &[] };
                let is_valid = match of {
                    CollectionType::Hash | CollectionType::Set => true,
                    CollectionType::List => false,
                    CollectionType::SortedSet => is_score(value),
                    CollectionType::Stream => is_entry(key, value),
                };
                is_valid.then_some(Edit::Put { key, value })
            }
            DELETE if is_seeded(of) => Some(Edit::Delete { key: take_bytes(input)? }),
            INSERT if of == CollectionType::List => {
                Some(Edit::Insert { rank: take_usize(input)?, key: take_bytes(input)? })
            }
            OVERWRITE => Some(Edit::Overwrite {
                rank: take_usize(input)?,
                offset: take_usize(input)?,
                bytes: take_bytes(input)?,
            }),
            REMOVE if !is_seeded(of) => {
                Some(Edit::Remove { rank: take_usize(input)?, count: take_usize(input)? })
            }
            _ => None,
        }
    }

    /// An edit that was made for another value is not detected here, but by the digest.
    fn apply(self, trees: &mut Trees) {
        match self {
            Edit::Put { key, value } => _ = trees.put(key, value),
            Edit::Delete { key } => {
                if let (rank, Some(_)) = trees.find(key) {
                    trees.remove_found(rank);
                }
            }
            Edit::Insert { rank, key } => trees.put_at(rank, key, false),
            Edit::Remove { rank, count } => trees.remove_range(rank..rank.saturating_add(count)),
            Edit::Overwrite { rank, offset, bytes } => {
                if rank < trees.elements.len() && offset <= trees.chunk(rank).len() {
                    let end = offset + bytes.len();
                    trees.edit_chunk(rank, end, |chunk| chunk[offset..end].copy_from_slice(bytes));
                }
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PageInfo {
    pub collection_type: CollectionType,
    /// The page starts a whole value, and replaces what the receiver holds.
    pub is_first: bool,
    pub is_last: bool,
    /// An upper bound of the logical bytes that the page adds.
    pub growth_bytes_max: u64,
}

struct DecodedPage<'a> {
    info: PageInfo,
    digest: u64,
    meta: StreamMeta,
    string: Option<StringMeta>,
    edits: Vec<Edit<'a>>,
    fragment: Option<&'a [u8]>,
}

fn decode(page: &[u8]) -> Option<DecodedPage<'_>> {
    let (&[tag, flags], rest) = page.split_first_chunk()?;
    let (digest, mut rest) = rest.split_first_chunk()?;
    let collection_type = type_of_tag(tag)?;
    let string = if tag == STRING_TAG { Some(StringMeta::decode(&mut rest)?) } else { None };
    let (is_first, is_last) = (flags & FIRST != 0, flags & LAST != 0);
    let mut numbers = [0; 5];
    if collection_type == CollectionType::Stream {
        for number in &mut numbers {
            *number = take_varint(&mut rest)?;
        }
    }
    let (mut edits, mut growth_bytes_max) = (Vec::new(), if is_first { EMPTY_BYTES } else { 0 });
    let mut fragment = None;
    match flags & !LAST {
        0 | FIRST => {}
        JOIN if rest.is_empty() => {}
        FRAGMENT if string.is_none() && (1..=FRAGMENT_BYTES).contains(&rest.len()) => {
            growth_bytes_max += logical_bytes(collection_type, 1, rest.len() as u64);
            fragment = Some(std::mem::take(&mut rest));
        }
        _ => return None,
    }
    while !rest.is_empty() && edits.len() < EDITS_MAX {
        let edit = Edit::decode(collection_type, &mut rest)?;
        growth_bytes_max += edit.growth(collection_type, string.map(StringMeta::chunk_bytes))?;
        edits.push(edit);
    }
    rest.is_empty().then_some(DecodedPage {
        info: PageInfo { collection_type, is_first, is_last, growth_bytes_max },
        digest: u64::from_le_bytes(*digest),
        meta: StreamMeta::from_numbers(numbers),
        string,
        edits,
        fragment,
    })
}

/// Checks the syntax of a page from a disk or a peer.
pub fn validate_page(page: &[u8]) -> Result<PageInfo, wire::Error> {
    decode(page).map(|page| page.info).ok_or(MALFORMED)
}

impl Large {
    fn chunk_bytes(&self) -> Option<usize> {
        self.0.string.map(StringMeta::chunk_bytes)
    }

    /// The whole value. The pages depend only on contents and seed.
    pub fn pages(&self, bytes_max: usize) -> Pages {
        let old = Large::empty(self.collection_type(), self.0.seed);
        Pages::between(old, self.clone(), bytes_max, FIRST)
    }

    /// The pages that turn `old` into `new`. They are correct for any two values. If `old` is an earlier clone of
    /// `new`, time and size follow the number of changes. Replicas may compute different pages.
    pub fn diff(old: &Large, new: &Large, bytes_max: usize) -> Pages {
        let of = new.collection_type();
        let whole_is_shorter = is_seeded(of) && old.len() > 2 * new.len();
        let is_same_type = old.collection_type() == of && old.chunk_bytes() == new.chunk_bytes();
        if whole_is_shorter || !is_same_type || old.0.seed != new.0.seed {
            return new.pages(bytes_max);
        }
        Pages::between(old.clone(), new.clone(), bytes_max, 0)
    }

    /// An empty value of the page's type, to absorb that page. The seed need not be the sender's.
    pub fn for_page(page: &[u8], seed: u64) -> Result<Large, wire::Error> {
        let collection_type = page.first().copied().and_then(type_of_tag);
        Ok(Large::empty(collection_type.ok_or(MALFORMED)?, seed))
    }

    /// Applies the next page, and returns whether the value is complete. An incomplete value can be cloned and written
    /// as pages like any other, and its copy takes the remaining pages.
    ///
    /// # Errors
    /// A malformed page changes nothing. If the digest differs after the last page, the value must be discarded.
    pub fn absorb(&mut self, page: &[u8]) -> Result<bool, wire::Error> {
        let DecodedPage { info, digest, meta, string, edits, fragment } =
            decode(page).ok_or(MALFORMED)?;
        if info.is_first {
            *self = Large::empty(info.collection_type, self.0.seed);
        } else if info.collection_type != self.collection_type()
            || string.map(StringMeta::chunk_bytes) != self.chunk_bytes()
        {
            return Err(MALFORMED);
        }
        let trees = self.edit();
        absorb_fragment(trees, fragment, joins_fragments(page)).ok_or(MALFORMED)?;
        for edit in edits {
            edit.apply(trees);
        }
        (trees.meta, trees.string) = (meta, string);
        // A half-patched stream may still hold old entries above the new last id.
        if let Some((id, _)) = self.view().stream().and_then(|stream| stream.iter().next_back()) {
            self.edit().meta.last_id = meta.last_id.max(id);
        }
        if info.is_last && self.digest() != digest {
            return Err(wire::Error::Malformed { what: "digest of a collection" });
        }
        Ok(info.is_last)
    }
}

/// Keeps the fragment of a page, or joins the kept ones. `None` if the page is out of place, or the edit is malformed.
fn absorb_fragment(trees: &mut Trees, fragment: Option<&[u8]>, joins: bool) -> Option<()> {
    if let Some(fragment) = fragment {
        let held = trees.fragments.get_or_insert_default();
        return held.is_open().then(|| Arc::make_mut(held).push(fragment));
    }
    if !joins {
        return trees.fragments.is_none().then_some(());
    }
    let (of, joined) = (trees.collection_type, trees.fragments.as_ref()?.all.concat());
    let mut rest = &joined[..];
    let edit = Edit::decode(of, &mut rest)?;
    (rest.is_empty() && edit.growth(of, None).is_some()).then(|| {
        trees.fragments = None;
        edit.apply(trees);
    })
}

/// The progress of an edit that is sent in fragments.
#[derive(Clone, Copy, Debug)]
struct SplitEdit {
    /// As `compare` returns it.
    consumed: (usize, usize),
    offset: usize,
}

/// Makes pages on demand, at least one. A page exceeds `bytes_max` only if it holds one element, and then it has at
/// most 128 bytes more than that element. An element above `UNSPLIT_BYTES_MAX` takes a page for each fragment.
#[derive(Clone, Debug)]
pub struct Pages {
    old: Large,
    new: Large,
    /// The receiver holds `new` below the second rank, followed by `old` from the first rank on.
    ranks: (usize, usize),
    bytes_max: usize,
    /// `FIRST` before the first page of a whole value, `LAST` after the last page.
    flags: u8,
    split: Option<SplitEdit>,
    /// How many of the fragments that an incomplete `new` holds were sent.
    fragments_sent: usize,
}

/// The edit for the next elements of both values, if they differ, and how many elements of each it consumes.
fn compare<'a>(
    base: &Trees,
    old: Option<Element<'a>>,
    new: Option<Element<'a>>,
    rank: usize,
) -> (Option<Edit<'a>>, (usize, usize)) {
    let is_list = base.collection_type == CollectionType::List;
    let add = |Element { key, value, .. }| {
        if is_list { Edit::Insert { rank, key } } else { Edit::Put { key, value } }
    };
    let remove = |Element { key, .. }| {
        if is_seeded(base.collection_type) {
            Edit::Delete { key }
        } else {
            Edit::Remove { rank, count: 1 }
        }
    };
    let order = match (old, new) {
        (None, _) => Ordering::Greater,
        (_, None) => Ordering::Less,
        (Some(old), Some(new)) if old.shares_blob(&new) => return (None, (1, 1)),
        (Some(old), Some(new)) if base.string.is_some() && old.key.len() <= new.key.len() => {
            return (overwrite(rank, old.key, new.key), (1, 1));
        }
        (Some(old), Some(new)) if !is_list => (old.order, old.key).cmp(&(new.order, new.key)),
        // Elements of a list never pass each other. So one that is not new lies further on in the old list.
        (_, Some(new)) if new.order >= base.next_serial => Ordering::Greater,
        (Some(old), Some(new)) if (old.order, old.key) == (new.order, new.key) => Ordering::Equal,
        _ => Ordering::Less,
    };
    match order {
        Ordering::Less => (old.map(remove), (1, 0)),
        Ordering::Greater => (new.map(add), (0, 1)),
        Ordering::Equal if old.map(|e| e.value) == new.map(|e| e.value) => (None, (1, 1)),
        Ordering::Equal => (new.map(add), (1, 1)),
    }
}

/// The edit that turns a chunk into one that is no shorter; `None` if they are equal.
fn overwrite<'a>(rank: usize, old: &[u8], new: &'a [u8]) -> Option<Edit<'a>> {
    // Whole blocks compare faster than bytes.
    const BLOCK_BYTES: usize = 32;
    let (old_blocks, _) = old.as_chunks::<BLOCK_BYTES>();
    let (new_blocks, _) = new.as_chunks::<BLOCK_BYTES>();
    let pairs = || old_blocks.iter().zip(new_blocks);
    let tail = old_blocks.len() * BLOCK_BYTES;
    let offset = pairs().position(|(old, new)| old != new).map_or(tail, |at| at * BLOCK_BYTES);
    let end = match old[tail..] == new[tail..] {
        true => (pairs().rposition(|(old, new)| old != new)? + 1) * BLOCK_BYTES,
        false => new.len(),
    };
    Some(Edit::Overwrite { rank, offset, bytes: &new[offset..end] })
}

impl Pages {
    fn between(old: Large, new: Large, bytes_max: usize, flags: u8) -> Self {
        Pages { old, new, ranks: (0, 0), bytes_max, flags, split: None, fragments_sent: 0 }
    }

    pub fn is_done(&self) -> bool {
        self.flags == LAST
    }

    fn is_walked(&self) -> bool {
        self.ranks == (self.old.len(), self.new.len())
    }

    fn held_fragment(&self) -> Option<&Bytes> {
        self.new.0.fragments.as_ref()?.all.get(self.fragments_sent)
    }

    /// Returns the page's flag for what it has written.
    fn write_body(&mut self, out: &mut Vec<u8>) -> u8 {
        if let Some(split) = self.split.take() {
            return self.write_split(split, out);
        }
        if let Some(held) = self.held_fragment().filter(|_| self.flags == 0 && self.is_walked()) {
            out.extend_from_slice(held);
            self.fragments_sent += 1;
            return FRAGMENT;
        }
        self.write_edits(out);
        0
    }

    fn write_split(&mut self, SplitEdit { consumed, offset }: SplitEdit, out: &mut Vec<u8>) -> u8 {
        let (old_rank, new_rank) = self.ranks;
        // One side suffices, so two large elements are compared only once.
        let (old, new) = match consumed {
            (_, 0) => (TreeCursor::new(&self.old.0.elements).get(old_rank), None),
            _ => (None, TreeCursor::new(&self.new.0.elements).get(new_rank)),
        };
        let edit = compare(&self.old.0, old, new, new_rank).0.expect("one side has an element");
        let written = edit.encode_fragment(self.new.collection_type(), offset, out);
        if written == 0 {
            self.ranks = (old_rank + consumed.0, new_rank + consumed.1);
            return JOIN;
        }
        self.split = Some(SplitEdit { consumed, offset: offset + written });
        FRAGMENT
    }

    /// Walks both values side by side, and skips the subtrees that they share.
    fn write_edits(&mut self, out: &mut Vec<u8>) {
        let (old_tree, new_tree) = (&self.old.0.elements, &self.new.0.elements);
        let (mut olds, mut news) = (TreeCursor::new(old_tree), TreeCursor::new(new_tree));
        let (mut edits, mut bytes, mut steps) = (Vec::new(), out.len(), 0);
        while self.ranks != (old_tree.len(), new_tree.len()) && steps < STEPS_MAX {
            let (old_rank, new_rank) = self.ranks;
            let (old, new) = (olds.get(old_rank), news.get(new_rank));
            let mut shared = 0;
            steps += 1;
            match old.zip(new) {
                Some((old, new)) if old.order != new.order && !self.new.is_string() => {}
                Some(_) if olds.shares_leaf(&news) => {
                    shared = old_tree.shared_run(old_rank, new_tree, new_rank);
                }
                Some((old, new)) if !old.shares_blob(&new) => {
                    steps += old.payload_bytes().min(new.payload_bytes()) / STEP_BYTES;
                }
                _ => {}
            }
            let (edit, consumed) = match shared {
                0 => compare(&self.old.0, old, new, new_rank),
                _ => (None, (shared, shared)),
            };
            match (edit, edits.last_mut()) {
                (None, _) => {}
                (Some(Edit::Remove { .. }), Some(Edit::Remove { rank, count }))
                    if *rank == new_rank =>
                {
                    *count += 1;
                }
                (Some(edit), _) if edit.payload_bytes() > UNSPLIT_BYTES_MAX => {
                    self.split = Some(SplitEdit { consumed, offset: 0 });
                    break;
                }
                (Some(edit), _) => {
                    bytes += edit.payload_bytes() + EDIT_OVERHEAD_BYTES_MAX;
                    if edits.len() == EDITS_MAX || (bytes > self.bytes_max && !edits.is_empty()) {
                        break;
                    }
                    edits.push(edit);
                }
            }
            self.ranks = (old_rank + consumed.0, new_rank + consumed.1);
        }
        for edit in edits {
            edit.encode(self.new.collection_type(), out);
        }
    }
}

impl Iterator for Pages {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if self.is_done() {
            return None;
        }
        let mut out = vec![self.new.tag(), self.flags];
        out.extend_from_slice(&self.new.digest().to_le_bytes());
        if let Some(stream) = self.new.view().stream() {
            for number in stream.meta().numbers() {
                put_varint(&mut out, number);
            }
        }
        if let Some(meta) = self.new.0.string {
            meta.encode(&mut out);
        }
        let body = self.write_body(&mut out);
        self.flags = if self.is_walked() && self.held_fragment().is_none() { LAST } else { 0 };
        out[1] |= self.flags | body;
        Some(out.into())
    }
}
