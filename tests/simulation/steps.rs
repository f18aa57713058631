//! A replica moves to another node while clients work, and somebody is killed at each step of it. However far it was, it
//! comes to its end by itself, and nothing that was acknowledged is lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{ChangeNode, NodeChange, Order};
use raftcache_core::cluster::table::ReplicaPlacement;
use raftcache_core::testing::probe;
use raftcache_core::testing::probe::Probe;
use raftcache_core::types::{GroupId, NodeId, Outcome, ShardId};

use crate::book::Book;
use crate::cluster::Cluster;
use crate::plan::{Bug, Plan};
use crate::run::{Clients, heals, in_virtual_time, started, try_all};

const STEPS: [Probe; 6] = [
    Probe::ReplacementConfirmed,
    Probe::LearnerAdded,
    Probe::VotersJoint,
    Probe::VotersChanged,
    Probe::ReplacementTold,
    Probe::MovedDeleted,
];

/// Who is killed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Victim {
    /// The leader of the group, which drives the change.
    Leader,
    /// The node that the replica moves to.
    Joins,
    /// The node that it moves from.
    Leaves,
    /// The leader of the controller.
    Controller,
}

/// Each is tried with so many seeds: who does what meanwhile differs.
const SEEDS: u64 = 6;
const VICTIMS: [Victim; 4] = [Victim::Leader, Victim::Joins, Victim::Leaves, Victim::Controller];

const SHARD: ShardId = ShardId(0);
/// Virtual time in which the step must be reached.
const REACHED: Duration = Duration::from_secs(60);

/// The node to kill, if there is one now; `spare` had no replica when the move began.
fn victim(cluster: &Cluster, who: Victim, (leaves, spare): (u64, u64)) -> Option<u64> {
    match who {
        Victim::Leader => cluster.leader_of(GroupId::of_shard(SHARD)),
        Victim::Joins => Some(spare),
        Victim::Leaves => Some(leaves),
        Victim::Controller => cluster.leader_of(GroupId::CONTROLLER),
    }
}

async fn kill_at(step: Probe, who: Victim, plan: Plan) -> Vec<String> {
    let book = Book::new();
    let cluster = match started(plan).await {
        Ok(cluster) => cluster,
        Err(problem) => return vec![problem],
    };
    let clients = Clients::start(&cluster, &book);
    let placed: Vec<ReplicaPlacement> =
        cluster.table().expect("somebody runs").shards[&SHARD].replicas.clone();
    let holds = |id: &u64| placed.iter().any(|replica| replica.node.0 == *id);
    let spare =
        cluster.ids().into_iter().find(|id| !holds(id)).expect("four nodes, three replicas");
    // Not the one that leads: it would hand over first, and that is another step.
    let leads = cluster.leader_of(GroupId::of_shard(SHARD));
    let leaves = placed.iter().map(|r| r.node.0).find(|id| Some(*id) != leads).expect("three");

    let killed = Arc::new(Mutex::new(None));
    let (inner, note) = (Arc::clone(&cluster), Arc::clone(&killed));
    let done = Arc::new(AtomicBool::new(false));
    let reached = Arc::clone(&done);
    probe::at(step, move || {
        let id = victim(&inner, who, (leaves, spare));
        id.into_iter().for_each(|id| inner.crash(id));
        *note.lock() = id;
        reached.store(true, Ordering::SeqCst);
    });
    let mut violations = Vec::new();
    let order = ChangeNode { node: NodeId(leaves), change: NodeChange::Drain };
    let asked = cluster.life(spare).expect("it runs");
    let ordered = asked.service.order(Order::ChangeNode(order), now() + REACHED).await;
    if let Err(error) = ordered {
        // The move can reach its step before the asked node has the reply. That node cannot answer once it is killed.
        let is_reply_lost = *killed.lock() == Some(spare) && error.outcome() == Outcome::Unknown;
        if !is_reply_lost {
            violations.push(format!("not drained: {error}"));
        }
    }
    let until = now() + REACHED;
    while !done.load(Ordering::SeqCst) && now() < until {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let killed = *killed.lock();
    match killed {
        None => violations
            .push("the step was never reached, or nobody was there to be killed".to_owned()),
        Some(id) => {
            tokio::time::sleep(Duration::from_secs(3)).await;
            cluster.start(id).await;
        }
    }
    clients.finish().await;
    violations.extend(heals(&cluster, &book).await);
    let held = cluster.table().expect("somebody runs").held_by(NodeId(leaves));
    if held > 0 {
        violations.push(format!("the drained node still holds {held} replicas"));
    }
    violations.extend(book.close(&cluster.plan).0);
    violations
}

#[test]
fn a_move_ends_whoever_is_killed_at_whichever_step() {
    let cases = STEPS.iter().flat_map(|step| VICTIMS.map(|who| (*step, who)));
    let cases: Vec<(u64, Probe, Victim)> =
        cases.flat_map(|(step, who)| (1..=SEEDS).map(move |seed| (seed, step, who))).collect();
    try_all(&cases, |(seed, step, who)| {
        let plan = Plan { nodes: 4, shards: 1, durable: true, ..Plan::new(seed, Bug::None) };
        in_virtual_time(seed, kill_at(step, who, plan))
    });
}
