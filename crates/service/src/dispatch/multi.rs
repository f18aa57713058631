//! Several operations as one request: split by shard, or one transaction.

mod atomic;
mod early_reads;
mod outages;
mod read_only;
mod refusals;
mod runs;
mod split_retry;

use std::ops::Range;

use futures_util::future::join_all;
use raftcache_base::reply_budget::is_over_budget;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::commands::TransactionMode;
use raftcache_core::types::commands::tied_steps::untie_between;
use raftcache_core::types::limits::{FIELD_WORK, ORDINARY_ENTRY_STEPS_MAX};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    CallOrigin, Command, Consistency, Error, Query, Reason, Refusal, Reply, ShardAnswer, ShardId,
    ShardOp, Slot, Transaction, TransactionStep, Write,
};

use self::refusals::{RefusedPart, WriteProgress};
use self::split_retry::{is_forgotten, may_have_been_split};
use crate::dispatch::dispatcher::{Dispatcher, ShardRequest};
use crate::dispatch::hot_reads::HotRead;
use crate::dispatch::indexed::Indexed;
use crate::dispatch::shard_reads::ReadOrder;
use crate::hot_keys::HotSet;
use crate::hot_keys::mitigator::is_shared;
use crate::request::{Caller, Multi, MultiKind, Response, ShardSpan, StepResult};
use crate::routing::local_group::LocalGroup;
use crate::routing::router::Route;
use crate::safeguards::ServiceSafeguards as _;

impl<G: LocalGroup> Dispatcher<G> {
    pub(crate) async fn multi(
        &self,
        multi: Multi,
        mut caller: Caller,
        hot: Option<&HotSet>,
    ) -> Result<Response, Error> {
        // Reads may run twice, so no shard remembers their reply.
        caller.request_id.take_if(|_| multi.steps.iter().all(TransactionStep::only_reads));
        let table = self.placed(caller.deadline).await?;
        let Multi { steps, kind: MultiKind::Pipeline { command_ranges }, consistency } = multi
        else {
            self.limit_steps(hot, &multi.steps)?;
            // Boxed: every pipeline would carry their size.
            if self.runs_as_read(&multi)
                && let Some(response) =
                    Box::pin(self.read_only(&multi, ReadOrder::AtOnce, &mut caller)).await?
            {
                return Ok(response);
            }
            let large = self.large_reads(&table, &multi, &caller);
            if !large.is_empty()
                && let Some(response) =
                    Box::pin(self.with_early_reads(&multi, &large, &mut caller)).await?
            {
                return Ok(response);
            }
            return Box::pin(self.atomic(multi.into_transaction(), caller)).await;
        };
        let reads_bytes_max =
            self.options.limits.within(table.request_limits()).reads_reply_size_max;
        let budget = caller.budget.capped_at(reads_bytes_max);
        let caller = Caller { budget, ..caller };
        if needs_one_order(&table, &steps, &caller) && self.may_span(&caller) {
            self.limit_steps(hot, &steps)?;
            let caller = Caller { span: ShardSpan::Whole, ..caller };
            let ordered = self.in_one_order(&table, steps, &command_ranges, consistency, &caller);
            return Ok(Response::Multi(Box::pin(ordered).await));
        }
        let mut refused = Indexed::with_capacity(0);
        let mut parts = self.split_by_shard(&table, Indexed::whole(steps), &mut refused);
        if caller.span == ShardSpan::Whole
            && refused.indices.is_empty()
            && needs_baselines(&parts, consistency)
            && self.may_span(&caller)
        {
            parts.iter().try_for_each(|(_, part)| self.limit_steps(hot, &part.items))?;
            let begins_command = |at: usize| begins_command(&command_ranges, at);
            let reads = self.reads_at_once(&table, parts, &begins_command, consistency, &caller);
            return Ok(Response::Multi(reads.await));
        }
        let run =
            |(shard, part)| self.part(shard, part, &command_ranges, consistency, &caller, hot);
        let mut results = match parts.len() {
            1 => vec![run(parts.remove(0)).await],
            _ => join_all(parts.into_iter().map(run)).await,
        };
        if !refused.indices.is_empty() {
            results.push(refused);
        }
        Ok(Response::Multi(Indexed::merge(results)))
    }

    /// Runs the steps of a pipeline in their order, whatever their shards.
    async fn in_one_order(
        &self,
        table: &RoutingTable,
        steps: Vec<TransactionStep>,
        commands: &[Range<usize>],
        consistency: Consistency,
        caller: &Caller,
    ) -> Vec<StepResult> {
        let (mut progress, mut first) = (WriteProgress::new(steps.len()), Indexed::whole(steps));
        // INV-6: a caller's retry must take the same way after a migration.
        if caller.request_id.is_none() && !table.has_one_active_shard() {
            if !self.has_all_quorums() && self.may_fail_in_part(&first, commands) {
                first =
                    Box::pin(self.drop_unavailable(first, commands, caller, &mut progress)).await;
            }
            let border =
                (!consistency.any_replica()).then(|| runs::border(table, &first, commands));
            progress.left.extend(border.flatten().map(|at| first.split_off(at)));
        }
        let WriteProgress { results, refused, .. } =
            self.writes(first, progress, commands, consistency, caller).await;
        let results = Indexed::merge(vec![results]);
        if refused.len() == results.len()
            && results.iter().all(is_forgotten)
            && commands.is_empty()
            && may_have_been_split(table, &refused, caller)
        {
            let retried = Box::pin(self.retry_split(refused, consistency, caller)).await;
            return retried.unwrap_or(results);
        }
        results
    }

    /// Runs the steps of one shard. Reads alone need no log entry; with a write among them, all steps form one entry,
    /// in order and under one request id.
    async fn part(
        &self,
        shard: ShardId,
        part: Indexed<TransactionStep>,
        commands: &[Range<usize>],
        consistency: Consistency,
        caller: &Caller,
        hot: Option<&HotSet>,
    ) -> Indexed<StepResult> {
        if let Err(error) = self.limit_steps(hot, &part.items) {
            return Indexed { items: vec![Err(error); part.indices.len()], indices: part.indices };
        }
        if part.items.iter().any(|step| step.write().is_some()) {
            let progress = WriteProgress::new(part.indices.len());
            // Boxed: reads would carry its size.
            let writes = Box::pin(self.writes(part, progress, commands, consistency, caller));
            return writes.await.results;
        }
        let queries = queries_of(part.items);
        // Shared reads may show several states, which the steps of one command must not (INV-9).
        let hot = hot.filter(|_| commands.is_empty());
        let hot = hot.filter(|hot| queries.iter().any(|query| is_shared(hot, query, consistency)));
        let order = match caller.span {
            _ if has_command(&part.indices, commands) => ReadOrder::AtOnce,
            ShardSpan::Whole => ReadOrder::InTurn,
            ShardSpan::Needed | ShardSpan::Never => ReadOrder::PerShard,
        };
        let mut items = match hot.filter(|_| queries.len() <= ORDINARY_ENTRY_STEPS_MAX) {
            Some(hot) => {
                Box::pin(self.hot_reads(HotRead { hot, shard, consistency, caller }, queries)).await
            }
            None => self.shard_reads(shard, queries, consistency, order, caller).await,
        };
        if caller.is_redis {
            refuse_from_command(&mut items, &part.indices, commands);
        }
        Indexed { indices: part.indices, items }
    }

    /// One result for each query, however many they are.
    #[inline]
    async fn shard_reads(
        &self,
        shard: ShardId,
        queries: Vec<Query>,
        consistency: Consistency,
        order: ReadOrder,
        caller: &Caller,
    ) -> Vec<StepResult> {
        if queries.len() <= ORDINARY_ENTRY_STEPS_MAX {
            self.read_part(shard, queries, consistency, order, caller).await
        } else if order != ReadOrder::PerShard && self.may_read_at_once(&queries, consistency) {
            Box::pin(self.read_commands_at_once(queries, consistency, caller)).await
        } else {
            Box::pin(self.many_reads(shard, queries, consistency, caller)).await
        }
    }

    /// Reads in order, in rounds that fit a frame and hold the shard's lock briefly.
    pub(crate) async fn many_reads(
        &self,
        shard: ShardId,
        queries: Vec<Query>,
        consistency: Consistency,
        caller: &Caller,
    ) -> Vec<StepResult> {
        let count = queries.len();
        let (mut results, mut queries) = (Vec::with_capacity(count), queries.into_iter());
        while results.len() < count {
            let round = queries.by_ref().take(ORDINARY_ENTRY_STEPS_MAX).collect();
            let found = self.reads(shard, round, consistency, caller).await;
            let refusal =
                found.iter().find(|item| item.as_ref().is_err_and(is_over_budget)).cloned();
            results.extend(found);
            match refusal {
                Some(refusal) => results.resize(count, refusal),
                None => tokio::task::yield_now().await,
            }
        }
        results
    }

    #[inline]
    fn limit_steps(&self, hot: Option<&HotSet>, steps: &[TransactionStep]) -> Result<(), Error> {
        let Some(hot) = hot else { return Ok(()) };
        self.mitigator.admit_steps(hot, steps).map_err(|error| self.measures.refused(error))
    }

    /// Runs the steps as one transaction, and then the parts that `progress` has left. `refusals` decides what follows a
    /// refusal. After a step that is over budget, no later step runs.
    async fn writes(
        &self,
        part: Indexed<TransactionStep>,
        mut progress: WriteProgress,
        commands: &[Range<usize>],
        consistency: Consistency,
        caller: &Caller,
    ) -> WriteProgress {
        let (has_caller_id, span) = (caller.request_id.is_some(), caller.span);
        let mut whole = Some(part).filter(|part| !part.indices.is_empty());
        while let Some(Indexed { indices, mut items }) =
            whole.take().or_else(|| progress.left.pop())
        {
            let part = ordinal(indices[0], &items[0]);
            let own = Caller { part, ..progress.caller(caller).clone() };
            let error = if let [at] = indices[..] {
                let result = self.alone(items.remove(0), consistency, own).await;
                let error = result.as_ref().err().cloned();
                progress.results.push(at, result);
                error
            } else if (span == ShardSpan::Whole
                || !has_caller_id && has_command(&indices, commands))
                && items.iter().all(reads_one_key)
                && self.can_coordinate()
            {
                let reads = Indexed { indices, items };
                Box::pin(self.separate_reads(reads, commands, &own, &mut progress.results)).await
            } else {
                match self.together(items, |at| command_start(&indices, commands, at), own).await {
                    Ok((replies, items)) => {
                        let WriteProgress { results, left, .. } = &mut progress;
                        record_replies(
                            Indexed { indices, items },
                            commands,
                            replies,
                            results,
                            left,
                        );
                        None
                    }
                    Err((error, items)) => {
                        let refused = RefusedPart { steps: Indexed { indices, items }, error };
                        Box::pin(self.after_refusal(refused, commands, caller, &mut progress)).await
                    }
                }
            };
            if let Some(error) = error {
                progress.on_error(&error, caller);
            }
        }
        progress
    }

    /// Runs reads outside the transaction of their pipeline. Returns the error of the first that is over budget, or else any.
    async fn separate_reads(
        &self,
        reads: Indexed<TransactionStep>,
        commands: &[Range<usize>],
        caller: &Caller,
        results: &mut Indexed<StepResult>,
    ) -> Option<Error> {
        let begins_command = |at: usize| begins_command(commands, reads.indices[at]);
        let mut found = self
            .read_steps_at_once(reads.items, &begins_command, Consistency::Linearizable, caller)
            .await;
        let error = refuse_from_command(&mut found, &reads.indices, commands)
            .or_else(|| found.iter().find_map(|result| result.as_ref().err().cloned()));
        results.extend(&reads.indices, found.into_iter());
        error
    }

    /// Splits steps by their shard. A step that spans two shards is refused.
    fn split_by_shard(
        &self,
        table: &RoutingTable,
        mut steps: Indexed<TransactionStep>,
        refused: &mut Indexed<StepResult>,
    ) -> Vec<(ShardId, Indexed<TransactionStep>)> {
        let owner = |(at, step): (&usize, &TransactionStep)| {
            let slot = match step.other_keys() {
                [] => slot_of_step(step),
                others => self.one_shard(step.key(), others).and_then(|()| slot_of_step(step)),
            };
            let slot = slot.map_err(|error| refused.push(*at, Err(error))).ok()?;
            Some(table.owner(slot).unwrap_or_default())
        };
        let owners = Vec::from_iter(steps.indices.iter().zip(&steps.items).map(owner));
        untie_between(&mut steps.items, &owners);
        steps.split(&owners)
    }

    pub(crate) async fn alone(
        &self,
        step: TransactionStep,
        consistency: Consistency,
        caller: Caller,
    ) -> Result<ShardAnswer, Error> {
        let spans = !step.other_keys().is_empty() && self.may_span(&caller);
        let operation = match step {
            TransactionStep::Write(command) => command.into(),
            TransactionStep::Read(query) => ShardOp::Read { query, consistency },
        };
        let request = ShardRequest::new(operation, caller)?;
        let answer = if spans {
            Box::pin(self.run_spanning(&request)).await
        } else {
            self.run(&request).await
        };
        match answer? {
            other @ ShardAnswer::Written(Reply::Transaction(_)) => Err(id_reuse_error(&other)),
            answer => Ok(answer),
        }
    }

    /// Runs the steps as one transaction, and returns them with the replies of those that ran.
    async fn together(
        &self,
        mut steps: Vec<TransactionStep>,
        command_start: impl Fn(usize) -> usize,
        caller: Caller,
    ) -> Result<(Vec<Reply>, Vec<TransactionStep>), (Error, Vec<TransactionStep>)> {
        // A caller's request id allows a shard one write.
        let (count, may_stop) = (steps.len(), caller.request_id.is_none());
        if may_stop {
            let calls = steps.iter_mut().filter_map(TransactionStep::call_mut);
            calls.for_each(|call| call.origin = CallOrigin::Pipeline);
        }
        let slot = match slot_of_step(&steps[0]) {
            Ok(slot) => slot,
            Err(error) => return Err((error, steps)),
        };
        let spans = caller.span == ShardSpan::Whole && self.may_span(&caller);
        // INV-6: after a migration, a caller's retry is split by shard, so this attempt must be too.
        let span = if spans || may_stop { caller.span } else { ShardSpan::Never };
        let caller = Caller { span, ..caller };
        let mode = if may_stop { TransactionMode::Pipeline } else { TransactionMode::Batch };
        let command = Command::Transaction(Transaction { steps, mode, ..Transaction::default() });
        let request = ShardRequest { operation: command.into(), route: Route::Slot(slot), caller };
        let answer = if spans {
            Box::pin(self.run_spanning(&request)).await
        } else {
            self.run(&request).await
        };
        let steps = match request.operation {
            ShardOp::Write(Write { command: Command::Transaction(transaction), .. }) => {
                transaction.steps
            }
            _ => Vec::new(),
        };
        match answer {
            Ok(ShardAnswer::Written(Reply::Transaction(mut all))) if all.len() == count => {
                while may_stop && matches!(all.last(), Some(Reply::Refused(Refusal::EntryFull))) {
                    all.pop();
                }
                if request.caller.is_redis {
                    let end = first_read_to_repeat(&steps, &all);
                    let stops_at_read =
                        steps.get(end).is_some_and(reads_one_key) && self.can_coordinate();
                    all.truncate(if stops_at_read { command_start(end) } else { end });
                }
                Ok((all, steps))
            }
            Ok(other) => Err((id_reuse_error(&other), steps)),
            Err(error) => Err((error, steps)),
        }
    }

    /// Counts a refusal by the work limit.
    fn count_work(&self, error: &Error) {
        if is_too_much_work(error) {
            self.measures.limited("transaction_work");
        }
    }
}

/// Whether the steps run as one transaction over their shards, instead of shard by shard.
fn needs_one_order(table: &RoutingTable, steps: &[TransactionStep], caller: &Caller) -> bool {
    // A caller's retry must take the same way after a migration (INV-6).
    let are_apart = |a: Slot, b: Slot| {
        a != b && (caller.request_id.is_some() || table.owner(a) != table.owner(b))
    };
    steps.iter().any(|step| {
        let mut others = step.other_keys().iter().map(|key| slot_of(key));
        caller.span == ShardSpan::Whole && step.write().is_some()
            || others.any(|other| step.key().is_some_and(|key| are_apart(slot_of(key), other)))
    })
}

fn reads_one_key(step: &TransactionStep) -> bool {
    step.write().is_none() && step.other_keys().is_empty()
}

/// The queries of steps that only read.
pub(super) fn queries_of(steps: Vec<TransactionStep>) -> Vec<Query> {
    let mut queries = Vec::with_capacity(steps.len());
    queries.extend(steps.into_iter().map(|step| match step {
        TransactionStep::Read(query) => query,
        TransactionStep::Write(_) => unreachable!("no step writes"),
    }));
    queries
}

/// Whether the step with this index in the request is the first of its command.
fn begins_command(commands: &[Range<usize>], index: usize) -> bool {
    let command = commands.get(commands.partition_point(|range| range.end <= index));
    command.is_none_or(|range| range.start >= index)
}

/// Whether `indices`, which is not empty, has steps of several commands.
fn has_several_commands(indices: &[usize], commands: &[Range<usize>]) -> bool {
    command_start(indices, commands, indices.len() - 1) > 0
}

/// Whether `indices` has several steps of one command.
fn has_command(indices: &[usize], commands: &[Range<usize>]) -> bool {
    let second = |start: usize| indices.get(indices.partition_point(|index| *index < start) + 1);
    commands.iter().any(|steps| second(steps.start).is_some_and(|index| *index < steps.end))
        && !is_disabled(Safeguard::CommandReadsAtOnce)
}

/// The position in `indices` of the first step of the same command as the step at index `at`.
fn command_start(indices: &[usize], commands: &[Range<usize>], at: usize) -> usize {
    let command = commands.get(commands.partition_point(|range| range.end <= indices[at]));
    command.map_or(at, |range| indices[..at].partition_point(|index| *index < range.start))
}

/// Whether these are linearizable reads that one shard does not answer in one round.
fn needs_baselines(
    parts: &[(ShardId, Indexed<TransactionStep>)],
    consistency: Consistency,
) -> bool {
    let is_split = parts.len() > 1
        || parts.iter().any(|(_, part)| part.items.len() > ORDINARY_ENTRY_STEPS_MAX);
    is_split
        && !consistency.any_replica()
        && parts.iter().flat_map(|(_, part)| &part.items).all(|step| step.write().is_none())
}

/// Whether a transaction exceeded the work limit; it had no effect.
pub(super) fn is_too_much_work(error: &Error) -> bool {
    matches!(&error.reason, Reason::InvalidArgument { field: FIELD_WORK, .. })
}

/// The part number: the position of the part's first step in the request. Where that is too large, the step's slot takes
/// its place. Under a caller's request id, a part begins with the first step of a slot, so the slot names the same step.
fn ordinal(position: usize, first: &TransactionStep) -> u16 {
    const BY_SLOT: u16 = 1 << 15;
    let by_position = u16::try_from(position).ok().filter(|position| *position < BY_SLOT);
    by_position.unwrap_or_else(|| BY_SLOT + first.key().map_or(0, |key| slot_of(key).0))
}

#[inline]
fn slot_of_step(step: &TransactionStep) -> Result<Slot, Error> {
    let problem = || "an operation is not about one key".to_owned();
    let none = || Error::from(Reason::InvalidArgument { field: "operations", problem: problem() });
    step.key().map(|key| slot_of(key)).ok_or_else(none)
}

/// Records the replies of the first steps, and pushes the steps that the shard did not run onto `left`.
fn record_replies(
    mut steps: Indexed<TransactionStep>,
    commands: &[Range<usize>],
    replies: Vec<Reply>,
    results: &mut Indexed<StepResult>,
    left: &mut Vec<Indexed<TransactionStep>>,
) {
    let count = steps.indices.len();
    if replies.is_empty() {
        // Alone, the first command or else its first step either waits for its turn or gets its own error.
        let second = (1..count).find(|at| command_start(&steps.indices, commands, *at) == *at);
        left.push(steps.split_off(second.unwrap_or(1)));
        return left.push(steps);
    }
    if replies.len() < count {
        left.push(steps.split_off(replies.len()));
    }
    results.extend(&steps.indices, replies.into_iter().map(result_of_step));
}

/// The first read behind the last write whose value did not fit the entry; without one, the number of replies.
fn first_read_to_repeat(steps: &[TransactionStep], replies: &[Reply]) -> usize {
    let last_reads = (0..replies.len()).rev().take_while(|at| steps[*at].write().is_none());
    let is_left_out =
        |at: &usize| matches!(replies[*at], Reply::Refused(Refusal::ReplyTooLarge { .. }));
    last_reads.filter(is_left_out).min().unwrap_or(replies.len())
}

/// `refuse_behind_first`, from the start of that read's command, so that its retry sees one point in time too (INV-9).
/// Returns the refusal.
fn refuse_from_command(
    items: &mut [StepResult],
    indices: &[usize],
    commands: &[Range<usize>],
) -> Option<Error> {
    let at = items.iter().position(|item| item.as_ref().is_err_and(is_over_budget))?;
    let refusal = items[at].clone();
    let is_whole = !is_disabled(Safeguard::CommandReadsAtOnce);
    let start = if is_whole { command_start(indices, commands, at) } else { at };
    items[start..].fill(refusal.clone());
    refusal.err()
}

/// A retried read would show a newer state than the reads behind it, so those are retried too.
pub(crate) fn refuse_behind_first(items: &mut [StepResult], caller: &Caller) {
    if caller.is_redis
        && let Some(at) = items.iter().position(|item| item.as_ref().is_err_and(is_over_budget))
    {
        let refusal = items[at].clone();
        items[at..].fill(refusal);
    }
}

pub(crate) fn result_of_step(reply: Reply) -> Result<ShardAnswer, Error> {
    ShardAnswer::from(reply).into_result()
}

/// The error for the remembered reply of another operation: the caller reused its request id, or slots migrated
/// before a retry, which was then split differently. Something was applied.
fn id_reuse_error(answer: &ShardAnswer) -> Error {
    let got = match answer {
        ShardAnswer::Written(Reply::Transaction(replies)) => format!("{} replies", replies.len()),
        ShardAnswer::Written(_) => "the reply of one operation".to_owned(),
        ShardAnswer::Read { .. } | ShardAnswer::Fill(_) => "the answer of a read".to_owned(),
    };
    Reason::Lost { detail: format!("the request id was used for another operation: {got}") }.into()
}
