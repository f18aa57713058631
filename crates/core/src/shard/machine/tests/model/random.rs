//! Logs of random commands for the property tests.

use bytes::Bytes;
use proptest::prelude::*;

use crate::shard::keyspace::Keyspace;
use crate::shard::machine::tests::SEED;
use crate::types::slot::slot_of;
use crate::types::{
    Append, Batch, ClockUpdate, Command, Condition, CopyKey, Delete, Expire, ExpireCondition,
    Expiry, Fill, Flush, Get, GetRange, IdempotencyKey, Increment, IncrementFloat, Inspect, Keep,
    Lock, Origin, Query, RaiseVersions, Renew, RequestId, Set, SetLimit, SetRange, SlotSet,
    Transaction, TransactionStep, Unlock, Value, ValueKind, Version, Watch, Write,
};

/// Slots of all keys but one.
pub(crate) fn owned() -> SlotSet {
    let others = (0..16u8).filter(|k| *k != 7);
    others.map(|k| slot_of(format!("key-{k}").as_bytes())).collect()
}

pub(crate) fn key() -> impl Strategy<Value = String> {
    (0..16u8).prop_map(|k| format!("key-{k}"))
}

pub(crate) fn condition() -> impl Strategy<Value = Condition> {
    prop_oneof![
        6 => Just(Condition::Always),
        1 => Just(Condition::IfAbsent),
        1 => Just(Condition::IfPresent),
        1 => (0..120u64).prop_map(|v| Condition::IfVersion(Version(v))),
        1 => often().prop_map(Condition::IfValue),
        1 => often().prop_map(Condition::IfNotValue),
    ]
}

/// A value that many keys have.
fn often() -> impl Strategy<Value = Bytes> {
    prop_oneof![Just(Bytes::new()), Just(Bytes::from(i64::MAX.to_string()))]
}

pub(crate) fn expiry() -> impl Strategy<Value = Expiry> {
    prop_oneof![
        3 => Just(Expiry::Never),
        3 => (0..200u64).prop_map(Expiry::AfterMs),
        1 => (0..2000u64).prop_map(Expiry::AtMs),
        2 => Just(Expiry::Keep),
        1 => (0..200u64).prop_map(Expiry::KeepOrAfterMs),
    ]
}

/// Text that often is a number, of many lengths.
pub(crate) fn value() -> impl Strategy<Value = Value> {
    let kind = prop_oneof![Just(ValueKind::Bytes), Just(ValueKind::Text)];
    let data = prop_oneof![
        6 => (0..300usize).prop_map(|len| vec![b'v'; len]),
        1 => (900..1100usize).prop_map(|len| vec![b'v'; len]),
        3 => (-50..50i64).prop_map(|n| n.to_string().into_bytes()),
        1 => Just(i64::MAX.to_string().into_bytes()),
        1 => Just(Vec::new()),
        1 => Just("é".into()),
    ];
    (data, kind).prop_map(|(data, kind)| Value { data: data.into(), kind })
}

pub(crate) fn any_expire() -> impl Strategy<Value = Expire> {
    let condition = prop_oneof![
        4 => Just(ExpireCondition::Always),
        1 => Just(ExpireCondition::IfNone),
        1 => Just(ExpireCondition::IfSome),
        1 => Just(ExpireCondition::IfLater),
        1 => Just(ExpireCondition::IfEarlier),
        1 => Just(ExpireCondition::IfSomeAndEarlier),
    ];
    (key(), expiry(), condition).prop_map(|(key, expiry, condition)| Expire {
        key: key.into(),
        expiry,
        condition,
    })
}

/// A command about a lock or a fill, under versions that are right at times.
pub(crate) fn of_locks() -> impl Strategy<Value = Command> {
    let key = || key().prop_map(Bytes::from);
    let owner = || prop_oneof![Just("a"), Just("bb")].prop_map(Bytes::from);
    let token = || (0..120u64).prop_map(Version);
    let ttl = || 0..300u64;
    let lock = (key(), owner(), ttl(), 0..5u32).prop_map(|(key, owner, ttl_ms, locks_max)| {
        Command::Lock(Lock { key, owner, ttl_ms, locks_max })
    });
    let renew = (key(), owner(), token(), ttl()).prop_map(|(key, owner, token, ttl_ms)| {
        Command::Renew(Renew { key, owner, token, ttl_ms })
    });
    let unlock = (key(), owner(), token())
        .prop_map(|(key, owner, token)| Command::Unlock(Unlock { key, owner, token }));
    let since = proptest::option::weighted(0.9, token());
    let ends = expiry().prop_map(|expiry| match expiry {
        Expiry::Keep | Expiry::KeepOrAfterMs(_) => Expiry::Never,
        other => other,
    });
    let times = (proptest::option::of(1..200u64), 0..9u64);
    let fill = (key(), value(), ends, times, since).prop_map(
        |(key, value, expiry, (soft_ms, cost_ms), since)| {
            Command::Fill(Fill { key, value, soft_ms, expiry, cost_ms, token: 1, since })
        },
    );
    prop_oneof![5 => lock, 2 => renew, 2 => unlock, 4 => fill]
}

/// A write of one key.
pub(crate) fn keyed() -> impl Strategy<Value = Command> {
    let set = || {
        let keep = proptest::sample::select(vec![
            Keep::ByWrite,
            Keep::ByWrite,
            Keep::ByWrite,
            Keep::Always,
            Keep::Never,
        ]);
        (key(), value(), expiry(), condition(), keep).prop_map(
            |(key, value, expiry, condition, keep)| Set {
                key: key.into(),
                value,
                expiry,
                condition,
                keep,
            },
        )
    };
    let delete =
        || (key(), condition()).prop_map(|(key, condition)| Delete { key: key.into(), condition });
    let delta = prop_oneof![9 => -5..5i64, 1 => Just(i64::MAX)];
    let lives = || proptest::option::weighted(0.2, 1..200u64);
    let increment = (key(), delta, lives()).prop_map(|(key, delta, new_ttl_ms)| Increment {
        key: key.into(),
        delta,
        new_ttl_ms,
    });
    let float = (key(), -40..40i32, lives()).prop_map(|(key, quarters, new_ttl_ms)| {
        let delta = format!("{}", f64::from(quarters) / 4.0);
        IncrementFloat { key: key.into(), delta: delta.into(), new_ttl_ms }
    });
    let copy = || {
        (key(), key(), condition()).prop_map(|(key, to, condition)| CopyKey {
            key: key.into(),
            to: to.into(),
            condition,
        })
    };
    prop_oneof![
        20 => set().prop_map(Command::Set),
        5 => set().prop_map(Command::GetSet),
        5 => delete().prop_map(Command::Delete),
        3 => delete().prop_map(Command::GetDelete),
        4 => any_expire().prop_map(Command::Expire),
        3 => any_expire().prop_map(Command::GetExpire),
        3 => copy().prop_map(Command::Copy),
        3 => copy().prop_map(Command::Rename),
        4 => increment.prop_map(Command::Increment),
        3 => float.prop_map(Command::IncrementFloat),
        12 => of_locks(),
        3 => (key(), value(), lives()).prop_map(|(key, value, new_ttl_ms)| {
            Command::Append(Append { key: key.into(), value, new_ttl_ms })
        }),
        3 => (key(), 0..400u64, value(), lives()).prop_map(|(key, offset, value, new_ttl_ms)| {
            Command::SetRange(SetRange { key: key.into(), offset, value, new_ttl_ms })
        }),
    ]
}

pub(crate) fn query() -> impl Strategy<Value = Query> {
    let ends = || -20..20i64;
    prop_oneof![
        key().prop_map(|key| Query::Get(Get { key: key.into() })),
        key().prop_map(|key| Query::Inspect(Inspect { key: key.into() })),
        (key(), ends(), ends()).prop_map(|(key, start, end)| Query::GetRange(GetRange {
            key: key.into(),
            start,
            end
        })),
    ]
}

pub(crate) fn transaction() -> impl Strategy<Value = Command> {
    let version = prop_oneof![
        2 => Just(None),
        1 => (0..120u64).prop_map(|v| Some(Version(v))),
    ];
    let since = (0..120u64).prop_map(Version);
    let watch = prop_oneof![
        (key(), version).prop_map(|(key, version)| Watch::of(key.into(), version)),
        (key(), since).prop_map(|(key, since)| Watch::absent_since(key.into(), since)),
        (key(), condition()).prop_map(|(key, condition)| Watch::new(key.into(), condition)),
    ];
    let step = prop_oneof![3 => keyed().prop_map(TransactionStep::Write), 1 => query().prop_map(TransactionStep::Read)];
    (proptest::collection::vec(watch, 0..2), proptest::collection::vec(step, 0..6))
        .prop_map(|(watches, steps)| Command::Transaction(Transaction::new(watches, steps)))
}

pub(crate) fn any_write() -> impl Strategy<Value = Write> {
    let origin = prop_oneof![Just(Origin::Node), Just(Origin::Caller)];
    let sent = prop_oneof![Just(None), Just(Some(0)), Just(Some(5_000)), Just(Some(120_000))];
    let idempotency_key = (0..3u128, 0..40u64, 0..3u16, origin, sent, 0..3u32).prop_map(
        |(session, sequence, part, origin, age_ms_max, fingerprint)| IdempotencyKey {
            id: RequestId { session, sequence },
            part,
            origin,
            age_ms_max,
            fingerprint: std::num::NonZeroU32::new(fingerprint)
                .filter(|_| origin == Origin::Caller),
        },
    );
    let request_id = proptest::option::weighted(0.3, idempotency_key);
    let limit = (4..64u64).prop_map(|n| Command::SetLimit(SetLimit { bytes_max: n * 64 }));
    let command = prop_oneof![
        60 => keyed(),
        6 => transaction(),
        1 => Just(Command::Tick),
        1 => limit,
        1 => (0..400u64).prop_map(|above| {
            Command::RaiseVersions(RaiseVersions { above: Version(above) })
        }),
        1 => prop_oneof![Just(Flush::all()), Just(Flush::of(owned()))].prop_map(Command::Flush),
    ];
    (request_id, command).prop_map(|(request_id, command)| Write { request_id, command })
}

fn any_news() -> impl Strategy<Value = ClockUpdate> {
    let none = ClockUpdate::default();
    prop_oneof![
        6 => Just(none),
        3 => (-500..500i64).prop_map(move |wall_offset_ms| ClockUpdate { wall_offset_ms: Some(wall_offset_ms), ..none }),
        1 => Just(ClockUpdate { wall_offset_unknown: true, ..none }),
        1 => (0..2000u64).prop_map(move |ms| ClockUpdate { counted_ms: Some(ms), ..none }),
    ]
}

/// Stamps go up and down: leaders' clocks differ.
pub(crate) fn any_batch() -> impl Strategy<Value = Batch> {
    let touches = proptest::collection::vec(key(), 0..4);
    (0..2000u64, any_news(), touches, proptest::collection::vec(any_write(), 0..6)).prop_map(
        |(stamp_ms, clock, touches, writes)| {
            let hashes = Keyspace::new(SEED);
            let touches = touches.iter().map(|key| hashes.hash_of(key.as_bytes())).collect();
            Batch { stamp_ms, clock, touches, writes }
        },
    )
}

pub(crate) fn any_log() -> impl Strategy<Value = Vec<Batch>> {
    proptest::collection::vec(any_batch(), 0..40)
}
