//! Reads of a leader whose place another has taken without its knowledge.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task;
use raftcache_base::transport::FrameKind;
use raftcache_core::codec::log_record::encode_batch;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::{Batch, Command, Consistency, Level};

use crate::formats::frame_codec::decode_append;
use crate::safeguards::RaftSafeguards as _;
use crate::settings::{RaftSettings, lease};
use crate::testing::kit::*;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

const SEEDS: std::ops::Range<u64> = 0..8;

async fn seeded(seed: u64) -> Cluster {
    Cluster::with(Options { seed, ..Options::default() }).await
}

/// The leader is cut off, and another has written. Whether the old one reads what was there before.
async fn reads_when_cut_off(seed: u64, consistency: Consistency) -> bool {
    let cluster = seeded(seed).await;
    let (old, old_group) = cluster.leader(&[]).await;
    put(&old_group, "k", "old").await.unwrap();
    if consistency == Consistency::Lease {
        // A leader gets a lease only after it has asked for one.
        cluster.until("a lease", |_| old_group.replica().leased_term().is_some()).await;
    }
    cluster.isolate(old);
    let (_, new_group) = cluster.leader(&[old]).await;
    put(&new_group, "k", "new").await.unwrap();
    let confirmed = old_group.replica().confirm(now() + Duration::from_millis(50)).await;
    let read = get(&old_group, "k", consistency);
    let read = tokio::time::timeout(Duration::from_millis(50), read).await;
    confirmed.is_ok() || read.is_ok_and(|read| read.is_ok())
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_was_replaced_answers_no_read() {
    for seed in SEEDS {
        for consistency in [Consistency::Linearizable, Consistency::Quorum, Consistency::Lease] {
            let stale = reads_when_cut_off(seed, consistency).await;
            assert!(!stale, "{consistency:?} (seed {seed})");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_a_leader_reads_what_is_stale() {
    let _out = disable(Safeguard::ReadsConfirmed);
    for seed in SEEDS {
        assert!(reads_when_cut_off(seed, Consistency::Quorum).await, "seed {seed}");
    }
}

/// The leader hands over and hears of nothing that follows. Whether it has a lease when the next one has written.
async fn leased_after_hand_over(seed: u64) -> bool {
    let cluster = seeded(seed).await;
    let (old, old_group) = cluster.leader(&[]).await;
    put(&old_group, "k", "old").await.unwrap();
    cluster.wait_equal().await;
    cluster.until("a lease", |_| old_group.replica().leased_term().is_some()).await;
    for other in cluster.others(old) {
        cluster.network.cut(other, old);
    }
    let handing = old_group.clone();
    let deadline = now() + Duration::from_secs(5);
    let hand_over = async move { handing.replica().hand_over(deadline).await };
    let handed = task::spawn("hand over", hand_over);
    let (_, new_group) = cluster.leader(&[old]).await;
    put(&new_group, "k", "new").await.unwrap();
    let leased = old_group.replica().leased_term().is_some();
    handed.abort();
    leased
}

#[tokio::test(start_paused = true)]
async fn a_lease_ends_when_the_leadership_is_handed_over() {
    for seed in SEEDS {
        assert!(!leased_after_hand_over(seed).await, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_an_end_at_the_hand_over_a_lease_is_stale() {
    let _out = disable(Safeguard::LeaseEnds);
    let mut stale = 0;
    for seed in SEEDS {
        stale += u64::from(leased_after_hand_over(seed).await);
    }
    assert!(stale > 0, "if not, the safeguard is not needed");
}

/// When an entry is committed openraft queues an append that holds nothing. The answer to the entry before it must
/// not count for that append.
#[tokio::test(start_paused = true)]
async fn an_append_that_nobody_got_prolongs_no_lease() {
    for seed in SEEDS {
        // Below the floor, every append gets a promise of the same length.
        let cluster =
            Cluster::with(Options { seed, level: Level::FOUR, ..Options::default() }).await;
        let (old, group) = cluster.leader(&[]).await;
        cluster.wait_equal().await;
        let away = cluster.others(old)[0];
        cluster.network.partition(&[&[old, cluster.others(old)[1]], &[away]]);
        cluster.network.set_delay(ms(100)..ms(101));
        // From here on the other follower gets entries and nothing else.
        let arrived = Arc::new(Mutex::new(now()));
        let last = Arc::clone(&arrived);
        cluster.wires[&old].tap(move |_, kind, payload| {
            let holds_entries = |payload: &Bytes| {
                let request = decode_append(payload.slice(8..)).expect("an append").0;
                !request.entries.is_empty()
            };
            match kind {
                FrameKind::Append if !holds_entries(payload) => Tapped::Lose,
                FrameKind::Append => {
                    *last.lock() = now();
                    Tapped::Pass
                }
                _ => Tapped::Pass,
            }
        });
        tokio::time::sleep(ms(150)).await;
        let propose = |wait| {
            let group = group.clone();
            let batch = Batch { writes: vec![Command::Tick.into()], ..Batch::default() };
            async move {
                tokio::time::sleep(wait).await;
                group.replica().propose(encode_batch(&batch), soon()).await.map(|_| ())
            }
        };
        let (first, second) = tokio::join!(propose(ms(0)), propose(ms(50)));
        first.and(second).unwrap();
        let (lease, arrived) = (lease(cluster.options.settings.promise()), *arrived.lock());
        assert!(group.replica().leased_term().is_some(), "seed {seed}");
        tokio::time::sleep_until(arrived + lease).await;
        assert!(group.replica().quorum().age.is_some_and(|age| age >= lease), "seed {seed}");
        assert_eq!(group.replica().leased_term(), None, "seed {seed}");
    }
}

/// Two entries are on their way, and nothing that the leader sends after them arrives. The answer to the first commits
/// it, so openraft queues an empty append, for which the answer to the second must not count. Whether a read that began
/// in between is confirmed: the followers may have elected another leader since they answered.
async fn confirmed_by_earlier_answers(seed: u64) -> bool {
    let settings = RaftSettings { heartbeat: ms(50), ..RaftSettings::default() };
    let cluster = Cluster::with(Options { seed, settings, ..Options::default() }).await;
    let (old, group) = cluster.leader(&[]).await;
    put(&group, "k", "old").await.unwrap();
    cluster.wait_equal().await;
    tokio::time::sleep(ms(200)).await;
    cluster.network.set_delay(ms(200)..ms(201));
    let propose = async |wait| {
        let batch = Batch { writes: vec![Command::Tick.into()], ..Batch::default() };
        tokio::time::sleep(wait).await;
        group.replica().propose(encode_batch(&batch), soon()).await.map(|_| ())
    };
    let read = async {
        tokio::time::sleep(ms(40)).await;
        cluster.wires[&old].tap(|_, _, _| Tapped::Lose);
        group.replica().confirm(soon()).await
    };
    let (first, second, read) = tokio::join!(propose(ms(0)), propose(ms(30)), read);
    first.and(second).expect("both entries arrived");
    read.is_ok()
}

#[tokio::test(start_paused = true)]
async fn answers_to_what_was_sent_before_a_read_do_not_confirm_it() {
    for seed in SEEDS {
        assert!(!confirmed_by_earlier_answers(seed).await, "seed {seed}");
    }
}

/// Votes are confirmed later than two heartbeats, or not at the first attempt.
#[tokio::test(start_paused = true)]
async fn a_read_is_confirmed_by_a_later_round() {
    let cluster = seeded(0).await;
    let (node, group) = cluster.leader(&[]).await;
    put(&group, "k", "v").await.unwrap();
    let mut lost = 0;
    cluster.wires[&node].tap(move |_, kind, _| {
        lost += u32::from(kind == FrameKind::Confirm);
        if kind == FrameKind::Confirm && lost <= 4 { Tapped::Lose } else { Tapped::Pass }
    });
    assert_eq!(get(&group, "k", Consistency::Quorum).await.unwrap(), Some(Bytes::from("v")));
}
