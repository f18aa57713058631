//! Moves a connection's queued pushes to its output, while the rights of its user are known to allow them.

use std::sync::Arc;

use parking_lot::Mutex;
use raftcache_base::auth::Authenticator;
use raftcache_base::pubsub::PushQueue;
use raftcache_base::runtime::watch;
use raftcache_core::codec::resp::encode::Protocol;
use tokio_util::sync::CancellationToken;

use crate::resp::pipeline::reply_sink::ReplySink;
use crate::socket::activity::Activity;

/// Shared by a connection's session and its wire, which one task uses.
pub(in crate::resp) struct PushFeed {
    pub(in crate::resp) queue: Arc<PushQueue>,
    /// `Authenticator::version`.
    users: watch::Receiver<u64>,
    /// The version of the users that allowed the pushes, and their protocol. parking_lot: never contended.
    state: Mutex<(u64, Protocol)>,
}

impl PushFeed {
    pub(in crate::resp) fn new(
        queue: Arc<PushQueue>,
        auth: &Authenticator,
        users_version: u64,
        protocol: Protocol,
    ) -> Arc<Self> {
        Arc::new(PushFeed {
            queue,
            users: auth.watch_version(),
            state: Mutex::new((users_version, protocol)),
        })
    }

    pub(in crate::resp) fn set_protocol(&self, protocol: Protocol) {
        self.state.lock().1 = protocol;
    }

    pub(in crate::resp) fn set_checked(&self, users_version: u64) {
        self.state.lock().0 = users_version;
    }

    /// False from a change of the users until `set_checked`. Pushes are held back meanwhile.
    pub(in crate::resp) fn is_checked(&self) -> bool {
        self.state.lock().0 == *self.users.borrow()
    }

    /// Waits until `is_checked` is false.
    pub(super) async fn users_changed(&self) {
        let (mut users, checked) = (self.users.clone(), self.state.lock().0);
        // Cannot fail: the authenticator outlives every connection.
        let _still_open = users.wait_for(|version| *version != checked).await.is_ok();
    }

    /// Moves some of the `count` oldest pushes, and returns their number. They must have been counted before this call:
    /// a later push may follow a change of the users.
    pub(super) fn put_some(&self, count: usize, sink: &mut impl ReplySink) -> usize {
        if !self.is_checked() {
            return 0;
        }
        let protocol = self.state.lock().1;
        self.queue.take(count, sink.len(), |body| sink.put_push(body, protocol))
    }

    /// Moves the pushes that are queued now, so that no later reply overtakes them. Returns false if the users have
    /// changed first. If the client is gone, `closing` is cancelled.
    pub(in crate::resp) async fn put_all(
        &self,
        sink: &mut impl ReplySink,
        output_bytes_max: usize,
        activity: Option<&Activity>,
        closing: &CancellationToken,
    ) -> bool {
        let mut left = self.queue.waiting();
        while left > 0 {
            let is_full = sink.len() > output_bytes_max
                || activity.is_some_and(|it| !it.replies().has_capacity());
            if is_full && !sink.drain_to(0, closing).await {
                closing.cancel();
                break;
            }
            match self.put_some(left, sink) {
                0 => return self.is_checked(),
                moved => left -= moved,
            }
            sink.charge();
        }
        true
    }
}
