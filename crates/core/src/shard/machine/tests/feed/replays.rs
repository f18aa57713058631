//! A reader that applies a listing and all effects holds the shard's keys, and all replicas have the same effects.

use super::super::call_rows::run_at;
use super::super::script_rules::{eval, script};
use super::super::transfers::{all_forms, all_forms_at, any_line};
use super::*;

/// A copy of the keyspace, made from the feed alone.
struct Replay {
    keys: BTreeMap<Bytes, (KeyEffect, Option<Large>)>,
    next: Point,
    /// The first scan position that is not listed yet.
    unlisted: Option<u32>,
}

impl Replay {
    fn new(machine: &Machine) -> Self {
        Replay { keys: BTreeMap::new(), next: end(machine), unlisted: Some(0) }
    }

    /// Reads to the end of the ring, and one page of the listing.
    fn catch_up(&mut self, machine: &Machine, bytes_max: u32) {
        let list = self
            .unlisted
            .map(|first| ListRequest { slots: machine.ownership().owned().clone(), first });
        let read = read(
            machine,
            &FeedRequest { list, bytes_max, ..request(self.next, Detail::Replication) },
        );
        for record in read.records {
            assert!((self.next..read.next).contains(&record.point));
            match record.body {
                RecordBody::Effect(Effect::Key(effect)) => self.change(machine, effect),
                RecordBody::Effect(Effect::Flush { slots, database }) => {
                    self.keys.retain(|key, _| {
                        !slots.contains(slot_of(key))
                            || database.is_some_and(|one| one != Database::of(key))
                    })
                }
                RecordBody::Moved { .. } => panic!("no slot moves"),
            }
        }
        self.next = read.next;
        let Some(head) = read.head else { return self.catch_up(machine, bytes_max) };
        if let Some(page) = head.page {
            self.unlisted = page.next;
            for listed in page.keys {
                self.change(machine, KeyEffect { is_new: true, ..listed });
            }
        }
    }

    fn change(&mut self, machine: &Machine, effect: KeyEffect) {
        if self.unlisted.is_some_and(|first| effect.scan_position >= first) {
            return;
        }
        let old = self.keys.remove(&effect.key);
        assert_eq!(effect.is_new, old.is_none(), "{effect:?}");
        if effect.kind != EffectKind::Set {
            return assert_eq!(old.map(|(old, _)| old.version), Some(effect.version));
        }
        let tree = match &effect.content {
            Content::Patch(pages) => Some(absorb(old.and_then(|(_, tree)| tree), pages)),
            Content::Tree { digest, .. } => Some(fetch(machine, &effect.key, *digest).unwrap()),
            _ => None,
        };
        self.keys.insert(effect.key.clone(), (effect, tree));
    }

    fn finish(&mut self, machine: &Machine, bytes_max: u32) {
        self.catch_up(machine, bytes_max);
        while self.unlisted.is_some() {
            self.catch_up(machine, bytes_max);
        }
        assert_eq!(self.keys.len(), machine.keyspace.len());
        for (_, entry) in machine.keyspace.entries() {
            let (copy, tree) = &self.keys[entry.key()];
            assert_eq!(
                (copy.version.0, copy.deadline.log_ms().unwrap_or(NEVER)),
                (entry.version, entry.deadline_ms)
            );
            assert_eq!(tree.as_ref().map(Large::digest), entry.tree().map(Large::digest));
            match &copy.content {
                Content::None => assert!(entry.is_lock() && copy.value_type == ValueType::Lock),
                Content::String(value) => {
                    assert!(entry.is_string());
                    assert_eq!(*value, Value { data: entry.value(), kind: entry.kind });
                }
                Content::Small(packed) => {
                    assert!(entry.is_collection() && entry.value_bytes() == packed)
                }
                Content::Patch(_) | Content::Tree { .. } => {}
                Content::Delta(_) => panic!("the reader asked for whole values"),
            }
        }
    }
}

/// Applies each step to two replicas. One reader compares after each step. The other lists meanwhile, and changes its
/// replica at each step.
fn check_steps<T>(machine: Machine, steps: &[T], bytes_max: u32, apply: impl Fn(&mut Machine, &T)) {
    let mut machine = recording(machine, FeedMode::Replication);
    let (mut listed, mut listing) = (Replay::new(&machine), Replay::new(&machine));
    listed.finish(&machine, bytes_max);
    let mut replicas = [replica_of(&mut machine), machine];
    for (number, step) in steps.iter().enumerate() {
        let values = request(end(&replicas[0]), Detail::Values);
        replicas.iter_mut().for_each(|replica| apply(replica, step));
        assert_eq!(read(&replicas[0], &values), read(&replicas[1], &values));
        listed.finish(&replicas[1], bytes_max);
        listing.catch_up(&replicas[number % 2], bytes_max);
    }
    listing.finish(&replicas[0], bytes_max);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn typed_commands_are_replayed(
        level in level_from(Level::TWO),
        before in any_log(),
        log in any_log(),
        bytes_max in 0..600u32,
    ) {
        let mut machine = Machine::new(MachineConfig { level, owned: owned(), ..config(LIMIT) });
        for batch in &before {
            apply(&mut machine, &Batch { stamp_ms: batch.stamp_ms / 100, ..batch.clone() });
        }
        check_steps(machine, &log, bytes_max, |machine, batch| drop(apply(machine, batch)));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn commands_on_collections_are_replayed(
        level in level_from(Level::TWO),
        lines in proptest::collection::vec(any_line(), 40..150),
    ) {
        check_steps(all_forms_at(level), &lines, 100, |machine, line| {
            let stamp_ms = machine.log_time_ms() + 1;
            run_at(machine, stamp_ms, &Vec::from_iter(line.split(' ').map(str::as_bytes)));
        });
    }
}

#[test]
fn scripts_are_replayed() {
    let texts = [
        "setbit a 9 1; bitop not b a; bitfield a set u8 0 7; move b 3",
        "lpush {t}l1 x; rename {t}l1 c; lpop c; pexpire c 500; ltrim c 1 0",
        "sunionstore d {t}s1; sadd d x; sunionstore d d {t}s0; del {t}s1",
    ];
    check_steps(all_forms(), &Vec::from_iter((1..).zip(texts)), 1, |machine, (sequence, text)| {
        let from = end(machine);
        eval(machine, vec![script(*sequence, text)]);
        let effects = since(machine, from);
        assert!(effects.matches(',').count() >= 3 && !effects.contains(';'), "{effects}");
    });
}

#[test]
fn locks_are_extended_in_one_order_on_all_replicas() {
    let mut machine = timed_machine(1 << 20);
    for n in (0..20).rev() {
        let owner = "o".repeat(1 + 7 * (n % 5)).into();
        run(
            &mut machine,
            Command::Lock(Lock { key: format!("{n:02}").into(), owner, ttl_ms: 50, locks_max: 99 }),
        );
    }
    let clock = crate::types::ClockUpdate { counted_ms: Some(0), ..Default::default() };
    check_steps(
        machine,
        &[Batch { stamp_ms: 100, clock, ..Batch::default() }],
        1,
        |machine, batch| {
            let from = end(machine);
            apply(machine, batch);
            assert_eq!(
                since(machine, from),
                Vec::from_iter((0..20).map(|n| format!("set {n:02}"))).join("; ")
            );
        },
    );
}
