//! A reader's position in each slot.
//!
//! ```text
//! binary   cluster id u128 | number of tracks | (track | slots)*, ascending
//! text     base64url of: format u8 | binary | CRC-32C u32
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{BufMut, Bytes, BytesMut};

use super::encoding::FeedField;
use super::event::ResyncReason;
use super::position::FeedPosition;
use crate::types::limits::{CURSOR_TEXT_BYTES_MAX, CURSOR_TRACKS_MAX};
use crate::types::validate::invalid;
use crate::types::{Error, Generation, MigrationId, SLOTS, ShardId, SlotSet, wire};

const WHAT: &str = "cursor";
const TEXT_FORMAT: u8 = 1;
const HEADER_BYTES_MAX: usize = 19;
const TRACK_BYTES_MAX: usize = 47;

/// The state that some slots of a cursor share.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Track {
    pub position: FeedPosition,
    /// An epoch that a shard had while it served the slots. If they restart empty, their epoch is higher.
    /// An epoch from after they left could hide a loss at their next shard.
    pub version_epoch: u32,
    /// During a listing, the first scan position that is not listed yet.
    pub unlisted: Option<u32>,
    /// The slots left at `position` by this migration, and its target is not known yet.
    pub moved: Option<MigrationId>,
    /// The slots cannot continue from `position`.
    pub resync: Option<ResyncReason>,
}

impl Track {
    /// Whether the slots' next changes are at `position`.
    pub fn is_reading(&self) -> bool {
        self.moved.is_none() && self.resync.is_none()
    }

    /// Whether a read from this position covers the slots' next changes.
    pub fn continues(&self, from: &FeedPosition) -> bool {
        self.is_reading() && self.position.has_reached(from)
    }
}

impl FeedField for Track {
    fn put(&self, out: &mut BytesMut) {
        self.position.put(out);
        self.version_epoch.put(out);
        self.unlisted.put(out);
        self.moved.put(out);
        self.resync.put(out);
    }

    fn get(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(Track {
            position: FeedField::get(input)?,
            version_epoch: FeedField::get(input)?,
            unlisted: FeedField::get(input)?,
            moved: FeedField::get(input)?,
            resync: FeedField::get(input)?,
        })
    }
}

/// Where the feed of each slot continues. Equal states have equal encodings.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Cursor {
    cluster_id: u128,
    /// Invariant: the sets are disjoint, and none is empty.
    tracks: BTreeMap<Track, Arc<SlotSet>>,
}

impl Cursor {
    /// A cursor without slots.
    pub fn new(cluster_id: u128) -> Self {
        Cursor { cluster_id, tracks: BTreeMap::new() }
    }

    pub fn cluster_id(&self) -> u128 {
        self.cluster_id
    }

    pub fn is_empty(&self) -> bool {
        self.tracks.is_empty()
    }

    pub fn slots(&self) -> SlotSet {
        self.slots_where(|_| true)
    }

    /// The slots whose listing is unfinished, or that wait for a resync.
    pub fn listing_slots(&self) -> SlotSet {
        self.slots_where(|track| track.unlisted.is_some() || track.resync.is_some())
    }

    /// The slots that are listed completely. A listing takes one slot after the other.
    pub fn listed_slots(&self) -> SlotSet {
        let mut listed = SlotSet::empty();
        for (track, slots) in self.tracks().filter(|(track, _)| track.resync.is_none()) {
            match track.unlisted.map(|first| first >> (u32::BITS - SLOTS.trailing_zeros())) {
                None => listed.insert_all(slots),
                Some(end) => slots
                    .iter()
                    .take_while(|slot| u32::from(slot.0) < end)
                    .for_each(|slot| listed.insert(slot)),
            }
        }
        listed
    }

    /// The slots, grouped by the shard of their position.
    pub fn slots_by_shard(&self) -> Vec<SlotSet> {
        let mut groups = BTreeMap::<_, SlotSet>::new();
        for (track, slots) in self.tracks() {
            groups.entry(track.position.shard).or_default().insert_all(slots);
        }
        groups.into_values().collect()
    }

    /// The part of the cursor for these slots.
    pub fn restrict(&self, slots: &SlotSet) -> Cursor {
        let mut part = Cursor::new(self.cluster_id);
        for (track, own) in &self.tracks {
            part.insert(*track, Arc::new(own.intersection(slots)));
        }
        part
    }

    pub fn remove(&mut self, slots: &SlotSet) {
        self.tracks.retain(|_, own| {
            if own.intersects(slots) {
                Arc::make_mut(own).remove_all(slots);
            }
            !own.is_empty()
        });
    }

    /// Takes over the other cursor's slots. If they belong to another cluster, they replace all slots.
    pub fn merge(&mut self, other: &Cursor) {
        if other.is_empty() {
            return;
        }
        if other.cluster_id != self.cluster_id {
            *self = Cursor::new(other.cluster_id);
        }
        self.remove(&other.slots());
        other.tracks.iter().for_each(|(track, slots)| self.insert(*track, Arc::clone(slots)));
    }

    /// Makes a reader of this cursor resync these slots. Unlike after `remove`, it still detects lost data.
    pub fn relist(&mut self, slots: &SlotSet) {
        self.require_resync(slots, ResyncReason::TooOld);
    }

    pub(super) fn require_resync(&mut self, slots: &SlotSet, reason: ResyncReason) {
        self.update(slots, |track| track.resync = track.resync.max(Some(reason)));
    }

    /// In the order of their positions.
    pub(super) fn tracks(&self) -> impl Iterator<Item = (&Track, &SlotSet)> {
        self.tracks.iter().map(|(track, slots)| (track, &**slots))
    }

    /// The earliest position from which a slot continues in this log.
    pub(super) fn first_unread(
        &self,
        shard: ShardId,
        generation: Generation,
    ) -> Option<FeedPosition> {
        let mut positions =
            self.tracks.keys().filter(|track| track.is_reading()).map(|track| track.position);
        positions.find(|position| (position.shard, position.generation) == (shard, generation))
    }

    pub(super) fn slots_where(&self, wanted: impl Fn(&Track) -> bool) -> SlotSet {
        let mut all = SlotSet::empty();
        self.tracks()
            .filter(|(track, _)| wanted(track))
            .for_each(|(_, slots)| all.insert_all(slots));
        all
    }

    /// Adds slots that are in no other track.
    pub(super) fn insert(&mut self, track: Track, slots: Arc<SlotSet>) {
        if let Some(own) = self.tracks.get_mut(&track) {
            Arc::make_mut(own).insert_all(&slots);
        } else if !slots.is_empty() {
            self.tracks.insert(track, slots);
        }
    }

    /// Changes the state of these slots. Tracks split and merge as needed.
    pub(super) fn update(&mut self, slots: &SlotSet, change: impl Fn(&mut Track)) {
        let mut changed = Vec::new();
        self.tracks.retain(|old, own| {
            let mut new = *old;
            change(&mut new);
            if new == *old || !own.intersects(slots) {
                return true;
            }
            if slots.contains_all(own) {
                changed.push((new, Arc::clone(own)));
                return false;
            }
            changed.push((new, Arc::new(own.intersection(slots))));
            Arc::make_mut(own).remove_all(slots);
            true
        });
        changed.into_iter().for_each(|(track, slots)| self.insert(track, slots));
    }

    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u128_le(self.cluster_id);
        wire::put_varint(out, self.tracks.len() as u64);
        for (track, slots) in self.tracks() {
            track.put(out);
            slots.encode(out);
        }
    }

    /// Upper bound of the bytes that `encode` appends.
    pub fn encoded_bytes(&self) -> usize {
        let tracks = self.tracks().map(|(_, slots)| TRACK_BYTES_MAX + slots.encoded_bytes());
        HEADER_BYTES_MAX + tracks.sum::<usize>()
    }

    /// Reads what `encode` wrote, and leaves the rest of the input.
    ///
    /// # Errors
    /// If the input is malformed, or a slot is in two tracks.
    pub fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        // A follower's log holds any cursor that `encode` wrote. Disjoint slots bound its tracks.
        Self::decode_within(input, u64::MAX)
    }

    fn decode_within(input: &mut Bytes, tracks_max: u64) -> Result<Self, wire::Error> {
        let mut cursor = Cursor::new(wire::get_u128(input, WHAT)?);
        let (mut seen, mut last) = (SlotSet::empty(), None);
        let count = wire::get_varint(input, WHAT)?;
        for _ in 0..count {
            let (track, slots) = (Track::get(input)?, SlotSet::decode(input)?);
            if count > tracks_max
                || last >= Some(track)
                || slots.is_empty()
                || seen.intersects(&slots)
            {
                return Err(wire::Error::Malformed { what: WHAT });
            }
            last = Some(track);
            seen.insert_all(&slots);
            cursor.insert(track, Arc::new(slots));
        }
        Ok(cursor)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = BytesMut::new();
        bytes.put_u8(TEXT_FORMAT);
        self.encode(&mut bytes);
        let checksum = crc32c::crc32c(&bytes);
        bytes.put_u32_le(checksum);
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Cursor {
    type Err = Error;

    /// Ignores surrounding whitespace, such as the newline of a file.
    fn from_str(text: &str) -> Result<Self, Error> {
        let text = text.trim();
        if text.len() > CURSOR_TEXT_BYTES_MAX {
            return Err(invalid(
                WHAT,
                format!("{} bytes, at most {CURSOR_TEXT_BYTES_MAX}", text.len()),
            ));
        }
        let damaged = || invalid(WHAT, "truncated, altered, or not the cursor of a watch");
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| damaged())?;
        let (body, checksum) = bytes.split_last_chunk().ok_or_else(damaged)?;
        let (format, binary) = body.split_first().ok_or_else(damaged)?;
        if crc32c::crc32c(body) != u32::from_le_bytes(*checksum) {
            return Err(damaged());
        }
        if *format != TEXT_FORMAT {
            return Err(invalid(
                WHAT,
                format!("format {format}, but this build reads {TEXT_FORMAT}"),
            ));
        }
        let mut input = Bytes::copy_from_slice(binary);
        match Cursor::decode_within(&mut input, CURSOR_TRACKS_MAX as u64) {
            Ok(cursor) if input.is_empty() => Ok(cursor),
            _ => Err(damaged()),
        }
    }
}
