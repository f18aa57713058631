//! JSON documents and Bloom filters: their size on the heap, and short commands that ask for much more.

use raftcache_core::types::Level;
use raftcache_core::types::commands::TransactionMode::Atomic;

use crate::node::{MIB, Node, has_succeeded, line, script, transaction};
use crate::{ALLOCATOR, PEAK_BYTES_MAX, alone, peak_of};

fn joined(count: usize, element: impl Fn(usize) -> String) -> String {
    Vec::from_iter((0..count).map(element)).join(",")
}

#[test]
fn a_document_of_one_kilobyte_takes_at_most_three_times_its_text() {
    const KEYS: usize = 1_000;
    let _alone = alone();
    for text in [
        format!(
            "[{}]",
            joined(20, |n| format!(r#"{{"sku":"item-{n:04}","count":{n},"price":9.5,"ok":true}}"#))
        ),
        format!("{{{}}}", joined(140, |n| format!(r#""{n}":1"#))),
        format!("[{}]", joined(500, |_| "1".to_owned())),
        format!("[{}]", joined(250, |_| "0.1".to_owned())),
        format!("[{}]", joined(200, |_| "[{}]".to_owned())),
        format!(r#""{}""#, "x".repeat(1_000)),
    ] {
        let mut node = Node::empty(Level::MAX);
        let before = ALLOCATOR.current_usage();
        (0..KEYS).for_each(|n| assert!(node.alone(&line(&format!("json.set {{b}}{n} $ {text}")))));
        let bytes = (ALLOCATOR.current_usage() - before) / KEYS;
        println!("{text:.20}: {} bytes of text take {bytes}", text.len());
        assert!(node.contents()[0].0 == KEYS as u64 && bytes <= 3 * text.len());
    }
}

#[test]
fn amplifying_commands_are_refused_within_the_memory_of_a_request() {
    let _alone = alone();
    let mut node = Node::empty(Level::MAX);
    let long = "x".repeat(20_000);
    for text in [
        format!("json.set {{b}}wide $ [{}]", joined(10_000, |_| r#"{"s":"","a":[]}"#.to_owned())),
        format!(
            r#"json.set {{b}}deep $ {}"{}"{}"#,
            "[".repeat(100),
            "x".repeat(MIB),
            "]".repeat(100)
        ),
        "bf.insert {b}filter capacity 3000 expansion 32768 items x".to_owned(),
    ] {
        assert!(node.alone(&line(&text)), "{text:.30}");
    }
    let before = node.contents();
    for text in [
        r#"json.set {b}wide $[*].s "LONG""#,
        r#"json.mset {b}new $ 1 {b}wide $..a "LONG""#,
        r#"json.merge {b}wide $[*] {"LONG":1}"#,
        r#"json.strappend {b}wide $..s "LONG""#,
        r#"json.arrappend {b}wide $..a "LONG""#,
        r#"json.arrinsert {b}wide $..a 0 "LONG""#,
        "json.get {b}wide indent LONG $",
        "json.get {b}wide newline LONG space LONG $",
        "json.get {b}deep $..*",
        "json.mget {b}deep {b}deep $..*",
        "json.resp {b}deep $..*",
        "json.type {b}deep $..*..*..*..*..*",
        "json.del {b}deep $..*..*..*..*..*",
        "bf.reserve {b}new 0.0000001 1000000000",
        "bf.insert {b}new capacity 1000000000 items x",
    ] {
        let words = line(&text.replace("LONG", &long));
        let (peak, has_succeeded) = peak_of(|| node.alone(&words));
        assert!(!has_succeeded && peak <= PEAK_BYTES_MAX, "{text}: {has_succeeded}, {peak}");
        assert_eq!(node.contents(), before, "{text}");
    }
    let items: String = (0..50_000).map(|n| format!(" {n}")).collect();
    let scaling = line(&format!("bf.madd {{b}}filter{items}"));
    let (peak, _) = peak_of(|| node.alone(&scaling));
    assert!(peak <= PEAK_BYTES_MAX, "{peak}");
}

#[test]
fn one_request_can_make_many_small_edits_of_a_large_document() {
    let _alone = alone();
    let mut node = Node::empty(Level::MAX);
    let numbers = joined(100_000, |n| n.to_string());
    assert!(node.alone(&line(&format!("json.set {{b}}k $ [{numbers}]"))));
    let edit = |n: usize| line(&format!("json.set {{b}}k $[{}] 7", 19 * n));
    node.script = (0..5_000).map(edit).collect();
    for request in [transaction(&node.script, Atomic), script()] {
        let (peak, reply) = peak_of(|| node.write(request));
        assert!(has_succeeded(&reply) && peak <= PEAK_BYTES_MAX, "{peak}");
    }
}
