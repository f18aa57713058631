//! `RESTORE` under the limits and policies of a shard.

use std::sync::Arc;

use super::call_rows::{redis, restored, run_at, timed_machine};
use super::large_requests::long_strings::large_machine;
use super::policies::{change, one};
use super::*;
use crate::rdb::{PrebuiltPayload, RdbClock};
use crate::shard::shared_values::SharedValues;
use crate::testing::probe::{self, Probe};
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
    let mut source = large_machine();
    redis(&mut source, &format!("rpush k{}", " x".repeat(elements)));
    dump(&mut source, "k")
}

#[test]
fn a_small_payload_cannot_overfill_a_shard() {
    let mut machine = timed_machine(1 << 20);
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
    let (mut machine, payload) = (large_machine(), list_payload(1));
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
    let mut machine = large_machine();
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

#[test]
fn a_prebuilt_value_is_used_only_where_apply_would_build_the_same() {
    let mut source = large_machine();
    for line in [
        "zadd z 1 a 2 b",
        "hset h kept 1",
        "hsetex h px 50 fields 1 a 1",
        "xadd x 1 f v",
        "xgroup create x g 0",
        "xreadgroup group g c streams x >",
    ] {
        redis(&mut source, line);
    }
    let cases = [
        ("z", 70, 3, true),
        ("h", 49, 0, true),
        ("h", 50, 0, false),
        ("h", 9, 3, false),
        ("x", 70, 0, true),
        ("x", 0, -3, false),
    ];
    for (key, later_ms, slew_ms, is_used) in cases {
        let payload = dump(&mut source, key);
        let clock = RdbClock { log_time_ms: 0, wall_ms: source.wall_offset_ms.unwrap() as u64 };
        let limits = (crate::types::commands::fields::Limits::default().value_max, u64::MAX);
        let built = PrebuiltPayload::new(payload.clone(), limits, source.hash_seed(), Some(clock));
        let (built, shared) = (Arc::new(built.unwrap()), Arc::<SharedValues>::default());
        shared.prebuilt.add(&built);
        let [with, without] = [Some(shared), None].map(|shared_values| {
            let wall_offset_ms = source.wall_offset_ms.map(|ms| ms + slew_ms);
            let mut machine = Machine { shared_values, wall_offset_ms, ..large_machine() };
            let reply = run_at(&mut machine, later_ms, &[b"restore", b"k", b"0", &payload]);
            assert_eq!(reply, RespValue::Status("OK".into()));
            machine.digest()
        });
        assert_eq!(with, without, "INV-3: {key} after {later_ms} ms");
        assert_eq!(
            probe::take().contains_key(&Probe::PrebuiltUsed),
            is_used,
            "{key} after {later_ms} ms"
        );
    }
}

#[test]
fn only_a_record_of_level_four_restores_the_value_of_a_module() {
    let mut machine = timed_machine(8 << 20);
    let limits = crate::types::commands::fields::Limits::default();
    let shared = Arc::<SharedValues>::default();
    machine.shared_values = Some(Arc::clone(&shared));
    for (key, line) in [("j", r#"json.set j $ {"b":1,"a":2.0}"#), ("b", "bf.madd b x y")] {
        redis(&mut machine, line);
        let (payload, sizes) = (dump(&mut machine, key), (limits.value_max, u64::MAX));
        assert_eq!(restore(&mut machine, "restore copy 0 @ replace", &payload), None);
        assert_eq!(dump(&mut machine, "copy"), payload);
        let built = PrebuiltPayload::new(payload.clone(), sizes, machine.hash_seed(), None);
        let built = Arc::new(built.unwrap());
        shared.prebuilt.add(&built);
        for (payload, error) in [
            (&payload[..], "ERR Bad data format: the data of a module is not supported"),
            (&payload[..20], "ERR DUMP payload version or checksum are wrong"),
        ] {
            let plan = crate::redis::tests::planned(&[b"restore", b"k", b"0", payload]).unwrap();
            assert!(plan.level() > Level::THREE);
            let call = crate::types::Call::clone(plan.steps()[0].call().unwrap());
            let mut old =
                Command::Call(Arc::new(crate::types::Call { level: Level::THREE, ..call }));
            old.stamp(&limits, &Default::default());
            let expected = crate::types::PackedResp::new(&RespValue::error(error));
            assert_eq!(apply(&mut machine, &at(0, vec![write(old)])), [Reply::Resp(expected)]);
        }
    }
}

#[test]
fn a_document_or_filter_is_restored_only_if_it_fits_the_shard() {
    for (bytes, fits) in [(300_000, true), (900_000, false)] {
        let (mut source, mut machine) = (timed_machine(8 << 20), timed_machine(1 << 20));
        one(&mut machine, change(EvictionPolicy::NoEviction, 1_000));
        redis(&mut source, &format!("json.set j $ \"{}\"", "x".repeat(bytes)));
        redis(&mut source, &format!("bf.reserve b 0.04 {bytes}"));
        for key in ["j", "b"] {
            let error = restore(&mut machine, "restore k 0 @", &dump(&mut source, key));
            assert_eq!(error.is_none(), fits, "{key}: {error:?}");
            assert_eq!(redis(&mut machine, "del k"), RespValue::Integer(fits.into()));
        }
    }
}
