//! Each database is a key space of its own, and database 0 is what it was at level 1.

use bytes::BytesMut;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::level_change::through_snapshot;
use super::*;
use crate::types::commands::fields::{Limits, get_key, put_key};
use crate::types::limits::SHORT_KEY_BYTES_MAX;
use crate::types::wire::hex;
use crate::types::{Flush, FlushTarget, Get, IdempotencyKey, Origin};

fn database(number: u8) -> Database {
    Database::new(number).unwrap()
}

fn machine(level: Level) -> Machine {
    Machine::new(MachineConfig { level, owned: SlotSet::all(), ..config(64 << 20) })
}

fn set_in(number: u8, key: impl Into<Bytes>, expiry: Expiry) -> Command {
    let key = database(number).stored_key(key.into());
    let value = Value { data: "v".into(), kind: ValueKind::Bytes };
    Command::Set(Set::new(key, value, expiry, Condition::Always))
}

fn run(machine: &mut Machine, write: impl Into<Write>) -> Reply {
    let mut replies = Vec::new();
    machine.apply(&at(0, vec![write.into()]), &mut replies);
    replies.remove(0)
}

fn flush(target: FlushTarget) -> Command {
    Command::Flush(Flush { slots: SlotSet::all(), target })
}

fn flush_of(number: u8) -> Command {
    flush(FlushTarget::Database(database(number)))
}

fn size(number: u8) -> Query {
    Query::Size(Size { database: database(number), slots: SlotSet::all() })
}

fn scan(number: u8) -> Query {
    let (database, slots) = (database(number), SlotSet::all());
    Query::Scan(Scan {
        database,
        first: 0,
        last: u32::MAX,
        slots,
        keys_max: 9,
        key_type: None,
        pattern: None,
    })
}

fn sizes(machine: &Machine) -> [u64; 3] {
    [0, 1, 2].map(|number| match machine.read(&size(number), 0) {
        Ok(Answer::Size(keys)) => keys,
        other => panic!("{other:?}"),
    })
}

fn keys(machine: &Machine, number: u8) -> Vec<Bytes> {
    match machine.read(&scan(number), 0) {
        Ok(Answer::Keys(keys)) => keys.keys,
        other => panic!("{other:?}"),
    }
}

#[test]
fn databases_have_these_bytes() {
    let get = |number| Query::Get(Get { key: database(number).stored_key("k".into()) });
    let queries = [
        (get(0), "01016b"),
        (get(1), "0181406b"),
        (get(15), "0181c0076b"),
        (size(0), "050100ff7f"),
        (size(2), "08020100ff7f"),
        (scan(2), "07020100ff7f00ffffffff0f0900"),
    ];
    for (query, golden) in queries {
        let mut out = BytesMut::new();
        query.encode(&mut out);
        assert_eq!(hex(&out), golden);
        assert_eq!(Query::decode(&mut out.freeze()), Ok(query));
    }
    for (command, golden) in
        [(flush(FlushTarget::All), "25ff010100ff7f"), (flush_of(3), "25030100ff7f")]
    {
        let mut out = BytesMut::new();
        command.encode(&mut out);
        assert_eq!((hex(&out).as_str(), command.level()), (golden, Level::TWO));
        assert_eq!(Command::decode(&mut out.freeze()), Ok(command));
    }
    // A truncated long key, a key of 16,385 bytes, a truncated short key.
    for bad in [&b"\x81\x80\x08k"[..], &[&b"\x81\x80\x10"[..], &[0; 16_385]].concat(), b"\x82\x40k"]
    {
        assert!(get_key(&mut Bytes::copy_from_slice(bad)).is_err());
    }
    assert!(Query::decode(&mut Bytes::from_static(b"\x08\x00\x01\x00\xff\x7f")).is_err());
    assert!(Command::decode(&mut Bytes::from_static(b"\x25\x10\x01\x00\xff\x7f")).is_err());
}

#[test]
fn a_key_that_begins_like_the_prefix_is_an_ordinary_key_of_level_1() {
    let key = database(1).stored_key(vec![b'k'; SHORT_KEY_BYTES_MAX - 8].into());
    let set = set_in(0, key.clone(), Expiry::Never);
    assert_eq!((set.level(), set.check(&Limits::default())), (Level::ONE, Ok(())));
    assert_eq!(set.payload_bytes(), SHORT_KEY_BYTES_MAX + 1);
    let mut out = BytesMut::new();
    put_key(&mut out, set.key().unwrap());
    assert_eq!(out, [&b"\x80\x20"[..], &key].concat());
    assert_eq!(get_key(&mut out.freeze()).ok().as_ref(), set.key());

    let mut machine = machine(Level::ONE);
    assert!(matches!(run(&mut machine, set), Reply::Set { .. }));
    let entry = machine.entries().next().unwrap();
    assert_eq!(entry.hash(), xxh3_64_with_seed(&key, SEED) as u32);
    assert_eq!(entry.data_hash(), xxh3_64_with_seed(&[&key[..], b"v"].concat(), SEED));
    assert_eq!(machine.bytes(), logical_bytes(SHORT_KEY_BYTES_MAX + 1));
    assert_eq!((keys(&machine, 0), sizes(&machine)), (vec![key], [1, 0, 0]));
    assert_eq!(through_snapshot(&mut machine).1.digest(), machine.digest());
    let refused = run(&mut machine, set_in(1, "k", Expiry::Never));
    assert!(matches!(refused, Reply::Refused(Refusal::LevelTooLow { .. })));
}

#[test]
fn the_database_is_in_the_digest_the_snapshot_and_the_counts() {
    let [mut one, two] = [1, 2].map(|number| {
        let mut machine = machine(Level::MAX);
        run(&mut machine, set_in(0, "k", Expiry::Never));
        run(&mut machine, set_in(number, "k", Expiry::AfterMs(50)));
        machine
    });
    assert_ne!(one.digest(), two.digest());
    let mut restored = through_snapshot(&mut one).1;
    assert_eq!((restored.digest(), restored.verify(0, 1 << 20)), (one.digest(), Ok(None)));
    assert_eq!((sizes(&restored), keys(&restored, 1)), ([1, 1, 0], vec!["k".into()]));
    let stats = restored.database_stats().into_iter();
    let stats =
        stats.map(|s| (s.database.number(), s.keys, s.keys_with_deadline, s.ttl_average_ms));
    assert_eq!(Vec::from_iter(stats), [(0, 1, 0, 0), (1, 1, 1, 50)]);
    restored.apply(&at(50, Vec::new()), &mut Vec::new());
    assert_eq!((sizes(&restored), restored.database_stats().len()), ([1, 0, 0], 1));
}

#[test]
fn a_flush_of_level_1_is_refused_once_another_database_has_keys() {
    let mut machine = machine(Level::MAX);
    run(&mut machine, set_in(1, "k", Expiry::Never));
    let refused = run(&mut machine, flush(FlushTarget::Unspecified));
    assert!(matches!(refused, Reply::Refused(Refusal::NotOwner { .. })));
    assert_eq!((run(&mut machine, flush_of(0)), sizes(&machine)), (Reply::Done, [0, 1, 0]));
    run(&mut machine, set_in(0, "k", Expiry::Never));
    assert_eq!(
        (run(&mut machine, flush(FlushTarget::All)), sizes(&machine)),
        (Reply::Done, [0; 3])
    );
    run(&mut machine, set_in(2, "k", Expiry::Never));
    machine.take_garbage();
    assert_eq!((run(&mut machine, flush_of(2)), sizes(&machine)), (Reply::Done, [0; 3]));
    assert!(!machine.take_garbage().is_empty(), "the only database is moved aside at once");
}

#[test]
fn a_database_beside_others_is_flushed_in_one_entry_and_once() {
    let mut machine = machine(Level::MAX);
    for n in 0..10_000 {
        run(&mut machine, set_in((n % 2) as u8, format!("k{n}"), Expiry::Never));
    }
    let id: IdempotencyKey = RequestId { session: 5, sequence: 1 }.into();
    let request_id = Some(IdempotencyKey { origin: Origin::Caller, ..id });
    let flush = || Write { request_id, command: flush_of(0) };
    assert_eq!((run(&mut machine, flush()), sizes(&machine)), (Reply::Done, [0, 5_000, 0]));
    run(&mut machine, set_in(0, "later", Expiry::Never));
    assert_eq!((run(&mut machine, flush()), sizes(&machine)), (Reply::Done, [1, 5_000, 0]));
}

#[test]
fn one_call_scans_a_small_database_beside_a_large_one() {
    let mut machine = machine(Level::MAX);
    for first in (0..20_000).step_by(500) {
        let writes = (first..first + 500).map(|n| set_in(0, format!("k{n}"), Expiry::Never).into());
        apply(&mut machine, &at(0, writes.collect()));
    }
    (0..5).for_each(|n| drop(run(&mut machine, set_in(1, format!("k{n}"), Expiry::Never))));
    let Ok(Answer::Keys(page)) = machine.read(&scan(1), 0) else { panic!("a scan answers keys") };
    assert_eq!((page.keys.len(), page.next), (5, None));
    let all = Vec::from_iter(machine.keyspace.places(0, u32::MAX));
    assert!(all.len() == 20_005 && all.is_sorted(), "a walk merges the databases");
}

#[test]
fn no_count_includes_keys_that_wait_to_be_reaped() {
    let mut machine = machine(Level::MAX);
    for (number, expiring, lasting) in [(0, 400, 7), (1, 20, 3), (2, 0, 2)] {
        for n in 0..expiring + lasting {
            let expiry = if n < expiring { Expiry::AfterMs(5) } else { Expiry::Never };
            run(&mut machine, set_in(number, format!("k{n}"), expiry));
        }
    }
    while machine.keyspace.len() > 12 {
        apply(&mut machine, &at(5, Vec::new()));
        assert_eq!(sizes(&machine), [7, 3, 2]);
    }
}

#[test]
fn empty_and_long_keys_keep_their_database_and_need_level_4() {
    for (number, len) in [(0, 0), (15, 0), (0, 4_097), (1, 8_191), (0, 8_192), (15, 16_384)] {
        let set = set_in(number, Bytes::from(vec![b'k'; len]), Expiry::Never);
        let mut out = BytesMut::new();
        put_key(&mut out, set.key().unwrap());
        assert!(out.len() <= len + 3);
        assert_eq!(get_key(&mut out.freeze()).ok().as_ref(), set.key());
        assert!(matches!(run(&mut machine(Level::THREE), set.clone()), Reply::Refused(_)));
        assert!(matches!(run(&mut machine(Level::FOUR), set), Reply::Set { .. }));
    }
}
