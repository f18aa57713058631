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
    let blocks = base.chunks_exact(BLOCK_BYTES).zip(new.chunks_exact(BLOCK_BYTES));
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
        fn any_edits_give_the_stated_length_or_nothing(edits in vec(0..5u8, 0..9), length in 0..9usize) {
            prop_assert!(applied(edits.into(), b"ab", length).is_none_or(|value| value.len() == length));
        }
    }
}
