//! Requests over three machines, compared with the same requests on one (INV-9).

mod bulk_steps;
mod clocks;
mod net_growth;
mod overdue;
mod record_maps;
mod swaps;
mod transferred;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use proptest::sample::select;

use super::call_rows::redis;
use super::script_rules::{Commands, eval, script};
use super::{apply, at, config};
use crate::codec::log_record::{decode_batch, encode_batch};
use crate::collection::{StreamId, StreamRef};
use crate::redis::command_table;
use crate::redis::plan::lowering::{Lowered, PendingReply};
use crate::redis::plan::{Context, Plan};
use crate::redis::row::KeyPositions;
use crate::redis::scripts::as_step;
use crate::shard::machine::{
    CrossBatch, CrossOutcome, CrossRequest, CrossRun, HeldOverlay, HeldShards, Machine,
    MachineConfig, OverlayAnswer, OverlayRequest, ScriptEnvironment, ScriptOutcome, ShardSource,
    TransferRoute, TransferState,
};
use crate::testing::mutant::{Safeguard, disable};
use crate::types::batch_commit::{
    CommitDecision, CommitId, CommitVote, OverdueBatches, Participant,
};
use crate::types::commands::fields::{CacheSettings, Limits};
use crate::types::commands::{CommitRecord, Prepare, PrepareBody, ScriptUser};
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
    let machine = Machine::new(MachineConfig { level: Level::THREE, owned, ..config(64 << 20) });
    // Its limit on memory fits the table of an `LCS` of two long strings.
    let sizes = SizeLimits { request_bytes: 3 << 20, ..SizeLimits::NONE };
    let machine = machine.with_eviction(SetEviction { sizes, ..SetEviction::default() });
    Machine { wall_offset_ms: Some(1_700_000_000_000), ..machine }
}

impl ShardSource for Machine {
    fn with_machine<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        read(self)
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
        let slots_of = |at| (0..SLOTS).map(Slot).filter(|slot| shard_of(*slot) == at).collect();
        let (machines, overlays) =
            ([0, 1, 2].map(|at| machine_with(slots_of(at))), RefCell::default());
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

    /// At level 4, with wall times that are so many milliseconds ahead.
    fn at_level_four(ahead_ms: [i64; 3]) -> Self {
        let mut three = ThreeShards::new();
        for (at, ahead_ms) in ahead_ms.into_iter().enumerate() {
            let offset_ms = 1_700_000_000_000 + ahead_ms - three.stamp_ms(at).cast_signed();
            three.machines[at].level = Level::FOUR;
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

fn numbers<const N: usize>(numbers: [i64; N]) -> [RespValue; N] {
    numbers.map(RespValue::Integer)
}

/// `L`, `S`, `Z`, `X` and `T` stand for keys that mostly hold one type, `K` for any key, `V` for a value, `N` for a number.
const SAMPLES: &str = "set T V; set T V px 25; append T 7; incr T; pexpire K 35; pttl K; del K K; exists K K; mget T T; \
    mset T V T V; msetnx T V T V; rename K K; renamenx K K; copy K K; copy K K replace; copy K K db 1; dbsize; \
    sort L alpha store K; sort Z by {a}* get # get {c}*->x desc store L; sort_ro S alpha limit N 2; \
    pfadd K V; pfcount K K; pfmerge K K K; lcs T T idx; geoadd Z N N V; georadius Z N N 900 km store K; \
    georadiusbymember Z x 900 km storedist Z; geosearchstore Z Z frommember x byradius 900 km; \
    bitop xor T T T; bitop not T T; rpush L V V V; lmove L L left right; lmove L L right up; blmove L L right right 0; \
    rpoplpush L L; brpoplpush L L 0; brpoplpush L L -1; blpop L L 0; brpop L L L 0; lmpop 2 L L left count N; \
    blmpop 0 2 L L right; sadd S V V N; smove S S V; sinter S S; sunion S S S; sdiff S S; sintercard 2 S S; \
    sinterstore S S S; sunionstore K S S; sdiffstore S S S; zadd Z N V N V; zmpop 2 Z Z min count N; bzmpop 0 2 Z Z max; \
    bzpopmin Z Z 0; bzpopmax Z Z 0; zunion 2 Z S withscores; zinter 2 Z Z; zdiff 2 Z Z; zintercard 2 Z Z; \
    zunionstore Z 2 Z Z weights N N; zinterstore Z 2 Z S; zdiffstore K 2 Z Z; zrangestore Z Z 0 N; xadd X N f V; \
    xread count 2 streams X X N 0; xread streams X X $ x; hset K V V; xgroup create X g 0; \
    xreadgroup group g c streams X X > >; xreadgroup group g d streams X X 0 >; xack X g N";
/// They need level 4. `a`, `b` and `c` belong to three shards. Every failing write has an earlier key that it could change.
const JSON_SAMPLES: &str = "json.mset a $ {} b $.x 1; json.mset a $ {} b $ [0] a $.x 1; set c 1; json.mset a $.x 2 c $ 1; \
    json.mset a $.x 3 b $[1] 1; json.mset a $.x 4 b $ x; json.mset a $.x 5 b $; json.mget a b $[; json.mget b a c a $.x; \
    json.mset b $[0] 6 a $.y 7";
const FAMILIES: [&str; 5] = ["L", "S", "Z", "X", "T"];
const TAGS: [&str; 4] = ["a", "b", "c", "d"];

fn any_line() -> impl Strategy<Value = String> {
    (select(Vec::from_iter(SAMPLES.split("; "))), any::<[u16; 10]>()).prop_map(|(sample, draws)| {
        let fill = |(word, draw): (&str, usize)| match word {
            "N" => (draw % 9).to_string(),
            "V" => ["x", "y", "7", "LONG"][draw % 4].to_owned(),
            _ if word != "K" && !FAMILIES.contains(&word) => word.to_owned(),
            _ if word == "K" || draw % 11 == 1 => {
                format!("{{{}}}{}", TAGS[draw % 4], FAMILIES[draw % 5])
            }
            _ => format!("{{{}}}{word}", TAGS[draw % 4]),
        };
        Vec::from_iter(sample.split(' ').zip(draws.map(usize::from)).map(fill)).join(" ")
    })
}

/// Commands, and whether a script calls them.
fn any_request() -> impl Strategy<Value = (String, bool)> {
    (prop::collection::vec(any_line(), 1..4).prop_map(|lines| lines.join("; ")), any::<bool>())
}

fn request_of((lines, is_script): &(String, bool)) -> (Write, Vec<PendingReply>) {
    // It makes a tree of any collection.
    let lines = lines.replace("LONG", &"w".repeat(8_200));
    if *is_script { (script(0, &lines).command.into(), Vec::new()) } else { multi(&lines, None) }
}

/// A stream without the times of its groups, which each shard takes from its own clock.
fn untimed(stream: StreamRef<'_>) -> String {
    let groups = stream.groups().map(|group| {
        let pending =
            group.pending(StreamId::ALL).map(|one| (one.id, one.consumer, one.deliveries));
        (group.position, group.consumers().len(), Vec::from_iter(pending))
    });
    format!("{:?}", (stream.meta(), Vec::from_iter(stream.iter()), Vec::from_iter(groups)))
}

/// The value or its hash, and the time to live.
fn state_of(machine: &Machine, key: &[u8], now_ms: u64) -> Option<(String, Option<u64>)> {
    let entry = machine.entry(key).filter(|entry| entry.is_alive(now_ms))?;
    let stream = entry.tree().and_then(|tree| tree.view().stream());
    let value = stream.map_or_else(|| entry.data_hash().to_string(), untimed);
    Some((value, (entry.deadline_ms != u64::MAX).then(|| entry.deadline_ms - now_ms)))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn three_shards_behave_as_one(batches in prop::collection::vec(prop::collection::vec(any_request(), 1..4), 1..30)) {
        let (mut three, mut one) = (ThreeShards::new(), machine_with(SlotSet::all()));
        let filled = |tag| "set {?}T ?; rpush {?}L ? x y; sadd {?}S ? x; zadd {?}Z 1 ? 2 x; xadd {?}X 1 f ?; \
            xgroup create {?}X g 0".replace('?', tag);
        for requests in [TAGS.map(|tag| (filled(tag), false)).to_vec()].into_iter().chain(batches) {
            three.now_ms += 10;
            apply(&mut one, &at(three.now_ms, Vec::new()));
            let run = three.run(requests.iter().map(|request| request_of(request).0).collect());
            // A batch may be full.
            for (request, outcome) in requests.iter().zip(&run.outcomes).take_while(|(_, of)| **of != CrossOutcome::NotRun) {
                let (write, pending) = request_of(request);
                let mut expected = match write.command.has_script() {
                    true => eval(&mut one, vec![write]),
                    false => apply(&mut one, &at(0, vec![write])),
                };
                let found = rendered(request_of(request).1, reply_of(outcome));
                prop_assert_eq!(found, rendered(pending, expected.remove(0)), "{:?}", request);
            }
            for name in TAGS.iter().flat_map(|tag| FAMILIES.map(|family| format!("{{{tag}}}{family}"))) {
                for key in Database::all().take(2).map(|database| database.stored_key(name.clone().into())) {
                    let shard = shard_of(slot_of(&key));
                    let found = state_of(&three.machines[shard], &key, three.stamp_ms(shard));
                    prop_assert_eq!(found, state_of(&one, &key, three.now_ms), "{:?} after {:?}", &key, &requests);
                }
            }
        }
    }
}

/// INV-9.
#[test]
fn json_commands_on_three_shards_behave_as_on_one() {
    let mut three = ThreeShards::at_level_four([0; 3]);
    let mut one = Machine { level: Level::FOUR, ..machine_with(SlotSet::all()) };
    for line in JSON_SAMPLES.split("; ") {
        let request = || multi(&format!("{line}; json.mget a b c ."), None);
        let found = reply_of(&three.run(vec![request().0]).outcomes[0]);
        let expected = apply(&mut one, &at(0, vec![request().0])).remove(0);
        assert_eq!(rendered(request().1, found), rendered(request().1, expected), "{line}");
    }
    let stored = super::call_rows::redis(&mut three.machines[2], "json.get a");
    assert_eq!(stored, RespValue::text(r#"{"x":1,"y":7}"#));
}

#[test]
fn every_call_with_several_keys_has_a_sample() {
    assert_eq!([b"b", b"c", b"a"].map(|key| shard_of(slot_of(key))), [0, 1, 2]);
    for row in command_table::commands().iter().filter(|row| row.as_call().is_some()) {
        let has_one_key = matches!(row.key_positions, KeyPositions::Range { first, last, .. } if first as i32 == last);
        let has_sample = SAMPLES
            .split("; ")
            .chain(JSON_SAMPLES.split("; "))
            .any(|sample| sample.split(' ').next() == Some(row.name));
        assert!(has_one_key || has_sample, "{}", row.name);
    }
}

#[test]
fn replies_show_real_versions_and_a_watch_sees_earlier_requests_of_its_batch() {
    let mut three = ThreeShards::new();
    let reply = reply_of(&three.run(vec![write_of("set b 1; copy b a")]).outcomes[0]);
    let [b, a] = [(0, b"b"), (2, b"a")]
        .map(|(at, key)| Version(three.machines[at].entry(key).unwrap().version));
    assert_eq!(
        reply,
        Reply::Transaction([b, a].map(|version| Reply::Set { version, created: true }).into())
    );
    let mut watching = write_of("incr c; incr a");
    let Command::Transaction(all) = &mut watching.command else { panic!("a transaction") };
    all.watches = vec![Watch::of("b".into(), Some(b)), Watch::of("a".into(), Some(a))];
    let run = three.run(vec![watching.clone(), watching]);
    assert!(matches!(reply_of(&run.outcomes[1]), Reply::Aborted { watch: 1, .. }), "{run:?}");
    assert!(run.shards[&SHARDS[0]].body.slots.contains(slot_of(b"b")), "a watched slot is locked");
    assert_eq!(three.exec("incr c; incr a"), numbers([2, 3]));
}

#[test]
fn a_request_that_meets_a_silent_shard_is_rolled_back_and_the_others_commit() {
    let mut three = ThreeShards { silent: Some(SHARDS[2]), ..ThreeShards::new() };
    let run = three
        .run(["incr b; incr c", "incr b; incr a", "incr b; copy b c replace"].map(write_of).into());
    assert_eq!((&run.outcomes[1], run.shards.len()), (&CrossOutcome::Silent(SHARDS[2]), 2));
    three.silent = None;
    assert_eq!(three.exec("incr a; incr b; incr c"), numbers([1, 3, 3]));
}

#[test]
fn a_full_shard_refuses_the_whole_request_unless_it_drains_a_queue() {
    let mut three = ThreeShards::new();
    let full = SetEviction {
        policy: EvictionPolicy::NoEviction,
        entries_max: 1,
        ..SetEviction::default()
    };
    apply(&mut three.machines[1], &at(0, vec![Command::SetEviction(full).into()]));
    three.exec("set c 1; rpush a job");
    let run = three.run(vec![script(1, "incr b; set {c}2 1")]);
    assert_eq!(reply_of(&run.outcomes[0]), Reply::Refused(Refusal::OutOfMemory));
    assert_eq!(
        three.exec("get b; rpoplpush a {c}active"),
        [RespValue::Null, RespValue::text("job")]
    );
}

#[test]
fn a_retry_gets_the_first_reply_through_the_same_shards() {
    let (mut three, request) = (ThreeShards::new(), script(1, "incr b; incr c"));
    let first = three.run(vec![request.clone(), request.clone()]);
    assert_eq!(first.outcomes[1], CrossOutcome::NotRun);
    let retry = three.run(vec![request]);
    assert_eq!((&retry.outcomes[0], retry.shards.len()), (&first.outcomes[0], 3));
    assert_eq!(three.exec("incr b; incr c"), numbers([2, 2]));
}

#[test]
fn a_second_run_under_the_same_holds_replaces_the_first() {
    let (mut three, batch) = (ThreeShards::new(), batch_of(vec![script(1, "incr a; incr b")]));
    let first = batch.run(None, &three, &mut Commands);
    let second = batch.run(Some(&first), &three, &mut Commands);
    assert!(three.commit(&second) && first.outcomes == second.outcomes, "{second:?}");
    assert_eq!(three.exec("incr a; incr b"), numbers([2, 2]));
}

#[test]
fn listings_and_flushes_see_the_steps_before_them() {
    let mut three = ThreeShards::new();
    let keys =
        |names: &[&str]| RespValue::Array(names.iter().copied().map(RespValue::text).collect());
    three.exec("mset a 1 b 1; copy a c db 1");
    let replies =
        three.exec("rename b c; keys *; keys {a}*; flushdb; get a; incr b; keys *; dbsize");
    assert_eq!(
        replies[1..5],
        [keys(&["a", "c"]), keys(&[]), PackedResp::new(&RespValue::OK).unpack(), RespValue::Null]
    );
    assert_eq!(replies[5..], [RespValue::Integer(1), keys(&["b"]), RespValue::Integer(1)]);
    let stopped = three.run(vec![script(2, "incr b; flushall; incr a; setrange b 99000000 x")]);
    assert!(matches!(reply_of(&stopped.outcomes[0]), Reply::Refused(_)), "{stopped:?}");
    assert_eq!(three.machines.each_ref().map(Machine::keys), [1, 1, 0]);
    let run = three.run(vec![script(3, "flushall"), write_of("incr a")]);
    assert_eq!(run.outcomes[1], CrossOutcome::NotRun);
    assert_eq!(three.machines.each_ref().map(Machine::keys), [0; 3]);
}

#[test]
fn a_scan_returns_each_key_that_its_user_may_read_once() {
    let mut three = ThreeShards::new();
    three.exec(&Vec::from_iter((0..40).map(|n| format!("mset k{n} 1 hidden{n} 1"))).join("; "));
    let user = ScriptUser { name: "app".into(), rules: "~k* +@all".into() };
    let (mut cursor, mut found) = (String::from("0"), Vec::new());
    for page in 0.. {
        assert!(page < 80, "the scan does not end");
        let (write, pending) = multi(&format!("scan {cursor} count 7"), Some(&user));
        let reply = rendered(pending, reply_of(&three.run(vec![write]).outcomes[0])).remove(0);
        let RespValue::Array(parts) = reply else { panic!("{reply:?}") };
        let [RespValue::Bulk(next), RespValue::Array(keys)] = &parts[..] else {
            panic!("{parts:?}")
        };
        found.extend_from_slice(keys);
        cursor = String::from_utf8_lossy(next).into_owned();
        if cursor == "0" {
            break;
        }
    }
    assert!(
        found.len() == 40 && (0..40).all(|n| found.contains(&RespValue::text(format!("k{n}")))),
        "{found:?}"
    );
}

#[test]
fn a_value_above_the_request_limit_stays_in_its_shard() {
    let mut three = ThreeShards::new();
    let bytes_max = three.machines[0].request_limits().request_bytes;
    for _ in 0..5 {
        redis(&mut three.machines[0], &format!("rpush b {}", "v".repeat(bytes_max / 4)));
    }
    for target in ["a", "c"] {
        let run = three.run(vec![write_of(&format!("rpush b x; rename b {target}"))]);
        assert_eq!(
            reply_of(&run.outcomes[0]),
            Reply::Refused(Refusal::ValuesTooLarge { bytes_max: bytes_max as u64 })
        );
    }
    assert_eq!(
        three.exec("rpoplpush b a; llen b; llen a")[1..],
        numbers([4, 1]),
        "an element still travels"
    );
}

/// `DBSIZE` of three keys, by a routing that lacks a shard.
fn size_without_a_shard() -> CrossOutcome {
    let mut three = ThreeShards::new();
    three.exec("mset a 1 b 1 c 1");
    three.listed.pop();
    three.run(vec![write_of("dbsize")]).outcomes.remove(0)
}

#[test]
fn a_listing_needs_all_slots() {
    assert_eq!(size_without_a_shard(), CrossOutcome::NotOwner);
}

#[test]
fn without_all_slots_held_a_listing_misses_keys() {
    let _off = disable(Safeguard::AllSlotsHeld);
    assert_eq!(rendered(multi("dbsize", None).1, reply_of(&size_without_a_shard())), numbers([2]));
}

#[test]
fn without_own_keys_only_a_shard_cannot_commit_a_copy() {
    let commits = || {
        let mut three = ThreeShards::new();
        let run = batch_of(vec![write_of("set a 1; copy a b")]).run(None, &three, &mut Commands);
        three.commit(&run)
    };
    assert!(commits());
    let _off = disable(Safeguard::OwnKeysOnly);
    assert!(!commits());
}

/// INV-4: the wall times disagree and the stamps may be 20 ms apart, so a value's clock waits that long at each new shard.
#[test]
fn field_deadlines_and_idle_times_survive_a_change_of_shard() {
    for (from, to) in [("b", "c"), ("c", "b"), ("a", "b"), ("b", "a")] {
        let mut three = ThreeShards { held_us: 20_000, ..ThreeShards::new() };
        let mut exec_at = |now_ms, lines: &str| {
            three.now_ms = now_ms;
            let lines =
                lines.replace("OLD", &format!("{{{from}}}")).replace("NEW", &format!("{{{to}}}"));
            super::transfers::integers(RespValue::Array(three.exec(&lines)))
        };
        exec_at(
            0,
            "hset OLDh gone v f v; hpexpire OLDh 300 fields 1 gone; hpexpire OLDh 1000 fields 1 f",
        );
        exec_at(0, "xadd OLDx 1 f v; xgroup create OLDx g 0; xreadgroup group g c streams OLDx >");
        let times = "hpttl NEWh fields 2 gone f; xpending NEWx g - + 1";
        assert_eq!(
            exec_at(300, &format!("rename OLDh NEWh; copy OLDx NEWx; {times}")),
            [1, -2, 720, 300, 1]
        );
        assert_eq!(exec_at(350, times), [-2, 670, 330, 1], "from {from} to {to}");
    }
}
