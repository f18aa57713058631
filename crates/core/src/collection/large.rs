//! The large form: a tree of the elements, and for a sorted set a second one by score.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::element::{Blob, Element, clamp};
use super::fragments::Fragments;
use super::leaf::INLINE_BYTES_MAX;
use super::paged_string::StringMeta;
use super::side_tree::{COUNTED_AS, SideTree, side_order};
use super::stream_id::{StreamId, StreamMeta};
use super::tree::{Tree, TreeCursor};
use crate::types::CollectionType;

/// Logical size of a large value without elements. A rule of level 2.
pub const EMPTY_BYTES: u64 = 384;
/// Stands for the type of a paged string. No `CollectionType` may take it.
pub const STRING_TAG: u8 = 6;
/// Above this size, one blob for both trees of a sorted set is smaller than two copies.
const SCORED_INLINE_BYTES_MAX: usize = 64;
/// A removal of this many members, and of one part in `SWEPT_SHARE` of its sorted set, passes over all members instead of
/// searching for each.
const SWEPT_MEMBERS_MIN: usize = 16;
const SWEPT_SHARE: usize = 8;
/// Scan cursors are hashes. Lua and JavaScript keep this many bits of a number.
const CURSOR_BITS: u32 = 53;
/// What the memory check charges for an element beside its bytes.
const VERIFY_ELEMENT_BYTES: usize = 64;

/// A collection in the large form, or a paged string. A clone takes constant time and never sees later writes.
#[derive(Clone)]
pub struct Large(pub(super) Arc<Trees>);

#[derive(Clone)]
pub struct Trees {
    pub collection_type: CollectionType,
    pub seed: u64,
    /// A list in its order, a stream by id, the others by the seeded hash of the key.
    pub elements: Tree,
    /// Invariant: a sorted set has this index, with the members of `elements`.
    pub scores: Option<Tree>,
    pub meta: StreamMeta,
    /// Invariant: only a hash or a stream has one.
    pub side: Option<Box<SideTree>>,
    /// Set if the value is a list of the chunks of a string.
    pub string: Option<StringMeta>,
    /// Only in a value that is being received.
    pub fragments: Option<Arc<Fragments>>,
    /// The `order` of a list's next new element. Not replicated.
    pub next_serial: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a page of a collection does not match its hash")]
pub struct DamagedPage;

impl Large {
    pub fn empty(collection_type: CollectionType, seed: u64) -> Self {
        Large(Arc::new(Trees {
            collection_type,
            seed,
            elements: Tree::default(),
            scores: (collection_type == CollectionType::SortedSet).then(Tree::default),
            meta: StreamMeta::default(),
            side: None,
            string: None,
            fragments: None,
            next_serial: 0,
        }))
    }

    pub fn collection_type(&self) -> CollectionType {
        self.0.collection_type
    }

    pub fn len(&self) -> usize {
        self.0.elements.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// A string counts its length, as a flat one does.
    pub fn logical_bytes(&self) -> u64 {
        match self.0.string {
            Some(meta) => self.0.string_len(meta) as u64,
            None => {
                let fragment_bytes = self.0.fragments.as_ref().map_or(0, |held| held.bytes as u64);
                let side_bytes = self.0.side.as_deref().map_or(0, SideTree::logical_bytes);
                EMPTY_BYTES + self.0.elements.summary.bytes + side_bytes + fragment_bytes
            }
        }
    }

    pub(super) fn tag(&self) -> u8 {
        if self.is_string() { STRING_TAG } else { self.collection_type().tag() }
    }

    /// A hash of type and contents, in constant time. It does not depend on the seed.
    pub fn digest(&self) -> u64 {
        let [a, b, c, d, e] = self.0.string.map_or(self.0.meta.numbers(), StringMeta::numbers);
        let tag = self.tag().into();
        let numbers = [tag, self.len() as u64, self.0.elements.summary.digest, a, b, c, d, e];
        let of_fragments = self.0.fragments.as_ref().map_or(0, |held| held.digest);
        let of_side = self.0.side.as_deref().map_or(0, SideTree::digest);
        xxh3_64(numbers.map(u64::to_le_bytes).as_flattened()) ^ of_side ^ of_fragments
    }

    /// Whether one is a clone of the other, and neither was written since.
    pub fn is_same(&self, other: &Large) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(super) fn edit(&mut self) -> &mut Trees {
        Arc::make_mut(&mut self.0)
    }

    /// Whether the elements that `pages` reads still have the value's digest. It hashes all of them.
    pub fn has_intact_elements(&self) -> bool {
        self.0.elements.is_intact(self.0.collection_type)
            && self.0.side_elements().is_intact(COUNTED_AS)
    }

    /// One step of the memory check: hashes about `bytes_max` from `cursor`, which is 0 at first. Returns the next
    /// cursor, or `None` at the end. A pass can miss elements whose rank changes between its steps.
    pub fn verify(&self, cursor: u64, bytes_max: usize) -> Result<Option<u64>, DamagedPage> {
        let (trees, len) = (&*self.0, self.len());
        let (mut at, mut bytes) = (cursor as usize, 0);
        if trees.ranked().len() != len {
            return Err(DamagedPage);
        }
        loop {
            let (tree, rank) = match trees.scores.as_ref().unwrap_or(trees.side_elements()) {
                _ if at < len => (&trees.elements, at),
                second if at - len < second.len() => (second, at - len),
                _ => return Ok(None),
            };
            if !tree.is_path_intact(rank, trees.collection_type) {
                return Err(DamagedPage);
            }
            let (leaf, first) = tree.leaf_at(rank);
            for element in (first..leaf.len()).map(|index| leaf.get(index)) {
                if bytes > bytes_max {
                    return Ok(Some(at as u64));
                }
                if !element.is_intact() {
                    return Err(DamagedPage);
                }
                let order = match trees.collection_type {
                    CollectionType::List => Some(element.order),
                    _ if at < len => Some(trees.order_of(element.key)),
                    _ if self.has_side() => Some(side_order(element.key)),
                    _ => trees.find(element.key).1.map(|member| member.by_score().order),
                };
                if order != Some(element.order) {
                    return Err(DamagedPage);
                }
                bytes += element.payload_bytes() + VERIFY_ELEMENT_BYTES;
                at += 1;
            }
        }
    }
}

impl PartialEq for Large {
    fn eq(&self, other: &Self) -> bool {
        self.digest() == other.digest()
    }
}

impl Eq for Large {}

impl fmt::Debug for Large {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of {} ({:016x})", self.collection_type(), self.len(), self.digest())
    }
}

/// The hash whose high bits sort the keys of a large value, unless that is a list or a stream.
#[inline]
pub fn ordering_hash(key: &[u8], seed: u64) -> u64 {
    xxh3_64_with_seed(key, seed)
}

impl Trees {
    /// The tree whose ranks a client sees.
    pub fn ranked(&self) -> &Tree {
        self.scores.as_ref().unwrap_or(&self.elements)
    }

    pub fn order_of(&self, key: &[u8]) -> u64 {
        match self.collection_type {
            CollectionType::Stream => StreamId::from_key(key).ms,
            _ => ordering_hash(key, self.seed) >> (u64::BITS - CURSOR_BITS),
        }
    }

    /// The rank that this key has or would get in `elements`, and its element. Not for lists.
    pub fn find(&self, key: &[u8]) -> (usize, Option<Element<'_>>) {
        self.elements.search(self.order_of(key), key)
    }

    pub fn blob_for(&self, key: &[u8], value: &[u8]) -> Option<Blob> {
        let max = if self.scores.is_some() { SCORED_INLINE_BYTES_MAX } else { INLINE_BYTES_MAX };
        (key.len() + value.len() > max).then(|| Blob::new(key, value))
    }

    /// Adds or replaces an element, and returns whether it is new. Not for lists.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> bool {
        let (of, blob) = (self.collection_type, self.blob_for(key, value));
        let element = Element { order: self.order_of(key), key, value, blob: blob.as_ref() };
        let (rank, old) = self.elements.search(element.order, key);
        if let Some(scores) = &mut self.scores {
            if let Some(old) = old {
                remove_member(scores, old.by_score().order, key);
            }
            let scored = element.by_score();
            scores.insert(scores.search(scored.order, key).0, &scored, of);
        }
        let is_new = old.is_none();
        if is_new {
            self.elements.insert(rank, &element, of);
        } else {
            self.elements.replace(rank, &element, of);
        }
        is_new
    }

    /// Adds a member of a set, or a record, at the rank that `find` gave.
    pub fn insert_found(&mut self, rank: usize, key: &[u8], value: &[u8]) {
        let blob = self.blob_for(key, value);
        let element = Element { order: self.order_of(key), key, value, blob: blob.as_ref() };
        self.elements.insert(rank, &element, self.collection_type);
    }

    /// Removes the element at the rank that `find` gave.
    pub fn remove_found(&mut self, rank: usize) {
        if let Some(scores) = &mut self.scores {
            let (leaf, index) = self.elements.leaf_at(rank);
            let member = leaf.get(index).by_score();
            remove_member(scores, member.order, member.key);
        }
        self.elements.remove(rank..rank + 1, self.collection_type);
    }

    /// Writes an element of a list, in place of the one at `rank` or before it.
    pub fn put_at(&mut self, rank: usize, key: &[u8], replaces: bool) {
        let blob = self.blob_for(key, &[]);
        let element = Element { order: self.next_serial, key, value: &[], blob: blob.as_ref() };
        self.next_serial += 1;
        if replaces {
            self.elements.replace(rank, &element, self.collection_type);
        } else {
            self.elements.insert(rank.min(self.elements.len()), &element, self.collection_type);
        }
    }

    pub fn remove_range(&mut self, ranks: Range<usize>) {
        let (of, ranks) = (self.collection_type, clamp(ranks, self.elements.len()));
        match &self.scores {
            Some(scores)
                if (SWEPT_MEMBERS_MIN.max(scores.len() / SWEPT_SHARE)..scores.len())
                    .contains(&ranks.len()) =>
            {
                sweep(&mut self.elements, scores, &ranks);
            }
            Some(scores) if ranks.len() < scores.len() => {
                let mut cursor = TreeCursor::new(scores);
                for member in ranks.clone().filter_map(|rank| cursor.get(rank)) {
                    let order = self.order_of(member.key);
                    remove_member(&mut self.elements, order, member.key);
                }
            }
            _ => self.elements.remove(ranks.clone(), of),
        }
        if let Some(scores) = &mut self.scores {
            scores.remove(ranks, of);
        }
    }

    /// The next cursor, and the ranks in `elements` of one step of a scan. Keys with one hash stay together.
    pub fn scan(&self, cursor: u64, count: usize) -> (u64, Range<usize>) {
        let (tree, mut reader) = (&self.elements, TreeCursor::new(&self.elements));
        let start = tree.search(cursor, &[]).0;
        let last = reader.get(start.saturating_add(count.saturating_sub(1)));
        let end = last.map_or(tree.len(), |last| tree.search(last.order + 1, &[]).0);
        (reader.get(end).map_or(0, |next| next.order), start..end)
    }
}

/// Removes the `members` that have these ranks in `scores`, in one pass. They are some, but not all.
fn sweep(members: &mut Tree, scores: &Tree, ranks: &Range<usize>) {
    let [first, last] = [ranks.start, ranks.end - 1].map(|rank| {
        let (leaf, index) = scores.leaf_at(rank);
        let member = leaf.get(index);
        (member.order, member.key)
    });
    let is_removed = |member: &Element<'_>| {
        let place = (member.by_score().order, member.key);
        first <= place && place <= last
    };
    let mut cursor = TreeCursor::new(members);
    let all = (0..scores.len()).filter_map(|rank| cursor.get(rank));
    if 2 * ranks.len() >= scores.len() {
        let kept = all.filter(|member| !is_removed(member));
        *members = Tree::from_sorted(kept, CollectionType::SortedSet);
    } else {
        // A copy of most members would take too much memory.
        let found = all.enumerate().filter(|(_, member)| is_removed(member));
        let removed = Vec::from_iter(found.map(|(rank, _)| rank));
        members.remove_ranks(&removed, CollectionType::SortedSet);
    }
    assert_eq!(members.len() + ranks.len(), scores.len(), "both trees hold the same members");
}

fn remove_member(tree: &mut Tree, order: u64, member: &[u8]) {
    let (rank, found) = tree.search(order, member);
    assert!(found.is_some(), "both trees of a sorted set hold the same members");
    tree.remove(rank..rank + 1, CollectionType::SortedSet);
}
