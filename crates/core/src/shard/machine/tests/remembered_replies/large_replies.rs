//! INV-6 and INV-8 for replies above the limit of the fast path, and for transactions over most slots.

use super::pinned_replies::{id, pass, request};
use crate::redis::pops::put_backs;
use crate::shard::machine::tests::script_rules::eval;
use crate::shard::machine::tests::transfers::{chunks_of, must, restore};
use crate::shard::machine::tests::{apply, at, config};
use crate::shard::machine::{Machine, MachineConfig};
use crate::types::commands::Acknowledge;
use crate::types::limits::{POP_REPLY_HOLD_MS, SNAPSHOT_CHUNK_BYTES};
use crate::types::slot::slot_of;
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
        acknowledge(replica, 1);
        assert!(send(replica, request(1, text)) == FORGOTTEN, "{text}");
        assert!(replica.retries.bytes() < 4096);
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

/// A migration of the slot of `a`.
struct SlotMove<'a> {
    migration: MigrationId,
    source: &'a mut Machine,
    target: &'a mut Machine,
    parts: u32,
}

fn empty_shard() -> Machine {
    Machine::new(MachineConfig { owned: SlotSet::empty(), ..config(256 << 20) })
}

fn log_step(machine: &mut Machine, migration: MigrationId, step: MigrationStep) -> bool {
    let (slots, epoch) = (SlotSet::from_iter([slot_of(b"a")]), RoutingEpoch(1));
    let command = Command::Migrate(Migrate { migration, slots, epoch, step });
    apply(machine, &at(0, vec![command.into()])) == [Reply::Done]
}

impl<'a> SlotMove<'a> {
    fn begin(number: u64, source: &'a mut Machine, target: &'a mut Machine) -> Self {
        let migration = MigrationId(number);
        assert!(log_step(target, migration, MigrationStep::Begin));
        source.follow(migration, SlotSet::from_iter([slot_of(b"a")]));
        SlotMove { migration, source, target, parts: 0 }
    }

    fn stage(&mut self, parts: Vec<Part>) -> bool {
        self.parts += parts.len() as u32;
        parts
            .into_iter()
            .all(|one| log_step(self.target, self.migration, MigrationStep::Stage(one)))
    }

    /// False if the target refuses a part.
    fn catch_up(&mut self) -> bool {
        loop {
            let parts = self.source.next_parts(self.migration, self.parts).unwrap();
            if parts.is_empty() {
                return true;
            } else if !self.stage(parts) {
                return false;
            }
        }
    }

    /// Returns the bytes that were sent behind the fence.
    fn finish(mut self) -> usize {
        assert!(self.catch_up() && log_step(self.source, self.migration, MigrationStep::Fence));
        let delta = self.source.take_final_delta(self.migration).unwrap();
        let (parts, manifest) = delta.into_parts(self.parts);
        let bytes = parts.iter().map(|part| part.records.len()).sum();
        assert!(self.stage(parts));
        for step in [MigrationStep::Seal(manifest), MigrationStep::Own] {
            assert!(log_step(self.target, self.migration, step));
            *self.target = restore(chunks_of(self.target, SNAPSHOT_CHUNK_BYTES)).unwrap();
        }
        assert!(log_step(self.source, self.migration, MigrationStep::Drop));
        bytes
    }
}

#[test]
fn a_large_pop_is_retried_and_put_back_at_the_new_owner() {
    for waited_ms in [0, 2 * POP_REPLY_HOLD_MS] {
        let (source, target, pop) = (&mut shard(), &mut empty_shard(), request(1, "lpop a 7"));
        let first = large(source, pop.clone());
        pass(source, waited_ms);
        assert!(SlotMove::begin(1, source, target).finish() < 4096, "the reply is sent ahead");
        assert!(!source.has_large_replies() && send(target, pop.clone()) == first);
        let command = Command::PutBack(Box::new(put_backs(&pop.command, id(1), 0).remove(0)));
        assert_eq!(send(target, Write { request_id: Some(id(2).into()), command }), Reply::Done);
        acknowledge(target, 1);
        assert!(!target.has_large_replies() && send(target, request(3, "lpop a 7")) == first);
    }
}

#[test]
fn the_target_frees_a_reply_that_is_acknowledged_on_its_way() {
    let (source, target) = (&mut shard(), &mut empty_shard());
    large(source, request(1, READS));
    let mut moving = SlotMove::begin(1, source, target);
    assert!(moving.catch_up());
    acknowledge(moving.source, 1);
    let second = large(moving.source, request(2, READS));
    assert!(moving.catch_up());
    assert!(
        (7_000_000..8_000_000).contains(&moving.target.stagings[&MigrationId(1)].replies.bytes())
    );
    *moving.target = replica_of(moving.target);
    moving.finish();
    assert!(
        send(target, request(1, READS)) == FORGOTTEN && send(target, request(2, READS)) == second
    );
}

#[test]
fn no_slot_leaves_without_its_pinned_large_reply() {
    for level in [Level::FIVE, Level::MAX] {
        let (source, target) = (&mut Machine { level, ..shard() }, &mut empty_shard());
        let mut moving = SlotMove::begin(1, source, target);
        assert!(moving.catch_up());
        large(source, request(1, "lpop a 7"));
        assert!(source.lag(MigrationId(1)).unwrap().reply_pieces > 0);
        assert_eq!(log_step(source, MigrationId(1), MigrationStep::Fence), level == Level::MAX);
        assert!(source.take_final_delta(MigrationId(1)).is_none());
    }
}

#[test]
fn a_reply_of_any_length_moves_with_its_slot_and_returns_with_it() {
    for text in ["multi: incr {a}n; lrange a 0 0", "multi: incr {a}n; lrange a 0 1", READS] {
        let (home, away) = (&mut shard(), &mut empty_shard());
        let first = send(home, request(1, text));
        SlotMove::begin(1, home, away).finish();
        assert!(send(away, request(1, text)) == first, "{text}");
        // These would displace a copy of the reply.
        must(home, &format!("set b {}", "v".repeat(1_000_000)));
        (2..8).for_each(|sequence| drop(send(home, request(sequence, "multi: incr c; get b"))));
        SlotMove::begin(2, away, home).finish();
        assert!(send(home, request(1, text)) == first, "{text}");
    }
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
