//! Levels 1 to 6 are pinned: logs that their releases applied give the same digests, replies and snapshots today (INV-3).
//!
//! A failure means that replicas of two releases would differ. Put the change behind a level; do not write the files
//! again. `tests/fixtures/seeded_logs/` wrote them.
//!
//! These are not unit tests, because those run with smaller pages and steps than the server.
//!
//! ```text
//! record = kind u8 | length u32 | body                                   (little-endian)
//! C      = bytes_max u64 | hash_seed u64 | versions_from u64 | slots     first record of a shard
//! E      = digest u64 | hash of the replies u64 | log entry
//! L      = level u8                                                      after C, if the shard starts below the log's level
//! G      = SetEviction                                                   the genesis, after C
//! F      = hash of the answer u64 | call of the change feed
//! S      = snapshot: a K record for each chunk, or the one chunk of a controller of level 1
//! ```
#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

#[cfg(feature = "testing")]
mod forced_rules;
mod level6;

use std::collections::BTreeSet;
use std::iter::{from_fn, once};

use bytes::{Buf, Bytes, BytesMut};
use raftcache_core::cluster::machine::{ClusterMachine, StoredScripts};
use raftcache_core::codec::cluster_record::{
    decode_entry, encode_command, encode_entry, encode_reply,
};
use raftcache_core::codec::feed_frames::{
    FeedAnswer, FeedCall, decode_call, encode_answer, encode_call,
};
use raftcache_core::codec::part_record::ShardEntry;
use raftcache_core::redis::command_table::row_of;
use raftcache_core::redis::row::Run;
use raftcache_core::shard::machine::{Machine, MachineConfig};
use raftcache_core::shard::snapshot::record::{Chunk, Header, Record, get_record};
use raftcache_core::shard::snapshot::restore::{MachineRestorer, SnapshotScanner};
use raftcache_core::types::Level;
use raftcache_core::types::reply::reply_record::put_reply;
use raftcache_core::types::{Command, MigrationId, SlotSet};
use xxhash_rust::xxh3::xxh3_64;

/// The chunk size of the stored snapshots.
const CHUNK_BYTES: usize = 4096;
/// The id of the read that checks a `JSON.MSET` over several shards. It runs only on overlays.
const MSET_CHECK: u16 = 725;
/// Begins the names of the logs that the release of level 5 wrote at lower levels, one for each rule.
const OLDER: &str = "older-";

fn records(mut bytes: Bytes) -> Vec<(u8, Bytes)> {
    let mut records = Vec::new();
    while bytes.has_remaining() {
        let (kind, len) = (bytes.get_u8(), bytes.get_u32_le());
        records.push((kind, bytes.split_to(len as usize)));
    }
    records
}

fn chunk_records(chunks: impl Iterator<Item = Bytes>) -> Bytes {
    let record = |chunk: Bytes| {
        [&b"K"[..], &u32::try_from(chunk.len()).unwrap().to_le_bytes(), &chunk].concat()
    };
    Vec::from_iter(chunks.map(record)).concat().into()
}

/// The logs of a level whose names start with `prefix`. From level 2 on, they are compressed.
fn stored(level: Level, prefix: &str) -> impl Iterator<Item = (String, Vec<(u8, Bytes)>)> {
    let directory = format!("{}/../../tests/fixtures/level{}", env!("CARGO_MANIFEST_DIR"), level.0);
    let files = std::fs::read_dir(&directory).expect(&directory);
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    BTreeSet::from_iter(names.filter(|name| name.starts_with(prefix))).into_iter().map(
        move |name| {
            let mut bytes = std::fs::read(format!("{directory}/{name}")).unwrap();
            if name.ends_with(".zst") {
                bytes = zstd::decode_all(&bytes[..]).unwrap();
            }
            (name, records(bytes.into()))
        },
    )
}

fn entries(level: Level, prefix: &str) -> impl Iterator<Item = Bytes> {
    let records = stored(level, prefix).flat_map(|(_, records)| records);
    records.filter(|(kind, _)| *kind == b'E').map(|(_, body)| body.slice(16..))
}

/// A state machine, seen through its bytes.
trait Pinned: Sized {
    fn restored(snapshot: Bytes) -> Self;
    fn snapshot(&mut self) -> Bytes;
    /// The bytes of a snapshot in a form that is the same on every replica.
    fn canonical(snapshot: Bytes) -> Vec<Bytes>;
    /// The encoded answer to a call of the change feed.
    fn feed_answer(&self, _call: Bytes) -> Bytes {
        unreachable!("only shards have a feed")
    }
    /// Returns the digest and the hash of the replies.
    fn replay(&mut self, index: u64, entry: Bytes) -> (u64, u64);
}

impl Pinned for Machine {
    fn restored(snapshot: Bytes) -> Self {
        let (mut restorer, mut scanner) = (MachineRestorer::new(), SnapshotScanner::default());
        for (_, chunk) in records(snapshot) {
            scanner.push(chunk.clone()).unwrap();
            restorer.push(chunk).unwrap();
        }
        scanner.finish().unwrap();
        restorer.finish().unwrap()
    }

    fn snapshot(&mut self) -> Bytes {
        self.snapshot_begin();
        let out = chunk_records(from_fn(|| self.snapshot_chunk(CHUNK_BYTES)));
        self.snapshot_end();
        out
    }

    fn feed_answer(&self, encoded: Bytes) -> Bytes {
        let call = decode_call(encoded.clone()).unwrap();
        assert_eq!(encode_call(&call), encoded);
        encode_answer(&Ok(match call {
            FeedCall::Read(_, request) => {
                FeedAnswer::Read(self.read_feed_where(&request, &mut |_| true).fill_blocking())
            }
            FeedCall::Tree(request) => FeedAnswer::Tree(self.read_tree(&request)),
        }))
    }

    /// Each replica writes cache entries in the order of its own memory, and every release reads them in any order. So
    /// they are sorted here, the consecutive pages of a large collection as one.
    /// All other records keep their place.
    fn canonical(snapshot: Bytes) -> Vec<Bytes> {
        let (chunks, mut all) = (records(snapshot), Vec::<(bool, Vec<u8>)>::new());
        let mut paged_key = None;
        for (at, (_, bytes)) in chunks.iter().enumerate() {
            let Chunk { level, tag, sequence, last, records: mut rest } =
                Chunk::open(bytes.clone()).unwrap();
            assert_eq!((sequence as usize, last), (at, at + 1 == chunks.len()));
            assert_eq!(tag, Chunk::open(chunks[0].1.clone()).unwrap().tag);
            while !rest.is_empty() {
                let before = rest.clone();
                let (is_entry, key) = if all.is_empty() {
                    assert_eq!(Header::decode(&mut rest, level).unwrap().tag(), tag);
                    (false, None)
                } else {
                    match get_record(&mut rest).unwrap() {
                        Record::Page(page) => (true, Some(page.entry.parts().key.to_vec())),
                        other => (matches!(other, Record::Entry(_)), None),
                    }
                };
                if key.is_none() || key != paged_key {
                    all.push((is_entry, Vec::new()));
                }
                all.last_mut().unwrap().1.extend(&before[..before.len() - rest.len()]);
                paged_key = key;
            }
        }
        all.chunk_by_mut(|a, b| a.0 && b.0).for_each(<[_]>::sort);
        // The magic number and the format.
        all.push((false, chunks[0].1[..5].to_vec()));
        all.into_iter().map(|(_, bytes)| bytes.into()).collect()
    }

    fn replay(&mut self, index: u64, entry: Bytes) -> (u64, u64) {
        let decoded = ShardEntry::decode(entry.clone()).unwrap();
        assert!(decoded.encode() == entry, "encoding of entry {index}");
        let (mut replies, mut encoded) = (Vec::new(), BytesMut::new());
        self.apply_entry(index, decoded, &mut replies).unwrap();
        replies.iter().for_each(|reply| put_reply(&mut encoded, reply));
        (self.digest(), xxh3_64(&encoded))
    }
}

impl Pinned for ClusterMachine {
    fn restored(snapshot: Bytes) -> Self {
        let (chunks, mut scripts) = (Self::canonical(snapshot), StoredScripts::default());
        chunks[1..].iter().for_each(|chunk| scripts.restore_chunk(chunk.clone()).unwrap());
        ClusterMachine::decode_snapshot_with(&chunks[0], scripts).unwrap()
    }

    fn snapshot(&mut self) -> Bytes {
        let mut scripts = self.scripts().walk();
        chunk_records(
            once(self.encode_snapshot()).chain(from_fn(|| scripts.next_chunk(CHUNK_BYTES))),
        )
    }

    fn canonical(snapshot: Bytes) -> Vec<Bytes> {
        match snapshot[0] {
            b'K' => records(snapshot).into_iter().map(|(_, chunk)| chunk).collect(),
            _ => vec![snapshot],
        }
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
        if kind == b'F' {
            let (expected, answer) = (body.get_u64_le(), replicas[0].feed_answer(body));
            assert_eq!(xxh3_64(&answer), expected, "{name}: the feed after entry {index}");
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

fn new_shard(level: Level, mut config: Bytes) -> Machine {
    Machine::new(MachineConfig {
        bytes_max: config.get_u64_le(),
        hash_seed: config.get_u64_le(),
        versions_from: config.get_u64_le(),
        owned: SlotSet::from_bytes(&config).unwrap(),
        migrations_after: MigrationId(0),
        level,
    })
}

/// Replays the log of a shard or of a controller, from the directory of `level`. Returns the number of snapshots.
fn replay_any(level: Level, name: &str, mut records: Vec<(u8, Bytes)>) -> usize {
    if records[0].0 != b'C' {
        return replay_log(name, ClusterMachine::default(), &records);
    }
    let config = records.remove(0).1;
    let first_level = if records[0].0 == b'L' { Level(records.remove(0).1[0]) } else { level };
    let mut machine = new_shard(first_level, config);
    if records[0].0 == b'G' {
        let genesis = Command::decode(&mut records.remove(0).1);
        let Ok(Command::SetEviction(eviction)) = genesis else { panic!("{genesis:?}") };
        machine = machine.with_eviction(eviction);
    }
    replay_log(name, machine, &records)
}

/// Replays the logs whose names start with `prefix`, and returns their number.
fn replay_all(level: Level, prefix: &str) -> usize {
    let mut logs = 0;
    for (name, records) in stored(level, prefix) {
        assert!(replay_any(level, &name, records) > 0, "{name} has no snapshot");
        logs += 1;
    }
    logs
}

#[test]
fn shards_apply_level_1_as_released() {
    assert_eq!(replay_all(Level::ONE, "shard-"), 4);
}

#[test]
fn shards_apply_level_2_as_released() {
    assert_eq!(replay_all(Level::TWO, "shard-"), 29);
}

#[test]
fn shards_apply_level_3_as_released() {
    assert_eq!(replay_all(Level::THREE, "shard-"), 40);
}

#[test]
fn shards_apply_level_4_as_released() {
    assert_eq!(replay_all(Level::FOUR, "shard-"), 52);
}

#[test]
fn shards_apply_level_5_as_released() {
    assert_eq!(replay_all(Level::FIVE, "shard-"), 67);
}

#[test]
fn shards_apply_level_6_as_released() {
    assert_eq!(replay_all(Level::SIX, "shard-"), 88);
}

#[test]
fn the_logs_of_single_rules_apply_as_released() {
    assert_eq!(replay_all(Level::FIVE, OLDER), 17);
}

#[test]
fn the_controller_applies_each_level_as_released() {
    for (level, expected) in [
        (Level::ONE, &[0, 1, 0, 1][..]),
        (Level::TWO, &[0, 1, 0, 1]),
        (Level::THREE, &[0, 1, 0, 1]),
        (Level::FOUR, &[0, 1, 2, 2, 2, 2, 2, 0, 1]),
        (Level::FIVE, &[1, 1, 1, 0, 1, 2, 2, 2, 2, 2, 0, 1]),
        (Level::SIX, &[1, 1, 1, 2, 1, 0, 1, 2, 2, 2, 2, 2, 1, 2, 0, 1]),
    ] {
        let snapshots = stored(level, "controller-")
            .map(|(name, records)| replay_log(&name, ClusterMachine::default(), &records));
        assert_eq!(Vec::from_iter(snapshots), expected, "snapshots of {level}");
    }
}

/// The commands of a level's logs, with those inside the results of scripts and inside prepared batches.
fn logged_commands(level: Level) -> Vec<Command> {
    let entries = entries(level, "shard-").map(|entry| ShardEntry::decode(entry).unwrap());
    let writes = entries.flat_map(|entry| entry.batch().cloned().unwrap_or_default().writes);
    let with_inner = |command: Command| {
        let mut all = match &command {
            Command::ScriptResult(result) => result.writes.clone(),
            Command::CrossShard(record) => {
                let writes = record.body().into_iter().flat_map(|body| body.writes());
                writes.map(|write| write.command.clone()).collect()
            }
            _ => Vec::new(),
        };
        all.push(command);
        all
    };
    writes.flat_map(|write| with_inner(write.command)).collect()
}

#[test]
fn the_stored_logs_have_every_command_of_their_level() {
    for (level, last_tag, later_tags, cluster_commands) in [
        (Level::ONE, 31, &[][..], 20),
        (Level::TWO, 43, &[], 27),
        (Level::THREE, 43, &[50, 51, 56, 57], 28),
        (Level::FOUR, 43, &[50, 51, 56, 57, 62, 70], 28),
        (Level::FIVE, 43, &[50, 51, 56, 57, 62, 70, 80], 28),
        (Level::SIX, 43, &[50, 51, 56, 57, 62, 70, 80, 81, 100, 101, 102, 103], 28),
    ] {
        let (mut tags, mut steps, mut calls) = (BTreeSet::new(), Vec::new(), BTreeSet::new());
        for command in logged_commands(level) {
            let mut encoded = BytesMut::new();
            command.encode(&mut encoded);
            tags.insert(encoded[0]);
            match &command {
                Command::Migrate(migrate) => steps.push(std::mem::discriminant(&migrate.step)),
                Command::Call(call) => calls.extend([call.id]),
                Command::Transaction(of) => {
                    calls.extend(of.steps.iter().filter_map(|step| Some(step.call()?.id)))
                }
                _ => {}
            }
        }
        let expected = (1..=18).chain(24..=last_tag).chain(later_tags.iter().copied());
        assert_eq!(tags, expected.collect());
        assert_eq!(distinct(steps), 8, "steps of a migration");
        let has_row = |id: &u16| {
            // Nodes send the read `group readiness` to a leader, and never log it.
            let row = row_of(*id).filter(|row| row.name != "group readiness" && *id != MSET_CHECK);
            row.is_some_and(|row| matches!(&row.run, Run::Call(call) if call.level <= level))
        };
        assert_eq!(calls, (0..=u16::MAX).filter(has_row).collect(), "call rows");
        let commands = entries(level, "controller-").map(|entry| decode_entry(entry).unwrap().1);
        assert_eq!(
            distinct(commands.map(|command| std::mem::discriminant(&command))),
            cluster_commands
        );
    }
}

#[test]
fn the_logs_of_level_4_have_its_fields_and_transfers() {
    let (mut fields, mut steps) = (BTreeSet::new(), Vec::new());
    for command in logged_commands(Level::FOUR) {
        match &command {
            Command::TransferValue(step) => steps.push(std::mem::discriminant(&**step)),
            Command::PutValue(put) => fields.extend(put.value.base().map(|_| "base")),
            Command::ScriptResult(result) => fields.extend(result.time_us.map(|_| "time_us")),
            Command::SetEviction(set) => {
                fields.extend(set.budget.is_enlarged().then_some("budget"))
            }
            Command::CrossShard(record) => {
                let Some(body) = record.body() else { continue };
                fields.extend((!body.beside.is_empty()).then_some("beside"));
                fields.extend((body.credit.bytes > 0).then_some("credit"));
                fields.extend((body.script_time_us > 0).then_some("script_time_us"));
            }
            _ => {}
        }
    }
    assert_eq!(fields, ["base", "beside", "budget", "credit", "script_time_us", "time_us"].into());
    assert_eq!(distinct(steps), 4, "steps of a transfer");
}

fn distinct<T: Eq + std::hash::Hash>(items: impl IntoIterator<Item = T>) -> usize {
    items.into_iter().collect::<std::collections::HashSet<T>>().len()
}
