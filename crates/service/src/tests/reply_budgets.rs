//! Values are charged to the reply budget before they enter the reply, wherever they are read (INV-8).

use std::sync::Arc;

use bytes::Bytes;
use raftcache_base::caller::delivery::Delivery;
use raftcache_base::metrics::Metrics;
use raftcache_base::reply_budget::{ConnectionReplyBudget, NodeReplyBudget, is_over_budget};
use raftcache_core::cluster::pop_delivery::PopDelivery;
use raftcache_core::redis::command_table;
use raftcache_core::redis::plan::{Context, Plan};
use raftcache_core::types::*;

use super::machine_fake::*;
use crate::*;

const MIB: usize = 1 << 20;

fn set(key: &str, bytes: usize) -> Operation {
    let value = Value { data: vec![7; bytes].into(), kind: ValueKind::Bytes };
    let (key, expiry) = (Bytes::from(key.to_owned()), Expiry::Never);
    Command::Set(Set::new(key, value, expiry, Condition::Always)).into()
}

fn read(key: &str) -> TransactionStep {
    TransactionStep::Read(Query::Get(Get { key: Bytes::from(key.to_owned()) }))
}

fn take(key: &str) -> Command {
    let (key, condition) = (Bytes::from(key.to_owned()), Condition::Always);
    Command::GetDelete(Delete { key, condition })
}

fn share(connection_bytes_max: usize) -> Arc<ConnectionReplyBudget> {
    NodeReplyBudget::new(usize::MAX, connection_bytes_max, &Metrics::new()).share()
}

fn shown(result: &Result<ShardAnswer, Error>) -> usize {
    result.as_ref().map_or(0, ShardAnswer::payload_bytes)
}

/// Node 0 leads the keys' shard or node 1 does: the first asks itself, the second the other.
#[tokio::test(start_paused = true)]
async fn reads_answer_what_has_room_and_say_what_was_left_out() {
    let pair = Pair::new();
    for at in 0..6 {
        pair.ask(0, set(&format!("{{t}}{at}"), MIB)).await.unwrap();
    }
    for node in [0, 1] {
        let share = share(64 * MIB);
        let budget = share.budget(3 * MIB + MIB / 2);
        let steps = (0..6).map(|at| read(&format!("{{t}}{at}"))).collect();
        let multi = Operation::Multi(Multi { steps, ..Multi::default() });
        let Response::Multi(results) = pair.ask_in(node, multi, &budget).await.unwrap() else {
            panic!("several were asked")
        };
        assert_eq!(results.iter().map(shown).sum::<usize>(), 3 * MIB, "node {node}");
        assert!(results.iter().flat_map(|result| result.as_ref().err()).all(is_over_budget));
        assert!((3 * MIB..4 * MIB).contains(&budget.bytes()), "{}", budget.bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_answers_a_value_is_not_begun_without_room_for_it() {
    let pair = Pair::new();
    pair.ask(0, set("k", MIB)).await.unwrap();
    let writes = pair.writes();
    let share = share(MIB + MIB / 2);
    for node in [0, 1] {
        let held = share.hold(MIB);
        let budget = share.budget(usize::MAX);
        let error = pair.ask_in(node, take("k").into(), &budget).await.unwrap_err();
        assert!(is_over_budget(&error) && error.outcome() == Outcome::Rejected, "{error}");
        assert_eq!(pair.writes(), writes, "nothing was proposed");
        // Who may have sent it before gets its reply, whatever that weighs (INV-5).
        drop(held);
    }
    let held = share.hold(MIB);
    let id = Some(RequestId { session: 5, sequence: 1 }.into());
    for node in [1, 0] {
        let budget = share.budget(usize::MAX);
        let taken = pair.ask_named(node, take("k").into(), id, &budget).await.unwrap();
        assert_eq!(taken.payload_bytes(), MIB);
        assert!(budget.bytes() > MIB, "it is counted");
    }
    assert_eq!(pair.writes(), writes + 2);
    drop(held);
    share.budget(1).admit().expect("all was given back");
}

/// What answers more than an entry may, becomes several; what is atomic is refused before it is begun.
#[tokio::test(start_paused = true)]
async fn long_answers_among_writes_come_in_several_entries() {
    let pair = Pair::with_lowest_limits();
    for at in 0..6 {
        pair.ask(0, set(&format!("{{t}}{at}"), MIB)).await.unwrap();
    }
    let steps = || -> Vec<TransactionStep> {
        let touch = Command::Increment(Increment {
            key: Bytes::from_static(b"{t}n"),
            delta: 1,
            new_ttl_ms: None,
        });
        let reads = (0..6).map(|at| read(&format!("{{t}}{at}")));
        reads.chain([TransactionStep::Write(touch)]).collect()
    };
    for node in [0, 1] {
        let multi = Operation::Multi(Multi { steps: steps(), ..Multi::default() });
        let Response::Multi(results) = pair.ask(node, multi).await.unwrap() else {
            panic!("several were asked")
        };
        assert_eq!(results.iter().map(shown).sum::<usize>(), 6 * MIB, "node {node}");
        let writes = pair.writes();
        let atomic = Multi::transaction(Vec::new(), steps());
        let error = pair.ask(node, Operation::Multi(atomic)).await.unwrap_err();
        assert!(matches!(error.reason, Reason::ReplyTooLarge { .. }), "{error}");
        assert_eq!(pair.writes(), writes, "nothing was proposed");
    }
}

fn redis_write(line: &str) -> Command {
    let (limits, consistency) = (&Default::default(), Consistency::Linearizable);
    let context = Context { limits, now_ms: 0, consistency, database: Database::ZERO };
    let args: Vec<Bytes> = line.split(' ').map(|word| word.to_owned().into()).collect();
    let plan = command_table::find(&args[0]).unwrap().plan(&args, &context);
    let Ok(Plan::Step { step: TransactionStep::Write(mut command), .. }) = plan else {
        panic!("no write")
    };
    command.stamp(limits, &Default::default());
    command
}

#[tokio::test(start_paused = true)]
async fn a_pop_without_room_is_left_out_and_earlier_pops_stay_unconfirmed() {
    let pair = Pair::new();
    pair.change_table(|table| table.pop_delivery = PopDelivery::AtLeastOnce);
    pair.groups[0].state.lock().apply(vec![redis_write("rpush b x").into()]);
    // Unacknowledged replies fill the shard of `a`.
    let push = redis_write(&format!("rpush a {}", "x".repeat(800_000)));
    for sequence in 1..=3 {
        let request_id = Some(RequestId { session: 9, sequence }.into());
        let pop = Write { request_id, command: redis_write("lpop a") };
        pair.groups[1].state.lock().apply(vec![push.clone().into()]);
        pair.groups[1].state.lock().apply(vec![pop]);
    }
    let (delivery, recipient) = Delivery::new();
    let steps = ["lpop b", "lpop a"].map(|line| TransactionStep::Write(redis_write(line)));
    let pipeline = Operation::Multi(Multi { steps: steps.to_vec(), ..Multi::default() });
    let request = Request {
        operation: pipeline,
        is_redis: true,
        recipient: Some(recipient),
        ..crate::tests::fake::set("", 5_000)
    };
    let Ok(Response::Multi(done)) = pair.nodes[0].execute(request).await else {
        panic!("several were asked")
    };
    assert!(done[0].is_ok() && done[1].as_ref().is_err_and(is_over_budget), "{done:?}");
    assert!(delivery.awaits_write());
}
