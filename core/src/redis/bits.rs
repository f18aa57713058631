//! Strings as arrays of bits. Bit 0 is the most significant bit of the first byte, and bits past the end are 0.
//!
//! These are call rows: they run at apply, and check their arguments there, in the order of Redis 7.0.

use std::ops::Range;

use bytes::Bytes;

use super::call::{Db, Ttl, View};
use super::parse::{is, parse_i64, syntax_error};
use super::row::{KeyAccess, Row};
use crate::types::{Level, RespValue};

const READ: KeyAccess = &["RO", "access"];
const UPDATE: KeyAccess = &["RW", "access", "update"];

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::write("setbit", 4, 1, Level::TWO, set_bit).flags(&["write", "denyoom"]).key(&[UPDATE])
        .makes_length(length_of_set_bit).about("bitmap", "Set or clear one bit of a string"),
    Row::read("getbit", 3, 2, Level::TWO, get_bit).flags(&["readonly", "fast"]).key(&[READ])
        .about("bitmap", "Get one bit of a string"),
    Row::read("bitcount", -2, 3, Level::TWO, bit_count).flags(&["readonly"]).key(&[READ])
        .about("bitmap", "Count the set bits of a string"),
    Row::read("bitpos", -3, 4, Level::TWO, bit_pos).flags(&["readonly"]).key(&[READ])
        .about("bitmap", "Find the first set or clear bit of a string"),
    Row::write("bitop", -4, 5, Level::TWO, bit_op).flags(&["write", "denyoom"])
        .keys(2, -1, 1, &[&["OW", "update"], READ])
        .about("bitmap", "Combine strings bit by bit and store the result"),
];

/// `SETBIT key offset 0|1`.
fn set_bit(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let offset = parse_offset(&args[0], 1)?;
    let bit = match parse_i64(&args[1]) {
        Ok(bit @ (0 | 1)) => bit == 1,
        _ => return Err(RespValue::error("ERR bit is not an integer or out of range")),
    };
    let old = db.string(&keys[0])?.unwrap_or_default();
    let (old_bit, length) = (bit_at(&old, offset), offset / 8 + 1);
    // Without a change there is no new version, so `WATCH` does not abort.
    if old_bit != bit || length > old.len() as u64 {
        let mut value = padded(db, &keys[0], &old, length)?;
        if old_bit != bit {
            value[(offset / 8) as usize] ^= 0x80 >> (offset % 8);
        }
        db.set_string(&keys[0], &value, Ttl::Keep)?;
    }
    Ok(RespValue::Integer(old_bit.into()))
}

fn length_of_set_bit(args: &[Bytes]) -> u64 {
    parse_offset(&args[0], 1).map_or(0, |offset| offset / 8 + 1)
}

/// `GETBIT key offset`.
fn get_bit(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let offset = parse_offset(&args[0], 1)?;
    let value = view.string(&keys[0])?.unwrap_or_default();
    Ok(RespValue::Integer(bit_at(&value, offset).into()))
}

/// Parses a number of `unit_bits` as a bit offset. Like Redis, it takes offsets within 512 MiB.
fn parse_offset(arg: &[u8], unit_bits: u32) -> Result<u64, RespValue> {
    let units = parse_i64(arg).ok().and_then(|units| u32::try_from(units).ok());
    let offset = units.and_then(|units| units.checked_mul(unit_bits)).map(u64::from);
    offset.ok_or_else(|| RespValue::error("ERR bit offset is not an integer or out of range"))
}

fn bit_at(value: &[u8], offset: u64) -> bool {
    value.get((offset / 8) as usize).is_some_and(|byte| byte & (0x80 >> (offset % 8)) != 0)
}

/// A copy of `old`, padded with zeros to at least `length` bytes, if `key` can hold it.
fn padded(db: &dyn Db, key: &[u8], old: &[u8], length: u64) -> Result<Vec<u8>, RespValue> {
    let length = length.max(old.len() as u64);
    db.check_length(key, length)?;
    let mut value = Vec::with_capacity(length as usize);
    value.extend_from_slice(old);
    value.resize(length as usize, 0);
    Ok(value)
}

/// `BITCOUNT key [start end [BYTE | BIT]]`. An absent key gives 0 before the arguments are checked.
fn bit_count(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let Some(value) = view.string(&keys[0])? else { return Ok(RespValue::Integer(0)) };
    let (start, end) = match args {
        [] => (0, -1),
        [start, end] | [start, end, _] => (parse_i64(start)?, parse_i64(end)?),
        _ => return Err(syntax_error()),
    };
    // Two negative bounds in the wrong order are empty, even if both lie before the value.
    if start < 0 && start > end {
        return Ok(RespValue::Integer(0));
    }
    let (head, bytes, tail) = split(bit_range(&value, start, end, parse_unit(args.get(2))?));
    let (words, rest) = value[bytes].as_chunks::<8>();
    let count = head.chain(tail).filter(|offset| bit_at(&value, *offset)).count() as i64
        + words.iter().map(|word| i64::from(u64::from_ne_bytes(*word).count_ones())).sum::<i64>()
        + rest.iter().map(|byte| i64::from(byte.count_ones())).sum::<i64>();
    Ok(RespValue::Integer(count))
}

/// `BITPOS key 0|1 [start [end [BYTE | BIT]]]`. An absent key is answered before the range is checked.
fn bit_pos(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let bit = match parse_i64(&args[0])? {
        bit @ (0 | 1) => bit == 1,
        _ => return Err(RespValue::error("ERR The bit argument must be 1 or 0.")),
    };
    let Some(value) = view.string(&keys[0])? else {
        return Ok(RespValue::Integer(if bit { -1 } else { 0 }));
    };
    if args.len() > 4 {
        return Err(syntax_error());
    }
    let number = |at: usize| args.get(at).map(|arg| parse_i64(arg)).transpose();
    let (start, unit_bits, end) = (number(1)?, parse_unit(args.get(3))?, number(2)?);
    let range = bit_range(&value, start.unwrap_or(0), end.unwrap_or(-1), unit_bits);
    // Without an end, the zeros behind the value count.
    let padding = (!bit && end.is_none() && !range.is_empty()).then_some(range.end);
    Ok(RespValue::Integer(find_bit(&value, range, bit).or(padding).map_or(-1, |at| at as i64)))
}

fn find_bit(value: &[u8], range: Range<u64>, bit: bool) -> Option<u64> {
    let (head, bytes, _) = split(range.clone());
    let other = [if bit { 0 } else { 0xff }; 8];
    let (words, _) = value[bytes].as_chunks::<8>();
    let skipped = words.iter().take_while(|word| **word == other).count() as u64;
    // The bit is in the next word, or fewer than two words are left.
    let rest = head.end + 64 * skipped..range.end;
    head.chain(rest).find(|offset| bit_at(value, *offset) == bit)
}

/// The bits in one unit of a range.
fn parse_unit(arg: Option<&Bytes>) -> Result<i64, RespValue> {
    match arg {
        None => Ok(8),
        Some(unit) if is(unit, "byte") => Ok(8),
        Some(unit) if is(unit, "bit") => Ok(1),
        Some(_) => Err(syntax_error()),
    }
}

/// The bits of `value` from unit `start` to unit `end`, both included. A negative bound counts from the end.
fn bit_range(value: &[u8], start: i64, end: i64, unit_bits: i64) -> Range<u64> {
    let units = value.len() as i64 * 8 / unit_bits;
    let from_start = |at: i64| if at < 0 { (at + units).max(0) } else { at };
    let (start, end) = (from_start(start), from_start(end).min(units - 1));
    if start > end { 0..0 } else { (start * unit_bits) as u64..((end + 1) * unit_bits) as u64 }
}

/// Splits a range of bits into the bits before its whole bytes, the indices of those bytes, and the bits after them.
fn split(bits: Range<u64>) -> (Range<u64>, Range<usize>, Range<u64>) {
    let first = bits.start.next_multiple_of(8).min(bits.end);
    let last = (bits.end / 8 * 8).max(first);
    (bits.start..first, (first / 8) as usize..(last / 8) as usize, last..bits.end)
}

/// Changes the result of `BITOP` by a source that is no longer than it.
type AddSource = fn(&mut [u8], &[u8]);

/// `BITOP AND|OR|XOR|NOT destination key [key ...]`. Shorter values are padded with zeros.
fn bit_op(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (destination, sources) = (&keys[0], &keys[1..]);
    // The result starts as `initial` in every byte.
    let (initial, add): (u8, AddSource) = match &args[0] {
        name if is(name, "and") => (0xff, |result, source| {
            combine(result, source, |a, b| a & b);
            result[source.len()..].fill(0);
        }),
        name if is(name, "or") => (0, |result, source| combine(result, source, |a, b| a | b)),
        name if is(name, "xor") => (0, |result, source| combine(result, source, |a, b| a ^ b)),
        name if !is(name, "not") => return Err(syntax_error()),
        _ if sources.len() == 1 => (0, |result, source| combine(result, source, |_, b| !b)),
        _ => {
            return Err(RespValue::error("ERR BITOP NOT must be called with a single source key."));
        }
    };
    let value_of = |key: &Bytes| db.string(key).map(Option::unwrap_or_default);
    let values = sources.iter().map(value_of).collect::<Result<Vec<Bytes>, RespValue>>()?;
    let length = values.iter().map(Bytes::len).max().unwrap_or(0);
    if length > 0 {
        db.check_length(destination, length as u64)?;
        let mut result = vec![initial; length];
        values.iter().for_each(|value| add(&mut result, value));
        db.set_string(destination, &result, Ttl::Reset)?;
    } else if db.string(destination)?.is_some() {
        db.delete(destination)?;
    }
    Ok(RespValue::Integer(length as i64))
}

/// Inlined with its `operation`, so that the compiler vectorizes the loop.
#[inline]
fn combine(result: &mut [u8], source: &[u8], operation: impl Fn(u8, u8) -> u8) {
    result.iter_mut().zip(source).for_each(|(byte, other)| *byte = operation(*byte, *other));
}
