//! The messages on their way to one peer.
//!
//! One frame is in flight, and messages that arrive meanwhile share the next. So they stay in order, and at most one
//! frame stands before Raft's on the connection. A frame that may have arrived is never sent again.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus::IntCounter;
use raftcache_core::types::limits::PUBLISH_FRAME_BYTES;
use raftcache_core::types::{GroupId, NodeId};
use tokio::sync::{Notify, oneshot};

use super::message_frame::{FrameNumber, decode_counts, encode_frame};
use super::peer_receivers::PeerReceivers;
use crate::runtime::clock::{Instant, now};
use crate::runtime::task;
use crate::transport::{self, FrameKind, SharedTransport};

/// Publishers stop waiting for a peer whose answer takes longer.
pub(super) const LATE: Duration = Duration::from_millis(500);
/// How long messages wait for a connection. It covers the back-off towards a peer that has just started.
pub(super) const CONNECT_WAIT: Duration = Duration::from_secs(2);
const CONNECT_POLL: Duration = Duration::from_millis(25);
pub(super) const ANSWER_WAIT: Duration = Duration::from_secs(10);

/// What all outboxes of a node share.
#[derive(Debug)]
pub(super) struct OutboxLink {
    pub(super) transport: SharedTransport,
    pub(super) run: u64,
    /// Invariant: only grows.
    pub(super) sequence: AtomicU64,
    /// The limit of one outbox.
    pub(super) bytes_max: usize,
    pub(super) dropped: IntCounter,
}

#[derive(Debug)]
pub(super) struct Outbox {
    pub(super) peer: NodeId,
    link: Arc<OutboxLink>,
    /// parking_lot: never held across an await.
    state: Mutex<OutboxState>,
    /// The outbox has shrunk, or its peer is late.
    changed: Notify,
    pub(super) receivers: Arc<PeerReceivers>,
}

#[derive(Debug, Default)]
struct OutboxState {
    /// The batches to send, those of the frame in flight first. Invariant: a task runs `send_all` unless this is empty.
    batches: VecDeque<MessageBatch>,
    bytes: usize,
    is_late: bool,
}

/// Consecutive messages of one publisher.
#[derive(Debug)]
struct MessageBatch {
    encoded: Bytes,
    messages: usize,
    queued_at: Instant,
    publisher: Option<oneshot::Sender<Vec<u64>>>,
}

impl MessageBatch {
    fn bytes(&self) -> usize {
        2 * size_of::<Self>() + self.encoded.len()
    }
}

impl Outbox {
    pub(super) fn new(peer: NodeId, link: Arc<OutboxLink>) -> Arc<Self> {
        Arc::new(Outbox {
            peer,
            link,
            state: Mutex::default(),
            changed: Notify::new(),
            receivers: Arc::default(),
        })
    }

    /// Queues encoded messages. A full outbox makes the publisher wait, unless the peer is late: then the messages are
    /// dropped. Returns where the peer's counts arrive, if the publisher should wait for them.
    pub(super) async fn send(
        self: &Arc<Self>,
        encoded: Bytes,
        messages: usize,
    ) -> Option<oneshot::Receiver<Vec<u64>>> {
        loop {
            let (changed, is_connected) =
                (self.changed.notified(), self.link.transport.is_connected(self.peer));
            {
                let mut state = self.state.lock();
                let waits = is_connected && !state.is_late;
                if state.bytes < self.link.bytes_max {
                    let (publisher, counts) = waits.then(oneshot::channel).unzip();
                    let batch = MessageBatch { encoded, messages, queued_at: now(), publisher };
                    state.bytes += batch.bytes();
                    state.batches.push_back(batch);
                    if state.batches.len() == 1 {
                        drop(task::spawn("publish", Arc::clone(self).send_all()));
                    }
                    return counts;
                }
                if !waits {
                    self.link.dropped.inc_by(messages as u64);
                    return None;
                }
            }
            changed.await;
        }
    }

    /// Ends when the outbox is empty, which the time-outs ensure.
    async fn send_all(self: Arc<Self>) {
        loop {
            let ((mut batches, frame), sent_at) = (self.next_frame(), now());
            let result = self.call(frame).await;
            if matches!(result, Err(transport::Error::Unreachable { .. })) {
                // The frame was not sent, so its messages may wait for the connection.
                self.mark_late();
                tokio::time::sleep(CONNECT_POLL).await;
                let at = now();
                batches = self
                    .state
                    .lock()
                    .batches
                    .partition_point(|batch| batch.queued_at + CONNECT_WAIT <= at);
            }
            if !self.finish(batches, result.ok(), sent_at) {
                return;
            }
        }
    }

    /// A frame of the oldest batches, and their number.
    fn next_frame(&self) -> (usize, Bytes) {
        let (state, mut bytes) = (self.state.lock(), 0);
        let fits = |batch: &&MessageBatch| {
            bytes += batch.bytes();
            bytes <= PUBLISH_FRAME_BYTES
        };
        let count = state.batches.iter().take_while(fits).count().max(1);
        let number = FrameNumber {
            run: self.link.run,
            sequence: self.link.sequence.fetch_add(1, Ordering::Relaxed),
        };
        (count, encode_frame(number, state.batches.iter().take(count).map(|batch| &batch.encoded)))
    }

    async fn call(&self, frame: Bytes) -> Result<Bytes, transport::Error> {
        let (group, deadline) = (GroupId::CONTROLLER, now() + ANSWER_WAIT);
        let mut call =
            pin!(self.link.transport.call(self.peer, group, FrameKind::Publish, frame, deadline));
        if let Ok(result) = tokio::time::timeout(LATE, &mut call).await {
            return result;
        }
        self.mark_late();
        call.await
    }

    /// Releases all waiting publishers. Their messages stay queued.
    fn mark_late(&self) {
        let mut state = self.state.lock();
        if !std::mem::replace(&mut state.is_late, true) {
            state.batches.iter_mut().for_each(|batch| batch.publisher = None);
            self.changed.notify_waiters();
        }
    }

    /// Removes the oldest batches, and answers their publishers. Returns whether others remain.
    fn finish(&self, batches: usize, mut answer: Option<Bytes>, sent_at: Instant) -> bool {
        let state = &mut *self.state.lock();
        for batch in state.batches.drain(..batches) {
            state.bytes -= batch.bytes();
            let counts =
                answer.as_mut().and_then(|answer| decode_counts(answer, batch.messages).ok());
            match (counts, batch.publisher) {
                // A publisher whose call was cancelled is gone.
                (Some(counts), Some(publisher)) => drop(publisher.send(counts)),
                (Some(_), None) => {}
                (None, _) => self.link.dropped.inc_by(batch.messages as u64),
            }
        }
        if state.batches.is_empty() || (answer.is_some() && now() < sent_at + LATE) {
            state.is_late = false;
        }
        self.changed.notify_waiters();
        !state.batches.is_empty()
    }
}
