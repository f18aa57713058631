//! `cluster.linearizable_reads` is a setting of each node, and changes while the cluster serves.

use std::time::Duration;

use raftcache_core::cluster::table::LinearizableReads::{self, Lease, Quorum};
use raftcache_core::text::units::time::ms;
use raftcache_node::config::Config;
use raftcache_raft::metrics::RaftMetrics;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::disks::{get, put, until};
use crate::plan::Plan;
use crate::run::{self, formed};

/// One shard on a local network, with the key `k`.
fn simulate(reads: LinearizableReads, test: impl AsyncFnOnce(&Cluster)) {
    let delay = Duration::from_micros(100)..ms(1);
    let plan = Plan { delay, reads, reorder: false, ..Plan::steady(1, 1) };
    run::simulate(plan, async |cluster| {
        put(&cluster, 1, "k", "old").await.unwrap();
        test(&cluster).await;
    });
}

/// The leader, once it has come to rest.
async fn leader(cluster: &Cluster) -> u64 {
    let table = cluster.table().unwrap();
    let preferred = table.shards.values().next().unwrap().replicas[0].node.0;
    until("the preferred replica leads", || {
        cluster.leading(b"k").is_some_and(|leading| leading.1 == preferred)
    })
    .await;
    get(cluster, preferred, "k").await.unwrap();
    preferred
}

/// The lease reads so far: served, and fallbacks.
fn counts(cluster: &Cluster) -> [u64; 2] {
    ["served", "fallback"].map(|result| {
        cluster
            .counted(|all| all.of::<RaftMetrics>().lease_reads.with_label_values(&[result]).get())
    })
}

/// How a default read at node `id` is confirmed, although the leader has a lease. The node's status must agree.
async fn confirmed_by(cluster: &Cluster, id: u64) -> LinearizableReads {
    cluster.request_leases(leader(cluster).await).await;
    let [served, fallbacks] = counts(cluster);
    assert_eq!(get(cluster, id, "k").await.unwrap().unwrap(), "old");
    let reads = if counts(cluster) == [served, fallbacks] { Quorum } else { Lease };
    assert_eq!(counts(cluster), [served + u64::from(reads == Lease), fallbacks]);
    assert_eq!(cluster.life(id).unwrap().service.status().linearizable_reads, reads);
    reads
}

/// INV-1 must not rest on clocks unless an operator asks for it.
#[test]
fn quorum_is_the_default() {
    simulate(Config::default().cluster.linearizable_reads, async |cluster| {
        for id in cluster.ids() {
            assert_eq!(confirmed_by(cluster, id).await, Quorum);
        }
    });
}

#[test]
fn each_node_overrides_the_first_value_at_once_and_after_a_restart() {
    for (first, other) in [(Quorum, Lease), (Lease, Quorum)] {
        simulate(first, async |cluster| {
            let leader_id = leader(cluster).await;
            let followers = cluster.others(leader_id);
            for (changed, unset) in [(leader_id, followers[0]), (followers[0], followers[1])] {
                cluster.set_reads(changed, other);
                assert_eq!(confirmed_by(cluster, changed).await, other);
                assert_eq!(confirmed_by(cluster, unset).await, first);
            }
            cluster.restart(&followers[..1]).await;
            formed(cluster).await.unwrap();
            assert_eq!(confirmed_by(cluster, followers[0]).await, other);
            cluster.set_reads(followers[0], first);
            assert_eq!(confirmed_by(cluster, followers[0]).await, first);
        });
    }
}

#[test]
fn a_read_without_a_lease_counts_as_a_fallback() {
    simulate(Quorum, async |cluster| {
        let id = leader(cluster).await;
        // The idle time under test: the promises of the group's first appends end.
        sleep(ms(5_000)).await;
        cluster.set_reads(id, Lease);
        assert_eq!(get(cluster, id, "k").await.unwrap().unwrap(), "old");
        assert_eq!(counts(cluster), [0, 1]);
    });
}
