//! Waiters on two nodes with a shard each, under virtual time.

mod locks;

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task::spawn;
use raftcache_base::transport::FrameKind;
use raftcache_core::redis::command_table;
use raftcache_core::redis::plan::{Context, Plan};
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::limits::{
    CALL_KEYS_MAX, KEY_BYTES_MAX, WAIT_CHECKS_IN_FLIGHT_MAX, WAITERS_MAX,
};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::waiting::{Awaited, CheckMode, WaitCheck, WantedKey};
use raftcache_core::types::*;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::WaitOptions;
use super::waiter::OUTAGE_MAX;
use super::waiters::permits_of;
use super::waiters::renewals::POOLED_WAITERS_MIN;
use crate::Execute as _;
use crate::metrics::ServiceMetrics;
use crate::routing::local_group::LocalGroup as _;
use crate::safeguards::ServiceSafeguards as _;
use crate::testing::run_blocking;
use crate::tests::machine_fake::Pair;

const TICK: Duration = Duration::from_millis(10);

type Blocked = JoinHandle<Option<Result<RespValue, Error>>>;

/// The key `b` belongs to shard 0, and `a` to shard 1.
fn pair() -> Pair {
    assert_eq!([b"b", b"a"].map(|key| slot_of(key).0 % 2), [0, 1]);
    Pair::new()
}

fn arguments(line: &'static str) -> Vec<Bytes> {
    line.split(' ').map(Bytes::from).collect()
}

fn writes(line: &'static str) -> Vec<Write> {
    let (args, limits, consistency) =
        (arguments(line), &Default::default(), Consistency::Linearizable);
    let context = Context { limits, now_ms: 0, consistency, database: Database::ZERO };
    let plan = command_table::resolve(&args).unwrap().unwrap().plan(&args, &context);
    let Ok(Plan::Step { step: TransactionStep::Write(mut command), .. }) = plan else {
        panic!("{line}")
    };
    command.stamp(limits, &Default::default());
    vec![Write { request_id: None, command }]
}

/// Applies a write at a shard's machine.
fn write(pair: &Pair, shard: usize, line: &'static str) {
    pair.groups[shard].state.lock().apply(writes(line));
}

/// Queues a push at shard 1, which then refuses it. Only an early wake leads to a pop.
async fn refused_push(pair: &Pair, line: &'static str) {
    pair.groups[1].state.lock().failures.push(Reason::OutOfMemory);
    pair.groups[1].write(writes(line), now() + TICK).await.unwrap_err();
    sleep(TICK).await;
}

fn barriers(pair: &Pair) -> usize {
    pair.groups.iter().map(|group| group.state.lock().barriers).sum()
}

async fn block_with(pair: &Pair, node: usize, line: &'static str, options: WaitOptions) -> Blocked {
    let service = pair.nodes[node].clone();
    let task =
        spawn("client", async move { run_blocking(&service, &arguments(line), options).await });
    // Virtual time advances only once every task waits.
    sleep(TICK).await;
    task
}

async fn block(pair: &Pair, node: usize, line: &'static str) -> Blocked {
    block_with(pair, node, line, WaitOptions::default()).await
}

/// The strings of the reply, or the name of the error.
async fn reply(blocked: Blocked) -> String {
    fn text(value: RespValue) -> String {
        match value.expanded() {
            RespValue::Bulk(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            RespValue::Array(items) => items.into_iter().map(text).collect::<Vec<_>>().join(" "),
            RespValue::Map(pairs) => text(RespValue::array_of_pairs(pairs)),
            other => format!("{other:?}"),
        }
    }
    let done = tokio::time::timeout(4 * OUTAGE_MAX, blocked).await.expect("the wait ends");
    done.unwrap().unwrap().map_or_else(|error| error.reason.name().to_owned(), text)
}

fn pops(pair: &Pair) -> usize {
    let of = |writes: &[Write]| {
        writes.iter().filter(|write| matches!(write.command, Command::Call(_))).count()
    };
    pair.groups.iter().map(|group| of(&group.state.lock().writes)).sum()
}

#[tokio::test(start_paused = true)]
async fn each_element_wakes_the_oldest_waiter_at_once_and_costs_one_pop() {
    let (pair, mut waiters) = (pair(), Vec::new());
    for node in [0, 1, 0, 1] {
        waiters.push(block(&pair, node, "BLPOP a 0").await);
        sleep(70 * TICK).await;
    }
    assert_eq!((pops(&pair), pair.metrics[0].of::<ServiceMetrics>().blocked_clients.get()), (0, 2));
    assert_eq!(pair.nodes[0].admission().in_flight(), 0);
    waiters.remove(0).abort();
    for waiter in waiters {
        sleep(TICK).await;
        let pushed = now();
        write(&pair, 1, "RPUSH a x");
        assert_eq!((reply(waiter).await.as_str(), now()), ("a x", pushed));
    }
    assert_eq!((pops(&pair), pair.metrics[0].of::<ServiceMetrics>().blocked_clients.get()), (3, 0));
}

#[tokio::test(start_paused = true)]
async fn a_waiter_on_two_shards_pops_once_and_passes_its_other_turn_on() {
    let pair = pair();
    let both = block(&pair, 0, "BLMPOP 0 2 a b LEFT").await;
    let younger = block(&pair, 1, "BLPOP b 0.5").await;
    write(&pair, 0, "RPUSH b y");
    write(&pair, 1, "RPUSH a x");
    assert_eq!([reply(both).await, reply(younger).await], ["a x", "b y"]);
    assert_eq!(reply(block(&pair, 0, "BLPOP a b 3").await).await, "NullArray");
    assert_eq!(reply(block(&pair, 0, "BRPOPLPUSH a b 3").await).await, "NullArray");
    assert_eq!(pops(&pair), 2);
}

#[tokio::test(start_paused = true)]
async fn a_push_during_the_first_check_keeps_its_preference() {
    let pair = pair();
    write(&pair, 1, "RPUSH a x");
    let service = pair.nodes[0].clone();
    let waiter = spawn("client", async move {
        run_blocking(&service, &arguments("BLPOP b a 0"), WaitOptions::default()).await
    });
    while barriers(&pair) == 0 {
        tokio::task::yield_now().await;
    }
    // The check has found it empty.
    write(&pair, 0, "RPUSH b y");
    assert_eq!(reply(waiter).await, "b y");
}

#[tokio::test(start_paused = true)]
async fn an_entry_wakes_one_consumer_and_waiting_writes_once() {
    let pair = pair();
    write(&pair, 1, "XGROUP CREATE a g $ MKSTREAM");
    for _ in 0..5 {
        let poll = block(&pair, 0, "XREADGROUP GROUP g c BLOCK 1 STREAMS a >").await;
        assert_eq!((reply(poll).await.as_str(), pops(&pair)), ("NullArray", 1));
    }
    let older = block(&pair, 0, "XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS a >").await;
    let younger = block(&pair, 1, "XREADGROUP GROUP g d COUNT 1 BLOCK 0 STREAMS a >").await;
    sleep(OUTAGE_MAX).await;
    let added = now();
    write(&pair, 1, "XADD a 1-1 f v");
    assert_eq!((reply(older).await.as_str(), pops(&pair)), ("a 1-1 f v", 3));
    write(&pair, 1, "XGROUP SETID a g 0");
    assert_eq!((reply(younger).await.as_str(), now()), ("a 1-1 f v", added));
    let last = block(&pair, 0, "XREADGROUP GROUP g c BLOCK 0 STREAMS a >").await;
    write(&pair, 1, "XGROUP DESTROY a g");
    assert_eq!((reply(last).await.contains("NOGROUP"), now()), (true, added + TICK));
}

#[tokio::test(start_paused = true)]
async fn a_consumer_takes_fewer_entries_from_a_full_shard() {
    let pair = pair();
    for line in ["XADD a 1-1 f v", "XADD a 2-1 f v", "XGROUP CREATE a g 0"] {
        write(&pair, 1, line);
    }
    pair.groups[1].state.lock().failures = vec![Reason::OutOfMemory];
    let read = block(&pair, 1, "XREADGROUP GROUP g c COUNT 8 BLOCK 1 STREAMS a >").await;
    assert_eq!(reply(read).await, "a 1-1 f v");
}

/// INV-6. The write that creates the consumer does not use up the request id.
#[tokio::test(start_paused = true)]
async fn a_retry_gets_the_entry_that_a_new_consumer_has_waited_for() {
    let pair = pair();
    write(&pair, 1, "XGROUP CREATE a g $ MKSTREAM");
    for sent in [Sent::First, Sent::Before { ms: 10 }] {
        let request_id = Some(CallerRequestId {
            id: RequestId { session: 7, sequence: 1 },
            sent,
            fingerprint: None,
        });
        let options = WaitOptions { deadline: Some(now() + 100 * TICK), request_id };
        let read = block_with(&pair, 0, "XREADGROUP GROUP g c BLOCK 0 STREAMS a >", options).await;
        write(&pair, 1, "XADD a 1-* f v");
        assert_eq!(reply(read).await, "a 1-0 f v");
    }
}

/// INV-1.
#[tokio::test(start_paused = true)]
async fn a_dead_waiter_makes_no_nil_and_no_hang() {
    let pair = pair();
    let keys = vec![WantedKey { key: "a".into(), wanted: 9 }];
    let dead = WaitCheck {
        waiter: 0,
        age_us: 1,
        awaited: Awaited::List,
        reader: None,
        lock_owner: None,
        keys,
        mode: CheckMode::default(),
    };
    pair.nodes[0].waiters().unwrap().check(ShardId(1), dead, 0, now() + TICK).await.unwrap();
    write(&pair, 1, "RPUSH a x y");
    assert_eq!(reply(block(&pair, 1, "BLPOP a 0.1").await).await, "a x");
    let patient = block(&pair, 1, "BLPOP a 0").await;
    assert!(!patient.is_finished());
    assert_eq!(reply(patient).await, "a y");
}

#[tokio::test(start_paused = true)]
async fn waiters_outlast_a_short_outage_and_keep_their_stream_position() {
    let (pair, group) = (pair(), GroupId::of_shard(ShardId(1)));
    write(&pair, 1, "XADD a 1-1 f old");
    let reader = block(&pair, 0, "XREAD BLOCK 0 STREAMS b a $ $").await;
    let replica = pair.nodes[1].registry().remove(group).unwrap();
    write(&pair, 1, "XADD a 2-1 f new");
    write(&pair, 1, "RPUSH {a}list x");
    let late = block(&pair, 0, "BLPOP {a}list 0.1").await;
    sleep(OUTAGE_MAX / 2).await;
    pair.nodes[1].registry().insert(group, replica);
    assert_eq!([reply(reader).await, reply(late).await], ["a 2-1 f new", "{a}list x"]);

    pair.nodes[1].registry().remove(group);
    assert_eq!(reply(block(&pair, 0, "BLPOP {a}list 0").await).await, "not_leader");
}

/// INV-5.
#[tokio::test(start_paused = true)]
async fn an_undecided_pop_is_never_nil() {
    let pair = pair();
    let waiter = block(&pair, 0, "BLPOP a 0.1").await;
    pair.groups[1].state.lock().failures = vec![Reason::Lost { detail: String::new() }; 10_000];
    write(&pair, 1, "RPUSH a x");
    assert_eq!(reply(waiter).await, "deadline_after_propose");
}

/// INV-6.
#[tokio::test(start_paused = true)]
async fn a_retry_gets_its_element_again_from_an_empty_list() {
    let pair = pair();
    write(&pair, 1, "RPUSH a x");
    for sent in [Sent::First, Sent::Before { ms: 10 }, Sent::Unspecified] {
        let request_id = Some(CallerRequestId {
            id: RequestId { session: 7, sequence: 1 },
            sent,
            fingerprint: None,
        });
        let options = WaitOptions { deadline: Some(now() + 100 * TICK), request_id };
        assert_eq!(
            reply(block_with(&pair, 0, "BLPOP a 0", options).await).await,
            "a x",
            "{sent:?}"
        );
    }
}

/// INV-8.
#[tokio::test(start_paused = true)]
async fn a_full_node_refuses_waiters_and_a_stopping_one_ends_them() {
    let pair = pair();
    let (first, waiters) =
        (block(&pair, 0, "BZPOPMIN a 0").await, pair.nodes[0].waiters().unwrap());
    assert_eq!(std::iter::from_fn(|| waiters.add(0).ok()).count(), WAITERS_MAX - 1);
    assert_eq!(reply(block(&pair, 0, "BLPOP a 0").await).await, "resource_exhausted");
    waiters.stop();
    assert_eq!(reply(first).await, "stopping");
}

#[tokio::test(start_paused = true)]
async fn waiters_follow_their_slot_and_keep_their_order() {
    let (pair, slots) = (pair(), std::iter::once(slot_of(b"a")).collect::<SlotSet>());
    let oldest = block(&pair, 1, "BLPOP a 0").await;
    let mover = block(&pair, 0, "BLMOVE a {a}taken LEFT LEFT 0").await;
    let youngest = block(&pair, 1, "BLPOP b a 0").await;
    pair.give(1, &slots);
    sleep(200 * TICK).await;
    let pushed = now();
    write(&pair, 0, "RPUSH a x");
    assert_eq!((reply(oldest).await.as_str(), now()), ("a x", pushed));
    write(&pair, 0, "RPUSH a y");
    assert_eq!(reply(mover).await, "y");
    // The element leaves with its slot before the waiter is woken.
    write(&pair, 0, "RPUSH a z");
    pair.give(0, &slots);
    assert_eq!(reply(youngest).await, "a z");
    assert_eq!(reply(block(&pair, 0, "BLPOP a {a}taken 1").await).await, "{a}taken y");
}

#[tokio::test(start_paused = true)]
async fn a_waiter_on_two_shards_is_served_by_one_while_the_other_has_no_leader() {
    let (pair, group) = (pair(), GroupId::of_shard(ShardId(1)));
    let first = block(&pair, 0, "BLPOP a b 0").await;
    let second = block(&pair, 0, "BLPOP a b 0").await;
    let replica = pair.nodes[1].registry().remove(group).unwrap();
    write(&pair, 1, "RPUSH a x");
    write(&pair, 0, "RPUSH b y");
    assert_eq!(reply(first).await, "b y");
    pair.nodes[1].registry().insert(group, replica);
    assert_eq!((reply(second).await.as_str(), pops(&pair)), ("a x", 2));
}

/// INV-8.
#[test]
fn the_longest_check_travels_alone() {
    let permits = |count: usize, bytes: usize| {
        let keys = vec![WantedKey { key: vec![0_u8; bytes].into(), wanted: 1 }; count];
        permits_of(&WaitCheck {
            waiter: 0,
            age_us: 0,
            awaited: Awaited::List,
            reader: None,
            lock_owner: None,
            keys,
            mode: CheckMode::default(),
        }) as usize
    };
    assert_eq!(permits(10, 100), 1);
    assert_eq!(permits(CALL_KEYS_MAX, KEY_BYTES_MAX), WAIT_CHECKS_IN_FLIGHT_MAX);
}

#[tokio::test(start_paused = true)]
async fn a_queued_push_wakes_the_oldest_waiter_which_keeps_its_place_if_the_push_fails() {
    let pair = pair();
    let older = block(&pair, 0, "BLPOP {a}first a 0").await;
    let younger = block(&pair, 1, "BLPOP a 0").await;
    refused_push(&pair, "RPUSH a x").await;
    assert_eq!(pops(&pair), 1);
    pair.groups[1].write(writes("RPUSH a y"), now() + TICK).await.unwrap();
    assert_eq!(reply(older).await, "a y");
    sleep(TICK).await;
    // The push and one pop.
    assert_eq!((pops(&pair), younger.is_finished()), (3, false));
}

#[tokio::test(start_paused = true)]
async fn a_woken_waiter_and_a_shard_with_elements_need_no_barrier() {
    for line in ["BLPOP {a}first a 0", "BLPOP b {a}first a 0"] {
        let pair = pair();
        let waiter = block(&pair, 0, line).await;
        let before = barriers(&pair);
        write(&pair, 1, "RPUSH a x y");
        assert_eq!(reply(waiter).await, "a x");
        assert_eq!(reply(block(&pair, 0, "BLPOP {a}first a 0").await).await, "a y");
        assert_eq!((barriers(&pair), pops(&pair)), (before, 2), "{line}");
    }
}

/// INV-9. A stale read could see half of a batch that pushes to both keys.
#[tokio::test(start_paused = true)]
async fn a_woken_waiter_on_two_shards_waits_for_locked_keys() {
    let pair = pair();
    let waiter = block(&pair, 0, "BLPOP b a 0").await;
    write(&pair, 1, "RPUSH a x");
    assert_eq!(reply(waiter).await, "a x");
    assert!(pair.groups.iter().all(|group| group.state.lock().unconfirmed_reads == 1));
}

#[tokio::test(start_paused = true)]
async fn an_unchecked_pop_hides_its_errors_from_a_blocked_client() {
    let pair = pair();
    let waiter = block(&pair, 0, "BLPOP {a}first a 0").await;
    write(&pair, 1, "SADD {a}first member");
    write(&pair, 1, "RPUSH a x");
    assert_eq!(reply(waiter).await, "a x");

    let mover = block(&pair, 1, "BRPOPLPUSH a {a}taken 0").await;
    pair.groups[1].state.lock().failures = vec![Reason::OutOfMemory];
    refused_push(&pair, "RPUSH a y").await;
    write(&pair, 1, "RPUSH a z");
    assert_eq!(reply(mover).await, "z");
}

#[tokio::test(start_paused = true)]
async fn the_leader_pops_nothing_for_a_dead_waiter() {
    let pair = pair();
    let keys = vec![WantedKey { key: "a".into(), wanted: 1 }];
    let mode = CheckMode { wakes_early: true, ..CheckMode::default() };
    let dead = WaitCheck {
        waiter: 0,
        age_us: 1,
        awaited: Awaited::List,
        reader: None,
        lock_owner: None,
        keys,
        mode,
    };
    pair.nodes[0].waiters().unwrap().check(ShardId(1), dead, 0, now() + TICK).await.unwrap();
    let living = block(&pair, 1, "BLPOP a 0").await;
    pair.groups[1].write(writes("RPUSH a x"), now() + TICK).await.unwrap();
    assert_eq!(reply(living).await, "a x");
}

/// The reply of a waiter under a request id, after a push that fails and one that succeeds.
async fn reply_under_an_id_after_a_refused_push() -> String {
    let pair = pair();
    let id = RequestId { session: 7, sequence: 1 };
    let request_id = Some(CallerRequestId { id, sent: Sent::First, fingerprint: None });
    let options = WaitOptions { deadline: Some(now() + 100 * TICK), request_id };
    let waiter = block_with(&pair, 0, "BLPOP a 0", options).await;
    refused_push(&pair, "RPUSH a x").await;
    write(&pair, 1, "RPUSH a y");
    reply(waiter).await
}

#[tokio::test(start_paused = true)]
async fn a_waiter_under_a_request_id_keeps_its_one_pop_for_an_applied_push() {
    assert_eq!(reply_under_an_id_after_a_refused_push().await, "a y");
}

#[tokio::test(start_paused = true)]
async fn without_late_wakes_a_refused_push_ends_a_wait_under_a_request_id() {
    let _disabled = disable(Safeguard::CallerIdWakesLate);
    assert_eq!(reply_under_an_id_after_a_refused_push().await, "NullArray");
    println!("CallerIdWakesLate is seen with one refused push");
}

const WORKERS: usize = 200;
const SECOND: Duration = Duration::from_secs(1);

/// Starts workers at node 0 that repeat their command after each nil. Each has its number in the place of `#`.
async fn start_workers(pair: &Pair, line: &str) -> Vec<Blocked> {
    let mut workers = Vec::new();
    for number in 0..WORKERS {
        let (service, line) = (pair.nodes[0].clone(), line.replace('#', &number.to_string()));
        let args = Vec::from_iter(line.split(' ').map(|word| Bytes::from(word.to_owned())));
        workers.push(spawn("worker", async move {
            loop {
                match run_blocking(&service, &args, WaitOptions::default()).await {
                    Ok(RespValue::NullArray) => {}
                    reply => return reply,
                }
            }
        }));
        sleep(TICK).await;
    }
    workers
}

/// The frames and barriers of ten seconds with idle workers.
async fn idle_cost(line: &str) -> usize {
    let pair = Pair::new();
    write(&pair, 1, "XGROUP CREATE {a}stream g $ MKSTREAM");
    write(&pair, 1, "XADD {a}old 1-1 f v");
    let workers = start_workers(&pair, line).await;
    sleep(12 * SECOND).await;
    let before = pair.frames() + barriers(&pair);
    sleep(10 * SECOND).await;
    assert!(workers.iter().all(|worker| !worker.is_finished()), "{line}");
    workers.iter().for_each(JoinHandle::abort);
    pair.frames() + barriers(&pair) - before
}

#[tokio::test(start_paused = true)]
async fn idle_workers_cost_a_few_frames_and_barriers_for_their_node() {
    for line in [
        "BRPOP a 0",
        "BRPOP a a b 0",
        "BZPOPMIN key# 0",
        "BLMOVE a {a}taken# LEFT LEFT 5",
        "BRPOP b a key# 1",
        "XREAD BLOCK 0 STREAMS {a}old $",
        "XREAD BLOCK 2000 STREAMS {a}old 1-1",
        "XREADGROUP GROUP g c# BLOCK 0 STREAMS {a}stream >",
    ] {
        let cost = idle_cost(line).await;
        // Twelve renewals, each with a barrier for two shards and a frame for one.
        assert!(cost <= 12 * 3, "{line}: {cost}");
    }
}

/// Enough waiters that later ones at this node inherit places.
async fn crowd(pair: &Pair, node: usize) -> Vec<Blocked> {
    let mut crowd = Vec::new();
    for _ in 0..POOLED_WAITERS_MIN {
        crowd.push(block(pair, node, "BLPOP {a}other 0").await);
    }
    crowd
}

/// Starts a waiter that sends no check, because one with the same command has just timed out.
async fn inherit(pair: &Pair, node: usize, line: &'static str) -> Blocked {
    assert_eq!(reply(block(pair, node, line).await).await, "NullArray");
    let before = barriers(pair);
    let successor = block(pair, node, line).await;
    assert_eq!(barriers(pair), before);
    successor
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_repeats_its_command_ranks_by_its_new_age() {
    for node in [0, 1] {
        let pair = pair();
        let _crowd = crowd(&pair, node).await;
        let first = block(&pair, node, "BLPOP a 1").await;
        let older = block(&pair, 1 - node, "BLPOP a 0").await;
        assert_eq!(reply(first).await, "NullArray");
        let before = barriers(&pair);
        let successor = block(&pair, node, "BLPOP a 1").await;
        assert_eq!(barriers(&pair), before);
        let younger = block(&pair, 1 - node, "BLPOP a 0").await;
        let pushed = now();
        for waiter in [older, successor, younger] {
            write(&pair, 1, "RPUSH a x");
            assert_eq!((reply(waiter).await.as_str(), now()), ("a x", pushed));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn vacant_places_delay_nobody() {
    let pair = pair();
    let _crowd = crowd(&pair, 0).await;
    let ended = block(&pair, 0, "BLPOP a 1").await;
    let younger = block(&pair, 1, "BLPOP a 0").await;
    assert_eq!(reply(ended).await, "NullArray");
    let pushed = now();
    write(&pair, 1, "RPUSH a x");
    assert_eq!((reply(younger).await.as_str(), now()), ("a x", pushed));
}

/// INV-1. The pushes come before the command, and their notices are lost.
#[tokio::test(start_paused = true)]
async fn inherited_places_prove_no_nil() {
    for (line, push, expected) in [
        ("BLPOP b a 1", "RPUSH a x", "a x"),
        ("XREAD BLOCK 1000 STREAMS a 0", "XADD a 1-1 f v", "a 1-1 f v"),
    ] {
        let pair = pair();
        let _crowd = crowd(&pair, 0).await;
        assert_eq!(reply(inherit(&pair, 0, line).await).await, "NullArray");
        pair.lose(FrameKind::WaitNotices);
        write(&pair, 1, push);
        assert_eq!(reply(block(&pair, 0, line).await).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn resting_waiters_outlast_lost_frames_and_follow_their_slot() {
    for lost in [FrameKind::WaitNotices, FrameKind::WaitRenewals] {
        let pair = pair();
        let _crowd = crowd(&pair, 0).await;
        let waiters = [block(&pair, 0, "BLPOP a 0").await, block(&pair, 0, "BLPOP a 0").await];
        let successor = inherit(&pair, 0, "BLPOP {a}next 30").await;
        pair.lose(lost);
        sleep(5 * SECOND).await;
        let [first, second] = waiters;
        let pushed = now();
        write(&pair, 1, "RPUSH a x");
        assert_eq!(reply(first).await, "a x");
        pair.give(1, &std::iter::once(slot_of(b"a")).collect());
        write(&pair, 0, "RPUSH a y");
        write(&pair, 0, "RPUSH {a}next z");
        assert_eq!([reply(second).await, reply(successor).await], ["a y", "{a}next z"]);
        assert!(now() - pushed < 2 * SECOND, "{lost:?}");
    }
}
