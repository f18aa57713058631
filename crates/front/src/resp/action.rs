//! The result of dispatching a command: what the pipeline must do next.

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::auth::Credentials;
use raftcache_core::redis::blocking_command::BlockingCommand;
use raftcache_core::redis::plan::Plan;
use raftcache_core::redis::pubsub::{ChannelKind, ChannelMessage};
use raftcache_core::redis::row::Row;
use raftcache_core::types::Consistency;
use raftcache_core::types::RespValue;

use super::server::{ConfigChange, PeerCommand};
use super::session::Session;
use super::tracking::TrackingOptions;

pub(super) type SessionChange = Box<dyn FnOnce(&mut Session) -> RespValue + Send>;

pub(super) enum Action {
    Reply(RespValue),
    /// Execute a data command with this read consistency.
    Plan(Plan, Consistency),
    /// A command that may wait, with its row and arguments for later checks of its rights.
    Block(BlockingCommand, &'static Row, Vec<Bytes>),
    /// Change the session's mode, after the earlier commands have finished.
    Switch(SessionChange),
    /// Check a password, and make the change if it fits.
    LogIn(Box<Credentials>, SessionChange),
    /// An `ACL` subcommand.
    Acl(&'static Row, Vec<Bytes>),
    /// `CONFIG SET`.
    Configure(Box<ConfigChange>),
    /// `CONFIG RESETSTAT`.
    ResetStatistics,
    /// `WATCH` of these keys.
    Watch(Vec<Bytes>),
    /// `EXEC` of what was queued.
    Exec,
    /// `INFO` with these arguments. It runs after the earlier commands, which it counts.
    Info(Vec<Bytes>),
    PubSub(PubSubAction),
    /// `WAIT` or `WAITAOF`.
    Wait(&'static Row, Vec<Bytes>),
    /// A `CLIENT` subcommand that covers other nodes.
    AskPeers(Box<PeerCommand>),
    /// `MEMORY PURGE`.
    Purge,
    /// `DEBUG SLEEP`.
    Sleep(Duration),
}

pub(super) enum PubSubAction {
    Publish(Box<ChannelMessage>),
    Subscribe(ChannelKind, Vec<Bytes>),
    Unsubscribe(ChannelKind, Vec<Bytes>),
    /// `PUBSUB` with these arguments.
    Inspect(Vec<Bytes>),
    Monitor,
    /// `CLIENT TRACKING ON`.
    Track(Box<TrackingOptions>),
}

impl Action {
    pub(super) fn error(text: impl Into<String>) -> Action {
        Action::Reply(RespValue::error(text))
    }
}
