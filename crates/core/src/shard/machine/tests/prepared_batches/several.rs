//! Batches that a shard prepares beside others (docs/adr/0019-cross-shard.md).

use super::*;

const REFUSED: CommitVote = CommitVote::No(NoCause::OtherBatch);

/// A new batch that names the prepared ones.
fn next_batch(machine: &Machine, line: &str) -> Prepare {
    let mut next = batch_of(machine, &[line]);
    next.batch = CommitId { seed: 2, counter: next.body.last_version };
    next.body.slots.remove(slot_of(b"read"));
    next.body.beside = machine.all_prepared().map(|prepare| prepare.batch).collect();
    next
}

fn offer(machine: &mut Machine, batch: &Prepare) -> CommitVote {
    vote_at(machine, HELD + 1, &at(0, vec![record_of(batch)]))
}

fn prepare_next(machine: &mut Machine, line: &str) -> CommitId {
    let next = next_batch(machine, line);
    prepare(machine, &next);
    next.batch
}

fn finish(machine: &mut Machine, batch: CommitId) {
    assert_eq!(
        vote(machine, CommitRecord::Finish { batch, decision: COMMIT }),
        CommitVote::Committed
    );
}

#[test]
fn batches_keep_their_versions_and_times_in_any_order_and_through_snapshots() {
    for order in [[0, 1], [1, 0]] {
        let machine = &mut shard(&["set a 5 px 500"]);
        let first = prepare_next(machine, "incr a; persist a");
        pass(machine, 1_000);
        let settled = machine.version();
        let batches = [first, prepare_next(machine, "set b 1 px 9000")];
        pass(machine, 1_000);
        assert_eq!([b"a", b"b"].map(|key| machine.version_for(key)), [Version(1), settled]);
        for at in order {
            assert_eq!(send(machine, put(["a", "b"][at], "")), LOCKED);
            let replica = &mut restored(machine);
            assert_eq!(replica.digest(), machine.digest());
            finish(machine, batches[at]);
            finish(replica, batches[at]);
            assert_eq!(replica.digest(), machine.digest());
        }
        assert_eq!(value_of(machine, "a").unwrap(), "6");
        assert_eq!(machine.entry(b"b").unwrap().deadline_ms, 10_000);
        assert!(version(machine, "a").0 <= 3);
        assert_eq!(version(machine, "b").0, settled.0 + 1);
        let replica = restored(machine);
        assert!(batches.iter().all(|batch| replica.vote_on(*batch) == CommitVote::Committed));
    }
}

#[test]
fn without_disjoint_locks_two_batches_share_a_slot() {
    needs(Safeguard::DisjointLocks, || {
        let machine = &mut locked_shard();
        let same_anchor = with_reply(next_batch(machine, "set c 1"), false, Reply::Done);
        let mut same_read = next_batch(machine, "set c 1");
        same_read.body.slots.insert(slot_of(b"read"));
        let batches = [next_batch(machine, "set b 2"), same_read, same_anchor];
        batches.iter().all(|batch| offer(machine, batch) == REFUSED)
    });
}

#[test]
fn a_shard_prepares_one_batch_at_level_3_and_a_few_at_level_4() {
    for (level, prepared_max) in [(Level::THREE, 1), (Level::FOUR, PREPARED_MAX)] {
        let machine = &mut Machine { level, ..shard(&[]) };
        for number in 0..prepared_max {
            prepare_next(machine, &format!("set k{number} 1"));
        }
        let next = next_batch(machine, "set a 1");
        assert_eq!(offer(&mut restored(machine), &next), REFUSED);
        assert!(!machine.may_prepare() && !migrate(machine, MigrationStep::Fence));
    }
}

#[test]
fn the_expired_keys_of_a_locked_slot_do_not_stop_reaping() {
    for (level, left) in [(Level::THREE, 101), (Level::FOUR, 1)] {
        let machine = &mut Machine { level, ..shard(&["set other 1 px 600"]) };
        (0..100).for_each(|number| must(machine, &format!("set {{a}}{number} 5 px 500")));
        let batch = prepare_next(machine, "incr {a}0; persist {a}0");
        (0..10).for_each(|_| pass(machine, 1_000));
        assert_eq!(machine.keys(), left);
        finish(machine, batch);
        assert_eq!(value_of(machine, "{a}0").unwrap(), "6");
    }
}

/// INV-8.
#[test]
fn the_state_beside_an_overdue_batch_does_not_grow() {
    let machine = &mut locked_shard();
    let sizes = [(); 20].map(|()| {
        let batch = prepare_next(machine, "incr c");
        finish(machine, batch);
        machine.batches.export()[0].len()
    });
    assert_eq!(sizes, [sizes[0]; 20]);
}

#[test]
fn the_room_of_all_prepared_batches_stays_reserved() {
    let machine = &mut limited(EvictionPolicy::NoEviction, 2);
    for line in ["set a 1", "set b 1"] {
        let mut batch = next_batch(machine, line);
        batch.body.growth_keys = 1;
        prepare(machine, &batch);
    }
    assert_eq!(send(machine, put("other", "")), Reply::Refused(Refusal::OutOfMemory));
}

#[test]
fn an_overlay_counts_the_prepared_replies() {
    let machine = &mut shard(&[]);
    let batch = with_reply(batch_of(machine, &["set a 1"]), true, bulk("x".repeat(1_500_000)));
    let reply = batch.body.requests[0].reply.as_ref().unwrap();
    assert_eq!(machine.admit_anchored(reply, &batch.body.requests), Ok(()));
    prepare(machine, &batch);
    assert_eq!(machine.admit_anchored(reply, &batch.body.requests), Err(Refusal::PopRepliesFull));
}

#[test]
fn golden_bytes() {
    let mut batch = batch_of(&shard(&[]), &[]);
    batch.body.slots = [Slot(5)].into_iter().collect();
    batch.body.beside = vec![CommitId { seed: 1, counter: 9 }];
    let (machine, mut report) = (&mut shard(&[]), BytesMut::new());
    prepare(machine, &batch);
    machine.overdue_batches().unwrap().encode(&mut report);
    let (state, mut ledger) = (machine.batches.export(), BytesMut::new());
    machine.batches.ledger.encode(&mut ledger);
    for (bytes, golden) in [
        (&ledger[..], "00 0201 ID02 0200010101 00 01ID09"),
        (&state[1][..], "ID02 0200010101 03 07000000 010500 0000 12 00000000 01ID09 00"),
        (&report[..], "01 ID02 03 010500"),
    ] {
        let golden = golden.replace("ID", &format!("01{}", "00".repeat(15))).replace(' ', "");
        assert_eq!(wire::hex(bytes), golden);
    }
    assert_eq!(OverdueBatches::decode(&mut report.freeze()).ok(), machine.overdue_batches());
}
