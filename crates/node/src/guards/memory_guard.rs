//! Watches the process's memory use, and acts as `memory_pressure` decides before the kernel kills the process.
//!
//! The guard evicts nothing itself: a shard's contents are replicated, and its limit changes only through the log.

use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_controller::Controller;
use raftcache_core::text::units::size;
use raftcache_service::SharedService;
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::guards::defragmenter::Defragmenter;
use crate::guards::memory_pressure::MemoryPressure;
use crate::host::Host;
use crate::memory::feed_rings;
use crate::memory::shares::MemoryShares;

/// A node under full write load grows by a few MiB in this time.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Share of a container's memory that the process may use: the kernel counts its sockets as well.
const CONTAINER_PERCENT: u64 = 85;
/// Share of a machine's memory that the process may use.
const MACHINE_PERCENT: u64 = 80;

/// The process's memory limit: as configured, else a share of its container's or machine's memory. 0 if unknown.
pub(crate) fn limit(process_max: u64) -> u64 {
    if process_max > 0 {
        return process_max;
    }
    let Ok(mut system) = System::new() else { return 0 };
    system.refresh_memory();
    let machine = system.total_memory();
    let own = sysinfo::get_current_pid().ok();
    let container = own.and_then(|pid| {
        let own = [pid];
        let (only, nothing) = (ProcessesToUpdate::Some(&own), ProcessRefreshKind::nothing());
        system.refresh_processes_specifics(only, false, nothing);
        system.process(pid)?.cgroup_limits()
    });
    // Inside a container that sees no other cgroup, the root cgroup's limit applies.
    let limits = [container, system.cgroup_limits()];
    let least = limits.into_iter().flatten().map(|limits| limits.total_memory).min();
    share(machine, least)
}

pub(crate) fn share(machine: u64, container: Option<u64>) -> u64 {
    match container.filter(|bytes| *bytes < machine) {
        Some(bytes) => bytes / 100 * CONTAINER_PERCENT,
        None => machine / 100 * MACHINE_PERCENT,
    }
}

/// Lowers the limit of each buffer to a share of the process's memory. `MemoryShares::buffers` bounds their sum.
pub(crate) fn fitted(config: &Config) -> Config {
    let mut config = config.clone();
    let limit = limit(config.memory.process_max);
    if limit == 0 {
        return config;
    }
    let fit = |key: &str, bytes: &mut usize, share: u64| {
        let most = usize::try_from(limit / share).unwrap_or(usize::MAX);
        if *bytes > most {
            let unit_bits = if most < 1 << 20 { 10 } else { 20 };
            let to = size::print(most as u64 >> unit_bits << unit_bits);
            tracing::info!(key, to, "setting lowered to fit the memory limit");
            *bytes = most;
        }
    };
    // Equal replies are held once, so half has room for a copy of most data. The pool lends that much only while it is
    // free. With a tier, the values always fill their share.
    let replies_share = if config.tier.is_on() { 8 } else { 2 };
    fit("clients.replies_size_max", &mut config.clients.replies_size_max, replies_share);
    fit("clients.http_bodies_size_max", &mut config.clients.http_bodies_size_max, 16);
    fit("resp.buffers_size_max", &mut config.resp.buffers_size_max, 16);
    fit("resp.pubsub_size_max", &mut config.resp.pubsub_size_max, 16);
    fit("feed.buffers_size_max", &mut config.feed.buffers_size_max, 16);
    let ring_share = feed_rings::share(&config) * u64::from(config.cluster.first_shards());
    fit("raft.feed_ring_size", &mut config.raft.feed_ring_size, ring_share);
    fit("admission.requests_size_max", &mut config.admission.requests_size_max, 8);
    config
}

pub(crate) struct MemoryGuard {
    host: Arc<Host>,
    service: SharedService,
    controller: Controller,
    limit: u64,
    shares: MemoryShares,
}

impl MemoryGuard {
    /// Also limits the node's memory for large requests and for scripts.
    pub(crate) fn new(
        config: &Config,
        host: &Arc<Host>,
        service: &SharedService,
        controller: &Controller,
    ) -> Self {
        let shares = MemoryShares::of(config);
        host.metrics.budgets.limit_spare(saturated(shares.spare));
        host.metrics.budgets.limit_scripts(saturated(shares.scripts), saturated(shares.spare));
        let (host, service, controller) = (Arc::clone(host), service.clone(), controller.clone());
        MemoryGuard { host, service, controller, limit: limit(config.memory.process_max), shares }
    }

    /// Compares the memory use with the limit until cancelled.
    pub(crate) async fn run(self, taken: fn() -> Option<u64>, cancel: CancellationToken) {
        let budgets = &self.host.metrics.budgets;
        let mut used = budgets.process(saturated(self.limit)).reservation();
        if self.limit == 0 || taken().is_none() {
            return cancel.cancelled().await;
        }
        let mut pressure = MemoryPressure::new(self.limit, now());
        budgets.pool.keep_free(saturated(pressure.margin_bytes()));
        let mut defragmenter = Defragmenter::new(&self.host, self.limit, &cancel);
        loop {
            // Before the measurement, which must show what the pass has freed.
            defragmenter.join_if_ended().await;
            // It fails while the process is out of file descriptors.
            if let Some(bytes) = taken() {
                used.resize(saturated(bytes));
                let free_bytes = self.limit.saturating_sub(bytes);
                budgets.set_memory(saturated(self.shares.buffers), saturated(free_bytes));
                let transient_bytes =
                    if bytes > self.limit / 2 { self.transient_bytes(free_bytes) } else { 0 };
                let before = pressure;
                let movable_bytes = defragmenter.observe(bytes, pressure.shrinks_logs);
                pressure.observe(bytes, transient_bytes + movable_bytes, now());
                self.act(&before, &pressure, bytes);
            }
            if cancel.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_none() {
                break;
            }
        }
        defragmenter.join().await;
    }

    /// The memory of large requests and scripts. Followers hold requests without a reservation, and a long entry may use
    /// all of the spare memory.
    fn transient_bytes(&self, free_bytes: u64) -> u64 {
        let assembled = self.host.registry.all().into_iter().map(|(_, group)| {
            let bytes = group.replica().try_with_machine(|machine| machine.assembled_bytes());
            bytes.map_or(self.shares.spare, |bytes| bytes as u64)
        });
        let reserved = self.host.metrics.budgets.spare.used_bytes() as u64;
        let scripts = self.host.metrics.budgets.scripts.running_bytes(saturated(free_bytes));
        (reserved + assembled.sum::<u64>()).min(self.shares.spare) + scripts as u64
    }

    fn act(&self, before: &MemoryPressure, pressure: &MemoryPressure, bytes: u64) {
        let sizes = || [bytes, self.limit].map(|bytes| size::print(bytes >> 20 << 20));
        self.host.log_tier.set_under_pressure(pressure.shrinks_logs);
        // With a tier, a quota stands for disk space.
        if pressure.cut_sixteenths != before.cut_sixteenths && self.host.tier.is_none() {
            self.controller.set_memory_pressure(pressure.cut_sixteenths);
            if before.cut_sixteenths == 0 {
                let [taken, limit] = sizes();
                tracing::warn!(taken, limit, "memory is short: shards that may evict will shrink");
            }
        }
        if pressure.refuses != before.refuses {
            self.service.admission().set_memory_exceeded(pressure.refuses.then_some(self.limit));
            let [taken, limit] = sizes();
            match pressure.refuses {
                true => tracing::warn!(
                    taken,
                    limit,
                    "writes are refused: the process takes more than memory.process_max"
                ),
                false => tracing::info!(taken, limit, "writes are accepted again"),
            }
        }
    }
}

fn saturated(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_a_share_of_the_container_or_else_of_the_machine() {
        const GIB: u64 = 1 << 30;
        assert_eq!(limit(5), 5);
        assert!(limit(0) > 0, "this machine says how much it has");
        assert_eq!(share(100 * GIB, Some(GIB)), GIB / 100 * CONTAINER_PERCENT);
        // No limit reads as all that the machine has.
        assert_eq!(share(100 * GIB, Some(100 * GIB)), GIB * MACHINE_PERCENT);
        assert_eq!(share(100 * GIB, None), GIB * MACHINE_PERCENT);
    }

    #[test]
    fn budgets_are_shares_of_what_the_process_may_take() {
        let mut config = Config::default();
        config.memory.process_max = 64 << 30;
        assert_eq!(fitted(&config), config, "there is enough");
        config.memory.process_max = 400 << 20;
        let fitted = fitted(&config);
        assert_eq!(fitted.clients.replies_size_max, 200 << 20);
        assert_eq!(fitted.resp.buffers_size_max, 25 << 20);
        assert_eq!(fitted.raft.feed_ring_size, (50 << 20) / 6);
        (config.tier.dir, config.cluster.shards) = ("/tier".into(), 5);
        let tiered = super::fitted(&config);
        assert_eq!(tiered.clients.replies_size_max, 50 << 20);
        assert_eq!(tiered.raft.feed_ring_size, 2560 << 10);
    }
}
