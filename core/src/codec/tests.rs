//! Level 1 is pinned: logs that commit c01588b applied give the same digests, replies and snapshots today (INV-3).
//!
//! A failure means that replicas of two releases would differ. Put the change behind a level; do not write the files
//! again. `tests/fixtures/seeded_logs.rs` wrote them.
//!
//! ```text
//! record = kind u8 | length u32 | body                                   (little-endian)
//! C      = bytes_max u64 | hash_seed u64 | versions_from u64 | slots     first record of a shard
//! E      = digest u64 | hash of the replies u64 | log entry
//! S      = snapshot; a shard's is a K record for each chunk
//! ```

use std::collections::BTreeSet;

use bytes::{Buf, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use super::cluster_record::{decode_entry, encode_command, encode_entry, encode_reply};
use super::log_record::{decode_batch, encode_batch};
use crate::cluster::machine::ClusterMachine;
use crate::shard::machine::{Machine, MachineConfig};
use crate::shard::restore::MachineRestorer;
use crate::shard::snapshot_record::{Chunk, Header, Record, get_record};
use crate::types::Level;
use crate::types::reply_record::put_reply;
use crate::types::{Command, MigrationId, SlotSet};

const SHARDS: [&str; 4] = ["shard-source", "shard-target", "shard-full", "shard-bounds"];
const CONTROLLERS: [&str; 4] =
    ["controller-empty", "controller-empty-forced", "controller-wait", "controller-wait-forced"];
/// The chunk size of the stored snapshots.
const CHUNK_BYTES: usize = 4096;

fn records(mut bytes: Bytes) -> Vec<(u8, Bytes)> {
    let mut records = Vec::new();
    while bytes.has_remaining() {
        let (kind, len) = (bytes.get_u8(), bytes.get_u32_le());
        records.push((kind, bytes.split_to(len as usize)));
    }
    records
}

fn stored(name: &str) -> Vec<(u8, Bytes)> {
    let path = format!("{}/../tests/fixtures/level1/{name}.bin", env!("CARGO_MANIFEST_DIR"));
    records(std::fs::read(&path).expect(&path).into())
}

fn entries(names: [&str; 4]) -> impl Iterator<Item = Bytes> {
    let records = names.into_iter().flat_map(stored);
    records.filter(|(kind, _)| *kind == b'E').map(|(_, body)| body.slice(16..))
}

/// A state machine, seen through its bytes.
trait Pinned: Sized {
    fn restored(snapshot: Bytes) -> Self;
    fn snapshot(&mut self) -> Bytes;
    /// The bytes of a snapshot in a form that is the same on every replica.
    fn canonical(snapshot: Bytes) -> Vec<Bytes> {
        vec![snapshot]
    }
    /// Returns the digest and the hash of the replies.
    fn replay(&mut self, index: u64, entry: Bytes) -> (u64, u64);
}

impl Pinned for Machine {
    fn restored(snapshot: Bytes) -> Self {
        let mut restorer = MachineRestorer::new();
        for (_, chunk) in records(snapshot) {
            restorer.push(chunk).unwrap();
        }
        restorer.finish().unwrap()
    }

    fn snapshot(&mut self) -> Bytes {
        let mut out = Vec::new();
        self.snapshot_begin();
        while let Some(chunk) = self.snapshot_chunk(CHUNK_BYTES) {
            out.push(b'K');
            out.extend(u32::try_from(chunk.len()).unwrap().to_le_bytes());
            out.extend(chunk);
        }
        self.snapshot_end();
        out.into()
    }

    /// Each replica writes cache entries in the order of its own memory, and every release reads them in any order. So
    /// they are sorted here. All other records keep their place.
    fn canonical(snapshot: Bytes) -> Vec<Bytes> {
        let (chunks, mut all) = (records(snapshot), Vec::new());
        for (at, (_, bytes)) in chunks.iter().enumerate() {
            let Chunk { level, tag, sequence, last, records: mut rest } =
                Chunk::open(bytes.clone()).unwrap();
            assert_eq!((level, sequence as usize, last), (Level::ONE, at, at + 1 == chunks.len()));
            assert_eq!(tag, Chunk::open(chunks[0].1.clone()).unwrap().tag);
            while !rest.is_empty() {
                let before = rest.clone();
                let is_entry = if all.is_empty() {
                    assert_eq!(Header::decode(&mut rest, level).unwrap().tag(), tag);
                    false
                } else {
                    matches!(get_record(&mut rest).unwrap(), Record::Entry(_))
                };
                all.push((is_entry, before.slice(..before.len() - rest.len())));
            }
        }
        all.chunk_by_mut(|a, b| a.0 && b.0).for_each(<[_]>::sort);
        all.into_iter().map(|(_, bytes)| bytes).collect()
    }

    fn replay(&mut self, index: u64, entry: Bytes) -> (u64, u64) {
        let batch = decode_batch(entry.clone()).unwrap();
        assert_eq!(encode_batch(&batch), entry, "encoding of entry {index}");
        let (mut replies, mut encoded) = (Vec::new(), BytesMut::new());
        self.apply(&batch, &mut replies);
        replies.iter().for_each(|reply| put_reply(&mut encoded, reply));
        (self.digest(), xxh3_64(&encoded))
    }
}

impl Pinned for ClusterMachine {
    fn restored(snapshot: Bytes) -> Self {
        ClusterMachine::decode_snapshot(&snapshot).unwrap()
    }

    fn snapshot(&mut self) -> Bytes {
        self.encode_snapshot()
    }

    fn replay(&mut self, index: u64, entry: Bytes) -> (u64, u64) {
        let (unix_ms, command) = decode_entry(entry.clone()).unwrap();
        let encoded = encode_entry(unix_ms, encode_command(&command));
        assert_eq!(encoded, entry, "encoding of entry {index}");
        let reply = self.apply(index, unix_ms, command);
        (self.digest(), xxh3_64(&encode_reply(&reply)))
    }
}

/// Replays a log. At each snapshot, one more replica starts from the stored bytes. Returns the number of snapshots.
fn replay_log<M: Pinned>(name: &str, machine: M, records: &[(u8, Bytes)]) -> usize {
    let (mut replicas, mut index) = (vec![machine], 0);
    for (kind, mut body) in records.iter().cloned() {
        if kind == b'S' {
            let written = M::canonical(replicas[0].snapshot());
            assert!(written == M::canonical(body.clone()), "{name}: snapshot after entry {index}");
            replicas.push(M::restored(body));
            continue;
        }
        assert_eq!(kind, b'E');
        index += 1;
        let expected = (body.get_u64_le(), body.get_u64_le());
        for (n, replica) in replicas.iter_mut().enumerate() {
            let found = replica.replay(index, body.clone());
            assert_eq!(found, expected, "{name}: digest and replies of entry {index}, replica {n}");
        }
    }
    assert!(index > 100, "{name}: only {index} entries");
    replicas.len() - 1
}

fn new_shard(mut config: Bytes) -> Machine {
    Machine::new(MachineConfig {
        bytes_max: config.get_u64_le(),
        hash_seed: config.get_u64_le(),
        versions_from: config.get_u64_le(),
        owned: SlotSet::from_bytes(&config).unwrap(),
        migrations_after: MigrationId(0),
        level: Level::ONE,
    })
}

#[test]
fn shards_apply_level_1_as_released() {
    for name in SHARDS {
        let records = stored(name);
        let snapshots = replay_log(name, new_shard(records[0].1.clone()), &records[1..]);
        assert!(snapshots > 0, "{name} has no snapshot");
    }
}

#[test]
fn the_controller_applies_level_1_as_released() {
    let replay = |name| replay_log(name, ClusterMachine::default(), &stored(name));
    assert_eq!(CONTROLLERS.map(replay), [1, 0, 1, 0], "snapshots");
}

#[test]
fn the_stored_logs_have_every_command_of_level_1() {
    let (mut tags, mut steps) = (BTreeSet::new(), Vec::new());
    for write in entries(SHARDS).flat_map(|entry| decode_batch(entry).unwrap().writes) {
        let mut encoded = BytesMut::new();
        write.command.encode(&mut encoded);
        tags.insert(encoded[0]);
        if let Command::Migrate(migrate) = &write.command {
            steps.push(std::mem::discriminant(&migrate.step));
        }
    }
    assert_eq!(tags, (1..=18).chain(24..=31).collect());
    assert_eq!(distinct(steps), 8, "steps of a migration");
    let commands = entries(CONTROLLERS).map(|entry| decode_entry(entry).unwrap().1);
    assert_eq!(distinct(commands.map(|command| std::mem::discriminant(&command))), 20);
}

fn distinct<T: Eq + std::hash::Hash>(items: impl IntoIterator<Item = T>) -> usize {
    items.into_iter().collect::<std::collections::HashSet<T>>().len()
}
