//! Runs an atomic transaction or a sequence as one request, on its shard or at the coordinator.

use futures_util::future::try_join_all;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Command, Error, Reply, ShardAnswer, ShardOp, Transaction, TransactionStep, Write,
};

use super::{id_reuse_error, result_of_step, slot_of_step};
use crate::dispatch::dispatcher::{Dispatcher, ShardRequest};
use crate::dispatch::script_routing::route_keyless;
use crate::request::{Caller, Response};
use crate::routing::local_group::LocalGroup;
use crate::routing::router::Route;
use crate::safeguards::ServiceSafeguards as _;

impl<G: LocalGroup> Dispatcher<G> {
    pub(super) async fn atomic(
        &self,
        mut transaction: Transaction,
        caller: Caller,
    ) -> Result<Response, Error> {
        let Transaction { steps, watches, .. } = &mut transaction;
        route_keyless(steps, watches);
        steps.iter().try_for_each(|step| slot_of_step(step).map(drop))?;
        let watched = watches.first().map(|watch| &watch.key);
        let first = steps.first().and_then(TransactionStep::key).or(watched);
        let Some(slot) = first.map(|key| slot_of(key)) else {
            return Ok(Response::Multi(Vec::new()));
        };
        if is_disabled(Safeguard::OneSequenceInFlight) && transaction.is_sequence() {
            return Box::pin(self.items_in_parallel(&transaction, &caller)).await;
        }
        let operation = Command::Transaction(transaction).into();
        let request = ShardRequest { operation, route: Route::Slot(slot), caller };
        let answer =
            self.run_spanning(&request).await.inspect_err(|error| self.count_work(error))?;
        let ShardOp::Write(Write { command: Command::Transaction(sent), .. }) = &request.operation
        else {
            unreachable!("the request has a transaction")
        };
        match answer {
            ShardAnswer::Written(Reply::Transaction(replies)) if sent.is_answered_by(&replies) => {
                Ok(Response::Multi(replies.into_iter().map(result_of_step).collect()))
            }
            ShardAnswer::Written(reply @ (Reply::Aborted { .. } | Reply::Undone { .. })) => {
                Ok(reply.into())
            }
            other => Err(id_reuse_error(&other)),
        }
    }

    /// The bug that `Safeguard::OneSequenceInFlight` prevents.
    async fn items_in_parallel(
        &self,
        sequence: &Transaction,
        caller: &Caller,
    ) -> Result<Response, Error> {
        let requests = Vec::from_iter(sequence.items().map(|item| ShardRequest {
            route: Route::Slot(raftcache_core::shard::machine::anchor(&item)),
            operation: item.into(),
            caller: caller.clone(),
        }));
        let mut results = Vec::new();
        for answer in try_join_all(requests.iter().map(|one| self.run_spanning(one))).await? {
            match answer {
                ShardAnswer::Written(Reply::Transaction(steps)) => {
                    results.extend(steps.into_iter().map(result_of_step));
                }
                script => results.push(Ok(script)),
            }
        }
        results.push(result_of_step(Reply::Done));
        Ok(Response::Multi(results))
    }
}
