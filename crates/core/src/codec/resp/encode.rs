//! Encodes replies as RESP2 or RESP3. Long strings are queued without copying; everything else is gathered in
//! chunks, which are freed as they are written.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::types::double::DoubleText;
use crate::types::{FlatElement, FlatReply, FlatShape, ProtocolForms, RespValue};

/// A string of at least so many bytes is not copied.
const SHARED_BYTES_MIN: usize = 2 * 1024;
/// Buffer capacity that is kept once all output is written, bytes.
const TAIL_BYTES_KEPT: usize = 4 * 1024;
/// Capacity of a chunk of long output, bytes.
const CHUNK_BYTES: usize = 32 * 1024;
/// A chunk with less than this has room for any copied string.
const CHUNK_FULL_BYTES: usize = CHUNK_BYTES - SHARED_BYTES_MIN - 64;
/// Most pieces of one vectored write.
pub const SLICES_MAX: usize = 64;

/// Version of the protocol that a client speaks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Protocol {
    /// The default of a new connection.
    #[default]
    Resp2,
    /// After `HELLO 3`.
    Resp3,
}

impl Protocol {
    pub fn number(self) -> i64 {
        match self {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        }
    }
}

/// Encoded replies that wait to be written.
#[derive(Debug, Default)]
pub struct Output {
    /// Finished buffers, in order. Invariant: none is empty.
    pieces: VecDeque<Bytes>,
    /// The first so many of `pieces` have been through `replace_new_pieces`.
    seen_pieces: usize,
    /// The open buffer, which follows `pieces`.
    tail: BytesMut,
    /// Invariant: the bytes of `pieces` and `tail`.
    bytes: usize,
    /// Written bytes of the first piece. They are freed with its last byte.
    first_written: usize,
    /// Bytes that have left the front of `tail`. Its allocation may still have them, and its capacity does not.
    tail_spent: usize,
    /// The capacity that `tail` starts with after it was freed, so that a busy connection allocates once a batch.
    next_capacity: usize,
}

impl Output {
    #[inline]
    pub fn len(&self) -> usize {
        self.bytes
    }

    /// Written bytes that are not freed yet.
    #[inline]
    pub fn retained_bytes(&self) -> usize {
        self.first_written
    }

    /// Bytes of memory held: pending and retained output, and the spare capacity of the open buffer.
    #[inline]
    pub fn held_bytes(&self) -> usize {
        self.bytes + self.first_written + self.tail.capacity() - self.tail.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Appends a reply.
    pub fn put(&mut self, value: RespValue, protocol: Protocol) {
        if self.next_capacity > 0 {
            self.tail.reserve(std::mem::take(&mut self.next_capacity));
        }
        let before = self.tail.len();
        let shared_before = self.bytes - before;
        let mut shared = 0;
        self.encode(value, protocol == Protocol::Resp3, &mut shared);
        // The tail's earlier content, and what `encode` moved out of the tail, is counted once.
        let gathered: usize = self.tail.len();
        self.bytes = shared_before + shared + gathered;
    }

    /// Appends a push that is already encoded, except for its type byte.
    pub fn put_push(&mut self, body: Bytes, protocol: Protocol) {
        if self.tail.len() >= CHUNK_FULL_BYTES {
            self.start_chunk();
        }
        // A line of `MONITOR` has the same type in both protocols, and brings its type byte along.
        if !body.starts_with(b"+") {
            self.tail.put_u8(if protocol == Protocol::Resp3 { b'>' } else { b'*' });
            self.bytes += 1;
        }
        self.bytes += body.len();
        if body.len() < SHARED_BYTES_MIN {
            self.tail.extend_from_slice(&body);
        } else {
            self.cut();
            self.pieces.push_back(body);
        }
    }

    /// Appends the pending output of `other`.
    pub fn append(&mut self, mut other: Output) {
        self.cut();
        self.pieces.append(&mut other.pieces);
        (self.tail, self.tail_spent) = (other.tail, other.tail_spent);
        self.bytes += other.bytes;
    }

    /// Lets `replace` exchange each finished buffer for one with the same bytes: once, and before any of it is written.
    pub fn replace_new_pieces(&mut self, mut replace: impl FnMut(Bytes) -> Bytes) {
        let first = self.seen_pieces.max(usize::from(self.first_written > 0));
        for piece in self.pieces.range_mut(first..) {
            *piece = replace(std::mem::take(piece));
        }
        self.seen_pieces = self.pieces.len();
    }

    /// The pending output, if it is all in the open buffer.
    #[inline]
    pub fn contiguous(&self) -> Option<&[u8]> {
        self.pieces.is_empty().then_some(&self.tail)
    }

    /// Fills `into` with the first pending buffers, for one vectored write. Returns their number.
    pub fn slices<'a>(&'a self, into: &mut [IoSlice<'a>; SLICES_MAX]) -> usize {
        let tail = (!self.tail.is_empty()).then_some(&self.tail[..]);
        let all = self.pieces.iter().map(|piece| &piece[..]).chain(tail);
        let mut count = 0;
        for (slot, piece) in into.iter_mut().zip(all) {
            *slot = IoSlice::new(piece);
            count += 1;
        }
        count
    }

    /// Forgets the first `written` bytes.
    pub fn advance(&mut self, mut written: usize) {
        self.bytes = self.bytes.saturating_sub(written);
        while let Some(first) = self.pieces.front_mut() {
            if written < first.len() {
                first.advance(written);
                self.first_written += written;
                return;
            }
            written -= first.len();
            self.pieces.pop_front();
            self.first_written = 0;
            self.seen_pieces = self.seen_pieces.saturating_sub(1);
        }
        if written < self.tail.len() {
            self.tail.advance(written);
            self.tail_spent += written;
        } else if self.tail_spent + self.tail.capacity() > TAIL_BYTES_KEPT
            || self.pieces.capacity() > SLICES_MAX
        {
            // An idle connection must not keep the memory of its largest reply (INV-8).
            let next_capacity = (self.tail_spent + self.tail.len()).min(CHUNK_BYTES);
            *self = Output { next_capacity, ..Output::default() };
        } else {
            self.tail.clear();
        }
    }

    /// Moves the tail to `pieces`, and returns its length. The new tail gets an allocation of its own.
    #[cold]
    fn start_chunk(&mut self) -> usize {
        let bytes = self.cut();
        (self.tail, self.tail_spent) = (BytesMut::with_capacity(CHUNK_BYTES), 0);
        bytes
    }

    /// Moves the tail to `pieces`; returns its length.
    fn cut(&mut self) -> usize {
        let piece = self.tail.split().freeze();
        let bytes = piece.len();
        self.tail_spent += bytes;
        if bytes > 0 {
            self.pieces.push_back(piece);
        }
        bytes
    }

    /// `shared` grows by the bytes that leave the tail or bypass it.
    fn encode(&mut self, value: RespValue, resp3: bool, shared: &mut usize) {
        if self.tail.len() >= CHUNK_FULL_BYTES {
            *shared += self.start_chunk();
        }
        match value {
            RespValue::Simple("OK") => self.tail.extend_from_slice(b"+OK\r\n"),
            RespValue::Simple(text) => self.line(b'+', text.as_bytes()),
            RespValue::Status(text) => self.line(b'+', &text),
            RespValue::Error(text) => self.line(b'-', text.as_bytes()),
            RespValue::Integer(number) => self.number(b':', number),
            RespValue::Bulk(data) => self.bulk(data, shared),
            RespValue::Null if resp3 => self.tail.put_slice(b"_\r\n"),
            RespValue::NullArray if resp3 => self.tail.put_slice(b"_\r\n"),
            RespValue::Null => self.tail.put_slice(b"$-1\r\n"),
            RespValue::NullArray => self.tail.put_slice(b"*-1\r\n"),
            RespValue::Double(number) => self.double(number, resp3),
            RespValue::BigNumber(digits) if resp3 => self.line(b'(', &digits),
            RespValue::BigNumber(digits) => self.bulk(digits, shared),
            RespValue::Bool(truth) if resp3 => {
                self.tail.put_slice(if truth { b"#t\r\n" } else { b"#f\r\n" });
            }
            RespValue::Bool(truth) => self.number(b':', i64::from(truth)),
            RespValue::Array(items) => self.items(b'*', items, resp3, shared),
            RespValue::Set(items) => {
                self.items(if resp3 { b'~' } else { b'*' }, items, resp3, shared);
            }
            RespValue::Push(items) => {
                self.items(if resp3 { b'>' } else { b'*' }, items, resp3, shared);
            }
            RespValue::Flat(flat) => self.flat(&flat, resp3, shared),
            RespValue::ByProtocol(forms) => self.one_form(*forms, resp3, shared),
            RespValue::NestedMap(pairs) if !resp3 => {
                self.encode(RespValue::array_of_pairs(pairs), resp3, shared);
            }
            RespValue::Map(pairs) | RespValue::NestedMap(pairs) => {
                let count = if resp3 { pairs.len() } else { pairs.len() * 2 };
                self.count(if resp3 { b'%' } else { b'*' }, count);
                for (key, value) in pairs {
                    self.encode(key, resp3, shared);
                    self.encode(value, resp3, shared);
                }
            }
            RespValue::Verbatim(format, text) if resp3 => {
                self.count(b'=', text.len() + 4);
                self.tail.put_slice(&format);
                self.tail.put_u8(b':');
                self.tail.put_slice(&text);
                self.tail.put_slice(b"\r\n");
            }
            RespValue::Verbatim(_, text) => self.bulk(text, shared),
        }
    }

    fn items(&mut self, kind: u8, items: Vec<RespValue>, resp3: bool, shared: &mut usize) {
        self.count(kind, items.len());
        for item in items {
            self.encode(item, resp3, shared);
        }
    }

    #[inline(never)]
    fn one_form(&mut self, forms: ProtocolForms, resp3: bool, shared: &mut usize) {
        self.encode(if resp3 { forms.resp3 } else { forms.resp2 }, resp3, shared);
    }

    #[inline(never)]
    fn flat(&mut self, flat: &FlatReply, resp3: bool, shared: &mut usize) {
        let shape = if resp3 { flat.shape() } else { FlatShape::Array };
        match shape {
            FlatShape::Array => self.count(b'*', flat.count()),
            FlatShape::Set => self.count(b'~', flat.count()),
            FlatShape::Map => self.count(b'%', flat.count() / 2),
            FlatShape::Pairs => self.count(b'*', flat.count() / 2),
        }
        for (index, element) in flat.iter().enumerate() {
            if self.tail.len() >= CHUNK_FULL_BYTES {
                *shared += self.start_chunk();
            }
            if shape == FlatShape::Pairs && index.is_multiple_of(2) {
                self.count(b'*', 2);
            }
            match element {
                FlatElement::Bulk(data) if data.len() < SHARED_BYTES_MIN => self.copy_bulk(data),
                // A slice would keep all elements until the last one is written.
                FlatElement::Bulk(data) => self.bulk(Bytes::copy_from_slice(data), shared),
                FlatElement::Double(number) => self.double(number, resp3),
                FlatElement::Null => self.encode(RespValue::Null, resp3, shared),
            }
        }
    }

    fn double(&mut self, number: f64, resp3: bool) {
        let text = DoubleText::new(number);
        if resp3 { self.line(b',', text.as_bytes()) } else { self.copy_bulk(text.as_bytes()) }
    }

    fn copy_bulk(&mut self, data: &[u8]) {
        self.count(b'$', data.len());
        self.tail.extend_from_slice(data);
        self.tail.extend_from_slice(b"\r\n");
    }

    fn bulk(&mut self, data: Bytes, shared: &mut usize) {
        self.count(b'$', data.len());
        if data.len() < SHARED_BYTES_MIN {
            self.tail.put_slice(&data);
        } else {
            *shared += self.cut() + data.len();
            self.pieces.push_back(data);
        }
        self.tail.put_slice(b"\r\n");
    }

    fn count(&mut self, kind: u8, count: usize) {
        self.number(kind, i64::try_from(count).unwrap_or(i64::MAX));
    }

    fn number(&mut self, kind: u8, number: i64) {
        match u8::try_from(number) {
            Ok(n @ 0..10) => return self.tail.extend_from_slice(&[kind, b'0' + n, b'\r', b'\n']),
            Ok(n @ 10..100) => {
                return self.tail.extend_from_slice(&[
                    kind,
                    b'0' + n / 10,
                    b'0' + n % 10,
                    b'\r',
                    b'\n',
                ]);
            }
            _ => {}
        }
        // The longest number has 20 characters.
        let mut digits = [0u8; 20];
        let mut at = digits.len();
        let mut rest = number.unsigned_abs();
        loop {
            at -= 1;
            digits[at] = b'0' + (rest % 10) as u8;
            rest /= 10;
            if rest == 0 {
                break;
            }
        }
        self.tail.put_u8(kind);
        if number < 0 {
            self.tail.put_u8(b'-');
        }
        self.tail.put_slice(&digits[at..]);
        self.tail.put_slice(b"\r\n");
    }

    /// Writes a single-line string. Line breaks become spaces, as in Redis.
    fn line(&mut self, kind: u8, text: &[u8]) {
        self.tail.put_u8(kind);
        let begin = self.tail.len();
        self.tail.put_slice(text);
        for byte in &mut self.tail[begin..] {
            if matches!(byte, b'\r' | b'\n') {
                *byte = b' ';
            }
        }
        self.tail.put_slice(b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use redis_protocol::resp2::decode::decode as decode2;
    use redis_protocol::resp2::types::OwnedFrame as Frame2;
    use redis_protocol::resp3::decode::complete::decode as decode3;

    use super::*;
    use crate::types::FlatBuilder;

    fn written(mut output: Output) -> Vec<u8> {
        let mut all = Vec::new();
        while !output.is_empty() {
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let count = output.slices(&mut slices);
            // As a socket would take it: a part.
            let bytes: Vec<u8> = slices[..count].iter().flat_map(|s| s.iter().copied()).collect();
            let taken = bytes.len().div_ceil(2);
            all.extend_from_slice(&bytes[..taken]);
            output.advance(taken);
        }
        all
    }

    fn encoded(value: RespValue, protocol: Protocol) -> Vec<u8> {
        let mut output = Output::default();
        output.put(value, protocol);
        let bytes = output.len();
        let written = written(output);
        assert_eq!(written.len(), bytes);
        written
    }

    fn both(value: RespValue) -> (String, String) {
        let text = |protocol| String::from_utf8(encoded(value.clone(), protocol)).unwrap();
        (text(Protocol::Resp2), text(Protocol::Resp3))
    }

    #[test]
    fn each_kind_in_both_versions() {
        let same = |value, text: &str| assert_eq!(both(value), (text.to_owned(), text.to_owned()));
        same(RespValue::OK, "+OK\r\n");
        same(RespValue::error("ERR a\r\nb"), "-ERR a  b\r\n");
        same(RespValue::Integer(i64::MIN), ":-9223372036854775808\r\n");
        same(RespValue::Integer(0), ":0\r\n");
        same(RespValue::text("a\r\nb"), "$4\r\na\r\nb\r\n");
        same(RespValue::Array(vec![RespValue::OK, RespValue::Integer(7)]), "*2\r\n+OK\r\n:7\r\n");
        let differ = |value, two: &str, three: &str| {
            assert_eq!(both(value), (two.to_owned(), three.to_owned()));
        };
        differ(RespValue::Null, "$-1\r\n", "_\r\n");
        differ(RespValue::NullArray, "*-1\r\n", "_\r\n");
        differ(RespValue::Bool(true), ":1\r\n", "#t\r\n");
        differ(RespValue::Double(1.5), "$3\r\n1.5\r\n", ",1.5\r\n");
        differ(RespValue::Double(f64::NEG_INFINITY), "$4\r\n-inf\r\n", ",-inf\r\n");
        let pair = || vec![(RespValue::text("k"), RespValue::Null)];
        differ(RespValue::Map(pair()), "*2\r\n$1\r\nk\r\n$-1\r\n", "%1\r\n$1\r\nk\r\n_\r\n");
        differ(RespValue::by_protocol(RespValue::OK, RespValue::Null), "+OK\r\n", "_\r\n");
        differ(RespValue::Set(vec![RespValue::OK]), "*1\r\n+OK\r\n", "~1\r\n+OK\r\n");
        differ(RespValue::Push(vec![RespValue::OK]), "*1\r\n+OK\r\n", ">1\r\n+OK\r\n");
        differ(RespValue::verbatim("ab".to_owned()), "$2\r\nab\r\n", "=6\r\ntxt:ab\r\n");
    }

    #[test]
    fn flat_replies_and_nested_maps_take_the_shape_of_the_protocol() {
        let long = "x".repeat(SHARED_BYTES_MIN);
        for shape in [FlatShape::Array, FlatShape::Set, FlatShape::Map, FlatShape::Pairs] {
            let mut flat = FlatBuilder::new(shape);
            flat.bulk(b"");
            flat.double(1.5);
            flat.bulk(long.as_bytes());
            flat.null();
            let value = RespValue::NestedMap(vec![(RespValue::OK, flat.finish())]);
            let (two, three) = both(value.clone());
            let elements = format!("$0\r\n\r\n$3\r\n1.5\r\n$2048\r\n{long}\r\n$-1\r\n");
            assert_eq!(two, format!("*1\r\n*2\r\n+OK\r\n*4\r\n{elements}"));
            assert_eq!(three, both(value.expanded()).1);
        }
    }

    #[test]
    fn a_long_string_is_not_copied() {
        let data = Bytes::from(vec![b'x'; SHARED_BYTES_MIN]);
        let mut output = Output::default();
        output.put(RespValue::OK, Protocol::Resp2);
        output.put(RespValue::Bulk(data.clone()), Protocol::Resp2);
        output.put(RespValue::OK, Protocol::Resp2);
        assert_eq!(output.pieces[1].as_ptr(), data.as_ptr());
        let mut expected = b"+OK\r\n$2048\r\n".to_vec();
        expected.extend_from_slice(&data);
        expected.extend_from_slice(b"\r\n+OK\r\n");
        assert_eq!(output.len(), expected.len());
        let mut other = Output::default();
        other.put(RespValue::Bulk(data), Protocol::Resp2);
        let before = expected.len();
        expected.extend_from_within(5..before - 5);
        output.append(other);
        output.put(RespValue::OK, Protocol::Resp2);
        expected.extend_from_slice(b"+OK\r\n");
        assert_eq!(output.len(), expected.len());
        assert_eq!(written(output), expected);
    }

    fn values() -> impl Strategy<Value = RespValue> {
        let leaf = prop_oneof![
            Just(RespValue::OK),
            "[A-Z]{1,8} [a-z ]{0,20}".prop_map(RespValue::error),
            any::<i64>().prop_map(RespValue::Integer),
            proptest::collection::vec(any::<u8>(), 0..4_000)
                .prop_map(|b| RespValue::Bulk(b.into())),
            Just(RespValue::Null),
            Just(RespValue::NullArray),
            any::<bool>().prop_map(RespValue::Bool),
            (-1e15f64..1e15).prop_map(RespValue::Double),
            "[a-z]{0,20}".prop_map(RespValue::verbatim),
        ];
        leaf.prop_recursive(3, 24, 5, |inner| {
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..5).prop_map(RespValue::Array),
                proptest::collection::vec(("[a-z]{1,8}".prop_map(RespValue::text), inner), 0..3)
                    .prop_map(RespValue::Map),
            ]
        })
    }

    proptest! {
        /// Another's decoder takes what is encoded as one whole value, in both versions.
        #[test]
        fn another_decoder_reads_it(value in values()) {
            let two = encoded(value.clone(), Protocol::Resp2);
            let (frame, used) = decode2(&two).unwrap().unwrap();
            prop_assert_eq!(used, two.len());
            if let RespValue::Bulk(data) = &value {
                prop_assert_eq!(frame, Frame2::BulkString(data.to_vec()));
            }
            let three = encoded(value, Protocol::Resp3);
            let (_, used) = decode3(&three).unwrap().unwrap();
            prop_assert_eq!(used, three.len());
        }
    }

    /// INV-8.
    #[test]
    fn memory_is_counted_until_it_is_freed() {
        for (count, bytes) in [(10_000, 100), (300, 100), (500, SHARED_BYTES_MIN), (1, 1 << 20)] {
            let mut flat = FlatBuilder::new(FlatShape::Array);
            (0..count).for_each(|_| flat.bulk(&vec![b'x'; bytes]));
            let (value, mut output) = (flat.finish(), Output::default());
            let element = format!("${bytes}\r\n{}\r\n", "x".repeat(bytes));
            assert!(both(value.clone()).0 == format!("*{count}\r\n{}", element.repeat(count)));
            output.put(value, Protocol::Resp2);
            output.advance(output.len() - 10);
            assert!(output.held_bytes() <= bytes + 2 * CHUNK_BYTES);
            assert!(bytes < SHARED_BYTES_MIN || output.held_bytes() >= bytes);
            output.advance(10);
            assert!(!output.tail.try_reclaim(TAIL_BYTES_KEPT + 1), "{count} of {bytes}");
            assert!(output.pieces.capacity() <= SLICES_MAX);
        }
    }
}
