use bytes::BytesMut;

use super::*;
use crate::shard::machine::MigrationLag;
use crate::shard::machine::tests::large_requests::long_strings::fill_long;
use crate::shard::machine::tests::{apply, at};
use crate::shard::migration::catch_up::{CatchUp, CatchUpStep, FINAL_DELTA_BYTES_MAX};
use crate::types::slot::slot_of;
use crate::types::{
    Command, Flush, Migrate, MigrationId, MigrationStep, Part, Reply, RoutingEpoch, SlotSet,
};

const MIGRATION: MigrationId = MigrationId(1);

/// Logs a step of the migration of the slot `{t}`. False if it is refused.
fn log(machine: &mut Machine, step: MigrationStep) -> bool {
    let (slots, epoch, mut bytes) =
        (SlotSet::from_iter([slot_of(b"t")]), RoutingEpoch(1), BytesMut::new());
    Command::Migrate(Migrate { migration: MIGRATION, slots, epoch, step }).encode(&mut bytes);
    propose(machine, Command::decode(&mut bytes.freeze()).unwrap()) == Reply::Done
}

struct SlotMove {
    source: Machine,
    target: Machine,
    parts: u32,
}

impl SlotMove {
    fn begin(mut source: Machine) -> Self {
        let mut target = started(MachineConfig {
            level: source.level,
            owned: SlotSet::empty(),
            ..large_config()
        });
        assert!(log(&mut target, MigrationStep::Begin));
        source.follow(MIGRATION, SlotSet::from_iter([slot_of(b"t")]));
        SlotMove { source, target, parts: 0 }
    }

    fn of_one_key(key: &str, count: usize) -> Self {
        let mut source = started(large_config());
        fill(&mut source, key, count, 100);
        Self::begin(source)
    }

    fn lag(&self) -> MigrationLag {
        self.source.lag(MIGRATION).unwrap()
    }

    fn has_small_patches(&self) -> bool {
        self.source.tree_delta(MIGRATION).unwrap().encode_within(FINAL_DELTA_BYTES_MAX).is_some()
    }

    /// Returns the bytes.
    fn stage(&mut self, parts: Vec<Part>) -> usize {
        let bytes = parts.iter().map(|part| part.records.len()).sum();
        for part in parts {
            self.parts += 1;
            assert!(log(&mut self.target, MigrationStep::Stage(part)));
        }
        bytes
    }

    fn send(&mut self) -> usize {
        let parts = self.source.next_parts(MIGRATION, self.parts).unwrap();
        self.stage(parts)
    }

    /// Sends until the leader would fence. `write` runs after each part, unless writers have to wait.
    fn catch_up(&mut self, write: &mut dyn FnMut(&mut Machine)) -> usize {
        let (mut catch_up, mut bytes) = (CatchUp::new(false), 0);
        for _ in 0..10_000 {
            let step = catch_up.next(self.lag());
            if step == CatchUpStep::Fence {
                return bytes;
            }
            bytes += self.send();
            match step {
                CatchUpStep::Pause => {}
                CatchUpStep::Throttle(bound) if self.lag().changed_bytes > bound => {}
                _ => write(&mut self.source),
            }
        }
        panic!("the migration does not end: {:?}", self.lag());
    }

    /// Fences, commits and compares. Returns the bytes that were sent behind the fence, without the source's removed keys.
    fn finish(mut self) -> usize {
        assert!(log(&mut self.source, MigrationStep::Fence));
        let (parts, manifest) =
            self.source.take_final_delta(MIGRATION).unwrap().into_parts(self.parts);
        let mut bytes = self.stage(parts);
        if self.source.level.has_removal_handovers() {
            let removed = self.source.removal_handover(&SlotSet::from_iter([slot_of(b"t")]));
            bytes -= crate::shard::removed_keys::handover_record(MIGRATION, &removed).len();
        }
        assert_eq!((self.target.bytes(), self.target.staged_bytes()), (0, self.source.bytes()));
        assert!(log(&mut self.target, MigrationStep::Seal(manifest)));
        restart(&mut self.target);
        assert!(log(&mut self.target, MigrationStep::Own));
        assert!(contents(&self.target) == contents(&self.source));
        assert_eq!(
            self.target.content_digest, self.source.content_digest,
            "versions and deadlines"
        );
        bytes
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn the_target_gets_the_collections_of_the_fence(
        level in level_from(Level::TWO),
        lines in prop::collection::vec((any_line(), 0..120u8), 0..120),
    ) {
        let mut moving = SlotMove::begin(all_forms_at(level));
        for (line, event) in lines {
            redis(&mut moving.source, &line);
            match event {
                0 => drop(run(&mut moving.source, Command::Flush(Flush::all()))),
                1..8 => restart(&mut moving.target),
                8..60 => _ = moving.send(),
                _ => {}
            }
        }
        while moving.lag().unread || !moving.has_small_patches() {
            moving.send();
        }
        moving.finish();
    }
}

#[test]
fn a_hot_collection_is_sent_once_and_then_patched() {
    const COUNT: usize = 20_000;
    for (key, lines) in [
        ("{t}z", ["zincrby {t}z 7777 #", "zpopmin {t}z"]),
        ("{t}l", ["lpush {t}l #", "rpop {t}l"]),
        ("{t}l", ["rpush {t}l #", "lpop {t}l"]),
        ("{t}h", ["hset {t}h # new", "pexpire {t}h 9000"]),
    ] {
        let (mut moving, mut n) = (SlotMove::of_one_key(key, COUNT), 0);
        let mut write = |source: &mut Machine| {
            for line in lines.iter().cycle().take(100) {
                n = (n + 7_919) % COUNT;
                must(source, &line.replace('#', &format!("{n:0100}")));
            }
        };
        let sent = moving.catch_up(&mut write);
        assert!((sent as u64) < moving.source.bytes() * 3 / 2, "{key}: {sent}");
        write(&mut moving.source);
        assert!(moving.has_small_patches(), "{key}");
        let fenced = moving.finish();
        assert!((1..sent / 10).contains(&fenced), "{key}: {fenced} of {sent}");
    }
}

#[test]
fn a_whole_collection_is_never_sent_behind_the_fence() {
    let replace = |source: &mut Machine| {
        fill(source, "{t}l2", 12_000, 101);
        must(source, "rename {t}l2 {t}l");
    };
    let changes: [fn(&mut Machine); 4] = [
        |source| must(source, "rename {t}l {t}l2"),
        |source| must(source, "copy {t}l {t}l2"),
        |source| fill(source, "{t}l2", 12_000, 100),
        replace,
    ];
    for change in changes {
        let [mut patient, mut hasty] = [(); 2].map(|()| {
            let mut moving = SlotMove::of_one_key("{t}l", 12_000);
            moving.catch_up(&mut |_| {});
            change(&mut moving.source);
            assert!(!moving.has_small_patches());
            moving
        });
        assert!(log(&mut hasty.source, MigrationStep::Fence));
        assert!(hasty.source.take_final_delta(MIGRATION).is_none());
        patient.send();
        patient.catch_up(&mut |_| {});
        assert!(patient.finish() < 100);
    }
}

#[test]
fn a_collection_that_is_renamed_all_the_time_still_moves() {
    let (mut moving, mut n) = (SlotMove::of_one_key("{t}l0", 12_000), 0);
    moving.catch_up(&mut |source| {
        n += 1;
        must(source, &format!("rename {{t}}l{} {{t}}l{n}", n - 1));
    });
    assert!(moving.finish() < 100);
}

#[test]
fn the_largest_element_fits_into_a_part() {
    let mut source = all_forms();
    add_largest_element(&mut source);
    let mut moving = SlotMove::begin(source);
    moving.catch_up(&mut |_| {});
    assert!(moving.finish() < 100);
}

#[test]
fn a_damaged_or_repeated_part_changes_nothing() {
    let mut moving = SlotMove::begin(all_forms());
    while moving.lag().unread {
        for part in moving.source.next_parts(MIGRATION, moving.parts).unwrap() {
            let staged = |moving: &SlotMove| moving.target.stagings[&MIGRATION].digest();
            let (before, records) = (staged(&moving), [&part.records[..], &[0xff]].concat().into());
            assert!(!log(
                &mut moving.target,
                MigrationStep::Stage(Part { records, ..part.clone() })
            ));
            assert_eq!(staged(&moving), before);
            assert!(log(&mut moving.target, MigrationStep::Stage(part.clone())));
            moving.stage(vec![part]);
        }
    }
    moving.finish();
}

#[test]
fn a_target_of_level_1_stages_no_collection() {
    let mut moving = SlotMove::begin(all_forms());
    let mut target =
        Machine::new(MachineConfig { owned: SlotSet::empty(), ..config_at(Level::ONE, 256 << 20) });
    assert!(log(&mut target, MigrationStep::Begin));
    while moving.lag().unread {
        for part in moving.source.next_parts(MIGRATION, 0).unwrap() {
            assert!(!log(&mut target, MigrationStep::Stage(part)));
        }
    }
}

#[test]
fn a_paged_string_moves_under_edits() {
    let mut source = started(large_config());
    fill_long(&mut source, "{t}filled");
    must(&mut source, "setbit {t}k 10000000 1");
    let (mut moving, mut edits) = (SlotMove::begin(source), 0);
    moving.catch_up(&mut |source| {
        edits += 1;
        must(source, &format!("setrange {{t}}k {edits}000 x"));
    });
    must(&mut moving.source, "append {t}k last");
    assert!(moving.finish() < 100_000);
}

#[test]
fn huge_elements_and_their_patches_move_in_small_parts() {
    let mut moving = SlotMove::begin(huge_elements());
    let chunks = chunks_of(&mut moving.source, 20_000);
    assert!(chunks.iter().all(|chunk| chunk.len() < 300_000));
    while moving.lag().unread {
        assert!(moving.send() < 300_000);
        if moving.parts.is_multiple_of(8) {
            restart(&mut moving.target);
        }
    }
    for line in ["hset {t}h f HUGE!", "srem {t}s HUGE", "lset {t}l 0 HUGE"] {
        must_huge(&mut moving.source, line);
    }
    assert!(!moving.has_small_patches());
    while moving.lag().changed > 0 || moving.lag().sends_tree {
        assert!(moving.send() < 300_000);
    }
    moving.finish();
}

/// INV-4. The target's log time is behind the source's, or ahead.
#[test]
fn field_deadlines_and_idle_times_continue_from_the_seal() {
    for sealed_ms in [10, 90_000] {
        let mut moving = SlotMove::begin(timed_values(100));
        moving.catch_up(&mut |_| {});
        must(&mut moving.source, "xack {t}x g 7-1");
        assert!(log(&mut moving.source, MigrationStep::Fence));
        let (parts, manifest) =
            moving.source.take_final_delta(MIGRATION).unwrap().into_parts(moving.parts);
        assert!(moving.stage(parts) < 1_000, "only patches wait for the fence");
        let target = &mut moving.target;
        apply(target, &at(sealed_ms, Vec::new()));
        assert!(log(target, MigrationStep::Seal(manifest)));
        apply(target, &at(sealed_ms + 40, Vec::new()));
        assert!(log(target, MigrationStep::Own));
        assert_aged(target, 40);
        assert_eq!(integers(redis(target, "xpending {t}x g")), [100]);
    }
}

#[test]
fn a_stream_whose_messages_are_reaped_on_the_way_is_patched() {
    let mut moving = SlotMove::of_one_key("{t}x", 1_000);
    must(&mut moving.source, "xadd {t}x idmp p a * f v");
    moving.catch_up(&mut |_| {});
    apply(&mut moving.source, &at(200_000, Vec::new()));
    assert_eq!((moving.source.expired_messages(), moving.lag().changed), (1, 1));
    assert!(log(&mut moving.source, MigrationStep::Fence));
    let (parts, manifest) =
        moving.source.take_final_delta(MIGRATION).unwrap().into_parts(moving.parts);
    moving.stage(parts);
    assert!(log(&mut moving.target, MigrationStep::Seal(manifest)), "the digests are equal");
}

#[test]
fn record_maps_move_once_and_are_then_patched() {
    let mut moving = SlotMove::begin(record_maps());
    assert!(moving.catch_up(&mut |_| {}) > 100_000);
    restart(&mut moving.target);
    RECORD_EDITS.iter().for_each(|line| must(&mut moving.source, line));
    let bytes = moving.finish();
    assert!(bytes < 20_000, "{bytes}");
}

#[test]
fn only_the_kept_keys_of_an_incoming_move_take_room() {
    use crate::shard::machine::tests::policies::{change, one};
    use crate::shard::machine::tests::prepared_batches::needs;

    needs(crate::testing::mutant::Safeguard::StagedCacheEntriesFree, || {
        let mut source = started(large_config());
        fill_long(&mut source, "{t}paged");
        let lines = "set {t}page v,set {t}lock me nx,append {t}paged v,rpush {t}queue a";
        lines.split(',').for_each(|line| must(&mut source, line));
        let mut slots = SlotMove::begin(source);
        one(&mut slots.target, change(crate::types::EvictionPolicy::VolatileCacheLru, 0));
        slots.send();
        slots.catch_up(&mut |_| {});
        let is_exact = slots.target.charged_bytes() == slots.source.kept_bytes();
        slots.finish();
        is_exact
    });
}
