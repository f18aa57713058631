//! Accepts connections of a front end, counts them, and closes those past a limit at once (INV-8).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use futures_util::stream::{self, BoxStream, Stream, StreamExt as _};
use prometheus::{IntCounter, IntCounterVec, IntGauge};
use raftcache_base::caller::read_gate::ReadGate;
use raftcache_base::metrics::Metrics;
use raftcache_base::reply_budget::NodeReplyBudget;
use raftcache_base::runtime::task::guarded;
use raftcache_base::tls::{Certificates, ClientProtocol, HandshakeThread, MaybeTls, PortTls};
use rustix::io::Errno;
use rustix::net::sockopt::{self, set_socket_send_buffer_size};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::activity::{Activity, CloseReason, ConnTimeouts};
use super::client_handshake::ClientHandshake;
use super::connection::Connection;
use super::limiter::{ConnectionLimiter, ConnectionPermit, Full};
use super::tracking::ConnectionHandle;
use super::unix_socket::{UNIX_PEER, UnixPort};
use super::whole_replies::WholeReplies;
use crate::front_limits::ClientLimits;
use crate::metrics::FrontMetrics;

/// What the kernel holds of replies for one client: by itself it takes up to 4 MiB, which no budget counts and a
/// container pays for. Enough for 500 MB/s with a round trip of a millisecond.
const SEND_BUFFER_BYTES: usize = 512 * 1024;
/// hyper doubles its buffer whenever a read fills it, up to 408 KiB, and an idle connection keeps it. Reads of this size
/// stop that at 16 KiB. hyper's own setting would also limit the head of a request.
const HTTP_READ_BYTES_MAX: usize = 16 * 1024 - 1;
/// How long to wait when the process has no descriptors left to accept with.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// TCP keepalive of quiet connections, as Redis has it by default: the first probe after five minutes, and the end
/// after three probes without an answer.
pub(crate) const KEEPALIVE_IDLE: Duration = Duration::from_secs(300);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(100);
const KEEPALIVE_PROBES: u32 = 3;
/// Handshakes get about a quarter of a processor that serves requests, and all of an idle one. With much less, new
/// clients and probes time out on a busy machine.
const HANDSHAKE_NICE: i32 = 5;

/// A listening socket for clients.
#[derive(Debug)]
pub struct ClientPort {
    pub socket: TcpListener,
    tls: Option<(ClientHandshake, HandshakeThread)>,
}

impl ClientPort {
    /// A port with TLS, if the settings of `certificates` enable it. Fails if no thread can be started.
    pub fn new(
        socket: TcpListener,
        protocol: ClientProtocol,
        certificates: Option<&Arc<Certificates>>,
        metrics: &Metrics,
    ) -> io::Result<Self> {
        let Some(certificates) = certificates.filter(|it| it.mode(protocol) != PortTls::Off) else {
            return Ok(socket.into());
        };
        let handshake = ClientHandshake::new(Arc::clone(certificates), protocol, metrics);
        Ok(ClientPort { socket, tls: Some((handshake, HandshakeThread::start(HANDSHAKE_NICE)?)) })
    }

    /// The URL of an HTTP port that clients reach at `address`.
    pub fn url(&self, address: &str) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{address}")
    }
}

impl From<TcpListener> for ClientPort {
    fn from(socket: TcpListener) -> Self {
        ClientPort { socket, tls: None }
    }
}

/// A listening socket with a limit of connections.
pub struct Listener {
    acceptor: Acceptor,
    /// With TLS, until the first connection is asked for.
    tls: Option<(ClientHandshake, HandshakeThread)>,
    /// From then on: the connections that have finished their handshakes.
    established: Option<BoxStream<'static, (Connection, SocketAddr)>>,
}

/// An accepted connection within the limits. It counts towards them during its handshake too.
struct AdmittedClient {
    peer: SocketAddr,
    activity: Arc<Activity>,
    permit: ConnectionPermit,
}

enum ListeningSocket {
    Tcp(TcpListener),
    Unix(UnixPort),
}

/// Accepts sockets within the limits.
#[derive(Clone)]
struct Acceptor {
    socket: Arc<ListeningSocket>,
    protocol: &'static str,
    limits: ClientLimits,
    timeouts: ConnTimeouts,
    /// See [`Listener::keeping_quiet`].
    keeps_quiet: bool,
    limiter: Arc<ConnectionLimiter>,
    replies: Arc<NodeReplyBudget>,
    gate: Arc<ReadGate>,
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
        ClientPort { socket, tls }: ClientPort,
        protocol: &'static str,
        greeting_bytes: Option<usize>,
        limits: ClientLimits,
        metrics: &Metrics,
        cancel: CancellationToken,
    ) -> Self {
        let acceptor = Acceptor {
            socket: Arc::new(ListeningSocket::Tcp(socket)),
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
            gate: Arc::clone(&metrics.read_gate),
            open: metrics.of::<FrontMetrics>().connections.with_label_values(&[protocol]),
            closed: metrics.of::<FrontMetrics>().connections_closed.clone(),
            refused: metrics.refused.with_label_values(&["connections"]),
            refused_address: metrics.refused.with_label_values(&["address_connections"]),
            cancel,
        };
        Listener { acceptor, tls, established: None }
    }

    /// Leaves quiet connections open, unless an operator has set a time-out or connections run short.
    #[must_use]
    pub fn keeping_quiet(mut self) -> Self {
        self.acceptor.timeouts = ConnTimeouts::keeping_quiet(&self.acceptor.limits);
        self.acceptor.keeps_quiet = true;
        self
    }

    /// A listener on another socket. The connections of both count towards the same limits and budgets.
    #[must_use]
    pub fn sharing_limits(&self, ClientPort { socket, tls }: ClientPort) -> Self {
        let acceptor =
            Acceptor { socket: Arc::new(ListeningSocket::Tcp(socket)), ..self.acceptor.clone() };
        Listener { acceptor, tls, established: None }
    }

    /// Like [`Listener::sharing_limits`], for a Unix socket.
    #[must_use]
    pub fn sharing_limits_with_unix(&self, port: UnixPort) -> Self {
        let socket = Arc::new(ListeningSocket::Unix(port));
        let acceptor = Acceptor { socket, ..self.acceptor.clone() };
        Listener { acceptor, tls: None, established: None }
    }

    /// Gives this socket its own count of connections, so that its clients take no place of another socket's.
    #[must_use]
    pub fn counting_apart(mut self) -> Self {
        self.acceptor.limiter = Arc::default();
        self
    }

    /// The next connection within the limits, after its TLS handshake. Cancelling it loses no connection.
    pub async fn next(&mut self) -> (Connection, SocketAddr) {
        if let Some((handshake, thread)) = self.tls.take() {
            self.established = Some(thread.run(self.acceptor.clone().handshakes(handshake)));
        }
        if let Some(established) = &mut self.established {
            return established.next().await.expect("the thread accepts until it is dropped");
        }
        let (socket, client) = self.acceptor.accept().await;
        self.acceptor.connection(socket.into(), client)
    }

    /// The next connection of gRPC or HTTP.
    async fn next_gated(&mut self) -> (Connection, SocketAddr) {
        let (mut connection, peer) = self.next().await;
        connection.gate = Some(Arc::clone(&self.acceptor.gate));
        (connection, peer)
    }

    /// The connections as tonic takes them.
    pub fn into_stream(self) -> impl Stream<Item = io::Result<WholeReplies>> {
        stream::unfold(self, |mut listener| async move {
            let (mut connection, _) = listener.next_gated().await;
            connection.http2 = Some(Box::default());
            Some((Ok(WholeReplies::new(connection)), listener))
        })
    }
}

impl Acceptor {
    fn handshakes(
        self,
        handshake: ClientHandshake,
    ) -> BoxStream<'static, (Connection, SocketAddr)> {
        let started = stream::unfold(Arc::new((self, handshake)), |port| async {
            let ((socket, client), own) = (port.0.accept().await, Arc::clone(&port));
            let established = async move { own.0.establish(&own.1, socket, client).await };
            Some((guarded("client handshake", established), port))
        });
        // Each handshake holds a permit, which bounds their number.
        let finished = started.buffer_unordered(usize::MAX);
        finished.filter_map(|established| std::future::ready(established.flatten())).boxed()
    }

    async fn establish(
        &self,
        handshake: &ClientHandshake,
        socket: TcpStream,
        client: AdmittedClient,
    ) -> Option<(Connection, SocketAddr)> {
        let deadline = client.activity.at(0) + self.limits.handshake_timeout.duration();
        match handshake.run(socket, &client.activity.client, deadline).await {
            Ok(stream) => Some(self.connection(stream, client)),
            Err(error) => {
                if error.kind() == io::ErrorKind::TimedOut {
                    self.closed.with_label_values(&[CloseReason::Handshake.name()]).inc();
                }
                tracing::debug!(protocol = self.protocol, peer = %client.peer, %error, "no handshake");
                None
            }
        }
    }

    async fn accept(&self) -> (TcpStream, AdmittedClient) {
        loop {
            let accepted = match &*self.socket {
                ListeningSocket::Tcp(socket) => socket.accept().await,
                ListeningSocket::Unix(socket) => socket.accept().await,
            };
            match accepted {
                Ok((socket, peer)) => {
                    if let Some(admitted) = self.admit(socket, peer) {
                        return admitted;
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

    fn admit(&self, socket: TcpStream, peer: SocketAddr) -> Option<(TcpStream, AdmittedClient)> {
        let (in_flight_max, replies) = (self.limits.connection_in_flight_max, self.replies.share());
        let activity = Arc::new(Activity::new(self.timeouts, in_flight_max, replies));
        activity.client.address.get_or_init(|| peer);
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
        let is_tcp = peer != UNIX_PEER;
        if is_tcp && let Err(error) = socket.set_nodelay(true) {
            tracing::debug!(protocol = self.protocol, %peer, %error, "peer left while it was accepted");
            return None;
        }
        if is_tcp
            && self.keeps_quiet
            && let Err(error) = enable_keepalive(&socket)
        {
            tracing::debug!(protocol = self.protocol, %peer, %error, "no TCP keepalive");
        }
        Some((socket, AdmittedClient { peer, activity, permit }))
    }

    fn connection(&self, stream: MaybeTls, client: AdmittedClient) -> (Connection, SocketAddr) {
        let AdmittedClient { peer, activity, permit } = client;
        let (open, closed) = (self.open.clone(), self.closed.clone());
        (Connection::new(stream, activity, open, closed, self.cancel.clone(), permit), peer)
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
        let (mut connection, peer) = self.next_gated().await;
        connection.read_bytes_max = HTTP_READ_BYTES_MAX;
        (connection, peer)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        match &*self.acceptor.socket {
            ListeningSocket::Tcp(socket) => socket.local_addr(),
            ListeningSocket::Unix(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}

impl Connected<IncomingStream<'_, Listener>> for ConnectionHandle {
    fn connect_info(stream: IncomingStream<'_, Listener>) -> Self {
        stream.io().handle()
    }
}
