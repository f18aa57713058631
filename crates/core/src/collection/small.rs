//! The small form: packed bytes that are the value of an ordinary cache entry. A format of level 2.
//!
//! | bytes | contents |
//! | --- | --- |
//! | 0 | type |
//! | 1..3 | number of elements, little-endian |
//! | 3.. | for each element the key, and the value if the type has values, each behind its length as a varint |
//!
//! A hash and a record map keep the order of insertion. A set is sorted by `compare_members`, a sorted set by score
//! and member.

use std::cmp::Ordering;
use std::ops::Range;

use super::element::{Element, has_values, is_score, score_order, take_bytes};
use crate::types::{CollectionType, Level, wire};

/// Most bytes of a small value of any type.
pub const SMALL_BYTES_MAX: usize = 8 * 1024;

/// The offset of the first element.
pub const HEADER: usize = 3;

const _: () = assert!(SMALL_BYTES_MAX <= u16::MAX as usize);

/// Whether a value may have the small form. Each write copies and hashes all of it, so lists and Bloom filters leave
/// it early. Hashes and sets stay longer, because clients of Redis see their order.
pub fn fits(collection_type: CollectionType, len: usize, bytes: usize) -> bool {
    match collection_type {
        CollectionType::Hash | CollectionType::Set | CollectionType::Json => {
            len <= 512 && bytes <= SMALL_BYTES_MAX
        }
        CollectionType::SortedSet => len <= 128 && bytes <= 4 * 1024,
        CollectionType::List | CollectionType::Bloom => len <= 128 && bytes <= 1024,
        CollectionType::Stream => false,
    }
}

pub fn empty(collection_type: CollectionType) -> &'static [u8] {
    static EMPTY: [[u8; HEADER]; 8] =
        [[1, 0, 0], [2, 0, 0], [3, 0, 0], [4, 0, 0], [5, 0, 0], [6, 0, 0], [7, 0, 0], [8, 0, 0]];
    &EMPTY[usize::from(collection_type.tag()) - 1]
}

#[inline]
pub fn type_of(bytes: &[u8]) -> CollectionType {
    CollectionType::from_tag(bytes[0]).expect("small bytes are validated where they enter")
}

#[inline]
pub fn len(bytes: &[u8]) -> usize {
    u16::from_le_bytes([bytes[1], bytes[2]]).into()
}

fn set_len(bytes: &mut [u8], len: usize) {
    bytes[1..HEADER].copy_from_slice(&(len as u16).to_le_bytes());
}

/// A total order of bytes that sorts decimal integers by value, without parsing them.
pub fn compare_members(a: &[u8], b: &[u8]) -> Ordering {
    match (a.first() == Some(&b'-'), b.first() == Some(&b'-')) {
        (false, false) => (a.len(), a).cmp(&(b.len(), b)),
        (true, true) => (b.len(), b).cmp(&(a.len(), a)),
        (a_is_negative, b_is_negative) => b_is_negative.cmp(&a_is_negative),
    }
}

pub fn compare_scored(a: &Element<'_>, b: &Element<'_>) -> Ordering {
    (score_order(a.score()), a.key).cmp(&(score_order(b.score()), b.key))
}

/// Reads the elements from the front.
#[derive(Clone)]
pub struct Unpacker<'a> {
    rest: &'a [u8],
    has_values: bool,
}

impl<'a> Unpacker<'a> {
    pub fn starting_at(bytes: &'a [u8], rank: usize) -> Self {
        let has_values = has_values(type_of(bytes));
        if rank >= len(bytes) {
            return Unpacker { rest: &[], has_values };
        }
        let mut elements = Unpacker { rest: &bytes[HEADER..], has_values };
        elements.by_ref().take(rank).for_each(drop);
        elements
    }

    /// An element starts at `offset`, or the bytes end there.
    #[inline]
    pub fn at_offset(bytes: &'a [u8], offset: usize) -> Self {
        Unpacker { rest: &bytes[offset..], has_values: has_values(type_of(bytes)) }
    }
}

impl<'a> Iterator for Unpacker<'a> {
    type Item = Element<'a>;

    #[inline]
    fn next(&mut self) -> Option<Element<'a>> {
        #[cfg(test)]
        super::tests::count_visit();
        let key = take_bytes(&mut self.rest)?;
        let value = if self.has_values { take_bytes(&mut self.rest)? } else { &[] };
        Some(Element::new(0, key, value))
    }
}

/// Where the element at `rank` starts, or the end.
pub fn offset(bytes: &[u8], rank: usize) -> usize {
    bytes.len() - Unpacker::starting_at(bytes, rank).rest.len()
}

/// Where each element starts.
pub fn offsets(bytes: &[u8]) -> Vec<u16> {
    let mut elements = Unpacker::at_offset(bytes, HEADER);
    let next = |_| {
        let offset = bytes.len() - elements.rest.len();
        elements.next();
        offset as u16
    };
    (0..len(bytes)).map(next).collect()
}

/// The first element from the offset `start` on that matches, and its bytes. Without one, the empty span at the end.
pub fn find(
    bytes: &[u8],
    mut start: usize,
    matches: impl Fn(&Element<'_>) -> bool,
) -> (Range<usize>, Option<Element<'_>>) {
    let mut elements = Unpacker::at_offset(bytes, start);
    while let Some(element) = elements.next() {
        let end = bytes.len() - elements.rest.len();
        if matches(&element) {
            return (start..end, Some(element));
        }
        start = end;
    }
    (start..start, None)
}

pub fn find_key<'a>(bytes: &'a [u8], key: &[u8]) -> (Range<usize>, Option<Element<'a>>) {
    // Keys of one collection often differ only at their end.
    find(bytes, HEADER, |element| element.key.last() == key.last() && element.key == key)
}

/// The size of a key or a value with its length. A length of three bytes never fits.
#[inline]
pub fn packed_bytes(len: usize) -> usize {
    len + 1 + usize::from(len >= 0x80)
}

/// Writes an element in place of `span`, which is empty or one element. Returns false and changes nothing if the
/// result needs the large form.
pub fn put(bytes: &mut Vec<u8>, span: Range<usize>, key: &[u8], value: &[u8]) -> bool {
    let (collection_type, old_bytes) = (type_of(bytes), bytes.len());
    let parts = &[key, value][..1 + usize::from(has_values(collection_type))];
    let added: usize = parts.iter().map(|part| packed_bytes(part.len())).sum();
    let new_len = len(bytes) + usize::from(span.is_empty());
    let new_bytes = old_bytes - span.len() + added;
    if !fits(collection_type, new_len, new_bytes) {
        return false;
    }
    if new_bytes != old_bytes {
        bytes.resize(new_bytes.max(old_bytes), 0);
        bytes.copy_within(span.end..old_bytes, span.start + added);
        bytes.truncate(new_bytes);
    }
    let mut gap = &mut bytes[span.start..span.start + added];
    for part in parts {
        wire::put_bytes(&mut gap, part);
    }
    set_len(bytes, new_len);
    true
}

pub fn remove(bytes: &mut Vec<u8>, span: Range<usize>, elements: usize) {
    let new_len = len(bytes) - elements;
    bytes.drain(span);
    set_len(bytes, new_len);
}

/// The lowest level that has this small value, which need not be valid.
pub fn small_level(bytes: &[u8]) -> Level {
    bytes
        .first()
        .copied()
        .and_then(CollectionType::from_tag)
        .map_or(Level::TWO, CollectionType::level)
}

/// Checks a small value from a disk or a peer.
///
/// # Errors
/// Unless writes can produce exactly these bytes, with at least one element.
pub fn validate_small(bytes: &[u8]) -> Result<CollectionType, wire::Error> {
    let what = "small collection";
    let &[tag, _, _, ..] = bytes else { return Err(wire::Error::Short { what }) };
    let collection_type =
        CollectionType::from_tag(tag).ok_or(wire::Error::Tag { what, tag: tag.into() })?;
    let len = len(bytes);
    if len == 0 || !fits(collection_type, len, bytes.len()) {
        return Err(wire::Error::Malformed { what });
    }
    let (mut unpacker, mut elements) = (Unpacker::starting_at(bytes, 0), Vec::with_capacity(len));
    for _ in 0..len {
        elements.push(unpacker.next().ok_or(wire::Error::Short { what })?);
    }
    let is_canonical = match collection_type {
        CollectionType::List | CollectionType::Stream => true,
        CollectionType::Set => elements.is_sorted_by(|a, b| compare_members(a.key, b.key).is_lt()),
        CollectionType::Hash | CollectionType::Json | CollectionType::Bloom => {
            has_unique_keys(elements)
        }
        CollectionType::SortedSet => {
            elements.iter().all(|element| is_score(element.value))
                && elements.is_sorted_by(|a, b| compare_scored(a, b).is_lt())
                && has_unique_keys(elements)
        }
    };
    let is_valid = is_canonical && unpacker.rest.is_empty();
    is_valid.then_some(collection_type).ok_or(wire::Error::Malformed { what })
}

pub fn has_unique_keys(mut elements: Vec<Element<'_>>) -> bool {
    elements.sort_unstable_by_key(|element| element.key);
    elements.windows(2).all(|pair| pair[0].key != pair[1].key)
}
