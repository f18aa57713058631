//! Quotas: how a node's memory moves between its shards (docs/adr/0020-quotas.md).
//!
//! A shard's *quota* is the size that the controller gives it in the routing table. Its *limit* is the size in its own
//! log. Apply evicts by the limit and never by the quota, so all replicas evict the same keys (INV-3). Quota moves in
//! *steps* of 1/16 of the average quota. [`Quotas`] gives each group on this node its quota, and reports the demand of
//! the groups that this node leads.
//!
//! # From a full shard to a higher limit
//!
//! A path starts with its crate and leaves out `src/`. A bare file name is in this folder.
//!
//! 1. **Size.** All shards start with the same quota. The nodes report their memory
//!    (`memory_reports.rs`), and the controller derives that quota from `maxmemory`
//!    (`core/cluster/machine/node_sizes.rs`). An operator can change the size later (`eviction_changes.rs`).
//! 2. **Plan.** For each new table, [`Quotas`] tells a shard's batcher its quota, and whether that quota can grow.
//! 3. **Gate.** The batcher holds back a write that would evict, while more quota is expected
//!    (`raft/batcher/limit.rs`). It also expects quota from a shard on its node whose keys have just expired
//!    (`raft/batcher/donors.rs`).
//! 4. **Report.** The leader of a nearly full shard asks for a step with `ReportQuota`. The leaders of the other shards
//!    then report how much they can spare (`core/cluster/quota_policy.rs`).
//! 5. **Grant.** The controller serves the smallest quota first, and needs a free step on each of that shard's nodes.
//!    Where there is none, it lowers the quota of a donor. The step is free once the donor's leader has confirmed that
//!    in a report (`core/cluster/machine/quotas.rs`).
//! 6. **Log.** Both batchers get their new plans and propose `SetLimit`, because only they know the writes in flight. A
//!    donor's limit falls only to its shard's size (`raft/batcher/limit.rs`). Every replica applies the limit
//!    (`core/shard/machine/commands/group.rs`), and the held write follows.
//!
//! # When a step is not enough
//!
//! - **No quota is expected, or none arrives for 3 s.** The write proceeds. The shard evicts or refuses it, as the
//!   policy says (`core/shard/machine/capacity/mod.rs`). A shard that evicts can take even a used step from a much
//!   larger quota.
//! - **One key or write needs several steps.** The leader claims them at once
//!   (`core/cluster/machine/claims.rs`). A shard that evicts raises its own limit for a large key before that
//!   (`core/shard/machine/capacity/key_limits.rs`).
//! - **Kept keys grow.** Under `volatile-cache-lru` the claim covers them too, a step ahead, and other shards evict their
//!   cache entries for it. A write that does not fit beside them waits for that claim.
//! - **A shard holds more than its quota,** as a donor or after a migration. It keeps the excess until the cluster is
//!   over its capacity, or another shard needs the memory. [`Quotas`] then lowers the limit by at most 1 MiB a log
//!   entry. Kept keys never replace the excess: the batcher lowers the limit first.
//! - **Slots gather in one shard, or spread from it.** Each migration takes its quota along
//!   (`core/cluster/slot_quotas.rs`), and apply moves the limits (`core/shard/machine/commands/migration.rs`).
//! - **The process nears its memory limit.** The node reports that (`node/guards/memory_pressure.rs`,
//!   `memory_reports.rs`). Its shards that evict may then use only a part of their quotas, and their leaders lower the
//!   limits in the same way.

mod eviction_changes;
mod memory_reports;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::machine::ClusterCommand;
use raftcache_core::cluster::quota_policy::{
    CacheLimit, Demand, QuotaPool, Supply, claim_due, excess, may_grow, next_offer_at, report_due,
};
use raftcache_core::cluster::table::{Phase, RoutingTable};
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::limits::TRIM_BYTES_MAX;
use raftcache_core::types::{
    Command, Error, GroupId, Overdraft, RoutingEpoch, SetEviction, SetLimit, ShardId,
};
use raftcache_raft::shard_group::{Donor, LimitPlan, ShardGroup};
use raftcache_service::{ShardUsage, SharedService};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::handle::Controller;
use crate::shard_reconciler::log_command;
use crate::splits::overflow::SplitOverflow;
use crate::timing::REPORT_TIMEOUT;

/// How often a leader checks its group when nothing wakes it.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// How often a shard above its quota polls the usage of the other shards.
const TRIM_EVERY: Duration = Duration::from_millis(500);
/// For this long after a migration its keys may be counted twice, and the source's quota is on its way to the target.
const SETTLE: Duration = Duration::from_secs(2);
/// A shard whose bytes have not changed for this long is idle.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// For this long after an eviction, a shard with large keys counts as full.
const FULL_FOR: Duration = Duration::from_secs(10);

/// Keeps the quotas of the groups of a node.
pub struct Quotas {
    controller: Controller,
    service: SharedService,
    /// The pool of the newest table, computed once for all groups. Held briefly, never across an await.
    pool: Mutex<(Arc<RoutingTable>, QuotaPool)>,
    overflow: SplitOverflow,
}

/// The state that a shard's leader keeps between two checks.
struct LeaderState {
    /// The group's eviction counter at the last check.
    evictions: u64,
    /// See `Demand::evicts`.
    evicts: bool,
    /// The quota at the last eviction, and its time.
    filled: (u64, Instant),
    /// The quota that the last report was about.
    reported_quota: u64,
    /// The shard's logical bytes, and when they last changed.
    held: (u64, Instant),
    /// Until this time the source of incoming slots may still offer their quota.
    source_until: Instant,
    /// Slots of the cluster that were left to move at the last check.
    slots_to_move: usize,
    /// The earliest time to evict down to the quota.
    trim_at: Instant,
    /// Until this time the quota for a key that has grown may still be on its way.
    claimed_until: Instant,
    /// The usage of all shards at the last poll.
    usage: ShardUsage,
    /// The settings that the shard shall have, computed once for each table.
    eviction: SetEviction,
}

impl LeaderState {
    fn new(group: &ShardGroup) -> Self {
        LeaderState {
            evictions: group.replica().with_machine(Machine::removed).0,
            evicts: false,
            filled: (0, now()),
            reported_quota: 0,
            held: (0, now()),
            source_until: now(),
            slots_to_move: 0,
            trim_at: now() + SETTLE,
            claimed_until: now() + SETTLE,
            usage: ShardUsage::default(),
            eviction: SetEviction::default(),
        }
    }

    /// The quota that counts as used if the keys take `used`. Evicting a large key leaves a gap of several steps, which
    /// the next writes fill. If full shards offered their gaps, each write would move quota among all of them.
    fn with_gap(&self, table: &RoutingTable, quota: u64, used: u64, group: &ShardGroup) -> u64 {
        let (filled, at) = self.filled;
        if !table.evicts_any_key() || at.elapsed() >= FULL_FOR {
            return used;
        }
        let gap_max = group.replica().with_machine(Machine::largest_key_quota);
        filled.min(quota).clamp(used, used + gap_max)
    }

    /// Whether a limit of `bytes_max` would evict a key whose claim the controller has not decided yet.
    fn awaits_claim(
        &self,
        table: &RoutingTable,
        shard: ShardId,
        group: &ShardGroup,
        bytes_max: u64,
    ) -> bool {
        let needed = group.replica().with_machine(|machine| machine.claimed_quota(0));
        let is_open = needed > table.quota_floor(shard) || now() < self.claimed_until;
        // Quotas also run below the floor, where a level may have no claims.
        table.level.has_large_keys() && bytes_max < needed && is_open
    }

    /// Whether slots are arriving whose source will offer their quota once it has dropped them. False if this shard
    /// evicts: in a full cache the source's own writes take that memory.
    fn awaits_source(&mut self, table: &RoutingTable, shard: ShardId) -> bool {
        if table.quotas_follow_slots() {
            return false;
        }
        let mut all = table.migrations.values();
        if all
            .any(|entry| entry.to == shard && entry.phase != Phase::Aborted && !entry.source_ended)
        {
            self.source_until = now() + CHECK_EVERY;
        }
        now() < self.source_until && !self.evicts && may_grow(table, &table.shards[&shard])
    }
}

impl Quotas {
    pub fn new(controller: Controller, service: SharedService) -> Self {
        Quotas { controller, service, pool: Mutex::default(), overflow: SplitOverflow::default() }
    }

    /// Runs until cancelled.
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let registry = self.service.registry();
            let mut overflow = Box::pin(self.overflow.watch(&self.controller, &self.service));
            loop {
                let seen = registry.change();
                let groups = registry.all().into_iter();
                let groups = groups.filter_map(|(id, group)| Some(self.keep(id.shard()?, group)));
                let mut all: FuturesUnordered<_> = groups.collect();
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    () = registry.changed(seen) => {}
                    () = &mut overflow => return,
                    Some(()) = all.next() => return,
                }
            }
        })
    }

    /// Keeps the quota of one group until the node stops.
    async fn keep(&self, shard: ShardId, group: ShardGroup) {
        let replica = group.replica().clone();
        replica.between_long_entries(self.follow_tables(shard, group)).await;
    }

    async fn follow_tables(&self, shard: ShardId, group: ShardGroup) {
        let (mut tables, mut leading) = (self.controller.table(), None);
        loop {
            let table = Arc::clone(&tables.borrow_and_update());
            let (leader, key) = (group.replica().leader(), group.replica().key());
            let leads = group.replica().is_leader();
            leading.take_if(|_| !leads);
            if table.placement_with(shard, key.replica).is_some() {
                let (supply, may_claim) = self.supply(&table, shard);
                let mut state =
                    leads.then(|| leading.get_or_insert_with(|| LeaderState::new(&group)));
                let awaits = state.as_mut().is_some_and(|state| state.awaits_source(&table, shard));
                let may_grow = supply != Supply::None || awaits;
                let donors =
                    if leads && !may_grow { self.donors(&table, shard) } else { Vec::new() };
                // Also on a follower, so that it has the plan before its first write as leader.
                group
                    .quota()
                    .follow(self.plan(&table, shard, (may_grow, may_claim), &group), donors);
                if let Some(state) = state
                    && let Err(error) = self.lead(&table, shard, supply, &group, state).await
                {
                    tracing::debug!(shard = shard.0, %error, "quota check failed; will retry");
                    sleep(CHECK_EVERY).await;
                }
            }
            tokio::select! {
                biased;
                changed = tables.changed() => if changed.is_err() { return },
                _ = group.replica().leader_changed(leader) => {}
                () = group.quota().demand_changed(), if leads => {}
                () = sleep(CHECK_EVERY), if leads => {}
            }
        }
    }

    fn plan(
        &self,
        table: &RoutingTable,
        shard: ShardId,
        (may_grow, may_claim): (bool, bool),
        group: &ShardGroup,
    ) -> LimitPlan {
        let step = table.quota_step();
        // Rounded to whole steps, or the limit would change with every lock.
        let least = group.replica().with_machine(Machine::bytes_max_least).next_multiple_of(step);
        let usable = table.usable_quota(shard);
        let (least, epoch) = match table.quotas_follow_slots() {
            // A few slots may have come with hardly any quota.
            true => (least.max(step), table.epoch),
            false => (least, RoutingEpoch(0)),
        };
        if self.overflow.affects(table, shard) {
            // The batcher lowers the limit only as far as the shard's size, so this evicts nothing by itself.
            let bytes_max = table.quota_floor(shard).min(usable).max(least);
            return LimitPlan {
                bytes_max,
                step,
                may_grow: false,
                may_claim,
                keeps_limit: false,
                is_floor: true,
                epoch,
            };
        }
        let is_pressed = usable < table.shards[&shard].quota.bytes_max;
        let keeps_limit = table.splits_with_early_quotas() && !is_pressed;
        let reservation = table.backups.reservation(self.controller.inner.settings.clock.wall_ms());
        let reserved = reservation.filter(|_| !is_pressed).and_then(|limits| limits.get(&shard));
        let least = least.max(reserved.copied().unwrap_or(0));
        let bytes_max = usable.max(least);
        LimitPlan { bytes_max, step, may_grow, may_claim, keeps_limit, is_floor: false, epoch }
    }

    /// The other shards on this node whose next offer `shard` could take.
    fn donors(&self, table: &RoutingTable, shard: ShardId) -> Vec<Donor> {
        if !may_grow(table, &table.shards[&shard]) || !table.target.is_empty() {
            return Vec::new();
        }
        let donor = |(id, group): (GroupId, ShardGroup)| {
            let offers_at = next_offer_at(table, id.shard().filter(|other| *other != shard)?)?;
            Some(Donor { replica: group.replica().clone(), offers_at })
        };
        self.service.registry().all().into_iter().filter_map(donor).collect()
    }

    /// The shard's supply, and `QuotaPool::may_claim`.
    fn supply(&self, table: &Arc<RoutingTable>, shard: ShardId) -> (Supply, bool) {
        let mut pool = self.pool.lock();
        if !Arc::ptr_eq(&pool.0, table) {
            *pool = (Arc::clone(table), QuotaPool::of(table));
        }
        (pool.1.supply(table, shard), pool.1.may_claim(table, shard))
    }

    async fn lead(
        &self,
        table: &RoutingTable,
        shard: ShardId,
        supply: Supply,
        group: &ShardGroup,
        state: &mut LeaderState,
    ) -> Result<(), Error> {
        if state.eviction.epoch != table.epoch {
            state.eviction = table.eviction_of(shard);
        }
        // First, so that nothing is evicted by an outdated policy or size.
        let overdraft = self.overdraft_at_change(table, shard, state.eviction, group).await;
        let wanted = SetEviction { overdraft, ..state.eviction };
        if !self.controller.apply_eviction(table, shard, wanted, group).await? {
            return Ok(());
        }
        let quota = table.shards[&shard].quota.bytes_max;
        // Before the machine is read, so that an entry that is applied meanwhile counts at least once.
        let arriving = group.quota().arriving();
        let read = |machine: &Machine| (machine.stats(), machine.staged_bytes());
        let (stats, staged_bytes) = group.replica().with_machine(read);
        let evicted = std::mem::replace(&mut state.evictions, stats.evictions) != stats.evictions;
        if evicted {
            state.filled = (quota, now());
        }
        let used = state.with_gap(table, quota, table.quota_to_hold(shard, stats.bytes), group);
        state.evicts = (state.evicts || evicted) && used + table.quota_step() > quota;
        let left = table.slots_to_move();
        if std::mem::replace(&mut state.slots_to_move, left) != left || holds_keys_twice(table) {
            state.trim_at = now() + SETTLE;
        }
        if state.held.0 != stats.bytes {
            state.held = (stats.bytes, now());
        }
        let is_shedding = is_shedding(table, shard, group);
        let supply = if is_shedding { Supply::None } else { supply };
        let demand = Demand {
            bytes: used.max(table.quota_to_hold(shard, group.quota().demand())),
            staged_bytes: staged_bytes + arriving,
            evicts: state.evicts && !is_shedding,
            is_steady: quota != state.reported_quota || state.held.1.elapsed() >= IDLE_AFTER,
        };
        self.claim(table, shard, group, state).await?;
        let report = report_due(table, shard, supply, demand);
        if let Some(report) = report {
            self.controller
                .propose_for_table(ClusterCommand::ReportQuota(report), now() + REPORT_TIMEOUT)
                .await?;
        }
        state.reported_quota = quota;
        if stats.bytes <= table.usable_quota(shard) && !is_overdrawn(group) {
            state.usage = ShardUsage::default();
        } else if now() >= state.trim_at && staged_bytes == 0 {
            self.trim(shard, group, state).await?;
        }
        Ok(())
    }

    /// Claims the quota for the shard's largest key and its kept keys, and for a large write that waits.
    async fn claim(
        &self,
        table: &RoutingTable,
        shard: ShardId,
        group: &ShardGroup,
        state: &mut LeaderState,
    ) -> Result<(), Error> {
        let is_handing_over = |machine: &Machine| machine.ownership().is_handing_over();
        if table.quotas_follow_slots() && group.replica().with_machine(is_handing_over) {
            // The largest key may have left with its quota.
            return Ok(());
        }
        let room = group.quota().room();
        let read = |machine: &Machine| (machine.claimed_quota(room), machine.kept_bytes());
        let (key_bytes, kept_bytes) = group.replica().with_machine(read);
        // Only more than the smallest quota can be claimed, but a quota that follows slots can be less.
        let is_below_min = (1..table.quota_min()).contains(&table.shards[&shard].quota.bytes_max);
        let least = if room > 0 && is_below_min { table.quota_min() + 1 } else { 0 };
        let key_bytes = key_bytes.max(least);
        let write_bytes = table.quota_to_hold(shard, group.quota().demand());
        let Some(claim) = claim_due(table, shard, key_bytes, write_bytes, kept_bytes) else {
            return Ok(());
        };
        let command = ClusterCommand::Reconfigure(claim);
        if key_bytes > table.quota_floor(shard) {
            state.claimed_until = now() + SETTLE;
        }
        self.controller.propose_for_table(command, now() + REPORT_TIMEOUT).await.map(drop)
    }

    /// The overdraft that a change of the shard's settings leaves. Only an operator's change evicts at once.
    async fn overdraft_at_change(
        &self,
        table: &RoutingTable,
        shard: ShardId,
        wanted: SetEviction,
        group: &ShardGroup,
    ) -> Overdraft {
        let (level, applied) =
            group.replica().with_machine(|machine| (machine.level(), machine.eviction()));
        if !level.has_overdrafts() || (wanted.entries_max == 0 && wanted.shard_memory == 0) {
            return Overdraft::NONE;
        }
        if applied.epoch >= table.eviction.epoch || !table.target.is_empty() {
            return Overdraft::ANY;
        }
        match self.usage_at_rest().await {
            Some((_, usage)) => overdraft_allowed(table, (shard, wanted), &usage, &BTreeSet::new()),
            None => Overdraft::ANY,
        }
    }

    /// The newest table and the usage of all shards; `None` if migrated keys may be counted twice.
    async fn usage_at_rest(&self) -> Option<(Arc<RoutingTable>, ShardUsage)> {
        let before = Arc::clone(&self.controller.table().borrow());
        let usage = self.service.usage().await;
        let table = Arc::clone(&self.controller.table().borrow());
        (!holds_keys_twice(&before) && table.slots == before.slots).then_some((table, usage))
    }

    /// Evicts what the shard holds above its part of each limit, if the room is needed.
    async fn trim(
        &self,
        shard: ShardId,
        group: &ShardGroup,
        state: &mut LeaderState,
    ) -> Result<(), Error> {
        let polled = self.usage_at_rest().await;
        state.trim_at = now() + TRIM_EVERY;
        let polled = polled.filter(|(table, _)| table.eviction.epoch <= state.eviction.epoch);
        let Some((table, usage)) = polled else { return Ok(()) };
        let evicting = usage.evicted_since(&state.usage).into_keys().collect();
        let confirmed = usage.confirmed_by(&state.usage);
        if confirmed.bytes().is_empty() {
            state.trim_at = now() + CHECK_EVERY;
        }
        state.usage = usage;
        if is_overdrawn(group) && table.shards.contains_key(&shard) {
            let overdraft =
                overdraft_allowed(&table, (shard, state.eviction), &confirmed, &evicting);
            let wanted = SetEviction { overdraft, ..state.eviction };
            self.controller.apply_eviction(&table, shard, wanted, group).await?;
            if group.replica().with_machine(Machine::has_unused_overdraft) {
                log_command(group, Command::SetEviction(wanted)).await?;
            }
        }
        let excess = excess(&table, CacheLimit::Size, shard, &confirmed.bytes(), &evicting);
        let held = state.usage.bytes();
        let Some((bytes, placement)) = held.get(&shard).copied().zip(table.shards.get(&shard))
        else {
            return Ok(());
        };
        let usable = table.usable_quota(shard);
        let is_pressed = usable < placement.quota.bytes_max;
        let excess = if is_pressed { bytes.saturating_sub(usable) } else { excess };
        if excess == 0 {
            return Ok(());
        }
        let least = group.replica().with_machine(Machine::bytes_max_least);
        let wanted = (bytes - excess).max(least.next_multiple_of(table.quota_step()));
        let mut bytes_max = group.replica().with_machine(Machine::bytes_max).min(bytes);
        while bytes_max > wanted && !self.controller.has_newer_eviction(&table) {
            bytes_max = bytes_max.saturating_sub(TRIM_BYTES_MAX).max(wanted);
            if state.awaits_claim(&table, shard, group, bytes_max) {
                break;
            }
            log_command(group, Command::SetLimit(SetLimit { bytes_max })).await?;
        }
        // No write asked for these evictions.
        state.evictions = group.replica().with_machine(Machine::removed).0;
        Ok(())
    }
}

/// Whether a source of an automatic split still has more than its new quota, and room for its writes. It must not ask for
/// the quota that its slots need in the target.
fn is_shedding(table: &RoutingTable, shard: ShardId, group: &ShardGroup) -> bool {
    table.splits_with_early_quotas()
        && group.quota().demand() == 0
        && group.replica().with_machine(Machine::bytes_max) > table.shards[&shard].quota.bytes_max
        && table.turns_before(shard).is_some()
}

fn is_overdrawn(group: &ShardGroup) -> bool {
    group.replica().with_machine(Machine::eviction).overdraft != Overdraft::NONE
}

/// The most that a shard may keep above the limits of `wanted`.
fn overdraft_allowed(
    table: &RoutingTable,
    (shard, wanted): (ShardId, SetEviction),
    usage: &ShardUsage,
    evicting: &BTreeSet<ShardId>,
) -> Overdraft {
    let allowed = |limit, part: u64| {
        let held = usage.held(limit);
        match excess(table, limit, shard, &held, evicting) {
            0 => u64::MAX,
            excess => held[&shard].saturating_sub(excess + part),
        }
    };
    Overdraft {
        entries: allowed(CacheLimit::Entries, wanted.entries_max),
        memory: allowed(CacheLimit::ShardMemory, wanted.shard_memory),
    }
}

/// Whether a source still holds keys that another shard owns by now.
fn holds_keys_twice(table: &RoutingTable) -> bool {
    table.migrations.values().any(|entry| entry.phase == Phase::Committed && !entry.source_ended)
}
