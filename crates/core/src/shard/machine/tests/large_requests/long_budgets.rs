//! A request beyond the budget of an ordinary entry has no effect there, and runs whole in a long one.

use crate::shard::machine::tests::call_rows::{redis, timed_machine};
use crate::shard::machine::tests::collections::collection_keys::read;
use crate::shard::machine::tests::collections::collection_limits::{
    command, step, together, with_long_elements,
};
use crate::shard::machine::tests::script_rules::{INDEX, entry, eval, script};
use crate::shard::machine::tests::*;
use crate::types::RespValue::{self, Integer};
use crate::types::commands::StopCause;
use crate::types::{CallOrigin, IdempotencyKey, Origin, PackedResp, RequestLimits};

const NEEDS_LONG: Reply = Reply::Refused(Refusal::NeedsLong);

/// The list `k` has 30 elements of 100,000 bytes.
fn shard() -> Machine {
    with_long_elements(30)
}

fn transaction(lines: &[&str]) -> Write {
    let steps = lines.iter().map(|line| step(line)).collect();
    write(Command::Transaction(Transaction::new(Vec::new(), steps)))
}

fn run(machine: &mut Machine, write: &Write) -> Reply {
    let version = machine.version + 1;
    machine.version += write.command.positions() as u64;
    machine.budget.entry_work = 0;
    machine.write(write, version)
}

fn integer(number: i64) -> Reply {
    Reply::Resp(PackedResp::new(&Integer(number)))
}

#[test]
fn a_write_beyond_the_budget_has_no_effect_and_is_not_remembered() {
    for large in [
        command("lpop k 30"),
        command("getdel long"),
        transaction(&["lpop k 30"]),
        transaction(&["incr n", "lpop k 15", "lpop k 15"]),
        transaction(&["get s", "get s", "get s", "incr n"]),
        transaction(&["incr n", "get s", "get s", "get s"]),
    ] {
        let mut machine = shard();
        apply(
            &mut machine,
            &at(0, vec![put("s", &"v".repeat(1_000_000)), put("long", &"v".repeat(3_000_000))]),
        );
        let id = IdempotencyKey {
            origin: Origin::Caller,
            ..RequestId { session: 1, sequence: 1 }.into()
        };
        let (large, before) = (Write { request_id: Some(id), ..large }, machine.content_digest);
        assert!(run(&mut machine, &large) == NEEDS_LONG, "{large:?}");
        assert_eq!(machine.content_digest, before);

        let reply = machine.as_long(|machine| run(machine, &large));
        let after = machine.content_digest;
        assert!(reply.payload_bytes() >= 3_000_000 && after != before, "{large:?}");
        assert!(run(&mut machine, &large) == reply, "a retry of {large:?}");
        assert_eq!(machine.content_digest, after);
    }
}

#[test]
fn growth_counts_as_work_and_a_dropped_collection_does_not() {
    let mut machine = shard();
    let Command::SetRange(mut range) = command("setrange s 0 v").command else {
        panic!("no range")
    };
    range.offset = 32 << 20;
    assert_eq!(run(&mut machine, &write(Command::SetRange(range))), NEEDS_LONG);
    let lines = ["copy k c", "del c"].repeat(15);
    // From level 4 on, the copies exceed the memory of an ordinary entry.
    assert_eq!(run(&mut machine, &transaction(&lines)), NEEDS_LONG);
    let mut machine = Machine { level: Level::THREE, ..shard() };
    assert!(matches!(run(&mut machine, &transaction(&lines)), Reply::Transaction(_)));
}

#[test]
fn a_pipeline_pauses_before_a_step_that_needs_a_long_entry() {
    let mut machine = shard();
    let reply = together(&mut machine, &["rpush k v", "lpop k 30", "del k"], CallOrigin::Pipeline);
    let later = Reply::Refused(Refusal::EntryFull);
    assert_eq!(reply, Reply::Transaction(vec![integer(31), later.clone(), later]));
}

#[test]
fn a_long_entry_has_limits_too_and_names_their_setting() {
    let mut machine = shard();
    let before = machine.content_digest;
    machine.with_limits(RequestLimits::new(0, 2_500_000), |machine| {
        let reply = run(machine, &transaction(&["lpop k 22", "lpop k 8"]));
        assert!(matches!(
            reply,
            Reply::Refused(Refusal::ReplyTooLarge { bytes_max: 2_500_000, .. })
        ));
        let RespValue::Error(text) = redis(machine, "lpop k 30") else { panic!("no error") };
        assert!(text.contains("2500000 bytes (limits.request_max)"), "{text}");
    });
    assert_eq!(machine.content_digest, before);
}

#[test]
fn only_level_3_takes_many_steps_or_keys() {
    let lines = Vec::from_iter((0..5_000).map(|n| format!("sadd {n} m")));
    let steps = transaction(&Vec::from_iter(lines.iter().map(String::as_str)));
    let keys: String = (0..5_000).map(|n| format!(" {n}")).collect();
    let (mut old, mut new) = (Machine { level: Level::TWO, ..timed_machine(1 << 24) }, shard());
    for large in [steps, command(&format!("sunionstore all{keys}"))] {
        let mut encoded = bytes::BytesMut::new();
        large.command.encode(&mut encoded);
        let large = write(Command::decode(&mut encoded.freeze()).unwrap());
        let refusal = Refusal::LevelTooLow { needed: Level::THREE, level: Level::TWO };
        assert_eq!(old.as_long(|old| run(old, &large)), Reply::Refused(refusal));
        new.as_long(|new| run(new, &large));
    }
    assert_eq!((old.keys(), new.keys()), (0, 5_002));
}

#[test]
fn a_long_request_has_a_few_trims_of_any_size() {
    let mut machine = shard();
    let members: String = (0..1_000).map(|n| format!(" {} m{n}", n / 10)).collect();
    redis(&mut machine, &format!("zadd z{members}"));
    redis(&mut machine, &format!("rpush l{members}"));
    apply(&mut machine, &at(0, vec![command("xadd x * f v"); 100]));
    machine.with_limits(RequestLimits { work_bytes: 1_000, ..RequestLimits::SMALL }, |machine| {
        let reply = run(machine, &transaction(&["zremrangebyrank z 0 9"; 5]));
        assert!(matches!(reply, Reply::Refused(Refusal::TooMuchWork { .. })), "{reply:?}");
        run(machine, &transaction(&["zremrangebyrank z 5 994", "ltrim l 0 0", "xtrim x maxlen 1"]));
    });
    for (line, count) in [
        ("zcard z", 10),
        ("llen l", 1),
        ("xlen x", 1),
        ("zrem z m5 m994", 0),
        ("zrem z m4 m995", 2),
    ] {
        assert_eq!(redis(&mut machine, line), Integer(count), "{line}");
    }
}

#[test]
fn a_large_read_finishes_later_on_the_state_that_it_met() {
    let (mut machine, mut late) = (shard(), Vec::new());
    let queries = [read("lrange k 0 -1"), read("llen k")];
    let mut answers = machine.read_all_lazily(&queries, 0, true, |_| {}, &mut late).unwrap();
    assert!(late.len() == 1 && late[0].is_long());
    redis(&mut machine, "ltrim k 0 0");
    late.remove(0).finish(&mut answers);
    assert!(answers[0].payload_bytes() > 3_000_000);
}

#[test]
fn a_read_above_the_request_limit_needs_the_memory_of_its_node() {
    let mut machine = shard();
    let mut eviction = machine.eviction();
    eviction.sizes =
        crate::types::SizeLimits { node_bytes: 0, value_bytes: 1 << 20, request_bytes: 2 << 20 };
    machine.order.configure(eviction);
    for (line, bytes_max, fits) in [
        ("lrange k 0 -1", 4_000_000, true),
        ("lrange k 0 -1", 2_600_000, false),
        ("lrange k 0 24", 2_600_000, true),
    ] {
        let mut late = Vec::new();
        let mut answers =
            machine.read_all_lazily(&[read(line)], 0, true, |_| {}, &mut late).unwrap();
        late.remove(0).finish_within(&mut answers, bytes_max);
        assert_eq!(answers[0].payload_bytes() > 2_000_000, fits, "{line} within {bytes_max}");
    }
}

#[test]
fn a_scan_fails_under_any_limit_if_it_cannot_try_a_match() {
    let mut machine = shard();
    redis(&mut machine, &format!("sadd s {}", "v".repeat(200_000)));
    let scan = transaction(&[&format!("sscan s 0 match {}*", "v".repeat(1_000))]);
    let reply = machine.with_limits(RequestLimits::CEILING, |machine| run(machine, &scan));
    assert!(matches!(reply, Reply::Refused(Refusal::TooMuchWork { .. })), "{reply:?}");
}

#[test]
fn apply_takes_all_writes_of_a_large_script_whatever_its_entry_is() {
    let mut machine = shard();
    let text = format!("{}LPOP k 29", "INCR a; ".repeat(9_000));
    let (batch, mut replies) = (entry(&machine, vec![script(1, &text)]), Vec::new());
    machine.apply_at(INDEX + 1, &batch, &mut replies);
    assert!(replies[0].payload_bytes() > 2_900_000);
    assert_eq!(redis(&mut machine, "llen k"), Integer(1));
    assert_eq!(value_of(&machine, "a").as_deref(), Some("9000"));
}

#[test]
fn a_value_that_is_too_long_ends_its_script() {
    let mut machine = timed_machine(1 << 20);
    let mut push = script(1, &format!("INCR a; RPUSH l {}", "v".repeat(5_001)));
    let Command::Script(limited) = &mut push.command else { panic!("no script") };
    limited.settings.limits.value_max = 5_000;
    let replies = eval(&mut machine, vec![push, script(2, "INCR a; SETRANGE s 2000000 v")]);
    let stopped = Refusal::ScriptStopped { cause: StopCause::ValueSize, limit: 5_000 };
    assert_eq!(replies[0], Reply::Refused(stopped));
    assert!(matches!(replies[1], Reply::Refused(Refusal::TooLarge { .. })), "{replies:?}");
    eval(&mut machine, vec![script(3, "INCR a; SETBIT s 4000000000 1")]);
    assert_eq!(machine.keys(), 0);
    eval(&mut machine, vec![script(4, "SETRANGE s 536870912 v; INCR a")]);
    assert_eq!(machine.keys(), 1, "past the limit of Redis, it is an ordinary error");
}
