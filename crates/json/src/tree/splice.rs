//! Replaces ranges of a tree's entries, in one pass.

use std::ops::Range;

use super::builder::TreeBuilder;
use super::page::{Child, Page, Tree};
use crate::budget::{Error, copy_work, ensure};
use crate::store::PageStore;

pub struct Splice {
    /// Positions in the tree before any splice.
    pub removed: Range<usize>,
    /// The bytes that replace them: the next so many of the inserted entries.
    pub inserted_bytes: usize,
}

/// `splices` ascend and do not overlap. The caller frees the pages of removed values.
pub fn splice(
    store: &mut PageStore<'_>,
    tree: Tree,
    splices: &[Splice],
    inserted: &[u8],
) -> Result<Tree, Error> {
    if splices.is_empty() {
        return Ok(tree);
    }
    let builder = TreeBuilder::new(tree.layout);
    let mut splicer = Splicer { tree, builder, splices, inserted, position: 0 };
    splicer.rewrite_page(store, tree.root, tree.len, None)?;
    ensure(splicer.splices.is_empty())?;
    splicer.builder.finish(store)
}

struct Splicer<'s> {
    tree: Tree,
    builder: TreeBuilder,
    /// The splices that are not complete.
    splices: &'s [Splice],
    inserted: &'s [u8],
    /// The position of the next old entry.
    position: usize,
}

impl<'s> Splicer<'s> {
    /// The next splice, if it starts before `end`. The last leaf also takes appended entries.
    fn splice_before(&self, end: usize) -> Option<&'s Splice> {
        self.splices.first().filter(|splice| splice.removed.start < end || end == self.tree.len)
    }

    fn rewrite_page(
        &mut self,
        store: &mut PageStore<'_>,
        id: u64,
        len: usize,
        height: Option<usize>,
    ) -> Result<(), Error> {
        let record = store.load(id)?;
        let Page { height, mut entries } = Page::decode(&record, height)?;
        store.budget.charge_work(copy_work(entries.len()))?;
        self.builder.recycle(id, height, entries.len());
        let end = self.position + len;
        if height == 0 {
            return self.rewrite_leaf(store, entries, end);
        }
        while !entries.is_empty() {
            let child = Child::take(&mut entries)?;
            // Entries that are too few for a page are merged with those of the next child.
            let is_flushed = self.builder.try_flush(store, height - 1)?;
            if is_flushed && self.splice_before(self.position + child.len).is_none() {
                self.builder.push_subtree(child, height - 1);
                self.position += child.len;
            } else {
                self.rewrite_page(store, child.id, child.len, Some(height - 1))?;
            }
        }
        ensure(self.position == end)
    }

    fn rewrite_leaf(
        &mut self,
        store: &mut PageStore<'_>,
        mut entries: &[u8],
        end: usize,
    ) -> Result<(), Error> {
        let start = self.position;
        while let Some(Splice { removed, inserted_bytes }) = self.splice_before(end) {
            if removed.start >= start {
                let kept = self.take_until(&mut entries, removed.start)?;
                self.builder.push(store, kept)?;
                let inserted = self.inserted.split_off(..*inserted_bytes).ok_or(Error::Damaged)?;
                self.builder.push(store, inserted)?;
            }
            if removed.end > end {
                entries = &[];
                break;
            }
            self.take_until(&mut entries, removed.end)?;
            self.splices = &self.splices[1..];
        }
        self.position = end;
        self.builder.push(store, entries)
    }

    fn take_until<'e>(
        &mut self,
        entries: &mut &'e [u8],
        position: usize,
    ) -> Result<&'e [u8], Error> {
        let count = position.checked_sub(self.position).ok_or(Error::Damaged)?;
        self.position = position;
        self.tree.layout.take_many(entries, count)
    }
}
