//! Large values that `RENAME`, `COPY` and `RESTORE` send or build ahead of their commit. With tiny sizes, every tree is large.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_core::testing::probe::{self, Probe};
use raftcache_core::testing::tiny;
use raftcache_core::types::limits::VALUE_TRANSFER_IDLE_MS_MAX;
use raftcache_core::types::request::ShardSpan;
use raftcache_core::types::{Answer, RespValue, ShardAnswer, TransactionStep};
use raftcache_raft::cross_shard::Message;
use raftcache_service::Response;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::requests::{command, script, values};
use super::stage::{A, B, BRIEF, C, PATIENT, Stage};
use super::{PERIOD_MS, RECOVERY, plan, unlocked};
use crate::book::Book;
use crate::client::{Client, Tried};
use crate::cluster::Cluster;
use crate::disks::until;
use crate::nemesis::Nemesis;
use crate::plan::Plan;
use crate::run::{first_seeds, formed, in_virtual_time, started, try_all};
use crate::scripts::step_of;

/// One of four keys has the list 1, 2, ... `length`. Appends to it, moves it, and returns its length, or -1.
const APPEND_AND_MOVE: &str = "
    if redis.call('SET', 'length', 150, 'NX') then
        for n = 1, 150 do redis.call('RPUSH', KEYS[1], n) end
    end
    if redis.call('EXISTS', unpack(KEYS)) ~= 1 then return -1 end
    local from, to = nil, KEYS[tonumber(ARGV[1])]
    for _, key in ipairs(KEYS) do if redis.call('EXISTS', key) == 1 then from = key end end
    local length = redis.call('INCR', 'length')
    redis.call('RPUSH', from, length)
    if not to or to == from then to = from
    elseif length % 2 == 0 then redis.pcall('RENAME', from, to)
    else redis.call('COPY', from, to) redis.call('DEL', from) end
    local list = redis.call('LRANGE', to, 0, -1)
    for n = 1, length do if tonumber(list[n]) ~= n then return -1 end end
    return #list == length and length or -1";

/// Returns whether it was answered. `longest` is the greatest length of all answers.
async fn append_and_move(client: &mut Client, longest: &Cell<i64>) -> bool {
    let (before, keys) = (longest.get(), [1, 2, 3, 4].map(|n| format!("moved{n}")));
    let operation = script(APPEND_AND_MOVE, &keys, &[client.below(6).to_string()]);
    let Tried::Answered(_, response) = Box::pin(client.execute(operation, None)).await else {
        return false;
    };
    let length = values(&response)[0][0];
    if length <= before {
        client.book.violated(format!("INV-9: the length {length} after {before}"));
    }
    longest.set(longest.get().max(length));
    true
}

fn has_transfers(cluster: &Cluster) -> bool {
    let groups = cluster.groups();
    groups
        .iter()
        .any(|(_, group)| group.replica().try_with_machine(|it| it.has_transfers()) != Some(false))
}

fn client_of(id: u32, cluster: &Arc<Cluster>, book: &Arc<Book>) -> Client {
    let mut client = Client::new(id, Arc::clone(cluster), Arc::clone(book));
    client.shard_span = ShardSpan::Whole;
    client
}

async fn under_faults(seed: u64) -> Vec<String> {
    let (cluster, book) =
        (started(Plan { durable: true, ..plan(seed) }).await.unwrap(), Book::new());
    let (stop, longest) = (CancellationToken::new(), Cell::new(0));
    let work = async |id| {
        let mut client = client_of(id, &cluster, &book);
        while !stop.is_cancelled() {
            sleep(Duration::from_millis(client.below(4 * PERIOD_MS))).await;
            let _at_work = book.rest.read().await;
            append_and_move(&mut client, &longest).await;
        }
    };
    let faults = async {
        Nemesis::new(Arc::clone(&cluster), Arc::clone(&book)).run().await;
        stop.cancel();
    };
    tokio::join!(Box::pin(faults), join_all((111..114).map(|id| Box::pin(work(id)))));
    cluster.network.set_drop_probability(0.0);
    let mut violations = Vec::from_iter(formed(&cluster).await.err());
    violations.extend(unlocked(&cluster).await.err());
    let (mut last, until) = (client_of(110, &cluster, &book), now() + RECOVERY);
    while !append_and_move(&mut last, &longest).await {
        assert!(now() < until, "liveness: the list does not move");
        sleep(Duration::from_millis(100)).await;
    }
    assert!(probe::take().contains_key(&Probe::ValueShared), "no value was transferred");
    assert_eq!(cluster.digest_mismatches(), 0, "INV-3");
    [violations, book.close(&cluster.plan).0].concat()
}

#[test]
fn a_moving_list_loses_no_element() {
    // Every second one has five nodes.
    try_all(&first_seeds("CROSS_SEEDS", 2), |seed| {
        let _tiny = tiny::enable();
        in_virtual_time(2 * seed, Box::pin(under_faults(2 * seed)))
    });
}

/// `@a` is a list of 300 elements.
fn with_list(replicas: u64, test: impl AsyncFnOnce(&Stage)) {
    let _tiny = tiny::enable();
    let run = async {
        let stage = Box::pin(Stage::new(replicas)).await;
        let build = format!("rpush list{}", " 7".repeat(300));
        stage.run(&format!("{build}; rename list @a"), PATIENT).await.unwrap();
        Box::pin(test(&stage)).await;
    };
    assert_eq!(in_virtual_time(2, Box::pin(run)).1, Vec::<String>::new());
}

async fn until_half_sent(stage: &Stage) {
    stage.delay(|_, message| matches!(message, Message::ReadPage { number: 3.., .. }));
    let has_pages =
        || stage.group(B).replica().try_with_machine(|it| it.has_transfers()) == Some(true);
    until("the first page", has_pages).await;
}

#[test]
fn no_request_waits_for_a_transfer() {
    for (replicas, sharing) in [(1, None), (3, Some(3))] {
        with_list(replicas, async |stage| {
            let beside = async {
                until_half_sent(stage).await;
                assert_eq!(stage.run("rpush @a 8", BRIEF).await, Ok(vec![301]));
                assert_eq!(stage.run("llen @a; incr @b", BRIEF).await, Ok(vec![301, 1]));
                stage.deliver_all();
            };
            let rename = Box::pin(stage.run("rename @a @b", PATIENT));
            tokio::join!(biased; Box::pin(beside), rename).1.unwrap();
            assert_eq!(stage.run("llen @a; llen @b", BRIEF).await, Ok(vec![0, 301]));
            assert_eq!(probe::take().remove(&Probe::ValueShared), sharing);
            let answered = now();
            until("the release", || !has_transfers(&stage.cluster)).await;
            assert!(now() - answered < Duration::from_secs(1));
        });
    }
}

#[test]
fn a_retry_continues_its_transfer() {
    with_list(3, async |stage| {
        let rename = Box::pin(stage.run("rename @a @b", 4 * BRIEF));
        tokio::join!(biased; until_half_sent(stage), rename).1.unwrap_err();
        stage.deliver_all();
        stage.run("rename @a @b", PATIENT).await.unwrap();
        assert_eq!(probe::take()[&Probe::ValueShared], 3, "once for each replica");
    });
}

#[test]
fn the_transfer_of_a_dead_coordinator_expires() {
    with_list(3, async |stage| {
        let rename = Box::pin(stage.run("rename @a @b", 4 * BRIEF));
        tokio::join!(biased; until_half_sent(stage), rename).1.unwrap_err();
        Box::pin(stage.cluster.restart(&[stage.node(C)])).await;
        formed(&stage.cluster).await.unwrap();
        assert!(has_transfers(&stage.cluster));
        sleep(Duration::from_millis(VALUE_TRANSFER_IDLE_MS_MAX)).await;
        until("the expiry", || !has_transfers(&stage.cluster)).await;
        assert_eq!(stage.run("llen @a; get @b", PATIENT).await, Ok(vec![300, 0]));
    });
}

#[test]
fn every_replica_builds_a_restored_value_outside_its_lock() {
    with_list(3, async |stage| {
        let mut client = client_of(110, &stage.cluster, &Book::new());
        let dumped = Box::pin(client.execute(command(&stage.with_keys("dump @a")), None)).await;
        let Tried::Answered(
            _,
            Response::Shard(ShardAnswer::Read { answer: Answer::Resp(packed, _), .. }),
        ) = dumped
        else {
            panic!("no reply")
        };
        let RespValue::Bulk(payload) = packed.unpack() else { panic!("no payload") };
        let TransactionStep::Write(restore) = step_of(&[b"restore", b"copy", b"0", &payload])
        else {
            panic!("no write")
        };
        let restored = Box::pin(client.execute(restore.into(), None)).await;
        assert!(matches!(restored, Tried::Answered(..)));
        let uses = Cell::new(0);
        until("three uses", || {
            uses.set(uses.get() + probe::take().remove(&Probe::PrebuiltUsed).unwrap_or(0));
            uses.get() == 3
        })
        .await;
        assert_eq!(stage.send(A, command("llen copy"), None, PATIENT).await, Ok(vec![300]));
    });
}
