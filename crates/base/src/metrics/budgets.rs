//! The byte budgets of a node, and a usage counter for each.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use prometheus::{IntGauge, IntGaugeVec};

/// The usage counters of all budgets, by name.
#[derive(Clone, Debug)]
pub struct Budgets {
    /// parking_lot: locked when a node starts and when metrics are read.
    budgets: Arc<Mutex<Vec<BudgetGauge>>>,
    used: IntGaugeVec,
    limits: IntGaugeVec,
}

#[derive(Debug)]
struct BudgetGauge {
    name: &'static str,
    used: Arc<AtomicUsize>,
    gauge: IntGauge,
}

impl Budgets {
    /// Both gauges are labelled with the budget's name.
    pub(super) fn new(used: IntGaugeVec, limits: IntGaugeVec) -> Self {
        Budgets { budgets: Arc::default(), used, limits }
    }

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
