use bytes::Bytes;

use super::*;
use crate::redis::command_table;

fn rights(rules: &str) -> Rights {
    let rights = Rights::parse(rules.as_bytes()).unwrap();
    assert_eq!(Rights::parse(rights.to_string().as_bytes()).as_ref(), Ok(&rights));
    rights
}

/// The object of the denial; empty if the command is allowed.
fn denied(rules: &str, line: &'static str) -> String {
    let args: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
    let row = command_table::resolve(&args).unwrap().unwrap();
    let denial = rights(rules).check(row, &args).err();
    denial.map(|denial| denial.reason_and_object().1.to_owned()).unwrap_or_default()
}

#[test]
fn a_command_needs_its_name_and_its_keys_in_one_selector() {
    for (rules, line, expected) in [
        ("~* +@read -get", "get a", "get"),
        ("~* +@read -get", "getrange a 0 1", ""),
        ("~* -get +@read", "get a", ""),
        ("+@all -config +config|get", "config get a", ""),
        ("+@all -config +config|get", "config set a b", "config|set"),
        ("+select|1", "select 1", ""),
        ("+select|1", "select 2", "select"),
        ("", "hello", ""),
        ("+@all %W~a", "set a 1", ""),
        ("+@all %W~a", "set a 1 get", "a"),
        ("+@all %W~a", "exists a", ""),
        ("+@all %R~a %W~b", "copy a b", ""),
        ("+@all %R~a %W~b", "rename a b", "a"),
        ("+@all %R~a* %W~ab*", "incr ab", "ab"),
        ("+@all ~a*", "mset a1 b b a2", "b"),
        ("+@all ~a*", "eval x 2 a b", "b"),
        ("+mget ~a (+mget ~b)", "mget b", ""),
        ("+mget ~a (+mget ~b)", "mget a b", "a"),
        ("+@all ~a*", "fcall f 2 a b", "b"),
        ("+@all ~a*", "function load x", "*"),
        ("~* +@read +@scripting -script", "function flush", "set"),
        ("~* +@read +@scripting -script", "function kill", "script|kill"),
        ("~* +@write", "function load x", ""),
        ("+@all ~a*", "flushall", "*"),
        ("+@all %W~*", "flushdb", ""),
    ] {
        assert_eq!(denied(rules, line), expected, "{rules}: {line}");
    }
}

#[test]
fn a_channel_needs_a_channel_rule_and_no_key_rule() {
    for (rules, line, expected) in [
        ("+@all ~*", "publish a m", "a"),
        ("+@pubsub &a*", "publish ab m", ""),
        ("+@pubsub &a*", "spublish ab m", ""),
        ("+@pubsub &a*", "ssubscribe ab b", "b"),
        ("+@pubsub &a*", "psubscribe a* ab*", "ab*"),
        ("+@pubsub &*", "psubscribe ab*", ""),
        ("+@pubsub", "sunsubscribe a", ""),
        ("+publish &*", "subscribe a", "subscribe"),
        ("+publish &a (+subscribe &b)", "subscribe a", "a"),
    ] {
        assert_eq!(denied(rules, line), expected, "{rules}: {line}");
    }
    assert!(!rights("+@all ~*").allows_everything() && rights("+@all ~* &*").allows_everything());
}

#[test]
fn rules_are_listed_as_redis_lists_them() {
    let given = "~a* %R~b* %w~b* %W~c* &c +@READ -get +select|1 +config|get +hget ( +set ~z )";
    let listed = "~a* ~b* %W~c* resetchannels &c -@all +@read -get +select|1 +config|get +hget \
                  (~z resetchannels -@all +set)";
    assert_eq!(rights(given).to_string(), listed);
    assert_eq!(rights("%R~* ~a %W~* allchannels +get allcommands").to_string(), "~* &* +@all");
}

#[test]
fn a_mistake_in_a_rule_is_refused() {
    for rules in [
        "-flushal",
        "-config|sett",
        "-@admn",
        "-select|1",
        "~* ~a",
        "%~a",
        "(+get",
        "(on)",
        "+",
        "a",
    ] {
        assert!(Rights::parse(rules.as_bytes()).is_err(), "{rules}");
    }
    // Each would grant more once it is stored as text and read again.
    for rule in ["~a +@all", "~a\n+@all", "(~a) ~b)"] {
        assert!(Rights::default().apply(rule.as_bytes()).is_err(), "{rule}");
    }
}

#[test]
fn orders_need_the_admin_category() {
    for rules in ["+@all -@dangerous", "+@all -@admin +acl", "+@slow", "+@read +@write"] {
        assert_eq!(rights(rules).check_order(OrderRight::OPERATE), Err(Denial::Admin), "{rules}");
    }
    let reader = rights("+@admin %R~*");
    assert_eq!(reader.check_order(OrderRight::OPERATE.on_all_keys(Access::READ)), Ok(()));
    assert_eq!(reader.check_order(OrderRight::RESTORE), Err(Denial::AllKeys(Access::WRITE)));
}

#[test]
fn rules_of_valkey_are_stored_as_level_2_reads_them() {
    assert_eq!(rights("~a alldbs +get (~b ALLDBS +set)"), rights("~a +get (~b +set)"));
    let longer = [
        "commandlog|get",
        "sentinel|masters",
        "waitaof|1",
        "bf.add",
        "bf.debug",
        "json.get|k",
        "json.debug|memory",
    ];
    for name in command_names::NEWER_NAMES.split(' ').chain(longer) {
        let given = rights(&format!("&* +{name} (&* +{name})"));
        let stored = format!("{given:#}");
        assert_eq!(stored, format!("&* -@all +sync|{name} (&* -@all +sync|{name})"));
        assert_eq!(stored.replace("sync|", ""), given.to_string());
        assert_eq!(rights(&stored), given);
    }
    // Level 2 stored these, and they granted nothing.
    let earlier =
        rights("~* +dump|k -sort|x +function|none -xdelex +sync|get +sync|commandlog|none");
    for name in ["dump", "get"] {
        assert!(earlier.check_as(name, Some((b"k", Access::READ))).is_err(), "{name}");
    }
    for rules in ["db=0,1 +@all", "resetdbs", "(db=1 +get)"] {
        assert_eq!(Rights::parse(rules.as_bytes()), Err(RuleError::Databases), "{rules}");
    }
}

#[test]
fn only_its_own_name_grants_a_right_to_copy() {
    let stored = format!("{:#}", rights("%R~* +sync|backup"));
    assert!(rights(&stored).names(super::CopyRight::Backup));
    for rules in [
        "~* +sync +psync +bgsave +sync|follow",
        "~a* %W~* +sync|backup",
        "~* (+sync|backup)",
        "~* +sync|backup -sync",
        "~* +sync|backup -@dangerous",
    ] {
        assert!(!rights(rules).names(super::CopyRight::Backup), "{rules}");
    }
}

#[test]
fn a_typed_lock_needs_its_command_or_set() {
    use crate::types::{Command, Lock};
    let lock = Lock { key: "k".into(), owner: "me".into(), ttl_ms: 9, locks_max: 9 };
    let operation = Command::Lock(lock).into();
    for (rules, is_allowed) in [
        ("~k +lock.acquire", true),
        ("~k +set", true),
        ("~k +@all -@blocking", true),
        ("~k +@all -lock.acquire", false),
        ("~k +lock.renew +lock.release", false),
        ("%W~k +@all", false),
        ("~other +@all", false),
    ] {
        assert_eq!(rights(rules).check_operation(&operation).is_ok(), is_allowed, "{rules}");
    }
}

#[test]
fn older_rules_cover_modules_only_by_general_categories() {
    let general = ["@read", "@write", "@fast", "@slow"];
    let rows = command_table::commands().iter().copied().chain(command_table::subcommands());
    for row in rows.filter(|row| row.subcommands.is_empty()) {
        let own = match crate::redis::modules::module_of(row.name) {
            Some("bf") => "@bloom",
            Some(_) => "@json",
            None => {
                assert!(!row.is_in("@bloom") && !row.is_in("@json"), "{}", row.name);
                continue;
            }
        };
        let specific = CATEGORIES.into_iter().filter(|it| row.is_in(it) && !general.contains(it));
        assert_eq!(Vec::from_iter(specific), [own], "{}", row.name);
        if row.access.is_empty() {
            continue;
        }
        // A filter in a path tests the document's data.
        let words = row.name.split('|').chain(["k", "$[?(@.a==1)]", "1", "1"]);
        let count = if row.arity < 0 { row.name.split('|').count() + 2 } else { 0 };
        let args = Vec::from_iter(
            words.take(count.max(row.arity.unsigned_abs() as usize)).map(Bytes::from),
        );
        let allows = |rules| rights(rules).check(row, &args).is_ok();
        for reader in ["~* +@read", "~* +@all -@write", "%R~* +@all"] {
            assert_eq!(allows(reader), !row.writes, "{reader}: {}", row.name);
        }
        for writer in ["~* +@write", "~* +@all -@read"] {
            assert_eq!(allows(writer), row.writes, "{writer}: {}", row.name);
        }
        assert!(!allows("~other +@all") && !allows("~* +@all -@json -@bloom"), "{}", row.name);
        // `SADD` and `SCARD` tell a writer as much.
        let is_blind = own == "@bloom" && (row.writes || row.name == "bf.card");
        assert_eq!(allows("%W~* +@all"), is_blind, "{}", row.name);
    }
}

#[test]
fn a_denied_newer_category_is_stored_as_older_builds_accept_it() {
    let given = rights("~* &* +@all -@json -bf.add");
    assert_eq!(format!("{given:#}"), "~* &* +@all -sync|@json -sync|bf.add");
    assert_eq!(rights(&format!("{given:#}")), given);
}

#[test]
fn rules_for_what_only_redis_8_has_are_kept_without_effect() {
    let names = "@search @timeseries @cuckoo @cms @topk @tdigest @array ts.add ft.search _ft.create ft.cursor|read \
        cf.add cms.query topk.list tdigest.add vsim arset hotkeys hotkeys|get trimslots cluster|migration";
    for name in names.split(' ') {
        assert_eq!(denied(&format!("~* +@all -{name}"), "get a"), "", "{name}");
        assert_eq!(denied(&format!("~* +{name}"), "get a"), "get", "{name}");
        let given = rights(&format!("&* -{name}"));
        assert_eq!(given.to_string(), format!("&* -@all -{name}"));
        assert_eq!(format!("{given:#}"), format!("&* -@all -sync|{name}"));
        assert_eq!(rights(&format!("{given:#}")), given);
    }
    assert_eq!(format!("{:#}", rights("&* +FT.SEARCH|idx")), "&* -@all +sync|ft.search|idx");
    let typos =
        "-@serach +ts.ad +ts. +_ts.add +hotkeys|gett +cluster|migrations -vsim|k +vsim| +@search|x";
    for rule in typos.split(' ') {
        assert_eq!(Rights::parse(rule.as_bytes()), Err(RuleError::UnknownName), "{rule}");
    }
}
