//! Hash fields with short TTLs, under the faults of the seeds, while slots move. None expires early, and none comes back
//! (INV-4). Each field is written once, together with a key of the same TTL. Both expire at the same moment.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_core::types::{Consistency, ShardOp, TransactionStep};
use raftcache_service::{Operation, Response};
use tokio_util::sync::CancellationToken;

use crate::book::{Book, Span};
use crate::client::{Client, Tried};
use crate::intent::atomic;
use crate::lifetimes::earliest_end;
use crate::locks::WRONG_RATE_EARLY_MS;
use crate::plan::Plan;
use crate::record::found;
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

/// Writes a field and its key. Also compares the client's `earlier` fields with their keys, and forgets those that are gone.
async fn set_field(client: &mut Client, hash: u64, earlier: &mut Vec<i64>) -> Option<FieldAccess> {
    client.writes += 1;
    let field = i64::from(client.id) * 1_000_000 + client.writes as i64;
    let ttl_ms = 1 + client.below(6_000);
    earlier.push(field);
    let lines = [
        format!("hsetex {{{hash}}} px {ttl_ms} fields 1 {field} v"),
        format!("set {{{hash}}}{field} v px {ttl_ms}"),
        format!("hkeys {{{hash}}}"),
    ];
    let gets = earlier.iter().map(|field| format!("get {{{hash}}}{field}"));
    let steps = lines.into_iter().chain(gets).map(|line| redis_step(&line)).collect();
    let tried = client.execute(atomic(steps, Vec::new()), None).await;
    let Tried::Answered(_, Response::Multi(answers)) = tried else { return None };
    let mut answers = answers.into_iter().map(Result::unwrap).skip(2);
    let listed = numbers(reply(&Response::Shard(answers.next().unwrap())));
    earlier.retain(|field| {
        let has_key = found(&answers.next().unwrap()).is_some();
        assert_eq!(listed.contains(field), has_key, "field {field} and its key");
        has_key
    });
    Some(FieldAccess::Set { field, ttl_ms })
}

async fn list_fields(client: &mut Client, hash: u64) -> Option<FieldAccess> {
    let TransactionStep::Read(query) = redis_step(&format!("hkeys {{{hash}}}")) else {
        panic!("HKEYS reads")
    };
    let read = Operation::Shard(ShardOp::Read { query, consistency: Consistency::Linearizable });
    let Tried::Answered(_, response) = client.execute(read, None).await else { return None };
    Some(FieldAccess::Listed(numbers(reply(&response))))
}

async fn use_hashes(mut client: Client, stop: &CancellationToken) -> Vec<HashEvent> {
    let (book, mut history) = (Arc::clone(&client.book), Vec::new());
    let mut written: [Vec<i64>; HASHES as usize] = Default::default();
    while !stop.is_cancelled() {
        tokio::time::sleep(Duration::from_millis(1 + client.below(150))).await;
        let _at_work = book.rest.read().await;
        let (hash, span) = (client.below(HASHES), book.begin());
        let access = match client.below(3) {
            0 => set_field(&mut client, hash, &mut written[hash as usize]).await,
            _ => list_fields(&mut client, hash).await,
        };
        history.extend(access.map(|access| (hash, access, book.end(span))));
    }
    history
}

/// `early_ms_max` gives the tolerance for a read.
fn check(history: &[HashEvent], early_ms_max: impl Fn(&Span) -> u64) -> Vec<String> {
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
        if miss.returned_ms < earliest_end(set.call_ms, *ttl_ms).saturating_sub(early_ms_max(miss))
        {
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
    // The bounds of ADR 0005. One node has no clock to compare its own with.
    let wrong_rate_ms = book.era.lock().bounded.first_rate_change_ms();
    let early_ms_max = |read: &Span| match wrong_rate_ms {
        _ if cluster.plan.nodes == 1 => u64::MAX,
        Some(since_ms) if since_ms <= read.returned_ms => WRONG_RATE_EARLY_MS,
        _ => 0,
    };
    violations.extend(check(&histories.concat(), early_ms_max));
    violations
}

#[test]
fn fields_never_expire_early_or_come_back() {
    try_all(&first_seeds("FIELD_SEEDS", 3), |seed| {
        with_seeded_sizes(seed, Box::pin(under_faults(Plan::of_collections(seed))))
    });
}
