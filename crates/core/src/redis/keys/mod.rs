//! Commands for keys of any type: `EXISTS`, `DEL`, `GETDEL`, `TOUCH`, `RENAME`, `COPY`, `MOVE`, `OBJECT`,
//! `MEMORY USAGE`.
//!
//! `expiry.rs`, `dump.rs` and `sort.rs` have further commands that belong to no single type. `scan.rs` and `swapdb.rs`
//! work on whole databases.

pub(super) mod dump;
pub(super) mod expiry;
pub(super) mod scan;
pub(crate) mod sort;
pub(crate) mod swapdb;

use crate::types::RespValue;
use crate::types::commands::tied_steps::tied;
use crate::types::limits::logical_bytes;
use crate::types::request::{Operation, Response};
use crate::types::{
    Answer, Command, Condition, Consistency, CopyKey, Delete, Error, GetRange, Inspect, KeyType,
    Meta, Query, Reply, ShardAnswer, TransactionStep,
};
use bytes::Bytes;

use super::parse::{database, is, key, parse_i64, syntax_error};
use super::plan::{Context, Plan, render, steps};
use super::row::{ChangeProof, Row};
use super::server::ServerCommand::Memory;
use super::strings::{compared, comparison};
use super::syntax;

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::typed("copy", -3, copy).flags(&["write", "denyoom"]).keys(1, 2, 1, &[&["RO", "access"], &["OW", "update"]])
        .about("generic", "Copy a key"),
    Row::typed("del", -2, del).flags(&["write"]).keys(1, -1, 1, &[&["RM", "delete"]])
        .about("generic", "Delete a key")
        .proof(ChangeProof::Positive).no_proof_if(|args| args.len() > 2)
        .note("Atomic by setting. If only some shards fail, the error says how many keys were deleted."),
    Row::typed("delex", -2, del_ex).flags(&["write", "fast"])
        .key(&[&["RW", "delete", "variable_flags"]]).access_of_call(key_flags_of_delex)
        .about("string", "Delete a key, if its value is this one or another")
        .note("As in Redis 8.4, with `IFEQ`, `IFNE`, `IFDEQ` and `IFDNE`. The last two need a digest of \
            16 hexadecimal digits. An invalid condition is an error even if the key is absent."),
    Row::typed("delifeq", 3, del_if_eq).flags(&["write", "fast"]).key(&[&["RM", "access", "delete"]])
        .about("string", "Delete a key if its value is this one").note("As in Valkey 9.0."),
    Row::typed("exists", -2, exists).flags(&["readonly", "fast"]).keys(1, -1, 1, &[&["RO"]])
        .about("generic", "Determine if a key exists"),
    Row::typed("getdel", 2, get_del).flags(&["write", "fast"]).key(&[&["RW", "access", "delete"]])
        .about("string", "Get the value of a key and delete the key"),
    Row::typed("memory", -2, memory)
        .about("server", "A container for memory diagnostics commands")
        .subcommands(MEMORY),
    Row::typed("move", 3, move_key).flags(&["write", "fast"]).key(&[&["RW", "access", "update"]])
        .about("generic", "Move a key to another database")
        .note("A key has the same slot in every database, so it stays in its shard."),
    Row::typed("object", -2, object)
        .about("generic", "A container for object introspection commands")
        .categories(&[]).subcommands(OBJECT),
    Row::typed("rename", 3, rename).flags(&["write"]).keys(1, 2, 1, &[&["RW", "access", "delete"], &["OW", "update"]])
        .about("generic", "Rename a key")
        .note("A [large value](../guide/collections.md#build-then-rename) takes time to reach another shard."),
    Row::typed("renamenx", 3, rename).flags(&["write", "fast"])
        .keys(1, 2, 1, &[&["RW", "access", "delete"], &["OW", "insert"]])
        .about("generic", "Rename a key, only if the new key does not exist")
        .note("A [large value](../guide/collections.md#build-then-rename) takes time to reach another shard."),
    Row::typed("touch", -2, touch).flags(&["readonly", "fast"]).keys(1, -1, 1, &[&["RO"]])
        .about("generic", "Alters the last access time of a key(s). Returns the number of existing keys specified.")
        .note("Goes through the log, because the LRU order is replicated."),
    Row::typed("type", 2, type_of).flags(&["readonly", "fast"]).key(&[&["RO"]])
        .about("generic", "Determine the type stored at key"),
    Row::typed("unlink", -2, del).flags(&["write", "fast"]).keys(1, -1, 1, &[&["RM", "delete"]])
        .about("generic", "Delete a key asynchronously in another thread. Otherwise it is just as DEL, but non blocking.")
        .proof(ChangeProof::Positive).no_proof_if(|args| args.len() > 2).note("As `DEL`."),
];

#[rustfmt::skip]
const MEMORY: &[Row] = &[
    Row::server("memory|doctor", 2, Memory).about("server", "Summarize this node's memory"),
    Row::typed("memory|help", 2, memory).flags(&["loading", "stale"])
        .about("server", "Show helpful text about the different subcommands"),
    Row::server("memory|malloc-stats", 2, Memory).about("server", "Return the allocator's statistics")
        .note("The JSON of mimalloc."),
    Row::server("memory|purge", 2, Memory).about("server", "Return free memory to the system")
        .note("Also [defragments](../operate/memory.md#fragmentation) the node, and waits up to 30 s for that."),
    Row::server("memory|stats", 2, Memory).about("server", "Return figures on this node's memory")
        .note("Has the totals of the process and of all replicas on this node."),
    Row::typed("memory|usage", -3, memory).flags(&["readonly"]).keys(2, 2, 1, &[&["RO"]])
        .about("server", "Estimate the memory usage of a key")
        .note("Returns the logical bytes that the key and value count against the shard's limit, after \
            [compression](../operate/memory.md#compress-values)."),
];

#[rustfmt::skip]
const OBJECT: &[Row] = &[
    Row::typed("object|encoding", 3, object).flags(&["readonly"]).keys(2, 2, 1, &[&["RO"]])
        .about("generic", "Inspect the internal encoding of a Redis object")
        .note("For a string, returns `int`, `embstr` or `raw`. The result only depends on the bytes of the value. In \
            Redis, it also depends on the command that wrote them. A collection has Redis's names, but changes its \
            form at other sizes. It is one packed string up to 512 elements and 8 KiB (hash, set), 128 and 4 KiB \
            (sorted set), or 128 and 1 KiB (list). Past either threshold it becomes a tree, and stays one. A \
            stream is always a tree."),
    Row::typed("object|freq", 3, object).flags(&["readonly"]).keys(2, 2, 1, &[&["RO"]]).not_in_sequence()
        .about("generic", "Get the logarithmic access frequency counter of a Redis object")
        .note("Under an [LFU policy](../guide/eviction.md), a counter from 0 to 31. A new key has 0. The counter is \
            the rank in the replicated eviction order, so it ranks keys as in Redis, on another scale."),
    Row::typed("object|help", 2, object).flags(&["loading", "stale"])
        .about("generic", "Show helpful text about the different subcommands"),
    Row::typed("object|idletime", 3, object).flags(&["readonly"]).keys(2, 2, 1, &[&["RO"]]).not_in_sequence()
        .about("generic", "Get the time since a Redis object was last accessed")
        .note("A [lower bound](../guide/eviction.md#find-idle-keys) of the idle time. It restarts at 0 \
            with a new leader, because reads are not replicated."),
    Row::typed("object|refcount", 3, object).flags(&["readonly"]).keys(2, 2, 1, &[&["RO"]])
        .about("generic", "Get the number of references to the value of the key").note("The result is always 1: keys share no objects."),
];

/// Redis's text, but for the digests.
const NO_COMPARISON: &str = "ERR Invalid condition. Use IFEQ or IFNE";

/// `EXISTS key [key ...]`: a key named twice counts twice.
fn exists(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    if let [_, arg] = args {
        return Ok(Plan::one(steps::inspect(key(arg, context)?), render::took_effect));
    }
    Ok(Plan::many(each(args, context, steps::inspect)?, render::found))
}

/// `DEL key [key ...]` and `UNLINK`, which free memory in the same way.
fn del(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    if let [_, arg] = args {
        return Ok(Plan::one(steps::delete(key(arg, context)?), render::took_effect));
    }
    Ok(Plan::many(tied(each(args, context, steps::delete)?), render::count))
}

/// `DELEX key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]`.
fn del_ex(command: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let condition = match &args[2..] {
        [] => Condition::Always,
        [keyword, value] => {
            let condition = comparison(keyword).ok_or_else(|| RespValue::error(NO_COMPARISON))?;
            condition(value, context)?
        }
        _ => return Err(command.wrong_arity()),
    };
    del_if(&args[1], condition, context)
}

/// `DELIFEQ key value`.
fn del_if_eq(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    del_if(&args[1], Condition::IfValue(compared(&args[2], context)?), context)
}

fn del_if(arg: &Bytes, condition: Condition, context: &Context<'_>) -> Result<Plan, RespValue> {
    let delete = Delete { key: key(arg, context)?, condition };
    Ok(Plan::one(TransactionStep::Write(Command::Delete(delete)), render::took_effect))
}

/// How `DELEX` uses its key: a comparison reads it.
fn key_flags_of_delex(args: &[Bytes]) -> &'static [&'static str] {
    if args.len() > 2 { &["RW", "delete"] } else { &["RM", "delete"] }
}

/// `TOUCH key [key ...]`: marks the keys as recently used.
fn touch(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    // A touch changes no value, so a partial failure is reported as a plain error.
    Ok(Plan::many(each(args, context, steps::touch)?, render::found))
}

/// `TYPE key`.
fn type_of(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    Ok(Plan::one(steps::inspect(key(&args[1], context)?), |result| {
        let name = |meta: &Meta| KeyType(meta.collection.map(|collection| collection.of)).name();
        render::meta(result, |meta| RespValue::Simple(meta.map_or("none", name)))
    }))
}

fn each(
    args: &[Bytes],
    context: &Context<'_>,
    step: fn(Bytes) -> TransactionStep,
) -> Result<Vec<TransactionStep>, RespValue> {
    args[1..].iter().map(|arg| key(arg, context).map(step)).collect()
}

/// `GETDEL key`.
fn get_del(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let delete = Delete { key: key(&args[1], context)?, condition: Condition::Always };
    Ok(Plan::one(TransactionStep::Write(Command::GetDelete(delete)), render::previous_value))
}

const SAME_KEY: &str = "ERR source and destination objects are the same";

/// `RENAME key newkey`, `RENAMENX key newkey`.
fn rename(command: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let if_absent = command.name == "renamenx";
    let condition = if if_absent { Condition::IfAbsent } else { Condition::Always };
    let (key, to) = (key(&args[1], context)?, key(&args[2], context)?);
    let rename = TransactionStep::Write(Command::Rename(CopyKey { key, to, condition }));
    Ok(Plan::one(rename, move |result| renamed(result, if_absent)))
}

fn renamed(result: Result<ShardAnswer, Error>, if_absent: bool) -> RespValue {
    render::answer(result, |answer| match answer {
        ShardAnswer::Written(Reply::Set { .. }) if if_absent => Some(RespValue::Integer(1)),
        ShardAnswer::Written(Reply::Set { .. }) => Some(RespValue::OK),
        ShardAnswer::Written(Reply::ConditionFailed { .. }) => Some(RespValue::Integer(0)),
        ShardAnswer::Written(Reply::NotFound) => Some(RespValue::error("ERR no such key")),
        _ => None,
    })
}

/// `COPY source destination [DB database] [REPLACE]`.
fn copy(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let (mut condition, mut target) = (Condition::IfAbsent, *context);
    let mut options = args[3..].iter();
    while let Some(keyword) = options.next() {
        if is(keyword, "replace") {
            condition = Condition::Always;
        } else if is(keyword, "db") {
            target.database = database(options.next().ok_or_else(syntax_error)?)?;
        } else {
            return Err(syntax_error());
        }
    }
    if args[1] == args[2] && target.database == context.database {
        return Err(RespValue::error(SAME_KEY));
    }
    let (key, to) = (key(&args[1], context)?, key(&args[2], &target)?);
    let copy = TransactionStep::Write(Command::Copy(CopyKey { key, to, condition }));
    Ok(Plan::one(copy, render::took_effect))
}

/// `MOVE key database`. A key has the same slot in every database, so this is a rename within a shard.
fn move_key(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let target = Context { database: database(&args[2])?, ..*context };
    if target.database == context.database {
        return Err(RespValue::error(SAME_KEY));
    }
    let (key, to) = (key(&args[1], context)?, key(&args[1], &target)?);
    let rename = Command::Rename(CopyKey { key, to, condition: Condition::IfAbsent });
    Ok(Plan::one(TransactionStep::Write(rename), render::took_effect))
}

/// Longest string that Redis keeps in one allocation with its object
/// (`OBJ_ENCODING_EMBSTR_SIZE_LIMIT`), bytes.
const EMBEDDED_BYTES_MAX: usize = 44;

/// Redis's text where no frequencies are kept.
const NO_FREQUENCY: &str = "ERR An LFU maxmemory policy is not selected, access frequency not \
    tracked. Please note that when switching between policies at runtime LRU and LFU data will \
    take some time to adjust.";

const OBJECT_HELP: &[&str] = &[
    "OBJECT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "ENCODING <key>",
    "    Return the kind of internal representation used in order to store the value",
    "    associated with a <key>.",
    "FREQ <key>",
    "    Return the access frequency index of the <key>. The returned integer is",
    "    proportional to the logarithm of the recent access frequency of the key.",
    "IDLETIME <key>",
    "    Return the idle time of the <key>, that is the approximated number of",
    "    seconds elapsed since the last access to the key.",
    "REFCOUNT <key>",
    "    Return the number of references of the value associated with the specified",
    "    <key>.",
    "HELP",
    "    Prints this help.",
];

/// `OBJECT ENCODING | FREQ | IDLETIME | REFCOUNT key`, `OBJECT HELP`.
fn object(command: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    match command.name {
        "object|encoding" => {
            // One byte more than the longest embedded string identifies all longer ones.
            let (start, end) = (0, EMBEDDED_BYTES_MAX as i64);
            let key = key(&args[2], context)?;
            let head = Query::GetRange(GetRange { key: key.clone(), start, end });
            Ok(Plan::many(vec![steps::length(key), TransactionStep::Read(head)], |results| {
                let mut next = || results.next().unwrap_or_else(|| Err(ShardAnswer::mismatch()));
                let (meta, head) = (next(), next());
                render::meta(meta, |meta| match meta.map(|meta| meta.collection) {
                    None => RespValue::Null,
                    Some(Some(collection)) => RespValue::text(collection.encoding()),
                    Some(None) => encoding(head),
                })
            }))
        }
        "object|refcount" => Ok(Plan::one(steps::inspect(key(&args[2], context)?), |result| {
            render::meta(result, |meta| meta.map_or(RespValue::Null, |_| RespValue::Integer(1)))
        })),
        "object|freq" => Ok(Plan::one(steps::inspect(key(&args[2], context)?), |result| {
            render::meta(result, |meta| match meta.map(|meta| meta.frequency) {
                None => RespValue::Null,
                Some(None) => RespValue::error(NO_FREQUENCY),
                Some(Some(frequency)) => RespValue::Integer(frequency.into()),
            })
        })),
        "object|idletime" => {
            // An operation of its own: joined with writes, it would run on every replica.
            let query = Query::IdleTime(Inspect { key: key(&args[2], context)? });
            Ok(Plan::operation(Operation::read(query, Consistency::Linearizable), idle_time))
        }
        _ => Ok(render::help(OBJECT_HELP)),
    }
}

fn idle_time(result: Result<Response, Error>) -> RespValue {
    match result.and_then(Response::into_shard) {
        Ok(ShardAnswer::Read { answer: Answer::Size(seconds), .. }) => render::integer(seconds),
        Ok(ShardAnswer::Read { answer: Answer::Meta(None), .. }) => RespValue::Null,
        other => render::resp(other),
    }
}

/// `MEMORY USAGE key [SAMPLES count]`, `MEMORY HELP`.
fn memory(command: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    if command.name != "memory|usage" {
        return Ok(Plan::Reply(syntax::help(command)));
    }
    for option in args[3..].chunks(2) {
        let [keyword, samples] = option else { return Err(syntax_error()) };
        if !is(keyword, "samples") || parse_i64(samples)? < 0 {
            return Err(syntax_error());
        }
    }
    let key = key(&args[2], context)?;
    let key_len = args[2].len();
    Ok(Plan::one(steps::inspect(key), move |result| {
        render::meta(result, |meta| match meta {
            None => RespValue::Null,
            Some(meta) => {
                let stored_bytes = meta.value_bytes.saturating_sub(meta.saved_bytes.into());
                let value_len = usize::try_from(stored_bytes).unwrap_or(usize::MAX / 2);
                render::integer(logical_bytes(key_len + value_len))
            }
        })
    }))
}

/// The encoding that Redis would report for a value set to these bytes.
fn encoding(result: Result<ShardAnswer, Error>) -> RespValue {
    render::answer(result, |answer| match answer {
        ShardAnswer::Read { answer: Answer::Value(None), .. } => Some(RespValue::Null),
        ShardAnswer::Read { answer: Answer::Value(Some(found)), .. } => {
            let data = &found.value.data;
            let name = match data.len() {
                0..=EMBEDDED_BYTES_MAX if parse_i64(data).is_ok() => "int",
                0..=EMBEDDED_BYTES_MAX => "embstr",
                _ => "raw",
            };
            Some(RespValue::Bulk(Bytes::from_static(name.as_bytes())))
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use crate::types::{Answer, Deadline, Freshness, Meta, Reason, Reply, ValueKind, Version};

    use super::*;
    use crate::redis::error_reply::NOT_INTEGER;
    use crate::redis::tests::*;

    fn meta() -> Meta {
        let (version, kind) = (Version(1), ValueKind::Bytes);
        Meta {
            version,
            value_bytes: 1,
            kind,
            ttl_ms: None,
            deadline: Deadline::NEVER,
            frequency: None,
            saved_bytes: 0,
            collection: None,
        }
    }

    #[test]
    fn keys_are_counted() {
        let there = |meta| {
            let (answer, freshness) = (Answer::Meta(meta), Freshness::default());
            Ok(ShardAnswer::Read { answer, freshness })
        };
        let words = &["exists", "a", "b", "a"];
        let reply =
            rendered_all(words, vec![there(Some(meta())), there(None), there(Some(meta()))]);
        assert_eq!(reply, RespValue::Integer(2));
        assert_eq!(read(&["exists", "a"], Answer::Meta(None)), RespValue::Integer(0));
        let version = Version(1);
        let results = || {
            let deleted = Ok(ShardAnswer::Written(Reply::Deleted { version }));
            vec![deleted, Ok(ShardAnswer::Written(Reply::NotFound))]
        };
        assert_eq!(rendered_all(&["del", "a", "b"], results()), RespValue::Integer(1));
        assert_eq!(rendered_all(&["unlink", "a", "b"], results()), RespValue::Integer(1));
        let touched =
            Ok(ShardAnswer::Written(Reply::Expires { version, deadline: Deadline::NEVER }));
        assert_eq!(rendered_all(&["touch", "a"], vec![touched]), RespValue::Integer(1));
    }

    #[test]
    fn a_key_is_deleted_if_its_value_is_this_one_or_another() {
        let condition = |words: &[&str]| match step(words) {
            TransactionStep::Write(Command::Delete(delete)) => delete.condition,
            other => panic!("{other:?}"),
        };
        assert_eq!(condition(&["delex", "k"]), Condition::Always);
        assert_eq!(condition(&["DELEX", "k", "IfEq", "v"]), Condition::IfValue("v".into()));
        assert_eq!(condition(&["delex", "k", "ifne", ""]), Condition::IfNotValue("".into()));
        assert_eq!(condition(&["delifeq", "k", "v"]), Condition::IfValue("v".into()));
        assert_eq!(error(&["delex", "k", "nx", "v"]), NO_COMPARISON);
        assert_eq!(
            condition(&["delex", "k", "ifdeq", "00000000000000Ff"]),
            Condition::IfDigest(255)
        );
        for words in [&["delex", "k", "ifeq"][..], &["delex", "k", "ifeq", "v", "x"]] {
            assert_eq!(error(words), "ERR wrong number of arguments for 'delex' command");
        }
        let words = &["delifeq", "k", "v"];
        assert_eq!(rendered(words, Reply::Deleted { version: Version(1) }), RespValue::Integer(1));
        for kept in [Reply::NotFound, Reply::ConditionFailed { current: Some(Version(1)) }] {
            assert_eq!(rendered(words, kept), RespValue::Integer(0));
        }
    }

    /// INV-5: a shard that refused while another deleted is no refusal.
    #[test]
    fn a_deletion_that_is_half_done_is_unknown() {
        let deleted = Ok(ShardAnswer::Written(Reply::Deleted { version: Version(1) }));
        let results = vec![deleted, Err(Reason::Stopping.into())];
        let text = "UNKNOWN 1 of the keys were changed; the node is stopping";
        assert_eq!(rendered_all(&["del", "a", "b"], results), RespValue::error(text));
    }

    #[test]
    fn a_value_that_is_no_collection_is_a_string() {
        let words = &["type", "k"];
        assert_eq!(read(words, Answer::Meta(Some(meta()))), RespValue::Simple("string"));
        assert_eq!(read(words, Answer::Meta(None)), RespValue::Simple("none"));
    }

    fn condition(words: &[&str]) -> Condition {
        match step(words) {
            TransactionStep::Write(Command::Copy(copy) | Command::Rename(copy)) => copy.condition,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn words_are_those_of_redis() {
        assert_eq!(condition(&["rename", "a", "b"]), Condition::Always);
        assert_eq!(condition(&["RENAMENX", "a", "b"]), Condition::IfAbsent);
        assert_eq!(condition(&["copy", "a", "b"]), Condition::IfAbsent);
        assert_eq!(condition(&["copy", "a", "b", "DB", "0", "Replace"]), Condition::Always);
        assert_eq!(error(&["copy", "a", "b", "db"]), "ERR syntax error");
        assert_eq!(error(&["copy", "a", "b", "over"]), "ERR syntax error");
        assert_eq!(error(&["copy", "a", "b", "db", "16"]), "ERR DB index is out of range");
        assert_eq!(error(&["copy", "a", "b", "db", "x"]), NOT_INTEGER);
        assert_eq!(
            error(&["copy", "a", "b", "db", "4294967296"]),
            "ERR value is out of range, value must between -2147483648 and 2147483647"
        );
        let same = "ERR source and destination objects are the same";
        assert_eq!(error(&["copy", "a", "a"]), same);
    }

    #[test]
    fn answers_are_shown() {
        let version = Version(1);
        let (set, failed) =
            (Reply::Set { version, created: false }, Reply::ConditionFailed { current: None });
        let (rename, nx) = (&["rename", "a", "b"], &["renamenx", "a", "b"]);
        let copy = &["copy", "a", "b"];
        assert_eq!(rendered(rename, set.clone()), RespValue::OK);
        assert_eq!(rendered(nx, set.clone()), RespValue::Integer(1));
        assert_eq!(rendered(copy, set), RespValue::Integer(1));
        assert_eq!(rendered(nx, failed.clone()), RespValue::Integer(0));
        assert_eq!(rendered(copy, failed), RespValue::Integer(0));
        assert_eq!(rendered(rename, Reply::NotFound), RespValue::error("ERR no such key"));
        assert_eq!(rendered(copy, Reply::NotFound), RespValue::Integer(0));
    }

    #[test]
    fn the_encoding_is_that_of_a_value_that_was_set() {
        let words = &["object", "encoding", "k"];
        let result = |answer| Ok(ShardAnswer::Read { answer, freshness: Freshness::default() });
        let both = |meta, head| {
            rendered_all(words, vec![result(Answer::Meta(meta)), result(Answer::Value(head))])
        };
        let of = |text: &str| both(Some(meta()), Some(found(text)));
        assert_eq!(of("12"), RespValue::text("int"));
        assert_eq!(of("012"), RespValue::text("embstr"));
        assert_eq!(of(&"v".repeat(44)), RespValue::text("embstr"));
        assert_eq!(of(&"v".repeat(45)), RespValue::text("raw"));
        assert_eq!(both(None, None), RespValue::Null);
    }

    #[test]
    fn what_is_not_kept_is_told_of_keys_that_are_there() {
        let (version, kind) = (Version(1), ValueKind::Bytes);
        let meta = Meta {
            version,
            value_bytes: 9,
            kind,
            ttl_ms: None,
            deadline: Deadline::NEVER,
            frequency: None,
            saved_bytes: 0,
            collection: None,
        };
        let of = |words: &[&str]| read(words, Answer::Meta(Some(meta)));
        assert_eq!(of(&["object", "freq", "k"]), RespValue::error(NO_FREQUENCY));
        assert_eq!(of(&["OBJECT", "RefCount", "k"]), RespValue::Integer(1));
        assert_eq!(of(&["memory", "usage", "k", "samples", "0"]), RespValue::Integer(80));
        for words in [&["object", "freq", "k"], &["memory", "usage", "k"]] {
            assert_eq!(read(words, Answer::Meta(None)), RespValue::Null);
        }
        assert_eq!(error(&["memory", "usage", "k", "samples"]), "ERR syntax error");
        assert_eq!(error(&["memory", "usage", "k", "samples", "-1"]), "ERR syntax error");
    }

    #[test]
    fn help_is_an_array_of_lines() {
        for words in [&["object", "help"], &["memory", "help"]] {
            let Plan::Reply(RespValue::Array(lines)) = plan_of(words) else { panic!("lines") };
            assert!(lines.len() > 3);
        }
        let text = "ERR unknown subcommand 'other'. Try OBJECT HELP.";
        assert_eq!(error(&["object", "other"]), text);
    }
}
