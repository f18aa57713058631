//! What the nodes report of their replicas: whether all are there, and whether they are equal.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use serde::Deserialize;
use serde_json::Value;

use super::{ANSWERS, Progress, processes, wait_for};
use crate::cluster::{Cluster, Node};
use crate::wire::page;

/// Voters of each group: the server's default.
const VOTERS: usize = 3;
/// What a replica logs when its digest is not the leader's. Alarms end and metrics restart, but the log stays.
const DIFFERS: &str = "differs from its leader";

/// The parts of `GET /admin/cluster/status` that both builds have.
#[derive(Debug, Deserialize)]
struct Groups {
    controller: Group,
    shards: Vec<Group>,
    alarms: Vec<Value>,
}

#[derive(Debug, Deserialize)]
struct Group {
    /// Absent for the controller.
    shard: Option<u64>,
    replicas: Vec<ReplicaState>,
}

#[derive(Debug, Deserialize)]
struct ReplicaState {
    role: String,
    applied_index: Option<u64>,
    digest: Option<String>,
}

impl Group {
    fn is_complete(&self) -> bool {
        let count = |role| self.replicas.iter().filter(|replica| replica.role == role).count();
        (self.replicas.len(), count("leader"), count("follower")) == (VOTERS, 1, VOTERS - 1)
    }

    fn is_equal(&self) -> bool {
        let same = |a: &ReplicaState, b: &ReplicaState| {
            a.digest.is_some() && (a.applied_index, &a.digest) == (b.applied_index, &b.digest)
        };
        self.is_complete() && self.replicas.windows(2).all(|pair| same(&pair[0], &pair[1]))
    }
}

impl Groups {
    /// # Errors
    /// At an alarm that says that replicas differ or that data is lost.
    fn all(&self, holds: fn(&Group) -> bool) -> anyhow::Result<Progress> {
        let fatal =
            |alarm: &&Value| alarm["kind"] == "digest_differs" || alarm["kind"] == "majority_lost";
        if let Some(alarm) = self.alarms.iter().find(fatal) {
            bail!("the cluster has an alarm: {alarm}");
        }
        Ok(match self.shards.iter().chain([&self.controller]).find(|group| !holds(group)) {
            Some(group) => Progress::NotYet(format!("{group:?}")),
            None => Progress::Reached,
        })
    }
}

async fn groups(node: &Node) -> anyhow::Result<Groups> {
    let (status, body) = page(node, "/admin/cluster/status", ANSWERS).await?;
    ensure!(status == 200, "the cluster's status at {}: {body}", node.name);
    serde_json::from_value(body).with_context(|| format!("the cluster's status at {}", node.name))
}

/// Waits until each node has seen every group so.
async fn all_groups(nodes: &[Node], state: &str, holds: fn(&Group) -> bool) -> anyhow::Result<()> {
    for node in nodes {
        let look = async || match groups(node).await {
            Ok(groups) => groups.all(holds),
            Err(error) => Ok(Progress::NotYet(format!("{error:#}"))),
        };
        wait_for(state, look).await?;
    }
    Ok(())
}

/// Waits until every group has a leader and all its voters.
pub(super) async fn complete(nodes: &[Node]) -> anyhow::Result<()> {
    all_groups(nodes, "all replicas of every group", Group::is_complete).await
}

/// Waits until all replicas of each group, the controller's too, have one index and one digest. Clients must be done.
///
/// # Errors
/// If they never do, or a replica has differed at any time.
pub async fn digests_agree(cluster: &mut Cluster) -> anyhow::Result<()> {
    let nodes = cluster.nodes();
    for (at, node) in nodes.iter().enumerate() {
        let log = processes(cluster)?.logged(at)?;
        if let Some(line) = log.lines().find(|line| line.contains(DIFFERS)) {
            bail!("a digest differs at {}: {line}", node.name);
        }
    }
    all_groups(&nodes, "equal digests in every group", Group::is_equal).await?;
    eprintln!("all replicas have their leader's digest");
    Ok(())
}

/// The highest applied index of each shard.
pub(super) async fn applied(node: &Node) -> anyhow::Result<BTreeMap<u64, u64>> {
    let of = |group: &Group| {
        Some((group.shard?, group.replicas.iter().filter_map(|one| one.applied_index).max()?))
    };
    Ok(groups(node).await?.shards.iter().filter_map(of).collect())
}

/// Checks that the node has a shard's replica whose snapshot, if any, ends before that shard's index in `old_entries`.
/// So the replica has applied entries of the old level from its log.
pub(super) async fn replayed(node: &Node, old_entries: &BTreeMap<u64, u64>) -> anyhow::Result<()> {
    let (_, page) = page(node, "/status", ANSWERS).await?;
    let replicas = page["status"]["replicas"].as_array().context("no list of replicas")?;
    let has = |replica: &Value| {
        let last_old = old_entries.get(&replica["shard"].as_u64()?)?;
        Some(replica["snapshot_index"].as_u64()? < *last_old)
    };
    ensure!(
        replicas.iter().any(|replica| has(replica) == Some(true)),
        "{} has replayed no entry of the old level: snapshots cover them; lower --rate",
        node.name
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn equal(third: &Value, alarms: &Value) -> anyhow::Result<Progress> {
        let replica = |role| json!({ "role": role, "applied_index": 7, "digest": "aa" });
        let good =
            json!({ "replicas": [replica("leader"), replica("follower"), replica("follower")] });
        let other = json!({ "replicas": [replica("leader"), replica("follower"), third] });
        let page = json!({ "controller": other, "shards": [good], "alarms": alarms });
        serde_json::from_value::<Groups>(page).unwrap().all(Group::is_equal)
    }

    #[test]
    fn replicas_agree_only_if_all_vote_and_have_one_index_and_digest() {
        let third = |role, index, digest: Option<&str>| json!({ "role": role, "applied_index": index, "digest": digest });
        let good = third("follower", 7, Some("aa"));
        assert_eq!(equal(&good, &json!([])).unwrap(), Progress::Reached);
        for bad in [
            third("follower", 7, Some("ab")),
            third("follower", 6, Some("aa")),
            third("learner", 7, Some("aa")),
            third("unknown", 7, None),
        ] {
            assert_ne!(equal(&bad, &json!([])).unwrap(), Progress::Reached, "{bad}");
        }
        assert!(equal(&good, &json!([{ "kind": "digest_differs" }])).is_err());
    }
}
