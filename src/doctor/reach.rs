//! Whether an address can be reached from this machine.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

pub(super) async fn resolve(addr: &str, limit: Duration) -> io::Result<Vec<SocketAddr>> {
    Ok(timeout(limit, lookup_host(addr)).await??.collect())
}

/// Sends nothing, so that it works with and without TLS.
pub(super) async fn connect(addr: &str, limit: Duration) -> io::Result<()> {
    timeout(limit, TcpStream::connect(addr)).await?.map(drop)
}

/// Judges the text alone: a machine's own name often resolves to loopback only on that machine.
pub(super) fn is_loopback(addr: &str) -> bool {
    addr.starts_with("localhost:") || addr.parse().is_ok_and(|it: SocketAddr| it.ip().is_loopback())
}
