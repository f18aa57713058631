//! The number of replicas changes while clients work and faults strike.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::random::Random;
use raftcache_core::cluster::machine::preview::table_after;
use raftcache_core::cluster::machine::{ChangeNode, NodeChange, Order};
use raftcache_core::testing::probe::{self, Probe};
use raftcache_core::types::{GroupId, NodeId, ShardId};
use tokio::time::{sleep, timeout};

use crate::book::Book;
use crate::cluster::Cluster;
use crate::plan::{Bug, Plan};
use crate::run::{
    Clients, beside_faults, first_seeds, heals, in_virtual_time, simulate, started, try_all,
    with_seeded_sizes,
};

const PATIENCE: Duration = Duration::from_secs(60);

/// False if the order is refused, or its outcome is unknown.
async fn order(cluster: &Cluster, at: u64, order: Order) -> bool {
    let Some(life) = cluster.life(at) else { return false };
    let answer = life.serve(life.service.order(order, now() + Duration::from_secs(5))).await;
    answer.is_some_and(|answer| answer.is_ok())
}

/// Liveness: exactly `count` replicas of every group run, and their logs name just these as voters. No shard restarted.
async fn reaches(cluster: &Cluster, count: u16) -> Result<(), String> {
    let until = now() + PATIENCE;
    loop {
        let (table, running) = (cluster.table().expect("somebody runs"), cluster.replicas());
        if cluster.generations().values().any(|generation| generation.0 > 1) {
            return Err(format!("a shard restarted empty: {:?}", table.alarms));
        }
        let wrong = table.groups().find(|(id, group)| {
            let voters =
                vec![BTreeSet::from_iter(group.placed.iter().map(|placed| placed.replica))];
            let found = running.iter().filter(|of| of.group == *id).map(|of| of.voters.clone());
            group.placed.len() != usize::from(count)
                || Vec::from_iter(found) != vec![voters; count.into()]
        });
        let Some((id, group)) = wrong else { return Ok(()) };
        if now() >= until {
            let found = Vec::from_iter(running.iter().filter(|of| of.group == id));
            return Err(format!("liveness: {id} has not {count} replicas: {group:?} {found:?}"));
        }
        sleep(Duration::from_millis(200)).await;
    }
}

async fn under_faults(plan: Plan) -> Vec<String> {
    let (book, mut random) = (Book::new(), Random::new(plan.seed ^ 0x135));
    // In memory, a single replica would not survive its node's crash.
    let counts = if plan.durable { [3, 5, 1, 5, 3, 1] } else { [5, 3, 5, 3, 5, 3] };
    let cluster = started(plan).await.expect("the cluster forms");
    let (mut violations, accepted) = beside_faults(&cluster, &book, async |_| {
        let mut accepted = 0;
        for count in counts.repeat(2) {
            let is_accepted =
                order(&cluster, 1 + random.bits() % 5, Order::SetReplicas(count)).await;
            book.note(format_args!("replicas set {count}: {is_accepted}"));
            accepted += u32::from(is_accepted);
            // A short pause overtakes the running change.
            let pause_max_ms = if random.bits().is_multiple_of(3) { 100 } else { 4_000 };
            sleep(Duration::from_millis(random.bits() % pause_max_ms)).await;
        }
        accepted
    })
    .await;
    assert!(accepted > 1, "the count never changed");
    for node in cluster.ids().into_iter().map(NodeId) {
        let join = Order::ChangeNode(ChangeNode { node, change: NodeChange::Join });
        assert!(order(&cluster, 1, join).await, "{violations:?}");
    }
    assert!(order(&cluster, 1, Order::SetReplicas(3)).await, "{violations:?}");
    violations.extend(reaches(&cluster, 3).await.err());
    violations
}

#[test]
fn the_count_changes_under_faults() {
    try_all(&first_seeds("RESIZE_SEEDS", 4), |seed| {
        let durable = !seed.is_multiple_of(4);
        let founders_max = if durable { 1 } else { 3 };
        let plan = Plan { nodes: 5, founders_max, durable, ..Plan::new(seed, Bug::None) };
        with_seeded_sizes(seed, Box::pin(under_faults(plan)))
    });
}

async fn crash_at(plan: Plan, count: u16, step: Probe, victim: u64) -> Vec<String> {
    let (book, cluster) = (Book::new(), started(plan).await.expect("the cluster forms"));
    let clients = Clients::start(&cluster, &book);
    sleep(Duration::from_millis(500)).await;
    let ((crashed, has_crashed), inner) = (tokio::sync::oneshot::channel(), Arc::clone(&cluster));
    probe::at(step, move || {
        inner.crash(victim);
        crashed.send(()).expect("the test waits");
    });
    // The crash may take the answer with it.
    order(&cluster, 2, Order::SetReplicas(count)).await;
    timeout(PATIENCE, has_crashed).await.expect("the step is reached").unwrap();
    sleep(Duration::from_secs(2)).await;
    cluster.start(victim).await;
    let mut violations = Vec::from_iter(reaches(&cluster, count).await.err());
    clients.finish().await;
    violations.extend(heals(&cluster, &book).await);
    assert_eq!(cluster.generations()[&ShardId(0)].0, 1, "INV-2");
    violations.extend(book.close(&cluster.plan).0);
    violations
}

#[test]
fn a_controller_can_be_forced_if_its_only_future_voter_is_lost() {
    // The shard has one replica already, so only the controller shrinks.
    simulate(Plan { replicas: 1, ..Plan::steady(1, 1) }, async |cluster| {
        let planned = table_after(&cluster.table().unwrap(), Order::SetReplicas(1)).unwrap();
        let (stays, inner) = (planned.controller[0].node, Arc::clone(&cluster));
        probe::at(Probe::VotersJoint, move || inner.crash(stays.0));
        assert!(order(&cluster, 1, Order::SetReplicas(1)).await);
        sleep(Duration::from_secs(20)).await;
        assert_eq!(cluster.leader_of(GroupId::CONTROLLER), None);
        let life = cluster.life(1).unwrap();
        life.service.recover([stays].into(), false, now() + PATIENCE).await.unwrap();
        reaches(&cluster, 1).await.unwrap();
    });
}

#[test]
fn a_shrink_to_one_keeps_other_replicas_than_those_of_a_dead_node() {
    // Each node is to keep one shard. Without a pause, a leader may still transfer to the dead node.
    for (victim, pause_s) in [(1, 0), (2, 0), (3, 0), (1, 5)] {
        simulate(Plan { durable: true, ..Plan::steady(victim, 3) }, async |cluster| {
            let book = Book::new();
            let clients = Clients::start(&cluster, &book);
            sleep(Duration::from_millis(500)).await;
            clients.finish().await;
            cluster.crash(victim);
            sleep(Duration::from_secs(pause_s)).await;
            assert!(order(&cluster, cluster.others(victim)[0], Order::SetReplicas(1)).await);
            reaches(&cluster, 1).await.unwrap();
            assert!(cluster.table().unwrap().gone.is_empty());
            cluster.start(victim).await;
            let mut violations = Vec::from_iter(heals(&cluster, &book).await);
            violations.extend(reaches(&cluster, 1).await.err());
            violations.extend(book.close(&cluster.plan).0);
            assert!(violations.is_empty(), "node {victim}: {violations:?}");
            assert!(cluster.table().unwrap().silent.is_empty());
        });
    }
}

#[test]
fn any_node_may_crash_at_any_step() {
    let mut cases = Vec::new();
    // Where the controller has the new count already, only the shard reaches the steps.
    for (founders, from, to) in [(1u64, 1, 3u16), (3, 1, 3), (5, 3, 5), (5, 5, 3), (3, 3, 1)] {
        for step in [Probe::ReplacementConfirmed, Probe::VotersJoint, Probe::VotersChanged] {
            for (victim, durable) in (1..=founders.max(3)).flat_map(|id| [(id, true), (id, false)])
            {
                // A single replica is on node 1.
                if durable || victim > 1 || (from > 1 && to > 1) {
                    cases.push((cases.len() as u64, (founders, from, to), step, victim, durable));
                }
            }
        }
    }
    try_all(&cases, |(seed, (founders_max, replicas, to), step, victim, durable)| {
        let nodes = u64::max(founders_max, 3);
        let plan = Plan {
            nodes,
            founders_max,
            replicas,
            shards: 1,
            durable,
            ..Plan::new(seed, Bug::None)
        };
        in_virtual_time(seed, Box::pin(crash_at(plan, to, step, victim)))
    });
}
