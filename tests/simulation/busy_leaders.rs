//! Leaders are spread by load, or follow their clients, from sampled requests to the transfer.

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{Order, TransferLeader};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Command, Condition, Consistency, Delete, Get, GroupId, NodeId, Query, ShardId, TransactionStep,
};
use raftcache_service::{Multi, Operation};
use tokio::time::interval;

use crate::cluster::Cluster;
use crate::disks::ask;
use crate::plan::{Bug, Plan};
use crate::run::{formed, in_virtual_time, simulate, started};

/// Reads each shard 750 times a second through all nodes, long enough for one shift. Returns the shards' leaders.
async fn leaders_under_load(cluster: &Cluster, shards: &[ShardId]) -> Vec<u64> {
    let (table, mut steps) = (cluster.table().unwrap(), Vec::new());
    for shard in shards {
        let keys = (0..10_000).map(|at| Bytes::from(format!("k{at}")));
        let keys = keys.filter(|key| table.owner(slot_of(key)) == Some(*shard)).take(150);
        steps.extend(keys.map(|key| TransactionStep::Read(Query::Get(Get { key }))));
    }
    let mut ticks = interval(Duration::from_millis(200));
    for round in 0..800 {
        ticks.tick().await;
        let reads = Operation::Multi(Multi { steps: steps.clone(), ..Multi::default() });
        ask(cluster, 1 + round % 3, reads).await.unwrap();
    }
    shards.iter().map(|shard| cluster.leader_of(GroupId::of_shard(*shard)).unwrap()).collect()
}

#[test]
fn busy_shards_part_once_the_operator_allows_it_and_then_stay() {
    let run = async {
        let plan = Plan { shards: 6, drop_probability: 0.0, ..Plan::new(2, Bug::None) };
        let (cluster, node) = (started(plan).await.unwrap(), NodeId(1));
        let service = cluster.life(1).unwrap().service.clone();
        let order =
            async |order| service.order(order, now() + Duration::from_secs(30)).await.unwrap();
        let busy = Vec::from_iter(cluster.table().unwrap().preferred_on(node));
        for &shard in &busy {
            order(Order::TransferLeader(TransferLeader { shard, node })).await;
        }
        assert_eq!(leaders_under_load(&cluster, &busy).await, [1, 1]);

        order(Order::SpreadLeaders).await;
        let leaders = leaders_under_load(&cluster, &busy).await;
        assert_ne!(leaders[0], leaders[1]);
        let (table, terms) = (cluster.table().unwrap(), cluster.terms());
        assert_eq!([1, 2, 3].map(|id| table.preferred_on(NodeId(id)).count()), [2; 3]);

        assert_eq!(leaders_under_load(&cluster, &busy).await, leaders);
        assert_eq!(cluster.terms(), terms);
    };
    let ((), panics) = in_virtual_time(2, Box::pin(run));
    assert!(panics.is_empty(), "{panics:?}");
}

/// Sends a pipeline on 400 keys five times a second through node 2. Returns the shards that it then leads.
async fn led_by_entry_node(
    cluster: &Cluster,
    seconds: u64,
    step: fn(Bytes) -> TransactionStep,
) -> usize {
    let steps = (0..400).map(|at| step(format!("k{at}").into())).collect();
    let pipeline = Multi { steps, consistency: Consistency::Stale, ..Multi::default() };
    let mut ticks = interval(Duration::from_millis(200));
    for _ in 0..5 * seconds {
        ticks.tick().await;
        ask(cluster, 2, Operation::Multi(pipeline.clone())).await.unwrap();
    }
    (0..6).filter(|shard| cluster.leader_of(GroupId::of_shard(ShardId(*shard))) == Some(2)).count()
}

#[test]
fn leaders_follow_plain_clients_but_not_against_an_operator() {
    simulate(Plan::steady(2, 6), async |cluster| {
        let (service, node) = (cluster.life(1).unwrap().service.clone(), NodeId(1));
        let order =
            async |order| service.order(order, now() + Duration::from_secs(30)).await.unwrap();
        let shard = cluster.table().unwrap().preferred_on(node).next().unwrap();
        let pin = Order::TransferLeader(TransferLeader { shard, node });
        order(pin).await;
        let stale_read = |key| TransactionStep::Read(Query::Get(Get { key }));
        let delete = |key| {
            TransactionStep::Write(Command::Delete(Delete { key, condition: Condition::Always }))
        };
        assert_eq!(led_by_entry_node(&cluster, 45, stale_read).await, 2);
        assert_eq!(led_by_entry_node(&cluster, 4, delete).await, 5);
        let terms = cluster.terms();
        assert_eq!(led_by_entry_node(&cluster, 140, delete).await, 5);
        assert_eq!(cluster.terms(), terms, "the spreading by load leaves them");

        order(Order::SpreadLeaders).await;
        // The order outlives the controller's leader, which forgets its cool-downs.
        cluster.restart(&cluster.ids()).await;
        formed(&cluster).await.unwrap();
        assert_eq!(led_by_entry_node(&cluster, 60, delete).await, 2);
    });
}
