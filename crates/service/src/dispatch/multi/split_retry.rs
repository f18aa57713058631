//! The retry of an ordered batch whose first attempt was split by shard: before `upgrade finish`, or at a node with another
//! `resp.cross_shard`.
//!
//! Each shard of a batch remembers its request id, in either form, and refuses the other form as forgotten. So no step
//! applies twice (INV-6). Only the parts get the first replies.
//!
//! So a split retry of a whole batch is `Unknown`. Below level 6 such a batch is always split, because an older
//! coordinator tells only one shard.

use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::commands::TransactionMode;
use raftcache_core::types::{
    Command, Consistency, Error, Reason, Sent, Transaction, TransactionStep,
};

use super::needs_one_order;
use crate::dispatch::dispatcher::Dispatcher;
use crate::dispatch::indexed::Indexed;
use crate::request::{Caller, ShardSpan, StepResult};
use crate::routing::local_group::LocalGroup;

/// Whether another node, or this one at a lower level, may have split the same request.
pub(super) fn may_have_been_split(
    table: &RoutingTable,
    steps: &[TransactionStep],
    caller: &Caller,
) -> bool {
    caller.request_id.is_some_and(|id| id.sent != Sent::First)
        && table.level.has_ordered_pipelines()
        && !needs_one_order(table, steps, &Caller { span: ShardSpan::Needed, ..caller.clone() })
}

pub(super) fn is_forgotten<T>(result: &Result<T, Error>) -> bool {
    result.as_ref().is_err_and(|error| matches!(error.reason, Reason::SessionExpired))
}

impl<G: LocalGroup> Dispatcher<G> {
    /// Runs a batch that was refused as forgotten in its parts. `None` if no shard refuses it: then the coordinator did,
    /// after a lost majority.
    pub(super) async fn retry_split(
        &self,
        steps: Vec<TransactionStep>,
        consistency: Consistency,
        caller: &Caller,
    ) -> Option<Vec<StepResult>> {
        let caller = Caller { span: ShardSpan::Never, ..caller.clone() };
        let mode = TransactionMode::Batch;
        let whole = Transaction { steps: steps.clone(), mode, ..Transaction::default() };
        let whole = Command::Transaction(whole);
        if !is_forgotten(&self.first_reply(&whole, &caller).await) {
            return None;
        }
        let mut refused = Indexed::with_capacity(0);
        let mut parts =
            self.split_by_shard(&self.router.table(), Indexed::whole(steps), &mut refused);
        // The parts that the first attempt left undone run in turn.
        parts.sort_unstable_by_key(|(_, part)| part.indices[0]);
        let mut results = vec![refused];
        for (shard, part) in parts {
            results.push(self.part(shard, part, &[], consistency, &caller, None).await);
        }
        Some(Indexed::merge(results))
    }
}
