//! A group's level is its own replicated state.

use super::*;
use crate::types::commands::fields::value_digest;
use crate::types::{Level, SetLevel};

fn raise() -> Write {
    write(Command::SetLevel(SetLevel { level: Level::TWO }))
}

fn swap(from: &str, to: &str) -> Write {
    set("k", to, Expiry::Never, Condition::IfDigest(value_digest(from.as_bytes())))
}

/// The format of a snapshot, and the machine that it restores.
pub(super) fn through_snapshot(machine: &mut Machine) -> (u8, Machine) {
    machine.snapshot_begin();
    let chunks = Vec::from_iter(std::iter::from_fn(|| machine.snapshot_chunk(16)));
    let (format, mut restorer) = (chunks[0][4], MachineRestorer::new());
    chunks.into_iter().for_each(|chunk| restorer.push(chunk).unwrap());
    (format, restorer.finish().unwrap())
}

#[test]
fn a_command_of_level_2_is_applied_only_after_the_group_is_raised() {
    let mut machine = Machine::new(config_at(Level::ONE, 1 << 20));
    let retried =
        Write { request_id: Some(RequestId { session: 1, sequence: 1 }.into()), ..swap("a", "b") };
    let steps = [put("other", "x"), swap("a", "b")].map(|of| TransactionStep::Write(of.command));
    let transaction = write(Command::Transaction(Transaction::new(Vec::new(), steps.into())));
    let replies = apply(&mut machine, &at(0, vec![put("k", "a"), retried.clone(), transaction]));
    let refused = Reply::Refused(Refusal::LevelTooLow { needed: Level::TWO, level: Level::ONE });
    assert_eq!(replies[1..], [refused.clone(), refused]);
    assert_eq!(
        (value_of(&machine, "k").as_deref(), value_of(&machine, "other")),
        (Some("a"), None)
    );

    let replies = apply(&mut machine, &at(0, vec![raise(), retried, swap("a", "c")]));
    assert!(matches!(replies[..], [Reply::Done, Reply::Set { .. }, Reply::ConditionFailed { .. }]));
    assert_eq!(value_of(&machine, "k").as_deref(), Some("b"));
}

#[test]
fn the_level_is_in_the_digest_and_the_snapshot_and_never_goes_down() {
    let lower = write(Command::SetLevel(SetLevel { level: Level::ONE }));
    let [mut old, mut new] = [lower.clone(), raise()].map(|first| {
        let mut machine = Machine::new(config_at(Level::ONE, 1 << 20));
        apply(&mut machine, &at(0, vec![first, put("k", "a"), put("l", "b"), lower.clone()]));
        machine
    });
    assert_ne!(old.digest(), new.digest());
    for (machine, format, level) in [(&mut old, 6, Level::ONE), (&mut new, 7, Level::TWO)] {
        let (found, restored) = through_snapshot(machine);
        assert_eq!((found, restored.level(), restored.digest()), (format, level, machine.digest()));
    }
}

#[test]
fn an_absent_key_has_no_digest() {
    let mut machine = Machine::new(config(1 << 20));
    let unless_empty = || set("k", "", Expiry::Never, Condition::IfNotDigest(value_digest(b"")));
    let replies = apply(&mut machine, &at(0, vec![swap("", "a"), unless_empty(), unless_empty()]));
    assert!(matches!(
        replies[..],
        [Reply::ConditionFailed { .. }, Reply::Set { .. }, Reply::ConditionFailed { .. }]
    ));
    // The test vector of XXH3 for empty input.
    assert_eq!(value_digest(b""), 0x2d06_8005_38d3_94c2);
}
