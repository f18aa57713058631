//! Fuzz targets (`tests/protocols/fuzz.rs`) for the on-disk formats: log records, snapshot files and the small files of a data
//! directory. Inputs get valid checksums first, as the output of a buggy writer would have.

use std::fmt::Debug;

use bytes::Bytes;
use raftcache_core::types::Level;
use raftcache_core::types::{GroupId, LogKey, NodeId, ReplicaId};

use crate::engine::raft_engine_directory::{self as directory, Directory};
use crate::replicas_started::{SetAside, Sets};
use crate::snapshot::format;
use crate::wal::store_record::{self as record, Head};
use crate::wal::{LogRecord, WalOp};
use crate::{identity, replicas_started, shortened_replicas};

const KEY: LogKey = LogKey { group: GroupId(3), replica: ReplicaId(300) };

/// One valid input of each kind: a byte that names the kind, and its body.
pub fn sound() -> Vec<Vec<u8>> {
    let marker = Bytes::from_static(b"marker");
    let payload = Bytes::from_static(b"payload");
    let ops = [
        WalOp::Append(vec![LogRecord { term: 2, index: 300, tag: 1, payload }]),
        WalOp::TruncateAfter(None),
        WalOp::TruncateAfter(Some(7)),
        WalOp::Purge { index: 5, marker: marker.clone() },
        WalOp::Vote(marker.clone()),
        WalOp::Committed(marker.clone()),
    ];
    let purged = Some((5, marker.clone()));
    let head = Head { first_seq: 9, purged, vote: Some(marker.clone()), committed: None };
    let mut directory = Directory::default();
    directory.add(KEY);
    let end = format::End { meta: marker, chunks: 2, bytes: 300, chain: 7, hash: 9 };
    let aside = LogKey { group: GroupId(3), replica: ReplicaId(200) };
    let set_aside = vec![SetAside { key: aside, at_ms: 1_700_000_000_000 }];
    let sets = Sets { started: [KEY].into(), lost: [KEY].into(), set_aside };
    let kinds: [Vec<u8>; 9] = [
        record::encode_record(KEY, 1, &ops).sealed()[4..].to_vec(),
        record::encode_head(b"k", &head)[4..].to_vec(),
        record::encode_manifest(1, &vec![(KEY, 7)]).sealed()[4..].to_vec(),
        directory.encode()[4..].to_vec(),
        format::encode_header(KEY, "cache").to_vec(),
        format::encode_end(&end).to_vec(),
        identity::encode(Level::MAX, 1 << 70, NodeId(7), 3, Some("boot"), 1)[4..].to_vec(),
        replicas_started::encode(&sets)[4..].to_vec(),
        shortened_replicas::encode(&sets.lost)[4..].to_vec(),
    ];
    (0_u8..).zip(kinds).map(|(kind, body)| [&[kind][..], &body].concat()).collect()
}

/// Asserts that a decoded value survives a round trip. False if decoding failed.
fn round_trips<T: PartialEq + Debug, E>(
    decoded: Result<T, E>,
    again: impl FnOnce(&T) -> Result<T, E>,
) -> bool {
    let Ok(value) = decoded else { return false };
    assert_eq!(again(&value).ok().as_ref(), Some(&value));
    true
}

/// Feeds an input to the parser that its first byte names; true if the input decoded.
///
/// # Panics
///
/// If a decoded value does not survive a round trip.
pub fn take(input: &[u8]) -> bool {
    let Some((kind, body)) = input.split_first() else { return false };
    let sealed = |key: &[u8]| {
        let crc = crc32c::crc32c_append(crc32c::crc32c(key), body);
        [&crc.to_le_bytes()[..], body].concat()
    };
    let small = || [&crc32c::crc32c(body).to_le_bytes()[..], body].concat();
    let bytes = || Bytes::copy_from_slice(body);
    match kind % 9 {
        0 => {
            let key = record::record_key(KEY, 1);
            round_trips(record::decode_record(&key, &sealed(&key)), |ops| {
                record::decode_record(&key, record::encode_record(KEY, 1, ops).sealed())
            })
        }
        1 => round_trips(record::decode_head(b"k", &sealed(b"k")), |head| {
            record::decode_head(b"k", &record::encode_head(b"k", head))
        }),
        2 => {
            let key = record::manifest_key(1);
            round_trips(record::decode_manifest(&key, &sealed(&key)), |manifest| {
                record::decode_manifest(&key, record::encode_manifest(1, manifest).sealed())
            })
        }
        3 => round_trips(Directory::decode(&sealed(directory::KEY)), |directory| {
            Directory::decode(&directory.encode())
        }),
        4 => round_trips(format::decode_header(bytes()), |(key, name)| {
            format::decode_header(format::encode_header(*key, name))
        }),
        5 => {
            let trailer = body.first_chunk().copied();
            let _ = trailer.map(format::decode_trailer);
            let _ = body.first_chunk().copied().map(format::read_frame_head);
            round_trips(format::decode_end(bytes()), |end| {
                format::decode_end(format::encode_end(end))
            })
        }
        6 => identity::decode(small()).is_ok(),
        7 => round_trips(replicas_started::decode(small()), |sets| {
            replicas_started::decode(replicas_started::encode(sets))
        }),
        _ => round_trips(shortened_replicas::decode(small()), |keys| {
            shortened_replicas::decode(shortened_replicas::encode(keys))
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_sound_is_understood() {
        for input in sound() {
            assert!(take(&input), "{input:?}");
        }
        assert!(!take(&[]) && !take(&[0, 9]) && !take(&[6, 9]));
    }
}
