//! The queue of frames to one peer, and the callers that wait for replies.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use parking_lot::Mutex;
use raftcache_core::types::limits::FRAME_BYTES_MAX;
use raftcache_core::types::{GroupId, NodeId};
use tokio::sync::{Notify, oneshot};

use super::call_slots::CallSlots;
use super::frame::{Frame, PAYLOAD_BYTES_MAX, Status};
use super::transport_options::PeerOptions;
use super::{Error, FrameKind, Pieces};
use crate::runtime::clock::{Instant, now};

type CallResult = Result<Bytes, Error>;

/// One peer's queue and waiting callers; shared by callers and the connection.
#[derive(Debug)]
pub struct Link {
    peer: NodeId,
    queue_frames_max: usize,
    queue_bytes_max: usize,
    /// std-like lock: taken for a frame or a batch of frames, never across an await.
    state: Mutex<LinkState>,
    /// `LinkState::timer_at` became earlier.
    timer_moved: Notify,
}

#[derive(Debug)]
struct LinkState {
    phase: LinkPhase,
    /// Counts connections, so that a broken one can take no more frames.
    generation: u64,
    queue: VecDeque<Frame>,
    queue_bytes: usize,
    /// Invariant: each queued frame whose caller still waits is here with `sent` false.
    waiting: CallSlots<PendingCall>,
    /// When `expire_calls` looks next. Invariant: no later than any deadline in `waiting`. An answer leaves it as it is,
    /// so most calls touch no timer.
    timer_at: Option<Instant>,
    /// The connection's waker, stored when it found nothing to send.
    waker: Option<Waker>,
}

#[derive(Debug)]
struct PendingCall {
    answer: oneshot::Sender<CallResult>,
    deadline: Instant,
    sent: bool,
}

#[derive(Debug)]
enum LinkPhase {
    /// The very first connection is being made: calls wait for it.
    First,
    Up,
    /// Known to be down: calls fail at once.
    Down(Arc<str>),
}

/// The state of the queue, as one connection sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QueueStatus {
    /// Frames are ready to send.
    Frames,
    /// As `Frames`, and the newest must not wait for others.
    Urgent,
    /// Nothing is ready; the waker is stored.
    Empty,
    /// This connection has been closed or replaced.
    Closed,
}

impl Link {
    /// An empty link whose first connection is about to be made.
    pub fn new(peer: NodeId, options: &PeerOptions) -> Arc<Self> {
        Arc::new(Link {
            peer,
            queue_frames_max: options.queue_frames_max,
            queue_bytes_max: options.queue_size_max,
            state: Mutex::new(LinkState {
                phase: LinkPhase::First,
                generation: 0,
                queue: VecDeque::new(),
                queue_bytes: 0,
                waiting: CallSlots::new(),
                timer_at: None,
                waker: None,
            }),
            timer_moved: Notify::new(),
        })
    }

    pub fn peer(&self) -> NodeId {
        self.peer
    }

    /// True while frames can flow.
    pub fn is_up(&self) -> bool {
        matches!(self.state.lock().phase, LinkPhase::Up)
    }

    /// Queues a frame at once; the future waits for its answer. The deadline needs [`Link::expire_calls`] to run.
    pub fn call(
        self: &Arc<Self>,
        group: GroupId,
        kind: FrameKind,
        payload: Pieces,
        deadline: Instant,
    ) -> BoxFuture<'static, CallResult> {
        match self.enqueue(group, kind, payload, deadline) {
            Ok((id, answer)) => CallGuard { link: Arc::clone(self), id, answer }.boxed(),
            Err(error) => ready(Err(error)).boxed(),
        }
    }

    fn enqueue(
        &self,
        group: GroupId,
        kind: FrameKind,
        payload: Pieces,
        deadline: Instant,
    ) -> Result<(u64, oneshot::Receiver<CallResult>), Error> {
        if payload.size_bytes() > PAYLOAD_BYTES_MAX {
            return Err(Error::Refused {
                peer: self.peer,
                detail: format!(
                    "a frame of {} bytes is over the limit of {PAYLOAD_BYTES_MAX}",
                    payload.size_bytes()
                ),
            });
        }
        let mut state = self.state.lock();
        if let LinkPhase::Down(detail) = &state.phase {
            return Err(self.unreachable(detail));
        }
        let Pieces { first: payload, rest } = payload;
        let frame =
            Frame { id: 0, group, kind: kind.tag(), status: Status::Request, payload, rest };
        if state.queue.len() >= self.queue_frames_max
            || state.queue_bytes + frame.charged_bytes() > self.queue_bytes_max
        {
            return Err(self.unreachable("queue full"));
        }
        let (sender, answer) = oneshot::channel();
        let id = state.waiting.insert(PendingCall { answer: sender, deadline, sent: false });
        state.queue_bytes += frame.charged_bytes();
        state.queue.push_back(Frame { id, ..frame });
        if state.timer_at.is_none_or(|at| deadline < at) {
            state.timer_at = Some(deadline);
            self.timer_moved.notify_one();
        }
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok((id, answer))
    }

    /// Fails the calls whose deadline has passed, with one timer for all. Runs until dropped.
    pub async fn expire_calls(&self) {
        loop {
            let (timer_at, moved) = (self.state.lock().timer_at, self.timer_moved.notified());
            match timer_at {
                None => moved.await,
                Some(at) => {
                    if tokio::time::timeout_at(at, moved).await.is_err() {
                        // After a pause of the process, the connection first reads the answers that have arrived.
                        tokio::task::yield_now().await;
                        self.expire(now());
                    }
                }
            }
        }
    }

    fn expire(&self, at: Instant) {
        let mut state = self.state.lock();
        let expired = state.waiting.remove_if(|call| call.deadline <= at);
        state.timer_at = state.waiting.iter().map(|call| call.deadline).min();
        drop(state);
        for call in expired {
            let detail =
                if call.sent { "deadline passed" } else { "deadline passed before it was sent" };
            self.fail(call, detail);
        }
    }

    fn fail(&self, call: PendingCall, detail: &str) {
        let error = if call.sent { self.no_answer(detail) } else { self.unreachable(detail) };
        // A caller that stopped waiting meanwhile needs no answer.
        let _ = call.answer.send(Err(error));
    }

    /// Checks for frames to send. `waker` is woken when there are some, or when the connection ends.
    pub fn poll_queue(&self, generation: u64, waker: &Waker) -> QueueStatus {
        let mut state = self.state.lock();
        if state.generation != generation {
            return QueueStatus::Closed;
        }
        if matches!(state.phase, LinkPhase::Up)
            && let Some(newest) = state.queue.back()
        {
            // If the node dies before a notice of pops has left, they are delivered twice.
            let is_notice =
                (newest.kind, newest.group) == (FrameKind::Pops.tag(), GroupId::CONTROLLER);
            return if is_notice { QueueStatus::Urgent } else { QueueStatus::Frames };
        }
        if state.waker.as_ref().is_none_or(|known| !known.will_wake(waker)) {
            state.waker = Some(waker.clone());
        }
        QueueStatus::Empty
    }

    /// Takes queued frames up to `FRAME_BYTES_MAX` in total; the first frame is taken whatever its size.
    pub fn take(&self, generation: u64) -> Vec<Frame> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let mut frames = Vec::new();
        let mut bytes = 0;
        while state.generation == generation
            && let Some(frame) = state.queue.front()
        {
            let size = frame.charged_bytes();
            if !frames.is_empty() && bytes + size > FRAME_BYTES_MAX {
                break;
            }
            let frame = state.queue.pop_front().expect("just seen at the front");
            state.queue_bytes -= size;
            // Its caller gave up: a frame reported as not delivered must not be delivered.
            let Some(waiting) = state.waiting.get_mut(frame.id) else { continue };
            waiting.sent = true;
            bytes += size;
            frames.push(frame);
        }
        frames
    }

    /// Returns the generation of a new connection, which sends nothing before [`Link::up`].
    pub fn connecting(&self) -> u64 {
        let mut state = self.state.lock();
        state.generation += 1;
        state.generation
    }

    /// The peer has answered our hello: frames may flow.
    pub fn up(&self) {
        let mut state = self.state.lock();
        state.phase = LinkPhase::Up;
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// The connection broke or could not be made: waiting calls fail, and new calls fail at once.
    pub fn down(&self, detail: &str) {
        let (waiting, waker) = {
            let mut state = self.state.lock();
            state.phase = LinkPhase::Down(detail.into());
            state.generation += 1;
            state.queue.clear();
            state.queue_bytes = 0;
            (state.waiting.remove_if(|_| true), state.waker.take())
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        waiting.into_iter().for_each(|call| self.fail(call, detail));
    }

    /// Hands answers to their callers. `Err` if a frame is no answer: the peer is broken.
    pub fn answer(&self, frames: impl Iterator<Item = Frame>) -> Result<(), String> {
        for frame in frames {
            let (id, answer) = (frame.id, self.decode(frame)?);
            // An answer that nobody waits for any more is late: dropped.
            if let Some(call) = self.remove(id) {
                let _ = call.answer.send(answer);
            }
        }
        Ok(())
    }

    fn decode(&self, frame: Frame) -> Result<CallResult, String> {
        let text = || String::from_utf8_lossy(&frame.payload).into_owned();
        match frame.status {
            Status::Answer => Ok(Ok(frame.payload)),
            Status::Refused => Ok(Err(Error::Refused { peer: self.peer, detail: text() })),
            Status::Failed => Ok(Err(Error::NoAnswer { peer: self.peer, detail: text() })),
            Status::Request
            | Status::Keepalive
            | Status::Large
            | Status::Fragment
            | Status::Received => Err(format!("malformed answer: {:?}", frame.status)),
        }
    }

    fn remove(&self, id: u64) -> Option<PendingCall> {
        self.state.lock().waiting.remove(id)
    }

    fn unreachable(&self, detail: &str) -> Error {
        Error::Unreachable { peer: self.peer, detail: detail.to_owned() }
    }

    fn no_answer(&self, detail: &str) -> Error {
        Error::NoAnswer { peer: self.peer, detail: detail.to_owned() }
    }
}

/// A caller that waits; dropping it withdraws the frame if it is still queued.
struct CallGuard {
    link: Arc<Link>,
    id: u64,
    answer: oneshot::Receiver<CallResult>,
}

impl Future for CallGuard {
    type Output = CallResult;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<CallResult> {
        let answer = std::task::ready!(self.answer.poll_unpin(cx));
        Poll::Ready(
            answer.unwrap_or_else(|_| Err(self.link.no_answer("the connection's task ended"))),
        )
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        if !self.answer.is_terminated() {
            self.link.remove(self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::runtime::task::spawn;

    #[tokio::test(start_paused = true)]
    async fn one_timer_ends_each_call_at_its_own_deadline() {
        let (link, began) = (Link::new(NodeId(2), &PeerOptions::default()), now());
        let timed = Arc::clone(&link);
        drop(spawn("deadlines", async move { timed.expire_calls().await }));
        let at = |ms| began + Duration::from_millis(ms);
        let call = |ms| link.call(GroupId(1), FrameKind::Clock, Pieces::default(), at(ms));
        let (long, short, answered) = (call(900), call(100), call(50));
        let sent = link.take(0);
        let answer = |frame: &Frame| {
            link.answer(std::iter::once(Frame::answer(frame.id, Status::Answer, Bytes::new())))
        };
        answer(&sent[2]).unwrap();
        assert_eq!(answered.await, Ok(Bytes::new()));
        assert_eq!((short.await, now()), (Err(link.no_answer("deadline passed")), at(100)));

        let unsent = call(200);
        answer(&sent[1]).unwrap();
        assert!(
            matches!(unsent.await, Err(Error::Unreachable { .. })),
            "it has the late answer's slot"
        );
        assert_eq!((link.take(0).len(), now()), (0, at(200)));
        assert_eq!((long.await, now()), (Err(link.no_answer("deadline passed")), at(900)));
    }
}
