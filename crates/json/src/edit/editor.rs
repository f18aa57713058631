//! Applies the edits of a command in one descent.

use std::borrow::Cow;

use smallvec::SmallVec;

use super::container::{
    ChildOutcome, ContainerUpdate, NewEntries, append_string, replace_elements,
};
use super::merge::{MemberMode, PatchMember, merge, replace, set_members};
use super::paging::{free, put_value};
use crate::budget::{Budget, DEPTH_MAX, EDIT_WORK, Error, Unlimited, copy_work};
use crate::location::Location;
use crate::node::Node;
use crate::number::Number;
use crate::packed::{self, Decoded, INLINE_BYTES_MAX, Kind, OpenContainer, Sequence};
use crate::records::{FORMAT_VERSION, NoRecords, RecordSource, RootRecord, WriteSet};
use crate::store::PageStore;
use crate::value::Value;

/// Spare capacity of a new root record, so that a small edit allocates once.
const SPARE_BYTES: usize = 128;

/// A change of the value at a location. Indexes are clamped to the length of the array.
#[derive(Clone, Copy, Debug)]
pub enum Edit<'v> {
    Replace(&'v Value),
    SetNumber(Number),
    SetBool(bool),
    /// Replaces a member of the object, or adds it at the end.
    SetMember(&'v str, &'v Value),
    /// Removes the value from its parent.
    Remove,
    /// Inserts elements before an index of the array.
    Insert(usize, &'v [Value]),
    /// Removes the elements `start..end`.
    RemoveRange(usize, usize),
    /// Removes all elements but `start..end`.
    KeepRange(usize, usize),
    AppendString(&'v str),
    /// Empties a container, and sets a number to 0.
    Clear,
    /// Applies a merge patch (RFC 7396). The patch `null` stores `null`.
    Merge(&'v Value),
}

impl Edit<'_> {
    /// The levels of containers that the edit writes at its location.
    fn depth(&self) -> usize {
        match self {
            Edit::Replace(value) | Edit::Merge(value) => value.depth,
            Edit::SetMember(_, value) => 1 + value.depth,
            Edit::Insert(_, values) => {
                1 + values.iter().map(|value| value.depth).max().unwrap_or(0)
            }
            _ => 0,
        }
    }
}

type LocatedEdit<'v> = (Location, Edit<'v>);

/// Collects edits without changing its source. Reads through it see the edits.
pub struct Editor<'a> {
    store: PageStore<'a>,
}

impl<'a> Editor<'a> {
    pub fn new(source: &'a dyn RecordSource, budget: &'a dyn Budget) -> Self {
        Editor { store: PageStore::new(source, budget) }
    }

    /// Starts a new document. Its write set has only puts.
    pub fn create(value: &Value, budget: &'a dyn Budget) -> Result<Self, Error> {
        let mut store = PageStore::new(&NoRecords, budget);
        let mut record = Vec::with_capacity(value.packed.len().min(INLINE_BYTES_MAX) + 2);
        record.push(FORMAT_VERSION);
        put_value(&mut store, &value.packed, &mut record)?;
        store.put_root(record)?;
        Ok(Editor { store })
    }

    pub fn root(&self) -> Result<Node<'_>, Error> {
        Node::root(&self.store, self.store.budget)
    }

    /// Applies edits whose locations all refer to the document before the call. Descendants are edited before their
    /// ancestor, and the edits of one location run in the given order.
    ///
    /// # Errors
    /// Any but `Error::Syntax`. The editor must be dropped then.
    pub fn apply(&mut self, edits: &mut [(Location, Edit<'_>)]) -> Result<(), Error> {
        if edits.is_empty() {
            return Ok(());
        }
        if !edits.is_sorted_by(|a, b| a.0 <= b.0) {
            self.store.budget.charge_work(edits.len() * EDIT_WORK)?;
            edits.sort_by(|a, b| a.0.cmp(&b.0));
        }
        let old_record = self.store.load_root();
        let old = RootRecord::decode(old_record.as_deref())?;
        self.store.next_id = old.next_id;
        let mut record = Vec::with_capacity(old.value.len() + SPARE_BYTES);
        record.push(FORMAT_VERSION);
        match edit_subtree(&mut self.store, old.value, 0, edits, &mut record)? {
            ChildOutcome::Written => self.store.put_root(record),
            ChildOutcome::Removed => Err(Error::InvalidEdit),
        }
    }

    /// After any edit, the write set has the root record.
    pub fn finish(self) -> WriteSet {
        self.store.writes
    }
}

impl RecordSource for Editor<'_> {
    fn record(&self, key: &[u8]) -> Option<&[u8]> {
        self.store.record(key)
    }
}

impl Value {
    /// The records of a new document. Takes time and memory in proportion to the value, and charges nothing.
    pub fn to_records(&self) -> Result<WriteSet, Error> {
        Editor::create(self, &Unlimited).map(Editor::finish)
    }
}

/// The records of a new document.
///
/// # Errors
/// `Error::Syntax`.
pub fn records_from_text(text: &[u8]) -> Result<WriteSet, Error> {
    Value::parse(text)?.to_records()
}

/// `edits` are sorted, and their first `depth` steps lead to `old`.
fn edit_subtree(
    store: &mut PageStore<'_>,
    old: &[u8],
    depth: usize,
    edits: &[LocatedEdit<'_>],
    out: &mut Vec<u8>,
) -> Result<ChildOutcome, Error> {
    let (own, below) = edits.split_at(edits.partition_point(|(at, _)| at.depth() == depth));
    let Some(((_, last), earlier)) = own.split_last() else {
        return edit_children(store, old, depth, below, out).map(|()| ChildOutcome::Written);
    };
    if own.iter().any(|(_, edit)| matches!(edit, Edit::Remove)) {
        return free(store, old, depth).map(|()| ChildOutcome::Removed);
    }
    let mut current = Cow::Borrowed(old);
    if !below.is_empty() && !matches!(last, Edit::Replace(_) | Edit::Clear) {
        let mut next = Vec::new();
        edit_children(store, old, depth, below, &mut next)?;
        current = Cow::Owned(next);
    }
    for (_, edit) in earlier {
        let mut next = Vec::new();
        edit_value(store, &current, depth, *edit, &mut next)?;
        current = Cow::Owned(next);
    }
    edit_value(store, &current, depth, *last, out).map(|()| ChildOutcome::Written)
}

fn edit_children(
    store: &mut PageStore<'_>,
    old: &[u8],
    depth: usize,
    edits: &[LocatedEdit<'_>],
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    store.budget.charge_work(EDIT_WORK + edits.len() + copy_work(old.len()))?;
    let container = match packed::decode(old)? {
        Decoded::Sequence(container) if container.kind != Kind::String => container,
        _ => return Err(Error::InvalidEdit),
    };
    let position = |edit: &LocatedEdit<'_>| edit.0.steps()[depth] as usize;
    let mut by_child = edits.chunk_by(|a, b| position(a) == position(b));
    let positions: SmallVec<usize, 4> = by_child.clone().map(|edits| position(&edits[0])).collect();
    let mut edit = |store: &mut PageStore<'_>, old: &[u8], out: &mut Vec<u8>| {
        edit_subtree(store, old, depth + 1, by_child.next().ok_or(Error::InvalidEdit)?, out)
    };
    let added = &NewEntries::default();
    ContainerUpdate { container, depth, positions: &positions, added }.apply(store, &mut edit, out)
}

fn edit_value(
    store: &mut PageStore<'_>,
    old: &[u8],
    depth: usize,
    edit: Edit<'_>,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    store.budget.charge_work(EDIT_WORK + copy_work(old.len()))?;
    if depth + edit.depth() > DEPTH_MAX {
        return Err(Error::TooDeep);
    }
    match edit {
        Edit::Replace(value) => replace(store, old, depth, &value.packed, out),
        Edit::SetBool(value) => replace(store, old, depth, &[packed::bool_tag(value)], out),
        Edit::SetNumber(number) if number.as_f64().is_finite() => {
            packed::put_number(out, number);
            free(store, old, depth)
        }
        Edit::SetNumber(_) | Edit::Remove => Err(Error::InvalidEdit),
        Edit::Merge(patch) => merge(store, old, depth, &patch.packed, out),
        Edit::SetMember(name, value) => {
            let members = &mut [PatchMember::new(name.as_bytes(), &value.packed)];
            set_members(
                store,
                require(old, Kind::Object)?,
                depth,
                members,
                MemberMode::Replace,
                out,
            )
        }
        Edit::Insert(index, values) => {
            let mut inserted = NewEntries::default();
            for value in values {
                let start = inserted.bytes.len();
                put_value(store, &value.packed, &mut inserted.bytes)?;
                inserted.count(store, start)?;
            }
            replace_elements(store, require(old, Kind::Array)?, depth, index..index, &inserted, out)
        }
        Edit::RemoveRange(start, end) => {
            let array = require(old, Kind::Array)?;
            replace_elements(store, array, depth, start..end, &NewEntries::default(), out)
        }
        Edit::KeepRange(start, end) => {
            let mut head = Vec::new();
            edit_value(store, old, depth, Edit::RemoveRange(end, usize::MAX), &mut head)?;
            edit_value(store, &head, depth, Edit::RemoveRange(0, start), out)
        }
        Edit::AppendString(suffix) => {
            append_string(store, require(old, Kind::String)?, suffix.as_bytes(), out)
        }
        Edit::Clear => clear(store, old, depth, out),
    }
}

fn require(value: &[u8], kind: Kind) -> Result<Sequence<'_>, Error> {
    packed::decode_as(value, kind)?.ok_or(Error::InvalidEdit)
}

fn clear(
    store: &mut PageStore<'_>,
    old: &[u8],
    depth: usize,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    match packed::decode(old)?.kind() {
        kind @ (Kind::Array | Kind::Object) => {
            free(store, old, depth)?;
            OpenContainer::new(out, kind).close(out, 0);
        }
        Kind::Integer | Kind::Float => packed::put_number(out, Number::Int(0)),
        Kind::Null | Kind::Bool | Kind::String => out.extend_from_slice(old),
    }
    Ok(())
}
