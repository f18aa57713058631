//! An inbound peer connection: requests are handled in order, and replies are sent in batches.

use std::collections::VecDeque;
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, CatchUnwind};
use futures_util::stream::{FuturesUnordered, Stream as _};
use raftcache_core::types::limits::FRAME_BYTES_MAX;
use raftcache_core::types::{GroupId, NodeId};

use super::frame::{Frame, PAYLOAD_BYTES_MAX, Status};
use super::frame_socket::FrameSocket;
use super::transport_options::PeerOptions;
use super::yield_once::YieldOnce;
use super::{FrameKind, Handler, PeerRefusal, other_cluster};
use crate::metrics::Metrics;
use crate::runtime::clock::Instant;
use crate::runtime::interruptions::CLIENT_PATIENCE;
use crate::tls::{MaybeTls, close_gracefully};

/// Reads per turn, before the replies so far are sent.
const READS_PER_TURN: usize = 16;
/// Replies are sent without waiting once they reach this size. While as many bytes are unsent, nothing is read.
const GATHERED_BYTES: usize = 64 * 1024;
/// After a silence, the frames that were sent before it arrive within this time.
const LATE_FRAMES_WINDOW: Duration = Duration::from_millis(50);

/// A future that reads requests, starts and drives their handlers, and sends the replies. Resolves when the peer
/// closes its side, after which it expects no replies, or with the error that broke the connection.
pub struct InboundConnection {
    from: NodeId,
    /// The cluster that the peer named when it connected; 0 if it knew none. The peer reconnects when it learns its
    /// cluster.
    cluster_id: u128,
    socket: FrameSocket<MaybeTls>,
    handler: Arc<dyn Handler>,
    metrics: Arc<Metrics>,
    in_flight_max: usize,
    in_flight_bytes_max: usize,
    /// Frames read and not yet handled.
    inbox: VecDeque<Frame>,
    running: FuturesUnordered<RunningHandler>,
    /// Bytes of the requests in `running`, whether or not their handlers still hold them.
    running_bytes: usize,
    /// Answers not yet sent.
    outbox: VecDeque<Frame>,
    outbox_bytes: usize,
    ended: bool,
    /// A longer silence means that a node has stalled, or the link has failed.
    silence_max: Duration,
    /// Set while the frames read may be from before such a silence.
    late_until: Option<Instant>,
    /// The socket has been empty since that silence.
    has_caught_up: bool,
    /// Lets other tasks finish more replies for the next write.
    step: YieldOnce,
}

type HandlerFuture = BoxFuture<'static, Result<Bytes, PeerRefusal>>;
type HandlerResult = std::thread::Result<Result<Bytes, PeerRefusal>>;

/// A running handler and the id of its request.
struct RunningHandler {
    id: u64,
    size_bytes: usize,
    future: CatchUnwind<AssertUnwindSafe<HandlerFuture>>,
}

impl Future for RunningHandler {
    /// Id and size of the request, and what its handler answered.
    type Output = (u64, usize, HandlerResult);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let (id, size_bytes) = (self.id, self.size_bytes);
        self.future.poll_unpin(cx).map(|answer| (id, size_bytes, answer))
    }
}

impl InboundConnection {
    /// Serves the peer `from` after the handshake.
    pub fn new(
        (from, cluster_id): (NodeId, u128),
        stream: MaybeTls,
        handler: Arc<dyn Handler>,
        metrics: Arc<Metrics>,
        options: &PeerOptions,
    ) -> Self {
        InboundConnection {
            from,
            cluster_id,
            socket: FrameSocket::new(stream, options),
            handler,
            metrics,
            in_flight_max: options.in_flight_max,
            in_flight_bytes_max: options.in_flight_bytes_max,
            inbox: VecDeque::new(),
            running: FuturesUnordered::new(),
            running_bytes: 0,
            outbox: VecDeque::new(),
            outbox_bytes: 0,
            ended: false,
            silence_max: options.keepalive_interval + CLIENT_PATIENCE,
            late_until: None,
            has_caught_up: true,
            step: YieldOnce::default(),
        }
    }

    /// Whether one more handler may be started.
    fn has_capacity(&self) -> bool {
        self.running.len() < self.in_flight_max && self.running_bytes < self.in_flight_bytes_max
    }

    /// Starts the handlers of the frames read, as far as the limits allow.
    fn start(&mut self) -> io::Result<()> {
        while self.has_capacity()
            && self.outbox_bytes < FRAME_BYTES_MAX
            && let Some(frame) = self.inbox.pop_front()
        {
            if frame.status != Status::Request {
                let what = format!("a request of status {:?}", frame.status);
                return Err(io::Error::new(io::ErrorKind::InvalidData, what));
            }
            let (id, size_bytes) = (frame.id, frame.charged_bytes());
            let Some(kind) = FrameKind::from_tag(frame.kind) else {
                let refusal = PeerRefusal(format!("unknown frame kind {}", frame.kind));
                self.finish(id, Ok(Err(refusal)));
                continue;
            };
            if let Some(refusal) = self.refuse_foreign(kind) {
                self.finish(id, Ok(Err(refusal)));
                continue;
            }
            // The clients may have given up meanwhile. Their node checks that before it retries.
            if self.late_until.is_some() && kind == FrameKind::Forward {
                self.finish(id, Ok(Err(PeerRefusal("the frame may be late".to_owned()))));
                continue;
            }
            let (from, group): (NodeId, GroupId) = (self.from, frame.group);
            let made = std::panic::catch_unwind(AssertUnwindSafe(|| {
                self.handler.handle(from, group, kind, frame.payload)
            }));
            let mut future = match made {
                Ok(future) => AssertUnwindSafe(future).catch_unwind(),
                Err(panic) => {
                    self.finish(id, Err(panic));
                    continue;
                }
            };
            // Poll once before the next frame is handled, whatever tokio's budget says. The waker does not matter:
            // a pending future is polled again by `running`.
            let mut context = Context::from_waker(Waker::noop());
            let polled = tokio::task::unconstrained(&mut future).poll_unpin(&mut context);
            match polled {
                Poll::Ready(answer) => self.finish(id, answer),
                Poll::Pending => {
                    self.running_bytes += size_bytes;
                    self.running.push(RunningHandler { id, size_bytes, future });
                }
            }
        }
        Ok(())
    }

    /// Refuses frames from outside this node's cluster, because group ids repeat across clusters. The hellos by
    /// which nodes find their cluster are exempt.
    fn refuse_foreign(&self, kind: FrameKind) -> Option<PeerRefusal> {
        let ours = self.handler.cluster_id();
        if ours == 0 || self.cluster_id == ours || kind == FrameKind::Hello {
            return None;
        }
        Some(PeerRefusal(match self.cluster_id {
            0 => {
                format!("{} does not name its cluster, this node belongs to {ours:032x}", self.from)
            }
            theirs => other_cluster(&self.from.to_string(), theirs, ours),
        }))
    }

    /// Puts a handler's answer into the outbox.
    fn finish(&mut self, id: u64, answer: HandlerResult) {
        let (status, payload) = match answer {
            Ok(Ok(payload)) if payload.len() > PAYLOAD_BYTES_MAX => {
                let size = payload.len();
                let text =
                    format!("an answer of {size} bytes is over the limit {PAYLOAD_BYTES_MAX}");
                (Status::Failed, Bytes::from(text))
            }
            Ok(Ok(payload)) => (Status::Answer, payload),
            Ok(Err(PeerRefusal(text))) => (Status::Refused, Bytes::from(text)),
            // The outcome of a panicked handler is unknown, so it must not be reported as refused.
            Err(panic) => {
                self.metrics.panics.inc();
                let error = panic
                    .downcast_ref::<&str>()
                    .copied()
                    .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
                    .unwrap_or("no message");
                tracing::error!(from = self.from.0, error, "handler of a peer's frame panicked");
                (Status::Failed, Bytes::from_static(b"its handler panicked"))
            }
        };
        let mut frame = Frame::answer(id, status, payload);
        if !self.socket.has_room_for(&frame) {
            let why = "too many large answers wait for the connection".into();
            frame = Frame::answer(id, Status::Failed, why);
        }
        self.outbox_bytes += frame.size_bytes();
        self.outbox.push_back(frame);
    }

    /// Drives running handlers while the outbox is below its limit.
    fn drive(&mut self, cx: &mut Context<'_>) {
        while self.outbox_bytes < FRAME_BYTES_MAX {
            match Pin::new(&mut self.running).poll_next(cx) {
                Poll::Ready(Some((id, size_bytes, answer))) => {
                    self.running_bytes -= size_bytes;
                    self.finish(id, answer);
                }
                Poll::Ready(None) | Poll::Pending => return,
            }
        }
    }

    /// One turn: read, start, drive. `true` if more could be read at once.
    fn turn(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        for _ in 0..READS_PER_TURN {
            self.start()?;
            self.drive(cx);
            if self.outbox_bytes >= FRAME_BYTES_MAX {
                // Handlers that are ready wait until these answers have left.
                return Ok(true);
            }
            if self.ended || !self.inbox.is_empty() || !self.has_capacity() {
                return Ok(!self.inbox.is_empty() && self.has_capacity());
            }
            let silent_since = self.socket.peer_active_at();
            match self.socket.poll_read(cx, &mut self.inbox) {
                Poll::Ready(read) => self.ended = !read?,
                Poll::Pending => {
                    self.has_caught_up = true;
                    return Ok(false);
                }
            }
            self.on_read(silent_since);
            let bytes: usize = self.inbox.iter().map(Frame::size_bytes).sum();
            self.metrics.peers.received_bytes.inc_by(bytes as u64);
        }
        Ok(true)
    }

    #[inline]
    fn on_read(&mut self, silent_since: Instant) {
        let at = self.socket.peer_active_at();
        self.metrics.interruptions.on_peer_heard(self.silence_max.as_millis() as u64);
        if at >= silent_since + self.silence_max {
            self.late_until = Some(at + LATE_FRAMES_WINDOW);
            self.has_caught_up = false;
        }
        self.late_until.take_if(|until| self.has_caught_up && at >= *until);
    }

    /// Moves the outbox to the socket; later replies accumulate while these are written.
    fn send(&mut self) {
        if self.outbox.is_empty() {
            return;
        }
        self.metrics.peer_messages.inc();
        self.metrics.peer_frames.inc_by(self.outbox.len() as u64);
        self.metrics.peers.sent_bytes.inc_by(self.outbox_bytes as u64);
        self.outbox.drain(..).for_each(|frame| self.socket.push(frame));
        self.outbox_bytes = 0;
    }

    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let takes_answers = self.socket.unsent_bytes() < GATHERED_BYTES;
        let more = if takes_answers { self.turn(cx)? } else { false };
        let listens = takes_answers && self.inbox.is_empty() && self.has_capacity();
        self.socket.poll_keepalive(cx, listens)?;
        if self.ended {
            return Poll::Ready(Ok(()));
        }
        if !self.outbox.is_empty() && self.outbox_bytes < GATHERED_BYTES && !self.running.is_empty()
        {
            ready!(self.step.poll(cx));
        }
        self.step.again();
        if takes_answers {
            self.send();
        }
        let flushed = self.socket.poll_flush(cx)?;
        if more || (!takes_answers && flushed.is_ready()) {
            // Fairness to the other connections of this thread.
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Sends the finished replies, and waits until the peer has read them and closes its side. Running handlers are
    /// dropped.
    pub async fn close(mut self) {
        self.running.clear();
        self.send();
        if std::future::poll_fn(|cx| self.socket.poll_flush(cx)).await.is_ok() {
            close_gracefully(self.socket.into_stream()).await;
        }
    }
}

impl Future for InboundConnection {
    type Output = io::Result<()>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.poll_turn(cx)
    }
}
