//! A damaged record in raft-engine's files costs only its own log, and never fails the store.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use raftcache_base::metrics::Metrics;
use raftcache_core::types::limits::WAL_MANIFESTS_KEPT;
use raftcache_core::types::{GroupId, LogKey, ReplicaId};

use super::reclaim::{
    ENTRY_BYTES, LOG_ENTRIES_MAX, append, disk_bytes_max, open, overwrite, write,
};
use super::wal_suite::{copy_dir, entries, key};
use crate::disk::{Disk as _, RealDisk};
use crate::engine::Engine as _;
use crate::engine::raft_engine_wal::{RaftEngine, RaftEngineWal};
use crate::wal::{Error, FlushMode, LogAccess, LogRecord, Wal, WalOp};

const DAMAGED: LogKey = LogKey { group: GroupId(8), replica: ReplicaId(8) };
const INTACT: LogKey = LogKey { group: GroupId(9), replica: ReplicaId(9) };
const ENTRIES: u64 = 20;
/// The entry of `DAMAGED` that holds `MARK`.
const MARKED: u64 = 10;
const MARK: &[u8] = b"the damage is here";

fn first_file(dir: &Path) -> PathBuf {
    dir.join(RaftEngine::NAME).join("0000000000000001.raftlog")
}

/// Opens and writes both logs.
fn write_logs(wal: &dyn Wal) {
    wal.open(DAMAGED).unwrap();
    wal.open(INTACT).unwrap();
    for index in 0..ENTRIES {
        let marked = LogRecord { term: 1, index, tag: 1, payload: Bytes::from_static(MARK) };
        let op = if index == MARKED { WalOp::Append(vec![marked]) } else { append(index) };
        write(wal, DAMAGED, op).unwrap();
        write(wal, INTACT, append(index)).unwrap();
    }
    // Opening the store reads the last manifests, and so their blocks.
    for _ in 0..WAL_MANIFESTS_KEPT {
        write(wal, INTACT, WalOp::Vote(Bytes::from_static(b"v"))).unwrap();
    }
}

/// Flips a bit of the byte so far before the mark.
fn flip(path: &Path, bytes_before: usize) {
    let bytes = std::fs::read(path).unwrap();
    let at = bytes.windows(MARK.len()).position(|it| it == MARK).unwrap() - bytes_before;
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(&[bytes[at] ^ 0x10], at as u64).unwrap();
}

/// The intact log is whole, and the other is readable up to its damage.
fn assert_only_the_record_is_lost(wal: &dyn Wal) {
    assert_eq!(wal.read(INTACT).unwrap().records, entries(1, 0, ENTRIES, ENTRY_BYTES));
    let mut readable = Vec::new();
    let scanned = wal.scan(DAMAGED, LogAccess::Read, &mut |record| {
        readable.push(record);
        Ok(())
    });
    assert!(matches!(scanned, Err(Error::Damaged { log: DAMAGED, .. })), "{scanned:?}");
    assert_eq!(readable, entries(1, 0, MARKED, ENTRY_BYTES));
}

/// Writes until the first file is reclaimed, and checks the store then and after a restart.
fn assert_reclaims(wal: &RaftEngineWal, dir: &Path) {
    let peak_bytes = overwrite(wal, dir);
    assert!(peak_bytes <= disk_bytes_max(3 * LOG_ENTRIES_MAX + 2 * ENTRIES), "{peak_bytes}");
    wal.wait_reclaimed();
    assert!(!first_file(dir).exists());
    assert_only_the_record_is_lost(wal);
    wal.close().unwrap();
    assert_only_the_record_is_lost(open(dir).as_ref());
}

#[test]
fn files_are_reclaimed_beside_a_damaged_log_that_is_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    write_logs(open(dir.path()).as_ref());
    flip(&first_file(dir.path()), 0);
    let wal = open(dir.path());
    assert!(wal.open(DAMAGED).unwrap_err().is_damage());
    assert_reclaims(&wal, dir.path());
}

#[test]
fn a_log_stays_writable_when_only_the_rewrite_meets_its_damage() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path());
    write_logs(wal.as_ref());
    flip(&first_file(dir.path()), 0);
    assert!(!wal.take_damage());
    overwrite(wal.as_ref(), dir.path());
    wal.wait_reclaimed();
    assert!(wal.take_damage() && !wal.take_damage());
    write(wal.as_ref(), DAMAGED, append(ENTRIES)).unwrap();
    assert_only_the_record_is_lost(wal.as_ref());
    // A snapshot makes the record needless.
    let marker = Bytes::from_static(b"m");
    write(wal.as_ref(), DAMAGED, WalOp::Purge { index: MARKED, marker }).unwrap();
    wal.close().unwrap();
    let records = open(dir.path()).open(DAMAGED).unwrap().records;
    assert_eq!(records, entries(1, MARKED + 1, ENTRIES - MARKED, ENTRY_BYTES));
}

#[test]
fn a_nearly_full_disk_is_freed_beside_a_damaged_log_that_is_set_aside() {
    let (dir, large) = (tempfile::tempdir().unwrap(), key(1, 1));
    let open = || RaftEngineWal::open(dir.path(), Metrics::new(), FlushMode::Always).unwrap();
    write_logs(open().as_ref());
    flip(&first_file(dir.path()), 0);
    let wal = open();
    wal.open(large).unwrap();
    write(wal.as_ref(), large, WalOp::Append(entries(1, 0, 40, 256 << 10))).unwrap();
    let marker = Bytes::from_static(b"m");
    write(wal.as_ref(), large, WalOp::Purge { index: 39, marker }).unwrap();
    wal.shrink(u64::MAX);
    wal.wait_reclaimed();
    assert!(RealDisk.used_bytes(dir.path()).unwrap() < 8 << 20);
    assert_only_the_record_is_lost(wal.as_ref());
}

/// A rewrite packs the records of both logs into one block, as a busy flusher does.
#[test]
fn a_block_loses_only_the_damaged_record_whichever_of_its_bytes_is_hit() {
    let dir = tempfile::tempdir().unwrap();
    let whole = dir.path().join("whole");
    write_logs(open(&whole).as_ref());
    let engine = RaftEngine::open(&whole, &Default::default()).unwrap();
    engine.rewrite_all();
    drop(engine);
    let files = std::fs::read_dir(whole.join(RaftEngine::NAME)).unwrap();
    let has_mark =
        |path: &PathBuf| std::fs::read(path).unwrap().windows(MARK.len()).any(|it| it == MARK);
    let file = files.map(|file| file.unwrap().path()).find(has_mark).unwrap();
    // The entry has 2 bytes of framing and 8 of its number, and the record 11 before the payload.
    for bytes_before in 0..=21 {
        let image = dir.path().join(bytes_before.to_string());
        copy_dir(&whole, &image);
        let wal = open(&image);
        flip(&image.join(file.strip_prefix(&whole).unwrap()), bytes_before);
        if (12..20).contains(&bytes_before) {
            assert_eq!(wal.read(DAMAGED).unwrap().records.len() as u64, ENTRIES);
        } else {
            assert_only_the_record_is_lost(wal.as_ref());
        }
    }
}
