//! A process that is killed in the middle of writing keeps everything it acknowledged (INV-2).
//!
//! Until its exec, a child holds every file lock of its parent, also one that the parent has closed meanwhile. Many unit
//! tests reopen a locked directory, so these tests cannot share their process. They take `ALONE` for the same reason.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftcache_base::metrics::Metrics;
use raftcache_core::types::{GroupId, LogKey, ReplicaId};
use raftcache_storage::engine::raft_engine_wal::{RaftEngineWal, Sizes};
use raftcache_storage::engine::sled_wal::SledWal;
use raftcache_storage::wal::{FlushMode, LogRecord, Wal, WalOp};

static ALONE: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

const DIR: &str = "RAFTCACHE_TEST_WAL_DIR";
const LOGS: u64 = 4;

const MODE: &str = "RAFTCACHE_TEST_WAL_MODE";
const ENGINE: &str = "RAFTCACHE_TEST_WAL_ENGINE";

/// Files are closed and given back all the time.
const SMALL: Sizes = Sizes { file_bytes: 8 << 10, purge_bytes: 16 << 10 };

fn key(replica: u64) -> LogKey {
    LogKey { group: GroupId(1), replica: ReplicaId(replica) }
}

fn record_at(index: u64) -> LogRecord {
    LogRecord { term: 1, index, tag: 1, payload: Bytes::from(vec![index as u8; 400]) }
}

fn write(wal: &dyn Wal, replica: u64, op: WalOp) {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    wal.submit(key(replica), op, Box::new(move |result| drop(sender.send(result))));
    receiver.blocking_recv().unwrap().unwrap();
}

fn open(path: &Path, engine: &str, mode: &str) -> Arc<dyn Wal> {
    let mode = match mode {
        "always" => FlushMode::Always,
        // So long that no flush to the device comes to its help.
        _ => FlushMode::Every(Duration::from_secs(3600)),
    };
    match engine {
        "sled" => SledWal::open(path, Metrics::new(), mode).unwrap(),
        "raft-engine" => RaftEngineWal::open(path, Metrics::new(), mode).unwrap(),
        _ => RaftEngineWal::open_with(path, Metrics::new(), mode, &SMALL).unwrap(),
    }
}

/// Writes for ever in `$RAFTCACHE_TEST_WAL_DIR`, printing each acknowledged entry; only a child of
/// the test below runs it.
#[test]
#[ignore = "run by a_killed_process_keeps_what_it_acknowledged"]
fn child_that_writes_until_it_is_killed() {
    let dir = std::env::var(DIR).unwrap();
    let engine = std::env::var(ENGINE).unwrap();
    let wal = open(Path::new(&dir), &engine, &std::env::var(MODE).unwrap());
    let out = Arc::new(parking_lot::Mutex::new(std::io::stdout()));
    let threads: Vec<_> = (1..=LOGS)
        .map(|replica| {
            let (wal, out) = (Arc::clone(&wal), Arc::clone(&out));
            std::thread::spawn(move || {
                let found = wal.open(key(replica)).unwrap();
                let purged = found.purged.as_ref().map_or(0, |p| p.0 + 1);
                let start = found.records.last().map_or(purged, |r| r.index + 1);
                for index in start..=u64::MAX {
                    let op = WalOp::Append(vec![record_at(index)]);
                    write(wal.as_ref(), replica, op);
                    writeln!(out.lock(), "acknowledged {replica} {index}").unwrap();
                    if index % 50 == 49 {
                        let marker = Bytes::from_static(b"m");
                        let op = WalOp::Purge { index: index - 20, marker };
                        write(wal.as_ref(), replica, op);
                    }
                }
            })
        })
        .collect();
    for thread in threads {
        thread.join().unwrap();
    }
}

#[test]
fn a_killed_process_keeps_what_it_acknowledged() {
    kill_and_look("sled", "always");
}

#[test]
fn a_killed_process_keeps_what_it_acknowledged_before_the_device_has_it() {
    kill_and_look("sled", "every");
}

#[test]
fn a_killed_process_keeps_what_it_acknowledged_on_raft_engine() {
    kill_and_look("raft-engine", "always");
    kill_and_look("raft-engine, small files", "always");
}

#[test]
fn a_killed_process_keeps_what_it_acknowledged_before_the_device_has_it_on_raft_engine() {
    kill_and_look("raft-engine", "every");
}

fn kill_and_look(engine: &str, mode: &str) {
    let _alone = ALONE.lock();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("wal");
    let mut total = 0;
    for round in 1..=6u64 {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "wal_kill::child_that_writes_until_it_is_killed"])
            .args(["--ignored", "--nocapture", "--test-threads=1"])
            .env(DIR, &path)
            .env(MODE, mode)
            .env(ENGINE, engine)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut acknowledged = [None; LOGS as usize + 1];
        let mut count = 0;
        for line in BufReader::new(child.stdout.take().unwrap()).lines() {
            let line = line.unwrap();
            let mut words = line.split(' ').skip_while(|w| *w != "acknowledged").skip(1);
            if let (Some(replica), Some(index)) = (words.next(), words.next()) {
                let replica: usize = replica.parse().unwrap();
                acknowledged[replica] = Some(index.parse::<u64>().unwrap());
                count += 1;
                if count == 150 * round {
                    // What it prints until it is dead is read as well.
                    child.kill().unwrap();
                }
            }
        }
        assert!(!child.wait().unwrap().success());
        total += count;
        let wal = open(&path, engine, mode);
        for replica in 1..=LOGS {
            let found = wal.open(key(replica)).unwrap();
            let last = found.records.last().map(|r| r.index);
            let acknowledged = acknowledged[replica as usize];
            assert!(last >= acknowledged, "log {replica}: {last:?} < {acknowledged:?}");
            for record in &found.records {
                assert_eq!(*record, record_at(record.index));
            }
        }
        wal.close().unwrap();
    }
    println!("{engine}, {mode}: {total} acknowledged entries, 6 kills, none lost");
}
