//! The controller's state machine: nodes, settings, and the routing table it publishes. Pure.

mod claims;
mod closed_shards;
mod controller_replicas;
mod follow_orders;
mod layout_changes;
mod leaders;
mod levels;
mod library_edits;
mod losses;
mod migrations;
mod moves;
mod node_sizes;
mod order;
pub mod preview;
mod quotas;
mod reconfigure;
mod recovery;
pub mod refusal;
mod replacements;
mod replica_count;
mod set_users;
mod stored_scripts;
mod stores;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use self::alarms::{AckAlarms, RaiseAlarm};
pub use self::closed_shards::{ClosedShard, RecoveryStep};
pub use self::follow_orders::{FollowCommand, RoleReport};
pub use self::leaders::{LeaderShift, TransferLeader};
pub use self::levels::{ReportLevel, SetClusterLevel};
pub use self::losses::ReportLost;
pub use self::migrations::{ChangeShards, DecideMigration, EndMigration, StartMigration};
pub use self::moves::{ChangeNode, NodeChange, ReportSilent};
pub use self::order::Order;
pub use self::quotas::{QUOTA_STEPS, ReportQuota};
pub use self::reconfigure::Reconfigure;
pub use self::recovery::{Recover, lineage_of};
pub use self::replacements::{BeginReplacement, EndReplacement, Majority, ReportVoters};
pub use self::stored_scripts::{LoadScript, ScriptWalk, StoredScripts};
use super::eviction_config::EvictionConfig;
use super::follow_config::FollowSecret;
use super::placement::plan;
use super::pop_delivery::PopDelivery;
use super::ring;
use super::slot_quotas::SourceBytes;
use super::stored_users::StoredUsers;
use super::table::{
    Formed, Genesis, LinearizableReads, NO_STORE, NodeInfo, OnMajorityLoss, ReplicaPlacement,
    RoutingTable, ShardPlacement,
};
use super::table_record;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::libraries::LibraryEdit;
use crate::types::limits::{CONTROLLER_REPLICAS_MAX, SHARD_BYTES_MAX_FLOOR, SHARDS_MAX};
use crate::types::{Generation, Level, NodeId, ReplicaId, RoutingEpoch, ShardId, wire};

pub mod alarms;

/// Version of the snapshot's encoding at level 1.
const SNAPSHOT_FORMAT_LEVEL_1: u8 = 12;
/// Its version at `Level::MAX`. Each level has the next number.
const SNAPSHOT_FORMAT: u8 = snapshot_format(Level::MAX);
/// Begins a snapshot that has a `FollowSecret` before its format, which is never 0.
const SECRET_TAG: u8 = 0;
/// Largest node id, so that replica ids counted on from node ids never overflow.
pub const NODE_ID_MAX: u64 = u32::MAX as u64;
/// Most replicas of a shard.
pub const SHARD_REPLICAS_MAX: u16 = 5;
/// Nodes the registry holds before it refuses more.
pub const NODES_MAX: usize = 256;

const fn snapshot_format(level: Level) -> u8 {
    SNAPSHOT_FORMAT_LEVEL_1 + level.0 - 1
}

/// A change of cluster state. Encoded by `codec::cluster_record`, append only.
///
/// Invariant: applying a command again changes nothing, so one whose outcome is unknown may be
/// proposed again. A repeated script command takes effect again, which is harmless: a client must expect `NOSCRIPT` at
/// any time, and a name always stands for the same text.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClusterCommand {
    /// A node registers its identity and addresses after each start.
    RegisterNode(RegisterNode),
    /// The cluster is formed; shards are placed once enough nodes have registered.
    Form(Form),
    /// The logs of some replicas are gone.
    ReportLost(ReportLost),
    /// A replacement has finished or was rolled back in its group's log.
    EndReplacement(EndReplacement),
    /// A replica reports the voters in its log.
    ReportVoters(ReportVoters),
    /// A node raises an alarm.
    RaiseAlarm(RaiseAlarm),
    /// An operator acknowledges alarms.
    AckAlarms(AckAlarms),
    /// An operator changes a node's state (`NodeChange`).
    ChangeNode(ChangeNode),
    /// A replica has not answered for long.
    ReportSilent(ReportSilent),
    /// A group's leader is about to begin a replacement.
    BeginReplacement(BeginReplacement),
    /// An operator wants another node to lead a shard.
    TransferLeader(TransferLeader),
    /// An operator wants leaders spread evenly over the nodes.
    SpreadLeaders,
    /// First command of a forced new controller, after the old one lost its majority.
    Recover(Box<Recover>),
    /// An operator restarts, empty, a shard that lost its majority and waits.
    RestartShard(ShardId),
    /// An operator wants more shards, or fewer.
    ChangeShards(ChangeShards),
    /// Before a backup is restored: every shard assigns versions of this epoch or a later one, in later generations
    /// too.
    RaiseVersions(u32),
    /// The leader of a shard starts to migrate slots to another shard.
    StartMigration(StartMigration),
    /// The source's leader commits or aborts a migration.
    DecideMigration(DecideMigration),
    /// A group has nothing left to do for a migration.
    EndMigration(EndMigration),
    /// A group needs more memory, or less.
    ReportQuota(ReportQuota),
    /// An operator finishes an upgrade.
    SetLevel(SetClusterLevel),
    /// A shard's group has reached the cluster's level.
    ReportLevel(ReportLevel),
    /// A client loads a script.
    LoadScript(LoadScript),
    /// A client drops all scripts.
    FlushScripts,
    /// A node replaces the users, if they still have the epoch that these name.
    SetUsers(StoredUsers),
    /// A setting of the cluster changes, or a shard has applied one.
    Reconfigure(Reconfigure),
    /// The cluster's role as a follower changes, or a shard has applied it.
    Follow(FollowCommand),
    /// A node adds or removes libraries of functions.
    EditLibraries(LibraryEdit),
}

/// A node's registration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RegisterNode {
    pub node: NodeId,
    /// Its store, addresses and zone.
    pub info: NodeInfo,
    /// The node's restart count: a late command from an earlier incarnation is refused.
    pub incarnation: u64,
    /// Shard replicas that ran on this node earlier and whose logs are gone, as in `ReportLost`. They are in the same
    /// entry so that no table shows the new incarnation with these replicas intact.
    pub lost: Vec<ReplicaId>,
    /// A level that the node's data directory has reached. A node below the cluster's level is refused.
    pub level: Level,
}

/// First command of a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Form {
    /// Never 0.
    pub cluster_id: u128,
    /// The controller's first voters.
    pub founders: Vec<Founder>,
    /// Nodes that must be registered before shards are placed.
    pub nodes_min: u16,
    /// Number of shards.
    pub shards: u16,
    /// Replicas of a shard wanted; with fewer nodes there are as many as nodes.
    pub replicas: u16,
    /// Logical bytes of a shard.
    pub bytes_max: u64,
    /// How leaders confirm linearizable reads.
    pub reads: LinearizableReads,
    /// What happens to a shard that has permanently lost its majority.
    pub on_majority_loss: OnMajorityLoss,
    /// Ignored below level 6.
    pub pop_delivery: PopDelivery,
    /// Shards' hash seeds are drawn from it.
    pub seed: u64,
    /// The cluster's first level. The data directories of all founders have reached it.
    pub level: Level,
    /// Ignored at level 1.
    pub eviction: EvictionConfig,
}

/// One of the controller's first voters. Its replica id is its node id.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Founder {
    pub node: NodeId,
    /// The store that holds its log.
    pub store_id: u128,
}

impl Founder {
    /// The founder's replica of the controller.
    pub fn placement(&self) -> ReplicaPlacement {
        ReplicaPlacement { replica: ReplicaId(self.node.0), node: self.node }
    }
}

/// The result of applying a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClusterReply {
    /// Applied, now or earlier.
    Done {
        /// An epoch whose table shows the result.
        epoch: RoutingEpoch,
    },
    /// The opposite was decided earlier, and that decision is final.
    AlreadyDecided {
        /// An epoch whose table shows the decision.
        epoch: RoutingEpoch,
    },
    /// The cluster has not formed yet.
    NotFormed,
    /// The node id is registered with another store, which this store may not replace yet.
    StoreConflict {
        /// The registered store.
        known: u128,
        /// The reason and the remedy.
        why: String,
    },
    /// The store was retired and the node's replicas were replaced: it can never register again.
    StoreRetired,
    /// A later incarnation of the node has registered.
    Superseded {
        /// That incarnation.
        incarnation: u64,
    },
    /// The cluster was formed with another id.
    OtherCluster { cluster_id: u128 },
    /// The node's data directory is below the cluster's level.
    LevelTooLow {
        /// The cluster's level.
        needed: Level,
    },
    /// The command breaks a limit.
    Invalid {
        /// Field and limit.
        problem: String,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct FormationSettings {
    founders: Vec<Founder>,
    seed: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct ClusterState {
    /// Index of the last command. Invariant: only grows.
    applied: u64,
    table: RoutingTable,
    /// Invariant: above every replica id ever handed out.
    next_replica: u64,
    /// Invariant: above every shard ever made.
    next_shard: u16,
    /// A group that restarts empty gets a generation above this one: a lost controller may have assigned those up to
    /// it.
    generations_from: u32,
    incarnations: BTreeMap<NodeId, u64>,
    /// Stores that were replaced, oldest first: they never register again.
    retired_stores: VecDeque<u128>,
    settings: FormationSettings,
    /// Wall time of the leader that proposed the last command, milliseconds since 1970. It only dates alarms and
    /// backups.
    unix_ms: u64,
}

impl ClusterState {
    /// Seed of the key hash. All groups share it, so a key has the same position in every group. It is drawn at random
    /// when the cluster forms, because an attacker can construct xxh3 collisions.
    fn hash_seed(&self) -> u64 {
        let known = self.table.shards.values().next().map(|placement| placement.hash_seed);
        known.unwrap_or_else(|| xxh3_64_with_seed(b"keys", self.settings.seed))
    }

    /// A new replica on a node, under an id that was never used.
    fn replica_on(&mut self, node: NodeId) -> ReplicaPlacement {
        let replica = ReplicaId(self.next_replica);
        self.next_replica += 1;
        ReplicaPlacement { replica, node }
    }
}

/// The controller's state machine.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClusterMachine {
    state: ClusterState,
    /// `state.table` as last published. Invariant: equal to it between calls.
    published: Arc<RoutingTable>,
    /// Invariant: empty at level 1.
    scripts: StoredScripts,
    credentials: FollowSecret,
}

impl ClusterMachine {
    /// The table as applied.
    pub fn table(&self) -> Arc<RoutingTable> {
        Arc::clone(&self.published)
    }

    /// Applies the command of the entry at `index`, proposed when its leader's clock showed `unix_ms`.
    pub fn apply(&mut self, index: u64, unix_ms: u64, command: ClusterCommand) -> ClusterReply {
        assert!(index > self.state.applied, "entry {index} was applied before");
        self.state.applied = index;
        self.state.unix_ms = unix_ms;
        let before = self.state.table.clone();
        let refused = match command {
            ClusterCommand::RegisterNode(register) => self.register(register),
            ClusterCommand::Form(form) => self.form(form),
            ClusterCommand::ReportLost(report) => self.report_lost(&report),
            ClusterCommand::EndReplacement(end) => self.end_replacement(&end),
            ClusterCommand::ReportVoters(report) => self.report_voters(report),
            ClusterCommand::RaiseAlarm(raise) => self.raise(raise),
            ClusterCommand::AckAlarms(which) => self.acknowledge(which),
            ClusterCommand::ChangeNode(change) => self.change_node(change),
            ClusterCommand::ReportSilent(report) => self.report_silent(report),
            ClusterCommand::BeginReplacement(begin) => self.begin_replacement(&begin),
            ClusterCommand::TransferLeader(transfer) => self.transfer_leader(transfer),
            ClusterCommand::SpreadLeaders => self.spread_leaders(),
            ClusterCommand::Recover(recover) => self.recover(*recover),
            ClusterCommand::RestartShard(shard) => self.restart_shard(shard),
            ClusterCommand::ChangeShards(change) => self.change_shards(change),
            ClusterCommand::RaiseVersions(epoch) => self.raise_versions(epoch),
            ClusterCommand::StartMigration(start) => self.start_migration(start),
            ClusterCommand::DecideMigration(decide) => {
                self.decide_migration(decide, SourceBytes::UNKNOWN)
            }
            ClusterCommand::EndMigration(end) => self.end_migration(end),
            ClusterCommand::ReportQuota(report) => self.report_quota(report),
            ClusterCommand::SetLevel(set) => self.set_level(&set),
            ClusterCommand::ReportLevel(report) => self.report_level(report),
            // A load changes nothing that placement depends on.
            ClusterCommand::LoadScript(load) => return self.load_script(&load),
            ClusterCommand::FlushScripts => self.flush_scripts(),
            ClusterCommand::SetUsers(users) => self.set_users(users),
            ClusterCommand::Reconfigure(command) => self.reconfigure(command),
            ClusterCommand::Follow(command) => self.follow(command),
            ClusterCommand::EditLibraries(edit) => self.edit_libraries(&edit),
        };
        if refused.is_none() {
            self.place();
            self.settle_shards();
            self.resize_groups();
            self.heal();
            self.move_replicas();
            self.move_controller();
            self.state.table.settle_layout();
            self.state.table.settle_sizes(before.shards.len());
            self.state.table.settle_slot_quotas();
            self.share_memory();
            self.advance_role();
            self.state.table.advance_libraries();
        }
        if self.state.table != before {
            assert!(refused.is_none(), "a refused command changes nothing");
            self.state.table.epoch.0 += 1;
            assert!(self.state.table.is_consistent(), "every slot has an owner that exists");
            self.published = Arc::new(self.state.table.clone());
        }
        refused.unwrap_or(ClusterReply::Done { epoch: self.published.epoch })
    }

    fn form(&mut self, form: Form) -> Option<ClusterReply> {
        let known = self.state.table.cluster_id;
        if known != 0 {
            let other = known != form.cluster_id;
            return other.then_some(ClusterReply::OtherCluster { cluster_id: known });
        }
        if let Err(problem) = form.check() {
            return Some(ClusterReply::Invalid { problem });
        }
        let table = &mut self.state.table;
        table.cluster_id = form.cluster_id;
        table.level = form.level;
        if form.level.has_eviction_settings() {
            table.eviction =
                EvictionConfig { epoch: RoutingEpoch(0), ..form.eviction.at(form.level) };
        }
        if form.level.has_pop_notices() {
            table.pop_delivery = form.pop_delivery;
        }
        table.controller = form.founders.iter().map(Founder::placement).collect();
        let founders_max = form.founders.iter().map(|founder| founder.node.0).max();
        self.state.next_replica = founders_max.unwrap_or(0) + 1;
        table.formed = Formed {
            nodes_min: form.nodes_min,
            shards: form.shards,
            replicas: form.replicas,
            bytes_max: form.bytes_max,
            reads: form.reads,
            on_majority_loss: form.on_majority_loss,
        };
        self.state.settings = FormationSettings { founders: form.founders, seed: form.seed };
        None
    }

    fn register(&mut self, register: RegisterNode) -> Option<ClusterReply> {
        let RegisterNode { node, info, incarnation, lost, level } = register;
        if self.state.table.cluster_id == 0 {
            return Some(ClusterReply::NotFormed);
        }
        if level < self.state.table.level {
            return Some(ClusterReply::LevelTooLow { needed: self.state.table.level });
        }
        if !(1..=NODE_ID_MAX).contains(&node.0) {
            let problem = format!("node: {} is not in 1..={NODE_ID_MAX}", node.0);
            return Some(ClusterReply::Invalid { problem });
        }
        if info.store_id == NO_STORE {
            return Some(ClusterReply::Invalid { problem: "store_id: 0 means none".to_owned() });
        }
        let replaced = match self.replaced_store(node, &info) {
            Ok(replaced) => replaced,
            Err(reply) => return Some(reply),
        };
        if let Err(problem) = self.check_lost(&lost) {
            return Some(ClusterReply::Invalid { problem });
        }
        let known = self.state.incarnations.get(&node).copied();
        match known {
            Some(known) if known > incarnation && replaced.is_none() => {
                return Some(ClusterReply::Superseded { incarnation: known });
            }
            None if self.state.incarnations.len() >= NODES_MAX => {
                let problem = format!("node: the cluster has {NODES_MAX} nodes, the most");
                return Some(ClusterReply::Invalid { problem });
            }
            Some(_) | None => {}
        }
        if let Some(replaced) = replaced {
            self.retire_store(node, replaced);
        }
        self.state.incarnations.insert(node, incarnation);
        self.state.table.nodes.insert(node, info);
        self.state.table.mark_reachable(node);
        if !lost.is_empty() && is_disabled(Safeguard::LostReplicaIds) {
            self.mark_lost(&self.placed_on(node));
        }
        self.mark_lost(&lost);
        None
    }

    /// Places the shards, once, as soon as enough nodes are known.
    fn place(&mut self) {
        let table = &self.state.table;
        let formed = table.formed;
        let enough =
            table.nodes.len() >= usize::from(formed.nodes_min) && !table.awaits_memory_reports();
        if table.cluster_id == 0 || !table.shards.is_empty() || !enough || table.nodes.is_empty() {
            return;
        }
        let plan = plan(&table.all_sites(), formed.shards, formed.replicas);
        self.state.table.size_first_shards(plan.iter().flatten().copied());
        let formed = self.state.table.formed;
        let shards: Vec<ShardId> = (0..formed.shards).map(ShardId).collect();
        self.state.table.slots = ring::assign(&shards);
        self.state.next_shard = formed.shards;
        let seed = self.state.hash_seed();
        for (shard, nodes) in shards.into_iter().zip(plan) {
            let replicas = nodes.into_iter().map(|node| self.state.replica_on(node)).collect();
            let placement = ShardPlacement::new(Generation(1), formed.bytes_max, seed, replicas);
            let slots = self.state.table.owned_by(shard);
            let eviction = self.state.table.first_eviction(slots.len());
            let genesis =
                Genesis { slots, eviction, level: self.state.table.level, ..Genesis::default() };
            self.state.table.shards.insert(shard, placement.with_genesis(genesis));
        }
    }

    /// Hash of the replicated state (INV-3).
    pub fn digest(&self) -> u64 {
        xxh3_64(&self.encode_snapshot())
    }

    /// The first chunk of a snapshot: the whole state, but of the scripts only their number and digest. The chunks of
    /// `StoredScripts::walk` follow it.
    pub fn encode_snapshot(&self) -> Bytes {
        let table = &self.state.table;
        let format = snapshot_format(table.level);
        if table.level == Level::ONE {
            return table_record::encode(&(format, &self.state), Some(table));
        }
        let record = (format, self.scripts.summary(), &self.state);
        match self.credentials.0.is_empty() {
            true => table_record::encode(&record, Some(table)),
            false => table_record::encode(&(SECRET_TAG, &self.credentials, record), Some(table)),
        }
    }

    /// Reads a snapshot without scripts, as `encode_snapshot` wrote it.
    pub fn decode_snapshot(bytes: &[u8]) -> Result<Self, wire::Error> {
        Self::decode_snapshot_with(bytes, StoredScripts::default())
    }

    /// Reads what `encode_snapshot` wrote. `scripts` were restored from the chunks after it.
    pub fn decode_snapshot_with(bytes: &[u8], scripts: StoredScripts) -> Result<Self, wire::Error> {
        const WHAT: &str = "cluster snapshot";
        let (credentials, bytes) = match bytes {
            [SECRET_TAG, rest @ ..] => postcard::take_from_bytes(rest)
                .map_err(|_| wire::Error::Malformed { what: WHAT })?,
            _ => (FollowSecret::default(), bytes),
        };
        let (format, rest) = bytes.split_first().ok_or(wire::Error::Short { what: WHAT })?;
        wire::check_format(WHAT, *format, SNAPSHOT_FORMAT_LEVEL_1..=SNAPSHOT_FORMAT)?;
        let (summary, rest) = if *format == SNAPSHOT_FORMAT_LEVEL_1 {
            (StoredScripts::default().summary(), rest)
        } else {
            postcard::take_from_bytes::<(u64, u64)>(rest)
                .map_err(|_| wire::Error::Malformed { what: WHAT })?
        };
        let state =
            table_record::decode::<ClusterState>(rest, WHAT, |state| Some(&mut state.table))?;
        let has_its_scripts = scripts.summary() == summary && scripts.last_index() <= state.applied;
        let has_its_format = snapshot_format(state.table.level) == *format;
        if !state.table.is_consistent() || !has_its_format || !has_its_scripts {
            return Err(wire::Error::Malformed { what: WHAT });
        }
        let published = Arc::new(state.table.clone());
        Ok(ClusterMachine { state, published, scripts, credentials })
    }
}

impl Form {
    /// Checks the limits; the error names the field and the limit.
    pub fn check(&self) -> Result<(), String> {
        let nodes: Vec<u64> = self.founders.iter().map(|founder| founder.node.0).collect();
        if self.cluster_id == 0 {
            return Err("cluster_id: 0 means none".to_owned());
        }
        if !(1..=CONTROLLER_REPLICAS_MAX).contains(&nodes.len())
            || !nodes.is_sorted_by(|a, b| a < b)
            || !nodes.iter().all(|node| (1..=NODE_ID_MAX).contains(node))
        {
            let problem = format!(
                "founders: {nodes:?} are not 1..={CONTROLLER_REPLICAS_MAX} ascending node ids in \
                 1..={NODE_ID_MAX}"
            );
            return Err(problem);
        }
        if usize::from(self.nodes_min) > NODES_MAX {
            return Err(format!("nodes_min: {} is more than {NODES_MAX}", self.nodes_min));
        }
        if !(1..=SHARDS_MAX).contains(&self.shards) {
            return Err(format!("shards: {} is not in 1..={SHARDS_MAX}", self.shards));
        }
        if !(1..=SHARD_REPLICAS_MAX).contains(&self.replicas) {
            return Err(format!("replicas: {} is not in 1..={SHARD_REPLICAS_MAX}", self.replicas));
        }
        if self.bytes_max < SHARD_BYTES_MAX_FLOOR {
            let problem =
                format!("bytes_max: {} is less than {SHARD_BYTES_MAX_FLOOR}", self.bytes_max);
            return Err(problem);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
