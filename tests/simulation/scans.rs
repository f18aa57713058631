//! Scans under the faults of the seeds, while slots move. Each page is asked of another node, and a cursor outlives
//! leaders and shards: a key that is there throughout is listed, and one that was deleted before is not (INV-4).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftcache_core::types::Consistency;
use raftcache_core::types::KeyScope;
use raftcache_service::{Operation, Response, ScanRequest};
use tokio_util::sync::CancellationToken;

use crate::book::Book;
use crate::client::{Client, Tried};
use crate::intent::{Intent, operation};
use crate::model::If;
use crate::plan::{Bug, Plan};
use crate::run::{beside_faults, first_seeds, in_virtual_time, started, try_all};

/// Or `SCAN_SEEDS`.
const SEEDS: u64 = 6;
/// Every fourth is deleted again.
const KEYS: u64 = 80;
/// Keys of a page, and the pause after it: a scan takes about as long as a fault.
const PAGE: (u32, Duration) = (6, Duration::from_millis(100));

#[derive(Default)]
struct Keys {
    kept: BTreeSet<Bytes>,
    deleted: BTreeSet<Bytes>,
}

/// A key of which one write has no answer is in neither set.
async fn write_keys(client: &mut Client) -> Keys {
    let mut keys = Keys::default();
    for value in 0..KEYS {
        let key = format!("scanned-{value}");
        let mut done = async |intent| {
            matches!(client.execute(operation(0, &key, &intent), None).await, Tried::Answered(..))
        };
        if !done(Intent::Set { value, ttl_ms: None, condition: If::Always }).await {
            continue;
        }
        if value % 4 != 0 {
            keys.kept.insert(key.into());
        } else if done(Intent::Delete { condition: If::Always }).await {
            keys.deleted.insert(key.into());
        }
    }
    keys
}

/// Scans again and again until it is stopped. Answers how many scans came to their end.
async fn scan(client: &mut Client, keys: &Keys, stop: &CancellationToken) -> u64 {
    let book = Arc::clone(&client.book);
    let (mut scans, mut cursor, mut listed) = (0, 0, BTreeSet::new());
    while !stop.is_cancelled() {
        tokio::time::sleep(PAGE.1).await;
        let _at_work = book.rest.read().await;
        let consistency = Consistency::Linearizable;
        let page = ScanRequest {
            scope: KeyScope::default(),
            cursor,
            count: PAGE.0,
            key_type: None,
            pattern: None,
            consistency,
        };
        let Tried::Answered(_, answer) = client.execute(Operation::Scan(page), None).await else {
            continue;
        };
        let Response::Scanned { cursor: next, keys: found } = answer else { panic!("{answer:?}") };
        listed.extend(found);
        cursor = next;
        if cursor == 0 {
            let listed = std::mem::take(&mut listed);
            let missed = Vec::from_iter(keys.kept.difference(&listed));
            let back = Vec::from_iter(keys.deleted.intersection(&listed));
            if !missed.is_empty() || !back.is_empty() {
                book.violated(format!("a scan misses {missed:?}, and lists the deleted {back:?}"));
            }
            scans += 1;
        }
    }
    scans
}

async fn under_faults(plan: Plan) -> Vec<String> {
    let book = Book::new();
    let cluster = match started(plan).await {
        Ok(cluster) => cluster,
        Err(problem) => return vec![problem],
    };
    let mut scanner = Client::new(102, Arc::clone(&cluster), Arc::clone(&book));
    let keys = write_keys(&mut scanner).await;
    assert!(keys.kept.len() > 30 && keys.deleted.len() > 10, "hardly anything was written");
    let (mut violations, scans) =
        beside_faults(&cluster, &book, async |stop| scan(&mut scanner, &keys, stop).await).await;
    if scans == 0 {
        violations.push("no scan came to its end".to_owned());
    }
    violations
}

#[test]
fn scans_list_what_is_there_throughout() {
    try_all(&first_seeds("SCAN_SEEDS", SEEDS), |seed| {
        let plan = Plan { durable: true, reshards: true, ..Plan::new(seed, Bug::None) };
        in_virtual_time(seed, Box::pin(under_faults(plan)))
    });
}
