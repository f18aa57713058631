//! A string or a small collection as the difference from its previous value. A format of level 3.
//!
//! ```text
//! edit   new bytes, behind their length | offset in the base, varint | bytes to copy from there, varint
//! ```
//!
//! The base continues with zeros, as a string does for `SETBIT` and `SETRANGE`.

use bytes::Bytes;

use crate::collection::SMALL_BYTES_MAX;
use crate::types::wire::{get_bytes, get_varint, put_bytes, put_varint};
use crate::types::{ValueKind, Version};

const WHAT: &str = "delta of a value";
/// A shorter match is not worth an edit.
const MATCH_BYTES_MIN: usize = 16;
/// After a shorter match, a small base is searched for a better one: its elements may have shifted.
const GOOD_MATCH_BYTES: usize = 64;
/// Bounds the time that apply spends on one delta.
const SEARCHES_MAX: usize = 32;
/// Bytes that count as new after a mismatch.
const SKIPPED_BYTES: usize = 8;
/// Bytes that one `memcmp` compares.
const BLOCK_BYTES: usize = 256;
/// Each overwrite copies a chunk, so more of them cost more than a copy of the value.
const OVERWRITES_MAX: usize = 256;

/// The edits that make a key's value from its previous one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ValueDelta {
    /// The version of the previous value; `None` if the key was absent.
    pub base: Option<Version>,
    pub kind: ValueKind,
    /// The stored length of the new value.
    pub value_bytes: u32,
    /// By how much that exceeds the stored length of the previous value.
    pub added_bytes: u32,
    /// They apply to the plain bytes of the previous value. Empty if the stored bytes stay.
    pub edits: Bytes,
}

impl ValueDelta {
    pub fn keeps_value(&self) -> bool {
        self.edits.is_empty()
    }

    /// The edits from `base` to `new`; `None` if they would take more than half of `new`.
    pub fn edits_between(base: &[u8], new: &[u8]) -> Option<Bytes> {
        let suffix = common_suffix(base, new);
        let head = &new[..new.len() - suffix];
        let mut searches_left = if base.len() <= SMALL_BYTES_MAX { SEARCHES_MAX } else { 0 };
        // `head[written..at]` are new bytes. `from` is where the base would continue.
        let (mut edits, mut written, mut at, mut from) = (Vec::new(), 0, 0, 0);
        while at < head.len() {
            let rest = &head[at..];
            let mut count = match_at(base, from, rest);
            if count < GOOD_MATCH_BYTES && rest.len() >= GOOD_MATCH_BYTES && searches_left > 0 {
                searches_left -= 1;
                let wanted = &rest[..MATCH_BYTES_MIN];
                if let Some(found) = base.windows(MATCH_BYTES_MIN).position(|some| some == wanted) {
                    (count, from) = (count, from).max((match_at(base, found, rest), found));
                }
            }
            if count >= MATCH_BYTES_MIN {
                put_edit(&mut edits, &head[written..at], from, count);
                written = at + count;
            } else {
                count = SKIPPED_BYTES.min(rest.len());
            }
            (at, from) = (at + count, from + count);
            if edits.len() + at - written > new.len() / 2 {
                return None;
            }
        }
        put_edit(&mut edits, &head[written..], base.len() - suffix, suffix);
        Some(edits.into_boxed_slice().into())
    }

    /// The edits to a string of `length` in which no byte has moved; `None` as for `edits_between`. `parts` are its only
    /// parts that may have changed, in their order: the offset, the bytes of the base, and the new bytes.
    pub fn edits_in_place<'a>(
        parts: impl Iterator<Item = (usize, &'a [u8], &'a [u8])>,
        length: usize,
    ) -> Option<Bytes> {
        // `pending` are the new bytes before `end`.
        let (mut edits, mut pending, mut end) = (Vec::new(), Vec::new(), 0);
        for (offset, base, new) in parts {
            let mut at = match_at(base, 0, new);
            while at < new.len() {
                if offset + at > end {
                    put_edit(&mut edits, &pending, end, offset + at - end);
                    pending.clear();
                }
                let after = new.len().min(at + SKIPPED_BYTES);
                pending.extend_from_slice(&new[at..after]);
                end = offset + after;
                at = after + match_at(base, after, &new[after..]);
            }
            if edits.len() + pending.len() > length / 2 {
                return None;
            }
        }
        put_edit(&mut edits, &pending, end, length - end);
        Some(edits.into_boxed_slice().into())
    }

    /// The new bytes with their offsets, if they are few, and all other bytes keep their places. They lie within
    /// `value_bytes`.
    pub fn overwrites(&self) -> Option<Vec<(usize, Bytes)>> {
        let (mut edits, mut overwrites, mut at) = (self.edits.clone(), Vec::new(), 0_usize);
        while !edits.is_empty() {
            let new = get_bytes(&mut edits, WHAT).ok()?;
            let mut number = || usize::try_from(get_varint(&mut edits, WHAT).ok()?).ok();
            let (from, count, end) = (number()?, number()?, at.checked_add(new.len())?);
            if (count > 0 && from != end) || overwrites.len() == OVERWRITES_MAX {
                return None;
            }
            overwrites.push((at, new));
            at = end.checked_add(count)?;
        }
        (at == self.value_bytes as usize).then_some(overwrites)
    }

    /// The new value; `None` if the edits are malformed. The caller has bounded `value_bytes`.
    pub fn apply(&self, base: &[u8]) -> Option<Vec<u8>> {
        let (mut edits, length) = (self.edits.clone(), self.value_bytes as usize);
        let mut value = Vec::with_capacity(length);
        while !edits.is_empty() {
            value.extend_from_slice(&get_bytes(&mut edits, WHAT).ok()?);
            let mut number = || usize::try_from(get_varint(&mut edits, WHAT).ok()?).ok();
            let (from, count) = (number()?, number()?);
            let end = value.len().checked_add(count).filter(|end| *end <= length)?;
            let copied = base.get(from..).unwrap_or_default();
            value.extend_from_slice(&copied[..count.min(copied.len())]);
            value.resize(end, 0);
        }
        (value.len() == length).then_some(value)
    }
}

fn put_edit(out: &mut Vec<u8>, new: &[u8], from: usize, count: usize) {
    put_bytes(out, new);
    put_varint(out, from as u64);
    put_varint(out, count as u64);
}

/// How many of the first bytes of `new` the base has at `from`.
fn match_at(base: &[u8], from: usize, new: &[u8]) -> usize {
    let base = base.get(from..).unwrap_or_default();
    let blocks =
        base.as_chunks::<BLOCK_BYTES>().0.iter().zip(new.as_chunks::<BLOCK_BYTES>().0.iter());
    let equal = BLOCK_BYTES * blocks.take_while(|(a, b)| a == b).count();
    let padded = base[equal..].iter().chain(std::iter::repeat(&0));
    equal + padded.zip(&new[equal..]).take_while(|(a, b)| a == b).count()
}

fn common_suffix(base: &[u8], new: &[u8]) -> usize {
    let blocks = base.rchunks_exact(BLOCK_BYTES).zip(new.rchunks_exact(BLOCK_BYTES));
    let equal = BLOCK_BYTES * blocks.take_while(|(a, b)| a == b).count();
    let (base, new) = (&base[..base.len() - equal], &new[..new.len() - equal]);
    equal + base.iter().rev().zip(new.iter().rev()).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn applied(edits: Bytes, base: &[u8], length: usize) -> Option<Vec<u8>> {
        let (kind, value_bytes) = (ValueKind::Bytes, length as u32);
        ValueDelta { base: None, kind, value_bytes, added_bytes: 0, edits }.apply(base)
    }

    #[test]
    fn golden_bytes() {
        let edits = Bytes::from_static(b"\x00\x01\x02\x01x\x03\x03");
        assert_eq!(applied(edits, b"abcd", 6).unwrap(), b"bcxd\0\0");
    }

    proptest! {
        #[test]
        fn splices_give_short_edits_that_restore_the_value(
            base in vec(any::<u8>(), 2_000..4_000),
            splices in vec((0..1_800usize, 0..20usize, vec(any::<u8>(), 0..20)), 0..4),
            zeros in 0..2usize,
        ) {
            let mut new = base.clone();
            for (at, removed, added) in splices {
                new.splice(at..at + removed, added);
            }
            new.resize(new.len() + 900 * zeros, 0);
            let edits = ValueDelta::edits_between(&base, &new).unwrap();
            prop_assert!(edits.len() < 300, "{}", edits.len());
            prop_assert_eq!(applied(edits, &base, new.len()), Some(new));
        }

        #[test]
        fn edits_in_place_restore_the_value_in_both_ways(
            base in vec(0..3u8, 2_000..3_000),
            writes in vec((0..3_500usize, vec(0..3u8, 1..20)), 0..6),
        ) {
            let mut new = base.clone();
            for (at, bytes) in writes {
                new.resize(new.len().max(at + bytes.len()), 0);
                new[at..][..bytes.len()].copy_from_slice(&bytes);
            }
            let olds = base.chunks(500).chain(std::iter::repeat(&[][..]));
            let parts = olds.zip(new.chunks(500)).enumerate().map(|(n, (old, new))| (500 * n, old, new));
            let edits = ValueDelta::edits_in_place(parts, new.len()).unwrap();
            prop_assert!(edits.len() < 300, "{}", edits.len());
            let (kind, value_bytes) = (ValueKind::Bytes, new.len() as u32);
            let delta = ValueDelta { base: None, kind, value_bytes, added_bytes: 0, edits };
            let mut overwritten = base.clone();
            overwritten.resize(new.len(), 0);
            for (at, bytes) in delta.overwrites().unwrap() {
                overwritten[at..][..bytes.len()].copy_from_slice(&bytes);
            }
            prop_assert_eq!(&overwritten, &new);
            prop_assert_eq!(delta.apply(&base), Some(new));
        }

        #[test]
        fn any_edits_give_the_stated_length_or_nothing(edits in vec(0..5u8, 0..9), length in 0..9usize) {
            prop_assert!(applied(edits.into(), b"ab", length).is_none_or(|value| value.len() == length));
        }
    }
}
