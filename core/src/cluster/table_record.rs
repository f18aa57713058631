//! The fields that levels above 1 add to a routing table.
//!
//! A table travels in three records: the controller's snapshot, `Recover`, and the answer to a table request. Each is
//! its postcard encoding of level 1, then this extension. At level 1 the extension is empty.
//!
//! ```text
//! extension = level u8 | for each shard, by id: (first level u8 | level u8) | script flush epoch, varint
//!             | (0 | the settings, postcard), unless they are the defaults | the users, if there ever were any
//! ```

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::eviction_config::{EvictionConfig, LostLimits};
use super::hot_key_config::HotKeyConfig;
use super::stored_users::StoredUsers;
use super::table::RoutingTable;
use crate::types::wire::{Error, finish, get_u8, get_varint, put_varint};
use crate::types::{Level, RoutingEpoch};

/// Precedes the settings. The users begin with their epoch, which is not 0.
const SETTINGS_TAG: u8 = 0;

/// Those of the cluster; then for each shard those of its genesis, the epoch that it has applied, and its leader's pin.
type SettingsRecord = (HotKeyConfig, EvictionConfig, Vec<ShardSettingsRecord>);
type ShardSettingsRecord = (EvictionConfig, Vec<LostLimits>, RoutingEpoch, bool);

fn has_settings(table: &RoutingTable) -> bool {
    (table.hot_keys, table.eviction) != Default::default()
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
        out.extend(postcard::to_stdvec(&settings).expect("plain data into a vector cannot fail"));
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

/// Encodes a record and the extension of the table within it.
pub fn encode<T: Serialize>(record: &T, table: Option<&RoutingTable>) -> Bytes {
    let mut out = postcard::to_stdvec(record).expect("plain data into a vector cannot fail");
    if let Some(table) = table.filter(|table| table.level > Level::ONE) {
        out.push(table.level.0);
        for placement in table.shards.values() {
            out.extend([placement.genesis.level.0, placement.level.0]);
        }
        put_varint(&mut out, table.script_flush_epoch.0);
        encode_settings(table, &mut out);
        if table.users.epoch > RoutingEpoch(0) {
            out.extend_from_slice(&table.users.encode());
        }
    }
    out.into()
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
    let mut input = Bytes::copy_from_slice(rest);
    if let Some(table) = table(&mut record).filter(|_| !input.is_empty()) {
        let mut next = || Level::decode(get_u8(&mut input, what)?.into());
        table.level = next()?;
        for placement in table.shards.values_mut() {
            (placement.genesis.level, placement.level) = (next()?, next()?);
        }
        table.script_flush_epoch = RoutingEpoch(get_varint(&mut input, what)?);
        input = input.slice_ref(decode_settings(table, &input).ok_or(Error::Malformed { what })?);
        if !input.is_empty() {
            table.users = StoredUsers::decode(&std::mem::take(&mut input))?.into();
            if !(1..=table.epoch.0).contains(&table.users.epoch.0) {
                return Err(Error::Malformed { what });
            }
        }
        let mut shards = table.shards.values();
        let is_ordered = shards.all(|of| of.genesis.level <= of.level && of.level <= table.level);
        if table.level == Level::ONE || !is_ordered || table.script_flush_epoch > table.epoch {
            return Err(Error::Malformed { what });
        }
    }
    finish(&input, what)?;
    Ok(record)
}
