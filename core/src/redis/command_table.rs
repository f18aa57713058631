//! Finds the rows of all families by name, and calls by id.

use std::sync::LazyLock;

use bytes::Bytes;
use hashbrown::HashTable;

use super::call::CallFn;
use super::parse::printable;
use super::row::{Row, Run};
use super::{bits, counters, expiry, keys, scan, scripts, server, strings};
use crate::types::{Call, RespValue};

const FAMILIES: &[&[Row]] = &[
    bits::ROWS,
    counters::ROWS,
    expiry::ROWS,
    keys::ROWS,
    scan::ROWS,
    scripts::ROWS,
    server::ROWS,
    strings::ROWS,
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

/// The subcommands of all containers, in the order of their names.
pub fn subcommands() -> impl Iterator<Item = &'static Row> {
    commands().iter().flat_map(|row| row.subcommands)
}

/// The same for both cases of a letter.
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
/// As Redis says it, if there is no such subcommand or the number of arguments is wrong.
pub fn resolve(args: &[Bytes]) -> Option<Result<&'static Row, RespValue>> {
    find(args.first()?).map(|command| command.resolve(args))
}

/// The function of a logged call.
///
/// # Errors
/// If no row has its id, or the row takes other arguments.
pub fn function_of(call: &Call) -> Result<CallFn, RespValue> {
    static BY_ID: LazyLock<Vec<(u16, CallFn, &'static Row)>> = LazyLock::new(|| {
        let of_row = |row: &&'static Row| match row.run {
            Run::Call(call) => Some((call.id, call.run, *row)),
            Run::Typed(_) | Run::Server(_) => None,
        };
        let mut calls: Vec<_> = commands().iter().filter_map(of_row).collect();
        calls.sort_unstable_by_key(|(id, ..)| *id);
        calls
    });
    let Ok(at) = BY_ID.binary_search_by_key(&call.id, |(id, ..)| *id) else {
        return Err(RespValue::error(format!("ERR no command has the id {}", call.id)));
    };
    let (_, run, row) = BY_ID[at];
    let count = 1 + call.keys.len() + call.args.len();
    let keys = (1..count).filter(|at| row.has_key_at(*at)).count();
    if row.has_arity(count) && keys == call.keys.len() { Ok(run) } else { Err(row.wrong_arity()) }
}

/// Whether `name` is a Redis command that this server does not implement. Ignores case.
pub fn is_unsupported(name: &[u8]) -> bool {
    find(name).is_none()
        && UNSUPPORTED.iter().any(|other| other.as_bytes().eq_ignore_ascii_case(name))
}

/// Whether an ACL rule may name this command or subcommand, in lower case. Those of Redis that have no row count too, so
/// that its ACL files can be read.
pub fn is_acl_name(name: &str) -> bool {
    let container = name.split_once('|').map_or(name, |(container, _)| container);
    find(name.as_bytes()).is_some()
        || subcommands().any(|row| row.name == name)
        || is_unsupported(container.as_bytes())
        || UNSUPPORTED_SUBCOMMANDS.contains(&name)
}

/// The error for an unknown command: Redis's text, or ours for a Redis command that is not implemented.
pub fn unknown(args: &[Bytes]) -> RespValue {
    let Some((name, rest)) = args.split_first() else { return RespValue::error("ERR no command") };
    if is_unsupported(name) {
        let name = printable(name).to_ascii_uppercase();
        return RespValue::error(format!(
            "ERR '{name}' is not served: this cache holds strings, with counters, bits, expiry, scans, \
             transactions and EVAL scripts over them; COMMAND LIST names what there is"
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

/// Commands of Redis 7.0 that get a clearer error than an unknown name does, as long as they have no row.
#[rustfmt::skip]
const UNSUPPORTED: &[&str] = &[
    "bgrewriteaof", "bgsave", "blmove", "blmpop", "blpop", "brpop", "brpoplpush", "bzmpop", "bzpopmax",
    "bzpopmin", "dump", "failover", "fcall", "fcall_ro", "function", "geoadd", "geodist", "geohash", "geopos",
    "georadius", "georadius_ro", "georadiusbymember", "georadiusbymember_ro", "geosearch", "geosearchstore",
    "hdel", "hexists", "hget", "hgetall", "hincrby", "hincrbyfloat", "hkeys", "hlen", "hmget", "hmset",
    "hrandfield", "hscan", "hset", "hsetnx", "hstrlen", "hvals", "lastsave", "lcs", "lindex",
    "linsert", "llen", "lmove", "lmpop", "lolwut", "lpop", "lpos", "lpush", "lpushx", "lrange", "lrem", "lset",
    "ltrim", "migrate", "module", "monitor", "pfadd", "pfcount", "pfdebug", "pfmerge", "pfselftest",
    "psubscribe", "psync", "publish", "pubsub", "punsubscribe", "replconf", "replicaof", "restore",
    "restore-asking", "role", "rpop", "rpoplpush", "rpush", "rpushx", "sadd", "save", "scard", "sdiff",
    "sdiffstore", "shutdown", "sinter", "sintercard", "sinterstore", "sismember", "slaveof",
    "smembers", "smismember", "smove", "sort", "sort_ro", "spop", "spublish", "srandmember", "srem", "sscan",
    "ssubscribe", "subscribe", "sunion", "sunionstore", "sunsubscribe", "swapdb", "sync", "unsubscribe", "xack",
    "xadd", "xautoclaim", "xclaim", "xdel", "xgroup", "xinfo", "xlen", "xpending", "xrange", "xread",
    "xreadgroup", "xrevrange", "xsetid", "xtrim", "zadd", "zcard", "zcount", "zdiff", "zdiffstore", "zincrby",
    "zinter", "zintercard", "zinterstore", "zlexcount", "zmpop", "zmscore", "zpopmax", "zpopmin", "zrandmember",
    "zrange", "zrangebylex", "zrangebyscore", "zrangestore", "zrank", "zrem", "zremrangebylex",
    "zremrangebyrank", "zremrangebyscore", "zrevrange", "zrevrangebylex", "zrevrangebyscore", "zrevrank",
    "zscan", "zscore", "zunion", "zunionstore",
];

#[rustfmt::skip]
const UNSUPPORTED_SUBCOMMANDS: &[&str] = &[
    "cluster|addslots", "cluster|addslotsrange", "cluster|bumpepoch", "cluster|count-failure-reports",
    "cluster|delslots", "cluster|delslotsrange", "cluster|failover", "cluster|flushslots", "cluster|forget",
    "cluster|links", "cluster|meet", "cluster|replicas", "cluster|replicate", "cluster|reset", "cluster|saveconfig",
    "cluster|set-config-epoch", "cluster|setslot", "cluster|slaves", "config|rewrite", "latency|doctor",
    "latency|graph", "memory|doctor", "memory|malloc-stats", "memory|purge", "memory|stats", "script|debug",
];

#[cfg(test)]
mod tests {
    use super::*;

    fn args(words: &[&'static str]) -> Vec<Bytes> {
        words.iter().map(|word| Bytes::from_static(word.as_bytes())).collect()
    }

    #[test]
    fn names_are_in_order_and_found_in_any_case() {
        assert!(commands().windows(2).all(|pair| pair[0].name < pair[1].name));
        assert!(subcommands().is_sorted_by(|a, b| a.name < b.name));
        for command in commands() {
            assert_eq!(find(command.name.to_uppercase().as_bytes()).unwrap().name, command.name);
            assert!(!is_unsupported(command.name.as_bytes()));
        }
        assert!(find(b"nothing").is_none());
        assert!(find(&[b'g'; NAME_BYTES_MAX + 1]).is_none());
        assert!(is_unsupported(b"LPush"));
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
        assert_eq!(keys(&["dbsize"]), args(&[]));
        assert_eq!(keys(&["msetex", "2", "a", "1", "b", "2", "nx"]), args(&["a", "b"]));
        for count in ["3", "0", "-1", "x", "18446744073709551615"] {
            assert_eq!(keys(&["msetex", count, "a", "1", "b", "2"]), args(&[]), "{count}");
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
