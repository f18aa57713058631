//! Properties of the call rows on strings, whatever their arguments. A new row adds samples to `SAMPLES`. The rows on
//! collections need none: see `collection_keys`.

use proptest::sample::{Index, select};

use super::*;
use crate::redis::command_table;
use crate::redis::plan::Plan;
use crate::redis::tests::planned;
use crate::types::commands::fields::{CacheSettings, Limits};
use crate::types::{RespValue, ShardAnswer};

/// Well-formed calls. `KEY` stands for a random key and `N` for a random number.
const SAMPLES: &[&str] = &[
    "setbit KEY N 1",
    "setbit KEY N 0",
    "getbit KEY N",
    "bitcount KEY N N bit",
    "bitpos KEY 0 N",
    "bitpos KEY 1 N N bit",
    "bitop and KEY KEY KEY",
    "bitop xor KEY KEY KEY KEY",
    "bitop not KEY KEY",
    "bitfield KEY set i64 N N get u63 N",
    "bitfield KEY overflow sat incrby i5 N N overflow fail incrby u1 N N",
    "bitfield_ro KEY get i64 N",
];

/// Typed commands that create keys, make them expire and delete them.
const OTHERS: &[&str] = &["set KEY N", "set KEY N px 40", "pexpire KEY 15", "del KEY"];

const EDGES: &[&str] =
    &["", "x", "#3", "4294967295", "4294967296", "9223372036854775807", "-9223372036854775808"];

pub(crate) fn machine_of(bytes_max: u64) -> Machine {
    Machine::new(config(bytes_max))
}

/// A machine that knows the wall time.
pub(crate) fn timed_machine(bytes_max: u64) -> Machine {
    Machine { wall_offset_ms: Some(1_700_000_000_000), ..machine_of(bytes_max) }
}

/// Runs a command whose arguments are separated by spaces.
pub(crate) fn redis(machine: &mut Machine, line: &str) -> RespValue {
    run_at(machine, 0, &Vec::from_iter(line.split(' ').map(str::as_bytes)))
}

/// Plans a command of one step and runs it, a write in an entry of its own.
pub(crate) fn run_at(machine: &mut Machine, stamp_ms: u64, words: &[&[u8]]) -> RespValue {
    let (steps, render): (_, crate::redis::plan::RenderAll) = match planned(words) {
        Ok(Plan::Step { step, render }) => {
            (vec![step], Box::new(|results| render(results.next().unwrap())))
        }
        Ok(Plan::Steps { steps, render }) => (steps, render),
        Ok(other) => panic!("{other:?}"),
        Err(error) => return error,
    };
    let mut results = steps.into_iter().map(|step| match step {
        TransactionStep::Write(mut command) => {
            command.stamp(&Limits::default(), &CacheSettings::default());
            let grows_records = command.calls().any(|call| call.effect.grows_records());
            let entry = at(stamp_ms, vec![write(command)]);
            let mut reply = apply(machine, &entry).remove(0);
            if grows_records && reply == Reply::Refused(Refusal::NeedsLong) {
                reply = machine.as_long(|machine| apply(machine, &entry)).remove(0);
            }
            ShardAnswer::from(reply).into_result()
        }
        TransactionStep::Read(query) => {
            let answer = machine.read(&query, 0).unwrap();
            ShardAnswer::Read { answer, freshness: Default::default() }.into_result()
        }
    });
    render(&mut results)
}

fn any_number() -> impl Strategy<Value = String> {
    prop_oneof![
        8 => (-20..200i64).prop_map(|n| n.to_string()),
        4 => (0..9_000i64).prop_map(|n| n.to_string()),
        1 => select(EDGES).prop_map(str::to_owned),
    ]
}

/// A sample with its keys and numbers filled in. Some have a wrong argument, or too few.
fn any_command() -> impl Strategy<Value = Vec<String>> {
    let sample = prop_oneof![3 => select(SAMPLES), 1 => select(OTHERS)];
    let fillings = prop::collection::vec((0..8u8, any_number()), 16);
    let damage = prop::option::weighted(0.15, (any::<Index>(), prop::option::of(select(EDGES))));
    (sample, fillings, damage).prop_map(|(sample, fillings, damage)| {
        let fill = |(word, (key, number)): (&str, (u8, String))| match word {
            "KEY" => format!("{{t}}{key}"),
            "N" => number,
            word => word.to_owned(),
        };
        let mut words: Vec<String> = sample.split(' ').zip(fillings).map(fill).collect();
        if let Some((at, replacement)) = damage.filter(|_| SAMPLES.contains(&sample)) {
            let at = 1 + at.index(words.len() - 1);
            match replacement {
                Some(word) => words[at] = word.to_owned(),
                None => words.truncate(at),
            }
        }
        words
    })
}

pub(crate) fn restored(machine: &mut Machine) -> Machine {
    let mut restorer = MachineRestorer::new();
    machine.snapshot_begin();
    while let Some(chunk) = machine.snapshot_chunk(256) {
        restorer.push(chunk).unwrap();
    }
    machine.snapshot_end();
    restorer.finish().unwrap()
}

#[test]
fn every_call_row_on_strings_has_a_sample() {
    for row in command_table::commands().iter().filter(|row| row.group == "bitmap") {
        let is_sample = |sample: &&str| sample.split(' ').next() == Some(row.name);
        assert!(SAMPLES.iter().any(is_sample), "{}", row.name);
    }
}

proptest! {
    #[test]
    fn a_restored_replica_equals_one_that_applied_the_calls(
        level in level_from(Level::TWO),
        log in prop::collection::vec((any_command(), 0..8u64, prop::bool::weighted(0.1)), 1..80),
    ) {
        let start = || Machine::new(config_at(level, LIMIT));
        let (mut applied, mut replica, mut now_ms) = (start(), start(), 0);
        for (words, passed_ms, restores) in &log {
            if *restores {
                replica = restored(&mut replica);
            }
            now_ms += passed_ms;
            let args: Vec<&[u8]> = words.iter().map(String::as_bytes).collect();
            let reply = run_at(&mut applied, now_ms, &args);
            prop_assert_eq!(run_at(&mut replica, now_ms, &args), reply, "{:?}", words);
            prop_assert_eq!(replica.digest(), applied.digest(), "{:?}", words);
            prop_assert!(applied.stats().bytes <= LIMIT);
        }
        prop_assert_eq!(recency(&replica), recency(&applied));
    }
}

#[test]
fn a_record_of_level_4_does_not_know_the_options_of_redis_8() {
    let invalid_id = "ERR Invalid stream ID specified as stream command argument";
    for (line, error) in [
        ("bitop one d a", "ERR syntax error"),
        ("zunionstore d 1 z aggregate count", "ERR syntax error"),
        ("xtrim s maxlen 0 acked", "ERR syntax error"),
        ("xreadgroup group g c claim x streams s >", "ERR syntax error"),
        ("xadd s delref * f v", invalid_id),
        ("xadd s idmp p m * f v", invalid_id),
    ] {
        let mut machine = Machine::new(config_at(Level::FOUR, 1 << 20));
        let plan = planned(&Vec::from_iter(line.split(' ').map(str::as_bytes))).unwrap();
        let mut call = crate::types::Call::clone(plan.steps()[0].call().unwrap());
        assert_eq!(std::mem::replace(&mut call.level, Level::FOUR), Level::FIVE, "{line}");
        let reply = crate::shard::machine::commands::tests::run(
            &mut machine,
            crate::types::Command::Call(call.into()),
        );
        let expected = crate::types::PackedResp::new(&RespValue::error(error));
        assert_eq!(reply, crate::types::Reply::Resp(expected), "{line}");
    }
}

#[test]
fn a_record_of_level_2_does_not_know_newer_options() {
    let mut machine = Machine::new(config_at(Level::TWO, 1 << 20));
    for line in ["zadd z 1 a", "hset h a 1", "set s a"] {
        redis(&mut machine, line);
    }
    for (line, error) in [
        ("zrank z a withscore", "ERR wrong number of arguments for 'zrank' command"),
        ("zscan z 0 noscores", "ERR syntax error"),
        ("hscan h 0 novalues", "ERR syntax error"),
        ("bitcount s 0", "ERR syntax error"),
    ] {
        let plan = planned(&Vec::from_iter(line.split(' ').map(str::as_bytes))).unwrap();
        let mut call = crate::types::Call::clone(plan.steps()[0].call().unwrap());
        assert_eq!(std::mem::replace(&mut call.level, Level::TWO), Level::THREE, "{line}");
        let expected = crate::types::PackedResp::new(&RespValue::error(error));
        assert_eq!(machine.read_reply(&call, 0, &mut 0), expected, "{line}");
    }
}
