//! The budgets of a node in bytes, and how much of each is used: one number for each name.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use prometheus::{IntGauge, IntGaugeVec};

/// What whoever holds to a budget counts in, by its name.
#[derive(Clone, Debug)]
pub struct Budgets {
    /// parking_lot: locked when a node starts and when metrics are read.
    budgets: Arc<Mutex<Vec<Budget>>>,
    used: IntGaugeVec,
    limits: IntGaugeVec,
}

#[derive(Debug)]
struct Budget {
    name: &'static str,
    used: Arc<AtomicUsize>,
    shown: IntGauge,
}

impl Budgets {
    /// Shown in these gauges, by name.
    pub(super) fn new(used: IntGaugeVec, limits: IntGaugeVec) -> Self {
        Budgets { budgets: Arc::default(), used, limits }
    }

    /// The number of a budget: the same for all who ask under one name.
    pub fn used(&self, name: &'static str, bytes_max: usize) -> Arc<AtomicUsize> {
        self.limits.with_label_values(&[name]).set(shown(bytes_max));
        let mut budgets = self.budgets.lock();
        if let Some(budget) = budgets.iter().find(|budget| budget.name == name) {
            return Arc::clone(&budget.used);
        }
        let used = Arc::<AtomicUsize>::default();
        let shown = self.used.with_label_values(&[name]);
        budgets.push(Budget { name, used: Arc::clone(&used), shown });
        used
    }

    /// Brings the gauges up to date.
    pub(super) fn show(&self) {
        for budget in self.budgets.lock().iter() {
            budget.shown.set(shown(budget.used.load(Ordering::Relaxed)));
        }
    }
}

fn shown(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
