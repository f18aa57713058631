//! Reads the logs, the cuts and the flushes of a cluster, through any failure of its nodes.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use raftcache_base::log_backup::{Cut, LocalLog, LogChunk, ProgressPage, ProgressReport, ShardLog};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_client::pb;
use raftcache_core::shard::snapshot::record::Chunk;
use raftcache_core::types::RoutingEpoch;
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};
use tonic::{Response, Status};

use super::segment_writer::Arrival;
use crate::backup::changes::segment::{Record, StoredLog};
use crate::backup::connections::{Connections, NodeConnection, describe};
use crate::cluster_clock;
use crate::connection::target::{denial, json};
use crate::exit::Error;

/// A node that sends nothing for this long is down. An idle one sends something each second.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// A node writes a snapshot before it sends the first chunk.
const SNAPSHOT_SILENCE_MAX: Duration = Duration::from_secs(1_800);
/// A cut may wait for a script. A caller that leaves lets the holds lapse, which takes longer.
const CUT_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Cuts are asked for at this millisecond of each second, so that a whole second has a cut just before it.
const CUT_AT_MS: u64 = 900;
/// A gap is certain if no replica has shown the entry for this long.
const GAP_PATIENCE: Duration = Duration::from_secs(3);

/// Why the changes cannot be continued.
#[derive(Debug, thiserror::Error)]
pub(super) enum Gap {
    #[error("no replica of {log} still has the entries after {index}")]
    Purged { log: ShardLog, index: u64 },
    #[error("the time of the cluster has gone back by {} s", .by_ms / 1_000)]
    ClockWentBack { by_ms: u64 },
}

pub(super) struct ClusterReader<'a> {
    connections: Connections<'a>,
    records: mpsc::Sender<Arrival>,
    /// Apart from the records, so that cuts are still taken while the store takes no writes.
    cuts: mpsc::Sender<Arrival>,
    /// What the nodes are told. Its lag is that at the instant beside it.
    pub report: RefCell<(ProgressReport, Instant)>,
    /// The nodes that answer, by address, with their replicas.
    nodes: RefCell<BTreeMap<String, (NodeConnection, Vec<LocalLog>)>>,
    addrs: RefCell<BTreeSet<String>>,
    has_page: Notify,
    libraries: Cell<Option<RoutingEpoch>>,
    pub wants_cut: Notify,
    /// The last failure of a cut or of a log.
    pub problem: RefCell<String>,
}

impl<'a> ClusterReader<'a> {
    pub fn new(
        connections: Connections<'a>,
        records: mpsc::Sender<Arrival>,
        cuts: mpsc::Sender<Arrival>,
    ) -> Self {
        ClusterReader {
            addrs: RefCell::new(connections.all_addrs()),
            connections,
            records,
            cuts,
            report: RefCell::new((ProgressReport::default(), now())),
            nodes: RefCell::default(),
            has_page: Notify::new(),
            libraries: Cell::new(None),
            wants_cut: Notify::new(),
            problem: RefCell::default(),
        }
    }

    /// Reads on from `stored`. Returns a `Gap`, or an error that no retry overcomes.
    pub async fn run(&self, stored: &[StoredLog]) -> anyhow::Error {
        let mut tasks = FuturesUnordered::from_iter([self.take_cuts().boxed_local()]);
        let (mut watched, mut read) = (BTreeSet::new(), BTreeSet::new());
        loop {
            for addr in self.addrs.borrow().iter().filter(|addr| watched.insert((*addr).clone())) {
                tasks.push(self.watch_node(addr.clone()).boxed_local());
            }
            for local in self
                .nodes
                .borrow()
                .values()
                .flat_map(|(_, logs)| logs)
                .filter(|local| read.insert(local.log))
            {
                let extent = stored.iter().find(|stored| stored.log == local.log).copied();
                tasks.push(self.read_log(local.log, extent).boxed_local());
            }
            tokio::select! {
                Some(error) = tasks.next() => return error,
                () = self.has_page.notified() => {}
            }
        }
    }

    /// Tells the nodes to keep no more entries. One that does not hear it keeps them for two minutes.
    pub async fn leave(&self) {
        let report =
            ProgressReport { reader: self.report.borrow().0.reader, ..ProgressReport::default() };
        let nodes = Vec::from_iter(self.nodes.take().into_values());
        futures_util::future::join_all(nodes.iter().map(|(node, _)| exchange(node, &report))).await;
    }

    async fn send(&self, arrival: Arrival) -> anyhow::Result<()> {
        let queue = if matches!(arrival, Arrival::Record(..)) { &self.records } else { &self.cuts };
        queue.send(arrival).await.map_err(|_| anyhow!("the writer has stopped"))
    }

    /// Notes a failure and pauses. Returns the error if no retry can overcome it.
    async fn survive(&self, what: &str, error: anyhow::Error) -> Option<anyhow::Error> {
        if matches!(error.downcast_ref(), Some(Error::Denied(_))) {
            return Some(error);
        }
        self.problem.replace(format!("{what}: {error:#}"));
        sleep(RETRY_PAUSE).await;
        None
    }

    async fn watch_node(&self, addr: String) -> anyhow::Error {
        let mut last_flush = 0;
        loop {
            if !self.addrs.borrow().contains(&addr) {
                sleep(SILENCE_MAX).await;
                continue;
            }
            let Err(error) = self.report_to(&addr, &mut last_flush).await;
            self.nodes.borrow_mut().remove(&addr);
            if let Some(error) = self.survive(&addr, error).await {
                return error;
            }
        }
    }

    async fn report_to(
        &self,
        addr: &str,
        last_flush: &mut u64,
    ) -> anyhow::Result<std::convert::Infallible> {
        let connected =
            timeout(SILENCE_MAX, self.connections.connect(addr)).await.context("no answer")?;
        let (node, _) = connected.map_err(anyhow::Error::msg)?;
        let (mut waits, mut last_cut_ms) = (false, 0);
        loop {
            let (report, at) = self.report.borrow().clone();
            let lag_ms = report.lag_ms.map(|lag_ms| lag_ms + at.elapsed().as_millis() as u64);
            let page = exchange(
                &node,
                &ProgressReport { lag_ms, last_flush: *last_flush, last_cut_ms, waits, ..report },
            )
            .await?;
            (*last_flush, waits) = (page.last_flush, true);
            self.addrs
                .replace(self.connections.addrs_of(&[]).into_iter().chain(page.addrs).collect());
            self.nodes.borrow_mut().insert(addr.to_owned(), (node.clone(), page.logs));
            self.has_page.notify_one();
            if let Some(last) = page.cuts.last() {
                last_cut_ms = last.unix_ms;
                self.send(Arrival::KeptCuts(page.cuts)).await?;
            }
            for flush in page.flushes {
                self.send(Arrival::Flush(flush)).await?;
            }
            if Some(page.libraries) > self.libraries.get() {
                // Sets the clock again: the record's time must agree with those of the cuts.
                let connected = timeout(SILENCE_MAX, self.connections.connect(addr)).await;
                connected.context("no answer")?.map_err(anyhow::Error::msg)?;
                let answer = call(
                    &node,
                    SILENCE_MAX,
                    node.admin().backup_libraries(pb::BackupLibrariesRequest {}),
                )
                .await?;
                if Some(page.libraries) > self.libraries.get() {
                    self.libraries.set(Some(page.libraries));
                    self.send(Arrival::Record(
                        Record::Libraries(cluster_clock::now_ms(), answer.payload),
                        None,
                    ))
                    .await?;
                }
            }
        }
    }

    async fn take_cuts(&self) -> anyhow::Error {
        let mut earliest = now();
        loop {
            let due = async {
                tokio::time::sleep_until(earliest).await;
                sleep(Duration::from_millis(
                    1_000 - (cluster_clock::now_ms() + 1_000 - CUT_AT_MS) % 1_000,
                ))
                .await;
            };
            tokio::select! {
                () = due => {}
                () = self.wants_cut.notified() => {}
            }
            let asked_at = now();
            let taken = self.take_cut(asked_at).await;
            earliest = now() + Cut::pause_after(asked_at.elapsed(), taken.is_ok());
            if let Err(error) = taken
                && let Some(error) = self.survive("cannot take a cut", error).await
            {
                return error;
            }
        }
    }

    async fn take_cut(&self, asked_at: Instant) -> anyhow::Result<()> {
        let coordinator = {
            let nodes = self.nodes.borrow();
            let led = nodes.values().flat_map(|(node, logs)| {
                logs.iter().filter(|local| local.leads).map(move |local| (local.log, node))
            });
            led.min_by_key(|(log, _)| *log).map(|(_, node)| node.clone())
        };
        let node = coordinator.context("no leader answers")?;
        let answer = call(
            &node,
            CUT_TIMEOUT,
            node.admin().backup_cut(pb::BackupCutRequest { snapshots: false }),
        )
        .await?;
        self.send(Arrival::Cut(json(&answer.json)?, asked_at)).await
    }

    /// The log's leader, or else another replica; and whether it leads.
    fn source(&self, log: ShardLog, purged: &BTreeSet<String>) -> Option<(NodeConnection, bool)> {
        let nodes = self.nodes.borrow();
        let replicas = nodes.values().filter(|(node, _)| !purged.contains(&node.addr)).filter_map(
            |(node, logs)| Some((node, logs.iter().find(|local| local.log == log)?.leads)),
        );
        replicas.max_by_key(|(_, leads)| *leads).map(|(node, leads)| (node.clone(), leads))
    }

    async fn read_log(&self, log: ShardLog, mut extent: Option<StoredLog>) -> anyhow::Error {
        // The nodes that lack the next entry.
        let (mut purged, mut had_source) = (BTreeSet::new(), now());
        loop {
            let Some((node, _)) = self.source(log, &purged) else {
                if !purged.is_empty() && had_source.elapsed() > GAP_PATIENCE {
                    return Gap::Purged { log, index: extent.map_or(0, |extent| extent.end) }
                        .into();
                }
                sleep(RETRY_PAUSE).await;
                continue;
            };
            let streamed = self.stream_log(&node, log, &mut extent, &mut purged).await;
            had_source = now();
            if let Err(error) = streamed
                && let Some(error) = self.survive(&format!("cannot read {log}"), error).await
            {
                return error;
            }
        }
    }

    /// Ends when another node should serve the log.
    async fn stream_log(
        &self,
        node: &NodeConnection,
        log: ShardLog,
        extent: &mut Option<StoredLog>,
        purged: &mut BTreeSet<String>,
    ) -> anyhow::Result<()> {
        let request = pb::BackupLogRequest {
            shard_id: log.shard.0.into(),
            generation: log.generation.0,
            after_index: extent.map_or(0, |extent| extent.end),
            snapshot: extent.is_none(),
        };
        let (mut chunks, began) =
            (call(node, SILENCE_MAX, node.admin().backup_log(request)).await?, now());
        loop {
            let patience = if extent.is_some() { SILENCE_MAX } else { SNAPSHOT_SILENCE_MAX };
            let message =
                call(node, patience, chunks.message().map(|message| message.map(Response::new)))
                    .await?;
            let bytes = message.context("the node is stopping")?.chunk;
            match (LogChunk::decode(bytes.clone())?, &mut *extent) {
                (LogChunk::Purged, _) => {
                    purged.insert(node.addr.clone());
                    return Ok(());
                }
                (LogChunk::Entries { entries, .. }, _) if entries.is_empty() => purged.clear(),
                (LogChunk::Entries { first_index, entries }, Some(stored)) => {
                    ensure!(
                        first_index == stored.end + 1,
                        "the node sent entry {first_index} after {}",
                        stored.end
                    );
                    stored.end += entries.len() as u64;
                    purged.clear();
                    self.send(Arrival::Record(Record::Chunk(log, bytes), *extent)).await?;
                }
                (LogChunk::Snapshot { index, chunk }, None) => {
                    *extent = Chunk::open(chunk)?.last.then_some(StoredLog {
                        log,
                        start: index,
                        end: index,
                    });
                    self.send(Arrival::Record(Record::Chunk(log, bytes), *extent)).await?;
                }
                _ => return Err(anyhow!("the node sent chunks out of order")),
            }
            // A replica that is cut off would stay idle. The pause lets one that serves a purged part finish it.
            let moved = self
                .source(log, purged)
                .is_some_and(|(best, leads)| leads && best.addr != node.addr);
            if moved && extent.is_some() && began.elapsed() > Duration::from_secs(1) {
                return Ok(());
            }
        }
    }
}

async fn call<T>(
    node: &NodeConnection,
    within: Duration,
    answer: impl Future<Output = Result<Response<T>, Status>>,
) -> anyhow::Result<T> {
    match timeout(within, answer).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => Err(denial(&node.addr, &status)
            .map_or_else(|| anyhow!("{}: {}", node.addr, describe(&status)), Into::into)),
        Err(_) => Err(anyhow!("{}: no answer within {} s", node.addr, within.as_secs())),
    }
}

async fn exchange(node: &NodeConnection, report: &ProgressReport) -> anyhow::Result<ProgressPage> {
    let request = pb::BackupProgressRequest { json: serde_json::to_string(report)? };
    json(&call(node, SILENCE_MAX, node.admin().backup_progress(request)).await?.json)
}
