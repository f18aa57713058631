//! The data commands of Redis, by family: their words are read with [`parse`], become steps with [`steps`],
//! and the answers are shown with [`show`]. Commands of the connection, the server and the cluster are in
//! `server`.

mod counters;
mod expiry;
mod keys;
mod parse;
mod scan;
mod show;
mod steps;
mod strings;
mod time;

use std::sync::LazyLock;

use bytes::Bytes;
use raftcache_core::codec::resp::value::RespValue;

use super::command_table;
use super::plan::{Context, Plan};

/// Translates a command (or subcommand) whose arity is right.
type Translation =
    fn(&'static command_table::Command, &[Bytes], &Context<'_>) -> Result<Plan, RespValue>;

/// Translates a data command. `args[0]` is its name; the case does not matter. `None` if it is not a
/// data command (but one of the connection, the server or the cluster, or unknown).
///
/// # Errors
/// Redis's error, text for text, where the arguments are wrong; ours where they are past a limit.
pub fn plan(args: &[Bytes], context: &Context<'_>) -> Option<Result<Plan, RespValue>> {
    let at = command_table::position(args.first()?)?;
    let translate = translation(at)?;
    let checked = command_table::COMMANDS[at].resolve(args);
    Some(checked.and_then(|command| translate(command, args, context)))
}

/// How the command at this place of `command_table::COMMANDS` is translated, if it is a data command.
fn translation(at: usize) -> Option<Translation> {
    static ALL: LazyLock<Vec<Option<Translation>>> = LazyLock::new(|| {
        command_table::COMMANDS.iter().map(|command| of_name(command.name)).collect()
    });
    ALL.get(at).copied().flatten()
}

/// How a call uses its key, as flags of a key specification; `None` where its words do not matter.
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
