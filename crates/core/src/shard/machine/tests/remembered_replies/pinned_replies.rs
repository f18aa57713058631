//! INV-6 for pops: a retry gets the element that its first attempt removed.

use crate::codec::log_record::{decode_batch, encode_batch};
use crate::redis::tests::step;
use crate::shard::machine::tests::call_rows::restored;
use crate::shard::machine::tests::script_rules::{eval, script};
use crate::shard::machine::tests::{apply, at, config, put};
use crate::shard::machine::{Machine, MachineConfig};
use crate::types::commands::Acknowledge;
use crate::types::commands::fields::{CacheSettings, Limits};
use crate::types::limits::POP_REPLY_HOLD_MS;
use crate::types::slot::slot_of;
use crate::types::*;

/// Two replies of this size are below the limit of pinned replies, and three are above it.
const ELEMENT_BYTES: usize = 1_000_000;
const FULL: Reply = Reply::Refused(Refusal::PopRepliesFull);
const FORGOTTEN: Reply = Reply::Refused(Refusal::SessionExpired);

fn stamped(line: &str) -> TransactionStep {
    let mut step = step(&Vec::from_iter(line.split(' ')));
    if let TransactionStep::Write(command) = &mut step {
        command.stamp(&Limits::default(), &CacheSettings::default());
    }
    step
}

pub(in crate::shard::machine::tests) fn id(sequence: u64) -> RequestId {
    RequestId { session: 1, sequence }
}

/// One command, a transaction of several, or a script.
pub(in crate::shard::machine::tests) fn request(sequence: u64, text: &str) -> Write {
    let command = match text.split_once(": ") {
        Some(("script", text)) => return script(sequence, text),
        Some((_, text)) => {
            let steps = text.split("; ").map(stamped).collect();
            Command::Transaction(Transaction::new(Vec::new(), steps))
        }
        None => stamped(text).write().unwrap().clone(),
    };
    Write { request_id: Some(id(sequence).into()), command }
}

pub(in crate::shard::machine::tests) fn send(
    machine: &mut Machine,
    write: impl Into<Write>,
) -> Reply {
    let write: Write = write.into();
    if write.command.has_script() {
        return eval(machine, vec![write]).remove(0);
    }
    apply(machine, &decode_batch(encode_batch(&at(0, vec![write]))).unwrap()).remove(0)
}

/// A shard with only the slot of this list.
fn queue(key: &str, elements: usize) -> Machine {
    let owned = [slot_of(key.as_bytes())].into_iter().collect();
    let mut machine = Machine::new(MachineConfig { owned, ..config(256 << 20) });
    for n in 0..elements {
        let push = format!("rpush {key} {}", n.to_string().repeat(ELEMENT_BYTES));
        send(&mut machine, request(0, &push).command);
    }
    machine
}

#[track_caller]
fn pop(machine: &mut Machine, sequence: u64, text: &str) -> Reply {
    let reply = send(machine, request(sequence, text));
    assert!(reply.payload_bytes() >= ELEMENT_BYTES, "{text}: {reply:?}");
    reply
}

pub(in crate::shard::machine::tests) fn pass(machine: &mut Machine, time_ms: u64) {
    for _ in 0..time_ms / 1_000 {
        apply(machine, &at(machine.log_time_ms() + 1_000, Vec::new()));
    }
}

#[test]
fn a_pop_keeps_its_reply_or_does_not_act() {
    for text in [
        "lpop a",
        "blmove a {a}b left right 0",
        "multi: lrange a 0 0; ltrim a 1 -1",
        "script: lpop a",
    ] {
        let machine = &mut queue("a", 4);
        let first = [1, 2, 3].map(|sequence| pop(machine, sequence, text));
        assert!(send(machine, request(4, text)) == FULL, "{text}");
        send(machine, put("{a}text", &"v".repeat(ELEMENT_BYTES)));
        for sequence in 10..18 {
            pop(machine, sequence, "multi: get {a}text");
        }
        assert!(send(machine, request(10, "multi: get {a}text")) == FORGOTTEN);
        let replica = &mut restored(machine);
        for machine in [&mut *machine, &mut *replica] {
            assert!([1, 2, 3].map(|sequence| pop(machine, sequence, text)) == first, "{text}");
            let ids = vec![(Origin::Node, id(1)), (Origin::Caller, id(2)), (Origin::Node, id(4))];
            send(machine, Command::Acknowledge(Acknowledge { ids }));
            assert!(send(machine, request(1, text)) == FORGOTTEN, "{text}");
            assert!(pop(machine, 2, text) == first[1], "{text}");
            // Neither the refused pop nor the late copy has taken the last element.
            pop(machine, 4, text);
        }
        assert_eq!(machine.digest(), replica.digest());
    }
}

#[test]
fn overdue_replies_yield_only_the_space_that_new_pops_need() {
    let machine = &mut queue("a", 5);
    let first = [1, 2, 3].map(|sequence| pop(machine, sequence, "lpop a"));
    let request_id = Some(IdempotencyKey { origin: Origin::Caller, ..id(1).into() });
    let of_caller = send(machine, Write { request_id, ..request(1, "lpop a") });
    assert!(of_caller.payload_bytes() >= ELEMENT_BYTES, "callers have their own limit");
    pass(machine, POP_REPLY_HOLD_MS - 1_000);
    assert!(send(machine, request(4, "lpop a")) == FULL);
    pass(machine, 1_000);
    assert!(pop(machine, 1, "lpop a") == first[0]);
    pop(machine, 4, "lpop a");
    assert!(send(machine, request(1, "lpop a")) == FORGOTTEN);
    assert!(pop(machine, 3, "lpop a") == first[2]);
}

pub(in crate::shard::machine::tests) fn migrate(
    machine: &mut Machine,
    step: MigrationStep,
) -> bool {
    let (migration, slots) = (MigrationId(1), [slot_of(b"a")].into_iter().collect());
    let step = Migrate { migration, slots, epoch: RoutingEpoch(1), step };
    send(machine, Command::Migrate(step)) == Reply::Done
}

#[test]
fn the_largest_replies_move_with_their_slot_once_they_fit() {
    let (source, target) = (&mut queue("a", 4), &mut queue("b", 5));
    pass(source, 60_000);
    let first = [1, 2].map(|sequence| pop(source, sequence, "lpop a 2"));
    let own = [3, 4].map(|sequence| pop(target, sequence, "lpop b 2"));
    assert!(migrate(target, MigrationStep::Begin));
    source.follow(MigrationId(1), [slot_of(b"a")].into_iter().collect());
    let parts = source.next_parts(MigrationId(1), 0).unwrap();
    assert!(migrate(source, MigrationStep::Fence));
    let delta = source.take_final_delta(MigrationId(1)).unwrap();
    let (last, manifest) = delta.into_parts(parts.len() as u32);
    for part in parts.into_iter().chain(last) {
        assert!(migrate(target, MigrationStep::Stage(part)));
    }
    let target = &mut restored(target);
    assert!(!migrate(target, MigrationStep::Seal(manifest)), "8 MB of replies do not fit");
    send(target, Command::Acknowledge(Acknowledge { ids: vec![(Origin::Node, id(3))] }));
    assert!(migrate(target, MigrationStep::Seal(manifest)));
    assert!(send(target, request(5, "lpop b")) == FULL, "staged replies count");
    assert!(migrate(target, MigrationStep::Own));
    let target = &mut restored(target);
    assert!([1, 2].map(|sequence| pop(target, sequence, "lpop a 2")) == first);
    assert!(pop(target, 4, "lpop b 2") == own[1]);
    pass(target, POP_REPLY_HOLD_MS);
    pop(target, 5, "lpop b");
}

#[test]
fn every_command_that_takes_elements_out_is_a_pop() {
    let names = "lpop rpop blpop brpop lmpop blmpop lmove blmove rpoplpush brpoplpush ltrim lrem spop srem \
                 hdel zpopmin zpopmax bzpopmin bzpopmax zmpop bzmpop zrem zremrangebyscore xdel";
    let may_pop = |name: &str| {
        crate::redis::pops::may_pop(crate::redis::command_table::find(name.as_bytes()).expect(name))
    };
    names.split(' ').for_each(|name| assert!(may_pop(name), "{name}"));
    assert!(!may_pop("rpush") && !may_pop("lrange"));
}
