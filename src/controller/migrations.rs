//! Moves slots from shard to shard, as the routing table wants them (docs/adr/0014-slot-migration.md).
//!
//! The leader of the source drives each migration. Whoever leads the source next does not go on with it: it is given up,
//! and begun anew. What is decided is brought to its end by the leaders of both groups, each in its own log. So it does
//! not matter how many of them are at work, or how old what they know is.

mod stall;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use raftcache_core::cluster::machine::{
    ClusterCommand, ClusterReply, DecideMigration, EndMigration, StartMigration,
};
use raftcache_core::cluster::table::{Migration, Phase, RoutingTable};
use raftcache_core::shard::catch_up::{CatchUp, CatchUpStep, REST_BYTES_MAX};
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::limits::QUOTA_TIMES_MAX;
use raftcache_core::types::units::time::millis;
use raftcache_core::types::{
    Command, Consistency, Error, Migrate, MigrationId, MigrationStep, Query, Reply, RoutingEpoch,
    ShardId, Size, SlotSet, Write,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

pub use self::stall::MoveAlarm;
use self::stall::StallWatch;
use super::handle::{Controller, internal};
use super::timing::REPORT;
use crate::raft::runtime::draw;
use crate::raft::shard_group::{Leaving, ShardGroup};
use crate::runtime::clock::{Instant, now};
use crate::service::{Execute as _, Service};

/// Cache entries of one migration, and their logical bytes, but for a slot that has more by itself: the target takes them
/// over in one go, and for so long it does nothing else.
const KEYS_MAX: usize = 4 * 1024;
const BYTES_MAX: u64 = 8 * 1024 * 1024;
/// Longest that the target may take to begin: a new shard has to elect its leader first.
const BEGIN: Duration = Duration::from_secs(10);
/// Longest that one part may take.
const PART: Duration = Duration::from_secs(5);
/// Migrations that fail in a row before the writers of very large slots are paused.
const FAILED_BEFORE_PAUSE: u32 = 2;
/// The slots may be fenced for so many times as long as a part took, and for this long in any case. Each time that it was
/// not enough it is twice as long.
const FENCE_ROUNDS: u32 = 16;
const FENCE_MIN: Duration = Duration::from_millis(100);
const FENCE_MAX: Duration = Duration::from_secs(2);
/// Pause before what was not taken is sent again, and before another migration is begun where one failed.
const AGAIN: Duration = Duration::from_millis(5);
const FAILED: Duration = Duration::from_millis(250);
/// How often it is looked whether another group is led from here.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// What a leader has to do: for migrations from its shard, or to it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Side {
    Source,
    Target,
}

/// Shards that are led from here.
fn led(service: &Service<ShardGroup>) -> impl Iterator<Item = (ShardId, ShardGroup)> + use<> {
    let groups = service.registry().all().into_iter();
    let led = groups.filter(|(_, group)| group.replica().is_leader());
    led.filter_map(|(id, group)| Some((id.shard()?, group)))
}

/// See the module's text.
pub struct Migrations {
    controller: Controller,
    service: Service<ShardGroup>,
    /// How often in a row slots could not leave a shard.
    failed: Mutex<BTreeMap<ShardId, u32>>,
    /// Logical bytes of one migration, of shards whose writers outran one of `BYTES_MAX`. Kept until all slots have moved.
    portion_bytes: Mutex<BTreeMap<ShardId, u64>>,
}

impl Migrations {
    /// Of the groups of a node.
    pub fn new(controller: Controller, service: Service<ShardGroup>) -> Self {
        Migrations {
            controller,
            service,
            failed: Mutex::default(),
            portion_bytes: Mutex::default(),
        }
    }

    /// Moves slots until cancelled, and raises `alarm` while they do not move.
    pub async fn run(self, alarm: MoveAlarm, cancel: CancellationToken) {
        let mut stalls = StallWatch::new(alarm, self.service.status().snapshot_rate_max);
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
            for (shard, side, group) in self.due(&table, since.elapsed()) {
                if busy.insert((shard, side)) {
                    work.push(self.perform(Arc::clone(&table), shard, side, group));
                }
            }
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                Some(done) = work.next(), if !work.is_empty() => drop(busy.remove(&done)),
                changed = tables.changed() => if changed.is_err() { return },
                () = sleep(LOOK_EVERY) => {}
            }
        }
    }

    /// What there is to do for the groups that are led from here. For so long a migration may begin and none did: so a shard
    /// whose turn it is not begins one if those before it do not.
    fn due(&self, table: &RoutingTable, idle: Duration) -> Vec<(ShardId, Side, ShardGroup)> {
        if table.migrations.is_empty() && table.target.is_empty() {
            return Vec::new();
        }
        let mut due = Vec::new();
        for (shard, group) in led(&self.service) {
            let mut all = table.migrations.values();
            if all.any(|of| of.to == shard && of.phase != Phase::Running && !of.target_ended) {
                due.push((shard, Side::Target, group.clone()));
            }
            let mut all = table.migrations.values();
            let left = all.any(|of| of.from == shard && !of.source_ended);
            let is_next = || {
                let turns = table.turns_before(shard).and_then(|turns| u32::try_from(turns).ok());
                turns.is_some_and(|turns| idle >= LOOK_EVERY * turns)
            };
            if left || (table.may_migrate() && is_next() && table.next_slots(shard).is_some()) {
                due.push((shard, Side::Source, group));
            }
        }
        due
    }

    async fn perform(
        &self,
        table: Arc<RoutingTable>,
        shard: ShardId,
        side: Side,
        group: ShardGroup,
    ) -> (ShardId, Side) {
        let done = match side {
            Side::Source => self.give(&table, shard, &group).await,
            Side::Target => self.take(&table, shard, &group).await,
        };
        if let Err(error) = done {
            tracing::debug!(shard = shard.0, ?side, %error, "slots: tried again");
            sleep(FAILED).await;
        }
        (shard, side)
    }

    /// Ends what earlier leaders began, or begins the next migration.
    async fn give(
        &self,
        table: &RoutingTable,
        shard: ShardId,
        group: &ShardGroup,
    ) -> Result<(), Error> {
        let of =
            |(_, known): &(&MigrationId, &Migration)| known.from == shard && !known.source_ended;
        let left: Vec<_> = table.migrations.iter().filter(of).collect();
        for (migration, known) in &left {
            let decided = match known.phase {
                Phase::Running => {
                    let commit = known.doubtful && self.owns(known).await?;
                    self.decide(**migration, commit).await?
                }
                phase => (phase, table.epoch),
            };
            self.end_source(**migration, known, decided, group).await?;
        }
        match table.next_slots(shard).filter(|_| table.may_migrate()) {
            Some(next) if left.is_empty() => self.migrate(shard, next, group).await,
            _ => Ok(()),
        }
    }

    /// Whether the target serves the slots: only if it was committed.
    async fn owns(&self, known: &Migration) -> Result<bool, Error> {
        let query = Query::Size(Size { slots: known.slots.clone() });
        self.service.holds(known.to, query, Consistency::Linearizable, now() + REPORT).await
    }

    /// Has the controller decide. Answers what stands, and an epoch that shows it.
    async fn decide(
        &self,
        migration: MigrationId,
        commit: bool,
    ) -> Result<(Phase, RoutingEpoch), Error> {
        let decide = ClusterCommand::DecideMigration(DecideMigration { migration, commit });
        let (commit, epoch) = match self.controller.propose(&decide, now() + REPORT).await? {
            ClusterReply::Done { epoch } => (commit, epoch),
            ClusterReply::Otherwise { epoch } => (!commit, epoch),
            other => return Err(internal(format!("the controller answered {other:?}"))),
        };
        Ok((if commit { Phase::Committed } else { Phase::Aborted }, epoch))
    }

    async fn migrate(
        &self,
        from: ShardId,
        (to, among): (ShardId, SlotSet),
        group: &ShardGroup,
    ) -> Result<(), Error> {
        let slots = group.portion(&among, KEYS_MAX, self.portion_bytes(from));
        let start = StartMigration { from, to, slots, driver: draw() };
        let command = ClusterCommand::StartMigration(start.clone());
        let began = now();
        let table = self.controller.shown(command, now() + REPORT).await?;
        let mut all = table.migrations.iter();
        let Some((id, known)) = all.find(|(_, known)| known.driver == start.driver) else {
            return Err(internal("a migration was given up as soon as it began".to_owned()));
        };
        let carried = self.carry(*id, &start, table.epoch, group).await;
        match &carried {
            Ok(_) => drop(self.failed.lock().remove(&from)),
            Err(error) => {
                *self.failed.lock().entry(from).or_default() += 1;
                tracing::debug!(migration = id.0, %error, "slots stay where they are for now");
            }
        }
        let decided = self.decide(*id, carried.is_ok()).await?;
        let fenced = carried.map(|since| since.elapsed());
        self.end_source(*id, known, decided, group).await?;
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

    /// Brings the target all that the source has, and fences that. When this returns, the migration may be committed.
    /// Answers since when nobody serves the slots.
    async fn carry(
        &self,
        migration: MigrationId,
        start: &StartMigration,
        epoch: RoutingEpoch,
        group: &ShardGroup,
    ) -> Result<Instant, Error> {
        let step = |step| {
            let slots = start.slots.clone();
            Command::Migrate(Migrate { migration, slots, epoch, step })
        };
        self.ask(start.to, step(MigrationStep::Begin), now() + BEGIN).await?;
        let mut leaving = group.follow(migration, start.slots.clone());
        let failed = self.failed.lock().get(&start.from).copied().unwrap_or(0);
        if failed >= FAILED_BEFORE_PAUSE && self.nears_staging_limit(group) {
            leaving.pause_writes();
        }
        let slowest = self.catch_up(start, &mut leaving, step).await?;
        // Both must be there: until it is decided nobody serves the slots. After so much the target may have to make room
        // in its log first.
        self.ask(start.to, step(MigrationStep::Begin), now() + PART).await?;
        let stands = ClusterCommand::StartMigration(start.clone());
        self.controller.changed(stands, now() + REPORT).await?;
        let fenced = now();
        let at_least = FENCE_MIN.saturating_mul(1 << failed.min(8)).min(FENCE_MAX);
        let until = fenced + (FENCE_ROUNDS * slowest).clamp(at_least, FENCE_MAX);
        self.log(group, step(MigrationStep::Fence), until).await?;
        let (rest, next) = leaving.take_rest().ok_or_else(gone)?;
        let (parts, manifest) = rest.into_parts(next);
        let parts = parts.into_iter().map(MigrationStep::Stage);
        let mut steps: Vec<MigrationStep> = parts.chain([MigrationStep::Seal(manifest)]).collect();
        let last = steps.split_off(steps.len().saturating_sub(2));
        for earlier in steps {
            self.ask(start.to, step(earlier), until).await?;
        }
        // At once: mostly they arrive in this order, and become one entry of the target's log.
        let both = last.iter().map(|one| self.ask(start.to, step(one.clone()), until));
        if try_join_all(both).await.is_err() {
            // One may have overtaken the other. What was taken in changes nothing the second time.
            for one in last {
                self.ask(start.to, step(one), until).await?;
            }
        }
        Ok(fenced)
    }

    /// A target stages at most the largest quota, and counts a changed entry beside its old version. Slots that are nearly
    /// as large fit only while they do not change.
    fn nears_staging_limit(&self, group: &ShardGroup) -> bool {
        let first = self.controller.table().borrow().formed.bytes_max;
        group.replica().with_machine(Machine::bytes) > (QUOTA_TIMES_MAX - 1) * first
    }

    fn portion_bytes(&self, from: ShardId) -> u64 {
        self.portion_bytes.lock().get(&from).copied().unwrap_or(BYTES_MAX)
    }

    /// Sends the entries of the slots, and then their changes until few are left. Answers how long the slowest part took.
    async fn catch_up(
        &self,
        start: &StartMigration,
        leaving: &mut Leaving,
        step: impl Fn(MigrationStep) -> Command,
    ) -> Result<Duration, Error> {
        let portion_bytes = self.portion_bytes(start.from);
        let mut catch_up = CatchUp::new(start.slots.len() > 1 && portion_bytes > REST_BYTES_MAX);
        let mut slowest = Duration::ZERO;
        loop {
            match catch_up.next(leaving.behind().ok_or_else(gone)?) {
                CatchUpStep::Send => {}
                CatchUpStep::Throttle(bytes) => leaving.throttle(bytes),
                CatchUpStep::Fence => return Ok(slowest),
                CatchUpStep::Split => {
                    let fewer = (portion_bytes / 4).max(REST_BYTES_MAX);
                    self.portion_bytes.lock().insert(start.from, fewer);
                    tracing::info!(
                        shard = start.from.0,
                        bytes = fewer,
                        "writes outrun the move of slots: fewer slots move at a time"
                    );
                    return Err(internal("the slots change faster than they are sent".to_owned()));
                }
            }
            for part in leaving.next_parts().await.ok_or_else(gone)? {
                let sent = now();
                self.ask(start.to, step(MigrationStep::Stage(part)), sent + PART).await?;
                slowest = slowest.max(sent.elapsed());
            }
        }
    }

    /// What the source has to do once it is decided. The target is told of a commit at once: it would hear of it with the
    /// routing table.
    async fn end_source(
        &self,
        migration: MigrationId,
        known: &Migration,
        (phase, epoch): (Phase, RoutingEpoch),
        group: &ShardGroup,
    ) -> Result<(), Error> {
        let slots = known.slots.clone();
        let step =
            |step| Command::Migrate(Migrate { migration, slots: slots.clone(), epoch, step });
        if phase == Phase::Committed {
            if !known.target_ended {
                self.ask(known.to, step(MigrationStep::Own), now() + PART).await?;
            }
            self.log(group, step(MigrationStep::Drop), now() + PART).await?;
            while group.is_moving(migration) {
                self.log(group, step(MigrationStep::Drop), now() + PART).await?;
            }
        } else {
            self.log(group, step(MigrationStep::Unfence), now() + PART).await?;
        }
        let end = EndMigration { migration, shard: known.from };
        self.controller.shown(ClusterCommand::EndMigration(end), now() + REPORT).await.map(drop)
    }

    /// What the target has to do for migrations that are decided.
    async fn take(
        &self,
        table: &RoutingTable,
        shard: ShardId,
        group: &ShardGroup,
    ) -> Result<(), Error> {
        let due = |known: &Migration| {
            known.to == shard && known.phase != Phase::Running && !known.target_ended
        };
        for (migration, known) in table.migrations.iter().filter(|(_, known)| due(known)) {
            let step = match known.phase {
                Phase::Committed => MigrationStep::Own,
                Phase::Aborted | Phase::Running => MigrationStep::Discard,
            };
            let (migration, slots, epoch) = (*migration, known.slots.clone(), table.epoch);
            let command = Command::Migrate(Migrate { migration, slots, epoch, step });
            self.log(group, command, now() + PART).await?;
            let end = ClusterCommand::EndMigration(EndMigration { migration, shard });
            self.controller.shown(end, now() + REPORT).await?;
        }
        Ok(())
    }

    /// Logs a step in a group that is led from here.
    async fn log(&self, group: &ShardGroup, command: Command, until: Instant) -> Result<(), Error> {
        loop {
            let written = group.write(vec![Write::from(command.clone())], until).await;
            match written.map(|replies| replies.into_iter().next()) {
                Ok(Some(reply)) => return done(&reply),
                Ok(None) => return Err(internal("a step got no reply".to_owned())),
                Err(error) => again(error, until).await?,
            }
        }
    }

    /// Has the leader of a shard log a step, wherever it is.
    async fn ask(&self, shard: ShardId, command: Command, until: Instant) -> Result<(), Error> {
        loop {
            match self.service.tell(shard, command.clone(), until).await {
                Ok(reply) => return done(&reply),
                Err(error) => again(error, until).await?,
            }
        }
    }
}

fn gone() -> Error {
    internal("nobody follows the slots any more".to_owned())
}

/// Waits before a step is logged again: a second time it changes nothing.
///
/// # Errors
/// The same, if there is no time left or another leader is there.
async fn again(error: Error, until: Instant) -> Result<(), Error> {
    if !error.retryable() || now() + AGAIN >= until {
        return Err(error);
    }
    if let raftcache_core::types::Reason::NotLeader { .. } = error.reason {
        return Err(error);
    }
    sleep(AGAIN).await;
    Ok(())
}

/// # Errors
/// If the slots are not as the step expects them.
fn done(reply: &Reply) -> Result<(), Error> {
    match reply {
        Reply::Done => Ok(()),
        other => Err(internal(format!("a step was answered {other:?}"))),
    }
}
