//! Behaviour of the hash and set commands that Redis cannot be the oracle for.

use crate::shard::machine::Machine;
use crate::shard::machine::tests::call_rows::{redis, timed_machine};
use crate::shard::machine::tests::with_lowest_limits;
use crate::types::RespValue::{self, Array, Bulk, Integer};

/// A hash `h` and a set `s` of 30 elements, which do not fit one reply.
fn with_long_elements() -> Machine {
    let (mut machine, long) = (with_lowest_limits(timed_machine(64 << 20)), "v".repeat(150_000));
    for n in 0..30 {
        assert_eq!(redis(&mut machine, &format!("hset h {n} {long}")), Integer(1));
        assert_eq!(redis(&mut machine, &format!("sadd s {n}{long}")), Integer(1));
    }
    machine
}

#[test]
fn a_scan_with_a_large_count_stays_within_the_reply_budget() {
    let mut machine = with_long_elements();
    for (command, expected) in [("hscan h", 60), ("sscan s", 30)] {
        let (mut cursor, mut found) = ("0".to_owned(), 0);
        while found == 0 || cursor != "0" {
            let reply = redis(&mut machine, &format!("{command} {cursor} count 1000"));
            let Array(page) = reply else { panic!("{reply:?}") };
            let [Bulk(next), Array(items)] = &page[..] else { panic!("no page") };
            (cursor, found) = (next.escape_ascii().to_string(), found + items.len());
            assert!(!items.is_empty() && found <= expected);
        }
        assert_eq!(found, expected);
    }
}

#[test]
fn picks_and_patterns_end_at_a_limit() {
    let mut machine = with_long_elements();
    let slow_match = format!("sscan s 0 match *{}x", "v".repeat(1_000));
    for (line, prefix) in [
        ("spop s 30", "ERR reply: "),
        ("srandmember s -9223372036854775807", "ERR reply: "),
        ("hrandfield h -4611686018427387903 withvalues", "ERR reply: "),
        (&slow_match, "ERR work: "),
    ] {
        let RespValue::Error(text) = redis(&mut machine, line) else { panic!("{line}") };
        assert!(text.starts_with(prefix), "{line}: {text}");
    }
    assert_eq!(redis(&mut machine, "scard s"), Integer(30));
}
