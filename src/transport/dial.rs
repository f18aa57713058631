//! Keeps the one connection to a peer: makes it, sends what is queued, reads the answers, makes it again with back-off.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use raftcache_core::types::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::frame::{Frame, HELLO_BYTES, Hello};
use super::frame_socket::FrameSocket;
use super::link::{Link, Queue};
use super::transport_options::PeerOptions;
use super::yield_once::YieldOnce;
use super::{other_cluster, other_protocol};
use crate::metrics::Metrics;
use crate::runtime::backoff::Backoff;
use crate::runtime::clock::now;

/// A peer that is unreachable for so long is told of: it is more than a restart, or a start before the
/// others'.
const TOLD_AFTER: Duration = Duration::from_secs(3);

/// Everything a connection needs to know of our side.
#[derive(Clone, Debug)]
pub struct Dialer {
    /// Who we are.
    pub self_node: NodeId,
    /// How to connect.
    pub options: PeerOptions,
    /// Where sent messages are counted.
    pub metrics: Arc<Metrics>,
    /// The cluster we belong to; 0 while we know none.
    pub cluster: watch::Receiver<u128>,
}

impl Dialer {
    /// Connects `link` to `address` and serves it until `cancel`, over and over.
    pub async fn run(self, link: Arc<Link>, address: String, cancel: CancellationToken) {
        tokio::select! {
            biased;
            () = cancel.cancelled() => link.down("the transport to it is closed"),
            () = self.keep(&link, &address) => {}
        }
    }

    async fn keep(&self, link: &Arc<Link>, address: &str) {
        let mut backoff = Backoff::new(self.options.backoff_min, self.options.backoff_max);
        // Since when it is unreachable, and whether that was told.
        let (mut since, mut told) = (now(), false);
        let mut cluster = self.cluster.clone();
        loop {
            let began = now();
            cluster.mark_unchanged();
            let (was_up, detail) = tokio::select! {
                biased;
                () = changed(&mut cluster) => {
                    link.down("connecting again, as a node of its cluster");
                    continue;
                }
                ended = self.connection(link, address, told) => ended,
            };
            link.down(&detail);
            if was_up {
                (since, told) = (now(), false);
                // A peer that takes connections only to break them is not tried any faster.
                if began.elapsed() > self.options.backoff_max {
                    backoff.reset();
                }
            }
            if !told && since.elapsed() >= TOLD_AFTER {
                tracing::warn!(peer = link.peer().0, address, detail, "peer is unreachable");
                told = true;
            }
            tokio::time::sleep(backoff.spread(rand::random())).await;
        }
    }

    /// One connection from beginning to end; says whether frames could flow, and why it ended. `missed`:
    /// the log says that the peer was unreachable.
    pub async fn connection(
        &self,
        link: &Arc<Link>,
        address: &str,
        missed: bool,
    ) -> (bool, String) {
        let connected =
            tokio::time::timeout(self.options.connect_timeout, self.connect(link, address)).await;
        let exchange = match connected {
            Ok(Ok(exchange)) => exchange,
            Ok(Err(detail)) => return (false, detail),
            Err(_) => return (false, format!("connecting to {address} timed out")),
        };
        link.up();
        let peer = link.peer().0;
        match missed {
            true => tracing::info!(peer, address, "peer is reachable again"),
            false => tracing::debug!(peer, address, "connected"),
        }
        (true, exchange.await)
    }

    /// Connects and exchanges hellos.
    async fn connect(&self, link: &Arc<Link>, address: &str) -> Result<Exchange, String> {
        let generation = link.connecting();
        let connected = TcpStream::connect(address).await;
        let connected = connected.and_then(|stream| stream.set_nodelay(true).map(|()| stream));
        let mut stream =
            connected.map_err(|error| format!("cannot connect to {address}: {error}"))?;
        let ours = *self.cluster.borrow();
        let PeerOptions { protocol, .. } = self.options;
        let hello = Hello { protocol, node: self.self_node.0, cluster_id: ours };
        let theirs = exchange_hellos(&mut stream, hello).await;
        let hello = theirs.map_err(|error| format!("{address} does not say who it is: {error}"))?;
        let hello = hello.ok_or_else(|| format!("{address} is no peer port of a node"))?;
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
        Ok(Exchange {
            socket: FrameSocket::new(stream, &self.options),
            link: Arc::clone(link),
            generation,
            metrics: Arc::clone(&self.metrics),
            answers: VecDeque::new(),
            step: YieldOnce::default(),
        })
    }
}

/// Says who we are, and hears who the other side is; `None` if it speaks otherwise.
async fn exchange_hellos(stream: &mut TcpStream, ours: Hello) -> io::Result<Option<Hello>> {
    stream.write_all(&ours.encode()).await?;
    let mut theirs = [0; HELLO_BYTES];
    stream.read_exact(&mut theirs).await?;
    Ok(Hello::decode(theirs))
}

/// One connection at work: what is queued goes out together, and answers come in. Ends when it breaks, with why.
struct Exchange {
    socket: FrameSocket<TcpStream>,
    link: Arc<Link>,
    generation: u64,
    metrics: Arc<Metrics>,
    /// Read and not yet handed on; empty between two polls.
    answers: VecDeque<Frame>,
    /// Others may queue more frames for the next write.
    step: YieldOnce,
}

impl Exchange {
    fn read(&mut self, cx: &mut Context<'_>) -> Result<(), String> {
        while let Poll::Ready(read) = self.socket.poll_read(cx, &mut self.answers) {
            let is_open = read.map_err(lost)?;
            self.link.answer(self.answers.drain(..))?;
            if !is_open {
                return Err("the peer closed the connection".to_owned());
            }
        }
        self.socket.poll_beat(cx, true).map_err(lost)
    }

    /// Sends until nothing is queued, or the peer takes no more: frames gather in the link meanwhile.
    fn write(&mut self, cx: &mut Context<'_>) -> Result<(), String> {
        while let Poll::Ready(flushed) = self.socket.poll_flush(cx) {
            flushed.map_err(lost)?;
            match self.link.look(self.generation, cx.waker()) {
                Queue::Empty => return Ok(()),
                Queue::Over => return Err("the connection is over".to_owned()),
                Queue::Frames if self.step.poll(cx).is_pending() => return Ok(()),
                Queue::Frames => self.step.again(),
            }
            let frames = self.link.take(self.generation);
            self.metrics.peer_messages.inc();
            self.metrics.peer_frames.inc_by(frames.len() as u64);
            frames.into_iter().for_each(|frame| self.socket.push(frame));
        }
        Ok(())
    }
}

impl Future for Exchange {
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

/// Waits until another cluster is named.
async fn changed(cluster: &mut watch::Receiver<u128>) {
    if cluster.changed().await.is_err() {
        // The transport is going away, and this task with it.
        std::future::pending::<()>().await;
    }
}
