//! Finds out whether the client of a long read has gone (docs/adr/0023-blocking.md).
//!
//! A reset proves that. The end of the input does not, but most clients that still want their reply end their input at once.
//! After a later end, one read of the node runs on as in Redis (INV-10), and the others stop (INV-8).
//!
//! A write would tell a close from a half-close, but RESP has no byte that may precede every reply. TCP's urgent data
//! would provoke a reset, but stalls proxies that use `splice`.
//!
//! A read still runs to its end if further commands wait behind it and the connection was not reset. So does a script
//! that has begun on several shards or was forwarded, and a read of one collection whose reply the leader has begun.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep};

use super::wire::Wire;
use crate::resp::pipeline::reply_sink::ReplySink as _;

pub(super) const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// A client whose input ends after so many looks has probably given up.
pub(super) const HALF_CLOSE_LOOKS: u32 = 5;

/// Looks at the socket while one read runs.
pub(super) struct DepartureWatch<'a> {
    timer: Pin<&'a mut Option<Sleep>>,
    /// The pipeline has dispatched all commands of its batch.
    is_last: bool,
    /// The looks that have found the input open.
    open_looks: u32,
    /// Lets the read run on after a late end of the input.
    permit: Option<OwnedSemaphorePermit>,
}

impl<'a> DepartureWatch<'a> {
    #[inline]
    pub(super) fn new(timer: Pin<&'a mut Option<Sleep>>, is_last: bool) -> Self {
        DepartureWatch { timer, is_last, open_looks: 0, permit: None }
    }

    #[inline]
    pub(super) fn has_begun(&self) -> bool {
        self.timer.is_some()
    }

    /// Ready once the read must stop, or with the error of a connection that was reset.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, wire: &mut Wire) -> Poll<io::Result<()>> {
        if !self.has_begun() {
            self.timer.set(Some(sleep(LOOK_INTERVAL)));
        }
        loop {
            let mut timer = self.timer.as_mut().as_pin_mut().expect("it is set above");
            ready!(timer.as_mut().poll(cx));
            timer.reset(now() + LOOK_INTERVAL);
            wire.socket().check_not_reset()?;
            if !wire.socket().has_input_ended() {
                self.open_looks = self.open_looks.saturating_add(1);
            } else if self.open_looks >= HALF_CLOSE_LOOKS
                && self.is_last
                && self.permit.is_none()
                && !wire.has_more_input()
            {
                self.permit = Arc::clone(&wire.doubtful_reads).try_acquire_owned().ok();
                if self.permit.is_none() {
                    return Poll::Ready(Ok(()));
                }
            }
        }
    }
}
