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
use super::shards::{Caller, Shards, Unit};
use crate::reply_budget::is_left_out;

type Results = Vec<(usize, Result<ShardAnswer, Error>)>;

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
            if let Err(error) = self.one_shard(step.key(), step.target()) {
                results[at] = Some(Err(error));
                continue;
            }
            let slot = slot_of_step(&step)?;
            parts.entry(shard_of(slot)).or_default().push((at, step));
        }
        let room = caller.room.within(self.options.limits.reads_reply_size_max);
        let caller = Caller { room, ..caller };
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
        steps: Vec<TransactionStep>,
        watches: Vec<Watch>,
        caller: Caller,
        shard_of: impl Fn(Slot) -> ShardId,
    ) -> Result<Response, Error> {
        let stepped = steps.iter().map(slot_of_step);
        let targets = steps.iter().filter_map(TransactionStep::target).map(|key| Ok(slot_of(key)));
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
            other => Err(odd(&other)),
        }
    }

    /// What belongs to one shard. Reads alone need no entry; with a write among them all go
    /// through the log as one, in order and under the one request id.
    fn part(
        &self,
        shard: ShardId,
        part: Vec<(usize, TransactionStep)>,
        consistency: Consistency,
        caller: Caller,
    ) -> BoxFuture<'_, Results> {
        if part.iter().all(|(_, step)| matches!(step, TransactionStep::Read(_))) {
            return self.reads(shard, part, consistency, caller).boxed();
        }
        self.writes(part, consistency, caller).boxed()
    }

    /// Together where this node serves them. Else each goes its own way, and they meet again in a frame.
    async fn reads(
        &self,
        shard: ShardId,
        part: Vec<(usize, TransactionStep)>,
        consistency: Consistency,
        caller: Caller,
    ) -> Results {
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

    /// All as one; what touches more of large values than one entry may, or answers more of them than there
    /// is room for, in two halves, one after the other. Not under a caller's request id: under that, a shard
    /// does one thing. Nothing is done before an operation that was left out.
    async fn writes(
        &self,
        part: Vec<(usize, TransactionStep)>,
        consistency: Consistency,
        caller: Caller,
    ) -> Results {
        let (mut results, mut left) = (Results::with_capacity(part.len()), vec![part]);
        while let Some(mut part) = left.pop() {
            let caller = Caller { part: ordinal(&part), ..caller.clone() };
            let named = caller.request_id.is_some();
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
                        if (is_too_much_work(&error) || is_left_out(&error)) && !named =>
                    {
                        let mut first: Vec<(usize, TransactionStep)> =
                            places.into_iter().zip(steps).collect();
                        let second = first.split_off(first.len() / 2);
                        left.extend([second, first]);
                        None
                    }
                    // Slots moved since: each shard does what is left of it.
                    Err((Error { reason: Reason::CrossShard { .. }, .. }, steps)) => {
                        let part = places.into_iter().zip(steps).collect();
                        left.extend(self.parted(part, &mut results));
                        None
                    }
                    Err((error, _)) => {
                        self.count_work(&error);
                        results.extend(places.into_iter().map(|at| (at, Err(error.clone()))));
                        Some(error)
                    }
                }
            };
            if let Some(error) = error.filter(is_left_out) {
                let behind = left.drain(..).flatten();
                results.extend(behind.map(|(at, _)| (at, Err(error.clone()))));
            }
        }
        results
    }

    /// What belongs to each shard now. A step that is about two of them is refused.
    fn parted(
        &self,
        part: Vec<(usize, TransactionStep)>,
        results: &mut Results,
    ) -> Vec<Vec<(usize, TransactionStep)>> {
        let table = self.router.table();
        let mut parts: BTreeMap<Option<ShardId>, Vec<(usize, TransactionStep)>> = BTreeMap::new();
        for (at, step) in part {
            match self.one_shard(step.key(), step.target()).and_then(|()| slot_of_step(&step)) {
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
            other @ ShardAnswer::Written(Reply::Transaction(_)) => Err(odd(&other)),
            answer => Ok(answer),
        }
    }

    /// A failure gives the steps back.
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
            Ok(other) => odd(&other),
            Err(error) => error,
        };
        match unit.operation {
            ShardOp::Write(Write { command: Command::Transaction(transaction), .. }) => {
                Err((error, transaction.steps))
            }
            _ => Err((error, Vec::new())),
        }
    }

    /// Counts what was refused for its work.
    fn count_work(&self, error: &Error) {
        if is_too_much_work(error) {
            self.measures.limited("transaction_work");
        }
    }
}

/// The transaction touches more of large values than one may; nothing of it was done.
fn is_too_much_work(error: &Error) -> bool {
    matches!(&error.reason, Reason::InvalidArgument { field: FIELD_WORK, .. })
}

/// Which part of its request this is.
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

/// The remembered reply of another operation: the caller used its request id twice, or slots moved
/// between a call and its retry, which then had other parts. Something was applied.
fn odd(answer: &ShardAnswer) -> Error {
    let got = match answer {
        ShardAnswer::Written(Reply::Transaction(replies)) => format!("{} replies", replies.len()),
        ShardAnswer::Written(_) => "the reply of one operation".to_owned(),
        ShardAnswer::Read { .. } | ShardAnswer::Fill(_) => "the answer of a read".to_owned(),
    };
    Reason::Lost { detail: format!("the request id was used for another operation: {got}") }.into()
}
