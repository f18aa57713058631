//! A frame above `FRAME_BYTES_MAX` travels in fragments, so that Raft's frames pass between them.
//!
//! The sender announces the frame by its header (`Status::Large`), and sends the payload as `Status::Fragment`s. The
//! receiver answers each with `Status::Received`. Each direction carries one such frame at a time.

use std::collections::VecDeque;
use std::io;

use bytes::{Bytes, BytesMut};

use super::FrameKind;
use super::frame::{Frame, HEAD_BYTES, PAYLOAD_BYTES_MAX, Status};

const FRAGMENT_BYTES: usize = 256 * 1024;
/// Fragments that are sent and not acknowledged.
const IN_FLIGHT_MAX: usize = 4;
/// Most bytes of fragments that stand before another frame.
pub(super) const WINDOW_BYTES: usize = IN_FLIGHT_MAX * FRAGMENT_BYTES;

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a fragment that fits no frame")
}

/// The large frames that wait for one connection, and the requests that must not pass them.
#[derive(Debug, Default)]
pub(super) struct Splitter {
    queue: VecDeque<Frame>,
    /// Invariant: the sum of `size_bytes` over `queue`.
    queue_bytes: usize,
    /// The unsent payload of the first frame, once that is announced. No piece is empty.
    unsent: VecDeque<Bytes>,
    in_flight: usize,
}

impl Splitter {
    /// Whether `frame` must go through this queue. Forwarded operations are independent of each other, and the
    /// renewals of a hold must pass its large messages.
    #[inline]
    pub(super) fn takes(&self, frame: &Frame) -> bool {
        let precedes = |queued: &Frame| {
            (queued.group, queued.kind) == (frame.group, frame.kind)
                && frame.status == Status::Request
                && frame.kind != FrameKind::Forward.tag()
                && frame.kind != FrameKind::CrossShard.tag()
        };
        frame.is_large() || self.queue.iter().any(precedes)
    }

    pub(super) fn is_full(&self) -> bool {
        self.queue_bytes > PAYLOAD_BYTES_MAX
    }

    pub(super) fn push(&mut self, frame: Frame) {
        self.queue_bytes += frame.size_bytes();
        self.queue.push_back(frame);
    }

    fn pop(&mut self) -> Option<Frame> {
        self.queue.pop_front().inspect(|frame| self.queue_bytes -= frame.size_bytes())
    }

    /// The next frame for the wire, if the window allows one.
    #[inline]
    pub(super) fn next_frame(&mut self) -> Option<Frame> {
        let first = self.queue.front().filter(|_| self.in_flight < IN_FLIGHT_MAX)?;
        if !first.is_large() {
            return self.pop();
        }
        let Some(piece) = self.unsent.front_mut() else {
            let pieces = std::iter::once(&first.payload).chain(&first.rest);
            self.unsent.extend(pieces.filter(|piece| !piece.is_empty()).cloned());
            let mut head = BytesMut::with_capacity(HEAD_BYTES);
            first.put_head(&mut head);
            return Some(Frame::answer(0, Status::Large, head.freeze()));
        };
        let fragment = piece.split_to(piece.len().min(FRAGMENT_BYTES));
        if piece.is_empty() {
            self.unsent.pop_front();
        }
        if self.unsent.is_empty() {
            self.pop();
        }
        self.in_flight += 1;
        Some(Frame::answer(0, Status::Fragment, fragment))
    }

    pub(super) fn on_received(&mut self) -> io::Result<()> {
        self.in_flight = self.in_flight.checked_sub(1).ok_or_else(malformed)?;
        Ok(())
    }
}

/// The large frame that is arriving: its header, its payload so far, and the full length.
#[derive(Debug, Default)]
pub(super) struct Joiner(Option<(Frame, Vec<u8>, usize)>);

impl Joiner {
    pub(super) fn begin(&mut self, head: &[u8]) -> io::Result<()> {
        if head.len() != HEAD_BYTES || self.0.is_some() {
            return Err(malformed());
        }
        let (frame, len) = Frame::get_head_within(head, PAYLOAD_BYTES_MAX)?;
        // The pages become resident only as fragments arrive.
        let mut payload = Vec::new();
        payload.try_reserve_exact(len)?;
        self.0 = Some((frame, payload, len));
        Ok(())
    }

    /// Returns the frame if this fragment completes it.
    pub(super) fn add(&mut self, fragment: &[u8]) -> io::Result<Option<Frame>> {
        let (_, payload, len) = self.0.as_mut().ok_or_else(malformed)?;
        if fragment.len() > *len - payload.len() {
            return Err(malformed());
        }
        payload.extend_from_slice(fragment);
        let whole = self.0.take_if(|(_, payload, len)| payload.len() == *len);
        Ok(whole.map(|(frame, payload, _)| Frame { payload: payload.into(), ..frame }))
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::GroupId;
    use raftcache_core::types::limits::FRAME_BYTES_MAX;

    use super::*;

    fn request(kind: FrameKind, len: usize) -> Frame {
        let frame = Frame::answer(1, Status::Request, vec![7; len].into());
        Frame { group: GroupId(2), kind: kind.tag(), ..frame }
    }

    #[test]
    fn one_window_is_unacknowledged_and_only_the_same_kind_waits() {
        let (mut splitter, mut joiner) = (Splitter::default(), Joiner::default());
        let large = request(FrameKind::Snapshot, FRAME_BYTES_MAX + 1);
        let next = request(FrameKind::Snapshot, 1);
        assert!(!splitter.takes(&request(FrameKind::Snapshot, FRAME_BYTES_MAX)));
        splitter.push(large.clone());
        assert!(splitter.takes(&next) && !splitter.takes(&request(FrameKind::Append, 1)));
        splitter.push(next.clone());
        joiner.begin(&splitter.next_frame().unwrap().payload).unwrap();
        let mut arrived = Vec::new();
        while arrived.len() < 2 {
            let sent = Vec::from_iter(std::iter::from_fn(|| splitter.next_frame()));
            let bytes: usize = sent.iter().map(|frame| frame.payload.len()).sum();
            assert!((1..=1 << 20).contains(&bytes), "{bytes}");
            for frame in sent {
                if frame.status == Status::Fragment {
                    arrived.extend(joiner.add(&frame.payload).unwrap());
                    splitter.on_received().unwrap();
                } else {
                    arrived.push(frame);
                }
            }
        }
        assert!(arrived == [large, next]);
        assert_eq!(splitter.queue_bytes, 0);
    }

    #[test]
    fn stray_fragments_break_the_connection() {
        let (mut joiner, mut head) = (Joiner::default(), BytesMut::new());
        assert!(Splitter::default().on_received().is_err());
        assert!(joiner.add(b"x").is_err() && joiner.begin(b"short").is_err());
        assert!(joiner.begin(&[0xff; HEAD_BYTES]).is_err());
        request(FrameKind::Forward, 2).put_head(&mut head);
        joiner.begin(&head).unwrap();
        assert!(joiner.begin(&head).is_err() && joiner.add(b"abc").is_err());
    }
}
