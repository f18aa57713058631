//! Entries move in memory, and nothing replicated notices (INV-3).

use super::*;
use crate::shard::digest::{mix, of_entry};
use crate::types::{CopyKey, Expire, ExpireCondition};

const KEYS: u64 = 12_000;

/// Entry `index` of a log whose values grow, shrink, expire and are deleted in waves.
fn shifting_batch(machine: &Machine, index: u64) -> Batch {
    let phase = (index / 100) as usize;
    let key_of = |random: u64| format!("key-{}", random % KEYS);
    let writes = (0..200).map(|at| {
        let random = mix(index << 8 | at);
        let (key, [.., spread, ttl, choice]) = (key_of(random), random.to_le_bytes());
        let expiry = if ttl % 2 == 0 { Expiry::Never } else { Expiry::AfterMs(ttl.into()) };
        let (length, sets) =
            [(20, 200), (495, 200), (0, 20), (700, 250), (210, 200), (0, 20)][phase];
        match choice {
            0 => write(Command::Lock(Lock {
                key: key.into(),
                owner: "me".into(),
                ttl_ms: 90,
                locks_max: 999,
            })),
            1..=5 => write(Command::GetExpire(Expire {
                key: key.into(),
                expiry,
                condition: ExpireCondition::Always,
            })),
            6..=9 => {
                let to = key_of(mix(random)).into();
                write(Command::Rename(CopyKey {
                    key: key.into(),
                    to,
                    condition: Condition::Always,
                }))
            }
            _ if choice < sets => {
                set(&key, &"v".repeat(length + usize::from(spread % 20)), expiry, Condition::Always)
            }
            _ => delete(&key, Condition::Always),
        }
    });
    let touches = (0..20).map(|at| machine.keyspace.hash_of(key_of(mix(index + at)).as_bytes()));
    Batch { touches: touches.collect(), ..at(index, writes.collect()) }
}

/// One replica is rebuilt again and again from snapshots that were taken while entries moved.
fn compare_layouts(level: Level) -> Machine {
    let (mut machine, mut index) = (Machine::new(config_at(level, 4 << 20)), 0);
    while index < 600 {
        let (mut restorer, mut log) = (MachineRestorer::new(), Vec::new());
        machine.snapshot_begin();
        while let Some(chunk) = machine.snapshot_chunk(32 << 10) {
            restorer.push(chunk).unwrap();
            if index < 600 {
                let batch = shifting_batch(&machine, index);
                log.push((apply(&mut machine, &batch), batch));
                index += 1;
            }
        }
        let mut other = restorer.finish().unwrap();
        log.iter().for_each(|(replies, batch)| assert_eq!(&apply(&mut other, batch), replies));
        assert_eq!(other.digest(), machine.digest());
        assert!(other.keys_by_recency().eq(machine.keys_by_recency()));
        let keyspace = &machine.keyspace;
        for (_, id) in keyspace.places(0, u32::MAX) {
            assert_eq!(keyspace.find(keyspace.get(id).hash(), keyspace.get(id).key()), Some(id));
        }
    }
    assert!(machine.stats().evictions > 0 && machine.stats().expirations > 0);
    machine
}

#[test]
fn replicas_with_different_layouts_stay_equal() {
    compare_layouts(Level::MAX);
    let mut machine = compare_layouts(Level::FIVE);
    // Recorded from the packed keyspace. The fixtures in `tests/fixtures` hold the digests of level 1.
    // These commands have the same effect up to level 5, but a digest includes its level.
    machine.level = Level::ONE;
    assert_eq!(machine.digest(), 2_362_964_144_915_501_278, "apply has changed");
}

#[test]
fn scattered_deletes_and_other_sizes_free_pages() {
    let mut machine = Machine::new(config(1 << 30));
    let mut for_keys = |write: &dyn Fn(u64, &str) -> Option<Write>| {
        for first in (0..50_000).step_by(500) {
            let writes = (first..first + 500).filter_map(|n| write(n, &format!("key-{n:012}")));
            apply(&mut machine, &at(0, writes.collect()));
        }
        machine.keyspace.slab_bytes() / machine.keyspace.len().max(1)
    };
    assert_eq!(for_keys(&|_, key| Some(put(key, &"v".repeat(32)))), 76);
    assert!(for_keys(&|n, key| (n % 2 == 0).then(|| put(key, &"v".repeat(112)))) <= 125);
    assert!(for_keys(&|n, key| (n % 10 != 1).then(|| delete(key, Condition::Always))) <= 95);
    assert_eq!(for_keys(&|_, key| Some(delete(key, Condition::Always))), 0);
    assert_eq!(machine.places(), 0);
}

#[test]
fn long_keys_and_high_versions_widen_the_header() {
    use crate::shard::keyspace::{EntryParts, Keyspace, NEVER};
    let sizes = [(0, 0), (1, 0), (16, 32), (255, 1), (256, 0), (511, 1), (4_096, 9), (3, 600)];
    for (key_len, value_len) in sizes {
        let (key, value) = (vec![b'k'; key_len], vec![b'v'; value_len]);
        let (mut keyspace, mut held) = (Keyspace::new(7), None);
        for deadline_ms in [NEVER, 50] {
            for version in [1, (1 << 40) - 1, 1 << 40, 0xfedc_ba98_7654_3210, 2] {
                let kind = crate::types::ValueKind::Text;
                let is_kept = version % 2 == 1;
                let parts =
                    EntryParts { key: &key, value: &value, kind, deadline_ms, version, is_kept };
                let entry = keyspace.make(parts);
                let id = match held {
                    None => keyspace.insert(&entry.view()),
                    Some(id) => keyspace.replace(id, &entry.view()),
                };
                held = Some(id);
                assert_eq!(keyspace.find(keyspace.hash_of(&key), &key), held);
                let read = keyspace.get(id);
                assert_eq!((read.version, read.deadline_ms), (version, deadline_ms));
                assert_eq!((read.is_kept(), keyspace.kept().keys), (is_kept, version % 2));
                assert!(read.is_string() && read.kind == kind && read.value() == value);
            }
        }
    }
}

/// Otherwise a migration would pass the damage on unseen.
#[test]
fn a_flipped_bit_stays_visible_when_the_entry_moves_or_is_copied() {
    for length in [7, 1_000] {
        let mut machine = Machine::new(config(1 << 20));
        apply(&mut machine, &at(0, vec![put("k", &"v".repeat(length))]));
        assert_eq!(machine.verify(0, usize::MAX), Ok(None));
        machine.keyspace.damage(0, 1);
        let expiring = machine.keyspace.clone_with_deadline(0, 50, 2);
        let id = machine.replace(0, &expiring.view());
        assert_eq!(machine.verify(0, usize::MAX), Err(id));
        let held = machine.keyspace.get(id);
        let (value, kind) = (&held.value()[..], held.kind);
        let parts = crate::shard::keyspace::EntryParts {
            key: b"k",
            value,
            kind,
            deadline_ms: 50,
            version: 2,
            is_kept: false,
        };
        assert_ne!(of_entry(&machine.keyspace.make(parts).view()), of_entry(&held));
    }
}

#[test]
fn overwriting_a_flipped_bit_makes_the_replica_equal_again() {
    for length in [7, 500, 1_000] {
        let [intact, damaged] = [false, true].map(|is_damaged| {
            let mut machine = Machine::new(config(1 << 20));
            apply(&mut machine, &at(0, vec![put("k", &"v".repeat(length))]));
            if is_damaged {
                machine.keyspace.damage(0, 1);
            }
            apply(&mut machine, &at(0, vec![put("k", "new")]));
            machine.digest()
        });
        assert_eq!(intact, damaged);
    }
}

#[test]
#[should_panic(expected = "memory holds what was written")]
fn greater_damage_never_reaches_the_digest() {
    let mut machine = Machine::new(config(1 << 20));
    apply(&mut machine, &at(0, vec![put("k", "value")]));
    of_entry(&crate::shard::keyspace::EntryRef { data: b"kVALUE", ..machine.keyspace.get(0) });
}

/// `shard recover` loads a replica anew for each call, and continues at an id.
#[test]
fn the_same_log_gives_the_same_ids() {
    let [first, second] = [(); 2].map(|()| {
        let mut machine = Machine::new(config(4 << 20));
        for index in 180..280 {
            let batch = shifting_batch(&machine, index);
            apply(&mut machine, &batch);
        }
        machine.ids_in_eviction_order()
    });
    assert_eq!(first, second);
}
