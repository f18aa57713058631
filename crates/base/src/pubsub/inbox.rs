//! Delivers the batches of all nodes once and in order, and closes the subscribers where it cannot.
//!
//! A batch follows the earlier ones of its sender, and its predecessors. So the order is causal: a message that was
//! published after a node had another arrives after that one, also here after a stall.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use raftcache_core::types::{NodeId, ShardId, wire};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::message_frame::{
    BatchContent, BatchId, BroadcastFrame, FrameBatch, Predecessor, SenderStatus, decode_broadcast,
    decode_publish, encode_counts,
};
use super::subscription_table::SubscriptionTable;
use crate::runtime::clock::{Instant, now};
use crate::runtime::task;
use crate::transport::{FrameKind, PeerRefusal};

/// How long a sender keeps a batch for a node that it cannot reach, and how long a sender may be silent.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);
/// How long a batch waits for a predecessor whose sender delivers nothing. It covers the back-off of its connection.
pub(super) const PREDECESSOR_WAIT: Duration = Duration::from_secs(4);
/// That wait is counted in these steps, so that a stall of this node uses up only one.
const WAIT_STEP: Duration = Duration::from_millis(100);

pub(super) struct Inbox {
    node: NodeId,
    run: u64,
    subscriptions: Arc<SubscriptionTable>,
    /// parking_lot: never held across an await. Locked before the subscriptions.
    senders: Mutex<BTreeMap<NodeId, SenderState>>,
    /// A sender's state has changed.
    changed: Notify,
    /// The last time at which peers may have given this node up, and gone on without its commits. parking_lot: locked last.
    overtaken_at: Mutex<Option<Instant>>,
    /// Cancelled at the node's first subscriber or message.
    used: CancellationToken,
    /// The heartbeats have not begun. They wait for `used`, and for a routing table.
    is_unwatched: AtomicBool,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Standing {
    #[default]
    Heard,
    /// Its last batch was delivered.
    Left,
    /// Nobody has waited for its batches since then. Those that it still has would be out of order.
    GivenUp(Instant),
}

struct Heartbeat {
    sent_at: Instant,
    status: SenderStatus,
}

impl Heartbeat {
    /// Whether the status counts the batches of all commits in these shards that began before `since`.
    fn covers(&self, shards: &[ShardId], since: Instant) -> bool {
        let SenderStatus { pending_shards, pending_ms, .. } = &self.status;
        let is_younger = |age: Duration| age.as_millis() > u128::from(*pending_ms);
        self.sent_at.checked_duration_since(since).is_some_and(|age| {
            is_younger(age) || !pending_shards.iter().any(|shard| shards.contains(shard))
        })
    }
}

#[derive(Default)]
struct SenderState {
    run: Option<u64>,
    /// The run before. Its frames may still be on their way.
    former_run: Option<u64>,
    standing: Standing,
    /// Every batch up to this one was delivered, or counted as a gap.
    delivered: u64,
    /// The newest batch that is known to exist, and since when.
    newest: Option<(u64, Instant)>,
    /// The newest batch of a run that only peers have heard, and since when it is known.
    reported: Option<(BatchId, Instant)>,
    /// The last one with an answer.
    heartbeat: Option<Heartbeat>,
    /// The time spent on heartbeats since the sender was last heard.
    silence: Duration,
    /// It is in the routing table, and gets heartbeats.
    is_watched: bool,
    is_waiting: bool,
    /// tokio: held while a frame is delivered. A broken connection makes the sender repeat that frame.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl SenderState {
    fn begin_run(&mut self, run: u64) {
        let (turn, is_watched) = (Arc::clone(&self.turn), self.is_watched);
        *self = SenderState {
            run: Some(run),
            former_run: self.run,
            newest: self.reported.filter(|(id, _)| id.run == run).map(|(id, at)| (id.number, at)),
            is_watched,
            turn,
            ..Default::default()
        };
    }

    /// Whether nothing up to this batch will be delivered any more.
    fn has_passed(&self, batch: BatchId) -> bool {
        match self.run == Some(batch.run) {
            true => self.delivered >= batch.number || self.standing != Standing::Heard,
            false => {
                self.former_run == Some(batch.run) || matches!(self.standing, Standing::GivenUp(_))
            }
        }
    }

    /// Whether the peer counts for a majority. One that was never heard is not given up, so its silence decides.
    fn is_member(&self) -> bool {
        let is_awaited = self.run.is_some() || self.silence < PATIENCE;
        self.is_watched && self.standing == Standing::Heard && is_awaited
    }

    fn on_batch_known(&mut self, number: u64) {
        if number > self.newest.map_or(0, |(number, _)| number) {
            self.newest = Some((number, now()));
        }
    }

    /// A peer knows of this batch.
    fn on_batch_reported(&mut self, id: BatchId) {
        let is_covered =
            |(last, _): (BatchId, Instant)| last.run == id.run && last.number >= id.number;
        if self.run == Some(id.run) {
            self.on_batch_known(id.number);
        } else if self.former_run != Some(id.run) && !self.reported.is_some_and(is_covered) {
            self.reported = Some((id, now()));
        }
    }

    /// The batches of this sender that later ones must follow, with the time since which each is known.
    fn newest_batches(&self) -> impl Iterator<Item = (BatchId, Instant)> {
        let heard = self.run.zip(self.newest).filter(|_| self.standing != Standing::Left);
        let reported = self.reported.filter(|(id, _)| !self.has_passed(*id));
        heard
            .map(|(run, (number, since))| (BatchId { run, number }, since))
            .into_iter()
            .chain(reported)
    }

    fn give_up(&mut self) {
        if self.standing == Standing::Heard {
            self.standing = Standing::GivenUp(now());
        }
    }
}

/// Takes one vote for each peer. This node agrees.
fn is_majority(votes: impl Iterator<Item = bool>) -> bool {
    votes.map(|agrees| if agrees { 1_i64 } else { -1 }).sum::<i64>() >= 0
}

/// `None` if that is before this machine's clock began.
fn ago(ms: u64) -> Option<Instant> {
    now().checked_sub(Duration::from_millis(ms))
}

impl Inbox {
    pub(super) fn new(node: NodeId, run: u64, subscriptions: Arc<SubscriptionTable>) -> Arc<Self> {
        let (senders, changed, overtaken_at, used, is_unwatched) = Default::default();
        Arc::new(Inbox {
            node,
            run,
            subscriptions,
            senders,
            changed,
            overtaken_at,
            used,
            is_unwatched,
        })
    }

    pub(super) fn mark_used(&self) {
        self.used.cancel();
    }

    pub(super) async fn wait_until_used(&self) {
        self.is_unwatched.store(true, Ordering::Relaxed);
        self.used.cancelled().await;
    }

    pub(super) fn is_unwatched(&self) -> bool {
        self.is_unwatched.load(Ordering::Relaxed)
    }

    /// From now on, these peers get heartbeats, and count for a majority.
    pub(super) fn watch(&self, peers: &[NodeId]) {
        self.mark_used();
        self.is_unwatched.store(false, Ordering::Relaxed);
        peers.iter().for_each(|peer| self.with_sender(*peer, |sender| sender.is_watched = true));
    }

    fn with_sender<T>(&self, node: NodeId, change: impl FnOnce(&mut SenderState) -> T) -> T {
        change(self.senders.lock().entry(node).or_default())
    }

    /// The predecessors of this node's next batch. Older batches have arrived everywhere, or were dropped.
    pub(super) fn predecessors(&self) -> Vec<Predecessor> {
        let (senders, at) = (self.senders.lock(), now());
        let peers = senders.iter().filter(|(node, _)| **node != self.node);
        let newest = peers.flat_map(|(node, sender)| {
            let recent = sender.newest_batches().filter(move |(_, since)| at < *since + PATIENCE);
            recent.map(move |(id, _)| (*node, id))
        });
        newest.collect()
    }

    pub(super) fn awaits_predecessor(&self, node: NodeId) -> bool {
        self.with_sender(node, |sender| sender.is_waiting)
    }

    /// Whether the predecessors now cover all commits in these shards that a peer began before `since`.
    pub(super) fn knows_commits(&self, peer: NodeId, shards: &[ShardId], since: Instant) -> bool {
        self.with_sender(peer, |sender| {
            matches!(sender.standing, Standing::GivenUp(_))
                || sender.heartbeat.as_ref().is_some_and(|last| last.covers(shards, since))
        })
    }

    /// The peers to ask if the publishers of any may have gone on without this node. A heartbeat from before `fresh`
    /// does not tell. Peers that are in doubt are asked only if the others are too few.
    pub(super) fn witnesses(&self, fresh: Instant) -> Option<Vec<NodeId>> {
        let senders = self.senders.lock();
        let is_doubted = |last: &Heartbeat| last.sent_at < fresh || last.status.is_skipped;
        let members = senders.iter().filter(|(_, sender)| sender.is_member());
        let members =
            members.map(|(node, sender)| (*node, sender.heartbeat.as_ref().is_none_or(is_doubted)));
        // A node that is away grants no lease, and may have returned unheard.
        let is_one_away = senders.values().any(|sender| sender.is_watched && !sender.is_member());
        members.clone().find(|(_, is_doubted)| is_one_away || *is_doubted)?;
        let asks_all = !is_majority(members.clone().map(|(_, is_doubted)| !is_doubted));
        let asked = members.filter(|(_, is_doubted)| asks_all || !is_doubted);
        Some(asked.map(|(node, _)| node).collect())
    }

    pub(super) fn has_majority_answered(&self, since: Instant) -> bool {
        let senders = self.senders.lock();
        let members = senders.values().filter(|sender| sender.is_member());
        is_majority(
            members
                .map(|sender| sender.heartbeat.as_ref().is_some_and(|last| last.sent_at >= since)),
        )
    }

    /// Whether these peers and this node are a majority of the nodes that have neither left nor been given up.
    pub(super) fn is_majority_with(&self, peers: &[NodeId]) -> bool {
        let senders = self.senders.lock();
        let members = senders.iter().filter(|(_, sender)| sender.is_member());
        is_majority(members.map(|(node, _)| peers.contains(node)))
    }

    /// This node publishes although it does not know which messages it lacks.
    pub(super) fn on_cut_off(&self) {
        self.close(self.node, Some(now()), "no majority answers");
    }

    pub(super) fn has_left(&self, peer: NodeId) -> bool {
        self.with_sender(peer, |sender| sender.standing == Standing::Left)
    }

    /// Whether a peer has left, or has been down since this node took part in pub/sub.
    pub(super) fn is_absent(&self, peer: NodeId) -> bool {
        self.with_sender(peer, |sender| sender.standing == Standing::Left || sender.run.is_none())
    }

    /// Whether later messages may have overtaken those of a commit that this node began at that time.
    pub(super) fn is_overtaken(&self, began: Instant) -> bool {
        *self.overtaken_at.lock() >= Some(began)
    }

    fn on_overtaken(&self, at: Option<Instant>) {
        let mut last = self.overtaken_at.lock();
        *last = at.max(*last);
    }

    /// Lets later messages pass those of a peer. The subscribers close first, so that none of them sees that.
    pub(super) fn give_up(&self, peer: NodeId) {
        self.close(peer, Some(now()), "a node's messages do not arrive");
        self.with_sender(peer, SenderState::give_up);
        self.changed.notify_waiters();
    }

    /// `known`: the newest batches of other nodes that the peer knows of.
    pub(super) fn on_heartbeat(
        &self,
        peer: NodeId,
        status: SenderStatus,
        known: &[Predecessor],
        sent_at: Instant,
    ) {
        if !self.on_status(peer, &status) {
            return;
        }
        let mut senders = self.senders.lock();
        for (node, id) in known {
            if let Some(sender) = senders.get_mut(node) {
                sender.on_batch_reported(*id);
            }
        }
        let sender = senders.entry(peer).or_default();
        if sender.heartbeat.as_ref().is_none_or(|last| last.sent_at <= sent_at) {
            sender.heartbeat = Some(Heartbeat { sent_at, status });
        }
    }

    /// A round of heartbeats to `peers` has ended, which counts for so long.
    pub(super) fn on_round(&self, peers: &[NodeId], took: Duration) {
        self.senders.lock().retain(|node, sender| {
            let is_silent = sender.silence >= PATIENCE && *node != self.node;
            let has_failed = sender.silence >= PREDECESSOR_WAIT;
            sender.silence += took;
            if !peers.contains(node) {
                sender.is_watched = false;
                let was_asked = sender.heartbeat.take().is_some();
                if was_asked && sender.standing != Standing::Left && has_failed {
                    self.close(*node, Some(now()), "a silent node was removed");
                }
                return !is_silent;
            }
            if is_silent && sender.standing == Standing::Heard && sender.run.is_some() {
                sender.give_up();
                self.close(*node, Some(now()), "a node is silent");
            }
            true
        });
        self.changed.notify_waiters();
    }

    /// Closes the subscribers of a gap that ends at `until`.
    fn close(&self, sender: NodeId, until: Option<Instant>, cause: &'static str) {
        let subscribers = until.map_or(0, |until| self.subscriptions.close_after_gap(until));
        if subscribers > 0 {
            tracing::info!(
                subscribers,
                %sender,
                cause,
                "closed subscribers that may have missed messages"
            );
        }
    }

    /// Finds the gaps that a status shows. Returns false if it is that of a former run.
    fn on_status(&self, from: NodeId, status: &SenderStatus) -> bool {
        let mut senders = self.senders.lock();
        let sender = senders.entry(from).or_default();
        if sender.former_run == Some(status.run) {
            return false;
        }
        if sender.run != Some(status.run) {
            if sender.run.is_some() && sender.standing != Standing::Left {
                self.close(from, ago(status.uptime_ms), "a node has restarted");
            }
            sender.begin_run(status.run);
        }
        if status.dropped > sender.delivered {
            self.close(from, ago(status.dropped_ms_ago), "a node has dropped messages");
            // One of them may have named this node as silent.
            self.on_overtaken(ago(status.dropped_ms_ago));
        }
        sender.delivered = sender.delivered.max(status.done);
        if let Standing::GivenUp(since) = sender.standing {
            if status.last > sender.delivered {
                self.close(from, Some(now()), "a node's messages are too late");
                sender.delivered = status.last;
            }
            if status.pending_shards.is_empty() || ago(status.pending_ms) > Some(since) {
                sender.standing = Standing::Heard;
            }
        }
        sender.on_batch_known(status.last);
        sender.silence = Duration::ZERO;
        self.changed.notify_waiters();
        true
    }

    /// Delivers a `FrameKind::Broadcast` or a `FrameKind::Publish`, and returns the counts of receivers.
    pub(super) async fn receive(
        self: &Arc<Self>,
        from: NodeId,
        kind: FrameKind,
        payload: Bytes,
    ) -> Result<Bytes, PeerRefusal> {
        let inbox = Arc::clone(self);
        let mut delivery = Box::pin(async move {
            let malformed = |error: wire::Error| PeerRefusal(error.to_string());
            let turn = inbox.with_sender(from, |sender| Arc::clone(&sender.turn));
            let _turn = turn.lock().await;
            let counts = if kind == FrameKind::Broadcast {
                inbox.deliver(from, decode_broadcast(payload).map_err(malformed)?).await
            } else {
                let (last, messages) = decode_publish(payload).map_err(malformed)?;
                match inbox.accept_unnumbered(from, last) {
                    true => Some(inbox.subscriptions.deliver(&messages, Some(now())).await),
                    false => None,
                }
            };
            let outdated = || PeerRefusal("later messages were delivered already".to_owned());
            counts.map(|counts| encode_counts(&counts)).ok_or_else(outdated)
        });
        if let Some(answer) = (&mut delivery).now_or_never() {
            return answer;
        }
        // The caller is dropped if the connection breaks. Half a batch must not stay delivered.
        let answer = task::spawn("deliver", delivery).await.ok().flatten();
        answer.unwrap_or_else(|| Err(PeerRefusal("the delivery has stopped".to_owned())))
    }

    /// A frame of a broken connection can arrive after those of the next connection.
    fn accept_unnumbered(&self, from: NodeId, last: BatchId) -> bool {
        self.with_sender(from, |sender| {
            if sender.run != Some(last.run) {
                sender.begin_run(last.run);
            } else if sender.delivered >= last.number {
                return false;
            }
            sender.delivered = last.number;
            true
        })
    }

    /// `None` if the frame is of a former run. A batch that was delivered before has no receivers.
    async fn deliver(&self, from: NodeId, frame: BroadcastFrame) -> Option<Vec<u64>> {
        let BroadcastFrame { status, first, batches } = frame;
        if !self.on_status(from, &status) {
            return None;
        }
        let (mut counts, arrived_at) = (Vec::new(), now());
        for (batch, number) in batches.into_iter().zip(first..) {
            let FrameBatch { age_ms, predecessors, content } = batch;
            let id = BatchId { run: status.run, number };
            for predecessor in predecessors {
                self.await_predecessor((from, id), predecessor, arrived_at).await;
                self.skip_if_given_up(predecessor);
            }
            let is_new = self.is_due(from, id);
            match &content {
                BatchContent::Messages(messages) if is_new => {
                    self.mark_used();
                    let published_at = arrived_at.checked_sub(Duration::from_millis(age_ms));
                    counts.extend(self.subscriptions.deliver(messages, published_at).await);
                }
                BatchContent::Messages(messages) => counts.resize(counts.len() + messages.len(), 0),
                BatchContent::Loss(silent) if is_new => {
                    for &node in silent {
                        match node == self.node {
                            true => self.on_overtaken(Some(now())),
                            false => self.give_up(node),
                        }
                    }
                    self.close(from, Some(now()), "the messages of a commit may be lost");
                }
                BatchContent::Loss(_) | BatchContent::Farewell => {}
            }
            self.with_sender(from, |sender| {
                if sender.run == Some(id.run) {
                    sender.delivered = sender.delivered.max(number);
                    if content == BatchContent::Farewell {
                        sender.standing = Standing::Left;
                    }
                }
            });
            self.changed.notify_waiters();
        }
        Some(counts)
    }

    /// Counts a predecessor as a gap if nobody waits for it. A node that is given up here may still reach others.
    fn skip_if_given_up(&self, (node, id): Predecessor) {
        self.with_sender(node, |sender| {
            let is_known_run = sender.run == Some(id.run);
            let is_missed = match is_known_run {
                true => sender.delivered < id.number,
                false => sender.former_run != Some(id.run),
            };
            if is_missed && matches!(sender.standing, Standing::GivenUp(_)) {
                self.close(node, Some(now()), "a node's messages do not arrive");
                if is_known_run {
                    sender.delivered = id.number;
                }
            }
        });
    }

    /// Whether a batch is still to be delivered. If its sender was given up while it waited, it is a gap.
    fn is_due(&self, from: NodeId, id: BatchId) -> bool {
        self.with_sender(from, |sender| {
            let is_unread = sender.run == Some(id.run) && sender.delivered < id.number;
            if is_unread && sender.has_passed(id) {
                self.close(from, Some(now()), "a node's messages are too late");
            }
            is_unread && !sender.has_passed(id)
        })
    }

    /// Whether a run that began before `known_at` has ended. A node that has started since may never have met it.
    fn has_ended(&self, node: NodeId, run: u64, known_at: Instant) -> bool {
        if node == self.node {
            return run != self.run;
        }
        self.with_sender(node, |sender| {
            let is_later = |last: &Heartbeat| last.sent_at >= known_at && last.status.run != run;
            let has_ended = sender.heartbeat.as_ref().is_some_and(is_later);
            if has_ended {
                sender.former_run = Some(run);
            }
            has_ended
        })
    }

    async fn await_predecessor(
        &self,
        (from, own): Predecessor,
        (node, id): Predecessor,
        arrived_at: Instant,
    ) {
        let has_passed = |node, id| self.with_sender(node, |sender| sender.has_passed(id));
        let (mut waited, mut step_end, mut reached) = (Duration::ZERO, None, 0);
        loop {
            let changed = self.changed.notified();
            if has_passed(node, id)
                || has_passed(from, own)
                || self.has_ended(node, id.run, arrived_at)
            {
                break;
            }
            let delivered = self.with_sender(node, |sender| sender.delivered);
            if std::mem::replace(&mut reached, delivered) != delivered {
                waited = Duration::ZERO;
            }
            if waited >= PREDECESSOR_WAIT {
                self.give_up(node);
                break;
            }
            self.mark_used();
            self.with_sender(from, |sender| sender.is_waiting = true);
            let until = *step_end.get_or_insert_with(|| now() + WAIT_STEP);
            if tokio::time::timeout_at(until, changed).await.is_err() {
                (waited, step_end) = (waited + WAIT_STEP, Some(now() + WAIT_STEP));
            }
        }
        if step_end.is_some() {
            self.with_sender(from, |sender| sender.is_waiting = false);
        }
    }
}
