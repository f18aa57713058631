//! INV-6 for ids with a fingerprint: idempotency keys, and request ids in any order.

use super::pinned_replies::{request, send};
use crate::shard::machine::tests::call_rows::restored;
use crate::shard::machine::tests::{apply, at, config, config_at};
use crate::shard::machine::{Machine, MachineConfig};
use crate::shard::replies::retry_memory::id_of_delivery;
use crate::types::commands::Acknowledge;
use crate::types::limits::{SESSION_IDLE_MS_MAX, SESSIONS_MAX};
use crate::types::slot::slot_of;
use crate::types::*;

const FORGOTTEN: Reply = Reply::Refused(Refusal::SessionExpired);
const REUSED: Reply = Reply::Refused(Refusal::RequestIdReused);
const MIGRATION: MigrationId = MigrationId(1);

fn shard() -> Machine {
    Machine::new(config(16 << 20))
}

/// A request of one session that states no age. A `fingerprint` of 0 is none, as at level 5.
fn under(sequence: u64, fingerprint: u32, text: &str) -> Write {
    let id = IdempotencyKey {
        origin: Origin::Caller,
        age_ms_max: Sent::Unspecified.age_ms_max(),
        fingerprint: Fingerprint::new(fingerprint),
        ..RequestId { session: 1, sequence }.into()
    };
    Write { request_id: Some(id), ..request(sequence, text) }
}

/// A request under an idempotency key, which is a session of its own.
fn keyed(key: u64, fingerprint: u32, text: &str) -> Write {
    let mut write = under(1, fingerprint, text);
    write.request_id.as_mut().unwrap().id.session = 1_000 + u128::from(key);
    write
}

/// Applies the writes in full entries.
fn send_all(machine: &mut Machine, writes: impl Iterator<Item = Write>) -> Vec<Reply> {
    let writes = Vec::from_iter(writes);
    writes.chunks(500).flat_map(|some| apply(machine, &at(0, some.to_vec()))).collect()
}

fn wait(machine: &mut Machine, ms: u64) {
    for _ in 0..ms / 1_000 {
        apply(machine, &at(machine.log_time_ms() + 1_000, Vec::new()));
    }
}

fn counts_to(replies: &[Reply], count: usize) -> bool {
    matches!(replies.last(), Some(Reply::Integer { value, .. }) if *value == count as i64)
}

#[test]
fn more_keys_than_sessions_are_applied_once() {
    let (machine, count) = (&mut shard(), 2 * SESSIONS_MAX);
    let writes = || (0..count as u64).map(|key| keyed(key, 1, "incr n"));
    let first = send_all(machine, writes());
    assert!(counts_to(&first, count), "{:?}", first.last());
    wait(machine, SESSION_IDLE_MS_MAX - 1_000);
    assert!(send_all(&mut restored(machine), writes()) == first);
}

/// A new shard that has inherited the survivor's ids of these slots twice, and has passed through a snapshot.
fn heir_of(survivor: &Machine, slots: &SlotSet) -> Machine {
    let mut heir = shard();
    let commands = survivor.ids_to_inherit(slots).chain(survivor.ids_to_inherit(slots));
    for (sequence, command) in (1..).zip(commands) {
        let request_id = Some(RequestId { session: 99, sequence }.into());
        assert_eq!(send(&mut heir, Write { request_id, command }), Reply::Done);
    }
    restored(&mut heir)
}

#[test]
fn a_recovered_shard_refuses_the_keys_of_its_survivor_and_takes_new_ones() {
    let (survivor, count) = (&mut shard(), 20_000);
    let stating = |ms, mut write: Write| {
        write.request_id.as_mut().unwrap().age_ms_max = Sent::Before { ms }.age_ms_max();
        write
    };
    send(survivor, keyed(count, 1, "incr n"));
    wait(survivor, 2 * SESSION_IDLE_MS_MAX);
    let writes = || (0..count).map(|key| keyed(key, 1, "incr n"));
    send_all(survivor, writes());
    send(survivor, keyed(count + 1, 1, "incr elsewhere"));
    let slots = SlotSet::from_iter([slot_of(b"n")]);
    assert!(survivor.ids_to_inherit(&slots).count() > 1, "the hashes take several commands");

    let heir = &mut heir_of(survivor, &slots);
    assert_eq!(heir.retries.caller_ids.count() as u64, count);
    assert!(counts_to(&[send(heir, keyed(count + 2, 1, "incr n"))], 1));
    assert!(counts_to(&[send(heir, stating(1_000, keyed(count + 3, 1, "incr n")))], 2));
    let expired = stating(2 * SESSION_IDLE_MS_MAX, keyed(count, 1, "incr n"));
    assert_eq!(send(heir, expired), FORGOTTEN);
    wait(heir, SESSION_IDLE_MS_MAX - 1_000);
    assert!(send_all(heir, writes()).iter().all(|reply| *reply == FORGOTTEN));
}

#[test]
fn a_recovered_shard_continues_the_sessions_of_its_survivor() {
    for origin in [Origin::Node, Origin::Caller] {
        let windowed = |sequence| {
            let mut write = under(sequence, 0, "incr n");
            write.request_id.as_mut().unwrap().origin = origin;
            write
        };
        let survivor = &mut shard();
        send_all(survivor, (1..=200).map(windowed));
        let heir = &mut heir_of(survivor, &SlotSet::all());
        let replies = send_all(heir, (1..=201).map(windowed));
        assert!(replies[..200].iter().all(|reply| *reply == FORGOTTEN), "{origin:?}");
        assert!(counts_to(&replies, 1), "{origin:?}: {:?}", replies.last());
    }
}

#[test]
fn the_sequences_of_a_session_come_in_any_order() {
    let machine = &mut shard();
    let writes = || (0..1_000).rev().map(|sequence| under(sequence, 1, "incr n"));
    let first = send_all(machine, writes());
    assert!(counts_to(&first, 1_000), "{:?}", first.last());
    assert_eq!(send_all(machine, writes()), first);
}

#[test]
fn an_id_is_refused_for_another_operation_whatever_its_reply() {
    let machine = &mut shard();
    let long = "v".repeat(5_000);
    send(machine, request(1, &format!("rpush {{t}}list {long} {long} {long}")));
    send(machine, request(2, &format!("set {{t}}long {long}")));
    let script = "script: INCR {t}m";
    let requests =
        ["incr {t}n", "getdel {t}long", "lpop {t}list", "multi: incr {t}n; incr {t}n", script];
    for (sequence, text) in (1..).zip(requests) {
        let first = send(machine, under(sequence, 1, text));
        assert!(!matches!(first, Reply::Refused(_)), "{text}: {first:?}");
        send_all(machine, (0..200).map(|later| under(sequence * 1_000 + later, 1, "incr other")));
        let machine = &mut restored(machine);
        assert_eq!(send(machine, under(sequence, 2, "set {t}a 1")), REUSED, "{text}");
        assert_eq!(send(machine, under(sequence, 2, script)), REUSED, "{text}");
        assert!(send(machine, under(sequence, 1, text)) == first, "{text}");
    }
}

#[test]
fn an_acknowledged_pop_frees_its_reply_and_does_not_run_again() {
    let machine = &mut shard();
    send(machine, request(1, &format!("rpush list {0} {0}", "v".repeat(100_000))));
    send(machine, under(7, 9, "lpop list"));
    assert!(machine.retries.bytes() > 100_000);
    let ids = vec![(Origin::Caller, RequestId { session: 1, sequence: 7 })];
    send(machine, Command::Acknowledge(Acknowledge { ids }));
    assert!(machine.retries.bytes() < 4_096);
    assert_eq!(send(machine, under(7, 9, "lpop list")), FORGOTTEN);
}

#[test]
fn a_delivered_pop_yields_its_space_and_an_undelivered_one_does_not() {
    let machine = &mut shard();
    let pop = |machine: &mut Machine, key: u64| {
        send(machine, request(0, &format!("rpush list {}", "v".repeat(100_000))).command);
        let reply = send(machine, keyed(key, 1, "lpop list"));
        assert!(reply.payload_bytes() >= 100_000, "pop {key}: {reply:?}");
        reply
    };
    let undelivered = pop(machine, 0);
    for key in 1..50 {
        let (reply, retry) = (pop(machine, key), keyed(key, 1, "lpop list"));
        let ids = vec![(Origin::Caller, id_of_delivery(retry.request_id.unwrap().id))];
        send(machine, Command::Acknowledge(Acknowledge { ids }));
        assert!(send(machine, retry) == reply);
    }
    let machine = &mut restored(machine);
    assert!(send(machine, keyed(0, 1, "lpop list")) == undelivered);
    assert_eq!(send(machine, keyed(1, 1, "lpop list")), FORGOTTEN);
}

/// The long replies exceed their budget.
#[test]
fn a_forgotten_reply_costs_only_its_own_retry() {
    let machine = &mut shard();
    send(machine, request(1, &format!("set k {}", "v".repeat(2_000))));
    let writes = (0..=SESSIONS_MAX as u64).map(|key| keyed(key, 1, "getex k ex 100"));
    assert!(!send_all(machine, writes).contains(&FORGOTTEN));
    assert!(machine.retries.len() < SESSIONS_MAX / 4, "a migration would copy the empty sessions");
    let machine = &mut restored(machine);
    assert_eq!(send(machine, keyed(0, 1, "getex k ex 100")), FORGOTTEN);
    assert!(counts_to(&[send(machine, keyed(u64::MAX, 1, "incr n"))], 1));
}

fn raise(machine: &mut Machine) {
    assert_eq!(send(machine, Command::SetLevel(SetLevel { level: Level::SIX })), Reply::Done);
}

#[test]
fn a_retry_crosses_the_upgrade_in_both_directions() {
    let machine = &mut Machine::new(config_at(Level::FIVE, 16 << 20));
    // The node that sends the second has learned of level 6 before the shard.
    let old =
        [0, 1].map(|fingerprint| send(machine, keyed(fingerprint.into(), fingerprint, "incr n")));
    let machine = &mut restored(machine);
    raise(machine);
    assert_eq!([0, 1].map(|key| send(machine, keyed(key, 1, "incr n"))), old);
    let new = send(machine, keyed(2, 1, "incr n"));
    assert_eq!(send(machine, keyed(2, 0, "incr n")), new);
    assert!(counts_to(&[new], 3));
}

#[test]
fn a_session_of_level_5_that_is_pushed_out_does_not_run_again() {
    for is_raised_first in [false, true] {
        let machine = &mut Machine::new(config_at(Level::FIVE, 16 << 20));
        send(machine, keyed(0, 0, "incr n"));
        if is_raised_first {
            raise(machine);
        }
        send_all(machine, (1..=SESSIONS_MAX as u64).map(|key| keyed(key, 0, "incr other")));
        raise(machine);
        assert_eq!(send(machine, keyed(0, 1, "incr n")), FORGOTTEN);
        wait(machine, SESSION_IDLE_MS_MAX + 1_000);
        assert!(counts_to(&[send(machine, keyed(u64::MAX, 1, "incr n"))], 2));
    }
}

/// Moves the slot of the tag `t`, while `meanwhile` runs after each round. Returns the bytes behind the fence.
fn migrate(
    source: &mut Machine,
    target: &mut Machine,
    mut meanwhile: impl FnMut(&mut Machine),
) -> usize {
    let slots: SlotSet = [slot_of(b"t")].into_iter().collect();
    let run = |machine: &mut Machine, step| {
        let (slots, epoch) = (slots.clone(), RoutingEpoch(9));
        let step = Command::Migrate(Migrate { migration: MIGRATION, slots, epoch, step });
        assert_eq!(send(machine, step), Reply::Done);
    };
    run(target, MigrationStep::Begin);
    source.follow(MIGRATION, slots.clone());
    let mut sent = 0;
    while source.lag(MIGRATION).unwrap().unread {
        for part in source.next_parts(MIGRATION, sent).unwrap() {
            run(target, MigrationStep::Stage(part));
            sent += 1;
        }
        meanwhile(source);
    }
    run(source, MigrationStep::Fence);
    let (parts, manifest) = source.take_final_delta(MIGRATION).unwrap().into_parts(sent);
    let fenced_bytes = parts.iter().map(|part| part.records.len()).sum();
    parts.into_iter().for_each(|part| run(target, MigrationStep::Stage(part)));
    *target = restored(target);
    run(target, MigrationStep::Seal(manifest));
    run(target, MigrationStep::Own);
    run(source, MigrationStep::Drop);
    fenced_bytes
}

fn empty_shard(level: Level) -> Machine {
    Machine::new(MachineConfig { owned: SlotSet::empty(), ..config_at(level, 16 << 20) })
}

#[test]
fn the_ids_of_a_hot_slot_move_ahead_of_the_fence_and_keep_their_time() {
    let (source, target) = (&mut shard(), &mut empty_shard(Level::MAX));
    let writes = |keys: std::ops::Range<u64>| keys.map(|key| keyed(key, 1, "incr {t}n"));
    // The source has forgotten an id, and is older than the target.
    send(source, under(1, 1, "incr {t}old"));
    wait(source, 2 * SESSION_IDLE_MS_MAX);
    let mut first = send_all(source, writes(0..40_000));
    let both = send(source, under(2, 1, "multi: incr stays; incr {t}moves"));
    wait(source, SESSION_IDLE_MS_MAX / 2);
    let fenced_bytes = migrate(source, target, |source| {
        let next = first.len() as u64;
        first.extend(send_all(source, writes(next..next + 100)));
    });
    assert!(first.len() > 40_200 && fenced_bytes < 16 * 1024, "{fenced_bytes} bytes");
    let moved = send(source, keyed(0, 1, "incr {t}n"));
    assert!(matches!(moved, Reply::Refused(Refusal::NotOwner { .. })), "{moved:?}");
    assert_eq!(source.stats().caller_ids, 1);

    assert!(send_all(&mut restored(target), writes(0..first.len() as u64)) == first);
    assert_eq!(send(&mut restored(target), under(2, 1, "multi: incr stays; incr {t}moves")), both);
    let mut late = under(1, 1, "incr {t}old");
    late.request_id.as_mut().unwrap().age_ms_max = Some(3 * SESSION_IDLE_MS_MAX);
    assert_eq!(send(target, late), FORGOTTEN);
    assert!(counts_to(&[send(target, under(3, 1, "incr {t}n"))], first.len() + 1));
    wait(target, SESSION_IDLE_MS_MAX / 2 - 1_000);
    assert!(target.stats().caller_ids > 40_000);
    wait(target, 60_000);
    assert_eq!(target.stats().caller_ids as usize, first.len() + 1 - 40_000);
}

#[test]
fn ids_that_a_shard_inherits_during_a_migration_move_with_their_slot() {
    let (survivor, source, target) = (&mut shard(), &mut shard(), &mut empty_shard(Level::MAX));
    let writes = || (1..100).map(|key| keyed(key, 1, "incr {t}n"));
    send_all(survivor, writes());
    send(source, keyed(0, 1, "incr {t}n"));
    migrate(source, target, |source| {
        if !source.lag(MIGRATION).unwrap().unread {
            for command in survivor.ids_to_inherit(&SlotSet::all()) {
                assert_eq!(send(source, command), Reply::Done);
            }
        }
    });
    assert!(send_all(target, writes()).iter().all(|reply| *reply == FORGOTTEN));
}

/// The batch was split by shard, and its retry is split in another way.
#[test]
fn a_part_of_a_batch_does_not_run_again_at_the_new_owner() {
    let (source, target) = (&mut shard(), &mut empty_shard(Level::MAX));
    send(source, under(1, 1, "multi: incr stays; incr {t}moves"));
    migrate(source, target, |_| {});
    let mut part = under(1, 1, "incr {t}moves");
    part.request_id.as_mut().unwrap().part = 1;
    assert_eq!(send(target, part), FORGOTTEN);
}

#[test]
fn an_old_reply_of_many_slots_is_not_copied_with_each_of_them() {
    let (source, target) = (&mut shard(), &mut empty_shard(Level::MAX));
    let others = Vec::from_iter((0..20).map(|n| format!("incr k{n}"))).join("; ");
    let wide = |sequence| under(sequence, 1, &format!("multi: incr {{t}}moves; {others}"));
    let old = send(source, wide(1));
    wait(source, 60_000);
    let new = send(source, wide(2));
    wait(source, 30_000);
    migrate(source, target, |_| {});
    assert_eq!([1, 2].map(|sequence| send(target, wide(sequence))), [FORGOTTEN, new]);
    assert_eq!(send(source, wide(1)), old);
}

#[test]
fn a_gathered_shard_sends_only_its_newest_replies_to_batches() {
    let budget = BudgetShare::NONE.with_slots(SLOTS.into());
    let source = &mut shard();
    source.retries.set_budget(budget);
    let target = &mut empty_shard(Level::MAX);
    send(source, request(1, &format!("set {{t}}long {}", "v".repeat(50_000))));
    let others = Vec::from_iter((0..20).map(|n| format!("incr k{n}"))).join("; ");
    let batch = |key| keyed(key, 1, &format!("multi: getex {{t}}long ex 100; {others}"));
    let first = Vec::from_iter((0..200).map(|key| send(source, batch(key))));
    assert!(send(source, batch(0)) == first[0]);
    let fenced_bytes = migrate(source, target, |_| {});
    assert!(fenced_bytes < 5 << 20, "{fenced_bytes} bytes");
    assert_eq!(send(target, batch(0)), FORGOTTEN);
    assert!(send(target, batch(199)) == first[199]);
}

#[test]
fn a_source_at_level_5_passes_on_what_it_has_forgotten() {
    let source = &mut Machine::new(config_at(Level::FIVE, 16 << 20));
    let target = &mut empty_shard(Level::SIX);
    let first = send_all(source, (0..=SESSIONS_MAX as u64).map(|key| keyed(key, 0, "incr {t}n")));
    migrate(source, target, |_| {});
    let retries = [0, 1].map(|key| send(target, keyed(key, 1, "incr {t}n")));
    assert_eq!(retries, [FORGOTTEN, first[1].clone()]);
}
