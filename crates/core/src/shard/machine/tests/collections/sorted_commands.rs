//! Behaviour of the sorted-set and stream commands that Redis cannot be the oracle for.

use crate::shard::machine::Machine;
use crate::shard::machine::tests::call_rows::{redis, run_at, timed_machine};
use crate::shard::machine::tests::with_lowest_limits;
use crate::types::RespValue::{self, Array, Bulk, Double, Integer};

/// A sorted set `z` of 30 members, which do not fit one reply.
fn with_long_members() -> Machine {
    let (mut machine, long) = (with_lowest_limits(timed_machine(64 << 20)), "v".repeat(150_000));
    for n in 0..30 {
        assert_eq!(redis(&mut machine, &format!("zadd z {n} {n}{long}")), Integer(1));
    }
    machine
}

#[test]
fn past_a_limit_no_member_is_removed_or_replaced() {
    let mut machine = with_long_members();
    let [union, intersection] =
        ["zunionstore", "zinterstore"].map(|name| format!("{name} z 20{}", " z".repeat(20)));
    for (line, prefix) in [
        ("zpopmin z 30", "ERR reply: "),
        ("zmpop 1 z max count 29", "ERR reply: "),
        ("zrandmember z -9223372036854775807", "ERR work: "),
        (&union, "ERR work: "),
        (&intersection, "ERR work: "),
    ] {
        let RespValue::Error(text) = redis(&mut machine, line) else { panic!("{line}") };
        assert!(text.starts_with(prefix), "{line}: {text}");
        assert_eq!(redis(&mut machine, "zcount z 0 29"), Integer(30), "{line}");
    }
}

#[test]
fn a_scan_of_long_members_takes_several_pages() {
    let mut machine = with_long_members();
    let (mut cursor, mut found) = ("0".to_owned(), 0);
    while found == 0 || cursor != "0" {
        let reply = redis(&mut machine, &format!("zscan z {cursor} count 1000"));
        let Array(page) = reply else { panic!("{reply:?}") };
        let [Bulk(next), Array(items)] = &page[..] else { panic!("no page") };
        (cursor, found) = (next.escape_ascii().to_string(), found + items.len() / 2);
        assert!(!items.is_empty() && found <= 30);
    }
    assert_eq!(found, 30);
}

#[test]
fn a_full_sorted_set_takes_new_scores() {
    let mut machine = timed_machine(1 << 20);
    let member = |n: usize| format!("{n:01000}");
    let full =
        (0..2_000).find(|n| redis(&mut machine, &format!("zadd z 1 {}", member(*n))) != Integer(1));
    assert!(full.is_some_and(|count| count > 100), "{full:?}");
    assert_eq!(redis(&mut machine, &format!("zincrby z 1 {}", member(0))), Double(2.0));
}

#[test]
fn ids_follow_the_logged_time_and_never_go_back() {
    let mut machine = timed_machine(1 << 20);
    for (stamp_ms, clock_step_ms, id) in [
        (5, 0, "1700000000005-0"),
        (5, 0, "1700000000005-1"),
        (6, -100, "1700000000005-2"),
        (200, 0, "1700000000100-0"),
    ] {
        machine.wall_offset_ms = machine.wall_offset_ms.map(|ms| ms + clock_step_ms);
        assert_eq!(
            run_at(&mut machine, stamp_ms, &[b"xadd", b"s", b"*", b"f", b"v"]),
            RespValue::text(id)
        );
    }
}

#[test]
fn an_approximate_trim_is_exact_up_to_its_limit() {
    let mut machine = timed_machine(1 << 20);
    for n in 1..=20 {
        redis(&mut machine, &format!("xadd s {n} f v"));
    }
    for (line, left) in [
        ("xtrim s maxlen ~ 18", 18),
        ("xtrim s minid ~ 20 limit 3", 15),
        ("xadd s maxlen ~ 1 limit 4 * f v", 12),
        ("xtrim s maxlen ~ 1 limit 0", 1),
    ] {
        redis(&mut machine, line);
        assert_eq!(redis(&mut machine, "xlen s"), Integer(left), "{line}");
    }
}
