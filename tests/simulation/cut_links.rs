//! Two nodes lose their link, and the third reaches both.

use std::time::Duration;

use raftcache_admin_model::{FaultTolerance, TableSummary};
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::types::{GroupId, NodeId, Outcome};

use crate::cluster::Cluster;
use crate::disks::{get, put, simulate, until};

/// Cuts `leader` from another node. Returns that node once it has a route, and has given the leader up.
async fn cut_from(cluster: &Cluster, leader: u64) -> u64 {
    let node = cluster.others(leader)[0];
    cluster.network.cut(NodeId(node), NodeId(leader));
    cluster.network.cut(NodeId(leader), NodeId(node));
    let service = cluster.life(node).unwrap().service.clone();
    until("a route", || service.status().warnings.iter().any(|it| it.contains("go through"))).await;
    until("no leader", || service.status().replicas.iter().any(|it| it.leader.is_none())).await;
    node
}

#[test]
fn every_node_serves_every_key_and_orders_without_delay() {
    simulate(true, |cluster| async move {
        let node = cut_from(&cluster, cluster.leader_of(GroupId::CONTROLLER).unwrap()).await;
        let began = now();
        for (key, id) in (0..120).map(|n| (format!("k{n}"), 1 + n % 3)) {
            put(&cluster, id, &key, "v").await.unwrap();
            assert_eq!(get(&cluster, 1 + id % 3, &key).await.unwrap().unwrap(), "v");
        }
        assert!(began.elapsed() < Duration::from_secs(6), "{:?} of virtual time", began.elapsed());
        let change = EvictionChange { entries_max: Some(9_999), ..EvictionChange::default() };
        let service = cluster.life(node).unwrap().service.clone();
        Box::pin(service.change_eviction(change, now() + Duration::from_secs(20))).await.unwrap();
        cluster.network.heal();
        until("no route", || {
            cluster
                .statuses()
                .iter()
                .all(|it| it.ready && !it.warnings.concat().contains("go through"))
        })
        .await;
    });
}

#[test]
fn a_write_whose_relayed_answer_is_lost_has_an_unknown_outcome() {
    simulate(true, |cluster| async move {
        put(&cluster, 1, "k", "first").await.unwrap();
        let leader = cluster.leading(b"k").unwrap().1;
        let node = cut_from(&cluster, leader).await;
        put(&cluster, node, "k", "relayed").await.unwrap();
        cluster.network.set_filter(Box::new(move |from, _, kind| {
            from.0 != leader || kind != FrameKind::Relay
        }));
        assert_eq!(put(&cluster, node, "k", "last").await.unwrap_err().outcome(), Outcome::Unknown);
        assert_eq!(get(&cluster, leader, "k").await.unwrap().unwrap(), "last");
    });
}

#[test]
fn the_status_promises_no_failure_while_a_link_is_cut() {
    simulate(true, |cluster| async move {
        let table = TableSummary::new(&cluster.table().unwrap());
        let tolerance = || FaultTolerance::new(&table, cluster.statuses().iter());
        for millis in [200, 3_000, 60_000] {
            cluster.network.cut(NodeId(1), NodeId(2));
            tokio::time::sleep(Duration::from_millis(millis)).await;
            assert_eq!(tolerance().failures, Some(0), "after {millis} ms");
            assert!(tolerance().remedy().unwrap().starts_with("Node 1 cannot connect to node 2"));
            cluster.network.heal();
            until("it survives a failure", || tolerance().failures == Some(1)).await;
            assert_eq!(tolerance().remedy(), None);
        }
    });
}
