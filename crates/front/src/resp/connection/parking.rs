//! An idle connection is *parked*: it keeps its socket and session, but no buffers, and no future of its commands (INV-8).
//!
//! That future has several kilobytes. A busy connection keeps it until its `IdleTimer` expires, so that a command allocates nothing
//! for it.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use super::RespConnection;
use super::closing::Closing;
use super::ending::Exit;
use super::wire::Event;
use crate::resp::clients::Client;
use crate::resp::statistics::usage::Usage;

/// A connection counts as busy after so many batches. A library's handshake has fewer, so new pools are parked at once.
pub(super) const BUSY_BATCHES: u8 = 8;

/// What ends a wait for input.
pub(super) struct CloseWatches<'a> {
    closing: Closing<'a>,
    when_idle: Option<Closing<'a>>,
}

impl RespConnection {
    pub(super) async fn work_between_parkings(&mut self) -> io::Result<Exit> {
        let client = Arc::clone(&self.session.registration.client);
        let when_idle = self.service_permit.as_ref().map(|permit| permit.close_when_idle.clone());
        let closing = Closing::new(&client.closing);
        let mut watches = CloseWatches { closing, when_idle: when_idle.as_ref().map(Closing::new) };
        loop {
            if let Some(exit) = self.wait_for_input(&mut watches, false).await? {
                return Ok(exit);
            }
            if let Some(exit) = Box::pin(self.work(&client, &mut watches)).await? {
                return Ok(exit);
            }
            self.park(&client);
        }
    }

    /// Whether the connection, which is about to wait for input, should be parked. If not yet, starts its timer.
    #[inline]
    pub(super) fn should_park(&self, client: &Client, partial: bool) -> bool {
        if partial || !self.wire.output.is_empty() {
            client.idle_timer.stop();
            return false;
        }
        if self.batches_until_busy > 0 || client.idle_timer.has_expired() {
            return true;
        }
        client.idle_timer.start();
        false
    }

    #[cold]
    fn park(&mut self, client: &Client) {
        if client.idle_timer.has_expired() {
            self.batches_until_busy = BUSY_BATCHES;
        }
        client.idle_timer.stop();
        self.wire.release_buffers();
        self.session.usage = Usage::default();
        self.session.registration.hand_over_usage();
        self.hold();
    }

    /// Waits for the wire's next event. `partial`: a command has begun to arrive.
    pub(super) async fn wait_for_input(
        &mut self,
        CloseWatches { closing, when_idle }: &mut CloseWatches<'_>,
        partial: bool,
    ) -> io::Result<Option<Exit>> {
        let output_bytes_max = self.resp.front.limits.resp.output_size_max;
        let event = match (&self.session.subscriptions, when_idle) {
            (None, Some(when_idle)) if !partial && !self.busy => {
                let next = pin!(self.wire.next(output_bytes_max));
                match closing.run(pin!(when_idle.run(next))).await {
                    Some(None) => return Ok(Some(Exit::Stopped)),
                    event => event.flatten(),
                }
            }
            (None, _) => closing.run(pin!(self.wire.next(output_bytes_max))).await,
            _ => closing.run(Box::pin(self.next_subscribed()).as_mut()).await,
        };
        Ok(match event.transpose()? {
            None => Some(self.exit_reason()),
            Some(Event::End) => Some(Exit::Done),
            Some(Event::Read | Event::Drained) => None,
        })
    }
}
