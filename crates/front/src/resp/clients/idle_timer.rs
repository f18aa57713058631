//! Tells a connection that it has waited for a command for a while. One sweep serves all, so a wait needs no timer of its own.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;

use super::Clients;

const STOPPED: u8 = 0;
const STARTED: u8 = 1;
const SWEPT_ONCE: u8 = 2;
const EXPIRED: u8 = 3;

/// Expires at the second sweep after its start.
#[derive(Debug, Default)]
pub(in crate::resp) struct IdleTimer {
    state: AtomicU8,
    connection: OnceLock<Waker>,
}

impl IdleTimer {
    /// Names the task that serves the connection.
    pub(in crate::resp) fn wake_on_expiry(&self, waker: &Waker) {
        self.connection.get_or_init(|| waker.clone());
    }

    #[inline]
    pub(in crate::resp) fn start(&self) {
        self.state.store(STARTED, Relaxed);
    }

    #[inline]
    pub(in crate::resp) fn stop(&self) {
        self.state.store(STOPPED, Relaxed);
    }

    #[inline]
    pub(in crate::resp) fn has_expired(&self) -> bool {
        self.state.load(Relaxed) == EXPIRED
    }

    fn sweep(&self) {
        let advance = |state| matches!(state, STARTED | SWEPT_ONCE).then(|| state + 1);
        if self.state.try_update(Relaxed, Relaxed, advance) == Ok(SWEPT_ONCE)
            && let Some(connection) = self.connection.get()
        {
            connection.wake_by_ref();
        }
    }
}

impl Clients {
    pub(in crate::resp) fn sweep_idle_timers(&self) {
        self.by_id.lock().values().for_each(|client| client.idle_timer.sweep());
    }
}
