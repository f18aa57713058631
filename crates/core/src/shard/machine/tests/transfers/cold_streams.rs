//! Streams give the same bytes wherever the values are, and the machine never reads the tier for them.

use std::sync::Arc;

use super::*;
use crate::feed::{
    Detail, FeedReply, FeedRequest, Filter, KeyEffect, ListRequest, Point, ReadFrom,
};
use crate::shard::machine::ExportLimits;
use crate::shard::tiered::{MemoryRecord, TierUsage, TieredValue};
use crate::shard::unfilled::Unfilled;
use crate::types::compression::Codec;
use crate::types::slot::slot_of;
use crate::types::*;

const KEYS: usize = 150;

/// Two replicas. One has a tier.
struct TierPair {
    plain: Machine,
    tiered: Machine,
    usage: Arc<TierUsage>,
}

pub(super) fn spill_new_values(machine: &mut Machine) {
    for value in machine.take_new_values().iter().filter_map(|weak| weak.upgrade()) {
        value.spill_to_memory();
    }
}

pub(super) fn filled<T>(output: Unfilled<T>) -> T {
    let read = |value: &TieredValue| value.record::<MemoryRecord>().unwrap().0.clone();
    let stored = output.cold().iter().map(read).collect();
    output.fill(stored)
}

impl TierPair {
    /// Has cold strings (plain, compressed and filled), a short one, a resident one, and a collection.
    fn new() -> Self {
        let (plain, tiered) = (started(large_config()), started(large_config()));
        let mut pair = TierPair { plain, tiered, usage: Arc::default() };
        pair.tiered.set_tier(Arc::clone(&pair.usage));
        pair.run(&Command::RecordFeed(RecordFeed::new(FeedMode::Replication)));
        (0..KEYS).for_each(|n| pair.must(&format!("set {{t}}{n} {n:02000}")));
        let text: String = (0..500).map(|n| format!("{n:020}")).collect();
        let mut value = Value { data: text.into(), kind: ValueKind::Text };
        value.compress(Codec::Lz4);
        assert!(value.kind.is_compressed());
        let (key, since, expiry) = ("{t}filled".into(), Some(pair.plain.version()), Expiry::Never);
        let fill = Fill { key, value, soft_ms: Some(500), expiry, cost_ms: 7, token: 1, since };
        pair.run(&Command::Fill(fill));
        spill_new_values(&mut pair.tiered);
        pair.must("set {t}short v");
        pair.must("hset {t}hash f v");
        pair.must(&format!("set {{t}}resident {:0600}", 1));
        assert_eq!(pair.usage.values(), KEYS as u64 + 2);
        pair
    }

    fn run(&mut self, command: &Command) {
        assert_eq!(run(&mut self.plain, command.clone()), run(&mut self.tiered, command.clone()));
    }

    fn must(&mut self, line: &str) {
        must(&mut self.plain, line);
        must(&mut self.tiered, line);
    }

    fn overwrite(&mut self, n: usize) {
        self.must(&format!("set {{t}}{n} {n:x<700}"));
        spill_new_values(&mut self.tiered);
    }

    fn assert_nothing_loaded(&self) {
        assert_eq!(self.usage.backstop_loads(), 0);
        assert!(self.usage.resident_bytes() < 1_000, "a value was promoted");
    }
}

#[test]
fn a_snapshot_keeps_cold_values_that_are_overwritten_during_the_walk() {
    let (mut pair, mut chunks) = (TierPair::new(), Vec::new());
    let before = contents(&pair.plain);
    pair.plain.snapshot_begin();
    pair.tiered.snapshot_begin();
    while let Some(chunk) = pair.tiered.snapshot_chunk_lazily(20_000) {
        let expected = pair.plain.snapshot_chunk(20_000).unwrap();
        pair.overwrite(chunks.len());
        pair.overwrite(KEYS - 1 - chunks.len());
        assert!(filled(chunk) == expected, "chunk {}", chunks.len());
        chunks.push(expected);
    }
    assert!(contents(&restore(chunks).unwrap()) == before);
    pair.assert_nothing_loaded();
}

#[test]
fn a_restorer_hands_over_each_long_value_with_its_chunk() {
    let (mut source, usage) = (TierPair::new().plain, Arc::<TierUsage>::default());
    let mut restorer = MachineRestorer::new();
    restorer.set_tier(Arc::clone(&usage));
    for chunk in chunks_of(&mut source, 20_000) {
        restorer.push(chunk).unwrap();
        for value in restorer.take_new_values().iter().filter_map(|value| value.upgrade()) {
            value.set_record(Arc::new(MemoryRecord(value.resident().unwrap())));
            assert!(value.demote());
        }
        assert_eq!(usage.resident_bytes(), 0);
    }
    let restored = restorer.finish().unwrap();
    assert_eq!((usage.values(), usage.backstop_loads()), (KEYS as u64 + 2, 0));
    assert!(contents(&restored) == contents(&source));
}

#[test]
fn a_migration_sends_cold_values_before_and_behind_the_fence() {
    let (mut pair, mut number) = (TierPair::new(), 0);
    let (migration, slots) = (MigrationId(1), SlotSet::from_iter([slot_of(b"t")]));
    pair.plain.follow(migration, slots.clone());
    pair.tiered.follow(migration, slots.clone());
    while pair.plain.lag(migration).unwrap().unread {
        let expected = pair.plain.next_parts(migration, number).unwrap();
        let parts = pair.tiered.next_parts_lazily(migration, number).unwrap();
        number += parts.len() as u32;
        assert!(parts.into_iter().map(filled).eq(expected));
    }
    pair.overwrite(3);
    let (epoch, step) = (RoutingEpoch(1), MigrationStep::Fence);
    pair.run(&Command::Migrate(Migrate { migration, slots, epoch, step }));
    let expected = pair.plain.take_final_delta(migration).unwrap().into_parts(number);
    let (parts, manifest) =
        pair.tiered.take_final_delta(migration).unwrap().into_parts_lazily(number);
    assert_eq!((number, parts[0].cold().len()), (2, 1));
    assert!((Vec::from_iter(parts.into_iter().map(filled)), manifest) == expected);
    pair.assert_nothing_loaded();
}

#[test]
fn cold_values_count_against_the_size_of_an_export() {
    let batches = |machine: &Machine| {
        let mut ids = machine.ids_in_eviction_order().into_iter().peekable();
        let limits = ExportLimits { writes_max: 1_000, bytes_max: 10_000 };
        let next = || ids.peek().is_some().then(|| filled(machine.export(&mut ids, 0, 0, limits)));
        Vec::from_iter(std::iter::from_fn(next))
    };
    let pair = TierPair::new();
    let exported = batches(&pair.tiered);
    assert_eq!((exported[0].len(), exported[0][0].value.data.len()), (4, 2_000));
    assert!(exported == batches(&pair.plain));
    pair.assert_nothing_loaded();
}

fn request(from: ReadFrom, detail: Detail) -> FeedRequest {
    FeedRequest {
        shard: ShardId(0),
        generation: Generation(0),
        confirm: false,
        from,
        slots: SlotSet::all(),
        filter: Filter { detail, ..Filter::default() },
        list: None,
        bytes_max: u32::MAX,
    }
}

/// All keys, and the number of cold values in each page.
fn listing(machine: &Machine, detail: Detail, bytes_max: u32) -> (Vec<KeyEffect>, Vec<usize>) {
    let (mut keys, mut cold, mut next) = (Vec::new(), Vec::new(), Some(0));
    while let Some(first) = next {
        let list = Some(ListRequest { slots: SlotSet::all(), first });
        let request = FeedRequest { list, bytes_max, ..request(ReadFrom::Now, detail) };
        let reply = machine.read_feed_where(&request, &mut |_| true);
        cold.push(reply.cold().len());
        let FeedReply::Read(read) = filled(reply) else { panic!("the shard records") };
        let page = read.head.unwrap().page.unwrap();
        keys.extend(page.keys);
        next = page.next;
    }
    (keys, cold)
}

#[test]
fn a_listing_reads_few_cold_values_a_page_and_none_for_keys() {
    let pair = TierPair::new();
    for (detail, expected) in [(Detail::Keys, &[0][..]), (Detail::Replication, &[64, 64, 23][..])] {
        let (keys, cold) = listing(&pair.tiered, detail, u32::MAX);
        assert!(keys == listing(&pair.plain, detail, u32::MAX).0);
        assert_eq!((keys.len(), &cold[..]), (KEYS + 4, expected));
    }
    assert_eq!(listing(&pair.tiered, Detail::Values, 10_000).1.into_iter().max(), Some(5));
    pair.assert_nothing_loaded();
}

#[test]
fn the_ring_answers_from_memory_after_its_values_have_spilled() {
    let pair = TierPair::new();
    let floor = Point { index: pair.plain.feed_stats().floor, group: 0 };
    let request = request(ReadFrom::Point(floor), Detail::Values);
    let reply = pair.tiered.read_feed_where(&request, &mut |_| true).into_ready().unwrap();
    assert!(matches!(&reply, FeedReply::Read(read) if read.records.len() == KEYS + 4));
    assert!(reply == pair.plain.read_feed(&request));
    pair.assert_nothing_loaded();
}
