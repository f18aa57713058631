//! Finds the members in an area, and returns or stores them.

use std::ops::Bound::{Excluded, Included};

use bytes::Bytes;
use smallvec::SmallVec;

use super::area::SearchArea;
use super::location::{GeoPoint, distance_text};
use super::query::{self, DistanceOrder, GeoOptions, SearchSyntax};
use crate::collection::SortedSetRef;
use crate::redis::call::{Db, View};
use crate::redis::parse::syntax_error;
use crate::redis::sorted_sets::scored_members::{build, members_reply, sorted_set, store_result};
use crate::types::RespValue;

/// A set with at most this many members is scanned whole, which is faster than a search for each range.
const SCANNED_MEMBERS_MAX: usize = 128;
/// Scratch memory of a `GeoMatch`.
const MATCH_BYTES: usize = 40;

struct GeoMatch<'a> {
    member: &'a [u8],
    score: f64,
    distance_m: f64,
    /// Orders equal distances, so that the result does not depend on the sorting algorithm (INV-3).
    sequence: usize,
}

/// The first `limit` members inside, in the order of the set.
fn members_inside<'a>(
    view: &dyn View,
    set: SortedSetRef<'a>,
    area: &SearchArea,
    limit: usize,
) -> Result<Vec<GeoMatch<'a>>, RespValue> {
    let (bounds, mut ranges) = (area.bounding_box(), SmallVec::<_, 9>::new());
    if set.len() <= SCANNED_MEMBERS_MAX {
        ranges.push(0..set.len());
    } else {
        for scores in bounds.cover() {
            ranges.push(
                set.ranks_by_score(Included(scores.start as f64), Excluded(scores.end as f64)),
            );
        }
    }
    view.charge_lookups(ranges.len(), 0)?;
    let mut matches = Vec::new();
    for ranks in ranges.into_iter().filter(|ranks| !ranks.is_empty()) {
        for (member, score) in set.range(ranks) {
            let is_near = bounds.contains(score);
            view.charge_scan(1, if is_near { area.work_bytes() } else { 0 })?;
            if is_near && let Some(distance_m) = area.distance_inside_m(GeoPoint::of_score(score)) {
                view.charge_scratch(MATCH_BYTES)?;
                matches.push(GeoMatch { member, score, distance_m, sequence: matches.len() });
                if matches.len() == limit {
                    return Ok(matches);
                }
            }
        }
    }
    Ok(matches)
}

fn find<'a>(
    view: &'a dyn View,
    key: &[u8],
    args: &[Bytes],
    syntax: SearchSyntax,
    stores: bool,
) -> Result<(Vec<GeoMatch<'a>>, GeoOptions), RespValue> {
    let set = sorted_set(view, key)?;
    let (area, options) = query::parse(set, args, syntax, stores)?;
    let count = options.count.unwrap_or(usize::MAX);
    let mut matches =
        members_inside(view, set, &area, if options.any { count } else { usize::MAX })?;
    if let Some(order) = options.order {
        // The bits of a distance have its order, because it is not negative.
        let flipped = if order == DistanceOrder::NearestFirst { 0 } else { u64::MAX };
        let key = |found: &GeoMatch<'_>| (found.distance_m.to_bits() ^ flipped, found.sequence);
        if count < matches.len() {
            matches.select_nth_unstable_by_key(count, key);
            matches.truncate(count);
        }
        view.charge_lookups(matches.len(), 0)?;
        matches.sort_unstable_by_key(key);
    }
    Ok((matches, options))
}

pub(super) fn read(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
    syntax: SearchSyntax,
) -> Result<RespValue, RespValue> {
    let (matches, options) = find(view, &keys[0], args, syntax, false)?;
    if !options.has_details() {
        return members_reply(
            view,
            &mut matches.iter().map(|found| (found.member, found.score)),
            false,
        );
    }
    let details = matches.iter().map(|found| with_details(view, found, &options));
    details.collect::<Result<_, _>>().map(RespValue::Array)
}

fn with_details(
    view: &dyn View,
    found: &GeoMatch<'_>,
    options: &GeoOptions,
) -> Result<RespValue, RespValue> {
    let numbers = usize::from(options.with_hash) + 2 * usize::from(options.with_point);
    view.charge_reply(1 + numbers, numbers * size_of::<f64>())?;
    view.charge_scratch((1 + numbers) * MATCH_BYTES)?;
    let mut fields = Vec::with_capacity(4);
    fields.push(view.bulk(found.member)?);
    if options.with_distance {
        fields.push(view.bulk(distance_text(found.distance_m / options.unit_m).as_bytes())?);
    }
    fields.extend(options.with_hash.then_some(RespValue::Integer(found.score as i64)));
    fields.extend(options.with_point.then(|| GeoPoint::of_score(found.score).reply()));
    Ok(RespValue::Array(fields))
}

/// A `GEORADIUS` without a destination does not come here: it is planned as `GEORADIUS_RO`.
pub(super) fn store(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
    syntax: SearchSyntax,
) -> Result<RespValue, RespValue> {
    let [destination, source] = keys else { return Err(syntax_error()) };
    let (matches, options) = find(db, source, args, syntax, true)?;
    let mut members = matches.iter().map(|found| match options.stores_distance {
        true => (found.member, found.distance_m / options.unit_m),
        false => (found.member, found.score),
    });
    let result = build(db, &mut members)?;
    store_result(db, destination, result)
}
