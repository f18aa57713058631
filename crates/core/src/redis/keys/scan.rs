//! Commands over the whole keyspace: `KEYS`, `SCAN`, `RANDOMKEY`, `DBSIZE`, `FLUSHDB`, `FLUSHALL`.

use crate::types::RespValue;
use crate::types::limits::SCAN_KEYS_MAX;
use crate::types::{KeyType, Reply, ShardAnswer};
use bytes::Bytes;

use crate::redis::arguments::cursor;
use crate::redis::error_reply::error_reply;
use crate::redis::parse::{is, parse_i64, syntax_error};
use crate::redis::plan::{Context, Plan, Procedure, render};
use crate::redis::row::Row;
use crate::types::request::{Operation, Response, ScanRequest};
use crate::types::validate;

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::typed("dbsize", 1, size).flags(&["readonly", "fast"])
        .about("server", "Return the number of keys in the selected database")
        .categories(&["@keyspace"])
        .note("Atomic by setting. Never counts expired keys; Redis does \
            until it removes them."),
    Row::typed("flushall", -1, flush).flags(&["write"])
        .about("server", "Remove all keys from all databases")
        .categories(&["@keyspace", "@dangerous"])
        .note("Atomic by setting. `ASYNC` and `SYNC` are equal."),
    Row::typed("flushdb", -1, flush).flags(&["write"])
        .about("server", "Remove all keys from the current database")
        .categories(&["@keyspace", "@dangerous"])
        .note("Atomic by setting. Beside other databases, the requests of a shard wait for a time in proportion to the flushed \
            keys or to the others, whichever are fewer. \
            `ASYNC` and `SYNC` are equal."),
    Row::typed("keys", 2, keys).flags(&["readonly"])
        .about("generic", "Find all keys matching the given pattern")
        .categories(&["@keyspace", "@dangerous"])
        .note("Atomic by setting, so writes may wait for it, as in Redis. The keys are sorted by bytes. \
            The reply has at most `resp.keys_size_max` (32 MiB), because the node builds it in memory."),
    Row::typed("randomkey", 1, random_key).flags(&["readonly"])
        .about("generic", "Return a random key from the keyspace")
        .note("Returns any key of the cluster."),
    Row::typed("scan", -2, scan).flags(&["readonly"])
        .about("generic", "Incrementally iterate the keys space")
        .note("Cursors are other numbers than in Redis, and every number is a valid cursor. `COUNT` defaults to \
            100. It is capped at 4,096, or at 100 while the node runs another long scan. \
            A pattern has at most 1,024 bytes. These limits bound the wait of other clients."),
];

/// Keys a call of `SCAN` looks at without `COUNT`. Redis takes 10, but here each call costs a round trip between nodes.
const COUNT_DEFAULT: u32 = 100;

/// `KEYS pattern`.
fn keys(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let (scope, pattern) = (context.database.into(), pattern(&args[1])?);
    Ok(Plan::Procedure(Procedure::Keys { scope, pattern, consistency: context.consistency }))
}

/// `RANDOMKEY`.
fn random_key(_: &'static Row, _: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let scope = context.database.into();
    Ok(Plan::Procedure(Procedure::RandomKey { scope, consistency: context.consistency }))
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`. A count above `SCAN_KEYS_MAX` is shortened
/// to it: it is a hint.
fn scan(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let cursor = cursor(&args[1])?;
    let mut count = COUNT_DEFAULT.min(context.limits.scan_keys_max);
    let (mut matching, mut key_type) = (None, None);
    // Redis accepts any name of a type.
    let mut is_known = true;
    for option in args[2..].chunks(2) {
        let [keyword, argument] = option else { return Err(syntax_error()) };
        if is(keyword, "count") {
            let asked = parse_i64(argument)?;
            if asked < 1 {
                return Err(syntax_error());
            }
            count = u32::try_from(asked).unwrap_or(u32::MAX).min(SCAN_KEYS_MAX);
        } else if is(keyword, "match") {
            matching = pattern(argument)?;
        } else if is(keyword, "type") {
            key_type = KeyType::all().find(|of| is(argument, of.name()));
            is_known = key_type.is_some();
        } else {
            return Err(syntax_error());
        }
    }
    let (scope, consistency) = (context.database.into(), context.consistency);
    let scan = ScanRequest { scope, cursor, count, pattern: matching, key_type, consistency };
    Ok(Plan::operation(Operation::Scan(scan), move |result| {
        render::answer(result, |answer| match answer {
            Response::Scanned { cursor, keys } => {
                let keys = keys.iter().filter(|_| is_known).cloned().map(RespValue::Bulk);
                let keys = RespValue::Array(keys.collect());
                Some(RespValue::Array(vec![RespValue::text(cursor.to_string()), keys]))
            }
            _ => None,
        })
    }))
}

/// `DBSIZE`.
fn size(_: &'static Row, _: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let (scope, consistency) = (context.database.into(), context.consistency);
    Ok(Plan::operation(Operation::Size { scope, consistency }, |result| {
        render::answer(result, |answer| match answer {
            Response::Size(keys) => Some(render::integer(*keys)),
            _ => None,
        })
    }))
}

/// `FLUSHDB [ASYNC | SYNC]`, `FLUSHALL [ASYNC | SYNC]`. Both modes are the same.
fn flush(row: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    match &args[1..] {
        [] => {}
        [keyword] if is(keyword, "async") || is(keyword, "sync") => {}
        _ => return Err(syntax_error()),
    }
    let database = (row.name == "flushdb").then_some(context.database);
    Ok(Plan::operation(Operation::Flush { database, slots: None }, |result| {
        render::answer(result, |answer| match answer {
            Response::Shard(ShardAnswer::Written(Reply::Done)) => Some(RespValue::OK),
            _ => None,
        })
    }))
}

/// `None` for the pattern that every key matches.
fn pattern(arg: &Bytes) -> Result<Option<Bytes>, RespValue> {
    validate::pattern(arg).map_err(|error| error_reply(&error))?;
    Ok((&arg[..] != b"*").then(|| arg.clone()))
}

#[cfg(test)]
mod tests {
    use crate::types::limits::PATTERN_BYTES_MAX;
    use crate::types::{Slot, SlotSet};

    use super::*;
    use crate::redis::tests::*;

    fn request(words: &[&str]) -> ScanRequest {
        match operation(words) {
            Operation::Scan(scan) => scan,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_scan_takes_its_options_in_any_order() {
        let plain = request(&["scan", "0"]);
        assert_eq!((plain.cursor, plain.count, plain.pattern), (0, 100, None));
        let all = request(&["SCAN", "42", "COUNT", "5", "type", "string", "match", "a*"]);
        assert_eq!((all.cursor, all.count, all.pattern), (42, 5, Some("a*".into())));
        assert_eq!((plain.key_type, all.key_type), (None, Some(KeyType::STRING)));
        assert_eq!(request(&["scan", "0", "count", "99999999"]).count, SCAN_KEYS_MAX);
        assert_eq!(request(&["scan", "0", "match", "*"]).pattern, None);
        assert_eq!(error(&["scan", "0", "count"]), "ERR syntax error");
        assert_eq!(error(&["scan", "0", "count", "0"]), "ERR syntax error");
        assert_eq!(error(&["scan", "0", "other", "1"]), "ERR syntax error");
        let none = "ERR value is not an integer or out of range";
        assert_eq!(error(&["scan", "0", "count", "x"]), none);
        for wrong in ["x", " 1", "1x", "18446744073709551616", "-"] {
            assert_eq!(error(&["scan", wrong]), "ERR invalid cursor", "{wrong}");
        }
        assert_eq!(request(&["scan", ""]).cursor, 0);
        assert_eq!(request(&["scan", "-1"]).cursor, u64::MAX);
    }

    #[test]
    fn keys_found_are_shown_unless_an_unknown_type_was_asked_for() {
        let found = || Ok(Response::Scanned { cursor: 7, keys: vec!["a".into()] });
        let of = |keys| RespValue::Array(vec![RespValue::text("7"), RespValue::Array(keys)]);
        let rendered = render_operation(&["scan", "0"], found());
        assert_eq!(rendered, of(vec![RespValue::text("a")]));
        assert_eq!(render_operation(&["scan", "0", "type", "other"], found()), of(Vec::new()));
    }

    #[test]
    fn only_commands_over_the_keyspace_are_restricted_to_slots() {
        let slots: SlotSet = [Slot(4711)].into_iter().collect();
        let restricted = format!("slots: {:?}", Some(&slots));
        for line in ["keys *", "scan 0", "randomkey", "dbsize", "flushdb", "flushall"] {
            let mut plan = plan_of(&Vec::from_iter(line.split(' ')));
            plan.restrict_to_slots(|| slots.clone());
            assert!(format!("{plan:?}").contains(&restricted), "{plan:?}");
        }
        for words in [&["get", "k"][..], &["msetnx", "k", "v"]] {
            let mut plan = plan_of(words);
            plan.restrict_to_slots(|| panic!("{words:?} needs no slots"));
            assert_eq!(format!("{plan:?}"), format!("{:?}", plan_of(words)));
        }
    }

    #[test]
    fn all_keys_are_counted_and_removed() {
        assert_eq!(render_operation(&["dbsize"], Ok(Response::Size(3))), RespValue::Integer(3));
        for words in [&["flushdb"][..], &["flushall", "ASYNC"], &["flushdb", "sync"]] {
            let done = Response::from(Reply::Done);
            assert_eq!(render_operation(words, Ok(done)), RespValue::OK);
        }
        assert_eq!(error(&["flushall", "now"]), "ERR syntax error");
        assert_eq!(error(&["flushall", "sync", "async"]), "ERR syntax error");
        let long = "k".repeat(PATTERN_BYTES_MAX + 1);
        assert_eq!(
            error(&["keys", &long]),
            "ERR pattern: has 1025 bytes; at most 1024 are allowed"
        );
    }
}
