//! A node's part in pub/sub: it sends each message of its clients to every node, and delivers those of its peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use prometheus::IntCounter;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::redis::pubsub::{ChannelKind, ChannelMessage};
use raftcache_core::types::limits::{CENSUS_BYTES_MAX, PUBLISH_FRAME_BYTES};
use raftcache_core::types::validate::invalid;
use raftcache_core::types::{Error, GroupId, NodeId, Reason, Resource};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::census::{Census, ChannelFilter, add_answer};
use super::message_frame::{FrameNumber, decode_frame, encode_counts, encode_messages};
use super::outbox::{ANSWER_WAIT, LATE, Outbox, OutboxLink};
use super::peer_receivers::counts_of;
use super::subscription_table::{Subscriber, SubscriptionTable};
use crate::metrics::Metrics;
use crate::runtime::clock::{Instant, now};
use crate::runtime::watch;
use crate::transport::{FrameKind, PeerRefusal, SharedTransport};

/// Each running census may hold `CENSUS_BYTES_MAX` for every node (INV-8).
const CENSUSES_MAX: usize = 4;

pub struct Broker {
    node: NodeId,
    routing: watch::Receiver<Arc<RoutingTable>>,
    link: Arc<OutboxLink>,
    subscriptions: Arc<SubscriptionTable>,
    /// In the order of the peers' ids. parking_lot: held for a comparison.
    outboxes: Mutex<Arc<[Arc<Outbox>]>>,
    /// The newest frame of each peer. parking_lot: held for a look-up.
    received: Mutex<BTreeMap<NodeId, FrameNumber>>,
    censuses: Semaphore,
    published: IntCounter,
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
        let link = OutboxLink {
            transport: Arc::clone(transport),
            run: (seed >> 64) as u64 ^ seed as u64,
            sequence: AtomicU64::new(0),
            bytes_max: bytes_max / 8,
            dropped: metrics.pubsub.dropped.clone(),
        };
        Arc::new(Broker {
            node,
            routing: routing.clone(),
            link: Arc::new(link),
            subscriptions: SubscriptionTable::new(bytes_max, metrics),
            outboxes: Mutex::default(),
            received: Mutex::default(),
            censuses: Semaphore::new(CENSUSES_MAX),
            published: metrics.pubsub.published.clone(),
        })
    }

    /// A subscriber without subscriptions. `closing` is cancelled if it falls too far behind.
    pub fn subscriber(&self, closing: CancellationToken) -> Subscriber {
        self.subscriptions.subscriber(closing)
    }

    /// Publishes messages in order. Returns the receivers of each, on the nodes that answer in time.
    pub async fn publish(&self, mut messages: &[ChannelMessage]) -> Vec<u64> {
        self.published.inc_by(messages.len() as u64);
        let mut counts = Vec::with_capacity(messages.len());
        while !messages.is_empty() {
            let mut bytes = 0;
            let too_many = messages.iter().position(|message| {
                bytes += message.bytes();
                bytes > PUBLISH_FRAME_BYTES
            });
            let (batch, rest) = messages.split_at(too_many.unwrap_or(messages.len()).max(1));
            counts.extend(self.publish_batch(batch).await);
            messages = rest;
        }
        counts
    }

    /// Delivers messages on this node only. `allows` decides by the index of a message and a `Subscriber::id`.
    pub async fn publish_here(
        &self,
        messages: &[ChannelMessage],
        allows: impl Fn(usize, u64) -> bool,
    ) {
        self.subscriptions.deliver_if(messages, || true, allows).await;
    }

    pub fn watch_routing(&self) -> watch::Receiver<Arc<RoutingTable>> {
        self.routing.clone()
    }

    async fn publish_batch(&self, messages: &[ChannelMessage]) -> Vec<u64> {
        let (outboxes, mut encoded, mut answers) = (self.outboxes(), None, Vec::new());
        for outbox in outboxes.iter() {
            let encoded = encoded.get_or_insert_with(|| encode_messages(messages)).clone();
            answers.extend(outbox.send(encoded, messages.len()).await);
        }
        let mut counts = self.subscriptions.deliver(messages, || true).await;
        for answer in answers {
            // A peer that is late or has failed adds no receivers.
            let remote = answer.await.unwrap_or_default();
            counts.iter_mut().zip(remote).for_each(|(sum, count)| *sum = sum.saturating_add(count));
        }
        counts
    }

    /// One outbox for each other node of the routing table.
    fn outboxes(&self) -> Arc<[Arc<Outbox>]> {
        let (mut outboxes, routing) = (self.outboxes.lock(), self.routing.borrow());
        let peers = || routing.nodes.keys().copied().filter(|node| *node != self.node);
        if !peers().eq(outboxes.iter().map(|outbox| outbox.peer)) {
            let outbox_of = |peer| {
                let known = outboxes.iter().find(|outbox| outbox.peer == peer).cloned();
                known.unwrap_or_else(|| Outbox::new(peer, Arc::clone(&self.link)))
            };
            *outboxes = peers().map(outbox_of).collect();
        }
        Arc::clone(&outboxes)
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
        let (question, transport) = (checked(census.encode())?, &self.link.transport);
        let mut peers: Vec<NodeId> = self.outboxes().iter().map(|outbox| outbox.peer).collect();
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
        let (question, outboxes) = (census.encode(), self.outboxes());
        let (transport, mut asked) = (&self.link.transport, Vec::new());
        for outbox in outboxes.iter() {
            if transport.is_connected(outbox.peer) {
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

    /// Serves a peer's `FrameKind::Publish` or `FrameKind::Census`.
    ///
    /// # Errors
    /// The frame is malformed, or not the peer's newest.
    pub fn handle(
        self: Arc<Self>,
        from: NodeId,
        kind: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        Box::pin(async move {
            if kind == FrameKind::Census {
                let census =
                    Census::decode(payload).map_err(|error| PeerRefusal(error.to_string()))?;
                return Ok(census.answer(&self.subscriptions).await);
            }
            let (number, messages) =
                decode_frame(payload).map_err(|error| PeerRefusal(error.to_string()))?;
            {
                // A frame of a broken connection can arrive after those of the next connection.
                let mut received = self.received.lock();
                if received
                    .get(&from)
                    .is_some_and(|last| last.run == number.run && last.sequence >= number.sequence)
                {
                    return Err(PeerRefusal("later messages were delivered already".to_owned()));
                }
                received.insert(from, number);
            }
            let is_newest = || self.received.lock().get(&from) == Some(&number);
            Ok(encode_counts(&self.subscriptions.deliver(&messages, is_newest).await))
        })
    }
}
