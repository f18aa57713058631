//! Keeps a shard from evicting while the cluster has free memory (docs/adr/0020-quotas.md).
//!
//! Only the batcher knows the entries in flight, so it proposes changes of the memory limit: to the quota, and upwards
//! before the shard owns incoming slots. It holds back writes that would evict while more quota is expected. The limit
//! falls below the shard's size only to keep the kept keys within the quota.
//!
//! A request needs room only for its net growth, so the target of a `RENAME` exceeds its quota for a moment.
//! If other writes fill the freed room first, the cache exceeds `maxmemory` by the moved value. So do full nodes that
//! did not hold the value. A policy that evicts removes the excess. Otherwise further moves into full shards can fail.
//!
//! A shard with kept keys never raises its own limit, or they could grow without bound. A write that does not fit waits
//! for its claim. If the limit cannot fall to the quota either, the write may take the room of cache entries after
//! `HOLD_MAX`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus::Histogram;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::watch;
use raftcache_core::cluster::machine::QUOTA_STEPS;
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::limits::{BATCH_WRITES_MAX, LARGE_GROWTH_BYTES, TRIM_BYTES_MAX};
use raftcache_core::types::{Command, MigrationStep, RoutingEpoch, Write};
use tokio::sync::Notify;
use tokio::time::sleep_until;

use super::donors::{Donor, DonorWatch};
use super::{EntryForm, QueuedUnit};
use crate::replica::Replica;

/// Longest that writes wait while the quota does not grow: longer than the controller takes to elect a leader, shorter
/// than a request's default deadline. Then the shard evicts.
pub(crate) const HOLD_MAX: Duration = Duration::from_secs(3);
/// For this long after a shard has shrunk, the others may not have offered the room of their own expired or flushed keys.
/// `DonorWatch` cannot see a flush that the replicas on this node have not applied yet.
const OFFERS_DELAY: Duration = Duration::from_secs(1);
/// Pause before a limit is proposed again that was not applied.
const RESIZE_AGAIN: Duration = Duration::from_millis(50);

/// The memory quota of a shard, from the routing table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LimitPlan {
    /// The limit that the shard shall have, logical bytes.
    pub bytes_max: u64,
    /// Granularity of quotas, logical bytes; not 0.
    pub step: u64,
    /// The quota can be expected to grow if the leader asks.
    pub may_grow: bool,
    /// The limit can be expected to grow for a write that does not fit beside the kept keys.
    pub may_claim: bool,
    /// A higher limit stays: during an automatic split, it falls only by the bytes that move away.
    pub keeps_limit: bool,
    /// `bytes_max` is below the quota, so that the limit follows the shard's size down. Kept keys may grow beyond it.
    pub is_floor: bool,
    /// The epoch of the routing table while quotas follow slots; otherwise 0.
    pub epoch: RoutingEpoch,
}

/// A plan and the donors of the same routing table.
#[derive(Clone, PartialEq, Debug, Default)]
struct QuotaOutlook {
    plan: Option<LimitPlan>,
    donors: Arc<[Donor]>,
}

/// Between a batcher and the task that reports to the controller.
#[derive(Debug, Default)]
pub struct QuotaLink {
    outlook: watch::Sender<QuotaOutlook>,
    demand: AtomicU64,
    room: AtomicU64,
    arriving: AtomicU64,
    demand_changed: Notify,
}

impl QuotaLink {
    /// Has the batcher follow this plan whenever its replica leads, and expect quota from those `donors` that have
    /// room.
    pub fn follow(&self, plan: LimitPlan, donors: Vec<Donor>) {
        let outlook = QuotaOutlook { plan: Some(plan), donors: donors.into() };
        self.outlook.send_if_modified(|known| std::mem::replace(known, outlook) != *known);
    }

    /// See `LimitPlan::may_grow`.
    pub fn may_grow(&self) -> bool {
        self.outlook.borrow().plan.is_some_and(|plan| plan.may_grow)
    }

    /// See `LimitPlan::may_claim`.
    pub fn may_claim(&self) -> bool {
        self.outlook.borrow().plan.is_some_and(|plan| plan.may_claim)
    }

    /// Whether the batcher must find room beside the kept keys, before a cross-shard batch adds `growth` logical bytes.
    pub(crate) fn needs_room(&self, replica: &Replica<Machine>, growth: u64) -> bool {
        let Some(plan) = self.outlook.borrow().plan else { return false };
        let needs = |machine: &Machine| {
            let excess = room_above_quota(plan, machine);
            (plan.may_claim || excess > 0) && growth > machine.unprotected_room() - excess
        };
        replica.try_with_machine(needs).unwrap_or(true)
    }

    /// Logical bytes that the waiting write needs beside the kept keys; 0 if none waits for that.
    pub fn room(&self) -> u64 {
        self.room.load(Ordering::Relaxed)
    }

    /// Logical bytes that the shard will hold after the write that waits for quota; 0 if none waits.
    pub fn demand(&self) -> u64 {
        self.demand.load(Ordering::Relaxed)
    }

    /// Logical bytes that large entries in flight will add.
    pub fn arriving(&self) -> u64 {
        self.arriving.load(Ordering::Relaxed)
    }

    /// Waits until a write waits for quota, the limit changes, or the shard has grown or shrunk by about half a step.
    pub async fn demand_changed(&self) {
        self.demand_changed.notified().await;
    }
}

/// The batcher's next action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Decision {
    /// Propose at most so many units of the backlog.
    Propose(usize),
    /// Propose this limit, alone.
    Resize(u64),
    /// Propose ticks that reap expired keys and fields.
    Reap,
    /// Grant the next hold to a cross-shard batch.
    Hold,
    /// Wait for a write, an answer or another plan.
    Wait,
    /// Wait for a write, an answer or another plan, at most until this time.
    WaitUntil(Instant),
    /// Wait until more entries than these are applied.
    WaitForApply(u64),
}

/// A hold on writes, possibly expired, with the planned limit at its start.
#[derive(Clone, Copy, Debug)]
struct Hold {
    until: Instant,
    quota: u64,
}

/// The batcher's side of the quota.
pub(super) struct LimitGate {
    link: Arc<QuotaLink>,
    outlook: watch::Receiver<QuotaOutlook>,
    /// The plan of the last outlook that was read.
    plan: Option<LimitPlan>,
    donors: DonorWatch,
    /// Most that each entry in flight adds, logical bytes.
    in_flight: VecDeque<u64>,
    /// The most that the entry being built adds, in logical bytes.
    taken: u64,
    /// An entry in flight changes the limit or adds slots, so the machine does not show the state that the next entry
    /// meets.
    exclusive: bool,
    /// The limit that was proposed last, and when.
    resized: Option<(u64, Instant)>,
    hold: Option<Hold>,
    /// Likewise, for a write that does not fit beside the kept keys.
    claim_hold: Option<Hold>,
    /// Since when the backlog waits here.
    waits_since: Option<Instant>,
    /// When it last stopped waiting. That wait was no overload.
    released_at: Instant,
    /// The shard's size in half steps, and its limit, when `demand_changed` was last notified.
    reported_level: (u64, u64),
    /// `OFFERS_DELAY` after that size last fell.
    offers_until: Instant,
    waited_seconds: Histogram,
}

/// Whether a unit makes the shard the owner of incoming slots.
fn owns_slots(writes: &[Write]) -> bool {
    let owns = |command: &Command| matches!(command, Command::Migrate(step) if matches!(step.step, MigrationStep::Own));
    writes.iter().any(|write| owns(&write.command))
}

fn is_exclusive(writes: &[Write]) -> bool {
    owns_slots(writes) || writes.iter().any(|write| matches!(write.command, Command::SetLimit(_)))
}

impl LimitGate {
    pub(super) fn new(link: Arc<QuotaLink>, waited_seconds: Histogram) -> Self {
        LimitGate {
            outlook: link.outlook.subscribe(),
            plan: None,
            donors: DonorWatch::new(),
            link,
            in_flight: VecDeque::new(),
            taken: 0,
            exclusive: false,
            resized: None,
            hold: None,
            claim_hold: None,
            waits_since: None,
            released_at: now(),
            reported_level: (0, 0),
            offers_until: now(),
            waited_seconds,
        }
    }

    fn read_outlook(&mut self) {
        let QuotaOutlook { plan, donors } = self.outlook.borrow_and_update().clone();
        self.plan = plan;
        self.donors.replace(donors);
    }

    /// Gathers what `check` needs from outside the shard. Call it before taking the machine's lock.
    pub(super) fn prepare_check(&mut self) {
        if self.outlook.has_changed() {
            self.read_outlook();
        }
        self.donors.look();
    }

    /// Decides for a leader. `replays` is the applied index while entries of earlier terms are still to be applied.
    pub(super) fn check(
        &mut self,
        machine: &Machine,
        replays: Option<u64>,
        backlog: &mut VecDeque<QueuedUnit>,
    ) -> Decision {
        let decision = match (self.plan, replays) {
            (None, _) if backlog.is_empty() => Decision::Wait,
            (None, _) => Decision::Propose(usize::MAX),
            (Some(_), Some(applied)) => Decision::WaitForApply(applied),
            (Some(plan), None) => self.follow(plan, machine, backlog),
        };
        match decision {
            Decision::WaitUntil(_) | Decision::WaitForApply(_) if !backlog.is_empty() => {
                self.waits_since.get_or_insert_with(now);
            }
            _ if backlog.is_empty() => self.release(),
            Decision::Propose(_) => self.release(),
            _ => {}
        }
        decision
    }

    fn follow(
        &mut self,
        plan: LimitPlan,
        machine: &Machine,
        backlog: &mut VecDeque<QueuedUnit>,
    ) -> Decision {
        let (bytes, limit) = (machine.bytes(), machine.bytes_max());
        let level = (2 * bytes / plan.step, limit);
        if self.reported_level != level {
            if level.0 < self.reported_level.0 {
                self.offers_until = now() + OFFERS_DELAY;
            }
            self.reported_level = level;
            self.link.demand_changed.notify_one();
        }
        let wanted = wanted_limit(plan, machine, backlog.front());
        let first_is_exclusive = backlog.front().is_some_and(|first| is_exclusive(&first.writes));
        if self.exclusive || (wanted != limit || first_is_exclusive) && !self.in_flight.is_empty() {
            return Decision::Wait;
        }
        self.resized.take_if(|(proposed, _)| *proposed == limit);
        if wanted != limit {
            return self.resize(wanted);
        }
        if backlog.is_empty() {
            return Decision::Wait;
        }
        if first_is_exclusive {
            return Decision::Propose(1);
        }
        let has_step = machine.charged_bytes() + plan.step <= limit;
        self.hold.take_if(|hold| hold.quota < plan.bytes_max || has_step && hold.until <= now());
        // After the shard has shrunk, only a write of half the limit waits.
        let has_shrunk = !plan.may_grow && 2 * bytes < limit && now() < self.offers_until;
        let offers_until = self.donors.expects_offer().or(has_shrunk.then_some(self.offers_until));
        let expects_quota = plan.may_grow || offers_until.is_some();
        // A hold that outlived its reason would expire, and then keep writes from waiting for the next offer.
        self.hold.take_if(|_| !expects_quota);
        let holds = expects_quota && self.hold.is_none_or(|hold| now() < hold.until);
        // INV-8: apply admits kept keys up to the limit. So beyond the quota, a write waits for more or lowers the limit.
        let excess = room_above_quota(plan, machine);
        let may_trim = excess > 0 && !is_fixed(machine) && !is_moving_quota(plan, machine);
        let awaits = self.awaits_room(plan, machine, excess > 0 && !may_trim);
        let free_room = (awaits || may_trim).then(|| FreeRoom::new(machine, excess, awaits));
        match self.units_that_fit(machine, backlog, holds, free_room) {
            0 if self.in_flight.is_empty() => {
                let lacks_room = free_room.is_some_and(|free| free.is_too_small(0, &backlog[0]));
                let room = if lacks_room { room_for(&backlog[0]) } else { 0 };
                if room > 0 && !awaits && !holds {
                    return self.resize(limit - excess.min(TRIM_BYTES_MAX));
                }
                let new = Hold { until: now() + HOLD_MAX, quota: plan.bytes_max };
                let of_quota = holds.then(|| self.hold.get_or_insert(new).until);
                let of_claim =
                    (room > 0 && awaits).then(|| self.claim_hold.get_or_insert(new).until);
                let until = of_claim.or(of_quota).unwrap_or(new.until);
                let until = self.hold_back(machine, backlog, room).unwrap_or(until);
                Decision::WaitUntil(offers_until.map_or(until, |offers| offers.min(until)))
            }
            0 => Decision::Wait,
            units => {
                // Ticks that pass a write do not end its hold.
                if backlog[0].growth > 0 {
                    self.hold.take_if(|_| holds);
                    self.claim_hold.take_if(|_| awaits);
                }
                Decision::Propose(units)
            }
        }
    }

    fn resize(&self, bytes_max: u64) -> Decision {
        match self.resized {
            Some((failed, at)) if failed == bytes_max && now() < at + RESIZE_AGAIN => {
                Decision::WaitUntil(at + RESIZE_AGAIN)
            }
            _ => Decision::Resize(bytes_max),
        }
    }

    /// Whether a write that does not fit beside the kept keys waits: for a claim or, with `awaits_trim`, until the limit
    /// may fall. After a wait in vain, none does for as long again.
    fn awaits_room(&mut self, plan: LimitPlan, machine: &Machine, awaits_trim: bool) -> bool {
        self.claim_hold
            .take_if(|hold| hold.quota < plan.bytes_max || hold.until + HOLD_MAX <= now());
        (plan.may_claim || awaits_trim)
            && machine.spares_kept_keys()
            && self.claim_hold.is_none_or(|hold| now() < hold.until)
    }

    /// Computes each unit's growth. Stops before a unit that needs its own entry, before one that exceeds `free_room`
    /// and, with `holds`, before one that would evict.
    fn units_that_fit(
        &self,
        machine: &Machine,
        backlog: &mut VecDeque<QueuedUnit>,
        holds: bool,
        free_room: Option<FreeRoom>,
    ) -> usize {
        let (held, mut added) = (machine.charged_bytes(), self.growth_in_flight());
        for (at, unit) in backlog.iter_mut().enumerate() {
            // The unit of a caller that left is not proposed.
            unit.growth = match unit.form {
                _ if unit.reply.is_closed() => 0,
                EntryForm::Run { growth, .. } | EntryForm::Quota { growth } => growth,
                EntryForm::Measured { growth } => growth.max(machine.growth(&unit.writes)),
                _ => machine.growth(&unit.writes),
            };
            added += unit.growth;
            let evicts = holds && held + added > machine.bytes_max();
            let lacks_room = |free: FreeRoom| free.is_too_small(added - unit.growth, unit);
            let waits = unit.growth > 0 && (evicts || free_room.is_some_and(lacks_room));
            if waits || at == BATCH_WRITES_MAX || is_exclusive(&unit.writes) {
                return at;
            }
        }
        backlog.len()
    }

    /// The first unit would evict, or lacks `room`. Ticks and migration steps pass it: reads, or the quota itself, may wait
    /// for them. Returns when to decide again, if one does.
    fn hold_back(
        &mut self,
        machine: &Machine,
        backlog: &mut VecDeque<QueuedUnit>,
        room: u64,
    ) -> Option<Instant> {
        let demand = machine.charged_bytes() + backlog[0].growth;
        let is_new_room = self.link.room.swap(room, Ordering::Relaxed) != room;
        if self.link.demand.swap(demand, Ordering::Relaxed) != demand || is_new_room {
            self.link.demand_changed.notify_one();
        }
        let of_node = |unit: &QueuedUnit| {
            !matches!(unit.form, EntryForm::Quota { .. })
                && !unit.writes.iter().any(|Write { command, .. }| {
                    command.kind().is_client_operation()
                        || matches!(command, Command::Replicate(_) | Command::PutBack(_))
                })
        };
        let unit = backlog.iter().position(of_node).and_then(|at| backlog.remove(at))?;
        backlog.push_front(unit);
        // Checked again as the first unit: it may need another limit.
        Some(now())
    }

    /// Whether the first unit waits for quota.
    pub(super) fn holds_back(&self) -> bool {
        self.link.demand() > 0
    }

    /// Logical bytes that the entries in flight add at most.
    pub(super) fn growth_in_flight(&self) -> u64 {
        self.in_flight.iter().sum()
    }

    /// The replica does not lead.
    pub(super) fn stand_by(&mut self) {
        self.read_outlook();
        (self.hold, self.claim_hold) = (None, None);
        self.release();
    }

    /// The backlog does not wait here any more.
    fn release(&mut self) {
        if let Some(since) = self.waits_since.take() {
            self.released_at = now();
            self.waited_seconds.observe(since.elapsed().as_secs_f64());
            self.link.demand.store(0, Ordering::Relaxed);
            self.link.room.store(0, Ordering::Relaxed);
        }
    }

    /// A slow script, a cross-shard batch or an exclusive entry has held up the backlog. That wait was no overload.
    pub(super) fn excuse_delay(&mut self) {
        self.released_at = now();
    }

    /// From when on the wait of a unit counts as delay of the queue.
    pub(super) fn delayed_since(&self, queued_at: Instant) -> Instant {
        queued_at.max(self.released_at)
    }

    /// A unit that adds at most `growth` logical bytes goes into the next entry.
    pub(super) fn on_taken(&mut self, growth: u64) {
        self.taken += growth;
        if self.taken >= LARGE_GROWTH_BYTES {
            self.publish_arriving();
        }
    }

    #[cold]
    fn publish_arriving(&self) {
        let large = self
            .in_flight
            .iter()
            .chain([&self.taken])
            .filter(|bytes| **bytes >= LARGE_GROWTH_BYTES);
        self.link.arriving.store(large.sum(), Ordering::Relaxed);
    }

    /// That entry will not be proposed.
    pub(super) fn on_dropped(&mut self) {
        self.taken = 0;
        self.publish_arriving();
    }

    /// That entry is in flight, with these writes.
    pub(super) fn on_proposed(&mut self, writes: &[Write]) {
        self.in_flight.push_back(std::mem::take(&mut self.taken));
        self.exclusive |= is_exclusive(writes);
    }

    /// A limit is about to be proposed.
    pub(super) fn on_resize(&mut self, bytes_max: u64) {
        self.resized = Some((bytes_max, now()));
    }

    /// The oldest entry in flight was answered.
    pub(super) fn on_answered(&mut self) {
        if self.in_flight.pop_front().is_some_and(|growth| growth >= LARGE_GROWTH_BYTES) {
            self.publish_arriving();
        }
        if self.exclusive && self.in_flight.is_empty() {
            // A migration logs several such entries in a row. The backlog cannot empty meanwhile, however light the load.
            self.exclusive = false;
            self.excuse_delay();
        }
    }

    /// Waits until the plan changes or the wait of `decision` is over.
    pub(super) async fn changed(&mut self, decision: Decision, replica: &Replica<Machine>) {
        let waited = async {
            match decision {
                Decision::WaitUntil(until) => sleep_until(until).await,
                Decision::WaitForApply(applied) => _ = replica.applied_past(applied).await,
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            Ok(()) = self.outlook.changed() => self.read_outlook(),
            () = waited => {}
        }
    }
}

/// The logical bytes that writes may take beside the kept keys.
#[derive(Clone, Copy)]
struct FreeRoom {
    /// Within the quota.
    for_kept_keys: u64,
    /// Within the limit. Unbounded if a write that exceeds it does not wait: apply refuses that write.
    for_all: u64,
}

impl FreeRoom {
    /// `excess` is the `room_above_quota`.
    fn new(machine: &Machine, excess: u64, awaits: bool) -> Self {
        let room = machine.unprotected_room();
        FreeRoom { for_kept_keys: room - excess, for_all: if awaits { room } else { u64::MAX } }
    }

    /// Whether `unit` lacks room after writes that add `earlier` bytes.
    fn is_too_small(self, earlier: u64, unit: &QueuedUnit) -> bool {
        if earlier + unit.growth <= self.for_kept_keys {
            return false;
        }
        let room = room_for(unit);
        // Without any growth, only the unit's largest cache entry is left.
        let kept = room - Machine::room_for(&unit.writes, 0);
        earlier + room > self.for_all || (kept > 0 && earlier + kept > self.for_kept_keys)
    }
}

/// The part of a unit's growth that must fit beside the kept keys.
fn room_for(unit: &QueuedUnit) -> u64 {
    Machine::room_for(&unit.writes, unit.growth)
}

/// The part of `Machine::unprotected_room` that only the limit has, and not the quota. Cache entries may stay in it, but
/// kept keys must not replace them: other shards have that quota, and nothing could take the memory back.
fn room_above_quota(plan: LimitPlan, machine: &Machine) -> u64 {
    match machine.bytes_max().saturating_sub(plan.bytes_max) {
        0 => 0,
        _ if plan.keeps_limit || plan.is_floor => 0,
        _ if !machine.spares_kept_keys() || is_outdated(plan, machine) => 0,
        above => above.min(machine.unprotected_room()),
    }
}

/// A new leader may still have a table from before the cache grew.
fn is_outdated(plan: LimitPlan, machine: &Machine) -> bool {
    plan.step < machine.eviction().shard_bytes / QUOTA_STEPS
}

/// Apply does not lower the limit while slots migrate in, or are locked.
fn is_fixed(machine: &Machine) -> bool {
    machine.is_staging() || machine.prepared().is_some()
}

/// Whether apply moves the limit with the keys, so that the plan may count other slots than the shard holds.
fn is_moving_quota(plan: LimitPlan, machine: &Machine) -> bool {
    let ownership = machine.ownership();
    machine.eviction().budget.quotas_follow_slots()
        && (plan.epoch < ownership.epoch() || ownership.is_handing_over())
}

/// The limit that the shard should have before `next` is proposed.
fn wanted_limit(plan: LimitPlan, machine: &Machine, next: Option<&QueuedUnit>) -> u64 {
    let limit = machine.bytes_max();
    if is_moving_quota(plan, machine) {
        return match plan.epoch < machine.ownership().epoch() {
            true => limit,
            false => limit.max(plan.bytes_max.saturating_sub(machine.staged_bytes())),
        };
    }
    let follows_slots = machine.eviction().budget.quotas_follow_slots();
    let keeps = match is_fixed(machine) || is_outdated(plan, machine) || plan.keeps_limit {
        true => limit,
        false if machine.bytes() <= plan.bytes_max => plan.bytes_max,
        false => limit.min(machine.bytes().next_multiple_of(plan.step)),
    };
    let owned =
        next.filter(|unit| !follows_slots && machine.is_staging() && owns_slots(&unit.writes));
    let after =
        |unit: &QueuedUnit| machine.bytes() + machine.staged_bytes() + machine.growth(&unit.writes);
    plan.bytes_max.max(keeps).max(owned.map_or(0, after))
}
