//! The watch of an absent key aborts if the key has existed meanwhile, and from level 5 on hardly ever else.

use super::call_rows::restored;
use super::*;
use crate::types::{Flush, FlushTarget, SetLevel};

/// Keys that each scenario removes. Below level 5, they take about a fifth of the buckets.
const OTHERS: usize = 4_000;
const WATCHED: usize = 200;

/// Whether a transaction that saw the key absent at `since` is aborted now.
pub(crate) fn aborts(machine: &mut Machine, key: &str, since: Version) -> bool {
    let watch = Watch::absent_since(key.to_owned().into(), since);
    let exec = Command::Transaction(Transaction::new(vec![watch], Vec::new()));
    match apply(machine, &at(0, vec![exec.into()])).remove(0) {
        Reply::Aborted { current: None, .. } => true,
        Reply::Transaction(_) => false,
        other => panic!("{other:?}"),
    }
}

fn for_others(machine: &mut Machine, write: impl Fn(&str) -> Write) {
    for first in (0..OTHERS).step_by(500) {
        let writes = (first..first + 500).map(|n| write(&format!("other{n}")));
        apply(machine, &at(0, writes.collect()));
    }
}

fn flush(machine: &mut Machine, target: FlushTarget) {
    let flush = Command::Flush(Flush { slots: SlotSet::all(), target });
    assert_eq!(apply(machine, &at(0, vec![flush.into()])), [Reply::Done]);
}

fn put_in(database: Database, key: &str) -> Write {
    let mut write = put("", "v");
    let Command::Set(set) = &mut write.command else { panic!("{write:?}") };
    set.key = database.stored_key(key.to_owned().into());
    write
}

type Scenario = (&'static str, fn(&mut Machine));

/// Each one removes the keys `other<n>` of database 0, which are written after the watch.
const REMOVALS: [Scenario; 4] = [
    ("delete", |machine| {
        for_others(machine, |key| put(key, "v"));
        for_others(machine, |key| delete(key, Condition::Always));
    }),
    ("expiry", |machine| {
        for_others(machine, |key| set(key, "v", Expiry::AfterMs(1), Condition::Always));
        apply(machine, &at(1, vec![Command::Tick.into(); 4]));
    }),
    ("eviction", |machine| {
        for_others(machine, |key| put(key, "v"));
        apply(machine, &at(0, vec![Command::SetLimit(SetLimit { bytes_max: 1 }).into()]));
        apply(machine, &at(0, vec![Command::SetLimit(SetLimit { bytes_max: 1 << 20 }).into()]));
    }),
    ("flush of another database", |machine| {
        let other = Database::new(1).unwrap();
        for_others(machine, |key| put_in(other, key));
        apply(machine, &at(0, vec![put("other7", "v"), put("stays", "v")]));
        flush(machine, FlushTarget::Database(other));
        apply(machine, &at(0, vec![delete("other7", Condition::Always)]));
    }),
];

#[test]
fn from_level_5_on_the_removals_of_other_keys_abort_no_watch() {
    for (name, scenario) in REMOVALS {
        let [old, new] = [Level::FOUR, Level::FIVE].map(|level| {
            let mut machine = Machine::new(config_at(level, 64 << 20));
            let since = machine.version();
            scenario(&mut machine);
            let machine = &mut restored(&mut machine);
            assert!(aborts(machine, "other7", since), "{name} at {level}");
            (0..WATCHED).filter(|n| aborts(machine, &format!("watched{n}"), since)).count()
        });
        assert!(old > 0 && new == 0, "{name}: {old} aborts at level 4, and {new} at level 5");
    }
}

#[test]
fn what_finds_a_key_absent_is_no_change_of_it() {
    let machine = &mut Machine::new(config(1 << 20));
    apply(machine, &at(0, vec![put("old", "v")]));
    let since = machine.version();
    apply(machine, &at(0, vec![delete("k", Condition::Always)]));
    flush(machine, FlushTarget::All);
    assert!(!aborts(machine, "k", since));
}

#[test]
fn a_flush_hides_no_key() {
    let (zero, one) = (Database::ZERO, Database::new(1).unwrap());
    // Everything goes, the other database is taken back, or the keys go one by one.
    for (target, kept) in
        [(FlushTarget::All, 9), (FlushTarget::Database(zero), 1), (FlushTarget::Database(zero), 9)]
    {
        let mut machine = Machine::new(config(1 << 20));
        apply(&mut machine, &at(0, (0..kept).map(|n| put_in(one, &n.to_string())).collect()));
        let since = machine.version();
        apply(&mut machine, &at(0, ["j", "k", "l"].map(|key| put(key, "v")).into()));
        flush(&mut machine, target);
        assert!(aborts(&mut restored(&mut machine), "k", since), "{target:?} beside {kept}");
    }
}

#[test]
fn a_watch_from_before_level_5_misses_no_key() {
    let machine = &mut Machine::new(config_at(Level::FOUR, 1 << 20));
    let before = machine.version();
    let raise = Command::SetLevel(SetLevel { level: Level::FIVE });
    apply(machine, &at(0, vec![put("k", "v"), delete("k", Condition::Always), raise.into()]));
    let after = machine.version();
    assert_eq!([before, after].map(|since| aborts(machine, "k", since)), [true, false]);
}
