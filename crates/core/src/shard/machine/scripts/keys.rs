//! The keys that a script works on: those of its leader's shard, or those of all held shards.

use bytes::Bytes;

use crate::shard::machine::overlay::request_steps::RequestSteps;
use crate::shard::machine::overlay::{Overlay, ShardSource};
use crate::shard::script_clock::ScriptClock;
use crate::types::commands::SwapDatabases;
use crate::types::slot::slot_of;
use crate::types::{
    Command, Database, Keys, Level, Postponed, Refusal, Reply, RequestLimits, RoutingEpoch, SLOTS,
    Scan, Slot, SlotSet, Transaction, TransactionStep,
};

/// The clock is read after a read with more work than this, bytes.
const WORK_BYTES_PER_POLL: usize = 64 * 1024;

/// What a request needs to know of its shard, or of its anchor's.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard::machine) struct ShardRules {
    pub(in crate::shard::machine) level: Level,
    pub(in crate::shard::machine) budget: RequestLimits,
    /// The wall time of the stamp.
    pub(in crate::shard::machine) wall_ms: Option<u64>,
    pub(in crate::shard::machine) clock: ScriptClock,
    /// A function needs a routing table of at least this epoch.
    pub(in crate::shard::machine) epoch: RoutingEpoch,
}

impl ShardRules {
    pub(in crate::shard::machine) fn of(overlay: &Overlay) -> Self {
        let machine = &overlay.machine;
        let wall_ms =
            machine.wall_offset_ms.and_then(|ms| machine.log_time_ms.checked_add_signed(ms));
        ShardRules {
            level: machine.level,
            budget: machine.budget_limits(),
            wall_ms,
            clock: machine.script_clock,
            epoch: overlay.epoch,
        }
    }
}

/// An error ends the request, which then has no effect.
pub(in crate::shard::machine) trait ScriptKeys {
    /// The reply of a transaction that is refused or aborted as a whole.
    fn check(&mut self, transaction: &Transaction) -> Result<Option<Reply>, Refusal>;

    /// Whether a key of these tied steps is a lock. `step` and `steps` ignore ties, so their caller asks first.
    fn has_lock(&mut self, steps: &[TransactionStep]) -> Result<bool, Refusal>;

    fn step(&mut self, step: TransactionStep, reply_bytes: &mut usize) -> Result<Reply, Refusal>;

    /// Runs the steps of one command, and passes their replies to `take`.
    fn steps(
        &mut self,
        steps: Vec<TransactionStep>,
        take: &mut dyn FnMut(Reply) -> Result<(), Refusal>,
    ) -> Result<(), Refusal>;

    /// See `Overlay::look_up`.
    fn look_up(
        &mut self,
        keys: Vec<Bytes>,
        field: Option<&[u8]>,
    ) -> Result<Vec<Option<Bytes>>, Refusal>;

    /// Whether the last step may have taken long.
    fn was_slow(&self) -> bool;

    /// Time that does not count as the script's.
    fn waited_us(&self) -> u64;

    /// Time of the current run that has gone to remote overlays, as far as it extends the script's time.
    fn excused_us(&self) -> u64 {
        0
    }

    /// False if the current pass will be discarded.
    fn is_exact(&self) -> bool {
        true
    }

    /// Enforces the bounds of speculation.
    fn poll_speculation(&mut self) -> Result<(), Refusal> {
        Ok(())
    }

    /// Succeeds only in the pass that counts. It must precede an effect that cannot be taken back.
    fn end_speculation(&mut self) -> Result<(), Refusal> {
        Ok(())
    }

    /// Lets `scan` list the slot of this key.
    fn use_slot_of(&mut self, key: &Bytes) -> Result<(), Refusal>;

    /// Lets `scan` and `size` cover all slots. False if the request must stay within one of several shards.
    fn use_all_slots(&mut self) -> Result<bool, Refusal>;

    fn scan(&mut self, scan: &Scan) -> Result<Keys, Refusal>;

    fn size(&mut self, database: Database) -> Result<u64, Refusal>;

    /// Empties a database, or all. False if the request must stay within its shard.
    fn flush(&mut self, database: Option<Database>) -> Result<bool, Refusal>;

    /// False as for `flush`.
    fn swap(&mut self, swap: SwapDatabases) -> Result<bool, Refusal>;
}

/// Whether a request has used keys of several slots. With other shards, it might have needed the coordinator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::shard::machine) enum SlotUse {
    NotCounted,
    One(Slot),
    Several,
}

impl SlotUse {
    fn add<'a>(&mut self, mut keys: impl Iterator<Item = &'a Bytes>) {
        if let SlotUse::One(slot) = *self
            && keys.any(|key| slot_of(key) != slot)
        {
            *self = SlotUse::Several;
        }
    }
}

/// The keys of the leader's shard. `ForeignKey` or `Postponed::Coordinator` sends the request to the coordinator.
pub(in crate::shard::machine) struct OwnKeys<'a, S> {
    pub(in crate::shard::machine) overlay: &'a mut Overlay,
    pub(in crate::shard::machine) source: &'a S,
    pub(in crate::shard::machine) request: RequestSteps,
    /// See `Script::may_span`.
    pub(in crate::shard::machine) may_span: bool,
    pub(in crate::shard::machine) used: SlotUse,
}

impl<S: ShardSource> ScriptKeys for OwnKeys<'_, S> {
    fn check(&mut self, transaction: &Transaction) -> Result<Option<Reply>, Refusal> {
        self.request.check(self.overlay, self.source, transaction)
    }

    fn has_lock(&mut self, steps: &[TransactionStep]) -> Result<bool, Refusal> {
        // This overlay creates no lock: see `step`.
        if !self.source.with_machine(|shard| shard.has_locks()) {
            return Ok(false);
        }
        let mut keys = steps.iter().filter_map(TransactionStep::key);
        self.used.add(keys.clone());
        keys.try_for_each(|key| self.request.load(self.overlay, self.source, key))?;
        Ok(self.overlay.machine.has_lock(steps))
    }

    fn step(&mut self, step: TransactionStep, reply_bytes: &mut usize) -> Result<Reply, Refusal> {
        self.used.add(step.keys());
        if let Some(Command::Lock(lock)) = step.write() {
            self.request.load(self.overlay, self.source, &lock.key)?;
            // A new lock's version is its token. Only a prepared batch keeps the versions of its overlay.
            if self.overlay.machine.live_entry(&lock.key).is_none() {
                return Err(Refusal::Postponed(Postponed::Coordinator));
            }
        }
        self.request.step(self.overlay, self.source, step, reply_bytes)
    }

    fn steps(
        &mut self,
        steps: Vec<TransactionStep>,
        take: &mut dyn FnMut(Reply) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        steps.into_iter().try_for_each(|step| take(self.step(step, &mut 0)?))
    }

    fn look_up(
        &mut self,
        keys: Vec<Bytes>,
        field: Option<&[u8]>,
    ) -> Result<Vec<Option<Bytes>>, Refusal> {
        self.used.add(keys.iter());
        self.overlay.look_up(self.source, &keys, field)
    }

    fn was_slow(&self) -> bool {
        self.request.read_work > WORK_BYTES_PER_POLL
    }

    fn waited_us(&self) -> u64 {
        0
    }

    fn use_slot_of(&mut self, key: &Bytes) -> Result<(), Refusal> {
        self.request.load(self.overlay, self.source, key)
    }

    fn use_all_slots(&mut self) -> Result<bool, Refusal> {
        if self.may_span {
            self.used = SlotUse::Several;
        }
        self.source.with_machine(|shard| {
            let owned = shard.ownership.owned();
            if owned.contains_all(&SlotSet::all()) {
                return shard.check_listable().map(|()| true);
            }
            let foreign = (0..SLOTS).find(|slot| !owned.contains(Slot(*slot)));
            foreign
                .filter(|_| self.may_span)
                .map_or(Ok(false), |slot| Err(Refusal::ForeignKey { slot }))
        })
    }

    fn scan(&mut self, scan: &Scan) -> Result<Keys, Refusal> {
        Ok(self.overlay.scan(self.source, scan))
    }

    fn size(&mut self, database: Database) -> Result<u64, Refusal> {
        Ok(self.overlay.size(self.source, database))
    }

    /// Only a prepared batch can log a flush among other writes.
    fn flush(&mut self, _: Option<Database>) -> Result<bool, Refusal> {
        if self.may_span { Err(Refusal::Postponed(Postponed::Coordinator)) } else { Ok(false) }
    }

    fn swap(&mut self, _: SwapDatabases) -> Result<bool, Refusal> {
        if self.may_span { Err(Refusal::Postponed(Postponed::Coordinator)) } else { Ok(false) }
    }
}
