//! JSON documents and Bloom filters under the faults of the seeds, while slots move and snapshots are installed.
//!
//! A transaction appends an item to a document's array, increments its count, and adds the item to a filter in another
//! slot. Every read finds each acknowledged item once, no rejected one, and the three in agreement (INV-1 to INV-3, INV-5,
//! INV-9).

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_core::testing::probe::{self, Probe};
use raftcache_core::types::{Outcome, RespValue};
use raftcache_service::{Operation, Response};
use tokio_util::sync::CancellationToken;

use crate::book::Book;
use crate::client::{Client, Tried};
use crate::follower_cluster::contents::answer;
use crate::intent::atomic;
use crate::plan::Plan;
use crate::run::{beside_faults, equal, first_seeds, started, try_all, with_seeded_sizes};
use crate::scripts::{count_moves, redis_step, reply};

/// For each pair of keys, the digits of an item and the first capacity of the filter. Both types take both forms.
const SIZES: [(usize, u32); 3] = [(1, 4), (150, 10), (600, 4_000)];

#[derive(Default)]
struct SentItems {
    acknowledged: BTreeSet<i64>,
    /// All that were not rejected.
    possible: BTreeSet<i64>,
}

fn transaction(lines: &[String]) -> Operation {
    atomic(lines.iter().map(|line| redis_step(line)).collect(), Vec::new())
}

fn replies(response: Response) -> Vec<RespValue> {
    let Response::Multi(answers) = response else { panic!("{response:?}") };
    answers.into_iter().map(|answer| reply(&Response::Shard(answer.unwrap())).expanded()).collect()
}

/// The numbers in a reply of `JSON.GET` that is an array of strings of digits. An absent key has none.
fn items(reply: &RespValue) -> Vec<i64> {
    let texts: Vec<String> = match reply {
        RespValue::Null => Vec::new(),
        RespValue::Bulk(text) => serde_json::from_slice(text).unwrap(),
        other => panic!("no document: {other:?}"),
    };
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

async fn add(client: &mut Client, pair: usize, sent: &RefCell<SentItems>) {
    client.writes += 1;
    let item = i64::from(client.id) * 1_000_000 + client.writes as i64;
    let (width, capacity) = SIZES[pair];
    let lines = [
        format!(r#"json.set document-{pair} $ {{"items":[],"count":0}} nx"#),
        format!(r#"json.arrappend document-{pair} $.items "{item:0width$}""#),
        format!("json.numincrby document-{pair} $.count 1"),
        format!("bf.insert filter-{pair} capacity {capacity} error 0.0001 items {item}"),
    ];
    sent.borrow_mut().possible.insert(item);
    match Box::pin(client.execute(transaction(&lines), None)).await {
        Tried::Answered(_, response) => {
            let replies = replies(response);
            assert!(
                !replies.iter().any(|reply| matches!(reply, RespValue::Error(_))),
                "{replies:?}"
            );
            assert_eq!(replies[1], replies[2], "the length and the count");
            sent.borrow_mut().acknowledged.insert(item);
        }
        Tried::Failed(error) if error.outcome() == Outcome::Rejected => {
            sent.borrow_mut().possible.remove(&item);
        }
        Tried::Failed(_) | Tried::Gone => {}
    }
}

/// Unless `must_answer`, a failed read checks nothing.
async fn check(client: &mut Client, pair: usize, sent: &RefCell<SentItems>, must_answer: bool) {
    let acknowledged = sent.borrow().acknowledged.clone();
    let asked = Vec::from_iter(sent.borrow().possible.iter().copied().chain([0]));
    let words = String::from_iter(asked.iter().map(|item| format!(" {item}")));
    let lines =
        [format!("json.get document-{pair} .items"), format!("bf.mexists filter-{pair}{words}")];
    let response = match Box::pin(client.execute(transaction(&lines), None)).await {
        Tried::Answered(_, response) => response,
        _ if must_answer => answer(client, || transaction(&lines)).await,
        _ => return,
    };
    let replies = replies(response);
    let [document, RespValue::Array(flags)] = &replies[..] else { panic!("{replies:?}") };
    let mut stored = BTreeSet::new();
    for item in items(document) {
        assert!(stored.insert(item), "{item} was appended twice");
        assert!(sent.borrow().possible.contains(&item), "{item} was rejected");
    }
    assert!(acknowledged.is_subset(&stored), "lost: {:?}", &acknowledged - &stored);
    for (at, item) in asked.iter().enumerate().filter(|(_, item)| stored.contains(*item)) {
        assert_eq!(flags[at], RespValue::Bool(true), "the filter forgot {item}");
    }
}

async fn work(mut client: Client, sent: &[RefCell<SentItems>], stop: &CancellationToken) {
    let book = Arc::clone(&client.book);
    while !stop.is_cancelled() {
        tokio::time::sleep(Duration::from_millis(1 + client.below(300))).await;
        let _at_work = book.rest.read().await;
        let pair = client.below(SIZES.len() as u64) as usize;
        match client.below(3) {
            0 => check(&mut client, pair, &sent[pair], false).await,
            _ => add(&mut client, pair, &sent[pair]).await,
        }
    }
}

/// Gives what was violated, and how often a key moved.
async fn under_faults(plan: Plan) -> (Vec<String>, usize) {
    let (cluster, book) = (started(plan).await.unwrap(), Book::new());
    let client = |id| Client::new(id, Arc::clone(&cluster), Arc::clone(&book));
    let sent = SIZES.map(|_| RefCell::new(SentItems::default()));
    let keys =
        (0..SIZES.len()).flat_map(|pair| [format!("document-{pair}"), format!("filter-{pair}")]);
    let (mut violations, moves) = beside_faults(&cluster, &book, async |stop| {
        let workers = join_all((103..106).map(|id| work(client(id), &sent, stop)));
        tokio::join!(workers, count_moves(&cluster, keys, stop)).1
    })
    .await;
    let mut reader = client(106);
    for (pair, sent) in sent.iter().enumerate() {
        check(&mut reader, pair, sent, true).await;
        assert!(!sent.borrow().acknowledged.is_empty(), "no item was added");
    }
    violations.extend(equal(&cluster, &book).await.err());
    if cluster.digest_mismatches() > 0 {
        violations.push("INV-3: a replica differed from its leader".to_owned());
    }
    (violations, moves)
}

#[test]
fn documents_and_filters_keep_every_acknowledged_item() {
    let seeds = first_seeds("DOCUMENT_SEEDS", 2);
    let (moves, installs) = (AtomicUsize::new(0), AtomicUsize::new(0));
    try_all(&seeds, |seed| {
        let run = Box::pin(under_faults(Plan::of_collections(seed)));
        let ((violations, moved), panics) = with_seeded_sizes(seed, run);
        let has_installed = probe::take().contains_key(&Probe::SnapshotInstalled);
        moves.fetch_add(moved, Ordering::Relaxed);
        installs.fetch_add(usize::from(has_installed), Ordering::Relaxed);
        (violations, panics)
    });
    let (moves, installs) = (moves.into_inner(), installs.into_inner());
    println!("{moves} moves, {installs} runs with an installed snapshot");
    assert!(moves.min(installs) > 0 || seeds.len() == 1, "a case is missing");
}
