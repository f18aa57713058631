//! Numbers the batches of this node, and queues each for every node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus::IntCounter;
use raftcache_core::redis::pubsub::ChannelMessage;
use raftcache_core::types::limits::PUBLISH_FRAME_BYTES;
use raftcache_core::types::{NodeId, ShardId};
use tokio_util::sync::CancellationToken;

use super::heartbeats;
use super::message_frame::{BatchContent, EncodedBatch, encode_report};
use super::outbox::{LATE, Outbox, OutboxLink};
use super::receipts::Receipts;
use crate::metrics::Metrics;
use crate::runtime::clock::{Instant, now};
use crate::runtime::task;

/// A takeover usually needs one round trip, or none.
const TAKEOVER_WAIT: Duration = Duration::from_millis(50);

pub(super) struct Broadcast {
    pub(super) link: Arc<OutboxLink>,
    /// This node's first, and then in the order of the peers' ids. parking_lot: held while a batch enters them all, and
    /// locked before anything else.
    outboxes: Mutex<Arc<[Arc<Outbox>]>>,
    published: IntCounter,
}

/// A commit with messages, whose outcome is not known yet. Dropping it closes the subscribers of all nodes.
pub struct PendingCommit {
    broadcast: Arc<Broadcast>,
    id: u64,
    began: Instant,
    is_known: bool,
}

impl PendingCommit {
    /// It has committed with these messages. They leave after all earlier ones of this node, or count as lost if they are too late.
    pub fn publish(mut self, messages: &[ChannelMessage]) -> Receipts {
        if self.broadcast.link.inbox.is_overtaken(self.began) {
            return Receipts::default();
        }
        self.is_known = true;
        // A node confirms batches in their order, so the receipts of the last stand for all.
        batches(messages).fold(Receipts::default(), |_, batch| self.broadcast.send(batch))
    }

    /// It has surely not committed.
    pub fn abort(mut self) {
        self.is_known = true;
    }
}

impl Drop for PendingCommit {
    fn drop(&mut self) {
        if !self.is_known {
            self.broadcast.report_loss(Vec::new());
        }
        // Last: a status without the commit must count its batches.
        self.broadcast.link.sent.lock().pending.remove(&self.id);
    }
}

/// A search for the messages that other nodes have of a shard's earlier commits. Later ones must follow them.
#[derive(Clone, Debug)]
pub struct Takeover {
    began: Instant,
    ended: CancellationToken,
}

impl Takeover {
    /// Waits only at the start. Those commits may need the shard, so its caller must go on serving it, and try again.
    pub async fn has_ended(&self) -> bool {
        tokio::time::timeout_at(self.began + TAKEOVER_WAIT, self.ended.cancelled()).await.is_ok()
    }
}

/// Splits messages into the batches that fit a frame.
fn batches(mut messages: &[ChannelMessage]) -> impl Iterator<Item = &[ChannelMessage]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let too_many = messages.iter().position(|message| {
            bytes += message.bytes();
            bytes > PUBLISH_FRAME_BYTES
        });
        messages.split_off(..too_many.unwrap_or(messages.len()).max(1))
    })
}

impl Broadcast {
    pub(super) fn new(link: OutboxLink, metrics: &Metrics) -> Arc<Self> {
        let published = metrics.pubsub.published.clone();
        Arc::new(Broadcast { link: Arc::new(link), outboxes: Mutex::default(), published })
    }

    pub(super) async fn publish(&self, mut messages: &[ChannelMessage]) -> Vec<u64> {
        let mut counts = Vec::with_capacity(messages.len());
        loop {
            let Some(batch) = batches(messages).next() else { return counts };
            messages = &messages[batch.len()..];
            self.wait_until_ready().await;
            counts.extend(self.send(batch).counts(batch.len()).await);
        }
    }

    /// Waits until the next batch has its predecessors, and room.
    pub(super) async fn wait_until_ready(&self) {
        heartbeats::catch_up(&self.link).await;
        let outboxes = self.outboxes();
        while let Some(full) = outboxes.iter().find(|outbox| outbox.holds_back()) {
            full.wait_for_room().await;
        }
    }

    pub(super) fn take_over(self: &Arc<Self>, shard: ShardId, since: Instant) -> Takeover {
        let (broadcast, ended) = (Arc::clone(self), CancellationToken::new());
        if self.link.is_numbered() {
            let guard = ended.clone().drop_guard();
            drop(task::spawn("pubsub takeover", async move {
                broadcast.follow_earlier_commits(&broadcast.link.peers(), &[shard], since).await;
                drop(guard);
            }));
        } else {
            ended.cancel();
        }
        Takeover { began: now(), ended }
    }

    pub(super) async fn follow_earlier_commits(
        &self,
        peers: &[NodeId],
        shards: &[ShardId],
        since: Instant,
    ) {
        let silent = heartbeats::follow_earlier_commits(&self.link, peers, shards, since).await;
        if !silent.is_empty() {
            self.report_loss(silent);
        }
    }

    pub(super) fn begin_commit(self: &Arc<Self>, shards: Vec<ShardId>) -> PendingCommit {
        let sent = &mut *self.link.sent.lock();
        let id = sent.pending.last_key_value().map_or(0, |(id, _)| id + 1);
        let began = now();
        sent.pending.insert(id, (began, shards));
        PendingCommit { broadcast: Arc::clone(self), id, began, is_known: false }
    }

    /// See `BatchContent::Loss`.
    pub(super) fn report_loss(&self, silent: Vec<NodeId>) {
        // A commit is also dropped together with its runtime.
        if self.link.is_numbered() && tokio::runtime::Handle::try_current().is_ok() {
            self.push(EncodedBatch::of(&BatchContent::Loss(silent)));
        }
    }

    pub(super) async fn shutdown(&self) {
        if self.link.is_numbered() {
            let receipts = self.push(EncodedBatch::of(&BatchContent::Farewell));
            if tokio::time::timeout(2 * LATE, receipts.wait()).await.is_err() {
                tracing::debug!("the node stops before all its messages are delivered");
            }
        }
        self.link.stop.cancel();
    }

    fn send(&self, messages: &[ChannelMessage]) -> Receipts {
        self.published.inc_by(messages.len() as u64);
        self.push(EncodedBatch::of_messages(messages))
    }

    fn push(&self, batch: EncodedBatch) -> Receipts {
        let mut outboxes = self.outboxes.lock();
        self.follow_routing(&mut outboxes);
        let batch = batch.after(&self.link.inbox.predecessors());
        let (number, at) = self.link.sent.lock().add();
        let push = |outbox: &Arc<Outbox>| outbox.push(number, at, batch.clone());
        let answers = outboxes.iter().filter_map(push).collect();
        Receipts::new(number, Arc::clone(&outboxes), answers)
    }

    /// One for this node, and one for each other node of the routing table.
    pub(super) fn outboxes(&self) -> Arc<[Arc<Outbox>]> {
        let mut outboxes = self.outboxes.lock();
        self.follow_routing(&mut outboxes);
        Arc::clone(&outboxes)
    }

    fn follow_routing(&self, outboxes: &mut Arc<[Arc<Outbox>]>) {
        let (own, routing) = (self.link.node, self.link.routing.borrow());
        let peers = || routing.nodes.keys().copied().filter(|node| *node != own);
        let nodes = || std::iter::once(own).chain(peers());
        if !nodes().eq(outboxes.iter().map(|outbox| outbox.peer)) {
            let outbox_of = |peer| {
                let known = outboxes.iter().find(|outbox| outbox.peer == peer).cloned();
                known.unwrap_or_else(|| Outbox::new(peer, Arc::clone(&self.link)))
            };
            *outboxes = nodes().map(outbox_of).collect();
        }
    }

    /// Answers a heartbeat. A node that the routing table lacks has got no batch.
    pub(super) fn report_to(&self, peer: NodeId) -> Bytes {
        let mut outboxes = self.outboxes.lock();
        self.follow_routing(&mut outboxes);
        let known = outboxes.iter().find(|outbox| outbox.peer == peer).cloned();
        let outbox = known.unwrap_or_else(|| Outbox::new(peer, Arc::clone(&self.link)));
        encode_report(&outbox.report(), &self.link.inbox.predecessors())
    }
}
