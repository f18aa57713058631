//! `cmsgpack`: MessagePack without the types `bin` and `ext`.

use std::collections::BTreeMap;
use std::ffi::c_void;
use std::ops::Range;

use mlua::{Error, Lua, LuaString, MultiValue, Result, Table, Value};
use rmp::{Marker, encode};

use super::buffer::Buffer;
use super::call::{Call, DEPTH_MAX, Shape, VALUES_MAX, define};
use crate::heap_limit::{VALUE_BYTES_MAX, build_within};

/// A table inside this many tables is packed as `nil`, which also ends cycles.
const PACK_DEPTH_MAX: usize = 16;
/// An unpacked map starts with room for up to so many fields. An array starts empty: its capacity would change `#`.
const RESERVED_FIELDS_MAX: usize = 8;

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table()?;
    library.raw_set("_NAME", "cmsgpack")?;
    library.raw_set("_VERSION", "lua-cmsgpack 0.4.0")?;
    define(lua, &library, "pack", pack)?;
    define(lua, &library, "unpack", |call| unpack(call, 0, 0))?;
    define(lua, &library, "unpack_one", |call| unpack(call, 1, call.integer_or(2, 0)?))?;
    define(lua, &library, "unpack_limit", |call| {
        unpack(call, call.integer(2)?, call.integer_or(3, 0)?)
    })?;
    Ok(library)
}

fn pack(call: &Call) -> Result<LuaString> {
    if call.arguments.is_empty() {
        return Err(call.bad_argument(0, "MessagePack pack needs input."));
    }
    let mut packer = Packer { call, output: Buffer::new(call.lua), tables: BTreeMap::new() };
    for value in &call.arguments {
        packer.value(value, 0)?;
    }
    packer.output.into_string(call.lua)
}

struct Packer<'a> {
    call: &'a Call<'a>,
    output: Buffer,
    /// A table that occurs again at the same depth is copied from the output. Counting steps would
    /// not bound repeated visits: a visit also scans the empty slots of a table.
    tables: BTreeMap<(*const c_void, usize), Range<usize>>,
}

impl Packer<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        let output = &mut self.output;
        match *value {
            Value::Boolean(boolean) => output.push_with(|to| encode::write_bool(to, boolean)),
            Value::Integer(integer) => output.push_with(|to| encode::write_sint(to, integer)),
            // Negative zero.
            Value::Number(0.0) => output.push_with(|to| encode::write_sint(to, 0)),
            Value::Number(number) if f64::from(number as f32) == number => {
                output.push_with(|to| encode::write_f32(to, number as f32))
            }
            Value::Number(number) => output.push_with(|to| encode::write_f64(to, number)),
            Value::String(ref string) => {
                let bytes = string.as_bytes();
                // A string of Luau has at most 1 GiB.
                output.push_with(|to| encode::write_str_len(to, bytes.len() as u32))?;
                output.push(&bytes)
            }
            Value::Table(ref table) if depth < PACK_DEPTH_MAX => self.table(table, depth),
            _ => output.push_with(encode::write_nil),
        }
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        let visit = (table.to_pointer(), depth);
        if let Some(range) = self.tables.get(&visit) {
            return self.output.repeat(range.clone());
        }
        let start = self.output.len();
        let (key_count, is_map) = self.count_keys(table)?;
        if is_map {
            self.call.spend(key_count)?;
            self.output.push_with(|to| encode::write_map_len(to, key_count as u32))?;
            table.for_each(|key: Value, value: Value| {
                self.value(&key, depth + 1)?;
                self.value(&value, depth + 1)
            })?;
        } else {
            self.output.push_with(|to| encode::write_array_len(to, key_count as u32))?;
            table.for_each_value(|value: Value| self.value(&value, depth + 1))?;
        }
        // A sole argument cannot occur again at its depth.
        if depth > 0 || self.call.arguments.len() > 1 {
            self.tables.insert(visit, start..self.output.len());
        }
        Ok(())
    }

    /// The number of keys, and whether they make a map. Spends a step on the table and on each key.
    fn count_keys(&self, table: &Table) -> Result<(usize, bool)> {
        if table.raw_get::<Option<bool>>(1)?.is_some() {
            let Shape { key_count, index_max, has_other_keys } = Shape::of(self.call, table)?;
            return Ok((key_count, has_other_keys || index_max != key_count));
        }
        // Without a first element, any key makes a map. A key that is read as a boolean needs no reference.
        let mut key_count = 0;
        self.call.spend(1)?;
        table.for_each(|_: bool, _: bool| {
            key_count += 1;
            self.call.spend(1)
        })?;
        Ok((key_count, key_count > 0))
    }
}

/// Returns the next offset (-1 at the end) and up to `limit` values from `offset` on. If both are
/// zero, returns all values and no offset.
fn unpack(call: &Call, limit: i64, offset: i64) -> Result<MultiValue> {
    let input = call.string(1)?.as_bytes();
    let length = input.len();
    let (Ok(limit), Ok(start)) = (usize::try_from(limit), usize::try_from(offset)) else {
        // Redis prints the length as the limit.
        let text =
            format!("Invalid request to unpack with offset of {offset} and limit of {length}.");
        return Err(Error::runtime(text));
    };
    let rest = input.get(start..).ok_or_else(|| {
        Error::runtime(format!("Start offset {start} greater than input length {length}."))
    })?;
    let unpacks_all = limit == 0 && start == 0;
    let mut unpacker = Unpacker { call, rest };
    let mut values = MultiValue::new();
    while !unpacker.rest.is_empty() && (unpacks_all || values.len() < limit) {
        if values.len() == VALUES_MAX {
            return Err(Error::runtime(
                "stack overflow (too many return values at once; use unpack_one or unpack_limit instead.)",
            ));
        }
        let bytes_max = unpacker.rest.len().saturating_mul(VALUE_BYTES_MAX);
        values.push_back(build_within(call.lua, bytes_max, || unpacker.value(0))?);
    }
    if !unpacks_all {
        let left = unpacker.rest.len();
        values.push_front(Value::Number(if left == 0 { -1.0 } else { (length - left) as f64 }));
    }
    Ok(values)
}

/// Allocates little for the length that a header announces: tables grow as values arrive.
struct Unpacker<'a> {
    call: &'a Call<'a>,
    rest: &'a [u8],
}

impl<'a> Unpacker<'a> {
    fn value(&mut self, depth: usize) -> Result<Value> {
        self.call.spend(1)?;
        let marker = Marker::from_u8(self.take(1)?[0]);
        let field = self.take(field_bytes(marker))?;
        let field = field.iter().fold(0, |field, &byte| field << 8 | u64::from(byte));
        let number = match marker {
            Marker::Null => return Ok(Value::Nil),
            Marker::True => return Ok(Value::Boolean(true)),
            Marker::False => return Ok(Value::Boolean(false)),
            Marker::FixStr(length) => return self.string(length.into()),
            Marker::Str8 | Marker::Str16 | Marker::Str32 => return self.string(field as usize),
            Marker::FixArray(length) => return self.array(length.into(), depth + 1),
            Marker::Array16 | Marker::Array32 => return self.array(field as usize, depth + 1),
            Marker::FixMap(length) => return self.map(length.into(), depth + 1),
            Marker::Map16 | Marker::Map32 => return self.map(field as usize, depth + 1),
            Marker::FixPos(number) => number.into(),
            Marker::FixNeg(number) => number.into(),
            // Redis reads an unsigned integer of 64 bits as a signed one.
            Marker::U8 | Marker::U16 | Marker::U32 | Marker::U64 | Marker::I64 => {
                field as i64 as f64
            }
            Marker::I8 => (field as i8).into(),
            Marker::I16 => (field as i16).into(),
            Marker::I32 => (field as i32).into(),
            Marker::F32 => f32::from_bits(field as u32).into(),
            Marker::F64 => f64::from_bits(field),
            _ => return Err(Error::runtime("Bad data format in input.")),
        };
        Ok(Value::Number(number))
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        self.rest.split_off(..length).ok_or_else(|| Error::runtime("Missing bytes in input."))
    }

    fn string(&mut self, length: usize) -> Result<Value> {
        self.call.spend(1)?;
        self.call.lua.create_string(self.take(length)?).map(Value::String)
    }

    fn new_table(&self, depth: usize, fields: usize) -> Result<Table> {
        if depth > DEPTH_MAX {
            return Err(Error::runtime(format!(
                "stack overflow (more than {DEPTH_MAX} nested tables)"
            )));
        }
        self.call.spend(1)?;
        self.call.lua.create_table_with_capacity(0, fields)
    }

    fn array(&mut self, length: usize, depth: usize) -> Result<Value> {
        let table = self.new_table(depth, 0)?;
        for index in 1..=length {
            table.raw_seti(index, self.value(depth)?)?;
        }
        Ok(Value::Table(table))
    }

    fn map(&mut self, length: usize, depth: usize) -> Result<Value> {
        let table = self.new_table(depth, length.min(RESERVED_FIELDS_MAX))?;
        for _ in 0..length {
            match (self.value(depth)?, self.value(depth)?) {
                (Value::Nil, _) => return Err(Error::runtime("table index is nil")),
                (Value::Number(key), _) if key.is_nan() => {
                    return Err(Error::runtime("table index is NaN"));
                }
                (key, value) => table.raw_set(key, value)?,
            }
        }
        Ok(Value::Table(table))
    }
}

/// The size of the big-endian number or length that follows a marker.
fn field_bytes(marker: Marker) -> usize {
    match marker {
        Marker::U8 | Marker::I8 | Marker::Str8 => 1,
        Marker::U16 | Marker::I16 | Marker::Str16 | Marker::Array16 | Marker::Map16 => 2,
        Marker::U32
        | Marker::I32
        | Marker::F32
        | Marker::Str32
        | Marker::Array32
        | Marker::Map32 => 4,
        Marker::U64 | Marker::I64 | Marker::F64 => 8,
        _ => 0,
    }
}
