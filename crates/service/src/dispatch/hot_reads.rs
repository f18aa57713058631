//! The strategies `coalesce` and `replicate` (docs/adr/0026).
//!
//! Every answer rests on an ordinary read at the leader that began after the call (INV-1). So the leader alone decides
//! about expiry and ownership, and records the touch.

use std::slice::from_ref;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{
    Answer, Consistency, Error, Found, GroupId, Inspect, Query, Reason, ShardAnswer, ShardId,
    ShardOp,
};

use crate::dispatch::dispatcher::{Dispatcher, ShardRequest};
use crate::hot_keys::HotSet;
use crate::hot_keys::mitigator::is_shared;
use crate::hot_keys::read_rounds::RoundRole;
use crate::request::{Caller, StepResult};
use crate::routing::local_group::LocalGroup;
use crate::safeguards::ServiceSafeguards as _;

/// Longest wait for a copy on this node's disk tier. Two loads promote it.
const COPY_WAIT_MAX: Duration = Duration::from_millis(10);

/// What the reads of one request on one shard have in common.
#[derive(Clone, Copy)]
pub(crate) struct HotRead<'a> {
    pub(crate) hot: &'a HotSet,
    pub(crate) shard: ShardId,
    pub(crate) consistency: Consistency,
    pub(crate) caller: &'a Caller,
}

impl<G: LocalGroup> Dispatcher<G> {
    /// Applies the limit to a shard request. Returns its read if `read_in_round` is to run it.
    fn mitigate<'a>(
        &self,
        hot: &'a HotSet,
        request: &'a ShardRequest,
    ) -> Result<Option<(HotRead<'a>, Query)>, Error> {
        self.mitigator
            .admit(hot, &request.operation)
            .map_err(|error| self.measures.refused(error))?;
        if let ShardOp::Read { query, consistency } = &request.operation
            && is_shared(hot, query, *consistency)
            && let Ok(shard) = self.router.locate(request.route).map(|at| at.shard)
        {
            let read = HotRead { hot, shard, consistency: *consistency, caller: &request.caller };
            return Ok(Some((read, query.clone())));
        }
        Ok(None)
    }

    /// Runs the queries, and reads each hot key once. Reads of several keys join no round: they must see one state.
    pub(crate) async fn hot_reads(
        &self,
        read: HotRead<'_>,
        queries: Vec<Query>,
    ) -> Vec<StepResult> {
        let (mut distinct, mut hot_places) = (Vec::new(), Vec::<usize>::new());
        // For each query, the earlier one that it repeats.
        let mut repeats = Vec::with_capacity(queries.len());
        for (at, query) in queries.iter().enumerate() {
            let first = hot_places.iter().copied().find(|first| queries[*first] == *query);
            if first.is_none() {
                hot_places.extend(is_shared(read.hot, query, read.consistency).then_some(at));
                distinct.push(query.clone());
            }
            repeats.push(first);
        }
        let found = match distinct.len() {
            1 => vec![self.read_in_round(read, distinct.remove(0)).await],
            _ => self.read_with_copies(read, distinct).await,
        };
        let (mut found, mut results) = (found.into_iter(), Vec::<StepResult>::new());
        let unchanged = count_of_first_state(found.as_slice());
        let mut taken = 0;
        for first in repeats {
            results.push(match first {
                // The repeated answer would be older than the one before it.
                Some(_) if taken > unchanged => break,
                Some(at) => results[at].clone().and_then(|answer| self.take_shared(read, answer)),
                None => {
                    taken += 1;
                    found.next().expect("one result for each query")
                }
            });
        }
        if results.len() < queries.len() {
            found.flatten().for_each(|unused| read.caller.budget.release(unused.payload_bytes()));
            let rest = queries[results.len()..].to_vec();
            results.extend(self.reads(read.shard, rest, read.consistency, read.caller).await);
        }
        results
    }

    /// Runs a request, as a shared read if its key is `hot`. `spans` says that its keys are in several shards.
    #[inline]
    pub(crate) async fn run_mitigated(
        &self,
        request: &ShardRequest,
        spans: bool,
        hot: Option<&HotSet>,
    ) -> Result<ShardAnswer, Error> {
        if let Some(hot) = hot
            && let Some((read, query)) = self.mitigate(hot, request)?
            && !spans
        {
            Box::pin(self.read_hot(request, read, query)).await
        } else if spans {
            Box::pin(self.run_spanning(request)).await
        } else {
            self.run(request).await
        }
    }

    /// Runs the single read of `request`. If its reply must wait for the budget, it leaves its round.
    async fn read_hot(
        &self,
        request: &ShardRequest,
        read: HotRead<'_>,
        query: Query,
    ) -> StepResult {
        match self.read_in_round(read, query).await {
            Err(error) if request.caller.awaited_resource(&error).is_some() => {
                Box::pin(self.run(request)).await
            }
            result => result,
        }
    }

    /// Errors are not shared: each caller has its own deadline and reply budget.
    pub(crate) async fn read_in_round(&self, read: HotRead<'_>, query: Query) -> StepResult {
        let HotRead { hot, shard, consistency, caller } = read;
        // A lease read at the leader waits for nothing.
        let shares_here =
            hot.config.mitigation_strategy.coalesces() && consistency != Consistency::Lease;
        let leader = self.router.leader(GroupId::of_shard(shard));
        let id = query.key().zip(leader.filter(|leader| *leader != self.node || shares_here));
        let rounds = &self.mitigator.rounds;
        let reader = match id.map(|(key, leader)| rounds.join((key.clone(), consistency, leader))) {
            Some(RoundRole::Waits(round)) => match round.answer(caller.deadline).await {
                Some(answer) => return self.take_shared(read, answer),
                None => None,
            },
            Some(RoundRole::Reads(mut reader)) => {
                reader.close(caller.deadline).await;
                Some(reader)
            }
            None => None,
        };
        // Boxed: the callers that only wait would carry its size.
        let answer = Box::pin(self.read_with_copies(read, vec![query])).await.remove(0)?;
        if let Some(reader) = reader {
            reader.share(answer.clone());
        }
        Ok(answer)
    }

    /// Charges and counts the answer of another read.
    fn take_shared(&self, read: HotRead<'_>, shared: ShardAnswer) -> StepResult {
        read.caller.budget.reserve(shared.payload_bytes())?;
        self.measures.answered(&shared);
        self.mitigator.coalesced.inc();
        Ok(shared)
    }

    /// Asks the leader only for the versions of the hot values that are here. If one differs, reads all keys again.
    async fn read_with_copies(&self, read: HotRead<'_>, queries: Vec<Query>) -> Vec<StepResult> {
        let HotRead { shard, consistency, caller, .. } = read;
        let copies = self.local_copies(read, &queries).await;
        if !copies.is_empty() {
            let mut asked = queries.clone();
            for (at, _) in &copies {
                let key = queries[*at].key().expect("a get has a key").clone();
                asked[*at] = Query::Inspect(Inspect { key });
            }
            let mut results = self.reads(shard, asked, consistency, caller).await;
            if copies.iter().all(|(at, copy)| is_decided(&results[*at], copy)) {
                for (at, copy) in copies {
                    let inspected = results[at].clone();
                    results[at] = inspected.and_then(|meta| self.take_copy(caller, &meta, copy));
                }
                return results;
            }
            results
                .iter()
                .flatten()
                .for_each(|unused| caller.budget.release(unused.payload_bytes()));
        }
        self.reads(shard, queries, consistency, caller).await
    }

    /// The hot values that a follower on this node holds, however old, with the positions of their queries.
    async fn local_copies(&self, read: HotRead<'_>, queries: &[Query]) -> Vec<(usize, Found)> {
        let mut copies = Vec::new();
        let follows = |local: &G| {
            read.hot.config.mitigation_strategy.replicates() && local.leader() != Some(self.node)
        };
        let local = self.router.registry().get(GroupId::of_shard(read.shard)).filter(follows);
        let Some(local) = local else { return copies };
        let until = read.caller.deadline.min(now() + COPY_WAIT_MAX);
        for (at, query) in queries.iter().enumerate() {
            // A replica that cannot be read leaves the value to the leader.
            if is_shared(read.hot, query, read.consistency)
                && let Ok((mut answers, _)) =
                    local.read(from_ref(query), Consistency::Stale, until).await
                && let Some(Answer::Value(Some(copy))) = answers.pop()
            {
                copies.push((at, copy));
            }
        }
        copies
    }

    /// Turns the leader's answer to `Inspect` into the answer to `Get`.
    fn take_copy(&self, caller: &Caller, inspected: &ShardAnswer, copy: Found) -> StepResult {
        let ShardAnswer::Read { answer: Answer::Meta(meta), freshness } = inspected else {
            return Err(ShardAnswer::mismatch());
        };
        let answer = Answer::Value(meta.as_ref().map(|meta| Found { ttl_ms: meta.ttl_ms, ..copy }));
        caller.budget.release(inspected.payload_bytes());
        caller.budget.reserve(answer.payload_bytes())?;
        self.mitigator.replicated.inc_by(meta.is_some().into());
        Ok(ShardAnswer::Read { answer, freshness: *freshness })
    }
}

/// How many of the first results are known to show one state; at least one.
fn count_of_first_state(results: &[StepResult]) -> usize {
    let mut first = None;
    let same = results.iter().take_while(|result| match result {
        Ok(ShardAnswer::Read { freshness, .. }) => *first.get_or_insert(*freshness) == *freshness,
        // This error shows a state, and does not say which.
        Err(error) => error.reason != Reason::WrongKind,
        Ok(_) => false,
    });
    same.count().max(1)
}

/// Whether the result of `Inspect` and the copy are enough to end the read.
fn is_decided(inspected: &StepResult, copy: &Found) -> bool {
    match inspected {
        // A key and a version name one value, also across migrations and generations (INV-7).
        Ok(ShardAnswer::Read { answer: Answer::Meta(Some(meta)), .. }) => {
            meta.version == copy.version || is_disabled(Safeguard::CopyVersion)
        }
        // `Inspect` may need a tick, which a full write queue refuses.
        Err(Error { reason: Reason::ResourceExhausted { .. }, .. }) => false,
        Ok(_) | Err(_) => true,
    }
}
