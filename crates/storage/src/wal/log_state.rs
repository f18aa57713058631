//! The runtime state of one log: which records the engine holds, and which of them are still needed.

use std::collections::VecDeque;

use raftcache_core::types::LogKey;

use crate::engine::{Change, LogPart};
use crate::wal::log_image::{LogImage, check_append};
use crate::wal::store_record::{self as record, Head};
use crate::wal::{Error, LogRecord, Recovered, VisitRecord, WalOp};

/// Bytes of entries after which a record is closed and the next begun. Well below sled's segment
/// of 16 MiB: a larger value becomes a file of its own, with a flush of its own.
const RECORD_BYTES_MAX: usize = 128 * 1024;
/// Records without a live entry are deleted in groups of this size, or at a purge.
const DELETABLE_MAX: usize = 64;

/// One log of a store.
///
/// Invariant: `live` are the records `first_seq..next_seq` of the store, so
/// `first_seq + live.len() == next_seq`.
#[derive(Debug)]
pub(crate) struct LogState {
    key: LogKey,
    head: Head,
    next_seq: u64,
    live: VecDeque<LiveRecord>,
    /// Invariant: the sum of the bytes in `live`.
    live_bytes: u64,
    last_index: Option<u64>,
    /// Set by the first failure; every later change fails with it.
    poison: Option<Error>,
}

/// A record that the engine holds.
#[derive(Debug)]
struct LiveRecord {
    /// Highest index of an entry in it, `None` if it holds none.
    highest_index: Option<u64>,
    bytes: u64,
}

fn highest_index(ops: &[WalOp]) -> Option<u64> {
    let of = |op: &WalOp| match op {
        WalOp::Append(records) => records.iter().map(|r| r.index).max(),
        _ => None,
    };
    ops.iter().filter_map(of).max()
}

fn entry_bytes(record: &LogRecord) -> usize {
    record.payload.len() + 20
}

/// Packs changes into records of about `RECORD_BYTES_MAX`, keeping their order.
fn pack(ops: Vec<WalOp>) -> Vec<Vec<WalOp>> {
    let mut packed = Vec::new();
    let mut open: Vec<WalOp> = Vec::new();
    let mut bytes = 0;
    for op in ops {
        let WalOp::Append(records) = op else {
            open.push(op);
            continue;
        };
        let mut part = Vec::new();
        for record in records {
            let more = entry_bytes(&record);
            if bytes + more > RECORD_BYTES_MAX && bytes > 0 {
                if !part.is_empty() {
                    open.push(WalOp::Append(std::mem::take(&mut part)));
                }
                packed.push(std::mem::take(&mut open));
                bytes = 0;
            }
            bytes += more;
            part.push(record);
        }
        open.push(WalOp::Append(part));
    }
    if !open.is_empty() {
        packed.push(open);
    }
    packed
}

impl LogState {
    /// An empty log.
    pub(crate) fn fresh(key: LogKey) -> Self {
        let head = Head { first_seq: 1, purged: None, vote: None, committed: None };
        let live = VecDeque::new();
        LogState { key, head, next_seq: 1, live, live_bytes: 0, last_index: None, poison: None }
    }

    /// Bytes of the records that the engine must keep.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    fn push_record(&mut self, ops: &[WalOp], sealed: &[u8]) {
        let bytes = sealed.len() as u64;
        self.live.push_back(LiveRecord { highest_index: highest_index(ops), bytes });
        self.live_bytes += bytes;
        self.next_seq += 1;
    }

    /// Sequence number of the last record, 0 if there never was one.
    pub(crate) fn last_seq(&self) -> u64 {
        self.next_seq - 1
    }

    pub(crate) fn last_index(&self) -> Option<u64> {
        self.last_index
    }

    pub(crate) fn poison(&mut self, error: Error) {
        self.poison.get_or_insert(error);
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        self.poison.clone().map_or(Ok(()), Err)
    }

    /// Appends the engine changes for `ops` to `changes`. Fails, changing nothing, if the log is poisoned or the
    /// entries do not continue it.
    pub(crate) fn plan(&mut self, ops: Vec<WalOp>, changes: &mut Vec<Change>) -> Result<(), Error> {
        self.check()?;
        self.check_order(&ops)?;
        let mut purges = false;
        for op in &ops {
            purges |= matches!(op, WalOp::Purge { .. });
            self.track(op);
        }
        for packed in pack(ops) {
            let (log, seq) = (self.key, self.next_seq);
            let value = record::encode_record(log, seq, &packed);
            self.push_record(&packed, value.sealed());
            changes.push(Change::Record { log, seq, value });
        }
        self.delete_old(purges, changes);
        assert_eq!(
            self.head.first_seq + self.live.len() as u64,
            self.next_seq,
            "records of a log are contiguous"
        );
        Ok(())
    }

    fn purge_index(&self) -> Option<u64> {
        self.head.purged.as_ref().map(|(index, _)| *index)
    }

    /// The last index of the log after `op`.
    fn last_after(
        last: Option<u64>,
        floor: Option<u64>,
        op: &WalOp,
    ) -> Result<Option<u64>, String> {
        match op {
            WalOp::Append(records) => {
                if let (Some(first), Some(floor)) = (records.first(), floor)
                    && first.index <= floor
                {
                    return Err(format!("entry {} is purged already", first.index));
                }
                check_append(last, None, records)
            }
            WalOp::TruncateAfter(after) => Ok(last.min(*after).max(floor)),
            WalOp::Purge { index, .. } => Ok(last.max(Some(*index))),
            WalOp::Vote(_) | WalOp::Committed(_) => Ok(last),
        }
    }

    fn check_order(&self, ops: &[WalOp]) -> Result<(), Error> {
        let mut last = self.last_index;
        let mut floor = self.purge_index();
        for op in ops {
            last = Self::last_after(last, floor, op).map_err(|detail| Error::Refused {
                detail: format!("{}: append out of order: {detail}", self.key),
            })?;
            if let WalOp::Purge { index, .. } = op {
                floor = floor.max(Some(*index));
            }
        }
        Ok(())
    }

    fn track(&mut self, op: &WalOp) {
        self.last_index = Self::last_after(self.last_index, self.purge_index(), op)
            .expect("check_order accepted the same changes");
        match op {
            WalOp::Append(_) | WalOp::TruncateAfter(_) => {}
            WalOp::Purge { index, marker } => {
                if self.purge_index().is_none_or(|present| *index >= present) {
                    self.head.purged = Some((*index, marker.clone()));
                }
            }
            WalOp::Vote(vote) => self.head.vote = Some(vote.clone()),
            WalOp::Committed(committed) => self.head.committed = Some(committed.clone()),
        }
    }

    /// Deletes the oldest records whose entries are all purged. Their vote, commit index and purge are kept in the
    /// head, which is written in the same batch. Replaying the later records over the head gives the same state.
    fn delete_old(&mut self, purges: bool, changes: &mut Vec<Change>) {
        let floor = self.purge_index();
        let deletable = self.live.iter().take_while(|record| record.highest_index <= floor).count();
        if deletable == 0 || (!purges && deletable < DELETABLE_MAX) {
            return;
        }
        let first = self.head.first_seq;
        self.live_bytes -= self.live.drain(..deletable).map(|record| record.bytes).sum::<u64>();
        self.head.first_seq += deletable as u64;
        let head = record::encode_head(&record::log_key(self.key), &self.head);
        changes.push(Change::Cut { log: self.key, seqs: first..self.head.first_seq, head });
    }
}

/// Rebuilds a log from the parts that `Engine::read` yields.
pub(crate) struct Replay<'a> {
    state: LogState,
    image: LogImage,
    fresh: bool,
    /// Takes the entries in place of `image`.
    sink: Option<VisitRecord<'a>>,
}

impl<'a> Replay<'a> {
    pub(crate) fn new(key: LogKey) -> Self {
        Replay { state: LogState::fresh(key), image: LogImage::default(), fresh: true, sink: None }
    }

    /// Keeps no entries: see `Wal::scan`.
    pub(crate) fn streaming(key: LogKey, sink: VisitRecord<'a>) -> Self {
        Replay { sink: Some(sink), ..Replay::new(key) }
    }

    fn apply(&mut self, op: WalOp, damaged: impl Fn(String) -> Error) -> Result<(), Error> {
        let Some(sink) = &mut self.sink else { return self.image.apply(op).map_err(damaged) };
        let floor = self.image.purge_index();
        let last = self.state.last_index.max(floor);
        if let WalOp::Append(records) = op {
            self.state.last_index = check_append(last, floor, &records).map_err(damaged)?;
            return records.into_iter().filter(|r| Some(r.index) > floor).try_for_each(sink);
        }
        self.state.last_index = LogState::last_after(last, floor, &op).map_err(&damaged)?;
        self.image.apply(op).map_err(damaged)
    }

    /// Applies the next part; `Damaged` if it is corrupt or out of sequence.
    pub(crate) fn visit(&mut self, stored: LogPart<'_>) -> Result<(), Error> {
        self.fresh = false;
        let log = self.state.key;
        let damaged = |detail: String| Error::Damaged { log, detail };
        match stored {
            LogPart::Head(value) => {
                let head = record::decode_head(&record::log_key(log), value)
                    .map_err(|e| e.of_value(Some(log), "head", damaged))?;
                if head.first_seq == 0 {
                    return Err(damaged("head: sequence number 0".to_owned()));
                }
                self.state.next_seq = head.first_seq;
                self.image = head.clone().into();
                self.state.head = head;
            }
            LogPart::Record(seq, value) => {
                let expected = self.state.next_seq;
                if seq != expected {
                    return Err(damaged(format!("record {expected} missing, {seq} found")));
                }
                let ops = record::decode_record(&record::record_key(log, seq), value)
                    .map_err(|e| e.of_value(Some(log), &format!("record {seq}"), damaged))?;
                self.state.push_record(&ops, value);
                for op in ops {
                    self.apply(op, |e| damaged(format!("record {seq}: {e}")))?;
                }
            }
        }
        Ok(())
    }

    /// Returns the flusher's state and the Raft layer's view of the log.
    pub(crate) fn finish(self) -> (LogState, Recovered) {
        let Replay { mut state, image, fresh, .. } = self;
        state.head.purged.clone_from(&image.purged);
        state.head.vote.clone_from(&image.vote);
        state.head.committed.clone_from(&image.committed);
        state.last_index = state.last_index.max(image.last_index());
        (state, Recovered { fresh, ..image.into_recovered() })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn append(from: u64, count: u64, bytes: usize) -> WalOp {
        let payload = Bytes::from(vec![7; bytes]);
        let record = |index| LogRecord { term: 1, index, tag: 1, payload: payload.clone() };
        WalOp::Append((from..from + count).map(record).collect())
    }

    #[test]
    fn packing_keeps_order_and_bounds_what_stands_together() {
        let third = RECORD_BYTES_MAX / 3;
        let vote = || WalOp::Vote(Bytes::from_static(b"v"));
        let ops = vec![append(0, 2, third), vote(), append(2, 7, third), append(9, 1, 4 * third)];
        let packed = pack(ops);
        let mut image = LogImage::default();
        for ops in &packed {
            let bytes = |op: &WalOp| match op {
                WalOp::Append(records) => records.iter().map(entry_bytes).sum(),
                _ => 0,
            };
            let total: usize = ops.iter().map(bytes).sum();
            assert!(total <= RECORD_BYTES_MAX || highest_index(ops) == Some(9), "{total}");
            for op in ops.clone() {
                assert_ne!(op, WalOp::Append(Vec::new()));
                image.apply(op).unwrap();
            }
        }
        assert_eq!(image.records.len(), 10);
        assert_eq!(packed.len(), 6);
    }
}
