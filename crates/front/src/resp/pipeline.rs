//! Executes the commands that arrived together as one batch.
//!
//! The steps of consecutive commands become one request. The steps of one shard
//! run in order, and in one Raft entry if any of them writes. Scripts and transactions divide the batch into items,
//! which travel together too (`sequence`). A command that is its own operation, or must see the earlier effects
//! (`WATCH`), waits for the commands before it. Replies keep the order of the commands.
//! `crate::cross_shard` decides which requests also keep their order over shards. By default all do.

mod after_commit;
mod block;
mod channels;
mod configure;
mod exec;
mod feed_commands;
mod flush;
mod nested;
mod parts;
mod pop_delivery;
mod procedure;
mod replica_wait;
pub(super) mod reply_sink;
mod request;
mod request_length;
pub(super) mod script_calls;
mod scripts;
mod sequence;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use raftcache_base::auth::Credentials;
use raftcache_base::reply_budget::HeldReplyBytes;
use raftcache_core::codec::resp::encode::Protocol;
use raftcache_core::codec::resp::parse::Parsed;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::plan::Plan;
use raftcache_core::redis::plan::lowering::{Lowered, PendingReply};
use raftcache_core::redis::row::Row;
use raftcache_core::types::RespValue;
use raftcache_core::types::{Consistency, Error, Reason, TransactionStep};
use raftcache_service::ShardSpan;

use self::reply_sink::ReplySink;
use self::request_length::client_has_left;
use self::sequence::Item;
use super::action::{Action, SessionChange};
use super::session::Session;
use super::shared::Resp;
use super::{dispatch, server, transaction};
use crate::access::Authorization;
use crate::cross_shard::has_several_slots;
use crate::front_end::RequestContext;
use crate::socket::activity::Activity;
use crate::{acl_commands, heavy_polls};

pub(super) struct Pipeline<'a, O> {
    resp: &'a Resp,
    session: &'a mut Session,
    sink: &'a mut O,
    activity: Option<&'a Activity>,
    /// How long the current request has waited for the node. Time spent on this connection's own commands does not
    /// count.
    waited: Duration,
    /// The steps of the commands in `queue`, in their order.
    steps: Vec<TransactionStep>,
    /// The consistency of the reads in `steps`; `None` without reads.
    reads: Option<Consistency>,
    /// Commands whose replies are not encoded yet.
    queue: VecDeque<QueuedReply>,
    /// Divides `steps` and `queue`, up to the last script or transaction.
    items: VecDeque<Item>,
    /// The client has left while a request that may pop was waiting.
    has_left: bool,
    /// Items were dropped for that reason, so no further request may start.
    is_cut_off: bool,
    /// Charges the results that wait for earlier ones. Once they are encoded, the sink counts them.
    held: Option<HeldReplyBytes>,
    /// The next request is a later part of an admitted command.
    continues: bool,
    /// A command in `queue` has steps in several slots.
    has_split_command: bool,
    /// When the next request is atomic over several shards. Does not apply to a cluster client.
    span: ShardSpan,
    /// The number of commands behind the one that was dispatched last.
    behind: usize,
    /// The number of commands behind the last one that may have an effect.
    behind_last_effect: usize,
}

/// A busy connection keeps the lists of a batch for the next one, if they have room for at most so many commands.
pub(super) const KEPT_COMMANDS_MAX: usize = 4;

/// The empty lists that a pipeline leaves to the next one, so that a short batch allocates none.
#[derive(Default)]
pub(super) struct PipelineLists {
    steps: Vec<TransactionStep>,
    queue: VecDeque<QueuedReply>,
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
    in_sequence: bool,
    /// The number of commands behind this one.
    behind: usize,
}

impl<'a, O: ReplySink> Pipeline<'a, O> {
    #[inline]
    pub(super) fn new(
        resp: &'a Resp,
        session: &'a mut Session,
        sink: &'a mut O,
        activity: Option<&'a Activity>,
        waited: Duration,
    ) -> Self {
        let (steps, reads, queue) = (Vec::new(), None, VecDeque::new());
        Pipeline {
            resp,
            session,
            sink,
            activity,
            waited,
            steps,
            reads,
            queue,
            items: VecDeque::new(),
            has_left: false,
            is_cut_off: false,
            held: None,
            continues: false,
            has_split_command: false,
            span: ShardSpan::Needed,
            behind: 0,
            behind_last_effect: usize::MAX,
        }
    }

    /// Takes the lists that `end` has left. Call it before `run`.
    #[inline]
    pub(super) fn reuse(&mut self, lists: &mut PipelineLists) {
        std::mem::swap(&mut self.steps, &mut lists.steps);
        std::mem::swap(&mut self.queue, &mut lists.queue);
    }

    /// Leaves the lists to the next pipeline, unless they are large (INV-8).
    #[inline]
    pub(super) fn end(mut self, lists: &mut PipelineLists) {
        if self.steps.capacity().max(self.queue.capacity()) <= KEPT_COMMANDS_MAX
            && self.steps.is_empty()
            && self.queue.is_empty()
        {
            self.reuse(lists);
        }
    }

    /// Executes the commands in order. Returns early if the output must drain first, or a command may have paused
    /// the others.
    #[inline]
    pub(super) async fn run(&mut self, requests: &mut VecDeque<Parsed>) {
        let output_bytes_max = self.resp.front.limits.resp.output_size_max;
        let auth = self.resp.front.service.auth();
        self.steps.reserve_exact(requests.len());
        self.queue.reserve_exact(requests.len());
        while let Some(request) = requests.front() {
            if !self.items.is_empty() && self.acts_at_dispatch(request) {
                self.flush().await;
            }
            if !self.session.login.is_current(auth) {
                Box::pin(self.renew_login()).await;
            }
            self.session.begin();
            self.behind = requests.len() - 1;
            let waiting = self.dispatch(request);
            requests.pop_front();
            if let Some(action) = waiting {
                self.perform(*action, requests).await;
            }
            self.session.end();
            if let Some(tracking) = &mut self.session.tracking {
                self.session.yields |= tracking.ends_batch_before(requests.front());
            }
            if self.session.close_after_reply {
                requests.clear();
            }
            // A reply that waits for no step is encoded at once, so that its bytes are counted.
            if self.steps.is_empty() && !self.awaits_exec() {
                self.flush().await;
                self.settle_replies();
            }
            let yields = std::mem::take(&mut self.session.yields);
            let has_budget =
                || self.activity.is_none_or(|activity| activity.replies().has_capacity());
            if yields
                || self.sink.len() > output_bytes_max
                || !(self.sink.len() == 0 || has_budget())
            {
                break;
            }
        }
        self.flush().await;
        self.settle_replies();
    }

    /// The replies of all started commands are in the output.
    #[inline]
    fn settle_replies(&mut self) {
        self.sink.on_replies_put();
        if let Some(tracking) = &mut self.session.tracking {
            tracking.settle(self.resp.front.service.auth());
        }
    }

    /// Dispatches a command, and adds it to the batch if that needs no wait. Otherwise returns its action.
    fn dispatch(&mut self, request: &Parsed) -> Option<Box<Action>> {
        match dispatch::dispatch(self.resp, self.session, request) {
            Action::Plan(Plan::Step { step, render }, consistency)
                if self.try_join(std::slice::from_ref(&step), consistency) =>
            {
                if matches!(step, TransactionStep::Write(_)) {
                    self.behind_last_effect = self.behind;
                }
                self.steps.push(step);
                self.enqueue(PendingReply::One(render));
                None
            }
            // Such as `QUEUED`, which each command of a transaction gets.
            Action::Reply(status @ RespValue::Simple(_)) => {
                self.enqueue(PendingReply::Ready(status));
                None
            }
            action => Some(Box::new(action)),
        }
    }

    #[inline]
    async fn perform(&mut self, action: Action, requests: &mut VecDeque<Parsed>) {
        if may_have_effect(&action) {
            self.behind_last_effect = self.behind;
        }
        let reply = match action {
            Action::Reply(value) => {
                if is_long(&value) {
                    // Encoded at once, so that a thousand of them are not held at the same time.
                    self.flush().await;
                }
                PendingReply::Ready(value)
            }
            Action::Plan(plan, consistency) => self.plan(plan, consistency).await,
            Action::Block(command, row, args) => {
                heavy_polls::leave();
                PendingReply::Ready(Box::pin(self.block(command, row, &args)).await)
            }
            Action::Switch(switch) => {
                self.flush().await;
                PendingReply::Ready(switch(self.session))
            }
            Action::LogIn(credentials, then) => {
                PendingReply::Ready(Box::pin(self.log_in(*credentials, then)).await)
            }
            Action::Acl(row, args) => PendingReply::Ready(Box::pin(self.acl(row, &args)).await),
            Action::Configure(change) => {
                PendingReply::Ready(Box::pin(self.configure(&change)).await)
            }
            Action::ResetStatistics => {
                self.flush().await;
                let reset = Box::pin(server::reset_statistics(self.resp, self.session));
                PendingReply::Ready(self.sink.write_during(reset).await)
            }
            Action::Watch(keys) => {
                self.flush().await;
                PendingReply::Ready(Box::pin(self.watch(keys)).await)
            }
            Action::Exec => match self.may_defer_exec(requests.is_empty()) {
                true => Box::pin(self.defer_exec()).await,
                false => return Box::pin(self.exec_now()).await,
            },
            Action::PubSub(action) => return Box::pin(self.pubsub(action, requests)).await,
            Action::Info(args) => {
                self.flush().await;
                self.session.publish_errors();
                let info = Box::pin(server::info(self.resp, &args));
                PendingReply::Ready(self.sink.write_during(info).await)
            }
            Action::Wait(row, args) => {
                PendingReply::Ready(Box::pin(self.wait_for_replicas(row, &args)).await)
            }
            Action::AskPeers(command) => self.stand_by(command.run(self.resp).boxed()).await,
            Action::Purge => self.stand_by(server::purge(self.resp).map(ok).boxed()).await,
            Action::Sleep(time) => {
                self.stand_by(async move { tokio::time::sleep(time).await }.map(ok).boxed()).await
            }
        };
        self.enqueue(reply);
    }

    /// Holds up this connection alone, after the earlier commands.
    async fn stand_by(&mut self, wait: BoxFuture<'_, RespValue>) -> PendingReply {
        self.flush().await;
        self.session.batch_permit = None;
        let reply = self.sink.write_during(wait).await;
        self.waited = Duration::ZERO;
        PendingReply::Ready(reply)
    }

    #[inline]
    fn enqueue(&mut self, reply: PendingReply) {
        let (protocol, silent) = (self.session.protocol, self.session.is_silent());
        let command = self.session.command;
        let behind = self.behind;
        let in_sequence = self.session.in_sequence || matches!(reply, PendingReply::Ready(_));
        self.queue.push_back(QueuedReply { reply, protocol, silent, command, in_sequence, behind });
    }

    async fn renew_login(&mut self) {
        self.flush().await;
        self.session.login.renew(self.resp.front.service.auth(), self.activity).await;
    }

    /// Finishes the earlier commands. Returns the error reply if that has outdated the check of the current one.
    async fn wait_for_earlier(&mut self) -> Option<RespValue> {
        self.flush().await;
        self.check_may_start().err().map(|error| error_reply(&error))
    }

    /// Refuses a request if its commands were checked against outdated users, or would run without earlier ones.
    #[inline]
    fn check_may_start(&self) -> Result<(), Error> {
        if self.is_cut_off {
            return Err(Reason::DeadlineBeforePropose.into());
        }
        self.session.login.check_not_outdated(&*self.resp.front.service)
    }

    async fn log_in(&mut self, credentials: Credentials, then: SessionChange) -> RespValue {
        self.flush().await;
        // Failures are slow, and a connection that is closed must not work through a pipeline of them.
        self.session.yields = true;
        self.session.batch_permit = None;
        let log_in = self.session.login.log_in(self.resp.front.service.auth(), credentials);
        match self.sink.write_during(log_in).await {
            Ok(()) => then(self.session),
            Err(error) => error_reply(&error),
        }
    }

    async fn acl(&mut self, row: &Row, args: &[Bytes]) -> RespValue {
        if let Some(refused) = self.wait_for_earlier().await {
            return refused;
        }
        let (login, deadline) = (&self.session.login, self.call().deadline);
        let run = acl_commands::run(
            &*self.resp.front.service,
            row,
            args,
            (login.user(), login.requester(false)),
            deadline,
        );
        self.waited = Duration::ZERO;
        let run = Box::pin(self.sink.write_during(run));
        let reply = match row.name {
            "acl|setuser" => login.spare_during(self.resp.front.service.auth(), run).await,
            _ => run.await,
        };
        reply.unwrap_or_else(|error| error_reply(&error))
    }

    async fn watch(&mut self, keys: Vec<Bytes>) -> RespValue {
        match transaction::watch(self.session, keys) {
            Ok((keys, operation)) => {
                let read = self.execute(operation).await;
                transaction::watched(self.session, keys, read)
            }
            Err(refused) => refused,
        }
    }

    /// Adds a data command's steps to the batch. A command that is its own operation is executed at once.
    #[inline]
    async fn plan(&mut self, plan: Plan, consistency: Consistency) -> PendingReply {
        // A request has one read consistency, so the batch is flushed before a read with another.
        while !self.try_join(plan.steps(), consistency) {
            self.flush().await;
        }
        self.has_split_command |= has_several_slots(plan.steps());
        match plan.lower(&mut self.steps) {
            Lowered::Joined(reply) => reply,
            Lowered::Script(script) => Box::pin(self.script(script)).await,
            Lowered::Operation(operation, render) => {
                self.flush().await;
                PendingReply::Ready(render(self.execute(operation).await))
            }
            Lowered::Procedure(procedure) => {
                if let Some(refused) = self.wait_for_earlier().await {
                    return PendingReply::Ready(refused);
                }
                // Its reply may wait for those of other clients.
                self.session.batch_permit = None;
                let authorization = Authorization::Checked(self.session.login.user());
                let client = Some(&*self.session.registration.client as _);
                let (call, budget) = (
                    RequestContext { authorization, client, ..self.call() },
                    self.reply_budget(usize::MAX).queueing(),
                );
                let mut run = Box::pin(procedure::run(procedure, self.resp, call, &budget));
                let done = self.sink.unless_gone(run.as_mut(), || true, self.behind == 0).await;
                self.waited = Duration::ZERO;
                PendingReply::Ready(done.unwrap_or_else(|| error_reply(&client_has_left())))
            }
        }
    }

    /// Whether the steps may join the batch. If so, their reads set its consistency.
    fn try_join(&mut self, steps: &[TransactionStep], consistency: Consistency) -> bool {
        let writes = |step: &TransactionStep| step.write().is_some();
        // A read that shares a log entry with a write would count as a use of its key.
        if self.session.no_touch
            && self.steps.last().zip(steps.first()).is_some_and(|(a, b)| writes(a) != writes(b))
        {
            return false;
        }
        steps.iter().all(writes) || *self.reads.get_or_insert(consistency) == consistency
    }
}

fn ok((): ()) -> RespValue {
    RespValue::OK
}

/// False if a client may safely send the command twice.
fn may_have_effect(action: &Action) -> bool {
    match action {
        Action::Reply(_) | Action::Plan(Plan::Reply(_), _) => false,
        Action::Plan(plan @ (Plan::Step { .. } | Plan::Steps { .. }), _) => {
            plan.steps().iter().any(|step| step.write().is_some())
        }
        _ => true,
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
