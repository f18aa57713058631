//! Two nodes with a shard each. The tag `{b}` belongs to shard 0, which is local to the watches, and `{a}` to shard 1.

use futures_util::FutureExt as _;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Expiry, Flush, FlushTarget, FollowedSource, Reason, RoutingEpoch, ShardId, ShardRole, SlotSet,
    Transaction, TransactionStep,
};
use raftcache_raft::testing::kit::set;

use super::*;
use crate::feed::FeedLimits;
use crate::metrics::ServiceMetrics;
use crate::tests::machine_fake::Pair;
use crate::{LocalGroup as _, Options};

fn pair(feed: FeedLimits) -> Pair {
    Pair::with_options(&Options { feed, ..Options::default() })
}

async fn put(pair: &Pair, key: &str, value: &str) {
    let shard = pair.nodes[0].table().owner(slot_of(key.as_bytes())).unwrap();
    let writes = vec![set(key, value, Expiry::Never)];
    pair.groups[usize::from(shard.0)].write(writes, soon()).await.unwrap();
}

/// Opens a watch from now, and waits until it has caught up with its tails.
async fn live(pair: &Pair, text: &str, detail: Detail) -> FeedWatch {
    let mut watch = open(&pair.nodes[0], prefix(text, detail), WatchStart::Now).await;
    assert_eq!(drain(&mut watch).await, [""; 0]);
    watch
}

#[tokio::test(start_paused = true)]
async fn each_watch_gets_its_keys_in_its_detail_with_or_without_buffers() {
    for buffers_size_max in [1, 1 << 20] {
        let pair = pair(FeedLimits { buffers_size_max, ..FeedLimits::default() });
        for (shard, tag) in ["{b}", "{a}"].into_iter().enumerate() {
            let (x, y) = (format!("{tag}x"), format!("{tag}y"));
            put(&pair, &x, "before").await;
            let mut keys = live(&pair, tag, Detail::Keys).await;
            let mut values = live(&pair, &x, Detail::Values).await;
            let mut copy = live(&pair, &y, Detail::Replication).await;
            put(&pair, &x, "1").await;
            put(&pair, &y, "2").await;
            let flush =
                Flush { slots: prefix(tag, Detail::Keys).slots(), target: FlushTarget::All };
            pair.groups[shard].write(vec![Command::Flush(flush).into()], soon()).await.unwrap();
            assert_eq!(drain(&mut keys).await.join(", "), format!("set {x}, set {y}, flush"));
            assert_eq!(drain(&mut values).await.join(", "), format!("set {x}=1, flush"));
            assert_eq!(drain(&mut copy).await.join(", "), format!("set {y}=2, flush"));
        }
        pair.nodes[0].shutdown().await;
        assert_eq!(pair.metrics[0].budgets.used_bytes("watches"), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_other_keys_reads_nothing_and_outlasts_the_ring() {
    let pair = pair(FeedLimits::default());
    pair.groups[0].state.lock().machine.set_feed_bytes_max(64 << 10);
    let mut idle = live(&pair, "{b}idle", Detail::Values).await;
    let mut stalled = live(&pair, "{b}busy", Detail::Values).await;
    let mut busy = live(&pair, "{b}busy", Detail::Keys).await;
    let reads = pair.metrics[0].of::<ServiceMetrics>().feed.catch_up_reads.get();
    for _ in 0..80 {
        put(&pair, "{b}busy", &"v".repeat(16 << 10)).await;
        assert_eq!(drain(&mut busy).await, ["set {b}busy"]);
    }
    put(&pair, "{b}idle", "1").await;
    assert_eq!(drain(&mut idle).await, ["set {b}idle=1"]);
    assert_eq!(pair.metrics[0].of::<ServiceMetrics>().feed.catch_up_reads.get(), reads);

    // etcd#17529: a starved watch is told, and then continues.
    assert_eq!(drain(&mut stalled).await, ["resync too_old"]);
    put(&pair, "{b}busy", "2").await;
    assert_eq!(drain(&mut stalled).await, ["set {b}busy=2"]);
}

#[tokio::test(start_paused = true)]
async fn a_tail_that_misses_records_makes_its_watches_resync() {
    let pair = pair(FeedLimits::default());
    pair.groups[0].state.lock().machine.set_feed_bytes_max(16 << 10);
    let mut watch = live(&pair, "{b}x", Detail::Keys).await;
    for key in std::iter::once("{b}x").chain(["{b}y"; 64]) {
        pair.groups[0].state.lock().apply(vec![set(key, &"v".repeat(4096), Expiry::Never)]);
    }
    assert_eq!(drain(&mut watch).await, ["resync too_old"]);
    put(&pair, "{b}x", "1").await;
    assert_eq!(drain(&mut watch).await, ["set {b}x"]);
}

#[tokio::test(start_paused = true)]
async fn updates_hold_whole_transactions_and_survive_cancelled_calls() {
    let pair = pair(FeedLimits::default());
    let mut watch = live(&pair, "{b}", Detail::Values).await;
    let step = |key| TransactionStep::Write(set(key, &"v".repeat(40 << 10), Expiry::Never).command);
    let steps = ["{b}1", "{b}2", "{b}3"].map(step).into();
    let write = Write::from(Command::Transaction(Transaction::new(Vec::new(), steps)));
    pair.groups[0].write(vec![write; 3], soon()).await.unwrap();
    let (mut sizes, deadline) = (Vec::new(), soon());
    while sizes.len() < 3 && now() < deadline {
        if let Some(Ok(WatchUpdate::Changes(events))) = watch.next().now_or_never() {
            sizes.push(events.len());
        }
        tokio::time::advance(Duration::from_millis(1)).await;
    }
    assert_eq!(sizes, [3, 3, 3]);
}

#[tokio::test(start_paused = true)]
async fn a_listing_joins_the_feed_and_follows_its_slot_to_another_shard() {
    let pair = pair(FeedLimits::default());
    put(&pair, "{b}", "0").await;
    let filter = prefix("{b}", Detail::Values);
    let listing = WatchOptions {
        list: true,
        progress_interval: Duration::from_millis(250),
        ..WatchOptions::new(filter.clone(), WatchStart::Now)
    };
    let mut watch = pair.nodes[0].watch(listing, now(), soon()).await.unwrap();
    assert!(!watch.is_synced());
    assert_eq!(drain(&mut watch).await, ["listed {b}=0"]);
    assert!(watch.is_synced());
    let cursor = watch.cursor();
    put(&pair, "{b}", "1").await;
    pair.give(0, &filter.slots());
    put(&pair, "{b}", "2").await;
    let expected = ["set {b}=1", "set {b}=2"];
    assert_eq!(drain(&mut watch).await, expected);
    watch.rewind(&cursor, &SlotSet::empty());
    assert_eq!(drain(&mut watch).await, expected);
    let mut resumed = open(&pair.nodes[1], filter, WatchStart::Cursor(cursor)).await;
    assert_eq!(drain(&mut resumed).await, expected);
}

async fn resume_listing(pair: &Pair, after: &FeedWatch) -> FeedWatch {
    let options = WatchOptions {
        list: true,
        progress_interval: Duration::from_secs(60),
        ..WatchOptions::new(prefix("", Detail::Keys), WatchStart::Cursor(after.cursor()))
    };
    pair.nodes[0].watch(options, now(), soon()).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_last_progress_at_a_stop_does_not_sync_a_resumed_listing() {
    let pair = pair(FeedLimits::default());
    let other = live(&pair, "", Detail::Keys).await;
    pair.groups[1].state.lock().apply(vec![set("{a}", "1", Expiry::Never)]);
    let mut watch = resume_listing(&pair, &other).await;
    pair.nodes[0].shutdown().await;
    assert!(matches!(watch.next().await, Ok(WatchUpdate::Progress { .. })));
    assert!(!watch.is_synced());
}

#[tokio::test(start_paused = true)]
async fn a_resumed_listing_is_synced_soon_after_the_writes_that_preceded_it() {
    for keys in [&[][..], &["{b}"], &["{a}"], &["{a}", "{b}"]] {
        let pair = pair(FeedLimits::default());
        // It keeps the tails running, so their confirmations are older than the writes.
        let other = live(&pair, "", Detail::Keys).await;
        for key in keys {
            put(&pair, key, "1").await;
        }
        let mut watch = resume_listing(&pair, &other).await;
        let (deadline, mut changes) = (now() + Duration::from_millis(500), 0);
        while !watch.is_synced() {
            let update = timeout_at(deadline, watch.next()).await.expect("synced").unwrap();
            if let WatchUpdate::Changes(events) = update {
                changes += events.len();
            }
        }
        assert_eq!(changes, keys.len(), "{keys:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_generation_and_a_cursor_from_the_future_are_reported() {
    let (pair, other) = (pair(FeedLimits::default()), pair(FeedLimits::default()));
    put(&pair, "{b}", "1").await;
    let mut watch = live(&pair, "{b}", Detail::Keys).await;
    let start = WatchStart::Cursor(watch.cursor());
    let mut ahead = open(&other.nodes[0], prefix("{b}", Detail::Keys), start).await;
    assert_eq!(drain(&mut ahead).await, ["resync data_lost"]);
    pair.change_table(|table| table.shards.get_mut(&ShardId(0)).unwrap().generation.0 += 1);
    assert_eq!(drain(&mut watch).await, ["resync data_lost"]);
}

#[tokio::test(start_paused = true)]
async fn watches_are_limited_and_end_at_a_stop() {
    let refusal = async |pair: &Pair| {
        let options = WatchOptions::new(Filter::default(), WatchStart::Now);
        pair.nodes[0].watch(options, now(), soon()).await.err().unwrap().reason
    };
    let pair = pair(FeedLimits { watchers_max: 1, ..FeedLimits::default() });
    drop(live(&pair, "{a}", Detail::Keys).await);
    let mut watch = live(&pair, "", Detail::Keys).await;
    // A change of rights does this, and needs no second place.
    watch.restart(WatchOptions::new(Filter::default(), WatchStart::Now), soon()).await.unwrap();
    assert!(drain(&mut watch).await.is_empty());
    assert!(matches!(refusal(&pair).await, Reason::ResourceExhausted { .. }));
    assert_eq!(
        (pair.refused("watchers"), pair.metrics[0].of::<ServiceMetrics>().feed.watchers.get()),
        (1, 1)
    );
    pair.nodes[0].shutdown().await;
    assert!(matches!(watch.next().await, Ok(WatchUpdate::Progress { .. })));
    assert_eq!(watch.next().await.unwrap_err().reason, Reason::Stopping);
}

#[tokio::test(start_paused = true)]
async fn a_refused_replication_holds_up_no_other_watch() {
    let pair = pair(FeedLimits::default());
    let mut keys = live(&pair, "{b}", Detail::Keys).await;
    let mut copy = live(&pair, "{b}", Detail::Replication).await;
    let source = Some(FollowedSource { cluster_id: 7, name: "source:1".to_owned() });
    let epoch = RoutingEpoch(9);
    let role = ShardRole { since: epoch, epoch, source, ..ShardRole::default() };
    pair.groups[0].write(vec![Command::SetRole(Box::new(role)).into()], soon()).await.unwrap();
    assert_eq!(drain(&mut keys).await, ["flush"]);
    assert!(timeout_at(soon(), drain(&mut copy)).await.is_err());
}
