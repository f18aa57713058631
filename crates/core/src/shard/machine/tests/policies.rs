//! Eviction policies, the limit in entries, and refusals under protected keys.

use std::collections::VecDeque;

use bytes::BytesMut;
use proptest::sample::select;

use super::call_rows::{machine_of, restored, run_at};
use super::model::random::any_batch;
use super::*;
use crate::codec::log_record::{decode_batch, encode_batch};
use crate::shard::eviction::REQUEUES_MAX;
use crate::shard::keyspace::NEVER;
use crate::types::EvictionPolicy::{self, *};
use crate::types::reply::reply_record::{get_reply, put_reply};
use crate::types::{RespValue, RoutingEpoch, SetEviction};

const OOM: Reply = Reply::Refused(Refusal::OutOfMemory);

fn settings(policy: EvictionPolicy, entries_max: u64) -> SetEviction {
    SetEviction { policy, entries_max, ..SetEviction::default() }
}

pub(crate) fn change(policy: EvictionPolicy, entries_max: u64) -> Write {
    write(Command::SetEviction(settings(policy, entries_max)))
}

pub(super) fn limited(policy: EvictionPolicy, entries_max: u64) -> Machine {
    machine_of(1 << 24).with_eviction(settings(policy, entries_max))
}

pub(super) fn one(machine: &mut Machine, write: Write) -> Reply {
    apply(machine, &at(0, vec![write])).remove(0)
}

/// Runs Redis commands with `;` between them, and returns the last reply.
pub(super) fn redis(machine: &mut Machine, lines: &str) -> RespValue {
    lines.split("; ").fold(RespValue::Null, |_, line| {
        run_at(machine, 0, &Vec::from_iter(line.split(' ').map(str::as_bytes)))
    })
}

fn held(machine: &Machine) -> String {
    let keys = BTreeSet::from_iter(
        recency(machine).into_iter().map(|key| String::from_utf8(key).unwrap()),
    );
    Vec::from_iter(keys).join(" ")
}

/// Percent of misses of get-then-set. A small write carries one touch, as at a leader.
fn miss_percent(shards: &mut [Machine], keys: impl Iterator<Item = String>) -> f64 {
    let (mut pending, mut misses, mut reads) = (vec![VecDeque::new(); shards.len()], 0.0, 0.0);
    for key in keys {
        let shard = usize::from(slot_of(key.as_bytes()).0) % shards.len();
        let (machine, pending) = (&mut shards[shard], &mut pending[shard]);
        reads += 1.0;
        if machine.entry(key.as_bytes()).is_some() {
            let touch = machine.wants_touch(key.as_bytes()).filter(|hash| !pending.contains(hash));
            pending.extend(touch);
        } else {
            misses += 1.0;
            apply(
                machine,
                &Batch {
                    touches: Vec::from_iter(pending.pop_front()),
                    ..at(0, vec![put(&key, "v")])
                },
            );
        }
    }
    100.0 * misses / reads
}

#[test]
fn hot_keys_outlive_a_scan_and_give_way_to_new_ones() {
    for policy in [Lru, Lfu, Arc, S3Fifo] {
        let mut shard = [limited(policy, 50)];
        for phase in ["a", "b", "c"] {
            let mixed =
                (0..3_000).map(|n| format!("{phase}{}", if n % 2 == 0 { n % 40 } else { n }));
            assert!(miss_percent(&mut shard, mixed) < 70.0, "{policy}");
        }
        miss_percent(&mut shard, (0..80).map(|n| format!("scan{n}")));
        let kept =
            (0..20).filter(|n| value_of(&shard[0], &format!("c{}", 2 * n)).is_some()).count();
        assert_eq!((kept, shard[0].keys()), (if policy == Lru { 0 } else { 20 }, 50), "{policy}");
    }
}

#[test]
fn random_eviction_has_hits_in_a_loop_that_defeats_lru() {
    let misses =
        |policy| miss_percent(&mut [limited(policy, 50)], (0..600).map(|n| (n % 60).to_string()));
    assert!(misses(Lru) > 99.9 && misses(Random) < 60.0);
}

#[test]
fn each_policy_chooses_its_victim() {
    let cases = [
        (Lru, "big far near new"),
        (Ttl, "big far new old"),
        (EvictionPolicy::Size, "far near new old"),
        (VolatileLru, "big near new old"),
        (VolatileLfu, "big near new old"),
        (VolatileTtl, "big far new old"),
        (VolatileCacheLru, "big far near new"),
        (NoEviction, "big far near old"),
    ];
    for (policy, expected) in cases {
        let mut machine = limited(policy, 4);
        let lock = Lock { key: "lock".into(), owner: "me".into(), ttl_ms: 1, locks_max: 9 };
        one(&mut machine, write(Command::Lock(lock)));
        redis(
            &mut machine,
            "set old v; set far v ex 99; setrange big 9000 v; set near v ex 9; set new v",
        );
        assert_eq!((held(&machine).as_str(), machine.stats().locks), (expected, 1), "{policy}");
    }
}

#[test]
fn a_full_shard_refuses_only_what_grows() {
    let oom = RespValue::error("OOM command not allowed when used memory > 'maxmemory'.");
    for policy in EvictionPolicy::ALL
        .into_iter()
        .filter(|policy| policy.is_volatile() || *policy == NoEviction)
    {
        let mut machine = machine_of(3 * logical_bytes(2)).with_eviction(settings(policy, 0));
        assert_eq!(redis(&mut machine, "set a 1; set b 9; set c 1"), RespValue::OK);
        for line in [
            "set d 1",
            "set d 1 ex 9",
            "append a 0123456789abcdef",
            "incrby b 1000000000000000",
            "setbit a 130 1",
            "copy a d",
            "rename a 0123456789abcdef",
        ] {
            assert_eq!(redis(&mut machine, line), oom, "{policy}: {line}");
        }
        for line in [
            "set a 2",
            "incr a",
            "set a 0123456789abcdef nx",
            "setbit a 0 1",
            "rename a d",
            "expire b 9",
            "del c",
            "set e 1",
        ] {
            assert!(!matches!(redis(&mut machine, line), RespValue::Error(_)), "{policy}: {line}");
        }
        assert_eq!(held(&machine), "b d e");
    }
}

#[test]
fn a_transaction_is_refused_as_a_whole_and_its_retry_runs() {
    let mut machine = limited(NoEviction, 2);
    redis(&mut machine, "set a 1; set b 1");
    let steps = [put("c", "1"), put("d", "1"), delete("a", Condition::Always)];
    let steps = steps.map(|step| TransactionStep::Write(step.command)).to_vec();
    let command = Command::Transaction(Transaction::new(Vec::new(), steps));
    let request = Write { request_id: Some(RequestId { session: 1, sequence: 1 }.into()), command };
    assert_eq!((one(&mut machine, request.clone()), held(&machine).as_str()), (OOM, "a b"));
    redis(&mut machine, "del b");
    one(&mut machine, request);
    assert_eq!(held(&machine), "c d");
}

#[test]
fn work_after_a_change_does_not_grow_with_the_shard() {
    let mut machine = limited(Lru, 0);
    apply(&mut machine, &at(0, (0..1_000).map(|n| put(&n.to_string(), "v")).collect()));
    redis(&mut machine, "set volatile v ex 9");
    let (marks, tick) = (machine.recency_digest(), machine.order.tick());
    apply(&mut machine, &at(0, EvictionPolicy::ALL.map(|policy| change(policy, 0)).to_vec()));
    one(&mut machine, change(VolatileLru, 1_001));
    assert_eq!(machine.recency_digest(), marks);
    assert_eq!(redis(&mut machine, "set new v; exists volatile"), RespValue::Integer(0));
    assert_eq!(machine.order.tick() - tick, REQUEUES_MAX as u64 + 1);
    let limit = |bytes_max| write(Command::SetLimit(SetLimit { bytes_max }));
    one(&mut machine, limit(1_000));
    assert_eq!((machine.keys(), machine.has_excess()), (1_001, false));
    apply(&mut machine, &at(0, vec![change(Lru, 5), limit(1_001), put("more", "v")]));
    assert!((900..1_000).contains(&machine.keys()));
    while machine.has_excess() {
        one(&mut machine, write(Command::Tick));
    }
    assert_eq!(machine.keys(), 5);
}

#[test]
fn an_older_table_and_level_1_change_nothing() {
    let newer = SetEviction { epoch: RoutingEpoch(2), ..settings(NoEviction, 0) };
    let mut machine = restored(&mut machine_of(LIMIT).with_eviction(newer));
    one(&mut machine, change(Lru, 1));
    assert_eq!(machine.eviction(), newer);
    assert_ne!(limited(Lru, 0).digest(), limited(Lfu, 0).digest());
    let mut old = Machine::new(config_at(Level::ONE, LIMIT)).with_eviction(newer);
    assert!(matches!(one(&mut old, change(Lfu, 0)), Reply::Refused(Refusal::LevelTooLow { .. })));
    assert_eq!(old.eviction(), SetEviction::default());
}

#[test]
fn golden_bytes_of_the_command() {
    let mut bytes = BytesMut::new();
    Command::SetEviction(SetEviction {
        shard_bytes: 4,
        epoch: RoutingEpoch(5),
        ..settings(Arc, 3)
    })
    .encode(&mut bytes);
    assert_eq!(bytes[..], [38, 2, 3, 4, 5]);
}

#[test]
fn object_freq_rises_slowly_and_falls() {
    let mut machine = limited(Lfu, 0);
    assert_eq!(redis(&mut machine, "object freq k"), RespValue::Null);
    (0..100).for_each(|_| _ = redis(&mut machine, "incr k"));
    assert!(matches!(redis(&mut machine, "object freq k"), RespValue::Integer(6..=14)));
    let answer = machine.read(&Query::Inspect(Inspect { key: "k".into() }), 0).unwrap();
    for reply in [Reply::Read(Box::new(answer)), OOM] {
        let mut bytes = BytesMut::new();
        put_reply(&mut bytes, &reply);
        assert_eq!(get_reply(&mut bytes.freeze()), Ok(reply));
    }
    (0..100).for_each(|_| _ = redis(&mut machine, "incr other"));
    assert_eq!(redis(&mut machine, "object freq k"), RespValue::Integer(0));
    one(&mut machine, change(Lru, 0));
    assert!(matches!(redis(&mut machine, "object freq k"), RespValue::Error(_)));
}

/// INV-3: takes a snapshot at `point` while the log goes on, and applies the rest to the restored replica.
pub(in crate::shard::machine) fn check_restored(mut machine: Machine, log: &[Batch], point: usize) {
    log[..point].iter().for_each(|batch| _ = apply(&mut machine, batch));
    machine.snapshot_begin();
    let (mut chunks, mut results) = (Vec::new(), Vec::new());
    for batch in &log[point..] {
        results.push((apply(&mut machine, batch), machine.digest()));
        chunks.extend(machine.snapshot_chunk(1));
    }
    chunks.extend(std::iter::from_fn(|| machine.snapshot_chunk(9)));
    let mut replica = super::transfers::restore(chunks).unwrap();
    for (batch, result) in log[point..].iter().zip(results) {
        assert_eq!((apply(&mut replica, batch), replica.digest()), result);
    }
    assert_eq!(recency(&replica), recency(&machine));
}

#[test]
fn a_restored_replica_is_equal_across_every_change() {
    let mut log = Vec::from_iter((0..120).map(|n| {
        let random = crate::shard::digest::mix(n);
        let expiry =
            if random >> 61 == 0 { Expiry::Never } else { Expiry::AfterMs(50 + random % 500) };
        at(
            n,
            vec![set(
                &(random % 19).to_string(),
                &"v".repeat(random as usize % 300),
                expiry,
                Condition::Always,
            )],
        )
    }));
    for (from, to) in
        EvictionPolicy::ALL.into_iter().flat_map(|from| EvictionPolicy::ALL.map(|to| (from, to)))
    {
        log[70] = at(0, vec![change(to, 9)]);
        assert_eq!(decode_batch(encode_batch(&log[70])).unwrap(), log[70]);
        check_restored(
            machine_of(LIMIT).with_eviction(settings(from, 10)),
            &log,
            50 + 3 * usize::from(to.tag()),
        );
    }
}

fn any_log_with_changes() -> impl Strategy<Value = Vec<Batch>> {
    let any_change = (select(&EvictionPolicy::ALL[..]), 0..8u64)
        .prop_map(|(policy, keys)| at(0, vec![change(policy, keys)]));
    let phases =
        prop::collection::vec((any_change, prop::collection::vec(any_batch(), 0..20)), 1..5);
    phases.prop_map(|phases| {
        phases.into_iter().flat_map(|(change, log)| [change].into_iter().chain(log)).collect()
    })
}

proptest! {
    #[test]
    fn a_restored_replica_equals_one_that_applied_the_log(
        level in level_from(Level::TWO),
        log in any_log_with_changes(),
        point: prop::sample::Index,
    ) {
        check_restored(Machine::new(config_at(level, LIMIT / 2)), &log, point.index(log.len()));
    }

    #[test]
    fn limits_hold_and_protected_keys_stay(
        level in level_from(Level::TWO),
        log in any_log_with_changes(),
    ) {
        let mut machine = Machine::new(config_at(level, LIMIT / 2));
        for (stamp_ms, write) in (0..).zip(log.into_iter().flat_map(|batch| batch.writes)) {
            let before = machine.footprint();
            let is_named = |key: &[u8]| match &write.command {
                Command::Flush(_) => true,
                Command::Transaction(transaction) => transaction.keys().any(|named| named == key),
                command => command.keys().any(|named| named == key),
            };
            let values = machine.keys_by_recency().filter(|key| !is_named(key));
            let others = Vec::from_iter(values.map(|key| (key.to_vec(), machine.entry(key).unwrap().to_entry())));
            apply(&mut machine, &at(stamp_ms, vec![write]));
            let (after, limit, policy) = (machine.footprint(), machine.footprint_max(), machine.eviction().policy);
            prop_assert!(after.bytes <= limit.bytes.max(before.bytes) && after.keys <= limit.keys.max(before.keys));
            let kept = machine.entries().filter(|entry| entry.is_kept());
            prop_assert_eq!(machine.kept_bytes(), kept.map(|entry| entry.bytes()).sum::<u64>());
            for (key, entry) in others {
                let deadline_ms = entry.deadline_ms;
                let is_protected = policy == NoEviction || (policy == VolatileCacheLru && entry.view().is_kept());
                let stays = (is_protected && deadline_ms > stamp_ms) || (policy.is_volatile() && deadline_ms == NEVER);
                prop_assert!(!stays || machine.entry(&key).is_some());
            }
        }
    }
}
