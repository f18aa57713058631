//! A replica's log in memory: its entries, and the handles of those that spilled to the tier.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use openraft::EntryPayload;
use raftcache_core::collection::Relocator;

use crate::log::entry_codec::entry_bytes;
use crate::log::spilled_run::SpilledRun;
use crate::types::{Entry, LogId, Payload, Vote, term_of};

#[derive(Debug, Default)]
pub(crate) struct MemoryLog {
    pub(crate) purged: Option<LogId>,
    /// Invariant: `runs` and then `entries` have contiguous indices, the first follows `purged`.
    runs: VecDeque<SpilledRun>,
    entries: VecDeque<Entry>,
    spilled_bytes: u64,
    resident_bytes: u64,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
}

impl MemoryLog {
    /// Index of the first entry, or where it would go. openraft's storage suite starts a log
    /// anywhere; a recovered log must start at 0 or after its purge marker.
    pub(crate) fn first_index(&self) -> u64 {
        self.runs.front().map_or_else(|| self.first_resident_index(), |run| run.indexes.start)
    }

    fn first_resident_index(&self) -> u64 {
        self.entries.front().map_or_else(|| self.next_index(), |entry| entry.log_id.index)
    }

    /// Id of the last entry, or of the last purged one.
    pub(crate) fn last(&self) -> Option<LogId> {
        let resident = self.entries.back().map(|entry| entry.log_id);
        resident.or_else(|| self.runs.back().map(SpilledRun::last).or(self.purged))
    }

    pub(crate) fn next_index(&self) -> u64 {
        self.last().map_or(0, |id| id.index + 1)
    }

    fn position(&self, index: u64) -> usize {
        let at = index.saturating_sub(self.first_resident_index());
        usize::try_from(at).unwrap_or(usize::MAX).min(self.entries.len())
    }

    /// Position of the first run that ends after `index`.
    fn run_position(&self, index: u64) -> usize {
        self.runs.partition_point(|run| run.indexes.end <= index)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.spilled_bytes + self.resident_bytes
    }

    pub(crate) fn resident_bytes(&self) -> u64 {
        self.resident_bytes
    }

    /// The first entry, unless it has spilled.
    pub(crate) fn oldest(&self) -> Option<&Entry> {
        self.entries.front().filter(|_| self.runs.is_empty())
    }

    pub(crate) fn contains(&self, id: LogId) -> bool {
        match self.runs.get(self.run_position(id.index)) {
            Some(run) => run.indexes.contains(&id.index) && run.term == term_of(&id),
            None => self.entries.get(self.position(id.index)).is_some_and(|e| e.log_id == id),
        }
    }

    /// The last index and the bytes of each run and each resident entry, oldest first.
    pub(crate) fn sizes(&self) -> impl DoubleEndedIterator<Item = (u64, u64)> {
        let runs = self.runs.iter().map(|run| (run.last().index, run.bytes));
        runs.chain(self.entries.iter().map(|entry| (entry.log_id.index, entry_bytes(entry))))
    }

    /// The bytes of the runs and entries that end after `index`. Counts from the nearer end.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        if index >= self.first_index().midpoint(self.next_index()) {
            return self
                .sizes()
                .rev()
                .take_while(|(last, _)| *last > index)
                .map(|size| size.1)
                .sum();
        }
        let before = self.sizes().take_while(|(last, _)| *last <= index);
        self.bytes() - before.map(|size| size.1).sum::<u64>()
    }

    /// The first `bytes_max` bytes of `range`, but at least one run or entry. The entries follow the runs.
    pub(crate) fn slice(&self, range: Range<u64>, bytes_max: u64) -> (Vec<SpilledRun>, Vec<Entry>) {
        let mut bytes = 0;
        let mut fits = |more: u64| {
            bytes += more;
            bytes == more || bytes <= bytes_max
        };
        let mut runs = Vec::new();
        for run in self.runs.range(self.run_position(range.start)..) {
            let mut run = run.clone();
            run.indexes = run.indexes.start.max(range.start)..run.indexes.end.min(range.end);
            if run.indexes.is_empty() || !fits(run.bytes) {
                return (runs, Vec::new());
            }
            runs.push(run);
        }
        let (from, to) = (self.position(range.start), self.position(range.end));
        let wanted = self.entries.range(from..to.max(from));
        let count = wanted.take_while(|entry| fits(entry_bytes(entry))).count();
        (runs, self.entries.range(from..from + count).cloned().collect())
    }

    /// The oldest resident entries, up to the one that reaches `bytes`.
    pub(crate) fn oldest_resident(&self, bytes: u64) -> Vec<Entry> {
        let mut taken = 0;
        let oldest = self.entries.iter().take_while(|entry| {
            let is_needed = taken < bytes;
            taken += entry_bytes(entry);
            is_needed
        });
        oldest.cloned().collect()
    }

    /// Replaces the oldest resident entries by `run`, unless they were dropped during its write. Logs that share one
    /// log id are equal up to it (the Log Matching Property), so the last id decides.
    pub(crate) fn on_spilled(&mut self, mut run: SpilledRun) {
        let first = self.first_resident_index();
        if run.indexes.contains(&first) && self.contains(run.last()) {
            run.indexes.start = first;
            self.drop_resident(0..self.position(run.indexes.end));
            self.spilled_bytes += run.bytes;
            self.runs.push_back(run);
        }
    }

    /// Copies resident entries below `end` to new allocations (docs/adr/0008). Returns the next `end`.
    /// It goes backwards, so that appends cannot prolong a pass.
    pub(crate) fn relocate(&mut self, end: u64, step: &mut Relocator) -> Option<u64> {
        let end = self.position(end);
        for entry in self.entries.range_mut(..end).rev() {
            // Also if it is shared: the entries of one frame share its block.
            if let EntryPayload::Normal(Payload(payload)) = &mut entry.payload
                && step.admits(payload.len(), true)
            {
                *payload = Bytes::copy_from_slice(payload);
            }
            if step.is_spent() {
                return Some(entry.log_id.index);
            }
        }
        None
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        let follows = self.last().is_none_or(|last| last.index + 1 == entry.log_id.index);
        assert!(follows, "entries are appended without holes");
        self.resident_bytes += entry_bytes(&entry);
        self.entries.push_back(entry);
    }

    /// Drops the entries from `index` on.
    pub(crate) fn truncate_from(&mut self, index: u64) {
        self.drop_resident(self.position(index)..self.entries.len());
        let kept = self.runs.partition_point(|run| run.indexes.start < index);
        self.drop_runs(kept..self.runs.len());
        if let Some(run) = self.runs.back_mut() {
            run.indexes.end = run.indexes.end.min(index);
        }
    }

    /// Drops the entries up to and including `id`.
    pub(crate) fn purge(&mut self, id: LogId) {
        let next = id.index + 1;
        self.drop_resident(0..self.position(next));
        let len = self.entries.len();
        if len < self.entries.capacity() / 16 {
            self.entries.shrink_to(4 * len);
        }
        self.drop_runs(0..self.run_position(next));
        if let Some(run) = self.runs.front_mut() {
            run.indexes.start = run.indexes.start.max(next);
        }
        if self.purged.is_none_or(|purged| purged.index < id.index) {
            self.purged = Some(id);
        }
    }

    fn drop_resident(&mut self, positions: Range<usize>) {
        self.resident_bytes -= self.entries.drain(positions).map(|e| entry_bytes(&e)).sum::<u64>();
    }

    fn drop_runs(&mut self, positions: Range<usize>) {
        self.spilled_bytes -= self.runs.drain(positions).map(|run| run.bytes).sum::<u64>();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    #[test]
    fn a_pass_frees_the_blocks_of_its_entries_and_ends_although_the_log_grows() {
        let entry = |index, payload| Entry {
            log_id: log_id(1, index),
            payload: EntryPayload::Normal(Payload(payload)),
        };
        let (frame, mut log) = (Bytes::from_iter(0..100), MemoryLog::default());
        let part = |index: u64| frame.slice(index as usize * 10..).slice(..10);
        (0..10).for_each(|index| log.push(entry(index, part(index))));
        let ends = std::iter::successors(Some(u64::MAX), |end| {
            log.push(entry(log.next_index(), Bytes::from(vec![0; 1_000])));
            log.relocate(*end, &mut Relocator::new(700))
        });
        assert_eq!(Vec::from_iter(ends), [u64::MAX, 10, 7, 4, 1]);
        assert!(frame.is_unique());
        let expected = Vec::from_iter((0..10).map(|index| entry(index, part(index))));
        assert_eq!(log.slice(0..10, u64::MAX).1, expected);
    }
}
