//! Hands the counts of Redis connections to the node's time ledger and its metrics, so that no command pays for those.

use std::sync::{Arc, Weak};

use raftcache_base::metrics::Metrics;
use raftcache_base::metrics::time_ledger::EffortSource;
use raftcache_base::runtime::clock::now;

use super::Clients;
use crate::metrics::FrontMetrics;

pub(in crate::resp) struct EffortCollector {
    clients: Arc<Clients>,
    metrics: Arc<Metrics>,
}

impl EffortCollector {
    /// The ledger collects from `clients` until the result is dropped.
    pub(in crate::resp) fn register(clients: &Arc<Clients>, metrics: &Arc<Metrics>) -> Arc<Self> {
        let collector = Arc::new(EffortCollector {
            clients: Arc::clone(clients),
            metrics: Arc::clone(metrics),
        });
        let source: Weak<Self> = Arc::downgrade(&collector);
        metrics.time_ledger.add_source(source);
        collector
    }
}

impl EffortSource for EffortCollector {
    fn collect(&self) {
        // One client at a time, so that others can connect and leave meanwhile.
        let connected = Vec::from_iter(self.clients.by_id.lock().values().cloned());
        connected.iter().for_each(|client| self.clients.departed.lock().take_usage(client));
        let (commands, clients) = std::mem::take(&mut self.clients.departed.lock().uncollected);
        let (commands, own) = (commands.sorted(), self.metrics.of::<FrontMetrics>());
        for (name, calls) in &commands {
            let (label, effort) = (&[*name], calls.effort());
            own.redis_calls.with_label_values(label).inc_by(calls.calls);
            own.redis_errors.with_label_values(label).inc_by(calls.failed + calls.rejected);
            own.redis_run_seconds.with_label_values(label).inc_by(effort.ran_ns as f64 / 1e9);
            own.redis_wait_seconds.with_label_values(label).inc_by(effort.waited_ns as f64 / 1e9);
        }
        let called = commands.iter().filter(|(_, calls)| calls.calls > 0);
        let efforts = called.map(|(name, calls)| (*name, calls.effort()));
        self.metrics.time_ledger.add(now(), efforts, clients.iter());
    }
}
