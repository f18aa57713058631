//! Counts the entries, frames and flushes of writes to the groups of one leader, in virtual time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::NodeId;
use tokio::time::{sleep, timeout};

use crate::beat::WAIT_MAX;
use crate::safeguards::RaftSafeguards as _;
use crate::shard_group::ShardGroup;
use crate::testing::kit::{Cluster, Options, Tapped, put};

const MS: Duration = Duration::from_millis(1);
/// Longer than the round trip, so rounds do not overlap.
const FLUSH: Duration = Duration::from_millis(4);
const LEADER: NodeId = NodeId(1);
const NEAR: NodeId = NodeId(2);
const COUNTED: &str = "a value that the wire counts";

struct Groups {
    cluster: Cluster,
    led: Vec<ShardGroup>,
    /// When each frame with a `COUNTED` value left for `NEAR`.
    sent: Arc<Mutex<Vec<Instant>>>,
}

#[derive(PartialEq, Eq, Debug)]
struct Counts {
    entries: u64,
    frames: usize,
    /// Frames that leave together share a message.
    messages: usize,
    /// At the leader and at `NEAR`.
    flushes: [u64; 2],
}

impl Groups {
    /// Four groups that have measured their rounds.
    async fn start() -> Self {
        let options =
            Options { wal: true, flush_delay: FLUSH, further_groups: 4, ..Options::default() };
        let cluster = Cluster::with(options).await;
        cluster.network.set_delay(MS..MS);
        let led = cluster.further[&LEADER].clone();
        cluster.until("one node leads", |_| led.iter().all(|it| it.replica().is_leader())).await;
        for _ in 0..20 {
            join_all(led.iter().map(|group| write(group, "v"))).await;
        }
        let sent = Arc::<Mutex<Vec<Instant>>>::default();
        let record = Arc::clone(&sent);
        cluster.wires[&LEADER].tap(move |to, _, frame| {
            if to == NEAR && frame.windows(COUNTED.len()).any(|part| part == COUNTED.as_bytes()) {
                record.lock().push(now());
            }
            Tapped::Pass
        });
        Groups { cluster, led, sent }
    }

    /// Counts `writes`, once nothing else is left to flush, and while every majority needs `NEAR`.
    async fn count(&self, writes: impl Future) -> Counts {
        self.cluster.network.cut(LEADER, NodeId(3));
        sleep(100 * MS).await;
        let entries = || self.led.iter().map(|it| it.replica().progress().last_index).sum::<u64>();
        let flushes = |node| self.cluster.nodes[&node].disk.flushes_of_entries();
        let before = (entries(), flushes(LEADER), flushes(NEAR));
        writes.await;
        let sent = self.sent.lock();
        Counts {
            entries: entries() - before.0,
            frames: sent.len(),
            messages: BTreeSet::from_iter(sent.iter()).len(),
            flushes: [flushes(LEADER) - before.1, flushes(NEAR) - before.2],
        }
    }
}

/// How long the write took.
async fn write(group: &ShardGroup, value: &str) -> Duration {
    let began = now();
    put(group, "k", value).await.unwrap();
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_lone_write_takes_one_entry_frame_and_flush_and_waits_for_no_beat() {
    let groups = Groups::start().await;
    let lone = async { assert_eq!(write(&groups.led[0], COUNTED).await, FLUSH + 2 * MS) };
    let expected = Counts { entries: 1, frames: 1, messages: 1, flushes: [1, 1] };
    assert_eq!(groups.count(lone).await, expected);
}

#[tokio::test(start_paused = true)]
async fn writes_that_arrive_during_a_beat_share_the_next_message_and_flush() {
    let groups = Groups::start().await;
    let writes = groups.led.iter().zip(0_u32..).map(async |(group, number)| {
        sleep(number * MS).await;
        join_all((0..10).map(|_| write(group, COUNTED))).await
    });
    let expected = Counts { entries: 4, frames: 4, messages: 2, flushes: [2, 2] };
    assert_eq!(groups.count(join_all(writes)).await, expected);
}

/// How long ten writes take, one after the other, while another group has an entry in flight and no quorum.
async fn writes_beside_a_lost_quorum() -> Vec<Duration> {
    let groups = Groups::start().await;
    for node in groups.cluster.others(LEADER) {
        groups.cluster.further[&node][0].replica().shutdown().await;
    }
    let beside = async {
        let mut times = Vec::new();
        sleep(MS).await;
        for _ in 0..10 {
            let written = timeout(1_000 * MS, write(&groups.led[1], "v")).await;
            times.push(written.unwrap_or(Duration::MAX));
        }
        times
    };
    let (stalled, times) = join(put(&groups.led[0], "k", "v"), beside).await;
    assert!(stalled.is_err());
    times
}

#[tokio::test(start_paused = true)]
async fn a_group_without_a_quorum_delays_the_others_once_and_briefly() {
    let times = writes_beside_a_lost_quorum().await;
    assert!(times[0] <= WAIT_MAX + 2 * FLUSH, "{times:?}");
    assert!(times[1..].iter().all(|time| *time < 3 * FLUSH), "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn without_an_end_of_the_wait_one_group_stops_the_others() {
    let _out = disable(Safeguard::BeatWaitEnds);
    let times = writes_beside_a_lost_quorum().await;
    assert!(times[0] > 10 * WAIT_MAX, "{times:?}");
}

/// How long a write takes that arrives just after one to a group with long rounds.
async fn write_beside_a_slow_group() -> Duration {
    let groups = Groups::start().await;
    groups.cluster.network.set_delay(20 * MS..20 * MS);
    for _ in 0..10 {
        write(&groups.led[0], "v").await;
    }
    groups.cluster.network.set_delay(MS..MS);
    sleep(100 * MS).await;
    let beside = async {
        sleep(MS).await;
        let index = || groups.led[1].replica().progress().last_index;
        let (before, began) = (index(), now());
        let proposed = async {
            while index() == before {
                sleep(MS).await;
            }
            began.elapsed()
        };
        join(write(&groups.led[1], "v"), proposed).await.1
    };
    join(write(&groups.led[0], "v"), beside).await.1
}

#[tokio::test(start_paused = true)]
async fn no_group_waits_for_one_with_much_longer_rounds() {
    let waited = write_beside_a_slow_group().await;
    assert!(waited <= MS, "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn without_leaving_the_beat_a_slow_group_delays_the_others() {
    let _out = disable(Safeguard::SlowGroupLeavesBeat);
    let waited = write_beside_a_slow_group().await;
    assert!(waited >= FLUSH, "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn a_follower_answers_an_append_before_it_applies_a_large_entry() {
    let groups = Groups::start().await;
    let follower = groups.cluster.further[&NEAR][0].replica().clone();
    let writes = async {
        write(&groups.led[0], &"v".repeat(4_000)).await;
        let large = groups.led[0].replica().applied_index();
        let during_the_flush = async {
            sleep(MS + FLUSH / 2).await;
            (follower.progress().last_index, follower.applied_index())
        };
        let (_, seen) = join(write(&groups.led[0], "v"), during_the_flush).await;
        assert_eq!(seen, (large + 1, large - 1));
        assert_eq!(follower.applied_index(), large);
    };
    assert_eq!(groups.count(writes).await.entries, 2);
}
