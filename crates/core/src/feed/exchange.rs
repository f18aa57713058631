//! The requests that a replica answers from its ring, and their replies.

use bytes::Bytes;

use super::effect::{Effect, KeyEffect};
use super::filter::Filter;
use super::position::Point;
use crate::types::{Generation, MigrationId, ShardId, SlotSet};

/// One read of a shard's feed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FeedRequest {
    pub shard: ShardId,
    /// Only a replica of this generation may answer.
    pub generation: Generation,
    /// The replica must have applied an index that the leader confirmed after this request was made.
    pub confirm: bool,
    pub from: ReadFrom,
    /// All slots of the reader, including those of other shards.
    pub slots: SlotSet,
    pub filter: Filter,
    pub list: Option<ListRequest>,
    /// The reply ends with the group or the scan position that reaches this size, or `FEED_READ_BYTES_MAX`. A group can
    /// have `FEED_GROUP_BYTES_MAX`, or with `Detail::Keys` this size if it is larger.
    pub bytes_max: u32,
}

impl FeedRequest {
    /// Whether the replica may hold the request until it has something new.
    pub fn may_wait(&self) -> bool {
        !self.confirm && self.list.is_none()
    }
}

/// Where a read begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadFrom {
    /// Asks only for the point after the last applied entry.
    Now,
    /// Asks only for the point at which the shard took over the slots of this migration.
    Owned(MigrationId),
    /// Asks for the records at and after this point.
    Point(Point),
}

/// Asks for the keys of these slots, from a scan position on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListRequest {
    pub slots: SlotSet,
    pub first: u32,
}

/// The answer to a `FeedRequest`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FeedReply {
    Read(FeedRead),
    /// The replica has not applied the requested point, or has sealed the migration but does not own its slots yet.
    Behind,
    /// The ring does not hold the requested point or migration.
    TooOld,
    /// The shard does not record, or not in the requested detail.
    NotRecording,
}

/// A part of a shard's feed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FeedRead {
    /// Whole groups, in order.
    pub records: Vec<FeedRecord>,
    /// The first point that this read did not examine.
    pub next: Point,
    /// Present if `next` follows the last applied entry.
    pub head: Option<FeedHead>,
}

/// The state of a replica after its last applied entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FeedHead {
    /// The slots that the shard serves. Fenced slots are not among them.
    pub served: SlotSet,
    pub version_epoch: u32,
    /// Present if a listing was requested and the shard serves all of its slots.
    pub page: Option<ListPage>,
}

/// Keys in scan order, each as a `Set`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListPage {
    pub keys: Vec<KeyEffect>,
    /// The first scan position that is not listed yet; `None` at the end.
    pub next: Option<u32>,
}

/// Records with the same point form an atomic group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FeedRecord {
    pub point: Point,
    pub body: RecordBody,
}

/// An effect, or the end of some slots in this shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RecordBody {
    Effect(Effect),
    /// The migration is committed, and the slots' feed continues in its target. A group of its own.
    Moved {
        migration: MigrationId,
        slots: SlotSet,
    },
}

/// Asks for one page of a `Content::Tree`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TreeRequest {
    /// The stored key.
    pub key: Bytes,
    pub digest: u64,
    /// From 0.
    pub number: u64,
}

/// The answer to a `TreeRequest`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TreeReply {
    /// `piece` is an encoded `shard::pieces::CollectionPiece`.
    Page { piece: Bytes, is_last: bool },
    /// The replica no longer holds that state of the collection.
    Gone,
}
