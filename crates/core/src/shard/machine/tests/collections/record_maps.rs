//! JSON documents and Bloom filters under the limits of a shard, and under the commands for every key.

use super::collection_limits::{assert_refused, command, together};
use crate::redis::call::wrong_type;
use crate::shard::machine::tests::call_rows::{redis, restored, timed_machine};
use crate::shard::machine::tests::policies::{change, one};
use crate::shard::machine::tests::transfers::must;
use crate::shard::machine::tests::*;
use crate::types::RespValue::{self, Integer};
use crate::types::{CallOrigin, EvictionPolicy};

const NEEDS_LONG: Reply = Reply::Refused(Refusal::NeedsLong);
const SHARD_BYTES: u64 = 1 << 20;

/// Edits of the keys of `record_map_lines`.
pub(in crate::shard::machine::tests) const RECORD_EDITS: [&str; 7] = [
    "json.set {t}j0 $[1].new true",
    "json.numincrby {t}j1 $[77].n 1",
    "json.arrappend {t}j1 $ null",
    "json.del {t}j1 $[5]",
    "bf.add {t}b0 new",
    "bf.add {t}b1 new",
    "pexpire {t}j1 900000",
];

/// An array of objects with 100 bytes of text each.
pub(in crate::shard::machine::tests) fn objects(count: usize) -> String {
    let all = Vec::from_iter((0..count).map(|n| format!(r#"{{"n":1,"text":"{n:082}"}}"#)));
    format!("[{}]", all.join(","))
}

fn items(count: usize) -> String {
    (0..count).map(|n| format!(" {n}")).collect()
}

/// Creates a small and a large key of both types.
pub(in crate::shard::machine::tests) fn record_map_lines() -> [String; 4] {
    [
        format!("json.set {{t}}j0 $ {}", objects(5)),
        format!("json.set {{t}}j1 $ {}", objects(1_000)),
        "bf.add {t}b0 0".to_owned(),
        format!("bf.insert {{t}}b1 capacity 50000 items{}", items(200)),
    ]
}

fn with_all_forms() -> Machine {
    let mut machine = timed_machine(SHARD_BYTES);
    record_map_lines().iter().for_each(|line| must(&mut machine, line));
    assert_eq!(machine.entries().filter(|entry| entry.tree().is_some()).count(), 2);
    machine
}

/// Strings fill the shard but for 100 KB.
fn nearly_full(policy: EvictionPolicy) -> Machine {
    let mut machine = with_all_forms();
    one(&mut machine, change(policy, 0));
    while machine.bytes() < SHARD_BYTES - 100_000 {
        let key = machine.keys().to_string();
        one(&mut machine, put(&key, &"v".repeat(5_000)));
    }
    machine
}

/// Each adds 200 to 600 KB with short arguments.
fn amplifying() -> [String; 3] {
    let text = "x".repeat(200);
    [
        format!(r#"json.strappend {{t}}j1 $..text "{text}""#),
        format!(r#"json.mset {{t}}j0 $[0].n 2 {{t}}j1 $[*].n "{text}""#),
        format!("bf.insert {{t}}b2 error 1e-30 capacity 22000 items{}", items(30)),
    ]
}

#[test]
fn commands_for_every_key_take_both_types() {
    let machine = &mut with_all_forms();
    for (key, name) in
        [("j0", "ReJSON-RL"), ("j1", "ReJSON-RL"), ("b0", "MBbloom--"), ("b1", "MBbloom--")]
    {
        must(machine, &format!("copy {{t}}{key} copy"));
        must(machine, "rename copy k");
        assert_eq!(redis(machine, "type k"), RespValue::Simple(name));
        assert_eq!(redis(machine, "object encoding k"), RespValue::text("raw"));
        let bytes = machine.entry(b"k").unwrap().bytes();
        assert_eq!(redis(machine, "memory usage k"), Integer(bytes as i64));
        for line in
            ["get k", "hgetall k", "hset k f v", "hdel k f", "sort_ro k", "zunion 1 k", "pfadd k"]
        {
            assert_eq!(redis(machine, line), wrong_type(), "{line}");
        }
    }
    assert_eq!(redis(machine, "move k 1"), Integer(1));
    let mut replica = restored(machine);
    for line in RECORD_EDITS {
        assert_eq!(redis(&mut replica, line), redis(machine, line));
        assert_eq!(replica.digest(), machine.digest(), "{line}");
    }
}

#[test]
fn a_small_edit_asks_for_little_room_and_needs_no_long_entry() {
    let mut machine = with_all_forms();
    for line in RECORD_EDITS {
        let (before, growth) = (machine.bytes(), machine.growth(&[command(line)]));
        assert!(!matches!(one(&mut machine, command(line)), Reply::Refused(_)), "{line}");
        assert!(machine.bytes() <= before + growth && growth < 12_000, "{line}: {growth}");
    }
}

/// INV-8: an ordinary entry is applied on a worker thread.
#[test]
fn a_costly_path_needs_a_long_entry() {
    let mut machine = with_all_forms();
    let line = "json.numincrby {t}j1 $[?(@.n>$[0:400].n)].n 1";
    assert_eq!(one(&mut machine, command(line)), NEEDS_LONG);
    must(&mut machine, line);
}

#[test]
fn unexpected_growth_is_measured_before_its_long_entry() {
    for line in amplifying() {
        let (mut machine, writes) = (with_all_forms(), [command(&line)]);
        let (before, digest) = (machine.bytes(), machine.content_digest);
        assert_eq!(one(&mut machine, writes[0].clone()), NEEDS_LONG);
        assert_eq!(together(&mut machine, &["set a b", &line], CallOrigin::Request), NEEDS_LONG);
        let paused = Reply::Transaction(vec![Reply::Refused(Refusal::EntryFull); 2]);
        assert_eq!(together(&mut machine, &[&line, "set a b"], CallOrigin::Pipeline), paused);
        assert!(machine.needs_growth_probe(&writes));
        let measured = machine.growth_probe(&writes).measure(&writes);
        assert_eq!(machine.content_digest, digest);
        must(&mut machine, &line);
        assert_eq!(machine.bytes(), before + measured);
    }
}

#[test]
fn unexpected_growth_evicts_other_keys() {
    for line in amplifying() {
        let mut machine = nearly_full(EvictionPolicy::default());
        must(&mut machine, &line);
        assert!(machine.bytes() <= SHARD_BYTES && machine.stats().evictions > 0);
        assert!(machine.entries().any(|entry| entry.bytes() > 300_000));
        assert_eq!(
            redis(&mut machine, "exists {t}b0"),
            Integer(0),
            "a filter is evicted like any key"
        );
    }
}

#[test]
fn unexpected_growth_is_refused_whole_beside_protected_keys() {
    let mut machine = nearly_full(EvictionPolicy::NoEviction);
    let digest = machine.content_digest;
    for line in amplifying() {
        assert_refused(&mut machine, &line, "OOM");
        let reply =
            machine.as_long(|long| together(long, &["set a b", &line], CallOrigin::Request));
        assert_eq!((reply, machine.content_digest), (Reply::Refused(Refusal::OutOfMemory), digest));
    }
    must(&mut machine, r#"json.strappend {t}j1 $..text "twenty-bytes-of-text""#);
}

#[test]
fn a_full_shard_takes_edits_that_add_nothing() {
    let mut machine = nearly_full(EvictionPolicy::NoEviction);
    one(&mut machine, write(Command::SetLimit(SetLimit { bytes_max: SHARD_BYTES / 2 })));
    assert_refused(&mut machine, &format!("json.arrappend {{t}}j1 $ {}", objects(1)), "OOM");
    assert_refused(&mut machine, "bf.add new item", "OOM");
    for line in ["json.numincrby {t}j1 $[7].n 1", "json.set {t}j1 $[8] 0", "bf.add {t}b0 new"] {
        must(&mut machine, line);
    }
    // Now the document alone exceeds the limit.
    one(&mut machine, write(Command::SetLimit(SetLimit { bytes_max: 50_000 })));
    for line in ["json.del K $[3]", "json.arrpop K", "json.clear K $[9]", "json.arrtrim K $ 0 900"]
    {
        let before = machine.bytes();
        must(&mut machine, &line.replace('K', "{t}j1"));
        assert!(machine.bytes() < before, "{line}");
    }
}

#[test]
fn no_key_outgrows_its_share() {
    let machine = &mut with_all_forms();
    let wide = format!(r#"json.mset {{t}}j0 $ 1 {{t}}j1 $[*].n "{}""#, "x".repeat(1_000));
    assert_refused(machine, &wide, "ERR value: the cache entry takes");
    assert_refused(machine, "bf.reserve huge 0.001 100000000", "ERR");
}

/// Nearly each hash of these items adds a block.
#[test]
fn the_first_adds_to_a_large_filter_are_hashed_once() {
    let add = |machine: &mut Machine, count: usize| {
        let items = Vec::from_iter((0..count).map(|n| format!("{count}-{n}"))).join(" ");
        apply(machine, &at(0, vec![command(&format!("bf.madd f {items}"))])).remove(0)
    };
    let machine = &mut timed_machine(1 << 30);
    redis(machine, "bf.reserve f 0.01 100000000");
    assert!(matches!(add(machine, 1_280), Reply::Resp(_)));
    assert_eq!(add(machine, 5_000), NEEDS_LONG);
    assert!(machine.budget.entry_work < 5_000 * 128, "less than one look-up for each item");
    assert!(matches!(machine.as_long(|machine| add(machine, 5_000)), Reply::Resp(_)));
    assert_eq!(redis(machine, "bf.card f"), Integer(6_280));
}
