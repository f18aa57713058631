//! The feed while a slot migrates.

use super::*;
use crate::types::limits::FEED_LEASE_MS;
use crate::types::{Migrate, MigrationId, MigrationStep, RoutingEpoch, SetEviction};

const MIGRATION: MigrationId = MigrationId(1);

fn slots() -> SlotSet {
    SlotSet::from_iter([slot_of(b"t")])
}

/// Logs a step twice, as a retry does.
fn log(machine: &mut Machine, step: MigrationStep) {
    let command = Command::Migrate(Migrate {
        migration: MIGRATION,
        slots: slots(),
        epoch: RoutingEpoch(1),
        step,
    });
    assert_eq!([run(machine, command.clone()), run(machine, command)], [Reply::Done, Reply::Done]);
}

/// A source whose `{t}a` expires at 10 ms.
fn source() -> (Machine, Point) {
    let mut source = shard();
    ["set {t}a 1 px 10", "set {t}b 1", "set {t}c 1", "set stays 1 px 10"]
        .iter()
        .for_each(|line| must(&mut source, line));
    let from = end(&source);
    (source, from)
}

#[test]
fn the_target_continues_the_feed_of_a_committed_migration() {
    // From level 3 on, a move evicts nothing.
    check_feed_of_target(Level::TWO, "expire {t}a; evict {t}b; delete {t}c");
    check_feed_of_target(Level::MAX, "expire {t}a; delete {t}c");
}

fn check_feed_of_target(level: Level, expected: &str) {
    let (mut source, from) = source();
    // A target below level 6 refuses the handover of removed keys.
    source.level = level.max(Level::FIVE);
    let target = Machine::new(MachineConfig { owned: SlotSet::empty(), level, ..config(1 << 20) });
    let mut target = target.with_eviction(SetEviction { entries_max: 1, ..SetEviction::default() });
    tick(&mut target, 1_000_000);
    log(&mut target, MigrationStep::Begin);
    source.follow(MIGRATION, slots());
    let first = source.next_parts(MIGRATION, 0).unwrap();
    log(&mut source, MigrationStep::Fence);
    let (last, manifest) =
        source.take_final_delta(MIGRATION).unwrap().into_parts(first.len() as u32);
    first.into_iter().chain(last).for_each(|part| log(&mut target, MigrationStep::Stage(part)));
    log(&mut target, MigrationStep::Seal(manifest));
    let mut target = replica_of(&mut target);
    assert_eq!(target.feed_lease_ms(FeedMode::Replication), 1_000_000 + FEED_LEASE_MS);

    tick(&mut source, 20);
    log(&mut source, MigrationStep::Drop);
    assert_eq!(since(&source, from), "expire stays; moved");

    let owned =
        FeedRequest { from: ReadFrom::Owned(MIGRATION), ..request(from, Detail::Replication) };
    assert_eq!(target.read_feed(&owned), FeedReply::Behind);
    tick(&mut target, 1_000_020);
    log(&mut target, MigrationStep::Own);
    must(&mut target, "del {t}c");
    assert_eq!(since(&target, read(&target, &owned).next), expected);
    assert_eq!(replica_of(&mut target).read_feed(&owned), FeedReply::TooOld);
    target.set_feed_bytes_max(0);
    assert_eq!(target.read_feed(&owned), FeedReply::TooOld);
}

#[test]
fn an_abort_reports_what_was_removed_behind_the_fence() {
    let (mut source, from) = source();
    log(&mut source, MigrationStep::Fence);
    tick(&mut source, 20);
    run(
        &mut source,
        Command::SetEviction(SetEviction { entries_max: 1, ..SetEviction::default() }),
    );
    let list = Some(ListRequest { slots: slots(), first: 0 });
    let fenced = read(&source, &FeedRequest { list, ..request(from, Detail::Keys) });
    assert_eq!(describe(&fenced), "expire stays");
    assert!(
        fenced.head.is_some_and(|head| head.page.is_none() && !head.served.intersects(&slots()))
    );
    log(&mut source, MigrationStep::Unfence);
    assert_eq!(since(&source, fenced.next), "expire {t}a; evict {t}b");
}

#[test]
fn an_abort_is_a_gap_at_a_replica_that_lacks_the_held_effects() {
    let (mut overflowed, _) = source();
    log(&mut overflowed, MigrationStep::Fence);
    overflowed.set_feed_bytes_max(1);
    tick(&mut overflowed, 20);
    overflowed.set_feed_bytes_max(1 << 20);
    for mut replica in [replica_of(&mut overflowed), overflowed] {
        let from = end(&replica);
        assert_eq!(since(&replica, from), "");
        log(&mut replica, MigrationStep::Unfence);
        assert_eq!(replica.read_feed(&request(from, Detail::Keys)), FeedReply::TooOld);
    }
}
