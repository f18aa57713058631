//! INV-8: a request of a few bytes takes a bounded part of the heap, on a full cache.
//!
//! The allocator counts the whole process, so each test takes the lock `alone`.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod every_row;
mod lines;
mod node;
mod record_maps;

use std::sync::{Mutex, MutexGuard, PoisonError};

use node::{Line, MIB, Node, REQUEST_BYTES, TAGS, has_succeeded, line, script, transaction};
use peak_alloc::PeakAlloc;
use raftcache_core::shard::machine::CrossOutcome;
use raftcache_core::types::commands::StopCause;
use raftcache_core::types::commands::TransactionMode::{Atomic, Pipeline};
use raftcache_core::types::{Command, Level, Postponed, Refusal, Reply, RequestLimits, SetLimit};

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

const MEMORY_BYTES: usize = RequestLimits::new(REQUEST_BYTES, REQUEST_BYTES).memory_bytes;
/// What a request may allocate, and four forms of its reply or of one step's operands: built, packed, sent and
/// received. That is less than a sixth of the node's `memory.process_max`.
const PEAK_BYTES_MAX: usize = MEMORY_BYTES + 4 * REQUEST_BYTES;

fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How far the heap grows during `run`, bytes.
fn peak_of<T>(run: impl FnOnce() -> T) -> (usize, T) {
    ALLOCATOR.reset_peak_usage();
    let before = ALLOCATOR.current_usage();
    let result = run();
    (ALLOCATOR.peak_usage().saturating_sub(before), result)
}

fn full_node(level: Level) -> Node {
    let mut node = Node::empty(level);
    (0..TAGS.len()).for_each(|shard| node.fill(shard));
    node
}

/// Each command makes a string of 4 MB, on so many shards in turn.
fn bitmaps(count: usize, shards: usize) -> Vec<Line> {
    let set_bit = |n| line(&format!("setbit {{{}}}day{n} 32000000 1", TAGS[n % shards]));
    (0..count).map(set_bit).collect()
}

fn is_over_limit(reply: &Reply) -> bool {
    let limit = MEMORY_BYTES as u64;
    matches!(reply, Reply::Refused(Refusal::TooMuchWork { bytes_max, .. }) if *bytes_max == limit)
        || *reply == Reply::Refused(Refusal::ScriptStopped { cause: StopCause::Work, limit })
}

#[test]
fn a_request_fits_whole_or_changes_nothing() {
    let _alone = alone();
    type Way = fn(&mut Node, usize) -> Reply;
    let ways: [Way; 4] = [
        |node, count| node.write(transaction(&bitmaps(count, 1), Atomic)),
        |node, count| node.span(transaction(&bitmaps(count, 3), Atomic)),
        |node, count| {
            node.script = bitmaps(count, 1);
            node.write(script())
        },
        |node, count| {
            node.script = bitmaps(count, 3);
            node.span(script())
        },
    ];
    for (at, way) in ways.into_iter().enumerate() {
        let mut node = full_node(Level::MAX);
        let before = node.contents();
        for count in [4, 18] {
            let (peak, reply) = peak_of(|| way(&mut node, count));
            assert!(is_over_limit(&reply), "way {at}: {reply:?}");
            assert!(peak <= MEMORY_BYTES + MIB, "way {at}: {peak}");
            assert_eq!(node.contents(), before);
        }
        assert!(has_succeeded(&way(&mut node, 3)), "way {at}");
    }
}

#[test]
fn one_shard_may_use_the_whole_limit_of_a_request_over_shards() {
    let _alone = alone();
    let mut lines = bitmaps(3, 1);
    lines.extend(["incr {c}n", "incr {a}n"].map(line));
    let Reply::Transaction(replies) = full_node(Level::MAX).span(transaction(&lines, Atomic))
    else {
        panic!("it fits")
    };
    assert!(replies[3..].iter().all(|reply| matches!(reply, Reply::Integer { value: 1, .. })));
}

#[test]
fn refused_scripts_of_one_entry_free_their_memory() {
    let _alone = alone();
    let mut node = full_node(Level::MAX);
    node.script = bitmaps(4, 1);
    let (peak, replies) = peak_of(|| node.write_all(&vec![script(); 6]));
    assert!(replies.iter().all(is_over_limit) && peak <= MEMORY_BYTES + MIB, "{peak}");
}

#[test]
fn the_values_of_an_mget_in_a_script_count_together() {
    let _alone = alone();
    let mut node = Node::empty(Level::MAX);
    assert!(node.alone(&line("setrange {b}k 4000000 x")));
    for (count, fits) in [(3, true), (15, false)] {
        node.script = vec![line(&format!("mget{}", " {b}k".repeat(count)))];
        let (peak, reply) = peak_of(|| node.write(script()));
        assert!(has_succeeded(&reply) == fits && peak <= PEAK_BYTES_MAX, "{reply:?}: {peak}");
    }
}

#[test]
fn freed_values_give_nothing_back() {
    let _alone = alone();
    let lines = [["setrange {b}k 4000000 x", "del {b}k"]; 18].concat();
    let lines = Vec::from_iter(lines.into_iter().map(line));
    for mode in [Atomic, Pipeline] {
        assert!(is_over_limit(&full_node(Level::MAX).write(transaction(&lines, mode))));
    }
}

#[test]
fn a_request_can_reuse_one_scratch_key() {
    let _alone = alone();
    let mut node = Node::empty(Level::MAX);
    assert!(node.alone(&line("setbit {b}day 12000000 1")));
    node.script = vec![line("bitop not {b}scratch {b}day"); 14];
    for request in [transaction(&node.script, Atomic), script()] {
        let (peak, reply) = peak_of(|| node.write(request));
        assert!(has_succeeded(&reply) && peak <= MEMORY_BYTES, "{reply:?}: {peak}");
    }
}

#[test]
fn edits_of_an_existing_bitmap_allocate_nothing() {
    let _alone = alone();
    let set_bit = |n| line(&format!("setbit {{b}}k {} 1", 32_000_000 - 1_000 * n));
    let multi = transaction(&Vec::from_iter((0..2_000).map(set_bit)), Atomic);
    assert!(has_succeeded(&full_node(Level::MAX).write(multi)));
}

/// The shard keeps each old value until the script or the trial has ended.
#[test]
fn edits_of_flat_values_count_once_for_each_key() {
    let _alone = alone();
    let mut node = Node::empty(Level::MAX);
    node.write(Command::SetLimit(SetLimit { bytes_max: 40 << 20 }));
    let on_all = |command: &str, rest: &str| {
        Vec::from_iter((0..30).map(|n| line(&format!("{command} {{b}}{n} {rest}"))))
    };
    on_all("setrange", "1000000 x").iter().for_each(|line| assert!(node.alone(line)));
    // Edited strings share their chunks with an overlay or a trial.
    node.script = on_all("setbit", "1 1");
    let (peak, reply) = peak_of(|| node.write(script()));
    assert!(has_succeeded(&reply) && peak <= MIB, "{peak}");
    let edits = transaction(&on_all("append", "x"), Atomic);
    let (peak, reply) = peak_of(|| node.write(edits));
    assert!(has_succeeded(&reply) && peak <= MIB, "{peak}");
    (0..30).for_each(|n| assert!(node.alone(&line(&format!("bitop or {{b}}{n} {{b}}{n}")))));
    for lines in [on_all("setbit", "0 1"), on_all("append", "x")] {
        assert!(is_over_limit(&node.write(transaction(&lines, Atomic))));
        node.script = lines;
        let (peak, reply) = peak_of(|| node.write(script()));
        assert!(is_over_limit(&reply) && peak <= MEMORY_BYTES + 2 * MIB, "{peak}");
    }
    node.script = vec![line("append {b}0 x"); 30];
    assert!(has_succeeded(&node.write(script())));
}

/// A short element takes many times its size while it is sorted, popped or returned.
#[test]
fn scratch_memory_of_short_elements_counts() {
    let _alone = alone();
    type Case = (&'static str, fn(usize) -> String, usize, &'static str);
    let cases: [Case; 4] = [
        ("rpush {b}k", |n| n.to_string(), 500, "sort {b}k limit 0 1"),
        ("sadd {b}k", |n| n.to_string(), 150, "spop {b}k 149000"),
        ("geoadd {b}k", |n| format!("1 1 {n}"), 80, "georadius {b}k 1 1 1 km withhash withcoord"),
        ("xadd {b}k", |n| format!("{n}-1 f v"), 100, "xrange {b}k - +"),
    ];
    for (add, element, thousands, greedy) in cases {
        let mut node = Node::empty(Level::MAX);
        for thousand in 0..thousands {
            let mut elements = Vec::from_iter((1_000 * thousand..).take(1_000).map(element));
            if !add.starts_with("xadd") {
                elements = vec![elements.join(" ")];
            }
            for words in elements {
                assert!(node.alone(&line(&format!("{add} {words}"))));
            }
        }
        let (peak, has_succeeded) = peak_of(|| node.alone(&line(greedy)));
        assert!(!has_succeeded && peak <= PEAK_BYTES_MAX, "{greedy}: {peak}");
    }
}

#[test]
fn a_large_script_waits_for_that_of_another_shard() {
    let _alone = alone();
    let mut node = full_node(Level::MAX);
    (node.script, node.is_overlay_taken) = (bitmaps(2, 1), true);
    assert_eq!(node.write(script()), Reply::Refused(Refusal::Postponed(Postponed::OverlayMemory)));
    node.script = bitmaps(1, 1);
    assert!(has_succeeded(&node.write(script())), "an ordinary one does not");
}

#[test]
fn a_large_request_over_shards_waits_alone() {
    let _alone = alone();
    let mut node = full_node(Level::MAX);
    node.is_overlay_taken = true;
    let small = transaction(&[line("incr {b}n"), line("incr {c}n")], Atomic);
    let outcomes = node.span_all(vec![transaction(&bitmaps(3, 2), Atomic), small]);
    assert_eq!(outcomes[0], CrossOutcome::Postponed(Postponed::OverlayMemory));
    assert!(matches!(&outcomes[1], CrossOutcome::Replied(reply) if has_succeeded(reply)));
    // The last shard is remote, and the wire carries no cause.
    let large = [line("setbit {a}x 32000000 1"), line("setbit {a}y 32000000 1")];
    let small = transaction(&[line("incr {a}n"), line("incr {b}n")], Atomic);
    let outcomes = node.span_all(vec![transaction(&large, Atomic), small]);
    assert_eq!(outcomes[0], CrossOutcome::Postponed(Postponed::Unspecified));
    assert!(matches!(&outcomes[1], CrossOutcome::Replied(reply) if has_succeeded(reply)));
    node.is_overlay_taken = false;
    assert!(has_succeeded(&node.span(transaction(&bitmaps(3, 2), Atomic))));
}

/// A replica replays entries of level 3 as they were applied.
#[test]
fn apply_has_no_limit_at_level_three() {
    let _alone = alone();
    let mut node = full_node(Level::THREE);
    let multi = transaction(&bitmaps(18, 1), Atomic);
    let (peak, replies) = peak_of(|| node.apply(0, vec![multi.into()], true));
    assert!(has_succeeded(&replies[0]) && peak > PEAK_BYTES_MAX, "{peak}");
}
