//! Tells the changes that a tracked read has seen from those that outdate it.
//!
//! Only a key's first read since its last invalidation counts: the client may still cache that reply, and later reads
//! see no older state. Without proof, a change invalidates.

use std::sync::Arc;

use bytes::Bytes;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::feed::{Cause, EffectKind, FeedPosition, KeyEffect, Point, ValueType};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Answer, Database, ShardAnswer, Version};
use raftcache_service::Response;

/// The state that the first read of a tracked key has seen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReadState {
    /// The read has no answer yet.
    Awaited,
    Unknown,
    /// All changes before this position.
    Before(FeedPosition),
    /// This version of the key. A read inside a log entry has no position.
    Version(Database, Version),
}

/// The place of a change in its key's history.
#[derive(Clone, Copy, Debug)]
pub(in crate::resp) struct KeyChange {
    pub(super) position: FeedPosition,
    /// A value of this version, or a higher one, is not older than the change.
    pub(super) seen_from: Option<(Database, Version)>,
}

impl KeyChange {
    pub(in crate::resp) fn new(position: FeedPosition, effect: &KeyEffect) -> Self {
        // A removal carries the version of the removed value.
        let version =
            Version(effect.version.0.saturating_add((effect.kind != EffectKind::Set).into()));
        // A renewed lock keeps its version, and a swapped value has the history of another key.
        let is_ordered = effect.value_type != ValueType::Lock && effect.cause != Cause::SWAPDB;
        KeyChange { position, seen_from: is_ordered.then(|| (Database::of(&effect.key), version)) }
    }
}

impl ReadState {
    pub(super) fn has_seen(self, change: &KeyChange) -> bool {
        match self {
            ReadState::Awaited | ReadState::Unknown => false,
            ReadState::Before(next) => {
                next != change.position && next.has_reached(&change.position)
            }
            ReadState::Version(database, version) => {
                change.seen_from.is_some_and(|(of, from)| of == database && from <= version)
            }
        }
    }
}

/// The reads of the request in flight.
pub(super) struct RequestReads {
    /// The routing table before the request.
    pub(super) table: Arc<RoutingTable>,
    /// The stored keys in order, each with the number of its step if that step reads only this key.
    pub(super) keys: Vec<(Bytes, Option<usize>)>,
}

impl RequestReads {
    /// The state that a step has seen of its key. `table` is the routing table after the request.
    pub(super) fn state_of(
        &self,
        key: &[u8],
        step: usize,
        response: &Response,
        table: &RoutingTable,
    ) -> Option<ReadState> {
        let result = match response {
            Response::Shard(result) => result,
            Response::Multi(results) => results.get(step)?.as_ref().ok()?,
            _ => return None,
        };
        let ShardAnswer::Read { answer, freshness } = result else { return None };
        let slot = slot_of(key);
        let shard = self.table.owner(slot)?;
        // An answer does not name its shard, so its index is of use only if no slot has moved.
        let has_stayed = self.table.migrations.is_empty()
            && self.table.last_migration == table.last_migration
            && table.owner(slot) == Some(shard);
        if has_stayed && freshness.index > 0 {
            let generation = self.table.shards.get(&shard)?.generation;
            let point = Point::after_entry(freshness.index);
            return Some(ReadState::Before(FeedPosition { shard, generation, point }));
        }
        let version = match answer {
            Answer::Value(Some(found)) => found.version,
            Answer::Meta(Some(meta)) => meta.version,
            _ => return None,
        };
        // A follower cluster takes its versions from its source.
        table.follow.role.source.is_none().then(|| ReadState::Version(Database::of(key), version))
    }
}
