//! A command with several keys changes none of them if one is a lock (INV-9). One shard and three give the same replies.

use super::*;
use crate::redis::call::wrong_type;

/// The replies of a transaction or a script after `setup`.
fn replies(setup: &str, lines: &str, is_script: bool) -> Vec<RespValue> {
    let request = || match is_script {
        true => (script(0, lines).command.into(), Vec::new()),
        false => multi(lines, None),
    };
    let (mut three, mut one) = (ThreeShards::new(), machine_with(SlotSet::all()));
    three.exec(setup);
    apply(&mut one, &at(0, vec![write_of(setup)]));
    let (write, pending) = request();
    let on_one = match write.command.has_script() {
        true => eval(&mut one, vec![write]).remove(0),
        false => apply(&mut one, &at(0, vec![write])).remove(0),
    };
    let on_three = reply_of(&three.run(vec![request().0]).outcomes[0]);
    let found = rendered(pending, on_one);
    assert_eq!(rendered(request().1, on_three), found, "{lines}");
    let stored = "mget a b c";
    let (write, pending) = multi(stored, None);
    let stored_on_one = rendered(pending, apply(&mut one, &at(0, vec![write])).remove(0));
    assert_eq!(three.exec(stored), stored_on_one, "after {lines}");
    match &found[..] {
        [RespValue::Array(all)] if is_script => all.clone(),
        _ => found,
    }
}

#[test]
fn only_the_command_with_the_lock_fails() {
    let commands = ["mset K 1 a 2 b 2", "mset a 2 K 1 b 2", "del a b K", "unlink K a b"];
    // `msetnx` makes a transaction run on an overlay.
    let forms = [("get c", false), ("get c", true), ("msetnx c 1", false)];
    for lock in ["{a}lock", "{b}lock", "{c}lock"] {
        let setup = format!("set a old; lock.acquire {lock} me 60000");
        for (command, (last, is_script)) in commands.iter().flat_map(|it| forms.map(|of| (it, of)))
        {
            let command = command.replace('K', lock);
            let lines = format!("mset b 1 c 1; {command}; del c d; incr b; get a; {last}");
            let [one, two] = numbers([1, 2]);
            let ok = if is_script { RespValue::Status("OK".into()) } else { RespValue::OK };
            let expected = [ok, wrong_type(), one, two, RespValue::text("old")];
            assert_eq!(replies(&setup, &lines, is_script)[..5], expected, "{lines}");
        }
    }
}

#[test]
fn a_command_sees_the_locks_of_its_own_transaction() {
    // Only a partial `del` would let the second lock have its key, and so refuse the last `mset`.
    let lines = "lock.acquire c me 9; del a c; lock.acquire a me 9; mset a new b new; mget a b";
    let values = RespValue::Array(vec![RespValue::text("new"); 2]);
    let (mut three, mut one) = (ThreeShards::new(), machine_with(SlotSet::all()));
    three.exec("set a old");
    redis(&mut one, "set a old");
    let (write, pending) = multi(lines, None);
    let expected = [wrong_type(), wrong_type(), RespValue::OK, values];
    assert_eq!(rendered(pending, apply(&mut one, &at(0, vec![write])).remove(0))[1..], expected);
    assert_eq!(three.exec(lines)[1..], expected);
}

#[test]
fn mset_stores_cache_entries_beside_an_expired_lock() {
    let mut one = machine_with(SlotSet::all());
    apply(&mut one, &at(0, vec![write_of("lock.acquire a me 9; lock.acquire c me 60000")]));
    let (write, pending) = multi("mset a 1 b 1", None);
    assert_eq!(rendered(pending, apply(&mut one, &at(10, vec![write])).remove(0)), [RespValue::OK]);
    assert!(!one.entry(b"b").unwrap().is_kept(), "a tie is no condition");
}
