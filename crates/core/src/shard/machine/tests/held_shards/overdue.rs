//! Requests on shards that have an overdue batch.

use super::*;

#[test]
fn only_the_requests_for_locked_slots_are_left_out_of_a_batch() {
    let mut three = ThreeShards::with_clocks([0; 3]);
    let overdue = batch_of(vec![write_of("incr d; get f")]).run(None, &three, &mut Commands);
    let batch = three.prepare(&overdue);
    assert_eq!(Vec::from_iter(overdue.shards.keys().copied()), [SHARDS[0], SHARDS[2]]);
    let waiting = [
        write_of("incr d; incr b"),
        write_of("incr b; get d"),
        write_of("incr c; rename a f"),
        script(1, "incr a; incr b; incr d"),
        script(2, "incr c; flushall"),
        write_of("incr c; dbsize"),
        write_of("incr c; swapdb 0 1"),
        // It fails before its overlay sees the locked key.
        write_of("setrange a 99000000 x; incr d"),
    ];
    for write in waiting {
        let run = three.run(vec![write.clone(), write_of("incr a; incr b; incr c")]);
        assert_eq!(run.outcomes[0], CrossOutcome::Locked, "{write:?}");
    }
    assert!(three.finish(&overdue, batch));
    assert_eq!(three.exec("incr a; incr b; incr c; incr d; incr f"), numbers([9, 9, 9, 2, 1]));
}

#[test]
fn a_retry_passes_an_overdue_batch_of_other_shards() {
    let (mut three, request) = (ThreeShards::with_clocks([0; 3]), script(1, "incr b; incr c"));
    let first = three.run(vec![request.clone()]);
    let overdue = batch_of(vec![write_of("incr d; incr f")]).run(None, &three, &mut Commands);
    three.prepare(&overdue);
    assert_eq!(three.run(vec![request]).outcomes, first.outcomes);
}
