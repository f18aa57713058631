//! Several operations as one request: split by shard, or one transaction.

use std::collections::BTreeMap;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use raftcache_core::types::limits::FIELD_WORK;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Command, Consistency, Error, Reason, Reply, ShardAnswer, ShardId, ShardOp, Slot, Transaction,
    TransactionStep, Watch, Write,
};

use super::api::{Multi, Response};
use super::local_group::LocalGroup;
use super::router::Route;
use super::script_routing::route_keyless;
use super::shards::{Caller, Shards, Unit};
use crate::reply_budget::is_over_budget;

type StepResults = Vec<(usize, Result<ShardAnswer, Error>)>;

impl<G: LocalGroup> Shards<G> {
    pub(super) async fn multi(&self, multi: Multi, caller: Caller) -> Result<Response, Error> {
        let Multi { steps, atomic, watches, consistency } = multi;
        let table = self.placed(caller.deadline).await?;
        let shard_of = |slot: Slot| table.owner(slot).unwrap_or_default();
        if atomic {
            return self.atomic(steps, watches, caller, shard_of).await;
        }
        let mut parts: BTreeMap<ShardId, Vec<(usize, TransactionStep)>> = BTreeMap::new();
        let count = steps.len();
        let mut results: Vec<Option<Result<ShardAnswer, Error>>> = vec![None; count];
        for (at, step) in steps.into_iter().enumerate() {
            if let Err(error) = self.one_shard(step.key(), step.other_keys()) {
                results[at] = Some(Err(error));
                continue;
            }
            let slot = slot_of_step(&step)?;
            parts.entry(shard_of(slot)).or_default().push((at, step));
        }
        let budget = caller.budget.capped_at(self.options.limits.reads_reply_size_max);
        let caller = Caller { budget, ..caller };
        let parts = parts
            .into_iter()
            .map(|(shard, part)| self.part(shard, part, consistency, caller.clone()));
        for (at, result) in join_all(parts).await.into_iter().flatten() {
            results[at] = Some(result);
        }
        let results = results.into_iter().map(|result| result.expect("each step is in one part"));
        Ok(Response::Multi(results.collect()))
    }

    async fn atomic(
        &self,
        mut steps: Vec<TransactionStep>,
        watches: Vec<Watch>,
        caller: Caller,
        shard_of: impl Fn(Slot) -> ShardId,
    ) -> Result<Response, Error> {
        route_keyless(&mut steps, &watches);
        let stepped = steps.iter().map(slot_of_step);
        let targets =
            steps.iter().flat_map(TransactionStep::other_keys).map(|key| Ok(slot_of(key)));
        let watched = watches.iter().map(|watch| Ok(slot_of(&watch.key)));
        let slots = stepped.chain(targets).chain(watched).collect::<Result<Vec<Slot>, Error>>()?;
        let shards: std::collections::BTreeSet<ShardId> =
            slots.iter().map(|slot| shard_of(*slot)).collect();
        let Some(slot) = slots.first() else { return Ok(Response::Multi(Vec::new())) };
        let count = steps.len();
        let command = Command::Transaction(Transaction { watches, steps });
        let answer = if shards.len() > 1 {
            let error = Error::from(Reason::CrossShard { shards: shards.len() as u64 });
            self.first_reply(&command, &caller).await?.ok_or(error)?
        } else {
            let unit = Unit { operation: command.into(), route: Route::Slot(*slot), caller };
            self.run(&unit).await.inspect_err(|error| self.count_work(error))?
        };
        match answer {
            ShardAnswer::Written(Reply::Transaction(replies)) if replies.len() == count => {
                Ok(Response::Multi(replies.into_iter().map(result_of_step).collect()))
            }
            aborted @ ShardAnswer::Written(Reply::Aborted { .. }) => Ok(Response::Shard(aborted)),
            other => Err(id_reuse_error(&other)),
        }
    }

    /// Runs the steps of one shard. Reads alone need no log entry; with a write among them, all steps form one entry,
    /// in order and under one request id.
    fn part(
        &self,
        shard: ShardId,
        part: Vec<(usize, TransactionStep)>,
        consistency: Consistency,
        caller: Caller,
    ) -> BoxFuture<'_, StepResults> {
        if part.iter().all(|(_, step)| matches!(step, TransactionStep::Read(_))) {
            return self.reads(shard, part, consistency, caller).boxed();
        }
        self.writes(part, consistency, caller).boxed()
    }

    /// Reads together if this node serves the shard. Otherwise each read is routed alone, and forwarding batches them
    /// again.
    async fn reads(
        &self,
        shard: ShardId,
        part: Vec<(usize, TransactionStep)>,
        consistency: Consistency,
        caller: Caller,
    ) -> StepResults {
        let queries = part.iter().filter_map(|(_, step)| match step {
            TransactionStep::Read(query) => Some(query.clone()),
            TransactionStep::Write(_) => None,
        });
        let queries = queries.collect();
        if let Some(results) = self.read_here(shard, queries, consistency, &caller).await {
            return part.iter().map(|(at, _)| *at).zip(results).collect();
        }
        let alone = |(at, step)| {
            self.alone(step, consistency, caller.clone()).map(move |result| (at, result))
        };
        join_all(part.into_iter().map(alone)).await
    }

    /// Runs the steps as one transaction. If it exceeds the work limit or the reply budget, runs its two halves in
    /// order, except under a caller's request id, which allows a shard one write. After a step that is over budget,
    /// no later step runs.
    async fn writes(
        &self,
        part: Vec<(usize, TransactionStep)>,
        consistency: Consistency,
        caller: Caller,
    ) -> StepResults {
        let (mut results, mut left) = (StepResults::with_capacity(part.len()), vec![part]);
        while let Some(mut part) = left.pop() {
            let caller = Caller { part: ordinal(&part), ..caller.clone() };
            let has_caller_id = caller.request_id.is_some();
            let error = if part.len() == 1 {
                let (at, step) = part.pop().expect("there is one");
                let result = self.alone(step, consistency, caller).await;
                let error = result.as_ref().err().cloned();
                results.push((at, result));
                error
            } else {
                let (places, steps): (Vec<usize>, Vec<TransactionStep>) = part.into_iter().unzip();
                match self.together(steps, caller).await {
                    Ok(replies) => {
                        let answers = replies.into_iter().map(result_of_step);
                        results.extend(places.into_iter().zip(answers));
                        None
                    }
                    Err((error, steps))
                        if (is_too_much_work(&error) || is_over_budget(&error))
                            && !has_caller_id =>
                    {
                        let mut first: Vec<(usize, TransactionStep)> =
                            places.into_iter().zip(steps).collect();
                        let second = first.split_off(first.len() / 2);
                        left.extend([second, first]);
                        None
                    }
                    // Slots have migrated: split the steps by shard again.
                    Err((Error { reason: Reason::CrossShard { .. }, .. }, steps)) => {
                        let part = places.into_iter().zip(steps).collect();
                        left.extend(self.split_by_shard(part, &mut results));
                        None
                    }
                    Err((error, _)) => {
                        self.count_work(&error);
                        results.extend(places.into_iter().map(|at| (at, Err(error.clone()))));
                        Some(error)
                    }
                }
            };
            if let Some(error) = error.filter(is_over_budget) {
                let behind = left.drain(..).flatten();
                results.extend(behind.map(|(at, _)| (at, Err(error.clone()))));
            }
        }
        results
    }

    /// Splits steps by their current shard. A step that spans two shards is refused.
    fn split_by_shard(
        &self,
        part: Vec<(usize, TransactionStep)>,
        results: &mut StepResults,
    ) -> Vec<Vec<(usize, TransactionStep)>> {
        let table = self.router.table();
        let mut parts: BTreeMap<Option<ShardId>, Vec<(usize, TransactionStep)>> = BTreeMap::new();
        for (at, step) in part {
            match self.one_shard(step.key(), step.other_keys()).and_then(|()| slot_of_step(&step)) {
                Ok(slot) => parts.entry(table.owner(slot)).or_default().push((at, step)),
                Err(error) => results.push((at, Err(error))),
            }
        }
        parts.into_values().collect()
    }

    async fn alone(
        &self,
        step: TransactionStep,
        consistency: Consistency,
        caller: Caller,
    ) -> Result<ShardAnswer, Error> {
        let operation = match step {
            TransactionStep::Write(command) => command.into(),
            TransactionStep::Read(query) => ShardOp::Read { query, consistency },
        };
        match self.run(&Unit::new(operation, caller)?).await? {
            other @ ShardAnswer::Written(Reply::Transaction(_)) => Err(id_reuse_error(&other)),
            answer => Ok(answer),
        }
    }

    /// Runs the steps as one transaction; a failure returns them.
    async fn together(
        &self,
        steps: Vec<TransactionStep>,
        caller: Caller,
    ) -> Result<Vec<Reply>, (Error, Vec<TransactionStep>)> {
        let count = steps.len();
        let slot = match slot_of_step(&steps[0]) {
            Ok(slot) => slot,
            Err(error) => return Err((error, steps)),
        };
        let command = Command::Transaction(Transaction { watches: Vec::new(), steps });
        let unit = Unit { operation: command.into(), route: Route::Slot(slot), caller };
        let error = match self.run(&unit).await {
            Ok(ShardAnswer::Written(Reply::Transaction(all))) if all.len() == count => {
                return Ok(all);
            }
            Ok(other) => id_reuse_error(&other),
            Err(error) => error,
        };
        match unit.operation {
            ShardOp::Write(Write { command: Command::Transaction(transaction), .. }) => {
                Err((error, transaction.steps))
            }
            _ => Err((error, Vec::new())),
        }
    }

    /// Counts a refusal by the work limit.
    fn count_work(&self, error: &Error) {
        if is_too_much_work(error) {
            self.measures.limited("transaction_work");
        }
    }
}

/// Whether a transaction exceeded the work limit; it had no effect.
fn is_too_much_work(error: &Error) -> bool {
    matches!(&error.reason, Reason::InvalidArgument { field: FIELD_WORK, .. })
}

/// The part number: the position of the first step in the request.
fn ordinal(part: &[(usize, TransactionStep)]) -> u16 {
    let first = part.first().map_or(0, |(at, _)| *at);
    u16::try_from(first).expect("operations of a request are bounded")
}

fn slot_of_step(step: &TransactionStep) -> Result<Slot, Error> {
    let problem = || "an operation is not about one key".to_owned();
    let none = || Error::from(Reason::InvalidArgument { field: "operations", problem: problem() });
    step.key().map(|key| slot_of(key)).ok_or_else(none)
}

fn result_of_step(reply: Reply) -> Result<ShardAnswer, Error> {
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
