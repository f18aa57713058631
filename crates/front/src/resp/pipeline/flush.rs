//! Executes the batched steps of a pipeline in parts, and encodes their replies in order.
//!
//! A value is charged to the reply budget before it is read. If the budget is exhausted, the connection waits until
//! its client has read the earlier replies, and retries. If the replies of other connections still fill the budget, it
//! waits for those. A command is refused only if its reply exceeds a limit by itself.

use std::iter::once;

use raftcache_base::reply_budget::ReplyBudget;
use raftcache_core::redis::plan::lowering::missing_result;
use raftcache_core::redis::pops::steps_deliver;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{
    Error, Reason, RespValue, RetryRule, ShardAnswer, ShardOp, TransactionStep,
};
use raftcache_service::{Multi, MultiKind, Operation, Response, ShardSpan, Shedder};

use super::request::OverBudget;
use super::{Pipeline, QueuedReply};
use crate::resp::pipeline::parts::{Part, StepBatch};
use crate::resp::pipeline::reply_sink::ReplySink;
use crate::resp::redirect::is_cluster_client;
use crate::safeguards::FrontSafeguards as _;

/// The replies of one request with pops should fit a socket that is just writable.
const POP_PART_BYTES: usize = 128 * 1024;
/// Parts with pops grow by at most this factor, because the first pops may have found no elements.
const POP_PART_GROWTH: usize = 8;

impl<O: ReplySink> Pipeline<'_, O> {
    /// Executes the batch and encodes the replies.
    #[inline]
    pub(super) async fn flush(&mut self) {
        self.session.end_burst();
        if !self.items.is_empty() {
            Box::pin(self.flush_items()).await;
        } else if !self.queue.is_empty() {
            self.flush_commands().await;
            // The next command may wait for long, as `WAIT` does.
            self.sink.on_replies_put();
        }
    }

    /// Executes a batch without scripts and transactions.
    #[inline]
    pub(super) async fn flush_commands(&mut self) {
        if self.queue.len() == 1
            && self.steps.len() == 1
            && self.sink.len() == 0
            && let Some(step) = self.steps.pop()
        {
            // One step cannot be split, and no earlier reply can make room for a retry.
            let budget = self.reply_budget(self.session.limits.reads_reply_size_max).queueing();
            let operation = self.operation_of(step);
            let response = self.execute_until(operation, &mut None, &budget).await;
            let result = response.and_then(Response::into_shard);
            self.encode_first(&mut once(result.inspect_err(|error| budget.refused(error))));
            self.sink.charge();
        } else {
            self.flush_parts().await;
        }
        (self.reads, self.has_split_command, self.span) = (None, false, ShardSpan::Needed);
    }

    /// Each part gets a new deadline unless it continues a command, so a command has one deadline however many parts it
    /// takes.
    #[inline]
    async fn flush_parts(&mut self) {
        let steps = std::mem::take(&mut self.steps);
        let has_pops = steps_deliver(&steps, false);
        let counts = self.queue.iter().map(|queued| queued.reply.steps());
        let mut work = StepBatch::new(steps, counts, self.resp.front.service.level());
        let limits = &self.resp.front.limits;
        let output_bytes_max = limits.resp.output_size_max;
        let (mut deadline, mut shed) = (None, None);
        // The size of the first reply, if it must wait for the node's budget.
        let mut needed_bytes = None;
        loop {
            self.encode_ready(&mut work);
            let Some(mut part) = self.next_part(&mut work, has_pops) else { break };
            if self.sink.len() > output_bytes_max {
                // Even if draining fails, dispatched commands are answered.
                self.drain(output_bytes_max).await;
                deadline = None;
            }
            deadline = deadline.filter(|_| part.continues);
            let (budget, is_alone) = self.budget_of(&part, &work);
            let stopped = match needed_bytes.take() {
                Some(bytes) => {
                    Box::pin(self.wait_for_budget(&budget, bytes, &part.steps)).await.err()
                }
                None => None,
            };
            let count = part.steps.len();
            self.span = match count {
                1 => ShardSpan::Needed,
                _ => self.resp.front.pipeline_span(&part.steps, self.has_split_command),
            };
            let mut operation = self.join_steps(std::mem::take(&mut part.steps));
            if let Operation::Multi(multi) = &mut operation {
                multi.kind = MultiKind::Pipeline { command_ranges: work.command_ranges(&part) };
            }
            // A command is shed whole or not at all.
            let response = match shed.filter(|_| part.continues).or(stopped) {
                Some(refusal) => Err(refusal),
                None => {
                    self.continues = part.continues;
                    self.execute_until(operation, &mut deadline, &budget).await
                }
            };
            shed = response.as_ref().err().filter(|error| Shedder::is_refusal(error)).cloned();
            let left_out = work.record(&part, step_results(response, count));
            self.resize_parts(&part, left_out.is_none(), has_pops.then(|| work.held_bytes()));
            if let Some(error) = left_out {
                deadline = None;
                self.encode_ready(&mut work);
                if is_alone && error.reason.retry_rule() == Some(RetryRule::WithReplyBudget) {
                    needed_bytes = Some(budget.needed_bytes());
                    continue;
                }
                match Box::pin(self.drain_for_retry(budget, is_alone, &error)).await {
                    OverBudget::Refused => work.fail_first(1, &error),
                    OverBudget::Drained => {}
                    OverBudget::Closed => work.fail_first(usize::MAX, &Reason::Stopping.into()),
                }
            }
        }
    }

    fn next_part(&self, work: &mut StepBatch, has_pops: bool) -> Option<Part> {
        let pops_max = if has_pops { self.session.pop_replies_max } else { usize::MAX };
        work.next_part(&self.session.limits, self.session.value_replies_max.min(pops_max))
    }

    /// The reply budget of a part, and whether its command has the output to itself. One that shares it with other
    /// replies is limited to `resp.output_size_max`.
    fn budget_of(&self, part: &Part, work: &StepBatch) -> (ReplyBudget, bool) {
        let limits = &self.resp.front.limits;
        let is_alone = part.value_replies <= 1 && self.sink.len() == 0;
        let budget = match is_alone {
            true => self.reply_budget(
                self.session.limits.reads_reply_size_max.saturating_sub(work.held_bytes()),
            ),
            false => self.reply_budget(limits.resp.output_size_max).reading_ahead(),
        };
        (budget, is_alone)
    }

    /// Parts double while their replies fit the budget, and halve when they do not. `pop_bytes` is the size of the replies, in
    /// a batch with pops.
    fn resize_parts(&mut self, part: &Part, has_fitted: bool, pop_bytes: Option<usize>) {
        if let Some(bytes) = pop_bytes.filter(|_| part.value_replies > 0) {
            let most = self.session.pop_replies_max.max(part.value_replies * POP_PART_GROWTH);
            let fitting = part.value_replies * POP_PART_BYTES / bytes.max(1);
            self.session.pop_replies_max = fitting.clamp(1, most);
        }
        let value_replies_max = &mut self.session.value_replies_max;
        if !has_fitted {
            *value_replies_max = (part.value_replies / 2).max(1);
        } else if part.value_replies == *value_replies_max {
            *value_replies_max = value_replies_max.saturating_mul(2);
        }
    }

    /// Encodes the finished replies at the front of the queue.
    fn encode_ready(&mut self, work: &mut StepBatch) {
        while let Some(queued) = self.queue.front() {
            let Some(mut results) = work.take_first(queued.reply.steps()) else { break };
            self.encode_first(&mut results);
        }
        self.sink.charge();
        let held_bytes = work.held_bytes();
        if held_bytes == 0 {
            // The next part may wait for long.
            self.sink.on_replies_put();
        }
        match (&self.held, held_bytes) {
            (Some(held), bytes) => held.resize(bytes),
            (None, 0) => {}
            (None, bytes) => {
                self.held = self.activity.map(|activity| activity.replies().hold(bytes))
            }
        }
    }

    /// Encodes the reply at the front of the queue, from the results of its steps.
    #[inline]
    pub(super) fn encode_first(
        &mut self,
        results: &mut impl Iterator<Item = Result<ShardAnswer, Error>>,
    ) {
        let Some(QueuedReply { reply, protocol, silent, command, behind, .. }) =
            self.queue.pop_front()
        else {
            return;
        };
        let mut value = reply.render(results);
        if let Some(tracking) = &mut self.session.tracking {
            tracking.on_reply(command, &value);
        }
        if let RespValue::Error(text) = &mut value {
            if text.invites_retry() && !self.is_safe_to_retry(behind) {
                text.prevent_retry();
            }
            self.session.errors.count(text);
            self.resp.front.oversized.on_error_reply(command, text);
            if !command.is_empty() {
                self.session.usage.of(command).failed += 1;
            }
        }
        if !silent {
            self.sink.put(value, protocol);
        }
    }

    /// Whether a failed command may invite a retry, with this many commands `behind` it. Some libraries then send their
    /// whole pipeline again, so no later write may take effect. Cluster clients retry single commands.
    #[cold]
    fn is_safe_to_retry(&mut self, behind: usize) -> bool {
        is_cluster_client(self.resp, self.session)
            || is_disabled(Safeguard::SafeRetryCodes)
            || self.behind == 0 && behind <= self.behind_last_effect && !self.sink.has_more_input()
    }

    pub(super) fn join_steps(&self, mut steps: Vec<TransactionStep>) -> Operation {
        if steps.len() == 1
            && let Some(step) = steps.pop()
        {
            return self.operation_of(step);
        }
        let consistency = self.reads.unwrap_or_default();
        Operation::Multi(Multi { steps, consistency, ..Multi::default() })
    }

    #[inline]
    fn operation_of(&self, step: TransactionStep) -> Operation {
        match step {
            TransactionStep::Write(command) => command.into(),
            TransactionStep::Read(query) => {
                ShardOp::Read { query, consistency: self.reads.unwrap_or_default() }.into()
            }
        }
    }
}

/// One result for each of `count` steps.
fn step_results(
    response: Result<Response, Error>,
    count: usize,
) -> Vec<Result<ShardAnswer, Error>> {
    match response {
        Ok(Response::Multi(all)) if count > 1 => all,
        Ok(Response::Shard(one)) if count == 1 => vec![Ok(one)],
        Ok(_) => (0..count).map(|_| Err(missing_result())).collect(),
        Err(error) => (0..count).map(|_| Err(error.clone())).collect(),
    }
}
