//! Accepts connections of a front end, counts them, and closes those past a limit at once (INV-8).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use futures_util::{Stream, stream};
use prometheus::{IntCounter, IntCounterVec, IntGauge};
use rustix::io::Errno;
use rustix::net::sockopt::{self, set_socket_send_buffer_size};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::activity::{Activity, CloseReason, ConnTimeouts};
use super::connection::Connection;
use super::limiter::{ConnectionLimiter, ConnectionPermit, Full};
use super::tracking::ConnectionHandle;
use crate::front::front_limits::ClientLimits;
use crate::metrics::Metrics;
use crate::reply_budget::NodeReplyBudget;

/// What the kernel holds of replies for one client: by itself it takes up to 4 MiB, which no budget counts and a
/// container pays for. Enough for 500 MB/s with a round trip of a millisecond.
const SEND_BUFFER_BYTES: usize = 512 * 1024;
/// How long to wait when the process has no descriptors left to accept with.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// TCP keepalive of quiet connections, as Redis has it by default: the first probe after five minutes, and the end
/// after three probes without an answer.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(300);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(100);
const KEEPALIVE_PROBES: u32 = 3;

/// A listening socket with a limit of connections.
#[derive(Debug)]
pub struct Listener {
    socket: TcpListener,
    protocol: &'static str,
    limits: ClientLimits,
    timeouts: ConnTimeouts,
    /// See [`Listener::keeping_quiet`].
    keeps_quiet: bool,
    limiter: Arc<ConnectionLimiter>,
    replies: Arc<NodeReplyBudget>,
    open: IntGauge,
    closed: IntCounterVec,
    refused: IntCounter,
    refused_address: IntCounter,
    cancel: CancellationToken,
}

impl Listener {
    /// Wraps `socket`; `protocol` names it in metrics. `greeting_bytes` is the length of the protocol's preface, if it
    /// has one. When `cancel` is cancelled, connections that have sent nothing are closed: the server would wait for
    /// their first request.
    pub fn new(
        socket: TcpListener,
        protocol: &'static str,
        greeting_bytes: Option<usize>,
        limits: ClientLimits,
        metrics: &Metrics,
        cancel: CancellationToken,
    ) -> Self {
        Listener {
            socket,
            protocol,
            limits,
            timeouts: ConnTimeouts::new(&limits, greeting_bytes),
            keeps_quiet: false,
            limiter: Arc::default(),
            replies: NodeReplyBudget::new(
                limits.replies_size_max,
                limits.connection_replies_size_max,
                metrics,
            ),
            open: metrics.connections.with_label_values(&[protocol]),
            closed: metrics.connections_closed.clone(),
            refused: metrics.refused.with_label_values(&["connections"]),
            refused_address: metrics.refused.with_label_values(&["address_connections"]),
            cancel,
        }
    }

    /// Leaves quiet connections open, unless an operator has set a time-out or connections run short.
    #[must_use]
    pub fn keeping_quiet(self) -> Self {
        Listener { timeouts: ConnTimeouts::keeping_quiet(&self.limits), keeps_quiet: true, ..self }
    }

    /// A listener on another socket. The connections of both count towards the same limits and budgets.
    #[must_use]
    pub fn sharing_limits(&self, socket: TcpListener) -> Self {
        Listener {
            socket,
            protocol: self.protocol,
            limits: self.limits,
            timeouts: self.timeouts,
            keeps_quiet: self.keeps_quiet,
            limiter: Arc::clone(&self.limiter),
            replies: Arc::clone(&self.replies),
            open: self.open.clone(),
            closed: self.closed.clone(),
            refused: self.refused.clone(),
            refused_address: self.refused_address.clone(),
            cancel: self.cancel.clone(),
        }
    }

    /// The next connection within the limits.
    pub async fn next(&mut self) -> (Connection, SocketAddr) {
        loop {
            match self.socket.accept().await {
                Ok((socket, peer)) => {
                    if let Some(connection) = self.admit(socket, peer) {
                        return (connection, peer);
                    }
                }
                Err(error) if is_of_the_peer(&error) => {}
                Err(error) => {
                    tracing::warn!(protocol = self.protocol, %error, "cannot accept a connection");
                    if matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE)) {
                        self.reclaim(None);
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// Closes a quiet connection, of `address` if one is given. False if there is none to close.
    fn reclaim(&self, address: Option<IpAddr>) -> bool {
        let reclaimed = self.keeps_quiet && self.limiter.reclaim(address);
        if reclaimed {
            self.closed.with_label_values(&[CloseReason::Reclaimed.name()]).inc();
        }
        reclaimed
    }

    /// A free permit, or that of an idle connection.
    fn permit(&self, address: IpAddr, activity: &Arc<Activity>) -> Result<ConnectionPermit, Full> {
        let take = || self.limiter.take(address, activity, &self.limits);
        take().or_else(|full| {
            let same_address = (full == Full::Address).then_some(address);
            if self.reclaim(same_address) { take() } else { Err(full) }
        })
    }

    fn admit(&self, socket: TcpStream, peer: SocketAddr) -> Option<Connection> {
        let (in_flight_max, replies) = (self.limits.connection_in_flight_max, self.replies.share());
        let activity = Arc::new(Activity::new(self.timeouts, in_flight_max, replies));
        let permit = match self.permit(peer.ip(), &activity) {
            Ok(permit) => permit,
            Err(full) => {
                match full {
                    Full::FrontEnd => self.refused.inc(),
                    Full::Address => self.refused_address.inc(),
                }
                tracing::debug!(protocol = self.protocol, %peer, ?full, "refused: too many connections");
                return None;
            }
        };
        if let Err(error) = set_socket_send_buffer_size(&socket, SEND_BUFFER_BYTES) {
            tracing::debug!(protocol = self.protocol, %peer, %error, "no limit of its send buffer");
        }
        if let Err(error) = socket.set_nodelay(true) {
            tracing::debug!(protocol = self.protocol, %peer, %error, "peer left while it was accepted");
            return None;
        }
        if self.keeps_quiet
            && let Err(error) = enable_keepalive(&socket)
        {
            tracing::debug!(protocol = self.protocol, %peer, %error, "no TCP keepalive");
        }
        let (open, closed) = (self.open.clone(), self.closed.clone());
        Some(Connection::new(socket, activity, open, closed, self.cancel.clone(), permit))
    }

    /// The connections as tonic takes them.
    pub fn into_stream(self) -> impl Stream<Item = io::Result<Connection>> {
        stream::unfold(self, |mut listener| async move {
            let (connection, _) = listener.next().await;
            Some((Ok(connection), listener))
        })
    }
}

/// Has the kernel end the connection of a client whose machine is gone, which no time-out would.
fn enable_keepalive(socket: &TcpStream) -> Result<(), Errno> {
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    sockopt::set_socket_keepalive(socket, true)
}

/// The connection was gone before it was accepted: no fault of this node.
fn is_of_the_peer(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
    )
}

impl axum::serve::Listener for Listener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        self.next().await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }
}

impl Connected<IncomingStream<'_, Listener>> for ConnectionHandle {
    fn connect_info(stream: IncomingStream<'_, Listener>) -> Self {
        stream.io().handle()
    }
}
