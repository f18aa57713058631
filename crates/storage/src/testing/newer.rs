//! Writes files as a newer build would: with format 200 and correct checksums.

use std::path::Path;

use bytes::Bytes;
use raftcache_core::types::LogKey;

use crate::engine::raft_engine_wal::RaftEngine;
use crate::engine::sled_wal::Sled;
use crate::engine::{Change, Engine, Numbered, WriteLevel};
use crate::snapshot::format::{FRAME_HEAD_BYTES, Kind, MAGIC, frame_head};
use crate::wal::store_record as record;

/// A chunk of a shard's snapshot, without records.
pub fn shard_chunk(format: u8) -> Bytes {
    let body = [&b"RCSN"[..], &[format], &[0; 13]].concat();
    [&body[..], &crc32c::crc32c(&body).to_le_bytes()].concat().into()
}

/// Raises the format in the header and in the trailer of a snapshot file.
pub fn raise_snapshot_file(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[FRAME_HEAD_BYTES + MAGIC.len() - 1] = 200;
    *bytes.last_mut().unwrap() = 200;
    let len = usize::from(bytes[1]);
    let (head, _) = frame_head(Kind::Header, 0, &bytes[FRAME_HEAD_BYTES..][..len]);
    bytes[..FRAME_HEAD_BYTES].copy_from_slice(&head);
    std::fs::write(path, bytes).unwrap();
}

fn raised(key: &[u8]) -> Vec<u8> {
    [&crc32c::crc32c_append(crc32c::crc32c(key), &[200]).to_le_bytes()[..], &[200]].concat()
}

/// Writes the first batch of an empty store, with a newer "manifest", "head" or "record".
pub fn write_raised(path: &Path, sled: bool, log: LogKey, part: &str) {
    let numbered = |key: &[u8]| Numbered::of_sealed(1, &raised(key));
    let value = match part {
        "record" => numbered(&record::record_key(log, 1)),
        _ => record::encode_record(log, 1, &[]),
    };
    let mut changes = vec![Change::Record { log, seq: 1, value }];
    if part == "head" {
        changes.push(Change::Cut { log, seqs: 1..1, head: raised(&record::log_key(log)) });
    }
    let value = match part {
        "manifest" => numbered(&record::manifest_key(1)),
        _ => record::encode_manifest(1, &vec![(log, 1)]),
    };
    changes.push(Change::Manifest { batch: 1, keep_from: 1, value });
    match sled {
        true => write::<Sled>(path, changes),
        false => write::<RaftEngine>(path, changes),
    }
}

fn write<E: Engine>(path: &Path, changes: Vec<Change>) {
    E::open(path, &E::Sizes::default()).unwrap().write(changes, WriteLevel::Device).unwrap();
    let mark = crate::wal::flush_mark::FlushMark::open(&path.join("flushed"), true);
    mark.unwrap().advance(1).unwrap();
}
