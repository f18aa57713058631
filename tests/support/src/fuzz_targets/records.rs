//! What comes from disks: log records, what they do when they are applied, snapshots, stores.

use bytes::Bytes;
use raftcache_core::codec::log_record;
use raftcache_core::shard::machine::{Machine, MachineConfig};
use raftcache_core::shard::snapshot::restore::{MachineRestorer, SnapshotScanner};
use raftcache_core::types::Level;
use raftcache_core::types::slot_set::SlotSet;
use raftcache_core::types::{
    Answer, Append, Batch, ClockUpdate, Command, Condition, CopyKey, Database, Deadline, Delete,
    Expire, ExpireCondition, Expiry, Fill, Flush, Found, Get, GetRange, IdempotencyKey, Increment,
    IncrementFloat, Inspect, Lock, Origin, Query, RaiseVersions, Renew, Reply, RequestId, Scan,
    Set, SetLevel, SetLimit, SetRange, Size, Slot, Transaction, TransactionStep, Unlock, Value,
    ValueKind, Version, Watch, Write,
};
use raftcache_storage::fuzzing;

use super::{Target, collection_seeds};

fn value(text: &'static str) -> Value {
    Value { data: Bytes::from_static(text.as_bytes()), kind: ValueKind::Text }
}

fn set(key: &'static str) -> Set {
    Set::new(
        Bytes::from_static(key.as_bytes()),
        value("a value"),
        Expiry::AfterMs(1_500),
        Condition::IfVersion(Version(300)),
    )
}

/// One command of each kind.
fn commands() -> Vec<Command> {
    let key = || Bytes::from_static(b"key");
    let expire = |expiry| Expire { key: key(), expiry, condition: ExpireCondition::IfLater };
    let copy =
        || CopyKey { key: key(), to: Bytes::from_static(b"other"), condition: Condition::IfAbsent };
    let fill = Fill {
        key: key(),
        value: value("filled"),
        soft_ms: Some(300),
        expiry: Expiry::AfterMs(1_500),
        cost_ms: 7,
        token: 1 << 40,
        since: Some(Version(9)),
    };
    let delete = |condition| Delete { key: key(), condition };
    let same = || Bytes::from_static(b"a value");
    let watches = vec![
        Watch::of(key(), Some(Version(7))),
        Watch::absent_since(key(), Version(1023)),
        Watch::new(key(), Condition::IfNotValue(key())),
    ];
    let steps = vec![
        TransactionStep::Read(Query::Get(Get { key: key() })),
        TransactionStep::Write(Command::Set(set("key"))),
        TransactionStep::Read(Query::GetRange(GetRange { key: key(), start: -3, end: 9 })),
        TransactionStep::Read(Query::Inspect(Inspect { key: key() })),
    ];
    vec![
        Command::Set(set("key")),
        Command::Delete(delete(Condition::IfValue(same()))),
        Command::Tick,
        Command::SetLimit(SetLimit { bytes_max: 1 << 20 }),
        Command::RaiseVersions(RaiseVersions { above: Version(300) }),
        Command::SetLevel(SetLevel { level: Level::TWO }),
        Command::SetEviction(Default::default()),
        Command::SetRole(Box::default()),
        Command::GetDelete(delete(Condition::IfDigest(7))),
        Command::GetSet(set("key")),
        Command::GetDelete(delete(Condition::IfNotValue(same()))),
        Command::Expire(expire(Expiry::AtMs(1_700_000_000_000))),
        Command::GetExpire(expire(Expiry::Keep)),
        Command::Increment(Increment { key: key(), delta: -5, new_ttl_ms: None }),
        Command::IncrementFloat(IncrementFloat {
            key: key(),
            delta: Bytes::from_static(b"-1.5e3"),
            new_ttl_ms: None,
        }),
        Command::Append(Append { key: key(), value: value("more"), new_ttl_ms: None }),
        Command::SetRange(SetRange {
            key: key(),
            offset: 300,
            value: value("over"),
            new_ttl_ms: None,
        }),
        Command::Transaction(Transaction::new(watches, steps)),
        Command::Copy(copy()),
        Command::Rename(copy()),
        Command::Lock(Lock { key: key(), owner: key(), ttl_ms: 300, locks_max: 9 }),
        Command::Renew(Renew { key: key(), owner: key(), token: Version(7), ttl_ms: 300 }),
        Command::Unlock(Unlock { key: key(), owner: key(), token: Version(7) }),
        Command::Fill(fill),
        Command::Flush(Flush::all()),
    ]
}

pub fn writes() -> Vec<Write> {
    let id = RequestId { session: u128::MAX / 3, sequence: 300 };
    let (origin, age_ms_max) = (Origin::Caller, Some(120_000));
    let ids = [
        None,
        Some(id.into()),
        Some(IdempotencyKey {
            id,
            part: 3,
            origin,
            age_ms_max,
            fingerprint: std::num::NonZeroU32::new(7),
        }),
    ];
    let pairs = commands().into_iter().zip(ids.into_iter().cycle());
    pairs.map(|(command, request_id)| Write { request_id, command }).collect()
}

fn batch() -> Batch {
    Batch {
        stamp_ms: 1_700_000_000_000,
        clock: ClockUpdate {
            wall_offset_unknown: true,
            wall_offset_ms: Some(-7),
            counted_ms: Some(300),
        },
        touches: vec![1, u32::MAX],
        writes: writes(),
    }
}

pub fn queries() -> Vec<Query> {
    let key = || Bytes::from_static(b"key");
    let pattern = Some(Bytes::from_static(b"k*[a-z]"));
    vec![
        Query::Get(Get { key: key() }),
        Query::Inspect(Inspect { key: key() }),
        Query::GetRange(GetRange { key: key(), start: 0, end: -1 }),
        Query::Scan(Scan {
            database: Database::ZERO,
            first: 1,
            last: u32::MAX,
            slots: SlotSet::all(),
            keys_max: 100,
            key_type: None,
            pattern,
        }),
        Query::Size(Size::of_slot(Slot(16_383))),
    ]
}

pub fn found() -> Found {
    Found { value: value("old"), version: Version(9), ttl_ms: Some(300) }
}

pub fn replies() -> Vec<Reply> {
    let found = || Box::new(found());
    let plain = vec![
        Reply::Set { version: Version(1 << 40), created: false },
        Reply::Set { version: Version(1), created: true },
        Reply::Swapped { version: Version(3), old: Some(found()) },
        Reply::NotSwapped { current: None },
        Reply::DeletedWithValue(found()),
        Reply::ExpiresWithValue(found()),
        Reply::Expires { version: Version(3), deadline: Deadline::new(1, Some(2)) },
        Reply::Integer { version: Version(3), value: i64::MIN },
        Reply::Float { version: Version(3), text: "1.5".into() },
        Reply::Length { version: Version(3), value_bytes: 300 },
        Reply::Aborted { watch: 1, current: None },
        Reply::Read(Box::new(Answer::Value(Some(*found())))),
    ];
    [plain.clone(), vec![Reply::Transaction(plain)]].concat()
}

pub fn log_records() -> Target {
    let all = writes().into_iter().chain(collection_seeds::writes());
    let one_by_one = all.map(|write| Batch { writes: vec![write], ..batch() });
    let corpus = one_by_one.chain([batch()]);
    let sound = corpus.map(|batch| log_record::encode_batch(&batch));
    Target::new(sound, |input| match log_record::decode_batch(Bytes::copy_from_slice(input)) {
        Ok(batch) => {
            let again = log_record::encode_batch(&batch);
            assert_eq!(log_record::decode_batch(again), Ok(batch));
            true
        }
        Err(_) => false,
    })
}

/// What decodes, applies: a machine takes any batch a leader may have made, and its replicas agree.
pub fn applied_batches() -> Target {
    let config = || MachineConfig {
        bytes_max: 1 << 20,
        hash_seed: 7,
        versions_from: 0,
        migrations_after: Default::default(),
        owned: SlotSet::all(),
        level: Level::ONE,
    };
    let all = writes().into_iter().chain(collection_seeds::writes());
    let one_by_one = all.map(|write| Batch { writes: vec![write], ..batch() });
    let sound = one_by_one.map(|batch| log_record::encode_batch(&batch));
    let mut machines = [Machine::new(config()), Machine::new(config())];
    Target::new(sound, move |input| {
        let Ok(mut batch) = log_record::decode_batch(Bytes::copy_from_slice(input)) else {
            return false;
        };
        // A leader's stamp is a clock's, and a limit has bounds.
        batch.stamp_ms %= 1 << 42;
        batch.writes.retain(|write| !matches!(write.command, Command::SetLimit(_)));
        // Only an absent key or an expected part has its collections decoded, so these get a fresh machine too.
        let has_pages =
            |write: &Write| matches!(write.command, Command::RestorePiece(_) | Command::Migrate(_));
        if batch.writes.iter().any(has_pages) {
            let digest = || collection_seeds::target(batch.writes.clone()).digest();
            assert_eq!(digest(), digest());
        }
        let answers = machines.each_mut().map(|machine| {
            let mut replies = Vec::new();
            machine.apply(&batch, &mut replies);
            assert_eq!(replies.len(), batch.writes.len());
            (replies, machine.digest())
        });
        assert_eq!(answers[0], answers[1]);
        true
    })
}

fn machine_with_strings(level: Level) -> Machine {
    let owned = SlotSet::all();
    let mut machine = Machine::new(MachineConfig {
        bytes_max: 1 << 20,
        hash_seed: 7,
        versions_from: 0,
        migrations_after: Default::default(),
        owned,
        level,
    });
    let mut many: Vec<Write> = (0..20_u8)
        .map(|n| {
            let key = Bytes::copy_from_slice(&[b'k', n]);
            let set = Set { key, condition: Condition::Always, ..set("k") };
            let id = RequestId { session: u128::from(n) + 1, sequence: 1 };
            Write { request_id: Some(id.into()), command: Command::Set(set) }
        })
        .collect();
    many.extend(writes().into_iter().filter(|w| !matches!(w.command, Command::Flush(_))));
    machine.apply(&Batch { writes: many, ..batch() }, &mut Vec::new());
    machine
}

/// Snapshots whose checksum is right, whatever is in them: a peer that is wrong, not a disk.
pub fn snapshots() -> Target {
    let [newest, oldest] = [Level::MAX, Level::ONE].map(machine_with_strings);
    let mut chunks = Vec::new();
    for mut machine in [newest, oldest, collection_seeds::target(collection_seeds::writes())] {
        machine.snapshot_begin();
        chunks.extend(std::iter::from_fn(|| machine.snapshot_chunk(1 << 20)));
    }
    let sound = chunks.iter().map(|chunk| &chunk[..chunk.len() - 4]);
    Target::new(sound, |input| {
        let sealed = [input, &crc32c::crc32c(input).to_le_bytes()].concat();
        let (mut restorer, mut scanner) = (MachineRestorer::new(), SnapshotScanner::default());
        let is_scanned = scanner.push(sealed.clone().into()).is_ok() && scanner.finish().is_ok();
        let is_restored = restorer.push(sealed.into()).is_ok() && restorer.finish().is_ok();
        assert!(is_scanned || !is_restored, "a scanner reads every sound snapshot");
        is_restored
    })
}

/// What the log stores, the snapshot files and the small files of a data directory keep.
pub fn store_records() -> Target {
    Target::new(fuzzing::sound(), fuzzing::take)
}
