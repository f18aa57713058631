//! Finds out whether the client of a long read has gone (docs/adr/0072-idle-clients.md).
//!
//! Only a reset proves that: a client that has merely ended its input still wants its reply.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use tokio::time::{Sleep, sleep};

use super::wire::Wire;

/// A client that half-closes as `nc -N` does has done so before the first look.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// Looks at the socket while one read runs.
pub(super) struct DepartureWatch<'a> {
    timer: Pin<&'a mut Option<Sleep>>,
    /// No command follows the read in its batch.
    is_last: bool,
    was_open: bool,
}

impl<'a> DepartureWatch<'a> {
    #[inline]
    pub(super) fn new(timer: Pin<&'a mut Option<Sleep>>, is_last: bool) -> Self {
        DepartureWatch { timer, is_last, was_open: false }
    }

    #[inline]
    pub(super) fn has_begun(&self) -> bool {
        self.timer.is_some()
    }

    /// Ready with the error of a connection that was reset.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, wire: &mut Wire) -> Poll<io::Error> {
        if !self.has_begun() {
            self.timer.set(Some(sleep(LOOK_INTERVAL)));
        }
        loop {
            let mut timer = self.timer.as_mut().as_pin_mut().expect("it is set above");
            ready!(timer.as_mut().poll(cx));
            timer.reset(now() + LOOK_INTERVAL);
            if let Err(error) = wire.socket().check_not_reset() {
                return Poll::Ready(error);
            }
            let is_open = !wire.socket().has_input_ended();
            // A reset would also end the commands that follow.
            if std::mem::replace(&mut self.was_open, is_open)
                && !is_open
                && self.is_last
                && wire.has_nothing_pending()
            {
                wire.socket().send_urgent_byte();
            }
        }
    }
}
