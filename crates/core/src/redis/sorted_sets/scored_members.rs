//! Reads, returns, stores and removes the members of a sorted set, within the limits of a call.

use std::ops::Range;

use crate::collection::{Collection, CollectionRef, SortedSetMut, SortedSetRef};
use crate::redis::call::{Db, View};
use crate::redis::elements::{charge_element, number};
use crate::types::limits::WORK_LOOKUP_BYTES;
use crate::types::{CollectionType, FlatBuilder, FlatShape, RespValue};

/// A member and its score.
pub(in crate::redis) type Scored<'a> = (&'a [u8], f64);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ScoreOrder {
    Ascending,
    Descending,
}

impl ScoreOrder {
    /// The part of `ranks` that a walk in this order visits if it skips `offset` members and takes `count`.
    pub(super) fn window(self, ranks: Range<usize>, offset: usize, count: usize) -> Range<usize> {
        let offset = offset.min(ranks.len());
        let count = count.min(ranks.len() - offset);
        let start = match self {
            ScoreOrder::Ascending => ranks.start + offset,
            ScoreOrder::Descending => ranks.end - offset - count,
        };
        start..start + count
    }

    pub(super) fn walk(
        self,
        set: SortedSetRef<'_>,
        ranks: Range<usize>,
    ) -> impl Iterator<Item = Scored<'_>> {
        let mut members = set.range(ranks);
        std::iter::from_fn(move || match self {
            ScoreOrder::Ascending => members.next(),
            ScoreOrder::Descending => members.next_back(),
        })
    }
}

/// Turns -0 into 0. Redis does so only in a small sorted set.
pub(super) fn stored_score(score: f64) -> f64 {
    if score == 0.0 { 0.0 } else { score }
}

/// An absent key is an empty sorted set.
pub(in crate::redis) fn sorted_set<'a>(
    view: &'a dyn View,
    key: &[u8],
) -> Result<SortedSetRef<'a>, RespValue> {
    let found = view.collection(key, CollectionType::SortedSet)?;
    Ok(found.and_then(CollectionRef::sorted_set).unwrap_or_default())
}

/// `edit` returns whether it changed anything.
pub(super) fn change(
    db: &mut dyn Db,
    key: &[u8],
    edit: &mut dyn FnMut(&mut SortedSetMut<'_>) -> bool,
) -> Result<(), RespValue> {
    db.update(key, CollectionType::SortedSet, &mut |collection| {
        collection.sorted_set_mut().is_some_and(|mut set| edit(&mut set))
    })
}

pub(super) fn remove_ranks(
    db: &mut dyn Db,
    key: &[u8],
    ranks: Range<usize>,
) -> Result<(), RespValue> {
    if ranks.is_empty() {
        return Ok(());
    }
    let set = sorted_set(db, key)?;
    if ranks.len() == set.len() {
        return db.delete(key);
    }
    // The count comes first: it bounds the walk.
    db.charge_trim(ranks.len() * WORK_LOOKUP_BYTES)?;
    db.charge_trim(set.range(ranks.clone()).map(|(member, _)| member.len()).sum())?;
    change(db, key, &mut |set| set.remove_range(ranks.clone()) > 0)
}

pub(in crate::redis) fn members_reply(
    view: &dyn View,
    members: &mut dyn Iterator<Item = Scored<'_>>,
    with_scores: bool,
) -> Result<RespValue, RespValue> {
    let mut reply = FlatBuilder::new(if with_scores { FlatShape::Pairs } else { FlatShape::Array });
    let scores = usize::from(with_scores);
    for (member, score) in members {
        view.charge_reply(1 + scores, member.len() + scores * size_of::<f64>())?;
        reply.bulk(member);
        if with_scores {
            reply.double(score);
        }
    }
    Ok(reply.finish())
}

/// A new sorted set of distinct members.
pub(in crate::redis) fn build(
    view: &dyn View,
    members: &mut dyn ExactSizeIterator<Item = Scored<'_>>,
) -> Result<Collection, RespValue> {
    view.charge_lookups(members.len(), 0)?;
    let mut scored = Vec::new();
    for (member, score) in members {
        view.charge_lookups(0, member.len())?;
        charge_element(view, CollectionType::SortedSet, member.len() + size_of::<f64>())?;
        scored.push((member, if score.is_nan() { 0.0 } else { stored_score(score) }));
    }
    Ok(Collection::of_scored(scored, view.seed()))
}

/// Replaces `key`, and replies with the number of members.
pub(in crate::redis) fn store_result(
    db: &mut dyn Db,
    key: &[u8],
    result: Collection,
) -> Result<RespValue, RespValue> {
    let count = result.view().len();
    db.store(key, result)?;
    Ok(number(count))
}
