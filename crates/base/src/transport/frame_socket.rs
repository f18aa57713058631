//! Frames over a byte stream: batched writes, reassembled reads, and keepalives on an idle connection.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Interval, MissedTickBehavior, interval};
use tokio_util::io::poll_read_buf;

use super::fragments::{Joiner, Splitter};
use super::frame::{Frame, HEAD_BYTES, Status};
use super::transport_options::PeerOptions;
use crate::runtime::clock::{Instant, now};

/// Size of the read buffer. A frame that fits is copied out, so that its payload does not pin the buffer.
const READ_BYTES: usize = 64 * 1024;
/// Payloads up to this size are copied behind their headers; larger ones are written without a copy.
const COPIED_BYTES_MAX: usize = 2 * 1024;
/// Most buffers in one vectored write.
const PIECES_MAX: usize = 32;

/// A stream of frames each way. One task polls all of it.
#[derive(Debug)]
pub struct FrameSocket<S> {
    stream: S,
    /// Read and not yet parsed. Invariant: never shared, so that its capacity is reused.
    input: BytesMut,
    /// A frame larger than `input`, with its own buffer and its full payload length.
    large: Option<(Frame, BytesMut, usize)>,
    splitter: Splitter,
    joiner: Joiner,
    /// Queued for writing, ahead of `gathered`.
    pieces: VecDeque<Bytes>,
    gathered: BytesMut,
    /// Bytes in `pieces` and `gathered`.
    unsent_bytes: usize,
    keepalive_timer: Interval,
    /// A frame other than a keepalive was queued since the last tick.
    has_sent: bool,
    peer_active_at: Instant,
    silence_max: Duration,
    /// The last write found the socket full.
    is_blocked: bool,
    /// The stream has taken bytes that the kernel has not; only with TLS.
    is_buffering: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> FrameSocket<S> {
    /// Frames over `stream`, from which both hellos were read.
    pub fn new(stream: S, options: &PeerOptions) -> Self {
        // A frame between two ticks replaces the next keepalive, so that each side sends at least once per
        // `keepalive_interval`.
        let mut keepalive_timer = interval(options.keepalive_interval / 2);
        keepalive_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        FrameSocket {
            stream,
            input: BytesMut::new(),
            large: None,
            splitter: Splitter::default(),
            joiner: Joiner::default(),
            pieces: VecDeque::new(),
            gathered: BytesMut::new(),
            unsent_bytes: 0,
            keepalive_timer,
            has_sent: true,
            peer_active_at: now(),
            silence_max: options.keepalive_interval + options.keepalive_timeout,
            is_blocked: false,
            is_buffering: false,
        }
    }

    /// Reads once, and appends the frames that are complete. False at the end of the stream.
    ///
    /// # Errors
    /// If the connection broke, or the peer violated the protocol.
    pub fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        frames: &mut VecDeque<Frame>,
    ) -> Poll<io::Result<bool>> {
        let stream = Pin::new(&mut self.stream);
        let read = match &mut self.large {
            Some((_, payload, len)) => {
                let left = *len - payload.len();
                ready!(poll_read_buf(stream, cx, &mut payload.limit(left)))?
            }
            None => {
                self.input.reserve(READ_BYTES - self.input.len());
                ready!(poll_read_buf(stream, cx, &mut self.input))?
            }
        };
        self.peer_active_at = now();
        while let Some(frame) = self.next_frame()? {
            match frame.status {
                Status::Request | Status::Answer | Status::Refused | Status::Failed => {
                    frames.push_back(frame)
                }
                Status::Keepalive => {}
                Status::Large => self.joiner.begin(&frame.payload)?,
                Status::Fragment => {
                    frames.extend(self.joiner.add(&frame.payload)?);
                    self.put(Frame::answer(0, Status::Received, Bytes::new()));
                }
                Status::Received => self.splitter.on_received()?,
            }
        }
        Poll::Ready(Ok(read > 0))
    }

    fn next_frame(&mut self) -> io::Result<Option<Frame>> {
        if let Some((frame, payload, _)) = self.large.take_if(|(_, read, len)| read.len() == *len) {
            return Ok(Some(Frame { payload: payload.freeze(), ..frame }));
        }
        if self.large.is_some() || self.input.len() < HEAD_BYTES {
            return Ok(None);
        }
        let (frame, len) = Frame::get_head(&self.input[..HEAD_BYTES])?;
        let frame_bytes = HEAD_BYTES + len;
        if frame_bytes <= self.input.len() {
            let payload = Bytes::copy_from_slice(&self.input[HEAD_BYTES..frame_bytes]);
            self.input.advance(frame_bytes);
            return Ok(Some(Frame { payload, ..frame }));
        }
        if frame_bytes > READ_BYTES {
            let mut payload = BytesMut::with_capacity(len);
            payload.put_slice(&self.input[HEAD_BYTES..]);
            self.input.clear();
            self.large = Some((frame, payload, len));
        }
        Ok(None)
    }

    /// When the peer last showed that it is alive.
    #[inline]
    pub fn peer_active_at(&self) -> Instant {
        self.peer_active_at
    }

    /// False if `frame` would join too many large frames (INV-8).
    pub fn has_room_for(&self, frame: &Frame) -> bool {
        !(self.splitter.is_full() && self.splitter.takes(frame))
    }

    /// Queues a frame for `poll_flush`.
    pub fn push(&mut self, frame: Frame) {
        if self.splitter.takes(&frame) { self.splitter.push(frame) } else { self.put(frame) }
    }

    fn put(&mut self, frame: Frame) {
        self.unsent_bytes += frame.size_bytes();
        self.has_sent |= frame.status != Status::Keepalive;
        frame.put_head(&mut self.gathered);
        for piece in std::iter::once(frame.payload).chain(frame.rest) {
            if piece.len() <= COPIED_BYTES_MAX {
                self.gathered.put_slice(&piece);
                continue;
            }
            if !self.gathered.is_empty() {
                self.pieces.push_back(self.gathered.split().freeze());
            }
            self.pieces.push_back(piece);
        }
    }

    /// Bytes queued and not yet written to the socket.
    pub fn unsent_bytes(&self) -> usize {
        self.unsent_bytes
    }

    /// Writes what is queued. Ready when all of it is with the kernel, except fragments that wait for `poll_read`
    /// to see an acknowledgement.
    ///
    /// # Errors
    /// If the connection broke.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_buffering {
            // First: a write into the stream's buffer would count as progress of the peer.
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            (self.is_buffering, self.is_blocked, self.peer_active_at) = (false, false, now());
        }
        while let Some(frame) = self.splitter.next_frame() {
            self.put(frame);
        }
        if !self.gathered.is_empty() {
            self.pieces.push_back(self.gathered.split().freeze());
        }
        while !self.pieces.is_empty() {
            let mut slices = [IoSlice::new(&[]); PIECES_MAX];
            for (slice, piece) in slices.iter_mut().zip(&self.pieces) {
                *slice = IoSlice::new(piece);
            }
            let count = self.pieces.len().min(PIECES_MAX);
            let stream = Pin::new(&mut self.stream);
            let written = match &slices[..count] {
                // `send` is cheaper than `writev`, which passes through the layer of files.
                [one] => stream.poll_write(cx, one)?,
                several => stream.poll_write_vectored(cx, several)?,
            };
            if std::mem::replace(&mut self.is_blocked, written.is_pending()) && written.is_ready() {
                // The peer is reading again, so it is alive.
                self.peer_active_at = now();
            }
            let mut written = ready!(written);
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unsent_bytes -= written;
            while let Some(piece) = self.pieces.front_mut().filter(|piece| piece.len() <= written) {
                written -= piece.len();
                self.pieces.pop_front();
            }
            if let Some(piece) = self.pieces.front_mut() {
                piece.advance(written);
            }
        }
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        if flushed.is_pending() {
            (self.is_buffering, self.is_blocked) = (true, true);
        }
        flushed
    }

    /// Queues a keepalive if nothing was sent recently, and checks that the peer is alive. Incoming bytes show that
    /// while this side `listens`; so does progress of a blocked write. Call it after `poll_read` found nothing
    /// more.
    ///
    /// # Errors
    /// If the peer was silent for too long.
    pub fn poll_keepalive(&mut self, cx: &mut Context<'_>, listens: bool) -> io::Result<()> {
        while let Poll::Ready(due) = self.keepalive_timer.poll_tick(cx) {
            // A node that stalls again and again may not skip a tick. Its peer would take the next frames for late ones.
            let is_late = due.elapsed() > self.keepalive_timer.period() / 4;
            if (is_late || !self.has_sent) && self.unsent_bytes == 0 {
                self.push(Frame::answer(0, Status::Keepalive, Bytes::new()));
            }
            self.has_sent = false;
            let silent = self.peer_active_at.elapsed();
            if !listens && !self.is_blocked {
                self.peer_active_at = now();
            } else if silent >= self.silence_max {
                let what = format!("the peer was silent for {} ms", silent.as_millis());
                return Err(io::Error::new(io::ErrorKind::TimedOut, what));
            } else if self.silence_max - silent < self.keepalive_timer.period() {
                // Sentinel clients wait for this verdict, so it must not wait for the next tick.
                self.keepalive_timer.reset_after(self.silence_max - silent);
            }
        }
        Ok(())
    }

    /// Returns the stream; unsent frames are lost.
    pub fn into_stream(self) -> S {
        self.stream
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use raftcache_core::types::GroupId;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    fn socket(stream: DuplexStream) -> FrameSocket<DuplexStream> {
        FrameSocket::new(stream, &PeerOptions::default())
    }

    fn frame(id: u64, len: usize) -> Frame {
        let payload = Bytes::from(vec![id as u8; len]);
        Frame { id, group: GroupId(3), kind: 1, status: Status::Request, payload, rest: Vec::new() }
    }

    async fn next(socket: &mut FrameSocket<DuplexStream>, frames: &mut VecDeque<Frame>) -> bool {
        poll_fn(|cx| socket.poll_read(cx, frames)).await.unwrap()
    }

    /// Through a pipe that is narrower than most of them, in pieces that end anywhere.
    #[tokio::test]
    async fn frames_of_every_size_come_whole_and_in_order() {
        let sizes = [0, 1, 2_048, 2_049, 70_000, 3, 65_518, 65_519, 300_000, 0, 5];
        let (one, other) = duplex(997);
        let (mut one, mut other) = (socket(one), socket(other));
        let sent: Vec<Frame> = (1..).zip(sizes).map(|(id, len)| frame(id, len)).collect();
        sent.iter().cloned().for_each(|frame| one.push(frame));
        assert_eq!(one.unsent_bytes(), sent.iter().map(Frame::size_bytes).sum::<usize>());
        let write = async {
            poll_fn(|cx| one.poll_flush(cx)).await.unwrap();
            assert_eq!(one.unsent_bytes(), 0);
            one.into_stream().shutdown().await.unwrap();
        };
        let mut read = VecDeque::new();
        let all = async { while next(&mut other, &mut read).await {} };
        tokio::join!(write, all);
        assert_eq!(read, sent);
    }

    #[tokio::test]
    async fn a_payload_keeps_no_more_than_itself() {
        let (mut raw, other) = duplex(1 << 20);
        let mut other = socket(other);
        let mut bytes = BytesMut::new();
        for id in 1..=100 {
            frame(id, 10).put_head(&mut bytes);
            bytes.put_slice(&[0; 10]);
        }
        raw.write_all(&bytes).await.unwrap();
        let mut read = VecDeque::new();
        while read.len() < 100 {
            next(&mut other, &mut read).await;
        }
        // Nobody else has a share in it, so its room is as large as it is.
        let alone = read.into_iter().map(|frame| BytesMut::from(frame.payload));
        assert!(alone.map(|payload| payload.capacity()).all(|capacity| capacity == 10));
    }

    #[tokio::test(start_paused = true)]
    async fn who_is_silent_gives_a_sign_of_life_or_is_given_up() {
        let (one, mut raw) = duplex(1 << 10);
        let mut one = socket(one);
        let began = now();
        let mut read = VecDeque::new();
        let lives = poll_fn(|cx| {
            assert!(one.poll_read(cx, &mut read).is_pending());
            if let Err(error) = one.poll_keepalive(cx, true) {
                return Poll::Ready(error.to_string());
            }
            assert!(one.poll_flush(cx).is_ready());
            Poll::Pending
        });
        assert_eq!(lives.await, "the peer was silent for 1500 ms");
        assert_eq!(began.elapsed(), Duration::from_millis(1_500));
        drop(one);
        let mut said = Vec::new();
        raw.read_to_end(&mut said).await.unwrap();
        assert_eq!(said.len(), 5 * HEAD_BYTES, "each quarter of a second but the first");
    }

    #[tokio::test(start_paused = true)]
    async fn a_frame_before_a_stall_does_not_replace_the_keepalive_after_it() {
        let (one, _raw) = duplex(1 << 10);
        let mut one = socket(one);
        for (pause_ms, unsent_bytes) in [(0, 0), (250, 0), (400, HEAD_BYTES)] {
            one.push(frame(1, 1));
            poll_fn(|cx| one.poll_flush(cx)).await.unwrap();
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            poll_fn(|cx| Poll::Ready(one.poll_keepalive(cx, true))).await.unwrap();
            assert_eq!(one.unsent_bytes(), unsent_bytes, "after {pause_ms} ms");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silence_that_begins_between_ticks_is_noticed_on_time() {
        let (one, _raw) = duplex(1 << 10);
        let mut one = socket(one);
        let silent_from = now() + Duration::from_millis(10);
        one.peer_active_at = silent_from;
        poll_fn(|cx| one.poll_keepalive(cx, true).err().map_or(Poll::Pending, Poll::Ready)).await;
        assert_eq!(silent_from.elapsed(), Duration::from_millis(1_500));
    }

    /// One that does not listen because the peer takes no answers must not wait for it for ever.
    #[tokio::test(start_paused = true)]
    async fn who_takes_nothing_is_given_up_unless_it_begins_again() {
        let (one, mut raw) = duplex(1 << 10);
        let mut one = socket(one);
        one.push(frame(1, 10 << 10));
        let mut beats = async |until_ms: u64| {
            let until = tokio::time::sleep(Duration::from_millis(until_ms));
            tokio::pin!(until);
            poll_fn(|cx| {
                assert!(one.poll_flush(cx).is_pending());
                if let Err(error) = one.poll_keepalive(cx, false) {
                    return Poll::Ready(Some(error.to_string()));
                }
                until.as_mut().poll(cx).map(|()| None)
            })
            .await
        };
        assert_eq!(beats(1_300).await, None);
        raw.read_exact(&mut [0; 1 << 10]).await.unwrap();
        assert_eq!(beats(1_300).await, None, "it took some");
        assert!(beats(1_300).await.is_some_and(|why| why.contains("silent")));
    }
}
