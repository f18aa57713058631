//! Restarts: a blank log under an old id, and a voter that forgot the leader's lease.

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::now;
use raftcache_core::codec::log_record::encode_batch;
use raftcache_core::shard::machine::Lookup;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::{Batch, Consistency, Error, Expiry, Level, NodeId};

use crate::replica::StartError;
use crate::safeguards::RaftSafeguards as _;
use crate::shard_group::ShardGroup;
use crate::testing::kit::{Cluster, Options, get, put, set, soon};

const SEEDS: std::ops::Range<u64> = 1..9;

async fn durable(seed: u64) -> Cluster {
    Cluster::with(Options { seed, wal: true, ..Options::default() }).await
}

/// A write is acknowledged by the leader and `amnesiac`; `cut_off` has never heard of it.
async fn write_to_two(cluster: &Cluster) -> (NodeId, NodeId, NodeId) {
    let (leader, group) = cluster.leader(&[]).await;
    let others = cluster.others(leader);
    put(&group, "before", "1").await.unwrap();
    cluster.wait_equal().await;
    let (amnesiac, cut_off) = (others[0], others[1]);
    cluster.isolate(cut_off);
    put(&group, "acknowledged", "1").await.unwrap();
    (leader, amnesiac, cut_off)
}

#[tokio::test(start_paused = true)]
async fn a_replica_whose_log_is_gone_does_not_run_under_its_old_id() {
    for seed in SEEDS {
        let mut cluster = durable(seed).await;
        let (_, amnesiac, _) = write_to_two(&cluster).await;
        cluster.crash(amnesiac).await;
        cluster.nodes[&amnesiac].disk.wipe();
        let started = cluster.start_node(amnesiac, true).await;
        assert!(matches!(started, Err(StartError::LogLost(_))), "seed {seed}: {started:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_keeps_its_log_keeps_what_was_acknowledged() {
    for seed in SEEDS {
        let mut cluster = durable(seed).await;
        let (leader, voter, _) = write_to_two(&cluster).await;
        cluster.crash(voter).await;
        cluster.start_node(voter, true).await.unwrap();
        cluster.network.heal();
        cluster.isolate(leader);
        let (_, group) = cluster.leader(&[leader]).await;
        let read = get(&group, "acknowledged", Consistency::Linearizable).await.unwrap();
        assert!(read.is_some(), "INV-2, seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_blank_restart_under_the_old_id_loses_acknowledged_writes() {
    let mut lost = 0;
    for seed in SEEDS {
        let mut cluster = durable(seed).await;
        let (leader, amnesiac, _) = write_to_two(&cluster).await;
        cluster.crash(amnesiac).await;
        cluster.nodes[&amnesiac].disk.wipe();
        // The check is taken out: nobody remembers that this id has been in use.
        cluster.start_node(amnesiac, false).await.unwrap();
        cluster.network.heal();
        cluster.isolate(leader);
        let (_, group) = cluster.leader(&[leader]).await;
        let read = get(&group, "acknowledged", Consistency::Linearizable).await.unwrap();
        lost += u64::from(read.is_none());
    }
    assert!(lost > 0, "without the check acknowledged writes are lost; if not, it is not needed");
}

/// Proposes past the batcher: a leader whose voters have all restarted stamps nothing for a second, which is
/// longer than a lease. What is tested here is what openraft does by itself.
async fn propose(group: &ShardGroup, value: &str) -> Result<(), Error> {
    let batch = Batch { writes: vec![set("k", value, Expiry::Never)], ..Batch::default() };
    group.replica().propose(encode_batch(&batch), soon()).await.map(|_| ())
}

fn value(group: &ShardGroup) -> Option<Bytes> {
    group.replica().with_machine(|machine| match machine.get(b"k", 0) {
        Lookup::Found(found) => Some(found.value.data),
        Lookup::Absent | Lookup::DueAt(_) => None,
    })
}

/// The old leader is cut off and a voter restarts within its lease. Returns a stale lease read and
/// how long after the restart it was seen.
async fn restart_inside_the_lease(seed: u64) -> Option<Duration> {
    // From the floor on, a lease over such fast links ends before any election.
    let mut options = Options { seed, level: Level::FOUR, wal: true, ..Options::default() };
    // A longer lease than by default, so that an election and a write fit into it.
    options.settings.election_max = Duration::from_millis(1_500);
    let mut cluster = Cluster::with(options).await;
    let (old, old_group) = cluster.leader(&[]).await;
    propose(&old_group, "old").await.unwrap();
    cluster.wait_equal().await;
    // Both voters restart at the very moment the leader is cut off: neither knows of the lease.
    let voters = cluster.others(old);
    cluster.isolate(old);
    for voter in &voters {
        cluster.crash(*voter).await;
    }
    // openraft waits for one lease after a restart, but for one of the new length.
    cluster.options.settings.heartbeat = Duration::from_millis(50);
    cluster.options.settings.election_min = Duration::from_millis(150);
    cluster.options.settings.election_max = Duration::from_millis(300);
    for voter in &voters {
        cluster.start_node(*voter, true).await.unwrap();
    }
    let restarted = now();
    let mut written = false;
    while now() - restarted < Duration::from_secs(4) {
        for voter in &voters {
            let group = &cluster.groups[voter];
            if !written && group.replica().is_leader() {
                written = propose(group, "new").await.is_ok();
            }
        }
        if written
            && old_group.replica().leased_term().is_some()
            && value(&old_group).as_deref() == Some(b"old")
        {
            return Some(now() - restarted);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(written, "the restarted voters elect a leader in the end (seed {seed})");
    None
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_restarts_keeps_the_lease_it_forgot() {
    for seed in SEEDS {
        let stale = restart_inside_the_lease(seed).await;
        assert_eq!(stale, None, "stale lease read that long after the restart (seed {seed})");
    }
}

#[tokio::test(start_paused = true)]
async fn without_the_guard_lease_reads_go_stale() {
    let _out = disable(Safeguard::RestartGuard);
    let mut stale = 0;
    for seed in SEEDS {
        stale += u64::from(restart_inside_the_lease(seed).await.is_some());
    }
    assert!(stale > 0, "without the guard lease reads go stale; if not, it is not needed");
}
