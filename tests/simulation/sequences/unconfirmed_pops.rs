//! On default settings no job is lost, and only a failure of the workers' own node doubles one.

use std::cell::Cell;
use std::collections::BTreeSet;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::machine::Order;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::{NodeId, ShardId};
use raftcache_front::safeguards::FrontSafeguards as _;
use raftcache_raft::metrics::RaftMetrics;
use raftcache_raft::safeguards::RaftSafeguards as _;
use raftcache_service::safeguards::ServiceSafeguards as _;
use tokio::time::sleep;

use super::redis_client::{RedisClient, RedisPort, multi};
use super::waiting::{Verdict, ask, needs, play};
use super::{FOLLOWER, LEADER, fixed_delay, gather_leaders, ms};
use crate::book::Book;
use crate::cluster::Cluster;
use crate::cross_shard::stage::{keys_of, require};
use crate::disks::until;
use crate::plan::Plan;
use crate::run::equal;

const BYSTANDER: u64 = 3;
const QUEUES: usize = 8;
/// Jobs in each queue.
pub(super) const JOBS: usize = 200;
const WORKERS: usize = 16;

/// What a worker sends to take up to two jobs from queues of two shards.
type Shape = fn(&str, &str) -> Vec<String>;

const BLOCKING: Shape = |a, b| vec![format!("BRPOP {a} {b} 1")];
const PIPELINE: Shape = |a, b| vec![format!("RPOP {a}"), format!("LPOP {b}")];
const TRANSACTION: Shape = |a, b| multi(PIPELINE(a, b));
const FIRST_OF_TWO: Shape = |a, b| vec![format!("LMPOP 2 {a} {b} LEFT COUNT 2")];

/// With frequent snapshots.
pub(super) fn plan() -> Plan {
    Plan { durable: true, snapshot_log_size: 2 * 1024, ..fixed_delay(2) }
}

/// Returns full queues, whose shards alternate.
pub(super) async fn fill(cluster: &Cluster) -> Vec<String> {
    let name = |at: usize| keys_of(cluster, ShardId(at as u16 % 2)).nth(at).unwrap();
    let queues = Vec::from_iter((0..QUEUES).map(name));
    let mut lines = Vec::new();
    for queue in &queues {
        let jobs = Vec::from_iter((0..JOBS).map(|number| format!("job-{queue}-{number}")));
        lines.push(format!("RPUSH {queue} {}", jobs.join(" ")));
    }
    RedisClient::to(cluster, BYSTANDER).must(&lines).await;
    gather_leaders(cluster).await;
    queues
}

/// Each job must be delivered or still queued.
pub(super) async fn judge(
    cluster: &Cluster,
    queues: &[String],
    mut jobs: Vec<String>,
    doubled_max: usize,
) -> Verdict {
    // Virtual time, for an election and the wait for confirmations.
    sleep(ms(10_000)).await;
    let reads = Vec::from_iter(queues.iter().map(|queue| format!("LRANGE {queue} 0 -1")));
    jobs.extend(ask(&mut RedisClient::to(cluster, BYSTANDER), &reads).await?);
    jobs.retain(|value| value.starts_with("job-"));
    let distinct = BTreeSet::from_iter(&jobs).len();
    require(jobs.len() - distinct <= doubled_max, "doubled", &(jobs.len() - distinct))?;
    require(distinct == QUEUES * JOBS, "lost", &(QUEUES * JOBS - distinct))?;
    equal(cluster, &Book::new()).await
}

/// Returns the values that the workers at `node` have received by the end of `event`.
async fn work(
    cluster: &Cluster,
    queues: &[String],
    node: u64,
    shape: Shape,
    event: impl Future<Output = ()>,
) -> Vec<String> {
    let is_over = Cell::new(false);
    let workers = (0..WORKERS).map(async |at| {
        let lines = shape(&queues[at % QUEUES], &queues[(at + 1) % QUEUES]);
        let (mut client, mut values) = (RedisClient::to(cluster, node), Vec::new());
        sleep(ms(7 * at as u64)).await;
        while !is_over.get() && client.send(&lines).await.is_some() {
            for _ in &lines {
                values.extend(client.reply().await.unwrap_or_default());
            }
            sleep(ms(20)).await;
        }
        values
    });
    let event = async {
        sleep(ms(500)).await;
        Box::pin(event).await;
        is_over.set(true);
    };
    tokio::join!(biased; join_all(workers), event).0.concat()
}

/// The notices of one link's delay may be on their way. A quarter of the workers get a reply in that time, with two jobs.
const IN_DOUBT: usize = 2 * WORKERS / 4;

#[test]
fn without_put_backs_by_leaders_a_dead_node_loses_jobs() {
    for (node, shape) in [
        (FOLLOWER, BLOCKING),
        (LEADER, BLOCKING),
        (FOLLOWER, PIPELINE),
        (FOLLOWER, TRANSACTION),
        (FOLLOWER, FIRST_OF_TWO),
    ] {
        needs(Safeguard::UnconfirmedPopsReturn, "lost", &plan(), async |cluster| {
            let queues = fill(cluster).await;
            let jobs = work(cluster, &queues, node, shape, async { cluster.crash(node) }).await;
            judge(cluster, &queues, jobs, IN_DOUBT).await?;
            let put_back = cluster.counted(|of| {
                of.of::<RaftMetrics>().unconfirmed_pops.with_label_values(&["put_back"]).get()
            });
            require(put_back > 0, "the metric", &put_back)
        });
    }
}

#[test]
fn at_most_once_a_dead_node_loses_jobs_and_doubles_none() {
    let story = async |cluster: &Cluster| {
        let choice = ["CONFIG SET pop-delivery at-most-once".to_owned()];
        RedisClient::to(cluster, BYSTANDER).must(&choice).await;
        let queues = fill(cluster).await;
        let jobs =
            work(cluster, &queues, FOLLOWER, BLOCKING, async { cluster.crash(FOLLOWER) }).await;
        judge(cluster, &queues, jobs, 0).await
    };
    let violation = play(&plan(), &story).unwrap_err();
    assert!(violation.starts_with("lost"), "{violation}");
}

#[test]
fn nodes_that_restart_at_once_lose_no_job() {
    for (nodes, shape) in [
        (&[FOLLOWER][..], BLOCKING),
        (&[LEADER], TRANSACTION),
        (&[FOLLOWER, LEADER, BYSTANDER], PIPELINE),
    ] {
        let story = async |cluster: &Cluster| {
            let queues = fill(cluster).await;
            let jobs =
                work(cluster, &queues, nodes[0], shape, Box::pin(cluster.restart(nodes))).await;
            judge(cluster, &queues, jobs, IN_DOUBT).await
        };
        assert_eq!(play(&plan(), &story), Ok(()), "{nodes:?}");
    }
}

/// The workers are at `FOLLOWER`. A real peer closes a silent connection after 1.5 s; here it takes twice as long.
async fn pause(cluster: &Cluster, node: u64, length_ms: u64, doubled_max: usize) -> Verdict {
    let queues = fill(cluster).await;
    let event = async {
        cluster.process(node).pause();
        sleep(ms(length_ms.min(3_000))).await;
        if length_ms > 3_000 {
            cluster.isolate(node);
            for peer in cluster.others(node) {
                cluster.network.reset(NodeId(peer), NodeId(node));
            }
            sleep(ms(length_ms - 3_000)).await;
            cluster.network.heal();
        }
        cluster.process(node).resume(false);
    };
    let jobs = work(cluster, &queues, FOLLOWER, BLOCKING, event).await;
    judge(cluster, &queues, jobs, doubled_max).await
}

#[test]
fn without_repeated_confirmations_a_lost_frame_doubles_a_job() {
    // An inquiry would find the pop too.
    let _disabled = disable(Safeguard::PopInquiries);
    needs(Safeguard::ConfirmationRetries, "doubled", &plan(), async |cluster| {
        let queues = fill(cluster).await;
        let mut worker = RedisClient::to(cluster, FOLLOWER);
        let jobs = ask(&mut worker, &[format!("RPOP {}", queues[0])]).await?;
        let until = now() + ms(2_000);
        cluster.network.set_filter(Box::new(move |_, _, kind| {
            !matches!(kind, FrameKind::Forward | FrameKind::Pops) || now() > until
        }));
        judge(cluster, &queues, jobs, 0).await
    });
}

#[test]
fn only_a_long_pause_of_the_workers_node_doubles_jobs() {
    for (paused, length_ms, doubled_max) in [
        (FOLLOWER, 200, 0),
        (FOLLOWER, 3_000, 0),
        (FOLLOWER, 8_000, IN_DOUBT),
        (FOLLOWER, 60_000, IN_DOUBT),
        (LEADER, 7_000, 0),
    ] {
        let story = async |cluster: &Cluster| pause(cluster, paused, length_ms, doubled_max).await;
        assert_eq!(play(&plan(), &story), Ok(()), "node {paused} for {length_ms} ms");
    }
}

#[test]
fn the_death_of_another_node_doubles_no_job() {
    for shape in [BLOCKING, TRANSACTION] {
        let story = async |cluster: &Cluster| {
            let queues = fill(cluster).await;
            let jobs =
                work(cluster, &queues, FOLLOWER, shape, async { cluster.crash(LEADER) }).await;
            judge(cluster, &queues, jobs, 0).await
        };
        assert_eq!(play(&plan(), &story), Ok(()), "{:?}", shape("a", "b"));
    }
}

pub(super) async fn move_slots(cluster: &Cluster) {
    let life = cluster.life(BYSTANDER).unwrap();
    life.service.order(Order::AddShards(2), now() + ms(5_000)).await.unwrap();
    until("the move", || cluster.slots_left() == 0).await;
}

#[test]
fn a_move_doubles_no_job() {
    let story = async |cluster: &Cluster| {
        let queues = fill(cluster).await;
        let jobs = work(cluster, &queues, FOLLOWER, BLOCKING, move_slots(cluster)).await;
        judge(cluster, &queues, jobs, 0).await
    };
    assert_eq!(play(&plan(), &story), Ok(()));
}

/// The replies do not fit their sockets. Slots move, and then the node dies.
async fn unwritten_replies(cluster: &Cluster) -> Verdict {
    let queues = fill(cluster).await;
    let port = RedisPort { socket_bytes: 64, ..RedisPort::default() };
    let mut clients = Vec::new();
    for queue in &queues {
        let mut client = RedisClient::connect_at(cluster, FOLLOWER, &port).unwrap();
        client.send(&[format!("RPOP {queue} {JOBS}")]).await.unwrap();
        clients.push(client);
    }
    move_slots(cluster).await;
    cluster.crash(FOLLOWER);
    drop(clients);
    judge(cluster, &queues, Vec::new(), 0).await
}

#[test]
fn a_confirmation_before_the_write_loses_jobs() {
    needs(Safeguard::ConfirmAfterWrite, "lost", &plan(), unwritten_replies);
}

#[test]
fn unconfirmed_pops_that_stay_behind_in_a_move_are_lost() {
    needs(Safeguard::UnconfirmedPopsMove, "lost", &plan(), unwritten_replies);
}
