//! The JSON commands. The expected replies follow Redis's documented examples and RedisJSON's source.

use crate::redis::pops::{is_pop, is_revocable};
use crate::shard::machine::tests::call_rows::{redis, restored};
use crate::shard::machine::tests::config;
use crate::shard::machine::tests::remembered_replies::pinned_replies::{request, send};
use crate::shard::machine::tests::transfers::must;
use crate::shard::machine::{Machine, MachineConfig};
use crate::types::{Level, Refusal, Reply, RespValue};

fn shard(level: Level) -> Machine {
    Machine::new(MachineConfig { level, ..config(256 << 20) })
}

/// Scalars have their RESP prefix, but bulk strings have none. An array stands in parentheses.
fn shown(reply: &RespValue) -> String {
    match reply {
        RespValue::Simple(text) => format!("+{text}"),
        RespValue::Status(text) => format!("+{}", String::from_utf8_lossy(text)),
        RespValue::Error(text) => format!("-{text}"),
        RespValue::Bulk(text) => String::from_utf8_lossy(text).into_owned(),
        RespValue::Integer(number) => format!(":{number}"),
        RespValue::Double(number) => format!(",{number:?}"),
        RespValue::Bool(truth) => format!("#{truth}"),
        RespValue::Null => "nil".to_owned(),
        RespValue::Array(items) => {
            format!("({})", Vec::from_iter(items.iter().map(shown)).join(" "))
        }
        RespValue::Map(pairs) => format!("%{}", shown(&RespValue::array_of_pairs(pairs.clone()))),
        RespValue::ByProtocol(forms) => {
            format!("{} | {}", shown(&forms.resp2), shown(&forms.resp3))
        }
        other => panic!("{other:?}"),
    }
}

/// Runs lines of `command => reply`. The default reply is `+OK`. After an error, `k` must be as it was.
fn check(session: &str) {
    let machine = &mut shard(Level::MAX);
    for line in session.trim().lines().map(str::trim) {
        let (command, expected) = line.split_once(" => ").unwrap_or((line, "+OK"));
        let version = |machine: &Machine| machine.entry(b"k").map(|entry| entry.version);
        let before = version(machine);
        assert_eq!(shown(&redis(machine, command)), expected, "{command}");
        assert!(!expected.starts_with('-') || version(machine) == before, "{command}");
    }
}

#[test]
fn set_replaces_matches_or_adds_one_member() {
    check(
        r#"
        json.set k $.a 1 => -ERR new objects must be created at the root
        json.set k $ 1 xx => nil
        json.set k $ {"z":2,"l":[1.0],"o":{"z":1}} nx
        json.set k . 1 nx => nil
        json.set k $.b 8 xx => nil
        json.set k $.b 8 nx
        json.set k b 9 nx => nil
        json.set k $..z 3 format json
        json.set k $.x.y 1 => nil
        json.set k $.l.y 1 => nil
        json.set k $.l[1] 1 => -ERR array index out of range
        json.set k $..new 1 => -ERR wrong static path
        json.set k $ 1 nx xx => -ERR syntax error
        json.set k $ x => -ERR expected value at line 1 column 1
        json.get k => {"z":3,"l":[1.0],"o":{"z":3},"b":8}
    "#,
    );
}

#[test]
fn merge_follows_rfc_7396() {
    check(
        r#"
        json.merge k $ {"f1":{"a":1},"f2":{"a":2}}
        json.merge k $ {"f1":null,"f2":{"a":3,"b":4},"f3":[2,4,6]}
        json.merge k $.f3 [10,12]
        json.merge k $.b 8
        json.merge k $.f2.a null
        json.merge k $ {} nx => -ERR syntax error
        json.get k => {"f2":{"a":null,"b":4},"f3":[10,12],"b":8}
    "#,
    );
}

#[test]
fn get_has_a_shape_for_each_kind_of_path() {
    check(
        r#"
        json.set k $ {"a":2,"b":3,"n":{"a":4.5,"b":null,"c":[true,"s"]}}
        json.get k $..b => [3,null]
        json.get k ..b => 3
        json.get k $.x => []
        json.get k x => -ERR Path '$.x' does not exist
        json.get k ..a $..b => {"..a":[2,4.5],"$..b":[3,null]}
        json.get k a .b a noescape => {"a":2,".b":3}
        json.get k a x => -ERR Path 'x' does not exist
        json.get k indent > a newline / space _ n.c => {/>"a":_2,/>"n.c":_[/>>true,/>>"s"/>]/}
        json.get k indent => -ERR wrong number of arguments for 'json.get' command
        json.get k format expand $.n $.x => ((%((a ,4.5) (b nil) (c (#true s)))) ())
        json.get k format expand1 $.n.* => ((,4.5 nil [true,"s"]))
        json.resp k n => (+{ a ,4.5 b nil c (+[ +true s))
        json.resp k $..a => (:2 ,4.5)
        set s 1
        json.get s => -WRONGTYPE Operation against a key holding the wrong kind of value
        json.set s $ 1 => -WRONGTYPE Operation against a key holding the wrong kind of value
        json.mget k s absent $..a => ([2,4.5] nil nil)
        json.mget k x => (nil)
    "#,
    );
}

#[test]
fn reads_describe_values() {
    check(
        r#"
        json.set k $ {"s":"é","l":[1,1.0],"o":{"b":1,"a":null}}
        json.type k => object | (object)
        json.type k $.l[*] => (integer number) | ((integer number))
        json.type k x => nil | (nil)
        json.strlen k $.* => (:2 nil nil)
        json.strlen k l => -WRONGTYPE wrong type of path value - expected string but found array
        json.arrlen k $.* => (nil :2 nil)
        json.arrlen k s => -ERR Path 's' does not exist or not an array
        json.objlen k => :3
        json.objlen k x => nil
        json.objkeys k $.* => (nil nil (b a))
        json.objkeys k l => -ERR Path '$.l' does not exist or not an object
        json.debug memory k x => -ERR Path '$.x' does not exist
    "#,
    );
}

#[test]
fn an_absent_key_has_the_replies_of_redis() {
    check(
        "
        json.get k $ => nil
        json.resp k $ => nil
        json.type k $ => nil | (nil)
        json.del k => :0
        json.strlen k => nil
        json.arrlen k $ => -ERR could not perform this operation on a key that doesn't exist
        json.clear k => -ERR could not perform this operation on a key that doesn't exist
        json.arrpop k => -ERR could not perform this operation on a key that doesn't exist
        json.objlen k $ => -ERR Path '$' does not exist or not an object
        json.arrindex k . 1 => -ERR Path '.' does not exist
        json.debug memory k => :0
        json.debug memory k $ => ()
    ",
    );
}

#[test]
fn integers_stay_integers() {
    check(
        r#"
        json.set k $ {"a":"b","b":[{"a":2},{"a":5},{"a":"c"}]}
        json.numincrby k $..a 2 => [null,4,7,null] | (nil :4 :7 nil)
        json.nummultby k ..a 2 => 14 | (nil :8 :14 nil)
        json.numincrby k a 1 => -ERR Path '$.a' does not exist or does not contains a number | (nil)
        json.numincrby k $..a true => -ERR bad input number
        json.numpowby k $..a 20 => -ERR numeric overflow
        json.numpowby k b[0].a 2 => 64 | (:64)
        json.numpowby k b[0].a 0.5 => 8.0 | (,8.0)
        json.nummultby k $..a 1e308 => -ERR result is not a number
        json.set k $ 2
        json.numpowby k $ -1 => [0.5] | (,0.5)
    "#,
    );
}

#[test]
fn strings_and_booleans_change_in_place() {
    check(
        r#"
        json.set k $ {"s":"foo","t":true}
        json.strappend k $.* "baz" => (:6 nil)
        json.strappend k "x" => -ERR Path '$' does not exist or not a string
        json.strappend k s 1 => -WRONGTYPE wrong type of path value - expected string but found 1
        json.toggle k $.* => (nil :0)
        json.toggle k t => true
        json.toggle k s => -ERR Path '$.s' does not exist or not a bool
        json.get k => {"s":"foobaz","t":true}
    "#,
    );
}

#[test]
fn array_indices_are_clamped_except_for_an_insert() {
    check(
        r#"
        json.set k $ {"a":[1],"e":[],"n":1}
        json.arrappend k a 2 "x" => :3
        json.arrappend k a 2 x => -ERR expected value at line 1 column 1
        json.arrinsert k $.* 1 0 => -ERR index out of bounds
        json.arrinsert k $.a -1 [3] 1 => (:5)
        json.arrindex k $.* [3] => (:2 :-1 nil)
        json.arrindex k a 1 1 => :3
        json.arrindex k a 1 1 -2 => :-1
        json.arrindex k a 1.0 => :-1
        json.arrpop k $.* => ("x" nil nil)
        json.arrpop k a -9223372036854775808 => 1
        json.arrpop k format expand $.a 1 => ((:3))
        json.arrpop k e => nil
        json.arrpop k n => -ERR Path '$.n' does not exist or not an array
        json.arrtrim k $.* 0 99 => (:2 :0 nil)
        json.arrtrim k a 0 -9 => :1
        json.get k a => [2]
        json.arrtrim k a 1 1 => :0
    "#,
    );
}

#[test]
fn del_removes_an_emptied_key_and_clear_keeps_it() {
    check(
        r#"
        json.set k $ {"o":{"a":1},"l":[1],"s":"x","i":4,"f":3.5,"z":0}
        json.clear k $..* => :4
        json.get k => {"o":{},"l":[],"s":"x","i":0,"f":0,"z":0}
        json.forget k o => :1
        json.del k o => :0
        json.del k $.* => :5
        exists k => :0
        json.set k $ [1]
        json.clear k => :1
        json.del k $.* => :0
        json.del k => :1
        exists k => :0
    "#,
    );
}

#[test]
fn overlapping_matches_are_edited_from_the_inside() {
    check(
        r#"
        json.set k $ {"a":[[1,2,3],[4,5,6]]}
        json.arrpop k $..* => ([4,5] 3 6 nil nil nil nil nil nil)
        json.arrinsert k $..* 0 0 => (:2 :3 nil nil)
        json.numincrby k $.a[0,0] 1 => [1,2] | (:1 :2)
        json.arrpop k $.a[1,1] => (2 1)
        json.get k => {"a":[2,[0]]}
        json.del k $.a[0,0] => :1
        json.del k $..[0] => :1
        json.set k $ [{"b":{"b":1}}]
        json.merge k $..b {"f":3}
        json.get k => [{"b":{"b":{"f":3},"f":3}}]
        json.set k $..* [7]
        json.get k => [[7]]
    "#,
    );
}

/// INV-9.
#[test]
fn mset_stores_all_or_nothing() {
    check(
        r#"
        json.mset k $ {} j $.a 1 => -ERR new objects must be created at the root
        json.mset k $ {} j $ => -ERR wrong number of arguments for 'json.mset' command
        json.mset k $ {} j $ [] k $.a [1] k $.a[0] 2
        json.mset k $.b 1 j $ 1 k $.a[1] 1 => -ERR array index out of range
        json.mset k $.c 1 k $.d 2
        json.mget k j . => ({"a":[2],"c":1,"d":2} [])
    "#,
    );
}

#[test]
fn every_write_keeps_the_deadline() {
    check(
        r#"
        json.set k $ {}
        pexpire k 9000 => :1
        json.set k $.a 1
        json.set k $ []
        json.mset k $ 1 k $ 2
        json.merge k $ {"a":1}
        pttl k => :9000
    "#,
    );
}

#[test]
fn the_deepest_document_can_be_read_and_not_deepened() {
    let nested = |open: &str, inner, close: &str| open.repeat(128) + inner + &close.repeat(128);
    check(&format!(
        "json.set k $ {}
        json.get k format expand $ => (({}))
        json.set k ${} [] => -ERR recursion limit exceeded",
        nested("[", "1", "]"),
        nested("(", ":1", ")"),
        "[0]".repeat(128),
    ));
}

/// INV-8.
#[test]
fn a_long_value_for_many_matches_is_refused_for_its_work() {
    let machine = &mut shard(Level::MAX);
    let document = format!("[{}[]]", "[],".repeat(4_000));
    must(machine, &format!("json.set k $ {document}"));
    let repeated = format!("$[{}0]", "0,".repeat(4_000));
    for (name, path) in
        [("set", "$[*]"), ("merge", "$[*]"), ("arrappend", "$[*]"), ("arrappend", &repeated)]
    {
        let reply = redis(machine, &format!("json.{name} k {path} \"{}\"", "v".repeat(100_000)));
        assert!(shown(&reply).starts_with("-ERR work: "), "{name}: {reply:?}");
    }
    assert_eq!(redis(machine, "json.get k"), RespValue::text(document));
}

/// INV-8.
#[test]
fn the_paths_of_a_command_share_the_work_limit_of_their_document() {
    // The search is charged for about 24 MB in advance, and ends at the first character.
    let path = "$[?@=~'a|b{4000}']";
    let text = format!("\"{}\"", "a".repeat(6_000));
    let refusal = "-ERR JSON path takes too much work: the limit is 33554432 bytes and 512 times the document's size";
    check(&format!(
        "json.mset k $ [{text}] j $ [{text}]
        json.mget k j {path}.x => ([] [])
        json.get k {path}.x {path}.y => {refusal}
        json.mset k {path} {text} k {path} 1 => {refusal}
        json.mset k {path} 1 j {path} 1"
    ));
}

/// INV-8: a short path can list one large value thousands of times.
#[test]
fn the_reads_and_edits_of_repeated_matches_count_against_the_limit_of_their_document() {
    let machine = &mut shard(Level::MAX);
    let repeat = format!("[{}0]", "0,".repeat(109)).repeat(2);
    for (zeros, line) in [
        (10_000, format!("json.arrindex k ${repeat} 1")),
        (10_000, format!("json.debug memory k ${repeat}")),
        (1_400, format!("json.arrtrim k ${repeat} 0 -1")),
    ] {
        let document = format!("[[[{}0]]]", "0,".repeat(zeros - 1));
        must(machine, &format!("json.set k $ {document}"));
        let reply = shown(&machine.as_long(|machine| redis(machine, &line)));
        assert!(reply.starts_with("-ERR JSON path takes too much work"), "{line:.20}: {reply:.99}");
        assert_eq!(redis(machine, "json.get k"), RespValue::text(document));
    }
}

/// INV-8: 400 copies of the patch would exceed the limit on work.
#[test]
fn a_repeated_match_is_merged_once() {
    let machine = &mut shard(Level::MAX);
    let repeat = format!("[{}0]", "0,".repeat(19)).repeat(2);
    let text = "x".repeat(20_000);
    must(machine, r#"json.set k $ [[{"a":1,"b":2}]]"#);
    let merge = format!(r#"json.merge k ${repeat} {{"a":null,"c":"{text}"}}"#);
    assert_eq!(shown(&redis(machine, &merge)), "+OK");
    let merged = format!(r#"[[{{"b":2,"c":"{text}"}}]]"#);
    assert_eq!(redis(machine, "json.get k"), RespValue::text(merged));
}

/// INV-6.
#[test]
fn a_retry_gets_the_first_reply_and_changes_nothing() {
    let machine = &mut shard(Level::MAX);
    let long = format!("\"{}\"", "v".repeat(5_000));
    must(machine, &format!("json.set k $ [1,2.5,3,{long}]"));
    let pop = request(1, "json.arrpop k");
    assert!(is_pop(&pop.command) && !is_revocable(&pop.command), "the reply is pinned");
    let increment = request(2, "json.numincrby k $[*] 1");
    for (write, expected) in [(pop, &long[..]), (increment, "[2,3.5,4] | (:2 ,3.5 :4)")] {
        let first = send(machine, write.clone());
        let Reply::Resp(packed) = &first else { panic!("{first:?}") };
        assert_eq!(shown(&packed.unpack()), expected);
        let replica = &mut restored(machine);
        assert_eq!(send(replica, write), first);
        assert_eq!(redis(replica, "json.get k"), redis(machine, "json.get k"));
    }
}

#[test]
fn a_shard_at_level_three_refuses_a_write() {
    let machine = &mut shard(Level::THREE);
    let refusal = Refusal::LevelTooLow { needed: Level::FOUR, level: Level::THREE };
    assert_eq!(send(machine, request(1, "json.set k $ 1")), Reply::Refused(refusal));
}
