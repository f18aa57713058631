//! Replicas are replaced under writes, whoever stops in the middle.

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task;
use raftcache_core::cluster::membership::{MembershipStep, Replacement};
use raftcache_core::cluster::table::ReplicaPlacement;
use raftcache_core::types::{Consistency, NodeId, Outcome, ReplicaId};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::replica::members::Error;
use crate::shard_group::ShardGroup;
use crate::testing::kit::{Cluster, Options, get, put, soon};

const SEEDS: std::ops::Range<u64> = 1..7;
const FOUR: NodeId = NodeId(4);

/// The replica of node 4 takes the place of that of `leaves`.
fn replacement(leaves: NodeId) -> Replacement {
    let joins = ReplicaPlacement { replica: ReplicaId(FOUR.0), node: FOUR };
    Replacement {
        joins: vec![joins],
        leaves: vec![ReplicaId(leaves.0)],
        can_wait: false,
        take_back: false,
        confirmed: None,
    }
}

/// Three nodes with a few writes, and a fourth that is no member yet.
async fn four(seed: u64) -> Cluster {
    let mut cluster = Cluster::with(Options { seed, wal: true, ..Options::default() }).await;
    let (_, group) = cluster.leader(&[]).await;
    for n in 0..20 {
        put(&group, &format!("k{n}"), "1").await.unwrap();
    }
    cluster.join(FOUR).await;
    cluster
}

/// The next step at whichever node leads. The controller always says that the replacement stands.
async fn step(cluster: &Cluster, change: &Replacement) -> Result<MembershipStep, Error> {
    let (_, leader) = cluster.leader(&[]).await;
    confirmed(&leader, change.clone()).await
}

async fn confirmed(leader: &ShardGroup, mut change: Replacement) -> Result<MembershipStep, Error> {
    loop {
        match leader.replica().replace(&change, soon()).await {
            Ok(MembershipStep::Confirm { term }) => change.confirmed = Some(term),
            step => return step,
        }
    }
}

/// Drives until the replacement is done; comes back with the number of entries it took.
async fn drive(cluster: &Cluster, change: &Replacement) -> usize {
    let (deadline, mut entries) = (now() + Duration::from_secs(120), 0);
    loop {
        match step(cluster, change).await {
            Ok(MembershipStep::Done { .. }) => return entries,
            Ok(MembershipStep::Append(_)) => entries += 1,
            Ok(
                MembershipStep::Wait(_) | MembershipStep::HandOver | MembershipStep::Confirm { .. },
            )
            | Err(_) => {}
        }
        assert!(now() < deadline, "not done in time (seed {})", cluster.options.seed);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn check(cluster: &Cluster, voters: &[u64], written: &[String]) {
    let (_, leader) = cluster.leader(&[]).await;
    let now = leader.replica().configuration().unwrap().members;
    let voters: Vec<ReplicaId> = voters.iter().copied().map(ReplicaId).collect();
    assert!(now.voters.len() == 1 && now.voters[0].iter().eq(&voters), "{now:?}");
    assert!(now.nodes.keys().eq(&voters), "{now:?}");
    for key in written {
        let found = get(&leader, key, Consistency::Linearizable).await.unwrap();
        assert!(found.is_some(), "{key} is lost (seed {})", cluster.options.seed);
    }
}

/// Writes until `stop`; comes back with the keys that were acknowledged.
fn writer(groups: Vec<ShardGroup>, stop: CancellationToken) -> JoinHandle<Option<Vec<String>>> {
    task::spawn("writer", async move {
        let mut written = Vec::new();
        for n in 0.. {
            if stop.is_cancelled() {
                break;
            }
            let key = format!("w{n}");
            for group in &groups {
                if put(group, &key, "1").await.is_ok() {
                    written.push(key);
                    break;
                }
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        written
    })
}

#[tokio::test(start_paused = true)]
async fn a_promoted_replica_is_no_successor_until_it_has_sorted_its_keys() {
    let options = Options { wal: true, bytes_max: 64 << 20, ..Options::default() };
    let mut cluster = Cluster::with(options).await;
    let (node, leader) = cluster.leader(&[]).await;
    for n in 0..200 {
        put(&leader, &format!("k{n}"), &"v".repeat(8_000)).await.unwrap();
    }
    cluster.join(FOUR).await;
    let promoted = cluster.groups[&FOUR].replica();
    promoted.slow_long_entries(10_000);
    drive(&cluster, &replacement(cluster.others(node)[0])).await;
    let may_lead = || leader.replica().voters_behind().iter().any(|(id, _)| id.0 == FOUR.0);
    cluster.until("it sorts, and says so", |_| promoted.is_busy() && !may_lead()).await;
    cluster.until("it may lead", |_| may_lead()).await;
    assert!(!promoted.is_busy());
}

#[tokio::test(start_paused = true)]
async fn one_of_three_is_replaced_under_writes() {
    for seed in SEEDS {
        for leaves in [1, 2, 3].map(NodeId) {
            let cluster = four(seed).await;
            let stop = cluster.cancel.child_token();
            let writes = writer(cluster.groups.values().cloned().collect(), stop.clone());
            let entries = drive(&cluster, &replacement(leaves)).await;
            assert!(entries >= 3, "{entries} entries: a learner, both sets, the new one");
            stop.cancel();
            let written = writes.await.unwrap().unwrap();
            assert!(!written.is_empty());
            let voters: Vec<u64> = (1..=4).filter(|id| *id != leaves.0).collect();
            check(&cluster, &voters, &written).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_whose_node_is_gone_is_replaced() {
    for seed in SEEDS {
        let mut cluster = four(seed).await;
        let (leader, _) = cluster.leader(&[]).await;
        let gone = cluster.others(leader).into_iter().find(|node| *node != FOUR).unwrap();
        cluster.crash(gone).await;
        drive(&cluster, &replacement(gone)).await;
        let voters: Vec<u64> = (1..=4).filter(|id| *id != gone.0).collect();
        check(&cluster, &voters, &["k0".to_owned(), "k19".to_owned()]).await;
        cluster.wait_equal().await;
    }
}

/// The leader loses power in the middle of each step; whoever leads next goes on.
#[tokio::test(start_paused = true)]
async fn each_step_may_be_the_last_of_its_leader() {
    for seed in SEEDS {
        for last in 0..3 {
            let mut cluster = four(seed).await;
            let change = replacement(NodeId(3));
            let mut entries = 0;
            while entries < last {
                if let Ok(MembershipStep::Append(_)) = step(&cluster, &change).await {
                    entries += 1;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            let (old, leader) = cluster.leader(&[]).await;
            // In flight when the power goes.
            let last = change.clone();
            let going = task::spawn("last step", async move { confirmed(&leader, last).await });
            tokio::time::sleep(Duration::from_micros(700 * seed)).await;
            cluster.crash(old).await;
            drop(going.await);
            cluster.start_node(old, true).await.unwrap();
            drive(&cluster, &change).await;
            check(&cluster, &[1, 2, 4], &["k0".to_owned(), "k19".to_owned()]).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn one_that_does_not_answer_never_votes() {
    let cluster = four(7).await;
    let change = replacement(NodeId(3));
    assert!(
        matches!(step(&cluster, &change).await, Ok(MembershipStep::Append(_))),
        "it is a learner"
    );
    cluster.isolate(FOUR);
    // The time is the subject here: it answered before, and is silent for longer than an election.
    tokio::time::sleep(Duration::from_secs(5)).await;
    for _ in 0..50 {
        assert!(matches!(step(&cluster, &change).await, Ok(MembershipStep::Wait(_))));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.network.heal();
    drive(&cluster, &change).await;
    check(&cluster, &[1, 2, 4], &["k0".to_owned()]).await;
}

#[tokio::test(start_paused = true)]
async fn of_two_changes_of_one_configuration_the_second_is_refused() {
    let cluster = four(3).await;
    let (_, leader) = cluster.leader(&[]).await;
    let replica = leader.replica();
    let seen = replica.configuration().unwrap();
    assert!(seen.settled);
    let mut next = seen.members.clone();
    next.nodes.insert(ReplicaId(4), FOUR);
    replica.change_members(&seen, &next, soon()).await.unwrap();
    let again = replica.change_members(&seen, &seen.members, soon()).await.unwrap_err();
    assert!(matches!(again, Error::Refused(_)), "{again:?}");
    assert_eq!(again.outcome(), Outcome::Rejected);
    assert_eq!(replica.configuration().unwrap().members, next, "the first one stands");
}

/// Cut off with an entry that nobody else has: it is unknown what becomes of it, and whoever leads next
/// says so.
#[tokio::test(start_paused = true)]
async fn a_change_that_reaches_nobody_is_unknown() {
    for seed in SEEDS {
        let cluster = four(seed).await;
        let (old, leader) = cluster.leader(&[]).await;
        let seen = leader.replica().configuration().unwrap();
        let mut next = seen.members.clone();
        next.nodes.insert(ReplicaId(4), FOUR);
        cluster.isolate(old);
        let change = leader.replica().change_members(&seen, &next, now() + Duration::from_secs(1));
        let error = change.await.unwrap_err();
        assert_eq!(error.outcome(), Outcome::Unknown, "{error:?}");
        cluster.leader(&[old]).await;
        cluster.network.heal();
        drive(&cluster, &replacement(NodeId(3))).await;
        check(&cluster, &[1, 2, 4], &["k0".to_owned()]).await;
    }
}

/// The one that joins is lost while both sets of voters decide: back to the old ones.
#[tokio::test(start_paused = true)]
async fn a_joint_configuration_is_taken_back() {
    let mut cluster = four(5).await;
    let mut change = replacement(NodeId(3));
    loop {
        step(&cluster, &change).await.ok();
        let (_, leader) = cluster.leader(&[]).await;
        if leader.replica().configuration().unwrap().members.voters.len() == 2 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.crash(FOUR).await;
    change.take_back = true;
    drive(&cluster, &change).await;
    check(&cluster, &[1, 2, 3], &["k0".to_owned()]).await;
}
