//! The master, its clients and the leader stay together through a failover (docs/adr/0018-leaders-and-clients.md).

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_controller::safeguards::ControllerSafeguards as _;
use raftcache_core::cluster::machine::{Order, TransferLeader};
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::text::units::time::ms;
use raftcache_core::types::{GroupId, NodeId, ShardId};
use raftcache_front::safeguards::FrontSafeguards as _;
use tokio::time::{interval, sleep, sleep_until};

use crate::cluster::Cluster;
use crate::disks::{get, put, until};
use crate::plan::Plan;
use crate::run::simulate;

/// Shorter than the wait before a leader moves to the master.
const NAMED_WITHIN: Duration = Duration::from_millis(1_900);

fn leader(cluster: &Cluster, shard: ShardId) -> Option<u64> {
    cluster.leader_of(GroupId::of_shard(shard))
}

fn preferred(cluster: &Cluster, shard: ShardId) -> u64 {
    cluster.table().unwrap().shards[&shard].replicas[0].node.0
}

/// The only node at which a load balancer's check succeeds.
pub fn master(cluster: &Cluster) -> Option<u64> {
    let mut masters = cluster.running();
    masters.retain(|id| cluster.life(*id).unwrap().service.status_source().is_master());
    if masters.len() == 1 { masters.pop() } else { None }
}

async fn preferred_replicas_lead(cluster: &Cluster) {
    let shards = Vec::from_iter(cluster.table().unwrap().shards.keys().copied());
    let leads = |shard: &ShardId| leader(cluster, *shard) == Some(preferred(cluster, *shard));
    until("the preferred replicas lead", || shards.iter().all(leads)).await;
}

/// Kills the master. Returns it, and the one that is named before any leader has moved.
async fn kill_master(cluster: &Cluster) -> (u64, Option<u64>) {
    preferred_replicas_lead(cluster).await;
    // The others must not agree on a master before they have heard this one.
    let first = preferred(cluster, ShardId(0));
    cluster.start_sentinel(first);
    sleep(ms(100)).await;
    cluster.others(first).into_iter().for_each(|id| cluster.start_sentinel(id));
    sleep(ms(3_000)).await;
    cluster.await_successors().await;
    let old = master(cluster).expect("the nodes agree on a master");
    cluster.kill(old);
    sleep(NAMED_WITHIN).await;
    (old, master(cluster))
}

/// Whether the new master leads all shards of the old one, 10 s after the kill and without any load.
fn master_leads(seed: u64, shards: u16) -> bool {
    simulate(Plan::steady(seed, shards), async |cluster| {
        let (old, new) = kill_master(&cluster).await;
        assert!(new.is_some(), "seed {seed}: no master");
        let due = now() + ms(10_000) - NAMED_WITHIN;
        for id in cluster.running() {
            put(&cluster, id, "k", "v").await.unwrap();
        }
        sleep_until(due).await;
        assert_eq!(master(&cluster), new, "the leader moves, not the master");
        let orphans = Vec::from_iter(cluster.table().unwrap().preferred_on(NodeId(old)));
        assert!(!orphans.is_empty());
        orphans.into_iter().all(|shard| leader(&cluster, shard) == new)
    })
}

#[test]
fn the_master_leads_soon_after_a_kill() {
    for (seed, shards) in [(1, 1), (2, 1), (1, 6)] {
        assert!(master_leads(seed, shards), "seed {seed}, {shards} shards");
    }
}

#[test]
fn without_a_transfer_the_master_and_the_leader_part() {
    let _disabled = disable(Safeguard::MasterLeads);
    assert!((1..=6).any(|seed| !master_leads(seed, 6)));
}

#[test]
fn without_naming_it_at_once_a_failover_leaves_no_master() {
    let _disabled = disable(Safeguard::MasterNamedAtOnce);
    simulate(Plan::steady(1, 1), async |cluster| assert_eq!(kill_master(&cluster).await.1, None));
}

/// Reads 20 times a second through node `id`. Returns the only shard's leaders, in their order.
async fn leaders_under_reads(cluster: &Cluster, id: u64, seconds: u64) -> Vec<u64> {
    let (mut ticks, mut leaders) = (interval(ms(50)), Vec::from_iter(leader(cluster, ShardId(0))));
    for _ in 0..seconds {
        for _ in 0..20 {
            ticks.tick().await;
            get(cluster, id, "k").await.unwrap();
        }
        leaders.extend(leader(cluster, ShardId(0)));
    }
    leaders.dedup();
    leaders
}

/// What follows the return of a killed master, while the clients stay at its successor.
struct AfterReturn {
    old: u64,
    new: u64,
    leaders: Vec<u64>,
    preferred: u64,
}

fn after_return(is_pinned: bool) -> AfterReturn {
    simulate(Plan::steady(1, 1), async |cluster| {
        let shard = ShardId(0);
        if is_pinned {
            let pin = TransferLeader { shard, node: NodeId(preferred(&cluster, shard)) };
            let service = cluster.life(1).unwrap().service.clone();
            service.order(Order::TransferLeader(pin), now() + ms(30_000)).await.unwrap();
        }
        let (old, new) = kill_master(&cluster).await;
        let new = new.unwrap();
        assert_eq!(leaders_under_reads(&cluster, new, 8).await.last(), Some(&new));
        cluster.start(old).await;
        cluster.start_sentinel(old);
        let leaders = leaders_under_reads(&cluster, new, 60).await;
        assert_eq!(master(&cluster), Some(new));
        AfterReturn { old, new, leaders, preferred: preferred(&cluster, shard) }
    })
}

#[test]
fn a_node_that_returns_leaves_the_leader_with_the_clients() {
    let AfterReturn { new, leaders, preferred, .. } = after_return(false);
    assert_eq!((leaders, preferred), (vec![new], new));
}

/// The controller brings it back, also at this low rate.
#[test]
fn without_its_clients_holding_it_the_leader_leaves_them_for_a_while() {
    let _disabled = disable(Safeguard::LeaderStaysWithClients);
    let AfterReturn { old, new, leaders, .. } = after_return(false);
    assert_eq!(leaders, [new, old, new]);
}

#[test]
fn a_leader_that_an_operator_chose_goes_back() {
    let AfterReturn { old, new, leaders, .. } = after_return(true);
    assert_eq!(leaders, [new, old]);
}

#[test]
fn without_respect_for_the_operator_clients_hold_a_chosen_leader() {
    let _disabled = disable(Safeguard::ChosenLeaderReturns);
    let AfterReturn { new, leaders, .. } = after_return(true);
    assert_eq!(leaders, [new]);
}

#[test]
fn twenty_operations_a_second_attract_the_leader() {
    simulate(Plan::steady(1, 1), async |cluster| {
        preferred_replicas_lead(&cluster).await;
        let old = preferred(&cluster, ShardId(0));
        let new = cluster.others(old)[0];
        assert_eq!(leaders_under_reads(&cluster, new, 45).await, [old, new]);
    });
}
