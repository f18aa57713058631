//! One shard's part in a cross-shard batch (INV-9). `tests/simulation/commit_model/` checks the votes of several.

mod several;

use std::sync::Arc;

use bytes::BytesMut;

use super::call_rows::{redis, restored};
use super::remembered_replies::pinned_replies::{id, migrate, pass, request, send};
use super::script_rules::script;
use super::transfers::{chunks_of, must, restore};
use super::{at, config, put, value_of};
use crate::codec::log_record::{decode_batch, encode_batch};
use crate::codec::part_record::{ShardEntry, encode_commands};
use crate::redis::pops::put_backs;
use crate::shard::assembly::checksum_with;
use crate::shard::machine::commands::tests::version;
use crate::shard::machine::{Machine, MachineConfig};
use crate::shard::replies::session::{RetryStatus, Slots};
use crate::testing::mutant::{Safeguard, disable};
use crate::types::batch_commit::*;
use crate::types::commands::{
    AnchoredReply, CommitRecord, Prepare, PrepareBody, PreparedRequest, PreparedWrite,
};
use crate::types::reply::reply_record::{get_reply, put_reply};
use crate::types::slot::slot_of;
use crate::types::*;

const BATCH: CommitId = CommitId { seed: 1, counter: 2 };
const HELD: u64 = 7;
const COMMIT: CommitDecision = CommitDecision::Commit { witness: None };
const PREPARED: CommitVote = CommitVote::Prepared { lost: Vec::new() };
const LOCKED: Reply = Reply::Refused(Refusal::SlotLocked);

fn shard(lines: &[&str]) -> Machine {
    let mut machine = Machine::new(config(16 << 20));
    lines.iter().for_each(|line| must(&mut machine, line));
    machine
}

fn limited(policy: EvictionPolicy, entries_max: u64) -> Machine {
    shard(&[]).with_eviction(SetEviction { policy, entries_max, ..SetEviction::default() })
}

/// A batch with one request for each line, which also reads the key `read`.
pub(super) fn batch_of(machine: &Machine, lines: &[&str]) -> Prepare {
    let mut body = PrepareBody {
        after_index: HELD,
        log_time_ms: machine.log_time_ms(),
        wall_offset_ms: machine.wall_offset_ms(),
        last_version: machine.version().0,
        ..PrepareBody::default()
    };
    body.slots.insert(slot_of(b"read"));
    for line in lines {
        let mut writes = Vec::new();
        for text in line.split("; ") {
            let command = request(0, text).command;
            command.keys().for_each(|key| body.slots.insert(slot_of(key)));
            body.last_version += 1;
            writes.push(PreparedWrite { version: body.last_version, command });
        }
        body.requests.push(PreparedRequest { writes, reply: None });
    }
    let participants = [0, 1].map(|n| Participant { shard: ShardId(n), generation: Generation(1) });
    Prepare { batch: BATCH, participants: participants.into(), epoch: RoutingEpoch(3), body }
}

/// Gives the first request the id 1 and the anchor `a`.
fn with_reply(mut batch: Prepare, is_pop: bool, reply: Reply) -> Prepare {
    let (id, anchor) = (id(1).into(), slot_of(b"a"));
    batch.body.requests[0].reply = Some(AnchoredReply {
        id,
        anchor,
        slots: vec![anchor],
        is_pop,
        put_backs: Vec::new(),
        reply,
    });
    batch
}

fn bulk(text: String) -> Reply {
    Reply::Resp(PackedResp::new(&RespValue::Bulk(text.into())))
}

fn record_of(batch: &Prepare) -> Write {
    Command::from(CommitRecord::Prepare(Arc::new(batch.clone()))).into()
}

/// The reply to the entry's last write.
fn vote_at(machine: &mut Machine, index: u64, entry: &Batch) -> CommitVote {
    let mut replies = Vec::new();
    machine.apply_at(index, &decode_batch(encode_batch(entry)).unwrap(), &mut replies);
    match replies.pop() {
        Some(Reply::Vote(vote)) => *vote,
        other => panic!("{other:?}"),
    }
}

#[track_caller]
pub(super) fn prepare(machine: &mut Machine, batch: &Prepare) {
    assert_eq!(vote_at(machine, HELD + 1, &at(0, vec![record_of(batch)])), PREPARED);
}

fn prepare_lines(machine: &mut Machine, lines: &[&str]) {
    let batch = batch_of(machine, lines);
    prepare(machine, &batch);
}

fn vote(machine: &mut Machine, record: CommitRecord) -> CommitVote {
    vote_at(machine, 0, &at(0, vec![Command::from(record).into()]))
}

#[track_caller]
pub(super) fn commit(machine: &mut Machine) {
    let finish = CommitRecord::Finish { batch: BATCH, decision: COMMIT };
    assert_eq!(vote(machine, finish), CommitVote::Committed);
}

#[track_caller]
pub(super) fn needs(safeguard: Safeguard, holds: fn() -> bool) {
    assert!(holds(), "it fails with {safeguard:?}");
    let _out = disable(safeguard);
    assert!(!holds(), "it holds without {safeguard:?}");
}

#[test]
fn a_batch_commits_once_under_its_reserved_versions_also_after_a_snapshot() {
    let machine = &mut shard(&["set a 1"]);
    let long = format!("set b {}", "x".repeat(600_000));
    let batch = with_reply(batch_of(machine, &["incr a", &long]), false, Reply::Done);
    prepare(machine, &batch);
    must(machine, "set other 1");
    assert_eq!(value_of(machine, "a").unwrap(), "1");
    let replica = &mut restored(machine);
    for machine in [&mut *machine, &mut *replica] {
        assert_eq!(send(machine, put("b", "")), LOCKED);
        commit(machine);
        commit(machine);
        assert_eq!(value_of(machine, "a").unwrap(), "2");
        assert_eq!(["a", "b", "other"].map(|key| version(machine, key).0), [2, 3, 4]);
    }
    assert_eq!(machine.digest(), replica.digest());
    let again = at(0, vec![record_of(&batch)]);
    assert_eq!(vote_at(&mut restored(machine), 99, &again), CommitVote::Committed);
}

#[test]
fn a_recorded_loss_outlasts_a_snapshot_and_an_abort_leaves_nothing() {
    let machine = &mut shard(&[]);
    let batch = with_reply(batch_of(machine, &["incr a"]), false, Reply::Done);
    prepare(machine, &batch);
    let lost = vec![ShardId(1)];
    vote(machine, CommitRecord::Inquire { batch: BATCH, lost: lost.clone() });
    let machine = &mut restored(machine);
    let finish = |decision| CommitRecord::Finish { batch: BATCH, decision };
    assert_eq!(vote(machine, finish(COMMIT)), CommitVote::Prepared { lost });
    assert_eq!(vote(machine, finish(CommitDecision::Abort)), CommitVote::No(NoCause::NotPrepared));
    assert!(matches!(send(machine, request(1, "incr a")), Reply::Integer { value: 1, .. }));
}

#[test]
fn a_lone_participant_commits_at_once() {
    let machine = &mut shard(&[]);
    let mut batch = batch_of(machine, &["set a 1"]);
    batch.participants.truncate(1);
    assert_eq!(vote_at(machine, HELD + 1, &at(0, vec![record_of(&batch)])), CommitVote::Committed);
    assert_eq!((value_of(machine, "a").as_deref(), machine.prepared()), (Some("1"), None));
}

#[test]
fn a_batch_is_prepared_behind_its_parts() {
    let (machine, mut replies) = (&mut shard(&[]), Vec::new());
    let batch = batch_of(machine, &["set a 1"]);
    let entry = at(0, vec![record_of(&batch)]);
    let bytes = encode_commands(&entry.writes);
    let run = ShardEntry::run_of(&entry, checksum_with(0, &bytes));
    machine
        .apply_entry(HELD + 1, ShardEntry::Part { is_first: true, bytes }, &mut replies)
        .unwrap();
    machine.apply_entry(HELD + 2, run, &mut replies).unwrap();
    assert_eq!(replies, [Reply::Vote(Box::new(PREPARED))]);
    assert_eq!(restored(machine).prepared(), Some(&Arc::new(batch)));
}

#[test]
fn a_shard_prepares_only_what_ran_on_its_state() {
    let batch = batch_of(&shard(&[]), &["set a 1"]);
    let mut unlocked = batch.clone();
    unlocked.body.slots = SlotSet::empty();
    for (entry, cause) in [
        (at(0, vec![put("a", "2"), record_of(&batch)]), NoCause::Overtaken),
        (at(1, vec![record_of(&batch)]), NoCause::OtherStamp),
        (at(0, vec![record_of(&unlocked)]), NoCause::Invalid),
    ] {
        assert_eq!(vote_at(&mut shard(&[]), HELD + 1, &entry), CommitVote::No(cause));
    }
    let old = &mut Machine::new(MachineConfig { level: Level::TWO, ..config(1 << 20) });
    assert!(matches!(send(old, record_of(&batch)), Reply::Refused(Refusal::LevelTooLow { .. })));
}

#[test]
fn without_the_held_index_a_late_prepare_counts() {
    needs(Safeguard::HeldIndex, || {
        let entry = at(0, vec![record_of(&batch_of(&shard(&[]), &["set a 1"]))]);
        vote_at(&mut shard(&[]), HELD + 2, &entry) != PREPARED
    });
}

/// It has prepared a write of `b`.
fn locked_shard() -> Machine {
    let mut machine = shard(&[]);
    let batch = with_reply(batch_of(&machine, &["set b 1"]), false, Reply::Done);
    prepare(&mut machine, &batch);
    machine
}

#[test]
fn what_could_change_a_prepared_batch_waits_for_it() {
    let writes: [Write; 7] = [
        request(2, "append b x"),
        request(2, "multi: set other 1; get b"),
        request(2, "rename other b"),
        script(2, "get b"),
        Command::Flush(Flush::all()).into(),
        Command::SetLimit(SetLimit { bytes_max: 1 << 20 }).into(),
        Command::SetEviction(SetEviction::default()).into(),
    ];
    for write in writes {
        let machine = &mut locked_shard();
        assert_eq!(send(machine, write.clone()), LOCKED, "{write:?}");
        assert_eq!(machine.stats().keys, 0);
        commit(machine);
        assert!(!matches!(send(machine, write.clone()), Reply::Refused(_)), "{write:?}");
    }
}

#[test]
fn without_its_locks_others_pass_a_prepared_batch() {
    needs(Safeguard::LockedWritesWait, || send(&mut locked_shard(), put("b", "")) == LOCKED);
    needs(Safeguard::ReadSlotsLocked, || send(&mut locked_shard(), put("read", "")) == LOCKED);
    needs(Safeguard::AnchorLocked, || send(&mut locked_shard(), request(1, "incr a")) == LOCKED);
    needs(Safeguard::FenceWaits, || !migrate(&mut locked_shard(), MigrationStep::Fence));
    needs(Safeguard::MarkExcludesReserved, || {
        let machine = &mut locked_shard();
        let seen = machine.version_for(b"b");
        commit(machine);
        seen < version(machine, "b")
    });
}

#[test]
fn without_its_time_and_keys_a_batch_misses_what_has_expired_since() {
    for safeguard in [Safeguard::PreparedTime, Safeguard::LockedKeysStay] {
        needs(safeguard, || {
            let machine = &mut shard(&["set a 5 px 500", "set other 1 px 600"]);
            prepare_lines(machine, &["incr a; persist a"]);
            pass(machine, 2_000);
            assert!(machine.entry(b"other").is_none());
            commit(machine);
            assert_eq!(machine.log_time_ms(), 2_000);
            value_of(machine, "a").unwrap() == "6"
        });
    }
}

#[test]
fn no_policy_evicts_a_locked_key_or_grows_without_bound() {
    for (policy, locked) in EvictionPolicy::ALL.into_iter().flat_map(|one| [(one, 3), (one, 160)]) {
        let machine = &mut limited(policy, 160);
        (0..locked).for_each(|n| must(machine, &format!("set {{a}}{n} 1 ex 10")));
        prepare_lines(machine, &["incr {a}0"]);
        for n in 0..300 {
            let reply = send(machine, request(n, &format!("set {{b}}{n} 1 ex 20")));
            let may_wait = locked == 160 || policy == EvictionPolicy::NoEviction;
            assert!(may_wait || matches!(reply, Reply::Set { .. }), "{policy:?}: {reply:?}");
            assert!(machine.keys() <= 171, "{policy:?}: {}", machine.keys());
        }
        assert!(
            (0..locked).all(|n| value_of(machine, &format!("{{a}}{n}")).is_some()),
            "{policy:?}"
        );
        let machine = &mut restored(machine);
        commit(machine);
        send(machine, Command::Tick);
        assert!(machine.keys() <= 160, "{policy:?}: {}", machine.keys());
    }
}

#[test]
fn others_cannot_take_the_room_of_prepared_keys_and_replies() {
    let machine = &mut limited(EvictionPolicy::NoEviction, 2);
    must(machine, "rpush list x");
    let mut batch = with_reply(batch_of(machine, &["set a 1"]), true, bulk("x".repeat(1_500_000)));
    let reply = batch.body.requests[0].reply.clone().unwrap();
    assert_eq!(machine.admit_anchored(&reply, &batch.body.requests), Ok(()));
    let second = AnchoredReply { id: id(2).into(), ..reply.clone() };
    batch.body.requests.push(PreparedRequest { writes: Vec::new(), reply: Some(second) });
    assert_eq!(machine.admit_anchored(&reply, &batch.body.requests), Err(Refusal::PopRepliesFull));
    batch.body.growth_keys = 1;
    prepare(machine, &batch);
    assert_eq!(send(machine, put("other", "")), Reply::Refused(Refusal::OutOfMemory));
    assert_eq!(send(machine, request(3, "lpop list")), Reply::Refused(Refusal::PopRepliesFull));
    commit(machine);
    assert_eq!(machine.keys(), 2);
}

fn lock(key: &'static str) -> Command {
    Command::Lock(Lock { key: key.into(), owner: "me".into(), ttl_ms: 100, locks_max: 1 })
}

fn with_prepared_lock() -> Machine {
    let mut machine = shard(&[]);
    let mut batch = batch_of(&machine, &["set a 1"]);
    batch.body.requests[0].writes[0].command = lock("a");
    prepare(&mut machine, &batch);
    machine
}

#[test]
fn guessed_time_releases_no_prepared_lock() {
    let machine = &mut with_prepared_lock();
    let clock = ClockUpdate { counted_ms: Some(30), ..ClockUpdate::default() };
    machine.apply(&Batch { clock, ..at(9_000, Vec::new()) }, &mut Vec::new());
    let machine = &mut restored(machine);
    commit(machine);
    assert_eq!(machine.entry(b"a").unwrap().deadline_ms, 9_070);
}

#[test]
fn without_its_exemption_a_prepared_write_meets_a_limit() {
    needs(Safeguard::FinishNeverRefuses, || {
        let machine = &mut with_prepared_lock();
        send(machine, lock("other"));
        commit(machine);
        machine.entry(b"a").is_some()
    });
}

#[test]
fn without_fresh_versions_for_replies_a_snapshot_does_not_load() {
    needs(Safeguard::FreshReplyVersions, || {
        let machine = &mut locked_shard();
        let request_id = Some(RequestId { session: 9, sequence: 1 }.into());
        send(machine, Write { request_id, ..put("other", "") });
        commit(machine);
        restore(chunks_of(machine, 1 << 20)).is_ok()
    });
}

#[test]
fn without_its_shards_one_shard_answers_a_retry() {
    needs(Safeguard::RememberedShards, || {
        let machine = &mut locked_shard();
        commit(machine);
        let (machine, slot) = (&mut restored(machine), slot_of(b"a"));
        let remembered = Reply::Spanning { shards: ShardMask(0b11), reply: Box::new(Reply::Done) };
        let status = machine.batch_retry_status(&id(1).into(), &Slots::One(slot));
        assert_eq!(status, RetryStatus::Duplicate(remembered));
        let foreign = Reply::Refused(Refusal::ForeignKey { slot: slot.0 });
        [request(1, "incr a"), script(1, "incr a")]
            .into_iter()
            .all(|retry| send(machine, retry) == foreign)
    });
}

#[test]
fn a_pop_is_put_back_unless_its_key_was_deleted() {
    for (line, length) in [("lpop a", 2), ("lpop a; del a; rpush a z; lpop a", 0)] {
        let machine = &mut shard(&["rpush a x y"]);
        let batch = with_reply(batch_of(machine, &[line]), true, bulk("x".to_owned()));
        prepare(machine, &batch);
        commit(machine);
        let put_back = put_backs(&request(1, "lpop a").command, id(1), 0).remove(0);
        let machine = &mut restored(machine);
        send(machine, Command::PutBack(Box::new(put_back)));
        assert_eq!(redis(machine, "llen a"), RespValue::Integer(length), "{line}");
    }
}

#[test]
fn golden_bytes() {
    let mut batch = with_reply(batch_of(&shard(&[]), &["set a 1"]), true, Reply::Done);
    batch.body.slots = [Slot(5)].into_iter().collect();
    batch.body.requests[0].writes[0].command = Command::Tick;
    let decision = CommitDecision::Commit { witness: Some(ShardId(4)) };
    for (record, golden) in [
        (
            CommitRecord::Prepare(Arc::new(batch)),
            "3301 ID02 0200010101 03 07000001 010500 000000 01 010103 01 ID01000000 8779 018779 01 06",
        ),
        (CommitRecord::Inquire { batch: BATCH, lost: vec![ShardId(4)] }, "3302 ID02 0104"),
        (CommitRecord::Finish { batch: BATCH, decision }, "3303 ID02 0204"),
        (CommitRecord::Finish { batch: BATCH, decision: COMMIT }, "3303 ID02 01"),
        (CommitRecord::Finish { batch: BATCH, decision: CommitDecision::Abort }, "3303 ID02 00"),
    ] {
        let (command, mut out) = (Command::from(record), BytesMut::new());
        command.encode(&mut out);
        let golden = golden.replace("ID", &format!("01{}", "00".repeat(15))).replace(' ', "");
        assert_eq!(wire::hex(&out), golden);
        let bytes = out.freeze();
        assert!((0..bytes.len()).all(|end| Command::decode(&mut bytes.slice(..end)).is_err()));
        assert_eq!(Command::decode(&mut bytes.slice(..)), Ok(command));
    }
    let reply = Box::new(Reply::Transaction(vec![Reply::Done]));
    for (reply, golden) in [
        (LOCKED, "33"),
        (Reply::Vote(Box::new(PREPARED)), "341100"),
        (Reply::Vote(Box::new(CommitVote::Committed)), "3410"),
        (Reply::Vote(Box::new(CommitVote::No(NoCause::Overtaken))), "3402"),
        (Reply::Spanning { shards: ShardMask(3), reply }, "3503170106"),
    ] {
        let mut out = BytesMut::new();
        put_reply(&mut out, &reply);
        assert_eq!(wire::hex(&out), golden);
        assert_eq!(get_reply(&mut out.freeze()), Ok(reply));
    }
}
