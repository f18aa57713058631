//! Checks that resets alone depose no leader (docs/adr/0004-reads-and-elections.md).

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use raftcache_client::shared::clock::now;

use crate::cluster::{Cluster, Node, Shape};
use crate::nemesis::Nemesis;
use crate::wire::page;

/// Longest time until a new cluster has moved its leaders to the preferred nodes.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The highest term of each shard, and under `None` of the controller.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Terms(BTreeMap<Option<u64>, u64>);

impl Terms {
    /// The terms once the leaders are at rest; `None` if this run has a reason to elect.
    pub(crate) async fn if_steady(
        cluster: &Cluster,
        nemeses: &[Nemesis],
    ) -> anyhow::Result<Option<Terms>> {
        let is_fixed =
            matches!(cluster, Cluster::Processes(own) if own.shape().shards != Shape::AUTO_SHARDS);
        if nemeses != [Nemesis::Reset] || !is_fixed {
            return Ok(None);
        }
        let (nodes, deadline) = (cluster.nodes(), now() + SETTLE_TIMEOUT);
        while !nodes[0].table().await?.has_preferred_leaders() {
            ensure!(now() < deadline, "the preferred nodes do not lead after {SETTLE_TIMEOUT:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Terms::read(&nodes).await.map(Some)
    }

    pub(crate) async fn expect_unchanged(&self, nodes: &[Node]) -> anyhow::Result<()> {
        let after = Terms::read(nodes).await?;
        ensure!(after == *self, "resets alone caused an election: {self:?} became {after:?}");
        eprintln!("no election in {} groups", after.0.len());
        Ok(())
    }

    async fn read(nodes: &[Node]) -> anyhow::Result<Terms> {
        let mut terms = BTreeMap::new();
        for node in nodes {
            let (_, answer) = page(node, "/status", ANSWER_TIMEOUT).await?;
            for replica in answer["status"]["replicas"].as_array().context("no list of replicas")? {
                let term = replica["term"].as_u64().context("a replica without a term")?;
                let highest = terms.entry(replica["shard"].as_u64()).or_insert(term);
                *highest = term.max(*highest);
            }
        }
        Ok(Terms(terms))
    }
}
