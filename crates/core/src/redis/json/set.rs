//! `JSON.SET` and `JSON.MERGE`.

use bytes::Bytes;
use raftcache_json::path::Path;
use raftcache_json::{Edit, Editor, Kind, Node, Value};

use super::document::{DocumentChange, ViewBudget, parse_value, records_at};
use super::errors::not_at_root;
use super::matches::{EditList, edits_of, keep_distinct, keep_outermost};
use crate::redis::call::{Db, View};
use crate::redis::parse::{is, syntax_error};
use crate::types::RespValue;

/// How a value is stored at a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StoreMode {
    Always,
    IfAbsent,
    IfPresent,
    Merge,
}

/// `JSON.SET key path value [NX | XX] [FORMAT JSON] [FPHA type]`, and `JSON.MERGE key path patch [FORMAT JSON]`
/// by RFC 7396.
pub(super) fn store(
    db: &mut dyn Db,
    key: &[u8],
    args: &[Bytes],
    mode: StoreMode,
) -> Result<RespValue, RespValue> {
    let mode = parse_options(&args[2..], mode)?;
    match plan(db, key, &args[0], &args[1], mode)? {
        Some(change) => change.commit(db, key).map(|()| RespValue::OK),
        None => Ok(RespValue::Null),
    }
}

fn parse_options(options: &[Bytes], mut mode: StoreMode) -> Result<StoreMode, RespValue> {
    let mut options = options.iter();
    while let Some(option) = options.next() {
        let mut is_followed_by = |names: &[&str]| {
            options.next().is_some_and(|arg| names.iter().any(|name| is(arg, name)))
        };
        match mode {
            StoreMode::Always if is(option, "nx") => mode = StoreMode::IfAbsent,
            StoreMode::Always if is(option, "xx") => mode = StoreMode::IfPresent,
            _ if is(option, "format") && is_followed_by(&["json", "string"]) => {}
            // It lets Redis round arrays of floats to save memory. Here they keep their precision.
            _ if is(option, "fpha") && is_followed_by(&["bf16", "fp16", "fp32", "fp64"]) => {}
            _ => return Err(syntax_error()),
        }
    }
    Ok(mode)
}

/// `None` if there is nothing to store.
pub(super) fn plan(
    view: &dyn View,
    key: &[u8],
    path: &[u8],
    text: &[u8],
    mode: StoreMode,
) -> Result<Option<DocumentChange>, RespValue> {
    let stored = records_at(view, key)?;
    let value = parse_value(view, text)?;
    let budget = ViewBudget::new(view, stored.unwrap_or_default());
    let path = Path::parse(path, &budget)?;
    let records = match (stored, path.is_root(), mode) {
        (None, _, StoreMode::IfPresent) | (Some(_), true, StoreMode::IfAbsent) => return Ok(None),
        (None, false, _) => return Err(not_at_root()),
        (Some(records), false, _) | (Some(records), true, StoreMode::Merge) => records,
        (_, true, _) => return Ok(Some(DocumentChange::replacement(value.to_records()?))),
    };
    let mut editor = Editor::new(&records, &budget);
    let is_changed = store_in(&mut editor, &budget, &path, &value, mode)?;
    Ok(is_changed.then(|| DocumentChange::patch(records, editor)))
}

/// Returns whether the path led to a place for the value.
pub(super) fn store_in(
    editor: &mut Editor<'_>,
    budget: &ViewBudget<'_>,
    path: &Path<'_>,
    value: &Value,
    mode: StoreMode,
) -> Result<bool, RespValue> {
    let root = editor.root()?;
    let mut edits = edits_at(root, path, value, mode)?;
    let Some(&(_, first)) = edits.first() else { return Ok(false) };
    budget.charge_copies(first, edits.len())?;
    editor.apply(&mut edits)?;
    Ok(true)
}

/// Only a path without matches adds a value, and only as the last member of a path of plain names and indices.
fn edits_at<'v>(
    root: Node<'_>,
    path: &'v Path<'_>,
    value: &'v Value,
    mode: StoreMode,
) -> Result<EditList<'v>, RespValue> {
    let matches = path.locate(root)?;
    let exists = !matches.is_empty();
    match (mode, exists) {
        (StoreMode::Merge, true) => {
            let mut edits = edits_of(root.budget(), matches, Edit::Merge(value))?;
            // A second merge of the same patch changes nothing, and must not count as a copy.
            keep_distinct(&mut edits);
            Ok(edits)
        }
        (StoreMode::Always, true) | (StoreMode::IfPresent, _) => {
            let mut edits = edits_of(root.budget(), matches, Edit::Replace(value))?;
            keep_outermost(&mut edits);
            Ok(edits)
        }
        _ if !path.is_static() => Err(RespValue::error("ERR wrong static path")),
        (StoreMode::IfAbsent, true) => Ok(EditList::new()),
        (_, false) => {
            let name =
                path.last_name().ok_or_else(|| RespValue::error("ERR array index out of range"))?;
            let mut parents = path.locate_parents(root)?;
            parents.retain(|parent| parent.node.kind() == Kind::Object);
            edits_of(root.budget(), parents, Edit::SetMember(name, value))
        }
    }
}
