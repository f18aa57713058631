//! Gathers the lists of `raftcache top` from all nodes, in status frames.
//!
//! Every node reports its time. For the memory, one replica of each shard is walked: the leader's, if that node answers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_admin_model::MissingNode;
use raftcache_base::metrics::time_ledger::TimeReport;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::PeerRefusal;
use raftcache_core::types::{GroupId, NodeId, ShardId};
use serde::{Deserialize, Serialize};
use tokio::time::timeout_at;

use super::memory_census::{MemoryReport, walk};
use crate::execute::Inner;
use crate::routing::local_group::LocalGroup;

/// Begins the payload of a status frame. A `TopQuestion` in JSON follows.
pub const TOP_TAG: &[u8] = b"top";
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// A node reports what it has found by then.
const WALK_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Serialize, Deserialize)]
enum TopQuestion {
    Time,
    Memory(BTreeSet<ShardId>),
}

/// Has the field that the question asks for.
#[derive(Debug, Serialize, Deserialize)]
struct TopAnswer {
    top_time: Option<TimeReport>,
    top_memory: Option<MemoryReport>,
}

impl<G: LocalGroup> Inner<G> {
    /// See `Admin::top_time`.
    pub(crate) async fn top_time(&self) -> (TimeReport, Vec<MissingNode>) {
        let ask = |node| self.ask_top(node, TopQuestion::Time, |answer| answer.top_time);
        let (mut all, mut missing) = (TimeReport::default(), Vec::new());
        for answer in join_all(self.all_nodes().into_iter().map(ask)).await {
            match answer {
                Ok(report) => all = all.merge(report),
                Err(node) => missing.push(node),
            }
        }
        (all, missing)
    }

    /// See `Admin::top_memory`.
    pub(crate) async fn top_memory(&self) -> (MemoryReport, Vec<MissingNode>) {
        let ask =
            |(node, shards)| self.ask_top(node, TopQuestion::Memory(shards), |of| of.top_memory);
        // A question without shards finds the hung nodes, without the long wait for a walk.
        let probes = self.all_nodes().into_iter().map(|node| ask((node, BTreeSet::new())));
        let mut missing =
            Vec::from_iter(join_all(probes).await.into_iter().filter_map(Result::err));
        let (router, mut walks) = (&self.dispatcher.router, BTreeMap::<_, BTreeSet<_>>::new());
        for (shard, placement) in &router.table().shards {
            let leader = router.leader(GroupId::of_shard(*shard));
            let mut nodes = leader.into_iter().chain(placement.replicas.iter().map(|of| of.node));
            if let Some(node) = nodes.find(|node| missing.iter().all(|other| other.node != *node)) {
                walks.entry(node).or_default().insert(*shard);
            }
        }
        let mut all = MemoryReport::default();
        let answers = join_all(walks.clone().into_iter().map(ask)).await;
        for ((node, shards), answer) in walks.into_iter().zip(answers) {
            match answer {
                Ok(report) => {
                    let reason =
                        format!("a replica is not ready, or its walk took over {WALK_TIMEOUT:?}");
                    missing
                        .extend((report.shards != shards).then_some(MissingNode { node, reason }));
                    all.add(report);
                }
                Err(node) => missing.push(node),
            }
        }
        all.drop_redundant_prefixes();
        (all, missing)
    }

    fn all_nodes(&self) -> BTreeSet<NodeId> {
        self.dispatcher.router.table().nodes.keys().copied().chain([self.dispatcher.node]).collect()
    }

    async fn ask_top<T>(
        &self,
        node: NodeId,
        question: TopQuestion,
        part: fn(TopAnswer) -> Option<T>,
    ) -> Result<T, MissingNode> {
        let answer = if node == self.dispatcher.node {
            Ok(self.answer_top(question).await)
        } else {
            let walks = matches!(&question, TopQuestion::Memory(shards) if !shards.is_empty());
            let deadline = now() + NODE_TIMEOUT + if walks { WALK_TIMEOUT } else { Duration::ZERO };
            let mut payload = TOP_TAG.to_vec();
            payload.extend(serde_json::to_vec(&question).expect("it has no map"));
            self.dispatcher.router.peer_report(node, payload, deadline).await
        };
        let odd = || "an odd answer".to_owned();
        answer
            .and_then(|answer| part(answer).ok_or_else(odd))
            .map_err(|reason| MissingNode { node, reason })
    }

    /// Answers a peer's question, which follows `TOP_TAG`.
    pub(crate) async fn serve_top(&self, question: &[u8]) -> Result<Bytes, PeerRefusal> {
        let refusal = |error: serde_json::Error| PeerRefusal(error.to_string());
        let answer = self.answer_top(serde_json::from_slice(question).map_err(refusal)?).await;
        serde_json::to_vec(&answer).map(Bytes::from).map_err(refusal)
    }

    async fn answer_top(&self, question: TopQuestion) -> TopAnswer {
        let TopQuestion::Memory(shards) = question else {
            return TopAnswer {
                top_time: Some(self.metrics.time_ledger.report()),
                top_memory: None,
            };
        };
        let (mut report, deadline) = (MemoryReport::default(), now() + WALK_TIMEOUT);
        for shard in shards {
            let local = self.dispatcher.router.registry().get(GroupId::of_shard(shard));
            // A learner may still be receiving its copy.
            if let Some(group) = local.and_then(LocalGroup::into_shard_group)
                && group.replica().votes()
                && let Ok(_turn) = timeout_at(deadline, self.walking.lock()).await
            {
                report.add(walk(shard, group.replica(), deadline).await);
            }
        }
        TopAnswer { top_time: None, top_memory: Some(report) }
    }
}
