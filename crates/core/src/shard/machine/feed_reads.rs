//! Answers the readers of the change feed: effects from the ring, listings, and pages of large collections.

use std::convert::identity;

use bytes::Bytes;

use super::{Machine, version_epoch};
use crate::feed::{
    Content, Detail, Effect, FeedHead, FeedRead, FeedRecord, FeedReply, FeedRequest, KeyEffect,
    KeyMatch, ListPage, ListRequest, Point, ReadFrom, RecordBody, TreeReply, TreeRequest,
};
use crate::shard::keyspace::{
    EntryRef, position, slot_of_position, slot_position, slot_position_last,
};
use crate::shard::migration::ownership::SlotState;
use crate::shard::recording::effect_ring::{
    Attachment, EffectHeader, EffectRef, EffectRing, Recorded,
};
use crate::shard::recording::pinned_trees::PinnedTree;
use crate::shard::unfilled::{Unfilled, ValueHoles};
use crate::types::Value;
use crate::types::limits::{FEED_GROUP_BYTES_MAX, FEED_READ_BYTES_MAX};

/// Records, and keys of a listing, that one read examines under the machine's lock.
const EXAMINED_MAX: usize = 8192;
/// Cold values in one page of a listing. A slow disk must read them within the time-out of the call.
const PAGE_COLD_VALUES_MAX: usize = 64;
/// A page may take this multiple of the requested size to complete a slot.
const SLOT_PAGE_FACTOR: usize = 4;
/// Counted for a record besides its effect or its slots.
const RECORD_OVERHEAD_BYTES: usize = 32;

/// The size of the reply so far.
struct FeedReplySize {
    bytes: usize,
    bytes_max: usize,
    /// See `Content::work_bytes`.
    work_bytes: usize,
    /// The reader must fetch a tree before it goes on, so a reply pins few.
    has_tree: bool,
}

impl FeedReplySize {
    fn is_full(&self) -> bool {
        self.has_tree || self.bytes + self.work_bytes >= self.bytes_max
    }

    /// Whether a page of a listing ends after so many keys and cold values. A follower serves no slot that it has in part,
    /// so its pages end between slots if they can.
    fn ends_page(&self, detail: Detail, is_next_slot: bool, examined: usize, cold: usize) -> bool {
        let (is_full, factor) = match (detail, is_next_slot) {
            (Detail::Deltas, true) => (self.is_full(), 2),
            (Detail::Deltas, false) => (
                self.has_tree
                    || self.bytes >= FEED_READ_BYTES_MAX.min(SLOT_PAGE_FACTOR * self.bytes_max),
                1,
            ),
            _ => (self.is_full(), 1),
        };
        is_full || factor * examined >= EXAMINED_MAX || factor * cold >= PAGE_COLD_VALUES_MAX
    }
}

fn fill_listed(reply: &mut FeedReply, index: usize, stored: Bytes) {
    if let FeedReply::Read(FeedRead { head: Some(head), .. }) = reply
        && let Some(page) = &mut head.page
        && let Content::String(value) = &mut page.keys[index].content
    {
        value.data = stored;
    } else {
        unreachable!("only a listed string leaves a hole");
    }
}

impl Machine {
    /// Answers a feed request, and skips the effects on stored keys that are not wanted. Those cost no allocation. Only a
    /// listing can need cold values. The caller checks its shard, its generation and `confirm`.
    pub fn read_feed_where(
        &self,
        request: &FeedRequest,
        is_wanted: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Unfilled<FeedReply> {
        let mut holes = ValueHoles::default();
        let reply = self.feed_reply(request, is_wanted, &mut holes);
        holes.in_draft(reply, fill_listed, identity)
    }

    fn feed_reply(
        &self,
        request: &FeedRequest,
        is_wanted: &mut dyn FnMut(&[u8]) -> bool,
        holes: &mut ValueHoles,
    ) -> FeedReply {
        let Some(recorder) = &self.feed.recorder else { return FeedReply::NotRecording };
        // INV-7: a source that begins to follow is emptied, and its own followers must not copy that.
        if request.filter.detail.replicates() && self.is_follower() {
            return FeedReply::NotRecording;
        }
        let Some(floor) = recorder.floor(request.filter.detail) else {
            return FeedReply::NotRecording;
        };
        let end = Point::after_entry(self.feed.applied);
        let from = match request.from {
            ReadFrom::Now => end,
            ReadFrom::Point(point) if point > end => return FeedReply::Behind,
            ReadFrom::Point(point) if point < floor => return FeedReply::TooOld,
            ReadFrom::Point(point) => point,
            ReadFrom::Owned(migration) => {
                return match recorder.arrival(migration) {
                    Some(next) if next >= floor => {
                        FeedReply::Read(FeedRead { records: Vec::new(), next, head: None })
                    }
                    _ if self.ownership.slot_state(migration) == Some(SlotState::Sealed) => {
                        FeedReply::Behind
                    }
                    _ => FeedReply::TooOld,
                };
            }
        };
        let bytes_max = (request.bytes_max as usize).clamp(1, FEED_READ_BYTES_MAX);
        let mut size = FeedReplySize { bytes: 0, bytes_max, work_bytes: 0, has_tree: false };
        let (records, stop) = self.read_groups(&recorder.ring, from, request, is_wanted, &mut size);
        if stop == Some(from) {
            // The group fits no message, or the ring has dropped one of its values.
            return FeedReply::TooOld;
        }
        let head = stop.is_none().then(|| {
            let served = self.ownership.owned().clone();
            let list = request.list.as_ref().filter(|list| served.contains_all(&list.slots));
            let list = list.filter(|_| size.bytes <= FEED_READ_BYTES_MAX);
            let page = list.map(|list| self.list_page(list, request, &mut size, holes));
            FeedHead { served, version_epoch: version_epoch(self.version()), page }
        });
        FeedReply::Read(FeedRead { records, next: stop.unwrap_or(end), head })
    }

    /// Reads whole groups. Also returns the first unread one, if there is any.
    fn read_groups(
        &self,
        ring: &EffectRing,
        from: Point,
        FeedRequest { slots: wanted, filter, bytes_max, .. }: &FeedRequest,
        is_wanted: &mut dyn FnMut(&[u8]) -> bool,
        size: &mut FeedReplySize,
    ) -> (Vec<FeedRecord>, Option<Point>) {
        let group_bytes_max = match filter.detail {
            Detail::Keys => FEED_GROUP_BYTES_MAX.max(*bytes_max as usize),
            _ => FEED_GROUP_BYTES_MAX,
        };
        let mut records = Vec::new();
        let (mut group, mut records_before, mut bytes_before) = (from, 0, 0);
        for (examined, (point, recorded)) in ring.records_from(from).enumerate() {
            if point != group {
                if size.is_full() || examined >= EXAMINED_MAX {
                    return (records, Some(point));
                }
                (group, records_before, bytes_before) = (point, records.len(), size.bytes);
            }
            let body = match recorded {
                Recorded::Key(effect)
                    if wanted.contains(slot_of_position(effect.header.scan_position))
                        && filter.matches(effect.key)
                        && is_wanted(effect.key) =>
                {
                    if !effect.is_readable(filter.detail) {
                        records.truncate(records_before);
                        return (records, Some(point));
                    }
                    RecordBody::Effect(Effect::Key(self.deliver(effect, filter.detail, size)))
                }
                Recorded::Slots(RecordBody::Effect(Effect::Flush { database, .. }))
                    if !filter.matches_flush(*database) =>
                {
                    continue;
                }
                Recorded::Slots(
                    body @ (RecordBody::Effect(Effect::Flush { slots, .. })
                    | RecordBody::Moved { slots, .. }),
                ) if wanted.intersects(slots) => {
                    size.bytes += RECORD_OVERHEAD_BYTES + slots.encoded_bytes();
                    body.clone()
                }
                Recorded::Key(_) | Recorded::Slots(_) => continue,
            };
            if size.bytes - bytes_before > group_bytes_max {
                records.truncate(records_before);
                return (records, Some(point));
            }
            records.push(FeedRecord { point, body });
        }
        (records, None)
    }

    /// Lists whole scan positions, at least one.
    fn list_page(
        &self,
        list: &ListRequest,
        FeedRequest { filter, .. }: &FeedRequest,
        size: &mut FeedReplySize,
        holes: &mut ValueHoles,
    ) -> ListPage {
        let (first, last) = match (&filter.keys, filter.database) {
            (KeyMatch::Key(key), Some(database)) => {
                let stored = database.stored_key(key.clone());
                let only = position(&stored, self.keyspace.hash_of(&stored));
                (list.first.max(only), only)
            }
            _ => (list.first, u32::MAX),
        };
        let entries = list.slots.ranges().into_iter().flat_map(|(low, high)| {
            self.keyspace.walk(first.max(slot_position(low)), last.min(slot_position_last(high)))
        });
        let (mut keys, mut reached) = (Vec::new(), None);
        for (examined, (position, entry)) in entries.enumerate() {
            if let Some(last) = reached.replace(position).filter(|last| *last != position) {
                let is_next_slot = slot_of_position(last) != slot_of_position(position);
                if size.ends_page(filter.detail, is_next_slot, examined, holes.len()) {
                    return ListPage { keys, next: Some(position) };
                }
            }
            // A follower cluster keeps a key until its source expires it, and may still patch it.
            let is_listed = entry.is_alive(self.log_time_ms) || filter.detail.replicates();
            if is_listed && filter.matches(entry.key()) {
                keys.push(self.listed(&entry, filter.detail, size, (holes, keys.len())));
            }
        }
        ListPage { keys, next: None }
    }

    /// The effect at `index` of a listing.
    fn listed(
        &self,
        entry: &EntryRef<'_>,
        detail: Detail,
        size: &mut FeedReplySize,
        (holes, index): (&mut ValueHoles, usize),
    ) -> KeyEffect {
        let header = &EffectHeader::of(entry, self.wall_offset_ms);
        let bare = EffectRef { header, key: entry.key(), value: &[], attachment: None };
        if !entry.is_string() || entry.is_paged() {
            let (value, attachment) = Attachment::of(entry);
            let effect = EffectRef { value, attachment: attachment.as_ref(), ..bare };
            return self.deliver(effect, detail, size);
        }
        let mut effect = self.deliver(bare, Detail::Keys, size);
        if header.has_content(detail) {
            let data = holes.stored_or_hole(entry, index).unwrap_or_default();
            effect.content = Content::String(Value { data, kind: entry.kind });
            size.bytes += entry.value_len();
        }
        effect
    }

    /// Builds an effect of the reply, counts it, and pins the tree that it names.
    fn deliver(
        &self,
        effect: EffectRef<'_>,
        detail: Detail,
        size: &mut FeedReplySize,
    ) -> KeyEffect {
        let effect = effect.to_effect(detail);
        size.bytes += RECORD_OVERHEAD_BYTES + effect.encoded_bytes();
        size.work_bytes += effect.content.work_bytes();
        if let Content::Tree { digest, .. } = effect.content {
            size.has_tree = true;
            self.with_pin(&effect.key, digest, |pin| pin.is_awaited = true);
        }
        effect
    }

    /// One page of a collection that an effect or a listing has named.
    pub fn read_tree(&self, request: &TreeRequest) -> TreeReply {
        self.with_pin(&request.key, request.digest, |pin| pin.page(request.number))
            .unwrap_or(TreeReply::Gone)
    }

    /// `None` if this replica no longer has that state of the collection.
    fn with_pin<T>(
        &self,
        key: &[u8],
        digest: u64,
        read: impl FnOnce(&mut PinnedTree) -> T,
    ) -> Option<T> {
        let recorder =
            self.feed.recorder.as_ref().filter(|recorder| recorder.replication_floor.is_some())?;
        let (mut pins, stored) = (recorder.pins(), self.entry(key).and_then(|entry| entry.tree()));
        let result = pins.pin((key, digest), stored, self.log_time_ms).map(read);
        // A clone of a stored value costs nothing until the next log entry, which applies the bounds in bytes.
        pins.trim(u64::MAX, u64::MAX, self.log_time_ms);
        result
    }
}
