//! Sets and their algebra. These are call rows: they check their arguments at apply, in the order of Redis 7.0.

use bytes::Bytes;

use super::arguments::{
    self, ScanOptions, at_least, negatable, numkeys_error, pop_count, scan_reply,
};
use super::call::key_calls::{RunOnKey, on_key};
use super::call::{Db, View};
use super::cause::{Cause, causes};
use super::elements::{
    aggregate, charge_element, flag, is_scanned, merged, number, optional, total_bytes,
};
use super::parse::{is, syntax_error};
use super::picks;
use super::pops::IfAbandoned::PutBack;
use super::row::access::{DELETE, INSERT, LENGTH, OVERWRITE, POP, READ, UPDATE};
use super::row::{ChangeProof, Row};
use crate::collection::{Collection, CollectionRef, SetIndex, SetMut, SetRef};
use crate::types::CallEffect::{Adds, Moves, Pops, Removes, Stores};
use crate::types::commands::PopSource;
use crate::types::{Call, CollectionType, FlatShape, Level, RespValue};

causes! {
    SADD = 34, [("sadd", b's')], Del;
    SINTERSTORE = 35, [("sinterstore", b's')], Del;
    SUNIONSTORE = 36, [("sunionstore", b's')], Del;
    SDIFFSTORE = 37, [("sdiffstore", b's')], Del;
    SREM = 38, [("srem", b's')], Both;
    SPOP = 39, [("spop", b's')], Both;
}

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::write("sadd", -3, 300, Level::TWO, sadd).flags(&["write", "denyoom", "fast"]).key(&[INSERT])
        .about("set", "Add members to a set").bounded(Level::FOUR)
        .effect(Adds).cause(Cause::SADD).proof(ChangeProof::Positive),
    Row::write("srem", -3, 301, Level::TWO, srem).flags(&["write", "fast"]).key(&[DELETE])
        .about("set", "Remove members from a set").bounded(Level::FOUR)
        .effect(Removes).cause(Cause::SREM).proof(ChangeProof::Positive),
    Row::write("smove", 4, 302, Level::TWO, smove).flags(&["write", "fast"]).keys(1, 2, 1, &[POP, INSERT])
        .about("set", "Move a member between sets")
        .effect(Moves).key_calls(smove_by_keys),
    Row::write("spop", -2, 303, Level::TWO, spop).flags(&["write", "fast"]).key(&[POP])
        .about("set", "Pop random members from a set")
        .effect(Pops).cause(Cause::SPOP).if_abandoned(PutBack(PopSource::Set)).note("Picks as `SRANDMEMBER` does."),
    Row::read("scard", 2, 304, Level::TWO, scard).flags(&["readonly", "fast"]).key(&[LENGTH])
        .about("set", "Count the members of a set").bounded(Level::FOUR),
    Row::read("sismember", 3, 305, Level::TWO, sismember).flags(&["readonly", "fast"]).key(&[LENGTH])
        .about("set", "Test whether a set has a member").bounded(Level::FOUR),
    Row::read("smismember", -3, 306, Level::TWO, smismember).flags(&["readonly", "fast"]).key(&[READ])
        .about("set", "Test several members of a set"),
    Row::read("smembers", 2, 307, Level::TWO, smembers).flags(&["readonly"]).key(&[READ])
        .about("set", "Get a whole set")
        .note("The members come in another order, here and in the other commands on sets. A small set of integers \
            ascends. Redis promises no order."),
    Row::read("srandmember", -2, 308, Level::TWO, srandmember).flags(&["readonly"]).key(&[READ])
        .about("set", "Pick random members of a set")
        .note("Picks other random elements. The picks follow from replicated state, so do not use them as secrets."),
    Row::read("sscan", -3, 309, Level::TWO, sscan).flags(&["readonly"]).key(&[READ])
        .about("set", "Read a set page by page").note("As `HSCAN`."),
    Row::read("sinter", -2, 310, Level::TWO, |db, keys, _| combine(db, keys, intersection)).flags(&["readonly"])
        .keys(1, -1, 1, &[READ]).about("set", "Get the intersection of sets"),
    Row::read("sunion", -2, 311, Level::TWO, |db, keys, _| combine(db, keys, union)).flags(&["readonly"])
        .keys(1, -1, 1, &[READ]).about("set", "Get the union of sets"),
    Row::read("sdiff", -2, 312, Level::TWO, |db, keys, _| combine(db, keys, difference)).flags(&["readonly"])
        .keys(1, -1, 1, &[READ]).about("set", "Get the difference of sets"),
    Row::write("sinterstore", -3, 313, Level::TWO, |db, keys, _| store(db, keys, intersection))
        .flags(&["write", "denyoom"]).keys(1, -1, 1, &[UPDATE, READ]).about("set", "Store the intersection of sets")
        .effect(Stores).cause(Cause::SINTERSTORE),
    Row::write("sunionstore", -3, 314, Level::TWO, |db, keys, _| store(db, keys, union)).flags(&["write", "denyoom"])
        .keys(1, -1, 1, &[OVERWRITE, READ]).about("set", "Store the union of sets")
        .effect(Stores).cause(Cause::SUNIONSTORE),
    Row::write("sdiffstore", -3, 315, Level::TWO, |db, keys, _| store(db, keys, difference))
        .flags(&["write", "denyoom"]).keys(1, -1, 1, &[OVERWRITE, READ]).about("set", "Store the difference of sets")
        .effect(Stores).cause(Cause::SDIFFSTORE),
    Row::read("sintercard", -3, 316, Level::TWO, sintercard).flags(&["readonly", "movablekeys"])
        .counted_keys(1, 1, &[READ]).keys_error(sintercard_keys_error).about("set", "Count the intersection of sets"),
];

/// The set at `key`; empty if the key is absent.
fn read<'a>(db: &'a dyn View, key: &[u8]) -> Result<SetRef<'a>, RespValue> {
    Ok(db.collection(key, CollectionType::Set)?.and_then(CollectionRef::set).unwrap_or_default())
}

/// Changes the set at `key`. Returns its length before and after.
fn update(
    db: &mut dyn Db,
    key: &[u8],
    change: &mut dyn FnMut(&mut SetMut<'_>),
) -> Result<(usize, usize), RespValue> {
    let mut lengths = (0, 0);
    db.update(key, CollectionType::Set, &mut |value| {
        let before = value.view().len();
        if let Some(mut set) = value.set_mut() {
            change(&mut set);
        }
        lengths = (before, value.view().len());
        value.is_changed()
    })?;
    Ok(lengths)
}

/// `SADD key member [member ...]`.
fn sadd(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    db.check_growth(&keys[0], args.len(), total_bytes(args))?;
    let (before, after) =
        update(db, &keys[0], &mut |set| set.insert_all(args.iter().map(|arg| &arg[..])))?;
    Ok(number(after - before))
}

/// `SREM key member [member ...]`.
fn srem(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (before, after) =
        update(db, &keys[0], &mut |set| set.remove_all(args.iter().map(|arg| &arg[..])))?;
    Ok(number(before - after))
}

/// `SMOVE source destination member`.
fn smove(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let source = read(db, &keys[0])?;
    if source.is_empty() {
        return Ok(flag(false));
    }
    read(db, &keys[1])?;
    let is_member = source.contains(&args[0]);
    if is_member && keys[0] != keys[1] {
        // Only the addition can be refused, so it comes first.
        db.set_cause(Cause::SADD);
        sadd(db, &keys[1..], args)?;
        db.set_cause(Cause::SREM);
        srem(db, keys, args)?;
    }
    Ok(flag(is_member))
}

/// `smove` between two shards.
fn smove_by_keys(call: &Call, run: RunOnKey<'_>) -> Result<RespValue, RespValue> {
    if run(on_key(call, "scard", 0, &[]))? == number(0) {
        return Ok(flag(false));
    }
    run(on_key(call, "scard", 1, &[]))?;
    let removed = run(on_key(call, "srem", 0, &call.args))?;
    if removed == flag(true) {
        run(on_key(call, "sadd", 1, &call.args))?;
    }
    Ok(removed)
}

/// `SPOP key [count]`.
fn spop(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let count = match args {
        [] => 1,
        [count] => pop_count(count)?,
        _ => return Err(syntax_error()),
    };
    let (set, mut members) = (read(db, &keys[0])?, Vec::new());
    for member in
        picks::ranks(picks::seed(db), set.len(), count as i64).map_while(set.by_rank(count))
    {
        db.charge_lookups(1, 0)?;
        db.charge_reply(1, member.len())?;
        db.charge_scratch(POPPED_BYTES)?;
        members.push(Bytes::copy_from_slice(member));
    }
    srem(db, keys, &members)?;
    let mut members = members.into_iter().map(RespValue::Bulk);
    Ok(if args.is_empty() {
        members.next().unwrap_or(RespValue::Null)
    } else {
        RespValue::Set(members.collect())
    })
}

/// `SCARD key`.
fn scard(db: &dyn View, keys: &[Bytes], _: &[Bytes]) -> Result<RespValue, RespValue> {
    Ok(number(read(db, &keys[0])?.len()))
}

/// `SISMEMBER key member`.
fn sismember(db: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    Ok(flag(read(db, &keys[0])?.contains(&args[0])))
}

/// `SMISMEMBER key member [member ...]`.
fn smismember(db: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let set = read(db, &keys[0])?.indexed(args.len());
    db.charge_reply(args.len(), args.len())?;
    Ok(RespValue::Array(args.iter().map(|member| flag(set.contains(member))).collect()))
}

/// `SMEMBERS key`.
fn smembers(db: &dyn View, keys: &[Bytes], _: &[Bytes]) -> Result<RespValue, RespValue> {
    aggregate(db, FlatShape::Set, &mut read(db, &keys[0])?.iter())
}

/// `SRANDMEMBER key [count]`.
fn srandmember(db: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let count = match args {
        [] => None,
        [count] => Some(negatable(count)?),
        _ => return Err(syntax_error()),
    };
    let set = read(db, &keys[0])?;
    picks::charge(db, set.len(), count.unwrap_or(1))?;
    let ranks = picks::ranks(picks::seed(db), set.len(), count.unwrap_or(1));
    let member_at = set.by_rank(ranks.len());
    let mut members = ranks.map_while(member_at);
    if count.is_some() {
        aggregate(db, FlatShape::Array, &mut members)
    } else {
        optional(db, members.next())
    }
}

/// `SSCAN key cursor [MATCH pattern] [COUNT count]`.
fn sscan(db: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let cursor = arguments::cursor(&args[0])?;
    let (set, mut items) = (read(db, &keys[0])?, Vec::new());
    if set.is_empty() {
        return Ok(scan_reply(0, items));
    }
    let options = ScanOptions::parse(&args[1..])?;
    let mut sizes = set.scan(cursor, options.count).1.map(<[u8]>::len);
    let (next, members) = set.scan(cursor, options.count_within_budget(&mut sizes));
    for member in members {
        if is_scanned(db, &options, member)? {
            items.push(db.bulk(member)?);
        }
    }
    Ok(scan_reply(next, items))
}

/// Scratch memory of a member in a computed result.
const MEMBER_BYTES: usize = 16;
/// Scratch memory of a popped member besides its bytes: its rank, its copy, and its value in the reply.
const POPPED_BYTES: usize = 128;

/// Charges for a set that is searched about so many times. The charges are a rule of apply.
fn index<'a>(db: &dyn View, set: SetRef<'a>, searches: usize) -> Result<SetIndex<'a>, RespValue> {
    if matches!(set.collection(), CollectionRef::Small(_)) {
        db.charge_lookups(set.len(), 0)?;
        db.charge_scratch(set.len() * MEMBER_BYTES)?;
    }
    Ok(set.indexed(searches))
}

/// Computes the distinct members of a result from the sets at some keys.
type SetOperation = for<'a> fn(&'a dyn View, &[Bytes]) -> Result<Vec<&'a [u8]>, RespValue>;

/// Every key's type is checked, even if an absent key decides the result.
fn read_all<'a>(db: &'a dyn View, keys: &[Bytes]) -> Result<Vec<SetRef<'a>>, RespValue> {
    keys.iter().map(|key| read(db, key)).collect()
}

/// Up to `limit` members of the first set that are in all other sets (`in_others`), or in none.
fn filter_first<'a>(
    db: &dyn View,
    sets: &[SetRef<'a>],
    in_others: bool,
    limit: usize,
) -> Result<Vec<&'a [u8]>, RespValue> {
    let mut members = Vec::new();
    let Some((first, others)) = sets.split_first().filter(|(first, _)| !first.is_empty()) else {
        return Ok(members);
    };
    let others: Vec<_> =
        others.iter().map(|set| index(db, *set, first.len())).collect::<Result<_, _>>()?;
    'members: for member in first.iter() {
        db.charge_scan(1, 0)?;
        for other in &others {
            db.charge_lookups(1, member.len())?;
            if other.contains(member) != in_others {
                continue 'members;
            }
        }
        db.charge_scratch(MEMBER_BYTES)?;
        members.push(member);
        if members.len() == limit {
            break;
        }
    }
    Ok(members)
}

fn intersection_up_to<'a>(
    db: &'a dyn View,
    keys: &[Bytes],
    limit: usize,
) -> Result<Vec<&'a [u8]>, RespValue> {
    let mut sets = read_all(db, keys)?;
    // A stable sort: the order decides the work that is charged, which every replica must agree on.
    sets.sort_by_key(|set| set.len());
    filter_first(db, &sets, true, limit)
}

fn intersection<'a>(db: &'a dyn View, keys: &[Bytes]) -> Result<Vec<&'a [u8]>, RespValue> {
    intersection_up_to(db, keys, usize::MAX)
}

fn difference<'a>(db: &'a dyn View, keys: &[Bytes]) -> Result<Vec<&'a [u8]>, RespValue> {
    filter_first(db, &read_all(db, keys)?, false, usize::MAX)
}

fn union<'a>(db: &'a dyn View, keys: &[Bytes]) -> Result<Vec<&'a [u8]>, RespValue> {
    let all = read_all(db, keys)?.into_iter().flat_map(SetRef::iter);
    let charged = all.map(|member| db.charge_lookups(1, member.len()).map(|()| member));
    merged(db, charged, MEMBER_BYTES, |members| {
        // Shorter members first, so that natural numbers ascend, as they do in Redis.
        // A stable sort keeps the run that the previous merge left, and sorts only the rest.
        members.sort_by_key(|member| (member.len(), *member));
        members.dedup();
    })
}

/// `SINTER key [key ...]`, `SUNION`, `SDIFF`.
fn combine(db: &dyn View, keys: &[Bytes], operation: SetOperation) -> Result<RespValue, RespValue> {
    aggregate(db, FlatShape::Set, &mut operation(db, keys)?.into_iter())
}

/// `SINTERSTORE destination key [key ...]`, `SUNIONSTORE`, `SDIFFSTORE`.
fn store(db: &mut dyn Db, keys: &[Bytes], operation: SetOperation) -> Result<RespValue, RespValue> {
    let members = operation(db, &keys[1..])?;
    let count = members.len();
    db.charge_lookups(count, members.iter().map(|member| member.len()).sum())?;
    members.iter().try_for_each(|member| charge_element(db, CollectionType::Set, member.len()))?;
    let result = Collection::of_members(members, db.seed());
    db.store(&keys[0], result)?;
    Ok(number(count))
}

/// `SINTERCARD numkeys key [key ...] [LIMIT limit]`.
fn sintercard(db: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let mut limit = 0;
    for option in args[1..].chunks(2) {
        match option {
            [keyword, arg] if is(keyword, "limit") => {
                limit = at_least(arg, 0, "ERR LIMIT can't be negative")?
            }
            _ => return Err(syntax_error()),
        }
    }
    Ok(number(intersection_up_to(db, keys, if limit == 0 { usize::MAX } else { limit })?.len()))
}

fn sintercard_keys_error(row: &Row, args: &[Bytes]) -> RespValue {
    numkeys_error(row, args).unwrap_or_else(|| {
        RespValue::error("ERR Number of keys can't be greater than number of args")
    })
}
