use bytes::BytesMut;

use super::*;
use crate::shard::machine::tests::large_requests::long_strings::{fill_long, large_machine};
use crate::shard::machine::tests::{apply, at};
use crate::shard::machine::{ExportLimits, ExportedForm};
use crate::shard::pieces::{CollectionPiece, PieceSource};
use crate::types::limits::{UPLOAD_IDLE_MS_MAX, UPLOADS_MAX};
use crate::types::{Command, EvictionPolicy, Expiry, Refusal, Reply, RestorePiece, SetEviction};

fn send(target: &mut Machine, key: &[u8], piece: &Bytes) -> Reply {
    let (key, piece, mut bytes) = (Bytes::copy_from_slice(key), piece.clone(), BytesMut::new());
    Command::RestorePiece(RestorePiece { key, piece, is_kept: false, expiry: Expiry::Never })
        .encode(&mut bytes);
    run(target, Command::decode(&mut bytes.freeze()).unwrap())
}

fn needed(reply: &Reply) -> Option<i64> {
    match reply {
        Reply::Integer { value, .. } => Some(*value),
        _ => None,
    }
}

fn all_pieces(mut source: PieceSource) -> Vec<Bytes> {
    (0..).map_while(|number| (!source.is_done()).then(|| source.piece(number).unwrap())).collect()
}

fn list_source() -> PieceSource {
    let mut source = started(large_config());
    fill(&mut source, "{t}l", 150, 1_000);
    PieceSource::new(source.entry(b"{t}l").unwrap().tree().unwrap().clone())
}

fn list_pieces() -> [Bytes; 3] {
    all_pieces(list_source()).try_into().unwrap()
}

#[test]
fn exported_collections_appear_whole_under_another_seed() {
    let (mut source, mut target) =
        (all_forms(), started(MachineConfig { hash_seed: 99, ..large_config() }));
    must(&mut source, "xadd {t}empty maxlen 0 7-7 f v");
    add_largest_element(&mut source);
    let mut places = source.ids_in_eviction_order().into_iter().peekable();
    while places.peek().is_some() {
        let batch = source
            .export(&mut places, 0, 0, ExportLimits { writes_max: 9, bytes_max: 1 << 20 })
            .fill_blocking();
        for entry in &batch {
            let mut pieces = match &entry.form {
                ExportedForm::Tree(tree) if batch.len() == 1 => {
                    all_pieces(PieceSource::new(tree.clone()))
                }
                ExportedForm::Piece => vec![entry.value.data.clone()],
                _ => panic!("{:?} among {}", entry.key, batch.len()),
            };
            let last = pieces.pop().unwrap();
            for (piece, next) in pieces.iter().zip(1..) {
                assert_eq!(needed(&send(&mut target, &entry.key, piece)), Some(next));
                restart(&mut target);
                assert_eq!(needed(&send(&mut target, &entry.key, piece)), Some(next), "a retry");
                assert!(target.entry(&entry.key).is_none());
            }
            assert!(matches!(send(&mut target, &entry.key, &last), Reply::Set { .. }));
            assert!(matches!(send(&mut target, &entry.key, &last), Reply::ConditionFailed { .. }));
        }
    }
    assert!(contents(&target) == contents(&source) && target.staged_bytes() == 0);
    let member = format!("{:01000}", 77);
    for line in ["hget {t}h1 77", "sismember {t}s1 #", "zrank {t}z1 #", "xadd {t}empty 7-* f v"] {
        let line = line.replace('#', &member);
        assert_eq!(redis(&mut target, &line), redis(&mut source, &line));
    }
}

#[test]
fn a_missing_or_damaged_piece_stores_nothing() {
    let ([first, second, last], mut target) = (list_pieces(), started(large_config()));
    let mut flipped = second.to_vec();
    flipped[500] ^= 1;
    let (flipped, cut, small) = (Bytes::from(flipped), second.slice(..500), Bytes::from("\0text"));
    for (piece, next) in [
        (&last, 0),
        (&first, 1),
        (&last, 1),
        (&flipped, 2),
        (&last, 0),
        (&first, 1),
        (&cut, 0),
        (&small, 0),
    ] {
        assert_eq!(needed(&send(&mut target, b"k", piece)), Some(next));
    }
    assert_eq!((target.bytes(), target.staged_bytes()), (0, 0));
}

#[test]
fn a_key_that_a_client_writes_during_the_upload_stays() {
    let ([first, second, _], mut target) = (list_pieces(), started(large_config()));
    send(&mut target, b"k", &first);
    must(&mut target, "rpush k mine");
    assert!(matches!(send(&mut target, b"k", &second), Reply::ConditionFailed { .. }));
    assert_eq!((redis(&mut target, "llen k"), target.staged_bytes()), (RespValue::Integer(1), 0));
}

/// INV-8.
#[test]
fn uploads_are_bounded_in_number_time_and_restarts() {
    let ([first, ..], mut target) = (list_pieces(), started(large_config()));
    send(&mut target, b"k", &first);
    let one = target.staged_bytes();
    (b'a'..=b'z').for_each(|key| drop(send(&mut target, &[key], &first)));
    assert!(one > 0 && target.staged_bytes() == one * UPLOADS_MAX as u64);
    restart(&mut target);
    apply(&mut target, &at(UPLOAD_IDLE_MS_MAX, Vec::new()));
    assert_eq!(target.staged_bytes(), 0);
    let mut source = list_source();
    assert_eq!((0..100).take_while(|_| source.piece(0).as_ref() == Ok(&first)).count(), 9);
}

#[test]
fn a_collection_that_cannot_be_stored_is_refused_at_its_first_piece() {
    let [first, ..] = list_pieces();
    let refusal = |mut target: Machine| match send(&mut target, b"k", &first) {
        Reply::Refused(refusal) if target.staged_bytes() == 0 => refusal,
        other => panic!("{other:?}"),
    };
    assert!(matches!(refusal(started_at(Level::ONE)), Refusal::LevelTooLow { .. }));
    let of_bytes = |bytes_max| started(MachineConfig { bytes_max, ..large_config() });
    assert!(matches!(refusal(of_bytes(150_000)), Refusal::TooLarge { .. }));
    let protect = SetEviction { policy: EvictionPolicy::NoEviction, ..SetEviction::default() };
    let mut full = of_bytes(1 << 20).with_eviction(protect);
    (0..95).for_each(|n| must(&mut full, &format!("set {n} {n:010000}")));
    assert_eq!(refusal(full), Refusal::OutOfMemory);
}

#[test]
fn a_paged_string_is_restored_in_pieces_from_level_3_on() {
    let mut source = large_machine();
    fill_long(&mut source, "k");
    let mut places = source.ids_in_eviction_order().into_iter().peekable();
    let limits = ExportLimits { writes_max: 9, bytes_max: 1 << 20 };
    let batch = source.export(&mut places, 0, 0, limits).fill_blocking();
    let ExportedForm::Tree(tree) = &batch[0].form else { panic!("one piece") };
    let (mut old, mut new) = (started_at(Level::TWO), large_machine());
    for piece in all_pieces(PieceSource::new(tree.clone())) {
        assert_eq!(needed(&send(&mut old, b"k", &piece)), Some(0));
        send(&mut new, b"k", &piece);
    }
    let [exported, restored] = [&source, &new].map(|machine| machine.entry(b"k").unwrap());
    assert!(restored.value() == exported.value());
    assert_eq!((restored.kind, restored.refill()), (exported.kind, None));
}

#[test]
fn a_huge_element_is_stored_only_by_the_long_entry_that_joins_it() {
    let (mut source, mut target, mut older) =
        (started(large_config()), started(large_config()), started_at(Level::TWO));
    must_huge(&mut source, "xadd x 1-1 f HUGE");
    let mut pieces =
        all_pieces(PieceSource::new(source.entry(b"x").unwrap().tree().unwrap().clone()));
    let last = pieces.pop().unwrap();
    assert_eq!([0, 1].map(|at| needed(&send(&mut older, b"x", &pieces[at]))), [Some(1), Some(0)]);
    for (piece, next) in pieces.iter().zip(1..) {
        assert_eq!(needed(&send(&mut target, b"x", piece)), Some(next));
        restart(&mut target);
    }
    assert!(target.staged_bytes() > 1_700_000, "fragments count");
    assert_eq!(send(&mut target, b"x", &last), Reply::Refused(Refusal::NeedsLong));
    assert!(matches!(target.as_long(|target| send(target, b"x", &last)), Reply::Set { .. }));
    assert!(contents(&target) == contents(&source));
}

/// Restores `timed_values`, and returns the last reply.
fn restore_timed(target: &mut Machine, count: usize, change: fn(Bytes) -> Bytes) -> Reply {
    let (source, mut reply) = (timed_values(count), Reply::Done);
    for id in source.ids_in_eviction_order() {
        let limits = ExportLimits { writes_max: 1, bytes_max: 1 };
        let entry =
            source.export(&mut [id].into_iter().peekable(), 0, 0, limits).fill_blocking().remove(0);
        let pieces = match entry.form {
            ExportedForm::Tree(tree) => all_pieces(PieceSource::new(tree)),
            _ => vec![entry.value.data],
        };
        for piece in pieces {
            reply = send(target, &entry.key, &change(piece));
        }
    }
    reply
}

/// INV-4: a wall clock that is behind the backup's brings no field back.
#[test]
fn field_deadlines_and_idle_times_are_restored_by_the_wall_clock() {
    for (count, later_ms) in [(0, 200), (100, 200), (0, -60_000)] {
        let mut target = started(MachineConfig { hash_seed: 99, ..large_config() });
        target.wall_offset_ms = Some(OFF_MS + 5_000 + later_ms);
        restore_timed(&mut target, count, |piece| piece);
        apply(&mut target, &at(10, Vec::new()));
        assert_aged(&mut target, later_ms.max(0) + 10);
    }
}

#[test]
fn a_side_tree_needs_level_three_and_the_wall_time_of_shard_or_sender() {
    let mut old = started_at(Level::TWO);
    assert_eq!((needed(&restore_timed(&mut old, 0, |piece| piece)), old.bytes()), (Some(0), 0));
    let mut target = Machine::new(large_config());
    assert_eq!(restore_timed(&mut target, 0, |piece| piece), Reply::Refused(Refusal::NoWallTime));
    restore_timed(&mut target, 100, |piece| CollectionPiece::dated(piece, OFF_MS as u64 + 5_200));
    assert_aged(&mut target, 200);
}

#[test]
fn record_maps_are_restored_from_level_four_on() {
    let (mut source, mut old) = (record_maps(), started_at(Level::THREE));
    let mut new = started(MachineConfig { hash_seed: 99, level: Level::FOUR, ..large_config() });
    for entry in source.entries() {
        let pieces = match entry.tree() {
            Some(tree) => all_pieces(PieceSource::new(tree.clone())),
            None => vec![CollectionPiece::Small(entry.value()).encode()],
        };
        for piece in pieces {
            assert_eq!(needed(&send(&mut old, entry.key(), &piece)), Some(0));
            send(&mut new, entry.key(), &piece);
        }
    }
    assert_eq!((old.bytes(), old.staged_bytes()), (0, 0));
    for line in RECORD_EDITS {
        assert_eq!(redis(&mut new, line), redis(&mut source, line));
        assert!(contents(&new) == contents(&source), "{line}");
    }
}

#[test]
fn a_snapshot_below_level_four_has_no_record_maps() {
    for line in record_map_lines() {
        let mut machine = started_at(Level::FOUR);
        must(&mut machine, &line);
        restart(&mut machine);
        machine.level = Level::THREE;
        assert!(restore(chunks_of(&mut machine, 20_000)).is_err(), "{line:.20}");
    }
}
