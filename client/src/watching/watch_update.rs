//! The items of a watch.

use std::ops::RangeInclusive;

use bytes::Bytes;
use raftcache_common::slot::slot_of;

use crate::answers::{Value, at_ms, value_of};
use crate::error::{Error, Failure};
use crate::pb;
use crate::pb::watch_event::{KeyForm, Kind};
use crate::pb::watch_response::Notice;

/// One item of a [`WatchStream`](crate::WatchStream).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum WatchUpdate {
    /// Changes, in order for each slot. Those of one transaction, command or script are in one update.
    Events(Vec<WatchEvent>),
    /// The cursor has advanced without events.
    Progress,
    /// The listing is complete. A resumed watch repeats it once it has caught up with all watched shards.
    Synced,
    /// Changes were missed. The watch continues.
    Resync(Resync),
    /// No node has served the watch for the client's deadline. The stream keeps trying, and misses nothing silently.
    Interrupted(Error),
}

/// What happened to a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum EventKind {
    /// The key was created, or its value or expiry changed.
    Set,
    /// A command removed the key.
    Delete,
    /// The key's time to live ended.
    Expire,
    /// A full shard removed the key.
    Evict,
    /// All keys of [`WatchEvent::slots`] were removed.
    Flush,
    /// The listing found the key.
    Listed,
}

impl EventKind {
    /// The name in lower case, as the HTTP API has it.
    pub fn name(self) -> &'static str {
        match self {
            EventKind::Set => "set",
            EventKind::Delete => "delete",
            EventKind::Expire => "expire",
            EventKind::Evict => "evict",
            EventKind::Flush => "flush",
            EventKind::Listed => "listed",
        }
    }
}

/// One change, or one key of a listing.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct WatchEvent {
    /// What happened.
    pub kind: EventKind,
    /// Empty in a flush.
    pub key: Bytes,
    /// `string`, `hash`, `list`, `set`, `zset`, `stream`, `ReJSON-RL`, `MBbloom--` or `lock`. Empty in a flush.
    pub key_type: String,
    /// The key's version, for conditional writes.
    pub version: u64,
    /// The new value of a string of up to 1 MiB, if the watch has values.
    pub value: Option<Value>,
    /// When the key expires, in milliseconds since 1970.
    pub expire_at_ms: Option<u64>,
    /// The key was absent before this set.
    pub created: bool,
    /// The slots of a flush.
    pub slots: SlotRanges,
}

/// A gap in a watch.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Resync {
    /// Short stable name: one of `docs/guide/pubsub.md`.
    pub reason: String,
    /// Forget what you know about the keys of these slots.
    pub slots: SlotRanges,
}

/// A part of the keyspace.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SlotRanges {
    ranges: Vec<RangeInclusive<u16>>,
}

impl SlotRanges {
    /// Whether the key's slot is among these.
    pub fn contains_key(&self, key: impl AsRef<[u8]>) -> bool {
        let slot = slot_of(key.as_ref()).0;
        let at = self.ranges.partition_point(|range| *range.end() < slot);
        self.ranges.get(at).is_some_and(|range| range.contains(&slot))
    }

    /// The slots in ascending order.
    pub fn ranges(&self) -> &[RangeInclusive<u16>] {
        &self.ranges
    }

    fn of(slots: &[pb::WatchSlots]) -> Result<Self, Failure> {
        let slot = |slot| u16::try_from(slot).map_err(|_| Failure::bad_answer("an unknown slot"));
        let ranges = slots.iter().map(|range| Ok(slot(range.first)?..=slot(range.last)?));
        Ok(SlotRanges { ranges: ranges.collect::<Result<_, Failure>>()? })
    }
}

impl WatchUpdate {
    pub(super) fn of(response: pb::WatchResponse) -> Result<Self, Failure> {
        Ok(match response.notice {
            Some(Notice::Started(_) | Notice::Progress(_)) => WatchUpdate::Progress,
            Some(Notice::Synced(_)) => WatchUpdate::Synced,
            Some(Notice::Resync(gap)) => WatchUpdate::Resync(Resync {
                reason: gap.reason,
                slots: SlotRanges::of(&gap.slots)?,
            }),
            None => WatchUpdate::Events(
                response.events.into_iter().map(event).collect::<Result<_, _>>()?,
            ),
        })
    }
}

fn event(event: pb::WatchEvent) -> Result<WatchEvent, Failure> {
    let kind = match event.kind() {
        Kind::Set => EventKind::Set,
        Kind::Delete => EventKind::Delete,
        Kind::Expire => EventKind::Expire,
        Kind::Evict => EventKind::Evict,
        Kind::Flush => EventKind::Flush,
        Kind::Listed => EventKind::Listed,
        Kind::Unspecified => return Err(Failure::bad_answer("an event of an unknown kind")),
    };
    let key = match event.key_form {
        Some(KeyForm::Key(text)) => text.into(),
        Some(KeyForm::KeyBytes(bytes)) => bytes,
        None => Bytes::new(),
    };
    Ok(WatchEvent {
        kind,
        key,
        key_type: event.key_type,
        version: event.version,
        value: value_of!(watch_event, event.value_form),
        expire_at_ms: at_ms(event.expire_at_ms),
        created: event.created,
        slots: SlotRanges::of(&event.slots)?,
    })
}
