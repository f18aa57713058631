//! A client's connection without a socket, for the simulation.

use std::net::IpAddr;
use std::sync::Arc;

use raftcache_base::metrics::Metrics;
use raftcache_base::reply_budget::NodeReplyBudget;
use raftcache_base::tls::MaybeTls;
use tokio::io::DuplexStream;
use tokio_util::sync::CancellationToken;

use super::activity::{Activity, ConnTimeouts};
use super::connection::Connection;
use super::limiter::ConnectionLimiter;
use crate::front_limits::ClientLimits;
use crate::metrics::FrontMetrics;

/// Accepts `stream` as the only connection of a Redis port.
pub(crate) fn accept(
    stream: DuplexStream,
    peer: IpAddr,
    limits: &ClientLimits,
    metrics: &Metrics,
) -> Connection {
    let replies =
        NodeReplyBudget::new(limits.replies_size_max, limits.connection_replies_size_max, metrics);
    let timeouts = ConnTimeouts::keeping_quiet(limits);
    let activity =
        Arc::new(Activity::new(timeouts, limits.connection_in_flight_max, replies.share()));
    let limiter = Arc::<ConnectionLimiter>::default();
    let permit = limiter.take(peer, &activity, limits).expect("it is the first connection");
    let open = metrics.of::<FrontMetrics>().connections.with_label_values(&["resp"]);
    let closed = metrics.of::<FrontMetrics>().connections_closed.clone();
    Connection::new(
        MaybeTls::Memory(stream),
        activity,
        open,
        closed,
        CancellationToken::new(),
        permit,
    )
}
