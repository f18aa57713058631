//! `cjson.encode`.

use std::collections::HashMap;
use std::ffi::c_void;
use std::io::Write;
use std::ops::Range;

use mlua::{Error, LuaString, Result, Table, Value};

use super::json_settings::{JsonSettings, Switch};
use crate::convert::number_of;
use crate::libraries::buffer::Buffer;
use crate::libraries::call::{Call, DEPTH_MAX, Shape, type_name};
use crate::libraries::number_format::format_g;

/// Rounding a number to decimal digits costs more than other values do.
const STEPS_PER_ROUNDING: usize = 3;

pub(super) fn encode(call: &Call, settings: JsonSettings, value: &Value) -> Result<LuaString> {
    let mut writer =
        JsonWriter { call, settings, output: Buffer::new(call.lua), tables: HashMap::new() };
    writer.value(value, 0)?;
    writer.output.into_string(call.lua)
}

enum Visit {
    Open,
    Written { range: Range<usize>, height: usize },
}

struct JsonWriter<'a> {
    call: &'a Call<'a>,
    settings: JsonSettings,
    output: Buffer,
    /// A table that occurs again is copied from the output. Counting steps would not bound repeated
    /// visits: a visit also scans the empty slots of a table, which may be millions.
    tables: HashMap<*const c_void, Visit>,
}

impl JsonWriter<'_> {
    /// Writes a value that is inside `depth` tables. Returns its height: its own levels of tables.
    fn value(&mut self, value: &Value, depth: usize) -> Result<usize> {
        match value {
            Value::Table(table) => return self.table(table, depth),
            Value::String(string) => self.string(&string.as_bytes()),
            Value::Integer(integer) => self.number(*integer as f64),
            Value::Number(number) => self.number(*number),
            Value::Boolean(true) => self.output.push(b"true"),
            Value::Boolean(false) => self.output.push(b"false"),
            _ if value.is_nil() || value.is_null() => self.output.push(b"null"),
            _ => Err(cannot_serialise(type_name(value), "type not supported")),
        }?;
        Ok(0)
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<usize> {
        let depth_max = self.settings.encode_depth_max.min(DEPTH_MAX);
        let pointer = table.to_pointer();
        match self.tables.get(&pointer) {
            None if depth < depth_max => {}
            Some(Visit::Written { range, height }) if depth + height <= depth_max => {
                self.output.repeat(range.clone())?;
                return Ok(*height);
            }
            // Too deep, or a cycle, which would become too deep.
            _ => {
                let text = format!("Cannot serialise, excessive nesting ({})", depth_max + 1);
                return Err(Error::runtime(text));
            }
        }
        self.tables.insert(pointer, Visit::Open);
        let start = self.output.len();
        let height = 1 + match self.array_length(table)? {
            Some(length) => self.array(table, length, depth + 1)?,
            None => self.object(table, depth + 1)?,
        };
        self.tables.insert(pointer, Visit::Written { range: start..self.output.len(), height });
        Ok(height)
    }

    /// `None` for a table that is written as an object.
    fn array_length(&self, table: &Table) -> Result<Option<usize>> {
        let Shape { key_count, index_max, has_other_keys } = Shape::of(self.call, table)?;
        if has_other_keys || key_count == 0 {
            return Ok(None);
        }
        let JsonSettings { sparse_convert, sparse_ratio, sparse_safe, .. } = self.settings;
        if sparse_ratio == 0 || index_max <= key_count.saturating_mul(sparse_ratio).max(sparse_safe)
        {
            self.call.spend(index_max - key_count)?;
            Ok(Some(index_max))
        } else if sparse_convert {
            Ok(None)
        } else {
            Err(cannot_serialise("table", "excessively sparse array"))
        }
    }

    fn array(&mut self, table: &Table, length: usize, depth: usize) -> Result<usize> {
        let mut height = 0;
        for index in 1..=length {
            self.output.push(if index == 1 { b"[" } else { b"," })?;
            height = height.max(self.value(&table.raw_get(index)?, depth)?);
        }
        self.output.push(b"]")?;
        Ok(height)
    }

    fn object(&mut self, table: &Table, depth: usize) -> Result<usize> {
        let mut height = 0;
        let mut separator: &[u8] = b"";
        self.output.push(b"{")?;
        table.for_each(|key: Value, value: Value| {
            self.output.push(separator)?;
            separator = b",";
            self.key(&key)?;
            height = height.max(self.value(&value, depth)?);
            Ok(())
        })?;
        self.output.push(b"}")?;
        Ok(height)
    }

    fn key(&mut self, key: &Value) -> Result<()> {
        self.call.spend(1)?;
        if let Value::String(string) = key {
            self.string(&string.as_bytes())?;
            return self.output.push(b":");
        }
        let number = number_of(key).ok_or_else(|| {
            cannot_serialise(type_name(key), "table key must be a number or string")
        })?;
        self.output.push(b"\"")?;
        self.number(number)?;
        self.output.push(b"\":")
    }

    fn number(&mut self, number: f64) -> Result<()> {
        if !number.is_finite() {
            match self.settings.encode_invalid_numbers {
                Switch::Off => return Err(cannot_serialise("number", "must not be NaN or Inf")),
                Switch::Null => return self.output.push(b"null"),
                Switch::On => {}
            }
        }
        let precision = self.settings.number_precision;
        let whole = number as i64;
        let is_exact = (whole as f64).to_bits() == number.to_bits();
        if is_exact && whole.unsigned_abs() < 10_u64.pow(precision as u32) {
            return self.output.push_with(|output| write!(output, "{whole}"));
        }
        self.call.spend(STEPS_PER_ROUNDING)?;
        self.output.push(format_g(number, precision).as_bytes())
    }

    fn string(&mut self, bytes: &[u8]) -> Result<()> {
        const HEX: &[u8; 16] = b"0123456789abcdef";
        self.output.push(b"\"")?;
        let mut written = 0;
        let mut escapes = 0;
        for (index, &byte) in bytes.iter().enumerate() {
            let letter = ESCAPES[usize::from(byte)];
            if letter == 0 {
                continue;
            }
            let (high, low) = (HEX[usize::from(byte >> 4)], HEX[usize::from(byte & 15)]);
            let escape = [b'\\', letter, b'0', b'0', high, low];
            self.output.push(&bytes[written..index])?;
            self.output.push(&escape[..if letter == b'u' { 6 } else { 2 }])?;
            written = index + 1;
            escapes += 1;
            if escapes % super::ESCAPES_PER_STEP == 0 {
                self.call.spend(1)?;
            }
        }
        self.output.push(&bytes[written..])?;
        self.output.push(b"\"")
    }
}

/// For each byte, the letter after the backslash, or zero if the byte is written as it is.
static ESCAPES: [u8; 256] = {
    let mut letters = [0; 256];
    let mut byte = 0;
    while byte < 128_u8 {
        letters[byte as usize] = match byte {
            b'"' | b'\\' | b'/' => byte,
            8 => b'b',
            12 => b'f',
            b'\n' => b'n',
            b'\r' => b'r',
            b'\t' => b't',
            _ if byte.is_ascii_control() => b'u',
            _ => 0,
        };
        byte += 1;
    }
    letters
};

fn cannot_serialise(type_name: &str, reason: &str) -> Error {
    Error::runtime(format!("Cannot serialise {type_name}: {reason}"))
}
