//! Stores and frees values, and decides between inline and paged contents.

use crate::budget::{Error, SKIP_WORK, copy_work, ensure};
use crate::packed::{
    self, Contents, Decoded, INLINE_BYTES_MAX, Kind, OpenContainer, Sequence, take_value,
};
use crate::records::{Footprint, RecordReader};
use crate::sequence::{index_key, read_string, visit_pages};
use crate::store::{CHANGE_BYTES, PageStore};
use crate::tree::{Cursor, Entry, LEAF_BYTES, Layout, Page, Splice, Tree, TreeBuilder, splice};

/// Work of sorting a key into an object's index, and its memory meanwhile.
pub const INDEX_KEY_COST: usize = 16;

/// An upper bound for a new document from so much text.
pub fn footprint_max(text_bytes: usize) -> Footprint {
    // The worst element is `1e9,` with 9 bytes. The worst member is `"a":1e9,` with 21, its index included.
    let is_one_record = text_bytes <= INLINE_BYTES_MAX * 4 / 9;
    Footprint {
        records: if is_one_record { 1 } else { 1 + text_bytes / 64 },
        bytes: text_bytes.saturating_mul(3).saturating_add(16),
    }
}

/// Appends the stored form of a part of a `Value`.
pub fn put_value(store: &mut PageStore<'_>, value: &[u8], out: &mut Vec<u8>) -> Result<(), Error> {
    if value.len() > INLINE_BYTES_MAX
        && let Decoded::Sequence(Sequence { kind, len, contents: Contents::Inline(entries) }) =
            packed::decode(value)?
    {
        return match kind {
            Kind::String => put_string(store, entries, out),
            _ => put_container(store, kind, len, entries, out),
        };
    }
    out.extend_from_slice(value);
    store.budget.charge_work(SKIP_WORK + copy_work(value.len()))
}

pub fn put_string(store: &mut PageStore<'_>, text: &[u8], out: &mut Vec<u8>) -> Result<(), Error> {
    if text.len() <= INLINE_BYTES_MAX {
        packed::put_string(out, text);
        return store.budget.charge_work(copy_work(text.len()));
    }
    let mut paged = PagedBuilder::new(Kind::String);
    paged.push(store, text)?;
    paged.finish(store, out)
}

/// The container stays inline if it is short once its long children are paged.
fn put_container(
    store: &mut PageStore<'_>,
    kind: Kind,
    len: usize,
    mut entries: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let container = OpenContainer::new(out, kind);
    let mut paged = None;
    while !entries.is_empty() {
        if kind == Kind::Object {
            put_value(store, take_value(&mut entries)?, out)?;
        }
        put_value(store, take_value(&mut entries)?, out)?;
        if !container.fits_inline(out) {
            let paged = paged.get_or_insert_with(|| PagedBuilder::new(kind));
            paged.push(store, &out[container.entries_start()..])?;
            out.truncate(container.entries_start());
        }
    }
    match paged {
        Some(paged) => paged.replace(store, container, out),
        None => close_inline(store, container, len, out),
    }
}

/// Completes a container, and pages it if it has grown too long.
pub fn close_inline(
    store: &mut PageStore<'_>,
    container: OpenContainer,
    len: usize,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    if !container.fits_inline(out) {
        return PagedBuilder::new(container.kind).replace(store, container, out);
    }
    container.close(out, len);
    Ok(())
}

/// Appends a paged array, or with an index an object. One that has shrunk to a short leaf becomes inline.
pub fn close_paged(
    store: &mut PageStore<'_>,
    tree: Tree,
    index: Option<Tree>,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    ensure(index.is_none_or(|index| index.len == tree.len))?;
    let is_short = match tree.len {
        0 => true,
        LEAF_BYTES.. => false,
        _ => {
            let root = Page::decode(store.reader().page(tree.root)?, None)?;
            root.height == 0 && root.entries.len() < LEAF_BYTES
        }
    };
    if is_short {
        return rebuild(store, tree, index, out);
    }
    let kind = if index.is_some() { Kind::Object } else { Kind::Array };
    packed::put_paged(out, kind, tree.len, tree.root, index.map(|index| index.root));
    Ok(())
}

/// Takes all entries out of a container's pages, and stores them again. Members get new serial numbers.
pub fn rebuild(
    store: &mut PageStore<'_>,
    tree: Tree,
    index: Option<Tree>,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let container =
        OpenContainer::new(out, if index.is_some() { Kind::Object } else { Kind::Array });
    let mut entries = Cursor::new(store.reader(), tree);
    while let Some(Entry { name, value, .. }) = entries.next_entry()? {
        store.budget.charge_scratch(name.len() + value.len())?;
        out.extend_from_slice(name);
        out.extend_from_slice(value);
    }
    for tree in [Some(tree), index].into_iter().flatten().filter(|tree| tree.len > 0) {
        splice(store, tree, &[Splice { removed: 0..tree.len, inserted_bytes: 0 }], &[])?;
    }
    close_inline(store, container, tree.len, out)
}

/// Removes the pages of a value and of its descendants.
pub fn free(store: &mut PageStore<'_>, value: &[u8], depth: usize) -> Result<(), Error> {
    let mut ids = Vec::new();
    collect_pages(store.reader(), value, depth, &mut ids)?;
    ids.into_iter().for_each(|id| store.remove(id));
    Ok(())
}

/// Adds the pages of a value and of its descendants to `ids`, and charges their removal.
#[inline]
pub fn collect_pages(
    reader: RecordReader<'_>,
    value: &[u8],
    depth: usize,
    ids: &mut Vec<u64>,
) -> Result<(), Error> {
    if !packed::may_have_pages(value) {
        return Ok(());
    }
    visit_pages(reader, value, depth, &mut |id, _| {
        ids.push(id);
        reader.budget.charge_scratch(CHANGE_BYTES)
    })
}

/// The key of a numbered member in its object's index.
pub fn member_key(store: &PageStore<'_>, member: &Entry<'_>) -> Result<u64, Error> {
    store.budget.charge_work(INDEX_KEY_COST)?;
    store.budget.charge_scratch(INDEX_KEY_COST)?;
    Ok(index_key(read_string(store.reader(), member.name)?.as_bytes(), member.key))
}

/// Appends inline members as numbered ones, from `serial` on, and their keys to `keys`.
pub fn number_members(
    store: &PageStore<'_>,
    mut members: &[u8],
    mut serial: u64,
    keys: &mut Vec<u64>,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    while !members.is_empty() {
        let member = Entry { key: serial, ..Layout::Members.take(&mut members)? };
        keys.push(member_key(store, &member)?);
        Layout::NumberedMembers.put_prefix(out, &member);
        out.extend_from_slice(member.value);
        serial += 1;
    }
    Ok(())
}

/// Builds a paged string, array or object from inline entries.
struct PagedBuilder {
    kind: Kind,
    tree: TreeBuilder,
    index_keys: Vec<u64>,
}

impl PagedBuilder {
    fn new(kind: Kind) -> Self {
        let layout = match kind {
            Kind::String => Layout::Text,
            Kind::Array => Layout::Elements,
            _ => Layout::NumberedMembers,
        };
        PagedBuilder { kind, tree: TreeBuilder::new(layout), index_keys: Vec::new() }
    }

    fn push(&mut self, store: &mut PageStore<'_>, entries: &[u8]) -> Result<(), Error> {
        if self.kind != Kind::Object {
            return self.tree.push(store, entries);
        }
        let mut numbered = Vec::with_capacity(entries.len() + entries.len() / 2);
        let serial = self.index_keys.len() as u64;
        number_members(store, entries, serial, &mut self.index_keys, &mut numbered)?;
        self.tree.push(store, &numbered)
    }

    /// Takes the entries of an open container as its last, and the container's place in `out`.
    fn replace(
        mut self,
        store: &mut PageStore<'_>,
        container: OpenContainer,
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        self.push(store, &out[container.entries_start()..])?;
        out.truncate(container.start);
        self.finish(store, out)
    }

    fn finish(mut self, store: &mut PageStore<'_>, out: &mut Vec<u8>) -> Result<(), Error> {
        let tree = self.tree.finish(store)?;
        let mut index_root = None;
        if self.kind == Kind::Object {
            let mut index = TreeBuilder::new(Layout::Index);
            self.index_keys.sort_unstable();
            for key in self.index_keys {
                index.push(store, &key.to_le_bytes())?;
            }
            index_root = Some(index.finish(store)?.root);
        }
        packed::put_paged(out, self.kind, tree.len, tree.root, index_root);
        Ok(())
    }
}
