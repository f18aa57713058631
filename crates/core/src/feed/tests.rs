use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::cursor::Track;
use super::*;
use crate::types::limits::{CURSOR_TRACKS_MAX, KEY_BYTES_MAX};
use crate::types::slot::slot_of;
use crate::types::wire::hex;
use crate::types::{
    CollectionType, Database, Deadline, Generation, MigrationId, SLOTS, ShardId, Slot, SlotSet,
    Value, ValueKind, Version,
};

const POSITION: FeedPosition = FeedPosition {
    shard: ShardId(1),
    generation: Generation(2),
    point: Point { index: 3, group: 4 },
};
const LAST_POSITION: FeedPosition = FeedPosition {
    shard: ShardId(u16::MAX),
    generation: Generation(u32::MAX),
    point: Point { index: u64::MAX, group: u32::MAX },
};
const TRACK: Track =
    Track { position: POSITION, version_epoch: 5, unlisted: None, moved: None, resync: None };

fn slots(range: std::ops::Range<u16>) -> SlotSet {
    range.map(Slot).collect()
}

fn sample_cursor() -> Cursor {
    let mut cursor = Cursor::new(9);
    cursor.insert(TRACK, Arc::new(slots(0..8)));
    cursor.insert(
        Track { unlisted: Some(6), moved: Some(MigrationId(7)), ..TRACK },
        Arc::new(slots(8..10)),
    );
    cursor
}

fn sample_effect(content: Content) -> KeyEffect {
    KeyEffect {
        kind: EffectKind::Set,
        key: "k".into(),
        scan_position: 5,
        version: Version(6),
        value_type: ValueType::String,
        deadline: Deadline::new(7, Some(8)),
        is_new: true,
        is_kept: false,
        cause: Cause::SET,
        content,
    }
}

/// Checks the round trip and each truncation, and returns the bytes.
macro_rules! encoded {
    ($type:ident, $value:expr) => {{
        let (value, mut out) = (&$value, BytesMut::new());
        value.encode(&mut out);
        let bytes = out.freeze();
        assert_eq!($type::decode(&mut bytes.clone()).as_ref(), Ok(value));
        assert!((0..bytes.len()).all(|end| $type::decode(&mut bytes.slice(..end)).is_err()));
        bytes
    }};
}

#[test]
fn golden_bytes_of_events() {
    let value = Content::String(Value { data: "v".into(), kind: ValueKind::Text });
    let flush = Effect::Flush { slots: slots(1..3), database: Database::new(3) };
    let listed = |content| FeedEvent::Listed(sample_effect(content));
    let (base, kind, edits) = (Some(Version(2)), ValueKind::Text, "e".into());
    let delta = Box::new(ValueDelta { base, kind, value_bytes: 4, added_bytes: 3, edits });
    for (event, expected) in [
        (FeedEvent::Change { position: POSITION, effect: flush }, "0001020304010101010103"),
        (FeedEvent::ListingBegan { slots: slots(1..3) }, "01010101"),
        (listed(value), "0200016b05060001070108010001010176"),
        (listed(Content::Small("s".into())), "0200016b050600010701080100020173"),
        (listed(Content::Patch(vec!["p".into()])), "0200016b05060001070108010003010170"),
        (listed(Content::Tree { digest: 1, logical_bytes: 2 }), "0200016b050600010701080100040102"),
        (listed(Content::Delta(delta)), "0200016b0506000107010801000501020104030165"),
        (FeedEvent::ListingEnded { slots: slots(1..3) }, "03010101"),
        (FeedEvent::Resync { slots: slots(1..3), reason: ResyncReason::TooOld }, "0401010101"),
        (FeedEvent::Halted { slots: slots(1..3), reason: ResyncReason::DataLost }, "0501010102"),
    ] {
        assert_eq!(hex(&encoded!(FeedEvent, event)), expected);
    }
}

#[test]
fn golden_bytes_of_requests_replies_and_cursors() {
    let request = FeedRequest {
        shard: ShardId(1),
        generation: Generation(2),
        confirm: true,
        from: ReadFrom::Point(POSITION.point),
        slots: slots(1..3),
        filter: Filter {
            database: None,
            keys: KeyMatch::Prefix("k".into()),
            detail: Detail::Values,
        },
        list: Some(ListRequest { slots: slots(1..2), first: 5 }),
        bytes_max: 6,
    };
    assert_eq!(hex(&encoded!(FeedRequest, request)), "0102010203040101010002016b01010101000506");
    let body = RecordBody::Moved { migration: MigrationId(7), slots: slots(1..2) };
    let page = Some(ListPage { keys: Vec::new(), next: Some(9) });
    let reply = FeedReply::Read(FeedRead {
        records: vec![FeedRecord { point: POSITION.point, body }],
        next: Point::after_entry(3),
        head: Some(FeedHead { served: slots(2..3), version_epoch: 8, page }),
    });
    assert_eq!(hex(&encoded!(FeedReply, reply)), "0001030401070101000400010102000801000109");
    let tree = TreeRequest { key: "k".into(), digest: 1, number: 2 };
    assert_eq!(hex(&encoded!(TreeRequest, tree)), "016b0102");
    assert_eq!(
        hex(&encoded!(TreeReply, TreeReply::Page { piece: "p".into(), is_last: true })),
        "00017001"
    );
    let tracks = "02010203040500000001000701020304050106010700010801";
    assert_eq!(hex(&encoded!(Cursor, sample_cursor())), format!("09{}{tracks}", "00".repeat(15)));
}

#[test]
fn the_largest_numbers_fit_the_size_bound() {
    let effect = Effect::Key(KeyEffect {
        key: vec![b'k'; KEY_BYTES_MAX].into(),
        scan_position: u32::MAX,
        version: Version(u64::MAX),
        value_type: ValueType::Collection(CollectionType::Hash),
        deadline: Deadline::new(u64::MAX - 1, Some(-1)),
        ..sample_effect(Content::Tree { digest: u64::MAX, logical_bytes: u64::MAX })
    });
    let event = FeedEvent::Change { position: LAST_POSITION, effect };
    assert!(encoded!(FeedEvent, event).len() <= event.encoded_bytes());
}

#[test]
fn the_parts_of_a_cursor_merge_into_the_same_cursor() {
    let whole = sample_cursor();
    let (part, mut rest) = (whole.restrict(&slots(5..9)), whole.clone());
    rest.remove(&slots(5..9));
    assert_eq!((part.slots(), rest.slots().to_string()), (slots(5..9), "0-4 9".to_owned()));
    rest.merge(&part);
    assert_eq!(rest, whole);
    rest.relist(&slots(7..8));
    assert_eq!(rest.listing_slots(), slots(7..10));
    rest.merge(&part);
    assert_eq!(rest, whole);
}

#[test]
fn a_damaged_cursor_is_refused() {
    let text = sample_cursor().to_string();
    assert_eq!(format!(" {text}\n").parse::<Cursor>().ok(), Some(sample_cursor()));
    for at in 0..text.len() {
        let other = if &text[at..=at] == "A" { "B" } else { "A" };
        for damaged in [text[..at].to_owned(), [&text[..at], other, &text[at + 1..]].concat()] {
            assert!(damaged.parse::<Cursor>().unwrap_err().to_string().contains("cursor"));
        }
    }
    let mut overlapping = sample_cursor();
    overlapping.insert(Track { version_epoch: 6, ..TRACK }, Arc::new(slots(0..1)));
    assert!(overlapping.to_string().parse::<Cursor>().is_err());
    let too_long = "A".repeat(CURSOR_TEXT_BYTES_MAX + 1).parse::<Cursor>().unwrap_err();
    assert!(too_long.to_string().contains("at most 262144"), "{too_long}");
}

#[test]
fn a_cursor_is_parsed_up_to_the_limit_of_tracks() {
    for tracks in [CURSOR_TRACKS_MAX, CURSOR_TRACKS_MAX + 1] {
        let mut cursor = Cursor::new(u128::MAX);
        for first in 0..tracks as u16 {
            let moved = Some(MigrationId(u64::MAX - u64::from(first)));
            let track = Track { position: LAST_POSITION, unlisted: Some(u32::MAX), moved, ..TRACK };
            cursor.insert(track, Arc::new((first..SLOTS).step_by(tracks).map(Slot).collect()));
        }
        assert_eq!(cursor.to_string().parse::<Cursor>().is_ok(), tracks == CURSOR_TRACKS_MAX);
    }
}

#[test]
fn only_a_complete_hash_tag_narrows_a_prefix_to_one_slot() {
    for (prefix, is_narrow) in
        [("a{b}", true), ("{{b}c", true), ("a{b", false), ("{}{b}", false), ("a}", false)]
    {
        let keys = KeyMatch::Prefix(prefix.into());
        let filter = Filter { keys, database: Some(Database::ZERO), ..Filter::default() };
        let key = Bytes::from(format!("{prefix}x}}"));
        assert_eq!(filter.slots().len() == 1, is_narrow, "{prefix}");
        assert!(filter.matches(&key) && filter.slots().contains(slot_of(&key)));
        assert!(!filter.matches(&Database::new(1).unwrap().stored_key(key)));
    }
}
