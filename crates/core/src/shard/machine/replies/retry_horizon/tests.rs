use super::*;
use crate::shard::machine::MachineConfig;
use crate::shard::machine::tests::{SEED, apply, at, put};
use crate::shard::snapshot::restore::MachineRestorer;
use crate::types::Level;
use crate::types::limits::{SESSION_IDLE_MS_MAX, SESSIONS_MAX};
use crate::types::slot::slot_of;
use crate::types::{
    IdempotencyKey, Migrate, MigrationStep, Refusal, Reply, RequestId, RoutingEpoch, Sent,
};

const EXPIRED: Reply = Reply::Refused(Refusal::SessionExpired);

fn shard(owned: SlotSet) -> Machine {
    let (bytes_max, hash_seed, migrations_after) = (4 << 20, SEED, MigrationId::default());
    Machine::new(MachineConfig {
        bytes_max,
        hash_seed,
        versions_from: 0,
        migrations_after,
        owned,
        level: Level::MAX,
    })
}

/// Applies a write as a leader proposes it, 1 ms after the entry before.
fn propose(machine: &mut Machine, write: Write) -> Reply {
    let mut writes = vec![write];
    machine.limit_retry_ages(&mut writes);
    let batch = at(machine.log_time_ms() + 1, writes);
    apply(machine, &batch).remove(0)
}

fn pass_seconds(machine: &mut Machine, seconds: u64) {
    for _ in 0..seconds {
        let batch = at(machine.log_time_ms() + 1_000, Vec::new());
        apply(machine, &batch);
    }
}

fn request(key: &str, session: u128, origin: Origin, sent: Sent) -> Write {
    let id = RequestId { session, sequence: 0 };
    Write {
        request_id: Some(IdempotencyKey {
            id,
            part: 0,
            origin,
            age_ms_max: sent.age_ms_max(),
            fingerprint: None,
        }),
        ..put(key, "v")
    }
}

fn is_applied(machine: &mut Machine, key: &str, session: u128, sent: Sent) -> bool {
    match propose(machine, request(key, session, Origin::Caller, sent)) {
        Reply::Set { .. } => true,
        EXPIRED => false,
        other => panic!("{other:?}"),
    }
}

/// A shard that has forgotten session 1 of callers and of nodes, because they were idle for ten minutes.
fn old_shard() -> Machine {
    let mut machine = shard(SlotSet::all());
    for origin in [Origin::Node, Origin::Caller] {
        propose(&mut machine, request("k", 1, origin, Sent::First));
    }
    pass_seconds(&mut machine, SESSION_IDLE_MS_MAX / 1_000);
    assert!(machine.retries.is_empty());
    machine
}

/// The slot of one key moves.
struct Move {
    migration: u64,
    key: &'static str,
}

impl Move {
    fn slots(&self) -> SlotSet {
        [slot_of(self.key.as_bytes())].into_iter().collect()
    }

    fn step(&self, step: MigrationStep) -> Write {
        let (migration, slots, epoch) =
            (MigrationId(self.migration), self.slots(), RoutingEpoch(1));
        Command::Migrate(Migrate { migration, slots, epoch, step }).into()
    }

    fn done(&self, machine: &mut Machine, step: MigrationStep) {
        assert_eq!(propose(machine, self.step(step)), Reply::Done);
    }

    /// Up to the seal. A source of an earlier release sends no marker.
    fn seal(&self, source: &mut Machine, target: &mut Machine, with_marker: bool) {
        let (migration, mut parts) = (MigrationId(self.migration), Vec::new());
        self.done(target, MigrationStep::Begin);
        source.follow(migration, self.slots());
        while source.lag(migration).expect("it is followed").unread {
            parts.extend(source.next_parts(migration, parts.len() as u32).expect("it is followed"));
        }
        self.done(source, MigrationStep::Fence);
        let mut rest = source.take_final_delta(migration).expect("it is fenced");
        if !with_marker {
            rest.sessions.remove(0);
        }
        let (last, manifest) = rest.into_parts(parts.len() as u32);
        parts
            .into_iter()
            .chain(last)
            .for_each(|part| self.done(target, MigrationStep::Stage(part)));
        self.done(target, MigrationStep::Seal(manifest));
    }

    fn run(&self, source: &mut Machine, target: &mut Machine) {
        self.seal(source, target, true);
        self.done(target, MigrationStep::Own);
        self.done(source, MigrationStep::Drop);
    }
}

const FIRST: Move = Move { migration: 1, key: "k" };

#[test]
fn a_new_shard_applies_a_fresh_request_and_refuses_a_forgotten_one() {
    let (mut source, mut target) = (old_shard(), shard(SlotSet::empty()));
    FIRST.run(&mut source, &mut target);
    let unlimited =
        at(target.log_time_ms(), vec![request("k", 2, Origin::Caller, Sent::Unspecified)]);
    assert_eq!(apply(&mut target, &unlimited), [EXPIRED], "apply alone cannot tell");
    target = restored(&mut target);
    for (session, seconds) in [(2, 0), (3, 258), (4, 400)] {
        pass_seconds(&mut target, seconds);
        let fresh = request("k", session, Origin::Caller, Sent::Unspecified);
        let first = propose(&mut target, fresh.clone());
        assert!(matches!(first, Reply::Set { .. }), "{first:?} after {seconds} s");
        assert_eq!(propose(&mut target, fresh), first, "a retry gets the first reply");
        let of_node =
            propose(&mut target, request("k", session, Origin::Node, Sent::Before { ms: 5 }));
        assert!(matches!(of_node, Reply::Set { .. }), "{of_node:?} after {seconds} s");
        let ms = SESSION_IDLE_MS_MAX + target.log_time_ms();
        assert!(!is_applied(&mut target, "k", 1, Sent::Before { ms }), "INV-6");
    }
}

#[test]
fn the_horizon_goes_on_from_one_new_shard_to_the_next() {
    let (mut first, mut second, mut third) =
        (old_shard(), shard(SlotSet::empty()), shard(SlotSet::empty()));
    FIRST.run(&mut first, &mut second);
    Move { migration: 2, key: "k" }.run(&mut second, &mut third);
    assert!(is_applied(&mut third, "k", 2, Sent::Unspecified));
    assert!(!is_applied(&mut third, "k", 1, Sent::Before { ms: SESSION_IDLE_MS_MAX }), "INV-6");
    assert_eq!(third.retries.sessions_of_nodes().count(), 1, "no marker is sent on");
}

#[test]
fn a_slot_on_its_way_is_refused_as_not_owned_and_served_right_after() {
    let (mut source, mut target) = (old_shard(), shard(SlotSet::empty()));
    for next in [FIRST, Move { migration: 2, key: "other" }] {
        let fresh =
            request(next.key, u128::from(next.migration) + 10, Origin::Caller, Sent::Unspecified);
        let not_owner = |reply| matches!(reply, Reply::Refused(Refusal::NotOwner { .. }));
        assert!(not_owner(propose(&mut target, fresh.clone())));
        next.seal(&mut source, &mut target, true);
        assert!(not_owner(propose(&mut target, fresh.clone())));
        let mut writes = vec![next.step(MigrationStep::Own), fresh];
        target.limit_retry_ages(&mut writes);
        let batch = at(target.log_time_ms() + 1, writes);
        assert!(matches!(apply(&mut target, &batch)[..], [Reply::Done, Reply::Set { .. }]));
    }
}

#[test]
fn each_part_of_a_request_is_applied_once_on_a_new_shard() {
    let (mut source, mut target) = (old_shard(), shard(SlotSet::empty()));
    let part = |key, part| {
        let write = request(key, 2, Origin::Caller, Sent::Unspecified);
        Write {
            request_id: write
                .request_id
                .map(|idempotency_key| IdempotencyKey { part, ..idempotency_key }),
            ..write
        }
    };
    FIRST.run(&mut source, &mut target);
    let first = propose(&mut target, part("k", 0));
    Move { migration: 2, key: "other" }.run(&mut source, &mut target);
    assert_eq!(propose(&mut target, part("other", 0)), EXPIRED, "parted in another way");
    let second = propose(&mut target, part("other", 1));
    assert!(matches!([&first, &second], [Reply::Set { .. }, Reply::Set { .. }]), "{second:?}");
    assert_eq!(propose(&mut target, part("k", 0)), first);
    assert_eq!(propose(&mut target, part("other", 1)), second);
    assert_eq!(propose(&mut target, part("k", 2)), EXPIRED, "INV-6");
}

/// INV-6: the source forgot session 1 a moment ago, for lack of room.
#[test]
fn what_the_source_forgot_lately_is_refused_for_its_slots_alone() {
    for with_marker in [true, false] {
        let mut busy = shard(SlotSet::all());
        for session in 1..=SESSIONS_MAX as u128 + 1 {
            let key = if session == 1 { "k" } else { "stays" };
            assert!(is_applied(&mut busy, key, session, Sent::First));
        }
        let mut target = shard([slot_of(b"own")].into_iter().collect());
        Move { migration: 1, key: "other" }.run(&mut old_shard(), &mut target);
        let second = Move { migration: 2, key: "k" };
        second.seal(&mut busy, &mut target, with_marker);
        second.done(&mut target, MigrationStep::Own);
        assert!(!is_applied(&mut target, "k", 1, Sent::Unspecified), "with marker: {with_marker}");
        assert!(is_applied(&mut target, "other", 2, Sent::Unspecified));
        assert!(is_applied(&mut target, "own", 3, Sent::Unspecified));
    }
}

/// INV-6: the marker says nothing of what the target forgets itself.
#[test]
fn what_the_target_forgot_is_refused() {
    let (mut source, mut target) = (old_shard(), shard(SlotSet::empty()));
    FIRST.run(&mut source, &mut target);
    for session in 2..=SESSIONS_MAX as u128 + 2 {
        assert!(is_applied(&mut target, "k", session, Sent::First));
    }
    assert!(!is_applied(&mut target, "k", 2, Sent::Unspecified));
}

fn restored(machine: &mut Machine) -> Machine {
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
