//! Commands of the connection, the server and the cluster.

mod access;
mod args;
mod client;
mod cluster;
mod command;
mod config;
mod hello;
mod help;
mod info;
mod time;

use bytes::Bytes;
pub(super) use info::info;
use raftcache_core::types::RespValue;

use super::action::Action;
use super::command_table::Command;
use super::session::Session;
use super::shared::Resp;
use crate::service::Execute;

/// Runs a connection, server or cluster command.
pub(super) fn run<S: Execute>(
    resp: &Resp<S>,
    session: &mut Session,
    command: &'static Command,
    args: Vec<Bytes>,
) -> Action {
    let (name, sub) = command.name.split_once('|').unwrap_or((command.name, ""));
    if let Some(lines) = (sub == "help").then(|| help::help(name)).flatten() {
        return Action::Reply(lines);
    }
    match name {
        "ping" => Action::Reply(hello::ping(&args)),
        "echo" => Action::Reply(args.into_iter().nth(1).map_or(RespValue::Null, RespValue::Bulk)),
        "hello" => Action::Reply(hello::hello(session, &args)),
        "auth" => Action::Reply(hello::auth(&args)),
        "select" => Action::Reply(hello::select(&args)),
        "asking" => Action::Reply(RespValue::OK),
        "quit" => {
            session.close_after_reply = true;
            Action::Reply(RespValue::OK)
        }
        "reset" => Action::Switch(Box::new(|session| {
            session.reset();
            RespValue::Simple("RESET")
        })),
        "readonly" => hello::set_readonly(true),
        "readwrite" => hello::set_readonly(false),
        "multi" => Action::Reply(session.multi()),
        "exec" => Action::Exec,
        "discard" => Action::Reply(session.discard()),
        "watch" if session.queue.is_some() => {
            Action::error("ERR WATCH inside MULTI is not allowed")
        }
        "watch" => Action::Watch(args.into_iter().skip(1).collect()),
        "unwatch" => Action::Reply(session.unwatch()),
        "client" => client::run(resp, session, command, &args),
        "cluster" => cluster::run(resp, session, command, &args),
        "command" => Action::Reply(command::run(command, &args)),
        "config" => Action::Reply(config::run(resp, command, &args)),
        "info" => Action::Info(args),
        "time" => Action::Reply(time::time(resp)),
        "wait" => Action::Reply(time::wait(resp, &args)),
        "debug" => time::debug(resp, &args),
        name => Action::error(format!("ERR '{name}' is not served here")),
    }
}

/// Whether a command that is no data command may stand between `MULTI` and `EXEC`.
pub(super) fn may_be_queued(command: &Command) -> bool {
    !matches!(
        command.name,
        "hello"
            | "auth"
            | "debug"
            | "client|reply"
            | "cluster|countkeysinslot"
            | "cluster|getkeysinslot"
            // These replies are large: a thousand of them at once would take too much memory.
            | "cluster|nodes"
            | "cluster|shards"
            | "cluster|slots"
            | "client|list"
            | "command"
            | "command|docs"
            | "command|info"
            | "command|list"
            | "info"
    )
}
