//! A long string as a list of chunks, so that an edit copies only the chunks that it touches. A format of level 3.
//!
//! Invariant: all chunks but the last are full. Only a value that still lacks pages of a transfer may break this.

use std::ops::Range;

use bytes::Bytes;

use super::Relocator;
use super::element::{clamp, take_varint};
use super::large::{Large, Trees};
use super::summary::logical_bytes;
use super::tree::TreeCursor;
use crate::types::wire::put_varint;
use crate::types::{CollectionType, ValueKind};

/// With its headers, a chunk fills an allocation of 16 KiB.
pub const STRING_CHUNK_BYTES: u16 = 16 * 1024 - 32;

const IS_TEXT: u8 = 1;
const IS_FILLED: u8 = 2;

/// An encoded `shard::keyspace::Refill`.
type RefillBytes = [u8; 12];

/// What makes a list a string. Every page of a transfer repeats it.
#[derive(Clone, Copy, Debug)]
pub struct StringMeta {
    /// In a transfer it is `STRING_CHUNK_BYTES`, except in tests.
    chunk_bytes: u16,
    is_text: bool,
    refill: Option<RefillBytes>,
}

impl StringMeta {
    pub fn chunk_bytes(self) -> usize {
        self.chunk_bytes.into()
    }

    pub fn encode(self, out: &mut Vec<u8>) {
        put_varint(out, self.chunk_bytes.into());
        out.push((u8::from(self.is_text) * IS_TEXT) | self.refill.map_or(0, |_| IS_FILLED));
        out.extend(self.refill.iter().flatten());
    }

    pub fn decode(input: &mut &[u8]) -> Option<Self> {
        let chunk_bytes = u16::try_from(take_varint(input)?).ok()?;
        let flags = *input.split_off_first()?;
        let refill = match flags & IS_FILLED {
            0 => None,
            _ => Some(input.split_off(..size_of::<RefillBytes>())?.try_into().ok()?),
        };
        // Short chunks take more memory than the logical size says.
        let least = if cfg!(any(test, feature = "testing")) { 1 } else { STRING_CHUNK_BYTES };
        ((least..=STRING_CHUNK_BYTES).contains(&chunk_bytes) && flags <= IS_TEXT | IS_FILLED)
            .then_some(StringMeta { chunk_bytes, is_text: flags & IS_TEXT != 0, refill })
    }

    /// For the digest.
    pub fn numbers(self) -> [u64; 5] {
        let refill = self.refill.iter().flatten().fold(0, |all, byte| all << 8 | u128::from(*byte));
        let (is_text, is_filled) = (self.is_text.into(), self.refill.is_some().into());
        [self.chunk_bytes.into(), is_text, is_filled, (refill >> 64) as u64, refill as u64]
    }
}

impl Trees {
    /// Empty behind the last chunk.
    pub fn chunk(&self, rank: usize) -> &[u8] {
        TreeCursor::new(&self.elements).get(rank).map_or(&[], |element| element.key)
    }

    pub fn string_len(&self, meta: StringMeta) -> usize {
        let last = self.elements.len().saturating_sub(1);
        last * meta.chunk_bytes() + self.chunk(last).len()
    }

    /// Checks the invariant of a string by its totals. No chunk is longer than a full one.
    pub fn has_full_chunks(&self, meta: StringMeta) -> bool {
        let size = |bytes: usize| logical_bytes(CollectionType::List, 1, bytes as u64);
        let last = self.elements.len().saturating_sub(1);
        self.elements.summary.bytes
            == last as u64 * size(meta.chunk_bytes()) + size(self.chunk(last).len())
    }

    /// Changes a copy of a chunk, padded with zeros to at least `len`. Behind the last chunk, it adds one.
    pub fn edit_chunk(&mut self, rank: usize, len: usize, change: impl FnOnce(&mut [u8])) {
        let old = self.chunk(rank);
        let mut chunk = Vec::with_capacity(len.max(old.len()));
        chunk.extend_from_slice(old);
        chunk.resize(len.max(old.len()), 0);
        change(&mut chunk);
        self.put_at(rank, &chunk, rank < self.elements.len());
    }
}

impl Large {
    #[inline]
    pub fn is_string(&self) -> bool {
        self.0.string.is_some()
    }

    /// `None` for a collection.
    pub fn into_string(self) -> Option<PagedString> {
        self.is_string().then_some(PagedString(self))
    }

    /// The kind of a cache entry that holds it.
    pub fn value_kind(&self) -> ValueKind {
        let is_text = self.0.string.is_some_and(|meta| meta.is_text);
        if is_text { ValueKind::Text } else { ValueKind::Bytes }
    }

    /// The refill metadata of a string that was written by a fill.
    pub fn refill(&self) -> Option<RefillBytes> {
        self.0.string?.refill
    }

    /// Leaves a collection as it is.
    pub fn with_refill(mut self, refill: Option<RefillBytes>) -> Self {
        if let Some(meta) = self.0.string.filter(|meta| meta.refill != refill) {
            self.edit().string = Some(StringMeta { refill, ..meta });
        }
        self
    }
}

/// A `Large` that is a string. A clone takes constant time and never sees later writes.
#[derive(Clone, Debug)]
pub struct PagedString(Large);

impl PagedString {
    pub fn new(value: &[u8], chunk_bytes: u16, seed: u64) -> Self {
        let mut tree = Large::empty(CollectionType::List, seed);
        let trees = tree.edit();
        trees.string = Some(StringMeta { chunk_bytes, is_text: false, refill: None });
        value.chunks(chunk_bytes.into()).for_each(|chunk| trees.put_at(usize::MAX, chunk, false));
        PagedString(tree)
    }

    /// A string of `len` bytes. `fill` writes the chunk at each offset.
    pub fn build(len: usize, chunk_bytes: u16, seed: u64, fill: &dyn Fn(usize, &mut [u8])) -> Self {
        let mut string = PagedString::new(&[], chunk_bytes, seed);
        let size = usize::from(chunk_bytes);
        let mut buffer = vec![0; size];
        for offset in (0..len).step_by(size) {
            let chunk = &mut buffer[..size.min(len - offset)];
            fill(offset, chunk);
            string.0.edit().put_at(usize::MAX, chunk, false);
        }
        string
    }

    /// The value to store. It has no `Refill`.
    pub fn into_tree(mut self, kind: ValueKind) -> Large {
        let meta = StringMeta { is_text: kind == ValueKind::Text, refill: None, ..self.meta() };
        self.0.edit().string = Some(meta);
        self.0
    }

    fn meta(&self) -> StringMeta {
        self.0.0.string.expect("only a string is wrapped")
    }

    pub fn len(&self) -> usize {
        self.0.0.string_len(self.meta())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Moves all chunks to new allocations, even beyond the budget of the step. So it suits only an edited string.
    pub(crate) fn relocate(&mut self, step: &mut Relocator) {
        let mut cursor = Some(0);
        while let Some(rank) = cursor {
            cursor = self.0.relocate(rank, step);
        }
    }

    /// Whether all chunks still have their hashes.
    pub fn is_intact(&self) -> bool {
        self.0.has_intact_elements()
    }

    /// The chunks that it does not share with `old`, each with its offset and with the chunk that `old` has there. Both
    /// strings must have chunks of one size.
    pub fn unshared_chunks<'a>(
        &'a self,
        old: &'a PagedString,
    ) -> impl Iterator<Item = (usize, &'a [u8], &'a [u8])> {
        let size = self.meta().chunk_bytes();
        assert_eq!(size, old.meta().chunk_bytes(), "chunks of one rank have one offset");
        let [mut olds, mut news] = [old, self].map(|string| TreeCursor::new(&string.0.0.elements));
        (0..self.0.len()).filter_map(move |rank| {
            let (old, new) = (olds.get(rank).map_or(&[][..], |old| old.key), news.get(rank)?.key);
            (!std::ptr::eq(old, new)).then_some((rank * size, old, new))
        })
    }

    pub fn byte(&self, at: usize) -> Option<u8> {
        let size = self.meta().chunk_bytes();
        self.0.0.chunk(at / size).get(at % size).copied()
    }

    /// The bytes of a range, which is clamped to the length.
    pub fn slices(&self, range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        let (size, Range { start, end }) = (self.meta().chunk_bytes(), clamp(range, self.len()));
        let mut chunks = TreeCursor::new(&self.0.0.elements);
        (start / size..end.div_ceil(size)).map(move |rank| {
            let (chunk, first) = (chunks.get(rank).map_or(&[][..], |chunk| chunk.key), rank * size);
            &chunk[clamp(start.saturating_sub(first)..end - first, chunk.len())]
        })
    }

    /// Joins the `slices` of a range.
    pub fn copy(&self, range: Range<usize>) -> Bytes {
        let mut joined = Vec::with_capacity(clamp(range.clone(), self.len()).len());
        self.slices(range).for_each(|slice| joined.extend_from_slice(slice));
        joined.into()
    }

    /// Pads the string with zeros to at least `len` bytes.
    pub fn grow(&mut self, len: usize) {
        let (size, old_len) = (self.meta().chunk_bytes(), self.len());
        if len > old_len {
            for rank in old_len / size..len.div_ceil(size) {
                self.0.edit().edit_chunk(rank, size.min(len - rank * size), |_| {});
            }
        }
    }

    /// Writes `data` at `offset`, and pads a shorter string with zeros, as `SETRANGE` does.
    pub fn write(&mut self, mut offset: usize, mut data: &[u8]) {
        self.grow(offset);
        let size = self.meta().chunk_bytes();
        while !data.is_empty() {
            let start = offset % size;
            let (part, rest) = data.split_at(data.len().min(size - start));
            let end = start + part.len();
            let write = |chunk: &mut [u8]| chunk[start..end].copy_from_slice(part);
            self.0.edit().edit_chunk(offset / size, end, write);
            (offset, data) = (offset + part.len(), rest);
        }
    }

    /// Replaces single bytes within the length. If their offsets are sorted, each chunk is copied once.
    pub fn set_bytes(&mut self, bytes: &[(usize, u8)]) {
        let size = self.meta().chunk_bytes();
        for group in bytes.chunk_by(|a, b| a.0 / size == b.0 / size) {
            self.0.edit().edit_chunk(group[0].0 / size, 0, |chunk| {
                group.iter().for_each(|(at, byte)| chunk[at % size] = *byte);
            });
        }
    }
}
