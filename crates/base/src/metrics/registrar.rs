//! Declares metrics. `docs/reference/metrics.md` is generated from the declarations.

use std::sync::Arc;

use parking_lot::Mutex;
use prometheus::core::{Collector, MetricVec, MetricVecBuilder};
use prometheus::{
    CounterVec, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec,
    IntGauge, IntGaugeVec, Opts, Registry,
};

use super::PREFIX;

/// Declares a struct of metrics and its constructor `register`, whose parameters follow the struct's name.
///
/// A field that registers a metric has `#[metric(section, unit)]`. Its doc comment is the metric's meaning in the
/// reference, so links are relative to that page.
#[macro_export]
macro_rules! metric_set {
    (
        $(#[$attribute:meta])*
        pub struct $name:ident($r:ident $(, $parameter:ident: $parameter_type:ty)*) {$(
            $(#[doc = $doc:literal])*
            $(#[metric($section:expr, $unit:literal)])?
            $visibility:vis $field:ident: $type:ty = $value:expr;
        )*}
    ) => {
        $(#[$attribute])*
        #[derive(Clone, Debug)]
        pub struct $name {
            $($(#[doc = $doc])* $visibility $field: $type,)*
        }

        impl $name {
            pub(crate) fn register($r: &mut $crate::metrics::Registrar $(, $parameter: $parameter_type)*) -> Self {
                $name {$(
                    $field: {
                        let _meaning = concat!($($doc),*);
                        $($r.describe_next($section, $unit, _meaning);)?
                        $value
                    },
                )*}
            }
        }
    };
}

/// The sections of the reference, in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Section {
    Requests,
    Connections,
    Security,
    Shards,
    Cluster,
    Disk,
    Tier,
    Follower,
    Faults,
    Process,
}

#[derive(Clone, Copy, Debug)]
pub struct Description {
    pub section: Section,
    pub unit: &'static str,
    /// Markdown.
    pub meaning: &'static str,
}

/// A metric as the reference lists it.
#[derive(Clone, Debug)]
pub struct MetricDescriptor {
    /// Includes the prefix.
    pub name: String,
    /// `counter`, `gauge` or `histogram`.
    pub kind: String,
    pub labels: Vec<String>,
    pub description: Description,
}

/// Registers metrics and records their descriptors. Clones share the registry.
#[derive(Clone, Debug)]
pub struct Registrar {
    pub(super) registry: Registry,
    /// parking_lot: never held across an await.
    pub(super) described: Arc<Mutex<Vec<MetricDescriptor>>>,
    next: Option<Description>,
}

impl Registrar {
    pub(super) fn new() -> Self {
        let registry = Registry::new_custom(Some(PREFIX.to_owned()), None).expect("a prefix");
        Registrar { registry, described: Arc::default(), next: None }
    }

    pub fn describe_next(&mut self, section: Section, unit: &'static str, meaning: &'static str) {
        self.next = Some(Description { section, unit, meaning: meaning.trim() });
    }

    fn add<C: Collector + Clone + 'static>(&mut self, made: prometheus::Result<C>) -> C {
        let metric = made.expect("valid metric");
        let labels = metric.desc().first().map(|desc| desc.variable_labels.clone());
        let labels = labels.unwrap_or_default();
        let description = self.next.take().expect("each metric has a section and a unit");
        self.described.lock().extend(metric.collect().iter().map(|family| MetricDescriptor {
            name: format!("{PREFIX}_{}", family.name()),
            kind: format!("{:?}", family.get_field_type()).to_lowercase(),
            labels: labels.clone(),
            description,
        }));
        let registered = self.registry.register(Box::new(metric.clone()));
        registered.expect("each metric name is registered once");
        metric
    }

    pub fn counter(&mut self, name: &str, help: &str) -> IntCounter {
        self.add(IntCounter::new(name, help))
    }

    pub fn gauge(&mut self, name: &str, help: &str) -> IntGauge {
        self.add(IntGauge::new(name, help))
    }

    pub fn counters(&mut self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        self.add(IntCounterVec::new(Opts::new(name, help), labels))
    }

    pub fn float_counters(&mut self, name: &str, help: &str, labels: &[&str]) -> CounterVec {
        self.add(CounterVec::new(Opts::new(name, help), labels))
    }

    pub fn gauges(&mut self, name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
        self.add(IntGaugeVec::new(Opts::new(name, help), labels))
    }

    /// A histogram of counts, with buckets at powers of two up to 2048.
    pub fn sizes(&mut self, name: &str, help: &str) -> Histogram {
        let buckets = prometheus::exponential_buckets(1.0, 2.0, 12).expect("valid buckets");
        self.add(Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets)))
    }

    pub fn latency(&mut self, name: &str, help: &str) -> Histogram {
        self.add(Histogram::with_opts(latency(name, help)))
    }

    pub fn latencies(&mut self, name: &str, help: &str, labels: &[&str]) -> HistogramVec {
        self.add(HistogramVec::new(latency(name, help), labels))
    }

    pub fn float_gauges(&mut self, name: &str, help: &str, labels: &[&str]) -> GaugeVec {
        self.add(GaugeVec::new(Opts::new(name, help), labels))
    }
}

fn latency(name: &str, help: &str) -> HistogramOpts {
    HistogramOpts::new(name, help).buckets(vec![
        0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25,
        0.5, 1.0, 2.5, 5.0, 10.0,
    ])
}

pub trait WithZeros {
    /// Creates a series for each value of the only label. `rate()` misses the first event of a series that does not
    /// start at 0.
    fn with_zeros(self, values: impl IntoIterator<Item = &'static str>) -> Self;
}

impl<B: MetricVecBuilder> WithZeros for MetricVec<B> {
    fn with_zeros(self, values: impl IntoIterator<Item = &'static str>) -> Self {
        for value in values {
            self.with_label_values(&[value]);
        }
        self
    }
}
