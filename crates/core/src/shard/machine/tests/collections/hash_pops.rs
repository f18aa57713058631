//! `HGETDEL`, whose reply holds the only copy of the values.

use crate::redis::pops::{is_pop, is_revocable};
use crate::shard::machine::tests::call_rows::{redis, restored};
use crate::shard::machine::tests::config;
use crate::shard::machine::tests::remembered_replies::pinned_replies::{request, send};
use crate::shard::machine::tests::transfers::must;
use crate::shard::machine::{Machine, MachineConfig};
use crate::types::{Level, Refusal, Reply, RespValue};

fn shard(level: Level) -> Machine {
    let mut machine = Machine::new(MachineConfig { level, ..config(256 << 20) });
    must(&mut machine, "hset h a 1 b 2");
    machine
}

#[test]
fn a_shard_at_level_two_refuses_it() {
    let machine = &mut shard(Level::TWO);
    let refusal = Refusal::LevelTooLow { needed: Level::THREE, level: Level::TWO };
    assert_eq!(send(machine, request(1, "hgetdel h fields 1 a")), Reply::Refused(refusal));
    assert_eq!(redis(machine, "hlen h"), RespValue::Integer(2));
}

/// INV-6.
#[test]
fn a_retry_gets_the_removed_values_and_removes_nothing() {
    let (machine, write) = (&mut shard(Level::MAX), request(1, "hgetdel h fields 1 a"));
    assert!(is_pop(&write.command), "the reply is pinned");
    let first = send(machine, write.clone());
    let Reply::Resp(packed) = &first else { panic!("{first:?}") };
    assert_eq!(packed.unpack().expanded(), RespValue::Array(vec![RespValue::Bulk("1".into())]));
    assert_eq!(redis(machine, "hset h a new"), RespValue::Integer(1));
    let replica = &mut restored(machine);
    assert_eq!(send(replica, write), first);
    assert_eq!(redis(replica, "hlen h"), RespValue::Integer(2));
}

#[test]
fn a_reply_over_the_limit_removes_nothing() {
    let machine = &mut shard(Level::MAX);
    for field in ["a", "b", "c"] {
        must(machine, &format!("hset h {field} {}", "v".repeat(1_000_000)));
    }
    assert!(matches!(redis(machine, "hgetdel h fields 3 a b c"), RespValue::Error(_)));
    assert_eq!(redis(machine, "hlen h"), RespValue::Integer(3));
}

#[test]
fn no_part_of_its_transaction_is_put_back() {
    for text in ["hgetdel h fields 1 a", "multi: lpop {h}l; hgetdel h fields 1 a"] {
        assert!(!is_revocable(&request(1, text).command), "{text}");
    }
}

#[test]
fn it_displaces_no_record_of_a_pop_that_can_be_put_back() {
    let machine = &mut shard(Level::MAX);
    must(machine, "hgetdel h fields 2 a b");
    assert!(machine.popped.is_empty());
}
