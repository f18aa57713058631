//! Hash fields with short TTLs, under the faults of the seeds, while slots move. None expires early, and none comes back
//! (INV-4). Each field is written once.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_core::types::{Consistency, ShardOp, TransactionStep};
use raftcache_service::Operation;
use tokio_util::sync::CancellationToken;

use crate::book::{Book, Span};
use crate::client::{Client, Tried};
use crate::intent::atomic;
use crate::lifetimes::earliest_end;
use crate::plan::Plan;
use crate::run::{beside_faults, first_seeds, started, try_all, with_seeded_sizes};
use crate::scripts::{numbers, redis_step, reply};

const HASHES: u64 = 4;

#[derive(Clone, Debug)]
enum FieldAccess {
    Set { field: i64, ttl_ms: u64 },
    Listed(Vec<i64>),
}

/// An answered request, with the number of its hash.
type HashEvent = (u64, FieldAccess, Span);

async fn use_hashes(mut client: Client, stop: &CancellationToken) -> Vec<HashEvent> {
    let (book, mut history) = (Arc::clone(&client.book), Vec::new());
    while !stop.is_cancelled() {
        tokio::time::sleep(Duration::from_millis(1 + client.below(150))).await;
        let _at_work = book.rest.read().await;
        client.writes += 1;
        let field = i64::from(client.id) * 1_000_000 + client.writes as i64;
        let (hash, ttl_ms, writes) =
            (client.below(HASHES), 1 + client.below(6_000), client.below(3) == 0);
        let line = match writes {
            true => format!("hsetex fields-{hash} px {ttl_ms} fields 1 {field} v"),
            false => format!("hkeys fields-{hash}"),
        };
        let operation = match redis_step(&line) {
            TransactionStep::Read(query) => {
                Operation::Shard(ShardOp::Read { query, consistency: Consistency::Linearizable })
            }
            write => atomic(vec![write], Vec::new()),
        };
        let span = book.begin();
        if let Tried::Answered(_, response) = client.execute(operation, None).await {
            let access = match writes {
                true => FieldAccess::Set { field, ttl_ms },
                false => FieldAccess::Listed(numbers(reply(&response))),
            };
            history.push((hash, access, book.end(span)));
        }
    }
    history
}

fn check(history: &[HashEvent]) -> Vec<String> {
    let (mut violations, mut expired) = (Vec::new(), 0);
    for (hash, access, set) in history {
        let FieldAccess::Set { field, ttl_ms } = access else { continue };
        let reads = |shows: bool| {
            history.iter().filter_map(move |(other, access, read)| {
                let FieldAccess::Listed(fields) = access else { return None };
                (other == hash && set.returned < read.call && fields.contains(field) == shows)
                    .then_some(read)
            })
        };
        let Some(miss) = reads(false).min_by_key(|read| read.returned) else { continue };
        expired += 1;
        if miss.returned_ms < earliest_end(set.call_ms, *ttl_ms) {
            violations.push(format!("{access:?} at {set:?} expired early, by {miss:?}"));
        }
        if let Some(hit) = reads(true).find(|read| miss.returned < read.call) {
            violations.push(format!("{access:?} was absent at {miss:?}, and came back at {hit:?}"));
        }
    }
    violations.extend((expired < 10).then(|| "hardly a field expired".to_owned()));
    violations
}

async fn under_faults(plan: Plan) -> Vec<String> {
    let book = Book::new();
    let cluster = match started(plan).await {
        Ok(cluster) => cluster,
        Err(problem) => return vec![problem],
    };
    let client = |id| Client::new(id, Arc::clone(&cluster), Arc::clone(&book));
    let (mut violations, histories) = beside_faults(&cluster, &book, async |stop| {
        join_all((103..106).map(|id| use_hashes(client(id), stop))).await
    })
    .await;
    violations.extend(check(&histories.concat()));
    violations
}

#[test]
fn fields_never_expire_early_or_come_back() {
    try_all(&first_seeds("FIELD_SEEDS", 3), |seed| {
        with_seeded_sizes(seed, Box::pin(under_faults(Plan::of_collections(seed))))
    });
}
