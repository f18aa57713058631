//! An idle connection is *parked*: it keeps its socket and session, but no buffers, and no future of its commands (INV-8).
//!
//! That future has several kilobytes. A busy connection keeps it until its `IdleTimer` expires, so that a command allocates nothing
//! for it.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::RespConnection;
use super::closing::{Closing, unless_closed};
use super::ending::Exit;
use super::wire::Event;
use crate::resp::clients::Client;
use crate::resp::statistics::usage::BatchUsage;

/// A connection counts as busy after so many batches. A library's handshake has fewer, so new pools are parked at once.
pub(super) const BUSY_BATCHES: u8 = 8;
/// One batch of this length also makes it busy: a worker repeats its blocking command at once.
pub(super) const BUSY_BATCH_TIME: Duration = Duration::from_secs(1);

/// What ends a wait for input.
pub(super) struct CloseWatches<'a> {
    pub(super) closing: Closing<'a>,
    when_idle: Option<Closing<'a>>,
}

impl RespConnection {
    pub(super) async fn work_between_parkings(&mut self, task: &Waker) -> io::Result<Exit> {
        let client = Arc::clone(&self.session.registration.client);
        let when_idle = self.service_permit.as_ref().map(|permit| permit.close_when_idle.clone());
        let watches = CloseWatches {
            closing: Closing::new(&client.closing, task),
            when_idle: when_idle.as_ref().map(|token| Closing::new(token, task)),
        };
        loop {
            if let Some(exit) = self.wait_for_input(&watches, false).await? {
                return Ok(exit);
            }
            if let Some(exit) = Box::pin(self.work(&client, &watches)).await? {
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
        self.session.usage = BatchUsage::default();
        self.session.registration.hand_over_usage();
        self.hold();
    }

    /// Waits for the wire's next event. `partial`: a command has begun to arrive.
    #[inline]
    pub(super) async fn wait_for_input(
        &mut self,
        watches: &CloseWatches<'_>,
        partial: bool,
    ) -> io::Result<Option<Exit>> {
        let output_bytes_max = self.resp.front.limits.resp.output_size_max;
        let is_subscriber = self.session.subscriptions.is_some();
        let is_idle = !(partial || self.busy || is_subscriber);
        let is_stopped =
            || is_idle && watches.when_idle.as_ref().is_some_and(Closing::is_cancelled);
        let is_closed = || watches.closing.is_cancelled() || is_stopped();
        let event = match is_subscriber {
            false => unless_closed(pin!(self.wire.next(output_bytes_max)), is_closed).await,
            true => unless_closed(Box::pin(self.next_subscribed()).as_mut(), is_closed).await,
        };
        Ok(match event.transpose()? {
            None if is_stopped() => Some(Exit::Stopped),
            None => Some(self.exit_reason()),
            Some(Event::End) => Some(Exit::Done),
            Some(Event::Read | Event::Drained) => None,
        })
    }
}
