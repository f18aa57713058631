//! Transactions that are all or nothing, on one shard.

use proptest::prelude::*;

use super::model::random::{any_log, keyed, query};
use super::{apply, at, config, put};
use crate::shard::machine::Machine;
use crate::types::commands::TransactionMode;
use crate::types::*;

pub(super) fn increment(key: &'static str) -> TransactionStep {
    let increment = Increment { key: key.into(), delta: 1, new_ttl_ms: None };
    TransactionStep::Write(Command::Increment(increment))
}

fn in_mode(mode: TransactionMode, steps: Vec<TransactionStep>) -> Write {
    Command::Transaction(Transaction { mode, ..Transaction::new(Vec::new(), steps) }).into()
}

pub(super) fn all_or_nothing(steps: Vec<TransactionStep>) -> Write {
    in_mode(TransactionMode::AllOrNothing, steps)
}

pub(super) fn not_integer(step: u32) -> Reply {
    Reply::Undone { step, cause: UndoCause::Refused(Box::new(Refusal::NotInteger)) }
}

fn run(machine: &mut Machine, write: Write) -> Reply {
    apply(machine, &at(0, vec![write])).remove(0)
}

/// The keys that are alive, with their values, versions and deadlines.
fn contents(machine: &Machine) -> Vec<String> {
    let entries = machine.keyspace.entries().map(|(_, entry)| entry);
    let mut all = Vec::from_iter(
        entries
            .filter(|it| it.is_alive(machine.log_time_ms))
            .map(|it| format!("{:?}", (it.key(), it.data_hash(), it.version, it.deadline_ms))),
    );
    all.sort();
    all
}

/// The service refuses a `Fill` in a batch.
fn batch_write() -> impl Strategy<Value = Command> {
    keyed().prop_filter("a fill", |command| !matches!(command, Command::Fill(_)))
}

proptest! {
    /// A transaction whose steps fail alone shows which step fails first.
    #[test]
    fn it_has_the_effect_of_all_its_steps_or_none(
        log in any_log(),
        steps in prop::collection::vec(
            prop_oneof![
                4 => batch_write().prop_map(TransactionStep::Write),
                1 => query().prop_map(TransactionStep::Read),
            ],
            1..5,
        ),
    ) {
        let [mut tested, mut oracle] = [(); 2].map(|()| {
            let mut machine = Machine::new(config(16 << 10));
            log.iter().for_each(|batch| drop(apply(&mut machine, batch)));
            machine
        });
        let before = contents(&tested);
        let reply = run(&mut tested, all_or_nothing(steps.clone()));
        let alone = run(&mut oracle, in_mode(TransactionMode::Atomic, steps.clone()));
        match &alone {
            Reply::Transaction(replies) if Reply::undone(&steps, replies).is_none() => {
                prop_assert_eq!(&reply, &alone);
                prop_assert_eq!(contents(&tested), contents(&oracle));
            }
            Reply::Transaction(replies) => {
                prop_assert_eq!(Some(reply), Reply::undone(&steps, replies));
                prop_assert_eq!(contents(&tested), before);
            }
            _ => {
                prop_assert!(matches!(reply, Reply::Refused(_) | Reply::Undone { .. }), "{reply:?}");
                prop_assert_eq!(contents(&tested), before);
            }
        }
    }
}

#[test]
fn an_undone_transaction_evicts_nothing_from_a_full_shard() {
    let machine = &mut Machine::new(config(1 << 20));
    let large = |key: &str| put(key, &"v".repeat(16_000));
    apply(machine, &at(0, (0..70).map(|n| large(&n.to_string())).collect()));
    run(machine, put("text", "abc"));
    let before = (contents(machine), machine.evictions);
    let sets = (100..110).map(|n| TransactionStep::Write(large(&n.to_string()).command));
    let steps = sets.chain([increment("text")]).collect();
    assert_eq!(run(machine, all_or_nothing(steps)), not_integer(10));
    assert_eq!((contents(machine), machine.evictions), before);
}

#[test]
fn an_edit_that_makes_its_value_too_large_is_named() {
    let machine = &mut Machine::new(config(1 << 20));
    let value = Value { data: "v".into(), kind: ValueKind::Text };
    let edit = SetRange { key: "long".into(), offset: 1 << 20, value, new_ttl_ms: None };
    let steps = vec![increment("count"), TransactionStep::Write(Command::SetRange(edit))];
    let reply = run(machine, all_or_nothing(steps));
    let Reply::Undone { step: 1, cause: UndoCause::Refused(refusal) } = &reply else {
        panic!("{reply:?}")
    };
    assert!(matches!(**refusal, Refusal::TooLarge { .. }), "{refusal:?}");
    assert_eq!(contents(machine), [""; 0]);
}

/// INV-6.
#[test]
fn a_retry_of_an_undone_transaction_gets_its_first_reply() {
    let machine = &mut Machine::new(config(1 << 20));
    run(machine, put("debit", "abc"));
    let request_id = Some(RequestId { session: 5, sequence: 1 }.into());
    let write =
        Write { request_id, ..all_or_nothing(vec![increment("credit"), increment("debit")]) };
    assert_eq!(run(machine, write.clone()), not_integer(1));
    run(machine, put("debit", "1"));
    assert_eq!(run(machine, write), not_integer(1));
    assert!(machine.entry(b"credit").is_none());
}
