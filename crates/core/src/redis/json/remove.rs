//! `JSON.DEL` and `JSON.CLEAR`. Both count only the matches that lie within no other.

use bytes::Bytes;
use raftcache_json::path::Path;
use raftcache_json::{Edit, Editor, Kind, Node};

use super::document::{DocumentChange, ViewBudget, records_at};
use super::errors::no_key;
use super::matches::{EditList, edits_of, keep_outermost, path_or_root};
use crate::collection::RecordsRef;
use crate::redis::call::{Db, View};
use crate::redis::elements::number;
use crate::types::RespValue;

/// `JSON.DEL key [path]`. As in Redis 8, the key goes with the last value of its root.
pub(super) fn del(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let Some(records) = records_at(db, &keys[0])? else { return Ok(number(0)) };
    let mut edits = outermost(db, records, path_or_root(args), |_| true, Edit::Remove)?;
    let Some((first, _)) = edits.first() else { return Ok(number(0)) };
    let from_root = edits.iter().filter(|(location, _)| location.depth() == 1).count();
    if first.is_root() || from_root == Node::root(&records, &ViewBudget::new(db, records))?.len() {
        db.delete(&keys[0])?;
    } else {
        change_of(db, records, &mut edits)?.commit(db, &keys[0])?;
    }
    Ok(number(edits.len()))
}

/// `JSON.CLEAR key [path]`.
pub(super) fn clear(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let records = records_at(db, &keys[0])?.ok_or_else(no_key)?;
    let mut edits = outermost(db, records, path_or_root(args), needs_clearing, Edit::Clear)?;
    if !edits.is_empty() {
        change_of(db, records, &mut edits)?.commit(db, &keys[0])?;
    }
    Ok(number(edits.len()))
}

fn needs_clearing(node: &Node<'_>) -> bool {
    match node.kind() {
        Kind::Array | Kind::Object => !node.is_empty(),
        _ => node.as_number().is_some_and(|number| number.as_f64() != 0.0),
    }
}

fn outermost(
    view: &dyn View,
    records: RecordsRef<'_>,
    path: &[u8],
    is_edited: fn(&Node<'_>) -> bool,
    edit: Edit<'static>,
) -> Result<EditList<'static>, RespValue> {
    let budget = ViewBudget::new(view, records);
    let path = Path::parse(path, &budget)?;
    let mut matches = path.locate(Node::root(&records, &budget)?)?;
    matches.retain(|found| is_edited(&found.node));
    let mut edits = edits_of(&budget, matches, edit)?;
    keep_outermost(&mut edits);
    Ok(edits)
}

fn change_of(
    view: &dyn View,
    records: RecordsRef<'_>,
    edits: &mut EditList<'_>,
) -> Result<DocumentChange, RespValue> {
    let budget = ViewBudget::new(view, records);
    let mut editor = Editor::new(&records, &budget);
    editor.apply(edits)?;
    Ok(DocumentChange::patch(records, editor))
}
