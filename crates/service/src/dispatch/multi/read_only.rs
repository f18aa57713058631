//! Runs a transaction that only reads as `MGET` runs: at one point in time, and without a log entry
//! (docs/adr/0014-transactions.md).
//!
//! Only leaders answer, whatever the connection allows for other reads. Under a lease, it trusts the clocks as other
//! reads do. Its limit on work applies to each command instead of their sum, because other requests run between the
//! rounds. The coordinator takes over if its keys keep changing, its slots move, or a reply meets a limit.

use std::sync::Arc;

use futures_util::future::join_all;
use raftcache_base::reply_budget::is_over_budget;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::redis::call::call_errors::is_over_limit;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{
    Answer, Condition, Error, Inspect, Query, Reason, Refusal, Reply, ShardAnswer, ShardId,
    TransactionStep, UndoCause, Watch,
};

use super::queries_of;
use crate::dispatch::baseline_reads::discard;
use crate::dispatch::dispatcher::Dispatcher;
use crate::dispatch::indexed::Indexed;
use crate::dispatch::shard_reads::ReadOrder;
use crate::request::{Caller, Multi, MultiKind, Response, ShardSpan, StepResult};
use crate::routing::local_group::LocalGroup;
use crate::safeguards::ServiceSafeguards as _;

/// The first watch that does not surely hold, by the reads of the watched keys.
enum FailedWatch {
    Aborted(Reply),
    /// Only the shard knows whether an absent key has existed meanwhile.
    Undecided,
}

impl<G: LocalGroup> Dispatcher<G> {
    /// Whether a transaction or a sequence tries `read_only`.
    pub(super) fn runs_as_read(&self, multi: &Multi) -> bool {
        let is_by_version = |watch: &Watch| {
            matches!(watch.condition, Condition::IfAbsent | Condition::IfVersion(_))
        };
        multi.steps.len() + multi.watches().len() > 0
            && multi.steps.iter().all(|step| step.write().is_none())
            && multi.watches().iter().all(is_by_version)
            && self.can_coordinate()
    }

    /// The response to a transaction or a sequence. `None` if it needs an overlay, which alone knows its limits, and runs
    /// a step over shards. The caller's deadline stands still while its reply waits for room.
    ///
    /// # Errors
    /// The refusal of any step (INV-9).
    pub(super) async fn read_only(
        &self,
        multi: &Multi,
        order: ReadOrder,
        caller: &mut Caller,
    ) -> Result<Option<Response>, Error> {
        let mut wait = None;
        loop {
            let (began, table) = (now(), self.router.table());
            let Some(mut results) = self.read_whole(&table, multi, order, caller).await else {
                return Ok(None);
            };
            let failed = failed_watch(multi.watches(), &results);
            if let Some(FailedWatch::Aborted(reply)) = failed {
                discard(&mut results, caller);
                return Ok(Some(reply.into()));
            }
            if let Some(error) = results.iter().find_map(|result| refusal(result, caller))
                && !is_disabled(Safeguard::ReadTransactionsFailWhole)
            {
                self.count_work(error);
                return Err(error.clone());
            }
            if failed.is_some() || results.iter().any(|result| meets_limit(result, caller)) {
                discard(&mut results, caller);
                caller.budget.forget_missing();
                return Ok(None);
            }
            let Some(error) = results.iter().find_map(lack_of_room).cloned() else {
                results.drain(..multi.watches().len());
                if multi.is_all_or_nothing()
                    && let Some(undone) = wrong_kind(&results)
                {
                    discard(&mut results, caller);
                    return Ok(Some(undone.into()));
                }
                if matches!(multi.kind, MultiKind::Sequence { .. }) {
                    // `PrefixEnd::Continue`, after all items.
                    results.push(Ok(ShardAnswer::Written(Reply::Done)));
                }
                return Ok(Some(Response::Multi(results)));
            };
            let Some(what) = caller.awaited_resource(&error) else { return Err(error) };
            let needed_bytes = caller.budget.needed_bytes();
            discard(&mut results, caller);
            wait.get_or_insert_with(|| self.measures.waits.begin(what.label()));
            caller.budget.wait_for(needed_bytes).await;
            caller.deadline += now() - began;
            caller.presence().inspect(|client| client.on_waited());
        }
    }

    /// One result for each watch and then for each step, all of one point in time if `order` says so. `None` if a step
    /// spans shards, or the caller may not use all the shards.
    async fn read_whole(
        &self,
        table: &Arc<RoutingTable>,
        multi: &Multi,
        order: ReadOrder,
        caller: &Caller,
    ) -> Option<Vec<StepResult>> {
        let inspect = |watch: &Watch| {
            TransactionStep::Read(Query::Inspect(Inspect { key: watch.key.clone() }))
        };
        let steps = multi.watches().iter().map(inspect).chain(multi.steps.iter().cloned());
        let mut refused = Indexed::with_capacity(0);
        let parts = self.split_by_shard(table, Indexed::whole(steps.collect()), &mut refused);
        if !refused.indices.is_empty() || parts.len() > 1 && !self.may_span(caller) {
            return None;
        }
        let mut budget = caller.budget.capped_at(table.request_limits().reply_bytes);
        if budget.is_queueing() {
            // No step may wait for room while the others hold theirs.
            budget = budget.waiting();
        }
        let reader = Caller { span: ShardSpan::Whole, budget, ..caller.clone() };
        if parts.len() > 1
            && order == ReadOrder::AtOnce
            && !is_disabled(Safeguard::ReadTransactionsAtOnce)
        {
            let reads = self.reads_at_once(table, parts, &|_| false, multi.consistency, &reader);
            return Some(reads.await);
        }
        // Without the hot keys: a read that is shared with other requests could show another state.
        let (reader, consistency) = (&reader, multi.consistency);
        let read = |(shard, Indexed { indices, items }): (ShardId, Indexed<TransactionStep>)| async move {
            let queries = queries_of(items);
            let reads = self.shard_reads(shard, queries, consistency, order, reader);
            Indexed { indices, items: reads.await }
        };
        Some(Indexed::merge(join_all(parts.into_iter().map(read)).await))
    }
}

/// `results` begin with those of the watched keys.
fn failed_watch(watches: &[Watch], results: &[StepResult]) -> Option<FailedWatch> {
    if is_disabled(Safeguard::ReadTransactionsWatched) {
        return None;
    }
    (0..).zip(watches).zip(results).find_map(|((at, watch), result)| {
        let Ok(ShardAnswer::Read { answer: Answer::Meta(meta), freshness }) = result else {
            return Some(FailedWatch::Undecided);
        };
        let current = meta.as_ref().map(|meta| meta.version);
        // The shard has given out no version since. An overlay's answer has no index, and does not show that.
        let is_unwritten = |since| freshness.index > 0 && freshness.version == since;
        match (&watch.condition, current) {
            (Condition::IfVersion(version), Some(current)) if *version == current => None,
            (Condition::IfAbsent, None) if watch.since.is_none_or(is_unwritten) => None,
            (Condition::IfAbsent, None) => Some(FailedWatch::Undecided),
            _ => Some(FailedWatch::Aborted(Reply::Aborted { watch: at, current })),
        }
    })
}

/// The reply for the first read of a key that holds another kind of value.
fn wrong_kind(results: &[StepResult]) -> Option<Reply> {
    let is_wrong =
        |result: &StepResult| matches!(result, Err(error) if error.reason == Reason::WrongKind);
    let (step, _) = (0..).zip(results).find(|(_, result)| is_wrong(result))?;
    Some(Reply::Undone { step, cause: UndoCause::Refused(Box::new(Refusal::WrongKind)) })
}

/// The error of a step, if it fails the whole transaction.
fn refusal<'a>(result: &'a StepResult, caller: &Caller) -> Option<&'a Error> {
    let error = result.as_ref().err()?;
    let is_final = !is_over_budget(error) && !meets_limit(result, caller);
    (error.reason != Reason::WrongKind && is_final).then_some(error)
}

/// The error of a step whose value would fit, but for other replies.
fn lack_of_room(result: &StepResult) -> Option<&Error> {
    let error = result.as_ref().err()?;
    (is_over_budget(error) && !matches!(error.reason, Reason::ReplyTooLarge { .. }))
        .then_some(error)
}

fn meets_limit(result: &StepResult, caller: &Caller) -> bool {
    match result {
        Ok(ShardAnswer::Read { answer: Answer::Resp(reply, _), .. }) => is_over_limit(reply),
        Ok(_) => false,
        Err(_) if lack_of_room(result).is_some() => false,
        Err(error) => is_over_budget(error) || caller.awaited_resource(error).is_some(),
    }
}
