//! A group's `entries-read` and `lag`. Both count entries that were ever added, so a deletion can make them unknown. They
//! are unknown in the same cases as in Redis 8 (<https://redis.io/docs/latest/commands/xinfo-groups/>).

use crate::collection::{GroupPosition, StreamId, StreamMeta, StreamRef};

/// What a stream knows about the entries that it has had.
pub(in crate::redis) struct StreamCounts {
    meta: StreamMeta,
    len: u64,
    first_id: Option<StreamId>,
}

impl StreamCounts {
    pub(in crate::redis) fn of(stream: StreamRef<'_>) -> Self {
        let first_id = stream.at(0).map(|(id, _)| id);
        StreamCounts { meta: stream.meta(), len: stream.len() as u64, first_id }
    }

    /// The position after the delivery of the next entry.
    pub(super) fn advance(&self, from: GroupPosition, to: StreamId) -> GroupPosition {
        let is_trimmed = self.first_id > Some(from.last_id);
        let counted = self.trusted_count(from).filter(|_| !is_trimmed);
        let entries_read = counted.map(|read| read.saturating_add(1));
        GroupPosition { last_id: to, entries_read: entries_read.or_else(|| self.added_up_to(to)) }
    }

    /// Negative if `XSETID` has lowered the count of added entries.
    pub(super) fn lag(&self, position: GroupPosition) -> Option<i64> {
        let passed = position.last_id.max(self.meta.max_deleted_id);
        if self.first_id.is_none_or(|first| passed < first) {
            return Some(self.len as i64);
        }
        let read = self.trusted_count(position).or_else(|| self.added_up_to(position.last_id))?;
        Some(self.meta.entries_added.wrapping_sub(read) as i64)
    }

    /// The group's own count, unless a deletion may lie ahead of it.
    fn trusted_count(&self, position: GroupPosition) -> Option<u64> {
        let deleted = self.meta.max_deleted_id;
        position.entries_read.filter(|_| deleted == StreamId::MIN || deleted < position.last_id)
    }

    /// Known only at the two ends of the stream.
    fn added_up_to(&self, id: StreamId) -> Option<u64> {
        let StreamMeta { last_id, entries_added, max_deleted_id } = self.meta;
        if id == last_id {
            return Some(entries_added);
        }
        (self.first_id == Some(id) && max_deleted_id < id)
            .then(|| entries_added.saturating_sub(self.len) + 1)
    }
}
