//! Tells a client that has closed its socket from one that has only ended its input, as `nc` does.
//!
//! Both look the same until the node writes: a closed socket answers with a reset. So the node writes one byte, which is
//! no whole reply, and waits. If the next write fails, the client cannot have received an element.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use raftcache_base::caller::delivery::Delivery;
use raftcache_core::codec::resp::encode::{Output, SLICES_MAX};
use tokio::io::AsyncWrite;
use tokio::time::Sleep;

/// Above a round trip within a region.
const RESET_WAIT: Duration = Duration::from_millis(100);

/// Dropping it puts the elements of its pops back.
#[derive(Default)]
pub(in crate::resp) struct ResetProbe {
    deliveries: Vec<Delivery>,
    has_written: bool,
    /// Starts with the first poll, and again with the first byte.
    wait: Option<Pin<Box<Sleep>>>,
}

impl ResetProbe {
    pub(in crate::resp) fn add(&mut self, delivery: Delivery) {
        self.deliveries.push(delivery);
    }

    /// Writes up to two bytes of `output`, which is not empty. Confirms the pops unless it fails.
    pub(in crate::resp) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut (impl AsyncWrite + Unpin),
        output: &mut Output,
    ) -> Poll<io::Result<()>> {
        if !self.has_written && write_byte(cx, socket, output)?.is_ready() {
            (self.has_written, self.wait) = (true, None);
        }
        let wait = self.wait.get_or_insert_with(|| Box::pin(tokio::time::sleep(RESET_WAIT)));
        ready!(wait.as_mut().poll(cx));
        // Otherwise the socket is full, and the bytes in it have caused no reset.
        if self.has_written {
            ready!(write_byte(cx, socket, output))?;
        }
        self.deliveries.drain(..).for_each(Delivery::confirm);
        Poll::Ready(Ok(()))
    }
}

fn write_byte(
    cx: &mut Context<'_>,
    socket: &mut (impl AsyncWrite + Unpin),
    output: &mut Output,
) -> Poll<io::Result<()>> {
    let mut slices = [io::IoSlice::new(&[]); SLICES_MAX];
    output.slices(&mut slices);
    let byte = slices.iter().find_map(|slice| slice.first().copied());
    let written = ready!(Pin::new(socket).poll_write(cx, byte.as_slice()))?;
    output.advance(written);
    Poll::Ready(Ok(()))
}
