//! Which strings are kept, and `volatile-cache-lru`.

use bytes::BytesMut;

use super::call_rows::{machine_of, restored, timed_machine};
use super::large_requests::long_strings::{fill_long, large_machine};
use super::policies::{change, limited, one, redis};
use super::prepared_batches::{batch_of, needs, prepare};
use super::remembered_replies::pinned_replies::request;
use super::script_rules::{eval, script};
use super::*;
use crate::shard::eviction::KEPT_REQUEUES_MAX;
use crate::testing::mutant::Safeguard;
use crate::types::EvictionPolicy::{self, Lru, VolatileCacheLru, VolatileLfu, VolatileLru};
use crate::types::commands::mark_transaction;
use crate::types::{Keep, RespValue, SetLevel};

/// `SHORT` has the most bytes of a token, and `LONG` one more.
fn filled(lines: &str) -> String {
    lines.replace("SHORT", &"s".repeat(256)).replace("LONG", &"l".repeat(257))
}

fn is_kept(machine: &Machine) -> bool {
    machine.entry(b"k").expect("the key was written").is_kept()
}

fn is_kept_after(lines: &str) -> bool {
    let mut machine = timed_machine(1 << 24);
    redis(&mut machine, &filled(lines));
    assert_eq!(restored(&mut machine).kept_bytes(), machine.kept_bytes());
    is_kept(&machine)
}

fn has(machine: &Machine, key: &str) -> bool {
    machine.entry(key.as_bytes()).is_some()
}

fn set_pages(machine: &mut Machine, count: usize) {
    for n in 0..count {
        assert_eq!(redis(machine, &format!("set page{n} v")), RespValue::OK);
    }
}

fn transaction_of(lines: &str, has_watches: bool) -> Write {
    let step = |line| TransactionStep::Write(request(0, line).command);
    let mut steps = Vec::from_iter(lines.split("; ").map(step));
    mark_transaction(&mut steps, has_watches);
    write(Command::Transaction(Transaction::new(Vec::new(), steps)))
}

#[test]
fn the_way_of_writing_decides() {
    let entries = "set k v|set k v ex 9|setex k 9 LONG|mset k v|getset k v|set k LONG nx|set k v; expire k 9|\
        set k v nx; set k LONG|incr k; del k; set k v|set j v; rename j k|incr k; set j v; copy j k replace";
    for lines in entries.split('|') {
        assert!(!is_kept_after(lines), "{lines}");
    }
    let kept = "set k SHORT nx px 9|setnx k v|set k v; set k w xx|set k v nx; set k SHORT|set k v nx; getset k w|\
        set k v nx; pexpire k 9|set k 1; incr k|incrbyfloat k 1|set k LONG; append k v|setrange k 9000 v|\
        setbit k 1 1|pfadd k a|incr j; rename j k|setrange j 9000 v; copy j k|\
        rpush k a|hset k f v; expire k 9";
    for lines in kept.split('|') {
        assert!(is_kept_after(lines), "{lines}");
    }
}

#[test]
fn a_paged_string_has_the_flag_too() {
    let mut machine = large_machine();
    fill_long(&mut machine, "k");
    assert!(!is_kept(&machine));
    redis(&mut machine, "append k v; rename k j; copy j k");
    assert!(is_kept(&machine) && machine.entry(b"k").unwrap().is_paged());
    assert_eq!(restored(&mut machine).kept_bytes(), machine.bytes());
}

#[test]
fn each_rule_of_the_flag_is_needed() {
    needs(Safeguard::ConditionalWritesKept, || is_kept_after("set k v nx"));
    needs(Safeguard::RenewalsKept, || is_kept_after("set k v nx; set k w"));
    needs(Safeguard::EditsKept, || is_kept_after("incr k"));
    needs(Safeguard::KeptByMark, || is_kept_by_script("set k v"));
}

fn is_kept_by_script(lines: &str) -> bool {
    let mut machine = machine_of(1 << 24);
    eval(&mut machine, vec![script(1, &filled(lines))]);
    is_kept(&machine)
}

#[test]
fn a_script_keeps_all_but_long_strings_with_a_ttl() {
    assert!(["set k SHORT px 9", "set k LONG", "mset k LONG"].into_iter().all(is_kept_by_script));
    assert!(!is_kept_by_script("setex k 9 LONG"));
}

#[test]
fn the_script_of_an_import_says_which_strings_are_kept() {
    for (rule, expected) in
        [("noeviction", [true; 3]), ("volatile", [true, true, false]), ("allkeys", [false; 3])]
    {
        let writes = ["set k v", "set k LONG keepttl", "setex k 9 LONG"];
        let kept = writes.map(|line| is_kept_by_script(&format!("RAFTCACHE.KEEP {rule}; {line}")));
        assert_eq!(kept, expected, "{rule}");
    }
}

#[test]
fn a_transaction_keeps_the_strings_beside_its_collections_and_its_short_watched_ones() {
    for (lines, has_watches, expected) in [
        ("psetex k 9 LONG; zadd queue 1 k", false, true),
        ("set k v; expire k 9; incr n; setbit b 1 1", false, false),
        ("set k SHORT", true, true),
        ("set k LONG", true, false),
    ] {
        let mut machine = machine_of(1 << 24);
        one(&mut machine, transaction_of(&filled(lines), has_watches));
        assert_eq!(is_kept(&machine), expected, "{lines}");
    }
}

#[test]
fn level_5_keeps_no_string_and_refuses_the_policy() {
    let mut machine = Machine::new(config_at(Level::FIVE, 1 << 24));
    redis(&mut machine, "set a v nx; incr b; setbit c 1 1");
    eval(&mut machine, vec![script(1, "set d v")]);
    one(&mut machine, transaction_of("set k v; rpush queue k", false));
    assert_eq!(machine.kept_bytes(), machine.entry(b"queue").unwrap().bytes());
    let reply = one(&mut machine, change(VolatileCacheLru, 0));
    assert!(matches!(reply, Reply::Refused(Refusal::LevelTooLow { .. })), "{reply:?}");
}

#[test]
fn a_mark_has_these_bytes_and_the_flag_is_in_the_digest() {
    let Command::Set(plain) = put("k", "v").command else { panic!("a set") };
    let digests = [(Keep::Always, 1), (Keep::Never, 2)].map(|(keep, tag)| {
        let (command, mut bytes) = (Command::Set(Set { keep, ..plain.clone() }), BytesMut::new());
        command.encode(&mut bytes);
        assert_eq!(bytes[..], [100, tag, 1, b'k', 1, 1, b'v', 0, 0]);
        let mut machine = machine_of(LIMIT);
        one(&mut machine, write(command));
        machine.digest()
    });
    assert_ne!(digests[0], digests[1]);
}

#[test]
fn cache_entries_go_in_the_order_of_lru_beside_kept_keys() {
    let mut machine = limited(VolatileCacheLru, 6);
    redis(
        &mut machine,
        "rpush queue a; set lock me nx px 9; incr n; set a v; set b v ex 9; set c v",
    );
    redis(&mut machine, "touch a; set d v; set e v ex 9");
    let held = ["queue", "lock", "n", "a", "b", "c", "d", "e"].map(|key| has(&machine, key));
    assert_eq!(held, [true, true, true, true, false, false, true, true]);
    assert!(machine.wants_touch(b"a").is_some() && machine.wants_touch(b"queue").is_none());
}

/// Celery stores the size of a chord by a plain `SET`, and reads it when the last job ends.
#[test]
fn an_integer_outlives_the_pages_and_gives_way_to_later_integers() {
    needs(Safeguard::NumbersWait, || {
        let mut machine = machine_of(64 * 1024);
        one(&mut machine, change(VolatileCacheLru, 0));
        redis(&mut machine, "set size 2 ex 9");
        set_pages(&mut machine, 2_000);
        let has_waited = has(&restored(&mut machine), "size");
        (0..2_000).for_each(|n| _ = redis(&mut machine, &format!("set number{n} {n}")));
        let numbers = |machine: &Machine| {
            Vec::from_iter((0..2_000).filter(|n| has(machine, &format!("number{n}"))))
        };
        let held = numbers(&machine);
        assert!(held.len() > 600 && held[0] == 2_000 - held.len(), "integers alone go by LRU");
        set_pages(&mut machine, 2_000);
        assert!(numbers(&machine).len() <= 32 && !has(&machine, "size"));
        has_waited
    });
}

#[test]
fn a_shard_of_kept_keys_refuses_what_grows() {
    needs(Safeguard::KeptKeysBounded, || {
        let mut machine = machine_of(3 * logical_bytes(2));
        one(&mut machine, change(VolatileCacheLru, 0));
        redis(&mut machine, "set page v; incr a; set b v nx ex 9; incr c");
        let is_refused = |line: &&str| matches!(redis(&mut machine, line), RespValue::Error(_));
        let lines =
            ["set d v", "incr d", "rpush d v", "copy a d", "incr a", "set b w", "del c", "set d v"];
        lines.iter().copied().filter(is_refused).eq(lines[..4].iter().copied())
    });
}

#[test]
fn the_cache_entries_of_one_request_may_exceed_the_shard() {
    let mut machine = limited(VolatileCacheLru, 4);
    redis(&mut machine, "rpush queue a");
    let lines = Vec::from_iter((0..20).map(|n| format!("set page{n} v"))).join("; ");
    assert!(matches!(one(&mut machine, transaction_of(&lines, false)), Reply::Transaction(_)));
    assert!(machine.keys() == 4 && has(&machine, "queue") && has(&machine, "page19"));
}

/// A full shard of level 5, whose oldest keys are collections, gets level 6 and the policy.
fn switched(queues: usize) -> Machine {
    let mut machine = Machine::new(config_at(Level::FIVE, 1 << 24));
    let entries_max = queues as u64 + 10;
    one(&mut machine, change(Lru, entries_max));
    (0..queues).for_each(|n| _ = redis(&mut machine, &format!("rpush queue{n} a")));
    (0..10).for_each(|n| _ = redis(&mut machine, &format!("set old{n} v")));
    one(&mut machine, write(Command::SetLevel(SetLevel { level: Level::SIX })));
    one(&mut machine, change(VolatileCacheLru, entries_max));
    machine
}

#[test]
fn a_full_shard_changes_to_the_policy_in_bounded_steps() {
    const QUEUES: usize = 5 * KEPT_REQUEUES_MAX;
    needs(Safeguard::KeptKeysStay, || {
        let mut machine = switched(QUEUES);
        let tick = machine.order.tick();
        set_pages(&mut machine, 1);
        assert!(machine.order.tick() - tick <= KEPT_REQUEUES_MAX as u64 + 1);
        let mut machine = restored(&mut machine);
        (0..5).for_each(|_| _ = one(&mut machine, write(Command::Tick)));
        assert!(!machine.has_excess() && has(&machine, "old1"));
        set_pages(&mut machine, 30);
        (0..QUEUES).all(|n| has(&machine, &format!("queue{n}")))
    });
}

fn changed(from: EvictionPolicy, lines: &str, to: EvictionPolicy) -> Machine {
    let mut machine = limited(from, 3);
    redis(&mut machine, lines);
    one(&mut machine, change(to, 3));
    machine
}

#[test]
fn keys_that_another_policy_has_set_apart_are_found() {
    let mut machine = changed(VolatileLru, "set a v; set b v; incr n", VolatileCacheLru);
    set_pages(&mut machine, 2);
    assert_eq!(["a", "b", "n"].map(|key| has(&machine, key)), [false, false, true]);

    // This counter has the queue of the kept keys.
    let mut machine = changed(VolatileCacheLru, "incr n; incr m", VolatileLfu);
    redis(&mut machine, "set a v");
    let grade = machine.order.grade_of_frequency(u8::MAX).unwrap();
    let id = machine.find_alive(b"a").unwrap();
    machine.requeue(id, grade);
    one(&mut machine, change(VolatileCacheLru, 3));
    set_pages(&mut machine, 1);
    assert_eq!(["a", "m", "n"].map(|key| has(&machine, key)), [false, true, true]);

    needs(Safeguard::FormerlyKeptKeysGo, || {
        let mut machine = changed(VolatileCacheLru, "set a v nx ex 9; incr n; incr m", VolatileLru);
        set_pages(&mut machine, 1);
        machine.keys() == 3
    });
}

#[test]
fn a_lock_stays_while_a_batch_locks_all_cache_entries() {
    needs(Safeguard::KeptKeysStayBesideBatches, || {
        let machine = &mut limited(VolatileCacheLru, 3);
        redis(machine, "set {a}1 v; set {a}2 v; set lock me nx ex 9");
        let batch = batch_of(machine, &["del {a}1"]);
        prepare(machine, &batch);
        redis(machine, "incr n");
        has(machine, "lock")
    });
}
