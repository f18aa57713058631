//! The commands by family: each operation's request, result and method.

pub(super) mod counters;
pub(super) mod data_types;
pub(super) mod expiry;
pub(super) mod fills;
pub(super) mod generic;
pub(super) mod keys;
pub(super) mod locks;
mod receipts;
pub(super) mod scan;
pub(super) mod strings;
mod typed_call;

use raftcache_common::slot::Slot;

use super::ask::{Answer, Ask};
use super::calls::{Client, Task};
use super::error::{Error, Failure};
use super::requests::GetOptions;
use super::shared::sessions::Ticket;
use crate::pb;
use crate::pb::pipeline_request::Operation;
use crate::pb::pipeline_response::Result as Reply;

/// The failure for a reply of the wrong kind.
pub(crate) fn other_answer<T>(asked: &str) -> Result<T, Failure> {
    Err(Failure::bad_answer(format!("another answer than that of {asked}")))
}

/// Reads the one kind of answer that an operation has.
macro_rules! reply {
    ($kind:ident, $asked:literal, $read:expr) => {
        |reply| match reply {
            $crate::pb::pipeline_response::Result::$kind(reply) => $read(reply),
            _ => $crate::commands::other_answer($asked),
        }
    };
}
use reply;

impl Client {
    /// A read of one key.
    pub(crate) async fn read<T>(
        &self,
        slot: Slot,
        operation: Operation,
        options: GetOptions,
        read: impl Fn(Reply) -> Result<T, Failure>,
    ) -> Result<T, Error> {
        let task = Task::read(Ask::One(operation), slot, options.consistency);
        let read = |answer, _: &_| match answer {
            Answer::One(reply) => read(reply),
            _ => other_answer("a read"),
        };
        self.run(task, read).await
    }

    /// A write of one key, under a request id of its own.
    pub(crate) async fn write<T>(
        &self,
        slot: Slot,
        operation: impl FnOnce(Option<pb::RequestId>) -> Operation,
        read: impl Fn(Reply) -> Result<T, Failure>,
    ) -> Result<T, Error> {
        let ticket = self.ticket()?;
        let task = Task::write(Ask::One(operation(Some(ticket.id()))), slot);
        let read = |answer, _: &_| match answer {
            Answer::One(reply) => read(reply),
            _ => other_answer("a write"),
        };
        self.run(task, read).await
    }

    /// Takes a request id, which is released when the operation ends.
    pub(crate) fn ticket(&self) -> Result<Ticket, Error> {
        let full = || Error::rejected("too_many_in_flight", "too many writes are in flight");
        self.inner.sessions.take().ok_or_else(full)
    }
}
