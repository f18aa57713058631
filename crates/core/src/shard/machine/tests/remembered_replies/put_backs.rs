//! An abandoned pop is taken back once (INV-6), and never into a key that was deleted since (INV-4).

use super::pinned_replies::{id, migrate, pass, request, send};
use crate::redis::pops::{is_revocable, needs_client, put_backs};
use crate::shard::machine::tests::call_rows::{redis, restored};
use crate::shard::machine::tests::config;
use crate::shard::machine::tests::transfers::{fill, must};
use crate::shard::machine::{Machine, MachineConfig};
use crate::testing::mutant::{Safeguard, disable};
use crate::types::commands::ConfirmPops;
use crate::types::limits::POP_REPLY_HOLD_MS;
use crate::types::slot::slot_of;
use crate::types::waiting::LockState;
use crate::types::*;

const DELETED: Reply = Reply::ConditionFailed { current: None };

fn shard(lines: &str) -> Machine {
    let mut machine = Machine::new(config(16 << 20));
    lines.split("; ").for_each(|line| must(&mut machine, line));
    machine
}

/// Takes back request 1 at a replica that starts from a snapshot. Each command is sent twice, as by a retry.
fn take_back(machine: &mut Machine, pop: &str) -> Vec<Reply> {
    let commands = put_backs(&request(1, pop).command, id(1), 0);
    let send_twice = |(command, sequence)| {
        let request_id = Some(RequestId { session: 2, sequence }.into());
        let write = Write { request_id, command: Command::PutBack(Box::new(command)) };
        let [first, second] = [write.clone(), write].map(|write| {
            *machine = restored(machine);
            send(machine, write)
        });
        assert_eq!(first, second);
        first
    };
    commands.into_iter().zip(1..).map(send_twice).collect()
}

#[test]
fn every_pop_is_undone() {
    let lists = "lpop K,rpop K,lpop K 3,rpop K 999,blpop no K K 0,brpop K 0,lmpop 2 no K left count 2,\
                 blmpop 0 1 K RIGHT count 2,multi: lpop K; llen K; rpop K 2; lpop K";
    let sorted = "zpopmin K,zpopmax K 999,bzpopmin K 0,bzpopmax no K 0,zmpop 1 K min count 3,bzmpop 0 1 K max";
    for (key, read, pops) in [
        ("{t}l", "lrange {t}l 0 -1", lists),
        ("{t}s", "smembers {t}s", "spop K,spop K 999"),
        ("{t}z", "zrange {t}z 0 -1 withscores", sorted),
    ] {
        for (pop, count) in pops.split(',').flat_map(|pop| [(pop, 1), (pop, 300)]) {
            let machine = &mut shard("zadd {t}z -inf low 0.1 tenth 1.7e300 high");
            fill(machine, key, count, count);
            must(machine, &format!("expire {key} 100"));
            let state = |machine: &mut Machine| {
                [read, &format!("pttl {key}")].map(|line| redis(machine, line))
            };
            let (before, pop) = (state(machine), pop.replace('K', key));
            send(machine, request(1, &pop));
            assert!(state(machine) != before, "{pop}");
            assert_eq!(take_back(machine, &pop).last(), Some(&Reply::Done), "{pop}");
            assert!(state(machine) == before, "{pop} of {count}");
            assert_eq!(redis(machine, "exists no"), RespValue::Integer(0));
        }
    }
}

#[test]
fn only_a_deletion_keeps_an_element_out() {
    for (since, length) in [
        ("lpop a 9", Some(1)),
        ("lrem a 0 y; rpush a z", Some(2)),
        ("lmove a b left left; del b", Some(1)),
        ("del a", None),
        ("del a; rpush a z z; lpop a", None),
        ("script: del a", None),
        ("set a text", None),
        ("rename b a", None),
        ("copy b a replace", None),
        ("sunionstore a no", None),
        ("rpush a z; rename a c", None),
        ("rpush a z; pexpire a 5", None),
        ("rpush a z; pexpire a 5; lpop a 9", None),
    ] {
        for elements in ["x", "x y"] {
            let machine = &mut shard(&format!("rpush b other; rpush a {elements}"));
            send(machine, request(1, "lpop a"));
            for (line, sequence) in since.split("; ").zip(2..) {
                match line.starts_with("script") {
                    true => drop(send(machine, request(sequence, line))),
                    false => must(machine, line),
                }
            }
            pass(machine, 1_000);
            let expected = length.map_or(redis(machine, "llen a"), RespValue::Integer);
            let reply = if length.is_some() { Reply::Done } else { DELETED };
            assert_eq!(take_back(machine, "lpop a"), [reply], "{elements}: {since}");
            assert_eq!(redis(machine, "llen a"), expected, "{elements}: {since}");
        }
    }
}

#[test]
fn a_flush_keeps_an_element_out_of_its_database() {
    let database = |number| FlushTarget::Database(Database::new(number).unwrap());
    for (target, reply) in
        [(FlushTarget::All, DELETED), (database(0), DELETED), (database(1), Reply::Done)]
    {
        let machine = &mut shard("rpush a x");
        send(machine, request(1, "lpop a"));
        send(machine, Command::Flush(Flush { slots: SlotSet::all(), target }));
        assert_eq!(take_back(machine, "lpop a"), [reply], "{target:?}");
    }
}

#[test]
fn a_pop_that_arrives_after_its_put_back_does_not_run() {
    for pop in ["lpop a", "brpop a b 0", "lmove a b left left"] {
        let machine = &mut shard("rpush a x");
        assert!(take_back(machine, pop).iter().all(|reply| *reply == Reply::NotFound));
        send(machine, request(1, pop));
        assert_eq!(redis(machine, "llen a"), RespValue::Integer(1), "{pop}");
    }
}

fn unconfirmed(sequence: u64, pop: &str) -> Write {
    Write { request_id: Some(id(sequence).with_confirmation().into()), ..request(sequence, pop) }
}

fn confirm(machine: &mut Machine, sequence: u64, key: &str) {
    let pops = vec![(id(sequence).with_confirmation(), slot_of(key.as_bytes()))];
    assert_eq!(send(machine, Command::ConfirmPops(ConfirmPops { pops })), Reply::Done);
}

#[test]
fn an_unconfirmed_pop_returns_once_and_a_confirmed_one_never() {
    let machine = &mut shard("rpush a x y z; rpush b x");
    for (pop, sequence) in ["lpop a", "blpop no a b 0", "lpop b", "lpop no"].into_iter().zip(1..) {
        send(machine, unconfirmed(sequence, pop));
    }
    send(machine, request(5, "lpop a"));
    let pops = machine.unconfirmed_pops();
    assert_eq!(pops.len(), 3);
    confirm(machine, 1, "a");
    must(machine, "del b");
    for (pop, first) in pops.iter().zip([Reply::NotFound, Reply::Done, DELETED]) {
        for reply in [first, Reply::NotFound] {
            *machine = restored(machine);
            assert_eq!(send(machine, Command::PutBack(Box::new(pop.put_back.clone()))), reply);
        }
    }
    assert_eq!(redis(machine, "llen a"), RespValue::Integer(1));
    assert_eq!((machine.popped.unconfirmed.bytes(), machine.popped.unconfirmed.digest()), (0, 0));
}

#[test]
fn unconfirmed_pops_are_bounded() {
    let key = "k".repeat(4_000);
    let machine = &mut shard(&format!("rpush {key}{}", " x".repeat(300)));
    let pop = |sequence| unconfirmed(sequence, &format!("lpop {key}"));
    let full = Reply::Refused(Refusal::PopRepliesFull);
    let refused = (1..300).find(|sequence| send(machine, pop(*sequence)) == full).unwrap();
    confirm(machine, refused - 1, &key);
    assert_ne!(send(machine, pop(refused)), full);
}

/// Eleven unconfirmed pops fill the budget for replies, and another comes much later. Returns the replies to their put-backs.
fn late_put_backs(level: Level) -> Vec<Reply> {
    let machine = &mut Machine::new(MachineConfig { level, ..config(256 << 20) });
    let push = format!("rpush a {}", "x".repeat(200_000));
    (0..12).for_each(|_| drop(send(machine, request(0, &push).command)));
    (1..=11).for_each(|sequence| drop(send(machine, unconfirmed(sequence, "lpop a"))));
    let pops = machine.unconfirmed_pops();
    pass(machine, 3 * POP_REPLY_HOLD_MS);
    *machine = restored(machine);
    send(machine, request(12, "lpop a"));
    let commands = pops.into_iter().map(|pop| Command::PutBack(Box::new(pop.put_back)));
    let replies = Vec::from_iter(commands.map(|command| send(machine, command)));
    // No node acknowledges these replies, and they still yield.
    pass(machine, POP_REPLY_HOLD_MS);
    assert!(send(machine, request(13, "lpop a")).payload_bytes() >= 200_000);
    replies
}

#[test]
fn without_held_replies_a_late_put_back_loses_its_element() {
    let forgotten = Reply::Refused(Refusal::SessionExpired);
    assert_eq!(late_put_backs(Level::MAX), vec![Reply::Done; 11]);
    assert!(late_put_backs(Level::FIVE).contains(&forgotten));
    let _disabled = disable(Safeguard::HeldPopReplies);
    assert!(late_put_backs(Level::MAX).contains(&forgotten));
}

#[test]
fn long_replies_that_wait_for_their_clients_hold_up_no_other_pop() {
    let machine = &mut Machine::new(config(256 << 20));
    let push = format!("rpush a {}", "x".repeat(1_000_000));
    (0..8).for_each(|_| drop(send(machine, request(0, &push).command)));
    for sequence in 1..=8 {
        assert!(send(machine, unconfirmed(sequence, "lpop a")).payload_bytes() >= 1_000_000);
    }
    *machine = restored(machine);
    for pop in machine.unconfirmed_pops() {
        let put_back = Command::PutBack(Box::new(pop.put_back));
        assert_eq!(machine.as_long(|machine| send(machine, put_back)), Reply::Done);
    }
    assert_eq!(redis(machine, "llen a"), RespValue::Integer(8));
}

#[test]
fn a_full_shard_takes_its_element_back() {
    let machine = &mut shard("rpush a x");
    let policy = EvictionPolicy::NoEviction;
    send(
        machine,
        Command::SetEviction(SetEviction { policy, entries_max: 1, ..Default::default() }),
    );
    send(machine, request(1, "lpop a"));
    must(machine, "set b v");
    assert!(matches!(redis(machine, "rpush a y"), RespValue::Error(_)));
    assert_eq!(take_back(machine, "lpop a"), [Reply::Done]);
    assert_eq!(redis(machine, "exists a b"), RespValue::Integer(2));
}

#[test]
fn the_new_owner_of_a_slot_decides_as_the_old_one_would() {
    for (since, reply, ttl) in [("del b", Reply::Done, 90), ("del a", DELETED, -2)] {
        let source = &mut shard("rpush a x; expire a 100");
        let (level, owned) = (Level::MAX, SlotSet::empty());
        let target = &mut Machine::new(MachineConfig { level, owned, ..config(16 << 20) });
        send(source, request(1, "lpop a"));
        must(source, since);
        pass(source, 10_000);
        assert!(migrate(target, MigrationStep::Begin));
        source.follow(MigrationId(1), [slot_of(b"a")].into_iter().collect());
        let parts = source.next_parts(MigrationId(1), 0).unwrap();
        assert!(migrate(source, MigrationStep::Fence));
        let delta = source.take_final_delta(MigrationId(1)).unwrap();
        let (last, manifest) = delta.into_parts(parts.len() as u32);
        let stages = parts.into_iter().chain(last).map(MigrationStep::Stage);
        for step in stages.chain([MigrationStep::Seal(manifest), MigrationStep::Own]) {
            assert!(migrate(target, step));
            *target = restored(target);
        }
        assert!(matches!(
            take_back(source, "lpop a")[..],
            [Reply::Refused(Refusal::NotOwner { .. })]
        ));
        assert_eq!(take_back(target, "lpop a"), [reply]);
        assert_eq!(redis(target, "ttl a"), RespValue::Integer(ttl));
    }
}

#[test]
fn a_transaction_is_stopped_but_never_undone_in_part() {
    for text in
        ["multi: lpop a; incr taken", "multi: lpop a; lmove a b left left", "script: lpop a"]
    {
        assert!(!is_revocable(&request(1, text).command), "{text}");
        assert!(needs_client(&request(1, text).command), "{text}");
    }
}

#[test]
fn an_element_does_not_outlive_the_expiry_of_its_key() {
    let machine = &mut shard("rpush a x; expire a 2");
    send(machine, request(1, "lpop a"));
    pass(machine, 5_000);
    must(machine, "rpush a y");
    assert_eq!(take_back(machine, "lpop a"), [DELETED]);
}

#[test]
fn a_put_back_asks_for_the_quota_of_its_elements() {
    let machine = &mut shard(&format!("rpush a {}", "x".repeat(10_000)));
    send(machine, request(1, "lpop a"));
    let put_back = put_backs(&request(1, "lpop a").command, id(1), 0).remove(0);
    let growth = machine.growth(&[Command::PutBack(Box::new(put_back)).into()]);
    assert_eq!(take_back(machine, "lpop a"), [Reply::Done]);
    assert!(growth >= machine.bytes(), "{growth}");
}

#[test]
fn a_lock_is_put_back_only_if_no_other_reply_has_granted_it() {
    let plain = Lock { key: "a".into(), owner: "me".into(), ttl_ms: 60_000, locks_max: 9 };
    let mut revocable = plain.clone();
    revocable.make_revocable();
    let (plain, revocable) = (Command::Lock(plain), Command::Lock(revocable));
    let abandoned = Write { request_id: Some(id(1).into()), command: revocable.clone() };
    let command = Command::PutBack(Box::new(put_backs(&revocable, id(1), 0).remove(0)));
    let put_back = Write { request_id: Some(id(2).into()), command };
    for (writes, is_held) in [
        (vec![abandoned.clone(), put_back.clone()], false),
        (vec![put_back.clone(), abandoned.clone()], false),
        // All grants have the same token and deadline.
        (vec![abandoned.clone(), plain.into(), put_back.clone()], true),
        (vec![revocable.into(), abandoned, put_back], true),
    ] {
        let mut machine = Machine::new(config(16 << 20));
        for write in &writes {
            machine = restored(&mut machine);
            send(&mut machine, write.clone());
        }
        assert_eq!(machine.lock_state(b"a", 0).unwrap() != LockState::Free, is_held, "{writes:?}");
    }
}
