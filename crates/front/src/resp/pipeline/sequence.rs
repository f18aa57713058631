//! Sends the scripts and transactions of a pipeline, and the commands between them, together
//! (docs/adr/0013-scripts.md).
//!
//! An *item* is a script, a transaction, or the adjacent other commands. `backlog` chooses the items of the next request.
//! A shard runs a prefix of them, and says what becomes of the next one. One request is in flight at a time.
//!
//! The reply is remembered even if the prefix is empty, so a retry never runs more items. The counters of operations
//! count an item again when it is sent again, but rate limits do not.
//!
//! Besides those that `backlog` explains, these items always run alone:
//!
//! | item | reason |
//! | --- | --- |
//! | a transaction with watches or a server command | Its outcome decides later plans, or it shows the connection. |
//! | reads after `READONLY` or `CLIENT NO-TOUCH`, `OBJECT FREQ` | Overlays are at the leader, with no eviction order. |
//! | an item without a script that returns over 64 KiB | The log would carry its reply. |

mod backlog;

use std::iter::{empty, once, repeat};
use std::mem::take;

use raftcache_base::runtime::clock::now;
use raftcache_core::codec::resp::parse::Parsed;
use raftcache_core::redis::command_table;
use raftcache_core::redis::plan::lowering::{PendingReply, missing_result};
use raftcache_core::redis::pubsub::{ChannelMessage, detach_messages};
use raftcache_core::redis::row::Run;
use raftcache_core::redis::server::ServerCommand;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::commands::PrefixEnd;
use raftcache_core::types::limits::{BATCH_BYTES_MAX, SEQUENCE_REPLY_BYTES_MAX};
use raftcache_core::types::script::ScriptSha;
use raftcache_core::types::{Error, Outcome, Reason, RespValue, ShardAnswer, TransactionStep};
use raftcache_service::{Operation, Response};

use self::backlog::{Backlog, as_script};
pub(super) use self::backlog::{Item, ItemKind};
use super::Pipeline;
use super::reply_sink::ReplySink;
use crate::publishing::follow_first_attempt;
use crate::safeguards::FrontSafeguards as _;

type StepResult = Result<ShardAnswer, Error>;

impl<O: ReplySink> Pipeline<'_, O> {
    /// Adds the current command to the batch, as an item. Returns the placeholder of its reply, which must be enqueued.
    pub(super) fn add_item(
        &mut self,
        steps: impl IntoIterator<Item = TransactionStep>,
        kind: ItemKind,
    ) -> PendingReply {
        if self.steps.len() > self.items.back().map_or(0, |last| last.steps.end) {
            self.end_commands();
        }
        self.steps.extend(steps);
        self.end_item(kind, self.queue.len() + 1);
        PendingReply::Ready(RespValue::Null)
    }

    fn end_commands(&mut self) {
        let has_split_command = take(&mut self.has_split_command);
        let kind = ItemKind::Commands { reads: self.reads.take(), has_split_command };
        self.end_item(kind, self.queue.len());
    }

    fn end_item(&mut self, kind: ItemKind, replies_end: usize) {
        let last = self.items.back();
        let steps = last.map_or(0, |last| last.steps.end)..self.steps.len();
        let replies = last.map_or(0, |last| last.replies.end)..replies_end;
        self.items.push_back(Item { kind, steps, replies });
    }

    /// Executes a batch that has items, and encodes the replies.
    pub(super) async fn flush_items(&mut self) {
        if self.items.back().is_some_and(|last| last.replies.end < self.queue.len()) {
            self.end_commands();
        }
        let mut backlog =
            Backlog::new(take(&mut self.items), take(&mut self.steps), take(&mut self.queue));
        let command = self.session.command;
        while !backlog.is_empty() {
            let has_left = self.has_left && !is_disabled(Safeguard::NoPopAfterLeaving);
            match backlog.next_count(self.resp, self.session, has_left) {
                0 => {
                    // No later command may run without these.
                    self.is_cut_off = true;
                    self.session.close_after_reply = true;
                    self.fail(&mut backlog, usize::MAX, &Reason::DeadlineBeforePropose.into()).await
                }
                1 => self.run_alone(&mut backlog).await,
                count => self.run_sequence(&mut backlog, count).await,
            }
            self.sink.charge();
            self.sink.on_replies_put();
            self.publish_messages(&mut backlog.messages).await;
            if !backlog.is_empty() {
                self.before_next_request(&mut backlog).await;
            }
        }
        self.session.command = command;
    }

    /// Waits for a slow client, and refuses the remaining items if their user may have lost rights.
    async fn before_next_request(&mut self, backlog: &mut Backlog) {
        let output_bytes_max = self.resp.front.limits.resp.output_size_max;
        if self.sink.len() > output_bytes_max && !self.drain(output_bytes_max).await {
            self.has_left = true;
        }
        let (login, auth) = (&self.session.login, self.resp.front.service.auth());
        if !login.is_current(auth) && !Box::pin(login.has_kept_rights(auth, self.activity)).await {
            self.fail(backlog, usize::MAX, &Reason::ScriptNotRun.into()).await;
        }
    }

    /// Whether a command must wait for the items before it, because its dispatch already changes or shows the connection
    /// or the node.
    pub(super) fn acts_at_dispatch(&self, request: &Parsed) -> bool {
        use ServerCommand::{Echo, Multi, Ping, Select};
        let (Parsed::Arguments(args), None) = (request, &self.session.queue) else { return false };
        let Some(Ok(row)) = command_table::resolve(args) else { return false };
        let Run::Server(command) = row.run else { return false };
        !matches!(command, Echo | Multi | Ping | Select) && row.name != "client|caching"
    }

    /// Counts `steps` against the rate limits, which have seen only the first item of a sequence.
    fn charge_later_items(&self, steps: usize) {
        if let Some(shedder) = self.resp.front.service.shedder().filter(|_| steps > 0) {
            let address = self.activity.and_then(|of| Some(of.client.address.get()?.ip()));
            shedder.charge_later_items(steps, self.session.login.user(), address, now());
        }
    }

    async fn run_sequence(&mut self, backlog: &mut Backlog, count: usize) {
        let budget = self.reply_budget(self.resp.front.limits.resp.output_size_max).reading_ahead();
        self.session.command = backlog.command(count);
        let error = match self.execute_until(backlog.sequence(count), &mut None, &budget).await {
            Ok(Response::Multi(results)) => {
                return self.finish_prefix(backlog, count, results).await;
            }
            Ok(_) => missing_result(),
            // No attempt can still apply (INV-5). The cause may concern only some of the items.
            Err(error) if error.outcome() == Outcome::Rejected => return backlog.separate(count),
            Err(error) => error,
        };
        let count = if is_disabled(Safeguard::UnknownCoversSequence) { 1 } else { count };
        self.fail(backlog, count, &error).await;
    }

    /// Answers the items that ran, of the `count` that were sent. The service has checked that the results fit them.
    async fn finish_prefix(
        &mut self,
        backlog: &mut Backlog,
        count: usize,
        mut results: Vec<StepResult>,
    ) {
        let end = PrefixEnd::from(results.pop().unwrap_or_else(|| Err(missing_result())));
        let mut results = results.into_iter();
        let mut done = 0;
        while results.len() > 0
            && let Some(item) = backlog.pop(&mut self.queue, drop)
        {
            self.finish(item, Ok(&mut results), &mut backlog.messages).await;
            if done == 0 {
                self.charge_later_items(results.len());
            }
            done += 1;
        }
        backlog.on_prefix(done, count);
        match end {
            PrefixEnd::Continue => {}
            PrefixEnd::RunAlone => backlog.on_run_alone(),
            PrefixEnd::Stopped(error) => {
                let stopped = if is_disabled(Safeguard::OwnItemLimits) { count - done } else { 1 };
                self.fail(backlog, stopped, &error).await;
            }
        }
    }

    /// Gives the first `count` items an error.
    async fn fail(&mut self, backlog: &mut Backlog, count: usize, error: &Error) {
        for _ in 0..count {
            let Some(item) = backlog.pop(&mut self.queue, drop) else { return };
            self.finish(item, Err::<&mut std::iter::Empty<_>, _>(error), &mut backlog.messages)
                .await;
        }
    }

    /// Runs the first item as a request of its own.
    async fn run_alone(&mut self, backlog: &mut Backlog) {
        let Some(item) = backlog.pop(&mut self.queue, |step| self.steps.push(step)) else { return };
        match item.kind {
            ItemKind::Commands { reads, has_split_command } => {
                self.reads = reads;
                self.has_split_command = has_split_command;
                self.flush_commands().await;
            }
            ItemKind::Script(_) => {
                self.encode_earlier();
                let steps = take(&mut self.steps);
                let sha = steps.first().and_then(as_script).map(|script| script.source.sha);
                let result =
                    self.execute(self.join_steps(steps)).await.and_then(Response::into_shard);
                self.note_reply_size(sha, &result);
                self.finish(item, Ok(&mut once(result)), &mut backlog.messages).await;
            }
            ItemKind::Exec(mut exec) => {
                if let Some(Operation::Multi(multi)) = &mut exec.operation {
                    multi.steps = take(&mut self.steps);
                }
                let reply = self.run_exec(*exec).await;
                self.encode_item(reply);
            }
        }
    }

    /// Keeps a script out of sequences while its replies are too large for one. There it would run in vain.
    fn note_reply_size(&mut self, script: Option<ScriptSha>, result: &StepResult) {
        let Ok(ShardAnswer::Written(reply)) = result else { return };
        if reply.payload_bytes() > SEQUENCE_REPLY_BYTES_MAX - BATCH_BYTES_MAX {
            self.session.large_reply_script = script;
        } else if self.session.large_reply_script == script {
            self.session.large_reply_script = None;
        }
    }

    /// Encodes the replies of an item, which are in the queue. Adds the messages of a script to `messages`.
    async fn finish(
        &mut self,
        item: Item,
        results: Result<&mut impl Iterator<Item = StepResult>, &Error>,
        messages: &mut Vec<ChannelMessage>,
    ) {
        let results = results.map_err(Error::clone);
        match item.kind {
            ItemKind::Commands { .. } => match results {
                Ok(results) => self.encode_all(results),
                Err(error) => self.encode_all(&mut repeat(Err(error))),
            },
            ItemKind::Script(render) => {
                let reply = render(results.and_then(|all| all.next().ok_or_else(missing_result)?));
                if let Some(tracking) = &self.session.tracking {
                    tracking.on_script_reply(&reply, self.resp.front.service.auth());
                }
                follow_first_attempt(self.resp.front.service.broker(), &reply).await;
                self.encode_item(detach_messages(reply, messages));
            }
            ItemKind::Exec(exec) => {
                let response =
                    results.map(|all| Response::Multi(all.take(item.steps.len()).collect()));
                self.encode_earlier();
                self.publish_messages(messages).await;
                let reply = self.finish_exec(*exec, Some(response)).await;
                self.encode_item(reply);
            }
        }
    }

    /// Publishes the messages of committed scripts. Their replies are not written before that.
    async fn publish_messages(&mut self, messages: &mut Vec<ChannelMessage>) {
        if let Some(broker) = self.resp.front.service.broker().filter(|_| !messages.is_empty()) {
            Box::pin(broker.publish(&take(messages))).await;
        }
    }

    /// Encodes the replies before that of a script or a transaction. They need no results.
    fn encode_earlier(&mut self) {
        while self.queue.len() > 1 {
            self.encode_first(&mut empty());
        }
        self.sink.charge();
    }

    /// Encodes the queue, with `reply` in the place of the item's placeholder.
    fn encode_item(&mut self, reply: RespValue) {
        if let Some(placeholder) = self.queue.back_mut() {
            placeholder.reply = PendingReply::Ready(reply);
        }
        self.encode_all(&mut empty());
    }

    fn encode_all(&mut self, results: &mut impl Iterator<Item = StepResult>) {
        while !self.queue.is_empty() {
            self.encode_first(results);
        }
    }
}
