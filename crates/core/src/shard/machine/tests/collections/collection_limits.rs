//! The limits on the size of a collection, and on the work and the replies of calls (INV-8).

use super::collection_keys::read;
use crate::codec::log_record::{decode_batch, encode_batch};
use crate::shard::machine::tests::call_rows::{redis, timed_machine};
use crate::shard::machine::tests::policies::change;
use crate::shard::machine::tests::*;
use crate::types::RespValue::{self, Integer};
use crate::types::commands::fields::{CacheSettings, Limits};
use crate::types::limits::SHARD_BYTES_MAX_DEFAULT;
use crate::types::reply::reply_record::{get_answer, put_answer};
use crate::types::{CallOrigin, EvictionPolicy, PackedResp};

const ENTRY_FULL: Reply = Reply::Refused(Refusal::EntryFull);

pub(in crate::shard::machine::tests) fn step(line: &str) -> TransactionStep {
    let mut step = crate::redis::tests::step(&Vec::from_iter(line.split(' ')));
    if let TransactionStep::Write(command) = &mut step {
        command.stamp(&Limits::default(), &CacheSettings::default());
    }
    step
}

pub(in crate::shard::machine::tests) fn command(line: &str) -> Write {
    write(step(line).write().unwrap().clone())
}

pub(in crate::shard::machine::tests) fn together(
    machine: &mut Machine,
    lines: &[&str],
    origin: CallOrigin,
) -> Reply {
    let mut steps: Vec<_> = lines.iter().map(|line| step(line)).collect();
    steps.iter_mut().filter_map(TransactionStep::call_mut).for_each(|call| call.origin = origin);
    let batch = at(0, vec![write(Command::Transaction(Transaction::new(Vec::new(), steps)))]);
    apply(machine, &decode_batch(encode_batch(&batch)).unwrap()).remove(0)
}

/// The list `k` has this many elements of 100,000 bytes.
pub(in crate::shard::machine::tests) fn with_long_elements(count: usize) -> Machine {
    let mut machine = timed_machine(SHARD_BYTES_MAX_DEFAULT);
    apply(&mut machine, &at(0, vec![command(&format!("rpush k {}", "v".repeat(100_000))); count]));
    machine
}

#[track_caller]
pub(super) fn assert_refused(machine: &mut Machine, line: &str, prefix: &str) {
    let before = machine.content_digest;
    let RespValue::Error(text) = redis(machine, line) else { panic!("no error") };
    assert!(text.starts_with(prefix), "{text}");
    assert_eq!(machine.content_digest, before);
}

#[test]
fn a_collection_takes_its_share_of_the_shard() {
    let (mut machine, long) = (timed_machine(1 << 20), "v".repeat(10_000));
    let push = format!("rpush k {long}");
    apply(&mut machine, &at(0, vec![command(&push); 90]));
    assert!((820_000..=838_860).contains(&machine.bytes()));
    assert_refused(&mut machine, &push, "ERR value: the cache entry takes");
    redis(&mut machine, &format!("rpush jobs {long}"));
    assert_refused(&mut machine, "rpoplpush jobs k", "ERR value: the cache entry takes");
    let reply = together(&mut machine, &["del jobs", &push], CallOrigin::Request);
    assert!(matches!(reply, Reply::Refused(Refusal::TooLarge { .. })), "{reply:?}");
    assert_eq!(redis(&mut machine, "llen jobs"), Integer(1));
    assert_eq!(redis(&mut machine, "lpop k"), RespValue::text(long));
    assert!(matches!(redis(&mut machine, &push), Integer(_)));
}

/// The logical size is a sum over the members, so a thousandth shows it.
#[test]
fn a_default_shard_holds_a_sorted_set_of_a_million() {
    let mut machine = timed_machine(SHARD_BYTES_MAX_DEFAULT);
    let members: String = (0..1_000).map(|n| format!(" {n} {n:036}")).collect();
    assert_eq!(redis(&mut machine, &format!("zadd k{members}")), Integer(1_000));
    assert!(1_000 * machine.bytes() <= machine.collection_bytes_max(), "{}", machine.bytes());
}

#[test]
fn workers_drain_a_full_shard() {
    let mut machine = timed_machine(1 << 14);
    apply(&mut machine, &at(0, vec![change(EvictionPolicy::NoEviction, 0)]));
    redis(&mut machine, "rpush jobs a b c d");
    redis(&mut machine, "sadd set a");
    apply(&mut machine, &at(0, (0..300).map(|n| put(&n.to_string(), "v")).collect()));
    let push = format!("rpush jobs {:0100}", 0);
    for line in [&push, "hset new f v", "copy jobs new", "sunionstore new set", "xadd new * f v"] {
        assert_refused(&mut machine, line, "OOM");
    }
    assert_eq!(redis(&mut machine, "lmove jobs active left right"), RespValue::text("a"));
    assert!(machine.bytes() > machine.bytes_max());
    assert_eq!(redis(&mut machine, "lpop jobs"), RespValue::text("b"));
    assert_eq!(redis(&mut machine, "lrem active 1 a"), Integer(1));
    assert_eq!(redis(&mut machine, "del jobs"), Integer(1));
    assert_eq!(redis(&mut machine, "hset new f v"), Integer(1));
    assert_eq!(machine.stats().evictions, 0);
}

#[test]
fn a_reply_that_is_too_long_removes_nothing() {
    let mut machine = with_lowest_limits(with_long_elements(30));
    assert_refused(&mut machine, "lpop k 21", "ERR reply: takes more than 2097152 bytes");
    // From level 3 on, a read outside the log may exceed the limit.
    assert!(PackedResp::new(&redis(&mut machine, "lrange k 0 -1")).heap_bytes() > 3_000_000);
    let mut old = Machine { level: Level::TWO, ..with_long_elements(30) };
    assert_refused(&mut old, "lrange k 0 -1", "ERR reply: takes more than 2097152 bytes");
    for lines in [&["lpop k 15", "lpop k 15"][..], &["lrange k 0 -1", "del k"], &["lpop k 30"]] {
        let reply = together(&mut machine, lines, CallOrigin::Request);
        assert!(matches!(reply, Reply::Refused(Refusal::ReplyTooLarge { .. })), "{lines:?}");
        assert_eq!(redis(&mut machine, "llen k"), Integer(30));
    }
    let reply = together(&mut machine, &["lpop k 10", "lpop k 10"], CallOrigin::Request);
    assert!(reply.payload_bytes() > 2_000_000);
    assert_eq!(redis(&mut machine, "llen k"), Integer(10));
}

#[test]
fn a_pipeline_stops_before_the_step_that_does_not_fit() {
    let mut machine = with_long_elements(30);
    let reply = together(&mut machine, &["lpop k 15", "lpop k 15", "del k"], CallOrigin::Pipeline);
    let Reply::Transaction(replies) = reply else { panic!("{reply:?}") };
    assert!(replies[0].payload_bytes() > 1_500_000);
    assert_eq!(replies[1..], [ENTRY_FULL, ENTRY_FULL]);
    assert_eq!(redis(&mut machine, "llen k"), Integer(15));
}

#[test]
fn the_work_of_a_command_and_of_a_transaction_is_bounded() {
    let mut machine = with_lowest_limits(timed_machine(SHARD_BYTES_MAX_DEFAULT));
    redis(&mut machine, &format!("sadd k {}", "v".repeat(1_000_000)));
    let keys: String = (0..80).map(|n| format!(" {n}")).collect();
    for n in 0..80 {
        assert_eq!(redis(&mut machine, &format!("copy k {n}")), Integer(1));
    }
    assert_refused(&mut machine, &format!("sunionstore to{keys}"), "ERR work: ");
    let reply = together(&mut machine, &["sunionstore to 1 2"; 40], CallOrigin::Request);
    assert!(matches!(reply, Reply::Refused(Refusal::TooMuchWork { .. })), "{reply:?}");
    assert_eq!(redis(&mut machine, "exists to"), Integer(0));
}

#[test]
fn calls_beyond_the_work_of_an_entry_run_when_they_are_sent_again() {
    let mut machine = with_long_elements(200);
    let answers = machine.read_all(&vec![read("lrange k 0 19"); 10], 0, |_| {}).unwrap();
    assert_eq!(answers.iter().position(|answer| *answer == Answer::Deferred), Some(9));
    let request_id = Some(RequestId { session: 1, sequence: 1 }.into());
    let last = Write { request_id, ..command("lpop k") };
    let writes = [vec![command("lpop k 20"); 9], vec![last.clone(), put("string", "v")]].concat();
    let replies = apply(&mut machine, &at(0, writes));
    assert!(replies[9] == ENTRY_FULL && matches!(replies[10], Reply::Set { .. }));
    assert_eq!(redis(&mut machine, "llen k"), Integer(20));
    assert!(apply(&mut machine, &at(0, vec![last]))[0].payload_bytes() > 100_000);
}

#[test]
fn a_full_stream_takes_an_entry_if_its_trim_makes_room() {
    let (mut machine, long) = (timed_machine(1 << 20), "v".repeat(10_000));
    let add = format!("xadd k * f {long}");
    apply(&mut machine, &at(0, vec![command(&add); 90]));
    assert_refused(&mut machine, &add, "ERR value: the cache entry takes");
    let Integer(len) = redis(&mut machine, "xlen k") else { panic!("no length") };
    let capped = format!("xadd k maxlen {len} * f {long}");
    assert!(matches!(redis(&mut machine, &capped), RespValue::Bulk(_)));
    assert_refused(&mut machine, &format!("{capped}{long}{long}"), "ERR value: the cache entry");
    assert_eq!(redis(&mut machine, "xlen k"), Integer(len));
}

#[test]
fn copies_of_a_renamed_collection_must_fit_beside_protected_keys() {
    let mut machine = timed_machine(1 << 20);
    apply(&mut machine, &at(0, vec![change(EvictionPolicy::NoEviction, 0)]));
    assert_eq!(redis(&mut machine, &format!("sadd k {}", "v".repeat(400_000))), Integer(1));
    for copy in [["copy a b", "copy a c"], ["sunionstore b a", "sunionstore c a"]] {
        let reply = together(&mut machine, &["rename k a", copy[0], copy[1]], CallOrigin::Request);
        assert_eq!((reply, machine.keys()), (Reply::Refused(Refusal::OutOfMemory), 1));
    }
}

#[test]
fn a_read_is_a_hit_if_its_key_exists() {
    let mut machine = timed_machine(1 << 20);
    redis(&mut machine, "hset k f v");
    for (line, is_hit) in [("hget k absent", true), ("hget absent f", false)] {
        let answer = machine.read(&read(line), 0).unwrap();
        assert_eq!(answer.hit(), Some(is_hit));
        let mut out = bytes::BytesMut::new();
        put_answer(&mut out, &answer);
        assert_eq!(get_answer(&mut out.freeze()).unwrap(), answer);
        let logged = together(&mut machine, &[line], CallOrigin::Request);
        assert_eq!(logged, Reply::Transaction(vec![Reply::Read(Box::new(answer))]));
    }
}
