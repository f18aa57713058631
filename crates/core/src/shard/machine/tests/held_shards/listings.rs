//! Listings, scans and flushes, which need all shards.

use super::*;

#[test]
fn listings_and_flushes_see_the_steps_before_them() {
    let mut three = ThreeShards::new();
    let keys =
        |names: &[&str]| RespValue::Array(names.iter().copied().map(RespValue::text).collect());
    three.exec("mset a 1 b 1; copy a c db 1");
    let replies =
        three.exec("rename b c; keys *; keys {a}*; flushdb; get a; incr b; keys *; dbsize");
    assert_eq!(
        replies[1..5],
        [keys(&["a", "c"]), keys(&[]), PackedResp::new(&RespValue::OK).unpack(), RespValue::Null]
    );
    assert_eq!(replies[5..], [RespValue::Integer(1), keys(&["b"]), RespValue::Integer(1)]);
    let stopped = three.run(vec![script(2, "incr b; flushall; incr a; setrange b 99000000 x")]);
    assert!(matches!(reply_of(&stopped.outcomes[0]), Reply::Refused(_)), "{stopped:?}");
    assert_eq!(three.machines.each_ref().map(Machine::keys), [1, 1, 0]);
    let run = three.run(vec![script(3, "flushall"), write_of("incr a")]);
    assert_eq!(run.outcomes[1], CrossOutcome::Postponed(Postponed::NextEntry));
    assert_eq!(three.machines.each_ref().map(Machine::keys), [0; 3]);
}

#[test]
fn a_scan_returns_each_key_that_its_user_may_read_once() {
    let mut three = ThreeShards::new();
    three.exec(&Vec::from_iter((0..40).map(|n| format!("mset k{n} 1 hidden{n} 1"))).join("; "));
    let user = ScriptUser { name: "app".into(), rules: "~k* +@all".into() };
    let (mut cursor, mut found) = (String::from("0"), Vec::new());
    for page in 0.. {
        assert!(page < 80, "the scan does not end");
        let (write, pending) = multi(&format!("scan {cursor} count 7"), Some(&user));
        let reply = rendered(pending, reply_of(&three.run(vec![write]).outcomes[0])).remove(0);
        let RespValue::Array(parts) = reply else { panic!("{reply:?}") };
        let [RespValue::Bulk(next), RespValue::Array(keys)] = &parts[..] else {
            panic!("{parts:?}")
        };
        found.extend_from_slice(keys);
        cursor = String::from_utf8_lossy(next).into_owned();
        if cursor == "0" {
            break;
        }
    }
    assert!(
        found.len() == 40 && (0..40).all(|n| found.contains(&RespValue::text(format!("k{n}")))),
        "{found:?}"
    );
}

/// `DBSIZE` of three keys, by a routing that lacks a shard.
fn size_without_a_shard() -> CrossOutcome {
    let mut three = ThreeShards::new();
    three.exec("mset a 1 b 1 c 1");
    three.listed.pop();
    three.run(vec![write_of("dbsize")]).outcomes.remove(0)
}

#[test]
fn a_listing_needs_all_slots() {
    assert_eq!(size_without_a_shard(), CrossOutcome::NotOwner);
}

#[test]
fn without_all_slots_held_a_listing_misses_keys() {
    let _off = disable(Safeguard::AllSlotsHeld);
    assert_eq!(rendered(multi("dbsize", None).1, reply_of(&size_without_a_shard())), numbers([2]));
}

#[test]
fn a_listing_locks_its_slots_only_behind_a_write() {
    let locked_slots = |earlier: Vec<Write>| {
        let count = Script::listing(vec!["dbsize".into()], Database::ZERO);
        let expected = Reply::Resp(PackedResp::new(&RespValue::Integer(earlier.len() as i64)));
        let run = ThreeShards::new()
            .run([earlier, vec![Command::Script(Box::new(count)).into()]].concat());
        assert_eq!(reply_of(run.outcomes.last().unwrap()), expected);
        assert_eq!(run.shards.len(), 3, "each shard votes");
        run.shards.values().map(|of| of.body.slots.len()).sum::<usize>()
    };
    assert_eq!(locked_slots(Vec::new()), 0);
    assert_eq!(locked_slots(vec![write_of("incr a")]), usize::from(SLOTS));
    let _disabled = disable(Safeguard::ListingAfterWriteLocks);
    assert_eq!(locked_slots(vec![write_of("incr a")]), 1);
}
