//! No write runs behind a step whose reply was refused.

use super::call_rows::{redis, timed_machine};
use super::collections::collection_limits::step;
use super::policies::change;
use super::script_rules::{eval, script};
use super::*;
use crate::codec::log_record::{decode_batch, encode_batch};
use crate::types::RespValue::Integer;
use crate::types::commands::{StopCause, TransactionMode};
use crate::types::{CallOrigin, EvictionPolicy, RequestLimits};

const READ_THEN_DELETE: [&str; 4] = ["get a", "get b", "get x", "del x"];

/// `a`, `b` and `c` have 1,000,000 bytes.
fn with_large_values(level: Level, policy: EvictionPolicy) -> Machine {
    let mut machine = timed_machine(128 << 20);
    apply(&mut machine, &at(0, vec![change(policy, 4)]));
    for key in ["a", "b", "c"] {
        apply(&mut machine, &at(0, vec![put(key, &"v".repeat(1_000_000))]));
    }
    Machine { level, ..machine }
}

/// In a long entry of a shard with the lowest request limits, where a refusal is final.
fn together(machine: &mut Machine, lines: &[&str], origin: CallOrigin) -> Reply {
    machine.with_limits(RequestLimits::SMALL, |machine| {
        collections::collection_limits::together(machine, lines, origin)
    })
}

fn is_too_large(reply: &Reply) -> bool {
    matches!(reply, Reply::Refused(Refusal::ReplyTooLarge { .. }))
}

#[test]
fn a_transaction_whose_own_writes_make_its_reply_too_large_has_no_effect() {
    let half = "v".repeat(50_000);
    let (set, append) = (format!("set x {half}{half}"), format!("append x {half}"));
    for policy in [EvictionPolicy::default(), EvictionPolicy::NoEviction] {
        let mut machine = with_large_values(Level::MAX, policy);
        let before = machine.content_digest;
        for writes in [
            &["rename c x"][..],
            &["rename c y", "copy y x"],
            &["setrange x 99999 v"],
            &["setbit x 800000 1"],
            &[set.as_str()],
            &[append.as_str(); 2],
        ] {
            let lines = [writes, &READ_THEN_DELETE[..]].concat();
            let reply = together(&mut machine, &lines, CallOrigin::Request);
            assert!(is_too_large(&reply), "{:.20}", writes[0]);
            assert_eq!(machine.content_digest, before);
        }
        let fitting = ["rename c x", "get a", "get none", "get x", "del x"];
        assert!(together(&mut machine, &fitting, CallOrigin::Request).payload_bytes() > 2_000_000);
        assert_eq!(redis(&mut machine, "exists a b c x"), Integer(2));
    }
}

#[test]
fn a_read_behind_the_last_write_fails_alone() {
    let mut machine = with_large_values(Level::MAX, EvictionPolicy::default());
    let lines = ["set w v", "get a", "get b", "get c", "get w"];
    let Reply::Transaction(replies) = together(&mut machine, &lines, CallOrigin::Request) else {
        panic!("refused as a whole")
    };
    assert_eq!(
        Vec::from_iter(replies.iter().map(is_too_large)),
        [false, false, false, true, false]
    );
    assert_eq!(redis(&mut machine, "exists w"), Integer(1));
}

#[test]
fn many_small_values_meet_the_limit_too() {
    let mut machine = timed_machine(128 << 20);
    redis(&mut machine, "setrange k 9999 v");
    let lines = [&["set new v"][..], &["get k"; 210], &["del k"]].concat();
    assert!(is_too_large(&together(&mut machine, &lines, CallOrigin::Request)));
    assert_eq!(redis(&mut machine, "exists k new"), Integer(1));
}

#[test]
fn released_levels_continue_behind_the_refused_step() {
    for level in [Level::ONE, Level::TWO] {
        let mut machine = with_large_values(level, EvictionPolicy::default());
        let lines = [&["rename c x"][..], &READ_THEN_DELETE].concat();
        let Reply::Transaction(replies) = together(&mut machine, &lines, CallOrigin::Request)
        else {
            panic!("refused at {level}")
        };
        assert!(is_too_large(&replies[3]) && matches!(replies[4], Reply::Deleted { .. }));
    }
}

#[test]
fn a_transaction_with_a_script_stops_at_a_refused_get() {
    let mut machine = with_large_values(Level::TWO, EvictionPolicy::default());
    let mut steps = vec![TransactionStep::Write(script(1, "RENAME c x").command)];
    steps.extend(READ_THEN_DELETE.map(step));
    let transaction = Command::Transaction(Transaction::new(Vec::new(), steps));
    assert!(matches!(
        eval(&mut machine, vec![write(transaction)])[..],
        [Reply::Refused(Refusal::ScriptStopped { cause: StopCause::ReplySize, .. })]
    ));
    assert_eq!(redis(&mut machine, "exists c"), Integer(1));
}

#[test]
fn one_trial_decides_on_memory_and_replies() {
    let work_of_refused = |level| {
        let mut machine = with_large_values(level, EvictionPolicy::NoEviction);
        let lines = ["rpush x v", "lrange x 0 -1", "rpush y v"];
        let reply = together(&mut machine, &lines, CallOrigin::Request);
        assert_eq!((reply, machine.keys()), (Reply::Refused(Refusal::OutOfMemory), 3));
        machine.budget.entry_work
    };
    let once = work_of_refused(Level::THREE);
    assert!(once > 0);
    assert_eq!(work_of_refused(Level::TWO), 2 * once);
}

/// Applies `lines` as a transaction in `mode`, through the log's encoding. All request limits but work are the lowest.
fn in_mode(machine: &mut Machine, lines: &[&str], mode: TransactionMode) -> Reply {
    let steps = lines.iter().map(|line| step(line)).collect();
    let command = Command::Transaction(Transaction { steps, mode, ..Transaction::default() });
    let batch = decode_batch(encode_batch(&at(0, vec![write(command)]))).unwrap();
    let limits = RequestLimits { work_bytes: 1 << 30, ..RequestLimits::SMALL };
    machine.with_limits(limits, |machine| apply(machine, &batch).remove(0))
}

#[track_caller]
fn check_work_limit(machine: &mut Machine, lines: &[&str], is_refused: bool) {
    let reply = in_mode(machine, lines, TransactionMode::default());
    let last = match &reply {
        Reply::Transaction(replies) => replies.last().unwrap(),
        whole => whole,
    };
    let was_refused = matches!(last, Reply::Refused(Refusal::TooMuchWork { .. }));
    assert_eq!(was_refused, is_refused, "{} of {:.40}: {last:?}", lines.len(), lines[0]);
}

/// INV-8.
#[test]
fn json_paths_get_an_eighth_of_the_work_of_a_request() {
    // The search is charged for about 24 MB in advance, and ends at the first character.
    let path = "$[?@=~'a|b{4000}'].x";
    let machine = &mut with_large_values(Level::MAX, EvictionPolicy::default());
    let set = format!("json.set k $ [\"{}\"]", "a".repeat(6_000));
    in_mode(machine, &[&set], TransactionMode::Pipeline);
    for (count, is_refused) in [(4, false), (7, true)] {
        let many_keys = format!("json.mget {}{path}", "k ".repeat(count));
        let write = format!("json.del k {path}");
        for lines in [vec![&many_keys[..]], vec![&write[..]; count]] {
            check_work_limit(machine, &lines, is_refused);
        }
    }
}

/// INV-8: each level of the path passes over a thousand elements, and the reply is one digit.
#[test]
fn a_static_path_over_many_keys_weighs_as_a_search() {
    let machine = &mut with_large_values(Level::MAX, EvictionPolicy::default());
    let level = format!("[{}", "0,".repeat(1_000));
    let set = format!("json.set k $ {}1{}", level.repeat(100), "]".repeat(100));
    in_mode(machine, &[&set], TransactionMode::Pipeline);
    for (count, is_refused) in [(10, false), (3_000, true)] {
        let line = format!("json.mget {}${}", "k ".repeat(count), "[-1]".repeat(100));
        check_work_limit(machine, &[&line], is_refused);
    }
}

/// INV-8.
#[test]
fn scans_behind_a_static_path_weigh_as_a_search() {
    let machine = &mut with_large_values(Level::MAX, EvictionPolicy::default());
    let set = format!("json.set k $ [[{}0]]", "0,".repeat(100_000));
    in_mode(machine, &[&set], TransactionMode::Pipeline);
    for (count, is_refused) in [(3, false), (100, true)] {
        let lines = vec!["json.arrindex k $[0] -1"; count];
        check_work_limit(machine, &lines, is_refused);
    }
}

#[test]
fn a_batch_continues_behind_a_refused_read() {
    let mut machine = with_large_values(Level::MAX, EvictionPolicy::default());
    let lines = ["get a", "get b", "get c", "set w v"];
    assert!(is_too_large(&in_mode(&mut machine, &lines, TransactionMode::Pipeline)));
    let Reply::Transaction(replies) = in_mode(&mut machine, &lines, TransactionMode::Batch) else {
        panic!("refused as a whole")
    };
    assert_eq!(Vec::from_iter(replies.iter().map(is_too_large)), [false, false, true, false]);
    assert_eq!(redis(&mut machine, "exists w"), Integer(1));
}

#[test]
fn an_edit_past_the_value_limit_refuses_only_an_atomic_transaction_of_level_3() {
    let long = "x".repeat(200);
    let (append, copy) = (format!("append k {long}"), format!("copy k {long}"));
    for (level, mode, is_refused) in [
        (Level::THREE, TransactionMode::Atomic, true),
        (Level::THREE, TransactionMode::Pipeline, false),
        (Level::THREE, TransactionMode::Batch, false),
        (Level::TWO, TransactionMode::Atomic, false),
    ] {
        for edit in [append.as_str(), copy.as_str(), "setrange k 999999 v", "setbit k 7999999 1"] {
            let mut machine = Machine { level, ..timed_machine(1 << 20) };
            let fill = format!("setrange k {} v", machine.storable_bytes() - 100);
            assert!(matches!(redis(&mut machine, &fill), Integer(_)));
            let reply = in_mode(&mut machine, &["set a v", edit, "set b v"], mode);
            assert_eq!(
                (matches!(reply, Reply::Refused(Refusal::TooLarge { .. })), machine.keys()),
                (is_refused, if is_refused { 1 } else { 3 }),
                "{level} {mode:?} {edit:.10}: {reply:?}"
            );
        }
    }
}
