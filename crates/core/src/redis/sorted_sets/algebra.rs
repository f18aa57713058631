//! Union, intersection and difference of sorted sets. A plain set is an operand whose scores are 1.
//!
//! Scores are combined from the smallest operand to the largest, as in Redis: a sum of doubles depends on its order.

use bytes::Bytes;

use super::scored_members::{Scored, build, members_reply, store_result, stored_score};
use crate::collection::{SetIndex, SetRef, SortedSetRef};
use crate::redis::arguments::at_least;
use crate::redis::call::{Db, View, wrong_type};
use crate::redis::elements::{merged, number};
use crate::redis::parse::{is, syntax_error};
use crate::types::double::parse_double;
use crate::types::{Level, RespValue};

/// Scratch memory of a member and its score.
const SCORED_BYTES: usize = 24;
/// Operands that may get an index. No call is charged for their scratch memory.
const INDEXED_OPERANDS_MAX: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Combination {
    Union,
    Intersection,
    Difference,
}

#[derive(Clone, Copy)]
enum ScoreAggregate {
    Sum,
    Min,
    Max,
    /// The sum of the weights.
    Count,
}

impl ScoreAggregate {
    fn parse(arg: &[u8], level: Level) -> Result<Self, RespValue> {
        if is(arg, "count") && level.has_redis_8_options() {
            return Ok(Self::Count);
        }
        let names = [("sum", Self::Sum), ("min", Self::Min), ("max", Self::Max)];
        let found = names.into_iter().find(|(name, _)| is(arg, name));
        found.map(|(_, aggregate)| aggregate).ok_or_else(syntax_error)
    }

    /// `f64::min` and `f64::max` may return either of 0 and -0, so replicas could differ.
    fn apply(self, total: f64, score: f64) -> f64 {
        match self {
            Self::Sum | Self::Count => zero_if_nan(total + score),
            Self::Min if score < total => score,
            Self::Max if score > total => score,
            Self::Min | Self::Max => total,
        }
    }
}

fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

#[derive(Clone, Copy)]
enum OperandMembers<'a> {
    Sorted(SortedSetRef<'a>),
    Plain(SetRef<'a>),
}

struct WeightedOperand<'a> {
    members: OperandMembers<'a>,
    len: usize,
    weight: f64,
    /// False if each score counts as 1.
    has_scores: bool,
    /// Of a plain set that is searched.
    index: Option<Box<SetIndex<'a>>>,
}

impl<'a> WeightedOperand<'a> {
    fn read(view: &'a dyn View, key: &[u8]) -> Result<Self, RespValue> {
        let found = view.any_collection(key)?;
        let members = match found.map(|found| (found.sorted_set(), found.set())) {
            None => OperandMembers::Sorted(SortedSetRef::default()),
            Some((Some(set), _)) => OperandMembers::Sorted(set),
            Some((_, Some(set))) => OperandMembers::Plain(set),
            Some((None, None)) => return Err(wrong_type()),
        };
        Ok(WeightedOperand {
            members,
            len: found.map_or(0, |found| found.len()),
            weight: 1.0,
            has_scores: true,
            index: None,
        })
    }

    /// The members with their weighted scores.
    fn iter(&self) -> Box<dyn Iterator<Item = Scored<'a>> + 'a> {
        let weight = self.weight;
        match self.members {
            OperandMembers::Sorted(set) if !self.has_scores => {
                Box::new(set.iter().map(move |(member, _)| (member, weight)))
            }
            OperandMembers::Sorted(set) => Box::new(
                set.iter().map(move |(member, score)| (member, zero_if_nan(score * weight))),
            ),
            OperandMembers::Plain(set) => Box::new(set.iter().map(move |member| (member, weight))),
        }
    }

    /// The weighted score. It is NaN for 0 times infinity: Redis leaves that to the aggregate.
    fn look_up(&self, view: &dyn View, member: &[u8]) -> Result<Option<f64>, RespValue> {
        view.charge_lookups(1, member.len())?;
        Ok(match (self.members, &self.index) {
            (OperandMembers::Sorted(set), _) => set
                .score(member)
                .map(|score| if self.has_scores { score } else { 1.0 } * self.weight),
            (OperandMembers::Plain(_), Some(index)) => {
                index.contains(member).then_some(self.weight)
            }
            (OperandMembers::Plain(set), None) => set.contains(member).then_some(self.weight),
        })
    }
}

fn operands<'a>(view: &'a dyn View, keys: &[Bytes]) -> Result<Vec<WeightedOperand<'a>>, RespValue> {
    keys.iter().map(|key| WeightedOperand::read(view, key)).collect()
}

/// Prepares the other operands to be searched for each member of the first.
fn index_others(operands: &mut [WeightedOperand<'_>]) {
    let Some((first, others)) = operands.split_first_mut() else { return };
    for other in others.iter_mut().take(INDEXED_OPERANDS_MAX) {
        if let OperandMembers::Plain(set) = other.members {
            other.index = Some(Box::new(set.indexed(first.len)));
        }
    }
}

/// `AGGREGATE COUNT` needs level 5.
pub(super) fn level_of_options(args: &[Bytes]) -> Level {
    if args.iter().any(|arg| is(arg, "count")) { Level::REDIS_8_OPTIONS } else { Level::TWO }
}

/// `ZUNION`, `ZINTER`, `ZDIFF`.
pub(super) fn read(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
    combination: Combination,
) -> Result<RespValue, RespValue> {
    let (members, with_scores) = combine(view, keys, &args[1..], combination, false)?;
    members_reply(view, &mut members.into_iter(), with_scores)
}

pub(super) fn store(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
    combination: Combination,
) -> Result<RespValue, RespValue> {
    let (members, _) = combine(db, &keys[1..], &args[1..], combination, true)?;
    let result = build(db, &mut members.into_iter())?;
    store_result(db, &keys[0], result)
}

/// `ZINTERCARD`.
pub(super) fn count_common(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let operands = operands(view, keys)?;
    let mut limit = 0;
    for option in args[1..].chunks(2) {
        limit = match option {
            [name, value] if is(name, "limit") => {
                at_least(value, 0, "ERR LIMIT can't be negative")?
            }
            _ => return Err(syntax_error()),
        };
    }
    Ok(number(intersection(view, operands, ScoreAggregate::Sum, limit)?.len()))
}

/// The result in the order of a sorted set, and whether `WITHSCORES` was given.
fn combine<'a>(
    view: &'a dyn View,
    keys: &[Bytes],
    mut options: &[Bytes],
    combination: Combination,
    stores: bool,
) -> Result<(Vec<Scored<'a>>, bool), RespValue> {
    let mut operands = operands(view, keys)?;
    let (mut aggregate, mut with_scores) = (ScoreAggregate::Sum, false);
    let combines_scores = combination != Combination::Difference;
    while let [option, rest @ ..] = options {
        if combines_scores && is(option, "weights") && rest.len() >= keys.len() {
            for (operand, weight) in operands.iter_mut().zip(rest) {
                operand.weight = parse_double(weight)
                    .ok_or_else(|| RespValue::error("ERR weight value is not a float"))?;
            }
            options = &rest[keys.len()..];
        } else if combines_scores && is(option, "aggregate") && !rest.is_empty() {
            (aggregate, options) =
                (ScoreAggregate::parse(&rest[0], view.call_level())?, &rest[1..]);
        } else if !stores && is(option, "withscores") {
            (with_scores, options) = (true, rest);
        } else {
            return Err(syntax_error());
        }
    }
    if matches!(aggregate, ScoreAggregate::Count) {
        operands.iter_mut().for_each(|operand| operand.has_scores = false);
    }
    let mut members = match combination {
        Combination::Union => union(view, operands, aggregate),
        Combination::Intersection => intersection(view, operands, aggregate, 0),
        Combination::Difference => difference(view, operands),
    }?;
    members.sort_unstable_by(|(a, a_score), (b, b_score)| {
        stored_score(*a_score).total_cmp(&stored_score(*b_score)).then_with(|| a.cmp(b))
    });
    Ok((members, with_scores))
}

fn smallest_first(operands: &mut [WeightedOperand<'_>]) {
    operands.sort_by_key(|operand| operand.len);
}

fn union<'a>(
    view: &dyn View,
    mut operands: Vec<WeightedOperand<'a>>,
    aggregate: ScoreAggregate,
) -> Result<Vec<Scored<'a>>, RespValue> {
    smallest_first(&mut operands);
    view.charge_lookups(operands.iter().map(|operand| operand.len).sum(), 0)?;
    let all = || operands.iter().flat_map(WeightedOperand::iter);
    view.charge_lookups(0, all().map(|(member, _)| member.len()).sum())?;
    merged(view, all().map(Ok), SCORED_BYTES, |members| {
        // A stable sort keeps each member's scores in the order of the operands.
        members.sort_by_key(|(member, _)| *member);
        members.dedup_by(|(member, score), (kept, total)| {
            let is_same = member == kept;
            if is_same {
                *total = aggregate.apply(*total, *score);
            }
            is_same
        });
    })
}

/// Stops after `limit` members, unless it is 0.
fn intersection<'a>(
    view: &dyn View,
    mut operands: Vec<WeightedOperand<'a>>,
    aggregate: ScoreAggregate,
    limit: usize,
) -> Result<Vec<Scored<'a>>, RespValue> {
    smallest_first(&mut operands);
    index_others(&mut operands);
    let (smallest, others) = operands.split_first().ok_or_else(syntax_error)?;
    let mut members = Vec::new();
    'members: for (member, mut total) in smallest.iter() {
        for other in others {
            let Some(score) = other.look_up(view, member)? else { continue 'members };
            total = aggregate.apply(total, score);
        }
        view.charge_lookups(1, member.len())?;
        view.charge_scratch(SCORED_BYTES)?;
        members.push((member, total));
        if members.len() == limit {
            break;
        }
    }
    Ok(members)
}

fn difference<'a>(
    view: &dyn View,
    mut operands: Vec<WeightedOperand<'a>>,
) -> Result<Vec<Scored<'a>>, RespValue> {
    index_others(&mut operands);
    let (first, others) = operands.split_first().ok_or_else(syntax_error)?;
    let mut members = Vec::new();
    'members: for (member, score) in first.iter() {
        for other in others {
            if other.look_up(view, member)?.is_some() {
                continue 'members;
            }
        }
        view.charge_lookups(1, member.len())?;
        view.charge_scratch(SCORED_BYTES)?;
        members.push((member, score));
    }
    Ok(members)
}
