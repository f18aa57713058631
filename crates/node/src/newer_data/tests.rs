use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use bytes::Bytes;
use raftcache_core::types::{GroupId, LogKey, ReplicaId};
use raftcache_storage::disk::RealDisk;
use raftcache_storage::testing::newer::{raise_snapshot_file, shard_chunk, write_raised};
use raftcache_storage::testing::submit;
use raftcache_storage::wal::{LogRecord, WalOp};

use super::*;
use crate::Environment;
use crate::config::{Config, Durability, WalEngine};

const SHARD: LogKey = LogKey { group: GroupId(1), replica: ReplicaId(7) };
const CONTROLLER: LogKey = LogKey { group: GroupId::CONTROLLER, replica: ReplicaId(1) };
/// A command of the controller in field 200.
const COMMAND: &[u8] = &[0xc2, 0x0c, 0];

/// A directory that was started once.
fn directory(engine: WalEngine) -> (tempfile::TempDir, Config) {
    let (dir, mut config) = (tempfile::tempdir().unwrap(), Config::default());
    (config.node.id, config.node.data_dir) = (1, dir.path().to_owned());
    (config.durability, config.wal.engine) = (Durability::Wal, engine);
    Environment::open(&config).unwrap().1.close().unwrap();
    (dir, config)
}

/// The files below `dir`, except those of an engine: it rewrites them whenever it opens.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() && !path.ends_with("sled") && !path.ends_with("raft-engine") {
            found.extend(contents(&path));
        }
        found.insert(path.clone(), if path.is_dir() { vec![] } else { fs::read(path).unwrap() });
    }
    found
}

/// The second start shows that the first one left the newer data in place.
fn assert_refused(config: &Config, name: &str) {
    let before = contents(&config.node.data_dir);
    for _ in 0..2 {
        let error = format!("{:#}", Environment::open(config).unwrap_err());
        for part in [name, "has format 200, but this build reads at most", "a newer build wrote it"]
        {
            assert!(error.contains(part) && !error.contains("damaged"), "{part} in {error}");
        }
        assert_eq!(contents(&config.node.data_dir), before, "{name}");
    }
}

fn write_snapshot(dir: &Path, key: LogKey, chunk: Bytes) -> PathBuf {
    let files = SnapshotFiles::new(Arc::new(RealDisk), dir).unwrap();
    let mut writer = files.begin(key, files.epoch(key), "test").unwrap();
    writer.append_chunk(chunk).unwrap();
    writer.commit(Bytes::new()).unwrap();
    files.path(key)
}

#[tokio::test]
async fn a_newer_file_refuses_the_start_and_nothing_changes() {
    let (dir, mut config) = directory(WalEngine::RaftEngine);
    for (name, body) in
        [("replicas", &[200][..]), ("shortened", &[200]), ("users", &[200]), ("recovery", COMMAND)]
    {
        let path = dir.path().join(name);
        fs::write(&path, [&crc32c::crc32c(body).to_le_bytes()[..], body].concat()).unwrap();
        assert_refused(&config, path.to_str().unwrap());
        fs::remove_file(path).unwrap();
    }
    // Durability `memory` would delete the snapshots of shards.
    config.durability = Durability::Memory;
    for (name, key, chunk) in [
        ("controller-snapshots", CONTROLLER, Bytes::from_static(&[200])),
        ("snapshots", SHARD, shard_chunk(200)),
    ] {
        let path = write_snapshot(&dir.path().join(name), key, chunk);
        assert_refused(&config, path.to_str().unwrap());
        write_snapshot(&dir.path().join(name), key, Bytes::from_static(&[1]));
        raise_snapshot_file(&path);
        assert_refused(&config, path.to_str().unwrap());
        // With a wrong checksum the same number is damage, which the replica handles.
        let mut bytes = fs::read(&path).unwrap();
        bytes[5] ^= 1;
        fs::write(&path, bytes).unwrap();
    }
    assert_eq!(Environment::open(&config).unwrap().0.incarnation, 2, "no refusal was counted");
}

#[tokio::test]
async fn a_newer_log_entry_refuses_the_start() {
    for (key, tag, payload) in [
        (SHARD, 1, Bytes::from_static(&[200])),
        (SHARD, 200, Bytes::new()),
        (CONTROLLER, 1, cluster_record::encode_entry(1, Bytes::from_static(COMMAND))),
    ] {
        let (_dir, config) = directory(WalEngine::RaftEngine);
        let (environment, data) = Environment::open(&config).unwrap();
        let storage = &environment.storage;
        let slot = storage.shard_wal.as_ref().filter(|_| key == SHARD);
        let store = slot.unwrap_or(&storage.control_wal).get().unwrap();
        store.open(key).unwrap();
        let append = WalOp::Append(vec![LogRecord { term: 1, index: 0, tag, payload }]);
        submit(store.as_ref(), key, append).await.unwrap().unwrap();
        data.close().unwrap();
        assert_refused(&config, &format!("entry 0 of replica {key}"));
    }
}

#[tokio::test]
async fn a_newer_record_refuses_the_start_before_a_damaged_store_is_set_aside() {
    for engine in [WalEngine::RaftEngine, WalEngine::Sled] {
        for part in ["manifest", "head", "record"] {
            let (dir, config) = directory(engine);
            write_raised(&dir.path().join("wal"), engine == WalEngine::Sled, SHARD, part);
            fs::write(dir.path().join("controller/flushed"), "damaged").unwrap();
            assert_refused(&config, part);
        }
    }
}
