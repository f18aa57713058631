//! `GET /metrics`: refreshes the gauges and renders all metrics.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::{IntGaugeVec, TextEncoder};
use raftcache_admin_model::BreakerState;
use raftcache_base::metrics::Metrics;
use raftcache_base::metrics::node_counters::NodeCounters;
use raftcache_base::runtime::task;
use raftcache_core::cluster::machine::alarms::AlarmKind;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_service::follow::{FeederState, FeederStatus};
use raftcache_service::metrics::RaftMetrics;
use raftcache_service::metrics::ServiceMetrics;
use raftcache_service::routing::breakers::Breakers;
use raftcache_service::{NodeStatus, ReplicaStatus};

use crate::metrics::{FrontMetrics, register_all, status_counters};

/// Renders the metrics of a node.
#[derive(Debug)]
pub struct Scrape {
    /// Held while gauges are refreshed and rendered, so that no scrape sees another's half-done
    /// work. Std-like: nothing awaits under it.
    metrics: Mutex<Arc<Metrics>>,
}

impl Scrape {
    pub fn new(metrics: Arc<Metrics>) -> Self {
        register_all(&metrics);
        Scrape { metrics: Mutex::new(metrics) }
    }

    pub fn counters(&self) -> NodeCounters {
        status_counters::read(&self.metrics.lock())
    }

    pub fn count_breakers(&self, breakers: &Breakers) {
        let metrics = self.metrics.lock();
        for state in BreakerState::ALL {
            for (kind, count) in [
                ("cluster", usize::from(breakers.cluster.state == state)),
                ("peer", breakers.peers.iter().filter(|peer| peer.state == state).count()),
                ("key", breakers.keys.iter().filter(|key| key.state == state).count()),
            ] {
                let gauge = metrics
                    .of::<FrontMetrics>()
                    .circuit_breakers
                    .with_label_values(&[kind, state.name()]);
                gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
            }
        }
    }

    /// The metrics in the text format of Prometheus, with `status` in the gauges of replicas and
    /// `table` in those of the cluster.
    ///
    /// # Errors
    /// If a metric cannot be encoded, which is a fault of this program.
    pub fn render(
        &self,
        status: &NodeStatus,
        table: &RoutingTable,
    ) -> Result<String, prometheus::Error> {
        let metrics = self.metrics.lock();
        let front = metrics.of::<FrontMetrics>();
        metrics.panics.inc_by(task::panics().saturating_sub(metrics.panics.get()));
        metrics.of::<RaftMetrics>().reset_groups();
        for counted in [
            &front.shard_bytes,
            &front.shard_unspillable,
            &front.shard_kept,
            &front.shard_idempotency_keys,
            &front.shard_retry_memory,
            &front.shard_plain_bytes,
            &front.shard_max_bytes,
            &front.shard_keys,
            &front.shard_voter,
            &front.shard_follower_lag,
            &front.shard_generation,
        ] {
            counted.reset();
        }
        front.node_ready.set(i64::from(status.ready));
        let connected = i64::try_from(status.peers_connected).unwrap_or(i64::MAX);
        front.peers_connected.set(connected);
        front.fatal_entries.set(i64::try_from(status.fatal_entries.len()).unwrap_or(i64::MAX));
        front.cluster_level.set(status.levels.level.0.into());
        front.build_level.set(status.levels.level_max.0.into());
        front.upgrade_pending.set(status.levels.upgrade_pending.into());
        front.evictions.reset();
        front.expirations.reset();
        for replica in &status.replicas {
            refresh(&metrics, replica);
        }
        refresh_cluster(front, table);
        refresh_feeders(&metrics, &status.feeders);
        front.table.refresh(table, status.node, &status.durability);
        front.table.set_backup_lag(metrics.backup_readers.lag());
        let stalled = front.alarms_active.with_label_values(&["move_stalled"]);
        stalled.set(i64::from(status.move_stalled.is_some()));
        let blocked = front.alarms_active.with_label_values(&["transactions_blocked"]);
        blocked.set(i64::from(!status.transactions_blocked.is_empty()));
        let slow = front.alarms_active.with_label_values(&["node_slow"]);
        slow.set(i64::from(!status.slow_because.is_empty()));
        let refused = front.alarms_active.with_label_values(&["writes_refused"]);
        refused.set(i64::from(!status.refuses_writes.is_empty()));
        TextEncoder::new().encode_to_string(&metrics.gather())
    }
}

fn refresh_cluster(front: &FrontMetrics, table: &RoutingTable) {
    for (shard, placement) in &table.shards {
        let gauge = front.shard_generation.with_label_values(&[&shard.0.to_string()]);
        gauge.set(i64::from(placement.generation.0));
    }
    for kind in AlarmKind::ALL {
        let count = i64::try_from(table.alarms.count(kind)).unwrap_or(i64::MAX);
        front.alarms_active.with_label_values(&[kind.name()]).set(count);
    }
}

fn refresh_feeders(metrics: &Metrics, feeders: &[FeederStatus]) {
    for state in FeederState::REPORTED {
        let count = feeders.iter().map(|of| i64::from(of.state == state)).sum();
        metrics.of::<ServiceMetrics>().follow.shards.with_label_values(&[state.name()]).set(count);
    }
    metrics.of::<ServiceMetrics>().follow.lag.reset();
    for (shard, lag_ms) in feeders.iter().filter_map(|of| Some((of.shard, of.lag_ms?))) {
        let lag = Duration::from_millis(lag_ms).as_secs_f64();
        metrics
            .of::<ServiceMetrics>()
            .follow
            .lag
            .with_label_values(&[shard.0.to_string()])
            .set(lag);
    }
}

fn refresh(metrics: &Metrics, replica: &ReplicaStatus) {
    let (group, labels) = metrics.of::<RaftMetrics>().group(replica.group);
    let set = |gauges: &IntGaugeVec, value: u64| {
        gauges.with_label_values(&labels).set(i64::try_from(value).unwrap_or(i64::MAX));
    };
    set(&group.leader, u64::from(replica.role == "leader"));
    set(&group.has_quorum, u64::from(replica.has_quorum));
    set(&group.term, replica.term);
    set(&group.applied, replica.applied_index);
    set(&group.lag, replica.last_index.saturating_sub(replica.applied_index));
    set(&group.log_bytes, replica.log_bytes);
    if let Some(age_ms) = replica.quorum_age_ms {
        let age = Duration::from_millis(age_ms).as_secs_f64();
        group.quorum_age.with_label_values(&labels).set(age);
    }
    if replica.group.shard().is_some() {
        let front = metrics.of::<FrontMetrics>();
        set(&front.shard_bytes, replica.bytes);
        set(&front.shard_unspillable, replica.unspillable_bytes);
        set(&front.shard_kept, replica.kept_bytes);
        set(&front.shard_idempotency_keys, replica.idempotency_keys);
        set(&front.shard_retry_memory, replica.retry_bytes);
        set(&front.shard_plain_bytes, replica.bytes + replica.saved_bytes);
        set(&front.shard_keys, replica.keys);
        set(&front.shard_max_bytes, replica.bytes_max);
        set(&front.shard_voter, u64::from(!matches!(&*replica.role, "learner" | "stopped")));
        if let Some(lag) = replica.follower_lag {
            set(&front.shard_follower_lag, lag);
        }
        front.evictions.with_label_values(&labels).inc_by(replica.evictions);
        front.expirations.with_label_values(&labels).inc_by(replica.expirations);
    }
}
