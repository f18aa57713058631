//! Watches and flushes at a follower.

use super::*;
use crate::testing::tiny;

#[test]
fn a_watch_misses_no_key_with_a_lower_version_of_the_source() {
    let mut source = SourceShard::with_keys(1);
    let mut follower = source.synced();
    follower.version += 1_000;
    let since = follower.version();
    for line in ["set k v", "del k"] {
        source.must(line);
        source.sync(&mut follower);
    }
    let changed =
        |key: &'static str| follower.changed_since_watch(&Watch::absent_since(key.into(), since));
    assert_eq!(["k", "other"].map(changed), [true, false]);
}

#[test]
fn a_step_that_flushes_many_keys_of_some_slots_takes_long() {
    let mut source = SourceShard::with_keys(9);
    let mut follower = source.synced();
    let flush = Flush { slots: SlotSet::from_iter([slot_of(b"t")]), target: FlushTarget::All };
    for (command, is_long) in [(put("k", "v"), false), (Command::Flush(flush), true)] {
        run(&mut source.machine, command);
        let writes = source.steps(&follower).concat().into_iter().map(write).collect();
        let tiny = tiny::enable();
        assert_eq!(follower.takes_long(&at(0, writes)), is_long);
        drop(tiny);
        source.sync(&mut follower);
    }
}
