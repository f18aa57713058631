//! `RESTORE` under the limits and policies of a shard.

use super::call_rows::{level_two, redis, restored, run_at};
use super::large_requests::long_strings::level_three;
use super::policies::{change, one};
use super::*;
use crate::types::{EvictionPolicy, RespValue};

pub(crate) fn dump(machine: &mut Machine, key: &str) -> bytes::Bytes {
    match redis(machine, &format!("dump {key}")) {
        RespValue::Bulk(payload) => payload,
        other => panic!("{other:?}"),
    }
}

/// Returns the error, if any. `line` has `@` for the payload.
pub(crate) fn restore(machine: &mut Machine, line: &str, payload: &[u8]) -> Option<String> {
    let words = line.split(' ').map(|word| if word == "@" { payload } else { word.as_bytes() });
    match run_at(machine, 0, &Vec::from_iter(words)) {
        RespValue::Error(text) => Some(text.into()),
        _ => None,
    }
}

/// Its value takes ten times as many bytes.
fn list_payload(elements: usize) -> bytes::Bytes {
    let mut source = level_three();
    redis(&mut source, &format!("rpush k{}", " x".repeat(elements)));
    dump(&mut source, "k")
}

#[test]
fn a_small_payload_cannot_overfill_a_shard() {
    let mut machine = Machine { level: Level::THREE, ..level_two(1 << 20) };
    one(&mut machine, change(EvictionPolicy::NoEviction, 1_000));
    let payload = list_payload(30_000);
    assert_eq!(restore(&mut machine, "restore a 0 @", &payload), None);
    assert_eq!(restore(&mut machine, "restore a 0 @ replace", &payload), None);
    let before = machine.content_digest;
    let full = restore(&mut machine, "restore b 0 @", &payload).unwrap();
    assert!(full.starts_with("OOM"), "{full}");
    assert!(restore(&mut machine, "restore a 0 @ replace", &list_payload(60_000)).is_some());
    assert_eq!(machine.content_digest, before);
}

#[test]
fn freq_sets_the_counter_of_an_lfu_policy() {
    let (mut machine, payload) = (level_three(), list_payload(1));
    one(&mut machine, change(EvictionPolicy::Lfu, 1_000));
    for (given, kept) in [(9, 9), (255, 31), (0, 0)] {
        assert_eq!(
            restore(&mut machine, &format!("restore k 0 @ replace freq {given}"), &payload),
            None
        );
        assert_eq!(redis(&mut machine, "object freq k"), RespValue::Integer(kept));
        assert_eq!(restored(&mut machine).digest(), machine.digest());
    }
}

#[test]
fn restored_fields_expire_and_expired_ones_never_come_back() {
    let mut machine = level_three();
    redis(&mut machine, "hsetex h px 50 fields 1 a 1");
    let payload = dump(&mut machine, "h");
    assert_eq!(restore(&mut machine, "restore copy 0 @", &payload), None);
    for (stamp_ms, exists) in [(49, 1), (50, 0)] {
        run_at(&mut machine, stamp_ms, &[b"set", b"k", b"v"]);
        assert_eq!(redis(&mut machine, "hlen copy"), RespValue::Integer(exists));
        assert_eq!(restore(&mut machine, "restore k 0 @ replace", &payload), None);
        assert_eq!(redis(&mut machine, "hlen k"), RespValue::Integer(exists));
    }
}
