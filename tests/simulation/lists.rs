//! Transactions that append to lists and read them, under the faults of the seeds, while slots move. They must be
//! strictly serializable (INV-1, INV-2), as the checker of `raftcache-jepsen` for its workload `append` sees it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_core::types::{
    Append, Command, Get, Outcome, Query, ShardAnswer, TransactionStep, Value, ValueKind,
};
use raftcache_jepsen::check::Finding;
use raftcache_jepsen::check::cycles::{self, Part, Transaction};
use raftcache_jepsen::history::Timed;
use raftcache_service::Response;
use tokio_util::sync::CancellationToken;

use crate::book::Book;
use crate::client::{Client, Tried};
use crate::intent::atomic;
use crate::plan::{Bug, Plan};
use crate::record::found;
use crate::run::{
    beside_faults, first_seeds, in_virtual_time, started, try_all, with_seeded_sizes,
};
use crate::scripts::{numbers, redis_step, reply};

/// Or `LIST_SEEDS`.
const SEEDS: u64 = 6;
/// Lists that one slot has: a transaction takes those of one slot.
const LISTS: u32 = 3;
const SLOTS: u64 = 4;
const NO_ORDER: &str = "transactions on lists have no order";

/// How a list is stored.
#[derive(Clone, Copy)]
enum ListForm {
    InString,
    InList,
}

fn list_step(part: &Part) -> TransactionStep {
    let key = |list: u32| format!("{{lists-{}}}{list}", list / LISTS);
    redis_step(&match *part {
        Part::Append(list, element) => {
            // The first list of a slot stays small, the second changes its form, and the third takes several pages.
            let width = [1, 60, 600][(list % LISTS) as usize];
            format!("rpush {} {element:0width$}", key(list))
        }
        Part::Read(list, _) => format!("lrange {} 0 -1", key(list)),
    })
}

fn string_step(part: &Part) -> TransactionStep {
    let key = |list: u32| Bytes::from(format!("{{lists-{}}}{list}", list / LISTS));
    match *part {
        Part::Append(list, element) => {
            let value =
                Value { data: element.to_be_bytes().to_vec().into(), kind: ValueKind::Bytes };
            TransactionStep::Write(Command::Append(Append {
                key: key(list),
                value,
                new_ttl_ms: None,
            }))
        }
        Part::Read(list, _) => TransactionStep::Read(Query::Get(Get { key: key(list) })),
    }
}

fn elements(read: &ShardAnswer) -> Vec<i64> {
    let list = found(read).map_or(&[][..], |found| &found.value.data[..]);
    list.chunks(8).map(|element| i64::from_be_bytes(element.try_into().unwrap())).collect()
}

/// Appends to some lists of a slot, and reads the others.
fn choose(client: &mut Client) -> Transaction {
    let first = client.below(SLOTS) as u32 * LISTS;
    let part = |list| {
        if client.below(2) == 0 {
            return Part::Read(list, None);
        }
        client.writes += 1;
        Part::Append(list, i64::from(client.id) * 1_000_000 + client.writes as i64)
    };
    (first..first + LISTS).map(part).collect()
}

/// Works until it is stopped. Gives all that happened, or may have.
async fn transact(
    mut client: Client,
    stored: ListForm,
    stop: &CancellationToken,
) -> Vec<Timed<Transaction>> {
    let (book, mut history) = (Arc::clone(&client.book), Vec::new());
    let step = match stored {
        ListForm::InString => string_step,
        ListForm::InList => list_step,
    };
    while !stop.is_cancelled() {
        tokio::time::sleep(Duration::from_millis(1 + client.below(300))).await;
        let _at_work = book.rest.read().await;
        let (mut parts, mut span) = (choose(&mut client), book.begin());
        match client.execute(atomic(parts.iter().map(step).collect(), Vec::new()), None).await {
            Tried::Answered(_, Response::Multi(answers)) => {
                span = book.end(span);
                assert_eq!(answers.len(), parts.len());
                for (part, answer) in parts.iter_mut().zip(answers) {
                    let answer = answer.unwrap();
                    if let Part::Read(_, seen) = part {
                        *seen = Some(match stored {
                            ListForm::InString => elements(&answer),
                            ListForm::InList => numbers(reply(&Response::Shard(answer))),
                        });
                    }
                }
            }
            Tried::Answered(_, other) => panic!("no answer to a transaction: {other:?}"),
            Tried::Failed(error) if error.outcome() == Outcome::Rejected => continue,
            Tried::Failed(_) | Tried::Gone => {}
        }
        let (call, returned) = (span.call, span.returned);
        history.push(Timed { step: parts, call, returned, process: client.id, at: call as usize });
    }
    history
}

async fn under_faults(plan: Plan, stored: ListForm) -> Vec<String> {
    let book = Book::new();
    let cluster = match started(plan).await {
        Ok(cluster) => cluster,
        Err(problem) => return vec![problem],
    };
    let client = |id| Client::new(id, Arc::clone(&cluster), Arc::clone(&book));
    let (mut violations, histories) = beside_faults(&cluster, &book, async |stop| {
        join_all((103..106).map(|id| transact(client(id), stored, stop))).await
    })
    .await;
    let history = histories.concat();
    if history.iter().filter(|one| one.returned != i64::MAX).count() < 20 {
        violations.push("hardly a transaction was answered".to_owned());
    }
    match cycles::check(&history) {
        Finding::Fine => {}
        Finding::GaveUp(why) => violations.push(why),
        Finding::Wrong(why, shown) => {
            let shown = Vec::from_iter(history.iter().filter(|one| shown.contains(&one.at)));
            violations.push(format!("{NO_ORDER}: {why}: {shown:?}"));
        }
    }
    violations
}

#[test]
fn lists_are_strictly_serializable() {
    try_all(&first_seeds("LIST_SEEDS", SEEDS), |seed| {
        let plan = Plan { durable: true, reshards: true, ..Plan::new(seed, Bug::None) };
        with_seeded_sizes(seed, Box::pin(under_faults(plan, ListForm::InString)))
    });
}

#[test]
fn redis_lists_are_strictly_serializable() {
    try_all(&first_seeds("LIST_SEEDS", 4), |seed| {
        with_seeded_sizes(
            seed,
            Box::pin(under_faults(Plan::of_collections(seed), ListForm::InList)),
        )
    });
}

#[test]
fn without_flushes_lists_lose_elements() {
    let seed = (1..=20).find(|seed| {
        let run = Box::pin(under_faults(Plan::new(*seed, Bug::SkipFsync), ListForm::InString));
        in_virtual_time(*seed, run).0.iter().any(|violation| violation.starts_with(NO_ORDER))
    });
    println!("SkipFsync is seen with seed {} in lists", seed.expect("it stays unseen"));
}
