//! The routing table: which shard owns a slot, which replicas serve a shard, where nodes are.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::machine::alarms::Alarms;
use super::placement::Site;
use crate::types::{
    Generation, GroupId, MigrationId, NodeId, ReplicaId, RoutingEpoch, SLOTS, ShardId, Slot,
    SlotSet,
};

/// What the controller publishes. Cheap to share behind an `Arc`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RoutingTable {
    /// Grows with every change.
    pub epoch: RoutingEpoch,
    /// Name of the cluster, drawn at random when it formed; 0 before.
    pub cluster_id: u128,
    /// Owner of each slot. Invariant: empty before the shards are placed, else `SLOTS` long and
    /// every owner is in `shards`.
    pub slots: Vec<ShardId>,
    /// Owner that each slot is to have, where that is another one: empty if every slot is where it shall be.
    pub target: Vec<ShardId>,
    /// Slots on their way from one shard to another.
    pub migrations: BTreeMap<MigrationId, Migration>,
    /// The last one that was begun: ids are never used twice.
    pub last_migration: MigrationId,
    /// Shards and their replicas.
    pub shards: BTreeMap<ShardId, ShardPlacement>,
    /// Known nodes.
    pub nodes: BTreeMap<NodeId, NodeInfo>,
    /// Replicas of the controller's own group.
    pub controller: Vec<ReplicaPlacement>,
    /// The one of them that is being replaced.
    pub controller_replacing: Option<Replacing>,
    /// Replicas whose log is gone. They must never run again under their id (see `ReplicaId`). When a majority
    /// of a shard is lost, fresh replicas take the place of all.
    pub lost: BTreeSet<ReplicaId>,
    /// Nodes that shall hold no replicas: an operator drains them.
    pub draining: BTreeSet<NodeId>,
    /// Nodes that did not answer for a while: they get nothing until they register again.
    pub silent: BTreeSet<NodeId>,
    /// Those of them that did not answer for long: what they hold goes to others, if there are enough.
    pub gone: BTreeSet<NodeId>,
    /// Nodes that an operator works on: they keep what they hold, however long they are away, and get nothing.
    pub maintenance: BTreeSet<NodeId>,
    /// Replicas that moved away, the newest `MOVED_MAX`. Their groups have committed that they are no members, so
    /// what they left on their nodes is not needed.
    pub moved: BTreeSet<ReplicaId>,
    /// How the cluster was formed.
    pub formed: Formed,
    /// What an operator has not acknowledged yet.
    pub alarms: Alarms,
}

/// Settings that count when a cluster is formed and not later.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Formed {
    /// Nodes that had to register before shards were placed.
    pub nodes_min: u16,
    /// Number of shards.
    pub shards: u16,
    /// Replicas of a shard wanted.
    pub replicas: u16,
    /// Logical bytes of a shard.
    pub bytes_max: u64,
    /// What linearizable reads rest on.
    pub reads: LinearizableReads,
    /// What becomes of a shard that lost its majority for good.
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

/// Slots on their way from one shard to another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Migration {
    /// Who has the slots unless it is committed.
    pub from: ShardId,
    /// Who has them then.
    pub to: ShardId,
    /// What moves.
    pub slots: SlotSet,
    /// Who drives it: a leader of the source, by a number that it drew.
    pub driver: u64,
    /// What was decided.
    pub phase: Phase,
    /// The source has nothing left to do.
    pub source_ended: bool,
    /// The target has nothing left to do.
    pub target_ended: bool,
    /// The controller was begun anew since: the one before may have committed it and told only the target.
    pub doubtful: bool,
}

impl Migration {
    /// One that has just begun.
    pub fn new(from: ShardId, to: ShardId, slots: SlotSet, driver: u64) -> Self {
        let phase = Phase::Running;
        let (source_ended, target_ended, doubtful) = (false, false, false);
        Migration { from, to, slots, driver, phase, source_ended, target_ended, doubtful }
    }
}

/// What was decided about a migration. It stands for ever.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Nothing yet.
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
    /// What it shall be allowed to hold now.
    pub quota: Quota,
    /// Seed of the group's key hash, replicated state (xxh3 can be collided on purpose).
    pub hash_seed: u64,
    /// Replicas, in order of preference for leadership.
    pub replicas: Vec<ReplicaPlacement>,
    /// The replica that is being replaced. `replicas` names it until the group's log has the new voters.
    pub replacing: Option<Replacing>,
    /// The group's log had other voters since: nobody makes members known to it any more.
    pub initialized: bool,
    /// It has no majority for good, and waits for an operator (`OnMajorityLoss::Wait`).
    pub waits: bool,
    /// It gives its slots to the others, and ends.
    pub leaves: bool,
    /// What every replica of this generation begins with. It never changes: slots come and go by the group's log.
    pub genesis: Genesis,
    /// Highest epoch of any version that a key of the group may have (`core::machine::versions_from`).
    pub version_epoch: u32,
}

/// How much of its nodes' memory a shard has, logical bytes: see `core::cluster::quotas`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Quota {
    /// Limit that the log of its group shall have.
    pub bytes_max: u64,
    /// The largest one that may still be in force there. Never below `bytes_max`.
    pub held: u64,
    /// It is almost full, and wants more.
    pub wants: bool,
    /// What it can do without.
    pub spare: u64,
}

impl Quota {
    /// What a shard begins with.
    pub fn new(bytes_max: u64) -> Self {
        Quota { bytes_max, held: bytes_max, wants: false, spare: 0 }
    }

    /// The shard begins anew, with this limit in force, and shall have what it had.
    pub fn of_next_generation(self, bytes_max: u64) -> Self {
        Quota { held: self.bytes_max.max(bytes_max), wants: false, spare: 0, ..self }
    }

    /// Whether the limit that it shall have is in force.
    pub fn is_in_force(&self) -> bool {
        self.held == self.bytes_max
    }
}

/// What a generation of a group begins with.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Genesis {
    /// Slots that it owns.
    pub slots: SlotSet,
    /// Epoch of the versions that it gives.
    pub version_epoch: u32,
    /// The last migration that was begun before: none up to this one is about this generation.
    pub migrations_after: MigrationId,
}

/// A replica takes the place of another, whose log is gone or whose node shall not hold it any more. Written down
/// before the group's voters change, so that it can be told which configurations its log may hold.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Replacing {
    /// The new one. Its id names the replacement: it is never used twice.
    pub joins: ReplicaPlacement,
    /// The old one.
    pub leaves: ReplicaId,
    /// The old one is not lost: it could have the new voters in its log.
    pub moves: bool,
    /// The new one shall not join after all: back to the voters of before.
    pub take_back: bool,
    /// What replicas that do not lead found in their logs, once it was in doubt whether the group has a
    /// majority: sets of voters.
    pub found: BTreeMap<ReplicaId, Vec<BTreeSet<ReplicaId>>>,
}

impl Replacing {
    /// One that has just begun, of a replica that is lost.
    pub fn new(joins: ReplicaPlacement, leaves: ReplicaId) -> Self {
        Replacing { joins, leaves, moves: false, take_back: false, found: BTreeMap::new() }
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
        }
    }

    /// The same group, beginning with this.
    pub fn begins(self, genesis: Genesis) -> Self {
        let version_epoch = genesis.version_epoch;
        ShardPlacement { genesis, version_epoch, ..self }
    }

    /// Replicas that may run: those placed, and the one that joins.
    pub fn all(&self) -> impl Iterator<Item = &ReplicaPlacement> {
        self.group().all()
    }

    /// Nodes of `all`.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.all().map(|placed| placed.node).collect()
    }

    fn group(&self) -> GroupReplicas<'_> {
        GroupReplicas { placed: &self.replicas, replacing: self.replacing.as_ref() }
    }
}

/// The replicas of a shard's group, or of the controller's.
#[derive(Clone, Copy, Debug)]
pub struct GroupReplicas<'a> {
    /// Those placed.
    pub placed: &'a [ReplicaPlacement],
    /// The one of them that is being replaced.
    pub replacing: Option<&'a Replacing>,
}

impl<'a> GroupReplicas<'a> {
    /// Replicas that may run: those placed, and the one that joins.
    pub fn all(self) -> impl Iterator<Item = &'a ReplicaPlacement> {
        self.placed.iter().chain(self.replacing.map(|replacing| &replacing.joins))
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

/// No data directory is named so.
pub const NO_STORE: u128 = 0;

/// What is known of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeInfo {
    /// Random name of the node's data directory: another one is another store, whose logs are gone. `NO_STORE` if
    /// the directory is given up and no other has taken its place yet.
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
    /// Nodes hold replicas in this proportion: by the memory that each may take.
    pub weight: u32,
}

impl NodeInfo {
    /// The node as placement sees it.
    pub fn site(&self) -> Site {
        Site { zone: self.zone.clone(), weight: self.weight }
    }
}

/// The owner of each run of slots. Runs are few: what is looked up or sorted for each slot instead takes a millisecond,
/// on every node at each step of a migration.
pub(super) fn owners_of_runs(owners: &[ShardId]) -> impl Iterator<Item = &ShardId> {
    owners.chunk_by(|owner, next| owner == next).map(|run| &run[0])
}

impl RoutingTable {
    /// Owner of `slot`; `None` before the shards are placed.
    pub fn owner(&self, slot: Slot) -> Option<ShardId> {
        self.slots.get(usize::from(slot.0 % SLOTS)).copied()
    }

    /// Who is to have `slot` in the end; `None` before the shards are placed.
    pub fn target_of(&self, slot: Slot) -> Option<ShardId> {
        if self.target.is_empty() {
            self.owner(slot)
        } else {
            self.target.get(usize::from(slot.0)).copied()
        }
    }

    /// Slots that a shard owns.
    pub fn owned_by(&self, shard: ShardId) -> SlotSet {
        let owners = self.slots.iter().zip((0..).map(Slot));
        owners.filter(|(owner, _)| **owner == shard).map(|(_, slot)| slot).collect()
    }

    /// Slots that are to change hands and have not.
    pub fn slots_to_move(&self) -> usize {
        self.slots.iter().zip(&self.target).filter(|(now, then)| now != then).count()
    }

    /// Whether owners are complete and known. The machine keeps it so; what came from the network
    /// or the disk is checked with it.
    pub fn is_consistent(&self) -> bool {
        let whole = |owners: &[ShardId]| owners.is_empty() || owners.len() == usize::from(SLOTS);
        let known = |shard: &ShardId| self.shards.contains_key(shard);
        whole(&self.slots)
            && whole(&self.target)
            && self.alarms.is_consistent()
            && owners_of_runs(&self.slots).chain(owners_of_runs(&self.target)).all(known)
            && self.migrations.values().all(|moving| known(&moving.from) && known(&moving.to))
    }

    /// Whether a node may be given replicas.
    pub fn takes_replicas(&self, node: NodeId) -> bool {
        self.keeps_replicas(node) && !self.maintenance.contains(&node)
    }

    /// Whether a node may hold the replicas that it has, and others in the place of those that it lost.
    pub fn keeps_replicas(&self, node: NodeId) -> bool {
        self.answers(node) && !self.draining.contains(&node)
    }

    /// Whether a node is there, with its data directory, as far as is known.
    pub fn answers(&self, node: NodeId) -> bool {
        let has_store = self.nodes.get(&node).is_some_and(|info| info.store_id != NO_STORE);
        has_store && !self.silent.contains(&node)
    }

    /// Replicas of shards on a node, those that join included.
    pub fn held_by(&self, node: NodeId) -> usize {
        let all = self.shards.values().flat_map(ShardPlacement::all);
        all.filter(|replica| replica.node == node).count()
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
