use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::shard::machine::tests::absent_watches::aborts;
use crate::shard::machine::tests::model::random::{any_write, key};
use crate::shard::machine::tests::policies::{change, check_restored};
use crate::shard::machine::tests::{SEED, apply, at, delete, level_from, put, set, write};
use crate::shard::machine::{Lookup, MachineConfig};
use crate::shard::replies::retry_memory::RetryMemory;
use crate::shard::snapshot::restore::MachineRestorer;
use crate::types::Level;
use crate::types::slot::slot_of;
use crate::types::{
    Answer, Batch, BudgetShare, ClockUpdate, Command, Condition, Database, EvictionPolicy, Expiry,
    Fill, Flush, FlushTarget, IdempotencyKey, Lock, Overdraft, Query, Refusal, RequestId,
    RoutingEpoch, SetEviction, SetLimit, Size, Value, ValueKind, Version, Write,
};

const MIGRATION: MigrationId = MigrationId(7);

/// Two groups whose keys are hashed alike, as all of a cluster.
struct Pair {
    source: Machine,
    target: Machine,
    slots: SlotSet,
    parts: u32,
    time_ms: u64,
}

fn machine(owned: SlotSet) -> Machine {
    Machine::new(MachineConfig {
        bytes_max: 4 << 20,
        hash_seed: SEED,
        versions_from: 0,
        migrations_after: Default::default(),
        owned,
        level: Level::MAX,
    })
}

impl Pair {
    /// All slots at the source, of which those of these keys leave.
    fn new(keys: &[&str]) -> Self {
        let slots = keys.iter().map(|key| slot_of(key.as_bytes())).collect();
        let (source, target) = (machine(SlotSet::all()), machine(SlotSet::empty()));
        Pair { source, target, slots, parts: 0, time_ms: 1_000 }
    }

    fn step(&self, step: MigrationStep) -> Vec<Write> {
        let (migration, slots, epoch) = (MIGRATION, self.slots.clone(), RoutingEpoch(9));
        let step = write(Command::Migrate(Migrate { migration, slots, epoch, step }));
        // As nodes send it. All have the same: steps are not remembered, and each is done.
        let idempotency_key = RequestId { session: 5, sequence: 1 }.into();
        vec![Write { request_id: Some(idempotency_key), ..step }]
    }

    fn ask_source(&mut self, step: MigrationStep) -> Reply {
        let writes = self.step(step);
        apply(&mut self.source, &at(self.time_ms, writes)).remove(0)
    }

    /// The clock of the target is another one.
    fn ask_target(&mut self, step: MigrationStep) -> Reply {
        let writes = self.step(step);
        apply(&mut self.target, &at(50 + self.time_ms / 2, writes)).remove(0)
    }

    fn begin(&mut self) {
        assert_eq!(self.ask_target(MigrationStep::Begin), Reply::Done);
        self.source.follow(MIGRATION, self.slots.clone());
    }

    fn send(&mut self) {
        for part in self.source.next_parts(MIGRATION, self.parts).expect("it is followed") {
            self.parts += 1;
            assert_eq!(self.ask_target(MigrationStep::Stage(part)), Reply::Done);
        }
    }

    fn send_all(&mut self) {
        while self.source.lag(MIGRATION).expect("it is followed").unread {
            self.send();
        }
    }

    /// From the fence to the seal.
    fn finish(&mut self) -> Reply {
        self.send_all();
        assert_eq!(self.ask_source(MigrationStep::Fence), Reply::Done);
        let rest = self.source.take_final_delta(MIGRATION).expect("it is fenced and followed");
        let (parts, manifest) = rest.into_parts(self.parts);
        for part in parts {
            assert_eq!(self.ask_target(MigrationStep::Stage(part)), Reply::Done);
        }
        self.ask_target(MigrationStep::Seal(manifest))
    }

    fn commit(&mut self) {
        assert_eq!(self.ask_target(MigrationStep::Own), Reply::Done);
        while self.source.ownership().slot_state(MIGRATION).is_some() {
            assert_eq!(self.ask_source(MigrationStep::Drop), Reply::Done);
        }
    }
}

/// Value, version and remaining time of each key that a machine serves.
fn content(machine: &Machine) -> BTreeMap<String, (Vec<u8>, u64, Option<u64>)> {
    let key = |k: u8| format!("key-{k}");
    let served = (0..16).map(key).filter(|key| machine.refuse_key_read(key.as_bytes()).is_none());
    let found = served.filter_map(|key| match machine.get(key.as_bytes(), 0) {
        Lookup::Found(found) => {
            Some((key, (found.value.data.to_vec(), found.version.0, found.ttl_ms)))
        }
        Lookup::Absent => None,
        Lookup::DueAt(_) => panic!("nothing is due for a follower"),
    });
    found.collect()
}

proptest! {
    /// Whatever is written meanwhile, the target has what the source had when it was fenced, and a replica of it
    /// that came up from a snapshot is equal.
    #[test]
    fn what_the_source_had_is_what_the_target_has(
        level in level_from(Level::ONE),
        leaving in proptest::collection::btree_set(key(), 1..9),
        log in proptest::collection::vec((any_write(), 0..3u8, 0..40u64), 0..120),
        snapshot_at in 0..120usize,
    ) {
        let keys: Vec<&str> = leaving.iter().map(String::as_str).collect();
        let mut pair = Pair::new(&keys);
        for machine in [&mut pair.source, &mut pair.target] {
            (machine.level, machine.retries) = (level, RetryMemory::new(0).at_level(level));
        }
        pair.begin();
        for (at_step, (write, sends, ms)) in log.into_iter().enumerate() {
            // A smaller limit evicts what the test looks for.
            if matches!(write.command, Command::SetLimit(_)) {
                continue;
            }
            pair.time_ms += ms;
            apply(&mut pair.source, &at(pair.time_ms, vec![write]));
            (0..sends).for_each(|_| pair.send());
            if at_step == snapshot_at {
                pair.target = copy_of(&mut pair.target);
            }
        }
        let before = content(&pair.source);
        let left = |key: &String| pair.slots.contains(slot_of(key.as_bytes()));
        let (gone, stays): (BTreeMap<_, _>, BTreeMap<_, _>) =
            before.into_iter().partition(|(key, _)| left(key));
        prop_assert_eq!(pair.finish(), Reply::Done);
        prop_assert_eq!(&content(&pair.source), &stays);
        prop_assert_eq!(content(&pair.target), BTreeMap::new(), "not before it is decided");
        let mut other = copy_of(&mut pair.target);
        pair.commit();
        let own = pair.step(MigrationStep::Own);
        apply(&mut other, &at(50 + pair.time_ms / 2, own));
        prop_assert_eq!(other.digest(), pair.target.digest());
        prop_assert_eq!(&content(&pair.target), &gone);
        prop_assert_eq!(&content(&pair.source), &stays);
        prop_assert!(gone.values().all(|(_, version, _)| *version <= pair.target.version().0));
        let held = pair.source.stats().keys - content(&pair.source).len() as u64;
        prop_assert!(held <= pair.source.stats().keys_with_deadline, "only what is due is left");
    }
}

/// What a replica is that came up from a snapshot.
fn copy_of(machine: &mut Machine) -> Machine {
    machine.snapshot_begin();
    let mut restorer = MachineRestorer::new();
    while let Some(chunk) = machine.snapshot_chunk(700) {
        restorer.push(chunk).expect("it was just written");
    }
    machine.snapshot_end();
    let copy = restorer.finish().expect("it is whole");
    assert_eq!(copy.digest(), machine.digest());
    copy
}

#[test]
fn a_flush_during_a_migration_keeps_the_other_database_and_hides_no_key_from_a_watch() {
    let mut pair = Pair::new(&["t"]);
    let other = Database::new(1).unwrap();
    let mut kept = put("", "v");
    let Command::Set(set) = &mut kept.command else { panic!("{kept:?}") };
    set.key = other.stored_key("t".into());
    let since = pair.source.version();
    let writes = (0..9).map(|n| put(&format!("{{t}}{n}"), "v")).chain([kept]);
    apply(&mut pair.source, &at(1_000, writes.collect()));
    pair.begin();
    pair.send_all();
    let flush = Flush { slots: SlotSet::all(), target: FlushTarget::Database(Database::ZERO) };
    apply(&mut pair.source, &at(1_000, vec![write(Command::Flush(flush))]));
    assert_eq!(pair.finish(), Reply::Done);
    pair.commit();
    let keys = [Database::ZERO, other].map(|of| pair.target.keyspace.totals(of).keys);
    assert_eq!(keys, [0, 1]);
    assert!(aborts(&mut pair.target, "{t}0", since));
}

#[test]
fn a_watch_of_an_absent_key_survives_the_move_of_its_slot_and_misses_no_key() {
    for level in [Level::FIVE, Level::SIX] {
        let mut pair = Pair::new(&["t"]);
        (pair.source.level, pair.target.level) = (level, level);
        let run = |machine: &mut Machine, writes: Vec<Write>| apply(machine, &at(1_000, writes));
        let passing = |key: &str| vec![put(key, "v"), delete(key, Condition::Always)];
        let others = |machine: &mut Machine| {
            (0..1_000).for_each(|n| drop(run(machine, passing(&format!("{{t}}{n}")))));
        };
        run(&mut pair.source, passing("{t}earlier"));
        let since = pair.source.version();
        run(&mut pair.source, [passing("{t}at source"), vec![put("{t}moved", "v")]].concat());
        others(&mut pair.source);
        pair.target.version = 50_000;
        pair.begin();
        assert_eq!(pair.finish(), Reply::Done);
        pair.target = copy_of(&mut pair.target);
        pair.commit();
        let removal = vec![delete("{t}moved", Condition::Always)];
        run(&mut pair.target, [passing("{t}at target"), removal].concat());
        others(&mut pair.target);
        let target = &mut copy_of(&mut pair.target);
        for key in ["{t}at source", "{t}moved", "{t}at target"] {
            assert!(aborts(target, key, since), "{key} at {level}");
        }
        for key in ["{t}earlier", "{t}never"] {
            assert_eq!(aborts(target, key, since), level == Level::FIVE, "{key} at {level}");
        }
    }
}

fn is_filled(machine: &mut Machine, key: &str, since: Version) -> bool {
    let fill = Fill {
        key: key.to_owned().into(),
        value: Value { data: "v".into(), kind: ValueKind::Text },
        soft_ms: None,
        expiry: Expiry::Never,
        cost_ms: 0,
        token: 1,
        since: Some(since),
    };
    match apply(machine, &at(1_000, vec![write(Command::Fill(fill))])).remove(0) {
        Reply::Set { .. } => true,
        Reply::Refused(Refusal::OutdatedToken) => false,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_fill_survives_the_move_of_its_slot_unless_its_key_has_changed() {
    for (level, others) in [(Level::FIVE, 0), (Level::SIX, 1_000), (Level::SIX, 3_000)] {
        let mut pair = Pair::new(&["t"]);
        (pair.source.level, pair.target.level) = (level, level);
        let run =
            |machine: &mut Machine, write: Write| drop(apply(machine, &at(1_000, vec![write])));
        let remove =
            |machine: &mut Machine, key: &str| run(machine, delete(key, Condition::Always));
        for key in ["{t}refreshed", "{t}old at source", "{t}old at target"] {
            run(&mut pair.source, put(key, "v"));
        }
        remove(&mut pair.source, "{t}earlier");
        let since = pair.source.version();
        run(&mut pair.source, put("{t}written", "v"));
        run(&mut pair.source, set("{t}expired", "v", Expiry::AfterMs(1), Condition::Always));
        remove(&mut pair.source, "{t}old at source");
        remove(&mut pair.source, "{t}absent at source");
        (0..others).for_each(|n| remove(&mut pair.source, &n.to_string()));
        (pair.time_ms, pair.target.version) = (1_010, 1 << 30);
        pair.begin();
        assert_eq!(pair.finish(), Reply::Done);
        pair.commit();
        remove(&mut pair.target, "{t}old at target");
        remove(&mut pair.target, "{t}absent at target");
        let target = &mut copy_of(&mut pair.target);
        let deleted = ["old at source", "old at target", "absent at source", "absent at target"];
        for key in deleted.into_iter().chain(["written", "expired"]) {
            assert!(!is_filled(target, &format!("{{t}}{key}"), since), "{key} after {others}");
        }
        for key in ["{t}refreshed", "{t}earlier", "{t}never"] {
            assert_eq!(is_filled(target, key, since), others == 1_000, "{key} after {others}");
        }
        let source_version = target.source_version(b"t").map(|version| version.0 >> 20);
        assert_eq!(source_version, (level == Level::SIX).then_some(0));
    }
}

#[test]
fn a_flush_or_a_delete_below_level_6_refuses_a_fill_also_after_a_move() {
    for change in [delete("t", Condition::Always), write(Command::Flush(Flush::all()))] {
        let mut pair = Pair::new(&["t"]);
        let since = pair.source.version();
        pair.source.level = Level::FIVE;
        apply(&mut pair.source, &at(1_000, vec![change]));
        pair.source.level = Level::SIX;
        assert!(!is_filled(&mut pair.source, "t", since));
        pair.begin();
        assert_eq!(pair.finish(), Reply::Done);
        pair.commit();
        assert!(!is_filled(&mut pair.target, "t", since));
    }
}

#[test]
fn an_aborted_migration_leaves_everything_where_it_was() {
    let mut pair = Pair::new(&["k"]);
    apply(&mut pair.source, &at(1_000, vec![put("k", "v")]));
    pair.begin();
    assert_eq!(pair.finish(), Reply::Done);
    let refused = |machine: &mut Machine| {
        let reply = apply(machine, &at(0, vec![put("k", "w")])).remove(0);
        reply == Reply::Refused(Refusal::NotOwner { epoch: RoutingEpoch(9) })
    };
    assert!(refused(&mut pair.source) && refused(&mut pair.target), "nobody serves it now");
    assert_eq!(pair.ask_source(MigrationStep::Unfence), Reply::Done);
    assert_eq!(pair.ask_target(MigrationStep::Discard), Reply::Done);
    assert!(!refused(&mut pair.source) && refused(&mut pair.target));
    assert_eq!((pair.target.stats().keys, pair.target.take_garbage().is_empty()), (0, false));
    let late = pair.ask_target(MigrationStep::Begin);
    assert_eq!(late, Reply::ConditionFailed { current: None }, "it cannot begin again");
}

/// A seal compares with what the source had: nothing is served that is not whole.
#[test]
fn what_is_not_whole_is_not_sealed() {
    let mut pair = Pair::new(&["k"]);
    apply(&mut pair.source, &at(1_000, vec![put("k", "v")]));
    pair.begin();
    pair.send_all();
    apply(&mut pair.source, &at(1_000, vec![put("k", "w")]));
    assert_eq!(pair.ask_source(MigrationStep::Fence), Reply::Done);
    let rest = pair.source.take_final_delta(MIGRATION).expect("it is fenced and followed");
    let (parts, manifest) = rest.into_parts(pair.parts);
    let refused = Reply::ConditionFailed { current: None };
    assert_eq!(pair.ask_target(MigrationStep::Seal(manifest)), refused, "a part is missing");
    assert_eq!(pair.ask_target(MigrationStep::Own), refused);
    let mut wrong = parts[0].clone();
    wrong.number += 1;
    assert_eq!(pair.ask_target(MigrationStep::Stage(wrong)), refused, "not the next one");
    for part in parts.iter().chain(&parts) {
        assert_eq!(
            pair.ask_target(MigrationStep::Stage(part.clone())),
            Reply::Done,
            "twice is once"
        );
    }
    assert_eq!(pair.ask_target(MigrationStep::Seal(manifest)), Reply::Done);
}

/// INV-6: a retry finds its first reply wherever the slot is.
#[test]
fn a_retry_gets_its_first_reply_from_the_new_owner() {
    let mut pair = Pair::new(&["k", "other"]);
    let named = |sequence, age_ms_max, write: Write| {
        let id = RequestId { session: 9, sequence };
        Write { request_id: Some(IdempotencyKey { age_ms_max, ..id.into() }), ..write }
    };
    let absent = || set("k", "a", Expiry::Never, Condition::IfAbsent);
    let first = apply(&mut pair.source, &at(1_000, vec![named(1, None, absent())]));
    // More than are remembered: what was forgotten there is not taken for new here.
    let many = (10..10 + 200).map(|n| named(n, None, put("other", "v"))).collect();
    apply(&mut pair.source, &at(1_000, many));
    let last = apply(&mut pair.source, &at(1_000, vec![named(300, None, absent())]));
    pair.begin();
    assert_eq!(pair.finish(), Reply::Done);
    pair.commit();
    pair.target = copy_of(&mut pair.target);
    let retries = vec![named(300, Some(10), absent()), named(1, Some(10), absent())];
    let replies = apply(&mut pair.target, &at(1_000, retries));
    assert_eq!(replies, [last[0].clone(), Reply::Refused(Refusal::SessionExpired)]);
    assert!(matches!(first[0], Reply::Set { .. }));
    let new = apply(&mut pair.target, &at(1_000, vec![named(301, None, put("k", "b"))]));
    assert!(matches!(new[0], Reply::Set { created: false, .. }));
}

/// Tokens of a lock grow wherever it lives, and its time goes on by the target's clock.
#[test]
fn a_lock_moves_with_its_token_and_the_time_that_is_left() {
    let mut pair = Pair::new(&["lock"]);
    let lock = |owner: &'static str| {
        let (key, owner) = ("lock".into(), owner.into());
        write(Command::Lock(Lock { key, owner, ttl_ms: 100, locks_max: 9 }))
    };
    let filler = (0..50).map(|_| put("other", "v"));
    let replies = apply(&mut pair.source, &at(1_000, filler.chain([lock("a")]).collect()));
    let Some(Reply::Locked { token, .. }) = replies.last().cloned() else { panic!("{replies:?}") };
    pair.time_ms = 1_040;
    pair.begin();
    assert_eq!(pair.finish(), Reply::Done);
    pair.commit();
    let here_ms = pair.target.log_time_ms();
    let held = apply(&mut pair.target, &at(here_ms, vec![lock("b")]));
    assert_eq!(held, [Reply::LockHeld { token, ttl_ms: 60 }]);
    let next = apply(&mut pair.target, &at(here_ms + 60, vec![lock("b")]));
    assert!(matches!(next[0], Reply::Locked { token: later, .. } if later > token), "{next:?}");
}

/// Time that nobody counted ends no lock that waits to be served here.
#[test]
fn a_lock_on_its_way_is_held_for_as_long_as_nobody_counted() {
    let mut pair = Pair::new(&["lock"]);
    let lock = |owner: &'static str| {
        let (key, owner) = ("lock".into(), owner.into());
        write(Command::Lock(Lock { key, owner, ttl_ms: 100, locks_max: 9 }))
    };
    apply(&mut pair.source, &at(1_000, vec![lock("a")]));
    pair.begin();
    assert_eq!(pair.finish(), Reply::Done);
    let sealed_ms = pair.target.log_time_ms();
    let clock = ClockUpdate { counted_ms: Some(sealed_ms + 30), ..ClockUpdate::default() };
    let later = Batch { stamp_ms: sealed_ms + 5_030, clock, ..Batch::default() };
    apply(&mut pair.target, &later);
    pair.commit();
    let held = apply(&mut pair.target, &at(sealed_ms + 5_030, vec![lock("b")]));
    assert!(matches!(held[0], Reply::LockHeld { ttl_ms: 70, .. }), "{held:?}");
}

/// A flush meanwhile empties what leaves as well, and never only a part of it.
#[test]
fn a_flush_goes_on_through_a_migration() {
    let mut pair = Pair::new(&["k"]);
    apply(&mut pair.source, &at(1_000, vec![put("k", "v"), put("stays", "v")]));
    pair.begin();
    pair.send_all();
    let flush = |slots| write(Command::Flush(Flush::of(slots)));
    let all = || vec![flush(SlotSet::all())];
    assert_eq!(apply(&mut pair.source, &at(1_000, all())), [Reply::Done]);
    apply(&mut pair.source, &at(1_000, vec![put("k", "new")]));
    pair.send_all();
    assert_eq!(pair.ask_source(MigrationStep::Fence), Reply::Done);
    let refused = apply(&mut pair.source, &at(1_000, all()));
    assert!(matches!(refused[..], [Reply::Refused(Refusal::NotOwner { .. })]), "{refused:?}");
    let rest = pair.source.take_final_delta(MIGRATION).expect("it is fenced and followed");
    let (parts, manifest) = rest.into_parts(pair.parts);
    for part in parts {
        assert_eq!(pair.ask_target(MigrationStep::Stage(part)), Reply::Done);
    }
    assert_eq!(pair.ask_target(MigrationStep::Seal(manifest)), Reply::Done);
    pair.commit();
    assert_eq!(pair.target.stats().keys, 1);
    let own = vec![flush(pair.source.ownership().owned().clone())];
    assert_eq!(apply(&mut pair.source, &at(1_000, own)), [Reply::Done]);
    assert_eq!((pair.source.stats().keys, pair.target.stats().keys), (0, 1));
}

/// Two values that no part can hold together, at one position.
#[test]
fn a_position_may_hold_more_than_a_part() {
    const BYTES: usize = 600 * 1024;
    let mut pair = Pair::new(&["{t}"]);
    let config = |owned| {
        let (bytes_max, hash_seed, versions_from) = (64 << 20, SEED, 0);
        Machine::new(MachineConfig {
            bytes_max,
            hash_seed,
            owned,
            versions_from,
            migrations_after: Default::default(),
            level: Level::MAX,
        })
    };
    (pair.source, pair.target) = (config(SlotSet::all()), config(SlotSet::empty()));
    let mut keys: BTreeMap<u32, String> = BTreeMap::new();
    let mut all = (0..).map(|n| format!("{{t}}{n}"));
    let (one, other) = loop {
        let key = all.next().expect("there are many");
        let position = pair.source.keyspace.hash_of(key.as_bytes()) >> 14;
        if let Some(other) = keys.insert(position, key.clone()) {
            break (key, other);
        }
    };
    let large = || "v".repeat(BYTES);
    let writes = vec![put(&one, &large()), put(&other, &large()), put("{t}", "small")];
    apply(&mut pair.source, &at(1_000, writes));
    pair.begin();
    pair.send_all();
    assert!(pair.parts > 1);
    // Changed again, they go behind the fence.
    apply(&mut pair.source, &at(1_000, vec![put(&one, &large())]));
    assert_eq!(pair.finish(), Reply::Done);
    pair.commit();
    assert_eq!(pair.target.stats().keys, 3);
}

/// What is counted, and what is not answered, while slots are on their way.
#[test]
fn sizes_are_of_slots_that_are_served() {
    let mut pair = Pair::new(&["k"]);
    apply(&mut pair.source, &at(1_000, vec![put("k", "v"), put("a", "v"), put("b", "v")]));
    pair.begin();
    assert_eq!(pair.finish(), Reply::Done);
    let size = |machine: &Machine, slots: &SlotSet| {
        let query = Query::Size(Size::of(slots.clone()));
        machine.read(&query, 0)
    };
    let stays = pair.source.ownership().owned().clone();
    assert_eq!(size(&pair.source, &stays), Ok(Answer::Size(2)));
    let not_owner = Ok(Answer::NotOwner(RoutingEpoch(9)));
    assert_eq!(size(&pair.source, &pair.slots), not_owner);
    assert_eq!(size(&pair.target, &pair.slots), not_owner);
    assert_eq!(pair.source.version(), Version(4));
}

#[test]
fn keys_keep_their_databases() {
    let mut pair = Pair::new(&["k"]);
    let in_database = |number, key| Database::new(number).unwrap().stored_key(key);
    let other = in_database(1, "k".into());
    let keys = [in_database(0, other.clone()), other, in_database(15, "k".into()), "k".into()];
    let mut writes = Vec::new();
    for key in &keys {
        let Command::Set(set) = put("k", "v").command else { panic!("a set") };
        writes.push(write(Command::Set(crate::types::Set { key: key.clone(), ..set })));
    }
    apply(&mut pair.source, &at(0, writes));
    pair.begin();
    assert_eq!(pair.finish(), Reply::Done);
    pair.commit();
    assert!(keys.iter().all(|key| matches!(pair.target.get(key, 0), Lookup::Found(_))));
    assert_eq!((pair.source.database_stats().len(), pair.target.database_stats().len()), (0, 3));
}

#[test]
fn protected_keys_arrive_above_the_limit_and_keep_their_counts() {
    let mut pair = Pair::new(&["t"]);
    pair.target = machine(SlotSet::from_iter([slot_of(b"own")]));
    let setup = vec![change(EvictionPolicy::VolatileLfu, 0)];
    apply(&mut pair.source, &at(0, setup.clone()));
    apply(&mut pair.target, &at(0, setup));
    apply(&mut pair.target, &at(0, vec![write(Command::SetLimit(SetLimit { bytes_max: 1_000 }))]));
    apply(
        &mut pair.source,
        &at(0, (0..=50).map(|n| put(&format!("{{t}}{}", n % 50), "v")).collect()),
    );
    pair.begin();
    assert_eq!(pair.finish(), Reply::Done);
    let refused = apply(&mut pair.target, &at(0, vec![put("own", "v")]));
    assert_eq!(refused, [Reply::Refused(Refusal::OutOfMemory)], "staged bytes count");
    pair.commit();
    assert_eq!(pair.target.keys(), 50);
    let meta = pair.target.read(&Query::Inspect(crate::types::Inspect { key: "{t}0".into() }), 0);
    assert!(matches!(meta, Ok(Answer::Meta(Some(meta))) if meta.frequency == Some(1)));
}

#[test]
fn a_value_from_before_the_cache_shrank_still_migrates() {
    let (mut pair, large) = (Pair::new(&["k"]), put("k", &"v".repeat(50_000)));
    // Only below level 3 does the configured size bound a value.
    (pair.source.level, pair.target.level) = (Level::TWO, Level::TWO);
    let shrink = [
        Command::SetEviction(SetEviction { shard_bytes: 20_000, ..Default::default() }),
        Command::SetLimit(SetLimit { bytes_max: 20_000 }),
    ]
    .map(write);
    apply(&mut pair.source, &at(0, vec![large.clone()]));
    apply(&mut pair.source, &at(0, shrink[..1].to_vec()));
    assert!(matches!(
        apply(&mut pair.source, &at(0, vec![large]))[0],
        Reply::Refused(Refusal::TooLarge { .. })
    ));
    apply(&mut pair.target, &at(0, shrink.to_vec()));
    pair.begin();
    assert_eq!(pair.finish(), Reply::Done);
    pair.commit();
    assert_eq!(pair.target.keys(), 1);
}

/// The source holds `writes` in the slot that leaves, and the target has `limits`.
fn limited_pair(level: Level, limits: SetEviction, writes: Vec<Write>) -> Pair {
    let mut pair = Pair::new(&["t"]);
    for machine in [&mut pair.source, &mut pair.target] {
        machine.level = level;
    }
    apply(&mut pair.target, &at(1, vec![write(Command::SetEviction(limits))]));
    apply(&mut pair.source, &at(1_000, writes));
    pair.begin();
    pair
}

#[test]
fn moved_keys_overdraw_the_limits_from_level_3_on() {
    let keys = |count| Vec::from_iter((0..count).map(|n| put(&format!("{{t}}{n}"), "v")));
    let none = SetEviction::default();
    for limits in
        [SetEviction { entries_max: 10, ..none }, SetEviction { shard_memory: 800, ..none }]
    {
        let [old, mut new, copy] = [Level::TWO, Level::THREE, Level::THREE].map(|level| {
            let mut pair = limited_pair(level, limits, keys(16));
            assert_eq!(pair.finish(), Reply::Done);
            pair.commit();
            pair.target
        });
        assert_eq!((old.keys(), old.eviction(), new.keys()), (10, limits, 16));
        check_restored(copy, &[at(1_000, keys(30))], 0);
        let mut keys_after = |writes| {
            apply(&mut new, &at(1_000, writes));
            new.keys()
        };
        let allow =
            |overdraft| vec![write(Command::SetEviction(SetEviction { overdraft, ..limits }))];
        assert_eq!(keys_after(keys(30)), 20, "a quarter more");
        assert_eq!((keys_after(allow(Overdraft::ANY)), keys_after(keys(30))), (20, 20));
        assert_eq!(keys_after(allow(Overdraft { entries: 2, memory: 160 })), 12);
        assert_eq!(keys_after(allow(Overdraft::NONE)), 10);
    }
}

#[test]
fn moved_locks_must_fit_the_shard_memory_from_level_3_on() {
    for (level, fits) in [(Level::TWO, true), (Level::THREE, false)] {
        let lock = Lock { key: "t".into(), owner: "o".into(), ttl_ms: 100, locks_max: 9 };
        let limits = SetEviction { shard_memory: 100, ..SetEviction::default() };
        let mut pair = limited_pair(level, limits, vec![write(Command::Lock(lock))]);
        let part = pair.source.next_parts(MIGRATION, 0).unwrap().remove(0);
        assert_eq!(pair.ask_target(MigrationStep::Stage(part)) == Reply::Done, fits);
    }
}

#[test]
fn golden_bytes_of_an_overdraft() {
    let settings =
        SetEviction { overdraft: Overdraft { entries: 5, memory: 6 }, ..SetEviction::default() };
    let (command, mut bytes) = (Command::SetEviction(settings), bytes::BytesMut::new());
    command.encode(&mut bytes);
    assert_eq!((&bytes[..], command.level()), (&[38, 0x80, 1, 0, 0, 0, 5, 6][..], Level::THREE));
    assert_eq!(SetEviction::read(&mut bytes.freeze().slice(1..)), Ok(settings));
}

#[test]
fn the_time_of_scripts_moves_with_the_slots() {
    let mut pair = Pair::new(&["a"]);
    pair.source.script_clock.advance(5_000_007);
    pair.begin();
    assert_eq!(pair.finish(), Reply::Done);
    assert_eq!(pair.target.script_clock.assign(4_960_000), 5_000_008);
}

#[test]
fn gathered_slots_take_their_memory_and_their_replies_along() {
    let mut pair = Pair::new(&["moves"]);
    let budget = BudgetShare { slots: 8_000, gathered_shards: 6 };
    let settings =
        SetEviction { policy: EvictionPolicy::NoEviction, budget, ..SetEviction::default() };
    for (machine, bytes_max) in [(&mut pair.source, 100_000), (&mut pair.target, 100)] {
        let commands = [Command::SetEviction(settings), Command::SetLimit(SetLimit { bytes_max })];
        apply(machine, &at(0, commands.map(write).into()));
    }
    let lock = Lock { key: "moves".into(), owner: "o".into(), ttl_ms: 9_000, locks_max: 9 };
    let id = |session| Some(RequestId { session, sequence: 1 }.into());
    let requests = at(
        1_000,
        vec![
            Write { request_id: id(1), command: Command::Lock(lock) },
            Write { request_id: id(2), ..put("stays", "v") },
        ],
    );
    let first = apply(&mut pair.source, &requests);
    let room =
        |pair: &Pair| [&pair.source, &pair.target].map(|of| of.bytes_max() - of.charged_bytes());
    let before = room(&pair);
    pair.begin();
    assert_eq!((pair.finish(), room(&pair)), (Reply::Done, before));
    pair.commit();
    assert_eq!((room(&pair), pair.source.retries.len()), (before, 1));
    let sent_on = Reply::Refused(Refusal::NotOwner { epoch: RoutingEpoch(9) });
    assert_eq!(apply(&mut pair.source, &requests), [sent_on, first[1].clone()]);
    assert_eq!(apply(&mut pair.target, &requests)[0], first[0], "INV-6");
    check_restored(pair.source, &[requests], 0);
}
