//! The peer listener: accepts connections and checks their hellos.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use raftcache_core::types::NodeId;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::frame::Hello;
use super::peer_connection::InboundConnection;
use super::peer_security::PeerSecurity;
use super::transport_options::PeerOptions;
use super::{Handler, other_cluster, other_protocol};
use crate::metrics::Metrics;
use crate::runtime::clock::now;
use crate::runtime::log_limit::LogLimit;
use crate::runtime::task::{guarded, spawn};
use crate::tls::{HandshakeThread, MaybeTls, close_gracefully, explain};

/// How long connections may take to close once the server is told to stop.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Wait after a failed accept: out of file descriptors, trying at once would only burn a core.
const ACCEPT_RETRY_WAIT: Duration = Duration::from_millis(100);
/// Minimum interval between log lines about one refused node.
pub(super) const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(30);
/// Handshakes in progress; further connections wait in the kernel's backlog.
const HANDSHAKES_MAX: usize = 4096;

/// A connection after its handshake, with the peer's node id and cluster id.
type AdmittedPeer = (MaybeTls, (NodeId, u128));

/// Serves the peers of a node.
pub struct PeerService {
    self_node: NodeId,
    handler: Arc<dyn Handler>,
    metrics: Arc<Metrics>,
    options: PeerOptions,
    cancel: CancellationToken,
    /// Limits the log lines about nodes of other clusters.
    foreign: LogLimit<NodeId>,
    refusals: LogLimit<(IpAddr, String)>,
    security: Arc<PeerSecurity>,
    /// With TLS, until `serve`.
    thread: Option<HandshakeThread>,
}

impl PeerService {
    /// A service that answers with `handler` until `cancel`.
    pub fn new(
        self_node: NodeId,
        handler: Arc<dyn Handler>,
        metrics: Arc<Metrics>,
        options: PeerOptions,
        cancel: CancellationToken,
    ) -> Self {
        PeerService {
            self_node,
            handler,
            metrics,
            options,
            cancel,
            foreign: LogLimit::new(REFUSAL_LOG_INTERVAL),
            refusals: LogLimit::new(REFUSAL_LOG_INTERVAL),
            security: Arc::default(),
            thread: None,
        }
    }

    /// Demands the proofs of `security`. Fails if no thread can be started.
    pub fn secured(self, security: Arc<PeerSecurity>) -> io::Result<Self> {
        // At normal priority: a busy node needs its peers.
        let thread = security.has_tls().then(|| HandshakeThread::start(0)).transpose()?;
        Ok(PeerService { security, thread, ..self })
    }

    /// Serves peers on `listener` until the service's token is cancelled. The returned task ends
    /// when the connections are closed, at most a second later.
    pub fn serve(mut self, listener: TcpListener) -> JoinHandle<Option<()>> {
        let thread = self.thread.take();
        let (service, connections) = (Arc::new(self), TaskTracker::new());
        let mut peers = Arc::clone(&service).admitted(listener);
        if let Some(thread) = thread {
            peers = thread.run(peers);
        }
        // Drops the connections that do not close in time.
        let overdue = CancellationToken::new();
        spawn("peer server", async move {
            let _drops = overdue.clone().drop_guard();
            while let Some(Some(peer)) = service.cancel.run_until_cancelled(peers.next()).await {
                let (service, overdue) = (Arc::clone(&service), overdue.clone());
                connections.spawn(guarded("peer connection", async move {
                    overdue.run_until_cancelled(service.connection(peer)).await
                }));
            }
            drop(peers);
            connections.close();
            if timeout(CLOSE_TIMEOUT, connections.wait()).await.is_err() {
                tracing::warn!("peer connections did not close in time");
            }
        })
    }

    /// The connections that pass the handshake.
    fn admitted(self: Arc<Self>, listener: TcpListener) -> BoxStream<'static, AdmittedPeer> {
        stream::unfold(listener, |listener| async { Some((accept(&listener).await, listener)) })
            .map(move |(socket, address)| {
                guarded("peer handshake", Arc::clone(&self).admit(socket, address))
            })
            .buffer_unordered(HANDSHAKES_MAX)
            .filter_map(|admitted| std::future::ready(admitted.flatten()))
            .boxed()
    }

    async fn admit(
        self: Arc<Self>,
        socket: TcpStream,
        address: SocketAddr,
    ) -> Option<AdmittedPeer> {
        let deadline = now() + self.options.connect_timeout;
        let admitted = timeout_at(deadline, async {
            let log = |error: &io::Error| self.log_refusal(error, address);
            let mut stream = self.security.accept(socket).await.inspect_err(log).ok()?;
            if let Ok(who) = self.handshake(&mut stream).await.inspect_err(log) {
                return Some((stream, who));
            }
            // Lets the peer read our reply, from which it can tell why it was refused.
            close_gracefully(stream).await;
            None
        });
        admitted.await.inspect_err(|_| tracing::debug!(%address, "no hello in time")).ok()?
    }

    fn log_refusal(&self, error: &io::Error, peer: SocketAddr) {
        let (is_violation, error) = (is_violation(error), explain(error));
        if is_violation {
            self.metrics.handshakes_failed.with_label_values(&["peer"]).inc();
        }
        if is_violation && self.refusals.allows((peer.ip(), error.clone())) {
            tracing::warn!(%peer, %error, "peer connection refused");
        } else {
            tracing::debug!(%peer, %error, "peer connection refused");
        }
    }

    /// One connection from its first frame to its end.
    async fn connection(&self, (stream, (from, theirs)): AdmittedPeer) {
        let (handler, metrics) = (Arc::clone(&self.handler), Arc::clone(&self.metrics));
        let mut connection =
            InboundConnection::new((from, theirs), stream, handler, metrics, &self.options);
        match self.cancel.run_until_cancelled(&mut connection).await {
            None => connection.close().await,
            Some(Ok(())) => {}
            Some(Err(error)) if is_violation(&error) => {
                tracing::warn!(peer = %from, %error, "peer connection ends")
            }
            Some(Err(error)) => tracing::debug!(peer = %from, %error, "peer connection ends"),
        }
    }

    /// Exchanges hellos; returns the peer's node id and cluster id.
    async fn handshake(&self, stream: &mut MaybeTls) -> io::Result<(NodeId, u128)> {
        let (own, protocol) = (self.self_node, self.options.protocol);
        let ours = self.handler.cluster_id();
        let hello =
            self.security.admit(stream, Hello { protocol, node: own.0, cluster_id: ours }).await?;
        let refused = |why: String| Err(io::Error::new(io::ErrorKind::InvalidData, why));
        let (from, theirs) = (NodeId(hello.node), hello.cluster_id);
        if hello.protocol != protocol {
            return refused(other_protocol((own, protocol), &hello));
        }
        if from.0 == 0 {
            return refused("a node id is at least 1".to_owned());
        }
        if theirs != 0 && ours != 0 && theirs != ours && self.foreign.allows(from) {
            let reason = other_cluster(&from.to_string(), theirs, ours);
            let address = stream.tcp().and_then(|socket| socket.peer_addr().ok());
            tracing::warn!(?address, reason, "peer refused");
        }
        Ok((from, theirs))
    }
}

/// A protocol violation deserves a warning. Other errors are routine whenever a node stops, and the dialling side
/// logs them if they last.
fn is_violation(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        let accepted = listener
            .accept()
            .await
            .and_then(|(stream, address)| stream.set_nodelay(true).map(|()| (stream, address)));
        match accepted {
            Ok(accepted) => return accepted,
            Err(error) => tracing::warn!(%error, "a peer's connection could not be accepted"),
        }
        tokio::time::sleep(ACCEPT_RETRY_WAIT).await;
    }
}
