//! Hot keys: their detection by several nodes, and the strategies under the faults and moves of a seed.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::hot_key_config::{HotKeyConfig, Mitigation};
use raftcache_core::cluster::machine::Order;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::{Consistency, NodeId};
use raftcache_service::safeguards::ServiceSafeguards as _;
use tokio::time::{interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::book::Book;
use crate::client::Client;
use crate::cluster::Cluster;
use crate::disks::{get, put};
use crate::intent::Intent;
use crate::plan::{Bug, Plan};
use crate::run::{beside_faults, first_seeds, in_virtual_time, started, try_all};

pub async fn started_with(plan: Plan, mitigation_strategy: Mitigation) -> Arc<Cluster> {
    let cluster = started(plan).await.unwrap();
    let order = Order::SetHotKeys(HotKeyConfig {
        threshold_requests_per_second: 1,
        detection_window_seconds: 5,
        mitigation_strategy,
        limit_requests_per_second: 10,
        ..HotKeyConfig::default()
    });
    let deadline = now() + Duration::from_secs(30);
    cluster.life(1).unwrap().service.order(order, deadline).await.unwrap();
    cluster
}

/// Each node gets 10 reads a second, so only all three together reach the threshold.
#[test]
fn nodes_add_up_their_reports_and_name_the_missing_ones() {
    let run = async {
        let plan = Plan { shards: 1, drop_probability: 0.0, ..Plan::new(2, Bug::None) };
        let cluster = started(plan).await.unwrap();
        let service = |id| cluster.life(id).unwrap().service.clone();
        let order = Order::SetHotKeys(HotKeyConfig {
            threshold_requests_per_second: 25,
            detection_window_seconds: 5,
            ..HotKeyConfig::default()
        });
        service(1).order(order, now() + Duration::from_secs(30)).await.unwrap();
        let views_under_load = async || {
            let mut ticks = interval(Duration::from_millis(100));
            for _ in 0..80 {
                ticks.tick().await;
                for read in join_all([1, 2, 3].map(|id| get(&cluster, id, "hot"))).await {
                    read.unwrap();
                }
            }
            [1, 2, 3].map(|id| service(id).hot_view())
        };
        for view in views_under_load().await {
            let [(key, load)] = &view.hot[..] else { panic!("{view:?}") };
            assert!(key.name == b"hot" && load.requests.abs_diff(30) <= 3, "{view:?}");
            assert!(view.missing_nodes.is_empty(), "{view:?}");
        }
        cluster.network.set_filter(Box::new(|_, to, kind| to.0 != 3 || kind != FrameKind::HotKeys));
        let views = views_under_load().await;
        assert!(views.iter().all(|view| view.hot.is_empty()), "{views:?}");
        assert_eq!(views[0].missing_nodes, [NodeId(3)]);
    };
    let ((), panics) = in_virtual_time(2, Box::pin(run));
    assert!(panics.is_empty(), "{panics:?}");
}

/// Beside the seed's clients, five read one key at the same moment: in turn a plain key and one that expires.
async fn read_together(cluster: &Arc<Cluster>, book: &Arc<Book>, stop: &CancellationToken) {
    let client = |id| Client::new(id, Arc::clone(cluster), Arc::clone(book));
    let mut readers = Vec::from_iter((200..205).map(client));
    for key in ["key-0", "mortal-0"].into_iter().cycle().take_while(|_| !stop.is_cancelled()) {
        let at_work = book.rest.read().await;
        let read = || Intent::Get { consistency: Consistency::Linearizable };
        join_all(readers.iter_mut().map(|reader| reader.one(key, read()))).await;
        drop(at_work);
        sleep(Duration::from_millis(200)).await;
    }
}

async fn under_faults(seed: u64) -> Vec<String> {
    use Mitigation::{All, Coalesce, Replicate, ReplicateAndCoalesce};
    let strategy = [ReplicateAndCoalesce, All, Coalesce, Replicate][seed as usize % 4];
    let (cluster, book) = (started_with(Plan::new(seed, Bug::None), strategy).await, Book::new());
    let work = async |stop: &CancellationToken| read_together(&cluster, &book, stop).await;
    let (mut violations, ()) = beside_faults(&cluster, &book, work).await;
    let has_followers = cluster.plan.nodes > 1;
    for (label, is_due) in [
        ("coalesce", has_followers),
        ("replicate", has_followers && strategy.replicates()),
        ("limit", strategy.limits()),
    ] {
        if is_due && cluster.mitigations(label) == 0 {
            violations.push(format!("{label} was never used"));
        }
    }
    assert_eq!(cluster.digest_mismatches(), 0);
    violations
}

#[test]
fn every_strategy_keeps_the_invariants_under_faults() {
    try_all(&first_seeds("HOT_SEEDS", 4), |seed| {
        in_virtual_time(seed, Box::pin(under_faults(seed)))
    });
}

/// Counts the reads that miss a write which was acknowledged before they began. Messages overtake each other, so a write
/// can end while an earlier read's answer is on its way.
fn stale_reads(strategy: Mitigation) -> usize {
    let delay = Duration::from_micros(100)..Duration::from_millis(30);
    let plan =
        Plan { shards: 1, delay, reorder: true, drop_probability: 0.0, ..Plan::new(2, Bug::None) };
    let run = async {
        let (cluster, stop) = (started_with(plan, strategy).await, CancellationToken::new());
        let keep_reading = async |id| {
            while !stop.is_cancelled() {
                get(&cluster, id, "hot").await.unwrap();
                sleep(Duration::from_millis(1)).await;
            }
        };
        let write_and_read = async {
            let mut stale = 0;
            for round in 0..150_u64 {
                let value = round.to_string();
                put(&cluster, 1 + round % 3, "hot", &value).await.unwrap();
                for seen in join_all([1, 2, 3].map(|id| get(&cluster, id, "hot"))).await {
                    stale += usize::from(seen.unwrap().as_deref() != Some(value.as_bytes()));
                }
            }
            stop.cancel();
            stale
        };
        tokio::join!(write_and_read, join_all([1, 2, 3].map(&keep_reading))).0
    };
    let (stale, panics) = in_virtual_time(2, Box::pin(run));
    assert!(panics.is_empty(), "{panics:?}");
    stale
}

#[test]
fn without_closed_rounds_a_read_is_stale() {
    assert_eq!(stale_reads(Mitigation::Coalesce), 0);
    let _out = disable(Safeguard::RoundCloses);
    assert!(stale_reads(Mitigation::Coalesce) > 0);
}

#[test]
fn without_the_leaders_version_a_copy_is_stale() {
    assert_eq!(stale_reads(Mitigation::Replicate), 0);
    let _out = disable(Safeguard::CopyVersion);
    assert!(stale_reads(Mitigation::Replicate) > 0);
}
