//! Requests that are small and touch much (INV-8).

use bytes::Bytes;
use raftcache_core::redis::command_table;
use raftcache_core::redis::plan::{Context, Plan};
use raftcache_core::types::limits::FIELD_WORK;
use raftcache_core::types::*;

use super::machine_fake::*;
use crate::*;

const KEY: Bytes = Bytes::from_static(b"large");
const VALUE_BYTES: usize = 1_000_000;

/// Each of them counts the whole value as work.
fn expiries(count: usize) -> Vec<TransactionStep> {
    let (expiry, condition) = (Expiry::AfterMs(1_000_000_000), ExpireCondition::Always);
    vec![TransactionStep::Write(Command::Expire(Expire { key: KEY, expiry, condition })); count]
}

/// Adds a byte to another key, before `count` costly steps.
fn append_and_expiries(count: usize) -> Vec<TransactionStep> {
    let value = Value { data: Bytes::from_static(b"v"), kind: ValueKind::Bytes };
    let append = Append { key: Bytes::from_static(b"{large}n"), value, new_ttl_ms: None };
    let mut steps = expiries(count);
    steps.insert(0, TransactionStep::Write(Command::Append(append)));
    steps
}

async fn with_large_value() -> Pair {
    let pair = Pair::with_lowest_limits();
    let value = Value { data: vec![b'v'; VALUE_BYTES].into(), kind: ValueKind::Bytes };
    let (expiry, condition) = (Expiry::Never, Condition::Always);
    let set = Command::Set(Set::new(KEY, value, expiry, condition));
    pair.ask(0, Operation::from(set)).await.unwrap();
    pair
}

#[tokio::test(start_paused = true)]
async fn what_is_not_atomic_is_done_in_parts_and_in_order() {
    let pair = with_large_value().await;
    for node in [0, 1] {
        let before = pair.writes();
        let multi = Multi { steps: expiries(200), ..Multi::default() };
        let Response::Multi(done) = pair.ask(node, Operation::Multi(multi)).await.unwrap() else {
            panic!("several were asked")
        };
        assert_eq!(done.len(), 200);
        let mut last = 0;
        for result in &done {
            let Ok(ShardAnswer::Written(Reply::Expires { version, .. })) = result else {
                panic!("{result:?}")
            };
            assert!(version.0 > last, "{result:?} after {last}");
            last = version.0;
        }
        // Halves are refused until they fit: 200, 100, then 50 each.
        assert_eq!(pair.writes() - before, 7);
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_atomic_is_refused_as_a_whole_by_name() {
    let pair = with_large_value().await;
    let atomic = |steps| Operation::Multi(Multi::transaction(Vec::new(), steps));
    let refused = pair.ask(1, atomic(append_and_expiries(70))).await.unwrap_err();
    let Reason::InvalidArgument { field: FIELD_WORK, problem } = &refused.reason else {
        panic!("{refused}")
    };
    assert!(problem.contains("67108864") && refused.outcome() == Outcome::Rejected, "{refused}");
    let counted = pair.refused("transaction_work");
    assert_eq!(counted, 1);
    let Response::Multi(done) = pair.ask(0, atomic(append_and_expiries(60))).await.unwrap() else {
        panic!("several were asked")
    };
    let Ok(ShardAnswer::Written(Reply::Length { value_bytes, .. })) = done[0] else {
        panic!("{done:?}")
    };
    assert_eq!(value_bytes, 1, "nothing of the other was done");
}

#[tokio::test(start_paused = true)]
async fn a_full_shard_serves_the_reads_and_deletes_of_a_pipeline() {
    let pair = with_large_value().await;
    let protect =
        SetEviction { policy: EvictionPolicy::NoEviction, entries_max: 1, ..Default::default() };
    for group in &pair.groups {
        group.state.lock().apply(vec![Command::SetEviction(protect).into()]);
    }
    let copy = |to: &'static str| {
        TransactionStep::Write(Command::Copy(CopyKey {
            key: KEY,
            to: to.into(),
            condition: Condition::Always,
        }))
    };
    let steps = vec![
        copy("{large}1"),
        TransactionStep::Read(Query::Inspect(Inspect { key: KEY })),
        copy("{large}2"),
        TransactionStep::Write(Command::Delete(Delete { key: KEY, condition: Condition::Always })),
    ];
    let multi = Operation::Multi(Multi { steps, ..Multi::default() });
    let Ok(Response::Multi(done)) = pair.ask(1, multi).await else { panic!("several were asked") };
    let reasons =
        Vec::from_iter(done.into_iter().map(|result| result.err().map(|error| error.reason)));
    assert_eq!(reasons, [Some(Reason::OutOfMemory), None, Some(Reason::OutOfMemory), None]);
}

/// Runs Redis commands as one pipeline.
async fn pipeline(pair: &Pair, node: usize, lines: &[&str]) -> Vec<RespValue> {
    let (limits, consistency) = (&Default::default(), Consistency::Linearizable);
    let context = Context { limits, now_ms: 0, consistency, database: Database::ZERO };
    let plan = |line: &&str| {
        let args: Vec<Bytes> = line.split(' ').map(|word| word.to_owned().into()).collect();
        match command_table::find(&args[0]).unwrap().plan(&args, &context) {
            Ok(Plan::Step { step, render }) => (step, render),
            other => panic!("{other:?}"),
        }
    };
    let (steps, renders): (Vec<_>, Vec<_>) = lines.iter().map(plan).unzip();
    let multi = Operation::Multi(Multi { steps, ..Multi::default() });
    let Ok(Response::Multi(done)) = pair.ask(node, multi).await else {
        panic!("several were asked")
    };
    renders.into_iter().zip(done).map(|(render, result)| render(result)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_with_long_replies_returns_every_element_in_order() {
    for node in [0, 1] {
        let pair = Pair::with_lowest_limits();
        let elements = ["a", "b", "c"].map(|letter| letter.repeat(800_000));
        for element in &elements {
            pipeline(&pair, node, &[&format!("rpush k {element}")]).await;
        }
        let elements = elements.map(RespValue::text);
        let read = pipeline(&pair, node, &["lindex k 0"; 24]).await;
        assert!(read == vec![elements[0].clone(); 24]);
        let done =
            pipeline(&pair, node, &["lpop k 3", "lpop k", "lpop k", "lpop k", "llen k"]).await;
        assert!(matches!(&done[0], RespValue::Error(text) if text.starts_with("ERR reply: ")));
        assert!(done[1..4] == elements && done[4] == RespValue::Integer(0));
    }
}

#[tokio::test(start_paused = true)]
async fn adjacent_commands_past_the_work_limit_stay_whole() {
    let pair = with_large_value().await;
    let command_ranges = vec![0..40, 40..80, 80..120];
    let multi = Multi {
        steps: expiries(120),
        kind: MultiKind::Pipeline { command_ranges },
        ..Multi::default()
    };
    let response = pair.ask(0, Operation::Multi(multi)).await.unwrap();
    assert!(matches!(response, Response::Multi(done) if done.iter().all(Result::is_ok)));
    let writes = pair.groups.iter().flat_map(|group| group.state.lock().writes.clone());
    let sizes = writes.filter_map(|write| match write.command {
        Command::Transaction(transaction) => Some(transaction.steps.len()),
        _ => None,
    });
    assert_eq!(Vec::from_iter(sizes), [120, 40, 80, 40, 40], "120 and 80 are refused");
}
