//! What the differential test cannot see of the bit commands: limits, versions and locks.

use super::call_rows::{machine_of, run_at};
use super::*;
use crate::redis::TOO_LONG;
use crate::shard::machine::commands::tests::{get, version};
use crate::types::RespValue::{self, Array, Integer};

fn run(machine: &mut Machine, command: &str) -> RespValue {
    run_at(machine, 0, &Vec::from_iter(command.split(' ').map(str::as_bytes)))
}

#[test]
fn a_bit_beyond_the_value_limit_can_be_read_but_not_written() {
    let mut machine = with_lowest_limits(machine_of(256 << 20));
    for command in ["setbit k 8388608 1", "setbit k 4294967295 0"] {
        assert_eq!(run(&mut machine, command), RespValue::error(TOO_LONG));
    }
    assert_eq!(get(&machine, "k"), None);
    assert_eq!(run(&mut machine, "setbit k 8388607 1"), Integer(0));
    assert_eq!(run(&mut machine, "getbit k 4294967295"), Integer(0));
    assert_eq!(run(&mut machine, "bitpos k 1"), Integer(8_388_607));
    assert_eq!(run(&mut machine, "bitop not n k"), Integer(1 << 20));
    assert_eq!(run(&mut machine, "bitcount n"), Integer(8_388_607));
}

#[test]
fn only_a_change_gives_a_new_version() {
    let mut machine = machine_of(1 << 20);
    run(&mut machine, "setbit k 3 1");
    let first = version(&machine, "k");
    assert_eq!(run(&mut machine, "setbit k 3 1"), Integer(1));
    assert_eq!(version(&machine, "k"), first);
    assert_eq!(run(&mut machine, "setbit k 8 0"), Integer(0));
    assert!(version(&machine, "k") > first, "the value grew");
}

#[test]
fn setbit_keeps_the_deadline_and_bitop_resets_it() {
    let mut machine = machine_of(1 << 20);
    run(&mut machine, "set k v px 500");
    run(&mut machine, "setbit k 100 1");
    assert_eq!(get(&machine, "k").unwrap().ttl_ms, Some(500));
    run(&mut machine, "bitop not k k");
    assert_eq!(get(&machine, "k").unwrap().ttl_ms, None);
    assert_eq!(run(&mut machine, "bitop or k absent"), Integer(0));
    assert_eq!(get(&machine, "k"), None);
}

#[test]
fn a_lock_is_neither_source_nor_destination() {
    let mut machine = machine_of(1 << 20);
    let lock = Lock { key: "lock".into(), owner: "me".into(), ttl_ms: 1_000, locks_max: 9 };
    apply(&mut machine, &at(0, vec![put("k", "a"), write(Command::Lock(lock))]));
    let commands = [
        "setbit lock 0 1",
        "bitcount lock",
        "bitop or k lock",
        "bitop or lock k",
        "bitop or lock x",
    ];
    for command in commands {
        let reply = run(&mut machine, command);
        assert!(
            matches!(&reply, RespValue::Error(text) if text.starts_with("WRONGTYPE")),
            "{reply:?}"
        );
    }
    assert_eq!((machine.stats().locks, value_of(&machine, "k")), (1, Some("a".to_owned())));
}

#[test]
fn bitfield_writes_nothing_if_one_field_is_beyond_the_limit() {
    let mut machine = with_lowest_limits(machine_of(256 << 20));
    let reply = run(&mut machine, "bitfield k set u8 0 1 incrby i64 8388545 1");
    assert_eq!((reply, get(&machine, "k")), (RespValue::error(TOO_LONG), None));
    let reply = run(&mut machine, "bitfield k incrby i64 8388544 -2 get i64 4294967295");
    assert_eq!(reply, Array(vec![Integer(-2), Integer(0)]));
}

#[test]
fn bitfield_ro_only_reads() {
    let mut machine = machine_of(1 << 20);
    run(&mut machine, "set k ab");
    let reply = run(&mut machine, "bitfield_ro k get u8 #1 get i4 12");
    assert_eq!(reply, Array(vec![Integer(98), Integer(2)]));
    let error = RespValue::error("ERR BITFIELD_RO only supports the GET subcommand");
    assert_eq!(run(&mut machine, "bitfield_ro k set u8 0 1"), error);
}
