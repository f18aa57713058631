//! A stable external merge sort of byte records. All calls block.
//!
//! The sorted runs share one temporary file, which has no name and so ends with the process. A record in it is
//! `key u64 | length u32 | crc32c u32 | bytes`, little-endian.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

/// The read buffer of each sorted run during a merge.
const READ_BUFFER_BYTES: usize = 16 << 10;
const WRITE_BUFFER_BYTES: usize = 256 << 10;
/// The memory of a buffered record beside its bytes: its place in the list, and the allocator's rounding.
pub(super) const RECORD_OVERHEAD_BYTES: usize = 128;
const HEAD_BYTES: u64 = 16;

type KeyedRecord = (u64, Bytes);
pub(super) type SortedRecords = Box<dyn Iterator<Item = io::Result<KeyedRecord>> + Send>;

#[derive(Clone, Copy, Debug)]
pub(super) struct SortLimits {
    /// Memory for records. A smaller input needs no file.
    pub run_bytes: usize,
    /// Most runs of one merge, at least 2. More runs need another pass, and a second file during it.
    pub runs_max: usize,
}

impl SortLimits {
    /// Whether this input needs a temporary file.
    pub fn spills(self, records: u64, bytes: u64) -> bool {
        let overhead = records.saturating_mul(RECORD_OVERHEAD_BYTES as u64);
        bytes.saturating_add(overhead) > self.run_bytes as u64
    }
}

pub(super) struct RecordSorter {
    limits: SortLimits,
    /// Without one, all records stay in memory.
    temp_dir: Option<PathBuf>,
    buffer: Vec<KeyedRecord>,
    buffer_bytes: u64,
    file: Option<RunFile>,
}

impl RecordSorter {
    pub fn new(limits: SortLimits, temp_dir: Option<PathBuf>) -> Self {
        assert!(limits.runs_max >= 2, "a merge reduces the number of runs");
        RecordSorter { limits, temp_dir, buffer: Vec::new(), buffer_bytes: 0, file: None }
    }

    pub fn push(&mut self, key: u64, record: Bytes) -> io::Result<()> {
        self.buffer_bytes += record.len() as u64;
        self.buffer.push((key, record));
        if let Some(dir) = &self.temp_dir
            && self.limits.spills(self.buffer.len() as u64, self.buffer_bytes)
        {
            let mut file = self.file.take().map_or_else(|| RunFile::create(dir), Ok)?;
            file.append_run(self.take_buffer())?;
            self.file = Some(file);
        }
        Ok(())
    }

    /// The records by ascending key. Those of one key keep their order.
    pub fn finish(mut self) -> io::Result<SortedRecords> {
        let last = self.take_buffer();
        let Some((mut file, dir)) = self.file.zip(self.temp_dir) else { return Ok(last) };
        file.append_run(last)?;
        while file.runs.len() > self.limits.runs_max {
            let mut merged = RunFile::create(&dir)?;
            for runs in file.runs.chunks(self.limits.runs_max) {
                merged.append_run(file.merge(runs)?)?;
            }
            file = merged;
        }
        file.merge(&file.runs)
    }

    fn take_buffer(&mut self) -> SortedRecords {
        self.buffer.sort_by_key(|(key, _)| *key);
        self.buffer_bytes = 0;
        Box::new(std::mem::take(&mut self.buffer).into_iter().map(Ok))
    }
}

struct RunFile {
    file: Arc<File>,
    /// Offsets in the file.
    runs: Vec<Range<u64>>,
}

impl RunFile {
    fn create(dir: &Path) -> io::Result<Self> {
        Ok(RunFile { file: Arc::new(tempfile::tempfile_in(dir)?), runs: Vec::new() })
    }

    fn append_run(&mut self, records: SortedRecords) -> io::Result<()> {
        let start = self.runs.last().map_or(0, |run| run.end);
        let (mut out, mut end) = (BufWriter::with_capacity(WRITE_BUFFER_BYTES, &*self.file), start);
        for record in records {
            let (key, bytes) = record?;
            let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
            out.write_all(&key.to_le_bytes())?;
            out.write_all(&len.to_le_bytes())?;
            out.write_all(&checksum(key, &bytes).to_le_bytes())?;
            out.write_all(&bytes)?;
            end += HEAD_BYTES + u64::from(len);
        }
        self.runs.push(start..end);
        out.flush()
    }

    fn merge(&self, runs: &[Range<u64>]) -> io::Result<SortedRecords> {
        let mut merge = RunMerge::default();
        for (index, run) in runs.iter().enumerate() {
            let reader = RunReader { file: Arc::clone(&self.file), unread: run.clone() };
            merge.runs.push(BufReader::with_capacity(READ_BUFFER_BYTES, reader));
            merge.read_key(index)?;
        }
        Ok(Box::new(std::iter::from_fn(move || merge.next_record().transpose())))
    }
}

fn checksum(key: u64, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&key.to_le_bytes()), bytes)
}

struct RunReader {
    file: Arc<File>,
    unread: Range<u64>,
}

impl Read for RunReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = (self.unread.end - self.unread.start).min(out.len() as u64);
        self.file.read_exact_at(&mut out[..len as usize], self.unread.start)?;
        self.unread.start += len;
        Ok(len as usize)
    }
}

#[derive(Default)]
struct RunMerge {
    runs: Vec<BufReader<RunReader>>,
    /// The next key of each run, and the run's index. The records stay in the file, because each may be long.
    keys: BinaryHeap<Reverse<(u64, usize)>>,
}

impl RunMerge {
    fn read_key(&mut self, index: usize) -> io::Result<()> {
        let run = &mut self.runs[index];
        if !run.fill_buf()?.is_empty() {
            self.keys.push(Reverse((u64::from_le_bytes(read_array(run)?), index)));
        }
        Ok(())
    }

    fn next_record(&mut self) -> io::Result<Option<KeyedRecord>> {
        let Some(Reverse((key, index))) = self.keys.pop() else { return Ok(None) };
        let run = &mut self.runs[index];
        let len = u32::from_le_bytes(read_array(run)?);
        let crc = u32::from_le_bytes(read_array(run)?);
        // The length is not verified yet.
        let mut bytes = Vec::with_capacity(READ_BUFFER_BYTES.min(len as usize));
        run.take(len.into()).read_to_end(&mut bytes)?;
        if bytes.len() != len as usize || checksum(key, &bytes) != crc {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a record is damaged"));
        }
        self.read_key(index)?;
        Ok(Some((key, bytes.into())))
    }
}

fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes).map(|()| bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_is_stable_with_any_number_of_passes() {
        let record = |n: u64| (n * 7919 % 61, Bytes::from(n.to_le_bytes().repeat(n as usize % 50)));
        let input = Vec::from_iter((0..500).map(record).chain([(9, vec![1; 40_000].into())]));
        let mut expected = input.clone();
        expected.sort_by_key(|(key, _)| *key);
        for (run_bytes, runs_max) in [(1 << 20, 2), (50_000, 99), (2_000, 3), (0, 2)] {
            let mut sorter =
                RecordSorter::new(SortLimits { run_bytes, runs_max }, Some(std::env::temp_dir()));
            for (key, record) in input.iter().cloned() {
                sorter.push(key, record).unwrap();
                assert!(
                    sorter.buffer.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() <= run_bytes
                );
            }
            assert_eq!(sorter.file.is_some(), run_bytes < 1 << 20);
            assert!(Vec::from_iter(sorter.finish().unwrap().map(Result::unwrap)) == expected);
        }
    }

    #[test]
    fn a_changed_or_truncated_file_is_an_error() {
        for (offset, is_cut) in (0..HEAD_BYTES + 5).flat_map(|at| [(at, false), (at, true)]) {
            let mut sorter = RecordSorter::new(
                SortLimits { run_bytes: 0, runs_max: 2 },
                Some(std::env::temp_dir()),
            );
            sorter.push(1, "value".into()).unwrap();
            let (file, mut byte) = (&sorter.file.as_ref().unwrap().file, [0]);
            file.read_exact_at(&mut byte, offset).unwrap();
            file.write_all_at(&[!byte[0]], offset).unwrap();
            if is_cut {
                file.set_len(offset).unwrap();
            }
            assert!(sorter.finish().and_then(|mut all| all.next().unwrap()).is_err(), "{offset}");
        }
    }
}
