//! The commands of a client that sends its whole pipeline before it reads a reply.
//!
//! The connection runs no command while too many replies are unread. If it also stopped reading, both sides would wait
//! for ever. So it buffers the input, as far as the node has room (INV-8, INV-10).

use std::collections::VecDeque;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use raftcache_base::byte_budget::{ByteBudget, ReservedBytes};
use raftcache_base::runtime::clock::now;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Sleep, sleep};

use crate::resp::budget::RECHECK_INTERVAL;
use crate::socket::connection::Connection;

const CHUNK_BYTES: usize = 32 * 1024;
/// The send and receive buffers of a TCP connection, at Linux's default limits.
const KERNEL_BYTES_MAX: usize = 10 << 20;
/// A client that takes replies this often is reading, and TCP holds its further commands.
const READING_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct InputBacklog {
    /// Invariant: none is empty.
    chunks: VecDeque<BytesMut>,
    /// `CHUNK_BYTES` for each chunk.
    reserved: ReservedBytes,
    /// The unread replies at the last poll.
    output_bytes: usize,
    /// Nothing is read before it fires.
    timer: Pin<Box<Sleep>>,
}

impl InputBacklog {
    pub(super) fn new(budget: &ByteBudget) -> Self {
        InputBacklog {
            chunks: VecDeque::new(),
            reserved: budget.reservation(),
            output_bytes: 0,
            timer: Box::pin(sleep(READING_INTERVAL)),
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.reserved.bytes()
    }

    /// Reads while `output_bytes` stays the same. Ready at the end of the input, which a later read finds again.
    pub(super) fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut Connection,
        output_bytes: usize,
    ) -> Poll<io::Result<()>> {
        if std::mem::replace(&mut self.output_bytes, output_bytes) != output_bytes {
            self.timer.as_mut().reset(now() + READING_INTERVAL);
        }
        loop {
            ready!(self.timer.as_mut().poll(cx));
            match ready!(self.poll_read(cx, socket))? {
                None => self.timer.as_mut().reset(now() + RECHECK_INTERVAL),
                Some(0) => return Poll::Ready(Ok(())),
                Some(_) => socket.restart_stall_timeout(),
            }
        }
    }

    /// Ready at the end of the input. Gives up without a wake-up if the budget is full, or the client is surely still sending.
    pub(super) fn poll_end(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut Connection,
    ) -> Poll<io::Result<()>> {
        while self.held_bytes() <= KERNEL_BYTES_MAX
            && let Some(read) = ready!(self.poll_read(cx, socket))?
        {
            if read == 0 {
                return Poll::Ready(Ok(()));
            }
        }
        Poll::Pending
    }

    /// Reads once. `None` if the budget is full.
    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut Connection,
    ) -> Poll<io::Result<Option<usize>>> {
        let mut chunk = match self.chunks.pop_back_if(|last| last.len() < last.capacity()) {
            Some(last) => last,
            None if self.reserve_chunk() => BytesMut::with_capacity(CHUNK_BYTES),
            None => return Poll::Ready(Ok(None)),
        };
        let read = pin!(socket.read_buf(&mut chunk)).poll(cx);
        match chunk.is_empty() {
            true => self.reserved.shrink(CHUNK_BYTES),
            false => self.chunks.push_back(chunk),
        }
        read.map_ok(Some)
    }

    /// Leaves a quarter of the budget to other connections.
    fn reserve_chunk(&mut self) -> bool {
        let budget = self.reserved.budget();
        budget.allows(budget.used() / 3 * 4) && self.reserved.try_grow(CHUNK_BYTES)
    }

    /// Moves up to `room` bytes to `input`, and returns their number.
    pub(super) fn take(&mut self, input: &mut BytesMut, room: usize) -> usize {
        let mut left = room;
        while let Some(first) = self.chunks.front_mut().filter(|_| left > 0) {
            let count = left.min(first.len());
            input.extend_from_slice(&first[..count]);
            first.advance(count);
            left -= count;
            if first.is_empty() {
                self.chunks.pop_front();
                self.reserved.shrink(CHUNK_BYTES);
            }
        }
        room - left
    }
}
