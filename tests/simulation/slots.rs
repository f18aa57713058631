//! Slots move to a new shard while clients work, and somebody is killed at each step of it. However far it was, the slots
//! are served by one shard in the end, nothing that was acknowledged is lost, and nobody sees an old value.

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{ChangeShards, Order};
use raftcache_core::testing::probe;
use raftcache_core::testing::probe::Probe;
use raftcache_core::types::limits::{POP_REPLY_HOLD_MS, SESSION_IDLE_MS_MAX};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    CallerRequestId, Command, Condition, Delete, Error, Fingerprint, GroupId, Reason, RequestId,
    Sent, ShardId,
};
use raftcache_service::{Request, Response};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::book::Book;
use crate::cluster::Cluster;
use crate::plan::{Bug, Plan};
use crate::run::{Clients, heals, in_virtual_time, settled, started, try_all, with_seeded_sizes};
use crate::scripts::{redis_step, reply};

/// `SlotsGone` is the last one: then the source has forgotten them.
const STEPS: [Probe; 5] = [
    Probe::SlotsStaged,
    Probe::SlotsFenced,
    Probe::SlotsSealed,
    Probe::SlotsCame,
    Probe::SlotsGone,
];

/// Who is killed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Victim {
    /// The leader of the shard that has the slots: it drives the migration.
    Source,
    /// The leader of the shard that gets them.
    Target,
    Both,
    /// The leader of the controller.
    Controller,
}

const VICTIMS: [Victim; 4] = [Victim::Source, Victim::Target, Victim::Both, Victim::Controller];
/// Steps and victims take turns over so many seeds, or `MOVE_SEEDS`: who does what meanwhile differs.
const SEEDS: u64 = 120;
/// Virtual time in which the step must be reached.
const REACHED: Duration = Duration::from_secs(60);

fn victims(cluster: &Cluster, who: Victim) -> Vec<u64> {
    let leads = |shard| cluster.leader_of(GroupId::of_shard(ShardId(shard)));
    let mut victims: Vec<u64> = match who {
        Victim::Source => leads(0).into_iter().collect(),
        Victim::Target => leads(1).into_iter().collect(),
        Victim::Both => [leads(0), leads(1)].into_iter().flatten().collect(),
        Victim::Controller => cluster.leader_of(GroupId::CONTROLLER).into_iter().collect(),
    };
    victims.dedup();
    victims
}

async fn kill_at(step: Probe, who: Victim, plan: Plan) -> Vec<String> {
    let book = Book::new();
    let cluster = match started(plan).await {
        Ok(cluster) => cluster,
        Err(problem) => return vec![problem],
    };
    let clients = Clients::start(&cluster, &book);
    let (reached, is_reached) = oneshot::channel();
    // Nobody is killed here and now: the group's machine is locked.
    probe::at(step, move || assert!(reached.send(()).is_ok(), "somebody waits"));
    let mut violations = Vec::new();
    let add = Order::ChangeShards(ChangeShards::Add { shards: 2 });
    let asked = cluster.life(1).expect("it runs");
    let ordered = asked.service.order(add, now() + REACHED);
    let kill = async {
        if timeout(REACHED, is_reached).await.is_err() {
            return Err("the step was never reached".to_owned());
        }
        let killed = victims(&cluster, who);
        killed.iter().for_each(|id| cluster.crash(*id));
        Ok(killed)
    };
    let (ordered, killed) = tokio::join!(ordered, kill);
    violations.extend(ordered.err().map(|error| format!("not added: {error}")));
    match killed {
        Err(problem) => violations.push(problem),
        Ok(killed) if killed.is_empty() => violations.push("nobody was there to be killed".into()),
        Ok(killed) => {
            sleep(Duration::from_secs(3)).await;
            for id in killed {
                cluster.start(id).await;
            }
        }
    }
    clients.finish().await;
    violations.extend(heals(&cluster, &book).await);
    let table = cluster.table().expect("somebody runs");
    let shares = [0, 1].map(|shard| table.owned_by(ShardId(shard)).len());
    if shares != [8_192, 8_192] {
        violations.push(format!("the shards own {shares:?} slots"));
    }
    violations.extend(book.close(&cluster.plan).0);
    violations
}

#[test]
fn slots_move_whoever_is_killed_at_whichever_step() {
    let cases = STEPS.iter().flat_map(|step| VICTIMS.map(|who| (*step, who)));
    let cases: Vec<(u64, Probe, Victim)> = (1..=crate::env("MOVE_SEEDS").unwrap_or(SEEDS))
        .zip(cases.cycle())
        .map(|(seed, (step, who))| (seed, step, who))
        .collect();
    try_all(&cases, |(seed, step, who)| {
        let plan = Plan::new(seed, Bug::None);
        let plan = Plan { nodes: 3, shards: 1, durable: true, reshards: true, ..plan };
        with_seeded_sizes(seed, kill_at(step, who, plan))
    });
}

/// Deletes the key of this number under a caller's request id.
async fn delete(cluster: &Cluster, key: u128, session: u128, sent: Sent) -> Result<(), Error> {
    let delete = Delete { key: Bytes::from(format!("key-{key}")), condition: Condition::Always };
    write(cluster, Command::Delete(delete), session, sent).await.map(drop)
}

async fn write(
    cluster: &Cluster,
    command: Command,
    session: u128,
    sent: Sent,
) -> Result<Response, Error> {
    let request = Request {
        operation: command.into(),
        request_id: Some(CallerRequestId {
            id: RequestId { session, sequence: 0 },
            sent,
            fingerprint: Fingerprint::new((session % 2) as u32),
        }),
        arrived: now(),
        deadline: now() + Duration::from_secs(10),
        extension_s: 0,
        span: Default::default(),
        trace: 0,
        is_redis: false,
        recipient: None,
        budget: ReplyBudget::default(),
    };
    cluster.life(1).expect("it runs").service.execute(request).await
}

/// The old shard has forgotten requests of ten minutes ago, and the new one is younger than that.
#[test]
fn a_new_shard_of_an_old_cluster_refuses_only_what_was_forgotten() {
    let plan = Plan::new(5, Bug::None);
    let plan = Plan { nodes: 1, shards: 1, reshards: true, drop_probability: 0.0, ..plan };
    let ((), panics) = in_virtual_time(plan.seed, async {
        let (cluster, began) = (started(plan).await.unwrap(), now());
        for key in 0..20 {
            delete(&cluster, key, key, Sent::Unspecified).await.unwrap();
        }
        // A group ages by at most a second an entry. An id with a fingerprint stays for up to 40 s longer than a session.
        for _ in 0..SESSION_IDLE_MS_MAX / 1_000 + 45 {
            sleep(Duration::from_secs(1)).await;
            cluster.tick_everywhere().await;
        }
        let add = Order::ChangeShards(ChangeShards::Add { shards: 2 });
        cluster.life(1).expect("it runs").service.order(add, now() + REACHED).await.unwrap();
        let until = now() + REACHED;
        while cluster.table().expect("it runs").owned_by(ShardId(1)).len() < 8_192 {
            assert!(now() < until, "the slots do not move");
            delete(&cluster, 0, 1_000 + began.elapsed().as_millis(), Sent::Unspecified)
                .await
                .unwrap();
            sleep(Duration::from_millis(20)).await;
        }
        settled(&cluster).await.unwrap();
        for key in 0..20 {
            assert_eq!(
                delete(&cluster, key, 100 + key, Sent::Unspecified).await,
                Ok(()),
                "key {key}"
            );
            let ms = u64::try_from(began.elapsed().as_millis()).unwrap();
            let again = delete(&cluster, key, key, Sent::Before { ms }).await;
            assert_eq!(again.map_err(|error| error.reason), Err(Reason::SessionExpired), "INV-6");
        }
    });
    assert!(panics.is_empty(), "{panics:?}");
}

/// INV-6. The caller sends no receipt, so the replies are pinned or overdue when their slots move.
#[test]
fn a_large_pop_is_answered_by_the_new_owner_of_its_slot() {
    const QUEUES: [&str; 4] = ["a", "b", "c", "d"];
    for waited_ms in [0, 2 * POP_REPLY_HOLD_MS] {
        let plan = Plan { shard_bytes: 64 << 20, reshards: true, ..Plan::new(5, Bug::None) };
        let plan = Plan { nodes: 1, shards: 1, drop_probability: 0.0, ..plan };
        let ((), panics) = in_virtual_time(plan.seed, async {
            let cluster = started(plan).await.unwrap();
            let send = async |line: String, session, sent| {
                let command = redis_step(&line).write().unwrap().clone();
                reply(&Box::pin(write(&cluster, command, session, sent)).await.unwrap())
            };
            let mut popped = Vec::new();
            for (session, key) in (1..).zip(QUEUES) {
                for n in 1..=3 {
                    let push = format!("rpush {key} {}", key.repeat(800_000));
                    send(push, 100 * n + session, Sent::First).await;
                }
                popped.push(send(format!("lpop {key} 3"), session, Sent::First).await);
            }
            sleep(Duration::from_millis(waited_ms)).await;
            let add = Order::ChangeShards(ChangeShards::Add { shards: 2 });
            cluster.life(1).expect("it runs").service.order(add, now() + REACHED).await.unwrap();
            let (until, moved) =
                (now() + REACHED, || cluster.table().unwrap().owned_by(ShardId(1)));
            while moved().len() < 8_192 {
                assert!(now() < until, "the slots do not move");
                sleep(Duration::from_millis(20)).await;
            }
            assert!(QUEUES.iter().any(|key| moved().contains(slot_of(key.as_bytes()))));
            for ((session, key), first) in (1..).zip(QUEUES).zip(popped) {
                let again = send(format!("lpop {key} 3"), session, Sent::Unspecified).await;
                assert!(again == first, "{key}");
            }
        });
        assert!(panics.is_empty(), "{panics:?}");
    }
}
