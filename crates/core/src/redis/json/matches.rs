//! Runs a command's function on each match of its path.

use std::cmp::Reverse;
use std::mem::take;

use bytes::Bytes;
use raftcache_json::path::{self, Match, Path};
use raftcache_json::{Budget, Edit, Editor, Kind, Location, Node};
use smallvec::SmallVec;

use super::document::{DocumentChange, ViewBudget, records_at};
use super::errors::no_key;
use super::replies::charge_elements;
use crate::redis::call::{Db, View};
use crate::types::RespValue;
use crate::types::limits::WORK_LOOKUP_BYTES;

/// Scratch memory of the edit of one match, with its part of the buffers for sorting.
const EDIT_BYTES: usize = 128;

pub(super) type EditList<'v> = SmallVec<(Location, Edit<'v>), 1>;

/// One result for each match, in the path's order. `None` for a value of a kind that the command does not edit.
pub(super) type MatchResults = SmallVec<Option<RespValue>, 1>;

type ReadMatchFn<'f> = &'f dyn Fn(Node<'_>) -> Result<RespValue, RespValue>;

/// The edit of one match, and its result.
type EditMatchFn<'f, 'v> =
    &'f dyn Fn(&dyn View, Node<'_>) -> Result<(Option<Edit<'v>>, RespValue), RespValue>;

type RenderResultsFn<'f> = &'f dyn Fn(&dyn View, MatchResults) -> Result<RespValue, RespValue>;

/// The first argument, or the legacy root.
pub(super) fn path_or_root(args: &[Bytes]) -> &[u8] {
    args.first().map_or(b".", |path| path)
}

/// What a read has found. Redis answers the cases without a reply differently for almost every command.
pub(super) enum PathRead {
    Found(RespValue),
    NoKey,
    /// A legacy path has no match.
    NoMatch,
    /// The first match of a legacy path has this other kind.
    OtherKind(Kind),
}

/// Reads all matches of a JSONPath, or the first of a legacy path. `read` gets only values of `kind`, if one is given.
pub(super) fn read_matches(
    view: &dyn View,
    key: &[u8],
    path: &[u8],
    kind: Option<Kind>,
    read: ReadMatchFn<'_>,
) -> Result<PathRead, RespValue> {
    let Some(records) = records_at(view, key)? else { return Ok(PathRead::NoKey) };
    let budget = ViewBudget::new(view, records);
    let path = Path::parse(path, &budget)?;
    let root = Node::root(&records, &budget)?;
    let fits = |node: &Node<'_>| kind.is_none_or(|kind| node.kind() == kind);
    if !path.is_legacy() {
        let read = |node: Node<'_>| if fits(&node) { read(node) } else { Ok(RespValue::Null) };
        return read_all(view, &path, root, &read).map(PathRead::Found);
    }
    Ok(match path.first(root)? {
        None => PathRead::NoMatch,
        Some(node) if fits(&node) => PathRead::Found(read(node)?),
        Some(node) => PathRead::OtherKind(node.kind()),
    })
}

/// An array with the result of each match.
pub(super) fn read_all(
    view: &dyn View,
    path: &Path<'_>,
    root: Node<'_>,
    read: ReadMatchFn<'_>,
) -> Result<RespValue, RespValue> {
    let nodes = path.select(root)?;
    charge_elements(view, nodes.len())?;
    let mut results = Vec::with_capacity(nodes.len());
    for node in nodes {
        results.push(read(node)?);
    }
    Ok(RespValue::Array(results))
}

fn charge_edits(budget: &dyn Budget, count: usize) -> Result<(), RespValue> {
    if count > 1 {
        budget.charge_work(count.saturating_mul(WORK_LOOKUP_BYTES))?;
        budget.charge_scratch(count.saturating_mul(EDIT_BYTES))?;
    }
    Ok(())
}

/// Pairs the location of each match with `edit`.
pub(super) fn edits_of<'v>(
    budget: &dyn Budget,
    matches: SmallVec<Match<'_>, 1>,
    edit: Edit<'v>,
) -> Result<EditList<'v>, RespValue> {
    charge_edits(budget, matches.len())?;
    let mut edits = EditList::with_capacity(matches.len());
    edits.extend(matches.into_iter().map(|found| (found.location, edit)));
    Ok(edits)
}

/// Sorts the edits by location, and drops those that repeat one.
pub(super) fn keep_distinct(edits: &mut EditList<'_>) {
    edits.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    edits.dedup_by(|later, kept| later.0 == kept.0);
}

/// Drops the edits that repeat a location or lie within another, for an edit that discards its whole value.
pub(super) fn keep_outermost(edits: &mut EditList<'_>) {
    keep_distinct(edits);
    edits.dedup_by(|later, kept| later.0.starts_with(&kept.0));
}

/// Edits the matches that have one of `kinds`. An edit must change only the inside of its match. `render` makes the reply
/// before anything is stored.
pub(super) fn edit_matches(
    db: &mut dyn Db,
    key: &[u8],
    path: &[u8],
    kinds: &[Kind],
    edit: EditMatchFn<'_, '_>,
    render: RenderResultsFn<'_>,
) -> Result<RespValue, RespValue> {
    let (change, results) = plan_edits(db, key, path, kinds, edit)?;
    let reply = render(db, results)?;
    if let Some(change) = change {
        change.commit(db, key)?;
    }
    Ok(reply)
}

fn plan_edits(
    view: &dyn View,
    key: &[u8],
    path: &[u8],
    kinds: &[Kind],
    edit: EditMatchFn<'_, '_>,
) -> Result<(Option<DocumentChange>, MatchResults), RespValue> {
    let records = records_at(view, key)?.ok_or_else(no_key)?;
    let budget = ViewBudget::new(view, records);
    let path = Path::parse(path, &budget)?;
    let mut matches = path.locate(Node::root(&records, &budget)?)?;
    charge_edits(&budget, matches.len())?;
    charge_elements(view, matches.len())?;
    let mut results: MatchResults = smallvec::from_elem(None, matches.len());
    let mut editor = Editor::new(&records, &budget);
    let mut is_changed = false;
    let order = schedule(&matches, kinds);
    for round in order.chunk_by(|a, b| a.round == b.round) {
        let mut edits = EditList::with_capacity(round.len());
        for &ScheduledEdit { at, .. } in round {
            let location = take(&mut matches[at].location);
            let node = match is_changed {
                true => editor.root()?.at(&location)?.ok_or(raftcache_json::Error::Damaged)?,
                false => matches[at].node,
            };
            let (own, result) = edit(view, node)?;
            edits.extend(own.map(|own| (location, own)));
            results[at] = Some(result);
        }
        if let Some(&(_, first)) = edits.first() {
            if !is_changed {
                budget.charge_copies(first, order.len())?;
            }
            editor.apply(&mut edits)?;
            is_changed = true;
        }
    }
    Ok((is_changed.then(|| DocumentChange::patch(records, editor)), results))
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ScheduledEdit {
    /// The depth of the match, and how often its location came before.
    round: (Reverse<usize>, usize),
    /// The index of the match.
    at: usize,
}

/// Orders the matches of `kinds` into rounds without overlaps. Deeper matches come first, so no edit moves a later one. A
/// repeated match is edited again, as in Redis. Most paths need one round.
fn schedule(matches: &[Match<'_>], kinds: &[Kind]) -> SmallVec<ScheduledEdit, 1> {
    let location = |edit: &ScheduledEdit| &matches[edit.at].location;
    let mut order: SmallVec<ScheduledEdit, 1> = (0..matches.len())
        .filter(|at| kinds.contains(&matches[*at].node.kind()))
        .map(|at| ScheduledEdit { round: (Reverse(0), 0), at })
        .collect();
    order.sort_unstable_by_key(|edit| (location(edit), edit.at));
    if order.windows(2).any(|pair| location(&pair[1]).starts_with(location(&pair[0]))) {
        for repeats in order.chunk_by_mut(|a, b| location(a) == location(b)) {
            for (earlier, edit) in repeats.iter_mut().enumerate() {
                edit.round = (Reverse(location(edit).depth()), earlier);
            }
        }
        order.sort_unstable();
    }
    order
}

/// All results, with nil for a value of another kind.
pub(super) fn all_results(results: MatchResults) -> RespValue {
    let filled = |result: Option<RespValue>| result.unwrap_or(RespValue::Null);
    RespValue::Array(results.into_vec().into_iter().map(filled).collect())
}

/// The usual reply of a write: all results for a JSONPath, and the last for a legacy path, which may have none.
pub(super) fn write_reply(path: &[u8], results: MatchResults) -> Option<RespValue> {
    match path::is_legacy(path) {
        true => results.into_iter().flatten().next_back(),
        false => Some(all_results(results)),
    }
}
