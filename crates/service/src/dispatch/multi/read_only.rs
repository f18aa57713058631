//! Runs a transaction that only reads as `MGET` runs: at one point in time, and usually without a log entry
//! (docs/adr/0075-read-only-transactions.md).

use std::sync::Arc;

use futures_util::future::join_all;
use raftcache_base::reply_budget::is_over_budget;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::redis::call::call_errors::is_over_limit;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{Answer, Error, Reason, Reply, ShardAnswer, ShardId, TransactionStep};

use super::{queries_of, reads_one_key};
use crate::dispatch::baseline_reads::discard;
use crate::dispatch::dispatcher::Dispatcher;
use crate::dispatch::indexed::Indexed;
use crate::dispatch::shard_reads::ReadOrder;
use crate::request::{Caller, Multi, MultiKind, ShardSpan, StepResult};
use crate::routing::local_group::LocalGroup;
use crate::safeguards::ServiceSafeguards as _;

impl<G: LocalGroup> Dispatcher<G> {
    /// Whether a transaction or a sequence tries `read_only`. The reply to a caller's request id must be remembered (INV-6).
    pub(super) fn runs_as_read(&self, multi: &Multi, caller: &Caller) -> bool {
        !multi.steps.is_empty()
            && multi.steps.iter().all(reads_one_key)
            && (multi.watches().is_empty() || is_disabled(Safeguard::ReadTransactionsUnwatched))
            && caller.request_id.is_none()
            && self.can_coordinate()
    }

    /// The results of a transaction or a sequence. `None` if it must go through the log, which alone knows its limits, and
    /// waits for room.
    ///
    /// # Errors
    /// The refusal of any step (INV-9).
    pub(super) async fn read_only(
        &self,
        table: &Arc<RoutingTable>,
        multi: &Multi,
        caller: &Caller,
    ) -> Result<Option<Vec<StepResult>>, Error> {
        let Some(mut results) = self.read_whole(table, multi, caller).await else {
            return Ok(None);
        };
        if let Some(error) = results.iter().find_map(|result| refusal(result, caller))
            && !is_disabled(Safeguard::ReadTransactionsFailWhole)
        {
            self.count_work(error);
            return Err(error.clone());
        }
        if results.iter().any(|result| meets_limit(result, caller)) {
            discard(&mut results, caller);
            caller.budget.forget_missing();
            return Ok(None);
        }
        if matches!(multi.kind, MultiKind::Sequence { .. }) {
            // `PrefixEnd::Continue`, after all items.
            results.push(Ok(ShardAnswer::Written(Reply::Done)));
        }
        Ok(Some(results))
    }

    /// One result for each step, all of one point in time. `None` if the caller may not use all their shards.
    async fn read_whole(
        &self,
        table: &Arc<RoutingTable>,
        multi: &Multi,
        caller: &Caller,
    ) -> Option<Vec<StepResult>> {
        let mut refused = Indexed::with_capacity(0);
        let parts = self.split_by_shard(table, Indexed::whole(multi.steps.clone()), &mut refused);
        if !refused.indices.is_empty() || parts.len() > 1 && !self.may_span(caller) {
            return None;
        }
        let mut budget = caller.budget.capped_at(table.request_limits().reply_bytes);
        if budget.is_queueing() {
            // No step may wait for room while the others hold theirs.
            budget = budget.waiting();
        }
        let reader = Caller { span: ShardSpan::Whole, budget, ..caller.clone() };
        if parts.len() > 1 && !is_disabled(Safeguard::ReadTransactionsAtOnce) {
            let reads = self.reads_at_once(table, parts, &|_| false, multi.consistency, &reader);
            return Some(reads.await);
        }
        // Without the hot keys: a read that is shared with other requests could show another state.
        let (reader, consistency) = (&reader, multi.consistency);
        let read = |(shard, Indexed { indices, items }): (ShardId, Indexed<TransactionStep>)| async move {
            let queries = queries_of(items);
            let reads = self.shard_reads(shard, queries, consistency, ReadOrder::AtOnce, reader);
            Indexed { indices, items: reads.await }
        };
        Some(Indexed::merge(join_all(parts.into_iter().map(read)).await))
    }
}

/// The error of a step, if it fails the whole transaction.
fn refusal<'a>(result: &'a StepResult, caller: &Caller) -> Option<&'a Error> {
    let error = result.as_ref().err()?;
    (error.reason != Reason::WrongKind && !meets_limit(result, caller)).then_some(error)
}

fn meets_limit(result: &StepResult, caller: &Caller) -> bool {
    match result {
        Ok(ShardAnswer::Read { answer: Answer::Resp(reply, _), .. }) => is_over_limit(reply),
        Ok(_) => false,
        Err(error) => is_over_budget(error) || caller.awaited_resource(error).is_some(),
    }
}
