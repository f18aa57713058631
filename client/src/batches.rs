//! Splits, sends and retries batches.
//!
//! A batch that writes is one part, because only a node can keep its order over shards. The client splits the others, and
//! `multi_set`, by shard. It sends each part to its shard's leader, which spreads the load and saves forwarding.
//!
//! A part is the same in all its attempts, even if slots migrate meanwhile: a shard replays its first reply to a
//! request id. A final result never changes. A step with a retryable failure is retried with its whole part, and steps
//! that were applied get their remembered replies (INV-6).

use std::collections::BTreeMap;

use futures_util::{FutureExt as _, StreamExt as _, stream};
use raftcache_common::slot::slot_of;

use super::answers::{Found, Value};
use super::ask::{Answer, Ask};
use super::attempts::Attempts;
use super::batch::{Batch, Step, Watch};
use super::calls::{Client, Task};
use super::commands::other_answer;
use super::commands::strings::{Read, Written};
use super::done::{Done, Transacted};
use super::error::{Error, Failure};
use super::messages;
use super::requests::{Consistency, GetOptions};
use crate::{Outcome, pb};

/// Most parts of one batch in flight at once.
const PARTS_TOGETHER_MAX: usize = 64;

type Outcomes = Vec<Result<Done, Error>>;

/// Whether the result was left out because the reply would have been too large.
fn is_left_out(outcome: &Result<Done, Error>) -> bool {
    outcome.as_ref().is_err_and(|error| error.reason == "reply_too_large")
}

/// The results so far of one part's steps, in order.
struct Known<'a> {
    steps: Vec<&'a Step>,
    results: Vec<Option<Result<Done, Error>>>,
}

impl<'a> Known<'a> {
    fn new(steps: Vec<&'a Step>) -> Self {
        let results = vec![None; steps.len()];
        Known { steps, results }
    }

    fn writes(&self) -> bool {
        self.steps.iter().any(|step| step.writes)
    }

    /// Records the results of a transaction. All are final: a retry under the same request id gets the same reply.
    fn take_all(
        &mut self,
        results: Vec<pb::BatchResult>,
        before: &Attempts,
    ) -> Result<(), Failure> {
        if results.len() != self.steps.len() {
            return Err(Failure::bad_answer("other results than operations"));
        }
        for (i, result) in results.into_iter().enumerate() {
            let end = |failure| before.final_error(failure, self.steps[i].writes);
            self.results[i] = Some(Done::of(result).map_err(end));
        }
        Ok(())
    }

    /// Records the final results of an attempt. Returns the failure if other steps must be retried.
    fn take(&mut self, results: Vec<pb::BatchResult>, before: &Attempts) -> Result<(), Failure> {
        if results.len() != self.steps.len() {
            return Err(Failure::bad_answer("other results than operations"));
        }
        let mut again: Option<Failure> = None;
        let mut has_older_reads = !self.writes();
        for (i, result) in results.into_iter().enumerate() {
            if self.results[i].is_some() {
                continue;
            }
            let result = Done::of(result);
            // What earlier attempts have read behind this step is older than its result.
            if !result.as_ref().is_err_and(Failure::again) && std::mem::take(&mut has_older_reads) {
                self.results[i..].fill(None);
            }
            match result {
                Ok(done) => self.results[i] = Some(Ok(done)),
                // One that may have been applied decides for all that are tried again.
                Err(failure) if failure.again() => {
                    let worse = failure.outcome == Outcome::Unknown;
                    if again.as_ref().is_none_or(|known| worse && known.outcome != failure.outcome)
                    {
                        again = Some(failure);
                    }
                }
                Err(failure) => {
                    let error = before.final_error(failure, self.steps[i].writes);
                    self.results[i] = Some(Err(error));
                }
            }
        }
        again.map_or(Ok(()), Err)
    }

    /// The result of each step. Steps without a result get `failed`.
    fn end(self, failed: Option<&Error>) -> Outcomes {
        let nothing = Error::rejected("bad_answer", "nothing was told of the operation");
        let end = |(step, result): (&Step, Option<_>)| {
            result.unwrap_or_else(|| {
                let error = failed.unwrap_or(&nothing).clone();
                // Reads change nothing, whatever becomes of the writes beside them.
                let outcome = if step.writes { error.outcome } else { Outcome::Rejected };
                Err(Error { outcome, ..error })
            })
        };
        self.steps.into_iter().zip(self.results).map(end).collect()
    }
}

fn message(steps: &[&Step], consistency: Consistency) -> pb::BatchRequest {
    let operation = |step: &&Step| pb::BatchOperation { operation: Some(step.operation.clone()) };
    let (consistency, max_staleness) = messages::consistency(consistency);
    pb::BatchRequest {
        operations: steps.iter().map(operation).collect(),
        consistency,
        max_staleness,
        ..pb::BatchRequest::default()
    }
}

impl Client {
    /// Runs a batch and returns one result for each operation, in order. Operations of one shard run in order, and
    /// atomically if one of them writes.
    ///
    /// A batch that writes keeps its order over all shards, as the node's `resp.cross_shard` says for a pipeline. It then
    /// fails as a whole if one of its shards is unavailable. Otherwise shards run concurrently and fail independently.
    pub async fn batch(&self, batch: &Batch) -> Vec<Result<Done, Error>> {
        if batch.steps.iter().any(|step| step.writes) {
            return self.part(batch.steps.iter().collect(), batch.consistency).await;
        }
        self.by_shard(batch).await
    }

    /// Runs the part of each shard concurrently.
    async fn by_shard(&self, batch: &Batch) -> Outcomes {
        let table = self.inner.router.table();
        let mut parts: BTreeMap<Option<u16>, Vec<usize>> = BTreeMap::new();
        for (at, step) in batch.steps.iter().enumerate() {
            parts.entry(table.shard_at(step.slot)).or_default().push(at);
        }
        let parts: Vec<_> = parts
            .into_values()
            .map(|places| {
                let steps = places.iter().map(|at| &batch.steps[*at]).collect();
                let part = self.whole_part(steps, batch.consistency);
                part.map(|results| places.into_iter().zip(results)).boxed()
            })
            .collect();
        let mut ended: Vec<_> = stream::iter(parts)
            .buffer_unordered(PARTS_TOGETHER_MAX)
            .flat_map(stream::iter)
            .collect()
            .await;
        ended.sort_unstable_by_key(|(at, _)| *at);
        ended.into_iter().map(|(_, result)| result).collect()
    }

    /// Runs the steps of one shard. A node caps its reply at gRPC's default message size. A read that was left out is sent
    /// again with all reads behind it, so that none of them shows an older state.
    async fn whole_part(&self, steps: Vec<&Step>, consistency: Consistency) -> Outcomes {
        if steps.iter().any(|step| step.writes) {
            return self.part(steps, consistency).await;
        }
        let mut outcomes = Vec::new();
        while outcomes.len() < steps.len() {
            let rest = &steps[outcomes.len()..];
            let mut found = self.part(rest.to_vec(), consistency).await;
            match found.iter().position(is_left_out) {
                Some(0) if rest.len() > 1 => found = self.part(vec![rest[0]], consistency).await,
                // A result that does not fit a reply by itself never will.
                Some(0) | None => {}
                Some(at) => found.truncate(at),
            }
            outcomes.append(&mut found);
        }
        outcomes
    }

    /// Sends the steps in one request, to the shard of the first.
    async fn part(&self, steps: Vec<&Step>, consistency: Consistency) -> Outcomes {
        let mut message = message(&steps, consistency);
        let (slot, mut known) = (steps[0].slot, Known::new(steps));
        let _ticket;
        let task = if known.writes() {
            match self.ticket() {
                Ok(ticket) => {
                    message.request_id = Some(ticket.id());
                    _ticket = ticket;
                }
                Err(error) => return known.end(Some(&error)),
            }
            Task::write(Ask::Batch(message), slot)
        } else {
            Task::read(Ask::Batch(message), slot, consistency)
        };
        let read = |answer, before: &Attempts| match answer {
            Answer::Batch(reply) => known.take(reply.results, before),
            _ => other_answer("a batch"),
        };
        let ended = self.run(task, read).await;
        known.end(ended.err().as_ref())
    }

    /// Applies all of a batch, or nothing if a watch, a condition or an operation fails. The keys may belong to any shards.
    /// It is faster if they share one `{hash tag}`. Reads without watches usually need no log entry.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does, or with the error of the operation that [`Error::operation`] names.
    pub async fn atomic(&self, batch: &Batch, watches: &[Watch]) -> Result<Transacted, Error> {
        let steps: Vec<&Step> = batch.steps.iter().collect();
        let watched = watches.first().map(|watch| slot_of(&watch.key));
        let Some(slot) = steps.first().map(|step| step.slot).or(watched) else {
            return Ok(Transacted::Done(Vec::new()));
        };
        // Under a request id, the node would log even reads.
        let is_read = watches.is_empty() && !steps.iter().any(|step| step.writes);
        let ticket = if is_read { None } else { Some(self.ticket()?) };
        let message = pb::BatchRequest {
            atomic: true,
            watches: watches.iter().map(Watch::message).collect(),
            request_id: ticket.as_ref().map(|ticket| ticket.id()),
            ..message(&steps, Consistency::Linearizable)
        };
        let mut known = Known::new(steps);
        let read = |answer, before: &Attempts| match answer {
            Answer::Batch(reply) if reply.aborted => {
                let version = reply.current_version;
                Ok(Some(match reply.aborted_operation {
                    Some(at) => Transacted::ConditionFailed { operation: at as usize, version },
                    None => Transacted::Aborted { watch: reply.aborted_watch as usize, version },
                }))
            }
            Answer::Batch(reply) => known.take_all(reply.results, before).map(|()| None),
            _ => other_answer("a transaction"),
        };
        let task = match is_read {
            true => Task::read(Ask::Batch(message), slot, Consistency::Linearizable),
            false => Task::write(Ask::Batch(message), slot),
        };
        let aborted = self.run(task, read).await?;
        Ok(aborted.unwrap_or_else(|| Transacted::Done(known.end(None))))
    }

    /// Reads many keys. The results are not one snapshot; those of [`Client::atomic`] are.
    pub async fn multi_get<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Vec<Result<Option<Found>, Error>> {
        let reads = self.multi_get_with(keys, GetOptions::default()).await;
        reads.into_iter().map(|read| Ok(read?.found)).collect()
    }

    /// Reads many keys with the given consistency. The results are not one snapshot.
    pub async fn multi_get_with<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        options: GetOptions,
    ) -> Vec<Result<Read, Error>> {
        let mut batch = Batch::new();
        batch.consistency(options.consistency);
        for key in keys {
            batch.get(key);
        }
        let read = |done| match done {
            Done::Get(read) => Ok(read),
            _ => Err(Error::rejected("bad_answer", "another answer than that of a read")),
        };
        self.batch(&batch).await.into_iter().map(|done| done.and_then(read)).collect()
    }

    /// Sets many keys, in no order between shards. Each has its own result; [`Client::atomic`] sets all or none.
    pub async fn multi_set<K: AsRef<[u8]>, V: Into<Value>>(
        &self,
        entries: impl IntoIterator<Item = (K, V)>,
    ) -> Vec<Result<Written, Error>> {
        let mut batch = Batch::new();
        for (key, value) in entries {
            batch.set(key, value);
        }
        let read = |done| match done {
            Done::Set(written) => Ok(written),
            _ => Err(Error {
                outcome: Outcome::Unknown,
                ..Error::rejected("bad_answer", "another answer than that of a set")
            }),
        };
        self.by_shard(&batch).await.into_iter().map(|done| done.and_then(read)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;
    use crate::attempts::Next;

    fn attempts() -> Attempts {
        Attempts::new(true, &Options::new(["a:1"]))
    }

    fn results(results: Vec<pb::batch_result::Result>) -> Vec<pb::BatchResult> {
        results.into_iter().map(|result| pb::BatchResult { result: Some(result) }).collect()
    }

    fn set(version: u64) -> pb::batch_result::Result {
        pb::batch_result::Result::Set(pb::SetResponse { applied: true, version, old: None })
    }

    fn failure(reason: &str, unknown: bool, retryable: bool) -> pb::batch_result::Result {
        use pb::error_detail::Outcome;
        let outcome = if unknown { Outcome::Unknown } else { Outcome::Rejected };
        let detail = pb::ErrorDetail {
            outcome: outcome.into(),
            reason: reason.to_owned(),
            retryable,
            ..pb::ErrorDetail::default()
        };
        let message = reason.to_owned();
        pb::batch_result::Result::Failure(pb::Failure { code: 9, message, detail: Some(detail) })
    }

    fn three_sets() -> Batch {
        let mut batch = Batch::new();
        batch.set("a", "1").set("b", "2").get("c");
        batch
    }

    #[test]
    fn what_was_told_once_stands_and_the_rest_is_tried_again() {
        let (batch, mut before) = (three_sets(), attempts());
        let mut known = Known::new(batch.steps.iter().collect());
        let read = || pb::batch_result::Result::Get(pb::GetResponse::default());
        let first = vec![set(7), failure("no_leader", false, true), read()];
        let again = known.take(results(first), &before).unwrap_err();
        assert_eq!((again.reason.as_str(), again.outcome), ("no_leader", Outcome::Rejected));
        assert!(matches!(before.failed(again, 0.5), Next::Pause(_)));
        let second = vec![set(9), set(8), failure("not_ready", false, true)];
        known.take(results(second), &before).unwrap();
        let versions: Vec<u64> = known
            .end(None)
            .into_iter()
            .map(|done| match done.unwrap() {
                Done::Set(written) => written.version,
                Done::Get(read) => read.index,
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(versions, [7, 8, 0]);
    }

    #[test]
    fn an_operation_of_a_part_that_got_lost_stays_unknown_and_a_read_never_is() {
        let (batch, mut before) = (three_sets(), attempts());
        let mut known = Known::new(batch.steps.iter().collect());
        let first = vec![
            failure("no_leader", false, true),
            failure("lost", true, true),
            failure("lost", true, true),
        ];
        let again = known.take(results(first), &before).unwrap_err();
        assert_eq!(again.reason, "lost", "the one that may have been applied decides");
        assert!(matches!(before.failed(again, 0.5), Next::Pause(_)));
        let refused = || failure("too_large", false, false);
        known.take(results(vec![refused(), refused(), refused()]), &before).unwrap();
        let outcomes: Vec<Outcome> =
            known.end(None).into_iter().map(|done| done.unwrap_err().outcome).collect();
        assert_eq!(outcomes, [Outcome::Unknown, Outcome::Unknown, Outcome::Rejected]);
    }

    #[test]
    fn what_was_refused_for_good_at_once_is_rejected() {
        let batch = three_sets();
        let mut known = Known::new(batch.steps.iter().collect());
        let refused = failure("not_integer", false, false);
        known.take(results(vec![set(1), refused, set(1)]), &attempts()).unwrap();
        let error = known.end(None).remove(1).unwrap_err();
        assert_eq!((error.outcome, error.reason.as_str()), (Outcome::Rejected, "not_integer"));
        let mut known = Known::new(batch.steps.iter().collect());
        let odd = known.take(results(vec![set(1)]), &attempts()).unwrap_err();
        assert_eq!((odd.outcome, odd.reason.as_str()), (Outcome::Unknown, "bad_answer"));
    }

    #[test]
    fn a_retried_read_replaces_the_reads_behind_it() {
        let mut batch = Batch::new();
        batch.get("a").get("b").get("c");
        let mut known = Known::new(batch.steps.iter().collect());
        let read = || pb::batch_result::Result::Get(pb::GetResponse::default());
        let busy = || failure("resource_exhausted", false, true);
        known.take(results(vec![read(), busy(), read()]), &attempts()).unwrap_err();
        known.take(results(vec![busy(), read(), busy()]), &attempts()).unwrap_err();
        assert_eq!(Vec::from_iter(known.results.iter().map(Option::is_some)), [true, true, false]);
    }
}
