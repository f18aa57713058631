//! Times to live, locks and times of day through a group of three whose clocks are wrong
//! (docs/adr/0005-log-time.md), under virtual time.

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::{Clock as _, Instant, now};
use raftcache_core::types::{
    Answer, Command, Consistency, Expiry, Inspect, Lock, Meta, NodeId, Query, Refusal, Reply, Write,
};
use raftcache_raft::settings::RaftSettings;
use raftcache_raft::shard_group::ShardGroup;
use raftcache_raft::testing::kit::{Cluster, Options, Tapped, WALL_MS, get, put, set, soon};

const HOUR_MS: i64 = 3_600_000;
const HALF_AN_HOUR_MS: u64 = 1_800_000;
const LOCK_MS: u64 = 600_000;
/// How late something may expire, besides 0.2 % of its time; under a leader whose clock has a wrong rate, also how
/// early.
const WITHIN_MS: u64 = 500;

async fn durable() -> Cluster {
    Cluster::with(Options { wal: true, ..Options::default() }).await
}

async fn seconds(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

async fn write(group: &ShardGroup, command: Command) -> Reply {
    let writes = vec![Write { request_id: None, command }];
    group.write(writes, soon()).await.expect("a majority is there").remove(0)
}

async fn put_for(group: &ShardGroup, key: &str, expiry: Expiry) -> Reply {
    group.write(vec![set(key, "v", expiry)], soon()).await.expect("a majority is there").remove(0)
}

/// Asks for a lock as this owner; true if it has it.
async fn lock(group: &ShardGroup, key: &'static str, owner: &'static str) -> bool {
    let (key, owner) = (Bytes::from_static(key.as_bytes()), Bytes::from_static(owner.as_bytes()));
    let ask = Lock { key, owner, ttl_ms: LOCK_MS, locks_max: 64 };
    match write(group, Command::Lock(ask)).await {
        Reply::Locked { .. } => true,
        Reply::LockHeld { .. } => false,
        other => panic!("{other:?}"),
    }
}

async fn meta(group: &ShardGroup, key: &str) -> Option<Meta> {
    let query = Query::Inspect(Inspect { key: Bytes::copy_from_slice(key.as_bytes()) });
    let (answers, _) =
        group.read(vec![query], Consistency::Linearizable, soon()).await.expect("it leads");
    match answers[..] {
        [Answer::Meta(meta)] => meta,
        ref other => panic!("{other:?}"),
    }
}

async fn ttl_ms(group: &ShardGroup, key: &str) -> Option<u64> {
    meta(group, key).await?.ttl_ms
}

/// Makes `node` lead.
async fn lead(cluster: &Cluster, node: NodeId) -> ShardGroup {
    let target = cluster.groups[&node].replica().key().replica;
    let until = now() + Duration::from_secs(60);
    loop {
        let (leader, group) = cluster.leader(&[]).await;
        if leader == node {
            return group;
        }
        assert!(now() < until, "{node} does not take over");
        // Refused while it keeps still after its start.
        drop(group.replica().hand_over_to(Some(target), soon()).await);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// A leader comes back with its wall an hour fast, and leads again: keys of half an hour live on, and no lock
/// goes to a second owner.
#[tokio::test(start_paused = true)]
async fn a_leader_that_restarts_an_hour_fast_ends_nothing() {
    let mut cluster = durable().await;
    let (old, leader) = cluster.leader(&[]).await;
    seconds(1).await;
    put_for(&leader, "k", Expiry::AfterMs(HALF_AN_HOUR_MS)).await;
    for name in ["a", "b", "c", "d"] {
        assert!(lock(&leader, name, "first").await);
    }
    cluster.crash(old).await;
    cluster.clocks[&old].jump(HOUR_MS);
    cluster.start_node(old, true).await.expect("its log is there");
    let leader = lead(&cluster, old).await;
    let left_ms = ttl_ms(&leader, "k").await.expect("it lives");
    assert!(left_ms > HALF_AN_HOUR_MS - 60_000, "{left_ms} ms are left");
    for name in ["a", "b", "c", "d"] {
        assert!(!lock(&leader, name, "second").await, "{name} was given away");
    }
    // A time of day is that of the majority.
    let soon_ms = cluster.clocks[&cluster.others(old)[0]].wall_ms() + 60_000;
    put_for(&leader, "at", Expiry::AtMs(soon_ms)).await;
    let left_ms = ttl_ms(&leader, "at").await.expect("it lives");
    assert!(left_ms.abs_diff(60_000) <= WITHIN_MS, "{left_ms} ms are left of a minute");
    // When it leaves again, new keys live as long as they should.
    cluster.crash(old).await;
    let (_, next) = cluster.leader(&[old]).await;
    put_for(&next, "short", Expiry::AfterMs(4_000)).await;
    tokio::time::sleep(Duration::from_millis(4_000 - 20)).await;
    assert!(get(&next, "short", Consistency::Linearizable).await.unwrap().is_some());
    tokio::time::sleep(Duration::from_millis(WITHIN_MS)).await;
    assert_eq!(get(&next, "short", Consistency::Linearizable).await.unwrap(), None);
}

/// The leader's clocks run at half the rate, or twice it.
#[tokio::test(start_paused = true)]
async fn a_minute_is_a_minute_whatever_the_leaders_clock_counts() {
    for rate_ppm in [500_000, 2_000_000] {
        let cluster = Cluster::start(RaftSettings::default(), 1 << 20).await;
        let (node, leader) = cluster.leader(&[]).await;
        seconds(1).await;
        cluster.clocks[&node].set_rate(rate_ppm);
        seconds(5).await;
        put_for(&leader, "k", Expiry::AfterMs(60_000)).await;
        tokio::time::sleep(Duration::from_millis(60_000 - 120 - WITHIN_MS)).await;
        let read = || async { get(&leader, "k", Consistency::Linearizable).await.unwrap() };
        assert!(read().await.is_some(), "{rate_ppm}: it ended early");
        tokio::time::sleep(Duration::from_millis(240 + 2 * WITHIN_MS)).await;
        assert!(read().await.is_none(), "{rate_ppm}: it lives on");
    }
}

/// The leader's wall leaps by an hour either way, and then everybody's does.
#[tokio::test(start_paused = true)]
async fn a_wall_that_leaps_moves_no_end() {
    let cluster = Cluster::start(RaftSettings::default(), 1 << 20).await;
    let (node, leader) = cluster.leader(&[]).await;
    seconds(1).await;
    put_for(&leader, "k", Expiry::AfterMs(HALF_AN_HOUR_MS)).await;
    assert!(lock(&leader, "l", "first").await);
    for leaping in [vec![node], cluster.nodes.keys().copied().collect()] {
        for leap_ms in [HOUR_MS, -HOUR_MS] {
            for node in &leaping {
                cluster.clocks[node].jump(leap_ms);
            }
            seconds(10).await;
            assert!(!lock(&leader, "l", "second").await, "given away after a leap of {leap_ms} ms");
            let left_ms = ttl_ms(&leader, "k").await.expect("it lives");
            assert!(left_ms > HALF_AN_HOUR_MS - 60_000, "{left_ms} ms are left");
            let wall_ms = cluster.clocks[&cluster.others(node)[0]].wall_ms();
            let ends_ms = meta(&leader, "k").await.unwrap().deadline.wall_ms().expect("known");
            let wall_offset_ms = ends_ms.abs_diff(wall_ms + left_ms);
            assert!(
                wall_offset_ms <= 2 * WITHIN_MS,
                "{wall_offset_ms} ms off after a leap of {leap_ms} ms"
            );
        }
    }
}

/// Nobody has set the clocks: times of day are refused, times to live work, and both do once they are set.
#[tokio::test(start_paused = true)]
async fn clocks_that_nobody_has_set_count_times_to_live() {
    let cluster = Cluster::start(RaftSettings::default(), 1 << 20).await;
    let since_1970 = i64::try_from(WALL_MS).unwrap();
    cluster.clocks.values().for_each(|clock| clock.jump(-since_1970));
    let (_, leader) = cluster.leader(&[]).await;
    // Whatever was agreed on before is logged anew, or not at all.
    seconds(5).await;
    put_for(&leader, "k", Expiry::AfterMs(20_000)).await;
    let unset = meta(&leader, "k").await.unwrap().deadline;
    cluster.clocks.values().for_each(|clock| clock.jump(since_1970));
    seconds(10).await;
    let at_ms = cluster.clocks[&NodeId(1)].wall_ms() + 5_000;
    put(&leader, "other", "v").await.unwrap();
    assert!(matches!(put_for(&leader, "at", Expiry::AtMs(at_ms)).await, Reply::Set { .. }));
    assert!(
        ttl_ms(&leader, "at").await.expect("it lives").abs_diff(5_000) <= WITHIN_MS,
        "{unset:?}"
    );
    assert!(ttl_ms(&leader, "k").await.expect("it lives") <= 10_000);
    seconds(11).await;
    assert_eq!(ttl_ms(&leader, "k").await, None);
}

/// Walls that differ by seconds agree on nothing.
#[tokio::test(start_paused = true)]
async fn without_agreement_a_time_of_day_is_refused() {
    let cluster = Cluster::start(RaftSettings::default(), 1 << 20).await;
    for (ahead, clock) in (0..).zip(cluster.clocks.values()) {
        clock.jump(ahead * 5_000);
    }
    // What is agreed on before the clocks have met again is not what counts here.
    let (_, leader) = cluster.leader(&[]).await;
    let at = put_for(&leader, "at", Expiry::AtMs(WALL_MS + 60_000)).await;
    let refused = Reply::Refused(Refusal::NoWallTime);
    assert!(at == refused, "{at:?}");
    assert!(matches!(put_for(&leader, "k", Expiry::AfterMs(5)).await, Reply::Set { .. }));
}

#[tokio::test(start_paused = true)]
async fn a_remaining_time_follows_the_leaders_clock_without_a_log_entry() {
    let cluster = Cluster::start(RaftSettings::default(), 1 << 20).await;
    let (_, leader) = cluster.leader(&[]).await;
    seconds(1).await;
    put_for(&leader, "k", Expiry::AfterMs(HALF_AN_HOUR_MS)).await;
    let (written, index) = (now(), leader.replica().progress().applied_index);
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_millis(230)).await;
        let passed_ms = u64::try_from(written.elapsed().as_millis()).unwrap();
        let left_ms = ttl_ms(&leader, "k").await.expect("it lives");
        assert!(
            (left_ms + passed_ms).abs_diff(HALF_AN_HOUR_MS) < 20,
            "{left_ms} ms after {passed_ms} ms"
        );
    }
    assert_eq!(leader.replica().progress().applied_index, index);
    let expected_ms = ttl_ms(&leader, "k").await.expect("it lives");
    for group in cluster.groups.values() {
        let query = Query::Inspect(Inspect { key: "k".into() });
        let (answers, _) = group.read(vec![query], Consistency::Stale, soon()).await.unwrap();
        let [Answer::Meta(Some(Meta { ttl_ms: Some(left_ms), .. }))] = answers[..] else {
            panic!("{answers:?}")
        };
        assert!(
            left_ms.abs_diff(expected_ms) < 50,
            "a stale read shows {left_ms} ms of {expected_ms} ms"
        );
    }
}

/// A remaining time goes on falling on a shard that nobody writes to, whoever leads.
#[tokio::test(start_paused = true)]
async fn a_remaining_time_only_falls() {
    let mut cluster = durable().await;
    let (_, leader) = cluster.leader(&[]).await;
    seconds(1).await;
    put_for(&leader, "k", Expiry::AfterMs(HALF_AN_HOUR_MS)).await;
    let (began, mut last_ms) = (now(), HALF_AN_HOUR_MS);
    for round in 0..12u64 {
        let (node, leader) = cluster.leader(&[]).await;
        for _ in 0..5 {
            tokio::time::sleep(Duration::from_millis(170 * (1 + round % 3))).await;
            let left_ms = ttl_ms(&leader, "k").await.expect("it lives");
            assert!(left_ms <= last_ms, "round {round}: {left_ms} ms after {last_ms} ms");
            last_ms = left_ms;
        }
        match round % 3 {
            0 => leader.replica().hand_over(soon()).await.expect("there are two others"),
            1 => {
                cluster.crash(node).await;
                cluster.leader(&[node]).await;
                cluster.start_node(node, true).await.expect("its log is there");
            }
            _ => {
                let all = cluster.nodes.keys().copied().collect::<Vec<_>>();
                for node in &all {
                    cluster.crash(*node).await;
                }
                for node in all {
                    cluster.start_node(node, true).await.expect("its log is there");
                }
            }
        }
    }
    let passed_ms = u64::try_from(began.elapsed().as_millis()).unwrap();
    let counted_ms = HALF_AN_HOUR_MS - last_ms;
    assert!(counted_ms.abs_diff(passed_ms) <= 2_000, "{counted_ms} ms counted of {passed_ms} ms");
}

/// Entries that a shard proposes in a minute in which nobody writes.
async fn entries_of_an_idle_minute(expiry: Expiry) -> u64 {
    let cluster = Cluster::start(RaftSettings::default(), 1 << 20).await;
    let (_, leader) = cluster.leader(&[]).await;
    seconds(1).await;
    put_for(&leader, "k", expiry).await;
    seconds(5).await;
    let index = || leader.replica().progress().applied_index;
    let before = index();
    seconds(60).await;
    index() - before
}

#[tokio::test(start_paused = true)]
async fn an_idle_shard_proposes_six_entries_a_minute_if_something_ends_and_none_else() {
    assert_eq!(entries_of_an_idle_minute(Expiry::Never).await, 0);
    let entries = entries_of_an_idle_minute(Expiry::AfterMs(HALF_AN_HOUR_MS)).await;
    assert!((5..=6).contains(&entries), "{entries}");
    // What ends in that minute is taken out, though nobody asks for it.
    let cluster = Cluster::start(RaftSettings::default(), 1 << 20).await;
    let (_, leader) = cluster.leader(&[]).await;
    put_for(&leader, "k", Expiry::AfterMs(2_000)).await;
    seconds(5).await;
    assert_eq!(leader.replica().with_machine(|machine| machine.stats().keys), 0);
}

/// Checks that log time never runs ahead of time, from any entry to any later one: a key that the first entry sets
/// would expire early by as much.
#[derive(Default)]
struct Stamps {
    /// The send time and the log time of each entry.
    entries: Vec<(Instant, u64)>,
}

impl Stamps {
    /// Writes one entry after another for so long, wherever the leader is.
    async fn write_for(&mut self, cluster: &Cluster, time: Duration, case: &str) {
        let until = now() + time;
        while now() < until {
            tokio::time::sleep(Duration::from_millis(7)).await;
            let leader = cluster.groups.values().find(|group| group.replica().is_leader());
            let (Some(leader), sent) = (leader, now()) else { continue };
            let Ok(replies) = leader.write(vec![lock_for_1_ms()], soon()).await else { continue };
            let Reply::Locked { deadline, .. } = &replies[0] else { continue };
            let log_time_ms = deadline.log_ms().expect("a lock expires") - 1;
            for (earlier, earlier_ms) in &self.entries {
                let passed_ms = u64::try_from(earlier.elapsed().as_millis()).unwrap();
                let counted_ms = log_time_ms - earlier_ms;
                let ahead_ms = counted_ms.saturating_sub(passed_ms + passed_ms / 500 + 1);
                assert_eq!(ahead_ms, 0, "{counted_ms} ms counted in {passed_ms} ms: {case}");
            }
            self.entries.push((sent, log_time_ms));
        }
    }
}

fn lock_for_1_ms() -> Write {
    let (key, owner) = (Bytes::from_static(b"stamp"), Bytes::from_static(b"owner"));
    Command::Lock(Lock { key, owner, ttl_ms: 1, locks_max: 64 }).into()
}

/// What changes while the only follower that answers is a busy one.
#[derive(Clone, Copy, Debug)]
enum Relief {
    /// The other follower returns.
    FollowerReturns,
    /// The other follower returns, and becomes the leader.
    FollowerLeads,
    /// The busy one takes over, and then the others do.
    BusyOneLeads,
    /// All restart, and measure the downtime by their wall clocks.
    AllRestart,
}

/// One follower is cut off, and the other one restarts on a busy machine.
async fn stamps_beside_a_busy_follower(seed: u64, relief: Relief) {
    let mut cluster = Cluster::with(Options { seed, wal: true, ..Options::default() }).await;
    let (first, _) = cluster.leader(&[]).await;
    let [busy, away] = cluster.others(first)[..] else { panic!("three nodes") };
    let (mut stamps, case) = (Stamps::default(), format!("{relief:?}, seed {seed}"));
    let second = Duration::from_secs(1);
    stamps.write_for(&cluster, second, &case).await;
    cluster.isolate(away);
    cluster.crash(busy).await;
    cluster.network.set_slow(busy, Duration::ZERO..Duration::from_millis(60));
    cluster.start_node(busy, true).await.expect("its log is there");
    if let Relief::BusyOneLeads = relief {
        cluster.network.set_slow(busy, Duration::from_millis(30)..Duration::from_millis(60));
        lead(&cluster, busy).await;
    }
    let before = stamps.entries.len();
    stamps.write_for(&cluster, 4 * second, &case).await;
    assert!(stamps.entries.len() > before + 10, "two of three are a majority: {case}");
    cluster.network.heal();
    match relief {
        Relief::FollowerReturns => {}
        Relief::FollowerLeads | Relief::BusyOneLeads => drop(lead(&cluster, away).await),
        Relief::AllRestart => {
            for node in [first, busy, away] {
                cluster.crash(node).await;
            }
            for node in [first, busy, away] {
                cluster.start_node(node, true).await.expect("its log is there");
            }
            cluster.leader(&[]).await;
        }
    }
    stamps.write_for(&cluster, 2 * second, &case).await;
    // The first write waited for the group to begin.
    let ((began, began_ms), (last, last_ms)) = (stamps.entries[1], *stamps.entries.last().unwrap());
    let passed_ms = u64::try_from((last - began).as_millis()).unwrap();
    assert!(last.elapsed() < second, "it goes on: {case}");
    let behind_ms = passed_ms.saturating_sub(last_ms - began_ms);
    assert!(behind_ms <= 200, "log time fell behind by {behind_ms} ms: {case}");
}

#[tokio::test(start_paused = true)]
async fn log_time_does_not_step_forward_when_a_follower_returns() {
    for seed in 0..3 {
        stamps_beside_a_busy_follower(seed, Relief::FollowerReturns).await;
    }
}

#[tokio::test(start_paused = true)]
async fn log_time_does_not_step_forward_when_the_leader_changes() {
    for seed in 0..3 {
        stamps_beside_a_busy_follower(seed, Relief::FollowerLeads).await;
        stamps_beside_a_busy_follower(seed, Relief::BusyOneLeads).await;
    }
}

#[tokio::test(start_paused = true)]
async fn log_time_does_not_step_forward_when_all_restart() {
    for seed in 0..3 {
        stamps_beside_a_busy_follower(seed, Relief::AllRestart).await;
    }
}

/// Answers stop for less than a leader goes on stamping without them.
#[tokio::test(start_paused = true)]
async fn a_lock_taken_while_no_follower_answers_is_held_for_its_time() {
    let cluster = Cluster::start(RaftSettings::default(), 1 << 20).await;
    let (node, leader) = cluster.leader(&[]).await;
    seconds(2).await;
    put(&leader, "k", "v").await.unwrap();
    cluster.wires[&node].tap(|_, _, _| Tapped::Lose);
    tokio::time::sleep(Duration::from_millis(400)).await;
    cluster.wires[&node].untap();
    let ask = |owner: &'static [u8]| {
        let (key, owner) = (Bytes::from_static(b"l"), Bytes::from_static(owner));
        write(&leader, Command::Lock(Lock { key, owner, ttl_ms: 3_000, locks_max: 64 }))
    };
    let sent = now();
    assert!(matches!(ask(b"first").await, Reply::Locked { .. }));
    while !matches!(ask(b"second").await, Reply::Locked { .. }) {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let held_ms = sent.elapsed().as_millis();
    assert!((3_000 - 7..3_100).contains(&held_ms), "held for {held_ms} ms");
}
