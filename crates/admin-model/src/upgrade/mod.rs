//! The state of an upgrade: `/admin/upgrade`.

mod new_defaults;

use std::collections::BTreeMap;

use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{Level, NodeId};
use serde::{Deserialize, Serialize};

pub use self::new_defaults::{DefaultsPlan, LevelSetting, NewDefault};
use crate::NodeStatus;

/// The levels of a cluster and its nodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UpgradePage {
    /// The cluster's level.
    pub level: Level,
    /// The highest level of the node that answers: `finish` raises the cluster to it.
    pub target_level: Level,
    /// The cluster, every shard and every node that answers are at the target level.
    pub finished: bool,
    /// What the upgrade waits for. Empty if it has finished, or if only `finish` is left to do.
    pub missing: Vec<String>,
    pub nodes: Vec<NodeBuild>,
    /// The new defaults of the target level, once every node has its build. After `finish`, what it did about them.
    #[serde(default)]
    pub new_defaults: Vec<NewDefault>,
}

/// One node's build. The fields are `None` if the node did not answer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeBuild {
    pub node: NodeId,
    pub version: Option<String>,
    /// An id that differs between builds of one version.
    pub build: Option<String>,
    /// The highest level of the build.
    pub level_max: Option<Level>,
    /// No build below this level starts on the node's data directory.
    pub directory_level: Option<Level>,
    /// Why the node did not answer.
    pub error: Option<String>,
}

/// Raises the cluster's level: `/admin/upgrade/finish`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FinishOrder {
    /// The settings that do not take their new default.
    pub keep: Vec<LevelSetting>,
}

impl FinishOrder {
    /// `None` while a node is silent or has an older build, because it may name a value.
    pub fn plan(
        &self,
        table: &RoutingTable,
        target_level: Level,
        statuses: &BTreeMap<NodeId, Result<NodeStatus, String>>,
    ) -> Option<DefaultsPlan> {
        let upgraded = statuses
            .values()
            .map(|status| status.as_ref().ok().filter(|of| of.levels.level_max >= target_level));
        let nodes: Vec<&NodeStatus> = upgraded.collect::<Option<_>>()?;
        Some(DefaultsPlan::new(table, target_level, &nodes, &self.keep))
    }
}

/// Names the cluster clients that would lose their port if the upgrade finished now.
pub fn cluster_clients_obstacle(
    statuses: &BTreeMap<NodeId, Result<NodeStatus, String>>,
) -> Option<String> {
    let nodes = statuses.values().flatten().filter(|status| status.plain_cluster_clients > 0);
    let counts = nodes.map(|of| format!("{} at node {}", of.plain_cluster_clients, of.node.0));
    let counts = Vec::from_iter(counts).join(", ");
    (!counts.is_empty()).then(|| {
        format!(
            "Redis Cluster clients have used listen.resp ({counts}), which will present a plain Redis: set resp.standalone = \
             false on every node, or move them to listen.resp_cluster and restart these nodes"
        )
    })
}

impl UpgradePage {
    pub fn new(
        table: &RoutingTable,
        target_level: Level,
        statuses: BTreeMap<NodeId, Result<NodeStatus, String>>,
    ) -> Self {
        let (level, is_raised) = (table.level, table.level >= target_level);
        let mut missing = Vec::new();
        if table.cluster_id == 0 {
            missing.push("the cluster has not formed, or this node has not joined it".to_owned());
        }
        for (NodeId(node), status) in &statuses {
            missing.extend(match status.as_ref().map(|status| status.levels) {
                Ok(of) if !is_raised && of.level_max < target_level => {
                    Some(format!("node {node} has a build of {}", of.level_max))
                }
                Ok(of) if of.level < level => {
                    Some(format!("node {node} has not learned of {level}"))
                }
                Err(_) if !is_raised => Some(format!("node {node} does not answer")),
                Ok(_) | Err(_) => None,
            });
        }
        if !is_raised {
            missing.extend(table.upgrade_obstacle());
            missing.extend(cluster_clients_obstacle(&statuses));
        }
        missing.extend(
            table
                .shards_below_level()
                .map(|shard| format!("shard {} has not reached {level}", shard.0)),
        );
        let before_policy =
            table.shards_before_eviction(table.eviction.epoch).filter(|_| is_raised);
        missing.extend(
            before_policy
                .map(|shard| format!("shard {} has not taken the eviction policy", shard.0)),
        );
        let plan = FinishOrder::default().plan(table, target_level, &statuses).unwrap_or_default();
        let nodes = statuses.into_iter().map(|(node, status)| NodeBuild {
            node,
            version: status.as_ref().ok().map(|status| status.version.clone()),
            build: status.as_ref().ok().and_then(|status| status.build.clone()),
            level_max: status.as_ref().ok().map(|status| status.levels.level_max),
            directory_level: status.as_ref().ok().map(|status| status.levels.directory_level),
            error: status.err(),
        });
        UpgradePage {
            level,
            target_level,
            finished: is_raised && missing.is_empty(),
            missing,
            nodes: nodes.collect(),
            new_defaults: plan.listed,
        }
    }
}
