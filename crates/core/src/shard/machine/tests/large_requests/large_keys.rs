//! Keys that are larger than their shard's quota.

use crate::shard::machine::tests::call_rows::restored;
use crate::shard::machine::tests::policies::{one, redis};
use crate::shard::machine::tests::*;
use crate::types::{EvictionPolicy, RespValue, SetEviction, SizeLimits};

const QUOTA: u64 = 128 << 10;
const SIZES: SizeLimits =
    SizeLimits { node_bytes: 6 * QUOTA, value_bytes: 3 << 20, request_bytes: 5 << 20 };

fn sized(level: Level, policy: EvictionPolicy) -> Machine {
    let mut machine = Machine::new(MachineConfig { level, ..config(QUOTA) });
    one(
        &mut machine,
        write(Command::SetEviction(SetEviction { policy, sizes: SIZES, ..Default::default() })),
    );
    machine
}

#[test]
fn the_limits_come_from_the_log_and_only_at_level_3() {
    let limits = |level| restored(&mut sized(level, EvictionPolicy::Lru)).request_limits();
    assert_eq!(
        [Level::TWO, Level::THREE].map(|level| limits(level).value_bytes),
        [1 << 20, 3 << 20]
    );
}

#[test]
fn a_shard_that_evicts_raises_its_limit_for_a_key_and_one_that_protects_refuses() {
    let large = || put("large", &"v".repeat(500_000));
    let mut machine = sized(Level::MAX, EvictionPolicy::Lru);
    one(&mut machine, put("small", "v"));
    one(&mut machine, large());
    one(&mut machine, write(Command::Tick));
    assert_eq!(
        (machine.keys(), restored(&mut machine).largest_key_quota()),
        (2, machine.bytes_max())
    );
    one(&mut machine, put("next", &"v".repeat(500_000)));
    assert_eq!((machine.keys(), machine.stats().evictions), (1, 2));
    let mut machine = sized(Level::MAX, EvictionPolicy::NoEviction);
    assert_eq!(one(&mut machine, large()), Reply::Refused(Refusal::OutOfMemory));
}

#[test]
fn a_queue_grows_to_most_of_the_node_and_is_then_refused_not_evicted() {
    let (mut machine, push) =
        (sized(Level::MAX, EvictionPolicy::Lru), format!("rpush q {}", "v".repeat(4_000)));
    let last = (0..200).fold(RespValue::Null, |_, _| redis(&mut machine, &push));
    assert!(format!("{last:?}").contains("maxmemory"), "{last:?}");
    assert!((75..=80).contains(&(100 * machine.bytes() / SIZES.node_bytes)));
    assert_eq!(machine.stats().evictions, 0);
    redis(&mut machine, "del q");
    assert_eq!(machine.largest_key_quota(), 0);
}
