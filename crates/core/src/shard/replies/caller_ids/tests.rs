use proptest::prelude::*;

use super::*;
use crate::types::{Fingerprint, Origin, Sent, Slot, Version};

const HOT: Slots = Slots::One(Slot(7));

fn key(number: u64) -> IdempotencyKey {
    let id = RequestId { session: number.into(), sequence: 1 };
    IdempotencyKey { origin: Origin::Caller, fingerprint: Some(Fingerprint::MIN), ..id.into() }
}

fn hash(number: u64) -> u64 {
    id_hash(key(number).id)
}

/// With a version as long as those of a recovered shard.
fn reply(number: u64) -> Reply {
    Reply::Set { version: Version((1 << 50) + number), created: false }
}

/// A table and its clock.
#[derive(Default)]
struct Table {
    ids: CallerIds,
    age_ms: u64,
}

impl Table {
    fn now(&self) -> IdTime {
        IdTime::at_age(self.age_ms)
    }

    /// Ends a log entry, and lets this time pass in further ones.
    fn wait(&mut self, ms: u64) {
        for step_ms in (0..ms).step_by(1_000).map(|past_ms| (ms - past_ms).min(1_000)) {
            let before = self.now();
            self.age_ms += step_ms;
            self.ids.expire(before, self.now());
            self.ids.trim(self.now());
        }
    }

    fn insert(&mut self, number: u64, slots: &Slots) {
        self.ids.insert(hash(number), slots, None, self.now());
    }

    fn unknown(&self, sent: Sent) -> RetryStatus {
        self.ids.status_of_unknown(sent.age_ms_max(), self.now())
    }
}

/// INV-6 and INV-8, for one hot key, until well after the first ids have expired.
#[test]
fn five_thousand_ids_a_second_are_accepted_for_ever() {
    const RATE: u64 = 5_000;
    let mut table = Table::default();
    for second in 0..700 {
        assert_eq!(table.unknown(Sent::Unspecified), RetryStatus::New, "second {second}");
        for number in second * RATE..(second + 1) * RATE {
            table.insert(number, &HOT);
            if second >= 600 {
                assert!(table.ids.keep_reply(&key(number), &HOT, &reply(number), table.now()));
            }
        }
        table.wait(1_000);
        assert!(table.ids.bytes() < 32 << 20, "second {second}");
        if let Some(old) = second.checked_sub(599) {
            assert!((old * RATE..(old + 1) * RATE).all(|n| table.ids.was_applied(hash(n), &HOT)));
        }
    }
    for number in 670 * RATE..671 * RATE {
        let status = table.ids.recent_status(hash(number), &key(number), &HOT);
        assert_eq!(status, RetryStatus::Duplicate(reply(number)), "30 s later");
    }
    assert!(!(700 * RATE..720 * RATE).any(|new| table.ids.was_applied(hash(new), &HOT)));
    assert_eq!(table.unknown(Sent::Before { ms: 650_000 }), RetryStatus::Forgotten);
}

#[test]
fn an_id_stays_for_ten_minutes_after_its_last_use_and_then_frees_its_memory() {
    let mut table = Table::default();
    table.insert(1, &HOT);
    assert!(table.ids.keep_reply(&key(1), &HOT, &reply(1), table.now()));
    for _ in 0..5 {
        table.wait(SESSION_IDLE_MS_MAX);
        assert!(table.ids.was_applied(hash(1), &HOT));
        table.ids.touch(hash(1), table.now());
    }
    table.wait(KEPT_MS_MAX);
    assert_eq!(table.ids.bytes(), 0);
    assert_eq!(table.unknown(Sent::Unspecified), RetryStatus::New);
    assert_eq!(table.unknown(Sent::Before { ms: KEPT_MS_MAX }), RetryStatus::Forgotten);
}

/// INV-8. Above the limit, no id is dropped without a trace (INV-6).
#[test]
fn a_full_table_refuses_ids_without_an_age_and_stays_bounded() {
    let all = Slots::from_slots((0..8).map(Slot));
    let (mut table, per_quarter) = (Table::default(), (CALLER_IDS_MAX / 4 / 8 + 1) as u64);
    let add_quarter = |table: &mut Table, quarter: u64| {
        (quarter * per_quarter..(quarter + 1) * per_quarter).for_each(|n| table.insert(n, &all));
        table.wait(TICK_MS);
    };
    (0..4).for_each(|quarter| add_quarter(&mut table, quarter));
    let full = Refusal::RequestIdsFull { limit: CALLER_IDS_MAX as u64 };
    assert_eq!(table.unknown(Sent::Unspecified), RetryStatus::Refused(full));
    assert_eq!(table.unknown(Sent::Before { ms: 100 }), RetryStatus::New);
    add_quarter(&mut table, 4);
    assert!(table.ids.count() <= CALLER_IDS_MAX / 4 * 5);
    assert!(
        !table.ids.was_applied(hash(0), &HOT) && table.ids.was_applied(hash(per_quarter), &HOT)
    );
    assert_eq!(table.unknown(Sent::Unspecified), RetryStatus::Forgotten);
    assert_eq!(table.unknown(Sent::First), RetryStatus::New);
    table.wait(SESSION_IDLE_MS_MAX);
    assert_eq!(table.unknown(Sent::Unspecified), RetryStatus::New);
}

/// One of six shards in a container of 256 MiB.
fn small_table() -> Table {
    let mut table = Table::default();
    table.ids.fit_to((45 << 20) / 6);
    table
}

/// INV-8.
#[test]
fn a_small_shard_takes_a_sixth_of_five_thousand_ids_a_second_and_stays_small() {
    for (rate, stays_open) in [(1_000, true), (5_000, false)] {
        let (mut table, mut ids, mut is_open) = (small_table(), 0, true);
        for second in 0..700 {
            is_open &= table.unknown(Sent::Unspecified) == RetryStatus::New;
            if is_open {
                for number in ids..ids + rate {
                    table.insert(number, &HOT);
                    assert!(table.ids.keep_reply(&key(number), &HOT, &reply(number), table.now()));
                }
                ids += rate;
            }
            table.wait(1_000);
            assert!(table.ids.bytes() < 7 << 20, "second {second}");
        }
        assert_eq!(is_open, stays_open);
        assert_eq!(table.unknown(Sent::Unspecified), RetryStatus::New);
    }
}

/// A shard's part of 40 batches a second, of 1,000 keys each.
#[test]
fn batches_do_not_fill_a_small_shard_and_are_not_applied_again() {
    let (mut table, slots) = (small_table(), Slots::from_slots((0..160).map(Slot)));
    for second in 0..150 {
        assert_eq!(table.unknown(Sent::Unspecified), RetryStatus::New, "second {second}");
        (second * 40..(second + 1) * 40).for_each(|number| table.insert(number, &slots));
        table.wait(1_000);
    }
    table.wait(SESSION_IDLE_MS_MAX - 150_000);
    assert_eq!(table.ids.count(), 6_000);
    assert!((0..6_000).all(|number| table.ids.was_applied(hash(number), &HOT)));
    table.wait(KEPT_MS_MAX);
    assert_eq!(table.ids.count(), 0);
}

/// Ids migrate and lie in snapshots.
#[test]
fn golden_bytes() {
    let mut table = Table { age_ms: 3 * TICK_MS, ..Table::default() };
    table.insert(1, &HOT);
    assert!(table.ids.keep_reply(&key(1), &HOT, &Reply::Done, table.now()));
    table.ids.forget_before(IdTime(300));
    let records = table.ids.export().into_iter().map(|section| section.to_record());
    let hex = Vec::from_iter(records.map(|record| crate::types::wire::hex(&record)));
    let reply = "2518 03 16 b13977a09780b7b5 01000000 08000000 0000 03 0100 06";
    assert_eq!(
        hex,
        ["2505 01 ac02 00 00", "250c 02 db16 01 83038073077a0978", reply]
            .map(|golden| golden.replace(' ', ""))
    );
}

proptest! {
    #[test]
    fn garbage_is_an_error_or_merges(
        tag in 0..5u8,
        rest in proptest::collection::vec(prop_oneof![0..30u8, any::<u8>()], 0..60),
    ) {
        let sections = IdSection::decode_all([&[tag][..], &rest[..]].concat().into());
        let mut table = Table::default();
        table.ids.merge(sections.into_iter().flatten(), IdTime::at_age(u64::MAX), table.now());
        table.wait(2_000);
        prop_assert!(table.ids.bytes() <= rest.len());
    }
}
