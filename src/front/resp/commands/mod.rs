//! The data commands of Redis, one file a family. A command parses its arguments with [`parse`], builds its steps
//! with [`steps`] and renders its reply with [`render`]. Connection, server and cluster commands are in `server`.

mod counters;
mod expiry;
mod keys;
mod parse;
mod render;
mod scan;
mod steps;
mod strings;
mod time;

use std::sync::LazyLock;

use bytes::Bytes;
use raftcache_core::types::RespValue;

use super::command_table;
use super::plan::{Context, Plan};

/// Translates a command (or subcommand) whose arity is right.
type Translation =
    fn(&'static command_table::Command, &[Bytes], &Context<'_>) -> Result<Plan, RespValue>;

/// Plans a data command. `args[0]` is its name, in any case. `None` for any other command, known or not.
///
/// # Errors
/// Redis's exact error for invalid arguments; our own for arguments over a limit.
pub fn plan(args: &[Bytes], context: &Context<'_>) -> Option<Result<Plan, RespValue>> {
    let at = command_table::position(args.first()?)?;
    let translate = translation(at)?;
    let checked = command_table::COMMANDS[at].resolve(args);
    Some(checked.and_then(|command| translate(command, args, context)))
}

/// The translation of `command_table::COMMANDS[at]`, if that is a data command.
fn translation(at: usize) -> Option<Translation> {
    static ALL: LazyLock<Vec<Option<Translation>>> = LazyLock::new(|| {
        command_table::COMMANDS.iter().map(|command| of_name(command.name)).collect()
    });
    ALL.get(at).copied().flatten()
}

/// The key specification flags of a call; `None` if they do not depend on its arguments.
pub fn key_flags_of_call(name: &str, args: &[Bytes]) -> Option<&'static [&'static str]> {
    match name {
        "set" => Some(strings::key_flags_of_set(args)),
        "delex" => Some(keys::key_flags_of_delex(args)),
        _ => None,
    }
}

fn of_name(name: &str) -> Option<Translation> {
    Some(match name {
        "get" => strings::get,
        "digest" => strings::digest,
        "strlen" => strings::strlen,
        "getrange" | "substr" => strings::get_range,
        "append" => strings::append,
        "setrange" => strings::set_range,
        "set" => strings::set,
        "setnx" => strings::set_nx,
        "setex" | "psetex" => strings::set_ex,
        "getset" => strings::get_set,
        "getdel" => keys::get_del,
        "getex" => expiry::get_ex,
        "mget" => strings::mget,
        "mset" => strings::mset,
        "msetex" => strings::mset_ex,
        "msetnx" => strings::mset_nx,
        "incr" | "decr" | "incrby" | "decrby" => counters::increment,
        "incrbyfloat" => counters::increment_float,
        "exists" => keys::exists,
        "del" | "unlink" => keys::del,
        "delex" => keys::del_ex,
        "delifeq" => keys::del_if_eq,
        "touch" => keys::touch,
        "type" => keys::type_of,
        "expire" | "expireat" | "pexpire" | "pexpireat" => expiry::expire,
        "persist" => expiry::persist,
        "ttl" | "pttl" | "expiretime" | "pexpiretime" => expiry::ttl,
        "rename" | "renamenx" => keys::rename,
        "copy" => keys::copy,
        "keys" => scan::keys,
        "scan" => scan::scan,
        "randomkey" => scan::random_key,
        "dbsize" => scan::size,
        "flushdb" | "flushall" => scan::flush,
        "object" => keys::object,
        "memory" => keys::memory,
        _ => return None,
    })
}

#[cfg(test)]
pub(crate) mod tests;
