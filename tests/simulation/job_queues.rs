//! Job queues with blocking consumers, under the faults of the seeds, while slots move. No element is lost, doubled or
//! overtaken (INV-1, INV-2, INV-6), as the checker of `raftcache-jepsen` for its workload `queue` sees it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::now;
use raftcache_core::testing::probe::{self, Probe};
use raftcache_core::types::{
    CallerRequestId, Error, Fingerprint, Outcome, Reason, RequestId, RespValue, Sent,
};
use raftcache_jepsen::check::Finding;
use raftcache_jepsen::check::fifo::{self, QueueStep};
use raftcache_jepsen::history::Timed;
use raftcache_service::Operation;
use raftcache_service::blocking::WaitOptions;
use raftcache_service::testing::run_blocking;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::book::Book;
use crate::client::{Client, Tried};
use crate::intent::atomic;
use crate::plan::{Bug, Plan};
use crate::run::{
    beside_faults, equal, first_seeds, in_virtual_time, started, try_all, with_seeded_sizes,
};
use crate::scripts::{count_moves, eval, numbers, redis_step, reply};

/// Or `QUEUE_SEEDS`.
const SEEDS: u64 = 4;
/// The consumers of the even ones pop, and those of the odd ones move.
const QUEUES: u64 = 6;
/// Attempts of an operation under a caller's request id.
const ATTEMPTS_MAX: u32 = 4;
const NO_QUEUE: &str = "a list is no queue";
pub const NODE_CRASHED: &str = "the node crashed";

fn key(queue: u64) -> String {
    format!("jobs-{queue}")
}

/// How a command is sent.
#[derive(Clone, Copy)]
pub enum Via {
    Blocking,
    Alone,
    Multi,
    Script,
}

/// Sends a command on `key` once, to any node.
pub async fn attempt(
    client: &mut Client,
    (key, line): (&str, &str),
    via: Via,
    request_id: Option<CallerRequestId>,
) -> Result<RespValue, Error> {
    let crashed = || Err(Reason::Lost { detail: NODE_CRASHED.to_owned() }.into());
    let words = Vec::from_iter(line.split(' '));
    let operation: Operation = match via {
        Via::Alone => redis_step(line).write().unwrap().clone().into(),
        Via::Multi => atomic(vec![redis_step(line)], Vec::new()),
        Via::Script => {
            let args = Vec::from_iter(words.iter().map(|word| word.as_bytes()));
            eval("eval", "return redis.call(unpack(ARGV))", &[key], &args).into()
        }
        Via::Blocking => {
            let life = client.choose_node().and_then(|id| client.cluster.life(id));
            let life = life.ok_or(Reason::NotReady)?;
            let args = Vec::from_iter(words.iter().map(|word| Bytes::from((*word).to_owned())));
            let deadline = request_id.map(|_| now() + Duration::from_secs(2));
            let wait = run_blocking(&*life.service, &args, WaitOptions { deadline, request_id });
            return tokio::select! {
                biased;
                () = life.dead.cancelled() => crashed(),
                reply = life.process.task("request", Box::pin(wait)) => reply,
            };
        }
    };
    match Box::pin(client.execute(operation, request_id)).await {
        Tried::Answered(_, response) => Ok(reply(&response)),
        Tried::Failed(error) => Err(error),
        Tried::Gone => crashed(),
    }
}

/// A producer and consumer of all queues.
struct Worker {
    client: Client,
    history: Vec<(u64, Timed<QueueStep>)>,
}

impl Worker {
    /// Sends a command, every other one with retries under a request id. Records the step that `step` makes of the
    /// elements in its reply, or of `None` if the outcome is unknown. Returns these elements.
    async fn send(
        &mut self,
        (queue, line, via): (u64, &str, Via),
        step: impl FnOnce(Option<&[i64]>) -> Option<QueueStep>,
    ) -> Option<Vec<i64>> {
        let (book, process) = (Arc::clone(&self.client.book), self.client.id);
        self.client.writes += 1;
        let id = RequestId { session: process.into(), sequence: self.client.writes };
        let (has_id, began, mut span) = (self.client.below(2) == 0, now(), book.begin());
        let (mut sent, mut is_unknown, mut elements) = (Sent::First, false, None);
        for _ in 0..if has_id { ATTEMPTS_MAX } else { 1 } {
            let fingerprint = Fingerprint::new((id.sequence % 2) as u32);
            let request_id = has_id.then_some(CallerRequestId { id, sent, fingerprint });
            match attempt(&mut self.client, (&key(queue), line), via, request_id).await {
                Ok(reply) => {
                    (span, elements) = (book.end(span), Some(numbers(reply)));
                    break;
                }
                Err(error) if error.outcome() == Outcome::Rejected && !is_unknown => return None,
                // The checker would excuse the loss of an element by it.
                Err(Error { reason: Reason::SessionExpired, .. }) => {
                    book.violated(format!("INV-6: the reply to {line:.40} was forgotten"));
                }
                Err(_) => is_unknown = true,
            }
            sleep(Duration::from_millis(1 + self.client.below(200))).await;
            sent = Sent::First.again_after(now() - began);
        }
        let (step, call, returned) = (step(elements.as_deref())?, span.call, span.returned);
        self.history.push((queue, Timed { step, call, returned, process, at: call as usize }));
        elements
    }

    async fn push(&mut self, queue: u64) {
        let value = i64::from(self.client.id) * 1_000_000 + self.client.writes as i64;
        // A wide element gives the list its large form. The replies of a few make a node acknowledge them.
        let wide = if queue.is_multiple_of(2) {
            raftcache_core::testing::tiny::or(12_000, 1_200)
        } else {
            600
        };
        let width = [1, 40, wide][self.client.below(3) as usize];
        let line = format!("rpush {} {value:0width$}", key(queue));
        self.send((queue, &line, Via::Alone), |_| Some(QueueStep::Push(value))).await;
    }

    async fn take(&mut self, queue: u64, via: Via) -> Option<Vec<i64>> {
        let key = key(queue);
        let line = match queue.is_multiple_of(2) {
            true => format!("lpop {key}"),
            false => format!("lmove {key} {{{key}}}moved left right"),
        };
        let line = if matches!(via, Via::Blocking) { format!("b{line} 1.5") } else { line };
        let step = |taken: Option<&[i64]>| match taken {
            None => Some(QueueStep::MayHaveTaken),
            Some([]) => Some(QueueStep::Empty),
            Some([value]) => Some(QueueStep::Took(*value)),
            Some(several) => panic!("one pop took {several:?}"),
        };
        self.send((queue, &line, via), step).await
    }

    async fn work(&mut self, stop: &CancellationToken) {
        let book = Arc::clone(&self.client.book);
        while !stop.is_cancelled() {
            sleep(Duration::from_millis(1 + self.client.below(300))).await;
            let _at_work = book.rest.read().await;
            let queue = self.client.below(QUEUES);
            if self.client.id.is_multiple_of(3) {
                self.push(queue).await;
            } else {
                let others = [Via::Alone, Via::Multi, Via::Script];
                let via = others.get(self.client.below(9) as usize).unwrap_or(&Via::Blocking);
                self.take(queue, *via).await;
            }
        }
    }

    /// Empties a queue, and reads the destination of its moves.
    async fn drain(&mut self, queue: u64) -> Result<(), String> {
        let read = format!("lrange {{{}}}moved 0 -1", key(queue));
        let step = |moved: Option<&[i64]>| Some(QueueStep::Moved(moved?.to_vec()));
        let until = now() + Duration::from_secs(60);
        while now() < until {
            if self.take(queue, Via::Blocking).await.is_some_and(|taken| taken.is_empty())
                && (queue.is_multiple_of(2)
                    || self.send((queue, &read, Via::Multi), step).await.is_some())
            {
                return Ok(());
            }
            // A refusal may take no virtual time.
            sleep(Duration::from_millis(20)).await;
        }
        Err(format!("liveness: {} was not drained", key(queue)))
    }
}

/// Consumers that got an element which was pushed after their call.
fn woken(history: &[Timed<QueueStep>]) -> usize {
    let is_woken = |take: &&Timed<QueueStep>| {
        let QueueStep::Took(value) = take.step else { return false };
        history.iter().any(|push| push.step == QueueStep::Push(value) && push.call > take.call)
    };
    history.iter().filter(is_woken).count()
}

/// Gives what was violated, and how often a queue changed its shard.
async fn under_faults(plan: Plan) -> (Vec<String>, usize) {
    let (cluster, book) = (started(plan).await.unwrap(), Book::new());
    let client = |id| Client::new(id, Arc::clone(&cluster), Arc::clone(&book));
    let mut workers =
        Vec::from_iter((103..109).map(|id| Worker { client: client(id), history: Vec::new() }));
    let (mut violations, moves) = beside_faults(&cluster, &book, async |stop| {
        let work = join_all(workers.iter_mut().map(|worker| worker.work(stop)));
        tokio::join!(work, count_moves(&cluster, (0..QUEUES).map(key), stop)).1
    })
    .await;
    let mut woke = 0;
    for queue in 0..QUEUES {
        violations.extend(workers[0].drain(queue).await.err());
        let all = workers.iter().flat_map(|worker| &worker.history);
        let history =
            Vec::from_iter(all.filter(|(of, _)| *of == queue).map(|(_, one)| one.clone()));
        woke += woken(&history);
        match fifo::check(&history) {
            Finding::Fine => {}
            Finding::GaveUp(why) => violations.push(why),
            Finding::Wrong(why, shown) => {
                let shown = Vec::from_iter(history.iter().filter(|one| shown.contains(&one.at)));
                violations.push(format!("{NO_QUEUE}: {}: {why}: {shown:?}", key(queue)));
            }
        }
    }
    if woke == 0 {
        violations.push("no consumer was woken by a push".to_owned());
    }
    violations.extend(equal(&cluster, &book).await.err());
    if cluster.digest_mismatches() > 0 {
        violations.push("INV-3: a replica differed from its leader".to_owned());
    }
    (violations, moves)
}

#[test]
fn queues_lose_and_double_no_element() {
    let (seeds, met) = (first_seeds("QUEUE_SEEDS", SEEDS), Mutex::new([false; 2]));
    try_all(&seeds, |seed| {
        let run = Box::pin(under_faults(Plan::of_collections(seed)));
        let ((violations, moves), panics) = with_seeded_sizes(seed, run);
        let [moved, installed] = &mut *met.lock();
        *moved |= moves > 0;
        *installed |= probe::take().contains_key(&Probe::SnapshotInstalled);
        (violations, panics)
    });
    let met = met.into_inner();
    assert!(
        met == [true; 2] || seeds.len() == 1,
        "a queue moved, a snapshot was installed: {met:?}"
    );
}

#[test]
fn without_flushes_queues_lose_or_double_elements() {
    let seed = (1..=20).find(|seed| {
        let plan = Plan { shard_bytes: 16 << 20, ..Plan::new(*seed, Bug::SkipFsync) };
        let run = Box::pin(under_faults(plan));
        let ((violations, _), _) = in_virtual_time(*seed, run);
        violations.iter().any(|violation| violation.starts_with(NO_QUEUE))
    });
    println!("SkipFsync is seen with seed {} in queues", seed.expect("it stays unseen"));
}
