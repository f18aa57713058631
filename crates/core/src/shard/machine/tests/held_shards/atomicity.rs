//! A request takes effect once, on all its shards or on none (INV-6, INV-9).

use super::*;

#[test]
fn replies_show_real_versions_and_a_watch_sees_earlier_requests_of_its_batch() {
    let mut three = ThreeShards::new();
    let reply = reply_of(&three.run(vec![write_of("set b 1; copy b a")]).outcomes[0]);
    let [b, a] = [(0, b"b"), (2, b"a")]
        .map(|(at, key)| Version(three.machines[at].entry(key).unwrap().version));
    assert_eq!(
        reply,
        Reply::Transaction([b, a].map(|version| Reply::Set { version, created: true }).into())
    );
    let mut watching = write_of("incr c; incr a");
    let Command::Transaction(all) = &mut watching.command else { panic!("a transaction") };
    all.watches = vec![Watch::of("b".into(), Some(b)), Watch::of("a".into(), Some(a))];
    let run = three.run(vec![watching.clone(), watching]);
    assert!(matches!(reply_of(&run.outcomes[1]), Reply::Aborted { watch: 1, .. }), "{run:?}");
    assert!(run.shards[&SHARDS[0]].body.slots.contains(slot_of(b"b")), "a watched slot is locked");
    assert_eq!(three.exec("incr c; incr a"), numbers([2, 3]));
}

#[test]
fn a_request_that_meets_a_silent_shard_is_rolled_back_and_the_others_commit() {
    let mut three = ThreeShards { silent: Some(SHARDS[2]), ..ThreeShards::new() };
    let run = three
        .run(["incr b; incr c", "incr b; incr a", "incr b; copy b c replace"].map(write_of).into());
    assert_eq!(
        (&run.outcomes[1], run.shards.len()),
        (&CrossOutcome::Postponed(Postponed::Silent(SHARDS[2])), 2)
    );
    three.silent = None;
    assert_eq!(three.exec("incr a; incr b; incr c"), numbers([1, 3, 3]));
}

#[test]
fn a_full_shard_refuses_the_whole_request_unless_it_drains_a_queue() {
    let mut three = ThreeShards::new();
    let full = SetEviction {
        policy: EvictionPolicy::NoEviction,
        entries_max: 1,
        ..SetEviction::default()
    };
    apply(&mut three.machines[1], &at(0, vec![Command::SetEviction(full).into()]));
    three.exec("set c 1; rpush a job");
    let run = three.run(vec![script(1, "incr b; set {c}2 1")]);
    assert_eq!(reply_of(&run.outcomes[0]), Reply::Refused(Refusal::OutOfMemory));
    assert_eq!(
        three.exec("get b; rpoplpush a {c}active"),
        [RespValue::Null, RespValue::text("job")]
    );
}

#[test]
fn a_retry_gets_the_first_reply_through_the_same_shards() {
    let (mut three, request) = (ThreeShards::new(), script(1, "incr b; incr c"));
    let first = three.run(vec![request.clone(), request.clone()]);
    assert_eq!(first.outcomes[1], CrossOutcome::Postponed(Postponed::KnownId));
    let retry = three.run(vec![request]);
    assert_eq!((&retry.outcomes[0], retry.shards.len()), (&first.outcomes[0], 3));
    assert_eq!(three.exec("incr b; incr c"), numbers([2, 2]));
}

#[test]
fn a_second_run_under_the_same_holds_replaces_the_first() {
    let (mut three, batch) = (ThreeShards::new(), batch_of(vec![script(1, "incr a; incr b")]));
    let first = batch.run(None, &three, &mut Commands);
    let second = batch.run(Some(&first), &three, &mut Commands);
    assert!(three.commit(&second) && first.outcomes == second.outcomes, "{second:?}");
    assert_eq!(three.exec("incr a; incr b"), numbers([2, 2]));
}

#[test]
fn a_value_above_the_request_limit_stays_in_its_shard() {
    let mut three = ThreeShards::new();
    let bytes_max = three.machines[0].request_limits().request_bytes;
    for _ in 0..5 {
        redis(&mut three.machines[0], &format!("rpush b {}", "v".repeat(bytes_max / 4)));
    }
    for target in ["a", "c"] {
        let run = three.run(vec![write_of(&format!("rpush b x; rename b {target}"))]);
        assert_eq!(
            reply_of(&run.outcomes[0]),
            Reply::Refused(Refusal::ValuesTooLarge { bytes_max: bytes_max as u64 })
        );
    }
    assert_eq!(
        three.exec("rpoplpush b a; llen b; llen a")[1..],
        numbers([4, 1]),
        "an element still travels"
    );
}

#[test]
fn without_own_keys_only_a_shard_cannot_commit_a_copy() {
    let commits = || {
        let mut three = ThreeShards::new();
        let run = batch_of(vec![write_of("set a 1; copy a b")]).run(None, &three, &mut Commands);
        three.commit(&run)
    };
    assert!(commits());
    let _off = disable(Safeguard::OwnKeysOnly);
    assert!(!commits());
}
