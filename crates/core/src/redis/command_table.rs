//! Finds the rows of all families by name, calls by id, and causes by tag.

use std::sync::LazyLock;

use bytes::Bytes;
use hashbrown::HashTable;

use super::call::{CallFn, CallRow};
use super::cause::{self, CauseRow};
use super::hashes::field_expiry;
use super::keys::{dump, expiry, scan, sort, swapdb};
use super::parse::printable;
use super::row::{Row, Run};
use super::scripts::functions;
use super::streams::{acks, claims, group_read, groups, info, producers, releases};
use super::strings::{bits, bounded_counter, counters, lcs};
use super::{
    bloom, geo, hashes, hyperloglog, json, keys, lists, locks, modules, pubsub, scripts, server,
    sets, sorted_sets, streams, strings, unsupported,
};
use crate::types::{Call, RespValue};

const FAMILIES: &[&[Row]] = &[
    bits::ROWS,
    bloom::ROWS,
    bounded_counter::ROWS,
    counters::ROWS,
    dump::ROWS,
    expiry::ROWS,
    field_expiry::ROWS,
    functions::ROWS,
    geo::ROWS,
    hashes::ROWS,
    hyperloglog::ROWS,
    json::ROWS,
    keys::ROWS,
    lcs::ROWS,
    lists::ROWS,
    locks::ROWS,
    pubsub::ROWS,
    scan::ROWS,
    scripts::ROWS,
    server::ROWS,
    sets::ROWS,
    sort::ROWS,
    sorted_sets::ROWS,
    acks::ROWS,
    claims::ROWS,
    group_read::ROWS,
    groups::ROWS,
    info::ROWS,
    producers::ROWS,
    releases::ROWS,
    streams::ROWS,
    strings::ROWS,
    swapdb::ROWS,
];

const CAUSES: &[&[CauseRow]] = &[
    cause::CAUSES,
    bits::CAUSES,
    bloom::CAUSES,
    bounded_counter::CAUSES,
    field_expiry::CAUSES,
    geo::CAUSES,
    hashes::CAUSES,
    hyperloglog::CAUSES,
    json::CAUSES,
    lists::CAUSES,
    sets::CAUSES,
    sort::CAUSES,
    sorted_sets::CAUSES,
    groups::CAUSES,
    streams::CAUSES,
    swapdb::CAUSES,
];

/// Longest command name that a lookup accepts, bytes.
const NAME_BYTES_MAX: usize = 32;
/// Most bytes of the arguments that the error for an unknown command repeats, as Redis has it.
const UNKNOWN_ARGUMENTS_BYTES_MAX: usize = 128;

/// All commands, in the order of their names.
pub fn commands() -> &'static [&'static Row] {
    static SORTED: LazyLock<Vec<&'static Row>> = LazyLock::new(|| {
        let mut rows: Vec<&Row> = FAMILIES.iter().copied().flatten().collect();
        rows.sort_unstable_by_key(|row| row.name);
        rows
    });
    &SORTED
}

/// The subcommands of all containers, by container and then by name.
pub fn subcommands() -> impl Iterator<Item = &'static Row> {
    commands().iter().flat_map(|row| row.subcommands)
}

/// Hashes a command's name, ignoring the case of its letters.
fn hash(name: &[u8]) -> u64 {
    let folded =
        name.iter().fold(0, |hash: u64, byte| hash.rotate_left(5) ^ u64::from(byte | 0x20));
    folded.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26)
}

/// The command of this name; the case does not matter.
pub fn find(name: &[u8]) -> Option<&'static Row> {
    static BY_NAME: LazyLock<HashTable<&'static Row>> = LazyLock::new(|| {
        let (mut table, of_row) = (HashTable::new(), |row: &&Row| hash(row.name.as_bytes()));
        for row in commands() {
            table.insert_unique(of_row(row), *row, of_row);
        }
        table
    });
    if name.len() > NAME_BYTES_MAX {
        return None;
    }
    BY_NAME.find(hash(name), |row| row.name.as_bytes().eq_ignore_ascii_case(name)).copied()
}

/// Looks up the command or subcommand that `args` call. `None` for an unknown command.
///
/// # Errors
/// Redis's error if there is no such subcommand or the number of arguments is wrong.
pub fn resolve(args: &[Bytes]) -> Option<Result<&'static Row, RespValue>> {
    find(args.first()?).map(|command| command.resolve(args))
}

/// The call row with this id.
pub fn row_of(id: u16) -> Option<&'static Row> {
    static BY_ID: LazyLock<Vec<Option<&'static Row>>> = LazyLock::new(|| {
        let mut rows = Vec::new();
        let unnamed = sort::STEPS.iter().chain([&group_read::READINESS_ROW, &json::MSET_CHECK_ROW]);
        for row in commands().iter().copied().chain(subcommands()).chain(unnamed) {
            if let Run::Call(call) = row.run {
                let at = usize::from(call.id);
                rows.resize(rows.len().max(at + 1), None);
                rows[at] = Some(row);
            }
        }
        rows
    });
    *BY_ID.get(usize::from(id))?
}

/// The declarations of the call row with this id.
pub fn call_row(id: u16) -> Option<&'static CallRow> {
    row_of(id)?.as_call()
}

pub(super) fn cause_row(tag: u8) -> Option<&'static CauseRow> {
    static BY_TAG: [Option<&CauseRow>; 256] = {
        let mut rows: [Option<&CauseRow>; 256] = [None; 256];
        let mut families = CAUSES;
        while let [family, later @ ..] = families {
            let mut causes = *family;
            while let [row, rest @ ..] = causes {
                assert!(rows[row.tag as usize].is_none(), "two causes have the same tag");
                rows[row.tag as usize] = Some(row);
                causes = rest;
            }
            families = later;
        }
        rows
    };
    BY_TAG[usize::from(tag)]
}

/// The function of a logged call.
///
/// # Errors
/// If no row has its id, or the row takes other arguments.
pub fn function_of(call: &Call) -> Result<CallFn, RespValue> {
    let Some(row @ Row { run: Run::Call(found), .. }) = row_of(call.id) else {
        return Err(RespValue::error(format!("ERR no command has the id {}", call.id)));
    };
    if row.takes(call.keys.len(), &call.args) { Ok(found.run) } else { Err(row.wrong_arity()) }
}

/// Whether a command or subcommand, in lower case, has a row or is refused by name.
pub fn is_known(name: &str) -> bool {
    find(name.as_bytes()).is_some()
        || subcommands().any(|row| row.name == name)
        || unsupported::refusal(name.as_bytes()).is_some()
}

/// The error for an unknown command: Redis's text, or ours for a Redis command that is not implemented.
pub fn unknown(args: &[Bytes]) -> RespValue {
    let Some((name, rest)) = args.split_first() else { return RespValue::error("ERR no command") };
    if let Some(refusal) = unsupported::refusal(name) {
        return refusal;
    }
    // Libraries that probe for a module look for "unknown command".
    if let Some(family) = modules::absent_family(name) {
        let name = printable(name);
        return RespValue::error(format!(
            "ERR unknown command '{name}': raftcache has no {family}"
        ));
    }
    let mut text = format!("ERR unknown command '{}', with args beginning with: ", printable(name));
    let begin = text.len();
    for argument in rest {
        let left = UNKNOWN_ARGUMENTS_BYTES_MAX.saturating_sub(text.len() - begin);
        if left == 0 {
            break;
        }
        // Convert only the bytes that are quoted.
        let part = printable(&argument[..argument.len().min(left)]);
        text.push('\'');
        text.push_str(&part);
        text.push_str("' ");
    }
    RespValue::error(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::pops::{IfAbandoned, may_pop};
    use crate::types::CallEffect;

    fn args(words: &[&'static str]) -> Vec<Bytes> {
        words.iter().map(|word| Bytes::from_static(word.as_bytes())).collect()
    }

    #[test]
    fn names_are_in_order_and_found_in_any_case() {
        assert!(commands().windows(2).all(|pair| pair[0].name < pair[1].name));
        assert!(commands().iter().all(|row| row.subcommands.is_sorted_by(|a, b| a.name < b.name)));
        for command in commands() {
            assert_eq!(find(command.name.to_uppercase().as_bytes()).unwrap().name, command.name);
            assert_eq!(unsupported::refusal(command.name.as_bytes()), None);
        }
        assert!(find(b"nothing").is_none());
        assert!(find(&[b'g'; NAME_BYTES_MAX + 1]).is_none());
        assert!(subcommands().all(|row| unsupported::refusal(row.name.as_bytes()).is_none()));
    }

    #[test]
    fn rows_are_complete_and_ids_unique() {
        let mut ids = Vec::new();
        for row in commands().iter().copied().chain(subcommands()) {
            assert!(!row.summary.is_empty(), "{}", row.name);
            assert!(
                row.subcommands.iter().all(|sub| sub.name.split_once('|').unwrap().0 == row.name)
            );
            if let Run::Call(call) = row.run {
                assert_eq!(row.writes, matches!(call.run, CallFn::Write(_)), "{}", row.name);
                assert!(!ids.contains(&call.id), "{}", row.name);
                ids.push(call.id);
            }
        }
    }

    #[test]
    fn declarations_agree_with_the_flags() {
        for row in commands().iter().copied().chain(subcommands()) {
            let name = row.name;
            assert_eq!(
                row.blocks,
                row.as_call().map_or(name == "lock.acquire", |call| call.blocking.is_some()),
                "{name}"
            );
            let Some(call) = row.as_call() else { continue };
            if call.effect != CallEffect::Strings {
                assert_eq!(
                    row.writes,
                    !matches!(call.effect, CallEffect::Reads | CallEffect::Dumps),
                    "the effect of {name}"
                );
            }
            if let Some(cause) = call.cause {
                assert!(row.writes && cause_row(cause.tag()).is_some(), "the cause of {name}");
            }
            if call.effect.returns_elements() {
                assert!(may_pop(row), "the reply of {name} must be pinned");
            }
            match call.if_abandoned {
                IfAbandoned::Finish => {}
                IfAbandoned::Cancel => assert!(
                    matches!(call.effect, CallEffect::Moves | CallEffect::Delivers),
                    "{name}"
                ),
                IfAbandoned::PutBack(_) | IfAbandoned::PutBackByKey(_) => {
                    assert_eq!(call.effect, CallEffect::Pops, "{name}");
                }
            }
        }
    }

    #[test]
    fn keys_are_where_the_table_says() {
        let keys = |words: &[&'static str]| -> Vec<Bytes> {
            let args = args(words);
            resolve(&args).expect("known").expect("well formed").keys_of(&args).cloned().collect()
        };
        assert_eq!(keys(&["get", "a"]), args(&["a"]));
        assert_eq!(keys(&["MSET", "a", "1", "b", "2"]), args(&["a", "b"]));
        assert_eq!(keys(&["del", "a", "b"]), args(&["a", "b"]));
        assert_eq!(keys(&["rename", "a", "b"]), args(&["a", "b"]));
        assert_eq!(keys(&["object", "encoding", "a"]), args(&["a"]));
        assert_eq!(keys(&["memory", "usage", "a", "samples", "1"]), args(&["a"]));
        assert_eq!(keys(&["eval", "s", "2", "a", "b", "c"]), args(&["a", "b"]));
        assert_eq!(keys(&["blpop", "a", "b", "0"]), args(&["a", "b"]));
        assert_eq!(keys(&["blmpop", "0", "1", "a", "left"]), args(&["a"]));
        assert_eq!(keys(&["zunionstore", "d", "1", "a", "weights", "2"]), args(&["d", "a"]));
        assert_eq!(keys(&["zunionstore", "d", "2", "a"]), args(&[]));
        assert_eq!(
            keys(&["xread", "count", "1", "STREAMS", "streams", "b", "0", "0"]),
            args(&["streams", "b"])
        );
        assert_eq!(keys(&["xread", "streams", "a", "b", "0"]), args(&[]));
        assert_eq!(keys(&["dbsize"]), args(&[]));
        assert_eq!(keys(&["msetex", "2", "a", "1", "b", "2", "nx"]), args(&["a", "b"]));
        for count in ["3", "0", "-1", "x", "18446744073709551615"] {
            assert_eq!(keys(&["msetex", count, "a", "1", "b", "2"]), args(&[]), "{count}");
        }
    }

    #[test]
    fn a_logged_call_must_have_the_keys_of_its_command_line() {
        let cases: [(&str, &[&str], &[usize]); 8] = [
            ("hset", &["f", "v"], &[1]),
            ("lmove", &["left", "left"], &[2]),
            ("blpop", &["0"], &[1, 2, 3]),
            ("blpop", &[], &[]),
            ("sunionstore", &[], &[2, 3]),
            ("blmpop", &["0", "2", "left"], &[2]),
            ("zunionstore", &["2"], &[3]),
            ("xread", &["streams", "0", "0"], &[2]),
        ];
        for (name, others, expected) in cases {
            let row = find(name.as_bytes()).unwrap();
            let taken: Vec<usize> = (0..4).filter(|keys| row.takes(*keys, &args(others))).collect();
            assert_eq!(taken, expected, "{name} {others:?}");
        }
    }

    #[test]
    fn a_missing_feature_is_refused_by_name() {
        for (words, text) in [
            (&["BgSave"][..], "'BGSAVE' is not served: there are no RDB or AOF files; use"),
            (&["Cf.add", "k"], "unknown command 'Cf.add': raftcache has no cuckoo filters"),
            (&["cluster", "Meet", "a"], "'CLUSTER MEET' is not served: the controller"),
        ] {
            let args = args(words);
            let error = resolve(&args).map_or_else(|| unknown(&args), Result::unwrap_err);
            assert!(matches!(&error, RespValue::Error(found) if found.contains(text)), "{error:?}");
        }
    }

    #[test]
    fn the_place_of_a_key_is_known_without_the_other_words() {
        let keys = |name: &str| -> Vec<usize> {
            let command = find(name.as_bytes()).expect("listed");
            (0..7).filter(|at| command.has_key_at(*at)).collect()
        };
        assert_eq!(keys("get"), [1]);
        assert_eq!(keys("set"), [1]);
        assert_eq!(keys("mset"), [1, 3, 5]);
        assert_eq!(keys("del"), [1, 2, 3, 4, 5, 6]);
        assert_eq!(keys("rename"), [1, 2]);
        assert_eq!(keys("msetex"), [2, 4, 6]);
        assert!(keys("ping").is_empty());
    }

    #[test]
    fn wrong_words_are_told_as_redis_does() {
        let error = |words: &[&'static str]| resolve(&args(words)).expect("known").err();
        let text = |text: &str| Some(RespValue::error(text));
        assert_eq!(error(&["GET"]), text("ERR wrong number of arguments for 'get' command"));
        assert_eq!(
            error(&["object", "encoding"]),
            text("ERR wrong number of arguments for 'object|encoding' command")
        );
        assert_eq!(error(&["OBJECT"]), text("ERR wrong number of arguments for 'object' command"));
        assert_eq!(
            error(&["object", "fo\r\no"]),
            text("ERR unknown subcommand 'fo  o'. Try OBJECT HELP.")
        );
        assert_eq!(error(&["mget", "a"]), None);
        assert!(resolve(&args(&["nothing"])).is_none());
        assert!(resolve(&[]).is_none());
    }
}
