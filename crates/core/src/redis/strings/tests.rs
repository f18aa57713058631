//! The plans of the string commands.

use crate::types::{Answer, Found, Freshness, Reply, Version};

use super::*;
use crate::redis::tests::*;

#[test]
fn a_part_that_is_not_there_is_empty() {
    let words = &["getrange", "k", "-3", "-1"];
    let asked = Query::GetRange(GetRange { key: "k".into(), start: -3, end: -1 });
    assert_eq!(step(words), TransactionStep::Read(asked.clone()));
    assert_eq!(step(&["substr", "k", "-3", "-1"]), TransactionStep::Read(asked));
    let part = |found: Option<Found>| read(words, Answer::Value(found));
    assert_eq!(part(Some(found("abc"))), RespValue::text("abc"));
    assert_eq!(part(None), RespValue::text(""));
    let none = "ERR value is not an integer or out of range";
    assert_eq!(error(&["getrange", "k", "a", "1"]), none);
    assert_eq!(read(&["get", "k"], Answer::Value(None)), RespValue::Null);
}

#[test]
fn lengths_are_shown_and_bounded() {
    let written = Reply::Length { version: Version(1), value_bytes: 7 };
    assert_eq!(rendered(&["append", "k", "v"], written.clone()), RespValue::Integer(7));
    assert_eq!(rendered(&["setrange", "k", "1", "v"], written), RespValue::Integer(7));
    assert!(matches!(step(&["setrange", "k", "999999999", ""]), TransactionStep::Read(_)));
    assert_eq!(read(&["strlen", "k"], Answer::Meta(None)), RespValue::Integer(0));
    assert_eq!(error(&["setrange", "k", "-1", "v"]), "ERR offset is out of range");
    assert_eq!(error(&["setrange", "k", "1048576", "v"]), TOO_LONG);
    let too_large = Reason::TooLarge { bytes: 2, bytes_max: 1 };
    let rendered = render(&["append", "k", "v"], Err(too_large.into()));
    assert_eq!(rendered, RespValue::error(TOO_LONG));
}

fn condition(words: &[&str]) -> Condition {
    match step(words) {
        TransactionStep::Write(Command::Set(set) | Command::GetSet(set)) => set.condition,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_value_is_compared_with_any_other_option_but_another_condition() {
    let equal = |value: &'static str| Condition::IfValue(value.into());
    assert_eq!(condition(&["set", "k", "v", "IfEq", "old"]), equal("old"));
    assert_eq!(condition(&["set", "k", "v", "ex", "9", "ifeq", "", "get"]), equal(""));
    assert_eq!(condition(&["set", "k", "v", "ifeq", "a", "keepttl", "ifeq", "b"]), equal("b"));
    // What follows is a value, whatever it reads as.
    assert_eq!(condition(&["set", "k", "v", "ifeq", "nx"]), equal("nx"));
    let other = Condition::IfNotValue("old".into());
    assert_eq!(condition(&["set", "k", "v", "IFNE", "old", "px", "5"]), other);
    let syntax_error: [&[&str]; 7] = [
        &["set", "k", "v", "ifeq"],
        &["set", "k", "v", "ifeq", "a", "nx"],
        &["set", "k", "v", "nx", "ifeq", "a"],
        &["set", "k", "v", "xx", "ifne", "a"],
        &["set", "k", "v", "ifne", "a", "xx"],
        &["set", "k", "v", "ifeq", "a", "ifne", "a"],
        &["set", "k", "v", "ifne", "a", "ifeq", "a"],
    ];
    for words in syntax_error {
        assert_eq!(error(words), "ERR syntax error", "{words:?}");
    }
    for digest in
        ["", "123456789abcdef", "0123456789abcdef0", "+123456789abcdef", "0123456789abcdeg"]
    {
        assert_eq!(error(&["set", "k", "v", "IFDNE", digest]), BAD_DIGEST);
    }
    let long = "ERR condition: has 1048577 bytes; at most 1048576 are allowed (limits.value_max)";
    assert_eq!(error_of(&[b"set", b"k", b"v", b"ifeq", &vec![0; (1 << 20) + 1]]), long);
}

#[test]
fn the_words_of_set_tell_how_it_uses_its_key() {
    let flags = |line: &str| {
        let args: Vec<Bytes> = line.split(' ').map(|word| word.to_owned().into()).collect();
        key_flags_of_set(&args)
    };
    assert_eq!(flags("set get ifeq"), ["OW", "update"]);
    assert_eq!(flags("set k v ifeq a"), ["RW", "update"]);
    assert_eq!(flags("set k v IFNE a GET"), ["RW", "access", "update"]);
}

fn expiry(words: &[&'static str]) -> (Expiry, Condition) {
    match step(words) {
        TransactionStep::Write(Command::Set(set) | Command::GetSet(set)) => {
            (set.expiry, set.condition)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn options_come_in_any_order() {
    use Condition::*;
    let of = |words| expiry(words);
    assert_eq!(of(&["set", "k", "v"]), (Expiry::Never, Always));
    assert_eq!(of(&["SET", "k", "v", "nx"]), (Expiry::Never, IfAbsent));
    assert_eq!(of(&["set", "k", "v", "Ex", "5", "XX"]), (Expiry::AfterMs(5_000), IfPresent));
    assert_eq!(of(&["set", "k", "v", "get", "PX", "5"]), (Expiry::AfterMs(5), Always));
    assert_eq!(of(&["set", "k", "v", "NX", "NX", "exat", "9"]), (Expiry::AtMs(9_000), IfAbsent));
    assert_eq!(of(&["set", "k", "v", "pxat", "7", "pxat", "9"]), (Expiry::AtMs(9), Always));
    assert_eq!(of(&["set", "k", "v", "KEEPTTL"]), (Expiry::Keep, Always));
    assert_eq!(of(&["setex", "k", "3", "v"]), (Expiry::AfterMs(3_000), Always));
    assert_eq!(of(&["psetex", "k", "3", "v"]), (Expiry::AfterMs(3), Always));
    assert_eq!(of(&["setnx", "k", "v"]), (Expiry::Never, IfAbsent));
}

#[test]
fn what_is_wrong_is_told_as_redis_does() {
    let syntax_error: [&[&'static str]; 7] = [
        &["set", "k", "v", "other"],
        &["set", "k", "v", "nx", "xx"],
        &["set", "k", "v", "ex"],
        &["set", "k", "v", "ex", "1", "px", "1"],
        &["set", "k", "v", "ex", "1", "keepttl"],
        &["set", "k", "v", "keepttl", "ex", "1"],
        &["set", "k", "v", "persist"],
    ];
    for words in syntax_error {
        assert_eq!(error(words), "ERR syntax error", "{words:?}");
    }
    let invalid = "ERR invalid expire time in 'set' command";
    assert_eq!(error(&["set", "k", "v", "ex", "0"]), invalid);
    assert_eq!(error(&["set", "k", "v", "px", "-1"]), invalid);
    assert_eq!(error(&["set", "k", "v", "exat", "9223372036854775807"]), invalid);
    assert_eq!(error(&["set", "k", "v", "px", "9223372036854775807"]), invalid);
    assert_eq!(error(&["setex", "k", "0", "v"]), "ERR invalid expire time in 'setex' command");
    assert_eq!(error(&["psetex", "k", "0", "v"]), "ERR invalid expire time in 'psetex' command");
    let none = "ERR value is not an integer or out of range";
    assert_eq!(error(&["set", "k", "v", "ex", "1.5"]), none);
    assert_eq!(error(&["set", "k"]), "ERR wrong number of arguments for 'set' command");
}

#[test]
fn limits_are_named() {
    assert_eq!(step(&["set", "", "v"]).level(), crate::types::Level::EXTENDED_KEYS);
    let long = "ERR value: has 1048577 bytes; at most 1048576 are allowed (limits.value_max)";
    assert_eq!(error_of(&[b"set", b"k", &vec![0; (1 << 20) + 1]]), long);
}

#[test]
fn answers_are_shown() {
    let (version, current) = (Version(1), Some(Version(1)));
    let plain = &["set", "k", "v"];
    assert_eq!(rendered(plain, Reply::Set { version, created: false }), RespValue::OK);
    assert_eq!(rendered(plain, Reply::ConditionFailed { current }), RespValue::Null);
    let get = &["set", "k", "v", "nx", "get"];
    let old = || Some(Box::new(found("old")));
    assert_eq!(rendered(get, Reply::Swapped { version, old: old() }), RespValue::text("old"));
    assert_eq!(rendered(get, Reply::NotSwapped { current: old() }), RespValue::text("old"));
    assert_eq!(rendered(get, Reply::NotSwapped { current: None }), RespValue::Null);
    let nx = &["setnx", "k", "v"];
    assert_eq!(rendered(nx, Reply::Set { version, created: false }), RespValue::Integer(1));
    assert_eq!(rendered(nx, Reply::ConditionFailed { current }), RespValue::Integer(0));
    assert!(
        matches!(rendered(plain, Reply::NotFound), RespValue::Error(text) if text.starts_with("UNKNOWN internal"))
    );
}

fn one(found: Option<Found>) -> Result<ShardAnswer, Error> {
    Ok(ShardAnswer::Read { answer: Answer::Value(found), freshness: Freshness::default() })
}

#[test]
fn mget_shows_each_value_or_nothing() {
    let words = &["mget", "a", "b"];
    assert_eq!(steps(words).len(), 2);
    let values = rendered_all(words, vec![one(Some(found("1"))), one(None)]);
    assert_eq!(values, RespValue::Array(vec![RespValue::text("1"), RespValue::Null]));
    let failed = vec![one(None), Err(Reason::Stopping.into())];
    let error = RespValue::error("TRYAGAIN the node is stopping");
    assert_eq!(rendered_all(words, failed), error);
}

#[test]
fn mset_needs_pairs() {
    for name in ["mset", "msetnx"] {
        let text = format!("ERR wrong number of arguments for '{name}' command");
        assert_eq!(error(&[name, "a"]), text);
        assert_eq!(error(&[name, "a", "1", "b"]), text);
    }
    let words = &["mset", "a", "1", "b", "2"];
    let version = Version(1);
    let set = || Ok(ShardAnswer::Written(Reply::Set { version, created: false }));
    assert_eq!(rendered_all(words, vec![set(), set()]), RespValue::OK);
    let text = "UNKNOWN 1 of the keys were changed; the node is stopping";
    let half = rendered_all(words, vec![set(), Err(Reason::Stopping.into())]);
    assert_eq!(half, RespValue::error(text), "INV-5");
}

#[test]
fn msetnx_watches_all_keys_to_be_absent() {
    let words = &["msetnx", "a", "1", "b", "2"];
    let Operation::Multi(multi) = operation(words) else { panic!("several") };
    assert!(!multi.is_pipeline());
    assert!(multi.watches().iter().all(|watch| watch.condition == Condition::IfAbsent));
    assert_eq!((multi.watches().len(), multi.steps.len()), (2, 2));
    let aborted = Reply::Aborted { watch: 0, current: Some(Version(1)) };
    assert_eq!(render_operation(words, Ok(aborted.into())), RespValue::Integer(0));
    let set = || Ok(ShardAnswer::Written(Reply::Set { version: Version(1), created: true }));
    let done = render_operation(words, Ok(Response::Multi(vec![set(), set()])));
    assert_eq!(done, RespValue::Integer(1));
    let across = render_operation(words, Err(Reason::CrossShard { shards: 2 }.into()));
    let text = "CROSSSLOT Keys in request don't hash to the same slot";
    assert_eq!(across, RespValue::error(text));
}

#[test]
fn msetex_gives_all_keys_one_condition_and_one_end() {
    let asked = |words: &[&str]| {
        let Operation::Multi(multi) = operation(words) else { panic!("several") };
        assert!(!multi.is_pipeline());
        let end = |step: &TransactionStep| match step {
            TransactionStep::Write(Command::Set(set)) => set.expiry,
            other => panic!("{other:?}"),
        };
        let watched = multi.watches().iter().cloned().map(|watch| (watch.key, watch.condition));
        (watched.collect::<Vec<_>>(), multi.steps.iter().map(end).collect::<Vec<_>>())
    };
    let both = |condition: Condition, expiry| {
        let watched = ["a", "b"].map(|key| (Bytes::from(key), condition.clone()));
        (watched.to_vec(), vec![expiry; 2])
    };
    let pairs = ["msetex", "2", "a", "1", "b", "2"];
    let with = |words: &[&'static str]| [&pairs[..], words].concat();
    assert_eq!(asked(&pairs), both(Condition::Always, Expiry::Never));
    let of = asked(&with(&["px", "5", "NX"]));
    assert_eq!(of, both(Condition::IfAbsent, Expiry::AfterMs(5)));
    assert_eq!(asked(&with(&["xx", "keepttl"])), both(Condition::IfPresent, Expiry::Keep));
    for count in ["0", "-1", "x", "1.5", "2147483648"] {
        assert_eq!(error(&["msetex", count, "a", "1"]), "ERR invalid numkeys value");
    }
    for count in ["2", "2147483647"] {
        let text = "ERR wrong number of key-value pairs";
        assert_eq!(error(&["msetex", count, "a", "1", "b"]), text);
    }
    let syntax_error: [&[&'static str]; 5] =
        [&["get"], &["nx", "xx"], &["ifeq", "a"], &["ex"], &["ex", "1", "keepttl"]];
    for words in syntax_error {
        assert_eq!(error(&with(words)), "ERR syntax error", "{words:?}");
    }
    let invalid = "ERR invalid expire time in 'msetex' command";
    assert_eq!(error(&with(&["ex", "0"])), invalid);
}
