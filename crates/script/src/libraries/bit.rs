//! `bit`: the operations of LuaBitOp on signed 32-bit integers.

use mlua::{Lua, Result, Table};

use super::call::{Call, define};

type Operation = fn(i32, i32) -> i32;

const FOLDS: [(&str, Operation); 3] =
    [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];

/// Each takes its count modulo 32.
const SHIFTS: [(&str, Operation); 5] = [
    ("lshift", |bits, count| bits.wrapping_shl(count as u32)),
    ("rshift", |bits, count| (bits as u32).wrapping_shr(count as u32) as i32),
    ("arshift", |bits, count| bits.wrapping_shr(count as u32)),
    ("rol", |bits, count| bits.rotate_left(count as u32)),
    ("ror", |bits, count| bits.rotate_right(count as u32)),
];

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table()?;
    define(lua, &library, "tobit", |call| bits(call, 1))?;
    define(lua, &library, "bnot", |call| Ok(!bits(call, 1)?))?;
    define(lua, &library, "bswap", |call| Ok(bits(call, 1)?.swap_bytes()))?;
    define(lua, &library, "tohex", tohex)?;
    for (name, fold) in FOLDS {
        define(lua, &library, name, move |call| {
            // Backwards: of several bad arguments, Redis reports the last.
            let mut positions = (2..=call.arguments.len()).rev();
            positions.try_fold(bits(call, 1)?, |sum, position| Ok(fold(sum, bits(call, position)?)))
        })?;
    }
    for (name, shift) in SHIFTS {
        define(lua, &library, name, move |call| Ok(shift(bits(call, 1)?, bits(call, 2)?)))?;
    }
    Ok(library)
}

/// An argument, rounded to the nearest integer, modulo 2^32.
fn bits(call: &Call, position: usize) -> Result<i32> {
    // Adding 1.5 * 2^52 moves the units to the lowest bit of the mantissa. A cast would differ from
    // Redis beyond 2^51.
    const BIAS: f64 = (3_u64 << 51) as f64;
    Ok((call.number(position)? + BIAS).to_bits() as i32)
}

/// The last digits of a number. A negative count asks for upper case.
fn tohex(call: &Call) -> Result<String> {
    let value = bits(call, 1)?;
    let count = if call.argument(2).is_some() { bits(call, 2)? } else { 8 };
    let mut digits = if count < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
    Ok(digits.split_off(8 - count.unsigned_abs().min(8) as usize))
}
