//! What the tests of the commands share.

use bytes::Bytes;

use crate::shard::machine::tests::config;
use crate::shard::machine::{Lookup, Machine};
use crate::types::*;

/// Where log time stands in these tests.
pub(crate) const TIME_MS: u64 = 1_000;
/// What the wall is ahead of it, and what it shows.
pub(crate) const OFF_MS: i64 = 1_800_000_000_000;
pub(crate) const WALL_MS: u64 = 1_800_000_001_000;

pub(crate) fn machine() -> Machine {
    let mut machine = Machine::new(config(1 << 20));
    machine.apply(&Batch { stamp_ms: TIME_MS, ..Batch::default() }, &mut Vec::new());
    say(&mut machine, ClockUpdate { wall_offset_ms: Some(OFF_MS), ..ClockUpdate::default() });
    machine
}

/// An entry that says no more than this.
pub(crate) fn say(machine: &mut Machine, clock: ClockUpdate) {
    machine.apply(&Batch { clock, ..Batch::default() }, &mut Vec::new());
}

/// Applies a command in an entry of its own.
pub(crate) fn run(machine: &mut Machine, command: Command) -> Reply {
    let mut replies = Vec::new();
    let writes = vec![Write { request_id: None, command }];
    machine.apply(&Batch { writes, ..Batch::default() }, &mut replies);
    replies.pop().expect("one reply for each write")
}

pub(crate) fn text(value: &str) -> Value {
    Value { data: Bytes::from(value.to_owned()), kind: ValueKind::Text }
}

pub(crate) fn set(key: &str, value: &str, expiry: Expiry, condition: Condition) -> Set {
    Set::new(Bytes::from(key.to_owned()), text(value), expiry, condition)
}

pub(crate) fn put(key: &str, value: &str) -> Command {
    Command::Set(set(key, value, Expiry::Never, Condition::Always))
}

pub(crate) fn get(machine: &Machine, key: &str) -> Option<Found> {
    match machine.get(key.as_bytes(), 0) {
        Lookup::Found(found) => Some(found),
        Lookup::Absent => None,
        Lookup::DueAt(_) => panic!("a follower's read is never due"),
    }
}

pub(crate) fn version(machine: &Machine, key: &str) -> Version {
    get(machine, key).expect("the key is there").version
}

pub(crate) fn found(value: &str, version: Version, ttl_ms: Option<u64>) -> Found {
    Found { value: text(value), version, ttl_ms }
}
