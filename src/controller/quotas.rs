//! Gives each group of this node its quota, and tells the controller what the groups that are led here need
//! (docs/adr/0024-quotas.md).

mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::driver::REPORT;
use super::handle::Controller;
use crate::core::cluster::ClusterCommand;
use crate::core::machine::Machine;
use crate::core::quota_policy::{Demand, QuotaPool, Supply, excess_bytes, report_due};
use crate::core::table::{RoutingTable, ShardPlacement};
use crate::raft::shard_group::{LimitPlan, ShardGroup};
use crate::service::{Execute as _, Service};
use crate::types::clock::{Instant, now};
use crate::types::{Command, Error, ReplicaId, SetLimit, ShardId, Write};

/// How often a leader looks at its group when nothing wakes it.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How often a shard that is above its quota asks what the others hold.
const TRIM_EVERY: Duration = Duration::from_millis(500);
/// For so long after a migration its keys may be counted twice, and the source's quota is on its way to the target.
const SETTLE: Duration = Duration::from_secs(2);
/// Logical bytes that one log entry may evict: the group does nothing else meanwhile.
const EVICTED_MAX: u64 = 1024 * 1024;

/// Keeps the quotas of the groups of a node.
pub struct Quotas {
    controller: Controller,
    service: Service<ShardGroup>,
    /// The pool of the newest table, worked out once for all groups. Held for a look, never across an await.
    pool: Mutex<(Arc<RoutingTable>, QuotaPool)>,
}

/// What the leader of a shard remembers between two looks.
struct LeaderState {
    /// The group's counter of evictions at the last look.
    evictions: u64,
    /// See `Demand::evicts`.
    evicts: bool,
    /// The quota that the last report was about.
    reported_quota: u64,
    /// Not before then does it evict down to its quota.
    trim_at: Instant,
    /// Counters of evictions of the other shards, when they were last asked.
    evictions_seen: BTreeMap<ReplicaId, u64>,
}

impl LeaderState {
    fn new(group: &ShardGroup) -> Self {
        LeaderState {
            evictions: group.replica().with_machine(Machine::removed).0,
            evicts: false,
            reported_quota: 0,
            trim_at: now() + SETTLE,
            evictions_seen: BTreeMap::new(),
        }
    }
}

impl Quotas {
    /// Of the groups of a node.
    pub fn new(controller: Controller, service: Service<ShardGroup>) -> Self {
        Quotas { controller, service, pool: Mutex::default() }
    }

    /// Runs until cancelled.
    pub async fn run(self, cancel: CancellationToken) {
        let registry = self.service.registry();
        loop {
            let seen = registry.change();
            let groups = registry.all().into_iter();
            let groups = groups.filter_map(|(id, group)| Some(self.keep(id.shard()?, group)));
            let mut all: FuturesUnordered<_> = groups.collect();
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                () = registry.changed(seen) => {}
                Some(()) = all.next() => return,
            }
        }
    }

    /// Keeps the quota of one group until the node stops.
    async fn keep(&self, shard: ShardId, group: ShardGroup) {
        let (mut tables, mut leading) = (self.controller.table(), None);
        loop {
            let table = Arc::clone(&tables.borrow_and_update());
            let (leader, key) = (group.replica().leader(), group.replica().key());
            let leads = group.replica().is_leader();
            leading.take_if(|_| !leads);
            // The table may show another generation.
            let placement = table.shards.get(&shard);
            if let Some(placement) =
                placement.filter(|of| of.all().any(|r| r.replica == key.replica))
            {
                // A follower too: it has the plan before its first write as a leader.
                let supply = self.supply(&table, shard);
                group.quota().follow(plan(&table, shard, placement, supply, &group));
                if leads {
                    let state = leading.get_or_insert_with(|| LeaderState::new(&group));
                    if let Err(error) = self.lead(&table, shard, supply, &group, state).await {
                        tracing::debug!(shard = shard.0, %error, "quota: looked at again");
                        sleep(LOOK_EVERY).await;
                    }
                }
            }
            tokio::select! {
                biased;
                changed = tables.changed() => if changed.is_err() { return },
                _ = group.replica().leader_changed(leader) => {}
                () = group.quota().demand_changed(), if leads => {}
                () = sleep(LOOK_EVERY), if leads => {}
            }
        }
    }

    fn supply(&self, table: &Arc<RoutingTable>, shard: ShardId) -> Supply {
        let mut pool = self.pool.lock();
        if !Arc::ptr_eq(&pool.0, table) {
            *pool = (Arc::clone(table), QuotaPool::of(table));
        }
        pool.1.supply(table, shard)
    }

    async fn lead(
        &self,
        table: &RoutingTable,
        shard: ShardId,
        supply: Supply,
        group: &ShardGroup,
        state: &mut LeaderState,
    ) -> Result<(), Error> {
        let quota = table.shards[&shard].quota.bytes_max;
        let look = |machine: &Machine| (machine.stats(), machine.staged_bytes());
        let (stats, staged_bytes) = group.replica().with_machine(look);
        let evicted = std::mem::replace(&mut state.evictions, stats.evictions) != stats.evictions;
        state.evicts = (state.evicts || evicted) && stats.bytes + table.quota_step() > quota;
        if !table.migrations.is_empty() {
            state.trim_at = now() + SETTLE;
        }
        let demand = Demand {
            bytes: stats.bytes.max(group.quota().demand()),
            staged_bytes,
            evicts: state.evicts,
            quota_changed: quota != state.reported_quota,
        };
        let report = report_due(table, shard, supply, demand);
        if let Some(report) = report {
            self.controller.shown(ClusterCommand::ReportQuota(report), now() + REPORT).await?;
        }
        state.reported_quota = quota;
        if stats.bytes <= quota {
            state.evictions_seen.clear();
        } else if now() >= state.trim_at {
            self.trim(shard, group, state).await?;
        }
        Ok(())
    }

    /// Evicts what the shard holds above its quota, if the memory is needed.
    async fn trim(
        &self,
        shard: ShardId,
        group: &ShardGroup,
        state: &mut LeaderState,
    ) -> Result<(), Error> {
        let before = Arc::clone(&self.controller.table().borrow());
        let usage = self.controller.shard_usage(&before, self.service.status().replicas).await;
        state.trim_at = now() + TRIM_EVERY;
        let table = Arc::clone(&self.controller.table().borrow());
        if !table.migrations.is_empty() || table.last_migration != before.last_migration {
            return Ok(());
        }
        let seen = usage.values().map(|of| (of.replica, of.evictions)).collect();
        let seen = std::mem::replace(&mut state.evictions_seen, seen);
        let evicting =
            usage.iter().filter(|(_, of)| seen.get(&of.replica).is_some_and(|n| *n < of.evictions));
        let evicting: BTreeSet<ShardId> = evicting.map(|(shard, _)| *shard).collect();
        let held = usage.iter().map(|(shard, of)| (*shard, of.bytes)).collect();
        let excess = excess_bytes(&table, shard, &held, &evicting);
        let Some(own) = usage.get(&shard).filter(|_| excess > 0) else { return Ok(()) };
        let least = group.replica().with_machine(Machine::bytes_max_least);
        let wanted = (own.bytes - excess).max(least.next_multiple_of(table.quota_step()));
        let mut bytes_max = group.replica().with_machine(Machine::bytes_max).min(own.bytes);
        while bytes_max > wanted {
            bytes_max = bytes_max.saturating_sub(EVICTED_MAX).max(wanted);
            let limit = Write::from(Command::SetLimit(SetLimit { bytes_max }));
            group.write(vec![limit], now() + REPORT).await?;
        }
        // No write asked for these evictions.
        state.evictions = group.replica().with_machine(Machine::removed).0;
        Ok(())
    }
}

fn plan(
    table: &RoutingTable,
    shard: ShardId,
    placement: &ShardPlacement,
    supply: Supply,
    group: &ShardGroup,
) -> LimitPlan {
    let step = table.quota_step();
    // By whole steps, or it would change with every lock.
    let least = group.replica().with_machine(Machine::bytes_max_least).next_multiple_of(step);
    // The source of slots that came offers their quota as soon as it has dropped them.
    let receives = table.migrations.values().any(|migration| migration.to == shard);
    let may_grow = supply != Supply::None || receives;
    LimitPlan { bytes_max: placement.quota.bytes_max.max(least), step, may_grow }
}
