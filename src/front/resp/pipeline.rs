//! Executes the commands that arrived together as one batch.
//!
//! The steps of consecutive commands become one request, which the service splits by shard. The steps of one shard
//! run in order, and in one Raft entry if any of them writes. A command that is its own operation, or must see the
//! earlier effects (`EXEC`, `WATCH`), waits for the commands before it. Replies keep the order of the commands.
//!
//! A value is charged to the reply budget before it is read. If the budget is exhausted, the connection waits until
//! its client has read the earlier replies, and retries. A command is refused only if it still does not fit.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use raftcache_core::codec::resp::encode::Protocol;
use raftcache_core::codec::resp::parse::Parsed;
use raftcache_core::types::RespValue;
use raftcache_core::types::{Consistency, Error, Reason, ShardOp, TransactionStep};

use super::action::Action;
use super::parts::StepBatch;
use super::pending::{PendingReply, missing_result};
use super::plan::Plan;
use super::reply_sink::ReplySink;
use super::session::Session;
use super::shared::Resp;
use super::transaction::{self, Exec};
use super::{dispatch, server};
use crate::front::front_end::Call;
use crate::front::socket::activity::Activity;
use crate::reply_budget::{HeldReplyBytes, ReplyBudget, is_over_budget};
use crate::runtime::clock::{Instant, now};
use crate::service::{Execute, Multi, Operation, Response};

pub(super) struct Pipeline<'a, S, O> {
    resp: &'a Resp<S>,
    session: &'a mut Session,
    sink: &'a mut O,
    activity: Option<&'a Activity>,
    /// How long the current request has waited for the node. Time spent on this connection's own commands does not
    /// count.
    waited: Duration,
    /// Of the commands in `queue`, in their order.
    steps: Vec<TransactionStep>,
    /// The consistency of the reads in `steps`; `None` without reads.
    reads: Option<Consistency>,
    /// Commands whose replies are not encoded yet.
    queue: VecDeque<QueuedReply>,
    /// Charges the results that wait for earlier ones. Once they are encoded, the sink counts them.
    held: Option<HeldReplyBytes>,
}

/// The reply to a dispatched command, not yet encoded.
struct QueuedReply {
    reply: PendingReply,
    /// The connection's protocol when the command was dispatched.
    protocol: Protocol,
    /// Suppressed by `CLIENT REPLY`.
    silent: bool,
    /// Empty if the command was refused.
    command: &'static str,
}

impl<'a, S: Execute, O: ReplySink> Pipeline<'a, S, O> {
    pub(super) fn new(
        resp: &'a Resp<S>,
        session: &'a mut Session,
        sink: &'a mut O,
        activity: Option<&'a Activity>,
        arrived: Instant,
    ) -> Self {
        let (steps, reads, queue) = (Vec::new(), None, VecDeque::new());
        let waited = now().saturating_duration_since(arrived);
        let held = activity.map(|activity| activity.replies().hold(0));
        Pipeline { resp, session, sink, activity, waited, steps, reads, queue, held }
    }

    /// Executes the commands in order. Returns early if the output must drain first, or a command may have paused
    /// the others.
    pub(super) async fn run(&mut self, requests: &mut VecDeque<Parsed>) {
        let output_bytes_max = self.resp.front.limits.resp.output_size_max;
        while let Some(request) = requests.pop_front() {
            self.session.begin();
            let action = dispatch::dispatch(self.resp, self.session, request);
            self.perform(action).await;
            self.session.end();
            if self.session.close_after_reply {
                requests.clear();
            }
            // A reply that waits for no step is encoded at once, so that its bytes are counted.
            if self.steps.is_empty() {
                self.flush().await;
            }
            let yields = std::mem::take(&mut self.session.yields);
            let has_budget = self.activity.is_none_or(|activity| activity.replies().has_capacity());
            if yields || self.sink.len() > output_bytes_max || !(has_budget || self.sink.len() == 0)
            {
                break;
            }
        }
        self.flush().await;
    }

    async fn perform(&mut self, action: Action) {
        let reply = match action {
            Action::Reply(value) => {
                if is_long(&value) {
                    // Encoded at once, so that a thousand of them are not held at the same time.
                    self.flush().await;
                }
                PendingReply::Ready(value)
            }
            Action::Plan(plan, consistency) => self.plan(plan, consistency).await,
            Action::Switch(switch) => {
                self.flush().await;
                PendingReply::Ready(switch(self.session))
            }
            Action::Watch(keys) => {
                self.flush().await;
                PendingReply::Ready(Box::pin(self.watch(keys)).await)
            }
            Action::Exec => {
                self.flush().await;
                PendingReply::Ready(Box::pin(self.exec()).await)
            }
            Action::Info(args) => {
                self.flush().await;
                PendingReply::Ready(server::info(self.resp, &args))
            }
            Action::Sleep(time) => {
                self.flush().await;
                self.sink.write_during(tokio::time::sleep(time)).await;
                self.waited = Duration::ZERO;
                PendingReply::Ready(RespValue::OK)
            }
        };
        let (protocol, silent) = (self.session.protocol, self.session.is_silent());
        let command = self.session.command;
        self.queue.push_back(QueuedReply { reply, protocol, silent, command });
    }

    /// The reply budget of one request. Each request has its own, so work that outlives its deadline releases only
    /// its own reservation.
    fn reply_budget(&self, bytes_max: usize) -> ReplyBudget {
        let budget = self.activity.map(|activity| activity.replies().budget(bytes_max).waiting());
        budget.unwrap_or_default()
    }

    async fn watch(&mut self, keys: Vec<Bytes>) -> RespValue {
        let operations_max = self.resp.front.limits.commands.transaction_operations_max;
        match transaction::watch(self.session, keys, operations_max) {
            Ok((keys, operation)) => {
                let read = self.execute(operation).await;
                transaction::watched(self.session, keys, read)
            }
            Err(refused) => refused,
        }
    }

    async fn exec(&mut self) -> RespValue {
        let mut exec = match Exec::of(self.resp, self.session) {
            Ok(exec) => exec,
            Err(refused) => return refused,
        };
        let answered = match exec.operation.take() {
            Some(operation) => Some(self.execute(operation).await),
            None => None,
        };
        exec.render(answered, &mut self.session.usage)
    }

    /// Adds a data command's steps to the batch. A command that is its own operation is executed at once.
    async fn plan(&mut self, plan: Plan, consistency: Consistency) -> PendingReply {
        match plan {
            Plan::Reply(value) => PendingReply::Ready(value),
            Plan::Step { step, render } => {
                self.set_read_consistency(std::slice::from_ref(&step), consistency).await;
                self.steps.push(step);
                PendingReply::One(render)
            }
            Plan::Steps { steps, render } => {
                self.set_read_consistency(&steps, consistency).await;
                let count = steps.len();
                self.steps.extend(steps);
                PendingReply::All(render, count)
            }
            Plan::Operation { operation, render } => {
                self.flush().await;
                PendingReply::Ready(render(self.execute(operation).await))
            }
            Plan::Procedure(procedure) => {
                self.flush().await;
                let (call, budget) = (self.call(), self.reply_budget(usize::MAX));
                let run = Box::pin(procedure.run(self.resp, call, &budget));
                let done = self.sink.write_during(run).await;
                self.waited = Duration::ZERO;
                PendingReply::Ready(done)
            }
        }
    }

    /// A request has one read consistency, so the batch is flushed before a read with another.
    async fn set_read_consistency(&mut self, steps: &[TransactionStep], consistency: Consistency) {
        if !steps.iter().any(|step| matches!(step, TransactionStep::Read(_))) {
            return;
        }
        if self.reads.is_some_and(|reads| reads != consistency) {
            self.flush().await;
        }
        self.reads = Some(consistency);
    }

    /// Executes the batched steps and encodes the replies. Each part gets a new deadline unless it continues a
    /// command, so a command has one deadline however many parts it takes.
    async fn flush(&mut self) {
        let steps = std::mem::take(&mut self.steps);
        let mut work = StepBatch::new(steps, self.queue.iter().map(|queued| queued.reply.steps()));
        let limits = &self.resp.front.limits;
        let output_bytes_max = limits.resp.output_size_max;
        let mut deadline = None;
        loop {
            self.encode_ready(&mut work);
            let Some(mut part) = work.next_part(&limits.commands, self.session.value_replies_max)
            else {
                break;
            };
            if self.sink.len() > output_bytes_max {
                // Even if draining fails, dispatched commands are answered.
                self.drain(output_bytes_max).await;
                deadline = None;
            }
            if !part.continues {
                deadline = None;
            }
            let until = *deadline.get_or_insert_with(|| self.call().deadline);
            // A command that shares the output with other replies is limited to `resp.output_size_max`.
            let alone = part.value_replies <= 1 && self.sink.len() == 0;
            let bytes_max = match alone {
                true => limits.commands.reads_reply_size_max.saturating_sub(work.held_bytes()),
                false => output_bytes_max,
            };
            let budget = self.reply_budget(bytes_max);
            let count = part.steps.len();
            let operation = self.join_steps(std::mem::take(&mut part.steps));
            let results = match self.execute_until(operation, until, &budget).await {
                Ok(Response::Multi(all)) if count > 1 => all,
                Ok(Response::Shard(one)) if count == 1 => vec![Ok(one)],
                Ok(_) => (0..count).map(|_| Err(missing_result())).collect(),
                Err(error) => (0..count).map(|_| Err(error.clone())).collect(),
            };
            let Some(error) = work.record(&part, results) else {
                if part.value_replies == self.session.value_replies_max {
                    self.session.value_replies_max =
                        self.session.value_replies_max.saturating_mul(2);
                }
                continue;
            };
            self.encode_ready(&mut work);
            self.session.value_replies_max = (part.value_replies / 2).max(1);
            deadline = None;
            if alone {
                budget.refused(&error);
                work.fail_first(1, &error);
                continue;
            }
            // Hold no budget while waiting for the client.
            drop(budget);
            if !self.drain(0).await {
                // The node stops, or nobody reads the answers any more.
                work.fail_first(usize::MAX, &Reason::Stopping.into());
            }
        }
        self.reads = None;
    }

    /// Encodes the finished replies at the front of the queue.
    fn encode_ready(&mut self, work: &mut StepBatch) {
        while let Some(queued) = self.queue.front() {
            let results = match queued.reply.steps() {
                0 => Vec::new(),
                _ => match work.take_first() {
                    Some(results) => results,
                    None => break,
                },
            };
            let Some(QueuedReply { reply, protocol, silent, command }) = self.queue.pop_front()
            else {
                break;
            };
            let value = reply.render(&mut results.into_iter());
            if !command.is_empty() && matches!(value, RespValue::Error(_)) {
                self.session.usage.of(command).failed += 1;
            }
            if !silent {
                self.sink.put(value, protocol);
            }
        }
        if let Some(held) = &self.held {
            held.resize(work.held_bytes());
        }
    }

    /// Waits until at most `bytes_max` bytes of replies are unwritten.
    async fn drain(&mut self, bytes_max: usize) -> bool {
        self.session.registration.client.set_output_bytes(self.sink.len());
        let drained =
            self.sink.drain_to(bytes_max, &self.session.registration.client.closing).await;
        // Later commands have waited for their own client, not for the node.
        self.waited = Duration::ZERO;
        drained
    }

    fn join_steps(&self, mut steps: Vec<TransactionStep>) -> Operation {
        let consistency = self.reads.unwrap_or_default();
        match (steps.pop(), steps.is_empty()) {
            (Some(TransactionStep::Write(command)), true) => command.into(),
            (Some(TransactionStep::Read(query)), true) => {
                ShardOp::Read { query, consistency }.into()
            }
            (last, _) => {
                steps.extend(last);
                let watches = Vec::new();
                Operation::Multi(Multi { steps, atomic: false, watches, consistency })
            }
        }
    }

    /// Runs one operation. If its reply does not fit the budget, drains the output and retries once.
    async fn execute(&mut self, operation: Operation) -> Result<Response, Error> {
        let budget = self.reply_budget(usize::MAX);
        if self.sink.len() > 0 {
            let (again, deadline) = (operation.clone(), self.call().deadline);
            match self.execute_until(operation, deadline, &budget).await {
                Err(error) if is_over_budget(&error) => {
                    self.drain(0).await;
                }
                done => return done,
            }
            return self.execute_alone(again, &budget).await;
        }
        self.execute_alone(operation, &budget).await
    }

    async fn execute_alone(
        &mut self,
        operation: Operation,
        budget: &ReplyBudget,
    ) -> Result<Response, Error> {
        let deadline = self.call().deadline;
        let done = self.execute_until(operation, deadline, budget).await;
        done.inspect_err(|error| budget.refused(error))
    }

    async fn execute_until(
        &mut self,
        operation: Operation,
        deadline: Instant,
        budget: &ReplyBudget,
    ) -> Result<Response, Error> {
        let kind = operation.kind();
        let call = Call { deadline, ..self.call() };
        // Pinned here: it takes kilobytes, and would be copied at each call that it is handed to.
        let run = std::pin::pin!(self.resp.front.run(kind, Ok((operation, None)), call, budget));
        let result = self.sink.write_during(run).await;
        // Later commands have waited for this one, not for the node.
        self.waited = Duration::ZERO;
        result
    }

    fn call(&self) -> Call<'a> {
        let at = now();
        let arrived = at.checked_sub(self.waited).unwrap_or(at);
        let deadline = self.resp.front.deadline(arrived, None);
        Call { arrived, deadline, trace: None, activity: self.activity }
    }
}

fn is_long(value: &RespValue) -> bool {
    match value {
        RespValue::Array(items) | RespValue::Set(items) | RespValue::Push(items) => {
            items.len() > 16
        }
        RespValue::Map(items) => items.len() > 16,
        RespValue::Bulk(text) => text.len() > 4096,
        RespValue::Verbatim(_, text) => text.len() > 4096,
        _ => false,
    }
}

#[cfg(test)]
pub(crate) mod tests;
