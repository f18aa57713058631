//! The JSON bodies of `GET /ready`, `GET /status` and the admin routes.

use raftcache_core::cluster::machine::alarms::Alarm;
use raftcache_core::cluster::machine::preview::NewLeader;
use raftcache_core::cluster::table::{NO_STORE, Phase, ReplicaPlacement, RoutingTable};
use raftcache_core::types::{Generation, MigrationId, NodeId, RoutingEpoch, ShardId};
use serde::{Deserialize, Serialize};

use crate::{EvictionPage, LayoutSummary, NodeReport, NodeStatus, Verified};

/// Answer of `GET /status`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StatusPage {
    /// The answering node.
    pub status: NodeStatus,
    /// The routing table it holds.
    pub table: TableSummary,
}

/// Answer of `GET /ready`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadyPage {
    /// The node takes requests.
    pub ready: bool,
    /// Why the node is not ready; empty if it is.
    pub not_ready_because: Vec<String>,
    /// What an operator should know although it takes requests.
    pub warnings: Vec<String>,
}

/// A routing table without its 16384 slots.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TableSummary {
    /// Version of the table.
    pub epoch: RoutingEpoch,
    /// Name of the cluster in hexadecimal; all zero before it formed.
    pub cluster_id: String,
    /// Nodes by id.
    pub nodes: Vec<NodeSummary>,
    /// Shards by id.
    pub shards: Vec<ShardSummary>,
    /// Unacknowledged alarms, oldest first.
    pub alarms: Vec<Alarm>,
    pub eviction: EvictionPage,
    /// The addresses of the source, if the cluster is a follower.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub follows: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot_layout: Option<LayoutSummary>,
}

/// Answer of `GET /admin/alarms` and `POST /admin/alarms/ack`; the JSON of `raftcache alarm --json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AlarmsPage {
    /// Unacknowledged alarms, oldest first.
    pub alarms: Vec<Alarm>,
    /// See `NodeStatus::move_stalled`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_stalled: Option<String>,
    /// See `NodeStatus::refuses_writes`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub writes_refused: Vec<String>,
    /// See `NodeStatus::transactions_blocked`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transactions_blocked: Vec<String>,
    /// See `NodeStatus::slow_because`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub node_slow: Vec<String>,
    /// Nodes that did not answer. Their own alarms are unknown.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub silent_nodes: Vec<NodeId>,
}

impl AlarmsPage {
    /// The cluster's alarms, with those that each node raises by itself.
    pub fn new(alarms: Vec<Alarm>, nodes: &[NodeReport]) -> Self {
        let statuses = || nodes.iter().filter_map(|report| report.status.as_ref());
        let of_nodes = |texts: fn(&NodeStatus) -> &[String]| {
            let named = statuses().flat_map(|status| {
                texts(status).iter().map(move |text| format!("node {}: {text}", status.node.0))
            });
            Vec::from_iter(named)
        };
        let silent = nodes.iter().filter(|report| report.status.is_none());
        AlarmsPage {
            alarms,
            move_stalled: statuses().find_map(|status| status.move_stalled.clone()),
            writes_refused: of_nodes(|status| &status.refuses_writes),
            transactions_blocked: of_nodes(|status| &status.transactions_blocked),
            node_slow: of_nodes(|status| &status.slow_because),
            silent_nodes: silent.map(|report| report.node).collect(),
        }
    }
}

/// A node of the table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeSummary {
    pub node: NodeId,
    /// Address of its gRPC port.
    pub grpc_addr: String,
    /// Address of its HTTP port.
    pub http_addr: String,
    /// Address of its peer port.
    pub peer_addr: String,
    /// Failure domain.
    pub zone: String,
    /// Replicas of shards that it holds, those that join included.
    pub holds: usize,
    /// The node has a controller replica, or one is joining.
    pub controller: bool,
    pub state: NodeState,
}

/// Whether a node takes replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// The node takes replicas.
    #[default]
    Member,
    /// An operator drains it: its replicas go to other nodes.
    Draining,
    /// The node keeps its replicas, leads no shard and gets no new replica.
    Maintenance,
    /// The node has long been unreachable, or its data directory was given up. Its replicas move to other nodes, if
    /// there are enough.
    Silent,
}

/// Answer of `GET /admin/nodes` and `POST /admin/nodes`; the JSON of `raftcache node --json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodesPage {
    /// Nodes by id.
    pub nodes: Vec<NodeSummary>,
}

impl NodesPage {
    pub fn new(table: &RoutingTable) -> Self {
        NodesPage { nodes: table.nodes.keys().map(|node| NodeSummary::new(*node, table)).collect() }
    }
}

/// Answer of `POST /admin/leaders`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardsPage {
    /// Shards by id. The first replica of each is the one that should lead.
    pub shards: Vec<ShardSummary>,
}

/// Answer of `POST /admin/rebalance`, and of `POST /admin/nodes` with `dry_run`: what happens from now on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MovesPage {
    /// Replicas that move, in order.
    pub moves: Vec<MoveSummary>,
    /// Logical bytes of these replicas. A shard of which the answering node has no replica counts as the others do on
    /// average.
    pub bytes: u64,
    /// Seconds that it takes to send them one after the other, at `raft.snapshot_rate_max`, rounded up.
    pub seconds: u64,
    /// Shards that other nodes are to lead.
    pub leaders: Vec<NewLeader>,
    /// Shards that start again empty.
    pub emptied: Vec<ShardId>,
}

/// Answer of `POST /admin/slots`: the progress of slot migrations.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SlotsPage {
    /// Number of shards, including those being removed.
    pub shards: usize,
    /// Slots still to migrate.
    pub left: usize,
    /// Migrations in progress.
    pub migrations: Vec<MigrationSummary>,
}

/// Slots that go from one shard to another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MigrationSummary {
    pub migration: MigrationId,
    pub from: ShardId,
    pub to: ShardId,
    /// The slots, for example `0-99 7000`.
    pub slots: String,
    /// `running`, `committed` or `aborted`.
    pub phase: Phase,
}

/// A replica that goes to another node, or gets a successor where it is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MoveSummary {
    /// Its shard; null for the controller.
    pub shard: Option<ShardId>,
    /// The source node.
    pub from: NodeId,
    /// The target node.
    pub to: NodeId,
    /// Its logical bytes, if they are known.
    pub bytes: Option<u64>,
}

/// Answer of `POST /admin/check`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CheckPage {
    /// The node that verified its replicas.
    pub node: NodeId,
    /// Its replicas of shards.
    pub replicas: Vec<Verified>,
}

/// A shard of the table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardSummary {
    pub shard: ShardId,
    /// How often its group started empty.
    pub generation: Generation,
    /// Slots it owns.
    pub slots: usize,
    pub replicas: Vec<ReplicaPlacement>,
    /// It has lost its majority, and serves no client until it is recovered.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closed: bool,
    /// It is closed, and has not restarted yet. Only below level 6.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waits: bool,
    /// The replicas that a closed shard had before its restart, except on disks that are given up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_replicas: Vec<ReplicaPlacement>,
}

impl TableSummary {
    pub fn closed_shards(&self) -> impl Iterator<Item = &ShardSummary> {
        self.shards.iter().filter(|shard| shard.closed)
    }
}

impl ShardsPage {
    pub fn new(table: &RoutingTable) -> Self {
        let lost =
            |shard: &ShardId| table.closed.get(shard).into_iter().flat_map(|it| &it.replicas);
        let has_store = |placed: &&ReplicaPlacement| {
            table.nodes.get(&placed.node).is_some_and(|info| info.store_id != NO_STORE)
        };
        let shards = table.shards.iter().map(|(shard, placement)| ShardSummary {
            shard: *shard,
            generation: placement.generation,
            slots: table.slots.iter().filter(|owner| *owner == shard).count(),
            replicas: placement.replicas.clone(),
            closed: table.awaits_recovery(*shard),
            waits: placement.waits,
            lost_replicas: Vec::from_iter(lost(shard).filter(has_store).copied()),
        });
        ShardsPage { shards: shards.collect() }
    }
}

impl SlotsPage {
    pub fn new(table: &RoutingTable) -> Self {
        let migrations = table.migrations.iter().map(|(id, known)| MigrationSummary {
            migration: *id,
            from: known.from,
            to: known.to,
            slots: known.slots.to_string(),
            phase: known.phase,
        });
        let (shards, left) = (table.shards.len(), table.slots_to_move());
        SlotsPage { shards, left, migrations: migrations.collect() }
    }
}

impl StatusPage {
    pub fn new(status: NodeStatus, table: &RoutingTable) -> Self {
        StatusPage { status, table: TableSummary::new(table) }
    }
}

impl TableSummary {
    pub fn new(table: &RoutingTable) -> Self {
        TableSummary {
            epoch: table.epoch,
            cluster_id: format!("{:032x}", table.cluster_id),
            nodes: NodesPage::new(table).nodes,
            shards: ShardsPage::new(table).shards,
            alarms: table.alarms.active().to_vec(),
            eviction: EvictionPage::new(table),
            follows: table.follow.addrs.clone(),
            slot_layout: LayoutSummary::new(table),
        }
    }
}

impl NodeSummary {
    fn new(node: NodeId, table: &RoutingTable) -> Self {
        let info = &table.nodes[&node];
        let state = match () {
            () if table.draining.contains(&node) => NodeState::Draining,
            () if table.maintenance.contains(&node) => NodeState::Maintenance,
            () if table.silent.contains(&node) => NodeState::Silent,
            () => NodeState::Member,
        };
        NodeSummary {
            node,
            state,
            holds: table.held_by(node),
            controller: table.controller_group().all().any(|placed| placed.node == node),
            grpc_addr: info.grpc_addr.clone(),
            http_addr: info.http_addr.clone(),
            peer_addr: info.peer_addr.clone(),
            zone: info.zone.clone(),
        }
    }
}
