//! Reads entries in order, from a position or a key. It does not allocate.

use super::page::{Child, Entry, Layout, Page, Tree};
use crate::budget::{ENTRY_WORK, Error, SKIP_WORK, copy_work, ensure};
use crate::records::RecordReader;

#[derive(Clone, Copy)]
enum SeekTarget {
    Position(usize),
    Key(u64),
}

/// Moves forward only.
#[derive(Clone)]
pub struct Cursor<'a> {
    reader: RecordReader<'a>,
    tree: Tree,
    /// The position of the next entry. Invariant: `position <= leaf_end <= tree.len`.
    position: usize,
    leaf_end: usize,
    /// The rest of the current leaf.
    entries: &'a [u8],
    /// The rest of the leaf's parent.
    siblings: &'a [u8],
    /// No later leaf has a key below this.
    key_end: u64,
}

impl<'a> Cursor<'a> {
    pub fn new(reader: RecordReader<'a>, tree: Tree) -> Self {
        Cursor { reader, tree, position: 0, leaf_end: 0, entries: &[], siblings: &[], key_end: 0 }
    }

    /// Reads inline contents as a tree of one leaf.
    pub fn inline(reader: RecordReader<'a>, layout: Layout, len: usize, entries: &'a [u8]) -> Self {
        Cursor { leaf_end: len, entries, ..Cursor::new(reader, Tree { layout, root: 0, len }) }
    }

    pub fn reader(&self) -> RecordReader<'a> {
        self.reader
    }

    pub fn position(&self) -> usize {
        self.position
    }

    /// Moves to `position`, or to the end.
    pub fn seek(&mut self, position: usize) -> Result<(), Error> {
        if position >= self.tree.len {
            self.position = self.tree.len;
            self.leaf_end = self.tree.len;
            self.entries = &[];
            return Ok(());
        }
        if position >= self.leaf_end {
            self.load_leaf_at(position)?;
        }
        let skipped = position.checked_sub(self.position).ok_or(Error::Damaged)?;
        self.tree.layout.take_many(&mut self.entries, skipped)?;
        self.position = position;
        self.reader.budget.charge_work(skipped * SKIP_WORK)
    }

    /// Moves to the first entry whose key is at least `key`.
    pub fn seek_key(&mut self, key: u64) -> Result<(), Error> {
        if key >= self.key_end {
            self.descend(SeekTarget::Key(key))?;
        }
        let start = self.position;
        let mut rest = self.entries;
        while self.position < self.leaf_end && self.tree.layout.take(&mut rest)?.key < key {
            self.entries = rest;
            self.position += 1;
        }
        self.reader.budget.charge_work((self.position - start) * SKIP_WORK)
    }

    #[inline]
    pub fn next_entry(&mut self) -> Result<Option<Entry<'a>>, Error> {
        if self.position == self.leaf_end && !self.next_leaf()? {
            return Ok(None);
        }
        self.reader.budget.charge_work(ENTRY_WORK)?;
        self.position += 1;
        self.tree.layout.take(&mut self.entries).map(Some)
    }

    /// Reads an entry that must exist.
    pub fn entry_at(&mut self, position: usize) -> Result<Entry<'a>, Error> {
        self.seek(position)?;
        self.next_entry()?.ok_or(Error::Damaged)
    }

    /// The next leaf of a string.
    pub fn next_chunk(&mut self) -> Result<Option<&'a [u8]>, Error> {
        if self.position == self.leaf_end && !self.next_leaf()? {
            return Ok(None);
        }
        ensure(self.entries.len() == self.leaf_end - self.position)?;
        self.reader.budget.charge_work(copy_work(self.entries.len()))?;
        self.position = self.leaf_end;
        Ok(Some(std::mem::take(&mut self.entries)))
    }

    /// Returns false at the end of the tree.
    fn next_leaf(&mut self) -> Result<bool, Error> {
        ensure(self.entries.is_empty())?;
        let position = self.position;
        if position == self.tree.len {
            return Ok(false);
        }
        self.load_leaf_at(position)?;
        ensure(self.position == position)?;
        Ok(true)
    }

    /// Moves to the start of the later leaf that holds `position`.
    fn load_leaf_at(&mut self, position: usize) -> Result<(), Error> {
        let mut start = self.leaf_end;
        while !self.siblings.is_empty() {
            let leaf = Child::take(&mut self.siblings)?;
            if position < start + leaf.len {
                let page = Page::decode(self.reader.page(leaf.id)?, Some(0))?;
                return self.enter_leaf(page.entries, start, leaf.len);
            }
            start += leaf.len;
        }
        self.descend(SeekTarget::Position(position))?;
        ensure(position < self.leaf_end)
    }

    fn descend(&mut self, target: SeekTarget) -> Result<(), Error> {
        let mut page = Page::decode(self.reader.page(self.tree.root)?, None)?;
        let mut start = 0;
        let mut len = self.tree.len;
        self.key_end = u64::MAX;
        while page.height > 0 {
            self.reader.budget.charge_work(copy_work(page.entries.len()))?;
            let mut child = Child::take(&mut page.entries)?;
            self.siblings = page.entries;
            while !page.entries.is_empty() {
                let next = Child::take(&mut page.entries)?;
                let is_before_next = match target {
                    SeekTarget::Position(position) => position < start + child.len,
                    SeekTarget::Key(key) => key < next.first_key,
                };
                if is_before_next {
                    self.key_end = next.first_key;
                    break;
                }
                start += child.len;
                child = next;
                self.siblings = page.entries;
            }
            len = child.len;
            page = Page::decode(self.reader.page(child.id)?, Some(page.height - 1))?;
        }
        self.enter_leaf(page.entries, start, len)
    }

    fn enter_leaf(&mut self, entries: &'a [u8], start: usize, len: usize) -> Result<(), Error> {
        ensure(start + len <= self.tree.len)?;
        self.entries = entries;
        self.position = start;
        self.leaf_end = start + len;
        Ok(())
    }
}
