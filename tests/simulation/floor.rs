//! A cluster below the floor serves no client, and raises itself.
//!
//! A simulated old build is today's code with a lower highest level. It serves no client either, so these tests log their
//! keys past the service.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::random::Random;
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::machine::{ChangeShards, ClusterCommand, Order};
use raftcache_core::cluster::pop_delivery::PopDelivery;
use raftcache_core::cluster::table::OnMajorityLoss;
use raftcache_core::codec::log_record::encode_batch;
use raftcache_core::shard::machine::Machine;
use raftcache_core::text::units::time::{ms, secs};
use raftcache_core::types::{
    Batch, Command, Condition, EvictionPolicy, Expiry, Level, Reason, Set, ShardId, Value,
    ValueKind, Write,
};
use raftcache_front::admin::upgrade_page::upgrade_page;
use raftcache_service::{NodeStatus, RecoverShard};
use tokio::time::{sleep, timeout};

use crate::book::Book;
use crate::cluster::Cluster;
use crate::disks::{get, put, until};
use crate::plan::Plan;
use crate::run::{equal, formed, in_virtual_time, try_all};

const OLD_LEVELS: [Level; 4] = [Level::ONE, Level::TWO, Level::THREE, Level::FOUR];
const KEYS: usize = 20;
/// Longer than the raise waits for a silent node.
const LONG_WAIT: Duration = Duration::from_secs(90);

fn plan(first_build: Level) -> Plan {
    Plan { first_build, ..Plan::steady(2, 2) }
}

/// Starts all nodes, and runs `test` before they have formed their cluster. No task may panic.
fn simulate_start<T>(plan: Plan, test: impl AsyncFnOnce(Arc<Cluster>) -> T) -> T {
    let seed = plan.seed;
    let run = async {
        let cluster = Cluster::new(plan);
        cluster.restart(&cluster.ids()).await;
        test(cluster).await
    };
    let (outcome, panics) = in_virtual_time(seed, Box::pin(run));
    assert!(panics.is_empty(), "seed {seed}: {panics:?}");
    outcome
}

/// Runs `test` on a cluster at the level of `plan.first_build`, whose leaderships have come to rest.
pub fn simulate_old<T>(plan: Plan, test: impl AsyncFnOnce(Arc<Cluster>) -> T) -> T {
    simulate_start(plan, async |cluster| {
        cluster.form_at(cluster.plan.first_build).await;
        let lacks_only_floor = |status: &NodeStatus| match &status.not_ready_because[..] {
            [reason] => reason.contains("serves clients from"),
            _ => false,
        };
        until("the old cluster runs", || cluster.statuses().iter().all(lacks_only_floor)).await;
        sleep(secs(20)).await;
        test(cluster).await
    })
}

/// Logs all keys at all shards. Each shard keeps its own.
async fn log_keys(cluster: &Cluster) {
    let set = |n: usize| {
        let value = Value { data: n.to_string().into(), kind: ValueKind::Text };
        let set = Set::new(format!("k{n}").into(), value, Expiry::Never, Condition::Always);
        Write::from(Command::Set(set))
    };
    let batch = Batch { writes: (0..KEYS).map(set).collect(), ..Batch::default() };
    for (_, group) in cluster.groups() {
        if group.replica().is_leader() {
            group.replica().propose(encode_batch(&batch), now() + secs(5)).await.unwrap();
        }
    }
}

/// Stops all nodes, and starts these with the new build.
async fn upgrade(cluster: &Cluster, ids: &[u64]) {
    cluster.ids().into_iter().for_each(|id| cluster.crash(id));
    ids.iter().for_each(|id| cluster.install(*id, Level::MAX));
    cluster.restart(ids).await;
}

fn reasons(cluster: &Cluster, id: u64) -> String {
    cluster.life(id).unwrap().service.status().not_ready_because.join("; ")
}

fn directories(cluster: &Cluster) -> Vec<Level> {
    cluster.statuses().iter().map(|status| status.levels.directory_level).collect()
}

fn shard_levels(cluster: &Cluster) -> Vec<Level> {
    cluster.groups().iter().map(|(_, group)| group.replica().with_machine(Machine::level)).collect()
}

/// The running nodes open at the floor, with the old defaults, all keys and equal replicas.
async fn check_opens(cluster: &Cluster) {
    formed(cluster).await.unwrap();
    for n in 0..KEYS {
        let value = get(cluster, 1, &format!("k{n}")).await.unwrap();
        assert_eq!(value, Some(Bytes::from(n.to_string())));
    }
    until("all replicas and directories are at the floor", || {
        shard_levels(cluster).into_iter().chain(directories(cluster)).all(|at| at == Level::FLOOR)
    })
    .await;
    put(cluster, 2, "new", "v").await.unwrap();
    let table = cluster.table().unwrap();
    assert_eq!(
        (table.level, table.eviction.policy, table.formed.on_majority_loss, table.pop_delivery),
        (Level::FLOOR, EvictionPolicy::Lru, OnMajorityLoss::Empty, PopDelivery::AtMostOnce)
    );
    equal(cluster, &Book::new()).await.unwrap();
    assert_eq!(cluster.digest_mismatches(), 0);
}

#[test]
fn an_old_cluster_ends_its_moves_and_opens() {
    for level in OLD_LEVELS {
        simulate_old(plan(level), async |cluster| {
            log_keys(&cluster).await;
            cluster.propose(ClusterCommand::ChangeShards(ChangeShards::Add { shards: 3 })).await;
            until("slots are to move", || cluster.slots_left() > 0).await;
            upgrade(&cluster, &cluster.ids()).await;
            check_opens(&cluster).await;
            assert_eq!((cluster.slots_left(), cluster.table().unwrap().shards.len()), (0, 3));
        });
    }
}

#[test]
fn an_older_build_blocks_the_raise_and_is_named() {
    simulate_old(plan(Level::FOUR), async |cluster| {
        log_keys(&cluster).await;
        upgrade(&cluster, &[1, 2]).await;
        cluster.start(3).await;
        sleep(LONG_WAIT).await;
        let why = reasons(&cluster, 1);
        assert!(why.contains(&format!("node 3 does not have {}", Level::FLOOR)), "{why}");
        let service = cluster.life(1).unwrap().service.clone();
        let missing = upgrade_page(&*service, now() + secs(5)).await.missing;
        assert_eq!(missing, ["node 3 has a build of level 4"]);
        assert_eq!(directories(&cluster), [Level::FOUR; 3]);

        assert_eq!(get(&cluster, 1, "k0").await.unwrap_err().reason, Reason::NotReady);
        assert_eq!(put(&cluster, 1, "k0", "v").await.unwrap_err().reason, Reason::NotReady);
        let refused = service.order(Order::AddShards(1), now() + secs(5)).await.unwrap_err();
        assert!(matches!(refused.reason, Reason::UpgradeWaits { .. }), "{refused}");
        let recover =
            RecoverShard { shard: ShardId(0), replica: None, next: 0, allow_eviction: false };
        let refused = service.recover_shard(recover, now() + secs(5)).await.unwrap_err();
        assert!(refused.to_string().contains("raftcache migrations --cancel"), "{refused}");
        let stop = Order::ChangeShards(ChangeShards::Stop);
        service.order(stop, now() + secs(5)).await.unwrap();
        let groups = cluster.groups();
        assert!(groups.iter().all(|(id, group)| *id == 3 || group.replica().is_reluctant()));

        cluster.install(3, Level::MAX);
        cluster.restart(&[3]).await;
        check_opens(&cluster).await;
        until("all replicas would lead", || {
            cluster.groups().iter().all(|(_, group)| !group.replica().is_reluctant())
        })
        .await;
    });
}

#[test]
fn an_old_build_that_was_left_out_stops_and_the_new_build_opens_its_directory() {
    simulate_old(plan(Level::FOUR), async |cluster| {
        log_keys(&cluster).await;
        upgrade(&cluster, &[1, 2]).await;
        sleep(secs(50)).await;
        let why = reasons(&cluster, 1);
        assert!(why.contains("a silent node is left out after 60 s"), "{why}");
        assert_eq!(directories(&cluster), [Level::FOUR; 2]);
        check_opens(&cluster).await;

        cluster.start(3).await;
        let refusal = format!("the cluster is at {}, and this build has only", Level::FLOOR);
        until("the old build gives up", || reasons(&cluster, 3).contains(&refusal)).await;
        assert!(cluster.groups().iter().all(|(id, _)| *id != 3));
        assert_eq!(directories(&cluster)[2], Level::FOUR);

        cluster.install(3, Level::MAX);
        cluster.restart(&[3]).await;
        check_opens(&cluster).await;
    });
}

#[test]
fn a_running_node_that_was_left_out_raises_its_directory() {
    simulate_old(plan(Level::FOUR), async |cluster| {
        log_keys(&cluster).await;
        cluster.network.set_filter(Box::new(|_, _, kind| kind != FrameKind::Level));
        upgrade(&cluster, &cluster.ids()).await;
        sleep(secs(50)).await;
        check_opens(&cluster).await;
    });
}

/// How far the raise has come.
#[derive(Clone, Copy, Debug)]
enum RaiseStep {
    OneDirectory,
    AllDirectories,
    Table,
    ShardRises,
    OneShard,
}

impl RaiseStep {
    fn is_reached(self, cluster: &Cluster) -> bool {
        match self {
            RaiseStep::OneDirectory => directories(cluster).contains(&Level::FLOOR),
            RaiseStep::AllDirectories => directories(cluster) == [Level::FLOOR; 3],
            RaiseStep::Table => cluster.table().unwrap().reaches_floor(),
            RaiseStep::ShardRises => shard_levels(cluster).iter().any(|at| *at > Level::ONE),
            RaiseStep::OneShard => shard_levels(cluster).contains(&Level::FLOOR),
        }
    }
}

fn crash_at((step, victims): (RaiseStep, &[u64])) {
    // Each step takes longer than the pause between two looks.
    simulate_old(Plan { delay: ms(3)..ms(6), ..plan(Level::ONE) }, async |cluster| {
        log_keys(&cluster).await;
        upgrade(&cluster, &cluster.ids()).await;
        let reached = async {
            while !step.is_reached(&cluster) {
                sleep(ms(1)).await;
            }
        };
        timeout(LONG_WAIT, reached).await.expect("the step is reached");
        cluster.restart(victims).await;
        check_opens(&cluster).await;
    });
}

#[test]
fn a_crash_at_each_step_of_the_raise_leaves_equal_replicas() {
    use RaiseStep::{AllDirectories, OneDirectory, OneShard, ShardRises, Table};
    let victims: [&[u64]; 4] = [&[1], &[2], &[3], &[1, 2, 3]];
    let steps = [OneDirectory, AllDirectories, Table, ShardRises, OneShard];
    let cases = Vec::from_iter(steps.into_iter().flat_map(|step| victims.map(|ids| (step, ids))));
    try_all(&cases, |case| {
        crash_at(case);
        Default::default()
    });
}

fn is_formed(cluster: &Cluster) -> bool {
    cluster.table().unwrap().cluster_id != 0
}

#[test]
fn a_new_cluster_waits_for_a_silent_founder() {
    simulate_start(plan(Level::MAX), async |cluster| {
        cluster.network.set_filter(Box::new(|_, _, kind| kind != FrameKind::Level));
        sleep(LONG_WAIT).await;
        assert!(!is_formed(&cluster));
        cluster.network.set_filter(Box::new(|_, _, _| true));
        formed(&cluster).await.unwrap();
        assert_eq!(cluster.table().unwrap().level, Level::MAX);
    });
}

#[test]
fn a_new_cluster_waits_for_a_founder_whose_build_lacks_the_floor() {
    simulate_start(plan(Level::FOUR), async |cluster| {
        upgrade(&cluster, &[1, 2]).await;
        cluster.start(3).await;
        sleep(LONG_WAIT).await;
        assert!(!is_formed(&cluster));
        cluster.install(3, Level::MAX);
        cluster.restart(&[3]).await;
        formed(&cluster).await.unwrap();
        assert_eq!(cluster.table().unwrap().level, Level::MAX);
    });
}

#[test]
fn a_new_cluster_does_not_wait_for_the_lost_directory_of_a_founder() {
    simulate_start(plan(Level::MAX), async |cluster| {
        cluster.network.set_filter(Box::new(|_, _, kind| kind != FrameKind::Level));
        sleep(secs(20)).await;
        cluster.crash(3);
        cluster.replace_disks(3, &mut Random::new(1));
        cluster.start(3).await;
        cluster.network.set_filter(Box::new(|_, _, _| true));
        until("the cluster forms", || is_formed(&cluster)).await;
        assert_eq!(cluster.table().unwrap().level, Level::MAX);
    });
}
