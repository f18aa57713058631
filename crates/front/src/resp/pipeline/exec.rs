//! The `EXEC` of a pipeline: an item of a sequence, or a request that waits for the earlier commands.

use std::pin::pin;

use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::plan::lowering::PendingReply;
use raftcache_core::redis::row::{Row, Run};
use raftcache_core::redis::server::ServerCommand;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::limits::HEAVY_BYTES_MIN;
use raftcache_core::types::{Error, RespValue};
use raftcache_service::{Operation, Response};

use super::Pipeline;
use super::reply_sink::ReplySink;
use super::sequence::ItemKind;
use crate::heavy_polls;
use crate::resp::transaction::{self, Exec, LateCommand};
use crate::safeguards::FrontSafeguards as _;

/// Whether a queued command may join a sequence, and its planning neither changes nor shows the connection or the node.
fn may_be_deferred(row: &Row) -> bool {
    use ServerCommand::{Echo, Ping, Publish};
    match row.run {
        Run::Server(command) => matches!(command, Echo | Ping | Publish(_)),
        _ => row.in_sequence,
    }
}

impl<O: ReplySink> Pipeline<'_, O> {
    /// Whether the queue has only the acknowledgements of an open transaction. They wait for the reply of its `EXEC`, so
    /// that one system call writes them all.
    #[inline]
    pub(super) fn awaits_exec(&self) -> bool {
        self.session.queue.is_some()
            && self
                .queue
                .back()
                .is_some_and(|last| matches!(last.reply, PendingReply::Ready(RespValue::Simple(_))))
    }

    /// Adds the transaction to the batch, as an item.
    pub(super) async fn defer_exec(&mut self) -> PendingReply {
        let mut exec = match self.plan_exec().await {
            Ok(exec) => exec,
            Err(refused) => return PendingReply::Ready(refused),
        };
        let steps = match &mut exec.operation {
            Some(Operation::Multi(multi)) => std::mem::take(&mut multi.steps),
            _ => Vec::new(),
        };
        self.add_item(steps, ItemKind::Exec(Box::new(exec)))
    }

    /// Whether the transaction may be planned before the earlier commands have run, and the later ones before it has.
    /// `is_last`: no further command has arrived.
    pub(super) fn may_defer_exec(&self, is_last: bool) -> bool {
        if is_last && self.steps.is_empty() {
            return false;
        }
        let Some(queue) = &self.session.queue else { return false };
        let keeps_session = self.session.watches.is_empty() && queue.rows().all(may_be_deferred);
        (keeps_session || is_disabled(Safeguard::SessionChangesRunAlone))
            && self.session.held_bytes() <= HEAVY_BYTES_MIN
            // The reads of a sequence count as uses of their keys.
            && (!self.session.no_touch || queue.has_writes())
            // `NOLOOP` pairs writes with their replies, and a transaction that fails has none.
            && self.session.tracking.as_ref().is_none_or(|tracking| !tracking.options.no_loop)
    }

    /// Runs the transaction after the earlier commands, and before any later one is dispatched.
    pub(super) async fn exec_now(&mut self) {
        let mut late = Vec::new();
        match self.commit(&mut late).await {
            RespValue::Array(replies) if !late.is_empty() => {
                Box::pin(self.run_after_commit(late, replies)).await;
            }
            reply => self.enqueue(PendingReply::Ready(reply)),
        }
    }

    /// Runs the transaction without the commands that follow its commit, and leaves those in `late`.
    async fn commit(&mut self, late: &mut Vec<LateCommand>) -> RespValue {
        if !self.steps.is_empty() {
            Box::pin(self.flush()).await;
        }
        self.session.end_burst();
        if let Err(error) = self.check_may_start() {
            self.session.discard();
            return error_reply(&error);
        }
        if self.session.held_bytes() > HEAVY_BYTES_MIN {
            heavy_polls::enter().await;
        }
        if let Some(check) = Exec::early_check(self.session) {
            let reply = Box::pin(self.run_exec(*check)).await;
            if !matches!(reply, RespValue::Array(_)) {
                self.session.discard();
                return reply;
            }
        }
        let database = self.session.database;
        let reply = match self.plan_exec().await {
            Ok(mut exec) => {
                *late = std::mem::take(&mut exec.late);
                self.run_exec(exec).await
            }
            Err(refused) => refused,
        };
        let reply = transaction::with_outcome(self.session, reply);
        // Planning has run any `SELECT` of the transaction. It stays only if the transaction was applied.
        if !matches!(reply, RespValue::Array(_)) {
            self.session.select(database);
        }
        reply
    }

    async fn plan_exec(&mut self) -> Result<Exec, RespValue> {
        let deadline = self.call().deadline;
        let exec = {
            let plan = pin!(Exec::of(self.resp, self.session, deadline));
            self.sink.write_during(plan).await?
        };
        if !exec.messages.is_empty() {
            drop(Box::pin(self.admit_pubsub(&exec.messages)).await?);
        }
        Ok(exec)
    }

    /// Runs a planned transaction as a request of its own.
    pub(super) async fn run_exec(&mut self, mut exec: Exec) -> RespValue {
        // The queued replies need no request, and must not name this one.
        let queue = std::mem::take(&mut self.queue);
        let command = std::mem::replace(&mut self.session.command, "exec");
        let answered = match exec.operation.take() {
            Some(operation) => Some(self.execute(operation).await),
            None => None,
        };
        self.queue = queue;
        self.session.command = command;
        self.finish_exec(exec, answered).await
    }

    pub(super) async fn finish_exec(
        &mut self,
        exec: Exec,
        answered: Option<Result<Response, Error>>,
    ) -> RespValue {
        let finish = pin!(exec.finish(&self.resp.front, answered, self.session));
        self.sink.write_during(finish).await
    }
}
