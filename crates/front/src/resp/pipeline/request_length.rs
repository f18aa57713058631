//! Which requests stop when their client has gone.

use raftcache_core::redis::command_table::row_of;
use raftcache_core::types::{Command, Error, Query, Reason, ShardOp, TransactionStep};
use raftcache_service::{MultiKind, Operation};

/// In the order in which one step decides for a whole request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum RequestLength {
    /// It stops only while it waits for the reply budget, so that it costs no timer.
    ShortRead,
    LongRead,
    /// It runs whether or not its client is still there.
    Write,
}

impl RequestLength {
    #[inline]
    pub(super) fn of(operation: &Operation) -> Self {
        match operation {
            Operation::Shard(ShardOp::Read { query, .. }) => Self::of_query(query),
            Operation::Shard(ShardOp::Write(write)) => Self::of_command(&write.command),
            // A transaction may have commands that run after its commit, such as `PUBLISH`.
            Operation::Multi(multi) if matches!(multi.kind, MultiKind::Pipeline { .. }) => {
                Self::of_steps(&multi.steps)
            }
            Operation::Scan(_) | Operation::Keys(_) => RequestLength::LongRead,
            Operation::Size { .. } => RequestLength::ShortRead,
            _ => RequestLength::Write,
        }
    }

    pub(super) fn of_steps(steps: &[TransactionStep]) -> Self {
        let mut length = RequestLength::ShortRead;
        for step in steps {
            match step {
                TransactionStep::Read(query) => length = length.max(Self::of_query(query)),
                TransactionStep::Write(command) => match Self::of_command(command) {
                    RequestLength::Write => return RequestLength::Write,
                    read => length = read,
                },
            }
        }
        length
    }

    #[inline]
    fn of_query(query: &Query) -> Self {
        match query {
            Query::Call(call) if row_of(call.id).is_some_and(|row| !row.is_fast) => {
                RequestLength::LongRead
            }
            _ => RequestLength::ShortRead,
        }
    }

    #[inline]
    fn of_command(command: &Command) -> Self {
        match command {
            Command::Script(script) if script.read_only => RequestLength::LongRead,
            _ => RequestLength::Write,
        }
    }
}

/// The result of a read that was stopped. Only a client that has half-closed late, beside another such client, gets it.
#[cold]
pub(super) fn client_has_left() -> Error {
    Reason::ReadFailed { detail: "the client has ended its input".to_owned() }.into()
}
