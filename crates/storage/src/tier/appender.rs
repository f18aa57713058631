//! Creates, writes and removes the files of the value log, within its size limit. All calls of `Appender` block.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_core::text::units::size;

use super::read_pool::ReadPool;
use super::segment::{RecordLocation, Segment, ValueRecord};
use super::{Error, TRANSFER_BYTES_MAX, TierSettings};

/// A segment has at most this fraction of `tier.size_max`. Twice as much is reserved for relocation.
const SEGMENTS_MIN: u64 = 32;
/// Segments start at this size and grow with the log, so the largest log has fewer than 400.
const FIRST_SEGMENT_BYTES: u64 = 16 << 20;
/// Left free on the device, which the write-ahead log may share.
const DEVICE_RESERVE_BYTES: u64 = 256 << 20;
/// Most segments that were left after a failed write. Each may have the rest of that write beyond its counted size.
pub(super) const ABANDONED_MAX: usize = 8;

/// The files of a log.
pub(super) struct SegmentList {
    pub(super) settings: TierSettings,
    pub(super) pool: Arc<ReadPool>,
    /// Oldest first. Held briefly.
    segments: Mutex<Vec<Arc<Segment>>>,
}

impl SegmentList {
    pub(super) fn new(settings: TierSettings, pool: ReadPool) -> Self {
        SegmentList { settings, pool: Arc::new(pool), segments: Mutex::default() }
    }

    pub(super) fn all(&self) -> Vec<Arc<Segment>> {
        self.segments.lock().clone()
    }

    pub(super) fn sum(&self, of: fn(&Segment) -> u64) -> u64 {
        self.segments.lock().iter().map(|segment| of(segment)).sum()
    }

    /// The size at which a segment is full.
    pub(super) fn segment_bytes(&self) -> u64 {
        let first = FIRST_SEGMENT_BYTES.min(self.settings.size_max / SEGMENTS_MIN);
        first.max(self.sum(Segment::file_bytes) / SEGMENTS_MIN)
    }

    pub(super) fn update_gauges(&self) {
        let metrics = &self.pool.metrics;
        metrics.values.set(self.sum(Segment::live_records).cast_signed());
        metrics.live_bytes.set(self.sum(Segment::live_bytes).cast_signed());
        metrics.file_bytes.set(self.sum(Segment::file_bytes).cast_signed());
        metrics.file_bytes_max.set(self.settings.size_max.cast_signed());
    }

    /// Deletes a segment that is no longer written. Blocks.
    pub(super) fn remove(&self, segment: &Segment) -> Result<(), Error> {
        match self.pool.disk.remove(&segment.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(write_error(error));
            }
            Ok(()) | Err(_) => self.segments.lock().retain(|other| other.id != segment.id),
        }
        Ok(())
    }
}

fn write_error(error: io::Error) -> Error {
    Error::Write(error.to_string())
}

/// Each has segments of its own. Those of short-lived records become empty without relocation.
#[derive(Clone, Copy)]
pub(super) enum RecordLifetime {
    Unknown,
    Short,
}

pub(super) struct Appender {
    list: Arc<SegmentList>,
    /// By `RecordLifetime`.
    active: [Option<Arc<Segment>>; 2],
    /// Ids of the segments that were left after a failed write.
    abandoned: Vec<u64>,
    last_id: u64,
    buffer: Vec<u8>,
    /// Keeps other nodes out of a real directory.
    _lock: Option<File>,
}

/// Locks the directory itself: it may also be the data directory, whose lock file this process holds.
fn lock(dir: &Path) -> io::Result<File> {
    let locked = File::open(dir).and_then(|file| match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(io::Error::other("in use by another node")),
        Err(TryLockError::Error(error)) => Err(error),
    });
    locked.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", dir.display())))
}

fn file_name(id: u64) -> String {
    format!("raftcache-{id:08}.vlog")
}

fn is_segment(name: &str) -> bool {
    let id = name.trim_matches(|c: char| !c.is_ascii_digit()).parse();
    id.is_ok_and(|id| file_name(id) == name)
}

impl Appender {
    /// Deletes the segments of an earlier process, and no other file.
    pub(super) fn open(list: Arc<SegmentList>) -> io::Result<Self> {
        let (disk, dir) = (&list.pool.disk, &list.settings.dir);
        disk.create_dir(dir)?;
        let _lock = if disk.simulated() { None } else { Some(lock(dir)?) };
        for name in disk.list(dir)?.iter().filter(|name| is_segment(name)) {
            disk.remove(&dir.join(name))?;
        }
        let mut appender = Appender {
            list,
            active: [None, None],
            abandoned: Vec::new(),
            last_id: 0,
            buffer: Vec::new(),
            _lock,
        };
        // A wrong directory must fail the start, not the first write. A full disk may recover.
        match appender.start_segment(RecordLifetime::Unknown) {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error),
            Ok(_) | Err(_) => Ok(appender),
        }
    }

    fn start_segment(&mut self, lifetime: RecordLifetime) -> io::Result<Arc<Segment>> {
        self.last_id += 1;
        let path = self.list.settings.dir.join(file_name(self.last_id));
        let file = self.list.pool.disk.create_scratch(&path)?;
        let segment = Arc::new(Segment::new(self.last_id, path, file, Arc::clone(&self.list.pool)));
        self.list.segments.lock().push(Arc::clone(&segment));
        self.active[lifetime as usize] = Some(Arc::clone(&segment));
        Ok(segment)
    }

    /// Ends the writes to `segment`.
    pub(super) fn seal(&mut self, segment: &Segment) {
        for active in &mut self.active {
            active.take_if(|active| active.id == segment.id);
        }
    }

    /// Continues in a new file, because the end of `segment` may be a bad sector. An empty file is kept as long as
    /// possible, so that the file system does not allocate that sector again.
    fn abandon(&mut self, segment: &Segment) -> Result<(), Error> {
        let mut earlier = self.list.all();
        earlier.retain(|it| self.abandoned.contains(&it.id));
        if earlier.len() >= ABANDONED_MAX {
            let Some(empty) = earlier.iter().find(|it| it.file_bytes() == 0) else { return Ok(()) };
            self.list.remove(empty)?;
        }
        self.abandoned = earlier.iter().map(|it| it.id).chain([segment.id]).collect();
        self.seal(segment);
        Ok(())
    }

    /// Adds a record to `records` for each value, up to the first error.
    pub(super) fn append(
        &mut self,
        values: &[Bytes],
        lifetime: RecordLifetime,
        records: &mut Vec<Arc<ValueRecord>>,
    ) -> Result<(), Error> {
        let TierSettings { dir, size_max, .. } = &self.list.settings;
        let reserve = 2 * size_max / SEGMENTS_MIN;
        let device_reserve = reserve.min(DEVICE_RESERVE_BYTES).max(self.list.segment_bytes());
        let free = self.list.pool.disk.free_bytes(dir).map_err(write_error)?;
        if let Some(free) = free.filter(|free| *free < device_reserve) {
            let why = format!("the disk of tier.dir has {} free", size::print(free >> 10 << 10));
            return Err(Error::Full { why });
        }
        let limit = size_max - reserve;
        while records.len() < values.len() {
            let rest = &values[records.len()..];
            let record_at = |i: usize, at| Arc::new(ValueRecord::new(at, &rest[i]));
            records.extend(self.write(rest, lifetime, limit, record_at)?);
        }
        Ok(())
    }

    /// Writes the `values` of `records` again, and points the records there. May use the reserves.
    pub(super) fn relocate(
        &mut self,
        records: &[Arc<ValueRecord>],
        values: &[Bytes],
    ) -> Result<(), Error> {
        let (mut done, limit) = (0, self.list.settings.size_max);
        while done < values.len() {
            let moved = self.write(&values[done..], RecordLifetime::Unknown, limit, |i, at| {
                records[done + i].relocate(at);
                Arc::clone(&records[done + i])
            })?;
            done += moved.len();
        }
        Ok(())
    }

    /// Writes at least the first of `values` in one call, and keeps all files within `limit` bytes.
    fn write(
        &mut self,
        values: &[Bytes],
        lifetime: RecordLifetime,
        limit: u64,
        record_at: impl Fn(usize, RecordLocation) -> Arc<ValueRecord>,
    ) -> Result<Vec<Arc<ValueRecord>>, Error> {
        let first = values[0].len() as u64;
        let segment_bytes = self.list.segment_bytes().max(first);
        let segment = match &self.active[lifetime as usize] {
            Some(active) if active.file_bytes() + first <= segment_bytes => Arc::clone(active),
            _ => self.start_segment(lifetime).map_err(write_error)?,
        };
        let (start, block) = (segment.file_bytes(), segment.file.block_bytes());
        let free = limit.saturating_sub(self.list.sum(Segment::file_bytes)) / block * block;
        if first > free {
            let why = format!("tier.size_max is {}", size::print(self.list.settings.size_max));
            return Err(Error::Full { why });
        }
        let bytes_max = free.min(segment_bytes - start).min(TRANSFER_BYTES_MAX.max(first));
        let mut bytes = 0;
        let fitting = values.iter().take_while(|value| {
            bytes += value.len() as u64;
            bytes <= bytes_max
        });
        let values = &values[..fitting.count()];
        let written = segment.file.write_at(start, values, &mut self.buffer);
        if written.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::StorageFull) {
            self.abandon(&segment)?;
        }
        written.map_err(|error| Error::Write(format!("{}: {error}", segment.path.display())))?;
        let (mut records, mut offset) = (Vec::with_capacity(values.len()), start);
        for (i, value) in values.iter().enumerate() {
            records.push(record_at(i, RecordLocation { segment: Arc::clone(&segment), offset }));
            offset += value.len() as u64;
        }
        segment.on_write((offset - start).next_multiple_of(block), &records);
        Ok(records)
    }
}
