//! Collects chunks and cuts into segments. A cut enters one only with all the entries before it.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use anyhow::bail;
use raftcache_base::log_backup::{Cut, CutShard, FlushCut};
use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::task::spawn_blocking;
use raftcache_core::text::units::size;

use crate::backup::changes::segment::{self, Record, SegmentHeader, StoredLog};
use crate::backup::store::BackupStore;
use crate::exit::Error;

/// A segment is written once it has so many bytes.
const SEGMENT_BYTES: usize = 4 << 20;
/// Cuts that wait for their entries, and as many flushes.
const WAITING_MAX: usize = 600;
/// A directory keeps this much free, or a tenth of its disk: a node may need the same disk.
const FREE_BYTES_MIN: u64 = 512 << 20;

#[derive(Debug)]
pub(super) enum Arrival {
    /// With the log's new extent, unless the record is an unfinished part of a snapshot, or no chunk.
    Record(Record, Option<StoredLog>),
    /// With a time before it was taken.
    Cut(Cut, Instant),
    Flush(FlushCut),
}

#[derive(Debug)]
pub(super) struct SegmentWriter {
    store: Arc<dyn BackupStore>,
    /// Of the next segment.
    pub header: SegmentHeader,
    records: Vec<u8>,
    cuts: VecDeque<(Cut, Instant)>,
    flushes: VecDeque<FlushCut>,
    /// The time of the base, or a little earlier.
    since_ms: u64,
    /// Invariant: the times of the cuts only grow, even if the nodes' clocks differ.
    last_ms: u64,
    /// When the newest cut in a header was asked for.
    pub newest_cut: Option<Instant>,
}

impl SegmentWriter {
    /// `times_ms` go from the base to the last stored cut.
    pub fn new(
        store: Arc<dyn BackupStore>,
        header: SegmentHeader,
        times_ms: RangeInclusive<u64>,
    ) -> Self {
        let (since_ms, last_ms) = times_ms.into_inner();
        let (records, cuts, flushes) = Default::default();
        SegmentWriter { store, header, records, cuts, flushes, since_ms, last_ms, newest_cut: None }
    }

    pub fn add(&mut self, arrival: Arrival) {
        match arrival {
            Arrival::Record(record, extent) => {
                record.encode(&mut self.records);
                if let Some(extent) = extent {
                    self.header.logs.retain(|other| other.log != extent.log);
                    self.header.logs.push(extent);
                }
            }
            Arrival::Cut(cut, asked_at) => {
                self.cuts.drain(..self.cuts.len().saturating_sub(WAITING_MAX));
                self.cuts.push_back((cut, asked_at));
            }
            // The nodes tell each new reader of all flushes that they remember.
            Arrival::Flush(flush) if flush.cut.unix_ms < self.since_ms => {}
            Arrival::Flush(flush) => {
                self.flushes.drain(..self.flushes.len().saturating_sub(WAITING_MAX));
                self.flushes.push_back(flush);
            }
        }
        self.admit_covered();
    }

    fn admit_covered(&mut self) {
        let logs = &self.header.logs;
        let is_stored = |at: &CutShard| {
            logs.iter().any(|stored| {
                stored.log == at.log && (stored.start..=stored.end).contains(&at.index)
            })
        };
        let is_covered = |cut: &Cut| cut.shards.iter().all(is_stored);
        // An earlier cut that is not covered by now has lost a shard's log.
        let count = self.cuts.iter().rposition(|(cut, _)| is_covered(cut)).map_or(0, |at| at + 1);
        for (cut, asked_at) in self.cuts.drain(..count).filter(|(cut, _)| is_covered(cut)) {
            self.last_ms = cut.unix_ms.max(self.last_ms + 1);
            self.header.cuts.push(Cut { unix_ms: self.last_ms, ..cut });
            self.newest_cut = Some(asked_at);
        }
        self.flushes.retain(|flush| {
            let is_covered = is_covered(&flush.cut);
            if is_covered && !self.header.flushes.contains(flush) {
                self.header.flushes.push(flush.clone());
            }
            !is_covered
        });
    }

    pub fn is_full(&self) -> bool {
        self.records.len() >= SEGMENT_BYTES
    }

    pub fn has_flush(&self) -> bool {
        !self.header.flushes.is_empty()
    }

    /// Writes the segment, unless it is empty. Returns the time of the last cut so far.
    pub async fn write(&mut self) -> anyhow::Result<u64> {
        if self.records.is_empty() && self.header.cuts.is_empty() && !self.has_flush() {
            return Ok(self.last_ms);
        }
        self.header.total_bytes += self.records.len() as u64;
        let (name, bytes) =
            (self.header.name().to_string(), segment::encode(&self.header, &self.records)?);
        let store = Arc::clone(&self.store);
        let write = move || {
            store.location().directory().map_or(Ok(()), |dir| check_free_space(dir, 0))?;
            store.write(&name, &bytes)
        };
        spawn_blocking(write).await??;
        self.records.clear();
        self.header.advance();
        Ok(self.last_ms)
    }
}

/// Fails unless the directory can take so many bytes, and keep its reserve.
pub(super) fn check_free_space(dir: &Path, bytes: u64) -> anyhow::Result<()> {
    let disk = rustix::fs::statvfs(dir)
        .map_err(|error| Error::Unavailable(format!("cannot use {}: {error}", dir.display())))?;
    let needed = bytes + FREE_BYTES_MIN.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 10);
    if disk.f_bavail.saturating_mul(disk.f_frsize) < needed {
        let (dir, needed) = (dir.display(), size::print_rounded(needed));
        bail!(Error::Unavailable(format!(
            "{dir} has less than {needed} free; free space, or lower --retain"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use raftcache_base::log_backup::ShardLog;
    use raftcache_base::runtime::clock::now;
    use raftcache_core::types::{Generation, ShardId};

    use super::*;
    use crate::backup::Location;

    #[test]
    fn a_cut_waits_for_the_entries_of_all_its_shards() {
        let log = |shard| ShardLog { shard: ShardId(shard), generation: Generation(1) };
        let cut = |unix_ms, indexes: &[u64]| {
            let shards = (0..).zip(indexes).map(|(shard, &index)| CutShard {
                log: log(shard),
                index,
                digest: None,
            });
            Cut { unix_ms, shards: shards.collect() }
        };
        let extend = |shard, start, end| {
            Arrival::Record(
                Record::Chunk(log(shard), "".into()),
                Some(StoredLog { log: log(shard), start, end }),
            )
        };
        let header = SegmentHeader::after(1, &cut(10, &[5, 5]));
        let mut writer =
            SegmentWriter::new(Location::from("unused").store().unwrap(), header, 10..=10);
        let flush = FlushCut { database: None, is_partial: false, cut: cut(25, &[7, 6]) };
        for (arrival, times, has_flush) in [
            (Arrival::Cut(cut(20, &[6, 6]), now()), &[][..], false),
            (Arrival::Flush(flush), &[], false),
            (extend(0, 5, 9), &[], false),
            (extend(1, 5, 6), &[20], true),
            // The snapshot of the new shard is newer than this cut.
            (Arrival::Cut(cut(30, &[8, 6, 3]), now()), &[20], true),
            // Another node took this one, with a clock that is behind.
            (Arrival::Cut(cut(15, &[9, 6, 4]), now()), &[20], true),
            (extend(2, 4, 4), &[20, 21], true),
        ] {
            writer.add(arrival);
            assert_eq!(Vec::from_iter(writer.header.cuts.iter().map(|cut| cut.unix_ms)), times);
            assert_eq!(writer.has_flush(), has_flush);
        }
    }
}
