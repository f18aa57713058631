//! Clients that wait for locks, under the faults of the seeds, while slots move. A lock has one holder at a time, its tokens
//! grow, a retry takes it once (INV-6), and no waiter that has gone blocks it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_core::types::{CallerRequestId, Reply, RequestId, RespValue, Sent, ShardAnswer};
use raftcache_service::Response;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::book::{Book, Span};
use crate::client::{Client, Tried};
use crate::job_queues::{Via, attempt};
use crate::plan::{Bug, Plan};
use crate::run::{
    beside_faults, equal, first_seeds, in_virtual_time, started, try_all, with_seeded_sizes,
};
use crate::scripts::{count_moves, redis_step};

/// Or `LOCK_SEEDS`.
const SEEDS: u64 = 4;
const LOCKS: u64 = 2;
const TTL_MS: u64 = 800;
/// Attempts of a call under a caller's request id.
const ATTEMPTS_MAX: u32 = 4;
const NO_LOCK: &str = "a lock is no lock";

fn key(lock: u64) -> String {
    format!("awaited-{lock}")
}

/// One call that got a lock. Each call has an owner of its own.
#[derive(Debug)]
struct Grant {
    lock: u64,
    token: i64,
    span: Span,
    /// The position of the call of a renewal that succeeded.
    renewed: Option<i64>,
}

struct Worker {
    client: Client,
    grants: Vec<Grant>,
}

impl Worker {
    fn next_id(&mut self) -> RequestId {
        self.client.writes += 1;
        RequestId { session: self.client.id.into(), sequence: self.client.writes }
    }

    /// Waits for the lock, with retries if it has an id. Returns the token.
    async fn acquire(&mut self, call: (&str, &str), id: Option<RequestId>) -> Option<i64> {
        let (began, mut sent) = (now(), Sent::First);
        for _ in 0..if id.is_some() { ATTEMPTS_MAX } else { 1 } {
            let request_id = id.map(|id| CallerRequestId { sent, ..id.into() });
            match attempt(&mut self.client, call, Via::Blocking, request_id).await {
                Ok(RespValue::Integer(token)) => return Some(token),
                Ok(RespValue::Null) => return None,
                Ok(other) => panic!("{call:?}: {other:?}"),
                Err(_) => sleep(Duration::from_millis(1 + self.client.below(200))).await,
            }
            sent = Sent::First.again_after(now() - began);
        }
        None
    }

    async fn write(&mut self, line: &str) -> Option<Reply> {
        let operation = redis_step(line).write().unwrap().clone().into();
        match Box::pin(self.client.execute(operation, None)).await {
            Tried::Answered(_, Response::Shard(ShardAnswer::Written(reply))) => Some(reply),
            _ => None,
        }
    }

    /// Returns whether it got the lock. Some calls are cancelled, some holders never release, and some calls come again.
    async fn take_turn(&mut self, lock: u64) -> bool {
        let (book, key, id) = (Arc::clone(&self.client.book), key(lock), self.next_id());
        let owner = format!("{}-{}", id.session, id.sequence);
        let line = format!("lock.acquire {key} {owner} {TTL_MS} wait 3000");
        let id = (self.client.below(2) == 0).then_some(id);
        let patience = Duration::from_millis(if self.client.below(8) == 0 { 30 } else { 60_000 });
        let span = book.begin();
        let acquired = timeout(patience, Box::pin(self.acquire((&key, &line), id))).await;
        let Ok(Some(token)) = acquired else { return false };
        let span = book.end(span);
        sleep(Duration::from_millis(self.client.below(100))).await;
        let called = book.begin().call;
        let renewal = self.write(&format!("lock.renew {key} {owner} {token} {TTL_MS}")).await;
        let renewed = matches!(renewal, Some(Reply::Locked { .. })).then_some(called);
        self.grants.push(Grant { lock, token, span, renewed });
        if self.client.below(10) > 0 {
            self.write(&format!("lock.release {key} {owner} {token}")).await;
        }
        if let Some(id) = id.filter(|_| self.client.below(4) == 0) {
            let request_id = CallerRequestId { sent: Sent::Before { ms: 60_000 }, ..id.into() };
            let again = attempt(&mut self.client, (&key, &line), Via::Blocking, Some(request_id));
            if let Ok(RespValue::Integer(second)) = again.await
                && second != token
            {
                book.violated(format!("INV-6: {line} took the tokens {token} and {second}"));
            }
        }
        true
    }

    async fn work(&mut self, stop: &CancellationToken) {
        let book = Arc::clone(&self.client.book);
        while !stop.is_cancelled() {
            sleep(Duration::from_millis(1 + self.client.below(200))).await;
            let _at_work = book.rest.read().await;
            let lock = self.client.below(LOCKS);
            Box::pin(self.take_turn(lock)).await;
        }
    }
}

/// Checks the grants of one lock. Returns how many were asked for while an earlier one surely held it.
fn check(mut grants: Vec<&Grant>) -> Result<usize, String> {
    grants.sort_by_key(|grant| grant.token);
    let mut waited = 0;
    for (at, later) in grants.iter().enumerate() {
        for earlier in &grants[..at] {
            let problem = if earlier.token == later.token {
                "one token for two owners"
            } else if later.span.returned < earlier.span.call {
                "tokens go back"
            } else if earlier.renewed.is_some_and(|called| later.span.returned < called) {
                "two holders at a time"
            } else {
                continue;
            };
            return Err(format!("{NO_LOCK}: {problem}: {earlier:?} and {later:?}"));
        }
        let was_held = |earlier: &&Grant| earlier.renewed.is_some_and(|at| later.span.call < at);
        waited += usize::from(grants[..at].iter().any(was_held));
    }
    Ok(waited)
}

/// Gives what was violated, and how often a lock changed its shard.
async fn under_faults(plan: Plan) -> (Vec<String>, usize) {
    let (cluster, book) = (started(plan).await.unwrap(), Book::new());
    let client = |id| Client::new(id, Arc::clone(&cluster), Arc::clone(&book));
    let mut workers =
        Vec::from_iter((103..109).map(|id| Worker { client: client(id), grants: Vec::new() }));
    let (mut violations, moves) = beside_faults(&cluster, &book, async |stop| {
        let work = join_all(workers.iter_mut().map(|worker| worker.work(stop)));
        tokio::join!(work, count_moves(&cluster, (0..LOCKS).map(key), stop)).1
    })
    .await;
    for lock in 0..LOCKS {
        let until = now() + Duration::from_secs(60);
        while !Box::pin(workers[0].take_turn(lock)).await && now() < until {
            // A refusal may take no virtual time.
            sleep(Duration::from_millis(20)).await;
        }
        if now() >= until {
            violations.push(format!("liveness: {} stays blocked", key(lock)));
        }
        let all = workers.iter().flat_map(|worker| &worker.grants);
        match check(all.filter(|grant| grant.lock == lock).collect()) {
            Ok(0) => violations.push(format!("nobody has waited for {}", key(lock))),
            Ok(_) => {}
            Err(violation) => violations.push(violation),
        }
    }
    violations.extend(book.close(&cluster.plan).0);
    violations.extend(equal(&cluster, &book).await.err());
    if cluster.digest_mismatches() > 0 {
        violations.push("INV-3: a replica differed from its leader".to_owned());
    }
    (violations, moves)
}

#[test]
fn waiters_hold_a_lock_one_at_a_time() {
    let (seeds, moved) = (first_seeds("LOCK_SEEDS", SEEDS), parking_lot::Mutex::new(false));
    try_all(&seeds, |seed| {
        let run = Box::pin(under_faults(Plan::of_collections(seed)));
        let ((violations, moves), panics) = with_seeded_sizes(seed, run);
        *moved.lock() |= moves > 0;
        (violations, panics)
    });
    assert!(moved.into_inner() || seeds.len() == 1, "no lock has moved");
}

#[test]
fn without_flushes_a_lock_repeats_its_tokens() {
    let seed = (1..=20).find(|seed| {
        let plan = Plan { shard_bytes: 16 << 20, ..Plan::new(*seed, Bug::SkipFsync) };
        let ((violations, _), _) = in_virtual_time(*seed, Box::pin(under_faults(plan)));
        violations.iter().any(|violation| violation.starts_with(NO_LOCK))
    });
    println!("SkipFsync is seen with seed {} in locks", seed.expect("it stays unseen"));
}

/// In virtual time, so the bound holds on a busy machine. An idle shard reaps its keys only once a second.
#[test]
fn expiries_pass_a_lock_on_promptly_and_in_order() {
    const HELD_MS: u64 = 1_230;
    let run = async {
        let (cluster, book) = (started(Plan::steady(1, 1)).await.unwrap(), Book::new());
        let turns = (0..5u32).map(|number| {
            let client = Client::new(103 + number, Arc::clone(&cluster), Arc::clone(&book));
            async move {
                sleep(Duration::from_millis(150) * number).await;
                let line = format!("lock.acquire idle {number} {HELD_MS} wait 60000");
                let mut worker = Worker { client, grants: Vec::new() };
                (worker.acquire(("idle", &line), None).await.unwrap(), now())
            }
        });
        join_all(turns).await
    };
    let (turns, panics) = in_virtual_time(1, Box::pin(run));
    assert!(panics.is_empty(), "{panics:?}");
    for pair in turns.windows(2) {
        let gap = pair[1].1 - pair[0].1;
        assert!(pair[0].0 < pair[1].0 && gap < Duration::from_millis(HELD_MS + 150), "{turns:?}");
    }
}
