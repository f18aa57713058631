//! The entries that `XTRIM`, or the trim of an `XADD`, removes.

use std::ops::Range;

use super::acks::IfUnacknowledged;
use super::arguments::StreamWrite;
use super::delivery::RECORDS_EACH;
use crate::collection::{GroupRef, StreamGroupId, StreamId, StreamMut, StreamRef};
use crate::redis::call::Db;
use crate::types::RespValue;

/// Scratch memory of one run, or of one acknowledgement.
const ITEM_BYTES: usize = 24;

#[derive(Default)]
pub(super) struct Trim {
    /// So many entries go from the start.
    oldest: usize,
    /// The ranks of further entries, in ascending order.
    runs: Vec<Range<usize>>,
    acknowledged: Vec<(StreamGroupId, StreamId)>,
}

impl Trim {
    /// Plans the trim that follows the append of `added`. The caller charges the removal of the entries.
    pub(super) fn plan(
        db: &dyn Db,
        write: &StreamWrite<'_>,
        stream: StreamRef<'_>,
        added: Option<StreamId>,
    ) -> Result<Self, RespValue> {
        let mut trim = Trim { oldest: write.entries_to_trim(stream, added), ..Self::default() };
        match write.if_unacknowledged.filter(|_| trim.oldest > 0) {
            Some(IfUnacknowledged::Acknowledge) => trim.acknowledge(db, stream)?,
            Some(IfUnacknowledged::KeepEntry) => trim.keep_needed(db, write, stream, added)?,
            Some(IfUnacknowledged::StaysPending) | None => {}
        }
        Ok(trim)
    }

    pub(super) fn entries(&self) -> usize {
        self.oldest + self.runs.iter().map(Range::len).sum::<usize>()
    }

    /// Returns whether it removed an entry.
    pub(super) fn apply(&self, stream: &mut StreamMut<'_>) -> bool {
        for &(group, id) in &self.acknowledged {
            stream.remove_pending(group, id);
        }
        // From the back, so that the other ranks stay valid.
        let later: usize = self.runs.iter().rev().map(|run| stream.remove_range(run.clone())).sum();
        later + stream.remove_range(0..self.oldest) > 0
    }

    /// `DELREF`.
    fn acknowledge(&mut self, db: &dyn Db, stream: StreamRef<'_>) -> Result<(), RespValue> {
        let Some((last, _)) = stream.range(0..self.oldest.min(stream.len())).next_back() else {
            return Ok(());
        };
        for group in stream.groups() {
            let pending = group.pending(StreamId::MIN..=last);
            db.charge_lookups(1 + (1 + RECORDS_EACH) * pending.len(), 0)?;
            db.charge_scratch(ITEM_BYTES * pending.len())?;
            let trimmed = pending.filter(|entry| stream.get(entry.id).is_some());
            self.acknowledged.extend(trimmed.map(|entry| (group.id, entry.id)));
        }
        Ok(())
    }

    /// `ACKED`. To reach `MAXLEN`, newer entries go in place of those that a group needs.
    fn keep_needed<'a>(
        &mut self,
        db: &dyn Db,
        write: &StreamWrite<'_>,
        stream: StreamRef<'a>,
        added: Option<StreamId>,
    ) -> Result<(), RespValue> {
        let groups = stream.groups().len();
        db.charge_lookups(groups, 0)?;
        let Some(read_by_all) = stream.groups().map(|group| group.position.last_id).min() else {
            return Ok(());
        };
        let mut left = std::mem::take(&mut self.oldest);
        // One pass over each group's pending entries is much faster than a search for each entry of the stream.
        let first = stream.at(0).map(|(id, _)| id).or(added).unwrap_or(StreamId::MIN);
        let ids_of =
            |group: GroupRef<'a>| group.pending(first..=StreamId::MAX).map(|it| it.id).peekable();
        let mut pending = Vec::from_iter(stream.groups().map(ids_of));
        let is_scan = db.shard_level().has_stream_searches();
        for (rank, id) in stream.iter().map(|(id, _)| id).chain(added).enumerate() {
            if left == 0 || id > read_by_all || write.min_id().is_some_and(|min| id >= min) {
                break;
            }
            if is_scan { db.charge_scan(groups, 0) } else { db.charge_lookups(groups, 0) }?;
            let is_pending = pending.iter_mut().any(|ids| {
                while ids.next_if(|next| *next < id).is_some() {}
                ids.peek() == Some(&id)
            });
            if is_pending {
                continue;
            }
            left -= 1;
            match self.runs.last_mut() {
                Some(run) if run.end == rank => run.end += 1,
                _ => {
                    db.charge_scratch(ITEM_BYTES)?;
                    self.runs.push(rank..rank + 1);
                }
            }
        }
        Ok(())
    }
}
