//! Writes a tree from left to right. Where it cuts pages is a rule of apply.
//!
//! Invariant: only the last page of each height can be below its minimum size.

use super::page::{Child, HEIGHT_MAX, Layout, Tree};
use crate::budget::{Error, ensure};
use crate::packed::INLINE_BYTES_MAX;
use crate::records::RECORD_BYTES_MAX;
use crate::store::{CHANGE_BYTES, PageStore};

/// The size at which a leaf is cut, once the rest has the minimum size.
pub const LEAF_BYTES: usize = 1024;
const LEAF_BYTES_MIN: usize = 480;
/// Branches are smaller, because an insertion rewrites one of each height.
const BRANCH_BYTES: usize = 256;
const BRANCH_BYTES_MIN: usize = 96;
/// Pending entries above this size are written, so that a long value is not held twice.
const PENDING_BYTES_MAX: usize = 8 * RECORD_BYTES_MAX;

// The longest leaf has the longest member, with its headers, between two runs that are too short for a page.
const _: () = assert!(2 * INLINE_BYTES_MAX + 64 + 2 * LEAF_BYTES_MIN <= RECORD_BYTES_MAX);

/// The unwritten part of one height.
#[derive(Default)]
struct PendingPages {
    entries: Vec<u8>,
    /// The ids of replaced pages. A page that keeps its id, length and first key leaves its parent unchanged.
    free_ids: Vec<u64>,
}

pub struct TreeBuilder {
    layout: Layout,
    /// By height. Higher entries precede lower ones in the tree.
    pending: Vec<PendingPages>,
}

impl TreeBuilder {
    pub fn new(layout: Layout) -> Self {
        TreeBuilder { layout, pending: Vec::new() }
    }

    fn at(&mut self, height: usize) -> &mut PendingPages {
        if self.pending.len() <= height {
            self.pending.resize_with(height + 1, PendingPages::default);
        }
        &mut self.pending[height]
    }

    /// Appends the bytes of leaf entries.
    pub fn push(&mut self, store: &mut PageStore<'_>, entries: &[u8]) -> Result<(), Error> {
        for part in entries.chunks(PENDING_BYTES_MAX) {
            let pending = &mut self.at(0).entries;
            pending.extend_from_slice(part);
            if pending.len() > PENDING_BYTES_MAX {
                // The last entry may be incomplete. No cut looks that far.
                self.write_pages(store, 0, 2 * RECORD_BYTES_MAX)?;
            }
        }
        Ok(())
    }

    /// Appends a whole subtree. `try_flush` must have succeeded for its height.
    pub(super) fn push_subtree(&mut self, subtree: Child, height: usize) {
        subtree.put(&mut self.at(height + 1).entries);
    }

    /// Takes over a page whose entries are pushed again. The page is overwritten or removed.
    pub(super) fn recycle(&mut self, id: u64, height: usize, bytes: usize) {
        let pending = self.at(height);
        pending.free_ids.push(id);
        pending.entries.reserve(bytes + bytes / 8);
    }

    /// Writes the pending entries up to `height`. Returns false if some are too few for a page.
    pub(super) fn try_flush(
        &mut self,
        store: &mut PageStore<'_>,
        height: usize,
    ) -> Result<bool, Error> {
        for height in 0..=height {
            match self.at(height).entries.len() {
                0 => {}
                bytes if bytes < page_sizes(height).0 => return Ok(false),
                _ => self.write_pages(store, height, 0)?,
            }
        }
        Ok(true)
    }

    pub fn finish(mut self, store: &mut PageStore<'_>) -> Result<Tree, Error> {
        let mut tree = Tree { layout: self.layout, root: 0, len: 0 };
        let mut height = 0;
        while let Some(top) = self.pending.iter().rposition(|pending| !pending.entries.is_empty()) {
            if height == top && height > 0 {
                let mut rest = self.pending[top].entries.as_slice();
                let first = Child::take(&mut rest)?;
                if rest.is_empty() {
                    tree = Tree { root: first.id, len: first.len, ..tree };
                    break;
                }
            }
            self.write_pages(store, height, 0)?;
            height += 1;
        }
        for id in self.pending.iter().flat_map(|pending| &pending.free_ids) {
            store.budget.charge_scratch(CHANGE_BYTES)?;
            store.remove(*id);
        }
        Ok(tree)
    }

    /// Writes pages of `height` until at most `kept_bytes` are pending.
    fn write_pages(
        &mut self,
        store: &mut PageStore<'_>,
        height: usize,
        kept_bytes: usize,
    ) -> Result<(), Error> {
        ensure(height <= HEIGHT_MAX)?;
        let mut pending = std::mem::take(self.at(height));
        let mut written = 0;
        while pending.entries.len() - written > kept_bytes {
            let rest = &pending.entries[written..];
            let (bytes, len) = self.cut(rest, height)?;
            if u32::try_from(len).is_err() {
                return Err(Error::InvalidEdit);
            }
            let first_key = match height {
                0 => self.layout.take(&mut &*rest)?.key,
                _ => Child::take(&mut &*rest)?.first_key,
            };
            if height == 0 && self.layout.has_values() {
                store.budget.charge_work(len)?;
            }
            let record = [&[height as u8], &rest[..bytes]].concat();
            let id = store.put(pending.free_ids.pop(), record)?;
            self.push_subtree(Child { id, len, first_key }, height);
            written += bytes;
        }
        pending.entries.drain(..written);
        self.pending[height] = pending;
        Ok(())
    }

    /// The bytes of the first page of `entries`, and the number of leaf entries in or below it.
    fn cut(&self, entries: &[u8], height: usize) -> Result<(usize, usize), Error> {
        if height == 0 && self.layout == Layout::Text {
            return cut_text(entries).map(|bytes| (bytes, bytes));
        }
        let (bytes_min, bytes_target) = page_sizes(height);
        let mut rest = entries;
        let mut len = 0;
        while !rest.is_empty() {
            let bytes = entries.len() - rest.len();
            let may_cut = bytes >= bytes_min && rest.len() >= bytes_min;
            let added = match height {
                0 => self.layout.take(&mut rest).map(|_| 1)?,
                _ => Child::take(&mut rest)?.len,
            };
            if may_cut && entries.len() - rest.len() > bytes_target {
                return Ok((bytes, len));
            }
            len += added;
        }
        Ok((entries.len(), len))
    }
}

/// The minimum and the usual size.
fn page_sizes(height: usize) -> (usize, usize) {
    if height == 0 { (LEAF_BYTES_MIN, LEAF_BYTES) } else { (BRANCH_BYTES_MIN, BRANCH_BYTES) }
}

fn cut_text(text: &[u8]) -> Result<usize, Error> {
    if text.len() < LEAF_BYTES + LEAF_BYTES_MIN {
        return Ok(text.len());
    }
    let starts_character = |at: &usize| text[*at] & 0xc0 != 0x80;
    (LEAF_BYTES - 3..=LEAF_BYTES).rfind(starts_character).ok_or(Error::Damaged)
}
