//! A copy of the routing table, on the node that has the controller's only replica. From level 6 on.
//!
//! ```text
//! file = checksum u32 | format u8 | table, as `cluster::table_record` encodes it
//! ```

use std::io;
use std::path::Path;

use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::cluster::table_record;
use raftcache_core::types::wire::{self, get_u8};

use crate::disk::{self, Disk};
use crate::identity::{Error, load_small, seal, unseal};

const FORMAT: u8 = 1;
const FILE: &str = "table";
/// Far above a table with all its users and libraries.
const BYTES_MAX: u64 = 256 << 20;

/// Blocks.
pub fn load(disk: &dyn Disk, dir: &Path) -> Result<Option<RoutingTable>, Error> {
    load_small(disk, &dir.join(FILE), BYTES_MAX, decode)
}

/// Replaces the file durably; only its owner may read it, because it has the users. Blocks.
pub fn save(disk: &dyn Disk, dir: &Path, table: &RoutingTable) -> io::Result<()> {
    let body = [&[FORMAT][..], &table_record::encode(table, Some(table))].concat();
    disk::replace_private(disk, &dir.join(FILE), &seal(&body))
}

/// Removes the file, if there is one. Blocks.
pub fn remove(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    match disk.remove(&dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn decode(bytes: Vec<u8>) -> Result<RoutingTable, wire::Error> {
    let mut input = unseal(bytes)?;
    wire::check_format("the file", get_u8(&mut input, "format")?, FORMAT..=FORMAT)?;
    let table: RoutingTable = table_record::decode(&input, FILE, |table| Some(table))?;
    table.is_consistent().then_some(table).ok_or(wire::Error::Malformed { what: FILE })
}
