//! The entries of pages and of inline containers. A format of level 4.

use crate::budget::{Error, ensure};
use crate::packed::{
    put_varint, take_byte, take_bytes, take_len, take_u64, take_value, take_varint,
};

/// Bounds the recursion over a forged tree. No tree of `u32::MAX` entries is as high.
pub const HEIGHT_MAX: usize = 20;

/// What an entry consists of.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// A byte. A leaf holds whole characters.
    Text,
    /// A value.
    Elements,
    /// A name and a value. Inline only.
    Members,
    /// A serial number, which is the key, then a name and a value.
    NumberedMembers,
    /// A key of 8 bytes.
    Index,
}

/// Name and value are packed. Parts that the layout lacks are 0 or empty.
#[derive(Clone, Copy, Default)]
pub struct Entry<'a> {
    pub key: u64,
    pub name: &'a [u8],
    pub value: &'a [u8],
}

impl Layout {
    #[inline]
    pub fn take<'a>(self, input: &mut &'a [u8]) -> Result<Entry<'a>, Error> {
        let mut entry = Entry::default();
        match self {
            Layout::Text => entry.value = take_bytes(input, 1)?,
            Layout::Index => entry.key = take_u64(input)?,
            Layout::Elements => entry.value = take_value(input)?,
            Layout::Members | Layout::NumberedMembers => {
                if self == Layout::NumberedMembers {
                    entry.key = take_varint(input)?;
                }
                entry.name = take_value(input)?;
                entry.value = take_value(input)?;
            }
        }
        Ok(entry)
    }

    /// Splits off the bytes of `count` entries.
    pub fn take_many<'a>(self, input: &mut &'a [u8], count: usize) -> Result<&'a [u8], Error> {
        let mut rest = *input;
        match self {
            Layout::Text => return take_bytes(input, count),
            Layout::Index => return take_bytes(input, count.saturating_mul(8)),
            Layout::NumberedMembers => {
                for _ in 0..count {
                    self.take(&mut rest)?;
                }
            }
            Layout::Elements | Layout::Members => {
                for _ in 0..count << usize::from(self == Layout::Members) {
                    take_value(&mut rest)?;
                }
            }
        }
        take_bytes(input, input.len() - rest.len())
    }

    /// Writes what precedes the value of an element or member.
    pub fn put_prefix(self, out: &mut Vec<u8>, entry: &Entry<'_>) {
        if self == Layout::NumberedMembers {
            put_varint(out, entry.key);
        }
        out.extend_from_slice(entry.name);
    }

    pub fn has_values(self) -> bool {
        !matches!(self, Layout::Text | Layout::Index)
    }
}

/// An empty tree has no root.
#[derive(Clone, Copy)]
pub struct Tree {
    pub layout: Layout,
    pub root: u64,
    pub len: usize,
}

/// An entry of a branch.
#[derive(Clone, Copy)]
pub struct Child {
    pub id: u64,
    /// Entries in its leaves. Invariant: not 0.
    pub len: usize,
    pub first_key: u64,
}

impl Child {
    #[inline]
    pub fn take(input: &mut &[u8]) -> Result<Child, Error> {
        let child = Child {
            id: take_varint(input)?,
            len: take_len(input)?,
            first_key: take_varint(input)?,
        };
        ensure(child.len > 0)?;
        Ok(child)
    }

    pub fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.id);
        put_varint(out, self.len as u64);
        put_varint(out, self.first_key);
    }
}

pub struct Page<'a> {
    /// 0 for a leaf.
    pub height: usize,
    pub entries: &'a [u8],
}

impl<'a> Page<'a> {
    /// `expected_height` is `None` for a root. Falling heights rule out cycles.
    pub fn decode(mut record: &'a [u8], expected_height: Option<usize>) -> Result<Self, Error> {
        let height = usize::from(take_byte(&mut record)?);
        ensure(height <= HEIGHT_MAX && expected_height.is_none_or(|expected| expected == height))?;
        ensure(!record.is_empty())?;
        Ok(Page { height, entries: record })
    }
}
