//! What a command comes to, once it was understood.

use std::time::Duration;

use bytes::Bytes;
use raftcache_core::codec::resp::value::RespValue;
use raftcache_core::types::Consistency;

use super::plan::Plan;
use super::session::Session;

/// See the module's text.
pub(super) enum Turn {
    /// Answered.
    Reply(RespValue),
    /// What the data commands come to, and how fresh their reads are.
    Plan(Plan, Consistency),
    /// Changes how what follows is read: what came before is done first.
    Switch(Box<dyn FnOnce(&mut Session) -> RespValue + Send>),
    /// `WATCH` of these keys.
    Watch(Vec<Bytes>),
    /// `EXEC` of what was queued.
    Exec,
    /// `INFO` with these words: it tells of what came before.
    Info(Vec<Bytes>),
    /// `DEBUG SLEEP`.
    Sleep(Duration),
}

impl Turn {
    /// An error of the client's.
    pub(super) fn error(text: impl Into<String>) -> Turn {
        Turn::Reply(RespValue::error(text))
    }
}
