//! `GET /admin/cluster/status` and `GET /admin/upgrade`: the whole cluster as its nodes see it.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use raftcache_admin_model::{
    Cause, ClusterStatus, LayoutSummary, LoadProgress, NodeStatus, NodeSummary, ReplicaStatus,
    ShardSummary, StatusPage, gather_from,
};
use raftcache_base::metrics::node_counters::NodeCounters;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::alarms::Alarm;
use raftcache_core::types::{
    Error, Generation, GroupId, NodeId, ReplicaId, Resource, RoutingEpoch, ShardId,
};
use serde::Serialize;
use tokio::sync::SemaphorePermit;

use crate::admin::upgrade_page::upgrade_page;
use crate::http::handler::{GATHERS_MAX, Http, Shared};
use crate::http::problem::Problem;

/// How long to wait for another node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize)]
struct ClusterStatusPage {
    /// Every node answered and is ready, every shard has a leader, and no alarm is active.
    healthy: bool,
    /// The most urgent first.
    causes: Vec<Cause>,
    /// See `FaultTolerance::failures`.
    failures_survived: Option<usize>,
    cluster_id: String,
    epoch: RoutingEpoch,
    /// The node that answers.
    answered_by: NodeId,
    /// If false, the node ignores credentials.
    has_users: bool,
    /// When the newest complete backup began.
    last_backup_unix_ms: Option<u64>,
    /// Keys in all shards, as their leaders count them.
    keys: u64,
    nodes: Vec<Node>,
    controller: Group,
    shards: Vec<Shard>,
    alarms: Vec<Alarm>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    follows: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    slot_layout: Option<LayoutSummary>,
}

#[derive(Debug, Serialize)]
struct Node {
    #[serde(flatten)]
    at: NodeSummary,
    /// Whether the node reported that it is ready; `error` is set if it did not answer.
    ready: bool,
    not_ready_because: Vec<String>,
    warnings: Vec<String>,
    advisories: Vec<String>,
    refuses_writes: Vec<String>,
    transactions_blocked: Vec<String>,
    slow_because: Vec<String>,
    version: Option<String>,
    error: Option<String>,
    /// Replicas it runs, the controller's included, and how many of them lead.
    replicas: usize,
    leads: usize,
    move_stalled: Option<String>,
    upgrade_pending: bool,
    /// Its start, and the copies that it receives.
    loading: Vec<LoadProgress>,
    /// Null if the node did not answer.
    counters: Option<NodeCounters>,
}

#[derive(Debug, Serialize)]
struct Shard {
    shard: ShardId,
    generation: Generation,
    slots: usize,
    #[serde(flatten)]
    group: Group,
}

/// A group as its replicas see it.
#[derive(Debug, Serialize)]
struct Group {
    leader: Option<NodeId>,
    term: Option<u64>,
    keys: Option<u64>,
    bytes: Option<u64>,
    bytes_max: Option<u64>,
    unspillable_bytes: Option<u64>,
    kept_bytes: Option<u64>,
    replicas: Vec<Replica>,
}

#[derive(Debug, Serialize)]
struct Replica {
    replica: ReplicaId,
    node: NodeId,
    /// "unknown" if its node did not answer or does not run it.
    role: String,
    applied_index: Option<u64>,
    /// Entries its leader has committed and it has not applied.
    lag: Option<u64>,
    digest: Option<String>,
}

pub(in crate::http) async fn page(State(http): Shared) -> Result<Response, Problem> {
    let _permit = http.admit_gather().map_err(|error| http.problem(&error))?;
    let own = http.admin.status();
    let answered_by = own.node;
    let status = http.gather(own).await;
    let mut page = ClusterStatusPage::new(answered_by, http.admin.auth().has_users(), &status);
    page.last_backup_unix_ms = http.admin.table().backups.last_unix_ms;
    Ok(axum::Json(page).into_response())
}

pub(in crate::http) async fn upgrade(State(http): Shared) -> Result<Response, Problem> {
    let _permit = http.admit_gather().map_err(|error| http.problem(&error))?;
    Ok(axum::Json(upgrade_page(&*http.admin, now() + 2 * NODE_TIMEOUT).await).into_response())
}

impl Http {
    pub(super) fn admit_gather(&self) -> Result<SemaphorePermit<'_>, Error> {
        self.gathers.try_acquire().map_err(|_| {
            self.refused_gathers.inc();
            Error::exhausted(Resource::StatusCallers, GATHERS_MAX)
        })
    }

    /// Asks every other node for its status. The caller holds a permit of `admit_gather`.
    pub(in crate::http) async fn gather(&self, own: NodeStatus) -> ClusterStatus {
        let service = &self.admin;
        let mut own = StatusPage::new(own, &service.table());
        own.status = own.status.with_counters(Some(self.scrape.counters()));
        let (table, deadline) = (&own.table.clone(), now() + NODE_TIMEOUT);
        // Over the peer connections. The advertised HTTP addresses are for clients: from inside a container
        // they may lead nowhere, or back to this node.
        let ask = |node: NodeSummary| async move {
            let status = service.peer_status_with_counters(node.node, deadline).await;
            Ok(StatusPage { status: status.map_err(anyhow::Error::msg)?, table: table.clone() })
        };
        gather_from(own, ask).await
    }
}

type ReplicasByGroup<'a> = BTreeMap<GroupId, Vec<(NodeId, &'a ReplicaStatus)>>;

impl ClusterStatusPage {
    fn new(answered_by: NodeId, has_users: bool, status: &ClusterStatus) -> Self {
        let mut by_group = ReplicasByGroup::new();
        for report in &status.nodes {
            for replica in report.status.iter().flat_map(|status| &status.replicas) {
                by_group.entry(replica.group).or_default().push((report.node, replica));
            }
        }
        let table = &status.table;
        let shards: Vec<Shard> =
            table.shards.iter().map(|shard| Shard::new(shard, &by_group)).collect();
        let led = shards.iter().all(|shard| shard.group.leader.is_some());
        ClusterStatusPage {
            healthy: status.healthy() && led && !shards.is_empty(),
            causes: status.causes(),
            failures_survived: status.failures_survived,
            cluster_id: table.cluster_id.clone(),
            epoch: table.epoch,
            answered_by,
            has_users,
            last_backup_unix_ms: None,
            keys: shards.iter().filter_map(|shard| shard.group.keys).sum(),
            nodes: table.nodes.iter().map(|node| Node::new(node, status)).collect(),
            controller: Group::new(GroupId::CONTROLLER, &[], &by_group),
            shards,
            alarms: table.alarms.clone(),
            follows: table.follows.clone(),
            slot_layout: table.slot_layout.clone(),
        }
    }
}

impl Node {
    fn new(at: &NodeSummary, cluster: &ClusterStatus) -> Self {
        let report = cluster.nodes.iter().find(|report| report.node == at.node);
        let status = report.and_then(|report| report.status.as_ref());
        let replicas = status.map_or(&[][..], |status| &status.replicas);
        Node {
            at: at.clone(),
            ready: status.is_some_and(|status| status.ready),
            not_ready_because: status.map(|s| s.not_ready_because.clone()).unwrap_or_default(),
            warnings: status.map(|status| status.warnings.clone()).unwrap_or_default(),
            advisories: status.map(|status| status.advisories.clone()).unwrap_or_default(),
            refuses_writes: status.map(|s| s.refuses_writes.clone()).unwrap_or_default(),
            transactions_blocked: status
                .map(|s| s.transactions_blocked.clone())
                .unwrap_or_default(),
            slow_because: status.map(|s| s.slow_because.clone()).unwrap_or_default(),
            version: status.map(|status| status.version.clone()),
            error: report.and_then(|report| report.error.clone()),
            replicas: replicas.len(),
            leads: replicas.iter().filter(|replica| replica.role == "leader").count(),
            move_stalled: status.and_then(|status| status.move_stalled.clone()),
            upgrade_pending: status.is_some_and(|status| status.levels.upgrade_pending),
            loading: cluster.loading().filter(|load| load.node == at.node).cloned().collect(),
            counters: status.and_then(|status| status.counters.clone()),
        }
    }
}

impl Shard {
    fn new(shard: &ShardSummary, by_group: &ReplicasByGroup<'_>) -> Self {
        let placed: Vec<_> = shard.replicas.iter().map(|r| (r.replica, r.node)).collect();
        Shard {
            shard: shard.shard,
            generation: shard.generation,
            slots: shard.slots,
            group: Group::new(GroupId::of_shard(shard.shard), &placed, by_group),
        }
    }
}

impl Group {
    /// `placed`: the replicas that should be; of the controller it is not told.
    fn new(group: GroupId, placed: &[(ReplicaId, NodeId)], by_group: &ReplicasByGroup<'_>) -> Self {
        let seen = by_group.get(&group).map_or(&[][..], Vec::as_slice);
        // The one of the highest term: another may not have heard of it yet.
        let leader = seen.iter().filter(|(_, replica)| replica.role == "leader");
        let leader = leader.max_by_key(|(_, replica)| replica.term);
        let committed = leader.map(|(_, replica)| replica.committed_index);
        let missing = placed.iter().filter(|(id, _)| !seen.iter().any(|(_, r)| r.replica == *id));
        let missing = missing.map(|(replica, node)| Replica::unknown(*replica, *node));
        let seen = seen.iter().map(|(node, replica)| Replica::new(*node, replica, committed));
        let mut replicas: Vec<Replica> = seen.chain(missing).collect();
        replicas.sort_by_key(|replica| replica.replica);
        Group {
            leader: leader.map(|(node, _)| *node),
            term: leader.map(|(_, replica)| replica.term),
            keys: leader.map(|(_, replica)| replica.keys),
            bytes: leader.map(|(_, replica)| replica.bytes),
            bytes_max: leader.map(|(_, replica)| replica.bytes_max),
            unspillable_bytes: leader.map(|(_, replica)| replica.unspillable_bytes),
            kept_bytes: leader.map(|(_, replica)| replica.kept_bytes),
            replicas,
        }
    }
}

impl Replica {
    fn new(node: NodeId, status: &ReplicaStatus, committed: Option<u64>) -> Self {
        Replica {
            replica: status.replica,
            node,
            role: status.role.clone(),
            applied_index: Some(status.applied_index),
            lag: committed.map(|committed| committed.saturating_sub(status.applied_index)),
            digest: Some(status.digest.clone()),
        }
    }

    fn unknown(replica: ReplicaId, node: NodeId) -> Self {
        let role = "unknown".to_owned();
        Replica { replica, node, role, applied_index: None, lag: None, digest: None }
    }
}
