//! The byte budgets of a node, by name, and their gauges.

use std::sync::Arc;

use parking_lot::Mutex;
use prometheus::{IntGauge, IntGaugeVec};

use super::Section;
use crate::byte_budget::{BudgetDemand, BudgetPool, ByteBudget, SharedBuffers};
use crate::metric_set;
use crate::script_memory::ScriptMemory;
use crate::spare_memory::LargeRequestMemory;

metric_set! {
    /// All budgets of a node. They borrow from `pool`.
    pub struct Budgets(r, pool: &Arc<BudgetPool>) {
        /// parking_lot: locked when a node starts and when metrics are read.
        budgets: Arc<Mutex<Vec<BudgetGauge>>> = Arc::default();
        pub pool: Arc<BudgetPool> = Arc::clone(pool);
        pub(crate) reply_demand: Arc<BudgetDemand> = Arc::default();
        pub(crate) shared_replies: Arc<SharedBuffers> = Arc::default();
        pub spare: LargeRequestMemory = LargeRequestMemory::new(pool.add());
        pub scripts: Arc<ScriptMemory> = Arc::new(ScriptMemory::new(pool.add()));
        /// Memory in use: `process` (all memory that the kernel cannot reclaim), `replies`, `requests`, `http_bodies`,
        /// `watches`, `resp_buffers`, `tracking`, `invalidations`, `pushes`, `subscriptions`, `spare`, `scripts`,
        /// `resp_small_buffers`, `blocked`, `wait_list` or `fills`.
        #[metric(Section::Connections, "bytes")]
        used: IntGaugeVec = r.gauges("budget_used_bytes", "Bytes used of a budget", &["budget"]);
        /// The limits, in the order of `raftcache_budget_used_bytes`: `memory.process_max`, `clients.replies_size_max`,
        /// `admission.requests_size_max`, `clients.http_bodies_size_max`, `feed.buffers_size_max`,
        /// `resp.buffers_size_max`, [two shares](../guide/caching.md#limits-of-tracking), `resp.pubsub_size_max`, half of
        /// that, the memory for large requests, that for interpreters and small scripts, four times
        /// `resp.buffers_size_max`, 64 MiB each, and 0 for no limit of its own. They are
        /// [lower while memory is short](../operate/deploy.md#estimate-memory-and-disk).
        #[metric(Section::Connections, "bytes")]
        limits: IntGaugeVec = r.gauges("budget_max_bytes", "Limit of a budget", &["budget"]);
    }
}

#[derive(Debug)]
struct BudgetGauge {
    name: &'static str,
    budget: ByteBudget,
    used: IntGauge,
    limit: IntGauge,
}

impl Budgets {
    /// The budget of this name, with this limit from now on. Callers that pass the same name share it.
    pub fn named(&self, name: &'static str, bytes_max: usize) -> ByteBudget {
        let budget = self.report(name, || self.pool.add());
        budget.set_bytes_max(bytes_max);
        budget
    }

    /// The bytes that the budget of this name holds. Panics if there is none.
    #[cfg(any(test, feature = "testing"))]
    pub fn used_bytes(&self, name: &'static str) -> usize {
        self.report(name, || panic!("no budget is named {name}")).used()
    }

    /// A budget that reports the memory of the whole process. It borrows nothing from the pool.
    pub fn process(&self, bytes_max: usize) -> ByteBudget {
        self.report("process", || ByteBudget::new(bytes_max))
    }

    /// Sets the memory for large requests and replies.
    pub fn limit_spare(&self, bytes_max: usize) {
        self.report("spare", || self.spare.budget().clone());
        self.spare.set_limit(bytes_max);
    }

    /// Sets the memory for interpreters and small scripts, and the share of large scripts.
    pub fn limit_scripts(&self, small_bytes_max: usize, large_bytes_max: usize) {
        self.report("scripts", || self.scripts.small().clone());
        self.scripts.set_limits(small_bytes_max, large_bytes_max);
    }

    /// Lets all budgets together hold `assured_bytes`, or more while the process has `free_bytes` left. Running large
    /// scripts use up the assured bytes too.
    pub fn set_memory(&self, assured_bytes: usize, free_bytes: usize) {
        let scripts_bytes = self.scripts.running_bytes(free_bytes);
        self.pool.set_memory(assured_bytes.saturating_sub(scripts_bytes), free_bytes);
        self.spare.set_free_bytes(free_bytes);
        let spare = self.spare.budget();
        self.scripts.set_free_bytes(free_bytes, spare.limit().saturating_sub(spare.used()));
    }

    /// The budget that is reported under `name`. The first call takes it from `create`.
    fn report(&self, name: &'static str, create: impl FnOnce() -> ByteBudget) -> ByteBudget {
        let mut budgets = self.budgets.lock();
        if let Some(known) = budgets.iter().find(|known| known.name == name) {
            return known.budget.clone();
        }
        let budget = create();
        let used = self.used.with_label_values(&[name]);
        let limit = self.limits.with_label_values(&[name]);
        budgets.push(BudgetGauge { name, budget: budget.clone(), used, limit });
        budget
    }

    /// Copies the counts and the limits in force to the gauges.
    pub(super) fn update_gauges(&self) {
        for BudgetGauge { budget, used, limit, .. } in self.budgets.lock().iter() {
            used.set(gauge_value(budget.used()));
            let has_limit = budget.bytes_max() < usize::MAX;
            limit.set(if has_limit { gauge_value(budget.limit()) } else { 0 });
        }
    }
}

fn gauge_value(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
