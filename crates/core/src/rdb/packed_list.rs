//! Lists of strings and integers inside one RDB string. Headers are little-endian.
//!
//! | format | header, in bytes | item | end |
//! | --- | --- | --- | --- |
//! | listpack | size 4, count 2 | tag, data, its own size | `0xff` |
//! | ziplist | size 4, offset of the last item 4, count 2 | the previous item's size, tag, data | `0xff` |
//! | intset | width 4, count 4 | an integer | |

use std::borrow::Cow;

use super::error::{Error, intact};
use super::primitives::{RdbReader, decimal};

const END: u8 = 0xff;
/// The count in the header of a list that has, or once had, so many items.
const UNCOUNTED: u16 = u16::MAX;

#[derive(Clone, Copy, Debug)]
pub(super) enum PackedItem<'a> {
    Text(&'a [u8]),
    Integer(i64),
}

#[derive(Clone, Copy)]
enum Packing {
    Listpack,
    Ziplist,
    Intset { width: usize },
}

/// Reads forward only, so it skips the sizes that serve the other direction.
pub(super) struct PackedList<'a> {
    input: RdbReader<'a>,
    packing: Packing,
    /// Items that the header still promises.
    left: Option<u32>,
}

pub(super) type OpenPacked = for<'a> fn(&'a [u8]) -> Result<PackedList<'a>, Error>;

pub(super) fn listpack(bytes: &[u8]) -> Result<PackedList<'_>, Error> {
    terminated(bytes, Packing::Listpack, 0)
}

pub(super) fn ziplist(bytes: &[u8]) -> Result<PackedList<'_>, Error> {
    terminated(bytes, Packing::Ziplist, 4)
}

fn terminated(bytes: &[u8], packing: Packing, skipped: usize) -> Result<PackedList<'_>, Error> {
    let mut input = RdbReader::new(bytes.strip_suffix(&[END]).ok_or(Error::Damaged)?, 0);
    intact(u32::from_le_bytes(input.array()?) as usize == bytes.len())?;
    input.bytes(skipped)?;
    let count = u16::from_le_bytes(input.array()?);
    Ok(PackedList { input, packing, left: (count != UNCOUNTED).then_some(count.into()) })
}

pub(super) fn intset(bytes: &[u8]) -> Result<PackedList<'_>, Error> {
    let mut input = RdbReader::new(bytes, 0);
    let width = u32::from_le_bytes(input.array()?) as usize;
    intact(matches!(width, 2 | 4 | 8))?;
    let left = Some(u32::from_le_bytes(input.array()?));
    Ok(PackedList { input, packing: Packing::Intset { width }, left })
}

impl<'a> PackedList<'a> {
    /// If the header and the bytes disagree, this is true and the next read fails.
    pub fn has_more(&self) -> bool {
        !self.input.is_empty() || self.left.is_some_and(|left| left > 0)
    }

    pub fn item(&mut self) -> Result<PackedItem<'a>, Error> {
        if let Some(left) = &mut self.left {
            *left = left.checked_sub(1).ok_or(Error::Damaged)?;
        }
        match self.packing {
            Packing::Listpack => listpack_item(&mut self.input),
            Packing::Ziplist => ziplist_item(&mut self.input),
            Packing::Intset { width } => self.input.signed(width).map(PackedItem::Integer),
        }
    }

    pub fn text(&mut self) -> Result<Cow<'a, [u8]>, Error> {
        Ok(match self.item()? {
            PackedItem::Text(text) => text.into(),
            PackedItem::Integer(number) => decimal(number),
        })
    }

    pub fn integer<T: TryFrom<i64>>(&mut self) -> Result<T, Error> {
        match self.item()? {
            PackedItem::Integer(number) => T::try_from(number).map_err(|_| Error::Damaged),
            PackedItem::Text(_) => Err(Error::Damaged),
        }
    }
}

fn text_item<'a>(length: u32, input: &mut RdbReader<'a>) -> Result<PackedItem<'a>, Error> {
    input.bytes(length as usize).map(PackedItem::Text)
}

fn listpack_item<'a>(input: &mut RdbReader<'a>) -> Result<PackedItem<'a>, Error> {
    let (before, tag) = (input.rest.len(), input.byte()?);
    let item = match tag {
        0x00..=0x7f => PackedItem::Integer(tag.into()),
        0x80..=0xbf => text_item((tag & 0x3f).into(), input)?,
        0xc0..=0xdf => {
            PackedItem::Integer(((i16::from_be_bytes([tag, input.byte()?]) << 3) >> 3).into())
        }
        0xe0..=0xef => text_item(u16::from_be_bytes([tag & 0xf, input.byte()?]).into(), input)?,
        0xf0 => text_item(u32::from_le_bytes(input.array()?), input)?,
        0xf1..=0xf4 => PackedItem::Integer(input.signed([2, 3, 4, 8][usize::from(tag - 0xf1)])?),
        _ => return Err(Error::Damaged),
    };
    let digits = size_digits(before - input.rest.len());
    let leading_zeros = usize::from(input.rest.first() == Some(&0));
    input.bytes(leading_zeros + digits)?;
    Ok(item)
}

/// A listpack has an item's size in base 128.
fn size_digits(size: usize) -> usize {
    size.ilog2() as usize / 7 + 1
}

impl PackedItem<'_> {
    /// Redis 7.0 puts a zero before the highest size of two or more digits. Redis 8.8 and Valkey 9.1 do not, and neither
    /// side reads the other's form. We read both, and write the newer.
    pub fn has_ambiguous_size(&self) -> bool {
        matches!(self, PackedItem::Text(text) if matches!(text.len() + 5, 0x3fff | 0x1f_ffff | 0xfff_ffff))
    }
}

fn ziplist_item<'a>(input: &mut RdbReader<'a>) -> Result<PackedItem<'a>, Error> {
    if input.byte()? == 0xfe {
        input.bytes(4)?;
    }
    let width = match input.byte()? {
        tag @ 0x00..=0x3f => return text_item(tag.into(), input),
        tag @ 0x40..=0x7f => {
            return text_item(u16::from_be_bytes([tag & 0x3f, input.byte()?]).into(), input);
        }
        0x80 => return text_item(u32::from_be_bytes(input.array()?), input),
        tag @ 0xf1..=0xfd => return Ok(PackedItem::Integer((tag - 0xf1).into())),
        0xfe => 1,
        0xc0 => 2,
        0xf0 => 3,
        0xd0 => 4,
        0xe0 => 8,
        _ => return Err(Error::Damaged),
    };
    input.signed(width).map(PackedItem::Integer)
}

/// Encodes a listpack of less than 4 GiB.
pub(super) fn to_listpack(items: &[PackedItem<'_>]) -> Vec<u8> {
    let mut out = vec![0; 4];
    out.extend(u16::try_from(items.len()).unwrap_or(UNCOUNTED).to_le_bytes());
    for item in items {
        let start = out.len();
        match *item {
            PackedItem::Integer(number @ 0..128) => out.push(number as u8),
            PackedItem::Integer(number @ -4096..4096) => {
                out.extend((0xc000 | (number as u16 & 0x1fff)).to_be_bytes())
            }
            PackedItem::Integer(number) => match i32::try_from(number) {
                Ok(number) => out.extend([0xf3].into_iter().chain(number.to_le_bytes())),
                Err(_) => out.extend([0xf4].into_iter().chain(number.to_le_bytes())),
            },
            PackedItem::Text(text) => {
                match text.len() as u32 {
                    length @ 0..64 => out.push(0x80 | length as u8),
                    length @ 64..4096 => out.extend((0xe000 | length as u16).to_be_bytes()),
                    length => out.extend([0xf0].into_iter().chain(length.to_le_bytes())),
                }
                out.extend_from_slice(text);
            }
        }
        let size = out.len() - start;
        let digits = size_digits(size);
        out.push((size >> (7 * (digits - 1))) as u8);
        out.extend((0..digits - 1).rev().map(|digit| (size >> (7 * digit)) as u8 | 0x80));
    }
    out.push(END);
    let size = out.len() as u32;
    out[..4].copy_from_slice(&size.to_le_bytes());
    out
}
