//! The lease, the bounds of the ring and of a read, filters and pins.

use super::*;
use crate::types::limits::{FEED_LEASE_MS, FEED_PIN_IDLE_MS_MAX};
use crate::types::{Flush, FlushTarget};

fn transaction(writes: impl IntoIterator<Item = Write>) -> Write {
    let steps = writes.into_iter().map(|write| TransactionStep::Write(write.command)).collect();
    write(Command::Transaction(Transaction::new(Vec::new(), steps)))
}

#[test]
fn level_1_does_not_record() {
    let mut machine = Machine::new(config_at(Level::ONE, LIMIT));
    let reply = run(&mut machine, Command::RecordFeed(RecordFeed::new(FeedMode::Changes)));
    assert!(
        matches!(reply, Reply::Refused(Refusal::LevelTooLow { .. })) && !machine.is_recording()
    );
}

#[test]
fn each_mode_is_readable_only_for_the_time_of_its_lease() {
    let mut machine = recording(timed_machine(1 << 20), FeedMode::Changes);
    let first = end(&machine);
    let reply = |machine: &Machine, detail| machine.read_feed(&request(first, detail));
    must(&mut machine, "sadd s 1");
    assert_eq!(reply(&machine, Detail::Replication), FeedReply::NotRecording);
    run(
        &mut machine,
        Command::RecordFeed(RecordFeed { mode: FeedMode::Replication, lease_ms: 10 }),
    );
    assert_eq!(reply(&machine, Detail::Replication), FeedReply::TooOld);
    tick(&mut machine, 10);
    assert_eq!(reply(&machine, Detail::Replication), FeedReply::NotRecording);
    assert_eq!(since(&machine, first), "set s");
    assert_eq!(machine.feed_due_ms(), Some(FEED_LEASE_MS));
    tick(&mut machine, FEED_LEASE_MS);
    assert_eq!(reply(&machine, Detail::Keys), FeedReply::NotRecording);
    assert_eq!((machine.feed_stats().bytes, machine.feed_due_ms()), (0, None));
    assert_eq!(reply(&recording(machine, FeedMode::Changes), Detail::Keys), FeedReply::TooOld);
}

#[test]
fn a_replica_answers_between_its_snapshot_and_its_applied_index() {
    let mut machine = shard();
    let before = end(&machine);
    must(&mut machine, "set a 1");
    let mut replica = replica_of(&mut machine);
    assert_eq!(replica.read_feed(&request(before, Detail::Keys)), FeedReply::TooOld);
    machine.feed_applied(50);
    assert_eq!(replica.read_feed(&request(end(&machine), Detail::Keys)), FeedReply::Behind);
    replica.feed_applied(50);
    assert_eq!(since(&replica, end(&machine)), "");
}

/// etcd#18089 and #19179 lost a delete at the edge of compaction.
#[test]
fn a_read_at_the_edge_of_the_ring_is_complete_or_too_old() {
    for bytes_max in [0, 150, 700, 1_000, 3_000] {
        let (mut small, mut large) = (shard(), shard());
        small.set_feed_bytes_max(bytes_max);
        let first = request(end(&large), Detail::Values);
        for n in 0..20 {
            let writes = vec![
                put("a", &"v".repeat(n)),
                transaction([delete("a", Condition::Always), put("b", "")]),
            ];
            apply(&mut small, &at(0, writes.clone()));
            apply(&mut large, &at(0, writes));
            assert!(small.feed_stats().bytes <= bytes_max as u64);
            for record in read(&large, &first).records {
                let request = request(record.point, Detail::Values);
                match small.read_feed(&request) {
                    FeedReply::TooOld => {
                        assert!(bytes_max < 700 || record.point.index < small.feed_stats().applied)
                    }
                    reply => assert_eq!(reply, large.read_feed(&request)),
                }
            }
            assert_eq!(since(&small, end(&small)), "");
        }
        assert_eq!(small.read_feed(&first), FeedReply::TooOld);
    }
}

#[test]
fn a_read_ends_between_groups() {
    let mut machine = shard();
    let from = end(&machine);
    apply(&mut machine, &at(0, vec![transaction([put("a", ""), put("b", "")]), put("c", "")]));
    let first = read(&machine, &FeedRequest { bytes_max: 1, ..request(from, Detail::Keys) });
    assert_eq!((describe(&first).as_str(), &first.head), ("set a, set b", &None));
    assert_eq!(since(&machine, first.next), "set c");
}

#[test]
fn a_group_that_fits_no_message_is_reported_after_the_groups_before_it() {
    let mut machine = shard();
    machine.set_feed_bytes_max(64 << 20);
    let (from, long) = (end(&machine), "v".repeat(1 << 20));
    apply(&mut machine, &at(0, vec![put("a", ""), transaction(vec![put("b", &long); 5])]));
    let first = read(&machine, &request(from, Detail::Values));
    assert_eq!(describe(&first), "set a");
    assert_eq!(machine.read_feed(&request(first.next, Detail::Values)), FeedReply::TooOld);
    assert_eq!(since(&machine, first.next), ["set b"; 5].join(", "));
}

#[test]
fn a_large_entry_outgrows_its_ring_for_a_minute_and_a_reader_of_keys_can_take_it_whole() {
    let mut machine = shard();
    let keys = Vec::from_iter((0..1020).map(|number| format!("{number:04090}")));
    for part in keys.chunks(100) {
        apply(&mut machine, &at(0, part.iter().map(|key| put(key, "")).collect()));
    }
    machine.set_feed_bytes_max(2 << 20);
    let from = end(&machine);
    let deletes = keys.iter().map(|key| delete(key, Condition::Always));
    apply(&mut machine, &at(0, vec![transaction(Vec::from_iter(deletes))]));
    let whole = request(from, Detail::Keys);
    let usual = FeedRequest { bytes_max: 1 << 16, ..whole.clone() };
    let at_group = read(&machine, &usual);
    assert!(at_group.records.is_empty() && at_group.head.is_none());
    let usual = FeedRequest { from: ReadFrom::Point(at_group.next), ..usual };
    assert_eq!(machine.read_feed(&usual), FeedReply::TooOld);
    assert_eq!(read(&machine, &whole).records.len(), keys.len());
    tick(&mut machine, 59_000);
    assert_eq!(read(&machine, &whole).records.len(), keys.len());
    tick(&mut machine, 120_000);
    assert!(machine.feed_stats().bytes <= 2 << 20);
    assert_eq!(machine.read_feed(&whole), FeedReply::TooOld);
}

#[test]
fn a_read_that_matches_nothing_has_bounded_work() {
    let mut machine = shard();
    let from = end(&machine);
    for batch in 0..9 {
        apply(&mut machine, &at(0, (0..1_000).map(|n| put(&format!("{batch}-{n}"), "")).collect()));
    }
    let filter = Filter { keys: KeyMatch::Prefix("x".into()), ..Filter::default() };
    let list = Some(ListRequest { slots: SlotSet::all(), first: 0 });
    let request = FeedRequest { filter, list, ..request(from, Detail::Keys) };
    let first = read(&machine, &request);
    assert!(first.records.is_empty() && first.head.is_none() && first.next > from);
    let second = read(&machine, &FeedRequest { from: ReadFrom::Point(first.next), ..request });
    assert!(second.head.unwrap().page.unwrap().next.is_some());
}

#[test]
fn filters_select_effects_listed_keys_and_flushes() {
    let mut machine = shard();
    let from = end(&machine);
    ["set a 1", "set ab 2", "set b 3", "copy a a db 1"]
        .iter()
        .for_each(|line| must(&mut machine, line));
    let before_flush = end(&machine);
    let target = FlushTarget::Database(Database::new(1).unwrap());
    run(&mut machine, Command::Flush(Flush { slots: SlotSet::all(), target }));
    assert_eq!(since(&machine, before_flush), "flush");
    for (keys, expected, listed) in [
        (KeyMatch::Key("a".into()), "set a", 1),
        (KeyMatch::Prefix("a".into()), "set a; set ab", 2),
    ] {
        let filter = Filter { keys, database: Some(Database::ZERO), detail: Detail::Keys };
        let list = Some(ListRequest { slots: SlotSet::all(), first: 0 });
        let read = read(&machine, &FeedRequest { filter, list, ..request(from, Detail::Keys) });
        assert_eq!(describe(&read), expected);
        assert_eq!(read.head.clone().unwrap().page.unwrap().keys.len(), listed);
        assert!(key_effects(read).all(|effect| effect.content == Content::None));
    }
    let of_slot =
        FeedRequest { slots: SlotSet::from_iter([slot_of(b"b")]), ..request(from, Detail::Keys) };
    assert_eq!(describe(&read(&machine, &of_slot)), "set b; flush");
    let FeedReply::Read(unwanted) =
        machine.read_feed_where(&of_slot, &mut |_| false).fill_blocking()
    else {
        panic!("no read")
    };
    assert_eq!(describe(&unwanted), "flush");
}

#[test]
fn a_change_of_a_large_collection_is_a_short_patch() {
    let mut machine = shard();
    fill(&mut machine, "{t}h", 2_000, 100);
    let from = end(&machine);
    ["hset {t}h 7 x", "hdel {t}h absent", "expire {t}h 9"]
        .iter()
        .for_each(|line| must(&mut machine, line));
    let effects = key_effects(read(&machine, &request(from, Detail::Replication)));
    let contents = Vec::from_iter(effects.map(|effect| effect.content));
    assert!(
        matches!(&contents[..], [Content::Patch(one), Content::Patch(none)] if one[0].len() < 32 && none.is_empty())
    );
}

#[test]
fn a_tree_that_a_reader_awaits_outlives_newer_ones_but_not_its_timeout() {
    let mut machine = shard();
    fill(&mut machine, "{t}s", 150, 1_000);
    machine.set_feed_bytes_max(100_000);
    let (key, from) = (Bytes::from("copy"), end(&machine));
    let digests = [0, 1, 2].map(|n| {
        must(&mut machine, &format!("sadd {{t}}s {n}"));
        must(&mut machine, "copy {t}s copy replace");
        read(&machine, &request(from, Detail::Replication));
        machine.entry(&key).unwrap().tree().unwrap().digest()
    });
    must(&mut machine, "del copy");
    let is_kept = |machine: &Machine| digests.map(|digest| fetch(machine, &key, digest).is_some());
    assert_eq!(is_kept(&machine), [true, false, true]);
    let beyond = TreeRequest { key: key.clone(), digest: digests[0], number: u64::MAX };
    assert_eq!(machine.read_tree(&beyond), TreeReply::Gone);
    tick(&mut machine, FEED_PIN_IDLE_MS_MAX);
    assert_eq!(is_kept(&machine), [false; 3]);
}

#[test]
fn long_values_push_out_only_the_readers_that_need_them() {
    for mode in [FeedMode::Changes, FeedMode::Replication] {
        let mut machine =
            recording(Machine::new(MachineConfig { level: Level::MAX, ..config(256 << 20) }), mode);
        let mut points = Vec::new();
        must(&mut machine, "setbit bits 8000000 1");
        for n in 0..200 {
            points.push(end(&machine));
            must(&mut machine, &format!("setbit bits {n} 1"));
            must(&mut machine, "incr other");
            assert!(machine.feed_stats().bytes <= 16 << 20);
        }
        assert_eq!(read(&machine, &request(points[0], Detail::Keys)).records.len(), 400);
        let mut values = request(points[0], Detail::Values);
        let lost = read(&machine, &values).next;
        assert_eq!(lost.index, points[0].index);
        assert_eq!(machine.read_feed(&request(lost, Detail::Values)), FeedReply::TooOld);
        values.filter.keys = KeyMatch::Key("other".into());
        assert_eq!(read(&machine, &values).records.len(), 200);
        let effect = key_effects(read(&machine, &request(points[185], Detail::Values))).next();
        let Content::String(value) = effect.unwrap().content else { panic!("no whole value") };
        assert_eq!((value.data.len(), &value.data[22..25]), (1_000_001, &[0xff, 0xc0, 0][..]));
    }
}

#[test]
fn a_watcher_gets_a_paged_string_without_its_value() {
    for mode in [FeedMode::Changes, FeedMode::Replication] {
        let mut machine = recording(large_requests::long_strings::large_machine(), mode);
        let from = end(&machine);
        must(&mut machine, "setbit k 10000000 1");
        must(&mut machine, "append k x");
        let list = Some(ListRequest { slots: SlotSet::all(), first: 0 });
        let mut reply = read(&machine, &FeedRequest { list, ..request(from, Detail::Values) });
        let listed = reply.head.take().unwrap().page.unwrap().keys;
        let seen = key_effects(reply).chain(listed).map(|of| (of.value_type, of.content));
        assert_eq!(Vec::from_iter(seen), vec![(ValueType::String, Content::None); 3]);
    }
}
