//! The registry of a node's metrics, and the metrics of this crate. Each crate above declares its own with
//! [`metric_set!`](crate::metric_set). Names follow the Prometheus conventions.

pub mod budgets;
pub mod client_waits;
pub mod counter_history;
pub mod denials;
pub mod event_log;
pub mod heap;
pub mod heaviest;
pub mod node_counters;
pub mod oversized;
pub mod peer_metrics;
pub mod process;
pub mod pubsub_metrics;
mod registrar;
pub mod time_ledger;

use std::any::Any;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use prometheus::proto::MetricFamily;
use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec};

use self::budgets::Budgets;
use self::client_waits::ClientWaits;
use self::counter_history::CounterHistory;
use self::denials::DenialLog;
use self::event_log::EventLog;
use self::heap::Defrag;
use self::node_counters::ResourceUse;
use self::oversized::OversizedRequests;
use self::peer_metrics::PeerMetrics;
use self::pubsub_metrics::PubSubMetrics;
pub use self::registrar::{Description, MetricDescriptor, Registrar, Section, WithZeros};
use self::time_ledger::TimeLedger;
use crate::caller::read_gate::ReadGate;
use crate::log_backup::BackupReaders;
use crate::metric_set;
use crate::runtime::interruptions::Interruptions;
use crate::script_calls::ScriptCalls;

/// Prefix of all metric names except the process metrics.
const PREFIX: &str = "raftcache";

/// Also exported without the prefix, because dashboards for caches query these names.
pub const COMMON_NAMES: [&str; 5] = [
    "active_connections",
    "cache_hits_total",
    "cache_misses_total",
    "cache_sets_total",
    "request_duration_seconds",
];

/// At least the number of types that implement `MetricSet`.
const SETS_MAX: usize = 8;

/// The metrics of one crate above this one.
pub trait MetricSet: Any + Send + Sync + Sized {
    const REGISTER: fn(&mut Registrar) -> Self;
}

type SetSlot = OnceLock<Box<dyn Any + Send + Sync>>;

metric_set! {
    /// The registry of a node; cheap to share.
    pub struct Metrics(r) {
        registrar: Registrar = r.clone();
        sets: Arc<[SetSlot; SETS_MAX]> = Arc::default();
        pub events: Arc<EventLog> = Arc::default();
        pub script_calls: Arc<ScriptCalls> = Arc::default();
        pub interruptions: Arc<Interruptions> = Arc::default();
        pub read_gate: Arc<ReadGate> = Arc::default();
        pub history: Arc<CounterHistory> = Arc::default();
        pub backup_readers: Arc<BackupReaders> = Arc::default();
        pub time_ledger: Arc<TimeLedger> = Arc::default();
        pub resources: Arc<Mutex<ResourceUse>> = Arc::default();
        /// The running version.
        #[metric(Section::Process, "1")]
        build: IntGaugeVec = r.gauges("build_info", "1; the version is a label", &["version"]);
        /// Requests refused by a limit. The [overload page](../operate/shed-load.md#find-the-limit) lists the values of
        /// `limit`.
        #[metric(Section::Requests, "requests")]
        pub refused: IntCounterVec = r.counters("requests_refused_total", "Requests refused by a limit", &["limit"]);
        pub waits: ClientWaits = ClientWaits::register(r);
        /// Writes of Redis clients that got no further attempt, because [their client had given up](../guarantees.md#a-client-gives-up-on-a-write).
        /// A pipeline counts once for each shard and batch.
        #[metric(Section::Requests, "requests")]
        pub abandoned_writes: IntCounter = r.counter("abandoned_writes_total", "Writes whose client had given up");
        /// Requests above a size limit, for which no retry helps. `limit` is the setting.
        #[metric(Section::Requests, "requests")]
        pub oversized: Arc<OversizedRequests> =
            Arc::new(OversizedRequests::new(
                r.counters("oversized_requests_total", "Requests above a size limit", &["limit"]),
            ));
        pub budgets: Budgets = Budgets::register(r, &Arc::default());
        pub defrag: Defrag = Defrag::register(r);
        /// Requests that reached `slowlog.threshold`.
        #[metric(Section::Requests, "requests")]
        pub slow_requests: IntCounter = r.counter("slow_requests_total", "Requests that reached slowlog.threshold");
        /// Spans that the collector accepted.
        #[metric(Section::Requests, "spans")]
        pub spans_exported: IntCounter = r.counter("spans_exported_total", "Spans that the collector accepted");
        /// Lost spans: `queue_full`, `export_failed`, or `rejected` by the collector.
        #[metric(Section::Requests, "spans")]
        pub spans_dropped: IntCounterVec =
            r.counters("spans_dropped_total", "Spans that were lost", &["reason"])
                .with_zeros(["queue_full", "export_failed", "rejected"]);
        /// Denied requests: `auth` (wrong user or password), `command`, `key` or `channel` (no right),
        /// `unauthenticated` (no credentials).
        #[metric(Section::Security, "requests")]
        pub denials: Arc<DenialLog> =
            Arc::new(DenialLog::new(
                r.counters("access_denied_total", "Requests without a valid user or a right", &["reason"]),
            ));
        /// Expiry of the chain in use (`cert`), and of the CA that signed it (`ca`).
        #[metric(Section::Security, "Unix time")]
        pub tls_expiry: IntGaugeVec =
            r.gauges("tls_expiry_timestamp_seconds", "Unix time at which the certificate expires", &["file"]);
        /// The whole period of validity of the certificate.
        #[metric(Section::Security, "seconds")]
        pub tls_lifetime: IntGaugeVec = r.gauges("tls_lifetime_seconds", "Certificate lifetime", &["file"]);
        /// The TLS files are unusable. The node keeps the previous ones, but cannot restart.
        #[metric(Section::Security, "0 or 1")]
        pub tls_reload_failing: IntGauge = r.gauge("tls_reload_failing", "1 while the TLS files are unusable");
        /// Incoming connections that failed TLS or the proof of a peer: `grpc`, `http`, `resp` or `peer`.
        #[metric(Section::Security, "connections")]
        pub handshakes_failed: IntCounterVec =
            r.counters("handshakes_failed_total", "Connections that failed TLS or the proof of a peer", &["protocol"])
                .with_zeros(["peer"]);
        pub pubsub: PubSubMetrics = PubSubMetrics::register(r);
        pub peers: PeerMetrics = PeerMetrics::register(r);
        /// Messages sent to peers.
        #[metric(Section::Connections, "messages")]
        pub peer_messages: IntCounter = r.counter("peer_messages_total", "Messages sent to peers");
        /// Frames sent to peers. A message carries one or more frames.
        #[metric(Section::Connections, "frames")]
        pub peer_frames: IntCounter = r.counter("peer_frames_total", "Frames sent to peers");
        /// Panics caught in this process.
        #[metric(Section::Faults, "panics")]
        pub panics: IntCounter = r.counter("task_panics_total", "Panics caught in tasks");
    }
}

impl Metrics {
    /// A fresh registry with the metrics of this crate.
    pub fn new() -> Arc<Self> {
        process::started();
        process::startup_bytes();
        let metrics = Metrics::register(&mut Registrar::new());
        metrics.build.with_label_values(&[env!("CARGO_PKG_VERSION")]).set(1);
        Arc::new(metrics)
    }

    /// The metrics of a crate. The first call registers them. Each call searches the sets, so code on a request's path
    /// clones its handles when it is built.
    pub fn of<S: MetricSet>(&self) -> &S {
        let register =
            || Box::new(S::REGISTER(&mut self.registrar.clone())) as Box<dyn Any + Send + Sync>;
        let set = self.sets.iter().find_map(|slot| slot.get_or_init(register).downcast_ref());
        set.expect("SETS_MAX covers every crate")
    }

    /// Every metric that has a value, under each of its names.
    pub fn gather(&self) -> Vec<MetricFamily> {
        self.budgets.update_gauges();
        self.time_ledger.collect();
        let mut families = self.registrar.registry.gather();
        let common = families.iter().filter_map(|family| {
            let name = family.name().strip_prefix(PREFIX)?.strip_prefix('_')?;
            let mut again = COMMON_NAMES.contains(&name).then(|| family.clone())?;
            again.set_name(name.to_owned());
            Some(again)
        });
        let common: Vec<MetricFamily> = common.collect();
        families.extend(common);
        families.extend(process::gather());
        families
    }

    /// Every registered metric, also those without a value yet; `COMMON_NAMES` are left out.
    pub fn described(&self) -> Vec<MetricDescriptor> {
        self.registrar.described.lock().iter().cloned().chain(process::described()).collect()
    }
}

/// The share of `part` in `whole`, rounded down. At most 100, because two counters may disagree.
pub fn percent_of(part: u64, whole: u64) -> u64 {
    part.saturating_mul(100) / whole.max(part).max(1)
}
