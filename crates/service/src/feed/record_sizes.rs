//! What the records that wait for their watches count against `feed.buffers_size_max` (INV-8).

use raftcache_core::feed::{Effect, FeedRead, FeedRecord, KeyEffect, RecordBody};
use raftcache_core::types::SlotSet;

pub(super) fn record_bytes(record: &FeedRecord) -> usize {
    match &record.body {
        RecordBody::Effect(Effect::Key(effect)) => effect_bytes(effect),
        _ => size_of::<FeedRecord>() + SlotSet::ENCODED_BYTES,
    }
}

pub(super) fn read_bytes(read: &FeedRead) -> usize {
    let listed = read.head.iter().flat_map(|head| &head.page).flat_map(|page| &page.keys);
    read.records.iter().map(record_bytes).chain(listed.map(effect_bytes)).sum()
}

fn effect_bytes(effect: &KeyEffect) -> usize {
    size_of::<FeedRecord>() + effect.key.len() + effect.content.inline_bytes()
}
