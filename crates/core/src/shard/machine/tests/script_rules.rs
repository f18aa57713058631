//! The rules of scripts, with an interpreter that only calls commands.

use std::cell::Cell;

use bytes::Bytes;

use super::call_rows::redis;
use crate::codec::log_record::{decode_batch, encode_batch};
use crate::redis::plan::Plan;
use crate::redis::scripts::ScriptPlan;
use crate::redis::tests::plan_of;
use crate::shard::machine::commands::tests::{WALL_MS, get, machine, put, run, set, version};
use crate::shard::machine::{Machine, ScriptBatch, ScriptEnvironment, ScriptOutcome, ShardSource};
use crate::testing::mutant::{Safeguard, disable};
use crate::types::commands::fields::{CacheSettings, Limits};
use crate::types::commands::{ScriptUser, StopCause};
use crate::types::script::{Abort, Interpreter, Invocation, ScriptHost};
use crate::types::slot::slot_of;
use crate::types::*;

/// A script is commands with `;` between them, and replies with all their replies. `LOOP` never ends.
pub(super) struct Commands;

impl Interpreter for Commands {
    fn run(
        &mut self,
        invocation: Invocation<'_>,
        host: &mut dyn ScriptHost,
    ) -> Result<RespValue, Abort> {
        let mut replies = Vec::new();
        for line in std::str::from_utf8(&invocation.source.text).unwrap().split("; ") {
            if line == "LOOP" {
                while host.poll().is_ok() {}
            }
            let args: Vec<Bytes> = line.split(' ').map(|word| word.to_owned().into()).collect();
            replies.push(host.call(&args, invocation.read_only).map_err(|_| Abort::Halted)?);
        }
        Ok(RespValue::Array(replies))
    }
}

/// Its clock advances by 10 microseconds at each reading.
struct TestEnvironment<'a>(&'a Machine, Cell<u64>);

impl ShardSource for TestEnvironment<'_> {
    fn with_machine<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        read(self.0)
    }

    fn reserve_memory(&self, _: usize, _: usize) -> bool {
        true
    }
}

impl ScriptEnvironment for TestEnvironment<'_> {
    fn now_us(&self) -> u64 {
        self.1.replace(self.1.get() + 10)
    }

    fn is_killed(&self, _: u64) -> bool {
        false
    }

    fn on_finished(&self, _: ScriptOutcome, _: u64) {}

    fn report_fault(&self, detail: &str) {
        panic!("{detail}");
    }
}

pub(super) const INDEX: u64 = 7;
const RUN_AGAIN: Reply = Reply::Refused(Refusal::Postponed(Postponed::Unspecified));

fn shard() -> Machine {
    let mut machine = machine();
    run(&mut machine, Command::SetLevel(SetLevel { level: Level::MAX }));
    machine
}

fn command(text: &str, limits: &Limits) -> Command {
    let Plan::Script(ScriptPlan::Eval(script)) = plan_of(&["EVAL", text, "1", "a"]) else {
        panic!("a script")
    };
    let mut command = Command::Script(script);
    command.stamp(limits, &CacheSettings::default());
    command
}

pub(super) fn script(sequence: u64, text: &str) -> Write {
    let request_id = Some(RequestId { session: 1, sequence }.into());
    Write { request_id, command: command(text, &Limits::default()) }
}

/// The entry that the leader proposes at log time `stamp_ms`, as a follower reads it.
fn entry_at(machine: &Machine, stamp_ms: u64, writes: Vec<Write>) -> Batch {
    let batch = Batch { stamp_ms, writes, ..Batch::default() };
    let run = ScriptBatch { after_index: INDEX, batch }
        .run(&TestEnvironment(machine, Cell::new(0)), &mut Commands);
    let batch = Batch { stamp_ms, writes: run.writes, ..Batch::default() };
    let decoded = decode_batch(encode_batch(&batch)).unwrap();
    for (proposed, read) in batch.writes.iter().zip(&decoded.writes) {
        let is_postponed = matches!(&proposed.command, Command::ScriptResult(result)
            if matches!(result.reply, Reply::Refused(Refusal::Postponed(_))));
        assert!(proposed == read || is_postponed, "only a cause is left out: {read:?}");
    }
    assert_eq!(encode_batch(&decoded), encode_batch(&batch));
    decoded
}

pub(super) fn entry(machine: &Machine, writes: Vec<Write>) -> Batch {
    entry_at(machine, 0, writes)
}

fn apply(machine: &mut Machine, index: u64, batch: &Batch) -> Vec<Reply> {
    let mut replies = Vec::new();
    machine.apply_at(index, batch, &mut replies);
    replies
}

pub(super) fn eval(machine: &mut Machine, writes: Vec<Write>) -> Vec<Reply> {
    let batch = entry(machine, writes);
    apply(machine, INDEX + 1, &batch)
}

fn replied(values: &[RespValue]) -> Reply {
    Reply::Resp(PackedResp::new(&RespValue::Array(values.to_vec())))
}

fn integer(number: i64) -> Reply {
    replied(&[RespValue::Integer(number)])
}

fn value(machine: &Machine, key: &str) -> Option<Bytes> {
    get(machine, key).map(|found| found.value.data)
}

#[test]
fn a_script_touches_only_the_keys_that_it_does_not_write() {
    let mut machine = shard();
    eval(&mut machine, vec![script(1, "MSET a 1 b 1 c 1 d 1 e 1 f 1 g 1 h 1")]);
    let batch = Batch { writes: vec![script(2, "INCR a; GET b; SET c 2 NX")], ..Batch::default() };
    let ran = ScriptBatch { after_index: INDEX, batch }
        .run(&TestEnvironment(&machine, Cell::new(0)), &mut Commands);
    assert!(machine.wants_touch(b"a").is_some());
    assert_eq!(ran.touches, [machine.hash_of(b"b"), machine.hash_of(b"c")]);
}

#[test]
fn scripts_see_those_before_and_change_nothing_until_their_entry_is_applied() {
    let mut machine = shard();
    let before = machine.digest();
    let batch = entry(
        &machine,
        vec![script(1, "INCR a"), script(2, "INCR a"), script(3, "GET a; MSETNX a x b y")],
    );
    assert_eq!(machine.digest(), before);
    let read = replied(&[RespValue::text("2"), RespValue::Integer(0)]);
    assert_eq!(apply(&mut machine, INDEX + 1, &batch), [integer(1), integer(2), read]);
    assert_eq!((value(&machine, "a"), value(&machine, "b")), (Some("2".into()), None));
}

#[test]
fn a_result_has_these_bytes() {
    let batch = entry(&shard(), vec![command("INCR a", &Limits::default()).into()]);
    assert_eq!(
        wire::hex(&encode_batch(&batch)),
        "020000000100230701877901090161010000000000000024040c010602"
    );
}

#[test]
fn a_script_reaches_the_leader_unchanged() {
    let limits = Limits { key_max: 9, script_writes_max: 3, locks_max: 1, ..Limits::default() };
    let batch = Batch { writes: vec![command("GET a", &limits).into()], ..Batch::default() };
    assert_eq!(decode_batch(encode_batch(&batch)).unwrap(), batch);
    assert_eq!(apply(&mut shard(), 1, &batch), [RUN_AGAIN], "a replica never runs it");
}

#[test]
fn a_script_runs_at_the_time_of_its_entry() {
    let mut machine = shard();
    run(&mut machine, Command::Set(set("a", "x", Expiry::AfterMs(500), Condition::Always)));
    let batch = entry_at(&machine, 1_500, vec![script(1, "GET a; TIME")]);
    let expected = replied(&[RespValue::Null, RespValue::time((WALL_MS + 500) * 1_000)]);
    assert_eq!(apply(&mut machine, INDEX + 1, &batch), [expected]);
}

/// Another write comes between the run of a script and its entry.
fn overtaken() -> (Vec<Reply>, Option<Bytes>) {
    let mut machine = shard();
    let batch = entry(&machine, vec![script(1, "INCR a")]);
    run(&mut machine, put("a", "41"));
    (apply(&mut machine, INDEX + 2, &batch), value(&machine, "a"))
}

#[test]
fn a_result_counts_only_directly_after_the_state_that_it_saw() {
    assert_eq!(overtaken(), (vec![RUN_AGAIN], Some("41".into())));
}

#[test]
fn without_the_index_a_script_reports_a_value_that_never_was() {
    let _off = disable(Safeguard::ScriptIndex);
    assert_eq!(overtaken(), (vec![integer(1)], Some("42".into())));
}

/// An entry whose first script was applied before.
fn repeated() -> (Vec<Reply>, Option<Bytes>) {
    let mut machine = shard();
    let batch = entry(&machine, vec![script(1, "INCR a"), script(2, "INCR a")]);
    eval(&mut machine, vec![script(1, "INCR a")]);
    (apply(&mut machine, INDEX + 1, &batch), value(&machine, "a"))
}

#[test]
fn one_old_request_id_refuses_all_scripts_of_its_entry() {
    assert_eq!(repeated(), (vec![integer(1), RUN_AGAIN], Some("1".into())));
}

#[test]
fn without_the_check_of_ids_a_script_is_applied_twice() {
    let _off = disable(Safeguard::ScriptIdsNew);
    assert_eq!(repeated().1, Some("3".into()));
}

#[test]
fn a_retry_is_not_run_again_in_the_same_entry_or_a_later_one() {
    let mut machine = shard();
    let writes = || vec![script(1, "INCR a"), script(1, "INCR a"), script(2, "INCR a")];
    for _ in 0..2 {
        assert_eq!(eval(&mut machine, writes()), [integer(1), integer(1), integer(2)]);
    }
    assert_eq!(value(&machine, "a"), Some("2".into()));
}

/// The first reply and the retry's reply of a script that writes nothing the first time.
fn retried_read() -> [Vec<Reply>; 2] {
    let mut machine = shard();
    run(&mut machine, put("a", "theirs"));
    let first = eval(&mut machine, vec![script(1, "SETNX a mine")]);
    eval(&mut machine, vec![script(2, "DEL a")]);
    [first, eval(&mut machine, vec![script(1, "SETNX a mine")])]
}

#[test]
fn a_script_that_wrote_nothing_is_remembered_too() {
    assert_eq!(retried_read(), [[integer(0)], [integer(0)]]);
}

#[test]
fn without_its_reply_a_late_duplicate_takes_the_lock() {
    let _off = disable(Safeguard::ScriptReplyLogged);
    assert_eq!(retried_read(), [[integer(0)], [integer(1)]]);
}

/// In a full shard, a script adds values and then appends to the least recently used key.
fn under_eviction() -> Option<Bytes> {
    let mut machine = shard();
    run(&mut machine, put("a", "old"));
    let large = "v".repeat(10_000);
    for n in 0..103 {
        run(&mut machine, put(&format!("k{n}"), &large));
    }
    let mut write = script(1, &format!("SET x {large}; SET y {large}; APPEND a +new"));
    let Command::Script(script) = &mut write.command else { panic!("a script") };
    script.growth = 1;
    eval(&mut machine, vec![write]);
    assert!(machine.removed().0 > 0 && machine.bytes() <= machine.bytes_max());
    value(&machine, "a")
}

#[test]
fn eviction_follows_the_last_script() {
    assert_eq!(under_eviction(), Some("old+new".into()));
}

#[test]
fn eviction_spares_the_key_that_a_script_or_a_batch_has_stored_last() {
    use super::prepared_batches::{batch_of, commit, prepare};
    for (level, is_kept) in [(Level::THREE, false), (Level::FOUR, true)] {
        for is_batch in [false, true] {
            let machine = Machine { level, ..machine() };
            let policy = EvictionPolicy::VolatileTtl;
            let mut machine =
                machine.with_eviction(SetEviction { policy, entries_max: 2, ..Default::default() });
            eval(&mut machine, vec![script(1, "SET x 1 EX 100; SET y 1 EX 200")]);
            if is_batch {
                let batch = batch_of(&machine, &["SET a 1 EX 5"]);
                prepare(&mut machine, &batch);
                commit(&mut machine);
            } else {
                eval(&mut machine, vec![script(2, "SET a 1 EX 5")]);
            }
            assert_eq!((value(&machine, "a").is_some(), machine.keys()), (is_kept, 2), "{level}");
        }
    }
}

#[test]
fn a_command_of_a_script_sets_the_empty_key() {
    // Two spaces enclose the empty key.
    for text in ["SET a 1; MSET b 1  2", "SET a 1; MSETNX b 1  2"] {
        let mut machine = machine();
        eval(&mut machine, vec![script(1, text)]);
        assert_eq!(machine.keys(), 3, "{text}");
    }
}

#[test]
fn without_late_eviction_a_key_vanishes_under_a_script() {
    let _off = disable(Safeguard::EvictAfterScripts);
    assert_eq!(under_eviction(), Some("+new".into()));
}

#[test]
fn a_script_that_would_evict_unexpectedly_tells_its_growth_first() {
    let mut machine = shard();
    let writes: Vec<String> = (0..110).map(|n| format!("SETRANGE k{n} 10000 x")).collect();
    let replies = eval(&mut machine, vec![script(1, &writes.join("; "))]);
    assert!(
        matches!(replies[..], [Reply::Refused(Refusal::Postponed(Postponed::Quota(1_100_000..)))]),
        "{replies:?}"
    );
    assert_eq!(machine.bytes(), 0);
}

#[test]
fn a_script_that_meets_a_limit_leaves_nothing_for_the_next() {
    let limits = Limits {
        script_writes_max: 2,
        script_time_max: crate::text::units::time::ms(5),
        ..Limits::default()
    };
    for (text, cause, limit) in [
        ("DEL a; SET b 1; LOOP", StopCause::Time, 5),
        ("DEL a; SET b 1; SET c 1", StopCause::Writes, 2),
    ] {
        let mut machine = shard();
        run(&mut machine, put("a", "1"));
        let replies =
            eval(&mut machine, vec![command(text, &limits).into(), script(1, "EXISTS a b c")]);
        assert_eq!(replies, [Reply::Refused(Refusal::ScriptStopped { cause, limit }), integer(1)]);
        assert_eq!((value(&machine, "a"), value(&machine, "b")), (Some("1".into()), None));
    }
}

#[test]
fn a_slow_script_closes_its_entry() {
    let replies = eval(&mut shard(), vec![script(1, "LOOP"), script(2, "INCR a")]);
    assert_eq!(replies[1], RUN_AGAIN);
}

#[test]
fn a_key_that_is_not_served_ends_the_script_and_is_not_remembered() {
    let (mut machine, slot) = (shard(), slot_of(b"b"));
    let step = |machine: &mut Machine, step| {
        let (migration, slots, epoch) =
            (MigrationId(1), [slot].into_iter().collect(), RoutingEpoch(9));
        run(machine, Command::Migrate(Migrate { migration, slots, epoch, step }))
    };
    step(&mut machine, MigrationStep::Fence);
    let fenced = eval(&mut machine, vec![script(1, "SET a 1; GET b")]);
    assert!(matches!(fenced[..], [Reply::Refused(Refusal::NotOwner { .. })]), "{fenced:?}");
    step(&mut machine, MigrationStep::Drop);
    let gone = eval(&mut machine, vec![script(1, "SET a 1; GET b")]);
    assert_eq!(gone, [Reply::Refused(Refusal::ForeignKey { slot: slot.0 })]);
    assert_eq!(value(&machine, "a"), None);
}

#[test]
fn a_transaction_with_a_script_runs_as_a_whole() {
    let transaction = |watch: Watch, text: &str| -> Write {
        let steps =
            [put("a", "5"), command(text, &Limits::default())].map(TransactionStep::Write).into();
        Command::Transaction(Transaction::new(vec![watch], steps)).into()
    };
    let mut machine = shard();
    run(&mut machine, put("w", "1"));
    let unchanged = Watch::of("w".into(), Some(version(&machine, "w")));
    let absent = Watch::absent_since("x".into(), machine.version());
    let replies = eval(
        &mut machine,
        vec![
            transaction(unchanged.clone(), "INCR a"),
            script(1, "SET w 1; SET x 1; DEL x"),
            transaction(unchanged, "INCR a"),
            transaction(absent.clone(), "INCR a"),
        ],
    );
    assert!(
        matches!(&replies[0], Reply::Transaction(steps) if steps[1] == integer(6)),
        "{replies:?}"
    );
    assert!(matches!(replies[2..], [Reply::Aborted { .. }, Reply::Aborted { .. }]), "{replies:?}");
    assert!(matches!(
        eval(&mut machine, vec![transaction(absent, "INCR a")])[..],
        [Reply::Aborted { .. }]
    ));
    let stopped = eval(&mut machine, vec![transaction(Watch::of("y".into(), None), "LOOP")]);
    assert!(matches!(stopped[..], [Reply::Refused(Refusal::ScriptStopped { .. })]), "{stopped:?}");
    assert_eq!(value(&machine, "a"), Some("6".into()));
}

#[test]
fn a_group_of_level_1_refuses_a_result() {
    let batch = entry(&shard(), vec![script(1, "INCR a")]);
    let refusal = Refusal::LevelTooLow { needed: Level::TWO, level: Level::ONE };
    let mut old = Machine { level: Level::ONE, ..machine() };
    assert_eq!(apply(&mut old, INDEX + 1, &batch), [Reply::Refused(refusal)]);
}

#[test]
fn a_script_that_does_not_fit_beside_protected_keys_has_no_effect() {
    let mut machine = super::policies::limited(EvictionPolicy::NoEviction, 2);
    let scripts = ["INCR a", "INCR a; INCR b; INCR c", "INCR b", "INCR c", "INCR d; DEL b"];
    let replies =
        eval(&mut machine, (1..).zip(scripts).map(|(id, text)| script(id, text)).collect());
    let refused = replies.iter().map(|reply| *reply == Reply::Refused(Refusal::OutOfMemory));
    assert_eq!(Vec::from_iter(refused), [false, true, false, true, false]);
    assert_eq!((value(&machine, "a"), machine.keys()), (Some("1".into()), 2));
    assert_eq!(eval(&mut machine, vec![script(6, "DEL d"), script(4, "INCR c")])[1], integer(1));
}

#[test]
fn apply_repeats_the_random_choices_and_stream_ids_of_a_script() {
    for len in [20, 600] {
        let mut machine = shard();
        let members: String = (0..len).map(|n| format!(" {n}")).collect();
        redis(&mut machine, &format!("SADD a{members}"));
        let text =
            "SPOP a; SRANDMEMBER a; SREM a x; SPOP a 3; XADD s * f v; SMEMBERS a; XRANGE s - +";
        let replies = eval(&mut machine, vec![script(1, text), script(2, text)]);
        let Reply::Resp(packed) = &replies[1] else { panic!("{replies:?}") };
        let RespValue::Array(seen) = packed.unpack() else { panic!("{replies:?}") };
        assert_eq!(seen[5..], ["SMEMBERS a", "XRANGE s - +"].map(|line| redis(&mut machine, line)));
        assert_eq!(redis(&mut machine, "SCARD a"), RespValue::Integer(len - 8));
    }
}

#[test]
fn a_script_whose_pops_cannot_be_returned_has_no_effect() {
    let sizes = SizeLimits { request_bytes: 2 << 20, ..SizeLimits::NONE };
    let mut machine = super::collections::collection_limits::with_long_elements(30)
        .with_eviction(SetEviction { sizes, ..SetEviction::default() });
    let scripts = vec![script(1, "LPOP k; LPOP k 25"), script(2, "LPOP k 15; LPOP k 15")];
    for reply in eval(&mut machine, scripts) {
        assert!(matches!(
            reply,
            Reply::Refused(Refusal::ScriptStopped { cause: StopCause::ReplySize, .. })
        ));
    }
    assert_eq!(redis(&mut machine, "LLEN k"), RespValue::Integer(30));
}

#[test]
fn only_the_first_reply_of_an_applied_script_carries_its_messages() {
    let mut machine = shard();
    let mut published = |index: u64, write: Write| {
        let batch = Batch { writes: vec![write], ..Batch::default() };
        let run = ScriptBatch { after_index: INDEX, batch }
            .run(&TestEnvironment(&machine, Cell::new(0)), &mut Commands);
        let batch = Batch { writes: run.writes, ..Batch::default() };
        assert!(!encode_batch(&batch).windows(4).any(|bytes| bytes == b"news"), "not logged");
        let (mut replies, mut messages) = (apply(&mut machine, index, &batch), Vec::new());
        run.published.attach(index, &mut replies);
        if let Reply::Resp(packed) = &replies[0] {
            let reply = crate::redis::pubsub::detach_messages(packed.unpack(), &mut messages);
            let is_retry = crate::redis::pubsub::has_published_before(&packed.unpack());
            assert_eq!(is_retry, messages.is_empty());
            assert_eq!(reply, RespValue::Array(vec![RespValue::Integer(0)]));
        }
        messages.len()
    };
    assert_eq!(published(INDEX + 2, script(1, "PUBLISH c news")), 0, "overtaken");
    assert_eq!(published(INDEX + 1, script(1, "PUBLISH c news")), 1);
    assert_eq!(published(INDEX + 1, script(1, "PUBLISH c news")), 0, "a retry");
    assert_eq!(published(INDEX + 1, script(2, "PUBLISH c news; LOOP")), 0, "stopped");
}

#[test]
fn keys_works_in_a_script_if_no_other_shard_can_match() {
    let mut machine = shard();
    redis(&mut machine, "MSET {a}:1 v {a}x v");
    let only = |key: &'static str| RespValue::Array(vec![RespValue::text(key)]);
    let text = "KEYS *:*; RENAME {a}:1 {a}:2; KEYS {a}:*";
    let expected = replied(&[only("{a}:1"), RespValue::OK, only("{a}:2")]);
    assert_eq!(eval(&mut machine, vec![script(1, text)]), [expected]);
    let slot = slot_of(b"b");
    for step in [MigrationStep::Fence, MigrationStep::Drop] {
        let (migration, slots, epoch) =
            (MigrationId(1), [slot].into_iter().collect(), RoutingEpoch(9));
        run(&mut machine, Command::Migrate(Migrate { migration, slots, epoch, step }));
    }
    let replies = eval(&mut machine, vec![script(2, "KEYS {a}:*"), script(3, "KEYS {b}*")]);
    let foreign = Reply::Refused(Refusal::ForeignKey { slot: slot.0 });
    assert_eq!(replies, [replied(&[only("{a}:2")]), foreign]);
    let page = RespValue::Array(vec![RespValue::text("0"), only("{a}:2")]);
    assert_eq!(eval(&mut machine, vec![script(4, "SCAN 0 MATCH {a}:*")]), [replied(&[page])]);
    let lines =
        ["KEYS *", "KEYS *{a}", "KEYS {a*}", "KEYS {}{a}*", "SCAN 0", "DBSIZE", "RANDOMKEY"];
    for (id, line) in (5..).zip(lines) {
        let replies = eval(&mut machine, vec![script(id, line)]);
        let Reply::Resp(packed) = &replies[0] else { panic!("{replies:?}") };
        assert!(format!("{:?}", packed.unpack()).contains("several shards"), "{line}");
    }
}

#[test]
fn a_script_checks_its_time_after_each_long_read() {
    let mut machine = super::collections::collection_limits::with_long_elements(1);
    let limits = Limits { script_time_max: crate::text::units::time::ms(1), ..Limits::default() };
    let reads = command(&["LINDEX k 0"; 110].join("; "), &limits);
    let stopped = Refusal::ScriptStopped { cause: StopCause::Time, limit: 1 };
    assert_eq!(eval(&mut machine, vec![reads.into()]), [Reply::Refused(stopped)]);
}

#[test]
fn only_a_script_that_takes_elements_uses_the_reserve_of_a_full_shard() {
    let mut machine = super::policies::limited(EvictionPolicy::NoEviction, 1);
    redis(&mut machine, "RPUSH a 1 2 3");
    let scripts = ["LREM a 0 x; SADD b 1", "LPOP a; SADD b 1", "LPOP a; SADD c 2"];
    let replies =
        eval(&mut machine, (1..).zip(scripts).map(|(id, text)| script(id, text)).collect());
    let refused = replies.iter().map(|reply| *reply == Reply::Refused(Refusal::OutOfMemory));
    assert_eq!(Vec::from_iter(refused), [true, false, true]);
    assert_eq!((redis(&mut machine, "LLEN a"), machine.keys()), (RespValue::Integer(2), 2));
}

#[test]
fn keys_in_a_script_returns_only_what_its_user_may_read() {
    let mut machine = shard();
    redis(&mut machine, "MSET a v theirs v");
    let mut write = script(1, "KEYS *");
    let Command::Script(script) = &mut write.command else { panic!("a script") };
    script.user = Some(ScriptUser { name: "app".into(), rules: "+@all ~a".into() });
    let own = RespValue::Array(vec![RespValue::text("a")]);
    assert_eq!(eval(&mut machine, vec![write]), [replied(&[own])]);
}

#[test]
fn a_script_lists_its_own_writes_and_no_key_that_expires_with_its_entry() {
    let mut machine = shard();
    redis(&mut machine, "SET a v");
    for key in ["read", "unread"] {
        run(&mut machine, Command::Set(set(key, "x", Expiry::AfterMs(500), Condition::Always)));
    }
    let change = script(1, "GET read; RENAME a b; SELECT 1; SET other v");
    let list = script(2, "DBSIZE; RANDOMKEY; SCAN 0; SELECT 2; DBSIZE; RANDOMKEY");
    let batch = entry_at(&machine, 1_500, vec![change, list]);
    let (key, count) = (RespValue::text("b"), RespValue::Integer);
    let page = RespValue::Array(vec![RespValue::text("0"), RespValue::Array(vec![key.clone()])]);
    let expected = replied(&[count(1), key, page, RespValue::OK, count(0), RespValue::Null]);
    assert_eq!(apply(&mut machine, INDEX + 1, &batch)[1], expected);
}

#[test]
fn a_second_run_of_an_entry_skips_the_script_that_ran_out_of_time() {
    let machine = shard();
    let batch = Batch { writes: vec![script(1, "INCR a"), script(2, "LOOP")], ..Batch::default() };
    let scripts = ScriptBatch { after_index: INDEX, batch };
    let env = TestEnvironment(&machine, Cell::new(0));
    let first = scripts.run(&env, &mut Commands).writes;
    assert!(env.1.take() >= 1_000_000);
    assert_eq!(scripts.run_after(&first, &env, &mut Commands).writes, first);
    assert!(env.1.get() < 1_000);
}

#[test]
fn a_script_lists_no_keys_while_a_follower_copies_a_slot() {
    let mut machine = shard();
    machine.copy.role.source =
        Some(crate::types::commands::FollowedSource { cluster_id: 1, name: "east".to_owned() });
    machine.copy.incomplete.insert(slot_of(b"b"));
    for reply in eval(&mut machine, vec![script(1, "SCAN 0"), script(2, "KEYS {b}*")]) {
        assert!(matches!(reply, Reply::Refused(Refusal::NotOwner { .. })), "{reply:?}");
    }
}

#[test]
fn a_scripts_calls_store_the_time_of_its_entry() {
    let mut machine = shard();
    let batch = entry_at(&machine, 1_500, vec![script(1, "HSET h f v; HPEXPIRE h 100 FIELDS 1 f")]);
    apply(&mut machine, INDEX + 1, &batch);
    apply(&mut machine, INDEX + 2, &Batch { stamp_ms: 1_530, ..Batch::default() });
    let left = super::call_rows::redis(&mut machine, "hpttl h fields 1 f");
    assert_eq!(super::transfers::integers(left), [70]);
}

#[test]
fn a_run_tells_whether_it_has_shown_an_expiry_before_the_log() {
    let mut machine = shard();
    run(&mut machine, Command::Set(set("due", "x", Expiry::AfterMs(500), Condition::Always)));
    let shows_expiry = |stamp_ms: u64, text: &str| {
        let batch = Batch { stamp_ms, writes: vec![script(1, text)], ..Batch::default() };
        let env = TestEnvironment(&machine, Cell::new(0));
        ScriptBatch { after_index: INDEX, batch }.run(&env, &mut Commands).shows_expiry
    };
    for (text, shows) in [("GET due", true), ("DBSIZE", true), ("SCAN 0", true), ("GET a", false)] {
        assert_eq!([shows_expiry(1, text), shows_expiry(1_500, text)], [false, shows], "{text}");
    }
}
