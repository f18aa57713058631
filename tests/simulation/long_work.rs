//! Entries that take seconds to apply, and reads that exceed the fast path.

use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::testing::tiny;
use raftcache_core::types::request::{Multi, Operation};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Consistency, Error, ShardOp, TransactionStep};
use raftcache_service::{Request, Response};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::disks::{ask, get, until};
use crate::plan::Plan;
use crate::run::simulate;
use crate::scripts::{numbers, redis_step, reply};

const DEADLINE: Duration = Duration::from_secs(5);
const APPLY: Duration = Duration::from_secs(8);
/// With tiny budgets, this many elements exceed an ordinary entry or read.
const ELEMENTS: i64 = 100;

fn alone(line: &str, consistency: Consistency) -> Operation {
    match redis_step(line) {
        TransactionStep::Read(query) => ShardOp::Read { query, consistency }.into(),
        TransactionStep::Write(command) => command.into(),
    }
}

fn pipelined(line: &str, consistency: Consistency) -> Operation {
    let steps = vec![redis_step(line)];
    Operation::Multi(Multi { steps, consistency, ..Multi::default() })
}

fn command(line: &str) -> Operation {
    alone(line, Consistency::Linearizable)
}

/// Runs an operation with the default deadline. It fails if one of its steps does.
async fn by_default(cluster: &Cluster, id: u64, operation: Operation) -> Result<Response, Error> {
    let request = Request {
        operation,
        request_id: None,
        arrived: now(),
        deadline: now() + DEADLINE,
        extension_s: 55,
        span: Default::default(),
        trace: 0,
        is_redis: false,
        recipient: None,
        budget: ReplyBudget::default(),
    };
    let service = cluster.life(id).unwrap().service.clone();
    let response = service.execute(request).await?;
    if let Response::Multi(results) = &response {
        results.iter().try_for_each(|result| result.clone().map(drop))?;
    }
    Ok(response)
}

async fn fill(cluster: &Cluster, key: &str) {
    let elements = Vec::from_iter((0..ELEMENTS).map(|n| n.to_string())).join(" ");
    ask(cluster, 1, command(&format!("rpush {key} {elements}"))).await.unwrap();
    until("all replicas have the list", || {
        let all = cluster.replicas();
        all.iter()
            .all(|a| all.iter().all(|b| a.group != b.group || a.applied_index == b.last_index))
    })
    .await;
}

fn slow_down(cluster: &Cluster, by: Duration) {
    for (_, group) in cluster.groups() {
        group.replica().slow_long_entries(by.as_millis() as u64);
    }
}

/// The node of each replica that applies a long entry.
fn busy_nodes(cluster: &Cluster) -> Vec<u64> {
    let busy = cluster.groups().into_iter().filter(|(_, group)| group.replica().is_busy());
    busy.map(|(id, _)| id).collect()
}

async fn pop_all(cluster: &Cluster, key: &str) -> Result<Response, Error> {
    by_default(cluster, 1, command(&format!("lpop {key} {ELEMENTS}"))).await
}

#[test]
fn a_long_entry_blocks_no_thread_and_fails_no_default_deadline() {
    let _tiny = tiny::enable();
    simulate(Plan::steady(1, 1), async |cluster| {
        fill(&cluster, "list").await;
        slow_down(&cluster, APPLY);
        let (terms, began) = (cluster.terms(), now());
        let behind = async {
            until("all replicas apply", || busy_nodes(&cluster).len() == 3).await;
            slow_down(&cluster, Duration::ZERO);
            assert!(cluster.statuses().iter().all(|status| status.ready));
            let mut waiting = Vec::new();
            for id in 1..=3 {
                waiting.push(by_default(&cluster, id, command("incr n")));
                for consistency in [Consistency::Quorum, Consistency::Lease, Consistency::Stale] {
                    waiting.push(by_default(&cluster, id, alone("get n", consistency)));
                    waiting.push(by_default(&cluster, id, pipelined("get n", consistency)));
                }
            }
            let (explicit, results) =
                tokio::join!(biased; get(&cluster, 2, "n"), join_all(waiting));
            assert!(explicit.is_err(), "a deadline that the caller has set stays");
            assert!(results.iter().all(Result::is_ok), "{results:?}");
        };
        let (popped, ()) = tokio::join!(biased; pop_all(&cluster, "list"), Box::pin(behind));
        assert_eq!(numbers(reply(&popped.unwrap())), Vec::from_iter(0..ELEMENTS));
        assert!(now() - began >= APPLY);
        assert_eq!(get(&cluster, 1, "n").await.unwrap().unwrap(), "3", "INV-6");
        assert_eq!(cluster.terms(), terms, "no election");
        for (id, group) in cluster.groups() {
            assert_eq!(group.replica().blocked_callers(), 0, "n{id}");
        }
    });
}

#[test]
fn a_default_deadline_stays_without_long_work() {
    simulate(Plan::steady(1, 1), async |cluster| {
        let follower = cluster.groups().into_iter().find(|(_, group)| !group.replica().is_leader());
        cluster.network.set_filter(Box::new(|_, _, kind| kind != FrameKind::Forward));
        let began = now();
        by_default(&cluster, follower.unwrap().0, command("incr n")).await.unwrap_err();
        assert!(now() - began < DEADLINE + Duration::from_secs(1));
    });
}

#[test]
fn a_node_applies_one_long_entry_at_a_time() {
    let _tiny = tiny::enable();
    simulate(Plan::steady(1, 2), async |cluster| {
        let table = cluster.table().unwrap();
        let owner = |key: &str| table.owner(slot_of(key.as_bytes()));
        let other =
            (0..100).map(|n| n.to_string()).find(|key| owner(key) != owner("list")).unwrap();
        fill(&cluster, "list").await;
        fill(&cluster, &other).await;
        slow_down(&cluster, APPLY);
        let watch = async {
            until("an entry applies", || !busy_nodes(&cluster).is_empty()).await;
            for _ in 0..2 * APPLY.as_secs() - 1 {
                sleep(Duration::from_millis(990)).await;
                assert_eq!(busy_nodes(&cluster), [1, 2, 3]);
            }
        };
        let pops = join_all([pop_all(&cluster, "list"), pop_all(&cluster, &other)]);
        let (popped, ()) = tokio::join!(biased; pops, watch);
        assert!(popped.iter().all(Result::is_ok), "{popped:?}");
    });
}

/// openraft queues a command for each commit, and answers no heartbeat while its queue is full.
#[test]
fn followers_in_a_long_entry_go_on_acknowledging_and_voting() {
    let _tiny = tiny::enable();
    simulate(Plan::steady(1, 1), async |cluster| {
        fill(&cluster, "list").await;
        let (leaders, followers): (Vec<_>, Vec<_>) =
            cluster.groups().into_iter().partition(|(_, group)| group.replica().is_leader());
        followers.iter().for_each(|(_, group)| group.replica().slow_long_entries(600_000));
        pop_all(&cluster, "list").await.unwrap();
        for _ in 0..1_200 {
            ask(&cluster, leaders[0].0, command("incr n")).await.unwrap();
        }
        assert_eq!(busy_nodes(&cluster).len(), 2);
        cluster.crash(leaders[0].0);
        until("they elect a leader", || followers.iter().any(|(_, of)| of.replica().is_leader()))
            .await;
        assert_eq!(busy_nodes(&cluster).len(), 2);
        assert!(followers.iter().all(|(_, group)| group.replica().blocked_callers() == 0));
    });
}

#[test]
fn a_large_read_is_answered_at_every_node_and_consistency() {
    let _tiny = tiny::enable();
    simulate(Plan::steady(1, 1), async |cluster| {
        fill(&cluster, "list").await;
        let bounded = Consistency::Bounded { staleness_ms_max: 10_000 };
        for consistency in [Consistency::Quorum, Consistency::Lease, Consistency::Stale, bounded] {
            for id in 1..=3 {
                for form in [alone, pipelined] {
                    let read = ask(&cluster, id, form("lrange list 0 -1", consistency)).await;
                    assert_eq!(numbers(reply(&read.unwrap())), Vec::from_iter(0..ELEMENTS));
                }
            }
        }
    });
}
