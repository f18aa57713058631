//! `JSON.MSET`. It computes the changes of all keys before it stores any (INV-9).

use std::collections::BTreeMap;

use bytes::Bytes;
use raftcache_json::Editor;
use raftcache_json::path::Path;

use super::document::{DocumentChange, ViewBudget, parse_value, records_at};
use super::errors::not_at_root;
use super::set::{self, StoreMode, store_in};
use crate::redis::call::key_calls::{BATCH_CALLS_MAX, RunBatch};
use crate::redis::call::{Db, View};
use crate::redis::parse::wrong_arity;
use crate::redis::row::Row;
use crate::redis::row::access::READ;
use crate::types::{Call, CallEffect, Level, RespValue};

const CHECK_ID: u16 = 725;
/// Scratch memory of one key's arguments and change, besides its records.
const KEY_SCRATCH_BYTES: usize = 384;

/// Returns the error that `JSON.MSET` would return, and stores nothing. No client can name it.
pub(in crate::redis) static MSET_CHECK_ROW: Row =
    Row::read("json.mset", -4, CHECK_ID, Level::FOUR, check).flags(&["readonly"]).keys(
        1,
        -1,
        3,
        &[READ],
    );

/// The paths and values for one key, in their order.
struct KeyAssignments<'a> {
    key: &'a Bytes,
    pairs: Vec<&'a [Bytes; 2]>,
}

/// The keys keep the order in which they first appear.
fn by_key<'a>(keys: &'a [Bytes], args: &'a [Bytes]) -> Result<Vec<KeyAssignments<'a>>, RespValue> {
    if args.len() != 2 * keys.len() {
        return Err(wrong_arity("json.mset"));
    }
    let mut groups = Vec::new();
    let mut places = BTreeMap::new();
    for (key, pair) in keys.iter().zip(args.as_chunks().0) {
        let at = *places.entry(key).or_insert(groups.len());
        if at == groups.len() {
            groups.push(KeyAssignments { key, pairs: Vec::new() });
        }
        groups[at].pairs.push(pair);
    }
    Ok(groups)
}

impl KeyAssignments<'_> {
    /// Each path sees the values before it.
    fn plan(&self, view: &dyn View) -> Result<Option<DocumentChange>, RespValue> {
        if let [[path, text]] = self.pairs[..] {
            return set::plan(view, self.key, path, text, StoreMode::Always);
        }
        let stored = records_at(view, self.key)?;
        let budget = ViewBudget::new(view, stored.unwrap_or_default());
        let mut editor = stored.as_ref().map(|records| Editor::new(records, &budget));
        let mut base = stored;
        let mut is_changed = false;
        for [path, text] in &self.pairs {
            let value = parse_value(view, text)?;
            let path = Path::parse(path, &budget)?;
            if path.is_root() {
                budget.add_root(&value);
                editor = Some(Editor::create(&value, &budget)?);
                base = None;
                is_changed = true;
            } else {
                let editor = editor.as_mut().ok_or_else(not_at_root)?;
                is_changed |= store_in(editor, &budget, &path, &value, StoreMode::Always)?;
            }
        }
        Ok(editor.filter(|_| is_changed).map(|editor| match base {
            Some(records) => DocumentChange::patch(records, editor),
            None => DocumentChange::replacement(editor.finish()),
        }))
    }

    /// The part of `call` for this key.
    fn part_of(&self, call: &Call) -> Call {
        let keys = vec![self.key.clone(); self.pairs.len()];
        let args = self.pairs.iter().copied().flatten().cloned().collect();
        Call { keys, args, ..*call }
    }
}

fn plan_all<'a>(
    view: &dyn View,
    keys: &'a [Bytes],
    args: &'a [Bytes],
) -> Result<Vec<(&'a Bytes, DocumentChange)>, RespValue> {
    view.charge_scratch(keys.len().saturating_mul(KEY_SCRATCH_BYTES))?;
    let groups = by_key(keys, args)?;
    let mut changes = Vec::with_capacity(groups.len());
    for group in groups {
        changes.extend(group.plan(view)?.map(|change| (group.key, change)));
    }
    Ok(changes)
}

/// `JSON.MSET key path value [key path value ...]`.
pub(super) fn mset(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let changes = plan_all(db, keys, args)?;
    for (key, change) in &changes {
        change.reserve(db, key)?;
    }
    for (key, change) in changes {
        change.write(db, key)?;
    }
    Ok(RespValue::OK)
}

fn check(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    plan_all(view, keys, args).map(|_| RespValue::OK)
}

/// An error reply would leave the earlier keys written, so all keys are checked first. A limit takes all writes back.
pub(super) fn mset_by_keys(call: &Call, run: RunBatch<'_>) -> Result<RespValue, RespValue> {
    let groups = by_key(&call.keys, &call.args)?;
    for (id, effect) in [(CHECK_ID, CallEffect::Reads), (call.id, call.effect)] {
        for batch in groups.chunks(BATCH_CALLS_MAX) {
            run(batch.iter().map(|group| Call { id, effect, ..group.part_of(call) }).collect())?;
        }
    }
    Ok(RespValue::OK)
}
