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
use raftcache_core::codec::resp::value::RespValue;
use raftcache_core::types::{Consistency, Error, Reason, ShardOp, TransactionStep};

use super::outlet::Outlet;
use super::parts::Work;
use super::pending::{Pending, lacking};
use super::plan::Plan;
use super::session::Session;
use super::shared::Resp;
use super::transaction::{self, Exec};
use super::turn::Turn;
use super::{dispatch, server};
use crate::front::front_end::Call;
use crate::front::socket::activity::Activity;
use crate::reply_budget::{Held, ReplyBudget, is_left_out};
use crate::runtime::clock::{Instant, now};
use crate::service::{Execute, Multi, Operation, Response};

pub(super) struct Pipeline<'a, S, O> {
    resp: &'a Resp<S>,
    session: &'a mut Session,
    outlet: &'a mut O,
    activity: Option<&'a Activity>,
    /// How long the current request has waited for the node. Time spent on this connection's own commands does not
    /// count.
    waited: Duration,
    /// Of the commands in `slots`, in their order.
    steps: Vec<TransactionStep>,
    /// The consistency of the reads in `steps`; `None` without reads.
    reads: Option<Consistency>,
    /// Commands whose replies are not encoded yet.
    slots: VecDeque<Slot>,
    /// Charges the results that wait for earlier ones. Once they are encoded, the sink counts them.
    held: Option<Held>,
}

/// The reply to a dispatched command, not yet encoded.
struct Slot {
    reply: Pending,
    /// The connection's protocol when the command was dispatched.
    protocol: Protocol,
    /// Suppressed by `CLIENT REPLY`.
    silent: bool,
    /// Empty if the command was refused.
    command: &'static str,
}

impl<'a, S: Execute, O: Outlet> Pipeline<'a, S, O> {
    pub(super) fn new(
        resp: &'a Resp<S>,
        session: &'a mut Session,
        outlet: &'a mut O,
        activity: Option<&'a Activity>,
        arrived: Instant,
    ) -> Self {
        let (steps, reads, slots) = (Vec::new(), None, VecDeque::new());
        let waited = now().saturating_duration_since(arrived);
        let held = activity.map(|activity| activity.replies().hold(0));
        Pipeline { resp, session, outlet, activity, waited, steps, reads, slots, held }
    }

    /// Executes the commands in order. Returns early if the output must drain first, or a command may have paused
    /// the others.
    pub(super) async fn run(&mut self, requests: &mut VecDeque<Parsed>) {
        let output_bytes_max = self.resp.front.limits.resp.output_size_max;
        while let Some(request) = requests.pop_front() {
            self.session.begin();
            let turn = dispatch::take_up(self.resp, self.session, request);
            self.turn(turn).await;
            self.session.end();
            if self.session.leaving {
                requests.clear();
            }
            // A reply that waits for no step is encoded at once, so that its bytes are counted.
            if self.steps.is_empty() {
                self.flush().await;
            }
            let yields = std::mem::take(&mut self.session.yields);
            let room = self.activity.is_none_or(|activity| activity.replies().has_room());
            if yields || self.outlet.len() > output_bytes_max || !(room || self.outlet.len() == 0) {
                break;
            }
        }
        self.flush().await;
    }

    async fn turn(&mut self, turn: Turn) {
        let reply = match turn {
            Turn::Reply(value) => {
                if is_long(&value) {
                    // Encoded at once, so that a thousand of them are not held at the same time.
                    self.flush().await;
                }
                Pending::Done(value)
            }
            Turn::Plan(plan, consistency) => self.plan(plan, consistency).await,
            Turn::Switch(switch) => {
                self.flush().await;
                Pending::Done(switch(self.session))
            }
            Turn::Watch(keys) => {
                self.flush().await;
                Pending::Done(Box::pin(self.watch(keys)).await)
            }
            Turn::Exec => {
                self.flush().await;
                Pending::Done(Box::pin(self.exec()).await)
            }
            Turn::Info(words) => {
                self.flush().await;
                Pending::Done(server::info(self.resp, &words))
            }
            Turn::Sleep(time) => {
                self.flush().await;
                self.outlet.during(tokio::time::sleep(time)).await;
                self.waited = Duration::ZERO;
                Pending::Done(RespValue::OK)
            }
        };
        let (protocol, silent) = (self.session.protocol, self.session.is_silent());
        let command = self.session.command;
        self.slots.push_back(Slot { reply, protocol, silent, command });
    }

    /// The reply budget of one request. Each request has its own, so work that outlives its deadline releases only
    /// its own reservation.
    fn room(&self, bytes_max: usize) -> ReplyBudget {
        let room = self.activity.map(|activity| activity.replies().room(bytes_max).waiting());
        room.unwrap_or_default()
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
        exec.show(answered, &mut self.session.usage)
    }

    /// Adds a data command's steps to the batch. A command that is its own operation is executed at once.
    async fn plan(&mut self, plan: Plan, consistency: Consistency) -> Pending {
        match plan {
            Plan::Reply(value) => Pending::Done(value),
            Plan::Step { step, render } => {
                self.make_way(std::slice::from_ref(&step), consistency).await;
                self.steps.push(step);
                Pending::One(render)
            }
            Plan::Steps { steps, render } => {
                self.make_way(&steps, consistency).await;
                let count = steps.len();
                self.steps.extend(steps);
                Pending::All(render, count)
            }
            Plan::Operation { operation, render } => {
                self.flush().await;
                Pending::Done(render(self.execute(operation).await))
            }
            Plan::Procedure(procedure) => {
                self.flush().await;
                let (call, room) = (self.call(), self.room(usize::MAX));
                let run = Box::pin(procedure.run(self.resp, call, &room));
                let done = self.outlet.during(run).await;
                self.waited = Duration::ZERO;
                Pending::Done(done)
            }
        }
    }

    /// A request has one read consistency, so the batch is flushed before a read with another.
    async fn make_way(&mut self, steps: &[TransactionStep], consistency: Consistency) {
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
        let mut work = Work::new(steps, self.slots.iter().map(|slot| slot.reply.steps()));
        let limits = &self.resp.front.limits;
        let output_bytes_max = limits.resp.output_size_max;
        let mut deadline = None;
        loop {
            self.show(&mut work);
            let Some(mut part) = work.next_part(&limits.commands, self.session.together) else {
                break;
            };
            if self.outlet.len() > output_bytes_max {
                // Even if draining fails, dispatched commands are answered.
                self.drain(output_bytes_max).await;
                deadline = None;
            }
            if !part.continues {
                deadline = None;
            }
            let until = *deadline.get_or_insert_with(|| self.call().deadline);
            // A command that shares the output with other replies is limited to `resp.output_size_max`.
            let alone = part.showing <= 1 && self.outlet.len() == 0;
            let bytes_max = match alone {
                true => limits.commands.reads_reply_size_max.saturating_sub(work.held_bytes()),
                false => output_bytes_max,
            };
            let room = self.room(bytes_max);
            let count = part.steps.len();
            let asked = self.together(std::mem::take(&mut part.steps));
            let results = match self.execute_until(asked, until, &room).await {
                Ok(Response::Multi(all)) if count > 1 => all,
                Ok(Response::Shard(one)) if count == 1 => vec![Ok(one)],
                Ok(_) => (0..count).map(|_| Err(lacking())).collect(),
                Err(error) => (0..count).map(|_| Err(error.clone())).collect(),
            };
            let Some(error) = work.note(&part, results) else {
                if part.showing == self.session.together {
                    self.session.together = self.session.together.saturating_mul(2);
                }
                continue;
            };
            self.show(&mut work);
            self.session.together = (part.showing / 2).max(1);
            deadline = None;
            if alone {
                room.refused(&error);
                work.give_up(1, &error);
                continue;
            }
            // Hold no budget while waiting for the client.
            drop(room);
            if !self.drain(0).await {
                // The node stops, or nobody reads the answers any more.
                work.give_up(usize::MAX, &Reason::Stopping.into());
            }
        }
        self.reads = None;
    }

    /// Encodes the finished replies at the front of the queue.
    fn show(&mut self, work: &mut Work) {
        while let Some(slot) = self.slots.front() {
            let results = match slot.reply.steps() {
                0 => Vec::new(),
                _ => match work.take_first() {
                    Some(results) => results,
                    None => break,
                },
            };
            let Some(Slot { reply, protocol, silent, command }) = self.slots.pop_front() else {
                break;
            };
            let value = reply.show(&mut results.into_iter());
            if !command.is_empty() && matches!(value, RespValue::Error(_)) {
                self.session.usage.of(command).failed += 1;
            }
            if !silent {
                self.outlet.put(value, protocol);
            }
        }
        if let Some(held) = &self.held {
            held.settle(work.held_bytes());
        }
    }

    /// Waits until at most `bytes_max` bytes of replies are unwritten.
    async fn drain(&mut self, bytes_max: usize) -> bool {
        self.session.listed.client.is_sent(self.outlet.len());
        let made = self.outlet.make_way(bytes_max, &self.session.listed.client.over).await;
        // Later commands have waited for their own client, not for the node.
        self.waited = Duration::ZERO;
        made
    }

    fn together(&self, mut steps: Vec<TransactionStep>) -> Operation {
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
        let room = self.room(usize::MAX);
        if self.outlet.len() > 0 {
            let (again, deadline) = (operation.clone(), self.call().deadline);
            match self.execute_until(operation, deadline, &room).await {
                Err(error) if is_left_out(&error) => {
                    self.drain(0).await;
                }
                done => return done,
            }
            return self.execute_alone(again, &room).await;
        }
        self.execute_alone(operation, &room).await
    }

    async fn execute_alone(
        &mut self,
        operation: Operation,
        room: &ReplyBudget,
    ) -> Result<Response, Error> {
        let deadline = self.call().deadline;
        let done = self.execute_until(operation, deadline, room).await;
        done.inspect_err(|error| room.refused(error))
    }

    async fn execute_until(
        &mut self,
        operation: Operation,
        deadline: Instant,
        room: &ReplyBudget,
    ) -> Result<Response, Error> {
        let kind = operation.kind();
        let call = Call { deadline, ..self.call() };
        // Pinned here: it takes kilobytes, and would be copied at each call that it is handed to.
        let run = std::pin::pin!(self.resp.front.run(kind, Ok((operation, None)), call, room));
        let result = self.outlet.during(run).await;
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
        RespValue::Verbatim(text) => text.len() > 4096,
        _ => false,
    }
}

#[cfg(test)]
pub(crate) mod tests;
