//! Migrates slots between shards, towards the routing table's target (docs/adr/0017-slot-migration.md).
//!
//! The source's leader drives each migration. A new leader does not resume it: the migration is aborted and started
//! again. After the decision, the leaders of both groups finish it, each in its own log. So concurrent or stale drivers
//! do no harm.

mod decision;
mod finish;
mod progress;
mod settle;
mod split_limits;
mod stall;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task;
use raftcache_core::cluster::machine::{ClusterCommand, StartMigration};
use raftcache_core::cluster::table::{Migration, Phase, RoutingTable};
use raftcache_core::shard::machine::Machine;
use raftcache_core::shard::migration::catch_up::{CatchUp, CatchUpStep, FINAL_DELTA_BYTES_MAX};
use raftcache_core::text::units::time::millis;
use raftcache_core::types::{
    Command, Consistency, Error, Manifest, Migrate, MigrationId, MigrationStep, Query, Reason,
    Refusal, Reply, RoutingEpoch, ShardId, Size, SlotSet, Write,
};
use raftcache_raft::runtime::draw;
use raftcache_raft::shard_group::{Leaving, ShardGroup};
use raftcache_service::SharedService;
use tokio::time::{sleep, timeout_at};
use tokio_util::sync::CancellationToken;

pub use self::progress::MoveProgress;
pub use self::stall::MoveAlarm;
use self::stall::StallWatch;
use crate::handle::{Controller, internal};
use crate::shard_reconciler::led_shards;
use crate::timing::REPORT_TIMEOUT;

/// Limits of one migration, in cache entries and logical bytes, unless a single slot is larger. The target installs
/// them in one step and does nothing else meanwhile.
const KEYS_MAX: usize = 4 * 1024;
const BYTES_MAX: u64 = 8 * 1024 * 1024;
/// Replaces `KEYS_MAX` while slots gather: requests that span shards wait at every fence, and are slow until the last one.
/// The target still installs so many keys, and some new ones, without a long entry.
const GATHERED_KEYS_MAX: usize = 14 * 1024;
/// Timeout of the first step on the target: a new shard has to elect its leader first.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of one part.
const PART_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a step on the source that may queue behind long entries and scripts.
const LONG_ENTRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Migrations that fail in a row before writers are paused ahead of the fence; in very large slots, from the start.
const FAILED_BEFORE_PAUSE: u32 = 2;
/// Times that a migration finds too large patches or an unsent large reply before it keeps the slots' writers paused.
const SETTLE_ATTEMPTS: u32 = 3;
/// The fence may last `FENCE_ROUNDS` times as long as the slowest part, within these bounds. The lower bound doubles
/// with each failed migration.
const FENCE_ROUNDS: u32 = 16;
const FENCE_MIN: Duration = Duration::from_millis(100);
const FENCE_MAX: Duration = Duration::from_secs(2);
/// Pause before a step is retried, and pause after a failed migration.
const RETRY_PAUSE: Duration = Duration::from_millis(5);
const FAILURE_PAUSE: Duration = Duration::from_millis(250);
/// How often the node checks which groups it leads.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// The role of a shard in a migration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum MigrationRole {
    Source,
    Target,
}

/// Drives the migrations of the shards that this node leads.
pub struct Migrations {
    controller: Controller,
    service: SharedService,
    alarm: MoveAlarm,
    /// Consecutive failed migrations, by source shard.
    failed: Mutex<BTreeMap<ShardId, u32>>,
    /// Reduced migration size in logical bytes, for shards whose writers outran `BYTES_MAX`. Kept until all slots have
    /// moved.
    portion_bytes: Mutex<BTreeMap<ShardId, u64>>,
}

impl Migrations {
    pub fn new(controller: Controller, service: SharedService, alarm: MoveAlarm) -> Self {
        Migrations {
            controller,
            service,
            alarm,
            failed: Mutex::default(),
            portion_bytes: Mutex::default(),
        }
    }

    /// Moves slots until cancelled, and raises the alarm while they do not move.
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut peers = Box::pin(self.alarm.progress().follow_peers(&self.controller));
            let mut stalls = StallWatch::new(self.alarm.clone());
            let mut tables = self.controller.table();
            let (mut busy, mut work) = (BTreeSet::new(), FuturesUnordered::new());
            let (mut last, mut since) = (None, now());
            loop {
                let table = Arc::clone(&tables.borrow_and_update());
                let turn = (table.last_migration, table.may_migrate(), table.target.is_empty());
                if last != Some(turn) {
                    (last, since) = (Some(turn), now());
                }
                stalls.observe(&table);
                if table.target.is_empty() {
                    self.portion_bytes.lock().clear();
                }
                for (shard, role, group) in self.due(&table, since.elapsed()) {
                    if busy.insert((shard, role)) {
                        work.push(self.perform(Arc::clone(&table), shard, role, group));
                    }
                }
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    Some(done) = work.next(), if !work.is_empty() => drop(busy.remove(&done)),
                    changed = tables.changed() => if changed.is_err() { return },
                    () = &mut peers => {}
                    () = sleep(CHECK_EVERY) => {}
                }
            }
        })
    }

    /// The pending work of the groups that this node leads. `idle` is how long a migration could have started and none
    /// did: a shard starts out of turn if the shards before it do not.
    fn due(
        &self,
        table: &RoutingTable,
        idle: Duration,
    ) -> Vec<(ShardId, MigrationRole, ShardGroup)> {
        if table.migrations.is_empty() && table.target.is_empty() {
            return Vec::new();
        }
        let mut due = Vec::new();
        for (shard, group) in led_shards(&self.service) {
            let mut all = table.migrations.values();
            if all.any(|of| of.to == shard && of.phase != Phase::Running && !of.target_ended) {
                due.push((shard, MigrationRole::Target, group.clone()));
            }
            let mut all = table.migrations.values();
            let left = all.any(|of| of.from == shard && !of.source_ended);
            let is_next = || {
                let turns = table.turns_before(shard).and_then(|turns| u32::try_from(turns).ok());
                turns.is_some_and(|turns| idle >= CHECK_EVERY * turns)
            };
            let has_target = || {
                table
                    .next_slots(shard)
                    .is_some_and(|(to, _)| table.has_settings_to_migrate(shard, to))
            };
            if left || (table.may_migrate() && is_next() && has_target()) {
                due.push((shard, MigrationRole::Source, group));
            }
        }
        due
    }

    async fn perform(
        &self,
        table: Arc<RoutingTable>,
        shard: ShardId,
        role: MigrationRole,
        group: ShardGroup,
    ) -> (ShardId, MigrationRole) {
        let run = async {
            match role {
                MigrationRole::Source => self.run_source(&table, shard, &group).await,
                MigrationRole::Target => self.run_target(&table, shard, &group).await,
            }
        };
        let run = group.replica().between_long_entries(run);
        // A damaged entry of one shard must not end the migrations of the others.
        let panicked = || Err(internal("it panicked".to_owned()));
        let done = task::guarded("migration", run).await.unwrap_or_else(panicked);
        if let Err(error) = done {
            tracing::debug!(shard = shard.0, side = ?role, %error, "migration failed; will retry");
            sleep(FAILURE_PAUSE).await;
        }
        (shard, role)
    }

    /// Finishes the migrations of earlier leaders, or starts the next one.
    async fn run_source(
        &self,
        table: &RoutingTable,
        shard: ShardId,
        group: &ShardGroup,
    ) -> Result<(), Error> {
        let of =
            |(_, entry): &(&MigrationId, &Migration)| entry.from == shard && !entry.source_ended;
        let left: Vec<_> = table.migrations.iter().filter(of).collect();
        for (migration, entry) in &left {
            let decided = match entry.phase {
                Phase::Running => {
                    let commit = entry.doubtful && self.owns(entry).await?;
                    self.decide((**migration, entry), commit, group).await?
                }
                phase => (phase, table.epoch),
            };
            self.end_source(**migration, entry, decided, group).await?;
        }
        match table.next_slots(shard).filter(|_| table.may_migrate()) {
            Some(next) if left.is_empty() => self.migrate(shard, next, group).await,
            _ => Ok(()),
        }
    }

    /// Whether the target serves the slots, which proves that the migration was committed.
    async fn owns(&self, entry: &Migration) -> Result<bool, Error> {
        let query = Query::Size(Size::of(entry.slots.clone()));
        self.service
            .serves_slots(entry.to, query, Consistency::Linearizable, now() + REPORT_TIMEOUT)
            .await
    }

    async fn migrate(
        &self,
        from: ShardId,
        (to, among): (ShardId, SlotSet),
        group: &ShardGroup,
    ) -> Result<(), Error> {
        if group.replica().with_machine(Machine::level) > self.controller.table().borrow().level {
            return Err(internal(
                "the routing table does not show the shard's level yet".to_owned(),
            ));
        }
        let is_gathering = self.controller.table().borrow().layout.home == Some(to);
        let keys_max = if is_gathering { GATHERED_KEYS_MAX } else { KEYS_MAX };
        let slots = group.portion(&among, keys_max, self.portion_bytes(from));
        if self.keep_large_slot(&slots, group).await? {
            return Ok(());
        }
        let start = StartMigration { from, to, slots, driver: draw() };
        let command = ClusterCommand::StartMigration(start.clone());
        let began = now();
        let table = self.controller.propose_for_table(command, now() + REPORT_TIMEOUT).await?;
        let mut all = table.migrations.iter();
        let Some((id, entry)) = all.find(|(_, entry)| entry.driver == start.driver) else {
            return Err(internal("a migration was given up as soon as it began".to_owned()));
        };
        self.alarm.progress().on_attempt(from);
        let transferred = self.transfer(*id, &start, table.epoch, group).await;
        match &transferred {
            Ok(_) => drop(self.failed.lock().remove(&from)),
            Err(error) => {
                *self.failed.lock().entry(from).or_default() += 1;
                tracing::debug!(migration = id.0, %error, "transfer of slots failed; aborting");
            }
        }
        let decided = self.decide((*id, entry), transferred.is_ok(), group).await?;
        let fenced = transferred.map(|since| since.elapsed());
        self.end_source(*id, entry, decided, group).await?;
        let fenced = fenced?;
        if decided.0 != Phase::Committed {
            return Err(internal("a migration was given up meanwhile".to_owned()));
        }
        tracing::debug!(
            migration = id.0,
            from = from.0,
            to = to.0,
            slots = start.slots.len(),
            fenced_ms = millis(fenced),
            ms = millis(began.elapsed()),
            "slots have moved"
        );
        Ok(())
    }

    /// Copies the slots to the target and fences them on the source. Afterwards the migration may be committed. Returns
    /// when the fence began.
    async fn transfer(
        &self,
        migration: MigrationId,
        start: &StartMigration,
        epoch: RoutingEpoch,
        group: &ShardGroup,
    ) -> Result<Instant, Error> {
        // INV-1: until this migration started, no change of the settings or functions waited for an empty target.
        if !self.controller.table().borrow().has_settings_to_migrate(start.from, start.to) {
            return Err(internal("a shard has not logged the cluster's settings yet".to_owned()));
        }
        let step = |step| {
            let slots = start.slots.clone();
            Command::Migrate(Migrate { migration, slots, epoch, step })
        };
        self.propose_step(start.to, step(MigrationStep::Begin), now() + BEGIN_TIMEOUT).await?;
        let mut leaving = group.follow(migration, start.slots.clone());
        let failed = self.failed.lock().get(&start.from).copied().unwrap_or(0);
        if failed >= FAILED_BEFORE_PAUSE && self.nears_staging_limit(group) {
            leaving.pause_writes();
        }
        let (mut slowest, mut attempts) = (Duration::ZERO, 0);
        loop {
            slowest = slowest.max(self.catch_up(start, &mut leaving, step).await?);
            // Check that the target and the controller are available: nobody serves fenced slots until the decision.
            // After so much data the target may have to free space in its log first.
            self.propose_step(start.to, step(MigrationStep::Begin), now() + PART_TIMEOUT).await?;
            let repeated_start = ClusterCommand::StartMigration(start.clone());
            self.controller.propose_for_epoch(repeated_start, now() + REPORT_TIMEOUT).await?;
            if self.settle(group, &leaving, failed).await? {
                break;
            }
            attempts += 1;
            if attempts < SETTLE_ATTEMPTS {
                leaving.resume_writes();
            } else if attempts > 2 * SETTLE_ATTEMPTS {
                let cause = "the slots change although writes are paused, or keep a large reply";
                return Err(internal(cause.to_owned()));
            } else if attempts > SETTLE_ATTEMPTS {
                leaving.pause_writes_and_scripts();
            }
            self.send_round(start, &mut leaving, step).await?;
        }
        // The slots are served until the fence applies, which may wait for a long entry.
        self.propose_step_here(group, step(MigrationStep::Fence), now() + LONG_ENTRY_TIMEOUT)
            .await?;
        let fenced = now();
        let at_least = FENCE_MIN.saturating_mul(1 << failed.min(8)).min(FENCE_MAX);
        let until = fenced + (FENCE_ROUNDS * slowest).clamp(at_least, FENCE_MAX);
        let (mut steps, manifest) = final_steps(&leaving, until).await?;
        // The fence stops the writers now. A paused batch would keep its hold on the target, which must log the seal.
        leaving.resume_writes();
        let mut last = steps.split_off(steps.len().saturating_sub(1));
        for earlier in steps {
            self.propose_step(start.to, step(earlier), until).await?;
        }
        last.push(MigrationStep::Seal(leaving.with_current_time(manifest)));
        // Send both concurrently: they usually arrive in this order and become one entry of the target's log.
        let both = last.iter().map(|one| self.propose_step(start.to, step(one.clone()), until));
        if try_join_all(both).await.is_err() {
            // One step may have overtaken the other. Repeating an applied step changes nothing.
            for one in last {
                self.propose_step(start.to, step(one), until).await?;
            }
        }
        Ok(fenced)
    }

    /// Sends as much as has changed by now, however small the estimate of it is, and the present large replies.
    async fn send_round(
        &self,
        start: &StartMigration,
        leaving: &mut Leaving,
        step: impl Fn(MigrationStep) -> Command,
    ) -> Result<(), Error> {
        let mut lag = leaving.behind().ok_or_else(tracking_lost)?;
        let resent_bytes = lag.resent_bytes + lag.changed_bytes;
        let mut reply_pieces = lag.reply_pieces;
        while (lag.changed > 0 && lag.resent_bytes < resent_bytes) || reply_pieces > 0 {
            self.send_parts(start, leaving, &step).await?;
            lag = leaving.behind().ok_or_else(tracking_lost)?;
            reply_pieces = reply_pieces.saturating_sub(1).min(lag.reply_pieces);
        }
        Ok(())
    }

    /// Sends the next parts. Returns how long the slowest took.
    async fn send_parts(
        &self,
        start: &StartMigration,
        leaving: &mut Leaving,
        step: impl Fn(MigrationStep) -> Command,
    ) -> Result<Duration, Error> {
        let mut slowest = Duration::ZERO;
        for part in leaving.next_parts().await.ok_or_else(tracking_lost)? {
            let sent = now();
            self.propose_step(start.to, step(MigrationStep::Stage(part)), sent + PART_TIMEOUT)
                .await?;
            self.alarm.progress().on_part(start.from);
            slowest = slowest.max(sent.elapsed());
        }
        Ok(slowest)
    }

    /// A target stages at most the largest quota, and counts a changed entry beside its old version. Slots that are nearly
    /// as large fit only while they do not change.
    fn nears_staging_limit(&self, group: &ShardGroup) -> bool {
        let table = self.controller.table().borrow().clone();
        group.replica().with_machine(Machine::bytes) > table.quota_max() - table.formed.bytes_max
    }

    fn portion_bytes(&self, from: ShardId) -> u64 {
        let most = self.portion_bytes_max();
        self.portion_bytes.lock().get(&from).copied().unwrap_or(BYTES_MAX).min(most)
    }

    /// Sends the entries of the slots, and then their changes until few are left. Returns how long the slowest part
    /// took.
    async fn catch_up(
        &self,
        start: &StartMigration,
        leaving: &mut Leaving,
        step: impl Fn(MigrationStep) -> Command,
    ) -> Result<Duration, Error> {
        let portion_bytes = self.portion_bytes(start.from);
        let mut catch_up =
            CatchUp::new(start.slots.len() > 1 && portion_bytes > FINAL_DELTA_BYTES_MAX);
        let mut slowest = Duration::ZERO;
        loop {
            match catch_up.next(leaving.behind().ok_or_else(tracking_lost)?) {
                CatchUpStep::Send => {}
                CatchUpStep::Throttle(bytes) => leaving.throttle(bytes),
                CatchUpStep::Pause => leaving.pause_writes_and_scripts(),
                CatchUpStep::Fence => return Ok(slowest),
                CatchUpStep::Split => {
                    let fewer = (portion_bytes / 4).max(FINAL_DELTA_BYTES_MAX);
                    self.portion_bytes.lock().insert(start.from, fewer);
                    tracing::info!(
                        shard = start.from.0,
                        bytes = fewer,
                        "writes outrun the move of slots: fewer slots move at a time"
                    );
                    return Err(internal("the slots change faster than they are sent".to_owned()));
                }
            }
            slowest = slowest.max(self.send_parts(start, leaving, &step).await?);
        }
    }

    /// Proposes a step in a group that this node leads.
    async fn propose_step_here(
        &self,
        group: &ShardGroup,
        command: Command,
        until: Instant,
    ) -> Result<(), Error> {
        loop {
            let written = group.write(vec![Write::from(command.clone())], until).await;
            match written.map(|replies| replies.into_iter().next()) {
                Ok(Some(Reply::Refused(locked @ Refusal::SlotLocked))) => {
                    wait_to_retry(locked.into(), until).await?
                }
                Ok(Some(reply)) => return expect_done(&reply),
                Ok(None) => return Err(internal("a step got no reply".to_owned())),
                Err(error) => wait_to_retry(error, until).await?,
            }
        }
    }

    /// Proposes a step through a shard's leader, on any node.
    async fn propose_step(
        &self,
        shard: ShardId,
        command: Command,
        until: Instant,
    ) -> Result<(), Error> {
        loop {
            match self.service.run_internal(shard, command.clone(), until).await {
                Ok(reply) => return expect_done(&reply),
                Err(error) => wait_to_retry(error, until).await?,
            }
        }
    }
}

/// The steps behind the fence: the unsent data, and the manifest for the seal. A slow disk tier does not prolong the fence.
async fn final_steps(
    leaving: &Leaving,
    until: Instant,
) -> Result<(Vec<MigrationStep>, Manifest), Error> {
    let (rest, next) = leaving.take_final_delta().ok_or_else(|| {
        internal("the slots are not followed, or have changed too much".to_owned())
    })?;
    let (parts, manifest) = rest.into_parts_lazily(next);
    let late = |_| internal("the disk tier did not answer in time".to_owned());
    let parts = timeout_at(until, leaving.fill(parts)).await.map_err(late)??;
    Ok((parts.into_iter().map(MigrationStep::Stage).collect(), manifest))
}

fn tracking_lost() -> Error {
    internal("nobody follows the slots any more".to_owned())
}

/// Waits before a step is retried. Steps are idempotent.
///
/// # Errors
/// `error` itself, if it is not retryable, no time is left, or the leader has changed.
async fn wait_to_retry(error: Error, until: Instant) -> Result<(), Error> {
    if !error.retryable() || now() + RETRY_PAUSE >= until {
        return Err(error);
    }
    if let Reason::NotLeader { .. } = error.reason {
        return Err(error);
    }
    sleep(RETRY_PAUSE).await;
    Ok(())
}

/// # Errors
/// The slots are not in the state that the step expects.
fn expect_done(reply: &Reply) -> Result<(), Error> {
    match reply {
        Reply::Done => Ok(()),
        other => Err(internal(format!("a step was answered {other:?}"))),
    }
}
