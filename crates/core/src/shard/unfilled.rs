//! Output of a machine that lacks the bytes of cold values: a snapshot chunk, a part of a migration, an export or a
//! listing.
//!
//! The machine decides the output under its lock, and the caller reads the values afterwards. A handle's contents never
//! change, so later writes do not affect the output. Filling neither promotes a value nor counts as a read of it.

use std::fmt;

use bytes::{BufMut as _, Bytes, BytesMut};

use super::keyspace::EntryRef;
use super::tiered::{TieredValue, ValueSource};
use crate::types::wire::{put_bytes, put_varint};

/// A `T` that may need cold values.
pub struct Unfilled<T>(FillState<T>);

enum FillState<T> {
    Ready(T),
    Waiting(Vec<TieredValue>, Box<dyn FnOnce(Vec<Bytes>) -> T + Send + Sync>),
}

impl<T> From<T> for Unfilled<T> {
    fn from(output: T) -> Self {
        Unfilled(FillState::Ready(output))
    }
}

impl<T> Unfilled<T> {
    /// The values to read.
    pub fn cold(&self) -> &[TieredValue] {
        match &self.0 {
            FillState::Ready(_) => &[],
            FillState::Waiting(cold, _) => cold,
        }
    }

    /// The output, unless it needs a value.
    pub fn into_ready(self) -> Option<T> {
        self.cold().is_empty().then(|| self.fill(Vec::new()))
    }

    /// Completes the output with the stored bytes of `cold`, in that order.
    pub fn fill(self, stored: Vec<Bytes>) -> T {
        let lengths = self.cold().iter().map(TieredValue::stored_len);
        assert!(lengths.eq(stored.iter().map(Bytes::len)), "the caller has read each cold value");
        match self.0 {
            FillState::Ready(output) => output,
            FillState::Waiting(_, finish) => finish(stored),
        }
    }

    /// Completes the output with blocking reads, which panic if they fail.
    pub fn fill_blocking(self) -> T {
        let stored = self.cold().iter().map(TieredValue::stored).collect();
        self.fill(stored)
    }
}

impl<T> fmt::Debug for Unfilled<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Unfilled").field("cold", &self.cold().len()).finish_non_exhaustive()
    }
}

/// The cold values of an output, each with its byte offset or its index there.
#[derive(Debug, Default)]
pub(super) struct ValueHoles(Vec<(usize, TieredValue)>);

impl ValueHoles {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// The stored bytes of an entry. If they are cold, notes a hole at `place` instead.
    pub(super) fn stored_or_hole(&mut self, entry: &EntryRef<'_>, place: usize) -> Option<Bytes> {
        match entry.stored_value().source {
            ValueSource::Memory(stored) => return Some(stored),
            ValueSource::Cold(value) => self.0.push((place, value)),
            ValueSource::Paged(edited) => return Some(edited.copy(0..edited.len())),
        }
        None
    }

    /// Appends the length and the stored bytes of an entry. A hole has its full length, so that chunks and parts end at
    /// the same records wherever the values are.
    #[inline]
    pub(super) fn put_stored(&mut self, out: &mut BytesMut, entry: &EntryRef<'_>) {
        if entry.tiered().is_none() {
            return put_bytes(out, &entry.stored_bytes());
        }
        put_varint(out, entry.stored_len() as u64);
        match self.stored_or_hole(entry, out.len()) {
            Some(stored) => out.put_slice(&stored),
            None => out.put_bytes(0, entry.stored_len()),
        }
    }

    /// The output that `finish` makes of a buffer that `put_stored` has written to.
    pub(super) fn in_buffer<T>(
        self,
        buffer: BytesMut,
        finish: impl FnOnce(BytesMut) -> T + Send + Sync + 'static,
    ) -> Unfilled<T> {
        let put = |buffer: &mut BytesMut, offset: usize, stored: Bytes| {
            buffer[offset..][..stored.len()].copy_from_slice(&stored);
        };
        self.in_draft(buffer, put, finish)
    }

    /// The output that `finish` makes of `draft`, after `put` has filled each hole.
    pub(super) fn in_draft<D: Send + Sync + 'static, T>(
        self,
        mut draft: D,
        put: fn(&mut D, usize, Bytes),
        finish: impl FnOnce(D) -> T + Send + Sync + 'static,
    ) -> Unfilled<T> {
        if self.0.is_empty() {
            return finish(draft).into();
        }
        let (places, cold): (Vec<usize>, _) = self.0.into_iter().unzip();
        let fill = move |stored: Vec<Bytes>| {
            places
                .into_iter()
                .zip(stored)
                .for_each(|(place, stored)| put(&mut draft, place, stored));
            finish(draft)
        };
        Unfilled(FillState::Waiting(cold, Box::new(fill)))
    }
}
