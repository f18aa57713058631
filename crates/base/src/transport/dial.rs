//! The outbound connection to a peer: connects, sends queued frames, reads replies, and reconnects with back-off.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use raftcache_core::types::NodeId;
use tokio::net::TcpStream;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::frame::{Frame, Hello, Status};
use super::frame_socket::FrameSocket;
use super::link::{Link, QueueStatus};
use super::peer_security::PeerSecurity;
use super::transport_options::PeerOptions;
use super::yield_once::YieldOnce;
use super::{DisconnectSignal, RefusedRedials, other_cluster, other_protocol};
use crate::metrics::Metrics;
use crate::runtime::backoff::Backoff;
use crate::runtime::clock::now;
use crate::runtime::log_limit::LogLimit;
use crate::tls::{MaybeTls, explain};

/// A peer is logged as unreachable only after this time, which exceeds a restart or a staggered start.
const LOG_UNREACHABLE_AFTER: Duration = Duration::from_secs(3);
/// A refusal counts for this long after a connection ended. Later ones say nothing new.
const REDIAL_WINDOW: Duration = Duration::from_secs(1);

/// How a connection, or the attempt at one, ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DialOutcome {
    WasUp,
    /// Nothing listens at the address.
    Refused,
    Failed,
}

/// This node's side of all outbound connections.
#[derive(Clone, Debug)]
pub struct Dialer {
    pub self_node: NodeId,
    pub options: PeerOptions,
    pub metrics: Arc<Metrics>,
    /// The cluster we belong to; 0 while we know none.
    pub cluster: watch::Receiver<u128>,
    pub security: Arc<PeerSecurity>,
    /// Limits the log lines about refused handshakes.
    pub warned: Arc<LogLimit<String>>,
    pub refused: crate::runtime::watch::Sender<RefusedRedials>,
    pub(super) disconnects: DisconnectSignal,
}

impl Dialer {
    /// Connects `link` to `address` and serves it until `cancel`, reconnecting as needed.
    pub async fn run(self, link: Arc<Link>, address: String, cancel: CancellationToken) {
        tokio::select! {
            biased;
            () = cancel.cancelled() => self.mark_down(&link, "the transport to it is closed"),
            () = self.reconnect_loop(&link, &address) => {}
        }
    }

    fn mark_down(&self, link: &Link, detail: &str) {
        let was_up = link.is_up();
        link.down(detail);
        if was_up {
            self.disconnects.notify();
        }
    }

    async fn reconnect_loop(&self, link: &Arc<Link>, address: &str) {
        let mut backoff = Backoff::new(self.options.backoff_min, self.options.backoff_max);
        // Since when the peer is unreachable, and whether that was logged.
        let (mut since, mut logged) = (now(), false);
        let mut was_ever_up = false;
        let mut cluster = self.cluster.clone();
        loop {
            let began = now();
            cluster.mark_unchanged();
            let (outcome, detail) = tokio::select! {
                biased;
                () = changed(&mut cluster) => {
                    self.mark_down(link, "reconnecting to announce the cluster id");
                    continue;
                }
                ended = self.connection(link, address, logged) => ended,
            };
            self.mark_down(link, &detail);
            if outcome == DialOutcome::Refused && was_ever_up && since.elapsed() < REDIAL_WINDOW {
                self.refused.send_modify(|refused| {
                    refused.insert(link.peer(), now());
                });
            }
            if outcome == DialOutcome::WasUp {
                (since, logged, was_ever_up) = (now(), false, true);
                // The back-off keeps growing if a peer accepts connections and drops them at once.
                if began.elapsed() > self.options.backoff_max {
                    backoff.reset();
                }
            }
            if !logged && since.elapsed() >= LOG_UNREACHABLE_AFTER {
                tracing::warn!(peer = link.peer().0, address, detail, "peer is unreachable");
                logged = true;
            }
            tokio::time::sleep(backoff.spread(rand::random())).await;
        }
    }

    /// Runs one connection. Returns how and why it ended. `was_logged`: the peer was logged as
    /// unreachable.
    pub async fn connection(
        &self,
        link: &Arc<Link>,
        address: &str,
        was_logged: bool,
    ) -> (DialOutcome, String) {
        let connect = async {
            let socket = open_socket(address).await?;
            self.handshake(link, address, socket).await.map_err(|why| (DialOutcome::Failed, why))
        };
        let connected = tokio::time::timeout(self.options.connect_timeout, connect).await;
        let exchange = match connected {
            Ok(Ok(exchange)) => exchange,
            Ok(Err(ended)) => return ended,
            Err(_) => return (DialOutcome::Failed, format!("connecting to {address} timed out")),
        };
        link.up();
        let peer = link.peer().0;
        match was_logged {
            true => tracing::info!(peer, address, "peer is reachable again"),
            false => tracing::debug!(peer, address, "connected"),
        }
        (DialOutcome::WasUp, exchange.await)
    }

    /// Exchanges hellos.
    async fn handshake(
        &self,
        link: &Arc<Link>,
        address: &str,
        socket: TcpStream,
    ) -> Result<OutboundConnection, String> {
        let generation = link.connecting();
        let ours = *self.cluster.borrow();
        let PeerOptions { protocol, .. } = self.options;
        let own = Hello { protocol, node: self.self_node.0, cluster_id: ours };
        let failed = |error| self.handshake_failed(address, &error);
        let mut dialed = self.security.dial(socket).await.map_err(failed)?;
        let hello = dialed.exchange_hellos(own).await.map_err(failed)?;
        let hello =
            hello.ok_or_else(|| format!("{address} is not the peer port of a raftcache node"))?;
        if hello.protocol != protocol {
            return Err(other_protocol((self.self_node, protocol), &hello));
        }
        let (expected, theirs) = (link.peer(), hello.cluster_id);
        // A link to an address whose node is not known yet carries node 0, and hellos only.
        if expected.0 != 0 {
            if hello.node != expected.0 {
                return Err(format!("{address} is {}, not {expected}", NodeId(hello.node)));
            }
            if ours != 0 && theirs != 0 && ours != theirs {
                return Err(other_cluster(&format!("{expected} at {address}"), theirs, ours));
            }
        }
        let stream = dialed.finish(own, hello).await.map_err(failed)?;
        Ok(OutboundConnection {
            socket: FrameSocket::new(stream, &self.options),
            link: Arc::clone(link),
            generation,
            metrics: Arc::clone(&self.metrics),
            answers: VecDeque::new(),
            step: YieldOnce::default(),
            yields: Handle::current().runtime_flavor() != RuntimeFlavor::CurrentThread,
        })
    }

    /// Describes the failure. A refusal is logged at once, because a joining node retries its seeds silently.
    fn handshake_failed(&self, address: &str, error: &io::Error) -> String {
        let detail = format!("{address} did not complete the handshake: {}", explain(error));
        if error.kind() == io::ErrorKind::InvalidData && self.warned.allows(detail.clone()) {
            tracing::warn!("{detail}");
        }
        detail
    }
}

async fn open_socket(address: &str) -> Result<TcpStream, (DialOutcome, String)> {
    let connected = TcpStream::connect(address).await;
    connected.and_then(|stream| stream.set_nodelay(true).map(|()| stream)).map_err(|error| {
        let outcome = match error.kind() {
            io::ErrorKind::ConnectionRefused => DialOutcome::Refused,
            _ => DialOutcome::Failed,
        };
        (outcome, format!("cannot connect to {address}: {error}"))
    })
}

/// An established connection: writes queued frames in batches and reads replies. Resolves to the reason when it
/// breaks.
struct OutboundConnection {
    socket: FrameSocket<MaybeTls>,
    link: Arc<Link>,
    generation: u64,
    metrics: Arc<Metrics>,
    /// Read and not yet delivered; empty between two polls.
    answers: VecDeque<Frame>,
    /// Lets other tasks queue more frames for the next write.
    step: YieldOnce,
    /// False on a single thread, where a woken task already runs after those that were ready.
    yields: bool,
}

impl OutboundConnection {
    fn read(&mut self, cx: &mut Context<'_>) -> Result<(), String> {
        while let Poll::Ready(read) = self.socket.poll_read(cx, &mut self.answers) {
            let is_open = read.map_err(lost)?;
            let bytes: usize = self.answers.iter().map(Frame::size_bytes).sum();
            self.metrics.peers.received_bytes.inc_by(bytes as u64);
            self.link.answer(self.answers.drain(..))?;
            if !is_open {
                return Err("the peer closed the connection".to_owned());
            }
        }
        self.socket.poll_keepalive(cx, true).map_err(lost)
    }

    /// Sends until the queue is empty or the socket is full. Meanwhile frames accumulate in the link.
    fn write(&mut self, cx: &mut Context<'_>) -> Result<(), String> {
        while let Poll::Ready(flushed) = self.socket.poll_flush(cx) {
            flushed.map_err(lost)?;
            match self.link.poll_queue(self.generation, cx.waker()) {
                QueueStatus::Empty => return Ok(()),
                QueueStatus::Closed => return Err("the connection was closed".to_owned()),
                QueueStatus::Frames if self.yields && self.step.poll(cx).is_pending() => {
                    return Ok(());
                }
                QueueStatus::Frames | QueueStatus::Urgent => self.step.again(),
            }
            let frames = self.link.take(self.generation);
            self.metrics.peer_messages.inc();
            self.metrics.peer_frames.inc_by(frames.len() as u64);
            let mut bytes = 0;
            for frame in frames {
                if self.socket.has_room_for(&frame) {
                    bytes += frame.size_bytes();
                    self.socket.push(frame);
                } else {
                    let why = "too many large frames wait for the connection".into();
                    self.link.answer(std::iter::once(Frame::answer(
                        frame.id,
                        Status::Refused,
                        why,
                    )))?;
                }
            }
            self.metrics.peers.sent_bytes.inc_by(bytes as u64);
        }
        Ok(())
    }
}

impl Future for OutboundConnection {
    type Output = String;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<String> {
        match self.read(cx).and_then(|()| self.write(cx)) {
            Ok(()) => Poll::Pending,
            Err(why) => Poll::Ready(why),
        }
    }
}

fn lost(error: io::Error) -> String {
    format!("connection lost: {error}")
}

/// Waits until the cluster id changes.
async fn changed(cluster: &mut watch::Receiver<u128>) {
    if cluster.changed().await.is_err() {
        // The transport is being dropped, and this task with it.
        std::future::pending::<()>().await;
    }
}
