//! Three machines that run cross-shard batches, for the tests of the child modules.

mod atomicity;
mod beside_locks;
mod bulk_steps;
mod clocks;
mod equivalence;
mod listings;
mod net_growth;
mod overdue;
mod record_maps;
mod swaps;
mod transferred;
mod undone;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use proptest::sample::select;

use self::equivalence::{TAGS, any_line};
use super::call_rows::redis;
use super::script_rules::{Commands, eval, script};
use super::{apply, at, config, level_from};
use crate::codec::log_record::{decode_batch, encode_batch};
use crate::redis::command_table;
use crate::redis::plan::lowering::{Lowered, PendingReply};
use crate::redis::plan::{Context, Plan};
use crate::redis::scripts::as_step;
use crate::shard::machine::{
    CrossBatch, CrossOutcome, CrossRequest, CrossRun, HeldOverlay, HeldShards, Machine,
    MachineConfig, OverlayAnswer, OverlayRequest, ScriptEnvironment, ScriptOutcome, ShardSource,
    TransferState,
};
use crate::testing::mutant::{Safeguard, disable};
use crate::types::batch_commit::{
    CommitDecision, CommitId, CommitVote, OverdueBatches, Participant,
};
use crate::types::commands::fields::{CacheSettings, Limits};
use crate::types::commands::{CommitRecord, Prepare, PrepareBody, ScriptUser, TransferRoute};
use crate::types::slot::slot_of;
use crate::types::*;

/// The last one is remote: its messages are encoded.
const SHARDS: [ShardId; 3] = [ShardId(0), ShardId(1), ShardId(2)];
const HELD_INDEX: u64 = 7;

/// The keys `b`, `c` and `a` belong to shards 0, 1 and 2.
fn shard_of(slot: Slot) -> usize {
    usize::from(slot.0) * SHARDS.len() / usize::from(SLOTS)
}

fn machine_with(owned: SlotSet) -> Machine {
    let machine = Machine::new(MachineConfig { owned, ..config(64 << 20) });
    // Its limit on memory fits the table of an `LCS` of two long strings.
    let sizes = SizeLimits { request_bytes: 3 << 20, ..SizeLimits::NONE };
    let machine = machine.with_eviction(SetEviction { sizes, ..SetEviction::default() });
    Machine { wall_offset_ms: Some(1_700_000_000_000), ..machine }
}

impl ShardSource for Machine {
    fn with_machine<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        read(self)
    }

    fn reserve_memory(&self, _: usize, _: usize) -> bool {
        true
    }
}

struct ThreeShards {
    machines: [Machine; 3],
    overlays: RefCell<BTreeMap<ShardId, HeldOverlay>>,
    /// The shards that the routing lists.
    listed: Vec<ShardId>,
    silent: Option<ShardId>,
    now_ms: u64,
    /// How long after a batch was closed its shards are held.
    held_us: u64,
    batches: u64,
    /// The quota of each shard, logical bytes.
    quota: u64,
    /// `None` if all values travel inside their batch.
    transfers: Option<BTreeMap<TransferRoute, TransferState>>,
}

impl ScriptEnvironment for ThreeShards {
    fn now_us(&self) -> u64 {
        self.held_us
    }

    fn is_killed(&self, _: u64) -> bool {
        false
    }

    fn on_finished(&self, _: ScriptOutcome, _: u64) {}

    fn report_fault(&self, detail: &str) {
        panic!("{detail}");
    }
}

fn sent<T>(
    message: &T,
    encode: fn(&T, &mut BytesMut),
    decode: fn(&mut Bytes) -> Result<T, wire::Error>,
) -> T {
    let mut out = BytesMut::new();
    encode(message, &mut out);
    let mut input = out.freeze();
    assert!(decode(&mut input.slice(..input.len() - 1)).is_err(), "a message that ends early");
    let decoded = decode(&mut input).unwrap();
    assert!(input.is_empty());
    decoded
}

impl HeldShards for ThreeShards {
    fn owner(&self, slot: Slot) -> Option<ShardId> {
        Some(SHARDS[shard_of(slot)])
    }

    fn all_shards(&self) -> Vec<ShardId> {
        self.listed.clone()
    }

    fn excess_bytes(&self) -> u64 {
        let bytes: u64 = self.machines.iter().map(Machine::bytes).sum();
        bytes.saturating_sub(self.quota.saturating_mul(3))
    }

    fn transfer_state(&self, route: &TransferRoute) -> TransferState {
        let Some(known) = &self.transfers else { return TransferState::Unavailable(None) };
        known.get(route).cloned().unwrap_or(TransferState::Missing)
    }

    fn quota(&self, _: ShardId) -> u64 {
        self.quota
    }

    fn overdue(&self, shard: ShardId) -> Option<Arc<OverdueBatches>> {
        self.machines[usize::from(shard.0)].overdue_batches().map(Arc::new)
    }

    fn is_local(&self, shard: ShardId) -> bool {
        shard != SHARDS[2]
    }

    fn ask(&self, requests: Vec<(ShardId, OverlayRequest)>) -> Vec<Option<OverlayAnswer>> {
        let mut overlays = self.overlays.borrow_mut();
        let ask = |(shard, request): (ShardId, OverlayRequest)| {
            let new = HeldOverlay::new(self.stamp_ms(shard.0.into()), ClockUpdate::default());
            let (overlay, machine) =
                (overlays.entry(shard).or_insert(new), &self.machines[usize::from(shard.0)]);
            if self.is_local(shard) {
                return Some(overlay.answer(machine, request));
            }
            let answer = overlay
                .answer(machine, sent(&request, OverlayRequest::encode, OverlayRequest::decode));
            // The network repeats it.
            overlay.answer(machine, request);
            (self.silent != Some(shard))
                .then(|| sent(&answer, OverlayAnswer::encode, OverlayAnswer::decode))
        };
        requests.into_iter().map(ask).collect()
    }
}

fn batch_of(writes: Vec<Write>) -> CrossBatch {
    let request = |write| CrossRequest { write, growth: 0, may_predate_loss: false };
    CrossBatch { requests: writes.into_iter().map(request).collect(), closed_us: 0 }
}

impl ThreeShards {
    fn new() -> Self {
        Self::at(Level::MAX)
    }

    fn at(level: Level) -> Self {
        let slots_of = |at| (0..SLOTS).map(Slot).filter(|slot| shard_of(*slot) == at).collect();
        let (machines, overlays) = (
            [0, 1, 2].map(|at| Machine { level, ..machine_with(slots_of(at)) }),
            RefCell::default(),
        );
        ThreeShards {
            machines,
            overlays,
            listed: SHARDS.into(),
            silent: None,
            now_ms: 0,
            held_us: 0,
            batches: 0,
            quota: 64 << 20,
            transfers: None,
        }
    }

    /// With wall times that are so many milliseconds ahead.
    fn with_clocks(ahead_ms: [i64; 3]) -> Self {
        let mut three = ThreeShards::new();
        for (at, ahead_ms) in ahead_ms.into_iter().enumerate() {
            let offset_ms = 1_700_000_000_000 + ahead_ms - three.stamp_ms(at).cast_signed();
            three.machines[at].wall_offset_ms = Some(offset_ms);
        }
        three
    }

    /// Each shard has its own log time.
    fn stamp_ms(&self, shard: usize) -> u64 {
        self.now_ms + 10_000 * shard as u64
    }

    fn log(&mut self, shard: ShardId, record: CommitRecord) -> Reply {
        let entry = at(self.stamp_ms(shard.0.into()), vec![Command::from(record).into()]);
        let (entry, mut replies) = (decode_batch(encode_batch(&entry)).unwrap(), Vec::new());
        self.machines[usize::from(shard.0)].apply_at(HELD_INDEX + 1, &entry, &mut replies);
        replies.remove(0)
    }

    fn prepare(&mut self, run: &CrossRun) -> CommitId {
        let prepared = self.machines.iter().flat_map(Machine::all_prepared);
        let beside = Vec::from_iter(prepared.map(|prepare| prepare.batch));
        self.overlays.take();
        self.batches += 1;
        let batch = CommitId { seed: 1, counter: self.batches };
        for (shard, effects) in &run.shards {
            let participant =
                |shard: &ShardId| Participant { shard: *shard, generation: Generation(1) };
            let participants = run.shards.keys().map(participant).collect();
            let body = PrepareBody {
                after_index: HELD_INDEX,
                beside: beside.clone(),
                ..effects.body.clone()
            };
            let prepare = Prepare { batch, participants, epoch: RoutingEpoch(1), body };
            self.log(*shard, CommitRecord::Prepare(Arc::new(prepare)));
        }
        batch
    }

    /// Whether all participants have committed.
    fn commit(&mut self, run: &CrossRun) -> bool {
        let batch = self.prepare(run);
        self.finish(run, batch)
    }

    fn finish(&mut self, run: &CrossRun, batch: CommitId) -> bool {
        let finish =
            CommitRecord::Finish { batch, decision: CommitDecision::Commit { witness: None } };
        run.shards.keys().all(|shard| {
            self.log(*shard, finish.clone()) == Reply::Vote(Box::new(CommitVote::Committed))
        })
    }

    fn run(&mut self, writes: Vec<Write>) -> CrossRun {
        let run = batch_of(writes).run(None, self, &mut Commands);
        assert!(self.commit(&run), "{run:?}");
        run
    }

    /// The replies of `EXEC`.
    fn exec(&mut self, lines: &str) -> Vec<RespValue> {
        let (write, pending) = multi(lines, None);
        rendered(pending, reply_of(&self.run(vec![write]).outcomes[0]))
    }
}

fn reply_of(outcome: &CrossOutcome) -> Reply {
    let CrossOutcome::Replied(reply) = outcome else { panic!("{outcome:?}") };
    reply.clone()
}

/// A transaction of commands with `; ` between them.
fn multi(lines: &str, user: Option<&ScriptUser>) -> (Write, Vec<PendingReply>) {
    let (limits, consistency) = (&Limits::default(), Consistency::Linearizable);
    let context = Context { limits, now_ms: 0, consistency, database: Database::ZERO };
    let (mut steps, mut pending) = (Vec::new(), Vec::new());
    for line in lines.split("; ") {
        let args: Vec<Bytes> = line.split(' ').map(|word| word.to_owned().into()).collect();
        let row = command_table::resolve(&args).expect(line).expect(line);
        let plan = match row.plan(&args, &context) {
            Ok(Plan::Operation { .. } | Plan::Procedure(_) | Plan::Script(_)) => {
                as_step(row, &args, &context, user.cloned())
            }
            other => other,
        };
        let Lowered::Joined(reply) = plan.unwrap_or_else(Plan::Reply).lower(&mut steps) else {
            panic!("{line}")
        };
        pending.push(reply);
    }
    for step in &mut steps {
        if let TransactionStep::Write(command) = step {
            command.stamp(limits, &CacheSettings::default());
        }
    }
    (Command::Transaction(Transaction::new(Vec::new(), steps)).into(), pending)
}

fn write_of(lines: &str) -> Write {
    multi(lines, None).0
}

fn rendered(pending: Vec<PendingReply>, reply: Reply) -> Vec<RespValue> {
    let replies = match reply {
        Reply::Transaction(replies) => replies,
        Reply::Resp(of_script) => return vec![of_script.unpack()],
        other => panic!("{other:?}"),
    };
    let mut results = replies.into_iter().map(|reply| ShardAnswer::from(reply).into_result());
    pending.into_iter().map(|reply| reply.render(&mut results)).collect()
}

#[test]
fn the_record_that_commits_a_large_flush_takes_long() {
    let decision = CommitDecision::Commit { witness: None };
    for (lines, is_long) in [("flushdb", true), ("flushall", false), ("select 2; flushdb", false)] {
        let mut three = ThreeShards::new();
        let sets = String::from_iter((0..9).map(|n| format!("set {{b}}{n} v; ")));
        three.run(vec![script(0, &format!("{sets}select 1; {sets}ping")).command.into()]);
        let run = batch_of(vec![script(0, lines).command.into()]).run(None, &three, &mut Commands);
        let finish = Command::from(CommitRecord::Finish { batch: three.prepare(&run), decision });
        let _tiny = crate::testing::tiny::enable();
        assert_eq!(three.machines[0].takes_long(&at(0, vec![finish.into()])), is_long, "{lines}");
    }
}

fn numbers<const N: usize>(numbers: [i64; N]) -> [RespValue; N] {
    numbers.map(RespValue::Integer)
}
