//! An aggregate reply whose elements share one buffer. It travels from the shard to the socket without an allocation
//! for each element.
//!
//! An element starts with one byte: the length of a short string, or a tag.

use bytes::{BufMut, Bytes};

use crate::types::RespValue;
use crate::types::wire::{self, get_bytes, get_u8, put_bytes};

const WHAT: &str = "flat reply";

/// Followed by the length as 8 bytes, and the string. Lower values are lengths.
const LONG_BULK: u8 = 253;
const DOUBLE: u8 = 254;
const NULL: u8 = 255;

/// The aggregate that the elements form. The numbers are part of the format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlatShape {
    Array = 0,
    Set = 1,
    /// Keys and values alternate.
    Map = 2,
    /// An array of two-element arrays in RESP3, one array of all elements in RESP2.
    Pairs = 3,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum FlatElement<'a> {
    Bulk(&'a [u8]),
    Double(f64),
    Null,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FlatReply {
    shape: FlatShape,
    /// Invariant: `elements` holds this many; an even number for `Map` and `Pairs`.
    count: usize,
    elements: Bytes,
}

impl FlatReply {
    pub fn shape(&self) -> FlatShape {
        self.shape
    }

    /// The number of elements. A pair counts as two.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The size of the buffer.
    pub fn bytes(&self) -> usize {
        self.elements.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = FlatElement<'_>> {
        let mut rest = &self.elements[..];
        std::iter::from_fn(move || take_element(&mut rest))
    }

    /// A string of `iter`, without a copy.
    fn share(&self, string: &[u8]) -> Bytes {
        self.elements.slice_ref(string)
    }

    /// Returns this reply as separate values, in the shape of RESP3.
    pub fn expand(&self) -> RespValue {
        let mut values = self.iter().map(|element| match element {
            FlatElement::Bulk(string) => RespValue::Bulk(self.share(string)),
            FlatElement::Double(number) => RespValue::Double(number),
            FlatElement::Null => RespValue::Null,
        });
        let pairs = std::iter::from_fn(|| values.next().zip(values.next()));
        match self.shape {
            FlatShape::Map => RespValue::Map(pairs.collect()),
            FlatShape::Pairs => RespValue::array_of_pairs(pairs),
            FlatShape::Array => RespValue::Array(values.collect()),
            FlatShape::Set => RespValue::Set(values.collect()),
        }
    }

    fn has_whole_pairs(&self) -> bool {
        matches!(self.shape, FlatShape::Array | FlatShape::Set) || self.count.is_multiple_of(2)
    }

    pub(in crate::types) fn encode(&self, out: &mut impl BufMut) {
        out.put_u8(self.shape as u8);
        put_bytes(out, &self.elements);
    }

    pub(in crate::types) fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let shape = match get_u8(input, WHAT)? {
            0 => FlatShape::Array,
            1 => FlatShape::Set,
            2 => FlatShape::Map,
            3 => FlatShape::Pairs,
            tag => return Err(wire::Error::Tag { what: WHAT, tag: tag.into() }),
        };
        let elements = get_bytes(input, WHAT)?;
        let mut rest = &elements[..];
        let count = std::iter::from_fn(|| take_element(&mut rest)).count();
        let is_complete = rest.is_empty();
        Some(FlatReply { shape, count, elements })
            .filter(|reply| is_complete && reply.has_whole_pairs())
            .ok_or(wire::Error::Malformed { what: WHAT })
    }
}

/// `None`, and `input` is unchanged, if it does not start with a whole element.
#[inline]
fn take_element<'a>(input: &mut &'a [u8]) -> Option<FlatElement<'a>> {
    let bulk = |rest: &'a [u8], len| {
        rest.split_at_checked(len).map(|(string, rest)| (FlatElement::Bulk(string), rest))
    };
    let (element, rest) = match input.split_first()? {
        (&NULL, rest) => (FlatElement::Null, rest),
        (&DOUBLE, rest) => {
            let (bits, rest) = rest.split_first_chunk()?;
            (FlatElement::Double(f64::from_le_bytes(*bits)), rest)
        }
        (&LONG_BULK, rest) => {
            let (len, rest) = rest.split_first_chunk()?;
            bulk(rest, usize::try_from(u64::from_le_bytes(*len)).ok()?)?
        }
        (&len, rest) => bulk(rest, usize::from(len))?,
    };
    *input = rest;
    Some(element)
}

/// Builds a [`FlatReply`].
#[derive(Debug)]
pub struct FlatBuilder {
    shape: FlatShape,
    count: usize,
    elements: Vec<u8>,
}

impl FlatBuilder {
    pub fn new(shape: FlatShape) -> Self {
        Self::with_capacity(shape, 0)
    }

    pub fn with_capacity(shape: FlatShape, bytes: usize) -> Self {
        FlatBuilder { shape, count: 0, elements: Vec::with_capacity(bytes) }
    }

    #[inline]
    pub fn bulk(&mut self, bytes: &[u8]) {
        match u8::try_from(bytes.len()) {
            Ok(len @ ..LONG_BULK) => self.start_element(len),
            _ => {
                self.start_element(LONG_BULK);
                self.elements.put_u64_le(bytes.len() as u64);
            }
        }
        self.elements.extend_from_slice(bytes);
    }

    pub fn double(&mut self, number: f64) {
        self.start_element(DOUBLE);
        self.elements.put_f64_le(number);
    }

    pub fn null(&mut self) {
        self.start_element(NULL);
    }

    fn start_element(&mut self, first_byte: u8) {
        self.count += 1;
        self.elements.push(first_byte);
    }

    /// The size of the elements so far.
    pub fn bytes(&self) -> usize {
        self.elements.len()
    }

    pub fn finish(self) -> RespValue {
        let reply =
            FlatReply { shape: self.shape, count: self.count, elements: self.elements.into() };
        debug_assert!(reply.has_whole_pairs(), "a pair lacks its second element");
        RespValue::Flat(Box::new(reply))
    }
}
