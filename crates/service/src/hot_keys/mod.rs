//! Finds the cluster's hot keys. See docs/operate/shed-load.md#find-hot-keys.
//!
//! The node that holds a client's connection samples its operations (`sampling`) into sketches (`sketch`). Once a
//! second, each node sums up its last seconds (`load_report`), adds the reports of its peers, and updates its list
//! (`hot_list`). Nothing is replicated: nodes may disagree, so no guarantee may depend on the list.

mod counter_rate;
mod hot_list;
mod last_seconds;
mod load_report;
pub(crate) mod mitigator;
mod node_load;
pub(crate) mod read_rounds;
mod sampling;
mod sketch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::RwLock;
use prometheus::IntCounter;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::watch;
use raftcache_base::transport::{FrameKind, SharedTransport};
use raftcache_core::cluster::hot_key_config::Mitigation;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{GroupId, NodeId};
use raftcache_raft::metrics::RaftMetrics;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use self::counter_rate::CounterRate;
use self::hot_list::HotList;
pub use self::hot_list::{HotSet, HotView};
use self::last_seconds::LastSeconds;
pub use self::last_seconds::{CountsByNode, RequestCounts};
pub use self::load_report::{KeyAccess, KeyLoad, Subject};
use self::load_report::{LoadReport, RecentLoad};
pub use self::node_load::{NodeActivity, OperationMix, ProcessLoad, SpanRates, WriteRates};
use self::sampling::KeySampler;

use crate::metrics::ServiceMetrics;
use crate::metrics::hot_key_metrics::HotKeyMetrics;

const PERIOD: Duration = Duration::from_secs(1);
const PEER_TIMEOUT: Duration = Duration::from_millis(500);

/// A node's detector. Its locks are held only to copy or replace a pointer.
pub struct HotKeys {
    pub(crate) sampler: KeySampler,
    is_mitigating: AtomicBool,
    set: RwLock<Arc<HotSet>>,
    view: watch::Sender<Arc<HotView>>,
    report: RwLock<Bytes>,
    process: RwLock<ProcessLoad>,
    node: NodeId,
    transport: SharedTransport,
    metrics: HotKeyMetrics,
    coordinated: IntCounter,
    multi_slot_scripts: IntCounter,
    /// In the order of the fields of `WriteRates`.
    write_counters: [IntCounter; 3],
}

impl HotKeys {
    pub(crate) fn new(
        node: NodeId,
        transport: &SharedTransport,
        seed: u128,
        metrics: &Metrics,
    ) -> Arc<Self> {
        Arc::new(HotKeys {
            sampler: KeySampler::new(seed as u64),
            is_mitigating: AtomicBool::new(false),
            set: RwLock::default(),
            view: watch::Sender::default(),
            report: RwLock::new(LoadReport::default().encode(&NodeActivity::default())),
            process: RwLock::default(),
            node,
            transport: Arc::clone(transport),
            metrics: metrics.of::<ServiceMetrics>().hot_keys.clone(),
            coordinated: metrics.of::<ServiceMetrics>().balance.coordinated.clone(),
            multi_slot_scripts: metrics.of::<RaftMetrics>().multi_slot_scripts.clone(),
            write_counters: [
                metrics.of::<ServiceMetrics>().balance.coordinated_requests.clone(),
                metrics.of::<ServiceMetrics>().balance.coordinated_writes.clone(),
                metrics.of::<RaftMetrics>().logged_writes.clone(),
            ],
        })
    }

    /// The keys to mitigate. Costs one atomic load while no key is hot or no strategy is on.
    #[inline]
    pub fn hot_set(&self) -> Option<Arc<HotSet>> {
        self.is_mitigating.load(Ordering::Relaxed).then(|| Arc::clone(&self.set.read()))
    }

    /// Replaces the keys to mitigate.
    pub fn publish(&self, set: HotSet) {
        let is_mitigating = set.config.mitigation_strategy != Mitigation::None && !set.is_empty();
        *self.set.write() = Arc::new(set);
        self.is_mitigating.store(is_mitigating, Ordering::Relaxed);
    }

    pub fn view(&self) -> Arc<HotView> {
        Arc::clone(&self.view.borrow())
    }

    /// Changes once a second.
    pub fn views(&self) -> watch::Receiver<Arc<HotView>> {
        self.view.subscribe()
    }

    /// The operations of this node's clients since its start.
    pub fn operations(&self) -> u64 {
        self.sampler.operations()
    }

    /// Goes into the next reports.
    pub fn set_process_load(&self, load: ProcessLoad) {
        *self.process.write() = load;
    }

    /// The reply to `FrameKind::HotKeys`.
    pub fn report(&self) -> Bytes {
        LoadReport::with_totals(&self.report.read(), self.totals())
    }

    fn totals(&self) -> RequestCounts {
        let [_, spanning, _] = &self.write_counters;
        RequestCounts { operations: self.operations(), spanning: spanning.get() }
    }

    /// Keeps the list up to date until `cancel`.
    pub fn run(
        self: Arc<Self>,
        table: watch::Receiver<Arc<RoutingTable>>,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            cancel.run_until_cancelled(self.detect(table)).await;
        })
    }

    async fn detect(&self, table: watch::Receiver<Arc<RoutingTable>>) {
        let (mut recent, mut list, mut started) =
            (RecentLoad::default(), HotList::default(), now());
        let mut coordinated = CounterRate::new(&self.coordinated, started);
        let mut multi_slot_scripts = CounterRate::new(&self.multi_slot_scripts, started);
        let mut write_rates =
            self.write_counters.each_ref().map(|counter| CounterRate::new(counter, started));
        let mut seconds = LastSeconds::default();
        let mut ticks = tokio::time::interval_at(started + PERIOD, PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let (table, ended) = (Arc::clone(&table.borrow()), now());
            let shards = self.sampler.take_shard_counts(&table);
            let counts = LoadReport { shards, ..self.sampler.end_period(&table.hot_keys) };
            let mut load = recent.push(counts, ended - started);
            started = ended;
            let (mix, process) = (self.sampler.take_mix(), *self.process.read());
            let spans = SpanRates {
                operations: load.requests,
                coordinated: coordinated.end_period(ended),
                multi_slot_scripts: multi_slot_scripts.end_period(ended),
            };
            let [spanning_requests, spanning, local] =
                write_rates.each_mut().map(|rate| rate.end_period_per_minute(ended));
            let writes = WriteRates { spanning_requests, spanning, local };
            let own = NodeActivity { shards: load.shards.clone(), mix, process, spans, writes };
            *self.report.write() = load.encode(&own);
            let mut nodes = BTreeMap::from([(self.node, own)]);
            let mut totals = BTreeMap::from([(self.node, self.totals())]);
            let missing_nodes = self.add_peers(&table, &mut load, &mut nodes, &mut totals).await;
            let is_complete = missing_nodes.is_empty() && totals.len() == nodes.len();
            let last_seconds = seconds.push(is_complete.then_some(totals), ended);
            let listed = list.update(&load, &table.hot_keys, ended);
            let view = HotView { missing_nodes, nodes, last_seconds, ..listed };
            self.measure(&view);
            self.publish(view.hot_set(table.hot_keys));
            self.view.send_replace(Arc::new(view));
        }
    }

    /// Returns the peers that gave no report.
    async fn add_peers(
        &self,
        table: &RoutingTable,
        load: &mut LoadReport,
        nodes: &mut BTreeMap<NodeId, NodeActivity>,
        totals: &mut CountsByNode,
    ) -> Vec<NodeId> {
        let peers: Vec<NodeId> =
            table.nodes.keys().copied().filter(|peer| *peer != self.node).collect();
        let reports = join_all(peers.iter().map(|peer| self.fetch(*peer))).await;
        let mut missing = Vec::new();
        for (peer, report) in peers.into_iter().zip(reports) {
            match report {
                Some((report, activity, counts)) => {
                    load.add(&report);
                    nodes.insert(peer, activity);
                    totals.extend(counts.map(|counts| (peer, counts)));
                }
                None => missing.push(peer),
            }
        }
        missing
    }

    async fn fetch(
        &self,
        peer: NodeId,
    ) -> Option<(LoadReport, NodeActivity, Option<RequestCounts>)> {
        if !self.transport.is_connected(peer) {
            return None;
        }
        let (group, deadline) = (GroupId::CONTROLLER, now() + PEER_TIMEOUT);
        let reply = self.transport.call(peer, group, FrameKind::HotKeys, Bytes::new(), deadline);
        LoadReport::decode(&reply.await.ok()?)
    }

    fn measure(&self, view: &HotView) {
        let gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        let metrics = &self.metrics;
        metrics.threshold.set(gauge(view.threshold));
        for access in KeyAccess::ALL {
            let label = [access.name()];
            let loads =
                || view.hot.iter().filter(|(key, _)| key.access == access).map(|(_, load)| load);
            let hottest = loads().map(|load| load.requests).max().unwrap_or(0);
            let bytes = loads().map(|load| load.bytes).fold(0, u64::saturating_add);
            metrics.keys.with_label_values(&label).set(gauge(loads().count() as u64));
            metrics.hottest.with_label_values(&label).set(gauge(hottest));
            metrics.bytes.with_label_values(&label).set(gauge(bytes));
        }
        let requests = view.hot.iter().map(|(_, load)| load.requests).fold(0, u64::saturating_add);
        metrics.percent.set(gauge((requests.saturating_mul(100) / view.requests.max(1)).min(100)));
    }
}

#[cfg(test)]
mod tests;
