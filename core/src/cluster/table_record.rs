//! The fields that levels above 1 add to a routing table.
//!
//! A table travels in three records: the controller's snapshot, `Recover`, and the answer to a table request. Each is
//! its postcard encoding of level 1, then this extension. At level 1 the extension is empty.
//!
//! ```text
//! extension = level u8 | for each shard, by id: (first level u8 | level u8) | script flush epoch, varint
//!             | the users, if there ever were any
//! ```

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::stored_users::StoredUsers;
use super::table::RoutingTable;
use crate::types::wire::{Error, finish, get_u8, get_varint, put_varint};
use crate::types::{Level, RoutingEpoch};

/// Encodes a record and the extension of the table within it.
pub fn encode<T: Serialize>(record: &T, table: Option<&RoutingTable>) -> Bytes {
    let mut out = postcard::to_stdvec(record).expect("plain data into a vector cannot fail");
    if let Some(table) = table.filter(|table| table.level > Level::ONE) {
        out.push(table.level.0);
        for placement in table.shards.values() {
            out.extend([placement.genesis.level.0, placement.level.0]);
        }
        put_varint(&mut out, table.script_flush_epoch.0);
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
