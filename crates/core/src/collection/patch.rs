//! A large value in bounded pages, for snapshots, migrations and backups. A format of level 2.
//!
//! A page is a list of edits. A whole value is the edits that build it from nothing, and a patch is the edits that
//! lead from an older clone to it. Neither depends on the receiver's seed or on the shape of its tree.
//!
//! | bytes | contents |
//! | --- | --- |
//! | 0 | type |
//! | 1 | flags: `FIRST`, `LAST`; from level 3 on `FRAGMENT`, `JOIN`, `SIDE` |
//! | 2..10 | digest of the complete value |
//! | 10.. | with `SIDE` the `ValueClock`; for a stream its metadata as five varints, for a string (level 3) its `StringMeta`; then the edits, each a tag and its fields |

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;

use super::element::{Element, take_varint};
use super::fragments::{FRAGMENT_BYTES, UNSPLIT_BYTES_MAX};
use super::large::{EMPTY_BYTES, Large, STRING_TAG, Trees};
use super::page_edit::{Edit, is_seeded};
use super::paged_string::StringMeta;
use super::side_tree::{SIDE_TREE_BYTES, may_have_side};
use super::stream_id::StreamMeta;
use super::summary::logical_bytes;
use super::tree::{Tree, TreeCursor};
use super::value_clock::ValueClock;
use crate::types::wire::{self, put_varint};
use crate::types::{CollectionType, Level};

const FIRST: u8 = 1;
const LAST: u8 = 2;
/// In place of edits, the page has a fragment of one encoded edit.
const FRAGMENT: u8 = 4;
/// The page is empty, and applies the edit in the fragments before it.
const JOIN: u8 = 8;
/// The value has a side tree. A page without this flag removes that of the receiver.
const SIDE: u8 = 16;

/// Bounds the time that a page takes in apply.
const EDITS_MAX: usize = 4096;
/// Bounds the time to make a page. A step compares two elements, or `STEP_BYTES` of long ones.
const STEPS_MAX: usize = 64 * 1024;
const STEP_BYTES: usize = 256;
/// A tag and two varints.
const EDIT_OVERHEAD_BYTES_MAX: usize = 21;

const MALFORMED: wire::Error = wire::Error::Malformed { what: "page of a collection" };

fn type_of_tag(tag: u8) -> Option<CollectionType> {
    if tag == STRING_TAG { Some(CollectionType::List) } else { CollectionType::from_tag(tag) }
}

/// The lowest level that has this page.
pub fn page_level(page: &[u8]) -> Level {
    let is_new = page.get(1).is_some_and(|flags| flags & (FRAGMENT | JOIN | SIDE) != 0);
    let of_form =
        if is_new || page.first() == Some(&STRING_TAG) { Level::THREE } else { Level::TWO };
    page.first().copied().and_then(type_of_tag).map_or(of_form, |of| of.level().max(of_form))
}

/// Whether the page's value has a side tree.
pub fn page_has_side(page: &[u8]) -> bool {
    page.get(1).is_some_and(|flags| flags & SIDE != 0)
}

/// Changes the clock in the last page of a value, as `Large::with_clock` does in the value. `None` if it has no clock.
pub fn change_page_clock(
    page: &[u8],
    change: impl FnOnce(ValueClock) -> ValueClock,
) -> Option<Bytes> {
    let (head, rest) = page.split_at_checked(2).filter(|_| page_has_side(page))?;
    let (digest, rest) = rest.split_first_chunk()?;
    let (clock, rest) = rest.split_first_chunk()?;
    let old = ValueClock::from_bytes(*clock);
    let new = change(old);
    let digest = u64::from_le_bytes(*digest) ^ old.digest() ^ new.digest();
    Some([head, &digest.to_le_bytes(), &new.to_bytes(), rest].concat().into())
}

/// Whether the page takes as long to absorb as a large element takes to copy.
pub fn joins_fragments(page: &[u8]) -> bool {
    page.get(1).is_some_and(|flags| flags & JOIN != 0)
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
    clock: Option<ValueClock>,
    meta: StreamMeta,
    string: Option<StringMeta>,
    edits: Vec<Edit<'a>>,
    fragment: Option<&'a [u8]>,
}

fn decode(page: &[u8]) -> Option<DecodedPage<'_>> {
    let (&[tag, flags], rest) = page.split_first_chunk()?;
    let (digest, mut rest) = rest.split_first_chunk()?;
    let collection_type = type_of_tag(tag)?;
    let mut clock = None;
    if flags & SIDE != 0 {
        let (bytes, after) = rest.split_first_chunk().filter(|_| may_have_side(collection_type))?;
        (clock, rest) = (Some(ValueClock::from_bytes(*bytes)), after);
    }
    let string = if tag == STRING_TAG { Some(StringMeta::decode(&mut rest)?) } else { None };
    let (is_first, is_last) = (flags & FIRST != 0, flags & LAST != 0);
    let mut numbers = [0; 5];
    if collection_type == CollectionType::Stream {
        for number in &mut numbers {
            *number = take_varint(&mut rest)?;
        }
    }
    let (mut edits, mut growth_bytes_max) = (Vec::new(), if is_first { EMPTY_BYTES } else { 0 });
    growth_bytes_max += clock.map_or(0, |_| SIDE_TREE_BYTES);
    let mut fragment = None;
    match flags & !(LAST | SIDE) {
        0 | FIRST => {}
        JOIN if rest.is_empty() => {}
        FRAGMENT if string.is_none() && (1..=FRAGMENT_BYTES).contains(&rest.len()) => {
            growth_bytes_max += logical_bytes(collection_type, 1, rest.len() as u64);
            fragment = Some(std::mem::take(&mut rest));
        }
        _ => return None,
    }
    while !rest.is_empty() && edits.len() < EDITS_MAX {
        let edit = Edit::decode(collection_type, clock.is_some(), &mut rest)?;
        growth_bytes_max += edit.growth(collection_type, string.map(StringMeta::chunk_bytes))?;
        edits.push(edit);
    }
    rest.is_empty().then_some(DecodedPage {
        info: PageInfo { collection_type, is_first, is_last, growth_bytes_max },
        digest: u64::from_le_bytes(*digest),
        clock,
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
        let DecodedPage { info, digest, clock, meta, string, edits, fragment } =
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
        match clock {
            Some(clock) => trees.edit_side().clock = clock,
            None => trees.side = None,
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
    let edit = Edit::decode(of, trees.side.is_some(), &mut rest)?;
    (rest.is_empty() && edit.growth(of, None).is_some()).then(|| {
        trees.fragments = None;
        edit.apply(trees);
    })
}

/// The progress of an edit that is sent in fragments.
#[derive(Clone, Copy, Debug)]
struct SplitEdit {
    /// How many elements of each value the edit consumes, as `compare` returns them.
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
    /// The elements are done, and `ranks` are those of the side trees.
    is_at_side: bool,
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
    is_side: bool,
    old: Option<Element<'a>>,
    new: Option<Element<'a>>,
    rank: usize,
) -> (Option<Edit<'a>>, (usize, usize)) {
    let is_list = base.collection_type == CollectionType::List;
    let add = |Element { key, value, .. }| {
        if is_side {
            Edit::SidePut { key, value }
        } else if is_list {
            Edit::Insert { rank, key }
        } else {
            Edit::Put { key, value }
        }
    };
    let remove = |Element { key, .. }| {
        if is_side {
            Edit::SideRemove { rank, count: 1 }
        } else if is_seeded(base.collection_type) {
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

fn walked_trees<'a>(old: &'a Large, new: &'a Large, is_side: bool) -> [&'a Tree; 2] {
    [old, new].map(|value| if is_side { value.0.side_elements() } else { &value.0.elements })
}

impl Pages {
    fn between(old: Large, new: Large, bytes_max: usize, flags: u8) -> Self {
        Pages {
            old,
            new,
            ranks: (0, 0),
            is_at_side: false,
            bytes_max,
            flags,
            split: None,
            fragments_sent: 0,
        }
    }

    pub fn is_done(&self) -> bool {
        self.flags == LAST
    }

    fn is_walked(&self) -> bool {
        let [old, new] = walked_trees(&self.old, &self.new, self.is_at_side);
        self.ranks == (old.len(), new.len()) && self.is_at_side == self.new.has_side()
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
        if let Some(edits) = self.write_edits(out, 0)
            && !self.is_walked()
        {
            (self.ranks, self.is_at_side) = ((0, 0), true);
            self.write_edits(out, edits);
        }
        0
    }

    fn write_split(&mut self, SplitEdit { consumed, offset }: SplitEdit, out: &mut Vec<u8>) -> u8 {
        let (old_rank, new_rank) = self.ranks;
        let [old_tree, new_tree] = walked_trees(&self.old, &self.new, self.is_at_side);
        // One value suffices, so two large elements are compared only once.
        let (old, new) = match consumed {
            (_, 0) => (TreeCursor::new(old_tree).get(old_rank), None),
            _ => (None, TreeCursor::new(new_tree).get(new_rank)),
        };
        let edit = compare(&self.old.0, self.is_at_side, old, new, new_rank)
            .0
            .expect("one value has an element");
        let written = edit.encode_fragment(self.new.collection_type(), offset, out);
        if written == 0 {
            self.ranks = (old_rank + consumed.0, new_rank + consumed.1);
            return JOIN;
        }
        self.split = Some(SplitEdit { consumed, offset: offset + written });
        FRAGMENT
    }

    /// Walks both trees together, and skips the subtrees that they share. The page has `earlier` edits. Returns the number
    /// of new ones if the walk has reached the end.
    fn write_edits(&mut self, out: &mut Vec<u8>, earlier: usize) -> Option<usize> {
        let [old_tree, new_tree] = walked_trees(&self.old, &self.new, self.is_at_side);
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
                0 => compare(&self.old.0, self.is_at_side, old, new, new_rank),
                _ => (None, (shared, shared)),
            };
            match (edit, edits.last_mut()) {
                (None, _) => {}
                (Some(Edit::Remove { .. }), Some(Edit::Remove { rank, count }))
                | (Some(Edit::SideRemove { .. }), Some(Edit::SideRemove { rank, count }))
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
                    let count = earlier + edits.len();
                    if count == EDITS_MAX || (bytes > self.bytes_max && count > 0) {
                        break;
                    }
                    edits.push(edit);
                }
            }
            self.ranks = (old_rank + consumed.0, new_rank + consumed.1);
        }
        for edit in &edits {
            edit.encode(self.new.collection_type(), out);
        }
        (self.ranks == (old_tree.len(), new_tree.len())).then_some(edits.len())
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
        if let Some(side) = &self.new.0.side {
            out[1] |= SIDE;
            out.extend_from_slice(&side.clock.to_bytes());
        }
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
