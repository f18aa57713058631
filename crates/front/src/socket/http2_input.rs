//! Follows the frames that a gRPC client sends, for three things that h2 cannot be told: to accept any `:authority`, and to
//! end the connection neither for a burst of resets nor for a backlog of small messages.
//! It also finds the answers to the pings of `unread_pops`.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::BufMut as _;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::task::coop;

use super::authority_mask::AuthorityMask;

// RFC 9113, sections 3.4, 4.1 and 6.
pub(super) const PREFACE: [u8; 24] = *b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(super) const HEAD_BYTES: usize = 9;
const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PING: u8 = 6;
const CONTINUATION: u8 = 9;
const ACK: u8 = 1;
pub(super) const END_STREAM: u8 = 1;
pub(super) const END_STREAM_AND_HEADERS: u8 = 5;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
/// Every server accepts frames with so long a payload.
const PAYLOAD_BYTES_MAX: usize = 16 * 1024;
/// Differs from the payloads of h2's own pings.
pub(super) const RECEIPT_PAYLOAD: [u8; 8] = *b"received";

/// Encodes a frame.
pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    frame.put_uint(payload.len() as u64, 3);
    frame.put_slice(&[kind, flags]);
    frame.put_u32(stream);
    frame.put_slice(payload);
    frame
}

pub(super) fn payload_bytes([high, middle, low, ..]: [u8; HEAD_BYTES]) -> usize {
    u32::from_be_bytes([0, high, middle, low]) as usize
}

/// Joins adjacent DATA frames of one stream, and returns the new length. `frames` begins with a frame, and may end within one.
///
/// Libraries send each message in a frame of its own. h2 charges an unread frame at least 256 bytes, and ends the connection
/// at half of its window. Small requests of a pipeline reach that long before flow control holds them back. A joined frame
/// takes less memory, and as much of the windows.
fn join_data_frames(frames: &mut [u8]) -> usize {
    let (mut read, mut kept) = (0, 0);
    // The start and the head of the last kept frame, if more data may join it.
    let mut last: Option<(usize, [u8; HEAD_BYTES])> = None;
    while let Some(&head) = frames[read..].first_chunk::<HEAD_BYTES>()
        && let length = payload_bytes(head)
        && read + HEAD_BYTES + length <= frames.len()
    {
        let (mut from, end) = (read, read + HEAD_BYTES + length);
        match last {
            Some((start, first))
                if first[3..] == head[3..]
                    && length > 0
                    && kept + length - start - HEAD_BYTES <= PAYLOAD_BYTES_MAX =>
            {
                let joined = kept + length - start - HEAD_BYTES;
                (&mut frames[start..]).put_uint(joined as u64, 3);
                from += HEAD_BYTES;
            }
            _ => last = (head[3..5] == [DATA, 0] && length > 0).then_some((kept, head)),
        }
        if from != kept {
            frames.copy_within(from..end, kept);
        }
        (read, kept) = (end, kept + end - from);
    }
    if read != kept {
        frames.copy_within(read.., kept);
    }
    kept + frames.len() - read
}

/// The input of one connection.
#[derive(Default)]
pub(super) struct Http2Input {
    part: InputPart,
    /// The bytes of `part` that have passed.
    at: usize,
    head: [u8; HEAD_BYTES],
    mask: AuthorityMask,
    /// Resets that the connection's task has not paid for yet.
    resets: usize,
    /// The client has answered a `PING` with `RECEIPT_PAYLOAD`. The connection resets it.
    pub(super) has_receipt: bool,
}

#[derive(Default)]
enum InputPart {
    #[default]
    Preface,
    Head,
    Payload {
        length: usize,
        /// Where it holds a part of a header block.
        block: Range<usize>,
        /// Its first byte is the length of the padding at its end.
        is_padded: bool,
        /// So far it equals the answer to a `PING` with `RECEIPT_PAYLOAD`.
        is_receipt: bool,
    },
    /// The client does not speak HTTP/2.
    Other,
}

impl Http2Input {
    /// Reads from `socket`. It holds an unfinished preface back, which hyper would refuse as a bad request of HTTP/1. So
    /// the first `buf` needs room for more than the preface.
    pub(super) fn poll_read(
        &mut self,
        socket: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        loop {
            let held = if matches!(self.part, InputPart::Preface) { self.at } else { 0 };
            buf.put_slice(&PREFACE[..held]);
            let polled = Pin::new(&mut *socket).poll_read(cx, buf);
            let read = &mut buf.filled_mut()[start + held..];
            if read.is_empty() {
                buf.set_filled(start);
                return polled;
            }
            if let Some(first_frame) = self.on_read(read) {
                let length = first_frame + join_data_frames(&mut read[first_frame..]);
                buf.set_filled(start + held + length);
            }
            if !matches!(self.part, InputPart::Preface) {
                return polled;
            }
            buf.set_filled(start);
        }
    }

    /// Takes the bytes of one read, and masks the authorities in them. Returns where the first frame begins, if one does.
    fn on_read(&mut self, mut input: &mut [u8]) -> Option<usize> {
        let (read_bytes, mut first_frame) = (input.len(), None);
        while !input.is_empty() {
            if matches!(self.part, InputPart::Head) && self.at == 0 {
                first_frame = first_frame.or(Some(read_bytes - input.len()));
            }
            let length = match self.part {
                InputPart::Preface => PREFACE.len(),
                InputPart::Head => HEAD_BYTES,
                InputPart::Payload { length, .. } => length,
                InputPart::Other => break,
            };
            let (at, end) = (self.at, length.min(self.at + input.len()));
            let (bytes, rest) = input.split_at_mut(end - at);
            match &mut self.part {
                InputPart::Preface if PREFACE[at..end] == *bytes => {}
                InputPart::Preface | InputPart::Other => self.part = InputPart::Other,
                InputPart::Head => self.head[at..end].copy_from_slice(bytes),
                InputPart::Payload { block, is_padded, is_receipt, .. } => {
                    *is_receipt = *is_receipt && RECEIPT_PAYLOAD[at..end] == *bytes;
                    self.has_receipt |= *is_receipt && end == length;
                    if let (true, 0, Some(&padding)) = (*is_padded, at, bytes.first()) {
                        block.end = length.saturating_sub(padding.into());
                    }
                    let (from, to) = (block.start.max(at), block.end.min(end));
                    if from < to {
                        self.mask.apply(&mut bytes[from - at..to - at]);
                    }
                }
            }
            (input, self.at) = (rest, end);
            if end == length {
                (self.part, self.at) = (self.next_part(), 0);
            }
        }
        first_frame
    }

    fn next_part(&mut self) -> InputPart {
        match self.part {
            InputPart::Preface | InputPart::Payload { .. } => return InputPart::Head,
            InputPart::Other => return InputPart::Other,
            InputPart::Head => {}
        }
        let [_, _, _, kind, flags, ..] = self.head;
        let length = payload_bytes(self.head);
        let has = |flag: u8| kind == HEADERS && flags & flag != 0;
        let start = usize::from(has(PADDED)) + usize::from(has(PRIORITY)) * PRIORITY_BYTES;
        let block = if matches!(kind, HEADERS | CONTINUATION) { start..length } else { 0..0 };
        self.resets += usize::from(kind == RST_STREAM);
        let is_receipt = (kind, flags, length) == (PING, ACK, RECEIPT_PAYLOAD.len());
        InputPart::Payload { length, block, is_padded: has(PADDED), is_receipt }
    }

    /// Ready once the connection may read on.
    ///
    /// h2 reads all that has arrived before it hands out a stream, and a reset stream no longer counts towards the limit
    /// of streams (CVE-2023-44487, "rapid reset"). Calls that timed out during a pause of the node look the same, in any
    /// number. So each reset costs one unit of tokio's budget for the task. Without budget, hyper hands out the streams
    /// that wait and the task yields, while further input stays in the socket.
    pub(super) fn poll_resets_paid(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.resets > 0 {
            ready!(coop::poll_proceed(cx)).made_progress();
            self.resets -= 1;
        }
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpStream;

    use super::*;
    use crate::metrics::FrontMetrics;
    use crate::testing::fake::{FrontEnds, eventually};

    const END_HEADERS: u8 = 4;
    const GOAWAY: u8 = 7;
    const CANCEL: [u8; 4] = [0, 0, 0, 8];

    /// Frames that hold `name` as an authority, and others that only look so.
    fn frames(name: &[u8; 3]) -> Vec<u8> {
        let (field, decoy) = ([b"\x41\x03", &name[..]].concat(), b"\x41\x03a,b");
        [
            PREFACE.to_vec(),
            frame(SETTINGS, 0, 0, &[]),
            frame(HEADERS, END_HEADERS, 1, &field),
            frame(DATA, PADDED, 1, &[&[0], &decoy[..]].concat()),
            frame(RST_STREAM, 0, 1, &CANCEL),
            frame(HEADERS, PADDED | PRIORITY, 3, &[&[5], &decoy[..], &field[..3], decoy].concat()),
            frame(CONTINUATION, 0, 3, &[]),
            frame(CONTINUATION, PADDED | END_HEADERS, 3, &field[3..]),
            frame(HEADERS, PADDED, 5, &[]),
            frame(HEADERS, PADDED, 5, &[&[200], &decoy[..]].concat()),
            frame(RST_STREAM, 0, 3, &CANCEL),
        ]
        .concat()
    }

    #[test]
    fn header_blocks_and_resets_are_found_in_reads_of_any_size() {
        for size in 1..=frames(b"a,b").len() {
            let (mut input, mut bytes) = (Http2Input::default(), frames(b"a,b"));
            bytes.chunks_mut(size).for_each(|read| _ = input.on_read(read));
            assert_eq!((bytes, input.resets), (frames(b"~~~"), 2), "reads of {size} bytes");
        }
    }

    #[test]
    fn only_the_answer_to_the_own_ping_is_a_receipt() {
        let cases = [(ACK, b"received", true), (0, b"received", false), (ACK, b"rec_ived", false)];
        for (flags, payload, is_receipt) in cases {
            for size in 1..=17 {
                let mut input = Http2Input::default();
                let mut bytes = [PREFACE.to_vec(), frame(PING, flags, 0, payload)].concat();
                bytes.chunks_mut(size).for_each(|read| _ = input.on_read(read));
                assert_eq!(input.has_receipt, is_receipt, "reads of {size} bytes");
            }
        }
    }

    /// What h2 gets of `frames`, if they arrive in reads of this size.
    fn passed(frames: &[u8], size: usize) -> Vec<u8> {
        let mut cx = Context::from_waker(std::task::Waker::noop());
        let mut input = Http2Input { part: InputPart::Head, ..Http2Input::default() };
        let mut bytes = vec![0; frames.len()];
        let mut buf = ReadBuf::new(&mut bytes);
        for mut read in frames.chunks(size) {
            assert!(input.poll_read(&mut read, &mut cx, &mut buf).is_ready());
        }
        buf.filled().to_vec()
    }

    #[test]
    fn only_plain_data_of_one_stream_is_joined() {
        let data = |text: &str| frame(DATA, 0, 1, text.as_bytes());
        let others = [
            frame(DATA, 0, 3, b"other stream"),
            frame(DATA, PADDED, 1, b"\0padded"),
            frame(DATA, END_STREAM, 1, b"end"),
            frame(RST_STREAM, 0, 1, &CANCEL),
            data(""),
        ];
        for other in others {
            let around = |ours: Vec<u8>| [&ours[..], &other[..], &ours[..]].concat();
            let sent = around([data("a"), data("bc")].concat());
            assert_eq!(passed(&sent, sent.len()), around(data("abc")));
            // A frame that a read has cut passes as it is.
            for size in 1..sent.len() {
                assert_eq!(passed(&passed(&sent, size), sent.len()), around(data("abc")), "{size}");
            }
        }
        let [half, full] = [8, 16].map(|size| data(&"a".repeat(size * 1024)));
        let sent = half.repeat(3);
        assert_eq!(passed(&sent, sent.len()), [full, half].concat());
    }

    #[test]
    fn another_protocol_passes_unchanged() {
        for wrong in 0..PREFACE.len() {
            let mut sent = frames(b"a,b");
            sent[wrong] = b'?';
            let mut read = sent.clone();
            Http2Input::default().on_read(&mut read);
            assert_eq!(read, sent);
        }
    }

    #[test]
    fn a_preface_in_two_parts_is_read_as_a_whole() {
        let mut cx = Context::from_waker(std::task::Waker::noop());
        for sent in [&PREFACE, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r?"] {
            for cut in 1..sent.len() {
                let (mut input, mut bytes) = (Http2Input::default(), [0; 64]);
                let mut buf = ReadBuf::new(&mut bytes);
                for (mut part, read) in [(&sent[..cut], &[][..]), (&sent[cut..], &sent[..])] {
                    assert!(input.poll_read(&mut part, &mut cx, &mut buf).is_ready());
                    assert_eq!(buf.filled(), read, "cut after {cut} bytes");
                }
            }
        }
    }

    /// A `Get` of a key of four bytes. `authority` is the encoded field.
    fn get(stream: u32, authority: &[u8], key: &[u8; 4]) -> Vec<u8> {
        let path = b"\x83\x86\x04\x17/cache.CacheService/Get";
        let fields = [path, authority, b"\x0f\x10\x10application/grpc"].concat();
        let message = [b"\0\0\0\0\x06\x0a\x04", &key[..]].concat();
        [frame(HEADERS, END_HEADERS, stream, &fields), frame(DATA, END_STREAM, stream, &message)]
            .concat()
    }

    /// Sends the calls, and returns the connection once `replies` messages have come back.
    async fn exchange(fronts: &FrontEnds, calls: Vec<u8>, mut replies: usize) -> TcpStream {
        let mut socket = TcpStream::connect(fronts.grpc_addr).await.unwrap();
        let sent = [PREFACE.to_vec(), frame(SETTINGS, 0, 0, &[]), calls].concat();
        socket.write_all(&sent).await.unwrap();
        let mut input = BufReader::new(socket);
        while replies > 0 {
            let mut head = [0; HEAD_BYTES];
            input.read_exact(&mut head).await.unwrap();
            let mut payload = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
            input.read_exact(&mut payload).await.unwrap();
            assert!(
                ![RST_STREAM, GOAWAY].contains(&head[3]),
                "{head:?} {}",
                payload.escape_ascii()
            );
            replies -= usize::from(head[3] == DATA);
        }
        input.into_inner()
    }

    #[tokio::test]
    async fn h2_accepts_masked_authorities_of_each_length_and_their_indexes() {
        let (fronts, mut fields) = (FrontEnds::open().await, Vec::new());
        for first in (1..0x7f).chain(0x81..0xff) {
            fields.push([vec![0x41, first], vec![b'%'; usize::from(first & 0x7f)]].concat());
            // The newest entry of the dynamic table.
            fields.push(vec![0x80 | 62]);
        }
        let streams = fields.iter().zip((1..).step_by(2));
        let calls = streams.flat_map(|(field, stream)| get(stream, field, b"none"));
        drop(exchange(&fronts, calls.collect(), fields.len()).await);
        fronts.close().await;
    }

    #[tokio::test]
    async fn a_flood_of_resets_leaves_the_connection_open_and_no_call_running() {
        const LAST: u32 = 40_001;
        let (fronts, authority) = (FrontEnds::open().await, b"\x01\x04node");
        let reset = |id| [get(id, authority, b"gate"), frame(RST_STREAM, 0, id, &CANCEL)].concat();
        let calls = (1..LAST).step_by(2).flat_map(reset).chain(get(LAST, authority, b"none"));
        let socket = exchange(&fronts, calls.collect(), 1).await;
        let running = fronts.metrics.of::<FrontMetrics>().in_flight.clone();
        eventually("no call runs", || running.get() == 0).await;
        drop(socket);
        fronts.close().await;
    }
}
