//! Checks a whole document.

use std::collections::BTreeSet;

use crate::budget::{Error, Unlimited, ensure};
use crate::packed::{self, Contents, Decoded, INLINE_BYTES_MAX, Kind, Sequence};
use crate::records::{ROOT_KEY, RecordReader, RecordSource, RootRecord};
use crate::sequence::{SERIAL_MAX, index_key, read_string, visit_pages};
use crate::tree::{Child, Cursor, Page, Tree};

/// Checks that the source holds one intact document of exactly `records` records. Takes O(n log n) time in their size,
/// also if they are forged.
///
/// # Errors
/// `Error::Damaged`.
pub fn validate(source: &dyn RecordSource, records: usize) -> Result<(), Error> {
    let reader = RecordReader { source, budget: &Unlimited };
    let root = RootRecord::decode(source.record(ROOT_KEY))?;
    // This pass bounds the next one: it refuses shared pages, and values that are too deep.
    let mut ids = BTreeSet::new();
    visit_pages(reader, root.value, 0, &mut |id, _| ensure(id < root.next_id && ids.insert(id)))?;
    ensure(ids.len() + 1 == records)?;
    check_value(reader, root.value)
}

fn check_value(reader: RecordReader<'_>, value: &[u8]) -> Result<(), Error> {
    let Decoded::Sequence(sequence) = packed::decode(value)? else { return Ok(()) };
    match sequence.contents {
        Contents::Inline(entries) => ensure(entries.len() <= INLINE_BYTES_MAX)?,
        Contents::Paged { root, .. } => {
            check_tree(reader, sequence.tree(root), None)?;
        }
    }
    let mut cursor = sequence.cursor(reader);
    match sequence.kind {
        Kind::String => {
            while let Some(chunk) = cursor.next_chunk()? {
                packed::utf8(chunk)?;
            }
        }
        Kind::Array => {
            while let Some(element) = cursor.next_entry()? {
                check_value(reader, element.value)?;
            }
        }
        _ => check_object(reader, sequence)?,
    }
    Ok(())
}

fn check_object(reader: RecordReader<'_>, object: Sequence<'_>) -> Result<(), Error> {
    let mut names = Vec::new();
    let mut keys = Vec::new();
    let mut serial_min = 0;
    let mut members = object.cursor(reader);
    while let Some(member) = members.next_entry()? {
        check_value(reader, member.name)?;
        check_value(reader, member.value)?;
        let name = read_string(reader, member.name)?;
        if object.index().is_some() {
            ensure((serial_min..=SERIAL_MAX).contains(&member.key))?;
            serial_min = member.key + 1;
            keys.push(index_key(name.as_bytes(), member.key));
        }
        names.push(name);
    }
    names.sort_unstable();
    ensure(names.windows(2).all(|pair| pair[0] != pair[1]))?;
    let Some(index) = object.index() else { return Ok(()) };
    check_tree(reader, index, None)?;
    keys.sort_unstable();
    let mut index = Cursor::new(reader, index);
    keys.iter()
        .try_for_each(|key| ensure(index.next_entry()?.is_some_and(|entry| entry.key == *key)))
}

/// Checks the lengths and keys in branches against the leaves. Returns the first key.
fn check_tree(reader: RecordReader<'_>, tree: Tree, height: Option<usize>) -> Result<u64, Error> {
    let page = Page::decode(reader.page(tree.root)?, height)?;
    let mut rest = page.entries;
    if page.height == 0 {
        let mut entries = tree.layout.take_many(&mut rest, tree.len)?;
        ensure(rest.is_empty())?;
        return Ok(tree.layout.take(&mut entries)?.key);
    }
    let mut len = 0;
    while !rest.is_empty() {
        let child = Child::take(&mut rest)?;
        let subtree = Tree { root: child.id, len: child.len, ..tree };
        ensure(check_tree(reader, subtree, Some(page.height - 1))? == child.first_key)?;
        len += child.len;
    }
    ensure(len == tree.len)?;
    Ok(Child::take(&mut &*page.entries)?.first_key)
}
