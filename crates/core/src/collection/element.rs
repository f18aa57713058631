//! One shape for the elements of all types.
//!
//! | type | key | value |
//! | --- | --- | --- |
//! | hash | field | value |
//! | record map | name of the record | its bytes |
//! | list, set | element | empty |
//! | sorted set | member | score, little-endian |
//! | stream | id, big-endian | a count, then that many fields and values with their lengths |

use std::ops::Range;
use std::sync::Arc;

use bytes::BufMut as _;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::summary::RunSummary;
use crate::types::CollectionType;

#[derive(Clone, Copy, Debug)]
pub struct Element<'a> {
    /// Trees sort by this number, then by the key. In a list it is a serial number that only `diff` reads.
    pub order: u64,
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// Holds key and value, if they are long.
    pub blob: Option<&'a Blob>,
}

impl<'a> Element<'a> {
    #[inline]
    pub fn new(order: u64, key: &'a [u8], value: &'a [u8]) -> Self {
        Element { order, key, value, blob: None }
    }

    pub fn payload_bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }

    pub fn summary(&self, collection_type: CollectionType) -> RunSummary {
        #[cfg(test)]
        super::tests::count_visit();
        let hash = self.blob.map_or_else(|| hash(self.key, self.value), Blob::hash);
        RunSummary::of_element(collection_type, self.payload_bytes(), hash)
    }

    /// The index of scores omits a value that `order` implies.
    #[inline]
    pub fn score(&self) -> f64 {
        match self.value.first_chunk() {
            Some(bytes) => f64::from_le_bytes(*bytes),
            None if self.order & SIGN == 0 => f64::from_bits(!self.order),
            None => f64::from_bits(self.order ^ SIGN),
        }
    }

    /// This member of a sorted set as the index of scores holds it.
    pub fn by_score(&self) -> Self {
        let score = self.score();
        let keeps_value = self.blob.is_some() || score.to_bits() == SIGN;
        let value = if keeps_value { self.value } else { &[] };
        Element { order: score_order(score), value, ..*self }
    }

    pub fn shares_blob(&self, other: &Element<'_>) -> bool {
        self.blob.zip(other.blob).is_some_and(|(a, b)| Arc::ptr_eq(&a.0, &b.0))
    }

    pub fn is_intact(&self) -> bool {
        self.blob.is_none_or(|blob| blob.hash() == hash(self.key, self.value))
    }
}

/// Overwrites bytes of a value, and returns whether it has changed any.
pub type ValueEdit<'a> = &'a mut dyn FnMut(&mut [u8]) -> bool;

/// Takes no seed, so a digest holds in every cluster.
fn hash(key: &[u8], value: &[u8]) -> u64 {
    xxh3_64_with_seed(value, xxh3_64(key))
}

const SIGN: u64 = 1 << 63;

/// A number that sorts as the score does. Both zeros give the same.
pub fn score_order(score: f64) -> u64 {
    let bits = if score == 0.0 { 0 } else { score.to_bits() };
    if bits & SIGN == 0 { bits | SIGN } else { !bits }
}

pub fn is_score(value: &[u8]) -> bool {
    value.try_into().is_ok_and(|bytes| !f64::from_le_bytes(bytes).is_nan())
}

/// A long element: hash, key length, key, value. A write to its leaf neither copies nor hashes it.
#[derive(Clone, Debug)]
pub struct Blob(pub Arc<[u8]>);

impl Blob {
    const HEADER: usize = 12;

    pub fn new(key: &[u8], value: &[u8]) -> Self {
        let (hash, key_len) = (hash(key, value).to_le_bytes(), (key.len() as u32).to_le_bytes());
        // Filled in place: an `Arc` made from a `Vec` allocates and copies again.
        let mut bytes: Arc<[u8]> =
            std::iter::repeat_n(0, Self::HEADER + key.len() + value.len()).collect();
        let mut rest = Arc::get_mut(&mut bytes).expect("it is not shared yet");
        for part in [&hash[..], &key_len, key, value] {
            rest.put_slice(part);
        }
        Blob(bytes)
    }

    /// Changes the value in place, or in a copy if the blob is shared.
    pub fn edit_value(&mut self, edit: ValueEdit<'_>) -> bool {
        let (header, data) = Arc::make_mut(&mut self.0).split_at_mut(Self::HEADER);
        let key_len = u32::from_le_bytes(*header.last_chunk().expect("a blob has a header"));
        let (key, value) = data.split_at_mut(key_len as usize);
        let is_changed = edit(value);
        if is_changed {
            header[..8].copy_from_slice(&hash(key, value).to_le_bytes());
        }
        is_changed
    }

    fn hash(&self) -> u64 {
        u64::from_le_bytes(*self.0.first_chunk().expect("a blob has a header"))
    }

    /// `None` if the key length is damaged.
    #[inline]
    pub fn element(&self, order: u64) -> Option<Element<'_>> {
        let (header, data) = self.0.split_at_checked(Self::HEADER)?;
        let key_len = u32::from_le_bytes(*header.last_chunk()?);
        let (key, value) = data.split_at_checked(key_len as usize)?;
        Some(Element { order, key, value, blob: Some(self) })
    }
}

pub fn has_values(collection_type: CollectionType) -> bool {
    !matches!(collection_type, CollectionType::List | CollectionType::Set)
}

pub fn clamp(ranks: Range<usize>, len: usize) -> Range<usize> {
    let end = ranks.end.min(len);
    ranks.start.min(end)..end
}

/// Reads what `wire::put_varint` wrote, from borrowed bytes. Refuses every other encoding of the number.
#[inline]
pub fn take_varint(input: &mut &[u8]) -> Option<u64> {
    let first = *input.split_off_first()?;
    if first < 0x80 {
        return Some(first.into());
    }
    let mut value = u64::from(first & 0x7f);
    for shift in (7..64).step_by(7) {
        let byte = *input.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return (byte != 0 && (shift < 63 || byte == 1)).then_some(value);
        }
    }
    None
}

#[inline]
pub fn take_usize(input: &mut &[u8]) -> Option<usize> {
    take_varint(input)?.try_into().ok()
}

/// Reads what `wire::put_bytes` wrote.
#[inline]
pub fn take_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_usize(input)?;
    input.split_off(..len)
}
