//! Reads a string in either form.

use std::ops::Range;

use bytes::Bytes;

use super::element::clamp;
use super::paged_string::PagedString;

/// A handle on the plain bytes of a string. The default is empty.
#[derive(Clone, Debug)]
pub enum StringValue {
    Flat(Bytes),
    Paged(PagedString),
}

impl Default for StringValue {
    fn default() -> Self {
        StringValue::Flat(Bytes::new())
    }
}

impl StringValue {
    pub fn len(&self) -> usize {
        match self {
            StringValue::Flat(bytes) => bytes.len(),
            StringValue::Paged(paged) => paged.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// 0 behind the end.
    pub fn byte(&self, at: usize) -> u8 {
        match self {
            StringValue::Flat(bytes) => bytes.get(at).copied().unwrap_or(0),
            StringValue::Paged(paged) => paged.byte(at).unwrap_or(0),
        }
    }

    /// Joins the chunks of a paged string.
    pub fn into_bytes(self) -> Bytes {
        match self {
            StringValue::Flat(bytes) => bytes,
            StringValue::Paged(paged) => paged.copy(0..paged.len()),
        }
    }

    /// The bytes of a range, which is clamped to the length.
    pub fn slices(&self, range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        let (flat, paged) = match self {
            StringValue::Flat(bytes) => (Some(&bytes[clamp(range, bytes.len())]), None),
            StringValue::Paged(paged) => (None, Some(paged.slices(range))),
        };
        flat.into_iter().chain(paged.into_iter().flatten())
    }
}
