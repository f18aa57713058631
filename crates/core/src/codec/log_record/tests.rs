//! Round trips, golden bytes, garbage, bounds.

use proptest::prelude::*;

use super::*;
use crate::types::commands::TransactionMode;
use crate::types::limits::*;
use crate::types::wire::hex;
use crate::types::{
    Append, ClockUpdate, Command, Condition, CopyKey, Delete, Expire, ExpireCondition, Expiry,
    Fill, Flush, Get, GetRange, Increment, IncrementFloat, Inspect, Keep, Level, Lock, Manifest,
    Migrate, MigrationId, MigrationStep, Part, Query, RaiseVersions, Renew, RoutingEpoch, Set,
    SetLevel, SetLimit, SetRange, Slot, Transaction, TransactionStep, Unlock, Value, ValueKind,
    Version, Watch,
};

fn any_bytes() -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(any::<u8>(), 0..200).prop_map(Bytes::from)
}

fn any_expiry() -> impl Strategy<Value = Expiry> {
    prop_oneof![
        Just(Expiry::Never),
        any::<u64>().prop_map(Expiry::AfterMs),
        any::<u64>().prop_map(Expiry::AtMs),
        Just(Expiry::Keep),
        any::<u64>().prop_map(Expiry::KeepOrAfterMs),
    ]
}

fn any_condition() -> impl Strategy<Value = Condition> {
    prop_oneof![
        Just(Condition::Always),
        Just(Condition::WithPrevious),
        Just(Condition::IfAbsent),
        Just(Condition::IfPresent),
        any::<u64>().prop_map(|v| Condition::IfVersion(Version(v))),
        any_bytes().prop_map(Condition::IfValue),
        any_bytes().prop_map(Condition::IfNotValue),
        any::<u64>().prop_map(Condition::IfDigest),
        any::<u64>().prop_map(Condition::IfNotDigest),
    ]
}

fn any_value() -> impl Strategy<Value = Value> {
    let kind = prop_oneof![Just(ValueKind::Bytes), Just(ValueKind::Text)];
    (any_bytes(), kind).prop_map(|(data, kind)| Value { data, kind })
}

fn any_expire() -> impl Strategy<Value = Expire> {
    let condition = prop_oneof![
        Just(ExpireCondition::Always),
        Just(ExpireCondition::IfNone),
        Just(ExpireCondition::IfSome),
        Just(ExpireCondition::IfLater),
        Just(ExpireCondition::IfEarlier),
        Just(ExpireCondition::IfSomeAndEarlier),
    ];
    (any_bytes(), any_expiry(), condition).prop_map(|(key, expiry, condition)| Expire {
        key,
        expiry,
        condition,
    })
}

fn any_of_locks() -> impl Strategy<Value = Command> {
    let owner = || proptest::collection::vec(any::<u8>(), 0..=64).prop_map(Bytes::from);
    let token = || any::<u64>().prop_map(Version);
    let lock = (any_bytes(), owner(), any::<u64>(), any::<u32>()).prop_map(
        |(key, owner, ttl_ms, locks_max)| Command::Lock(Lock { key, owner, ttl_ms, locks_max }),
    );
    let renew =
        (any_bytes(), owner(), token(), any::<u64>()).prop_map(|(key, owner, token, ttl_ms)| {
            Command::Renew(Renew { key, owner, token, ttl_ms })
        });
    let unlock = (any_bytes(), owner(), token())
        .prop_map(|(key, owner, token)| Command::Unlock(Unlock { key, owner, token }));
    let numbers = any::<(Option<u64>, u64, u64, Option<u64>)>();
    let fill = (any_bytes(), any_value(), any_expiry(), numbers).prop_map(
        |(key, value, expiry, (soft_ms, cost_ms, token, since))| {
            let since = since.map(Version);
            Command::Fill(Fill { key, value, soft_ms, expiry, cost_ms, token, since })
        },
    );
    prop_oneof![lock, renew, unlock, fill]
}

/// A command of one key.
fn any_keyed() -> impl Strategy<Value = Command> {
    let set = || {
        let keep = proptest::sample::select(vec![Keep::ByWrite, Keep::Always, Keep::Never]);
        (any_bytes(), any_value(), any_expiry(), any_condition(), keep).prop_map(
            |(key, value, expiry, condition, keep)| Set { key, value, expiry, condition, keep },
        )
    };
    let delete =
        || (any_bytes(), any_condition()).prop_map(|(key, condition)| Delete { key, condition });
    let copy = || {
        (any_bytes(), any_bytes(), any_condition()).prop_map(|(key, to, condition)| CopyKey {
            key,
            to,
            condition,
        })
    };
    let lives = any::<Option<u64>>;
    prop_oneof![
        4 => set().prop_map(Command::Set),
        2 => set().prop_map(Command::GetSet),
        2 => delete().prop_map(Command::Delete),
        1 => delete().prop_map(Command::GetDelete),
        1 => any_expire().prop_map(Command::Expire),
        1 => any_expire().prop_map(Command::GetExpire),
        1 => (any_bytes(), any::<i64>(), lives()).prop_map(|(key, delta, new_ttl_ms)| {
            Command::Increment(Increment { key, delta, new_ttl_ms })
        }),
        1 => (any_bytes(), any_bytes(), lives()).prop_map(|(key, delta, new_ttl_ms)| {
            Command::IncrementFloat(IncrementFloat { key, delta, new_ttl_ms })
        }),
        3 => any_of_locks(),
        1 => (any_bytes(), any_value(), lives()).prop_map(|(key, value, new_ttl_ms)| {
            Command::Append(Append { key, value, new_ttl_ms })
        }),
        1 => copy().prop_map(Command::Copy),
        1 => copy().prop_map(Command::Rename),
        1 => (any_bytes(), any::<u64>(), any_value(), lives())
            .prop_map(|(key, offset, value, new_ttl_ms)| {
                Command::SetRange(SetRange { key, offset, value, new_ttl_ms })
            }),
    ]
}

fn any_transaction() -> impl Strategy<Value = Command> {
    let watch = prop_oneof![
        (any_bytes(), any_condition()).prop_map(|(key, condition)| Watch::new(key, condition)),
        (any_bytes(), any::<u64>())
            .prop_map(|(key, since)| Watch::absent_since(key, Version(since))),
    ];
    let query = prop_oneof![
        any_bytes().prop_map(|key| Query::Get(Get { key })),
        any_bytes().prop_map(|key| Query::Inspect(Inspect { key })),
        (any_bytes(), any::<(i64, i64)>())
            .prop_map(|(key, (start, end))| Query::GetRange(GetRange { key, start, end })),
    ];
    let step = prop_oneof![
        any_keyed().prop_map(TransactionStep::Write),
        query.prop_map(TransactionStep::Read)
    ];
    let mode = prop_oneof![Just(TransactionMode::Atomic), Just(TransactionMode::AllOrNothing)];
    (proptest::collection::vec(watch, 0..4), proptest::collection::vec(step, 0..6), mode).prop_map(
        |(watches, steps, mode)| {
            Command::Transaction(Transaction { mode, ..Transaction::new(watches, steps) })
        },
    )
}

fn any_write() -> impl Strategy<Value = Write> {
    let limit = any::<u64>().prop_map(|bytes_max| Command::SetLimit(SetLimit { bytes_max }));
    let command = prop_oneof![
        12 => any_keyed(),
        3 => any_transaction(),
        1 => Just(Command::Tick),
        1 => limit,
        1 => Just(Command::Flush(Flush::all())),
        1 => (0..=VERSION_IMPORTED_MAX).prop_map(|above| {
            Command::RaiseVersions(RaiseVersions { above: Version(above) })
        }),
    ];
    let idempotency_key =
        (any::<(u128, u64)>(), any::<u16>(), any::<bool>(), any::<(Option<u64>, Option<u32>)>())
            .prop_map(|((session, sequence), part, caller, (age_ms_max, fingerprint))| {
                let fingerprint = fingerprint.filter(|_| caller).and_then(Fingerprint::new);
                let origin = if caller { Origin::Caller } else { Origin::Node };
                IdempotencyKey {
                    id: RequestId { session, sequence },
                    part,
                    origin,
                    age_ms_max,
                    fingerprint,
                }
            });
    let request_id = proptest::option::of(idempotency_key);
    (request_id, command).prop_map(|(request_id, command)| Write { request_id, command })
}

fn any_batch() -> impl Strategy<Value = Batch> {
    let touches = proptest::collection::vec(any::<u32>(), 0..20);
    let clock = (any::<bool>(), any::<Option<i64>>(), any::<Option<u64>>()).prop_map(
        |(wall_offset_unknown, wall_offset_ms, counted_ms)| ClockUpdate {
            wall_offset_unknown,
            wall_offset_ms,
            counted_ms,
        },
    );
    (any::<u64>(), clock, touches, proptest::collection::vec(any_write(), 0..20))
        .prop_map(|(stamp_ms, clock, touches, writes)| Batch { stamp_ms, clock, touches, writes })
}

proptest! {
    #[test]
    fn batches_round_trip(batch in any_batch()) {
        prop_assert_eq!(decode_batch(encode_batch(&batch)), Ok(batch.clone()));
        prop_assert_eq!(decode_writes(encode_writes(&batch.writes)), Ok(batch.writes));
    }

    #[test]
    fn write_bytes_is_an_upper_bound(write in any_write()) {
        let one = encode_writes(std::slice::from_ref(&write)).len();
        prop_assert!(one - encode_writes(&[]).len() <= write_bytes(&write));
    }

    #[test]
    fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let behind = |format: u8| Bytes::from([&[format][..], &bytes].concat());
        let _ = (decode_batch(behind(BATCH_FORMAT)), decode_writes(behind(WRITES_FORMAT)));
        let _ = (decode_batch(bytes.clone().into()), decode_writes(bytes.into()));
    }

    /// Every cut of a sound batch is seen: lengths and counts come before what they count.
    #[test]
    fn a_cut_batch_is_an_error(batch in any_batch(), at in any::<prop::sample::Index>()) {
        let whole = encode_batch(&batch);
        prop_assert!(decode_batch(whole.slice(..at.index(whole.len()))).is_err());
        let longer = [&whole[..], &[0]].concat();
        prop_assert!(decode_batch(longer.into()).is_err());
    }
}

/// The bytes of format 1. If this fails, old logs cannot be read: append, never change.
#[test]
fn golden_bytes() {
    let set = |key: &'static str, kind, expiry, condition| {
        let value = Value { data: Bytes::from_static(b"v"), kind };
        Command::Set(Set::new(Bytes::from_static(key.as_bytes()), value, expiry, condition))
    };
    let delete = Command::Delete(Delete {
        key: Bytes::from_static(b"d"),
        condition: Condition::IfVersion(Version(300)),
    });
    let commands = [
        set("a", ValueKind::Bytes, Expiry::Never, Condition::Always),
        set("b", ValueKind::Text, Expiry::AfterMs(200), Condition::IfAbsent),
        set("c", ValueKind::Bytes, Expiry::AtMs(1), Condition::IfPresent),
        set("e", ValueKind::Bytes, Expiry::Keep, Condition::Always),
        delete,
        Command::Tick,
        Command::SetLimit(SetLimit { bytes_max: 128 }),
    ];
    let mut writes: Vec<_> =
        commands.into_iter().map(|command| Write { request_id: None, command }).collect();
    let id = RequestId { session: 0x0102, sequence: 3 };
    writes[0].request_id = Some(id.into());
    let (origin, age_ms_max) = (Origin::Caller, Some(300));
    writes[5].request_id =
        Some(IdempotencyKey { id, part: 2, origin, age_ms_max, fingerprint: None });
    let clock =
        ClockUpdate { wall_offset_unknown: true, wall_offset_ms: Some(-2), counted_ms: Some(300) };
    let batch = Batch { stamp_ms: 1_000, clock, touches: vec![0xdead_beef], writes };
    #[rustfmt::skip]
    let golden: &[u8] = &[
        2, 0xe8, 0x07, 7, 0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xac, 0x02, 1, 0xef, 0xbe, 0xad, 0xde, 7,
        1, 2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3, 1, 1, b'a', 0, 1, b'v', 0, 0,
        0, 1, 1, b'b', 1, 1, b'v', 1, 0xc8, 0x01, 1,
        0, 1, 1, b'c', 0, 1, b'v', 2, 1, 2,
        0, 1, 1, b'e', 0, 1, b'v', 3, 0,
        0, 2, 1, b'd', 3, 0xac, 0x02,
        15, 2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3, 2, 0xac, 0x02, 3,
        0, 4, 0x80, 0x01,
    ];
    assert_eq!(&encode_batch(&batch)[..], golden);
    assert_eq!(decode_batch(Bytes::from_static(golden)), Ok(batch));
}

/// The bytes of what came later. If this fails, old logs cannot be read: append, never change.
#[test]
fn golden_bytes_of_later_commands() {
    let (key, value) = (Bytes::from_static(b"k"), || Value {
        data: Bytes::from_static(b"v"),
        kind: ValueKind::Text,
    });
    let set = Set::new(key.clone(), value(), Expiry::Keep, Condition::IfPresent);
    let delete = Delete { key: key.clone(), condition: Condition::Always };
    let expire = |expiry, condition| Expire { key: key.clone(), expiry, condition };
    let increment =
        |delta| Command::Increment(Increment { key: key.clone(), delta, new_ttl_ms: None });
    let transaction = Transaction::new(
        vec![Watch::of(key.clone(), None), Watch::of(key.clone(), Some(Version(300)))],
        vec![
            TransactionStep::Write(increment(1)),
            TransactionStep::Read(Query::Get(Get { key: key.clone() })),
            TransactionStep::Read(Query::Inspect(Inspect { key: key.clone() })),
            TransactionStep::Read(Query::GetRange(GetRange {
                key: key.clone(),
                start: 0,
                end: -1,
            })),
        ],
    );
    let copy = |condition| CopyKey { key: key.clone(), to: Bytes::from_static(b"t"), condition };
    let increment_float =
        IncrementFloat { key: key.clone(), delta: Bytes::from_static(b".5"), new_ttl_ms: None };
    let golden = [
        (Command::GetSet(set), "05016b0101760302"),
        (Command::GetDelete(delete), "06016b00"),
        (Command::Expire(expire(Expiry::AfterMs(5), ExpireCondition::IfNone)), "07016b010501"),
        (
            Command::GetExpire(expire(Expiry::Never, ExpireCondition::IfSomeAndEarlier)),
            "08016b0005",
        ),
        (Command::RaiseVersions(RaiseVersions { above: Version(300) }), "1fac02"),
        (Command::SetLevel(SetLevel { level: Level::TWO }), "2002"),
        (increment(-2), "09016bfeffffffffffffff"),
        (Command::IncrementFloat(increment_float), "0a016b022e35"),
        (
            Command::Append(Append { key: key.clone(), value: value(), new_ttl_ms: None }),
            "0b016b010176",
        ),
        (
            Command::SetRange(SetRange {
                key: key.clone(),
                offset: 300,
                value: value(),
                new_ttl_ms: None,
            }),
            "0c016bac02010176",
        ),
        (
            Command::Transaction(transaction),
            "0d02016b00016b01ac0204\
             0109016b0100000000000000\
             0201016b0202016b\
             0203016b0000000000000000ffffffffffffffff",
        ),
        (Command::Flush(Flush::all()), "0e0100ff7f"),
        (Command::Copy(copy(Condition::Always)), "18016b017400"),
        (Command::Rename(copy(Condition::IfAbsent)), "19016b017401"),
    ];
    check_golden(&golden);
}

/// What `cache.default_ttl` writes into commands that may make a key.
#[test]
fn golden_bytes_of_keys_that_are_made_to_end() {
    let (key, new_ttl_ms) = (|| Bytes::from_static(b"k"), Some(300));
    let value = || Value { data: Bytes::from_static(b"v"), kind: ValueKind::Text };
    let (expiry, condition) = (Expiry::KeepOrAfterMs(300), Condition::Always);
    let delta = Bytes::from_static(b".5");
    check_golden(&[
        (Command::Set(Set::new(key(), value(), expiry, condition)), "01016b01017604ac0200"),
        (
            Command::Increment(Increment { key: key(), delta: 1, new_ttl_ms }),
            "1aac02016b0100000000000000",
        ),
        (
            Command::IncrementFloat(IncrementFloat { key: key(), delta, new_ttl_ms }),
            "1bac02016b022e35",
        ),
        (Command::Append(Append { key: key(), value: value(), new_ttl_ms }), "1cac02016b010176"),
        (
            Command::SetRange(SetRange { key: key(), offset: 3, value: value(), new_ttl_ms }),
            "1dac02016b03010176",
        ),
    ]);
}

#[test]
fn golden_bytes_of_migrations() {
    let step = |step| {
        let slots = [1, 2, 300].map(Slot).into_iter().collect();
        let (migration, epoch) = (MigrationId(300), RoutingEpoch(5));
        Command::Migrate(Migrate { migration, slots, epoch, step })
    };
    let records = Bytes::from_static(b"r");
    let part = Part { number: 300, positions: vec![(1, 2)], adds: true, records };
    let manifest = Manifest {
        parts: 1,
        keys: 2,
        digest: 3,
        log_time_ms: 4,
        version: 5,
        ages_ms: [6, 7, 8],
        script_time_us: 0,
    };
    let numbers: String = (2..=8).map(|number| format!("{number:02x}00000000000000")).collect();
    let begin = "1eac020201 01a902 0005".replace(' ', "");
    let of = |rest: &str| format!("{begin}{rest}");
    let golden = [
        (step(MigrationStep::Begin), of("01")),
        (step(MigrationStep::Stage(part)), of("02ac02010100000002000000010172")),
        (step(MigrationStep::Fence), of("03")),
        (step(MigrationStep::Seal(manifest)), of(&format!("0401{numbers}"))),
        (
            step(MigrationStep::Seal(Manifest { script_time_us: 9, ..manifest })),
            of(&format!("0481808080100900000000000000{numbers}")),
        ),
        (step(MigrationStep::Own), of("05")),
        (step(MigrationStep::Drop), of("06")),
        (step(MigrationStep::Unfence), of("07")),
        (step(MigrationStep::Discard), of("08")),
    ];
    let golden: Vec<(Command, &str)> =
        golden.iter().map(|(command, hex)| (command.clone(), &hex[..])).collect();
    check_golden(&golden);
}

#[test]
fn golden_bytes_of_watches() {
    let watch = |condition| Watch::new(Bytes::from_static(b"k"), condition);
    let watches = vec![
        Watch::absent_since(Bytes::from_static(b"k"), Version(300)),
        watch(Condition::Always),
        watch(Condition::IfPresent),
        watch(Condition::IfValue(Bytes::from_static(b"v"))),
    ];
    let transaction = Command::Transaction(Transaction::new(watches, Vec::new()));
    check_golden(&[(transaction, "0d04016b02ac02016b0300016b0302016b0304017600")]);
    let observed = Watch { is_observed: true, ..watch(Condition::IfVersion(Version(300))) };
    let transaction = Command::Transaction(Transaction::new(vec![observed], Vec::new()));
    check_golden(&[(transaction, "0d01016b0401ac0200")]);
    // What has a tag of its own has no second encoding.
    for again in [&[3, 1][..], &[3, 3, 9]] {
        let mut out = BytesMut::from(&[WRITES_FORMAT, 1, 0, 13, 1, 1, b'k'][..]);
        out.put_slice(again);
        out.put_u8(0);
        assert_eq!(decode_writes(out.freeze()), Err(Error::Malformed { what: "watch" }));
    }
}

#[test]
fn golden_bytes_of_conditions_on_values() {
    let (key, old) = (Bytes::from_static(b"k"), || Bytes::from_static(b"old"));
    let delete = |condition| Delete { key: key.clone(), condition };
    check_golden(&[
        (Command::Delete(delete(Condition::IfValue(old()))), "02016b04036f6c64"),
        (Command::GetDelete(delete(Condition::IfNotValue(old()))), "06016b05036f6c64"),
        (Command::GetDelete(delete(Condition::IfDigest(1))), "06016b060100000000000000"),
        (Command::GetDelete(delete(Condition::IfNotDigest(1))), "06016b070100000000000000"),
        (Command::Delete(delete(Condition::WithPrevious)), "02016b08"),
    ]);
}

fn check_golden(golden: &[(Command, &str)]) {
    for (command, golden) in golden {
        let write = Write { request_id: None, command: command.clone() };
        let bytes = encode_writes(std::slice::from_ref(&write));
        assert_eq!(hex(&bytes), format!("010100{golden}"), "{write:?}");
        assert_eq!(decode_writes(bytes), Ok(vec![write]));
    }
}

#[test]
fn golden_bytes_of_locks_and_fills() {
    let (key, owner, token) = (Bytes::from_static(b"k"), || Bytes::from_static(b"o"), Version(300));
    let value = Value { data: Bytes::from_static(b"v"), kind: ValueKind::Text };
    let golden = [
        (
            Command::Lock(Lock { key: key.clone(), owner: owner(), ttl_ms: 300, locks_max: 5 }),
            "0f016b016fac0205",
        ),
        (
            Command::Renew(Renew { key: key.clone(), owner: owner(), token, ttl_ms: 5 }),
            "10016b016fac0205",
        ),
        (Command::Unlock(Unlock { key: key.clone(), owner: owner(), token }), "11016b016fac02"),
        (
            Command::Fill(Fill {
                key,
                value,
                soft_ms: Some(300),
                expiry: Expiry::AfterMs(5),
                cost_ms: 7,
                token: 9,
                since: Some(token),
            }),
            "12016b01017601ac02010507090000000000000001ac02",
        ),
    ];
    check_golden(&golden);
}

fn put(key: usize, value: usize) -> Command {
    Command::Set(Set::new(
        vec![b'k'; key].into(),
        Value { data: vec![b'v'; value].into(), kind: ValueKind::Bytes },
        Expiry::Never,
        Condition::Always,
    ))
}

/// Both ends know the same bounds: what could not be read is not written.
#[test]
fn lengths_over_their_bounds_are_refused_at_both_ends() {
    let encode = |command: Command| encode_writes(&[Write { request_id: None, command }]);
    let largest = encode(put(KEY_BYTES_MAX, FLAT_VALUE_BYTES_MAX));
    assert!(decode_writes(largest).is_ok());
    for command in [
        put(KEY_BYTES_MAX + 1, 0),
        Command::Delete(Delete {
            key: Bytes::from_static(b"k"),
            // Zeroed pages take no memory.
            condition: Condition::IfValue(
                vec![0; crate::types::RequestLimits::CEILING.value_bytes + 1].into(),
            ),
        }),
        Command::IncrementFloat(IncrementFloat {
            key: Bytes::from_static(b"k"),
            delta: vec![b'1'; FLOAT_BYTES_MAX + 1].into(),
            new_ttl_ms: None,
        }),
        Command::Transaction(Transaction::new(
            Vec::new(),
            vec![TransactionStep::Write(Command::Transaction(Transaction::default()))],
        )),
    ] {
        let name = command.name();
        let encoded = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| encode(command)));
        assert!(encoded.is_err(), "{name} was written");
    }
    // The same, written by nobody: a key of one byte more than the bound.
    for (key, value) in [(KEY_BYTES_MAX + 1, 0), (KEY_BYTES_MAX + 1, 1)] {
        let mut out = BytesMut::from(&[WRITES_FORMAT, 1, 0, 1][..]);
        put_varint(&mut out, (((key >> 13) << 17) | (key % (1 << 13))) as u64);
        out.put_bytes(b'k', key);
        out.put_u8(0);
        put_varint(&mut out, value as u64);
        out.put_bytes(b'v', value);
        out.put_slice(&[0, 0]);
        assert!(matches!(decode_writes(out.freeze()), Err(Error::Malformed { .. })));
    }
    for nested in [[1, 13], [1, 3], [1, 14]] {
        let mut out = BytesMut::from(&[WRITES_FORMAT, 1, 0, 13, 0, 1][..]);
        out.put_slice(&nested);
        out.put_slice(&[0, 0]);
        assert!(decode_writes(out.freeze()).is_err(), "{nested:?} in a transaction");
    }
}

/// Steps give versions: they count as operations of the batch.
#[test]
fn steps_count_towards_the_bound_of_a_batch() {
    let steps = vec![TransactionStep::Write(put(1, 1)); BATCH_WRITES_MAX / 2];
    let transaction = Command::Transaction(Transaction::new(Vec::new(), steps));
    let write = Write { request_id: None, command: transaction };
    let two = encode_writes(&[write.clone(), write]);
    assert_eq!(decode_writes(two.clone()).map(|writes| positions(&writes)), Ok(BATCH_WRITES_MAX));
    let mut three = BytesMut::from(&[WRITES_FORMAT, 3][..]);
    three.put_slice(&two[2..]);
    three.put_slice(&[0, 3]);
    let batch = [&[BATCH_FORMAT, 0, 0, 0][..], &three[1..]].concat();
    assert_eq!(decode_batch(batch.into()), Err(Error::Malformed { what: "writes" }));
    // They can be forwarded, but not logged as one entry.
    let writes = decode_writes(three.clone().freeze()).unwrap();
    assert_eq!(encode_writes(&writes), three.freeze());
    let encode = || encode_batch(&Batch { writes, ..Batch::default() });
    assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(encode)).is_err());
}

#[test]
fn decoding_copies_nothing() {
    let value = Value { data: Bytes::from(vec![7; 1000]), kind: ValueKind::Bytes };
    let (key, expiry) = (Bytes::from_static(b"k"), Expiry::Never);
    let command = Command::Set(Set::new(key, value, expiry, Condition::Always));
    let encoded = encode_writes(&[Write { request_id: None, command }]);
    let range = encoded.as_ptr_range();
    let writes = decode_writes(encoded).unwrap();
    let Command::Set(set) = &writes[0].command else { panic!("a set was written") };
    assert!(range.contains(&set.value.data.as_ptr()) && range.contains(&set.key.as_ptr()));
}

#[test]
fn counts_over_their_bounds_are_refused() {
    let mut out = BytesMut::new();
    out.put_u8(WRITES_FORMAT);
    put_varint(&mut out, BATCH_WRITES_MAX as u64 + 1);
    for _ in 0..=BATCH_WRITES_MAX {
        out.put_slice(&[0, 3]);
    }
    assert_eq!(decode_writes(out.freeze()), Err(Error::Malformed { what: "writes" }));
}
