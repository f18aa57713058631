//! Commands on a range of a sorted set. Every range becomes a range of ranks, so an offset or a count needs no walk.

use std::ops::{Bound, Range};

use bytes::Bytes;

use super::scored_members::{
    ScoreOrder, build, members_reply, remove_ranks, sorted_set, store_result,
};
use crate::collection::SortedSetRef;
use crate::redis::arguments::rank_range;
use crate::redis::call::{Db, View};
use crate::redis::elements::number;
use crate::redis::parse::{c_string, is, parse_i64, syntax_error};
use crate::types::RespValue;
use crate::types::double::parse_double_lenient;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RangeBy {
    Rank,
    Score,
    Lex,
}

#[derive(Clone, Copy)]
enum MemberRange<'a> {
    Ranks(i64, i64),
    Scores(Bound<f64>, Bound<f64>),
    Lex(Bound<&'a [u8]>, Bound<&'a [u8]>),
    /// From `+`, or up to `-`.
    Empty,
}

impl<'a> MemberRange<'a> {
    fn parse(by: RangeBy, min: &'a [u8], max: &'a [u8]) -> Result<Self, RespValue> {
        Ok(match by {
            RangeBy::Rank => MemberRange::Ranks(parse_i64(min)?, parse_i64(max)?),
            RangeBy::Score => MemberRange::Scores(score_bound(min)?, score_bound(max)?),
            RangeBy::Lex => {
                let range = MemberRange::Lex(lex_bound(min)?, lex_bound(max)?);
                if is(min, "+") || is(max, "-") { MemberRange::Empty } else { range }
            }
        })
    }

    fn ranks(self, set: SortedSetRef<'_>) -> Range<usize> {
        match self {
            MemberRange::Ranks(start, stop) => rank_range(start, stop, set.len()),
            MemberRange::Scores(min, max) => set.ranks_by_score(min, max),
            MemberRange::Lex(min, max) => set.ranks_by_lex(min, max),
            MemberRange::Empty => 0..0,
        }
    }
}

fn score_bound(arg: &[u8]) -> Result<Bound<f64>, RespValue> {
    let bound = match c_string(arg) {
        [b'(', score @ ..] => parse_double_lenient(score).map(Bound::Excluded),
        score => parse_double_lenient(score).map(Bound::Included),
    };
    bound.ok_or_else(|| RespValue::error("ERR min or max is not a float"))
}

fn lex_bound(arg: &[u8]) -> Result<Bound<&[u8]>, RespValue> {
    match arg {
        [b'(', member @ ..] => Ok(Bound::Excluded(member)),
        [b'[', member @ ..] => Ok(Bound::Included(member)),
        _ if is(arg, "-") || is(arg, "+") => Ok(Bound::Unbounded),
        _ => Err(RespValue::error("ERR min or max not valid string range item")),
    }
}

/// The arguments of `ZRANGE` and its older forms.
struct RangeQuery<'a> {
    range: MemberRange<'a>,
    order: ScoreOrder,
    offset: usize,
    count: usize,
    with_scores: bool,
}

impl<'a> RangeQuery<'a> {
    /// `fixed` is what the command's name says; without it, options say it.
    fn parse(
        args: &'a [Bytes],
        fixed: Option<(RangeBy, ScoreOrder)>,
        stores: bool,
    ) -> Result<Self, RespValue> {
        let (mut by, mut order) = fixed.unzip();
        let (mut offset, mut count, mut with_scores) = (0, -1, false);
        let mut options = &args[2..];
        while let [option, rest @ ..] = options {
            options = rest;
            match rest {
                [first, second, rest @ ..] if is(option, "limit") => {
                    (offset, count, options) = (parse_i64(first)?, parse_i64(second)?, rest);
                }
                _ if !stores && is(option, "withscores") => with_scores = true,
                _ if order.is_none() && is(option, "rev") => order = Some(ScoreOrder::Descending),
                _ if by.is_none() && is(option, "byscore") => by = Some(RangeBy::Score),
                _ if by.is_none() && is(option, "bylex") => by = Some(RangeBy::Lex),
                _ => return Err(syntax_error()),
            }
        }
        let (by, order) = (by.unwrap_or(RangeBy::Rank), order.unwrap_or(ScoreOrder::Ascending));
        if by == RangeBy::Rank && count != -1 {
            return Err(RespValue::error(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if by == RangeBy::Lex && with_scores {
            return Err(RespValue::error(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
            ));
        }
        let max_first = by != RangeBy::Rank && order == ScoreOrder::Descending;
        let (min, max) = if max_first { (&args[1], &args[0]) } else { (&args[0], &args[1]) };
        // A negative offset skips all members, and a negative count takes all.
        let [offset, count] = [offset, count].map(|n| usize::try_from(n).unwrap_or(usize::MAX));
        Ok(RangeQuery {
            range: MemberRange::parse(by, min, max)?,
            order,
            offset,
            count,
            with_scores,
        })
    }

    fn ranks(&self, set: SortedSetRef<'_>) -> Range<usize> {
        let ranks = self.range.ranks(set);
        match self.range {
            MemberRange::Ranks(..) => self.order.window(0..set.len(), ranks.start, ranks.len()),
            _ => self.order.window(ranks, self.offset, self.count),
        }
    }
}

pub(super) fn read(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
    fixed: Option<(RangeBy, ScoreOrder)>,
) -> Result<RespValue, RespValue> {
    let query = RangeQuery::parse(args, fixed, false)?;
    let set = sorted_set(view, &keys[0])?;
    members_reply(view, &mut query.order.walk(set, query.ranks(set)), query.with_scores)
}

pub(super) fn store(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let query = RangeQuery::parse(args, None, true)?;
    let source = sorted_set(db, &keys[1])?;
    let result = build(db, &mut source.range(query.ranks(source)))?;
    store_result(db, &keys[0], result)
}

pub(super) fn count(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
    by: RangeBy,
) -> Result<RespValue, RespValue> {
    let ranks = MemberRange::parse(by, &args[0], &args[1])?.ranks(sorted_set(view, &keys[0])?);
    Ok(number(ranks.len()))
}

pub(super) fn remove(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
    by: RangeBy,
) -> Result<RespValue, RespValue> {
    let ranks = MemberRange::parse(by, &args[0], &args[1])?.ranks(sorted_set(db, &keys[0])?);
    remove_ranks(db, &keys[0], ranks.clone())?;
    Ok(number(ranks.len()))
}
