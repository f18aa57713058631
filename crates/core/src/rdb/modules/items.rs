//! A module's value is the id of its type, and then items, each behind a tag.

use std::borrow::Cow;

use crate::rdb::error::{Error, intact, within};
use crate::rdb::primitives::{RdbReader, put_number};
use crate::rdb::value_type::RdbType;

pub(super) const TAG_END: u8 = 0;
/// Redis also writes signed integers with this tag, in two's complement.
const TAG_INTEGER: u8 = 2;
const TAG_DOUBLE: u8 = 4;
const TAG_STRING: u8 = 5;

const VERSION_BITS: u32 = 10;
const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// The name of a module's type in nine letters of 6 bits, above the version of its encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ModuleId(pub u64);

impl ModuleId {
    /// `ReJSON-RL`, in the version that `DUMP` writes.
    pub(super) const JSON: Self = ModuleId(0x45e2_5238_df91_2c03);
    /// `MBbloom--`, in the version that `DUMP` writes.
    pub(super) const BLOOM: Self = ModuleId(0x3016_e5a2_89be_f804);

    /// The id at the start of a value. `None` unless the value is a module's.
    pub fn of_value(type_byte: u8, value: &[u8]) -> Option<Self> {
        if type_byte != RdbType::MODULE_BYTE {
            return None;
        }
        RdbReader::new(value, 0).number().ok().map(ModuleId)
    }

    /// The name that `TYPE` answers.
    pub fn name(self) -> String {
        (0..9).map(|at| char::from(LETTERS[(self.0 >> (58 - 6 * at)) as usize % 64])).collect()
    }

    /// `None` for a type that raftcache lacks.
    pub fn layout(self) -> Option<RdbType> {
        let known = [(Self::JSON, RdbType::Json), (Self::BLOOM, RdbType::Bloom)];
        let found = known.into_iter().find(|(id, _)| (id.0 ^ self.0) >> VERSION_BITS == 0);
        found.map(|(_, layout)| layout)
    }

    pub(super) fn version(self) -> u64 {
        self.0 % (1 << VERSION_BITS)
    }
}

pub(super) fn put_integer(out: &mut Vec<u8>, integer: u64) {
    out.push(TAG_INTEGER);
    put_number(out, integer);
}

pub(super) fn put_double(out: &mut Vec<u8>, double: f64) {
    out.push(TAG_DOUBLE);
    out.extend(double.to_le_bytes());
}

/// The string's bytes must follow.
pub(super) fn put_string_length(out: &mut Vec<u8>, length: u64) {
    out.push(TAG_STRING);
    put_number(out, length);
}

/// Reads the items of one value. After an error, its counts have the work so far.
pub(in crate::rdb) struct ModuleReader<'a> {
    pub input: RdbReader<'a>,
    /// The longest string that is decompressed in order to measure the value.
    pub string_bytes_max: usize,
    /// A document's text, or a filter's bits.
    pub bytes: usize,
    pub bytes_max: usize,
    /// The values in a binary encoding of a document, or the links of a filter.
    pub elements: usize,
    pub elements_max: usize,
}

impl<'a> ModuleReader<'a> {
    /// Reads the id, which must be of this type.
    pub(super) fn version(&mut self, layout: RdbType) -> Result<u64, Error> {
        let id = ModuleId(self.input.number()?);
        intact(id.layout() == Some(layout)).map(|()| id.version())
    }

    pub(super) fn tag(&mut self, expected: u8) -> Result<(), Error> {
        intact(self.input.number()? == u64::from(expected))
    }

    pub(super) fn integer<N: TryFrom<u64>>(&mut self) -> Result<N, Error> {
        self.tag(TAG_INTEGER)?;
        self.input.number()?.try_into().map_err(|_| Error::Damaged)
    }

    pub(super) fn double(&mut self) -> Result<f64, Error> {
        self.tag(TAG_DOUBLE)?;
        self.input.array().map(f64::from_le_bytes)
    }

    pub(super) fn string(&mut self) -> Result<Cow<'a, [u8]>, Error> {
        self.tag(TAG_STRING)?;
        self.input.string_within(self.string_bytes_max)
    }

    /// Passes a string without decompressing it, and adds it to `bytes`.
    pub(super) fn deferred_string(&mut self) -> Result<DeferredString<'a>, Error> {
        self.tag(TAG_STRING)?;
        let (input, length) = (self.input.clone(), self.input.skip_string()?);
        self.bytes += length;
        within(self.bytes, self.bytes_max).map(|()| DeferredString { input, length })
    }
}

/// A string whose declared length is known.
pub(super) struct DeferredString<'a> {
    input: RdbReader<'a>,
    pub length: usize,
}

impl<'a> DeferredString<'a> {
    pub fn read(mut self) -> Result<Cow<'a, [u8]>, Error> {
        self.input.string()
    }
}
