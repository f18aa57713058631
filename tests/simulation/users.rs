//! Changes of users under faults, and nodes that start without having seen them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::auth::UserChange;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::random::Random;
use raftcache_base::transport::FrameKind;
use raftcache_core::types::{Error, Level, NodeId, Outcome, Reason};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::disks::{get, put};
use crate::plan::{Bug, Plan};
use crate::run;

const SETTLES: Duration = Duration::from_secs(15);

/// Nodes 1 to 3 hold the controller; 4 and 5 do not.
fn simulate(seed: u64, test: impl AsyncFnOnce(Arc<Cluster>)) {
    let plan = Plan { durable: true, drop_probability: 0.0, ..Plan::new(seed, Bug::None) };
    let plan = Plan { nodes: 5, founders_max: 3, shards: 1, ..plan };
    run::simulate(plan, test);
}

/// Adds a key pattern to the user `app`.
async fn grant(cluster: &Cluster, id: u64, pattern: &str) -> Result<usize, Error> {
    let change = UserChange::Set { name: "app".into(), rules: vec![pattern.to_owned().into()] };
    cluster.life(id).unwrap().service.change_users(change, now() + Duration::from_secs(5)).await
}

fn patterns(cluster: &Cluster, id: u64) -> BTreeSet<String> {
    let rules = cluster.life(id).unwrap().service.auth().user(b"app").map(|user| user.rules());
    rules
        .unwrap_or_default()
        .split(' ')
        .filter(|rule| rule.starts_with('~'))
        .map(str::to_owned)
        .collect()
}

async fn restart(cluster: &Cluster, id: u64) {
    cluster.crash(id);
    cluster.start(id).await;
}

#[test]
fn concurrent_changes_under_faults_converge_with_honest_outcomes_and_never_go_back() {
    for seed in 0..2 {
        simulate(seed, async |cluster| {
            let (mut random, mut outcomes) = (Random::new(seed), Vec::new());
            let mut seen = BTreeMap::new();
            for round in 0..10 {
                let [crashed, cut] = [(); 2].map(|()| 1 + random.bits() % 5);
                let changes = cluster.others(crashed).into_iter().map(async |id| {
                    let pattern = format!("~{round}:{id}");
                    (grant(&cluster, id, &pattern).await.map_err(|error| error.outcome()), pattern)
                });
                let faults = async {
                    sleep(Duration::from_millis(random.bits() % 60)).await;
                    cluster.deafen(cut);
                    restart(&cluster, crashed).await;
                    for _ in 0..200 {
                        for id in cluster.ids() {
                            let before =
                                seen.insert(id, patterns(&cluster, id)).unwrap_or_default();
                            assert!(seen[&id].is_superset(&before), "seed {seed}: n{id} went back");
                        }
                        sleep(Duration::from_millis(15)).await;
                    }
                    cluster.network.heal();
                };
                outcomes.extend(tokio::join!(join_all(changes), faults).0);
            }
            sleep(SETTLES).await;
            let last = patterns(&cluster, 1);
            assert!(
                last.len() >= 10 && (2..=5).all(|id| patterns(&cluster, id) == last),
                "seed {seed}"
            );
            for (outcome, pattern) in
                outcomes.iter().filter(|(outcome, _)| *outcome != Err(Outcome::Unknown))
            {
                assert_eq!(outcome.is_ok(), last.contains(pattern), "seed {seed}: {pattern}");
            }
        });
    }
}

/// A node of the release before would disable the user.
#[test]
fn a_rule_names_a_lock_command_only_from_its_level_on() {
    for first_build in [Level::FLOOR, Level::MAX] {
        run::simulate(Plan { first_build, ..Plan::steady(1, 1) }, async |cluster| {
            grant(&cluster, 1, "+set").await.unwrap();
            let granted = grant(&cluster, 1, "+lock.acquire").await;
            assert_eq!(granted.map(drop), first_build.allows(Level::LOCK_WAITS));
        });
    }
}

#[test]
fn a_controller_that_is_forced_on_a_lagging_node_gets_the_users_of_every_survivor() {
    simulate(5, async |cluster| {
        cluster.crash(1);
        grant(&cluster, 2, "~a").await.unwrap();
        cluster.crash(4);
        grant(&cluster, 2, "~b").await.unwrap();
        [2, 3, 5].into_iter().for_each(|id| cluster.crash(id));
        // Node 4 has users and no table. Node 1 learns of them only by the stranger's order.
        cluster.network.set_filter(Box::new(|_, _, kind| kind != FrameKind::Users));
        cluster.start(1).await;
        cluster.start(4).await;
        sleep(SETTLES).await;
        cluster.network.set_filter(Box::new(|_, _, _| true));
        let life = cluster.life(1).unwrap();
        let recover = || life.service.recover([2, 3].map(NodeId).into(), true, now() + SETTLES);
        assert_eq!(recover().await.unwrap_err().reason, Reason::NotReady);
        sleep(Duration::from_millis(1)).await;
        assert!(recover().await.unwrap().users.records["app"].rules.contains("~a"));
        cluster.start(5).await;
        sleep(SETTLES).await;
        assert!(cluster.table().unwrap().users.records["app"].rules.contains("~a ~b"));
        assert_eq!([1, 4, 5].map(|id| patterns(&cluster, id).len()), [2; 3]);
    });
}

#[test]
fn a_node_that_cannot_register_still_forwards_in_a_cluster_without_users() {
    simulate(5, async |cluster| {
        cluster
            .network
            .set_filter(Box::new(|from, _, kind| from.0 != 5 || kind != FrameKind::Control));
        restart(&cluster, 5).await;
        sleep(Duration::from_secs(1)).await;
        put(&cluster, 5, "k", "v").await.unwrap();
        assert!(get(&cluster, 5, "k").await.unwrap().is_some());
        grant(&cluster, 1, "~a").await.unwrap();
    });
}
