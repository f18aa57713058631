//! The file of a few seconds of changes. This is a format: every later build must read it.
//!
//! ```text
//! segment = format u8 | length u32 | header as JSON | CRC-32C of all before | record... | CRC-32C of the records
//! record  = 0 | shard varint | generation varint | length varint | `LogChunk`
//!        or 1 | time varint | length varint | payload of `FUNCTION DUMP`
//! ```
//!
//! A listing reads the times from the names, and opens only the segments with a flush. A restart continues from the
//! last segment's header. Segment 0 is empty, and shows that the changes of a base are not lost as a whole.

use std::fmt;
use std::io;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, ensure};
use bytes::{BufMut as _, Bytes};
use crc32c::{crc32c, crc32c_append};
use raftcache_base::log_backup::{Cut, FlushCut, ShardLog};
use raftcache_core::types::wire::{self, get_bytes, get_u8, get_varint, put_bytes, put_varint};
use raftcache_core::types::{Generation, ShardId};
use raftcache_storage::disk::FileReader;
use serde::{Deserialize, Serialize};

use crate::backup::store::{BackupStore, StoreListing};
use crate::exit::Error;

const FORMAT: u8 = 1;
const WHAT: &str = "segment";
const SUFFIX: &str = ".changes";
/// Far above what is written. A larger file is not read into memory.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// `NUMBER-FIRST-LAST.changes`, or `NUMBER-FIRST-LAST-flush.changes`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SegmentName {
    pub number: u64,
    /// The times of its first and last cut; 0 if it has none.
    pub first_ms: u64,
    pub last_ms: u64,
    pub has_flush: bool,
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flush = if self.has_flush { "-flush" } else { "" };
        write!(f, "{:08}-{}-{}{flush}{SUFFIX}", self.number, self.first_ms, self.last_ms)
    }
}

impl SegmentName {
    fn parse(text: &str) -> Option<Self> {
        let mut fields = text.strip_suffix(SUFFIX)?.split('-');
        let mut number = || fields.next()?.parse().ok();
        let (number, first_ms, last_ms) = (number()?, number()?, number()?);
        let name = SegmentName { number, first_ms, last_ms, has_flush: fields.next().is_some() };
        (name.to_string() == text).then_some(name)
    }

    /// Whether the file is a segment, or the unfinished copy of one.
    pub fn is_ours(file: &str) -> bool {
        let unfinished = || file.strip_prefix('.')?.rsplit_once('.').map(|(name, _)| name);
        Self::parse(unfinished().unwrap_or(file)).is_some()
    }

    pub fn pattern(number: u64) -> String {
        format!("{number:08}-*{SUFFIX}")
    }

    /// The segments of a folder, in the order of their numbers.
    pub fn list(listing: &StoreListing) -> Vec<Self> {
        let mut names = Vec::from_iter(listing.files.iter().filter_map(|name| Self::parse(name)));
        names.sort_unstable();
        names
    }
}

/// The entries of a log that the segments so far can replay.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredLog {
    #[serde(flatten)]
    pub log: ShardLog,
    /// The index of its snapshot, or the one before its first entry.
    pub start: u64,
    pub end: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SegmentHeader {
    /// `Base::id`.
    pub base: u64,
    pub number: u64,
    /// The bytes of the records of all segments up to this one.
    pub total_bytes: u64,
    pub logs: Vec<StoredLog>,
    /// Oldest first. Invariant: `logs` covers each.
    pub cuts: Vec<Cut>,
    pub flushes: Vec<FlushCut>,
}

impl SegmentHeader {
    /// The header of a first segment, whose logs begin after a cut.
    pub fn after(base: u64, cut: &Cut) -> Self {
        let logs =
            cut.shards.iter().map(|at| StoredLog { log: at.log, start: at.index, end: at.index });
        SegmentHeader { base, logs: logs.collect(), ..SegmentHeader::default() }
    }

    /// Makes it the header of the next segment.
    pub fn advance(&mut self) {
        self.number += 1;
        self.cuts.clear();
        self.flushes.clear();
    }

    pub fn name(&self) -> SegmentName {
        let time = |cut: Option<&Cut>| cut.map_or(0, |cut| cut.unix_ms);
        let (first_ms, last_ms) = (time(self.cuts.first()), time(self.cuts.last()));
        SegmentName { number: self.number, first_ms, last_ms, has_flush: !self.flushes.is_empty() }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    /// An encoded `LogChunk`.
    Chunk(ShardLog, Bytes),
    /// The libraries of functions, from this time on.
    Libraries(u64, Bytes),
}

impl Record {
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Record::Chunk(log, chunk) => {
                out.put_u8(0);
                put_varint(out, log.shard.0.into());
                put_varint(out, log.generation.0.into());
                put_bytes(out, chunk);
            }
            Record::Libraries(unix_ms, payload) => {
                out.put_u8(1);
                put_varint(out, *unix_ms);
                put_bytes(out, payload);
            }
        }
    }

    fn decode(input: &mut Bytes) -> anyhow::Result<Self> {
        Ok(match get_u8(input, WHAT)? {
            0 => {
                let shard = ShardId(get_varint(input, WHAT)?.try_into()?);
                let generation = Generation(get_varint(input, WHAT)?.try_into()?);
                Record::Chunk(ShardLog { shard, generation }, get_bytes(input, WHAT)?)
            }
            1 => Record::Libraries(get_varint(input, WHAT)?, get_bytes(input, WHAT)?),
            tag => return Err(wire::Error::Tag { what: WHAT, tag: tag.into() }.into()),
        })
    }
}

#[derive(Debug)]
pub struct Segment {
    pub header: SegmentHeader,
    pub records: Vec<Record>,
}

/// `records` are encoded.
pub fn encode(header: &SegmentHeader, records: &[u8]) -> anyhow::Result<Vec<u8>> {
    let json = serde_json::to_vec(header)?;
    let mut out = Vec::with_capacity(json.len() + records.len() + 13);
    out.put_u8(FORMAT);
    out.put_u32_le(json.len().try_into()?);
    out.put_slice(&json);
    out.put_u32_le(crc32c(&out));
    out.put_slice(records);
    out.put_u32_le(crc32c(records));
    Ok(out)
}

/// A segment that the store has opened, or has failed to.
pub struct OpenedSegment<'a> {
    pub store: &'a Arc<dyn BackupStore>,
    pub base: u64,
    pub name: SegmentName,
    pub file: io::Result<Box<dyn FileReader>>,
}

impl OpenedSegment<'_> {
    pub fn header(self) -> anyhow::Result<SegmentHeader> {
        let OpenedSegment { store, base, name, file } = self;
        with_file(store, &name, file, |file| file.header(&name, base))
    }

    pub fn read(self) -> anyhow::Result<Segment> {
        let OpenedSegment { store, base, name, file } = self;
        with_file(store, &name, file, |file| {
            let header = file.header(&name, base)?;
            let mut input = Bytes::from(file.checked(file.left.saturating_sub(4), 0)?);
            let records =
                std::iter::from_fn(|| (!input.is_empty()).then(|| Record::decode(&mut input)));
            Ok(Segment { header, records: records.collect::<Result<_, _>>()? })
        })
    }
}

/// Names the file in each error, and tells damage from a failure of the store.
fn with_file<T>(
    store: &Arc<dyn BackupStore>,
    name: &SegmentName,
    file: io::Result<Box<dyn FileReader>>,
    read: impl FnOnce(&mut SegmentFile) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let name = name.to_string();
    let opened = file.and_then(|file| Ok(SegmentFile { left: file.len()?, file }));
    opened.map_err(Into::into).and_then(|mut file| read(&mut file)).map_err(|error| {
        let path = store.location().join(&name).display().to_string();
        match (error.downcast_ref::<io::Error>(), error.downcast_ref::<wire::Newer>()) {
            (Some(failure), _) => store.read_failure(&name, failure),
            (_, Some(newer)) => Error::Usage(format!("{path}: {newer}")).into(),
            (None, None) => anyhow!("{path} is damaged: {error:#}"),
        }
    })
}

struct SegmentFile {
    file: Box<dyn FileReader>,
    left: u64,
}

impl SegmentFile {
    fn take(&mut self, bytes: u64) -> anyhow::Result<Vec<u8>> {
        self.left = self.left.checked_sub(bytes).context("it is cut short")?;
        ensure!(bytes <= FILE_BYTES_MAX, "it has more than {FILE_BYTES_MAX} bytes");
        let mut taken = vec![0; bytes as usize];
        self.file.read_exact(&mut taken)?;
        Ok(taken)
    }

    /// Reads bytes and their checksum, which continues `checksum`.
    fn checked(&mut self, bytes: u64, checksum: u32) -> anyhow::Result<Vec<u8>> {
        let taken = self.take(bytes)?;
        ensure!(
            self.take(4)? == crc32c_append(checksum, &taken).to_le_bytes(),
            "its checksum is wrong"
        );
        Ok(taken)
    }

    fn header(&mut self, name: &SegmentName, base: u64) -> anyhow::Result<SegmentHeader> {
        let head = self.take(5)?;
        let json = self.checked(u32::from_le_bytes(head[1..].try_into()?).into(), crc32c(&head))?;
        if head[0] > FORMAT {
            return Err(wire::Newer {
                what: "the segment",
                found: head[0].into(),
                max: FORMAT.into(),
            }
            .into());
        }
        let header: SegmentHeader = serde_json::from_slice(&json)?;
        ensure!(header.base == base, "it belongs to another base");
        ensure!(header.name() == *name, "it was written as {}", header.name());
        Ok(header)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use raftcache_base::log_backup::CutShard;

    use super::*;
    use crate::backup::Location;

    const JSON: &str = r#"{"base":7,"number":0,"total_bytes":0,"logs":[{"shard":2,"generation":1,"start":5,"end":5}],"cuts":[{"unix_ms":9,"shards":[{"shard":2,"generation":1,"index":5,"digest":18446744073709551615}]}],"flushes":[]}"#;

    #[test]
    fn a_segment_keeps_its_bytes_and_any_damage_names_the_file() {
        let log = ShardLog { shard: ShardId(2), generation: Generation(1) };
        let cut =
            Cut { unix_ms: 9, shards: vec![CutShard { log, index: 5, digest: Some(u64::MAX) }] };
        let header = SegmentHeader { cuts: vec![cut.clone()], ..SegmentHeader::after(7, &cut) };
        let (records, mut encoded) =
            ([Record::Chunk(log, "c".into()), Record::Libraries(9, "l".into())], Vec::new());
        records.iter().for_each(|record| record.encode(&mut encoded));
        assert_eq!(encoded, b"\x00\x02\x01\x01c\x01\x09\x01l");
        let bytes = encode(&header, &encoded).unwrap();
        assert_eq!(&bytes[5..][..JSON.len()], JSON.as_bytes());

        let (dir, name) = (tempfile::tempdir().unwrap(), header.name());
        let read = |bytes: &[u8], base| {
            fs::write(dir.path().join("00000000-9-9.changes"), bytes).unwrap();
            let store = &Location::from(dir.path()).store().unwrap();
            let file = store.open(&name.to_string());
            OpenedSegment { store, base, name, file }.read().map_err(|error| error.to_string())
        };
        let segment = read(&bytes, 7).unwrap();
        assert_eq!((segment.header.cuts, &segment.records[..]), (vec![cut], &records[..]));
        assert!(read(&bytes, 8).unwrap_err().contains("another base"));
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 4;
            for damaged in [&flipped[..], &bytes[..at]] {
                assert!(
                    read(damaged, 7).unwrap_err().contains("00000000-9-9.changes is damaged"),
                    "{at}"
                );
            }
        }
    }
}
