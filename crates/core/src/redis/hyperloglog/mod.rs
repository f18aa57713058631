//! HyperLogLog: estimates the number of distinct elements in a string of at most 12 KiB.
//!
//! The format is that of Redis (`hyperloglog.c`), so values pass between the two servers. A header of 16 bytes has `HYLL`,
//! the encoding, three unused bytes and a cached count. The registers follow, [`dense`] or [`sparse`].

mod dense;
mod estimator;
mod sparse;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;

use self::estimator::{RANK_MAX, REGISTERS, RankCounts, Registers};
use super::call::{Db, Ttl, View};
use super::cause::{Cause, causes};
use super::elements::flag;
use super::row::access::{INSERT, READ};
use super::row::{ChangeProof, Row};
use crate::collection::StringValue;
use crate::types::CallEffect::{Dumps, Strings};
use crate::types::limits::FLAT_VALUE_BYTES_MAX;
use crate::types::{Level, RespValue};

const GROUP: &str = "hyperloglog";
const HEADER_BYTES: usize = 16;
const DENSE_BYTES: usize = HEADER_BYTES + dense::BYTES;
/// A longer value becomes dense. It is the default of Redis's `hll-sparse-max-bytes`, and a rule of apply.
const SPARSE_BYTES_MAX: usize = 3000;
/// With more elements, one copy of a dense value costs less than a look-up for each. A rule of level 5.
const EDITED_ELEMENTS_MAX: usize = 16;
const ENCODING_AT: usize = 4;
const COUNT_AT: usize = 8;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;
/// In the header's last byte: the cached count is outdated.
const STALE: u8 = 0x80;

causes! {
    PFADD = 100, [("pfadd", b'$')], Del;
}

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::write("pfadd", -2, 600, Level::THREE, add).flags(&["write", "denyoom", "fast"]).key(&[INSERT])
        .makes_length(|_| DENSE_BYTES as u64).about(GROUP, "Add elements to a HyperLogLog")
        .effect(Strings).cause(Cause::PFADD).proof(ChangeProof::Positive)
        .note("Refuses every damaged sparse value. `hll-sparse-max-bytes` is always 3000, so that replicas agree."),
    Row::read("pfcount", -2, 601, Level::THREE, count).flags(&["readonly"]).keys(1, -1, 1, &[&["RW", "access"]])
        .about(GROUP, "Estimate the number of distinct elements in HyperLogLogs")
        .effect(Dumps)
        .note("Only reads, so that it needs no log entry: \
            it does not cache the count in the value, and does not abort a `WATCH`."),
    Row::write("pfmerge", -2, 602, Level::THREE, merge).flags(&["write", "denyoom"])
        .keys(1, -1, 1, &[&["RW", "access", "insert"], READ])
        .makes_length(|_| DENSE_BYTES as u64).about(GROUP, "Add HyperLogLogs to another one")
        .effect(Strings).cause(Cause::PFADD)
        .note("A sparse result can have other bytes for the same registers."),
];

fn corrupted() -> RespValue {
    RespValue::error("INVALIDOBJ Corrupted HLL object detected")
}

/// Checks the first bytes of a value, and its length.
fn is_valid(head: &[u8], length: usize) -> bool {
    match head.strip_prefix(b"HYLL") {
        Some([DENSE, ..]) => length == DENSE_BYTES,
        Some([SPARSE, ..]) => (HEADER_BYTES..=FLAT_VALUE_BYTES_MAX).contains(&length),
        _ => false,
    }
}

/// Whether both strings are HyperLogLogs with equal registers, whatever their encodings and cached counts.
pub fn is_same_hyperloglog(first: &[u8], second: &[u8]) -> bool {
    let registers_of = |value: &[u8]| {
        let mut registers = [0; REGISTERS];
        merge_into(&mut registers, value).ok().map(|()| registers)
    };
    is_valid(first, first.len())
        && is_valid(second, second.len())
        && registers_of(first).is_some_and(|first| registers_of(second) == Some(first))
}

/// A value that has passed `is_valid`.
fn stored(view: &dyn View, key: &[u8]) -> Result<Option<StringValue>, RespValue> {
    let Some(value) = view.string(key)? else { return Ok(None) };
    if value.len() <= FLAT_VALUE_BYTES_MAX {
        // A longer string is rarely a HyperLogLog, but it may have been decompressed.
        view.charge_scan(0, value.len().saturating_sub(DENSE_BYTES))?;
    }
    let head = value.slices(0..HEADER_BYTES).next().unwrap_or_default();
    if !is_valid(head, value.len()) {
        return Err(RespValue::error("WRONGTYPE Key is not a valid HyperLogLog string value."));
    }
    Ok(Some(value))
}

fn is_dense(value: &[u8]) -> bool {
    value[ENCODING_AT] == DENSE
}

/// The opcodes of a sparse value.
fn checked_opcodes(value: &[u8]) -> Result<&[u8], RespValue> {
    Some(&value[HEADER_BYTES..]).filter(|opcodes| sparse::is_valid(opcodes)).ok_or_else(corrupted)
}

fn with_header(encoding: u8, body: &[u8]) -> Vec<u8> {
    [&b"HYLL"[..], &[encoding], &[0; 10], &[STALE], body].concat()
}

/// `PFADD key [element ...]`. Most elements raise no register of a large HyperLogLog; then nothing is copied.
fn add(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let old = match stored(db, &keys[0])? {
        Some(old)
            if old.byte(ENCODING_AT) == DENSE
                && args.len() <= EDITED_ELEMENTS_MAX
                && db.shard_level().has_edited_strings() =>
        {
            return add_to_dense(db, &keys[0], old, args);
        }
        old => old.map(StringValue::into_bytes),
    };
    let mut value = match &old {
        Some(old) => Cow::Borrowed(&old[..]),
        None => Cow::Owned(with_header(SPARSE, &sparse::EMPTY)),
    };
    if !is_dense(&value) {
        checked_opcodes(&value)?;
    }
    // Each search in a sparse value is linear, so a long call keeps the ranks that it has seen.
    let mut seen = vec![0; if args.len() > 64 { REGISTERS } else { 0 }];
    for element in args {
        let (index, rank) = estimator::observe(element);
        match seen.get_mut(index) {
            Some(highest) if *highest >= rank => continue,
            Some(highest) => *highest = rank,
            None => {}
        }
        raise(&mut value, index, rank)?;
    }
    let Cow::Owned(mut value) = value else {
        db.touch(&keys[0]);
        return Ok(flag(false));
    };
    value[HEADER_BYTES - 1] |= STALE;
    db.charge_scan(0, value.len())?;
    db.set_string(&keys[0], &value, Ttl::Keep)?;
    Ok(flag(true))
}

/// Writes only the bytes of the registers that the elements raise.
fn add_to_dense(
    db: &mut dyn Db,
    key: &[u8],
    old: StringValue,
    elements: &[Bytes],
) -> Result<RespValue, RespValue> {
    let mut changes = BTreeMap::<usize, u8>::new();
    for (index, rank) in elements.iter().map(|element| estimator::observe(element)) {
        let first = HEADER_BYTES + index / 4 * 3;
        let byte = |at: usize| changes.get(&at).copied().unwrap_or_else(|| old.byte(at));
        let mut quad = [first, first + 1, first + 2].map(byte);
        if dense::get(&quad, index % 4) < rank {
            dense::set(&mut quad, index % 4, rank);
            changes.extend((first..).zip(quad));
        }
    }
    if changes.is_empty() {
        db.touch(key);
        return Ok(flag(false));
    }
    let cached = old.byte(HEADER_BYTES - 1);
    if cached & STALE == 0 {
        changes.insert(HEADER_BYTES - 1, cached | STALE);
    }
    db.edit_string(key, old, DENSE_BYTES, &Vec::from_iter(changes))?;
    Ok(flag(true))
}

/// Raises a register to at least `rank`. The value is owned only after a change.
fn raise(value: &mut Cow<'_, [u8]>, index: usize, rank: u8) -> Result<(), RespValue> {
    if !is_dense(value) {
        if rank <= sparse::RANK_MAX {
            let Some((old, new)) = sparse::raised(&value[HEADER_BYTES..], index, rank) else {
                return Ok(());
            };
            if value.len() - old.len() + new.len() <= SPARSE_BYTES_MAX {
                value.to_mut().splice(HEADER_BYTES + old.start..HEADER_BYTES + old.end, new);
                return Ok(());
            }
        }
        let mut registers = [0; REGISTERS];
        merge_into(&mut registers, value)?;
        *value = Cow::Owned(with_header(DENSE, &dense::encode(&registers)));
    }
    if dense::get(&value[HEADER_BYTES..], index) < rank {
        dense::set(&mut value.to_mut()[HEADER_BYTES..], index, rank);
    }
    Ok(())
}

fn merge_into(registers: &mut Registers, value: &[u8]) -> Result<(), RespValue> {
    if is_dense(value) {
        dense::merge_into(registers, &value[HEADER_BYTES..]);
    } else {
        sparse::merge_into(registers, checked_opcodes(value)?);
    }
    Ok(())
}

/// The highest rank of each register, and whether any value is dense.
fn union(view: &dyn View, keys: &[Bytes]) -> Result<(Registers, bool), RespValue> {
    let (mut registers, mut has_dense) = ([0; REGISTERS], false);
    for key in keys {
        let Some(value) = stored(view, key)?.map(StringValue::into_bytes) else { continue };
        view.charge_scan(0, REGISTERS)?;
        has_dense |= is_dense(&value);
        merge_into(&mut registers, &value)?;
    }
    let highest = registers.iter().copied().fold(0, u8::max);
    if highest > RANK_MAX { Err(corrupted()) } else { Ok((registers, has_dense)) }
}

/// `PFCOUNT key [key ...]`.
fn count(view: &dyn View, keys: &[Bytes], _: &[Bytes]) -> Result<RespValue, RespValue> {
    let estimate = |counts: RankCounts| estimator::estimate(&counts).ok_or_else(corrupted);
    let [key] = keys else {
        let (registers, _) = union(view, keys)?;
        let counts = estimator::histogram(registers.as_chunks().0.iter().copied());
        return estimate(counts).map(RespValue::Integer);
    };
    let Some(value) = stored(view, key)? else { return Ok(RespValue::Integer(0)) };
    // Only Redis writes a count into the header. The flag `STALE` is its sign bit.
    let cached = i64::from_le_bytes(std::array::from_fn(|at| value.byte(COUNT_AT + at)));
    if cached >= 0 {
        return Ok(RespValue::Integer(cached));
    }
    view.charge_scan(0, value.len().min(DENSE_BYTES))?;
    let of_registers = || -> Result<i64, RespValue> {
        let value = value.clone().into_bytes();
        estimate(match is_dense(&value) {
            true => estimator::histogram(dense::quads(&value[HEADER_BYTES..])),
            false => sparse::histogram(checked_opcodes(&value)?),
        })
    };
    view.distinct_count(key, &of_registers).map(RespValue::Integer)
}

/// `PFMERGE destination [source ...]`. The destination is a source too.
fn merge(db: &mut dyn Db, keys: &[Bytes], _: &[Bytes]) -> Result<RespValue, RespValue> {
    db.charge_scan(0, REGISTERS)?;
    let (registers, has_dense) = union(db, keys)?;
    let opcodes = if has_dense { None } else { sparse::encode(&registers) };
    let value = match opcodes.filter(|opcodes| HEADER_BYTES + opcodes.len() <= SPARSE_BYTES_MAX) {
        Some(opcodes) => with_header(SPARSE, &opcodes),
        None => with_header(DENSE, &dense::encode(&registers)),
    };
    db.set_string(&keys[0], &value, Ttl::Keep)?;
    Ok(RespValue::OK)
}
