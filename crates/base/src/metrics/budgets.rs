//! The byte budgets of a node, and a usage counter for each.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use prometheus::{IntGauge, IntGaugeVec};

use super::Section;
use crate::metric_set;
use crate::spare_memory::SpareMemory;

metric_set! {
    /// The usage counters of all budgets, by name.
    pub struct Budgets(r) {
        /// parking_lot: locked when a node starts and when metrics are read.
        budgets: Arc<Mutex<Vec<BudgetGauge>>> = Arc::default();
        pub spare: SpareMemory = SpareMemory::default();
        /// Memory in use: `process` (all memory that the kernel cannot reclaim), `replies`, `requests`, `http_bodies`,
        /// `watches`, `resp_buffers`, `tracking`, `invalidations`, `pushes`, `subscriptions` or `spare`.
        #[metric(Section::Connections, "bytes")]
        used: IntGaugeVec = r.gauges("budget_used_bytes", "Bytes used of a budget", &["budget"]);
        /// The limits, in the order of `raftcache_budget_used_bytes`: `memory.process_max`, `clients.replies_size_max`,
        /// `admission.requests_size_max`, `clients.http_bodies_size_max`, `feed.buffers_size_max`,
        /// `resp.buffers_size_max`, [two shares](../guide/client-caching.md#limits), `resp.pubsub_size_max`, half of
        /// that, the memory for large requests.
        #[metric(Section::Connections, "bytes")]
        limits: IntGaugeVec = r.gauges("budget_max_bytes", "Limit of a budget", &["budget"]);
    }
}

#[derive(Debug)]
struct BudgetGauge {
    name: &'static str,
    used: Arc<AtomicUsize>,
    gauge: IntGauge,
}

impl Budgets {
    /// The usage counter of a budget, bytes. Callers that pass the same name share one counter.
    pub fn used(&self, name: &'static str, bytes_max: usize) -> Arc<AtomicUsize> {
        self.limits.with_label_values(&[name]).set(gauge_value(bytes_max));
        let mut budgets = self.budgets.lock();
        if let Some(budget) = budgets.iter().find(|budget| budget.name == name) {
            return Arc::clone(&budget.used);
        }
        let used = Arc::<AtomicUsize>::default();
        let gauge = self.used.with_label_values(&[name]);
        budgets.push(BudgetGauge { name, used: Arc::clone(&used), gauge });
        used
    }

    /// Sets the memory for large requests and replies.
    pub fn limit_spare(&self, bytes_max: usize) {
        let name = "spare";
        self.spare.set_limit(bytes_max);
        self.limits.with_label_values(&[name]).set(gauge_value(bytes_max));
        let (used, gauge) = (self.spare.counter(), self.used.with_label_values(&[name]));
        let mut budgets = self.budgets.lock();
        budgets.retain(|budget| budget.name != name);
        budgets.push(BudgetGauge { name, used, gauge });
    }

    /// Copies the counters to the gauges.
    pub(super) fn update_gauges(&self) {
        for budget in self.budgets.lock().iter() {
            budget.gauge.set(gauge_value(budget.used.load(Ordering::Relaxed)));
        }
    }
}

fn gauge_value(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
