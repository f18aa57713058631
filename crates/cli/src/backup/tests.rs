//! Backup directories without a cluster: what is verified, counted, and left alone.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::ExitCode;

use bytes::Bytes;
use raftcache_core::shard::machine::{ExportLimits, Machine, MachineConfig};
use raftcache_core::shard::snapshot::record::{Chunk, Header};
use raftcache_core::types::Level;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::*;

use super::directory::{BackupDirectory, BackupPart};
use super::part_batches::{PartBatches, RestorePass, SORT_LIMITS, choose_temp_dir, has_room};
use super::record_sorter::SortLimits;
use super::verify::{Inventory, read_back};
use super::{KeyCounts, run_verify};
use crate::progress::Progress;

const KEYS: u64 = 100;
/// Logical bytes of each key.
const KEY_BYTES: u64 = 80;

/// The even or the odd slots.
fn half(shard: u16) -> SlotSet {
    (0..SLOTS).filter(|slot| slot % 2 == shard).map(Slot).collect()
}

/// Holds all keys and a lock, as a shard does that has not dropped the slots that moved away.
pub(super) fn machine(owned: SlotSet) -> Machine {
    let mut machine = Machine::new(MachineConfig {
        bytes_max: 1 << 20,
        hash_seed: 1,
        owned,
        versions_from: 0,
        migrations_after: Default::default(),
        level: Level::ONE,
    });
    let set = |n: u64| {
        let value = Value { data: Bytes::from("v"), kind: ValueKind::Text };
        // Taken in 1970, so this key has expired since.
        let expiry = if n == 0 { Expiry::AfterMs(9) } else { Expiry::Never };
        let key = format!("key {n}").into();
        Command::Set(Set::new(key, value, expiry, Condition::Always)).into()
    };
    let mut writes: Vec<Write> = (0..KEYS).map(set).collect();
    let lock = Lock { key: "lock".into(), owner: "me".into(), ttl_ms: 9, locks_max: 9 };
    writes.push(Command::Lock(lock).into());
    machine.apply(&Batch { stamp_ms: 1, writes, ..Batch::default() }, &mut Vec::new());
    machine
}

/// Adds a part whose manifest counts every entry of the file. Returns what `create` would count.
fn add_part(directory: &mut BackupDirectory, shard: u16, mut machine: Machine) -> KeyCounts {
    let (number, mut writer) = directory.begin_part(ShardId(shard)).unwrap();
    let (slots, mut counts) = (half(shard), KeyCounts::default());
    machine.snapshot_begin();
    while let Some(bytes) = machine.snapshot_chunk(1_000) {
        let mut chunk = Chunk::open(bytes.clone()).unwrap();
        if chunk.sequence == 0 {
            Header::decode(&mut chunk.records, chunk.level).unwrap();
        }
        counts.add_records(chunk.records, &slots, machine.log_time_ms()).unwrap();
        writer.append_chunk(bytes).unwrap();
    }
    let (keys, version, digest) = (KEYS + 1, machine.version(), machine.digest());
    let shard = ShardId(shard);
    let part =
        BackupPart { shard, number, slots, taken_unix_ms: 1, keys, bytes: 0, version, digest };
    directory.add(part, writer).unwrap();
    counts
}

/// A finished backup with a part for each of these shards.
fn backup(dir: &Path, shards: &[u16], owned: &SlotSet) -> Vec<KeyCounts> {
    let mut directory = BackupDirectory::begin(dir, "cluster", 1).unwrap();
    let parts = shards.iter().map(|shard| add_part(&mut directory, *shard, machine(owned.clone())));
    let counts = parts.collect();
    directory.end(2).unwrap();
    counts
}

async fn inventory(dir: &Path) -> Result<Inventory, String> {
    let mut lines = Vec::new();
    let mut progress = Progress::Lines { out: Box::new(&mut lines), last_line: String::new() };
    let verified = Inventory::verify(&BackupDirectory::open(dir).unwrap(), &mut progress).await;
    verified.map_err(|error| error.to_string())
}

fn names(dir: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(dir).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[tokio::test]
async fn each_key_is_counted_once_in_its_slot() {
    let dir = tempfile::tempdir().unwrap();
    let created = backup(dir.path(), &[0, 1], &SlotSet::all());
    let inventory = inventory(dir.path()).await.unwrap();
    let expected = KeyCounts { keys: KEYS, bytes: KEYS * KEY_BYTES, locks: 1 };
    assert_eq!(inventory.counts, expected);
    let sum = |field: fn(&KeyCounts) -> u64| created.iter().map(field).sum::<u64>();
    let (keys, bytes, locks) = (sum(|c| c.keys), sum(|c| c.bytes), sum(|c| c.locks));
    assert_eq!(KeyCounts { keys, bytes, locks }, expected);
    let mut slot_bytes = vec![0; usize::from(SLOTS)];
    for n in 1..KEYS {
        slot_bytes[usize::from(slot_of(format!("key {n}").as_bytes()).0)] += KEY_BYTES;
    }
    assert!(inventory.needs.bytes == slot_bytes, "without the lock and the expired key");
}

#[tokio::test]
async fn every_slot_must_be_in_exactly_one_part_that_served_it() {
    let cases: [(&[u16], SlotSet, &str); 4] = [
        (&[], SlotSet::all(), "no part for 16384 slots"),
        (&[0], SlotSet::all(), "no part for 8192 slots, the first is 1"),
        (&[0, 1, 1], SlotSet::all(), "lists slots of part 2 of shard 1 twice"),
        (&[0, 1], half(0), "part 1 of shard 1 lacks slots"),
    ];
    for (shards, owned, problem) in cases {
        let (dir, mut out) = (tempfile::tempdir().unwrap(), Vec::new());
        backup(dir.path(), shards, &owned);
        assert_eq!(run_verify(dir.path(), &mut out).await.unwrap(), ExitCode::from(1));
        let text = String::from_utf8(out).unwrap();
        assert!(text.contains("DAMAGED") && text.contains(problem), "{text}");
        let error = inventory(dir.path()).await.unwrap_err();
        assert!(error.contains(problem), "{error}");
    }
}

#[test]
fn resuming_removes_only_its_own_unfinished_part() {
    let dir = tempfile::tempdir().unwrap();
    drop(BackupDirectory::begin(dir.path(), "cluster", 1).unwrap());
    let users = ["notes.tmp", "backup.tmp", "g1-r1.tmp", "g1-r1.old.tmp"];
    for name in users.into_iter().chain(["g1-r1.0.tmp"]) {
        fs::write(dir.path().join(name), name).unwrap();
    }
    drop(BackupDirectory::begin(dir.path(), "cluster", 2).unwrap());
    for name in users {
        assert_eq!(fs::read_to_string(dir.path().join(name)).unwrap(), name);
    }
    assert!(!dir.path().join("g1-r1.0.tmp").exists());
}

#[test]
fn a_backup_whose_part_is_gone_is_not_resumed() {
    let dir = tempfile::tempdir().unwrap();
    let mut directory = BackupDirectory::begin(dir.path(), "cluster", 1).unwrap();
    add_part(&mut directory, 0, machine(half(0)));
    drop(directory);
    fs::remove_file(dir.path().join("g1-r1.snap")).unwrap();
    let error = BackupDirectory::begin(dir.path(), "cluster", 2).unwrap_err().to_string();
    assert!(error.ends_with("part 1 of shard 0 is missing"), "{error}");
}

#[test]
fn a_fresh_volume_is_empty_and_a_refused_directory_stays_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["lost+found", ".snapshot"] {
        fs::create_dir(dir.path().join(name)).unwrap();
    }
    fs::write(dir.path().join("notes.txt"), "mine").unwrap();
    let before = names(dir.path());
    let error = BackupDirectory::begin(dir.path(), "cluster", 1).unwrap_err().to_string();
    assert!(error.contains("not empty") && error.contains("notes.txt"), "{error}");
    assert_eq!(names(dir.path()), before);
    fs::remove_file(dir.path().join("notes.txt")).unwrap();
    BackupDirectory::begin(dir.path(), "cluster", 1).unwrap();
}

#[tokio::test]
async fn a_newer_backup_is_refused_by_name_and_is_not_damaged() {
    use raftcache_storage::testing::newer::{raise_snapshot_file, shard_chunk};

    let assert_newer = |error: String, name: &str| {
        let is_named = error.contains(name) && error.contains("has format 200");
        assert!(is_named && error.ends_with("a newer build wrote it"), "{error}");
        assert!(!error.contains("damaged"), "{error}");
    };
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    backup(dir, &[0, 1], &SlotSet::all());
    raise_snapshot_file(&dir.join("g2-r1.snap"));
    assert_newer(inventory(dir).await.unwrap_err(), "g2-r1.snap");
    let (_, mut writer) = BackupDirectory::open(dir).unwrap().begin_part(ShardId(0)).unwrap();
    writer.append_chunk(shard_chunk(200)).unwrap();
    writer.commit().unwrap();
    let text = fs::read_to_string(dir.join("backup.json")).unwrap();
    fs::write(dir.join("backup.json"), text.replacen("\"number\": 1", "\"number\": 2", 1)).unwrap();
    assert_newer(inventory(dir).await.unwrap_err(), "g1-r2.snap");
    assert_newer(run_verify(dir, &mut Vec::new()).await.unwrap_err().to_string(), "g1-r2.snap");
    for manifest in [r#"{"format": 200}"#, r#"{"format": 1, "snapshots": 200}"#] {
        fs::write(dir.join("backup.json"), manifest).unwrap();
        assert_newer(BackupDirectory::open(dir).unwrap_err().to_string(), "backup.json");
    }
}

#[tokio::test]
async fn a_part_streams_in_eviction_order_without_locks_and_expired_keys() {
    let (dir, mut source) = (tempfile::tempdir().unwrap(), machine(SlotSet::all()));
    let set = |n: u64| {
        let key = Bytes::from(format!("key {}", n * 37 % KEYS));
        let value = Value { data: key.repeat(1_400).into(), kind: ValueKind::Text };
        let expiry = if n.is_multiple_of(10) { Expiry::AfterMs(9) } else { Expiry::Never };
        Command::Set(Set::new(key, value, expiry, Condition::Always)).into()
    };
    // The second round changes the eviction order, and leaves the order in the file.
    let writes = (0..KEYS).chain((0..KEYS).rev()).map(set).collect();
    source.apply(&Batch { stamp_ms: 1, writes, ..Batch::default() }, &mut Vec::new());
    let mut ids = source.ids_in_eviction_order().into_iter().peekable();
    let all = ExportLimits { writes_max: usize::MAX, bytes_max: usize::MAX };
    let mut expected = source.export(&mut ids, 1_000, 1, all).fill_blocking();
    let mut directory = BackupDirectory::begin(dir.path(), "cluster", 1).unwrap();
    add_part(&mut directory, 0, source);
    let part = &directory.manifest().parts[0];
    expected.retain(|entry| part.slots.contains(slot_of(&entry.key)));
    let small = SortLimits { run_bytes: 20_000, runs_max: 3 };
    for (limits, temp_dir) in
        [(SORT_LIMITS, None), (small, None), (small, Some(dir.path().to_owned()))]
    {
        let scanner = directory.scan(part).await.unwrap();
        let pass = RestorePass::First { held_bytes_max: 0 };
        let (mut batches, _) = PartBatches::sort(scanner, pass, limits, temp_dir).await.unwrap();
        let restored = Vec::from_iter(std::iter::from_fn(|| Some(batches.next_batch()?.entries)));
        assert!(batches.next_tree().await.unwrap().is_none() && batches.is_done());
        assert!(restored.len() == 2 && restored.concat() == expected, "{limits:?}");
    }
}

#[test]
fn without_a_temporary_directory_a_restore_sorts_beside_the_backup_or_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let (path, absent) = (dir.path().join("backup"), dir.path().join("absent"));
    backup(&path, &[0], &SlotSet::all());
    let directory = BackupDirectory::open(&path).unwrap();
    let choose = |preferred: &Path, run_bytes| {
        choose_temp_dir(preferred, &directory, SortLimits { run_bytes, runs_max: 2 })
    };
    assert_eq!(choose(dir.path(), 1).unwrap(), dir.path());
    assert_eq!(choose(&absent, 1).unwrap(), path);
    fs::remove_dir_all(&path).unwrap();
    assert_eq!(choose(&absent, 1), None);
    assert!(!has_room(dir.path(), u64::MAX));
    assert!(choose(dir.path(), 1 << 20).is_none(), "a small part needs no file");
}

#[test]
fn verify_does_not_advise_a_create_that_would_refuse() {
    let dir = tempfile::tempdir().unwrap();
    drop(BackupDirectory::begin(dir.path(), "cluster", 1).unwrap());
    let advice = BackupDirectory::open(dir.path()).unwrap_err().to_string();
    assert!(advice.contains("too old to resume") && advice.contains("empty location"), "{advice}");
}

#[test]
fn reading_back_finds_a_changed_byte_in_any_file() {
    let (dir, mut lines) = (tempfile::tempdir().unwrap(), Vec::new());
    let mut progress = Progress::Lines { out: Box::new(&mut lines), last_line: String::new() };
    let mut directory = BackupDirectory::begin(dir.path(), "cluster", 1).unwrap();
    directory.attach("notes", b"text").unwrap();
    for shard in [0, 1] {
        assert!(read_back(&directory, &mut progress).is_err(), "slots are missing");
        add_part(&mut directory, shard, machine(half(shard)));
    }
    for name in directory.manifest().file_names() {
        for is_intact in [false, true] {
            let mut bytes = fs::read(dir.path().join(&name)).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            fs::write(dir.path().join(&name), bytes).unwrap();
            assert_eq!(read_back(&directory, &mut progress).is_ok(), is_intact, "{name}");
        }
    }
}
