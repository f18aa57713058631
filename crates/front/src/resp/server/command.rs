//! `COMMAND`: which commands there are, from the table of the port.

use bytes::Bytes;
use raftcache_core::redis::command_table;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::modules::module_of;
use raftcache_core::redis::parse::{is, syntax_error};
use raftcache_core::redis::row::{KeyPositions, Row};
use raftcache_core::redis::syntax;
use raftcache_core::text::glob;
use raftcache_core::types::RespValue;

use crate::publishing::count_reply;
use crate::validate;

pub(in crate::resp) fn run(table: &[&'static Row], command: &Row, args: &[Bytes]) -> RespValue {
    let names = args.get(2..).unwrap_or_default();
    match command.name {
        // Each name is answered with much more than it takes to ask.
        "command|info" | "command|docs" if names.len() > table.len() => RespValue::error(format!(
            "ERR {} names are more than the {} commands there are",
            names.len(),
            table.len()
        )),
        "command|count" => count_reply(table.len() as u64),
        "command|list" => list(table, names).unwrap_or_else(|error| error),
        "command|info" if !names.is_empty() => {
            let info = |name| find(table, name).map_or(RespValue::Null, info);
            RespValue::Array(names.iter().map(info).collect())
        }
        "command|docs" if !names.is_empty() => {
            RespValue::Map(names.iter().filter_map(|name| find(table, name)).map(docs).collect())
        }
        "command|docs" => RespValue::Map(table.iter().copied().map(docs).collect()),
        "command|getkeys" => match keys(names) {
            Ok((_, keys)) => RespValue::Array(keys.into_iter().map(RespValue::Bulk).collect()),
            Err(error) => error,
        },
        "command|getkeysandflags" => match keys(names) {
            Ok((command, keys)) => {
                let one = |(at, key)| {
                    let flags = simple(command.key_access_in(names, at));
                    RespValue::Array(vec![RespValue::Bulk(key), RespValue::Set(flags)])
                };
                RespValue::Array(keys.into_iter().enumerate().map(one).collect())
            }
            Err(error) => error,
        },
        _ => RespValue::Array(table.iter().copied().map(info).collect()),
    }
}

fn simple(texts: &[&'static str]) -> Vec<RespValue> {
    texts.iter().map(|text| RespValue::Simple(text)).collect()
}

/// `COMMAND LIST [FILTERBY MODULE name | ACLCAT category | PATTERN pattern]`: subcommands follow their
/// container.
fn list(table: &[&'static Row], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let matches: Box<dyn Fn(&Row) -> bool> = match args {
        [] => Box::new(|_| true),
        [by, kind, name] if is(by, "filterby") && is(kind, "module") => {
            Box::new(move |command| module_of(command.name).is_some_and(|module| is(name, module)))
        }
        [by, kind, category] if is(by, "filterby") && is(kind, "aclcat") => {
            let named = |one: &&str| category.eq_ignore_ascii_case(&one.as_bytes()[1..]);
            Box::new(move |command| command.acl_categories().iter().any(named))
        }
        [by, kind, pattern] if is(by, "filterby") && is(kind, "pattern") => {
            validate::pattern(pattern).map_err(|error| error_reply(&error))?;
            let pattern = pattern.to_ascii_lowercase();
            Box::new(move |command| glob::matches(&pattern, command.name.as_bytes()).0)
        }
        _ => return Err(syntax_error()),
    };
    let all =
        table.iter().copied().flat_map(|command| [command].into_iter().chain(command.subcommands));
    let names = all.filter(|command| matches(command)).map(|command| RespValue::text(command.name));
    Ok(RespValue::Array(names.collect()))
}

/// A command, or `container|subcommand`.
fn find(table: &[&'static Row], name: &Bytes) -> Option<&'static Row> {
    let first = name.split(|byte| *byte == b'|').next()?;
    let container = table.iter().copied().find(|row| is(first, row.name))?;
    [container].into_iter().chain(container.subcommands).find(|row| is(name, row.name))
}

/// Resolves a full command line and extracts its keys.
fn keys(args: &[Bytes]) -> Result<(&'static Row, Vec<Bytes>), RespValue> {
    let invalid = || RespValue::error("ERR Invalid command specified");
    let command = match command_table::resolve(args) {
        Some(Ok(command)) => command,
        Some(Err(_)) if command_table::find(args.first().ok_or_else(invalid)?).is_some() => {
            return Err(RespValue::error("ERR Invalid number of arguments specified for command"));
        }
        Some(Err(_)) | None => return Err(invalid()),
    };
    if command.key_positions == KeyPositions::None {
        return Err(RespValue::error("ERR The command has no key arguments"));
    }
    let keys: Vec<Bytes> = command.keys_of(args).cloned().collect();
    if keys.is_empty() && !command.has_flag("no_mandatory_keys") {
        return Err(RespValue::error("ERR Invalid arguments specified for command"));
    }
    Ok((command, keys))
}

/// Ten elements, as Redis 7.0 has them.
fn info(command: &'static Row) -> RespValue {
    let integer = |number: i32| RespValue::Integer(i64::from(number));
    let (first, last, step) = match command.key_positions {
        KeyPositions::Range { first, last, step } => (first as i32, last, step as i32),
        KeyPositions::DestinationAndCounted | KeyPositions::SourceAndStore(_) => (1, 1, 1),
        KeyPositions::None | KeyPositions::Counted { .. } | KeyPositions::Streams => (0, 0, 0),
    };
    let mut flags = simple(command.flags);
    flags.extend(module_of(command.name).map(|_| RespValue::Simple("module")));
    RespValue::Array(vec![
        RespValue::text(command.name),
        integer(command.arity),
        RespValue::Set(flags),
        integer(first),
        integer(last),
        integer(step),
        RespValue::Set(simple(&command.acl_categories())),
        RespValue::Set(Vec::new()),
        RespValue::Set(key_specs(command)),
        RespValue::Array(command.subcommands.iter().map(info).collect()),
    ])
}

/// Where the keys stand, in the form of Redis 7.0
/// (<https://redis.io/docs/latest/develop/reference/key-specs/>). Two keys that are used in two ways have
/// a specification each.
fn key_specs(command: &Row) -> Vec<RespValue> {
    let range =
        |last, step: usize| ("range", [("lastkey", last), ("keystep", step as i32), ("limit", 0)]);
    let counted =
        |step: usize| ("keynum", [("keynumidx", 0), ("firstkey", 1), ("keystep", step as i32)]);
    match command.key_positions {
        KeyPositions::None => Vec::new(),
        KeyPositions::Counted { count_at, step } => {
            vec![key_spec(command, count_at as i32, counted(step), 0)]
        }
        KeyPositions::DestinationAndCounted => {
            vec![key_spec(command, 1, range(0, 1), 0), key_spec(command, 2, counted(1), 1)]
        }
        KeyPositions::Streams => {
            let first_half = ("range", [("lastkey", -1), ("keystep", 1), ("limit", 2)]);
            // The shortest command line ends with the keyword, a key and an id.
            vec![spec_behind(Some("streams"), command, -command.arity - 3, first_half, 0)]
        }
        KeyPositions::SourceAndStore(store) => {
            let stores = store.keywords.iter().map(|keyword| {
                spec_behind(Some(keyword), command, store.options_at as i32, range(0, 1), 1)
            });
            [key_spec(command, 1, range(0, 1), 0)].into_iter().chain(stores).collect()
        }
        KeyPositions::Range { first, last, step } => {
            // The last specification covers all further keys: counted from its first key, or from the end if negative.
            let spec = |at: usize| {
                let key = (first + at * step) as i32;
                let is_last = at + 1 == command.access.len();
                let last = if !is_last {
                    0
                } else if last < 0 {
                    last
                } else {
                    last - key
                };
                key_spec(command, key, range(last, step), at)
            };
            (0..command.access.len()).map(spec).collect()
        }
    }
}

/// How the keys from `first` on are found: the kind, and its numbers.
type Find = (&'static str, [(&'static str, i32); 3]);

fn key_spec(command: &Row, first: i32, find: Find, at: usize) -> RespValue {
    spec_behind(None, command, first, find, at)
}

/// With a keyword, the keys follow it, and the search for it starts at `first`.
fn spec_behind(
    keyword: Option<&str>,
    command: &Row,
    first: i32,
    (kind, numbers): Find,
    at: usize,
) -> RespValue {
    let pair = |key: &str, value| (RespValue::text(key), value);
    let integer = |number: i32| RespValue::Integer(i64::from(number));
    let (search, spec) = if let Some(keyword) = keyword.map(str::to_ascii_uppercase) {
        (
            "keyword",
            vec![
                pair("keyword", RespValue::text(keyword.as_str())),
                pair("startfrom", integer(first)),
            ],
        )
    } else {
        ("index", vec![pair("index", integer(first))])
    };
    let begin = vec![pair("type", RespValue::text(search)), pair("spec", RespValue::Map(spec))];
    let numbers = numbers.map(|(name, number)| pair(name, integer(number))).to_vec();
    let find = vec![pair("type", RespValue::text(kind)), pair("spec", RespValue::Map(numbers))];
    RespValue::Map(vec![
        pair("flags", RespValue::Set(simple(command.key_access(at)))),
        pair("begin_search", RespValue::Map(begin)),
        pair("find_keys", RespValue::Map(find)),
    ])
}

fn docs(command: &'static Row) -> (RespValue, RespValue) {
    let pair = |key: &str, value| (RespValue::text(key), value);
    let module = module_of(command.name);
    let mut fields = vec![
        pair("summary", RespValue::text(command.summary)),
        pair("since", RespValue::text("1.0.0")),
        pair("group", RespValue::text(if module.is_some() { "module" } else { command.group })),
    ];
    fields.extend(module.map(|name| pair("module", RespValue::text(name))));
    let arguments = syntax::argument_docs(command);
    if !arguments.is_empty() {
        fields.push(pair("arguments", RespValue::Array(arguments)));
    }
    let subcommands: Vec<_> = command.subcommands.iter().map(docs).collect();
    if !subcommands.is_empty() {
        fields.push(pair("subcommands", RespValue::Map(subcommands)));
    }
    (RespValue::text(command.name), RespValue::Map(fields))
}
