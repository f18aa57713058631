//! Where the replies of a connection go, and who is waited for while they do.

use raftcache_core::codec::resp::encode::Protocol;
use raftcache_core::codec::resp::value::RespValue;
use tokio_util::sync::CancellationToken;

/// The way to the client.
pub(super) trait Outlet: Send {
    /// Bytes that wait to be taken.
    fn len(&self) -> usize;

    /// Puts a reply behind those that wait.
    fn put(&mut self, value: RespValue, protocol: Protocol);

    /// Works on something, and writes what waits meanwhile.
    fn during<F: Future + Send>(&mut self, work: F) -> impl Future<Output = F::Output> + Send
    where
        F::Output: Send;

    /// Waits until no more than `bytes_max` wait to be taken. False if that will never be: the client is gone, or
    /// its connection is `over`.
    fn make_way(
        &mut self,
        bytes_max: usize,
        over: &CancellationToken,
    ) -> impl Future<Output = bool> + Send;
}
