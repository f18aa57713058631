//! The output side of a connection, as the pipeline sees it.

use std::pin::Pin;

use bytes::Bytes;
use raftcache_base::caller::delivery::Delivery;
use raftcache_core::codec::resp::encode::Protocol;
use raftcache_core::types::RespValue;
use tokio_util::sync::CancellationToken;

pub(in crate::resp) trait ReplySink: Send {
    /// Bytes not yet written.
    fn len(&self) -> usize;

    /// Appends a reply. Call `charge` before the next await.
    fn put(&mut self, value: RespValue, protocol: Protocol);

    /// Appends a push from a `PushQueue`.
    fn put_push(&mut self, body: Bytes, protocol: Protocol);

    /// Counts the unwritten bytes against the reply budget.
    fn charge(&self);

    /// Awaits `work`, and writes buffered replies meanwhile.
    fn write_during<F: Future + Send>(&mut self, work: F) -> impl Future<Output = F::Output> + Send
    where
        F::Output: Send;

    /// Awaits `work` as `write_during` does. Once it `is_long_read`, returns `None` if the client has gone. `is_last`: no
    /// command of the batch is still to be dispatched.
    fn unless_gone<F: Future + Send>(
        &mut self,
        work: Pin<&mut F>,
        _is_long_read: impl Fn() -> bool + Send + Sync,
        _is_last: bool,
    ) -> impl Future<Output = Option<F::Output>> + Send
    where
        F::Output: Send,
    {
        async move { Some(self.write_during(work).await) }
    }

    /// Returns once the client has closed its side, and writes buffered replies meanwhile.
    fn closed(&mut self) -> impl Future<Output = ()> + Send;

    /// Whether the client has sent anything behind the commands that the pipeline was given.
    fn has_more_input(&mut self) -> bool {
        false
    }

    /// Confirms the pops once the replies up to the next `on_replies_put` are written.
    fn confirm_when_written(&mut self, delivery: Delivery) {
        delivery.confirm();
    }

    /// False if `wait_to_pop` must come before a pop. Unwritten pops take room in their shards, which all clients need.
    fn may_pop(&self) -> bool {
        true
    }

    /// Waits until the socket has room for the replies of pops, the client is gone, or `closing` is cancelled.
    fn wait_to_pop(&mut self, _closing: &CancellationToken) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// The replies of all finished requests have been put.
    fn on_replies_put(&mut self) {}

    /// After `closed`: confirms the pops in the next replies once the client proves to be still reading.
    fn confirm_unless_reset(&mut self, delivery: Delivery);

    /// Waits until at most `bytes_max` are unwritten. Returns false if the client is gone or `closing` is cancelled.
    fn drain_to(
        &mut self,
        bytes_max: usize,
        closing: &CancellationToken,
    ) -> impl Future<Output = bool> + Send;
}
