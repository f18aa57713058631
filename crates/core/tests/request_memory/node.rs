//! Three full shards of a node in a container of 256 MiB, and the ways of a request to them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use raftcache_core::redis::command_table;
use raftcache_core::redis::plan::lowering::Lowered;
use raftcache_core::redis::plan::{Context, Plan};
use raftcache_core::redis::scripts::{ScriptPlan, as_step};
use raftcache_core::shard::machine::{
    CrossBatch, CrossOutcome, CrossRequest, HeldOverlay, HeldShards, Machine, MachineConfig,
    OverlayAnswer, OverlayRequest, ScriptBatch, ScriptEnvironment, ScriptOutcome, ShardSource,
    anchor,
};
use raftcache_core::types::batch_commit::{CommitDecision, CommitId, CommitVote, Participant};
use raftcache_core::types::commands::fields::{CacheSettings, Limits};
use raftcache_core::types::commands::{CommitRecord, Prepare, PrepareBody, TransactionMode};
use raftcache_core::types::script::{Abort, Interpreter, Invocation, ScriptHost};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::*;

pub const MIB: usize = 1 << 20;
/// `limits.request_max` and `limits.value_max` of that node.
pub const REQUEST_BYTES: usize = 5 * MIB;
const NODE_BYTES: u64 = 44 << 20;
const SHARD_BYTES: u64 = NODE_BYTES / 6;
const FILLER_BYTES: usize = MIB;
/// A hash tag of each shard.
pub const TAGS: [&str; 3] = ["b", "c", "a"];
const HELD_INDEX: u64 = 7;
const CLOCK: ClockUpdate = ClockUpdate {
    wall_offset_unknown: false,
    wall_offset_ms: Some(1_700_000_000_000),
    counted_ms: None,
};

/// The words of a command.
pub type Line = Vec<Bytes>;

pub fn line(text: &str) -> Line {
    text.split(' ').map(|word| word.to_owned().into()).collect()
}

fn shard_of(slot: Slot) -> usize {
    usize::from(slot.0) * TAGS.len() / usize::from(SLOTS)
}

fn limits() -> Limits {
    Limits::default().within(RequestLimits::new(REQUEST_BYTES, REQUEST_BYTES))
}

fn planned(line: &Line) -> Plan {
    let consistency = Consistency::Linearizable;
    let context = Context { limits: &limits(), now_ms: 0, consistency, database: Database::ZERO };
    let row = command_table::resolve(line).unwrap().unwrap();
    let plan = match row.plan(line, &context) {
        Ok(Plan::Operation { .. } | Plan::Procedure(_) | Plan::Script(_)) if row.name != "eval" => {
            as_step(row, line, &context, None)
        }
        other => other,
    };
    plan.unwrap_or_else(Plan::Reply)
}

/// The steps of commands. One that its node refuses has none.
pub fn steps_of(lines: &[Line]) -> Vec<TransactionStep> {
    let mut steps = Vec::new();
    for line in lines {
        assert!(matches!(planned(line).lower(&mut steps), Lowered::Joined(_)), "{:?}", line[0]);
    }
    for step in &mut steps {
        if let TransactionStep::Write(command) = step {
            command.stamp(&limits(), &CacheSettings::default());
        }
    }
    steps
}

pub fn transaction(lines: &[Line], mode: TransactionMode) -> Command {
    let mut steps = steps_of(lines);
    if mode == TransactionMode::Pipeline {
        let calls = steps.iter_mut().filter_map(TransactionStep::call_mut);
        calls.for_each(|call| call.origin = CallOrigin::Pipeline);
    }
    Command::Transaction(Transaction { steps, mode, ..Transaction::default() })
}

/// A script of the first shard. It calls `Node::script`.
pub fn script() -> Command {
    let Plan::Script(ScriptPlan::Eval(script)) = planned(&line("eval lines 1 {b}")) else {
        panic!("EVAL is a script")
    };
    let mut command = Command::Script(script);
    command.stamp(&limits(), &CacheSettings::default());
    command
}

struct Calls<'a>(&'a [Line]);

impl Interpreter for Calls<'_> {
    fn run(&mut self, _: Invocation<'_>, host: &mut dyn ScriptHost) -> Result<RespValue, Abort> {
        for line in self.0 {
            host.call(line, false).map_err(|_| Abort::Halted)?;
        }
        Ok(RespValue::OK)
    }
}

pub struct Node {
    pub machines: [Machine; 3],
    /// The commands that every script calls.
    pub script: Vec<Line>,
    /// The scripts of another shard have the node's memory for large overlays.
    pub is_overlay_taken: bool,
    overlays: RefCell<BTreeMap<ShardId, HeldOverlay>>,
    batches: u64,
}

/// One shard of a node.
struct Shard<'a>(&'a Machine, bool);

impl ShardSource for Shard<'_> {
    fn with_machine<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        read(self.0)
    }

    fn reserve_memory(&self, _: usize, _: usize) -> bool {
        self.1
    }
}

/// Its clock stands still.
macro_rules! timeless_environment {
    ($of:ty) => {
        impl ScriptEnvironment for $of {
            fn now_us(&self) -> u64 {
                0
            }

            fn is_killed(&self, _: u64) -> bool {
                false
            }

            fn on_finished(&self, _: ScriptOutcome, _: u64) {}

            fn report_fault(&self, detail: &str) {
                panic!("{detail}");
            }
        }
    };
}

timeless_environment!(Shard<'_>);
timeless_environment!(Node);

impl HeldShards for Node {
    fn owner(&self, slot: Slot) -> Option<ShardId> {
        Some(ShardId(shard_of(slot).try_into().unwrap()))
    }

    fn all_shards(&self) -> Vec<ShardId> {
        (0..3).map(ShardId).collect()
    }

    fn quota(&self, shard: ShardId) -> u64 {
        self.machines[usize::from(shard.0)].bytes_max()
    }

    fn is_local(&self, shard: ShardId) -> bool {
        shard != ShardId(2)
    }

    fn ask(&self, requests: Vec<(ShardId, OverlayRequest)>) -> Vec<Option<OverlayAnswer>> {
        let mut overlays = self.overlays.borrow_mut();
        let ask = |(shard, request): (ShardId, OverlayRequest)| {
            let overlay = overlays.entry(shard).or_insert_with(|| HeldOverlay::new(0, CLOCK));
            let source = Shard(&self.machines[usize::from(shard.0)], !self.is_overlay_taken);
            if self.is_local(shard) {
                return Some(overlay.answer(&source, request));
            }
            let mut out = BytesMut::new();
            request.encode(&mut out);
            let request = OverlayRequest::decode(&mut out.split().freeze()).unwrap();
            overlay.answer(&source, request).encode(&mut out);
            Some(OverlayAnswer::decode(&mut out.freeze()).unwrap())
        };
        requests.into_iter().map(ask).collect()
    }
}

fn batch_of(writes: Vec<Write>) -> Batch {
    Batch { clock: CLOCK, writes, ..Batch::default() }
}

impl Node {
    pub fn empty(level: Level) -> Self {
        let machine = |at| {
            let owned = (0..SLOTS).map(Slot).filter(|slot| shard_of(*slot) == at).collect();
            let config = MachineConfig {
                bytes_max: SHARD_BYTES,
                hash_seed: 1,
                owned,
                versions_from: 0,
                migrations_after: MigrationId::default(),
                level,
            };
            let bytes = REQUEST_BYTES as u32;
            let sizes =
                SizeLimits { node_bytes: NODE_BYTES, value_bytes: bytes, request_bytes: bytes };
            Machine::new(config).with_eviction(SetEviction { sizes, ..SetEviction::default() })
        };
        Node {
            machines: [0, 1, 2].map(machine),
            script: Vec::new(),
            is_overlay_taken: false,
            overlays: RefCell::default(),
            batches: 0,
        }
    }

    /// Fills a shard. Its keys share their pages, which is quick, and an eviction gives a request no memory back.
    pub fn fill(&mut self, shard: usize) {
        let key = format!("{{{}}}filler", TAGS[shard]);
        self.alone(&line(&format!("setrange {key}0 {FILLER_BYTES} x")));
        for n in 0..=SHARD_BYTES as usize / FILLER_BYTES {
            self.alone(&line(&format!("copy {key}{n} {key}{}", n + 1)));
        }
        assert!(self.machines[shard].stats().evictions > 0);
    }

    /// The keys and bytes of each shard.
    pub fn contents(&self) -> [(u64, u64); 3] {
        self.machines.each_ref().map(|machine| (machine.keys(), machine.bytes()))
    }

    /// Applies one log entry.
    pub fn apply(&mut self, shard: usize, writes: Vec<Write>, is_long: bool) -> Vec<Reply> {
        let (batch, mut replies) = (batch_of(writes), Vec::new());
        let machine = &mut self.machines[shard];
        let mut apply = |machine: &mut Machine| {
            machine.apply_at(HELD_INDEX + 1, &batch, &mut replies);
        };
        if is_long {
            machine.as_long(apply)
        } else {
            apply(machine)
        }
        drop(machine.take_garbage());
        replies
    }

    /// Applies the writes of one shard as a leader does: one entry for all, and a long one for each that needs it.
    pub fn write_all(&mut self, commands: &[Command]) -> Vec<Reply> {
        let shard = shard_of(anchor(&commands[0]));
        if commands[0].has_script() {
            return self.run_scripts(shard, commands);
        }
        let writes = commands.iter().cloned().map(Write::from).collect();
        let is_long = commands.iter().map(Command::positions).sum::<usize>() > 1_024;
        let replies = self.apply(shard, writes, is_long);
        let finish = |(reply, command): (Reply, &Command)| match reply {
            Reply::Refused(Refusal::NeedsLong) => {
                self.apply(shard, vec![command.clone().into()], true).remove(0)
            }
            reply => reply,
        };
        replies.into_iter().zip(commands).map(finish).collect()
    }

    pub fn write(&mut self, command: Command) -> Reply {
        self.write_all(&[command]).remove(0)
    }

    fn run_scripts(&mut self, shard: usize, commands: &[Command]) -> Vec<Reply> {
        let mut commands = commands.to_vec();
        for command in &mut commands {
            // As after the leader has asked for quota.
            if let Command::Script(script) = command {
                script.growth = 1;
            }
        }
        let batch = batch_of(commands.into_iter().map(Write::from).collect());
        let run = ScriptBatch { after_index: HELD_INDEX, batch }
            .run(&Shard(&self.machines[shard], !self.is_overlay_taken), &mut Calls(&self.script));
        self.apply(shard, run.writes, run.is_long)
    }

    /// Runs one command whose keys share a shard. Returns whether it has succeeded.
    pub fn alone(&mut self, line: &Line) -> bool {
        let mut steps = steps_of(std::slice::from_ref(line));
        let reply = match steps.len() {
            0 => return false,
            1 => match steps.remove(0) {
                TransactionStep::Write(command) if !command.has_script() => self.write(command),
                TransactionStep::Read(query) => Reply::Read(Box::new(self.read(query))),
                script => self.span(Command::Transaction(Transaction::new(vec![], vec![script]))),
            },
            // `OBJECT ENCODING` has a step that fails on a collection.
            _ => match self.write(Command::Transaction(Transaction::new(Vec::new(), steps))) {
                Reply::Transaction(replies) => return replies.iter().any(has_succeeded),
                reply => reply,
            },
        };
        has_succeeded(&reply)
    }

    fn read(&self, query: Query) -> Answer {
        let machine = &self.machines[query.key().map_or(0, |key| shard_of(slot_of(key)))];
        let mut late = Vec::new();
        let mut answers = machine.read_all_lazily(&[query], 0, true, |_| {}, &mut late).unwrap();
        late.into_iter().for_each(|late| late.finish_within(&mut answers, REQUEST_BYTES));
        answers.remove(0)
    }

    /// Runs and commits a request as the coordinator does.
    pub fn span(&mut self, command: Command) -> Reply {
        match self.span_all(vec![command]).remove(0) {
            CrossOutcome::Replied(reply) => reply,
            other => panic!("{other:?}"),
        }
    }

    /// Runs and commits one batch.
    pub fn span_all(&mut self, commands: Vec<Command>) -> Vec<CrossOutcome> {
        let request = |command: Command| CrossRequest {
            write: command.into(),
            growth: 1,
            may_predate_loss: false,
        };
        let batch =
            CrossBatch { requests: commands.into_iter().map(request).collect(), closed_us: 0 };
        let run = batch.run(None, self, &mut Calls(&self.script));
        self.overlays.take();
        self.batches += 1;
        let batch = CommitId { seed: 1, counter: self.batches };
        let participant =
            |shard: &ShardId| Participant { shard: *shard, generation: Generation(1) };
        let participants = Vec::from_iter(run.shards.keys().map(participant));
        for (shard, effects) in run.shards {
            let body = PrepareBody { after_index: HELD_INDEX, ..effects.body };
            let participants = participants.clone();
            let prepare = Prepare { batch, participants, epoch: RoutingEpoch(1), body };
            let record = Command::from(CommitRecord::Prepare(Arc::new(prepare)));
            self.apply(shard.0.into(), vec![record.into()], true);
        }
        let decision = CommitDecision::Commit { witness: None };
        for Participant { shard, .. } in participants {
            let finish = Command::from(CommitRecord::Finish { batch, decision });
            // A swap takes several records.
            let mut vote = Reply::Vote(Box::new(CommitVote::Committing));
            while vote == Reply::Vote(Box::new(CommitVote::Committing)) {
                vote = self.apply(shard.0.into(), vec![finish.clone().into()], true).remove(0);
            }
            assert_eq!(vote, Reply::Vote(Box::new(CommitVote::Committed)));
        }
        run.outcomes
    }
}

pub fn has_succeeded(reply: &Reply) -> bool {
    // No error is that long, and a large reply is not worth unpacking.
    let is_error = |packed: &PackedResp| {
        packed.heap_bytes() < 1_024 && matches!(packed.unpack(), RespValue::Error(_))
    };
    match reply {
        Reply::Refused(_) => false,
        Reply::Resp(packed) => !is_error(packed),
        Reply::Transaction(replies) => replies.iter().all(has_succeeded),
        Reply::Read(answer) => match &**answer {
            Answer::Resp(packed, _) => !is_error(packed),
            other => *other != Answer::WrongKind,
        },
        _ => true,
    }
}
