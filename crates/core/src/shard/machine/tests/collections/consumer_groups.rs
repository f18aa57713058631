//! Consumer groups under retries, limits and an idle log. The differential test covers their replies.

use super::collection_limits::{assert_refused, command, step};
use crate::redis::pops::is_pop;
use crate::shard::machine::Machine;
use crate::shard::machine::tests::call_rows::{redis, restored, run_at};
use crate::shard::machine::tests::policies::change;
use crate::shard::machine::tests::remembered_replies::pinned_replies::{request, send};
use crate::shard::machine::tests::transfers::{must, restore};
use crate::shard::machine::tests::{apply, at, config, put};
use crate::types::RespValue::{self, Array, Integer};
use crate::types::{
    Answer, Command, EvictionPolicy, Level, Reply, Transaction, TransactionStep, Version, Watch,
};

/// The stream `s` has the group `g`, and as many of these entries as fit. Their ids count from 1-0.
fn shard(bytes_max: u64, entries: usize, entry_bytes: usize) -> Machine {
    let mut machine = Machine::new(config(bytes_max));
    apply(&mut machine, &at(0, vec![change(EvictionPolicy::NoEviction, 0)]));
    must(&mut machine, "xgroup create s g 0 mkstream");
    for _ in 0..entries {
        redis(&mut machine, &format!("xadd s 1-* f {}", "v".repeat(entry_bytes)));
    }
    machine
}

fn timed_shard(entries: usize) -> Machine {
    Machine { wall_offset_ms: Some(1_700_000_000_000), ..shard(1 << 24, entries, 1) }
}

fn pending(machine: &mut Machine) -> RespValue {
    let Array(mut summary) = redis(machine, "xpending s g").expanded() else { panic!() };
    summary.remove(0)
}

/// INV-6.
#[test]
fn a_retry_at_another_replica_gets_the_first_reply() {
    let machine = &mut shard(1 << 24, 3, 1);
    let lines = [
        "xreadgroup group g c count 1 streams s >",
        "xreadgroup group g c count 1 noack streams s >",
        "xclaim s g d 0 1-0",
        "xautoclaim s g c 0 0",
        "xnack s g silent ids 1 1-0",
        "xreadgroup group g c count 1 claim 9000 streams s >",
        "xack s g 1-0",
    ];
    for (line, sequence) in lines.into_iter().zip(1..) {
        let write = request(sequence, line);
        assert!(is_pop(&write.command) || line.starts_with("xack"), "the reply is pinned");
        let first = send(machine, write.clone());
        let replica = &mut restored(machine);
        assert_eq!(send(replica, write), first, "{line}");
        assert_eq!(replica.content_digest, machine.content_digest, "{line}");
    }
}

#[test]
fn a_large_delivery_happens_whole_or_not_at_all_and_is_remembered() {
    let machine = &mut shard(256 << 20, 3, 1_000_000);
    // It needs a long entry.
    assert_refused(machine, "xreadgroup group g c count 2 streams s s > >", "TRYAGAIN");
    let write = request(1, "xreadgroup group g c streams s >");
    let first = machine.as_long(|machine| send(machine, write.clone()));
    assert!(first.payload_bytes() > 3_000_000);
    let replica = &mut restored(machine);
    assert!(replica.as_long(|replica| send(replica, write)) == first);
    assert_eq!(pending(replica), Integer(3));
}

#[test]
fn consumers_drain_a_full_stream_in_a_full_shard() {
    let machine = &mut shard(1 << 15, 700, 1);
    apply(machine, &at(0, (0..300).map(|n| put(&n.to_string(), "v")).collect()));
    assert_refused(machine, "xadd s 1-* f v", "ERR value");
    assert_refused(machine, "xgroup create other g 0 mkstream", "OOM");
    assert_refused(machine, "xreadgroup group g c streams s >", "ERR value");
    must(machine, "xreadgroup group g c count 5 streams s >");
    assert!(machine.bytes() > machine.bytes_max());
    must(machine, "xautoclaim s g d 0 0");
    must(machine, "xgroup setid s g 1-6 entriesread 300");
    let with_result = send(machine, request(1, "multi: xack s g 1-0; hset {s}results 1-0 done"));
    assert!(matches!(with_result, Reply::Transaction(_)), "{with_result:?}");
    assert_eq!(redis(machine, "xack s g 1-1 1-2"), Integer(2));
    assert_eq!((pending(machine), machine.stats().evictions), (Integer(2), 0));
}

#[test]
fn no_command_adds_more_than_quotas_expect() {
    let (machine, name) = (&mut shard(1 << 24, 300, 1), "n".repeat(4_000));
    for line in [
        "xgroup destroy s g",
        "xgroup create s g 0",
        &format!("xgroup createconsumer s g {name}"),
        &format!("xclaim s g {name}a 0 1-7 1-8 force"),
        &format!("xreadgroup group g {name}b count 3 streams s s > >"),
        "xreadgroup group g c streams s >",
    ] {
        let expected = machine.bytes() + machine.growth(&[command(line)]);
        must(machine, line);
        assert!(machine.bytes() <= expected, "{line:.30}");
    }
    assert_refused(machine, &format!("xgroup create s {name}{name} 0"), "ERR group");
    assert_refused(machine, &format!("xautoclaim s g {name}{name} 0 0"), "ERR consumer");
}

/// INV-3: only a read outside the log sees the leader's clock.
#[test]
fn idle_times_grow_without_writes() {
    let machine = &mut shard(1 << 24, 1, 1);
    must(machine, "xreadgroup group g c streams s >");
    let (replica, line) = (&mut restored(machine), "xpending s g idle 40 - + 1");
    let TransactionStep::Read(query) = step(line) else { panic!() };
    for (later_ms, count) in [(39, 0), (40, 1)] {
        let answer = machine.read(&query, machine.log_time_ms + later_ms);
        let Ok(Answer::Resp(reply, _)) = answer else { panic!() };
        assert!(matches!(reply.unpack().expanded(), Array(found) if found.len() == count));
    }
    let logged = request(1, &format!("multi: {line}; xclaim s g d 40 1-0"));
    assert_eq!(send(machine, logged.clone()), send(replica, logged));
}

#[test]
fn released_entries_survive_a_dump() {
    for own in ["c", ""] {
        let machine = &mut timed_shard(3);
        let read = ["xreadgroup", "group", "g", own, "streams", "s", ">"].map(str::as_bytes);
        run_at(machine, 0, &read);
        assert_eq!(redis(machine, "xnack s g fail ids 2 1-0 1-2"), Integer(2));
        let RespValue::Bulk(payload) = redis(machine, "dump s") else { panic!() };
        let reply = run_at(machine, 0, &[b"restore", b"copy", b"0", &payload]);
        assert_eq!(reply, RespValue::Status("OK".into()));
        let claimed = redis(machine, "xautoclaim copy g d 60000 0 justid");
        assert_eq!(claimed, redis(machine, "xautoclaim s g d 60000 0 justid"));
        let Array(parts) = claimed.expanded() else { panic!() };
        assert_eq!(parts[1], Array(["1-0", "1-2"].map(RespValue::text).into()));
    }
}

#[test]
fn a_message_is_remembered_by_every_replica_until_its_time_ends() {
    let machine = &mut timed_shard(0);
    let add = |machine: &mut Machine, at_ms, name: &str| {
        run_at(machine, at_ms, &["xadd", "s", "idmp", "p", name, "*", "f", "v"].map(str::as_bytes))
    };
    let first = add(machine, 0, "a");
    add(machine, 0, "b");
    let replica = &mut restored(machine);
    for machine in [&mut *machine, &mut *replica] {
        assert_eq!(add(machine, 100_000, "a"), first);
        assert_ne!(add(machine, 100_001, "a"), first);
        assert_eq!(redis(machine, "xlen s"), Integer(3));
        let entry = machine.live_entry(b"s").unwrap();
        assert_eq!(entry.collection().unwrap().stream().unwrap().remembered_messages().len(), 1);
    }
    assert_eq!(replica.digest(), machine.digest());
}

fn run_line(machine: &mut Machine, at_ms: u64, line: &str) -> RespValue {
    run_at(machine, at_ms, &Vec::from_iter(line.split(' ').map(str::as_bytes)))
}

#[test]
fn the_work_of_a_search_does_not_grow_with_the_backlog() {
    let work_of = |entries: usize| {
        let machine = &mut timed_shard(0);
        for n in 0..entries {
            must(machine, &format!("xadd s idmp p{} {n} * f v", n % 20));
        }
        must(machine, "xreadgroup group g c streams s >");
        must(machine, &format!("xtrim s maxlen {}", entries / 2));
        [
            "xreadgroup group g d count 10 claim 0 streams s >",
            "xreadgroup group g d count 10 claim 9000 streams s >",
            "xpending s g idle 9000 - + 10",
            "xpending s g idle 9000 - + 10 c",
            "xinfo stream s",
        ]
        .map(|line| {
            send(machine, request(machine.version, &format!("multi: set {{s}}k v; {line}")));
            machine.budget.entry_work
        })
    };
    let (small, large) = (work_of(200), work_of(1_000));
    assert!(small[0] > 0);
    assert!(
        small.iter().zip(large).all(|(small, large)| large <= small + 100),
        "{small:?} {large:?}"
    );
}

#[test]
fn searches_find_what_the_scans_of_level_5_find() {
    const LINES: &str = "xreadgroup group g cC count 3 streams s >,xclaim s g cC 0 1-N 1-N idle T,xnack s g fail ids 1 1-N,\
        xack s g 1-N,xdel s 1-N,xreadgroup group g cC count 4 claim T streams s >,xpending s g idle T 1-N + 5,\
        xpending s g idle T - 1-N 5 cC,xtrim s maxlen 580 acked,xtrim s minid 1-T,xadd m idmp pC N * f v,xinfo stream m";
    let (lines, mut draws) =
        (Vec::from_iter(LINES.split(',')), (1..).map(crate::shard::digest::mix));
    let (mut old, mut new) = (Machine { level: Level::FIVE, ..timed_shard(600) }, timed_shard(600));
    for machine in [&mut old, &mut new] {
        must(machine, "xreadgroup group g c0 count 300 streams s >");
        must(machine, "xadd m 1-1 f v");
        must(machine, "xcfgset m idmp-duration 1");
    }
    for now_ms in (0..3_000).map(|n| 2 * n) {
        let mut draw = |bound: usize| draws.next().unwrap() as usize % bound;
        let line = String::from_iter(lines[draw(lines.len())].chars().map(|letter| match letter {
            'C' => draw(3).to_string(),
            'N' => draw(600).to_string(),
            'T' => draw(150).to_string(),
            letter => letter.to_string(),
        }));
        let [scanned, found] = [&mut old, &mut new].map(|machine| run_line(machine, now_ms, &line));
        assert!(!matches!(found, RespValue::Error(_)), "{line}: {found:?}");
        assert_eq!(found, scanned, "{line}");
    }
}

#[test]
fn reaped_messages_abort_no_watch_and_change_no_snapshot() {
    let machine = &mut timed_shard(0);
    must(machine, "xadd s idmp p a * f v");
    let watch = Watch::of("s".into(), Some(Version(machine.live_entry(b"s").unwrap().version)));
    let (digest, due_ms) = (machine.digest(), machine.next_deadline_ms().unwrap());
    machine.snapshot_begin();
    apply(machine, &at(due_ms, vec![Command::Tick.into()]));
    assert_eq!(machine.expired_messages(), 1);
    let chunks = Vec::from_iter(std::iter::from_fn(|| machine.snapshot_chunk(1024)));
    machine.snapshot_end();
    assert_eq!(restore(chunks).unwrap().digest(), digest);
    assert_eq!(restored(machine).digest(), machine.digest());
    let steps = vec![TransactionStep::Write(put("k", "v").command)];
    let reply = send(machine, Command::Transaction(Transaction::new(vec![watch], steps)));
    assert!(matches!(reply, Reply::Transaction(_)), "{reply:?}");
}

/// INV-8.
#[test]
fn the_messages_of_silent_producers_are_freed() {
    let machine = &mut timed_shard(0);
    let add = |machine: &mut Machine, n: usize| {
        must(machine, &format!("xadd s maxlen 1 idmp p{n} a * f v"))
    };
    add(machine, 0);
    let bytes = machine.bytes();
    (1..600).for_each(|n| add(machine, n));
    let due_ms = machine.next_deadline_ms().expect("the leader logs ticks");
    let replica = &mut restored(machine);
    for machine in [&mut *machine, &mut *replica] {
        assert!(!machine.has_expired(100_000));
        for has_more in [true, true, false] {
            apply(machine, &at(due_ms, vec![Command::Tick.into()]));
            assert_eq!(machine.has_expired(due_ms), has_more);
        }
        assert!(machine.bytes() < bytes && machine.next_deadline_ms().is_none());
    }
    assert_eq!(replica.digest(), machine.digest());
}
