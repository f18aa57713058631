//! A follower that the majority does not need gets fewer frames, and takes over at once when it is needed.

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::types::Consistency;

use crate::testing::kit::*;

const OPERATIONS: u64 = 100;
/// Far below a heartbeat, and every time-out.
const AT_ONCE: Duration = Duration::from_millis(30);

#[tokio::test(start_paused = true)]
async fn reads_ask_a_majority_and_the_others_when_that_is_silent() {
    for silent in 0..2 {
        let cluster = Cluster::with(Options::default()).await;
        let (leader, group) = cluster.leader(&[]).await;
        cluster.network.set_delay(Duration::from_micros(100)..Duration::from_micros(200));
        put(&group, "k", "v").await.unwrap();
        for _ in 0..OPERATIONS {
            get(&group, "k", Consistency::Quorum).await.unwrap();
        }
        let others = cluster.others(leader);
        let asked: u64 = others
            .iter()
            .map(|to| cluster.wires[&leader].calls(*to, FrameKind::Confirm).calls)
            .sum();
        assert!((OPERATIONS..OPERATIONS * 3 / 2).contains(&asked), "{asked} frames");
        cluster.network.cut(others[silent], leader);
        let began = now();
        get(&group, "k", Consistency::Quorum).await.unwrap();
        assert!(began.elapsed() < AT_ONCE, "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_spare_follower_gets_entries_together_and_at_once_when_it_is_needed() {
    let cluster = Cluster::with(Options::default()).await;
    let (leader, group) = cluster.leader(&[]).await;
    let [near, far] = cluster.others(leader)[..] else { panic!("two followers") };
    cluster.network.set_delay(Duration::from_micros(100)..Duration::from_micros(200));
    cluster.network.set_slow(far, Duration::from_millis(2)..Duration::from_millis(3));
    for _ in 0..OPERATIONS {
        put(&group, "k", "v").await.unwrap();
    }
    let sent = |to| cluster.wires[&leader].calls(to, FrameKind::Append).calls;
    // Without the wait both get one for each entry.
    assert!(sent(far) * 6 < sent(near) * 5, "{} and {}", sent(far), sent(near));
    cluster.network.cut(near, leader);
    let began = now();
    put(&group, "k", "last").await.unwrap();
    assert!(began.elapsed() < AT_ONCE, "{:?}", began.elapsed());
    cluster.network.heal();
    cluster.wait_equal().await;
}

/// The leader reads both answers before openraft counts either.
#[tokio::test(start_paused = true)]
async fn one_of_two_equally_fast_followers_is_spare_and_no_write_waits_for_it() {
    let cluster = Cluster::with(Options::default()).await;
    let (leader, group) = cluster.leader(&[]).await;
    cluster.network.set_delay(Duration::from_micros(100)..Duration::from_micros(101));
    put(&group, "k", "v").await.unwrap();
    let sent_to = |to| cluster.wires[&leader].calls(to, FrameKind::Append).calls;
    let sent = || cluster.others(leader).into_iter().map(sent_to).sum::<u64>();
    let before = sent();
    for _ in 0..OPERATIONS {
        let began = now();
        put(&group, "k", "v").await.unwrap();
        assert!(began.elapsed() < Duration::from_millis(5), "{:?}", began.elapsed());
    }
    assert!(sent() - before < OPERATIONS * 14 / 10, "{} appends", sent() - before);
    cluster.wait_equal().await;
}

#[tokio::test(start_paused = true)]
async fn a_stalled_follower_delays_a_write_by_two_checks_at_any_moment_of_a_pause() {
    for writes in 4..16 {
        let cluster = Cluster::with(Options::default()).await;
        let (leader, group) = cluster.leader(&[]).await;
        let [near, far] = cluster.others(leader)[..] else { panic!("two followers") };
        cluster.network.set_delay(Duration::from_micros(100)..Duration::from_micros(200));
        cluster.network.set_slow(far, Duration::from_millis(1)..Duration::from_micros(1_500));
        for _ in 0..writes {
            put(&group, "k", "v").await.unwrap();
        }
        cluster.network.cut(near, leader);
        let began = now();
        put(&group, "k", "last").await.unwrap();
        // Two checks and a round trip.
        assert!(began.elapsed() <= Duration::from_millis(17), "{writes}: {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_hand_over_ends_the_pause_of_the_successor() {
    for writes in 4..16 {
        let cluster = Cluster::with(Options::default()).await;
        let (leader, group) = cluster.leader(&[]).await;
        let far = cluster.others(leader)[1];
        cluster.network.set_delay(Duration::from_micros(100)..Duration::from_micros(200));
        cluster.network.set_slow(far, Duration::from_millis(1)..Duration::from_micros(1_500));
        put(&group, "k", "v").await.unwrap();
        cluster.wait_equal().await;
        for _ in 0..writes {
            put(&group, "k", "v").await.unwrap();
        }
        let (old, new) = (group.replica(), cluster.groups[&far].replica());
        let last = old.progress().last_index;
        let after_a_check = async {
            tokio::time::sleep(Duration::from_millis(12)).await;
            new.progress().last_index
        };
        let hand_over = old.hand_over_to(Some(new.key().replica), soon());
        let (handed, held) = futures_util::future::join(hand_over, after_a_check).await;
        handed.unwrap();
        assert!(held >= last, "{writes}: {held} of {last}");
        assert_eq!(cluster.leader(&[leader]).await.0, far);
    }
}
