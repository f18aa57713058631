//! `struct`: binary records that a format string describes.
//!
//! Luau's `string.pack` does not fit: it refuses integers that overflow, and reads `s` and `c0`
//! differently.

use mlua::{Error, Lua, LuaString, MultiValue, Result, Table, Value};

use super::buffer::Buffer;
use super::call::{Call, VALUES_MAX, define};

const INTEGER_BYTES_MAX: usize = 32;

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table()?;
    define(lua, &library, "pack", pack)?;
    define(lua, &library, "unpack", unpack)?;
    define(lua, &library, "size", size)?;
    Ok(library)
}

#[derive(Clone, Copy, PartialEq)]
enum FieldKind {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// `cN`. With a size of zero, the length comes from the values.
    Characters,
    /// `s`.
    ZeroTerminated,
    /// A letter or digit without a meaning, which only `struct.size` accepts.
    Unknown(u8),
}

/// Reads the fields of a format string, and keeps the options that it passes.
struct FormatReader<'a> {
    call: &'a Call<'a>,
    rest: &'a [u8],
    big_endian: bool,
    alignment: usize,
}

impl<'a> FormatReader<'a> {
    fn new(call: &'a Call, format: &'a [u8]) -> Self {
        Self { call, rest: format, big_endian: false, alignment: 1 }
    }

    /// The kind and the size in bytes of the next field.
    fn next_field(&mut self) -> Result<Option<(FieldKind, usize)>> {
        // Redis reads the format as a C string.
        while let Some(&option @ 1..) = self.rest.split_off_first() {
            self.call.spend(1)?;
            let integer =
                if option.is_ascii_lowercase() { FieldKind::Signed } else { FieldKind::Unsigned };
            let field = match option {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => (integer, self.integer_size()?),
                b'f' => (FieldKind::Float, 4),
                b'd' => (FieldKind::Float, 8),
                b'x' => (FieldKind::Padding, 1),
                b'c' => (FieldKind::Characters, self.count_or(1)?),
                b's' => (FieldKind::ZeroTerminated, 0),
                _ if option.is_ascii_alphanumeric() => (FieldKind::Unknown(option), 0),
                _ => {
                    self.set_option(option)?;
                    continue;
                }
            };
            return Ok(Some(field));
        }
        Ok(None)
    }

    fn set_option(&mut self, option: u8) -> Result<()> {
        match option {
            b' ' => {}
            b'<' | b'>' => self.big_endian = option == b'>',
            b'!' => {
                let alignment = self.count_or(8)?;
                if !alignment.is_power_of_two() {
                    return Err(Error::runtime(format!(
                        "alignment {alignment} is not a power of 2"
                    )));
                }
                self.alignment = alignment;
            }
            _ => return Err(invalid_option(self.call, option)),
        }
        Ok(())
    }

    fn integer_size(&mut self) -> Result<usize> {
        match self.count_or(4)? {
            size @ ..=INTEGER_BYTES_MAX => Ok(size),
            size => Err(Error::runtime(format!(
                "integral size {size} is larger than limit of {INTEGER_BYTES_MAX}"
            ))),
        }
    }

    fn count_or(&mut self, default: usize) -> Result<usize> {
        let mut count = None;
        while let [digit @ b'0'..=b'9', rest @ ..] = self.rest {
            self.call.spend(1)?;
            self.rest = rest;
            let next = count.unwrap_or(0) * 10 + u64::from(digit - b'0');
            if next > i32::MAX as u64 {
                return Err(Error::runtime("integral size overflow"));
            }
            count = Some(next);
        }
        Ok(count.map_or(default, |count| count as usize))
    }

    /// The bytes that align a field at `offset`: fewer than [`INTEGER_BYTES_MAX`].
    fn padding(&self, kind: FieldKind, size: usize, offset: usize) -> usize {
        if size == 0 || kind == FieldKind::Characters {
            return 0;
        }
        // Redis masks also where the size is not a power of two.
        let mask = size.min(self.alignment) - 1;
        (mask + 1 - (offset & mask)) & mask
    }

    fn write_bits(&self, bits: u64, size: usize, output: &mut Buffer) -> Result<()> {
        let mut bytes = [0; INTEGER_BYTES_MAX];
        bytes[..8].copy_from_slice(&bits.to_le_bytes());
        if self.big_endian {
            bytes[..size].reverse();
        }
        output.push(&bytes[..size])
    }

    /// The lowest 64 bits of a field.
    fn read_bits(&self, bytes: &[u8]) -> u64 {
        let append = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
        if self.big_endian { bytes.iter().fold(0, append) } else { bytes.iter().rfold(0, append) }
    }
}

fn invalid_option(call: &Call, option: u8) -> Error {
    call.bad_argument(1, format_args!("invalid format option '{}'", char::from(option)))
}

fn size(call: &Call) -> Result<usize> {
    let format = call.string(1)?.as_bytes();
    let mut format = FormatReader::new(call, &format);
    let mut total = 0;
    while let Some((kind, size)) = format.next_field()? {
        match (kind, size) {
            (FieldKind::ZeroTerminated, _) => {
                return Err(call.bad_argument(1, "option 's' has no fixed size"));
            }
            (FieldKind::Characters, 0) => {
                return Err(call.bad_argument(1, "option 'c0' has no fixed size"));
            }
            _ => total += format.padding(kind, size, total) + size,
        }
    }
    Ok(total)
}

fn pack(call: &Call) -> Result<LuaString> {
    let format = call.string(1)?.as_bytes();
    let mut format = FormatReader::new(call, &format);
    let mut output = Buffer::new(call.lua);
    let mut position = 1;
    while let Some((kind, size)) = format.next_field()? {
        format.write_bits(0, format.padding(kind, size, output.len()), &mut output)?;
        position += usize::from(kind != FieldKind::Padding);
        // In Redis's message, a missing value is `nil`.
        let present = |expected: &str| match call.argument(position) {
            Some(_) => Ok(position),
            None => Err(call.bad_argument(position, format_args!("{expected} expected, got nil"))),
        };
        match kind {
            FieldKind::Unknown(option) => return Err(invalid_option(call, option)),
            FieldKind::Padding => output.push(&[0])?,
            FieldKind::Signed | FieldKind::Unsigned | FieldKind::Float => {
                let bits = number_to_bits(call.number(present("number")?)?, kind, size);
                format.write_bits(bits, size, &mut output)?;
            }
            FieldKind::Characters | FieldKind::ZeroTerminated => {
                let bytes = call.string(present("string")?)?.as_bytes();
                let field = if size == 0 { Some(&*bytes) } else { bytes.get(..size) };
                // Redis names the next argument.
                output.push(
                    field.ok_or_else(|| call.bad_argument(position + 1, "string too short"))?,
                )?;
                if kind == FieldKind::ZeroTerminated {
                    output.push(&[0])?;
                }
            }
        }
    }
    output.into_string(call.lua)
}

fn number_to_bits(number: f64, kind: FieldKind, size: usize) -> u64 {
    match (kind, size) {
        (FieldKind::Float, 4) => (number as f32).to_bits().into(),
        (FieldKind::Float, _) => number.to_bits(),
        _ if number < 0.0 => number as i64 as u64,
        // These two are what x86-64 makes of numbers that no integer holds.
        _ if number.is_nan() => 1 << 63,
        _ if number >= u64::MAX as f64 => 0,
        _ => number as u64,
    }
}

fn bits_to_number(bits: u64, kind: FieldKind, size: usize) -> f64 {
    match (kind, size) {
        (FieldKind::Float, 4) => f32::from_bits(bits as u32).into(),
        (FieldKind::Float, _) => f64::from_bits(bits),
        (FieldKind::Signed, 1..) => {
            let unused = 64 - 8 * size.min(8);
            ((bits << unused) as i64 >> unused) as f64
        }
        _ => bits as f64,
    }
}

/// Returns the values, and the position of the first byte that was not read.
fn unpack(call: &Call) -> Result<MultiValue> {
    let format = call.string(1)?.as_bytes();
    let mut format = FormatReader::new(call, &format);
    let data = call.string(2)?.as_bytes();
    let too_short = || call.bad_argument(2, "data string too short");
    let mut offset = match call.integer_or(3, 1)? {
        0 => return Err(call.bad_argument(3, "offset must be 1 or greater")),
        position => usize::try_from(position).map_err(|_| too_short())? - 1,
    };
    let mut values = MultiValue::new();
    while let Some((kind, mut size)) = format.next_field()? {
        offset += format.padding(kind, size, offset);
        let rest = data.get(offset..).ok_or_else(too_short)?;
        if values.len() == VALUES_MAX {
            return Err(Error::runtime("stack overflow (too many results)"));
        }
        if kind == FieldKind::ZeroTerminated {
            let end = rest.iter().position(|&byte| byte == 0);
            size = end.ok_or_else(|| Error::runtime("unfinished string in data"))?;
            offset += 1;
        } else if kind == FieldKind::Characters && size == 0 {
            let previous =
                values.pop_back().map_or(Ok(None), |value| call.coerce_number(&value))?;
            let length =
                previous.ok_or_else(|| Error::runtime("format 'c0' needs a previous size"))?;
            size = if length > -1.0 { length as usize } else { usize::MAX };
        }
        let field = rest.get(..size).ok_or_else(too_short)?;
        offset += size;
        match kind {
            FieldKind::Unknown(option) => return Err(invalid_option(call, option)),
            FieldKind::Padding => {}
            FieldKind::Signed | FieldKind::Unsigned | FieldKind::Float => {
                values.push_back(Value::Number(bits_to_number(
                    format.read_bits(field),
                    kind,
                    size,
                )));
            }
            FieldKind::Characters | FieldKind::ZeroTerminated => {
                values.push_back(Value::String(call.lua.create_string(field)?));
            }
        }
    }
    values.push_back(Value::Number((offset + 1) as f64));
    Ok(values)
}
