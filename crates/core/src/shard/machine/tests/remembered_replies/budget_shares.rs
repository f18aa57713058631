//! The budgets of a shard that has all slots.

use super::pinned_replies::{request, send};
use crate::shard::machine::Machine;
use crate::shard::machine::tests::{apply, at, config, put};
use crate::shard::snapshot::restore::MachineRestorer;
use crate::types::limits::{FRAME_BYTES_MAX, SESSIONS_MAX, SNAPSHOT_CHUNK_BYTES};
use crate::types::*;

fn budget_of(slots: u16) -> Command {
    let budget = BudgetShare::NONE.with_slots(slots.into());
    Command::SetEviction(SetEviction { budget, ..SetEviction::default() })
}

fn with_all_shares() -> Machine {
    let mut machine = Machine::new(config(256 << 20));
    assert_eq!(send(&mut machine, budget_of(SLOTS)), Reply::Done);
    machine
}

fn sent_to_peer(mut machine: Machine) -> Machine {
    let mut restorer = MachineRestorer::new();
    machine.snapshot_begin();
    while let Some(chunk) = machine.snapshot_chunk(SNAPSHOT_CHUNK_BYTES) {
        assert!(chunk.len() < FRAME_BYTES_MAX);
        restorer.push(chunk).unwrap();
    }
    restorer.finish().unwrap()
}

#[test]
fn six_shares_of_locks_fit_also_in_a_transaction() {
    let lock = |n: u8| {
        Command::Lock(Lock {
            key: format!("{n}").into(),
            owner: "o".into(),
            ttl_ms: 9,
            locks_max: 2,
        })
    };
    let mut machine = with_all_shares();
    let steps = (0..12).map(lock).map(TransactionStep::Write).collect();
    send(&mut machine, Command::Transaction(Transaction::new(Vec::new(), steps)));
    assert_eq!(machine.stats().keys, 12);
    assert_eq!(send(&mut machine, lock(12)), Reply::Refused(Refusal::Locks { limit: 12 }));
    assert_eq!(budget_of(SLOTS).level(), Level::FOUR);
}

#[test]
fn sessions_and_popped_keys_follow_the_budget_through_a_snapshot() {
    let mut machine = with_all_shares();
    for n in 0..20_000 {
        let request_id = Some(RequestId { session: n, sequence: 1 }.into());
        apply(&mut machine, &at(0, vec![Write { request_id, ..put("k", "v") }]));
    }
    (0..6_000).for_each(|n| machine.popped.on_pop(format!("{n:08}").as_bytes(), n));
    let mut machine = sent_to_peer(machine);
    assert_eq!((machine.retries.len(), machine.popped.iter().count()), (20_000, 6_000));
    send(&mut machine, budget_of(1));
    assert_eq!((machine.retries.len(), machine.popped.iter().count()), (SESSIONS_MAX, 5_242));
}

/// INV-6. One session holds more than a frame.
#[test]
fn pinned_replies_outlast_a_lower_budget_and_a_snapshot() {
    let mut machine = with_all_shares();
    let push = request(0, &format!("rpush q {}", "e".repeat(1_000_000))).command;
    let replies = Vec::from_iter((1..=14).map(|sequence| {
        send(&mut machine, push.clone());
        send(&mut machine, request(sequence, "lpop q"))
    }));
    assert!(replies[12].payload_bytes() >= 1_000_000);
    assert!(replies[13] == Reply::Refused(Refusal::PopRepliesFull));
    send(&mut machine, budget_of(1));
    let mut machine = sent_to_peer(machine);
    for (sequence, first) in (1..).zip(replies) {
        assert!(send(&mut machine, request(sequence, "lpop q")) == first, "{sequence}");
    }
}
