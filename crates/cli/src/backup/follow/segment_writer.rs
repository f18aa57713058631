//! Collects chunks and cuts into segments. A cut enters one only with all the entries before it.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use raftcache_base::log_backup::{Cut, CutShard, FlushCut};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task::spawn_blocking;
use raftcache_core::text::units::size;

use super::cluster_reader::Gap;
use crate::backup::changes::segment::{self, Record, SegmentHeader, StoredLog};
use crate::backup::changes::{Base, CUT_DISTANCE_MS_MAX, Changes};
use crate::backup::store::BackupStore;
use crate::exit::Error;

/// A segment is written once it has so many bytes.
const SEGMENT_BYTES: usize = 4 << 20;
/// Cuts that wait for their entries, and as many flushes.
pub(super) const WAITING_MAX: usize = 600;
/// A cut that is further from the last waits for the cuts that the nodes may have kept, because the stored times only grow.
const HOLE_MS_MIN: u64 = 3_000;
const HOLE_PATIENCE: Duration = Duration::from_secs(4);
/// A directory keeps this much free, or a tenth of its disk: a node may need the same disk.
const FREE_BYTES_MIN: u64 = 512 << 20;

#[derive(Debug)]
pub(super) enum Arrival {
    /// With the log's new extent, unless the record is an unfinished part of a snapshot, or no chunk.
    Record(Record, Option<StoredLog>),
    /// With a time before it was taken.
    Cut(Cut, Instant),
    /// The recent cuts of one node, whoever has asked for them.
    KeptCuts(Vec<Cut>),
    Flush(FlushCut),
}

#[derive(Debug)]
struct WaitingCut {
    cut: Cut,
    asked_at: Instant,
    arrived_at: Instant,
}

#[derive(Debug)]
pub(super) struct SegmentWriter {
    store: Arc<dyn BackupStore>,
    /// Of the next segment.
    pub header: SegmentHeader,
    records: Vec<u8>,
    cuts: VecDeque<WaitingCut>,
    /// By their times. Each is stored only between two other cuts, so a wrong clock cannot end the changes through it.
    kept: BTreeMap<u64, Cut>,
    flushes: VecDeque<FlushCut>,
    /// The time of the base, or a little earlier.
    since_ms: u64,
    /// The newest cut so far. Invariant: their times only grow, even if the nodes' clocks differ.
    last: Cut,
    /// The reason why later cuts need a new base.
    pub gap: Option<Gap>,
    /// When the newest cut in a header was asked for.
    pub newest_cut: Option<Instant>,
}

impl SegmentWriter {
    /// `last` is the last stored cut, or that of the base.
    pub fn new(
        store: Arc<dyn BackupStore>,
        header: SegmentHeader,
        since_ms: u64,
        last: Cut,
    ) -> Self {
        let (records, cuts, kept, flushes) = Default::default();
        SegmentWriter {
            store,
            header,
            records,
            cuts,
            kept,
            flushes,
            since_ms,
            last,
            gap: None,
            newest_cut: None,
        }
    }

    /// Begins the changes of a base with an empty segment, by which a reader knows if all of them are lost. Blocks.
    pub fn begin(store: Arc<dyn BackupStore>, base: &Base) -> anyhow::Result<Self> {
        let mut header = SegmentHeader::after(base.id, &base.cut);
        store.write(&header.name().to_string(), &segment::encode(&header, &[])?)?;
        header.advance();
        Ok(SegmentWriter::new(store, header, base.cut.unix_ms, base.cut.clone()))
    }

    /// Continues after the last segment. Blocks.
    pub fn resume(changes: &Changes) -> anyhow::Result<Self> {
        changes.check_none_missing()?;
        let mut header = changes.read(changes.segments.last().expect("none is missing"))?.header;
        header.advance();
        let (base, with_cut) =
            (&changes.base.cut, changes.segments.iter().rfind(|name| name.last_ms > 0));
        let last =
            with_cut.map(|name| changes.header(name)).transpose()?.and_then(|mut it| it.cuts.pop());
        let last = last.filter(|cut| cut.unix_ms > base.unix_ms).unwrap_or_else(|| base.clone());
        Ok(SegmentWriter::new(Arc::clone(&changes.store), header, base.unix_ms, last))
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
                self.cuts.push_back(WaitingCut { cut, asked_at, arrived_at: now() });
            }
            Arrival::KeptCuts(cuts) => {
                self.kept.extend(cuts.into_iter().map(|cut| (cut.unix_ms, cut)));
                self.kept = self.kept.split_off(&self.last.unix_ms);
                while self.kept.len() > WAITING_MAX {
                    self.kept.pop_last();
                }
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
        while let Some(at) = self.cuts.iter().position(|waiting| is_covered(&waiting.cut)) {
            // An earlier cut that is not covered by now has lost a shard's log.
            self.cuts.drain(..at);
            let WaitingCut { cut: asked, asked_at, arrived_at } = &self.cuts[0];
            let mut later = self.kept.range(self.last.unix_ms + 1..).map(|(_, kept)| kept);
            let kept = later.find(|kept| {
                kept.unix_ms < asked.unix_ms
                    && kept.follows(&self.last)
                    && asked.follows(kept)
                    && is_covered(kept)
            });
            let cut = kept.unwrap_or(asked).clone();
            let distance_ms = cut.unix_ms.saturating_sub(self.last.unix_ms);
            if distance_ms > HOLE_MS_MIN && arrived_at.elapsed() < HOLE_PATIENCE {
                break;
            }
            // A name tells only the ends of a segment, so a hole must lie between two.
            if distance_ms > CUT_DISTANCE_MS_MAX && !self.header.cuts.is_empty() {
                break;
            }
            // Otherwise all cuts would get a wrong time until the clock has caught up.
            let by_ms = self.last.unix_ms.saturating_sub(cut.unix_ms);
            if by_ms > CUT_DISTANCE_MS_MAX {
                self.gap = Some(Gap::ClockWentBack { by_ms });
                break;
            }
            if let Some(loss) = FlushCut::of_loss(&self.last, &cut) {
                eprintln!("warning: {}; raftcache backup list shows the time before", loss.scope());
                self.header.flushes.push(loss);
            }
            self.last = Cut { unix_ms: cut.unix_ms.max(self.last.unix_ms + 1), ..cut };
            self.header.cuts.push(self.last.clone());
            if kept.is_none() {
                self.newest_cut = Some(*asked_at);
                self.cuts.pop_front();
            }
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

    pub fn is_remote(&self) -> bool {
        self.store.is_remote()
    }

    /// Writes the segment, unless it is empty. Returns the time of the last cut so far. A failure changes nothing.
    pub async fn write(&mut self) -> anyhow::Result<u64> {
        if self.records.is_empty() && self.header.cuts.is_empty() && !self.has_flush() {
            return Ok(self.last.unix_ms);
        }
        let total_bytes = self.header.total_bytes + self.records.len() as u64;
        let header = SegmentHeader { total_bytes, ..self.header.clone() };
        let (name, bytes) = (header.name().to_string(), segment::encode(&header, &self.records)?);
        let store = Arc::clone(&self.store);
        let write = move || {
            store.location().directory().map_or(Ok(()), |dir| check_free_space(dir, 0))?;
            store.write(&name, &bytes)
        };
        if let Err(error) = spawn_blocking(write).await? {
            // A client of S3 sends nothing more after an outage. Its late request has the same name and bytes as a retry.
            self.store = self.store.location().store()?;
            return Err(error);
        }
        self.records.clear();
        self.header = header;
        self.header.advance();
        Ok(self.last.unix_ms)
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
    use raftcache_core::types::{Generation, ShardId};

    use super::*;
    use crate::backup::Location;

    fn log(shard: u16) -> ShardLog {
        ShardLog { shard: ShardId(shard), generation: Generation(1) }
    }

    fn cut(unix_ms: u64, indexes: &[u64]) -> Cut {
        let at = |(shard, &index)| CutShard { log: log(shard), index, digest: None };
        Cut { unix_ms, shards: (0..).zip(indexes).map(at).collect() }
    }

    fn writer_after(base: Cut) -> SegmentWriter {
        let store = Location::from("unused").store().unwrap();
        SegmentWriter::new(store, SegmentHeader::after(1, &base), base.unix_ms, base)
    }

    #[test]
    fn a_clock_that_was_far_ahead_ends_the_changes() {
        let mut writer = writer_after(cut(3_599_000, &[5]));
        writer.add(Arrival::Cut(cut(3_600_000, &[5]), now()));
        assert!(writer.gap.is_none());
        writer.add(Arrival::Cut(cut(2_000, &[5]), now()));
        assert!(matches!(writer.gap, Some(Gap::ClockWentBack { by_ms: 3_598_000 })));
        assert_eq!(writer.header.cuts.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn kept_cuts_fill_a_hole_in_any_order_unless_their_clock_was_wrong() {
        let mut writer = writer_after(cut(1_000, &[5]));
        writer.header.logs[0].end = 9;
        for arrival in [
            Arrival::Cut(cut(11_000, &[8]), now()),
            Arrival::KeptCuts(vec![cut(7_000, &[7]), cut(9_000, &[8]), cut(11_000, &[8])]),
            Arrival::KeptCuts(vec![cut(6_000, &[9]), cut(8_000, &[6]), cut(3_600_000, &[8])]),
            Arrival::KeptCuts(vec![cut(500, &[5]), cut(3_000, &[6]), cut(5_000, &[6])]),
            Arrival::Cut(cut(12_000, &[8]), now()),
        ] {
            writer.add(arrival);
        }
        let times = Vec::from_iter(writer.header.cuts.iter().map(|cut| cut.unix_ms));
        assert_eq!(times, [3_000, 5_000, 7_000, 9_000, 11_000, 12_000]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cut_after_a_hole_waits_for_the_next_segment() {
        let mut writer = writer_after(cut(10, &[5]));
        for unix_ms in [1_000, 2_000, 9_000] {
            writer.add(Arrival::Cut(cut(unix_ms, &[5]), now()));
        }
        tokio::time::advance(HOLE_PATIENCE).await;
        writer.admit_covered();
        assert_eq!(writer.header.name().to_string(), "00000000-1000-2000.changes");
        writer.header.advance();
        writer.add(Arrival::Cut(cut(10_000, &[5]), now()));
        assert_eq!(writer.header.name().to_string(), "00000001-9000-10000.changes");
    }

    #[test]
    fn a_cut_waits_for_the_entries_of_all_its_shards() {
        let extend = |shard, start, end| {
            Arrival::Record(
                Record::Chunk(log(shard), "".into()),
                Some(StoredLog { log: log(shard), start, end }),
            )
        };
        let mut writer = writer_after(cut(10, &[5, 5]));
        let flush = FlushCut::new(None, false, cut(25, &[7, 6]));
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
