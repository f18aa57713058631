//! Workers that time out and leave, while leaders are cut off, frames are lost or repeated, and slots move. No node
//! crashes, so nothing excuses a missing job: each is delivered or still queued, once.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::caller::delivery::Delivery;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{ChangeShards, Order};
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_service::Request;
use raftcache_service::metrics::ServiceMetrics;
use raftcache_service::safeguards::ServiceSafeguards as _;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::book::Book;
use crate::client::{Client, Tried};
use crate::cluster::Cluster;
use crate::intent::atomic;
use crate::plan::Plan;
use crate::run::{equal, first_seeds, in_virtual_time, started, try_all, with_seeded_sizes};
use crate::scripts::{numbers, redis_step, reply};

/// Or `WORKER_SEEDS`.
const SEEDS: u64 = 4;
/// The even ones are lists, the odd ones sorted sets.
const QUEUES: i64 = 6;
/// Jobs in each queue.
const JOBS: i64 = 100;
const LOST: &str = "jobs are lost or doubled";

/// One of two commands, by the type of the queue.
fn line(queue: i64, commands: [&str; 2]) -> String {
    commands[queue as usize % 2].replace('Q', &format!("jobs-{queue}"))
}

async fn ask(client: &mut Client, line: &str) -> Option<Vec<i64>> {
    match Box::pin(client.execute(atomic(vec![redis_step(line)], Vec::new()), None)).await {
        Tried::Answered(_, response) => Some(numbers(reply(&response))),
        Tried::Failed(_) | Tried::Gone => None,
    }
}

/// Pops as a front end does, and returns the jobs that reach the worker.
async fn pop(client: &mut Client) -> Option<Vec<i64>> {
    let commands =
        [["brpop Q 0", "bzpopmin Q 0"], ["lpop Q 2", "zpopmax Q 2"]][client.below(2) as usize];
    let step = redis_step(&line(client.below(QUEUES as u64) as i64, commands));
    let life = client.choose_node().and_then(|id| client.cluster.life(id))?;
    let (delivery, recipient) = Delivery::new();
    let (operation, arrived) = (step.write()?.clone().into(), now());
    let deadline = arrived + Duration::from_secs([2, 60][client.below(2) as usize]);
    let request = Request {
        operation,
        request_id: None,
        arrived,
        deadline,
        extension_s: 0,
        span: Default::default(),
        trace: 0,
        is_redis: false,
        recipient: Some(recipient),
        budget: ReplyBudget::default(),
    };
    let mut running = pin!(life.serve(life.service.execute(request)));
    let patience_ms = [client.below(10), 5_000][client.below(2) as usize];
    let Ok(result) = timeout(Duration::from_millis(patience_ms), &mut running).await else {
        // A request is dropped, or runs on as for a Redis client that may only have half-closed.
        if client.below(2) == 0 {
            delivery.stop_attempts();
            running.await;
        }
        return None;
    };
    life.serve(delivery.begin_leases()).await?;
    if delivery.has_lapsed() {
        return None;
    }
    delivery.confirm();
    Some(numbers(reply(&result?.ok()?)))
}

async fn work(mut client: Client, stop: &CancellationToken) -> Vec<i64> {
    let mut delivered = Vec::new();
    while !stop.is_cancelled() {
        delivered.extend(Box::pin(pop(&mut client)).await.unwrap_or_default());
        sleep(Duration::from_millis(1 + client.below(1_000))).await;
    }
    delivered
}

async fn faults(cluster: &Cluster, stop: &CancellationToken) {
    for round in 0..3 {
        let leader = cluster.leading(b"jobs-0").map_or(cluster.ids()[0], |(_, id, _)| id);
        cluster.network.set_duplicates(Duration::from_millis(1)..Duration::from_secs(2));
        if round == 1 {
            cluster.deafen(leader)
        } else {
            cluster.isolate(leader)
        }
        sleep(Duration::from_secs(4)).await;
        let other = cluster.life(cluster.others(leader)[0]).unwrap();
        let add = Order::ChangeShards(ChangeShards::Add { shards: 2 + round });
        // The controller may have no leader. The run fails unless one order succeeds.
        other.serve(other.service.order(add, now() + Duration::from_secs(2))).await;
        sleep(Duration::from_secs(4)).await;
        cluster.network.heal();
        sleep(Duration::from_secs(3)).await;
    }
    stop.cancel();
}

async fn violations(seed: u64) -> Vec<String> {
    let plan = Plan { snapshot_log_size: 2 * 1024, ..Plan::steady(seed, 1) };
    let (cluster, book) = (started(plan).await.unwrap(), Book::new());
    let client = |id| Client::new(id, Arc::clone(&cluster), Arc::clone(&book));
    let (producer, stop) = (&mut client(100), CancellationToken::new());
    for queue in 0..QUEUES {
        let job = |n| format!("{}{}", line(queue, [" ", " 0 "]), queue * JOBS + n);
        let push = line(queue, ["rpush Q", "zadd Q"]) + &String::from_iter((0..JOBS).map(job));
        ask(producer, &push).await.expect("no fault has begun");
    }
    let workers = join_all((101..113).map(|id| work(client(id), &stop)));
    let mut jobs = tokio::join!(workers, Box::pin(faults(&cluster, &stop))).0.concat();
    // Virtual time, in which late frames arrive too.
    sleep(Duration::from_secs(10)).await;
    for queue in 0..QUEUES {
        let read = line(queue, ["lrange Q 0 -1", "zrange Q 0 -1"]);
        jobs.extend(ask(producer, &read).await.expect("all faults have ended"));
    }
    let copies = |job| (job, jobs.iter().filter(|other| **other == job).count());
    let wrong = Vec::from_iter((0..QUEUES * JOBS).map(copies).filter(|(_, copies)| *copies != 1));
    let mut violations = Vec::from_iter((!wrong.is_empty()).then(|| format!("{LOST}: {wrong:?}")));
    let put_back = cluster.counted(|metrics| {
        metrics.of::<ServiceMetrics>().abandoned_pops.with_label_values(&["put_back"]).get()
    });
    if put_back == 0 || cluster.table().unwrap().shards.len() == 1 {
        violations.push(format!("no slot moved, or no job was put back ({put_back})"));
    }
    violations.extend(equal(&cluster, &book).await.err());
    violations
}

#[test]
fn workers_that_leave_lose_no_job() {
    try_all(&first_seeds("WORKER_SEEDS", SEEDS), |seed| {
        with_seeded_sizes(seed, Box::pin(violations(seed)))
    });
}

#[test]
fn without_put_backs_workers_that_leave_lose_jobs() {
    let _disabled = disable(Safeguard::AbandonedPops);
    let (violations, _) = in_virtual_time(1, Box::pin(violations(1)));
    assert!(violations.iter().any(|violation| violation.starts_with(LOST)), "{violations:?}");
    println!("AbandonedPops is seen with seed 1");
}
