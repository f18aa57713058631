//! The reads of a request on one shard.
//!
//! They run in rounds. A round answers the first of the remaining reads from one state, behind one barrier or lease check.
//! It begins after the round before it has ended, so no read shows an older state than an earlier one (INV-1). If a round
//! answers nothing, one read goes through `Dispatcher::run`, which handles failures. A read may thus be done twice.
//! The reads of a command such as `MGET` must show one state (INV-9), so they start over with `baseline_reads` instead.

use std::iter::repeat_with;

use futures_util::future::join_all;
use raftcache_base::reply_budget::is_over_budget;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::PACKED_BYTES_MAX;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Answer, Consistency, Error, GroupId, NodeId, Query, Reason, RoutingEpoch, ShardAnswer, ShardId,
    ShardOp, TransactionStep,
};
use raftcache_raft::reads::late_answers::LateAnswers;

use crate::dispatch::baseline_reads::discard;
use crate::dispatch::dispatcher::{Dispatcher, ShardRequest};
use crate::dispatch::indexed::Indexed;
use crate::forward::UnansweredReads;
use crate::request::reply_sizes::{self, Reservation};
use crate::request::{Caller, StepResult};
use crate::retries::attempts::{Attempts, RetryDecision};
use crate::routing::local_group::LocalGroup;
use crate::routing::router::{Route, Target};
use crate::safeguards::ServiceSafeguards as _;

/// Queries in a further round at the local replica. Those beyond the work limit are looked up again.
const ROUND_QUERIES_MAX: usize = 1_024;

/// What the linearizable reads of one shard keep if they take several rounds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadOrder {
    /// Their order, except between the keys that a migration parts.
    PerShard,
    /// Their order.
    InTurn,
    /// One point in time.
    AtOnce,
}

/// Where the next round of reads goes.
struct ReadSource {
    shard: ShardId,
    target: Target,
    unanswered: UnansweredReads,
}

impl ReadSource {
    fn new(shard: ShardId, target: Target) -> Self {
        ReadSource { shard, target, unanswered: UnansweredReads::default() }
    }
}

/// Reads that go to one shard, in order.
struct ReadQueue {
    source: ReadSource,
    reads: Indexed<Query>,
    /// So many first reads have their results.
    answered: usize,
    /// The epoch of the last table that gave all unanswered reads one owner.
    split_at: Option<RoutingEpoch>,
}

impl ReadQueue {
    fn unanswered(&self) -> &[Query] {
        &self.reads.items[self.answered..]
    }

    /// Counts the next reads as answered, and returns their indices.
    fn advance(&mut self, count: usize) -> &[usize] {
        self.answered += count;
        &self.reads.indices[self.answered - count..self.answered]
    }

    /// Removes the reads that have another owner than the next one. Hashes the keys once for each routing epoch.
    fn split_off_migrated(&mut self, table: &RoutingTable) -> Vec<ReadQueue> {
        let (split_at, mut migrated) = (Some(table.epoch), Vec::new());
        if self.split_at == split_at {
            return migrated;
        }
        let owner = |query: &Query| {
            Some(query.key().and_then(|key| table.owner(slot_of(key))).unwrap_or_default())
        };
        let owners = Vec::from_iter(self.unanswered().iter().map(owner));
        for (shard, reads) in self.reads.split_off(self.answered).split(&owners) {
            let source = ReadSource::new(shard, Target::Nowhere);
            let queue = ReadQueue { source, reads, answered: 0, split_at };
            match Some(shard) == owners[0] {
                true => *self = queue,
                false => migrated.push(queue),
            }
        }
        migrated
    }
}

/// Whether the other reads of the shard would fail in the same way.
fn fails_shard(error: &Error) -> bool {
    !is_over_budget(error) && !matches!(error.reason, Reason::WrongKind | Reason::CrossShard { .. })
}

/// Whether the answer may be a slice that keeps a longer value in memory.
fn is_range(query: &Query) -> bool {
    matches!(query, Query::GetRange(_))
}

impl<G: LocalGroup> Dispatcher<G> {
    /// One result for each query.
    pub(crate) fn reads(
        &self,
        shard: ShardId,
        queries: Vec<Query>,
        consistency: Consistency,
        caller: &Caller,
    ) -> impl Future<Output = Vec<StepResult>> {
        self.read_part(shard, queries, consistency, ReadOrder::PerShard, caller)
    }

    /// One result for each query.
    pub(super) async fn read_part(
        &self,
        shard: ShardId,
        queries: Vec<Query>,
        consistency: Consistency,
        order: ReadOrder,
        caller: &Caller,
    ) -> Vec<StepResult> {
        let group = GroupId::of_shard(shard);
        let local = self.router.registry().get(group);
        let server = match &local {
            // `run` refuses the first read.
            _ if self.router.is_closed(shard) => None,
            Some(_) if consistency.any_replica() => Some(self.node),
            None if consistency.any_replica() => self.any_remote_replica(shard),
            Some(local) => local.leader(),
            None => self.router.leader(group),
        };
        let mut source = ReadSource::new(shard, Target::Nowhere);
        let mut results = match (server.filter(|_| now() < caller.deadline), &local) {
            (Some(node), Some(local)) if node == self.node => {
                source.target = Target::Local;
                self.read_here((shard, local), &queries, consistency, caller).await
            }
            (Some(node), _) if node != self.node && self.router.is_connected(node) => {
                source.target = Target::Remote(node);
                self.read_there(node, &mut source, &queries, consistency, caller).await
            }
            _ => Vec::new(),
        };
        if results.len() == queries.len() {
            return results;
        }
        let may_start_over = self.may_read_at_once(&queries, consistency);
        if !(order == ReadOrder::AtOnce && may_start_over) {
            if results.is_empty() && !source.unanswered.has_sizes() {
                source.target = Target::Nowhere;
            }
            let rest = queries[results.len()..].to_vec();
            // Boxed: every read would carry its size.
            results.extend(Box::pin(self.read_rest(source, rest, consistency, caller)).await);
            if order == ReadOrder::PerShard || !may_start_over || self.owns_all(shard, &queries) {
                return results;
            }
        }
        discard(&mut results, caller);
        Box::pin(self.read_commands_at_once(queries, consistency, caller)).await
    }

    fn owns_all(&self, shard: ShardId, queries: &[Query]) -> bool {
        let table = self.router.table();
        queries.iter().flat_map(Query::keys).all(|key| table.owner(slot_of(key)) == Some(shard))
    }

    /// Whether the deadline has passed, and no long work extends it.
    fn has_expired(&self, shard: ShardId, caller: &Caller) -> bool {
        now() >= caller.deadline && self.extended(caller, Some(GroupId::of_shard(shard))).is_none()
    }

    fn any_remote_replica(&self, shard: ShardId) -> Option<NodeId> {
        match self.router.to_any(&self.router.locate(Route::Shard(shard)).ok()?, None, 0) {
            Target::Remote(node) => Some(node),
            Target::Local | Target::Nowhere => None,
        }
    }

    /// One result for each query that the first round has left unanswered.
    async fn read_rest(
        &self,
        source: ReadSource,
        queries: Vec<Query>,
        consistency: Consistency,
        caller: &Caller,
    ) -> Vec<StepResult> {
        if is_disabled(Safeguard::ReadsInOrder) {
            let alone =
                |query| self.alone(TransactionStep::Read(query), consistency, caller.clone());
            return join_all(queries.into_iter().map(alone)).await;
        }
        let mut results = Indexed::with_capacity(queries.len());
        let mut left =
            vec![ReadQueue { source, reads: Indexed::whole(queries), answered: 0, split_at: None }];
        let mut extended: Option<Box<Caller>> = None;
        while let Some(mut queue) = left.pop() {
            let group = GroupId::of_shard(queue.source.shard);
            extended.take_if(|last| now() >= last.deadline);
            extended = extended.or_else(|| self.extended(caller, Some(group)));
            let caller = extended.as_deref().unwrap_or(caller);
            let queries = &queue.reads.items[queue.answered..];
            let Some(first) = queries.first() else { continue };
            let found = self.next_round(&mut queue.source, queries, consistency, caller).await;
            if !found.is_empty() {
                results.extend(queue.advance(found.len()), found.into_iter());
                left.push(queue);
                continue;
            }
            let mut target = Target::Nowhere;
            let read = ShardOp::Read { query: first.clone(), consistency };
            let result = match ShardRequest::new(read, caller.clone()) {
                Ok(request) => self.run_noting_target(&request, Some(&mut target)).await,
                Err(error) => Err(error),
            };
            left.extend(queue.split_off_migrated(&self.router.table()));
            let index = queue.advance(1)[0];
            match &result {
                Err(error) if fails_shard(error) => {
                    let errors = repeat_with(|| Err(self.measures.refused(error.clone())));
                    results.extend(queue.advance(queue.unanswered().len()), errors);
                }
                _ => {
                    queue.source = ReadSource::new(queue.source.shard, target);
                    left.push(queue);
                }
            }
            results.push(index, result);
        }
        Indexed::merge(vec![results])
    }

    /// The results of the first queries; none after a failure.
    async fn next_round(
        &self,
        source: &mut ReadSource,
        queries: &[Query],
        consistency: Consistency,
        caller: &Caller,
    ) -> Vec<StepResult> {
        match (source.target, self.router.registry().get(GroupId::of_shard(source.shard))) {
            _ if now() >= caller.deadline => Vec::new(),
            (Target::Local, Some(local)) => {
                self.read_more_here(&local, queries, consistency, caller).await
            }
            (Target::Remote(node), _) => {
                let found = self.read_there(node, source, queries, consistency, caller).await;
                match found.is_empty() && source.unanswered.has_sizes() {
                    // The first value was longer than expected.
                    true => self.read_there(node, source, queries, consistency, caller).await,
                    false => found,
                }
            }
            (Target::Local | Target::Nowhere, _) => Vec::new(),
        }
    }

    /// The results of the first queries, usually of all.
    async fn read_here(
        &self,
        (shard, local): (ShardId, &G),
        queries: &[Query],
        consistency: Consistency,
        caller: &Caller,
    ) -> Vec<StepResult> {
        let (mut answers, freshness) = match local.read(queries, consistency, caller.deadline).await
        {
            Ok(found) => found,
            Err(error) if self.has_expired(shard, caller) => {
                return vec![Err(error); queries.len()];
            }
            Err(_) => return Vec::new(),
        };
        if answers.iter().any(|answer| matches!(answer, Answer::NotOwner(_))) {
            return Vec::new();
        }
        if let Some(at) = answers.iter().position(|answer| matches!(answer, Answer::Deferred)) {
            answers.truncate(at);
        }
        let result = |answer| ShardAnswer::Read { answer, freshness }.into_result();
        if !queries.iter().any(is_range)
            && caller.budget.reserve_all(answers.iter().map(Answer::payload_bytes))
        {
            self.measures.read(&answers);
            return answers.into_iter().map(result).collect();
        }
        let charged =
            |(answer, query): (Answer, &Query)| result(self.charge_read(answer, query, caller)?);
        answers.into_iter().zip(queries).map(charged).collect()
    }

    fn charge_read(&self, answer: Answer, query: &Query, caller: &Caller) -> Result<Answer, Error> {
        // A small value shares its buffer with others, which the budget may refuse.
        let is_part = is_range(query) || answer.payload_bytes() <= PACKED_BYTES_MAX;
        let answer = reply_sizes::read(&caller.budget, answer, is_part)?;
        self.measures.read(std::slice::from_ref(&answer));
        Ok(answer)
    }

    /// Yields, then reads the first queries locally. Neither loads nor decompresses a value that the reply budget refuses.
    async fn read_more_here(
        &self,
        local: &G,
        queries: &[Query],
        consistency: Consistency,
        caller: &Caller,
    ) -> Vec<StepResult> {
        tokio::task::yield_now().await;
        let round = &queries[..queries.len().min(ROUND_QUERIES_MAX)];
        let (mut late, mut results) = (LateAnswers::default(), Vec::new());
        let read = local.read_lazily(round, consistency, caller.deadline, &mut late).await;
        let Ok((mut answers, freshness)) = read else { return results };
        let mut refused = late.refuse(|bytes| Reservation::new(&caller.budget, bytes).map(drop));
        if late.finish(&mut answers, caller.deadline).await.is_err() {
            return results;
        }
        for (at, (answer, query)) in answers.into_iter().zip(round).enumerate() {
            let answer = match (answer, refused.remove(&at)) {
                (Answer::Deferred | Answer::NotOwner(_), _) => break,
                (_, Some(error)) => Err(error),
                (answer, None) => self.charge_read(answer, query, caller),
            };
            results.push(
                answer.and_then(|answer| ShardAnswer::Read { answer, freshness }.into_result()),
            );
        }
        results
    }

    /// The results of the first queries, from the replica on another node.
    async fn read_there(
        &self,
        node: NodeId,
        source: &mut ReadSource,
        queries: &[Query],
        consistency: Consistency,
        caller: &Caller,
    ) -> Vec<StepResult> {
        let (shard, unanswered) = (source.shard, &mut source.unanswered);
        let error = match self
            .forwarder
            .read((node, shard), queries, unanswered, consistency, caller)
            .await
        {
            Ok(results) => return results,
            Err(error) => error,
        };
        *unanswered = UnansweredReads::default();
        if matches!(error.reason, Reason::TooStale { .. })
            || caller.awaited_resource(&error).is_some()
        {
            return Vec::new();
        }
        let mut attempts = Attempts::of_read();
        let error = match attempts.failed(error) {
            RetryDecision::Fail(error) => error,
            _ if self.has_expired(shard, caller) => attempts.expired(Some(shard)),
            RetryDecision::Follow(_) | RetryDecision::Pause => {
                self.router.forget_leader(GroupId::of_shard(shard), node);
                self.measures.retried.inc_by(queries.len() as u64);
                return Vec::new();
            }
        };
        queries.iter().map(|_| Err(self.measures.refused(error.clone()))).collect()
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::Get;

    use super::*;
    use crate::tests::fake::{SHARD, table};

    #[test]
    fn reads_are_split_once_for_each_epoch() {
        let get = |key: &'static str| Query::Get(Get { key: key.into() });
        let reads = Indexed::whole(["a", "b", "c", "b"].map(get).to_vec());
        let source = ReadSource::new(SHARD, Target::Local);
        let mut queue = ReadQueue { source, reads, answered: 0, split_at: None };
        let mut table = table(1, &[1]);
        assert!(queue.split_off_migrated(&table).is_empty());
        assert_eq!(queue.advance(1), [0]);
        table.slots[usize::from(slot_of(b"b").0)] = ShardId(1);
        assert!(queue.split_off_migrated(&table).is_empty(), "no owner is looked up");
        table.epoch.0 += 1;
        let mut others = queue.split_off_migrated(&table);
        assert_eq!((queue.source.shard, others[0].source.shard), (ShardId(1), SHARD));
        assert_eq!(queue.advance(2), [1, 3]);
        assert_eq!(others[0].advance(1), [2]);
    }
}
