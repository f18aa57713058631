//! What the tests of this folder share.

use raftcache_base::metrics::Metrics;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::connection::Connection;
use super::listen::Listener;
use crate::front_limits::ClientLimits;

/// A connection whose client sends nothing.
pub(super) async fn connect() -> (Connection, TcpStream) {
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(port.local_addr().unwrap()).await.unwrap();
    let (limits, cancel) = (ClientLimits::default(), CancellationToken::new());
    let mut listener = Listener::new(port.into(), "http", None, limits, &Metrics::new(), cancel);
    (listener.next().await.0, client)
}
