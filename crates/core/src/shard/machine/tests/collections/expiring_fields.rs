//! Hash fields that expire (INV-3, INV-4).

use crate::redis::plan::Plan;
use crate::redis::tests::planned;
use crate::shard::digest::mix;
use crate::shard::machine::tests::call_rows::{redis, restored};
use crate::shard::machine::tests::prepared_batches::{batch_of, commit, prepare};
use crate::shard::machine::tests::remembered_replies::pinned_replies::{request, send};
use crate::shard::machine::tests::transfers::must;
use crate::shard::machine::tests::{apply, at, config};
use crate::shard::machine::{Due, Machine};
use crate::types::RespValue::Integer;
use crate::types::*;

fn shard(lines: &[&str]) -> Machine {
    let mut machine = Machine::new(config(64 << 20));
    lines.iter().for_each(|line| must(&mut machine, line));
    machine
}

fn tick(machine: &mut Machine, stamp_ms: u64) {
    apply(machine, &at(stamp_ms, vec![Command::Tick.into()]));
}

fn step(line: &str) -> TransactionStep {
    match planned(&Vec::from_iter(line.split(' ').map(str::as_bytes))) {
        Ok(Plan::Step { step, .. }) => step,
        Ok(Plan::Steps { mut steps, .. }) => steps.remove(0),
        other => panic!("{other:?}"),
    }
}

/// Gives `h` so many fields that expire after 10 ms.
fn add_fields(machine: &mut Machine, count: usize) {
    let pairs: String = (0..count).map(|n| format!(" {n} v")).collect();
    must(machine, &format!("hsetex h px 10 fields {count}{pairs}"));
}

/// One machine reaps before each command and the other never does, as on a script's overlay.
#[test]
fn no_reply_depends_on_reaping() {
    const LINES: &str = "hset h N 1,hsetnx h N 1,hincrby h N 1,hdel h N N,hgetdel h fields 1 N,hmget h N N,hlen h,\
        hgetall h,hrandfield h 99,hrandfield h -3,hscan h 0 count 99,hpexpire h N fields 4 N N N N,hpexpire h N gt fields 1 N,\
        hpersist h fields 1 N,hpttl h fields 2 N N,hgetex h px N fields 2 N N,hsetex h px N fields 3 N 1 N 2 N 3,\
        hsetex h keepttl fields 1 N 1,hsetex h fnx px N fields 1 N 1,hexists h N";
    let (lines, mut draws) = (Vec::from_iter(LINES.split(',')), (1..).map(mix));
    let (mut reaping, mut hiding) = (shard(&[]), shard(&[]));
    for now_ms in 0..4_000 {
        let mut draw = |bound: usize| draws.next().unwrap() as usize % bound;
        let words = lines[draw(lines.len())].split(' ');
        let words =
            words.map(|word| if word == "N" { draw(7).to_string() } else { word.to_owned() });
        let line = Vec::from_iter(words).join(" ");
        tick(&mut reaping, now_ms);
        (hiding.log_time_ms, hiding.version) = (now_ms, reaping.version);
        let (step, bytes) = (step(&line), reaping.bytes());
        let growth = step.write().map_or(0, |command| reaping.growth_of(command, 0));
        let [reaped, hidden] = [&mut reaping, &mut hiding].map(|machine| {
            let version = machine.extra_version();
            (machine.step(&step, version, &mut 0), machine.keys_alive_at(Database::ZERO, now_ms))
        });
        assert_eq!(reaped, hidden, "{line}");
        assert!(reaping.bytes() <= bytes + growth, "{line}");
    }
    assert!(reaping.expired_fields() > 200);
}

/// INV-8.
#[test]
fn fields_vanish_at_once_and_are_reaped_in_equal_steps() {
    let machine = &mut shard(&["hset h kept 1", "set newer 1"]);
    add_fields(machine, 6_000);
    must(machine, "set newer 2");
    tick(machine, 9);
    assert_eq!(redis(machine, "hlen h"), Integer(6_001));
    for _ in 0..3 {
        let (mut replica, before) = (restored(machine), machine.expired_fields());
        tick(machine, 10);
        tick(&mut replica, 10);
        assert_eq!(replica.digest(), machine.digest());
        assert!((1..2_200).contains(&(machine.expired_fields() - before)));
        assert_eq!(redis(machine, "hlen h"), Integer(1));
    }
    assert_eq!((machine.expired_fields(), machine.next_deadline_ms()), (6_000, None));
    assert_eq!(machine.keys_by_recency().next(), Some(&b"newer"[..]), "expiry is no use");
}

#[test]
fn writes_alone_keep_up_with_their_deadlines() {
    let machine = &mut shard(&["hset h kept 1"]);
    add_fields(machine, 1_000);
    must(machine, "rename h old");
    machine.log_time_ms = 10;
    add_fields(machine, 1_000);
    assert_eq!(machine.expired_fields(), 1_000);
}

#[test]
fn the_key_and_its_ttl_go_with_the_last_field() {
    for now_ms in [10, 20] {
        let machine = &mut shard(&["hsetex h px 10 fields 1 a 1", "pexpire h 20"]);
        machine.log_time_ms = now_ms;
        assert_eq!(redis(machine, "exists h"), Integer(0));
        assert_eq!(machine.keys_alive_at(Database::ZERO, now_ms), 0);
        assert_eq!(redis(machine, "rpush h a"), Integer(1));
        assert_eq!(machine.next_deadline_ms(), None);
    }
}

#[test]
fn only_a_read_that_depends_on_the_time_waits_for_a_tick() {
    let machine = shard(&["hsetex h px 10 fields 1 a 1", "hsetex h px 900 fields 1 b 1"]);
    for (line, now_ms, due_ms) in [
        ("hlen h", 9, None),
        ("hlen h", 10, Some(10)),
        ("hget h a", 10, Some(10)),
        ("hget h b", 899, None),
        ("hpttl h fields 1 b", 899, None),
        ("hpttl h fields 1 a", 10, Some(10)),
        ("get h", 900, Some(900)),
    ] {
        let TransactionStep::Read(query) = step(line) else { panic!("{line}") };
        assert_eq!(machine.read(&query, now_ms).err(), due_ms.map(Due), "{line}");
        assert_eq!(machine.read_all(&[query], now_ms, |_| {}).err(), due_ms.map(Due), "{line}");
    }
}

#[test]
fn a_watch_sees_an_expiry_before_it_is_reaped() {
    let machine = &mut shard(&["hset h kept 1", "hset w a 1 b 2", "hpexpire w 11 fields 1 a"]);
    add_fields(machine, 1_000);
    let version = Some(Version(machine.entry(b"w").unwrap().version));
    let watching =
        Command::Transaction(Transaction::new(vec![Watch::of("w".into(), version)], Vec::new()));
    let mut reply_at =
        |now_ms| apply(machine, &at(now_ms, vec![watching.clone().into()])).remove(0);
    assert_eq!(reply_at(10), Reply::Transaction(Vec::new()));
    assert_eq!(reply_at(11), Reply::Aborted { watch: 0, current: version });
}

/// INV-9.
#[test]
fn a_prepared_batch_finds_the_fields_that_it_saw() {
    let machine = &mut shard(&[
        "hsetex h px 10 fields 2 a 1 b 2",
        "hset g a 1 b 2",
        "hpexpire g 5 fields 1 a",
    ]);
    // The field of `g` is reaped in the entry of the `Prepare`.
    machine.log_time_ms = 5;
    let batch = batch_of(machine, &["hpersist h fields 1 a"]);
    prepare(machine, &batch);
    tick(machine, 50);
    commit(machine);
    assert_eq!(
        ["hlen h", "hexists h a"].map(|line| redis(machine, line)),
        [Integer(1), Integer(1)]
    );
    tick(machine, 50);
    assert_eq!(machine.expired_fields(), 2);
}

#[test]
fn a_full_shard_takes_deadlines_but_no_fields() {
    let settings = SetEviction { policy: EvictionPolicy::NoEviction, ..SetEviction::default() };
    let machine = &mut shard(&[]).with_eviction(settings);
    for n in 0..100 {
        must(machine, &format!("hset {n} a {n:01000}"));
    }
    machine.bytes_max = machine.bytes();
    assert_eq!(
        send(machine, request(1, "hsetex 0 ex 9 fields 1 b 1")),
        Reply::Refused(Refusal::OutOfMemory)
    );
    must(machine, "hpexpire 0 9 fields 1 a");
    tick(machine, 9);
    assert_eq!(machine.keys(), 99);
}

#[test]
fn level_two_has_no_deadlines_of_fields() {
    let machine = &mut Machine { level: Level::TWO, ..shard(&["hset h a 1"]) };
    let refusal = Refusal::LevelTooLow { needed: Level::THREE, level: Level::TWO };
    assert_eq!(send(machine, request(1, "hexpire h 9 fields 1 a")), Reply::Refused(refusal));
    let level = |line| step(line).call().unwrap().level;
    assert_eq!(
        ["hscan h 0 match novalues", "hscan h 0 novalues"].map(level),
        [Level::TWO, Level::THREE]
    );
}

#[test]
fn an_excess_is_evicted_only_after_the_expired_fields() {
    for (level, evicts) in [(Level::THREE, true), (Level::FOUR, false)] {
        let mut machine = Machine { level, ..shard(&["set stays v", "hset h stays v"]) };
        add_fields(&mut machine, 2_000);
        let lowered = SetEviction { shard_memory: machine.bytes() / 2, ..machine.eviction() };
        apply(&mut machine, &at(10, vec![Command::SetEviction(lowered).into()]));
        (0..10).for_each(|_| tick(&mut machine, 10));
        assert_eq!((machine.removed().0 > 0, machine.has_excess()), (evicts, false), "{level:?}");
    }
}
