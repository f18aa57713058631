//! INV-10: on nodes with default settings, a Redis client waits, and gets no error that Redis would not give.

use std::cell::Cell;
use std::ops::RangeInclusive;

use futures_util::StreamExt as _;
use futures_util::future::{join_all, try_join_all};
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::machine::Order;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::script::ScriptSource;
use raftcache_core::types::{GroupId, ShardId};
use raftcache_front::metrics::FrontMetrics;
use raftcache_front::safeguards::FrontSafeguards as _;
use raftcache_service::AdmissionLimits;
use raftcache_service::metrics::ServiceMetrics;
use raftcache_service::safeguards::ServiceSafeguards as _;
use tokio::time::{sleep, timeout};

use super::redis_client::{RedisClient, RedisPort, is_error, multi};
use super::{FOLLOWER, LEADER, fixed_delay, gather_leaders, ms};
use crate::cluster::Cluster;
use crate::cross_shard::stage::{keys_of, require};
use crate::disks::{put, until};
use crate::plan::Plan;
use crate::run::{formed, simulate};

pub(super) type Verdict = Result<(), String>;

pub(super) fn play(plan: &Plan, story: &impl AsyncFn(&Cluster) -> Verdict) -> Verdict {
    simulate(plan.clone(), async |cluster| {
        let played = timeout(ms(120_000), Box::pin(story(&cluster))).await;
        played.unwrap_or_else(|_| Err("a client hangs".to_owned()))
    })
}

/// The story must pass, and without the safeguard it must fail with the `expected` text.
pub(super) fn needs(
    safeguard: Safeguard,
    expected: &str,
    plan: &Plan,
    story: impl AsyncFn(&Cluster) -> Verdict,
) {
    assert_eq!(play(plan, &story), Ok(()), "with {safeguard:?}");
    let _disabled = disable(safeguard);
    match play(plan, &story) {
        Err(violation) if violation.contains(expected) => {
            println!("{safeguard:?} is seen: {violation}")
        }
        other => panic!("{safeguard:?} stays unseen: {other:?}"),
    }
}

/// The values of all replies to a pipeline, unless one is an error.
pub(super) async fn ask(client: &mut RedisClient, lines: &[String]) -> Result<Vec<String>, String> {
    let values = client.ask(lines).await.ok_or("the connection was closed")?.concat();
    values.iter().find(|value| is_error(value)).cloned().map_or(Ok(values), Err)
}

/// Pipelines a command that counts. Each must apply once, and in order.
async fn count(client: &mut RedisClient, line: &str, numbers: RangeInclusive<usize>) -> Verdict {
    let values = ask(client, &vec![line.to_owned(); numbers.clone().count()]).await?;
    let wrong = numbers.zip(values).find(|(number, value)| number.to_string() != *value);
    require(wrong.is_none(), "lost, doubled or out of order", &wrong)
}

fn narrow_port() -> RedisPort {
    RedisPort { socket_bytes: 64 << 10, ..RedisPort::default() }
}

#[test]
fn without_the_batch_queue_a_burst_is_in_memory_at_once() {
    let plan = Plan { durable: true, flush: ms(60), ..fixed_delay(1) };
    needs(Safeguard::BatchQueue, "batches in flight", &plan, async |cluster| {
        let port = RedisPort::default();
        let loaders = (0..75).map(async |at| {
            let mut client = RedisClient::connect_at(cluster, 1 + at % 3, &port).unwrap();
            let line = if at % 2 == 0 { format!("INCR n{at}") } else { format!("RPUSH l{at} x") };
            count(&mut client, &line, 1..=1_100).await
        });
        let bystander = async {
            sleep(ms(50)).await;
            let batches = port.metrics.of::<FrontMetrics>().in_flight.get();
            require(batches <= 12, "batches in flight", &batches)?;
            let began = now();
            ask(&mut RedisClient::to(cluster, FOLLOWER), &["GET other".to_owned()]).await?;
            require(now() - began < ms(500), "a single read waited", &(now() - began))
        };
        tokio::try_join!(biased; try_join_all(loaders), bystander).map(drop)
    });
}

/// The disks need longer than the last deadline for all values.
#[test]
fn without_the_batch_queue_large_writes_outwait_their_deadlines() {
    let plan = Plan { durable: true, flush: ms(60), ..fixed_delay(1) };
    let set = |bytes| format!("SET k {}", "v".repeat(bytes));
    // The `EXEC` lies beyond the commands that decide the first cost.
    let transaction = multi([vec![set(5_000_000)], vec![set(1); 200]].concat());
    let mget = format!("MGET{}", " none".repeat(9_000));
    for (node, lines) in [(LEADER, vec![set(5_000_000)]), (FOLLOWER, transaction)] {
        needs(Safeguard::BatchQueue, "deadline passed", &plan, async |cluster| {
            gather_leaders(cluster).await;
            let mut port = RedisPort::default();
            port.limits.clients.deadline_max = ms(8_000);
            let connect = || RedisClient::connect_at(cluster, node, &port).unwrap();
            let writers = (0..24).map(async |_| ask(&mut connect(), &lines).await);
            let bystander = async {
                sleep(ms(1_000)).await;
                let began = now();
                count(&mut connect(), "INCR n", 1..=1_000).await?;
                ask(&mut connect(), std::slice::from_ref(&mget)).await?;
                require(now() - began < ms(3_000), "a bystander waited", &(now() - began))
            };
            tokio::try_join!(biased; try_join_all(writers), bystander).map(drop)
        });
    }
}

/// Other callers fill the leader for longer than `clients.deadline_max`.
async fn full_leader(cluster: &Cluster) -> Verdict {
    gather_leaders(cluster).await;
    let leader = cluster.life(LEADER).unwrap();
    let all = leader.service.admission().admit(AdmissionLimits::default().requests_max, 0).unwrap();
    let others = async {
        put(cluster, FOLLOWER, "k", "v").await.expect_err("other protocols are refused");
        count(&mut RedisClient::to(cluster, LEADER), "INCR local", 1..=1).await?;
        ask(&mut RedisClient::to(cluster, LEADER), &["FUNCTION LIST".to_owned()]).await?;
        let script = ScriptSource::new("return 1".into());
        leader.service.load_script(script, now() + ms(5_000)).await.unwrap();
        sleep(ms(70_000)).await;
        let warnings = cluster.life(FOLLOWER).unwrap().service.status().warnings;
        drop(all);
        require(warnings.iter().any(|line| line.starts_with("overloaded")), "status", &warnings)
    };
    let [a, b] = [0, 1].map(|shard| keys_of(cluster, ShardId(shard)).next().unwrap());
    let spanning = multi([format!("INCR {a}"), format!("INCR {b}")]);
    let pipelines = [
        (vec!["INCR one".to_owned()], "1"),
        (vec!["RPUSH list x".to_owned(); 2_000], "2000"),
        (vec!["STRLEN none".to_owned(); 20], "0"),
        (spanning, "1"),
    ];
    let clients = pipelines.iter().map(async |(lines, last)| {
        let values = ask(&mut RedisClient::to(cluster, FOLLOWER), lines).await?;
        require(values.last().unwrap() == last, "lost or doubled", &values.last())
    });
    tokio::try_join!(biased; try_join_all(clients), others).map(drop)
}

#[test]
fn without_retries_a_full_leader_refuses_redis_clients() {
    needs(Safeguard::RefusalsRetried, "requests in flight", &fixed_delay(2), full_leader);
}

#[test]
fn without_a_deadline_that_stands_still_a_wait_ends_in_an_error() {
    needs(Safeguard::DeadlineStandsStill, "deadline passed", &fixed_delay(2), full_leader);
}

#[test]
fn without_separate_permits_full_nodes_wait_for_each_other() {
    needs(Safeguard::SeparatePermits, "hangs", &fixed_delay(3), async |cluster| {
        let leaders = || [0, 1, 2].map(|at| cluster.leader_of(GroupId::of_shard(ShardId(at))));
        until("spread leaders", || (1..=3).all(|node| leaders().contains(&Some(node)))).await;
        let lives = [1, 2, 3].map(|node| cluster.life(node).unwrap());
        let all_but_one = AdmissionLimits::default().requests_max - 1;
        let _held =
            lives.each_ref().map(|life| life.service.admission().admit(all_but_one, 0).unwrap());
        let clients = (0..3).zip(leaders()).map(async |(shard, leader)| {
            let line = format!("INCR {}", keys_of(cluster, ShardId(shard)).next().unwrap());
            count(&mut RedisClient::to(cluster, leader.unwrap() % 3 + 1), &line, 1..=1).await
        });
        try_join_all(clients).await.map(drop)
    });
}

#[test]
fn without_overtime_a_late_answer_is_an_error() {
    needs(Safeguard::Overtime, "-UNKNOWN", &fixed_delay(1), async |cluster| {
        gather_leaders(cluster).await;
        let until = now() + ms(4_000);
        cluster.network.set_filter(Box::new(move |from, _, kind| {
            from.0 != LEADER || kind != FrameKind::Forward || now() > until
        }));
        count(&mut RedisClient::to(cluster, FOLLOWER), "INCR n", 1..=3).await
    });
}

#[test]
fn a_request_at_a_slow_coordinator_waits_until_the_last_deadline_and_no_longer() {
    simulate(fixed_delay(2), async |cluster| {
        gather_leaders(&cluster).await;
        let [a, b] = [0, 1].map(|shard| keys_of(&cluster, ShardId(shard)).next().unwrap());
        let lines = multi([format!("INCR {a}"), format!("INCR {b}")]);
        let mut client = RedisClient::to(&cluster, FOLLOWER);
        cluster.process(LEADER).starve("coordinator");
        let retries = || cluster.counted(|of| of.of::<ServiceMetrics>().retried.get());
        let before = retries();
        let resumes = async {
            sleep(ms(20_000)).await;
            cluster.process(LEADER).resume(false);
        };
        let (values, ()) = tokio::join!(biased; ask(&mut client, &lines), resumes);
        assert_eq!(values.unwrap()[3..], ["1", "1"]);
        assert_eq!(retries(), before, "it has kept its place");

        cluster.process(LEADER).starve("coordinator");
        let began = now();
        ask(&mut client, &lines).await.unwrap_err();
        assert_eq!((now() - began + ms(500)).as_secs(), 60);
    });
}

#[test]
fn without_a_queue_of_replies_the_readers_of_a_large_value_are_refused() {
    needs(Safeguard::RepliesWait, "replies not taken", &fixed_delay(1), async |cluster| {
        let mut port = narrow_port();
        port.limits.clients.replies_size_max = 2 << 20;
        let value = "v".repeat(200_000);
        ask(&mut RedisClient::to(cluster, LEADER), &[format!("SET k {value}")]).await?;
        let get = || "GET k".to_owned();
        let shapes = [vec![get()], vec![get(); 3], vec!["MGET k k".to_owned()], multi([get()])];
        let readers = (0..60).zip(shapes.iter().cycle()).map(async |(at, lines)| {
            let mut client = RedisClient::connect_at(cluster, 1 + at % 3, &port).unwrap();
            client.send(lines).await.unwrap();
            // Virtual time, in which the replies fill the budget.
            sleep(ms(8_000)).await;
            let used = port.metrics.budgets.named("replies", 2 << 20).used();
            require(used < 3 << 20, "INV-8: bytes of replies", &used)?;
            for _ in lines {
                let values = client.reply().await.unwrap();
                let is_right = |one: &String| ["OK", "QUEUED", &value].contains(&one.as_str());
                require(!values.is_empty() && values.iter().all(is_right), "reply", &values)?;
            }
            Ok(())
        });
        try_join_all(readers).await.map(drop)
    });
}

#[test]
fn large_replies_that_nobody_reads_delay_no_reader() {
    simulate(fixed_delay(1), async |cluster| {
        gather_leaders(&cluster).await;
        let mut port = narrow_port();
        port.limits.clients.replies_size_max = 32 << 20;
        let connect = || RedisClient::connect_at(&cluster, LEADER, &port).unwrap();
        // Too short to be shared between replies.
        ask(&mut connect(), &[format!("SET small {}", "v".repeat(10_000))]).await.unwrap();
        ask(&mut connect(), &[format!("SET k0 {}", "v".repeat(100_000))]).await.unwrap();
        let mut silent = [(); 6].map(|()| connect());
        for client in &mut silent {
            client.send(&[format!("MGET{}", " small".repeat(1_000))]).await.unwrap();
        }
        // Virtual time, in which the replies fill the budget.
        sleep(ms(500)).await;
        let began = now();
        assert!(
            cluster.counted(|of| of.waits.waiting.get() as u64)
                + port.metrics.waits.waiting.get() as u64
                > 0
        );
        for count in [1, 10, 40] {
            ask(&mut connect(), &[format!("MGET{}", " k0".repeat(count))]).await.unwrap();
        }
        let waited = now() - began;
        assert!(waited < ms(100), "{waited:?}");
    });
}

#[test]
fn transactions_that_wait_for_unread_replies_hold_up_no_pipeline() {
    simulate(fixed_delay(1), async |cluster| {
        let mut port = narrow_port();
        port.limits.clients.replies_size_max = 2 << 20;
        let connect = || RedisClient::connect_at(&cluster, FOLLOWER, &port).unwrap();
        ask(&mut connect(), &[format!("SET k {}", "v".repeat(1_000))]).await.unwrap();
        let mut silent = [(); 10].map(|()| connect());
        for client in &mut silent {
            client.send(&multi(vec!["GET k".to_owned(); 1_000])).await.unwrap();
        }
        until("replies that wait", || cluster.counted(|of| of.waits.waiting.get() as u64) >= 4)
            .await;
        timeout(ms(3_000), count(&mut connect(), "INCR n", 1..=1_000)).await.unwrap().unwrap();
    });
}

#[test]
fn forwarded_writes_get_replies_that_their_shard_cannot_all_remember() {
    simulate(fixed_delay(1), async |cluster| {
        gather_leaders(&cluster).await;
        let connect = || RedisClient::to(&cluster, FOLLOWER);
        ask(&mut connect(), &vec![format!("RPUSH l {}", "v".repeat(3_000)); 100]).await.unwrap();
        let lines = multi(["LRANGE l 0 -1".to_owned(), "EXPIRE l 1000".to_owned()]);
        let clients =
            (0..300).map(async |_| ask(&mut connect(), &lines).await.map(|all| all.len()));
        assert_eq!(try_join_all(clients).await, Ok(vec![104; 300]));
    });
}

#[test]
fn without_a_backlog_a_client_that_sends_before_it_reads_is_closed() {
    needs(Safeguard::InputBacklog, "closed", &fixed_delay(1), async |cluster| {
        let mut client = RedisClient::connect_at(cluster, FOLLOWER, &narrow_port()).unwrap();
        ask(&mut client, &[format!("SET k {}", "v".repeat(1_000))]).await?;
        let values = ask(&mut client, &vec!["GET k".to_owned(); 30_000]).await?;
        require(values.len() == 30_000, "values", &values.len())
    });
}

#[test]
fn without_safe_codes_a_retried_pipeline_doubles_a_write() {
    let plan = Plan { replicas: 1, ..fixed_delay(3) };
    needs(Safeguard::SafeRetryCodes, "first reply", &plan, async |cluster| {
        let shards = [ShardId(0), ShardId(1)];
        let [node, down] = shards.map(|at| cluster.leader_of(GroupId::of_shard(at)).unwrap());
        let [live, dead] = shards.map(|at| keys_of(cluster, at).next().unwrap());
        cluster.crash(down);
        let mut client = RedisClient::to(cluster, node);
        let read = format!("GET {live}");
        let write = format!("INCR {live}");
        for (behind, code) in [
            (vec![], "-CLUSTERDOWN "),
            (vec![read.clone(), "PING".to_owned()], "-CLUSTERDOWN "),
            (vec![write.clone()], "-ERR CLUSTERDOWN "),
            (multi([write.clone()]), "-ERR CLUSTERDOWN "),
            (vec!["PUBLISH news x".to_owned()], "-ERR CLUSTERDOWN "),
            ([vec![read; 2_000], vec![write]].concat(), "-ERR CLUSTERDOWN "),
        ] {
            let replies =
                client.ask(&[vec![format!("GET {dead}")], behind].concat()).await.unwrap();
            require(replies[0][0].starts_with(code), "first reply", &(&replies[0], replies.len()))?;
        }
        Ok(())
    });
}

async fn back_up(cluster: &Cluster) {
    let deadline = now() + ms(30_000);
    let backup = cluster.life(LEADER).unwrap().service.begin_backup(deadline).await.unwrap();
    for shard in cluster.table().unwrap().active_shards() {
        let leader = cluster.life(cluster.leader_of(GroupId::of_shard(shard)).unwrap()).unwrap();
        let chunks = leader.service.back_up(shard, Some(backup), deadline).await.unwrap();
        assert!(chunks.map(Result::unwrap).count().await > 0);
    }
}

/// Shedding is on, so this also holds for the protocols that do not wait.
#[test]
fn default_nodes_refuse_nothing_of_a_light_load_during_a_backup_a_move_and_a_restart() {
    simulate(Plan::steady(2, 3), async |cluster| {
        let is_over = Cell::new(false);
        let clients = (0..8).map(async |at| {
            let node = 1 + at % 2;
            let mut client = RedisClient::to(&cluster, node);
            for done in (0..).step_by(3).take_while(|_| !is_over.get()) {
                count(&mut client, &format!("INCR n{at}"), done + 1..=done + 3).await.unwrap();
                put(&cluster, node, &format!("k{at}:{done}"), "v").await.unwrap();
                sleep(ms(20)).await;
            }
        });
        let events = async {
            back_up(&cluster).await;
            let life = cluster.life(LEADER).unwrap();
            life.service.order(Order::AddShards(1), now() + ms(30_000)).await.unwrap();
            let has_grown = || cluster.table().unwrap().active_shards().count() == 4;
            until("the move", || has_grown() && cluster.slots_left() == 0).await;
            cluster.restart(&[3]).await;
            formed(&cluster).await.unwrap();
            is_over.set(true);
        };
        tokio::join!(biased; join_all(clients), Box::pin(events));
    });
}
