//! The workload `consumers` of `raftcache-jepsen`, with its checker, under the faults of the seeds, while slots move.
//! Consumers die, alone or with their nodes. Every added job is delivered, and none after its `XACK` (INV-1, INV-2, INV-6).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::testing::probe::{self, Probe};
use raftcache_core::types::{Outcome, Reason, RespValue};
use raftcache_jepsen::check::Finding;
use raftcache_jepsen::check::deliveries::{self, DeliveryStep};
use raftcache_jepsen::history::{Keys, Timed};
use raftcache_jepsen::workloads::consumers::{self, ConsumerLink, Op};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::book::Book;
use crate::client::Client;
use crate::disks;
use crate::job_queues::{NODE_CRASHED, Via, attempt};
use crate::plan::{Bug, Plan};
use crate::run::{
    beside_faults, equal, first_seeds, in_virtual_time, started, try_all, with_seeded_sizes,
};
use crate::scripts::count_moves;

/// Or `CONSUMER_SEEDS`.
const SEEDS: u64 = 2;
const STREAMS: u64 = 4;
const BROKEN: &str = "a consumer group broke its promise";
/// Virtual time for the first and the last commands of a run.
const PATIENCE: Duration = Duration::from_secs(60);
/// A refusal may take no virtual time.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

fn key(stream: u64) -> String {
    format!("stream-{stream}")
}

/// The strings and numbers of a reply.
fn words(reply: RespValue) -> Vec<String> {
    match reply.expanded() {
        RespValue::Array(items) => items.into_iter().flat_map(words).collect(),
        RespValue::Map(streams) => {
            streams.into_iter().flat_map(|(_, entries)| words(entries)).collect()
        }
        RespValue::Bulk(text) => vec![String::from_utf8_lossy(&text).into_owned()],
        RespValue::Integer(number) => vec![number.to_string()],
        RespValue::Null | RespValue::NullArray => Vec::new(),
        other => panic!("no reply of a consumer group: {other:?}"),
    }
}

struct GroupClient {
    client: Client,
    history: Keys<DeliveryStep>,
    /// Requests whose node crashed under them.
    crashes: usize,
}

impl ConsumerLink for GroupClient {
    /// `*` needs the wall time, which every other seed lacks.
    const NEW_ID: &'static str = "1-*";

    fn below(&mut self, bound: u64) -> u64 {
        self.client.below(bound)
    }

    async fn send(&mut self, stream: &str, op: Op, line: &str) -> Option<Vec<String>> {
        let (via, patience) = match op {
            Op::Pending => (Via::Multi, PATIENCE),
            _ if !line.contains(" block ") => {
                ([Via::Alone, Via::Multi, Via::Script][self.below(3) as usize], PATIENCE)
            }
            _ if self.below(3) == 0 => (Via::Blocking, Duration::from_millis(self.below(20))),
            _ => (Via::Blocking, PATIENCE),
        };
        let (book, process) = (Arc::clone(&self.client.book), self.client.id);
        let (mut span, mut reply) = (book.begin(), None);
        match timeout(patience, Box::pin(attempt(&mut self.client, (stream, line), via, None)))
            .await
        {
            Ok(Ok(RespValue::Error(error))) => book.violated(format!("{line}: {error}")),
            Ok(Ok(value)) => (span, reply) = (book.end(span), Some(words(value))),
            Ok(Err(error)) if error.outcome() == Outcome::Rejected => return None,
            Ok(Err(error)) => {
                self.crashes += usize::from(
                    matches!(&error.reason, Reason::Lost { detail } if detail == NODE_CRASHED),
                );
            }
            Err(_) => {}
        }
        let step = op.step(reply.as_ref().map(|reply| op.answer(reply)).as_ref()).unwrap()?;
        let (call, returned) = (span.call, span.returned);
        let event = Timed { step, call, returned, process, at: call as usize };
        self.history.entry(stream.to_owned()).or_default().push(event);
        reply
    }
}

impl GroupClient {
    async fn create(&mut self, stream: &str) {
        let (line, until) = (consumers::create_group(stream), now() + PATIENCE);
        while let Err(error) =
            Box::pin(attempt(&mut self.client, (stream, &line), Via::Alone, None)).await
        {
            assert!(now() < until, "{line}: {error}");
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn work(&mut self, stop: &CancellationToken) {
        let (book, mut job) =
            (Arc::clone(&self.client.book), i64::from(self.client.id) * 1_000_000);
        while !stop.is_cancelled() {
            sleep(Duration::from_millis(1 + self.below(300))).await;
            let _at_work = book.rest.read().await;
            let stream = key(self.below(STREAMS));
            job += 1;
            consumers::work(self, &stream, job).await;
        }
    }

    /// The checker reports a stream that is not drained in time.
    async fn drain(&mut self, stream: &str, until: Instant) {
        while consumers::drain(self, stream).await.is_none() && now() < until {
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Gives what was violated, and how often each case occurred.
async fn under_faults(plan: Plan) -> (Vec<String>, [(&'static str, usize); 4]) {
    let (cluster, book) = (started(plan).await.unwrap(), Book::new());
    let mut clients = Vec::from_iter((103..109).map(|id| GroupClient {
        client: Client::new(id, Arc::clone(&cluster), Arc::clone(&book)),
        history: Keys::new(),
        crashes: 0,
    }));
    for stream in (0..STREAMS).map(key) {
        clients[0].create(&stream).await;
    }
    // The groups must survive even if flushes are not awaited. A flush that has begun may lack them.
    for (disk, flushes) in
        Vec::from_iter(cluster.shard_disks().iter().map(|disk| (Arc::clone(disk), disk.flushes())))
    {
        disks::until("the groups are on disk", || {
            !disk.has_unflushed() || disk.flushes() > flushes + 1
        })
        .await;
    }
    let (mut violations, moves) = beside_faults(&cluster, &book, async |stop| {
        let work = join_all(clients.iter_mut().map(|client| client.work(stop)));
        tokio::join!(work, count_moves(&cluster, (0..STREAMS).map(key), stop)).1
    })
    .await;
    let (mut added, mut again, until) = (0, 0, now() + PATIENCE);
    for stream in (0..STREAMS).map(key) {
        clients[0].drain(&stream, until).await;
        let history = Vec::from_iter(
            clients.iter_mut().filter_map(|client| client.history.remove(&stream)).flatten(),
        );
        for event in &history {
            match &event.step {
                DeliveryStep::Add(_) if event.returned < i64::MAX => added += 1,
                DeliveryStep::Again(jobs) => again += jobs.len(),
                _ => {}
            }
        }
        match deliveries::check(&history) {
            Finding::Fine => {}
            Finding::GaveUp(why) => violations.push(format!("liveness: {stream}: {why}")),
            Finding::Wrong(why, shown) => {
                let shown = Vec::from_iter(history.iter().filter(|one| shown.contains(&one.at)));
                violations.push(format!("{BROKEN}: {stream}: {why}: {shown:?}"));
            }
        }
    }
    if added == 0 {
        violations.push("no job was added".to_owned());
    }
    violations.extend(equal(&cluster, &book).await.err());
    if cluster.digest_mismatches() > 0 {
        violations.push("INV-3: a replica differed from its leader".to_owned());
    }
    let crashes = clients.iter().map(|client| client.crashes).sum();
    (
        violations,
        [
            ("jobs", added),
            ("redeliveries", again),
            ("moves", moves),
            ("requests ended by a crash", crashes),
        ],
    )
}

#[test]
fn every_job_is_delivered_and_none_after_its_acknowledgement() {
    let (seeds, met) = (first_seeds("CONSUMER_SEEDS", SEEDS), Mutex::new(BTreeMap::new()));
    try_all(&seeds, |seed| {
        let run = Box::pin(under_faults(Plan::of_collections(seed)));
        let ((violations, cases), panics) = with_seeded_sizes(seed, run);
        let installed = usize::from(probe::take().contains_key(&Probe::SnapshotInstalled));
        for (case, count) in
            cases.into_iter().chain([("runs with an installed snapshot", installed)])
        {
            *met.lock().entry(case).or_insert(0) += count;
        }
        (violations, panics)
    });
    let met = met.into_inner();
    println!("{met:?}");
    assert!(met.values().all(|count| *count > 0) || seeds.len() == 1, "a case is missing");
}

#[test]
fn without_flushes_groups_lose_or_repeat_jobs() {
    let seed = (1..=20).find(|seed| {
        let plan = Plan { shard_bytes: 16 << 20, ..Plan::new(*seed, Bug::SkipFsync) };
        let ((violations, _), _) = in_virtual_time(*seed, Box::pin(under_faults(plan)));
        violations.iter().any(|violation| violation.starts_with(BROKEN))
    });
    println!("SkipFsync is seen with seed {} in consumer groups", seed.expect("it stays unseen"));
}
