//! Sorted sets: the rows, and the commands on single members and on both ends.

mod algebra;
mod ranges;
pub(super) mod scored_members;

use bytes::Bytes;

use self::algebra::Combination::{Difference, Intersection, Union};
use self::ranges::RangeBy;
use self::scored_members::ScoreOrder::{self, Ascending, Descending};
use self::scored_members::{change, members_reply, remove_ranks, sorted_set, stored_score};
use super::arguments::{self, ScanOptions};
use super::blocking_command::BlockingCommand;
use super::call::{Db, View};
use super::cause::{Cause, causes};
use super::elements::{is_scanned, number};
use super::parse::{is, syntax_error, wrong_arity};
use super::picks;
use super::pops::IfAbandoned::{PutBack, PutBackByKey};
use super::row::access::{DELETE, LENGTH, OVERWRITE, POP, READ, READ_UPDATE, UPDATE};
use super::row::{ChangeProof, Row};
use crate::collection::{CollectionRef, SortedSetRef};
use crate::types::CallEffect::{Adds, Pops, Removes, Stores};
use crate::types::commands::PopSource;
use crate::types::database::client_key;
use crate::types::double::{DoubleText, PLAIN_INTEGER_MAX, parse_double};
use crate::types::waiting::Awaited;
use crate::types::{FlatBuilder, FlatShape, Level, RespValue};

const GROUP: &str = "sorted-set";

causes! {
    ZADD = 40, [("zadd", b'z')], Del;
    ZINCR = 41, [("zincr", b'z')], Del;
    ZINTERSTORE = 42, [("zinterstore", b'z')], Del;
    ZUNIONSTORE = 43, [("zunionstore", b'z')], Del;
    ZDIFFSTORE = 44, [("zdiffstore", b'z')], Del;
    ZRANGESTORE = 45, [("zrangestore", b'z')], Del;
    ZREM = 46, [("zrem", b'z')], Both;
    ZPOPMIN = 47, [("zpopmin", b'z')], Both;
    ZPOPMAX = 48, [("zpopmax", b'z')], Both;
    ZREMRANGEBYLEX = 49, [("zremrangebylex", b'z')], Both;
    ZREMRANGEBYRANK = 50, [("zremrangebyrank", b'z')], Both;
    ZREMRANGEBYSCORE = 51, [("zremrangebyscore", b'z')], Both;
}

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::write("bzmpop", -5, 400, Level::TWO, pop_many_blocking)
        .flags(&["write", "blocking", "movablekeys"])
        .counted_keys(2, 1, &[POP]).keys_error(arguments::multi_pop_keys_error)
        .about(GROUP, "Pop members from the first sorted set that has any, or wait for one")
        .effect(Pops).if_abandoned(PutBackByKey(|_| PopSource::SortedSet))
        .blocking(|call| BlockingCommand::of_multi_pop(call, Awaited::SortedSet, ["min", "max"]))
        .note("Can [wait](../guide/job-queues.md#blocking-commands) on keys of several shards."),
    Row::write("bzpopmax", -3, 401, Level::TWO, |db, keys, args| pop_blocking(db, keys, args, Descending))
        .flags(&["write", "blocking", "fast"]).keys(1, -2, 1, &[POP])
        .about(GROUP, "Pop the member with the highest score, or wait for one")
        .effect(Pops).if_abandoned(PutBackByKey(|_| PopSource::SortedSet))
        .blocking(|call| BlockingCommand::of_pop(call, Awaited::SortedSet))
        .note("Can [wait](../guide/job-queues.md#blocking-commands) on keys of several shards."),
    Row::write("bzpopmin", -3, 402, Level::TWO, |db, keys, args| pop_blocking(db, keys, args, Ascending))
        .flags(&["write", "blocking", "fast"]).keys(1, -2, 1, &[POP])
        .about(GROUP, "Pop the member with the lowest score, or wait for one")
        .effect(Pops).if_abandoned(PutBackByKey(|_| PopSource::SortedSet))
        .blocking(|call| BlockingCommand::of_pop(call, Awaited::SortedSet))
        .note("Can [wait](../guide/job-queues.md#blocking-commands) on keys of several shards."),
    Row::write("zadd", -4, 403, Level::TWO, |db, keys, args| add(db, keys, args, false))
        .flags(&["write", "denyoom", "fast"]).key(&[UPDATE])
        .about(GROUP, "Add members, or change their scores").bounded(Level::FOUR)
        .effect(Adds).cause(Cause::ZADD).proof(ChangeProof::Positive)
        .note("A score of -0 is stored as 0. Redis does so only in a small sorted set. Replies have the fewest digits \
            that give the same score, as from Redis 7.2 on, and also in the `ZSCAN` of a large set. For a few scores, such as \
            1e23, Redis prints other digits of the same number."),
    Row::read("zcard", 2, 404, Level::TWO, cardinality)
        .flags(&["readonly", "fast"]).key(&[LENGTH])
        .about(GROUP, "Count the members").bounded(Level::FOUR),
    Row::read("zcount", 4, 405, Level::TWO, |view, keys, args| ranges::count(view, keys, args, RangeBy::Score))
        .flags(&["readonly", "fast"]).key(&[READ])
        .about(GROUP, "Count the members in a range of scores"),
    Row::read("zdiff", -3, 406, Level::TWO, |view, keys, args| algebra::read(view, keys, args, Difference))
        .flags(&["readonly", "movablekeys"])
        .counted_keys(1, 1, &[READ]).keys_error(arguments::input_keys_error)
        .about(GROUP, "Get the members that only the first sorted set has"),
    Row::write("zdiffstore", -4, 407, Level::TWO, |db, keys, args| algebra::store(db, keys, args, Difference))
        .flags(&["write", "denyoom", "movablekeys"])
        .destination_and_counted_keys(&[OVERWRITE, READ]).keys_error(arguments::input_keys_error)
        .about(GROUP, "Store the members that only the first sorted set has")
        .effect(Stores).cause(Cause::ZDIFFSTORE),
    Row::write("zincrby", 4, 408, Level::TWO, |db, keys, args| add(db, keys, args, true))
        .flags(&["write", "denyoom", "fast"]).key(&[READ_UPDATE])
        .about(GROUP, "Add to the score of a member").bounded(Level::FOUR)
        .effect(Adds).note("As `ZADD`."),
    Row::read("zinter", -3, 409, Level::TWO, |view, keys, args| algebra::read(view, keys, args, Intersection))
        .flags(&["readonly", "movablekeys"])
        .counted_keys(1, 1, &[READ]).keys_error(arguments::input_keys_error)
        .about(GROUP, "Get the intersection of sorted sets").level_of_options(algebra::level_of_options),
    Row::read("zintercard", -3, 410, Level::TWO, algebra::count_common)
        .flags(&["readonly", "movablekeys"])
        .counted_keys(1, 1, &[READ]).keys_error(arguments::input_keys_error)
        .about(GROUP, "Count the members of an intersection"),
    Row::write("zinterstore", -4, 411, Level::TWO, |db, keys, args| algebra::store(db, keys, args, Intersection))
        .flags(&["write", "denyoom", "movablekeys"])
        .destination_and_counted_keys(&[OVERWRITE, READ]).keys_error(arguments::input_keys_error)
        .about(GROUP, "Store the intersection of sorted sets").level_of_options(algebra::level_of_options)
        .effect(Stores).cause(Cause::ZINTERSTORE),
    Row::read("zlexcount", 4, 412, Level::TWO, |view, keys, args| ranges::count(view, keys, args, RangeBy::Lex))
        .flags(&["readonly", "fast"]).key(&[READ])
        .about(GROUP, "Count the members in a lexicographical range").note("As `ZRANGEBYLEX`."),
    Row::write("zmpop", -4, 413, Level::TWO, pop_many)
        .flags(&["write", "movablekeys"])
        .counted_keys(1, 1, &[POP]).keys_error(arguments::multi_pop_keys_error)
        .about(GROUP, "Pop members from the first sorted set that has any")
        .effect(Pops).if_abandoned(PutBackByKey(|_| PopSource::SortedSet)),
    Row::read("zmscore", -3, 414, Level::TWO, scores)
        .flags(&["readonly", "fast"]).key(&[READ])
        .about(GROUP, "Get the scores of several members"),
    Row::write("zpopmax", -2, 415, Level::TWO, |db, keys, args| pop(db, keys, args, Descending))
        .flags(&["write", "fast"]).key(&[POP])
        .about(GROUP, "Pop the members with the highest scores")
        .effect(Pops).cause(Cause::ZPOPMAX).if_abandoned(PutBack(PopSource::SortedSet)),
    Row::write("zpopmin", -2, 416, Level::TWO, |db, keys, args| pop(db, keys, args, Ascending))
        .flags(&["write", "fast"]).key(&[POP])
        .about(GROUP, "Pop the members with the lowest scores")
        .effect(Pops).cause(Cause::ZPOPMIN).if_abandoned(PutBack(PopSource::SortedSet)),
    Row::read("zrandmember", -2, 417, Level::TWO, random_members)
        .flags(&["readonly"]).key(&[READ])
        .about(GROUP, "Get random members").note("Picks as `SRANDMEMBER` does."),
    Row::read("zrange", -4, 418, Level::TWO, |view, keys, args| ranges::read(view, keys, args, None))
        .flags(&["readonly"]).key(&[READ])
        .about(GROUP, "Get a range of members")
        .note("With `BYLEX`, as `ZRANGEBYLEX`."),
    Row::read("zrangebylex", -4, 419, Level::TWO,
        |view, keys, args| ranges::read(view, keys, args, Some((RangeBy::Lex, Ascending))))
        .flags(&["readonly"]).key(&[READ])
        .about(GROUP, "Get the members in a lexicographical range")
        .note("With unequal scores the result is unspecified, as in Redis, and can differ from that of Redis."),
    Row::read("zrangebyscore", -4, 420, Level::TWO,
        |view, keys, args| ranges::read(view, keys, args, Some((RangeBy::Score, Ascending))))
        .flags(&["readonly"]).key(&[READ])
        .about(GROUP, "Get the members in a range of scores"),
    Row::write("zrangestore", -5, 421, Level::TWO, ranges::store)
        .flags(&["write", "denyoom"]).keys(1, 2, 1, &[OVERWRITE, READ])
        .about(GROUP, "Store a range of members")
        .effect(Stores).cause(Cause::ZRANGESTORE),
    Row::read("zrank", -3, 422, Level::TWO, |view, keys, args| rank(view, keys, args, Ascending))
        .flags(&["readonly", "fast"]).key(&[READ])
        .about(GROUP, "Get the rank of a member, from the lowest score")
        .level_of_options(rank_level),
    Row::write("zrem", -3, 423, Level::TWO, remove)
        .flags(&["write", "fast"]).key(&[DELETE])
        .about(GROUP, "Remove members").bounded(Level::FOUR)
        .effect(Removes).cause(Cause::ZREM).proof(ChangeProof::Positive),
    Row::write("zremrangebylex", 4, 424, Level::TWO, |db, keys, args| ranges::remove(db, keys, args, RangeBy::Lex))
        .flags(&["write"]).key(&[DELETE])
        .about(GROUP, "Remove the members in a lexicographical range")
        .effect(Removes).cause(Cause::ZREMRANGEBYLEX).note("As `ZRANGEBYLEX`."),
    Row::write("zremrangebyrank", 4, 425, Level::TWO, |db, keys, args| ranges::remove(db, keys, args, RangeBy::Rank))
        .flags(&["write"]).key(&[DELETE])
        .about(GROUP, "Remove the members in a range of ranks")
        .effect(Removes).cause(Cause::ZREMRANGEBYRANK),
    Row::write("zremrangebyscore", 4, 426, Level::TWO, |db, keys, args| ranges::remove(db, keys, args, RangeBy::Score))
        .flags(&["write"]).key(&[DELETE])
        .about(GROUP, "Remove the members in a range of scores")
        .effect(Removes).cause(Cause::ZREMRANGEBYSCORE),
    Row::read("zrevrange", -4, 427, Level::TWO,
        |view, keys, args| ranges::read(view, keys, args, Some((RangeBy::Rank, Descending))))
        .flags(&["readonly"]).key(&[READ])
        .about(GROUP, "Get the members in a range of ranks, highest first"),
    Row::read("zrevrangebylex", -4, 428, Level::TWO,
        |view, keys, args| ranges::read(view, keys, args, Some((RangeBy::Lex, Descending))))
        .flags(&["readonly"]).key(&[READ])
        .about(GROUP, "Get the members in a lexicographical range, highest first").note("As `ZRANGEBYLEX`."),
    Row::read("zrevrangebyscore", -4, 429, Level::TWO,
        |view, keys, args| ranges::read(view, keys, args, Some((RangeBy::Score, Descending))))
        .flags(&["readonly"]).key(&[READ])
        .about(GROUP, "Get the members in a range of scores, highest first"),
    Row::read("zrevrank", -3, 430, Level::TWO, |view, keys, args| rank(view, keys, args, Descending))
        .flags(&["readonly", "fast"]).key(&[READ])
        .about(GROUP, "Get the rank of a member, from the highest score")
        .level_of_options(rank_level),
    Row::read("zscan", -3, 431, Level::TWO, scan)
        .flags(&["readonly"]).key(&[READ])
        .about(GROUP, "Iterate over members and their scores").level_of_options(|args| ScanOptions::level(args, "noscores"))
        .note("As `HSCAN`, with `NOSCORES`. A whole score from 10^17 to 2^62 has an exponent only in a large sorted set. Redis has \
            other thresholds."),
    Row::read("zscore", 3, 432, Level::TWO, score)
        .flags(&["readonly", "fast"]).key(&[READ])
        .about(GROUP, "Get the score of a member").bounded(Level::FOUR),
    Row::read("zunion", -3, 433, Level::TWO, |view, keys, args| algebra::read(view, keys, args, Union))
        .flags(&["readonly", "movablekeys"])
        .counted_keys(1, 1, &[READ]).keys_error(arguments::input_keys_error)
        .about(GROUP, "Get the union of sorted sets").level_of_options(algebra::level_of_options),
    Row::write("zunionstore", -4, 434, Level::TWO, |db, keys, args| algebra::store(db, keys, args, Union))
        .flags(&["write", "denyoom", "movablekeys"])
        .destination_and_counted_keys(&[OVERWRITE, READ]).keys_error(arguments::input_keys_error)
        .about(GROUP, "Store the union of sorted sets").level_of_options(algebra::level_of_options)
        .effect(Stores).cause(Cause::ZUNIONSTORE),
];

/// The options of `ZADD`.
#[derive(Clone, Copy, Default)]
pub(super) struct AddFlags {
    pub nx: bool,
    pub xx: bool,
    gt: bool,
    lt: bool,
    pub ch: bool,
    incr: bool,
}

impl AddFlags {
    /// Also returns the pairs of score and member; there is at least one.
    fn parse(mut args: &[Bytes], incr: bool) -> Result<(Self, &[[Bytes; 2]]), RespValue> {
        let mut flags = AddFlags { incr, ..AddFlags::default() };
        while let [option, rest @ ..] = args {
            match option {
                _ if is(option, "nx") => flags.nx = true,
                _ if is(option, "xx") => flags.xx = true,
                _ if is(option, "gt") => flags.gt = true,
                _ if is(option, "lt") => flags.lt = true,
                _ if is(option, "ch") => flags.ch = true,
                _ if is(option, "incr") => flags.incr = true,
                _ => break,
            }
            args = rest;
        }
        let (pairs @ [_, ..], []) = args.as_chunks() else { return Err(syntax_error()) };
        Err(RespValue::error(if flags.nx && flags.xx {
            "ERR XX and NX options at the same time are not compatible"
        } else if u8::from(flags.nx) + u8::from(flags.gt) + u8::from(flags.lt) > 1 {
            "ERR GT, LT, and/or NX options at the same time are not compatible"
        } else if flags.incr && pairs.len() > 1 {
            "ERR INCR option supports a single increment-element pair"
        } else {
            return Ok((flags, pairs));
        }))
    }

    fn has_condition(self) -> bool {
        self.nx || self.xx || self.gt || self.lt
    }

    /// `GT` and `LT` let a NaN pass, so that the caller reports it.
    fn allows(self, old: Option<f64>, new: f64) -> bool {
        old.map_or(!self.xx, |old| !(self.nx || (self.gt && new <= old) || (self.lt && new >= old)))
    }
}

/// `ZADD`, and `ZINCRBY` if `incr` is set.
fn add(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
    incr: bool,
) -> Result<RespValue, RespValue> {
    let key = &keys[0];
    let (flags, pairs) = AddFlags::parse(args, incr)?;
    let members = pairs.iter().map(|[score, member]| Some((&member[..], parse_double(score)?)));
    let members: smallvec::SmallVec<_, 4> = members
        .collect::<Option<_>>()
        .ok_or_else(|| RespValue::error("ERR value is not a valid float"))?;
    add_members(db, key, &members, flags)
}

/// `ZADD` and `GEOADD` after parsing. There is at least one member.
#[inline]
pub(super) fn add_members(
    db: &mut dyn Db,
    key: &[u8],
    members: &[(&[u8], f64)],
    flags: AddFlags,
) -> Result<RespValue, RespValue> {
    if !flags.xx {
        check_room(db, key, members)?;
    }
    if flags.incr {
        return increment(db, key, members[0], flags);
    }
    let (mut added, mut changed) = (0, 0);
    change(db, key, &mut |set| {
        for &(member, score) in members {
            if !flags.has_condition() || flags.allows(set.view().score(member), score) {
                let old = set.insert(member, stored_score(score));
                added += usize::from(old.is_none());
                changed += usize::from(old != Some(score));
            }
        }
        changed > 0
    })?;
    Ok(number(if flags.ch { changed } else { added }))
}

/// A full sorted set still takes new scores for the members that it has.
fn check_room(db: &dyn Db, key: &[u8], members: &[(&[u8], f64)]) -> Result<(), RespValue> {
    let bytes = members.iter().map(|(member, _)| member.len()).sum();
    db.check_growth(key, members.len(), bytes).or_else(|full| {
        let set = sorted_set(db, key)?;
        members.iter().all(|(member, _)| set.score(member).is_some()).then_some(()).ok_or(full)
    })
}

fn increment(
    db: &mut dyn Db,
    key: &[u8],
    (member, delta): (&[u8], f64),
    flags: AddFlags,
) -> Result<RespValue, RespValue> {
    let old = sorted_set(db, key)?.score(member);
    let new = old.map_or(delta, |old| old + delta);
    if !flags.allows(old, new) {
        return Ok(RespValue::Null);
    }
    if new.is_nan() {
        return Err(RespValue::error("ERR resulting score is not a number (NaN)"));
    }
    db.set_cause(Cause::ZINCR);
    change(db, key, &mut |set| set.insert(member, stored_score(new)) != Some(new))?;
    Ok(RespValue::Double(new))
}

fn remove(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let mut removed = 0;
    change(db, &keys[0], &mut |set| {
        removed = args.iter().filter(|member| set.remove(member)).count();
        removed > 0
    })?;
    Ok(number(removed))
}

fn cardinality(view: &dyn View, keys: &[Bytes], _: &[Bytes]) -> Result<RespValue, RespValue> {
    Ok(number(sorted_set(view, &keys[0])?.len()))
}

fn score(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    Ok(sorted_set(view, &keys[0])?.score(&args[0]).map_or(RespValue::Null, RespValue::Double))
}

fn scores(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let set = sorted_set(view, &keys[0])?;
    view.charge_reply(args.len(), args.len() * size_of::<f64>())?;
    let mut reply = FlatBuilder::new(FlatShape::Array);
    for member in args {
        match set.score(member) {
            Some(score) => reply.double(score),
            None => reply.null(),
        }
    }
    Ok(reply.finish())
}

fn rank_level(args: &[Bytes]) -> Level {
    if args.len() > 1 { Level::THREE } else { Level::TWO }
}

fn rank(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
    order: ScoreOrder,
) -> Result<RespValue, RespValue> {
    let with_score = match &args[1..] {
        [] => false,
        [option] if view.call_level().has_newer_read_options() => {
            is(option, "withscore").then_some(true).ok_or_else(syntax_error)?
        }
        _ => {
            return Err(wrong_arity(match order {
                Ascending => "zrank",
                Descending => "zrevrank",
            }));
        }
    };
    let set = sorted_set(view, &keys[0])?;
    let rank = set.rank(&args[0]).map(|rank| order.window(0..set.len(), rank, 1).start);
    if !with_score {
        return Ok(rank.map_or(RespValue::Null, number));
    }
    Ok(rank.zip(set.score(&args[0])).map_or(RespValue::NullArray, |(rank, score)| {
        RespValue::Array(vec![number(rank), RespValue::Double(score)])
    }))
}

fn random_members(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    if args.is_empty() {
        let set = sorted_set(view, &keys[0])?;
        let picked = set.at(view.random_below(set.len()));
        return picked.map_or(Ok(RespValue::Null), |(member, _)| view.bulk(member));
    }
    let (count, with_scores) = picks::parse(args, "withscores")?;
    let set = sorted_set(view, &keys[0])?;
    if set.is_empty() || count >= set.len() as i64 {
        return members_reply(view, &mut set.iter().rev(), with_scores);
    }
    picks::charge(view, set.len(), count)?;
    let ranks = picks::ranks(picks::seed(view), set.len(), count);
    view.charge_lookups(ranks.len(), 0)?;
    let member_at = set.by_rank(ranks.len());
    members_reply(view, &mut ranks.filter_map(member_at), with_scores)
}

fn scan(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let cursor = arguments::cursor(&args[0])?;
    let set = sorted_set(view, &keys[0])?;
    if set.is_empty() {
        return Ok(arguments::scan_reply(0, Vec::new()));
    }
    let (options, with_scores) = ScanOptions::of_pairs(&args[1..], "noscores", view.call_level())?;
    let mut sizes =
        set.scan(cursor, options.count).1.map(|(member, _)| member.len() + SCANNED_SCORE_BYTES);
    let (next, members) = set.scan(cursor, options.count_within_budget(&mut sizes));
    let mut items = Vec::new();
    for (member, score) in members {
        if is_scanned(view, &options, member)? {
            items.push(view.bulk(member)?);
            if with_scores {
                items.push(view.bulk(scanned_score(view.shard_level(), set, score).as_bytes())?);
            }
        }
    }
    Ok(arguments::scan_reply(next, items))
}

/// Charged for a score when `ZSCAN` chooses the size of its page. A rule of level 2.
const SCANNED_SCORE_BYTES: usize = 24;

/// `ZSCAN` returns scores as strings, so a logged reply has their text. Below level 6 it is that of Redis 7.0.
fn scanned_score(level: Level, set: SortedSetRef<'_>, score: f64) -> DoubleText {
    let is_small = matches!(set.collection(), CollectionRef::Small(_));
    if level.has_shortest_scores() || is_small && (1e17..=PLAIN_INTEGER_MAX).contains(&score.abs())
    {
        return DoubleText::new(score);
    }
    DoubleText::with_17_digits(score)
}

/// `ZPOPMIN`, `ZPOPMAX`.
fn pop(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
    order: ScoreOrder,
) -> Result<RespValue, RespValue> {
    let count = match args {
        [] => None,
        [count] => Some(arguments::pop_count(count)?),
        _ => return Err(syntax_error()),
    };
    let Some(count) = count else {
        let popped = take(db, &keys[0], order, 1)?;
        return Ok(RespValue::Array(popped.into_flattened()));
    };
    let set = sorted_set(db, &keys[0])?;
    let ranks = order.window(0..set.len(), 0, count);
    let reply = members_reply(db, &mut order.walk(set, ranks.clone()), true)?;
    remove_ranks(db, &keys[0], ranks)?;
    Ok(reply)
}

/// `BZPOPMIN` and `BZPOPMAX`, without the wait.
fn pop_blocking(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
    order: ScoreOrder,
) -> Result<RespValue, RespValue> {
    arguments::timeout_seconds(&args[0])?;
    let Some(key) = first_with_members(db, keys)? else { return Ok(RespValue::NullArray) };
    let name = db.bulk(client_key(key))?;
    let popped = take(db, key, order, 1)?.into_flattened();
    Ok(RespValue::Array(std::iter::once(name).chain(popped).collect()))
}

/// `ZMPOP`.
fn pop_many(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    pop_from_first(db, keys, arguments::multi_pop(&args[1..], ["min", "max"])?)
}

/// `BZMPOP`, without the wait.
fn pop_many_blocking(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let options = arguments::multi_pop(&args[2..], ["min", "max"])?;
    arguments::timeout_seconds(&args[0])?;
    pop_from_first(db, keys, options)
}

fn pop_from_first(
    db: &mut dyn Db,
    keys: &[Bytes],
    (highest, count): (bool, usize),
) -> Result<RespValue, RespValue> {
    let Some(key) = first_with_members(db, keys)? else { return Ok(RespValue::NullArray) };
    let name = db.bulk(client_key(key))?;
    let popped = take(db, key, if highest { Descending } else { Ascending }, count)?;
    Ok(RespValue::Array(vec![name, RespValue::array_of_pairs(popped.into_iter().map(Into::into))]))
}

/// The types of later keys are not checked, as in Redis.
fn first_with_members<'k>(
    view: &dyn View,
    keys: &'k [Bytes],
) -> Result<Option<&'k Bytes>, RespValue> {
    for key in keys {
        if !sorted_set(view, key)?.is_empty() {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

/// Removes the first `count` members and returns them with their scores. It removes none if they do not fit the reply.
fn take(
    db: &mut dyn Db,
    key: &[u8],
    order: ScoreOrder,
    count: usize,
) -> Result<Vec<[RespValue; 2]>, RespValue> {
    let set = sorted_set(db, key)?;
    let ranks = order.window(0..set.len(), 0, count);
    db.charge_reply(ranks.len(), ranks.len() * size_of::<f64>())?;
    let popped = order
        .walk(set, ranks.clone())
        .map(|(member, score)| Ok([db.bulk(member)?, RespValue::Double(score)]))
        .collect::<Result<_, RespValue>>()?;
    db.set_cause(match order {
        Ascending => Cause::ZPOPMIN,
        Descending => Cause::ZPOPMAX,
    });
    remove_ranks(db, key, ranks)?;
    Ok(popped)
}
