//! `BITOP`. Shorter values are padded with zeros.

use std::cmp::Reverse;

use bytes::Bytes;

use crate::collection::StringValue;
use crate::redis::call::Db;
use crate::redis::parse::{is, syntax_error};
use crate::types::{Level, RespValue};

/// `ONE` keeps two buffers of this size on the stack.
const BLOCK_BYTES: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq)]
enum BitOperation {
    And,
    Or,
    Xor,
    Not,
    /// Bits of the first source, and of no other.
    OnlyFirst,
    /// Bits of another source, and not of the first.
    OnlyOthers,
    /// Bits of the first source, and of another.
    FirstAndOthers,
    /// Bits of exactly one source.
    One,
}

const OPERATIONS: [(&str, BitOperation, Level); 8] = [
    ("and", BitOperation::And, Level::TWO),
    ("or", BitOperation::Or, Level::TWO),
    ("xor", BitOperation::Xor, Level::TWO),
    ("not", BitOperation::Not, Level::TWO),
    ("diff", BitOperation::OnlyFirst, Level::REDIS_8_OPTIONS),
    ("diff1", BitOperation::OnlyOthers, Level::REDIS_8_OPTIONS),
    ("andor", BitOperation::FirstAndOthers, Level::REDIS_8_OPTIONS),
    ("one", BitOperation::One, Level::REDIS_8_OPTIONS),
];

pub(super) fn level_of_operation(args: &[Bytes]) -> Level {
    OPERATIONS.iter().find(|(name, ..)| is(&args[0], name)).map_or(Level::TWO, |(.., level)| *level)
}

impl BitOperation {
    fn parse(arg: &[u8], sources: usize, level: Level) -> Result<Self, RespValue> {
        let known = OPERATIONS.into_iter().find(|(name, ..)| is(arg, name));
        let known = known.filter(|(.., first)| *first <= level.max(Level::TWO));
        let (name, operation, _) = known.ok_or_else(syntax_error)?;
        let needed = match operation {
            Self::Not if sources != 1 => "a single source key",
            _ if operation.sets_first_apart() && sources < 2 => "at least two source keys",
            _ => return Ok(operation),
        };
        let name = name.to_ascii_uppercase();
        Err(RespValue::error(format!("ERR BITOP {name} must be called with {needed}.")))
    }

    fn sets_first_apart(self) -> bool {
        matches!(self, Self::OnlyFirst | Self::OnlyOthers | Self::FirstAndOthers)
    }

    /// Writes the part of the result at offset `at`. `sources` lacks the first if that is set apart.
    fn fill(self, part: &mut [u8], at: usize, first: &StringValue, sources: &[StringValue]) {
        part.fill(if self == Self::And { 0xff } else { 0 });
        if self == Self::One {
            let blocks = part.chunks_mut(BLOCK_BYTES).zip((at..).step_by(BLOCK_BYTES));
            return blocks.for_each(|(block, at)| exactly_one(block, at, sources));
        }
        for source in reaching(sources, at) {
            match self {
                Self::And => mask(part, at, source, |a, b| a & b),
                Self::Xor => combine(part, at, source, |a, b| a ^ b),
                Self::Not => combine(part, at, source, |_, b| !b),
                _ => combine(part, at, source, |a, b| a | b),
            }
        }
        match self {
            Self::OnlyFirst => mask(part, at, first, |others, first| first & !others),
            Self::OnlyOthers => combine(part, at, first, |others, first| others & !first),
            Self::FirstAndOthers => mask(part, at, first, |others, first| others & first),
            Self::And | Self::Or | Self::Xor | Self::Not | Self::One => {}
        }
    }
}

/// `BITOP operation destination key [key ...]`.
pub(super) fn bit_op(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let (destination, sources) = (&keys[0], &keys[1..]);
    let operation = BitOperation::parse(&args[0], sources.len(), db.call_level())?;
    let value_of = |key: &Bytes| db.string(key).map(Option::unwrap_or_default);
    let mut values = sources.iter().map(value_of).collect::<Result<Vec<_>, RespValue>>()?;
    let length = values.iter().map(StringValue::len).max().unwrap_or(0);
    if length > 0 {
        let first = if operation.sets_first_apart() {
            values.swap_remove(0)
        } else {
            StringValue::default()
        };
        values.sort_by_key(|value| Reverse(value.len()));
        db.build_string(destination, length, &|at, part| {
            operation.fill(part, at, &first, &values)
        })?;
    } else if has_value(db, destination)? {
        db.delete(destination)?;
    }
    Ok(RespValue::Integer(length as i64))
}

/// Below level 5, an empty result does not replace a collection.
fn has_value(db: &dyn Db, key: &[u8]) -> Result<bool, RespValue> {
    match db.shard_level().has_empty_bit_results() {
        true => Ok(!matches!(db.any_collection(key), Ok(None))),
        false => Ok(db.string(key)?.is_some()),
    }
}

/// The sources that reach offset `at`, and one that has ended, for its zeros. `sources` is sorted longest first.
fn reaching(sources: &[StringValue], at: usize) -> impl Iterator<Item = &StringValue> {
    sources.iter().take(sources.partition_point(|value| value.len() > at) + 1)
}

fn exactly_one(block: &mut [u8], at: usize, sources: &[StringValue]) {
    let (mut several, mut common) = ([0; BLOCK_BYTES], [0; BLOCK_BYTES]);
    for source in reaching(sources, at) {
        let len = source.len().saturating_sub(at).min(block.len());
        common[..len].copy_from_slice(&block[..len]);
        combine(&mut common[..len], at, source, |a, b| a & b);
        several.iter_mut().zip(&common[..len]).for_each(|(byte, other)| *byte |= other);
        combine(block, at, source, |a, b| a | b);
    }
    block.iter_mut().zip(several).for_each(|(byte, other)| *byte &= !other);
}

/// Combines, and clears the bytes behind the end of `source`.
#[inline]
fn mask(result: &mut [u8], at: usize, source: &StringValue, operation: impl Fn(u8, u8) -> u8) {
    combine(result, at, source, operation);
    let end = source.len().saturating_sub(at).min(result.len());
    result[end..].fill(0);
}

/// Inlined with its `operation`, so that the compiler vectorizes the loop.
#[inline]
fn combine(
    result: &mut [u8],
    offset: usize,
    source: &StringValue,
    operation: impl Fn(u8, u8) -> u8,
) {
    let mut at = 0;
    for slice in source.slices(offset..offset + result.len()) {
        let pairs = result[at..].iter_mut().zip(slice);
        pairs.for_each(|(byte, other)| *byte = operation(*byte, *other));
        at += slice.len();
    }
}
