//! Two brokers under virtual time.

mod gaps;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use raftcache_core::cluster::table::{NodeInfo, RoutingTable};
use raftcache_core::redis::pubsub::{ChannelKind, ChannelMessage};
use raftcache_core::types::limits::{CHANNEL_BYTES_MAX, PATTERNS_BYTES_MAX};
use raftcache_core::types::{GroupId, Level, NodeId, ShardId, wire};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::inbox::PATIENCE;
use super::message_frame::{
    BatchContent, BatchId, BroadcastFrame, FrameBatch, SenderStatus, decode_broadcast,
    decode_publish,
};
use super::outbox::LATE;
use super::*;
use crate::metrics::Metrics;
use crate::runtime::clock::{Instant, now};
use crate::runtime::watch;
use crate::transport::{Error, FrameKind, SharedTransport, Transport};

const BYTES_MAX: usize = 16 << 20;

#[derive(Clone, Copy, PartialEq, Default)]
enum PeerCondition {
    #[default]
    Healthy,
    Down,
    Slow,
    LosesAnswers,
}

/// From node 1 to node 2.
#[derive(Default)]
struct DirectLink {
    receiver: Option<Arc<Broker>>,
    condition: Mutex<PeerCondition>,
    frames: AtomicUsize,
}

impl std::fmt::Debug for DirectLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DirectLink")
    }
}

impl Transport for DirectLink {
    fn call(
        &self,
        peer: NodeId,
        _: GroupId,
        kind: FrameKind,
        payload: Bytes,
        _: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        let (receiver, condition, detail) =
            (self.receiver.clone(), *self.condition.lock(), String::new());
        self.frames.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move {
            let Some(receiver) = receiver.filter(|_| condition != PeerCondition::Down) else {
                return Err(Error::Unreachable { peer, detail });
            };
            sleep(if condition == PeerCondition::Slow {
                3 * LATE
            } else {
                Duration::from_millis(1)
            })
            .await;
            let answer = receiver.handle(NodeId(1), kind, payload).await.unwrap();
            if condition == PeerCondition::LosesAnswers {
                Err(Error::NoAnswer { peer, detail })
            } else {
                Ok(answer)
            }
        })
    }

    fn is_connected(&self, _: NodeId) -> bool {
        self.receiver.is_some() && *self.condition.lock() != PeerCondition::Down
    }

    fn set_address(&self, _: NodeId, _: &str) {}

    fn call_address(
        &self,
        _: &str,
        _: FrameKind,
        _: Bytes,
        _: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        panic!("a broker knows its peers")
    }
}

struct TwoBrokers {
    near: Arc<Broker>,
    far: Arc<Broker>,
    link: Arc<DirectLink>,
    metrics: Arc<Metrics>,
    /// A subscriber of channel `c`, at `far`.
    subscriber: Subscriber,
}

fn brokers(condition: PeerCondition) -> TwoBrokers {
    brokers_at(Level::MAX, condition)
}

fn brokers_at(level: Level, condition: PeerCondition) -> TwoBrokers {
    let nodes = [1, 2].map(|id| (NodeId(id), NodeInfo::default())).into();
    let table = RoutingTable { nodes, level, ..RoutingTable::default() };
    let (_, table) = watch::channel(Arc::new(table));
    let broker = |id, link: SharedTransport, metrics: &Metrics| {
        Broker::new(NodeId(id), &link, &table, 7, BYTES_MAX, metrics)
    };
    let far = broker(2, Arc::<DirectLink>::default(), &Metrics::new());
    let link = DirectLink {
        receiver: Some(Arc::clone(&far)),
        condition: condition.into(),
        frames: 0.into(),
    };
    let (link, metrics, mut subscriber) =
        (Arc::new(link), Metrics::new(), far.subscriber(CancellationToken::new()));
    subscriber.subscribe(ChannelKind::Plain, &["c".into()]).unwrap();
    TwoBrokers { near: broker(1, link.clone(), &metrics), far, link, metrics, subscriber }
}

fn message(number: usize) -> ChannelMessage {
    ChannelMessage {
        is_sharded: false,
        channel: "c".into(),
        payload: number.to_string().into(),
        retry_id: None,
    }
}

fn received(subscriber: &Subscriber) -> Vec<usize> {
    let mut numbers = Vec::new();
    let mut put = |body: Bytes| {
        numbers.push(str::from_utf8(&body).unwrap().lines().next_back().unwrap().parse().unwrap())
    };
    while subscriber.queue().take(usize::MAX, 0, &mut put) > 0 {}
    numbers
}

#[tokio::test(start_paused = true)]
async fn publishers_share_frames_and_each_keeps_its_order() {
    let two = brokers(PeerCondition::Healthy);
    let singles: Vec<_> = (0..20).map(|number| [message(number)]).collect();
    assert_eq!(join_all(singles.iter().map(|one| two.near.publish(one))).await, [[1]; 20]);
    assert_eq!(two.link.frames.load(Ordering::Relaxed), 1);
    let many: Vec<_> = (20..10_000).map(message).collect();
    assert_eq!(two.near.publish(&many).await, vec![1; many.len()]);
    assert_eq!(received(&two.subscriber), Vec::from_iter(0..10_000));
}

#[tokio::test(start_paused = true)]
async fn a_slow_peer_delays_one_publish_and_still_gets_all() {
    let (two, began) = (brokers(PeerCondition::Slow), now());
    for number in 0..100 {
        assert_eq!(two.near.publish(&[message(number)]).await, [0]);
    }
    assert!(now() - began < 2 * LATE);
    *two.link.condition.lock() = PeerCondition::Healthy;
    sleep(3 * LATE).await;
    assert_eq!(two.near.publish(&[message(100)]).await, [1]);
    assert_eq!(received(&two.subscriber), Vec::from_iter(0..=100));
}

#[tokio::test(start_paused = true)]
async fn a_dead_peer_delays_nothing_and_gets_only_recent_messages_when_it_returns() {
    let (mut two, began) = (brokers(PeerCondition::Down), now());
    assert_eq!((two.near.publish(&[message(0)]).await, now()), (vec![0], began));
    sleep(2 * PATIENCE).await;
    let missed = std::mem::replace(&mut two.subscriber, two.far.subscriber(Default::default()));
    two.subscriber.subscribe(ChannelKind::Plain, &["c".into()]).unwrap();
    two.near.publish(&[message(1)]).await;
    sleep(PATIENCE / 2).await;
    *two.link.condition.lock() = PeerCondition::Healthy;
    sleep(PATIENCE).await;
    assert_eq!((received(&two.subscriber), two.metrics.pubsub.dropped.get()), (vec![1], 1));
    assert!(received(&missed).is_empty(), "it was closed instead");
}

/// INV-8.
#[tokio::test(start_paused = true)]
async fn a_full_outbox_drops_messages_only_for_a_peer_that_fails() {
    let large = [ChannelMessage { payload: vec![0; BYTES_MAX / 16].into(), ..message(0) }];
    for (condition, dropped) in [(PeerCondition::Healthy, 0), (PeerCondition::Down, 2)] {
        let two = brokers(condition);
        let counts = join_all((0..4).map(|_| two.near.publish(&large))).await;
        assert_eq!(counts, [[u64::from(dropped == 0)]; 4]);
        assert_eq!(two.metrics.pubsub.dropped.get(), dropped);
    }
}

#[tokio::test(start_paused = true)]
async fn a_frame_that_is_sent_again_repeats_no_message() {
    let two = brokers(PeerCondition::LosesAnswers);
    for number in 0..3 {
        two.near.publish(&[message(number)]).await;
        sleep(LATE).await;
    }
    *two.link.condition.lock() = PeerCondition::Healthy;
    sleep(LATE).await;
    assert!(two.link.frames.load(Ordering::Relaxed) > 3);
    assert_eq!((received(&two.subscriber), two.metrics.pubsub.dropped.get()), (vec![0, 1, 2], 0));
}

#[tokio::test(start_paused = true)]
async fn at_level_5_neither_a_lost_answer_nor_a_retry_nor_an_old_frame_repeats_a_message() {
    let two = brokers_at(Level::FIVE, PeerCondition::LosesAnswers);
    let messages = [message(0), ChannelMessage { retry_id: Some(9), ..message(1) }];
    assert_eq!(two.near.publish(&messages).await, [0, 0]);
    assert_eq!(two.far.publish(&messages[1..]).await, [1], "the retry, at another node");
    for (run, is_new) in [(7, false), (8, true)] {
        let frame = fuzzed_frames::publish(BatchId { run, number: 0 }, &[message(run as usize)]);
        assert_eq!(
            Arc::clone(&two.far).handle(NodeId(1), FrameKind::Publish, frame).await.is_ok(),
            is_new
        );
    }
    sleep(2 * PATIENCE).await;
    assert_eq!(received(&two.subscriber), [0, 1, 8]);
}

/// INV-8.
#[tokio::test(start_paused = true)]
async fn subscriptions_are_bounded_and_end_with_their_subscriber() {
    let two = brokers(PeerCondition::Healthy);
    for (kind, expected) in [
        (ChannelKind::Pattern, PATTERNS_BYTES_MAX / CHANNEL_BYTES_MAX),
        (ChannelKind::Sharded, 5957),
    ]
    .repeat(2)
    {
        let mut subscriber = two.far.subscriber(CancellationToken::new());
        let fits = |number: &u32| {
            subscriber.subscribe(kind, &[format!("{number:0CHANNEL_BYTES_MAX$}").into()]).is_ok()
        };
        assert_eq!((0..10_000).take_while(fits).count(), expected);
        let all = Census { kind, filter: ChannelFilter::Matching("*".into()) };
        let listed = two.near.census(&all, true, now() + LATE).await.ok().map(|names| names.len());
        assert_eq!(
            listed,
            (kind == ChannelKind::Pattern).then_some(expected),
            "the channels are too many to list"
        );
    }
}

#[test]
fn frames_have_these_bytes_and_short_ones_are_refused() {
    let number = BatchId { run: 1, number: 2 };
    let messages =
        vec![ChannelMessage { is_sharded: true, retry_id: Some(5 << 64 | 4), ..message(7) }];
    let frame = fuzzed_frames::publish(number, &messages);
    let golden = "0100000000000000 0200000000000000 03 04000000000000000500000000000000 0163 0137";
    assert_eq!(wire::hex(&frame), golden.replace(' ', ""));
    assert!((17..frame.len()).all(|len| decode_publish(frame.slice(..len)).is_err()));
    assert_eq!(decode_publish(frame).unwrap(), (number, messages));
    let status =
        SenderStatus { run: 1, last: 3, pending_shards: vec![ShardId(9)], ..Default::default() };
    let batches = vec![
        FrameBatch {
            age_ms: 6,
            predecessors: vec![(NodeId(4), number)],
            content: BatchContent::Messages(vec![message(7)]),
        },
        FrameBatch {
            age_ms: 0,
            predecessors: Vec::new(),
            content: BatchContent::Loss(vec![NodeId(4)]),
        },
    ];
    let numbered = BroadcastFrame { status, first: 2, batches };
    let frame = fuzzed_frames::broadcast(&numbered);
    let golden = "0100000000000000 00030000000000 0109 02 06 01 04010000000000000002 0005 0001630137 00 00 010104";
    assert_eq!(wire::hex(&frame), golden.replace(' ', ""));
    assert!(decode_broadcast(frame.slice(..frame.len() - 1)).is_err());
    assert_eq!(decode_broadcast(frame).unwrap(), numbered);
    let census =
        Census { kind: ChannelKind::Sharded, filter: ChannelFilter::Named(["c".into()].into()) };
    assert_eq!(wire::hex(&census.encode()), "02010163");
    assert_eq!(Census::decode(census.encode()).unwrap(), census);
}

/// INV-8.
#[tokio::test(start_paused = true)]
async fn one_message_to_many_patterns_yields_and_arrives_once_for_each() {
    let slow_to_match = ChannelMessage { channel: vec![b'c'; 1000].into(), ..message(0) };
    let slow_to_copy = ChannelMessage { payload: vec![b'0'; 1 << 17].into(), ..message(0) };
    for (costly, length) in [(slow_to_match, 100), (slow_to_copy, 1)] {
        let two = brokers(PeerCondition::Healthy);
        let pattern = |stars: usize| Bytes::from(["*".repeat(stars), "c".repeat(length)].concat());
        let patterns: Vec<Bytes> = (1..=16).map(pattern).collect();
        let mut subscriber = two.far.subscriber(CancellationToken::new());
        subscriber.subscribe(ChannelKind::Pattern, &patterns).unwrap();
        drop(two.subscriber);
        let messages = [ChannelMessage { retry_id: Some(9), ..costly }];
        let mut first = Box::pin(two.far.publish_here(&messages, |_, _| true));
        assert_eq!(futures_util::FutureExt::now_or_never(&mut first), None);
        assert!((1..16).contains(&subscriber.queue().waiting()));
        two.far.publish_here(&messages, |_, _| true).await;
        first.await;
        assert_eq!(
            (two.far.publish(&messages).await, subscriber.queue().waiting()),
            (vec![16], 16)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_peer_delays_one_count_of_receivers_and_counts_by_its_last_answer() {
    let (two, channels, began) = (brokers(PeerCondition::Slow), [Bytes::from("c")], now());
    let count = || two.near.count_receivers(ChannelKind::Plain, &channels);
    for _ in 0..3 {
        assert!(count().await.is_empty());
    }
    assert!(now() < began + 2 * peer_receivers::COUNT_WAIT);
    sleep(3 * LATE).await;
    assert_eq!(count().await[&channels[0]], 1);
}
