//! Early elections and leases on demand (docs/adr/0004-reads-and-elections.md). All times are virtual.

use std::time::Duration;

use futures_util::future::{join, join_all};
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::table::LinearizableReads;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::testing::probe::{self, Probe};
use raftcache_core::text::units::time::ms;
use raftcache_core::types::{GroupId, NodeId};
use raftcache_raft::metrics::RaftMetrics;
use raftcache_raft::safeguards::RaftSafeguards as _;
use raftcache_raft::settings::RaftSettings;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::disks::{get, put, until};
use crate::nemesis::MARGIN_PPM;
use crate::plan::Plan;
use crate::run::{self, caught_up, first_seeds};

pub const PROMISE_RULES: [Safeguard; 5] = [
    Safeguard::LeaseByPromise,
    Safeguard::CandidateKeepsPromise,
    Safeguard::VoterKeepsPromise,
    Safeguard::PromisesStop,
    Safeguard::EarlyVotesMarked,
];

/// A local network. The cluster forms without lease reads: no rule on promises may depend on that value.
fn plan(seed: u64, shards: u16) -> Plan {
    let (delay, reads) = (Duration::from_micros(100)..ms(1), LinearizableReads::Quorum);
    Plan { delay, reads, reorder: false, founders_max: 5, ..Plan::steady(seed, shards) }
}

/// Turns lease reads on. Runs `test` with the leader of the key `k`, once the leaderships have come to rest.
fn simulate<T>(plan: Plan, test: impl AsyncFnOnce(&Cluster, u64) -> T) -> T {
    run::simulate(plan, async |cluster| {
        cluster.ids().into_iter().for_each(|id| cluster.set_reads(id, LinearizableReads::Lease));
        until("the preferred replicas lead", || {
            cluster.table().unwrap().shards.iter().all(|(shard, of)| {
                cluster.leader_of(GroupId::of_shard(*shard)) == Some(of.replicas[0].node.0)
            })
        })
        .await;
        put(&cluster, 1, "k", "old").await.unwrap();
        caught_up(&cluster, &cluster.replicas()).await.unwrap();
        timeout(ms(5_000), cluster.await_successors()).await.expect("followers can succeed early");
        test(&cluster, cluster.leading(b"k").unwrap().1).await
    })
}

/// Writes to all shards and to the controller.
async fn write_everything(cluster: &Cluster, id: u64) {
    let keys: Vec<String> = (0..30).map(|n| format!("k{n}")).collect();
    let writes = join_all(keys.iter().map(|key| put(cluster, id, key, "v")));
    let change = EvictionChange { entries_max: Some(9_999), ..EvictionChange::default() };
    let service = cluster.life(id).unwrap().service.clone();
    let order = Box::pin(service.change_eviction(change, now() + ms(5_000)));
    let (written, ordered) = join(writes, order).await;
    assert!(written.iter().all(Result::is_ok), "{written:?}");
    ordered.unwrap();
}

/// The time from the kill of the controller's leader until every node has written everything.
fn failover(plan: Plan, has_leases: bool) -> Duration {
    simulate(plan, async |cluster, _| {
        // The controller's first appends precede its level, so they got promises of full length.
        sleep(RaftSettings::default().promise()).await;
        let victim = cluster.leader_of(GroupId::CONTROLLER).unwrap();
        assert!(
            cluster.groups().iter().any(|(id, group)| *id == victim && group.replica().is_leader())
        );
        if has_leases {
            cluster.request_leases(victim).await;
        }
        // Spare followers lag afterwards.
        write_everything(cluster, victim).await;
        let began = now();
        cluster.kill(victim);
        join_all(cluster.running().into_iter().map(|id| write_everything(cluster, id))).await;
        let early = cluster.counted(|metrics| {
            let (group, labels) = metrics.of::<RaftMetrics>().group(GroupId::CONTROLLER);
            group.early_elections.with_label_values(&labels).get()
        });
        assert_eq!(early, 1);
        began.elapsed()
    })
}

#[test]
fn every_node_writes_soon_after_a_kill() {
    for seed in first_seeds("FAILOVER_SEEDS", 1) {
        for (nodes, replicas) in [(3, 3), (5, 3), (5, 5)] {
            let took = [false, true]
                .map(|leases| failover(Plan { nodes, replicas, ..plan(seed, 6) }, leases));
            println!("seed {seed}, {nodes} nodes, {replicas} replicas: {took:?}");
            assert!(took[0] <= ms(100) && took[1] <= ms(150), "{took:?}");
        }
    }
}

/// Resets all connections of a leader again and again. One peer is also refused, and misses some heartbeats.
fn elections_after_resets() -> u64 {
    simulate(plan(1, 6), async |cluster, leader| {
        let (terms, peers) = (cluster.terms(), cluster.others(leader));
        // Each fault lasts for more than a heartbeat. The calm after it gives an election time to show.
        let (fault, calm) = (ms(200), ms(400));
        for round in 0..8 {
            for peer in &peers {
                cluster.network.reset(NodeId(leader), NodeId(*peer));
                cluster.network.reset(NodeId(*peer), NodeId(leader));
            }
            cluster.network.cut(NodeId(leader), NodeId(peers[round % 2]));
            cluster.network.refuse_redial(NodeId(peers[round % 2]), NodeId(leader));
            sleep(fault).await;
            cluster.network.heal();
            sleep(calm).await;
            assert_eq!(get(cluster, peers[0], "k").await.unwrap().unwrap(), "old");
        }
        cluster.terms() - terms
    })
}

#[test]
fn resets_and_the_suspicion_of_a_minority_depose_nobody() {
    assert_eq!(elections_after_resets(), 0);
    let _out = disable(Safeguard::MajoritySuspects);
    assert!(elections_after_resets() > 0);
}

/// For each early election beside a living leader, whether that leader read an overwritten value.
fn stale_reads(seed: u64, rate_ppm: u64) -> impl Iterator<Item = bool> {
    let stages = [0, 80, 60].into_iter().flat_map(|linger_ms| [(1, linger_ms), (0, linger_ms)]);
    stages.filter_map(move |(first, linger_ms)| {
        simulate(plan(seed, 1), async |cluster, old| {
            cluster.set_clock_rate(old, rate_ppm);
            cluster.feign_death(old, cluster.others(old)[first], ms(linger_ms)).await;
            let new = cluster.early_successor(old).await?;
            put(cluster, new, "k", "new").await.unwrap();
            let read = timeout(ms(100), get(cluster, old, "k")).await;
            Some(matches!(read, Ok(Ok(Some(value))) if value == "old"))
        })
    })
}

#[test]
fn a_living_leader_has_no_lease_beside_its_successor() {
    for seed in first_seeds("FAILOVER_SEEDS", 1) {
        let reads: Vec<bool> =
            stale_reads(seed, 1_000_000).chain(stale_reads(seed, MARGIN_PPM)).collect();
        assert!(reads.len() >= 4 && !reads.contains(&true), "seed {seed}: {reads:?}");
    }
}

#[test]
fn without_any_rule_on_promises_a_read_is_stale() {
    for safeguard in PROMISE_RULES {
        let _out = disable(safeguard);
        let mut reads = (1..=4).flat_map(|seed| stale_reads(seed, 1_000_000));
        assert!(reads.any(|is_stale| is_stale), "{safeguard:?}");
    }
}

#[test]
fn a_lease_lasts_while_reads_arrive_also_on_slow_links() {
    simulate(plan(1, 1), async |cluster, leader| {
        let is_leased = async || {
            drop(probe::take());
            assert_eq!(get(cluster, leader, "k").await.unwrap().unwrap(), "old");
            probe::take().contains_key(&Probe::LeaseRead)
        };
        for delay in [ms(1), ms(40)] {
            cluster.network.set_delay(delay..delay);
            // The idle time under test. A look at the lease would request one.
            sleep(ms(5_000)).await;
            assert!(!is_leased().await, "nothing is promised without reads");
            for pause_ms in [500, 900].into_iter().chain([7; 100]) {
                sleep(ms(pause_ms)).await;
                assert!(is_leased().await, "after {pause_ms} ms, with a delay of {delay:?}");
            }
        }
    });
}
