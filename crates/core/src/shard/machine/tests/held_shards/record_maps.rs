//! JSON documents and Bloom filters in requests over shards.

use super::*;
use crate::shard::machine::tests::collections::record_maps::objects;
use crate::shard::machine::tests::policies::{change, one};

/// The keys `a` and `b` hold documents of 100 KB, and `c` a filter.
fn with_record_maps() -> ThreeShards {
    let mut three = ThreeShards::with_clocks([0; 3]);
    three.exec(&format!("json.mset a $ {0} b $ {0}; bf.add c first", objects(1_000)));
    assert!(three.machines.iter().all(|machine| machine.keys() == 1));
    three
}

#[test]
fn an_edit_logs_only_its_call() {
    let mut three = with_record_maps();
    let run = three.run(vec![write_of("json.mset a $[7].n 2 b $[7].n 3; bf.add c second")]);
    let writes = run.shards.values().flat_map(|effects| effects.body.writes());
    assert!(writes.map(|write| write.command.encoded_bytes()).sum::<usize>() < 1_000);
    let replies = three.exec("json.get a $[7].n; json.get b $[7].n; bf.card c");
    assert_eq!(replies, [RespValue::text("[2]"), RespValue::text("[3]"), RespValue::Integer(2)]);
}

#[test]
fn both_types_change_shards() {
    let mut three = with_record_maps();
    three.exec("copy b {c}copy; rename c {a}filter; rename a c");
    let replies = three.exec("json.arrlen {c}copy; json.arrlen c; bf.card {a}filter; exists a");
    assert_eq!(replies, [1_000, 1_000, 1, 0].map(RespValue::Integer));
}

#[test]
fn unexpected_growth_asks_for_quota_and_is_then_refused_whole() {
    let mut three = with_record_maps();
    one(&mut three.machines[0], change(EvictionPolicy::NoEviction, 0));
    three.exec(&format!("set {{b}}filler {}", "v".repeat(400_000)));
    one(&mut three.machines[0], Command::SetLimit(SetLimit { bytes_max: 600_000 }).into());
    let write = write_of(&format!(r#"bf.add c second; json.set b $[*].n "{}""#, "x".repeat(200)));
    let outcome = three.run(vec![write.clone()]).outcomes.remove(0);
    let CrossOutcome::Postponed(Postponed::Quota(growth @ 200_000..)) = outcome else {
        panic!("{outcome:?}")
    };
    let mut batch = batch_of(vec![write]);
    batch.requests[0].growth = growth;
    let run = batch.run(None, &three, &mut Commands);
    assert_eq!(reply_of(&run.outcomes[0]), Reply::Refused(Refusal::OutOfMemory));
    assert!(run.shards.values().all(|effects| effects.body.writes().next().is_none()));
}

/// Shards reach a new level one after the other.
#[test]
fn a_request_waits_for_a_shard_below_the_floor() {
    for lines in [
        "json.mset b $ 1 {c}k $ 1",
        "copy b {c}k",
        "copy a {c}k",
        "bf.add {b}f x; rename {b}f {c}k",
    ] {
        let mut three = with_record_maps();
        three.exec("del c");
        three.machines[1].level = Level(Level::FLOOR.0 - 1);
        let run = batch_of(vec![write_of(lines)]).run(None, &three, &mut Commands);
        assert!(!matches!(run.outcomes[0], CrossOutcome::Replied(_)), "{lines}: {run:?}");
        assert!(
            run.shards.values().all(|effects| effects.body.writes().next().is_none()),
            "{lines}"
        );
    }
}
