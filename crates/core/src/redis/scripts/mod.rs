//! `EVAL` and its variants, and `SCRIPT`. The leader runs a script: see `shard::machine::scripts::batch`.
//!
//! `functions.rs` has `FUNCTION` and `FCALL`. `script_reads.rs` reports the keys that a script has read.

pub mod functions;
pub mod script_reads;

use bytes::Bytes;

use super::error_reply::error_reply;
use super::parse::{is, key, parse_i64};
use super::plan::{Context, Plan, render};
use super::row::Row;
use crate::types::commands::{ScriptSettings, ScriptUser};
use crate::types::database::key_in_slot;
use crate::types::libraries::AddPolicy;
use crate::types::request::{Operation, Response};
use crate::types::script::{ScriptSha, ScriptSource};
use crate::types::{Command, Reply, RespValue, Script, ShardAnswer, Slot, TransactionStep};

pub(super) const EVAL_FLAGS: &[&str] =
    &["noscript", "stale", "skip_monitor", "no_mandatory_keys", "movablekeys"];
pub(super) const EVAL_RO_FLAGS: &[&str] =
    &["readonly", "noscript", "stale", "skip_monitor", "no_mandatory_keys", "movablekeys"];

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::typed("eval", -3, eval).flags(EVAL_FLAGS).counted_keys(2, 1, &[&["RW", "access", "update"]])
        .about("scripting", "Run a Lua script")
        .note("The interpreter is Luau, so the wording of Lua syntax errors differs, and runtime errors name no variable. A script \
            that meets a limit has no effect. [Lua scripts](scripts.md) has the limits and all differences."),
    Row::typed("eval_ro", -3, eval).flags(EVAL_RO_FLAGS).counted_keys(2, 1, &[&["RO", "access"]])
        .about("scripting", "Run a Lua script that only reads")
        .note("As `EVAL`. Runs at the leader, even after `READONLY`: a replica could not apply writes while it runs."),
    Row::typed("evalsha", -3, eval_sha).flags(EVAL_FLAGS).counted_keys(2, 1, &[&["RW", "access", "update"]])
        .about("scripting", "Run a loaded Lua script").note("As `EVAL`."),
    Row::typed("evalsha_ro", -3, eval_sha).flags(EVAL_RO_FLAGS).counted_keys(2, 1, &[&["RO", "access"]])
        .about("scripting", "Run a loaded Lua script that only reads")
        .note("As `EVAL_RO`."),
    Row::typed("script", -2, help).about("scripting", "A container for script management commands")
        .categories(&[]).subcommands(SCRIPT),
];

#[rustfmt::skip]
const SCRIPT: &[Row] = &[
    Row::typed("script|debug", 3, debug).flags(&["noscript"])
        .about("scripting", "Confirm that scripts run without a debugger").note("`YES` and `SYNC` are refused, because a halted script would hold up its shard."),
    Row::typed("script|exists", -3, exists).flags(&["noscript"]).not_in_sequence()
        .about("scripting", "Tell which of these scripts are loaded"),
    Row::typed("script|flush", -2, flush).flags(&["noscript"]).not_in_sequence()
        .about("scripting", "Forget all loaded scripts").note("Covers the whole cluster."),
    Row::typed("script|help", 2, help).flags(&["loading", "stale"])
        .about("scripting", "Show helpful text about the different subcommands"),
    Row::typed("script|kill", 2, kill).flags(&["noscript", "allow_busy"])
        .about("scripting", "End the scripts that are busy").not_in_sequence()
        .note("Covers the whole cluster. Also stops a script that has written, because its writes can be dropped."),
    Row::typed("script|load", 3, load).flags(&["noscript", "stale"]).not_in_sequence()
        .about("scripting", "Load a script for EVALSHA at every node")
        .note("Covers the whole cluster."),
    Row::typed("script|show", 3, show).flags(&["noscript"])
        .about("scripting", "Show the text of a loaded script").not_in_sequence()
        .note("Not in Redis 7.0."),
];

/// Redis's text for a digest that names no loaded script.
pub const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

/// Most digests of one `SCRIPT EXISTS`: each may need a request to the controller.
const EXISTS_MAX: usize = 256;

/// A command that needs the store of scripts. The front end turns it into another plan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScriptPlan {
    /// The script has its text, which the node keeps for `EVALSHA`.
    Eval(Box<Script>),
    /// The script has only its digest yet.
    EvalSha(Box<Script>),
    Load(ScriptSource),
    /// `None` for an argument that is no digest.
    Exists(Vec<Option<ScriptSha>>),
    Show(ScriptSha),
    Flush,
    /// The script has the name of a function.
    Fcall(Box<Script>),
    Function(Box<FunctionPlan>),
}

impl ScriptPlan {
    pub fn changes_libraries(&self) -> bool {
        use FunctionPlan::{Delete, Load, Restore};
        matches!(self, Self::Function(plan) if matches!(**plan, Load { .. } | Restore { .. } | Delete { .. }))
    }
}

/// A subcommand of `FUNCTION`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FunctionPlan {
    Load {
        code: Bytes,
        policy: AddPolicy,
    },
    /// Also `FLUSH`, without codes.
    Restore {
        codes: Vec<Bytes>,
        policy: AddPolicy,
    },
    Delete {
        name: String,
        may_be_absent: bool,
    },
    /// The pattern is in lower case.
    List {
        pattern: Vec<u8>,
        with_code: bool,
    },
    Dump,
    Stats,
}

impl FunctionPlan {
    /// A cluster client sends a change to every master, and expects each to succeed.
    pub fn allow_repeats(&mut self) {
        match self {
            FunctionPlan::Load { policy, .. } | FunctionPlan::Restore { policy, .. }
                if *policy == AddPolicy::Append =>
            {
                *policy = AddPolicy::AppendOrRepeat;
            }
            FunctionPlan::Delete { may_be_absent, .. } => *may_be_absent = true,
            _ => {}
        }
    }
}

/// Whether the row of this name runs a script or a function.
pub fn runs_script(name: &str) -> bool {
    name.starts_with("eval") || name.starts_with("fcall")
}

/// The step that runs a script whose text is known.
///
/// # Errors
/// If the script or its arguments exceed a limit.
pub fn run(script: Box<Script>, context: &Context<'_>) -> Result<Plan, RespValue> {
    // A command that runs as a script does not choose its errors.
    let is_command = script.is_command();
    let step = TransactionStep::Write(Command::Script(script));
    match is_command {
        true => Plan::checked(step, render::resp, context),
        false => Plan::checked(step, render::script, context),
    }
}

/// A command that has no steps, such as `KEYS` or `MSETNX`, as one step of a transaction. It runs as in a script.
///
/// # Errors
/// If its arguments exceed a limit.
pub fn as_step(
    row: &Row,
    args: &[Bytes],
    context: &Context<'_>,
    user: Option<ScriptUser>,
) -> Result<Plan, RespValue> {
    run(Box::new(Script { user, ..of_command(row, args, context)? }), context)
}

/// `TIME` as a step of a transaction, so that it reads the clock of the transaction's shard.
///
/// # Errors
/// If its arguments exceed a limit.
pub fn time_step(row: &Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    run(Box::new(Script { read_only: true, ..of_command(row, args, context)? }), context)
}

/// `PUBLISH` or `SPUBLISH` as a step of a transaction, so that its message leaves in log order. Level 6.
///
/// # Errors
/// If its arguments exceed a limit.
pub fn publish_step(row: &Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    // A sharded channel is no key.
    run(Box::new(routed_by(Vec::new(), row, command_source(), args, context)), context)
}

fn command_source() -> ScriptSource {
    ScriptSource { sha: ScriptSha::COMMAND, text: Bytes::new() }
}

/// The plan of a command that always runs as in a script, because it uses keys that it does not name.
pub(super) fn as_script(
    row: &Row,
    args: &[Bytes],
    context: &Context<'_>,
) -> Result<Plan, RespValue> {
    Ok(Plan::Script(ScriptPlan::Eval(Box::new(of_command(row, args, context)?))))
}

fn of_command(row: &Row, args: &[Bytes], context: &Context<'_>) -> Result<Script, RespValue> {
    let keys = row.keys_of(args).map(|arg| key(arg, context)).collect::<Result<_, _>>()?;
    Ok(routed_by(keys, row, command_source(), args, context))
}

/// `EVAL script numkeys [key ...] [arg ...]`, `EVAL_RO`.
fn eval(row: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let script = script(row, source(&args[1], context)?, args, context)?;
    Ok(Plan::Script(ScriptPlan::Eval(script)))
}

/// `EVALSHA sha1 numkeys [key ...] [arg ...]`, `EVALSHA_RO`.
fn eval_sha(row: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let source = ScriptSource { sha: sha(&args[1])?, text: Bytes::new() };
    Ok(Plan::Script(ScriptPlan::EvalSha(script(row, source, args, context)?)))
}

fn source(text: &Bytes, context: &Context<'_>) -> Result<ScriptSource, RespValue> {
    context.limits.check_script(text).map_err(|error| error_reply(&error))?;
    Ok(ScriptSource::new(text.clone()))
}

fn sha(arg: &[u8]) -> Result<ScriptSha, RespValue> {
    ScriptSha::parse(arg).ok_or_else(|| RespValue::error(NO_SCRIPT))
}

pub(super) fn script(
    row: &Row,
    source: ScriptSource,
    args: &[Bytes],
    context: &Context<'_>,
) -> Result<Box<Script>, RespValue> {
    let rest = &args[3..];
    let key_count = usize::try_from(parse_i64(&args[2])?)
        .map_err(|_| RespValue::error("ERR Number of keys can't be negative"))?;
    let declared = rest.get(..key_count);
    let declared = declared.ok_or_else(|| {
        RespValue::error("ERR Number of keys can't be greater than number of args")
    })?;
    // Libraries pass an empty key as a placeholder, so it routes nothing. A script can use it as an undeclared key.
    let keys = declared.iter().filter(|arg| !arg.is_empty()).map(|arg| key(arg, context));
    let keys = keys.collect::<Result<Vec<Bytes>, RespValue>>()?;
    Ok(Box::new(Script { key_count, ..routed_by(keys, row, source, rest, context) }))
}

fn routed_by(
    mut keys: Vec<Bytes>,
    row: &Row,
    source: ScriptSource,
    args: &[Bytes],
    context: &Context<'_>,
) -> Script {
    let is_keyless = keys.is_empty();
    if is_keyless {
        keys.push(key_in_slot(Slot(0)));
    }
    Script {
        source,
        keys,
        is_keyless,
        args: args.to_vec(),
        key_count: 0,
        database: context.database,
        read_only: row.has_flag("readonly"),
        reports_reads: false,
        may_span: false,
        is_function: false,
        settings: ScriptSettings::default(),
        user: None,
        sender: None,
        growth: 0,
    }
}

/// `SCRIPT LOAD script`.
fn load(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    Ok(Plan::Script(ScriptPlan::Load(source(&args[2], context)?)))
}

/// `SCRIPT EXISTS sha1 [sha1 ...]`.
fn exists(_: &'static Row, args: &[Bytes], _: &Context<'_>) -> Result<Plan, RespValue> {
    let count = args.len() - 2;
    if count > EXISTS_MAX {
        return Err(RespValue::error(format!(
            "ERR sha1: {count} are named; at most {EXISTS_MAX} are allowed"
        )));
    }
    Ok(Plan::Script(ScriptPlan::Exists(
        args[2..].iter().map(|arg| ScriptSha::parse(arg)).collect(),
    )))
}

/// `SCRIPT SHOW sha1`.
fn show(_: &'static Row, args: &[Bytes], _: &Context<'_>) -> Result<Plan, RespValue> {
    Ok(Plan::Script(ScriptPlan::Show(sha(&args[2])?)))
}

/// `SCRIPT FLUSH [ASYNC | SYNC]`.
fn flush(_: &'static Row, args: &[Bytes], _: &Context<'_>) -> Result<Plan, RespValue> {
    match &args[2..] {
        [] => {}
        [mode] if is(mode, "async") || is(mode, "sync") => {}
        _ => return Err(RespValue::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option")),
    }
    Ok(Plan::Script(ScriptPlan::Flush))
}

/// `SCRIPT KILL`: at every shard. A script that has written is ended too, and leaves nothing.
pub(super) fn kill(_: &'static Row, _: &[Bytes], _: &Context<'_>) -> Result<Plan, RespValue> {
    Ok(Plan::operation(Operation::KillScripts, |result| {
        render::answer(result, |response| match response {
            Response::Shard(ShardAnswer::Written(Reply::Done)) => Some(RespValue::OK),
            Response::Shard(ShardAnswer::Written(Reply::NotFound)) => {
                Some(RespValue::error("NOTBUSY No scripts in execution right now."))
            }
            _ => None,
        })
    }))
}

/// A stopped script would hold up its shard, so there is no debugger.
fn debug(_: &'static Row, args: &[Bytes], _: &Context<'_>) -> Result<Plan, RespValue> {
    match is(&args[2], "no") {
        true => Ok(Plan::Reply(RespValue::OK)),
        false => Err(RespValue::error(
            "ERR only SCRIPT DEBUG NO is served: there is no debugger; use redis.log",
        )),
    }
}

pub(super) fn help(row: &'static Row, _: &[Bytes], _: &Context<'_>) -> Result<Plan, RespValue> {
    Ok(Plan::Reply(super::syntax::help(row)))
}
