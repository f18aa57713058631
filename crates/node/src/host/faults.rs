//! The faults that a node finds by itself. `ClusterStatus::causes` turns those of all nodes into advice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use raftcache_admin_model::{Fault, FaultKind};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::ids::names;
use raftcache_core::types::{GroupId, Resource};
use raftcache_raft::shard_group::WriteLimit;
use raftcache_storage::health::TIER_STALL;

use crate::guards::clock_guard::describe;
use crate::host::Host;
use crate::metrics::NodeMetrics;

impl Host {
    /// All faults but `refusals`.
    pub(crate) fn own_faults(&self, table: &RoutingTable) -> Vec<Fault> {
        let low = self.storage.health.watch().borrow().low;
        let deviation = self.cluster_clock.deviation();
        let lacks_wall_time = self.metrics.of::<NodeMetrics>().wall_time_unknown.get() > 0;
        let lacks_memory = table.memory.nodes.get(&self.node).is_some_and(|it| it.pressure > 0);
        let is_busy = self.is_cpu_busy.load(Ordering::Relaxed);
        let when = |applies: bool, text: &str| applies.then(|| text.to_owned());
        let texts = [
            (FaultKind::DiskFull, low.map(|low| format!("disk: {low}"))),
            (
                FaultKind::ClockWrong,
                deviation.map(|it| format!("clock of {}: {}", self.node, describe(it))),
            ),
            (
                FaultKind::ClocksDisagree,
                when(
                    lacks_wall_time,
                    "no majority of the clocks agrees: expiries at a time of day are refused",
                ),
            ),
            (FaultKind::TierFull, self.tier.as_ref().and_then(|tier| tier.write_problem())),
            (FaultKind::NoControllerQuorum, self.controller_warning()),
            (
                FaultKind::MemoryLow,
                when(
                    lacks_memory,
                    "the process came near memory.process_max: shards that may evict hold less",
                ),
            ),
            (FaultKind::BackupLags, self.metrics.backup_readers.lag_warning()),
            (
                FaultKind::CpuBusy,
                when(
                    is_busy,
                    "the workers have used nearly all of their CPU time for 10 s or more",
                ),
            ),
        ];
        let found = texts.into_iter().filter_map(|(kind, text)| Some(Fault::new(kind, text?)));
        let relayed = self.relay.warnings().into_iter();
        let waiting = table.active_shards().filter(|shard| table.awaits_recovery(*shard));
        found
            .chain(self.stall_fault())
            .chain(self.slow_alarm())
            .chain(relayed.map(|text| Fault::new(FaultKind::LinkBroken, text)))
            .chain(waiting.map(Fault::majority_lost))
            .collect()
    }

    /// Why the durable replicas are stopped, if they are.
    pub(super) fn stall_fault(&self) -> Option<Fault> {
        let stall = self.storage.health.stall()?;
        let kind = if stall.what == TIER_STALL { FaultKind::TierFull } else { self.disk_fault() };
        let stopped = self.stalled.load(Ordering::Relaxed);
        Some(Fault::new(kind, format!("disk: {}, {stopped} replicas stopped", stall.why)))
    }

    /// Why the shards that this node leads refuse writes that add data.
    pub(crate) fn refusals(&self) -> Vec<Fault> {
        let mut by_limit: BTreeMap<(&str, FaultKind), BTreeSet<GroupId>> = BTreeMap::new();
        for (id, group) in self.registry.all() {
            let limit = match group.exhausted_limit() {
                None => continue,
                Some(WriteLimit::Cache(text)) => (text, FaultKind::CacheFull),
                Some(WriteLimit::Tier) => (Resource::Tier.text(), FaultKind::TierFull),
                Some(WriteLimit::Disk(what @ Resource::DiskSpace)) => {
                    (what.text(), FaultKind::RefusesForSpace)
                }
                Some(WriteLimit::Disk(what)) => (what.text(), self.disk_fault()),
            };
            by_limit.entry(limit).or_default().insert(id);
        }
        let fault = |((limit, kind), groups)| {
            let shards = names(&groups);
            Fault::new(kind, format!("writes to {shards} are refused, at the limit of {limit}"))
        };
        by_limit.into_iter().map(fault).collect()
    }

    /// The reason for a write to the data directory that has failed.
    fn disk_fault(&self) -> FaultKind {
        let is_low = self.storage.health.watch().borrow().low.is_some();
        // Without `wal.reserve`, space never counts as low.
        let is_full = is_low || self.metrics.resources.lock().disk_free_bytes == Some(0);
        if is_full { FaultKind::DiskFull } else { FaultKind::DiskFailed }
    }
}
