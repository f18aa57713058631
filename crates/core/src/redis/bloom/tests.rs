use super::*;
use crate::bloom::tests::{PUBLISHED_BITS, PUBLISHED_HEADER};
use crate::shard::machine::Machine;
use crate::shard::machine::tests::call_rows::{redis, run_at, timed_machine};

/// Shows a reply as RESP3 has it.
fn shown(reply: RespValue) -> String {
    match reply.expanded() {
        RespValue::Error(text) => text.into(),
        RespValue::Simple(text) => text.to_owned(),
        RespValue::Status(text) => String::from_utf8_lossy(&text).into_owned(),
        RespValue::Integer(number) => number.to_string(),
        RespValue::Bool(flag) => flag.to_string(),
        RespValue::Array(items) => Vec::from_iter(items.into_iter().map(shown)).join(", "),
        RespValue::Map(pairs) => {
            let pair = |(name, value)| format!("{}={}", shown(name), shown(value));
            Vec::from_iter(pairs.into_iter().map(pair)).join(", ")
        }
        other => format!("{other:?}"),
    }
}

/// An expected reply that ends with `...` is a prefix.
fn check(machine: &mut Machine, session: &str) {
    for (line, expected) in session.lines().map(|line| line.trim().split_once(" => ").unwrap()) {
        let reply = shown(redis(machine, line));
        let is_prefix = expected.strip_suffix("...").is_some_and(|start| reply.starts_with(start));
        assert!(is_prefix || reply == expected, "{line} => {reply}");
    }
}

fn chunks(machine: &mut Machine, key: &str) -> Vec<(i64, Bytes)> {
    let mut all: Vec<(i64, Bytes)> = Vec::new();
    loop {
        let line = format!("bf.scandump {key} {}", all.last().map_or(0, |last| last.0));
        let RespValue::Array(pair) = redis(machine, &line) else { panic!("{line}") };
        match &pair[..] {
            [RespValue::Integer(0), RespValue::Bulk(data)] if data.is_empty() => return all,
            [RespValue::Integer(next), RespValue::Bulk(data)] => all.push((*next, data.clone())),
            other => panic!("{other:?}"),
        }
    }
}

fn load(machine: &mut Machine, iterator: i64, data: &[u8]) -> String {
    shown(run_at(machine, 0, &[b"bf.loadchunk", b"copy", iterator.to_string().as_bytes(), data]))
}

#[test]
fn replies_are_those_of_redis_8() {
    let session = "bf.exists f a => false
        bf.card f => 0
        bf.info f => ERR not found
        bf.insert f nocreate items a => ERR not found
        bf.reserve f 0.001 100 => OK
        bf.reserve f 0.001 100 => ERR item exists
        bf.add f a => true
        bf.madd f a b b => false, true, false
        bf.mexists f b c => true, false
        bf.info f => Capacity=100, Size=296, Number of filters=1, Number of items inserted=2, Expansion rate=2
        bf.info f SIZE => Size=296
        bf.info f other => Invalid information value
        bf.insert n capacity 3 nonscaling items a b c d a => true, true, true, ERR non scaling filter is full
        bf.add n d => ERR non scaling filter is full
        bf.add n c => false
        bf.info n => Capacity=3, Size=104, Number of filters=1, Number of items inserted=3, Expansion rate=Null
        bf.reserve z 0.99 1000 expansion 0 => OK
        bf.info z => Capacity=1000, Size=464, Number of filters=1, Number of items inserted=0, Expansion rate=Null
        set s 1 => OK
        bf.exists s a => false
        bf.add s a => WRONGTYPE...
        bf.card s => WRONGTYPE...
        bf.reserve e nan 1 => ERR bad error rate
        bf.reserve e 1 1 => ERR error rate must be in the range (0.000000, 1.000000)
        bf.reserve e 0.1 0 => ERR capacity must be in the range [1, 1073741824]
        bf.reserve e 0.1 1 expansion => ERR no expansion
        bf.reserve e 0.1 1 expansion 32769 => ERR expansion must be in the range [0, 32768]
        bf.reserve e 0.1 1 expansion 2 nonscaling => Nonscaling filters cannot expand
        bf.insert e error 2 items a => Bad error rate
        bf.insert e capacity 1 items => ERR wrong number of arguments for 'bf.insert' command
        bf.insert e other items a => Unknown argument received
        exists e => 0";
    check(&mut timed_machine(1 << 20), session);
}

#[test]
fn a_filter_that_cannot_fit_changes_nothing() {
    let session = "bf.reserve f 1e-300 1073741824 => ERR value: ...
        bf.insert f capacity 1000000 items a => ERR value: ...
        bf.reserve f 1e-100 2 expansion 32768 => OK
        bf.add f a => true
        bf.madd f b c => ERR value: ...
        bf.mexists f a b c => true, false, false
        bf.add f b => true
        bf.madd f a b => false, false
        bf.card f => 2";
    check(&mut timed_machine(1 << 20), session);
    check(&mut timed_machine(1 << 28), "bf.insert f capacity 100000000 items a a => true, false");
}

#[test]
fn the_published_dump_is_written_and_read() {
    let machine = &mut timed_machine(1 << 20);
    check(machine, "bf.reserve f 0.1 10 => OK\nbf.add f item1 => true");
    assert_eq!(
        chunks(machine, "f"),
        [(1, Bytes::from(PUBLISHED_HEADER)), (9, Bytes::from(PUBLISHED_BITS))]
    );
    assert_eq!(load(machine, 9, PUBLISHED_BITS), "ERR not found");
    assert_eq!(load(machine, 1, PUBLISHED_HEADER), "OK");
    assert_eq!(load(machine, 9, PUBLISHED_BITS), "OK");
    assert_eq!(load(machine, 9, &[0; 8]), "OK");
    assert_eq!(load(machine, 1, PUBLISHED_HEADER), "ERR received bad data");
    assert_eq!(load(machine, i64::MIN, b"1"), "ERR received bad data");
    assert_eq!(load(machine, i64::MAX, b"1"), "ERR invalid offset - no link found");
    assert_eq!(load(machine, 10, b"12"), "ERR invalid chunk - Too big for current filter");
    check(machine, "bf.mexists copy item1 item2 => true, false\nbf.card copy => 1");
}

#[test]
fn unconfirmed_variants_are_refused_by_name() {
    let machine = &mut timed_machine(1 << 20);
    for (at, byte, seed, expected) in [
        (12, 1, "", "32-bit hash"),
        (12, 4, "", "power of two"),
        (72, 6, "", "power of two"),
        (15, 0x80, "12345678", "its own seed"),
        (0, 2, "", "bad data"),
        (20, 9, "", "bad data"),
        (60, 6, "", "bad data"),
    ] {
        let mut header = [PUBLISHED_HEADER, seed.as_bytes()].concat();
        header[at] = byte;
        assert!(load(machine, 1, &header).contains(expected), "{at}");
    }
}

#[test]
fn a_half_loaded_filter_never_says_no() {
    let machine = &mut timed_machine(1 << 24);
    check(
        machine,
        "bf.insert f capacity 2 expansion 32768 error 1e-20 items a b c => true, true, true",
    );
    let all = chunks(machine, "f");
    let [header, first, second, last] = &all[..] else { panic!("{}", all.len()) };
    assert_eq!(load(machine, header.0, &header.1), "OK");
    assert!(load(machine, last.0, &last.1).contains("an earlier chunk is missing"));
    for (iterator, data) in [first, second, first, last] {
        for line in ["bf.exists copy c", "bf.add copy c", "bf.scandump copy 0"] {
            check(machine, &format!("{line} => ERR the Bloom filter is incomplete..."));
        }
        assert_eq!(load(machine, *iterator, data), "OK");
    }
    check(machine, "bf.mexists copy a b c d => true, true, true, false");
    assert!(chunks(machine, "copy") == all);
}
