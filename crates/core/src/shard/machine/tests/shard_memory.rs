//! The limit on bytes that cannot spill.

use bytes::BytesMut;
use proptest::sample::select;

use super::call_rows::{machine_of, restored};
use super::policies::{check_restored, one, redis};
use super::spilled_values::step_of;
use super::*;
use crate::types::EvictionPolicy::{self, Lru, NoEviction, VolatileLru};
use crate::types::{RespValue, SetEviction};

const OOM: Reply = Reply::Refused(Refusal::OutOfMemory);
/// Counted for a value that can spill, under a short key.
const COLD: u64 = 64 + 16 + 128;

fn settings(policy: EvictionPolicy, shard_memory: u64) -> SetEviction {
    SetEviction { policy, shard_memory, ..SetEviction::default() }
}

fn limited(policy: EvictionPolicy, shard_memory: u64) -> Machine {
    machine_of(1 << 24).with_eviction(settings(policy, shard_memory))
}

fn store(machine: &mut Machine, key: u32, len: usize) -> Reply {
    one(machine, put(&key.to_string(), &"v".repeat(len)))
}

#[test]
fn large_strings_count_as_a_handle_and_small_ones_fully() {
    let mut machine = limited(Lru, 10 * COLD);
    (0..20).for_each(|key| _ = store(&mut machine, key, 8192));
    assert_eq!((machine.keys(), machine.unspillable_bytes()), (10, 10 * COLD));
    store(&mut machine, 19, 512);
    assert_eq!(machine.keys(), 10);
    store(&mut machine, 19, 511);
    assert_eq!(restored(&mut machine).unspillable_bytes(), 7 * COLD + logical_bytes(513));
    assert!(value_of(&machine, "11").is_none() && value_of(&machine, "12").is_some());
}

#[test]
fn protected_keys_refuse_a_write_that_needs_more_memory() {
    for policy in [NoEviction, VolatileLru] {
        let mut machine = limited(policy, 2 * COLD);
        (0..2).for_each(|key| _ = store(&mut machine, key, 1024));
        assert_eq!([store(&mut machine, 2, 1024), store(&mut machine, 0, 500)], [OOM, OOM]);
        for len in [8192, 8193, 8200] {
            assert_ne!(store(&mut machine, 0, len), OOM, "{len}");
        }
        redis(&mut machine, "expire 1 100");
        assert_eq!(
            (store(&mut machine, 2, 1024) == OOM, machine.keys()),
            (policy == NoEviction, 2)
        );
    }
}

#[test]
fn a_collection_and_locks_get_a_share_of_it() {
    let mut machine = limited(Lru, 4096);
    let push = format!("rpush list {}", "v".repeat(2000));
    assert_eq!(redis(&mut machine, &push), RespValue::Integer(1));
    assert!(matches!(redis(&mut machine, &push), RespValue::Error(_)));
    for n in 0..100 {
        let lock =
            Lock { key: format!("l{n}").into(), owner: "me".into(), ttl_ms: 9, locks_max: 999 };
        one(&mut machine, write(Command::Lock(lock)));
    }
    assert!((1..=2048).contains(&machine.keyspace.locks().1));
    one(&mut machine, write(Command::SetEviction(settings(Lru, 100))));
    assert_eq!(machine.keys(), 0);
    [1, 400].into_iter().for_each(|len| _ = store(&mut machine, 0, len));
    assert_eq!(machine.keys(), 1, "beside locks above the limit");
}

fn lock_step(key: &str) -> TransactionStep {
    let lock = Lock { key: key.to_owned().into(), owner: "me".into(), ttl_ms: 9, locks_max: 999 };
    TransactionStep::Write(Command::Lock(lock))
}

fn run_steps(machine: &mut Machine, steps: Vec<TransactionStep>) -> Reply {
    one(machine, write(Command::Transaction(Transaction::new(Vec::new(), steps))))
}

/// A trial that granted the lock would not count the value.
#[test]
fn a_trial_refuses_the_locks_that_the_shard_refuses() {
    let mut machine = limited(NoEviction, 256);
    let steps = vec![lock_step("k"), step_of(&format!("set k {}", "v".repeat(400)))];
    assert_eq!(run_steps(&mut machine, steps), OOM);
}

#[test]
fn a_transaction_whose_locks_leave_no_room_for_its_collection_is_refused_whole() {
    // Locks take a quarter. The list counts 9/8 of its payload, which lies between the rest and a collection's share.
    let mut machine = limited(Lru, 64_000);
    let push = step_of(&format!("rpush list {}", "v".repeat(43_500)));
    let steps = (0..200).map(|n| lock_step(&n.to_string())).chain([push.clone()]);
    let reply = run_steps(&mut machine, steps.collect());
    assert!(matches!(reply, Reply::Refused(Refusal::TooLarge { .. })), "{reply:?}");
    assert_eq!(machine.bytes(), 0);
    run_steps(&mut machine, vec![push]);
    assert_eq!(machine.keys(), 1);
}

#[test]
fn golden_bytes_of_the_command() {
    let mut bytes = BytesMut::new();
    Command::SetEviction(settings(NoEviction, 9)).encode(&mut bytes);
    assert_eq!(bytes[..], [38, 0x47, 0, 0, 0, 9]);
    assert_eq!(SetEviction::read(&mut bytes.freeze().slice(1..)), Ok(settings(NoEviction, 9)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// INV-3, INV-8.
    #[test]
    fn the_limit_holds_on_equal_replicas(
        level in level_from(Level::TWO),
        policy in select(&EvictionPolicy::ALL[..]),
        mut log in any_log(),
        large in prop::collection::vec((0..16u8, 490..530usize, any::<bool>()), 1..9),
    ) {
        for (batch, (key, len, expires)) in log.iter_mut().zip(large.into_iter().cycle()) {
            let expiry = if expires { Expiry::AfterMs(500) } else { Expiry::Never };
            batch.writes.retain(|write| !matches!(write.command, Command::SetLimit(_)));
            batch.writes.push(set(&format!("key-{key}"), &"v".repeat(len), expiry, Condition::Always));
        }
        let level = level.max(policy.level());
        let new = || {
            let machine = limited(policy, 1500);
            Machine { level, retries: machine.retries.at_level(level), ..machine }
        };
        let mut machine = new();
        for batch in &log {
            apply(&mut machine, batch);
            let counted: u64 = machine.entries().map(|entry| entry.unspillable_bytes()).sum();
            prop_assert_eq!(machine.unspillable_bytes(), counted);
            prop_assert!(counted <= 1500);
        }
        check_restored(new(), &log, log.len() / 2);
    }
}
