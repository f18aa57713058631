//! Changes the entries of one string, array or object.

use std::ops::Range;

use super::paging::{
    close_inline, close_paged, collect_pages, free, member_key, number_members, put_string, rebuild,
};
use crate::budget::{DEPTH_MAX, Error, SKIP_WORK, ensure};
use crate::packed::{self, Contents, INLINE_BYTES_MAX, Kind, OpenContainer, Sequence};
use crate::sequence::SERIAL_MAX;
use crate::store::PageStore;
use crate::tree::{Cursor, Splice, Tree, splice};

/// Memory of a splice and its position.
const SPLICE_BYTES: usize = 32;

/// Inline entries in their stored form.
#[derive(Default)]
pub struct NewEntries {
    pub bytes: Vec<u8>,
    pub len: usize,
}

impl NewEntries {
    /// Counts the entry that was appended at `start`. A short buffer is not charged: each match frees it again.
    pub fn count(&mut self, store: &PageStore<'_>, start: usize) -> Result<(), Error> {
        self.len += 1;
        store.budget.charge_scratch(self.bytes.len().saturating_sub(start.max(INLINE_BYTES_MAX)))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ChildOutcome {
    Written,
    Removed,
}

/// Gets the old value of each changed child in turn. Appends the new value, or frees the old one.
pub type ChildEdit<'c> =
    dyn FnMut(&mut PageStore<'_>, &[u8], &mut Vec<u8>) -> Result<ChildOutcome, Error> + 'c;

/// Changes to the children of an array or object.
pub struct ContainerUpdate<'u> {
    pub container: Sequence<'u>,
    pub depth: usize,
    /// The positions of the changed children, ascending.
    pub positions: &'u [usize],
    /// Members for the end of an object.
    pub added: &'u NewEntries,
}

impl ContainerUpdate<'_> {
    pub fn apply(
        &self,
        store: &mut PageStore<'_>,
        edit: &mut ChildEdit<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        ensure(self.depth < DEPTH_MAX && self.positions.is_sorted_by(|a, b| a < b))?;
        if self.positions.last().is_some_and(|last| *last >= self.container.len) {
            return Err(Error::InvalidEdit);
        }
        match self.container.contents {
            Contents::Inline(entries) => self.apply_inline(store, entries, edit, out),
            Contents::Paged { root, .. } => {
                self.apply_paged(store, self.container.tree(root), edit, out)
            }
        }
    }

    fn apply_inline(
        &self,
        store: &mut PageStore<'_>,
        mut entries: &[u8],
        edit: &mut ChildEdit<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let layout = self.container.layout();
        let container = OpenContainer::new(out, self.container.kind);
        let mut len = self.container.len + self.added.len;
        let mut next = 0;
        for position in self.positions {
            out.extend_from_slice(layout.take_many(&mut entries, position - next)?);
            next = position + 1;
            let entry = layout.take(&mut entries)?;
            let start = out.len();
            layout.put_prefix(out, &entry);
            if edit(store, entry.value, out)? == ChildOutcome::Removed {
                out.truncate(start);
                free(store, entry.name, self.depth + 1)?;
                len -= 1;
            }
        }
        store.budget.charge_work(next * SKIP_WORK)?;
        out.extend_from_slice(entries);
        out.extend_from_slice(&self.added.bytes);
        close_inline(store, container, len, out)
    }

    fn apply_paged(
        &self,
        store: &mut PageStore<'_>,
        tree: Tree,
        edit: &mut ChildEdit<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let index = self.container.index();
        let old_entries = self.copy_changed_entries(store, tree)?;
        let mut rest = old_entries.as_slice();
        let mut splices = Vec::with_capacity(self.positions.len() + 1);
        let mut inserted = Vec::new();
        let mut index_keys = Vec::new();
        for &position in self.positions {
            let entry = tree.layout.take(&mut rest)?;
            let start = inserted.len();
            tree.layout.put_prefix(&mut inserted, &entry);
            if edit(store, entry.value, &mut inserted)? == ChildOutcome::Removed {
                inserted.truncate(start);
                if index.is_some() {
                    index_keys.push(member_key(store, &entry)?);
                    free(store, entry.name, self.depth + 1)?;
                }
            }
            let inserted_bytes = inserted.len() - start;
            store.budget.charge_scratch(inserted_bytes)?;
            splices.push(Splice { removed: position..position + 1, inserted_bytes });
        }
        drop(old_entries);

        let mut first_added = SERIAL_MAX + 1;
        let mut is_out_of_serials = false;
        if self.added.len > 0 {
            let last = Cursor::new(store.reader(), tree).entry_at(tree.len - 1)?.key;
            ensure(last <= SERIAL_MAX)?;
            first_added = last + 1;
            is_out_of_serials = last + self.added.len as u64 > SERIAL_MAX;
            let start = inserted.len();
            store.budget.charge_scratch(self.added.bytes.len())?;
            number_members(store, &self.added.bytes, first_added, &mut index_keys, &mut inserted)?;
            splices.push(Splice {
                removed: tree.len..tree.len,
                inserted_bytes: inserted.len() - start,
            });
        }
        let tree = splice(store, tree, &splices, &inserted)?;
        if is_out_of_serials {
            return rebuild(store, tree, index, out);
        }
        let index =
            index.map(|index| update_index(store, index, index_keys, first_added)).transpose()?;
        close_paged(store, tree, index, out)
    }

    /// A cursor cannot stay open while the children write to the store.
    fn copy_changed_entries(&self, store: &PageStore<'_>, tree: Tree) -> Result<Vec<u8>, Error> {
        let mut cursor = Cursor::new(store.reader(), tree);
        let mut entries = Vec::new();
        for position in self.positions {
            let entry = cursor.entry_at(*position)?;
            store.budget.charge_scratch(SPLICE_BYTES + entry.name.len() + entry.value.len())?;
            tree.layout.put_prefix(&mut entries, &entry);
            entries.extend_from_slice(entry.value);
        }
        Ok(entries)
    }
}

/// Inserts the keys whose serial number is at least `first_added`, and removes the others.
fn update_index(
    store: &mut PageStore<'_>,
    index: Tree,
    mut keys: Vec<u64>,
    first_added: u64,
) -> Result<Tree, Error> {
    store.budget.charge_scratch(keys.len() * SPLICE_BYTES)?;
    keys.sort_unstable();
    let mut cursor = Cursor::new(store.reader(), index);
    let mut splices = Vec::with_capacity(keys.len());
    let mut inserted = Vec::new();
    for key in keys {
        cursor.seek_key(key)?;
        let position = cursor.position();
        if key & SERIAL_MAX >= first_added {
            inserted.extend_from_slice(&key.to_le_bytes());
            splices.push(Splice { removed: position..position, inserted_bytes: 8 });
        } else {
            ensure(cursor.next_entry()?.is_some_and(|entry| entry.key == key))?;
            splices.push(Splice { removed: position..position + 1, inserted_bytes: 0 });
        }
    }
    splice(store, index, &splices, &inserted)
}

/// Replaces a range of an array's elements. The range is clamped.
pub fn replace_elements(
    store: &mut PageStore<'_>,
    array: Sequence<'_>,
    depth: usize,
    range: Range<usize>,
    inserted: &NewEntries,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let end = range.end.min(array.len);
    let removed = range.start.min(end)..end;
    if !removed.is_empty() {
        let mut ids = Vec::new();
        let mut cursor = array.cursor(store.reader());
        cursor.seek(removed.start)?;
        while cursor.position() < end
            && let Some(element) = cursor.next_entry()?
        {
            collect_pages(store.reader(), element.value, depth + 1, &mut ids)?;
        }
        ids.into_iter().for_each(|id| store.remove(id));
    }
    match array.contents {
        Contents::Inline(mut entries) => {
            store.budget.charge_work(end * SKIP_WORK)?;
            let container = OpenContainer::new(out, Kind::Array);
            out.extend_from_slice(array.layout().take_many(&mut entries, removed.start)?);
            out.extend_from_slice(&inserted.bytes);
            array.layout().take_many(&mut entries, removed.len())?;
            out.extend_from_slice(entries);
            close_inline(store, container, array.len - removed.len() + inserted.len, out)
        }
        Contents::Paged { root, .. } => {
            let mut tree = array.tree(root);
            if !removed.is_empty() || inserted.len > 0 {
                let splices = [Splice { removed, inserted_bytes: inserted.bytes.len() }];
                tree = splice(store, tree, &splices, &inserted.bytes)?;
            }
            close_paged(store, tree, None, out)
        }
    }
}

pub fn append_string(
    store: &mut PageStore<'_>,
    string: Sequence<'_>,
    suffix: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    match string.contents {
        Contents::Inline(text) => put_string(store, &[text, suffix].concat(), out),
        Contents::Paged { root, .. } => {
            let splices =
                [Splice { removed: string.len..string.len, inserted_bytes: suffix.len() }];
            let tree = splice(store, string.tree(root), &splices, suffix)?;
            packed::put_paged(out, Kind::String, tree.len, tree.root, None);
            Ok(())
        }
    }
}
