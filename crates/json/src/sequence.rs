//! Reads the contents of strings, arrays and objects, whether inline or paged.
//!
//! A paged object numbers its members in order. Its index is a second tree, whose keys are a name's hash and the member's
//! number. Names with one hash are compared one by one, and each comparison is charged.

use std::borrow::Cow;

use xxhash_rust::xxh3::xxh3_64;

use crate::budget::{DEPTH_MAX, ENTRY_WORK, Error, copy_work, ensure};
use crate::packed::{self, Contents, Decoded, Kind, Sequence, take_value};
use crate::records::RecordReader;
use crate::tree::{Child, Cursor, Layout, Page, Tree};

/// The highest serial number of a member, and its mask in a key of the index.
pub const SERIAL_MAX: u64 = (1 << 40) - 1;

/// Takes no seed, so the records are valid in every cluster.
pub fn index_key(name: &[u8], serial: u64) -> u64 {
    (xxh3_64(name) & !SERIAL_MAX) | serial
}

/// A member's position and packed value.
type FoundMember<'a> = Option<(usize, &'a [u8])>;

impl<'a> Sequence<'a> {
    pub fn layout(&self) -> Layout {
        match (self.kind, self.contents) {
            (Kind::String, _) => Layout::Text,
            (Kind::Array, _) => Layout::Elements,
            (_, Contents::Inline(_)) => Layout::Members,
            (_, Contents::Paged { .. }) => Layout::NumberedMembers,
        }
    }

    /// The tree of paged contents, given their root.
    pub fn tree(&self, root: u64) -> Tree {
        Tree { layout: self.layout(), root, len: self.len }
    }

    /// The index, if this is a paged object.
    pub fn index(&self) -> Option<Tree> {
        match (self.kind, self.contents) {
            (Kind::Object, Contents::Paged { index, .. }) => {
                Some(Tree { layout: Layout::Index, root: index, len: self.len })
            }
            _ => None,
        }
    }

    pub fn cursor(&self, reader: RecordReader<'a>) -> Cursor<'a> {
        match self.contents {
            Contents::Inline(entries) => Cursor::inline(reader, self.layout(), self.len, entries),
            Contents::Paged { root, .. } => Cursor::new(reader, self.tree(root)),
        }
    }

    /// Looks up a member of an object.
    pub fn find(&self, reader: RecordReader<'a>, name: &[u8]) -> Result<FoundMember<'a>, Error> {
        if let Contents::Inline(entries) = self.contents {
            return find_inline(reader, entries, self.len, name);
        }
        reader.budget.charge_work(copy_work(name.len()))?;
        let hash = index_key(name, 0);
        let mut index = Cursor::new(reader, self.index().ok_or(Error::Damaged)?);
        let mut members = self.cursor(reader);
        index.seek_key(hash)?;
        while let Some(candidate) = index.next_entry()?
            && candidate.key & !SERIAL_MAX == hash
        {
            let serial = candidate.key & SERIAL_MAX;
            members.seek_key(serial)?;
            let member = members.next_entry()?.ok_or(Error::Damaged)?;
            ensure(member.key == serial)?;
            if string_equals(reader, member.name, name)? {
                return Ok(Some((members.position() - 1, member.value)));
            }
        }
        Ok(None)
    }
}

fn find_inline<'a>(
    reader: RecordReader<'a>,
    mut entries: &'a [u8],
    len: usize,
    name: &[u8],
) -> Result<FoundMember<'a>, Error> {
    for position in 0..len {
        let candidate = take_value(&mut entries)?;
        let value = take_value(&mut entries)?;
        if string_equals(reader, candidate, name)? {
            reader.budget.charge_work((position + 1) * ENTRY_WORK)?;
            return Ok(Some((position, value)));
        }
    }
    reader.budget.charge_work(len * ENTRY_WORK)?;
    Ok(None)
}

#[inline]
fn string_equals(reader: RecordReader<'_>, string: &[u8], text: &[u8]) -> Result<bool, Error> {
    match packed::short_string(string) {
        // Names of one length often share a prefix. The last byte saves most calls of `memcmp`.
        Some(short) => {
            Ok(short.len() == text.len() && short.last() == text.last() && short == text)
        }
        None => long_string_equals(reader, string, text),
    }
}

fn long_string_equals(
    reader: RecordReader<'_>,
    string: &[u8],
    mut text: &[u8],
) -> Result<bool, Error> {
    let string = packed::decode_as(string, Kind::String)?.ok_or(Error::Damaged)?;
    if string.len != text.len() {
        return Ok(false);
    }
    let mut chunks = string.cursor(reader);
    while let Some(chunk) = chunks.next_chunk()? {
        let Some(rest) = text.strip_prefix(chunk) else { return Ok(false) };
        text = rest;
    }
    Ok(true)
}

/// The text of a packed string. A paged one is copied.
pub fn read_string<'a>(reader: RecordReader<'a>, string: &'a [u8]) -> Result<Cow<'a, str>, Error> {
    let string = packed::decode_as(string, Kind::String)?.ok_or(Error::Damaged)?;
    if let Contents::Inline(text) = string.contents {
        reader.budget.charge_work(copy_work(text.len()))?;
        return packed::utf8(text).map(Cow::Borrowed);
    }
    reader.budget.charge_scratch(string.len)?;
    let mut text = String::with_capacity(string.len);
    let mut chunks = string.cursor(reader);
    while let Some(chunk) = chunks.next_chunk()? {
        text.push_str(packed::utf8(chunk)?);
    }
    Ok(Cow::Owned(text))
}

/// Gets the id of a page, and the length of its record.
pub type PageVisitor<'v> = dyn FnMut(u64, usize) -> Result<(), Error> + 'v;

/// Visits all pages of a value that has `depth` containers around it, and of its descendants.
pub fn visit_pages(
    reader: RecordReader<'_>,
    value: &[u8],
    depth: usize,
    visit: &mut PageVisitor<'_>,
) -> Result<(), Error> {
    let Decoded::Sequence(sequence) = packed::decode(value)? else { return Ok(()) };
    ensure(sequence.kind == Kind::String || depth < DEPTH_MAX)?;
    let root = match sequence.contents {
        Contents::Inline(entries) => {
            return visit_entries(reader, sequence.layout(), entries, depth, visit);
        }
        Contents::Paged { root, .. } => root,
    };
    for tree in [Some(sequence.tree(root)), sequence.index()].into_iter().flatten() {
        // Recursion would multiply the stack of nested values by the height.
        let mut branches: Vec<Page<'_>> = Vec::new();
        let mut next = (tree.root, None);
        loop {
            let (id, height) = next;
            let record = reader.page(id)?;
            visit(id, record.len())?;
            match Page::decode(record, height)? {
                Page { height: 0, entries } => {
                    visit_entries(reader, tree.layout, entries, depth, visit)?
                }
                branch => branches.push(branch),
            }
            let Some(branch) = branches.last_mut() else { break };
            next = (Child::take(&mut branch.entries)?.id, Some(branch.height - 1));
            branches.pop_if(|branch| branch.entries.is_empty());
        }
    }
    Ok(())
}

/// Visits all pages of the names and values in `entries`, whose container is at `depth`.
fn visit_entries(
    reader: RecordReader<'_>,
    layout: Layout,
    mut entries: &[u8],
    depth: usize,
    visit: &mut PageVisitor<'_>,
) -> Result<(), Error> {
    let mut count = 0;
    while layout.has_values() && !entries.is_empty() {
        let entry = layout.take(&mut entries)?;
        for part in [entry.name, entry.value] {
            if packed::may_have_pages(part) {
                visit_pages(reader, part, depth + 1, visit)?;
            }
        }
        count += 1;
    }
    reader.budget.charge_work(count)
}
