//! The peer listener: accepts connections and checks their hellos.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raftcache_core::types::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::frame::{HELLO_BYTES, Hello};
use super::peer_connection::{InboundConnection, close_gracefully};
use super::transport_options::PeerOptions;
use super::{Handler, other_cluster, other_protocol};
use crate::metrics::Metrics;
use crate::runtime::log_limit::LogLimit;
use crate::runtime::task::{guarded, spawn};

/// How long connections may take to close once the server is told to stop.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Wait after a failed accept: out of file descriptors, trying at once would only burn a core.
const ACCEPT_RETRY_WAIT: Duration = Duration::from_millis(100);
/// Minimum interval between log lines about one node of another cluster.
const FOREIGN_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Serves the peers of a node.
pub struct PeerService {
    self_node: NodeId,
    handler: Arc<dyn Handler>,
    metrics: Arc<Metrics>,
    options: PeerOptions,
    cancel: CancellationToken,
    /// Limits the log lines about nodes of other clusters.
    foreign: LogLimit<NodeId>,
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
        let foreign = LogLimit::new(FOREIGN_LOG_INTERVAL);
        PeerService { self_node, handler, metrics, options, cancel, foreign }
    }

    /// Serves peers on `listener` until the service's token is cancelled. The returned task ends
    /// when the connections are closed, at most a second later.
    pub fn serve(self, listener: TcpListener) -> JoinHandle<Option<()>> {
        let (service, connections) = (Arc::new(self), TaskTracker::new());
        // Drops the connections that do not close in time.
        let overdue = CancellationToken::new();
        spawn("peer server", async move {
            let _drops = overdue.clone().drop_guard();
            while let Some((stream, address)) =
                service.cancel.run_until_cancelled(accept(&listener)).await
            {
                let (service, overdue) = (Arc::clone(&service), overdue.clone());
                connections.spawn(guarded("peer connection", async move {
                    overdue.run_until_cancelled(service.connection(stream, address)).await
                }));
            }
            drop(listener);
            connections.close();
            if timeout(CLOSE_TIMEOUT, connections.wait()).await.is_err() {
                tracing::warn!("peer connections did not close in time");
            }
        })
    }

    /// One connection from its hello to its end.
    async fn connection(&self, mut stream: TcpStream, address: SocketAddr) {
        let handshake_timeout = self.options.connect_timeout;
        let (from, theirs) = match timeout(handshake_timeout, self.handshake(&mut stream)).await {
            Ok(Ok(who)) => who,
            Ok(Err(error)) => {
                log_error(&error, "peer connection refused", &address);
                // Lets the peer read our hello, from which it can tell why it was refused.
                drop(timeout(handshake_timeout, close_gracefully(stream)).await);
                return;
            }
            Err(_) => {
                tracing::debug!(%address, "no hello in time");
                return;
            }
        };
        let (handler, metrics) = (Arc::clone(&self.handler), Arc::clone(&self.metrics));
        let mut connection =
            InboundConnection::new((from, theirs), stream, handler, metrics, &self.options);
        match self.cancel.run_until_cancelled(&mut connection).await {
            None => connection.close().await,
            Some(Ok(())) => {}
            Some(Err(error)) => log_error(&error, "peer connection ends", &from),
        }
    }

    /// Exchanges hellos; returns the peer's node id and cluster id.
    async fn handshake(&self, stream: &mut TcpStream) -> io::Result<(NodeId, u128)> {
        let mut hello = [0; HELLO_BYTES];
        stream.read_exact(&mut hello).await?;
        let (own, protocol) = (self.self_node, self.options.protocol);
        let ours = self.handler.cluster_id();
        stream.write_all(&Hello { protocol, node: own.0, cluster_id: ours }.encode()).await?;
        let refused = |why: String| Err(io::Error::new(io::ErrorKind::InvalidData, why));
        let Some(hello) = Hello::decode(hello) else {
            return refused("it does not speak the peer protocol".to_owned());
        };
        let (from, theirs) = (NodeId(hello.node), hello.cluster_id);
        if hello.protocol != protocol {
            return refused(other_protocol((own, protocol), &hello));
        }
        if from.0 == 0 {
            return refused("a node id is at least 1".to_owned());
        }
        if theirs != 0 && ours != 0 && theirs != ours && self.foreign.allows(from) {
            let reason = other_cluster(&from.to_string(), theirs, ours);
            tracing::warn!(address = ?stream.peer_addr(), reason, "peer refused");
        }
        Ok((from, theirs))
    }
}

/// Logs a protocol violation as a warning. Other errors are routine whenever a node stops, and the dialling side
/// logs them if they last.
fn log_error(error: &io::Error, what: &str, peer: &dyn Display) {
    match error.kind() {
        io::ErrorKind::InvalidData => tracing::warn!(%peer, %error, "{what}"),
        _ => tracing::debug!(%peer, %error, "{what}"),
    }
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

/// [`PeerService::serve`] in one call.
pub fn serve(
    self_node: NodeId,
    listener: TcpListener,
    handler: Arc<dyn Handler>,
    metrics: Arc<Metrics>,
    options: PeerOptions,
    cancel: CancellationToken,
) -> JoinHandle<Option<()>> {
    PeerService::new(self_node, handler, metrics, options, cancel).serve(listener)
}
