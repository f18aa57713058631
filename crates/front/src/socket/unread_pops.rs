//! The pops under an idempotency key whose replies the socket has taken, and the client may not have read yet
//! (docs/adr/0006-remembered-replies.md#replies-of-pops).
//!
//! If the connection breaks now, the client retries, and the shard must still have the reply. So a pop is confirmed only by
//! a sign from the client. In HTTP/1 that is its next request, or an orderly close. The requests of HTTP/2 may cross the
//! reply, so the node sends a `PING` behind it. hyper has no call for that.
//!
//! The reader may be a proxy, so such a sign only makes the reply overdue.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use raftcache_base::caller::delivery::Delivery;
use tokio::io::AsyncWrite;

use super::http2_input::{PING, RECEIPT_PAYLOAD, frame};

/// Pops that wait for the next `PING`. Further ones stay unconfirmed.
const WRITTEN_POPS_MAX: usize = 1024;

/// Dropping them leaves their replies pinned.
#[derive(Debug, Default)]
pub(super) struct UnreadPops {
    /// Their replies precede the one unanswered `PING`.
    pinged: Vec<Delivery>,
    written: Vec<Delivery>,
    /// The part of that `PING` which the socket has not taken yet.
    unsent: Vec<u8>,
}

impl UnreadPops {
    pub(super) fn add(&mut self, delivery: Delivery) {
        if self.written.len() < WRITTEN_POPS_MAX {
            self.written.push(delivery);
        }
    }

    /// Begins a `PING` if one is due. Call it only between two frames.
    pub(super) fn begin_ping(&mut self) -> bool {
        let is_due = self.pinged.is_empty() && !self.written.is_empty();
        if is_due {
            std::mem::swap(&mut self.pinged, &mut self.written);
            self.unsent.extend(frame(PING, 0, 0, &RECEIPT_PAYLOAD));
        }
        is_due
    }

    /// Whether `poll_ping` must end before anything else is written.
    pub(super) fn is_pinging(&self) -> bool {
        !self.unsent.is_empty()
    }

    pub(super) fn poll_ping(
        &mut self,
        socket: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while self.is_pinging() {
            match ready!(Pin::new(&mut *socket).poll_write(cx, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => drop(self.unsent.drain(..bytes)),
            }
        }
        Poll::Ready(Ok(()))
    }

    pub(super) fn on_ping_answered(&mut self) {
        self.pinged.drain(..).for_each(Delivery::confirm);
    }

    /// A client of HTTP/1 has read all replies so far.
    pub(super) fn on_all_read(&mut self) {
        self.written.drain(..).for_each(Delivery::confirm);
    }
}
