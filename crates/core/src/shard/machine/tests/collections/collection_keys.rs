//! Collections under the commands and rules that hold for every key.

use super::collection_limits::{command, step};
use crate::redis::call::wrong_type;
use crate::redis::command_table;
use crate::redis::plan::Plan;
use crate::redis::row::{Row, Run};
use crate::redis::tests::planned;
use crate::shard::digest::mix;
use crate::shard::keyspace::VerifyCursor;
use crate::shard::machine::Refillable;
use crate::shard::machine::tests::call_rows::{redis, restored, timed_machine};
use crate::shard::machine::tests::policies::change;
use crate::shard::machine::tests::*;
use crate::types::RespValue::{self, Integer, Null};
use crate::types::reply::reply_record::{get_answer, put_answer};
use crate::types::{CallEffect, EvictionPolicy, KeyType};

/// Each type, the command that adds element `N` to the key `K`, and the one that counts the elements.
const TYPES: [(&str, &str, &str); 5] = [
    ("hash", "hset K N N", "hlen"),
    ("list", "rpush K N", "llen"),
    ("set", "sadd K N", "scard"),
    ("zset", "zadd K N N", "zcard"),
    ("stream", "xadd K N f v", "xlen"),
];
/// Elements of a small and of a large collection.
const SIZES: [i64; 2] = [3, 520];

fn add(machine: &mut Machine, line: &str, key: &str, elements: impl IntoIterator<Item = i64>) {
    for n in elements {
        let reply = redis(machine, &line.replace('K', key).replace('N', &n.to_string()));
        assert!(!matches!(reply, RespValue::Error(_)), "{line}: {reply:?}");
    }
}

/// A machine for each type and form, whose key `k` has that many elements.
fn each_form() -> impl Iterator<Item = (Machine, (&'static str, &'static str, &'static str), i64)> {
    TYPES.into_iter().flat_map(|of| SIZES.map(|len| (of, len))).map(|(of, len)| {
        let mut machine = timed_machine(1 << 24);
        add(&mut machine, of.1, "k", 1..=len);
        let is_tree = machine.entry(b"k").unwrap().tree().is_some();
        assert_eq!(is_tree, len > 3 || of.0 == "stream");
        (machine, of, len)
    })
}

#[test]
fn an_empty_bitop_removes_a_collection_from_level_5_on() {
    for (level, reply, left) in [(Level::FOUR, wrong_type(), 1), (Level::FIVE, Integer(0), 0)] {
        let mut machine = Machine { level, ..timed_machine(1 << 20) };
        redis(&mut machine, "rpush k a");
        assert_eq!(redis(&mut machine, "bitop or k none"), reply);
        assert_eq!(redis(&mut machine, "llen k"), Integer(left));
    }
}

#[test]
fn no_string_operation_reads_or_changes_a_collection() {
    let lines = "get k; getrange k 0 -1; strlen k; append k v; setrange k 0 v; setrange k 0 ; incr k; \
        incrbyfloat k 1; getset k v; set k v get; set k v ifeq v; set k v ifne v; getdel k; getex k; \
        getex k px 5; getex k px 0; getex k persist; delex k ifne v; delifeq k v; getbit k 0; \
        setbit k 0 1; bitcount k; bitop not other k; bitfield k set u8 0 1";
    for (mut machine, ..) in each_form() {
        let before = machine.content_digest;
        for line in lines.split("; ") {
            assert_eq!(redis(&mut machine, line), wrong_type(), "{line}");
        }
        assert_eq!(redis(&mut machine, "mget k"), RespValue::Array(vec![Null]));
        assert_eq!(redis(&mut machine, "setnx k v"), Integer(0));
        assert_eq!(machine.refillable(b"k", 0), Ok(Refillable::WrongKind));
        assert_eq!(machine.content_digest, before);
        assert_eq!(redis(&mut machine, "set k v xx"), RespValue::OK);
        assert_eq!((redis(&mut machine, "get k"), machine.bytes()), (RespValue::text("v"), 80));
    }
}

#[test]
fn a_collection_is_copied_renamed_moved_and_expires() {
    for (mut machine, (_, line, count), len) in each_form() {
        let machine = &mut machine;
        assert_eq!(redis(machine, "pexpire k 50"), Integer(1));
        assert!(machine.growth(&[command("copy k copy")]) >= machine.bytes());
        assert_eq!(redis(machine, "copy k copy"), Integer(1));
        add(machine, line, "k", [len + 1]);
        assert_eq!(redis(machine, "rename k new"), RespValue::OK);
        for (key, len, ttl_ms) in [("k", 0, -2), ("copy", len, 50), ("new", len + 1, 50)] {
            assert_eq!(redis(machine, &format!("{count} {key}")), Integer(len));
            assert_eq!(redis(machine, &format!("pttl {key}")), Integer(ttl_ms));
        }
        assert_eq!(redis(machine, "move copy 1"), Integer(1));
        assert_eq!(redis(machine, "exists k copy new"), Integer(1));
        assert_eq!(restored(machine).digest(), machine.digest());
        assert_eq!(
            machine.read(&read(&format!("{count} new")), 50),
            Err(crate::shard::machine::Due(50))
        );
        apply(machine, &at(50, Vec::new()));
        assert_eq!((machine.bytes(), machine.content_digest, machine.order_digest), (0, 0, 0));
    }
}

pub(in crate::shard::machine::tests) fn read(line: &str) -> Query {
    let TransactionStep::Read(query) = step(line) else { panic!("{line} writes") };
    query
}

#[test]
fn type_encoding_and_size_are_reported() {
    let encodings =
        "listpack hashtable quicklist quicklist intset hashtable listpack skiplist stream stream";
    for ((mut machine, (name, ..), _), encoding) in each_form().zip(encodings.split(' ')) {
        assert_eq!(redis(&mut machine, "type k"), RespValue::Simple(name));
        assert_eq!(redis(&mut machine, "object encoding k"), RespValue::text(encoding));
        assert_eq!(redis(&mut machine, "memory usage k"), Integer(machine.bytes() as i64));
        let (meta, mut out) = (machine.read(&read("type k"), 0).unwrap(), bytes::BytesMut::new());
        put_answer(&mut out, &meta);
        assert_eq!(get_answer(&mut out.split().freeze()).unwrap(), meta);
        for of in KeyType::all() {
            let (database, slots, key_type) = (Database::ZERO, SlotSet::all(), Some(of));
            let scan = Query::Scan(Scan {
                database,
                first: 0,
                last: u32::MAX,
                slots,
                keys_max: 9,
                pattern: None,
                key_type,
            });
            let Ok(Answer::Keys(found)) = machine.read(&scan, 0) else { panic!("keys") };
            assert_eq!(
                (found.keys.len(), scan.level()),
                (usize::from(of.name() == name), of.level().max(Level::TWO))
            );
            scan.encode(&mut out);
            assert_eq!(Query::decode(&mut out.split().freeze()).unwrap(), scan);
        }
    }
}

#[test]
fn a_watch_sees_changes_only() {
    for len in SIZES {
        let mut machine = timed_machine(1 << 24);
        add(&mut machine, "sadd K N", "k", 1..=len);
        for (line, aborts) in
            [("sadd k 1", false), ("srem k 0", false), ("sadd k 0", true), ("spop k 999", true)]
        {
            let watches =
                vec![Watch::of("k".into(), Some(Version(machine.entry(b"k").unwrap().version)))];
            let watch = write(Command::Transaction(Transaction::new(watches, Vec::new())));
            let replies = apply(&mut machine, &at(0, vec![command(line), watch]));
            assert_eq!(matches!(replies[1], Reply::Aborted { .. }), aborts, "{line}");
        }
        assert_eq!(machine.bytes(), 0);
    }
}

#[test]
fn a_growing_collection_evicts_others_under_every_policy_that_may() {
    let keep_collections = [EvictionPolicy::NoEviction, EvictionPolicy::VolatileCacheLru];
    for policy in EvictionPolicy::ALL.into_iter().filter(|of| !keep_collections.contains(of)) {
        let mut machine = timed_machine(1 << 16);
        apply(&mut machine, &at(0, vec![change(policy, 0)]));
        for n in 0..62 {
            redis(&mut machine, &format!("rpush {n} {}", "v".repeat(900 + 200 * (n % 2))));
            redis(&mut machine, &format!("expire {n} 9"));
        }
        for len in 1..=100 {
            assert_eq!(
                redis(&mut machine, &format!("rpush k {len:0200}")),
                Integer(len),
                "{policy:?}"
            );
            redis(&mut machine, "expire k 5");
            assert!(machine.bytes() <= 1 << 16);
        }
        assert!(machine.stats().evictions > 10, "{policy:?}");
        assert_eq!(restored(&mut machine).digest(), machine.digest(), "{policy:?}");
    }
}

#[test]
fn a_read_touches_all_its_keys_and_draws_anew() {
    let mut machine = timed_machine(1 << 24);
    ["a", "b"].into_iter().for_each(|key| add(&mut machine, "sadd K N", key, 1..=50));
    apply(&mut machine, &at(0, (0..500).map(|n| put(&n.to_string(), "v")).collect()));
    let mut touched = Vec::new();
    let touch = |keys: &[(u32, &[u8])]| touched.extend(keys.iter().map(|(_, key)| key.to_vec()));
    machine.read_all(&[read("sunion a absent b")], 0, touch).unwrap();
    assert_eq!(touched, [b"a", b"b"]);
    let draw = || machine.read_all(&[read("srandmember a -9")], 0, |_| {});
    assert_ne!(draw(), draw());
}

#[test]
fn a_large_collection_is_checked_in_steps_and_freed_by_the_caller() {
    for line in ["del k", "set k v", "pexpire k 0", "sunionstore k absent"] {
        let mut machine = timed_machine(1 << 24);
        add(&mut machine, &format!("rpush K {}", "v".repeat(5_000)), "k", 0..100);
        let next = |at: &VerifyCursor| machine.verify(*at, 50_000).unwrap();
        assert!((3..50).contains(&std::iter::successors(Some(0.into()), next).take(50).count()));
        redis(&mut machine, "expire k 9");
        assert!(machine.take_garbage().is_empty());
        redis(&mut machine, line);
        assert_eq!(machine.take_garbage().trees.len(), 1, "{line}");
    }
}

const WORDS: &str = "0 -1 -2 5 600 * - + (1 [2 -inf +inf 1.5 nan left right min max count before withscores withvalues \
    limit byscore rev maxlen streams nx xx weights 9223372036854775807 -9223372036854775808";

/// Arguments of about the right number. Keys have the names `1` to `3`, so a number is also a key.
fn random_call(row: &Row, mut below: impl FnMut(usize) -> usize) -> Vec<&'static [u8]> {
    let others: Vec<&str> = WORDS.split(' ').collect();
    let mut words: Vec<&str> = row.name.split('|').collect();
    let count = row.arity.unsigned_abs() as usize + if row.arity < 0 { below(4) } else { 0 };
    for at in words.len()..count {
        let is_key = row.has_key_at(at) || below(5) < 3;
        words.push(if is_key { ["1", "2", "3"][below(3)] } else { others[below(others.len())] });
    }
    words.into_iter().map(str::as_bytes).collect()
}

/// INV-3. Also, a call that fails changes nothing, and none adds more than quotas expect.
#[test]
fn every_row_gives_the_same_on_a_restored_replica() {
    let rows = command_table::commands().iter().copied().chain(command_table::subcommands());
    let rows: Vec<&Row> = rows.filter(|row| matches!(row.run, Run::Call(_))).collect();
    let (mut draws, mut changes) = (0, 0);
    let mut below = |bound: usize| {
        draws += 1;
        mix(draws) as usize % bound
    };
    for (mut applied, (_, line, _), _) in each_form() {
        add(&mut applied, line, "small", 2..=4);
        let mut replica = restored(&mut applied);
        let reset =
            at(0, ["copy k 1 replace", "copy small 2 replace", "del 3"].map(command).into());
        for row in rows.iter().flat_map(|row| [row; 8]) {
            let words = random_call(row, &mut below);
            let Ok(Plan::Step { step, .. }) = planned(&words) else { continue };
            let line = String::from_utf8(words.join(&b' ')).unwrap();
            assert_eq!(apply(&mut applied, &reset), apply(&mut replica, &reset));
            let growth = step.write().map_or(0, |command| applied.growth_of(command, 0));
            let (bytes, contents) = (applied.bytes(), applied.content_digest);
            let reply = redis(&mut applied, &line);
            assert_eq!(redis(&mut replica, &line), reply, "{line}");
            assert_eq!(replica.digest(), applied.digest(), "{line}");
            assert!(applied.bytes() <= bytes + growth, "{line}");
            if contents != applied.content_digest {
                assert!(!matches!(reply, RespValue::Error(_)), "{line}");
                assert_ne!(step.call().unwrap().effect, CallEffect::Reads, "{line}");
                changes += 1;
            }
        }
        assert_eq!(restored(&mut applied).digest(), applied.digest());
    }
    assert!(changes > 300, "{changes}");
}
