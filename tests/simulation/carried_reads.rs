//! Forwarded reads carry their confirmation between whole nodes. `crates/raft/src/tests/traps/carried.rs` tests each rule.

use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::{Consistency, Get, Query, ShardAnswer, ShardOp};
use raftcache_raft::metrics::RaftMetrics;
use raftcache_raft::safeguards::RaftSafeguards as _;
use raftcache_service::{Operation, Response};

use crate::cluster::Cluster;
use crate::disks::{ask, put, simulate, until};

async fn shows_old(cluster: &Cluster, id: u64) -> bool {
    let read = ShardOp::Read {
        query: Query::Get(Get { key: "k".into() }),
        consistency: Consistency::Quorum,
    };
    match ask(cluster, id, Operation::Shard(read)).await {
        Ok(Response::Shard(ShardAnswer::Read { answer, .. })) => {
            answer.into_found().unwrap().value.data == "old"
        }
        Ok(other) => panic!("{other:?}"),
        Err(_) => false,
    }
}

#[test]
fn a_read_at_a_follower_needs_no_round_of_the_leader() {
    simulate(true, |cluster| async move {
        put(&cluster, 1, "k", "old").await.unwrap();
        cluster.network.set_filter(Box::new(|_, _, kind| kind != FrameKind::Confirm));
        let carried = || cluster.counted(|metrics| metrics.of::<RaftMetrics>().carried_reads.get());
        let before = carried();
        for follower in cluster.others(cluster.leading(b"k").unwrap().1) {
            assert!(shows_old(&cluster, follower).await);
        }
        assert_eq!(carried() - before, 2);
    });
}

/// The leader hands over and hears only forwarded frames. A follower with an outdated view still forwards to it.
fn read_through_an_outdated_follower(is_stale: bool) {
    simulate(true, |cluster| async move {
        put(&cluster, 1, "k", "old").await.unwrap();
        // Without log time, a successor writes only after the old leader has given up.
        cluster.await_successors().await;
        let old = cluster.leading(b"k").unwrap().1;
        let [next, follower] = cluster.others(old)[..] else { panic!("three nodes") };
        assert!(shows_old(&cluster, follower).await);
        let groups = cluster.groups();
        let replicas = |node| {
            groups.iter().filter(move |(id, _)| *id == node).map(|(_, group)| group.replica())
        };
        let pairs =
            Vec::from_iter(replicas(old).zip(replicas(next)).filter(|(of, _)| of.is_leader()));
        let is_level =
            || pairs.iter().all(|(of, to)| of.voters_behind().contains(&(to.key().replica, 0)));
        until("the successor has the log", is_level).await;
        cluster.process(follower).starve("leader watch");
        cluster
            .network
            .set_filter(Box::new(move |_, to, kind| kind == FrameKind::Forward || to.0 != old));
        let deadline = now() + Duration::from_millis(50);
        let handed = join_all(
            pairs.iter().map(|(of, to)| of.hand_over_to(Some(to.key().replica), deadline)),
        )
        .await;
        assert!(handed.iter().all(Result::is_err), "the old leader hears of no successor");
        put(&cluster, next, "k", "new").await.unwrap();
        let took = deadline.elapsed();
        assert_eq!(shows_old(&cluster, follower).await, is_stale, "the write took {took:?}");
    });
}

#[test]
fn a_deposed_leader_answers_no_forwarded_read() {
    read_through_an_outdated_follower(false);
}

#[test]
fn without_the_logged_vote_or_its_comparison_a_forwarded_read_is_stale() {
    for safeguard in [Safeguard::ConfirmedByVote, Safeguard::CarriedSameVote] {
        let _out = disable(safeguard);
        read_through_an_outdated_follower(true);
    }
}
