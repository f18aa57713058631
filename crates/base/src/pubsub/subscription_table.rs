//! The subscriptions of one node, and the delivery of a message to them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::num::NonZeroUsize;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use raftcache_core::redis::pubsub::{ChannelKind, ChannelMessage};
use raftcache_core::redis::sentinel_events::is_event_channel;
use raftcache_core::text::glob;
use raftcache_core::types::limits::{PATTERNS_BYTES_MAX, PUBLISH_RETRY_IDS_MAX};
use raftcache_core::types::{Error, Resource};
use tokio_util::sync::CancellationToken;

use super::push_queue::{PushQueue, PushQueues};
use crate::byte_budget::ReservedBytes;
use crate::metrics::Metrics;
use crate::metrics::pubsub_metrics::PubSubMetrics;
use crate::runtime::clock::Instant;

/// The tree nodes of a channel with one subscriber.
const SUBSCRIPTION_BYTES: usize = 384;
/// Work after which the table's lock is released and the task yields, in steps of a glob match.
const TURN_STEPS: usize = 1 << 17;
/// The work of a look-up or a push, in the same unit.
const PUSH_STEPS: usize = 32;
/// Bytes that are copied in the time of one step.
const STEP_BYTES: usize = 8;

type Receivers = BTreeMap<u64, Arc<PushQueue>>;

#[derive(Debug)]
pub(super) struct SubscriptionTable {
    /// parking_lot: held for one turn, never across an await. Locked before any queue.
    state: Mutex<TableState>,
    pushes: Arc<PushQueues>,
    metrics: PubSubMetrics,
}

#[derive(Debug)]
struct TableState {
    /// By `ChannelKind`. Invariant: every name has a receiver.
    names: [BTreeMap<Bytes, Receivers>; 3],
    /// The length of all distinct patterns.
    pattern_bytes: usize,
    /// The receivers of recent messages, by retry id.
    delivered: LruCache<u128, u64>,
    /// The memory of all subscriptions.
    reserved: ReservedBytes,
}

/// A message whose patterns take more than one turn.
struct PartialDelivery {
    /// Its receivers so far.
    count: u64,
    next_pattern: Bytes,
}

impl SubscriptionTable {
    pub(super) fn new(push_bytes_max: usize, metrics: &Metrics) -> Arc<Self> {
        let delivered =
            LruCache::sparse(NonZeroUsize::new(PUBLISH_RETRY_IDS_MAX).expect("not zero"));
        let budget = metrics.budgets.named("subscriptions", push_bytes_max / 2);
        Arc::new(SubscriptionTable {
            state: Mutex::new(TableState {
                names: Default::default(),
                pattern_bytes: 0,
                delivered,
                reserved: budget.reservation(),
            }),
            pushes: PushQueues::new(push_bytes_max, metrics),
            metrics: metrics.pubsub.clone(),
        })
    }

    pub(super) fn subscriber(self: &Arc<Self>, closing: CancellationToken) -> Subscriber {
        self.metrics.subscribers.inc();
        Subscriber {
            table: Arc::clone(self),
            queue: self.pushes.queue(closing),
            names: Default::default(),
        }
    }

    /// Queues messages for the subscribers that are not younger, and returns how many each has.
    pub(super) async fn deliver(
        &self,
        messages: &[ChannelMessage],
        published_at: Option<Instant>,
    ) -> Vec<u64> {
        self.deliver_if(messages, |_, queue| Some(queue.opened_at) <= published_at).await
    }

    /// Closes the connections that may have missed a message which was published up to `until`. Returns their number.
    pub(super) fn close_after_gap(&self, until: Instant) -> usize {
        let (state, mut closed) = (self.state.lock(), 0);
        for (names, kind) in state.names.iter().zip(ChannelKind::ALL) {
            let exposed = names.iter().filter(|(name, _)| !has_local_source(kind, name));
            let queues = exposed.flat_map(|(_, receivers)| receivers.values());
            closed += queues.filter(|queue| queue.opened_at <= until && queue.disconnect()).count();
        }
        self.metrics.gap_closures.inc_by(closed as u64);
        closed
    }

    /// Delivers to some subscribers. `allows` decides by the index of a message and the queue of a subscriber.
    pub(super) async fn deliver_if(
        &self,
        messages: &[ChannelMessage],
        allows: impl Fn(usize, &PushQueue) -> bool,
    ) -> Vec<u64> {
        let (mut counts, mut begun) = (Vec::<u64>::with_capacity(messages.len()), None);
        loop {
            {
                let (mut state, mut steps) = (self.state.lock(), 0);
                while steps < TURN_STEPS {
                    let Some(message) = messages.get(counts.len()) else { return counts };
                    let allows = |queue: &PushQueue| allows(counts.len(), queue);
                    let count =
                        self.deliver_one(&mut state, message, &allows, &mut begun, &mut steps);
                    counts.extend(count);
                }
            }
            tokio::task::yield_now().await;
        }
    }

    /// Begins or continues a message. Returns its receivers, or `None` if the turn has ended among the patterns.
    fn deliver_one(
        &self,
        state: &mut TableState,
        message: &ChannelMessage,
        allows: &impl Fn(&PushQueue) -> bool,
        begun: &mut Option<PartialDelivery>,
        steps: &mut usize,
    ) -> Option<u64> {
        let ChannelMessage { is_sharded, channel, payload, retry_id } = message;
        *steps += PUSH_STEPS;
        if begun.is_none()
            && let Some(count) = retry_id.and_then(|id| state.delivered.get(&id))
        {
            return Some(*count);
        }
        let [plain, patterns, sharded] = &state.names;
        let (channels, name) = if *is_sharded { (sharded, "smessage") } else { (plain, "message") };
        let (mut count, from) = match begun.take() {
            Some(PartialDelivery { count, next_pattern }) => (count, Bound::Included(next_pattern)),
            None => {
                let fields: [&[u8]; 3] = [name.as_bytes(), channel, payload];
                let count =
                    channels.get(channel).map_or(0, |to| self.send(to, allows, &fields, steps));
                (count, Bound::Unbounded)
            }
        };
        let patterns = patterns.range::<Bytes, _>((from, Bound::<Bytes>::Unbounded));
        for (pattern, to) in patterns.take_while(|_| !is_sharded) {
            if *steps >= TURN_STEPS {
                *begun = Some(PartialDelivery { count, next_pattern: pattern.clone() });
                break;
            }
            if is_match(pattern, channel, steps) {
                count += self.send(to, allows, &[b"pmessage", pattern, channel, payload], steps);
            }
        }
        // Also after a part: a retry may arrive between two turns.
        if let Some(id) = retry_id {
            state.delivered.put(*id, count);
        }
        begun.is_none().then_some(count)
    }

    /// Queues one push for all receivers. Returns how many have taken it.
    fn send(
        &self,
        receivers: &Receivers,
        allows: &impl Fn(&PushQueue) -> bool,
        fields: &[&[u8]],
        steps: &mut usize,
    ) -> u64 {
        let body = self.pushes.share(push_body(fields));
        *steps += body.len() / STEP_BYTES + receivers.len() * PUSH_STEPS;
        let count =
            receivers.values().filter(|queue| allows(queue) && queue.push(&body)).count() as u64;
        self.metrics.delivered.inc_by(count);
        count
    }

    pub(super) fn subscribers_of(&self, kind: ChannelKind, name: &[u8]) -> u64 {
        self.state.lock().names[kind as usize].get(name).map_or(0, |to| to.len() as u64)
    }

    /// The receivers that a message on this channel would have. `steps` is the work of the current turn.
    pub(super) async fn receivers_of(
        &self,
        kind: ChannelKind,
        channel: &[u8],
        steps: &mut usize,
    ) -> u64 {
        let (mut count, mut from) = (self.subscribers_of(kind, channel), Bound::Unbounded);
        loop {
            *steps += PUSH_STEPS;
            if *steps >= TURN_STEPS {
                *steps = 0;
                tokio::task::yield_now().await;
            }
            let state = self.state.lock();
            let patterns = &state.names[ChannelKind::Pattern as usize];
            let rest = patterns.range::<Bytes, _>((from, Bound::<Bytes>::Unbounded));
            let paused = rest.take_while(|_| kind == ChannelKind::Plain).find(|(pattern, to)| {
                count += if is_match(pattern, channel, steps) { to.len() as u64 } else { 0 };
                *steps >= TURN_STEPS
            });
            let Some((pattern, _)) = paused else { return count };
            from = Bound::Excluded(pattern.clone());
        }
    }

    /// Visits the names after `after` that match, for one turn. Returns where to continue; `None` at the end.
    pub(super) fn scan(
        &self,
        kind: ChannelKind,
        pattern: &[u8],
        after: Option<Bytes>,
        mut visit: impl FnMut(&Bytes, u64),
    ) -> Option<Bytes> {
        let (state, mut steps) = (self.state.lock(), 0);
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        for (name, to) in state.names[kind as usize].range::<Bytes, _>(range) {
            if is_match(pattern, name, &mut steps) {
                visit(name, to.len() as u64);
            }
            steps += PUSH_STEPS;
            if steps >= TURN_STEPS {
                return Some(name.clone());
            }
        }
        None
    }
}

/// Whether the subscriber's own node makes the messages of a name: keyspace notifications, invalidations, and the events
/// of Sentinel. Their subscribers must hear of a peer's failure, or outlive it.
fn has_local_source(kind: ChannelKind, name: &[u8]) -> bool {
    let prefixes: [&[u8]; 4] = [b"__keyspace@", b"__keyevent@", b"__key*", b"__redis__:invalidate"];
    kind != ChannelKind::Sharded
        && (is_event_channel(name) || prefixes.iter().any(|prefix| name.starts_with(prefix)))
}

/// Adds the work of the match to `steps`. The matcher counts a class as one step, however long it is.
fn is_match(pattern: &[u8], name: &[u8], steps: &mut usize) -> bool {
    let (matches, took) = glob::matches(pattern, name);
    *steps += if pattern.contains(&b'[') { took * pattern.len() } else { took };
    matches
}

/// An array of bulk strings without its type byte, which depends on the receiver's protocol.
fn push_body(fields: &[&[u8]]) -> Vec<u8> {
    let mut body = Vec::with_capacity(fields.iter().map(|field| field.len() + 12).sum());
    write!(body, "{}\r\n", fields.len()).expect("a vector takes every write");
    for field in fields {
        write!(body, "${}\r\n", field.len()).expect("a vector takes every write");
        body.extend_from_slice(field);
        body.extend_from_slice(b"\r\n");
    }
    body
}

/// The subscriptions of one connection. They end when it is dropped.
#[derive(Debug)]
pub struct Subscriber {
    table: Arc<SubscriptionTable>,
    queue: Arc<PushQueue>,
    /// By `ChannelKind`.
    names: [BTreeSet<Bytes>; 3],
}

impl Subscriber {
    /// Unique on this node.
    pub fn id(&self) -> u64 {
        self.queue.id
    }

    pub fn queue(&self) -> &Arc<PushQueue> {
        &self.queue
    }

    pub fn names(&self, kind: ChannelKind) -> &BTreeSet<Bytes> {
        &self.names[kind as usize]
    }

    /// Subscribes to all names or to none. Returns for each whether its subscription is new.
    ///
    /// # Errors
    /// `ResourceExhausted` at the node's limit for subscriptions or patterns.
    pub fn subscribe(&mut self, kind: ChannelKind, wanted: &[Bytes]) -> Result<Vec<bool>, Error> {
        let (table, own, mut new) = (&self.table, &mut self.names[kind as usize], BTreeSet::new());
        let added = wanted.iter().map(|name| !own.contains(name) && new.insert(name)).collect();
        let bytes: usize = new.iter().map(|name| SUBSCRIPTION_BYTES + name.len()).sum();
        let state = &mut *table.state.lock();
        let budget = state.reserved.budget();
        if bytes > 0 && !budget.allows(budget.used() + bytes) {
            let what = Resource::Subscriptions;
            return Err(Error::exhausted(what, budget.limit()));
        }
        let names = &mut state.names[kind as usize];
        if kind == ChannelKind::Pattern {
            let more: usize =
                new.iter().filter(|name| !names.contains_key(**name)).map(|name| name.len()).sum();
            if state.pattern_bytes + more > PATTERNS_BYTES_MAX {
                return Err(Error::exhausted(Resource::Patterns, PATTERNS_BYTES_MAX));
            }
            state.pattern_bytes += more;
        }
        for name in new {
            // A copy, so that the name does not pin the connection's read buffer.
            let entry = names.entry(Bytes::copy_from_slice(name));
            own.insert(entry.key().clone());
            entry.or_default().insert(self.queue.id, Arc::clone(&self.queue));
        }
        table.metrics.channels[kind as usize].set(names.len() as i64);
        state.reserved.grow(bytes);
        Ok(added)
    }

    /// Messages that are queued stay queued.
    pub fn unsubscribe(&mut self, kind: ChannelKind, name: &[u8]) {
        if !self.names[kind as usize].remove(name) {
            return;
        }
        let state = &mut *self.table.state.lock();
        let names = &mut state.names[kind as usize];
        let receivers = names.get_mut(name).expect("the table has every subscription");
        receivers.remove(&self.queue.id);
        if receivers.is_empty() {
            names.remove(name);
            state.pattern_bytes -= if kind == ChannelKind::Pattern { name.len() } else { 0 };
        }
        self.table.metrics.channels[kind as usize].set(names.len() as i64);
        state.reserved.shrink(SUBSCRIPTION_BYTES + name.len());
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.queue.close();
        for kind in ChannelKind::ALL {
            while let Some(name) = self.names(kind).first().cloned() {
                self.unsubscribe(kind, &name);
            }
        }
        self.table.metrics.subscribers.dec();
    }
}
