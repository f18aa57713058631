//! `FUNCTION` and `FCALL`. A function runs as a script does; `types::libraries` holds its code.

use bytes::Bytes;

use super::{EVAL_FLAGS, EVAL_RO_FLAGS, FunctionPlan, ScriptPlan, help};
use crate::rdb::{self, RdbReader};
use crate::redis::parse::{is, parse_i64, printable};
use crate::redis::plan::{Context, Plan};
use crate::redis::row::Row;
use crate::redis::scripts;
use crate::text::glob;
use crate::types::RespValue;
use crate::types::libraries::{
    self, AddPolicy, FLAG_NAMES, FunctionInfo, LIBRARIES_BYTES_MAX, LIBRARIES_MAX, Libraries,
    Library, NAME_BYTES_MAX,
};
use crate::types::script::{BusyFunction, ScriptSource};

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::typed("fcall", -3, fcall).flags(EVAL_FLAGS).counted_keys(2, 1, &[&["RW", "access", "update"]])
        .about("scripting", "Run a function of a loaded library")
        .note("As `EVAL`. See [functions](scripts.md#functions)."),
    Row::typed("fcall_ro", -3, fcall).flags(EVAL_RO_FLAGS).counted_keys(2, 1, &[&["RO", "access"]])
        .about("scripting", "Run a function that has the flag no-writes")
        .note("As `EVAL_RO`."),
    Row::typed("function", -2, help).about("scripting", "Manage the libraries of functions")
        .categories(&[]).subcommands(FUNCTION),
];

#[rustfmt::skip]
const FUNCTION: &[Row] = &[
    Row::typed("function|delete", 3, delete).flags(&["write", "noscript"]).not_in_sequence()
        .about("scripting", "Remove one library").note("Covers the whole cluster."),
    Row::typed("function|dump", 2, |_, _, _| planned(FunctionPlan::Dump)).flags(&["noscript"]).not_in_sequence()
        .about("scripting", "Get all libraries as one payload"),
    Row::typed("function|flush", -2, flush).flags(&["write", "noscript"]).not_in_sequence()
        .about("scripting", "Remove every library").note("Covers the whole cluster."),
    Row::typed("function|help", 2, help).flags(&["loading", "stale"])
        .about("scripting", "List the subcommands of FUNCTION"),
    Row::typed("function|kill", 2, scripts::kill).flags(&["noscript", "allow_busy"])
        .about("scripting", "End the functions and scripts that are busy").not_in_sequence()
        .note("The same as `SCRIPT KILL`."),
    Row::typed("function|list", -2, list).flags(&["noscript"]).not_in_sequence()
        .about("scripting", "Describe the libraries and their functions"),
    Row::typed("function|load", -3, load).flags(&["write", "denyoom", "noscript"]).not_in_sequence()
        .about("scripting", "Store a library for FCALL at every node")
        .note("Covers the whole cluster."),
    Row::typed("function|restore", -3, restore).flags(&["write", "denyoom", "noscript"]).not_in_sequence()
        .about("scripting", "Store the libraries of a FUNCTION DUMP")
        .note("Covers the whole cluster."),
    Row::typed("function|stats", 2, |_, _, _| planned(FunctionPlan::Stats)).flags(&["noscript", "allow_busy"]).not_in_sequence()
        .about("scripting", "Show a busy function, and count the libraries")
        .note("Covers the whole cluster. Shows a function once it has run for 50 ms."),
];

const ENGINE: &str = "LUA";
/// The version of Redis's RDB format that introduced libraries, so every server with `FUNCTION RESTORE` reads it.
const PAYLOAD_VERSION: u16 = 10;
/// Most `FUNCTION` commands in one transaction, and most of those whose reply may hold all libraries.
const QUEUED_MAX: usize = 1024;
const QUEUED_LISTINGS_MAX: usize = 8;

fn planned(plan: FunctionPlan) -> Result<Plan, RespValue> {
    Ok(Plan::Script(ScriptPlan::Function(Box::new(plan))))
}

fn too_many_arguments(args: &[Bytes]) -> RespValue {
    let name = printable(&args[1]);
    RespValue::error(format!(
        "ERR unknown subcommand or wrong number of arguments for '{name}'. Try FUNCTION HELP."
    ))
}

/// `FCALL function numkeys [key ...] [arg ...]`, `FCALL_RO`.
fn fcall(row: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    parse_i64(&args[2]).map_err(|_| RespValue::error("ERR Bad number of keys provided"))?;
    // A name that is cut here is still too long for any function.
    let name = args[1][..args[1].len().min(NAME_BYTES_MAX + 1)].to_ascii_lowercase();
    let mut script = scripts::script(row, ScriptSource::new(name.into()), args, context)?;
    script.is_function = true;
    Ok(Plan::Script(ScriptPlan::Fcall(script)))
}

/// `FUNCTION LOAD [REPLACE] code`.
fn load(_: &'static Row, args: &[Bytes], _: &Context<'_>) -> Result<Plan, RespValue> {
    let (code, options) = args[2..].split_last().expect("the arity was checked");
    if let Some(option) = options.iter().find(|option| !is(option, "replace")) {
        return Err(RespValue::error(format!("ERR Unknown option given: {}", printable(option))));
    }
    let policy = if options.is_empty() { AddPolicy::Append } else { AddPolicy::Replace };
    planned(FunctionPlan::Load { code: code.clone(), policy })
}

/// `FUNCTION RESTORE payload [APPEND | REPLACE | FLUSH]`.
fn restore(_: &'static Row, args: &[Bytes], _: &Context<'_>) -> Result<Plan, RespValue> {
    let policy = match &args[3..] {
        [] => AddPolicy::Append,
        [policy] if is(policy, "append") => AddPolicy::Append,
        [policy] if is(policy, "replace") => AddPolicy::Replace,
        [policy] if is(policy, "flush") => AddPolicy::Flush,
        [_] => {
            return Err(RespValue::error(
                "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
            ));
        }
        _ => return Err(too_many_arguments(args)),
    };
    let codes = decode_payload(&args[2]).map_err(|why| RespValue::error(format!("ERR {why}")))?;
    planned(FunctionPlan::Restore { codes, policy })
}

/// `FUNCTION DELETE library`.
fn delete(_: &'static Row, args: &[Bytes], _: &Context<'_>) -> Result<Plan, RespValue> {
    let name = String::from_utf8_lossy(&args[2][..args[2].len().min(NAME_BYTES_MAX + 1)]);
    planned(FunctionPlan::Delete { name: name.into_owned(), may_be_absent: false })
}

/// `FUNCTION FLUSH [ASYNC | SYNC]`.
fn flush(_: &'static Row, args: &[Bytes], _: &Context<'_>) -> Result<Plan, RespValue> {
    match &args[2..] {
        [] => {}
        [mode] if is(mode, "async") || is(mode, "sync") => {}
        [_] => return Err(RespValue::error("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")),
        _ => return Err(too_many_arguments(args)),
    }
    planned(FunctionPlan::Restore { codes: Vec::new(), policy: AddPolicy::Flush })
}

/// `FUNCTION LIST [LIBRARYNAME pattern] [WITHCODE]`.
fn list(_: &'static Row, args: &[Bytes], _: &Context<'_>) -> Result<Plan, RespValue> {
    let (mut pattern, mut with_code, mut rest) = (None, false, args[2..].iter());
    while let Some(arg) = rest.next() {
        if is(arg, "withcode") && !with_code {
            with_code = true;
        } else if is(arg, "libraryname") && pattern.is_none() {
            let missing = || RespValue::error("ERR library name argument was not given");
            pattern = Some(rest.next().ok_or_else(missing)?);
        } else {
            return Err(RespValue::error(format!("ERR Unknown argument {}", printable(arg))));
        }
    }
    if pattern.is_some_and(|pattern| pattern.len() > NAME_BYTES_MAX) {
        return Err(RespValue::error(format!("ERR pattern: has more than {NAME_BYTES_MAX} bytes")));
    }
    let pattern = pattern.map_or_else(|| b"*".to_vec(), |pattern| pattern.to_ascii_lowercase());
    planned(FunctionPlan::List { pattern, with_code })
}

/// The commands of this family that a transaction has queued.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueuedFunctions {
    has_call: bool,
    has_change_after_call: bool,
    subcommands: usize,
    listings: usize,
}

impl QueuedFunctions {
    /// Counts the next command, and returns its error if it cannot be queued. All calls of a transaction run at one
    /// moment, so libraries cannot change between two of them.
    pub fn add(&mut self, row: &Row) -> Option<String> {
        let name = row.name;
        if name.starts_with("fcall") {
            self.has_call = true;
            let text = "ERR a transaction cannot change libraries between two FCALLs; send the change on its own";
            return self.has_change_after_call.then(|| text.to_owned());
        }
        let subcommand = name.strip_prefix("function|")?;
        self.subcommands += 1;
        self.listings += usize::from(matches!(subcommand, "list" | "dump"));
        self.has_change_after_call |= row.writes && self.has_call;
        if self.subcommands > QUEUED_MAX || self.listings > QUEUED_LISTINGS_MAX {
            Some(format!(
                "ERR a transaction has at most {QUEUED_MAX} FUNCTION commands, and {QUEUED_LISTINGS_MAX} of LIST and DUMP"
            ))
        } else {
            None
        }
    }
}

/// The payload of `FUNCTION DUMP`, in Redis's RDB format: an opcode and a string for each library, then the footer.
pub fn encode_payload(libraries: &Libraries) -> Bytes {
    let mut out = Vec::new();
    for library in libraries.iter() {
        out.push(rdb::opcode::FUNCTION);
        rdb::put_string(&mut out, &library.source.text);
    }
    rdb::seal(&mut out, PAYLOAD_VERSION);
    out.into()
}

/// The code of each library in a payload.
///
/// # Errors
/// The payload is damaged, or holds more than a cluster does.
pub fn decode_payload(payload: &[u8]) -> Result<Vec<Bytes>, String> {
    let full = || libraries::Error::Full.to_string();
    let problem = |error| match error {
        rdb::Error::Footer => "DUMP payload version or checksum are wrong".to_owned(),
        rdb::Error::TooLarge => full(),
        _ => "Failed loading library payload".to_owned(),
    };
    if payload.len() > LIBRARIES_BYTES_MAX {
        return Err(full());
    }
    let (body, _) = rdb::unseal(payload).map_err(problem)?;
    let (mut reader, mut codes, mut bytes) =
        (RdbReader::new(body, LIBRARIES_BYTES_MAX), Vec::new(), 0);
    while !reader.is_empty() {
        if reader.byte().map_err(problem)? != rdb::opcode::FUNCTION {
            return Err("given type is not a function".to_owned());
        }
        let code = reader.string().map_err(problem)?.into_owned();
        bytes += code.len();
        if codes.len() == LIBRARIES_MAX || bytes > LIBRARIES_BYTES_MAX {
            return Err(full());
        }
        codes.push(Bytes::from(code));
    }
    Ok(codes)
}

fn map(fields: impl IntoIterator<Item = (&'static str, RespValue)>) -> RespValue {
    let pair = |(name, value)| (RespValue::Bulk(Bytes::from(name)), value);
    RespValue::Map(fields.into_iter().map(pair).collect())
}

/// The reply of `FUNCTION LIST`.
pub fn render_list(libraries: &Libraries, pattern: &[u8], with_code: bool) -> RespValue {
    let function = |info: &FunctionInfo| {
        let flags =
            FLAG_NAMES.into_iter().enumerate().filter(|(bit, _)| info.flags >> bit & 1 != 0);
        map([
            ("name", RespValue::text(&info.name)),
            ("description", info.description.clone().map_or(RespValue::Null, RespValue::Bulk)),
            ("flags", RespValue::Set(flags.map(|(_, name)| RespValue::Simple(name)).collect())),
        ])
    };
    let library = |library: &Library| {
        let fields = [
            ("library_name", RespValue::text(&library.name)),
            ("engine", RespValue::text(ENGINE)),
            ("functions", RespValue::Array(library.functions.iter().map(function).collect())),
        ];
        let code =
            with_code.then(|| ("library_code", RespValue::Bulk(library.source.text.clone())));
        map(fields.into_iter().chain(code))
    };
    let matches =
        |one: &&Library| glob::matches(pattern, &one.name.as_bytes().to_ascii_lowercase()).0;
    RespValue::Array(libraries.iter().filter(matches).map(library).collect())
}

/// The reply of `FUNCTION STATS`.
pub fn render_stats(libraries: &Libraries, busy: Option<BusyFunction>) -> RespValue {
    let running = busy.map_or(RespValue::Null, |BusyFunction { name, command, ran_ms }| {
        map([
            ("name", RespValue::text(name)),
            ("command", RespValue::Array(command.into_iter().map(RespValue::Bulk).collect())),
            ("duration_ms", RespValue::Integer(ran_ms as i64)),
        ])
    });
    let counts = map([
        ("libraries_count", RespValue::Integer(libraries.library_count() as i64)),
        ("functions_count", RespValue::Integer(libraries.function_count() as i64)),
    ]);
    map([("running_script", running), ("engines", map([(ENGINE, counts)]))])
}
