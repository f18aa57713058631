//! Consecutive log entries of one term, stored as one record of the value log.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use raftcache_core::shard::tiered::ColdRecord;
use raftcache_core::types::wire;
use raftcache_storage::tier;

use crate::log::entry_codec::{decode_parts, entry_bytes, payload_parts};
use crate::types::{Entry, LogId, log_id, term_of};

/// A larger entry is a run by itself.
const RUN_BYTES_MAX: u64 = 256 * 1024;
/// openraft replays 64 entries at a time, and each read decodes the whole run.
const RUN_ENTRIES_MAX: usize = 256;

/// A clone stays readable after the log has dropped the run.
#[derive(Clone, Debug)]
pub(crate) struct SpilledRun {
    record: Arc<dyn ColdRecord>,
    /// Index of the record's first entry.
    base: u64,
    pub(crate) term: u64,
    /// The entries that are still in the log. Invariant: not empty, and all are in the record.
    pub(crate) indexes: Range<u64>,
    /// The size of all entries in the record, which is freed as a whole.
    pub(crate) bytes: u64,
}

impl SpilledRun {
    /// Splits consecutive entries into runs.
    pub(crate) fn split(entries: &[Entry]) -> Vec<&[Entry]> {
        let (mut runs, mut rest) = (Vec::new(), entries);
        while let Some((first, others)) = rest.split_first() {
            let mut bytes = entry_bytes(first);
            let fitting = others.iter().take(RUN_ENTRIES_MAX - 1).take_while(|entry| {
                bytes += entry_bytes(entry);
                bytes <= RUN_BYTES_MAX && term_of(&entry.log_id) == term_of(&first.log_id)
            });
            let (run, later) = rest.split_at(1 + fitting.count());
            runs.push(run);
            rest = later;
        }
        runs
    }

    /// Only this process reads the record, so the encoding has no version.
    pub(crate) fn encode(entries: &[Entry]) -> Bytes {
        let bytes: u64 = entries.iter().map(entry_bytes).sum();
        let mut out = BytesMut::with_capacity(usize::try_from(bytes).unwrap_or(0));
        for (tag, payload) in entries.iter().map(payload_parts) {
            out.put_u8(tag);
            wire::put_bytes(&mut out, &payload);
        }
        out.freeze()
    }

    /// `record` holds the encoded `entries`, which are one run of `split`.
    pub(crate) fn new(entries: &[Entry], record: Arc<dyn ColdRecord>) -> Self {
        let first = entries.first().expect("a run has entries").log_id;
        SpilledRun {
            record,
            base: first.index,
            term: term_of(&first),
            indexes: first.index..first.index + entries.len() as u64,
            bytes: entries.iter().map(entry_bytes).sum(),
        }
    }

    pub(crate) fn last(&self) -> LogId {
        log_id(self.term, self.indexes.end - 1)
    }

    /// Reads the entries of `indexes`.
    pub(crate) async fn read(&self) -> io::Result<Vec<Entry>> {
        let bytes = tier::read_record(&self.record).await.map_err(io::Error::other)?;
        self.decode(bytes).map_err(io::Error::other)
    }

    fn decode(&self, mut input: Bytes) -> Result<Vec<Entry>, wire::Error> {
        let mut entries = Vec::new();
        for index in self.base..self.indexes.end {
            let tag = wire::get_u8(&mut input, "entry tag")?;
            let payload = wire::get_bytes(&mut input, "entry")?;
            if index >= self.indexes.start {
                entries.push(decode_parts(log_id(self.term, index), tag, payload)?);
            }
        }
        Ok(entries)
    }
}
