//! Lists. These are call rows: they check their arguments at apply, in the order of Redis 7.0.
//!
//! The function of a blocking row is the command as it runs inside `MULTI`: it never waits.

use std::sync::Arc;

use bytes::Bytes;

use super::arguments::{
    at_least, is_second, magnitude, multi_pop, multi_pop_keys_error, negatable, pop_count,
    rank_range, timeout_seconds,
};
use super::blocking_command::BlockingCommand;
use super::call::key_calls::{RunOnKey, on_key};
use super::call::{Db, View};
use super::cause::{Cause, causes};
use super::elements::{aggregate, number, optional, total_bytes};
use super::parse::{is, parse_i64, syntax_error, wrong_arity};
use super::pops::IfAbandoned::{Cancel, PutBack, PutBackByKey};
use super::row::access::{DELETE, INSERT, LENGTH, POP, READ, UPDATE};
use super::row::{ChangeProof, Row};
use crate::collection::{CollectionRef, ListMut, ListRef};
use crate::types::CallEffect::{Adds, Moves, Pops, Removes};
use crate::types::commands::PopSource;
use crate::types::database::client_key;
use crate::types::limits::WORK_SCAN_BYTES;
use crate::types::waiting::Awaited;
use crate::types::{Call, CollectionType, FlatShape, Level, RespValue};
use ListEnd::{Left, Right};

causes! {
    LPUSH = 22, [("lpush", b'l')], Del;
    RPUSH = 23, [("rpush", b'l')], Del;
    LSET = 24, [("lset", b'l')], Del;
    LINSERT = 25, [("linsert", b'l')], Del;
    LPUSH_LPOP = 26, [("lpush", b'l'), ("lpop", b'l')], Del;
    LPUSH_RPOP = 27, [("lpush", b'l'), ("rpop", b'l')], Del;
    RPUSH_LPOP = 28, [("rpush", b'l'), ("lpop", b'l')], Del;
    RPUSH_RPOP = 29, [("rpush", b'l'), ("rpop", b'l')], Del;
    LPOP = 30, [("lpop", b'l')], Both;
    RPOP = 31, [("rpop", b'l')], Both;
    LREM = 32, [("lrem", b'l')], Both;
    LTRIM = 33, [("ltrim", b'l')], Both;
}

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::write("lpush", -3, 200, Level::TWO, |db, keys, args| push(db, &keys[0], args, Left))
        .flags(&["write", "denyoom", "fast"]).key(&[INSERT]).about("list", "Add elements at the head of a list")
        .bounded(Level::FOUR)
        .effect(Adds).cause(Cause::LPUSH).proof(ChangeProof::Integer),
    Row::write("rpush", -3, 201, Level::TWO, |db, keys, args| push(db, &keys[0], args, Right))
        .flags(&["write", "denyoom", "fast"]).key(&[INSERT]).about("list", "Add elements at the tail of a list")
        .bounded(Level::FOUR)
        .effect(Adds).cause(Cause::RPUSH).proof(ChangeProof::Integer),
    Row::write("lpushx", -3, 202, Level::TWO, |db, keys, args| pushx(db, &keys[0], args, Left))
        .flags(&["write", "denyoom", "fast"]).key(&[INSERT])
        .about("list", "Add elements at the head of an existing list").bounded(Level::FOUR)
        .effect(Adds).cause(Cause::LPUSH),
    Row::write("rpushx", -3, 203, Level::TWO, |db, keys, args| pushx(db, &keys[0], args, Right))
        .flags(&["write", "denyoom", "fast"]).key(&[INSERT])
        .about("list", "Add elements at the tail of an existing list").bounded(Level::FOUR)
        .effect(Adds).cause(Cause::RPUSH),
    Row::write("lpop", -2, 204, Level::TWO, |db, keys, args| pop(db, &keys[0], args, Left)).flags(&["write", "fast"])
        .key(&[POP]).about("list", "Pop elements from the head of a list")
        .effect(Pops).cause(Cause::LPOP).if_abandoned(PutBack(PopSource::ListHead)),
    Row::write("rpop", -2, 205, Level::TWO, |db, keys, args| pop(db, &keys[0], args, Right)).flags(&["write", "fast"])
        .key(&[POP]).about("list", "Pop elements from the tail of a list")
        .effect(Pops).cause(Cause::RPOP).if_abandoned(PutBack(PopSource::ListTail)),
    Row::write("blpop", -3, 206, Level::TWO, |db, keys, args| blocking_pop(db, keys, args, Left))
        .flags(&["write", "blocking"]).keys(1, -2, 1, &[POP])
        .about("list", "Pop the head of the first non-empty list, or wait for one")
        .effect(Pops).if_abandoned(PutBackByKey(|_| PopSource::ListHead))
        .blocking(|call| BlockingCommand::of_pop(call, Awaited::List))
        .note("Can [wait](../guide/job-queues.md#blocking-commands) on keys of several shards."),
    Row::write("brpop", -3, 207, Level::TWO, |db, keys, args| blocking_pop(db, keys, args, Right))
        .flags(&["write", "blocking"]).keys(1, -2, 1, &[POP])
        .about("list", "Pop the tail of the first non-empty list, or wait for one")
        .effect(Pops).if_abandoned(PutBackByKey(|_| PopSource::ListTail))
        .blocking(|call| BlockingCommand::of_pop(call, Awaited::List))
        .note("Can [wait](../guide/job-queues.md#blocking-commands) on keys of several shards."),
    Row::write("lmpop", -4, 208, Level::TWO, lmpop).flags(&["write", "movablekeys"]).counted_keys(1, 1, &[POP])
        .keys_error(multi_pop_keys_error).about("list", "Pop elements from the first non-empty list")
        .effect(Pops).if_abandoned(PutBackByKey(named_end)),
    Row::write("blmpop", -5, 209, Level::TWO, blmpop).flags(&["write", "blocking", "movablekeys"])
        .counted_keys(2, 1, &[POP]).keys_error(multi_pop_keys_error)
        .about("list", "Pop elements from the first non-empty list, or wait for one")
        .effect(Pops).if_abandoned(PutBackByKey(named_end))
        .blocking(|call| BlockingCommand::of_multi_pop(call, Awaited::List, ["left", "right"]))
        .note("Can [wait](../guide/job-queues.md#blocking-commands) on keys of several shards."),
    Row::write("lmove", 5, 210, Level::TWO, lmove).flags(&["write", "denyoom"]).keys(1, 2, 1, &[POP, INSERT])
        .about("list", "Move an element between lists")
        .effect(Moves).key_calls(move_by_keys)
        .if_abandoned(Cancel),
    Row::write("blmove", 6, 211, Level::TWO, lmove).flags(&["write", "denyoom", "blocking"])
        .keys(1, 2, 1, &[POP, INSERT]).about("list", "Move an element between lists, or wait for one")
        .effect(Moves).key_calls(move_by_keys)
        .if_abandoned(Cancel).blocking(blocking_move)
        .note("See [blocking commands](../guide/job-queues.md#blocking-commands)."),
    Row::write("rpoplpush", 3, 212, Level::TWO, rpoplpush).flags(&["write", "denyoom"]).keys(1, 2, 1, &[POP, INSERT])
        .about("list", "Move the tail of a list to the head of another")
        .effect(Moves).key_calls(move_by_keys)
        .if_abandoned(Cancel),
    Row::write("brpoplpush", 4, 213, Level::TWO, rpoplpush).flags(&["write", "denyoom", "blocking"])
        .keys(1, 2, 1, &[POP, INSERT])
        .about("list", "Move the tail of a list to the head of another, or wait for one")
        .effect(Moves).key_calls(move_by_keys)
        .if_abandoned(Cancel).blocking(|call| BlockingCommand::of_move(call, Awaited::List))
        .note("See [blocking commands](../guide/job-queues.md#blocking-commands)."),
    Row::write("lset", 4, 214, Level::TWO, lset).flags(&["write", "denyoom"]).key(&[UPDATE])
        .about("list", "Replace the element at an index")
        .effect(Adds).cause(Cause::LSET),
    Row::write("linsert", 5, 215, Level::TWO, linsert).flags(&["write", "denyoom"]).key(&[INSERT])
        .about("list", "Insert an element next to another")
        .effect(Adds).cause(Cause::LINSERT),
    Row::write("lrem", 4, 216, Level::TWO, lrem).flags(&["write"]).key(&[DELETE])
        .about("list", "Remove the elements that equal a value")
        .effect(Removes).cause(Cause::LREM),
    Row::write("ltrim", 4, 217, Level::TWO, ltrim).flags(&["write"]).key(&[DELETE])
        .about("list", "Keep only a range of a list")
        .effect(Removes).cause(Cause::LTRIM)
        .note("If it removes nothing, it does not abort a `WATCH`, because the key keeps its version."),
    Row::read("llen", 2, 218, Level::TWO, llen).flags(&["readonly", "fast"]).key(&[LENGTH])
        .about("list", "Count the elements of a list").bounded(Level::FOUR),
    Row::read("lindex", 3, 219, Level::TWO, lindex).flags(&["readonly"]).key(&[READ])
        .about("list", "Get the element at an index"),
    Row::read("lrange", 4, 220, Level::TWO, lrange).flags(&["readonly"]).key(&[READ])
        .about("list", "Get a range of a list"),
    Row::read("lpos", -3, 221, Level::TWO, lpos).flags(&["readonly"]).key(&[READ])
        .about("list", "Find the indices of a value in a list")
        .note("`RANK -9223372036854775808` is refused."),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum ListEnd {
    Left,
    Right,
}

impl ListEnd {
    const KEYWORDS: [&str; 2] = ["left", "right"];

    fn new(is_right: bool) -> Self {
        if is_right { Right } else { Left }
    }

    fn parse(arg: &[u8]) -> Result<Self, RespValue> {
        is_second(arg, Self::KEYWORDS).map(Self::new)
    }

    /// The elements with their ranks, starting at this end.
    fn walk(self, list: ListRef<'_>) -> impl Iterator<Item = (usize, &[u8])> {
        let mut elements = list.iter().enumerate();
        std::iter::from_fn(
            move || if self == Left { elements.next() } else { elements.next_back() },
        )
    }

    fn pop_cause(self) -> Cause {
        if self == Left { Cause::LPOP } else { Cause::RPOP }
    }

    fn peek(self, list: ListRef<'_>) -> Option<&[u8]> {
        list.at(if self == Left { 0 } else { list.len().checked_sub(1)? })
    }

    fn push(self, list: &mut ListMut<'_>, element: &[u8]) {
        match self {
            Left => list.push_front(element),
            Right => list.push_back(element),
        }
    }

    fn remove(self, list: &mut ListMut<'_>, count: usize) {
        let len = list.view().len();
        list.remove_range(if self == Left {
            0..count.min(len)
        } else {
            len.saturating_sub(count)..len
        });
    }
}

/// The list at `key`; empty if the key is absent.
fn read<'a>(db: &'a dyn View, key: &[u8]) -> Result<ListRef<'a>, RespValue> {
    Ok(db.collection(key, CollectionType::List)?.and_then(CollectionRef::list).unwrap_or_default())
}

/// Changes the list at `key`. Returns its new length.
fn update(
    db: &mut dyn Db,
    key: &[u8],
    change: &mut dyn FnMut(&mut ListMut<'_>),
) -> Result<usize, RespValue> {
    let mut len = 0;
    db.update(key, CollectionType::List, &mut |value| {
        if let Some(mut list) = value.list_mut() {
            change(&mut list);
        }
        len = value.view().len();
        value.is_changed()
    })?;
    Ok(len)
}

/// `LPUSH key element [element ...]`, `RPUSH`.
fn push(db: &mut dyn Db, key: &[u8], args: &[Bytes], end: ListEnd) -> Result<RespValue, RespValue> {
    db.check_growth(key, args.len(), total_bytes(args))?;
    update(db, key, &mut |list| args.iter().for_each(|element| end.push(list, element))).map(number)
}

/// `LPUSHX key element [element ...]`, `RPUSHX`.
fn pushx(
    db: &mut dyn Db,
    key: &[u8],
    args: &[Bytes],
    end: ListEnd,
) -> Result<RespValue, RespValue> {
    if read(db, key)?.is_empty() { Ok(number(0)) } else { push(db, key, args, end) }
}

/// Pops one element, or an array of up to `count`. `None` if the key is absent.
fn take(
    db: &mut dyn Db,
    key: &[u8],
    end: ListEnd,
    count: Option<usize>,
) -> Result<Option<RespValue>, RespValue> {
    let list = read(db, key)?;
    // The reply is built first: an element that cannot be returned must stay in the list.
    let reply = match count {
        _ if list.is_empty() => return Ok(None),
        None => optional(db, end.peek(list))?,
        Some(count) => aggregate(
            db,
            FlatShape::Array,
            &mut end.walk(list).take(count).map(|(_, element)| element),
        )?,
    };
    db.set_cause(end.pop_cause());
    update(db, key, &mut |list| end.remove(list, count.unwrap_or(1)))?;
    Ok(Some(reply))
}

/// Pops from the first key that exists, and names it in the reply.
fn take_first(
    db: &mut dyn Db,
    keys: &[Bytes],
    end: ListEnd,
    count: Option<usize>,
) -> Result<RespValue, RespValue> {
    for key in keys {
        if !read(db, key)?.is_empty() {
            let name = db.bulk(client_key(key))?;
            return Ok(RespValue::Array(
                [name].into_iter().chain(take(db, key, end, count)?).collect(),
            ));
        }
    }
    Ok(RespValue::NullArray)
}

/// `LPOP key [count]`, `RPOP`.
fn pop(db: &mut dyn Db, key: &[u8], args: &[Bytes], end: ListEnd) -> Result<RespValue, RespValue> {
    match args {
        [] => Ok(take(db, key, end, None)?.unwrap_or(RespValue::Null)),
        [count] => Ok(take(db, key, end, Some(pop_count(count)?))?.unwrap_or(RespValue::NullArray)),
        _ => Err(wrong_arity(if end == Left { "lpop" } else { "rpop" })),
    }
}

/// `BLPOP key [key ...] timeout`, `BRPOP`.
fn blocking_pop(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
    end: ListEnd,
) -> Result<RespValue, RespValue> {
    timeout_seconds(&args[0])?;
    take_first(db, keys, end, None)
}

/// `LMPOP numkeys key [key ...] LEFT|RIGHT [COUNT count]`.
fn lmpop(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (is_right, count) = multi_pop(&args[1..], ListEnd::KEYWORDS)?;
    take_first(db, keys, ListEnd::new(is_right), Some(count))
}

/// `BLMPOP timeout numkeys key [key ...] LEFT|RIGHT [COUNT count]`.
fn blmpop(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (is_right, count) = multi_pop(&args[2..], ListEnd::KEYWORDS)?;
    timeout_seconds(&args[0])?;
    take_first(db, keys, ListEnd::new(is_right), Some(count))
}

/// `LMOVE source destination LEFT|RIGHT LEFT|RIGHT`, and `BLMOVE` with a timeout.
fn lmove(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let ends = (ListEnd::parse(&args[0])?, ListEnd::parse(&args[1])?);
    move_element(db, keys, ends, args.get(2))
}

/// `RPOPLPUSH source destination`, and `BRPOPLPUSH` with a timeout.
fn rpoplpush(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    move_element(db, keys, (Right, Left), args.first())
}

fn move_element(
    db: &mut dyn Db,
    keys: &[Bytes],
    (from, to): (ListEnd, ListEnd),
    timeout: Option<&Bytes>,
) -> Result<RespValue, RespValue> {
    if let Some(timeout) = timeout {
        timeout_seconds(timeout)?;
    }
    let (source, destination) = (&keys[0], &keys[1]);
    let Some(element) = from.peek(read(db, source)?) else { return Ok(RespValue::Null) };
    read(db, destination)?;
    db.charge_reply(1, element.len())?;
    let element = Bytes::copy_from_slice(element);
    if source == destination {
        db.set_cause(match (to, from) {
            (Left, Left) => Cause::LPUSH_LPOP,
            (Left, Right) => Cause::LPUSH_RPOP,
            (Right, Left) => Cause::RPUSH_LPOP,
            (Right, Right) => Cause::RPUSH_RPOP,
        });
        // In one update, so that a list of one element is not deleted with its deadline.
        update(db, source, &mut |list| {
            from.remove(list, 1);
            to.push(list, &element);
        })?;
    } else {
        db.check_growth(destination, 1, element.len())?;
        db.set_cause(if to == Left { Cause::LPUSH } else { Cause::RPUSH });
        update(db, destination, &mut |list| to.push(list, &element))?;
        db.set_cause(from.pop_cause());
        update(db, source, &mut |list| from.remove(list, 1))?;
    }
    Ok(RespValue::Bulk(element))
}

/// `move_element` between two shards.
fn move_by_keys(call: &Call, run: RunOnKey<'_>) -> Result<RespValue, RespValue> {
    let (from, to, timeout) = match &call.args[..] {
        [from, to, rest @ ..] => (ListEnd::parse(from)?, ListEnd::parse(to)?, rest.first()),
        rest => (Right, Left, rest.first()),
    };
    if let Some(timeout) = timeout {
        timeout_seconds(timeout)?;
    }
    let (index, pop) = if from == Left { ("0", "lpop") } else { ("-1", "rpop") };
    let RespValue::Bulk(element) = run(on_key(call, "lindex", 0, &[index.into()]))? else {
        return Ok(RespValue::Null);
    };
    run(on_key(call, if to == Left { "lpush" } else { "rpush" }, 1, &[element]))?;
    run(on_key(call, pop, 0, &[]))
}

/// The rank that an index names, which counts from the end if it is negative. `None` outside the list.
fn parse_index(arg: &[u8], len: usize) -> Result<Option<usize>, RespValue> {
    let index = parse_i64(arg)?;
    Ok(rank_range(index, index, len).next())
}

/// The ranks of the first `count` of `elements` that equal `wanted`.
fn find(
    db: &dyn View,
    elements: &mut dyn Iterator<Item = (usize, &[u8])>,
    wanted: &[u8],
    count: usize,
) -> Result<Vec<usize>, RespValue> {
    let mut ranks = Vec::new();
    while ranks.len() < count
        && let Some((rank, element)) = elements.next()
    {
        // Only elements of the same length are compared byte by byte.
        db.charge_scan(1, if element.len() == wanted.len() { wanted.len() } else { 0 })?;
        if element == wanted {
            ranks.push(rank);
        }
    }
    Ok(ranks)
}

/// A count in which 0 means "all".
fn or_all(count: usize) -> usize {
    if count == 0 { usize::MAX } else { count }
}

/// `LSET key index element`.
fn lset(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let len = read(db, &keys[0])?.len();
    if len == 0 {
        return Err(RespValue::error("ERR no such key"));
    }
    let rank =
        parse_index(&args[0], len)?.ok_or_else(|| RespValue::error("ERR index out of range"))?;
    db.check_growth(&keys[0], 1, args[1].len())?;
    update(db, &keys[0], &mut |list| {
        list.set(rank, &args[1]);
    })?;
    Ok(RespValue::OK)
}

/// `LINSERT key BEFORE|AFTER pivot element`.
fn linsert(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let is_after = is_second(&args[0], ["before", "after"])?;
    let list = read(db, &keys[0])?;
    let Some(pivot) = find(db, &mut Left.walk(list), &args[1], 1)?.pop() else {
        return Ok(RespValue::Integer(if list.is_empty() { 0 } else { -1 }));
    };
    db.check_growth(&keys[0], 1, args[2].len())?;
    update(db, &keys[0], &mut |list| list.insert(pivot + usize::from(is_after), &args[2]))
        .map(number)
}

/// `LREM key count element`.
fn lrem(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let count = parse_i64(&args[0])?;
    let (list, end) = (read(db, &keys[0])?, ListEnd::new(count < 0));
    let mut ranks = find(db, &mut end.walk(list), &args[1], or_all(magnitude(count)))?;
    if end == Right {
        ranks.reverse();
    }
    db.charge_lookups(ranks.chunk_by(|rank, next| rank + 1 == *next).count(), 0)?;
    update(db, &keys[0], &mut |list| list.remove_ranks(&ranks))?;
    Ok(number(ranks.len()))
}

/// `LTRIM key start stop`.
fn ltrim(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (start, stop) = (parse_i64(&args[0])?, parse_i64(&args[1])?);
    let len = read(db, &keys[0])?.len();
    let kept = rank_range(start, stop, len);
    if kept.len() < len {
        db.charge_trim((len - kept.len()) * WORK_SCAN_BYTES)?;
        update(db, &keys[0], &mut |list| {
            Right.remove(list, len - kept.end);
            Left.remove(list, kept.start);
        })?;
    }
    Ok(RespValue::OK)
}

/// `LLEN key`.
fn llen(db: &dyn View, keys: &[Bytes], _: &[Bytes]) -> Result<RespValue, RespValue> {
    Ok(number(read(db, &keys[0])?.len()))
}

/// `LINDEX key index`.
fn lindex(db: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let list = read(db, &keys[0])?;
    if list.is_empty() {
        return Ok(RespValue::Null);
    }
    optional(db, parse_index(&args[0], list.len())?.and_then(|rank| list.at(rank)))
}

/// `LRANGE key start stop`.
fn lrange(db: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (start, stop) = (parse_i64(&args[0])?, parse_i64(&args[1])?);
    let list = read(db, &keys[0])?;
    aggregate(db, FlatShape::Array, &mut list.range(rank_range(start, stop, list.len())))
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN length]`.
fn lpos(db: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    const ZERO_RANK: &str = "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use \
                             negative to start from the end of the list";
    let (mut rank, mut count, mut visited_max) = (1, None, usize::MAX);
    for option in args[1..].chunks(2) {
        match option {
            [keyword, arg] if is(keyword, "rank") => match negatable(arg)? {
                0 => return Err(RespValue::error(ZERO_RANK)),
                other => rank = other,
            },
            [keyword, arg] if is(keyword, "count") => {
                count = Some(or_all(at_least(arg, 0, "ERR COUNT can't be negative")?));
            }
            [keyword, arg] if is(keyword, "maxlen") => {
                visited_max = or_all(at_least(arg, 0, "ERR MAXLEN can't be negative")?);
            }
            _ => return Err(syntax_error()),
        }
    }
    let mut elements = ListEnd::new(rank < 0).walk(read(db, &keys[0])?).take(visited_max);
    let skipped = magnitude(rank) - 1;
    let ranks = find(db, &mut elements, &args[0], skipped.saturating_add(count.unwrap_or(1)))?;
    let mut found = ranks.into_iter().skip(skipped).map(number);
    if count.is_none() {
        return Ok(found.next().unwrap_or(RespValue::Null));
    }
    db.charge_reply(found.len(), found.len() * size_of::<i64>())?;
    Ok(RespValue::Array(found.collect()))
}

/// The blocking form of `BLMOVE`.
fn blocking_move(call: Arc<Call>) -> Option<BlockingCommand> {
    let has_ends = call.args.iter().take(2).all(|arg| is(arg, "left") || is(arg, "right"));
    BlockingCommand::of_move(call, Awaited::List).filter(|_| has_ends)
}

/// The end that `LMPOP` or `BLMPOP` pops from.
fn named_end(args: &[Bytes]) -> PopSource {
    if args.iter().any(|arg| is(arg, "right")) { PopSource::ListTail } else { PopSource::ListHead }
}
