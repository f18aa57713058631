//! The coordinator's exchanges with the overlays of one batch. A request is kept or rolled back without a round trip:
//! the next message to each of its shards says which.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::overlay_message::{
    BROKEN, OverlayAnswer, OverlayRequest, OverlayTask, RequestStart, TaskResult,
};
use super::reply_history::ReplyHistory;
use super::speculation::Speculation;
use super::transfer_state::TransferState;
use crate::shard::machine::budgets::request_memory::MemoryElsewhere;
use crate::shard::machine::scripts::host::ScriptEnvironment;
use crate::types::batch_commit::{OverdueBatches, ShardMask};
use crate::types::commands::{ScriptSettings, TransferRoute};
use crate::types::{Postponed, Refusal, Reply, ShardId, Slot, SlotSet};

/// Each shard slews to within half of this of the wall clock. It bounds how early a moved key expires.
const WALL_ERROR_MS_MAX: u64 = 100;

/// What a batch needs from outside the core. The routing must not change during a run.
pub trait HeldShards: ScriptEnvironment {
    fn owner(&self, slot: Slot) -> Option<ShardId>;

    fn all_shards(&self) -> Vec<ShardId>;

    /// The logical bytes that the routing gives a shard.
    fn quota(&self, shard: ShardId) -> u64;

    /// The logical bytes by which this node's data is too large, if no eviction will remove them.
    fn excess_bytes(&self) -> u64 {
        0
    }

    /// The batches that a held shard still has prepared.
    fn overdue(&self, _shard: ShardId) -> Option<Arc<OverdueBatches>> {
        None
    }

    /// Whether a large value was sent ahead of the batch.
    fn transfer_state(&self, _route: &TransferRoute) -> TransferState {
        TransferState::Unavailable(None)
    }

    /// Whether the overlay of a held shard is on this node.
    fn is_local(&self, shard: ShardId) -> bool;

    /// Whether some shard has no replica on this node. Only then does a batch speculate.
    fn lacks_replicas(&self) -> bool {
        false
    }

    /// The earlier replies, from which a batch guesses. Without them it does not speculate.
    fn reply_history(&self) -> Option<&RefCell<ReplyHistory>> {
        None
    }

    /// Whether the batch is known to have asked this shard for its hold.
    fn is_held(&self, _shard: ShardId) -> bool {
        false
    }

    /// Asks distinct shards in parallel, and blocks for one answer of each. Holds a shard at its first use. `None` if the
    /// shard is silent or its hold has lapsed.
    fn ask(&self, requests: Vec<(ShardId, OverlayRequest)>) -> Vec<Option<OverlayAnswer>>;
}

#[derive(Default)]
struct OverlayLink {
    sequence: u64,
    /// The overlay knows the current request.
    has_started: bool,
    keeps_previous: bool,
    written_bytes: u64,
    /// Bytes that the current request has allocated there.
    allocated: usize,
    /// An answer is missing, so the overlay's state is unknown. Its admitted requests can still be prepared.
    is_silent: bool,
    /// When its first answer came, by the environment's clock.
    held_us: u64,
    /// It has answered an `Open`.
    is_opened: bool,
    /// The wall time of its stamp, from that answer.
    wall_ms: Option<u64>,
}

impl OverlayLink {
    fn end_request(&mut self, keeps: bool) {
        if self.has_started {
            (self.has_started, self.keeps_previous) = (false, keeps);
            (self.written_bytes, self.allocated) = (0, 0);
        }
    }
}

pub(super) struct OverlayLinks<'a> {
    pub(super) env: &'a dyn HeldShards,
    run: u64,
    closed_us: u64,
    links: BTreeMap<ShardId, OverlayLink>,
    /// Time spent waiting for holds.
    pub(super) waited_us: u64,
    /// No further request may run.
    pub(super) is_full: bool,
    pub(super) current: RequestUse,
    /// See `HeldShards::lacks_replicas`.
    lacks_replicas: bool,
    /// Set if the batch runs in passes.
    pub(super) speculation: Option<Box<Speculation<'a>>>,
}

/// What the current request has used so far.
#[derive(Default)]
pub(super) struct RequestUse {
    pub(super) script: Option<ScriptSettings>,
    pub(super) checks_edits: bool,
    pub(super) seed: u64,
    /// Its participants, and the slots to lock there.
    pub(super) slots: BTreeMap<ShardId, SlotSet>,
    pub(super) has_all_slots: bool,
    /// The shards of its first run, if it is a retry with a remembered reply.
    pub(super) first_run: Option<ShardMask>,
    pub(super) has_popped: bool,
    /// Bytes of the operands that were copied for the request's spanning steps.
    pub(super) copied_bytes: usize,
    pub(super) sharing: Sharing,
    /// See `ScriptKeys::excused_us`.
    pub(super) excused_us: u64,
}

/// How the shards that run steps of one request divide its limits on memory and replies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Sharing {
    /// They run in parallel, each with all that is left. For the single commands of a script.
    #[default]
    Whole,
    /// They run in parallel, each with an equal share.
    Equal,
    /// They run one after the other, because an equal share was too small.
    InTurn,
}

impl<'a> OverlayLinks<'a> {
    pub(super) fn new(
        env: &'a dyn HeldShards,
        run: u64,
        closed_us: u64,
        speculation: Option<Box<Speculation<'a>>>,
    ) -> Self {
        let (links, current) = Default::default();
        OverlayLinks {
            env,
            run,
            closed_us,
            links,
            waited_us: 0,
            is_full: false,
            current,
            lacks_replicas: env.lacks_replicas(),
            speculation,
        }
    }

    /// Makes the slot one to lock, and returns its shard.
    pub(super) fn use_slot(&mut self, slot: Slot) -> Result<ShardId, Refusal> {
        let shard = self.env.owner(slot).ok_or(Refusal::ForeignKey { slot: slot.0 })?;
        // The overlay would refuse it too, but that may take a round trip.
        if self.env.overdue(shard).is_some_and(|overdue| overdue.locked.contains(slot)) {
            return Err(Refusal::SlotLocked);
        }
        self.current.slots.entry(shard).or_default().insert(slot);
        Ok(shard)
    }

    pub(super) fn is_held(&self, shard: ShardId) -> bool {
        self.links.get(&shard).is_some_and(|link| link.sequence > 0)
    }

    pub(super) fn is_opened(&self, shard: ShardId) -> bool {
        self.links.get(&shard).is_some_and(|link| link.is_opened)
    }

    /// What to add to a time to live that moves between two opened shards, so that its deadline keeps its wall time. The
    /// way back subtracts the same amount, so no error adds up.
    pub(super) fn ttl_shift_ms(&self, from: ShardId, to: ShardId) -> i64 {
        let wall_ms = |shard: ShardId| self.links.get(&shard)?.wall_ms;
        let lead_ms = self.stamp_lead_ms(from);
        let apart_ms_max = WALL_ERROR_MS_MAX + lead_ms.max(self.stamp_lead_ms(to));
        match wall_ms(from).zip(wall_ms(to)) {
            Some((from_ms, to_ms)) if from_ms.abs_diff(to_ms) <= apart_ms_max => {
                from_ms.wrapping_sub(to_ms).cast_signed()
            }
            // The target may count from an earlier stamp, and the key must not expire early.
            _ => i64::try_from(lead_ms).unwrap_or(i64::MAX),
        }
    }

    /// Upper bound of how much later this shard took its stamp than any other.
    fn stamp_lead_ms(&self, shard: ShardId) -> u64 {
        let held_us = self.links.get(&shard).map_or(0, |link| link.held_us);
        held_us.saturating_sub(self.closed_us).div_ceil(1_000)
    }

    /// Keeps the current request's writes on all overlays, or rolls them back.
    pub(super) fn end_request(&mut self, keeps: bool) {
        self.links.values_mut().for_each(|link| link.end_request(keeps));
    }

    /// False if the current pass will be discarded.
    pub(super) fn is_exact(&self) -> bool {
        self.speculation.as_ref().is_none_or(|own| own.is_exact())
    }

    fn exchange(
        &mut self,
        requests: Vec<(ShardId, OverlayRequest)>,
    ) -> Result<Vec<Option<OverlayAnswer>>, Refusal> {
        match &mut self.speculation {
            Some(speculation) => speculation.ask(requests).inspect_err(|_| self.is_full = true),
            None => Ok(self.env.ask(requests)),
        }
    }

    /// Enforces the bounds of speculation while a script runs.
    pub(super) fn poll_speculation(&mut self) -> Result<(), Refusal> {
        let Some(speculation) = &mut self.speculation else { return Ok(()) };
        if speculation.prefers_next_batch() {
            self.is_full = true;
            return Err(Refusal::Postponed(Postponed::NextEntry));
        }
        speculation.poll()
    }

    /// Gives distinct shards a task each, in one round trip.
    pub(super) fn ask(
        &mut self,
        tasks: Vec<(ShardId, OverlayTask)>,
    ) -> Result<Vec<(ShardId, TaskResult)>, Refusal> {
        let shards: Vec<ShardId> = tasks.iter().map(|(shard, _)| *shard).collect();
        self.check_answered(&shards)?;
        if tasks.is_empty() {
            return Ok(Vec::new());
        }
        let holds = shards.iter().any(|shard| !self.is_held(*shard));
        let parallel_shards = self.parallel_shards(shards.len());
        let message = |(shard, task)| (shard, self.message(shard, task, parallel_shards));
        let requests = tasks.into_iter().map(message).collect();
        let waits =
            holds || (self.lacks_replicas && shards.iter().any(|shard| !self.env.is_local(*shard)));
        let asked_us = if waits { self.env.now_us() } else { 0 };
        let mut answers = self.exchange(requests)?.into_iter();
        let answered_us = if waits { self.env.now_us() } else { 0 };
        let total_us = if holds { &mut self.waited_us } else { &mut self.current.excused_us };
        *total_us += answered_us.saturating_sub(asked_us);
        let (mut results, mut refused) = (Vec::with_capacity(shards.len()), None);
        for shard in shards.iter().copied() {
            let link = self.links.entry(shard).or_default();
            if link.sequence == 1 {
                let first_us = self.speculation.as_ref().and_then(|own| own.held_us(shard));
                link.held_us = first_us.unwrap_or(answered_us);
            }
            let answer = answers.next().flatten().inspect(|of| link.allocated = of.allocated);
            let Some(answer) = answer else {
                link.is_silent = true;
                continue;
            };
            match answer.result {
                Ok(result) => {
                    if let TaskResult::Opened { rules, .. } = &result {
                        link.is_opened = true;
                        link.wall_ms = rules.wall_ms;
                    }
                    results.push((shard, result));
                }
                // The request cannot lock that slot, so no other refusal can be its reply.
                Err(
                    unusable @ (Refusal::NotOwner { .. }
                    | Refusal::ForeignKey { .. }
                    | Refusal::SlotLocked),
                ) => refused = Some(unusable),
                Err(refusal) => refused = refused.or(Some(refusal)),
            }
        }
        self.check_answered(&shards)?;
        refused.map_or(Ok(results), Err)
    }

    /// Refuses a request that needs an overlay whose state is unknown.
    fn check_answered(&self, shards: &[ShardId]) -> Result<(), Refusal> {
        let is_silent = |shard: &&ShardId| self.links.get(shard).is_some_and(|link| link.is_silent);
        let silent = shards.iter().find(is_silent);
        silent.map_or(Ok(()), |shard| Err(Refusal::Postponed(Postponed::Silent(*shard))))
    }

    /// Gives distinct shards a task each, in one round trip, and returns their replies. Each task must give a reply.
    pub(super) fn replies(
        &mut self,
        tasks: Vec<(ShardId, OverlayTask)>,
    ) -> Result<Vec<(ShardId, Reply)>, Refusal> {
        let results = self.ask(tasks)?.into_iter();
        let replies = results.map(|(shard, result)| {
            let TaskResult::Replied { reply, has_popped } = result else { return Err(BROKEN) };
            self.current.has_popped |= has_popped;
            Ok((shard, reply))
        });
        replies.collect()
    }

    /// With how many others each of `count` shards that are asked together shares the limits.
    pub(super) fn parallel_shards(&self, count: usize) -> usize {
        if self.current.sharing == Sharing::Equal { count.saturating_sub(1) } else { 0 }
    }

    fn message(
        &mut self,
        shard: ShardId,
        task: OverlayTask,
        parallel_shards: usize,
    ) -> OverlayRequest {
        let allocated: usize = self.links.values().map(|link| link.allocated).sum();
        let link = self.links.entry(shard).or_default();
        let elsewhere = MemoryElsewhere { bytes: allocated - link.allocated, parallel_shards };
        let start = (!link.has_started).then(|| RequestStart {
            keeps_previous: link.keeps_previous,
            script: self.current.script.map(Box::new),
            checks_edits: self.current.checks_edits,
            seed: self.current.seed,
        });
        let sequence = link.sequence;
        (link.has_started, link.sequence) = (true, sequence + 1);
        link.written_bytes = link.written_bytes.saturating_add(task.written_bytes_max());
        let written_bytes = link.written_bytes;
        OverlayRequest { run: self.run, sequence, start, written_bytes, elsewhere, task }
    }
}
