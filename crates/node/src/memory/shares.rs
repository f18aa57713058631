//! Divides the memory limit of a node. `docs/internals/architecture.md` lists all shares.

use raftcache_core::testing::tiny;

use crate::config::Config;
use crate::guards::memory_guard;
use crate::memory::{feed_rings, sizing};

/// Stands in for a limit that the system does not report.
const LIMIT_ASSUMED: u64 = 1 << 30;
/// What a node needs beside twice its data.
const FIXED_BYTES: u64 = 128 << 20;
/// The logs' part of that.
const FIXED_LOG_BYTES: u64 = 8 << 20;
/// Makes simulated logs spill, and their replicas drop the machine before they load a snapshot.
const TINY_LOG_BYTES: u64 = 4 << 10;
const SPARE_BYTES_MIN: u64 = 16 << 20;
/// The threads, connections and tables of a node without data.
const PROCESS_BYTES: u64 = 32 << 20;
/// The buffers are assured of at most one part in this many. The rest is for the overhead of the data.
const BUFFERS_SHARE: u64 = 4;
/// Idle interpreters and small scripts get one part in this many.
const SCRIPTS_SHARE: u64 = 8;

/// In bytes, for all replicas together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MemoryShares {
    /// Values that could spill, with a tier.
    pub(crate) values: u64,
    /// Log entries that have not spilled. Without a tier, snapshots may hold as much outdated data.
    pub(crate) logs: u64,
    /// Large requests and replies. Large scripts that run at the same time may be granted as much.
    pub(crate) spare: u64,
    /// Idle interpreters and small scripts.
    pub(crate) scripts: u64,
    /// What all byte budgets may hold together on a full node, with `spare`, `scripts` and large scripts.
    pub(crate) buffers: u64,
}

impl MemoryShares {
    pub(crate) fn of(config: &Config) -> Self {
        let limit = match memory_guard::limit(config.memory.process_max) {
            0 => LIMIT_ASSUMED,
            known => known,
        };
        let values = match config.tier.memory_max {
            0 => limit / 4,
            configured => configured,
        };
        let logs = match config.tier.is_on() {
            true => (limit / 32).min(values / 8),
            false if tiny::is_enabled() => TINY_LOG_BYTES,
            false => limit / 32 + FIXED_LOG_BYTES.min(limit / 16),
        };
        let spare = (limit.saturating_sub(FIXED_BYTES) / 5).max(SPARE_BYTES_MIN);
        let left = limit.saturating_sub(lasting_bytes(config, limit, values, logs));
        let buffers = left.min(limit / BUFFERS_SHARE).max(spare);
        MemoryShares { values, logs, spare, scripts: limit / SCRIPTS_SHARE, buffers }
    }
}

/// The memory that a full node holds outside its byte budgets, with the default size of its data.
fn lasting_bytes(config: &Config, limit: u64, values: u64, logs: u64) -> u64 {
    let (data, snapshots) = match config.tier.is_on() {
        true => (values + limit / 3, 0),
        false => (sizing::data_bytes(limit), logs),
    };
    let log_index = 2 * logs;
    PROCESS_BYTES + data + logs + log_index + snapshots + limit / feed_rings::share(config)
}

#[cfg(test)]
mod tests {
    use raftcache_base::byte_budget::ByteBudget;
    use raftcache_base::metrics::Metrics;
    use raftcache_base::script_memory::GrantAnswer;
    use raftcache_core::types::limits::WAITING_BYTES_MAX;

    use super::*;

    /// Gives `metrics` the budgets of a node, as its layers do.
    fn add_budgets(config: &Config, metrics: &Metrics) {
        let pubsub = config.resp.pubsub_size_max;
        let shares = MemoryShares::of(config);
        metrics.budgets.limit_spare(shares.spare as usize);
        metrics.budgets.limit_scripts(shares.scripts as usize, shares.spare as usize);
        for (name, bytes_max) in [
            ("replies", config.clients.replies_size_max),
            ("requests", config.admission.requests_size_max),
            ("http_bodies", config.clients.http_bodies_size_max),
            ("watches", config.feed.buffers_size_max),
            ("resp_buffers", config.resp.buffers_size_max),
            ("resp_small_buffers", 4 * config.resp.buffers_size_max),
            ("pushes", pubsub),
            ("subscriptions", pubsub / 2),
            ("tracking", pubsub / 2),
            ("invalidations", pubsub / 8),
            ("blocked", WAITING_BYTES_MAX),
            ("wait_list", WAITING_BYTES_MAX),
            ("fills", usize::MAX),
        ] {
            metrics.budgets.named(name, bytes_max);
        }
    }

    /// INV-8.
    #[test]
    fn a_full_node_holds_all_its_budgets_at_once() {
        let containers_mib = (256..4_096).step_by(64).chain([8, 16, 64, 512].map(|gib| gib << 10));
        for (mib, tier) in containers_mib.flat_map(|mib| [(mib, ""), (mib, "/tier")]) {
            let limit = memory_guard::share(u64::MAX, Some(mib << 20));
            let mut config = Config::default();
            config.memory.process_max = limit;
            config.tier.dir = tier.into();
            let config = memory_guard::fitted(&config);
            let shares = MemoryShares::of(&config);
            let metrics = Metrics::new();
            add_budgets(&config, &metrics);
            metrics.budgets.set_memory(shares.buffers as usize, 0);
            let fill = |budget: &ByteBudget| {
                let mut reserved = budget.reservation();
                assert!(reserved.try_grow(budget.limit()));
                reserved
            };
            let held: Vec<_> = metrics.budgets.pool.members().map(fill).collect();
            let case = format!("{mib} MiB, tier {tier:?}");
            // One large request may exceed the pool, so this leaves room for a second one.
            assert!(metrics.budgets.spare.used_bytes() as u64 >= shares.spare / 2, "{case}");
            metrics.budgets.set_memory(shares.buffers as usize, 0);
            let large_script = metrics.budgets.scripts.large_grant(usize::MAX, || 0);
            assert!(matches!(large_script, GrantAnswer::TrySmall), "{case}: no room is left");
            let buffers: u64 = held.iter().map(|held| held.bytes() as u64).sum();
            let lasting = lasting_bytes(&config, limit, shares.values, shares.logs);
            assert!(lasting + buffers <= limit, "{case}: {lasting} + {buffers} > {limit}");
        }
    }

    #[test]
    fn logs_shrink_with_the_values_but_do_not_grow_with_them() {
        let mut config = Config::default();
        config.memory.process_max = 512 << 20;
        assert_eq!(MemoryShares::of(&config).logs, 24 << 20);
        config.tier.dir = "/tier".into();
        for (configured, values, logs) in [(0, 128, 16), (8, 8, 1), (300, 300, 16)] {
            config.tier.memory_max = configured << 20;
            let shares = MemoryShares::of(&config);
            let expected = [values << 20, logs << 20, (384 << 20) / 5];
            assert_eq!([shares.values, shares.logs, shares.spare], expected);
        }
    }
}
