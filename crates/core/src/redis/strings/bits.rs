//! Strings as arrays of bits. Bit 0 is the most significant bit of the first byte, and bits past the end are 0.
//!
//! These are call rows: they run at apply, and check their arguments there, in the order of Redis 7.0.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::bit_operations::{bit_op, level_of_operation};
use crate::collection::StringValue;
use crate::redis::call::{Db, View};
use crate::redis::cause::{Cause, causes};
use crate::redis::parse::{c_string, is, parse_i64, syntax_error};
use crate::redis::row::access::{READ, READ_UPDATE};
use crate::redis::row::{KeyAccess, Row};
use crate::types::CallEffect::Strings;
use crate::types::limits::FLAT_VALUE_BYTES_MAX;
use crate::types::{Level, RespValue};

causes! {
    SETBIT = 17, [("setbit", b'$')], Del;
}

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::write("setbit", 4, 1, Level::TWO, set_bit).flags(&["write", "denyoom"]).key(&[READ_UPDATE])
        .makes_length(length_of_set_bit).about("bitmap", "Set or clear one bit of a string")
        .effect(Strings).cause(Cause::SETBIT)
        .note("A write beyond the value size limit returns `ERR string exceeds maximum allowed size \
            (proto-max-bulk-len)`. A node with [enough memory](../guide/collections.md#keep-large-bitmaps) takes every \
            32-bit offset. A change copies 4 KiB of a value of up to \
            1 MiB, and 16 KiB of a longer one. A `SETBIT` that changes nothing does not abort a `WATCH`."),
    Row::read("getbit", 3, 2, Level::TWO, get_bit).flags(&["readonly", "fast"]).key(&[READ])
        .about("bitmap", "Get one bit of a string")
        .effect(Strings),
    Row::read("bitcount", -2, 3, Level::TWO, bit_count).flags(&["readonly"]).key(&[READ])
        .about("bitmap", "Count the set bits of a string")
        .effect(Strings).level_of_options(|args| if args.len() == 1 { Level::THREE } else { Level::TWO })
        .note("The end is optional, as in Valkey 8.0."),
    Row::read("bitpos", -3, 4, Level::TWO, bit_pos).flags(&["readonly"]).key(&[READ])
        .about("bitmap", "Find the first set or clear bit of a string")
        .effect(Strings),
    Row::write("bitop", -4, 5, Level::TWO, bit_op).flags(&["write", "denyoom"])
        .keys(2, -1, 1, &[&["OW", "update"], READ])
        .about("bitmap", "Combine strings bit by bit and store the result")
        .effect(Strings).cause(Cause::SET).level_of_options(level_of_operation)
        .note("[Large bitmaps](../guide/collections.md#keep-large-bitmaps) need a common hash tag."),
    Row::write("bitfield", -2, 6, Level::TWO, bit_field).flags(&["write", "denyoom"])
        .key(&[&["RW", "access", "update", "variable_flags"]]).access_of_call(access_of_bit_field)
        .makes_length(length_of_bit_field).about("bitmap", "Get, set and increment integers inside a string")
        .effect(Strings).cause(Cause::SETBIT)
        .note("The size limit and the copy are as for `SETBIT`. A `#n` offset that overflows 64 bits is refused. It \
            goes through the log even if it only has `GET`; `BITFIELD_RO` does not."),
    Row::read("bitfield_ro", -2, 7, Level::TWO, bit_field_ro).flags(&["readonly", "fast"]).key(&[READ])
        .about("bitmap", "Get integers inside a string")
        .effect(Strings),
];

/// `SETBIT key offset 0|1`.
fn set_bit(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let offset = parse_offset(&args[0], 1)?;
    let bit = match parse_i64(&args[1]) {
        Ok(bit @ (0 | 1)) => bit == 1,
        _ => return Err(RespValue::error("ERR bit is not an integer or out of range")),
    };
    let old = db.string(&keys[0])?.unwrap_or_default();
    let (old_bit, at) = (bit_at(&old, offset), (offset / 8) as usize);
    // Without a change there is no new version, so `WATCH` does not abort.
    if old_bit != bit || at >= old.len() {
        let flipped = if old_bit == bit { 0 } else { 0x80 >> (offset % 8) };
        let (length, byte) = (old.len().max(at + 1), old.byte(at) ^ flipped);
        db.edit_string(&keys[0], old, length, &[(at, byte)])?;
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

fn bit_at(value: &StringValue, offset: u64) -> bool {
    value.byte((offset / 8) as usize) & (0x80 >> (offset % 8)) != 0
}

/// Charges a scan. Below level 5, a flat string is counted before the call runs.
fn charge(view: &dyn View, value: &StringValue, bytes: usize) -> Result<(), RespValue> {
    let is_metered =
        view.shard_level().has_edited_strings() || matches!(value, StringValue::Paged(_));
    if is_metered { view.charge_scan(0, bytes) } else { Ok(()) }
}

/// `BITCOUNT key [start [end [BYTE | BIT]]]`. An absent key gives 0 before the arguments are checked.
fn bit_count(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let Some(value) = view.string(&keys[0])? else { return Ok(RespValue::Integer(0)) };
    let (start, end) = match args {
        [] => (0, -1),
        [start] if view.call_level().has_newer_read_options() => (parse_i64(start)?, -1),
        [start, end] | [start, end, _] => (parse_i64(start)?, parse_i64(end)?),
        _ => return Err(syntax_error()),
    };
    // Two negative bounds in the wrong order are empty, even if both lie before the value.
    if start < 0 && start > end {
        return Ok(RespValue::Integer(0));
    }
    let (head, bytes, tail) = split(bit_range(&value, start, end, parse_unit(args.get(2))?));
    charge(view, &value, bytes.len())?;
    let count = head.chain(tail).filter(|offset| bit_at(&value, *offset)).count() as i64
        + value.slices(bytes).map(count_ones).sum::<i64>();
    Ok(RespValue::Integer(count))
}

fn count_ones(bytes: &[u8]) -> i64 {
    let (words, rest) = bytes.as_chunks::<8>();
    words.iter().map(|word| i64::from(u64::from_ne_bytes(*word).count_ones())).sum::<i64>()
        + rest.iter().map(|byte| i64::from(byte.count_ones())).sum::<i64>()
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
    let found = find_bit(view, &value, range, bit)?;
    Ok(RespValue::Integer(found.or(padding).map_or(-1, |at| at as i64)))
}

fn find_bit(
    view: &dyn View,
    value: &StringValue,
    range: Range<u64>,
    bit: bool,
) -> Result<Option<u64>, RespValue> {
    let (head, bytes, _) = split(range.clone());
    let (other, mut skipped) = (if bit { 0 } else { 0xff_u8 }, 0);
    // INV-3: from level 5 on, replicas can cut a short string into different slices.
    let is_charged_once =
        view.shard_level().has_edited_strings() && value.len() <= FLAT_VALUE_BYTES_MAX;
    for slice in value.slices(bytes) {
        if !is_charged_once {
            charge(view, value, slice.len())?;
        }
        let (words, _) = slice.as_chunks::<8>();
        let mut equal = 8 * words.iter().take_while(|word| **word == [other; 8]).count();
        equal += slice[equal..].iter().take_while(|byte| **byte == other).count();
        skipped += equal as u64;
        if equal < slice.len() {
            break;
        }
    }
    if is_charged_once {
        charge(view, value, skipped as usize)?;
    }
    // The bit is in the next byte, or less than a byte is left.
    let rest = head.end + 8 * skipped..range.end;
    Ok(head.chain(rest).find(|offset| bit_at(value, *offset) == bit))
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
fn bit_range(value: &StringValue, start: i64, end: i64, unit_bits: i64) -> Range<u64> {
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

/// `BITFIELD key [GET type offset | SET type offset value | INCRBY type offset increment | OVERFLOW mode] ...`.
fn bit_field(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let operations = parse_field_operations(args)?;
    let old = db.string(&keys[0])?.unwrap_or_default();
    let length = written_length(&operations);
    if length == 0 {
        return Ok(get_fields(&old, &operations));
    }
    // The value grows even for a write that fails with an overflow.
    let length = old.len().max(length as usize);
    db.check_length(&keys[0], length as u64)?;
    let mut changes = ChangedBytes::new();
    let mut replies = Vec::with_capacity(operations.len());
    for &(field, action) in &operations {
        let before = field.get(&old, &changes);
        let (after, reply) = match action {
            Action::Get => (None, Some(before)),
            Action::Set(number, overflow) => {
                let after = field.fit_argument(number, overflow);
                (after, after.map(|_| before))
            }
            Action::Increment(by, overflow) => {
                let after = field.fit(i128::from(before) + i128::from(by), overflow);
                (after, after)
            }
        };
        if let Some(after) = after.filter(|after| *after != before) {
            field.set(&old, &mut changes, after);
        }
        replies.push(reply.map_or(RespValue::Null, RespValue::Integer));
    }
    if length > old.len() || !changes.is_empty() {
        db.edit_string(&keys[0], old, length, &Vec::from_iter(changes))?;
    }
    Ok(RespValue::Array(replies))
}

/// `BITFIELD_RO key [GET type offset ...]`.
fn bit_field_ro(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let operations = parse_field_operations(args)?;
    if written_length(&operations) > 0 {
        return Err(RespValue::error("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    Ok(get_fields(&view.string(&keys[0])?.unwrap_or_default(), &operations))
}

fn get_fields(value: &StringValue, operations: &[(BitField, Action)]) -> RespValue {
    let changes = ChangedBytes::new();
    let get = |(field, _): &(BitField, Action)| RespValue::Integer(field.get(value, &changes));
    RespValue::Array(operations.iter().map(get).collect())
}

fn length_of_bit_field(args: &[Bytes]) -> u64 {
    parse_field_operations(args).map_or(0, |operations| written_length(&operations))
}

/// The bytes up to the last field that is written; 0 if all are only read.
fn written_length(operations: &[(BitField, Action)]) -> u64 {
    let written = operations.iter().filter(|(_, action)| !matches!(action, Action::Get));
    written.map(|(field, _)| field.bytes().end as u64).max().unwrap_or(0)
}

/// Redis looks only at the keywords here, and assumes a write if it cannot follow them.
fn access_of_bit_field(args: &[Bytes]) -> KeyAccess {
    let mut rest = args.get(2..).unwrap_or_default();
    loop {
        rest = match rest {
            [] => return READ,
            [keyword, _, _, rest @ ..] if is(keyword, "get") => rest,
            [keyword, _, rest @ ..] if is(keyword, "overflow") => rest,
            _ => return READ_UPDATE,
        };
    }
}

fn parse_field_operations(mut args: &[Bytes]) -> Result<Vec<(BitField, Action)>, RespValue> {
    let (mut operations, mut overflow) = (Vec::new(), Overflow::Wrap);
    loop {
        args = match args {
            [] => return Ok(operations),
            [keyword, mode, rest @ ..] if is(keyword, "overflow") => {
                overflow = Overflow::parse(mode)?;
                rest
            }
            [keyword, kind, offset, rest @ ..] if is(keyword, "get") => {
                operations.push((BitField::parse(kind, offset)?, Action::Get));
                rest
            }
            [keyword, kind, offset, number, rest @ ..]
                if is(keyword, "set") || is(keyword, "incrby") =>
            {
                let action = if is(keyword, "set") { Action::Set } else { Action::Increment };
                let field = BitField::parse(kind, offset)?;
                operations.push((field, action(parse_i64(number)?, overflow)));
                rest
            }
            _ => return Err(syntax_error()),
        };
    }
}

#[derive(Clone, Copy)]
enum Action {
    Get,
    Set(i64, Overflow),
    Increment(i64, Overflow),
}

/// What a write does with a number that its field cannot hold.
#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

impl Overflow {
    fn parse(arg: &[u8]) -> Result<Self, RespValue> {
        match arg {
            mode if is(mode, "wrap") => Ok(Overflow::Wrap),
            mode if is(mode, "sat") => Ok(Overflow::Saturate),
            mode if is(mode, "fail") => Ok(Overflow::Fail),
            _ => Err(RespValue::error("ERR Invalid OVERFLOW type specified")),
        }
    }
}

/// The bytes that a `BITFIELD` has written so far, by offset.
type ChangedBytes = BTreeMap<usize, u8>;

/// A big-endian integer at any bit offset. It spans at most 9 bytes.
#[derive(Clone, Copy)]
struct BitField {
    is_signed: bool,
    /// Invariant: 1 to 64 if signed, else 1 to 63, so that every value is an `i64`.
    bits: u32,
    /// Invariant: below 2^32.
    offset: u64,
}

impl BitField {
    /// Parses a type such as `i16` or `u8`, and an offset in bits or, after `#`, in fields of that type.
    fn parse(kind: &[u8], offset: &[u8]) -> Result<Self, RespValue> {
        let kind = c_string(kind).split_first().map(|(sign, bits)| (*sign, parse_i64(bits)));
        let (is_signed, bits) = match kind {
            Some((b'i', Ok(bits @ 1..=64))) => (true, bits as u32),
            Some((b'u', Ok(bits @ 1..=63))) => (false, bits as u32),
            _ => {
                return Err(RespValue::error(
                    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
                ));
            }
        };
        let offset = match offset.strip_prefix(b"#") {
            Some(fields) => parse_offset(fields, bits)?,
            None => parse_offset(offset, 1)?,
        };
        Ok(BitField { is_signed, bits, offset })
    }

    fn bytes(self) -> Range<usize> {
        (self.offset / 8) as usize..(self.offset + u64::from(self.bits)).div_ceil(8) as usize
    }

    /// The field's bytes as the high bytes of a word, and the number of bits below the field in that word.
    fn window(self, value: &StringValue, changes: &ChangedBytes) -> (u128, u32) {
        let mut word = [0; 16];
        for (byte, at) in word.iter_mut().zip(self.bytes()) {
            *byte = changes.get(&at).copied().unwrap_or_else(|| value.byte(at));
        }
        (u128::from_be_bytes(word), 128 - (self.offset % 8) as u32 - self.bits)
    }

    fn get(self, value: &StringValue, changes: &ChangedBytes) -> i64 {
        let (word, shift) = self.window(value, changes);
        self.wrap((word >> shift) as u64)
    }

    fn set(self, value: &StringValue, changes: &mut ChangedBytes, number: i64) {
        let (word, shift) = self.window(value, changes);
        let mask = ((1 << self.bits) - 1) << shift;
        let word = (word & !mask) | (((number as u128) << shift) & mask);
        changes.extend(self.bytes().zip(word.to_be_bytes()));
    }

    /// The number that the lowest bits of `word` stand for.
    fn wrap(self, word: u64) -> i64 {
        let unused = 64 - self.bits;
        let high = word << unused;
        if self.is_signed { (high as i64) >> unused } else { (high >> unused) as i64 }
    }

    fn min_max(self) -> (i64, i64) {
        let unused = 64 - self.bits;
        match self.is_signed {
            true => (i64::MIN >> unused, i64::MAX >> unused),
            false => (0, (u64::MAX >> unused) as i64),
        }
    }

    /// The number to store for `number`; `None` if the write fails.
    fn fit(self, number: i128, overflow: Overflow) -> Option<i64> {
        let (min, max) = self.min_max();
        let nearest = number.clamp(min.into(), max.into());
        match overflow {
            Overflow::Wrap => Some(self.wrap(number as u64)),
            Overflow::Saturate => Some(nearest as i64),
            Overflow::Fail => (nearest == number).then_some(nearest as i64),
        }
    }

    /// The number to store for the argument of `SET`; `None` if the write fails. Redis takes a negative number as too large
    /// if the field is unsigned, or if the distance to the field's maximum overflows an `i64`.
    fn fit_argument(self, number: i64, overflow: Overflow) -> Option<i64> {
        let (_, max) = self.min_max();
        let as_unsigned = !self.is_signed || (self.bits < 64 && max.checked_sub(number).is_none());
        self.fit(if as_unsigned { (number as u64).into() } else { number.into() }, overflow)
    }
}
