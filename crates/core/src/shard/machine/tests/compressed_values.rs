//! Compression changes sizes, and no answer.

use std::sync::Arc;

use bytes::BytesMut;

use super::call_rows::{redis, restored, timed_machine};
use super::with_lowest_limits;
use super::write;
use crate::shard::keyspace::logical_bytes;
use crate::shard::machine::commands::tests::{get, machine, put, run, text};
use crate::shard::tiered::TierUsage;
use crate::types::commands::fields::{CacheSettings, Limits, value_digest};
use crate::types::compression::Codec;
use crate::types::reply::reply_record::{get_answer, put_answer};
use crate::types::*;

fn compressed_put(key: &str, value: &str, compression: Codec) -> Command {
    let mut command = put(key, value);
    CacheSettings { compression, ..CacheSettings::default() }.compress(&mut command);
    command
}

fn compressed_fill(value_bytes: usize, compression: Codec) -> Command {
    let mut command = Command::Fill(Fill {
        key: "k".into(),
        value: text(&"v".repeat(value_bytes)),
        soft_ms: Some(500),
        expiry: Expiry::AfterMs(900),
        cost_ms: 3,
        token: 1,
        since: Some(Version(u64::MAX)),
    });
    CacheSettings { compression, ..CacheSettings::default() }.compress(&mut command);
    command
}

fn transaction(steps: impl IntoIterator<Item = TransactionStep>) -> Command {
    Command::Transaction(Transaction::new(Vec::new(), steps.into_iter().collect()))
}

#[test]
fn commands_answer_as_for_a_plain_value() {
    // A decimal number that fits a cell when it is compressed, and a text that does not.
    let long: String = (0..400).map(|n| format!("é-number-{}-", n * n)).collect();
    for (value, codec) in [(format!("1.{:0300}", 0), Codec::Zstd), (long, Codec::Lz4)] {
        let digest = value_digest(value.as_bytes());
        let lines = format!(
            "get k,strlen k,getrange k 3 -7,append k x,setrange k 1 x,getset k x,getdel k,\
             getex k px 90,pexpire k 90,incr k,incrbyfloat k 1,copy k to,rename k to,bitcount k,\
             setbit k 9 1,bitop not to k,digest k,object encoding k,set k x ifeq {value},\
             set k x ifne {value},set k x ifdeq {digest:016x},delex k ifeq {value}"
        );
        for line in lines.split(',') {
            let [plain, compressed] = [Codec::Off, codec].map(|codec| {
                let mut machine = timed_machine(1 << 20);
                run(&mut machine, compressed_put("k", &value, codec));
                assert_eq!(machine.stats().saved_bytes > 0, codec != Codec::Off);
                let reply = redis(&mut machine, line);
                let copy = restored(&mut machine);
                assert_eq!(copy.stats().saved_bytes, machine.stats().saved_bytes);
                (reply, get(&copy, "k"), get(&copy, "to"))
            });
            assert_eq!(plain, compressed, "{line:.30}");
        }
    }
}

#[test]
fn the_stored_length_is_the_logical_size() {
    let mut machine = timed_machine(1 << 20);
    let set = compressed_put("k", &"v".repeat(9_000), Codec::Zstd);
    let stored = set.payload_bytes();
    run(&mut machine, set);
    redis(&mut machine, "copy k c");
    let (bytes, stats) = (logical_bytes(stored), machine.stats());
    assert_eq!((stats.bytes, stats.saved_bytes), (2 * bytes, 2 * (9_001 - stored as u64)));
    assert_eq!(redis(&mut machine, "memory usage c"), RespValue::Integer(bytes.cast_signed()));
    let answer = machine.read(&Query::Inspect(Inspect { key: "k".into() }), 0).unwrap();
    let mut out = BytesMut::new();
    put_answer(&mut out, &answer);
    assert_eq!(get_answer(&mut out.freeze()), Ok(answer));
    redis(&mut machine, "del k c");
    assert_eq!(machine.stats().saved_bytes, 0);
}

#[test]
fn level_1_and_short_values_have_no_compression() {
    let set = |bytes| compressed_put("k", &"v".repeat(bytes), Codec::Lz4);
    assert_eq!(set(255), put("k", &"v".repeat(255)));
    let mut old = machine();
    old.level = Level::ONE;
    assert!(matches!(run(&mut old, set(256)), Reply::Refused(Refusal::LevelTooLow { .. })));
}

/// Each of these reads of `k` and `c` decompresses its value again.
fn reads_in_turn() -> Vec<TransactionStep> {
    let range = |key: &'static str| Query::GetRange(GetRange { key: key.into(), start: 0, end: 0 });
    ["k", "c"].repeat(500).into_iter().map(range).map(TransactionStep::Read).collect()
}

#[test]
fn limits_count_plain_bytes() {
    let set = compressed_put("k", &"v".repeat(100_000), Codec::Zstd);
    assert!(set.check(&Limits { value_max: 99_999, ..Limits::default() }).is_err());
    let reply = run(&mut timed_machine(128 << 10), set.clone());
    assert!(matches!(reply, Reply::Refused(Refusal::TooLarge { .. })), "{reply:?}");
    let mut machine = with_lowest_limits(timed_machine(64 << 20));
    run(&mut machine, set);
    redis(&mut machine, "copy k c");
    let reply = run(&mut machine, transaction(reads_in_turn()));
    assert!(matches!(reply, Reply::Refused(Refusal::TooMuchWork { .. })));
}

#[test]
fn predicted_growth_covers_a_value_that_turns_plain() {
    let set = compressed_put("k", &"v".repeat(9_000), Codec::Zstd);
    let append = Command::Append(Append { key: "k".into(), value: text("x"), new_ttl_ms: None });
    let both = transaction([set.clone(), append.clone()].map(TransactionStep::Write));
    let mut machine = timed_machine(1 << 20);
    for command in [both, set, append] {
        let predicted = machine.bytes() + machine.growth(&[write(command.clone())]);
        run(&mut machine, command);
        assert!(machine.bytes() <= predicted);
    }
}

#[test]
fn a_damaged_value_or_a_compressed_part_is_refused() {
    let Command::Set(mut set) = compressed_put("k", &"v".repeat(900), Codec::Zstd) else {
        panic!()
    };
    let mut out = BytesMut::new();
    let (key, value) = (set.key.clone(), set.value.clone());
    Command::Append(Append { key, value, new_ttl_ms: None }).encode(&mut out);
    assert!(Command::decode(&mut out.freeze()).is_err());
    set.value.data.truncate(12);
    let error = Command::Set(set).check(&Limits::default()).unwrap_err();
    assert!(error.to_string().contains("compressed value"), "{error}");
}

#[test]
fn a_comparison_with_another_length_does_not_read_the_value() {
    let (mut machine, usage) = (timed_machine(1 << 20), Arc::new(TierUsage::default()));
    machine.set_tier(Arc::clone(&usage));
    let long: String = (0..400).map(|n| format!("number-{}-", n * n)).collect();
    run(&mut machine, compressed_put("k", &long, Codec::Lz4));
    machine.take_new_values()[0].upgrade().unwrap().spill_to_memory();
    let condition = Condition::IfNotValue("x".into());
    let watches = vec![Watch::new("k".into(), condition)];
    let steps = vec![TransactionStep::Write(put("other", "v"))];
    run(&mut machine, Command::Transaction(Transaction::new(watches, steps)));
    assert!(get(&machine, "other").is_some());
    assert_eq!(usage.backstop_loads(), 0);
}

#[test]
fn a_compressed_fill_keeps_its_value_and_its_times() {
    let [plain, lz4, zstd] = [Codec::Off, Codec::Lz4, Codec::Zstd].map(|codec| {
        let mut machine = timed_machine(1 << 20);
        assert!(matches!(run(&mut machine, compressed_fill(9_000, codec)), Reply::Set { .. }));
        assert_eq!(machine.stats().saved_bytes > 0, codec != Codec::Off);
        restored(&mut machine).refillable(b"k", 600).unwrap()
    });
    assert_eq!([&lz4, &zstd], [&plain, &plain]);
}

#[test]
fn a_compressed_fill_meets_the_limits_of_a_compressed_set() {
    let fill = compressed_fill(100_000, Codec::Zstd);
    assert_eq!(fill.level(), Level::TWO);
    let reply = run(&mut timed_machine(128 << 10), fill.clone());
    assert!(matches!(reply, Reply::Refused(Refusal::TooLarge { .. })), "{reply:?}");
    let mut steps = reads_in_turn();
    let copy = CopyKey { key: "k".into(), to: "c".into(), condition: Condition::Always };
    steps[0] = TransactionStep::Write(fill);
    steps[1] = TransactionStep::Write(Command::Copy(copy));
    let reply = run(&mut with_lowest_limits(timed_machine(64 << 20)), transaction(steps));
    assert!(matches!(reply, Reply::Refused(Refusal::TooMuchWork { .. })));
}
