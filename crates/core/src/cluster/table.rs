//! The routing table: which shard owns a slot, which replicas serve a shard, where nodes are.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::backup_state::BackupRestoreState;
use super::eviction_config::{EvictionConfig, LostLimits};
use super::follow_config::{AppliedRole, FollowConfig};
use super::hot_key_config::HotKeyConfig;
use super::keyspace_events::KeyspaceEvents;
use super::machine::ClosedShard;
use super::machine::alarms::Alarms;
use super::placement::Site;
use super::pop_delivery::PopDelivery;
use super::resize::Resize;
use super::sizing::MemoryReports;
use super::slot_layout::SlotLayout;
use super::stored_users::StoredUsers;
use crate::types::libraries::Libraries;
use crate::types::{
    Generation, GroupId, Level, MigrationId, NodeId, ReplicaId, RoutingEpoch, SLOTS, ShardId,
    ShardRole, Slot, SlotSet,
};

/// What the controller publishes. Cheap to share behind an `Arc`.
///
/// Its serde form is the format of level 1. Fields of later levels are `serde(skip)`, and `cluster::table_record` encodes
/// them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RoutingTable {
    /// Grows with every change.
    pub epoch: RoutingEpoch,
    /// Drawn at random when the cluster formed; 0 before.
    pub cluster_id: u128,
    /// Owner of each slot. Invariant: empty before the shards are placed, else `SLOTS` long and
    /// every owner is in `shards`.
    pub slots: Vec<ShardId>,
    /// Desired owner of each slot; empty if it equals `slots`.
    pub target: Vec<ShardId>,
    /// Unfinished migrations.
    pub migrations: BTreeMap<MigrationId, Migration>,
    /// The last migration id that was assigned: ids are never reused.
    pub last_migration: MigrationId,
    /// Shards and their replicas.
    pub shards: BTreeMap<ShardId, ShardPlacement>,
    /// Known nodes.
    pub nodes: BTreeMap<NodeId, NodeInfo>,
    /// Replicas of the controller's own group.
    pub controller: Vec<ReplicaPlacement>,
    /// The running replacement of one of the controller's replicas.
    pub controller_replacing: Option<Replacing>,
    /// Replicas whose log is gone. They must never run again under their id (see `ReplicaId`). When a majority
    /// of a shard is lost, fresh replicas take the place of all.
    pub lost: BTreeSet<ReplicaId>,
    /// Nodes that an operator is draining.
    pub draining: BTreeSet<NodeId>,
    /// Nodes that stopped answering: they get no replicas until they register again.
    pub silent: BTreeSet<NodeId>,
    /// Nodes that have been silent for a long time: their replicas move to other nodes, if there are enough.
    pub gone: BTreeSet<NodeId>,
    /// Nodes in maintenance: they keep their replicas however long they are down, and get no new ones.
    pub maintenance: BTreeSet<NodeId>,
    /// The newest `MOVED_MAX` replicas that moved away. Their groups have committed their removal, so their data can be
    /// deleted.
    pub moved: BTreeSet<ReplicaId>,
    /// How the cluster was formed.
    pub formed: Formed,
    /// Unacknowledged alarms.
    pub alarms: Alarms,
    /// The cluster's level. Invariant: only grows, and every registered node's data directory has at least this level.
    #[serde(skip)]
    pub level: Level,
    /// The epoch of the last `SCRIPT FLUSH`; 0 if there was none. A node empties its script cache when this grows. An
    /// epoch rather than a count, because a forced controller may not know every flush of the lost one. Invariant: at
    /// most `epoch`.
    #[serde(skip)]
    pub script_flush_epoch: RoutingEpoch,
    /// Invariant: empty at level 1.
    #[serde(skip)]
    pub users: Arc<StoredUsers>,
    /// Invariant: the default at level 1.
    #[serde(skip)]
    pub eviction: EvictionConfig,
    /// Invariant: the default at level 1.
    #[serde(skip)]
    pub hot_keys: HotKeyConfig,
    /// Invariant: the default at level 1.
    #[serde(skip)]
    pub keyspace_events: KeyspaceEvents,
    /// Invariant: the default at level 1.
    #[serde(skip)]
    pub follow: FollowConfig,
    /// Invariant: empty below level 3.
    #[serde(skip)]
    pub memory: MemoryReports,
    /// Invariant: the default below level 3.
    #[serde(skip)]
    pub balancing: Balancing,
    /// The epoch at which an operator last set `formed.replicas`; 0 if none has. Invariant: 0 below level 3.
    #[serde(skip)]
    pub replicas_epoch: RoutingEpoch,
    /// Invariant: empty below level 3.
    #[serde(skip)]
    pub libraries: Arc<Libraries>,
    /// The last `Libraries::epoch` that all shards have logged. Invariant: only grows, up to `libraries.epoch`.
    #[serde(skip)]
    pub libraries_in_force: RoutingEpoch,
    /// Invariant: the default below level 3.
    #[serde(skip)]
    pub backups: BackupRestoreState,
    /// Invariant: the default below level 4.
    #[serde(skip)]
    pub layout: SlotLayout,
    /// Invariant: the default below level 5.
    #[serde(skip)]
    pub pop_delivery: PopDelivery,
    /// Shards that serve no client until their recovery ends (`machine::closed_shards`). Invariant: empty below level 5.
    #[serde(skip)]
    pub closed: BTreeMap<ShardId, ClosedShard>,
    /// The replicas from which an open shard may get its lost keys; none after a recovery. Invariant: empty below level 6.
    #[serde(skip)]
    pub lost_generations: BTreeMap<ShardId, Vec<ReplicaPlacement>>,
}

/// The replicated state of automatic splits and leader moves (docs/adr/0016-shards.md).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Balancing {
    /// `RoutingTable::target` comes from an automatic split or spread, and no operator has changed it.
    pub is_splitting: bool,
    /// An operator has spread leaders that were gathered, so they do not follow clients.
    pub keeps_leaders_spread: bool,
}

/// Settings that are fixed when the cluster forms, except for `replicas`, `bytes_max` and `on_majority_loss`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Formed {
    /// Nodes that had to register before shards were placed.
    pub nodes_min: u16,
    /// Number of shards.
    pub shards: u16,
    /// Replicas of a shard wanted. An operator can change it from level 3 on.
    pub replicas: u16,
    /// The average quota of a shard, logical bytes. An operator can change it from level 2 on.
    pub bytes_max: u64,
    /// How leaders confirm the linearizable reads of a node that has no setting of its own.
    pub reads: LinearizableReads,
    /// What happens to a shard that has permanently lost its majority. An operator can change it from level 6 on.
    pub on_majority_loss: OnMajorityLoss,
}

/// What becomes of a shard once the logs of a majority of its replicas are gone.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnMajorityLoss {
    /// It starts again empty, at once: a cache fills up by itself.
    #[default]
    Empty,
    /// It is not served until an operator has decided what becomes of its data.
    Wait,
}

impl fmt::Display for OnMajorityLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            OnMajorityLoss::Empty => "empty",
            OnMajorityLoss::Wait => "wait",
        })
    }
}

/// How a leader makes sure, before it answers a linearizable read, that nobody has taken its place.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LinearizableReads {
    /// It asks a majority of the replicas, once for all reads that wait.
    #[default]
    Quorum,
    /// It relies on what they promised a moment ago. Right as long as no clock runs a quarter faster than another, and
    /// no machine is paused with its clocks.
    Lease,
}

impl fmt::Display for LinearizableReads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LinearizableReads::Quorum => "quorum",
            LinearizableReads::Lease => "lease",
        })
    }
}

/// A transfer of slots from one shard to another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Migration {
    /// The owner unless the migration commits.
    pub from: ShardId,
    /// The owner after the commit.
    pub to: ShardId,
    pub slots: SlotSet,
    /// A random number that identifies the source's leader that drives the migration.
    pub driver: u64,
    pub phase: Phase,
    /// The source has nothing left to do.
    pub source_ended: bool,
    /// The target has nothing left to do.
    pub target_ended: bool,
    /// A new controller was forced meanwhile: the old one may have committed the migration and told only the target.
    pub doubtful: bool,
}

impl Migration {
    pub fn new(from: ShardId, to: ShardId, slots: SlotSet, driver: u64) -> Self {
        let phase = Phase::Running;
        let (source_ended, target_ended, doubtful) = (false, false, false);
        Migration { from, to, slots, driver, phase, source_ended, target_ended, doubtful }
    }
}

/// The decision on a migration. `Committed` and `Aborted` are final.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Not decided yet.
    Running,
    /// The target owns the slots.
    Committed,
    /// The source keeps them.
    Aborted,
}

/// Where a shard lives.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardPlacement {
    /// Grows when the group had to start again empty (INV-7).
    pub generation: Generation,
    /// Logical bytes the group may hold when it is created; later changed only through its log.
    pub bytes_max: u64,
    /// The desired limit now.
    pub quota: Quota,
    /// Seed of the group's key hash, replicated state (xxh3 can be collided on purpose).
    pub hash_seed: u64,
    /// Replicas, in order of preference for leadership.
    pub replicas: Vec<ReplicaPlacement>,
    /// The replica that is being replaced. `replicas` names it until the group's log has the new voters.
    pub replacing: Option<Replacing>,
    /// The group's voters have changed since it started, so no replica may initialise it again.
    pub initialized: bool,
    /// The shard has permanently lost its majority, and waits for an operator (`OnMajorityLoss::Wait` below level 6).
    pub waits: bool,
    /// The shard is being removed: its slots migrate to the others.
    pub leaves: bool,
    /// The initial state of every replica of this generation. It never changes: slots come and go through the group's
    /// log.
    pub genesis: Genesis,
    /// Highest epoch of any version that a key of the group may have (`shard::machine::versions_from`).
    pub version_epoch: u32,
    /// The level that the group is known to have reached. Invariant: at most the cluster's.
    #[serde(skip)]
    pub level: Level,
    /// The last `RoutingTable::settings_epoch` that the group is known to have applied.
    #[serde(skip)]
    pub eviction_epoch: RoutingEpoch,
    /// An operator chose the preferred leader, so load does not change it. Invariant: false at level 1.
    #[serde(skip)]
    pub is_leader_pinned: bool,
    #[serde(skip)]
    pub role: AppliedRole,
}

/// A shard's share of its nodes' memory, logical bytes: see `cluster::machine::quotas`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Quota {
    /// The desired limit in the group's log.
    pub bytes_max: u64,
    /// The largest limit that may still be in force. Invariant: at least `bytes_max`.
    pub held: u64,
    /// The shard is nearly full, and wants more.
    pub wants: bool,
    /// Bytes that the shard can spare.
    pub spare: u64,
}

impl Quota {
    /// The quota of a new shard.
    pub fn new(bytes_max: u64) -> Self {
        Quota { bytes_max, held: bytes_max, wants: false, spare: 0 }
    }

    /// The quota after the shard restarts empty with `bytes_max` in force. The desired limit stays the same.
    pub fn of_next_generation(self, bytes_max: u64) -> Self {
        Quota { held: self.bytes_max.max(bytes_max), wants: false, spare: 0, ..self }
    }

    /// Whether the desired limit is in force.
    pub fn is_in_force(&self) -> bool {
        self.held == self.bytes_max
    }
}

/// The initial state of a generation of a group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Genesis {
    /// The slots that the group owns at first.
    pub slots: SlotSet,
    /// Epoch of the versions that the group assigns.
    pub version_epoch: u32,
    /// The last migration that started earlier: none up to this one concerns this generation.
    pub migrations_after: MigrationId,
    /// The level that the group begins with.
    #[serde(skip)]
    pub level: Level,
    #[serde(skip)]
    pub eviction: EvictionConfig,
    /// For `shard recover`, oldest first. Empty while the cluster has the default settings.
    #[serde(skip)]
    pub previous: Vec<LostLimits>,
    #[serde(skip)]
    pub role: Box<ShardRole>,
}

/// The replacement of a replica that is lost or must move. It is recorded before the group's voters change, so that the
/// controller knows which configurations the group's log may hold.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Replacing {
    /// The new replica. Its id is never reused, so it identifies the replacement.
    pub joins: ReplicaPlacement,
    /// The old replica.
    pub leaves: ReplicaId,
    /// The old replica is alive, so its log may hold the new voters.
    pub moves: bool,
    /// The replacement is being rolled back to the old voters.
    pub take_back: bool,
    /// The voter sets that non-leaders reported from their logs, once the group's majority was in doubt.
    pub found: BTreeMap<ReplicaId, Vec<BTreeSet<ReplicaId>>>,
    /// If set, `joins` and `leaves` only identify the change: use `joining` and `leaving`. Invariant: `None` below
    /// level 3.
    #[serde(skip)]
    pub resize: Option<Resize>,
}

impl Replacing {
    /// A new replacement of a lost replica.
    pub fn new(joins: ReplicaPlacement, leaves: ReplicaId) -> Self {
        Replacing {
            joins,
            leaves,
            moves: false,
            take_back: false,
            found: BTreeMap::new(),
            resize: None,
        }
    }
}

impl ShardPlacement {
    /// A group that begins empty, with these members.
    pub fn new(
        generation: Generation,
        bytes_max: u64,
        hash_seed: u64,
        replicas: Vec<ReplicaPlacement>,
    ) -> Self {
        ShardPlacement {
            generation,
            bytes_max,
            quota: Quota::new(bytes_max),
            hash_seed,
            replicas,
            replacing: None,
            initialized: false,
            waits: false,
            leaves: false,
            genesis: Genesis::default(),
            version_epoch: 0,
            level: Level::ONE,
            eviction_epoch: RoutingEpoch(0),
            is_leader_pinned: false,
            role: AppliedRole::default(),
        }
    }

    /// Sets the initial state.
    pub fn with_genesis(self, genesis: Genesis) -> Self {
        let (version_epoch, level) = (genesis.version_epoch, genesis.level);
        let eviction_epoch = genesis.eviction.epoch;
        ShardPlacement { genesis, version_epoch, level, eviction_epoch, ..self }
    }

    /// Replicas that may run: those placed, and those that join.
    pub fn all(&self) -> impl Iterator<Item = &ReplicaPlacement> {
        self.group().all()
    }

    /// Moves the replica on `node` to the front. The others keep their order.
    pub(super) fn prefer_as_leader(&mut self, node: NodeId) {
        self.replicas.sort_by_key(|placed| placed.node != node);
    }

    /// Nodes of `all`.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.all().map(|placed| placed.node).collect()
    }

    pub(super) fn group(&self) -> GroupReplicas<'_> {
        GroupReplicas { placed: &self.replicas, replacing: self.replacing.as_ref() }
    }
}

/// The replicas of a shard's group, or of the controller's.
#[derive(Clone, Copy, Debug)]
pub struct GroupReplicas<'a> {
    /// The replicas in the routing table, without the joining one.
    pub placed: &'a [ReplicaPlacement],
    /// The running replacement.
    pub replacing: Option<&'a Replacing>,
}

impl<'a> GroupReplicas<'a> {
    /// Replicas that may run: those placed, and those that join.
    pub fn all(self) -> impl Iterator<Item = &'a ReplicaPlacement> {
        self.placed.iter().chain(self.replacing.map_or(&[][..], Replacing::joining))
    }

    /// Where a replica is placed, if it is one of them.
    pub fn find(self, replica: ReplicaId) -> Option<ReplicaPlacement> {
        self.all().find(|placed| placed.replica == replica).copied()
    }
}

/// One replica of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaPlacement {
    /// Raft identity, never used twice.
    pub replica: ReplicaId,
    /// Node it lives on.
    pub node: NodeId,
}

/// A store id that no data directory has.
pub const NO_STORE: u128 = 0;

/// A registered node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeInfo {
    /// Random id of the node's data directory: another id means another store, without the old logs. `NO_STORE` if the
    /// directory is retired and not yet replaced.
    pub store_id: u128,
    /// Address of the peer port.
    pub peer_addr: String,
    /// Address of the gRPC port, as clients reach it.
    pub grpc_addr: String,
    /// Address of the HTTP port, as clients reach it.
    pub http_addr: String,
    /// Failure domain.
    pub zone: String,
    /// Address of the port for Redis clients, as they reach it; empty if it is not known.
    pub resp_addr: String,
    /// Nodes hold replicas in proportion to their weights, which follow the memory that each may use.
    pub weight: u32,
}

impl NodeInfo {
    /// The node as placement sees it.
    pub fn site(&self) -> Site {
        Site { zone: self.zone.clone(), weight: self.weight }
    }
}

/// The owner of each run of slots. There are few runs; a lookup or sort per slot would take a millisecond, on every
/// node at each step of a migration.
pub(super) fn owners_of_runs(owners: &[ShardId]) -> impl Iterator<Item = &ShardId> {
    owners.chunk_by(|owner, next| owner == next).map(|run| &run[0])
}

impl crate::feed::Topology for RoutingTable {
    fn owner(&self, slot: Slot) -> Option<ShardId> {
        RoutingTable::owner(self, slot)
    }

    fn generation(&self, shard: ShardId) -> Option<Generation> {
        self.shards.get(&shard).map(|placement| placement.generation)
    }

    fn shards(&self) -> Vec<ShardId> {
        self.shards.keys().copied().collect()
    }
}

impl RoutingTable {
    /// Owner of `slot`; `None` before the shards are placed.
    pub fn owner(&self, slot: Slot) -> Option<ShardId> {
        self.slots.get(usize::from(slot.0 % SLOTS)).copied()
    }

    /// Desired owner of `slot`; `None` before the shards are placed.
    pub fn target_of(&self, slot: Slot) -> Option<ShardId> {
        if self.target.is_empty() {
            self.owner(slot)
        } else {
            self.target.get(usize::from(slot.0)).copied()
        }
    }

    /// Slots that a shard owns.
    pub fn owned_by(&self, shard: ShardId) -> SlotSet {
        self.owned_by_any(&[shard].into())
    }

    /// Slots that one of these shards owns.
    pub fn owned_by_any(&self, shards: &BTreeSet<ShardId>) -> SlotSet {
        let owners = self.slots.iter().zip((0..).map(Slot));
        owners.filter(|(owner, _)| shards.contains(owner)).map(|(_, slot)| slot).collect()
    }

    /// Number of slots that still have to migrate.
    pub fn slots_to_move(&self) -> usize {
        self.slots.iter().zip(&self.target).filter(|(now, then)| now != then).count()
    }

    /// Checks that every slot has a known owner. The state machine maintains this; tables from the network or the disk
    /// are checked with it.
    pub fn is_consistent(&self) -> bool {
        let whole = |owners: &[ShardId]| owners.is_empty() || owners.len() == usize::from(SLOTS);
        let known = |shard: &ShardId| self.shards.contains_key(shard);
        whole(&self.slots)
            && whole(&self.target)
            && self.alarms.is_consistent()
            && self.layout.home.iter().chain(self.closed.keys()).all(known)
            && self.lost_generations.keys().all(known)
            && owners_of_runs(&self.slots).chain(owners_of_runs(&self.target)).all(known)
            && self.migrations.values().all(|moving| known(&moving.from) && known(&moving.to))
    }

    /// Whether a node may be given replicas.
    pub fn takes_replicas(&self, node: NodeId) -> bool {
        self.keeps_replicas(node) && !self.maintenance.contains(&node)
    }

    /// Whether a node may keep its replicas, and get successors for those that it lost.
    pub fn keeps_replicas(&self, node: NodeId) -> bool {
        self.is_reachable(node) && !self.draining.contains(&node)
    }

    /// Whether a node has a store and is not known to be silent.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        let has_store = self.nodes.get(&node).is_some_and(|info| info.store_id != NO_STORE);
        has_store && !self.silent.contains(&node)
    }

    /// Replicas of shards on a node, those that join included.
    pub fn held_by(&self, node: NodeId) -> usize {
        let all = self.shards.values().flat_map(ShardPlacement::all);
        all.filter(|replica| replica.node == node).count()
    }

    /// The shard's placement, unless it lacks `replica`: the table may show another generation.
    pub fn placement_with(&self, shard: ShardId, replica: ReplicaId) -> Option<&ShardPlacement> {
        self.shards.get(&shard).filter(|of| of.all().any(|placed| placed.replica == replica))
    }

    /// Replicas of a group; `None` if there is no such shard.
    pub fn group(&self, group: GroupId) -> Option<GroupReplicas<'_>> {
        if group == GroupId::CONTROLLER {
            return Some(self.controller_group());
        }
        self.placement(group).map(ShardPlacement::group)
    }

    /// Replicas of the controller.
    pub fn controller_group(&self) -> GroupReplicas<'_> {
        let replacing = self.controller_replacing.as_ref();
        GroupReplicas { placed: &self.controller, replacing }
    }

    /// Replicas of all groups on a node, those that join included.
    pub fn all_on(&self, node: NodeId) -> Vec<ReplicaId> {
        let shards = self.shards.values().map(ShardPlacement::group);
        let all = shards.chain([self.controller_group()]).flat_map(GroupReplicas::all);
        all.filter(|placed| placed.node == node).map(|placed| placed.replica).collect()
    }

    /// Placement of the shard behind `group`.
    pub fn placement(&self, group: GroupId) -> Option<&ShardPlacement> {
        self.shards.get(&group.shard()?)
    }
}
