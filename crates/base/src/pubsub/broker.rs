//! A node's part in pub/sub: it sends each of its messages to every node, and delivers those of all nodes.
//!
//! - A gap closes no connection that has subscribed only to notifications, invalidations or the events of Sentinel,
//!   because its own node makes those.
//! - A subscriber that connects while another node is cut off learns of a gap only when a later message follows it, or
//!   that node returns or is removed.
//! - A retried `Call` is recognised by its request id among the last 65,536 such messages.
//! - `PUBLISH` in a script counts the receivers before the commit, for at most 50 ms. For a node that answers later, it
//!   uses the previous count, or 0.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::redis::pubsub::{ChannelKind, ChannelMessage};
use raftcache_core::types::limits::CENSUS_BYTES_MAX;
use raftcache_core::types::validate::invalid;
use raftcache_core::types::{Error, GroupId, NodeId, Reason, Resource, ShardId};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::broadcast::{Broadcast, PendingCommit, Takeover};
use super::census::{Census, ChannelFilter, add_answer};
use super::heartbeats;
use super::inbox::Inbox;
use super::outbox::{ANSWER_WAIT, LATE, OutboxLink};
use super::peer_receivers::counts_of;
use super::subscription_table::{Subscriber, SubscriptionTable};
use crate::metrics::Metrics;
use crate::runtime::clock::{Instant, now};
use crate::runtime::watch;
use crate::transport::{FrameKind, PeerRefusal, SharedTransport};

/// Each running census may hold `CENSUS_BYTES_MAX` for every node (INV-8).
const CENSUSES_MAX: usize = 4;

pub struct Broker {
    broadcast: Arc<Broadcast>,
    subscriptions: Arc<SubscriptionTable>,
    censuses: Semaphore,
}

impl Broker {
    /// `seed` differs at each start of the node. `bytes_max` is `resp.pubsub_size_max`.
    pub fn new(
        node: NodeId,
        transport: &SharedTransport,
        routing: &watch::Receiver<Arc<RoutingTable>>,
        seed: u128,
        bytes_max: usize,
        metrics: &Metrics,
    ) -> Arc<Self> {
        let subscriptions = SubscriptionTable::new(bytes_max, metrics);
        let run = (seed >> 64) as u64 ^ seed as u64;
        let link = OutboxLink {
            node,
            transport: Arc::clone(transport),
            routing: routing.clone(),
            inbox: Inbox::new(node, run, Arc::clone(&subscriptions)),
            run,
            started_at: now(),
            sent: Default::default(),
            bytes_max: bytes_max / 8,
            dropped: metrics.pubsub.dropped.clone(),
            stop: CancellationToken::new(),
        };
        Arc::new(Broker {
            broadcast: Broadcast::new(link, metrics),
            subscriptions,
            censuses: Semaphore::new(CENSUSES_MAX),
        })
    }

    /// A subscriber without subscriptions. `closing` is cancelled if it falls too far behind, or may have missed a message.
    pub fn subscriber(&self, closing: CancellationToken) -> Subscriber {
        self.broadcast.link.inbox.mark_used();
        self.subscriptions.subscriber(closing)
    }

    /// Publishes messages in order. Returns the receivers of each, on the nodes that answer in time.
    pub async fn publish(&self, messages: &[ChannelMessage]) -> Vec<u64> {
        self.broadcast.publish(messages).await
    }

    /// Makes this node's later messages follow those of all commits in a shard that its peers began before `since`. If a
    /// peer does not tell in time which those are, all subscribers are closed.
    pub fn take_over(&self, shard: ShardId, since: Instant) -> Takeover {
        self.broadcast.take_over(shard, since)
    }

    /// Waits until this node's later messages follow those of all commits that its peers have begun, as in `take_over`.
    pub async fn follow_all_commits(&self) {
        let link = &self.broadcast.link;
        if link.is_numbered() {
            let shards = Vec::from_iter(link.routing.borrow().shards.keys().copied());
            self.broadcast.follow_earlier_commits(&link.peers(), &shards, now()).await;
        }
    }

    /// Call it before an entry or a batch whose scripts have published is proposed. Its messages will follow all that
    /// `leaders` have sent so far. `None` while the clients' nodes send such messages, which is below level 6.
    pub async fn begin_commit(
        &self,
        shards: Vec<ShardId>,
        leaders: &[NodeId],
    ) -> Option<PendingCommit> {
        if !self.broadcast.link.is_numbered() {
            return None;
        }
        self.broadcast.follow_earlier_commits(leaders, &[], now()).await;
        self.broadcast.wait_until_ready().await;
        Some(self.broadcast.begin_commit(shards))
    }

    /// Closes the subscribers of all nodes, because a write may have committed without its messages.
    pub fn report_loss(&self) {
        self.broadcast.report_loss(Vec::new());
    }

    /// Watches the peers for lost messages, until it is dropped.
    pub async fn watch_peers(&self) {
        heartbeats::run(&self.broadcast.link).await;
    }

    /// Tells the peers that this node has sent its last message, so that they keep their subscribers.
    pub async fn shutdown(&self) {
        self.broadcast.shutdown().await;
    }

    /// Delivers messages on this node only. `allows` decides by the index of a message and a `Subscriber::id`.
    pub async fn publish_here(
        &self,
        messages: &[ChannelMessage],
        allows: impl Fn(usize, u64) -> bool,
    ) {
        self.subscriptions.deliver_if(messages, |at, queue| allows(at, queue.id)).await;
    }

    pub fn watch_routing(&self) -> watch::Receiver<Arc<RoutingTable>> {
        self.broadcast.link.routing.clone()
    }

    /// The subscribers of each name that has any: on this node, and `with_peers` on all connected nodes.
    ///
    /// # Errors
    /// The names exceed `CENSUS_BYTES_MAX`, or a connected peer did not answer in time.
    pub async fn census(
        &self,
        census: &Census,
        with_peers: bool,
        deadline: Instant,
    ) -> Result<BTreeMap<Bytes, u64>, Error> {
        let checked = |encoded: Bytes| match encoded.len() > CENSUS_BYTES_MAX {
            true => Err(invalid(
                "channels",
                format!("their names have more than {CENSUS_BYTES_MAX} bytes; ask for fewer"),
            )),
            false => Ok(encoded),
        };
        let turn = tokio::time::timeout_at(deadline, self.censuses.acquire()).await;
        let _turn = turn.map_err(|_| Error::exhausted(Resource::PubSubCommands, CENSUSES_MAX))?;
        let (question, transport) = (checked(census.encode())?, &self.broadcast.link.transport);
        let mut peers: Vec<NodeId> = self.broadcast.link.peers();
        peers.retain(|peer| with_peers && transport.is_connected(*peer));
        let ask = |peer: &NodeId| {
            transport.call(
                *peer,
                GroupId::CONTROLLER,
                FrameKind::Census,
                question.clone(),
                deadline,
            )
        };
        let calls: Vec<_> = peers.iter().map(ask).collect();
        let mut answers = vec![census.answer(&self.subscriptions).await];
        for (answer, peer) in join_all(calls).await.into_iter().zip(peers) {
            match answer {
                Ok(answer) => answers.push(answer),
                Err(_) if !transport.is_connected(peer) => {}
                Err(_) => return Err(Reason::DeadlineBeforePropose.into()),
            }
        }
        let mut sums = BTreeMap::new();
        for answer in answers {
            add_answer(&mut sums, checked(answer)?)
                .map_err(|error| Reason::Internal { detail: error.to_string() })?;
        }
        Ok(sums)
    }

    /// The receivers of each channel that has any, on the connected nodes.
    pub async fn count_receivers(
        &self,
        kind: ChannelKind,
        channels: &[Bytes],
    ) -> BTreeMap<Bytes, u64> {
        let filter = ChannelFilter::Receiving(channels.iter().cloned().collect());
        let census = Census { kind, filter };
        let (question, outboxes) = (census.encode(), self.broadcast.outboxes());
        let (transport, mut asked) = (&self.broadcast.link.transport, Vec::new());
        for outbox in outboxes.iter() {
            if !outbox.is_local() && transport.is_connected(outbox.peer) {
                let (peer, question, deadline) =
                    (outbox.peer, question.clone(), now() + ANSWER_WAIT);
                let ask = move || {
                    transport.call(peer, GroupId::CONTROLLER, FrameKind::Census, question, deadline)
                };
                asked.push(outbox.receivers.count(kind, channels, ask));
            }
        }
        let local = tokio::time::timeout(LATE, census.answer(&self.subscriptions));
        let (remote, local) = futures_util::future::join(join_all(asked), local).await;
        let mut sums = local.map(counts_of).unwrap_or_default();
        for (channel, count) in remote.into_iter().flatten() {
            let sum = sums.entry(channel).or_default();
            *sum = sum.saturating_add(count);
        }
        sums
    }

    /// Serves a peer's `FrameKind::Broadcast`, `FrameKind::Publish` or `FrameKind::Census`.
    ///
    /// # Errors
    /// The frame is malformed, or outdated.
    pub fn handle(
        self: Arc<Self>,
        from: NodeId,
        kind: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        Box::pin(async move {
            match kind {
                FrameKind::Census => {
                    let census =
                        Census::decode(payload).map_err(|error| PeerRefusal(error.to_string()))?;
                    Ok(census.answer(&self.subscriptions).await)
                }
                FrameKind::Broadcast if payload.is_empty() => Ok(self.broadcast.report_to(from)),
                _ => self.broadcast.link.inbox.receive(from, kind, payload).await,
            }
        })
    }
}
