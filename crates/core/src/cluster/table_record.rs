//! The fields that levels above 1 add to a routing table.
//!
//! A table travels in three records: the controller's snapshot, `Recover`, and the answer to a table request. Each is
//! its postcard encoding of level 1, then this extension. At level 1 the extension is empty.
//!
//! ```text
//! extension = (0 | the roles, postcard), if the cluster ever followed another
//!             | level u8 | for each shard, by id: (first level u8 | level u8) | script flush epoch, varint
//!             | (0 | 0 | 'K' | the keyspace events, postcard), if there are any
//!             | (0 | 0 | 'M' | the memory reports, postcard), if there are any
//!             | (0 | 0 | 'Q' | the quotas of kept keys, postcard), if there are any
//!             | (0 | 0 | 'B' | the balancing, postcard), unless it is the default
//!             | (0 | 0 | 'R' | the order's epoch and the running resizes, postcard), if an operator has set the replicas
//!             | (0 | 0 | 'F' | the libraries and the epoch in force, postcard), if there ever were any
//!             | (0 | 0 | 'S' | the state of backups, postcard), unless it is the default
//!             | (0 | 0 | 'L' | the layout of the slots, postcard), unless it is the default
//!             | (0 | 0 | 'P' | the delivery of pops, postcard), unless it is the default
//!             | (0 | 0 | 'C' | the closed shards, postcard), if there are any
//!             | (0 | the settings, postcard), unless they are the defaults | the users, if there ever were any
//! ```

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::eviction_config::{EvictionConfig, LostLimits};
use super::follow_config::{AppliedRole, FollowConfig};
use super::hot_key_config::HotKeyConfig;
use super::resize::Resize;
use super::stored_users::StoredUsers;
use super::table::RoutingTable;
use crate::types::libraries::Libraries;
use crate::types::wire::{Error, get_u8, get_varint, put_varint};
use crate::types::{GroupId, Level, RoutingEpoch, ShardRole};

/// Precedes the settings. The users begin with their epoch, which is not 0.
const SETTINGS_TAG: u8 = 0;

/// Precedes `notify-keyspace-events`. The settings never begin with 0, which is no valid hot-key threshold.
const KEYSPACE_EVENTS_TAG: [u8; 3] = [SETTINGS_TAG, 0, b'K'];
/// Likewise for the memory reports.
const MEMORY_TAG: [u8; 3] = [SETTINGS_TAG, 0, b'M'];
const KEPT_TAG: [u8; 3] = [SETTINGS_TAG, 0, b'Q'];
const BALANCING_TAG: [u8; 3] = [SETTINGS_TAG, 0, b'B'];
const RESIZES_TAG: [u8; 3] = [SETTINGS_TAG, 0, b'R'];
const LIBRARIES_TAG: [u8; 3] = [SETTINGS_TAG, 0, b'F'];
const BACKUPS_TAG: [u8; 3] = [SETTINGS_TAG, 0, b'S'];
const LAYOUT_TAG: [u8; 3] = [SETTINGS_TAG, 0, b'L'];
const POP_DELIVERY_TAG: [u8; 3] = [SETTINGS_TAG, 0, b'P'];
const CLOSED_TAG: [u8; 3] = [SETTINGS_TAG, 0, b'C'];
const LOST_GENERATIONS_TAG: [u8; 3] = [SETTINGS_TAG, 0, b'G'];

/// The cluster's settings; then for each shard those of its genesis, the epoch that it has applied, and its leader's pin.
type SettingsRecord = (HotKeyConfig, EvictionConfig, Vec<ShardSettingsRecord>);
type ShardSettingsRecord = (EvictionConfig, Vec<LostLimits>, RoutingEpoch, bool);

fn has_settings(table: &RoutingTable) -> bool {
    (table.hot_keys, table.eviction) != Default::default()
        || table.libraries.epoch > RoutingEpoch(0)
        || table.shards.values().any(|of| of.is_leader_pinned)
}

fn encode_settings(table: &RoutingTable, out: &mut Vec<u8>) {
    if has_settings(table) {
        let shards = table.shards.values().map(|of| {
            (
                of.genesis.eviction,
                of.genesis.previous.clone(),
                of.eviction_epoch,
                of.is_leader_pinned,
            )
        });
        let settings: SettingsRecord = (table.hot_keys, table.eviction, shards.collect());
        out.push(SETTINGS_TAG);
        out.extend(postcard::to_vec(&settings).expect("plain data into a vector cannot fail"));
    }
}

/// Returns the rest of the input; `None` if it is malformed.
fn decode_settings<'a>(table: &mut RoutingTable, input: &'a [u8]) -> Option<&'a [u8]> {
    let [SETTINGS_TAG, input @ ..] = input else { return Some(input) };
    let ((hot_keys, eviction, shards), rest) =
        postcard::take_from_bytes::<SettingsRecord>(input).ok()?;
    let is_valid = hot_keys.check().is_ok()
        && eviction.epoch <= table.epoch
        && shards.len() == table.shards.len();
    (table.hot_keys, table.eviction) = (hot_keys, eviction);
    for (of, settings) in table.shards.values_mut().zip(shards) {
        (of.genesis.eviction, of.genesis.previous, of.eviction_epoch, of.is_leader_pinned) =
            settings;
    }
    (is_valid && has_settings(table)).then_some(rest)
}

/// Precedes the roles. No level is 0.
const ROLES_TAG: u8 = 0;

/// That of the cluster; then for each shard that of its genesis, and the one that it has applied.
type RolesRecord = (FollowConfig, Vec<(Box<ShardRole>, AppliedRole)>);

fn encode_roles(table: &RoutingTable, out: &mut Vec<u8>) {
    if table.follow.role.epoch > RoutingEpoch(0) {
        let shards = table.shards.values().map(|of| (of.genesis.role.clone(), of.role));
        let roles: RolesRecord = (table.follow.clone(), shards.collect());
        out.push(ROLES_TAG);
        out.extend(postcard::to_vec(&roles).expect("plain data into a vector cannot fail"));
    }
}

/// Returns the rest of the input; `None` if it is malformed.
fn decode_roles<'a>(table: &mut RoutingTable, input: &'a [u8]) -> Option<&'a [u8]> {
    let [ROLES_TAG, input @ ..] = input else { return Some(input) };
    let ((follow, shards), rest) = postcard::take_from_bytes::<RolesRecord>(input).ok()?;
    let is_valid = follow.role.is_valid()
        && (1..=table.epoch.0).contains(&follow.role.epoch.0)
        && shards.len() == table.shards.len()
        && shards.iter().all(|(first, _)| first.is_valid());
    table.follow = follow;
    for (of, roles) in table.shards.values_mut().zip(shards) {
        (of.genesis.role, of.role) = roles;
    }
    is_valid.then_some(rest)
}

/// Encodes a field after its tag, unless it has its default.
fn encode_field<T: Serialize + Default + PartialEq>(tag: [u8; 3], field: &T, out: &mut Vec<u8>) {
    if *field != T::default() {
        out.extend(tag);
        out.extend(postcard::to_vec(field).expect("plain data into a vector cannot fail"));
    }
}

/// Decodes a tagged field, if present. Returns the rest of the input; `None` if it is malformed.
fn decode_field<'a, T: DeserializeOwned + Default + PartialEq>(
    tag: [u8; 3],
    field: &mut T,
    is_in_level: bool,
    input: &'a [u8],
) -> Option<&'a [u8]> {
    let Some(mut rest) = input.strip_prefix(&tag) else { return Some(input) };
    (*field, rest) = postcard::take_from_bytes(rest).ok()?;
    (is_in_level && *field != T::default()).then_some(rest)
}

fn encode_resizes(table: &RoutingTable, out: &mut Vec<u8>) {
    if table.resizes_groups() {
        let running =
            table.groups().filter_map(|(id, of)| Some((id, of.replacing?.resize.as_ref()?)));
        let record = (table.replicas_epoch, Vec::from_iter(running));
        out.extend(RESIZES_TAG);
        out.extend(postcard::to_vec(&record).expect("plain data into a vector cannot fail"));
    }
}

/// Decodes `replicas_epoch` and the running resizes, if present. Returns the rest of the input; `None` if it is malformed.
fn decode_resizes<'a>(table: &mut RoutingTable, input: &'a [u8]) -> Option<&'a [u8]> {
    let Some(rest) = input.strip_prefix(&RESIZES_TAG) else { return Some(input) };
    let ((epoch, running), rest) =
        postcard::take_from_bytes::<(RoutingEpoch, Vec<(GroupId, Resize)>)>(rest).ok()?;
    for (group, resize) in running {
        table.group_mut(group)?.1.as_mut()?.resize = Some(resize);
    }
    table.replicas_epoch = epoch;
    (table.level.has_replica_count_changes() && (1..=table.epoch.0).contains(&epoch.0))
        .then_some(rest)
}

fn encode_libraries(table: &RoutingTable, out: &mut Vec<u8>) {
    if table.libraries.epoch > RoutingEpoch(0) {
        let record = (&*table.libraries, table.libraries_in_force);
        out.extend(LIBRARIES_TAG);
        out.extend(postcard::to_vec(&record).expect("plain data into a vector cannot fail"));
    }
}

/// Decodes the function libraries, if present. Returns the rest of the input; `None` if it is malformed.
fn decode_libraries<'a>(table: &mut RoutingTable, input: &'a [u8]) -> Option<&'a [u8]> {
    let Some(rest) = input.strip_prefix(&LIBRARIES_TAG) else { return Some(input) };
    let ((libraries, in_force), rest) =
        postcard::take_from_bytes::<(Libraries, RoutingEpoch)>(rest).ok()?;
    let is_ordered = (in_force.0.max(1)..=table.epoch.0).contains(&libraries.epoch.0);
    (table.libraries, table.libraries_in_force) = (libraries.into(), in_force);
    (table.level.has_functions() && is_ordered).then_some(rest)
}

/// Decodes all that stands between the script flush epoch and the users. Returns the rest; `None` if it is malformed.
fn decode_tagged<'a>(table: &mut RoutingTable, mut rest: &'a [u8]) -> Option<&'a [u8]> {
    let level = table.level;
    rest = decode_field(KEYSPACE_EVENTS_TAG, &mut table.keyspace_events, true, rest)?;
    rest = decode_field(MEMORY_TAG, &mut table.memory, level.has_node_sizes(), rest)?;
    rest = decode_field(KEPT_TAG, &mut table.memory.kept, level.has_kept_keys(), rest)?;
    rest = decode_field(BALANCING_TAG, &mut table.balancing, level.has_leader_gathering(), rest)?;
    rest = decode_resizes(table, rest)?;
    rest = decode_libraries(table, rest)?;
    rest = decode_field(BACKUPS_TAG, &mut table.backups, level.has_backup_state(), rest)?;
    rest = decode_field(LAYOUT_TAG, &mut table.layout, level.has_slot_gathering(), rest)?;
    rest = decode_field(
        POP_DELIVERY_TAG,
        &mut table.pop_delivery,
        level.has_pop_confirmations(),
        rest,
    )?;
    rest = decode_field(CLOSED_TAG, &mut table.closed, level.has_closed_shards(), rest)?;
    let is_in_level = level.has_closing_at_loss();
    rest = decode_field(LOST_GENERATIONS_TAG, &mut table.lost_generations, is_in_level, rest)?;
    decode_settings(table, rest)
}

/// Encodes a record and the extension of the table within it.
pub fn encode<T: Serialize>(record: &T, table: Option<&RoutingTable>) -> Bytes {
    let mut out = postcard::to_vec(record).expect("plain data into a vector cannot fail");
    if let Some(table) = table.filter(|table| table.level.has_table_extension()) {
        encode_extension(table, &mut out);
    }
    out.into()
}

fn encode_extension(table: &RoutingTable, out: &mut Vec<u8>) {
    encode_roles(table, out);
    out.push(table.level.0);
    for placement in table.shards.values() {
        out.extend([placement.genesis.level.0, placement.level.0]);
    }
    put_varint(out, table.script_flush_epoch.0);
    encode_field(KEYSPACE_EVENTS_TAG, &table.keyspace_events, out);
    encode_field(MEMORY_TAG, &table.memory, out);
    encode_field(KEPT_TAG, &table.memory.kept, out);
    encode_field(BALANCING_TAG, &table.balancing, out);
    encode_resizes(table, out);
    encode_libraries(table, out);
    encode_field(BACKUPS_TAG, &table.backups, out);
    encode_field(LAYOUT_TAG, &table.layout, out);
    encode_field(POP_DELIVERY_TAG, &table.pop_delivery, out);
    encode_field(CLOSED_TAG, &table.closed, out);
    encode_field(LOST_GENERATIONS_TAG, &table.lost_generations, out);
    encode_settings(table, out);
    if table.users.epoch > RoutingEpoch(0) {
        out.extend_from_slice(&table.users.encode());
    }
}

/// Reads what `encode` wrote. `table` finds the table within the record.
///
/// # Errors
/// If the input is malformed, or of a level that this build does not have.
pub fn decode<T: DeserializeOwned>(
    bytes: &[u8],
    what: &'static str,
    table: impl FnOnce(&mut T) -> Option<&mut RoutingTable>,
) -> Result<T, Error> {
    let (mut record, rest) =
        postcard::take_from_bytes(bytes).map_err(|_| Error::Malformed { what })?;
    if !rest.is_empty() {
        let table = table(&mut record).ok_or(Error::Malformed { what })?;
        decode_extension(table, rest, what)?;
    }
    Ok(record)
}

fn decode_extension(
    table: &mut RoutingTable,
    bytes: &[u8],
    what: &'static str,
) -> Result<(), Error> {
    let mut input = Bytes::copy_from_slice(bytes);
    input = input.slice_ref(decode_roles(table, &input).ok_or(Error::Malformed { what })?);
    let mut next = || Level::decode(get_u8(&mut input, what)?.into());
    table.level = next()?;
    for placement in table.shards.values_mut() {
        (placement.genesis.level, placement.level) = (next()?, next()?);
    }
    table.script_flush_epoch = RoutingEpoch(get_varint(&mut input, what)?);
    input = input.slice_ref(decode_tagged(table, &input).ok_or(Error::Malformed { what })?);
    if !input.is_empty() {
        table.users = StoredUsers::decode(&input)?.into();
        if !(1..=table.epoch.0).contains(&table.users.epoch.0) {
            return Err(Error::Malformed { what });
        }
    }
    let mut shards = table.shards.values();
    let is_ordered = shards.all(|of| of.genesis.level <= of.level && of.level <= table.level);
    if table.level == Level::ONE || !is_ordered || table.script_flush_epoch > table.epoch {
        return Err(Error::Malformed { what });
    }
    Ok(())
}
