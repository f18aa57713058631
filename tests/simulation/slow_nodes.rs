//! A leader with a hung, slow or full disk, or without CPU (docs/adr/0004-reads-and-elections.md). All times are virtual.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::{join, join_all};
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{Order, TransferLeader};
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::testing::tiny;
use raftcache_core::text::units::time::ms;
use raftcache_core::types::{GroupId, NodeId, ShardId};
use raftcache_node::safeguards::NodeSafeguards as _;
use raftcache_raft::safeguards::RaftSafeguards as _;
use tokio::time::{sleep, timeout};

use self::Sickness::{FullDisk, HungDisk, NoCpu, SlowDisk};
use crate::book::Book;
use crate::cluster::Cluster;
use crate::cross_shard::stage::keys_of;
use crate::disks::{get, put, until};
use crate::masters::master;
use crate::plan::Plan;
use crate::run::{self, equal, first_seeds, formed};
use crate::sequences::redis_client::{RedisClient, multi};

const OUTAGE_MAX: Duration = ms(3_000);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Sickness {
    HungDisk,
    SlowDisk,
    FullDisk,
    NoCpu,
}

impl Sickness {
    async fn befall(self, cluster: &Cluster, id: u64, length: Duration) {
        let end = now() + length;
        match self {
            HungDisk => cluster.slow_disk(id, Duration::MAX),
            SlowDisk => cluster.slow_disk(id, ms(120)),
            FullDisk => cluster.set_free_bytes(id, Some(0)),
            // Each pause is too short for an election.
            NoCpu => {
                while now() < end {
                    cluster.process(id).pause();
                    sleep(ms(200)).await;
                    cluster.process(id).resume(false);
                    sleep(ms(10)).await;
                }
            }
        }
        tokio::time::sleep_until(end).await;
        cluster.slow_disk(id, Duration::ZERO);
        cluster.set_free_bytes(id, None);
    }
}

/// Runs `test` with a node that leads the controller and shard 0, and so coordinates. Another one leads shard 1.
fn simulate<T>(seed: u64, test: impl AsyncFnOnce(&Cluster, u64) -> T) -> T {
    let delay = Duration::from_micros(100)..ms(1);
    let plan = Plan { delay, reorder: false, clocks_differ_ms: 0, ..Plan::steady(seed, 2) };
    run::simulate(plan, async |cluster| {
        let victim = cluster.leader_of(GroupId::CONTROLLER).unwrap();
        let service = cluster.life(victim).unwrap().service.clone();
        for (shard, id) in [(ShardId(0), victim), (ShardId(1), cluster.others(victim)[0])] {
            let order = Order::TransferLeader(TransferLeader { shard, node: NodeId(id) });
            service.order(order, now() + ms(30_000)).await.unwrap();
            until("the transfer", || cluster.leader_of(GroupId::of_shard(shard)) == Some(id)).await;
        }
        equal(&cluster, &Book::new()).await.unwrap();
        Box::pin(test(&cluster, victim)).await
    })
}

fn leads(cluster: &Cluster, id: u64) -> bool {
    let replicas = cluster.life(id).unwrap().service.status().replicas;
    replicas.iter().any(|replica| replica.role == "leader")
}

fn alarmed(cluster: &Cluster) -> Vec<u64> {
    let slow = cluster.statuses().into_iter().filter(|status| !status.slow_because.is_empty());
    slow.map(|status| status.node.0).collect()
}

/// The longest wait of a Redis client during `fault`, or the first wrong reply. Each node has a client that counts in
/// shard 0, and one that counts in both shards at once.
async fn longest_wait(
    cluster: &Cluster,
    fault: impl Future<Output = ()>,
) -> Result<Duration, String> {
    let began = now();
    let is_over = Cell::new(false);
    let clients = (0..6usize).map(async |at| {
        let node = 1 + at as u64 % 3;
        let key = |shard| keys_of(cluster, ShardId(shard)).nth(at).unwrap();
        let lines = match at < 3 {
            true => vec![format!("INCR {}", key(0))],
            false => multi([0, 1].map(|shard| format!("INCR {}", key(shard)))),
        };
        let read = vec![format!("GET {}", key(0))];
        let mut client = RedisClient::to(cluster, node);
        let mut longest = Duration::ZERO;
        for count in (1u64..).take_while(|_| !is_over.get()) {
            for lines in [&lines, &read] {
                let sent = now();
                let reply = client.ask(lines).await.unwrap().pop().unwrap();
                longest = longest.max(sent.elapsed());
                if sent.elapsed() > OUTAGE_MAX {
                    println!("n{node} at {:?}: {lines:?} took {:?}", sent - began, sent.elapsed());
                }
                if reply.is_empty() || reply.iter().any(|value| *value != count.to_string()) {
                    return Err(format!(
                        "n{node} at {:?}: {lines:?} {count}: {reply:?}",
                        sent - began
                    ));
                }
            }
            // Dense around the transfer.
            sleep(ms(if began.elapsed() < OUTAGE_MAX { 40 } else { 400 })).await;
        }
        Ok(longest)
    });
    let fault = async {
        fault.await;
        is_over.set(true);
    };
    let (waits, ()) = join(join_all(clients), Box::pin(fault)).await;
    waits.into_iter().try_fold(Duration::ZERO, |longest, wait| Ok(longest.max(wait?)))
}

fn is_short(wait: &Result<Duration, String>) -> bool {
    wait.as_ref().is_ok_and(|wait| *wait <= OUTAGE_MAX)
}

fn hands_over_and_returns(sickness: Sickness, lengths_ms: &[u64]) {
    for seed in first_seeds("SLOW_NODE_SEEDS", 1) {
        for length in lengths_ms.iter().copied().map(ms) {
            simulate(seed, async |cluster, victim| {
                let terms = cluster.terms();
                let stays_aside = async {
                    let end = now() + length;
                    sleep(OUTAGE_MAX).await;
                    while now() < end {
                        assert!(!leads(cluster, victim), "{:?}", cluster.statuses());
                        assert!(sickness == FullDisk || alarmed(cluster) == [victim]);
                        sleep(ms(500)).await;
                    }
                };
                let fault = async {
                    join(sickness.befall(cluster, victim, length), stays_aside).await;
                };
                let wait = Box::pin(longest_wait(cluster, fault)).await;
                let elections = cluster.terms() - terms;
                println!(
                    "seed {seed}, {sickness:?} of n{victim} for {length:?}: {wait:?}, {elections} elections"
                );
                assert!(is_short(&wait));
                assert!(length > ms(500) || elections == 0);
                until("it leads again", || alarmed(cluster).is_empty() && leads(cluster, victim))
                    .await;
                formed(cluster).await.unwrap();
                equal(cluster, &Book::new()).await.unwrap();
            });
        }
    }
}

#[test]
fn a_leader_with_a_hung_disk_hands_over() {
    hands_over_and_returns(HungDisk, &[200, 1_400, 5_000, 60_000]);
}

#[test]
fn a_leader_with_a_slow_disk_hands_over() {
    hands_over_and_returns(SlowDisk, &[200, 12_000]);
}

#[test]
fn a_leader_with_a_full_disk_hands_over() {
    hands_over_and_returns(FullDisk, &[200, 12_000]);
}

#[test]
fn a_leader_without_cpu_hands_over() {
    hands_over_and_returns(NoCpu, &[200, 20_000]);
}

/// Also a master that leads nothing, and so has no leadership to hand over.
#[test]
fn a_master_without_cpu_leaves_its_role_for_good() {
    for leads_shards in [true, false] {
        simulate(1, async |cluster, _| {
            cluster.ids().into_iter().for_each(|id| cluster.start_sentinel(id));
            until("the nodes name a master", || master(cluster).is_some()).await;
            sleep(ms(5_000)).await;
            let old = master(cluster).unwrap();
            let leader = if leads_shards { old } else { cluster.others(old)[0] };
            let service = cluster.life(leader).unwrap().service.clone();
            for shard in [ShardId(0), ShardId(1)] {
                let order = Order::TransferLeader(TransferLeader { shard, node: NodeId(leader) });
                service.order(order, now() + ms(30_000)).await.unwrap();
                let group = GroupId::of_shard(shard);
                until("the transfer", || cluster.leader_of(group) == Some(leader)).await;
            }
            assert_eq!(master(cluster), Some(old));
            NoCpu.befall(cluster, old, OUTAGE_MAX + ms(1_000)).await;
            let new = master(cluster);
            assert!(new.is_some_and(|new| new != old), "leads: {leads_shards}, master: {new:?}");
            until("it has recovered", || alarmed(cluster).is_empty()).await;
            sleep(ms(5_000)).await;
            assert_eq!(master(cluster), new);
        });
    }
}

/// A leader commits without its own disk, but only until the unflushed entries fill their memory.
fn wait_behind_a_bulk_load() -> Result<Duration, String> {
    // Only while the nodes start, and size their logs.
    let small_logs = tiny::enable();
    simulate(1, async |cluster, victim| {
        drop(small_logs);
        let key = keys_of(cluster, ShardId(0)).nth(9).unwrap();
        let group =
            cluster.life(victim).unwrap().service.registry().get(GroupId::of_shard(ShardId(0)));
        let replica = group.unwrap().replica().clone();
        let load = async {
            let value = "x".repeat(200 << 10);
            while replica.is_leader() && replica.log_has_capacity() {
                // The Redis clients judge the outage.
                drop(put(cluster, victim, &key, &value).await);
            }
        };
        let fault = async {
            let (_, ()) =
                join(timeout(ms(4_000), load), HungDisk.befall(cluster, victim, ms(8_000))).await;
        };
        let wait = Box::pin(longest_wait(cluster, Box::pin(fault))).await;
        println!("{wait:?}");
        wait
    })
}

#[test]
fn without_a_transfer_a_hung_disk_stops_its_shard() {
    assert!(is_short(&wait_behind_a_bulk_load()));
    let _out = disable(Safeguard::SlowNodeYields);
    assert!(!is_short(&wait_behind_a_bulk_load()));
}

#[test]
fn without_watching_the_vote_callers_stay_with_the_former_leader() {
    let _out = disable(Safeguard::StalledVote);
    let wait = simulate(1, async |cluster, victim| {
        Box::pin(longest_wait(cluster, HungDisk.befall(cluster, victim, ms(5_000)))).await
    });
    assert!(!is_short(&wait), "{wait:?}");
}

/// Elections and alarms while all nodes have the sickness. It reaches them a little apart.
fn unrest(sickness: Sickness, length: Duration) -> (u64, Vec<u64>) {
    simulate(1, async |cluster, _| {
        let terms = cluster.terms();
        let fault = async {
            let all = cluster.ids().into_iter().map(async |id| {
                sleep(ms(210 * id)).await;
                sickness.befall(cluster, id, length).await;
            });
            join_all(all).await;
        };
        println!("{sickness:?}: {:?}", Box::pin(longest_wait(cluster, fault)).await);
        (cluster.terms() - terms, alarmed(cluster))
    })
}

#[test]
fn equally_slow_nodes_keep_their_leaderships() {
    let cases = [(SlowDisk, 9_000), (NoCpu, 9_000), (HungDisk, 1_500)];
    let seen = cases.map(|(sickness, length_ms)| unrest(sickness, ms(length_ms)));
    assert!(seen.iter().all(|unrest| *unrest == (0, vec![])), "{seen:?}");
    let _out = disable(Safeguard::SlowByComparison);
    assert_ne!(unrest(SlowDisk, ms(9_000)), (0, vec![]));
}

#[test]
fn a_slow_leader_stays_while_the_majority_needs_it() {
    simulate(1, async |cluster, victim| {
        let key = keys_of(cluster, ShardId(0)).next().unwrap();
        cluster.crash(cluster.others(victim)[1]);
        cluster.slow_disk(victim, ms(120));
        let terms = cluster.terms();
        for _ in 0..40 {
            put(cluster, victim, &key, "old").await.unwrap();
        }
        assert_eq!(cluster.terms(), terms);
        cluster.slow_disk(victim, Duration::MAX);
        put(cluster, victim, &key, "new").await.unwrap_err();
        until("the alarm", || alarmed(cluster) == [victim]).await;
        assert_eq!(get(cluster, victim, &key).await.unwrap().unwrap(), "old");
    });
}

/// Whether anybody wins an election that needs the vote of the node whose disk hangs.
fn is_elected_by_an_unwritten_vote() -> bool {
    simulate(1, async |cluster, victim| {
        let group = GroupId::of_shard(ShardId(0));
        let replica =
            |id| cluster.life(id).unwrap().service.registry().get(group).unwrap().replica().clone();
        let [successor, third] = cluster.others(victim)[..] else { panic!("three nodes") };
        let successor = replica(successor);
        let term = replica(victim).leader_term();
        cluster.crash(third);
        cluster.slow_disk(victim, Duration::MAX);
        replica(victim)
            .hand_over_to(Some(successor.key().replica), now() + ms(2_000))
            .await
            .unwrap();
        let is_won = || successor.is_leader() || replica(victim).leader_term() > term;
        timeout(ms(10_000), until("an election", is_won)).await.is_ok()
    })
}

#[test]
fn a_hung_disk_gives_no_vote() {
    assert!(!is_elected_by_an_unwritten_vote());
    let _out = disable(Safeguard::VoteWrittenFirst);
    assert!(is_elected_by_an_unwritten_vote());
}
