//! The batches on their way to one node.
//!
//! One frame is in flight, and batches that arrive meanwhile share the next. So they stay in order, and at most one
//! frame stands before Raft's on the connection. A batch is sent again until the node confirms it. One that is dropped
//! shows in the status, and the node closes its subscribers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus::IntCounter;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::limits::PUBLISH_FRAME_BYTES;
use raftcache_core::types::{GroupId, NodeId, ShardId};
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

use super::heartbeats::LEASE;
use super::inbox::{Inbox, PATIENCE};
use super::message_frame::{
    BatchId, EncodedBatch, SenderStatus, decode_counts, encode_broadcast, encode_publish,
};
use super::peer_receivers::PeerReceivers;
use crate::runtime::clock::{Instant, now};
use crate::runtime::{task, watch};
use crate::transport::{self, FrameKind, SharedTransport};

/// Publishers stop waiting for a peer whose answer takes longer.
pub(super) const LATE: Duration = Duration::from_millis(500);
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(25);
pub(super) const ANSWER_WAIT: Duration = Duration::from_secs(10);

/// What all outboxes of a node share.
pub(super) struct OutboxLink {
    pub(super) node: NodeId,
    pub(super) transport: SharedTransport,
    pub(super) routing: watch::Receiver<Arc<RoutingTable>>,
    pub(super) inbox: Arc<Inbox>,
    pub(super) run: u64,
    pub(super) started_at: Instant,
    /// parking_lot: held for a copy, and locked last.
    pub(super) sent: Mutex<SentBatches>,
    /// The limit of one outbox.
    pub(super) bytes_max: usize,
    pub(super) dropped: IntCounter,
    pub(super) stop: CancellationToken,
}

impl OutboxLink {
    pub(super) fn peers(&self) -> Vec<NodeId> {
        self.routing.borrow().nodes.keys().copied().filter(|node| *node != self.node).collect()
    }

    /// Whether all nodes know `FrameKind::Broadcast`.
    pub(super) fn is_numbered(&self) -> bool {
        self.routing.borrow().level.has_numbered_messages()
    }
}

/// The number of a batch, and when it was queued.
type Stamped = (u64, Instant);

#[derive(Default)]
pub(super) struct SentBatches {
    last: Option<Stamped>,
    /// The start and the shards of each `PendingCommit`, the oldest first.
    pub(super) pending: BTreeMap<u64, (Instant, Vec<ShardId>)>,
}

impl SentBatches {
    pub(super) fn add(&mut self) -> Stamped {
        let number = self.last.map_or(1, |(number, _)| number + 1);
        *self.last.insert((number, now()))
    }
}

pub(super) struct Outbox {
    pub(super) peer: NodeId,
    pub(super) link: Arc<OutboxLink>,
    /// parking_lot: never held across an await.
    state: Mutex<OutboxState>,
    /// The outbox has shrunk, or its peer is late.
    changed: Notify,
    pub(super) receivers: Arc<PeerReceivers>,
}

#[derive(Default)]
struct OutboxState {
    /// The unconfirmed batches. Invariant: their numbers follow `done` without a gap.
    batches: VecDeque<QueuedBatch>,
    bytes: usize,
    done: u64,
    /// The newest batch that left unconfirmed.
    dropped: Option<Stamped>,
    /// A task runs `send_all`. Invariant: set while there are batches.
    is_sending: bool,
    is_late: bool,
    /// While its lease lasts, the peer has every batch whose publisher has gone on.
    lease_end: Option<Instant>,
}

struct QueuedBatch {
    encoded: EncodedBatch,
    queued_at: Instant,
    publisher: Option<oneshot::Sender<Vec<u64>>>,
}

impl QueuedBatch {
    fn bytes(&self) -> usize {
        2 * size_of::<Self>() + self.encoded.bytes()
    }
}

/// A frame of the oldest batches.
struct OutgoingFrame {
    kind: FrameKind,
    payload: Bytes,
    first: u64,
    last: u64,
}

impl OutboxState {
    fn pop(&mut self) -> Option<QueuedBatch> {
        let batch = self.batches.pop_front()?;
        self.bytes -= batch.bytes();
        self.done += 1;
        Some(batch)
    }

    /// Drops the oldest batches, while `is_lost` says so of their numbers and times.
    fn drop_while(&mut self, dropped: &IntCounter, is_lost: impl Fn(Stamped) -> bool) {
        while self.batches.front().is_some_and(|next| is_lost((self.done + 1, next.queued_at)))
            && let Some(batch) = self.pop()
        {
            dropped.inc_by(batch.encoded.messages as u64);
            self.dropped = Some((self.done, batch.queued_at));
        }
    }
}

impl Outbox {
    /// The node has missed all batches so far.
    pub(super) fn new(peer: NodeId, link: Arc<OutboxLink>) -> Arc<Self> {
        let dropped = link.sent.lock().last;
        let done = dropped.map_or(0, |(number, _)| number);
        let state = Mutex::new(OutboxState { done, dropped, ..OutboxState::default() });
        Arc::new(Outbox { peer, link, state, changed: Notify::new(), receivers: Arc::default() })
    }

    pub(super) fn is_local(&self) -> bool {
        self.peer == self.link.node
    }

    fn is_connected(&self) -> bool {
        self.is_local() || self.link.transport.is_connected(self.peer)
    }

    /// Whether publishers must wait: the outbox is full, and its peer keeps up.
    pub(super) fn holds_back(&self) -> bool {
        let state = self.state.lock();
        state.bytes >= self.link.bytes_max && !state.is_late && self.is_connected()
    }

    pub(super) async fn wait_for_room(&self) {
        let changed = self.changed.notified();
        if self.holds_back() {
            changed.await;
        }
    }

    /// Queues the node's next batch. A full outbox first drops all others if its peer is late. Returns where the peer's
    /// counts arrive, if the publisher should wait for them.
    pub(super) fn push(
        self: &Arc<Self>,
        number: u64,
        queued_at: Instant,
        encoded: EncodedBatch,
    ) -> Option<oneshot::Receiver<Vec<u64>>> {
        let mut state = self.state.lock();
        assert_eq!(number, state.done + state.batches.len() as u64 + 1, "no batch is skipped");
        let waits = !state.is_late && self.is_connected();
        if !waits && state.bytes >= self.link.bytes_max {
            state.drop_while(&self.link.dropped, |_| true);
        }
        let (publisher, counts) = waits.then(oneshot::channel).unzip();
        let batch = QueuedBatch { encoded, queued_at, publisher };
        state.bytes += batch.bytes();
        state.batches.push_back(batch);
        let was_sending = std::mem::replace(&mut state.is_sending, true);
        drop(state);
        if !was_sending {
            let outbox = Arc::clone(self);
            drop(task::spawn("publish", async move {
                outbox.link.stop.run_until_cancelled(outbox.send_all()).await;
                outbox.mark_late_if_stopped();
            }));
        }
        counts
    }

    /// The status for a heartbeat of the peer. It renews the peer's lease, unless the peer is skipped.
    pub(super) fn report(&self) -> SenderStatus {
        let mut state = self.state.lock();
        let status = self.status_of(&state);
        if !status.is_skipped {
            state.lease_end = Some(now() + LEASE);
        }
        status
    }

    /// Whether a batch is confirmed or dropped.
    pub(super) fn is_done(&self, number: u64) -> bool {
        self.state.lock().done >= number
    }

    pub(super) fn has_lease(&self) -> bool {
        let lease_end = self.state.lock().lease_end;
        lease_end.is_some_and(|end| now() < end) && !self.link.inbox.has_left(self.peer)
    }

    fn status_of(&self, state: &OutboxState) -> SenderStatus {
        let (sent, age_ms) = (self.link.sent.lock(), |at: Instant| millis(at.elapsed()));
        let shards = BTreeSet::from_iter(sent.pending.values().flat_map(|(_, shards)| shards));
        SenderStatus {
            run: self.link.run,
            uptime_ms: age_ms(self.link.started_at),
            last: sent.last.map_or(0, |(number, _)| number),
            done: state.done,
            dropped: state.dropped.map_or(0, |(number, _)| number),
            dropped_ms_ago: state.dropped.map_or(0, |(_, at)| age_ms(at)),
            is_skipped: state.is_late || !self.is_connected(),
            pending_ms: sent.pending.values().next().map_or(0, |(at, _)| age_ms(*at)),
            pending_shards: shards.into_iter().copied().collect(),
        }
    }

    /// Ends when the outbox is empty, which the time-outs ensure.
    async fn send_all(&self) {
        loop {
            // Without a connection, the frame would be encoded in vain.
            if self.is_connected() {
                let (frame, sent_at) = (self.next_frame(), now());
                match self.call(&frame).await {
                    Ok(answer) => self.confirm(&frame, answer, sent_at),
                    Err(error) => {
                        // Without numbers, the peer would deliver the messages again.
                        if frame.kind == FrameKind::Publish
                            && !matches!(error, transport::Error::Unreachable { .. })
                        {
                            let was_sent = |(number, _): Stamped| number <= frame.last;
                            self.state.lock().drop_while(&self.link.dropped, was_sent);
                        }
                        self.back_off().await;
                    }
                }
            } else {
                self.back_off().await;
            }
            let mut state = self.state.lock();
            self.changed.notify_waiters();
            if state.batches.is_empty() {
                (state.is_sending, state.is_late) = (false, false);
                return;
            }
        }
    }

    async fn back_off(&self) {
        self.mark_late();
        tokio::time::sleep(RETRY_PAUSE).await;
        let at = now();
        let is_old = |(_, queued_at): Stamped| queued_at + PATIENCE <= at;
        self.state.lock().drop_while(&self.link.dropped, is_old);
    }

    fn next_frame(&self) -> OutgoingFrame {
        let is_numbered = self.is_local() || self.link.is_numbered();
        let (state, mut bytes) = (self.state.lock(), 0);
        let fits = |batch: &&QueuedBatch| {
            bytes += batch.bytes();
            bytes <= PUBLISH_FRAME_BYTES
        };
        let count = state.batches.iter().take_while(fits).count().max(1);
        let (first, last) = (state.done + 1, state.done + count as u64);
        let batches = state.batches.iter().take(count);
        let (kind, payload) = if is_numbered {
            let batches = batches.map(|batch| (millis(batch.queued_at.elapsed()), &batch.encoded));
            (FrameKind::Broadcast, encode_broadcast(&self.status_of(&state), first, batches))
        } else {
            let last = BatchId { run: self.link.run, number: last };
            (FrameKind::Publish, encode_publish(last, batches.map(|batch| &batch.encoded)))
        };
        OutgoingFrame { kind, payload, first, last }
    }

    async fn call(&self, frame: &OutgoingFrame) -> Result<Bytes, transport::Error> {
        let (peer, kind, payload) = (self.peer, frame.kind, frame.payload.clone());
        let mut call = pin!(async {
            if self.is_local() {
                let answer = self.link.inbox.receive(peer, kind, payload).await;
                answer.map_err(|refusal| transport::Error::Refused { peer, detail: refusal.0 })
            } else {
                let (group, deadline) = (GroupId::CONTROLLER, now() + ANSWER_WAIT);
                self.link.transport.call(peer, group, kind, payload, deadline).await
            }
        });
        loop {
            if let Ok(result) = tokio::time::timeout(LATE, &mut call).await {
                return result;
            }
            // Publishers wait for their own node's work, but not for a peer that holds it up.
            if !self.is_local() || self.link.inbox.awaits_predecessor(peer) {
                self.mark_late();
            }
        }
    }

    /// Releases all waiting publishers. Their messages stay queued.
    fn mark_late(&self) {
        let mut state = self.state.lock();
        if !std::mem::replace(&mut state.is_late, true) {
            state.batches.iter_mut().for_each(|batch| batch.publisher = None);
            self.changed.notify_waiters();
        }
    }

    fn mark_late_if_stopped(&self) {
        if self.link.stop.is_cancelled() {
            self.mark_late();
        }
    }

    /// Removes the batches of an answered frame, and answers their publishers.
    fn confirm(&self, frame: &OutgoingFrame, mut answer: Bytes, sent_at: Instant) {
        let state = &mut *self.state.lock();
        // Otherwise the outbox has overflowed meanwhile, and dropped them all.
        if state.done + 1 == frame.first {
            while state.done < frame.last
                && let Some(batch) = state.pop()
            {
                let counts = decode_counts(&mut answer, batch.encoded.messages);
                if let (Ok(counts), Some(publisher)) = (counts, batch.publisher) {
                    // A publisher whose call was cancelled is gone.
                    drop(publisher.send(counts));
                }
            }
        }
        state.is_late &= now() >= sent_at + LATE;
    }
}
