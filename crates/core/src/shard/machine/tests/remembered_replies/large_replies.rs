//! INV-6 and INV-8 for replies above the limit of the fast path, and for transactions over most slots.

use super::pinned_replies::{id, migrate, pass, request};
use crate::redis::pops::put_backs;
use crate::shard::machine::Machine;
use crate::shard::machine::tests::script_rules::eval;
use crate::shard::machine::tests::transfers::{chunks_of, must, restore};
use crate::shard::machine::tests::{apply, at, config};
use crate::types::commands::Acknowledge;
use crate::types::limits::{POP_REPLY_HOLD_MS, SNAPSHOT_CHUNK_BYTES};
use crate::types::*;

const FORGOTTEN: Reply = Reply::Refused(Refusal::SessionExpired);
const READS: &str = "multi: incr {a}n; lrange a 0 -1";

/// Its list exceeds all that a table of small replies holds. Two such replies fit the budget of large ones.
fn shard() -> Machine {
    let mut machine = Machine::new(config(256 << 20));
    for n in 0..7 {
        must(&mut machine, &format!("rpush a {}", n.to_string().repeat(1_000_000)));
    }
    machine
}

fn send(machine: &mut Machine, write: impl Into<Write>) -> Reply {
    let write: Write = write.into();
    match write.command.has_script() {
        true => eval(machine, vec![write]).remove(0),
        false => machine.as_long(|machine| apply(machine, &at(0, vec![write])).remove(0)),
    }
}

#[track_caller]
fn large(machine: &mut Machine, write: Write) -> Reply {
    let reply = send(machine, write);
    assert!(reply.payload_bytes() >= 7_000_000, "{} bytes", reply.payload_bytes());
    reply
}

fn acknowledge(machine: &mut Machine, sequence: u64) {
    send(machine, Command::Acknowledge(Acknowledge { ids: vec![(Origin::Node, id(sequence))] }));
}

fn replica_of(machine: &mut Machine) -> Machine {
    let chunks = chunks_of(machine, SNAPSHOT_CHUNK_BYTES);
    assert!(chunks.iter().all(|chunk| chunk.len() < 2 << 20));
    restore(chunks).unwrap()
}

#[test]
fn a_retry_gets_a_large_reply_until_it_is_acknowledged() {
    for text in [READS, "lpop a 7", "script: lpop a 7"] {
        let machine = &mut shard();
        let first = large(machine, request(1, text));
        let replica = &mut replica_of(machine);
        assert!(send(replica, request(1, text)) == first, "{text}");
        assert!(!migrate(replica, MigrationStep::Fence), "{text}");
        acknowledge(replica, 1);
        assert!(send(replica, request(1, text)) == FORGOTTEN, "{text}");
        assert!(replica.retries.bytes() < 4096 && migrate(replica, MigrationStep::Fence));
    }
}

#[test]
fn further_large_replies_wait_until_one_is_acknowledged_or_overdue() {
    let machine = &mut shard();
    let first = [1, 2, 3].map(|sequence| large(machine, request(sequence, READS)));
    let before = machine.content_digest;
    for text in [READS, "lpop a 7", "script: lpop a 7"] {
        let reply = send(machine, request(4, text));
        assert!(matches!(reply, Reply::Refused(Refusal::LargeRepliesFull { .. })), "{text}");
    }
    assert_eq!(machine.content_digest, before);
    assert!(matches!(
        send(machine, request(5, "multi: set b v; rpush c v")),
        Reply::Transaction(_)
    ));
    acknowledge(machine, 2);
    large(machine, request(4, READS));
    let replica = &mut replica_of(machine);
    assert!(send(replica, request(1, READS)) == first[0]);
    pass(replica, POP_REPLY_HOLD_MS + 1_000);
    assert!(replica.retries.bytes() < 4096 && send(replica, request(1, READS)) == FORGOTTEN);
}

#[test]
fn a_reply_that_no_caller_acknowledges_delays_nothing() {
    let machine = &mut shard();
    let of_caller = |sequence| {
        let request_id = Some(IdempotencyKey { origin: Origin::Caller, ..id(sequence).into() });
        Write { request_id, ..request(sequence, READS) }
    };
    let first = [1, 2, 3, 4].map(|sequence| large(machine, of_caller(sequence)));
    assert!(send(machine, of_caller(1)) == FORGOTTEN && send(machine, of_caller(4)) == first[3]);
    assert!(migrate(machine, MigrationStep::Fence));
}

#[test]
fn an_overdue_large_pop_is_still_put_back() {
    let (machine, pop) = (&mut shard(), request(1, "lpop a 7"));
    let first = large(machine, pop.clone());
    pass(machine, 2 * POP_REPLY_HOLD_MS);
    let command = Command::PutBack(Box::new(put_backs(&pop.command, id(1), 0).remove(0)));
    let replica = &mut replica_of(machine);
    assert_eq!(send(replica, Write { request_id: Some(id(2).into()), command }), Reply::Done);
    assert!(send(replica, request(3, "lpop a 7")) == first);
}

#[test]
fn a_transaction_over_many_slots_is_remembered_in_little_memory() {
    let machine = &mut Machine::new(config(256 << 20));
    let watches = Vec::from_iter((0..20_000).map(|n| Watch::of(n.to_string().into(), None)));
    let steps = vec![TransactionStep::Write(request(0, "set a v").command)];
    let command = Command::Transaction(Transaction::new(watches, steps));
    let write = Write { request_id: Some(id(1).into()), command };
    let first = send(machine, write.clone());
    assert!(matches!(first, Reply::Transaction(_)) && machine.retries.bytes() < 4096);
    let replica = &mut replica_of(machine);
    assert_eq!(send(replica, write), first);
    assert_eq!(send(replica, request(1, "set 7 v")), FORGOTTEN);
}
