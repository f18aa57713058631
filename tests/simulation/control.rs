//! The controller and the nodes around it: routing tables that reach nodes without a replica of it, orders that come at
//! once, shards without slots on dead nodes, and what a node says while the controller has no quorum.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::{FrameKind, Handler, PeerRefusal};
use raftcache_core::cluster::machine::{ChangeNode, ChangeShards, NodeChange, Order};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::testing::probe;
use raftcache_core::testing::probe::Probe;
use raftcache_core::types::{Error, GroupId, Level, NodeId, Outcome, Reason, ShardId};
use raftcache_service::{NodeStatus, Operation, Request};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::book::Book;
use crate::cluster::Cluster;
use crate::disks::{get, put};
use crate::plan::{Bug, Plan};
use crate::run::{Clients, formed, heals, settled, simulate, tables_arrive};

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Three nodes hold the controller, and so many more do not.
fn plan(joiners: u64, shards: u16) -> Plan {
    let plan = Plan { durable: true, drop_probability: 0.0, ..Plan::new(5, Bug::None) };
    Plan { nodes: 3 + joiners, founders_max: 3, shards, reshards: true, ..plan }
}

async fn order(cluster: &Cluster, id: u64, order: Order) -> Result<Arc<RoutingTable>, Error> {
    cluster.life(id).unwrap().service.order(order, now() + secs(10)).await
}

fn change(node: u64, change: NodeChange) -> Order {
    Order::ChangeNode(ChangeNode { node: NodeId(node), change })
}

fn status(cluster: &Cluster, id: u64) -> NodeStatus {
    cluster.life(id).unwrap().service.status()
}

fn all_are_ready(cluster: &Cluster) {
    for status in cluster.statuses() {
        assert!(status.ready, "{}: {:?}", status.node, status.not_ready_because);
    }
}

/// Slots of each shard.
fn shares(cluster: &Cluster) -> Vec<usize> {
    let table = cluster.table().unwrap();
    table.shards.keys().map(|shard| table.owned_by(*shard).len()).collect()
}

/// Makes a new routing table, whose only news is whether node 3 is in maintenance.
async fn next_epoch(cluster: &Cluster) {
    let is_in = cluster.table().unwrap().maintenance.contains(&NodeId(3));
    let next = if is_in { NodeChange::Join } else { NodeChange::Maintain };
    order(cluster, 1, change(3, next)).await.unwrap();
}

#[test]
fn nodes_without_a_replica_of_the_controller_keep_up_while_epochs_keep_coming() {
    simulate(plan(2, 3), async |cluster| {
        let book = Book::new();
        let clients = Clients::start(&cluster, &book);
        order(&cluster, 1, Order::ChangeShards(ChangeShards::Add { shards: 5 })).await.unwrap();
        let epochs = async {
            loop {
                next_epoch(&cluster).await;
                sleep(Duration::from_millis(700)).await;
            }
        };
        let checks = async {
            for _ in 0..40 {
                tables_arrive(&cluster).await.unwrap();
                sleep(secs(1)).await;
            }
        };
        tokio::select! {
            biased;
            () = checks => {}
            () = epochs => {}
        }
        assert!(cluster.table().unwrap().controller.iter().all(|placed| placed.node.0 <= 3));
        clients.finish().await;
        assert_eq!(heals(&cluster, &book).await, [""; 0]);
        assert_eq!(book.close(&cluster.plan).0, [""; 0]);
    });
}

/// Nodes 4 and 5 hear everything but tables, and can only tell each other that they have nothing newer.
#[test]
fn a_node_that_cannot_get_the_table_is_not_ready() {
    simulate(plan(2, 3), async |cluster| {
        cluster.network.set_filter(Box::new(|from, to, kind| {
            kind != FrameKind::Table || (from.0 > 3) == (to.0 > 3)
        }));
        next_epoch(&cluster).await;
        sleep(secs(15)).await;
        for id in cluster.ids() {
            let reasons = status(&cluster, id).not_ready_because;
            let is_stale =
                reasons.iter().any(|why| why.starts_with("cannot get the routing table"));
            assert_eq!((is_stale, reasons.len()), (id > 3, usize::from(id > 3)), "{reasons:?}");
        }
        cluster.network.set_filter(Box::new(|_, _, _| true));
        formed(&cluster).await.unwrap();
        tables_arrive(&cluster).await.unwrap();
    });
}

#[test]
fn nodes_stay_ready_and_serve_while_only_the_controller_has_no_quorum() {
    simulate(plan(2, 1), async |cluster| {
        put(&cluster, 4, "k", "v").await.unwrap();
        silence_controller(&cluster);
        sleep(secs(30)).await;
        all_are_ready(&cluster);
        assert!(get(&cluster, 5, "k").await.unwrap().is_some());
        let warnings = status(&cluster, 1).warnings;
        let told = "no quorum of the controller: nothing is placed or moved".to_owned();
        assert!(warnings.contains(&told), "{warnings:?}");
    });
}

/// The same when its nodes are dead, seen from nodes that have no replica of it.
#[test]
fn nodes_stay_ready_and_serve_while_all_nodes_of_the_controller_but_one_are_dead() {
    simulate(Plan { replicas: 1, ..plan(2, 1) }, async |cluster| {
        put(&cluster, 4, "k", "v").await.unwrap();
        let holder = cluster.table().unwrap().shards[&ShardId(0)].replicas[0].node.0;
        (1..=3).filter(|id| *id != holder).for_each(|id| cluster.crash(id));
        sleep(secs(30)).await;
        all_are_ready(&cluster);
        assert!(get(&cluster, 5, "k").await.unwrap().is_some());
        let warnings = status(&cluster, 5).warnings;
        assert!(warnings.iter().any(|text| text.starts_with("no quorum of the controller")));
    });
}

/// Refuses the frames between replicas of the controller, and passes all others on.
struct WithoutController(Arc<dyn Handler>);

impl Handler for WithoutController {
    fn handle(
        &self,
        from: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        let is_raft = !matches!(kind, FrameKind::Hello | FrameKind::Table | FrameKind::Clock);
        if group == GroupId::CONTROLLER && is_raft {
            return Box::pin(async { Err(PeerRefusal("not now".to_owned())) });
        }
        self.0.handle(from, group, kind, payload)
    }
}

fn silence_controller(cluster: &Cluster) {
    for id in cluster.ids() {
        let handler = cluster.life(id).unwrap().handler.clone();
        cluster.network.register(NodeId(id), Arc::new(WithoutController(handler)));
    }
}

#[test]
fn slots_that_are_fenced_while_the_controller_has_no_quorum_are_a_reason_not_to_be_ready() {
    simulate(plan(0, 1), async |cluster| {
        let (fenced, is_fenced) = oneshot::channel();
        probe::at(Probe::SlotsFenced, move || assert!(fenced.send(()).is_ok()));
        order(&cluster, 1, Order::AddShards(1)).await.unwrap();
        timeout(secs(60), is_fenced).await.unwrap().unwrap();
        silence_controller(&cluster);
        sleep(secs(10)).await;
        for status in cluster.statuses() {
            let [reason] = &status.not_ready_because[..] else { panic!("{status:?}") };
            assert!(reason.contains("fenced on their way from shard 0 to shard 1"), "{reason}");
            assert!(status.warnings.iter().any(|text| text.contains("slots were moving")));
        }
        for id in cluster.ids() {
            cluster.network.register(NodeId(id), cluster.life(id).unwrap().handler.clone());
        }
        formed(&cluster).await.unwrap();
        settled(&cluster).await.unwrap();
        assert_eq!(shares(&cluster), [8_192, 8_192]);
    });
}

#[test]
fn orders_that_come_at_once_create_a_shard_each() {
    simulate(plan(2, 2), async |cluster| {
        let before = shares(&cluster);
        let splits = [(1, 0), (4, 1), (4, 0), (5, 0)];
        let splits =
            splits.map(|(id, shard)| order(&cluster, id, Order::SplitShard(ShardId(shard))));
        join_all(splits).await.into_iter().for_each(|done| drop(done.unwrap()));
        settled(&cluster).await.unwrap();
        let after = shares(&cluster);
        assert_eq!(after[..2], [before[0] / 8, before[1] / 2], "halved three times, and once");
        assert!(after.len() == 6 && !after.contains(&0), "{after:?}");

        let adds = [(2, 1), (3, 2), (5, 3)];
        let adds = adds.map(|(id, count)| order(&cluster, id, Order::AddShards(count)));
        join_all(adds).await.into_iter().for_each(|done| drop(done.unwrap()));
        assert_eq!(shares(&cluster).len(), 12);
    });
}

/// Frames are lost and orders are sent again: each order that succeeded has its shard, and none has two.
#[test]
fn orders_over_a_lossy_network_create_as_many_shards_as_their_outcomes_say() {
    simulate(plan(2, 1), async |cluster| {
        cluster.network.set_drop_probability(0.1);
        let (mut done, mut unknown) = (0, 0);
        for _ in 0..4 {
            let adds = [2, 4, 5].map(|id| order(&cluster, id, Order::AddShards(1)));
            for answer in join_all(adds).await {
                done += usize::from(answer.is_ok());
                unknown += usize::from(answer.is_err_and(|e| e.outcome() == Outcome::Unknown));
            }
        }
        cluster.network.set_drop_probability(0.0);
        sleep(secs(5)).await;
        let created = shares(&cluster).len() - 1;
        assert!(done >= 6, "only {done} orders succeeded");
        assert!((done..=done + unknown).contains(&created), "{created}: {done} + {unknown}");
    });
}

#[test]
fn a_shard_that_is_being_removed_is_not_split() {
    simulate(plan(0, 2), async |cluster| {
        order(&cluster, 1, Order::ChangeShards(ChangeShards::Remove(ShardId(1)))).await.unwrap();
        let refused = order(&cluster, 1, Order::SplitShard(ShardId(1))).await.unwrap_err();
        assert_eq!(refused.outcome(), Outcome::Rejected);
        settled(&cluster).await.unwrap();
        assert_eq!(shares(&cluster), [16_384]);
    });
}

/// Nodes 4 and 5 hold nothing, so a new shard is placed on them.
#[test]
fn a_shard_that_would_have_no_quorum_is_refused() {
    simulate(plan(2, 1), async |cluster| {
        [4, 5].into_iter().for_each(|id| cluster.crash(id));
        for refused in [Order::AddShards(1), Order::SplitShard(ShardId(0))] {
            let refused = order(&cluster, 1, refused).await.unwrap_err();
            assert_eq!(refused.outcome(), Outcome::Rejected);
            assert!(refused.to_string().contains("nodes 4, 5 do not answer"), "{refused}");
        }
        assert_eq!(shares(&cluster), [16_384]);
        // As the error says; and one dead node of three is no reason.
        order(&cluster, 1, change(5, NodeChange::Drain)).await.unwrap();
        order(&cluster, 1, Order::AddShards(1)).await.unwrap();
        settled(&cluster).await.unwrap();
        assert_eq!(shares(&cluster), [8_192, 8_192]);
    });
}

/// Shard 1 is placed on nodes 4 and 5 as they die, and a migration to it has failed.
async fn strand_a_new_shard(cluster: &Cluster) {
    put(cluster, 1, "k", "v").await.unwrap();
    [4, 5].into_iter().for_each(|id| cluster.crash(id));
    order(cluster, 1, Order::ChangeShards(ChangeShards::Add { shards: 2 })).await.unwrap();
    sleep(secs(20)).await;
    assert_eq!(shares(cluster), [16_384, 0]);
    all_are_ready(cluster);
}

#[test]
fn a_shard_without_slots_on_dead_nodes_starts_again_on_others() {
    simulate(plan(2, 1), async |cluster| {
        strand_a_new_shard(&cluster).await;
        // `cluster.replace_after`.
        sleep(secs(300)).await;
        settled(&cluster).await.unwrap();
        assert_eq!(shares(&cluster), [8_192, 8_192]);
        assert_eq!(Vec::from_iter(cluster.generations().values().map(|g| g.0)), [1, 2]);
        assert!(get(&cluster, 2, "k").await.unwrap().is_some());
        all_are_ready(&cluster);
    });
}

#[test]
fn a_shard_without_slots_on_dead_nodes_can_be_removed() {
    simulate(plan(2, 1), async |cluster| {
        strand_a_new_shard(&cluster).await;
        order(&cluster, 1, Order::ChangeShards(ChangeShards::Remove(ShardId(1)))).await.unwrap();
        settled(&cluster).await.unwrap();
        assert_eq!(shares(&cluster), [16_384]);
        for id in [4, 5] {
            cluster.start(id).await;
        }
        formed(&cluster).await.unwrap();
        assert!(get(&cluster, 5, "k").await.unwrap().is_some());
    });
}

/// No record adds a replica to a shard. So no shard may be born with too few.
#[test]
fn no_shard_is_created_with_too_few_replicas() {
    simulate(plan(0, 1), async |cluster| {
        order(&cluster, 1, change(3, NodeChange::Maintain)).await.unwrap();
        for refused in [Order::AddShards(1), Order::SplitShard(ShardId(0))] {
            let refused = order(&cluster, 1, refused).await.unwrap_err();
            assert!(refused.to_string().contains("a new one needs 3 nodes"), "{refused}");
        }
    });
}

#[test]
fn a_restarted_node_waits_for_its_table_before_it_judges_the_level() {
    for first_build in [Level::FLOOR, Level::MAX] {
        simulate(Plan { first_build, ..plan(1, 1) }, async |cluster| {
            for id in [1, 4] {
                cluster.crash(id);
                cluster.install(id, Level::MAX);
                cluster.start(id).await;
                let service = &cluster.life(id).unwrap().service;
                let request = Request {
                    operation: Operation::KillScripts,
                    request_id: None,
                    arrived: now(),
                    deadline: now() + secs(10),
                    extension_s: 0,
                    span: Default::default(),
                    trace: 0,
                    is_redis: false,
                    recipient: None,
                    budget: Default::default(),
                };
                let reason = service.execute(request).await.err().map(|error| error.reason);
                let is_refused =
                    matches!(reason, Some(Reason::LevelTooLow { .. } | Reason::NotReady));
                assert!(!is_refused, "{reason:?}");
                assert_eq!(service.level(), first_build);
            }
        });
    }
}
