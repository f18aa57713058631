//! Records of the controller's log: commands and replies, as messages of `proto/cluster.proto`.
//!
//! They are declared there and not as structs with tags, which would be twice as long and hide the numbers.
//!
//! A missing or unknown command, kind or part is an error, never a default: replicas of other builds would apply it
//! differently (INV-3). An unknown field is skipped. It survives in forwarded commands and in log entries, which carry
//! a command's bytes unchanged, but a snapshot holds only what was applied. So a field that changes the effect of a
//! command may do so only from a level on, which excludes the builds that do not know it.

mod formation;

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use prost::Message;

use self::formation::{form, form_message};
use self::proto::change_shards::Change as ShardsChange;
use self::proto::command::Change;
use self::proto::reply::Outcome;
use crate::cluster::machine::alarms::{AckAlarms, AlarmKind, RaiseAlarm};
use crate::cluster::machine::{
    BeginReplacement, ChangeNode, ChangeShards, ClusterCommand, ClusterReply, DecideMigration,
    EndMigration, EndReplacement, LoadScript, NODES_MAX, NodeChange, Recover, RegisterNode,
    ReportLevel, ReportLost, ReportQuota, ReportSilent, ReportVoters, SetClusterLevel,
    StartMigration, TransferLeader,
};
use crate::cluster::stored_users::{self, StoredUsers};
use crate::cluster::table::{NodeInfo, ReplicaPlacement, RoutingTable};
use crate::cluster::table_record;
use crate::types::libraries::LIBRARIES_BYTES_MAX;
use crate::types::limits::{
    ALARMS_MAX, APPEND_BYTES_MAX, FRAME_BYTES_MAX, LOST_REPORTED_MAX, SCRIPT_BYTES_MAX,
};
use crate::types::wire::{Error, Newer, finish, get_varint};
use crate::types::{
    Generation, GroupId, Level, MigrationId, NodeId, ReplicaId, RoutingEpoch, ShardId, SlotSet,
};

/// Generated from `proto/cluster.proto`.
mod proto {
    include!(concat!(env!("OUT_DIR"), "/raftcache.cluster.v1.rs"));
}

/// The highest field number of `Command` in `proto/cluster.proto`. It serves as the format of a command.
const COMMAND_FIELD_MAX: u64 = 29;
/// Longest address or zone, bytes.
const TEXT_BYTES_MAX: usize = 1024;
/// Longest command that is decoded, bytes: decoded lists take more memory than their encoding. The longest part of a
/// command is a routing table with its libraries.
const COMMAND_BYTES_MAX: usize = 1024 * 1024 + LIBRARIES_BYTES_MAX;
const _: () = assert!(APPEND_BYTES_MAX + COMMAND_BYTES_MAX + 1024 < FRAME_BYTES_MAX);
const _: () = assert!(5 * TEXT_BYTES_MAX + 10 * LOST_REPORTED_MAX + 1024 < COMMAND_BYTES_MAX);
const _: () = assert!(10 * ALARMS_MAX + 1024 < COMMAND_BYTES_MAX);
const _: () =
    assert!(3 * stored_users::ENCODED_BYTES_MAX + LIBRARIES_BYTES_MAX < COMMAND_BYTES_MAX);
const _: () = assert!(SCRIPT_BYTES_MAX + 1024 < COMMAND_BYTES_MAX);

/// Encodes a log entry: a command and the leader's wall time when it proposed the command.
pub fn encode_entry(unix_ms: u64, command: Bytes) -> Bytes {
    proto::Entry { unix_ms, command }.encode_to_vec().into()
}

pub fn decode_entry(input: Bytes) -> Result<(u64, ClusterCommand), Error> {
    let proto::Entry { unix_ms, command } = decode(input, "entry of the controller")?;
    Ok((unix_ms, decode_command(command)?))
}

pub fn encode_command(command: &ClusterCommand) -> Bytes {
    let change = match command.clone() {
        ClusterCommand::RegisterNode(register) => Change::RegisterNode(register_message(register)),
        ClusterCommand::Form(form) => Change::Form(form_message(&form)),
        ClusterCommand::ReportLost(report) => Change::ReportLost(proto::ReportLost {
            node: report.node.0,
            incarnation: report.incarnation,
            replicas: report.replicas.iter().map(|replica| replica.0).collect(),
        }),
        ClusterCommand::EndReplacement(end) => Change::EndReplacement(proto::EndReplacement {
            group: end.group.0,
            joins: end.joins.0,
            joined: end.joined,
        }),
        ClusterCommand::ReportVoters(report) => Change::ReportVoters(proto::ReportVoters {
            shard: report.shard.0.into(),
            joins: report.joins.0,
            replica: report.replica.0,
            voters: report.voters.iter().map(voters_message).collect(),
        }),
        ClusterCommand::RaiseAlarm(raise) => Change::RaiseAlarm(alarm_message(&raise)),
        ClusterCommand::AckAlarms(AckAlarms::Ids(ids)) => {
            Change::AckAlarms(proto::AckAlarms { ids })
        }
        ClusterCommand::AckAlarms(AckAlarms::All) => Change::AckAllAlarms(proto::Nothing {}),
        ClusterCommand::ChangeNode(change) => Change::ChangeNode(node_change_message(change)),
        ClusterCommand::ReportSilent(ReportSilent { group, replica }) => {
            Change::ReportSilent(proto::ReportSilent { group: group.0, replica: replica.0 })
        }
        ClusterCommand::BeginReplacement(BeginReplacement { group, joins }) => {
            Change::BeginReplacement(proto::BeginReplacement { group: group.0, joins: joins.0 })
        }
        ClusterCommand::TransferLeader(TransferLeader { shard, node }) => {
            Change::TransferLeader(proto::TransferLeader { shard: shard.0.into(), node: node.0 })
        }
        ClusterCommand::SpreadLeaders => Change::SpreadLeaders(proto::Nothing {}),
        ClusterCommand::Recover(recover) => Change::Recover(recover_message(&recover)),
        ClusterCommand::RestartShard(shard) => Change::RestartShard(shard.0.into()),
        ClusterCommand::ChangeShards(change) => Change::ChangeShards(shards_message(change)),
        ClusterCommand::RaiseVersions(epoch) => Change::RaiseVersions(epoch),
        ClusterCommand::StartMigration(start) => Change::StartMigration(start_message(&start)),
        ClusterCommand::DecideMigration(DecideMigration { migration, commit }) => {
            Change::DecideMigration(proto::DecideMigration { migration: migration.0, commit })
        }
        ClusterCommand::EndMigration(EndMigration { migration, shard }) => {
            let shard = shard.0.into();
            Change::EndMigration(proto::EndMigration { migration: migration.0, shard })
        }
        ClusterCommand::ReportQuota(report) => Change::ReportQuota(quota_message(report)),
        ClusterCommand::SetLevel(set) => Change::SetLevel(set_level_message(&set)),
        ClusterCommand::ReportLevel(report) => Change::ReportLevel(proto::ReportLevel {
            shard: report.shard.0.into(),
            generation: report.generation.0,
            level: report.level.0.into(),
        }),
        ClusterCommand::LoadScript(LoadScript { text, scripts_max, bytes_max }) => {
            Change::LoadScript(proto::LoadScript { text, scripts_max, bytes_max })
        }
        ClusterCommand::FlushScripts => Change::FlushScripts(proto::Nothing {}),
        ClusterCommand::SetUsers(users) => Change::SetUsers(users.encode()),
        ClusterCommand::Follow(it) => Change::Follow(postcard_of(&it)),
        ClusterCommand::EditLibraries(it) => Change::EditLibraries(postcard_of(&it)),
        ClusterCommand::Reconfigure(it) => Change::Reconfigure(postcard_of(&it)),
    };
    proto::Command { change: Some(change) }.encode_to_vec().into()
}

/// The error for a well-formed message that holds no known command.
fn unknown_command(mut input: Bytes, what: &'static str) -> Error {
    // A protobuf field begins with its number, above three bits for its type.
    match get_varint(&mut input, what).map(|key| key >> 3) {
        Ok(found) if found > COMMAND_FIELD_MAX => {
            Newer { what, found, max: COMMAND_FIELD_MAX }.into()
        }
        Ok(_) | Err(_) => Error::Malformed { what },
    }
}

pub fn decode_command(input: Bytes) -> Result<ClusterCommand, Error> {
    const WHAT: &str = "cluster command";
    if input.len() > COMMAND_BYTES_MAX {
        return Err(Error::Malformed { what: WHAT });
    }
    let command: proto::Command = decode(input.clone(), WHAT)?;
    Ok(match command.change.ok_or_else(|| unknown_command(input, WHAT))? {
        Change::RegisterNode(register) => ClusterCommand::RegisterNode(register_node(register)?),
        Change::Form(message) => ClusterCommand::Form(form(&message)?),
        Change::ReportLost(report) => ClusterCommand::ReportLost(ReportLost {
            node: NodeId(report.node),
            incarnation: report.incarnation,
            replicas: replicas(&report.replicas)?,
        }),
        Change::EndReplacement(end) => ClusterCommand::EndReplacement(EndReplacement {
            group: group(end.group)?,
            joins: ReplicaId(end.joins),
            joined: end.joined,
        }),
        Change::ReportVoters(report) => ClusterCommand::ReportVoters(report_voters(&report)?),
        Change::RaiseAlarm(raise) => ClusterCommand::RaiseAlarm(raise_alarm(&raise)?),
        Change::AckAlarms(proto::AckAlarms { ids }) => {
            at_most(ALARMS_MAX, &ids, "alarms")?;
            ClusterCommand::AckAlarms(AckAlarms::Ids(ids))
        }
        Change::AckAllAlarms(proto::Nothing {}) => ClusterCommand::AckAlarms(AckAlarms::All),
        Change::ChangeNode(change) => ClusterCommand::ChangeNode(ChangeNode {
            node: NodeId(change.node),
            change: node_change(&change)?,
        }),
        Change::ReportSilent(report) => ClusterCommand::ReportSilent(ReportSilent {
            group: group(report.group)?,
            replica: ReplicaId(report.replica),
        }),
        Change::BeginReplacement(begin) => ClusterCommand::BeginReplacement(BeginReplacement {
            group: group(begin.group)?,
            joins: ReplicaId(begin.joins),
        }),
        Change::TransferLeader(transfer) => ClusterCommand::TransferLeader(TransferLeader {
            shard: ShardId(number(transfer.shard, "shard")?),
            node: NodeId(transfer.node),
        }),
        Change::SpreadLeaders(proto::Nothing {}) => ClusterCommand::SpreadLeaders,
        Change::Recover(message) => ClusterCommand::Recover(Box::new(recover(message)?)),
        Change::RestartShard(shard) => {
            ClusterCommand::RestartShard(ShardId(number(shard, "shard")?))
        }
        Change::ChangeShards(message) => ClusterCommand::ChangeShards(change_shards(&message)?),
        Change::RaiseVersions(epoch) => ClusterCommand::RaiseVersions(epoch),
        Change::StartMigration(start) => ClusterCommand::StartMigration(start_migration(start)?),
        Change::DecideMigration(decide) => ClusterCommand::DecideMigration(DecideMigration {
            migration: MigrationId(decide.migration),
            commit: decide.commit,
        }),
        Change::EndMigration(end) => ClusterCommand::EndMigration(EndMigration {
            migration: MigrationId(end.migration),
            shard: ShardId(number(end.shard, "shard")?),
        }),
        Change::ReportQuota(report) => ClusterCommand::ReportQuota(report_quota(&report)?),
        Change::SetLevel(set) => ClusterCommand::SetLevel(set_level(&set)?),
        Change::ReportLevel(report) => ClusterCommand::ReportLevel(report_level(&report)?),
        Change::LoadScript(load) => ClusterCommand::LoadScript(load_script(load)?),
        Change::FlushScripts(proto::Nothing {}) => ClusterCommand::FlushScripts,
        Change::SetUsers(users) => ClusterCommand::SetUsers(StoredUsers::decode(&users)?),
        Change::EditLibraries(bytes) => ClusterCommand::EditLibraries(settings(&bytes)?),
        Change::Follow(bytes) => ClusterCommand::Follow(settings(&bytes)?),
        Change::Reconfigure(bytes) => ClusterCommand::Reconfigure(settings(&bytes)?),
    })
}

fn postcard_of(command: &impl serde::Serialize) -> Bytes {
    table_record::encode(command, None)
}

fn settings<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    table_record::decode(bytes, "settings", |_| None)
}

fn register_message(register: RegisterNode) -> proto::RegisterNode {
    proto::RegisterNode {
        node: register.node.0,
        info: Some(info_message(register.info)),
        incarnation: register.incarnation,
        lost_replicas: register.lost.iter().map(|replica| replica.0).collect(),
        level: optional_level_field(register.level),
    }
}

fn register_node(register: proto::RegisterNode) -> Result<RegisterNode, Error> {
    Ok(RegisterNode {
        node: NodeId(register.node),
        info: info(register.info.ok_or(Error::Malformed { what: "info" })?)?,
        incarnation: register.incarnation,
        lost: replicas(&register.lost_replicas)?,
        level: optional_level(register.level)?,
    })
}

fn quota_message(report: ReportQuota) -> proto::ReportQuota {
    proto::ReportQuota {
        shard: report.shard.0.into(),
        generation: report.generation.0,
        bytes_max: report.bytes_max,
        wants: report.wants,
        spare: report.spare,
    }
}

/// A field that level 1 does not have is left out at level 1.
fn optional_level_field(level: Level) -> u32 {
    if level == Level::ONE { 0 } else { level.0.into() }
}

fn optional_level(field: u32) -> Result<Level, Error> {
    if field == 0 { Ok(Level::ONE) } else { Level::decode(field.into()) }
}

fn set_level_message(set: &SetClusterLevel) -> proto::SetLevel {
    let store = |(node, store_id): (&NodeId, &u128)| proto::Founder {
        node: node.0,
        store_id: id_bytes(*store_id),
    };
    proto::SetLevel {
        level: set.level.0.into(),
        stores: set.stores.iter().map(store).collect(),
        defaults: if set.defaults.is_empty() { Bytes::new() } else { postcard_of(&set.defaults) },
    }
}

fn set_level(message: &proto::SetLevel) -> Result<SetClusterLevel, Error> {
    at_most(NODES_MAX, &message.stores, "stores")?;
    let store = |store: &proto::Founder| Ok((NodeId(store.node), id(&store.store_id)?));
    let stores = message.stores.iter().map(store).collect::<Result<_, Error>>()?;
    let defaults = match message.defaults.is_empty() {
        true => Default::default(),
        false => settings(&message.defaults)?,
    };
    Ok(SetClusterLevel { level: Level::decode(message.level.into())?, stores, defaults })
}

fn report_level(report: &proto::ReportLevel) -> Result<ReportLevel, Error> {
    Ok(ReportLevel {
        shard: ShardId(number(report.shard, "shard")?),
        generation: Generation(report.generation),
        level: Level::decode(report.level.into())?,
    })
}

fn load_script(message: proto::LoadScript) -> Result<LoadScript, Error> {
    let proto::LoadScript { text, scripts_max, bytes_max } = message;
    at_most(SCRIPT_BYTES_MAX, &text[..], "script")?;
    Ok(LoadScript { text, scripts_max, bytes_max })
}

fn node_change_message(ChangeNode { node, change }: ChangeNode) -> proto::ChangeNode {
    let mut message = proto::ChangeNode { node: node.0, ..proto::ChangeNode::default() };
    message.set_change(match change {
        NodeChange::Drain => proto::NodeChange::Drain,
        NodeChange::Join => proto::NodeChange::Join,
        NodeChange::Maintain => proto::NodeChange::Maintain,
        NodeChange::Remove => proto::NodeChange::Remove,
        NodeChange::Replace { .. } => proto::NodeChange::Replace,
    });
    if let NodeChange::Replace { store_id, accept_data_loss } = change {
        message.store_id = id_bytes(store_id);
        message.accept_data_loss = accept_data_loss;
    }
    message
}

fn recover_message(recover: &Recover) -> proto::Recover {
    let table = table_record::encode(&recover.table, Some(&recover.table));
    let gone = recover.gone.iter().map(|node| node.0).collect();
    proto::Recover { table, seed: recover.seed, gone }
}

fn start_message(start: &StartMigration) -> proto::StartMigration {
    let mut slots = BytesMut::new();
    start.slots.encode(&mut slots);
    let (from, to) = (start.from.0.into(), start.to.0.into());
    proto::StartMigration { from, to, slots: slots.freeze(), driver: start.driver }
}

fn start_migration(start: proto::StartMigration) -> Result<StartMigration, Error> {
    Ok(StartMigration {
        from: ShardId(number(start.from, "shard")?),
        to: ShardId(number(start.to, "shard")?),
        slots: slots(start.slots)?,
        driver: start.driver,
    })
}

fn report_voters(report: &proto::ReportVoters) -> Result<ReportVoters, Error> {
    Ok(ReportVoters {
        shard: ShardId(number(report.shard, "shard")?),
        joins: ReplicaId(report.joins),
        replica: ReplicaId(report.replica),
        voters: report.voters.iter().map(voters).collect(),
    })
}

fn alarm_message(raise: &RaiseAlarm) -> proto::RaiseAlarm {
    proto::RaiseAlarm {
        kind: raise.kind.tag().into(),
        shard: raise.shard.0.into(),
        replica: raise.replica.replica.0,
        node: raise.replica.node.0,
    }
}

fn raise_alarm(raise: &proto::RaiseAlarm) -> Result<RaiseAlarm, Error> {
    let replica = ReplicaPlacement { replica: ReplicaId(raise.replica), node: NodeId(raise.node) };
    Ok(RaiseAlarm {
        kind: kind(raise.kind)?,
        shard: ShardId(number(raise.shard, "shard")?),
        replica,
    })
}

fn report_quota(report: &proto::ReportQuota) -> Result<ReportQuota, Error> {
    Ok(ReportQuota {
        shard: ShardId(number(report.shard, "shard")?),
        generation: Generation(report.generation),
        bytes_max: report.bytes_max,
        wants: report.wants,
        spare: report.spare,
    })
}

fn shards_message(change: ChangeShards) -> proto::ChangeShards {
    let change = match change {
        ChangeShards::Add { shards } => ShardsChange::Add(shards.into()),
        ChangeShards::Remove(shard) => ShardsChange::Remove(shard.0.into()),
        ChangeShards::Split { shard, shards } => {
            let (shard, shards) = (shard.0.into(), shards.into());
            ShardsChange::Split(proto::SplitShard { shard, shards })
        }
        ChangeShards::Stop => ShardsChange::Stop(proto::Nothing {}),
    };
    proto::ChangeShards { change: Some(change) }
}

fn change_shards(message: &proto::ChangeShards) -> Result<ChangeShards, Error> {
    let change = message.change.as_ref().ok_or(Error::Malformed { what: "change of shards" })?;
    Ok(match change {
        ShardsChange::Add(shards) => ChangeShards::Add { shards: number(*shards, "shards")? },
        ShardsChange::Remove(shard) => ChangeShards::Remove(ShardId(number(*shard, "shard")?)),
        ShardsChange::Split(split) => ChangeShards::Split {
            shard: ShardId(number(split.shard, "shard")?),
            shards: number(split.shards, "shards")?,
        },
        ShardsChange::Stop(proto::Nothing {}) => ChangeShards::Stop,
    })
}

fn slots(mut bytes: Bytes) -> Result<SlotSet, Error> {
    let slots = SlotSet::decode(&mut bytes)?;
    finish(&bytes, "slots")?;
    Ok(slots)
}

fn recover(message: proto::Recover) -> Result<Recover, Error> {
    let table = table_record::decode::<RoutingTable>(&message.table, "table", |table| Some(table))?;
    at_most(NODES_MAX, &message.gone, "gone")?;
    let gone = message.gone.into_iter().map(NodeId).collect();
    Ok(Recover { table, seed: message.seed, gone })
}

pub fn encode_reply(reply: &ClusterReply) -> Bytes {
    let mut level_needed = 0;
    let outcome = match reply {
        ClusterReply::Done { epoch } => Outcome::Done(epoch.0),
        ClusterReply::AlreadyDecided { epoch } => Outcome::Otherwise(epoch.0),
        ClusterReply::NotFormed => Outcome::NotFormed(proto::Nothing {}),
        ClusterReply::StoreConflict { known, why } => {
            let (known, why) = (id_bytes(*known), why.clone());
            Outcome::StoreConflict(proto::StoreConflict { known, why })
        }
        ClusterReply::StoreRetired => Outcome::StoreRetired(proto::Nothing {}),
        ClusterReply::Superseded { incarnation } => Outcome::Superseded(*incarnation),
        ClusterReply::OtherCluster { cluster_id } => Outcome::OtherCluster(id_bytes(*cluster_id)),
        ClusterReply::Invalid { problem } => Outcome::Invalid(problem.clone()),
        ClusterReply::LevelTooLow { needed } => {
            level_needed = needed.0.into();
            Outcome::Invalid(format!(
                "the cluster is at {needed}, and this node's build is older: upgrade the node"
            ))
        }
    };
    proto::Reply { outcome: Some(outcome), level_needed }.encode_to_vec().into()
}

pub fn decode_reply(input: Bytes) -> Result<ClusterReply, Error> {
    const WHAT: &str = "cluster reply";
    let reply: proto::Reply = decode(input, WHAT)?;
    Ok(match reply.outcome.ok_or(Error::Malformed { what: WHAT })? {
        Outcome::Done(epoch) => ClusterReply::Done { epoch: RoutingEpoch(epoch) },
        Outcome::Otherwise(epoch) => ClusterReply::AlreadyDecided { epoch: RoutingEpoch(epoch) },
        Outcome::NotFormed(proto::Nothing {}) => ClusterReply::NotFormed,
        Outcome::StoreConflict(proto::StoreConflict { known, why }) => {
            ClusterReply::StoreConflict { known: id(&known)?, why: text(why, "why")? }
        }
        Outcome::StoreRetired(proto::Nothing {}) => ClusterReply::StoreRetired,
        Outcome::Superseded(incarnation) => ClusterReply::Superseded { incarnation },
        Outcome::OtherCluster(name) => ClusterReply::OtherCluster { cluster_id: id(&name)? },
        Outcome::Invalid(_) if reply.level_needed > 0 => {
            let needed = u8::try_from(reply.level_needed).map(Level);
            ClusterReply::LevelTooLow {
                needed: needed.map_err(|_| Error::Malformed { what: "level" })?,
            }
        }
        Outcome::Invalid(problem) => ClusterReply::Invalid { problem: text(problem, "problem")? },
    })
}

fn decode<M: Message + Default>(input: Bytes, what: &'static str) -> Result<M, Error> {
    M::decode(input).map_err(|_| Error::Malformed { what })
}

fn info_message(info: NodeInfo) -> proto::NodeInfo {
    proto::NodeInfo {
        store_id: id_bytes(info.store_id),
        peer_addr: info.peer_addr,
        grpc_addr: info.grpc_addr,
        http_addr: info.http_addr,
        resp_addr: info.resp_addr,
        zone: info.zone,
        weight: info.weight,
    }
}

fn info(message: proto::NodeInfo) -> Result<NodeInfo, Error> {
    Ok(NodeInfo {
        store_id: id(&message.store_id)?,
        peer_addr: text(message.peer_addr, "peer_addr")?,
        grpc_addr: text(message.grpc_addr, "grpc_addr")?,
        http_addr: text(message.http_addr, "http_addr")?,
        resp_addr: text(message.resp_addr, "resp_addr")?,
        zone: text(message.zone, "zone")?,
        weight: message.weight,
    })
}

fn voters_message(voters: &BTreeSet<ReplicaId>) -> proto::Voters {
    proto::Voters { replicas: voters.iter().map(|replica| replica.0).collect() }
}

fn voters(message: &proto::Voters) -> BTreeSet<ReplicaId> {
    message.replicas.iter().copied().map(ReplicaId).collect()
}

fn replicas(ids: &[u64]) -> Result<Vec<ReplicaId>, Error> {
    at_most(LOST_REPORTED_MAX, ids, "replicas")?;
    Ok(ids.iter().copied().map(ReplicaId).collect())
}

fn at_most<T>(max: usize, list: &[T], what: &'static str) -> Result<(), Error> {
    if list.len() <= max { Ok(()) } else { Err(Error::Malformed { what }) }
}

fn node_change(message: &proto::ChangeNode) -> Result<NodeChange, Error> {
    let tag = message.change;
    match proto::NodeChange::try_from(tag) {
        Ok(proto::NodeChange::Drain) => Ok(NodeChange::Drain),
        Ok(proto::NodeChange::Join) => Ok(NodeChange::Join),
        Ok(proto::NodeChange::Maintain) => Ok(NodeChange::Maintain),
        Ok(proto::NodeChange::Remove) => Ok(NodeChange::Remove),
        Ok(proto::NodeChange::Replace) => {
            let accept_data_loss = message.accept_data_loss;
            Ok(NodeChange::Replace { store_id: id(&message.store_id)?, accept_data_loss })
        }
        Ok(proto::NodeChange::Unspecified) | Err(_) => {
            Err(Error::Tag { what: "change of a node", tag: u64::from(tag.unsigned_abs()) })
        }
    }
}

fn kind(tag: u32) -> Result<AlarmKind, Error> {
    let known = u8::try_from(tag).ok().and_then(AlarmKind::from_tag);
    // A build of level 1 could not read that kind in the log.
    let known = known.filter(|kind| *kind != AlarmKind::SourceLost);
    known.ok_or(Error::Tag { what: "kind of alarm", tag: tag.into() })
}

fn group(number: u32) -> Result<GroupId, Error> {
    let group = GroupId(number);
    let is_known = group == GroupId::CONTROLLER || group.shard().is_some();
    if is_known { Ok(group) } else { Err(Error::Malformed { what: "group" }) }
}

fn number(number: u32, what: &'static str) -> Result<u16, Error> {
    u16::try_from(number).map_err(|_| Error::Malformed { what })
}

fn text(text: String, what: &'static str) -> Result<String, Error> {
    if text.len() <= TEXT_BYTES_MAX { Ok(text) } else { Err(Error::Malformed { what }) }
}

fn id_bytes(id: u128) -> Bytes {
    Bytes::copy_from_slice(&id.to_le_bytes())
}

fn id(bytes: &[u8]) -> Result<u128, Error> {
    let bytes = bytes.try_into().map_err(|_| Error::Malformed { what: "id of 128 bits" })?;
    Ok(u128::from_le_bytes(bytes))
}

#[cfg(test)]
mod tests;
