//! Counts the rounds that concurrent clients wait on a slow network, in virtual time.

use std::time::Duration;

use futures_util::future::{join, join_all};
use raftcache_base::runtime::clock::now;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::{Consistency, NodeId, Reply};
use tokio::time::sleep;

use super::lua_scripts::eval;
use crate::safeguards::RaftSafeguards as _;
use crate::settings::RaftSettings;
use crate::shard_group::ShardGroup;
use crate::testing::kit::{Cluster, Options, get, put, soon};

const ROUND: Duration = Duration::from_millis(20);
const CLIENTS: u32 = 8;
const REQUESTS: u32 = 50;

#[derive(Clone, Copy, Debug)]
enum Traffic {
    Writes,
    Reads,
}

struct SlowGroup {
    cluster: Cluster,
    node: NodeId,
    leader: ShardGroup,
}

impl SlowGroup {
    /// A group whose leader has measured its rounds.
    async fn start(options: Options) -> Self {
        let cluster = Cluster::with(options).await;
        cluster.network.set_delay(ROUND / 2..ROUND / 2);
        let (node, leader) = cluster.leader(&[]).await;
        let group = SlowGroup { cluster, node, leader };
        for _ in 0..REQUESTS {
            group.request(Traffic::Writes).await;
            group.request(Traffic::Reads).await;
        }
        group
    }

    /// The rounds that one request waits.
    async fn request(&self, traffic: Traffic) -> f64 {
        let began = now();
        match traffic {
            Traffic::Writes => put(&self.leader, "k", "v").await.unwrap(),
            Traffic::Reads => {
                assert!(get(&self.leader, "k", Consistency::Quorum).await.unwrap().is_some());
            }
        }
        began.elapsed().div_duration_f64(ROUND)
    }

    /// The average rounds of a request. Clients pause for up to half a round, or all would share each round.
    async fn load(&self, traffic: Traffic) -> f64 {
        let clients = (0..CLIENTS).map(|client| async move {
            sleep(ROUND * client / CLIENTS).await;
            let mut rounds = 0.0;
            for request in 0..REQUESTS {
                rounds += self.request(traffic).await;
                sleep(ROUND / 20 * (1 + (client * 7 + request * 3) % 10)).await;
            }
            rounds
        });
        join_all(clients).await.iter().sum::<f64>() / f64::from(CLIENTS * REQUESTS)
    }

    async fn entries_per_round(&self) -> f64 {
        let applied = || self.leader.replica().with_applied(|_, _, index| index);
        let (before, began) = (applied(), now());
        self.load(Traffic::Writes).await;
        (applied() - before) as f64 / began.elapsed().div_duration_f64(ROUND)
    }
}

#[tokio::test(start_paused = true)]
async fn eight_clients_wait_little_more_than_one_round() {
    let group = SlowGroup::start(Options::default()).await;
    for traffic in [Traffic::Writes, Traffic::Reads] {
        let rounds = group.load(traffic).await;
        assert!((1.0..=1.25).contains(&rounds), "{traffic:?}: {rounds}");
    }
    let entries = group.entries_per_round().await;
    assert!((2.0..=4.0).contains(&entries), "{entries}");
    group.cluster.wait_equal().await;
}

#[tokio::test(start_paused = true)]
async fn one_batch_in_flight_turns_the_overlap_off() {
    let settings = RaftSettings { batches_in_flight: 1, ..RaftSettings::default() };
    let group = SlowGroup::start(Options { settings, ..Options::default() }).await;
    for traffic in [Traffic::Writes, Traffic::Reads] {
        let rounds = group.load(traffic).await;
        assert!(rounds > 1.5, "{traffic:?}: {rounds}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_disk_gets_one_entry_at_a_time() {
    let options = Options { wal: true, flush_delay: 2 * ROUND, ..Options::default() };
    let entries = SlowGroup::start(options).await.entries_per_round().await;
    assert!(entries < 0.4, "an entry takes three round trips: {entries}");
}

async fn rounds_of_a_script_among_writers() -> f64 {
    let group = SlowGroup::start(Options::default()).await;
    let script = async {
        sleep(5 * ROUND).await;
        let began = now();
        let result =
            group.leader.write(vec![eval("return redis.call('INCR', KEYS[1])")], soon()).await;
        // A starved script may be shed.
        match result.as_deref() {
            Ok([Reply::Resp(_)]) => began.elapsed().div_duration_f64(ROUND),
            _ => f64::INFINITY,
        }
    };
    join(script, group.load(Traffic::Writes)).await.0
}

#[tokio::test(start_paused = true)]
async fn a_script_waits_only_for_the_entries_before_it() {
    let rounds = rounds_of_a_script_among_writers().await;
    assert!(rounds <= 2.25, "{rounds}");
}

#[tokio::test(start_paused = true)]
async fn without_stopping_newer_entries_a_script_starves() {
    let _out = disable(Safeguard::WaitingScriptStopsEntries);
    let rounds = rounds_of_a_script_among_writers().await;
    assert!(rounds > 4.0, "{rounds}");
}

/// The leader is cut off while the answers to a barrier are on their way. Whether it serves a read that begins then.
async fn serves_a_read_after_the_cut() -> bool {
    let group = SlowGroup::start(Options::default()).await;
    let read_after = async |delay: Duration| {
        sleep(delay).await;
        get(&group.leader, "k", Consistency::Quorum).await.is_ok()
    };
    let later = async {
        sleep(ROUND * 8 / 10).await;
        group.cluster.isolate(group.node);
        // The first starts a barrier. The second is still queued when the answers arrive.
        join(read_after(ROUND / 20), read_after(ROUND / 10)).await != (false, false)
    };
    join(group.request(Traffic::Reads), later).await.1
}

#[tokio::test(start_paused = true)]
async fn a_barrier_serves_no_read_that_came_after_it_began() {
    assert!(!serves_a_read_after_the_cut().await);
}

#[tokio::test(start_paused = true)]
async fn without_its_own_barrier_a_read_is_served_by_a_leader_that_is_cut_off() {
    let _out = disable(Safeguard::BarrierServesEarlierReads);
    assert!(serves_a_read_after_the_cut().await);
}
