//! The reads of a request on one shard.
//!
//! The first attempt takes them together, so they share one barrier or lease check. Each read that it leaves unanswered
//! goes through `Shards::run`, which handles failures. A read may thus be done twice.

use futures_util::future::join_all;
use raftcache_core::shard::PACKED_BYTES_MAX;
use raftcache_core::types::{
    Answer, Consistency, Error, GroupId, NodeId, Query, ShardAnswer, ShardId, TransactionStep,
};

use super::attempts::{Attempts, RetryDecision};
use super::local_group::LocalGroup;
use super::shards::{Caller, Shards, StepResult};
use super::values::{self, Reservation};
use crate::raft::late_answers::LateAnswers;
use crate::runtime::clock::now;

/// Queries in one round of `read_in_rounds`. Those beyond the work limit are looked up again.
const ROUND_QUERIES_MAX: usize = 1_024;

/// Whether the answer may be a slice that keeps a longer value in memory.
fn is_range(query: &Query) -> bool {
    matches!(query, Query::GetRange(_))
}

impl<G: LocalGroup> Shards<G> {
    /// One result for each query.
    pub(super) async fn reads(
        &self,
        shard: ShardId,
        mut queries: Vec<Query>,
        consistency: Consistency,
        caller: &Caller,
    ) -> Vec<StepResult> {
        let group = GroupId::of_shard(shard);
        let local = self.router.registry().get(group);
        let server = match &local {
            _ if consistency.any_replica() => Some(self.node),
            Some(local) => local.leader(),
            None => self.router.leader(group),
        };
        let mut results = match (server.filter(|_| now() < caller.deadline), &local) {
            (Some(node), Some(local)) if node == self.node => {
                self.read_here(local, &queries, consistency, caller).await
            }
            (Some(node), _) if node != self.node && self.router.is_connected(node) => {
                self.read_there((node, shard), &queries, consistency, caller).await
            }
            _ => Vec::new(),
        };
        if results.len() < queries.len() {
            let is_string = |query: &Query| matches!(query, Query::Get(_) | Query::GetRange(_));
            if let Some(local) = &local
                && server == Some(self.node)
                && !results.is_empty()
                && queries[results.len()..].iter().any(is_string)
            {
                // Boxed: every read would carry its size.
                Box::pin(self.read_in_rounds(local, &queries, consistency, caller, &mut results))
                    .await;
            }
            let alone =
                |query| self.alone(TransactionStep::Read(query), consistency, caller.clone());
            let rest = join_all(queries.drain(results.len()..).map(alone)).await;
            results.extend(rest);
        }
        results
    }

    /// The results of the first queries, usually of all.
    async fn read_here(
        &self,
        local: &G,
        queries: &[Query],
        consistency: Consistency,
        caller: &Caller,
    ) -> Vec<StepResult> {
        let (mut answers, freshness) = match local.read(queries, consistency, caller.deadline).await
        {
            Ok(found) => found,
            Err(error) if now() >= caller.deadline => return vec![Err(error); queries.len()],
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
        let answer = values::read(&caller.budget, answer, is_part)?;
        self.measures.read(std::slice::from_ref(&answer));
        Ok(answer)
    }

    /// Continues a local read that reached its work limit, up to the first failure. Yields between rounds, and neither
    /// loads nor decompresses a value that the reply budget already refuses.
    async fn read_in_rounds(
        &self,
        local: &G,
        queries: &[Query],
        consistency: Consistency,
        caller: &Caller,
        results: &mut Vec<StepResult>,
    ) {
        while results.len() < queries.len() && now() < caller.deadline {
            tokio::task::yield_now().await;
            let round =
                &queries[results.len()..queries.len().min(results.len() + ROUND_QUERIES_MAX)];
            let mut late = LateAnswers::default();
            let read = local.read_lazily(round, consistency, caller.deadline, &mut late).await;
            let Ok((mut answers, freshness)) = read else { return };
            let mut refused =
                late.refuse(|bytes| Reservation::new(&caller.budget, bytes).map(drop));
            if late.finish(&mut answers, caller.deadline).await.is_err() {
                return;
            }
            for (at, (answer, query)) in answers.into_iter().zip(round).enumerate() {
                let answer = match (answer, refused.remove(&at)) {
                    (Answer::Deferred, _) if at > 0 => break,
                    (Answer::Deferred | Answer::NotOwner(_), _) => return,
                    (_, Some(error)) => Err(error),
                    (answer, None) => self.charge_read(answer, query, caller),
                };
                results.push(
                    answer.and_then(|answer| ShardAnswer::Read { answer, freshness }.into_result()),
                );
            }
        }
    }

    /// The results of the first queries, from the leader on another node.
    async fn read_there(
        &self,
        (node, shard): (NodeId, ShardId),
        queries: &[Query],
        consistency: Consistency,
        caller: &Caller,
    ) -> Vec<StepResult> {
        let error = match self.forwarder.read(node, shard, queries, consistency, caller).await {
            Ok(results) => return results,
            Err(error) => error,
        };
        let mut attempts = Attempts::of_read();
        let error = match attempts.failed(error) {
            RetryDecision::Fail(error) => error,
            _ if now() >= caller.deadline => attempts.expired(Some(shard)),
            RetryDecision::Follow(_) | RetryDecision::Pause => {
                self.router.forget_leader(GroupId::of_shard(shard), node);
                self.measures.retried.inc_by(queries.len() as u64);
                return Vec::new();
            }
        };
        queries.iter().map(|_| Err(self.measures.refused(error.clone()))).collect()
    }
}
