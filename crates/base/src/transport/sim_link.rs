//! One direction between two simulated nodes: frames in flight and their running handlers.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use raftcache_client::shared::task::spawn;
use raftcache_core::types::{GroupId, NodeId};
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

use super::sim::{Delivery, SimNetwork};
use super::{Error, FrameKind, PeerRefusal};
use crate::runtime::clock::{Instant, now};

/// The result of a handler's future; `Err` is its panic.
type HandlerOutput = std::thread::Result<Result<Bytes, PeerRefusal>>;

/// A frame and its caller.
pub(super) struct SimRequest {
    pub(super) group: GroupId,
    pub(super) kind: FrameKind,
    pub(super) payload: Bytes,
    pub(super) answer: oneshot::Sender<Result<Bytes, Error>>,
}

/// A connection from one node to another.
pub(super) struct SimLink {
    from: NodeId,
    to: NodeId,
    state: Mutex<SimLinkState>,
    changed: Notify,
    broken: CancellationToken,
}

#[derive(Default)]
struct SimLinkState {
    /// By time of arrival, then in the order sent.
    in_flight: BTreeMap<(Instant, u64), SimRequest>,
    sent: u64,
    last_arrival: Option<Instant>,
    /// Callers of lost frames: they get no result until the connection breaks.
    lost: Vec<oneshot::Sender<Result<Bytes, Error>>>,
}

impl SimLink {
    /// A connection, with the task that serves it until it breaks.
    pub(super) fn open(network: SimNetwork, from: NodeId, to: NodeId) -> Arc<Self> {
        let link = Arc::new(SimLink {
            from,
            to,
            state: Mutex::default(),
            changed: Notify::new(),
            broken: CancellationToken::new(),
        });
        let served = Arc::clone(&link);
        // Ends when the link is reset; everything it holds is dropped then. It is no task of the
        // sender: frames travel on while that is paused.
        drop(spawn("simulated link", async move {
            tokio::select! {
                biased;
                () = served.broken.cancelled() => {}
                () = served.serve(&network) => {}
            }
        }));
        link
    }

    pub(super) fn send(&self, request: SimRequest, delivery: Delivery, reorder: bool) {
        let mut state = self.state.lock();
        state.lost.retain(|caller| !caller.is_closed());
        match delivery {
            Delivery::Lost => state.lost.push(request.answer),
            Delivery::Arrives(drawn) => {
                let arrival = match state.last_arrival {
                    Some(last) if !reorder => drawn.max(last),
                    _ => drawn,
                };
                state.last_arrival = Some(state.last_arrival.map_or(arrival, |l| l.max(arrival)));
                state.sent += 1;
                let key = (arrival, state.sent);
                state.in_flight.insert(key, request);
            }
        }
        drop(state);
        self.changed.notify_one();
    }

    /// Schedules a duplicate of a frame, regardless of order. Nobody waits for its reply.
    pub(super) fn send_copy(&self, of: &SimRequest, arrival: Instant) {
        let (payload, answer) = (of.payload.clone(), oneshot::channel().0);
        let mut state = self.state.lock();
        state.sent += 1;
        let key = (arrival, state.sent);
        state.in_flight.insert(key, SimRequest { group: of.group, kind: of.kind, payload, answer });
    }

    /// Breaks the connection: waiting calls fail, and running handlers are dropped.
    pub(super) fn reset(&self) {
        self.broken.cancel();
        let mut state = self.state.lock();
        // Dropping the senders tells the callers.
        state.in_flight.clear();
        state.lost.clear();
    }

    async fn serve(&self, network: &SimNetwork) {
        let mut running: FuturesUnordered<BoxFuture<'static, SimReply>> = FuturesUnordered::new();
        let mut answers: FuturesUnordered<BoxFuture<'static, ()>> = FuturesUnordered::new();
        loop {
            while let Some(request) = self.due() {
                self.deliver(network, request, &mut running, &mut answers);
            }
            let next = self.state.lock().in_flight.keys().next().map(|(arrival, _)| *arrival);
            let arrival = async {
                match next {
                    Some(arrival) => tokio::time::sleep_until(arrival).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                Some(done) = running.next() => self.reply(network, done, &mut answers),
                Some(()) = answers.next() => {}
                () = self.changed.notified() => {}
                () = arrival => {}
            }
        }
    }

    fn due(&self) -> Option<SimRequest> {
        let mut state = self.state.lock();
        let first = state.in_flight.first_entry()?;
        (first.key().0 <= now()).then(|| first.remove())
    }

    /// Hands a frame to the node's handler and polls the future once, as a real connection does.
    fn deliver(
        &self,
        network: &SimNetwork,
        request: SimRequest,
        running: &mut FuturesUnordered<BoxFuture<'static, SimReply>>,
        answers: &mut FuturesUnordered<BoxFuture<'static, ()>>,
    ) {
        let SimRequest { group, kind, payload, answer } = request;
        let Some(handler) = network.handler(self.to) else {
            // The node has just crashed, which also resets this link.
            return drop(answer);
        };
        let (from, to) = (self.from, self.to);
        // A panic costs its own call, as on a real connection: `handle` runs at the first poll,
        // which is right below.
        let guarded = async move { handler.handle(from, group, kind, payload).await };
        let mut handling = AssertUnwindSafe(guarded).catch_unwind().boxed();
        let watched = network.clone();
        let done = move |result: HandlerOutput| {
            let result = match result {
                Ok(result) => {
                    result.map_err(|refusal| Error::Refused { peer: to, detail: refusal.0 })
                }
                Err(_) => {
                    watched.count_panic();
                    tracing::error!(%from, %to, ?kind, "handler of a simulated node panicked");
                    Err(Error::NoAnswer { peer: to, detail: "its handler panicked".to_owned() })
                }
            };
            SimReply { kind, result, answer }
        };
        let mut context = Context::from_waker(Waker::noop());
        match tokio::task::unconstrained(&mut handling).poll_unpin(&mut context) {
            Poll::Ready(result) => self.reply(network, done(result), answers),
            Poll::Pending => running.push(async move { done(handling.await) }.boxed()),
        }
    }

    /// Sends a reply back to the caller.
    fn reply(
        &self,
        network: &SimNetwork,
        done: SimReply,
        answers: &mut FuturesUnordered<BoxFuture<'static, ()>>,
    ) {
        let SimReply { kind, result, answer } = done;
        match network.delivery(self.to, self.from, kind) {
            Delivery::Lost => self.state.lock().lost.push(answer),
            Delivery::Arrives(arrival) => answers.push(
                async move {
                    tokio::time::sleep_until(arrival).await;
                    // The caller may have stopped waiting.
                    let _ = answer.send(result);
                }
                .boxed(),
            ),
        }
    }
}

/// A handler's result and its caller.
struct SimReply {
    kind: FrameKind,
    result: Result<Bytes, Error>,
    answer: oneshot::Sender<Result<Bytes, Error>>,
}
