//! Copies live blocks of memory to new allocations, in steps (docs/adr/0008). No content changes.
//!
//! A shared block stays, because its other owners would keep it beside the copy.

use std::mem::{replace, take};
use std::ops::AddAssign;
use std::sync::Arc;

use bytes::Bytes;

use super::{Tree, TreePage};
use crate::collection::element::Blob;
use crate::collection::large::{Large, Trees};
use crate::collection::leaf::Leaf;

/// The allocator gives a larger block pages of its own.
const BLOCK_BYTES_MAX: usize = 512 * 1024;
/// What a visit to a block costs beside its bytes.
const VISIT_BYTES: usize = 256;
/// What a search in a tree costs.
const SEARCH_BYTES: usize = 1024;

/// What one or more steps have done.
#[derive(Clone, Copy, Debug, Default)]
pub struct RelocationCounts {
    pub moved_blocks: u64,
    pub shared_blocks: u64,
    /// Keys with data outside their cell, of which something has moved, or nothing.
    pub moved_keys: u64,
    pub unmoved_keys: u64,
}

impl AddAssign for RelocationCounts {
    fn add_assign(&mut self, added: Self) {
        self.moved_blocks += added.moved_blocks;
        self.shared_blocks += added.shared_blocks;
        self.moved_keys += added.moved_keys;
        self.unmoved_keys += added.unmoved_keys;
    }
}

/// The budget and the counts of one step.
#[derive(Debug)]
pub struct Relocator {
    bytes_left: usize,
    pub counts: RelocationCounts,
}

impl Relocator {
    /// The step copies about `bytes`. It can exceed them by one element and the pages above it.
    pub fn new(bytes: usize) -> Self {
        Relocator { bytes_left: bytes.max(1), counts: RelocationCounts::default() }
    }

    pub fn is_spent(&self) -> bool {
        self.bytes_left == 0
    }

    pub(crate) fn charge(&mut self, bytes: usize) {
        self.bytes_left = self.bytes_left.saturating_sub(bytes + VISIT_BYTES);
    }

    /// Charges for a block, and returns whether to move it.
    pub fn admits(&mut self, bytes: usize, is_unique: bool) -> bool {
        let moves = is_unique && (1..=BLOCK_BYTES_MAX).contains(&bytes);
        self.charge(if moves { bytes } else { 0 });
        self.counts.moved_blocks += u64::from(moves);
        self.counts.shared_blocks += u64::from(!is_unique);
        moves
    }

    /// Keeps the capacity.
    pub(crate) fn move_vec<T>(&mut self, items: &mut Vec<T>) {
        if self.admits(items.capacity() * size_of::<T>(), true) {
            let mut moved = Vec::with_capacity(items.capacity());
            moved.append(items);
            *items = moved;
        }
    }

    pub(crate) fn move_boxed<T>(&mut self, items: &mut Box<[T]>) {
        let mut moved = take(items).into_vec();
        self.move_vec(&mut moved);
        *items = moved.into();
    }

    pub(crate) fn move_bytes(&mut self, bytes: &mut Bytes) {
        if self.admits(bytes.len(), bytes.is_unique()) {
            *bytes = Bytes::copy_from_slice(bytes);
        }
    }

    pub(crate) fn move_arc(&mut self, bytes: &mut Arc<[u8]>) {
        if self.admits(bytes.len(), Arc::strong_count(bytes) == 1) {
            *bytes = Arc::from(&bytes[..]);
        }
    }
}

/// A sorted set has each blob in both of its trees.
enum BlobTwins<'a> {
    Absent,
    In(&'a mut Tree),
    /// They have moved with those of the other tree.
    Moved,
}

impl Large {
    /// One step from `cursor`, which is 0 at first. Returns the next cursor, or `None` at the end. A pass can miss
    /// elements whose rank changes between its steps.
    pub(crate) fn relocate(&mut self, cursor: usize, step: &mut Relocator) -> Option<usize> {
        if cursor == 0 && step.admits(size_of::<Trees>(), Arc::strong_count(&self.0) == 1) {
            self.0 = Arc::new(Trees::clone(&self.0));
        }
        let Trees { elements, scores, side, .. } = Arc::get_mut(&mut self.0)?;
        let len = elements.len();
        let mut twins = scores.as_mut().map_or(BlobTwins::Absent, BlobTwins::In);
        if cursor < len.max(1)
            && let Some(rank) = elements.relocate(cursor, &mut twins, step)
        {
            return Some(rank);
        }
        let mut twins = if scores.is_some() { BlobTwins::Moved } else { BlobTwins::Absent };
        let second = scores.as_mut().or(side.as_mut().map(|side| &mut side.elements))?;
        Some(len + second.relocate(cursor.saturating_sub(len), &mut twins, step)?)
    }
}

impl Tree {
    /// Returns the rank to continue with, which is above `from`.
    fn relocate(
        &mut self,
        from: usize,
        twins: &mut BlobTwins<'_>,
        step: &mut Relocator,
    ) -> Option<usize> {
        if from == 0 && step.admits(size_of::<TreePage>(), Arc::strong_count(&self.page) == 1) {
            let mut page = replace(Arc::get_mut(&mut self.page)?, TreePage::Branch(Vec::new()));
            match &mut page {
                TreePage::Branch(children) => step.move_vec(children),
                TreePage::Leaf(leaf) => {
                    step.move_vec(&mut leaf.locators);
                    step.move_vec(&mut leaf.data);
                    step.move_vec(&mut leaf.blobs);
                }
            }
            self.page = Arc::new(page);
        }
        let children = match Arc::get_mut(&mut self.page)? {
            TreePage::Leaf(leaf) => return relocate_blobs(leaf, from, twins, step),
            TreePage::Branch(children) => children,
        };
        let mut start = 0;
        for child in children {
            if start > from && step.is_spent() {
                return Some(start);
            }
            if start + child.len() > from
                && let Some(rank) = child.relocate(from.saturating_sub(start), twins, step)
            {
                return Some(start + rank);
            }
            start += child.len();
        }
        None
    }

    /// `None` if the element is inline, or a page above it is shared.
    fn blob_mut(&mut self, rank: usize) -> Option<&mut Blob> {
        let len = self.len();
        match Arc::get_mut(&mut self.page)? {
            TreePage::Leaf(leaf) => leaf.blob_mut(rank),
            TreePage::Branch(children) => {
                let (index, rank) = super::locate(children, len, rank);
                children[index].blob_mut(rank)
            }
        }
    }
}

fn relocate_blobs(
    leaf: &mut Leaf,
    from: usize,
    twins: &mut BlobTwins<'_>,
    step: &mut Relocator,
) -> Option<usize> {
    let mut scores = match twins {
        _ if leaf.blobs.is_empty() => return None,
        BlobTwins::Moved => return None,
        BlobTwins::Absent => None,
        BlobTwins::In(scores) => Some(&mut **scores),
    };
    for index in from..leaf.len() {
        if index > from && step.is_spent() {
            return Some(index);
        }
        let element = leaf.get(index);
        let twin = scores.as_deref_mut().filter(|_| element.blob.is_some()).and_then(|scores| {
            step.charge(SEARCH_BYTES);
            let (rank, found) = scores.search(element.by_score().order, element.key);
            let is_twin = found.is_some_and(|found| found.shares_blob(&element));
            if is_twin { scores.blob_mut(rank) } else { None }
        });
        let Some(blob) = leaf.blob_mut(index) else { continue };
        let owners = 1 + usize::from(twin.is_some());
        if step.admits(blob.0.len(), Arc::strong_count(&blob.0) == owners) {
            blob.0 = Arc::from(&blob.0[..]);
            if let Some(twin) = twin {
                twin.clone_from(blob);
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::CollectionType;

    /// Otherwise the set would take twice its memory.
    #[test]
    fn both_trees_of_a_sorted_set_go_on_sharing_their_members() {
        const MEMBERS: usize = 300;
        let mut set = Large::empty(CollectionType::SortedSet, 7);
        for n in 0..MEMBERS {
            set.edit().put(format!("{n:100}").as_bytes(), &(n as f64).to_le_bytes());
        }
        let (mut next, mut moved_blocks) = (Some(0), 0);
        while let Some(cursor) = next {
            let mut step = Relocator::new(4096);
            next = set.relocate(cursor, &mut step);
            moved_blocks += step.counts.moved_blocks as usize;
            assert_eq!(step.counts.shared_blocks, 0);
        }
        assert!(moved_blocks > MEMBERS);
        for rank in 0..MEMBERS {
            let (leaf, index) = set.0.ranked().leaf_at(rank);
            let member = leaf.get(index);
            assert!(set.0.find(member.key).1.unwrap().shares_blob(&member));
        }
    }
}
