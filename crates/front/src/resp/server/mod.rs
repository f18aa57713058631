//! Commands of the connection, the server and the cluster.

mod client;
mod client_tracking;
mod cluster;
pub(super) mod command;
mod config;
pub(super) mod hello;
pub(super) mod info;
mod latency;
mod maxmemory;
mod memory;
mod other_clients;
mod replication_role;
mod sentinel;
mod slowlog;
mod time;

use bytes::Bytes;
pub(super) use client_tracking::enable_tracking;
pub(super) use config::{ConfigChange, configure_node};
pub(super) use info::{info, reset_statistics};
pub(super) use memory::purge;
pub(super) use other_clients::PeerCommand;
use raftcache_core::redis::modules::module_list;
use raftcache_core::redis::pubsub::ChannelMessage;
use raftcache_core::redis::row::Row;
use raftcache_core::redis::server::ServerCommand;
use raftcache_core::redis::{command_table, syntax};
use raftcache_core::types::RespValue;

use super::action::{Action, PubSubAction};
use super::session::{Nested, Session};
use super::shared::{Resp, RespPortKind};

/// Runs a connection, server or cluster command.
pub(super) fn run(
    resp: &Resp,
    session: &mut Session,
    (command, server_command): (&'static Row, ServerCommand),
    args: Vec<Bytes>,
) -> Action {
    match server_command {
        ServerCommand::Help => Action::Reply(syntax::help(command)),
        ServerCommand::Ping => Action::Reply(hello::ping(session.is_in_subscribed_mode(), &args)),
        ServerCommand::Echo => Action::Reply(RespValue::Bulk(args[1].clone())),
        ServerCommand::Hello => {
            let role = replication_role::hello_role(resp);
            hello::hello(session, &args, resp.mode(), role)
        }
        ServerCommand::Role => Action::Reply(replication_role::role(resp)),
        ServerCommand::Auth => hello::auth(resp.front.service.auth(), session, &args),
        ServerCommand::Acl => Action::Acl(command, args),
        ServerCommand::Select => hello::select(&args),
        ServerCommand::Asking => Action::Reply(RespValue::OK),
        ServerCommand::Quit => Action::Reply(quit(session)),
        ServerCommand::Reset => Action::Switch(Box::new(reset)),
        // Some Sentinel clients send it to replicas unasked.
        ServerCommand::ReadOnly => hello::set_readonly(resp.kind != RespPortKind::SentinelData),
        ServerCommand::ReadWrite => hello::set_readonly(false),
        ServerCommand::Multi => Action::Reply(session.multi()),
        ServerCommand::Exec => Action::Exec,
        ServerCommand::Discard => Action::Reply(session.discard()),
        ServerCommand::Watch if session.queue.is_some() => {
            Action::error("ERR WATCH inside MULTI is not allowed")
        }
        ServerCommand::Watch => Action::Watch(
            args.into_iter().skip(1).map(|key| session.database.stored_key(key)).collect(),
        ),
        ServerCommand::Unwatch => Action::Reply(session.unwatch()),
        ServerCommand::Publish(kind) => match ChannelMessage::parse(kind, &args, &session.limits) {
            Ok(message) => Action::PubSub(PubSubAction::Publish(Box::new(message))),
            Err(error) => Action::Reply(error),
        },
        ServerCommand::Subscribe(kind) => {
            Action::PubSub(PubSubAction::Subscribe(kind, args[1..].to_vec()))
        }
        ServerCommand::Unsubscribe(kind) => {
            Action::PubSub(PubSubAction::Unsubscribe(kind, args[1..].to_vec()))
        }
        ServerCommand::PubSub => Action::PubSub(PubSubAction::Inspect(args)),
        ServerCommand::Client => client::run(resp, session, command, &args),
        ServerCommand::Sentinel => Action::Reply(sentinel::run(resp, command, &args)),
        ServerCommand::Cluster => cluster::run(resp, session, command, &args),
        ServerCommand::Command => {
            Action::Reply(command::run(command_table::commands(), command, &args))
        }
        ServerCommand::Config => config::run(resp, command, &args),
        ServerCommand::Info => ask_info(session, args),
        ServerCommand::LastSave => Action::Reply(info::last_save(resp)),
        ServerCommand::Latency => Action::Reply(latency::run(resp, command, &args)),
        ServerCommand::SlowLog => slowlog::run(resp, command, args),
        ServerCommand::CommandLog => slowlog::command_log(resp, command, args),
        ServerCommand::ClusterScan => {
            cluster::scan(resp, session, &args).unwrap_or_else(Action::Reply)
        }
        ServerCommand::Lolwut => Action::Reply(info::version(resp)),
        ServerCommand::Memory => memory::run(resp, session, command),
        ServerCommand::Module => Action::Reply(module_list()),
        ServerCommand::Monitor => monitor(session),
        ServerCommand::Time => Action::Reply(time::time(resp)),
        ServerCommand::Wait | ServerCommand::WaitAof => Action::Wait(command, args),
        ServerCommand::Debug => time::debug(resp, &args),
    }
}

fn ask_info(session: &Session, args: Vec<Bytes>) -> Action {
    session.registration.client.update(|state| state.has_read_info = true);
    Action::Info(args)
}

fn monitor(session: &Session) -> Action {
    match session.nested {
        Nested::No => Action::PubSub(PubSubAction::Monitor),
        _ => Action::error("ERR MONITOR isn't allowed for DENY BLOCKING client"),
    }
}

fn quit(session: &mut Session) -> RespValue {
    session.close_after_reply = true;
    RespValue::OK
}

fn reset(session: &mut Session) -> RespValue {
    session.reset();
    RespValue::Simple("RESET")
}
