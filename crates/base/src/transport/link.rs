//! The queue of frames to one peer, and the callers that wait for replies.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use parking_lot::Mutex;
use raftcache_core::types::limits::FRAME_BYTES_MAX;
use raftcache_core::types::{GroupId, NodeId};
use tokio::sync::oneshot;

use super::frame::{Frame, PAYLOAD_BYTES_MAX, Status};
use super::transport_options::PeerOptions;
use super::{Error, FrameKind, Pieces};
use crate::runtime::clock::Instant;

type CallResult = Result<Bytes, Error>;

/// One peer's queue and waiting callers; shared by callers and the connection.
#[derive(Debug)]
pub struct Link {
    peer: NodeId,
    queue_frames_max: usize,
    queue_bytes_max: usize,
    /// std-like lock: held for a few map operations, never across an await.
    state: Mutex<LinkState>,
}

#[derive(Debug)]
struct LinkState {
    phase: LinkPhase,
    /// Counts connections, so that a broken one can take no more frames.
    generation: u64,
    next_id: u64,
    queue: VecDeque<Frame>,
    queue_bytes: usize,
    /// Invariant: each queued frame whose caller still waits is here with `sent` false.
    waiting: HashMap<u64, PendingCall>,
    /// The connection's waker, stored when it found nothing to send.
    waker: Option<Waker>,
}

#[derive(Debug)]
struct PendingCall {
    answer: oneshot::Sender<CallResult>,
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
                next_id: 1,
                queue: VecDeque::new(),
                queue_bytes: 0,
                waiting: HashMap::new(),
                waker: None,
            }),
        })
    }

    pub fn peer(&self) -> NodeId {
        self.peer
    }

    /// True while frames can flow.
    pub fn is_up(&self) -> bool {
        matches!(self.state.lock().phase, LinkPhase::Up)
    }

    /// Queues a frame at once; the future waits for its answer.
    pub fn call(
        self: &Arc<Self>,
        group: GroupId,
        kind: FrameKind,
        payload: Pieces,
        deadline: Instant,
    ) -> BoxFuture<'static, CallResult> {
        match self.enqueue(group, kind, payload) {
            Ok((id, answer)) => {
                CallGuard { link: Arc::clone(self), id, answer }.wait(deadline).boxed()
            }
            Err(error) => ready(Err(error)).boxed(),
        }
    }

    fn enqueue(
        &self,
        group: GroupId,
        kind: FrameKind,
        payload: Pieces,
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
        let id = state.next_id;
        let Pieces { first: payload, rest } = payload;
        let frame = Frame { id, group, kind: kind.tag(), status: Status::Request, payload, rest };
        if state.queue.len() >= self.queue_frames_max
            || state.queue_bytes + frame.charged_bytes() > self.queue_bytes_max
        {
            return Err(self.unreachable("queue full"));
        }
        state.next_id += 1;
        state.queue_bytes += frame.charged_bytes();
        state.queue.push_back(frame);
        let (sender, answer) = oneshot::channel();
        state.waiting.insert(id, PendingCall { answer: sender, sent: false });
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok((id, answer))
    }

    /// Checks for frames to send. `waker` is woken when there are some, or when the connection ends.
    pub fn poll_queue(&self, generation: u64, waker: &Waker) -> QueueStatus {
        let mut state = self.state.lock();
        if state.generation != generation {
            return QueueStatus::Closed;
        }
        if matches!(state.phase, LinkPhase::Up) && !state.queue.is_empty() {
            return QueueStatus::Frames;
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
            let Some(waiting) = state.waiting.get_mut(&frame.id) else { continue };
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
            (std::mem::take(&mut state.waiting), state.waker.take())
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        let mut waiting: Vec<(u64, PendingCall)> = waiting.into_iter().collect();
        waiting.sort_unstable_by_key(|(id, _)| *id);
        for (_, PendingCall { answer, sent }) in waiting {
            let error = if sent { self.no_answer(detail) } else { self.unreachable(detail) };
            // A caller that stopped waiting meanwhile needs no answer.
            let _ = answer.send(Err(error));
        }
    }

    /// Hands answers to their callers. `Err` if a frame is no answer: the peer is broken.
    pub fn answer(&self, frames: impl ExactSizeIterator<Item = Frame>) -> Result<(), String> {
        let mut done = Vec::with_capacity(frames.len());
        {
            let mut state = self.state.lock();
            for frame in frames {
                let id = frame.id;
                let answer = self.decode(frame)?;
                // An answer that nobody waits for any more is late: dropped.
                if let Some(waiting) = state.waiting.remove(&id) {
                    done.push((waiting.answer, answer));
                }
            }
        }
        for (sender, answer) in done {
            // As above: the caller left between our two steps.
            let _ = sender.send(answer);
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

    /// Abandons a call. Returns whether its frame was sent, or `None` if it has been answered.
    fn forget(&self, id: u64) -> Option<bool> {
        self.state.lock().waiting.remove(&id).map(|waiting| waiting.sent)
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

impl CallGuard {
    async fn wait(mut self, deadline: Instant) -> CallResult {
        let lost = |link: &Link| link.no_answer("the connection's task ended");
        match tokio::time::timeout_at(deadline, &mut self.answer).await {
            Ok(answer) => answer.unwrap_or_else(|_| Err(lost(&self.link))),
            Err(_) => match self.link.forget(self.id) {
                Some(false) => Err(self.link.unreachable("deadline passed before it was sent")),
                Some(true) => Err(self.link.no_answer("deadline passed")),
                // The reply raced with the deadline.
                None => self.answer.try_recv().unwrap_or_else(|_| Err(lost(&self.link))),
            },
        }
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        if !self.answer.is_terminated() {
            self.link.forget(self.id);
        }
    }
}
